//! Linearizability checker for key-value histories.
//!
//! A history is a list of concurrent [`Operation`]s on registers. [`check`] verifies each key
//! separately, because linearizability is a local property (Herlihy and Wing, 1990). It uses the
//! search of Wing and Gong with Lowe's improvements: when an operation returns, it must have taken
//! effect in some order of the operations in flight. The search keeps a set of configurations (the
//! register value and the in-flight operations that have taken effect) and visits each one once.
//!
//! Every write uses a unique value, so a write with an unknown outcome can be resolved before the
//! search:
//! * If its value was observed, it took effect between its invocation and the return of the first
//!   operation that observed it.
//! * Otherwise it affects no response and is dropped. A failed compare-and-swap reports the current
//!   value and counts as a read, so no read lies between an unobserved write and the next write.
//!
//! [`check`] also verifies etcd's revisions. Each value has one revision (otherwise a write was
//! applied twice), and each revision belongs to one write. Across all keys, an operation that
//! starts after another has returned must not have a lower revision. [`check_log`] compares a
//! history with the events in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// A client request on a single key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Get,
    /// Writes a value that is unique within the history.
    Put(u64),
    /// Compare-and-swap: writes `new` if the key matches `expected`, and reads the key otherwise.
    Swap {
        expected: Expected,
        new: u64,
    },
}

/// The condition of a compare-and-swap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The expected value, or `None` if the key must not exist.
    Value(Option<u64>),
    /// The expected modification revision, or 0 if the key must not exist.
    Revision(i64),
}

/// The value and modification revision of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    pub value: u64,
    pub revision: i64,
}

/// The result of a request, as seen by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request timed out or failed. It may take effect once at any later time, or never.
    Unknown,
    /// The result of a put or a successful compare-and-swap.
    Written { revision: i64 },
    /// The result of a get or a failed compare-and-swap. `revision` is the store revision.
    Read { found: Option<Content>, revision: i64 },
}

/// A request on one key and its outcome. `start` is taken before sending and `end` after the
/// response, on a clock that all clients share.
#[derive(Clone, Debug)]
pub struct Operation {
    pub key: String,
    pub call: Call,
    pub start: u64,
    pub end: u64,
    pub outcome: Outcome,
}

impl Operation {
    fn written_value(&self) -> Option<u64> {
        match self.call {
            Call::Get => None,
            Call::Put(value) | Call::Swap { new: value, .. } => Some(value),
        }
    }
}

/// Operation counts of a history that passed the linearizability check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckStats {
    pub operations: usize,
    /// Number of acknowledged writes.
    pub written: usize,
    /// Number of operations with an unknown outcome.
    pub unknown: usize,
    /// Number of writes with an unknown outcome whose value another operation observed.
    pub unknown_seen: usize,
}

/// Checks that `history` is linearizable and that its revisions are consistent.
///
/// # Errors
/// Returns a description of the first violation found.
pub fn check(history: &[Operation]) -> Result<CheckStats, String> {
    check_order(history)?;
    let mut keys: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in history {
        keys.entry(&operation.key).or_default().push(operation);
    }
    let mut stats = CheckStats { operations: history.len(), ..CheckStats::default() };
    let mut writers = BTreeMap::new();
    for (key, operations) in keys {
        let register = Register::new(&operations).map_err(|e| format!("key {key}: {e}"))?;
        for (value, revision) in &register.revisions {
            if let Some(other) = writers.insert(*revision, *value) {
                return Err(format!(
                    "key {key}: revision {revision} is shared by values {value} and {other}"
                ));
            }
        }
        stats.unknown_seen += register.unknown_seen;
        search(&register.steps).map_err(|e| format!("key {key}: {e}"))?;
    }
    stats.written = history.iter().filter(|o| matches!(o.outcome, Outcome::Written { .. })).count();
    stats.unknown = history.iter().filter(|o| o.outcome == Outcome::Unknown).count();
    Ok(stats)
}

/// Compares the acknowledged writes with all events in the store, given as
/// `(revision, key, value)`.
///
/// # Errors
/// Fails if an acknowledged write is missing, or if an event was never requested or occurs twice.
pub fn check_log(history: &[Operation], events: &[(i64, String, u64)]) -> Result<(), String> {
    let requested: BTreeSet<(&str, u64)> = history
        .iter()
        .filter_map(|o| o.written_value().map(|value| (o.key.as_str(), value)))
        .collect();
    let mut happened = BTreeMap::new();
    for (revision, key, value) in events {
        if !requested.contains(&(key.as_str(), *value)) {
            return Err(format!(
                "write {key} = {value} at revision {revision} was never requested"
            ));
        }
        if let Some(before) = happened.insert((key.as_str(), *value), *revision) {
            return Err(format!(
                "write {key} = {value} was applied twice, at revisions {before} and {revision}"
            ));
        }
    }
    for operation in history {
        let (Outcome::Written { revision }, Some(value)) =
            (operation.outcome, operation.written_value())
        else {
            continue;
        };
        let found = happened.get(&(operation.key.as_str(), value));
        if found != Some(&revision) {
            return Err(format!(
                "acknowledged write was lost (revision in the store: {found:?}): {operation:?}"
            ));
        }
    }
    Ok(())
}

