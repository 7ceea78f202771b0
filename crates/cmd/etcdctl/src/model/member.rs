//! What is known of one member.

use super::Scrape;
use crate::output::text::{age, size};
use crate::session::metrics::{Interval, Metrics};
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::{Outage, PeerLink};
use client::Cause;
use std::time::{Duration, Instant};

/// Data collected from one member, or from an endpoint that belongs to no listed member.
#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    /// Member ID, or 0 if unknown.
    pub id: u64,
    /// Member name, or empty if the member has never started.
    pub name: String,
    /// The endpoint that was queried, or empty if the member has no client URL.
    pub endpoint: String,
    /// Whether `endpoint` is one of the member's advertised client URLs.
    pub is_advertised: bool,
    pub is_listed: bool,
    /// Whether the endpoint is an oxetcd proxy with `--namespace`.
    pub is_namespaced: bool,
    pub is_learner: bool,
    pub peer_urls: Vec<String>,
    /// If the data below was relayed by another member: why `endpoint` did not respond.
    pub direct_error: Option<String>,
    /// The typed reason for which `endpoint` did not return the status, if the client has one.
    pub cause: Option<Cause>,
    /// Whether the request for the status has failed, and that for the metrics has timed out.
    pub has_timed_out: bool,
    /// What the other members know of this one.
    pub liveness: Liveness,
    /// Whether the process has accepted a request for its status, and has not responded.
    pub is_hung: bool,
    /// Whether its peers receive raft messages from it, although this host cannot connect to it.
    pub is_sending: bool,
    /// Whether the member has refused its status, because it needs other credentials.
    pub needs_login: bool,
    /// The stage in which the running member makes no progress, according to itself or the leader.
    pub stall: Option<member::Stall>,
    /// The outcome of a linearizable read. `None` if this host cannot reach the member, if it
    /// is known to serve none, or if the read was slow and has not been repeated.
    pub probe: Option<Result<(), String>>,
    /// Whether the first read did not complete in time, although the member reports no stall.
    pub is_slow: bool,
    /// The member's event log and peer links. `None` if it is unreachable, runs Go etcd or denies
    /// access.
    pub inspection: Option<api::pb::oxetcdpb::Inspection>,
    /// The time to which the ages in `inspection` refer.
    pub inspected_at: Option<Instant>,
    pub state: Result<State, String>,
    pub hash: Option<Hash>,
    pub scrape: Result<Scrape, String>,
    /// Earlier metrics, and the time from them to `scrape`.
    pub baseline: Option<(Metrics, Duration)>,
    /// Why there is no baseline, if one of the doctor's two scrapes has failed.
    pub baseline_error: Option<String>,
    /// The report of the Usage service, or the reason why access to it was denied. `None` if the
    /// member is unreachable or runs Go etcd.
    pub activity: Option<Result<api::pb::oxetcdpb::ActivityResponse, String>>,
    /// The member's limits, or the reason why they are unknown. `None` like `activity`.
    pub limits: Option<Result<api::pb::oxetcdpb::LimitsResponse, String>>,
}

