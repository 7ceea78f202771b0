//! Merges the members' reports from the Usage service, for `top` and the web console.

use crate::doctor::Member;
use api::pb::oxetcdpb::{ActivityResponse, LaggingWatcher, SlowRequest, Traffic};
use api::usage::ROWS_MAX;
use bytes::Bytes;
use member::activity::REQUEST_BYTES;
use std::collections::BTreeMap;

/// The traffic of a client or prefix, per second.
#[derive(Debug, Default)]
pub struct Rates {
    pub requests: f64,
    pub received_bytes: f64,
    pub sent_bytes: f64,
}

/// The usage of a whole cluster. Watchers and slow requests come with their member's name.
#[derive(Debug)]
pub struct Usage<'a> {
    /// The names of the members that sent no report.
    pub missing: Vec<String>,
    pub clients: Vec<(&'a Bytes, Rates)>,
    pub prefixes: Vec<(&'a Bytes, Rates)>,
    pub watchers: Vec<(String, &'a LaggingWatcher)>,
    pub slow: Vec<(String, &'a SlowRequest)>,
}

/// Returns the members that sent a report.
pub fn reports(members: &[Member]) -> impl Iterator<Item = (&Member, &ActivityResponse)> {
    members.iter().filter_map(|member| Some((member, member.activity.as_ref()?.as_ref().ok()?)))
}

/// Returns the member to ask for sizes, which it finds by a scan. A follower is preferred.
pub fn scanner(members: &[Member]) -> Option<&Member> {
    let reachable = reports(members).map(|(member, _)| member).filter(|member| member.is_direct());
    reachable.min_by_key(|member| member.role() != "follower")
}

/// Returns `None` if no member has the service, and an error if all of those denied access.
pub fn merge(members: &[Member]) -> Option<Result<Usage<'_>, String>> {
    if reports(members).next().is_none() {
        let denied = members.iter().find_map(|member| member.activity.clone()?.err())?;
        return Some(Err(format!("usage reports need the root role ({denied})")));
    }

    let missing = members.iter().filter(|member| !matches!(member.activity, Some(Ok(_))));
    Some(Ok(Usage {
        missing: missing.map(Member::display_name).collect(),
        clients: busiest(members, |report| &report.clients),
        prefixes: busiest(members, |report| &report.prefixes),
        watchers: sorted(
            members,
            |report| &report.lagging_watchers,
            |watcher| std::cmp::Reverse(watcher.revisions_behind),
        ),
        slow: sorted(members, |report| &report.slow_requests, |slow| slow.age_ms),
    }))
}

fn busiest(members: &[Member], rows: fn(&ActivityResponse) -> &[Traffic]) -> Vec<(&Bytes, Rates)> {
    let mut sums = BTreeMap::<&Bytes, Rates>::new();
    for (_, report) in reports(members) {
        let per_second = |count: u64| count as f64 * 1000.0 / report.window_ms.max(1) as f64;
        for row in rows(report) {
            let sum = sums.entry(&row.name).or_default();
            sum.requests += per_second(row.requests);
            sum.received_bytes += per_second(row.received_bytes);
            sum.sent_bytes += per_second(row.sent_bytes);
        }
    }

    let weight = |r: &Rates| r.requests * REQUEST_BYTES as f64 + r.received_bytes + r.sent_bytes;
    let mut all = Vec::from_iter(sums);
    all.sort_by(|(_, a), (_, b)| weight(b).total_cmp(&weight(a)));
    all.truncate(ROWS_MAX);
    all
}

fn sorted<T, K: Ord>(
    members: &[Member],
    rows: fn(&ActivityResponse) -> &[T],
    key: fn(&T) -> K,
) -> Vec<(String, &T)> {
    let mut all: Vec<_> = reports(members)
        .flat_map(|(member, report)| rows(report).iter().map(|row| (member.display_name(), row)))
        .collect();

    all.sort_by_key(|(_, row)| key(row));
    all.truncate(ROWS_MAX);
    all
}
