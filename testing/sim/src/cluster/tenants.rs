//! A hostile tenant and an innocent one, on a cluster with all features of the core enabled.
//!
//! The hostile tenant floods its prefix during faults, deletes its keys after they end, and must
//! then recover without an operator. The innocent one must never be refused. All ordinary checks
//! apply as well, and `checks::upkeep` checks the length of the history.

use super::clients::{CallKind, PendingCall};
use super::plan::{Fault, Plan};
use super::world::{Event, World};
use super::{Trace, scenarios};
use crate::disaster::Report;
use crate::ops::{self, Op};
use crate::verify::Outcome;
use api::pb::authpb::{Permission, UserAddOptions};
use api::pb::etcdserverpb as pb;
use member::Request;
use member::access::Requester;
use member::limits::{Demand, Limiter, NameKind, Resource, Rule, Selector, WILDCARD};
use std::collections::BTreeSet;

/// The mutants that this simulation detects.
pub const MUTANTS: &[&str] = &["fullTenantIgnored", "learnerRaisesNospace"];

const INNOCENT: &str = "alice";
const HOSTILE: &str = "bob";

const TENANT_BYTES: u64 = 64 << 10;
/// The replica's quota, which one full tenant exceeds.
pub(super) const REPLICA_QUOTA_BYTES: i64 = 48 << 10;
/// Memory limit of each member's key index.
pub(super) const INDEX_BYTES: usize = 1 << 20;
/// Size of the hostile tenant's largest values.
const VALUE_BYTES: u64 = 4000;

/// Five minutes, less the largest clock drift.
pub(super) const MIN_AGE_MS: u64 = 294_000;
const SECOND_US: u64 = 1_000_000;
/// Seconds within which a healthy cluster must serve a tenant that retries.
const SERVE_SECONDS: u64 = 30;
/// Seconds within which deleted keys must stop counting toward a limit.
const RECOVERY_SECONDS: u64 = 400;

/// What has happened to the tenants' requests.
#[derive(Debug, Default)]
pub(super) struct Tenants {
    /// The IDs of the calls that have succeeded.
    served: BTreeSet<u64>,
    refused_for_bytes: u64,
    refused_for_rate: u64,
}

/// Runs the simulation for `seed`.
///
/// # Errors
/// Returns a description of the failed check, or the panic message if a member panicked.
pub fn run(seed: u64, verbose: bool) -> Result<Report, String> {
    let run = || World::new(seed, Trace::new(verbose, Default::default()), configure).run_tenants();
    std::panic::catch_unwind(run).unwrap_or_else(|panic| Err(crate::describe_panic(&*panic)))
}

fn configure(plan: &mut Plan) {
    use Fault::{Break, Isolate, Kill, OneWay, Pause, Power, SlowDisk, Split};

    // A full disk would justify NOSPACE, and a clock jump a shorter history.
    scenarios::with_faults(plan, &[Kill, Power, Pause, Split, Isolate, OneWay, Break, SlowDisk]);
    plan.fault_every_us = 3 * SECOND_US;
    plan.request_every_us = 100_000;
    plan.requests = 0;

    plan.tenants = true;
    plan.auth = true;
    plan.replicas = true;
    plan.priorities = true;

    plan.quota = 4 << 20;
    plan.log_bytes = 8 << 10;
    plan.unflushed_bytes = 1 << 20;
}

/// Returns the limiter of a new process. Both tenants have the same limits.
pub(super) fn limiter() -> Limiter {
    let rule = |selector, resource: Resource, max| Rule {
        name: resource.name().into(),
        is_enforced: true,
        selector,
        except: Vec::new(),
        maximums: vec![(resource, max)],
    };
    let rules = vec![
        rule(Selector::EachChildOf("/t/".into()), Resource::Bytes, TENANT_BYTES),
        rule(Selector::Client(NameKind::User, WILDCARD.into()), Resource::Requests, 10),
    ];

    let mut limiter = Limiter::default();
    limiter.set_rules(rules);
    limiter
}

/// Returns the start and the end of the keys of `user`.
fn key_range(user: &str) -> (bytes::Bytes, bytes::Bytes) {
    (format!("/t/{user}/").into(), format!("/t/{user}0").into())
}

