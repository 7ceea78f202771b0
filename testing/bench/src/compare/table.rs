//! Formats comparison results as a Markdown table of medians, ratios and ranges.

use super::measure::RunStats;
use super::rows::Row;
use std::fmt::Write;

/// The runs of one benchmark, as (first server, second server) pairs in execution order.
pub type Pairs = Vec<(RunStats, RunStats)>;

/// All benchmarks with their runs, in execution order.
pub type Results = Vec<(Row, Pairs)>;

/// Returns the table header for the servers named `a` and `b`.
pub fn header(a: &str, b: &str) -> String {
    format!(
        "| row | metric | {a}: median (min–max) | {b}: median (min–max) | {a} ÷ {b}: median \
         (min–max) |\n|---|---|---|---|---|\n"
    )
}

/// Returns the table lines for one benchmark: one per metric, followed by any errors.
pub fn lines(row: &Row, pairs: &Pairs) -> String {
    let mut text = String::new();
    // Take the metric names from the most complete run, because a failed run has none.
    let metrics = pairs
        .iter()
        .flat_map(|(a, b)| [&a.metrics, &b.metrics])
        .max_by_key(|metrics| metrics.len());
    for (index, (metric, _)) in metrics.into_iter().flatten().enumerate() {
        let values: Vec<(f64, f64)> =
            pairs.iter().filter_map(|(a, b)| Some((a.get(metric)?, b.get(metric)?))).collect();
        let name = if index == 0 { row.name.as_str() } else { "" };
        // Writing to a String cannot fail.
        let _ = writeln!(text, "| {name} | {metric} | {} |", cells(&values));
    }
    write_errors(&mut text, pairs);
    text
}

fn cells(values: &[(f64, f64)]) -> String {
    let a: Vec<f64> = values.iter().map(|(a, _)| *a).collect();
    let b: Vec<f64> = values.iter().map(|(_, b)| *b).collect();
    let ratios = ratios(values.iter().copied());
    format!("{} | {} | {}", spread(&a), spread(&b), spread(&ratios))
}

fn write_errors(text: &mut String, pairs: &Pairs) {
    for (pair, (a, b)) in pairs.iter().enumerate() {
        for (server, stats) in [("first", a), ("second", b)] {
            for (error, count) in &stats.errors {
                // The error may contain a multi-line server log, which must fit in one table cell.
                let error = error.trim_end().replace('\n', " · ").replace('|', "\\|");
                let _ = writeln!(
                    text,
                    "| | **error** | pair {}, {server} server: {count} × {error} | | |",
                    pair + 1
                );
            }
        }
    }
}

/// Returns `a / b` for each pair, skipping pairs where `b` is zero.
pub fn ratios(values: impl Iterator<Item = (f64, f64)>) -> Vec<f64> {
    values.filter(|(_, b)| *b != 0.0).map(|(a, b)| a / b).collect()
}

/// Formats `values` as `median (min–max)`.
pub fn spread(values: &[f64]) -> String {
    let Some(median) = median(values) else {
        return "–".to_owned();
    };
    let min = values.iter().copied().fold(f64::INFINITY, f64::min);
    let max = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    format!("{} ({}–{})", rounded(median), rounded(min), rounded(max))
}

/// Returns one sentence per server that reports the highest ratio of load generator CPU time to
/// server CPU time.
pub fn load_shares(shares: &[(String, String, f64)]) -> String {
    let mut text = String::new();
    let mut servers: Vec<&String> = shares.iter().map(|(server, _, _)| server).collect();
    servers.sort();
    servers.dedup();
    for server in servers {
        let server_shares = shares.iter().filter(|(name, _, _)| name == server);
        if let Some((_, row, share)) =
            server_shares.max_by(|left, right| left.2.total_cmp(&right.2))
        {
            let percent = share * 100.0;
            let _ = writeln!(
                text,
                "\nThe load tool needs at most {percent:.0} % of the CPU time of {server} (row \
                 {row})."
            );
        }
    }
    text
}

/// Returns the median, which is the mean of the two middle values for an even count.
pub fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let half = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        len if len % 2 == 1 => Some(sorted[half]),
        _ => Some((sorted[half - 1] + sorted[half]) / 2.0),
    }
}

/// Formats `value` with about three significant digits, keeping all digits before the decimal
/// point.
pub fn rounded(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::measure::{RATE, SERVER_CPU};
    use crate::compare::rows::Kind;

    fn run_stats(rate: f64, cpu: f64) -> RunStats {
        RunStats { metrics: vec![(RATE, rate), (SERVER_CPU, cpu)], ..RunStats::default() }
    }

    #[test]
    fn ratio_is_median_of_pairwise_ratios() {
        let row = Row {
            name: "range-s-64".to_owned(),
            kind: Kind::Range { serializable: true },
            clients: 64,
        };
        let pairs = vec![
            (run_stats(200.0, 10.0), run_stats(100.0, 40.0)),
            (run_stats(900.0, 20.0), run_stats(300.0, 40.0)),
            (run_stats(400.0, 5.0), run_stats(400.0, 40.0)),
        ];
        let expected = "\
| range-s-64 | rate /s | 400 (200–900) | 300 (100–400) | 2.00 (1.00–3.00) |
|  | server CPU µs/op | 10.0 (5.00–20.0) | 40.0 (40.0–40.0) | 0.250 (0.125–0.500) |
";
        assert_eq!(lines(&row, &pairs), expected);
    }

    #[test]
    fn table_includes_errors() {
        let row = Row { name: "put-1".to_owned(), kind: Kind::Put { single: false }, clients: 1 };
        let mut with_error = run_stats(1.0, 1.0);
        with_error.errors.insert("event missing".to_owned(), 7);
        let text = lines(&row, &vec![(run_stats(1.0, 1.0), with_error)]);
        assert!(
            text.contains("| | **error** | pair 1, second server: 7 × event missing | | |\n"),
            "{text}"
        );
    }

    #[test]
    fn failed_run_shows_escaped_error() {
        let row = Row { name: "put-1".to_owned(), kind: Kind::Put { single: false }, clients: 1 };
        let failed = RunStats::from_error(&std::io::Error::other("server exited\nlog | line\n"));
        let text = lines(&row, &vec![(failed, run_stats(5.0, 1.0))]);
        assert!(text.contains("| put-1 | rate /s | – | – | – |"), "{text}");
        assert!(text.contains("run failed: server exited · log \\| line | | |\n"), "{text}");
    }

    #[test]
    fn load_share_reports_worst_row() {
        let share = |server: &str, row: &str, share| (server.to_owned(), row.to_owned(), share);
        let shares =
            [share("a", "put-1", 0.25), share("b", "put-1", 0.1), share("a", "put-64", 0.5)];
        let expected = "\nThe load tool needs at most 50 % of the CPU time of a (row \
                        put-64).\n\nThe load tool needs at most 10 % of the CPU time of b (row \
                        put-1).\n";
        assert_eq!(load_shares(&shares), expected);
    }

    #[test]
    fn median_of_even_count_is_mean_of_middle_values() {
        assert_eq!(median(&[4.0, 1.0, 3.0, 2.0]), Some(2.5));
        assert_eq!(median(&[]), None);
    }
}
