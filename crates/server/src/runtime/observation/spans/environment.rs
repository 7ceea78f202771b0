//! The standard `OTEL_*` variables, with the precedence of Go's `otlptracegrpc` and SDK. The
//! exporter reads the headers itself.

use opentelemetry::KeyValue;
use opentelemetry_sdk::trace::{BatchConfig, BatchConfigBuilder};
use std::collections::BTreeMap;
use std::time::Duration;
use tracing::warn;

/// The prefixes of the exporter's variables. The first takes precedence.
const PREFIXES: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_", "OTEL_EXPORTER_OTLP_"];
/// Maximum number of queued spans, because the SDK allocates the whole queue at startup.
const QUEUE_MAX: i64 = 65_536;
/// The timeout that stands for none: one day, in milliseconds.
const TIMEOUT_MAX_MS: u64 = 86_400_000;

/// The environment variables by name.
#[derive(Default)]
pub struct Environment(BTreeMap<String, String>);

impl Environment {
    pub fn of_process() -> Environment {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        Environment(std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect())
    }

    /// Returns the trimmed value of a variable. A blank one counts as unset.
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    fn integer(&self, name: &str) -> Option<i64> {
        let value = self.get(name)?;
        let number = value.parse().ok();
        if number.is_none() {
            warn!(name, value, "ignoring a tracing variable that is not an integer without a unit");
        }
        number
    }

    /// Returns the TLS client for the collector, or `None` if no variable asks for TLS.
    ///
    /// # Errors
    /// A variable asks for TLS, but its file cannot be used.
    pub fn tls(&self) -> Result<Option<tls::Client>, String> {
        let Some(settings) = self.tls_settings()? else { return Ok(None) };
        tls::Client::new(tls::CertStore::open(settings)?, &["h2"]).map(Some)
    }

    fn tls_settings(&self) -> Result<Option<tls::Settings>, String> {
        let mut settings = tls::Settings::default();
        let mut incomplete = None;

        for prefix in PREFIXES.into_iter().rev() {
            let get = |name| self.get(&format!("{prefix}{name}")).map(str::to_owned);
            if let Some(file) = get("CERTIFICATE") {
                settings.trusted_ca = file;
            }

            match (get("CLIENT_CERTIFICATE"), get("CLIENT_KEY")) {
                (Some(cert), Some(key)) => settings = tls::Settings { cert, key, ..settings },
                (None, None) => {}
                _ => {
                    incomplete = Some(format!("{prefix}CLIENT_CERTIFICATE and {prefix}CLIENT_KEY"))
                }
            }
        }

        let uses_tls = settings != tls::Settings::default();
        match incomplete {
            Some(names) if !uses_tls => return Err(format!("only one of {names} is set")),
            Some(names) => warn!(names, "ignoring half of a client certificate for tracing"),
            None => {}
        }
        Ok(uses_tls.then_some(settings))
    }

    /// Returns the time allowed for one export. The SDK would not apply it to our own connection.
    pub fn export_timeout(&self) -> Duration {
        let exporter = PREFIXES.iter().find_map(|prefix| self.integer(&format!("{prefix}TIMEOUT")));
        let batch = self.integer("OTEL_BSP_EXPORT_TIMEOUT");

        // Both timeouts apply, and one that is not positive sets no limit.
        let timeouts = [exporter.unwrap_or(10_000), batch.unwrap_or(30_000)];
        let limits = timeouts.into_iter().filter(|ms| *ms > 0).map(i64::unsigned_abs);
        Duration::from_millis(limits.fold(TIMEOUT_MAX_MS, u64::min))
    }

    /// Returns the settings of the span queue, within the range in which the SDK works.
    pub fn batches(&self) -> BatchConfig {
        let get = |name, default, max| self.integer(name).unwrap_or(default).clamp(1, max) as usize;
        let queue = get("OTEL_BSP_MAX_QUEUE_SIZE", 2048, QUEUE_MAX);
        let batch = get("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512, QUEUE_MAX);
        let delay_ms = get("OTEL_BSP_SCHEDULE_DELAY", 5000, i64::MAX);

        BatchConfigBuilder::default()
            .with_max_queue_size(queue)
            .with_max_export_batch_size(batch)
            .with_scheduled_delay(Duration::from_millis(delay_ms as u64))
            .build()
    }

    /// Parses `OTEL_RESOURCE_ATTRIBUTES`. The SDK's own parser does not percent-decode the values.
    pub fn resource_attributes(&self) -> Vec<KeyValue> {
        let Some(list) = self.get("OTEL_RESOURCE_ATTRIBUTES") else { return Vec::new() };

        let mut attributes = Vec::new();
        for item in list.split(',') {
            let pair = item.split_once('=').filter(|(key, _)| !key.trim().is_empty());
            let Some((key, value)) = pair else {
                warn!(item, "ignoring an item of OTEL_RESOURCE_ATTRIBUTES that is not key=value");
                continue;
            };

            // Go also keeps a value with an invalid escape as it is.
            let value = percent_decode(value.trim()).unwrap_or_else(|| value.to_owned());
            attributes.push(KeyValue::new(key.trim().to_owned(), value));
        }
        attributes
    }
}

fn percent_decode(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();

    for part in parts {
        let (digits, rest) =
            part.split_at_checked(2).filter(|(digits, _)| !digits.contains('+'))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses words such as `TIMEOUT=1`. Names get the exporter's prefix unless they have one.
    fn environment(words: &str) -> Environment {
        let variable = |word: &str| {
            let (name, value) = word.split_once('=').unwrap();
            let prefix = if name.starts_with("OTEL_") { "" } else { PREFIXES[1] };
            (format!("{prefix}{name}"), value.to_owned())
        };
        Environment(words.split_whitespace().map(variable).collect())
    }

    #[test]
    fn traces_variables_take_precedence_and_pairs_are_not_mixed() {
        let pair = "CLIENT_CERTIFICATE=c CLIENT_KEY=k";
        for (words, expected) in [
            ("CERTIFICATE= INSECURE=false", None),
            ("CERTIFICATE=a TRACES_CERTIFICATE=b INSECURE=true", Some("b,,")),
            ("CERTIFICATE=a TRACES_CERTIFICATE= CLIENT_KEY=k", Some("a,,")),
            (&format!("{pair} TRACES_CLIENT_CERTIFICATE=d"), Some(",c,k")),
            (&format!("{pair} TRACES_CLIENT_CERTIFICATE=d TRACES_CLIENT_KEY=l"), Some(",d,l")),
        ] {
            let settings = environment(words).tls_settings().unwrap();
            let files = settings.map(|s| [s.trusted_ca, s.cert, s.key].join(","));
            assert_eq!(files.as_deref(), expected, "{words}");
        }

        assert!(environment("CLIENT_CERTIFICATE=c TRACES_CLIENT_KEY=k").tls_settings().is_err());
    }

    #[test]
    fn shortest_valid_timeout_applies() {
        for (words, expected_ms) in [
            ("", 10_000),
            ("TIMEOUT=1 TRACES_TIMEOUT=2", 2),
            ("TIMEOUT=1 TRACES_TIMEOUT=2s", 1),
            ("OTEL_BSP_EXPORT_TIMEOUT=3", 3),
            ("TIMEOUT=0", 30_000),
            ("TIMEOUT=-1 OTEL_BSP_EXPORT_TIMEOUT=0", TIMEOUT_MAX_MS),
        ] {
            let timeout = environment(words).export_timeout();
            assert_eq!(timeout, Duration::from_millis(expected_ms), "{words}");
        }
    }
}
