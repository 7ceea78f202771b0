//! Restores the backup, and compares the result with the log of production's states.

use super::cluster::{Image, State, new_disk};
use super::replica::DB;
use super::world::{LogEntry, STEP_MS, World};
use api::{MemberId, Revision};
use archive::output;
use archive::restore::{
    Backup, Bootstrap, Bootstrapped, Observer, REVISION_LIMIT, Request, Target,
};
use archive::{Error, Graph, Inventory, Role, names};
use disk::{Crash, SharedDisk, SimDisk};
use member::{InitialCluster, InitialMember, Layout};
use std::path::Path;
use store::Store;

struct Quiet;

impl Observer for Quiet {}

/// Opens the database at `path`, and returns its revision and state.
fn load(disk: &SharedDisk, path: &Path) -> Result<(Revision, State), String> {
    let store = Store::open(disk.clone(), path, store::Options::default());
    let (applied, _) = store.map_err(|e| format!("a restored database is invalid: {e}"))?.publish();
    Ok((applied.revision(), State::of(&applied)))
}

/// Returns whether the names in `inventory` show that `revision` can be restored. A retired
/// timeline does not count, because its revisions are not production's.
fn covers(inventory: &Inventory, revision: Revision) -> bool {
    let graph = Graph::new(inventory);
    let kept = graph.roles.iter().filter(|(_, role)| **role != Role::Retired);

    let mut windows = kept.flat_map(|(timeline, _)| graph.catalog(*timeline).windows());
    windows.any(|window| (window.first.end.revision..=window.last.end.revision).contains(&revision))
}

/// Returns the name of the variant of `target`, for the report.
fn target_kind(target: Target) -> &'static str {
    match target {
        Target::Latest => "latest",
        Target::Revision(_) => "revision",
        Target::Time(_) => "time",
    }
}

impl World {
    fn request(&self, target: Target) -> Request {
        Request {
            target,
            timeline: String::new(),
            keys: self.flags.keys.for_reading(),
            ignores_auth: false,
        }
    }

    fn open_backup(&self) -> Backup {
        self.store.set_down(false);
        Backup::open(self.store.clone(), &Quiet).expect("the store is up")
    }

    /// Returns whether production's leader reports that everything is restorable.
    pub fn is_healthy(&mut self) -> bool {
        self.production.as_mut().is_some_and(|production| production.status().age_ms == 0)
    }

    pub fn random_target(&mut self) -> Target {
        let first_ms = self.log[0].true_ms;
        let entry = &self.log[self.rng.below(self.log.len() as u64) as usize];

        match self.rng.below(4) {
            0 => Target::Latest,
            1 => Target::Revision(entry.revision),
            2 => Target::Time(entry.true_ms + STEP_MS / 2),
            _ => Target::Time(first_ms + self.rng.below(self.true_ms - first_ms)),
        }
    }

    pub fn check_random_restore(&mut self) -> Result<(), String> {
        let target = self.random_target();
        self.check_restore(target)?;
        Ok(())
    }

    /// Restores `target`, and checks the result. Returns whether there was one.
    pub fn check_restore(&mut self, target: Target) -> Result<bool, String> {
        let is_unknowable = matches!(target, Target::Time(ms) if self.unknowable.contains(&ms));
        if self.is_tainted || is_unknowable {
            return Ok(false);
        }

        // A restore may refuse, unless the leader has reported the latest state as restorable.
        let backup = self.open_backup();
        let must_succeed = target == Target::Latest
            && self.is_healthy()
            && self.true_ms >= self.unchecked_until_ms;

        let request = self.request(target);
        let disk = new_disk(0).shared();
        let restored = backup
            .choose(&request)
            .and_then(|choice| backup.restore(&request, choice, &disk, Path::new("/"), &Quiet));

        let kind = target_kind(target);
        let restored = match restored {
            Ok(restored) => restored,
            Err(error) if must_succeed => {
                return Err(format!("a healthy backup cannot be restored: {error}"));
            }
            Err(error) => {
                self.count(&format!("restores by {kind} refused"));
                self.trace(|| format!("{target:?}: {error}"));
                return Ok(false);
            }
        };
        self.count(&format!("restores by {kind}"));

        let (revision, state) = load(&disk, &restored.path)?;
        if target == Target::Latest {
            let checked = self.oracle.borrow().check_latest(revision, &state);
            checked.inspect_err(|_| self.trace(|| self.store.paths().join("\n")))?;
        }

        // Beside a rival, any cluster's state will do, unless production reports health.
        if self.has_rivals && !must_succeed {
            let is_known = !self.oracle.borrow().find(revision, &state).is_empty();
            let is_other_revision =
                matches!(target, Target::Revision(wanted) if wanted != revision);
            if !is_known || is_other_revision {
                return Err(format!("the restore to {target:?} has given {}", restored.choice));
            }
            return Ok(true);
        }

        // The result must be one of the states that production had at the target.
        let expected = self.expected(target, must_succeed);
        let is_restored_state =
            |entry: &&LogEntry| entry.revision == revision && entry.state == state;
        if !expected.iter().any(is_restored_state) {
            self.trace(|| self.store.paths().join("\n"));

            let revisions = Vec::from_iter(expected.iter().map(|entry| entry.revision.0));
            let target = match target {
                Target::Time(unix_ms) => names::time(unix_ms),
                other => format!("{other:?}"),
            };
            return Err(format!(
                "the restore to {target} has given {}, which is not production's state at one of \
                 the revisions {:?}",
                restored.choice,
                &revisions[revisions.len().saturating_sub(5)..],
            ));
        }
        Ok(true)
    }

