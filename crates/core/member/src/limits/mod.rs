//! Limits per prefix and per client (`--limits-file`). The models are ZooKeeper's subtree quotas
//! and Consul's rate limits.
//!
//! ```text
//! request ─► Demand::of ─► Limiter::admit ─► Permit ─► ... response ─► Limiter::release
//!                                  └─► Refusal
//! ```
//!
//! The member that receives a request checks it before proposing it. Applying an entry never
//! depends on a limit, so members with different limits, or with none, reach the same state.
//!
//! The size of a prefix comes from the key index, and so includes the writes of all members. A
//! [`Permit`] adds what this member has admitted and not applied yet. Rates, watchers and leases
//! are counted by each member for its own clients.

mod clients;
mod demand;
mod excess;
mod report;
mod rule_index;
mod rules;
mod scan;

pub use demand::Demand;
pub use excess::{Refusal, is_refusal};
pub use report::Survey;
pub use rule_index::Rules;
pub use rules::{ANONYMOUS, NameKind, Resource, Rule, Selector, WILDCARD};

use crate::Response;
use crate::access::Requester;
use api::{LeaseId, LogIndex};
use clients::{Account, Clients, Holder};
use demand::Addition;
use excess::{Excesses, Violation};
use rules::Scope;
use scan::{PASSES_MAX, Scan};
use std::collections::BTreeMap;
use std::sync::Arc;
use store::{Applied, StoredSize};

/// Approximate memory in the key index of a short key that has been put and deleted, in bytes.
const INDEX_ENTRY_BYTES: u64 = 256;

/// Decides which requests are within the limits.
#[derive(Debug, Default)]
pub struct Limiter {
    rules: Arc<Rules>,
    /// The scopes that have writes in flight.
    reservations: BTreeMap<Scope, Reservation>,
    clients: Clients,
    /// The existing leases that were granted through this member since it started.
    leases: BTreeMap<LeaseId, Arc<Holder>>,
    excesses: Excesses,
}

/// The writes to one scope that have no response yet.
#[derive(Debug, Default)]
struct Reservation {
    in_flight: Addition,
    /// What the scope stored at an applied index. The writes of one batch share this lookup.
    stored: Option<(LogIndex, StoredSize)>,
}

/// What an admitted request holds until it is passed to [`Limiter::release`].
#[derive(Debug)]
#[must_use]
pub struct Permit {
    storage: BTreeMap<Scope, Addition>,
    /// The watcher or lease that the request creates.
    holding: Option<(Arc<Holder>, Resource)>,
    granted: Option<LeaseId>,
}

impl Permit {
    /// Returns whether the permit holds nothing, so that it need not be released.
    pub fn is_empty(&self) -> bool {
        self.storage.is_empty() && self.holding.is_none()
    }

    /// Records the request's response. A lease that it has granted outlasts the permit.
    pub fn on_response(&mut self, response: &Response) {
        if let Response::LeaseGrant(grant) = response {
            self.granted = Some(LeaseId(grant.id));
        }
    }
}

impl Limiter {
    /// Returns the rules in force.
    pub fn rules(&self) -> &Arc<Rules> {
        &self.rules
    }

    /// Replaces the rules. Existing watchers, leases and permits remain valid.
    pub fn set_rules(&mut self, rules: Vec<Rule>) {
        let rules = Arc::new(Rules::new(rules));
        self.clients.on_reload(&self.rules, &rules);
        self.excesses.on_reload(&self.rules, &rules);
        self.rules = rules;
    }

    /// Admits a request whose `demand` was computed for the current rules and `applied`. That state
    /// must include the writes of all permits that have been released.
    ///
    /// # Errors
    /// The request is over an enforced limit. It then counts toward no limit.
    pub fn admit(
        &mut self,
        now_ms: u64,
        requester: Requester<'_>,
        mut demand: Demand,
        applied: &Applied,
    ) -> Result<Permit, Refusal> {
        let reserved = demand.scan.scopes.iter().filter_map(|scope| self.reservations.get(scope));
        let in_flight = reserved.map(|reservation| reservation.in_flight);
        demand.requests += demand.scan.requests(in_flight.chain(demand.storage.values().copied()));

        self.check_passes(now_ms, requester, &demand.scan)?;
        self.check_client(now_ms, requester, &demand)?;
        self.check_storage(now_ms, &demand, applied)?;

        self.clients.charge_rates(now_ms, &self.rules, requester, &demand);
        for (scope, added) in &demand.storage {
            let reservation = match self.reservations.get_mut(scope) {
                Some(reservation) => reservation,
                None => self.reservations.entry(scope.clone()).or_default(),
            };
            reservation.in_flight = reservation.in_flight.merge(*added, u64::saturating_add);
        }

        let mut holding = None;
        for resource in [Resource::Watchers, Resource::Leases] {
            if demand.per_client(resource) > 0 {
                holding = Some((self.clients.acquire(&self.rules, requester, resource), resource));
            }
        }
        Ok(Permit { storage: demand.storage, holding, granted: None })
    }

    /// Checks [`PASSES_MAX`], which is part of every limit on the client or on a scanned prefix.
    fn check_passes(
        &mut self,
        now_ms: u64,
        requester: Requester<'_>,
        scan: &Scan,
    ) -> Result<(), Refusal> {
        if scan.passes <= PASSES_MAX {
            return Ok(());
        }

        for rule in self.rules.iter() {
            let scope = scan.scopes.iter().find(|scope| rule.governs(scope));
            let prefix = scope.map(|scope| scope.name.as_slice());
            let client = rule.client_of(requester).map(str::as_bytes);
            let Some(subject) = prefix.or(client) else { continue };

            // Metrics and reports have a row only for the resources that the rule limits.
            let Some(&(resource, max)) = rule.maximums.first() else { continue };
            let violation = Violation { rule, resource, max, subject };
            if let Err(refusal) = self.excesses.record(now_ms, &violation) {
                let error = excess::too_many_passes(rule);
                return Err(Refusal { error, counts_history: false, ..refusal });
            }
        }
        Ok(())
    }

