//! The entry points for Range and read-only Txn requests. A small one is served inline, on the
//! calling thread, and any other by a reader thread.

use super::compare::compare_all;
use super::range::{check_txn_range, has_revision_filters, is_default_order, limit, range};
use super::response_limit::ResponseSize;
use crate::backend::{CancelCheck, InlineError, InlineReader, RecordReader, ThrottledReader};
use crate::error::Error;
use crate::index::Span;
use crate::state::Applied;
use crate::tree::Weighted as _;
use api::Revision;
use api::pb::etcdserverpb as pb;

/// Maximum number of keys in a range that is served inline, on the calling thread.
const INLINE_KEYS_MAX: usize = 16;

/// Maximum number of compares, and of ranges per branch, in a read-only txn that is cheap enough to
/// serve directly on the calling thread.
const INLINE_OPS_MAX: usize = 4;

/// Maximum number of index keys, including deleted ones, to scan when deciding whether a range is
/// small enough to serve directly on the calling thread.
const INLINE_SCAN_MAX: usize = 64;

/// Converts the result of a read that was attempted on the calling thread. Returns `None` if the
/// read was abandoned because it was too large or would block on the disk.
pub(crate) fn inline_result<T>(result: Result<T, InlineError>) -> Option<Result<T, Error>> {
    match result {
        Ok(response) => Some(Ok(response)),
        Err(InlineError::WouldBlock) => None,
        Err(InlineError::Failed(e)) => Some(Err(e)),
    }
}

impl Applied {
    /// Executes a Range request against this state.
    pub fn range(&self, r: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.range_throttled(r, &|_| true)
    }

    /// Like `range`, but calls `cancel_check` periodically so that the read can be throttled or
    /// canceled.
    pub fn range_throttled(
        &self,
        r: &pb::RangeRequest,
        cancel_check: CancelCheck<'_>,
    ) -> Result<pb::RangeResponse, Error> {
        let mut response =
            self.range_from(&self.throttled_reader(cancel_check), r, &mut self.response_size())?;
        response.header = Some(self.header());
        Ok(response)
    }

    pub(crate) fn response_size(&self) -> ResponseSize {
        ResponseSize::new(self.memory_limits.response)
    }

