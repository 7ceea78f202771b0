//! `check doctor`: examines every member, and reports present and upcoming problems with their remedies.
//!
//! ```text
//! gather: newest member list ─► Status, /metrics of each member ─► alarms; HashKV of all voters at one revision
//! judge:  Examined (plain values) ─► findings, most severe first
//! show:   text or JSON
//! ```
//! Member lists are read without a leader, so each may be stale; the newest one decides who is a member. A check that
//! could not run is itself a finding.

mod gather;
mod judge;
mod show;

pub use gather::members;

use crate::globals::Ctl;
use crate::hints;
use crate::metrics::Metrics;
use crate::output::Format;
use api::pb::etcdserverpb as pb;
use cobra::{Call, Exit, print};
use std::time::Duration;

/// What was seen of one member, or of an endpoint that is none's.
#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    /// 0: it is not known whose endpoint this is.
    pub id: u64,
    /// Empty: it never started.
    pub name: String,
    /// Where it was asked; empty: nobody says where it is.
    pub endpoint: String,
    pub is_listed: bool,
    pub is_learner: bool,
    pub state: Result<State, String>,
    pub hash: Option<Hash>,
    pub web: Result<Web, String>,
}

impl Default for Member {
    fn default() -> Member {
        Member {
            id: 0,
            name: String::new(),
            endpoint: String::new(),
            is_listed: false,
            is_learner: false,
            state: Err(String::new()),
            hash: None,
            web: Err(String::new()),
        }
    }
}

/// Its answer to Status.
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
    /// Whether the member had nothing to apply while it was examined, so that `revision` is exactly that of `applied`.
    pub is_idle: bool,
    pub size: i64,
    pub size_in_use: i64,
    pub quota: i64,
    pub errors: Vec<String>,
    pub downgrade: Option<String>,
    /// The members as this server knows them; empty if it did not list them.
    pub members: Vec<pb::Member>,
    /// The quickest of some answers.
    pub round_trip: Duration,
}

/// Its answer to HashKV.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hash {
    pub hash: u32,
    pub revision: i64,
    pub compacted: i64,
}

/// What its web page and its certificate say.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Web {
    /// Its clock less ours, seconds; the page has whole seconds, so that up to one is no difference.
    pub clock_offset: Option<f64>,
    /// Whole days that its certificate still counts; negative: it has ended.
    pub certificate_days: Option<i64>,
    pub cluster_version: Option<String>,
    /// 99 of 100 syncs of the log, commits of the page store, round trips to peers took no longer; seconds, since its start.
    pub wal_fsync: Option<f64>,
    pub backend_commit: Option<f64>,
    pub peer_round_trip: Option<f64>,
    /// The page.
    pub metrics: Metrics,
}

/// All that was seen.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Examined {
    pub members: Vec<Member>,
    /// Whether a member said who the members are.
    pub is_listed: bool,
    /// Alarms: which, and the id of the member that raised it. They are asked for through the log; `None`: it did not answer.
    pub alarms: Option<Vec<(String, u64)>>,
    /// For each voter that did not return its hash, the reason.
    pub unhashed: Vec<String>,
}

/// How bad it is; the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Critical,
    Warning,
    Note,
}

/// Something that somebody should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub severity: Severity,
    /// A word that scripts may look for.
    pub check: &'static str,
    /// Name or endpoint; empty: the cluster.
    pub member: String,
    pub found: String,
    pub cure: String,
}

/// `check doctor`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(Exit::arguments("check doctor command accepts no arguments"));
    }
    let ctl = Ctl::open_to_examine(call)?;
    if !matches!(ctl.display.format, Format::Simple | Format::Json) {
        return Err(Exit::feature("check doctor prints in the formats simple and json only"));
    }
    let examined = ctl.block_on_quietly(gather::examine(&ctl));
    let findings = judge::judge(&examined);
    // Findings are hints already.
    hints::silence();
    print(show::text(&examined, &findings, ctl.display.format == Format::Json))?;
    match findings.iter().any(|finding| finding.severity == Severity::Critical) {
        true => Err(Exit::code(1)),
        false => Ok(()),
    }
}
