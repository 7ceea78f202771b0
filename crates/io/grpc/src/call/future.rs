//! The future that serves a single call. hyper moves it into a new task, so it is kept small and
//! rare states are boxed.
//!
//! ```text
//! Reading ─request─► AwaitingMember ──► Ending ─client half-closes─► response
//!    │  └──────────► AwaitingService ───┘
//!    └─ client half-closes ─► streaming response
//! ```
//!
//! Cancellation can interrupt any state. The response waits for the client's half-close because h2
//! would otherwise reset the stream, which some clients report as an error.

use crate::accounting::call_memory::OpenCall;
use crate::accounting::footprint::decoded_footprint;
use crate::call::headers::GRPC;
use crate::call::state::{HttpFuture, ServerState};
use crate::member_api::{Caller, MemberApi, ResponseReceiver};
use crate::messages::cancellation::Cancellation;
use crate::messages::reader::{self, MessageReader, ReadError};
use crate::messages::response_body::{
    Body, StreamOptions, error_response, ok_response, trailers_only,
};
use crate::observation::call_metrics::CallMetrics;
use crate::observation::request_duration::{counts_as_success, is_rejected_early, kind_of};
use crate::observation::slow_log::LogRecord;
use crate::services::methods::{Kind, Method, ServiceFuture};
use crate::status::{status, unexpected};
use api::wire::DecodeError;
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use store::Kind as RequestKind;
use tokio::time::{Sleep, sleep};
use tonic::{Code, Status};

/// How long a unary response waits for the client to end its side of the stream. grpc-go does not
/// require that end.
const END_TIMEOUT: Duration = Duration::from_millis(500);

/// Size in bytes above which decoding or encoding a message is followed by a yield to other
/// connections.
const YIELD_THRESHOLD: usize = 512 << 10;

/// A future that resolves to the HTTP response of one call.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every call uses the largest variant, so boxing it would add an allocation \
              per call"
)]
pub(crate) enum Call<M: MemberApi> {
    /// The response is ready. `None` after the future has returned it.
    Ready(Option<Response<Body>>),
    /// A streaming response whose headers may have to wait for the first message.
    Streaming(Option<Response<Body>>),
    Active(ActiveCall<M>),
    /// A plain HTTP request. Its future is boxed because such requests are rare.
    Boxed(HttpFuture),
}

/// A gRPC call whose response is not ready yet.
pub(crate) struct ActiveCall<M: MemberApi> {
    pub server: Arc<ServerState<M>>,
    pub method: &'static Method<M>,
    /// The content type of the response, if it is not [`GRPC`]. The box keeps the future small.
    pub content_type: Option<Box<HeaderValue>>,
    pub gzip: bool,
    /// The conditions that cancel the call. `None` after they were moved into a streaming response.
    pub cancellation: Option<Cancellation>,
    pub call_metrics: Option<CallMetrics>,
    /// Request and response details for the slow request log.
    pub log_record: LogRecord,
    /// The request type under which the call's duration is recorded, if any.
    pub request_kind: Option<RequestKind>,
    pub messages: MessageReader,
    pub step: Step,
    /// `None` after it was moved into a streaming response.
    pub open: Option<OpenCall>,
}

pub(crate) enum Step {
    Reading {
        caller: Caller,
        /// The request of a server-streaming call, held until the client half-closes the stream.
        /// It is boxed to keep the future of every other call small.
        first: Option<Box<Bytes>>,
    },
    AwaitingMember(ResponseReceiver),
    AwaitingService(ServiceFuture),
    /// The response is ready, and waits up to [`END_TIMEOUT`] for the client to end its side.
    Ending(Option<Result<Body, Status>>, Option<Pin<Box<Sleep>>>),
}

impl<M: MemberApi> Future for Call<M> {
    type Output = Result<Response<Body>, !>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Call::Ready(response) => Poll::Ready(Ok(take_response(response))),
            Call::Boxed(response) => response.as_mut().poll(cx).map(Ok),
            Call::Streaming(response) => {
                if let Some(Body::Stream(stream)) = response.as_mut().map(Response::body_mut)
                    && let Some(trailers) = ready!(stream.poll_headers(cx))
                {
                    return Poll::Ready(Ok(trailers_only(take_response(response), trailers)));
                }
                Poll::Ready(Ok(take_response(response)))
            }

            Call::Active(call) => {
                let mut outcome = ready!(call.poll(cx));
                if let Ok(body) = &mut outcome {
                    body.split_large();
                }
                call.record_metrics(&outcome);

                let content_type = call.content_type.take().map_or(GRPC, |other| *other);
                let response = match outcome {
                    Ok(body) => ok_response(content_type, call.gzip, body),
                    Err(err) => error_response(StatusCode::OK, content_type, &err),
                };
                Poll::Ready(Ok(response))
            }
        }
    }
}

