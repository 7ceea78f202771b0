//! What a seed's world is like. Swarm: each seed has its own mix, and lacks most faults, so that none hides another.

use crate::rng::Rng;
use crate::streams::OUTBOX_MAX;

/// Faults that the world knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process dies, its disk keeps what was written.
    Kill,
    /// A machine loses power, and its disk what was not synced.
    Power,
    /// All machines lose power at once.
    Blackout,
    /// A process stands still for a while.
    Pause,
    /// Two groups can't reach each other.
    Split,
    /// One member reaches nobody.
    Isolate,
    /// Messages pass in one direction only.
    OneWay,
    /// The streams between two members break: raft's messages on their way are lost.
    Break,
    /// A disk takes long to sync: the log, and what checkpoints, defragmentations and installations write.
    SlowDisk,
    /// A write or a sync fails, or the power goes in the middle of what is written.
    BadDisk,
    /// A disk is nearly full for a while.
    FullDisk,
    /// Bytes that were synced are others, of one member at a time.
    Rot,
    /// A machine's clock is later all at once, as of one that was moved. (Back it never goes: that is what monotonic means.)
    Jump,
}

pub const FAULTS: [Fault; 13] = [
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
];

/// The mix.
#[derive(Clone, Debug)]
pub struct Plan {
    pub members: u64,
    pub faults: Vec<Fault>,
    /// Between two faults, on average.
    pub fault_every_us: u64,
    /// Every second fault hits a leader, if there is one.
    pub at_leaders: bool,
    /// How long a fault lasts at most.
    pub fault_lasts_us: u64,
    /// Between two client operations, on average.
    pub ask_every_us: u64,
    /// Client operations before peace comes.
    pub asks: u64,
    /// Members are added, promoted and removed.
    pub reconfigure: bool,
    /// A cluster of two voters may lose one of them. That is safe only without faults and message loss: the remaining
    /// voter needs the removed one's vote until it learns that the removal is committed.
    pub shrink_to_one: bool,
    pub move_leader: bool,
    /// Of a hundred client operations.
    pub defragments: u64,
    pub images: u64,
    pub delay_us: (u64, u64),
    /// Of a thousand messages.
    pub lost: u64,
    pub doubled: u64,
    /// Messages overtake one another.
    pub reorder: bool,
    pub sync_us: (u64, u64),
    /// How fast the slowest and the fastest clock go, parts in a million off.
    pub drift_ppm: u64,
    pub pre_vote: bool,
    /// How often leases are checkpointed.
    pub lease_checkpoint_ms: Option<u64>,
    pub streams: u64,
    pub ttl: (u64, u64),
    pub big_values: bool,
    pub snapshot_count: u64,
    pub catchup_entries: u64,
    pub release_entries: u64,
    pub release_delay_ms: u64,
    pub checkpoint_bytes: usize,
    pub checkpoint_ms: u64,
    /// A checkpoint, or whatever else its thread does, begins so late at most.
    pub job_delay_us: u64,
    pub compaction_batch: usize,
    /// Keys that a request deletes in one turn.
    pub keys_at_once: usize,
    /// The leader compacts what is older than this by itself, ms; 0: it does not.
    pub auto_compaction_ms: u64,
    pub quota: i64,
    /// There are users and roles.
    pub auth: bool,
    /// Downgrades are enabled and cancelled.
    pub downgrade: bool,
    /// Clients say that data are corrupt, and that they are not. Leases that run out then stay, as in Go, and who renews one
    /// waits: only for worlds whose leases last.
    pub corrupt: bool,
    /// Watchers go on at other members.
    pub roam: bool,
    /// Members refuse proposals while changes that the page store lacks take so much memory.
    pub unwritten_bytes: usize,
    /// The time of day may be wrong by so much, and is another one each time a machine starts.
    pub time_of_day_off_ms: u64,
    /// Members get other addresses.
    pub readdress: bool,
    /// Of the page stores, bytes.
    pub page_size: u32,
    /// Responses that wait for a watching client before its watchers fall behind.
    pub outbox: usize,
    /// Between two of the members everything takes so many times as long.
    pub slow_link: u64,
    /// Of a thousand messages: they come seconds later, when others have long been answered.
    pub late: u64,
    /// Of a thousand messages: they come to another member, too.
    pub astray: u64,
    /// Of the logs.
    pub segment_bytes: u64,
}

