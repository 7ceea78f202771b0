//! The configuration generated from a seed. This is swarm testing: each seed enables only a few
//! kinds of fault, so that one kind does not mask another.

use crate::rng::Rng;
use crate::streams::OUTBOX_MAX;
use member::LogRetention;

/// A kind of fault that the simulator can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process is killed. Written data survives even if it was not synced.
    Kill,
    /// A machine loses power and may lose unsynced data.
    Power,
    /// All machines lose power at once.
    Blackout,
    /// A process is suspended temporarily.
    Pause,
    /// The network is partitioned into two groups.
    Split,
    /// One member is partitioned from all others.
    Isolate,
    /// Messages pass in one direction only.
    OneWay,
    /// The streams between two members break, and raft messages in flight are lost.
    Break,
    /// Disk syncs are slow, which delays the WAL, flushes, defragmentation and database snapshot
    /// installation.
    SlowDisk,
    /// A read, write or sync fails, or power is lost in the middle of writing.
    BadDisk,
    /// A disk is nearly full for a while.
    FullDisk,
    /// Bit rot: synced data is corrupted, on one member at a time.
    Rot,
    /// A machine's monotonic clock jumps forward, as after a VM migration. It never goes backward.
    Jump,
    /// A byte in a backend page is flipped. Requires `Plan::self_healing`.
    Flip,
}

pub const FAULTS: [Fault; 14] = [
    Fault::Kill,
    Fault::Power,
    Fault::Blackout,
    Fault::Pause,
    Fault::Split,
    Fault::Isolate,
    Fault::OneWay,
    Fault::Break,
    Fault::SlowDisk,
    Fault::BadDisk,
    Fault::FullDisk,
    Fault::Rot,
    Fault::Jump,
    Fault::Flip,
];

/// How the member of the highest priority fails whenever it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderFault {
    Kill,
    /// A graceful shutdown, up to the point at which the member would flush and exit.
    Shutdown,
    StalledDisk,
}

