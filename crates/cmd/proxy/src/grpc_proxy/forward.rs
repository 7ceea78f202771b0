//! Forwards RPCs whose responses the proxy does not decode.
//!
//! An unread upstream stream holds memory on both ends of a connection that other clients share.
//! Responses are therefore read at once, into memory that is charged to their client.

use super::call::{CallContext, REQUEST_MAX};
use super::response;
use bytes::Bytes;
use grpc::{Account, Owner, RequestReader};
use http::header::{CONTENT_LENGTH, HOST};
use http::{Request, Response};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, Full, StreamBody};
use oxetcd_net::producer;
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;
use tonic::body::Body;

/// Forwards an RPC that has one request message.
pub async fn call(context: CallContext, request: Request<Body>) -> Result<Response<Body>, Status> {
    let (request, _reader) = receive(request).await?;
    pass_through(context, request).await
}

/// Forwards an RPC and its request body as they arrive.
pub async fn pass_through(
    context: CallContext,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let context = context.routed(1);
    let response = send(&context, request).await?;
    Ok(response.map(|body| read_ahead(body, context)))
}

/// Receives the one message of `request`, because a member would charge an unfinished message to
/// the proxy's connection. The message counts against the proxy's budget until the returned reader
/// is dropped.
pub async fn receive(request: Request<Body>) -> Result<(Request<Body>, RequestReader), Status> {
    let (mut head, body) = request.into_parts();
    let mut reader = RequestReader::new(Request::from_parts(head.clone(), body), REQUEST_MAX)?;
    let message = reader.single_encoded().await?;

    // The reader has decompressed the message, so its length may have changed.
    head.headers.remove(CONTENT_LENGTH);
    let framed = [&response::prefix(false, message.len()), &message[..]].concat();
    let body = Body::new(Full::new(Bytes::from(framed)));
    Ok((Request::from_parts(head, body), reader))
}

/// Sends `request` to a member, and returns its response unread.
pub async fn send(
    context: &CallContext,
    mut request: Request<Body>,
) -> Result<Response<Body>, Status> {
    // Drop the client's `Host` header, because the connection to the member sets its own.
    request.headers_mut().remove(HOST);

    // The headers already carry the caller's token and timeout to the member. The deadline of this
    // client only bounds the wait for a connection.
    context.upstream_client().relay(request).await
}

/// Returns a copy of `upstream` that a task fills as fast as the member sends. If the copy
/// outgrows the memory budget, the client's connection is closed.
fn read_ahead(upstream: Body, context: CallContext) -> Body {
    // An error has its status in the headers, and no body.
    if upstream.is_end_stream() {
        return upstream;
    }

    // The memory budget limits the queue, so its length needs no limit.
    let frames =
        producer::spawn(Semaphore::MAX_PERMITS, grpc::aborted_status, |queue| async move {
            let result = copy_frames(upstream, &context.owner, &queue).await;
            if result.is_err() {
                context.owner.evict();
            }

            // The call is in flight until now.
            drop(context);
            result
        });

    Body::new(StreamBody::new(frames))
}

async fn copy_frames(
    mut upstream: Body,
    owner: &Owner,
    queue: &mpsc::Sender<Frame<Bytes>>,
) -> Result<(), Status> {
    let account = Account::new(owner);
    while let Some(frame) = upstream.frame().await {
        // Copy the data, because a slice would keep the connection's whole read buffer alive.
        let frame = match frame?.into_data() {
            Ok(data) => response::charged_frame(&account, data.to_vec())?,
            Err(trailers) => trailers,
        };
        let _ = queue.send(frame).await;
    }
    Ok(())
}
