//! Rebuilds the database at a revision or time: chooses a timeline, downloads a snapshot, and
//! replays change files into it.

mod replay;

use crate::format::{self, Identities};
use crate::{Catalog, Error, Object, Repository, Target, Timeline, names, unix_ms};
use api::Revision;
use bolt::Db;
use disk::RealDisk;
use replay::Failure;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use store::{Store, offline};

/// Size of the page cache, in bytes.
const CACHE_BYTES: usize = 64 << 20;

/// Receives the progress of a restore.
pub trait Observer {
    /// Reports the start of a step that processes about `total` bytes, or an unknown amount if 0.
    fn begin(&self, step: &'static str, total: u64);
    /// Reports that the current step has processed `bytes` more bytes.
    fn advance(&self, _bytes: usize) {}
    /// Returns a flag that stops the restore with [`Error::Canceled`] once it is set.
    fn cancellation(&self) -> Arc<AtomicBool> {
        Arc::default()
    }
    /// Returns whether that flag is set.
    fn is_canceled(&self) -> bool {
        self.cancellation().load(Ordering::Relaxed)
    }
}

/// Opens or creates a database file.
///
/// # Errors
/// The file is locked, or is not a database.
pub fn open_db(path: &Path, read_only: bool) -> Result<Db, bolt::Error> {
    let options = bolt::Options { read_only, cache_bytes: CACHE_BYTES, ..Default::default() };
    Db::open(RealDisk::shared(), path, options)
}

/// What to restore.
pub struct Request {
    pub target: Target,
    /// The name of the timeline, or empty to choose it.
    pub timeline: String,
    pub identities: Identities,
}

/// The complete listing of a repository.
pub struct Backup {
    repository: Repository,
    /// The timelines that have at least one object.
    pub timelines: BTreeMap<Timeline, Catalog>,
}

/// A restored database file, which still lists the old members.
#[derive(Debug)]
pub struct Restored {
    pub path: PathBuf,
    pub timeline: Timeline,
    /// The revision of the restored state in the old cluster.
    pub revision: Revision,
    /// Unix time in milliseconds of the last restored change or snapshot.
    pub time_ms: u64,
    /// Number of objects that were read.
    pub objects: usize,
    /// A message for each damaged object that the restore could do without.
    pub warnings: Vec<String>,
}

impl Restored {
    /// Returns the members of the old cluster.
    ///
    /// # Errors
    /// The database is invalid.
    pub fn members(&self) -> Result<Vec<api::pb::etcdserverpb::Member>, Error> {
        let db = open_db(&self.path, true).map_err(Error::at(&self.path))?;
        store::offline::members(&db.view()).map_err(Error::at(&self.path))
    }

    /// Loads the database as a member would, which reads every record.
    ///
    /// # Errors
    /// The database is invalid.
    pub fn open(&self, observer: &dyn Observer) -> Result<Store, Error> {
        observer.begin("loading the database", 0);
        let options = store::Options { cache_bytes: CACHE_BYTES, ..Default::default() };
        Store::open(RealDisk::shared(), &self.path, options)
            .map_err(|e| Error::Local(e.to_string()))
    }
}

impl Backup {
    /// Lists all objects under `url`.
    ///
    /// # Errors
    /// The URL is invalid, or the store cannot be listed.
    pub fn open(url: &str, observer: &dyn Observer) -> Result<Backup, Error> {
        let mut repository = Repository::open(url)?;
        repository.cancellation = observer.cancellation();
        observer.begin("listing the backup", 0);
        let mut timelines = BTreeMap::new();
        for timeline in repository.timelines()? {
            timelines.insert(timeline, repository.catalog(timeline, |_| 0)?);
        }
        timelines.retain(|_, catalog: &mut Catalog| !catalog.objects.is_empty());
        Ok(Backup { repository, timelines })
    }

    /// Returns the timelines that a restore may use, newest first: the one that `name` selects, or
    /// all of them if the newest supersedes the others.
    fn candidates(&self, name: &str) -> Result<Vec<Timeline>, Error> {
        let url = self.repository.url();
        let Some((newest, catalog)) = self.timelines.last_key_value() else {
            return Err(Error::Unrestorable(format!("there is no backup at {url}; check the URL")));
        };
        let first_revision = catalog.objects.first().map(|object| object.end.revision);
        let is_superseded = |(older, catalog): (&Timeline, &Catalog)| {
            let precedes = |last: &Object| {
                Some(last.end.revision) <= first_revision && last.time_ms <= newest.created_ms
            };
            older.is_related_to(newest.cluster_id) && catalog.objects.last().is_none_or(precedes)
        };
        let all = || self.timelines.keys().rev().copied();
        let problem = match all().find(|timeline| names::timeline(*timeline) == name) {
            Some(timeline) => return Ok(vec![timeline]),
            None if !name.is_empty() => format!("has no timeline {name:?}"),
            None if self.timelines.iter().rev().skip(1).all(is_superseded) => {
                return Ok(all().collect());
            }
            None => "holds the backups of several clusters".to_owned(),
        };
        let names = all().map(names::timeline).collect::<Vec<_>>().join(", ");
        Err(Error::Config(format!(
            "{url} {problem}; compare them with etcdctl backup list, and pass one of these to \
             --timeline (for etcd, --restore-timeline): {names}"
        )))
    }

