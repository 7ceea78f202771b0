//! Collects the facts about a cluster. Each round queries all endpoints concurrently and gets a
//! share of the timeout. In the doctor, a member that appears to work gets a whole request timeout
//! for each step, because it may only have a slow disk.

use super::scrape::{metrics, parse_metrics};
use super::{
    Diagnostics, Hash, Liveness, Member, Scrape, State, heartbeats, liveness, stalls, usage,
};
use crate::session::globals::Ctl;
use crate::session::hints::{self, HintContext};
use crate::session::web;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::{
    ActivityRequest, InspectRequest, Inspection, LimitsRequest, Login, PeerProcess,
};
use client::{Address, Cause, Client, Config, Failure, Namespace};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Number of Status calls used to measure a member's latency.
const ROUND_TRIPS: usize = 3;
/// Maximum number of endpoints to query. A cluster normally has at most seven members, with one or
/// two addresses each.
const ENDPOINTS_MAX: usize = 64;
/// Slowest `HashKV` rate that the default timeout allows for, in bytes of database per second. It
/// corresponds to a throttled member on a slow disk.
const HASH_BYTES_PER_SECOND: u64 = 2_000_000;
/// Minimum timeout of an inspection, in which a member waits up to a second for a silent peer.
const INSPECT_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Time for which the doctor observes the members' latencies, growth and traffic.
const WINDOW: Duration = Duration::from_secs(1);
/// The members' default request timeout, below which they count no delay as a stall.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
const METRICS_TIMED_OUT: &str = "request timed out";
/// Message for a member whose relayed inspection has no status.
const HUNG_HINT: &str = "its process runs, but does not report its status; check its log, its disk \
                         and its CPU";
/// Message for a client URL that reaches a different member, in the `cause; remedy` format of
/// hints.
const WRONG_MEMBER_HINT: &str = "this member's advertised client URL leads to another member; set \
                                 a distinct --advertise-client-urls on each member, and until then \
                                 pass all addresses: --endpoints=HOST1:2379,HOST2:2379";

/// Message for a client URL that reaches a server whose cluster does not have the expected member.
const OTHER_CLUSTER_HINT: &str = "the server at this member's client URL belongs to another \
                                  cluster, or has just replaced the member; run the check again, \
                                  and compare the data of both before you empty any data directory";

/// Message for a client URL with a weaker transport than the user's endpoints.
const DOWNGRADE_HINT: &str = "not contacted, because it is less secure than --endpoints; advertise \
                              an https URL, or add this one to --endpoints";

/// How long to wait for the members.
#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    /// A tenth of the command timeout.
    share: Duration,
    /// Minimum timeout at a member that appears to work. Zero for samples, which must be prompt.
    request: Duration,
}

impl Timeouts {
    pub(super) fn of_sample(ctl: &Ctl) -> Timeouts {
        Timeouts { share: ctl.timeout() / 10, request: Duration::ZERO }
    }

    pub(super) fn of_doctor(ctl: &Ctl) -> Timeouts {
        Timeouts { request: request_timeout(ctl), ..Timeouts::of_sample(ctl) }
    }
}

/// Returns how long the doctor waits for a request to a member that appears to work.
fn request_timeout(ctl: &Ctl) -> Duration {
    let timeout = if ctl.is_timeout_given() { ctl.timeout() } else { REQUEST_TIMEOUT };
    timeout.max(INSPECT_TIMEOUT_MIN)
}

/// Extends `short` to `long` if a member appears to work: its metrics, which need neither the disk
/// nor a login, show a leader and no stall.
fn step_timeout(scrape: &Result<Scrape, String>, short: Duration, long: Duration) -> Duration {
    let Ok(Scrape { metrics, .. }) = scrape else { return short };

    let has_leader = metrics.sum("etcd_server_has_leader") == Some(1.0);
    let is_stalled = metrics.sum("oxetcd_server_stalled").is_some_and(|causes| causes > 0.0);
    if has_leader && !is_stalled { short.max(long) } else { short }
}

/// Collects the status, metrics, alarms and hashes of all members.
pub async fn examine(ctl: &Ctl) -> Diagnostics {
    let started = Instant::now();
    let members = discover(ctl, Timeouts::of_doctor(ctl)).await;
    complete(ctl, Diagnostics::new(ctl, members), started).await
}

