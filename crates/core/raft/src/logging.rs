//! Buffers raft's log messages for the application to fetch. The wording matches etcd-io/raft.
//!
//! Logging is disabled by default. A disabled message costs one comparison and is never formatted.

/// Severity of a log message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
}

/// A log message emitted by raft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    pub level: LogLevel,
    pub text: String,
}

/// Maximum number of buffered log lines. If the application does not fetch them, further lines are
/// dropped.
const LOG_LINES_MAX: usize = 10_000;

/// Log lines that the application has not fetched yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogBuffer {
    level: Option<LogLevel>,
    lines: Vec<LogLine>,
}

impl LogBuffer {
    pub fn new(level: Option<LogLevel>) -> LogBuffer {
        LogBuffer { level, lines: Vec::new() }
    }

    pub fn is_enabled(&self, level: LogLevel) -> bool {
        self.level.is_some_and(|least| level >= least) && self.lines.len() < LOG_LINES_MAX
    }

    pub fn push(&mut self, level: LogLevel, text: String) {
        self.lines.push(LogLine { level, text });
    }

    pub fn take(&mut self) -> Vec<LogLine> {
        std::mem::take(&mut self.lines)
    }
}

/// Buffers a log message, formatting it only if its level is enabled: `emit!(logs, Info, "...")`.
macro_rules! emit {
    ($logs:expr, $level:ident, $($arg:tt)*) => {
        if $logs.is_enabled($crate::logging::LogLevel::$level) {
            let text = format!($($arg)*);
            $logs.push($crate::logging::LogLevel::$level, text);
        }
    };
}
pub(crate) use emit;
