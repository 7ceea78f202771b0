//! Routes HTTP requests to gRPC methods. Applies the checks of Go etcd's interceptors, parses deadlines, and returns grpc-go's error messages.

use crate::answers::{Body, Terms, answered, refused};
use crate::backend::{Caller, Member};
use crate::budget::{Claim, Owner};
use crate::call::{Call, Step, Working};
use crate::debug;
use crate::ends::{End, late_status};
use crate::gateway::Requests;
use crate::messages::Messages;
use crate::methods::{Kind, Method, Service};
use crate::metrics::calls::{self, Counted};
use crate::plain::{Offer, Web, plain};
use crate::secure::Socket;
use crate::serve::Limits;
use crate::services::{Services, status};
use crate::slow::Remembered;
use crate::spans::Origin;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;

/// Maximum length in bytes of a trace context header, which queued spans retain. W3C Trace Context recommends propagating at least this much.
const TRACE_MAX: usize = 512;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Server state shared by all calls on a network thread.
pub(crate) struct Port<M> {
    pub services: Services<M>,
    pub limits: Limits,
    pub web: Arc<Web>,
    pub stop: watch::Receiver<bool>,
}

/// The addresses and TLS identity of a client connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Visitor {
    pub is_encrypted: bool,
    /// The common name of the client certificate, if client certificate authentication is enabled.
    pub common_name: Option<String>,
    /// The client's address. It is in an `Arc` because every call keeps it for logging.
    pub remote: Option<Arc<SocketAddr>>,
    /// The local address on which the connection was accepted.
    pub local: Option<SocketAddr>,
    /// Identifies this connection in the memory budgets.
    pub owner: Owner,
}

impl Visitor {
    /// Returns the connection info of a connection without TLS.
    pub fn plain(stream: &impl Socket) -> Visitor {
        Visitor { remote: stream.remote().map(Arc::new), local: stream.local(), ..Visitor::default() }
    }
}

/// The hyper service that handles the requests of one connection.
pub(crate) struct Door<M> {
    pub port: Arc<Port<M>>,
    pub offer: Offer,
    pub visitor: Visitor,
}

impl<M: Member> hyper::service::Service<Request<Incoming>> for Door<M> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Call<M>;

    fn call(&self, request: Request<Incoming>) -> Call<M> {
        if self.port.web.fields && request.version() == http::Version::HTTP_2 {
            debug::fields::print(&request);
        }
        dispatch(&self.port, self.offer, &self.visitor, request)
    }
}

/// Routes a request to the gRPC or plain HTTP handler. On a shared port, cleartext HTTP/2 is gRPC and HTTP/1 is plain HTTP. With TLS, the content type of an HTTP/2 request decides.
fn dispatch<M: Member>(port: &Arc<Port<M>>, offer: Offer, visitor: &Visitor, request: Request<Incoming>) -> Call<M> {
    let says_so = || request.headers().get(CONTENT_TYPE).is_some_and(|v| v.as_bytes().starts_with(GRPC.as_bytes()));
    let is_grpc = match offer {
        // Never serve gRPC on these listeners, so that a client that may only scrape metrics cannot write.
        Offer::Http | Offer::Metrics => false,
        Offer::Grpc => true,
        Offer::All => !visitor.is_encrypted || says_so(),
    };
    if request.version() != http::Version::HTTP_2 || !is_grpc {
        return Call::boxed(plain(port.clone(), offer, visitor.clone(), request));
    }
    grpc(port, visitor, request, Requests::Network)
}

/// Starts a gRPC call. `requests` converts the HTTP body into the call's request stream.
pub(crate) fn grpc<M: Member, B>(
    port: &Arc<Port<M>>,
    visitor: &Visitor,
    request: Request<B>,
    requests: impl FnOnce(B) -> Requests,
) -> Call<M> {
    let fields = Fields::of(request.headers());
    let content_type = match grpc_content_type(fields.content_type) {
        Ok(content_type) => content_type,
        Err(why) => return Call::answered(refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, GRPC, &why)),
    };
    match admit(port, visitor, &request, &fields) {
        Ok(call) => begin(port, visitor, content_type, call, requests(request.into_body())),
        Err((code, why)) => Call::answered(refused(code, content_type, &why)),
    }
}

