//! Collects the data for `check doctor`. Each round queries all endpoints concurrently and gets a
//! share of the timeout.

use super::{Diagnostics, Hash, Member, Scrape, State};
use crate::globals::Ctl;
use crate::hints::{self, HintContext};
use crate::metrics::Metrics;
use crate::web;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::{ActivityRequest, LimitsRequest};
use client::{Address, Client};
use std::time::{Duration, Instant, SystemTime};

/// Number of Status calls used to measure a member's latency.
const ROUND_TRIPS: usize = 3;
/// Minimum number of samples for a histogram's p99 to be meaningful.
const OBSERVATIONS_MIN: f64 = 20.0;
/// Maximum number of endpoints to query. A cluster normally has at most seven members, with one or
/// two addresses each.
const ENDPOINTS_MAX: usize = 64;
/// Slowest `HashKV` rate that the default timeout allows for, in bytes of database per second. It
/// corresponds to a throttled member on a slow disk.
const HASH_BYTES_PER_SECOND: u64 = 2_000_000;
/// Message for a client URL that reaches a different member, in the `cause; remedy` format of
/// hints.
const WRONG_MEMBER_HINT: &str = "this member's advertised client URL leads to another member; set \
                                 a distinct --advertise-client-urls on each member, and until then \
                                 pass all addresses: --endpoints=HOST1:2379,HOST2:2379";

/// Message for a client URL that reaches a server whose cluster does not have the expected member.
const OTHER_CLUSTER_HINT: &str = "the server at this member's client URL belongs to another \
                                  cluster, or has just replaced the member; run the check again, \
                                  and compare the data of both before you empty any data directory";

/// Collects the status, metrics, alarms and hashes of all members.
pub async fn examine(ctl: &Ctl) -> Diagnostics {
    let started = Instant::now();
    let share = ctl.timeout() / 10;

    let members = members(ctl).await;
    let is_listed = members.iter().any(|member| member.is_listed);
    let mut diagnostics = Diagnostics { members, is_listed, ..Diagnostics::default() };

    // Listing alarms goes through consensus, so only a member with a leader can do it.
    let with_leader = diagnostics
        .members
        .iter()
        .filter(|m| !m.is_learner || m.is_replica())
        .filter(|m| m.state.as_ref().is_ok_and(|state| state.leader != 0));
    let client = with_leader
        .min_by_key(|m| (!m.is_listed, m.is_learner))
        .map(|m| ctl.client.with_endpoint(&m.endpoint).with_timeout(share * 2));
    let alarms = async { active_alarms(&client?).await };

    let left = ctl.timeout().saturating_sub(started.elapsed()).max(share);
    let hashes = fetch_hashes(ctl, &mut diagnostics, left);
    let (alarms, ()) = tokio::join!(alarms, hashes);
    diagnostics.alarms = alarms;
    diagnostics
}

/// Returns the status and metrics of every cluster member and of any other endpoint that the user
/// gave. Does not fetch alarms or hashes.
pub async fn members(ctl: &Ctl) -> Vec<Member> {
    let started = Instant::now();
    let share = ctl.timeout() / 10;
    let given = newest_given_list(ctl, share).await;
    let members = query_all(ctl, given.as_deref(), share).await;

    // The endpoints that the user gave may all have a stale member list. If one of the members just
    // queried has a newer list, query again with that list.
    let servers =
        members.iter().filter_map(|member| Some((member.id, member.state.as_ref().ok()?)));
    if let Some(newest) = newest_list(servers)
        && Some(&newest) != given.as_ref()
    {
        let left = ctl.timeout().saturating_sub(started.elapsed());
        return query_all(ctl, Some(&newest), share.min(left / 5)).await;
    }

    members
}