impl Member {
    /// Returns `leader`, `follower`, `replica`, `learner`, or `no leader`. For a member without a
    /// status, returns `running` or `down` if its peers know, and otherwise `unreachable`.
    pub fn role(&self) -> &'static str {
        match &self.state {
            Err(_) if self.needs_login || self.stall.is_some() => "running",
            Err(_) => match self.liveness {
                Liveness::Connected => "running",
                Liveness::Disconnected(_) => "down",
                Liveness::Unknown => "unreachable",
            },
            Ok(state) if state.leader == 0 => "no leader",
            Ok(state) if state.leader == self.id => "leader",
            Ok(_) if self.is_replica() => "replica",
            Ok(_) if self.is_learner => "learner",
            Ok(_) => "follower",
        }
    }

    /// Returns whether the member has responded at `endpoint`.
    pub fn is_direct(&self) -> bool {
        self.state.is_ok() && self.direct_error.is_none()
    }

    /// Returns whether the member has reported its status, is stalled, or has a connected peer.
    pub fn is_running(&self) -> bool {
        self.state.is_ok() || self.stall.is_some() || self.liveness == Liveness::Connected
    }

    /// Returns whether the member's metrics show that it runs Go etcd.
    pub fn is_go(&self) -> bool {
        !is_oxetcd(self) && self.metric("etcd_server_version").is_some()
    }

    /// Returns the implementation and its version, such as `oxetcd 0.2.0` or `Go etcd 3.7.5`.
    pub fn server(&self) -> Option<String> {
        let state = self.state.as_ref().ok()?;
        Some(match &self.activity {
            Some(Ok(activity)) => format!("oxetcd {}", activity.version),
            _ if is_oxetcd(self) => "oxetcd".to_owned(),
            _ if self.is_go() => format!("Go etcd {}", state.version),
            _ => format!("etcd {}", state.version),
        })
    }

    /// Returns the member's use of its quota, if it has one.
    pub fn quota(&self) -> Option<Quota> {
        let state = self.state.as_ref().ok()?;

        // oxetcd counts only the bytes in use against the quota, and Go etcd counts the whole file.
        let used = if is_oxetcd(self) { state.size_in_use } else { state.size };
        (state.quota > 0).then_some(Quota { used, max: state.quota })
    }

    /// Returns whether this is a running read replica. No other learner returns a member list.
    pub fn is_replica(&self) -> bool {
        self.is_learner && self.state.as_ref().is_ok_and(|state| !state.members.is_empty())
    }

    /// Returns the member's name, falling back to its endpoint and then its ID.
    pub fn display_name(&self) -> String {
        if !self.name.is_empty() {
            self.name.clone()
        } else if !self.endpoint.is_empty() {
            self.endpoint.clone()
        } else {
            format!("{:x}", self.id)
        }
    }

    /// Returns this member's report on its link to member `id`.
    pub fn link_to(&self, id: u64) -> Option<&PeerLink> {
        self.inspection.as_ref()?.peers.iter().find(|link| link.member_id == id)
    }

    /// Returns for how long the member has been down, if it is and that is known.
    pub fn outage(&self) -> Option<Outage> {
        match self.liveness {
            Liveness::Disconnected(outage) if self.state.is_err() => outage,
            _ => None,
        }
    }

    /// Returns [`Member::role`] with any stall or outage, such as `down for 5 min`.
    pub fn condition(&self) -> String {
        if self.stall.is_some() {
            return format!("{}, stalled", self.role());
        }

        let Some(outage) = self.outage() else { return self.role().to_owned() };

        let bound = if outage.is_lower_bound { "over " } else { "" };
        format!("down for {bound}{}", age(Duration::from_millis(outage.duration_ms)))
    }

    /// Returns the cause and the remedy, if the member has not responded at its endpoint.
    pub fn failure(&self) -> Option<(&str, &str)> {
        // `hints::explain` formats them as `cause; remedy`.
        let reason = self.direct_error.as_ref().or(self.state.as_ref().err())?;
        Some(reason.split_once("; ").unwrap_or((reason, "check the member's log")))
    }

    /// Returns whether this member is connected to member `id`, if it has said so.
    pub fn is_connected_to(&self, id: u64) -> Option<bool> {
        if let Some(link) = self.link_to(id) {
            return Some(link.outage.is_none());
        }

        let mut peers = self.own_metrics()?.by_label("etcd_network_active_peers", "Remote");
        Some(peers.any(|(peer, active)| peer == format!("{id:x}") && active > 0.0))
    }

    /// Returns whether the member's status suggests that it serves linearizable reads.
    pub fn claims_to_serve(&self) -> bool {
        matches!(self.role(), "leader" | "follower" | "replica")
    }

    /// Returns whether a linearizable read has succeeded at this member, which proves a quorum.
    pub fn has_served_read(&self) -> bool {
        matches!(self.probe, Some(Ok(())))
    }

    /// Records a read with a short timeout. Its failure proves nothing if the member reports
    /// progress, which Go etcd cannot.
    pub fn set_first_probe(&mut self, read: Option<Result<(), String>>) {
        let reports_progress = self.metric("oxetcd_server_stalled") == Some(0.0);
        self.is_slow = reports_progress && matches!(read, Some(Err(_)));
        self.probe = if self.is_slow { None } else { read };
    }

    /// Returns whether the member is stalled, or has failed a linearizable read.
    pub fn is_failing(&self) -> bool {
        self.stall.is_some() || matches!(self.probe, Some(Err(_)))
    }

    /// Returns whether the member has neither refused nor served this host's requests.
    pub(super) fn is_silent(&self) -> bool {
        self.state.is_err() && self.has_timed_out
    }

    /// Returns the sum of a metric's series, if the member has exported it.
    pub fn metric(&self, name: &str) -> Option<f64> {
        self.metrics()?.sum(name)
    }

    pub fn metrics(&self) -> Option<&Metrics> {
        self.scrape.as_ref().ok().map(|scrape| &scrape.metrics)
    }

    /// Returns the metrics if they carry this member's ID, because a proxy or a load balancer may
    /// have served another member's.
    pub(super) fn own_metrics(&self) -> Option<&Metrics> {
        let metrics = self.metrics()?;
        let id = metrics.label("etcd_server_id", "server_id")?;
        (id == format!("{:x}", self.id)).then_some(metrics)
    }

    /// Makes the ages of the member's events and outages count up to `now`.
    pub(super) fn advance_ages(&mut self, now: Instant) {
        let (Some(inspection), Some(at)) = (&mut self.inspection, &mut self.inspected_at) else {
            return;
        };
        let elapsed_ms = now.duration_since(*at).as_millis() as u64;
        *at = now;

        for event in &mut inspection.events {
            event.age_ms = event.age_ms.saturating_add(elapsed_ms);
        }
        for outage in inspection.peers.iter_mut().filter_map(|link| link.outage.as_mut()) {
            outage.duration_ms = outage.duration_ms.saturating_add(elapsed_ms);
        }
    }

    /// Records a second scrape. If it has failed, the first one stays in use.
    pub fn add_scrape(&mut self, scrape: Result<Scrape, String>) {
        if let Err(reason) = scrape {
            self.baseline_error = Some(reason);
            return;
        }

        match std::mem::replace(&mut self.scrape, scrape) {
            Ok(earlier) => self.set_baseline(&earlier),
            Err(reason) => self.baseline_error = Some(reason),
        }
    }

    /// Makes `earlier` the baseline of this member's metrics.
    pub(super) fn set_baseline(&mut self, earlier: &Scrape) {
        let now = self.scrape.as_ref().ok().and_then(|scrape| scrape.at);
        self.baseline = now.zip(earlier.at).map(|(now, at)| (earlier.metrics.clone(), now - at));
    }

    /// Returns the change of this member's metrics since its baseline.
    pub fn recent(&self) -> Option<Interval<'_>> {
        let (before, elapsed) = self.baseline.as_ref()?;
        Some(Interval { now: self.metrics()?, before: Some(before), elapsed: *elapsed })
    }

    /// Returns the change of this member's metrics since `earlier`, which was sampled `elapsed`
    /// ago.
    pub fn since<'a>(&'a self, earlier: &'a [Member], elapsed: Duration) -> Option<Interval<'a>> {
        let same =
            earlier.iter().find(|other| (other.id, &other.endpoint) == (self.id, &self.endpoint));
        Some(Interval { now: self.metrics()?, before: same.and_then(Member::metrics), elapsed })
    }
}

