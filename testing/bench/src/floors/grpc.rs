//! A minimal single-threaded gRPC server built on hyper and tonic. Put only decodes the request and
//! encodes a response. Watch encodes and streams events as fast as the client reads them.

use super::{event, put_response};
use api::pb::etcdserverpb::{PutRequest, PutResponse, WatchRequest, WatchResponse};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::task::{Context, Poll};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// A hyper executor that runs a connection's streams on the current thread.
#[derive(Clone, Copy, Debug)]
struct LocalExecutor;

impl<F: Future + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(async move {
            future.await;
        });
    }
}

/// A Put handler that returns a fixed response.
#[derive(Clone, Copy, Debug)]
struct Put;

impl tower_service::Service<Request<PutRequest>> for Put {
    type Response = Response<PutResponse>;
    type Error = Status;
    type Future = Ready<Result<Response<PutResponse>, Status>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _request: Request<PutRequest>) -> Self::Future {
        ready(Ok(Response::new(put_response())))
    }
}

/// A Watch handler that streams the same event forever.
#[derive(Clone, Copy, Debug)]
struct Watch;

type Events = tokio_stream::Iter<std::iter::RepeatWith<fn() -> Result<WatchResponse, Status>>>;

impl tower_service::Service<Request<WatchRequest>> for Watch {
    type Response = Response<Events>;
    type Error = Status;
    type Future = Ready<Result<Response<Events>, Status>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _request: Request<WatchRequest>) -> Self::Future {
        let events: fn() -> Result<WatchResponse, Status> = || Ok(event());
        ready(Ok(Response::new(tokio_stream::iter(std::iter::repeat_with(events)))))
    }
}

async fn serve_one(request: http::Request<Incoming>) -> Result<http::Response<Body>, Infallible> {
    if request.uri().path().ends_with("/Watch") {
        let codec = ProstCodec::<WatchResponse, WatchRequest>::default();
        return Ok(tonic::server::Grpc::new(codec).server_streaming(Watch, request).await);
    }
    let codec = ProstCodec::<PutResponse, PutRequest>::default();
    Ok(tonic::server::Grpc::new(codec).unary(Put, request).await)
}

/// Serves gRPC connections until the process exits.
pub async fn serve(listener: TcpListener) -> io::Result<()> {
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        let mut builder = http2::Builder::new(LocalExecutor);
        builder
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_concurrent_streams(None)
            .auto_date_header(false);
        tokio::task::spawn_local(async move {
            // Ignore connection errors, because clients disconnect at the end of each run.
            let _ = builder.serve_connection(TokioIo::new(socket), service_fn(serve_one)).await;
        });
    }
}
