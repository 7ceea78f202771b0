//! The server side of `KV.RangeStream`, large `KV.Range` responses and `Maintenance.Snapshot`.
//!
//! All are pulled by the transport: a bounded step runs on a reader thread only when the client
//! can accept its result. While the client is not reading, a stream uses no thread and holds no
//! [`Applied`]. A RangeStream then pins nothing, and [`crate::runtime::state::db_snapshot`] bounds
//! the pages that a Snapshot stream pins.
//!
//! Every step of a streaming RPC checks the caller's current permissions, so revoking them ends the
//! stream.

use super::handles::Handles;
use super::readers::{Readers, client_error};
use crate::runtime::observation::log_lines::SnapshotSave;
use crate::runtime::state::db_snapshot::{OutgoingSnapshot, ReadError};
use api::pb::etcdserverpb as pb;
use aws_lc_rs::digest;
use bytes::Bytes;
use futures_util::{TryFutureExt as _, TryStreamExt as _, stream};
use grpc::memory::{CallMemory, Purpose, Reservation};
use grpc::{ChunkStream, Owner};
use member::fair::{Class, Flow};
use member::{Principal, Request, access};
use oxetcd_net::producer;
use prost::Message as _;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;
use store::{Applied, RangeCursor, RangeStream, YieldHook};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// Bytes of RangeStream response messages after which one job on a reader thread ends. A job may
/// read several messages, because a stream's first messages are small and would otherwise each cost
/// a round trip to a reader thread.
const RANGE_STEP_BYTES: usize = 64 << 10;
/// Bytes in one message of a Snapshot stream (etcd's `snapshotSendBufferSize`).
const SNAPSHOT_MESSAGE_BYTES: usize = 32 << 10;
/// Bytes of the database snapshot that one job on a reader thread reads for a Snapshot RPC.
const SNAPSHOT_STEP_BYTES: usize = 8 * SNAPSHOT_MESSAGE_BYTES;

/// Returns the stream of response messages for a RangeStream `request`. Reading starts when
/// `admitted` yields the caller's principal, which signals that the published state is new enough.
pub fn range(
    handles: Arc<Handles>,
    readers: Readers,
    admitted: oneshot::Receiver<Result<(Principal, Flow), api::Error>>,
    request: pb::RangeRequest,
    memory: CallMemory,
) -> ChunkStream<pb::RangeStreamResponse> {
    let start = async move {
        // Wait for admission, then open a cursor and check the caller's permissions.
        let (principal, flow) = admitted.await.unwrap_or(Err(api::Error::Stopped))?;
        let applied = handles.applied.load();
        let mut cursor = applied
            .range_stream(&request, handles.limits.max_request_bytes)
            .map_err(|e| client_error(&handles, e))?;
        let request = Request::Range(request);
        access::check_read(&principal, &request, &applied)?;

        // Read the first message on this thread if that is cheap.
        failpoint::point!("beforeRangeStreamChunk");
        let first = cursor
            .try_next_chunk_inline(&applied)
            .transpose()
            .map_err(|e| client_error(&handles, e))?;

        // Leave the other messages to the reader threads.
        let reader = if cursor.is_done() {
            None
        } else {
            let principal = principal.without_auth_revision();
            Some(RangeReader { handles, principal, request, cursor, memory, flow })
        };
        let rest = remaining_chunks(readers, reader);

        let first = stream::iter(first.map(Ok));
        Ok(futures_util::StreamExt::chain(first, rest))
    };

    let chunks = start.try_flatten_stream();
    Box::pin(chunks.map_ok(|chunk| pb::RangeStreamResponse { range_response: Some(chunk) }))
}

/// Returns the messages that `reader` has yet to read. Each step runs on a reader thread, once the
/// transport has taken the messages of the step before it.
fn remaining_chunks(
    readers: Readers,
    reader: Option<RangeReader>,
) -> impl stream::Stream<Item = Result<pb::RangeResponse, api::Error>> {
    let steps = stream::try_unfold((readers, reader), |(readers, reader)| async move {
        let Some(reader) = reader else { return Ok(None) };
        let (chunks, reader, reservation) = in_task(reader.next_chunks(readers.clone())).await?;

        // The transport moves the reservation to the encoded messages.
        *reader.memory.lock() = reservation;
        let rest = if reader.cursor.is_done() { None } else { Some(reader) };
        Ok(Some((stream::iter(chunks.into_iter().map(Ok)), (readers, rest))))
    });

    steps.try_flatten()
}

/// Runs `step` in a task that is canceled on drop. A stream is not polled while its client does
/// not read, and a step that has reserved memory must finish regardless.
async fn in_task<T: Send + 'static>(
    step: impl Future<Output = Result<T, api::Error>> + Send + 'static,
) -> Result<T, api::Error> {
    let mut task = JoinSet::new();
    task.spawn(step);
    task.join_next().await.and_then(Result::ok).unwrap_or(Err(api::Error::Stopped))
}

