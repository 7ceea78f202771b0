//! The console's view of the cluster: health, load and usage.

use super::{Console, Failure};
use crate::findings::{self, Finding};
use crate::model::clients::Clients;
use crate::model::{BackupState, Diagnostics, LastKnown, Member, Sampler};
use crate::model::{event_log, limits, states, usage};
use crate::session::metrics::Interval;
use crate::session::{learner, web};
use api::pb::oxetcdpb::{LimitsRequest, SizeRequest};
use api::usage::ROWS_MAX;
use bytes::Bytes;
use client::Address;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a sample is reused, which limits the load that the console puts on the members.
const SAMPLE_REUSE: Duration = Duration::from_secs(1);
/// Time within which an endpoint must respond to be preferred over the others.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum timeout of a scan of all keys, which runs at a low priority.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of all members at one time.
struct Sample {
    at: Instant,
    members: Vec<Member>,
    overview: Value,
}

/// What the console remembers of the cluster.
#[derive(Default)]
pub struct Monitor {
    sampler: Sampler,
    last: Option<Sample>,
    /// Whether a given endpoint has proved to be an oxetcd member or an advertised URL. Otherwise
    /// it may be a proxy with a namespace, whose keys differ from those at the advertised URLs.
    is_given_a_member: bool,
    /// Whether a given endpoint has ever been another server than those at the advertised URLs. Two
    /// servers with default flags have equal IDs, and both advertise `localhost`.
    has_seen_other_server: bool,
}

/// Samples all members. Unlike the full check, this compares no hashes.
pub async fn overview(console: &Console) -> Value {
    let mut monitor = console.monitor.lock().await;
    if let Some(sample) = &monitor.last
        && sample.at.elapsed() < SAMPLE_REUSE
    {
        // The page adds this to the ages of events and outages.
        let mut overview = sample.overview.clone();
        overview["sampleAgeMs"] = json!(sample.at.elapsed().as_millis() as u64);
        return overview;
    }

    let given = console.client.endpoints();
    let probes =
        join_all(given.iter().map(|endpoint| serves_linearizable_reads(console, endpoint)));
    let (diagnostics, mut ranks) = tokio::join!(monitor.sampler.sample(&console.ctl), probes);
    let now = Instant::now();

    if !monitor.is_given_a_member {
        monitor.is_given_a_member = is_given_a_member(console, &diagnostics).await;
    }
    let is_other_server = |member: &Member| !member.is_listed && member.state.is_ok();
    monitor.has_seen_other_server |=
        diagnostics.is_listed && diagnostics.members.iter().any(is_other_server);

    // Rank a failing member like one without a leader, although its status may name one.
    for (endpoint, rank) in given.iter().zip(&mut ranks) {
        let mut failing = diagnostics.members.iter().filter(|member| member.is_failing());
        if failing.any(|member| Address::parse(&member.endpoint) == Address::parse(endpoint)) {
            *rank = rank.and(Some(false));
        }
    }

    let may_fail_over = monitor.is_given_a_member && !monitor.has_seen_other_server;
    let fallbacks = if may_fail_over { &diagnostics.members[..] } else { &[] };
    select_endpoints(console, &ranks, fallbacks);

    let load = monitor.last.as_ref().map(|last| load(&diagnostics.members, last, now));
    let last_known = monitor.sampler.last_known(&diagnostics);
    let overview = summarize(console, &diagnostics, last_known.as_ref(), load);

    let sample = monitor.last.insert(Sample { at: now, members: diagnostics.members, overview });
    sample.overview.clone()
}

/// See [`Monitor::is_given_a_member`].
async fn is_given_a_member(console: &Console, diagnostics: &Diagnostics) -> bool {
    let given = Vec::from_iter(console.client.endpoints().iter().map(|url| Address::parse(url)));
    let mut advertised = diagnostics.members.iter().filter(|member| member.is_advertised);
    if advertised.any(|member| given.contains(&Address::parse(&member.endpoint))) {
        return true;
    }

    // Entries without peer URLs are proxies, each of which may have a namespace.
    if diagnostics.members.iter().any(|member| member.is_listed && member.peer_urls.is_empty()) {
        return false;
    }

    // Go's proxy lacks the Usage service, and oxetcd's forwards it only if it has no namespace.
    let response = console.client.with_timeout(PROBE_TIMEOUT).send(LimitsRequest {}).await;
    response.is_ok() || response.is_err_and(|e| e.is(&api::Error::PermissionDenied))
}

