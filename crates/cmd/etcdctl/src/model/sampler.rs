//! Samples a cluster repeatedly, for `top` and the console.

use super::gather::{self, Timeouts};
use super::{Diagnostics, Liveness, Member, usage};
use crate::output::text::shell_quoted;
use crate::session::globals::Ctl;
use crate::session::hints::without_endpoints;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::{Outage, PrefixSize};
use client::Address;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Time after which a sample becomes the baseline. Findings thus cover up to twice this time.
const BASELINE_AGE: Duration = Duration::from_secs(30);
/// Time between scans for the size of the history, and the timeout of each.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);

/// The state of a cluster before a total outage.
#[derive(Debug)]
pub struct LastKnown {
    pub age: Duration,
    /// The ages of its events and outages count up to the present.
    pub diagnostics: Diagnostics,
}

/// Remembers the members between samples, so that the given endpoints are needed only at first.
#[derive(Clone, Default)]
pub struct Roster {
    /// The latest member list.
    listed: Option<Vec<pb::Member>>,
    /// The given endpoints that have led to a listed member in any sample.
    member_aliases: BTreeSet<String>,
    /// The members' endpoints that have responded in the same sample as a given endpoint, or as
    /// another of this set.
    ///
    /// Equal IDs do not identify the cluster. After a port-forward has ended, the advertised
    /// `localhost:2379` may lead to a local server that was started with the same flags.
    fallbacks: BTreeSet<String>,
}

impl Roster {
    /// Collects what [`gather::examine`] does, also if the given endpoints have since failed.
    pub async fn examine(mut self, ctl: &Ctl) -> Diagnostics {
        let started = Instant::now();
        let diagnostics = self.query(ctl, Timeouts::of_doctor(ctl)).await;
        gather::complete(ctl, diagnostics, started).await
    }

    /// Queries all members, and remembers them.
    async fn query(&mut self, ctl: &Ctl, timeouts: Timeouts) -> Diagnostics {
        let mut members = Vec::new();
        if let Some(listed) = &self.listed {
            members = gather::members_of(ctl, Some(listed), timeouts).await;
        }

        // Start again from the given endpoints if the list leads nowhere, as after a restore, or
        // only to servers that may belong to another cluster.
        let is_any_responding = members.iter().any(|member| member.state.is_ok());
        if !is_any_responding || !self.is_given_cluster(ctl, &members) {
            members = gather::discover(ctl, timeouts).await;
        }

        self.add_fallbacks(&members);
        if let Some(newest) = gather::newest_list_of(&members) {
            self.listed = Some(newest);
        }

        let is_given_a_member =
            ctl.client.endpoints().iter().any(|given| self.member_aliases.contains(given));
        let connection_flags = match is_given_a_member {
            true => working_connection_flags(ctl, &members),
            false => ctl.context.connection_flags.clone(),
        };
        self.drop_dead_aliases(ctl.client.endpoints(), &mut members);

        Diagnostics { connection_flags, ..Diagnostics::new(ctl, members) }
    }

    /// Returns whether a given endpoint or a fallback is among the `members` that have responded.
    fn is_given_cluster(&self, ctl: &Ctl, members: &[Member]) -> bool {
        let is_fallback =
            |member: &Member| member.is_direct() && self.fallbacks.contains(&member.endpoint);
        !have_given_endpoints_failed(ctl, members) || members.iter().any(is_fallback)
    }

    /// Remembers the endpoints that have responded, if each is the advertised URL of its member.
    /// Otherwise the user may have a tunnel into a network where these URLs lead to other servers.
    fn add_fallbacks(&mut self, members: &[Member]) {
        let responding = || members.iter().filter(|member| member.is_direct());
        if responding().all(|member| member.is_advertised) {
            self.fallbacks.extend(responding().map(|member| member.endpoint.clone()));
        }
    }

    /// Removes the `given` endpoints that have stopped responding, if the members are known without
    /// them. A dead member would otherwise appear twice, also under an address such as localhost.
    fn drop_dead_aliases(&mut self, given: &[String], members: &mut Vec<Member>) {
        let is_dead_alias = |member: &Member| !member.is_listed && member.state.is_err();

        for endpoint in given {
            if !members.iter().any(|member| member.endpoint == *endpoint && !member.is_listed) {
                self.member_aliases.insert(endpoint.clone());
            }
        }

        if members.iter().any(|member| member.is_listed && member.state.is_ok()) {
            members.retain(|m| !is_dead_alias(m) || !self.member_aliases.contains(&m.endpoint));
        }
    }
}

