//! Sends client requests to the single member, and checks the responses to reads, lease requests
//! and maintenance requests.

use super::{MEMBER_ID, TIMEOUT_MS, World};
use crate::model::normalize;
use crate::ops::{Op, TXN_OPS_MAX};
use crate::verify::{Outcome, PendingOp};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use member::{Input, Principal, Request, Response, read};

/// A request that awaits its response, with the model data captured when it was sent.
#[derive(Clone, Debug)]
pub(super) enum Call {
    Read {
        sent_ms: u64,
    },
    KeepAlive {
        id: i64,
        grant: Option<(i64, u64)>,
        sent_ms: u64,
    },
    /// A LeaseTimeToLive request. `before` holds the granted TTL and keys at request time, and
    /// `left` the bounds of the remaining TTL then, in seconds.
    TimeToLive {
        id: i64,
        keys: bool,
        before: (Option<i64>, Vec<Bytes>),
        left: Option<(i64, i64)>,
        sent_ms: u64,
    },
    Leases {
        ids: Vec<i64>,
    },
    Status {
        errors: usize,
    },
    Defragment,
    Snapshot {
        revision: i64,
    },
    /// A physical compaction that has been applied but is still deleting old revisions.
    Physical {
        revision: i64,
    },
}

impl World {
    fn new_call_id(&mut self) -> u64 {
        let call_id = self.next_call_id;
        self.next_call_id += 1;
        call_id
    }

    fn call(&mut self, call_id: u64, request: Request) -> Result<(), String> {
        let call = member::Call::new(call_id, Principal::Member, request, TXN_OPS_MAX);
        let member = self.member.as_mut().ok_or("the member is not running")?;
        member.handle(self.now_ms, Input::Call(call)).map_err(|e| e.to_string())
    }

    /// Sends a random operation, usually a write.
    pub(super) fn send_op(&mut self) -> Result<(), String> {
        let op = self.generator().op();
        let call_id = self.new_call_id();
        self.log_event(|| format!("request {call_id}: {op:?}"));

        let wal_full = self.wal_may_be_full(op.log_bytes());
        self.call(call_id, op.request())?;

        // Near the quota, puts wait behind a copy while other requests pass. The model needs the
        // requests of a step in order, so a copy is the last one.
        let ends_batch = self.plan.quota > 0 && op.copies_value();

        let sent_ms = self.now_ms;
        if op.is_read() {
            self.calls.insert(call_id, Call::Read { sent_ms });
        } else {
            self.pending.push_back(PendingOp { call_id, op, sent_ms, wal_full, reply: None });
        }

        // Step only sometimes, so that one step can handle several requests.
        if self.rng.one_in(3) || ends_batch { self.step_member() } else { Ok(()) }
    }

    pub(super) fn send_read(&mut self) -> Result<(), String> {
        let mut range = self.generator().range_request();
        range.serializable = self.rng.one_in(4);

        let call_id = self.new_call_id();
        self.log_event(|| format!("request {call_id}: {range:?}"));

        let request = Request::Range(range);
        self.calls.insert(call_id, Call::Read { sent_ms: self.now_ms });
        self.call(call_id, request)?;
        self.step_member()
    }