/// Returns the overview as the page displays it. `load` is `None` for the first sample.
fn summarize(
    console: &Console,
    live: &Diagnostics,
    last_known: Option<&LastKnown>,
    load: Option<Value>,
) -> Value {
    let diagnostics = last_known.map_or(live, |last| &last.diagnostics);
    let members = &diagnostics.members;
    let committed = states(diagnostics).map(|(_, state)| state.index).max().unwrap_or(0);

    let quota = diagnostics.fullest().map(
        |(_, quota)| json!({"used": quota.used, "max": quota.max, "percent": quota.percent()}),
    );
    let backup = diagnostics.backup().map(|state| match state {
        BackupState::Off => json!({"state": "off"}),
        BackupState::Conflict => json!({"state": "conflict"}),
        BackupState::Missing => json!({"state": "missing"}),
        BackupState::Restorable { age_s, .. } => json!({"state": "restorable", "age": age_s}),
    });

    let findings = findings::diagnose(live);
    let (text, severity) = findings::availability(live, &findings);
    let tone = severity.map_or("good", findings::Severity::name);

    json!({
        "availability": {"text": text, "tone": tone},
        "lastKnown": last_known.map(|last| json!({"ageMs": last.age.as_millis() as u64})),
        "sampleAgeMs": 0,
        "writable": console.is_writable,
        "isStale": console.is_leaderless.load(Ordering::Relaxed),
        "id": states(diagnostics).next().map(|(_, state)| format!("{:x}", state.cluster)),
        "leader": diagnostics.leader().map(|(id, _)| diagnostics.name_of(id)),
        "voters": diagnostics.voter_count(),
        "healthyVoters": diagnostics.healthy_voter_count(),
        "alarms": diagnostics.alarm_types(),
        "quota": quota,
        "backup": backup,
        "members": Vec::from_iter(members.iter().map(|member| describe(member, committed))),
        "load": load,
        "findings": describe_findings(&findings),
        "events": Vec::from_iter(event_log::merge(members).iter().map(event_log::Entry::to_json)),
        "usage": usage_report(members),
        "clients": Clients::of(members).to_json(),
    })
}

/// Directs the user's actions to the best of the given endpoints, or to those of `fallbacks` that
/// are better. `ranks` has the result of [`serves_linearizable_reads`] for each given endpoint.
fn select_endpoints(console: &Console, ranks: &[Option<bool>], fallbacks: &[Member]) {
    let given = console.client.endpoints();
    let mut candidates = Vec::from_iter(given.iter().zip(ranks.iter().copied()));
    let best_given = ranks.iter().copied().max().flatten();

    for member in fallbacks.iter().filter(|member| member.is_listed && member.is_direct()) {
        let rank = Some(member.claims_to_serve() && !member.is_failing());

        // All connections of a client use the transport of its first endpoint.
        let context = &console.ctl.context;
        let uses_tls = web::uses_tls(&context.config, &member.endpoint);
        if rank > best_given && uses_tls == context.uses_tls() {
            candidates.push((&member.endpoint, rank));
        }
    }

    let best = candidates.iter().filter_map(|(_, rank)| *rank).max();
    candidates.retain(|(_, rank)| *rank == best);

    let endpoints = Vec::from_iter(candidates.into_iter().map(|(endpoint, _)| endpoint.clone()));
    // If there is no candidate, the previous endpoints remain.
    let _ = console.client.set_endpoints(&endpoints);
    console.is_leaderless.store(best == Some(false), Ordering::Relaxed);
}

/// Returns whether `endpoint` can serve linearizable reads, or `None` if it does not respond.
async fn serves_linearizable_reads(console: &Console, endpoint: &str) -> Option<bool> {
    let client = console.client.with_endpoint(endpoint).with_timeout(PROBE_TIMEOUT);
    let status = client.status().await.ok()?;

    Some(status.leader != 0 && (!status.is_learner || learner::is_replica(&client).await))
}

