//! Lists a resource at one revision, and checks the objects as they arrive without buffering them.

use super::cluster::{Cluster, LONG_TIMEOUT};
use super::model::{self, Checked};
use super::objects::Resource;
use super::report::Series;
use crate::conn::Conn;
use crate::wire::{Failure, Rpc, frame};
use api::pb::etcdserverpb as pb;
use prost::Message;
use std::ops::Bound;
use tokio::time::{Instant, timeout_at};

/// The requests that a list uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListMode {
    /// Range requests with this limit.
    Paged(i64),
    /// One RangeStream call.
    Stream,
    /// One Range request.
    Plain,
    /// One keys-only Range request.
    Keys,
}

struct List<'a> {
    cluster: &'a Cluster,
    resource: Resource,
    mode: ListMode,
    /// The revision of the list, or 0 until the first response header has arrived.
    revision: i64,
    /// The revision that was acknowledged before the list started.
    floor: i64,
    cursor: Bound<u64>,
    keys: i64,
    bytes: usize,
    /// The total number of keys according to the first complete response.
    total: Option<i64>,
}

/// Lists `resource` and returns the total size of its keys and values in bytes. After a transient
/// failure, the list continues from the last key.
pub async fn run(
    cluster: &Cluster,
    mut conn: Conn,
    resource: Resource,
    mode: ListMode,
) -> Checked<usize> {
    let (start, floor) = (Instant::now(), cluster.acknowledged.get());
    // RangeStream reports its revision only at the end, which is too late to check the objects.
    let revision =
        if mode == ListMode::Stream { cluster.revision(resource, start).await? } else { 0 };
    let cursor = Bound::Unbounded;
    let mut list =
        List { cluster, resource, mode, revision, floor, cursor, keys: 0, bytes: 0, total: None };
    let series = if mode == ListMode::Keys { Series::Scan } else { Series::Other };
    let mut more = true;
    while more {
        let due = Instant::now();
        match timeout_at(start + LONG_TIMEOUT, list.read_page(&mut conn)).await {
            Ok(Ok(has_more)) => {
                cluster.record(series, due);
                more = has_more;
            }
            Ok(Err(failure)) => {
                let waited = cluster.back_off(series, due, failure).await;
                waited.map_err(|error| format!("list failed after {} keys: {error}", list.keys))?;
            }
            Err(_) => return Err(format!("listed only {} keys in {LONG_TIMEOUT:?}", list.keys)),
        }
    }
    cluster.model(resource).check_list_end(list.revision, list.cursor)?;
    Ok(list.bytes)
}

impl List<'_> {
    /// Makes one call, and returns whether more keys follow.
    async fn read_page(&mut self, conn: &mut Conn) -> Result<bool, Failure> {
        let mut request = pb::RangeRequest {
            revision: self.revision,
            limit: if let ListMode::Paged(limit) = self.mode { limit } else { 0 },
            keys_only: self.mode == ListMode::Keys,
            ..self.resource.range()
        };
        if let Bound::Excluded(id) = self.cursor {
            request.key = [&self.resource.key(id)[..], &[0]].concat().into();
        }
        let is_stream = self.mode == ListMode::Stream;
        let mut call = conn.stream(if is_stream { Rpc::RangeStream } else { Rpc::Range }).await?;
        call.sender.send(frame(&request))?;
        call.sender.finish()?;
        let (before, mut count, mut more) = (self.keys, 0, false);
        while let Some(part) = call.receiver.messages().await?.next_part().await? {
            let part = match is_stream {
                true => pb::RangeStreamResponse::decode(part.fields)
                    .map(|chunk| chunk.range_response.unwrap_or_default()),
                false => pb::RangeResponse::decode(part.fields),
            };
            let part = part.map_err(|error| Failure::InvalidResponse(error.to_string()))?;
            self.check_part(&part).map_err(Failure::InvalidResponse)?;
            (count, more) = (count.max(part.count), more || part.more);
        }
        let (keys, total) = (self.keys - before, *self.total.get_or_insert(before + count));
        let expected = if request.limit > 0 { count.min(request.limit) } else { count };
        if before + count != total || keys != expected || more != (keys < count) {
            return Err(Failure::InvalidResponse(format!(
                "{keys} keys with count {count} and more={more}, after {before} of {total} keys"
            )));
        }
        Ok(more)
    }

    fn check_part(&mut self, part: &pb::RangeResponse) -> Checked {
        if self.revision == 0 {
            self.revision = model::revision(&part.header);
        }
        let List { revision, floor, .. } = *self;
        ensure!(revision >= floor, "stale list: revision {revision} after {floor}");
        self.keys += part.kvs.len() as i64;
        self.bytes += part.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
        let mut model = self.cluster.model(self.resource);
        model.check_listed(revision, &mut self.cursor, &part.kvs, self.mode == ListMode::Keys)
    }
}