/// A call that passed the header checks.
struct Admitted<M: Member> {
    method: &'static Method<M>,
    counted: Option<Counted>,
    caller: Caller,
    /// The `grpc-timeout` of the call, relative to now.
    limit: Option<Duration>,
    /// Whether to compress responses. As in grpc-go, this follows the request's `grpc-encoding` and ignores the encodings that the client accepts.
    gzip: bool,
    wants_leader: bool,
}

fn admit<M: Member, B>(
    port: &Port<M>,
    visitor: &Visitor,
    request: &Request<B>,
    fields: &Fields<'_>,
) -> Result<Admitted<M>, (StatusCode, Status)> {
    if request.method() != http::Method::POST {
        let text =
            format!("Received a HEADERS frame with :method {:?} which should be POST", request.method().as_str());
        return Err((StatusCode::METHOD_NOT_ALLOWED, Status::internal(text)));
    }
    // grpc-go treats a query string as part of the method name.
    let path = request.uri().path_and_query().map_or("", |path| path.as_str());
    let fine = |why| (StatusCode::OK, why);
    let (number, method) = numbered(path).map_err(fine)?;
    let mut counted = Counted::begin(number);
    calls::by_version(method.kind.is_stream(), fields.version.and_then(text));
    let (follow, spans) = (port.web.traces || port.web.spans.is_some(), port.web.spans.as_deref());
    if let Some(counted) = counted.as_mut().filter(|_| follow) {
        let limit = deadline(fields.timeout).ok().flatten();
        counted.follow(spans, &fields.origin(visitor), visitor.remote.as_deref(), limit);
    }
    let checked = check(port, method, fields).map_err(fine).and_then(|()| {
        let malformed = |why| Status::internal(format!("malformed grpc-timeout: {why}"));
        deadline(fields.timeout).map_err(|why| (StatusCode::BAD_REQUEST, malformed(why)))
    });
    // Do not start a call whose deadline has already expired.
    let checked =
        checked.and_then(|limit| if limit == Some(Duration::ZERO) { Err(fine(late_status())) } else { Ok(limit) });
    if let (Err((_, why)), Some(counted)) = (&checked, &mut counted) {
        counted.fail(why);
    }
    let (gzip, wants_leader) = (fields.gzip(), fields.wants_leader());
    let span = counted.as_ref().and_then(Counted::span);
    let caller = Caller { common_name: fields.common_name(visitor), span, ..fields.caller() };
    Ok(Admitted { method, counted, caller, limit: checked?, gzip, wants_leader })
}

fn begin<M: Member>(
    port: &Arc<Port<M>>,
    visitor: &Visitor,
    content_type: HeaderValue,
    call: Admitted<M>,
    body: Requests,
) -> Call<M> {
    let Admitted { method, counted, caller, limit, gzip, wants_leader } = call;
    let stop = method.endless.then(|| port.stop.clone());
    let leader =
        (wants_leader && method.kind.is_stream()).then(|| (port.services.0.leader_known(), port.limits.leaderless()));
    let end = End::new(limit, stop, leader);
    crate::courtesy::note_call();
    let meter = counted.as_ref().map(Counted::meter);
    let messages = Messages::new(body, &visitor.owner, port.limits.max_message(), gzip).counted_by(meter);
    if let Kind::Both(stream) = &method.kind {
        let body =
            stream(&port.services, caller, messages, Terms { gzip, end, claim: Claim::new(&visitor.owner), counted });
        return Call::opened(answered(content_type, gzip, body));
    }
    let step = Step::Reading { caller, first: None };
    let (port, end) = (port.clone(), Some(end));
    let told = Remembered::of(visitor.remote.clone());
    Call::working(Working { port, method, content_type, gzip, end, counted, told, asked: None, messages, step })
}

/// The request headers that affect a gRPC call. If a header is repeated, the first value is used.
#[derive(Default)]
struct Fields<'a> {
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
}

