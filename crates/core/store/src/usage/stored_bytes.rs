//! Sums the stored bytes by key prefix, from the index alone.

use super::prefix_report::{KeySize, SizeTally};
use crate::index::{KeyHistory, packed};
use crate::state::Applied;
use crate::tree::{Summary, Weighted as _};
use api::pb::oxetcdpb::{SizeRequest, SizeResponse};
use api::usage::directory;
use bolt::YieldHook;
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

    /// Returns the size of the keys under a prefix, and of its largest children and keys. It takes
    /// time in proportion to their revisions, and constant memory.
    pub fn prefix_sizes(&self, request: &SizeRequest, yield_hook: YieldHook<'_>) -> SizeResponse {
        let prefix = &request.prefix[..];
        let keys = self.keys.iter_from(prefix).take_while(|(key, _)| key.starts_with(prefix));

        let mut tally = SizeTally::new(request);
        for (key, history) in keys {
            yield_hook(key.len() + size_of_val(history));
            tally.add(key, size_of_key(history, yield_hook));
        }

        SizeResponse { header: Some(self.header()), ..tally.finish() }
    }
}

/// Returns the size of one key's current value and older revisions.
fn size_of_key(history: &KeyHistory, yield_hook: YieldHook<'_>) -> KeySize {
    let mut history_bytes = 0;
    for group in history.packed() {
        yield_hook(group.len());
        history_bytes += packed::items(group).map(|item| u64::from(item.size)).sum::<u64>();
    }

    let exists = history.last.version > 0;
    KeySize { current_bytes: exists.then_some(history.last.size.into()), history_bytes }
}
