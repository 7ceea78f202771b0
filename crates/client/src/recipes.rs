//! clientv3's concurrency recipes, over plain requests as in Go: locks and elections that its users hold together with
//! ours exclude each other, because keys and comparisons are the same.

use crate::call::Client;
use crate::error::Error;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb;
use api::recipes::{self, Place};
use bytes::Bytes;
use parking_lot::Mutex as Lock;
use pb::request_op::Request as Op;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// A session's lease when no time is asked for, seconds (etcd `defaultSessionTTL`).
const SESSION_TTL: i64 = 60;
/// No key was created at this revision.
const NOWHERE: i64 = -1;

/// What is asked for, or the usual time where that is none.
pub(crate) fn session_ttl(asked: i64) -> i64 {
    if asked > 0 { asked } else { SESSION_TTL }
}

/// A lease that is kept alive as long as the session is driven ([`Session::until_expired`]).
#[derive(Debug)]
pub struct Session {
    client: Client,
    lease: i64,
    /// The lease surely lives until then.
    lives_until: Lock<Instant>,
}

impl Session {
    /// Makes a lease of so many seconds; of 60 where that is none.
    ///
    /// # Errors
    /// The server's.
    pub async fn new(client: &Client, ttl: i64) -> Result<Session, Error> {
        let ttl = session_ttl(ttl);
        let sent = Instant::now();
        let granted = client.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await?;
        let lives_until = Lock::new(sent + Duration::from_secs(granted.ttl.unsigned_abs()));
        Ok(Session { client: client.clone(), lease: granted.id, lives_until })
    }

    /// The lease's id.
    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Renews the lease for as long as this is awaited; answers when it is gone, or may be: who can't reach the cluster holds
    /// nothing any more once the TTL is over.
    pub async fn until_expired(&self) {
        let mut renewals = self.client.keep_alive_from(self.lease, self.lives_until());
        while let Ok(Some(_)) = renewals.next().await {
            if let Some(until) = renewals.lives_until() {
                *self.lives_until.lock() = until;
            }
        }
    }

    /// Until when the lease surely lives, as far as its last renewal says.
    pub fn lives_until(&self) -> Instant {
        *self.lives_until.lock()
    }

    /// Revokes the lease: all that the session holds is free.
    ///
    /// # Errors
    /// The server's.
    pub async fn close(&self) -> Result<(), Error> {
        self.client.lease_revoke(pb::LeaseRevokeRequest { id: self.lease }).await.map(drop)
    }

    fn key_below(&self, name: &str) -> Bytes {
        recipes::key_of(name.as_bytes(), self.lease)
    }

    /// Gives the session's place in the queue for a name back.
    async fn leave(&self, name: &str) -> Result<(), Error> {
        let request = pb::DeleteRangeRequest { key: self.key_below(name), ..Default::default() };
        self.client.delete_range(request).await.map(drop)
    }
}

/// Puts the session's key unless it is there, and reads who is first.
async fn take_place(session: &Session, name: &str, value: Bytes) -> Result<Place, Error> {
    session.client.txn(recipes::take_place(name.as_bytes(), session.lease, value)).await.map(Place::read)
}

/// Waits until the session's key, created at `revision`, is the oldest below the name, and returns the revision of the read
/// that confirmed it. Returns `None` as soon as that key is deleted, even if it has been created again.
async fn wait_until_first(session: &Session, name: &str, revision: i64) -> Result<Option<i64>, Error> {
    let (client, key) = (&session.client, session.key_below(name));
    let older = recipes::newest_before(&recipes::below(name.as_bytes()), revision);
    loop {
        let older = client.range(older.clone()).await?;
        // Read second, because the key must still exist at a time when no older one does.
        let own = client.range(pb::RangeRequest { key: key.clone(), ..Default::default() }).await?;
        if own.kvs.first().is_none_or(|kv| kv.create_revision != revision) {
            return Ok(None);
        }
        let [older_at, own_at] = [older.header, own.header].map(|header| header.map_or(0, |h| h.revision));
        let Some(ahead) = older.kvs.first() else { return Ok(Some(own_at)) };
        tokio::select! {
            deleted = wait_for_deletion(client, ahead.key.clone(), older_at) => deleted?,
            deleted = wait_for_deletion(client, key.clone(), own_at) => deleted?,
        }
    }
}

/// Like [`wait_until_first`], but leaves the queue if the wait fails.
async fn wait_or_leave(session: &Session, name: &str, revision: i64) -> Result<Option<i64>, Error> {
    let waited = wait_until_first(session, name, revision).await;
    if waited.is_err() {
        // The first error is the one to report. If this fails too, the key goes with the lease.
        drop(session.leave(name).await);
    }
    waited
}

