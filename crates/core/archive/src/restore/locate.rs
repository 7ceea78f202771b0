//! Finds the position in one history that a target stands for.
//!
//! Most objects lie wholly before or after the target, which their names show. Only the change
//! files around the target are read.

use super::Target;
use crate::format::{self, ChangeReader, Failure, Invalid, ObjectReader, ReadKeys};
use crate::{Catalog, Error, Kind, Object, ObjectStore, TimeRange, names};
use api::Revision;
use std::collections::BTreeMap;
use std::io::{self, BufRead};
use store::capture::Point;

/// Why a history with two different states at one position cannot be used.
pub(super) const FORKED: &str = "two clusters have written different changes to this timeline; \
    choose an earlier point, or another timeline";

/// Where a target is in a history.
pub(super) enum Located {
    /// At this point, which has this Unix time in milliseconds.
    At(Point, u64),
    /// The history does not cover it.
    Outside,
    /// The history may cover it, but no single state is certain, for this reason.
    Unclear(String),
}

/// A state that a change file passes through.
#[derive(Clone, Copy)]
struct Step {
    point: Point,
    /// When the change was made, or `None` for the state that the file starts from.
    time: Option<TimeRange>,
    /// Whether the change affects a restored cluster.
    has_effect: bool,
    /// The new setting, if the change turns authentication on or off.
    auth_switch: Option<bool>,
}

/// Locates targets, and remembers the objects that it could not read.
pub(super) struct Locator<'a> {
    store: &'a dyn ObjectStore,
    keys: &'a ReadKeys,
    unusable: Vec<(Object, Invalid)>,
}