/// The cluster configuration, workload and faults of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub members: u64,
    pub faults: Vec<Fault>,
    /// Average interval between faults.
    pub fault_every_us: u64,
    /// Whether half of all faults target the current leader.
    pub target_leaders: bool,
    /// Maximum duration of a fault.
    pub max_fault_us: u64,
    /// Average interval between client requests.
    pub request_every_us: u64,
    /// Number of client requests to send before the liveness phase.
    pub requests: u64,
    /// Whether the operator adds, promotes and removes members.
    pub reconfigure: bool,
    /// Whether members lose their disks, and joiners and autopilot repair the membership.
    pub self_managed: bool,
    /// Whether the operator may remove a voter from a cluster of two. That is safe only without
    /// faults and message loss: the remaining voter needs the removed one's vote until it learns
    /// that the removal is committed.
    pub shrink_to_one: bool,
    pub move_leader: bool,
    /// Percentage of client requests that are defragmentations.
    pub defragments: u64,
    /// Percentage of client requests that download a database snapshot.
    pub db_snapshots: u64,
    pub delay_us: (u64, u64),
    /// Number of messages lost per thousand.
    pub lost: u64,
    pub duplicated: u64,
    /// Whether messages may be delivered out of order.
    pub reorder: bool,
    pub sync_us: (u64, u64),
    /// Maximum clock drift in either direction, in parts per million.
    pub drift_ppm: u64,
    pub pre_vote: bool,
    /// Interval between lease checkpoints, or `None` to disable them.
    pub lease_checkpoint_ms: Option<u64>,
    pub streams: u64,
    pub ttl: (u64, u64),
    pub big_values: bool,
    pub snapshot_count: u64,
    pub catchup_entries: u64,
    pub log_retention: LogRetention,
    pub release_entries: u64,
    pub release_delay_ms: u64,
    pub flush_bytes: usize,
    pub flush_ms: u64,
    /// Maximum delay before a flush or other backend job starts.
    pub job_delay_us: u64,
    pub compaction_batch: usize,
    /// Maximum number of keys that a request deletes in one apply step. Larger deletions are spread
    /// over several steps.
    pub keys_per_step: usize,
    /// Retention period for auto-compaction, in milliseconds. 0 disables it.
    pub auto_compaction_ms: u64,
    pub quota: i64,
    /// Whether clients create users and roles and enable auth.
    pub auth: bool,
    /// Whether clients enable and cancel downgrades.
    pub downgrade: bool,
    /// Whether clients toggle the CORRUPT alarm. Requires long lease TTLs because, as in Go etcd,
    /// the alarm prevents expired leases from being revoked, and renewing such a lease blocks.
    pub toggles_corrupt_alarm: bool,
    /// Whether watch clients move between members.
    pub move_watchers: bool,
    /// Memory used by unflushed changes at which members reject proposals, in bytes.
    pub unflushed_bytes: usize,
    /// Range of the wall-clock error, in milliseconds. A new error is chosen at each process start.
    pub wall_clock_skew_ms: u64,
    /// Whether members' peer URLs are updated.
    pub update_peer_urls: bool,
    /// Backend page size, in bytes.
    pub page_size: u32,
    /// Number of responses that can be queued for a watch client before its watchers fall behind.
    pub outbox: usize,
    /// Latency multiplier for the link between one pair of members.
    pub slow_link: u64,
    /// Number of messages per thousand that are delayed by up to several seconds.
    pub late: u64,
    /// Number of messages per thousand that are also delivered to the wrong member.
    pub misdelivered: u64,
    /// WAL segment size, in bytes.
    pub segment_bytes: u64,
    /// Unflushed bytes and unapplied entries at which backpressure delays writes.
    pub stall: (usize, u64),
    /// Maximum duration of an occasional slow apply job, in microseconds.
    pub slow_apply_us: u64,
    /// Whether autopilot repairs damaged members and compacts early.
    pub self_healing: bool,
    /// Whether the members back up continuously.
    pub backups: bool,
    /// Whether a member without peers applies on its apply thread.
    pub pipelines_alone: bool,
    /// Memory of the raft log, in bytes, beyond which a leader replicates from its WAL.
    pub log_bytes: usize,
    /// Whether learners run as read replicas. Unless the operator adds them, one joins by itself.
    pub replicas: bool,
    /// Whether members have different leader priorities.
    pub priorities: bool,
    /// See [`Plan::fail_preferred_member`].
    pub leader_fault: Option<LeaderFault>,
    /// Whether two tenants with limits replace the random clients. Enables autopilot and backups.
    pub tenants: bool,
    /// Whether steady writers and hangs replace the random clients and faults.
    pub hangs: bool,
    /// Whether autopilot runs even if no other option needs it.
    pub autopilot: bool,
}

