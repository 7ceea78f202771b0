//! One attempt to acquire a lock or a leadership, from joining its queue to leaving it.
//!
//! A task sends all requests, so the caller can drop its future or its guard at any time. The task
//! notices that, and deletes the key. The next contender with the same key waits for that in the
//! [`LocalQueue`].
//!
//! A request without a response can still be applied much later. [`api::recipes`] explains why a
//! late deletion is harmless. A late enqueue, however, would create a key that has no owner and
//! blocks all other contenders. After such a request, a *sweeper* task therefore watches the key
//! for as long as the session lasts, and deletes it whenever no contender uses it.
//!
//! Once the session has ended, another process may resume the lease and win with the same key. A
//! task then deletes the key only if this process is known to have written it last.

use super::local_queue::{Claim, LocalQueue, Permit};
use super::session::Session;
use super::{RECHECK_DELAY, RETRY_DELAY, wait_for_deletion, wait_for_event};
use crate::call::{Call, Method};
use crate::client::Client;
use crate::error::Error;
use crate::lease::Expiry;
use crate::methods::Rpc as _;
use api::pb::etcdserverpb as pb;
use api::recipes::{self, Contender, QueueStatus, Release, revision_of};
use bytes::Bytes;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use pb::watch_create_request::FilterType;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

/// Interval at which the tasks of an ended session check whether its lease still exists.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time for which the failure of an attempt is held back until its key has been deleted.
const LEAVE_WAIT: Duration = Duration::from_secs(1);

/// What a contender does if another one is ahead of it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfTaken {
    Wait,
    GiveUp,
}

/// Why an attempt has not won.
pub enum Refusal {
    /// Another contender is ahead, and this one was told to give up.
    Taken,
    /// The key was deleted while it waited.
    Removed,
    Failed(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        let is_expired = error.is(&api::Error::LeaseNotFound);
        Refusal::Failed(if is_expired { Error::SessionExpired } else { error })
    }
}

/// The revisions of an attempt that has won.
#[derive(Clone, Copy, Debug)]
pub struct Grant {
    pub create_revision: i64,
    /// A revision at which the key was the oldest.
    pub held_revision: i64,
}

/// `None` while the key is held, `Ok` once it is gone, or the error that keeps the task from
/// reading or deleting it.
type Released = Option<Result<(), Error>>;

/// A lock or leadership that is held. Dropping it makes the task release the key.
#[derive(Debug)]
pub struct Hold {
    pub session: Session,
    pub key: Bytes,
    pub grant: Grant,
    /// The revision of the last acknowledged change of the key's value, or 0.
    pub value_revision: Arc<AtomicI64>,
    released: watch::Receiver<Released>,
    _claim: Claim,
    /// The task releases the key when this is dropped.
    _interest: oneshot::Sender<()>,
}

impl Hold {
    /// Contends for the lock or election `name`. An election has a `value`.
    pub async fn acquire(
        session: &Session,
        name: &Bytes,
        value: Option<Bytes>,
        if_taken: IfTaken,
    ) -> Result<Hold, Refusal> {
        tokio::select! {
            biased;
            () = session.expired() => Err(Refusal::Failed(Error::SessionExpired)),
            outcome = Hold::contend(session, name, value, if_taken) => outcome,
        }
    }

