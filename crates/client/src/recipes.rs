//! Sessions, locks and elections, built on plain KV requests like clientv3's `concurrency` package.
//! The keys and comparisons are the same, so Go and Rust clients can contend for the same lock or
//! election.

use crate::call::Client;
use crate::error::Error;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb;
use api::recipes::{self, Contender, QueueStatus, Release, revision_of};
use bytes::Bytes;
use parking_lot::Mutex as Lock;
use pb::request_op::Request as Op;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Default session TTL, in seconds (clientv3's `defaultSessionTTL`).
const SESSION_TTL: i64 = 60;
/// Sentinel create revision that matches no key.
const NO_REVISION: i64 = -1;

/// Returns the requested session TTL, or the default if it is not positive.
pub(crate) fn session_ttl(requested: i64) -> i64 {
    if requested > 0 { requested } else { SESSION_TTL }
}

/// A lease that is kept alive while [`Session::until_expired`] is being polled.
#[derive(Debug)]
pub struct Session {
    client: Client,
    lease: i64,
    /// Earliest time at which the lease can expire.
    valid_until: Lock<Instant>,
}

impl Session {
    /// Creates a session with a lease of `ttl` seconds, or 60 seconds if `ttl` is not positive.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// let session = Session::new(&client, 60).await?;
    /// session.close().await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn new(client: &Client, ttl: i64) -> Result<Session, Error> {
        let ttl = session_ttl(ttl);
        let sent = Instant::now();
        let granted = client.send(pb::LeaseGrantRequest { ttl, id: 0 }).await?;

        let valid_until = Lock::new(sent + Duration::from_secs(granted.ttl.unsigned_abs()));
        Ok(Session { client: client.clone(), lease: granted.id, valid_until })
    }

    /// Returns the ID of the session's lease.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// client.put("workers/1", "").lease(session.lease()).await?;
    /// # Ok(()) });
    /// ```
    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Renews the lease while this future is polled. Returns when the lease is gone, or may have
    /// expired because the cluster was unreachable for a whole TTL.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// tokio::select! {
    ///     written = client.put("a", "1") => drop(written?),
    ///     () = session.until_expired() => return Err(Error::SessionExpired.into()),
    /// }
    /// # Ok(()) });
    /// ```
    pub async fn until_expired(&self) {
        let mut renewals = self.client.keep_alive_from(self.lease, self.valid_until());
        while let Ok(Some(_)) = renewals.next().await {
            if let Some(until) = renewals.valid_until() {
                *self.valid_until.lock() = until;
            }
        }
    }

    /// Returns the earliest time at which the lease can expire, based on its last renewal.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// assert!(session.valid_until() > tokio::time::Instant::now());
    /// # Ok(()) });
    /// ```
    pub fn valid_until(&self) -> Instant {
        *self.valid_until.lock()
    }

    /// Revokes the lease, which releases all locks and leaderships of the session.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// session.close().await?;
    /// assert_eq!(client.lease_time_to_live(session.lease()).await?.ttl, -1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn close(&self) -> Result<(), Error> {
        self.client.send(pb::LeaseRevokeRequest { id: self.lease }).await.map(drop)
    }

    fn queue_key(&self, name: &str) -> Bytes {
        recipes::session_key(name.as_bytes(), self.lease)
    }

    /// Deletes the session's key from the queue of the lock or election `name`. `mod_revision` is
    /// that of the key as far as it is known, or 0.
    async fn leave(&self, name: &str, mod_revision: i64) -> Result<(), Error> {
        let key = self.queue_key(name);
        let mut release = Release { key, create_revision: None, mod_revision };

        loop {
            let response = self.client.send(release.txn()).await?;
            if release.on_response(response) {
                return Ok(());
            }
        }
    }
}

/// Joins the queue for `name`; see [`recipes::enqueue_txn`].
async fn enqueue(session: &Session, name: &str, value: Option<Bytes>) -> Result<Contender, Error> {
    let request = recipes::enqueue_txn(name.as_bytes(), session.lease, value);
    let response = session.client.send(request).await?;
    Ok(Contender::new(name.as_bytes(), session.lease, response))
}

/// Waits until the key of `contender` is the oldest in its queue, and returns a revision at which
/// it was. Returns `None` as soon as that key is deleted, even if it has been created again.
async fn wait_until_first(client: &Client, contender: &Contender) -> Result<Option<i64>, Error> {
    if contender.is_first {
        return Ok(Some(contender.mod_revision()));
    }

    loop {
        let response = client.repeatable_txn(contender.check_txn()).await?;
        let [ahead, own] = match contender.status(response) {
            QueueStatus::First(header) => return Ok(Some(revision_of(header))),
            QueueStatus::Removed => return Ok(None),
            QueueStatus::Waiting(watches) => *watches,
        };

        tokio::select! {
            deleted = wait_for_deletion(client, ahead.key, ahead.start_revision) => deleted?,
            deleted = wait_for_deletion(client, own.key, own.start_revision) => deleted?,
        }
    }
}

