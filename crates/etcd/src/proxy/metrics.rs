//! gRPC proxy metrics: the same per-RPC metrics as a member, plus the savings from coalescing.

use bytes::{Buf as _, Bytes};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use hyper::body::Incoming;
use rpc::metrics::{self, Inlet, Passing};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

/// Size of the gRPC message header in bytes: a compression flag and a length.
const PREFIX: usize = 5;

/// Records the number of extra watchers that were served by one upstream watch response.
pub fn events_coalesced(watchers: usize) {
    metrics::PROXY_EVENTS.add(watchers as u64);
}

/// Wraps a request body to count received messages, if the method is a known etcd RPC.
pub fn heard(passing: Option<&Passing>, request: Request<Incoming>) -> Request<Body> {
    let inlet = passing.map(Passing::inlet);
    request.map(|body| match inlet {
        Some(inlet) => Body::new(Hearing { body, inlet, messages: Messages::default() }),
        None => Body::new(body),
    })
}

/// Wraps a response to record its metrics and log the RPC on completion. Unknown methods have no metrics.
pub fn counted(passing: Option<Passing>, line: Option<Line>, response: Response<Body>) -> Response<Body> {
    if passing.is_none() && line.is_none() {
        return response;
    }
    let mut call = Call { passing, line };
    if let Some(code) = code_of(response.headers()) {
        call.end(code);
    }
    response.map(|body| Body::new(Counting { body, call, messages: Messages::default() }))
}

/// Logs an RPC when it finishes, for `--experimental-enable-grpc-logging`. Keys and values are not logged.
pub struct Line {
    path: String,
    begun: Instant,
    over: bool,
}

impl Line {
    pub fn begin(path: &str) -> Line {
        Line { path: path.to_owned(), begun: Instant::now(), over: false }
    }

    fn end(&mut self, code: Code) {
        if !std::mem::replace(&mut self.over, true) {
            let took = go::format_duration(self.begun.elapsed());
            tracing::info!(method = self.path, code = ?code, took, "finished call");
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

/// The metrics and log record to update when an RPC finishes.
struct Call {
    passing: Option<Passing>,
    line: Option<Line>,
}

impl Call {
    fn end(&mut self, code: Code) {
        if let Some(passing) = &mut self.passing {
            passing.end(code);
        }
        if let Some(line) = &mut self.line {
            line.end(code);
        }
    }
}

fn code_of(fields: &HeaderMap) -> Option<Code> {
    fields.get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()))
}

/// A response body that counts the gRPC messages sent.
struct Counting {
    body: Body,
    call: Call,
    messages: Messages,
}

/// A request body that counts the gRPC messages received.
struct Hearing {
    body: Incoming,
    inlet: Inlet,
    messages: Messages,
}

/// Tracks gRPC message boundaries in a byte stream.
#[derive(Debug, Default)]
struct Messages {
    prefix: [u8; PREFIX],
    has: usize,
    /// Number of bytes remaining in the current message.
    left: usize,
}

impl Messages {
    /// Consumes `bytes` and calls `on_message` with the length from each completed message header.
    fn take(&mut self, mut bytes: &[u8], mut begins: impl FnMut(usize)) {
        while !bytes.is_empty() {
            let skipped = self.left.min(bytes.len());
            bytes.advance(skipped);
            self.left -= skipped;
            let Some(first) = bytes.first().filter(|_| self.left == 0) else { break };
            self.prefix[self.has] = *first;
            self.has += 1;
            bytes.advance(1);
            if self.has == PREFIX {
                let [_, length @ ..] = self.prefix;
                self.left = u32::from_be_bytes(length) as usize;
                self.has = 0;
                begins(self.left);
            }
        }
    }
}

impl http_body::Body for Counting {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            if let Some(data) = frame.data_ref() {
                let (mut messages, mut bytes) = (0, 0);
                this.messages.take(data, |length| {
                    messages += 1;
                    bytes += length as u64;
                });
                if let Some(passing) = &this.call.passing {
                    passing.sent(messages, bytes);
                }
            }
            if let Some(code) = frame.trailers_ref().and_then(code_of) {
                this.call.end(code);
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl http_body::Body for Hearing {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            this.messages.take(data, |length| this.inlet.received(length));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_wherever_they_are_cut() {
        let stream = [0, 0, 0, 0, 3, 1, 2, 3, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 9];
        for size in 1..=stream.len() {
            let mut messages = Messages::default();
            let mut lengths = Vec::new();
            stream.chunks(size).for_each(|chunk| messages.take(chunk, |length| lengths.push(length)));
            assert_eq!(lengths, [3, 0, 1], "{size}");
        }
    }
}
