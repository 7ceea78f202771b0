//! The page cache: two generations. What was used since the last turn lives in the young one; when that is full it
//! becomes the old one, and that retires. Retired pages are freed as new ones come: thousands at once would hold a caller up for
//! milliseconds. Cheap, scan-tolerant enough, and never above its budget.
//!
//! Reads of single keys all over a database that is larger than the cache would turn it all the time, for pages that nobody comes
//! back to. So a cache that has turned takes only some of their leaves ([`Cache::offer`]): what is in demand comes again, and gets
//! in; the rest is read into memory that the processor has just used.

use crate::page::Page;
use fnv::FnvBuildHasher;
use std::collections::hash_map::IntoValues;
use std::sync::Arc;

#[expect(clippy::disallowed_types, reason = "no random seed, and nobody walks it: the order does not matter")]
type Pages = std::collections::HashMap<u64, Arc<Page>, FnvBuildHasher>;

/// Of so many leaves that are offered to a full cache it takes one.
const OFFERED: u64 = 8;

/// Pages by id, bounded by bytes.
#[derive(Debug)]
pub(crate) struct Cache {
    budget: usize,
    young: Pages,
    old: Pages,
    young_bytes: usize,
    retired: IntoValues<u64, Arc<Page>>,
    /// The last leaf that was not taken: the next key may be its neighbour.
    passing: Option<Arc<Page>>,
    offers: u64,
}

impl Cache {
    pub fn new(budget: usize) -> Cache {
        let (young, old, retired) = (Pages::default(), Pages::default(), Pages::default().into_values());
        Cache { budget, young, old, young_bytes: 0, retired, passing: None, offers: 0 }
    }

    pub fn find(&mut self, id: u64) -> Option<Arc<Page>> {
        if let Some(page) = self.young.get(&id).or(self.passing.as_ref().filter(|page| page.id == id)) {
            return Some(page.clone());
        }
        let page = self.old.remove(&id)?;
        self.insert(page.clone());
        Some(page)
    }

    pub fn insert(&mut self, page: Arc<Page>) {
        let mut freed = 0;
        while freed < page.len()
            && let Some(retired) = self.retired.next()
        {
            freed += retired.len();
        }
        self.young_bytes += page.len();
        if let Some(before) = self.young.insert(page.id, page) {
            self.young_bytes -= before.len();
        }
        if self.young_bytes > self.budget / 2 {
            self.young_bytes = 0;
            self.retired = std::mem::replace(&mut self.old, std::mem::take(&mut self.young)).into_values();
        }
    }

    /// As [`Cache::insert`], of a page that may not be asked for again. Large ones are taken: their reader may give up and leave
    /// them to another.
    pub fn offer(&mut self, page: Arc<Page>) {
        self.offers += 1;
        if self.old.is_empty() || !page.is_leaf() || page.overflow > 0 || self.offers.is_multiple_of(OFFERED) {
            return self.insert(page);
        }
        self.passing = Some(page);
    }

    /// The page's bytes are about to change.
    pub fn forget(&mut self, id: u64) {
        self.passing.take_if(|page| page.id == id);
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

    /// As a read of one key; whether the file was needed.
    fn misses(cache: &mut Cache, id: u64) -> bool {
        let missed = cache.find(id).is_none();
        if missed {
            let mut bytes = vec![0; SIZE];
            put_header(&mut bytes, id, LEAF, 0, 0);
            cache.offer(Arc::new(Page::parse(id, bytes.into()).unwrap()));
        }
        missed
    }

    fn count_misses(cache: &mut Cache, ids: std::ops::Range<u64>) -> usize {
        ids.filter(|id| misses(cache, *id)).count()
    }

    #[test]
    fn what_fits_is_read_once() {
        let mut cache = Cache::new(200 * SIZE);
        assert_eq!([0..100, 0..100].map(|ids| count_misses(&mut cache, ids)), [100, 0]);
    }

    #[test]
    fn pages_are_freed_one_by_one_and_the_budget_holds() {
        let (mut cache, mut before) = (Cache::new(200 * SIZE), 0);
        for id in 0..5000 {
            misses(&mut cache, id);
            let held = cache.young.len() + cache.old.len() + cache.retired.len();
            assert!((before..=202).contains(&held), "{held} pages after {before}");
            before = held;
        }
        assert_eq!(before, 202);
    }

    #[test]
    fn pages_in_demand_get_into_a_full_cache_and_passers_by_do_not_drive_them_out() {
        let mut cache = Cache::new(200 * SIZE);
        count_misses(&mut cache, 1000..2000);
        let rounds = (0..100).position(|_| count_misses(&mut cache, 0..48) == 0);
        // An eighth of those that are left gets in each round: 8 × (1 + 1/2 + … + 1/48) is 36.
        assert!(rounds.is_some_and(|rounds| rounds <= 40), "{rounds:?}");
        count_misses(&mut cache, 2000..2400);
        assert!(count_misses(&mut cache, 0..48) <= 1, "twice the cache has passed by; one of them was only passing");
    }

    #[test]
    fn a_leaf_that_is_not_taken_serves_its_neighbours_until_it_changes() {
        let mut cache = Cache::new(200 * SIZE);
        count_misses(&mut cache, 1000..2000);
        for id in 0..2 * OFFERED {
            assert_eq!([misses(&mut cache, id), misses(&mut cache, id)], [true, false]);
            cache.forget(id);
            assert!(cache.find(id).is_none(), "page {id} has other bytes by now");
        }
    }
}
