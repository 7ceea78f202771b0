//! Rebuilds the database at a revision or time.
//!
//! ```text
//! Backup::choose ─► Choice ─► Backup::restore ─► Restored ─► Backup::bump_revision ─► output
//! (reads only)                (snapshot, replay)
//! ```

mod locate;
mod replay;
mod revision;

pub use revision::{REVISION_LIMIT, revision_after_restore};

use crate::format::{self, Failure, Invalid, ObjectReader, ReadKeys};
use crate::{
    Catalog, Error, Inventory, Kind, Object, ObjectStore, Plan, Record, Role, Timeline, Window,
    names,
};
use api::pb::etcdserverpb as pb;
use api::{ClusterId, Revision};
use bolt::Db;
use disk::SharedDisk;
use locate::{Located, Locator};
use replay::Replayed;
use std::collections::BTreeSet;
use std::io::BufRead;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use store::capture::Point;
use store::{Store, offline};

/// Size of the page cache, in bytes. A restore appends and scans, so it needs only branch pages.
const CACHE_BYTES: usize = 8 << 20;
/// Maximum number of restorable ranges that an error lists.
const MAX_LISTED_WINDOWS: usize = 8;

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Latest,
    /// The first state with this revision that the backup has. Leases and users can change
    /// without a new revision.
    Revision(Revision),
    /// The state at this Unix time in milliseconds.
    Time(u64),
}

/// What to restore.
#[derive(Clone)]
pub struct Request {
    pub target: Target,
    /// The name of the timeline, or empty to choose it.
    pub timeline: String,
    pub keys: ReadKeys,
}

/// Receives the progress of a restore.
pub trait Observer {
    /// Reports the start of a step that processes about `total` bytes, or an unknown amount if 0.
    fn begin(&self, _step: &'static str, _total: u64) {}

    /// Reports that the current step has processed `bytes` more bytes.
    fn advance(&self, _bytes: usize) {}

    /// Returns whether to stop with [`Error::Canceled`].
    fn is_canceled(&self) -> bool {
        false
    }
}

/// Opens or creates a database file.
///
/// # Errors
/// The file is locked, or is not a database.
pub fn open_db(disk: &SharedDisk, path: &Path, read_only: bool) -> Result<Db, bolt::Error> {
    let options = bolt::Options { read_only, cache_bytes: CACHE_BYTES, ..Default::default() };
    Db::open(disk.clone(), path, options)
}

/// A timeline that a restore may use, with the objects of its whole history.
#[derive(Clone, Debug)]
struct Candidate {
    timeline: Timeline,
    catalog: Catalog,
}

/// The place of a target in the history of one candidate.
#[derive(Clone, Copy)]
struct Found {
    /// The index of the candidate.
    index: usize,
    point: Point,
    time_ms: u64,
}

/// The state that a request selects.
#[derive(Clone, Debug)]
pub struct Choice {
    /// The timeline whose objects lead to the state.
    pub timeline: Timeline,
    pub point: Point,
    /// Unix time in milliseconds of the change or the snapshot that led to this state.
    pub time_ms: u64,
    /// All timelines that the request could have selected, newest first.
    candidates: Vec<Candidate>,
    /// The index of the one that it has selected.
    chosen: usize,
    /// The objects that could not be read while choosing.
    unusable: Vec<(Object, Invalid)>,
}

impl std::fmt::Display for Choice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = names::state(self.point.revision, self.time_ms);
        write!(f, "{state} of timeline {}", names::timeline(self.timeline))
    }
}

/// A restored database file, which still lists the old members.
#[derive(Debug)]
pub struct Restored {
    disk: SharedDisk,
    pub path: PathBuf,
    pub choice: Choice,
    /// Number of objects that were replayed.
    pub objects: usize,
    /// A message for each damaged object that the restore could do without.
    pub warnings: Vec<String>,
    /// Whether the file has grown much by history that the cluster had compacted.
    has_excess_history: bool,
}

impl Restored {
    /// Returns the members of the old cluster.
    ///
    /// # Errors
    /// The database is invalid.
    pub fn members(&self) -> Result<Vec<pb::Member>, Error> {
        let db = open_db(&self.disk, &self.path, true).map_err(Error::at(&self.path))?;
        offline::members(&db.view()).map_err(Error::at(&self.path))
    }

