//! Queues linearizable reads until raft's ReadIndex protocol allows them to run.
//!
//! A read is *waiting* until a ReadIndex request is sent for it, *in flight* until a quorum has
//! confirmed the leader's commit index, and *confirmed* until that index is applied. All waiting
//! reads share one request, and several requests can be in flight.

use crate::text::duration_text;
use crate::{IdGenerator, Principal, Request};
use api::{LogIndex, Term};
use std::collections::VecDeque;

/// Time after which a ReadIndex request without a response is retried (etcd `readIndexRetryTime`).
const READ_INDEX_RETRY_MS: u64 = 500;

/// A linearizable read that waits for its read index to be confirmed and applied.
pub struct PendingRead<T> {
    pub responder: T,
    pub principal: Principal,
    pub request: Request,
    pub deadline_ms: u64,
}

/// A batch of reads that share one outstanding ReadIndex request.
struct ReadBatch<T> {
    context: u64,
    sent_ms: u64,
    term: Term,
    reads: Vec<PendingRead<T>>,
}

/// The pending linearizable reads of one member. Each waits for a ReadIndex request to be sent,
/// then for its response, and then for the read index to be applied.
pub struct ReadIndexQueue<T> {
    waiting: Vec<PendingRead<T>>,
    inflight: VecDeque<ReadBatch<T>>,
    /// Batches of reads whose read index a quorum has confirmed, each paired with that index. They
    /// wait for it to be applied.
    confirmed: Vec<(LogIndex, Vec<PendingRead<T>>)>,
    /// Number of ReadIndex requests so far that were retried or got a late response.
    slow: u64,
}

impl<T> ReadIndexQueue<T> {
    pub fn new() -> Self {
        ReadIndexQueue {
            waiting: Vec::new(),
            inflight: VecDeque::new(),
            confirmed: Vec::new(),
            slow: 0,
        }
    }

    pub fn push(&mut self, read: PendingRead<T>) {
        self.waiting.push(read);
    }

    /// Returns the number of reads for which no ReadIndex request has been sent yet.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns how many ReadIndex requests were retried or got a late response.
    pub fn slow(&self) -> u64 {
        self.slow
    }

    /// Returns the context of the ReadIndex request to send now, if one is needed. Requests are
    /// retried after a timeout, because the network can lose them, and at once in a new `term`.
    pub fn next_request(&mut self, now_ms: u64, term: Term, ids: &mut IdGenerator) -> Option<u64> {
        let is_new_term = self.inflight.back().is_some_and(|last| last.term < term);
        let overdue =
            self.inflight.back().filter(|last| last.sent_ms + READ_INDEX_RETRY_MS <= now_ms);
        if let Some(last) = overdue {
            self.slow += 1;
            tracing::warn!(
                sent_request_id = last.context,
                retry_timeout = duration_text(READ_INDEX_RETRY_MS),
                "waiting for ReadIndex response took too long, retrying"
            );
        } else if self.waiting.is_empty() && !is_new_term {
            return None;
        }

        let context = ids.next_id();
        let reads = std::mem::take(&mut self.waiting);
        self.inflight.push_back(ReadBatch { context, sent_ms: now_ms, term, reads });
        Some(context)
    }

    /// Assigns a confirmed read index to the batch with this context and to all earlier batches.
    /// The index is not valid for later batches.
    pub fn confirm(&mut self, now_ms: u64, index: LogIndex, context: &[u8]) {
        let position =
            self.inflight.iter().position(|batch| batch.context.to_be_bytes() == context);
        let Some(position) = position else { return };

        let oldest = &self.inflight[0];
        assert!(!oldest.reads.is_empty(), "only a retry may be in flight without reads");
        if oldest.sent_ms + READ_INDEX_RETRY_MS <= now_ms {
            self.slow += 1;
        }

        let reads = self.inflight.drain(..=position).flat_map(|batch| batch.reads).collect();
        self.drop_empty_batches();
        self.confirmed.push((index, reads));
    }

    /// Returns the reads of all stages.
    pub fn iter(&self) -> impl Iterator<Item = &PendingRead<T>> {
        let inflight = self.inflight.iter().flat_map(|batch| &batch.reads);
        let confirmed = self.confirmed.iter().flat_map(|(_, reads)| reads);
        self.waiting.iter().chain(inflight).chain(confirmed)
    }

    /// Removes the confirmed reads whose index is at most `applied`, or that `skips_apply` selects.
    pub fn take_ready(
        &mut self,
        applied: LogIndex,
        skips_apply: impl Fn(&Request) -> bool,
    ) -> Vec<PendingRead<T>> {
        let applied =
            if failpoint::mutant!("readsReleasedEarly") { LogIndex::MAX } else { applied };

        let mut ready = Vec::new();
        self.confirmed.retain_mut(|(index, reads)| {
            if *index <= applied {
                ready.append(reads);
            } else {
                ready.extend(reads.extract_if(.., |read| skips_apply(&read.request)));
            }
            !reads.is_empty()
        });
        ready
    }

    /// Removes and returns the reads that satisfy `predicate`, in any stage.
    pub fn remove_if(
        &mut self,
        predicate: impl Fn(&PendingRead<T>) -> bool,
    ) -> Vec<PendingRead<T>> {
        let inflight = self.inflight.iter_mut().map(|batch| &mut batch.reads);
        let confirmed = self.confirmed.iter_mut().map(|(_, reads)| reads);

        let mut removed = Vec::new();
        for reads in inflight.chain(confirmed).chain([&mut self.waiting]) {
            removed.extend(reads.extract_if(.., |read| predicate(read)));
        }

        self.drop_empty_batches();
        removed
    }

    /// Removes the waiting reads whose caller is gone. Without a leader they would accumulate.
    pub fn remove_canceled(&mut self, is_canceled: impl Fn(&T) -> bool) -> Vec<T> {
        self.waiting
            .extract_if(.., |read| is_canceled(&read.responder))
            .map(|read| read.responder)
            .collect()
    }

    /// Drops the oldest in-flight ReadIndex requests as long as they have no reads. An empty batch
    /// behind a nonempty one must stay, because it is a retry whose response also confirms the
    /// earlier reads.
    fn drop_empty_batches(&mut self) {
        while self.inflight.front().is_some_and(|batch| batch.reads.is_empty()) {
            self.inflight.pop_front();
        }
    }
}
