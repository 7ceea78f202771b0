//! Routes HTTP requests to gRPC methods. Applies the checks of Go etcd's interceptors, and returns
//! grpc-go's error messages.

use crate::accounting::call_memory::OpenCall;
use crate::accounting::connection_info::ConnectionInfo;
use crate::accounting::memory::{Reservation, admit_call, cover_for_monitoring};
use crate::call::future::{ActiveCall, Call, Step};
use crate::call::headers::{GRPC, GrpcHeaders, grpc_content_type, parse_grpc_timeout, text};
use crate::call::settings::Protocols;
use crate::call::state::ServerState;
use crate::member_api::{Caller, MemberApi};
use crate::messages::cancellation::{Cancellation, deadline_exceeded};
use crate::messages::reader::{MessageReader, check_encoding};
use crate::messages::request_body::RequestBody;
use crate::messages::response_body::{Body, StreamOptions, error_response, ok_response};
use crate::observation::call_metrics::CallMetrics;
use crate::observation::call_user::TokenUser;
use crate::observation::header_log;
use crate::observation::slow_log::LogRecord;
use crate::observation::usage::{UsageMeter, client_name};
use crate::services::methods::{Kind, Method, find};
use crate::status::status;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

const CLOSE: HeaderValue = HeaderValue::from_static("close");

/// The hyper service that handles the requests of one connection.
pub(crate) struct ConnectionHandler<M> {
    pub server: Arc<ServerState<M>>,
    pub protocols: Protocols,
    pub conn: ConnectionInfo,
}

impl<M: MemberApi> hyper::service::Service<Request<Incoming>> for ConnectionHandler<M> {
    type Response = Response<Body>;
    type Error = !;
    type Future = Call<M>;

    fn call(&self, request: Request<Incoming>) -> Call<M> {
        if let Some(print_line) = self.server.diagnostics.log_headers
            && request.version() == http::Version::HTTP_2
        {
            header_log::print(&request, print_line);
        }

        dispatch(&self.server, self.protocols, &self.conn, request)
    }
}

/// Routes a request to the gRPC or plain HTTP handler. On a shared port, cleartext HTTP/2 is gRPC
/// and HTTP/1 is plain HTTP. With TLS, the content type of an HTTP/2 request decides.
fn dispatch<M: MemberApi>(
    server: &Arc<ServerState<M>>,
    protocols: Protocols,
    conn: &ConnectionInfo,
    request: Request<Incoming>,
) -> Call<M> {
    let has_grpc_content_type = || {
        request
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|v| v.as_bytes().starts_with(GRPC.as_bytes()))
    };
    let is_grpc = match protocols {
        // Never serve gRPC on these listeners, so that a client that may only scrape metrics cannot
        // write.
        Protocols::Http | Protocols::Metrics => false,
        Protocols::Grpc => true,
        Protocols::All => !conn.is_encrypted || has_grpc_content_type(),
    };

    // A proxy that offers both versions has been taken for a probe. A 503 reaches its client as
    // `Unavailable`, whereas a 404 would mean that the method does not exist.
    let is_http1 = request.version() != http::Version::HTTP_2;
    if is_http1 && conn.began_hidden && has_grpc_content_type() {
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response.headers_mut().insert(CONNECTION, CLOSE);
        return Call::Ready(Some(response));
    }

    if is_http1 || !is_grpc {
        return serve_http(server, protocols, conn, request);
    }
    grpc(server, conn, request, RequestBody::Network)
}

/// Passes a request to the HTTP handler, and tracks whether its connection is idle.
fn serve_http<M: MemberApi>(
    server: &Arc<ServerState<M>>,
    protocols: Protocols,
    conn: &ConnectionInfo,
    request: Request<Incoming>,
) -> Call<M> {
    // A request with a body is complete once its first gRPC message has been read.
    let owner = conn.owner.clone();
    if http_body::Body::is_end_stream(request.body()) {
        owner.set_busy();
    }

    let is_http1 = request.version() != http::Version::HTTP_2;
    let began_hidden = conn.began_hidden;
    let is_scrape = request.uri().path() == "/metrics";
    let pending = (server.http)(server.clone(), protocols, conn.clone(), request);

    Call::Boxed(Box::pin(async move {
        let mut response = pending.await;

        // A longer response may not fit in the socket's buffer, and must not be cut off.
        let is_complete = match response.body() {
            Body::Empty => true,
            Body::Text(text) => text.len() <= crate::messages::response_body::CHUNK_SIZE,
            _ => false,
        };
        let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if is_http1 && is_complete && !is_upgraded {
            owner.set_idle();
        }

        // Once the member is visible, the client must be able to choose HTTP/2.
        if is_http1 && began_hidden && !is_upgraded {
            response.headers_mut().insert(CONNECTION, CLOSE);
        }

        response.map(|body| {
            if is_scrape
                && let Body::Text(text) = &body
                && let Some(text) = cover_for_monitoring(text)
            {
                return Body::Text(text);
            }

            // A refusal has closed the connection, so the empty body is never sent.
            body.covered(Reservation::new(&owner)).unwrap_or(Body::Empty)
        })
    }))
}