/// Returns the newest member list that any of the given endpoints has.
async fn newest_given_list(ctl: &Ctl, share: Duration) -> Option<Vec<pb::Member>> {
    let mut tasks = tokio::task::JoinSet::new();
    let endpoints = ctl.client.endpoints().iter().take(ENDPOINTS_MAX).cloned();
    for (position, endpoint) in endpoints.enumerate() {
        let client = ctl.client.with_endpoint(&endpoint).with_timeout(share * 3);
        let context = ctl.context.clone();
        tasks.spawn(async move {
            let response = run_until_endpoints_fail(&context, &[endpoint], status(&client)).await;
            (position, response.flatten())
        });
    }

    let mut responses = tasks.join_all().await;
    responses.sort_by_key(|(position, _)| *position);

    let servers = responses.iter().filter_map(|(_, response)| {
        let (id, _, state) = response.as_ref()?;
        Some((*id, state))
    });
    newest_list(servers)
}

/// Returns the member list of the most up-to-date server. Servers are ranked by having a leader,
/// then by appearing in their own list, then by applied index. The earliest in `servers` wins a
/// tie.
fn newest_list<'a>(servers: impl Iterator<Item = (u64, &'a State)>) -> Option<Vec<pb::Member>> {
    let rank = |(id, state): &(u64, &State)| {
        let has_leader = state.leader != 0;
        let lists_itself = state.members.iter().any(|member| member.id == *id);
        std::cmp::Reverse((has_leader, lists_itself, state.applied))
    };

    servers
        .filter(|(_, state)| !state.members.is_empty())
        .min_by_key(rank)
        .map(|(_, state)| state.members.clone())
}

async fn active_alarms(client: &Client) -> Option<Vec<(String, u64)>> {
    let response = client.send(pb::AlarmRequest::default()).await.ok()?;
    let alarms = response
        .alarms
        .iter()
        .map(|alarm| (alarm.alarm().as_str_name().to_owned(), alarm.member_id));
    Some(alarms.collect())
}

/// Returns the endpoints to query: each member's first client URL, followed by any other endpoints
/// that the user gave.
fn plan(listed: Option<&[pb::Member]>, given: &[String]) -> Vec<Member> {
    let mut all: Vec<Member> = Vec::new();
    for member in listed.unwrap_or_default() {
        all.push(Member {
            id: member.id,
            name: member.name.clone(),
            endpoint: member.client_ur_ls.first().cloned().unwrap_or_default(),
            is_listed: true,
            is_learner: member.is_learner,
            ..Member::default()
        });
    }

    let known: Vec<String> = listed
        .unwrap_or_default()
        .iter()
        .flat_map(|member| &member.client_ur_ls)
        .map(|url| authority(url))
        .collect();
    for endpoint in given.iter().filter(|endpoint| !known.contains(&authority(endpoint))) {
        all.push(Member { endpoint: endpoint.clone(), ..Member::default() });
    }

    all.truncate(ENDPOINTS_MAX);
    all
}

fn authority(endpoint: &str) -> String {
    Address::parse(endpoint).authority().to_owned()
}

/// Queries all listed members and user-given endpoints concurrently. `share` is a fraction of the
/// command timeout: each query may take `3 * share`, and diagnosing its failure another
/// `2 * share`.
async fn query_all(ctl: &Ctl, listed: Option<&[pb::Member]>, share: Duration) -> Vec<Member> {
    let mut tasks = tokio::task::JoinSet::new();
    for (position, member) in plan(listed, ctl.client.endpoints()).into_iter().enumerate() {
        let client = ctl.client.with_endpoint(&member.endpoint).with_timeout(share * 3);
        let context = ctl.context.clone();
        tasks.spawn(async move {
            let member = query_member(member, &client, &context, share).await;
            (position, member)
        });
    }

    let mut responses = tasks.join_all().await;
    responses.sort_by_key(|(position, _)| *position);
    merged(responses.into_iter().map(|(_, member)| member))
}

/// Merges the responses so that each server appears once. Endpoints that report the same member ID
/// count as addresses of one server, unless they are provably different processes.
fn merged(responses: impl Iterator<Item = Member>) -> Vec<Member> {
    let mut members: Vec<Member> = Vec::new();
    for member in responses {
        let is_same_server = |other: &&mut Member| {
            member.id != 0 && other.id == member.id && !are_distinct(other, &member)
        };
        match members.iter_mut().find(is_same_server) {
            // The member's advertised client URL is unreachable from this host, so use the response
            // from the endpoint that the user gave for it.
            Some(existing) if existing.state.is_err() && member.state.is_ok() => {
                *existing = Member {
                    name: existing.name.clone(),
                    is_listed: true,
                    is_learner: existing.is_learner,
                    ..member
                };
            }
            Some(_) => {}
            None => members.push(member),
        }
    }
    members
}

