//! The leasing client's cache of owned keys: a state machine without I/O.
//!
//! A value is cached only for an owned key, and only if it cannot have changed since it was read:
//! * Another client must revoke the ownership before it writes the key (`Cache::invalidate`).
//! * No value is cached while a local write is in flight (`Cache::begin_write`), because the write
//!   may take effect at any moment.
//! * A write with an unknown outcome ends the ownership. If that write arrives after any client has
//!   reacquired the key, its guard fails.

use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use std::collections::BTreeMap;
use tokio::time::{Duration, Instant};

/// How long to wait before reacquiring a key that another client revoked (clientv3's
/// `revokeBackoff`).
const BACKOFF: Duration = Duration::from_secs(2);

/// Size limits of the leasing cache. When either is exceeded, the least recently read keys are
/// released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of cached keys.
    pub keys: usize,
    /// Maximum total size of the cached keys and values, in bytes.
    pub bytes: usize,
}

/// The state of a key at a revision. `kv` is `None` if the key does not exist.
#[derive(Clone, Debug, PartialEq)]
pub struct CachedValue {
    pub header: pb::ResponseHeader,
    pub kv: Option<KeyValue>,
}

#[derive(Debug)]
struct Entry {
    /// Distinguishes this ownership from earlier ownerships of the same key.
    id: u64,
    /// A revision at which this client owned the key. Its leasing key (the ownership marker in
    /// etcd) was created at or before this revision, and that of any later owner is created after
    /// it.
    revision: i64,
    /// Number of local writes in flight.
    writes_in_flight: usize,
    writes_started: u64,
    cached: Option<CachedValue>,
    /// Whether the key is being released, in which case its value is no longer cached.
    is_releasing: bool,
    last_used: u64,
}

/// State shared by the in-flight reads that are trying to acquire a key.
#[derive(Debug, Default)]
struct Acquisition {
    readers: usize,
    /// Latest revision at which ownership of the key was lost while reads of it were in flight. A
    /// response from this revision or earlier is not cached.
    lost_at: i64,
}

/// Handle for an in-flight read, passed from `begin_read` to `end_read`.
#[derive(Debug)]
pub struct PendingRead {
    key: Bytes,
    session: u64,
    /// If the key was already owned when the read began, its cache entry's ID and `writes_started`
    /// count (`None` if a write was in flight). `end_read` caches the result only if both still
    /// match, which proves that no local write overlapped the read.
    refreshes: Option<(u64, Option<u64>)>,
}

/// Handle for an in-flight write, returned by `begin_write`.
#[derive(Debug, Default)]
pub struct PendingWrite {
    /// Key, cache entry ID and `writes_started` count (`None` if another write was in flight) of
    /// each owned key that the write affects. `end_write` caches the new value only if ID and count
    /// still match, which proves that no other write overlapped.
    touched: Vec<(Bytes, u64, Option<u64>)>,
}

/// A key to release, by deleting its leasing key if that was created at or before `revision`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    pub key: Bytes,
    pub revision: i64,
}

/// The keys that a leasing client owns, with their cached values.
#[derive(Debug)]
pub struct Cache {
    limits: Limits,
    entries: BTreeMap<Bytes, Entry>,
    /// Keys ordered from least to most recently read.
    lru: BTreeMap<u64, Bytes>,
    bytes: usize,
    reading: BTreeMap<Bytes, Acquisition>,
    /// Keys that other clients revoked, with the time at which each may be reacquired.
    revoked: BTreeMap<Bytes, Instant>,
    session: u64,
    last_entry_id: u64,
    lru_clock: u64,
}

fn size(key: &Bytes, cached: &Option<CachedValue>) -> usize {
    let kv = cached.as_ref().and_then(|cached| cached.kv.as_ref());
    key.len() + kv.map_or(0, |kv| kv.key.len() + kv.value.len())
}

impl Cache {
    pub fn new(limits: Limits) -> Cache {
        Cache {
            limits,
            entries: BTreeMap::new(),
            lru: BTreeMap::new(),
            bytes: 0,
            reading: BTreeMap::new(),
            revoked: BTreeMap::new(),
            session: 0,
            last_entry_id: 0,
            lru_clock: 0,
        }
    }

