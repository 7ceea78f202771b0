//! Serves *transfers*: RangeStream and Snapshot calls, whose responses are too large to buffer.
//!
//! A transfer advances as its client reads. It is always a [heavy call](super::upstreams), because
//! a member delays or closes a whole connection when it leaves too much unread.

use super::call::{CallContext, REQUEST_MAX};
use super::forward;
use super::memory::{Guard, READS, ReadAdmission, TRANSFERS, WaitingAdmission};
use super::response::{self, Outgoing};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use client::Namespace;
use grpc::handler::guarded;
use grpc::{Account, RequestReader};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use oxetcd_net::producer;
use prost::Message as _;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;

/// Estimated bytes that an unread transfer holds: an HTTP/2 window and connection buffers.
const TRANSFER_BYTES: usize = 2 << 20;
/// Number of bytes after which a transfer has made progress, so that its unread time starts again.
const PROGRESS_BYTES: usize = 256 << 10;

/// Forwards a transfer without decoding it.
pub async fn forward(
    context: CallContext,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (request, _reader) = forward::receive(request).await?;
    let transfer = Transfer::begin(context).await?;

    let response = forward::send(&transfer.context, request).await?;
    Ok(transfer.end_with(response))
}

/// Serves `RangeStream`, adding the prefix of `namespace` to the requested range and stripping
/// it from the keys in each streamed response.
pub async fn range_stream(
    namespace: Namespace,
    context: CallContext,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let mut reader = RequestReader::new(request, REQUEST_MAX)?;
    let mut range = reader.single().await?;
    namespace.prefix_range(&mut range)?;

    let transfer = Transfer::begin(context).await?;
    let admission = ReadAdmission::new(&READS, &transfer.context.owner, 0);
    let waiting = Arc::new(WaitingAdmission(admission.clone()));
    let client = transfer.context.upstream_client().with_admission(waiting);
    let upstream = Box::pin(client.range_stream(range)).await?;

    let chunks = producer::spawn(1, grpc::aborted_status, |out| async move {
        unprefix_chunks(upstream, &namespace, &admission, &out).await
    });

    let account = Account::new(&transfer.context.owner);
    let response = response::streaming(chunks, account, reader.is_gzip());
    Ok(transfer.end_with(response))
}

/// The upstream client and the memory of one running transfer.
struct Transfer {
    context: CallContext,
    reservation: Arc<Guard>,
    /// Marks the transfer as unread while any of its frames is unsent. A client whose transfer
    /// waits for the member is thus not taken for stalled.
    unread: Weak<Guard>,
    /// Number of bytes in the frames that share `unread`.
    marked_bytes: usize,
}

impl Transfer {
    /// Waits until the caller may start a transfer, or fails at its deadline.
    async fn begin(context: CallContext) -> Result<Transfer, Status> {
        let reserving = TRANSFERS.reserve(&context.owner, TRANSFER_BYTES);
        let reservation = Arc::new(context.until_deadline(reserving).await?);

        let context = context.routed(u64::MAX);
        Ok(Transfer { context, reservation, unread: Weak::new(), marked_bytes: 0 })
    }

    /// Makes the transfer last until all of `response` has been sent or dropped.
    fn end_with(mut self, response: Response<Body>) -> Response<Body> {
        let track = move |frame: Frame<Bytes>| frame.map_data(|data| self.track(data));
        response.map(|body| Body::new(body.map_frame(track)))
    }

    fn track(&mut self, data: Bytes) -> Bytes {
        let unread = match self.unread.upgrade() {
            Some(unread) if self.marked_bytes < PROGRESS_BYTES => unread,
            _ => {
                self.marked_bytes = 0;
                Arc::new(TRANSFERS.mark_unread(&self.context.owner, TRANSFER_BYTES))
            }
        };
        self.unread = Arc::downgrade(&unread);
        self.marked_bytes += data.len();

        guarded(data, (unread, self.reservation.clone()))
    }
}

/// Passes the chunks of a `RangeStream` to `out`, encoded and without the prefix of `namespace`.
/// Each is read only once `out` has space for it.
async fn unprefix_chunks(
    mut upstream: client::Stream<pb::RangeStreamResponse>,
    namespace: &Namespace,
    admission: &ReadAdmission,
    out: &mpsc::Sender<Outgoing<()>>,
) -> Result<(), Status> {
    while let Ok(slot) = out.reserve().await {
        let Some(mut chunk) = upstream.next().await? else { break };
        if let Some(range) = &mut chunk.range_response {
            namespace.unprefix_range(range);
        }

        let encoded_fields = admission.count_until_read(chunk.encode_to_vec());
        admission.release(&READS);
        slot.send(Outgoing { message: (), encoded_fields });
    }
    Ok(())
}
