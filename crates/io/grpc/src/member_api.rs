//! The interface through which the gRPC and HTTP handlers access the local member. The `etcd` crate
//! implements it, and tests use fakes.

use crate::accounting::memory::CallMemory;
use crate::accounting::owner::Owner;
use crate::observation::call_user::{CallUser, TokenUser};
use crate::observation::clients::ClientRegistry;
use crate::observation::spans::Span;
use crate::observation::usage::UsageRecorder;
use api::pb::{etcdserverpb as pb, oxetcdpb};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use member::access::Origin;
use member::repair::Order;
use member::{Outcome, Principal, Request};
use metrics::MemberStats;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll};
use store::watch::Burst;
use tokio::sync::{mpsc, oneshot, watch};

/// The credentials and tracing context that the transport extracted from a call.
#[derive(Clone, Default)]
pub struct Caller {
    /// Metadata `token`, else `authorization`, without a leading `Bearer `. It is shared because it
    /// can be megabytes long and accompanies every message of a stream.
    pub token: Option<Arc<str>>,
    /// Receives the user of `token` when the member authenticates the call.
    pub token_user: Option<Arc<TokenUser>>,
    /// The common name of the verified client certificate, if `--client-cert-auth` is enabled. Not
    /// set for calls through the gRPC gateway, because those present the gateway's own certificate.
    /// It is a thin pointer to keep the call's future small.
    pub common_name: Option<Arc<String>>,
    /// The client's address and certificate, also for calls through the gRPC gateway.
    pub origin: Option<Arc<Origin>>,
    /// The gRPC method that the client has called, such as `Put` or `Lock`.
    pub method: &'static str,
    /// An already authenticated identity that is used instead of the token. Lock and Election calls
    /// set it for their internal requests, because they may wait until after the token expires.
    /// Never set from a client's request.
    pub principal: Option<Box<Principal>>,
    /// The span of the call, if it is sampled for distributed tracing.
    pub span: Option<Arc<dyn Span>>,
    /// Identifies the client's connection, for fair queuing. It is 0 for an internal call.
    pub connection: u32,
    /// The memory of the request and of its response. Internal calls have none.
    pub memory: Option<CallMemory>,
    /// Whether the response to a large Range may leave a rest for [`MemberApi::range_rest`]. A
    /// compressed response cannot, because its length is known only at its end.
    pub reads_ranges_in_parts: bool,
    /// Whether the call has a `grpc-timeout`.
    pub has_deadline: bool,
}

api::debug_without_secrets!(Caller { common_name, method, connection });

impl Caller {
    /// Returns the caller for the later requests of this call, which `principal` authorizes.
    pub(crate) fn authenticated(&self, principal: Principal) -> Caller {
        Caller { principal: Some(Box::new(principal)), span: None, connection: 0, ..self.clone() }
    }

    /// Returns whether the request continues a Lock or Election call. Rates do not limit it,
    /// because the first request of that call has been charged.
    pub fn is_follow_up(&self) -> bool {
        self.principal.is_some()
    }

    /// Returns whether the request releases what a Lock or Election call has acquired.
    pub fn is_release(&self) -> bool {
        matches!(self.method, "Unlock" | "Resign")
    }

    /// Returns what names the user of the call. A token overrides the certificate.
    pub(crate) fn user(&self) -> Option<CallUser> {
        let token = self.token_user.clone().map(CallUser::Token);
        token.or_else(|| self.common_name.clone().map(CallUser::CommonName))
    }

    /// Returns the length of the token in bytes.
    pub(crate) fn token_len(&self) -> usize {
        self.token.as_deref().map_or(0, str::len)
    }
}

/// Receives the result of a unary call. Dropping it cancels the call.
pub struct ResponseReceiver {
    result: oneshot::Receiver<Outcome>,
    failure: Option<BoxFuture<'static, api::Error>>,
}

