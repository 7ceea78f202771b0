//! Routes HTTP requests to gRPC methods. Applies the checks of Go etcd's interceptors, parses
//! deadlines, and returns grpc-go's error messages.

use crate::Owner;
use crate::call::{ActiveCall, Call, Step};
use crate::call_metrics::CallMetrics;
use crate::call_user::{CallUser, TokenUser};
use crate::cancellation::{Cancellation, deadline_exceeded};
use crate::handler::HttpHandler;
use crate::header_log;
use crate::member_api::{Caller, MemberApi};
use crate::memory::{CallMemory, Reservation, cover_for_monitoring};
use crate::messages::MessageReader;
use crate::methods::{Kind, Method, Service};
use crate::request_body::RequestBody;
use crate::response_body::{Body, StreamOptions, error_response, ok_response};
use crate::secure::Socket;
use crate::serve::{Diagnostics, Limits, Protocols};
use crate::services::{Services, status};
use crate::slow_log::LogRecord;
use crate::spans::SpanOrigin;
use crate::usage::UsageMeter;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use member::access::Origin;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;

/// Maximum length in bytes of a trace context header, which queued spans retain. W3C Trace Context
/// recommends propagating at least this much.
const TRACE_MAX: usize = 512;

pub(crate) const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const CLOSE: HeaderValue = HeaderValue::from_static("close");

/// Server state shared by all calls on a network thread.
pub struct ServerState<M> {
    pub(crate) services: Services<M>,
    pub(crate) limits: Limits,
    pub(crate) diagnostics: Diagnostics,
    pub(crate) http: HttpHandler<M>,
    pub(crate) stop: watch::Receiver<bool>,
}

/// The addresses and TLS identity of a client connection.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// Whether the client has presented a certificate, which has then been verified.
    pub has_certificate: bool,
    /// Whether the connection was opened while the member was hidden from ordinary clients.
    pub began_hidden: bool,
    /// The common name of the client certificate, if client certificate authentication is enabled.
    pub common_name: Option<Arc<String>>,
    /// The client's address. It is in an `Arc` because every call keeps it for logging.
    pub remote: Option<Arc<SocketAddr>>,
    /// The client's names for limits and the audit log.
    pub origin: Option<Arc<Origin>>,
    /// The local address on which the connection was accepted.
    pub local: Option<SocketAddr>,
    /// Identifies this connection for the accountant.
    pub owner: Owner,
}

