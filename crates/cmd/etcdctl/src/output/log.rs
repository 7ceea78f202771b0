//! Logs to standard error in zap's format, one JSON object per line, as users and scripts expect
//! from Go's etcdctl.

use cli::eprint_line;
use client::Observer;
use gocompat::log_string;
use std::sync::Arc;

/// Writes one log line. `logger` may be empty. The values in `fields` must already be JSON-encoded.
pub fn line(level: &str, logger: &str, caller: &str, message: &str, fields: &[(&str, String)]) {
    let mut text = format!("{{\"level\":\"{level}\",\"ts\":\"{}\"", timestamp());
    if !logger.is_empty() {
        text += &format!(",\"logger\":\"{logger}\"");
    }
    text += &format!(",\"caller\":\"{caller}\",\"msg\":{}", log_string(message));
    for (name, value) in fields {
        text += &format!(",{}:{value}", log_string(name));
    }

    eprint_line(text + "}");
}

/// Logs a message at level `info`.
pub fn info(logger: &str, caller: &str, message: &str, fields: &[(&str, String)]) {
    line("info", logger, caller, message, fields);
}

/// Logs a message at level `warn`.
pub fn warn(logger: &str, caller: &str, message: &str, fields: &[(&str, String)]) {
    line("warn", logger, caller, message, fields);
}

/// Returns the current time in the form `2026-11-21T03:00:53.888418Z`.
fn timestamp() -> String {
    jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

/// zap's log levels, in order of increasing severity.
const LEVELS: [&str; 7] = ["debug", "info", "warn", "error", "dpanic", "panic", "fatal"];
const ERROR: usize = 3;

/// Returns the client's log level from `ETCD_CLIENT_DEBUG`, as an index into `LEVELS`.
fn client_level() -> usize {
    const INFO: usize = 1;

    let value = std::env::var("ETCD_CLIENT_DEBUG").unwrap_or_default();
    if value.is_empty() || value == "true" {
        return INFO;
    }
    if let Some(level) = LEVELS.iter().position(|level| level.eq_ignore_ascii_case(&value)) {
        return level;
    }

    let now = jiff::ZonedDateTime::now().strftime("%Y/%m/%d %H:%M:%S").to_string();
    eprint_line(format!(
        "{now} Invalid value for environment variable 'ETCD_CLIENT_DEBUG'. Using default level: \
         'info'"
    ));
    INFO
}

/// Returns an observer that logs each failed attempt and, at level `debug`, the start of each
/// attempt.
pub fn attempt_observer(logger: &'static str) -> Observer {
    let level = client_level();
    Arc::new(move |attempt| match &attempt.error {
        None if level == 0 => log_attempt_start(logger, attempt),
        Some(error) if level < ERROR => log_attempt_failure(logger, attempt, error),
        _ => {}
    })
}

fn target(attempt: &client::Attempt) -> String {
    log_string(&format!("etcd-endpoints://{}", attempt.target))
}

fn log_attempt_start(logger: &str, attempt: &client::Attempt) {
    line(
        "debug",
        logger,
        "v3@v3.7.5/retry_interceptor.go:58",
        "retrying of unary invoker",
        &[
            ("target", target(attempt)),
            ("method", log_string(attempt.method)),
            ("attempt", attempt.attempt.to_string()),
        ],
    );
}

fn log_attempt_failure(logger: &str, attempt: &client::Attempt, error: &str) {
    let peer = match &attempt.peer {
        Some((peer, local)) => {
            let security = if attempt.is_tls { "tls" } else { "insecure" };
            format!("Peer{{Addr: '{peer}', LocalAddr: '{local}', AuthInfo: '{security}'}}")
        }
        None => "Peer{Addr: <nil>, LocalAddr: <nil>, AuthInfo: <nil>}".to_owned(),
    };

    warn(
        logger,
        "v3@v3.7.5/retry_interceptor.go:68",
        "retrying of unary invoker failed",
        &[
            ("target", target(attempt)),
            ("peer", log_string(&peer)),
            ("method", log_string(attempt.method)),
            ("attempt", attempt.attempt.to_string()),
            ("error", log_string(error)),
        ],
    );
}
