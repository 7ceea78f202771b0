//! A linearizable read runs only when a majority has confirmed the leader since it was asked (Ongaro's dissertation, 6.4). One
//! that was confirmed by older answers is seldom stale: its answer would show the mistake once in thousands of lives.

use api::raft::{Message, MessageType};
use std::collections::BTreeMap;

/// When each member last answered a heartbeat, µs.
#[derive(Debug, Default)]
pub struct Confirmations(BTreeMap<u64, u64>);

impl Confirmations {
    pub fn sent(&mut self, message: &Message, now_us: u64) {
        if message.kind == MessageType::MsgHeartbeatResp {
            self.0.insert(message.from, now_us);
        }
    }

    /// A read that was asked for then may run, in a cluster of so many voters.
    ///
    /// # Errors
    /// Too few have answered since.
    pub fn check(&self, asked_us: u64, voters: u64) -> Result<(), String> {
        let with_leader = 1 + self.0.values().filter(|at_us| **at_us >= asked_us).count() as u64;
        match with_leader > voters / 2 {
            true => Ok(()),
            false => Err(format!("a read runs that {with_leader} of {voters} voters have confirmed")),
        }
    }
}