    /// Returns the states that a restore to `target` may have. `is_complete` is whether the backup
    /// is said to have all changes.
    fn expected(&self, target: Target, is_complete: bool) -> Vec<&LogEntry> {
        match target {
            Target::Latest if is_complete => self.log.last().into_iter().collect(),
            Target::Latest => self.log.iter().collect(),
            Target::Revision(revision) => {
                self.log.iter().filter(|entry| entry.revision == revision).collect()
            }
            Target::Time(unix_ms) => {
                let mut states = self.states_between(unix_ms, unix_ms);
                let undone = self.undone.iter().find(|(times, _)| times.contains(&unix_ms));
                states.extend(undone.map(|(_, entry)| &self.log[*entry]));
                states
            }
        }
    }

    /// Returns the states that production had at some true time in this inclusive range.
    fn states_between(&self, from_ms: u64, to_ms: u64) -> Vec<&LogEntry> {
        let first = self.log.partition_point(|entry| entry.true_ms < from_ms).saturating_sub(1);
        let last = self.log.partition_point(|entry| entry.true_ms <= to_ms);

        self.log[first..last.max(first)].iter().collect()
    }

    /// Checks that a restore of the latest state has exactly production's state.
    pub fn check_complete(&mut self) -> Result<(), String> {
        let (disk, ..) =
            self.restore_member(Target::Latest, new_disk(0)).map_err(|e| e.to_string())?;
        let (_, restored) = load(&disk.shared(), Path::new(DB))?;

        let expected = &self.log.last().expect("the log is never empty").state;
        if restored != *expected {
            return Err(format!(
                "an idle cluster has {expected:?}, but its backup has {restored:?}"
            ));
        }
        Ok(())
    }

    /// Checks that the timeline with this `name` can be restored to production's last state.
    pub fn check_timeline(&mut self, name: &str) -> Result<(), String> {
        let backup = self.open_backup();
        let request = Request { timeline: name.to_owned(), ..self.request(Target::Latest) };
        let disk = new_disk(0).shared();

        let restored = backup
            .choose(&request)
            .and_then(|choice| backup.restore(&request, choice, &disk, Path::new("/"), &Quiet))
            .map_err(|e| format!("production's last state is lost: {e}"))?;

        let (_, state) = load(&disk, &restored.path)?;
        if state != self.log.last().expect("the log is never empty").state {
            return Err(format!("{} is not production's last state", restored.choice));
        }
        Ok(())
    }

    /// Checks that the deletions since `before` have spared the retention period.
    pub fn check_retention(&mut self, before: &Inventory) -> Result<(), String> {
        let after = self.inventory();
        if after.catalogs.len() < before.catalogs.len() {
            self.count("timelines pruned");
        }

        let kept = self.states_between(self.true_ms - self.flags.config.retention_ms, self.true_ms);
        // The oldest state may have ended before the period, when its cluster did.
        let sample = kept.iter().skip(1).step_by(kept.len() / 4 + 1).map(|entry| entry.revision);
        for revision in sample {
            if covers(before, revision) && !covers(&after, revision) {
                return Err(format!("retention has deleted revision {revision} too early"));
            }
        }
        Ok(())
    }

