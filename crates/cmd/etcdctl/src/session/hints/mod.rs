//! Hints for failed commands: one line on standard error for each endpoint that failed, with the
//! cause and the remedy.
//!
//! ```text
//! hint: https://127.0.0.1:2379: the server does not use TLS; use --endpoints=http://127.0.0.1:2379
//! ```
//! The client records the last failure of each endpoint ([`client::Failures`]). If that does not
//! identify the remedy (the connection was closed silently, or the call timed out), the endpoint is
//! probed for at most [`PROBE_TIMEOUT`]. Commands without a timeout (`watch`, `lock`) print their
//! hints while they wait.
//!
//! Invariants: Go's lines, the exit code and standard output are unchanged, and the `Error:` line
//! stays last. Hints are omitted where a script may parse them ([`cli::advice`]). No password,
//! token or value is printed.

mod connection;
mod rpc;

use crate::output::text::shell_quoted;
use crate::session::web;
use api::pb::etcdserverpb as pb;
use cli::{Call, Parsed, Value};
use client::{Cause, Client, Config, Failure, Failures, Protocol};
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Timeout for probing a failed endpoint. All endpoints are probed concurrently.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for all probes after a command has failed. It adds to the command's timeout.
const EXIT_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Global flags that are repeated in suggested commands: endpoints, TLS settings and user.
const CONNECTION_FLAGS: [&str; 10] = [
    "endpoints",
    "discovery-srv",
    "discovery-srv-name",
    "insecure-discovery",
    "insecure-transport",
    "insecure-skip-tls-verify",
    "cacert",
    "cert",
    "key",
    "user",
];
/// Maximum number of characters of a key that a hint quotes.
const KEY_CHARS_MAX: usize = 80;

/// The command and client settings from which hints are generated.
#[derive(Clone, Debug, Default)]
pub struct HintContext {
    /// Prefix of this client's flag names: `dest-` for a mirror's destination, otherwise empty.
    pub prefix: &'static str,
    /// The client's configuration.
    pub config: Config,
    /// The subcommand, such as `member add`.
    pub command: String,
    /// The keys that the command's arguments name, if any.
    pub key: Option<KeyRange>,
    /// Connection flags from the command line, formatted for use in suggested commands.
    pub connection_flags: String,
    /// The command timeout.
    pub timeout: Duration,
    /// Whether `--user` was given without a password.
    pub lacks_password: bool,
}

/// The keys that a command reads or writes.
#[derive(Clone, Debug)]
pub struct KeyRange {
    /// The start of the first key.
    first: String,
    /// The arguments that select the same keys in `role grant-permission`.
    arguments: String,
}

/// Hint contexts of the process's clients: normally one, and two for `make-mirror`.
static CONTEXTS: Mutex<Vec<HintContext>> = Mutex::new(Vec::new());

/// Registers a client so that hints can be printed if it fails.
pub fn register(context: HintContext) {
    CONTEXTS.lock().unwrap_or_else(PoisonError::into_inner).push(context);
}

/// Formats the connection flags from the command line for use in suggested commands, without
/// passwords or values from the environment. Reads the flags that start with `prefix` and prints
/// them without it.
pub fn format_connection_flags(parsed: &Parsed, prefix: &str) -> String {
    let flag = |name: &str| {
        let flag_name = format!("{prefix}{name}");
        if !parsed.is_set(&flag_name) {
            return None;
        }

        let value = parsed.value(&flag_name)?;
        Some(match value {
            Value::Text(text) if name == "user" => {
                format!(" --user={}", shell_quoted(text.split(':').next().unwrap_or_default()))
            }
            Value::Text(text) => format!(" --{name}={}", shell_quoted(text)),
            Value::List(list) => format!(" --{name}={}", shell_quoted(&list.join(","))),
            Value::Bool(value) => format!(" --{name}={value}"),
            Value::Int(_) | Value::Uint(_) | Value::Duration(_) => return None,
        })
    };

    CONNECTION_FLAGS.into_iter().filter_map(flag).collect()
}

/// Returns the connection `flags` other than those that select the endpoints.
pub fn without_endpoints(flags: &str) -> String {
    let selects = |flag: &str| flag.starts_with("endpoints=") || flag.starts_with("discovery-srv");
    let others = flags.split(" --").filter(|flag| !selects(flag));
    Vec::from_iter(others).join(" --")
}