/// Adds the hashes and a second scrape to `diagnostics`, for a check that began at `started`.
pub(super) async fn complete(
    ctl: &Ctl,
    mut diagnostics: Diagnostics,
    started: Instant,
) -> Diagnostics {
    let share = Timeouts::of_doctor(ctl).share;
    let sampled = Instant::now();

    let left = ctl.timeout().saturating_sub(started.elapsed()).max(share * 4);
    fetch_hashes(ctl, &mut diagnostics, left).await;

    if let Some(client) = usage::history_scanner(ctl, &diagnostics) {
        let size = diagnostics.fullest().map_or(0, |(_, quota)| quota.used);
        let timeout = hash_timeout(left, ctl.is_timeout_given(), size);
        diagnostics.stored = usage::measure(client.with_timeout(timeout)).await;
    }

    if diagnostics.has_status() {
        tokio::time::sleep(WINDOW.saturating_sub(sampled.elapsed())).await;

        let first = &diagnostics.members;
        let queries = first.iter().map(|member| query_again(ctl, first, member.clone()));
        let second = join_all(queries).await;
        diagnostics.members = second;
        stalls::set_stalls(&mut diagnostics.members);
    }
    diagnostics
}

/// Updates `member` at the end of the [`WINDOW`], if it has returned its status.
async fn query_again(ctl: &Ctl, members: &[Member], mut member: Member) -> Member {
    if member.state.is_err() {
        return member;
    }

    let timeout = request_timeout(ctl);

    if let Some(error) = &member.direct_error {
        let target = Member { state: Err(error.clone()), ..member.clone() };
        match relay(ctl, members, &target, timeout).await {
            Some(relayed) if relayed.state.is_ok() => {
                member.activity = relayed.activity;
                member.add_scrape(relayed.scrape);
            }
            _ => member.add_scrape(Err("no member has relayed it".into())),
        }
        return member;
    }

    // The first read had only a share of the timeout.
    let client = ctl.client.with_endpoint(&member.endpoint).with_timeout(timeout);
    if !member.has_served_read() && member.stall.is_none() {
        member.probe = probe(&client, &member).await;
    }

    // A member starts to count traffic at the first request for it, so that report was empty.
    if member.has_served_read()
        && let Ok(activity) = client.send(ActivityRequest {}).await
    {
        member.activity = Some(Ok(activity));
    }

    let page = tokio::time::timeout(timeout, metrics(&member.endpoint, &ctl.context)).await;
    member.add_scrape(page.unwrap_or_else(|_| Err(METRICS_TIMED_OUT.into())));
    member
}

/// Returns the status and metrics of every cluster member and of any other endpoint that the user
/// gave. Does not fetch hashes.
pub async fn members(ctl: &Ctl) -> Vec<Member> {
    discover(ctl, Timeouts::of_sample(ctl)).await
}

/// Like [`members`], with the given timeouts.
pub(super) async fn discover(ctl: &Ctl, timeouts: Timeouts) -> Vec<Member> {
    let listed = newest_given_list(ctl, timeouts.share).await;
    members_of(ctl, listed.as_deref(), timeouts).await
}

/// Like [`discover`], but starts from a member list that is already known.
pub(super) async fn members_of(
    ctl: &Ctl,
    listed: Option<&[pb::Member]>,
    timeouts: Timeouts,
) -> Vec<Member> {
    let mut members = query_all(ctl, listed, timeouts).await;

    // That list may be stale. If one of the members just queried has a newer one, query again.
    if let Some(newest) = newest_list_of(&members)
        && Some(&newest[..]) != listed
    {
        members = query_all(ctl, Some(&newest), timeouts).await;
    }

    // The members that have responded know which others are worth asking for. Those add their own
    // knowledge of the rest.
    liveness::set_liveness(&mut members);
    let timeout = (timeouts.share * 6).max(INSPECT_TIMEOUT_MIN);
    let relayed = members.iter().map(|member| relay(ctl, &members, member, timeout));
    let relayed = join_all(relayed).await;
    for (member, relayed) in members.iter_mut().zip(relayed) {
        if let Some(relayed) = relayed {
            *member = relayed;
        }
    }

    heartbeats::observe(&mut members, &ctl.context, timeouts.share * 3).await;

    // Some reports have waited seconds for a member that does not respond.
    let now = Instant::now();
    for member in &mut members {
        member.advance_ages(now);
    }

    // Open peer connections do not show that a hung member works.
    liveness::set_liveness(&mut members);
    for member in &mut members {
        let is_hung = member.is_hung && member.state.is_err();
        if is_hung && member.liveness == Liveness::Connected {
            member.liveness = Liveness::Unknown;
        }
    }

    stalls::set_stalls(&mut members);
    members
}

