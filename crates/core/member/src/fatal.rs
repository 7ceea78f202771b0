//! Unrecoverable errors. They stop the member, or keep it from starting, and are never retried.

/// An error that stops the member. The message gives the cause and, if there is one, the remedy.
#[derive(Debug)]
pub enum Fatal {
    /// The flags are invalid, name unusable files, or do not fit the data directory.
    Config(String),
    /// The data is incomplete, or contradicts itself or the peers' data.
    Corrupt(String),
    /// The backend is damaged, missing or quarantined. A [`Resync`](crate::Resync) can replace it.
    Damaged(String),
    /// The backend is readable, but a majority of the voters has different data.
    Diverged(String),
    /// The operating system refused a file, socket, thread or memory.
    Io(String),
    /// Reading or writing the WAL or a `.snap` file failed.
    Wal(wal::WalError),
    /// Reading or writing the backend failed, or a committed entry cannot be applied.
    Store(store::Error),
    /// A bug in the server, such as a thread that exited unexpectedly.
    Internal(String),
}

impl std::fmt::Display for Fatal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Fatal::Config(text)
            | Fatal::Corrupt(text)
            | Fatal::Io(text)
            | Fatal::Internal(text) => f.write_str(text),
            Fatal::Damaged(text) | Fatal::Diverged(text) => write!(
                f,
                "{text}. If a majority of the cluster is healthy, run `etcdctl member replace` for \
                 this member, or let --autopilot repair it"
            ),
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
            e => Fatal::Store(e),
        }
    }
}

impl From<wal::WalError> for Fatal {
    fn from(e: wal::WalError) -> Fatal {
        Fatal::Wal(e)
    }
}
