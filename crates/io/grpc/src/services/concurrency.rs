//! The Lock and Election services, implemented on top of the local member's KV and Watch services.
//!
//! [`api::recipes`] decides who wins and which keys are deleted. This module sends its requests.
//!
//! * A wait fails as soon as the waiter's key is deleted or its access is revoked.
//! * A wait survives compactions, leader changes and the expiry of the token that started it.
//! * A wait that fails or is canceled deletes its key, so that it does not block the queue until
//!   its lease expires.
//!
//! Errors reach the client with code Unknown, as in Go etcd, where these services use an in-process
//! client. The error of a limit keeps its code.

use crate::member_api::{Caller, MemberApi, WatchOutput, WatchStream};
use crate::messages::response_body::{Body, StreamEncoder, StreamOptions};
use crate::services::Services;
use crate::status::{aborted_status, status};
use api::Error;
use api::pb::{etcdserverpb as pb, mvccpb, v3electionpb as elect, v3lockpb as lock};
use api::recipes::{self, Contender, QueueStatus, Release};
use api::recipes::{created_at, oldest, op, prefix_end, revision_of, watch_after};
use bytes::Bytes;
use member::{Principal, Request, Response};
use mvccpb::event::EventType;
use oxetcd_net::producer;
use pb::request_op::Request as Op;
use pb::watch_create_request::FilterType;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

/// TTL in seconds of the lease that is granted when the request specifies none (Go etcd's
/// `defaultSessionTTL`).
const SESSION_TTL: i64 = 60;
/// Delay before repeating a request that failed because there is no leader or the member is
/// overloaded.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long after its start an Unlock or Resign may still follow a change of the key. After a
/// longer delay, the client may have given up unnoticed, and acquired the lock again.
const RELEASE_RETRY_MAX: Duration = Duration::from_secs(7);
/// Replaces [`RELEASE_RETRY_MAX`] at a member that has lost its leader, and maybe its client too.
const CUT_OFF_RETRY_MAX: Duration = Duration::from_secs(1);

/// The start of the reason for which a watcher over a limit is canceled.
const EXHAUSTED_REASON: &str = "rpc error: code = ResourceExhausted desc = ";
const SESSION_EXPIRED: &str = "mutex: session is expired";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER_FIELD: &str = "\"leader\" field must be provided";

fn unknown(error: Error) -> Status {
    if error == Error::NOT_PROPOSED || member::limits::is_refusal(&error) {
        status(&error)
    } else {
        Status::unknown(error.message())
    }
}

fn unexpected(response: &Response) -> Error {
    Error::Other(format!("unexpected response {response:?}").into())
}

/// Returns whether the same request may succeed at this member later.
fn is_transient(error: &Error) -> bool {
    let is_rejected = [Error::RequestTooManyRequests, Error::NOT_PROPOSED].contains(error);
    is_rejected || (error.code() == api::Code::Unavailable && *error != Error::Stopped)
}

