//! A cache of range responses for serializable reads (etcd `proxy/grpcproxy/cache`).
//!
//! The cache never returns data older than a write made through this proxy. It may miss writes that
//! bypass the proxy, which serializable reads permit. It differs from Go etcd's cache in four
//! ways:
//! * Authenticated reads are not cached. Go etcd serves them to any caller, regardless of
//!   permissions.
//! * A response is not cached if it raced with a write to its keys or came from a member that has
//!   not applied an earlier write. Go etcd caches it indefinitely.
//! * A response is not cached if the end of a lease could change it, because the proxy does not see
//!   leases expire.
//! * The total size is bounded, as well as the number of entries.

use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

/// Maximum number of cached responses (etcd `cache.DefaultMaxEntries`).
const ENTRIES_MAX: usize = 2048;
/// Maximum total size of the cache in bytes. Least recently used entries are evicted first.
const BYTES_MAX: usize = 64 << 20;
/// Maximum size of one request and its response, in bytes.
const ENTRY_BYTES_MAX: usize = BYTES_MAX / 8;
/// Maximum number of recent writes remembered to detect whether a read raced with a write to its
/// keys. If more writes than this happen during a read, its response is not cached.
const WRITES_MAX: usize = 4096;
/// Maximum size in bytes of the keys of a remembered write. A larger write is assumed to have raced
/// with every read in flight.
const WRITE_BYTES_MAX: usize = 4 << 10;
/// Maximum number of ranges that one write invalidates, because each visits the cached ranges.
const RANGES_MAX: usize = 8;

/// An LRU cache of range responses.
pub struct Cache {
    state: Mutex<State>,
}

api::debug_without_secrets!(Cache {});

#[derive(Debug, Default)]
struct State {
    entries: HashMap<Key, Entry>,
    /// Cache keys by the logical time of their last use. The first entry is the least recently used
    /// and is evicted next.
    lru: BTreeMap<u64, Key>,
    /// The entries that a write can invalidate, each with the first key that it has read. Those of
    /// a single key are found by that key, and only the others are compared with every write.
    points: BTreeSet<(Bytes, Key)>,
    ranges: BTreeSet<(Bytes, Key)>,
    clock: u64,
    bytes: usize,
    compacted: i64,
    /// Highest revision written through this proxy.
    last_write_revision: i64,
    /// Number of invalidations so far, used as a sequence number to order writes and in-flight
    /// reads.
    writes: u64,
    /// Number of reads awaiting a response from the cluster, keyed by the write sequence number
    /// (`writes`) at their start. The lowest key determines which `recent_writes` are still needed.
    inflight_reads: BTreeMap<u64, usize>,
    /// Sequence number, key and range end of each write made while a read was in flight. A response
    /// is not cached if such a write overlaps its range.
    recent_writes: VecDeque<(u64, Bytes, Bytes)>,
    /// Sequence number of the last write evicted from a full `recent_writes`. A read that started
    /// before this write can no longer be checked for conflicts, so its response is not cached.
    last_dropped_write: u64,
}

type Key = Arc<Vec<u8>>;

#[derive(Debug)]
struct Entry {
    range: (Bytes, Bytes),
    /// An encoded `RangeResponse`.
    response: Bytes,
    bytes: usize,
    last_used: u64,
}

/// An in-flight read. Its response may be cached if no key in its range is written in the meantime.
#[derive(Debug)]
pub struct InflightRead<'a> {
    cache: &'a Cache,
    writes_at_start: u64,
}

impl Default for Cache {
    fn default() -> Cache {
        Cache { state: Mutex::new(State { compacted: -1, ..State::default() }) }
    }
}

fn key(request: &pb::RangeRequest) -> Key {
    Arc::new(pb::RangeRequest { serializable: true, ..request.clone() }.encode_to_vec())
}