    /// Drops all entries when the session ends, because other clients may now own the keys.
    pub fn clear(&mut self) {
        self.entries.clear();
        self.lru.clear();
        self.bytes = 0;
        self.session += 1;
    }

    /// Returns the cached value of `key` and marks it as recently used.
    pub fn get(&mut self, key: &Bytes) -> Option<&CachedValue> {
        let entry = self.entries.get_mut(key)?;
        entry.cached.as_ref()?;

        self.lru_clock += 1;
        self.lru.remove(&entry.last_used);
        entry.last_used = self.lru_clock;
        self.lru.insert(entry.last_used, key.clone());

        entry.cached.as_ref()
    }

    /// Returns a revision at which this client owned `key`, or 0 if it does not own it. A leasing
    /// key created after that revision belongs to a later ownership.
    pub fn revision(&self, key: &Bytes) -> i64 {
        self.entries.get(key).map_or(0, |entry| entry.revision)
    }

    /// Registers a read that will try to acquire `key`. Returns `None` if the key was recently
    /// revoked or is being released.
    pub fn begin_read(&mut self, key: &Bytes, now: Instant) -> Option<PendingRead> {
        if self.revoked.get(key).is_some_and(|until| now < *until) {
            return None;
        }

        let entry = self.entries.get(key);
        if entry.is_some_and(|entry| entry.is_releasing) {
            return None;
        }

        let refreshes = entry.map(|entry| {
            let is_idle = entry.writes_in_flight == 0;
            (entry.id, is_idle.then_some(entry.writes_started))
        });
        self.reading.entry(key.clone()).or_default().readers += 1;
        Some(PendingRead { key: key.clone(), session: self.session, refreshes })
    }

    /// Completes a read. `cached` is the result if this client owned the key at the response's
    /// revision. Returns the keys to release to stay within the limits.
    pub fn end_read(&mut self, pending: PendingRead, cached: Option<CachedValue>) -> Vec<Release> {
        let lost_at = self.unregister_reader(&pending.key);

        // Discard the result if its ownership or its session has ended in the meantime.
        let Some(cached) = cached else { return Vec::new() };
        let revision = cached.header.revision;
        if revision <= lost_at || pending.session != self.session {
            return Vec::new();
        }

        match (self.entries.get_mut(&pending.key), pending.refreshes) {
            (Some(entry), Some((id, writes_started))) if entry.id == id && !entry.is_releasing => {
                let overlaps_write =
                    entry.writes_in_flight != 0 || writes_started != Some(entry.writes_started);
                if !overlaps_write {
                    entry.revision = entry.revision.max(revision);
                    self.store(&pending.key, cached);
                }
            }
            // Do not cache the result, because a concurrent read created the key's entry first, or
            // the entry that this read was to refresh is gone or being released.
            (Some(_), _) | (None, Some(_)) => {}
            (None, None) => self.insert(pending.key, cached),
        }

        self.evict()
    }

    fn unregister_reader(&mut self, key: &Bytes) -> i64 {
        let Some(reading) = self.reading.get_mut(key) else { return 0 };
        let lost_at = reading.lost_at;

        reading.readers -= 1;
        if reading.readers == 0 {
            self.reading.remove(key);
        }
        lost_at
    }

    fn insert(&mut self, key: Bytes, cached: CachedValue) {
        self.last_entry_id += 1;
        self.lru_clock += 1;
        self.lru.insert(self.lru_clock, key.clone());
        self.bytes += size(&key, &None);

        let entry = Entry {
            id: self.last_entry_id,
            revision: cached.header.revision,
            writes_in_flight: 0,
            writes_started: 0,
            cached: None,
            is_releasing: false,
            last_used: self.lru_clock,
        };
        self.entries.insert(key.clone(), entry);

        self.store(&key, cached);
    }

    /// Caches a value unless the key has a lease, whose expiry would delete the key without notice.
    fn store(&mut self, key: &Bytes, cached: CachedValue) {
        let has_lease = cached.kv.as_ref().is_some_and(|kv| kv.lease != 0);
        self.set(key, if has_lease { None } else { Some(cached) });
    }

