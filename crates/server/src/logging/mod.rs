//! zap-compatible logging: one JSON object or tab-separated record per line, with sampling.
//!
//! Records come from `tracing` events, or from `LogRecord` when the fields are known only at run
//! time.

mod journal;
mod layer;
mod rotate;

pub use layer::ZapLayer;
pub(crate) use rotate::RotatingFile;
pub use rotate::Rotation;

use gocompat::quote;
use journal::Journal;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value};
use std::collections::HashMap;
use std::fs::OpenOptions;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::OnceLock;
use std::time::Duration;

/// Number of records with the same level and message that are logged each second before sampling
/// starts.
const SAMPLE_FIRST: u64 = 100;
/// After a message has been logged `SAMPLE_FIRST` times within a second, only one in this many
/// repeats is logged.
const SAMPLE_EVERY: u64 = 100;
/// Number of counters that track how often each message was logged in the current second, for
/// sampling. As in zap, messages that hash to the same slot share a counter.
const SAMPLE_SLOTS: u64 = 4096;

/// The `--log-outputs` value that selects the systemd journal.
pub const JOURNAL: &str = "systemd/journal";

/// Severity of a log record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
    DPanic,
    Panic,
    Fatal,
}

impl Level {
    /// Returns zap's name for the level.
    pub fn name(self) -> &'static str {
        match self {
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::DPanic => "dpanic",
            Level::Panic => "panic",
            Level::Fatal => "fatal",
        }
    }

    /// Parses `--log-level`. Accepts zap's names case-insensitively, `warning`, and an empty string
    /// for `info`.
    pub fn parse(text: &str) -> Option<Level> {
        Some(match text.to_lowercase().as_str() {
            "debug" => Level::Debug,
            "info" | "" => Level::Info,
            "warn" | "warning" => Level::Warn,
            "error" => Level::Error,
            "dpanic" => Level::DPanic,
            "panic" => Level::Panic,
            "fatal" => Level::Fatal,
            _ => return None,
        })
    }
}

/// A log record whose fields are determined at run time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    pub level: Level,
    pub message: String,
    pub fields: Map<String, Value>,
}

impl LogRecord {
    pub fn new(level: Level, message: &str) -> LogRecord {
        LogRecord { level, message: message.to_owned(), fields: Map::new() }
    }

    /// Adds a string field.
    #[must_use]
    pub fn with_str(self, key: &str, value: &str) -> LogRecord {
        self.with(key, value)
    }

    /// Adds a field of any JSON type.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl Into<Value>) -> LogRecord {
        self.fields.insert(key.to_owned(), value.into());
        self
    }

    /// Writes the record to the log. Without [`init`], as in an embedded member, the record becomes
    /// a `tracing` event.
    #[track_caller]
    pub fn log(self) {
        let location = std::panic::Location::caller();
        if let Some(logger) = LOGGER.get() {
            let caller = caller(location.file(), location.line());
            logger.write(self.level, &caller, &self.message, self.fields);
            return;
        }

        let message = self.message;
        let fields = Value::Object(self.fields);
        match self.level {
            Level::Debug => tracing::debug!(%fields, "{message}"),
            Level::Info => tracing::info!(%fields, "{message}"),
            Level::Warn => tracing::warn!(%fields, "{message}"),
            _ => tracing::error!(%fields, "{message}"),
        }
    }
}

/// How long a panic or fatal log record waits for the lock on the log outputs before it is dropped.
/// The wait is bounded because the panicking thread may hold the lock itself.
const FATAL_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum length of a text field, in bytes. A slow request is logged with its contents, which can
/// take megabytes. Any thread that logs waits for such a line, even the one that sends heartbeats.
const FIELD_BYTES_MAX: usize = 64 << 10;

static LOGGER: OnceLock<Logger> = OnceLock::new();

/// The process-wide logger: its level, format and outputs.
struct Logger {
    level: Level,
    console: bool,
    outputs: Mutex<Outputs>,
}

struct Outputs {
    sinks: Vec<Sink>,
    second: i64,
    counts: HashMap<u64, u64>,
}

/// Logger configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Output targets: `default`, `stderr`, `stdout` or file paths. [`JOURNAL`] cannot be combined
    /// with others.
    pub outputs: Vec<String>,
    /// Rotation settings for the log file, if rotation is enabled.
    pub rotation: Option<Rotation>,
    pub level: Level,
    /// Whether to write tab-separated columns instead of JSON.
    pub console: bool,
}

impl Default for Settings {
    /// Returns the default settings, which are also the fallback when the configured ones are
    /// invalid.
    fn default() -> Settings {
        Settings {
            outputs: vec!["default".into()],
            rotation: None,
            level: Level::Info,
            console: false,
        }
    }
}

