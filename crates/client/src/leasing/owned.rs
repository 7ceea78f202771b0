//! The leasing client's cache of owned keys: a state machine without I/O.
//!
//! A value is cached only for an owned key, and only if it cannot have changed since it was read:
//! * Another client must revoke the ownership before it writes the key (`Cache::invalidate`).
//! * No value is cached while a local write is in flight (`Cache::begin_write`), because the write may take effect at any moment.
//! * A write with an unknown outcome ends the ownership. If that write arrives after any client has reacquired the key, its guard fails.

use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use std::collections::BTreeMap;
use tokio::time::{Duration, Instant};

/// How long to wait before reacquiring a key that another client revoked (clientv3's `revokeBackoff`).
const BACKOFF: Duration = Duration::from_secs(2);

/// Size limits of the leasing cache. When either is exceeded, the least recently read keys are released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of cached keys.
    pub keys: usize,
    /// Maximum total size of the cached keys and values, in bytes.
    pub bytes: usize,
}

/// The state of a key at a revision. `kv` is `None` if the key does not exist.
#[derive(Clone, Debug, PartialEq)]
pub struct Known {
    pub header: pb::ResponseHeader,
    pub kv: Option<KeyValue>,
}

#[derive(Debug)]
struct Entry {
    /// Distinguishes this ownership from earlier ownerships of the same key.
    id: u64,
    /// Upper bound on the create revision of this client's leasing key. Any later owner's leasing key is newer.
    revision: i64,
    /// Number of local writes in flight.
    writing: usize,
    begun: u64,
    known: Option<Known>,
    /// Whether the key is being released, in which case its value is no longer cached.
    is_leaving: bool,
    used: u64,
}

/// State shared by the in-flight reads that are trying to acquire a key.
#[derive(Debug, Default)]
struct Reading {
    readers: usize,
    /// Latest revision at which the ownership was lost while the reads were in flight.
    lost_at: i64,
}

/// Handle for an in-flight read, passed from `begin_read` to `end_read`.
#[derive(Debug)]
pub struct ReadTicket {
    key: Bytes,
    session: u64,
    /// If the key is already owned, the entry's ID and its `writes_started` count when the read began. The count is `None` if a write was in flight.
    refreshes: Option<(u64, Option<u64>)>,
}

/// Handle for an in-flight write, returned by `begin_write`.
#[derive(Debug, Default)]
pub struct WriteTicket {
    /// Key, entry ID and `writes_started` count of each owned key that the write affects. The count is `None` if another write was in flight.
    touched: Vec<(Bytes, u64, Option<u64>)>,
}

/// A key to release, by deleting its leasing key if that was created at or before `revision`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaving {
    pub key: Bytes,
    pub revision: i64,
}

/// The keys that a leasing client owns, with their cached values.
#[derive(Debug)]
pub struct Owned {
    limits: Limits,
    entries: BTreeMap<Bytes, Entry>,
    /// Keys ordered from least to most recently read.
    by_use: BTreeMap<u64, Bytes>,
    bytes: usize,
    reading: BTreeMap<Bytes, Reading>,
    /// Keys that other clients revoked, with the time at which each may be reacquired.
    wanted: BTreeMap<Bytes, Instant>,
    session: u64,
    ids: u64,
    uses: u64,
}

fn size(key: &Bytes, known: &Option<Known>) -> usize {
    key.len() + known.as_ref().and_then(|known| known.kv.as_ref()).map_or(0, |kv| kv.key.len() + kv.value.len())
}

impl Owned {
    pub fn new(limits: Limits) -> Owned {
        let (entries, by_use, reading, wanted) = Default::default();
        Owned { limits, entries, by_use, bytes: 0, reading, wanted, session: 0, ids: 0, uses: 0 }
    }

    /// Drops all entries when the session ends, because other clients may now own the keys.
    pub fn clear(&mut self) {
        self.entries.clear();
        self.by_use.clear();
        self.bytes = 0;
        self.session += 1;
    }

    /// Returns the cached value of `key` and marks it as recently used.
    pub fn known(&mut self, key: &Bytes) -> Option<&Known> {
        let entry = self.entries.get_mut(key)?;
        entry.known.as_ref()?;
        self.uses += 1;
        self.by_use.remove(&entry.used);
        entry.used = self.uses;
        self.by_use.insert(entry.used, key.clone());
        entry.known.as_ref()
    }

    /// Returns the highest create revision at which the leasing key of `key` belongs to this client, or 0 if the key is not owned.
    pub fn revision(&self, key: &Bytes) -> i64 {
        self.entries.get(key).map_or(0, |entry| entry.revision)
    }

