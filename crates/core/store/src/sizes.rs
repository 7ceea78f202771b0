//! Sums the stored bytes by key prefix, from the index alone.

use crate::key_history::KeyHistory;
use crate::{Applied, YieldHook, packed};
use api::pb::oxetcdpb::{PrefixSize, SizeResponse};
use api::usage::{NAME_MAX, ROWS_MAX, directory};
use bytes::Bytes;

impl Applied {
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
