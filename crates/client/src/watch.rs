//! A watch that survives reconnects by resuming after the last delivered revision.
//!
//! As in clientv3, fragmented responses are reassembled before delivery. Deliveries therefore
//! always end at a revision boundary, and a disconnect between fragments loses no events.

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
    stream: Option<(mpsc::Sender<pb::WatchRequest>, Stream<pb::WatchResponse>)>,
    /// Fragments received so far of an incomplete response on the current stream.
    partial: Option<pb::WatchResponse>,
    /// Number of logins that the client had made when the stream was opened. If the stream's auth
    /// token is rejected, a higher count shows that another task has already replaced the token.
    logins: u64,
    canceled: bool,
}

impl Client {
    /// Creates a watch from a protobuf request. Nothing is sent before the first [`Watch::next`],
    /// which returns the server's confirmation.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// let request = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    /// assert!(client.watch_with(request).next().await?.unwrap().created);
    /// # Ok(()) });
    /// ```
    pub fn watch_with(&self, mut request: pb::WatchCreateRequest) -> Watch {
        if let Some(namespace) = &self.namespace {
            namespace.prefix_watch(&mut request);
        }

        Watch {
            client: self.clone(),
            request,
            stream: None,
            partial: None,
            logins: 0,
            canceled: false,
        }
    }
}

/// Returns the error for a response that ends a watch.
pub(crate) fn cancellation(response: pb::WatchResponse) -> Error {
    match response.compact_revision {
        0 if response.cancel_reason.is_empty() => {
            Error::WatchCanceled("the watch has ended".into())
        }
        0 => Error::WatchCanceled(response.cancel_reason),
        _ => Error::from_server_error(&api::Error::Compacted),
    }
}

impl Watch {
    /// Waits for changes, and returns the events of one or more whole revisions. Dropping the
    /// future loses no events.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.compact(client.put("a", "1").await?.revision()).await?;
    /// let mut watch = client.watch("a").start_revision(1).await?;
    /// assert!(watch.next_events().await.unwrap_err().is(&oxetcd_client::ServerError::Compacted));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server ends the watch. After [`ServerError::Compacted`](crate::ServerError),
    /// events are missing, so read the keys again and start a new watch.
    pub async fn next_events(&mut self) -> Result<Vec<crate::Event>, Error> {
        loop {
            match self.next().await? {
                Some(response) if !response.events.is_empty() => return Ok(response.events),
                Some(response) if !response.canceled => {}
                ended => return Err(cancellation(ended.unwrap_or_default())),
            }
        }
    }

    /// Returns the next response: creation, events, progress or cancellation. Returns `None` after
    /// a `canceled` response.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let mut watch = client.watch("a").await?;
    /// let written = client.put("a", "1").await?;
    /// assert_eq!(watch.next().await?.unwrap().revision(), written.revision());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server rejects the stream. Connection failures are retried.
    pub async fn next(&mut self) -> Result<Option<pb::WatchResponse>, Error> {
        while !self.canceled {
            match self.receive().await {
                Ok(Some(response)) => {
                    if let Some(merged) = self.merge_fragments(response) {
                        self.record_progress(&merged);
                        return Ok(Some(merged));
                    }
                }
                // The stream ended without an error. Resume on a new one.
                Ok(None) => self.reopen_soon().await,
                Err(e) if is_transient(&e) || self.client.can_avoid_learner(&e) => {
                    self.reopen_soon().await
                }
                Err(e) => return Err(e),
            }
        }

        Ok(None)
    }

    async fn reopen_soon(&mut self) {
        self.stream = None;
        tokio::time::sleep(RECONNECT_WAIT).await;
    }

    /// Returns the next message, or `None` if a new stream is needed. Refreshes the token if the
    /// server rejected it.
    async fn receive(&mut self) -> Result<Option<pb::WatchResponse>, Error> {
        let received = self.next_message().await;

        let token_source = &self.client.token_source;
        let should_refresh = match &received {
            Ok(Some(response)) => {
                response.created && token_source.should_refresh_for_watch(&response.cancel_reason)
            }
            Ok(None) => false,
            Err(e) => token_source.should_refresh(e),
        };
        if !should_refresh {
            return received;
        }

        self.stream = None;
        self.client.refresh_token(self.logins).await.map(|()| None)
    }

    async fn next_message(&mut self) -> Result<Option<pb::WatchResponse>, Error> {
        if self.stream.is_none() {
            self.connect().await?;
        }

        match &mut self.stream {
            Some((_, stream)) => stream.next().await,
            None => Ok(None),
        }
    }

    /// Merges `response` with the preceding fragments. Returns `None` if more fragments follow.
    fn merge_fragments(&mut self, mut response: pb::WatchResponse) -> Option<pb::WatchResponse> {
        let partial = self.partial.take();
        if let Some(mut partial) = partial
            && !response.canceled
        {
            partial.events.append(&mut response.events);
            response.events = partial.events;
        }

        if response.fragment {
            self.partial = Some(response);
            return None;
        }
        Some(response)
    }

    /// Returns whether the watch has an open stream. Without one, progress requests are ignored,
    /// and dropping the future of [`Watch::next`] abandons its attempt to connect.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert!(!client.watch_with(Default::default()).is_connected());
    /// assert!(client.watch("a").await?.is_connected());
    /// # Ok(()) });
    /// ```
    pub fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    /// Requests a progress notification with the watch's current revision.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let mut watch = client.watch("a").await?;
    /// watch.request_progress().await;
    /// assert!(watch.next().await?.unwrap().events.is_empty());
    /// # Ok(()) });
    /// ```
    pub async fn request_progress(&mut self) {
        if let Some((sender, _)) = &self.stream {
            let union = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            // Ignore send errors, because the receiving side reports a broken stream.
            let _ = sender.send(pb::WatchRequest { request_union: Some(union) }).await;
        }
    }

    async fn connect(&mut self) -> Result<(), Error> {
        let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
        let union = RequestUnion::CreateRequest(self.request.clone());
        // Queuing the first request cannot fail, because the channel is empty.
        let _ = sender.try_send(pb::WatchRequest { request_union: Some(union) });

        self.partial = None;
        self.logins = self.client.token_source.logins();

        let stream = self.client.stream(METHOD, ReceiverStream::new(receiver)).await?;
        let stream = stream.with_namespace(&self.client.namespace, Namespace::unprefix_watch);
        self.stream = Some((sender, stream));
        Ok(())
    }

    /// Advances the revision from which the watch resumes after a reconnect.
    fn record_progress(&mut self, response: &pb::WatchResponse) {
        self.canceled = response.canceled;

        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let starts_now = response.created && self.request.start_revision == 0;
        let is_progress = !response.created && !response.canceled;

        if let Some(last) = response.events.last().and_then(|event| event.kv.as_ref()) {
            self.request.start_revision = self.request.start_revision.max(last.mod_revision + 1);
        } else if starts_now || is_progress {
            self.request.start_revision = self.request.start_revision.max(revision + 1);
        }
    }
}

/// Returns whether a new stream may succeed after this error.
fn is_transient(e: &Error) -> bool {
    matches!(e.code(), Some(Code::Unavailable | Code::Internal)) && !e.is(&api::Error::NoLeader)
}
