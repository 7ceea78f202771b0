//! A scripted gRPC server that injects failures at points that a real server cannot be made to hit.

use bytes::Bytes;
use h2::SendStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use oxetcd_client::{Client, Code, Config};
use prost::Message;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

/// How the fake server handles a call.
pub enum Action {
    /// Sends messages, then a status.
    Respond(Vec<Bytes>, Code),
    /// Sends messages, then leaves the stream open.
    SendAndStall(Vec<Bytes>),
    /// Rejects the call with a standard etcd error.
    Reject(api::Error),
    /// Never responds.
    Hang,
    /// Never responds, and sends GOAWAY so that the connection accepts no more calls.
    GoAway,
    /// Closes the connection.
    Disconnect,
}

impl Action {
    /// Responds with one message and status OK.
    pub fn message(message: &impl Message) -> Action {
        Action::Respond(vec![message.encode_to_vec().into()], Code::Ok)
    }
}

/// A call's path and its first message.
pub type Call = (String, Bytes);

/// A fake gRPC server that runs until its runtime shuts down.
pub struct FakeServer {
    pub address: String,
    calls: Arc<Mutex<Vec<Call>>>,
    called: Arc<Notify>,
    connections: Arc<AtomicUsize>,
}

impl FakeServer {
    /// Starts the server. `handler` receives each call and the number of calls before it.
    pub async fn start(
        handler: impl Fn(&Call, usize) -> Action + Clone + Send + 'static,
    ) -> FakeServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind to loopback");
        let address = listener.local_addr().expect("listener is bound").to_string();
        let fake = FakeServer {
            address,
            calls: Arc::default(),
            called: Arc::new(Notify::new()),
            connections: Arc::default(),
        };

        let calls = fake.calls.clone();
        let called = fake.called.clone();
        let connections = fake.connections.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                connections.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(serve(stream, handler.clone(), calls.clone(), called.clone()));
            }
        });

        fake
    }

    /// Returns a client whose only endpoint is this server.
    pub async fn client(&self) -> Client {
        let config = Config { endpoints: vec![self.address.clone()], ..Config::default() };
        Client::connect(config).await.expect("create client")
    }

    /// Returns the number of connections accepted so far.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Returns the calls received so far.
    pub fn calls(&self) -> Vec<Call> {
        self.calls.lock().expect("lock is not poisoned").clone()
    }

    /// Returns the number of calls to `method`.
    pub fn count(&self, method: &str) -> usize {
        self.calls().iter().filter(|(path, _)| path.ends_with(method)).count()
    }

    /// Waits for the first call of a method.
    pub async fn wait_for_call(&self, method: &str) {
        loop {
            let called = self.called.notified();
            if self.count(method) > 0 {
                return;
            }
            called.await;
        }
    }
}

async fn serve(
    stream: TcpStream,
    handler: impl Fn(&Call, usize) -> Action,
    calls: Arc<Mutex<Vec<Call>>>,
    called: Arc<Notify>,
) {
    // Keep the handles of unfinished calls, because dropping one resets its stream.
    let mut held = Vec::new();
    let mut stalled = Vec::new();
    let Ok(mut connection) = h2::server::handshake(stream).await else { return };

    while let Some(Ok((request, mut respond))) = connection.accept().await {
        let path = request.uri().path().to_owned();
        let message = tokio::select! {
            message = first_message(request) => message,
            // Keep driving the connection while reading the body. Calls are handled one at a time.
            _ = std::future::poll_fn(|cx| connection.poll_closed(cx)) => return,
        };

        let call = (path, message);
        let call_index = {
            let mut calls = calls.lock().expect("lock is not poisoned");
            calls.push(call.clone());
            calls.len() - 1
        };
        called.notify_waiters();

        match handler(&call, call_index) {
            Action::Respond(messages, code) => send_response(&mut respond, messages, code),
            Action::SendAndStall(messages) => {
                stalled.extend(start_response(&mut respond, messages))
            }
            Action::Reject(error) => reject(&mut respond, &error),
            Action::Hang => held.push(respond),
            Action::GoAway => {
                held.push(respond);
                connection.graceful_shutdown();
            }
            Action::Disconnect => return,
        }
    }
}

async fn first_message(request: Request<h2::RecvStream>) -> Bytes {
    let mut body = request.into_body();
    let mut message = Vec::new();
    while let Some(Ok(part)) = body.data().await {
        message.extend_from_slice(&part);
        // A gRPC frame starts with a compression flag byte and a four-byte length.
        if let Some(length) = message.get(1..5) {
            let length = u32::from_be_bytes(length.try_into().expect("four bytes")) as usize;
            if message.len() >= 5 + length {
                return Bytes::from(message).slice(5..5 + length);
            }
        }
    }
    Bytes::new()
}

/// Sends the response headers and `messages`. Returns `None` if the client has disconnected.
fn start_response(
    respond: &mut SendResponse<Bytes>,
    messages: Vec<Bytes>,
) -> Option<SendStream<Bytes>> {
    let response = Response::builder()
        .header("content-type", "application/grpc")
        .body(())
        .expect("a response");
    let mut body = respond.send_response(response, false).ok()?;

    for message in messages {
        let length = u32::try_from(message.len()).expect("messages here are small").to_be_bytes();
        let _ = body.send_data([&[0], &length[..], &message].concat().into(), false);
    }

    Some(body)
}

fn send_response(respond: &mut SendResponse<Bytes>, messages: Vec<Bytes>, code: Code) {
    let Some(mut body) = start_response(respond, messages) else { return };

    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", (code as i32).into());
    let _ = body.send_trailers(trailers);
}

/// Sends an error as a trailers-only response, as real servers do.
fn reject(respond: &mut SendResponse<Bytes>, error: &api::Error) {
    let response = Response::builder()
        .header("content-type", "application/grpc")
        .header("grpc-status", error.code() as i32)
        .header("grpc-message", error.message());
    let _ = respond.send_response(response.body(()).expect("a response"), true);
}