/// The fields of a `RangeResponse` that decide whether it may be cached.
#[derive(prost::Message)]
struct Summary {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<PairSummary>,
    #[prost(int64, tag = "4")]
    count: i64,
}

#[derive(prost::Message)]
struct PairSummary {
    #[prost(int64, tag = "6")]
    lease: i64,
}

/// Returns whether a key in the range has a lease, or the response does not show whether one has.
fn may_depend_on_lease(request: &pb::RangeRequest, response: &Summary) -> bool {
    // Go etcd serves `keys_only` from its index, which holds no leases.
    let shown = if request.keys_only { 0 } else { response.kvs.len() };
    response.count > shown as i64 || response.kvs.iter().any(|kv| kv.lease != 0)
}

impl Cache {
    /// Returns the cached, encoded response for `request`, if any.
    ///
    /// # Errors
    /// Fails if the requested revision has been compacted.
    pub fn get(&self, request: &pb::RangeRequest) -> Result<Option<Bytes>, api::Error> {
        let mut state = self.state.lock();
        if request.revision > 0 && request.revision < state.compacted {
            return Err(api::Error::Compacted);
        }
        Ok(state.touch(&key(request)))
    }

    /// Registers a read that is about to be sent to the cluster. The cache tracks writes while the
    /// returned guard lives, so that it does not store a response that they made stale.
    pub fn begin_read(&self) -> InflightRead<'_> {
        let mut state = self.state.lock();
        let writes_at_start = state.writes;
        *state.inflight_reads.entry(writes_at_start).or_default() += 1;
        InflightRead { cache: self, writes_at_start }
    }

    /// Invalidates cached responses that overlap a range. Called both before a write is sent and
    /// after it completes.
    pub fn invalidate(&self, key: &Bytes, end: &Bytes) {
        let mut state = self.state.lock();

        for stale_key in state.overlapping(key, end) {
            state.remove(&stale_key);
        }

        // Only the reads that are in flight need to know about this write.
        state.writes += 1;
        if state.inflight_reads.is_empty() {
            return;
        }

        if key.len() + end.len() > WRITE_BYTES_MAX {
            state.recent_writes.clear();
            state.last_dropped_write = state.writes;
            return;
        }

        let write = (state.writes, key.clone(), end.clone());
        state.recent_writes.push_back(write);
        if state.recent_writes.len() > WRITES_MAX {
            let dropped = state.recent_writes.pop_front();
            state.last_dropped_write = dropped.map_or(0, |(sequence, ..)| sequence);
        }
    }

    /// Records the revision of a completed write. Later responses from members behind this revision
    /// are returned but not cached.
    pub fn record_write(&self, revision: i64) {
        let mut state = self.state.lock();
        state.last_write_revision = state.last_write_revision.max(revision);
    }

    /// Returns the highest revision written through this proxy.
    pub fn last_write_revision(&self) -> i64 {
        self.state.lock().last_write_revision
    }

    /// Records that the cluster was compacted at `revision`.
    pub fn compact(&self, revision: i64) {
        let mut state = self.state.lock();
        state.compacted = state.compacted.max(revision);
    }

    /// Removes all cached responses.
    pub fn clear(&self) {
        let mut state = self.state.lock();
        while let Some((_, oldest)) = state.lru.pop_first() {
            state.remove(&oldest);
        }
    }

    /// Returns the number of cached responses.
    pub fn len(&self) -> usize {
        self.state.lock().entries.len()
    }
}

