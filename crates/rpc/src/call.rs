//! The future that serves a single call. hyper moves it into a new task, so it is kept small and rare states are boxed.
//!
//! ```text
//! Reading ─request─► AwaitingMember ──► Ending ─client half-closes─► response
//!    │  └──────────► AwaitingService ───┘
//!    └─ client half-closes ─► streaming response
//! ```
//!
//! Cancellation can interrupt any state. The response waits for the client's half-close because h2 would otherwise reset the stream, which some clients report as an error.

use crate::answers::{Body, Terms, answered, ended, refused};
use crate::backend::{Answer, Caller, Member};
use crate::dispatch::Port;
use crate::ends::End;
use crate::footprint::decoded_footprint;
use crate::messages::{Messages, Unread};
use crate::methods::{Kind, Method, Work};
use crate::metrics::{self, calls::Counted};
use crate::responses::{self, Unsent};
use crate::services::status;
use crate::slow::{self, Remembered};
use api::wire::DecodeError;
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use store::Kind as Kinds;
use tokio::time::{Sleep, sleep};
use tonic::{Code, Status};

/// How long a unary response waits for the client to end its side of the stream. grpc-go does not require that end.
const END_TIMEOUT: Duration = Duration::from_millis(500);

/// Size in bytes above which decoding or encoding a message is followed by a yield to other connections.
const EXPENSIVE: usize = 512 << 10;

/// A future that resolves to the HTTP response of one call.
pub(crate) struct Call<M: Member>(State<M>);

#[expect(
    clippy::large_enum_variant,
    reason = "nearly every call uses the largest variant, so boxing it would add an allocation per call"
)]
enum State<M: Member> {
    /// The response is ready. `None` after the future has returned it.
    Answered(Option<Response<Body>>),
    /// A streaming response whose headers may have to wait for the first message.
    Opened(Option<Response<Body>>),
    Working(Working<M>),
    /// A plain HTTP request. Its future is boxed because such requests are rare.
    Boxed(Pin<Box<dyn Future<Output = Response<Body>> + Send>>),
}

/// A gRPC call whose response is not ready yet.
pub(crate) struct Working<M: Member> {
    pub port: Arc<Port<M>>,
    pub method: &'static Method<M>,
    /// The content type of the response.
    pub content_type: HeaderValue,
    pub gzip: bool,
    /// The conditions that cancel the call. `None` after they were moved into a streaming response.
    pub end: Option<End>,
    pub counted: Option<Counted>,
    /// Request and response details for the slow request log.
    pub told: Remembered,
    /// The request type under which the call's duration is recorded, if any.
    pub asked: Option<Kinds>,
    pub messages: Messages,
    pub step: Step,
}

pub(crate) enum Step {
    Reading {
        caller: Caller,
        /// The request of a server-streaming call, held until the client half-closes the stream.
        first: Option<Bytes>,
    },
    /// Waiting for the member. A read keeps its caller, because it may have to be repeated.
    Asked(Answer, Option<Caller>),
    /// A read whose result was discarded under memory pressure is waiting to be retried; see [`crate::responses`].
    Repeating(Pin<Box<dyn Future<Output = Result<Body, Status>> + Send>>),
    Served(Work),
    /// The response is ready, and waits up to [`END_TIMEOUT`] for the client to end its side.
    Ending(Option<Result<Body, Status>>, Option<Pin<Box<Sleep>>>),
}

impl Step {
    fn ending(result: Result<Body, Status>) -> Step {
        Step::Ending(Some(result), None)
    }
}

impl<M: Member> Call<M> {
    pub fn answered(response: Response<Body>) -> Call<M> {
        Call(State::Answered(Some(response)))
    }

    pub fn boxed(response: impl Future<Output = Response<Body>> + Send + 'static) -> Call<M> {
        Call(State::Boxed(Box::pin(response)))
    }

    pub fn opened(response: Response<Body>) -> Call<M> {
        Call(State::Opened(Some(response)))
    }

    pub fn working(call: Working<M>) -> Call<M> {
        Call(State::Working(call))
    }
}

impl<M: Member> Future for Call<M> {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.get_mut().0 {
            State::Answered(response) => Poll::Ready(Ok(taken(response))),
            State::Boxed(response) => response.as_mut().poll(cx).map(Ok),
            State::Opened(response) => {
                if let Some(Body::Stream(flow)) = response.as_mut().map(Response::body_mut)
                    && let Some(trailers) = ready!(flow.poll_head(cx))
                {
                    return Poll::Ready(Ok(ended(taken(response), trailers)));
                }
                Poll::Ready(Ok(taken(response)))
            }
            State::Working(call) => {
                let mut outcome = ready!(call.poll(cx));
                if let Ok(body) = &mut outcome {
                    body.split_long();
                }
                call.count(&outcome);
                let content_type = call.content_type.clone();
                Poll::Ready(Ok(match outcome {
                    Ok(body) => answered(content_type, call.gzip, body),
                    Err(why) => refused(StatusCode::OK, content_type, &why),
                }))
            }
        }
    }
}

