//! Sends client requests to the single member, and checks the responses to reads, lease requests and maintenance requests.

use super::{MEMBER_ID, TIMEOUT_MS, World};
use crate::model::plain;
use crate::ops::Op;
use crate::verdict::{Asked, Outcome};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use server::{Request, Response, read};

/// A request that awaits its response, with the model data captured when it was sent.
#[derive(Clone, Debug)]
pub(super) enum Call {
    Read {
        asked_ms: u64,
    },
    KeepAlive {
        id: i64,
        grant: Option<(i64, u64)>,
        asked_ms: u64,
    },
    /// A LeaseTimeToLive request. `before` holds the granted TTL and keys at request time, and `left` the bounds of the remaining TTL then, in seconds.
    TimeToLive {
        id: i64,
        keys: bool,
        before: (Option<i64>, Vec<Bytes>),
        left: Option<(i64, i64)>,
        asked_ms: u64,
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
    fn ticket(&mut self) -> u64 {
        self.next_ticket += 1;
        self.next_ticket - 1
    }

    fn call(&mut self, ticket: u64, request: Request) -> Result<(), String> {
        let now = self.now_ms;
        self.member.as_mut().ok_or("the member is not running")?.call(now, ticket, request);
        Ok(())
    }

    /// Sends a random operation, usually a write.
    pub(super) fn ask(&mut self) -> Result<(), String> {
        let op = self.draw().op();
        let ticket = self.ticket();
        self.say(|| format!("request {ticket}: {op:?}"));
        let log_full = self.seems_log_full(op.log_bytes());
        self.call(ticket, op.request())?;
        let asked_ms = self.now_ms;
        match op.is_read() {
            true => drop(self.calls.insert(ticket, Call::Read { asked_ms })),
            false => self.asked.push_back(Asked { ticket, op, asked_ms, log_full, reply: None }),
        }
        if self.rng.one_in(3) { self.work() } else { Ok(()) }
    }

    pub(super) fn ask_read(&mut self) -> Result<(), String> {
        let mut range = self.draw().range_request();
        range.serializable = self.rng.one_in(4);
        let ticket = self.ticket();
        self.say(|| format!("request {ticket}: {range:?}"));
        let request = Request::Range(range);
        self.calls.insert(ticket, Call::Read { asked_ms: self.now_ms });
        self.call(ticket, request)?;
        self.work()
    }

    pub(super) fn ask_lease(&mut self) -> Result<(), String> {
        let id = self.draw().lease_or_unknown();
        let (ticket, asked_ms) = (self.ticket(), self.now_ms);
        let (request, call) = match self.rng.below(8) {
            0..=4 => {
                // Remember the current grant, so that this renewal is not credited to a later lease with the same ID.
                let grant = self.model.lease(id);
                self.clocks.asked(id, asked_ms);
                let request = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
                (request, Call::KeepAlive { id, grant, asked_ms })
            }
            5..=6 => {
                let keys = self.rng.one_in(2);
                let request = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys });
                let (before, left) = (self.lease_and_keys(id, keys), self.clocks.left(id, asked_ms));
                (request, Call::TimeToLive { id, keys, before, left, asked_ms })
            }
            _ => {
                let ids = self.model.lease_ids();
                (Request::LeaseLeases(pb::LeaseLeasesRequest {}), Call::Leases { ids })
            }
        };
        self.say(|| format!("request {ticket}: {call:?}"));
        self.calls.insert(ticket, call);
        self.call(ticket, request)?;
        if self.rng.one_in(2) { self.work() } else { Ok(()) }
    }

    /// Returns the lease's granted TTL and, if `keys` is set, its attached keys.
    fn lease_and_keys(&self, id: i64, keys: bool) -> (Option<i64>, Vec<Bytes>) {
        (self.model.lease(id).map(|(ttl, _)| ttl), if keys { self.model.attached(id) } else { Vec::new() })
    }

    pub(super) fn ask_maintenance(&mut self) -> Result<(), String> {
        let ticket = self.ticket();
        match self.rng.below(8) {
            0..=1 => {
                self.calls.insert(ticket, Call::Defragment);
                self.say(|| format!("request {ticket}: defragment"));
                self.call(ticket, Request::Defragment(pb::DefragmentRequest {}))?;
            }
            2..=4 => {
                self.calls.insert(ticket, Call::Snapshot { revision: self.model.revision });
                self.say(|| format!("request {ticket}: snapshot"));
                self.call(ticket, Request::Snapshot(pb::SnapshotRequest {}))?;
            }
            5 => {
                let errors = self.model.alarms.len();
                self.calls.insert(ticket, Call::Status { errors });
                self.say(|| format!("request {ticket}: status"));
                self.call(ticket, Request::Status(pb::StatusRequest {}))?;
            }
            6 => self.check_hash(false)?,
            _ => self.pin()?,
        }
        self.work()
    }

    /// Runs a read and checks it against the latest model state. No newer state is published, and any older one would be stale.
    pub(super) fn check_read(&mut self, ticket: u64, request: Request) -> Result<(), String> {
        let Some(Call::Read { .. }) = self.calls.remove(&ticket) else {
            return Err(format!("read for unknown request {ticket}"));
        };
        let Some(member) = &self.member else { return Err("the member is not running".into()) };
        let expected = match &request {
            Request::Range(r) => self.model.range(r).map(Response::Range),
            Request::Txn(r) => self.model.clone().apply(&Op::Txn(r.clone())),
            other => return Err(format!("{other:?} is not a read")),
        };
        let seen = match read::run(member.applied(), request.clone(), &|_| true) {
            Ok(mut response) => {
                plain(&mut response);
                Ok(response)
            }
            Err(store::Error::Refused(e)) => Err(e),
            Err(store::Error::Fatal(e)) => return self.died(&server::Fatal::new(e)),
        };
        self.report.reads += 1;
        self.say(|| format!("read {ticket}: {seen:?}"));
        match seen == expected {
            true => Ok(()),
            false => Err(format!("read {ticket} {request:?} returned {seen:?}, expected {expected:?}")),
        }
    }

    pub(super) fn check_call(&mut self, call: &Call, result: &Outcome) -> Result<(), String> {
        match (call, result) {
            (Call::Read { asked_ms }, Err(api::Error::Timeout)) if self.now_ms >= asked_ms + TIMEOUT_MS => Ok(()),
            (Call::KeepAlive { id, grant, asked_ms }, Ok(Response::LeaseKeepAlive(r))) => {
                self.check_keep_alive(*id, *grant, *asked_ms, r)
            }
            (Call::KeepAlive { asked_ms, .. }, Err(api::Error::Timeout)) if self.now_ms >= asked_ms + TIMEOUT_MS => {
                Ok(())
            }
            // Like a linearizable read, the response may reflect the state at request time or a newer one.
            (Call::TimeToLive { id, keys, before, left, asked_ms }, Ok(Response::LeaseTimeToLive(r))) => {
                let seen = ((r.ttl >= 0 || r.granted_ttl > 0).then_some(r.granted_ttl), r.keys.clone());
                let known = seen == *before || seen == self.lease_and_keys(*id, *keys);
                let passed = (self.now_ms - asked_ms).div_ceil(1000) as i64;
                let then = left.map(|(low, high)| low - passed..=high);
                // A renewal that is still pending may have just taken effect.
                if self.calls.values().any(|call| matches!(call, Call::KeepAlive { id: renewed, .. } if renewed == id))
                {
                    self.clocks.asked(*id, self.now_ms);
                }
                let now = self.clocks.left(*id, self.now_ms).map(|(low, high)| low..=high);
                let bounds: Vec<_> = then.into_iter().chain(now).collect();
                let fits = known && (seen.0.is_none() || bounds.iter().any(|bounds| bounds.contains(&r.ttl)));
                expect(fits, "the lease's TTL or keys do not match the model")
            }
            (Call::TimeToLive { asked_ms, .. }, Err(api::Error::Timeout)) if self.now_ms >= asked_ms + TIMEOUT_MS => {
                Ok(())
            }
            (Call::Leases { ids }, Ok(Response::LeaseLeases(r))) => {
                let mut seen: Vec<i64> = r.leases.iter().map(|l| l.id).collect();
                seen.sort_unstable();
                expect(seen == *ids, "the lease list does not match the model")
            }
            (Call::Status { errors }, Ok(Response::Status(r))) => {
                let fits = r.errors.len() == *errors && r.leader == MEMBER_ID && r.raft_applied_index <= r.raft_index;
                expect(fits && r.db_size_in_use <= r.db_size, "the status does not match the member's state")
            }
            (Call::Defragment, Ok(Response::Defragment(_))) => {
                self.report.defragmented += 1;
                Ok(())
            }
            (Call::Defragment, Err(_)) => expect(self.harmed, "defragmentation failed although no fault was injected"),
            (Call::Snapshot { .. }, Err(api::Error::Other(_))) => expect(self.full, "database snapshot failed although the disk is not full"),
            (Call::Physical { revision }, Ok(Response::Compact(_)) | Err(api::Error::Compacted)) => {
                expect(*revision <= self.model.compacted, "nothing was compacted")
            }
            _ => Err("unexpected response for this request".into()),
        }
    }

    fn check_keep_alive(
        &mut self,
        id: i64,
        grant: Option<(i64, u64)>,
        asked_ms: u64,
        r: &pb::LeaseKeepAliveResponse,
    ) -> Result<(), String> {
        let now = self.model.lease(id);
        if r.ttl <= 0 {
            // A TTL of 0 is valid only if the lease does not exist, or has expired and is about to be revoked.
            let gone = grant.is_none() || now != grant || self.clocks.may_expire(id, self.now_ms);
            return expect(gone && r.id == id, "a live lease was reported as expired");
        }
        if now == grant {
            self.clocks.renewed(id, asked_ms, self.now_ms);
        }
        expect(grant.is_some_and(|(ttl, _)| ttl == r.ttl), "the renewed lease does not exist or has a different TTL")
    }
}

fn expect(fits: bool, otherwise: &str) -> Result<(), String> {
    if fits { Ok(()) } else { Err(otherwise.into()) }
}
