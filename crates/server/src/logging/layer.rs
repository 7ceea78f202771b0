//! Converts `tracing` events to log lines.

use super::{LOGGER, Level, LogRecord, caller};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use std::fmt::Debug;
use std::sync::Arc;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

/// A `tracing` layer that writes events to the zap-compatible logger.
#[derive(Debug)]
pub struct ZapLayer;

impl<S: Subscriber> Layer<S> for ZapLayer {
    fn enabled(&self, metadata: &tracing::Metadata<'_>, _: Context<'_, S>) -> bool {
        // Drop the internal events of networking libraries, which are not useful to operators.
        // Those of `object_store` can also contain credentials.
        let is_internal = ["h2", "hyper", "tonic", "tower", "mio", "object_store", "reqwest"]
            .iter()
            .any(|library| metadata.target().starts_with(library));

        metadata.is_event() && !is_internal && super::enabled(level(*metadata.level()))
    }

    /// Lets h2 skip its many trace points without reading the state of each.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        (!super::enabled(Level::Debug)).then_some(LevelFilter::INFO)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = Line::default();
        event.record(&mut line);

        let metadata = event.metadata();
        let caller =
            caller(metadata.file().unwrap_or_default(), metadata.line().unwrap_or_default());
        if let Some(logger) = LOGGER.get() {
            logger.write(level(*metadata.level()), &caller, &line.message, line.fields);
        }
    }
}

/// Runs `work`, and returns the warnings and errors of its thread instead of logging them.
pub fn capture<T>(work: impl FnOnce() -> T) -> (T, Vec<LogRecord>) {
    let records = Arc::default();
    let subscriber = tracing_subscriber::registry().with(CaptureLayer(Arc::clone(&records)));

    let result = tracing::subscriber::with_default(subscriber, work);
    (result, std::mem::take(&mut *records.lock()))
}

struct CaptureLayer(Arc<Mutex<Vec<LogRecord>>>);

impl<S: Subscriber> Layer<S> for CaptureLayer {
    fn enabled(&self, metadata: &tracing::Metadata<'_>, _: Context<'_, S>) -> bool {
        level(*metadata.level()) >= Level::Warn
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = Line::default();
        event.record(&mut line);

        let level = level(*event.metadata().level());
        self.0.lock().push(LogRecord { level, message: line.message, fields: line.fields });
    }
}

fn level(level: tracing::Level) -> Level {
    match level {
        tracing::Level::ERROR => Level::Error,
        tracing::Level::WARN => Level::Warn,
        tracing::Level::INFO => Level::Info,
        _ => Level::Debug,
    }
}

#[derive(Default)]
struct Line {
    message: String,
    fields: Map<String, Value>,
}

impl Line {
    /// Adds a field to the log line, replacing `_` in its name with `-`. etcd's field names use
    /// hyphens, which a Rust identifier cannot contain.
    fn put(&mut self, field: &Field, value: Value) {
        self.fields.insert(field.name().replace('_', "-"), value);
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = format!("{value:?}");
        if field.name() == "message" {
            self.message = text;
            return;
        }

        // `tracing` has no list type, so parse the `Debug` output to log a JSON array as zap does.
        if text.starts_with('[')
            && let Ok(list) = serde_json::from_str::<Vec<String>>(&text)
        {
            self.put(field, list.into());
        } else {
            self.put(field, text.into());
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            value.clone_into(&mut self.message)
        } else {
            self.put(field, value.into())
        }
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }
}