    /// Registers a read that will try to acquire `key`. Returns `None` if the key was recently revoked or is being released.
    pub fn begin_read(&mut self, key: &Bytes, now: Instant) -> Option<ReadTicket> {
        if self.wanted.get(key).is_some_and(|until| now < *until) {
            return None;
        }
        let entry = self.entries.get(key);
        if entry.is_some_and(|entry| entry.is_leaving) {
            return None;
        }
        let refreshes = entry.map(|entry| (entry.id, Some(entry.begun).filter(|_| entry.writing == 0)));
        self.reading.entry(key.clone()).or_default().readers += 1;
        Some(ReadTicket { key: key.clone(), session: self.session, refreshes })
    }

    /// Completes a read. `cached` is the result if this client owned the key at the response's revision. Returns the keys to release to stay within the limits.
    pub fn end_read(&mut self, ticket: ReadTicket, known: Option<Known>) -> Vec<Leaving> {
        let lost_at = self.end_reading(&ticket.key);
        let Some(known) = known.filter(|known| known.header.revision > lost_at) else { return Vec::new() };
        if ticket.session != self.session {
            return Vec::new();
        }
        let revision = known.header.revision;
        match (self.entries.get_mut(&ticket.key), ticket.refreshes) {
            (Some(entry), Some((id, begun))) if entry.id == id && !entry.is_leaving => {
                if entry.writing == 0 && begun == Some(entry.begun) {
                    entry.revision = entry.revision.max(revision);
                    self.learn(&ticket.key, known);
                }
            }
            // A concurrent read created the entry first, or the entry to refresh is gone.
            (Some(_), _) | (None, Some(_)) => {}
            (None, None) => self.insert(ticket.key, known),
        }
        self.shrink()
    }

    fn end_reading(&mut self, key: &Bytes) -> i64 {
        let Some(reading) = self.reading.get_mut(key) else { return 0 };
        let lost_at = reading.lost_at;
        reading.readers -= 1;
        if reading.readers == 0 {
            self.reading.remove(key);
        }
        lost_at
    }

    fn insert(&mut self, key: Bytes, known: Known) {
        (self.ids, self.uses) = (self.ids + 1, self.uses + 1);
        self.by_use.insert(self.uses, key.clone());
        self.bytes += size(&key, &None);
        let revision = known.header.revision;
        let (id, used) = (self.ids, self.uses);
        let entry = Entry { id, revision, writing: 0, begun: 0, known: None, is_leaving: false, used };
        self.entries.insert(key.clone(), entry);
        self.learn(&key, known);
    }

    /// Caches a value unless the key has a lease, whose expiry would delete the key without notice.
    fn learn(&mut self, key: &Bytes, known: Known) {
        let has_lease = known.kv.as_ref().is_some_and(|kv| kv.lease != 0);
        self.set(key, Some(known).filter(|_| !has_lease));
    }

    fn set(&mut self, key: &Bytes, known: Option<Known>) {
        if let Some(entry) = self.entries.get_mut(key) {
            self.bytes = self.bytes - size(key, &entry.known) + size(key, &known);
            entry.known = known;
        }
    }

    fn remove(&mut self, key: &Bytes) {
        if let Some(entry) = self.entries.remove(key) {
            self.bytes -= size(key, &entry.known);
            self.by_use.remove(&entry.used);
        }
    }

    /// Starts releasing the least recently used keys until the cache is within its limits.
    fn shrink(&mut self) -> Vec<Leaving> {
        let mut leaving = Vec::new();
        while self.by_use.len() > self.limits.keys || self.bytes > self.limits.bytes {
            let Some((_, key)) = self.by_use.first_key_value() else { break };
            leaving.extend(self.leave(&key.clone()));
        }
        leaving
    }

    /// Drops the cached value of `key`. The key stays owned until its leasing key is deleted on the server.
    fn leave(&mut self, key: &Bytes) -> Option<Leaving> {
        self.set(key, None);
        let entry = self.entries.get_mut(key)?;
        self.by_use.remove(&entry.used);
        if std::mem::replace(&mut entry.is_leaving, true) {
            return None;
        }
        Some(Leaving { key: key.clone(), revision: entry.revision })
    }

    /// Removes an entry after its leasing key was deleted on the server.
    pub fn left(&mut self, leaving: &Leaving) {
        if self.entries.get(&leaving.key).is_some_and(|entry| entry.is_leaving && entry.revision == leaving.revision) {
            self.remove(&leaving.key);
        }
    }

