//! The event queue, ordered by simulated time. Simultaneous events run in the order in which they
//! were scheduled.

use std::collections::BTreeMap;

/// Scheduled events and the current simulated time, in microseconds since the start of the run.
#[derive(Debug)]
pub struct Queue<E> {
    events: BTreeMap<(u64, u64), E>,
    sequence: u64,
    now_us: u64,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Queue { events: BTreeMap::new(), sequence: 0, now_us: 0 }
    }
}

impl<E> Queue<E> {
    pub fn now_us(&self) -> u64 {
        self.now_us
    }

    /// Schedules `event` to occur `delay_us` microseconds from now.
    pub fn schedule(&mut self, delay_us: u64, event: E) {
        self.sequence += 1;
        self.events.insert((self.now_us + delay_us, self.sequence), event);
    }

    /// Removes the next event due by `until_us` and advances the clock to it. If there is none,
    /// advances the clock to `until_us`.
    pub fn pop_until(&mut self, until_us: u64) -> Option<E> {
        if let Some(next) = self.events.first_entry()
            && let (at_us, _) = *next.key()
            && at_us <= until_us
        {
            self.now_us = at_us;
            return Some(next.remove());
        }

        self.now_us = self.now_us.max(until_us);
        None
    }
}
