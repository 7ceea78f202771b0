//! Executes a Range request: selects its keys in the index, sorts them, and loads their records.

use super::response_limit::ResponseSize;
use crate::backend::{RecordReader, load_at};
use crate::error::Error;
use crate::index::{Item, KeyHistory, KeyIndex, Rev, Span};
use crate::state::Applied;
use api::Revision;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use pb::range_request::{SortOrder, SortTarget};

/// Number of keys from which a range counts as large, so that memory for all of its keys is
/// reserved at once.
const LARGE_RANGE_KEYS: usize = 256;

/// Returns a closure to call for each small step, such as visiting a key, which periodically
/// invokes the yield hook. Finding, sorting and allocating for 100,000 keys takes 15 ms, too long
/// to block other requests on the same CPU.
fn step_counter<R: RecordReader>(records: &R) -> impl FnMut() {
    /// Number of steps, such as key visits, between calls to `throttle`. They take about 10 µs in
    /// total.
    const STEPS: u32 = 256;
    /// Amount of work, expressed in bytes, that is reported to `throttle` for every `STEPS` steps.
    const BYTES: usize = 8 << 10;
    let mut steps = 0;
    move || {
        steps = (steps + 1) % STEPS;
        if steps == 0 {
            records.throttle(BYTES);
        }
    }
}

/// The keys of a range with their index entries.
type Found<'a> = Vec<(&'a [u8], Item)>;

/// Returns each key's revision and position in the response, sorted by revision. The backend is
/// ordered by revision, so each page is then read once. Reading in key order could load a page per
/// key.
fn in_revision_order<R: RecordReader>(records: &R, found: &Found<'_>) -> Vec<(Rev, usize)> {
    let mut step = step_counter(records);
    let mut order: Vec<_> =
        found.iter().map(|(_, item)| item.rev).zip(0..).inspect(|_| step()).collect();

    order.sort_unstable_by(|a, b| {
        step();
        a.cmp(b)
    });
    order
}

fn load_all<R: RecordReader>(records: &R, found: Found<'_>) -> Result<Vec<KeyValue>, R::Error> {
    if let [(_, item)] = &found[..] {
        return Ok(vec![load_at(records, item.rev)?]);
    }

    let mut step = step_counter(records);
    let mut kvs: Vec<KeyValue> =
        found.iter().map(|_| KeyValue::default()).inspect(|_| step()).collect();

    let order = in_revision_order(records, &found);
    drop(found);

    records.for_each_record(&order, |kv, position| kvs[position] = kv)?;
    Ok(kvs)
}

/// Executes a range at revision `at`, including the total count. `newest` must be true only if `at`
/// is the current revision. The result is added to `size`, that of the whole response.
pub fn range<R: RecordReader>(
    state: &Applied,
    records: &R,
    r: &pb::RangeRequest,
    at: Revision,
    newest: bool,
    size: &mut ResponseSize,
) -> Result<pb::RangeResponse, R::Error> {
    let mut part = partial_range(state, records, r, at, newest, size)?;
    part.count_all(&state.keys, r, at, newest);
    Ok(part.response)
}

/// Returns whether the request uses the default sort order (`IsDefaultOrdering` in Go etcd).
pub(crate) fn is_default_order(r: &pb::RangeRequest) -> bool {
    r.sort_order == 0 || r.sort_order == 1 && r.sort_target == 0
}

/// Returns whether the request filters by mod or create revision.
pub(crate) fn has_revision_filters(r: &pb::RangeRequest) -> bool {
    let filters =
        [r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision];
    filters.iter().any(|filter| *filter != 0)
}

pub(crate) fn sorts_by_value(r: &pb::RangeRequest) -> bool {
    r.sort_target() == SortTarget::Value
}

fn is_descending(r: &pb::RangeRequest) -> bool {
    r.sort_order == SortOrder::Descend as i32
}

pub fn limit(r: &pb::RangeRequest) -> Option<usize> {
    usize::try_from(r.limit).ok().filter(|limit| *limit > 0)
}

/// Returns whether `item` passes the request's revision filters.
pub(crate) fn passes_filters(r: &pb::RangeRequest, item: &Item) -> bool {
    let inside = |v: i64, min: i64, max: i64| (min == 0 || v >= min) && (max == 0 || v <= max);
    inside(item.rev.main.0, r.min_mod_revision, r.max_mod_revision)
        && inside(item.created.0, r.min_create_revision, r.max_create_revision)
}

/// Returns the pair that a keys-only range reports for an index entry, except for its key.
///
/// It has the lease, as in etcd 3.6 and earlier. That is in memory for a key's current version, so
/// only the record of a replaced version is read.
pub(crate) fn metadata<R: RecordReader>(
    records: &R,
    item: &Item,
    history: &KeyHistory,
) -> Result<KeyValue, R::Error> {
    let is_current = history.last.rev == item.rev;
    let lease = if is_current { history.lease.0 } else { load_at(records, item.rev)?.lease };

    Ok(KeyValue { lease, ..item.without_value() })
}

