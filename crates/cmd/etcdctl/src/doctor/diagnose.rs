//! The diagnostic rules of `check doctor`. They are pure functions of the collected data, so they
//! can be tested without a cluster.

use super::Severity::{self, Critical, Note, Warning};
use super::{Diagnostics, Finding, Member, Scrape, State, progress, reachability, space, trust};
use crate::output::text::{age, shell_quoted, size};
use crate::session::hints;
use member::Tally;
use std::collections::{BTreeMap, BTreeSet};

/// Recommended maximum number of voters, from etcd's documentation. More voters slow down writes
/// for little gain.
const VOTERS_MAX: usize = 7;
/// A defrag is suggested when free space is at least this fraction of the file and at least
/// `FREE_BYTES_MIN`.
const FREE_SHARE: f64 = 0.5;
const FREE_BYTES_MIN: i64 = 100 << 20;
/// Part of the data from which a compaction alone takes a full database well below the warning.
const HISTORY_SHARE: f64 = 0.3;
/// A certificate that expires in fewer than this many days is reported as a warning.
pub(super) const DAYS_WARNING: i64 = 30;
/// A certificate that expires in fewer than this many days is reported as critical.
pub(super) const DAYS_CRITICAL: i64 = 3;
/// Tolerated clock skew, in seconds. Skew affects certificates and log timestamps, but not raft or
/// leases.
const CLOCK_SKEW_MAX_S: f64 = 1.0;
/// Number of Raft entries or revisions by which a member may lag before it gets a warning. Some lag
/// is expected, because members are not sampled at the same instant.
const LAG_MAX: u64 = 1000;
/// Number of revisions at which a history that was never compacted is reported with severity
/// `Note`.
const HISTORY_NOTE: i64 = 1000;
/// Number of revisions at which a history that was never compacted is reported as a warning.
const HISTORY_WARNING: i64 = 100_000;
/// Number of revisions since the last compaction at which the history is reported with severity
/// `Note`. Most clusters write fewer revisions between periodic compactions.
const HISTORY_SINCE: i64 = 100_000;
/// Highest p99 latency that etcd recommends for WAL fsyncs, in seconds.
const WAL_FSYNC_S: f64 = 0.010;
/// Highest p99 latency that etcd recommends for backend commits, in seconds.
const BACKEND_COMMIT_S: f64 = 0.025;
/// Minimum total duration of the syncs in a window, in seconds. Less hardly delays any client.
const SYNC_TIME_MIN_S: f64 = 0.2;
/// Round-trip time limit in seconds, equal to the default heartbeat interval of 100 ms.
const ROUND_TRIP_S: f64 = 0.1;

/// Runs all checks and returns the findings, ordered by severity. Causes precede their effects.
pub fn diagnose(diagnostics: &Diagnostics) -> Vec<Finding> {
    // Report a split brain alone. The remaining checks assume a single cluster, so they would
    // advise discarding the data of one side of the split.
    if let Some(finding) = split_brain(diagnostics) {
        return vec![finding];
    }

    let mut findings = Vec::new();
    check_identities(diagnostics, &mut findings);
    trust::check(diagnostics, &mut findings);
    progress::check_stalls(diagnostics, &mut findings);
    let has_moved = super::addresses::check(diagnostics, &mut findings);
    if !has_moved {
        check_quorum(diagnostics, &mut findings);
    }
    check_alarms(diagnostics, &mut findings);
    reachability::check(diagnostics, &mut findings);
    progress::check_probes(diagnostics, &mut findings);
    findings.extend(near_quota(diagnostics));

    for member in &diagnostics.members {
        if let Ok(state) = &member.state {
            check_fragmentation(member, state, &mut findings);
            check_status(diagnostics, member, state, &mut findings);
        }
        check_metrics(member, &mut findings);
        check_actions(member, &mut findings);
    }

    findings.extend(slow_disks(diagnostics));
    check_versions(diagnostics, &mut findings);
    findings.extend(super::migration::check(diagnostics));
    check_hashes(diagnostics, &mut findings);
    check_revisions(diagnostics, &mut findings);
    check_cluster_size(diagnostics, &mut findings);
    check_compaction(diagnostics, &mut findings);
    super::backup::check(diagnostics, &mut findings);
    super::placement::check(diagnostics, &mut findings);
    super::clients::check(diagnostics, &mut findings);
    super::tenancy::check(diagnostics, &mut findings);

    for finding in &mut findings {
        finding.remedy = with_connection_flags(&finding.remedy, &diagnostics.connection_flags);
    }
    findings.sort_by_key(|finding| (finding.severity, finding.is_latency()));
    findings
}

/// Returns the connection `flags` other than those that select the endpoints.
pub(super) fn without_endpoints(flags: &str) -> String {
    let selects = |flag: &str| flag.starts_with("endpoints=") || flag.starts_with("discovery-srv");
    let others = flags.split(" --").filter(|flag| !selects(flag));
    Vec::from_iter(others).join(" --")
}

/// Adds `flags` to each etcdctl command in `remedy`. A pasted command would otherwise act on
/// whichever cluster runs at the default endpoint.
fn with_connection_flags(remedy: &str, flags: &str) -> String {
    let without_endpoints = without_endpoints(flags);

    let mut parts = remedy.split("etcdctl ");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for command in parts {
        let flags = if command.starts_with("--endpoints=") { &without_endpoints } else { flags };

        // A prompt inside `$(…)` would be invisible. `--user` is always the last flag.
        let needs_password = text.ends_with("$(") && flags.contains(" --user=");
        let password = if needs_password { ":PASSWORD" } else { "" };
        text += &format!("etcdctl{flags}{password} {command}");
    }
    text
}

impl Member {
    /// Returns the member's name, falling back to its endpoint and then its ID.
    pub fn display_name(&self) -> String {
        if !self.name.is_empty() {
            self.name.clone()
        } else if !self.endpoint.is_empty() {
            self.endpoint.clone()
        } else {
            format!("{:x}", self.id)
        }
    }

    pub(super) fn finding(
        &self,
        severity: Severity,
        check: &'static str,
        problem: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding {
            severity,
            check,
            member: self.display_name(),
            problem: problem.into(),
            remedy: remedy.into(),
        }
    }
}

pub(super) fn cluster_finding(
    severity: Severity,
    check: &'static str,
    problem: impl Into<String>,
    remedy: impl Into<String>,
) -> Finding {
    Finding {
        severity,
        check,
        member: String::new(),
        problem: problem.into(),
        remedy: remedy.into(),
    }
}

pub(super) fn states(diagnostics: &Diagnostics) -> impl Iterator<Item = (&Member, &State)> {
    diagnostics.members.iter().filter_map(|member| Some((member, member.state.as_ref().ok()?)))
}

pub(super) fn voters(diagnostics: &Diagnostics) -> impl Iterator<Item = &Member> {
    diagnostics.members.iter().filter(|member| member.is_listed && !member.is_learner)
}

pub(super) fn clusters(diagnostics: &Diagnostics) -> BTreeSet<u64> {
    states(diagnostics).map(|(_, state)| state.cluster).collect()
}

pub(super) fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    members.into_iter().map(Member::display_name).collect::<Vec<_>>().join(", ")
}

/// Remedy for a lost quorum. It does not say which surviving member to recover from, because only
/// the members' WALs show which has the most data.
const QUORUM_REMEDY: &str = "start the members that are down; only if they are permanently lost, \
                             run etcdctl cluster recover (with Go etcd, stop the remaining members \
                             and pass all their data directories: etcdutl recover DIR...)";

/// Remedy for a majority that runs but does not work. A recovery would discard its data.
const HUNG_QUORUM_REMEDY: &str =
    "a majority of the processes still runs; check their disks, their logs and their peer links";

/// Finds two groups with the same cluster ID and different leaders, where one group does not list
/// the other group's leader.
fn split_brain(diagnostics: &Diagnostics) -> Option<Finding> {
    let with_leader = || {
        states(diagnostics)
            .filter(|(_, state)| state.members.iter().any(|member| member.id == state.leader))
    };
    let is_split =
        |a: &State, b: &State| a.cluster == b.cluster && a.members.iter().all(|m| m.id != b.leader);
    let (first, second) = with_leader().find_map(|(_, first)| {
        let (_, second) = with_leader().find(|(_, other)| is_split(first, other))?;
        Some((first, second))
    })?;

    let describe = |side: &State| {
        let followers = with_leader().filter(|(_, state)| state.leader == side.leader);
        let followers = names(followers.map(|(member, _)| member));
        format!("{followers} (leader {:x}, revision {})", side.leader, side.revision)
    };
    let first = describe(first);
    let second = describe(second);

    let problem = format!(
        "split brain: {first} and {second} have different member lists and accept writes \
         independently"
    );
    let remedy = "if no member was removed just now, --force-new-cluster is the likely cause. \
                  Stop all clients and save a snapshot of each side, because each may have writes \
                  that the other lacks. Then stop one side, move its data directories away, and \
                  let its machines --join the other";
    Some(cluster_finding(Critical, "split-brain", problem, remedy))
}

/// Finds members that have applied the same Raft entries and yet have different revisions.
/// Comparing `HashKV` results misses this, because all members hash only up to the lowest revision
/// among them.
fn check_revisions(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let mut by_index: BTreeMap<u64, BTreeMap<i64, Vec<&Member>>> = BTreeMap::new();
    for (member, state) in states(diagnostics) {
        if member.is_listed && state.is_idle {
            let by_revision = by_index.entry(state.applied).or_default();
            by_revision.entry(state.revision).or_default().push(member);
        }
    }

    for (index, by_revision) in by_index {
        if by_revision.len() <= 1 {
            continue;
        }

        let sides: Vec<_> = by_revision
            .into_iter()
            .map(|(revision, members)| format!("{revision} on {}", names(members)))
            .collect();
        let problem = format!(
            "members hold different data: the revision at raft index {index} is {}",
            sides.join("; ")
        );

        let remedy = "the members may have been restored from different snapshots. Save a \
                      snapshot of each member, choose one, and restore all members from it with \
                      --bump-revision=1000000000 --mark-compacted";
        findings.push(cluster_finding(Critical, "revision", problem, remedy));
    }
}