impl ResponseReceiver {
    /// Creates a receiver and its sender. A dropped sender means that the member has stopped.
    pub fn channel() -> (oneshot::Sender<Outcome>, ResponseReceiver) {
        let (sender, result) = oneshot::channel();
        (sender, ResponseReceiver { result, failure: None })
    }

    /// Makes the call fail if `failure` completes before the result arrives.
    pub fn or_fail(self, failure: impl Future<Output = api::Error> + Send + 'static) -> Self {
        ResponseReceiver { failure: Some(Box::pin(failure)), ..self }
    }
}

impl Future for ResponseReceiver {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        if let Poll::Ready(result) = Pin::new(&mut self.result).poll(cx) {
            return Poll::Ready(result.unwrap_or(Err(api::Error::Stopped)));
        }

        match &mut self.failure {
            Some(failure) => failure.as_mut().poll(cx).map(Err),
            None => Poll::Pending,
        }
    }
}

/// The messages of a finite stream, produced only when the transport polls for them. An error ends
/// the stream.
pub type ChunkStream<T> = BoxStream<'static, Result<T, api::Error>>;

/// The request and response channels of a watch stream. Dropping either one closes the stream in
/// the member.
///
/// Large messages are boxed, because a channel allocates 32 slots at once, and both must fit in the
/// memory that is reserved for an open stream.
pub struct WatchStream {
    /// Bounded channel for watch requests. The transport stops reading from the client while it is
    /// full.
    pub requests: mpsc::Sender<Box<pb::WatchRequest>>,
    /// Watch responses, in order. The channel closes when the member stops.
    pub responses: mpsc::Receiver<WatchOutput>,
    /// Number of responses that the transport has consumed since the member last read this counter.
    pub taken: Arc<AtomicUsize>,
}

impl WatchStream {
    /// Returns a stream that ends with `error`.
    pub fn refused(error: api::Error) -> WatchStream {
        let (outputs, responses) = mpsc::channel(1);
        let _ = outputs.try_send(WatchOutput::Revoked(error));

        let (requests, _) = mpsc::channel(1);
        WatchStream { requests, responses, taken: Arc::default() }
    }
}

/// A message from the member to a watch stream.
#[derive(Debug)]
pub enum WatchOutput {
    Response(Box<pb::WatchResponse>),
    /// A batch that expands to one response for each of its watchers.
    Burst(Burst),
    /// The stream may not read, for example because its credentials were revoked, or because
    /// authentication was enabled and it has none. Nothing follows.
    Revoked(api::Error),
}