/// A range response whose `count` may be incomplete.
pub(crate) struct PartialRange {
    pub response: pb::RangeResponse,
    /// Whether `count` covers the whole range. Otherwise it covers only the keys visited.
    counted: bool,
}

impl PartialRange {
    /// Sets `count` to the number of keys in the range, ignoring the limit.
    pub fn count_all(&mut self, keys: &KeyIndex, r: &pb::RangeRequest, at: Revision, newest: bool) {
        let span = Span { key: &r.key, end: &r.range_end };
        if !self.counted {
            self.response.count =
                if newest { keys.count(span) } else { keys.count_at(span, at) } as i64;
        }
    }
}

/// Executes a range. The count is complete only if the scan reached the end of the range.
pub(crate) fn partial_range<R: RecordReader>(
    state: &Applied,
    records: &R,
    r: &pb::RangeRequest,
    at: Revision,
    newest: bool,
    size: &mut ResponseSize,
) -> Result<PartialRange, R::Error> {
    let (mut part, found) = find(&state.keys, records, r, at, size.max_pairs());
    if found.len() > size.max_pairs() {
        return Err(Error::from(size.overflow()).into());
    }

    if sorts_by_value(r) {
        part.response.kvs = load_sorted_by_value(records, r, &found, size)?;
        return Ok(part);
    }

    // See `metadata` for why a keys-only read of an old revision may load records.
    let loads_records = !r.keys_only || !newest;
    size.add(&found, r.keys_only, loads_records).map_err(Error::from)?;

    part.response.kvs = load_pairs(state, records, r, found, newest)?;
    Ok(part)
}

/// Looks up a range in the key index. The keys are sorted and truncated to the limit, unless the
/// request sorts by value. A result of more than `max_pairs` keys is incomplete.
fn find<'a, R: RecordReader>(
    keys: &'a KeyIndex,
    records: &R,
    r: &'a pb::RangeRequest,
    at: Revision,
    max_pairs: usize,
) -> (PartialRange, Found<'a>) {
    let span = Span { key: &r.key, end: &r.range_end };
    let mut response = pb::RangeResponse::default();
    if r.count_only {
        return (PartialRange { response, counted: false }, Vec::new());
    }

    // With the default order and no filters, only the first `limit + 1` keys are fetched, even if
    // the sort target is not the key.
    let limit = limit(r);
    let fetch_max = match limit {
        Some(limit) if is_default_order(r) && !has_revision_filters(r) => limit + 1,
        _ => usize::MAX,
    };
    if let Some(limit) = limit
        && limit <= max_pairs
        && fetch_max == usize::MAX
        && !sorts_by_value(r)
    {
        return find_first(keys.live(span, at), records, r, limit);
    }

    let (mut found, visited) = collect_matching(keys, records, r, at, fetch_max.min(max_pairs + 1));

    // `count` ignores the revision filters, but `more` does not.
    let counted = visited < fetch_max;
    response.count = visited as i64;
    response.more = limit.is_some_and(|limit| found.len() > limit);

    // The index has no values, so a sort by value must wait until they are loaded.
    if !sorts_by_value(r) {
        sort_found(&mut found, r);
        found.truncate(limit.unwrap_or(usize::MAX));
    }
    (PartialRange { response, counted }, found)
}

/// Like [`find`], for a request with a `limit` that must visit all `live` keys of its range. Its
/// memory is proportional to the limit.
fn find_first<'a, R: RecordReader>(
    live: impl Iterator<Item = (&'a [u8], Item)>,
    records: &R,
    r: &pb::RangeRequest,
    limit: usize,
) -> (PartialRange, Found<'a>) {
    let mut step = step_counter(records);
    let mut response = pb::RangeResponse::default();
    let mut found = Found::new();

    for (key, item) in live {
        step();
        response.count += 1;
        if !passes_filters(r, &item) {
            continue;
        }

        found.push((key, item));
        response.more |= found.len() > limit;

        // Drop the keys that can no longer be in the response, and restore the key order.
        if found.len() / 2 > limit {
            sort_found(&mut found, r);
            found.truncate(limit);
            found.sort_unstable_by_key(|(key, _)| *key);
        }
    }

    sort_found(&mut found, r);
    found.truncate(limit);
    (PartialRange { response, counted: true }, found)
}

