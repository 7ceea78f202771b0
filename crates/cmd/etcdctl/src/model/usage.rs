//! Merges the members' reports from the Usage service, for `top` and the web console.

use super::{Diagnostics, Member};
use crate::session::globals::Ctl;
use api::pb::oxetcdpb::{
    ActivityResponse, LaggingWatcher, PrefixSize, SizeRequest, SlowRequest, Traffic,
};
use api::usage::ROWS_MAX;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use client::Client;
use member::activity::REQUEST_BYTES;
use serde_json::{Value, json};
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

impl Usage<'_> {
    /// Returns the report as `top -w json` and the console receive it.
    pub fn to_json(&self) -> Value {
        let traffic = |(name, rates): &(&Bytes, Rates)| {
            json!({
                "name": String::from_utf8_lossy(name),
                "key": STANDARD.encode(name),
                "requestsPerSecond": rates.requests,
                "receivedBytesPerSecond": rates.received_bytes,
                "sentBytesPerSecond": rates.sent_bytes,
            })
        };
        let watcher = |(member, watcher): &(String, &LaggingWatcher)| {
            json!({
                "member": member,
                "client": watcher.client,
                "name": String::from_utf8_lossy(&watcher.key),
                "key": STANDARD.encode(&watcher.key),
                "revisionsBehind": watcher.revisions_behind,
                "watchers": watcher.watchers,
                "isBlocked": watcher.is_blocked,
            })
        };
        let slow = |(member, call): &(String, &SlowRequest)| {
            json!({
                "member": member,
                "client": call.client,
                "method": call.method,
                "request": call.request,
                "durationMs": call.duration_ms,
                "ageMs": call.age_ms,
                "sentBytes": call.sent_bytes,
            })
        };

        json!({
            "missing": self.missing,
            "busiestClients": Value::from_iter(self.clients.iter().map(traffic)),
            "busiestPrefixes": Value::from_iter(self.prefixes.iter().map(traffic)),
            "laggingWatchers": Value::from_iter(self.watchers.iter().map(watcher)),
            "slowRequests": Value::from_iter(self.slow.iter().map(slow)),
        })
    }
}

/// Returns a prefix or a key with its sizes, as `du`, `top` and the console describe it.
pub fn size_to_json(size: &PrefixSize) -> Value {
    json!({
        "name": String::from_utf8_lossy(&size.name),
        "key": STANDARD.encode(&size.name),
        "isKey": size.is_key,
        "isCut": size.is_cut,
        "keys": size.keys,
        "bytes": size.bytes,
        "historyBytes": size.history_bytes,
    })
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

/// Returns a client for [`measure`], if space is short enough to justify a scan of all keys.
pub(super) fn history_scanner(ctl: &Ctl, diagnostics: &Diagnostics) -> Option<Client> {
    let (_, quota) = diagnostics.fullest()?;
    if !quota.is_near() && !diagnostics.alarm_types().contains("NOSPACE") {
        return None;
    }

    Some(ctl.client.with_endpoint(&scanner(&diagnostics.members)?.endpoint))
}

/// Returns the size of all keys and of their history.
pub(super) async fn measure(client: Client) -> Option<PrefixSize> {
    client.send(SizeRequest::default()).await.ok()?.total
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
