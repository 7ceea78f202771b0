//! Helpers shared by the gRPC services, and the handlers of RangeStream, Snapshot and Watch.

use crate::member_api::{Caller, MemberApi, ResponseReceiver};
use crate::memory::{Account, CallMemory};
use crate::messages::MessageReader;
use crate::response_body::{Body, StreamEncoder, StreamOptions};
use crate::spans::{self, WatchSpans};
use crate::streams::{WatchResponseStream, forward};
use api::pb::etcdserverpb as pb;
use futures_util::TryStreamExt as _;
use member::{Request, Response};
use prost::Message as _;
use std::sync::Arc;
use tokio::sync::oneshot;
use tonic::Status;

/// The gRPC service implementations for one member.
pub(crate) struct Services<M> {
    pub member: Arc<M>,
}

impl<M> Clone for Services<M> {
    fn clone(&self) -> Self {
        Services { member: self.member.clone() }
    }
}

/// Converts an etcd error to a gRPC status.
pub(crate) fn status(e: &api::Error) -> Status {
    Status::new(tonic::Code::from_i32(e.code() as i32), e.message())
}

/// Returns the status for a response whose type does not match its request, which indicates a bug.
pub(crate) fn unexpected(response: &Response) -> Status {
    Status::internal(format!("unexpected response type from the member: {response:?}"))
}

impl<M: MemberApi> Services<M> {
    /// Sends a request to the member, within a child span if the call is sampled.
    pub fn call(&self, mut caller: Caller, request: Request) -> ResponseReceiver {
        let span = caller.span.take().and_then(|parent| spans::request_span(&*parent, &request));
        let response = self.member.call(caller, request);

        match span {
            Some(span) => spans::end_on_response(span, response),
            None => response,
        }
    }

    pub async fn request(&self, caller: Caller, request: Request) -> Result<Response, api::Error> {
        // Each of the requests that a service makes has its own reservation.
        let memory = caller.memory.map(|memory| CallMemory::new(&memory.owner()));
        let caller = Caller { reads_ranges_in_parts: false, memory: memory.clone(), ..caller };
        let response = self.call(caller, request).await?;

        match response {
            Response::LargeRange(encoded) => {
                let range = pb::RangeResponse::decode(encoded.first);
                range.map(Response::Range).map_err(|e| api::Error::Other(e.to_string().into()))
            }
            response => Ok(response),
        }
    }

    pub fn range_stream(
        &self,
        caller: Caller,
        request: pb::RangeRequest,
        options: StreamOptions,
    ) -> Body {
        let span = caller
            .span
            .as_deref()
            .map(|parent| spans::range_span(parent, "range_streaming", &request));
        // The closure owns the span, which therefore ends with the stream.
        let failed = move |e: api::Error| {
            if let Some(span) = &span {
                span.record_error(e.message());
            }
            status(&e)
        };

        let responses = self.member.range_stream(caller, request).map_err(failed);
        StreamEncoder::body(responses, options)
    }

    pub fn snapshot(&self, caller: Caller, _: pb::SnapshotRequest, options: StreamOptions) -> Body {
        StreamEncoder::body(self.member.snapshot(caller).map_err(|e| status(&e)), options)
    }

    pub fn watch(&self, caller: Caller, requests: MessageReader, options: StreamOptions) -> Body {
        let spans = caller
            .span
            .clone()
            .map(|parent| WatchSpans::new(parent, Account::new(requests.owner())));
        let client = options.call_metrics.as_ref().and_then(|call| call.client());
        let client = client.unwrap_or_default().to_owned();
        let stream = self.member.watch(caller, client, requests.owner().clone());

        let (failed, failure) = oneshot::channel();
        let ledger = crate::watch_ledger::WatchLedger::new(requests.owner());
        let responses = WatchResponseStream::new(
            stream.responses,
            stream.taken,
            failure,
            ledger.clone(),
            requests.owner(),
        );

        // Read requests in a separate task, so that they are processed even while the client is not
        // reading responses.
        tokio::spawn(forward(requests, stream.requests, failed, ledger, spans.clone()));

        StreamEncoder::with_encoder(
            responses.traced(spans),
            crate::streams::ResponseBatch::append,
            |_| false,
            options,
        )
    }
}
