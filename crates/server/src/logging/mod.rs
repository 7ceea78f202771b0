//! zap-compatible logging: one JSON object or tab-separated record per line, with sampling.
//!
//! Records come from `tracing` events, or from `LogRecord` when the fields are known only at run
//! time.
//!
//! A thread that logs only queues a line, because the reader of the log may hang. The `log-writer`
//! thread writes it. A program must therefore call [`flush`] before it exits.

mod journal;
mod layer;
mod line_queue;
mod rotate;
mod truncate;

pub use layer::{ZapLayer, capture};
pub(crate) use rotate::RotatingFile;
pub use rotate::Rotation;

use gocompat::quote;
use jiff::tz::TimeZone;
use journal::Journal;
use line_queue::{Line, LineQueue};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use std::collections::HashMap;
use std::fs::OpenOptions;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;
use tracing_subscriber::layer::SubscriberExt as _;
use truncate::Truncator;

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

/// How long an exiting process waits for its log output, well within a supervisor's grace period.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Name of the thread that writes to the outputs.
const WRITER_THREAD: &str = "log-writer";

static LOGGER: OnceLock<Logger> = OnceLock::new();

/// The process-wide logger.
struct Logger {
    level: Level,
    console: bool,
    sampler: Mutex<Sampler>,
    truncator: Mutex<Truncator>,
    queue: LineQueue,
}

/// Counts the records of the current second by level and message.
#[derive(Default)]
struct Sampler {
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
/// Returns zap's message if an output cannot be opened. Also fails if no thread can be started.
pub fn init(settings: &Settings) -> Result<(), String> {
    let sinks = sinks(&settings.outputs, &|path| open_file(path, settings.rotation.as_ref()))?;
    if LOGGER.get().is_some() {
        return Ok(());
    }

    let writer = std::thread::Builder::new().name(WRITER_THREAD.into());
    writer
        .spawn(move || LOGGER.wait().run_writer(sinks))
        .map_err(|e| format!("cannot start a thread: {e}"))?;
    LOGGER.get_or_init(|| Logger {
        level: settings.level,
        console: settings.console,
        sampler: Mutex::default(),
        truncator: Mutex::default(),
        queue: LineQueue::default(),
    });

    let subscriber = tracing_subscriber::registry().with(ZapLayer);
    tracing::subscriber::set_global_default(subscriber).map_err(|e| e.to_string())
}

/// Checks that [`init`] could open the outputs, without creating a file.
///
/// # Errors
/// Returns the message of [`init`].
pub fn check(settings: &Settings) -> Result<(), String> {
    let check_access = |path: &str| -> io::Result<Box<dyn Write + Send>> {
        if settings.rotation.is_none() {
            platform::check_append_access(path.as_ref())?;
        }
        Ok(Box::new(io::sink()))
    };

    sinks(&settings.outputs, &check_access).map(drop)
}

/// Waits up to two seconds until the lines logged so far are written.
pub fn flush() {
    if let Some(logger) = LOGGER.get() {
        logger.queue.flush(FLUSH_TIMEOUT);
    }
}

/// Prints a line of plain text to stderr. After [`init`], it is queued in order with the records.
pub fn eprint_line(text: &str) {
    let line = format!("{text}\n");
    match LOGGER.get() {
        Some(logger) => logger.queue.push(Line::Stderr(line)),
        None => write_stderr(&line),
    }
}

/// Writes to stderr, ignoring errors because there is nowhere to report them.
fn write_stderr(text: &str) {
    let _ = cli::Blocking(io::stderr()).write_all(text.as_bytes());
}

/// A destination for log lines.
enum Sink {
    Bytes(Box<dyn Write + Send>),
    Journal(Journal),
}

impl Sink {
    /// Writes a line, or counts it as dropped. As in Go etcd, a line that the journal rejects goes
    /// to stderr.
    fn write(&mut self, level: Level, caller: &str, line: &str) {
        match self {
            Sink::Bytes(sink) => {
                if sink.write_all(line.as_bytes()).and_then(|()| sink.flush()).is_err() {
                    metrics::LOG_LINES_DROPPED.inc();
                }
            }
            Sink::Journal(journal) => {
                if journal.send(level, caller, line).is_err() {
                    write_stderr(line);
                }
            }
        }
    }
}

/// Opens the log file at a path.
type OpenFile<'a> = &'a dyn Fn(&str) -> io::Result<Box<dyn Write + Send>>;

fn sinks(outputs: &[String], open: OpenFile<'_>) -> Result<Vec<Sink>, String> {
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
        match sink(output, open) {
            Ok(sink) => sinks.push(Sink::Bytes(sink)),
            Err(error) => errors.push(format!("open sink {}: {error}", quote(output))),
        }
    }