/// Takes samples, and keeps what the next one is compared with.
#[derive(Default)]
pub struct Sampler {
    roster: Roster,
    /// When each member that is down was first seen to be.
    down_since: BTreeMap<u64, Instant>,
    history: HistoryScan,
    /// The sample with which the metrics are compared.
    baseline: Vec<Member>,
    /// The sample that replaces `baseline` at [`BASELINE_AGE`], and its time.
    next_baseline: Option<(Instant, Vec<Member>)>,
    /// The latest sample in which a member returned its status.
    last_known: Option<(Instant, Diagnostics)>,
}

/// Measures the history in the background, because a scan must not delay a sample.
#[derive(Default)]
struct HistoryScan {
    started: Option<Instant>,
    running: JoinSet<Option<PrefixSize>>,
    latest: Option<PrefixSize>,
}

impl HistoryScan {
    /// Starts a scan if one is due, and returns the latest result.
    fn poll(&mut self, ctl: &Ctl, diagnostics: &Diagnostics) -> Option<PrefixSize> {
        let Some(client) = usage::history_scanner(ctl, diagnostics) else {
            *self = HistoryScan::default();
            return None;
        };

        while let Some(result) = self.running.try_join_next() {
            self.latest = result.ok().flatten();
        }
        if self.started.is_none_or(|at| at.elapsed() >= SCAN_INTERVAL) {
            self.started = Some(Instant::now());
            self.running.spawn(usage::measure(client.with_timeout(SCAN_INTERVAL)));
        }
        self.latest.clone()
    }
}

impl Sampler {
    /// Queries all members. Unlike the doctor, this compares no hashes.
    pub async fn sample(&mut self, ctl: &Ctl) -> Diagnostics {
        let mut diagnostics = self.roster.query(ctl, Timeouts::of_sample(ctl)).await;
        self.time_outages(&mut diagnostics.members);
        self.set_baselines(&mut diagnostics.members);

        diagnostics.stored = self.history.poll(ctl, &diagnostics);
        if diagnostics.has_status() {
            self.last_known = Some((Instant::now(), diagnostics.clone()));
        }
        diagnostics
    }

    /// Returns a copy of what the samples have shown about the members' addresses.
    pub fn roster(&self) -> Roster {
        self.roster.clone()
    }

    /// Returns the last known state, if no member has returned its status in the `current` sample.
    pub fn last_known(&self, current: &Diagnostics) -> Option<LastKnown> {
        if current.has_status() {
            return None;
        }

        let (at, mut diagnostics) = self.last_known.clone()?;
        let age = at.elapsed();
        let age_ms = age.as_millis() as u64;

        for member in &mut diagnostics.members {
            member.advance_ages(at + age);
            if let Liveness::Disconnected(Some(outage)) = &mut member.liveness {
                outage.duration_ms += age_ms;
            }
        }
        Some(LastKnown { age, diagnostics })
    }

    fn set_baselines(&mut self, members: &mut [Member]) {
        if self.next_baseline.as_ref().is_none_or(|(at, _)| at.elapsed() >= BASELINE_AGE) {
            self.baseline = match self.next_baseline.take() {
                Some((_, sample)) => sample,
                None => members.to_vec(),
            };
            self.next_baseline = Some((Instant::now(), members.to_vec()));
        }

        for member in members {
            let same =
                self.baseline.iter().find(|m| m.id == member.id && m.endpoint == member.endpoint);
            if let Some(Member { scrape: Ok(earlier), .. }) = same {
                member.set_baseline(earlier);
            }
        }
    }

    /// Estimates the outages whose duration no member reports, as in a cluster of Go etcd.
    fn time_outages(&mut self, members: &mut [Member]) {
        let previous = std::mem::take(&mut self.down_since);

        for member in members {
            let Liveness::Disconnected(outage) = &mut member.liveness else { continue };
            let since = previous.get(&member.id).copied().unwrap_or_else(Instant::now);
            self.down_since.insert(member.id, since);

            let duration_ms = since.elapsed().as_millis() as u64;
            if outage.is_none() && previous.contains_key(&member.id) {
                *outage = Some(Outage { duration_ms, is_lower_bound: true });
            }
        }
    }
}

/// Returns whether all of the user's endpoints have failed to respond.
fn have_given_endpoints_failed(ctl: &Ctl, members: &[Member]) -> bool {
    let has_failed = |given: &String| {
        let mut failed = members.iter().filter(|member| !member.is_direct());
        failed.any(|member| Address::parse(&member.endpoint) == Address::parse(given))
    };
    ctl.client.endpoints().iter().all(has_failed)
}

/// Returns the user's connection flags, with another endpoint if all of theirs have failed.
fn working_connection_flags(ctl: &Ctl, members: &[Member]) -> String {
    let flags = &ctl.context.connection_flags;

    match members.iter().find(|m| m.is_listed && !m.is_learner && m.is_direct()) {
        Some(voter) if have_given_endpoints_failed(ctl, members) => {
            format!(" --endpoints={}{}", shell_quoted(&voter.endpoint), without_endpoints(flags))
        }
        _ => flags.clone(),
    }
}
