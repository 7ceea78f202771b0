//! Reads the records that a write will need before it is applied, so that apply finds them in
//! memory.
//!
//! Most writes need only the key index. Records are read for value and lease compares, for
//! `ignore_value` and `ignore_lease`, and for the `prev_kv` and ranges of a response.
//!
//! A prefetch only warms the caches, so it cannot change a result. If a key changes between the
//! prefetch and apply, its new record has just been written and is in memory too.

use crate::auth::AuthInfo;
use crate::backend::{InlineError, InlineReader, RecordReader as _};
use crate::index::{Item, Span};
use crate::read::{limit, needs_record, predict};
use crate::state::Applied;
use api::Revision;
use api::pb::etcdserverpb as pb;
use bolt::YieldHook;
use bytes::Bytes;
use pb::range_request::SortOrder;
use pb::request_op::Request as Op;

/// Maximum number of key ranges in one prefetch. Apply reads any others itself.
const RANGES_MAX: usize = 1024;
/// Maximum number of bytes that one prefetch reads, including [`PAGE_BYTES`] for each record.
const BYTES_MAX: usize = 64 << 20;
/// Bytes that reading a record costs at least.
const PAGE_BYTES: usize = 4 << 10;
/// Maximum number of keys in a [small](Prefetch::is_small) prefetch.
const SMALL_KEYS_MAX: usize = 16;

/// The keys whose records one write is expected to read.
#[derive(Debug, Default)]
pub struct Prefetch {
    ranges: Vec<pb::RangeRequest>,
    /// The user who has sent the write.
    pub user: AuthInfo,
}

impl Prefetch {
    /// Returns what every member reads to apply `request`, even if it has no client to respond to.
    pub(crate) fn for_entry(request: &pb::InternalRaftRequest) -> Prefetch {
        let mut prefetch = Prefetch::default();
        if let Some(put) = &request.put {
            prefetch.add_put(put, false);
        }
        if let Some(txn) = &request.txn {
            prefetch.add_txn(txn, None);
        }

        if !prefetch.is_empty() {
            prefetch.user = AuthInfo::from_header(request.header.as_ref());
        }
        prefetch
    }

    /// Returns what the member that has the client reads for a put.
    pub fn for_put(put: &pb::PutRequest) -> Prefetch {
        let mut prefetch = Prefetch::default();
        prefetch.add_put(put, true);
        prefetch
    }

    /// Returns what the member that has the client reads for a deletion.
    pub fn for_delete(delete: &pb::DeleteRangeRequest) -> Prefetch {
        let mut prefetch = Prefetch::default();
        if delete.prev_kv {
            prefetch.add_keys(&delete.key, &delete.range_end);
        }
        prefetch
    }

    /// Returns what the member that has the client reads for a transaction, if its compares have
    /// the same result as in `applied`.
    pub fn for_txn(txn: &pb::TxnRequest, applied: &Applied) -> Prefetch {
        let mut prefetch = Prefetch::default();
        prefetch.add_txn(txn, Some(applied));
        prefetch
    }

    fn add_put(&mut self, put: &pb::PutRequest, responds: bool) {
        if put.ignore_value || put.ignore_lease || (put.prev_kv && responds) {
            self.add_keys(&put.key, &Bytes::new());
        }
    }

    /// `responder` is the state of the member if it has the client.
    fn add_txn(&mut self, txn: &pb::TxnRequest, responder: Option<&Applied>) {
        for compare in txn.compare.iter().filter(|compare| needs_record(compare)) {
            self.add_keys(&compare.key, &compare.range_end);
        }

        let outcome = responder.and_then(|applied| predict(&txn.compare, applied));
        let success = if outcome == Some(false) { &[][..] } else { &txn.success };
        let failure = if outcome == Some(true) { &[][..] } else { &txn.failure };

        let responds = responder.is_some();
        for op in success.iter().chain(failure) {
            match &op.request {
                Some(Op::RequestPut(put)) => self.add_put(put, responds),
                Some(Op::RequestTxn(nested)) => self.add_txn(nested, responder),
                Some(Op::RequestDeleteRange(delete)) if responds && delete.prev_kv => {
                    self.add_keys(&delete.key, &delete.range_end);
                }
                Some(Op::RequestRange(range)) if responds && is_predictable(range) => {
                    self.add(range.clone());
                }
                _ => {}
            }
        }
    }