/// Returns whether two endpoints that report the same member ID are different processes.
///
/// Members that were restored from one snapshot with the same flags have equal IDs, revisions and
/// hashes. They differ in the name and client URLs that each has published, or else in their start
/// time.
fn are_distinct(a: &Member, b: &Member) -> bool {
    fn differ<T: PartialEq>(a: Option<T>, b: Option<T>) -> bool {
        a.zip(b).is_some_and(|(a, b)| a != b)
    }

    let cluster = |m: &Member| m.state.as_ref().ok().map(|state| state.cluster);
    let record =
        |m: &Member| m.state.as_ref().ok()?.members.iter().find(|own| own.id == m.id).cloned();
    let started = |m: &Member| {
        if m.state.is_err() {
            return None;
        }

        // Use the start time only if the metrics carry this member's ID, because a load balancer
        // may have routed `/metrics` to another member.
        let metrics = m.metrics()?;
        if metrics.label("etcd_server_id", "server_id")? != format!("{:x}", m.id) {
            return None;
        }
        metrics.sum("process_start_time_seconds")
    };

    differ(cluster(a), cluster(b)) || differ(record(a), record(b)) || differ(started(a), started(b))
}

async fn query_member(
    member: Member,
    client: &Client,
    context: &HintContext,
    share: Duration,
) -> Member {
    if member.endpoint.is_empty() {
        return Member {
            state: Err("member has never started and has no client URL".into()),
            ..member
        };
    }

    // Fetch the status and the metrics concurrently.
    let timeout = share * 3;
    let endpoint = [member.endpoint.clone()];
    let page = tokio::time::timeout(timeout, metrics(&member.endpoint, context));
    let request = run_until_endpoints_fail(context, &endpoint, status(client));
    let (response, page) = tokio::join!(request, page);

    let scrape = page.unwrap_or_else(|_| {
        Err(format!("no response within {}", gocompat::format_duration(timeout)))
    });

    // Without a status, find out why the member did not respond.
    let Some(response) = response.flatten() else {
        let explained =
            tokio::time::timeout(share * 2, hints::explain(context, &member.endpoint)).await;
        let reason =
            explained.unwrap_or_else(|_| "request timed out; check the etcd process".into());
        return Member { state: Err(reason), scrape, ..member };
    };

    let mut member = with_status(member, response, scrape);
    if member.state.is_err() {
        return member;
    }

    // Fetch the reports that only oxetcd serves.
    let client = client.with_timeout(share * 2);
    let (activity, limits) =
        tokio::join!(client.send(ActivityRequest {}), client.send(LimitsRequest {}));

    member.limits = match limits {
        Err(client::Error::Rpc { code: client::Code::Unimplemented, .. }) => None,
        limits => Some(limits.map_err(|e| e.to_string())),
    };
    member.activity = match activity {
        Ok(activity) => Some(Ok(activity)),
        Err(e) if e.is(&api::Error::PermissionDenied) => Some(Err(e.to_string())),
        Err(_) => None,
    };

    // A refusal of this extension is not a failure of the endpoint.
    context.config.failures.clear(&endpoint);
    member
}

/// Adds a Status response to `member`. Records an error if a different member responded, as happens
/// when all members advertise `http://localhost:2379`.
fn with_status(
    member: Member,
    (id, is_learner, state): (u64, bool, State),
    scrape: Result<Scrape, String>,
) -> Member {
    if member.id != 0 && member.id != id {
        let is_other_cluster =
            !state.members.is_empty() && state.members.iter().all(|listed| listed.id != member.id);
        let hint = if is_other_cluster { OTHER_CLUSTER_HINT } else { WRONG_MEMBER_HINT };
        return Member { state: Err(hint.into()), ..member };
    }

    Member { id, is_learner, state: Ok(state), scrape, ..member }
}

