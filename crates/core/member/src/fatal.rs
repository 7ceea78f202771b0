//! The errors that stop a member, or keep it from starting.

use crate::Divergence;
use crate::repair::AcceptedOrder;
use api::LogPosition;
use std::io;
use std::path::Path;

/// An error that stops the member. The message gives the cause and, if there is one, the remedy.
#[derive(Debug)]
pub enum Fatal {
    /// The flags are invalid, name unusable files, or do not fit the data directory.
    Config(String),
    /// The data is incomplete, or contradicts itself or the peers' data.
    Corrupt(String),
    /// The backend is damaged or missing. A [repair](crate::repair) can replace it.
    Damaged(String),
    /// The device failed to read the backend or a side file. The data may be intact.
    Unreadable(String),
    /// The backend is readable, but a majority of the voters has different data.
    Diverged(String, Box<Divergence>),
    /// The WAL is readable, but lacks records that were synced.
    WalDamaged(String),
    /// The leader knows of acknowledged entries that the WAL lacks, up to this position at most.
    Stale(String, LogPosition),
    /// An operator has ordered a recovery, which needs a restart.
    Recovering(AcceptedOrder),
    /// A file or directory of the member cannot be accessed.
    File(String),
    /// Another socket is bound to a listen address.
    AddressInUse(String),
    /// The operating system refused another resource, such as a socket, a thread or memory.
    Io(String),
    /// Reading or writing the WAL or a `.snap` file failed.
    Wal(wal::WalError),
    /// Reading or writing the backend failed, or a committed entry cannot be applied.
    Store(store::Error),
    /// A bug in the server, such as a thread that exited unexpectedly.
    Internal(String),
}

impl Fatal {
    /// Returns the error for a failed read of `path`.
    pub(crate) fn reading(path: &Path, e: &io::Error) -> Fatal {
        let text = format!("cannot read {}: {e}", path.display());
        if disk::is_device_error(e) { Fatal::Unreadable(text) } else { Fatal::File(text) }
    }

    /// Returns the error for a failed change of `path`.
    pub(crate) fn writing(path: &Path, e: &io::Error) -> Fatal {
        Fatal::File(format!(
            "cannot write {}: {e}. Check the disk's health, free space and permissions",
            path.display()
        ))
    }

    /// Returns whether the device failed a read, which may succeed later.
    pub fn is_unreadable(&self) -> bool {
        match self {
            Fatal::Unreadable(_) => true,
            Fatal::Wal(e) => e.is_unreadable(),
            _ => false,
        }
    }

    /// Returns the message without the remedy that applies to all errors of its kind.
    pub fn cause(&self) -> String {
        match self {
            Fatal::Damaged(text)
            | Fatal::Unreadable(text)
            | Fatal::Diverged(text, _)
            | Fatal::WalDamaged(text)
            | Fatal::Stale(text, _) => text.clone(),
            other => other.to_string(),
        }
    }
}

impl std::fmt::Display for Fatal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Fatal::Config(text)
            | Fatal::Corrupt(text)
            | Fatal::File(text)
            | Fatal::AddressInUse(text)
            | Fatal::Io(text)
            | Fatal::Internal(text) => f.write_str(text),
            Fatal::Unreadable(text) => write!(
                f,
                "{text}. The data may be intact; check the disk, and start the member again"
            ),
            Fatal::Damaged(text) => write!(
                f,
                "{text}. If another member is healthy, move member/snap away and start this one \
                 again, run `etcdctl member replace NAME --peer-urls=URL` for it, or let --autopilot repair it"
            ),
            Fatal::Diverged(text, _) | Fatal::WalDamaged(text) | Fatal::Stale(text, _) => write!(
                f,
                "{text}. If a majority of the cluster is healthy, run `etcdctl member replace NAME --peer-urls=URL` for \
                 this member, or let --autopilot repair it"
            ),
            Fatal::Recovering(..) => f.write_str("an operator has run etcdctl cluster recover"),
            Fatal::Wal(e) => e.fmt(f),
            Fatal::Store(e) => e.fmt(f),
        }
    }
}

impl std::error::Error for Fatal {}

impl From<store::Error> for Fatal {
    fn from(e: store::Error) -> Fatal {
        match e {
            store::Error::Damaged(text) => Fatal::Damaged(text),
            store::Error::Unreadable(text) => Fatal::Unreadable(text),
            e => Fatal::Store(e),
        }
    }
}

impl From<wal::WalError> for Fatal {
    fn from(e: wal::WalError) -> Fatal {
        Fatal::Wal(e)
    }
}
