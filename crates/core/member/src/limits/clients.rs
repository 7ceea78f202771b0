//! What each client uses at this member: rates, watchers and leases.

use super::demand::Demand;
use super::rule_index::Rules;
use super::rules::{Resource, Rule};
use crate::access::{Origin, Requester};
use std::collections::BTreeMap;
use std::sync::Arc;

const SECOND_MS: u64 = 1000;
/// Least rate of remedies, in requests per second.
const REMEDY_REQUESTS_MIN: u64 = 100;
/// Least rate of remedies, in bytes per second.
const REMEDY_BYTES_MIN: u64 = 16 << 10;

/// The names of a client that holds watchers or leases. Holdings are recorded by holder and not by
/// rule, so that a rule that is added later counts those that already exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    user: Option<String>,
    /// The client's certificate, without the address, so that all its connections are one holder.
    origin: Option<Arc<Origin>>,
}

impl Holder {
    fn of(requester: Requester<'_>) -> Holder {
        let certificate = |origin: &Arc<Origin>| Origin { address: None, ..Origin::clone(origin) };
        Holder {
            user: requester.user.map(str::to_owned),
            origin: requester.origin.map(certificate).map(Arc::new),
        }
    }

    fn requester(&self) -> Requester<'_> {
        Requester { user: self.user.as_deref(), origin: self.origin.as_ref() }
    }
}

/// The use of all clients.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// For each rule, the accounts of its subjects by name. Idle accounts are removed.
    accounts: Vec<BTreeMap<String, Account>>,
    /// Number of watchers or leases of each holder that has any.
    holdings: BTreeMap<(Arc<Holder>, Resource), u64>,
}

/// One subject's use under one rule.
#[derive(Debug, Default)]
pub(super) struct Account {
    requests: Rate,
    write_bytes: Rate,
    watchers: u64,
    leases: u64,
}

impl Clients {
    /// Switches to new `rules`. Only the rates of those that have changed start at zero.
    pub fn on_reload(&mut self, old_rules: &[Rule], rules: &Rules) {
        let mut old_accounts = std::mem::take(&mut self.accounts);
        for rule in rules.iter() {
            let old_position = old_rules.iter().position(|old| old == rule);
            let kept = old_position.map(|position| std::mem::take(&mut old_accounts[position]));
            self.accounts.push(kept.unwrap_or_default());
        }

        // Count all holdings again.
        for account in self.accounts.iter_mut().flat_map(BTreeMap::values_mut) {
            account.watchers = 0;
            account.leases = 0;
        }
        for ((holder, resource), count) in self.holdings.clone() {
            self.update(rules, holder.requester(), |_, account| *account.held(resource) += count);
        }
    }

    /// Returns the accounts of the rule at `position`.
    pub fn accounts(&self, position: usize) -> &BTreeMap<String, Account> {
        &self.accounts[position]
    }

    /// Calls `change` with the account of `requester` under each rule that applies to it.
    fn update(
        &mut self,
        rules: &Rules,
        requester: Requester<'_>,
        change: impl Fn(&Rule, &mut Account),
    ) {
        for (position, rule, name) in rules.for_client(requester) {
            let accounts = &mut self.accounts[position];
            match accounts.get_mut(name) {
                Some(account) => change(rule, account),
                None => change(rule, accounts.entry(name.to_owned()).or_default()),
            }
        }
    }

    /// Counts an admitted request toward the rates of `requester`.
    pub fn charge_rates(
        &mut self,
        now_ms: u64,
        rules: &Rules,
        requester: Requester<'_>,
        demand: &Demand,
    ) {
        self.update(rules, requester, |rule, account| {
            for &(resource, max) in &rule.maximums {
                match resource {
                    Resource::Requests => account.requests.charge(now_ms, demand, resource, max),
                    Resource::WriteBytes => {
                        account.write_bytes.charge(now_ms, demand, resource, max)
                    }
                    _ => {}
                }
            }
        });
    }

    /// Counts one more watcher or lease, and returns the value to release it with.
    pub fn acquire(
        &mut self,
        rules: &Rules,
        requester: Requester<'_>,
        resource: Resource,
    ) -> Arc<Holder> {
        self.update(rules, requester, |_, account| *account.held(resource) += 1);

        // Return the map's own key, so that all holdings of a client share one allocation.
        let entry = self.holdings.entry((Arc::new(Holder::of(requester)), resource));
        let (holder, _) = entry.key().clone();
        *entry.or_default() += 1;
        holder
    }

