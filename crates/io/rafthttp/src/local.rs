//! The interface through which the peer transport accesses the local member, and its data types.

use api::raft::{Message, SnapshotMetadata};
use api::{ClusterId, LeaseId, MemberId, Revision};
use bytes::Bytes;
use std::io;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Receives an asynchronous result from the member. A dropped sender means that the member stopped.
pub type ReplyReceiver<T> = oneshot::Receiver<T>;

/// The IDs and URLs that identify the local member to its peers. They are fixed for the lifetime of
/// the transport.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    pub member: MemberId,
    pub cluster: ClusterId,
    /// The advertised peer URLs. Peers that do not know this member yet send their replies there.
    pub urls: Vec<String>,
}

/// An entry of the `/members` response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberInfo {
    pub id: MemberId,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
    /// The member's name, which is empty until the member has started.
    pub name: String,
    pub client_urls: Vec<String>,
}

/// The hash of the keyspace up to a revision (`/members/hashkv`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HashKv {
    /// The member's current revision.
    pub revision: Revision,
    pub hash: u32,
    /// Revision of the last compaction, or -1 if there has been none.
    pub compact_revision: Revision,
    pub hash_revision: Revision,
}

/// The state of a lease according to the primary lessor, which runs on the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseInfo {
    /// Remaining TTL in seconds.
    pub ttl: i64,
    /// TTL in seconds with which the lease was granted.
    pub granted_ttl: i64,
    /// The keys attached to the lease, if they were requested.
    pub keys: Vec<Bytes>,
}

/// The error of a lease request that another member forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardedLeaseError {
    NotFound,
    /// This member is not the leader.
    NotPrimary,
    /// This member lost leadership while handling the request.
    Demoted,
    /// The committed entries were not applied within one second.
    NotCaughtUp,
    Other(String),
}

