//! The output of `top -w json`, which `docs/reference/json.md` describes. Unknown values are null.

use super::Sample;
use crate::doctor::{self, BackupState, Diagnostics, Finding, Member, event_log};
use crate::limits;
use crate::metrics::Interval;
use crate::usage::{self, Rates, Usage};
use api::pb::oxetcdpb::{LaggingWatcher, PrefixSize, SlowRequest};
use bytes::Bytes;
use serde_json::{Value, json};
use std::time::Duration;

/// Describes the sample `now`, with the rates since `before`.
pub fn render(now: &Sample, before: Option<&Sample>, sizes: Option<&[PrefixSize]>) -> Value {
    let diagnostics = &now.diagnostics;
    let members = &diagnostics.members;
    let problems = super::page::problems(diagnostics);
    let (availability, _) = doctor::availability(diagnostics, &problems);

    let earlier = before.map_or(&[][..], |before| &before.diagnostics.members);
    let elapsed = before.map_or(Duration::ZERO, |before| now.at - before.at);
    let rows = members.iter().map(|m| member(m, m.since(earlier, elapsed).as_ref()));

    let usage = usage::merge(members).map(|merged| match merged {
        Ok(usage) => describe_usage(&usage, sizes),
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
        "findings": Value::from_iter(problems.iter().map(finding)),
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

fn finding(finding: &Finding) -> Value {
    json!({
        "severity": finding.severity.name(),
        "check": finding.check,
        "member": finding.member,
        "problem": finding.problem,
        "remedy": finding.remedy,
        "commands": finding.commands(),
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

fn describe_usage(usage: &Usage<'_>, sizes: Option<&[PrefixSize]>) -> Value {
    let traffic = |(name, rates): &(&Bytes, Rates)| {
        json!({
            "name": String::from_utf8_lossy(name),
            "requestsPerSecond": rates.requests,
            "receivedBytesPerSecond": rates.received_bytes,
            "sentBytesPerSecond": rates.sent_bytes,
        })
    };
    let size = |size: &PrefixSize| {
        json!({
            "name": String::from_utf8_lossy(&size.name),
            "keys": size.keys,
            "bytes": size.bytes,
            "historyBytes": size.history_bytes,
            "isCut": size.is_cut,
        })
    };
    let watcher = |(member, watcher): &(String, &LaggingWatcher)| {
        json!({
            "member": member,
            "client": watcher.client,
            "name": String::from_utf8_lossy(&watcher.key),
            "revisionsBehind": watcher.revisions_behind,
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
        })
    };

    json!({
        "missing": usage.missing,
        "busiestClients": Value::from_iter(usage.clients.iter().map(traffic)),
        "busiestPrefixes": Value::from_iter(usage.prefixes.iter().map(traffic)),
        "largestPrefixes": sizes.map(|sizes| Value::from_iter(sizes.iter().map(size))),
        "laggingWatchers": Value::from_iter(usage.watchers.iter().map(watcher)),
        "slowRequests": Value::from_iter(usage.slow.iter().map(slow)),
    })
}