/// Reports what a member has done without an operator.
fn check_actions(member: &Member, findings: &mut Vec<Finding>) {
    let Ok(scrape) = &member.scrape else { return };
    let counts = scrape.metrics.by_label("oxetcd_automatic_actions_total", "action");
    let taken: Vec<String> =
        counts.filter(|(_, n)| *n > 0.0).map(|(action, n)| format!("{action}={n}")).collect();

    if taken.iter().any(|action| action.starts_with("accept_loss=")) {
        let problem = "it has stopped waiting for entries that no member has, so acknowledged writes \
                       may be lost";
        let remedy = "its log names the last entry that was kept; check the latest writes of your \
                      applications. This finding ends when the member restarts";
        findings.push(member.finding(Warning, "loss", problem.to_owned(), remedy));
    }

    if !taken.is_empty() {
        let problem = format!("automatic actions since the member started: {}", taken.join(", "));
        let remedy = "reclaims and promotions are routine; the member's log shows why it acted. To \
                      see when, run: etcdctl top";
        findings.push(member.finding(Note, "automatic", problem, remedy));
    }
}

/// Finds servers that share a member ID, and servers that the cluster does not list.
fn check_identities(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let listed_cluster =
        states(diagnostics).find(|(member, _)| member.is_listed).map(|(_, state)| state.cluster);
    let mut by_id: BTreeMap<(u64, u64), Vec<&Member>> = BTreeMap::new();
    for (member, state) in states(diagnostics) {
        by_id.entry((state.cluster, member.id)).or_default().push(member);
    }

    for ((cluster, id), servers) in by_id {
        match servers[..] {
            [member] if !member.is_listed && Some(cluster) == listed_cluster => {
                let problem = format!(
                    "this server runs as member {id:x}, which the cluster no longer lists: its \
                     data is stale"
                );
                let remedy = "stop this server and remove it from all endpoint lists; do not \
                              recover from its data directory";
                findings.push(member.finding(Critical, "unlisted", problem, remedy));
            }
            [_] => {}
            _ => {
                let endpoints: Vec<&str> =
                    servers.iter().map(|member| member.endpoint.as_str()).collect();
                let problem = format!(
                    "{} are separate servers with the same member ID {id:x}: they do not \
                     replicate to each other",
                    endpoints.join(", ")
                );
                let remedy = "if they are meant to be one cluster, stop their clients, save a \
                              snapshot of each server, and stop the servers. Then restore the \
                              snapshot that you want for each member, with its own --name and \
                              --initial-advertise-peer-urls and a common --initial-cluster, and \
                              with --bump-revision=1000000000 --mark-compacted";
                findings.push(cluster_finding(Critical, "duplicate-id", problem, remedy));
            }
        }
    }

    if !diagnostics.is_listed && states(diagnostics).any(|(member, _)| !member.is_learner) {
        let problem =
            "no endpoint returned the member list, so quorum and cluster size were not checked";
        let remedy = if diagnostics.members.iter().any(|member| member.is_namespaced) {
            "pass the members' client URLs in --endpoints, instead of a proxy with a namespace"
        } else if states(diagnostics).all(|(_, state)| state.index == 0) {
            "the members that responded have no data; check that their volumes are mounted, and \
             add another member's client URL to --endpoints"
        } else {
            "run the check again, with a longer --command-timeout"
        };
        findings.push(cluster_finding(Warning, "members", problem, remedy));
    }
}

/// Returns whether the member failed the Status call and its metrics, which need no login, show
/// that it has no leader.
pub(super) fn is_leaderless_by_metrics(member: &Member) -> bool {
    let has_leader = || member.scrape.as_ref().ok()?.metrics.sum("etcd_server_has_leader");
    member.state.is_err() && has_leader() == Some(0.0)
}

/// Returns whether the member's metrics show that it forms a majority with its connected peers.
fn is_connected_to_majority(member: &Member) -> bool {
    let peers = member.metric("etcd_network_active_peers").unwrap_or(0.0);
    member.metric("etcd_network_known_peers").is_some_and(|all| peers + 1.0 > all / 2.0)
}

/// Checks that the cluster has a quorum and a leader, and that no member is cut off from it.
fn check_quorum(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let current =
        || states(diagnostics).filter(|(member, _)| member.is_listed || !diagnostics.is_listed);
    // Ignore the leader that a learner reports. A learner never campaigns, so it still names its
    // last leader when that leader is gone. Only a replica forgets it.
    let leaders: BTreeSet<u64> = current()
        .filter(|(member, _)| !member.is_learner || member.is_replica())
        .map(|(_, state)| state.leader)
        .filter(|leader| *leader != 0)
        .collect();

    // Report at most one problem of the cluster as a whole.
    let finding = no_voter_responded(diagnostics)
        .or_else(|| quorum_unreachable(diagnostics))
        .or_else(|| no_single_leader(diagnostics, &leaders));
    findings.extend(finding);

    // A hung member still names its last leader.
    let is_leader_doubtful = current()
        .filter(|(member, _)| member.claims_to_serve())
        .all(|(member, _)| member.probe.as_ref().map_or(member.is_slow, Result::is_err));

    // Report each member that is cut off from an existing leader.
    for (member, _) in current().filter(|(_, state)| state.leader == 0 && !leaders.is_empty()) {
        if trust::is_affected(diagnostics, member) || withholds_vote(member) {
            continue;
        }

        if is_leader_doubtful {
            let problem = "this member has no leader, and those that name one fail their reads";
            let remedy = "check the disks and the peer links of those members first";
            findings.push(member.finding(Critical, "leader", problem, remedy));
            continue;
        }

        let problem = "this member has no leader although other members do: it is cut off, and \
                       its data is stale";
        let remedy =
            "run the check again; if this persists, check its log and the network to its peer URLs";
        findings.push(member.finding(Critical, "leader", problem, remedy));
    }
}

/// Explains why no voter has returned its status, if the metrics or the lack of a member list show
/// the reason.
fn no_voter_responded(diagnostics: &Diagnostics) -> Option<Finding> {
    let has_no_status = states(diagnostics).next().is_none();
    let leaderless: Vec<String> = diagnostics
        .members
        .iter()
        .filter(|member| is_leaderless_by_metrics(member))
        .map(Member::display_name)
        .collect();

    let is_stalled = diagnostics.current().any(|member| member.stall.is_some());

    if has_no_status && !leaderless.is_empty() && !is_stalled {
        let problem = format!(
            "{} is running but has no leader: a majority of the voters is stalled, down or \
             unreachable, and may still be serving. Without a leader, it gives no further details",
            leaderless.join(", ")
        );
        let is_hung = diagnostics.current().any(is_connected_to_majority);
        let remedy = if is_hung { HUNG_QUORUM_REMEDY } else { QUORUM_REMEDY };
        Some(cluster_finding(Critical, "quorum", problem, remedy))
    } else if has_no_status && let Some(member) = diagnostics.current().find(|m| m.needs_login) {
        let (mut cause, mut remedy) = member.failure().unwrap_or_default();
        let has_user = diagnostics.connection_flags.contains(" --user=");
        if has_user && cause == "authentication is enabled" {
            cause = "the login did not complete";
            remedy = "a login needs a working quorum; check the members' /readyz and their logs";
        }

        let problem = format!("the cluster responds, but could not be checked: {cause}");
        Some(cluster_finding(Critical, "auth", problem, remedy))
    } else if has_no_status && is_stalled {
        let problem = "no member has returned its status, so the quorum was not checked";
        let remedy = "follow the advice for the stalled members, then run the check again";
        Some(cluster_finding(Warning, "members", problem, remedy))
    } else if has_no_status {
        let remedy = "fix the endpoint errors below, or pass other --endpoints";
        Some(cluster_finding(Critical, "unreachable", "no endpoint is reachable", remedy))
    } else if !diagnostics.is_listed && states(diagnostics).all(|(member, _)| member.is_learner) {
        let problem =
            "only learners responded, and a learner cannot show whether the cluster has a quorum";
        let remedy = "pass the voters' client URLs in --endpoints";
        Some(cluster_finding(Critical, "unreachable", problem, remedy))
    } else {
        None
    }
}

/// Returns a finding if fewer than a quorum of the listed voters responded.
fn quorum_unreachable(diagnostics: &Diagnostics) -> Option<Finding> {
    let all = voters(diagnostics).count();
    let up = voters(diagnostics).filter(|member| member.is_running()).count();
    let quorum = all / 2 + 1;
    if all == 0 || up >= quorum {
        return None;
    }

    let silent = || voters(diagnostics).filter(|member| !member.is_running());
    let describe = |member: &Member| {
        let silence = reachability::describe_silence(diagnostics, member);
        format!("{} is {silence}", member.display_name())
    };
    let causes = Vec::from_iter(silent().map(describe)).join("; ");

    // If a linearizable read has succeeded, the voters are unreachable only from this host.
    if diagnostics.current().any(Member::has_served_read) {
        let problem = format!(
            "only {up} of {all} voters are reachable from this host, but the cluster still has a \
             quorum: {causes}"
        );
        let remedy = "set --advertise-client-urls to addresses that this host can reach, or run \
                      the check from another host";
        return Some(cluster_finding(Warning, "reach", problem, remedy));
    }

    // A member that rejects a certificate is running, and may well have a quorum with the others.
    if silent().any(|member| trust::is_affected(diagnostics, member)) {
        return None;
    }

    // A hung process still serves its metrics, or keeps its peer connections.
    let hung = silent().filter(|member| {
        member.metric("etcd_server_has_leader").is_some()
            || diagnostics.current().any(|peer| peer.is_connected_to(member.id) == Some(true))
    });
    if up + hung.count() >= quorum {
        let problem = format!("only {up} of {all} voters respond, {quorum} are needed. {causes}");
        return Some(cluster_finding(Critical, "quorum", problem, HUNG_QUORUM_REMEDY));
    }

    // Only a refused connection suggests that no process runs. Anything else may be a partition.
    let possibly_running = silent().filter(|member| !describe(member).contains("refused")).count();
    if possibly_running >= quorum {
        let problem = format!(
            "quorum is lost as seen from here: {up} of {all} voters are up, {quorum} are needed. \
             {causes}. After a partition, those may still be serving"
        );
        let remedy = format!(
            "first check on their machines whether they run, and if so repair the network. \
             Otherwise {QUORUM_REMEDY}"
        );
        return Some(cluster_finding(Critical, "quorum", problem, remedy));
    }

    let problem =
        format!("quorum is lost: {up} of {all} voters are up, {quorum} are needed. {causes}");
    Some(cluster_finding(Critical, "quorum", problem, QUORUM_REMEDY))
}

