//! Serves *transfers*: RangeStream and Snapshot calls, whose responses are too large to buffer.
//!
//! A transfer advances as its client reads. It is always a [heavy call](super::upstreams), because
//! a member delays or closes a whole connection when it leaves too much unread.

use super::call::{CallContext, REQUEST_MAX};
use super::forward;
use super::memory::{self, WriteAdmission};
use super::response::{self, Outgoing};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use client::Namespace;
use grpc::memory::{Purpose, Reservation, guarded};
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
/// Bytes for a transfer whose messages the proxy decodes. They cannot wait for memory once the
/// transfer has begun, so this leaves space for several.
const DECODED_TRANSFER_BYTES: usize = 16 << 20;

/// Forwards a transfer without decoding it.
pub async fn forward(
    context: CallContext,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (request, _reader) = forward::receive(request).await?;
    let transfer = Transfer::begin(context, TRANSFER_BYTES).await?;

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

    let transfer = Transfer::begin(context, DECODED_TRANSFER_BYTES).await?;
    let admission = WriteAdmission::new(&transfer.context.owner);
    let client = transfer.context.upstream_client().with_admission(admission.clone());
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
    reservation: Arc<Reservation>,
    /// Marks the transfer as unread while any of its frames is unsent. A client whose transfer
    /// waits for the member is thus not taken for stalled.
    unread: Weak<Reservation>,
    /// Size of the reservation.
    bytes: usize,
}

impl Transfer {
    /// Waits until the caller may start a transfer, or fails at its deadline.
    async fn begin(context: CallContext, bytes: usize) -> Result<Transfer, Status> {
        let reserving = memory::wait(&context.owner, bytes);
        let reservation = Arc::new(context.until_deadline(reserving).await??);

        let context = context.routed(u64::MAX);
        Ok(Transfer { context, reservation, unread: Weak::new(), bytes })
    }

    /// Makes the transfer last until all of `response` has been sent or dropped.
    fn end_with(mut self, response: Response<Body>) -> Response<Body> {
        let track = move |frame: Frame<Bytes>| frame.map_data(|data| self.track(data));
        response.map(|body| Body::new(body.map_frame(track)))
    }

    fn track(&mut self, data: Bytes) -> Bytes {
        let unread = self.unread.upgrade().unwrap_or_else(|| {
            let mut unread = Reservation::new(&self.context.owner);
            unread.set(Purpose::Shared, self.bytes);
            Arc::new(unread)
        });
        self.unread = Arc::downgrade(&unread);

        guarded(data, (unread, self.reservation.clone()))
    }
}

/// Passes the chunks of a `RangeStream` to `out`, encoded and without the prefix of `namespace`.
/// Each is read only once `out` has space for it.
async fn unprefix_chunks(
    mut upstream: client::Stream<pb::RangeStreamResponse>,
    namespace: &Namespace,
    admission: &WriteAdmission,
    out: &mpsc::Sender<Outgoing<()>>,
) -> Result<(), Status> {
    while let Ok(slot) = out.reserve().await {
        let Some(mut chunk) = upstream.next().await? else { break };
        if let Some(range) = &mut chunk.range_response {
            namespace.unprefix_range(range);
        }

        let encoded_fields = admission.take().cover(chunk.encode_to_vec().into())?;
        slot.send(Outgoing::encoded(encoded_fields));
    }
    Ok(())
}
