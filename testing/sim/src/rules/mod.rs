//! Checks the integrity rules for three members, and the rules of backups, exhaustively with
//! Stateright.
//!
//! The former call the production types `History`, `Floor`, `Rights`, `Evidence` and `Restart`.
//! Raft is abstract: an election or a replication between two members is one step, and any member
//! may be left out of any step, which covers crashes and partitions. The model of [`reads`] runs
//! the real raft nodes instead.

mod backups;
mod disputes;
mod elections;
mod pairs;
pub mod reads;

use crate::disaster::Report;
use api::pb::etcdserverpb as pb;
use api::{Identity, MemberId};
use stateright::report::WriteReporter;
use stateright::{Checker, Expectation, HasDiscoveries, Model};
use std::fmt::Debug;
use std::hash::Hash;

/// The mutants that only these models detect.
pub const MUTANTS: &[&str] =
    &["floorCleared", "emptyVoterAnswers", "disputeOutlivesData", "unappliedChangeIgnored"];
/// The mutants that model 0 must detect.
pub const DISPUTE_MUTANTS: &[&str] =
    &["disputeOutlivesData", "copyCountsAsWitness", "anyMismatchStopsMember", "divergenceIgnored"];
/// The mutants that model 1 must detect.
pub const ELECTION_MUTANTS: &[&str] = &[
    "floorCleared",
    "emptyVoterAnswers",
    "emptyVoterVotes",
    "floorNeverLowered",
    "floorLoweredByQuorum",
    "forkIgnored",
    "staleProvenanceTrusted",
];
/// The mutants that model 2 must detect.
pub const BACKUP_MUTANTS: &[&str] =
    &["backupLinkCoversLaterUploads", "backupIdleClusterSilent", "backupRetentionDeletesOtherTips"];
/// The mutants that model 5 must detect.
pub const PAIR_MUTANTS: &[&str] = &["unappliedChangeIgnored"];

const MEMBERS: [usize; 3] = [0, 1, 2];

fn identity(member: usize) -> Identity {
    Identity { member_id: MemberId(member as u64 + 1), ..Identity::default() }
}

/// Returns the entry of a voter in a member list.
fn listing(member: usize, has_run: bool) -> pb::Member {
    let client_ur_ls = Vec::from_iter(has_run.then(|| "http://client".to_owned()));
    pb::Member { id: identity(member).member_id.0, client_ur_ls, ..pb::Member::default() }
}

/// Checks the model with this `number`, of which there are six. Models 3 and 4 are large.
///
/// # Errors
/// Returns the violated property, and a series of actions that violates it.
pub fn run(number: u64, verbose: bool) -> Result<Report, String> {
    let mutant = active_mutant();

    match number {
        0 => check(disputes::Disputes { mutant }),
        1 => check(elections::Elections { mutant, elections: 2, writes: 1, faults: 2 }),
        2 => check(backups::Backups { mutant, events: 3 }),
        3 => check_large(backups::Backups { mutant, events: 4 }, verbose),
        4 => check_large(
            elections::Elections { mutant, elections: 3, writes: 1, faults: 2 },
            verbose,
        ),
        5 => check(pairs::Pairs { mutant }),
        _ => Ok(Report::new()),
    }
}

/// Returns the calling thread's mutant. A model must enable it again on the checker's own thread.
fn active_mutant() -> Option<&'static str> {
    let mut names = failpoint::mutant::MUTANTS.iter().map(|(name, _)| *name);
    names.find(|name| failpoint::mutant::is_on(name))
}

/// Searches breadth-first, which finds the shortest violation.
fn check<M>(model: M) -> Result<Report, String>
where
    M: Model + Send + Sync + 'static,
    M::State: Hash + Send + Sync + Clone + PartialEq + Debug,
    M::Action: Debug + Clone + PartialEq,
{
    report(&model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join())
}

/// Searches depth-first, because one level of a large model can need more than 20 GB. It uses all
/// CPUs, and prints its progress if `verbose`.
fn check_large<M>(model: M, verbose: bool) -> Result<Report, String>
where
    M: Model + Send + Sync + 'static,
    M::State: Hash + Send + Sync + Clone + PartialEq + Debug,
    M::Action: Debug + Clone + PartialEq + Send + Sync,
{
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let checker = model.checker().threads(threads).finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_dfs();

    if verbose {
        report(&checker.join_and_report(&mut WriteReporter::new(&mut std::io::stdout())))
    } else {
        report(&checker.join())
    }
}

fn report<M>(checker: &impl Checker<M>) -> Result<Report, String>
where
    M: Model,
    M::State: Hash + Clone + PartialEq,
    M::Action: Debug + Clone + PartialEq,
{
    let properties = checker.model().properties();

    // A violation ends the search early, so it takes precedence over a missing example.
    let (examples, rules): (Vec<_>, Vec<_>) =
        properties.iter().partition(|property| property.expectation == Expectation::Sometimes);
    for rule in rules {
        if let Some(path) = checker.discovery(rule.name) {
            return Err(format!("{}: {:?}", rule.name, path.into_actions()));
        }
    }
    for example in examples {
        checker.discovery(example.name).ok_or(format!("unreachable: {}", example.name))?;
    }

    Ok([("states".into(), checker.unique_state_count() as u64)].into())
}
