//! Replicates from the WAL to followers that need entries which the leader has evicted from memory.
//!
//! The entries that a follower misses while it is absent, or receives a database snapshot, can be
//! as large as the database. The leader keeps only their positions in the raft log, and reads one
//! message's worth at a time when the follower is ready for it.
//!
//! Applying many small entries takes longer than installing a database snapshot, unless the link is
//! slow. The first messages are therefore sent one at a time, as a [`Trial`] of the link.
//!
//! If the WAL cannot supply an entry, the log is compacted past it, so that raft sends a database
//! snapshot instead.

use crate::{Member, Output};
use api::raft::Entry;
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
/// Number of messages that may show a fast link. TCP's slow start can delay the first ones.
const TRIAL_MESSAGES: u32 = 4;
/// A follower's time to apply an entry, and to install a record and a byte of a database snapshot,
/// in seconds. Only their ratios matter on a fast link, and those vary little between machines.
const APPLY_SECONDS: f64 = 5e-6;
const INSTALL_RECORD_SECONDS: f64 = 0.5e-6;
const INSTALL_BYTE_SECONDS: f64 = 3e-9;
/// Time for the flush and the syncs that even the smallest database snapshot needs, in seconds.
const SNAPSHOT_SECONDS: f64 = 0.02;
/// How many times as fast a database snapshot must seem, because these times are estimates.
const SNAPSHOT_ADVANTAGE: f64 = 1.5;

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

/// The first messages for a follower, after which it may get a database snapshot instead.
#[derive(Clone, Copy, Debug, Default)]
struct Trial {
    messages: u32,
    /// When the last message was sent and its size in bytes, until it is acknowledged or lost.
    in_flight: Option<(u64, usize)>,
}

#[derive(Debug, Default)]
struct Follower {
    /// `None` once the follower is known to get entries, or has had a database snapshot.
    trial: Option<Trial>,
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

        followers.retain(|id, follower| {
            let matched = self.raft.progress_of(*id).map(|progress| progress.match_index);
            follower.is_reading || matched.is_some_and(|i| i + 1 < storage.first_resident_index())
        });
        while bookmarks.first_key_value().is_some_and(|(index, _)| *index < storage.first_index()) {
            bookmarks.pop_first();
        }

        for (id, next) in Vec::from_iter(self.raft.followers_awaiting_evicted()) {
            if self.continues_with_entries(id, next) {
                self.start_log_read(id, next);
            }
        }
    }

    /// Advances the trial of a follower that needs the entries from `next`. Returns whether to send
    /// more of them now.
    fn continues_with_entries(&mut self, id: MemberId, next: LogIndex) -> bool {
        let new = || Follower { trial: Some(Trial::default()), ..Follower::default() };
        let follower = self.catch_up.followers.entry(id).or_insert_with(new);
        let is_lost = next < follower.next;
        let Some(trial) = follower.trial else { return true };

        let mut prefers_snapshot = false;
        let may_prefer_snapshot = self.is_snapshot_sooner(next, 0.0);
        if may_prefer_snapshot
            && !is_lost
            && let Some((sent_ms, bytes)) = trial.in_flight
        {
            if self.raft.progress_of(id).is_some_and(|progress| progress.match_index + 1 < next) {
                return false;
            }

            // This includes a round trip and a sync, so the link is at least that fast.
            let seconds_per_byte = (self.now_ms - sent_ms) as f64 / 1e3 / bytes as f64;
            prefers_snapshot = self.is_snapshot_sooner(next, seconds_per_byte);
        }

        let goes_on = may_prefer_snapshot && !prefers_snapshot && trial.messages < TRIAL_MESSAGES;
        self.catch_up.followers.entry(id).or_default().trial =
            goes_on.then_some(Trial { in_flight: None, ..trial });
        if prefers_snapshot {
            self.raft.send_snapshot(id);
        }
        !prefers_snapshot
    }

    /// Returns whether a database snapshot would clearly end sooner than the entries from `next`.
    fn is_snapshot_sooner(&self, next: LogIndex, seconds_per_byte: f64) -> bool {
        // A quorum that needs the follower waits only until it has the entries, not for its apply.
        let has_committed = self.leader_term == Some(self.applied.term());
        let entries = self.applied.index().ahead_of(next);
        let follows_snapshot = self.outgoing_snapshots.retained_after().is_some();
        if !has_committed || entries <= self.config.catchup_entries || follows_snapshot {
            return false;
        }

        // The entries are no larger than the database, so only their apply can make them slower.
        let by_entries = entries as f64 * APPLY_SECONDS;
        let by_snapshot = SNAPSHOT_SECONDS
            + self.db_bytes() as f64 * (seconds_per_byte + INSTALL_BYTE_SECONDS)
            + self.applied.record_count() as f64 * INSTALL_RECORD_SECONDS;
        SNAPSHOT_ADVANTAGE * by_snapshot < by_entries
    }

    fn start_log_read(&mut self, id: MemberId, next: LogIndex) {
        let CatchUp { followers, bookmarks, .. } = &mut self.catch_up;
        let follower = followers.entry(id).or_default();

        // A follower without memory for entries drops them, and accepts the next probe at once.
        if next < follower.next {
            follower.next = next;
            follower.retry_at_ms = self.now_ms + self.config.tick_ms;
        }
        if follower.is_reading || self.now_ms < follower.retry_at_ms {
            return;
        }
        follower.is_reading = true;

        let last_evicted =
            self.raft.storage().end_of_evicted_run(next).expect("the entry is evicted");
        let lookup = Lookup {
            term: last_evicted.term,
            indexes: next..=last_evicted.index,
            max_bytes: READ_BYTES.min(self.config.tuning.max_log_bytes),
            start: bookmarks.range(..=next).next_back().map(|(_, bookmark)| *bookmark),
        };
        let disk = self.files.disk.clone();
        let dir = self.files.layout.wal.clone();
        self.out.push(Output::ReadLog(Box::new(LogReadJob { disk, dir, follower: id, lookup })));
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
                if let Some(trial) = &mut state.trial {
                    let bytes = entries.iter().map(Entry::encoded_len).sum();
                    trial.messages += 1;
                    trial.in_flight = Some((self.now_ms, bytes));
                }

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