/// Checks that revisions respect real-time order across all keys.
fn check_order(history: &[Operation]) -> Result<(), String> {
    let completed = || history.iter().filter(|o| o.outcome != Outcome::Unknown);
    let mut starts: Vec<_> = completed().collect();
    starts.sort_by_key(|o| o.start);
    let mut ends: Vec<_> = completed().collect();
    ends.sort_by_key(|o| o.end);
    let mut ends = ends.into_iter().peekable();
    // The operation with the highest revision among those that returned before the current one
    // started.
    let mut newest: Option<(i64, &Operation)> = None;
    for operation in starts {
        while let Some(ended) = ends.next_if(|e| e.end < operation.start) {
            let revision = observed_revision(ended);
            if newest.is_none_or(|(n, _)| n < revision) {
                newest = Some((revision, ended));
            }
        }
        let Some((revision, before)) = newest else { continue };
        let behind = match operation.outcome {
            Outcome::Written { revision: own } => own <= revision,
            _ => observed_revision(operation) < revision,
        };
        if behind {
            return Err(format!(
                "revision went backward: {operation:?} started after {before:?} returned"
            ));
        }
    }
    Ok(())
}

/// Returns the revision that the store must have reached when `operation` returned.
fn observed_revision(operation: &Operation) -> i64 {
    match operation.outcome {
        Outcome::Unknown => 0,
        Outcome::Written { revision } => revision,
        Outcome::Read { found, revision } => {
            revision.max(found.map_or(0, |content| content.revision))
        }
    }
}

/// The effect of an operation on one key, which the checker models as a read/write register.
#[derive(Clone, Copy, Debug)]
enum Effect {
    Read(Option<u64>),
    Write(u64),
    /// A successful compare-and-swap, with the old and the new value.
    Swap(Option<u64>, u64),
}

/// An operation that is known to have taken effect.
#[derive(Clone, Copy, Debug)]
struct Step<'a> {
    effect: Effect,
    end: u64,
    operation: &'a Operation,
}

/// The history of a single key.
struct Register<'a> {
    /// Maps each value of the key to the revision at which it was written, if a response reported
    /// that revision.
    revisions: BTreeMap<u64, i64>,
    steps: Vec<Step<'a>>,
    /// Maps each value to the earliest return time of an operation that observed it.
    seen: BTreeMap<u64, u64>,
    unknown_seen: usize,
}

