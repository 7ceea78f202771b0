//! Lists the changes of some keys, with their times, from the change files of one raft log.
//!
//! Files are read from the newest to the oldest, and no snapshot is downloaded.

use super::locate::FORKED;
use super::{Backup, Observer, candidates};
use crate::format::{self, ChangeReader, Failure, ObjectReader, ReadKeys};
use crate::{Catalog, Error, Graph, Object, TimeRange, Timeline, names};
use api::Revision;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use prost::Message as _;
use std::io::{self, BufRead};
use std::ops::RangeInclusive;
use store::capture::Point;

/// A put or a deletion of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyChange {
    /// The pair as a watch reports it, so `version` is 0 for a deletion.
    pub kv: KeyValue,
    /// Size of the value in bytes, even if `kv` is without it.
    pub size: usize,
    /// When the change was made, if a backup has it.
    pub time: Option<TimeRange>,
}

impl KeyChange {
    /// Creates a change of unknown time. It drops the value unless `keeps_value` is set.
    pub fn new(kv: KeyValue, keeps_value: bool) -> KeyChange {
        let size = kv.value.len();

        // Copy the bytes, because they share their buffer with other values.
        let key = Bytes::copy_from_slice(&kv.key);
        let value = if keeps_value { Bytes::copy_from_slice(&kv.value) } else { Bytes::new() };
        KeyChange { kv: KeyValue { key, value, ..kv }, size, time: None }
    }

    pub fn revision(&self) -> Revision {
        Revision(self.kv.mod_revision)
    }

    pub fn is_delete(&self) -> bool {
        self.kv.version == 0
    }
}

/// Which changes to look for.
#[derive(Clone, Debug, Default)]
pub struct KeyQuery {
    pub key: Bytes,
    pub is_prefix: bool,
    /// Number of changes after which the search may stop. It returns only whole revisions.
    pub wanted: usize,
    pub keeps_values: bool,
}

impl KeyQuery {
    fn selects(&self, key: &[u8]) -> bool {
        if self.is_prefix { key.starts_with(&self.key) } else { key == self.key }
    }
}

/// What a backup knows of the changes that a [`KeyQuery`] selects.
#[derive(Clone, Debug)]
pub struct Trail {
    /// The last timeline of the raft log.
    pub timeline: Timeline,
    /// The timeline that this log was restored or recovered from.
    pub predecessor: Option<Timeline>,
    /// The newest revision that the backup has.
    pub last: Revision,
    /// The changes, newest first.
    pub changes: Vec<KeyChange>,
    /// The revisions of which `changes` has every change, newest first.
    pub covered: Vec<RangeInclusive<Revision>>,
    /// The newest revision that is known to be from before the requested time.
    pub too_old: Option<Revision>,
    /// The revisions that can be restored, according to the objects' names.
    pub restorable: Vec<RangeInclusive<Revision>>,
    /// A message for each change file that could not be used.
    pub warnings: Vec<String>,
}

impl Backup {
    /// Finds the newest changes that `query` selects in the log of `timeline`, or else of the only
    /// tip. It leaves out those that were certainly made before the Unix time `since_ms`.
    ///
    /// # Errors
    /// No single log is selected, it has a fork, none of its files is usable, or the store failed.
    pub fn trail(
        &self,
        query: &KeyQuery,
        since_ms: u64,
        timeline: &str,
        keys: &ReadKeys,
        observer: &dyn Observer,
    ) -> Result<Trail, Error> {
        let graph = Graph::new(&self.inventory);
        let is_named = !timeline.is_empty();
        let timeline = self.select_tip(&graph, timeline)?;
        let catalog = graph.catalog(timeline);

        let mut logs = candidates(&graph, timeline, true).into_iter().map(|log| log.timeline);
        let early = catalog.objects.iter().filter(|object| object.time.latest_ms < since_ms);

        // A restore also searches the earlier logs, unless it is given a timeline.
        let searched = candidates(&graph, timeline, !is_named);
        let windows = searched.iter().flat_map(|log| log.catalog.windows());
        let mut trail = Trail {
            timeline,
            predecessor: logs.find(|other| *other != timeline),
            last: catalog.tip().map_or(Revision(0), |tip| tip.end.revision),
            changes: Vec::new(),
            covered: Vec::new(),
            too_old: early.map(|object| object.end.revision).max(),
            restorable: windows.map(|w| w.first.end.revision..=w.last.end.revision).collect(),
            warnings: Vec::new(),
        };

        let search = Search { backup: self, query, since_ms, keys, observer };
        search.run(&catalog, &mut trail)?;
        Ok(trail)
    }
}

