//! Simulates operator mistakes and correlated faults in a cluster of three machines, with and
//! without autopilot.
//!
//! The `cluster` simulation assumes that a member's disk holds what the member wrote. This one does
//! not: disks are wiped, unmounted, rolled back, cloned, restored and damaged, on several machines
//! at once. In exchange, its network and threads are simple. It runs the production code for
//! joining, repairing and running a member.
//!
//! A run is a series of *episodes*. Each injects some faults, lets the cluster run, and checks:
//!
//! * A linearizable read and a confirmed database snapshot have every acknowledged write, and a
//!   watch misses none without an error. That holds unless a member has reported a loss, or the
//!   faults have left no running member with any evidence of the write.
//! * No member mixes two histories, and no healthy member is removed or outvoted.
//! * Every acknowledged write that had an intact copy after the faults still has one.
//! * The cluster recovers by itself where the documentation says so. Elsewhere it may refuse to
//!   serve, and must then recover once the operator follows the advice.
//!
//! | Module | Contents |
//! |---|---|
//! | `machine` | a disk, flags, and a process that joins, repairs or runs |
//! | `world` | time and the network |
//! | `clients` | the requests, and the checks of their responses |
//! | `faults` | what can happen to one machine's disk |
//! | `episodes` | combinations of faults, and what each must lead to |
//! | `empty_members` | episodes in which a member starts again without its data |
//! | `procedures` | what operators do on purpose, as a separate kind of run |
//! | `ledger` | the acknowledged writes, and the checks against them |

mod clients;
mod empty_members;
mod episodes;
mod faults;
mod ledger;
pub(crate) mod machine;
mod procedures;
mod world;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;

/// The mutants that this simulation detects, instead of the `cluster` simulation.
pub const MUTANTS: &[&str] = &[
    "lineageIgnored",
    "forkIgnored",
    "knownCommitIgnored",
    "bootstrapBesideData",
    "restoreWithoutFormerPeers",
    "copyCountsAsWitness",
    "snapshotNotCompared",
    "copiedFileCountsAsWitness",
    "lostEntriesForgotten",
    "readErrorIsPermanent",
    "joinerRemovesMember",
    "checkpointVouchesForPages",
    "forcedEntriesKeepOldTerm",
    "repairDiscardsOldFiles",
    "untrustedPeerIsLost",
    "silenceCountsAsAbsence",
    "floorLoweredByQuorum",
    "emptyVoterVotes",
    "anyLeaderFollowed",
    "emptyMemberPublishes",
    "leftoverForceObeyed",
    "snapshotNotConfirmed",
    "rewoundWatchKept",
];

/// The mutants that [`run_procedure`] detects.
pub const PROCEDURE_MUTANTS: &[&str] =
    &["floorNeverLowered", "staleProvenanceTrusted", "rivalIgnored"];

/// How often each kind of event has occurred in a run.
pub type Report = BTreeMap<String, u64>;

/// Runs the simulation for `seed`. With `verbose`, prints every event.
///
/// # Errors
/// Returns a description of the failed check, or the panic message if a member panicked.
pub fn run(seed: u64, verbose: bool) -> Result<Report, String> {
    let run = AssertUnwindSafe(|| world::World::new(seed, verbose).run());
    std::panic::catch_unwind(run).unwrap_or_else(|panic| Err(crate::describe_panic(&*panic)))
}

/// Like [`run`], but follows a generated operator procedure instead of injecting faults.
///
/// # Errors
/// See [`run`].
pub fn run_procedure(seed: u64, verbose: bool) -> Result<Report, String> {
    let run = AssertUnwindSafe(|| world::World::new(seed, verbose).run_procedure());
    std::panic::catch_unwind(run).unwrap_or_else(|panic| Err(crate::describe_panic(&*panic)))
}

/// Like [`run_procedure`], but follows the given `procedure`. The seed chooses only the timing and
/// the cluster's settings, so a script outlasts changes to the generator.
///
/// # Errors
/// See [`run`].
pub fn run_script(
    seed: u64,
    procedure: &driver::procedure::Procedure,
    has_autopilot: bool,
) -> Result<Report, String> {
    world::World::new(seed, false).run_script(procedure, has_autopilot)
}
