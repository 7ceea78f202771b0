//! Simulates the life of a backup: its uploaders, the operators who copy and restore its cluster,
//! wrong clocks, and a store that loses and damages objects.
//!
//! A run is a random series of episodes. It uses the shipped state machine, uploader, formats and
//! restore. Raft is left out, because the cluster simulation covers it together with the uploader.
//! The rules are:
//!
//! * A restore equals a cluster's state at the requested point, or fails. Without a second cluster,
//!   that is production's.
//! * The latest state has every uploaded write that no operator has chosen to drop.
//! * A backup that reports health can be restored to the latest state.
//! * Retention deletes no state of the retention period.
//! * A restore that crashes leaves either the right data, or none that a member would start on.
//! * Once the faults end, the backup becomes healthy. Only a second history needs an operator.
//!
//! | Module | Contents |
//! |---|---|
//! | `replica`, `cluster` | a state machine, and the uploaders of its members |
//! | `world` | time, the store, and the log of production's states |
//! | `oracle` | the states of all clusters, and which of them were uploaded |
//! | `episodes`, `rivals` | what operators and faults do |
//! | `checks` | restores, and their comparison with the log and the oracle |

mod checks;
mod cluster;
mod episodes;
mod keys;
mod oracle;
mod replica;
mod rivals;
pub(crate) mod source;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::World;

/// The mutants that this simulation must detect.
pub const MUTANTS: &[&str] = &[
    "backupRetentionTooEager",
    "backupUncoveredTimeAccepted",
    "backupLinksWithoutProof",
    "backupOwnUploadLooksForeign",
    "backupStrangerTrusted",
    "backupLinkCoversLaterUploads",
    "backupIdleClusterSilent",
    "backupDigestIgnored",
    "backupRestoreUnverified",
    "backupLeftoverFlagObeyed",
    "backupRetentionDeletesOtherTips",
    "backupUploadsPlaintext",
    "backupNewestTimelineWins",
    "backupTrustsClock",
    "backupTimeOrderAssumed",
    "backupRetentionTrustsClock",
    "backupAcceptsPlaintext",
    "backupKeyChangeIgnored",
];

/// How often each kind of event occurred.
pub type Report = BTreeMap<String, u64>;

/// Runs one seed. With `verbose`, prints each event.
///
/// # Errors
/// Describes the first violated rule.
pub fn run(seed: u64, verbose: bool) -> Result<Report, String> {
    let run = || {
        let mut world = World::new(seed, verbose);
        match world.run_episodes() {
            Ok(()) => Ok(world.report),
            Err(error) => Err(format!("{error} (after: {})", world.episodes.join(", "))),
        }
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| Err(crate::describe_panic(&*panic)))
}