const WAITING_FOR_ENTRIES: &str = "oxetcd_waiting_for_entries";
const FENCED: &str = "oxetcd_fenced";

pub(super) fn withholds_vote(member: &Member) -> bool {
    let Ok(scrape) = &member.scrape else { return false };
    [WAITING_FOR_ENTRIES, FENCED].iter().any(|name| scrape.metrics.sum(name) == Some(1.0))
}

/// Returns a finding if the voters report no leader, or several `leaders` of one cluster.
fn no_single_leader(diagnostics: &Diagnostics, leaders: &BTreeSet<u64>) -> Option<Finding> {
    let is_untrusted = voters(diagnostics).any(|member| trust::is_affected(diagnostics, member));

    // A hung member still names its last leader.
    let is_named_by_working_member = |leader: &&u64| {
        states(diagnostics).any(|(member, state)| state.leader == **leader && !member.is_failing())
    };
    let rivals = leaders.iter().filter(is_named_by_working_member).count();

    if leaders.is_empty() && is_untrusted {
        let problem = "no member that has responded has a leader";
        Some(cluster_finding(Critical, "leader", problem, "correct the peer certificates"))
    } else if leaders.is_empty() && voters(diagnostics).any(withholds_vote) {
        let remedy = "follow the advice for the members that withhold their votes";
        Some(cluster_finding(Critical, "leader", "no member has a leader", remedy))
    } else if leaders.is_empty() && voters(diagnostics).any(|member| member.stall.is_some()) {
        let remedy = "follow the advice for the stalled members";
        Some(cluster_finding(Critical, "leader", "no member has a leader", remedy))
    } else if leaders.is_empty() {
        let remedy = "check the members' logs for elections and the network between their peer \
                      URLs, then run the check again";
        Some(cluster_finding(Critical, "leader", "no member has a leader", remedy))
    } else if rivals > 1 && clusters(diagnostics).len() == 1 {
        let problem = "members report different leaders: an election is in progress";
        let remedy = "run the check again; if this persists, check the network between the members";
        Some(cluster_finding(Warning, "leader", problem, remedy))
    } else {
        None
    }
}

fn check_alarms(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    for (alarm, id) in diagnostics.active_alarms() {
        let raiser = diagnostics.members.iter().find(|member| member.id == id);

        let mut problem = format!("alarm {alarm}: all members reject writes");
        let remedy = if alarm != "NOSPACE" {
            corruption_remedy(diagnostics, raiser)
        } else if raiser.is_some_and(is_limited_by_index) {
            problem += ". The key index has used up its memory";
            format!(
                "give it more memory (--memory-limit), or delete unneeded keys and then run: {}",
                hints::compaction_command("")
            )
        } else if is_far_below_quota(diagnostics) {
            problem += ". No member is near its quota, so a client may have raised it";
            "if writes may resume, run: etcdctl alarm disarm".into()
        } else {
            // The full member may not be among those that have responded.
            if let Some((fullest, quota)) = diagnostics.fullest()
                && raiser.is_some_and(|raiser| raiser.state.is_ok())
            {
                problem += &format!(". The database uses {quota}");
                problem += &space::explain(diagnostics, fullest);
            }

            if runs_only_oxetcd(diagnostics) {
                problem += ". Below 80%, the alarm clears itself if oxetcd has raised it, and otherwise needs etcdctl alarm disarm";
            }
            space_remedy(diagnostics)
        };

        let member = if id == 0 { String::new() } else { diagnostics.name_of(id) };
        findings.push(Finding { severity: Critical, check: "alarm", member, problem, remedy });
    }
}

/// Returns whether every member is known to use less than half of its quota.
fn is_far_below_quota(diagnostics: &Diagnostics) -> bool {
    let is_low = |member: &Member| member.quota().is_some_and(|quota| quota.percent() < 50);
    diagnostics.members.iter().all(is_low)
}

/// Returns how much of its memory the member's key index uses, if that is over 80%.
fn high_index_percent(member: &Member) -> Option<f64> {
    let used = member.metric("oxetcd_index_memory_bytes")?;
    let limit = member.metric("oxetcd_index_memory_limit_bytes")?;
    Some(100.0 * used / limit).filter(|percent| *percent > 80.0)
}

/// Returns whether the member's key index is nearer to its limit than its database is.
fn is_limited_by_index(member: &Member) -> bool {
    let quota_percent = member.quota().map_or(0, |quota| quota.percent());
    high_index_percent(member).is_some_and(|percent| percent > quota_percent as f64)
}

/// Returns how to recover from a CORRUPT alarm. Go etcd blames no member if no majority agrees.
fn corruption_remedy(diagnostics: &Diagnostics, blamed: Option<&Member>) -> String {
    let others_have_quorum = |blamed: &&Member| {
        let others = voters(diagnostics).filter(|m| m.id != blamed.id && m.is_running());
        2 * others.filter(|member| member.stall.is_none()).count() > diagnostics.voter_count()
    };

    match blamed.filter(others_have_quorum) {
        Some(member) => format!(
            "stop the corrupted member, move its data directory away, and run: {} ; then run \
             etcdctl alarm disarm",
            member.replace_command()
        ),
        None => "stop no member, because no intact majority is known. Start any that are down; \
                 otherwise save a snapshot of each member, and restore the right one with \
                 --bump-revision=1000000000 --mark-compacted, or a backup"
            .to_owned(),
    }
}

fn runs_only_oxetcd(diagnostics: &Diagnostics) -> bool {
    diagnostics.members.iter().all(is_oxetcd)
}

/// Returns how to make room in the database.
fn space_remedy(diagnostics: &Diagnostics) -> String {
    const CHOICE: &str = "raise --quota-backend-bytes on all members, or delete unneeded keys";

    let mut run = format!("run: {}", hints::compaction_command(""));
    if !runs_only_oxetcd(diagnostics) {
        run += " ; etcdctl defrag --cluster";
        if diagnostics.alarm_types().contains("NOSPACE") {
            run += " ; etcdctl alarm disarm";
        }
        if !diagnostics.members.iter().all(Member::is_direct) {
            run += " (on a host that reaches the members)";
        }
    }

    match space::history_share(diagnostics) {
        Some(share) if share >= HISTORY_SHARE => format!(
            "to discard the history, {run} ; to keep it short, set or lower \
             --auto-compaction-retention on all members"
        ),
        Some(_) => format!("{CHOICE} and then {run}"),
        None => format!("to discard the history, {run} ; if that frees too little, {CHOICE} first"),
    }
}

/// Reports the fullest member if it nears its quota. All members hold the same data, so the others
/// would add nothing, and neither would a warning beside NOSPACE.
fn near_quota(diagnostics: &Diagnostics) -> Option<Finding> {
    let (member, quota) = diagnostics.fullest()?;
    if diagnostics.alarm_types().contains("NOSPACE") {
        return None;
    }

    let problem = format!("the database uses {quota}{}", space::explain(diagnostics, member));
    let voter_quota = voters(diagnostics).filter_map(Member::quota).map(|quota| quota.max).min();
    let remedy = match voter_quota {
        Some(max) if member.is_learner && quota.max < max => {
            let name = member.display_name();
            format!("restart {name} with the voters' --quota-backend-bytes={max}")
        }
        _ => space_remedy(diagnostics),
    };
    Some(member.finding(quota.severity()?, "quota", problem, remedy))
}

/// Returns whether the member's metrics show that it runs oxetcd.
pub fn is_oxetcd(member: &Member) -> bool {
    member.activity.is_some()
        || member.metrics().is_some_and(|metrics| metrics.sum("oxetcd_scrubs_total").is_some())
}

fn check_fragmentation(member: &Member, state: &State, findings: &mut Vec<Finding>) {
    let free = state.size - state.size_in_use;
    if free >= FREE_BYTES_MIN && free as f64 >= FREE_SHARE * state.size as f64 {
        let problem = format!("{} of the {} database file is unused", size(free), size(state.size));
        let remedy = format!(
            "to reclaim the space, run: etcdctl --endpoints={} defrag",
            shell_quoted(&member.endpoint)
        );
        findings.push(member.finding(Note, "fragmentation", problem, remedy));
    }
}

/// Checks a member's lag, learner status, reported errors and latency.
fn check_status(
    diagnostics: &Diagnostics,
    member: &Member,
    state: &State,
    findings: &mut Vec<Finding>,
) {
    let same_cluster = || {
        states(diagnostics).map(|(_, other)| other).filter(|other| other.cluster == state.cluster)
    };
    let newest = |field: fn(&State) -> u64| same_cluster().map(field).max().unwrap_or(0);
    let newest_index = newest(|state| state.index);
    let newest_revision = newest(|state| state.revision.unsigned_abs());

    let behind = [
        ("raft index", newest_index.saturating_sub(state.index)),
        ("applied index", state.index.saturating_sub(state.applied)),
        ("revision", newest_revision.saturating_sub(state.revision.unsigned_abs())),
    ];
    for (label, lag) in behind.into_iter().filter(|(_, lag)| *lag > LAG_MAX) {
        let remedy =
            "run the check again; if the member does not catch up, check its disk, CPU and network";
        findings.push(member.finding(Warning, "lag", format!("{label} lags by {lag}"), remedy));
    }

    if member.is_learner && !member.is_replica() {
        let remedy = format!(
            "with --join or --autopilot, it becomes a voter once it has caught up; otherwise run: \
             etcdctl member promote {:x}",
            member.id
        );
        let problem = "this member is a learner: it has no vote, and its data was not compared \
                       because learners serve no hashes";
        findings.push(member.finding(Note, "learner", problem, remedy));
    }

    // `check_alarms` and `check_quorum` report alarms and a missing leader.
    let is_reported =
        |error: &str| ["NOSPACE", "CORRUPT", "no leader"].iter().any(|text| error.contains(text));
    for error in state.errors.iter().filter(|error| !is_reported(error)) {
        let problem = format!("member reports: {error}");
        findings.push(member.finding(Warning, "errors", problem, "see docs/reference/errors.md"));
    }

    if state.round_trip.as_secs_f64() > ROUND_TRIP_S {
        let round_trip = gocompat::format_duration(state.round_trip);
        let problem = format!("round-trip time from this host is {round_trip}");
        let remedy = "check the member's load and the network to it";
        findings.push(member.finding(Warning, "network", problem, remedy));
    }
}

