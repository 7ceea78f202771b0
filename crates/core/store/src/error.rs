//! The store's error type.

use std::path::Path;

/// An error from a store operation.
#[derive(Debug)]
pub enum Error {
    /// The request was rejected. The error has Go etcd's code and message and is returned to the
    /// client.
    Refused(api::Error),
    /// The backend failed or is corrupted. The member must stop.
    Fatal(String),
}

impl Error {
    /// Adds the path of the backend file to a fatal error that does not name it yet.
    pub(crate) fn in_file(self, path: &Path) -> Error {
        let path = path.display().to_string();
        match self {
            Error::Fatal(text) if !text.contains(&path) => {
                Error::Fatal(format!("{text} (file {path})"))
            }
            other => other,
        }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Refused(e) => e.fmt(f),
            Error::Fatal(text) => f.write_str(text),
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
        Error::Fatal(format!("backend: {e}"))
    }
}