/// Like [`wait_until_first`], but leaves the queue if the wait fails.
async fn wait_or_leave(client: &Client, contender: &Contender) -> Result<Option<i64>, Error> {
    let result = wait_until_first(client, contender).await;
    if result.is_err() {
        // Report the original error. If the delete fails too, the key is removed when the lease
        // expires.
        let _ = client.repeatable_txn(contender.withdraw_txn()).await;
    }
    result
}

/// Returns whether the watch was canceled by compaction, from which callers recover by reading
/// again. Any other cancellation is an error.
fn is_compacted(response: &pb::WatchResponse) -> Result<bool, Error> {
    match response.canceled {
        true if response.compact_revision == 0 => {
            Err(Error::WatchCanceled(response.cancel_reason.clone()))
        }
        canceled => Ok(canceled),
    }
}

/// Waits until `key` is deleted at or after `start_revision`. Also returns if that history was
/// compacted, so callers must check the key again.
pub(crate) async fn wait_for_deletion(
    client: &Client,
    key: Bytes,
    start_revision: i64,
) -> Result<(), Error> {
    let mut watch =
        client.watch_with(pb::WatchCreateRequest { key, start_revision, ..Default::default() });

    while let Some(response) = watch.next().await? {
        if is_compacted(&response)? {
            return Ok(());
        }
        if response.events.iter().any(|event| event.r#type() == mvccpb::event::EventType::Delete) {
            return Ok(());
        }
    }

    Err(Error::WatchCanceled("lost watcher waiting for delete".into()))
}

/// A named distributed lock.
///
/// Dropping a pending [`Mutex::lock`] future leaves the session in the queue until
/// [`Mutex::unlock`] is called or the session ends.
#[derive(Debug)]
pub struct Mutex<'a> {
    session: &'a Session,
    name: String,
    /// Create revision of this session's lock key.
    create_revision: AtomicI64,
    /// The mod revision that the last attempt to lock gave that key, or 0.
    mod_revision: AtomicI64,
}

impl<'a> Mutex<'a> {
    /// Creates a handle to the lock `name` for `session`, without acquiring it.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let mutex = Mutex::new(&session, "job");
    /// mutex.lock().await?;
    /// # Ok(()) });
    /// ```
    pub fn new(session: &'a Session, name: &str) -> Mutex<'a> {
        Mutex {
            session,
            name: name.to_owned(),
            create_revision: AtomicI64::new(NO_REVISION),
            mod_revision: AtomicI64::new(0),
        }
    }

    /// Returns the key that represents this session's hold on the lock.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let mutex = Mutex::new(&session, "job");
    /// assert!(mutex.key().starts_with(b"job/"));
    /// # Ok(()) });
    /// ```
    pub fn key(&self) -> Bytes {
        self.session.queue_key(&self.name)
    }

    /// Returns a comparison that is true while the session still holds the lock acquired by the
    /// last [`Mutex::lock`] or [`Mutex::try_lock`]. Use it to guard transactions against a lost
    /// lock (clientv3's `IsOwner`).
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let mutex = Mutex::new(&session, "job");
    /// mutex.lock().await?;
    /// assert!(client.txn().when(mutex.is_owner()).then(Op::put("a", "1")).await?.succeeded());
    /// # Ok(()) });
    /// ```
    pub fn is_owner(&self) -> pb::Compare {
        recipes::created_at(&self.key(), self.create_revision.load(Ordering::Relaxed))
    }

    async fn enqueue(&self) -> Result<Contender, Error> {
        let contender = enqueue(self.session, &self.name, None).await?;
        self.create_revision.store(contender.create_revision, Ordering::Relaxed);
        self.mod_revision.store(contender.mod_revision(), Ordering::Relaxed);
        Ok(contender)
    }

    /// Waits for the lock and returns a revision at which it was held.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let mutex = Mutex::new(&session, "job");
    /// mutex.lock().await?;
    /// assert_eq!(client.get(mutex.key()).await?.count, 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`Error::SessionExpired`] as soon as the waiter's key is deleted, for example because its
    /// lease expired. After any other error the key is deleted if possible. If even the first
    /// request failed, the key may exist: lock again or close the session.
    pub async fn lock(&self) -> Result<i64, Error> {
        let contender = self.enqueue().await?;
        let held_at = wait_or_leave(&self.session.client, &contender).await?;
        held_at.ok_or(Error::SessionExpired)
    }

    /// Acquires the lock without waiting and returns the revision at which it was held, or `None`
    /// if another session holds it.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let mutex = Mutex::new(&session, "job");
    /// assert!(mutex.try_lock().await?.is_some());
    /// let other = Session::new(&client, 60).await?;
    /// assert!(Mutex::new(&other, "job").try_lock().await?.is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn try_lock(&self) -> Result<Option<i64>, Error> {
        let contender = self.enqueue().await?;
        if contender.is_first {
            return Ok(Some(contender.mod_revision()));
        }

        self.unlock().await?;
        Ok(None)
    }