    pub(super) fn send_lease_request(&mut self) -> Result<(), String> {
        let id = self.generator().lease_or_unknown();
        let call_id = self.new_call_id();
        let sent_ms = self.now_ms;

        let (request, call) = match self.rng.below(8) {
            0..=4 => {
                // Remember the current grant, so that this renewal is not credited to a later lease
                // with the same ID.
                let grant = self.model.lease(id);
                self.clocks.renewal_requested(id, sent_ms);
                let request = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
                (request, Call::KeepAlive { id, grant, sent_ms })
            }
            5..=6 => {
                let keys = self.rng.one_in(2);
                let request = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys });
                let before = self.lease_and_keys(id, keys);
                let left = self.clocks.ttl_bounds(id, sent_ms);
                (request, Call::TimeToLive { id, keys, before, left, sent_ms })
            }
            _ => {
                let ids = self.model.lease_ids();
                (Request::LeaseLeases(pb::LeaseLeasesRequest {}), Call::Leases { ids })
            }
        };

        self.log_event(|| format!("request {call_id}: {call:?}"));
        self.calls.insert(call_id, call);
        self.call(call_id, request)?;

        if self.rng.one_in(2) { self.step_member() } else { Ok(()) }
    }

    /// Returns the lease's granted TTL and, if `keys` is set, its attached keys.
    fn lease_and_keys(&self, id: i64, keys: bool) -> (Option<i64>, Vec<Bytes>) {
        let granted_ttl = self.model.lease(id).map(|(ttl, _)| ttl);
        let attached = if keys { self.model.attached_keys(id) } else { Vec::new() };
        (granted_ttl, attached)
    }

    pub(super) fn send_maintenance(&mut self) -> Result<(), String> {
        let call_id = self.new_call_id();
        match self.rng.below(8) {
            0..=1 => {
                self.calls.insert(call_id, Call::Defragment);
                self.log_event(|| format!("request {call_id}: defragment"));
                self.call(call_id, Request::Defragment(pb::DefragmentRequest {}))?;
            }
            2..=4 => {
                self.calls.insert(call_id, Call::Snapshot { revision: self.model.revision });
                self.log_event(|| format!("request {call_id}: snapshot"));
                self.call(call_id, Request::Snapshot(pb::SnapshotRequest {}))?;
            }
            5 => {
                let errors = self.model.alarms.len();
                self.calls.insert(call_id, Call::Status { errors });
                self.log_event(|| format!("request {call_id}: status"));
                self.call(call_id, Request::Status(pb::StatusRequest {}))?;
            }
            6 => self.check_hash(false)?,
            _ => self.pin()?,
        }

        self.step_member()
    }

    /// Runs a read and checks it against the current model. That is the only valid result: the
    /// member has applied nothing newer, and an older state would be a stale read.
    pub(super) fn check_read(&mut self, call_id: u64, request: Request) -> Result<(), String> {
        let Some(Call::Read { .. }) = self.calls.remove(&call_id) else {
            return Err(format!("read for unknown request {call_id}"));
        };
        let Some(member) = &self.member else { return Err("the member is not running".into()) };

        let expected = match &request {
            Request::Range(r) => self.model.range(r).map(Response::Range),
            Request::Txn(r) => self.model.clone().apply(&Op::Txn(r.clone())),
            other => return Err(format!("{other:?} is not a read")),
        };

        let seen = match read::run(member.applied(), request.clone(), &|_| true) {
            Ok(mut response) => {
                normalize(&mut response);
                Ok(response)
            }
            Err(store::Error::Refused(e)) => Err(e),
            Err(e) => return self.on_fatal_error(&member::Fatal::Io(e.to_string())),
        };

        self.report.reads += 1;
        self.log_event(|| format!("read {call_id}: {seen:?}"));

        if seen != expected {
            return Err(format!(
                "read {call_id} {request:?} returned {seen:?}, expected {expected:?}"
            ));
        }
        Ok(())
    }

    /// Checks the `result` of a request that is not a write.
    pub(super) fn check_call(&mut self, call: &Call, result: &Outcome) -> Result<(), String> {
        match (call, result) {
            (
                Call::Read { sent_ms }
                | Call::KeepAlive { sent_ms, .. }
                | Call::TimeToLive { sent_ms, .. },
                Err(api::Error::Timeout),
            ) if self.now_ms >= sent_ms + TIMEOUT_MS => Ok(()),

            (Call::KeepAlive { id, grant, sent_ms }, Ok(Response::LeaseKeepAlive(r))) => {
                self.check_keep_alive(*id, *grant, *sent_ms, r)
            }

            (
                Call::TimeToLive { id, keys, before, left, sent_ms },
                Ok(Response::LeaseTimeToLive(r)),
            ) => self.check_time_to_live(*id, *keys, before, *left, *sent_ms, r),

            (Call::Leases { ids }, Ok(Response::LeaseLeases(r))) => {
                let mut seen: Vec<i64> = r.leases.iter().map(|lease| lease.id).collect();
                seen.sort_unstable();
                ensure(seen == *ids, "the lease list does not match the model")
            }

            (Call::Status { errors }, Ok(Response::Status(r))) => {
                let is_valid = r.errors.len() == *errors
                    && r.leader == MEMBER_ID
                    && r.raft_applied_index <= r.raft_index
                    && r.db_size_in_use <= r.db_size;
                ensure(is_valid, "the status does not match the member's state")
            }

            (Call::Defragment, Ok(Response::Defragment(_))) => {
                self.report.defragmented += 1;
                Ok(())
            }
            (Call::Defragment, Err(_)) => {
                ensure(self.fault_injected, "defragmentation failed although no fault was injected")
            }

            (Call::Snapshot { .. }, Err(api::Error::Other(_))) => {
                ensure(self.disk_full, "database snapshot failed although the disk is not full")
            }

            (
                Call::Physical { revision },
                Ok(Response::Compact(_)) | Err(api::Error::Compacted),
            ) => ensure(*revision <= self.model.compacted, "nothing was compacted"),

            _ => Err("unexpected response for this request".into()),
        }
    }

    /// Checks the response to a [`Call::TimeToLive`] with these fields. Like a linearizable read,
    /// it may reflect the state at request time or a newer one.
    fn check_time_to_live(
        &mut self,
        id: i64,
        keys: bool,
        before: &(Option<i64>, Vec<Bytes>),
        left: Option<(i64, i64)>,
        sent_ms: u64,
        r: &pb::LeaseTimeToLiveResponse,
    ) -> Result<(), String> {
        // The granted TTL and the keys must be those of then or now.
        let exists = r.ttl >= 0 || r.granted_ttl > 0;
        let seen = (exists.then_some(r.granted_ttl), r.keys.clone());
        let is_known_state = seen == *before || seen == self.lease_and_keys(id, keys);

        // A renewal that is still pending may have just taken effect.
        let is_renewal =
            |call: &Call| matches!(call, Call::KeepAlive { id: renewed, .. } if *renewed == id);
        if self.calls.values().any(is_renewal) {
            self.clocks.renewal_requested(id, self.now_ms);
        }

        // The remaining TTL must be within the bounds of then or now.
        let elapsed_seconds = (self.now_ms - sent_ms).div_ceil(1000) as i64;
        let bounds_then = left.map(|(low, high)| low - elapsed_seconds..=high);
        let bounds_now = self.clocks.ttl_bounds(id, self.now_ms).map(|(low, high)| low..=high);
        let is_ttl_in_bounds =
            bounds_then.iter().chain(&bounds_now).any(|bounds| bounds.contains(&r.ttl));

        let is_valid = is_known_state && (!exists || is_ttl_in_bounds);
        ensure(is_valid, "the lease's TTL or keys do not match the model")
    }

    fn check_keep_alive(
        &mut self,
        id: i64,
        grant: Option<(i64, u64)>,
        sent_ms: u64,
        r: &pb::LeaseKeepAliveResponse,
    ) -> Result<(), String> {
        let is_same_grant = self.model.lease(id) == grant;

        if r.ttl <= 0 {
            // A TTL of 0 is valid only if the lease does not exist, or has expired and is about to
            // be revoked.
            let may_be_gone =
                grant.is_none() || !is_same_grant || self.clocks.may_expire(id, self.now_ms);
            return ensure(may_be_gone && r.id == id, "a live lease was reported as expired");
        }

        if is_same_grant {
            self.clocks.renewed(id, sent_ms, self.now_ms);
        }

        let has_granted_ttl = grant.is_some_and(|(ttl, _)| ttl == r.ttl);
        ensure(has_granted_ttl, "the renewed lease does not exist or has a different TTL")
    }
}

fn ensure(valid: bool, message: &str) -> Result<(), String> {
    if valid { Ok(()) } else { Err(message.into()) }
}