struct Search<'a> {
    backup: &'a Backup,
    query: &'a KeyQuery,
    since_ms: u64,
    keys: &'a ReadKeys,
    observer: &'a dyn Observer,
}

/// What one change file adds to a [`Trail`].
#[derive(Default)]
struct Part {
    /// The state that the file starts from.
    base: Point,
    /// The state at which the file ends, or meets the part that has been read before.
    end: Point,
    /// The changes between the two, oldest first.
    changes: Vec<KeyChange>,
    /// See [`Trail::too_old`].
    too_old: Option<Revision>,
}

impl Search<'_> {
    /// Adds the changes in `catalog` to `trail`.
    fn run(&self, catalog: &Catalog, trail: &mut Trail) -> Result<(), Error> {
        let store = &*self.backup.store;
        let forked = || Error::Unrestorable(format!("{}: {FORKED}", store.url()));

        let mut files = Vec::from_iter(catalog.objects.iter().rev().copied());
        files.retain(|file| file.start().is_some() && Some(file.end.revision) > trail.too_old);
        let total = files.iter().map(|file| file.size).fold(0, u64::saturating_add);
        self.observer.begin("reading changes", total);

        let progress = |bytes| self.observer.advance(bytes);
        let mut reader = ObjectReader::new(store, files.clone(), &progress);
        let mut oldest: Option<Point> = None;
        for file in &files {
            let has_enough = trail.changes.len() >= self.query.wanted;
            if has_enough || Some(file.end.revision) <= trail.too_old {
                break;
            }

            let limit = oldest.map_or(u64::MAX, |point| point.position);
            let read = |payload: &mut dyn BufRead| Ok(self.read(payload, file, limit)?);
            let part = match reader.next(|stored| format::unseal(stored, file, self.keys, read)) {
                Ok((part, _)) => part,
                Err(Failure::Other(error)) => return Err(error),
                Err(Failure::Object(reason)) => {
                    let path = names::object(file);
                    trail.warnings.push(format!("cannot use {}/{path}: {reason}", store.url()));
                    continue;
                }
            };

            // Several members may have uploaded the same changes.
            let Some(part) = part else { continue };
            if oldest
                .is_some_and(|next| next.position == part.end.position && !next.matches(&part.end))
            {
                return Err(forked());
            }
            oldest = Some(part.base);
            trail.add(part);
        }

        match (oldest, trail.warnings.first()) {
            (None, Some(warning)) => Err(Error::Unrestorable(warning.clone())),
            (Some(point), _) if catalog.fork_from(point.position).is_some() => Err(forked()),
            _ => Ok(()),
        }
    }

    /// Reads the whole payload of `file`. Returns its part up to the position `limit`, or `None` if
    /// it starts later.
    fn read(
        &self,
        payload: &mut dyn BufRead,
        file: &Object,
        limit: u64,
    ) -> io::Result<Option<Part>> {
        let mut reader = ChangeReader::new(payload);
        let base = reader.next_delta()?.ok_or(io::ErrorKind::UnexpectedEof)?.point();
        let mut part = Part { base, end: base, ..Part::default() };

        let mut last = base;
        while let Some(delta) = reader.next_delta()? {
            last = delta.point();
            if last.position > limit {
                continue;
            }

            part.end = last;
            if delta.time().latest_ms < self.since_ms {
                part.too_old = Some(last.revision);
            }

            while let Some(write) = reader.next_write()? {
                let Some((revision, value)) = write.revision().zip(write.value) else { continue };
                let kv = KeyValue::decode(value).map_err(io::Error::other)?;
                if self.query.selects(&kv.key) {
                    let kv = KeyValue { mod_revision: revision.0, ..kv };
                    let change = KeyChange::new(kv, self.query.keeps_values);
                    part.changes.push(KeyChange { time: Some(delta.time()), ..change });
                }
            }
        }

        if !last.matches(&file.end.point()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok((base.position <= limit).then_some(part))
    }
}

impl Trail {
    /// Adds a part that is older than all others.
    fn add(&mut self, part: Part) {
        self.too_old = self.too_old.max(part.too_old);
        let is_recent = |change: &KeyChange| Some(change.revision()) > self.too_old;
        self.changes.extend(part.changes.into_iter().rev().filter(is_recent));

        let first = part.base.revision.max(self.too_old.unwrap_or_default()) + 1;
        let last = part.end.revision;
        match self.covered.last_mut() {
            _ if first > last => {}
            Some(newer) if *newer.start() == last + 1 => *newer = first..=*newer.end(),
            _ => self.covered.push(first..=last),
        }
    }
}
