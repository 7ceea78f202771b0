//! Storage for the sorted keys of a tree node.

use super::{copy_with_space, reserve_in_steps, split_off};
use std::cmp::Ordering;
use std::fmt::Debug;
use std::sync::Arc;

/// Number of keys by which a node's capacity grows.
const GROWTH_STEP: usize = 8;
/// A node's key buffer grows by room for `GROWTH_STEP` keys as long as the inserted one. This caps
/// that length, in bytes, so that a huge key does not reserve too much.
const RESERVE_KEY_BYTES_MAX: usize = 512;
/// Length in bytes up to which a key is stored in its node's buffer. Adding a key copies that
/// buffer, which this limits to about 256 KiB.
const INLINE_KEY_BYTES_MAX: usize = 4 << 10;

/// A sorted sequence of unique keys.
pub trait Keys: Clone + Debug + Default {
    /// The borrowed key type used for lookups.
    type Key: ?Sized + Ord;

    fn len(&self) -> usize;
    fn get(&self, at: usize) -> &Self::Key;
    fn insert(&mut self, at: usize, key: &Self::Key);
    fn remove(&mut self, at: usize);

    /// Inserts `key` into `this`, which it first copies if a clone shares it.
    fn insert_shared(this: &mut Arc<Self>, at: usize, key: &Self::Key) {
        Arc::make_mut(this).insert(at, key);
    }

    fn clear(&mut self);
    fn split_off(&mut self, at: usize) -> Self;
    fn append(&mut self, greater: &Self);

    /// Prepares a search of keys that have not been read recently.
    fn preload(&self) {}

    /// Returns `Ok` with the index of the key, or `Err` with its insertion position.
    fn search(&self, key: &Self::Key) -> Result<usize, usize> {
        let mut from = 0;
        let mut to = self.len();
        while from < to {
            let middle = from.midpoint(to);
            match self.get(middle).cmp(key) {
                Ordering::Less => from = middle + 1,
                Ordering::Greater => to = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(from)
    }

    /// Returns the number of keys less than `key`.
    fn lower_bound(&self, key: &Self::Key) -> usize {
        self.search(key).unwrap_or_else(|at| at)
    }

    /// Returns the number of keys less than or equal to `key`.
    fn upper_bound(&self, key: &Self::Key) -> usize {
        self.search(key).map_or_else(|at| at, |at| at + 1)
    }
}

impl<T: Ord + Clone + Debug> Keys for Vec<T> {
    type Key = T;

    fn len(&self) -> usize {
        self.len()
    }

    fn get(&self, at: usize) -> &T {
        &self[at]
    }

    fn insert(&mut self, at: usize, key: &T) {
        reserve_in_steps(self, 1, GROWTH_STEP);
        self.insert(at, key.clone());
    }

    fn remove(&mut self, at: usize) {
        self.remove(at);
    }

    fn clear(&mut self) {
        self.clear();
    }

    fn split_off(&mut self, at: usize) -> Self {
        split_off(self, at)
    }

    fn append(&mut self, greater: &Self) {
        self.extend_from_slice(greater);
    }
}

/// Byte strings stored contiguously. Keys need no allocation or pointer of their own, and a search
/// touches few cache lines.
///
/// ```text
/// bytes: f o o f o o d g o      ends: 3 7 9
/// ```
///
/// A key of more than 4 KiB takes no space in `bytes`. It has its own allocation, which clones
/// share.
#[derive(Clone, Debug, Default)]
pub struct Strings {
    bytes: Vec<u8>,
    /// They fit in 32 bits, because a node has few keys and no long one is inline.
    ends: Vec<u32>,
    /// The long keys with their positions, in ascending order.
    long: Vec<(usize, Arc<[u8]>)>,
}

impl Strings {
    fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.end(before))
    }

    fn end(&self, at: usize) -> usize {
        self.ends[at] as usize
    }

    /// Returns the number of long keys before position `at`.
    fn long_before(&self, at: usize) -> usize {
        self.long.partition_point(|(position, _)| *position < at)
    }

    #[cold]
    fn get_long(&self, at: usize) -> Option<&[u8]> {
        let (position, key) = self.long[self.long_before(at)..].first()?;
        if *position == at { Some(key) } else { None }
    }
}

impl Keys for Strings {
    type Key = [u8];

    fn len(&self) -> usize {
        self.ends.len()
    }

    #[inline]
    fn get(&self, at: usize) -> &[u8] {
        // An empty slot stands for a long key if there is one, and otherwise for the empty key.
        let inline = &self.bytes[self.start(at)..self.end(at)];
        if inline.is_empty() { self.get_long(at).unwrap_or_default() } else { inline }
    }

