//! Counters and gauges for metrics and for the runtime. They do not affect the member's behavior.

use crate::context::context;
use crate::{ActionCounts, Member};
use std::collections::BTreeMap;
use store::Counts;

/// Event counters that the member maintains for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Number of leases that expired while this member was the leader.
    pub leases_expired: u64,
    /// Number of lease renewals that this member granted as the leader.
    pub leases_renewed: u64,
    /// Number of ReadIndex requests that were slow or had to be retried.
    pub slow_reads: u64,
    /// Number of linearizable reads that timed out waiting for their read index.
    pub reads_failed: u64,
    /// Number of client proposals that were dropped or timed out.
    pub proposals_failed: u64,
    /// Number of proposals that were lost in a leader change and proposed again.
    pub proposals_retried: u64,
    /// Number of learners promoted while this member was the leader.
    pub promoted: u64,
    /// Number of completed scrubs of the whole backend and WAL.
    pub scrubs: u64,
    /// Number of automatic actions by kind.
    pub actions: ActionCounts,
}

/// Point-in-time statistics of a member.
#[derive(Clone, Copy, Debug)]
pub struct MemberStats<'a> {
    /// Operation counts since the store was opened.
    pub counts: &'a Counts,
    pub counters: Counters,
    /// Number of failed learner promotions while this member was the leader, by reason.
    pub promote_failures: &'a BTreeMap<String, u64>,
    /// Size of the backend file in bytes.
    pub db_size: i64,
    /// Size of the backend pages in use, in bytes.
    pub db_in_use: i64,
    /// The last index at which a quorum was seen to have this member's state, or 0.
    pub confirmed_index: api::LogIndex,
    /// Whether a peer has other data, and no majority shows which is correct.
    pub is_disputed: bool,
    /// Number of peers that have this cluster's IDs but another history.
    pub foreign_peers: usize,
    pub wait: Option<crate::Wait>,
    /// Whether authentication is enabled although the peer port is open to others than members.
    pub is_peer_port_exposed: bool,
    /// Whether this member leads because of `move-leader`, and therefore ignores priorities.
    pub is_leader_pinned: bool,
    /// Whether the disk lacks the space for a write of the maximum size.
    pub is_disk_full: bool,
    /// Estimated memory of the key index at the last tick, in bytes.
    pub index_bytes: usize,
    /// Number of pending proposals.
    pub pending: usize,
    /// Memory used by changes that wait for the next backend flush, in bytes.
    pub overlay_bytes: usize,
    /// Memory used by the changes that the running flush is writing, in bytes.
    pub frozen_bytes: usize,
}

impl<T> Member<T> {
    /// Returns the member's current statistics.
    pub fn stats(&self) -> MemberStats<'_> {
        let status = self.apply.status();
        let max_write_bytes = self.config.max_request_bytes.min(1 << 30) as u64;

        MemberStats {
            counts: self.apply.counts(),
            counters: Counters { slow_reads: self.reads.slow(), ..self.counters },
            promote_failures: &self.membership.promote_failures,
            db_size: status.size,
            db_in_use: status.size_in_use,
            confirmed_index: self.comparison.confirmed,
            is_disputed: !self.provenance().evidence.disputed.is_empty(),
            foreign_peers: self.provenance_state.foreign_peers(),
            wait: self.wait(),
            is_peer_port_exposed: self.auto_membership.joinable_urls(context!(self)).is_some(),
            is_leader_pinned: self.priority.is_pinned(context!(self)),
            is_disk_full: !self.space.has_space() || !self.backend_fits(max_write_bytes),
            index_bytes: self.quota.index_bytes(),
            pending: self.proposals.len(),
            overlay_bytes: status.overlay_bytes,
            frozen_bytes: status.unflushed_bytes - status.overlay_bytes,
        }
    }
}