    fn set(&mut self, key: &Bytes, cached: Option<CachedValue>) {
        if let Some(entry) = self.entries.get_mut(key) {
            self.bytes = self.bytes - size(key, &entry.cached) + size(key, &cached);
            entry.cached = cached;
        }
    }

    fn remove(&mut self, key: &Bytes) {
        if let Some(entry) = self.entries.remove(key) {
            self.bytes -= size(key, &entry.cached);
            self.lru.remove(&entry.last_used);
        }
    }

    /// Starts releasing the least recently used keys until the cache is within its limits.
    fn evict(&mut self) -> Vec<Release> {
        let mut releases = Vec::new();
        while self.lru.len() > self.limits.keys || self.bytes > self.limits.bytes {
            let Some((_, key)) = self.lru.first_key_value() else { break };
            releases.extend(self.begin_release(&key.clone()));
        }
        releases
    }

    /// Drops the cached value of `key`. The key stays owned until its leasing key is deleted on the
    /// server.
    fn begin_release(&mut self, key: &Bytes) -> Option<Release> {
        self.set(key, None);
        let entry = self.entries.get_mut(key)?;
        self.lru.remove(&entry.last_used);

        if entry.is_releasing {
            return None;
        }
        entry.is_releasing = true;
        Some(Release { key: key.clone(), revision: entry.revision })
    }

    /// Removes an entry after its leasing key was deleted on the server.
    pub fn end_release(&mut self, release: &Release) {
        let Some(entry) = self.entries.get(&release.key) else { return };
        if entry.is_releasing && entry.revision == release.revision {
            self.remove(&release.key);
        }
    }

    /// Records that the ownership of `key` ended at `revision`, because a writer revoked it
    /// (`is_revoked`) or its leasing key was deleted.
    pub fn invalidate(&mut self, key: &Bytes, revision: i64, is_revoked: bool, now: Instant) {
        if let Some(reading) = self.reading.get_mut(key) {
            reading.lost_at = reading.lost_at.max(revision);
        }

        // Keep the entry if the key was reacquired at or after `revision`, because the invalidation
        // then concerns an earlier ownership.
        if self.entries.get(key).is_some_and(|entry| entry.revision < revision) {
            self.remove(key);
        }

        if is_revoked {
            self.revoked.retain(|_, until| now < *until);
            self.revoked.insert(key.clone(), now + BACKOFF);
        }
    }

    /// Registers a write to `keys` and `ranges` before it is sent, and drops their cached values.
    pub fn begin_write(&mut self, keys: &[Bytes], ranges: &[(Bytes, Bytes)]) -> PendingWrite {
        // Without the ranges that lie within another, a binary search finds the range of a key.
        let mut ranges = ranges.to_vec();
        ranges.sort();
        ranges.dedup_by(|(_, end), (_, kept_end)| {
            kept_end[..] == [0] || (end[..] != [0] && end[..] <= kept_end[..])
        });
        let is_in_ranges = |key: &Bytes| {
            let started = ranges.partition_point(|(start, _)| start <= key);
            ranges[..started].last().is_some_and(|(_, end)| end == "\0" || key < end)
        };

        // Find the owned keys that the write affects.
        let mut touched: Vec<Bytes> =
            keys.iter().filter(|key| self.entries.contains_key(*key)).cloned().collect();
        touched.extend(self.entries.keys().filter(|key| is_in_ranges(key)).cloned());
        touched.sort();
        touched.dedup();

        let mut pending = PendingWrite::default();
        for key in touched {
            self.set(&key, None);
            let Some(entry) = self.entries.get_mut(&key) else { continue };

            let is_alone = entry.writes_in_flight == 0;
            entry.writes_in_flight += 1;
            entry.writes_started += 1;
            pending.touched.push((key, entry.id, is_alone.then_some(entry.writes_started)));
        }

        pending
    }

