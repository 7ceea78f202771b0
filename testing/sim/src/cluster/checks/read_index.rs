//! Checks that a linearizable read runs only after a majority has confirmed the leader since the
//! read was requested (Ongaro's dissertation, section 6.4).
//!
//! This needs a direct check, because a read confirmed by older heartbeats returns stale data only
//! once in thousands of runs.

use api::raft::{Message, MessageType};
use std::collections::BTreeMap;

/// Time of each member's last heartbeat response, in microseconds.
#[derive(Debug, Default)]
pub struct Confirmations(BTreeMap<u64, u64>);

impl Confirmations {
    pub fn sent(&mut self, message: &Message, now_us: u64) {
        if message.kind == MessageType::MsgHeartbeatResp {
            self.0.insert(message.from.0, now_us);
        }
    }

    /// Checks that a read requested at `sent_us` may run in a cluster of `voters` voters.
    ///
    /// # Errors
    /// Fails if no majority has responded to a heartbeat since then.
    pub fn check(&self, sent_us: u64, voters: u64) -> Result<(), String> {
        let responses = self.0.values().filter(|at_us| **at_us >= sent_us).count() as u64;
        let with_leader = responses + 1;
        if with_leader <= voters / 2 {
            return Err(format!(
                "a linearizable read was confirmed by only {with_leader} of {voters} voters"
            ));
        }
        Ok(())
    }
}