impl ConnectionInfo {
    /// Returns the connection info of a connection without TLS.
    pub(crate) fn plain(stream: &impl Socket) -> ConnectionInfo {
        let remote = stream.remote();
        let address = remote.map(|address| address.to_string());

        ConnectionInfo {
            remote: remote.map(Arc::new),
            origin: Some(Arc::new(Origin { address, ..Origin::default() })),
            local: stream.local(),
            ..ConnectionInfo::default()
        }
    }
}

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
        return Call::ready(response);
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

    Call::boxed(Box::pin(async move {
        let mut response = pending.await;

        // A longer response may not fit in the socket's buffer, and must not be cut off.
        let is_complete = match response.body() {
            Body::Empty => true,
            Body::Text(text) => text.len() <= crate::response_body::CHUNK_SIZE,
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
            return Call::ready(error_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, GRPC, &err));
        }
    };

    match admit(server, conn, &request, &fields) {
        Ok(call) => start_call(server, conn, content_type, call, requests(request.into_body())),
        Err((code, err)) => Call::ready(error_response(code, content_type, &err)),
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
    let (index, method) = find_indexed(path).map_err(with_http_ok)?;

    let mut call_metrics = CallMetrics::begin(index);
    metrics::count_client_version(method.kind.is_stream(), fields.version.and_then(text));
    if let (Some(tracer), Some(call_metrics)) = (&server.diagnostics.tracer, &mut call_metrics) {
        call_metrics.start_span(&**tracer, &fields.origin(conn));
    }

    let checked = check(server, method, fields)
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

    if let (Some(user), Some(call_metrics)) = (CallUser::of(&caller), &mut call_metrics)
        && !method.kind.is_stream()
    {
        call_metrics.set_user(user);
    }

    // A stream always gets a meter, because counting may start while it is open.
    if let (Some(usage), Some(call_metrics)) = (server.services.member.usage(), &mut call_metrics)
        && (method.kind.is_stream() || usage.recorder().is_counting())
        && !(fields.is_diagnosis() && member::activity::is_monitoring(path))
    {
        let mut meter = UsageMeter::new(usage, &caller, conn);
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
    let memory = CallMemory::new(&conn.owner);
    caller.memory = Some(memory.clone());

    let stop = method.is_open_ended.then(|| server.stop.clone());
    let leader = (requires_leader && method.kind.is_stream())
        .then(|| (server.services.member.leader_known(), server.limits.no_leader_timeout()));
    let cancellation = Cancellation::new(timeout, stop, leader);

    let meter = call_metrics.as_ref().map(|call| call.recorder.request_meter());
    let messages =
        MessageReader::new(body, &conn.owner, server.limits.max_message(), gzip).with_meter(meter);

    if let Kind::BidiStreaming(stream) = &method.kind {
        let reservation = Reservation::new(&conn.owner);
        let options = StreamOptions { gzip, cancellation, reservation, memory, call_metrics };
        let body = stream(&server.services, caller, messages, options);
        return Call::streaming(ok_response(content_type, gzip, body));
    }

    let step = Step::Reading { caller, first: None };
    let log_record = LogRecord::new(conn.remote.clone());
    Call::active(ActiveCall {
        server: server.clone(),
        method,
        content_type,
        gzip,
        cancellation: Some(cancellation),
        call_metrics,
        log_record,
        request_kind: None,
        messages,
        step,
    })
}

/// The request headers that affect a gRPC call. If a header is repeated, the first value is used.
#[derive(Default)]
struct GrpcHeaders<'a> {
    content_type: Option<&'a HeaderValue>,
    encoding: Option<&'a HeaderValue>,
    timeout: Option<&'a HeaderValue>,
    version: Option<&'a HeaderValue>,
    leader: Option<&'a HeaderValue>,
    token: Option<&'a HeaderValue>,
    authorization: Option<&'a HeaderValue>,
    /// The `grpcgateway-accept` header, in which grpc-gateway forwards `Accept`.
    gateway: Option<&'a HeaderValue>,
    traceparent: Option<&'a HeaderValue>,
    tracestate: Option<&'a HeaderValue>,
    agent: Option<&'a HeaderValue>,
}

impl GrpcHeaders<'_> {
    /// Extracts the relevant headers in a single pass, which is faster than a lookup for each.
    fn parse(headers: &HeaderMap) -> GrpcHeaders<'_> {
        let mut fields = GrpcHeaders::default();
        for (name, value) in headers {
            let field = match name.as_str() {
                "content-type" => &mut fields.content_type,
                "grpc-encoding" => &mut fields.encoding,
                "grpc-timeout" => &mut fields.timeout,
                "client-api-version" => &mut fields.version,
                "hasleader" => &mut fields.leader,
                "token" => &mut fields.token,
                "authorization" => &mut fields.authorization,
                "grpcgateway-accept" => &mut fields.gateway,
                "traceparent" => &mut fields.traceparent,
                "tracestate" => &mut fields.tracestate,
                "user-agent" => &mut fields.agent,
                _ => continue,
            };
            field.get_or_insert(value);
        }

        fields
    }

    fn gzip(&self) -> bool {
        self.encoding.is_some_and(|v| v.as_bytes() == b"gzip")
    }

    /// Returns the trace context and server address for the call's span.
    fn origin(&self, conn: &ConnectionInfo) -> SpanOrigin<'_> {
        let short = |value: &&HeaderValue| value.len() <= TRACE_MAX;
        SpanOrigin {
            server: conn.local,
            traceparent: self.traceparent.filter(short).and_then(text),
            tracestate: self.tracestate.filter(short).and_then(text),
        }
    }

    /// Returns the user name from the client certificate. Calls from a gateway have none, because
    /// the certificate is the gateway's own.
    fn common_name(&self, conn: &ConnectionInfo) -> Option<Arc<String>> {
        if self.gateway.is_some() { None } else { conn.common_name.clone() }
    }

    fn is_diagnosis(&self) -> bool {
        self.agent.is_some_and(|v| v.as_bytes().starts_with(oxetcd_net::DIAGNOSIS_AGENT.as_bytes()))
    }

    fn requires_leader(&self) -> bool {
        self.leader.is_some_and(|v| v.as_bytes() == b"true")
    }

    fn caller(&self) -> Caller {
        // A value that is not ASCII text becomes the empty token, which is invalid.
        let token = self
            .token
            .or(self.authorization)
            .map(|v| strip_bearer(text(v).unwrap_or_default()).into());
        Caller { token, ..Caller::default() }
    }
}

