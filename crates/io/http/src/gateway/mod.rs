//! The HTTP/JSON gateway (`POST /v3/...`), which translates requests into in-process gRPC calls.
//!
//! ```text
//! body ─► values ─► decode_request ───────► gRPC call ─► response ─► JsonEncoder ─► body
//! websocket ─┘      (once per message)      (same checks, limits and metrics as any other call)
//! ```
//!
//! Go etcd's gateway connects to its own gRPC server. This one dispatches the call directly, with
//! the same metadata.

mod encode;
mod error;
mod json;
mod normalize;
mod response;
mod routes;
mod source;
mod values;
mod websocket;

pub(crate) use encode::JsonEncoder;
pub(crate) use json::{decode_request, method_descriptors};
pub(crate) use source::Source;
pub(crate) use websocket::{is_upgrade, upgrade};

use crate::util::run_blocking;
use bytes::Bytes;
use error::{error_response, no_route};
use grpc::MemberApi;
use grpc::handler::{Body, ConnectionInfo, MethodType, RequestBody, ServerState};
use grpc::memory::{guarded, with_reservation};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use oxetcd_net::producer;
use prost_reflect::MessageDescriptor;
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::{Code, Status};
pub(crate) use values::Scanner;
use values::ValueReader;

/// Number of stream requests that are decoded ahead of the call.
const READ_AHEAD: usize = 1;
/// Maximum size in bytes of a request that is converted on the network thread, which takes about 1
/// ms. Larger ones use the blocking pool.
const INLINE_MAX: usize = 64 << 10;
/// Prefix of the HTTP headers that are forwarded as gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// A request to the gateway, without its body.
pub(crate) struct GatewayRequest {
    pub method: Method,
    /// The percent-decoded request path.
    pub path: String,
    pub headers: HeaderMap,
    /// The connection, without its TLS identity: a client certificate does not authenticate a
    /// gateway request.
    pub conn: ConnectionInfo,
}

/// Serves a gateway request whose JSON body is read from `source`.
pub(crate) async fn serve<M: MemberApi>(
    server: Arc<ServerState<M>>,
    request: GatewayRequest,
    mut source: Source,
) -> Response<Body> {
    let known = routes::method_of(&request.path)
        .and_then(|path| Some((path, method_descriptors(path)?, server.method_type(path)?)));
    let Some((path, (input, output), method_type)) = known else {
        source.drain().await;
        return no_route(StatusCode::NOT_FOUND, Code::NotFound, "Not Found");
    };

    let method = match method_override(&request) {
        Some(method) => {
            // grpc-gateway parses the form at this point, which consumes the body.
            source = Source::from_chunks([]);
            method
        }
        None => request.method.clone(),
    };
    if method != Method::POST {
        source.drain().await;
        return no_route(StatusCode::NOT_IMPLEMENTED, Code::Unimplemented, "Method Not Allowed");
    }

    let head = match grpc_request_head(path, &request.headers) {
        Ok(head) => head,
        Err(err) => {
            source.drain().await;
            return error_response(&err);
        }
    };

    let limit = memory_limit(server.max_message());
    let mut values = ValueReader::new(&request.conn.owner, source, limit);
    let requests = match method_type {
        MethodType::BidiStreaming => {
            let forward = |out| forward_requests(values, input, out);
            RequestBody::Many(producer::spawn(READ_AHEAD, grpc::aborted_status, forward))
        }
        MethodType::Unary | MethodType::ServerStreaming => {
            match read_single_request(&mut values, input).await {
                Ok(message) => RequestBody::One(Some(message)),
                Err(err) => return error_response(&err),
            }
        }
    };

    let response = server.call(&request.conn, head.map(|()| requests)).await;
    response::convert(&request.conn.owner, output, method_type, response).await
}