/// The part of a RangeStream that is still to be read.
struct RangeReader {
    handles: Arc<Handles>,
    principal: Principal,
    /// The original request, for permission checks.
    request: Request,
    cursor: RangeStream,
    memory: CallMemory,
    flow: Flow,
}

impl RangeReader {
    /// Reads the next messages once there is memory for them, and returns them with that memory.
    async fn next_chunks(
        mut self,
        readers: Readers,
    ) -> Result<(Vec<pb::RangeResponse>, RangeReader, Reservation), api::Error> {
        let owner = self.memory.owner();
        let mut memory = Reservation::new(&owner);
        loop {
            let step = readers.range_step(self.flow, move |yield_hook| {
                Ok((self.step(&mut memory, yield_hook)?, self, memory))
            });

            match step.await? {
                (RangeStep::Chunks(chunks), reader, memory) => return Ok((chunks, reader, memory)),
                (RangeStep::NeedsMemory(bytes), reader, _) => {
                    self = reader;
                    memory = Reservation::wait(&owner, bytes).await?;
                }
            }
        }
    }

    /// Reads one message, and then further ones while they are small.
    fn step(
        &mut self,
        memory: &mut Reservation,
        yield_hook: YieldHook<'_>,
    ) -> Result<RangeStep, api::Error> {
        let mut chunks = Vec::new();
        let mut bytes = 0;
        while bytes < RANGE_STEP_BYTES && !self.cursor.is_done() {
            let needed = self.cursor.plan_chunk(&self.handles.applied.load())?;
            if chunks.is_empty() && !memory.try_start(needed) {
                return Ok(RangeStep::NeedsMemory(needed));
            }
            if !chunks.is_empty() && needed > 2 * RANGE_STEP_BYTES {
                break;
            }

            failpoint::point!("beforeRangeStreamChunk");
            let applied = self.handles.applied.load_full();
            access::check_read(&self.principal, &self.request, &applied)?;

            let chunk = self
                .cursor
                .next_chunk(&applied, yield_hook)
                .map_err(|e| client_error(&self.handles, e))?;
            applied.drop_throttled(yield_hook);

            bytes += chunk.as_ref().map_or(0, pb::RangeResponse::encoded_len);
            chunks.extend(chunk);
        }

        memory.set_purpose(Purpose::Transit);
        Ok(RangeStep::Chunks(chunks))
    }
}

enum RangeStep {
    Chunks(Vec<pb::RangeResponse>),
    /// The next message must wait for this many bytes.
    NeedsMemory(usize),
}

/// Returns the remaining parts of a large Range response. Each is read while the one before it is
/// being sent.
///
/// Once the response's revision is compacted, it pins backend pages. All remaining parts are then
/// read at once if there is memory for them, so that the client may take as long as it likes.
pub fn range_rest(
    handles: Arc<Handles>,
    readers: Readers,
    mut cursor: RangeCursor,
    owner: Owner,
) -> ChunkStream<Bytes> {
    let flow = Flow { user: cursor.user, client: owner.id(), class: Class::Read };

    let read_parts = move |sender: mpsc::Sender<Bytes>| async move {
        let mut compactions = handles.applied.compactions();
        let revision = cursor.pin().revision();

        // After a compaction, the remaining parts are buffered if their memory can be reserved.
        let mut buffered = VecDeque::new();
        let mut reservation = None;
        let mut is_compacted = false;

        while cursor.bytes_left() > 0 {
            // Wait until the client can take a part, unless memory for all parts is reserved.
            if reservation.is_none() {
                tokio::select! {
                    biased;
                    _ = compactions.wait_for(|compacted| *compacted > revision), if !is_compacted => {
                        let mut rest = Reservation::new(&owner);
                        reservation = rest.try_start(cursor.bytes_left()).then_some(rest);
                        is_compacted = true;
                        continue;
                    }
                    slot = sender.reserve() => if slot.is_err() { return Err(api::Error::Canceled) },
                }
            }

            let (part, advanced) = read_part(handles.clone(), &readers, flow, cursor).await?;
            cursor = advanced;

            if reservation.is_some() {
                // Keep sending, because a connection that receives nothing counts as stalled.
                buffered.push_back(part);
                if let Ok(slot) = sender.try_reserve()
                    && let Some(oldest) = buffered.pop_front()
                {
                    slot.send(oldest);
                }
            } else {
                let _ = sender.send(part).await;
            }
        }

        // Release the pinned pages before waiting for the client to take the buffered parts.
        drop(cursor);
        if let Some(reservation) = &mut reservation {
            reservation.set(Purpose::Transit, buffered.iter().map(Bytes::len).sum());
        }

        for part in buffered {
            let _ = sender.send(part).await;
        }
        Ok(())
    };

    Box::pin(producer::spawn(1, || api::Error::Stopped, read_parts))
}

