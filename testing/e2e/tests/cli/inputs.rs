//! Property test: oxetcd gives an input the meaning that Go etcd gives it, if Go accepts it.
//!
//! A seed determines a valid configuration file, environment or command line, and a few changes of
//! the kind that editors, templates and shells make. Both programs run on the result. If Go's
//! succeeds, ours must do the same, unless [`ACCEPTED`] names the row of the compatibility page
//! that explains the difference. A failure is reduced, and printed as a shell command.
//!
//! Requires `OXETCD_REFERENCE`, and root for a network namespace, because a damaged URL can fall
//! back to a default address. Run a printed command in a namespace too, or replay its seed with
//! `OXETCD_INPUT_SEED=N`. `OXETCD_INPUT_SEEDS` sets the number of seeds of the long test.

mod accepted;
mod bases;
mod changes;
mod runner;

use accepted::{ACCEPTED, Accepted};
use bases::Kind;
use changes::{Case, Input};
use oxetcd_e2e::long_test;
use oxetcd_e2e::net::{Net, run_local};
use oxetcd_e2e::paths::{Reference, env_count, programs_dir, read_source};
use runner::{Comparison, Runner};
use std::mem::discriminant;
use std::ops::Range;

/// Seeds that run by default.
const QUICK_SEEDS: Range<u64> = 180..280;

#[test]
fn accepted_differences_have_a_row_in_compat() {
    let compat = read_source("docs/reference/compatibility.md");
    for Accepted { row, .. } in ACCEPTED {
        assert!(compat.contains(row), "docs/reference/compatibility.md has no row {row:?}");
    }
}

#[test]
fn inputs_that_go_accepts_keep_their_meaning() {
    match std::env::var_os("OXETCD_INPUT_SEED") {
        Some(_) => check(env_count("OXETCD_INPUT_SEED", 0)..env_count("OXETCD_INPUT_SEED", 0) + 1),
        None => check(QUICK_SEEDS),
    }
}

#[test]
fn many_inputs_that_go_accepts_keep_their_meaning() {
    long_test!();
    check(QUICK_SEEDS.end..QUICK_SEEDS.end + env_count("OXETCD_INPUT_SEEDS", 1000));
}

fn check(seeds: Range<u64>) {
    let Some(reference) = Reference::find() else { return };
    let Some(net) = Net::with_addresses(&[]) else { return };
    let programs = programs_dir();

    run_local(Some(&net), async || {
        let runner = Runner::start(reference, programs).await;
        let mut compared = Vec::new();
        let mut failures = 0;
        for seed in seeds.clone() {
            let case = Case::generate(seed);
            let comparison = runner.compare(&case.input()).await;
            if comparison != Comparison::GoFails {
                compared.push(case.input().kind);
            }
            if is_fault(&case.input(), &comparison) {
                failures += u64::from(report(&runner, seed, case, &comparison).await);
            }
        }

        let total = seeds.end - seeds.start;
        let go_accepted = compared.len() as u64;
        println!("Go accepted {go_accepted} of {total} inputs");
        assert_eq!(failures, 0, "inputs lost the meaning that they have in Go; see above");
        assert!(go_accepted >= total / 10, "too few inputs were compared");

        for kind in [Kind::File, Kind::Environment, Kind::Flags, Kind::Etcdctl, Kind::Txn] {
            assert!(total < 1000 || compared.contains(&kind), "no {kind:?} was compared");
        }
    });
}

fn is_fault(input: &Input, comparison: &Comparison) -> bool {
    !matches!(comparison, Comparison::GoFails | Comparison::Same)
        && !ACCEPTED.iter().any(|rule| (rule.applies)(input, comparison))
}

/// Reduces a failing case and prints it. Returns `false` if the failure does not repeat, because a
/// request that timed out on a stalled machine says nothing about the input.
async fn report(runner: &Runner, seed: u64, mut case: Case, first: &Comparison) -> bool {
    for index in (0..case.size()).rev() {
        let Some(smaller) = case.without(index) else { continue };
        let comparison = runner.compare(&smaller.input()).await;
        let is_alike = discriminant(&comparison) == discriminant(first);
        if is_alike && is_fault(&smaller.input(), &comparison) {
            case = smaller;
        }
    }

    let input = case.input();
    let comparison = runner.compare(&input).await;
    let has_repeated = is_fault(&input, &comparison);
    if has_repeated {
        println!("OXETCD_INPUT_SEED={seed} {:?}", case.change_names());
        println!("  {}\n  {comparison:?}\n", shell_command(&input));
    }
    has_repeated
}

/// Returns a bash command that runs `input`.
fn shell_command(input: &Input) -> String {
    let quote = |word: &str| format!("$'{}'", word.as_bytes().escape_ascii());
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=:/.,".contains(c);
    let mut words = input.command(input.kind.program());
    for word in words.iter_mut().filter(|word| word.is_empty() || !word.chars().all(is_plain)) {
        *word = quote(word);
    }

    let command = format!("env {}", words.join(" "));
    match input.kind {
        Kind::File => format!("printf %s {} >etcd.yml; {command}", quote(&input.text)),
        Kind::Txn => format!("printf %s {} | {command}", quote(&input.text)),
        _ => command,
    }
}