    async fn contend(
        session: &Session,
        name: &Bytes,
        value: Option<Bytes>,
        if_taken: IfTaken,
    ) -> Result<Hold, Refusal> {
        let key = recipes::session_key(name, session.lease());
        let queue = LocalQueue::of(session, &key);

        let (claim, is_taken) = queue.claim();
        if is_taken && if_taken == IfTaken::GiveUp {
            return Err(Refusal::Taken);
        }
        let permit = queue.permit().await;

        // The task has no clone of the session, because it must not keep the lease alive.
        let slot = Slot {
            client: session.client.clone(),
            expiry: session.renewals.expiry.clone(),
            queue,
            lease: session.lease(),
            name: name.clone(),
            key: key.clone(),
        };
        let (outcome_sender, outcome) = oneshot::channel();
        let (released_sender, released) = watch::channel(None);
        let (interest, caller_left) = oneshot::channel();
        let value_revision = Arc::<AtomicI64>::default();
        let task = Task {
            slot,
            value,
            value_revision: value_revision.clone(),
            if_taken,
            released: released_sender,
            _claim: claim.clone(),
            _permit: permit,
        };
        tokio::spawn(task.run(outcome_sender, caller_left));

        // The task ends without an outcome only after the session has.
        let grant = outcome.await.unwrap_or(Err(Refusal::Failed(Error::SessionExpired)))?;
        let session = session.clone();
        Ok(Hold {
            session,
            key,
            grant,
            value_revision,
            released,
            _claim: claim,
            _interest: interest,
        })
    }

    pub fn is_owner(&self) -> pb::Compare {
        recipes::created_at(&self.key, self.grant.create_revision)
    }

    /// Completes when the key has been deleted or the session has ended.
    pub async fn lost(&self) {
        let mut released = self.released.clone();
        tokio::select! {
            () = self.session.expired() => {}
            _ = released.wait_for(Option::is_some) => {}
        }
    }

    /// Makes the task release the key, and waits for at most one request timeout until it has.
    pub async fn release(self) -> Result<(), Error> {
        let session = self.session.clone();
        let mut released = self.released.clone();
        drop(self);

        let result = async {
            let result = released.wait_for(Option::is_some).await.ok();
            result.and_then(|result| result.clone()).unwrap_or(Err(Error::SessionExpired))
        };
        session.client.for_one_request().until_deadline(result).await
    }
}

/// A session's key in one lock or election, and what is needed to change it.
#[derive(Clone)]
struct Slot {
    client: Client,
    expiry: Expiry,
    queue: Arc<LocalQueue>,
    lease: i64,
    name: Bytes,
    key: Bytes,
}

struct Task {
    slot: Slot,
    value: Option<Bytes>,
    value_revision: Arc<AtomicI64>,
    if_taken: IfTaken,
    released: watch::Sender<Released>,
    _claim: Claim,
    _permit: Permit,
}

type Outcome = Result<Grant, Refusal>;

impl Task {
    async fn run(self, outcome: oneshot::Sender<Outcome>, caller_left: oneshot::Receiver<()>) {
        tokio::select! {
            () = self.contend(outcome, caller_left) => {}
            () = self.slot.until_lease_is_gone() => {
                self.released.send_replace(Some(Ok(())));
            }
        }
    }

    async fn contend(
        &self,
        outcome: oneshot::Sender<Outcome>,
        mut caller_left: oneshot::Receiver<()>,
    ) {
        // Each request runs to its end, because abandoning it would leave its outcome unknown.
        let contender = loop {
            if outcome.is_closed() {
                return;
            }
            match self.enqueue().await {
                Ok(contender) => break contender,
                Err(e) if e.is_transient() && self.if_taken == IfTaken::Wait => {
                    sleep(RETRY_DELAY).await;
                }
                Err(e) => {
                    // For example, Go etcd applies the write that exceeds its quota.
                    let may_have_key = e.may_have_applied() && !e.is_transient();
                    let _ = outcome.send(Err(e.into()));

                    if may_have_key && self.slot.delete_any().await.is_err() {
                        self.slot.start_sweeper();
                    }
                    return;
                }
            }
        };

        // A key that existed may belong to the next process of the lease.
        let has_existed = contender.mod_revision() != contender.create_revision;
        if has_existed && self.slot.expiry.have_renewals_ended() {
            return;
        }

        let waited = tokio::select! {
            waited = self.wait_until_first(&contender) => waited,
            _ = &mut caller_left => return self.leave(&contender).await,
        };
        match waited {
            Ok(grant) => {
                let _ = outcome.send(Ok(grant));
                tokio::select! {
                    _ = caller_left => self.leave(&contender).await,
                    () = self.until_deleted(&contender, grant.held_revision) => {
                        self.released.send_replace(Some(Ok(())));
                    }
                }
            }
            Err(refusal) => {
                // Respond after the key is gone, if that is quick, because the caller may exit.
                let mut released = self.released.subscribe();
                let respond = async {
                    let _ = tokio::time::timeout(LEAVE_WAIT, released.changed()).await;
                    let _ = outcome.send(Err(refusal));
                };
                tokio::join!(self.leave(&contender), respond);
            }
        }
    }