/// Returns the bytes of memory that converting one request may take. Any request that needs
/// more would exceed `max_message` once it is converted.
fn memory_limit(max_message: usize) -> usize {
    // A message grows eightfold if every base64 digit is a `\u` escape, and conversion takes three
    // times the JSON.
    max_message.saturating_mul(32).max(512 << 20)
}

/// Returns the method from `X-HTTP-Method-Override`. As in grpc-gateway, the header only applies to
/// a form POST.
fn method_override(request: &GatewayRequest) -> Option<Method> {
    let content_type = request.headers.get(CONTENT_TYPE);
    let is_form = content_type.is_some_and(|value| value == "application/x-www-form-urlencoded");
    if !is_form || request.method != Method::POST {
        return None;
    }

    let header = request.headers.get("x-http-method-override").filter(|value| !value.is_empty())?;
    let name = header.to_str().ok()?.to_ascii_uppercase();
    Method::from_bytes(name.as_bytes()).ok()
}

/// Reads and converts the only request of a unary or server-streaming call. An empty body is an
/// empty message.
async fn read_single_request(
    values: &mut ValueReader,
    descriptor: MessageDescriptor,
) -> Result<Bytes, Status> {
    let value = values.next().await?.unwrap_or_else(|| Bytes::from_static(b"{}"));

    // Tie the memory reservation to the JSON bytes, because their conversion continues on another
    // thread even if the client cancels.
    let reservation = values.release();
    let message = decode_json(descriptor, guarded(value, reservation)).await;
    message.map_err(Status::invalid_argument)
}

async fn decode_json(descriptor: MessageDescriptor, value: Bytes) -> Result<Bytes, String> {
    if value.len() > INLINE_MAX {
        run_blocking(move || decode_request(&descriptor, &value)).await
    } else {
        decode_request(&descriptor, &value)
    }
}

/// Forwards the requests of a stream until the input or the call ends. As in grpc-gateway, a later
/// request that is invalid ends the input while responses continue. An invalid first one fails the
/// call, which would otherwise never respond. Exceeding a memory limit fails the call,
/// because valid requests would otherwise be lost silently.
async fn forward_requests(
    mut values: ValueReader,
    descriptor: MessageDescriptor,
    out: mpsc::Sender<Bytes>,
) -> Result<(), Status> {
    let mut is_first = true;
    while let Some(value) = values.next().await? {
        let message = match decode_json(descriptor.clone(), value).await {
            Ok(message) => message,
            Err(reason) if is_first => return Err(Status::invalid_argument(reason)),
            Err(_) => break,
        };
        is_first = false;

        let request = with_reservation(values.owner(), message)?;
        if out.send(request).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Builds the gRPC request head, copying the HTTP headers that etcd recognizes as metadata.
fn grpc_request_head(path: &'static str, headers: &HeaderMap) -> Result<Request<()>, Status> {
    const FORWARDED: [&str; 6] =
        ["token", "authorization", "hasleader", "client-api-version", "traceparent", "tracestate"];

    let mut head = Request::new(());
    *head.method_mut() = Method::POST;
    *head.uri_mut() = http::Uri::from_static(path);
    *head.version_mut() = http::Version::HTTP_2;

    let metadata = head.headers_mut();
    metadata.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if let Some(token) = headers.get(AUTHORIZATION) {
        metadata.append(AUTHORIZATION, token.clone());
    }

    for (name, value) in headers {
        if let Some(name) = name.as_str().strip_prefix(METADATA_PREFIX)
            && FORWARDED.contains(&name)
            && let Ok(name) = HeaderName::from_bytes(name.as_bytes())
        {
            metadata.append(name, value.clone());
        }
    }

    if let Some(timeout) = headers.get("grpc-timeout") {
        if grpc::parse_grpc_timeout(Some(timeout)).is_err() {
            let text = String::from_utf8_lossy(timeout.as_bytes());
            return Err(Status::invalid_argument(format!("invalid grpc-timeout: {text}")));
        }
        metadata.insert("grpc-timeout", timeout.clone());
    }

    Ok(head)
}