    /// Creates a member's data directory on `disk`, as `--restore-url` does.
    pub fn restore_member(
        &self,
        target: Target,
        disk: SimDisk,
    ) -> Result<(SimDisk, InitialCluster, Revision), Error> {
        let peer_urls = vec!["http://m:2380".to_owned()];
        let bootstrap = Bootstrap {
            request: &self.request(target),
            allows_empty: false,
            disk: &disk.shared(),
            data_dir: Path::new("/data"),
            wal_dir: None,
            wal: wal::WalOptions { segment_bytes: 16 << 10, ..Default::default() },
            members: vec![InitialMember { id: MemberId::NONE, name: "m".to_owned(), peer_urls }],
            now_ms: &|| self.true_ms,
            random: self.true_ms,
        };

        match bootstrap.run(&self.open_backup(), &Quiet, |_| false)? {
            Bootstrapped::Restored { cluster, choice, .. } => {
                Ok((disk, cluster, choice.point.revision))
            }
            other => unreachable!("a restore that does not wait has given {other:?}"),
        }
    }

    /// Returns the files of a cluster that is restored to `target`, unless the restore refuses.
    pub fn restore_cluster(&mut self, target: Target) -> Result<Option<Image>, String> {
        if !self.check_restore(target)? {
            return Ok(None);
        }
        let (disk, cluster, restored) = match self.restore_member(target, new_disk(0)) {
            Err(error) if error.to_string().contains("was already restored to") => return Ok(None),
            result => result.map_err(|e| e.to_string())?,
        };

        let store = Store::open(disk.fork().shared(), Path::new(DB), store::Options::default());
        let mut store = store.map_err(|e| e.to_string())?;
        let (applied, _) = store.publish();
        let revision = applied.revision();
        let issued = self.log.iter().map(|entry| entry.revision).max().unwrap_or_default();
        if revision <= issued || revision >= REVISION_LIMIT {
            return Err(format!("a cluster that has issued {issued} is restored at {revision}"));
        }

        // The operator has chosen this state in place of all later ones.
        let mut oracle = self.oracle.borrow_mut();
        let state = oracle.find(restored, &State::of(&applied)).first().copied();
        oracle.drop_all_but(state);
        Ok(Some(Image { state, ..Image::new(disk, cluster.cluster_id, store.origin()) }))
    }

    /// Crashes a restore of `target` into a data directory at each of its disk operations.
    pub fn check_crashed_data_dirs(&mut self, target: Target) -> Result<(), String> {
        let Ok((disk, ..)) = self.restore_member(target, new_disk(0)) else { return Ok(()) };
        let operations = disk.operations();
        let expected = load(&disk.shared(), Path::new(DB))?;
        let layout = Layout::new(Path::new("/data"), None);

        for at in 0..=operations {
            let disk = self.crash_at(at, |world, disk| world.restore_member(target, disk).is_ok());

            let has_wal = wal::exists(&disk.shared(), &layout.wal).map_err(|e| e.to_string())?;
            if !has_wal {
                let again = self.restore_member(target, disk.clone());
                again.map_err(|e| format!("a restore after a crash at {at} fails: {e}"))?;
            }
            if load(&disk.shared(), &layout.db)? != expected {
                return Err(format!("a restore that crashed at {at} has left other data"));
            }
        }
        Ok(())
    }

    /// Crashes a restore of `target` into a snapshot file at each of its disk operations.
    pub fn check_crashed_snapshot_files(&mut self, target: Target) -> Result<(), String> {
        let path = Path::new("/snapshot.db");
        let restore = |world: &World, disk: SimDisk| -> Result<(), Error> {
            let backup = world.open_backup();
            let request = world.request(target);
            let choice = backup.choose(&request)?;

            let staging = Path::new("/staging");
            let disk = disk.shared();
            disk.create_dir_all(staging, 0o700).map_err(Error::at(staging))?;
            let restored = backup.restore(&request, choice, &disk, staging, &Quiet)?;
            output::write_snapshot_file(&disk, &restored.path, path, &Quiet)
        };

        let complete = new_disk(0);
        if restore(self, complete.clone()).is_err() {
            return Ok(());
        }

        for at in 0..=complete.operations() {
            let disk = self.crash_at(at, |world, disk| restore(world, disk).is_ok());
            if disk.read_whole(path).is_some_and(|file| Some(file) != complete.read_whole(path)) {
                return Err(format!("a restore that crashed at {at} has left a partial snapshot"));
            }
        }
        Ok(())
    }

    /// Runs `restore` on a new disk that crashes after `operations`. Returns it after a reboot.
    fn crash_at(&mut self, operations: u64, restore: impl Fn(&World, SimDisk) -> bool) -> SimDisk {
        let disk = new_disk(self.rng.next_u64());
        disk.crash_after(operations);
        if !restore(self, disk.clone()) {
            self.count("restores crashed");
        }

        disk.crash_now();
        disk.reboot([Crash::Lose, Crash::Random, Crash::Keep][self.rng.below(3) as usize]);
        disk
    }
}
