//! Sums the stored bytes by key prefix, from the index alone.

use crate::key_history::KeyHistory;
use crate::tree::{Summary, Weighted as _};
use crate::{Applied, YieldHook, packed};
use api::pb::oxetcdpb::{PrefixSize, SizeResponse};
use api::usage::{NAME_MAX, ROWS_MAX, directory};
use bytes::Bytes;

/// Work that summing one prefix counts as, in equivalent bytes read.
const PREFIX_COST_BYTES: usize = 4 << 10;

/// What a set of keys stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredSize {
    /// Number of keys that currently exist.
    pub keys: u64,
    /// Size of the encoded key-value pairs of all revisions that are not compacted.
    pub bytes: u64,
    /// Number of keys that are deleted or have older revisions.
    pub keys_with_history: u64,
}

impl StoredSize {
    fn of(summary: Summary) -> StoredSize {
        StoredSize {
            keys: summary.weight.into(),
            bytes: summary.bytes,
            keys_with_history: summary.compactable.into(),
        }
    }
}

/// Returns the lowest key above all keys with `prefix`, if there is one.
fn key_after(prefix: &[u8]) -> Option<Bytes> {
    Some(api::recipes::prefix_end(prefix)).filter(|end| end[..] != [0])
}

impl Applied {
    /// Returns what the keys with `prefix` store, in O(log n).
    pub fn stored_under(&self, prefix: &[u8]) -> StoredSize {
        StoredSize::of(self.keys.summary_between(prefix, key_after(prefix).as_deref()))
    }

    /// Returns what the keys in a request's range store, in O(log n).
    pub fn stored_in(&self, key: &[u8], range_end: &[u8]) -> StoredSize {
        match range_end {
            [] => self.stored_at(key),
            [0] => StoredSize::of(self.keys.summary_between(key, None)),
            end if end <= key => StoredSize::default(),
            end => StoredSize::of(self.keys.summary_between(key, Some(end))),
        }
    }

    /// Returns what the revisions of `key` store.
    pub fn stored_at(&self, key: &[u8]) -> StoredSize {
        StoredSize::of(self.keys.get(key).map(KeyHistory::summary).unwrap_or_default())
    }

    /// Returns the size in bytes of the current key-value pair of `key`, if it exists.
    pub fn pair_size(&self, key: &[u8]) -> Option<u64> {
        let last = self.keys.get(key)?.last;
        (last.version > 0).then_some(last.size.into())
    }

    /// Calls `visit` with the name and the size of each child of `prefix`. A child is a
    /// [`directory`], or a key that is in none. Each takes O(log n).
    pub fn visit_children(
        &self,
        prefix: &[u8],
        yield_hook: YieldHook<'_>,
        mut visit: impl FnMut(&[u8], StoredSize),
    ) {
        let mut from = Bytes::copy_from_slice(prefix);
        loop {
            let mut next = None;
            for (key, history) in self.keys.iter_from(&from) {
                if !key.starts_with(prefix) {
                    break;
                }

                if let Some(name) = directory(key, prefix.len()) {
                    yield_hook(PREFIX_COST_BYTES);
                    visit(name, self.stored_under(name));
                    next = key_after(name);
                    break;
                }

                yield_hook(key.len() + size_of_val(history));
                visit(key, StoredSize::of(history.summary()));
            }

            let Some(next) = next else { return };
            from = next;
        }
    }

    /// Returns the size of the keys under `prefix`, and of its largest children. It takes time in
    /// proportion to their revisions, and constant memory.
    pub fn prefix_sizes(&self, prefix: &[u8], yield_hook: YieldHook<'_>) -> SizeResponse {
        let mut total =
            PrefixSize { name: Bytes::copy_from_slice(prefix), ..PrefixSize::default() };
        let mut largest: Vec<(&[u8], PrefixSize)> = Vec::new();

        // Label each key under the prefix with the name of its child: its directory, or itself.
        let keys = self.keys.iter_from(prefix).take_while(|(key, _)| key.starts_with(prefix));
        let mut keys = keys
            .map(|(key, history)| (directory(key, prefix.len()).unwrap_or(key), history))
            .peekable();

        // Keys with the same directory are adjacent, so each run of them is one child.
        while let Some(&(name, _)) = keys.peek() {
            let mut child = PrefixSize::default();
            while let Some((_, history)) = keys.next_if(|(next, _)| *next == name) {
                yield_hook(name.len() + size_of_val(history));
                add_key(&mut child, history, yield_hook);
            }

            total.keys += child.keys;
            total.bytes += child.bytes;
            total.history_bytes += child.history_bytes;

            // Keep only the largest children, in descending order of size.
            let stored = |size: &PrefixSize| size.bytes + size.history_bytes;
            let rank = largest.partition_point(|(_, other)| stored(other) >= stored(&child));
            largest.insert(rank, (name, child));
            largest.truncate(ROWS_MAX);
        }

        let named = |(name, size): (&[u8], PrefixSize)| PrefixSize {
            name: Bytes::copy_from_slice(&name[..name.len().min(prefix.len() + NAME_MAX)]),
            ..size
        };
        SizeResponse {
            header: Some(self.header()),
            total: Some(total),
            children: largest.into_iter().map(named).collect(),
        }
    }
}

/// Adds one key's current value and older revisions to `size`.
fn add_key(size: &mut PrefixSize, history: &KeyHistory, yield_hook: YieldHook<'_>) {
    let is_live = history.last.version > 0;
    size.keys += u64::from(is_live);
    size.bytes += u64::from(history.last.size);

    for group in history.packed() {
        yield_hook(group.len());
        size.history_bytes += packed::items(group).map(|item| u64::from(item.size)).sum::<u64>();
    }
}
