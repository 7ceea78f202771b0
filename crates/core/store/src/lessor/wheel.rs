//! A hierarchical timing wheel, for large numbers of timers that are usually rescheduled before
//! they fire.
//!
//! ```text
//! level 0   64 slots of 1 ms            a timer's level is the highest 6-bit group in which its
//! level 1   64 slots of 64 ms           deadline differs from `elapsed`; its slot is the value of
//!   ⋮                                   that group in the deadline
//! level 10  16 slots of 2^60 ms
//!
//!              earliest slot is reached: its timers move down, or, from level 0, become ready
//!   insert ──► slot ──────────────────────────────────────────────────────────► ready ──► pop
//! ```
//!
//! Inserting, rescheduling and canceling a future timer are O(1). A timer cascades at most once per
//! level. A bitmap of occupied slots lets the clock skip empty periods in one step.
//!
//! Invariants:
//! * A timer is in `ready` if its deadline is at or before `elapsed`, and in a slot otherwise.
//! * At each level, only slots after the one that contains `elapsed` are occupied. The first
//!   occupied slot of the lowest nonempty level is therefore the earliest.
//! * Timers are popped in `(deadline, item)` order, never early, and by the first `pop` at or after
//!   their deadline whose limit allows it. The order does not depend on when the wheel is polled.

use std::collections::BTreeSet;

/// Number of deadline bits that select a slot within a level.
const SLOT_BITS: usize = 6;
const SLOTS: usize = 1 << SLOT_BITS;
/// Number of levels needed to cover any 64-bit deadline.
const LEVELS: usize = 64_usize.div_ceil(SLOT_BITS);
/// Sentinel index that terminates a linked list.
const NONE: u32 = u32::MAX;

/// A handle to a timer. It becomes stale, and has no effect, once the timer is popped or canceled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timer {
    index: u32,
    generation: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Location {
    Free,
    Slot { level: usize, slot: usize },
    Ready,
}

#[derive(Clone, Copy, Debug)]
struct Entry<T> {
    deadline: u64,
    item: T,
    location: Location,
    /// Incremented each time the entry is released, to detect stale handles.
    generation: u32,
    /// Index of the previous timer in the wheel slot's doubly linked list, or `NONE`.
    prev: u32,
    /// Index of the next timer in the wheel slot's list, or `NONE`. In a free entry, the index of
    /// the next free entry.
    next: u32,
}

#[derive(Clone, Copy, Debug)]
struct Level {
    /// Bitmap of the nonempty slots.
    occupied: u64,
    heads: [u32; SLOTS],
}

/// A timing wheel of items with deadlines in milliseconds on the caller's clock.
#[derive(Clone, Debug)]
pub struct Wheel<T> {
    elapsed: u64,
    levels: [Level; LEVELS],
    /// `(deadline, item, entry index)` of all timers that are due at or before `elapsed`.
    ready: BTreeSet<(u64, T, u32)>,
    entries: Vec<Entry<T>>,
    free: u32,
}

impl<T: Copy + Ord> Default for Wheel<T> {
    fn default() -> Wheel<T> {
        Wheel {
            elapsed: 0,
            levels: [Level { occupied: 0, heads: [NONE; SLOTS] }; LEVELS],
            ready: BTreeSet::new(),
            entries: Vec::new(),
            free: NONE,
        }
    }
}

impl<T: Copy + Ord> Wheel<T> {
    /// Sets a timer; `deadline_ms` may have passed already.
    pub fn insert(&mut self, deadline_ms: u64, item: T) -> Timer {
        let index = self.allocate(deadline_ms, item);
        self.link(index);
        Timer { index, generation: self.entries[index as usize].generation }
    }

    /// Changes a timer's deadline, keeping its handle valid. Returns `false` if the handle is
    /// stale.
    pub fn rearm(&mut self, timer: Timer, deadline_ms: u64) -> bool {
        if !self.is_set(timer) {
            return false;
        }

        self.unlink(timer.index);
        self.entries[timer.index as usize].deadline = deadline_ms;
        self.link(timer.index);
        true
    }

    /// Cancels a timer. Returns `false` if the handle is stale.
    pub fn cancel(&mut self, timer: Timer) -> bool {
        if !self.is_set(timer) {
            return false;
        }

        self.unlink(timer.index);
        self.release(timer.index);
        true
    }

