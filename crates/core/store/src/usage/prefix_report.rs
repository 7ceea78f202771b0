//! Sums the sizes of keys by prefix. The keys may come from the index, from a database file or
//! from range reads, so all three give the same report.

use api::pb::oxetcdpb::{PrefixSize, SizeRequest, SizeResponse};
use api::usage::{NAME_MAX, ROWS_MAX, directory};
use bytes::Bytes;

/// Number of keys in [`SizeResponse::largest_keys`].
const LARGEST_KEYS: usize = 10;

/// What one key stores, in bytes of encoded key-value pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeySize {
    /// Size of the current revision, or `None` if the key is deleted.
    pub current_bytes: Option<u64>,
    /// Size of the older revisions.
    pub history_bytes: u64,
}

/// Builds a [`SizeResponse`] from keys in ascending order. Its memory does not depend on their
/// number.
#[derive(Debug)]
pub struct SizeTally {
    prefix: Bytes,
    depth: u32,
    total: Sum,
    /// The prefix that the last key was under, or empty if that key is a child by itself.
    open_name: Vec<u8>,
    open_sum: Sum,
    child_count: u64,
    children: Ranking,
    keys: Ranking,
}

impl SizeTally {
    /// Starts the response to `request`.
    pub fn new(request: &SizeRequest) -> SizeTally {
        let name_max = request.prefix.len() + NAME_MAX;

        SizeTally {
            prefix: request.prefix.clone(),
            depth: request.depth.max(1),
            total: Sum::default(),
            open_name: Vec::new(),
            open_sum: Sum::default(),
            child_count: 0,
            children: Ranking { rows: Vec::new(), rows_max: ROWS_MAX, name_max },
            keys: Ranking { rows: Vec::new(), rows_max: LARGEST_KEYS, name_max },
        }
    }

    /// Adds `key`, which must have the prefix and be greater than all earlier keys.
    pub fn add(&mut self, key: &[u8], size: KeySize) {
        let mut own = Sum::default();
        own.add(size);
        self.total.add(size);
        self.keys.offer(key, own, true);

        // The keys under one prefix are adjacent, so only one child is open at a time.
        if !self.open_name.is_empty() && key.starts_with(&self.open_name) {
            self.open_sum.add(size);
            return;
        }
        self.close_child();

        self.child_count += 1;
        match ancestor(key, self.prefix.len(), self.depth) {
            Some(name) => {
                self.open_name.extend_from_slice(name);
                self.open_sum = own;
            }
            None => self.children.offer(key, own, true),
        }
    }

    /// Returns the response, without a header.
    pub fn finish(mut self) -> SizeResponse {
        self.close_child();

        SizeResponse {
            header: None,
            total: Some(self.total.named(self.prefix)),
            children: self.children.rows,
            child_count: self.child_count,
            largest_keys: self.keys.rows,
            depth: self.depth,
        }
    }

    fn close_child(&mut self) {
        if !self.open_name.is_empty() {
            self.children.offer(&self.open_name, self.open_sum, false);
            self.open_name.clear();
        }
    }
}

/// Returns the [`directory`] of `key` that is `depth` levels below its first `prefix_len` bytes.
fn ancestor(key: &[u8], prefix_len: usize, depth: u32) -> Option<&[u8]> {
    let mut name = key.get(..prefix_len)?;
    for _ in 0..depth {
        name = directory(key, name.len())?;
    }
    Some(name)
}

/// The size of several keys.
#[derive(Clone, Copy, Debug, Default)]
struct Sum {
    keys: u64,
    bytes: u64,
    history_bytes: u64,
}

impl Sum {
    fn add(&mut self, size: KeySize) {
        self.keys += u64::from(size.current_bytes.is_some());
        self.bytes += size.current_bytes.unwrap_or(0);
        self.history_bytes += size.history_bytes;
    }

    fn named(self, name: Bytes) -> PrefixSize {
        let Sum { keys, bytes, history_bytes } = self;
        PrefixSize { name, keys, bytes, history_bytes, ..PrefixSize::default() }
    }
}

/// The largest rows so far, largest first. Rows of equal size keep their order.
#[derive(Debug)]
struct Ranking {
    rows: Vec<PrefixSize>,
    rows_max: usize,
    /// Length to which a name is cut, in bytes.
    name_max: usize,
}

impl Ranking {
    fn offer(&mut self, name: &[u8], sum: Sum, is_key: bool) {
        let stored = sum.bytes + sum.history_bytes;
        let is_ahead = |row: &PrefixSize| row.bytes + row.history_bytes >= stored;
        if self.rows.get(self.rows_max - 1).is_some_and(is_ahead) {
            return;
        }

        let is_cut = name.len() > self.name_max;
        let name = Bytes::copy_from_slice(&name[..name.len().min(self.name_max)]);

        let rank = self.rows.partition_point(is_ahead);
        self.rows.insert(rank, PrefixSize { is_key, is_cut, ..sum.named(name) });
        self.rows.truncate(self.rows_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tallies `keys`, each with its current size.
    fn tally(prefix: &'static str, depth: u32, keys: &[(&str, u64)]) -> SizeResponse {
        let mut tally = SizeTally::new(&SizeRequest { prefix: prefix.into(), depth });
        for (key, bytes) in keys {
            tally.add(key.as_bytes(), KeySize { current_bytes: Some(*bytes), history_bytes: 0 });
        }
        tally.finish()
    }

    fn describe(rows: &[PrefixSize]) -> String {
        let describe = |row: &PrefixSize| {
            let kind = if row.is_key { "" } else { "*" };
            format!("{}{kind}={}", row.name.escape_ascii(), row.bytes)
        };
        Vec::from_iter(rows.iter().map(describe)).join(" ")
    }

    #[test]
    fn each_key_belongs_to_one_child_at_any_depth() {
        let keys = [("/a/", 1), ("/a/b", 2), ("/a/b/c", 4), ("/a/b/d/e", 8), ("/a0", 16)];
        let children = |prefix, depth| describe(&tally(prefix, depth, &keys).children);

        assert_eq!(children("", 0), "/a0=16 /a/*=15");
        assert_eq!(children("", 2), "/a0=16 /a/b/*=12 /a/b=2 /a/=1");
        assert_eq!(children("/a", 3), "/a0=16 /a/b/d/*=8 /a/b/c=4 /a/b=2 /a/=1");
        assert_eq!(children("", u32::MAX), "/a0=16 /a/b/d/e=8 /a/b/c=4 /a/b=2 /a/=1");
    }

    #[test]
    fn unlisted_children_are_counted_in_the_total() {
        let names = Vec::from_iter((100..200).map(|n| format!("d{n}/k")));
        let keys = Vec::from_iter(names.iter().map(String::as_str).zip(1..));
        let sizes = tally("", 1, &keys);

        assert_eq!((sizes.children.len(), sizes.child_count), (ROWS_MAX, 100));
        assert_eq!(sizes.total.unwrap().bytes, 5050);
        assert_eq!(describe(&sizes.children[ROWS_MAX - 1..]), "d150/*=51");
        assert_eq!(describe(&sizes.largest_keys[LARGEST_KEYS - 1..]), "d190/k=91");
    }

    #[test]
    fn cut_names_are_marked() {
        let whole = "p".repeat(1 + NAME_MAX);
        let sizes = tally("p", 1, &[(&whole, 2), (&format!("{whole}x"), 1)]);

        let rows = Vec::from_iter(sizes.children.iter().map(|row| (row.name.len(), row.is_cut)));
        assert_eq!(rows, [(whole.len(), false), (whole.len(), true)]);
    }
}
