//! gRPC proxy metrics: the same per-RPC metrics as a member, plus the savings from coalescing.

use bytes::{Buf as _, Bytes};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use hyper::body::Incoming;
use metrics::{CallRecorder, RequestMeter};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

/// Size of the gRPC message header in bytes: a compression flag and a length.
const PREFIX: usize = 5;

/// Adds to the coalesced events metric. `watchers` is the number of client watchers, beyond the
/// first, that shared one watch response from the cluster.
pub fn events_coalesced(watchers: usize) {
    metrics::PROXY_EVENTS.add(watchers as u64);
}

/// Wraps a request body to count received messages, if the method is a known etcd RPC.
pub fn instrument_request(
    call_metrics: Option<&CallRecorder>,
    request: Request<Incoming>,
) -> Request<Body> {
    let counter = call_metrics.map(CallRecorder::request_meter);
    request.map(|body| match counter {
        Some(counter) => {
            Body::new(CountedRequestBody { body, counter, messages: MessageScanner::default() })
        }
        None => Body::new(body),
    })
}

/// Wraps a response to record its metrics and log the RPC on completion. Unknown methods have no
/// metrics.
pub fn instrument_response(
    call_metrics: Option<CallRecorder>,
    log: Option<CallLog>,
    response: Response<Body>,
) -> Response<Body> {
    if call_metrics.is_none() && log.is_none() {
        return response;
    }

    let mut call = CallObserver { call_metrics, log };
    if let Some(code) = code_of(response.headers()) {
        call.end(code);
    }

    response.map(|body| {
        Body::new(CountedResponseBody { body, call, messages: MessageScanner::default() })
    })
}

/// Logs an RPC when it finishes, for `--experimental-enable-grpc-logging`. Keys and values are not
/// logged.
pub struct CallLog {
    path: String,
    started: Instant,
    finished: bool,
}

impl CallLog {
    pub fn begin(path: &str) -> CallLog {
        CallLog { path: path.to_owned(), started: Instant::now(), finished: false }
    }

    fn end(&mut self, code: Code) {
        if self.finished {
            return;
        }
        self.finished = true;

        let took = gocompat::format_duration(self.started.elapsed());
        tracing::info!(method = self.path, code = ?code, took, "finished call");
    }
}

impl Drop for CallLog {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

/// The metrics and log record to update when an RPC finishes.
struct CallObserver {
    call_metrics: Option<CallRecorder>,
    log: Option<CallLog>,
}

impl CallObserver {
    fn end(&mut self, code: Code) {
        if let Some(call_metrics) = &mut self.call_metrics {
            call_metrics.end(code);
        }
        if let Some(log) = &mut self.log {
            log.end(code);
        }
    }
}

fn code_of(fields: &HeaderMap) -> Option<Code> {
    fields.get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()))
}

/// A response body that counts the gRPC messages sent.
struct CountedResponseBody {
    body: Body,
    call: CallObserver,
    messages: MessageScanner,
}

/// A request body that counts the gRPC messages received.
struct CountedRequestBody {
    body: Incoming,
    counter: RequestMeter,
    messages: MessageScanner,
}

/// Tracks gRPC message boundaries in a byte stream.
#[derive(Debug, Default)]
struct MessageScanner {
    prefix: [u8; PREFIX],
    prefix_len: usize,
    /// Number of bytes remaining in the current message.
    remaining: usize,
}

impl MessageScanner {
    /// Consumes `bytes` and calls `on_message` with the length from each completed message header.
    fn feed(&mut self, mut bytes: &[u8], mut on_message: impl FnMut(usize)) {
        while !bytes.is_empty() {
            // Skip the rest of the current message.
            let skipped = self.remaining.min(bytes.len());
            bytes.advance(skipped);
            self.remaining -= skipped;
            if self.remaining != 0 {
                break;
            }

            // Collect the next header one byte at a time, because it may span chunks.
            let Some(first) = bytes.first() else { break };
            self.prefix[self.prefix_len] = *first;
            self.prefix_len += 1;
            bytes.advance(1);

            if self.prefix_len == PREFIX {
                let [_, length @ ..] = self.prefix;
                self.remaining = u32::from_be_bytes(length) as usize;
                self.prefix_len = 0;
                on_message(self.remaining);
            }
        }
    }
}

impl http_body::Body for CountedResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        let Poll::Ready(Some(Ok(frame))) = &polled else { return polled };

        if let Some(data) = frame.data_ref() {
            let mut messages = 0;
            let mut bytes = 0;
            this.messages.feed(data, |length| {
                messages += 1;
                bytes += length as u64;
            });
            if let Some(call_metrics) = &this.call.call_metrics {
                call_metrics.sent(messages, bytes);
            }
        }

        if let Some(code) = frame.trailers_ref().and_then(code_of) {
            this.call.end(code);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl http_body::Body for CountedRequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            this.messages.feed(data, |length| this.counter.received(length));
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
    fn messages_are_counted_across_chunk_boundaries() {
        let stream = [0, 0, 0, 0, 3, 1, 2, 3, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 9];
        for size in 1..=stream.len() {
            let mut messages = MessageScanner::default();
            let mut lengths = Vec::new();
            for chunk in stream.chunks(size) {
                messages.feed(chunk, |length| lengths.push(length));
            }
            assert_eq!(lengths, [3, 0, 1], "{size}");
        }
    }
}