    /// Cancels all timers.
    pub fn clear(&mut self) {
        for index in 0..self.entries.len() as u32 {
            if self.entries[index as usize].location != Location::Free {
                self.unlink(index);
                self.release(index);
            }
        }
    }

    /// Removes and returns up to `limit` timers that are due at or before `now_ms`, in
    /// `(deadline, item)` order. If the clock goes backward, no additional timers become due.
    pub fn pop(&mut self, now_ms: u64, limit: usize) -> Vec<(u64, T)> {
        self.advance(now_ms, limit);

        let mut popped = Vec::new();
        while popped.len() < limit
            && let Some(&(deadline, item, index)) = self.ready.first()
            && deadline <= now_ms
        {
            assert!(deadline <= self.elapsed, "a timer for {deadline} became ready early");
            self.ready.pop_first();
            self.release(index);
            popped.push((deadline, item));
        }
        popped
    }

    /// Returns a lower bound on the next deadline, or `None` if there are no timers. It is exact
    /// within the current 64 ms window, and otherwise the start of the earliest occupied slot. A
    /// caller that repeatedly sleeps until this time and then pops never misses a deadline.
    pub fn next_deadline(&self) -> Option<u64> {
        match self.ready.first() {
            Some((deadline, ..)) => Some(*deadline),
            None => self.earliest().map(|(level, slot)| self.slot_start(level, slot)),
        }
    }

    /// Advances the clock until it reaches `now_ms` or at least `enough` timers are ready.
    fn advance(&mut self, now_ms: u64, enough: usize) {
        while self.ready.len() < enough {
            match self.earliest() {
                Some((level, slot)) if self.slot_start(level, slot) <= now_ms => {
                    self.cascade(level, slot)
                }
                _ => {
                    self.elapsed = self.elapsed.max(now_ms);
                    return;
                }
            }
        }
    }

    /// Moves the timers of the earliest occupied slot to lower levels or to `ready`.
    fn cascade(&mut self, level: usize, slot: usize) {
        assert!(self.slot_start(level, slot) > self.elapsed, "only future slots are occupied");

        self.elapsed = self.slot_start(level, slot);
        self.levels[level].occupied &= !(1 << slot);

        let mut index = std::mem::replace(&mut self.levels[level].heads[slot], NONE);
        while index != NONE {
            let next = self.entries[index as usize].next;
            self.link(index);
            index = next;
        }
    }

    fn earliest(&self) -> Option<(usize, usize)> {
        let level = self.levels.iter().position(|level| level.occupied != 0)?;
        Some((level, self.levels[level].occupied.trailing_zeros() as usize))
    }

    /// Returns the start time of a future slot, in milliseconds.
    fn slot_start(&self, level: usize, slot: usize) -> u64 {
        let shift = (level * SLOT_BITS) as u32;
        let above = shift + SLOT_BITS as u32;
        let prefix =
            self.elapsed.checked_shr(above).and_then(|high| high.checked_shl(above)).unwrap_or(0);
        prefix | (slot as u64) << shift
    }

    /// Links an entry into the slot for its deadline, or into `ready` if it is due.
    fn link(&mut self, index: u32) {
        let Entry { deadline, item, .. } = self.entries[index as usize];
        if deadline <= self.elapsed {
            self.entries[index as usize].location = Location::Ready;
            self.ready.insert((deadline, item, index));
            return;
        }

        let level = (deadline ^ self.elapsed).ilog2() as usize / SLOT_BITS;
        let slot = (deadline >> (level * SLOT_BITS)) as usize % SLOTS;
        self.levels[level].occupied |= 1 << slot;

        let next = std::mem::replace(&mut self.levels[level].heads[slot], index);
        if next != NONE {
            self.entries[next as usize].prev = index;
        }

        let entry = &mut self.entries[index as usize];
        entry.location = Location::Slot { level, slot };
        entry.prev = NONE;
        entry.next = next;
    }

