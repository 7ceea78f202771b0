//! Leader election.

use super::contender::{Hold, IfTaken, Refusal, put_value_txn};
use super::session::Session;
use super::{RETRY_DELAY, next_events, watch_with_leader};
use crate::client::Client;
use crate::error::Error;
use crate::kv::copy;
use crate::resumable::Resumable;
use crate::watch::Watch;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::event::EventType;
use api::pb::mvccpb::{Event, KeyValue};
use api::recipes;
use bytes::Bytes;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

/// A named leader election. Candidates lead in the order of their arrival.
///
/// ```
/// # oxetcd_server::doctest(async |client| {
/// use oxetcd_client::{Election, Session};
///
/// let session = Session::new(&client, 60).await?;
/// let leader = Election::new(&session, "boss").campaign("alice").await?;
/// leader.proclaim("alice:8080").await?;
/// assert_eq!(Election::leader(&client, "boss").await?.value, "alice:8080");
/// leader.resign().await?;
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Election {
    session: Session,
    name: Bytes,
}

impl Election {
    /// Creates a handle through which `session` can campaign in the election `name`. It keeps
    /// `session` alive.
    pub fn new(session: &Session, name: impl AsRef<[u8]>) -> Election {
        Election { session: session.clone(), name: copy(name) }
    }

    /// Proposes a value and waits to be elected, without a time limit. A second campaign of the
    /// same session waits until the first has ended.
    ///
    /// # Errors
    /// Fails with [`Error::SessionExpired`] as soon as the session ends, and with
    /// [`Error::NotLeader`] if the candidate's key is deleted. Also fails if the server rejects a
    /// request.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws the candidate, and a task deletes its key. The next call
    /// starts at the end of the queue.
    pub async fn campaign(&self, value: impl AsRef<[u8]>) -> Result<LeaderGuard, Error> {
        match Hold::acquire(&self.session, &self.name, Some(copy(value)), IfTaken::Wait).await {
            Ok(hold) => Ok(LeaderGuard(hold)),
            Err(Refusal::Taken | Refusal::Removed) => Err(Error::NotLeader),
            Err(Refusal::Failed(error)) => Err(error),
        }
    }

    /// Returns the current leader's key and value.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// assert_eq!(Election::leader(&client, "boss").await, Err(Error::NoLeader));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::NoLeader`] if there is no leader. Also fails if the request fails.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    pub async fn leader(client: &Client, name: impl AsRef<[u8]>) -> Result<KeyValue, Error> {
        let request = recipes::oldest(&recipes::key_prefix(name.as_ref()));
        let response = client.send(request).await?;
        response.kvs.into_iter().next().ok_or(Error::NoLeader)
    }

    /// Returns a stream of the election's current state, and of each later change of its leader or
    /// of the leader's value. As in clientv3, a leader that has already left again may be skipped.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// use tokio_stream::StreamExt as _;
    ///
    /// let mut observations = Election::observe(&client, "boss");
    /// assert_eq!(observations.try_next().await?.unwrap().leader, None);
    /// let leader = Election::new(&session, "boss").campaign("alice").await?;
    /// assert_eq!(observations.try_next().await?.unwrap().leader.unwrap().value, "alice");
    /// # Ok(()) });
    /// ```
    pub fn observe(client: &Client, name: impl AsRef<[u8]>) -> Observations {
        let observer = Observer {
            client: client.clone(),
            prefix: recipes::key_prefix(name.as_ref()),
            watch: None,
            events: VecDeque::new(),
            last: None,
        };
        Observations(Some(Resumable::new(observer)))
    }
}

/// One term as the leader of an [`Election`]. It keeps the session alive.
///
/// Dropping the guard resigns in the background. Before the program exits, call
/// [`LeaderGuard::resign`] instead, or there is no successor until the lease expires.
#[derive(Debug)]
#[must_use = "the leader resigns when the guard is dropped"]
pub struct LeaderGuard(Hold);

impl LeaderGuard {
    /// Returns the leader's key: `<name>/<lease ID in hex>`.
    pub fn key(&self) -> &Bytes {
        &self.0.key
    }

    /// Returns the fencing token: the create revision of the key, which is higher for each later
    /// leader. See [`MutexGuard::revision`](crate::MutexGuard::revision).
    pub fn revision(&self) -> i64 {
        self.0.grant.create_revision
    }

    /// Returns a comparison that is true only during this term. Use it with a client that has the
    /// session's namespace.
    pub fn is_leader(&self) -> pb::Compare {
        self.0.is_owner()
    }