impl Fields<'_> {
    /// Extracts the relevant headers in a single pass, which is faster than a lookup for each.
    fn of(headers: &HeaderMap) -> Fields<'_> {
        let mut fields = Fields::default();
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
    fn origin(&self, visitor: &Visitor) -> Origin<'_> {
        let short = |value: &&HeaderValue| value.len() <= TRACE_MAX;
        Origin {
            server: visitor.local,
            traceparent: self.traceparent.filter(short).and_then(text),
            tracestate: self.tracestate.filter(short).and_then(text),
        }
    }

    /// Returns the user name from the client certificate. Calls from a gateway have none, because the certificate is the gateway's own.
    fn common_name(&self, visitor: &Visitor) -> Option<String> {
        if self.gateway.is_some() { None } else { visitor.common_name.clone() }
    }

    fn wants_leader(&self) -> bool {
        self.leader.is_some_and(|v| v.as_bytes() == b"true")
    }

    fn caller(&self) -> Caller {
        // A value that is not ASCII text becomes the empty token, which is invalid.
        let token = self.token.or(self.authorization).map(|v| strip_bearer(text(v).unwrap_or_default()).into());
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

/// Validates a request's content type, which must be `application/grpc`, optionally followed by `+` or `;` and a subtype. Returns the response's content type, normalized as in grpc-go, or grpc-go's error.
pub(crate) fn grpc_content_type(value: Option<&HeaderValue>) -> Result<HeaderValue, Status> {
    if value.is_some_and(|v| v.as_bytes() == GRPC.as_bytes()) {
        return Ok(GRPC);
    }
    let given = value.and_then(text).unwrap_or("");
    let lower = given.to_ascii_lowercase();
    let spelled = match lower.strip_prefix("application/grpc").map(|rest| rest.split_at_checked(1)) {
        Some(None) => Some(GRPC),
        Some(Some(("+" | ";", subtype))) => HeaderValue::from_str(&format!("application/grpc+{subtype}")).ok(),
        _ => None,
    };
    spelled.ok_or_else(|| Status::invalid_argument(format!("invalid gRPC request content-type {given:?}")))
}

/// Looks up the gRPC method for the path `/service/method`.
pub(crate) fn find<M: Member>(path: &str) -> Result<&'static Method<M>, Status> {
    numbered(path).map(|(_, method)| method)
}

/// Looks up the gRPC method for `path`, and also returns its index among the methods of all services.
fn numbered<M: Member>(path: &str) -> Result<(usize, &'static Method<M>), Status> {
    let name = path.strip_prefix('/').unwrap_or(path).rsplit_once('/');
    let Some((service, method)) = name else {
        return Err(Status::unimplemented(format!("malformed method name: {path:?}")));
    };
    let mut before = 0;
    let known = Service::<M>::ALL.iter().find(|known| {
        let found = known.name == service;
        before += if found { 0 } else { known.methods.len() };
        found
    });
    let Some(known) = known else { return Err(Status::unimplemented(format!("unknown service {service}"))) };
    let unknown = || Status::unimplemented(format!("unknown method {method} for service {service}"));
    let at = known.methods.iter().position(|known| known.name == method).ok_or_else(unknown)?;
    Ok((before + at, &known.methods[at]))
}

/// Rejects a call with an unknown encoding or an invalid client API version, a call that a learner does not serve, and a call that requires a leader when there is none.
fn check<M: Member>(port: &Port<M>, method: &Method<M>, fields: &Fields<'_>) -> Result<(), Status> {
    if let Some(encoding) = fields.encoding
        && !matches!(encoding.as_bytes(), b"gzip" | b"identity" | b"")
    {
        let encoding = String::from_utf8_lossy(encoding.as_bytes());
        let text = format!("grpc: Decompressor is not installed for grpc-encoding \"{encoding}\"");
        return Err(Status::unimplemented(text));
    }
    if !method.learner && port.services.0.is_learner() {
        return Err(status(&api::Error::NotSupportedForLearner));
    }
    if fields.version.is_some_and(|v| std::str::from_utf8(v.as_bytes()).is_err()) {
        return Err(status(&api::Error::InvalidClientAPIVersion));
    }
    // Skip the leader check during startup. A client that reconnects to a restarted member would treat the error as final and close its watch.
    let member = &port.services.0;
    if fields.wants_leader() && !*member.leader_known().borrow() && !member.is_coming_up() {
        return Err(status(&api::Error::NoLeader));
    }
    Ok(())
}