/// Repeats `request` through elections and overload, for as long as the client keeps its call open.
async fn with_retry<T, F>(request: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    loop {
        match request().await {
            Err(error) if is_transient(&error) => tokio::time::sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

/// Waits for the next response with events. Returns `None` if a watcher was canceled: the caller
/// must read the keys again, which recovers from a compaction and fails after a revocation.
async fn next_events(stream: &mut WatchStream) -> Result<Option<pb::WatchResponse>, Error> {
    loop {
        let message = stream.responses.recv().await.ok_or(Error::Stopped)?;
        stream.taken.fetch_add(1, Ordering::Relaxed);

        let response = match message {
            WatchOutput::Response(response) => *response,
            // A burst holds one response per matching watcher. Lock and election watchers on one
            // stream never overlap, so there is only one.
            WatchOutput::Burst(burst) => burst.responses().next().unwrap_or_default(),
            WatchOutput::Revoked(err) => return Err(err),
        };

        match response {
            // The watch was rejected at creation. Retrying would be rejected again, forever.
            pb::WatchResponse { created: true, canceled: true, cancel_reason, .. } => {
                return Err(match cancel_reason.strip_prefix(EXHAUSTED_REASON) {
                    Some(text) => {
                        Error::Coded(api::Code::ResourceExhausted, text.to_owned().into())
                    }
                    None => Error::Other(cancel_reason.into()),
                });
            }
            pb::WatchResponse { canceled: true, .. } => return Ok(None),
            response if !response.events.is_empty() => return Ok(Some(response)),
            _ => {}
        }
    }
}

/// A key in the queue of a lock or election. Dropping it deletes the key, unless it has
/// [won](Waiter::win).
struct Waiter<M: MemberApi> {
    services: Services<M>,
    contender: Contender,
    /// Deletes the key with the member's permissions, because the client may have lost its own.
    cleanup_caller: Caller,
    delete_on_drop: bool,
}

impl<M: MemberApi> Waiter<M> {
    /// Waits until the key is the oldest, and returns the header of the read that confirmed it.
    ///
    /// # Errors
    /// Returns an error with the text `deleted_message` if the key is deleted first.
    async fn win(
        mut self,
        caller: &Caller,
        deleted_message: &'static str,
    ) -> Result<Option<pb::ResponseHeader>, Error> {
        let mut header = self.contender.header;

        if !self.contender.is_first {
            let principal =
                self.services.member.authenticate(caller.clone()).await.without_auth_revision();

            // The token may expire during the wait, so keep the user's name for the audit log.
            self.cleanup_caller.token = None;
            self.cleanup_caller.common_name =
                principal.user_name().map(|name| name.to_owned().into());

            let key = self.contender.key.clone();
            let revoked = self.services.member.write_revoked(principal.clone(), key);
            let caller = caller.authenticated(principal);
            header = tokio::select! {
                biased;
                err = revoked => return Err(err),
                header = self.wait(&caller, deleted_message) => header?,
            };
        }

        self.delete_on_drop = false;
        Ok(header)
    }

    async fn wait(
        &mut self,
        caller: &Caller,
        deleted_message: &'static str,
    ) -> Result<Option<pb::ResponseHeader>, Error> {
        loop {
            let check = || self.services.txn(caller, self.contender.check_txn());
            let response = with_retry(check).await?;

            match self.contender.status(response) {
                QueueStatus::First(header) => return Ok(header),
                QueueStatus::Waiting(watches) => {
                    let mut stream = self.services.open_watch(caller, *watches).await?;
                    next_events(&mut stream).await?;
                }
                QueueStatus::Removed => {
                    self.delete_on_drop = false;
                    return Err(Error::Other(deleted_message.into()));
                }
            }
        }
    }
}

impl<M: MemberApi> Drop for Waiter<M> {
    fn drop(&mut self) {
        if !self.delete_on_drop {
            return;
        }
        // Without a runtime the member is exiting, and the key stays until its lease expires.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

        let services = self.services.clone();
        let withdraw = self.contender.withdraw_txn();

        // The call's reservation covers the cleanup, which is thus neither refused nor canceled.
        let memory = self.cleanup_caller.memory.take();
        let member = self.cleanup_caller.clone();

        runtime.spawn(async move {
            let _memory = memory;
            let should_retry = |result: Result<_, Error>| {
                result.is_err_and(|error| is_transient(&error) || error == Error::AuthOldRevision)
            };

            while should_retry(services.txn(&member, withdraw.clone()).await) {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
    }
}

impl<M: MemberApi> Services<M> {
    async fn txn(&self, caller: &Caller, r: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        match self.request(caller.clone(), Request::Txn(r)).await? {
            Response::Txn(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    async fn read(&self, caller: &Caller, r: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        match self.request(caller.clone(), Request::Range(r)).await? {
            Response::Range(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    async fn read_with_retry(
        &self,
        caller: &Caller,
        r: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Error> {
        with_retry(|| self.read(caller, r.clone())).await
    }

    async fn open_watch<const N: usize>(
        &self,
        caller: &Caller,
        watches: [pb::WatchCreateRequest; N],
    ) -> Result<WatchStream, Error> {
        let stream = self.member.watch(
            caller.clone(),
            "lock or election service".into(),
            caller.memory.as_ref().map(|memory| memory.owner()).unwrap_or_default(),
        );

        for create in watches {
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            let request = pb::WatchRequest { request_union };
            stream.requests.send(Box::new(request)).await.map_err(|_| Error::Stopped)?;
        }

        Ok(stream)
    }

    /// Returns `lease`, or grants one if it is 0.
    async fn session(&self, caller: &Caller, lease: i64) -> Result<i64, Error> {
        if lease != 0 {
            return Ok(lease);
        }

        let grant = pb::LeaseGrantRequest { ttl: SESSION_TTL, id: 0 };
        match self.request(caller.clone(), Request::LeaseGrant(grant)).await? {
            Response::LeaseGrant(response) => Ok(response.id),
            other => Err(unexpected(&other)),
        }
    }

    /// Joins the queue of the lock or election `name`; see [`recipes::enqueue_txn`].
    async fn enqueue(
        &self,
        caller: &Caller,
        name: &Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Waiter<M>, Error> {
        let services = self.clone();
        let caller = caller.clone();
        let name = name.clone();
        let (out, waiter) = oneshot::channel();

        // A separate task, so that the key is also deleted if the call is canceled after the
        // transaction was proposed. Until then, the member drops it with the call.
        tokio::spawn(async move {
            let response = services.txn(&caller, recipes::enqueue_txn(&name, lease, value)).await;
            let waiter = response.map(|response| {
                let contender = Contender::new(&name, lease, response);
                let cleanup_caller = caller.authenticated(Principal::Member);
                Waiter { services, contender, cleanup_caller, delete_on_drop: true }
            });

            let _ = out.send(waiter);
        });

        waiter.await.unwrap_or(Err(Error::Stopped))
    }

    /// Deletes `key`, unless it has another `create_revision` than the given one.
    async fn release(
        &self,
        caller: &Caller,
        key: Bytes,
        create_revision: Option<i64>,
    ) -> Result<Option<pb::ResponseHeader>, Error> {
        let started = Instant::now();
        let mut leader_known = self.member.leader_known();
        let had_leader = *leader_known.borrow_and_update();

        // The local state almost always has the current mod revision, and costs no round trip.
        let get = pb::RangeRequest { key: key.clone(), serializable: true, ..Default::default() };
        let local = self.read(caller, get).await?;
        let mod_revision = local.kvs.first().map_or(0, |kv| kv.mod_revision);

        let mut release = Release { key, create_revision, mod_revision };
        loop {
            let response = self.txn(caller, release.txn()).await?;
            let header = response.header;
            if release.on_response(response) {
                return Ok(header);
            }

            let was_cut_off = !had_leader || leader_known.has_changed().unwrap_or(true);
            let limit = if was_cut_off { CUT_OFF_RETRY_MAX } else { RELEASE_RETRY_MAX };
            if started.elapsed() > limit {
                return Err(Error::Timeout);
            }
        }
    }

    pub async fn lock(
        &self,
        caller: &Caller,
        r: lock::LockRequest,
    ) -> Result<lock::LockResponse, Status> {
        let lease = self.session(caller, r.lease).await.map_err(unknown)?;
        let waiter = self.enqueue(caller, &r.name, lease, None).await.map_err(unknown)?;
        let key = waiter.contender.key.clone();

        let header = waiter.win(caller, SESSION_EXPIRED).await.map_err(unknown)?;
        Ok(lock::LockResponse { header, key })
    }

    pub async fn unlock(
        &self,
        caller: &Caller,
        r: lock::UnlockRequest,
    ) -> Result<lock::UnlockResponse, Status> {
        match self.release(caller, r.key.clone(), None).await {
            Err(Error::PermissionDenied) => {}
            result => return Ok(lock::UnlockResponse { header: result.map_err(unknown)? }),
        }

        // The comparison needs read permission. A user without it cannot acquire the lock, and so
        // has no later win to protect.
        let delete = pb::DeleteRangeRequest { key: r.key, ..Default::default() };
        match self.request(caller.clone(), Request::DeleteRange(delete)).await.map_err(unknown)? {
            Response::DeleteRange(response) => Ok(lock::UnlockResponse { header: response.header }),
            other => Err(unknown(unexpected(&other))),
        }
    }

    pub async fn campaign(
        &self,
        caller: &Caller,
        r: elect::CampaignRequest,
    ) -> Result<elect::CampaignResponse, Status> {
        let lease = self.session(caller, r.lease).await.map_err(unknown)?;
        let waiter = self.enqueue(caller, &r.name, lease, Some(r.value)).await.map_err(unknown)?;

        let leader = elect::LeaderKey {
            name: r.name,
            key: waiter.contender.key.clone(),
            rev: waiter.contender.create_revision,
            lease,
        };

        // Go etcd returns the header of the transaction that queued the candidate.
        let header = waiter.contender.header;
        waiter.win(caller, NOT_LEADER).await.map_err(unknown)?;
        Ok(elect::CampaignResponse { header, leader: Some(leader) })
    }

    pub async fn proclaim(
        &self,
        caller: &Caller,
        r: elect::ProclaimRequest,
    ) -> Result<elect::ProclaimResponse, Status> {
        let leader = r.leader.ok_or_else(|| Status::unknown(NO_LEADER_FIELD))?;
        let elect::LeaderKey { key, rev, lease, .. } = leader;

        // A put without a lease would detach the key from its lease, and the leader would never
        // expire.
        let put = pb::PutRequest {
            key: key.clone(),
            value: r.value,
            lease,
            ignore_lease: lease == 0,
            ..Default::default()
        };

        // Create revision 0 would match a missing key, and the put would then create it.
        let rev = if rev == 0 { -1 } else { rev };
        let txn = pb::TxnRequest {
            compare: vec![created_at(&key, rev)],
            success: vec![op(Op::RequestPut(put))],
            failure: Vec::new(),
        };

        let response = self.txn(caller, txn).await.map_err(unknown)?;
        if !response.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        Ok(elect::ProclaimResponse { header: response.header })
    }

    pub async fn resign(
        &self,
        caller: &Caller,
        r: elect::ResignRequest,
    ) -> Result<elect::ResignResponse, Status> {
        let leader = r.leader.ok_or_else(|| Status::unknown(NO_LEADER_FIELD))?;
        let header = self.release(caller, leader.key, Some(leader.rev)).await.map_err(unknown)?;
        Ok(elect::ResignResponse { header })
    }

    pub async fn leader(
        &self,
        caller: &Caller,
        r: elect::LeaderRequest,
    ) -> Result<elect::LeaderResponse, Status> {
        let prefix = recipes::key_prefix(&r.name);
        let response = self.read(caller, oldest(&prefix)).await.map_err(unknown)?;

        let Some(kv) = response.kvs.into_iter().next() else {
            return Err(Status::unknown("election: no leader"));
        };
        Ok(elect::LeaderResponse { header: response.header, kv: Some(kv) })
    }

    pub fn observe(&self, caller: Caller, r: elect::LeaderRequest, options: StreamOptions) -> Body {
        let prefix = recipes::key_prefix(&r.name);
        let services = self.clone();

        let leaders = producer::spawn(1, aborted_status, |out| async move {
            let first = match services.read_with_retry(&caller, &oldest(&prefix)).await {
                Ok(first) => first,
                Err(Error::Stopped) => return Err(aborted_status()),
                Err(error) if member::limits::is_refusal(&error) => return Err(unknown(error)),
                // If the first read is refused, Go etcd ends the stream with OK.
                Err(_) => return Ok(()),
            };

            let principal =
                services.member.authenticate(caller.clone()).await.without_auth_revision();
            let caller = caller.authenticated(principal);
            let observer =
                Observer { services: &services, caller, prefix, out: &out, last_sent: None };

            match observer.run(first).await {
                Err(Error::Stopped) => Err(aborted_status()),
                Err(error) => Err(unknown(error)),
            }
        });

        StreamEncoder::body(leaders, options)
    }
}

/// Sends each leader of an election, and each value that it proclaims.
struct Observer<'a, M> {
    services: &'a Services<M>,
    caller: Caller,
    prefix: Bytes,
    out: &'a mpsc::Sender<elect::LeaderResponse>,
    /// Key and modification revision of the last response, which is not repeated after a
    /// compaction.
    last_sent: Option<(Bytes, i64)>,
}

impl<M: MemberApi> Observer<'_, M> {
    /// Runs until an error occurs. `current` is a read of the oldest key.
    async fn run(mut self, mut current: pb::RangeResponse) -> Result<!, Error> {
        loop {
            let leader = match current.kvs.pop() {
                Some(kv) => Some((current.header, kv)),
                None => self.first_candidate(revision_of(current.header)).await?,
            };
            if let Some((header, kv)) = leader {
                self.follow(header, kv).await?;
            }

            current = self.services.read_with_retry(&self.caller, &oldest(&self.prefix)).await?;
        }
    }

    /// Waits for the first candidate key created after `revision`, at which the election had no
    /// candidates. Returns `None` if the watch was canceled.
    async fn first_candidate(
        &self,
        revision: i64,
    ) -> Result<Option<(Option<pb::ResponseHeader>, mvccpb::KeyValue)>, Error> {
        let puts = pb::WatchCreateRequest {
            range_end: prefix_end(&self.prefix),
            filters: vec![FilterType::Nodelete as i32],
            ..watch_after(&self.prefix, revision)
        };

        let mut stream = self.services.open_watch(&self.caller, [puts]).await?;
        let Some(response) = next_events(&mut stream).await? else { return Ok(None) };

        let kv = response.events.into_iter().find_map(|event| event.kv);
        Ok(kv.map(|kv| (header_at(response.header, &kv), kv)))
    }

    /// Sends the leader's values until its key is deleted or the watch is canceled.
    async fn follow(
        &mut self,
        header: Option<pb::ResponseHeader>,
        leader: mvccpb::KeyValue,
    ) -> Result<(), Error> {
        let changes = watch_after(&leader.key, revision_of(header));
        self.send(header, leader).await?;

        let mut stream = self.services.open_watch(&self.caller, [changes]).await?;
        while let Some(response) = next_events(&mut stream).await? {
            for event in response.events {
                let (EventType::Put, Some(kv)) = (event.r#type(), event.kv) else { return Ok(()) };
                self.send(header_at(response.header, &kv), kv).await?;
            }
        }

        Ok(())
    }

    async fn send(
        &mut self,
        header: Option<pb::ResponseHeader>,
        kv: mvccpb::KeyValue,
    ) -> Result<(), Error> {
        let version = Some((kv.key.clone(), kv.mod_revision));
        if self.last_sent == version {
            return Ok(());
        }

        self.last_sent = version;
        let response = elect::LeaderResponse { header, kv: Some(kv) };
        self.out.send(response).await.map_err(|_| Error::Canceled)
    }
}

/// Returns `header` with the revision at which `kv` was written.
fn header_at(
    header: Option<pb::ResponseHeader>,
    kv: &mvccpb::KeyValue,
) -> Option<pb::ResponseHeader> {
    header.map(|header| pb::ResponseHeader { revision: kv.mod_revision, ..header })
}