    if errors.is_empty() { Ok(sinks) } else { Err(errors.join("; ")) }
}

fn sink(output: &str, open: OpenFile<'_>) -> Result<Box<dyn Write + Send>, String> {
    let path = match output {
        "default" | "stderr" => return Ok(Box::new(cli::Blocking(io::stderr()))),
        "stdout" => return Ok(Box::new(cli::Blocking(io::stdout()))),
        path => output_path(path)?,
    };

    open(path).map_err(|e| format!("open {path}: {}", gocompat::format_os_error(&e)))
}

fn open_file(path: &str, rotation: Option<&Rotation>) -> io::Result<Box<dyn Write + Send>> {
    if let Some(rotation) = rotation {
        return Ok(Box::new(rotate::RotatedLog::new(path.into(), rotation.clone())));
    }

    // As in zap, only the umask restricts the mode, so that a log shipper running as another user
    // can read the file.
    let file = OpenOptions::new().create(true).append(true).mode(0o666).open(path)?;
    Ok(Box::new(file))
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
    fn write(&self, level: Level, caller: &str, message: &str, mut fields: Map<String, Value>) {
        if level < self.level {
            return;
        }

        // A record that explains an exit is neither sampled nor truncated.
        if level < Level::Panic {
            let second = jiff::Timestamp::now().as_second();
            if !self.sampler.lock().sample(second, level, message) {
                return;
            }

            for field in fields.values_mut() {
                self.truncator.lock().truncate(second, field);
            }
        }

        match self.format(level, caller, message, fields) {
            // A writer that has panicked takes no more lines from the queue.
            Line::Record { text, .. } if level == Level::Panic && is_writer() => {
                write_stderr(&text)
            }
            line => self.queue.push(line),
        }
    }

    fn format(
        &self,
        level: Level,
        caller: &str,
        message: &str,
        fields: Map<String, Value>,
    ) -> Line {
        let ts = timestamp(&now());
        let text = if self.console {
            console(level, &ts, caller, message, fields)
        } else {
            json(level, &ts, caller, message, fields)
        };

        Line::Record { level, caller: caller.to_owned(), text }
    }

    /// Writes the queued lines to `sinks` until the process exits.
    fn run_writer(&self, mut sinks: Vec<Sink>) {
        let mut write = |line: Line| match line {
            Line::Stderr(text) => write_stderr(&text),
            Line::Record { level, caller, text } => {
                for sink in &mut sinks {
                    sink.write(level, &caller, &text);
                }
            }
        };

        loop {
            self.queue.write_next(|dropped, line| {
                if let Some(count) = dropped {
                    write(self.drop_report(count));
                }
                write(line);
            });
        }
    }

    /// Returns the line that marks a gap of `count` lines. It is written at every log level.
    fn drop_report(&self, count: u64) -> Line {
        let message = "dropped log lines because the log output was too slow";
        let fields = Map::from_iter([("dropped-lines".to_owned(), Value::from(count))]);
        self.format(Level::Warn, &caller(file!(), line!()), message, fields)
    }
}

fn is_writer() -> bool {
    std::thread::current().name() == Some(WRITER_THREAD)
}

/// Returns the local time. Unlike `ZonedDateTime::now`, it reads the time zone files only once.
pub fn now() -> jiff::ZonedDateTime {
    static ZONE: LazyLock<TimeZone> = LazyLock::new(TimeZone::system);
    jiff::Timestamp::now().to_zoned_datetime(ZONE.clone())
}

pub fn timestamp(now: &jiff::ZonedDateTime) -> String {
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

impl Sampler {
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
            sinks(&outputs, &|path| open_file(path, None)).err()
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

            let outputs = outputs.iter().map(|&output| output.to_owned()).collect();
            assert_eq!(check(&Settings { outputs, ..Settings::default() }), Err(text.to_owned()));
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
        let mut sampler = Sampler::default();

        let mut written = 0;
        for _ in 0..1000 {
            if sampler.sample(1, Level::Info, "x") {
                written += 1;
            }
        }

        assert_eq!(written, 100 + 9);
        assert!(sampler.sample(1, Level::Info, "y") && sampler.sample(2, Level::Info, "x"));
    }
}