/// Starts a gRPC call. `requests` converts the HTTP body into the call's request stream.
pub(crate) fn grpc<M: MemberApi, B>(
    server: &Arc<ServerState<M>>,
    conn: &ConnectionInfo,
    request: Request<B>,
    requests: impl FnOnce(B) -> RequestBody,
) -> Call<M> {
    let fields = GrpcHeaders::parse(request.headers());
    let content_type = match grpc_content_type(fields.content_type) {
        Ok(content_type) => content_type,
        Err(err) => {
            return Call::Ready(Some(error_response(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                GRPC,
                &err,
            )));
        }
    };

    match admit(server, conn, &request, &fields) {
        Ok(call) => start_call(server, conn, content_type, call, requests(request.into_body())),
        Err((code, err)) => Call::Ready(Some(error_response(code, content_type, &err))),
    }
}

/// A call that passed the header checks.
struct Admitted<M: MemberApi> {
    method: &'static Method<M>,
    call_metrics: Option<CallMetrics>,
    caller: Caller,
    /// The `grpc-timeout` of the call, relative to now.
    timeout: Option<Duration>,
    /// Whether to compress responses. As in grpc-go, this follows the request's `grpc-encoding` and
    /// ignores the encodings that the client accepts.
    gzip: bool,
    requires_leader: bool,
}

/// Finds the method of a request, starts the call's metrics, checks its headers and identifies its
/// caller. An error carries the HTTP status to respond with.
fn admit<M: MemberApi, B>(
    server: &ServerState<M>,
    conn: &ConnectionInfo,
    request: &Request<B>,
    fields: &GrpcHeaders<'_>,
) -> Result<Admitted<M>, (StatusCode, Status)> {
    if request.method() != http::Method::POST {
        let text = format!(
            "Received a HEADERS frame with :method {:?} which should be POST",
            request.method().as_str()
        );
        return Err((StatusCode::METHOD_NOT_ALLOWED, Status::internal(text)));
    }

    // grpc-go treats a query string as part of the method name.
    let path = request.uri().path_and_query().map_or("", |path| path.as_str());
    let with_http_ok = |err| (StatusCode::OK, err);
    let (index, method) = find(path).map_err(with_http_ok)?;

    let mut call_metrics = CallMetrics::begin(index);
    metrics::count_client_version(method.kind.is_stream(), fields.version.and_then(text));
    if let (Some(tracer), Some(call_metrics)) = (&server.diagnostics.tracer, &mut call_metrics) {
        call_metrics.start_span(&**tracer, &fields.origin(conn));
    }

    let checked = check(server, method, fields)
        .and_then(|()| admit_call(&conn.owner))
        .map_err(with_http_ok)
        .and_then(|()| unexpired_timeout(fields));
    if let (Err((_, err)), Some(call_metrics)) = (&checked, &mut call_metrics) {
        call_metrics.fail(err);
    }
    let timeout = checked?;

    let gzip = fields.gzip();
    let requires_leader = fields.requires_leader();
    let span = call_metrics.as_ref().and_then(CallMetrics::span);
    let has_token = fields.token.or(fields.authorization).is_some();
    let caller = Caller {
        token_user: has_token.then(|| TokenUser::new(&conn.owner)),
        common_name: fields.common_name(conn),
        origin: conn.origin.clone(),
        method: method.name,
        span,
        connection: conn.owner.id(),
        reads_ranges_in_parts: !gzip,
        has_deadline: timeout.is_some(),
        ..fields.caller()
    };

    if let (Some(user), Some(call_metrics)) = (caller.user(), &mut call_metrics)
        && !method.kind.is_stream()
    {
        call_metrics.set_user(user);
    }

    // A stream always gets a meter, because counting may start while it is open.
    if let (Some(usage), Some(call_metrics)) = (server.services.member.usage(), &mut call_metrics)
        && (method.kind.is_stream() || usage.recorder().is_counting())
        && !(fields.is_diagnosis() && member::activity::is_monitoring(path))
    {
        let user = match &caller.token {
            Some(token) => conn.owner.user_of(token, || usage.user(token)),
            None => caller.common_name.as_deref().cloned(),
        };

        let mut meter =
            UsageMeter::new(usage.recorder(), client_name(user, conn.remote.as_deref()));
        if let Kind::BidiStreaming(_) = method.kind {
            meter.received(None, 0);
        }
        call_metrics.set_meter(meter);
    }

    Ok(Admitted { method, call_metrics, caller, timeout, gzip, requires_leader })
}

