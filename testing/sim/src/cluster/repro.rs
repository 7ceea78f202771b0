//! Shrinks a failing seed to a small reproducer, by simplifying its plan as long as the same check
//! still fails.
//!
//! Any change to the plan alters all later random choices, so each simplification is tried with the
//! failing run seed and then with a few others. The result consists of the plan seed, a run seed
//! and a list of overrides. It is printed as one line that `--repro` replays.

use super::plan::{FAULTS, Fault, Plan};
use super::{SCENARIOS, Scenario, Tail, Trace, run_traced};
use crate::rng::Rng;
use std::cell::RefCell;
use std::rc::Rc;

/// Number of random seeds with which a simplified plan is run to see whether it still fails.
const SEEDS_PER_CANDIDATE: u64 = 4;

/// A change to a generated plan: either a simplification or a scenario's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Override {
    Scenario(&'static str),
    Requests(u64),
    Members(u64),
    Without(Fault),
    /// A named entry of [`SIMPLIFICATIONS`].
    Simplify(&'static str),
}

/// The name of a simplification and the function that applies it to a plan.
type Simplification = (&'static str, fn(&mut Plan));

const SIMPLIFICATIONS: [Simplification; 19] = [
    ("same-members", |plan| {
        plan.reconfigure = false;
        plan.self_managed = false;
    }),
    ("no-unflushed-limit", |plan| plan.unflushed_bytes = usize::MAX),
    ("no-leader-transfers", |plan| plan.move_leader = false),
    ("no-replicas", |plan| plan.replicas = false),
    ("no-priorities", |plan| {
        plan.priorities = false;
        plan.leader_fault = None;
    }),
    ("no-defragment", |plan| plan.defragments = 0),
    ("no-client-snapshots", |plan| plan.db_snapshots = 0),
    ("reliable-network", |plan| {
        plan.lost = 0;
        plan.duplicated = 0;
        plan.misdelivered = 0;
    }),
    ("in-order", |plan| {
        plan.reorder = false;
        plan.late = 0;
    }),
    ("no-clock-drift", |plan| plan.drift_ppm = 0),
    ("no-clock-skew", |plan| plan.wall_clock_skew_ms = 0),
    ("no-watches", |plan| plan.streams = 0),
    ("small-values", |plan| plan.big_values = false),
    ("no-quota", |plan| plan.quota = 0),
    ("same-addresses", |plan| plan.update_peer_urls = false),
    ("default-page-size", |plan| plan.page_size = 4096),
    ("large-outboxes", |plan| plan.outbox = crate::streams::OUTBOX_MAX),
    ("fast-links", |plan| {
        plan.delay_us = (50, 200);
        plan.slow_link = 1;
    }),
    ("fast-disks", |plan| {
        plan.sync_us = (50, 300);
        plan.job_delay_us = 10_000;
    }),
];

impl Override {
    fn apply(&self, plan: &mut Plan) {
        match self {
            Override::Scenario(name) => {
                for scenario in SCENARIOS.iter().filter(|scenario| scenario.name == *name) {
                    (scenario.configure)(plan);
                }
            }
            Override::Requests(requests) => plan.requests = *requests,
            Override::Members(members) => {
                plan.members = *members;
                plan.self_managed &= *members >= 3;
                plan.self_healing &= *members >= 3;
            }
            Override::Without(fault) => plan.faults.retain(|kept| kept != fault),
            Override::Simplify(name) => {
                if let Some((_, change)) = SIMPLIFICATIONS.iter().find(|(known, _)| known == name) {
                    change(plan);
                }
            }
        }
    }

    fn parse(text: &str) -> Result<Override, String> {
        let number = |text: &str| text.parse().map_err(|e| format!("{text}: {e}"));

        if let Some(requests) = text.strip_prefix("requests=") {
            return Ok(Override::Requests(number(requests)?));
        }
        if let Some(members) = text.strip_prefix("members=") {
            return Ok(Override::Members(number(members)?));
        }
        if let Some(fault) = text.strip_prefix("without=") {
            let known = FAULTS.into_iter().find(|known| format!("{known:?}") == fault);
            return known.map(Override::Without).ok_or(format!("unknown fault {fault}"));
        }

        if let Some(scenario) = SCENARIOS.iter().find(|scenario| scenario.name == text) {
            return Ok(Override::Scenario(scenario.name));
        }
        let known = SIMPLIFICATIONS.iter().find(|(name, _)| *name == text);
        known
            .map(|(name, _)| Override::Simplify(name))
            .ok_or(format!("unknown override {text} in --repro"))
    }
}

impl std::fmt::Display for Override {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Override::Requests(requests) => write!(f, "requests={requests}"),
            Override::Members(members) => write!(f, "members={members}"),
            Override::Without(fault) => write!(f, "without={fault:?}"),
            Override::Scenario(name) | Override::Simplify(name) => f.write_str(name),
        }
    }
}