    pub(crate) fn throttled_reader<'a>(
        &'a self,
        cancel_check: CancelCheck<'a>,
    ) -> ThrottledReader<'a> {
        ThrottledReader { backend: &self.backend, cancel_check }
    }

    /// Executes a Range request if it takes only microseconds: few keys, little data and no
    /// blocking disk reads. Otherwise returns `None`.
    pub fn try_range_inline(
        &self,
        r: &pb::RangeRequest,
    ) -> Option<Result<pb::RangeResponse, Error>> {
        if !self.is_small(r) {
            return None;
        }

        // The reader gives up on a large range, which a reader thread can still send in parts.
        let mut size = ResponseSize::new(usize::MAX);
        let range = self.range_from(&InlineReader::new(&self.backend), r, &mut size);
        inline_result(range.map(|range| pb::RangeResponse { header: Some(self.header()), ..range }))
    }

    /// Returns whether the range visits and returns few enough keys to be served inline.
    pub(crate) fn is_small(&self, r: &pb::RangeRequest) -> bool {
        let span = Span { key: &r.key, end: &r.range_end };
        if span.is_point() {
            return true;
        }

        let is_newest = r.revision <= 0 || Revision(r.revision) == self.revision;
        if !is_newest {
            return false;
        }
        if r.count_only {
            return true;
        }

        // With a custom order or a filter, the limit does not bound the number of keys visited.
        let is_plain = is_default_order(r) && !has_revision_filters(r);
        let limit = if is_plain { limit(r).unwrap_or(usize::MAX) } else { usize::MAX };

        // Scan one live key beyond the limit, which is needed to set `more`.
        let mut wanted = limit.saturating_add(1);
        for (scanned, (_, history)) in self.keys.all(span).enumerate() {
            if scanned == INLINE_SCAN_MAX {
                return false;
            }
            wanted -= history.weight();
            if wanted == 0 {
                break;
            }
        }

        limit <= INLINE_KEYS_MAX || self.keys.count(span) <= INLINE_KEYS_MAX
    }

    /// Executes a Range request without setting the response header.
    fn range_from<R: RecordReader>(
        &self,
        records: &R,
        r: &pb::RangeRequest,
        size: &mut ResponseSize,
    ) -> Result<pb::RangeResponse, R::Error> {
        let at = self.read_revision(r.revision)?;
        range(self, records, r, at, at >= self.revision, size)
    }

    /// Resolves the requested revision, where 0 or less means the current one. Fails if it is
    /// compacted or in the future.
    pub(crate) fn read_revision(&self, requested: i64) -> Result<Revision, Error> {
        if requested > self.revision.0 {
            return Err(api::Error::FutureRev.into());
        }

        let at = if requested <= 0 { self.revision } else { Revision(requested) };
        let mut is_compacted = at < self.compact_revision;
        if failpoint::mutant!("compactedServed") {
            is_compacted = false;
        }
        if is_compacted {
            return Err(api::Error::Compacted.into());
        }
        Ok(at)
    }

    /// Executes a read-only txn against this state.
    pub fn read_txn(&self, r: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.read_txn_throttled(r, &|_| true)
    }

    /// Like `read_txn`, but calls `cancel_check` periodically so that the txn can be throttled or
    /// canceled.
    pub fn read_txn_throttled(
        &self,
        r: &pb::TxnRequest,
        cancel_check: CancelCheck<'_>,
    ) -> Result<pb::TxnResponse, Error> {
        self.read_txn_from(&self.throttled_reader(cancel_check), r)
    }

    /// Executes a read-only txn if it takes only microseconds, like `try_range_inline`. Otherwise
    /// returns `None`.
    pub fn try_read_txn_inline(
        &self,
        r: &pb::TxnRequest,
    ) -> Option<Result<pb::TxnResponse, Error>> {
        let op_counts = [r.compare.len(), r.success.len(), r.failure.len()];
        let has_few_ops = op_counts.iter().all(|count| *count <= INLINE_OPS_MAX);
        let compares_single_keys = r.compare.iter().all(|c| c.range_end.is_empty());
        if !has_few_ops || !compares_single_keys {
            return None;
        }

        let is_small_range = |op: &pb::RequestOp| match &op.request {
            Some(pb::request_op::Request::RequestRange(range)) => self.is_small(range),
            _ => false,
        };
        if !r.success.iter().chain(&r.failure).all(is_small_range) {
            return None;
        }

        inline_result(self.read_txn_from(&InlineReader::new(&self.backend), r))
    }

    fn read_txn_from<R: RecordReader>(
        &self,
        records: &R,
        r: &pb::TxnRequest,
    ) -> Result<pb::TxnResponse, R::Error> {
        let succeeded = compare_all(&self.keys, records, &r.compare, self.revision)?;

        let ops = if succeeded { &r.success } else { &r.failure };
        for op in ops {
            if let Some(pb::request_op::Request::RequestRange(r)) = &op.request {
                check_txn_range(r, self.revision, self.compact_revision)?;
            }
        }

        let mut responses = Vec::with_capacity(ops.len());
        let mut size = self.response_size();
        for op in ops {
            let Some(pb::request_op::Request::RequestRange(r)) = &op.request else {
                return Err(Error::Fatal("a read-only txn contains a write".into()).into());
            };

            let mut range = self.range_from(records, r, &mut size)?;
            range.header =
                Some(pb::ResponseHeader { revision: self.revision.0, ..Default::default() });
            responses.push(pb::ResponseOp {
                response: Some(pb::response_op::Response::ResponseRange(range)),
            });
        }

        Ok(pb::TxnResponse { header: Some(self.header()), succeeded, responses })
    }
}
