//! Backend errors.

use std::path::PathBuf;

/// An error from a backend operation.
#[derive(Debug)]
pub enum Error {
    /// The file violates the bbolt format and must be restored from a backup. It was not modified.
    Corrupt {
        page: u64,
        offset: usize,
        what: String,
    },
    /// The file has no valid meta page. It is not a bbolt file, or both meta pages are corrupted.
    NotADatabase {
        path: PathBuf,
        what: String,
    },
    /// Another process has the file open.
    Locked {
        path: PathBuf,
    },
    Io {
        what: &'static str,
        source: std::io::Error,
    },
    /// The caller requested an invalid operation.
    Misuse(&'static str),
    /// The disk is full, and the commit needs `bytes` more bytes. The transaction is rolled back and the database remains usable: a smaller transaction may fit, and this one can be retried once there is free space.
    ///
    /// Pages freed by a commit become reusable after one more commit. An empty commit is enough, and succeeds on a full disk unless an old view pins all free pages.
    NoRoom {
        bytes: u64,
    },
    /// An earlier commit failed, so the durability of further writes cannot be guaranteed.
    Poisoned,
    /// A non-blocking read needs a page that is not cached.
    NotInMemory,
}

impl Error {
    pub(crate) fn corrupt(page: u64, offset: usize, what: impl Into<String>) -> Error {
        Error::Corrupt { page, offset, what: what.into() }
    }

    pub(crate) fn io(what: &'static str) -> impl FnOnce(std::io::Error) -> Error {
        move |source| Error::Io { what, source }
    }

    /// Like `io`, but maps a full disk to the recoverable `NoSpace`. Only for writes to new or free pages, where a failure does no harm.
    pub(crate) fn no_room_or(what: &'static str, bytes: u64) -> impl FnOnce(std::io::Error) -> Error {
        move |source| match disk::is_full(&source) {
            true => Error::NoRoom { bytes },
            false => Error::Io { what, source },
        }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Corrupt { page, offset, what } => {
                write!(f, "database file is corrupt: page {page}, offset {offset}: {what}; restore it from a snapshot")
            }
            Error::NotADatabase { path, what } => {
                write!(f, "{} is not a valid database file ({what}); restore it from a snapshot", path.display())
            }
            Error::Locked { path } => {
                write!(f, "{} is locked: another process has it open; stop that process first", path.display())
            }
            Error::Io { what, source } => write!(f, "{what}: {source}"),
            Error::Misuse(what) => f.write_str(what),
            Error::NoRoom { bytes } => {
                write!(f, "not enough disk space to grow the database file by {bytes} bytes; free some space")
            }
            Error::Poisoned => f.write_str("an earlier commit failed; the database must be reopened"),
            Error::NotInMemory => f.write_str("page is not cached; reading it would block"),
        }
    }
}

impl std::error::Error for Error {}
