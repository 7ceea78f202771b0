//! Applies committed entries to the store without blocking consensus.
//!
//! One entry can take seconds to apply. [`ApplyQueue`] therefore lends the store to an
//! [`ApplyJob`], which runs on the apply thread while the member keeps exchanging heartbeats. Other
//! work that changes the store (conf changes, starting and finishing a flush, key index compaction)
//! is short, and happens between two jobs. A member without peers sends no heartbeats, so it may
//! run the same jobs on its own thread.

use crate::telemetry::events::BackendSize;
use crate::{Fatal, Tuning};
use api::pb::etcdserverpb::AlarmType;
use api::raft::{Entry, EntryKind, Message};
use api::{LogIndex, Revision};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use store::capture::PendingDeltas;
use store::{Applied, ApplyResult, Change, CompactionPhase, Counts, PreparedValues, Store};

/// Maximum number of entries in one apply job: about 20 ms of small puts. Responses and backend
/// flushes wait for the job to end.
const MAX_JOB_ENTRIES: usize = 2048;
/// Maximum total size of the entries in one apply job, in bytes.
const MAX_JOB_BYTES: usize = 8 << 20;
/// Number of key deletions that count as one entry toward `MAX_JOB_ENTRIES`, because they take
/// about as long as applying one small put.
const KEYS_PER_ENTRY: usize = 5;
/// Bytes that an ordinary entry may write beyond twice its own size.
const ENTRY_OVERHEAD_BYTES: usize = 512;
/// Bytes that a job may write beyond what its entries explain, before apply may wait for a flush.
const AMPLIFIED_BYTES: usize = 16 << 10;
/// The failpoints in a job, with which tests make apply slow.
const FAILPOINTS: [&str; 3] =
    ["beforeApplyOneEntryNormal", "beforeWritebackBuf", "afterWritebackBuf"];

/// The sizes and progress of the store that admission control and scheduling depend on.
#[derive(Clone, Copy, Debug)]
pub struct StoreStatus {
    /// Size of the backend file in bytes.
    pub size: i64,
    /// Size of the backend pages in use, in bytes.
    pub size_in_use: i64,
    /// Bytes of the backend file that are reserved for deleting and compacting on a full disk.
    pub reserve_bytes: u64,
    /// Bytes that the next flush adds to the backend.
    pub new_bytes: usize,
    /// Memory used by changes that wait for the next flush, in bytes.
    pub overlay_bytes: usize,
    /// Memory used by all unflushed changes, including those of the running flush, in bytes.
    pub unflushed_bytes: usize,
    pub compaction_phase: Option<CompactionPhase>,
}

impl StoreStatus {
    fn of(store: &Store) -> StoreStatus {
        StoreStatus {
            size: store.size(),
            size_in_use: store.size_in_use(),
            reserve_bytes: store.reserve_bytes(),
            new_bytes: store.new_bytes(),
            overlay_bytes: store.overlay_bytes(),
            unflushed_bytes: store.unflushed_bytes(),
            compaction_phase: store.compaction_phase(),
        }
    }

    pub(crate) fn backend_size(&self) -> BackendSize {
        BackendSize { total: self.size, in_use: self.size_in_use }
    }
}

/// The prepared values of an entry in the raft log.
#[derive(Debug)]
pub struct PreparedEntry {
    pub index: LogIndex,
    /// The data from which the values were prepared.
    pub data: Bytes,
    pub values: PreparedValues,
}

/// Owns the store and the entries that are committed but not yet applied to it.
pub struct ApplyQueue {
    /// The store, or `None` while an [`ApplyJob`] has it.
    store: Option<Box<Store>>,
    /// The store's status when the latest `ApplyJob` started. It is reported while the job has the
    /// store.
    status_before_job: StoreStatus,
    /// The store's counters at that time.
    counts_before_job: Counts,
    entries: VecDeque<Entry>,
    /// The prepared values of unapplied entries, committed or not, by ascending index.
    prepared: VecDeque<PreparedEntry>,
    /// For each `MsgStorageApply` from raft, the index range of its entries and the responses to
    /// deliver to raft once they are applied.
    acks: VecDeque<(RangeInclusive<LogIndex>, Vec<Message>)>,
    /// Whether the last job wrote far more than its entries hold.
    was_amplified: bool,
}