/// Returns the `grpc-timeout` of a call, if it has one. Fails if the header is malformed, or if it
/// is zero, so that a call whose deadline has already expired does not start.
fn unexpired_timeout(fields: &GrpcHeaders<'_>) -> Result<Option<Duration>, (StatusCode, Status)> {
    match parse_grpc_timeout(fields.timeout) {
        Ok(Some(Duration::ZERO)) => Err((StatusCode::OK, deadline_exceeded())),
        Ok(timeout) => Ok(timeout),
        Err(err) => {
            let text = format!("malformed grpc-timeout: {err}");
            Err((StatusCode::BAD_REQUEST, Status::internal(text)))
        }
    }
}

fn start_call<M: MemberApi>(
    server: &Arc<ServerState<M>>,
    conn: &ConnectionInfo,
    content_type: HeaderValue,
    call: Admitted<M>,
    body: RequestBody,
) -> Call<M> {
    let Admitted { method, call_metrics, mut caller, timeout, gzip, requires_leader } = call;
    let open = OpenCall::new(&conn.owner);
    caller.memory = Some(open.memory.clone());

    let stop = method.is_open_ended.then(|| server.stop.clone());
    let leader = (requires_leader && method.kind.is_stream())
        .then(|| (server.services.member.leader_known(), server.limits.no_leader_timeout()));
    let cancellation = Cancellation::new(timeout, stop, leader);

    let meter = call_metrics.as_ref().map(|call| call.recorder.request_meter());
    let messages =
        MessageReader::new(body, &conn.owner, server.limits.max_message(), gzip).with_meter(meter);

    if let Kind::BidiStreaming(stream) = &method.kind {
        let options = StreamOptions { gzip, cancellation, call_metrics, open };
        let body = stream(&server.services, caller, messages, options);
        return Call::Streaming(Some(ok_response(content_type, gzip, body)));
    }

    let step = Step::Reading { caller, first: None };
    let log_record = LogRecord::new(conn.remote.clone());
    Call::Active(ActiveCall {
        server: server.clone(),
        method,
        content_type: (content_type != GRPC).then(|| Box::new(content_type)),
        gzip,
        cancellation: Some(cancellation),
        call_metrics,
        log_record,
        request_kind: None,
        messages,
        step,
        open: Some(open),
    })
}

/// Rejects a call with an unknown encoding or an invalid client API version, a call that a learner
/// does not serve, and a call that requires a leader when there is none.
fn check<M: MemberApi>(
    server: &ServerState<M>,
    method: &Method<M>,
    fields: &GrpcHeaders<'_>,
) -> Result<(), Status> {
    check_encoding(fields.encoding)?;

    if !method.learner_allowed && server.services.member.is_learner() {
        return Err(status(&api::Error::NotSupportedForLearner));
    }

    if fields.version.is_some_and(|v| std::str::from_utf8(v.as_bytes()).is_err()) {
        return Err(status(&api::Error::InvalidClientAPIVersion));
    }

    // Skip the leader check during startup. A client that reconnects to a restarted member would
    // treat the error as final and close its watch.
    let member = &server.services.member;
    if fields.requires_leader() && !*member.leader_known().borrow() && !member.is_starting() {
        return Err(status(&api::Error::NoLeader));
    }

    Ok(())
}