    /// Loads the database as a member would, which reads every record.
    ///
    /// # Errors
    /// The database is invalid.
    pub fn open(&self, observer: &dyn Observer) -> Result<Store, Error> {
        observer.begin("loading the database", 0);

        let options = store::Options { cache_bytes: CACHE_BYTES, ..Default::default() };
        Store::open(self.disk.clone(), &self.path, options).map_err(|e| Error::Local(e.to_string()))
    }
}

/// The complete listing of a backup.
pub struct Backup {
    store: Arc<dyn ObjectStore>,
    pub inventory: Inventory,
}

impl Backup {
    /// Lists all objects in `store`.
    ///
    /// # Errors
    /// The store failed.
    pub fn open(store: Arc<dyn ObjectStore>, observer: &dyn Observer) -> Result<Backup, Error> {
        observer.begin("listing the backup", 0);

        let inventory = Inventory::load(&*store)?;
        Ok(Backup { store, inventory })
    }

    /// Returns whether no cluster has ever backed up here. An empty cluster may then start.
    pub fn is_empty(&self) -> bool {
        self.inventory.catalogs.is_empty() && self.inventory.promotion().is_none()
    }

    /// Finds the one state that `request` means. Writes nothing.
    ///
    /// # Errors
    /// The backup does not cover the target, more than one state fits it, or the store failed.
    pub fn choose(&self, request: &Request) -> Result<Choice, Error> {
        if request.target == Target::Latest
            && request.timeline.is_empty()
            && let Some((current, pending)) = self.inventory.pending_replacement()
        {
            return Err(Error::Config(format!(
                "{} belongs to a restored cluster that has uploaded nothing yet, so the latest \
                 state in the backup may have changes that were undone; pass the point of that \
                 restore to --to (for etcd, --restore-to), or accept those changes with \
                 --timeline (for etcd, --restore-timeline) {}",
                self.directory(pending),
                names::timeline(current)
            )));
        }

        self.choose_stored(request)
    }

    /// Records in the store that the cluster `cluster_id` begins with `choice`. If that cluster is
    /// lost before its first upload, the next restore can then tell whether it has undone changes.
    ///
    /// # Errors
    /// The store failed.
    pub fn record_restore(&self, choice: &Choice, cluster_id: ClusterId) -> Result<(), Error> {
        let source = choice.candidates[choice.chosen].timeline;
        Record::Restore { cluster_id, source, position: choice.point.position }.put(&*self.store)
    }

    /// Like [`Backup::choose`], but ignores pending timelines.
    fn choose_stored(&self, request: &Request) -> Result<Choice, Error> {
        let mut candidates = self.candidates(&request.timeline)?;
        let search_count = if request.target == Target::Latest { 1 } else { candidates.len() };
        let mut locator = Locator::new(&*self.store, &request.keys);

        // Look for the target in each history.
        let mut found = Vec::new();
        let mut successor_start = None;
        let mut first_doubt = None;
        for (index, Candidate { timeline, catalog }) in
            candidates[..search_count].iter().enumerate()
        {
            match locator.locate(catalog, request.target)? {
                Located::At(point, time_ms) => {
                    // A recovered cluster may begin with the revision at which the old one ended.
                    let is_end_of_predecessor = matches!(request.target, Target::Revision(_))
                        && successor_start == Some(point.revision)
                        && catalog.tip().is_some_and(|tip| tip.end.revision == point.revision);
                    if !is_end_of_predecessor {
                        found.push(Found { index, point, time_ms });
                    }
                    successor_start = self.first_claimed(catalog).map(|start| start.revision);
                }
                Located::Outside => {}
                Located::Unclear(reason) => {
                    first_doubt.get_or_insert(format!("{}: {reason}", self.directory(*timeline)));
                }
            }
        }
        let unusable = locator.into_unusable();

        // Succeed only with exactly one state, and no history that leaves a doubt.
        if first_doubt.is_none() {
            if let [Found { index: chosen, point, time_ms }] = found[..] {
                let Candidate { timeline, catalog } = &candidates[chosen];
                let plan = catalog.plan(point.position);
                let timeline = plan.map_or(*timeline, |plan| plan.last().timeline);
                return Ok(Choice { timeline, point, time_ms, candidates, chosen, unusable });
            }
            if found.len() > 1 {
                let timelines = found.iter().map(|found| candidates[found.index].timeline);
                return Err(self.ambiguous("has this point in several timelines", timelines));
            }
        }

        // Explain the failure.
        let cause = match (unusable.first(), first_doubt) {
            (Some(first_unusable), _) => self.cannot_use(first_unusable),
            (None, Some(doubt)) => doubt,
            (None, None) => self.describe_miss(&candidates[0], request.target),
        };
        remove_unusable(&mut candidates, &unusable);
        Err(self.unrestorable(&cause, candidates, request))
    }

