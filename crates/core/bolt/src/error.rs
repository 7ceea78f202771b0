//! Backend errors.

use std::path::PathBuf;

/// An error from a backend operation.
#[derive(Debug)]
pub enum Error {
    /// A page violates the bbolt format or does not match its checksum. The file was not modified.
    Corrupt {
        page: u64,
        offset: usize,
        reason: String,
    },
    /// The file has no valid meta page. It is not a bbolt file, or both meta pages are corrupted.
    NotADatabase {
        path: PathBuf,
        reason: String,
    },
    /// Another process has the file open.
    Locked {
        path: PathBuf,
    },
    Io {
        op: &'static str,
        source: std::io::Error,
    },
    /// The caller requested an invalid operation.
    Misuse(&'static str),
    /// The disk is full, and the commit needs `bytes` more bytes. The transaction is rolled back
    /// and the database remains usable: a smaller transaction may fit, and this one can be retried
    /// once there is free space.
    ///
    /// Pages freed by a commit become reusable after one more commit. An empty commit is enough,
    /// and succeeds on a full disk unless an old view pins all free pages.
    NoSpace {
        bytes: u64,
    },
    /// An earlier commit failed, so the durability of further writes cannot be guaranteed.
    Poisoned,
    /// A non-blocking read needs a page that is not cached.
    NotInMemory,
}

impl Error {
    /// Returns whether the file's contents are invalid.
    pub fn is_damage(&self) -> bool {
        matches!(self, Error::Corrupt { .. } | Error::NotADatabase { .. })
    }

    /// Returns whether the device failed to read a part of the file.
    pub fn is_unreadable(&self) -> bool {
        match self {
            Error::Io {
                op: "read a page" | "read a meta page" | "read the page checksums",
                source,
            } => disk::is_device_error(source),
            _ => false,
        }
    }

    pub(crate) fn corrupt(page: u64, offset: usize, reason: impl Into<String>) -> Error {
        Error::Corrupt { page, offset, reason: reason.into() }
    }

    pub(crate) fn too_deep(page: u64) -> Error {
        Error::corrupt(page, 0, "the B+tree is too deep and probably contains a cycle")
    }

    pub(crate) fn io(op: &'static str) -> impl FnOnce(std::io::Error) -> Error {
        move |source| Error::Io { op, source }
    }

    /// Like `io`, but maps a full disk to the recoverable `NoSpace`. Only for writes to new or free
    /// pages, where a failure does no harm.
    pub(crate) fn no_space_or_io(
        op: &'static str,
        bytes: u64,
    ) -> impl FnOnce(std::io::Error) -> Error {
        move |source| match disk::is_full(&source) {
            true => Error::NoSpace { bytes },
            false => Error::Io { op, source },
        }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Corrupt { page, offset, reason } => {
                write!(
                    f,
                    "database file is corrupt: page {page}, offset {offset}: {reason}; restore it \
                     from a snapshot"
                )
            }
            Error::NotADatabase { path, reason } => {
                write!(
                    f,
                    "{} is not a valid database file ({reason}); restore it from a snapshot",
                    path.display()
                )
            }
            Error::Locked { path } => {
                write!(
                    f,
                    "{} is locked: another process has it open; stop that process first",
                    path.display()
                )
            }
            Error::Io { op, source } => write!(f, "{op}: {source}"),
            Error::Misuse(reason) => f.write_str(reason),
            Error::NoSpace { bytes } => {
                write!(
                    f,
                    "not enough disk space to grow the database file by {bytes} bytes; free some \
                     space"
                )
            }
            Error::Poisoned => {
                f.write_str("an earlier commit failed; the database must be reopened")
            }
            Error::NotInMemory => f.write_str("page is not cached; reading it would block"),
        }
    }
}

impl std::error::Error for Error {}
