//! Implements `grpc::MemberApi`, the interface through which the gRPC and HTTP services reach the
//! member.

mod login;
mod memory;
mod recovery;
mod tracking;
mod usage;

use crate::config::Url;
use crate::runtime::access::auth::{self, AuthOutcome};
use crate::runtime::clients::inspection::Inspector;
use crate::runtime::clients::shared::Shared;
use crate::runtime::observation::member_metrics;
use crate::runtime::reads::readers::Readers;
use crate::runtime::reads::reply_batcher::{self};
use crate::runtime::reads::streams;
use crate::runtime::state::inbox::Inbox;
use crate::runtime::state::responder::{Responder, WorkerId};
use crate::runtime::state::wal_queue::WalQueue;
use crate::runtime::watches::hub;
use api::Identity;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use grpc::{Caller, ChunkStream, ResponseReceiver, WatchStream};
use member::Responder as _;
use member::audit::Category;
use member::call::{can_read_directly, prefetch_for, reads_local_state, trusts_local_auth};
use member::fair::{Class, Flow};
use member::{Call, Input, Principal, Request, Response};
use metrics::MemberStats;
use rafthttp::Transport;
use std::sync::Arc;
use std::sync::mpsc::TrySendError;
use std::time::Duration;
use store::Cost;
use store::auth::AccessType;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep};

/// Extra time beyond the request timeout that a network thread waits for a keepalive or a probe. It
/// lets the core thread's more specific error arrive before the network thread's generic timeout.
const DEADLINE_GRACE: Duration = Duration::from_secs(1);

/// Interval at which a waiting probe or keepalive, or an overdue request, checks for a stall.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum time that a write waits for its prefetch. It leaves most of the 5 s that clients usually
/// allow.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of slots in the core thread's queue that are reserved for keepalives and administration.
const CONTROL_RESERVE: usize = 16_384;

/// Handles the client requests of one network thread, passing them to the core thread or to
/// readers.
#[derive(Clone)]
pub struct Handler {
    pub inbox: Inbox,
    pub wal: WalQueue,
    pub streams: hub::Streams,
    pub watch_handles: Arc<crate::runtime::watches::handles::Handles>,
    pub readers: Readers,
    pub shared: Arc<Shared>,
    pub inspector: Arc<Inspector>,
    pub transport: Transport,
    pub identity: Identity,
    /// The network thread that this handler runs on.
    pub worker: WorkerId,
    /// Notifies [`Handler::wake_core`] that requests are queued while the core thread sleeps.
    pub waker: Arc<Notify>,
}

impl Handler {
    /// Wakes the core thread once per batch of requests. This task runs on the network thread after
    /// the requests that arrived together. Waking the core for each one would preempt this thread
    /// and defeat batching.
    pub async fn wake_core(self: Arc<Handler>) {
        loop {
            self.waker.notified().await;

            // The WAL thread steps an unpipelined member, which saves a hand-off.
            match self.shared.status.may_block() {
                true => self.wal.request_step(),
                false => self.inbox.wake(),
            }
        }
    }

    /// Validates a request on this thread and queues it for the core thread.
    fn send(&self, responder: Responder, principal: Principal, request: Request) {
        self.send_call(Call::new(responder, principal, request, self.shared.limits.max_txn_ops));
    }

    fn send_call(&self, call: Call<Responder>) {
        let is_control = call.responder.flow().class == Class::Control;
        let reserve = if is_control { CONTROL_RESERVE } else { 0 };

        match self.inbox.try_send_without_wake(Input::Call(call).into(), reserve) {
            Ok(true) => self.waker.notify_one(),
            Ok(false) => {}
            Err(TrySendError::Full(message)) => {
                metrics::Limit::RequestQueue.report();
                message.reject(api::Error::RequestTooManyRequests);
            }
            Err(TrySendError::Disconnected(message)) => message.reject(api::Error::Stopped),
        }
    }

    /// Admits a client request. One that is served from local state first waits until the member
    /// has caught up after startup.
    fn admit(&self, caller: Caller, mut responder: Responder, request: Request) {
        // Clients retry this error at other members.
        let is_fenced = self.shared.status.is_fenced();
        if is_fenced && !matches!(request, Request::Status(_) | Request::MemberList(_)) {
            return responder.respond(Err(api::Error::NoLeader));
        }
        if trusts_local_auth(&request) && self.shared.status.is_hidden() {
            return responder.respond(Err(api::Error::NoLeader));
        }

        if self.shared.status.is_caught_up() || !reads_local_state(&request) {
            return self.authenticate_and_dispatch(caller, responder, request);
        }

        let this = self.clone();
        tokio::spawn(async move {
            let catch_up = this.shared.status.catch_up();
            let Some(is_caught_up) = responder.unless_abandoned(catch_up).await else { return };

            if is_caught_up {
                this.authenticate_and_dispatch(caller, responder, request);
            } else {
                responder.respond(Err(api::Error::Timeout));
            }
        });
    }

