//! Helpers shared by the gRPC services, and the handlers of RangeStream, Snapshot and Watch.

use crate::answers::{Body, Streamed, Terms};
use crate::backend::{Answer, Caller, Member};
use crate::budget::Account;
use crate::messages::Messages;
use crate::spans::{self, WatchSpans};
use crate::streams::{Watching, forward};
use api::pb::etcdserverpb as pb;
use futures_util::TryStreamExt as _;
use prost::Message as _;
use server::{Request, Response};
use std::sync::Arc;
use tokio::sync::oneshot;
use tonic::Status;

/// The gRPC service implementations for one member.
pub(crate) struct Services<M>(pub Arc<M>);

impl<M> Clone for Services<M> {
    fn clone(&self) -> Self {
        Services(self.0.clone())
    }
}

/// Converts an etcd error to a gRPC status.
pub(crate) fn status(e: &api::Error) -> Status {
    Status::new(tonic::Code::from_i32(e.code() as i32), e.message())
}

/// Returns the status for a response whose type does not match its request, which indicates a bug.
pub(crate) fn unexpected(answer: &Response) -> Status {
    Status::internal(format!("unexpected response type from the member: {answer:?}"))
}

impl<M: Member> Services<M> {
    /// Sends a request to the member, within a child span if the call is sampled.
    pub fn call(&self, mut caller: Caller, request: Request) -> Answer {
        match caller.span.take().and_then(|parent| spans::request_span(&*parent, &request)) {
            Some(span) => spans::end_on_response(span, self.0.call(caller, request)),
            None => self.0.call(caller, request),
        }
    }

    pub async fn ask(&self, caller: Caller, request: Request) -> Result<Response, api::Error> {
        match self.call(caller, request).await.unwrap_or(Err(api::Error::Stopped))? {
            Response::LargeRange(mut encoded) => {
                let range = pb::RangeResponse::decode(encoded.take(usize::MAX).as_slice());
                range.map(Response::Range).map_err(|e| api::Error::Other(e.to_string().into()))
            }
            response => Ok(response),
        }
    }

    pub fn range_stream(&self, caller: Caller, request: pb::RangeRequest, terms: Terms) -> Body {
        let span = caller.span.as_deref().map(|parent| spans::range_span(parent, "range_streaming", &request));
        // The closure owns the span, which therefore ends with the stream.
        let failed = move |e: api::Error| {
            if let Some(span) = &span {
                span.record_error(e.message());
            }
            status(&e)
        };
        Streamed::body(self.0.range_stream(caller, request, terms.claim.owner().clone()).map_err(failed), terms)
    }

    pub fn snapshot(&self, caller: Caller, _: pb::SnapshotRequest, terms: Terms) -> Body {
        Streamed::body(self.0.snapshot(caller).map_err(|e| status(&e)), terms)
    }

    pub fn watch(&self, caller: Caller, requests: Messages, terms: Terms) -> Body {
        let spans = caller.span.clone().map(|parent| WatchSpans::new(parent, Account::new(requests.owner())));
        let stream = self.0.watch(caller);
        let (failed, failure) = oneshot::channel();
        let ledger = crate::watch_ledger::WatchLedger::new(requests.owner());
        let watching = Watching::new(stream.responses, stream.taken, failure, ledger.clone());
        // Read requests in a separate task, so that they are processed even while the client is not reading responses.
        tokio::spawn(forward(requests, stream.requests, failed, ledger, spans.clone()));
        Streamed::appending(watching.traced(spans), crate::streams::Responses::append, |_| false, terms)
    }
}