impl<'a> Locator<'a> {
    pub fn new(store: &'a dyn ObjectStore, keys: &'a ReadKeys) -> Locator<'a> {
        Locator { store, keys, unusable: Vec::new() }
    }

    pub fn into_unusable(self) -> Vec<(Object, Invalid)> {
        self.unusable
    }

    /// Finds `target` among the objects of one history.
    ///
    /// # Errors
    /// The store failed.
    pub fn locate(&mut self, catalog: &Catalog, target: Target) -> Result<Located, Error> {
        let located = match (target, catalog.tip()) {
            (_, None) => Located::Outside,
            (Target::Latest, Some(tip)) => Located::At(tip.end.point(), time_of(catalog, &tip)),
            (Target::Revision(revision), _) => self.locate_revision(catalog, revision)?,
            (Target::Time(unix_ms), _) => self.locate_time(catalog, unix_ms)?,
        };

        if let Located::At(point, _) = located
            && let Some(plan) = catalog.plan(point.position)
            && let Some(fork) = catalog.fork_from(plan.snapshot.end.position)
            && fork <= point.position
        {
            return Ok(Located::Unclear(FORKED.to_owned()));
        }
        Ok(located)
    }

    fn locate_revision(&mut self, catalog: &Catalog, revision: Revision) -> Result<Located, Error> {
        let is_later = |object: &&Object| object.end.revision > revision;
        let first_later = catalog.objects.iter().find(is_later);
        let limit = first_later.map_or(u64::MAX, |object| object.end.position);

        let named = catalog.objects.iter().filter(|object| object.end.revision == revision);
        let mut states: Vec<(Point, u64)> =
            named.map(|o| (o.end.point(), o.time.latest_ms)).collect();

        // Read the files that may have the change that created the revision.
        let created_by = states.first().map_or(limit, |(point, _)| point.position);
        let files = catalog.objects.iter().filter(|object| {
            object.end.revision >= revision && object.start().is_some_and(|at| at < created_by)
        });
        let steps = self.read_steps(files.copied().collect())?;
        for step in steps.iter().filter(|step| step.point.revision == revision) {
            states.extend(step.time.map(|time| (step.point, time.latest_ms)));
        }

        if states.iter().any(|(point, _)| point.position >= limit) || has_conflict(&steps) {
            return Ok(Located::Unclear(FORKED.to_owned()));
        }

        // Prefer a restorable state, because a range may begin in the middle of a revision.
        let mut usable = catalog.clone();
        for (object, _) in &self.unusable {
            usable.objects.remove(object);
        }
        let windows = usable.windows();
        let is_restorable = |position: u64| {
            windows.iter().any(|w| (w.first.end.position..=w.last.end.position).contains(&position))
        };

        let first = states
            .into_iter()
            .min_by_key(|(point, ms)| (!is_restorable(point.position), point.position, *ms));
        Ok(first.map_or(Located::Outside, |(point, time_ms)| Located::At(point, time_ms)))
    }

    /// Returns the Unix time in milliseconds at which authentication was turned on, if it is off at
    /// `point` and on when the revision of `point` ends.
    ///
    /// # Errors
    /// The store failed.
    pub fn find_auth_enable(
        &mut self,
        catalog: &Catalog,
        point: Point,
    ) -> Result<Option<u64>, Error> {
        let first_later =
            catalog.objects.iter().find(|object| object.end.revision > point.revision);
        let limit = first_later.map_or(u64::MAX, |object| object.end.position);
        let files = catalog.objects.iter().filter(|object| {
            object.end.position > point.position && object.start().is_some_and(|at| at < limit)
        });

        let mut switches = BTreeMap::new();
        for step in self.read_steps(files.copied().collect())? {
            let is_within =
                step.point.position > point.position && step.point.revision == point.revision;
            if is_within && let Some((is_on, time)) = step.auth_switch.zip(step.time) {
                switches.insert(step.point.position, (is_on, time.latest_ms));
            }
        }

        Ok(match (switches.values().next(), switches.values().next_back()) {
            (Some((true, _)), Some((true, unix_ms))) => Some(*unix_ms),
            _ => None,
        })
    }

    fn locate_time(&mut self, catalog: &Catalog, target_ms: u64) -> Result<Located, Error> {
        // Narrow the bounds by the objects' names.
        let mut bounds = Bounds { target_ms, before: None, after: None };
        let mut straddling = Vec::new();
        for object in &catalog.objects {
            let first_after = object.start().unwrap_or(object.end.position) + 1;
            let is_decided = bounds.add(object.time, object.end.point(), first_after);
            let is_change_file = object.start().is_some();
            if !is_decided && is_change_file {
                straddling.push(*object);
            }
        }

        // Narrow them further by the changes in the files that straddle the target.
        let steps = self.read_steps(straddling)?;
        if has_conflict(&steps) {
            return Ok(Located::Unclear(FORKED.to_owned()));
        }

        let mut changes = BTreeMap::new();
        for step in steps {
            if let Some(time) = step.time {
                bounds.add(time, step.point, step.point.position);
                changes.insert(step.point.position, step);
            }
        }

        Ok(bounds.resolve(catalog, &changes))
    }

    /// Returns the steps of those `files` that are usable.
    fn read_steps(&mut self, files: Vec<Object>) -> Result<Vec<Step>, Error> {
        let mut reader = ObjectReader::new(self.store, files.clone(), &|_| ());

        let mut steps = Vec::new();
        for file in files {
            let read = |payload: &mut dyn BufRead| Ok(steps_of(payload, &file)?);
            match reader.next(|stored| format::unseal(stored, &file, self.keys, read)) {
                Ok((more, _)) => steps.extend(more),
                Err(Failure::Object(reason)) => self.unusable.push((file, reason)),
                Err(Failure::Other(error)) => return Err(error),
            }
        }
        Ok(steps)
    }
}

/// What is known about the position of a time.
struct Bounds {
    target_ms: u64,
    /// The last state that is known to have been reached by the target, and by when.
    before: Option<(Point, u64)>,
    /// The first position that is known to have been reached only after the target.
    after: Option<u64>,
}

impl Bounds {
    /// Adds that `reached` was reached by the end of `time`, and the position `next` after its
    /// start. Returns whether that says anything about the target.
    fn add(&mut self, time: TimeRange, reached: Point, next: u64) -> bool {
        if time.latest_ms <= self.target_ms {
            if self.before.is_none_or(|(point, _)| point.position < reached.position) {
                self.before = Some((reached, time.latest_ms));
            }
            return true;
        }

        if time.earliest_ms > self.target_ms {
            self.after = Some(self.after.map_or(next, |after| after.min(next)));
            return true;
        }
        false
    }