    /// Authenticates the caller. May wait for this member to catch up with the cluster.
    pub async fn principal(&self, caller: &Caller) -> Principal {
        let applied = || self.shared.applied.load_full();
        self.shared.auth.authenticate(caller, applied, login::read_barrier(self)).await
    }

    /// Authenticates the caller and dispatches the request. May wait for this member to apply the
    /// entry that assigned the token.
    fn authenticate_and_dispatch(
        &self,
        caller: Caller,
        mut responder: Responder,
        request: Request,
    ) {
        match self.shared.auth.try_authenticate(&caller, &self.shared.applied.load()) {
            AuthOutcome::Resolved(principal) => {
                self.track_and_dispatch(&caller, responder, principal, request)
            }
            AuthOutcome::NotYetApplied => {
                let this = self.clone();
                tokio::spawn(async move {
                    let principal = this.principal(&caller);
                    if let Some(principal) = responder.unless_abandoned(principal).await {
                        this.track_and_dispatch(&caller, responder, principal, request);
                    }
                });
            }
        }
    }

    fn dispatch(&self, responder: Responder, principal: Principal, request: Request) {
        let can_skip_read_index = self.shared.status.can_read_locally();
        if can_read_directly(&principal, &request, can_skip_read_index) {
            return reply_batcher::run_read(&self.readers, responder, principal, request);
        }

        self.reserve_and_submit(responder, principal, request);
    }

    /// Prepares a request whose `cost` has been reserved, and sends it to the core thread.
    fn submit(&self, responder: Responder, principal: Principal, request: Request, cost: Cost) {
        if let Request::UserAdd(_) | Request::UserChangePassword(_) = request {
            return self.hash_password_and_send(responder, principal, request);
        }
        let request = match normalize_peer_urls(request) {
            Ok(request) => request,
            Err(e) => return responder.respond(Err(e)),
        };

        let prefetch = prefetch_for(&principal, &request, &self.shared.applied.load());
        let call = Call::new(responder, principal, request, self.shared.limits.max_txn_ops);
        let call = call.copying(cost.copied_bytes);
        match prefetch {
            Some(prefetch) => self.prefetch_and_send(prefetch, call),
            None => self.send_call(call),
        }
    }

    /// Reads the records that a write needs, then sends it to the core thread.
    fn prefetch_and_send(&self, prefetch: store::Prefetch, mut call: Call<Responder>) {
        let done = self.readers.prefetch(call.responder.flow(), prefetch);

        let handler = self.clone();
        tokio::spawn(async move {
            // The write is correct without the prefetch, so it does not wait for one indefinitely.
            let done = tokio::time::timeout(PREFETCH_TIMEOUT, done);
            if call.responder.unless_abandoned(done).await.is_some() {
                handler.send_call(call);
            }
        });
    }

    /// Hashes the request's password, if it has one, then sends the request to the core thread.
    fn hash_password_and_send(
        &self,
        mut responder: Responder,
        principal: Principal,
        request: Request,
    ) {
        let Some(password) = login::new_password(&request).map(str::to_owned) else {
            return self.send(responder, principal, login::with_hash(request, None));
        };

        let handler = self.clone();
        tokio::spawn(async move {
            let hashed = async {
                auth::check_length(&password)?;
                login::may_change_users(&handler, &principal).await?;
                handler.shared.auth.passwords.hash(password).await
            };

            let Some(hashed) = responder.unless_abandoned(hashed).await else { return };
            match hashed {
                Ok(hashed) => {
                    let request = login::with_hash(request, Some(hashed));
                    handler.send(responder, principal, request);
                }
                Err(e) => responder.respond(Err(e)),
            }
        });
    }

    /// Sends a request to the core thread and waits for the response.
    pub async fn call_core(
        &self,
        principal: Principal,
        request: Request,
    ) -> Result<Response, api::Error> {
        let (out, response) = ResponseReceiver::channel();
        let responder = Responder::unary(out, self.worker);
        self.send(responder, principal, request);
        response.or_fail(self.timeout_if_blocked()).await
    }