impl ApplyQueue {
    pub fn new(store: Store) -> ApplyQueue {
        ApplyQueue {
            status_before_job: StoreStatus::of(&store),
            counts_before_job: store.counts().clone(),
            store: Some(Box::new(store)),
            entries: VecDeque::new(),
            prepared: VecDeque::new(),
            acks: VecDeque::new(),
            was_amplified: false,
        }
    }

    /// Returns the store, unless an `ApplyJob` has it or an entry is partially applied.
    pub fn idle_store(&self) -> Option<&Store> {
        self.store.as_deref().filter(|store| !store.has_partial_apply())
    }

    /// Like [`ApplyQueue::idle_store`], for modification.
    pub fn idle_store_mut(&mut self) -> Option<&mut Store> {
        self.store.as_deref_mut().filter(|store| !store.has_partial_apply())
    }

    /// Returns the store's status. While an `ApplyJob` is running, returns the status from before
    /// the job.
    pub fn status(&self) -> StoreStatus {
        self.store.as_deref().map_or(self.status_before_job, StoreStatus::of)
    }

    /// Returns the store's operation counters. While an `ApplyJob` is running, returns their values
    /// from before the job.
    pub fn counts(&self) -> &Counts {
        self.store.as_deref().map_or(&self.counts_before_job, Store::counts)
    }

    /// Returns whether an `ApplyJob` is running, in which case it owns the store.
    pub fn is_running(&self) -> bool {
        self.store.is_none()
    }

    /// Returns whether the store is available and no entry is partially applied.
    pub fn is_idle(&self) -> bool {
        self.idle_store().is_some()
    }

    /// Returns whether entries can be applied now.
    pub fn has_work(&self) -> bool {
        !self.is_running() && !self.entries.is_empty()
    }

    /// Keeps the values of an entry that has just become the last one in the raft log.
    pub fn add_prepared(&mut self, entry: PreparedEntry) {
        while self.prepared.pop_back_if(|replaced| replaced.index >= entry.index).is_some() {}
        self.prepared.push_back(entry);
    }

    /// Queues the committed entries of a `MsgStorageApply`.
    pub fn push(&mut self, message: Message) {
        let (Some(first), Some(last)) = (message.entries.first(), message.entries.last()) else {
            return;
        };

        let previous = self.acks.back().map_or(LogIndex(0), |(indexes, _)| *indexes.end());
        assert!(first.index > previous, "entry {} was committed after {previous}", first.index);

        let count = message.entries.len() as u64;
        assert_eq!(first.index + count, last.index + 1, "committed entries must be contiguous");

        self.acks.push_back((first.index..=last.index, message.responses));
        self.entries.extend(message.entries);
    }

    /// Removes the next entry if it is a conf change and all earlier entries are applied, and
    /// returns it with the store. Conf changes are applied by `Member` and not by an `ApplyJob`,
    /// because they also modify the raft node.
    pub fn pop_conf_change(&mut self) -> Option<(Entry, &mut Store)> {
        let store = self.store.as_deref_mut()?;
        let entry = self.entries.pop_front_if(|entry| entry.kind != EntryKind::Normal)?;
        Some((entry, store))
    }

    /// Starts a job if none is running and the next entry is a normal one. `awaited` must cover the
    /// IDs of all requests for which a local client waits.
    pub fn start_job(
        &mut self,
        awaited: Option<RangeInclusive<u64>>,
        tuning: &Tuning,
    ) -> Option<ApplyJob> {
        if self.entries.front()?.kind != EntryKind::Normal {
            return None;
        }

        let store = self.store.take()?;
        self.status_before_job = StoreStatus::of(&store);
        self.counts_before_job = store.counts().clone();

        let last_index = self.entries.back().map(|entry| entry.index);
        let committed = self.prepared.partition_point(|entry| Some(entry.index) <= last_index);

        Some(ApplyJob {
            store,
            prepared: self.prepared.drain(..committed).collect(),
            entries: std::mem::take(&mut self.entries),
            awaited,
            deletes_per_step: tuning.deletes_per_step,
            drop_v2_data: tuning.drop_v2_data,
        })
    }