    /// Completes a write whose outcome is known. `cached` is the new value, as read back by the
    /// same transaction. Returns the keys to release to stay within the limits.
    pub fn end_write(
        &mut self,
        pending: PendingWrite,
        cached: Option<(&Bytes, CachedValue)>,
    ) -> Vec<Release> {
        for (key, id, writes_started) in pending.touched {
            let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.id == id) else {
                continue;
            };
            entry.writes_in_flight -= 1;

            let is_only_writer =
                !entry.is_releasing && writes_started == Some(entry.writes_started);
            if is_only_writer
                && let Some((read_key, cached)) = &cached
                && **read_key == key
            {
                self.store(&key, cached.clone());
            }
        }

        self.evict()
    }

    /// Completes a write whose outcome is unknown. Returns the keys to release.
    pub fn abandon_write(&mut self, pending: PendingWrite) -> Vec<Release> {
        let mut releases = Vec::new();
        for (key, id, _) in pending.touched {
            let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.id == id) else {
                continue;
            };
            entry.writes_in_flight -= 1;
            releases.extend(self.begin_release(&key));
        }

        releases
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_cache() -> Cache {
        Cache::new(Limits { keys: 3, bytes: 1000 })
    }

    fn cached_value(revision: i64, value: &'static str) -> CachedValue {
        let kv = KeyValue {
            key: "k".into(),
            value: value.into(),
            mod_revision: revision,
            ..Default::default()
        };
        CachedValue { header: pb::ResponseHeader { revision, ..Default::default() }, kv: Some(kv) }
    }

    fn value(cache: &mut Cache, key: &'static str) -> Option<Bytes> {
        cache.get(&key.into()).and_then(|cached| cached.kv.as_ref()).map(|kv| kv.value.clone())
    }

    fn acquire(cache: &mut Cache, key: &'static str, revision: i64) -> Vec<Release> {
        let pending = cache.begin_read(&key.into(), Instant::now()).expect("key is not revoked");
        cache.end_read(pending, Some(cached_value(revision, "v")))
    }

    #[test]
    fn key_lost_during_read_is_not_cached() {
        let mut cache = new_cache();
        let key = Bytes::from("k");
        let now = Instant::now();

        let pending = cache.begin_read(&key, now).unwrap();
        // The watch event for revision 8 arrives before the read response for revision 7.
        cache.invalidate(&key, 8, false, now);
        cache.end_read(pending, Some(cached_value(7, "old")));
        assert_eq!(value(&mut cache, "k"), None);

        // A late invalidation for revision 8 does not affect an ownership acquired at revision 9.
        acquire(&mut cache, "k", 9);
        cache.invalidate(&key, 8, false, now);
        assert!(value(&mut cache, "k").is_some());

        cache.invalidate(&key, 10, true, now);
        assert_eq!(value(&mut cache, "k"), None);
        assert!(
            cache.begin_read(&key, now).is_none(),
            "a revoked key must not be reacquired during the backoff"
        );
        assert!(cache.begin_read(&key, now + BACKOFF).is_some());
        assert!(cache.reading.len() == 1);
    }

    #[test]
    fn overlapping_writes_are_not_cached() {
        let mut cache = new_cache();
        let key = Bytes::from("k");
        acquire(&mut cache, "k", 5);

        let first = cache.begin_write(std::slice::from_ref(&key), &[]);
        assert_eq!(value(&mut cache, "k"), None);
        let second = cache.begin_write(std::slice::from_ref(&key), &[]);

        // The cache does not know which of the two writes was applied last.
        cache.end_write(second, Some((&key, cached_value(7, "second"))));
        assert_eq!(value(&mut cache, "k"), None);
        cache.end_write(first, Some((&key, cached_value(6, "first"))));
        assert_eq!(value(&mut cache, "k"), None);

        let alone = cache.begin_write(std::slice::from_ref(&key), &[]);
        cache.end_write(alone, Some((&key, cached_value(8, "alone"))));
        assert_eq!(value(&mut cache, "k"), Some("alone".into()));
    }

    #[test]
    fn read_concurrent_with_write_is_not_cached() {
        let mut cache = new_cache();
        let key = Bytes::from("k");
        let now = Instant::now();
        acquire(&mut cache, "k", 5);

        let before = cache.begin_read(&key, now).unwrap();
        let write = cache.begin_write(std::slice::from_ref(&key), &[]);
        let concurrent = cache.begin_read(&key, now).unwrap();
        cache.end_write(write, None);

        cache.end_read(before, Some(cached_value(5, "before")));
        cache.end_read(concurrent, Some(cached_value(6, "beside")));
        assert_eq!(value(&mut cache, "k"), None);

        let after = cache.begin_read(&key, now).unwrap();
        cache.end_read(after, Some(cached_value(7, "after")));
        assert_eq!(value(&mut cache, "k"), Some("after".into()));
        assert!(cache.reading.is_empty());
    }

    #[test]
    fn write_with_unknown_outcome_releases_key() {
        let mut cache = new_cache();
        let key = Bytes::from("k");
        let now = Instant::now();
        acquire(&mut cache, "k", 5);

        let write = cache.begin_write(&[], &[("a".into(), "\0".into())]);
        let releases = cache.abandon_write(write);
        assert_eq!(releases, [Release { key: key.clone(), revision: 5 }]);

        assert!(cache.begin_read(&key, now).is_none());
        assert_eq!(cache.revision(&key), 5, "writes must stay guarded until the release completes");

        cache.end_release(&releases[0]);
        assert_eq!(cache.revision(&key), 0);
        acquire(&mut cache, "k", 9);
        assert!(value(&mut cache, "k").is_some());
    }

    #[test]
    fn leased_keys_and_stale_sessions_are_not_cached() {
        let mut cache = new_cache();
        let key = Bytes::from("k");
        let now = Instant::now();

        let pending = cache.begin_read(&key, now).unwrap();
        let mut leased = cached_value(5, "v");
        leased.kv.as_mut().unwrap().lease = 7;
        cache.end_read(pending, Some(leased));
        assert_eq!((value(&mut cache, "k"), cache.revision(&key)), (None, 5));

        let pending = cache.begin_read(&key, now).unwrap();
        let write = cache.begin_write(std::slice::from_ref(&key), &[]);
        cache.clear();
        cache.end_read(pending, Some(cached_value(6, "v")));
        cache.end_write(write, Some((&key, cached_value(7, "v"))));
        assert_eq!((value(&mut cache, "k"), cache.revision(&key)), (None, 0));
    }

    #[test]
    fn least_recently_used_key_is_released() {
        let mut cache = new_cache();
        for (key, revision) in [("a", 1), ("b", 2), ("c", 3)] {
            assert_eq!(acquire(&mut cache, key, revision), []);
        }

        assert!(value(&mut cache, "a").is_some());
        let releases = acquire(&mut cache, "d", 4);
        assert_eq!(releases, [Release { key: "b".into(), revision: 2 }]);
        cache.end_release(&releases[0]);

        // A value larger than the whole cache is evicted immediately.
        let pending = cache.begin_read(&"e".into(), Instant::now()).unwrap();
        let mut large = cached_value(5, "");
        large.kv.as_mut().unwrap().value = vec![0; 2000].into();
        assert_eq!(cache.end_read(pending, Some(large)).len(), 4);
        assert_eq!(cache.lru.len(), 0);
    }

    #[test]
    fn tracks_size_in_bytes() {
        let mut cache = new_cache();
        acquire(&mut cache, "a", 1);
        acquire(&mut cache, "b", 2);

        let write = cache.begin_write(&["a".into()], &[]);
        cache.end_write(write, Some((&"a".into(), cached_value(3, "longer"))));
        cache.invalidate(&"b".into(), 9, false, Instant::now());
        assert_eq!(cache.bytes, 1 + 1 + 6);

        cache.invalidate(&"a".into(), 9, false, Instant::now());
        assert_eq!((cache.bytes, cache.entries.len(), cache.lru.len()), (0, 0, 0));
    }

    #[test]
    fn write_that_exceeds_the_size_limit_releases_keys() {
        let mut cache = new_cache();
        acquire(&mut cache, "k", 1);
        let mut large = cached_value(2, "");
        large.kv.as_mut().unwrap().value = vec![0; 2000].into();

        let write = cache.begin_write(&["k".into()], &[]);
        let releases = cache.end_write(write, Some((&"k".into(), large)));
        assert_eq!(releases, [Release { key: "k".into(), revision: 1 }]);
        assert!(cache.bytes <= cache.limits.bytes);
    }
}