/// Whether a watch ended because what it was to go on with is compacted: who reads again has missed nothing that counts here.
fn is_compacted(response: &pb::WatchResponse) -> Result<bool, Error> {
    match response.canceled {
        true if response.compact_revision == 0 => Err(Error::WatchCanceled(response.cancel_reason.clone())),
        canceled => Ok(canceled),
    }
}

/// Waits until a key is deleted at this revision or later, or a compaction hides whether it was: callers look again.
pub(crate) async fn wait_for_deletion(client: &Client, key: Bytes, start_revision: i64) -> Result<(), Error> {
    let mut watch = client.watch(pb::WatchCreateRequest { key, start_revision, ..Default::default() });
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

/// A lock by name.
///
/// Whoever drops a waiting [`Mutex::lock`] still stands in the queue: [`Mutex::unlock`] gives the place back, or the end of the
/// session does.
#[derive(Debug)]
pub struct Mutex<'a> {
    session: &'a Session,
    name: String,
    /// The revision at which its key was created.
    place: AtomicI64,
}

impl<'a> Mutex<'a> {
    /// The lock of that name, for this session.
    pub fn new(session: &'a Session, name: &str) -> Mutex<'a> {
        Mutex { session, name: name.to_owned(), place: AtomicI64::new(NOWHERE) }
    }

    /// The key that stands for the lock while it is held.
    pub fn key(&self) -> Bytes {
        self.session.key_below(&self.name)
    }

    /// A comparison that is true while the session holds what [`Mutex::lock`] or [`Mutex::try_lock`] last got: a transaction
    /// with it does nothing once the lock is lost (clientv3 `IsOwner`).
    pub fn is_owner(&self) -> pb::Compare {
        recipes::created_is(&self.key(), self.place.load(Ordering::Relaxed))
    }

    async fn take_place(&self) -> Result<Place, Error> {
        let place = take_place(self.session, &self.name, Bytes::new()).await?;
        self.place.store(place.revision, Ordering::Relaxed);
        Ok(place)
    }

    /// Waits for the lock. Answers the revision of the moment it was held.
    ///
    /// # Errors
    /// [`Error::SessionExpired`] as soon as the waiter's key is deleted, for example because its lease expired. After any other
    /// error the key is deleted if possible. If even the first request failed, the key may exist: lock again or close the session.
    pub async fn lock(&self) -> Result<i64, Error> {
        let place = self.take_place().await?;
        if place.is_first() {
            return Ok(place.header.map_or(0, |h| h.revision));
        }
        wait_or_leave(self.session, &self.name, place.revision).await?.ok_or(Error::SessionExpired)
    }

    /// Takes the lock if nobody has it, and answers the revision of that moment; `None`: somebody has it.
    ///
    /// # Errors
    /// The server's.
    pub async fn try_lock(&self) -> Result<Option<i64>, Error> {
        let place = self.take_place().await?;
        if place.is_first() {
            return Ok(place.header.map(|h| h.revision));
        }
        self.unlock().await?;
        Ok(None)
    }

    /// Gives the lock, or the place in the queue, back.
    ///
    /// # Errors
    /// The server's.
    pub async fn unlock(&self) -> Result<(), Error> {
        self.place.store(NOWHERE, Ordering::Relaxed);
        self.session.leave(&self.name).await
    }
}

/// An election by name.
///
/// Whoever drops a waiting [`Election::campaign`] is still a candidate: [`Election::resign`] ends that, or the end of the session
/// does.
#[derive(Debug)]
pub struct Election<'a> {
    session: &'a Session,
    name: String,
    /// The revision at which the leader's key was created.
    elected: AtomicI64,
}