    /// Returns the state at the target, if the bounds leave only one. `changes` has the changes
    /// that were read, by position.
    fn resolve(&self, catalog: &Catalog, changes: &BTreeMap<u64, Step>) -> Located {
        let target_ms = self.target_ms;
        let Some((point, _)) = self.before else { return Located::Outside };
        let time_ms = match changes.get(&point.position) {
            Some(Step { time: Some(time), .. }) if time.latest_ms <= target_ms => time.latest_ms,
            _ => self.time_of_before(catalog),
        };

        let first_uncertain = point.position + 1;
        let Some(first_after) = self.first_after(catalog, point) else { return Located::Outside };

        let time = names::time(target_ms);
        let mut is_out_of_order = first_after < first_uncertain;
        if failpoint::mutant!("backupTimeOrderAssumed") {
            is_out_of_order = false;
        }
        if is_out_of_order {
            return Located::Unclear(format!(
                "a clock was set back or forward, so {time} can mean revision {} or an earlier \
                 one; restore to a revision instead",
                point.revision
            ));
        }

        // The changes between the bounds may have been made before or after the target.
        for position in first_uncertain..first_after {
            let Some(step) = changes.get(&position) else { return Located::Outside };
            if step.has_effect {
                let latest =
                    changes.range(..first_after).next_back().map_or(step, |(_, last)| last);
                return Located::Unclear(format!(
                    "at {time}, the revision was between {} and {}, but the times of those changes \
                     are uncertain, because they were seen late or the uploader's clock differed \
                     from the store's; restore to a revision instead",
                    point.revision, latest.point.revision
                ));
            }
        }

        Located::At(point, time_ms)
    }

    /// Returns the first position that counts as later than the target, given the last state
    /// `before` it. Returns `None` if the history ends too early to have one.
    fn first_after(&self, catalog: &Catalog, before: Point) -> Option<u64> {
        // The end of a range, as it is listed, belongs to it.
        let is_at_end = |window: &crate::Window| {
            window.last.end.position == before.position && window.until_ms == self.target_ms
        };

        let next = before.position + 1;
        match self.after {
            Some(after) if after <= next => Some(after),
            _ if catalog.windows().iter().any(is_at_end) => Some(next),
            Some(after) => Some(after),
            None if failpoint::mutant!("backupUncoveredTimeAccepted") => Some(next),
            None => None,
        }
    }

    /// Returns the time to show for the state before the target.
    fn time_of_before(&self, catalog: &Catalog) -> u64 {
        let (point, known_ms) = self.before.unwrap_or_default();
        let at_point = catalog.objects.iter().filter(|o| o.end.position == point.position);
        at_point.map(|object| object.time.latest_ms).fold(known_ms, u64::min)
    }
}

/// Returns the time to show for the state that `object` leads to. A mark's own time is later than
/// that of the change.
fn time_of(catalog: &Catalog, object: &Object) -> u64 {
    let mut others = catalog.objects.iter().rev();
    let content = others.find(|o| o.end.position == object.end.position && o.kind != Kind::Mark);
    content.unwrap_or(object).time.latest_ms
}

/// Returns whether two steps have different states at the same position.
fn has_conflict(steps: &[Step]) -> bool {
    let mut seen: BTreeMap<u64, Point> = BTreeMap::new();
    steps.iter().any(|step| {
        let earlier = seen.insert(step.point.position, step.point);
        earlier.is_some_and(|earlier| !earlier.matches(&step.point))
    })
}

/// Reads the whole payload of the change file `file`.
fn steps_of(payload: &mut dyn BufRead, file: &Object) -> io::Result<Vec<Step>> {
    let mut reader = ChangeReader::new(payload);

    let mut steps: Vec<Step> = Vec::new();
    while let Some(delta) = reader.next_delta()? {
        let time = (!steps.is_empty()).then(|| delta.time());
        let mut has_effect = false;
        let mut auth_switch = None;
        while let Some(write) = reader.next_write()? {
            has_effect |= !write.is_about_members();
            auth_switch = write.auth_switch().or(auth_switch);
        }
        steps.push(Step { point: delta.point(), time, has_effect, auth_switch });
    }

    if !steps.last().is_some_and(|last| last.point.matches(&file.end.point())) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(steps)
}

/// Returns the Unix time in milliseconds of a snapshot with authentication that ends a gap, if that
/// gap begins with the revision of `point`.
pub(super) fn find_auth_after_gap(catalog: &Catalog, point: Point) -> Option<u64> {
    let windows = catalog.windows();
    let mut gaps = windows.windows(2).map(|pair| (pair[0].last.end, pair[1].first));

    let (_, next) = gaps.find(|(end, next)| {
        end.position >= point.position && end.revision == point.revision && next.requires_login
    })?;
    Some(next.time.latest_ms)
}