    /// Releases the lock, or leaves the queue if still waiting.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let mutex = Mutex::new(&session, "job");
    /// mutex.lock().await?;
    /// mutex.unlock().await?;
    /// assert_eq!(client.get(mutex.key()).await?.count, 0);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn unlock(&self) -> Result<(), Error> {
        self.create_revision.store(NO_REVISION, Ordering::Relaxed);
        self.session.leave(&self.name, self.mod_revision.swap(0, Ordering::Relaxed)).await
    }
}

/// A named leader election.
///
/// Dropping a pending [`Election::campaign`] future leaves the session a candidate until
/// [`Election::resign`] is called or the session ends.
#[derive(Debug)]
pub struct Election<'a> {
    session: &'a Session,
    name: String,
    /// Create revision of this candidate's key once it is elected, or `NO_REVISION` before that and
    /// after it resigns.
    elected_revision: AtomicI64,
    /// The mod revision of this candidate's last write to that key, or 0.
    mod_revision: AtomicI64,
}

impl<'a> Election<'a> {
    /// Creates a handle through which `session` can campaign in the election `name`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let election = Election::new(&session, "boss");
    /// election.campaign("alice".into()).await?;
    /// # Ok(()) });
    /// ```
    pub fn new(session: &'a Session, name: &str) -> Election<'a> {
        Election {
            session,
            name: name.to_owned(),
            elected_revision: AtomicI64::new(NO_REVISION),
            mod_revision: AtomicI64::new(0),
        }
    }

    /// Returns this candidate's key.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let election = Election::new(&session, "boss");
    /// assert!(election.key().starts_with(b"boss/"));
    /// # Ok(()) });
    /// ```
    pub fn key(&self) -> Bytes {
        self.session.queue_key(&self.name)
    }

    /// Proposes a value and waits to be elected.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let election = Election::new(&session, "boss");
    /// election.campaign("alice".into()).await?;
    /// assert_eq!(Election::leader(&client, "boss").await?.value, "alice");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`Error::NotLeader`] as soon as the candidate's key is deleted, for example because its
    /// lease expired. If the wait fails for another reason, the key is deleted if possible.
    pub async fn campaign(&self, value: Bytes) -> Result<(), Error> {
        let contender = enqueue(self.session, &self.name, Some(value)).await?;
        self.mod_revision.store(contender.mod_revision(), Ordering::Relaxed);

        let elected_at = wait_or_leave(&self.session.client, &contender).await?;
        if elected_at.is_none() {
            return Err(Error::NotLeader);
        }

        self.elected_revision.store(contender.create_revision, Ordering::Relaxed);
        Ok(())
    }

    /// Updates the candidate's key if it still has this create revision, and returns whether it
    /// did.
    async fn set_value(&self, revision: i64, value: Bytes) -> Result<bool, Error> {
        let put = pb::PutRequest {
            key: self.key(),
            value,
            lease: self.session.lease,
            ..Default::default()
        };
        let request = pb::TxnRequest {
            compare: vec![recipes::created_at(&self.key(), revision)],
            success: vec![recipes::op(Op::RequestPut(put))],
            failure: Vec::new(),
        };

        let response = self.session.client.send(request).await?;
        if response.succeeded {
            self.mod_revision.store(revision_of(response.header), Ordering::Relaxed);
        }
        Ok(response.succeeded)
    }

    /// Updates the leader's value without a new election.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let election = Election::new(&session, "boss");
    /// election.campaign("alice".into()).await?;
    /// election.proclaim("alice:8080".into()).await?;
    /// assert_eq!(Election::leader(&client, "boss").await?.value, "alice:8080");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::NotLeader`] if this candidate was not elected, has resigned or has lost its
    /// session. Also fails if the request fails.
    pub async fn proclaim(&self, value: Bytes) -> Result<(), Error> {
        let elected_revision = self.elected_revision.load(Ordering::Relaxed);
        if elected_revision == NO_REVISION {
            return Err(Error::NotLeader);
        }

        let is_updated = self.set_value(elected_revision, value).await?;
        if !is_updated {
            self.elected_revision.store(NO_REVISION, Ordering::Relaxed);
            return Err(Error::NotLeader);
        }
        Ok(())
    }

    /// Gives up leadership, or withdraws the candidacy.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let election = Election::new(&session, "boss");
    /// election.campaign("alice".into()).await?;
    /// election.resign().await?;
    /// assert!(Election::leader(&client, "boss").await.is_err());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn resign(&self) -> Result<(), Error> {
        self.elected_revision.store(NO_REVISION, Ordering::Relaxed);
        self.session.leave(&self.name, self.mod_revision.swap(0, Ordering::Relaxed)).await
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
    pub async fn leader(client: &Client, name: &str) -> Result<mvccpb::KeyValue, Error> {
        let request = recipes::oldest(&recipes::key_prefix(name.as_bytes()));
        let response = client.send(request).await?;
        response.kvs.into_iter().next().ok_or(Error::NoLeader)
    }

    /// Waits for a leader, then calls `on_change` for it and for each later change of leader or
    /// value, until `on_change` returns `false`. The argument has the form of a range response for
    /// the leader's key.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let election = Election::new(&session, "boss");
    /// election.campaign("alice".into()).await?;
    /// // Wait until alice leads.
    /// Election::observe(&client, "boss", |leader| leader.kvs[0].value != "alice").await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn observe(
        client: &Client,
        name: &str,
        mut on_change: impl FnMut(pb::RangeResponse) -> bool,
    ) -> Result<(), Error> {
        let candidates = recipes::oldest(&recipes::key_prefix(name.as_bytes()));

        loop {
            // The oldest candidate is the leader. If there is none, wait for the first.
            let response = client.send(candidates.clone()).await?;
            let (header, leader) = match response.kvs.into_iter().next() {
                Some(leader) => (response.header, leader),
                None => {
                    let revision = response.header.map_or(0, |header| header.revision);
                    let first = first_candidate(client, &candidates, revision).await?;
                    let Some(first) = first else { continue };
                    first
                }
            };

            // Watch from the revision of the read, because the leader's last update may have been
            // compacted.
            let start_revision = header.map_or(leader.mod_revision, |header| header.revision) + 1;
            let key = leader.key.clone();

            let change = pb::RangeResponse { header, kvs: vec![leader], ..Default::default() };
            if !on_change(change) {
                return Ok(());
            }

            let should_continue = watch_leader(client, key, start_revision, &mut on_change).await?;
            if !should_continue {
                return Ok(());
            }
        }
    }
}