/// Runs `request`, but returns `None` as soon as all `endpoints` have failed instead of letting the
/// client retry until its deadline. A rejected token does not count as a failure if the client can
/// log in again.
async fn run_until_endpoints_fail<T>(
    context: &HintContext,
    endpoints: &[String],
    request: impl Future<Output = T>,
) -> Option<T> {
    const POLL_INTERVAL: Duration = Duration::from_millis(20);

    let failures = &context.config.failures;
    failures.clear(endpoints);

    let failed = async {
        loop {
            let mut known = failures.list();
            if context.config.user.is_some() {
                known.retain(|failure| !failure.cause.is_stale_login());
            }

            let has_failed =
                |endpoint: &String| known.iter().any(|failure| failure.endpoint == *endpoint);
            if endpoints.iter().all(has_failed) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    tokio::select! {
        response = request => Some(response),
        () = failed => None,
    }
}

/// Returns the member's ID, whether it is a learner, and its state.
async fn status(client: &Client) -> Option<(u64, bool, State)> {
    let mut last = client.send(pb::StatusRequest {}).await.ok()?;
    let applied_before = last.raft_applied_index;
    let revision_before = last.header.unwrap_or_default().revision;

    let mut round_trip = Duration::MAX;
    for _ in 0..ROUND_TRIPS {
        let start = Instant::now();
        last = client.send(pb::StatusRequest {}).await.ok()?;
        round_trip = round_trip.min(start.elapsed());
    }

    // Learners other than replicas reject MemberList.
    let response = client.send(pb::MemberListRequest { linearizable: false }).await;
    let mut members = response.unwrap_or_default().members;
    members.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));

    let header = last.header.unwrap_or_default();
    let downgrade = last.downgrade_info.filter(|info| info.enabled).map(|info| info.target_version);
    let state = State {
        cluster: header.cluster_id,
        version: last.version,
        storage_version: last.storage_version,
        leader: last.leader,
        term: last.raft_term,
        index: last.raft_index,
        applied: last.raft_applied_index,
        revision: header.revision,
        is_idle: (applied_before, revision_before) == (last.raft_index, header.revision),
        size: last.db_size,
        size_in_use: last.db_size_in_use,
        quota: last.db_size_quota,
        errors: last.errors,
        downgrade,
        members,
        round_trip,
    };
    Some((header.member_id, last.is_learner, state))
}

async fn metrics(endpoint: &str, context: &HintContext) -> Result<Scrape, String> {
    let tls_settings = web::tls_for_endpoint(&context.config, endpoint);
    let before = SystemTime::now();
    let page = web::fetch(endpoint, tls_settings, "/metrics").await?;
    let after = SystemTime::now();

    let mut scrape = Scrape {
        clock_offset: page.date.map(|date| offset(date, before, after)),
        certificate_days: page.cert.as_ref().map(|cert| days_to(cert.not_after)),
        ..Scrape::default()
    };
    if page.status != 200 {
        return Err(format!("HTTP status {}", page.status));
    }

    let metrics = Metrics::parse(&page.body);
    let p99 = |name: &str| {
        let histogram = metrics.histogram(name);
        if histogram.count() >= OBSERVATIONS_MIN { histogram.quantile(0.99) } else { None }
    };

    scrape.wal_fsync = p99("etcd_disk_wal_fsync_duration_seconds");
    scrape.backend_commit = p99("etcd_disk_backend_commit_duration_seconds");
    scrape.peer_round_trip = p99("etcd_network_peer_round_trip_time_seconds");
    scrape.cluster_version = metrics.label("etcd_cluster_version", "cluster_version");
    scrape.metrics = metrics;
    Ok(scrape)
}

