//! oxetcd's performance targets, expressed as bounds on a metric of the first server or on its
//! ratio to the same metric of the second server.

use super::absence::TRANSFERS;
use super::failover::PAUSE;
use super::measure::{
    BACKGROUND_RATE, GET, KEEPALIVE, LAG_P99, P50, P99, PUT_P99, PUT_P99_TO_BASELINE, RATE,
    RATE_TO_REFERENCE, RESTART, RSS_ANON, RSS_ANON_RESTARTED, RunStats, SERVER_CPU, STOLEN,
};
use super::server::ServerEnv;
use super::small::{CPU, DATA_DIR, THREADS};
use super::snapshot::DOWNLOAD;
use super::table::{Results, median, ratios, rounded};
use Bound::{AtLeast, AtMost};
use std::fmt::Write;
use std::time::Duration;

/// A lower or upper bound on a metric or a ratio.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Bound {
    fn holds(self, ratio: f64) -> bool {
        match self {
            AtLeast(bound) => ratio >= bound,
            AtMost(bound) => ratio <= bound,
        }
    }

    fn text(self) -> String {
        match self {
            AtLeast(bound) => format!("≥ {}", rounded(bound)),
            AtMost(bound) => format!("≤ {}", rounded(bound)),
        }
    }
}

/// A performance target: benchmark names, a metric and a bound. A name that ends in `*` matches by
/// prefix.
type Target = (&'static [&'static str], &'static str, Bound);

const THIRD: f64 = 1.0 / 3.0;
const HALF: f64 = 0.5;
/// CPU steal time, in percent of a core, above which a result gets a warning. Above 1%, the
/// hypervisor determines the p99.
const STOLEN_MAX: f64 = 1.0;

/// Performance targets for the ratio of the `--a` server's metric to the `--b` server's in the same
/// benchmark.
const AGAINST_SECOND: &[Target] = &[
    (&["put-1000", "put-one-1000"], RATE, AtLeast(3.0)),
    (&["put-64", "put-one-64"], RATE, AtLeast(2.0)),
    (&["put-*"], SERVER_CPU, AtMost(THIRD)),
    (&["put-1", "put-one-1"], P50, AtMost(0.8)),
    (&["put-64", "put-one-64", "put-1000", "put-one-1000"], P99, AtMost(HALF)),
    (&["range-*"], RATE, AtLeast(1.5)),
    (&["range-*"], SERVER_CPU, AtMost(0.6)),
    (&["lease-*"], RATE, AtLeast(2.0)),
    (&["txn-mixed-*"], RATE, AtLeast(2.0)),
    (&["open-put"], P99, AtMost(HALF)),
    (&["open-put"], "p99.9 ms", AtMost(HALF)),
    (&["open-put-*"], BACKGROUND_RATE, AtLeast(1.0)),
    (&["open-put-*"], P99, AtMost(1.0)),
    (&["flood-4000"], LAG_P99, AtMost(1.0)),
    (&["watch-1-500", "watch-100-500"], P99, AtMost(HALF)),
    (&["watch-1-max"], RATE, AtLeast(1.0)),
    (&["watch-100-max"], RATE, AtLeast(4.0)),
    (&["load"], RSS_ANON, AtMost(HALF)),
    (&["load"], RSS_ANON_RESTARTED, AtMost(HALF)),
    (&["load"], RESTART, AtMost(THIRD)),
];

/// Performance targets for the `--a` server alone: latency beside background work, a flood or
/// watchers, and throughput with 16,000 versus 1,000 clients.
const AGAINST_ITSELF: &[Target] = &[
    (&["open-put-*"], P99, AtMost(100.0)),
    (&["flood-4000"], KEEPALIVE[2], AtMost(0.1)),
    (&["flood-4000"], KEEPALIVE[3], AtMost(0.1)),
    (&["flood-4000"], GET[2], AtMost(0.1)),
    (&["flood-4000"], GET[3], AtMost(0.1)),
    (&["watch-1-500", "watch-100-500"], PUT_P99_TO_BASELINE, AtMost(1.2)),
    (&["put-16000", "range-s-16000", "range-l-16000"], RATE_TO_REFERENCE, AtLeast(0.8)),
];