    /// Creates the file `db` in `dir`, with the requested state and its history. Uses other objects
    /// in place of damaged ones where that leads to the same state.
    ///
    /// # Errors
    /// The state cannot be restored, or the store or `dir` failed. The caller must remove `dir`.
    pub fn restore(
        &self,
        request: &Request,
        dir: &Path,
        observer: &dyn Observer,
    ) -> Result<Restored, Error> {
        let (target, candidates) = (request.target, self.candidates(&request.timeline)?);
        let begins_before = |timeline: &&Timeline| {
            self.timelines[*timeline]
                .objects
                .first()
                .is_some_and(|o| target.includes(o.end, o.time_ms))
        };
        let timeline = *candidates.iter().find(begins_before).unwrap_or(&candidates[0]);
        let (listed, path) = (&self.timelines[&timeline], dir.join("db"));
        let (mut intact, mut warnings) = (listed.clone(), Vec::new());
        while let Some(plan) = intact.plan(target).filter(|plan| listed.reaches(plan, target)) {
            match replay::run(&self.repository, timeline, &plan, request, &path, observer) {
                Ok((revision, time_ms)) => {
                    let objects = plan.changes.len() + 1;
                    return Ok(Restored { path, timeline, revision, time_ms, objects, warnings });
                }
                Err((_, Failure::Other(e))) => return Err(e),
                Err((object, Failure::Object(reason))) => {
                    let (url, name) = (self.repository.url(), names::object(timeline, &object));
                    warnings.push(format!("cannot use {url}/{name}: {reason}"));
                    intact.objects.remove(&object);
                }
            }
        }
        let cause =
            warnings.into_iter().next().unwrap_or_else(|| self.describe_gap(timeline, target));
        let newest = |target| {
            candidates.iter().find_map(|candidate| {
                let catalog =
                    if *candidate == timeline { &intact } else { &self.timelines[candidate] };
                self.newest_point(*candidate, catalog.clone(), target, &request.identities)
            })
        };
        let advice = match (newest(Target::Latest), newest(target)) {
            (None, _) => "no point can be restored".to_owned(),
            (Some(newest), Some(earlier)) if earlier != newest => format!(
                "the newest restorable point is {newest}, and the closest earlier one is {earlier}"
            ),
            (Some(newest), _) => format!("the newest restorable point is {newest}"),
        };
        Err(Error::Unrestorable(format!("{cause}; {advice}")))
    }

    /// Explains why the listed objects do not reach `target`.
    fn describe_gap(&self, timeline: Timeline, target: Target) -> String {
        let catalog = &self.timelines[&timeline];
        let directory = format!("{}/{}", self.repository.url(), names::timeline(timeline));
        let Some(end) = catalog.plan(target).map(|plan| plan.last().end) else {
            return match catalog.snapshots().next() {
                Some(oldest) => format!("{directory} begins only at {}", names::point(&oldest)),
                None => format!("the snapshot {directory}/snapshots/* is missing"),
            };
        };
        let later = catalog.objects.iter().map(|o| o.start.unwrap_or(o.end.position));
        match later.filter(|position| *position > end.position).min() {
            Some(resumed) => format!(
                "{directory}/changes/{resumed:020}-* is missing: the changes after revision {} were \
                 deleted or never uploaded",
                end.revision
            ),
            None => format!("{directory} ends at revision {}", end.revision),
        }
    }

    /// Describes the newest point up to `target` whose snapshot can be decrypted.
    fn newest_point(
        &self,
        timeline: Timeline,
        mut catalog: Catalog,
        target: Target,
        keys: &Identities,
    ) -> Option<String> {
        /// Enough bytes for the age header and the first encrypted chunk.
        const PROBE_BYTES: u64 = 1 << 20;
        loop {
            let plan = catalog.plan(target)?;
            let head = Object { size: plan.snapshot.size.min(PROBE_BYTES), ..plan.snapshot };
            let stored = self.repository.download(timeline, vec![head]);
            if format::unseal(stored, &names::object(timeline, &head), keys).is_ok() {
                return Some(names::point(&plan.last()));
            }
            catalog.objects.remove(&plan.snapshot);
        }
    }

    /// Drops the history of a restored database, raises its revision past all that can have been
    /// issued, and marks that revision compacted. Returns the new revision.
    ///
    /// # Errors
    /// The database is invalid, the disk failed, or the revision would overflow.
    pub fn bump_revision(
        &self,
        restored: &Restored,
        observer: &dyn Observer,
    ) -> Result<Revision, Error> {
        let (path, copy) = (&restored.path, restored.path.with_extension("new"));
        let rewrite = || -> Result<Revision, store::Error> {
            let (from, to) = (open_db(path, true)?, open_db(&copy, false)?);
            observer.begin("compacting", 2 * from.size());
            offline::copy_latest(&from, &to, &|bytes| observer.advance(bytes))?;
            let newest = self.timelines.values().filter_map(|c| c.objects.last().copied());
            let revision = member::backup::revision_after_restore(unix_ms(), newest);
            if revision > store::REVISION_MAX {
                return Err(store::Error::Fatal("the revision is too large to be raised".into()));
            }
            let mut tx = to.begin()?;
            offline::bump_revision(&mut tx, revision)?;
            tx.commit()?;
            Ok(revision)
        };
        let revision = rewrite().map_err(Error::at(&copy))?;
        std::fs::rename(&copy, path).map_err(Error::at(path))?;
        if observer.is_canceled() { Err(Error::Canceled) } else { Ok(revision) }
    }
}
