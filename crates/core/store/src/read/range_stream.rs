//! The RangeStream RPC, which returns a range in several responses.

use super::cost::Estimator;
use super::range::{has_revision_filters, is_default_order, partial_range};
use super::requests::inline_result;
use crate::backend::{InlineReader, RecordReader};
use crate::error::Error;
use crate::state::Applied;
use api::pb::etcdserverpb as pb;
use bolt::YieldHook;
use prost::Message as _;

/// A range limit that means "no limit", because no store holds this many keys.
const PAIRS_MAX: i64 = 1 << 40;

impl Applied {
    /// Starts a RangeStream at the requested revision, or at the current one if none is given. Each
    /// streamed response (chunk) aims for a size of `max_request_bytes`.
    ///
    /// # Errors
    /// `Unimplemented` for a custom sort order or a revision filter, as in Go etcd.
    pub fn range_stream(
        &self,
        r: &pb::RangeRequest,
        max_request_bytes: usize,
    ) -> Result<RangeStream, Error> {
        let unimplemented = |text: &'static str| {
            Err(api::Error::Coded(api::Code::Unimplemented, text.into()).into())
        };

        if !is_default_order(r) {
            return unimplemented("RangeStream does not support custom sort orders");
        }
        if has_revision_filters(r) {
            return unimplemented("RangeStream does not support revision filters");
        }

        let mut request = r.clone();
        if request.revision <= 0 {
            request.revision = self.revision.0;
        }

        // Start with 10 keys per response. If the sort target is not the key, return all keys in
        // one response: the result is then sorted by that target, so resuming after the last key
        // would lose pairs, as it does in Go etcd.
        let keys_per_response = if r.sort_target == 0 { 10 } else { PAIRS_MAX };
        Ok(RangeStream {
            header: self.header(),
            request,
            sent: 0,
            keys_per_response,
            target_bytes: max_request_bytes,
            done: false,
        })
    }
}

/// A cursor that returns a range in chunks, all at one revision.
///
/// It holds no state of the store, so an idle cursor pins nothing. Each chunk is read from the
/// state passed in, which must not be older than the one that created the cursor.
#[derive(Debug)]
pub struct RangeStream {
    /// The response header as of the start of the stream. It is sent only with the last response.
    header: pb::ResponseHeader,
    /// The request for the part of the range that has not been returned yet.
    request: pb::RangeRequest,
    /// Keys returned so far.
    sent: i64,
    /// Maximum number of keys in the next streamed response. It is doubled or halved to keep
    /// responses near `target_bytes` bytes.
    keys_per_response: i64,
    /// Target size of each streamed response, in bytes.
    target_bytes: usize,
    done: bool,
}

impl RangeStream {
    /// Returns whether the stream's last response has been returned.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Returns the next chunk, or `None` after the last one, which carries the header, `count` and
    /// `more`.
    ///
    /// # Errors
    /// `Compacted` if the stream's revision has been compacted since the previous chunk, as in Go
    /// etcd.
    pub fn next_chunk(
        &mut self,
        applied: &Applied,
        yield_hook: YieldHook<'_>,
    ) -> Result<Option<pb::RangeResponse>, Error> {
        if self.done {
            return Ok(None);
        }

        let never_cancel = |bytes| {
            yield_hook(bytes);
            true
        };
        let records = applied.throttled_reader(&never_cancel);
        self.read(applied, &records, &self.next_request()).map(Some)
    }

    /// Returns the memory that the next chunk needs, in bytes. The chunk shrinks if large values
    /// follow the small ones for which its number of keys was chosen.
    pub fn plan_chunk(&mut self, applied: &Applied) -> Result<usize, api::Error> {
        let estimator = Estimator { state: applied, keep_going: &|_| true };
        loop {
            let request = self.next_request();
            let memory = estimator.range(&request)?.memory();

            let can_shrink = request.sort_target == 0 && request.limit > 1;
            if memory <= applied.memory_limits.response / 2 || !can_shrink {
                return Ok(memory);
            }
            self.keys_per_response = request.limit / 2;
        }
    }

    /// Returns the stream's next response if it is small and needs no blocking disk read, as in
    /// `Applied::try_range_inline`. Otherwise returns `None` and leaves the cursor unchanged.
    pub fn try_next_chunk_inline(
        &mut self,
        applied: &Applied,
    ) -> Option<Result<pb::RangeResponse, Error>> {
        let r = self.next_request();
        if self.done || !applied.is_small(&r) {
            return None;
        }
        inline_result(self.read(applied, &InlineReader::new(&applied.backend), &r))
    }

    fn next_request(&self) -> pb::RangeRequest {
        let remaining =
            if self.request.limit > 0 { self.request.limit - self.sent } else { i64::MAX };
        pb::RangeRequest { limit: self.keys_per_response.min(remaining), ..self.request.clone() }
    }

    /// Executes `r`, the request for the next chunk, and moves the stream past its result.
    fn read<R: RecordReader>(
        &mut self,
        applied: &Applied,
        records: &R,
        r: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, R::Error> {
        let at = applied.read_revision(r.revision)?;
        let newest = at >= applied.revision;
        let mut size = applied.response_size();
        let mut part = partial_range(applied, records, r, at, newest, &mut size)?;
        self.sent += part.response.kvs.len() as i64;

        let has_reached_limit = self.request.limit > 0 && self.sent >= self.request.limit;
        if !part.response.more || has_reached_limit {
            self.done = true;
            part.response.header = Some(self.header);
            // Like Go etcd, compute the total `count` only for the stream's last response.
            part.count_all(&applied.keys, r, at, newest);
            part.response.count += self.sent - part.response.kvs.len() as i64;
            return Ok(part.response);
        }

        let mut response = part.response;
        self.adapt_chunk_size(response.encoded_len());

        // Resume at the smallest key that sorts after the last one returned.
        if let Some(last) = response.kvs.last() {
            let mut next = last.key.to_vec();
            next.push(0);
            self.request.key = next.into();
        }

        // Only the last response reports these.
        response.more = false;
        response.count = 0;
        Ok(response)
    }

    /// Doubles or halves the number of keys per response if the last one was far from the target.
    fn adapt_chunk_size(&mut self, response_bytes: usize) {
        if response_bytes < self.target_bytes / 2 {
            self.keys_per_response *= 2;
        } else if response_bytes > self.target_bytes.saturating_mul(2) {
            self.keys_per_response = (self.keys_per_response / 2).max(1);
        }
    }
}

#[cfg(test)]
mod tests;