fn take_response(response: &mut Option<Response<Body>>) -> Response<Body> {
    response.take().expect("future polled after completion")
}

impl<M: MemberApi> ActiveCall<M> {
    /// Records the finished call in the metrics and, if it was slow, in the slow request log.
    fn record_metrics(&mut self, outcome: &Result<Body, Status>) {
        // A streaming body records its own metrics.
        let Some(call_metrics) = &mut self.call_metrics else { return };

        if let Some(kind) = self.request_kind {
            let success = counts_as_success(kind, outcome.as_ref().err());
            metrics::REQUEST.get(kind, success).observe_seconds(call_metrics.recorder.elapsed());
        }

        // Count the response and the status code.
        match outcome {
            Ok(body) => {
                call_metrics.sent(1, body.message_bytes());
                call_metrics.end(Code::Ok, "");
            }
            Err(err) => {
                // Match Go etcd's message counters: an error from the service counts as a message,
                // but an unreadable request does not.
                if !self.method.kind.is_stream() && !matches!(self.step, Step::Reading { .. }) {
                    call_metrics.sent_error();
                }
                call_metrics.fail(err);
            }
        }

        let response_bytes = outcome.as_ref().ok().map(Body::message_bytes);
        let usage = self.server.services.member.usage();
        let threshold = self.server.limits.slow_call;
        let slow = self.log_record.log(call_metrics, threshold, response_bytes);

        // Lock and Campaign are expected to wait, and so is Inspect while a peer is silent.
        if let Some(slow) = slow
            && !self.method.is_open_ended
            && self.method.name != "Inspect"
            && let Some(usage) = usage
        {
            usage.recorder().record_slow(slow);
        }
    }

    /// Advances the call through its [`Step`]s until the response body is ready.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Body, Status>> {
        // Check for cancellation first, so that an expired call never starts.
        if let Some(cancellation) = &mut self.cancellation
            && let Poll::Ready(err) = cancellation.poll(cx)
        {
            return Poll::Ready(Err(err));
        }

        ready!(self.messages.owner().poll_runnable(cx));