    /// Removes an entry from its slot's list or from `ready`.
    fn unlink(&mut self, index: u32) {
        let Entry { deadline, item, location, prev, next, .. } = self.entries[index as usize];
        match location {
            Location::Free => {}
            Location::Ready => {
                self.ready.remove(&(deadline, item, index));
            }
            Location::Slot { level, slot } => {
                if next != NONE {
                    self.entries[next as usize].prev = prev;
                }
                if prev != NONE {
                    self.entries[prev as usize].next = next;
                    return;
                }

                // The entry was the head of its slot's list.
                assert_eq!(self.levels[level].heads[slot], index, "the slot's list is broken");
                self.levels[level].heads[slot] = next;
                if next == NONE {
                    self.levels[level].occupied &= !(1 << slot);
                }
            }
        }
    }

    fn is_set(&self, timer: Timer) -> bool {
        let entry = self.entries.get(timer.index as usize);
        entry.is_some_and(|e| e.generation == timer.generation && e.location != Location::Free)
    }

    /// Stores a timer in `entries`, reusing a free entry if possible, and returns its index. The
    /// caller must then `link` it into the wheel.
    fn allocate(&mut self, deadline: u64, item: T) -> u32 {
        let index = self.free;
        if let Some(entry) = self.entries.get_mut(index as usize) {
            assert_eq!(entry.location, Location::Free, "a running timer is on the free list");
            self.free = entry.next;
            entry.deadline = deadline;
            entry.item = item;
            return index;
        }

        let index = self.entries.len() as u32;
        assert!(index < NONE, "too many timers: the limit is 2^32 - 1");
        self.entries.push(Entry {
            deadline,
            item,
            location: Location::Free,
            generation: 0,
            prev: NONE,
            next: NONE,
        });
        index
    }

    fn release(&mut self, index: u32) {
        let entry = &mut self.entries[index as usize];
        assert_ne!(entry.location, Location::Free, "a timer was released twice");

        entry.location = Location::Free;
        entry.generation = entry.generation.wrapping_add(1);

        entry.next = self.free;
        self.free = index;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert { ahead: u64 },
        Rearm { which: usize, ahead: u64 },
        Cancel { which: usize },
        Pop { jump: u64, limit: usize },
        PopBack { back: u64 },
        Sleep { limit: usize },
        Clear,
    }

    /// Generates delays that are short, long, near slot boundaries, or maximal.
    fn spans() -> impl Strategy<Value = u64> {
        let edge = |(bit, off): (u32, u64)| (1_u64 << bit).saturating_add(off).saturating_sub(2);
        prop_oneof![
            0..200_u64,
            0..1_000_000_u64,
            (0..64_u32, 0..4_u64).prop_map(edge),
            Just(u64::MAX)
        ]
    }

    fn steps() -> impl Strategy<Value = Step> {
        let limits = || prop_oneof![0..4_usize, Just(usize::MAX)];
        prop_oneof![
            8 => spans().prop_map(|ahead| Step::Insert { ahead }),
            6 => (any::<usize>(), spans()).prop_map(|(which, ahead)| Step::Rearm { which, ahead }),
            3 => any::<usize>().prop_map(|which| Step::Cancel { which }),
            6 => (spans(), limits()).prop_map(|(jump, limit)| Step::Pop { jump, limit }),
            1 => (0..300_u64).prop_map(|back| Step::PopBack { back }),
            6 => limits().prop_map(|limit| Step::Sleep { limit }),
            1 => Just(Step::Clear),
        ]
    }

    /// A wheel and the ordered set that serves as its reference model.
    #[derive(Default)]
    struct Pair {
        wheel: Wheel<u32>,
        model: BTreeSet<(u64, u32)>,
        timers: Vec<(Timer, u64)>,
        now: u64,
    }

