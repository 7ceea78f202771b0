//! The console's view of the cluster: health, load and usage.

use super::action::base64;
use super::{Console, Failure};
use crate::doctor::{self, Diagnostics, Finding, Member, State};
use crate::limits;
use crate::metrics::Interval;
use crate::usage::{self, Rates};
use api::pb::oxetcdpb::{PrefixSize, SizeRequest};
use api::usage::ROWS_MAX;
use bytes::Bytes;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a sample is reused, which limits the load that the console puts on the members.
const SAMPLE_REUSE: Duration = Duration::from_secs(1);
/// Time within which an endpoint must respond to be preferred over the others.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The highest bucket of etcd's latency histograms, in seconds. Slower requests are charted at it.
const LATENCY_MAX: f64 = 8.192;
/// Minimum timeout of a scan of all keys, which runs at a low priority.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of all members at one time.
pub struct Sample {
    at: Instant,
    members: Vec<Member>,
    overview: Value,
}

/// Samples all members. Unlike the full check, this reads no database and adds no raft entry.
pub async fn overview(console: &Console) -> Value {
    let mut last = console.sample.lock().await;
    if let Some(sample) = last.as_ref()
        && sample.at.elapsed() < SAMPLE_REUSE
    {
        return sample.overview.clone();
    }

    let (members, ()) = tokio::join!(doctor::members(&console.ctl), select_endpoints(console));
    let now = Instant::now();

    let diagnostics = diagnostics(members);
    let load = last.as_ref().map(|last| load(&diagnostics.members, last, now));
    let overview = summarize(console, &diagnostics, load);

    let sample = last.insert(Sample { at: now, members: diagnostics.members, overview });
    sample.overview.clone()
}

/// Derives the doctor's input from the members' statuses alone.
fn diagnostics(members: Vec<Member>) -> Diagnostics {
    let is_listed = members.iter().any(|member| member.is_listed);

    // The doctor takes a list of alarms as proof that the cluster has a quorum.
    let has_quorum = states(&members).any(|(_, state)| state.leader != 0);
    let alarms = has_quorum.then(|| alarms(&members).collect());

    Diagnostics { members, is_listed, alarms, unhashed: Vec::new() }
}

/// Returns the type and the member ID of each alarm in the members' statuses.
fn alarms(members: &[Member]) -> impl Iterator<Item = (String, u64)> {
    let errors = states(members).flat_map(|(_, state)| &state.errors);
    errors.filter_map(|error| doctor::parse_alarm(error))
}

/// Returns the overview as the page displays it. `load` is `None` for the first sample.
fn summarize(console: &Console, diagnostics: &Diagnostics, load: Option<Value>) -> Value {
    let members = &diagnostics.members;
    let name = |id| {
        members
            .iter()
            .find(|member| member.id == id)
            .map_or(format!("{id:x}"), Member::display_name)
    };

    let is_voter = |member: &Member| member.is_listed && !member.is_learner;
    let healthy = states(members).filter(|(member, state)| is_voter(member) && state.leader != 0);
    let committed = states(members).map(|(_, state)| state.index).max().unwrap_or(0);
    let backup_ages =
        members.iter().filter_map(|member| member.metrics()?.sum("oxetcd_backup_age_seconds"));

    json!({
        "writable": console.is_writable,
        "isStale": console.is_leaderless.load(Ordering::Relaxed),
        "id": states(members).next().map(|(_, state)| format!("{:x}", state.cluster)),
        "leader": leader(members).map(name),
        "voters": members.iter().filter(|member| is_voter(member)).count(),
        "healthyVoters": healthy.count(),
        "alarms": BTreeSet::from_iter(alarms(members).map(|(kind, _)| kind)),
        "backupAge": backup_ages.reduce(f64::min),
        "members": Vec::from_iter(members.iter().map(|member| describe(member, committed))),
        "load": load,
        "findings": findings(diagnostics),
        "usage": usage_report(members),
    })
}

/// Directs the user's actions to those of the given endpoints that have a leader, if there are any.
/// Advertised URLs are not used, because a given endpoint may be a proxy with its own namespace.
async fn select_endpoints(console: &Console) {
    let given = console.client.endpoints();
    let probes = given.iter().map(|endpoint| serves_linearizable_reads(console, endpoint));
    let ranks = futures_util::future::join_all(probes).await;

    let rank = |index: usize| ranks[index];
    let best = (0..given.len()).filter_map(rank).max();
    let selected =
        (0..given.len()).filter(|index| rank(*index) == best).map(|index| given[index].clone());

    console.client.set_endpoints(&Vec::from_iter(selected));
    console.is_leaderless.store(best == Some(false), Ordering::Relaxed);
}

/// Returns whether `endpoint` can serve linearizable reads, or `None` if it does not respond.
async fn serves_linearizable_reads(console: &Console, endpoint: &str) -> Option<bool> {
    let client = console.client.with_endpoint(endpoint).with_timeout(PROBE_TIMEOUT);
    let status = client.status().await.ok()?;

    Some(status.leader != 0 && (!status.is_learner || crate::learner::is_replica(&client).await))
}

fn states(members: &[Member]) -> impl Iterator<Item = (&Member, &State)> {
    members.iter().filter_map(|member| Some((member, member.state.as_ref().ok()?)))
}

