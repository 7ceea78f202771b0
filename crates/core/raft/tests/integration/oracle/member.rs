//! A common test interface to oxetcd and raft-rs nodes.

use super::disk::Disk;
use super::ours::Ours;
use super::theirs::Theirs;
use api::MemberId;
use api::raft::{ConfChange, ConfState, Entry, Message};
use bytes::Bytes;
use raft::{ReadState, Role};

pub const ELECTION_TICK: usize = 6;
pub const HEARTBEAT_TICK: usize = 2;

/// Raft settings that are given to both oxetcd and raft-rs nodes.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub pre_vote: bool,
    pub check_quorum: bool,
    pub max_size_per_msg: u64,
    pub max_inflight_msgs: usize,
    /// Whether the oxetcd node uses asynchronous storage writes. raft-rs ignores this setting.
    pub async_storage: bool,
}

impl Settings {
    /// Derives settings from `seed`. Even seeds enable PreVote and CheckQuorum as etcd does; odd
    /// seeds cover all combinations.
    pub fn from_seed(seed: u64) -> Settings {
        Settings {
            pre_vote: seed.is_multiple_of(2) || seed % 4 == 1,
            check_quorum: seed.is_multiple_of(2) || seed % 8 < 4,
            max_size_per_msg: 60,
            max_inflight_msgs: 4,
            async_storage: !seed.is_multiple_of(3),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    Ours,
    Theirs,
}

/// The messages sent, entries written and applied, and reads confirmed by one call to
/// `Member::process_ready`.
#[derive(Debug, Default)]
pub struct Output {
    pub messages: Vec<Message>,
    pub written: Vec<Entry>,
    pub applied: Vec<Applied>,
    pub reads: Vec<ReadState>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Applied {
    Entry(Entry),
    /// A raft snapshot, given by its index and term.
    Snapshot(u64, u64),
}

/// The state that an oxetcd node and a raft-rs node must agree on after the same inputs.
#[derive(Clone, Debug, PartialEq)]
pub struct View {
    pub role: Role,
    pub leader: u64,
    pub transferee: u64,
    pub conf: ConfState,
    pub disk: Disk,
}

impl View {
    /// Returns whether node `id` is leader but no longer a voter. In that state raft-rs panics, or
    /// serves stale reads if one voter remains.
    pub fn is_removed_leader(&self, id: u64) -> bool {
        self.role == Role::Leader && !self.conf.voters.contains(&MemberId(id))
    }
}

pub trait Member {
    fn tick(&mut self);
    /// Starts an election. Call this only on voters, because raft-rs does not check.
    fn campaign(&mut self);
    /// Proposes `data` and returns whether the proposal was accepted.
    fn propose(&mut self, data: Bytes) -> bool;
    fn propose_change(&mut self, change: &ConfChange) -> bool;
    fn read(&mut self, context: Bytes);
    fn transfer(&mut self, to: u64);
    fn report_unreachable(&mut self, id: u64);
    fn report_snapshot(&mut self, id: u64, arrived: bool);
    fn step(&mut self, message: Message);
    /// Overrides the election timeout until it is next randomized.
    fn set_timeout(&mut self, ticks: usize);
    /// Persists and applies all pending work, and returns the outputs.
    fn process_ready(&mut self) -> Output;
    /// Replaces all applied entries with a raft snapshot.
    fn compact(&mut self);
    fn view(&self) -> View;
    /// Returns each member's ID and match index, as tracked by a leader.
    fn match_indexes(&self) -> Vec<(u64, u64)>;
    fn disk(&self) -> Disk;
}

pub fn boot(kind: Kind, id: u64, disk: Disk, settings: Settings, seed: u64) -> Box<dyn Member> {
    match kind {
        Kind::Ours => Box::new(Ours::boot(id, disk, settings, seed)),
        Kind::Theirs => Box::new(Theirs::boot(id, disk, settings)),
    }
}