impl Plan {
    pub fn random(rng: &mut Rng) -> Plan {
        // Newer options use a separate generator, so that adding one does not change the rest of an
        // existing seed's plan.
        let mut extra_rng = Rng::new(rng.clone().next_u64());

        let drawn_later = [Fault::FullDisk, Fault::Rot, Fault::Jump, Fault::Flip];
        let mut faults = Vec::new();
        for fault in FAULTS {
            if !drawn_later.contains(&fault) && rng.one_in(3) {
                faults.push(fault);
            }
        }

        let mut plan = Plan {
            members: *rng.pick(&[1, 3, 3, 3, 4, 5, 5]),
            faults,
            fault_every_us: *rng.pick(&[300_000, 1_000_000, 5_000_000]),
            target_leaders: rng.one_in(3),
            max_fault_us: *rng.pick(&[500_000, 3_000_000, 12_000_000]),
            request_every_us: *rng.pick(&[3_000, 10_000, 40_000]),
            requests: 1000 + rng.below(1000),
            reconfigure: rng.one_in(3),
            self_managed: false,
            shrink_to_one: false,
            move_leader: rng.one_in(3),
            defragments: 1,
            db_snapshots: rng.below(2),
            delay_us: *rng.pick(&[(50, 200), (100, 5_000), (1_000, 40_000)]),
            lost: if rng.one_in(3) { rng.below(100) } else { 0 },
            duplicated: if rng.one_in(3) { rng.below(100) } else { 0 },
            reorder: rng.one_in(2),
            sync_us: *rng.pick(&[(50, 300), (200, 3_000), (1_000, 60_000)]),
            drift_ppm: if rng.one_in(2) { rng.below(20_000) } else { 0 },
            pre_vote: !rng.one_in(4),
            // Keep lease checkpoints infrequent, because each adds a raft entry and the convergence
            // check needs a moment when all members are at the same index.
            lease_checkpoint_ms: rng.one_in(2).then(|| 10_000 + extra_rng.below(20_000)),
            streams: rng.below(4),
            ttl: *rng.pick(&[(1, 6), (2, 60), (500, 4000)]),
            big_values: rng.one_in(4),
            snapshot_count: 5 << rng.below(7),
            catchup_entries: 1 + rng.below(30),
            log_retention: LogRetention::Entries,
            release_entries: 1 + rng.below(100),
            release_delay_ms: *rng.pick(&[500, 5_000, 30_000]),
            flush_bytes: 1 << (10 + rng.below(6)),
            flush_ms: 200 + rng.below(2000),
            job_delay_us: *rng.pick(&[10_000, 100_000, 1_000_000]),
            compaction_batch: 1 + rng.below(8) as usize,
            keys_per_step: usize::MAX,
            auto_compaction_ms: 0,
            quota: if rng.one_in(8) { 100_000 + rng.below(200_000) as i64 } else { 0 },
            auth: extra_rng.one_in(3),
            downgrade: extra_rng.one_in(4),
            toggles_corrupt_alarm: false,
            move_watchers: extra_rng.one_in(2),
            unflushed_bytes: usize::MAX,
            wall_clock_skew_ms: 0,
            update_peer_urls: false,
            page_size: 4096,
            outbox: OUTBOX_MAX,
            slow_link: 1,
            late: 0,
            misdelivered: 0,
            segment_bytes: 0,
            stall: (usize::MAX, u64::MAX),
            slow_apply_us: 0,
            self_healing: false,
            backups: false,
            pipelines_alone: false,
            log_bytes: usize::MAX,
            replicas: false,
            priorities: false,
            leader_fault: None,
            tenants: false,
            hangs: false,
            autopilot: false,
        };

        plan.draw_newer_options(&mut extra_rng);
        plan.draw_autopilot(&mut extra_rng);
        plan.pipelines_alone = extra_rng.one_in(2);
        plan.log_bytes = *extra_rng.pick(&[usize::MAX, usize::MAX, 1 << 10, 8 << 10]);
        plan.draw_replicas(&mut extra_rng);
        plan.draw_priorities(&mut extra_rng);

        // Followers rarely need a database snapshot when they are served from the WAL.
        if extra_rng.one_in(3) {
            let options = [LogRetention::ExistingSegments, LogRetention::ExtraSegments];
            plan.log_retention = *extra_rng.pick(&options);
        }
        plan
    }