/// Returns the ID of the leader, if any member knows of one.
fn leader(members: &[Member]) -> Option<u64> {
    // A deposed leader may not know it yet, so take the one with the highest term.
    let self_declared = states(members)
        .filter(|(member, state)| state.leader == member.id)
        .max_by_key(|(_, state)| state.term)
        .map(|(member, _)| member.id);

    // The leader may be unreachable from this machine alone.
    let reported = states(members).map(|(_, state)| state.leader).find(|id| *id != 0);
    self_declared.or(reported)
}

fn describe(member: &Member, committed: u64) -> Value {
    let state = member.state.as_ref().ok();
    json!({
        "id": format!("{:x}", member.id),
        "name": member.display_name(),
        "endpoint": member.endpoint,
        "role": member.role(),
        "server": state.map(|state| match &member.activity {
            Some(Ok(activity)) => format!("oxetcd {}", activity.version),
            _ if doctor::is_oxetcd(member) => "oxetcd".to_owned(),
            _ => format!("etcd {}", state.version),
        }),
        "hasMetrics": member.scrape.is_ok(),
        "status": state.map(|state| json!({
            "term": state.term,
            "revision": state.revision.to_string(),
            "lag": committed.saturating_sub(state.applied),
            "size": state.size,
            "sizeInUse": state.size_in_use,
            "quota": state.quota,
        })),
    })
}

/// Returns the next point of each chart.
fn load(members: &[Member], last: &Sample, now: Instant) -> Value {
    let intervals = members.iter().filter_map(|member| member.since(&last.members, now - last.at));
    let intervals: Vec<Interval<'_>> =
        intervals.filter(|interval| interval.before.is_some()).collect();

    let rate = |methods: &[&str]| {
        let rates = intervals
            .iter()
            .flat_map(|interval| methods.iter().filter_map(|method| interval.rate(Some(method))));
        rates.reduce(|a, b| a + b)
    };
    let p99 = |name| {
        intervals
            .iter()
            .filter_map(|interval| Some(interval.p99(name)?.min(LATENCY_MAX)))
            .reduce(f64::max)
    };

    json!({
        "reads": rate(&["Range", "RangeStream"]),
        "writes": rate(&["Put", "DeleteRange"]),
        "txns": rate(&["Txn"]),
        "requestP99": p99("etcd_server_request_duration_seconds"),
        "fsyncP99": p99("etcd_disk_wal_fsync_duration_seconds"),
    })
}

fn findings(diagnostics: &Diagnostics) -> Vec<Value> {
    let describe = |finding: Finding| {
        json!({
            "severity": finding.severity.name(),
            "check": finding.check,
            "member": finding.member,
            "problem": finding.problem,
            "remedy": finding.remedy,
        })
    };
    doctor::diagnose(diagnostics).into_iter().map(describe).collect()
}

/// Runs all checks of `etcdctl check doctor`.
pub async fn full_check(console: &Console) -> Value {
    let diagnostics = doctor::examine(&console.ctl).await;
    json!({"findings": findings(&diagnostics)})
}

fn usage_report(members: &[Member]) -> Option<Value> {
    let usage = match usage::merge(members)? {
        Ok(usage) => usage,
        Err(error) => return Some(json!({"error": error})),
    };

    let traffic = |(name, rates): &(&Bytes, Rates)| {
        json!({
            "name": base64(name),
            "requests": rates.requests,
            "receivedBytes": rates.received_bytes,
            "sentBytes": rates.sent_bytes,
        })
    };

    Some(json!({
        "missing": usage.missing,
        "limits": Vec::from_iter(limits::merge(members).iter().take(ROWS_MAX).map(limits::to_json)),
        "clients": Vec::from_iter(usage.clients.iter().map(traffic)),
        "prefixes": Vec::from_iter(usage.prefixes.iter().map(traffic)),
        "watchers": Vec::from_iter(usage.watchers.iter().map(|(member, watcher)| json!({
            "member": member,
            "client": watcher.client,
            "key": base64(&watcher.key),
            "revisionsBehind": watcher.revisions_behind,
            "watchers": watcher.watchers,
            "isBlocked": watcher.is_blocked,
        }))),
        "slow": Vec::from_iter(usage.slow.iter().map(|(member, slow)| json!({
            "member": member,
            "client": slow.client,
            "method": slow.method,
            "request": slow.request,
            "durationMs": slow.duration_ms,
            "ageMs": slow.age_ms,
            "sentBytes": slow.sent_bytes,
        }))),
    }))
}

/// Returns the stored bytes under `prefix`. It asks an oxetcd member, and prefers a follower.
pub async fn sizes(console: &Console, prefix: Bytes) -> Result<Value, Failure> {
    let member_client = console.sample.lock().await.as_ref().and_then(|sample| {
        let (member, _) = usage::reports(&sample.members)
            .min_by_key(|(member, _)| member.role() != "follower")?;
        Some(console.client.with_endpoint(&member.endpoint))
    });

    let timeout = console.ctl.timeout().max(SCAN_TIMEOUT);
    let client = member_client.as_ref().unwrap_or(&console.client).with_timeout(timeout);
    let sizes = client.send(SizeRequest { prefix }).await?;

    let describe = |size: &PrefixSize| {
        json!({
            "name": base64(&size.name),
            "keys": size.keys,
            "bytes": size.bytes,
            "historyBytes": size.history_bytes,
        })
    };

    let children = Vec::from_iter(sizes.children.iter().map(describe));
    Ok(json!({"total": sizes.total.as_ref().map(describe), "children": children}))
}