/// Returns the smallest clock offset, in seconds, that explains a `Date` header received between
/// `before` and `after`. Returns 0 if the clocks may agree.
fn offset(date: SystemTime, before: SystemTime, after: SystemTime) -> f64 {
    let seconds = |later: SystemTime, earlier: SystemTime| {
        later.duration_since(earlier).map_or(0.0, |d| d.as_secs_f64())
    };

    // At some local time in [before, after], the server's clock was in [date, date + 1 s).
    let ahead = seconds(date, after);
    let behind = seconds(before, date + Duration::from_secs(1));
    if behind > 0.0 { -behind } else { ahead }
}

fn days_to(end: SystemTime) -> i64 {
    const DAY_S: u64 = 86_400;
    let days = |d: Duration| i64::try_from(d.as_secs() / DAY_S).unwrap_or(i64::MAX);
    match end.duration_since(SystemTime::now()) {
        Ok(left) => days(left),
        Err(past) => -1 - days(past.duration()),
    }
}

/// Returns how long to wait for the hash of a database of `size` bytes, when `left` remains of the
/// command's timeout.
///
/// Hashing reads the whole database, so the default timeout grows with it. A timeout that the user
/// set is kept.
fn hash_timeout(left: Duration, is_timeout_given: bool, size: i64) -> Duration {
    let extra =
        if is_timeout_given { 0 } else { u64::try_from(size).unwrap_or(0) / HASH_BYTES_PER_SECOND };
    left.saturating_add(Duration::from_secs(extra))
}

