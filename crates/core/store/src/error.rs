//! The store's error type.

use std::path::Path;

/// An error from a store operation.
#[derive(Debug)]
pub enum Error {
    /// The request was rejected. The error has Go etcd's code and message and is returned to the
    /// client.
    Refused(api::Error),
    /// The backend failed, or holds data that this release cannot use. The member must stop.
    Fatal(String),
    /// The backend file is damaged. The member must stop, and needs another copy of its data.
    Damaged(String),
    /// The device failed to read the backend file. The member must stop, but the data may be
    /// intact.
    Unreadable(String),
    /// Another process has the backend file open.
    Locked(String),
}

impl Error {
    /// Adds the path of the backend file to a fatal error that does not name it yet.
    pub(crate) fn in_file(self, path: &Path) -> Error {
        let path = path.display().to_string();
        let named = |text: String| {
            if text.contains(&path) { text } else { format!("{text} (file {path})") }
        };

        match self {
            Error::Fatal(text) => Error::Fatal(named(text)),
            Error::Damaged(text) => Error::Damaged(named(text)),
            Error::Unreadable(text) => Error::Unreadable(named(text)),
            Error::Locked(text) => Error::Locked(named(text)),
            other => other,
        }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Refused(e) => e.fmt(f),
            Error::Fatal(text)
            | Error::Damaged(text)
            | Error::Unreadable(text)
            | Error::Locked(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for Error {}

impl From<api::Error> for Error {
    fn from(e: api::Error) -> Self {
        Error::Refused(e)
    }
}

impl From<bolt::Error> for Error {
    fn from(e: bolt::Error) -> Self {
        let text = format!("backend: {e}");
        if e.is_damage() {
            Error::Damaged(text)
        } else if e.is_unreadable() {
            Error::Unreadable(text)
        } else if matches!(e, bolt::Error::Locked { .. }) {
            Error::Locked(text)
        } else {
            Error::Fatal(text)
        }
    }
}

pub(crate) fn decode_error(bucket: &str, e: &dyn std::fmt::Display) -> Error {
    Error::Fatal(format!("cannot decode a value in bucket {bucket}: {e}"))
}

pub(crate) const fn exhausted(text: &'static str) -> api::Error {
    api::Error::Coded(api::Code::ResourceExhausted, std::borrow::Cow::Borrowed(text))
}