fn taken(response: &mut Option<Response<Body>>) -> Response<Body> {
    response.take().expect("future polled after completion")
}

impl<M: Member> Working<M> {
    fn count(&mut self, outcome: &Result<Body, Status>) {
        // A streaming body records its own metrics.
        let Some(counted) = &mut self.counted else { return };
        if let Some(kind) = self.asked {
            // As in Go etcd, a write that the store rejected still counts as a successful request.
            let lost = |why: &Status| {
                matches!(why.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Internal)
            };
            let read = matches!(kind, Kinds::Range | Kinds::ReadonlyTxn);
            // Go etcd also counts a read-only transaction that fails authorization as successful.
            let forbidden = |why: &Status| {
                let codes = [Code::PermissionDenied, Code::Unauthenticated, Code::InvalidArgument];
                kind == Kinds::ReadonlyTxn && codes.contains(&why.code())
            };
            let well = outcome.as_ref().err().is_none_or(|why| !read && !lost(why) || forbidden(why));
            metrics::REQUEST.of(kind, well).observe_seconds(counted.begun.elapsed());
        }
        match outcome {
            Ok(body) => {
                counted.note(|| "OK".to_owned());
                counted.sent(1, body.message_bytes());
                counted.end(Code::Ok);
            }
            Err(why) => {
                // Match Go etcd's message counters: an error from the service counts as a message, but an unreadable request does not.
                if !self.method.kind.is_stream() && !matches!(self.step, Step::Reading { .. }) {
                    counted.refused();
                }
                counted.fail(why);
            }
        }
        self.told.tell(counted, self.port.limits.slow_call, outcome.as_ref().ok().map(Body::message_bytes));
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Body, Status>> {
        // Check for cancellation first, so that an expired call never starts.
        if let Some(end) = &mut self.end
            && let Poll::Ready(why) = end.poll(cx)
        {
            return Poll::Ready(Err(why));
        }
        ready!(self.messages.owner().poll_runnable(cx));
        loop {
            let message = match &mut self.step {
                Step::Reading { first, .. } if self.method.kind.is_stream() => {
                    ready!(only(&mut self.messages, first, cx))
                }
                Step::Reading { .. } => ready!(self.messages.poll_message(cx)).map_err(unreadable).and_then(
                    // grpc-go returns this error for a unary call without a request message.
                    |message| message.ok_or_else(|| Status::unknown("EOF")),
                ),
                Step::Asked(answer, reader) => {
                    self.messages.discard_available(cx);
                    let answer = ready!(Pin::new(answer).poll(cx)).unwrap_or(Err(api::Error::Stopped));
                    let reader = reader.take();
                    self.told.answer(&answer);
                    if answer.as_ref().err().is_some_and(|why| self.asked.is_some_and(|kind| is_turned_away(kind, why)))
                    {
                        self.asked = None;
                    }
                    self.step = self.respond(answer, reader);
                    continue;
                }
                Step::Repeating(read) => {
                    self.messages.discard_available(cx);
                    self.step = Step::ending(ready!(read.as_mut().poll(cx)));
                    continue;
                }
                Step::Served(work) => {
                    self.messages.discard_available(cx);
                    let answer = ready!(work.as_mut().poll(cx)).and_then(|framed| self.undelayed(framed));
                    self.step = Step::ending(answer);
                    continue;
                }
                Step::Ending(answer, timer) => {
                    if self.messages.poll_end(cx).is_pending() {
                        ready!(timer.get_or_insert_with(|| Box::pin(sleep(END_TIMEOUT))).as_mut().poll(cx));
                    }
                    return Poll::Ready(answer.take().expect("future polled after completion"));
                }
            };
            match message.and_then(|message| self.begin(message)) {
                Ok(None) => {}
                Ok(Some(stream)) => return Poll::Ready(Ok(stream)),
                Err(why) => return Poll::Ready(Err(why)),
            }
        }
    }

    /// Starts handling the complete request `message`. Returns the response body if the method is server-streaming.
    fn begin(&mut self, message: Bytes) -> Result<Option<Body>, Status> {
        let services = &self.port.services;
        let caller = match &mut self.step {
            Step::Reading { caller, .. } => std::mem::take(caller),
            Step::Asked(..) | Step::Repeating(_) | Step::Served(_) | Step::Ending(..) => Caller::default(),
        };
        self.yield_after(message.len());
        self.messages.hold(message.len() + decoded_footprint(self.method.name, &message) + caller.token_len())?;
        self.told.request(&message);
        if let Some(counted) = &self.counted {
            counted.note(|| format!("recv: {}", slow::content(&counted.method(), &message)));
        }
        self.step = match &self.method.kind {
            Kind::Asked(asked) => {
                let request = (asked.decode)(message).map_err(|e| malformed(&e))?;
                self.asked = kind_of(&request);
                let reader = matches!(self.asked, Some(Kinds::Range | Kinds::ReadonlyTxn)).then(|| caller.clone());
                match request {
                    server::Request::LeaseTimeToLive(r) if r.keys => self.list_leases(caller, request),
                    server::Request::LeaseLeases(_) => self.list_leases(caller, request),
                    _ => Step::Asked(services.call(caller, request), reader),
                }
            }
            Kind::Served(serve) => {
                Step::Served(serve(services, caller, message, self.gzip).map_err(|e| malformed(&e))?)
            }
            Kind::Many(open) => {
                let end = self.end.take().expect("a streaming response is started only once");
                let (claim, counted) = (self.messages.take_claim(), self.counted.take());
                let terms = Terms { gzip: self.gzip, end, claim, counted };
                return open(services, caller, message, terms).map(Some).map_err(|e| crate::streams::malformed(&e));
            }
            Kind::Both(_) => return Err(Status::internal("bidirectional stream was dispatched as a single-request call")),
        };
        Ok(None)
    }

    /// Serves a request within the limit of [`crate::Owner::lease_lists`].
    fn list_leases(&self, caller: Caller, request: server::Request) -> Step {
        let (services, method, gzip) = (self.port.services.clone(), self.method, self.gzip);
        let permits = self.messages.owner().lease_lists();
        Step::Served(Box::pin(async move {
            let permit = permits.acquire_owned().await;
            // The task keeps the permit if the call is canceled, because the member builds the response anyway.
            let task = tokio::spawn(async move { (services.ask(caller, request).await, permit) });
            let (response, _permit) = task.await.map_err(|_| status(&api::Error::Stopped))?;
            match encode(method, response, gzip)? {
                Body::Message(Some(framed)) => Ok(framed),
                _ => Err(Status::internal("a lease response must be a single message")),
            }
        }))
    }

    fn yield_after(&self, bytes: usize) {
        if bytes > EXPENSIVE {
            self.messages.owner().yield_thread();
        }
    }

    /// Returns the body for a response that cannot be discarded and recomputed under memory pressure.
    fn undelayed(&self, framed: Bytes) -> Result<Body, Status> {
        self.yield_after(framed.len());
        responses::undelayed(self.messages.owner(), framed).map(Body::message)
    }

    /// Encodes the member's response. `reader` is the caller of a read, which is repeated later if memory is short.
    fn respond(&self, answer: Result<server::Response, api::Error>, reader: Option<Caller>) -> Step {
        let body = match encode(self.method, answer, self.gzip) {
            Ok(Body::Message(Some(framed))) if reader.is_none() => return Step::ending(self.undelayed(framed)),
            Ok(body) if Unsent::counts(body.message_bytes() as usize) => body,
            small => return Step::ending(small),
        };
        let bytes = body.message_bytes() as usize;
        let owner = self.messages.owner().clone();
        let (Some(caller), Kind::Asked(asked)) = (reader, &self.method.kind) else {
            return Step::ending(Ok(body));
        };
        if let Some(unsent) = responses::try_admit(&owner, bytes) {
            return Step::ending(Ok(body.track(unsent)));
        }
        let (services, method, gzip) = (self.port.services.clone(), self.method, self.gzip);
        let (message, decode) = (self.told.encoded_request(), asked.decode);
        Step::Repeating(Box::pin(async move {
            let (turn, _exclusive) = responses::wait(&owner, bytes).await;
            let request = decode(message).map_err(|e| malformed(&e))?;
            let answer = services.call(caller, request).await.unwrap_or(Err(api::Error::Stopped));
            let body = encode(method, answer, gzip)?;
            let unsent = Unsent::new(&owner, body.message_bytes() as usize, Some(turn));
            Ok(body.track(unsent))
        }))
    }
}

impl<M: Member> Drop for Working<M> {
    /// A request stays in the member's queues when its call is canceled or times out, so it stays in the budget too.
    fn drop(&mut self) {
        let claim = self.messages.take_claim();
        if !claim.is_exempt()
            && let Step::Asked(answer, _) = std::mem::replace(&mut self.step, Step::Ending(None, None))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move { drop((answer.await, claim)) });
        }
    }
}

