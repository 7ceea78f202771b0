//! Compares the results of each member's writes with those of its readiness probes.

use super::{SECOND_US, seconds, short_id};
use crate::cluster::clients::{CallKind, PendingCall};
use crate::verify::Outcome;
use bytes::Bytes;
use std::collections::BTreeMap;

/// Time without a successful write after which a member must not be ready.
const UNREADY_WITHIN_US: u64 = 15 * SECOND_US;

/// The writer of each member, by member ID.
pub type Writers = BTreeMap<u64, Writer>;

/// What the client of one member has seen.
#[derive(Debug, Default)]
pub struct Writer {
    /// Whether writes wait behind a large entry that advances, which must fail no probe.
    pub awaits_transfer: bool,
    /// Time of the latest successful write.
    pub served_us: u64,
    /// Time at which the latest successful probe began.
    pub ready_us: u64,
    /// The latest error since the latest successful write.
    pub error: Option<String>,
    /// Number of writes that await their response.
    pending: u64,
    /// Time at which the first write after the latest success was sent.
    waiting_since_us: Option<u64>,
    /// Time at which a probe succeeded despite a long outage. That is right only if the outage has
    /// just ended, which the next write shows.
    claimed_us: Option<u64>,
    /// The value of the writer's key in its member's state.
    applied_value: Option<Bytes>,
}

impl Writer {
    /// Returns whether a client that waits for each response should write now.
    pub fn is_due(&self) -> bool {
        self.pending == 0 || self.claimed_us.is_some()
    }

    /// Returns whether no write had succeeded for [`UNREADY_WITHIN_US`] at `at_us`.
    pub fn is_starved(&self, at_us: u64) -> bool {
        self.waiting_since_us.is_some_and(|since_us| at_us >= since_us + UNREADY_WITHIN_US)
    }

    pub fn on_write(&mut self, now_us: u64) {
        self.pending += 1;
        self.waiting_since_us.get_or_insert(now_us);
    }

    /// Records the value that the writer's key has in its member's state.
    ///
    /// A write that is applied after its client has timed out ends an outage too, because the
    /// member cannot tell it from overload, under which it must stay ready.
    pub fn on_applied(&mut self, value: Option<Bytes>, now_us: u64) {
        if value != self.applied_value {
            self.applied_value = value;
            self.claimed_us = None;

            if let Some(since_us) = &mut self.waiting_since_us {
                *since_us = now_us;
            }
        }
    }

    /// Records the success of a probe that began at `sent_us`.
    pub fn on_ready(&mut self, sent_us: u64, now_us: u64) {
        self.ready_us = self.ready_us.max(sent_us);
        if self.is_starved(sent_us) && !self.awaits_transfer {
            self.claimed_us.get_or_insert(now_us);
        }
    }

    /// Records the response to `call`.
    ///
    /// # Errors
    /// Fails if the response shows that the member was ready during a long outage.
    pub fn on_response(
        &mut self,
        call: &PendingCall,
        result: &Outcome,
        now_us: u64,
    ) -> Result<(), String> {
        if !matches!(call.kind, CallKind::Write(_)) {
            return Ok(());
        }
        self.pending -= 1;

        let Err(error) = result else {
            self.served_us = now_us;
            self.error = None;
            self.waiting_since_us = None;
            self.claimed_us = None;
            return Ok(());
        };

        self.error = Some(error.to_string());
        match self.claimed_us {
            Some(claimed_us) if call.sent_us >= claimed_us => Err(format!(
                "{} was ready at {}, but no write has succeeded since {}: {error}",
                short_id(call.node),
                seconds(claimed_us),
                seconds(self.served_us)
            )),
            _ => Ok(()),
        }
    }
}
