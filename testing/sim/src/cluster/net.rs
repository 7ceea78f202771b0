//! The simulated peer network, with message delay, loss, duplication, reordering and partitions.

use super::plan::Plan;
use crate::rng::Rng;
use std::collections::BTreeMap;

/// Maximum extra delay of a message on a stalled connection, in microseconds.
const LATE_US: u64 = 5_000_000;

/// The state of all network links. A link is identified by its `(from, to)` member IDs.
#[derive(Debug)]
pub struct Net {
    /// Partitioned links, with the earliest time at which each is restored.
    cut: BTreeMap<(u64, u64), u64>,
    /// Time at which each link was last cut, restored or reset.
    changed_us: BTreeMap<(u64, u64), u64>,
    /// Time at which each link's stream last broke.
    broken_us: BTreeMap<(u64, u64), u64>,
    /// Arrival time of the last message on each link, used to preserve order unless reordering is
    /// enabled.
    last_us: BTreeMap<(u64, u64), u64>,
    delay_us: (u64, u64),
    /// The pair of members whose latency is multiplied by `slow_link`.
    slow: Option<(u64, u64)>,
    slow_link: u64,
    /// Number of messages lost per thousand.
    lost: u64,
    /// Number of messages duplicated per thousand.
    duplicated: u64,
    /// Number of messages per thousand that get an extra delay of up to `LATE_US`.
    late: u64,
    reorder: bool,
    pub stats: NetStats,
}

/// Counts of messages affected by each kind of network fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetStats {
    /// Messages dropped by a partition.
    pub partitioned: u64,
    pub lost: u64,
    pub duplicated: u64,
    /// Messages that arrived before a message that was sent earlier.
    pub reordered: u64,
    /// Messages delayed by up to several seconds.
    pub late: u64,
    /// Messages lost because their stream broke.
    pub broken: u64,
    pub slow: u64,
}

/// Arrival times of a message: none if it is lost, two if it is duplicated.
pub type Arrivals = Vec<u64>;

impl Net {
    pub fn new(plan: &Plan) -> Net {
        Net {
            cut: BTreeMap::new(),
            changed_us: BTreeMap::new(),
            broken_us: BTreeMap::new(),
            last_us: BTreeMap::new(),
            delay_us: plan.delay_us,
            slow: None,
            slow_link: plan.slow_link,
            lost: plan.lost,
            duplicated: plan.duplicated,
            late: plan.late,
            reorder: plan.reorder,
            stats: NetStats::default(),
        }
    }

    /// Multiplies the latency between members `a` and `b` by `slow_link`. Only one pair of members
    /// is slow at a time.
    pub fn slow_down(&mut self, a: u64, b: u64) {
        self.slow = Some((a, b));
    }

    /// Disables message faults and ends all partitions.
    pub fn heal(&mut self, now_us: u64) {
        self.lost = 0;
        self.duplicated = 0;
        self.late = 0;
        self.reorder = false;

        for until_us in self.cut.values_mut() {
            *until_us = now_us;
        }
        self.restore_links(now_us);
    }

    /// Restores the links whose partition has expired.
    pub fn restore_links(&mut self, now_us: u64) {
        for (link, _) in self.cut.extract_if(.., |_, until_us| *until_us <= now_us) {
            self.changed_us.insert(link, now_us);
        }
    }

    pub fn cut(&mut self, from: u64, to: u64, now_us: u64, until_us: u64) {
        let until = self.cut.entry((from, to)).or_default();
        *until = until_us.max(*until);
        self.changed_us.insert((from, to), now_us);
    }

    /// Resets the streams between members `a` and `b`, dropping the messages in flight.
    pub fn break_streams(&mut self, a: u64, b: u64, now_us: u64) {
        for link in [(a, b), (b, a)] {
            self.changed_us.insert(link, now_us);
            self.broken_us.insert(link, now_us);
        }
    }

    /// Returns whether the link's stream broke while a message sent at `sent_us` was in flight.
    pub fn record_if_lost(&mut self, link: (u64, u64), sent_us: u64) -> bool {
        let is_lost = self.broken_us.get(&link).is_some_and(|broken_us| sent_us <= *broken_us);
        self.stats.broken += u64::from(is_lost);
        is_lost
    }

    pub fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut.contains_key(&(from, to))
    }

    /// Returns the time since which `a` and `b` have been connected in both directions, or `None`
    /// if they are not.
    pub fn connected_since_us(&self, a: u64, b: u64) -> Option<u64> {
        if self.is_cut(a, b) || self.is_cut(b, a) {
            return None;
        }

        let changed_us = |link: (u64, u64)| self.changed_us.get(&link).copied().unwrap_or(0);
        Some(changed_us((a, b)).max(changed_us((b, a))))
    }

    /// Decides if and when a message arrives. If `once` is set, the message uses a connection
    /// without retries and is never duplicated or stalled.
    pub fn transmit(
        &mut self,
        rng: &mut Rng,
        now_us: u64,
        link: (u64, u64),
        once: bool,
    ) -> Arrivals {
        if self.cut.contains_key(&link) {
            self.stats.partitioned += 1;
            return Vec::new();
        }
        if rng.below(1000) < self.lost {
            self.stats.lost += 1;
            return Vec::new();
        }

        let is_duplicated = !once && rng.below(1000) < self.duplicated;
        let copies = if is_duplicated { 2 } else { 1 };
        self.stats.duplicated += copies - 1;
        let mut arrivals: Arrivals = (0..copies).map(|_| self.arrival(rng, now_us, link)).collect();

        let is_late = !once && self.late > 0 && rng.below(1000) < self.late;
        if is_late {
            self.stats.late += 1;
            arrivals[0] += rng.below(LATE_US);
        }

        arrivals
    }

    fn arrival(&mut self, rng: &mut Rng, now_us: u64, link: (u64, u64)) -> u64 {
        let (from, to) = link;
        let is_slow = self.slow == Some((from, to)) || self.slow == Some((to, from));
        self.stats.slow += u64::from(is_slow);

        let (min_us, max_us) = self.delay_us;
        let delay_us = min_us + rng.below(max_us - min_us + 1);
        let slowdown = if is_slow { self.slow_link } else { 1 };
        let at_us = now_us + delay_us * slowdown;

        let last_us = self.last_us.entry(link).or_default();
        if self.reorder {
            self.stats.reordered += u64::from(at_us < *last_us);
            *last_us = at_us.max(*last_us);
            return at_us;
        }

        // Without reordering, a message arrives after the previous one on its link.
        *last_us = at_us.max(*last_us + 1);
        *last_us
    }
}