impl InflightRead<'_> {
    /// Caches the encoded `response`, unless it is too large or a write may have made it stale.
    pub fn store(&self, request: &pb::RangeRequest, response: &Bytes) {
        let key = key(request);
        let fits = key.len() + response.len() <= ENTRY_BYTES_MAX;
        let summary = if fits { Summary::decode(&response[..]).ok() } else { None };

        let mut state = self.cache.state.lock();
        let Some(summary) = summary else { return state.remove(&key) };

        let range = (request.key.clone(), request.range_end.clone());
        let is_fixed = request.revision > 0;
        if is_fixed && request.revision <= state.compacted {
            return;
        }

        // Writes cannot change the result of a read at a fixed revision.
        if !is_fixed {
            if may_depend_on_lease(request, &summary) {
                // An earlier response may date from before the lease was attached.
                state.remove(&key);
                return;
            }

            let is_from_lagging_member = summary
                .header
                .as_ref()
                .is_some_and(|header| header.revision < state.last_write_revision);
            let has_untracked_writes = state.last_dropped_write > self.writes_at_start;
            if is_from_lagging_member || has_untracked_writes {
                return;
            }

            let has_conflict = state.recent_writes.iter().any(|(sequence, key, end)| {
                *sequence > self.writes_at_start && overlap(&range, (key, end))
            });
            if has_conflict {
                return;
            }
        }

        state.insert(key, range, is_fixed, response);
    }
}

impl Drop for InflightRead<'_> {
    fn drop(&mut self) {
        let mut state = self.cache.state.lock();
        if let Some(count) = state.inflight_reads.get_mut(&self.writes_at_start) {
            *count -= 1;
            if *count == 0 {
                state.inflight_reads.remove(&self.writes_at_start);
            }
        }

        // Writes that precede the oldest in-flight read no longer need to be tracked.
        match state.inflight_reads.first_key_value().map(|(writes_at_start, _)| *writes_at_start) {
            Some(oldest) => state.recent_writes.retain(|(sequence, ..)| *sequence > oldest),
            None => state.recent_writes.clear(),
        }
    }
}

impl State {
    /// Returns the entries that a write to the range from `key` to `end` invalidates.
    fn overlapping(&self, key: &Bytes, end: &Bytes) -> Vec<Key> {
        let begins_in_time = |(first, _): &&(Bytes, Key)| begins_before_end(first, key, end);

        let points = self.points.range((key.clone(), Key::default())..).take_while(begins_in_time);
        let ranges = self.ranges.iter().take_while(begins_in_time);
        let ranges = ranges.filter(|(_, entry)| overlap(&self.entries[entry].range, (key, end)));
        points.chain(ranges).map(|(_, entry)| entry.clone()).collect()
    }

    /// Returns the set to which an entry with this range end belongs.
    fn index_for(&mut self, end: &Bytes) -> &mut BTreeSet<(Bytes, Key)> {
        if end.is_empty() { &mut self.points } else { &mut self.ranges }
    }

    fn touch(&mut self, key: &Key) -> Option<Bytes> {
        let entry = self.entries.get_mut(key)?;
        let response = entry.response.clone();

        self.clock += 1;
        let previously_used = std::mem::replace(&mut entry.last_used, self.clock);
        if let Some(key) = self.lru.remove(&previously_used) {
            self.lru.insert(self.clock, key);
        }
        Some(response)
    }

    fn insert(
        &mut self,
        key: Key,
        range: (Bytes, Bytes),
        has_fixed_revision: bool,
        response: &Bytes,
    ) {
        let bytes = response.len() + key.len();
        self.remove(&key);

        self.clock += 1;
        self.bytes += bytes;
        self.lru.insert(self.clock, key.clone());
        if !has_fixed_revision {
            let (first, end) = &range;
            self.index_for(end).insert((first.clone(), key.clone()));
        }
        let entry = Entry { range, response: response.clone(), bytes, last_used: self.clock };
        self.entries.insert(key, entry);

        while self.entries.len() > ENTRIES_MAX || self.bytes > BYTES_MAX {
            let Some((_, oldest)) = self.lru.pop_first() else { return };
            self.remove(&oldest);
        }
    }

    fn remove(&mut self, key: &Key) {
        if let Some(entry) = self.entries.remove(key) {
            self.bytes -= entry.bytes;
            self.lru.remove(&entry.last_used);

            let (first, end) = entry.range;
            self.index_for(&end).remove(&(first, key.clone()));
        }
    }
}