/// Inspects `target` through another of `members`, if it is running but has not responded itself.
async fn relay(
    ctl: &Ctl,
    members: &[Member],
    target: &Member,
    timeout: Duration,
) -> Option<Member> {
    let direct_error = target.state.clone().err()?;
    if target.liveness != Liveness::Connected {
        return None;
    }

    let reaches_target = |member: &&Member| {
        member.link_to(target.id).is_some_and(|link| link.process() == PeerProcess::Oxetcd)
    };
    let through = members.iter().filter(|member| member.is_direct()).find(reaches_target)?;

    let client = ctl.client.with_own_failures().with_endpoint(&through.endpoint);
    let login = if through.role() == "no leader" { login(&ctl.context.config) } else { None };
    let inspection = inspect(&client.with_timeout(timeout), target.id, login).await?;

    let Some(member) = with_details(target.clone(), inspection) else {
        return Some(Member { is_hung: true, state: Err(HUNG_HINT.into()), ..target.clone() });
    };
    member.state.is_ok().then_some(Member { direct_error: Some(direct_error), ..member })
}

fn login(config: &Config) -> Option<Login> {
    config.user.clone().map(|(name, password)| Login { name, password })
}

/// Requests the inspection of member `member_id` with all details. `login` replaces the token.
async fn inspect(client: &Client, member_id: u64, login: Option<Login>) -> Option<Inspection> {
    let client = if login.is_some() { client.with_token(None) } else { client.clone() };
    client.send(InspectRequest { login, member_id, with_details: true }).await.ok()
}

/// Fills in `member` from the details of its inspection. Returns `None` if they lack the status.
fn with_details(member: Member, mut inspection: Inspection) -> Option<Member> {
    let details = inspection.details.take()?;
    let response = parse_status(details.status?, details.members);

    let member = with_status(member, response, Ok(parse_metrics(&details.metrics)));
    if member.state.is_err() {
        return Some(member);
    }

    Some(Member {
        activity: details.activity.map(Ok),
        limits: Some(details.limits.ok_or_else(|| "request timed out".to_owned())),
        inspection: Some(inspection),
        inspected_at: Some(Instant::now()),
        ..member
    })
}

/// Returns the newest member list that any of `members` has reported.
pub(super) fn newest_list_of(members: &[Member]) -> Option<Vec<pb::Member>> {
    newest_list(members.iter().filter_map(|member| Some((member.id, member.state.as_ref().ok()?))))
}

