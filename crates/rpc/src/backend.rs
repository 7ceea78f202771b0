//! What the doors need of the member behind them. The driver (crate `etcd`) implements it; tests have their own.

use crate::metrics::Figures;
use crate::spans::Span;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use server::{Request, Response, Who};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use store::watch::Burst;
use tokio::sync::{mpsc, oneshot, watch};

/// Who calls, as far as the transport knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// Metadata `token`, else `authorization`, without a leading `Bearer `. It is shared because it can be
    /// megabytes long and accompanies every message of a stream.
    pub token: Option<Arc<str>>,
    /// The common name of the certificate that the client showed, verified, where certificates stand for users
    /// (`--client-cert-auth`). Not of calls that come through the gateway: those show the gateway's own.
    pub common_name: Option<String>,
    /// Takes the place of the credentials in the internal calls of a long wait, which may outlast a token. Never set from a
    /// client's request.
    pub principal: Option<Who>,
    /// The span of the call, if it is sampled for distributed tracing.
    pub span: Option<Arc<dyn Span>>,
}

impl Caller {
    /// Returns a caller that has already been authenticated as `who`.
    pub(crate) fn authenticated(who: Who) -> Caller {
        Caller { principal: Some(who), ..Caller::default() }
    }
}

impl Caller {
    /// Returns the length of the token in bytes.
    pub(crate) fn token_len(&self) -> usize {
        self.token.as_deref().map_or(0, str::len)
    }
}

/// The answer of a unary call; a dropped sender means that the member stopped.
pub type Answer = oneshot::Receiver<Result<Response, api::Error>>;

/// The messages of a finite stream, produced only when the transport polls for them. An error ends the stream.
pub type Pieces<T> = BoxStream<'static, Result<T, api::Error>>;

/// A watch stream: requests in, responses out. Dropping either end closes the stream at the member.
pub struct WatchStream {
    /// Bounded: the transport stops reading from the client while it is full.
    pub requests: mpsc::Sender<pb::WatchRequest>,
    /// In order; ends when the member stops.
    pub responses: mpsc::Receiver<Told>,
    /// How many responses the transport has taken since the member looked last.
    pub taken: Arc<AtomicUsize>,
}

/// What a watch stream is told.
#[derive(Debug)]
pub enum Told {
    Response(pb::WatchResponse),
    /// As many as it has watchers.
    Burst(Burst),
    /// The stream's credentials were revoked, or authentication was enabled and it has none. Nothing follows.
    Revoked(api::Error),
}

/// The member, as seen by the services.
pub trait Member: Send + Sync + 'static {
    /// Unary calls, and each message of a keepalive stream.
    fn call(&self, caller: Caller, request: Request) -> Answer;
    /// KV.RangeStream: chunks.
    fn range_stream(
        &self,
        caller: Caller,
        request: pb::RangeRequest,
        owner: crate::Owner,
    ) -> Pieces<pb::RangeStreamResponse>;
    /// Maintenance.Snapshot: image chunks, then the digest; headers absent.
    fn snapshot(&self, caller: Caller) -> Pieces<pb::SnapshotResponse>;
    fn watch(&self, caller: Caller) -> WatchStream;
    /// Resolves the caller's credentials to a principal.
    fn authenticate(&self, caller: Caller) -> BoxFuture<'static, Who>;
    /// Completes with the reason once `who` may no longer write `key`.
    fn write_revoked(&self, who: Who, key: Bytes) -> BoxFuture<'static, api::Error>;
    /// `true` while a leader is known; changes are seen by waiting on it.
    fn leader_known(&self) -> watch::Receiver<bool>;
    /// Whether the member started a moment ago and may not have heard of its leader yet. One of Go's serves nobody then.
    fn is_coming_up(&self) -> bool;
    /// Health of service "": SERVING or not.
    fn serving(&self) -> watch::Receiver<bool>;
    /// Whether the member is a learner: it serves little (semantics.md 11.9).
    fn is_learner(&self) -> bool;
    /// Whether users have to say who they are.
    fn is_auth_enabled(&self) -> bool;
    /// Cluster version and storage version, as `GET /version` shows them.
    fn versions(&self) -> (String, String);
    /// Alarms that are raised, in the newest state.
    fn alarms(&self) -> Vec<pb::AlarmMember>;
    /// A read of the member's own, as root: that it is answered says that the member is well.
    fn probe(&self, serializable: bool) -> Answer;
    /// Levels for metrics, as of now.
    fn figures(&self) -> Figures;
    /// Cluster id, member id: for headers that the transport itself has to fill.
    fn identity(&self) -> (u64, u64);
}