/// Runs the checks that need a member's `/metrics` page, or reports that it is unavailable.
fn check_metrics(member: &Member, findings: &mut Vec<Finding>) {
    let scrape = match &member.scrape {
        Ok(scrape) => scrape,
        Err(reason) => {
            if member.state.is_ok() {
                let problem = format!(
                    "/metrics is unavailable ({reason}), so its progress, disk, network, clock \
                     and certificate were not checked"
                );
                let remedy = "allow this host to fetch /metrics from the member's client URL";
                findings.push(member.finding(Note, "metrics", problem, remedy));
            }
            return;
        }
    };

    if let Some(reason) = &member.baseline_error {
        let problem = format!(
            "one of two requests for /metrics failed ({reason}), so its disk latency and its \
             growth were not checked"
        );
        let remedy = "run the check again, with a longer --command-timeout";
        findings.push(member.finding(Note, "metrics", problem, remedy));
    }

    check_fault_gauges(member, scrape, findings);
    check_clock_and_certificate(member, scrape, findings);
    check_peer_latency(member, scrape, findings);
}

/// Reports the faults that an oxetcd member has detected itself.
fn check_fault_gauges(member: &Member, scrape: &Scrape, findings: &mut Vec<Finding>) {
    if scrape.metrics.sum("oxetcd_disk_full") == Some(1.0) {
        let problem = "its disk is full, so it rejects puts or falls behind";
        let remedy = "free disk space, or delete unneeded keys and compact";
        findings.push(member.finding(Critical, "disk-full", problem.to_owned(), remedy));
    }

    if let Some(percent) = high_index_percent(member) {
        let problem =
            format!("its key index uses {percent:.0}% of its memory; 100% raises NOSPACE");
        let remedy = "delete unneeded keys and compact, or give it more memory (--memory-limit)";
        findings.push(member.finding(Warning, "index-memory", problem, remedy));
    }

    if scrape.metrics.sum("oxetcd_state_disputed") == Some(1.0) {
        let problem = "its data differs from a peer's, and no majority shows which is correct";
        let remedy = "start any stopped members, or compare the data and replace the wrong member; \
                      two members that agree may be copies of each other";
        findings.push(member.finding(Critical, "state", problem.to_owned(), remedy));
    }

    if scrape.metrics.sum("oxetcd_foreign_peers").is_some_and(|peers| peers > 0.0) {
        let problem = "a peer has a different history, so the two do not replicate to each other";
        let remedy = "find the peer in this member's log, decide which history to keep, and \
                      replace the members that have the other one";
        findings.push(member.finding(Critical, "history", problem.to_owned(), remedy));
    }

    if scrape.metrics.sum(WAITING_FOR_ENTRIES) == Some(1.0) {
        let problem = "it withholds its vote, because it has lost data, and the running voters may \
                       lack entries that were acknowledged";
        let remedy = "mount its volume, and start all members with their data; if that is lost, \
                      run: etcdctl cluster resume";
        findings.push(member.finding(Critical, "entries", problem.to_owned(), remedy));
    }

    if scrape.metrics.sum(FENCED) == Some(1.0) {
        let problem = "it withholds its vote and has stopped serving, because another cluster has \
                       taken the place of its own";
        let remedy = "for the cause and the choices, run: etcdctl cluster resume --dry-run";
        findings.push(member.finding(Critical, "fenced", problem.to_owned(), remedy));
    }

    if scrape.metrics.sum("oxetcd_peer_port_exposed") == Some(1.0) {
        let problem = "authentication is enabled, but its peer port admits clients too, and gives \
                       them all data";
        let remedy = "use peer TLS with a CA that signs no client certificates, or set \
                      --peer-cert-allowed-cn";
        findings.push(member.finding(Warning, "peer-access", problem.to_owned(), remedy));
    }
}

/// Checks a member's clock against this host's, and the expiry of its server certificate.
fn check_clock_and_certificate(member: &Member, scrape: &Scrape, findings: &mut Vec<Finding>) {
    if let Some(offset) = scrape.clock_offset.filter(|offset| offset.abs() > CLOCK_SKEW_MAX_S) {
        let direction = if offset > 0.0 { "ahead of" } else { "behind" };
        let problem =
            format!("the member's clock is {:.0} s {direction} this host's", offset.abs());
        let remedy = "synchronize the clocks of all hosts (chrony, ntpd)";
        findings.push(member.finding(Warning, "clock", problem, remedy));
    }

    if let Some(days) = scrape.certificate_days.filter(|days| *days < DAYS_WARNING) {
        let severity = if days < DAYS_CRITICAL { Critical } else { Warning };
        let problem = format!("server certificate expires in {days} days");
        let remedy = "replace the files given by --cert-file and --key-file; they are reloaded \
                      without a restart";
        findings.push(member.finding(severity, "certificate", problem, remedy));
    }
}

fn check_peer_latency(member: &Member, scrape: &Scrape, findings: &mut Vec<Finding>) {
    // The p99 is the upper bound of a bucket, whose lower bound is half of that.
    if scrape.peer_round_trip.is_some_and(|bound| bound / 2.0 > ROUND_TRIP_S) {
        let limit = milliseconds(ROUND_TRIP_S);
        let problem = format!("over 1% of the round trips to peers since startup exceeded {limit}");
        let remedy = "reduce the latency between members, or raise --heartbeat-interval and \
                      --election-timeout on all of them";
        findings.push(member.finding(Warning, "network", problem, remedy));
    }
}

/// Returns one finding for all disks that were slow recently. It quotes the mean, because a
/// histogram has no exact quantiles.
fn slow_disks(diagnostics: &Diagnostics) -> Option<Finding> {
    // WAL syncs come first, because each write waits for them.
    for (label, histogram, limit) in [
        ("WAL sync", "etcd_disk_wal_fsync_duration_seconds", WAL_FSYNC_S),
        ("backend commit", "etcd_disk_backend_commit_duration_seconds", BACKEND_COMMIT_S),
    ] {
        let mut slow = Vec::new();
        let mut window = std::time::Duration::ZERO;
        for member in &diagnostics.members {
            if let Some(recent) = member.recent()
                && let Some(total_s) = recent.increase(&format!("{histogram}_sum"))
                && let Some(count) = recent.increase(&format!("{histogram}_count"))
                && total_s > SYNC_TIME_MIN_S.max(count * limit)
            {
                slow.push(format!(
                    "{} on {}",
                    milliseconds(total_s / count),
                    member.display_name()
                ));
                window = window.max(recent.elapsed);
            }
        }

        if !slow.is_empty() {
            let problem = format!(
                "in the last {}, the average {label} took {} (recommended: under {})",
                age(window),
                slow.join(", "),
                milliseconds(limit)
            );
            let remedy = "move the data directory to a faster or dedicated disk";
            return Some(cluster_finding(Warning, "disk", problem, remedy));
        }
    }
    None
}

fn milliseconds(seconds: f64) -> String {
    format!("{:.0} ms", seconds * 1000.0)
}

/// Checks that all members have the same cluster ID and versions, and reports an ongoing downgrade.
fn check_versions(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let distinct = |field: fn(&State) -> &String| {
        // Go etcd 3.5 reports no storage version, nor does a member of a cluster that just formed.
        let versions = states(diagnostics).map(|(_, state)| field(state).clone());
        versions.filter(|version| !version.is_empty()).collect::<BTreeSet<_>>()
    };
    let join = |all: BTreeSet<String>| Vec::from_iter(all).join(", ");

    if clusters(diagnostics).len() > 1 {
        let problem = "the endpoints belong to different clusters";
        let remedy = "pass the endpoints of one cluster; if they should be one, each may have \
                      writes that the other lacks, so compare their data, move away the data \
                      directories of the one that you give up, and let those machines --join";
        findings.push(cluster_finding(Critical, "cluster", problem, remedy));
    }

    for (check, label, all) in [
        ("version", "versions", distinct(|state| &state.version)),
        ("storage-version", "storage versions", distinct(|state| &state.storage_version)),
    ] {
        if all.len() > 1 {
            let problem = format!("members have different {label}: {}", join(all));
            let remedy = "finish the ongoing upgrade or downgrade";
            findings.push(cluster_finding(Note, check, problem, remedy));
        }
    }

    if let Some(target) = states(diagnostics).find_map(|(_, state)| state.downgrade.as_ref()) {
        let problem = format!("a downgrade to {target} is enabled");
        let remedy =
            "replace the etcd binaries one member at a time, or run etcdctl downgrade cancel";
        findings.push(cluster_finding(Note, "downgrade", problem, remedy));
    }
}

/// Members with the same compact revision, grouped by the hash of their data.
type MembersByHash<'a> = BTreeMap<u32, Vec<&'a Member>>;

/// Compares the voters' hashes, and blames a member only if a quorum of the others agrees.
fn check_hashes(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let Some(hashes) = diagnostics.comparable_groups() else { return };

    let voter_count = voters(diagnostics).count().max(hashes.values().map(Vec::len).sum());
    let groups: BTreeMap<i64, Tally<u32, &Member>> =
        hashes.into_iter().map(|(revision, group)| (revision, Tally::from_iter(group))).collect();

    // The members know whose database is only a copy. If they dispute, a majority proves nothing.
    let mut scrapes = diagnostics.members.iter().filter_map(|member| member.scrape.as_ref().ok());
    let is_disputed =
        scrapes.any(|scrape| scrape.metrics.sum("oxetcd_state_disputed") == Some(1.0));

    // Compare the hashes within each group.
    for tally in groups.values().filter(|tally| tally.0.len() > 1) {
        match tally.majority(voter_count) {
            Some((good, _)) if !is_disputed => blame_minority(&tally.0, *good, findings),
            _ => findings.push(undecided_mismatch(&tally.0)),
        }
    }

    // Report what could not be compared.
    let mut skipped = diagnostics.unhashed.clone();
    if groups.len() > 1 {
        let group = |(revision, Tally(by_hash)): (&i64, &Tally<u32, &Member>)| {
            format!("{revision} on {}", names(by_hash.values().flatten().copied()))
        };
        let sides: Vec<_> = groups.iter().map(group).collect();
        skipped.push(format!("compact revisions differ ({})", sides.join("; ")));
    }

    if !skipped.is_empty() {
        let problem = format!("not all members' data was compared: {}", skipped.join("; "));
        let remedy = "run the check again; use root if auth is enabled, and a longer \
                      --command-timeout if hashing timed out";
        findings.push(cluster_finding(Warning, "hash", problem, remedy));
    }
}

