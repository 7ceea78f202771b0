//! A simulated machine: a disk, the flags that etcd starts with, and the state of its process.

use crate::rng::Rng;
use api::{ClusterId, MemberId};
use disk::{SimDisk, SimOptions};
use member::join::Joiner;
use member::repair::{Peers, Repair};
use member::status::PeerStatus;
use member::{
    Autopilot, BootConfig, Config, InitialCluster, InitialMember, Joined, Layout, Member, Tuning,
};
use std::path::Path;

/// Number of machines in the cluster. A clone is an additional one.
pub const MACHINES: usize = 3;
/// The duration of a raft tick, which is also one step of the simulation.
pub const TICK_MS: u64 = 100;
/// The options of every WAL. The segments are small, so that a run has many.
pub const WAL_OPTIONS: wal::WalOptions = wal::WalOptions {
    segment_bytes: 32 << 10,
    starts_small: true,
    buffer_bytes: 4 << 20,
    sync_tag: None,
};

/// Identifies a request by its serial number in the world's table of calls.
pub type Responder = u64;

pub fn layout() -> Layout {
    Layout::new(Path::new("/data"), None)
}

/// Returns the peer URL of the machine with this number.
pub fn url(number: usize) -> String {
    format!("http://m{number}:2380")
}

/// Returns the wall-clock time at `now_ms`.
pub fn wall_ms(now_ms: u64) -> u64 {
    1_700_000_000_000 + now_ms
}

pub fn empty_disk(rng: &mut Rng) -> SimDisk {
    SimDisk::new(SimOptions { seed: rng.next_u64(), capacity: u64::MAX })
}

/// Returns the cluster that the first `size` machines describe in their flags, as seen by machine
/// `number`. Its IDs are the same at every bootstrap.
pub fn initial_cluster(number: usize, size: usize) -> InitialCluster {
    let id = |number: usize| MemberId(number as u64 + 1);
    let member = |n| InitialMember { id: id(n), name: format!("m{n}"), peer_urls: vec![url(n)] };

    InitialCluster {
        cluster_id: ClusterId(size as u64),
        id: id(number),
        members: (0..size).map(member).collect(),
    }
}

/// The flags that stay the same at each start, until an operator edits them.
#[derive(Clone, Debug)]
pub struct Flags {
    /// `--initial-cluster`, or `None` for `--join` with the URLs of all machines.
    pub initial: Option<InitialCluster>,
    /// `--restore-url` with `--restore-allow-empty`.
    pub restores: bool,
    pub autopilot: bool,
    /// `--autopilot-remove-dead-after`.
    pub remove_dead_after_ms: Option<u64>,
    pub force_new_cluster: bool,
    /// Whether the database is large enough to have an index checkpoint.
    pub has_checkpoint: bool,
    /// Number of entries that a leader keeps for a lagging follower.
    pub catchup_entries: u64,
}

/// A member that is running.
pub struct Process {
    pub member: Member<Responder>,
    pub workers: driver::Workers<Responder>,
    /// The peers' URLs that it has learned when it joined.
    pub remotes: Vec<api::pb::etcdserverpb::Member>,
    pub is_serving: bool,
    pub started_ms: u64,
}

/// A member that cannot start.
pub struct Repairing {
    pub repair: Repair,
    pub peers: Peers,
    pub next_round_ms: u64,
}

pub enum State {
    /// No process runs. A supervisor starts one at this time.
    Down {
        until_ms: u64,
    },
    Joining(Box<Joiner>),
    Repairing(Box<Repairing>),
    Running(Box<Process>),
}

pub struct Machine {
    /// The number in its name and peer URL, which a clone shares with its original.
    pub number: usize,
    pub disk: SimDisk,
    pub flags: Flags,
    pub state: State,
    /// The last reason that it gave for not running.
    pub advice: String,
}

impl Machine {
    pub fn process(&self) -> Option<&Process> {
        match &self.state {
            State::Running(process) => Some(process),
            _ => None,
        }
    }

    pub fn process_mut(&mut self) -> Option<&mut Process> {
        match &mut self.state {
            State::Running(process) => Some(process),
            _ => None,
        }
    }

    /// Returns what the peer port reports, or `None` if no process listens.
    pub fn status(&self) -> Option<PeerStatus> {
        match &self.state {
            State::Down { .. } => None,
            State::Joining(joiner) => Some(joiner.status()),
            State::Repairing(repairing) => Some(repairing.repair.status()),
            State::Running(process) => {
                Some(PeerStatus::Running(Box::new(process.member.peer_status())))
            }
        }
    }

    /// Returns the configuration for a start at `now_ms` with an existing WAL.
    pub fn boot_config(&self, now_ms: u64, rng: &mut Rng) -> BootConfig {
        let store = store::Options { max_learners: 1, ..store::Options::default() };

        BootConfig {
            disk: self.disk.shared(),
            data_dir: layout().data,
            wal_dir: None,
            wal: wal::WalOptions { sync_tag: Some(rng.next_u64() as u32), ..WAL_OPTIONS },
            store: crate::files::with_checkpoint(store, usize::from(self.flags.has_checkpoint)),
            member: self.member_config(rng),
            initial: Ok(self.flags.initial.clone().unwrap_or_default()),
            joined: Joined::default(),
            force_new_cluster: self.flags.force_new_cluster.then(|| vec![url(self.number)]),
            has_running_peer: false,
            now_ms,
            wall_ms: wall_ms(now_ms),
        }
    }

    fn member_config(&self, rng: &mut Rng) -> Config {
        // The server requires three voters to remain, which would rule out every removal here.
        let autopilot = Autopilot {
            remove_dead_after_ms: self.flags.remove_dead_after_ms,
            min_voters: MACHINES - 1,
            ..Autopilot::default()
        };

        let tuning = Tuning {
            scrub_interval_ms: Some(5000),
            autopilot: self.flags.autopilot.then_some(autopilot),
            joins_by_itself: self.flags.autopilot || self.flags.initial.is_none(),
            log_retention: match self.flags.catchup_entries {
                5000 => member::LogRetention::ExtraSegments,
                _ => member::LogRetention::Entries,
            },
            ..Tuning::default()
        };

        Config {
            name: format!("m{}", self.number),
            client_urls: vec![format!("http://m{}:2379", self.number)],
            tick_ms: TICK_MS,
            election_ticks: 10,
            pre_vote: true,
            seed: rng.next_u64(),
            snapshot_count: 60,
            catchup_entries: self.flags.catchup_entries,
            release_entries: 10,
            release_delay_ms: 2000,
            max_snapshots: 2,
            max_wals: 2,
            max_request_bytes: 1 << 20,
            max_txn_ops: 128,
            quota_bytes: 0,
            auto_compaction: None,
            compaction_batch: 1000,
            compaction_sleep_ms: 0,
            strict_reconfig_check: true,
            lease_checkpoint_ms: None,
            tuning,
            flush_bytes: 2 << 20,
            flush_interval_ms: 5000,
            max_unwritten_bytes: 64 << 20,
        }
    }
}
