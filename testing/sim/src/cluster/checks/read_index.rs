//! Checks that a linearizable read runs only after a majority has confirmed the leader since the
//! read was requested (Ongaro's dissertation, section 6.4).
//!
//! This needs a direct check, because a read confirmed by older heartbeats returns stale data only
//! once in thousands of runs.

use api::raft::{Message, MessageType};
use std::collections::{BTreeMap, BTreeSet};

/// The confirmations that members have sent, with their times in microseconds.
#[derive(Debug, Default)]
pub struct Confirmations {
    /// Each member's last heartbeat response.
    heartbeats_us: BTreeMap<u64, u64>,
    /// The last read index, by requester and leader.
    read_indexes_us: BTreeMap<(u64, u64), u64>,
}

impl Confirmations {
    pub fn sent(&mut self, message: &Message, now_us: u64) {
        if message.kind == MessageType::MsgHeartbeatResp {
            self.heartbeats_us.insert(message.from.0, now_us);
        }
        if message.kind == MessageType::MsgReadIndexResp {
            self.read_indexes_us.insert((message.to.0, message.from.0), now_us);
        }
    }

    /// Checks that member `requester` may run a read that was requested at `sent_us`.
    ///
    /// # Errors
    /// Fails unless a majority of `voters` consists of the requester, and of members that have
    /// since sent it a read index or responded to a heartbeat.
    pub fn check(
        &self,
        requester: u64,
        sent_us: u64,
        voters: &BTreeSet<u64>,
    ) -> Result<(), String> {
        let has_confirmed = |id: &&u64| {
            let heartbeat_us = self.heartbeats_us.get(id);
            let read_index_us = self.read_indexes_us.get(&(requester, **id));
            **id == requester || heartbeat_us.max(read_index_us) >= Some(&sent_us)
        };

        let count = voters.iter().filter(has_confirmed).count();
        if count <= voters.len() / 2 {
            return Err(format!(
                "a linearizable read was confirmed by only {count} of {} voters",
                voters.len()
            ));
        }
        Ok(())
    }
}