impl Default for Member {
    fn default() -> Member {
        Member {
            id: 0,
            name: String::new(),
            endpoint: String::new(),
            is_advertised: false,
            is_listed: false,
            is_namespaced: false,
            peer_urls: Vec::new(),
            direct_error: None,
            cause: None,
            has_timed_out: false,
            liveness: Liveness::Unknown,
            is_hung: false,
            is_sending: false,
            needs_login: false,
            stall: None,
            probe: None,
            is_slow: false,
            inspection: None,
            inspected_at: None,
            is_learner: false,
            state: Err(String::new()),
            hash: None,
            activity: None,
            limits: None,
            scrape: Err(String::new()),
            baseline: None,
            baseline_error: None,
        }
    }
}

/// Whether a member is connected to its peers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Liveness {
    /// No peer has reported on it.
    Unknown,
    /// At least one peer is connected to it.
    Connected,
    /// None of the peers that have reported is connected to it. Only oxetcd reports since when.
    Disconnected(Option<Outage>),
}

/// The bytes that count against `--quota-backend-bytes`, and that quota, which is positive.
#[derive(Clone, Copy, Debug)]
pub struct Quota {
    pub used: i64,
    pub max: i64,
}

impl Quota {
    /// Returns the used percentage, rounded down.
    pub fn percent(self) -> i64 {
        self.used.saturating_mul(100) / self.max
    }

    /// Returns whether it is time to make room.
    pub fn is_near(self) -> bool {
        self.percent() >= 80
    }
}

impl std::fmt::Display for Quota {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of its {} quota ({}%)", size(self.used), size(self.max), self.percent())
    }
}

/// A member's state, as reported by the Status RPC.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    pub cluster: u64,
    pub version: String,
    pub storage_version: String,
    pub leader: u64,
    pub term: u64,
    pub index: u64,
    pub applied: u64,
    pub revision: i64,
    /// Whether the member applied no Raft entries while it was examined. Only then is `revision`
    /// known to be the store revision at the Raft index `applied`.
    pub is_idle: bool,
    pub size: i64,
    pub size_in_use: i64,
    pub quota: i64,
    pub errors: Vec<String>,
    pub downgrade: Option<String>,
    /// The cluster's member list as reported by this member, or empty if it returned none.
    pub members: Vec<pb::Member>,
    /// Lowest latency of several Status calls.
    pub round_trip: Duration,
}

/// A member's response to the HashKV RPC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hash {
    pub hash: u32,
    pub revision: i64,
    pub compacted: i64,
}

/// Returns whether the member's metrics show that it runs oxetcd.
pub fn is_oxetcd(member: &Member) -> bool {
    member.activity.is_some() || member.metric("oxetcd_scrubs_total").is_some()
}

/// Returns whether the member failed the Status call and its metrics, which need no login, show
/// that it has no leader.
pub fn is_leaderless_by_metrics(member: &Member) -> bool {
    member.state.is_err() && member.metric("etcd_server_has_leader") == Some(0.0)
}

pub const WAITING_FOR_ENTRIES: &str = "oxetcd_waiting_for_entries";
pub const FENCED: &str = "oxetcd_fenced";

pub fn withholds_vote(member: &Member) -> bool {
    [WAITING_FOR_ENTRIES, FENCED].iter().any(|name| member.metric(name) == Some(1.0))
}
