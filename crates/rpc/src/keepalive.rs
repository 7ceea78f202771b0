//! Serves `Lease.LeaseKeepAlive`.
//!
//! Clients often open a stream for a single keepalive, so setup must be cheap: the response body itself reads the first requests. After the second request, a separate task takes over reading. That task keeps renewing leases even when the client is not reading responses, for example because other streams have filled its flow control window.

use crate::answers::{Body, Streamed, Terms};
use crate::backend::{Answer, Caller, Member};
use crate::budget::{Account, Charge};
use crate::messages::{Messages, Unread};
use crate::services::{Services, status, unexpected};
use crate::streams::{count_failure, malformed, unreadable};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use server::{Request, Response};
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::Status;

/// Maximum number of a stream's keepalives in each of its two queues. The stream is not read while they are full.
const QUEUE_MAX: usize = 1024;
/// Bytes of a queued keepalive: its response channel and its slot in the queue.
const QUEUED_COST: usize = size_of::<Result<Response, api::Error>>() + 256;
/// Each keepalive's token is verified separately. A token of this many bytes halves the queues, which bounds the work
/// that is wasted before a stream with a huge invalid token gets its error.
const TOKEN_UNIT: usize = 16 << 10;

/// A keepalive that was submitted to the member, and its memory charge. The first two keepalives of a stream are not charged.
type Queued = (Answer, Option<Charge>);

fn queue_limit(caller: &Caller) -> usize {
    QUEUE_MAX.div_ceil(1 + caller.token_len() / TOKEN_UNIT)
}

/// A stream that yields one response per keepalive request, in order. Requests are submitted concurrently, because all leases of a client share one stream and must not wait for each other.
struct KeepAlive<M> {
    services: Services<M>,
    caller: Caller,
    requests: Requests,
    asked: VecDeque<Queued>,
    /// The error from reading a request. It is sent after the responses to all earlier requests.
    failed: Option<Status>,
}

/// The state of reading a keepalive stream's requests.
enum Requests {
    /// Waiting for the first request.
    First(Messages),
    /// Waiting for the second request.
    Second(Messages),
    /// A separate task reads the requests and submits them to the member.
    Asked(mpsc::Receiver<Result<Queued, Status>>),
    Ended,
}

impl<M: Member> Services<M> {
    pub fn keep_alive(&self, caller: Caller, requests: Messages, terms: Terms) -> Body {
        let requests = Requests::First(requests);
        let stream = KeepAlive { services: self.clone(), caller, requests, asked: VecDeque::new(), failed: None };
        Streamed::answering(stream, |stream| !stream.asked.is_empty(), terms)
    }
}

/// Decodes one keepalive and submits it to the member. Returns `None` at the end of the request stream.
fn ask<M: Member>(
    services: &Services<M>,
    caller: &Caller,
    message: Result<Option<Bytes>, Unread>,
) -> Result<Option<Answer>, Status> {
    let request = read(message).inspect_err(|why| count_failure("lease-keepalive", why))?;
    Ok(request.map(|request| services.call(caller.clone(), Request::LeaseKeepAlive(request))))
}

fn read(message: Result<Option<Bytes>, Unread>) -> Result<Option<pb::LeaseKeepAliveRequest>, Status> {
    let message = message.map_err(unreadable)?;
    message.map(api::wire::decode).transpose().map_err(|e| malformed(&e))
}

/// Reads and submits keepalives until the request stream ends or the response stream is dropped.
async fn read_on<M: Member>(
    services: Services<M>,
    caller: Caller,
    mut requests: Messages,
    asked: mpsc::Sender<Result<Queued, Status>>,
) {
    let account = Account::new(requests.owner());
    loop {
        // When memory is short, slow down instead of failing, because the client would lose its leases.
        let charge = account.charge(QUEUED_COST).ok();
        let slots = if charge.is_some() { 1 } else { asked.max_capacity() };
        let reserved = tokio::select! {
            biased;
            reserved = asked.reserve_many(slots) => reserved,
            why = requests.stalled() => {
                drop(requests);
                return drop(asked.send(Err(why)).await);
            }
        };
        let Some(room) = reserved.ok().and_then(|mut permits| permits.next()) else { return };
        let message = tokio::select! {
            message = requests.message() => message,
            () = asked.closed() => return,
        };
        match ask(&services, &caller, message) {
            Ok(Some(answer)) => room.send(Ok((answer, charge))),
            Ok(None) => return,
            Err(why) => return room.send(Err(why)),
        }
    }
}

impl<M: Member> KeepAlive<M> {
    /// Submits the requests that have arrived, up to the queue limit.
    fn ask(&mut self, cx: &mut Context<'_>) {
        while self.asked.len() < queue_limit(&self.caller).max(2) {
            let asked = match &mut self.requests {
                Requests::First(requests) | Requests::Second(requests) => {
                    let Poll::Ready(message) = requests.poll_message(cx) else { return };
                    ask(&self.services, &self.caller, message).map(|answer| answer.map(|answer| (answer, None)))
                }
                Requests::Asked(asked) => {
                    let Poll::Ready(asked) = asked.poll_recv(cx) else { return };
                    asked.transpose()
                }
                Requests::Ended => return,
            };
            self.requests = match (std::mem::replace(&mut self.requests, Requests::Ended), &asked) {
                (_, Ok(None) | Err(_)) => Requests::Ended,
                (Requests::First(requests), _) => Requests::Second(requests),
                (Requests::Second(requests), _) => self.hand_over(requests),
                (later, _) => later,
            };
            match asked {
                Ok(answer) => self.asked.extend(answer),
                Err(why) => self.failed = Some(why),
            }
        }
    }

    fn hand_over(&self, requests: Messages) -> Requests {
        let (out, asked) = mpsc::channel(queue_limit(&self.caller));
        tokio::spawn(read_on(self.services.clone(), self.caller.clone(), requests, out));
        Requests::Asked(asked)
    }
}

impl<M: Member> Stream for KeepAlive<M> {
    type Item = Result<pb::LeaseKeepAliveResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.ask(cx);
        let Some((first, _)) = this.asked.front_mut() else {
            return match (&this.requests, this.failed.take()) {
                (Requests::Ended, failed) => Poll::Ready(failed.map(Err)),
                _ => Poll::Pending,
            };
        };
        let answer = ready!(Pin::new(first).poll(cx)).unwrap_or(Err(api::Error::Stopped));
        this.asked.pop_front();
        Poll::Ready(Some(match answer {
            Ok(Response::LeaseKeepAlive(response)) => Ok(response),
            Ok(other) => Err(unexpected(&other)),
            Err(e) => Err(status(&e)),
        }))
    }
}