    fn preload(&self) {
        bolt::preload(&self.ends);
        bolt::preload(&self.bytes);
    }

    fn insert_shared(this: &mut Arc<Self>, at: usize, key: &[u8]) {
        // A plain copy has no free space, so the insertion would copy it again.
        if Arc::get_mut(this).is_none() {
            let inline_bytes = if key.len() > INLINE_KEY_BYTES_MAX { 0 } else { key.len() };
            *this = Arc::new(Strings {
                bytes: copy_with_space(&this.bytes, inline_bytes),
                ends: copy_with_space(&this.ends, 1),
                long: this.long.clone(),
            });
        }
        Arc::make_mut(this).insert(at, key);
    }

    fn insert(&mut self, at: usize, mut key: &[u8]) {
        let long_at = self.long_before(at);
        for (position, _) in &mut self.long[long_at..] {
            *position += 1;
        }
        if key.len() > INLINE_KEY_BYTES_MAX {
            self.long.insert(long_at, (at, key.into()));
            key = &[];
        }

        let step = GROWTH_STEP * key.len().clamp(1, RESERVE_KEY_BYTES_MAX);
        reserve_in_steps(&mut self.bytes, key.len(), step);
        reserve_in_steps(&mut self.ends, 1, GROWTH_STEP);

        // Grow the buffer, shift the later keys to the right, and write the key into the gap.
        let start = self.start(at);
        let end = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.copy_within(start..end, start + key.len());
        self.bytes[start..start + key.len()].copy_from_slice(key);

        self.ends.insert(at, start as u32);
        for end in &mut self.ends[at..] {
            *end += key.len() as u32;
        }
    }

    fn remove(&mut self, at: usize) {
        let start = self.start(at);
        let end = self.ends.remove(at) as usize;
        self.bytes.drain(start..end);

        for later in &mut self.ends[at..] {
            *later -= (end - start) as u32;
        }

        self.long.retain(|(position, _)| *position != at);
        let long_at = self.long_before(at);
        for (position, _) in &mut self.long[long_at..] {
            *position -= 1;
        }
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        self.long.clear();
    }

    fn split_off(&mut self, at: usize) -> Self {
        let start = self.start(at);
        let mut ends = split_off(&mut self.ends, at);
        for end in &mut ends {
            *end -= start as u32;
        }

        let long_at = self.long_before(at);
        let mut long = split_off(&mut self.long, long_at);
        for (position, _) in &mut long {
            *position -= at;
        }

        let bytes = split_off(&mut self.bytes, start);
        Strings { bytes, ends, long }
    }

    fn append(&mut self, greater: &Self) {
        for (position, key) in &greater.long {
            self.long.push((self.ends.len() + position, key.clone()));
        }

        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(&greater.bytes);
        self.ends.extend(greater.ends.iter().map(|end| start + end));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_long_keys() {
        let mut strings = Strings::default();
        strings.insert(0, &[b'k'; INLINE_KEY_BYTES_MAX + 1]);

        let mut clone = strings.clone();
        clone.insert(0, b"a");
        assert!(std::ptr::eq(strings.get(0), clone.get(1)));
    }

    #[test]
    fn strings_match_vec_model() {
        let mut random = 88_172_645_463_325_252_u64;
        let mut draw = |n: usize| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            (random % n as u64) as usize
        };

        let mut strings = Strings::default();
        let mut list = Vec::<Vec<u8>>::new();

        for _ in 0..20_000 {
            let mut key: Vec<u8> = (0..draw(5)).map(|_| draw(3) as u8).collect();
            // These lengths are on both sides of the limit.
            if draw(4) == 0 {
                key.extend([9; INLINE_KEY_BYTES_MAX - 2]);
            }

            assert_eq!(strings.search(&key), list.binary_search(&key));
            assert_eq!(strings.lower_bound(&key), list.partition_point(|k| *k < key));
            assert_eq!(strings.upper_bound(&key), list.partition_point(|k| *k <= key));

            match list.binary_search(&key) {
                Ok(at) => {
                    strings.remove(at);
                    list.remove(at);
                }
                Err(at) => {
                    strings.insert(at, &key);
                    list.insert(at, key);
                }
            }

            if draw(10) == 0 {
                let at = draw(list.len() + 1);
                let right = strings.split_off(at);
                let rest = list.split_off(at);
                assert!((0..rest.len()).map(|i| right.get(i)).eq(rest.iter().map(Vec::as_slice)));
                strings.append(&right);
                list.extend(rest);
            }

            assert_eq!(strings.len(), list.len());
            assert!((0..list.len()).map(|i| strings.get(i)).eq(list.iter().map(Vec::as_slice)));
        }
    }
}