/// The operations of the local etcd member that the client-facing services use.
pub trait MemberApi: Send + Sync + 'static {
    /// Submits a unary request, or one request of a LeaseKeepAlive stream.
    fn call(&self, caller: Caller, request: Request) -> ResponseReceiver;
    /// Serves `KV.RangeStream`, which returns a range in chunks.
    fn range_stream(
        &self,
        caller: Caller,
        request: pb::RangeRequest,
    ) -> ChunkStream<pb::RangeStreamResponse>;
    /// Reads the rest of a large `KV.Range` response as the transport sends it.
    fn range_rest(&self, cursor: store::RangeCursor, owner: Owner) -> ChunkStream<Bytes>;

    /// Serves `Maintenance.Snapshot`: the chunks of a database snapshot, followed by its digest.
    /// The responses have a header only to mark the snapshot as unconfirmed.
    fn snapshot(&self, caller: Caller) -> ChunkStream<pb::SnapshotResponse>;
    /// Opens a watch stream for `caller`. `client` names it in the list of lagging watchers.
    fn watch(&self, caller: Caller, client: String, owner: Owner) -> WatchStream;
    /// Resolves the caller's credentials to a principal.
    fn authenticate(&self, caller: Caller) -> BoxFuture<'static, Principal>;
    /// Completes with the reason once `principal` may no longer write `key`.
    fn write_revoked(&self, principal: Principal, key: Bytes) -> BoxFuture<'static, api::Error>;
    /// Returns a channel whose value is `true` while the member knows a leader.
    fn leader_known(&self) -> watch::Receiver<bool>;
    /// Returns a channel whose value is `false` while the member is hidden from ordinary clients.
    fn visibility(&self) -> Option<watch::Receiver<bool>> {
        None
    }
    /// Returns whether the member has just started and may not know the leader yet. Go etcd does
    /// not serve clients during this phase.
    fn is_starting(&self) -> bool;
    /// Returns a channel whose value is `true` while the overall gRPC health status (service `""`)
    /// is `SERVING`.
    fn serving(&self) -> watch::Receiver<bool>;
    /// Returns whether the member is a learner other than a replica. Such a learner rejects most
    /// client requests.
    fn is_learner(&self) -> bool;
    /// Returns whether a stalled audit log blocks requests, or `None` without a log that can.
    fn is_blocked_by_audit(&self) -> Option<bool> {
        None
    }
    /// Returns whether authentication is enabled.
    fn is_auth_enabled(&self) -> bool;
    /// Returns the cluster version and the storage version for `GET /version`.
    fn versions(&self) -> (String, String);
    /// Returns the active alarms in the latest state.
    fn alarms(&self) -> Vec<pb::AlarmMember>;
    /// Performs an internal read as root for health checks. A successful response means that the
    /// member is healthy.
    fn probe(&self, serializable: bool) -> ResponseReceiver;
    /// Returns the current values of the member's gauges for the metrics endpoint.
    fn stats(&self) -> MemberStats;
    /// Returns the source of the Usage service, if the member has one.
    fn usage(&self) -> Option<&dyn UsageApi> {
        None
    }
    /// Returns the source of the Recovery service, if the member has one.
    fn recovery(&self) -> Option<&dyn RecoveryApi> {
        None
    }
}

/// What the Usage service needs from the member.
pub trait UsageApi: Sync {
    /// Returns the recorder that all network threads of the member share.
    fn recorder(&self) -> &Arc<UsageRecorder>;
    /// Returns the registry of the member's connections.
    fn clients(&self) -> &Arc<ClientRegistry>;
    /// Returns the user of a valid auth token.
    fn user(&self, token: &str) -> Option<String>;
    /// Checks that `caller` has the root role, and returns the header for the response.
    fn check_admin(&self, caller: Caller) -> BoxFuture<'_, Result<pb::ResponseHeader, api::Error>>;
    /// Returns the recent traffic, without a header.
    fn activity(&self) -> BoxFuture<'_, Result<oxetcdpb::ActivityResponse, api::Error>>;
    /// Checks that `caller`, or the login in `request`, has the root role, and inspects a member.
    fn inspect(
        &self,
        caller: Caller,
        request: oxetcdpb::InspectRequest,
    ) -> BoxFuture<'_, Result<oxetcdpb::Inspection, api::Error>>;
    /// Returns the limits and their use, without a header.
    fn limits(&self) -> BoxFuture<'_, Result<oxetcdpb::LimitsResponse, api::Error>>;
    /// Returns the stored bytes under a prefix.
    fn prefix_sizes(
        &self,
        request: oxetcdpb::SizeRequest,
    ) -> BoxFuture<'_, Result<oxetcdpb::SizeResponse, api::Error>>;
}

/// What the Recovery service needs from the member.
pub trait RecoveryApi: Sync {
    /// Checks that the user of `login`, or else `caller`, has the root role. Then gives the member
    /// `order` if there is one, and returns its assessment.
    fn recover(
        &self,
        caller: Caller,
        login: Option<oxetcdpb::Login>,
        order: Option<Order>,
    ) -> BoxFuture<'_, Result<oxetcdpb::Assessment, api::Error>>;
}

/// Completes once `visibility` has the `wanted` value. A member that has stopped never has.
pub(crate) async fn until_visibility(visibility: &mut watch::Receiver<bool>, wanted: bool) {
    if visibility.wait_for(|is_visible| *is_visible == wanted).await.is_err() {
        std::future::pending::<()>().await;
    }
}