    /// Renews a lease, with a deadline that is enforced on the network thread. Keepalive streams
    /// have no client deadline, so a client of a member whose core is blocked would otherwise wait
    /// until its leases expire instead of failing over.
    fn keep_alive(&self, caller: Caller, request: Request) -> ResponseReceiver {
        let (out, renewed) = ResponseReceiver::channel();
        let responder = Responder::for_client(out, self.worker, &caller, &request);

        // Go etcd's `beforeCheckpointInLeaseRenew` failpoint pauses a lease renewal so that a
        // revocation can overtake it. The core thread renews atomically, so pause here, before the
        // request is queued.
        if failpoint::is_armed("beforeCheckpointInLeaseRenew") {
            let this = self.clone();
            let pause = tokio::task::spawn_blocking(|| {
                failpoint::point!("beforeCheckpointInLeaseRenew");
            });
            tokio::spawn(async move {
                let _ = pause.await;
                this.admit(caller, responder, request);
            });
        } else {
            self.admit(caller, responder, request);
        }

        renewed.or_fail(self.keep_alive_timeout())
    }

    /// Fails a keepalive that the core thread should have timed out. If that thread is stuck, one
    /// [`STALL_POLL_INTERVAL`] is enough, because a client that retries here could lose its lease.
    ///
    /// It counts polls instead of time, so that a pause of the whole process fails no keepalive.
    fn keep_alive_timeout(&self) -> impl Future<Output = api::Error> + use<> {
        let shared = self.shared.clone();
        let timeout = shared.limits.timeout + DEADLINE_GRACE;
        let polls = timeout.as_millis().div_ceil(STALL_POLL_INTERVAL.as_millis());

        async move {
            for _ in 0..polls {
                let was_stuck = shared.status.is_core_stuck();
                sleep(STALL_POLL_INTERVAL).await;
                if was_stuck && shared.status.is_core_stuck() {
                    break;
                }
            }
            api::Error::Timeout
        }
    }

    /// Times out a request in place of an unpipelined member whose step waits for its disk.
    fn timeout_if_blocked(&self) -> impl Future<Output = api::Error> + use<> {
        let shared = self.shared.clone();
        async move {
            sleep(shared.limits.timeout).await;
            while !shared.status.is_blocked() {
                sleep(STALL_POLL_INTERVAL).await;
            }
            api::Error::Timeout
        }
    }

    /// Ends a linearizable probe as soon as a stall explains its wait, or else at the deadline.
    fn probe_failure(&self) -> impl Future<Output = api::Error> + use<> {
        let shared = self.shared.clone();
        let deadline = Instant::now() + shared.limits.timeout + DEADLINE_GRACE;
        async move {
            while Instant::now() < deadline {
                sleep(STALL_POLL_INTERVAL).await;
                if let Some(stall) = shared.status.stall() {
                    return api::Error::Other(stall.to_string().into());
                }
            }
            api::Error::Timeout
        }
    }

    fn log_in(&self, caller: &Caller, request: pb::AuthenticateRequest) -> ResponseReceiver {
        let (mut out, response) = ResponseReceiver::channel();
        let handler = self.clone();
        let tracker = self.track_login(caller, &request.name);
        let caller = caller.clone();

        tokio::spawn(async move {
            tokio::select! {
                outcome = tracker.run(login::login(&handler, &request)) => {
                    if matches!(outcome, Err(api::Error::AuthFailed)) {
                        handler.shared.clients.record_login(caller.connection, caller.origin.as_deref(), request.name);
                    }
                    let _ = out.send(outcome);
                }
                // The client canceled the request.
                () = out.closed() => {}
            }
        });
        response
    }
}

impl grpc::MemberApi for Handler {
    fn call(&self, caller: Caller, request: Request) -> ResponseReceiver {
        if let Request::Authenticate(request) = request {
            return self.log_in(&caller, request);
        }
        if let Request::LeaseKeepAlive(_) = request {
            return self.keep_alive(caller, request);
        }

        let (out, mut response) = ResponseReceiver::channel();
        if self.shared.status.may_block() && has_timeout(&request) {
            response = response.or_fail(self.timeout_if_blocked());
        }

        let responder = Responder::for_client(out, self.worker, &caller, &request);
        self.admit(caller, responder, request);
        response
    }

    fn range_stream(
        &self,
        caller: Caller,
        request: pb::RangeRequest,
    ) -> ChunkStream<pb::RangeStreamResponse> {
        let memory = caller.memory.clone().unwrap_or_default();
        let (out, admitted) = oneshot::channel();
        let flow = Flow { user: 0, client: caller.connection, class: Class::Read };
        let responder = Responder::RangeStream {
            out,
            worker: self.worker,
            flow,
            _memory: memory.clone(),
            tracker: None,
        };
        self.admit(caller, responder, Request::Range(request.clone()));

        streams::range(
            self.readers.handles.clone(),
            self.readers.clone(),
            admitted,
            request,
            memory,
        )
    }