/// Performance targets for multi-member clusters: the ratio of a cluster of `--a` servers to an
/// equally large cluster of `--b` servers.
const CLUSTER_TARGETS: &[Target] = &[
    (&["put-1000"], RATE, AtLeast(2.5)),
    (&["put-1000"], SERVER_CPU, AtMost(0.4)),
    (&["put-1000"], RSS_ANON, AtMost(HALF)),
    (&["failover-term"], PAUSE, AtMost(1.0)),
    (&["small-100"], CPU, AtMost(THIRD)),
    SNAPSHOT,
];

const SLOW_DISKS: &[&str] =
    &["slow-follower-200", "slow-leader-200", "slow-follower-5000", "slow-leader-5000"];

/// Performance targets for a cluster of `--a` servers alone.
const CLUSTER_LIMITS: &[Target] = &[
    (&["failover-kill"], PAUSE, AtMost(150.0)),
    (SLOW_DISKS, PUT_P99, AtMost(20.0)),
    (SLOW_DISKS, GET[1], AtMost(20.0)),
    (SLOW_DISKS, LAG_P99, AtMost(20.0)),
    (&["return-6000"], TRANSFERS, AtMost(0.0)),
    (&["small-idle"], CPU, AtMost(3.0)),
    (&["small-idle"], RSS_ANON, AtMost(16.0)),
    (&["small-idle"], THREADS, AtMost(20.0)),
    (&["small-idle", "small-100"], DATA_DIR, AtMost(48.0)),
];

/// Performance targets for the ratio to the `--b` server on a slow network or disk. The throughput
/// targets do not apply there, because they assume that the CPU is the bottleneck.
const DELAYED_TARGETS: &[Target] = &[(&["put-1"], P50, AtMost(1.0)), SNAPSHOT];
const SNAPSHOT: Target = (&["snapshot-130"], DOWNLOAD, AtMost(1.0));

/// Performance targets for three `--a` servers that are [`DISTANT_ROUND_TRIP`] apart: a
/// linearizable read takes little more than one round trip, even at a follower.
const DISTANT_LIMITS: &[Target] = &[(&["range-l-1", "range-l-50"], P50, AtMost(38.0))];
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(30);

/// Returns the targets that apply in `env`: those for the ratio to the `--b` server, and those for
/// the `--a` server alone.
fn targets_in(env: &ServerEnv) -> (&'static [Target], &'static [Target]) {
    let slow_disk = env.write_delay.is_some_and(|delay| !delay.is_zero());
    if env.members == 3 && env.round_trip == DISTANT_ROUND_TRIP {
        (DELAYED_TARGETS, DISTANT_LIMITS)
    } else if slow_disk || !env.round_trip.is_zero() {
        (DELAYED_TARGETS, &[])
    } else if env.members > 1 {
        (CLUSTER_TARGETS, CLUSTER_LIMITS)
    } else {
        (AGAINST_SECOND, AGAINST_ITSELF)
    }
}

/// Returns a table of the targets and measured values for the benchmarks that ran, or an empty
/// string if none has a target.
pub fn table(results: &Results, env: &ServerEnv) -> String {
    let (against_second, against_itself) = targets_in(env);

    let mut lines = String::new();
    for target in against_second {
        for (row, pairs) in results.iter().filter(|(row, _)| applies_to(target, &row.name)) {
            let values =
                pairs.iter().filter_map(|(a, b)| Some((a.get(target.1)?, b.get(target.1)?)));
            let runs: Vec<_> = pairs.iter().flat_map(|(a, b)| [a, b]).collect();
            write_line(
                &mut lines,
                target,
                &row.name,
                "the second server's",
                median(&ratios(values)),
                &runs,
            );
        }
    }

    for target in against_itself {
        for (row, pairs) in results.iter().filter(|(row, _)| applies_to(target, &row.name)) {
            let values: Vec<f64> = pairs.iter().filter_map(|(a, _)| a.get(target.1)).collect();
            // This target depends only on measurements of the `--a` server, so errors in the
            // `--b` server's runs do not fail it.
            let runs: Vec<_> = pairs.iter().map(|(a, _)| a).collect();
            write_line(&mut lines, target, &row.name, "", median(&values), &runs);
        }
    }

    if lines.is_empty() {
        return lines;
    }
    format!(
        "\n| row | metric of the first server | divided by | target | measured | \
         |\n|---|---|---|---|---|---|\n{lines}"
    )
}