impl Plan {
    pub fn draw(rng: &mut Rng) -> Plan {
        // Drawn apart: worlds without what is new stay what they were.
        let mut more = Rng::new(rng.clone().draw());
        let later = [Fault::FullDisk, Fault::Rot, Fault::Jump];
        let faults = FAULTS.into_iter().filter(|fault| !later.contains(fault) && rng.one_in(3)).collect();
        let mut plan = Plan {
            members: [1, 3, 3, 3, 4, 5, 5][rng.below(7) as usize],
            faults,
            fault_every_us: [300_000, 1_000_000, 5_000_000][rng.below(3) as usize],
            at_leaders: rng.one_in(3),
            fault_lasts_us: [500_000, 3_000_000, 12_000_000][rng.below(3) as usize],
            ask_every_us: [3_000, 10_000, 40_000][rng.below(3) as usize],
            asks: 1000 + rng.below(1000),
            reconfigure: rng.one_in(3),
            shrink_to_one: false,
            move_leader: rng.one_in(3),
            defragments: 1,
            images: rng.below(2),
            delay_us: [(50, 200), (100, 5_000), (1_000, 40_000)][rng.below(3) as usize],
            lost: if rng.one_in(3) { rng.below(100) } else { 0 },
            doubled: if rng.one_in(3) { rng.below(100) } else { 0 },
            reorder: rng.one_in(2),
            sync_us: [(50, 300), (200, 3_000), (1_000, 60_000)][rng.below(3) as usize],
            drift_ppm: if rng.one_in(2) { rng.below(20_000) } else { 0 },
            pre_vote: !rng.one_in(4),
            // Rare enough for moments in which all members are at the same entry.
            lease_checkpoint_ms: rng.one_in(2).then(|| 10_000 + more.below(20_000)),
            streams: rng.below(4),
            ttl: [(1, 6), (2, 60), (500, 4000)][rng.below(3) as usize],
            big_values: rng.one_in(4),
            snapshot_count: 5 << rng.below(7),
            catchup_entries: 1 + rng.below(30),
            release_entries: 1 + rng.below(100),
            release_delay_ms: [500, 5_000, 30_000][rng.below(3) as usize],
            checkpoint_bytes: 1 << (10 + rng.below(6)),
            checkpoint_ms: 200 + rng.below(2000),
            job_delay_us: [10_000, 100_000, 1_000_000][rng.below(3) as usize],
            compaction_batch: 1 + rng.below(8) as usize,
            keys_at_once: usize::MAX,
            auto_compaction_ms: 0,
            quota: if rng.one_in(8) { 100_000 + rng.below(200_000) as i64 } else { 0 },
            auth: more.one_in(3),
            downgrade: more.one_in(4),
            corrupt: false,
            roam: more.one_in(2),
            unwritten_bytes: usize::MAX,
            time_of_day_off_ms: 0,
            readdress: false,
            page_size: 4096,
            outbox: OUTBOX_MAX,
            slow_link: 1,
            late: 0,
            astray: 0,
            segment_bytes: 0,
        };
        // A member that is refused its data is replaced; beside other changes that could cost the quorum.
        if more.one_in(4) && plan.members >= 3 && !plan.reconfigure {
            plan.faults.push(Fault::Rot);
        }
        if more.one_in(6) {
            plan.faults.push(Fault::Jump);
        }
        plan.time_of_day_off_ms = [0, 0, 0, 3_600_000][more.below(4) as usize];
        if more.one_in(6) {
            plan.unwritten_bytes = plan.checkpoint_bytes * (1 + more.below(4) as usize);
        }
        plan.readdress = more.one_in(4);
        plan.page_size = [4096, 4096, 1024, 16_384][more.below(4) as usize];
        plan.outbox = [OUTBOX_MAX, OUTBOX_MAX, 1, 10][more.below(4) as usize];
        plan.slow_link = if more.one_in(4) { 10 } else { 1 };
        plan.auto_compaction_ms = if more.one_in(4) { 1000 + more.below(9000) } else { 0 };
        // A compaction that the alarm refuses is tried again, and again, as in Go: there would be no quiet.
        plan.corrupt = more.one_in(3) && plan.ttl.0 >= 500 && plan.auto_compaction_ms == 0;
        plan.late = if more.one_in(2) && plan.reorder { 1 + more.below(20) } else { 0 };
        if more.one_in(4) {
            plan.faults.push(Fault::FullDisk);
        }
        plan.keys_at_once = [usize::MAX, 1, 2, 5][more.below(4) as usize];
        plan.astray = if more.one_in(8) { 1 + more.below(50) } else { 0 };
        plan.segment_bytes = [8 << 10, 16 << 10, 16 << 10, 64 << 10][more.below(4) as usize];
        if more.one_in(25) {
            plan.allow_shrinking_to_one();
        }
        plan
    }

    /// Starts with two voters and lets the operator remove either, on a network that loses nothing.
    pub fn allow_shrinking_to_one(&mut self) {
        (self.members, self.reconfigure, self.shrink_to_one) = (2, true, true);
        self.faults.clear();
        (self.lost, self.late, self.slow_link) = (0, 0, 1);
        // Members refuse reconfiguration during their first five seconds, so the clients must last longer than that.
        self.ask_every_us = 40_000;
    }
}