/// Returns the subcommand's name, and the keys in its arguments if it has any.
pub fn command(call: &Call) -> (String, Option<KeyRange>) {
    const KEY_COMMANDS: [&str; 4] = ["get", "put", "del", "watch"];
    let args: Vec<&str> = call.path.iter().skip(1).map(|command| command.name()).collect();
    let command = args.join(" ");
    if !KEY_COMMANDS.contains(&command.as_str()) {
        return (command, None);
    }

    // A put's value follows its key, and a watch's program follows `--`.
    let key_count = match command.as_str() {
        "put" => 1,
        "watch" => call.parsed.before_dash.unwrap_or(call.args().len()),
        _ => call.args().len(),
    };

    let mut arguments = argument(&call.arg(0), "KEY");
    if let Some(flag) = ["prefix", "from-key"].iter().find(|flag| call.parsed.is_true(flag)) {
        arguments += &format!(" --{flag}");
    } else if key_count > 1 {
        arguments += &format!(" {}", argument(&call.arg(1), "END-KEY"));
    }

    let first = call.arg(0).chars().take(KEY_CHARS_MAX).collect();
    (command, Some(KeyRange { first, arguments }))
}

/// Quotes `text` as an argument of a suggested command. Returns `placeholder` if it cannot be
/// printed in full, or would be taken for a flag.
fn argument(text: &str, placeholder: &str) -> String {
    let is_printable = text.chars().count() <= KEY_CHARS_MAX
        && !text.contains(|c| !gocompat::is_printable(c) || c == char::REPLACEMENT_CHARACTER);
    if is_printable && !text.starts_with('-') { shell_quoted(text) } else { placeholder.to_owned() }
}

/// Hints that were already printed, so that each is printed only once.
static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

fn print_once(hints: Vec<String>) {
    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    for hint in hints {
        if !printed.contains(&hint) {
            cli::advice::hint(&hint);
            printed.insert(hint);
        }
    }
}

/// Prints hints for the endpoints that are currently failing, while a command without a timeout
/// keeps waiting.
pub async fn print_while_waiting() {
    if !cli::advice::is_enabled() {
        return;
    }

    let all = CONTEXTS.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let hints = probe_all(failures_of(all), 2 * PROBE_TIMEOUT).await;
    print_once(hints);
}

fn failures_of(all: Vec<HintContext>) -> Vec<(HintContext, Failure)> {
    let failed = |context: HintContext| {
        context.config.failures.list().into_iter().map(move |failure| (context.clone(), failure))
    };
    all.into_iter().flat_map(failed).collect()
}

/// Prints hints for the endpoints where this process's calls failed.
pub fn print() {
    let all = std::mem::take(&mut *CONTEXTS.lock().unwrap_or_else(PoisonError::into_inner));
    let failures = failures_of(all);
    if failures.is_empty() || !cli::advice::is_enabled() {
        return;
    }

    // If no runtime can be created, skip the probes and use the recorded causes.
    let hints = match crate::session::runtime::Runtime::new() {
        Ok(runtime) => runtime.block_on(probe_all(failures, EXIT_PROBE_TIMEOUT)),
        Err(_) => failures
            .into_iter()
            .filter_map(|(context, failure)| hint_without_probe(&context, failure))
            .collect(),
    };
    print_once(hints);
}

/// Probes all failed endpoints concurrently and returns their hints in the order of `failures`.
async fn probe_all(failures: Vec<(HintContext, Failure)>, timeout: Duration) -> Vec<String> {
    let tasks: Vec<_> = failures
        .into_iter()
        .map(|(context, failure)| {
            tokio::spawn(async move {
                let probe = tokio::time::timeout(timeout, Probe::run(&context, &failure)).await;
                let Ok(probe) = probe else { return hint_without_probe(&context, failure) };
                let hint = hint(&context, &failure.endpoint, &probe)?;
                Some(format!("{}: {hint}", failure.endpoint))
            })
        })
        .collect();

    let mut hints = Vec::new();
    for task in tasks {
        // The tasks are never aborted, so a join error is a panic. Skip that hint.
        if let Ok(Some(hint)) = task.await {
            hints.push(hint);
        }
    }
    hints
}