/// The operations of the local member that the peer transport uses.
///
/// Methods are called on any peer thread or from a [`Transport`](super::Transport) method, and
/// **must not block**: they enqueue work or read published state. The exception is
/// [`DbSnapshotSink`], which is used on a blocking thread.
pub trait LocalMember: Send + Sync + 'static {
    /// Returns the member's identity. Called once at startup.
    fn identity(&self) -> PeerIdentity;

    /// Delivers a message received on a stream. Returns `false` if it was dropped because the queue
    /// is full, in which case raft retransmits.
    fn receive(&self, message: Message) -> bool;

    /// Returns whether the member has memory for another append. Its stream waits briefly if not.
    fn has_room_for_append(&self) -> bool {
        true
    }

    /// Follows the calls of [`LocalMember::receive`] for messages that arrived together, so that
    /// the member can handle them in one step.
    fn flush_received(&self) {}

    /// Delivers a message received by POST, whose sender waits until raft has accepted it. An error
    /// is logged and, for a raft snapshot, also returned to the sender.
    fn process(&self, message: Message) -> ReplyReceiver<Result<(), String>>;

    /// Reports that a message to member `id` could not be delivered.
    fn report_unreachable(&self, id: MemberId);

    /// Reports that all streams to and from member `id` have closed, and that a dial has failed, as
    /// happens when its process exits. It is not repeated until another stream has been open.
    fn report_disconnected(&self, _id: MemberId) {}

    /// Reports whether a raft snapshot was delivered to member `id`.
    fn report_snapshot(&self, id: MemberId, arrived: bool);

    /// Returns whether member `id` has been removed from the cluster. This is called for every
    /// message, so it must be fast.
    ///
    /// It must never return `true` for an ID that is merely unknown, because the resulting response
    /// makes that member shut down.
    fn is_removed(&self, id: MemberId) -> bool;

    /// Returns whether an operator has recovered this member from `cluster` as a new cluster. Go
    /// etcd members of the old one are then told that they were removed.
    fn is_recovered_from(&self, _cluster: ClusterId) -> bool {
        false
    }

    /// Called once when a peer reports that this member was permanently removed from the cluster.
    /// The member must stop.
    fn on_removed(&self);

    /// Returns all cluster members, sorted by ID.
    fn members(&self) -> Vec<MemberInfo>;

    /// Returns the cluster version and the storage version for `/version`.
    fn versions(&self) -> (String, String);

    /// Promotes a learner to a voter and returns the member list. `token` is the client's auth
    /// token for the permission check.
    fn promote(
        &self,
        id: MemberId,
        token: Option<String>,
    ) -> ReplyReceiver<Result<Vec<MemberInfo>, api::Error>>;

    /// Computes the KV hash at `revision`, where 0 means the current revision.
    fn hash_kv(&self, revision: Revision) -> ReplyReceiver<Result<HashKv, api::Error>>;

    /// Returns the body of the member's status response. By default it has none, like Go etcd.
    fn status(&self) -> Option<Bytes> {
        None
    }

    /// Opens a database snapshot for a damaged peer that has sent this request body. An error is
    /// sent to that peer. By default the request fails.
    fn database(
        &self,
        _request: Bytes,
    ) -> ReplyReceiver<Result<Arc<dyn DbSnapshotSource>, api::Error>> {
        oneshot::channel().1
    }

    /// Returns the body of the member's inspection response. An error is sent to the requesting
    /// peer. By default the request fails.
    fn inspection(&self) -> ReplyReceiver<Result<Bytes, api::Error>> {
        oneshot::channel().1
    }

    /// Returns the secret under which the member's backup names its states. By default it is empty.
    fn backup_secret(&self) -> Bytes {
        Bytes::new()
    }

    /// Waits until the committed entries are applied, then renews a lease and returns its TTL in
    /// seconds.
    fn renew_lease(&self, id: LeaseId) -> ReplyReceiver<Result<i64, ForwardedLeaseError>>;

    /// Waits until the committed entries are applied, then returns a lease's TTL and optionally its
    /// keys.
    fn lease_time_to_live(
        &self,
        id: LeaseId,
        keys: bool,
    ) -> ReplyReceiver<Result<LeaseInfo, ForwardedLeaseError>>;

    /// Returns whether a downgrade is in progress, after a linearizable read. An error message is
    /// sent to the requesting peer.
    fn downgrade_enabled(&self) -> ReplyReceiver<Result<bool, String>>;

    /// Opens a sink for the database snapshot that accompanies a MsgSnap. Called on a thread that
    /// may block.
    ///
    /// # Errors
    /// Fails if the database snapshot cannot be stored. The error is returned to the sender.
    fn receive_db_snapshot(&self, message: &Message) -> io::Result<Box<dyn DbSnapshotSink>>;
}

/// Stores an incoming database snapshot in a temporary file. Used on a thread that may block.
pub trait DbSnapshotSink: Send {
    /// Appends `bytes` to the database snapshot.
    ///
    /// # Errors
    /// An error aborts the transfer and is returned to the sender.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes the complete database snapshot durable under its final name. Raft receives the MsgSnap
    /// only afterwards, with any changes that this makes to its `metadata`.
    ///
    /// # Errors
    /// An error is returned to the sender, and raft does not receive the message.
    fn finish(self: Box<Self>, metadata: &mut SnapshotMetadata) -> io::Result<()>;

    /// Discards an incomplete database snapshot.
    fn abandon(self: Box<Self>);
}

/// A database snapshot to send to a peer. When the transfer succeeds or fails, it is dropped on a
/// thread that may block.
#[expect(clippy::len_without_is_empty, reason = "a database snapshot is never empty")]
pub trait DbSnapshotSource: Send + Sync + 'static {
    /// Returns the size in bytes, which must not change.
    fn len(&self) -> u64;

    /// Fills `buffer` with the bytes at `offset`. The range lies within [`len`](Self::len). Called
    /// on a thread that may block.
    ///
    /// # Errors
    /// An error aborts the transfer, which is reported as failed.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
}