    /// Completes when another candidate may lead, because the session has ended, the key was
    /// deleted, or the server refuses to let the client check that.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Updates the leader's value without a new election.
    ///
    /// # Errors
    /// Returns [`Error::NotLeader`] if the term has ended. Also fails if the request fails.
    ///
    /// # Cancel safety
    /// If the future is dropped, the value may or may not be written, but only during this term.
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let request = put_value_txn(self.key(), self.is_leader(), copy(value));
        let response = self.0.session.client.send(request).await?;
        if !response.succeeded {
            return Err(Error::NotLeader);
        }

        self.0.value_revision.fetch_max(response.revision(), Ordering::Relaxed);
        Ok(())
    }

    /// Ends the term, and waits until its key is gone. It never deposes a later leader.
    ///
    /// # Errors
    /// Fails if the server rejects the request or it times out. A task then keeps trying.
    ///
    /// # Cancel safety
    /// If the future is dropped, the leader still resigns.
    pub async fn resign(self) -> Result<(), Error> {
        self.0.release().await
    }
}

/// The state of an election at one revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Observation {
    /// The leader's key and value, or `None` if there is no candidate.
    pub leader: Option<KeyValue>,
    /// The header of the response that showed this state, with the state's revision.
    pub header: pb::ResponseHeader,
}

/// The [`Stream`](futures_util::Stream) that [`Election::observe`] returns.
///
/// It outlasts disconnects and compactions, and ends only after it has yielded an error. Reading it
/// is cancel safe.
#[derive(Debug)]
#[must_use = "nothing is observed until the stream is read"]
pub struct Observations(Option<Resumable<Observer, Result<Observation, Error>>>);

impl futures_util::Stream for Observations {
    type Item = Result<Observation, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(observer) = &mut self.0 else { return Poll::Ready(None) };

        let observed = ready!(observer.poll(cx, |observer| Box::pin(observer.next_change())));
        if observed.is_err() {
            self.0 = None;
        }
        Poll::Ready(Some(observed))
    }
}

struct Observer {
    client: Client,
    prefix: Bytes,
    /// Watches the leader's key, or all candidates if there is no leader. `None` if the leader must
    /// be read first.
    watch: Option<Watch>,
    /// The events of `watch` that have not been handled yet.
    events: VecDeque<Event>,
    last: Option<Observation>,
}

impl Observer {
    async fn next_change(&mut self) -> Result<Observation, Error> {
        loop {
            let observation = match self.next_state().await {
                Ok(observation) => observation,
                Err(e) if self.should_retry(&e) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(e) => return Err(e),
            };

            let previous = self.last.replace(observation.clone());
            if previous.is_none_or(|previous| previous.leader != observation.leader) {
                return Ok(observation);
            }
        }
    }

    fn should_retry(&self, error: &Error) -> bool {
        let lacks_leader = self.client.require_leader && error.is(&api::Error::NoLeader);
        error.is_transient() && !lacks_leader && !self.client.is_past_deadline()
    }

    async fn next_state(&mut self) -> Result<Observation, Error> {
        if let (Some(watch), true) = (&mut self.watch, self.events.is_empty()) {
            match next_events(&self.client, watch).await {
                Ok(events) => self.events = events.into(),
                Err(e) if e.is(&api::Error::Compacted) => {}
                Err(e) => return Err(e),
            }
        }

        // After a deletion or a compaction, only a read can tell which candidate is the oldest.
        let put = self.events.pop_front().filter(|event| event.r#type() == EventType::Put);
        let (Some(leader), Some(last)) = (put.and_then(|event| event.kv), &self.last) else {
            return self.read_leader().await;
        };

        // A put either changes the leader's value, or adds the first candidate.
        let is_first_candidate = last.leader.is_none();
        let header = pb::ResponseHeader { revision: leader.mod_revision, ..last.header };
        let observation = Observation { leader: Some(leader), header };
        if is_first_candidate {
            self.watch_after(&observation);
        }
        Ok(observation)
    }

    async fn read_leader(&mut self) -> Result<Observation, Error> {
        self.watch = None;
        self.events.clear();

        let response = self.client.send(recipes::oldest(&self.prefix)).await?;
        let header = response.header.unwrap_or_default();
        let observation = Observation { leader: response.kvs.into_iter().next(), header };

        self.watch_after(&observation);
        Ok(observation)
    }

    fn watch_after(&mut self, observation: &Observation) {
        let revision = observation.header.revision;
        let request = match &observation.leader {
            Some(leader) => recipes::watch_after(&leader.key, revision),
            None => pb::WatchCreateRequest {
                range_end: recipes::prefix_end(&self.prefix),
                ..recipes::watch_after(&self.prefix, revision)
            },
        };

        self.watch = Some(watch_with_leader(&self.client, request));
        self.events.clear();
    }
}