    fn add_keys(&mut self, key: &Bytes, end: &Bytes) {
        self.add(pb::RangeRequest {
            key: key.clone(),
            range_end: end.clone(),
            ..Default::default()
        });
    }

    fn add(&mut self, range: pb::RangeRequest) {
        if self.ranges.len() == RANGES_MAX {
            return;
        }

        // Copy the keys, because they would keep the whole request in memory.
        let key = Bytes::copy_from_slice(&range.key);
        let range_end = Bytes::copy_from_slice(&range.range_end);
        self.ranges.push(pb::RangeRequest { key, range_end, ..range });
    }

    /// Returns the memory that the prefetch holds until it has run, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let keys: usize = self.ranges.iter().map(|r| r.key.len() + r.range_end.len()).sum();
        keys + self.ranges.capacity() * size_of::<pb::RangeRequest>()
    }

    /// Returns whether the write reads no records.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns whether the prefetch reads at most 16 records.
    pub fn is_small(&self, applied: &Applied) -> bool {
        let keys = self.ranges.iter().map(|range| keys_to_read(range, applied));
        self.ranges.len() <= SMALL_KEYS_MAX && keys.sum::<usize>() <= SMALL_KEYS_MAX
    }

    /// Returns the reads that are worth starting, if any. It drops the keys that the user may not
    /// read, so that a denied request causes no disk reads.
    pub fn needed(mut self, applied: &Applied) -> Option<Prefetch> {
        self.ranges.retain(|range| applied.check_range(&self.user, range).is_ok());
        if self.is_cached(applied) { None } else { Some(self) }
    }

    /// Returns whether the records are known to be in memory. This takes little time, and never
    /// waits for the disk.
    pub fn is_cached(&self, applied: &Applied) -> bool {
        if !self.is_small(applied) {
            return false;
        }

        let records = InlineReader::new(&applied.backend);
        let is_missing =
            |item: Item| matches!(records.get_record(item.rev), Err(InlineError::WouldBlock));
        !self.items(applied).any(is_missing)
    }

    /// Reads the records. Errors are left for apply to report.
    pub fn run(&self, applied: &Applied, yield_hook: YieldHook<'_>) {
        let cost = |item: &Item| item.size as usize + PAGE_BYTES;
        let mut bytes = 0;
        let mut items = Vec::from_iter(self.items(applied).take_while(|item| {
            yield_hook(0);
            bytes += cost(item);
            bytes <= BYTES_MAX
        }));

        // That is the order of the file.
        items.sort_unstable_by_key(|item| item.rev);
        for batch in items.chunks(bolt::READ_AHEAD_KEYS) {
            applied.backend.read_ahead(batch.iter().map(|item| item.rev));

            for item in batch {
                if applied.backend.get_record(item.rev).is_err() {
                    return;
                }
                yield_hook(cost(item));
            }
        }
    }

    fn items<'a>(&'a self, applied: &'a Applied) -> impl Iterator<Item = Item> + 'a {
        self.ranges.iter().flat_map(|range| {
            let at = if range.revision > 0 { Revision(range.revision) } else { applied.revision };
            let count = keys_to_read(range, applied);
            applied.keys.live(span_of(range), at).take(count).map(|(_, item)| item)
        })
    }
}

fn span_of(range: &pb::RangeRequest) -> Span<'_> {
    Span { key: &range.key, end: &range.range_end }
}

/// Returns whether `range` reads records that can be found without a scan of the index.
fn is_predictable(range: &pb::RangeRequest) -> bool {
    let returns_values = !range.count_only && !range.keys_only;
    returns_values && (range.range_end.is_empty() || range.revision <= 0)
}

/// Returns how many of the first keys of `range` to read.
fn keys_to_read(range: &pb::RangeRequest, applied: &Applied) -> usize {
    if range.range_end.is_empty() {
        return 1;
    }

    let count = applied.keys.count(span_of(range));
    let is_in_key_order = range.sort_target == 0 && range.sort_order != SortOrder::Descend as i32;
    match limit(range) {
        None => count,
        Some(limit) if is_in_key_order => count.min(limit),
        // Only a sort would tell which keys are returned. Locks do this, and read a recent key.
        Some(_) if count > SMALL_KEYS_MAX => 0,
        Some(_) => count,
    }
}
