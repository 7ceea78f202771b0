//! Lists the subjects that are closest to each limit.

use super::demand::Addition;
use super::excess::Excesses;
use super::rule_index::Rules;
use super::rules::{Resource, Rule, Selector};
use super::{Limiter, charged_bytes};
use api::pb::oxetcdpb::LimitUsage;
use api::usage::{ROWS_MAX, shorten};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use store::{Applied, StoredSize, YieldHook};

/// A copy of what a report needs from the [`Limiter`], so that requests do not wait for the scan of
/// the key index.
#[derive(Debug)]
pub struct Survey {
    rules: Arc<Rules>,
    excesses: Excesses,
    /// The name and the use of each client, by the rule's position and the resource.
    clients: BTreeMap<(usize, Resource), Vec<(String, u64)>>,
}

impl Limiter {
    /// Starts a report of the use at `now_ms`.
    pub fn survey(&self, now_ms: u64) -> Survey {
        let mut clients = BTreeMap::new();
        for (position, rule) in self.rules.iter().enumerate() {
            for &(resource, _) in &rule.maximums {
                let accounts = self.clients.accounts(position).iter();
                let uses = accounts.map(|(name, of)| (name.clone(), of.used(now_ms, resource)));
                clients.insert((position, resource), uses.collect());
            }
        }

        Survey { rules: self.rules.clone(), excesses: self.excesses.clone(), clients }
    }
}

impl Survey {
    /// Returns the rows of `LimitsResponse.usages`. It takes O(log n) for each limited child.
    pub fn report(&self, applied: &Applied, yield_hook: YieldHook<'_>) -> Vec<LimitUsage> {
        let mut usages = Vec::new();

        for (position, rule) in self.rules.iter().enumerate() {
            for &(resource, max) in &rule.maximums {
                let recent = self.excesses.recent(rule, resource);
                let mut ranking = Ranking { rule, resource, max, recent, rows: Vec::new() };

                ranking.add_prefixes(applied, yield_hook);
                for (name, used) in &self.clients[&(position, resource)] {
                    ranking.add(name.as_bytes(), *used);
                }
                usages.extend(ranking.finish());
            }
        }
        usages
    }
}

/// Keeps the [`ROWS_MAX`] most notable subjects of one limit.
struct Ranking<'a> {
    rule: &'a Rule,
    resource: Resource,
    max: u64,
    /// The recent excess of the subjects that have not been added yet.
    recent: BTreeMap<&'a [u8], u64>,
    rows: Vec<LimitUsage>,
}

impl Ranking<'_> {
    fn add_prefixes(&mut self, applied: &Applied, yield_hook: YieldHook<'_>) {
        match &self.rule.selector {
            Selector::Prefix(prefix) => {
                let size = applied.stored_under(prefix.as_bytes());
                self.add(prefix.as_bytes(), amount(size, self.resource));
            }
            Selector::EachChildOf(prefix) => {
                applied.visit_children(prefix.as_bytes(), yield_hook, |child, size| {
                    if !self.rule.excepts_child(&child[prefix.len()..]) {
                        self.add(child, amount(size, self.resource));
                    }
                });
            }
            Selector::Client(..) => {}
        }
    }

    fn add(&mut self, subject: &[u8], used: u64) {
        let subject = shorten(subject);
        let recent_excess = self.recent.remove(subject).unwrap_or(0);

        let weight = (recent_excess > 0, used);
        let rank = self.rows.partition_point(|row| (row.recent_excess > 0, row.used) >= weight);
        if rank == ROWS_MAX {
            return;
        }

        let row = LimitUsage {
            limit: self.rule.name.to_string(),
            resource: self.resource.name().to_owned(),
            subject: Bytes::copy_from_slice(subject),
            used,
            max: self.max,
            is_enforced: self.rule.is_enforced,
            recent_excess,
        };
        self.rows.insert(rank, row);
        self.rows.truncate(ROWS_MAX);
    }

    fn finish(mut self) -> Vec<LimitUsage> {
        // These subjects were over the limit, but use nothing now.
        while let Some((&subject, _)) = self.recent.first_key_value() {
            self.add(subject, 0);
        }

        if self.rows.is_empty() {
            let pattern = match &self.rule.selector {
                Selector::EachChildOf(prefix) => format!("{prefix}*"),
                Selector::Prefix(name) | Selector::Client(_, name) => name.clone(),
            };
            self.add(pattern.as_bytes(), 0);
        }
        self.rows
    }
}

/// Returns the part of `size` that a storage resource counts.
fn amount(size: StoredSize, resource: Resource) -> u64 {
    if resource == Resource::Keys { size.keys } else { charged_bytes(size, Addition::default()) }
}