impl<'a> Election<'a> {
    /// The election of that name, with this session as a candidate.
    pub fn new(session: &'a Session, name: &str) -> Election<'a> {
        Election { session, name: name.to_owned(), elected: AtomicI64::new(NOWHERE) }
    }

    /// The candidate's key.
    pub fn key(&self) -> Bytes {
        self.session.key_below(&self.name)
    }

    /// Proposes a value and waits to be elected.
    ///
    /// # Errors
    /// [`Error::NotLeader`] as soon as the candidate's key is deleted, for example because its lease expired. If the wait fails
    /// for another reason, the key is deleted if possible.
    pub async fn campaign(&self, value: Bytes) -> Result<(), Error> {
        let place = take_place(self.session, &self.name, value.clone()).await?;
        if place.existing.is_some_and(|old| old.value != value) && !self.set_value(place.revision, value).await? {
            return Err(Error::NotLeader);
        }
        wait_or_leave(self.session, &self.name, place.revision).await?.ok_or(Error::NotLeader)?;
        self.elected.store(place.revision, Ordering::Relaxed);
        Ok(())
    }

    /// Updates the candidate's key if it still has this create revision, and returns whether it did.
    async fn set_value(&self, revision: i64, value: Bytes) -> Result<bool, Error> {
        let put = pb::PutRequest { key: self.key(), value, lease: self.session.lease, ..Default::default() };
        let request = pb::TxnRequest {
            compare: vec![recipes::created_is(&self.key(), revision)],
            success: vec![recipes::op(Op::RequestPut(put))],
            failure: Vec::new(),
        };
        Ok(self.session.client.txn(request).await?.succeeded)
    }

    /// Proposes another value, without a new election.
    ///
    /// # Errors
    /// [`Error::NotLeader`]: it was not elected, resigned, or its session ended. The server's.
    pub async fn proclaim(&self, value: Bytes) -> Result<(), Error> {
        let elected = self.elected.load(Ordering::Relaxed);
        if elected == NOWHERE {
            return Err(Error::NotLeader);
        }
        match self.set_value(elected, value).await? {
            true => Ok(()),
            false => {
                self.elected.store(NOWHERE, Ordering::Relaxed);
                Err(Error::NotLeader)
            }
        }
    }

    /// Steps down.
    ///
    /// # Errors
    /// The server's.
    pub async fn resign(&self) -> Result<(), Error> {
        self.elected.store(NOWHERE, Ordering::Relaxed);
        self.session.leave(&self.name).await
    }

    /// The leader's key, with what it proposes.
    ///
    /// # Errors
    /// [`Error::NoLeader`]; the server's.
    pub async fn leader(client: &Client, name: &str) -> Result<mvccpb::KeyValue, Error> {
        let response = client.range(recipes::oldest(&recipes::below(name.as_bytes()))).await?;
        response.kvs.into_iter().next().ok_or(Error::NoLeader)
    }

    /// Waits for a leader and then for each change of leader or proposal, and hands over what `Get` of the leader's
    /// key would answer, until `seen` answers false.
    ///
    /// # Errors
    /// The server's.
    pub async fn observe(
        client: &Client,
        name: &str,
        mut seen: impl FnMut(pb::RangeResponse) -> bool,
    ) -> Result<(), Error> {
        let all = recipes::oldest(&recipes::below(name.as_bytes()));
        loop {
            let response = client.range(all.clone()).await?;
            let (header, leader) = match response.kvs.into_iter().next() {
                Some(leader) => (response.header, leader),
                None => match first_candidate(client, &all, response.header.map_or(0, |h| h.revision)).await? {
                    Some(first) => first,
                    None => continue,
                },
            };
            // Behind the read, not behind the leader's last word: that may have been compacted since.
            let from = header.map_or(leader.mod_revision, |h| h.revision) + 1;
            let key = leader.key.clone();
            if !seen(pb::RangeResponse { header, kvs: vec![leader], ..Default::default() }) {
                return Ok(());
            }
            if !follow(client, key, from, &mut seen).await? {
                return Ok(());
            }
        }
    }
}

/// Waits for the first put below the prefix; `None`: a compaction may have hidden it.
async fn first_candidate(
    client: &Client,
    all: &pb::RangeRequest,
    revision: i64,
) -> Result<Option<(Option<pb::ResponseHeader>, mvccpb::KeyValue)>, Error> {
    let mut watch = client.watch(pb::WatchCreateRequest {
        key: all.key.clone(),
        range_end: all.range_end.clone(),
        start_revision: revision,
        filters: vec![pb::watch_create_request::FilterType::Nodelete as i32],
        ..Default::default()
    });
    while let Some(response) = watch.next().await? {
        if is_compacted(&response)? {
            return Ok(None);
        }
        if let Some(kv) = response.events.into_iter().next().and_then(|event| event.kv) {
            // There may be later ones in the same answer.
            let header = response.header.map(|header| pb::ResponseHeader { revision: kv.mod_revision, ..header });
            return Ok(Some((header, kv)));
        }
    }
    Err(Error::WatchCanceled("election: no leader".into()))
}

/// Hands over each new proposal of the leader. Answers whether to go on when it is gone.
async fn follow(
    client: &Client,
    key: Bytes,
    start_revision: i64,
    seen: &mut impl FnMut(pb::RangeResponse) -> bool,
) -> Result<bool, Error> {
    let mut watch = client.watch(pb::WatchCreateRequest { key, start_revision, ..Default::default() });
    while let Some(response) = watch.next().await? {
        if is_compacted(&response)? {
            return Ok(true);
        }
        for event in response.events {
            let deleted = event.r#type() == mvccpb::event::EventType::Delete;
            let Some(kv) = event.kv.filter(|_| !deleted) else { return Ok(true) };
            if !seen(pb::RangeResponse { header: response.header, kvs: vec![kv], ..Default::default() }) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
