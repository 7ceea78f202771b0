//! A page cache with two generations and a byte budget.
//!
//! Recently used pages are in the young generation. When that fills up, it becomes the old
//! generation, and the previous old generation is retired. Retired pages are freed gradually on
//! insertion, because freeing thousands at once would stall the caller for milliseconds. The scheme
//! is cheap and reasonably scan-resistant.
//!
//! Random point reads on a database larger than the cache would rotate the generations constantly
//! for pages that are never reused. After the first rotation, [`Cache::offer`] therefore admits
//! only a sample of their leaf pages. Hot pages are offered repeatedly and are eventually admitted.
//! The others are read into recently freed memory that is still in the CPU cache.
//!
//! A list adds its leaf pages only to a nearly empty cache, so that a small database is read from
//! the file once.

use crate::page::Page;
use crate::sync::{Mutex, MutexGuard};
use fnv::FnvBuildHasher;
use std::collections::hash_map::IntoValues;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

#[expect(
    clippy::disallowed_types,
    reason = "the hasher has no random seed, and iteration order does not matter"
)]
type Pages = std::collections::HashMap<u64, Arc<Page>, FnvBuildHasher>;

/// Once the cache has filled up, `Cache::offer` caches only one in this many leaf pages, so that
/// random reads do not evict hot pages.
const ADMISSION_INTERVAL: u64 = 8;

/// Minimum budget of a shard, in bytes. Each of its generations then holds a page with two values
/// of the default maximum size.
const SHARD_BYTES_MIN: usize = 6 << 20;

/// A page cache that is split by page ID, so that threads rarely wait for each other.
#[derive(Debug)]
pub(crate) struct ShardedCache {
    shards: Box<[Mutex<Cache>]>,
    /// Size of the whole cache in bytes.
    budget: AtomicUsize,
    /// Holds the larger pages. A cache can exceed its budget by a page in each generation, and that
    /// excess must not be multiplied by the number of shards.
    oversized: Mutex<Cache>,
    /// Whether `oversized` has ever been used. Until then, no thread needs its lock.
    has_oversized: AtomicBool,
}

impl ShardedCache {
    pub fn new(budget: usize) -> ShardedCache {
        let count = (budget / SHARD_BYTES_MIN).max(1);
        let shard_budget = budget / count;

        ShardedCache {
            shards: (0..count).map(|_| Mutex::new(Cache::new(shard_budget))).collect(),
            budget: AtomicUsize::new(budget),
            oversized: Mutex::new(Cache::new(budget / 4)),
            has_oversized: AtomicBool::new(false),
        }
    }

    pub fn find(&self, id: u64) -> Option<Arc<Page>> {
        let page = self.shard(id).find(id);
        page.or_else(|| self.oversized_if_used()?.find(id))
    }

    pub fn insert(&self, page: Arc<Page>) {
        self.destination(&page).insert(page);
    }

    /// See [`Cache::offer`].
    pub fn offer(&self, page: Arc<Page>) {
        self.destination(&page).offer(page);
    }

    /// See [`Cache::insert_if_unused`].
    pub fn insert_if_unused(&self, page: &Arc<Page>) {
        self.destination(page).insert_if_unused(page);
    }

    /// See [`Cache::invalidate`].
    pub fn invalidate(&self, id: u64) {
        self.shard(id).invalidate(id);
        if let Some(mut oversized) = self.oversized_if_used() {
            oversized.invalidate(id);
        }
    }

    pub fn clear(&self) {
        let budget = self.budget.load(Ordering::Relaxed);
        let shards = self.shards.iter().map(|shard| (shard, budget / self.shards.len()));

        for (shard, budget) in shards.chain([(&self.oversized, budget / 4)]) {
            let mut cache = lock(shard);
            let _freed_without_the_lock = std::mem::replace(&mut *cache, Cache::new(budget));
            drop(cache);
        }
    }

    /// Empties the cache and gives it a new budget, unless it has that budget already.
    pub fn resize(&self, budget: usize) {
        if self.budget.load(Ordering::Relaxed) != budget {
            self.budget.store(budget, Ordering::Relaxed);
            self.clear();
        }
    }