    impl Pair {
        fn run(&mut self, step: Step) {
            match step {
                Step::Insert { ahead } => {
                    let deadline = self.now.saturating_add(ahead);
                    let item = self.timers.len() as u32;
                    let timer = self.wheel.insert(deadline, item);
                    self.timers.push((timer, deadline));
                    self.model.insert((deadline, item));
                }

                Step::Rearm { which, ahead } if !self.timers.is_empty() => {
                    let item = which % self.timers.len();
                    let (timer, old) = self.timers[item];
                    let set = self.model.remove(&(old, item as u32));
                    let deadline = self.now.saturating_add(ahead);
                    assert_eq!(self.wheel.rearm(timer, deadline), set);
                    if set {
                        self.model.insert((deadline, item as u32));
                        self.timers[item].1 = deadline;
                    }
                }

                Step::Cancel { which } if !self.timers.is_empty() => {
                    let item = which % self.timers.len();
                    let (timer, deadline) = self.timers[item];
                    assert_eq!(
                        self.wheel.cancel(timer),
                        self.model.remove(&(deadline, item as u32))
                    );
                }

                Step::Rearm { .. } | Step::Cancel { .. } => {}
                Step::Pop { jump, limit } => {
                    self.now = self.now.saturating_add(jump);
                    self.pop(self.now, limit);
                }
                Step::PopBack { back } => self.pop(self.now.saturating_sub(back), usize::MAX),

                Step::Sleep { limit } => {
                    if let Some(wake) = self.wheel.next_deadline() {
                        self.now = self.now.max(wake);
                        self.pop(self.now, limit);
                    }
                }

                Step::Clear => {
                    self.wheel.clear();
                    self.model.clear();
                }
            }
        }

        fn pop(&mut self, now: u64, limit: usize) {
            let due: Vec<_> = self.model.range(..=(now, u32::MAX)).take(limit).copied().collect();
            self.model.retain(|timer| !due.contains(timer));
            assert_eq!(self.wheel.pop(now, limit), due);
        }

        fn check(&self) {
            let first = self.model.first().map(|(deadline, _)| *deadline);
            let bound = self.wheel.next_deadline();
            assert_eq!(bound.is_some(), first.is_some());
            assert!(
                bound <= first,
                "next_deadline {bound:?} is later than the first deadline {first:?}"
            );

            let set = self.wheel.entries.iter().filter(|e| e.location != Location::Free).count();
            assert_eq!(set, self.model.len());

            for (level, l) in self.wheel.levels.iter().enumerate() {
                for (slot, head) in l.heads.iter().enumerate() {
                    assert_eq!(*head != NONE, l.occupied & (1 << slot) != 0);
                    assert!(
                        *head == NONE || self.wheel.slot_start(level, slot) > self.wheel.elapsed
                    );
                }
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

        #[test]
        fn wheel_matches_ordered_set_model(steps in prop::collection::vec(steps(), 1..120)) {
            let mut pair = Pair::default();
            for step in steps {
                pair.run(step);
                pair.check();
            }
            pair.pop(u64::MAX, usize::MAX);
            prop_assert!(pair.model.is_empty());
        }
    }

    #[test]
    fn next_deadline_causes_at_most_one_wakeup_per_level() {
        for deadline in [1, 63, 64, 4_095, 4_096, 123_456_789, 1 << 47, u64::MAX] {
            let mut wheel = Wheel::default();
            wheel.insert(deadline, 0);

            let mut wakes = 0;
            while let Some(wake) = wheel.next_deadline() {
                let popped = wheel.pop(wake, 1);
                assert!(popped.is_empty() || (wake, &popped[..]) == (deadline, &[(deadline, 0)]));
                wakes += 1;
            }
            assert!(wakes <= LEVELS, "{wakes} wakeups for deadline {deadline}");
        }
    }

    #[test]
    fn limited_pop_after_clock_jump_cascades_only_needed_slots() {
        let mut wheel = Wheel::default();
        for at in 0..10_000_u64 {
            wheel.insert(at * 10, at);
        }

        let popped = wheel.pop(u64::MAX, 3);
        assert_eq!(popped, [(0, 0), (10, 1), (20, 2)]);
        assert!(
            wheel.ready.len() < SLOTS && wheel.elapsed < 64,
            "the remaining timers must still be in their slots"
        );

        wheel.insert(25, 77);
        assert_eq!(
            wheel.pop(u64::MAX, 2),
            [(25, 77), (30, 3)],
            "a timer inserted later must still be popped in deadline order"
        );
    }

    #[test]
    fn stale_handle_does_not_affect_reused_entry() {
        let mut wheel = Wheel::default();
        let stale = wheel.insert(5, 'a');
        assert!(wheel.cancel(stale) && !wheel.cancel(stale));

        let set = wheel.insert(9, 'b');
        assert!(!wheel.cancel(stale) && !wheel.rearm(stale, 1));
        assert_eq!(wheel.pop(9, 9), [(9, 'b')]);
        assert!(!wheel.rearm(set, 20) && wheel.pop(u64::MAX, 9).is_empty());
    }
}