/// A reproducible cluster run, written as `PLAN_SEED RUN_SEED OVERRIDE...`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repro {
    seed: u64,
    run_seed: u64,
    overrides: Vec<Override>,
}

impl std::str::FromStr for Repro {
    type Err = String;

    fn from_str(text: &str) -> Result<Repro, String> {
        let mut words = text.split_whitespace();
        let mut number = |expected: &str| {
            let word = words.next().ok_or(format!("--repro must begin with {expected}"))?;
            word.parse().map_err(|e| format!("{word}: {e}"))
        };

        let seed = number("a plan seed")?;
        let run_seed = number("a plan seed and a run seed")?;
        let overrides = words.map(Override::parse).collect::<Result<_, _>>()?;
        Ok(Repro { seed, run_seed, overrides })
    }
}

impl std::fmt::Display for Repro {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.seed, self.run_seed)?;
        for change in &self.overrides {
            write!(f, " {change}")?;
        }
        Ok(())
    }
}

/// The error and trace of a failed run.
struct Failure {
    error: String,
    line_count: u64,
    now_us: u64,
    lines: Vec<String>,
}

impl Repro {
    /// Returns the reproducer for `seed`, without overrides.
    pub fn from_seed(seed: u64) -> Repro {
        Repro { seed, run_seed: seed, overrides: Vec::new() }
    }

    /// Returns the reproducer for running `scenario` with `seed`.
    pub fn from_scenario(scenario: &Scenario, seed: u64) -> Repro {
        Repro { overrides: vec![Override::Scenario(scenario.name)], ..Repro::from_seed(seed) }
    }

    /// Returns the seed's plan with the overrides applied.
    fn plan(&self) -> Plan {
        let mut rng = Rng::new(self.seed ^ super::world::SALT);
        let mut plan = Plan::random(&mut rng);
        for change in &self.overrides {
            change.apply(&mut plan);
        }
        plan
    }

    /// Runs the reproducer, printing every event if `verbose` is set.
    ///
    /// # Errors
    /// Returns a description of the failed check.
    pub fn run(&self, verbose: bool) -> Result<super::Report, String> {
        let trace = Trace::new(verbose, Rc::default());
        run_traced(self.run_seed, trace, |plan| *plan = self.plan())
    }

    /// Runs the reproducer and returns its failure with the last `keep` trace lines, or `None` if
    /// it passes.
    fn capture_failure(&self, keep: usize) -> Option<Failure> {
        let tail = Rc::new(RefCell::new(Tail { keep, ..Tail::default() }));
        let trace = Trace::new(false, tail.clone());
        let error = run_traced(self.run_seed, trace, |plan| *plan = self.plan()).err()?;

        let tail = std::mem::take(&mut *tail.borrow_mut());
        Some(Failure {
            error,
            line_count: tail.line_count,
            now_us: tail.now_us,
            lines: tail.lines.into(),
        })
    }
}

/// The result of shrinking a failing run.
#[derive(Debug)]
pub struct Shrunk {
    pub repro: Repro,
    /// The error with which the reproducer fails.
    pub error: String,
    /// Number of trace lines before and after shrinking.
    pub lines: (u64, u64),
    /// Simulated duration before and after shrinking, in microseconds.
    pub duration_us: (u64, u64),
    /// The last lines of the reproducer's trace.
    pub last: Vec<String>,
}

