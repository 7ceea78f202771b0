//! Scenarios that recreate the conditions of known bugs. `t01` to `t27` are bugs that Go etcd has
//! had. `sim --list scenarios` prints them all.
//!
//! Each scenario adjusts a seed's plan to make the bug's trigger condition likely, and names a
//! counter that shows that it occurred.

use super::plan::{Fault, LeaderFault, Plan};
use super::{Report, run_configured};

/// A simulation setup that targets one known bug.
pub struct Scenario {
    /// The bug's ID, such as `t01`, followed by a short description of the scenario.
    pub name: &'static str,
    /// A description of the original bug.
    pub bug: &'static str,
    pub(super) configure: fn(&mut Plan),
    /// Returns how often the bug's trigger condition occurred in a run.
    trigger_count: fn(&Report) -> u64,
}

impl Scenario {
    /// Runs the scenario with `seed` and returns how often the bug's trigger condition occurred.
    ///
    /// # Errors
    /// Returns a description of the failed check.
    pub fn run(&self, seed: u64, verbose: bool) -> Result<u64, String> {
        self.report(seed, verbose).map(|report| (self.trigger_count)(&report))
    }

    /// Like [`Scenario::run`], but returns the whole report.
    ///
    /// # Errors
    /// Returns a description of the failed check.
    pub fn report(&self, seed: u64, verbose: bool) -> Result<Report, String> {
        run_configured(seed, verbose, self.configure)
    }
}

/// Resets the plan to a fast-running baseline without faults or optional features.
fn baseline(plan: &mut Plan) {
    plan.faults.clear();
    plan.fault_every_us = 1_000_000;
    plan.max_fault_us = 3_000_000;
    plan.request_every_us = 10_000;

    plan.reconfigure = false;
    plan.shrink_to_one = false;
    plan.self_managed = false;
    plan.move_leader = false;
    plan.self_healing = false;
    plan.replicas = false;
    plan.priorities = false;
    plan.leader_fault = None;

    plan.quota = 0;
    plan.auto_compaction_ms = 0;
    plan.toggles_corrupt_alarm = false;

    plan.auth = false;
    plan.downgrade = false;
    plan.move_watchers = false;
    plan.update_peer_urls = false;

    plan.slow_link = 1;
    plan.late = 0;
    plan.misdelivered = 0;

    plan.segment_bytes = 16 << 10;
    plan.members = plan.members.max(3);
    plan.snapshot_count = 10;
    plan.catchup_entries = 5;
    plan.release_entries = 20;
    plan.release_delay_ms = 500;
}

pub(super) fn with_faults(plan: &mut Plan, faults: &[Fault]) {
    baseline(plan);
    plan.faults = faults.to_vec();
}

/// Configures partitions that repeatedly make followers lag enough to need a database snapshot.
fn lagging_followers(plan: &mut Plan) {
    with_faults(plan, &[Fault::Isolate, Fault::Split]);
    plan.fault_every_us = 500_000;
    plan.request_every_us = 3_000;
    plan.catchup_entries = 1;
    plan.release_entries = 5;
    plan.requests = 4000;
}

pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "t01_killed_between_commit_and_apply",
        bug: "3.5.0–2: the consistent index was saved before its entry was applied",
        configure: |plan| {
            with_faults(plan, &[Fault::Kill, Fault::Power]);
            plan.fault_every_us = 300_000;
            // With slow WAL syncs, a member's peers often persist an entry before it does, which
            // leaves the entry committed but not yet applied on that member.
            plan.sync_us = (1_000, 60_000);
        },
        trigger_count: |report| report.crashes_before_apply,
    },
    Scenario {
        name: "t02_crash_during_snapshot_install",
        bug: "the snapshot's consistent index was overwritten by the old one",
        configure: |plan| {
            lagging_followers(plan);
            plan.faults = vec![Fault::Isolate, Fault::Kill, Fault::Power, Fault::BadDisk];
            plan.max_fault_us = 800_000;
            plan.job_delay_us = 3_000_000;
        },
        trigger_count: |report| report.crashes_in_install,
    },
    Scenario {
        name: "t03_crash_during_defrag",
        bug: "3.5: the commit hook ran against the wrong backend",
        configure: |plan| {
            with_faults(plan, &[Fault::Kill, Fault::Power, Fault::BadDisk]);
            plan.fault_every_us = 300_000;
            plan.defragments = 10;
        },
        trigger_count: |report| report.crashes_in_defrag,
    },
    Scenario {
        name: "t04_snapshot_arrives_during_defrag",
        bug: "≤ 3.6.4: the backend was swapped while it was rewritten",
        configure: |plan| {
            lagging_followers(plan);
            plan.max_fault_us = 1_000_000;
            plan.defragments = 20;
            plan.job_delay_us = 300_000;
        },
        trigger_count: |report| report.installed_after_defragmenting,
    },
    Scenario {
        name: "t05_txn_fails_midway",
        bug: "a write transaction was applied in part",
        configure: baseline,
        trigger_count: |report| report.failed_txns,
    },
    Scenario {
        name: "t06_txn_reads_compacted_revision",
        bug: "< 3.7: members other than the proposer skipped the range and its revision check",
        configure: |plan| {
            with_faults(plan, &[Fault::Kill]);
            plan.requests = 3000;
        },
        trigger_count: |report| report.compacted_txns,
    },
    Scenario {
        name: "t07_auth_changes_during_snapshot_install",
        bug: "auth revisions differed after a snapshot or a restart",
        configure: |plan| {
            lagging_followers(plan);
            plan.auth = true;
        },
        trigger_count: |report| report.installs_changing_auth,
    },
    Scenario {
        name: "t08_permissions_change_with_requests_in_flight",
        bug: "revocations were checked by some members, not by others",
        configure: |plan| {
            with_faults(plan, &[Fault::Isolate, Fault::Pause, Fault::Kill]);
            plan.auth = true;
            plan.move_watchers = true;
            plan.streams = 3;
            plan.ttl = (1, 6);
            plan.requests = 3000;
        },
        trigger_count: |report| {
            let refused = report
                .old_auth_revisions
                .min(report.forbidden_at_apply)
                .min(report.forbidden_watches);
            refused.min(report.expired)
        },
    },
    Scenario {
        name: "b01_newest_meta_page_corrupted",
        bug: "bbolt: falling back to the previous meta page reads pages that were overwritten",
        configure: |plan| {
            with_faults(plan, &[Fault::Rot, Fault::Kill, Fault::Power]);
            plan.fault_every_us = 300_000;
            plan.flush_ms = 100;
            plan.flush_bytes = 1 << 10;
            plan.snapshot_count = 1000;
        },
        trigger_count: |report| report.corrupted_files[2],
    },
    Scenario {
        name: "b02_killed_before_a_meta_page_is_durable",
        bug: "a restarted process overwrites pages that the last durable meta page needs, then \
              power is lost",
        configure: |plan| {
            with_faults(plan, &[Fault::BadDisk]);
            plan.members = 1;
            plan.fault_every_us = 100_000;
            plan.max_fault_us = 50_000;
            plan.sync_us = (50, 300);
            plan.flush_ms = 20;
            plan.flush_bytes = 1;
            plan.job_delay_us = 1_000;
            plan.snapshot_count = 1000;
            plan.requests = 4000;
        },
        trigger_count: |report| report.crashes_after_unconfirmed_flush,
    },
    Scenario {
        name: "b03_power_loss_with_full_disks",
        bug: "a member exits on a full disk, and again at every restart",
        configure: |plan| {
            with_faults(plan, &[Fault::FullDisk, Fault::FullDisk, Fault::Power, Fault::Blackout]);
            plan.fault_every_us = 500_000;
            plan.big_values = true;
            plan.snapshot_count = 5;
            plan.flush_ms = 100;
            plan.flush_bytes = 1 << 10;
            plan.requests = 3000;
        },
        trigger_count: |report| report.flushes_refused.min(report.crashes),
    },
    Scenario {
        name: "r08_leaders_fail_before_they_commit",
        bug: "Raft paper, figure 8: entries of older terms are committed by counting replicas",
        configure: |plan| {
            with_faults(plan, &[Fault::Kill, Fault::Isolate, Fault::Isolate]);
            plan.members = 5;
            plan.target_leaders = true;
            plan.fault_every_us = 700_000;
            plan.max_fault_us = 4_000_000;
            plan.delay_us = (1_000, 40_000);
            plan.reorder = false;
            plan.sync_us = (1_000, 60_000);
            plan.request_every_us = 20_000;
            plan.requests = 3000;
            plan.catchup_entries = 30;
        },
        trigger_count: |report| report.elected_with_uncommitted,
    },
    Scenario {
        name: "r09_stale_responses_reach_partitioned_leader",
        bug: "a heartbeat response for an older read confirms a newer read, which misses the next \
              leader's writes",
        configure: |plan| {
            with_faults(plan, &[Fault::Isolate]);
            plan.members = 3;
            plan.target_leaders = true;
            plan.fault_every_us = 5_000_000;
            plan.max_fault_us = 6_000_000;
            plan.delay_us = (500, 5_000);
            plan.reorder = true;
            plan.late = 10;
            plan.request_every_us = 10_000;
            plan.requests = 4000;
        },
        trigger_count: |report| report.network.late.min(report.leaders - 1),
    },
    Scenario {
        name: "r10_the_leader_of_two_voters_is_removed",
        bug: "the removed leader saw a single voter, skipped ReadIndex and served stale reads",
        configure: |plan| {
            baseline(plan);
            plan.allow_shrinking_to_one();
        },
        trigger_count: |report| report.leaders_removed_from_pairs,
    },
    Scenario {
        name: "l01_replica_is_partitioned",
        bug: "a partitioned replica serves stale reads, or keeps reporting a leader",
        configure: |plan| {
            with_faults(plan, &[Fault::Isolate, Fault::Split, Fault::OneWay]);
            plan.replicas = true;
            plan.streams = 3;
            plan.move_watchers = true;
            plan.fault_every_us = 3_000_000;
            plan.max_fault_us = 6_000_000;
            plan.request_every_us = 30_000;
        },
        trigger_count: |report| report.replica_reads.min(report.partitioned_replica_checks),
    },
    Scenario {
        name: "p01_preferred_member_keeps_crashing",
        bug: "leadership returns without limit to a member that keeps failing",
        configure: |plan| {
            baseline(plan);
            plan.fail_preferred_member(LeaderFault::Kill);
        },
        trigger_count: |report| report.transfers_to_preferred,
    },
    Scenario {
        name: "p02_preferred_member_shuts_down",
        bug: "priority interferes with the transfer of a leader that shuts down",
        configure: |plan| {
            baseline(plan);
            plan.fail_preferred_member(LeaderFault::Shutdown);
        },
        trigger_count: |report| report.shutdowns.min(report.priority_transfers),
    },
    Scenario {
        name: "p03_preferred_member_has_a_stalling_disk",
        bug: "priority undoes the transfer away from a stalled disk",
        configure: |plan| {
            baseline(plan);
            plan.fail_preferred_member(LeaderFault::StalledDisk);
        },
        trigger_count: |report| report.disk_transfers.min(report.priority_transfers),
    },
    Scenario {
        name: "p04_operator_moves_the_leader",
        bug: "priority undoes move-leader",
        configure: |plan| {
            baseline(plan);
            plan.priorities = true;
            plan.move_leader = true;
            plan.request_every_us = 40_000;
        },
        trigger_count: |report| report.transfers_completed,
    },
    Scenario {
        name: "p05_preferred_member_installs_snapshots",
        bug: "a slow snapshot installation counted as a stalled disk, which delayed leadership",
        configure: |plan| {
            baseline(plan);
            plan.fail_preferred_member(LeaderFault::Kill);
            plan.catchup_entries = 1;
            plan.release_entries = 5;
            plan.job_delay_us = 2_000_000;
        },
        trigger_count: |report| report.installed.min(report.preferred_waits),
    },
    Scenario {
        name: "t09_one_member_loses_power",
        bug: "a response was sent before the WAL was synced",
        configure: |plan| {
            with_faults(plan, &[Fault::Power, Fault::BadDisk]);
            plan.members = 1;
            plan.fault_every_us = 300_000;
        },
        trigger_count: |report| report.crashes_before_sync,
    },
    Scenario {
        name: "t10_all_members_lose_power_at_once",
        bug: "Jepsen: committed writes were lost along with unsynced data",
        configure: |plan| {
            with_faults(plan, &[Fault::Blackout]);
            plan.members = 5;
            // Leave enough time between faults to elect a leader, and slow down syncs so that every
            // WAL always has unsynced entries.
            plan.fault_every_us = 5_000_000;
            plan.max_fault_us = 500_000;
            plan.sync_us = (30_000, 60_000);
            plan.requests = 5000;
        },
        trigger_count: |report| report.lossy_blackouts,
    },
    Scenario {
        name: "t11_torn_and_corrupted_wal",
        bug: "WAL recovery mishandled segment renames, record lengths and torn records",
        configure: |plan| {
            with_faults(plan, &[Fault::Power, Fault::Power, Fault::BadDisk, Fault::Rot]);
            plan.max_fault_us = 500_000;
            plan.sync_us = (1_000, 60_000);
            plan.big_values = true;
            plan.segment_bytes = 8 << 10;
        },
        trigger_count: |report| report.crashes_before_sync.min(report.corrupted_files[0]),
    },
    Scenario {
        name: "t12_killed_while_compacting",
        bug: "the revision decreased because the latest revisions were tombstones that compaction \
              had deleted",
        configure: |plan| {
            with_faults(plan, &[Fault::Kill, Fault::Power]);
            plan.fault_every_us = 300_000;
            plan.compaction_batch = 1;
        },
        trigger_count: |report| report.crashes_compacting_deletes,
    },
    Scenario {
        name: "t13_compacted_at_a_deletion",
        bug: "the tombstone at the compact revision was dropped: hashes differ, watchers miss it",
        configure: |plan| {
            baseline(plan);
            plan.streams = 3;
        },
        trigger_count: |report| report.compacted_deletes.min(report.watch_events),
    },
    Scenario {
        name: "t14_slow_watchers_across_compactions",
        bug: "starved watchers lost events when a compaction passed them",
        configure: |plan| {
            baseline(plan);
            plan.streams = 8;
            plan.compaction_batch = 1;
        },
        trigger_count: |report| report.compacted_watches,
    },
    Scenario {
        name: "t15_progress_while_watchers_are_behind",
        bug: "progress notifications preceded their events, and were never sent to idle watchers",
        configure: |plan| {
            baseline(plan);
            plan.streams = 4;
            plan.outbox = 1;
        },
        trigger_count: |report| report.progress_notifications.min(report.gaps),
    },
    Scenario {
        name: "t16_watchers_during_snapshot_install",
        bug: "restoring a database snapshot rewound watchers, which received old events again",
        configure: |plan| {
            lagging_followers(plan);
            plan.streams = 4;
        },
        trigger_count: |report| report.installs_with_watchers,
    },
    Scenario {
        name: "t17_watcher_churn_with_unsynced_watchers",
        bug: "watchers were canceled twice or lost",
        configure: |plan| {
            with_faults(plan, &[Fault::Kill]);
            plan.streams = 8;
            plan.move_watchers = true;
            plan.outbox = 10;
        },
        trigger_count: |report| report.moved_watchers.min(report.compacted_watches),
    },
    Scenario {
        name: "t18_watch_clients_stop_reading",
        bug: "events for slow watchers filled the memory",
        configure: |plan| {
            baseline(plan);
            plan.streams = 2;
            plan.outbox = 1;
            plan.big_values = true;
        },
        trigger_count: |report| report.full_outboxes,
    },
    Scenario {
        name: "t19_reads_during_leader_pauses_and_elections",
        bug: "stale linearizable reads: a ReadIndex response raced with a leader change",
        configure: |plan| {
            with_faults(plan, &[Fault::Pause, Fault::OneWay]);
            plan.move_leader = true;
            plan.duplicated = 50;
            plan.reorder = true;
            plan.late = 100;
        },
        trigger_count: |report| report.paused_leaders.min(report.leaders - 1),
    },
    Scenario {
        name: "t20_leader_paused_beyond_lease_ttl",
        bug: "a deposed leader revoked leases that its successor had renewed",
        configure: |plan| {
            with_faults(plan, &[Fault::Pause]);
            plan.max_fault_us = 12_000_000;
            plan.fault_every_us = 3_000_000;
            plan.request_every_us = 40_000;
            plan.ttl = (2, 6);
        },
        trigger_count: |report| report.deposed_while_paused.min(report.renewed),
    },
    Scenario {
        name: "t21_membership_changes_with_crashes",
        bug: "promotions were lost in crashes and snapshots; the two membership stores diverged",
        configure: |plan| {
            with_faults(plan, &[Fault::Kill, Fault::Power, Fault::Isolate]);
            plan.reconfigure = true;
            plan.update_peer_urls = true;
            plan.fault_every_us = 5_000_000;
            plan.max_fault_us = 1_000_000;
            plan.request_every_us = 40_000;
            plan.catchup_entries = 1;
        },
        trigger_count: |report| report.joined.min(report.promoted).min(report.crashes),
    },
    Scenario {
        name: "t22_misdelivered_messages",
        bug: "a member accepted messages meant for the previous owner of its address",
        configure: |plan| {
            with_faults(plan, &[Fault::Isolate, Fault::Kill]);
            plan.misdelivered = 100;
        },
        trigger_count: |report| report.misdelivered,
    },
    Scenario {
        name: "t23_back_to_back_snapshots",
        bug: "the first of two database snapshot files was deleted before it was installed",
        configure: |plan| {
            lagging_followers(plan);
            plan.max_fault_us = 600_000;
            plan.fault_every_us = 200_000;
        },
        trigger_count: |report| report.overlapping_db_snapshots,
    },
    Scenario {
        name: "t24_reads_right_after_deletions",
        bug: "deletions were not visible until the next backend commit",
        configure: |plan| {
            baseline(plan);
            plan.flush_ms = 5_000;
            plan.flush_bytes = 1 << 20;
        },
        trigger_count: |report| report.reads_of_deletions,
    },
    Scenario {
        name: "t25_alarms_and_power_cycles",
        bug: "an alarm blocked reads and prevented a member from starting",
        configure: |plan| {
            with_faults(plan, &[Fault::Power, Fault::Kill]);
            plan.quota = 150_000;
            plan.big_values = true;
        },
        trigger_count: |report| report.crashes_with_alarm,
    },
    Scenario {
        name: "t25_requests_during_corrupt_alarm",
        bug: "an alarm blocked reads and prevented a member from starting",
        configure: |plan| {
            with_faults(plan, &[Fault::Power, Fault::Kill]);
            plan.toggles_corrupt_alarm = true;
            plan.ttl = (500, 4000);
        },
        trigger_count: |report| report.refused_as_corrupt.min(report.crashes_with_alarm),
    },
    Scenario {
        name: "t26_one_member_diverges",
        bug: "the corruption check passed when the hashes were not comparable",
        configure: |plan| {
            with_faults(plan, &[Fault::Kill]);
        },
        trigger_count: |report| report.corrupted_db_checks,
    },
    Scenario {
        name: "t27_hashes_across_compactions_and_snapshots",
        bug: "HashKV differed between members with identical data",
        configure: |plan| {
            lagging_followers(plan);
            plan.requests = 2000;
            plan.compaction_batch = 1;
        },
        trigger_count: |report| report.hashes.min(report.compactions).min(report.installed),
    },
];