/// Parses a `grpc-timeout` header, which consists of up to eight digits and a unit.
///
/// # Errors
/// Returns grpc-go's error message if the value is malformed.
pub fn deadline(value: Option<&HeaderValue>) -> Result<Option<Duration>, String> {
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
    let plain = !digits.starts_with('+');
    let n: u32 = digits
        .parse()
        .ok()
        .filter(|_| plain)
        .ok_or_else(|| format!("strconv.ParseUint: parsing {digits:?}: invalid syntax"))?;
    Ok(Some(unit * n))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_its_meter() {
        use crate::call::tests::Fake;
        let names: Vec<_> = crate::decoders::methods::<Fake>();
        assert_eq!(calls::names(), names);
        for (number, name) in names.iter().enumerate() {
            let (found, method) = numbered::<Fake>(name).unwrap();
            assert_eq!(found, number);
            let kind = match method.kind {
                Kind::Asked(_) | Kind::Served(_) => "unary",
                Kind::Many(_) => "server_stream",
                Kind::Both(_) => "bidi_stream",
            };
            assert_eq!(calls::kind(number), kind, "{name}");
        }
    }

    #[test]
    fn timeouts_have_at_most_eight_digits_and_a_unit() {
        let parse = |text: &'static str| deadline(Some(&HeaderValue::from_bytes(text.as_bytes()).unwrap()));
        assert_eq!(parse("5S"), Ok(Some(Duration::from_secs(5))));
        assert_eq!(parse("1500m"), Ok(Some(Duration::from_millis(1500))));
        assert_eq!(parse("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        assert_eq!(deadline(None), Ok(None));
        for bad in ["", "S", "5x", "123456789S", "+5S", "-5S", "1 S", "\u{e9}"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn content_types_are_answered_in_grpc_gos_spelling() {
        let spelled = |text: &str| grpc_content_type(Some(&HeaderValue::from_str(text).unwrap()));
        for (given, answered) in [
            ("application/grpc", "application/grpc"),
            ("Application/gRPC", "application/grpc"),
            ("application/grpc+Proto", "application/grpc+proto"),
            ("application/grpc;proto", "application/grpc+proto"),
        ] {
            assert_eq!(spelled(given).unwrap(), answered);
        }
        for bad in ["", "application/grpcs", "text/plain"] {
            let text = format!("invalid gRPC request content-type {bad:?}");
            assert_eq!(spelled(bad).unwrap_err().message(), text);
        }
    }

    #[test]
    fn a_gateways_certificate_names_nobody() {
        let visitor = Visitor { common_name: Some("etcd".into()), ..Visitor::default() };
        let mut headers = HeaderMap::new();
        assert_eq!(Fields::of(&headers).common_name(&visitor).as_deref(), Some("etcd"));
        headers.insert("grpcgateway-accept", HeaderValue::from_static("*/*"));
        assert_eq!(Fields::of(&headers).common_name(&visitor), None);
    }

    #[test]
    fn headers_of_traces_are_short() {
        let mut headers = HeaderMap::new();
        headers.insert("traceparent", HeaderValue::from_static("00-1-2-01"));
        headers.insert("tracestate", HeaderValue::from_str(&"a=b,".repeat(1000)).unwrap());
        let fields = Fields::of(&headers);
        let origin = fields.origin(&Visitor::default());
        assert_eq!((origin.traceparent, origin.tracestate), (Some("00-1-2-01"), None));
    }

    #[test]
    fn of_a_field_that_comes_twice_the_first_counts() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("token", "one"), ("token", "two"), ("authorization", "Bearer three")] {
            headers.append(name, HeaderValue::from_static(value));
        }
        assert_eq!(Fields::of(&headers).caller().token.as_deref(), Some("one"));
        headers.remove("token");
        assert_eq!(Fields::of(&headers).caller().token.as_deref(), Some("three"));
    }
}
