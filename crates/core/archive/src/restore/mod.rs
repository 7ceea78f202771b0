//! Rebuilds the database at a revision or time.
//!
//! ```text
//! Backup::choose ─► Choice ─► Backup::restore ─► Restored ─► Backup::finish ─► output
//! (reads only)                (snapshot, replay, verify)
//! ```

mod bootstrap;
mod explain;
mod locate;
mod origin;
mod replay;
mod revision;
mod trail;

pub use bootstrap::{Bootstrap, Bootstrapped};
pub use explain::describe_tip;
pub use origin::Restoration;
pub use revision::{REVISION_LIMIT, revision_after_restore};
pub use trail::{KeyChange, KeyQuery, Trail};

use crate::format::{Failure, Invalid, ReadKeys};
use crate::{
    Catalog, Error, Graph, Inventory, LinkKind, Object, ObjectStore, Record, RestorePoint,
};
use crate::{Timeline, legacy, names};
use api::Revision;
use api::pb::etcdserverpb as pb;
use bolt::Db;
use disk::SharedDisk;
use locate::{Located, Locator};
use replay::Replayed;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use store::capture::Point;
use store::{Store, offline};

/// Size of the page cache, in bytes. A restore appends and scans, so it needs only branch pages.
const CACHE_BYTES: usize = 8 << 20;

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
    /// Whether the caller uses only the keys and the leases, and not the users and roles.
    pub ignores_auth: bool,
}

impl Request {
    /// Returns whether to refuse if authentication was enabled between the target and the next
    /// revision that the backup has.
    fn must_keep_auth(&self) -> bool {
        matches!(self.target, Target::Revision(_)) && !self.ignores_auth
    }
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

/// A raft log that a restore may use, and the timeline with which it ends.
#[derive(Clone, Debug)]
struct Candidate {
    timeline: Timeline,
    catalog: Catalog,
    /// Whether the next cluster has begun with all changes of this one.
    is_contained: bool,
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
    /// The last timeline of the raft log that has the state.
    pub timeline: Timeline,
    pub point: Point,
    /// Unix time in milliseconds of the change or the snapshot that led to this state.
    pub time_ms: u64,
    /// The logs that the request could have selected. The first is the tip's.
    candidates: Vec<Candidate>,
    /// The index of the one that it has selected.
    chosen: usize,
    /// The objects that could not be read while choosing.
    unusable: Vec<(Object, Invalid)>,
}

impl Choice {
    /// Returns the timeline that a cluster with this state takes the place of, and its last object.
    ///
    /// # Panics
    /// Never panics for the result of [`Backup::choose`].
    pub fn tip(&self) -> (Timeline, Object) {
        let Candidate { timeline, catalog, .. } = &self.candidates[0];
        (*timeline, catalog.tip().expect("a candidate has objects"))
    }

    /// Returns the Unix time in milliseconds until which the backup is known to be complete.
    pub fn covered_until_ms(&self) -> u64 {
        self.candidates[0].catalog.windows().last().map_or(0, |window| window.until_ms)
    }

    fn restore_point(&self) -> RestorePoint {
        RestorePoint { cluster_id: self.timeline.cluster_id, position: self.point.position }
    }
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
    /// See [`Point::digest`].
    digest: u64,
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
        let Inventory { catalogs, records, outvoted } = &self.inventory;
        let shows_use = |record: &Record| {
            matches!(
                record,
                Record::Promotion(_) | Record::Legacy(legacy::Record::Promotion { .. })
            )
        };
        catalogs.is_empty() && outvoted.is_empty() && !records.iter().any(shows_use)
    }

    /// Finds the one state that `request` means. Writes nothing.
    ///
    /// # Errors
    /// The backup does not cover the target, more than one state fits it, or the store failed.
    pub fn choose(&self, request: &Request) -> Result<Choice, Error> {
        let graph = Graph::new(&self.inventory);
        let tip = self.select_tip(&graph, &request.timeline)?;

        let is_implicit = request.target == Target::Latest && request.timeline.is_empty();
        if is_implicit && graph.has_pending_restore(tip) {
            return Err(Error::Unrestorable(format!(
                "a cluster was restored from {} to an earlier point, and has uploaded nothing \
                 yet, so the latest state in the backup has changes that were undone; pass the \
                 point of that restore to --to (for etcd, --restore-to), or accept those changes \
                 with --timeline (for etcd, --restore-timeline) {}",
                self.store.url(),
                names::timeline(tip)
            )));
        }

        if request.target == Target::Latest && graph.lacks_outvoted_changes(tip) {
            let cause = "the latest changes were uploaded by a member with wrong data, and no other \
                         member has replaced them yet";
            let message = self.with_ranges(cause, candidates(&graph, tip, false), request);
            return Err(Error::Unrestorable(message));
        }

        self.choose_before(&graph, tip, request)
    }