    /// Returns the state in which the history in `catalog` claimed its oldest timeline.
    fn first_claimed(&self, catalog: &Catalog) -> Option<Point> {
        let oldest = catalog.objects.iter().map(|object| object.timeline).min()?;
        self.inventory.claim(oldest).map(|claim| claim.point)
    }

    /// Returns the timelines that a restore may use, newest first: the one that `name` selects, or
    /// else the current one and those that it has superseded.
    fn candidates(&self, name: &str) -> Result<Vec<Candidate>, Error> {
        let mut candidates = Vec::new();
        let mut included = BTreeSet::new();

        for timeline in self.select_timelines(name)? {
            // A timeline that is part of a newer one's history is no candidate of its own.
            if !included.contains(&timeline) {
                let (catalog, parts) = self.inventory.history(timeline);
                included.extend(parts);
                candidates.push(Candidate { timeline, catalog });
            }
        }
        Ok(candidates)
    }

    /// Returns the timelines from which [`Backup::candidates`] starts.
    fn select_timelines(&self, name: &str) -> Result<Vec<Timeline>, Error> {
        let roles = self.inventory.roles();
        let with_role = |wanted: Role| {
            let matching = roles.iter().rev().filter(move |(_, role)| **role == wanted);
            matching.map(|(timeline, _)| *timeline)
        };
        let newest_first = self.inventory.catalogs.keys().rev().copied();

        if let Some(timeline) = self.inventory.find(name) {
            return Ok(vec![timeline]);
        }
        if self.is_empty() {
            let url = self.store.url();
            return Err(Error::Unrestorable(format!("there is no backup at {url}; check the URL")));
        }
        if !name.is_empty() {
            return Err(self.ambiguous(&format!("has no timeline {name:?}"), newest_first));
        }

        // The request names no timeline, so the roles decide.
        if failpoint::mutant!("backupNewestTimelineWins") {
            return Ok(newest_first.collect());
        }
        let has_current = with_role(Role::Current).next().is_some();
        if !has_current {
            let others = with_role(Role::Rival).chain(with_role(Role::Retired));
            let stored = others.filter(|other| self.inventory.catalogs.contains_key(other));
            return Err(self.ambiguous("holds the backups of several clusters", stored));
        }

        Ok(with_role(Role::Current).chain(with_role(Role::Superseded)).collect())
    }

    /// Creates the file `db` in `dir`, with the chosen state and its history. Uses other objects in
    /// place of damaged ones where that leads to the same state.
    ///
    /// # Errors
    /// The state cannot be restored, or the store or the disk failed. The caller must remove `dir`.
    pub fn restore(
        &self,
        request: &Request,
        choice: Choice,
        disk: &SharedDisk,
        dir: &Path,
        observer: &dyn Observer,
    ) -> Result<Restored, Error> {
        let path = dir.join("db");
        let position = choice.point.position;
        let mut candidates = choice.candidates.clone();
        let chosen = choice.chosen;

        let mut unusable = Vec::new();
        while let Some(plan) = candidates[chosen].catalog.plan(position)
            && plan.last().end.position >= position
        {
            let job = replay::Job { plan: &plan, target: choice.point, disk, path: &path };
            match job.run(&*self.store, &request.keys, observer) {
                Ok(Replayed { has_excess_history }) => {
                    return Ok(Restored {
                        disk: disk.clone(),
                        path,
                        objects: plan.objects().len(),
                        warnings: self.warnings(&plan, choice.unusable.iter().chain(&unusable)),
                        choice,
                        has_excess_history,
                    });
                }
                Err((_, Failure::Other(error))) => return Err(error),
                Err((object, Failure::Object(reason))) => {
                    unusable.push((*object, reason));
                    remove_unusable(&mut candidates, &unusable);
                }
            }
        }

        let cause = match unusable.first() {
            Some(first) => self.cannot_use(first),
            None => self.describe_gap(&candidates[chosen], position),
        };
        Err(self.unrestorable(&cause, candidates, request))
    }