fn encode<M: Member>(
    method: &Method<M>,
    answer: Result<server::Response, api::Error>,
    gzip: bool,
) -> Result<Body, Status> {
    let response = answer.map_err(|e| status(&e))?;
    match &method.kind {
        Kind::Asked(asked) => (asked.encode)(response, gzip),
        _ => Err(crate::services::unexpected(&response)),
    }
}

/// Returns whether the request was rejected before it was executed or proposed. Go etcd records no duration for such requests.
fn is_turned_away(kind: Kinds, why: &api::Error) -> bool {
    use api::Error as E;
    match why {
        E::EmptyKey | E::ValueProvided | E::LeaseProvided | E::TooManyOps | E::DuplicateKey | E::InvalidSortOption => {
            true
        }
        E::AuthFailed | E::RequestTooManyRequests | E::NoSpace | E::NotSupportedForLearner => true,
        E::AuthNotEnabled => kind == Kinds::Authenticate,
        E::InvalidAuthToken => !matches!(kind, Kinds::Range | Kinds::ReadonlyTxn),
        E::UserEmpty => matches!(kind, Kinds::Compaction | Kinds::LeaseGrant | Kinds::LeaseRevoke | Kinds::Alarm),
        _ => false,
    }
}

/// Returns the request type used in Go etcd's request duration metric, or `None` if the store does not serve the request.
fn kind_of(request: &server::Request) -> Option<Kinds> {
    use server::Request;
    Some(match request {
        Request::Range(_) => Kinds::Range,
        Request::Put(_) => Kinds::Put,
        Request::DeleteRange(_) => Kinds::DeleteRange,
        Request::Txn(r) if store::validate::is_read_only(r) => Kinds::ReadonlyTxn,
        Request::Txn(_) => Kinds::Txn,
        Request::Compact(_) => Kinds::Compaction,
        Request::LeaseGrant(_) => Kinds::LeaseGrant,
        Request::LeaseRevoke(_) => Kinds::LeaseRevoke,
        Request::Alarm(_) => Kinds::Alarm,
        Request::Authenticate(_) | Request::AssignToken(_) => Kinds::Authenticate,
        Request::AuthEnable(_) => Kinds::AuthEnable,
        Request::AuthDisable(_) => Kinds::AuthDisable,
        Request::UserAdd(_) => Kinds::AuthUserAdd,
        Request::UserGet(_) => Kinds::AuthUserGet,
        Request::UserList(_) => Kinds::AuthUserList,
        Request::UserDelete(_) => Kinds::AuthUserDelete,
        Request::UserChangePassword(_) => Kinds::AuthUserChangePassword,
        Request::UserGrantRole(_) => Kinds::AuthUserGrantRole,
        Request::UserRevokeRole(_) => Kinds::AuthUserRevokeRole,
        Request::RoleAdd(_) => Kinds::AuthRoleAdd,
        Request::RoleGet(_) => Kinds::AuthRoleGet,
        Request::RoleList(_) => Kinds::AuthRoleList,
        Request::RoleDelete(_) => Kinds::AuthRoleDelete,
        Request::RoleGrantPermission(_) => Kinds::AuthRoleGrantPermission,
        Request::RoleRevokePermission(_) => Kinds::AuthRoleRevokePermission,
        Request::AuthStatus(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases(_)
        | Request::Status(_)
        | Request::Defragment(_)
        | Request::Hash(_)
        | Request::HashKv(_)
        | Request::MoveLeader(_)
        | Request::Downgrade(_)
        | Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberUpdate(_)
        | Request::MemberPromote(_)
        | Request::MemberList(_)
        | Request::Snapshot(_) => return None,
    })
}

/// Reads the single request of a server-streaming call. Completes once the client has half-closed the stream.
fn only(messages: &mut Messages, first: &mut Option<Bytes>, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
    loop {
        let kept = first.as_ref().map_or(0, Bytes::len);
        let message = ready!(messages.poll_another(kept, cx)).map_err(crate::streams::unreadable)?;
        match (message, first.take()) {
            (Some(message), None) => *first = Some(message),
            (None, Some(message)) => return Poll::Ready(Ok(message)),
            (None, None) => {
                let text = "cardinality violation: received no request message from non-client-streaming RPC";
                return Poll::Ready(Err(Status::internal(text)));
            }
            (Some(_), Some(_)) => {
                let text = "cardinality violation: received multiple request messages for non-client-streaming RPC";
                return Poll::Ready(Err(Status::internal(text)));
            }
        }
    }
}

fn unreadable(why: Unread) -> Status {
    match why {
        Unread::Cut => Status::unknown("unexpected EOF"),
        Unread::Refused(why) => why,
    }
}

fn malformed(e: &DecodeError) -> Status {
    Status::internal(format!("grpc: error unmarshalling request: {e}"))
}

#[cfg(test)]
pub(crate) mod tests;