    fn check_client(
        &mut self,
        now_ms: u64,
        requester: Requester<'_>,
        demand: &Demand,
    ) -> Result<(), Refusal> {
        let unused = Account::default();

        for (position, rule, name) in self.rules.for_client(requester) {
            let account = self.clients.accounts(position).get(name).unwrap_or(&unused);

            for &(resource, max) in &rule.maximums {
                if demand.per_client(resource) > 0 && !account.allows(now_ms, demand, resource, max)
                {
                    let violation = Violation { rule, resource, max, subject: name.as_bytes() };
                    self.excesses.record(now_ms, &violation)?;
                }
            }
        }
        Ok(())
    }

    fn check_storage(
        &mut self,
        now_ms: u64,
        demand: &Demand,
        applied: &Applied,
    ) -> Result<(), Refusal> {
        for (scope, added) in &demand.storage {
            let mut unreserved = Reservation::default();
            let reservation = self.reservations.get_mut(scope).unwrap_or(&mut unreserved);
            let stored = reservation.stored(scope, applied);
            let pending = reservation.in_flight.merge(*added, u64::saturating_add);

            // An update in flight creates its key again if a delete has overtaken it.
            let other_keys = stored.keys + reservation.in_flight.puts;
            let is_over = |resource, max| match resource {
                // Look the keys up only near the limit, because that costs more than the rest.
                Resource::Keys if other_keys + added.puts <= max => false,
                Resource::Keys => {
                    let new_keys = demand.missing_keys(scope, applied).min(added.puts);
                    new_keys > 0 && other_keys + new_keys > max
                }
                // Its own size is left out, so that a key as large as the limit can be rewritten.
                _ if demand.reserve_factor > 0 => {
                    charged_bytes(stored, reservation.in_flight) / demand.reserve_factor >= max
                }
                _ => charged_bytes(stored, pending) > max,
            };

            let rules =
                self.rules.for_key(&scope.name).into_iter().filter(|rule| rule.governs(scope));
            let limits = rules.flat_map(|rule| rule.maximums.iter().map(move |max| (rule, *max)));
            for (rule, (resource, max)) in limits {
                if is_over(resource, max) {
                    let violation = Violation { rule, resource, max, subject: &scope.name };
                    self.excesses.record(now_ms, &violation)?;
                }
            }
        }
        Ok(())
    }

    /// Ends a request, or the watcher that it has created. `applied` must be the latest state.
    pub fn release(&mut self, permit: Permit, applied: &Applied) {
        for (scope, added) in permit.storage {
            let reservation = self.reservations.get_mut(&scope).expect("a permit is reserved");
            reservation.in_flight = reservation.in_flight.merge(added, |all, own| all - own);

            if reservation.in_flight.bytes == 0 {
                self.reservations.remove(&scope);
            }
        }

        let Some((holder, resource)) = permit.holding else { return };
        match permit.granted {
            // The end of a lease can be reported before its grant is released.
            Some(id) if applied.lease(id).is_some() => {
                self.on_lease_ended(id);
                self.leases.insert(id, holder);
            }
            _ => self.clients.release(&self.rules, holder, resource),
        }
    }

    /// Handles [`Output::LeaseEnded`](crate::Output::LeaseEnded).
    pub fn on_lease_ended(&mut self, id: LeaseId) {
        if let Some(holder) = self.leases.remove(&id) {
            self.clients.release(&self.rules, holder, Resource::Leases);
        }
    }

    /// Handles [`Output::Replaced`](crate::Output::Replaced), which skips the ends of leases.
    pub fn on_state_replaced(&mut self, applied: &Applied) {
        for (_, holder) in self.leases.extract_if(.., |id, _| applied.lease(*id).is_none()) {
            self.clients.release(&self.rules, holder, Resource::Leases);
        }
    }

    /// Forgets idle subjects. Call it about once per second.
    pub fn tick(&mut self, now_ms: u64) {
        self.clients.remove_idle(now_ms);
        self.excesses.expire(now_ms);
    }

    /// Returns the number of requests that have been over `rule`'s maximum for `resource`.
    pub fn excess_total(&self, rule: &Rule, resource: Resource) -> u64 {
        self.excesses.total(rule, resource)
    }
}

impl Reservation {
    /// Returns what the scope stores in the state `applied`.
    fn stored(&mut self, scope: &Scope, applied: &Applied) -> StoredSize {
        let stored = match self.stored {
            Some((index, stored)) if index == applied.index() => stored,
            _ if scope.is_prefix => applied.stored_under(&scope.name),
            _ => applied.stored_at(&scope.name),
        };

        self.stored = Some((applied.index(), stored));
        stored
    }
}

/// Returns what counts toward a `bytes` limit once the `pending` puts are applied: the size in the
/// backend or that in the key index, whichever is larger, because either can raise NOSPACE.
fn charged_bytes(stored: StoredSize, pending: Addition) -> u64 {
    let backend_bytes = stored.bytes + pending.max_bytes();
    let index_entries = stored.keys + stored.keys_with_history + pending.puts;
    backend_bytes.max(index_entries * INDEX_ENTRY_BYTES)
}