    /// Returns the timeline that `name` selects, or else the only tip.
    fn select_tip(&self, graph: &Graph<'_>, name: &str) -> Result<Timeline, Error> {
        if let Some(timeline) = graph.find(name) {
            return Ok(timeline);
        }
        if self.inventory.catalogs.is_empty() {
            let url = self.store.url();
            return Err(Error::Unrestorable(format!("there is no backup at {url}; check the URL")));
        }
        if !name.is_empty() {
            return Err(self.ambiguous(
                graph,
                &format!("has no timeline {name:?}, or several that continue it"),
                graph.listed(),
            ));
        }

        let mut tips = graph.tips();
        if failpoint::mutant!("backupNewestTimelineWins") {
            tips = graph.listed().pop().into_iter().collect();
        }
        match tips[..] {
            [only] => Ok(only),
            [] => Err(self.ambiguous(graph, "has only retired timelines", graph.listed())),
            _ => Err(self.ambiguous(graph, "holds the backups of several clusters", tips)),
        }
    }

    /// Finds the target of `request` in the history of `tip`.
    fn choose_before(
        &self,
        graph: &Graph<'_>,
        tip: Timeline,
        request: &Request,
    ) -> Result<Choice, Error> {
        let mut candidates = candidates(graph, tip, request.timeline.is_empty());
        let search_count = if request.target == Target::Latest { 1 } else { candidates.len() };
        let mut locator = Locator::new(&*self.store, &request.keys);

        // Look for the target in each log.
        let mut found: Vec<Found> = Vec::new();
        let mut first_doubt = None;
        for (index, candidate) in candidates[..search_count].iter().enumerate() {
            match locator.locate(&candidate.catalog, request.target)? {
                Located::At(point, time_ms) => {
                    // A recovered cluster may begin with the revision at which the old one ended.
                    let last =
                        candidate.catalog.tip().map(|tip| Target::Revision(tip.end.revision));
                    let is_repeated = candidate.is_contained && last == Some(request.target);
                    if found.is_empty() || !is_repeated {
                        found.push(Found { index, point, time_ms });
                    }
                }
                Located::Outside => {}
                Located::Unclear(reason) => {
                    first_doubt
                        .get_or_insert(format!("{}: {reason}", self.place(candidate.timeline)));
                }
            }
        }

        // Succeed only with exactly one state, and no log that leaves a doubt.
        if first_doubt.is_some() {
            found.clear();
        }
        if found.len() > 1 {
            let timelines = found.iter().map(|found| candidates[found.index].timeline).collect();
            return Err(self.ambiguous(graph, "has this point in several timelines", timelines));
        }
        if let Some(Found { index: chosen, point, time_ms }) = found.pop() {
            let Candidate { timeline, ref catalog, .. } = candidates[chosen];
            if request.must_keep_auth()
                && let Some(enabled_ms) = locator.find_auth_enable(catalog, point)?
            {
                return Err(explain::auth_would_be_off(point.revision, time_ms, enabled_ms));
            }

            let unusable = locator.into_unusable();
            return Ok(Choice { timeline, point, time_ms, candidates, chosen, unusable });
        }

        // Explain the failure.
        let unusable = locator.into_unusable();
        remove_unusable(&mut candidates, &unusable);
        let cause = match (unusable.first(), first_doubt) {
            (Some(first), _) => return Err(self.unusable(first, candidates, request)),
            (None, Some(doubt)) => doubt,
            (None, None) => self.describe_miss(tip, request.target),
        };
        Err(Error::Unrestorable(self.with_ranges(&cause, candidates, request)))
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
                Ok(Replayed { has_excess_history, digest, requires_login }) => {
                    let Choice { point, time_ms, .. } = choice;
                    if request.must_keep_auth()
                        && !requires_login
                        && let Some(enabled_ms) =
                            locate::find_auth_after_gap(&candidates[chosen].catalog, point)
                    {
                        return Err(explain::auth_would_be_off(
                            point.revision,
                            time_ms,
                            enabled_ms,
                        ));
                    }

                    return Ok(Restored {
                        disk: disk.clone(),
                        path,
                        objects: plan.objects().len(),
                        warnings: self.warnings(&plan, choice.unusable.iter().chain(&unusable)),
                        choice,
                        has_excess_history,
                        digest,
                    });
                }
                Err((_, Failure::Other(error))) => return Err(error),
                Err((object, Failure::Object(reason))) => {
                    unusable.push((*object, reason));
                    remove_unusable(&mut candidates, &unusable);
                }
            }
        }

        if let Some(first) = unusable.first() {
            return Err(self.unusable(first, candidates, request));
        }
        let cause = self.describe_gap(&candidates[chosen], position);
        Err(Error::Unrestorable(self.with_ranges(&cause, candidates, request)))
    }

    /// Returns the newest members that the backup lists, or `None` if its latest state cannot be
    /// restored. Uses the file `db` in `dir`.
    ///
    /// The cluster may have grown after the target of `request`, and its new members may have data.
    fn latest_members(
        &self,
        request: &Request,
        disk: &SharedDisk,
        dir: &Path,
        observer: &dyn Observer,
    ) -> Result<Option<Vec<pb::Member>>, Error> {
        let request = Request { target: Target::Latest, ..request.clone() };
        let graph = Graph::new(&self.inventory);
        let tip = self.select_tip(&graph, &request.timeline)?;
        let choice = self.choose_before(&graph, tip, &request);

        match choice.and_then(|choice| self.restore(&request, choice, disk, dir, observer)) {
            Ok(latest) => latest.members().map(Some),
            Err(Error::Unrestorable(_) | Error::Config(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes a restored database that of a new cluster, and returns its revision.
    ///
    /// With the Unix time `now_ms`, it raises the revision past all that can have been issued by
    /// then. It also notes the tip, so that the new cluster can take its place in the backup.
    ///
    /// # Errors
    /// The database is invalid, the disk failed, or the revision would overflow.
    pub fn finish(
        &self,
        restored: &Restored,
        now_ms: Option<u64>,
        observer: &dyn Observer,
    ) -> Result<Revision, Error> {
        let Restored { disk, path, choice, digest, .. } = restored;
        let revision = match now_ms {
            Some(now_ms) => self.bump_revision(restored, now_ms, observer)?,
            None => choice.point.revision,
        };

        let (tip, last) = choice.tip();
        let position = last.end.position;
        let point = choice.restore_point();
        let note = Restoration { tip, position, point, revision, digest: *digest }.encode();

        let db = open_db(disk, path, false).map_err(Error::at(path))?;
        offline::set_origin_note(&db, store::RESTORED_FROM, note.into())
            .map_err(Error::at(path))?;
        if observer.is_canceled() { Err(Error::Canceled) } else { Ok(revision) }
    }

    /// Raises the revision of a restored database past all that can have been issued by Unix time
    /// `now_ms`, and marks it compacted. Returns the new revision.
    ///
    /// The member removes the history when it starts, as after `etcdutl snapshot restore
    /// --mark-compacted`. It is removed here only if it could otherwise exceed the member's quota.
    fn bump_revision(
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
        Ok(revision)
    }
}

/// Returns the raft log of `tip`. With `crosses_logs`, those before its recoveries and restores
/// follow, newest first.
fn candidates(graph: &Graph<'_>, tip: Timeline, crosses_logs: bool) -> Vec<Candidate> {
    let mut candidates: Vec<Candidate> = Vec::new();
    let mut pending = vec![(tip, u64::MAX, false)];
    let mut seen = std::collections::BTreeSet::new();

    while let Some((timeline, position, is_contained)) = pending.pop() {
        if seen.contains(&timeline) {
            continue;
        }
        let log = graph.links.trace(timeline, position, false);
        let catalog = log.catalog(graph.inventory);
        if !catalog.objects.is_empty() {
            candidates.push(Candidate { timeline, catalog, is_contained });
        }

        let mut links: Vec<_> = graph.links.within(&log).collect();
        links.retain(|link| crosses_logs && link.kind != LinkKind::Continues);
        links.sort_by_key(|link| link.position);
        pending.extend(links.iter().map(|link| (link.from, link.position, !link.undoes_changes())));
        seen.extend(log.0.into_keys());
    }
    candidates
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