    /// Takes back the store and the entries that the job did not reach. Returns what it applied, or
    /// `None` if it finished no entry.
    pub fn finish_job(&mut self, done: ApplyDone) -> Option<AppliedBatch> {
        let ApplyJob { store, mut entries, prepared, .. } = done.job;
        let previous = self.store.replace(store);
        assert!(previous.is_none(), "no apply job was running");

        // The entries that the job did not reach precede those that were queued while it ran.
        if let (Some(unreached), Some(queued)) = (entries.back(), self.entries.front()) {
            assert!(unreached.index < queued.index, "entry {} is out of order", queued.index);
        }
        entries.append(&mut self.entries);
        self.entries = entries;
        for entry in prepared.into_iter().rev() {
            self.prepared.push_front(entry);
        }

        self.was_amplified = done.is_amplified;
        done.batch
    }

    /// Returns whether small entries that write much, such as deletions and puts with
    /// `ignore_value`, have filled half of `max_unflushed_bytes`. The limits on the log see only
    /// their size, so any number of them can be committed at once.
    pub fn needs_flush(&self, max_unflushed_bytes: usize) -> bool {
        self.was_amplified
            && self.is_idle()
            && self.status().unflushed_bytes > max_unflushed_bytes / 2
    }

    /// Returns the messages that report to raft that all entries up to `last` are applied.
    ///
    /// A partly applied batch is reported too, because clients already have their responses and may
    /// send requests that depend on raft knowing this.
    pub fn acknowledge(&mut self, last: &Entry) -> Vec<Message> {
        let mut messages = Vec::new();
        while let Some((_, acks)) =
            self.acks.pop_front_if(|(indexes, _)| *indexes.end() <= last.index)
        {
            messages.extend(acks);
        }

        // The next batch may be partly applied, so its responses are copied and stay queued.
        if let Some((indexes, acks)) = self.acks.front()
            && indexes.contains(&last.index)
        {
            let entries = vec![Entry { data: Bytes::new(), ..*last }];
            let partial_acks =
                acks.iter().map(|ack| Message { entries: entries.clone(), ..ack.clone() });
            messages.extend(partial_acks);
        }

        messages
    }
}

/// A batch of committed entries, together with the store to apply them to.
#[derive(Debug)]
pub struct ApplyJob {
    store: Box<Store>,
    entries: VecDeque<Entry>,
    prepared: VecDeque<PreparedEntry>,
    awaited: Option<RangeInclusive<u64>>,
    deletes_per_step: usize,
    drop_v2_data: bool,
}

/// The result of an [`ApplyJob`]. It returns the store to the member.
#[derive(Debug)]
pub struct ApplyDone {
    job: ApplyJob,
    batch: Option<AppliedBatch>,
    is_amplified: bool,
}

/// The results of one or more consecutive entries, and the state after the last of them.
#[derive(Debug)]
pub struct AppliedBatch {
    pub results: Vec<EntryResult>,
    pub last: Entry,
    pub publication: Publication,
}

/// A new state of the store, and what has led to it since the previous one.
#[derive(Debug)]
pub struct Publication {
    pub applied: Arc<Applied>,
    /// The events for watchers.
    pub changes: Vec<Change>,
    /// The writes for the backup.
    pub deltas: PendingDeltas,
}

impl Publication {
    /// Takes the current state of `store`. Its changes are returned only once, so the member must
    /// publish every result, in order.
    pub fn of(store: &mut Store) -> Publication {
        let (applied, changes) = store.publish();
        Publication { applied, changes, deltas: store.take_deltas() }
    }
}

/// The result of applying one entry, plus the alarm and compaction state right after it. That state
/// is recorded here because later entries of the same batch could change it.
#[derive(Debug)]
pub struct EntryResult {
    pub result: ApplyResult,
    /// Whether the entry exceeded the quota while the NOSPACE alarm was not active.
    pub needs_alarm: bool,
    /// The store's revision right after the entry.
    pub revision: Revision,
    /// The store's compact revision right after the entry.
    pub compact_revision: Revision,
}

impl ApplyJob {
    /// Returns whether the job is one entry that [is quick](Store::is_quick).
    pub(crate) fn is_quick(&self) -> bool {
        let can_sleep = FAILPOINTS.into_iter().any(failpoint::is_armed);
        self.entries.len() == 1 && !can_sleep && self.store.is_quick(&self.entries[0])
    }