        loop {
            match &mut self.step {
                Step::Reading { first, .. } => {
                    let message = if self.method.kind.is_stream() {
                        ready!(poll_single_request(&mut self.messages, first, cx))?
                    } else {
                        ready!(poll_unary_request(&mut self.messages, cx))?
                    };

                    if let Some(stream) = self.start(message)? {
                        return Poll::Ready(Ok(stream));
                    }
                }

                Step::AwaitingMember(receiver) => {
                    let _ = self.messages.poll_end(cx);
                    let result = ready!(Pin::new(receiver).poll(cx));

                    self.note_member_response(&result);
                    self.step = self.respond(self.encode(result));
                }

                Step::AwaitingService(work) => {
                    let _ = self.messages.poll_end(cx);
                    let framed = ready!(work.as_mut().poll(cx));
                    self.step = self.respond(framed.map(Body::message));
                }

                Step::Ending(result, timer) => {
                    if self.messages.poll_end(cx).is_pending() {
                        let timer = timer.get_or_insert_with(|| Box::pin(sleep(END_TIMEOUT)));
                        ready!(timer.as_mut().poll(cx));
                    }
                    return Poll::Ready(result.take().expect("future polled after completion"));
                }
            }
        }
    }

    /// Keeps what [`Self::record_metrics`] needs to know about the member's response.
    fn note_member_response(&mut self, result: &Result<member::Response, api::Error>) {
        self.log_record.set_response(result);

        if let Err(err) = result
            && let Some(kind) = self.request_kind
            && is_rejected_early(kind, err)
        {
            self.request_kind = None;
        }
    }

    /// Starts handling the complete request `message`. Returns the response body if the method is
    /// server-streaming.
    fn start(&mut self, message: Bytes) -> Result<Option<Body>, Status> {
        let caller = match &mut self.step {
            Step::Reading { caller, .. } => std::mem::take(caller),
            Step::AwaitingMember(..) | Step::AwaitingService(_) | Step::Ending(..) => {
                Caller::default()
            }
        };

        // Account for the request's time and memory.
        let bytes = message.len();
        self.yield_after(bytes);
        let footprint = decoded_footprint(self.method.name, &message) + caller.token_len();
        self.messages.hold(reader::with_copies(bytes) + footprint)?;
        let open = self.open.as_ref().expect("a call is started only once");
        open.keep_request(self.messages.take_reservation());
        self.log_record.set_request(&message);

        // A request for the member is metered later, once it has been decoded.
        if !matches!(self.method.kind, Kind::Unary(_)) {
            self.meter_encoded_request(&message);
        }

        // Hand the request to the member or service that serves the method.
        let services = &self.server.services;
        self.step = match &self.method.kind {
            Kind::Unary(codec) => {
                let request = (codec.decode)(message).map_err(|e| malformed(&e))?;
                self.call_member(caller, request, bytes)
            }
            Kind::UnaryService(serve) => {
                let work =
                    serve(services, caller, message, self.gzip).map_err(|e| malformed(&e))?;
                Step::AwaitingService(work)
            }
            Kind::ServerStreaming(serve) => {
                let parts = self.cancellation.take().zip(self.open.take());
                let (cancellation, open) = parts.expect("a call is started only once");
                let call_metrics = self.call_metrics.take();
                let options = StreamOptions { gzip: self.gzip, cancellation, call_metrics, open };

                return serve(services, caller, message, options)
                    .map(Some)
                    .map_err(|e| reader::malformed(&e));
            }
            Kind::BidiStreaming(_) => {
                return Err(Status::internal(
                    "bidirectional stream was dispatched as a single-request call",
                ));
            }
        };

        Ok(None)
    }

    /// Counts the request of a service or streaming method in the client's usage.
    fn meter_encoded_request(&mut self, message: &Bytes) {
        let Some(meter) = self.call_metrics.as_mut().and_then(CallMetrics::meter) else { return };

        let range = if self.method.name == "RangeStream" {
            api::wire::decode(message.clone()).ok().map(member::Request::Range)
        } else {
            None
        };
        meter.received(range.as_ref(), message.len());
    }

    /// Meters `request`, whose encoding had `bytes` bytes, and sends it to the member.
    fn call_member(&mut self, caller: Caller, request: member::Request, bytes: usize) -> Step {
        if let Some(meter) = self.call_metrics.as_mut().and_then(CallMetrics::meter) {
            meter.received(Some(&request), bytes);
        }

        self.request_kind = kind_of(&request);
        Step::AwaitingMember(self.server.services.call(caller, request))
    }

    fn encode(&self, result: Result<member::Response, api::Error>) -> Result<Body, Status> {
        let response = result.map_err(|e| status(&e))?;

        if let member::Response::LargeRange(range) = response {
            let rest = range.rest.map(|cursor| {
                let owner = self.messages.owner().clone();
                (cursor.bytes_left(), self.server.services.member.range_rest(cursor, owner))
            });
            return Body::from_encoded(range.first, rest, self.gzip);
        }

        match &self.method.kind {
            Kind::Unary(codec) => (codec.encode)(response, self.gzip),
            _ => Err(unexpected(&response)),
        }
    }

    fn yield_after(&self, bytes: usize) {
        if bytes > YIELD_THRESHOLD {
            self.messages.owner().yield_thread();
        }
    }

    /// Hands the call's memory over to its response.
    fn respond(&self, body: Result<Body, Status>) -> Step {
        if let Ok(Body::Message(Some(framed))) = &body {
            self.yield_after(framed.len());
        }

        let open = self.open.as_ref().expect("a unary call keeps its memory");
        let reservation = open.memory.lock().take();
        Step::Ending(Some(body.and_then(|body| body.covered(reservation))), None)
    }
}

/// Reads the request of a unary call.
fn poll_unary_request(
    messages: &mut MessageReader,
    cx: &mut Context<'_>,
) -> Poll<Result<Bytes, Status>> {
    let message = ready!(messages.poll_message(cx)).map_err(read_error_status)?;
    // grpc-go returns this error for a unary call without a request message.
    Poll::Ready(message.ok_or_else(|| Status::unknown("EOF")))
}

/// Reads the single request of a server-streaming call. Completes once the client has half-closed
/// the stream.
fn poll_single_request(
    messages: &mut MessageReader,
    first: &mut Option<Box<Bytes>>,
    cx: &mut Context<'_>,
) -> Poll<Result<Bytes, Status>> {
    loop {
        let kept = first.as_deref().map_or(0, Bytes::len);
        let message =
            ready!(messages.poll_message_retaining(kept, cx)).map_err(reader::read_error_status)?;

        match (message, first.take().map(|first| *first)) {
            (Some(message), None) => *first = Some(Box::new(message)),
            (None, Some(message)) => return Poll::Ready(Ok(message)),
            (None, None) => {
                let text = "cardinality violation: received no request message from \
                            non-client-streaming RPC";
                return Poll::Ready(Err(Status::internal(text)));
            }
            (Some(_), Some(_)) => {
                let text = "cardinality violation: received multiple request messages for \
                            non-client-streaming RPC";
                return Poll::Ready(Err(Status::internal(text)));
            }
        }
    }
}

fn read_error_status(err: ReadError) -> Status {
    match err {
        ReadError::Truncated => Status::unknown("unexpected EOF"),
        ReadError::Rejected(err) => err,
    }
}

fn malformed(e: &DecodeError) -> Status {
    Status::internal(format!("grpc: error unmarshalling request: {e}"))
}