    /// Records that the ownership of `key` ended at `revision`, because a writer revoked it (`is_revoked`) or its leasing key was deleted.
    pub fn lose(&mut self, key: &Bytes, revision: i64, is_wanted: bool, now: Instant) {
        if let Some(reading) = self.reading.get_mut(key) {
            reading.lost_at = reading.lost_at.max(revision);
        }
        // An ownership acquired after the event is unaffected.
        if self.entries.get(key).is_some_and(|entry| entry.revision < revision) {
            self.remove(key);
        }
        if is_wanted {
            self.wanted.retain(|_, until| now < *until);
            self.wanted.insert(key.clone(), now + BACKOFF);
        }
    }

    /// Registers a write to `keys` and `ranges` before it is sent, and drops their cached values.
    pub fn begin_write(&mut self, keys: &[Bytes], ranges: &[(Bytes, Bytes)]) -> WriteTicket {
        let mut touched: Vec<Bytes> = keys.iter().filter(|key| self.entries.contains_key(*key)).cloned().collect();
        let is_in = |key: &Bytes, (from, end): &(Bytes, Bytes)| key >= from && (end == "\0" || key < end);
        touched.extend(self.entries.keys().filter(|key| ranges.iter().any(|range| is_in(key, range))).cloned());
        touched.sort();
        touched.dedup();
        let mut ticket = WriteTicket::default();
        for key in touched {
            self.set(&key, None);
            let Some(entry) = self.entries.get_mut(&key) else { continue };
            let is_alone = entry.writing == 0;
            entry.writing += 1;
            entry.begun += 1;
            ticket.touched.push((key, entry.id, Some(entry.begun).filter(|_| is_alone)));
        }
        ticket
    }