fn describe(member: &Member, committed: u64) -> Value {
    let state = member.state.as_ref().ok();
    json!({
        "id": format!("{:x}", member.id),
        "name": member.display_name(),
        "endpoint": member.endpoint,
        "role": member.role(),
        "condition": member.condition(),
        "isStalled": member.stall.is_some(),
        "downMs": member.outage().map(|outage| outage.duration_ms),
        "isDownLonger": member.outage().is_some_and(|outage| outage.is_lower_bound),
        "isRelayed": member.direct_error.is_some(),
        "server": member.server(),
        "hasMetrics": member.scrape.is_ok(),
        "status": state.map(|state| json!({
            "term": state.term,
            "revision": state.revision.to_string(),
            "lag": committed.saturating_sub(state.applied),
            "size": state.size,
            "sizeInUse": state.size_in_use,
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
    let request_latencies =
        intervals.iter().filter_map(|i| i.mean("etcd_server_request_duration_seconds"));

    json!({
        "reads": rate(&["Range", "RangeStream"]),
        "writes": rate(&["Put", "DeleteRange"]),
        "txns": rate(&["Txn"]),
        "failed": intervals.iter().filter_map(Interval::failure_rate).reduce(|a, b| a + b),
        "requestLatency": request_latencies.reduce(f64::max),
        "syncLatency": intervals.iter().filter_map(Interval::sync_latency).reduce(f64::max),
    })
}

fn describe_findings(findings: &[Finding]) -> Vec<Value> {
    findings::once_each(findings).iter().map(Finding::to_json).collect()
}

/// Runs all checks of `etcdctl check doctor` on the members that the overview shows.
pub async fn full_check(console: &Console) -> Value {
    // The check works on a copy, because samples must continue while it reads the databases.
    let roster = console.monitor.lock().await.sampler.roster();
    let diagnostics = roster.examine(&console.ctl).await;
    describe_check(&diagnostics)
}

fn describe_check(diagnostics: &Diagnostics) -> Value {
    let names = |members: &[&Member]| Vec::from_iter(members.iter().map(|m| m.display_name()));
    let groups = diagnostics.comparable_groups().unwrap_or_default().into_values();
    let groups = groups.map(|group| Vec::from_iter(group.into_iter().map(|(member, _)| member)));
    let unhashed = Vec::from_iter(diagnostics.current().filter(|member| member.hash.is_none()));

    json!({
        "findings": describe_findings(&findings::diagnose(diagnostics)),
        "hasStatus": diagnostics.has_status(),
        "groups": Vec::from_iter(groups.map(|group| names(&group))),
        "unhashed": names(&unhashed),
    })
}

fn usage_report(members: &[Member]) -> Option<Value> {
    let mut report = match usage::merge(members)? {
        Ok(usage) => usage.to_json(),
        Err(error) => return Some(json!({"error": error})),
    };

    report["limits"] = limits::merge(members).iter().take(ROWS_MAX).map(limits::to_json).collect();
    Some(report)
}

/// Returns the stored bytes under `prefix`. It asks an oxetcd member, and prefers a follower.
pub async fn sizes(console: &Console, prefix: Bytes) -> Result<Value, Failure> {
    let member_client = console.monitor.lock().await.last.as_ref().and_then(|sample| {
        Some(console.client.with_endpoint(&usage::scanner(&sample.members)?.endpoint))
    });

    let timeout = console.ctl.timeout().max(SCAN_TIMEOUT);
    let client = member_client.as_ref().unwrap_or(&console.client).with_timeout(timeout);
    let sizes = client.send(SizeRequest { prefix, depth: 1 }).await?;

    let children = Vec::from_iter(sizes.children.iter().map(usage::size_to_json));
    Ok(json!({"total": sizes.total.as_ref().map(usage::size_to_json), "children": children}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Hash, State};

    #[test]
    fn members_at_different_compact_revisions_are_not_compared() {
        let member = |(id, compacted): (u64, Option<i64>)| Member {
            id,
            name: format!("m{id}"),
            state: Ok(State::default()),
            hash: compacted.map(|compacted| Hash { compacted, ..Default::default() }),
            ..Member::default()
        };
        let members = (1..).zip([Some(5), Some(7), Some(5), None]).map(member).collect();

        let check = describe_check(&Diagnostics { members, ..Diagnostics::default() });
        assert_eq!(check["groups"], json!([["m1", "m3"], ["m2"]]));
        assert_eq!(check["unhashed"], json!(["m4"]));
    }

    #[test]
    fn nothing_is_compared_if_the_members_belong_to_several_clusters() {
        let member = |(id, cluster)| Member {
            id,
            state: Ok(State { cluster, ..State::default() }),
            hash: Some(Hash::default()),
            ..Member::default()
        };
        let members = [(1, 7), (2, 7), (3, 8)].map(member).into();

        let check = describe_check(&Diagnostics { members, ..Diagnostics::default() });
        assert_eq!(check["groups"], json!([]));
    }
}