fn hint_without_probe(context: &HintContext, failure: Failure) -> Option<String> {
    let probe = Probe { cause: failure.cause, status: None, responds: false };
    let hint = hint(context, &failure.endpoint, &probe)?;
    Some(format!("{}: {hint}", failure.endpoint))
}

/// Explains why `endpoint` failed, in the form `cause; remedy`.
pub async fn explain(context: &HintContext, endpoint: &str) -> String {
    let failure =
        context.config.failures.list().into_iter().find(|failure| failure.endpoint == endpoint);
    let Some(failure) = failure else {
        return "request timed out; check the etcd process".to_owned();
    };

    let probe = Probe::run(context, &failure).await;
    hint(context, endpoint, &probe).unwrap_or_else(|| match &probe.cause {
        Cause::Rejected { message, .. } => format!("{message}; see docs/reference/errors.md"),
        other => format!("{other:?}; see docs/reference/errors.md"),
    })
}

/// Returns a shell command that compacts to the current revision, with the user's connection flags.
///
/// The revision is looked up by a nested `etcdctl endpoint status` when the command runs, because
/// users delete keys first and compacting to an earlier revision would retain them. With `--user`,
/// the nested command gets a `:PASSWORD` placeholder, because a password prompt inside `$(…)` would
/// not be visible.
pub fn compaction_command(connection_flags: &str) -> String {
    // If `--user=NAME` is present, it is at the end of `connection_flags`, so appending `:PASSWORD`
    // yields `--user=NAME:PASSWORD`.
    let password = if connection_flags.contains(" --user=") { ":PASSWORD" } else { "" };
    format!(
        "etcdctl{connection_flags} compaction $(etcdctl{connection_flags}{password} endpoint \
         status -w json | grep -o '\"revision\":[0-9]*' | head -1 | cut -d: -f2)"
    )
}

/// Like [`HintContext::command_line`], for the cluster that the command has connected to first.
pub fn command_line(args: &str) -> String {
    let contexts = CONTEXTS.lock().unwrap_or_else(PoisonError::into_inner);
    contexts.first().cloned().unwrap_or_default().command_line(args)
}

/// Suppresses the hints, for commands that have already reported their failures.
pub fn suppress() {
    CONTEXTS.lock().unwrap_or_else(PoisonError::into_inner).clear();
}

/// A failure cause, refined by probing the endpoint.
#[derive(Clone, Debug)]
pub struct Probe {
    pub cause: Cause,
    pub status: Option<pb::StatusResponse>,
    /// Whether the endpoint responded to a follow-up Status request, even if only by rejecting it
    /// for lack of a user.
    pub responds: bool,
}

impl Probe {
    async fn run(context: &HintContext, failure: &Failure) -> Probe {
        let mut probe = Probe { cause: failure.cause.clone(), status: None, responds: false };
        if let Cause::Closed | Cause::NotTls = failure.cause
            && let Ok(protocol) = client::probe_protocol(&failure.endpoint, PROBE_TIMEOUT).await
        {
            probe.cause = refine_cause(&failure.cause, protocol, context.uses_tls());
        }

        if rpc::needs_status(&probe.cause) {
            let anonymous = status(context, &failure.endpoint, false).await;
            let needs_user = anonymous.as_ref().is_err_and(|e| e.is(&api::Error::UserEmpty));
            probe.responds = needs_user || anonymous.is_ok();

            let may_log_in = !context.config.is_downgrade(&failure.endpoint);
            let response = if needs_user && may_log_in {
                status(context, &failure.endpoint, true).await
            } else {
                anonymous
            };
            probe.status = response.ok();
        }
        probe
    }
}

/// Returns a more specific cause if the server's protocol differs from the one that the client
/// used.
fn refine_cause(cause: &Cause, protocol: Protocol, with_tls: bool) -> Cause {
    match (protocol, with_tls) {
        (Protocol::Http1, _) => Cause::UnexpectedHttp1,
        (Protocol::Plain, true) => Cause::NotTls,
        (Protocol::Tls, false) => Cause::UnexpectedTls,
        _ => cause.clone(),
    }
}

