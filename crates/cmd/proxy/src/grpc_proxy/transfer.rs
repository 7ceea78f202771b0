//! Serves *transfers*: RangeStream and Snapshot calls, whose responses are too large to buffer.
//!
//! A transfer advances as its client reads. It has an upstream connection to itself, because a
//! member delays or closes a whole connection when it leaves too much unread.

use super::call::{CallContext, REQUEST_MAX};
use super::forward;
use super::memory::{Guard, READS, ReadAdmission, TRANSFERS, WaitingAdmission};
use super::response::{self, Outgoing};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use client::{Client, Namespace};
use grpc::handler::guarded;
use grpc::{Account, Owner, RequestReader};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use prost::Message as _;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

/// Estimated bytes that an unread transfer holds: an HTTP/2 window and connection buffers.
const TRANSFER_BYTES: usize = 2 << 20;
/// Maximum number of upstream clients that stay connected for later transfers.
const IDLE_MAX: usize = 32;

/// Runs the transfers of all proxy clients.
#[derive(Debug)]
pub struct Transfers {
    /// The proxy's shared client, which knows the current endpoints.
    cluster: Client,
    idle: Mutex<Vec<Client>>,
}

impl Transfers {
    pub fn new(cluster: Client) -> Arc<Transfers> {
        Arc::new(Transfers { cluster, idle: Mutex::default() })
    }

    /// Forwards a transfer without decoding it.
    pub async fn forward(
        self: &Arc<Self>,
        context: &CallContext,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let (request, _reader) = forward::receive(request).await?;
        let transfer = self.begin(context).await?;

        let response = forward::send(&transfer.client, context, request).await?;
        Ok(transfer.end_with(response))
    }

    /// Serves `RangeStream`, adding the prefix of `namespace` to the requested range and stripping
    /// it from the keys in each streamed response.
    pub async fn range_stream(
        self: &Arc<Self>,
        namespace: Namespace,
        context: &CallContext,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let mut reader = RequestReader::new(request, REQUEST_MAX)?;
        let mut range = reader.single().await?;
        namespace.prefix_range(&mut range)?;

        let transfer = self.begin(context).await?;
        let admission = ReadAdmission::new(&READS, &context.owner, 0);
        let waiting = Arc::new(WaitingAdmission(admission.clone()));
        let client = context.upstream_client(&transfer.client).with_admission(waiting);
        let upstream = Box::pin(client.range_stream(range)).await?;

        let (out, chunks) = mpsc::channel(1);
        tokio::spawn(async move {
            tokio::select! {
                () = unprefix_chunks(upstream, &namespace, &admission, &out) => {}
                () = out.closed() => {}
            }
        });

        let account = Account::new(&context.owner);
        let response = response::streaming(ReceiverStream::new(chunks), account, reader.is_gzip());
        Ok(transfer.end_with(response))
    }

    /// Waits until the caller may start a transfer, or fails at its deadline.
    async fn begin(self: &Arc<Self>, context: &CallContext) -> Result<Transfer, Status> {
        let owner = context.owner.clone();
        let reservation = context.until_deadline(TRANSFERS.reserve(&owner, TRANSFER_BYTES)).await?;

        let idle = self.idle.lock().pop();
        let client = idle.unwrap_or_else(|| self.cluster.with_new_connections());
        client.copy_endpoints_from(&self.cluster);

        let reservation = Arc::new(reservation);
        Ok(Transfer { transfers: self.clone(), client, owner, reservation, unread: Weak::new() })
    }
}

/// The upstream client and the memory of one running transfer.
struct Transfer {
    transfers: Arc<Transfers>,
    client: Client,
    owner: Owner,
    reservation: Arc<Guard>,
    /// Marks the transfer as unread while any of its frames is unsent. A client whose transfer
    /// waits for the member is thus not taken for stalled.
    unread: Weak<Guard>,
}

impl Transfer {
    /// Makes the transfer last until all of `response` has been sent or dropped.
    fn end_with(mut self, response: Response<Body>) -> Response<Body> {
        let track = move |frame: Frame<Bytes>| frame.map_data(|data| self.track(data));
        response.map(|body| Body::new(body.map_frame(track)))
    }

    fn track(&mut self, data: Bytes) -> Bytes {
        let mark_unread = || Arc::new(TRANSFERS.mark_unread(&self.owner, TRANSFER_BYTES));
        let unread = self.unread.upgrade().unwrap_or_else(mark_unread);
        self.unread = Arc::downgrade(&unread);

        guarded(data, (unread, self.reservation.clone()))
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut idle = self.transfers.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push(self.client.clone());
        }
    }
}

/// Passes the chunks of a `RangeStream` to `out`, encoded and without the prefix of `namespace`.
/// Each is read only once `out` has space for it.
async fn unprefix_chunks(
    mut upstream: client::Stream<pb::RangeStreamResponse>,
    namespace: &Namespace,
    admission: &ReadAdmission,
    out: &mpsc::Sender<Result<Outgoing<()>, Status>>,
) {
    while let Ok(slot) = out.reserve().await {
        let mut chunk = match upstream.next().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => return,
            Err(error) => return slot.send(Err(error.into())),
        };
        if let Some(range) = &mut chunk.range_response {
            namespace.unprefix_range(range);
        }

        let encoded_fields = admission.count_until_read(chunk.encode_to_vec());
        admission.release(&READS);
        slot.send(Ok(Outgoing { message: (), encoded_fields }));
    }
}