/// Returns the token without its optional `Bearer ` prefix.
pub fn bare_token(text: &str) -> String {
    strip_bearer(text).to_owned()
}

fn strip_bearer(text: &str) -> &str {
    text.strip_prefix("Bearer ").unwrap_or(text)
}

fn text(value: &HeaderValue) -> Option<&str> {
    value.to_str().ok()
}

/// Validates a request's content type, which must be `application/grpc`, optionally followed by `+`
/// or `;` and a subtype. Returns the response's content type, normalized as in grpc-go, or
/// grpc-go's error.
pub(crate) fn grpc_content_type(value: Option<&HeaderValue>) -> Result<HeaderValue, Status> {
    if value.is_some_and(|v| v.as_bytes() == GRPC.as_bytes()) {
        return Ok(GRPC);
    }

    let given = value.and_then(text).unwrap_or("");
    let lower = given.to_ascii_lowercase();
    let suffix = lower.strip_prefix("application/grpc");
    let normalized = match suffix.map(|suffix| suffix.split_at_checked(1)) {
        // Nothing follows `application/grpc`.
        Some(None) => Some(GRPC),
        Some(Some(("+" | ";", subtype))) => {
            HeaderValue::from_str(&format!("application/grpc+{subtype}")).ok()
        }
        _ => None,
    };

    normalized.ok_or_else(|| {
        Status::invalid_argument(format!("invalid gRPC request content-type {given:?}"))
    })
}

/// Looks up the gRPC method for the path `/service/method`.
pub(crate) fn find<M: MemberApi>(path: &str) -> Result<&'static Method<M>, Status> {
    find_indexed(path).map(|(_, method)| method)
}

/// Looks up the gRPC method for `path`, and also returns its index among the methods of all
/// services.
fn find_indexed<M: MemberApi>(path: &str) -> Result<(usize, &'static Method<M>), Status> {
    let name = path.strip_prefix('/').unwrap_or(path).rsplit_once('/');
    let Some((service, method)) = name else {
        return Err(Status::unimplemented(format!("malformed method name: {path:?}")));
    };

    let services = Service::<M>::ALL;
    let Some(service_index) = services.iter().position(|known| known.name == service) else {
        return Err(Status::unimplemented(format!("unknown service {service}")));
    };
    let known = &services[service_index];

    let unknown =
        || Status::unimplemented(format!("unknown method {method} for service {service}"));
    let position =
        known.methods.iter().position(|known| known.name == method).ok_or_else(unknown)?;

    let methods_before: usize = services[..service_index].iter().map(|s| s.methods.len()).sum();
    Ok((methods_before + position, &known.methods[position]))
}

