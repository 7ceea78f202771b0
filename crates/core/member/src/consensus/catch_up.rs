//! Replicates from the WAL to followers that need entries which the leader has evicted from memory.
//!
//! The entries that a follower misses while it is absent, or receives a database snapshot, can be
//! as large as the database. The leader keeps only their positions in the raft log, and reads one
//! message's worth at a time when the follower is ready for it.
//!
//! If the WAL cannot supply an entry, the log is compacted past it, so that raft sends a database
//! snapshot instead.

use crate::{Member, Output};
use api::{LogIndex, MemberId};
use disk::SharedDisk;
use std::collections::BTreeMap;
use std::path::PathBuf;
use wal::{Bookmark, Found, Lookup, WalError};

/// Bytes of entries that one job reads, and that one message carries.
const READ_BYTES: usize = 1 << 20;
/// Number of consecutive failed reads after which the leader gives up. One may be a passing error,
/// and a database snapshot is expensive.
const FAILURES_MAX: u32 = 3;

/// A job that reads entries from the WAL for one follower.
#[derive(Debug)]
pub struct LogReadJob {
    disk: SharedDisk,
    dir: PathBuf,
    follower: MemberId,
    lookup: Lookup,
}

/// The result of a [`LogReadJob`].
#[derive(Debug)]
pub struct LogReadDone {
    follower: MemberId,
    first_index: LogIndex,
    result: Result<Found, WalError>,
}

impl LogReadJob {
    /// Reads the entries. A failure does not stop the member, which has applied them.
    pub fn run(self) -> LogReadDone {
        let result = self.lookup.run(&self.disk, &self.dir);
        LogReadDone { follower: self.follower, first_index: *self.lookup.indexes.start(), result }
    }
}

/// The reads of the WAL for followers.
#[derive(Debug)]
pub struct CatchUp {
    /// The end of the log at startup. Only later entries are sure to be found in the WAL. After
    /// `--force-new-cluster`, two earlier ones there may have the same term and index.
    pub last_ambiguous: LogIndex,
    followers: BTreeMap<MemberId, Follower>,
    /// Where reads have begun or ended, by the index of the next entry. Raft resends entries after
    /// a lost message, so older positions are needed too.
    bookmarks: BTreeMap<LogIndex, Bookmark>,
}

impl CatchUp {
    /// Creates the state of a member that starts with a log that ends at `last_index`.
    pub fn new(last_index: LogIndex) -> CatchUp {
        CatchUp {
            last_ambiguous: last_index,
            followers: BTreeMap::new(),
            bookmarks: BTreeMap::new(),
        }
    }
}

#[derive(Debug, Default)]
struct Follower {
    is_reading: bool,
    failures: u32,
    /// The entry after those that were read last.
    next: LogIndex,
    /// Earliest time of the next read, after one has failed or was not accepted.
    retry_at_ms: u64,
}

impl<T> Member<T> {
    /// Starts a read for each follower that is ready for evicted entries.
    pub(crate) fn start_log_reads(&mut self) {
        let storage = self.raft.storage();
        let CatchUp { followers, bookmarks, .. } = &mut self.catch_up;
        if self.leader_term.is_none() || storage.first_index() == storage.first_resident_index() {
            followers.retain(|_, follower| follower.is_reading);
            return bookmarks.clear();
        }

        while bookmarks.first_key_value().is_some_and(|(index, _)| *index < storage.first_index()) {
            bookmarks.pop_first();
        }

        for (id, next) in self.raft.followers_awaiting_evicted() {
            let follower = followers.entry(id).or_default();

            // A follower without memory for entries drops them, and accepts the next probe at once.
            if next < follower.next {
                follower.next = next;
                follower.retry_at_ms = self.now_ms + self.config.tick_ms;
            }
            if follower.is_reading || self.now_ms < follower.retry_at_ms {
                continue;
            }
            follower.is_reading = true;

            let last_evicted = storage.end_of_evicted_run(next).expect("the entry is evicted");
            let lookup = Lookup {
                term: last_evicted.term,
                indexes: next..=last_evicted.index,
                max_bytes: READ_BYTES.min(self.config.tuning.max_log_bytes),
                start: bookmarks.range(..=next).next_back().map(|(_, bookmark)| *bookmark),
            };
            let disk = self.files.disk.clone();
            let dir = self.files.layout.wal.clone();
            self.out.push(Output::ReadLog(Box::new(LogReadJob {
                disk,
                dir,
                follower: id,
                lookup,
            })));
        }
    }

    /// Sends the entries that a job has read, if the follower still needs them.
    pub(crate) fn on_log_read(&mut self, done: LogReadDone) {
        let LogReadDone { follower, first_index, result } = done;
        let state = self.catch_up.followers.entry(follower).or_default();
        state.is_reading = false;
        let failures = std::mem::take(&mut state.failures);

        match result {
            Ok(Found { entries, start, end }) => {
                state.next = first_index + entries.len() as u64;
                self.catch_up.bookmarks.insert(first_index, start);
                self.catch_up.bookmarks.insert(state.next, end);
                self.raft.send_evicted(follower, entries);
            }
            // `--max-wals` or a lack of disk space has had the segment deleted.
            Err(WalError::NotFound { .. }) => {
                tracing::info!(
                    remote_peer_id = format!("{follower:x}"),
                    index = first_index.0,
                    "the WAL no longer has the entries for a follower; it needs a database snapshot"
                );
                self.raft.storage_mut().compact(first_index);
            }
            Err(_) if failures + 1 < FAILURES_MAX => {
                state.failures = failures + 1;
                state.retry_at_ms = self.now_ms + self.config.tick_ms;
            }
            Err(error) => {
                tracing::warn!(
                    remote_peer_id = format!("{follower:x}"),
                    index = first_index.0,
                    %error,
                    "failed to read entries for a follower from the WAL; it needs a database \
                     snapshot"
                );
                self.raft.storage_mut().compact(first_index);
            }
        }
    }
}