    /// Returns the newest members that the backup lists, or `None` if its latest state cannot be
    /// restored. Uses the file `db` in `dir`.
    ///
    /// The cluster may have grown after the target of `request`, and its new members may have data.
    ///
    /// # Errors
    /// The store or the disk failed, or the timeline is ambiguous.
    pub fn latest_members(
        &self,
        request: &Request,
        disk: &SharedDisk,
        dir: &Path,
        observer: &dyn Observer,
    ) -> Result<Option<Vec<pb::Member>>, Error> {
        let request = Request { target: Target::Latest, ..request.clone() };
        let choice = self.choose_stored(&request);

        match choice.and_then(|choice| self.restore(&request, choice, disk, dir, observer)) {
            Ok(latest) => latest.members().map(Some),
            Err(Error::Unrestorable(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Raises the revision of a restored database past all that can have been issued by Unix time
    /// `now_ms`, and marks it compacted. Returns the new revision.
    ///
    /// The member removes the history when it starts, as after `etcdutl snapshot restore
    /// --mark-compacted`. It is removed here only if it could otherwise exceed the member's quota.
    ///
    /// # Errors
    /// The database is invalid, the disk failed, or the revision would overflow.
    pub fn bump_revision(
        &self,
        restored: &Restored,
        now_ms: u64,
        observer: &dyn Observer,
    ) -> Result<Revision, Error> {
        let Restored { disk, path, choice, .. } = restored;
        let revision = revision_after_restore(now_ms, &self.inventory, choice.timeline);
        if revision > store::REVISION_MAX {
            return Err(Error::Unrestorable("the revision is too large to be raised".to_owned()));
        }

        if restored.has_excess_history {
            drop_history(disk, path, observer)?;
        }

        let db = open_db(disk, path, false).map_err(Error::at(path))?;
        let mut tx = db.begin().map_err(Error::at(path))?;
        offline::bump_revision(&mut tx, revision).map_err(Error::at(path))?;
        tx.commit().map_err(Error::at(path))?;

        if observer.is_canceled() { Err(Error::Canceled) } else { Ok(revision) }
    }

    // ---- Messages ----

    fn directory(&self, timeline: Timeline) -> String {
        format!("{}/{}", self.store.url(), names::timeline(timeline))
    }

    fn cannot_use(&self, (object, reason): &(Object, Invalid)) -> String {
        format!("cannot use {}/{}: {reason}", self.store.url(), names::object(object))
    }

    /// Describes the damaged objects. One that the keys do not fit counts only if they have fit
    /// another with the same key ID in `used`.
    fn warnings<'a>(
        &self,
        used: &Plan,
        unusable: impl Iterator<Item = &'a (Object, Invalid)>,
    ) -> Vec<String> {
        let damaged = unusable.filter(|(object, reason)| {
            matches!(reason, Invalid::Contents(_)) || has_same_keys(object, &used.snapshot)
        });
        let messages: BTreeSet<String> = damaged.map(|entry| self.cannot_use(entry)).collect();
        messages.into_iter().collect()
    }

    /// Returns the error that asks the operator to choose one of `timelines`.
    fn ambiguous(&self, problem: &str, timelines: impl Iterator<Item = Timeline>) -> Error {
        let names: Vec<String> = timelines.map(names::timeline).collect();
        Error::Config(format!(
            "{0} {problem}; compare them with etcdctl backup list {0}, and pass one of these to \
             --timeline (for etcd, --restore-timeline): {1}",
            self.store.url(),
            names.join(", ")
        ))
    }

    /// Explains that no candidate has `target`. `newest` is the first of them.
    fn describe_miss(&self, newest: &Candidate, target: Target) -> String {
        let directory = self.directory(newest.timeline);

        match target {
            Target::Latest => format!("{directory} has no objects"),
            Target::Revision(revision) => format!("the backup does not cover revision {revision}"),
            Target::Time(unix_ms) => format!("the backup does not cover {}", names::time(unix_ms)),
        }
    }

    /// Explains why the objects of `candidate` do not reach `position`.
    fn describe_gap(&self, candidate: &Candidate, position: u64) -> String {
        let Candidate { timeline, catalog } = candidate;
        let directory = self.directory(*timeline);

        match (catalog.plan(position), catalog.snapshots().next()) {
            (Some(plan), _) => format!(
                "{directory}/{}/*-from{}.* is missing: the changes after revision {} were deleted \
                 or never uploaded",
                names::CHANGES,
                plan.last().end.position,
                plan.last().end.revision,
            ),
            (None, Some(oldest)) => {
                format!("{directory} begins only at {}", names::end_of(&oldest))
            }
            (None, None) => format!("the snapshot {directory}/{}/* is missing", names::SNAPSHOTS),
        }
    }

    /// Returns the error for `cause`, with the states that can be restored instead.
    fn unrestorable(&self, cause: &str, candidates: Vec<Candidate>, request: &Request) -> Error {
        let mut windows: Vec<Window> = Vec::new();
        for Candidate { mut catalog, .. } in candidates {
            self.remove_unreadable(&mut catalog, &request.keys);
            catalog.truncate_at_fork();
            windows.extend(catalog.windows().into_iter().rev());
        }

        let Some(newest) = windows.first() else {
            return Error::Unrestorable(format!("{cause}; no point can be restored"));
        };
        let describe = |window: &Window| {
            let to = names::state(window.last.end.revision, window.until_ms);
            format!("from {} to {to}", names::end_of(&window.first))
        };
        let mut ranges: Vec<String> =
            windows.iter().take(MAX_LISTED_WINDOWS).map(describe).collect();
        if windows.len() > MAX_LISTED_WINDOWS {
            ranges.push(format!("more; see etcdctl backup list {}", self.store.url()));
        }

        Error::Unrestorable(format!(
            "{cause}; the newest restorable point is {}, and the restorable ranges are {}",
            names::end_of(&newest.last),
            ranges.join(", and ")
        ))
    }

    /// Removes the objects with a key ID for which `keys` open no snapshot.
    fn remove_unreadable(&self, catalog: &mut Catalog, keys: &ReadKeys) {
        let mut readable: Vec<Object> = Vec::new();
        let mut unreadable: Vec<Object> = Vec::new();

        for snapshot in catalog.snapshots().rev() {
            if readable.iter().any(|other| has_same_keys(other, &snapshot)) {
                continue;
            }
            if self.opens(&snapshot, keys) {
                readable.push(snapshot);
            } else {
                unreadable.push(snapshot);
            }
        }

        catalog.objects.retain(|object| {
            let has_keys_of = |others: &[Object]| others.iter().any(|o| has_same_keys(o, object));
            let is_readable = has_keys_of(&readable) || !has_keys_of(&unreadable);
            is_readable
                && !unreadable.contains(object)
                && (object.kind == Kind::Mark || keys.admit(object).is_ok())
        });
    }

    /// Returns whether `keys` fit `object`. Reads only its beginning.
    fn opens(&self, object: &Object, keys: &ReadKeys) -> bool {
        let mut has_payload = false;
        let stop_at_payload = |_: &mut dyn BufRead| {
            has_payload = true;
            Err::<(), _>(Failure::Other(Error::Canceled))
        };

        let mut reader = ObjectReader::new(&*self.store, vec![*object], &|_| ());
        let _ = reader.next(|stored| format::unseal(stored, object, keys, stop_at_payload));
        has_payload
    }
}

fn has_same_keys(a: &Object, b: &Object) -> bool {
    (a.key_id, a.is_encrypted) == (b.key_id, b.is_encrypted)
}

fn remove_unusable(candidates: &mut [Candidate], unusable: &[(Object, Invalid)]) {
    for Candidate { catalog, .. } in candidates {
        for (object, _) in unusable {
            catalog.objects.remove(object);
        }
    }
}

/// Replaces the database at `path` with a copy that has only the latest version of each key.
fn drop_history(disk: &SharedDisk, path: &Path, observer: &dyn Observer) -> Result<(), Error> {
    let copy = path.with_extension("new");
    {
        let from = open_db(disk, path, true).map_err(Error::at(path))?;
        let to = open_db(disk, &copy, false).map_err(Error::at(&copy))?;

        observer.begin("compacting", 2 * from.size());
        let progress = |bytes| observer.advance(bytes);
        offline::copy_latest(&from, &to, &progress).map_err(Error::at(&copy))?;
    }

    disk.rename(&copy, path).map_err(Error::at(path))
}