    fn range_rest(&self, cursor: store::RangeCursor, owner: grpc::Owner) -> ChunkStream<Bytes> {
        streams::range_rest(self.readers.handles.clone(), self.readers.clone(), cursor, owner)
    }

    fn snapshot(&self, caller: Caller) -> ChunkStream<pb::SnapshotResponse> {
        let this = self.clone();
        let owner = caller.memory.clone().unwrap_or_default().owner();
        let opened = async move {
            if this.shared.status.is_hidden() {
                return Err(api::Error::NoLeader);
            }
            if !this.shared.status.catch_up().await {
                return Err(api::Error::Timeout);
            }
            if this.shared.status.is_fenced() {
                return Err(api::Error::NoLeader);
            }
            let principal = this.authenticate(caller.clone()).await;

            let open = async {
                let (out, response) = oneshot::channel();
                let request = Request::Snapshot(pb::SnapshotRequest {});
                this.dispatch(Responder::Snapshot(out), principal.clone(), request);
                response.await.unwrap_or(Err(api::Error::Stopped))
            };

            let tracker = this.track_call(&caller, &principal, Category::Administration);
            let (snapshot, template) = tracker.run(open).await?;
            Ok((principal, snapshot, template))
        };

        streams::snapshot(self.readers.handles.clone(), self.readers.clone(), owner, opened)
    }

    fn authenticate(&self, caller: Caller) -> BoxFuture<'static, Principal> {
        let this = self.clone();
        Box::pin(async move { this.principal(&caller).await })
    }

    fn write_revoked(&self, principal: Principal, key: Bytes) -> BoxFuture<'static, api::Error> {
        let shared = self.shared.clone();
        let mut changes = shared.applied.watch_auth();
        let check = move || {
            let applied = shared.applied.load();
            let auth_info = principal.auth_info(applied.auth())?;
            applied.auth().check(&auth_info, &key, &[], AccessType::Write)
        };

        Box::pin(async move {
            loop {
                if let Err(error) = check() {
                    return error;
                }
                if changes.changed().await.is_err() {
                    return api::Error::Stopped;
                }
            }
        })
    }

    fn recovery(&self) -> Option<&dyn grpc::RecoveryApi> {
        Some(self)
    }

    fn usage(&self) -> Option<&dyn grpc::UsageApi> {
        Some(self)
    }

    fn watch(&self, caller: Caller, client: String, owner: grpc::Owner) -> WatchStream {
        if self.shared.status.is_hidden() {
            return WatchStream::refused(api::Error::NoLeader);
        }

        let runtime = tokio::runtime::Handle::current();
        let handles = self.watch_handles.clone();
        self.streams.open(&runtime, caller, client, owner, handles, self.clone())
    }

    fn leader_known(&self) -> watch::Receiver<bool> {
        self.shared.status.watch_leader()
    }

    fn visibility(&self) -> Option<watch::Receiver<bool>> {
        Some(self.shared.status.watch_visibility())
    }

    fn is_starting(&self) -> bool {
        self.shared.status.is_starting()
    }

    fn serving(&self) -> watch::Receiver<bool> {
        self.shared.status.watch_health()
    }

    fn is_auth_enabled(&self) -> bool {
        self.shared.applied.load().auth().is_enabled()
    }

    fn is_blocked_by_audit(&self) -> Option<bool> {
        let stats = self.shared.tracking.audit.as_ref()?.stats();
        stats.is_blocking.then_some(stats.is_stalled)
    }

    fn is_learner(&self) -> bool {
        failpoint::point!("afterIsMemberExist");
        self.shared.status.is_learner() && !self.shared.status.is_replica
    }

    fn versions(&self) -> (String, String) {
        self.shared.applied.versions()
    }

    fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.shared.applied.load().alarms()
    }

    fn probe(&self, serializable: bool) -> ResponseReceiver {
        let (out, response) = ResponseReceiver::channel();
        let responder = Responder::unary(out, self.worker);

        // A serializable read bypasses the core thread, so it would succeed.
        if self.shared.status.is_core_stuck() {
            responder.respond(Err(api::Error::Other("the core thread is stuck".into())));
            return response;
        }

        // Give the reason at once, instead of a timeout.
        if !serializable && let Some(wait) = self.shared.status.wait() {
            responder.respond(Err(api::Error::Other(wait.to_string().into())));
            return response;
        }

        // A read needs no disk and no large packet, so it can succeed while all writes fail.
        if !serializable && let Some(stall) = self.shared.status.stall() {
            responder.respond(Err(api::Error::Other(stall.to_string().into())));
            return response;
        }

        // The probe only needs the read to succeed, so the key is arbitrary.
        let range = pb::RangeRequest {
            key: Bytes::from_static(b"\0"),
            limit: 1,
            keys_only: true,
            serializable,
            ..Default::default()
        };

        self.dispatch(responder, Principal::Member, Request::Range(range));
        if serializable { response } else { response.or_fail(self.probe_failure()) }
    }

    fn stats(&self) -> MemberStats {
        let applied = self.shared.applied.load();
        let status = self.shared.stats.lock().clone();

        // Counting all keys is cheap because the key index stores subtree counts.
        let all = pb::RangeRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            count_only: true,
            ..Default::default()
        };
        let alarms = applied.alarms().into_iter();

        MemberStats {
            health: member_metrics::health(
                &status,
                self.shared.status.stall(),
                self.shared.pending_io.age(),
            ),
            backup: *self.shared.backup.lock(),
            limits: self.shared.tracking.tenant_limits.as_ref().map(|limits| limits.stats()),
            audit: self.shared.tracking.audit.as_ref().map(|log| log.stats()),
            cluster_version: applied.cluster_version().map(str::to_owned),
            auth_revision: applied.auth().revision(),
            is_learner: self.shared.status.is_learner(),
            quota: self.shared.limits.quota,
            db_size: status.db_size,
            db_in_use: status.db_in_use,
            features: self.shared.features.clone(),
            alarms: alarms.map(|alarm| (alarm.member_id, alarm.alarm().as_str_name())).collect(),
            revision: applied.revision().0,
            compact_revision: applied.compact_revision().0,
            keys: applied.range(&all).map_or(0, |counted| counted.count),
            pending: status.pending as u64,
            raft: status.raft,
            peers: self.transport.metrics(),
            members: applied.members().into_iter().map(|member| member.id).collect(),
            files: self
                .shared
                .credentials
                .stats()
                .into_iter()
                .chain(self.shared.auth.provider.stats())
                .collect(),
        }
    }
}

