//! Watches, which survive reconnects by resuming after the last revision received.
//!
//! A [`Watch`] is only a handle. The `stream` module has the task that keeps a gRPC stream open,
//! and the `watchers` module has the state of all watches on that stream.

mod stream;
mod watchers;

use crate::client::Client;
use crate::error::Error;
use api::pb::etcdserverpb as pb;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
pub(crate) use stream::SharedStreams;
use stream::Subscription;
use tokio::time::{Sleep, sleep_until};

/// A watch on a key or a range of keys. Dropping it cancels the watch.
///
/// It moves to another member if its own disconnects, stops responding or loses its leader. No
/// event is then lost or repeated. It fails instead if the cluster has compacted revisions that it
/// has not seen. Progress requests normally keep an idle watch within ten seconds of the present,
/// but Go's gRPC proxy does not respond to them.
///
/// Read it with [`Watch::next_events`], or as a [`Stream`](futures_util::Stream) of responses with
/// events or progress. That stream ends only after it has yielded an error.
///
/// ```
/// # oxetcd_server::doctest(async |client| {
/// use tokio_stream::StreamExt as _;
///
/// let mut watch = client.watch("a").await?;
/// client.put("a", "1").await?;
/// assert_eq!(watch.try_next().await?.unwrap().events.len(), 1);
/// # Ok(()) });
/// ```
///
/// # Slow readers
/// Watches with the same credentials share one gRPC stream. A watch that has more than
/// [`watch_buffer_bytes`](crate::Config::watch_buffer_bytes) of unread events pauses without
/// delaying the others, and resumes once those have been read. It fails if the events that it has
/// missed were compacted in the meantime.
pub struct Watch {
    client: Client,
    /// The request for the next subscription, with the keys that the server sees.
    request: pb::WatchCreateRequest,
    state: State,
    /// Fires at the client's deadline.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Whether the `Stream` has yielded an error.
    has_stream_ended: bool,
}

enum State {
    /// The watch has not been polled since its creation or its last error.
    Idle,
    Subscribed(Subscription),
    /// The server has canceled the watch.
    Canceled,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("request", &self.request).finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a watch from a protobuf request, whose `watch_id` is ignored. Nothing is sent before
    /// the watch is first read.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// let request = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    /// assert!(client.watch_with(request).message().await?.unwrap().created);
    /// # Ok(()) });
    /// ```
    pub fn watch_with(&self, mut request: pb::WatchCreateRequest) -> Watch {
        if let Some(namespace) = &self.namespace {
            namespace.prefix_watch(&mut request);
        }

        Watch {
            client: self.clone(),
            request,
            state: State::Idle,
            deadline: None,
            has_stream_ended: false,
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
    /// Waits for changes, and returns the events of one or more whole revisions.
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
    /// Fails like [`Watch::message`], or if the server cancels the watch. After
    /// [`ServerError::Compacted`](crate::ServerError), events are missing, so read the keys again
    /// and start a new watch.
    ///
    /// # Cancel safety
    /// This method is cancel safe. Dropping it loses no event and does not interrupt a reconnect.
    pub async fn next_events(&mut self) -> Result<Vec<crate::Event>, Error> {
        loop {
            let response = poll_fn(|cx| self.poll_update(cx)).await?;
            if !response.events.is_empty() {
                return Ok(response.events);
            }
        }
    }

    /// Returns the server's next response: creation, events, progress or cancellation. Returns
    /// `None` after a `canceled` response. Fragments are merged, so events always end with a whole
    /// revision.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let mut watch = client.watch("a").await?;
    /// let written = client.put("a", "1").await?;
    /// assert_eq!(watch.message().await?.unwrap().revision(), written.revision());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server rejects the stream or the client's deadline expires. Another call then
    /// tries to resume the watch. Connection failures are retried.
    ///
    /// # Cancel safety
    /// This method is cancel safe. Dropping it loses no event and does not interrupt a reconnect.
    pub async fn message(&mut self) -> Result<Option<pb::WatchResponse>, Error> {
        poll_fn(|cx| self.poll_message(cx)).await
    }

    /// Requests a response without events, whose revision shows that all changes up to it have been
    /// delivered. The request is repeated until the watch has caught up and gets that response.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let mut watch = client.watch("a").await?;
    /// watch.request_progress();
    /// assert!(watch.message().await?.unwrap().events.is_empty());
    /// # Ok(()) });
    /// ```
    ///
    /// # Panics
    /// Panics if the watch has not started yet, and this is called outside a tokio runtime.
    pub fn request_progress(&mut self) {
        if let Ok(Some(subscription)) = self.subscription() {
            subscription.request_progress();
        }
    }

    /// Returns the subscription, which it starts if necessary, or `None` after a cancellation.
    fn subscription(&mut self) -> Result<Option<&Subscription>, Error> {
        if matches!(self.state, State::Idle) {
            // An oversized request would end the stream for the other watches too.
            self.client.check_size(prost::Message::encoded_len(&self.request))?;
            self.state = State::Subscribed(Subscription::new(&self.client, &self.request));
        }

        match &self.state {
            State::Subscribed(subscription) => Ok(Some(subscription)),
            State::Idle | State::Canceled => Ok(None),
        }
    }

    fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<pb::WatchResponse>, Error>> {
        if let Some(deadline) = self.client.deadline {
            let timer = self.deadline.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
            if timer.as_mut().poll(cx).is_ready() {
                self.state = State::Idle;
                return Poll::Ready(Err(Error::TIMED_OUT));
            }
        }

        let Some(subscription) = self.subscription()? else { return Poll::Ready(Ok(None)) };
        let mut response = match ready!(subscription.poll(cx)) {
            Ok(response) => response,
            Err(error) => {
                self.request.start_revision = subscription.next_revision();
                self.state = State::Idle;
                return Poll::Ready(Err(error));
            }
        };

        if response.canceled {
            self.state = State::Canceled;
        }
        if let Some(namespace) = &self.client.namespace {
            namespace.unprefix_watch(&mut response);
        }
        Poll::Ready(Ok(Some(response)))
    }

    /// Polls for the next response with events or progress. A cancellation is an error.
    fn poll_update(&mut self, cx: &mut Context<'_>) -> Poll<Result<pb::WatchResponse, Error>> {
        loop {
            match ready!(self.poll_message(cx))? {
                Some(response) if response.created && !response.canceled => {}
                Some(response) if !response.canceled => return Poll::Ready(Ok(response)),
                ended => return Poll::Ready(Err(cancellation(ended.unwrap_or_default()))),
            }
        }
    }
}

impl futures_util::Stream for Watch {
    type Item = Result<pb::WatchResponse, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_stream_ended {
            return Poll::Ready(None);
        }

        let update = ready!(self.poll_update(cx));
        self.has_stream_ended = update.is_err();
        Poll::Ready(Some(update))
    }
}