impl<'a> Register<'a> {
    fn new(operations: &[&'a Operation]) -> Result<Register<'a>, String> {
        let mut register = Register {
            revisions: known_revisions(operations)?,
            steps: Vec::new(),
            seen: BTreeMap::new(),
            unknown_seen: 0,
        };
        let (completed, mut pending): (Vec<_>, Vec<_>) =
            operations.iter().copied().partition(|o| o.outcome != Outcome::Unknown);
        for operation in completed {
            register.add_step(operation, operation.end)?;
        }
        // Add each write with an unknown outcome whose value was observed, because it must have
        // taken effect. This needs a loop, because adding a compare-and-swap marks its expected
        // value as observed too.
        while let Some((at, end)) = register.first_seen(&pending) {
            register.add_step(pending.swap_remove(at), end)?;
            register.unknown_seen += 1;
        }
        register.check_reads_were_written(operations)?;
        Ok(register)
    }

    fn add_step(&mut self, operation: &'a Operation, end: u64) -> Result<(), String> {
        let effect = match (operation.call, operation.outcome) {
            (Call::Get | Call::Swap { .. }, Outcome::Read { found, .. }) => {
                Effect::Read(found.map(|c| c.value))
            }
            (Call::Put(value), Outcome::Written { .. } | Outcome::Unknown) => Effect::Write(value),
            (Call::Swap { expected, new }, Outcome::Written { .. } | Outcome::Unknown) => {
                Effect::Swap(
                    self.value_of(expected).ok_or_else(|| {
                        format!("swap expects a revision that no response reported: {operation:?}")
                    })?,
                    new,
                )
            }
            _ => return Err(format!("outcome is impossible for this request type: {operation:?}")),
        };
        if let (Call::Swap { expected, .. }, Effect::Read(found)) = (operation.call, effect)
            && self.value_of(expected) == Some(found)
        {
            return Err(format!("swap failed although its comparison matched: {operation:?}"));
        }
        if let Effect::Read(Some(found)) | Effect::Swap(Some(found), _) = effect {
            let first = self.seen.entry(found).or_insert(end);
            *first = end.min(*first);
        }
        self.steps.push(Step { effect, end, operation });
        Ok(())
    }

    fn value_of(&self, expected: Expected) -> Option<Option<u64>> {
        match expected {
            Expected::Value(value) => Some(value),
            Expected::Revision(0) => Some(None),
            Expected::Revision(revision) => {
                self.revisions.iter().find(|(_, r)| **r == revision).map(|(value, _)| Some(*value))
            }
        }
    }

    /// Finds a write in `pending` whose value was observed. Returns its index and the time at which
    /// the first observer returned.
    fn first_seen(&self, pending: &[&Operation]) -> Option<(usize, u64)> {
        pending
            .iter()
            .enumerate()
            .find_map(|(at, o)| Some((at, *self.seen.get(&o.written_value()?)?)))
    }

    fn check_reads_were_written(&self, operations: &[&Operation]) -> Result<(), String> {
        let requested: BTreeSet<u64> =
            operations.iter().filter_map(|o| o.written_value()).collect();
        let invalid = self.steps.iter().find(|step| match step.effect {
            Effect::Read(Some(found)) | Effect::Swap(Some(found), _) => !requested.contains(&found),
            _ => false,
        });
        invalid.map_or(Ok(()), |step| {
            Err(format!("operation observed a value that was never written: {:?}", step.operation))
        })
    }
}

/// Maps each value to its revision. Fails if the mapping is not one-to-one, for example because a
/// write was applied twice.
fn known_revisions(operations: &[&Operation]) -> Result<BTreeMap<u64, i64>, String> {
    let mut revisions = BTreeMap::new();
    let (mut writers, mut values) = (BTreeSet::new(), BTreeMap::new());
    for operation in operations {
        if operation.written_value().is_some_and(|value| !writers.insert(value)) {
            return Err(format!("bug in the test: two writes use the same value: {operation:?}"));
        }
        let (value, revision) = match (operation.outcome, operation.written_value()) {
            (Outcome::Written { revision }, Some(value)) => (value, revision),
            (Outcome::Read { found: Some(content), .. }, _) => (content.value, content.revision),
            _ => continue,
        };
        if *revisions.entry(value).or_insert(revision) != revision {
            return Err(format!(
                "value {value} also has revision {}: {operation:?}",
                revisions[&value]
            ));
        }
        if *values.entry(revision).or_insert(value) != value {
            return Err(format!(
                "revision {revision} also has value {}: {operation:?}",
                values[&revision]
            ));
        }
    }
    Ok(revisions)
}

/// A search state: the register's value and the set of in-flight operations that have taken effect.
type Configuration = (Option<u64>, BTreeSet<usize>);

/// Searches for a linearization of `steps`.
fn search(steps: &[Step]) -> Result<(), String> {
    // At equal timestamps, invocations sort before returns, so the operations count as concurrent.
    let mut events: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * steps.len());
    for (n, step) in steps.iter().enumerate() {
        if step.end < step.operation.start {
            return Err(format!("write was observed before it was sent: {:?}", step.operation));
        }
        events.extend([(step.operation.start, false, n), (step.end, true, n)]);
    }
    events.sort_unstable();
    let mut pending = BTreeSet::new();
    let mut reached: BTreeSet<Configuration> = [(None, BTreeSet::new())].into();
    for (_, returns, n) in events {
        if !returns {
            pending.insert(n);
            continue;
        }
        let next = linearize_step(steps, &pending, &reached, n);
        if next.is_empty() {
            return Err(explain(steps, &pending, &reached, n));
        }
        reached = next;
        pending.remove(&n);
    }
    Ok(())
}

/// Returns all search states reachable from `reached` in which operation `n` has taken effect.
fn linearize_step(
    steps: &[Step],
    pending: &BTreeSet<usize>,
    reached: &BTreeSet<Configuration>,
    n: usize,
) -> BTreeSet<Configuration> {
    let mut visited = reached.clone();
    let mut waiting: Vec<Configuration> = reached.iter().cloned().collect();
    let mut next = BTreeSet::new();
    while let Some((content, mut done)) = waiting.pop() {
        if done.remove(&n) {
            next.insert((content, done));
            continue;
        }
        for step in pending.difference(&done) {
            let Some(content) = apply_effect(content, steps[*step].effect) else { continue };
            let mut done = done.clone();
            done.insert(*step);
            if visited.insert((content, done.clone())) {
                waiting.push((content, done));
            }
        }
    }
    next
}

/// Returns the register value after `effect`, or `None` if the effect is impossible with the
/// current value.
fn apply_effect(content: Option<u64>, effect: Effect) -> Option<Option<u64>> {
    match effect {
        Effect::Read(found) => (found == content).then_some(content),
        Effect::Write(value) => Some(Some(value)),
        Effect::Swap(old, new) => (old == content).then_some(Some(new)),
    }
}

fn explain(
    steps: &[Step],
    pending: &BTreeSet<usize>,
    reached: &BTreeSet<Configuration>,
    n: usize,
) -> String {
    let contents: BTreeSet<_> = reached.iter().map(|(content, _)| *content).collect();
    let others: Vec<_> = pending.iter().filter(|o| **o != n).map(|o| steps[*o].operation).collect();
    let line = |d: &dyn Debug| format!("\n  {d:?}");
    let others: String = others.iter().map(|o| line(o)).collect();
    format!(
        "no linearization explains {:?}\npossible values of the key: {contents:?}; operations in \
         flight: {others}",
        steps[n].operation
    )
}

#[cfg(test)]
#[path = "linear_tests.rs"]
mod tests;