    fn shard(&self, id: u64) -> MutexGuard<'_, Cache> {
        // Mix the bits (Fibonacci hashing), because pages of equal size have evenly spaced IDs.
        let hash = id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let index = (hash * self.shards.len() as u64) >> 32;
        lock(&self.shards[index as usize])
    }

    fn destination(&self, page: &Page) -> MutexGuard<'_, Cache> {
        let count = self.shards.len();
        if count == 1 || page.len() <= self.budget.load(Ordering::Relaxed) / count / 2 {
            return self.shard(page.id);
        }

        self.has_oversized.store(true, Ordering::SeqCst);
        lock(&self.oversized)
    }

    fn oversized_if_used(&self) -> Option<MutexGuard<'_, Cache>> {
        self.has_oversized.load(Ordering::SeqCst).then(|| lock(&self.oversized))
    }
}

fn lock(cache: &Mutex<Cache>) -> MutexGuard<'_, Cache> {
    cache.lock().expect("page cache mutex poisoned")
}

/// A cache of pages by page ID, limited by total size in bytes.
#[derive(Debug)]
struct Cache {
    budget: usize,
    young: Pages,
    old: Pages,
    young_bytes: usize,
    retired: IntoValues<u64, Arc<Page>>,
    /// The most recent leaf page that `Cache::offer` declined to cache. It is kept because the next
    /// read may be for an adjacent key.
    last_rejected: Option<Arc<Page>>,
    offers: u64,
}

impl Cache {
    pub fn new(budget: usize) -> Cache {
        Cache {
            budget,
            young: Pages::default(),
            old: Pages::default(),
            young_bytes: 0,
            retired: Pages::default().into_values(),
            last_rejected: None,
            offers: 0,
        }
    }

    pub fn find(&mut self, id: u64) -> Option<Arc<Page>> {
        let rejected = self.last_rejected.as_ref().filter(|page| page.id == id);
        if let Some(page) = self.young.get(&id).or(rejected) {
            return Some(page.clone());
        }

        // A hit in the old generation promotes the page to the young one.
        let page = self.old.remove(&id)?;
        self.insert(page.clone());
        Some(page)
    }

    pub fn insert(&mut self, page: Arc<Page>) {
        // Free about as many retired bytes as this page adds.
        let mut freed = 0;
        while freed < page.len()
            && let Some(retired) = self.retired.next()
        {
            freed += retired.len();
        }

        self.young_bytes += page.len();
        if let Some(replaced) = self.young.insert(page.id, page) {
            self.young_bytes -= replaced.len();
        }

        if self.young_bytes > self.budget / 2 {
            self.young_bytes = 0;
            let young = std::mem::take(&mut self.young);
            let old = std::mem::replace(&mut self.old, young);
            self.retired = old.into_values();
        }
    }

    /// Like [`Cache::insert`], but may reject a leaf page that is unlikely to be read again. Pages
    /// with overflow are always admitted, because the reader may abandon a large read and retry it
    /// on another thread.
    pub fn offer(&mut self, page: Arc<Page>) {
        self.offers += 1;

        let is_admitted = self.old.is_empty()
            || !page.is_leaf()
            || page.overflow > 0
            || self.offers.is_multiple_of(ADMISSION_INTERVAL);
        if is_admitted {
            self.insert(page);
        } else {
            self.last_rejected = Some(page);
        }
    }

    /// Like [`Cache::insert`], but only while less than a quarter of the cache is used. The page
    /// displaces no other, and point reads still have space before the first rotation.
    pub fn insert_if_unused(&mut self, page: &Arc<Page>) {
        if self.old.is_empty() && self.young_bytes + page.len() <= self.budget / 4 {
            self.insert(page.clone());
        }
    }

