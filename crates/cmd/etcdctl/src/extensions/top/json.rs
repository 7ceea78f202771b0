//! The output of `top -w json`, which `docs/reference/json.md` describes. Unknown values are null.

use super::Sample;
use crate::findings::{self, Finding};
use crate::model::{BackupState, Diagnostics, Member, event_log, limits, usage};
use crate::session::metrics::Interval;
use api::pb::oxetcdpb::PrefixSize;
use serde_json::{Value, json};
use std::time::Duration;

/// Describes the sample `now`, with the rates since `before`.
pub fn render(now: &Sample, before: Option<&Sample>, sizes: Option<&[PrefixSize]>) -> Value {
    let diagnostics = &now.diagnostics;
    let members = &diagnostics.members;
    let problems = super::page::problems(diagnostics);
    let (availability, _) = findings::availability(diagnostics, &problems);

    let earlier = before.map_or(&[][..], |before| &before.diagnostics.members);
    let elapsed = before.map_or(Duration::ZERO, |before| now.at - before.at);
    let rows = members.iter().map(|m| member(m, m.since(earlier, elapsed).as_ref()));

    let usage = usage::merge(members).map(|merged| match merged {
        Ok(usage) => {
            let mut usage = usage.to_json();
            let largest =
                sizes.map(|sizes| Value::from_iter(sizes.iter().map(usage::size_to_json)));
            usage["largestPrefixes"] = largest.into();
            usage
        }
        Err(denied) => json!({"error": denied}),
    });
    let leader = diagnostics.leader().map(|(id, _)| diagnostics.name_of(id));
    let has_limits = members.iter().any(|member| matches!(member.limits, Some(Ok(_))));

    json!({
        "availability": availability,
        "leader": leader,
        "alarms": diagnostics.has_status().then(|| Value::from_iter(diagnostics.alarm_types())),
        "backup": backup(diagnostics),
        "leases": now.leases,
        "findings": Value::from_iter(problems.iter().map(Finding::to_json)),
        "members": Value::from_iter(rows),
        "events": Value::from_iter(event_log::merge(members).iter().map(|entry| entry.to_json())),
        "limits": has_limits.then(|| Value::from_iter(limits::merge(members).iter().map(limits::to_json))),
        "usage": usage,
    })
}

fn backup(diagnostics: &Diagnostics) -> Option<Value> {
    Some(match diagnostics.backup()? {
        BackupState::Off => json!({"state": "off"}),
        BackupState::Conflict => json!({"state": "conflict"}),
        BackupState::Missing => json!({"state": "none"}),
        BackupState::Restorable { age_s, .. } => {
            json!({"state": "restorable", "ageSeconds": age_s})
        }
    })
}

fn member(member: &Member, interval: Option<&Interval<'_>>) -> Value {
    let state = member.state.as_ref().ok();
    let rate = |method| interval?.rate(method);
    let round_trip = interval.and_then(|i| i.mean("etcd_network_peer_round_trip_time_seconds"));

    json!({
        "name": member.name,
        "id": format!("{:x}", member.id),
        "endpoint": member.endpoint,
        "role": member.role(),
        "condition": member.condition(),
        "server": member.server(),
        "revision": state.map(|state| state.revision),
        "raftIndex": state.map(|state| state.index),
        "dbSize": state.map(|state| state.size),
        "dbSizeInUse": state.map(|state| state.size_in_use),
        "dbSizeQuota": state.map(|state| state.quota),
        "watchers": member.metric("etcd_debugging_mvcc_watcher_total").map(|count| count as u64),
        "requestsPerSecond": rate(None),
        "putsPerSecond": rate(Some("Put")),
        "readsPerSecond": rate(Some("Range")),
        "failuresPerSecond": interval.and_then(Interval::failure_rate),
        "walFsyncSeconds": interval.and_then(Interval::sync_latency),
        "peerRoundTripSeconds": round_trip,
    })
}