/// Returns the requests that create `user`, with a role for its prefix.
fn user_setup(user: &str) -> [Request; 4] {
    let name = || user.to_owned();
    let options = Some(UserAddOptions { no_password: true });

    let (key, range_end) = key_range(user);
    let perm_type = api::pb::authpb::permission::Type::Readwrite as i32;
    let perm = Some(Permission { perm_type, key, range_end });

    [
        Request::UserAdd(pb::AuthUserAddRequest { name: name(), options, ..Default::default() }),
        Request::RoleAdd(pb::AuthRoleAddRequest { name: name() }),
        Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: name(), perm }),
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: name(), role: name() }),
    ]
}

impl World {
    fn run_tenants(mut self) -> Result<Report, String> {
        // The first fault event passes unused, because auth is not enabled yet.
        self.run_until(10 * SECOND_US)?;
        self.retry("the replica did not join", 120, |world| {
            Ok(world.nodes.values().any(|node| node.is_replica))
        })?;
        self.enable_auth()?;

        self.queue.schedule(0, Event::Fault);
        self.flood()?;
        self.run_liveness_phase()?;
        self.check_recovery()?;

        let tenants = std::mem::take(&mut self.tenants);
        let report = self.run()?;
        let counts = [
            ("requests refused for bytes", tenants.refused_for_bytes),
            ("requests refused for their rate", tenants.refused_for_rate),
            ("writes acknowledged", report.acknowledged),
            ("compactions for a full tenant", report.early_compactions),
            ("linearizable reads on replicas", report.replica_reads),
            ("leadership transfers by priority", report.priority_transfers),
            ("crashes", report.crashes),
            ("events", report.events),
        ];
        Ok(Report::from(counts.map(|(name, count)| (name.to_owned(), count))))
    }

    /// Repeats `attempt` until it returns true. Fails with `failure` after `seconds`.
    fn retry(
        &mut self,
        failure: &str,
        seconds: u64,
        mut attempt: impl FnMut(&mut World) -> Result<bool, String>,
    ) -> Result<(), String> {
        let deadline_us = self.queue.now_us() + seconds * SECOND_US;
        while !attempt(self)? {
            if self.queue.now_us() > deadline_us {
                return Err(format!("{failure} within {seconds} s"));
            }
            self.run_until(self.queue.now_us() + SECOND_US)?;
        }
        Ok(())
    }

    fn enable_auth(&mut self) -> Result<(), String> {
        let users = ["root", INNOCENT, HOSTILE].into_iter().flat_map(user_setup);

        for request in users.chain([Request::AuthEnable(pb::AuthEnableRequest {})]) {
            let op = Op::Auth(Box::new(request));
            self.retry("auth was not set up", 120, |world| {
                let mut log = (1..).map_while(|index| world.history.at(index));
                let is_applied = log.any(|entry| entry.op.as_ref() == Some(&op));
                if !is_applied && let Some(leader) = world.current_leader() {
                    world.call(leader, CallKind::Write(op.clone()), op.request())?;
                }
                Ok(is_applied)
            })?;
        }
        Ok(())
    }

    /// Sends bursts of hostile puts for a minute, each followed by innocent requests.
    fn flood(&mut self) -> Result<(), String> {
        for _ in 0..120 {
            self.run_until(self.queue.now_us() + SECOND_US / 2)?;
            let Some(id) = self.random_running_member() else { continue };

            for _ in 0..20 {
                let key = self.rng.below(64);
                let bytes = self.rng.below(VALUE_BYTES);
                self.tenant_write(id, HOSTILE, self.tenant_put(HOSTILE, key, bytes))?;
            }

            // A replica that is over its own quota refuses the puts of all its clients.
            if !self.is_replica(id) {
                let key = self.rng.below(4);
                self.tenant_write(id, INNOCENT, self.tenant_put(INNOCENT, key, 0))?;
            }

            let (key, range_end) = key_range(INNOCENT);
            let range = Request::Range(pb::RangeRequest { key, range_end, ..Default::default() });
            self.tenant_call(id, INNOCENT, CallKind::Read { linearizable: true }, range)?;
        }
        Ok(())
    }

