//! Clusters and helpers for the tests of the rules.

pub use super::Severity::{self, Critical, Note, Warning};
pub use super::diagnose;
pub use crate::model::{Diagnostics, Hash, Member, Scrape, State};
pub use crate::session::metrics::Metrics;

use crate::model::stalls::set_stalls;

pub fn member(id: u64) -> Member {
    let state = State {
        cluster: 7,
        version: "3.7.5".into(),
        storage_version: "3.7.0".into(),
        leader: 1,
        index: 5000,
        applied: 5000,
        revision: 500,
        quota: 1 << 31,
        ..State::default()
    };

    Member {
        id,
        name: format!("m{id}"),
        endpoint: format!("http://h{id}:2379"),
        is_listed: true,
        state: Ok(state),
        probe: Some(Ok(())),
        hash: Some(Hash { hash: 9, revision: 500, compacted: 1 }),
        scrape: Ok(Scrape {
            certificate_days: Some(300),
            clock_offset: Some(0.0),
            ..Scrape::default()
        }),
        ..Member::default()
    }
}

pub fn cluster(count: u64) -> Diagnostics {
    let members = (1..=count).map(member).collect();
    Diagnostics { members, is_listed: true, ..Diagnostics::default() }
}

/// Returns three voters and the replica m4.
pub fn cluster_with_replica() -> Diagnostics {
    let mut diagnostics = cluster(4);
    let replica = &mut diagnostics.members[3];
    replica.is_learner = true;
    replica.state.as_mut().unwrap().members = vec![api::pb::etcdserverpb::Member::default()];
    diagnostics
}

pub fn raise(diagnostics: &mut Diagnostics, alarm: &str) {
    for member in &mut diagnostics.members {
        member.state.as_mut().unwrap().errors.push(alarm.into());
    }
}

/// Sets the metrics of the member at `index`.
pub fn export(diagnostics: &mut Diagnostics, index: usize, page: &str) {
    let scrape = diagnostics.members[index].scrape.as_mut().unwrap();
    scrape.metrics = Metrics::parse(page);
    set_stalls(&mut diagnostics.members);
}

/// Sets the metrics that the member at `index` had 30 s ago.
pub fn export_earlier(diagnostics: &mut Diagnostics, index: usize, page: &str) {
    let metrics = Metrics::parse(page);
    diagnostics.members[index].baseline = Some((metrics, std::time::Duration::from_secs(30)));
}

pub fn stalled(id: u64, cause: &str) -> String {
    format!("oxetcd_member_stalled{{cause=\"{cause}\",member_id=\"{id:x}\"}} 1\n")
}

pub fn lose_leader(members: &mut [Member]) {
    for member in members {
        member.probe = None;
        if let Ok(state) = &mut member.state {
            state.leader = 0;
        }
    }
}

pub fn remedy_for(diagnostics: &Diagnostics, check: &str) -> Option<String> {
    let mut findings = diagnose(diagnostics).into_iter();
    findings.find(|finding| finding.check == check).map(|finding| finding.remedy)
}

pub fn finding_keys(diagnostics: &Diagnostics) -> Vec<(Severity, &'static str, String)> {
    diagnose(diagnostics)
        .into_iter()
        .map(|finding| (finding.severity, finding.check, finding.member))
        .collect()
}

pub fn one(
    severity: Severity,
    check: &'static str,
    member: &str,
) -> Vec<(Severity, &'static str, String)> {
    vec![(severity, check, member.to_owned())]
}
