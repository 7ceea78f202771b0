//! Serves `Lease.LeaseKeepAlive`.
//!
//! Clients often open a stream for a single keepalive, so setup must be cheap: the response body
//! itself reads the first requests. After the second request, a separate task takes over reading.
//! That task keeps renewing leases even when the client is not reading responses, for example
//! because other streams have filled its flow control window.

use crate::accounting::memory::{Account, CallMemory, Charge};
use crate::member_api::{Caller, MemberApi, ResponseReceiver};
use crate::messages::reader::{MessageReader, ReadError, malformed, read_error_status};
use crate::messages::response_body::{Body, StreamEncoder, StreamOptions};
use crate::services::{Services, count_failure};
use crate::status::{aborted_status, status, unexpected};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use member::{Request, Response};
use oxetcd_net::producer::{self, ProducerStream};
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::Status;

/// Maximum number of a stream's keepalives in each of two queues: the channel from its reader task,
/// and `KeepAlive::pending`. The stream is not read while both are full.
const QUEUE_MAX: usize = 1024;
/// Bytes of a queued keepalive: its response channel and its slot in the queue.
const QUEUED_COST: usize = size_of::<Result<Response, api::Error>>() + 256;
/// Auth token length in bytes at which a stream's keepalive queue limit is halved. The token is
/// verified for each keepalive, so shorter queues bound the work wasted on a huge invalid token.
const TOKEN_UNIT: usize = 16 << 10;

/// A keepalive that was submitted to the member, and its memory. The first two keepalives of a
/// stream are not charged.
type Queued = (ResponseReceiver, Option<CallMemory>);

fn queue_limit(caller: &Caller) -> usize {
    QUEUE_MAX.div_ceil(1 + caller.token_len() / TOKEN_UNIT)
}

/// A stream that yields one response per keepalive request, in order. Requests are submitted
/// concurrently, because all leases of a client share one stream and must not wait for each other.
struct KeepAlive<M> {
    services: Services<M>,
    caller: Caller,
    requests: ReadState,
    pending: VecDeque<Queued>,
    /// The error from reading a request. It is sent after the responses to all earlier requests.
    failed: Option<Status>,
}

/// The state of reading a keepalive stream's requests.
enum ReadState {
    /// Waiting for the first request.
    First(MessageReader),
    /// Waiting for the second request.
    Second(MessageReader),
    /// A separate task reads the requests and submits them to the member.
    Spawned(ProducerStream<Queued, Status>),
    Ended,
}

impl<M: MemberApi> Services<M> {
    pub fn keep_alive(
        &self,
        caller: Caller,
        requests: MessageReader,
        options: StreamOptions,
    ) -> Body {
        let requests = ReadState::First(requests);
        let stream = KeepAlive {
            services: self.clone(),
            caller,
            requests,
            pending: VecDeque::new(),
            failed: None,
        };

        StreamEncoder::with_pending_check(stream, |stream| !stream.pending.is_empty(), options)
    }
}

/// Decodes one keepalive and submits it to the member. Returns `None` at the end of the request
/// stream.
fn submit<M: MemberApi>(
    services: &Services<M>,
    caller: &Caller,
    message: Result<Option<Bytes>, ReadError>,
    charge: Option<Charge>,
) -> Result<Option<Queued>, Status> {
    let request = read(message).inspect_err(|err| count_failure("lease-keepalive", err))?;
    let Some(request) = request else { return Ok(None) };

    let mut caller = caller.clone();
    caller.memory = caller.memory.map(|memory| memory.nested(charge));
    let memory = caller.memory.clone();
    Ok(Some((services.call(caller, Request::LeaseKeepAlive(request)), memory)))
}

fn read(
    message: Result<Option<Bytes>, ReadError>,
) -> Result<Option<pb::LeaseKeepAliveRequest>, Status> {
    let message = message.map_err(read_error_status)?;
    message.map(api::wire::decode).transpose().map_err(|e| malformed(&e))
}

/// Reads and submits keepalives until the request stream ends.
async fn read_loop<M: MemberApi>(
    services: Services<M>,
    caller: Caller,
    mut requests: MessageReader,
    submitted: mpsc::Sender<Queued>,
) -> Result<(), Status> {
    let account = Account::new(requests.owner());
    loop {
        // Wait for room in the queue. When memory is short, wait for an empty queue instead of
        // failing, because the client would lose its leases.
        let charge = account.charge(QUEUED_COST).ok();
        let slots = if charge.is_some() { 1 } else { submitted.max_capacity() };
        let reserved = tokio::select! {
            biased;
            reserved = submitted.reserve_many(slots) => reserved,
            err = requests.stalled() => return Err(err),
        };
        let permit = reserved.ok().and_then(|mut permits| permits.next());
        let permit = permit.ok_or_else(aborted_status)?;

        // Read one keepalive and submit it.
        let message = requests.message().await;
        match submit(&services, &caller, message, charge)? {
            Some(queued) => permit.send(queued),
            None => return Ok(()),
        }
    }
}

impl<M: MemberApi> KeepAlive<M> {
    /// Submits the requests that have arrived, up to the queue limit.
    fn submit_ready(&mut self, cx: &mut Context<'_>) {
        while self.pending.len() < queue_limit(&self.caller).max(2) {
            // Submit the next request, or take one that the reader task has submitted. `Ok(None)`
            // is the end of the request stream.
            let submitted = match &mut self.requests {
                ReadState::First(requests) | ReadState::Second(requests) => {
                    let Poll::Ready(message) = requests.poll_message(cx) else { return };
                    submit(&self.services, &self.caller, message, None)
                }
                ReadState::Spawned(from_reader) => {
                    let Poll::Ready(queued) = from_reader.poll_recv(cx) else { return };
                    queued.transpose()
                }
                ReadState::Ended => return,
            };

            // After the second request, a separate task takes over reading.
            let previous = std::mem::replace(&mut self.requests, ReadState::Ended);
            self.requests = match (previous, &submitted) {
                (_, Ok(None) | Err(_)) => ReadState::Ended,
                (ReadState::First(requests), _) => ReadState::Second(requests),
                (ReadState::Second(requests), _) => self.spawn_reader(requests),
                (spawned, _) => spawned,
            };

            match submitted {
                Ok(Some(queued)) => self.pending.push_back(queued),
                Ok(None) => {}
                Err(err) => self.failed = Some(err),
            }
        }
    }

    fn spawn_reader(&self, requests: MessageReader) -> ReadState {
        let services = self.services.clone();
        let caller = self.caller.clone();
        let read = |submitted| read_loop(services, caller, requests, submitted);

        ReadState::Spawned(producer::spawn(queue_limit(&self.caller), aborted_status, read))
    }
}

impl<M: MemberApi> Stream for KeepAlive<M> {
    type Item = Result<pb::LeaseKeepAliveResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.submit_ready(cx);

        let Some((first, _)) = this.pending.front_mut() else {
            let failed = this.failed.take();
            return match this.requests {
                ReadState::Ended => Poll::Ready(failed.map(Err)),
                _ => Poll::Pending,
            };
        };

        let result = ready!(Pin::new(first).poll(cx));
        this.pending.pop_front();

        Poll::Ready(Some(match result {
            Ok(Response::LeaseKeepAlive(response)) => Ok(response),
            Ok(other) => Err(unexpected(&other)),
            Err(e) => Err(status(&e)),
        }))
    }
}
