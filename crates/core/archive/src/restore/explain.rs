//! Explains why a restore refuses, and what it could restore instead.

use super::{Backup, Candidate, Request, Target};
use crate::format::{self, Failure, Invalid, ObjectReader, ReadKeys};
use crate::{Catalog, Error, Graph, Kind, Object, Plan, Timeline, Window, names};
use api::Revision;
use std::collections::BTreeSet;
use std::io::BufRead;

/// Maximum number of restorable ranges that an error lists.
const MAX_LISTED_WINDOWS: usize = 8;

/// Returns the name of `timeline`, with the state at which it ends.
pub fn describe_tip(graph: &Graph<'_>, timeline: Timeline) -> String {
    let name = names::timeline(timeline);
    match graph.end(timeline) {
        Some(last) => format!("{name}, which ends at {}", names::end_of(&last)),
        None => name,
    }
}

/// Returns the error for a revision after whose creation authentication was turned on.
pub(super) fn auth_would_be_off(revision: Revision, created_ms: u64, enabled_ms: u64) -> Error {
    Error::Unrestorable(format!(
        "authentication was enabled after revision {revision} was created and before any later \
         one in the backup, so this restore would turn it off; restore to the time {} to keep it \
         on, or to {} to have it off",
        names::time(enabled_ms),
        names::time(created_ms)
    ))
}

impl Backup {
    /// Names a timeline and its store.
    pub(super) fn place(&self, timeline: Timeline) -> String {
        format!("timeline {} at {}", names::timeline(timeline), self.store.url())
    }

    /// Returns the error for an object without which the restore cannot succeed. Keys that do not
    /// fit say nothing about the backup.
    pub(super) fn unusable(
        &self,
        entry: &(Object, Invalid),
        candidates: Vec<Candidate>,
        request: &Request,
    ) -> Error {
        let message = self.with_ranges(&self.cannot_use(entry), candidates, request);
        match entry {
            (_, Invalid::Keys(_)) => Error::Config(format!("{message} with the given keys")),
            (_, Invalid::Contents(_)) => Error::Unrestorable(message),
        }
    }

    fn cannot_use(&self, (object, reason): &(Object, Invalid)) -> String {
        format!("cannot use {}/{}: {reason}", self.store.url(), names::object(object))
    }

    /// Describes the damaged objects. One that the keys do not fit counts only if they have fit
    /// another with the same key ID in `used`.
    pub(super) fn warnings<'a>(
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
    pub(super) fn ambiguous(
        &self,
        graph: &Graph<'_>,
        problem: &str,
        timelines: Vec<Timeline>,
    ) -> Error {
        let tips: Vec<String> = timelines.iter().map(|tip| describe_tip(graph, *tip)).collect();
        Error::Unrestorable(format!(
            "{0} {problem}; compare them with etcdctl backup list {0}, and pass one of these to \
             etcdctl backup promote or to --timeline (for etcd, --restore-timeline): {1}",
            self.store.url(),
            tips.join("; ")
        ))
    }

    /// Explains that the history of `tip` does not have `target`.
    pub(super) fn describe_miss(&self, tip: Timeline, target: Target) -> String {
        match target {
            Target::Latest => format!("{} has no objects", self.place(tip)),
            Target::Revision(revision) => format!("the backup does not cover revision {revision}"),
            Target::Time(unix_ms) => format!("the backup does not cover {}", names::time(unix_ms)),
        }
    }

    /// Explains why the objects of `candidate` do not reach `position`.
    pub(super) fn describe_gap(&self, candidate: &Candidate, position: u64) -> String {
        let Candidate { timeline, catalog, .. } = candidate;
        let place = self.place(*timeline);

        match (catalog.plan(position), catalog.snapshots().next()) {
            (Some(plan), _) => format!(
                "the change file *-from{}.* of {place} is missing: the changes after revision {} \
                 were deleted or never uploaded",
                plan.last().end.position,
                plan.last().end.revision,
            ),
            (None, Some(oldest)) => format!("{place} begins only at {}", names::end_of(&oldest)),
            (None, None) => format!("the snapshot of {place} is missing"),
        }
    }

    /// Returns `cause`, followed by the states that can be restored instead.
    pub(super) fn with_ranges(
        &self,
        cause: &str,
        candidates: Vec<Candidate>,
        request: &Request,
    ) -> String {
        let mut windows: Vec<Window> = Vec::new();
        for Candidate { mut catalog, .. } in candidates {
            self.remove_unreadable(&mut catalog, &request.keys);
            catalog.truncate_at_fork();
            windows.extend(catalog.windows().into_iter().rev());
        }

        let Some(newest) = windows.first() else {
            return format!("{cause}; no point can be restored");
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

        format!(
            "{cause}; the newest restorable point is {}, and the restorable ranges are {}",
            names::end_of(&newest.last),
            ranges.join(", and ")
        )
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
