//! Runs generated incidents on Go etcd and on oxetcd, and compares what their clients lose.
//!
//! [`generator`] turns a seed into faults. [`runner`] injects them, while the clients in
//! `testing/e2e/incident-client` use the cluster. [`verdict`] compares the counts.

mod generator;
mod runner;
mod verdict;

use driver::procedure::Implementation;
use generator::Incident;
use oxetcd_e2e::paths::{Reference, env_count};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use verdict::{Comparison, RUNS};

/// Number of incidents without heavy load that run at a time. They mostly wait.
const PARALLEL_RUNS: usize = 3;

/// One seed, and its runs so far.
struct Trial {
    seed: u64,
    incident: Incident,
    comparison: Comparison,
}

impl Trial {
    /// Runs the incident once on each server. Returns `None` if this machine cannot.
    fn start(seed: u64) -> Option<Trial> {
        let incident = Incident::generate(seed);
        let mut trial = Trial { seed, incident, comparison: Comparison::default() };

        trial.run(Implementation::Oxetcd)?;
        trial.run(Implementation::Go)?;
        Some(trial)
    }

    fn run(&mut self, subject: Implementation) -> Option<()> {
        let run = runner::run(&self.incident, subject)?;
        let runs = match subject {
            Implementation::Go => &mut self.comparison.go,
            Implementation::Oxetcd => &mut self.comparison.oxetcd,
        };
        runs.push(run.losses);

        let name = format!("seed-{}-{subject:?}-{}.log", self.seed, runs.len());
        std::fs::write(log_dir().join(name.to_lowercase()), run.logs).unwrap();
        Some(())
    }

    fn is_worse(&self) -> bool {
        !self.comparison.worse_kinds().is_empty()
    }

    /// Repeats the incident for as long as oxetcd is worse, up to [`RUNS`] times on each server.
    fn confirm(&mut self) {
        for subject in [Implementation::Oxetcd, Implementation::Go].repeat(RUNS - 1) {
            if self.is_worse() {
                self.run(subject).expect("the first run was possible");
            }
        }
    }

    fn report(&self) {
        let Incident { faults, members, ttl, .. } = &self.incident;
        let result = if self.is_worse() { "FAILED" } else { "passed" };
        let title = format!("{}; {members} members, TTL {ttl} s", faults.join(" + "));
        print!("seed {} {result}: {title}\n{}", self.seed, self.comparison);

        if self.is_worse() {
            println!("    {:?}", self.incident.timeline);
        }
    }
}

fn log_dir() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("incidents")
}

/// Runs each seed once on both servers, and returns the trials in which oxetcd was worse.
fn find_suspects(seeds: Vec<u64>, threads: usize) -> Vec<Trial> {
    let seeds = Mutex::new(seeds.into_iter());
    let next_seed = || seeds.lock().unwrap().next();
    let suspects = Mutex::new(Vec::new());

    let run_seeds = || {
        for trial in std::iter::from_fn(next_seed).filter_map(Trial::start) {
            if trial.is_worse() {
                suspects.lock().unwrap().push(trial);
            } else {
                trial.report();
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(run_seeds);
        }
    });
    suspects.into_inner().unwrap()
}

#[test]
fn clients_fare_as_well_as_on_go() {
    oxetcd_e2e::long_test!();
    let Some(_) = Reference::find() else { return };
    std::fs::create_dir_all(log_dir()).unwrap();

    let first = env_count("OXETCD_SEED", 0);
    let seeds = first..first + env_count("OXETCD_INCIDENTS", 3);
    let (heavy, light) = seeds.partition(|seed| Incident::generate(*seed).is_heavy());
    let mut suspects = find_suspects(light, PARALLEL_RUNS);
    suspects.extend(find_suspects(heavy, 1));

    // The repetitions run one at a time, so that another incident's load cannot cause a failure.
    let mut failed = Vec::new();
    for mut trial in suspects {
        trial.confirm();
        trial.report();
        if trial.is_worse() {
            failed.push(trial.seed);
        }
    }

    assert!(
        failed.is_empty(),
        "seeds {failed:?} failed; logs are in {}; to repeat one, set OXETCD_SEED and \
         OXETCD_INCIDENTS=1",
        log_dir().display()
    );
}