/// Initializes the global logger. Only the first successful call has an effect.
///
/// # Errors
/// Returns zap's message if an output cannot be opened.
pub fn init(settings: &Settings) -> Result<(), String> {
    let sinks = sinks(&settings.outputs, settings.rotation.as_ref())?;
    let outputs = Mutex::new(Outputs { sinks, second: 0, counts: HashMap::new() });
    let logger = Logger { level: settings.level, console: settings.console, outputs };

    let is_first = LOGGER.set(logger).is_ok();
    if is_first {
        use tracing_subscriber::layer::SubscriberExt as _;
        let subscriber = tracing_subscriber::registry().with(ZapLayer);
        tracing::subscriber::set_global_default(subscriber).map_err(|e| e.to_string())?;
    }

    Ok(())
}

/// A destination for log lines.
enum Sink {
    Bytes(Box<dyn Write + Send>),
    Journal(Journal),
}

impl Sink {
    /// Writes a line, ignoring errors because there is nowhere to report them. As in Go etcd, a
    /// line that the journal rejects goes to stderr.
    fn write(&mut self, level: Level, caller: &str, line: &str) {
        match self {
            Sink::Bytes(sink) => {
                if sink.write_all(line.as_bytes()).is_ok() {
                    let _ = sink.flush();
                }
            }
            Sink::Journal(journal) => {
                if journal.send(level, caller, line).is_err() {
                    let _ = io::stderr().write_all(line.as_bytes());
                }
            }
        }
    }
}

fn sinks(outputs: &[String], rotation: Option<&Rotation>) -> Result<Vec<Sink>, String> {
    if outputs == [JOURNAL] {
        let journal = Journal::open(journal::SOCKET.as_ref())?;
        return Ok(vec![Sink::Journal(journal)]);
    }

    // As in Go etcd, `/dev/null` disables all other outputs too.
    if outputs.iter().any(|output| output == "/dev/null") {
        return Ok(vec![Sink::Bytes(Box::new(io::sink()))]);
    }

    let mut sinks = Vec::new();
    let mut errors = Vec::new();
    for output in outputs {
        match sink(output, rotation) {
            Ok(sink) => sinks.push(Sink::Bytes(sink)),
            Err(error) => errors.push(format!("open sink {}: {error}", quote(output))),
        }
    }

    if errors.is_empty() { Ok(sinks) } else { Err(errors.join("; ")) }
}

fn sink(output: &str, rotation: Option<&Rotation>) -> Result<Box<dyn Write + Send>, String> {
    let path = match output {
        "default" | "stderr" => return Ok(Box::new(io::stderr())),
        "stdout" => return Ok(Box::new(io::stdout())),
        path => output_path(path)?,
    };
    let failed = |e: io::Error| format!("open {path}: {}", gocompat::format_os_error(&e));

    if let Some(rotation) = rotation {
        let file = RotatingFile::open(path.as_ref(), rotation.clone()).map_err(failed)?;
        return Ok(Box::new(file));
    }

    // As in zap, only the umask restricts the mode, so that a log shipper running as another user
    // can read the file.
    let file = OpenOptions::new().create(true).append(true).mode(0o666).open(path);
    Ok(Box::new(file.map_err(failed)?))
}

/// Returns the file path of an output, which is a path or, as in zap, a `file://` URL.
fn output_path(output: &str) -> Result<&str, String> {
    match output.split_once("://") {
        Some(("file", rest)) => Ok(rest.strip_prefix("localhost").unwrap_or(rest)),
        Some((scheme, _)) if !output.starts_with('/') => {
            Err(format!("no sink found for scheme {}", quote(scheme)))
        }
        _ => Ok(output),
    }
}

/// Formats a source location as `<directory>/<file>.rs:line`, like zap's short caller.
fn caller(file: &str, line: u32) -> String {
    let start = file.rmatch_indices('/').nth(1).map_or(0, |(slash, _)| slash + 1);
    format!("{}:{line}", &file[start..])
}

/// Returns whether records at `level` are logged.
pub fn enabled(level: Level) -> bool {
    LOGGER.get().is_some_and(|log| level >= log.level)
}

impl Logger {
    /// Locks the outputs. Panic and fatal records use a timeout, because the panicking thread may
    /// already hold the lock and the process must still exit.
    fn outputs(&self, level: Level) -> Option<MutexGuard<'_, Outputs>> {
        if level >= Level::Panic {
            self.outputs.try_lock_for(FATAL_LOCK_TIMEOUT)
        } else {
            Some(self.outputs.lock())
        }
    }

    fn write(&self, level: Level, caller: &str, message: &str, mut fields: Map<String, Value>) {
        if level < self.level {
            return;
        }

        for value in fields.values_mut() {
            if let Value::String(text) = value
                && text.len() > FIELD_BYTES_MAX
            {
                let start = &text[..text.floor_char_boundary(FIELD_BYTES_MAX)];
                *text = format!("{start}... (truncated from {} bytes)", text.len());
            }
        }

        let now = jiff::Zoned::now();
        let Some(mut outputs) = self.outputs(level) else { return };
        let is_kept = outputs.sample(now.timestamp().as_second(), level, message);
        if !is_kept {
            return;
        }

        let ts = timestamp(&now);
        let line = if self.console {
            console(level, &ts, caller, message, fields)
        } else {
            json(level, &ts, caller, message, fields)
        };

        for sink in &mut outputs.sinks {
            sink.write(level, caller, &line);
        }
    }
}