/// Searches for a smaller reproducer until no simplification helps or `should_stop` returns true.
/// Returns `None` if `repro` does not fail.
pub fn shrink(repro: Repro, keep: usize, mut should_stop: impl FnMut() -> bool) -> Option<Shrunk> {
    let mut best = repro;
    let first = best.capture_failure(0)?;
    let signature = error_signature(&first.error);

    let mut line_count = first.line_count;
    let mut has_improved = true;
    while has_improved {
        has_improved = false;

        for change in candidates(&best.plan(), &best.overrides) {
            for run_seed in run_seeds(best.run_seed) {
                if should_stop() {
                    return finish(best, keep, &first);
                }

                let tried = Repro { run_seed, ..with_override(&best, &change) };
                let Some(failure) = tried.capture_failure(0) else { continue };

                // Accept only a shorter run that fails the same check.
                if failure.line_count < line_count && error_signature(&failure.error) == signature {
                    best = tried;
                    line_count = failure.line_count;
                    has_improved = true;
                    break;
                }
            }
        }
    }

    finish(best, keep, &first)
}

fn finish(repro: Repro, keep: usize, first: &Failure) -> Option<Shrunk> {
    let failure = repro.capture_failure(keep)?;
    Some(Shrunk {
        repro,
        error: failure.error,
        lines: (first.line_count, failure.line_count),
        duration_us: (first.now_us, failure.now_us),
        last: failure.lines,
    })
}

/// Returns the run seeds to try, starting with `first`, which is known to fail.
fn run_seeds(first: u64) -> impl Iterator<Item = u64> {
    (0..SEEDS_PER_CANDIDATE).map(move |n| first.wrapping_add(n * 1_000_003))
}

/// Returns `repro` with one more override. A numeric override replaces an earlier one of the same
/// kind.
fn with_override(repro: &Repro, change: &Override) -> Repro {
    let kind = std::mem::discriminant(change);
    let is_numeric = matches!(change, Override::Requests(_) | Override::Members(_));

    let mut overrides = repro.overrides.clone();
    if is_numeric {
        overrides.retain(|old| std::mem::discriminant(old) != kind);
    }
    overrides.push(change.clone());
    Repro { overrides, ..repro.clone() }
}

/// Returns the overrides that could simplify `plan`, most promising first.
fn candidates(plan: &Plan, overrides: &[Override]) -> Vec<Override> {
    let requests = [plan.requests / 8, plan.requests / 2, plan.requests * 3 / 4]
        .into_iter()
        .filter(|n| *n > 0)
        .map(Override::Requests);
    let members = [1, 3].into_iter().filter(|n| *n < plan.members).map(Override::Members);
    let faults = plan.faults.iter().map(|fault| Override::Without(*fault));
    let simplifications = SIMPLIFICATIONS.iter().map(|(name, _)| Override::Simplify(name));

    requests
        .chain(members)
        .chain(faults)
        .chain(simplifications)
        .filter(|change| !overrides.contains(change))
        .collect()
}

/// Identifies the check that produced `error` by its first five words, skipping words with digits
/// because they vary between runs.
fn error_signature(error: &str) -> String {
    let has_digit = |word: &&str| word.contains(|c: char| c.is_ascii_digit());
    let words = error.split_whitespace().filter(|word| !has_digit(word));
    words.take(5).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repro_round_trips_through_text() {
        let text = "42 1000045 requests=31 members=3 without=Kill in-order";
        let repro: Repro = text.parse().unwrap();
        assert_eq!(repro.to_string(), text);

        let plan = repro.plan();
        assert_eq!((plan.requests, plan.members, plan.reorder), (31, 3, false));
        assert!(!plan.faults.contains(&Fault::Kill));

        for bad in ["", "42", "x 1", "1 1 requests=x", "1 1 without=Rain", "1 1 loud"] {
            assert!(bad.parse::<Repro>().is_err(), "{bad}");
        }
    }

    #[test]
    fn error_signature_ignores_numbers() {
        let a = "5f1d: entry 41 was applied twice";
        let b = "77aa1: entry 9 was applied twice";

        assert_eq!(error_signature(a), error_signature(b));
        assert_ne!(error_signature(a), error_signature("entry 41 is lost"));
    }
}