/// Returns whether Go etcd fails `request` after the request timeout.
fn has_timeout(request: &Request) -> bool {
    match request {
        Request::Range(range) => !range.serializable,
        Request::Compact(compact) => !compact.physical,
        Request::Defragment(_) | Request::Hash(_) | Request::HashKv(_) => false,
        _ => true,
    }
}

/// Validates the peer URLs of a MemberAdd or MemberUpdate request and normalizes them as Go etcd
/// does: sorted, and without surrounding whitespace, which Go members cannot parse.
fn normalize_peer_urls(mut request: Request) -> Result<Request, api::Error> {
    if let Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: urls, .. })
    | Request::MemberUpdate(pb::MemberUpdateRequest { peer_ur_ls: urls, .. }) = &mut request
    {
        // Reject a port above 65535, although Go etcd accepts it, because a voter that cannot be
        // dialed may cost the cluster its quorum.
        let is_dialable = |url: &Url| url.socket_path().is_some() || url.has_port();
        let parsed = Url::parse_all(&*urls).map_err(|_| api::Error::MemberBadURLs)?;
        if !parsed.iter().all(is_dialable) {
            return Err(api::Error::MemberBadURLs);
        }

        *urls = parsed.iter().map(Url::to_string).collect();
    }
    Ok(request)
}

impl hub::Authenticate for Handler {
    fn principal(&self, caller: &Caller) -> impl Future<Output = Principal> + Send {
        Handler::principal(self, caller)
    }

    fn read_barrier(&self) -> impl Future<Output = Result<(), api::Error>> + Send {
        login::read_barrier(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_are_normalized_or_rejected() {
        let add = |urls: &[&str]| {
            let peer_ur_ls = urls.iter().map(|url| (*url).to_owned()).collect();
            let request = pb::MemberAddRequest { peer_ur_ls, is_learner: false };
            match normalize_peer_urls(Request::MemberAdd(request)) {
                Ok(Request::MemberAdd(r)) => Ok(r.peer_ur_ls),
                Ok(other) => panic!("{other:?}"),
                Err(e) => Err(e),
            }
        };

        assert_eq!(
            add(&["http://b:2", " HTTP://a:1"]),
            Ok(vec!["http://a:1".into(), "http://b:2".into()])
        );
        for bad in [&[][..], &["http://a:99999"], &["a:1"], &[""]] {
            assert_eq!(add(bad), Err(api::Error::MemberBadURLs), "{bad:?}");
        }
    }
}