/// Returns at most [`RANGES_MAX`] ranges that include all keys of `ranges`.
pub fn covering_ranges(ranges: Vec<(Bytes, Bytes)>) -> Vec<(Bytes, Bytes)> {
    if ranges.len() <= RANGES_MAX {
        return ranges;
    }

    let first = ranges.iter().map(|(key, _)| key).min().cloned().unwrap_or_default();
    if ranges.iter().any(|(_, end)| end[..] == [0]) {
        return vec![(first, Bytes::from_static(&[0]))];
    }

    let last = ranges.iter().flat_map(|(key, end)| [key, end]).max().unwrap_or(&first);
    let mut end = last.to_vec();
    end.push(0);
    vec![(first, end.into())]
}

/// Returns whether two `(key, range_end)` ranges overlap.
fn overlap(a: &(Bytes, Bytes), b: (&Bytes, &Bytes)) -> bool {
    let (a_key, a_end) = a;
    let (b_key, b_end) = b;
    begins_before_end(a_key, b_key, b_end) && begins_before_end(b_key, a_key, a_end)
}

/// Returns whether `begin` lies before the end of the range given by `key` and `end`.
fn begins_before_end(begin: &Bytes, key: &Bytes, end: &Bytes) -> bool {
    match &end[..] {
        [] => begin <= key,
        [0] => true,
        end => &begin[..] < end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(key: &'static str, end: &'static str, revision: i64) -> pb::RangeRequest {
        pb::RangeRequest { key: key.into(), range_end: end.into(), revision, ..Default::default() }
    }

    fn message(count: i64) -> pb::RangeResponse {
        let kvs = vec![Default::default(); count as usize];
        pb::RangeResponse { count, kvs, ..Default::default() }
    }

    fn response(count: i64) -> Bytes {
        message(count).encode_to_vec().into()
    }

    fn cached(cache: &Cache, request: &pb::RangeRequest) -> Option<i64> {
        cache.get(request).unwrap().map(|bytes| pb::RangeResponse::decode(bytes).unwrap().count)
    }

    #[test]
    fn leased_or_oversized_response_removes_the_earlier_one() {
        let cache = Cache::default();
        for (lease, value_bytes) in [(7, 1), (0, ENTRY_BYTES_MAX)] {
            cache.begin_read().store(&request("a", "", 0), &response(1));
            assert_eq!(cached(&cache, &request("a", "", 0)), Some(1));

            let mut later = message(1);
            later.kvs[0].lease = lease;
            later.kvs[0].value = vec![0; value_bytes].into();
            cache.begin_read().store(&request("a", "", 0), &later.encode_to_vec().into());
            assert_eq!(cached(&cache, &request("a", "", 0)), None);
        }
    }

    #[test]
    fn writes_invalidate_overlapping_entries() {
        let cache = Cache::default();
        for (n, (key, end)) in
            [("a", ""), ("a", "c"), ("c", ""), ("a", "\0"), ("c", "d")].into_iter().enumerate()
        {
            cache.begin_read().store(&request(key, end, 0), &response(n as i64));
        }
        cache.begin_read().store(&request("b", "", 5), &response(9));

        cache.invalidate(&"b".into(), &Bytes::new());
        assert_eq!(cached(&cache, &request("a", "", 0)), Some(0));
        assert_eq!(cached(&cache, &request("a", "c", 0)), None);
        assert_eq!(cached(&cache, &request("c", "", 0)), Some(2));
        assert_eq!(cached(&cache, &request("a", "\0", 0)), None);
        assert_eq!(cached(&cache, &request("b", "", 5)), Some(9));

        cache.invalidate(&"b".into(), &"\0".into());
        assert_eq!(cached(&cache, &request("c", "d", 0)), None);
        assert_eq!(cache.len(), 2);
    }

    #[test]
    fn many_ranges_are_covered_by_one() {
        let range = |key: &'static str, end: &'static str| (Bytes::from(key), Bytes::from(end));
        for (extra, expected) in [
            (range("a", ""), range("a", "m\0")),
            (range("n", "x"), range("m", "x\0")),
            (range("b", "\0"), range("b", "\0")),
        ] {
            let mut ranges = vec![range("m", ""); RANGES_MAX];
            ranges.push(extra);
            assert_eq!(covering_ranges(ranges), [expected]);
        }
    }

    #[test]
    fn response_racing_with_write_is_not_cached() {
        let cache = Cache::default();

        let read = cache.begin_read();
        cache.invalidate(&"a".into(), &Bytes::new());
        read.store(&request("a", "", 0), &response(1));
        read.store(&request("b", "", 0), &response(2));
        assert_eq!(cached(&cache, &request("a", "", 0)), None);
        assert_eq!(cached(&cache, &request("b", "", 0)), Some(2));

        drop(read);
        cache.begin_read().store(&request("a", "", 0), &response(3));
        assert_eq!(cached(&cache, &request("a", "", 0)), Some(3));
        assert!(cache.state.lock().recent_writes.is_empty());

        let slow = cache.begin_read();
        for n in 0..=WRITES_MAX {
            cache.invalidate(&format!("k{n}").into(), &Bytes::new());
        }
        slow.store(&request("k0", "", 0), &response(4));
        assert_eq!(cached(&cache, &request("k0", "", 0)), None);
    }

    #[test]
    fn large_key_of_a_racing_write_is_not_kept() {
        let cache = Cache::default();
        let read = cache.begin_read();

        cache.invalidate(&"a".repeat(WRITE_BYTES_MAX + 1).into(), &Bytes::new());
        assert!(cache.state.lock().recent_writes.is_empty());

        read.store(&request("a", "b", 0), &response(1));
        assert_eq!(cached(&cache, &request("a", "b", 0)), None);
    }

    #[test]
    fn response_from_lagging_member_is_not_cached() {
        let cache = Cache::default();
        let at = |revision| {
            let header = Some(pb::ResponseHeader { revision, ..Default::default() });
            Bytes::from(pb::RangeResponse { header, ..message(revision) }.encode_to_vec())
        };

        cache.record_write(10);
        cache.begin_read().store(&request("a", "", 0), &at(9));
        cache.begin_read().store(&request("a", "", -1), &at(9));
        assert_eq!(
            (cached(&cache, &request("a", "", 0)), cached(&cache, &request("a", "", -1))),
            (None, None)
        );

        cache.begin_read().store(&request("a", "", 0), &at(10));
        cache.begin_read().store(&request("a", "", 5), &at(9));
        assert_eq!(
            (cached(&cache, &request("a", "", 0)), cached(&cache, &request("a", "", 5))),
            (Some(10), Some(9))
        );
    }

    #[test]
    fn rejects_compacted_revisions_and_evicts_lru() {
        let cache = Cache::default();

        cache.begin_read().store(&request("old", "", 3), &response(1));
        cache.compact(4);
        assert_eq!(cache.get(&request("old", "", 3)), Err(api::Error::Compacted));

        cache.begin_read().store(&request("first", "", 0), &response(1));
        cache.begin_read().store(&request("second", "", 0), &response(2));
        assert_eq!(cached(&cache, &request("first", "", 0)), Some(1));

        for n in 0..ENTRIES_MAX - 1 {
            let other = pb::RangeRequest { key: format!("k{n}").into(), ..Default::default() };
            cache.begin_read().store(&other, &response(0));
        }

        assert_eq!(cache.len(), ENTRIES_MAX);
        assert_eq!(cached(&cache, &request("first", "", 0)), Some(1));
        assert_eq!(cached(&cache, &request("second", "", 0)), None);
    }
}
