//! What each gRPC method does. [`methods`] is the table of all of them.
//!
//! Most unary methods only pass their request to the member. Streams and the other services have a
//! file each, which adds its handlers to [`Services`]. RangeStream and Snapshot are in this one.

mod concurrency;
mod health;
mod keepalive;
pub(crate) mod methods;
mod recovery;
mod usage;
pub(crate) mod watch;
mod watch_ledger;

use crate::member_api::{Caller, MemberApi, ResponseReceiver};
use crate::messages::response_body::{Body, StreamEncoder, StreamOptions};
use crate::observation::spans::{self, Attribute, Span};
use crate::status::status;
use api::pb::etcdserverpb as pb;
use futures_util::TryStreamExt as _;
use member::{Request, Response};
use prost::Message as _;
use std::sync::Arc;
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

impl<M: MemberApi> Services<M> {
    /// Sends a request to the member, within a child span if the call is sampled.
    pub fn call(&self, mut caller: Caller, request: Request) -> ResponseReceiver {
        let span = caller.span.take().and_then(|parent| spans::request_span(&*parent, &request));
        let response = self.member.call(caller, request);

        match span {
            Some(span) => end_on_response(span, response),
            None => response,
        }
    }

    pub async fn request(&self, caller: Caller, request: Request) -> Result<Response, api::Error> {
        let memory = caller.memory.map(|memory| memory.nested(None));
        let caller = Caller { reads_ranges_in_parts: false, memory, ..caller };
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
}

/// Passes the member's response on, and ends `span` when it arrives or the call is canceled.
fn end_on_response(span: Box<dyn Span>, response: ResponseReceiver) -> ResponseReceiver {
    let (mut sender, receiver) = ResponseReceiver::channel();
    tokio::spawn(async move {
        let result = tokio::select! {
            result = response => result,
            () = sender.closed() => return span.record_error("context canceled"),
        };

        match &result {
            Ok(Response::LeaseGrant(granted)) => span.set("id", Attribute::Int(granted.id)),
            Ok(_) => {}
            Err(e) => span.record_error(e.message()),
        }

        drop(span);
        let _ = sender.send(result);
    });

    receiver
}

/// Records a failure to receive a stream request in the metrics, unless the client canceled the
/// stream.
fn count_failure(api: &str, err: &Status) {
    if err.code() != tonic::Code::Cancelled {
        metrics::STREAM_FAILURES.with(&["receive", api]).inc();
    }
}