/// Reads the next part of a large Range response on a reader thread, and returns it with the
/// advanced cursor.
async fn read_part(
    handles: Arc<Handles>,
    readers: &Readers,
    flow: Flow,
    mut cursor: RangeCursor,
) -> Result<(Bytes, RangeCursor), api::Error> {
    let read = readers.range_step(flow, move |yield_hook| {
        let part = cursor.next_window(&handles.applied.load_full(), &|bytes| {
            yield_hook(bytes);
            true
        });
        let part = part.map_err(|e| client_error(&handles, e))?;
        Ok((part, cursor))
    });
    read.await
}

/// Returns the messages of a database snapshot, followed by one with its SHA-256 digest. `opened`
/// yields the caller, the snapshot and the fields that all messages share.
pub fn snapshot(
    handles: Arc<Handles>,
    readers: Readers,
    owner: Owner,
    opened: impl Future<
        Output = Result<(Principal, OutgoingSnapshot, pb::SnapshotResponse), api::Error>,
    > + Send
    + 'static,
) -> ChunkStream<pb::SnapshotResponse> {
    let steps = opened.map_ok(|(principal, db_snapshot, template)| {
        let principal = principal.without_auth_revision();
        let digest = digest::Context::new(&digest::SHA256);
        let started = Instant::now();
        let log = SnapshotSave::start(db_snapshot.size(), &template.version);
        let reader = SnapshotReader {
            owner,
            handles,
            principal,
            db_snapshot,
            template,
            digest,
            sent: 0,
            started,
            log,
        };

        stream::try_unfold((readers, Some(reader)), |(readers, reader)| async move {
            let Some(reader) = reader else { return Ok(None) };
            let (messages, reader) = in_task(reader.next_messages(readers.clone())).await?;
            let messages = stream::iter(messages.into_iter().map(Ok));
            Ok(Some((messages, (readers, reader))))
        })
    });

    Box::pin(steps.try_flatten_stream().try_flatten())
}

/// The part of a Snapshot stream that is still to be read.
struct SnapshotReader {
    owner: Owner,
    handles: Arc<Handles>,
    principal: Principal,
    db_snapshot: OutgoingSnapshot,
    template: pb::SnapshotResponse,
    /// AWS-LC hashes twice as fast as the `sha2` crate on CPUs without SHA instructions.
    digest: digest::Context,
    /// Bytes read so far.
    sent: u64,
    started: Instant,
    log: SnapshotSave,
}

impl SnapshotReader {
    async fn next_messages(
        self,
        readers: Readers,
    ) -> Result<(Vec<pb::SnapshotResponse>, Option<SnapshotReader>), api::Error> {
        let memory = Reservation::wait(&self.owner, SNAPSHOT_STEP_BYTES).await?;
        readers.snapshot_step(move |yield_hook| self.step(memory, yield_hook)).await
    }

    /// Reads the next response messages of the Snapshot stream. Also returns `self` if more remain
    /// to be read.
    fn step(
        mut self,
        mut memory: Reservation,
        yield_hook: YieldHook<'_>,
    ) -> Result<(Vec<pb::SnapshotResponse>, Option<SnapshotReader>), api::Error> {
        self.check_access(&self.handles.applied.load())?;

        let total = self.db_snapshot.size();
        let step_bytes = (total - self.sent).min(SNAPSHOT_STEP_BYTES as u64);
        let mut buffer = vec![0; step_bytes as usize];
        self.db_snapshot.read(self.sent, &mut buffer).map_err(|error| match error {
            ReadError::Aborted => {
                api::Error::Coded(api::Code::Unavailable, error.to_string().into())
            }
            ReadError::Disk(e) => client_error(&self.handles, e),
        })?;

        memory.set_purpose(Purpose::Transit);
        let mut buffer = memory.attach(buffer.into());
        let mut messages = Vec::new();
        let message = |blob, remaining_bytes| pb::SnapshotResponse {
            remaining_bytes,
            blob,
            ..self.template.clone()
        };

        while !buffer.is_empty() {
            let blob = buffer.split_to(buffer.len().min(SNAPSHOT_MESSAGE_BYTES));
            self.digest.update(&blob);
            yield_hook(blob.len());
            self.sent += blob.len() as u64;
            messages.push(message(blob, total - self.sent));
        }

        if self.sent < total {
            return Ok((messages, Some(self)));
        }

        let checksum = Bytes::copy_from_slice(self.digest.finish().as_ref());
        messages.push(message(checksum, 0));
        self.log.finish();
        self.handles.journal.record_backup("a client downloaded a snapshot");
        metrics::BACKEND_SNAPSHOT.observe_seconds(self.started.elapsed());
        Ok((messages, None))
    }

    fn check_access(&self, applied: &Applied) -> Result<(), api::Error> {
        let auth_info = self.principal.auth_info(applied.auth())?;
        applied.auth().check_admin(&auth_info)
    }
}
