//! Compares two servers. Each benchmark (a row of the result table) runs alternately against both,
//! one server at a time, each in its own data directory.

mod absence;
pub mod background;
pub mod copy;
pub mod disk;
mod failover;
mod flood;
pub mod measure;
pub mod relay;
pub mod rows;
pub mod seeds;
pub mod server;
mod slow_disk;
mod small;
mod snapshot;
pub mod table;
pub mod targets;

use measure::{RowRunner, RunStats};
use rows::Row;
use serde_json::json;
use server::ServerSpec;
use std::fs::File;
use std::io::{self, Write};
use table::{Pairs, Results};

/// The configuration of a comparison between two servers.
#[derive(Debug)]
pub struct Comparison {
    pub a: ServerSpec,
    pub b: ServerSpec,
    pub rows: Vec<Row>,
    pub pairs: usize,
    pub measure: RowRunner,
    /// File to which one JSON object per run is appended.
    pub json: Option<File>,
}

impl Comparison {
    /// Runs all benchmarks. Writes the table to `out` row by row, so that partial results are
    /// visible during a long run.
    pub fn run(&mut self, out: &mut impl Write) -> io::Result<()> {
        if self.measure.open_rate <= 0.0
            && self.rows.iter().any(|row| matches!(row.kind, rows::Kind::OpenLoop { .. }))
        {
            self.measure.open_rate = self.half_of_the_slower_peak()?;
            errln!(
                "open-loop rate: {:.0} /s, half of the slower server's peak",
                self.measure.open_rate
            );
        }
        write!(out, "{}", table::header(&self.a.name, &self.b.name))?;
        let mut results = Results::new();
        for row in self.rows.clone() {
            let pairs = self.run_row(&row)?;
            write!(out, "{}", table::lines(&row, &pairs))?;
            out.flush()?;
            results.push((row, pairs));
        }
        self.write_summary(&results, out)
    }

    /// Writes the summary after the result table: the performance targets and the load generator's
    /// CPU share.
    fn write_summary(&self, results: &Results, out: &mut impl Write) -> io::Result<()> {
        write!(out, "{}", targets::table(results, &self.measure.env))?;
        write!(out, "{}", table::load_shares(&self.load_shares(results)))
    }

    fn load_shares(&self, results: &Results) -> Vec<(String, String, f64)> {
        let mut shares = Vec::new();
        for (row, pairs) in results {
            for (a, b) in pairs {
                let servers = [(&self.a, a), (&self.b, b)];
                let share = |(spec, stats): (&ServerSpec, &RunStats)| {
                    Some((spec.name.clone(), row.name.clone(), stats.load_share()?))
                };
                shares.extend(servers.into_iter().filter_map(share));
            }
        }
        shares
    }

    fn run_row(&mut self, row: &Row) -> io::Result<Pairs> {
        let mut pairs = Pairs::new();
        for pair in 0..self.pairs {
            let a = self.run_once(row, pair, &self.a.clone())?;
            let b = self.run_once(row, pair, &self.b.clone())?;
            pairs.push((a, b));
        }
        Ok(pairs)
    }

    /// Runs one benchmark once against one server. A server failure is reported in the table and
    /// does not stop the comparison.
    fn run_once(&mut self, row: &Row, pair: usize, spec: &ServerSpec) -> io::Result<RunStats> {
        let stats =
            self.measure.run(row, spec).unwrap_or_else(|error| RunStats::from_error(&error));
        // The first metric of every benchmark is its main result.
        let (metric, value) = stats.metrics.first().copied().unwrap_or((measure::RATE, 0.0));
        let failed: u64 = stats.errors.values().sum();
        errln!("{row}, pair {}, {}: {metric} {value:.0}, {failed} errors", pair + 1, spec.name);
        for error in stats.errors.keys() {
            errln!("  {error}");
        }
        if let Some(json) = &mut self.json {
            let metrics: serde_json::Map<_, _> = stats
                .metrics
                .iter()
                .map(|(name, value)| ((*name).to_owned(), json!(value)))
                .collect();
            let line = json!({
                "row": row.name, "pair": pair + 1, "side": spec.name, "metrics": metrics, "errors": stats.errors,
            });
            writeln!(json, "{line}")?;
        }
        Ok(stats)
    }

    fn half_of_the_slower_peak(&mut self) -> io::Result<f64> {
        let (a, b) = (self.measure.peak(&self.a)?, self.measure.peak(&self.b)?);
        Ok((a.min(b) / 2.0).max(1.0))
    }
}
