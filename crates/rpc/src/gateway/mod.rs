//! The HTTP/JSON gateway (`POST /v3/...`), which translates requests into in-process gRPC calls.
//!
//! ```text
//! body ─► values ─► json::decode_request ─► dispatch::grpc ─► response ─► json::encode_response ─► body
//! websocket ─┘      (once per message)      (same checks, limits and metrics as any other call)
//! ```
//!
//! Go etcd's gateway connects to its own gRPC server. This one dispatches the call directly, with the same metadata.

mod answer;
mod error;
mod json;
mod routes;
mod source;
mod spelling;
mod values;
mod websocket;

pub(crate) use answer::elsewhere;
pub(crate) use json::{decode_request, encode_answer, messages_of};
pub(crate) use source::{Requests, Source};
pub(crate) use websocket::{is_upgrade, upgrade};

use crate::answers::Body;
use crate::backend::Member;
use crate::budget::{claimed, guarded};
use crate::dispatch::{self, Port, Visitor};
use crate::methods::Kind;
use bytes::Bytes;
use error::{no_route, refused};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use prost_reflect::MessageDescriptor;
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::{Code, Status};
pub(crate) use values::Scanner;
use values::Values;

/// Number of stream requests that are decoded ahead of the call.
const AHEAD: usize = 1;
/// Prefix of the HTTP headers that are forwarded as gRPC metadata.
const METADATA: &str = "grpc-metadata-";

/// A request to the gateway, without its body.
pub(crate) struct Asked {
    pub method: Method,
    /// The percent-decoded request path.
    pub path: String,
    pub headers: HeaderMap,
    /// The connection, without its TLS identity: a client certificate does not authenticate a gateway request.
    pub visitor: Visitor,
}

/// Serves a gateway request whose JSON body is read from `source`.
pub(crate) async fn serve<M: Member>(port: Arc<Port<M>>, asked: Asked, mut source: Source) -> Response<Body> {
    let Some(path) = routes::method_of(&asked.path) else {
        source.spend().await;
        return no_route(StatusCode::NOT_FOUND, Code::NotFound, "Not Found");
    };
    let method = match overridden(&asked) {
        Some(method) => {
            // grpc-gateway parses the form at this point, which consumes the body.
            source = Source::pieces([]);
            method
        }
        None => asked.method.clone(),
    };
    if method != Method::POST {
        source.spend().await;
        return no_route(StatusCode::NOT_IMPLEMENTED, Code::Unimplemented, "Method Not Allowed");
    }
    let known = json::messages_of(path).zip(dispatch::find::<M>(path).ok());
    let Some(((input, output), method)) = known else {
        source.spend().await;
        return no_route(StatusCode::NOT_FOUND, Code::NotFound, "Not Found");
    };
    let head = match head_of(path, &asked.headers) {
        Ok(head) => head,
        Err(why) => {
            source.spend().await;
            return refused(&why);
        }
    };
    let limit = memory_limit(port.limits.max_message());
    let mut values = Values::new(&asked.visitor.owner, source, limit);
    let requests = match &method.kind {
        Kind::Both(_) => {
            let (out, requests) = mpsc::channel(AHEAD);
            tokio::spawn(pass_on(values, input, out));
            Requests::Many(requests)
        }
        Kind::Asked(_) | Kind::Served(_) | Kind::Many(_) => match first(&mut values, input).await {
            Ok(message) => Requests::One(Some(message)),
            Err(why) => return refused(&why),
        },
    };
    let call = dispatch::grpc(&port, &asked.visitor, head, |()| requests);
    let response = match call.await {
        Ok(response) => response,
        Err(never) => match never {},
    };
    match method.kind.is_stream() {
        true => answer::stream(&asked.visitor.owner, output, response).await,
        false => answer::unary(&asked.visitor.owner, output, response).await,
    }
}

/// Returns the bytes of memory that converting one request may take. The request budget does not bound this, because it
/// never refuses a single claim for its size.
fn memory_limit(max_message: usize) -> usize {
    // A message grows eightfold if every base64 digit is a `\u` escape, and conversion takes three times the JSON.
    max_message.saturating_mul(32).max(512 << 20)
}

/// Returns the method from `X-HTTP-Method-Override`. As in grpc-gateway, the header only applies to a form POST.
fn overridden(asked: &Asked) -> Option<Method> {
    let form = asked.headers.get(CONTENT_TYPE).is_some_and(|v| v == "application/x-www-form-urlencoded");
    let named = asked.headers.get("x-http-method-override").filter(|v| !v.is_empty())?;
    let method = || Method::from_bytes(named.to_str().ok()?.to_ascii_uppercase().as_bytes()).ok();
    (form && asked.method == Method::POST).then(method).flatten()
}

/// Reads and converts the only request of a unary or server-streaming call. An empty body is an empty message.
async fn first(values: &mut Values, kind: MessageDescriptor) -> Result<Bytes, Status> {
    let value = values.next().await?.unwrap_or_else(|| Bytes::from_static(b"{}"));
    // The conversion continues on another thread if the client cancels, so the claim goes with the value.
    let message = decoded(kind, guarded(value, values.release())).await;
    message.map_err(Status::invalid_argument)
}

async fn decoded(kind: MessageDescriptor, value: Bytes) -> Result<Bytes, String> {
    match value.len() > answer::HERE_MAX {
        true => answer::elsewhere(move || decode_request(&kind, &value)).await,
        false => decode_request(&kind, &value),
    }
}

/// Forwards the requests of a stream until the input or the call ends. As in grpc-gateway, invalid JSON silently ends the input while responses continue. Exceeding a memory limit fails the call, because valid requests would otherwise be lost silently.
async fn pass_on(mut values: Values, kind: MessageDescriptor, out: mpsc::Sender<Result<Bytes, Status>>) {
    loop {
        let value = tokio::select! {
            value = values.next() => value,
            () = out.closed() => return,
        };
        let value = match value {
            Ok(Some(value)) => value,
            Ok(None) => return,
            Err(why) => return drop(out.send(Err(why)).await),
        };
        let Ok(message) = decoded(kind.clone(), value).await else { return };
        if out.send(claimed(values.owner(), message)).await.is_err() {
            return;
        }
    }
}

/// Builds the gRPC request head, copying the HTTP headers that etcd recognizes as metadata.
fn head_of(path: &'static str, headers: &HeaderMap) -> Result<Request<()>, Status> {
    let mut head = Request::new(());
    *head.method_mut() = Method::POST;
    *head.uri_mut() = http::Uri::from_static(path);
    *head.version_mut() = http::Version::HTTP_2;
    let fields = head.headers_mut();
    fields.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if let Some(token) = headers.get(AUTHORIZATION) {
        fields.append(AUTHORIZATION, token.clone());
    }
    for (name, value) in headers {
        let known = |name: &&str| {
            ["token", "authorization", "hasleader", "client-api-version", "traceparent", "tracestate"].contains(name)
        };
        let name = name.as_str().strip_prefix(METADATA).filter(known);
        if let Some(name) = name.and_then(|name| HeaderName::from_bytes(name.as_bytes()).ok()) {
            fields.append(name, value.clone());
        }
    }
    if let Some(timeout) = headers.get("grpc-timeout") {
        let known = dispatch::deadline(Some(timeout));
        let text = || format!("invalid grpc-timeout: {}", String::from_utf8_lossy(timeout.as_bytes()));
        known.map_err(|_| Status::invalid_argument(text()))?;
        fields.insert("grpc-timeout", timeout.clone());
    }
    Ok(head)
}