    /// Applies entries up to the next conf change or the job's size limit. A large deletion is
    /// spread over several jobs, and becomes visible only when it is complete.
    ///
    /// # Errors
    /// An entry is invalid, or the backend cannot be read.
    pub fn run(mut self) -> Result<ApplyDone, Fatal> {
        let overlay_bytes_before = self.store.overlay_bytes();
        // If the previous job left a large deletion partially applied, finish only that entry, so
        // that its changes are published before another large deletion starts.
        let is_resumed = self.store.has_partial_apply();
        let max_cost = if is_resumed { 1 } else { MAX_JOB_ENTRIES };

        let mut results = Vec::with_capacity(self.entries.len().min(max_cost));
        let mut cost = 0;
        let mut bytes = 0;
        let mut unexplained_bytes = 0;
        let mut last = None;
        while cost < max_cost
            && bytes < MAX_JOB_BYTES
            && let Some(entry) = self.entries.pop_front_if(|entry| entry.kind == EntryKind::Normal)
        {
            let read_before = self.store.response_bytes();
            let written_before = self.store.overlay_bytes();
            let Some(result) = self.apply(&entry)? else {
                self.entries.push_front(entry);
                break;
            };

            cost += 1 + result.deleted / KEYS_PER_ENTRY;
            // A deletion or a put with `ignore_value` writes more than its entry holds.
            let written = self.store.overlay_bytes() - written_before;
            bytes += entry.data.len().max(written);
            unexplained_bytes +=
                written.saturating_sub(2 * entry.data.len() + ENTRY_OVERHEAD_BYTES);
            // Responses count against their clients' memory only once the job has ended.
            bytes += (self.store.response_bytes() - read_before) as usize;

            let needs_alarm = matches!(result.reply, Err(api::Error::NoSpace))
                && !self.store.has_alarm(AlarmType::Nospace);
            results.push(EntryResult {
                result,
                needs_alarm,
                revision: self.store.revision(),
                compact_revision: self.store.compact_revision(),
            });

            last = Some(entry);
        }

        let Some(last) = last else {
            return Ok(ApplyDone { job: self, batch: None, is_amplified: false });
        };

        // As in Go etcd, skip the `beforeWritebackBuf` and `afterWritebackBuf` failpoints if the
        // entries wrote nothing to the backend, as is the case for logins.
        let has_written = self.store.overlay_bytes() != overlay_bytes_before;
        if has_written {
            failpoint::point!("beforeWritebackBuf");
        }
        let publication = Publication::of(&mut self.store);
        if has_written {
            failpoint::point!("afterWritebackBuf");
        }

        let is_amplified = is_resumed || unexplained_bytes > AMPLIFIED_BYTES;
        let batch = AppliedBatch { results, last, publication };
        Ok(ApplyDone { job: self, batch: Some(batch), is_amplified })
    }

    /// Applies or resumes `entry`. Returns `None` if it is still only partially applied.
    fn apply(&mut self, entry: &Entry) -> Result<Option<ApplyResult>, store::Error> {
        if self.store.has_partial_apply() {
            return self.store.resume_apply(self.deletes_per_step);
        }

        failpoint::point!("beforeApplyOneEntryNormal");
        let is_new = entry.index > self.store.consistent_index();
        if is_new && !self.drop_v2_data && store::V2Data::is_written_by(entry) {
            let hint = crate::v2::HINT;
            tracing::error!(
                index = entry.index.0,
                hint,
                "ignoring a v2 API write that a member running an older etcd accepted"
            );
        }

        let values = self.take_prepared(entry);
        let is_awaited = |id| self.awaited.as_ref().is_some_and(|ids| ids.contains(&id));
        self.store.begin_apply(entry, values, self.deletes_per_step, is_awaited)
    }

    /// Returns the values that were prepared for `entry`, if any.
    fn take_prepared(&mut self, entry: &Entry) -> PreparedValues {
        while let Some(prepared) = self.prepared.pop_front_if(|next| next.index <= entry.index) {
            // The index does not identify the entry, because another leader may have replaced it.
            if std::ptr::eq(&prepared.data[..], &entry.data[..]) {
                return prepared.values;
            }
        }
        PreparedValues::default()
    }
}