    /// Completes a write whose outcome is known. `cached` is the new value, as read back by the same transaction.
    pub fn end_write(&mut self, ticket: WriteTicket, known: Option<(&Bytes, Known)>) {
        for (key, id, begun) in ticket.touched {
            let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.id == id) else { continue };
            entry.writing -= 1;
            let nobody_else = !entry.is_leaving && begun == Some(entry.begun);
            if let Some((_, known)) = known.as_ref().filter(|(of, _)| nobody_else && **of == key) {
                self.learn(&key, known.clone());
            }
        }
    }

    /// Completes a write whose outcome is unknown. Returns the keys to release.
    pub fn doubt(&mut self, ticket: WriteTicket) -> Vec<Leaving> {
        let mut leaving = Vec::new();
        for (key, id, _) in ticket.touched {
            let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.id == id) else { continue };
            entry.writing -= 1;
            leaving.extend(self.leave(&key));
        }
        leaving
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned() -> Owned {
        Owned::new(Limits { keys: 3, bytes: 1000 })
    }

    fn known(revision: i64, value: &'static str) -> Known {
        let kv = KeyValue { key: "k".into(), value: value.into(), mod_revision: revision, ..Default::default() };
        Known { header: pb::ResponseHeader { revision, ..Default::default() }, kv: Some(kv) }
    }

    fn value(owned: &mut Owned, key: &'static str) -> Option<Bytes> {
        owned.known(&key.into()).and_then(|known| known.kv.as_ref()).map(|kv| kv.value.clone())
    }

    fn acquire(owned: &mut Owned, key: &'static str, revision: i64) -> Vec<Leaving> {
        let ticket = owned.begin_read(&key.into(), Instant::now()).expect("key is not revoked");
        owned.end_read(ticket, Some(known(revision, "v")))
    }

    #[test]
    fn a_key_taken_away_while_it_is_read_is_not_kept() {
        let (mut owned, key, now) = (owned(), Bytes::from("k"), Instant::now());
        let ticket = owned.begin_read(&key, now).unwrap();
        // The watch event for revision 8 arrives before the read response for revision 7.
        owned.lose(&key, 8, false, now);
        owned.end_read(ticket, Some(known(7, "old")));
        assert_eq!(value(&mut owned, "k"), None);
        // An old event does not affect a later ownership.
        acquire(&mut owned, "k", 9);
        owned.lose(&key, 8, false, now);
        assert!(value(&mut owned, "k").is_some());
        owned.lose(&key, 10, true, now);
        assert_eq!(value(&mut owned, "k"), None);
        assert!(owned.begin_read(&key, now).is_none(), "a revoked key must not be reacquired during the backoff");
        assert!(owned.begin_read(&key, now + BACKOFF).is_some());
        assert!(owned.reading.len() == 1);
    }

    #[test]
    fn nothing_is_kept_while_writes_overlap() {
        let (mut owned, key) = (owned(), Bytes::from("k"));
        acquire(&mut owned, "k", 5);
        let first = owned.begin_write(std::slice::from_ref(&key), &[]);
        assert_eq!(value(&mut owned, "k"), None);
        let second = owned.begin_write(std::slice::from_ref(&key), &[]);
        // The cache does not know which of the two writes was applied last.
        owned.end_write(second, Some((&key, known(7, "second"))));
        assert_eq!(value(&mut owned, "k"), None);
        owned.end_write(first, Some((&key, known(6, "first"))));
        assert_eq!(value(&mut owned, "k"), None);
        let alone = owned.begin_write(std::slice::from_ref(&key), &[]);
        owned.end_write(alone, Some((&key, known(8, "alone"))));
        assert_eq!(value(&mut owned, "k"), Some("alone".into()));
    }

    #[test]
    fn a_read_beside_a_write_refreshes_nothing() {
        let (mut owned, key, now) = (owned(), Bytes::from("k"), Instant::now());
        acquire(&mut owned, "k", 5);
        let before = owned.begin_read(&key, now).unwrap();
        let write = owned.begin_write(std::slice::from_ref(&key), &[]);
        let beside = owned.begin_read(&key, now).unwrap();
        owned.end_write(write, None);
        owned.end_read(before, Some(known(5, "before")));
        owned.end_read(beside, Some(known(6, "beside")));
        assert_eq!(value(&mut owned, "k"), None);
        let after = owned.begin_read(&key, now).unwrap();
        owned.end_read(after, Some(known(7, "after")));
        assert_eq!(value(&mut owned, "k"), Some("after".into()));
        assert!(owned.reading.is_empty());
    }

    #[test]
    fn a_write_in_doubt_ends_the_ownership() {
        let (mut owned, key, now) = (owned(), Bytes::from("k"), Instant::now());
        acquire(&mut owned, "k", 5);
        let write = owned.begin_write(&[], &[("a".into(), "\0".into())]);
        let leaving = owned.doubt(write);
        assert_eq!(leaving, [Leaving { key: key.clone(), revision: 5 }]);
        assert!(owned.begin_read(&key, now).is_none());
        assert_eq!(owned.revision(&key), 5, "writes must stay guarded until the release completes");
        owned.left(&leaving[0]);
        assert_eq!(owned.revision(&key), 0);
        acquire(&mut owned, "k", 9);
        assert!(value(&mut owned, "k").is_some());
    }

    #[test]
    fn keys_that_may_vanish_and_old_sessions_keep_nothing() {
        let (mut owned, key, now) = (owned(), Bytes::from("k"), Instant::now());
        let ticket = owned.begin_read(&key, now).unwrap();
        let mut leased = known(5, "v");
        leased.kv.as_mut().unwrap().lease = 7;
        owned.end_read(ticket, Some(leased));
        assert_eq!((value(&mut owned, "k"), owned.revision(&key)), (None, 5));
        let ticket = owned.begin_read(&key, now).unwrap();
        let write = owned.begin_write(std::slice::from_ref(&key), &[]);
        owned.clear();
        owned.end_read(ticket, Some(known(6, "v")));
        owned.end_write(write, Some((&key, known(7, "v"))));
        assert_eq!((value(&mut owned, "k"), owned.revision(&key)), (None, 0));
    }

    #[test]
    fn what_is_used_least_is_given_back() {
        let mut owned = owned();
        for (key, revision) in [("a", 1), ("b", 2), ("c", 3)] {
            assert_eq!(acquire(&mut owned, key, revision), []);
        }
        assert!(value(&mut owned, "a").is_some());
        let leaving = acquire(&mut owned, "d", 4);
        assert_eq!(leaving, [Leaving { key: "b".into(), revision: 2 }]);
        owned.left(&leaving[0]);
        // A value larger than the whole cache is evicted immediately.
        let ticket = owned.begin_read(&"e".into(), Instant::now()).unwrap();
        let mut large = known(5, "");
        large.kv.as_mut().unwrap().value = vec![0; 2000].into();
        assert_eq!(owned.end_read(ticket, Some(large)).len(), 4);
        assert_eq!(owned.by_use.len(), 0);
    }

    #[test]
    fn sizes_add_up() {
        let mut owned = owned();
        acquire(&mut owned, "a", 1);
        acquire(&mut owned, "b", 2);
        let write = owned.begin_write(&["a".into()], &[]);
        owned.end_write(write, Some((&"a".into(), known(3, "longer"))));
        owned.lose(&"b".into(), 9, false, Instant::now());
        assert_eq!(owned.bytes, 1 + 1 + 6);
        owned.lose(&"a".into(), 9, false, Instant::now());
        assert_eq!((owned.bytes, owned.entries.len(), owned.by_use.len()), (0, 0, 0));
    }
}