/// Requests a member's status, with the command's credentials if `authenticated`.
///
/// With auth enabled, Status requires a user, and logging in requires a leader. Only an anonymous
/// probe can therefore show that a member without a leader is running.
async fn status(
    context: &HintContext,
    endpoint: &str,
    authenticated: bool,
) -> Result<pb::StatusResponse, client::Error> {
    let config = Config {
        endpoints: vec![endpoint.to_owned()],
        user: if authenticated { context.config.user.clone() } else { None },
        token: if authenticated { context.config.token.clone() } else { None },
        observer: None,
        failures: Failures::default(),
        reaches_unready: true,
        ..context.config.clone()
    };

    let request = async {
        let client = Client::connect(config).await?;
        client.send(pb::StatusRequest {}).await
    };
    tokio::time::timeout(PROBE_TIMEOUT, request).await.unwrap_or(Err(client::Error::TIMED_OUT))
}

/// Returns the hint for an endpoint, or `None` if etcd's error message is sufficient.
fn hint(context: &HintContext, endpoint: &str, probe: &Probe) -> Option<String> {
    match &probe.cause {
        Cause::NoResponse | Cause::Rejected { .. } => rpc::hint(context, probe),
        // A waiting member does not hold the connections of a command that reaches it anyway.
        Cause::DialTimeout(_) | Cause::PrefaceTimeout(_) | Cause::Closed
            if probe.responds && !context.config.reaches_unready =>
        {
            Some(rpc::unready_hint(context))
        }
        cause if context.prefix.is_empty() => Some(connection::hint(context, endpoint, cause)),
        // A mirror's destination is an argument, and `--endpoints` is its source.
        cause => Some(
            connection::hint(context, endpoint, cause).replace("--endpoints=", "the destination "),
        ),
    }
}

impl HintContext {
    /// Formats a suggested etcdctl command with the user's connection flags.
    pub fn command_line(&self, args: &str) -> String {
        format!("etcdctl{} {args}", self.connection_flags)
    }

    /// Like [`HintContext::command_line`], for a command that root must run.
    fn root_command_line(&self, args: &str) -> String {
        // `--user` is always the last flag.
        let flags = self.connection_flags.split(" --user=").next().unwrap_or_default();
        format!("etcdctl{flags} --user=root {args}")
    }

    /// Returns whether the client connects with TLS.
    pub fn uses_tls(&self) -> bool {
        let first = self.config.endpoints.first().map_or("", String::as_str);
        web::uses_tls(&self.config, first)
    }

    fn tls_file(&self, field: impl Fn(&tls::Settings) -> &String) -> Option<String> {
        self.config.tls.as_ref().map(field).filter(|file| !file.is_empty()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::{compaction_command, format_connection_flags};
    use crate::session::globals;
    use crate::standard::mirror;
    use cli::{Flag, parse};
    use std::ffi::OsString;

    #[test]
    fn connection_flags_omit_passwords() {
        let flags: Vec<&'static Flag> = globals::FLAGS.iter().chain(mirror::FLAGS).collect();
        let args = "--user=u:secret --password=secret --endpoints=a,b --insecure-skip-tls-verify \
                    --hex --dest-user=d:secret --dest-cacert=c$a";
        let args: Vec<OsString> = args.split(' ').map(OsString::from).collect();
        let parsed = parse(&flags, &args).expect("flags are valid");

        assert_eq!(
            format_connection_flags(&parsed, ""),
            " --endpoints=a,b --insecure-skip-tls-verify=true --user=u"
        );
        assert_eq!(format_connection_flags(&parsed, "dest-"), " --cacert='c$a' --user=d");
    }

    #[test]
    fn compaction_command_looks_up_current_revision() {
        let reads =
            "endpoint status -w json | grep -o '\"revision\":[0-9]*' | head -1 | cut -d: -f2)";
        assert_eq!(compaction_command(""), format!("etcdctl compaction $(etcdctl {reads}"));
        let connection_flags = " --endpoints=a --user=u";
        assert_eq!(
            compaction_command(connection_flags),
            format!(
                "etcdctl{connection_flags} compaction $(etcdctl{connection_flags}:PASSWORD {reads}"
            )
        );
    }
}