    /// Joins the queue, or takes over the position of a key that already exists.
    async fn enqueue(&self) -> Result<Contender, Error> {
        let Slot { name, lease, .. } = &self.slot;

        // Leave an existing value alone, because a delayed request would overwrite a newer one.
        let failure = recipes::enqueue_txn(name, *lease, None).failure;
        let request =
            pb::TxnRequest { failure, ..recipes::enqueue_txn(name, *lease, self.value.clone()) };

        let mut call = Call::new(Method { repeatable: true, ..request.method() });
        let result = self.slot.client.send_as(&mut call, request).await;
        if call.may_apply_later {
            self.slot.start_sweeper();
        }

        let response = result?;
        let existing_value = existing_value(&response);
        let contender = Contender::new(name, *lease, response);

        if let (Some(existing), Some(value)) = (existing_value, &self.value)
            && existing != value
        {
            // If this fails, the key has no owner, unless the next attempt takes it over.
            self.set_value(&contender, value).await.inspect_err(|_| self.slot.start_sweeper())?;
        }
        Ok(contender)
    }

    /// Replaces the value of a key that has been taken over.
    async fn set_value(&self, contender: &Contender, value: &Bytes) -> Result<(), Error> {
        let is_unchanged = recipes::modified_at(&contender.key, contender.mod_revision());
        let request = put_value_txn(&contender.key, is_unchanged, value.clone());

        let response = self.slot.client.send(request).await?;
        if !response.succeeded {
            return Err(tonic::Status::unavailable("the key has changed; trying again").into());
        }

        self.value_revision.fetch_max(response.revision(), Ordering::Relaxed);
        Ok(())
    }

    /// Waits until the key is the oldest in its queue.
    async fn wait_until_first(&self, contender: &Contender) -> Outcome {
        let create_revision = contender.create_revision;
        if contender.is_first {
            return Ok(Grant { create_revision, held_revision: contender.mod_revision() });
        }
        if self.if_taken == IfTaken::GiveUp {
            return Err(Refusal::Taken);
        }

        let client = &self.slot.client;
        loop {
            let result = match self.status(contender).await {
                Ok(QueueStatus::First(header)) => {
                    return Ok(Grant { create_revision, held_revision: revision_of(header) });
                }
                Ok(QueueStatus::Removed) => return Err(Refusal::Removed),
                Ok(QueueStatus::Waiting(watches)) => {
                    let [ahead, own] = *watches;
                    tokio::select! {
                        deleted = wait_for_event(client, ahead) => deleted,
                        deleted = wait_for_event(client, own) => deleted,
                    }
                }
                Err(e) => Err(e),
            };

            match result {
                Ok(()) => {}
                Err(e) if e.is_transient() => sleep(RETRY_DELAY).await,
                Err(e) => return Err(e.into()),
            }
        }
    }

    async fn status(&self, contender: &Contender) -> Result<QueueStatus, Error> {
        let response = self.slot.client.send_repeatable(contender.check_txn()).await?;
        Ok(contender.status(response))
    }

