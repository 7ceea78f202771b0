//! `check doctor`: examines every member, and reports present and upcoming problems with their
//! remedies.
//!
//! ```text
//! gather:   newest member list ─► Status, /metrics, a read at each member ─► HashKV of voters
//! diagnose: Diagnostics (plain data) ─► findings, most severe first
//! report:   text or JSON
//! ```
//! Member lists are read without consensus, so each may be stale. The newest one defines the
//! membership. A check that could not run is itself a finding.
//!
//! A member that this host cannot reach, as behind a port-forward, is inspected through one that it
//! can. `top` and the console use the same data and rules through a [`Sampler`].

mod addresses;
mod availability;
mod backup;
mod clients;
mod diagnose;
pub mod event_log;
mod gather;
mod heartbeats;
mod migration;
mod placement;
mod progress;
mod reachability;
mod report;
mod sampler;
mod space;
mod summary;
mod tenancy;
mod trust;

pub use availability::availability;
pub use backup::BackupState;
pub use diagnose::{diagnose, is_oxetcd};
pub use gather::members;
pub use reachability::Liveness;
pub use report::once_each;
pub use sampler::{LastKnown, Sampler};

use crate::output::Format;
use crate::output::text::size;
use crate::session::globals::Ctl;
use crate::session::hints;
use crate::session::metrics::{Interval, Metrics};
use api::pb::etcdserverpb as pb;
use cli::{Call, Exit, print};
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

    /// Returns the implementation and its version, such as `oxetcd 0.1.0` or `Go etcd 3.7.5`.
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

    /// Returns the sum of a metric's series, if the member has exported it.
    pub fn metric(&self, name: &str) -> Option<f64> {
        self.metrics()?.sum(name)
    }

    pub fn metrics(&self) -> Option<&Metrics> {
        self.scrape.as_ref().ok().map(|scrape| &scrape.metrics)
    }

    /// Makes the ages of the member's events and outages count up to `now`.
    fn advance_ages(&mut self, now: Instant) {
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
    fn add_scrape(&mut self, scrape: Result<Scrape, String>) {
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
    fn set_baseline(&mut self, earlier: &Scrape) {
        let now = self.scrape.as_ref().ok().and_then(|scrape| scrape.at);
        self.baseline = now.zip(earlier.at).map(|(now, at)| (earlier.metrics.clone(), now - at));
    }

    /// Returns the change of this member's metrics since its baseline.
    fn recent(&self) -> Option<Interval<'_>> {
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

    /// Returns how urgent it is to make room, or `None` if there is enough.
    pub fn severity(self) -> Option<Severity> {
        match self.percent() {
            ..80 => None,
            80..95 => Some(Severity::Warning),
            95.. => Some(Severity::Critical),
        }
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

/// Data obtained by fetching a member's `/metrics`, including its clock and TLS certificate.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scrape {
    /// When the metrics arrived.
    pub at: Option<Instant>,
    /// The member's clock minus the local clock, in seconds. The HTTP `Date` header has one-second
    /// resolution, so smaller offsets are not significant.
    pub clock_offset: Option<f64>,
    /// Whole days until the member's certificate expires. Negative if it has expired.
    pub certificate_days: Option<i64>,
    pub cluster_version: Option<String>,
    /// p99 latency of WAL fsyncs since the member started, in seconds.
    pub wal_fsync: Option<f64>,
    /// p99 latency of backend commits since the member started, in seconds.
    pub backend_commit: Option<f64>,
    /// p99 peer round-trip time since the member started, in seconds.
    pub peer_round_trip: Option<f64>,
    /// All metrics that the member returned.
    pub metrics: Metrics,
}

/// All data that `check doctor` collected from the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Diagnostics {
    pub members: Vec<Member>,
    /// Whether any endpoint returned the member list.
    pub is_listed: bool,
    /// The size of all keys and their history. Only oxetcd measures it, and only if space is short.
    pub stored: Option<api::pb::oxetcdpb::PrefixSize>,
    /// For each voting member whose `HashKV` request returned no hash, the reason.
    pub unhashed: Vec<String>,
    /// The user's connection flags for the commands in remedies, each preceded by a space.
    pub connection_flags: String,
}

/// Severity of a finding, ordered from most to least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Critical,
    Warning,
    Note,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Note => "note",
        }
    }
}

/// A problem or observation to report to the operator, with its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub severity: Severity,
    /// Stable name of the check, for scripts to match on.
    pub check: &'static str,
    /// Name or endpoint of the affected member, or empty for a cluster-wide finding.
    pub member: String,
    pub problem: String,
    pub remedy: String,
}

/// Runs `check doctor`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(Exit::arguments("check doctor command accepts no arguments"));
    }

    let ctl = Ctl::open_diagnosing(call)?;
    if !matches!(ctl.display.format, Format::Simple | Format::Json) {
        return Err(Exit::feature("check doctor supports only the simple and json output formats"));
    }

    let diagnostics = ctl.block_on_quietly(gather::examine(&ctl));
    let findings = diagnose::diagnose(&diagnostics);

    // Do not print the usual troubleshooting hints for failed endpoints on exit, because the report
    // already includes them.
    hints::suppress();
    let as_json = ctl.display.format == Format::Json;
    print(report::render(&diagnostics, &findings, as_json))?;

    let is_critical = findings.iter().any(|finding| finding.severity == Severity::Critical);
    if is_critical { Err(Exit::code(1)) } else { Ok(()) }
}
