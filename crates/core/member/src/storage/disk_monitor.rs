//! Reacts to a stalled or full disk. A leader transfers its leadership, because other members may
//! still be able to write.

use crate::context::context;
use crate::{Member, Output};
use api::MemberId;

/// Number of election timeouts between leadership transfers caused by a full disk. It keeps
/// leadership from rotating on every tick when all disks are full.
const DISK_FULL_BACKOFF_TIMEOUTS: u64 = 10;
/// How long a disk must not have stalled or been full before its member's priority makes it the
/// leader again.
const RECOVERY_MS: u64 = 30_000;

/// Limits how often the member reacts to a stalled or full disk.
#[derive(Debug, Default)]
pub struct DiskMonitor {
    /// Earliest time at which a stalled leader may try another leadership transfer.
    next_stall_transfer_ms: u64,
    /// Earliest time at which a leader with a full disk may try another leadership transfer.
    next_transfer_ms: u64,
    /// Whether a `.snap` file has been forced in order to release WAL segments.
    has_forced_snapshot: bool,
    /// Target of the last leadership transfer attempt.
    target: MemberId,
    /// Time until which the disk counts as unhealthy, because it has stalled or been full.
    unhealthy_until_ms: u64,
}

impl DiskMonitor {
    /// Returns whether the disk has not recently been in a state that makes a leader step down.
    pub fn is_healthy(&self, now_ms: u64) -> bool {
        now_ms >= self.unhealthy_until_ms
    }
}

impl<T> Member<T> {
    /// Measures the disk, and reacts if it is nearly full or has stalled.
    pub(crate) fn tick_disk_monitor(&mut self) {
        let is_full = self.space.take_shortage();
        self.measure_disk_space();
        self.release_wal_if_low();

        let timeout_ms = self.config.election_timeout_ms();
        let stall = self.health.reason_not_to_lead(context!(self));
        if is_full || stall.is_some() {
            self.disk_monitor.unhealthy_until_ms = self.now_ms + RECOVERY_MS;
        }

        if self.leader_term.is_none() || !self.has_peers() {
            self.disk_monitor.target = MemberId::NONE;
            return;
        }

        if is_full && self.now_ms >= self.disk_monitor.next_transfer_ms {
            let backoff_ms = DISK_FULL_BACKOFF_TIMEOUTS * timeout_ms;
            self.disk_monitor.next_transfer_ms = self.now_ms + backoff_ms;
            self.transfer_leadership("the disk is full");
        }

        // Followers can still commit, but this leader cannot flush, and soon cannot apply entries.
        // If their disks are slow too, each vote would outlast its election, and none would lead.
        let cx = context!(self);
        if let Some(reason) = stall
            && (self.health.has_fast_quorum(cx) || cx.is_stalled(cx.member_id))
            && self.now_ms >= self.disk_monitor.next_stall_transfer_ms
        {
            // If the transfer fails, retry after another election timeout.
            self.disk_monitor.next_stall_transfer_ms = self.now_ms + timeout_ms;
            self.transfer_leadership(reason);
        }
    }

    /// If the disk is running out of space, forces a `.snap` file while the required flush still
    /// fits, so that old WAL segments can be deleted.
    fn release_wal_if_low(&mut self) {
        let is_low = self.space.is_low();
        let has_wal_grown = self.raft_snapshots.appended_bytes() > self.space.segment_bytes / 4;
        if !is_low || has_wal_grown {
            self.disk_monitor.has_forced_snapshot = false;
        }

        let has_applied_since_snapshot = self.applied.index() > self.raft_snapshots.index();
        if is_low && !self.disk_monitor.has_forced_snapshot && has_applied_since_snapshot {
            self.disk_monitor.has_forced_snapshot = true;
            self.raft_snapshots.force();
        }
    }

    fn transfer_leadership(&mut self, reason: &str) {
        let voters = self
            .raft
            .progress()
            .filter(|(id, progress)| *id != self.member_id && !progress.is_learner);
        let cx = context!(self);
        let reachable =
            voters.filter(|(id, _)| cx.is_connected(*id, cx.now_ms) && !cx.is_stalled(*id));

        // Prefer a different target after a failed attempt. A follower that is installing a
        // snapshot looks up to date but cannot lead yet.
        let previous_target = self.disk_monitor.target;
        let best = reachable.max_by_key(|(id, progress)| {
            (*id != previous_target, self.priority.rank(cx, *id), progress.match_index)
        });
        let Some((target, _)) = best else { return };

        self.disk_monitor.target = target;
        self.out.push(Output::Note(format!(
            "{reason}; transferring leadership to {target:x}; check this member's disk"
        )));
        self.raft.transfer_leader(target);
    }
}
