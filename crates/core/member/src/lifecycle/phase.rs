//! The beginning and end of a member's run: the shortened first election, and graceful shutdown.

use crate::context::context;
use crate::requests::proposals::Waiter;
use crate::telemetry::events;
use crate::{Config, Fatal, Member, Output, WalWriter};
use api::MemberId;
use std::cmp::Reverse;

/// How long after startup the member waits for peer connections in order to fast-forward its first
/// election timeout (etcd `ConnReadTimeout`).
const FIRST_ELECTION_WAIT_MS: u64 = 5_000;
/// Number of connected peers at which a starting member fast-forwards its first election timeout
/// (etcd `adjustTicks`).
const FIRST_ELECTION_PEERS: usize = 2;

/// The stages of a member's run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The event loop has not run yet. WAL replay happens in this phase.
    Booted,
    /// Serving, and waiting for peer connections in order to shorten the first election.
    Connecting {
        until_ms: u64,
    },
    Running,
    /// Shutting down, and waiting up to an election timeout for `target` to become the leader.
    Transferring {
        target: MemberId,
        started_ms: u64,
    },
    /// Shutting down, but still forwarding to the new leader the proposals that followers sent
    /// during the leadership transfer. Stopping the transport at once would drop them, and their
    /// clients would wait for the request timeout.
    Draining {
        until_ms: u64,
    },
    /// Rejecting all requests, and waiting for the running apply and flush jobs.
    Stopping,
}

impl Phase {
    fn initial(config: &Config, now_ms: u64) -> Phase {
        match config.tuning.initial_election_tick_advance {
            true => Phase::Connecting { until_ms: now_ms + FIRST_ELECTION_WAIT_MS },
            false => Phase::Running,
        }
    }
}

impl<T> Member<T> {
    /// Returns whether a shutdown has reached the point at which [`Member::stop`] can be called.
    pub fn is_stopped(&self) -> bool {
        self.phase == Phase::Stopping && !self.writer.is_busy() && !self.apply.is_running()
    }

    /// Starts a shutdown. A leader first transfers leadership to the healthy voter of the highest
    /// priority that has been connected for longest (etcd `TransferLeadership`).
    pub(crate) fn begin_shutdown(&mut self) {
        let cx = context!(self);
        let active = &self.active_since;
        let peers = self.applied.conf_state().voters.iter().filter(|id| **id != self.member_id);
        let connected = peers.filter_map(|id| Some((*active.get(id)?, *id)));
        let rank = |id| (cx.is_stalled(id), Reverse(self.priority.rank(cx, id)));
        let successor = connected.min_by_key(|&(since_ms, id)| (rank(id), since_ms, id));

        self.phase = match successor {
            Some((_, target)) if self.leader() == self.member_id => {
                events::log_transfer_started(context!(self), target);
                self.raft.transfer_leader(target);
                Phase::Transferring { target, started_ms: self.now_ms }
            }
            _ => {
                events::log_transfer_skipped(context!(self));
                Phase::Stopping
            }
        };
    }

    /// Moves on to the next phase if the current one is over.
    pub(crate) fn advance_phase(&mut self) {
        let connected = self.active_since.len();
        let election_ms = self.config.election_timeout_ms();
        let has_successor = ![MemberId::NONE, self.member_id].contains(&self.leader());

        self.phase = match self.phase {
            Phase::Booted => Phase::initial(&self.config, self.now_ms),
            Phase::Connecting { until_ms } if self.now_ms >= until_ms => Phase::Running,
            Phase::Connecting { .. } if connected >= FIRST_ELECTION_PEERS => {
                tracing::info!(
                    active_remote_members = connected,
                    "initialized peer connections; fast-forwarding election ticks"
                );
                self.advance_election_ticks();
                Phase::Running
            }
            Phase::Transferring { target, started_ms }
                if has_successor || self.now_ms >= started_ms + election_ms =>
            {
                events::log_transfer_ended(context!(self), target, started_ms);
                // Keep forwarding proposals for one network round trip, which etcd requires to be
                // at most a tenth of the election timeout.
                Phase::Draining { until_ms: self.now_ms + election_ms / 10 }
            }
            Phase::Draining { until_ms } if self.now_ms >= until_ms => Phase::Stopping,
            phase => phase,
        };
    }

    /// Fails all pending requests with "server stopped", flushes the backend and closes the WAL.
    ///
    /// `wal` must have executed the tasks of all steps. Complete any running flush or apply job
    /// first. Otherwise the final flush is skipped, and the next start replays the missing changes
    /// from the WAL.
    ///
    /// # Errors
    /// The disk failed.
    pub fn stop(mut self, mut wal: WalWriter, into: &mut Vec<Output<T>>) -> Result<(), Fatal> {
        self.halt(&mut wal, into)?;
        wal.close()
    }

    /// Performs [`Member::stop`] without closing the WAL.
    pub(crate) fn halt(
        &mut self,
        wal: &mut WalWriter,
        into: &mut Vec<Output<T>>,
    ) -> Result<(), Fatal> {
        self.phase = Phase::Stopping;

        let mut waiting: Vec<T> = self.backpressure.drain().map(|call| call.responder).collect();
        waiting.extend(self.proposals.drain().into_iter().filter_map(Waiter::into_responder));
        waiting.extend(self.reads.remove_if(|_| true).into_iter().map(|read| read.responder));
        waiting.extend(self.forwarder.expire(u64::MAX));
        waiting.extend(self.leases.drain());
        waiting.extend(self.compaction.drain());
        waiting.extend(self.writer.drain());
        waiting.extend(self.membership.drain());

        for responder in waiting {
            self.reply(responder, Err(api::Error::Stopped));
        }

        if let Some(audit) = &mut self.audit {
            audit.on_stop(context!(self));
        }
        self.emit_audit_records();
        into.append(&mut self.out.outputs);

        if self.is_stopped() {
            wal.sync()?;
            self.final_flush()?;
            into.append(&mut self.out.outputs);
        }
        Ok(())
    }
}