/// Rejects a `grpc-encoding` that the server cannot decompress.
pub(crate) fn check_encoding(encoding: Option<&HeaderValue>) -> Result<(), Status> {
    let Some(encoding) = encoding else { return Ok(()) };
    if matches!(encoding.as_bytes(), b"gzip" | b"identity" | b"") {
        return Ok(());
    }

    let encoding = String::from_utf8_lossy(encoding.as_bytes());
    let text = format!("grpc: Decompressor is not installed for grpc-encoding \"{encoding}\"");
    Err(Status::unimplemented(text))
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

/// Parses a `grpc-timeout` header, which consists of up to eight digits and a unit.
///
/// # Errors
/// Returns grpc-go's error message if the value is malformed.
pub fn parse_grpc_timeout(value: Option<&HeaderValue>) -> Result<Option<Duration>, String> {
    let Some(value) = value else { return Ok(None) };
    let text = String::from_utf8_lossy(value.as_bytes());
    if text.len() < 2 {
        return Err(format!("transport: timeout string is too short: {text:?}"));
    }
    if text.len() > 9 {
        return Err(format!("transport: timeout string is too long: {text:?}"));
    }

    let unknown = || format!("transport: timeout unit is not recognized: {text:?}");
    let (digits, unit) = text.split_at_checked(text.len() - 1).ok_or_else(unknown)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return Err(unknown()),
    };

    // Rust's parser accepts a leading plus sign, but Go's does not.
    match digits.parse::<u32>() {
        Ok(count) if !digits.starts_with('+') => Ok(Some(unit * count)),
        _ => Err(format!("strconv.ParseUint: parsing {digits:?}: invalid syntax")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_table_matches_method_table() {
        use crate::call::tests::FakeMember;
        let names: Vec<_> = crate::decoders::methods::<FakeMember>();
        assert_eq!(metrics::methods().iter().map(|m| m.path()).collect::<Vec<_>>(), names);

        for (index, name) in names.iter().enumerate() {
            let (found, method) = find_indexed::<FakeMember>(name).unwrap();
            assert_eq!(found, index);
            let kind = match method.kind {
                Kind::Unary(_) | Kind::UnaryService(_) => "unary",
                Kind::ServerStreaming(_) => "server_stream",
                Kind::BidiStreaming(_) => "bidi_stream",
            };
            assert_eq!(metrics::methods()[index].kind, kind, "{name}");
        }
    }

    #[test]
    fn timeouts_have_at_most_eight_digits_and_a_unit() {
        let parse = |text: &'static str| {
            parse_grpc_timeout(Some(&HeaderValue::from_bytes(text.as_bytes()).unwrap()))
        };

        assert_eq!(parse("5S"), Ok(Some(Duration::from_secs(5))));
        assert_eq!(parse("1500m"), Ok(Some(Duration::from_millis(1500))));
        assert_eq!(parse("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        assert_eq!(parse_grpc_timeout(None), Ok(None));

        for bad in ["", "S", "5x", "123456789S", "+5S", "-5S", "1 S", "\u{e9}"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn content_type_is_normalized_like_grpc_go() {
        let normalized =
            |text: &str| grpc_content_type(Some(&HeaderValue::from_str(text).unwrap()));

        for (given, expected) in [
            ("application/grpc", "application/grpc"),
            ("Application/gRPC", "application/grpc"),
            ("application/grpc+Proto", "application/grpc+proto"),
            ("application/grpc;proto", "application/grpc+proto"),
        ] {
            assert_eq!(normalized(given).unwrap(), expected);
        }

        for bad in ["", "application/grpcs", "text/plain"] {
            let text = format!("invalid gRPC request content-type {bad:?}");
            assert_eq!(normalized(bad).unwrap_err().message(), text);
        }
    }

    #[test]
    fn gateway_certificate_does_not_identify_a_user() {
        let common_name = Some(Arc::new("etcd".to_owned()));
        let conn = ConnectionInfo { common_name, ..ConnectionInfo::default() };
        let mut headers = HeaderMap::new();
        assert_eq!(GrpcHeaders::parse(&headers).common_name(&conn).unwrap().as_str(), "etcd");

        headers.insert("grpcgateway-accept", HeaderValue::from_static("*/*"));
        assert_eq!(GrpcHeaders::parse(&headers).common_name(&conn), None);
    }

    #[test]
    fn oversized_trace_headers_are_ignored() {
        let mut headers = HeaderMap::new();
        headers.insert("traceparent", HeaderValue::from_static("00-1-2-01"));
        headers.insert("tracestate", HeaderValue::from_str(&"a=b,".repeat(1000)).unwrap());

        let fields = GrpcHeaders::parse(&headers);
        let origin = fields.origin(&ConnectionInfo::default());
        assert_eq!((origin.traceparent, origin.tracestate), (Some("00-1-2-01"), None));
    }

    #[test]
    fn first_value_of_repeated_header_is_used() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("token", "one"), ("token", "two"), ("authorization", "Bearer three")]
        {
            headers.append(name, HeaderValue::from_static(value));
        }

        assert_eq!(GrpcHeaders::parse(&headers).caller().token.as_deref(), Some("one"));
        headers.remove("token");
        assert_eq!(GrpcHeaders::parse(&headers).caller().token.as_deref(), Some("three"));
    }
}