/// Fetches the hash of every voter that responds, at the newest revision that all of them have.
async fn fetch_hashes(ctl: &Ctl, diagnostics: &mut Diagnostics, left: Duration) {
    let voters = diagnostics
        .members
        .iter()
        .enumerate()
        .filter(|(_, m)| !m.is_learner && (m.is_listed || !diagnostics.is_listed));
    let voters: Vec<(usize, &State)> =
        voters.filter_map(|(index, m)| Some((index, m.state.as_ref().ok()?))).collect();

    // Hash at the lowest revision among the voters that have a leader, if there are any. A member
    // without a leader may be stuck at a revision that those voters have already compacted.
    let lowest_revision = |has_leader: bool| {
        voters
            .iter()
            .filter(|(_, state)| (state.leader != 0) == has_leader)
            .map(|(_, state)| state.revision)
            .min()
    };
    let Some(revision) = lowest_revision(true).or_else(|| lowest_revision(false)) else { return };

    let mut tasks = tokio::task::JoinSet::new();
    for (index, state) in voters {
        let timeout = hash_timeout(left, ctl.is_timeout_given(), state.size);
        let endpoint = &diagnostics.members[index].endpoint;
        let client = ctl.client.with_endpoint(endpoint).with_timeout(timeout);
        tasks.spawn(async move { (index, client.send(pb::HashKvRequest { revision }).await) });
    }

    let mut responses = tasks.join_all().await;
    responses.sort_by_key(|(index, _)| *index);

    for (index, response) in responses {
        let member = &mut diagnostics.members[index];
        match response {
            Ok(hash) => {
                member.hash =
                    Some(Hash { hash: hash.hash, revision, compacted: hash.compact_revision });
            }
            Err(e) => {
                let name = member.display_name();
                let reason = format!("{name} did not return a hash of its data ({e})");
                diagnostics.unhashed.push(reason);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_allows_for_date_header_resolution() {
        let at = |ms: u64| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        for (date, before, after, off) in [
            (10_000, 10_000, 10_001, 0.0),
            (10_000, 10_999, 11_005, 0.0),
            (10_000, 9_000, 12_000, 0.0),
            (15_000, 10_000, 10_000, 5.0),
            (10_000, 15_000, 15_500, -4.0),
        ] {
            assert!(
                (offset(at(date), at(before), at(after)) - off).abs() < 1e-9,
                "{date} {before} {after}"
            );
        }
    }

    #[tokio::test]
    async fn stale_token_is_not_a_failure_if_client_can_log_in() {
        let endpoint = ["a:1".to_owned()];
        for (user, error, is_waited_for) in [
            (Some(("root".to_owned(), "secret".to_owned())), api::Error::InvalidAuthToken, true),
            (Some(("root".to_owned(), "secret".to_owned())), api::Error::AuthFailed, false),
            (None, api::Error::InvalidAuthToken, false),
        ] {
            let config = client::Config { user, ..client::Config::default() };
            let context = HintContext { config, ..HintContext::default() };

            let login = async {
                context.config.failures.record(&endpoint[0], client::Cause::rejected(&error));
                // Stay pending long enough for `run_until_endpoints_fail`, which polls every 20 ms,
                // to see the recorded failure.
                tokio::time::sleep(Duration::from_millis(500)).await;
            };

            let response = run_until_endpoints_fail(&context, &endpoint, login).await;
            assert_eq!(response.is_some(), is_waited_for, "{error}");
        }
    }

    #[test]
    fn members_with_same_client_url_are_distinguished() {
        let url = "http://localhost:2379";
        let listed = |id| pb::Member {
            id,
            name: format!("m{id}"),
            client_ur_ls: vec![url.into()],
            ..Default::default()
        };
        let all = [1, 2, 3].map(listed);

        let query = |given: &[String], ids: &[u64]| {
            let planned = plan(Some(&all), given).into_iter().zip(ids);
            merged(planned.map(|(member, id)| {
                with_status(member, (*id, false, State::default()), Ok(Scrape::default()))
            }))
        };
        let summary = |members: &[Member]| -> Vec<(u64, String, bool)> {
            members
                .iter()
                .map(|member| (member.id, member.display_name(), member.state.is_ok()))
                .collect()
        };

        let result = query(&[], &[2, 2, 2]);
        assert_eq!(
            summary(&result),
            [(1, "m1".into(), false), (2, "m2".into(), true), (3, "m3".into(), false)]
        );
        assert!(result[0].state.as_ref().is_err_and(|reason| {
            reason.starts_with("this member's advertised client URL leads to another")
        }));

        // A member becomes reachable when the user passes its real address.
        let result = query(&["c:1".into()], &[2, 2, 2, 3]);
        assert_eq!(summary(&result)[2], (3, "m3".into(), true));
        assert!(
            result.len() == 3 && result[2].endpoint == "c:1" && result[2].is_listed,
            "{result:?}"
        );
    }

    #[test]
    fn hash_timeout_grows_with_the_database_unless_the_user_set_one() {
        let left = Duration::from_secs(4);
        assert_eq!(hash_timeout(left, false, 20_000), left);
        assert_eq!(hash_timeout(left, false, 800_000_000), Duration::from_secs(404));
        assert_eq!(hash_timeout(left, true, 800_000_000), left);
    }

    #[test]
    fn start_time_distinguishes_servers_with_same_id() {
        let server = |endpoint: &str, metrics_of: &str, started: u64| {
            let page = format!(
                "etcd_server_id{{server_id=\"{metrics_of}\"}} 1\nprocess_start_time_seconds \
                 {started}\n"
            );
            let scrape = Ok(Scrape { metrics: Metrics::parse(&page), ..Scrape::default() });
            Member {
                id: 10,
                endpoint: endpoint.into(),
                state: Ok(State::default()),
                scrape,
                ..Member::default()
            }
        };

        let count = |second| merged([server("a:1", "a", 100), second].into_iter()).len();
        assert_eq!(count(server("b:1", "a", 101)), 2);
        assert_eq!(count(server("b:1", "a", 100)), 1, "a second address of the same process");
        assert_eq!(
            count(server("b:1", "b", 101)),
            1,
            "a load balancer that served another member's metrics"
        );
    }

    #[test]
    fn each_address_is_queried_once() {
        let member =
            |id, url: &str| pb::Member { id, client_ur_ls: vec![url.into()], ..Default::default() };
        let listed = [
            member(1, "http://a:1"),
            member(2, "http://b:1"),
            pb::Member { id: 3, ..Default::default() },
        ];

        let planned = plan(Some(&listed), &["a:1".into(), "c:1".into()]);
        let endpoints: Vec<&str> = planned.iter().map(|member| member.endpoint.as_str()).collect();
        assert_eq!(endpoints, ["http://a:1", "http://b:1", "", "c:1"]);
        assert_eq!(plan(None, &["c:1".into()]).len(), 1);
    }
}