pub fn timestamp(now: &jiff::Zoned) -> String {
    let is_utc = now.offset() == jiff::tz::Offset::UTC;
    let format = if is_utc { "%Y-%m-%dT%H:%M:%S%.6fZ" } else { "%Y-%m-%dT%H:%M:%S%.6f%z" };
    now.strftime(format).to_string()
}

fn json(level: Level, ts: &str, caller: &str, message: &str, fields: Map<String, Value>) -> String {
    let mut line = String::with_capacity(256);
    line.push_str("{\"level\":\"");
    line.push_str(level.name());
    line.push('"');

    let head = [("ts", ts.into()), ("caller", caller.into()), ("msg", message.into())];
    let head = head.into_iter().map(|(k, v): (&str, Value)| (k.to_owned(), v));
    for (key, value) in head.chain(fields) {
        line.push(',');
        line.push_str(&Value::from(key).to_string());
        line.push(':');
        line.push_str(&value.to_string());
    }

    line.push_str("}\n");
    line
}

fn console(
    level: Level,
    ts: &str,
    caller: &str,
    message: &str,
    fields: Map<String, Value>,
) -> String {
    let fields =
        if fields.is_empty() { String::new() } else { format!("\t{}", Value::Object(fields)) };
    format!("{ts}\t{}\t{caller}\t{message}{fields}\n", level.name())
}

impl Outputs {
    fn sample(&mut self, second: i64, level: Level, message: &str) -> bool {
        if self.second != second {
            self.second = second;
            self.counts.clear();
        }

        let mut hasher = DefaultHasher::new();
        (level as u8, message).hash(&mut hasher);
        let slot = hasher.finish() % SAMPLE_SLOTS;

        let count = self.counts.entry(slot).or_insert(0);
        *count += 1;
        *count <= SAMPLE_FIRST || (*count - SAMPLE_FIRST).is_multiple_of(SAMPLE_EVERY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_line_uses_zap_field_order() {
        let mut fields = Map::new();
        fields.insert("quota-size".into(), "2.1 GB\n".into());
        fields.insert("n".into(), 3.into());
        let line = json(Level::Warn, "T", "runtime/start.rs:7", "a \"text\"", fields);

        assert!(line.starts_with(
            "{\"level\":\"warn\",\"ts\":\"T\",\"caller\":\"runtime/start.rs:7\",\"msg\":\"a \
             \\\"text\\\"\","
        ));
        assert_eq!(line.matches('\n').count(), 1);
        let parsed: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(parsed["quota-size"], "2.1 GB\n");
    }

    #[test]
    fn level_parsing_matches_zap() {
        for (text, level) in [
            ("", Some(Level::Info)),
            ("WARN", Some(Level::Warn)),
            ("WaRning", Some(Level::Warn)),
            ("dpanic", Some(Level::DPanic)),
            ("Debug", Some(Level::Debug)),
            ("fatal", Some(Level::Fatal)),
            (" info", None),
            ("trace", None),
        ] {
            assert_eq!(Level::parse(text), level, "{text:?}");
        }

        assert!(Level::Error < Level::DPanic && Level::DPanic < Level::Panic);
    }

    #[test]
    fn unopenable_outputs_return_zap_errors() {
        let error = |outputs: &[&str]| {
            let outputs: Vec<String> = outputs.iter().map(|&o| o.to_owned()).collect();
            sinks(&outputs, None).err()
        };

        for (outputs, text) in [
            (&[""][..], "open sink \"\": open : no such file or directory"),
            (&["nodir/x"], "open sink \"nodir/x\": open nodir/x: no such file or directory"),
            (
                &["nodir/x", "stdout", "nodir/y"],
                "open sink \"nodir/x\": open nodir/x: no such file or directory; open sink \
                 \"nodir/y\": open nodir/y: no such file or directory",
            ),
            (&["x://y"], "open sink \"x://y\": no sink found for scheme \"x\""),
            (&["/"], "open sink \"/\": open /: is a directory"),
        ] {
            assert_eq!(error(outputs).as_deref(), Some(text), "{outputs:?}");
        }

        assert_eq!(error(&["nodir/x", "/dev/null"]), None, "/dev/null silences all");
        assert_eq!(error(&["default", "stdout"]), None);
        assert_eq!(output_path("file:///tmp/log"), Ok("/tmp/log"));
    }

    #[test]
    fn caller_is_shortened_to_dir_and_file() {
        assert_eq!(caller("crates/server/src/runtime/start.rs", 7), "runtime/start.rs:7");
        assert_eq!(caller("main.rs", 7), "main.rs:7");
    }

    #[test]
    fn sampling_keeps_first_100_then_every_100th() {
        let mut outputs = Outputs { sinks: Vec::new(), second: 0, counts: HashMap::new() };

        let mut written = 0;
        for _ in 0..1000 {
            if outputs.sample(1, Level::Info, "x") {
                written += 1;
            }
        }

        assert_eq!(written, 100 + 9);
        assert!(outputs.sample(1, Level::Info, "y") && outputs.sample(2, Level::Info, "x"));
    }
}