/// Returns the newest member list that any of the given endpoints has.
async fn newest_given_list(ctl: &Ctl, share: Duration) -> Option<Vec<pb::Member>> {
    let queries = ctl.client.endpoints().iter().take(ENDPOINTS_MAX).map(|endpoint| async move {
        let client = ctl.client.with_endpoint(endpoint).with_timeout(share * 3);
        run_until_failure(&ctl.context, endpoint, status(&client)).await?
    });
    let responses = join_all(queries).await;

    let servers = responses.iter().flatten().map(|(id, _, state)| (*id, state));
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

/// Makes a linearizable read, which needs a quorum but adds no raft entry. It reads the member
/// list, because that needs no permission for a key and does not count as key-value traffic.
async fn probe(client: &Client, member: &Member) -> Option<Result<(), String>> {
    if !member.claims_to_serve() {
        return None;
    }

    match client.send(pb::MemberListRequest { linearizable: true }).await {
        Err(e) if !e.is(&api::Error::PermissionDenied) => Some(Err(e.to_string())),
        _ => Some(Ok(())),
    }
}

/// Returns the endpoints to query: one client URL of each member, followed by any other endpoints
/// that the user gave.
fn plan(listed: Option<&[pb::Member]>, config: &Config) -> Vec<Member> {
    let uses_tls = |url: &str| web::uses_tls(config, url);
    let is_same = |a: &str, b: &str| authority(a) == authority(b) && uses_tls(a) == uses_tls(b);
    let is_given = |url: &str| config.endpoints.iter().any(|given| is_same(given, url));

    let mut all: Vec<Member> = Vec::new();
    for member in listed.unwrap_or_default() {
        let urls = member.client_ur_ls.iter();
        let best_url = urls.min_by_key(|url| (config.is_downgrade(url), !is_given(url)));
        all.push(Member {
            id: member.id,
            name: member.name.clone(),
            endpoint: best_url.cloned().unwrap_or_default(),
            is_advertised: true,
            is_listed: true,
            is_learner: member.is_learner,
            peer_urls: member.peer_ur_ls.clone(),
            ..Member::default()
        });
    }

    for endpoint in &config.endpoints {
        if !all.iter().any(|member| is_same(&member.endpoint, endpoint)) {
            all.push(Member { endpoint: endpoint.clone(), ..Member::default() });
        }
    }

    all.truncate(ENDPOINTS_MAX);
    all
}

fn authority(endpoint: &str) -> String {
    Address::parse(endpoint).authority().to_owned()
}

/// Queries all listed members and user-given endpoints concurrently. Each query may take three
/// shares, and the requests that follow it four, unless [`step_timeout`] extends that.
async fn query_all(ctl: &Ctl, listed: Option<&[pb::Member]>, timeouts: Timeouts) -> Vec<Member> {
    let queries = plan(listed, &ctl.context.config).into_iter().map(|member| async move {
        let client = ctl.client.with_endpoint(&member.endpoint).with_timeout(timeouts.share * 3);
        query_member(member, &client, &ctl.context, timeouts).await
    });
    let mut members = join_all(queries).await;

    remember_namespaces(&mut members, &mut ctl.namespaced.lock());
    confine_to_namespace(&mut members, ctl.context.config.endpoints.len());
    merged(members.into_iter())
}

/// Adds the proxies with a namespace to `known`, and marks those that are already in it, because a
/// failed call does not show that the namespace is gone.
fn remember_namespaces(members: &mut [Member], known: &mut BTreeSet<String>) {
    for member in members {
        if member.is_namespaced {
            known.insert(member.endpoint.clone());
        }
        member.is_namespaced = known.contains(&member.endpoint);
    }
}

/// Discards the listed members and their addresses if the user gave only proxies with a namespace,
/// because the members show and accept keys outside it.
fn confine_to_namespace(members: &mut Vec<Member>, given_count: usize) {
    let unlisted = || members.iter().filter(|member| !member.is_listed);
    let is_confined = unlisted().count() == given_count
        && unlisted().any(|member| member.is_namespaced)
        && unlisted().all(|member| member.is_namespaced || member.state.is_err());
    if !is_confined {
        return;
    }

    members.retain(|member| !member.is_listed);
    for state in members.iter_mut().filter_map(|member| member.state.as_mut().ok()) {
        state.members.clear();
    }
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
                    peer_urls: existing.peer_urls.clone(),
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
    let started = |m: &Member| match m.state {
        Ok(_) => m.own_metrics()?.sum("process_start_time_seconds"),
        Err(_) => None,
    };

    differ(cluster(a), cluster(b)) || differ(record(a), record(b)) || differ(started(a), started(b))
}

async fn query_member(
    member: Member,
    client: &Client,
    context: &HintContext,
    timeouts: Timeouts,
) -> Member {
    if member.endpoint.is_empty() {
        return Member {
            state: Err("member has never started and has no client URL".into()),
            ..member
        };
    }

    // Reports name keys and users, so this holds even without a password.
    if context.config.is_downgrade(&member.endpoint) {
        return Member { state: Err(DOWNGRADE_HINT.into()), ..member };
    }

    // Fetch the status and the metrics concurrently.
    let share = timeouts.share;
    let endpoint = member.endpoint.clone();
    let mut page = std::pin::pin!(futures_util::future::maybe_done(metrics(&endpoint, context)));
    let request = run_until_failure(context, &endpoint, status(client));
    let (response, _) = tokio::join!(request, tokio::time::timeout(share * 3, page.as_mut()));
    let mut response = response.flatten();

    // Wait longer for a member that responds, because only the metrics show its stalls.
    if response.is_some() {
        let _ = tokio::time::timeout(share * 4, page.as_mut()).await;
    }
    let page = page.take_output();
    let has_timed_out = page.is_none();
    let scrape = page.unwrap_or_else(|| Err(METRICS_TIMED_OUT.into()));

    // The login and the status may both wait for a disk sync.
    let status_timeout = step_timeout(&scrape, share * 3, timeouts.request);
    if response.is_none() && status_timeout > share * 3 {
        let client = client.with_timeout(status_timeout);
        response = run_until_failure(context, &endpoint, status(&client)).await.flatten();
    }

    let short_timeout = (share * 4).max(INSPECT_TIMEOUT_MIN);
    let short_client = client.with_timeout(short_timeout);
    let Some(response) = response else {
        // Hints quote the timeout.
        let context = HintContext { timeout: status_timeout, ..context.clone() };
        let member = Member { scrape, has_timed_out, ..member };
        return without_status(member, &short_client, &context, share * 2).await;
    };

    let mut member = with_status(member, response, scrape);
    if member.state.is_err() {
        return member;
    }

    // Probe the member, and fetch the reports that only oxetcd serves.
    let client = client.with_timeout(step_timeout(&member.scrape, short_timeout, timeouts.request));
    let (read, activity, limits, (inspection, inspected_at)) = tokio::join!(
        probe(&short_client, &member),
        client.send(ActivityRequest {}),
        client.send(LimitsRequest {}),
        async { (client.send(InspectRequest::default()).await, Instant::now()) },
    );

    member.set_first_probe(read);
    member.inspection = inspection.ok();
    member.inspected_at = Some(inspected_at);
    member.limits = match limits {
        Err(client::Error::Rpc { code: client::Code::Unimplemented, message }) => {
            member.is_namespaced = message == Namespace::REFUSAL;
            None
        }
        limits => Some(limits.map_err(|e| e.to_string())),
    };
    member.activity = match activity {
        Ok(activity) => Some(Ok(activity)),
        Err(e) if e.is(&api::Error::PermissionDenied) => Some(Err(e.to_string())),
        Err(_) => None,
    };

    // A refusal of this extension is not a failure of the endpoint.
    context.config.failures.clear([&endpoint]);
    member
}

/// Handles a member whose Status call has failed. Finding out why may take `timeout`.
async fn without_status(
    member: Member,
    client: &Client,
    context: &HintContext,
    timeout: Duration,
) -> Member {
    let mut failures = context.config.failures.list().into_iter();
    let cause = failures.find(|f| f.endpoint == member.endpoint).map(|failure| failure.cause);
    let is_hung = cause == Some(Cause::NoResponse);
    let is_rejected = matches!(cause, Some(Cause::Rejected { .. }));

    // Without a leader there is no token, but oxetcd accepts the password itself.
    if (is_hung || is_rejected)
        && let Some(login) = login(&context.config)
        && let Some(inspection) = inspect(&client.with_own_failures(), 0, Some(login)).await
        && let Some(inspected) = with_details(member.clone(), inspection)
    {
        let failure = Err("the login or the request for its status failed".to_owned());
        return Member { probe: inspected.claims_to_serve().then_some(failure), ..inspected };
    }

    let explained = tokio::time::timeout(timeout, hints::explain(context, &member.endpoint)).await;
    let reason = explained.unwrap_or_else(|_| "request timed out; check the etcd process".into());
    let needs_login = cause.as_ref().is_some_and(is_auth_failure);
    Member { state: Err(reason), cause, is_hung, needs_login, ..member }
}

fn is_auth_failure(cause: &Cause) -> bool {
    use api::Error as E;

    let Cause::Rejected { message, .. } = cause else { return false };
    let errors = [E::UserEmpty, E::AuthFailed, E::InvalidAuthToken, E::PermissionDenied];
    errors.iter().any(|error| error.message() == message)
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

/// Runs `request`, but returns `None` as soon as `endpoint` has failed instead of letting the
/// client retry until its deadline. A rejected token does not count as a failure if the client can
/// log in again.
async fn run_until_failure<T>(
    context: &HintContext,
    endpoint: &str,
    request: impl Future<Output = T>,
) -> Option<T> {
    const POLL_INTERVAL: Duration = Duration::from_millis(20);

    let failures = &context.config.failures;
    failures.clear([&endpoint.to_owned()]);

    let may_log_in = context.config.user.is_some();
    let is_final =
        |f: &Failure| f.endpoint == endpoint && !(may_log_in && f.cause.is_stale_login());
    let failed = async {
        while !failures.list().iter().any(is_final) {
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
    let (id, is_learner, state) = parse_status(last, response.unwrap_or_default().members);

    let is_idle = (applied_before, revision_before) == (state.index, state.revision);
    Some((id, is_learner, State { is_idle, round_trip, ..state }))
}

/// Returns what [`status`] does, without the fields that need several calls.
fn parse_status(status: pb::StatusResponse, mut members: Vec<pb::Member>) -> (u64, bool, State) {
    members.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));

    let header = status.header.unwrap_or_default();
    let downgrade = status.downgrade_info.filter(|info| info.enabled);
    let state = State {
        cluster: header.cluster_id,
        version: status.version,
        storage_version: status.storage_version,
        leader: status.leader,
        term: status.raft_term,
        index: status.raft_index,
        applied: status.raft_applied_index,
        revision: header.revision,
        size: status.db_size,
        size_in_use: status.db_size_in_use,
        quota: status.db_size_quota,
        errors: status.errors,
        downgrade: downgrade.map(|info| info.target_version),
        members,
        ..State::default()
    };
    (header.member_id, status.is_learner, state)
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
    let voters =
        diagnostics.members.iter().enumerate().filter(|(_, m)| {
            m.is_direct() && !m.is_learner && (m.is_listed || !diagnostics.is_listed)
        });
    let voters: Vec<(usize, &State)> =
        voters.filter_map(|(index, m)| Some((index, m.state.as_ref().ok()?))).collect();

    // A lone survivor has no peer to be compared with, and cannot log the user in.
    if matches!(voters[..], [(_, state)] if state.leader == 0) {
        return;
    }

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
        let Member { endpoint, scrape, .. } = &diagnostics.members[index];
        let timeout = step_timeout(scrape, left, request_timeout(ctl));
        let timeout = hash_timeout(timeout, ctl.is_timeout_given(), state.size);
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
    use crate::session::metrics::Metrics;

    #[tokio::test(start_paused = true)]
    async fn stale_token_is_not_a_failure_if_client_can_log_in() {
        let endpoint = "a:1".to_owned();
        for (user, error, is_waited_for) in [
            (Some(("root".to_owned(), "secret".to_owned())), api::Error::InvalidAuthToken, true),
            (Some(("root".to_owned(), "secret".to_owned())), api::Error::AuthFailed, false),
            (None, api::Error::InvalidAuthToken, false),
        ] {
            let config = client::Config { user, ..client::Config::default() };
            let context = HintContext { config, ..HintContext::default() };

            let login = async {
                context.config.failures.record(&endpoint, client::Cause::rejected(&error));
                // Stay pending long enough for `run_until_failure`, which polls every 20 ms,
                // to see the recorded failure.
                tokio::time::sleep(Duration::from_millis(500)).await;
            };

            let response = run_until_failure(&context, &endpoint, login).await;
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
            let planned = plan(Some(&all), &Config::new(given)).into_iter().zip(ids);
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
    fn only_a_member_that_appears_to_work_gets_a_request_timeout() {
        let short = Duration::from_secs(1);
        let timeout = |page: &str| step_timeout(&Ok(parse_metrics(page)), short, REQUEST_TIMEOUT);

        assert_eq!(timeout("etcd_server_has_leader 1"), REQUEST_TIMEOUT);
        assert_eq!(timeout("etcd_server_has_leader 0"), short);
        assert_eq!(timeout("etcd_server_has_leader 1\noxetcd_server_stalled 1"), short);
        assert_eq!(step_timeout(&Err(METRICS_TIMED_OUT.into()), short, REQUEST_TIMEOUT), short);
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

        let planned = plan(Some(&listed), &Config::new(["a:1", "c:1"]));
        let endpoints: Vec<&str> = planned.iter().map(|member| member.endpoint.as_str()).collect();
        assert_eq!(endpoints, ["http://a:1", "http://b:1", "", "c:1"]);
        assert_eq!(plan(None, &Config::new(["c:1"])).len(), 1);
    }

    #[test]
    fn failed_sample_stays_confined_to_the_namespace() {
        let mut known = BTreeSet::new();
        for is_namespaced in [true, false] {
            let mut members = vec![
                Member { endpoint: "member:1".into(), is_listed: true, ..Member::default() },
                Member { endpoint: "proxy:1".into(), is_namespaced, ..Member::default() },
            ];

            remember_namespaces(&mut members, &mut known);
            confine_to_namespace(&mut members, 1);
            assert_eq!(members.len(), 1);
        }
    }
}