    /// Checks that only the innocent tenant can write, until the hostile one deletes its keys.
    fn check_recovery(&mut self) -> Result<(), String> {
        let voters = self.history.newest().members.voters();
        let id = *self.rng.pick(&voters);
        let new_key = |world: &World| world.tenant_put(HOSTILE, 64 + world.next_call, VALUE_BYTES);

        let refused_before = self.tenants.refused_for_bytes;
        self.retry("the hostile tenant was not refused", 60, |world| {
            world.tenant_write(id, HOSTILE, new_key(world))?;
            Ok(world.tenants.refused_for_bytes > refused_before)
        })?;

        for voter in voters {
            let put = |world: &World| world.tenant_put(INNOCENT, 0, 0);
            self.write_until_served(voter, INNOCENT, SERVE_SECONDS, put)?;
        }

        let (key, range_end) = key_range(HOSTILE);
        let delete = Op::Delete(pb::DeleteRangeRequest { key, range_end, prev_kv: false });
        self.write_until_served(id, HOSTILE, SERVE_SECONDS, |_| delete.clone())?;

        // This fits only once most of the tenant's history is gone.
        let large = |world: &World| world.tenant_put(HOSTILE, 0, TENANT_BYTES / 2);
        self.write_until_served(id, HOSTILE, RECOVERY_SECONDS, large)
    }

    fn write_until_served(
        &mut self,
        id: u64,
        user: &str,
        seconds: u64,
        op: impl Fn(&World) -> Op,
    ) -> Result<(), String> {
        let first_call = self.next_call;

        self.retry(&format!("{id:x} did not serve {user}"), seconds, |world| {
            let is_served = world.tenants.served.last().is_some_and(|call| *call >= first_call);
            if !is_served {
                world.tenant_write(id, user, op(world))?;
            }
            Ok(is_served)
        })
    }

    /// Returns a put of a unique value with `bytes` of padding.
    fn tenant_put(&self, user: &str, key: u64, bytes: u64) -> Op {
        let key = format!("/t/{user}/{key}").into();
        let value = format!("value {};{}", self.next_call, "x".repeat(bytes as usize)).into();
        Op::Put(pb::PutRequest { key, value, ..Default::default() })
    }

    fn tenant_write(&mut self, id: u64, user: &str, op: Op) -> Result<(), String> {
        let request = op.request();
        self.tenant_call(id, user, CallKind::Write(op), request)
    }

    /// Passes a request through the limiter of member `id`, as the server does.
    fn tenant_call(
        &mut self,
        id: u64,
        user: &str,
        kind: CallKind,
        request: Request,
    ) -> Result<(), String> {
        let now_ms = self.nodes[&id].clock_ms(self.queue.now_us());
        let call = self.next_call;
        let principal = ops::named(user);
        let requester = Requester { user: Some(user), origin: None };

        let applied = self.visible(id)?;
        let process = self.process(id);
        process.limiter.tick(now_ms);
        let rules = process.limiter.rules();
        let demand = Demand::of(rules, &principal, &request, &applied, ops::TXN_OPS_MAX);

        match process.limiter.admit(now_ms, requester, demand.unwrap_or_default(), &applied) {
            Ok(permit) => {
                process.permits.extend((!permit.is_empty()).then_some((call, permit)));
                self.call_as(id, principal, kind, request)?;
            }
            Err(refusal) if user == INNOCENT => {
                return Err(format!("{id:x} refused the innocent tenant: {}", refusal.error));
            }
            Err(refusal) if refusal.counts_history => {
                process.member.on_tenant_full();
                self.tenants.refused_for_bytes += 1;
            }
            Err(_) => self.tenants.refused_for_rate += 1,
        }
        Ok(())
    }

    /// Releases the permit of `call`, and checks that the innocent tenant has space.
    pub(super) fn on_tenant_response(
        &mut self,
        call: u64,
        pending: &PendingCall,
        result: &Outcome,
    ) -> Result<(), String> {
        let process = self.process(pending.node);
        if let Some(permit) = process.permits.remove(&call) {
            process.limiter.release(permit, &process.visible);
        }

        if result.is_ok() {
            self.tenants.served.insert(call);
        }
        if ops::user_name(&pending.principal) == INNOCENT && *result == Err(api::Error::NoSpace) {
            return Err(format!("{:x} refused the innocent tenant with NOSPACE", pending.node));
        }
        Ok(())
    }
}
