//! A watch that survives reconnects by resuming after the last delivered revision.
//!
//! As in clientv3, fragmented responses are reassembled before delivery. Deliveries therefore always end at a revision boundary, and a disconnect between fragments loses no events.

use crate::call::{Client, Method, Stream};
use crate::error::Error;
use crate::namespace::Namespace;
use api::pb::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

const METHOD: Method = Method { path: "/etcdserverpb.Watch/Watch", repeatable: true };
/// Delay before reopening a broken stream.
const RECONNECT_WAIT: Duration = Duration::from_millis(100);
/// Capacity of the request channel, enough for the create request and a few progress requests.
const REQUESTS_MAX: usize = 4;

/// A single watcher on its own gRPC stream.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    request: pb::WatchCreateRequest,
    open: Option<(mpsc::Sender<pb::WatchRequest>, Stream<pb::WatchResponse>)>,
    /// Fragments received so far of an incomplete response on the current stream.
    begun: Option<pb::WatchResponse>,
    /// The client's login count when the stream was opened.
    logins: u64,
    over: bool,
}

impl Client {
    /// Watches keys. Nothing is sent before the first [`Watch::next`].
    pub fn watch(&self, mut request: pb::WatchCreateRequest) -> Watch {
        self.namespace.iter().for_each(|namespace| namespace.watch(&mut request));
        Watch { client: self.clone(), request, open: None, begun: None, logins: 0, over: false }
    }
}

impl Watch {
    /// Returns the next response: creation, events, progress or cancellation. Returns `None` after a `canceled` response.
    ///
    /// # Errors
    /// Fails if the server rejects the stream. Connection failures are retried.
    pub async fn next(&mut self) -> Result<Option<pb::WatchResponse>, Error> {
        while !self.over {
            match self.receive().await {
                Ok(Some(response)) => {
                    if let Some(whole) = self.joined(response) {
                        self.note(&whole);
                        return Ok(Some(whole));
                    }
                }
                // The stream ended without an error. Resume on a new one.
                Ok(None) => self.reopen_soon().await,
                Err(e) if may_pass(&e) || self.client.can_avoid_learner(&e) => self.reopen_soon().await,
                Err(e) => return Err(e),
            }
        }
        Ok(None)
    }

    async fn reopen_soon(&mut self) {
        self.open = None;
        tokio::time::sleep(RECONNECT_WAIT).await;
    }

    /// Returns the next message, or `None` if a new stream is needed. Refreshes the token if the server rejected it.
    async fn receive(&mut self) -> Result<Option<pb::WatchResponse>, Error> {
        let received = self.ask().await;
        let speaker = &self.client.speaker;
        let may_mend = match &received {
            Ok(Some(response)) => response.created && speaker.may_mend_watch(&response.cancel_reason),
            Ok(None) => false,
            Err(e) => speaker.may_mend(e),
        };
        if !may_mend {
            return received;
        }
        self.open = None;
        self.client.log_in_after(self.logins).await.map(|()| None)
    }

    async fn ask(&mut self) -> Result<Option<pb::WatchResponse>, Error> {
        if self.open.is_none() {
            self.connect().await?;
        }
        match &mut self.open {
            Some((_, stream)) => stream.next().await,
            None => Ok(None),
        }
    }

    /// Merges `response` with the preceding fragments. Returns `None` if more fragments follow.
    fn joined(&mut self, mut response: pb::WatchResponse) -> Option<pb::WatchResponse> {
        if let Some(mut begun) = self.begun.take().filter(|_| !response.canceled) {
            begun.events.append(&mut response.events);
            response.events = begun.events;
        }
        if response.fragment {
            self.begun = Some(response);
            return None;
        }
        Some(response)
    }

    /// Requests a progress notification with the watch's current revision.
    pub async fn request_progress(&mut self) {
        if let Some((sender, _)) = &self.open {
            let union = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            // Ignore send errors, because the receiving side reports a broken stream.
            drop(sender.send(pb::WatchRequest { request_union: Some(union) }).await);
        }
    }

    async fn connect(&mut self) -> Result<(), Error> {
        let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
        let union = RequestUnion::CreateRequest(self.request.clone());
        // Cannot fail, because the channel is empty.
        drop(sender.try_send(pb::WatchRequest { request_union: Some(union) }));
        self.begun = None;
        self.logins = self.client.speaker.logins();
        let stream = self.client.stream(METHOD, ReceiverStream::new(receiver)).await?;
        self.open = Some((sender, stream.leaving(&self.client.namespace, Namespace::watched)));
        Ok(())
    }

    /// Advances the revision from which the watch resumes after a reconnect.
    fn note(&mut self, response: &pb::WatchResponse) {
        self.over = response.canceled;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if let Some(last) = response.events.last().and_then(|event| event.kv.as_ref()) {
            self.request.start_revision = self.request.start_revision.max(last.mod_revision + 1);
        } else if response.created && self.request.start_revision == 0 || !response.created && !response.canceled {
            self.request.start_revision = self.request.start_revision.max(revision + 1);
        }
    }
}

/// Returns whether a new stream may succeed after this error.
fn may_pass(e: &Error) -> bool {
    matches!(e.code(), Some(Code::Unavailable | Code::Internal)) && !e.is(&api::Error::NoLeader)
}