/// Reports each member whose hash is not `good`, the hash that a quorum agrees on.
fn blame_minority(by_hash: &MembersByHash<'_>, good: u32, findings: &mut Vec<Finding>) {
    let majority = names(by_hash[&good].iter().copied());

    for (hash, members) in by_hash.iter().filter(|(hash, _)| **hash != good) {
        for member in members {
            let problem = format!(
                "this member's data differs from that of {majority} (hash {hash}, not {good})"
            );
            let remedy = format!(
                "stop it, move its data directory away, and run: {}",
                member.replace_command()
            );
            findings.push(member.finding(Critical, "hash", problem, remedy));
        }
    }
}

/// Returns the finding for different hashes of which none is known to be right.
fn undecided_mismatch(by_hash: &MembersByHash<'_>) -> Finding {
    let sides: Vec<String> = by_hash
        .iter()
        .map(|(hash, members)| format!("{hash} on {}", names(members.clone())))
        .collect();

    let problem = format!(
        "members hold different data, and no quorum agrees independently: hash {}",
        sides.join("; hash ")
    );
    let remedy =
        "save a snapshot of each member and compare their keys before you replace any of them";
    cluster_finding(Critical, "hash", problem, remedy)
}

/// Returns the shortest way to add a voter that works in this cluster.
fn how_to_add(diagnostics: &Diagnostics) -> String {
    const ADD: &str = "etcdctl member add NAME --peer-urls=URL --learner";

    let Some(member) = voters(diagnostics).find(|member| is_oxetcd(member)) else {
        return format!("{ADD}, start it, etcdctl member promote NAME");
    };
    let urls = shell_quoted(&member.peer_urls.join(","));
    let join = format!(
        "start etcd on a new machine with --join={urls} and its own --name, --listen-peer-urls, \
         --listen-client-urls and --advertise-client-urls"
    );

    // Such a cluster refuses machines that add themselves.
    let is_exposed = member.metric("oxetcd_peer_port_exposed") == Some(1.0);
    if is_exposed { format!("{ADD}, then {join}") } else { join }
}

/// Checks the number of voters.
fn check_cluster_size(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let count = voters(diagnostics).count();
    let add = how_to_add(diagnostics);

    if count == 1 {
        let problem = "the cluster has one voter and cannot tolerate any failure";
        let remedy = format!("grow the cluster to three voters: {add}");
        findings.push(cluster_finding(Note, "size", problem, remedy));
    } else if count > 1 && count.is_multiple_of(2) {
        let problem = format!(
            "the cluster has {count} voters; an even number adds no fault tolerance compared with \
             {}",
            count - 1
        );
        let remedy = format!("add a voter ({add}) or remove one (etcdctl member remove NAME)");
        findings.push(cluster_finding(Warning, "size", problem, remedy));
    }

    if count > VOTERS_MAX {
        let quorum = count / 2 + 1;
        let problem =
            format!("the cluster has {count} voters, so each write waits for {quorum} of them");
        let remedy = format!("use at most {VOTERS_MAX} voters: etcdctl member remove NAME");
        findings.push(cluster_finding(Warning, "size", problem, remedy));
    }
}

/// Checks whether the history has never been compacted, or not for a long time.
fn check_compaction(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let hashes = diagnostics.members.iter().filter_map(|member| member.hash);
    let Some(compacted) = hashes.map(|hash| hash.compacted).max() else { return };
    let compacted = compacted.max(0);
    let revision = states(diagnostics).map(|(_, state)| state.revision).max().unwrap_or(0);
    let kept = revision - compacted;

    let (severity, problem) = match compacted {
        0 if kept >= HISTORY_WARNING => {
            (Warning, "the history has never been compacted".to_owned())
        }
        0 if kept >= HISTORY_NOTE => (Note, "the history has never been compacted".to_owned()),
        1.. if kept >= HISTORY_SINCE => {
            (Note, format!("the last compaction was at revision {compacted}"))
        }
        _ => return,
    };

    let problem = format!("{problem}: {kept} revisions are retained");
    let remedy = "start all members with --auto-compaction-retention=1h, or compact periodically \
                  as Kubernetes does";
    findings.push(cluster_finding(severity, "compaction", problem, remedy));
}

#[cfg(test)]
mod tests {
    use super::super::{Hash, Scrape};
    use super::*;

    fn member(id: u64) -> Member {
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

    fn cluster(count: u64) -> Diagnostics {
        let members = (1..=count).map(member).collect();
        Diagnostics { members, is_listed: true, ..Diagnostics::default() }
    }

    /// Returns three voters and the replica m4.
    fn cluster_with_replica() -> Diagnostics {
        let mut diagnostics = cluster(4);
        let replica = &mut diagnostics.members[3];
        replica.is_learner = true;
        replica.state.as_mut().unwrap().members = vec![api::pb::etcdserverpb::Member::default()];
        diagnostics
    }

    fn raise(diagnostics: &mut Diagnostics, alarm: &str) {
        for member in &mut diagnostics.members {
            member.state.as_mut().unwrap().errors.push(alarm.into());
        }
    }

    /// Sets the metrics of the member at `index`.
    fn export(diagnostics: &mut Diagnostics, index: usize, page: &str) {
        let scrape = diagnostics.members[index].scrape.as_mut().unwrap();
        scrape.metrics = crate::session::metrics::Metrics::parse(page);
        progress::set_stalls(&mut diagnostics.members);
    }

    fn stalled(id: u64, cause: &str) -> String {
        format!("oxetcd_member_stalled{{cause=\"{cause}\",member_id=\"{id:x}\"}} 1\n")
    }

    fn lose_leader(members: &mut [Member]) {
        for member in members {
            member.probe = None;
            if let Ok(state) = &mut member.state {
                state.leader = 0;
            }
        }
    }

    fn remedy_for(diagnostics: &Diagnostics, check: &str) -> Option<String> {
        let mut findings = diagnose(diagnostics).into_iter();
        findings.find(|finding| finding.check == check).map(|finding| finding.remedy)
    }

    fn finding_keys(diagnostics: &Diagnostics) -> Vec<(Severity, &'static str, String)> {
        diagnose(diagnostics)
            .into_iter()
            .map(|finding| (finding.severity, finding.check, finding.member))
            .collect()
    }

    fn one(
        severity: Severity,
        check: &'static str,
        member: &str,
    ) -> Vec<(Severity, &'static str, String)> {
        vec![(severity, check, member.to_owned())]
    }

    #[test]
    fn a_healthy_cluster_of_three_or_five_has_no_findings() {
        assert_eq!(finding_keys(&cluster(3)), []);
        assert_eq!(finding_keys(&cluster(5)), []);
    }

    #[test]
    fn member_that_only_some_members_list_is_reported() {
        let entry = |id| api::pb::etcdserverpb::Member { id, ..Default::default() };
        let mut diagnostics = cluster(3);
        for (member, count) in diagnostics.members.iter_mut().zip([3, 3, 4]) {
            let state = member.state.as_mut().unwrap();
            state.members = (1..=count).map(entry).collect();
            state.is_idle = true;
        }

        assert_eq!(finding_keys(&diagnostics), one(Critical, "member-list", ""));
        assert!(diagnose(&diagnostics)[0].problem.ends_with("listed by m3, but not by m1, m2"));

        diagnostics.members[2].state.as_mut().unwrap().applied -= 1;
        assert_eq!(finding_keys(&diagnostics), one(Warning, "member-list", ""));
    }

    #[test]
    fn a_missing_storage_version_is_not_a_different_one() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].state.as_mut().unwrap().storage_version.clear();
        assert_eq!(finding_keys(&diagnostics), []);