/// Returns the first `max` keys of `r` that exist at revision `at` and pass its filters. Also
/// returns the number of keys that it has visited, whether or not they passed.
fn collect_matching<'a, R: RecordReader>(
    keys: &'a KeyIndex,
    records: &R,
    r: &'a pb::RangeRequest,
    at: Revision,
    max: usize,
) -> (Found<'a>, usize) {
    let mut step = step_counter(records);
    let span = Span { key: &r.key, end: &r.range_end };

    let mut visited = 0;
    let live = keys.live(span, at).inspect(|_| {
        step();
        visited += 1;
    });
    let mut matching = live.filter(|(_, item)| passes_filters(r, item)).take(max);

    let mut found: Found<'_> = matching.by_ref().take(LARGE_RANGE_KEYS).collect();
    if found.len() == LARGE_RANGE_KEYS {
        // Reserve space for all remaining keys now, because regrowing the vector would copy
        // megabytes without yielding to other requests.
        found.reserve_exact(keys.count(span).min(max).saturating_sub(LARGE_RANGE_KEYS));
        found.extend(&mut matching);
    }

    drop(matching);
    (found, visited)
}

/// Sorts `found`, which must be in key order, as `r` requests. `r` must not sort by value.
fn sort_found(found: &mut Found<'_>, r: &pb::RangeRequest) {
    let target = r.sort_target();
    let sort_key = |item: &Item| match target {
        SortTarget::Version => item.version,
        SortTarget::Create => item.created.0,
        SortTarget::Mod => item.rev.main.0,
        SortTarget::Key | SortTarget::Value => 0,
    };

    match (target, is_descending(r)) {
        (SortTarget::Key, false) => {}
        (SortTarget::Key, true) => found.reverse(),
        (_, false) => found.sort_by_key(|(_, item)| sort_key(item)),
        (_, true) => found.sort_by_key(|(_, item)| std::cmp::Reverse(sort_key(item))),
    }
}

/// Returns the key-value pairs of a range that sorts by value. `found` must be in key order.
fn load_sorted_by_value<R: RecordReader>(
    records: &R,
    r: &pb::RangeRequest,
    found: &Found<'_>,
    size: &mut ResponseSize,
) -> Result<Vec<KeyValue>, R::Error> {
    size.add_sorted(found).map_err(Error::from)?;

    // Equal values stay in key order.
    let compare = |(a, a_position): &(KeyValue, usize), (b, b_position): &(KeyValue, usize)| {
        let by_value = if is_descending(r) { b.value.cmp(&a.value) } else { a.value.cmp(&b.value) };
        by_value.then(a_position.cmp(b_position))
    };

    // Drop the pairs that can no longer be within the limit, because each holds a page.
    let limit = limit(r).unwrap_or(usize::MAX);
    let mut sorted = Vec::new();
    records.for_each_record(&in_revision_order(records, found), |kv, position| {
        sorted.push((kv, position));
        if sorted.len() / 2 > limit {
            sorted.select_nth_unstable_by(limit, compare);
            sorted.truncate(limit);
        }
    })?;
    sorted.sort_unstable_by(compare);
    sorted.truncate(limit);

    let kept: Found<'_> = sorted.iter().map(|(_, position)| found[*position]).collect();
    size.add(&kept, r.keys_only, true).map_err(Error::from)?;

    let mut kvs = Vec::from_iter(sorted.into_iter().map(|(kv, _)| kv));
    kvs.shrink_to_fit();
    if r.keys_only {
        for kv in &mut kvs {
            kv.value = Bytes::new();
        }
    }
    Ok(kvs)
}

/// Returns the key-value pairs of any other range.
fn load_pairs<R: RecordReader>(
    state: &Applied,
    records: &R,
    r: &pb::RangeRequest,
    found: Found<'_>,
    newest: bool,
) -> Result<Vec<KeyValue>, R::Error> {
    if !r.keys_only {
        return load_all(records, found);
    }

    let may_have_leases = !newest || state.memory_counts.attached_keys > 0;

    let mut kvs = Vec::with_capacity(found.len());
    for (key, item) in found {
        let metadata = if may_have_leases {
            let history = state.keys.get(key).expect("the key was found in this index");
            metadata(records, &item, history)?
        } else {
            item.without_value()
        };
        kvs.push(KeyValue { key: Bytes::copy_from_slice(key), ..metadata });
    }
    Ok(kvs)
}

/// Checks the revision of a range inside a txn, before any write is applied. A negative revision
/// below the compaction revision counts as compacted.
pub fn check_txn_range(
    r: &pb::RangeRequest,
    revision: Revision,
    compacted: Revision,
) -> Result<(), Error> {
    if Revision(r.revision) > revision {
        return Err(api::Error::FutureRev.into());
    }
    if r.revision != 0 && Revision(r.revision) < compacted {
        return Err(api::Error::Compacted.into());
    }
    Ok(())
}
