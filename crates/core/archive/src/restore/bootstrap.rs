//! Creates the data directory of a member that starts with `--restore-url`.

use super::{Backup, Choice, Observer, Request, Target};
use crate::output::DataDir;
use crate::{Error, Graph, names};
use api::Revision;
use api::pb::etcdserverpb as pb;
use disk::SharedDisk;
use member::{InitialCluster, InitialMember};
use std::path::Path;
use wal::WalOptions;

/// A start of the first member of a new cluster from a backup.
pub struct Bootstrap<'a> {
    pub request: &'a Request,
    /// Whether an empty cluster may start if there is no backup.
    pub allows_empty: bool,
    pub disk: &'a SharedDisk,
    pub data_dir: &'a Path,
    pub wal_dir: Option<&'a Path>,
    pub wal: WalOptions,
    /// The members of the new cluster. This member is the first.
    pub members: Vec<InitialMember>,
    /// Returns the Unix time in milliseconds.
    pub now_ms: &'a dyn Fn() -> u64,
    /// A random number, from which the new IDs follow.
    pub random: u64,
}

/// The result of a [`Bootstrap`].
#[derive(Debug)]
pub enum Bootstrapped {
    /// There is no backup, and the directory is empty.
    Empty,
    /// A member of the old cluster may have newer data, so the directory is empty.
    Waiting,
    Restored {
        cluster: InitialCluster,
        choice: Box<Choice>,
        /// The revision with which the new cluster begins.
        revision: Revision,
        warnings: Vec<String>,
    },
}

impl Bootstrap<'_> {
    /// Restores `backup`, unless `must_wait` returns `true` for the newest members that it lists.
    ///
    /// # Errors
    /// The directory holds data, or the requested state cannot or must not be restored.
    pub fn run(
        self,
        backup: &Backup,
        observer: &dyn Observer,
        must_wait: impl FnOnce(&[pb::Member]) -> bool,
    ) -> Result<Bootstrapped, Error> {
        let Bootstrap { request, disk, .. } = self;
        if backup.is_empty() && self.allows_empty {
            return Ok(Bootstrapped::Empty);
        }

        let choice = backup.choose(request)?;
        refuse_leftover_flag(backup, request.target, &choice)?;
        let output = DataDir::prepare(disk, self.data_dir, self.wal_dir)?;

        // The cluster may have grown after an older restore point, so read the newest members too.
        let mut warnings = Vec::new();
        let mut latest_members = None;
        if request.target != Target::Latest {
            latest_members = backup.latest_members(request, disk, output.staging(), observer)?;
            if latest_members.is_none() {
                warnings.push(
                    "cannot tell whether members were added after the restore point, because the \
                     latest state cannot be restored"
                        .to_owned(),
                );
            }
        }

        let restored = backup.restore(request, choice, disk, output.staging(), observer)?;
        let replaced = restored.warnings.iter();
        warnings.extend(replaced.map(|warning| format!("{warning}; used other objects instead")));

        let members = match latest_members {
            Some(members) => members,
            None => restored.members()?,
        };
        if must_wait(&members) {
            return Ok(Bootstrapped::Waiting);
        }

        let revision = backup.finish(&restored, Some((self.now_ms)()), observer)?;
        let cluster =
            output.finish(restored.choice.timeline, self.members, self.random, self.wal)?;
        Ok(Bootstrapped::Restored {
            cluster,
            choice: Box::new(restored.choice),
            revision,
            warnings,
        })
    }
}

/// Fails if a cluster was restored to `choice` before, and has uploaded changes since. The flags
/// that chose it have then probably been forgotten, and would drop those changes.
fn refuse_leftover_flag(backup: &Backup, target: Target, choice: &Choice) -> Result<(), Error> {
    if failpoint::mutant!("backupLeftoverFlagObeyed") {
        return Ok(());
    }

    // A revision means its first restorable state, which retention can make a later one.
    let point = choice.restore_point();
    let mut earliest = point;
    let catalog = &choice.candidates[choice.chosen].catalog;
    let is_first = catalog.windows().iter().any(|w| w.first.end.position == point.position);
    if is_first && let Target::Revision(revision) = target {
        let earlier = catalog.objects.iter().rfind(|object| object.end.revision < revision);
        earliest.position = earlier.map_or(0, |object| object.end.position + 1);
    }

    // The end of a named timeline moves on while its cluster runs.
    if target == Target::Latest {
        earliest.position = 0;
    }

    let graph = Graph::new(&backup.inventory);
    let mut tips = graph.changed_since_restore_to(earliest..=point);
    tips.retain(|tip| target != Target::Latest || *tip != choice.timeline);
    let Some(&tip) = tips.first() else { return Ok(()) };

    let last = graph.end(tip).expect("a tip has objects");
    let place = match target {
        Target::Latest => format!("a state of timeline {}", names::timeline(choice.timeline)),
        _ => choice.to_string(),
    };
    Err(Error::Unrestorable(format!(
        "a cluster was already restored to {place}, and has uploaded changes up to {} since; \
         remove --restore-to and --restore-timeline to restore those, use etcdctl backup restore \
         --data-dir for a rehearsal, or drop them with etcdctl backup promote {} {}",
        names::end_of(&last),
        backup.store.url(),
        names::timeline(choice.timeline),
    )))
}