    /// Undoes one [`Clients::acquire`].
    pub fn release(&mut self, rules: &Rules, holder: Arc<Holder>, resource: Resource) {
        self.update(rules, holder.requester(), |_, account| *account.held(resource) -= 1);

        let key = (holder, resource);
        let count = self.holdings.get_mut(&key).expect("only what was acquired is released");
        *count -= 1;
        if *count == 0 {
            self.holdings.remove(&key);
        }
    }

    /// Removes the accounts that no longer differ from a new one.
    pub fn remove_idle(&mut self, now_ms: u64) {
        for accounts in &mut self.accounts {
            accounts.retain(|_, account| {
                let is_quiet =
                    account.requests.is_idle(now_ms) && account.write_bytes.is_idle(now_ms);
                !is_quiet || account.watchers > 0 || account.leases > 0
            });
        }
    }
}

impl Account {
    fn held(&mut self, resource: Resource) -> &mut u64 {
        if resource == Resource::Watchers { &mut self.watchers } else { &mut self.leases }
    }

    /// Returns whether the account may use more of `resource` now.
    pub fn allows(&self, now_ms: u64, demand: &Demand, resource: Resource, max: u64) -> bool {
        match resource {
            Resource::Requests => self.requests.allows(now_ms, demand, resource, max),
            Resource::WriteBytes => self.write_bytes.allows(now_ms, demand, resource, max),
            _ => self.used(now_ms, resource) < max,
        }
    }

    /// Returns the current use of `resource`. For a rate, that is the use in the last whole second.
    pub fn used(&self, now_ms: u64, resource: Resource) -> u64 {
        match resource {
            Resource::Requests => self.requests.last_second(now_ms),
            Resource::WriteBytes => self.write_bytes.last_second(now_ms),
            Resource::Watchers => self.watchers,
            Resource::Leases => self.leases,
            Resource::Bytes | Resource::Keys => 0,
        }
    }
}

/// A rate limiter that allows a burst of one second (the generic cell rate algorithm). A write of
/// any size passes while part of that burst is left, and the following ones wait for the excess.
#[derive(Debug, Default)]
struct Rate {
    /// The time at which the use so far would have ended at exactly the allowed rate.
    paid_until_ns: u128,
    /// Remedies are paid for separately, so that the debt of other requests does not block them.
    remedies_paid_until_ns: u128,
    /// The second of the clock in which the latest request was charged.
    second: u64,
    this_second: u64,
    previous_second: u64,
}

fn nanoseconds(ms: u64) -> u128 {
    u128::from(ms) * 1_000_000
}

/// Returns the rate at which `demand` is paid for under a limit of `per_second`.
fn rate_for(demand: &Demand, resource: Resource, per_second: u64) -> u64 {
    match resource {
        Resource::Requests if demand.is_remedy => per_second.max(REMEDY_REQUESTS_MIN),
        Resource::WriteBytes if demand.is_remedy => per_second.max(REMEDY_BYTES_MIN),
        _ => per_second,
    }
}

impl Rate {
    fn allows(&self, now_ms: u64, demand: &Demand, resource: Resource, per_second: u64) -> bool {
        let paid_until_ns =
            if demand.is_remedy { self.remedies_paid_until_ns } else { self.paid_until_ns };
        rate_for(demand, resource, per_second) > 0
            && paid_until_ns < nanoseconds(now_ms + SECOND_MS)
    }

    fn charge(&mut self, now_ms: u64, demand: &Demand, resource: Resource, per_second: u64) {
        let amount = demand.per_client(resource);

        // An observed limit does not charge what it would have refused, so that it counts as many
        // requests over the limit as an enforced one.
        if self.allows(now_ms, demand, resource, per_second) {
            let rate = u128::from(rate_for(demand, resource, per_second));
            let cost_ns = (nanoseconds(SECOND_MS) * u128::from(amount)).div_ceil(rate);

            let paid_until_ns = if demand.is_remedy {
                &mut self.remedies_paid_until_ns
            } else {
                &mut self.paid_until_ns
            };
            *paid_until_ns = (*paid_until_ns).max(nanoseconds(now_ms)) + cost_ns;
        }

        if now_ms / SECOND_MS > self.second {
            self.previous_second = self.last_second(now_ms);
            self.this_second = 0;
            self.second = now_ms / SECOND_MS;
        }
        self.this_second += amount;
    }

    fn last_second(&self, now_ms: u64) -> u64 {
        match (now_ms / SECOND_MS).saturating_sub(self.second) {
            0 => self.previous_second,
            1 => self.this_second,
            _ => 0,
        }
    }

    fn is_idle(&self, now_ms: u64) -> bool {
        self.paid_until_ns.max(self.remedies_paid_until_ns) <= nanoseconds(now_ms)
            && now_ms / SECOND_MS > self.second + 1
    }
}