fn applies_to((rows, ..): &Target, name: &str) -> bool {
    rows.iter().any(|row| match row.strip_suffix('*') {
        Some(start) => name.starts_with(start),
        None => name == *row,
    })
}

/// Appends the table line for one target. If any run had errors, the target counts as neither met
/// nor missed.
fn write_line(
    text: &mut String,
    (_, metric, bound): &Target,
    row: &str,
    denominator: &str,
    measured: Option<f64>,
    runs: &[&RunStats],
) {
    let status = match measured {
        _ if runs.iter().any(|run| !run.errors.is_empty()) => "**errors**",
        None => "**not measured**",
        Some(ratio) if bound.holds(ratio) => "met",
        Some(_) => "**missed**",
    };
    let measured = measured.map_or_else(|| "–".to_owned(), rounded);
    // Writing to a String cannot fail.
    let _ = writeln!(
        text,
        "| {row} | {metric} | {denominator} | {} | {measured} | {status}{} |",
        bound.text(),
        steal_warning(runs)
    );
}

/// Returns a warning if CPU steal time was high. It applies to met and missed targets alike,
/// because stalls can skew a ratio in either direction.
fn steal_warning(runs: &[&RunStats]) -> String {
    let stolen: Vec<f64> = runs.iter().filter_map(|run| run.get(STOLEN)).collect();
    match median(&stolen) {
        Some(stolen) if stolen > STOLEN_MAX => {
            format!(", **on a busy host**: {} % of a core stolen", rounded(stolen))
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::rows::{ALL, Row, tests::SIZES};
    use super::super::table::Pairs;
    use super::*;

    /// Builds the results of a benchmark whose runs measured a single metric.
    fn result(name: &str, metric: &'static str, values: &[(f64, f64)]) -> (Row, Pairs) {
        let stats = |value| RunStats { metrics: vec![(metric, value)], ..RunStats::default() };
        let row = Row::parse(name, &SIZES).expect("row name should be valid");
        (row, values.iter().map(|(a, b)| (stats(*a), stats(*b))).collect())
    }

    fn env(members: usize) -> ServerEnv {
        ServerEnv { members, ..ServerEnv::default() }
    }

    fn target_lines(results: &Results) -> Vec<String> {
        table(results, &env(1)).lines().skip(3).map(str::to_owned).collect()
    }

    #[test]
    fn target_uses_median_of_pairwise_ratios() {
        let met = vec![result("put-1000", RATE, &[(9.0, 1.0), (3.0, 1.0), (2.0, 1.0)])];
        assert_eq!(
            target_lines(&met)[0],
            "| put-1000 | rate /s | the second server's | ≥ 3.00 | 3.00 | met |"
        );
        let missed = vec![result("range-l-64", SERVER_CPU, &[(7.0, 10.0)])];
        let expected = "| range-l-64 | server CPU µs/op | the second server's | ≤ 0.600 | 0.700 | \
                        **missed** |";
        assert!(
            target_lines(&missed).contains(&expected.to_owned()),
            "{:?}",
            target_lines(&missed)
        );
    }

    #[test]
    fn slower_background_work_misses_target() {
        let results = vec![result("open-put-list", BACKGROUND_RATE, &[(1.0, 2.0)])];
        assert!(table(&results, &env(1)).contains("| ≥ 1.00 | 0.500 | **missed** |"));
    }

    #[test]
    fn clusters_use_separate_targets() {
        let results = vec![result("put-1000", RATE, &[(2.7, 1.0)])];
        assert!(table(&results, &env(1)).contains("| ≥ 3.00 | 2.70 | **missed** |"));
        assert!(table(&results, &env(3)).contains("| ≥ 2.50 | 2.70 | met |"));
    }

    #[test]
    fn targets_apply_only_under_their_conditions() {
        let results = vec![
            result("range-l-50", P50, &[(60.0, 120.0)]),
            result("put-1", P50, &[(5.0, 6.0)]),
            result("failover-kill", PAUSE, &[(40.0, 1500.0)]),
        ];
        let read = "| range-l-50 | p50 ms |  | ≤ 38.0 | 60.0 | **missed** |";
        let put = "| put-1 | p50 ms | the second server's | ≤ 1.00 | 0.833 | met |";
        let failover = "| failover-kill | longest pause ms |  | ≤ 150 | 40.0 | met |";

        for (round_trip_ms, write_delay_ms, expected) in
            [(0, 0, &[failover][..]), (1, 0, &[put]), (0, 1, &[put]), (30, 0, &[put, read])]
        {
            let round_trip = Duration::from_millis(round_trip_ms);
            let write_delay = Some(Duration::from_millis(write_delay_ms));
            let text = table(&results, &ServerEnv { round_trip, write_delay, ..env(3) });
            assert_eq!(text.lines().skip(3).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn row_with_errors_does_not_meet_target() {
        let mut results = vec![result("lease-64", RATE, &[(9.0, 1.0)])];
        results[0].1[0].0.errors.insert("refused".to_owned(), 1);
        assert_eq!(
            target_lines(&results),
            ["| lease-64 | rate /s | the second server's | ≥ 2.00 | 9.00 | **errors** |"]
        );
    }

    #[test]
    fn baseline_targets_ignore_second_server_errors() {
        let mut results = vec![
            result("open-put-defrag", P99, &[(1.1, 9.0), (1.0, 3.0), (1.3, 7.0)]),
            result("range-s-16000", RATE_TO_REFERENCE, &[(0.7, 1.0)]),
        ];
        results[0].1[0].1.errors.insert("refused".to_owned(), 1);
        let found = target_lines(&results);
        for line in [
            "| open-put-defrag | p99 ms |  | ≤ 100 | 1.10 | met |",
            "| range-s-16000 | rate ÷ that of 1000 clients |  | ≥ 0.800 | 0.700 | **missed** |",
        ] {
            assert!(found.contains(&line.to_owned()), "{found:?}");
        }
        results[0].1[0].0.errors.insert("refused".to_owned(), 1);
        let line = "| open-put-defrag | p99 ms |  | ≤ 100 | 1.10 | **errors** |";
        assert!(target_lines(&results).contains(&line.to_owned()), "{:?}", target_lines(&results));
    }

    #[test]
    fn high_steal_time_is_reported_for_met_and_missed_targets() {
        for (ratio, stolen, expected) in [
            (0.4, [0.0, 8.0, 9.0], "| met, **on a busy host**: 8.00 % of a core stolen |"),
            (5.0, [0.0, 8.0, 9.0], "| **missed**, **on a busy host**: 8.00 % of a core stolen |"),
            (1.1, [0.0, 0.5, 9.0], "| met |"),
        ] {
            let (row, mut pairs) = result("watch-1-500", PUT_P99_TO_BASELINE, &[(ratio, 1.0); 3]);
            for ((a, b), stolen) in pairs.iter_mut().zip(stolen) {
                a.metrics.push((STOLEN, stolen));
                // Steal time in server `b`'s runs must not trigger the warning, because this target
                // compares server `a` only with itself.
                b.metrics.push((STOLEN, 50.0));
            }
            let found = target_lines(&vec![(row, pairs)]);
            assert!(
                found
                    .iter()
                    .any(|line| line.contains(PUT_P99_TO_BASELINE) && line.ends_with(expected)),
                "{found:?}"
            );
        }
    }

    #[test]
    fn every_row_has_a_target() {
        let targets = || AGAINST_SECOND.iter().chain(AGAINST_ITSELF);
        let untargeted: Vec<_> = ALL
            .into_iter()
            .filter(|name| !targets().any(|target| applies_to(target, name)))
            .collect();
        assert_eq!(untargeted, [""; 0]);
        let unknown = targets()
            .flat_map(|target| target.0)
            .filter(|row| !row.ends_with('*') && !ALL.contains(row));
        assert_eq!(unknown.count(), 0);
    }
}