        diagnostics.members[2].state.as_mut().unwrap().storage_version = "3.6.0".into();
        assert_eq!(finding_keys(&diagnostics), one(Note, "storage-version", ""));
    }

    #[test]
    fn accepted_loss_is_a_warning() {
        let mut diagnostics = cluster(3);
        let page = "oxetcd_automatic_actions_total{action=\"accept_loss\"} 1\n";
        diagnostics.members[0].scrape.as_mut().unwrap().metrics =
            crate::session::metrics::Metrics::parse(page);

        assert_eq!(finding_keys(&diagnostics)[..1], one(Warning, "loss", "m1"));
    }

    #[test]
    fn only_automatic_actions_that_were_taken_are_reported() {
        let mut diagnostics = cluster(3);
        for (member, count) in diagnostics.members.iter_mut().zip([0, 2]) {
            let page = format!(
                "oxetcd_automatic_actions_total{{action=\"compact\"}} 0\n\
                 oxetcd_automatic_actions_total{{action=\"promote\"}} {count}\n"
            );
            member.scrape.as_mut().unwrap().metrics =
                crate::session::metrics::Metrics::parse(&page);
        }

        assert_eq!(finding_keys(&diagnostics), one(Note, "automatic", "m2"));
        assert!(diagnose(&diagnostics)[0].problem.ends_with("started: promote=2"));
    }

    #[test]
    fn lost_quorum_is_detected_from_metrics_when_status_fails() {
        let metrics = crate::session::metrics::Metrics::parse("etcd_server_has_leader 0\n");
        let scrape = Ok(Scrape { metrics, ..Scrape::default() });
        let leaderless =
            Member { state: Err("no response".into()), is_listed: false, scrape, ..member(1) };
        let diagnostics = Diagnostics { members: vec![leaderless], ..Diagnostics::default() };

        assert_eq!(finding_keys(&diagnostics), one(Critical, "quorum", ""));
        assert!(diagnose(&diagnostics)[0].problem.starts_with("m1 is running but has no leader: "));
    }

    #[test]
    fn member_faults_are_attributed_to_the_member() {
        type InjectFault = fn(&mut Member);
        fn state(member: &mut Member) -> &mut State {
            member.state.as_mut().unwrap()
        }
        fn web(member: &mut Member) -> &mut Scrape {
            member.scrape.as_mut().unwrap()
        }

        let table: [(Severity, &str, InjectFault); 14] = [
            (Critical, "unreachable", |m| m.state = Err("connection refused; start it".into())),
            (Critical, "quota", |m| state(m).size = 2_100_000_000),
            (Warning, "quota", |m| state(m).size = 1_800_000_000),
            (Note, "fragmentation", |m| {
                state(m).size = 300 << 20;
                state(m).size_in_use = 100 << 20;
            }),
            (Warning, "lag", |m| {
                state(m).index = 3999;
                state(m).applied = 3999;
            }),
            (Warning, "lag", |m| state(m).applied = 3999),
            (Note, "learner", |m| m.is_learner = true),
            (Warning, "errors", |m| state(m).errors.push("something".into())),
            (Warning, "clock", |m| web(m).clock_offset = Some(-3.0)),
            (Critical, "certificate", |m| web(m).certificate_days = Some(2)),
            (Warning, "certificate", |m| web(m).certificate_days = Some(29)),
            (Warning, "network", |m| web(m).peer_round_trip = Some(f64::INFINITY)),
            (Warning, "network", |m| state(m).round_trip = std::time::Duration::from_millis(101)),
            (Note, "metrics", |m| m.scrape = Err("connection refused".into())),
        ];

        for (severity, check, fault) in table {
            let mut diagnostics = cluster(4);
            // Make the fourth member a learner, which leaves three voters.
            diagnostics.members[3].is_learner = true;
            fault(&mut diagnostics.members[1]);

            let is_reported = |all: &[(Severity, &str, String)]| {
                all.contains(&(severity, check, "m2".to_owned()))
            };
            assert!(
                is_reported(&finding_keys(&diagnostics)),
                "{check}: {:?}",
                finding_keys(&diagnostics)
            );

            diagnostics.members[1] = member(2);
            assert!(
                !is_reported(&finding_keys(&diagnostics)),
                "{check}: {:?}",
                finding_keys(&diagnostics)
            );
        }
    }

    #[test]
    fn oxetcd_metrics_change_the_quota_rule_and_report_disputes() {
        let mut diagnostics = cluster(3);
        let state = diagnostics.members[1].state.as_mut().unwrap();
        state.quota = 100;
        state.size = 99;
        state.size_in_use = 50;

        assert_eq!(finding_keys(&diagnostics), one(Critical, "quota", "m2"));

        diagnostics.members[1].scrape.as_mut().unwrap().metrics =
            crate::session::metrics::Metrics::parse(
                "oxetcd_scrubs_total 0\noxetcd_state_disputed 1\n",
            );
        assert_eq!(finding_keys(&diagnostics), one(Critical, "state", "m2"));
    }

    #[test]
    fn foreign_peers_and_an_exposed_peer_port_are_reported() {
        let findings = |metrics: &str| {
            let mut diagnostics = cluster(3);
            let scrape = diagnostics.members[1].scrape.as_mut().unwrap();
            scrape.metrics = crate::session::metrics::Metrics::parse(metrics);
            finding_keys(&diagnostics)
        };

        assert_eq!(findings("oxetcd_foreign_peers 0\noxetcd_peer_port_exposed 0\n"), []);
        assert_eq!(findings("oxetcd_foreign_peers 2\n"), one(Critical, "history", "m2"));
        assert_eq!(findings("oxetcd_peer_port_exposed 1\n"), one(Warning, "peer-access", "m2"));
    }

    #[test]
    fn backup_age_comes_from_the_best_informed_members() {
        let findings = |views: [(u64, u64); 3]| {
            let mut diagnostics = cluster(3);
            for (member, (revision, age)) in diagnostics.members.iter_mut().zip(views) {
                member.scrape.as_mut().unwrap().metrics = crate::session::metrics::Metrics::parse(
                    &format!(
                        "oxetcd_backup_restorable_revision {revision}\noxetcd_backup_age_seconds {age}\n"
                    ),
                );
            }
            finding_keys(&diagnostics)
        };

        assert_eq!(findings([(9, 1), (5, 29), (0, 5000)]), []);
        assert_eq!(findings([(9, 61), (9, 0), (0, 2)]), one(Warning, "backup", ""));
        assert_eq!(findings([(9, 4000); 3]), one(Critical, "backup", ""));
    }

    #[test]
    fn tolerated_backup_age_follows_the_interval() {
        for (is_leader, interval, age, warns) in
            [(1, 120, 125, false), (1, 10, 75, true), (0, 10, 310, false), (0, 10, 400, true)]
        {
            let page = format!(
                "oxetcd_backup_restorable_revision 9\noxetcd_backup_age_seconds {age}\n\
                 oxetcd_backup_interval_seconds {interval}\netcd_server_is_leader {is_leader}\n"
            );
            let mut diagnostics = cluster(1);
            diagnostics.members[0].scrape.as_mut().unwrap().metrics =
                crate::session::metrics::Metrics::parse(&page);

            let findings = diagnose(&diagnostics);
            assert_eq!(findings.iter().any(|finding| finding.check == "backup"), warns, "{page}");
        }
    }

    #[test]
    fn remedy_for_a_small_quota_names_the_replica() {
        let mut diagnostics = cluster_with_replica();
        let state = diagnostics.members[3].state.as_mut().unwrap();
        state.quota = 100;
        state.size = 99;

        let remedy = remedy_for(&diagnostics, "quota").unwrap();
        assert_eq!(remedy, "restart m4 with the voters' --quota-backend-bytes=2147483648");
    }

    #[test]
    fn replica_in_the_last_learner_slot_is_reported() {
        for (max, expected) in [(1, Some("restart each member with --max-learners=2")), (2, None)] {
            let mut diagnostics = cluster_with_replica();
            diagnostics.members[0].scrape.as_mut().unwrap().metrics =
                crate::session::metrics::Metrics::parse(&format!("oxetcd_max_learners {max}\n"));

            assert_eq!(remedy_for(&diagnostics, "max-learners").as_deref(), expected);
        }
    }

    #[test]
    fn cluster_wide_problems_are_reported() {
        assert_eq!(finding_keys(&cluster(1)), one(Note, "size", ""));
        assert_eq!(finding_keys(&cluster(4)), one(Warning, "size", ""));
        assert_eq!(finding_keys(&cluster(9)), one(Warning, "size", ""));

        let mut diagnostics = cluster(3);
        for at in [0, 2] {
            diagnostics.members[at].state.as_mut().unwrap().errors =
                vec!["memberID:2  alarm:NOSPACE ".into()];
        }
        assert_eq!(finding_keys(&diagnostics), one(Critical, "alarm", "m2"));

        let mut diagnostics = cluster(3);
        for at in [1, 2] {
            diagnostics.members[at].state = Err("connection refused; start it".into());
        }

        // A successful read proves a quorum, so the members are only unreachable from this host.
        let has_finding = |diagnostics: &Diagnostics, check| {
            diagnose(diagnostics).iter().any(|finding| finding.check == check)
        };
        assert!(
            has_finding(&diagnostics, "reach") && !has_finding(&diagnostics, "quorum"),
            "{:?}",
            diagnose(&diagnostics)
        );

        lose_leader(&mut diagnostics.members);
        assert!(!has_finding(&diagnostics, "reach"));
        let findings = diagnose(&diagnostics);
        assert_eq!((findings[0].check, findings[0].severity), ("quorum", Critical));
        assert!(findings[0].problem.contains("m2 is unreachable (http://h2:2379: connection ref"));
        assert_eq!(findings.len(), 1, "the dead members are not reported again");

        let mut diagnostics = cluster(3);
        for member in &mut diagnostics.members {
            member.state.as_mut().unwrap().leader = 0;
        }
        assert_eq!(finding_keys(&diagnostics), one(Critical, "leader", ""));

        let mut diagnostics = cluster(3);
        diagnostics.members[2].name.clear();
        diagnostics.members[2].state = Err("it never started".into());
        assert_eq!(diagnose(&diagnostics)[0].check, "unstarted");

        let gone = Diagnostics {
            members: vec![Member { endpoint: "a:1".into(), ..Member::default() }],
            ..Diagnostics::default()
        };
        assert_eq!(diagnose(&gone)[0].check, "unreachable");
    }

    #[test]
    fn hash_mismatch_is_distinguished_from_compaction_skew() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].hash = Some(Hash { hash: 8, revision: 500, compacted: 2 });
        assert_eq!(
            finding_keys(&diagnostics),
            one(Warning, "hash", ""),
            "m2 could not be compared"
        );

        diagnostics.members[1].hash = Some(Hash { hash: 8, revision: 500, compacted: 1 });
        assert_eq!(
            finding_keys(&diagnostics),
            one(Critical, "hash", "m2"),
            "only the minority is blamed"
        );

        let scrape = diagnostics.members[1].scrape.as_mut().unwrap();
        let disputed = crate::session::metrics::Metrics::parse("oxetcd_state_disputed 1\n");
        let undisputed = std::mem::replace(&mut scrape.metrics, disputed);
        let keys = finding_keys(&diagnostics);
        assert!(keys.contains(&one(Critical, "hash", "")[0]), "a dispute blames no member");
        diagnostics.members[1].scrape.as_mut().unwrap().metrics = undisputed;

        diagnostics.members[2].hash = Some(Hash { hash: 7, revision: 500, compacted: 1 });
        assert_eq!(
            finding_keys(&diagnostics),
            one(Critical, "hash", ""),
            "without a quorum no member is blamed"
        );

        let mut diagnostics = cluster(3);
        diagnostics.members[0].state.as_mut().unwrap().version = "3.6.0".into();
        assert_eq!(finding_keys(&diagnostics), one(Note, "version", ""));

        diagnostics.members[0].state.as_mut().unwrap().cluster = 8;
        diagnostics.members[0].state.as_mut().unwrap().leader = 9;
        let first = diagnostics.members[0].state.as_mut().unwrap();
        first.index = 90_000;
        first.applied = 90_000;
        assert_eq!(
            finding_keys(&diagnostics),
            [one(Critical, "cluster", ""), one(Note, "version", "")].concat()
        );
    }

    #[test]
    fn split_brain_blames_neither_side() {
        for is_majority_listed in [false, true] {
            let mut diagnostics = cluster(3);
            for member in &mut diagnostics.members {
                let (leader, size) = if member.id == 1 { (1, 1) } else { (2, 3) };
                member.is_listed = member.id == 1 || is_majority_listed;
                let state = member.state.as_mut().unwrap();
                state.leader = leader;
                state.members = (1..=size)
                    .map(|id| api::pb::etcdserverpb::Member { id, ..Default::default() })
                    .collect();
            }
            assert_eq!(finding_keys(&diagnostics), one(Critical, "split-brain", ""));
        }
    }

    #[test]
    fn different_revisions_at_one_index_are_critical_only_on_idle_members() {
        let mut diagnostics = cluster(3);
        diagnostics.members[0].state.as_mut().unwrap().revision += 1;
        assert_eq!(finding_keys(&diagnostics), []);

        for member in &mut diagnostics.members {
            member.state.as_mut().unwrap().is_idle = true;
        }
        assert_eq!(finding_keys(&diagnostics), one(Critical, "revision", ""));
    }

    #[test]
    fn a_learner_alone_does_not_make_a_cluster_healthy() {
        let learner = Member { is_listed: false, is_learner: true, ..member(4) };
        let diagnostics = Diagnostics { members: vec![learner], ..Diagnostics::default() };
        assert_eq!(
            finding_keys(&diagnostics),
            [one(Critical, "unreachable", ""), one(Note, "learner", "m4")].concat()
        );
    }

    #[test]
    fn checks_that_did_not_run_are_warnings() {
        let mut diagnostics = cluster(3);
        diagnostics.members[2].hash = None;
        diagnostics.unhashed = vec!["m3 did not return its hash".into()];
        assert_eq!(finding_keys(&diagnostics), one(Warning, "hash", ""));

        let unlisted = Member { is_listed: false, ..member(1) };
        assert_eq!(
            finding_keys(&Diagnostics { members: vec![unlisted], ..Diagnostics::default() }),
            one(Warning, "members", "")
        );
    }

    #[test]
    fn member_without_a_leader_in_a_working_cluster_is_critical() {
        let mut diagnostics = cluster(3);
        diagnostics.members[2].state.as_mut().unwrap().leader = 0;
        assert_eq!(finding_keys(&diagnostics), one(Critical, "leader", "m3"));
    }

    #[test]
    fn long_uncompacted_history_is_reported() {
        let mut diagnostics = cluster(3);
        let mut with = |revision: i64, compacted: i64| {
            for member in &mut diagnostics.members {
                member.state.as_mut().unwrap().revision = revision;
                member.hash = Some(Hash { hash: 9, revision, compacted });
            }
            finding_keys(&diagnostics)
        };

        assert_eq!(with(999, -1), []);
        assert_eq!(with(1000, -1), one(Note, "compaction", ""));
        assert_eq!(with(100_000, 0), one(Warning, "compaction", ""));
        // A cluster last compacted at revision 5 is still reported, once it retains `HISTORY_SINCE`
        // revisions.
        assert_eq!(with(100_004, 5), []);
        assert_eq!(with(100_005, 5), one(Note, "compaction", ""));
        assert_eq!(with(9_100_005, 9_000_006), []);
    }

    #[test]
    fn commands_in_remedies_go_to_the_examined_cluster() {
        let remedy = "run: etcdctl a $(etcdctl b) ; etcdctl --endpoints=m2 c";
        assert_eq!(
            with_connection_flags(remedy, " --endpoints=prod --user=u"),
            "run: etcdctl --endpoints=prod --user=u a $(etcdctl --endpoints=prod --user=u:PASSWORD \
             b) ; etcdctl --user=u --endpoints=m2 c"
        );

        // Discovery would override the endpoint.
        let one_member = "etcdctl --endpoints=m2 defrag";
        assert_eq!(with_connection_flags(one_member, " --discovery-srv=example.com"), one_member);
    }

    #[test]
    fn silent_majority_may_be_a_partition() {
        let mut diagnostics = cluster(3);
        lose_leader(&mut diagnostics.members);
        for member in &mut diagnostics.members[1..] {
            member.state = Err("request timed out; check it".into());
        }
        assert!(diagnose(&diagnostics)[0].remedy.starts_with("first check on their machines"));
    }

    #[test]
    fn corrupted_member_is_stopped_only_if_a_quorum_remains() {
        for (voters, alarm, advice) in [
            (3, "memberID:1 alarm:CORRUPT", "stop the"),
            (2, "memberID:1 alarm:CORRUPT", "stop no"),
            (3, "alarm:CORRUPT", "stop no"),
        ] {
            let mut diagnostics = cluster(voters);
            raise(&mut diagnostics, alarm);

            let findings = diagnose(&diagnostics);
            assert!(findings[0].remedy.starts_with(advice), "{findings:?}");
        }
    }

    #[test]
    fn nospace_from_the_key_index_asks_for_memory() {
        let page = "oxetcd_index_memory_bytes 100\noxetcd_index_memory_limit_bytes 100\n";
        let metrics = crate::session::metrics::Metrics::parse(page);

        let mut diagnostics = cluster(3);
        raise(&mut diagnostics, "memberID:1 alarm:NOSPACE");
        diagnostics.members[0].scrape = Ok(Scrape { metrics, ..Scrape::default() });
        assert!(diagnose(&diagnostics)[0].remedy.contains("--memory-limit"));
    }

    #[test]
    fn urls_in_commands_are_quoted() {
        let mut diagnostics = cluster(1);
        diagnostics.members[0].peer_urls = vec!["http://a$(id):2380".into()];

        let command = diagnostics.members[0].replace_command();
        assert!(command.ends_with("--peer-urls='http://a$(id):2380'"), "{command}");
    }

    #[test]
    fn stalled_member_is_named_and_adds_no_fault_tolerance() {
        for count in [1, 3] {
            let mut diagnostics = cluster(count);
            let page = stalled(1, "wal") + "oxetcd_disk_pending_sync_seconds 21.2\n";
            export(&mut diagnostics, 0, &page);

            let findings = diagnose(&diagnostics);
            assert_eq!(findings[0].severity, Critical);
            assert_eq!(
                findings[0].headline(),
                "stall: m1: WAL syncs are stalled; a disk sync has been pending for 21 s"
            );
            assert_eq!(diagnostics.healthy_voter_count() as u64, count - 1);
        }
    }

    #[test]
    fn stalled_replication_names_the_former_leader() {
        let mut diagnostics = cluster(3);
        lose_leader(&mut diagnostics.members);
        let page = [2, 3].map(|id| stalled(id, "replication")).concat();
        export(&mut diagnostics, 0, &page);

        let findings = super::super::once_each(&diagnose(&diagnostics));
        assert_eq!(
            findings[0].headline(),
            "stall: m2, m3: replication from the former leader (m1) is stalled"
        );
    }

    #[test]
    fn dead_members_and_outdated_reports_are_not_stalls() {
        let mut diagnostics = cluster(5);
        diagnostics.members[4].state = Err("connection refused; start it".into());
        diagnostics.members[4].scrape = Member::default().scrape;
        lose_leader(&mut diagnostics.members[3..]);
        export(&mut diagnostics, 0, &stalled(5, "replication"));
        export(&mut diagnostics, 3, &stalled(2, "wal"));

        assert_eq!(remedy_for(&diagnostics, "stall"), None);
    }

    #[test]
    fn stall_without_a_status_is_not_a_lost_quorum() {
        let stall = [one(Critical, "stall", "m1"), one(Warning, "members", "")].concat();

        for (cause, expected) in [("wal", stall), ("quorum", one(Critical, "quorum", ""))] {
            let state = Err("no response".into());
            let hung = Member { id: 0, is_listed: false, state, probe: None, ..member(1) };
            let mut diagnostics = Diagnostics { members: vec![hung], ..Diagnostics::default() };
            let page =
                format!("etcd_server_has_leader 0\noxetcd_server_stalled{{cause=\"{cause}\"}} 1\n");
            export(&mut diagnostics, 0, &page);

            assert_eq!(finding_keys(&diagnostics), expected);
        }
    }

    #[test]
    fn preferred_leader_that_stepped_down_is_checked_first() {
        for (count, advice) in [(0, "to transfer leadership now"), (1, "m2 has stepped down")] {
            let page = format!(
                "oxetcd_leader_priority 9\n\
                 oxetcd_automatic_actions_total{{action=\"step_down\"}} {count}\n"
            );
            let mut diagnostics = cluster(3);
            export(&mut diagnostics, 1, &page);

            let remedy = remedy_for(&diagnostics, "priority").unwrap();
            assert!(remedy.starts_with(advice), "{remedy}");
        }
    }

    #[test]
    fn member_is_not_cut_off_if_all_others_fail_their_probes() {
        let mut diagnostics = cluster(3);
        lose_leader(&mut diagnostics.members[..1]);

        for (index, is_cut_off) in [(1, true), (2, false)] {
            diagnostics.members[index].probe = Some(Err("context deadline exceeded".into()));

            let finding = diagnose(&diagnostics).remove(0);
            assert_eq!(finding.problem.contains("cut off"), is_cut_off, "{finding:?}");
        }
    }

    #[test]
    fn user_flag_is_suggested_only_if_it_is_missing() {
        for (flags, is_suggested) in [("", true), (" --user=root", false)] {
            let state = Err("authentication is enabled; pass --user=NAME".into());
            let diagnostics = Diagnostics {
                members: vec![Member { state, needs_login: true, ..Member::default() }],
                connection_flags: flags.into(),
                ..Diagnostics::default()
            };

            let remedy = remedy_for(&diagnostics, "auth").unwrap();
            assert_eq!(remedy.contains("pass --user"), is_suggested, "{remedy}");
        }
    }

    #[test]
    fn stalled_majority_is_not_also_unreachable() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].state = Err("no response".into());
        diagnostics.members[2].state = Err("no response".into());
        export(&mut diagnostics, 0, &[2, 3].map(|id| stalled(id, "wal")).concat());

        let expected = ["m2", "m3"].map(|name| one(Critical, "stall", name)).concat();
        assert_eq!(finding_keys(&diagnostics), expected);
    }

    #[test]
    fn recovery_is_not_suggested_while_a_majority_runs() {
        let page = "etcd_server_has_leader 0\n\
                    etcd_network_known_peers 3\n\
                    etcd_network_active_peers 2";

        for first_hung in [0, 1] {
            let mut diagnostics = cluster(3);
            lose_leader(&mut diagnostics.members);
            for index in first_hung..3 {
                diagnostics.members[index].state = Err("no response".into());
                export(&mut diagnostics, index, page);
            }

            assert_eq!(remedy_for(&diagnostics, "quorum").unwrap(), HUNG_QUORUM_REMEDY);
        }
    }

    #[test]
    fn stalls_of_different_ages_are_one_finding() {
        let mut diagnostics = cluster(3);
        export(&mut diagnostics, 1, &(stalled(2, "wal") + "oxetcd_disk_pending_sync_seconds 20"));
        export(&mut diagnostics, 2, &(stalled(3, "wal") + "oxetcd_disk_pending_sync_seconds 21"));

        assert_eq!(
            super::super::once_each(&diagnose(&diagnostics))[0].headline(),
            "stall: m2, m3: WAL syncs are stalled; a disk sync has been pending for up to 21 s"
        );
    }

    #[test]
    fn one_failed_scrape_is_a_finding_and_hides_no_stall() {
        let metrics = crate::session::metrics::Metrics::parse(&stalled(1, "wal"));
        let good = Ok(Scrape { metrics, ..Scrape::default() });
        let failed = Err("request timed out".to_owned());

        for (first, second) in [(good.clone(), failed.clone()), (failed, good)] {
            let mut diagnostics = cluster(3);
            diagnostics.members[0].scrape = first;
            diagnostics.members[0].add_scrape(second);
            progress::set_stalls(&mut diagnostics.members);

            let expected = [one(Critical, "stall", "m1"), one(Note, "metrics", "m1")].concat();
            assert_eq!(finding_keys(&diagnostics), expected);
        }
    }

    #[test]
    fn slow_read_is_a_warning_until_its_repetition_fails() {
        let timed_out = || Some(Err("context deadline exceeded".to_owned()));
        let mut diagnostics = cluster(1);
        export(&mut diagnostics, 0, "oxetcd_server_stalled{cause=\"wal\"} 0");
        diagnostics.members[0].set_first_probe(timed_out());

        let findings = diagnose(&diagnostics);
        assert_eq!((findings[0].severity, findings[0].check), (Warning, "probe"));
        assert_eq!(super::super::availability(&diagnostics, &findings).1, Some(Warning));
        assert_eq!(diagnostics.healthy_voter_count(), 1);

        diagnostics.members[0].probe = timed_out();
        assert_eq!(diagnose(&diagnostics)[0].severity, Critical);
    }

    #[test]
    fn failed_probe_of_a_stalled_member_is_not_reported() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].probe = Some(Err("context deadline exceeded".into()));
        export(&mut diagnostics, 1, &stalled(2, "wal"));

        assert_eq!(finding_keys(&diagnostics), one(Critical, "stall", "m2"));
    }

    #[test]
    fn hung_former_leader_is_no_sign_of_an_election() {
        let mut diagnostics = cluster(3);
        diagnostics.members[2].state.as_mut().unwrap().leader = 3;
        assert!(remedy_for(&diagnostics, "leader").is_some());

        diagnostics.members[2].probe = Some(Err("context deadline exceeded".into()));
        assert!(remedy_for(&diagnostics, "leader").is_none());
    }

    #[test]
    fn hung_go_member_of_an_earlier_term_is_not_the_leader() {
        let mut diagnostics = cluster(3);
        lose_leader(&mut diagnostics.members[1..]);
        diagnostics.members[1].state.as_mut().unwrap().term = 1;
        assert_eq!(diagnostics.leader(), Some((1, 0)), "m1 still serves reads");

        diagnostics.members[0].probe = Some(Err("context deadline exceeded".into()));
        export(&mut diagnostics, 0, "etcd_server_version 1");
        export(&mut diagnostics, 1, &stalled(1, "replication"));

        let finding = diagnose(&diagnostics).remove(0);
        assert_eq!(finding.problem, "replication from the former leader (m2 or m3) is stalled");
        assert!(finding.remedy.starts_with("check the member's disk"), "{finding:?}");
    }

    #[test]
    fn sync_that_spans_the_window_is_a_slow_disk() {
        let mut diagnostics = cluster(3);
        export(&mut diagnostics, 1, "oxetcd_disk_pending_sync_seconds 1.2");
        assert_eq!(finding_keys(&diagnostics), one(Warning, "disk", "m2"));
    }

    #[test]
    fn last_member_of_an_older_go_release_keeps_the_easy_rollback() {
        let remedy = |go_versions: &[&str]| {
            let mut diagnostics = cluster(3);
            export(&mut diagnostics, 2, "oxetcd_scrubs_total 0");
            for (index, version) in go_versions.iter().enumerate() {
                diagnostics.members[index].activity = None;
                diagnostics.members[index].state.as_mut().unwrap().version = version.to_string();
                export(&mut diagnostics, index, "etcd_server_version 1");
            }
            remedy_for(&diagnostics, "migration").unwrap()
        };

        assert!(remedy(&["3.6.14"]).starts_with("replace m1 only once you trust oxetcd"));
        assert!(remedy(&["3.7.5", "3.6.14"]).starts_with("replace m2 only"));
        assert!(remedy(&["3.7.5"]).starts_with("to finish"));
        assert!(remedy(&["3.5.21", "3.5.21"]).starts_with("to finish"));
    }

    #[test]
    fn failed_probe_is_critical() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].probe = Some(Err("context deadline exceeded".into()));
        assert_eq!(finding_keys(&diagnostics), one(Critical, "probe", "m2"));
    }

    #[test]
    fn first_sentence_says_whether_clients_can_read_and_write() {
        type InjectFault = fn(&mut Diagnostics);
        let table: [(&str, InjectFault); 10] = [
            ("can read and write.", |_| {}),
            ("audit log records fail through m1.", |d| {
                export(d, 0, "oxetcd_audit_stalled 1\noxetcd_audit_blocking 1");
            }),
            ("but writes through m2 may fail.", |d| export(d, 0, &stalled(2, "wal"))),
            ("but not through m2.", |d| d.members[1].probe = Some(Err("timed out".into()))),
            ("can read, but cannot write", |d| {
                let stalls = [2, 3].map(|id| stalled(id, "wal")).concat();
                export(d, 0, &(stalls + "oxetcd_server_stalled{cause=\"quorum\"} 1"));
            }),
            ("a NOSPACE alarm", |d| raise(d, "memberID:1 alarm:NOSPACE")),
            ("corrupted data", |d| raise(d, "alarm:CORRUPT")),
            ("cannot read or write.", |d| lose_leader(&mut d.members)),
            ("from this host", |d| d.members.fill(Member { is_listed: true, ..Member::default() })),
            ("unknown", |d| {
                d.is_listed = false;
                d.members = vec![Member { needs_login: true, ..Member::default() }];
            }),
        ];

        for (expected, fault) in table {
            let mut diagnostics = cluster(3);
            fault(&mut diagnostics);

            let text = super::super::report::render(&diagnostics, &diagnose(&diagnostics), false);
            assert!(text.lines().next().unwrap().contains(expected), "{expected}: {text}");
        }
    }

    /// Sets the metrics that the member at `index` had 30 s ago.
    fn export_earlier(diagnostics: &mut Diagnostics, index: usize, page: &str) {
        let metrics = crate::session::metrics::Metrics::parse(page);
        diagnostics.members[index].baseline = Some((metrics, std::time::Duration::from_secs(30)));
    }

    #[test]
    fn slow_disks_are_one_finding_about_the_recent_window() {
        let name = "etcd_disk_wal_fsync_duration_seconds";
        let mut diagnostics = cluster(3);
        for (index, total_s) in [900.5, 904.1, 907.0].into_iter().enumerate() {
            export_earlier(&mut diagnostics, index, &format!("{name}_sum 900\n{name}_count 100"));
            export(&mut diagnostics, index, &format!("{name}_sum {total_s}\n{name}_count 200"));
        }

        assert_eq!(finding_keys(&diagnostics), one(Warning, "disk", ""));
        let expected = "in the last 30 s, the average WAL sync took 41 ms on m2, 70 ms on m3 (";
        assert!(diagnose(&diagnostics)[0].problem.starts_with(expected));
    }

    #[test]
    fn quota_finding_names_the_history_the_time_left_and_the_writer() {
        use api::pb::oxetcdpb::{ActivityResponse, PrefixSize, Traffic};

        let traffic = |name: &'static str| {
            vec![Traffic { name: name.into(), received_bytes: 9, ..Traffic::default() }]
        };
        let mut diagnostics = cluster(1);
        diagnostics.members[0].activity = Some(Ok(ActivityResponse {
            clients: traffic("app@10.0.0.7"),
            prefixes: traffic("/jobs/"),
            ..ActivityResponse::default()
        }));

        let state = diagnostics.members[0].state.as_mut().unwrap();
        state.quota = 100_000;
        state.size_in_use = 90_000;
        export_earlier(&mut diagnostics, 0, "etcd_mvcc_db_total_size_in_use_in_bytes 89000");
        export(&mut diagnostics, 0, "etcd_mvcc_db_total_size_in_use_in_bytes 90000");

        for (bytes, history_bytes, freed, advice) in
            [(1, 99, "89 kB", "to discard"), (80, 20, "18 kB", "raise")]
        {
            diagnostics.stored = Some(PrefixSize { bytes, history_bytes, ..PrefixSize::default() });

            let finding = diagnose(&diagnostics).remove(0);
            assert!(finding.remedy.starts_with(advice), "{finding:?}");
            for text in [freed, "full in about 5 min", "app@10.0.0.7", "/jobs/"] {
                assert!(finding.problem.contains(text), "{finding:?}");
            }
        }
    }

    #[test]
    fn commands_are_separated_from_the_prose_of_a_remedy() {
        let compact = hints::compaction_command(" --endpoints=a,b");
        let quoted = format!("etcdctl x {}", shell_quoted("a'; \"$(b)"));
        let remedy = format!("run: {compact} ; {quoted}, or (etcdctl y) or {QUORUM_REMEDY}");

        let finding = cluster_finding(Note, "size", "", remedy);
        assert_eq!(
            finding.commands(),
            [compact.as_str(), quoted.as_str(), "etcdctl y", "etcdctl cluster recover"]
        );
    }
}