    /// Removes a page from the cache, because its contents are about to change.
    pub fn invalidate(&mut self, id: u64) {
        self.last_rejected.take_if(|page| page.id == id);

        if let Some(page) = self.young.remove(&id) {
            self.young_bytes -= page.len();
        }
        self.old.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::{LEAF, put_header};

    const SIZE: usize = 512;

    fn leaf(id: u64, size: usize) -> Arc<Page> {
        let mut bytes = vec![0; size];
        put_header(&mut bytes, id, LEAF, 0, 0);
        Arc::new(Page::parse(id, bytes.into()).unwrap())
    }

    /// Simulates a point read of page `id` and returns whether it missed the cache.
    fn misses(cache: &mut Cache, id: u64) -> bool {
        let missed = cache.find(id).is_none();
        if missed {
            cache.offer(leaf(id, SIZE));
        }
        missed
    }

    fn count_misses(cache: &mut Cache, ids: std::ops::Range<u64>) -> usize {
        ids.filter(|id| misses(cache, *id)).count()
    }

    #[test]
    fn evenly_spaced_pages_use_all_shards() {
        for stride in [1, 3, 16, 256] {
            let cache = ShardedCache::new(16 * SHARD_BYTES_MIN);
            for n in 0..1600 {
                cache.insert(leaf(n * stride, SIZE));
            }

            let pages: Vec<_> = cache.shards.iter().map(|shard| lock(shard).young.len()).collect();
            assert!(pages.iter().all(|count| (80..120).contains(count)), "{stride}: {pages:?}");
        }
    }

    #[test]
    fn page_of_any_size_is_served_until_invalidated() {
        let cache = ShardedCache::new(16 * SHARD_BYTES_MIN);
        for size in [SIZE, SHARD_BYTES_MIN, SIZE] {
            cache.insert(leaf(7, size));
            assert_eq!(cache.find(7).unwrap().len(), size);

            cache.invalidate(7);
            assert!(cache.find(7).is_none());
        }
    }

    #[test]
    fn oversized_pages_do_not_accumulate_in_every_shard() {
        let cache = ShardedCache::new(16 * SHARD_BYTES_MIN);
        let mut inserted = Vec::new();
        for id in 0..40 {
            let page = leaf(id, 20 << 20);
            inserted.push(Arc::downgrade(&page));
            cache.insert(page);
        }

        assert_eq!(inserted.iter().filter(|page| page.strong_count() > 0).count(), 2);
    }

    #[test]
    fn working_set_within_budget_misses_once() {
        let mut cache = Cache::new(200 * SIZE);
        assert_eq!([0..100, 0..100].map(|ids| count_misses(&mut cache, ids)), [100, 0]);
    }

    #[test]
    fn pages_are_freed_incrementally_within_budget() {
        let mut cache = Cache::new(200 * SIZE);
        let mut before = 0;

        for id in 0..5000 {
            misses(&mut cache, id);
            let held = cache.young.len() + cache.old.len() + cache.retired.len();
            assert!((before..=202).contains(&held), "the cache went from {before} to {held} pages");
            before = held;
        }

        assert_eq!(before, 202);
    }

    #[test]
    fn hot_pages_are_admitted_and_survive_cold_reads() {
        let mut cache = Cache::new(200 * SIZE);
        count_misses(&mut cache, 1000..2000);

        let rounds = (0..100).position(|_| count_misses(&mut cache, 0..48) == 0);
        // Each round admits 1/8 of the remaining pages, so about 8 × (1 + 1/2 + … + 1/48) = 36
        // rounds are expected.
        assert!(rounds.is_some_and(|rounds| rounds <= 40), "{rounds:?}");

        count_misses(&mut cache, 2000..2400);
        assert!(
            count_misses(&mut cache, 0..48) <= 1,
            "all but one hot page must survive cold reads of twice the cache size"
        );
    }

    #[test]
    fn scan_uses_free_space_and_displaces_nothing() {
        let mut cache = Cache::new(200 * SIZE);
        count_misses(&mut cache, 0..40);

        for id in 1000..2000 {
            cache.insert_if_unused(&leaf(id, SIZE));
        }
        assert_eq!([0..40, 1000..1010].map(|ids| count_misses(&mut cache, ids)), [0, 0]);
        assert!(cache.find(1010).is_none());
    }

    #[test]
    fn last_rejected_leaf_is_served_until_invalidated() {
        let mut cache = Cache::new(200 * SIZE);
        count_misses(&mut cache, 1000..2000);

        for id in 0..2 * ADMISSION_INTERVAL {
            assert_eq!([misses(&mut cache, id), misses(&mut cache, id)], [true, false]);
            cache.invalidate(id);
            assert!(cache.find(id).is_none(), "page {id} is still cached after invalidation");
        }
    }
}