/// Waits for the first put under the election prefix. Returns `None` if compaction may have hidden
/// it.
async fn first_candidate(
    client: &Client,
    candidates: &pb::RangeRequest,
    revision: i64,
) -> Result<Option<(Option<pb::ResponseHeader>, mvccpb::KeyValue)>, Error> {
    let mut watch = client.watch_with(pb::WatchCreateRequest {
        key: candidates.key.clone(),
        range_end: candidates.range_end.clone(),
        start_revision: revision,
        filters: vec![pb::watch_create_request::FilterType::Nodelete as i32],
        ..Default::default()
    });

    while let Some(response) = watch.next().await? {
        if is_compacted(&response)? {
            return Ok(None);
        }

        if let Some(kv) = response.events.into_iter().next().and_then(|event| event.kv) {
            // Use the event's revision, because the response may also contain later events.
            let header = response
                .header
                .map(|header| pb::ResponseHeader { revision: kv.mod_revision, ..header });
            return Ok(Some((header, kv)));
        }
    }

    Err(Error::WatchCanceled("election: no leader".into()))
}

/// Passes each new value of the leader to `on_change` until its key is deleted. Returns whether to
/// keep observing.
async fn watch_leader(
    client: &Client,
    key: Bytes,
    start_revision: i64,
    on_change: &mut impl FnMut(pb::RangeResponse) -> bool,
) -> Result<bool, Error> {
    let mut watch =
        client.watch_with(pb::WatchCreateRequest { key, start_revision, ..Default::default() });

    while let Some(response) = watch.next().await? {
        if is_compacted(&response)? {
            return Ok(true);
        }

        for event in response.events {
            if event.r#type() == mvccpb::event::EventType::Delete {
                return Ok(true);
            }
            let Some(kv) = event.kv else { return Ok(true) };

            let change =
                pb::RangeResponse { header: response.header, kvs: vec![kv], ..Default::default() };
            if !on_change(change) {
                return Ok(false);
            }
        }
    }

    Ok(true)
}
