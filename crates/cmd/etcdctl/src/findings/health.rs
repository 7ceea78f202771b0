//! The rules for one member's status and metrics: its lag, its latencies, its clock, and the faults
//! that it has detected itself.

use super::finding::Severity::{Critical, Note, Warning};
use super::finding::{Finding, cluster_finding};
use super::space::high_index_percent;
use super::trust::{DAYS_CRITICAL, DAYS_WARNING};
use crate::model::texts::is_alarm_or_no_leader;
use crate::model::{Diagnostics, FENCED, Member, Scrape, State, WAITING_FOR_ENTRIES, states};
use crate::output::text::age;

/// Tolerated clock skew, in seconds. Skew affects certificates and log timestamps, but not raft or
/// leases.
const CLOCK_SKEW_MAX_S: f64 = 1.0;
/// Number of Raft entries or revisions by which a member may lag before it gets a warning. Some lag
/// is expected, because members are not sampled at the same instant.
const LAG_MAX: u64 = 1000;
/// Highest p99 latency that etcd recommends for WAL fsyncs, in seconds.
const WAL_FSYNC_S: f64 = 0.010;
/// Highest p99 latency that etcd recommends for backend commits, in seconds.
const BACKEND_COMMIT_S: f64 = 0.025;
/// Minimum total duration of the syncs in a window, in seconds. Less hardly delays any client.
const SYNC_TIME_MIN_S: f64 = 0.2;
/// Round-trip time limit in seconds, equal to the default heartbeat interval of 100 ms.
const ROUND_TRIP_S: f64 = 0.1;

/// Checks a member's lag, learner status, reported errors and latency.
pub(super) fn check_status(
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

    // Other rules report alarms and a missing leader.
    for error in state.errors.iter().filter(|error| !is_alarm_or_no_leader(error)) {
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
pub(super) fn check_metrics(member: &Member, findings: &mut Vec<Finding>) {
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
        findings.push(member.finding(Critical, "disk-full", problem, remedy));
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
        findings.push(member.finding(Critical, "state", problem, remedy));
    }

    if scrape.metrics.sum("oxetcd_foreign_peers").is_some_and(|peers| peers > 0.0) {
        let problem = "a peer has a different history, so the two do not replicate to each other";
        let remedy = "find the peer in this member's log, decide which history to keep, and \
                      replace the members that have the other one";
        findings.push(member.finding(Critical, "history", problem, remedy));
    }

    if scrape.metrics.sum(WAITING_FOR_ENTRIES) == Some(1.0) {
        let problem = "it withholds its vote, because it has lost data, and the running voters may \
                       lack entries that were acknowledged";
        let remedy = "mount its volume, and start all members with their data; if that is lost, \
                      run: etcdctl cluster resume";
        findings.push(member.finding(Critical, "entries", problem, remedy));
    }

    if scrape.metrics.sum(FENCED) == Some(1.0) {
        let problem = "it withholds its vote and has stopped serving, because another cluster has \
                       taken the place of its own";
        let remedy = "for the cause and the choices, run: etcdctl cluster resume --dry-run";
        findings.push(member.finding(Critical, "fenced", problem, remedy));
    }

    if scrape.metrics.sum("oxetcd_peer_port_exposed") == Some(1.0) {
        let problem = "authentication is enabled, but its peer port admits clients too, and gives \
                       them all data";
        let remedy = "use peer TLS with a CA that signs no client certificates, or set \
                      --peer-cert-allowed-cn";
        findings.push(member.finding(Warning, "peer-access", problem, remedy));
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

/// Reports what a member has done without an operator.
pub(super) fn check_actions(member: &Member, findings: &mut Vec<Finding>) {
    let Ok(scrape) = &member.scrape else { return };
    let counts = scrape.metrics.by_label("oxetcd_automatic_actions_total", "action");
    let taken: Vec<String> =
        counts.filter(|(_, n)| *n > 0.0).map(|(action, n)| format!("{action}={n}")).collect();

    if taken.iter().any(|action| action.starts_with("accept_loss=")) {
        let problem = "it has stopped waiting for entries that no member has, so acknowledged writes \
                       may be lost";
        let remedy = "its log names the last entry that was kept; check the latest writes of your \
                      applications. This finding ends when the member restarts";
        findings.push(member.finding(Warning, "loss", problem, remedy));
    }

    if !taken.is_empty() {
        let problem = format!("automatic actions since the member started: {}", taken.join(", "));
        let remedy = "reclaims and promotions are routine; the member's log shows why it acted. To \
                      see when, run: etcdctl top";
        findings.push(member.finding(Note, "automatic", problem, remedy));
    }
}

/// Returns one finding for all disks that were slow recently. It quotes the mean, because a
/// histogram has no exact quantiles.
pub(super) fn slow_disks(diagnostics: &Diagnostics) -> Option<Finding> {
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

#[cfg(test)]
mod tests {
    use crate::findings::tests::*;
    use crate::model::stalls::set_stalls;

    #[test]
    fn accepted_loss_is_a_warning() {
        let mut diagnostics = cluster(3);
        let page = "oxetcd_automatic_actions_total{action=\"accept_loss\"} 1\n";
        diagnostics.members[0].scrape.as_mut().unwrap().metrics = Metrics::parse(page);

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
            member.scrape.as_mut().unwrap().metrics = Metrics::parse(&page);
        }

        assert_eq!(finding_keys(&diagnostics), one(Note, "automatic", "m2"));
        assert!(diagnose(&diagnostics)[0].problem.ends_with("started: promote=2"));
    }

    #[test]
    fn foreign_peers_and_an_exposed_peer_port_are_reported() {
        let findings = |metrics: &str| {
            let mut diagnostics = cluster(3);
            let scrape = diagnostics.members[1].scrape.as_mut().unwrap();
            scrape.metrics = Metrics::parse(metrics);
            finding_keys(&diagnostics)
        };

        assert_eq!(findings("oxetcd_foreign_peers 0\noxetcd_peer_port_exposed 0\n"), []);
        assert_eq!(findings("oxetcd_foreign_peers 2\n"), one(Critical, "history", "m2"));
        assert_eq!(findings("oxetcd_peer_port_exposed 1\n"), one(Warning, "peer-access", "m2"));
    }

    #[test]
    fn one_failed_scrape_is_a_finding_and_hides_no_stall() {
        let metrics = Metrics::parse(&stalled(1, "wal"));
        let good = Ok(Scrape { metrics, ..Scrape::default() });
        let failed = Err("request timed out".to_owned());

        for (first, second) in [(good.clone(), failed.clone()), (failed, good)] {
            let mut diagnostics = cluster(3);
            diagnostics.members[0].scrape = first;
            diagnostics.members[0].add_scrape(second);
            set_stalls(&mut diagnostics.members);

            let expected = [one(Critical, "stall", "m1"), one(Note, "metrics", "m1")].concat();
            assert_eq!(finding_keys(&diagnostics), expected);
        }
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
}