    /// Draws the newer faults and settings. Reordering the draws changes every seed's plan.
    fn draw_newer_options(&mut self, rng: &mut Rng) {
        // A corrupted member gets replaced, which could lose the quorum if other membership changes
        // ran concurrently.
        if rng.one_in(4) && self.members >= 3 && !self.reconfigure {
            self.faults.push(Fault::Rot);
        }
        if rng.one_in(6) {
            self.faults.push(Fault::Jump);
        }

        self.wall_clock_skew_ms = *rng.pick(&[0, 0, 0, 3_600_000]);
        if rng.one_in(6) {
            self.unflushed_bytes = self.flush_bytes * (1 + rng.below(4) as usize);
        }
        self.update_peer_urls = rng.one_in(4);
        self.page_size = *rng.pick(&[4096, 4096, 1024, 16_384]);
        self.outbox = *rng.pick(&[OUTBOX_MAX, OUTBOX_MAX, 1, 10]);
        self.slow_link = if rng.one_in(4) { 10 } else { 1 };

        self.auto_compaction_ms = if rng.one_in(4) { 1000 + rng.below(9000) } else { 0 };
        // Never combine the CORRUPT alarm with auto-compaction. As in Go etcd, a compaction that
        // the alarm rejects is retried forever, so the cluster would never become idle.
        self.toggles_corrupt_alarm =
            rng.one_in(3) && self.ttl.0 >= 500 && self.auto_compaction_ms == 0;

        self.late = if rng.one_in(2) && self.reorder { 1 + rng.below(20) } else { 0 };
        if rng.one_in(4) {
            self.faults.push(Fault::FullDisk);
        }
        self.keys_per_step = *rng.pick(&[usize::MAX, 1, 2, 5]);
        self.misdelivered = if rng.one_in(8) { 1 + rng.below(50) } else { 0 };
        self.segment_bytes = *rng.pick(&[8 << 10, 16 << 10, 16 << 10, 64 << 10]);

        if rng.one_in(25) {
            self.allow_shrinking_to_one();
        }
        if rng.one_in(4) {
            self.stall = (self.flush_bytes, 1 + rng.below(8));
        }
        self.slow_apply_us = *rng.pick(&[1_000, 30_000, 30_000, 2_500_000]);
    }

    /// Lets autopilot manage the membership or repair damage, if the rest of the plan allows it.
    fn draw_autopilot(&mut self, rng: &mut Rng) {
        let has_operator =
            self.reconfigure || self.update_peer_urls || self.faults.contains(&Fault::Rot);
        self.self_managed = rng.one_in(2) && self.members >= 3 && !has_operator;

        // A member that cannot write its checksums, and is then damaged and restarted, has two
        // faults. Checksums are only meant to detect one.
        let breaks_files =
            |fault: &Fault| matches!(fault, Fault::BadDisk | Fault::FullDisk | Fault::Rot);
        let can_self_heal = self.members >= 3
            && !self.reconfigure
            && !self.self_managed
            && !self.faults.iter().any(breaks_files);
        if can_self_heal {
            self.self_healing = true;
            self.faults.push(Fault::Flip);
            if rng.one_in(3) {
                self.quota = 100_000 + rng.below(200_000) as i64;
            }
        }
    }

    /// Enables replicas, unless members get replaced. That counts on every member being a voter.
    fn draw_replicas(&mut self, rng: &mut Rng) {
        let replaces_members = self.self_managed || self.faults.contains(&Fault::Rot);
        self.replicas = rng.one_in(3) && !replaces_members;
    }

    fn draw_priorities(&mut self, rng: &mut Rng) {
        self.priorities = rng.one_in(4);

        if self.priorities && self.members >= 3 && rng.one_in(5) {
            let faults = [LeaderFault::Kill, LeaderFault::Shutdown, LeaderFault::StalledDisk];
            self.fail_preferred_member(*rng.pick(&faults));
        }
    }

    /// Makes the member of the highest priority fail whenever it leads. Nothing else fails, so
    /// that it must get leadership back in time.
    pub fn fail_preferred_member(&mut self, fault: LeaderFault) {
        self.priorities = true;
        self.leader_fault = Some(fault);

        self.reconfigure = false;
        self.self_managed = false;
        self.self_healing = false;
        self.move_leader = false;

        self.faults.clear();
        self.lost = 0;
        self.late = 0;
        self.slow_link = 1;
        self.slow_apply_us = 30_000;

        // Two minutes of short outages are enough for a backoff to begin and to end.
        self.max_fault_us = 3_000_000;
        self.request_every_us = 100_000;
        self.requests = 1500;
    }

    /// Starts with two voters and lets the operator remove either, on a network that loses nothing.
    pub fn allow_shrinking_to_one(&mut self) {
        self.members = 2;
        self.reconfigure = true;
        self.shrink_to_one = true;
        self.self_managed = false;

        self.faults.clear();
        self.self_healing = false;
        self.lost = 0;
        self.late = 0;
        self.slow_link = 1;

        // Space out the requests so that the workload outlasts the first five seconds, during which
        // members refuse membership changes.
        self.request_every_us = 40_000;
    }
}
