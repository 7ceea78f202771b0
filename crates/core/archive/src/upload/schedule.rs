//! When each kind of task is due.

use super::TaskKind;
use crate::Now;
use std::collections::{BTreeMap, BTreeSet};

/// Which tasks run, and when each kind is next due on the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    pub running: BTreeSet<TaskKind>,
    due_ms: BTreeMap<TaskKind, u64>,
}

impl Schedule {
    pub fn is_due(&self, kind: TaskKind, now: Now) -> bool {
        let due_ms = self.due_ms.get(&kind).copied().unwrap_or(0);
        !self.running.contains(&kind) && now.monotonic_ms >= due_ms
    }

    /// Returns whether a task may start now. If so, the next one is due `interval_ms` later.
    pub fn take_due(&mut self, kind: TaskKind, now: Now, interval_ms: u64) -> bool {
        let is_due = self.is_due(kind, now);
        if is_due {
            self.delay(kind, now, interval_ms);
        }
        is_due
    }

    pub fn delay(&mut self, kind: TaskKind, now: Now, delay_ms: u64) {
        self.due_ms.insert(kind, now.monotonic_ms.saturating_add(delay_ms));
    }

    pub fn hurry(&mut self, kind: TaskKind) {
        self.due_ms.remove(&kind);
    }
}
