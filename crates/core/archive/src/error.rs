//! The errors of backup and restore.

use std::fmt;
use std::path::Path;

/// Why a backup or restore failed. No message contains a credential.
#[derive(Clone, Debug)]
pub enum Error {
    /// An argument is invalid.
    Config(String),
    /// The object store is unreachable, or rejected a request.
    Store(String),
    /// The requested state is not in the backup. The message names the states that are.
    Unrestorable(String),
    /// A request to etcd failed.
    Cluster(String),
    /// A local file or resource failed.
    Local(String),
    /// The caller canceled the operation.
    Canceled,
}

impl Error {
    /// Returns a function for `map_err` that reports a failure of the local file `path`.
    pub fn at<E: fmt::Display>(path: &Path) -> impl Fn(E) -> Error {
        move |e| Error::Local(format!("{}: {e}", path.display()))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Config(text)
            | Error::Store(text)
            | Error::Unrestorable(text)
            | Error::Cluster(text)
            | Error::Local(text) => f.write_str(text),
            Error::Canceled => f.write_str("interrupted"),
        }
    }
}

impl std::error::Error for Error {}