    /// Completes when the key, which existed at `revision`, has been deleted.
    async fn until_deleted(&self, contender: &Contender, mut revision: i64) {
        loop {
            let key = contender.key.clone();
            if wait_for_deletion(&self.slot.client, key, revision + 1).await.is_err() {
                sleep(RECHECK_DELAY).await;
            }

            match self.status(contender).await {
                Ok(QueueStatus::Removed) => return,
                Ok(QueueStatus::First(header)) => revision = revision_of(header),
                // The holder must assume the worst if it may no longer read its own key.
                Err(error) if !error.is_transient() => {
                    self.released.send_replace(Some(Err(error)));
                    sleep(RECHECK_DELAY).await;
                }
                Ok(QueueStatus::Waiting(_)) | Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Deletes the key. An error that will not pass by itself is reported, but also retried.
    async fn leave(&self, contender: &Contender) {
        let mut release = Release {
            key: contender.key.clone(),
            create_revision: Some(contender.create_revision),
            mod_revision: contender.mod_revision().max(self.value_revision.load(Ordering::Relaxed)),
        };

        while let Err(error) = self.slot.delete(&mut release).await {
            if error == Error::SessionExpired {
                self.released.send_replace(Some(Err(error)));
                return;
            } else if error.is_transient() {
                sleep(RETRY_DELAY).await;
            } else {
                self.released.send_replace(Some(Err(error)));
                sleep(RECHECK_DELAY).await;
            }
        }
        self.released.send_replace(Some(Ok(())));
    }
}

impl Slot {
    /// Completes when the lease, and therefore the key, is gone. The end of the session does not
    /// prove that: a new raft leader extends all leases, and another session may renew this one.
    async fn until_lease_is_gone(&self) {
        self.expiry.renewals_ended().await;

        let is_gone = |lease: pb::LeaseTimeToLiveResponse| lease.granted_ttl == 0;
        while !self.client.lease_time_to_live(self.lease).await.is_ok_and(is_gone) {
            sleep(LEASE_CHECK_INTERVAL).await;
        }
    }

    /// Deletes the key, whichever request has created it.
    async fn delete_any(&self) -> Result<i64, Error> {
        let key = self.key.clone();
        self.delete(&mut Release { key, create_revision: None, mod_revision: 0 }).await
    }

    /// Runs `release` to its end, and returns a revision at which its key was gone. Fails with
    /// `SessionExpired` if the key may belong to the next process of the lease.
    async fn delete(&self, release: &mut Release) -> Result<i64, Error> {
        loop {
            let response = self.client.send_repeatable(release.txn()).await?;
            let revision = response.revision();
            if release.on_response(response) {
                return Ok(revision);
            }
            if self.expiry.have_renewals_ended() {
                return Err(Error::SessionExpired);
            }
        }
    }

    fn start_sweeper(&self) {
        if self.queue.has_sweeper.swap(true, Ordering::Relaxed) {
            return;
        }

        let slot = self.clone();
        tokio::spawn(async move {
            let sweeps = async {
                loop {
                    if slot.sweep().await.is_err() {
                        sleep(RECHECK_DELAY).await;
                    }
                }
            };
            tokio::select! {
                () = sweeps => {}
                () = slot.expiry.renewals_ended() => {}
            }
            slot.queue.has_sweeper.store(false, Ordering::Relaxed);
        });
    }

    /// Deletes the key once no contender uses it, and then waits until it is written again.
    async fn sweep(&self) -> Result<(), Error> {
        let permit = self.queue.permit().await;
        let revision = self.delete_any().await?;
        drop(permit);

        let filters = vec![FilterType::Nodelete as i32];
        let puts = pb::WatchCreateRequest { filters, ..recipes::watch_after(&self.key, revision) };
        wait_for_event(&self.client, puts).await
    }
}

/// Returns the value that the key had before [`recipes::enqueue_txn`], if it existed.
fn existing_value(response: &pb::TxnResponse) -> Option<Bytes> {
    match response.responses.first()?.response.as_ref()? {
        OpResponse::ResponseRange(range) => range.value().cloned(),
        _ => None,
    }
}

/// Builds a transaction that replaces the value of a contender's `key` if `condition` holds.
pub fn put_value_txn(key: &Bytes, condition: pb::Compare, value: Bytes) -> pb::TxnRequest {
    let put = pb::PutRequest { key: key.clone(), value, ignore_lease: true, ..Default::default() };
    pb::TxnRequest {
        compare: vec![condition],
        success: vec![recipes::op(Op::RequestPut(put))],
        failure: Vec::new(),
    }
}
