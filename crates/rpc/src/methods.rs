//! The table of all gRPC services and methods, with their decoders and handlers. Any other method is rejected as unknown.

use crate::answers::{Body, Terms, frame};
use crate::backend::{Caller, Member};
use crate::messages::Messages;
use crate::services::{Services, unexpected};
use api::pb::{etcdserverpb as pb, grpc_health_v1 as health, v3electionpb as elect, v3lockpb as lock};
use api::wire::{self, DecodeError};
use bytes::Bytes;
use server::{Request, Response};
use std::pin::Pin;
use tonic::Status;

/// A future that produces the length-prefixed response of a service implemented in this crate.
pub(crate) type Work = Pin<Box<dyn Future<Output = Result<Bytes, Status>> + Send>>;

pub(crate) struct Service<M: Member> {
    pub name: &'static str,
    pub methods: &'static [Method<M>],
}

pub(crate) struct Method<M: Member> {
    pub name: &'static str,
    /// Whether the call can stay open indefinitely, so that a shutdown has to cancel it.
    pub endless: bool,
    /// Whether a learner serves this method.
    pub learner: bool,
    /// Where the method is authorized. Every method must declare this, so that none is left unprotected by accident.
    pub access: Access,
    pub kind: Kind<M>,
}

/// Where the authorization check of a method takes place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Authorized by the table in `server::access`, which covers every request type.
    Table,
    /// Each watcher of the stream is authorized for its key range.
    Watches,
    /// Authorized by the internal calls that the method makes with the caller's credentials.
    Calls,
    /// Needs no authorization, because the method exposes no user data.
    Open,
}

pub(crate) enum Kind<M: Member> {
    /// A unary method that the member handles.
    Asked(Asked),
    /// A unary method that a service of this crate handles.
    Served(fn(&Services<M>, Caller, Bytes, bool) -> Result<Work, DecodeError>),
    /// A method with one request and a stream of responses.
    Many(fn(&Services<M>, Caller, Bytes, Terms) -> Result<Body, DecodeError>),
    /// A method with streams of both requests and responses.
    Both(fn(&Services<M>, Caller, Messages, Terms) -> Body),
}

/// The request decoder and response encoder of a unary method. The encoder's flag enables gzip.
pub(crate) struct Asked {
    pub decode: fn(Bytes) -> Result<Request, DecodeError>,
    pub encode: fn(Response, bool) -> Result<Body, Status>,
}

impl<M: Member> Kind<M> {
    pub fn is_stream(&self) -> bool {
        matches!(self, Kind::Many(_) | Kind::Both(_))
    }
}

impl<M: Member> Method<M> {
    const fn new(name: &'static str, access: Access, kind: Kind<M>) -> Method<M> {
        Method { name, endless: false, learner: false, access, kind }
    }

    const fn endless(name: &'static str, access: Access, kind: Kind<M>) -> Method<M> {
        Method { name, endless: true, learner: false, access, kind }
    }

    /// Allows this method on learners. For Range, the member itself rejects requests that are not serializable.
    const fn everywhere(self) -> Method<M> {
        let Method { name, endless, access, kind, .. } = self;
        Method { name, endless, learner: true, access, kind }
    }
}

/// Defines a unary method whose `Request` and `Response` variants have the same name as the method.
macro_rules! asked {
    ($name:ident, $request:ident) => {
        Method::new(
            stringify!($name),
            Access::Table,
            Kind::Asked(Asked {
                decode: |bytes| wire::decode::<pb::$request>(bytes).map(Request::$name),
                encode: |response, gzip| match response {
                    Response::$name(response) => Body::of(&response, gzip),
                    other => Err(unexpected(&other)),
                },
            }),
        )
    };
}

macro_rules! served {
    ($request:ty, $method:ident) => {
        Kind::Served(|services, caller, bytes, gzip| {
            // Decode from a slice to copy the fields, so that a call waiting for a lock does not keep a whole frame alive.
            let request = wire::decode::<$request>(&bytes[..])?;
            let services = services.clone();
            Ok(Box::pin(async move { frame(&services.$method(&caller, request).await?, gzip) }))
        })
    };
}

macro_rules! many {
    ($request:ty, $method:ident) => {
        Kind::Many(|services, caller, bytes, terms| {
            wire::decode::<$request>(bytes).map(|request| services.$method(caller, request, terms))
        })
    };
}

impl<M: Member> Service<M> {
    /// All gRPC services of the server.
    pub const ALL: &'static [Service<M>] = &[
        Service { name: "etcdserverpb.KV", methods: Service::<M>::KV },
        Service {
            name: "etcdserverpb.Watch",
            methods: &[Method::endless(
                "Watch",
                Access::Watches,
                Kind::Both(|s, caller, requests, terms| s.watch(caller, requests, terms)),
            )],
        },
        Service { name: "etcdserverpb.Lease", methods: Service::<M>::LEASE },
        Service { name: "etcdserverpb.Cluster", methods: Service::<M>::CLUSTER },
        Service { name: "etcdserverpb.Maintenance", methods: Service::<M>::MAINTENANCE },
        Service { name: "etcdserverpb.Auth", methods: Service::<M>::AUTH },
        Service { name: "v3lockpb.Lock", methods: Service::<M>::LOCK },
        Service { name: "v3electionpb.Election", methods: Service::<M>::ELECTION },
        Service { name: "grpc.health.v1.Health", methods: Service::<M>::HEALTH },
    ];

    const KV: &'static [Method<M>] = &[
        Method::new(
            "Range",
            Access::Table,
            Kind::Asked(Asked {
                decode: |bytes| wire::decode(bytes).map(Request::Range),
                encode: |response, gzip| match response {
                    Response::Range(response) => Body::of(&response, gzip),
                    Response::LargeRange(encoded) => Body::of_encoded(encoded, gzip),
                    other => Err(unexpected(&other)),
                },
            }),
        )
        .everywhere(),
        asked!(Put, PutRequest),
        asked!(Txn, TxnRequest),
        asked!(DeleteRange, DeleteRangeRequest),
        asked!(Compact, CompactionRequest),
        Method::new("RangeStream", Access::Table, many!(pb::RangeRequest, range_stream)),
    ];

    const LEASE: &'static [Method<M>] = &[
        asked!(LeaseGrant, LeaseGrantRequest),
        asked!(LeaseRevoke, LeaseRevokeRequest),
        asked!(LeaseTimeToLive, LeaseTimeToLiveRequest),
        asked!(LeaseLeases, LeaseLeasesRequest),
        Method::endless(
            "LeaseKeepAlive",
            Access::Table,
            Kind::Both(|s, caller, requests, terms| s.keep_alive(caller, requests, terms)),
        ),
    ];

    const CLUSTER: &'static [Method<M>] = &[
        asked!(MemberAdd, MemberAddRequest),
        asked!(MemberRemove, MemberRemoveRequest),
        asked!(MemberUpdate, MemberUpdateRequest),
        asked!(MemberList, MemberListRequest),
        asked!(MemberPromote, MemberPromoteRequest),
    ];

    const MAINTENANCE: &'static [Method<M>] = &[
        asked!(Alarm, AlarmRequest),
        asked!(Status, StatusRequest).everywhere(),
        asked!(Defragment, DefragmentRequest),
        asked!(Hash, HashRequest),
        Method::new(
            "HashKV",
            Access::Table,
            Kind::Asked(Asked {
                decode: |bytes| wire::decode(bytes).map(Request::HashKv),
                encode: |response, gzip| match response {
                    Response::HashKv(response) => Body::of(&response, gzip),
                    other => Err(unexpected(&other)),
                },
            }),
        ),
        asked!(MoveLeader, MoveLeaderRequest),
        asked!(Downgrade, DowngradeRequest),
        Method::new("Snapshot", Access::Table, many!(pb::SnapshotRequest, snapshot)).everywhere(),
    ];

    const AUTH: &'static [Method<M>] = &[
        asked!(AuthStatus, AuthStatusRequest),
        asked!(Authenticate, AuthenticateRequest),
        asked!(AuthEnable, AuthEnableRequest),
        asked!(AuthDisable, AuthDisableRequest),
        asked!(UserAdd, AuthUserAddRequest),
        asked!(UserGet, AuthUserGetRequest),
        asked!(UserList, AuthUserListRequest),
        asked!(UserDelete, AuthUserDeleteRequest),
        asked!(UserChangePassword, AuthUserChangePasswordRequest),
        asked!(UserGrantRole, AuthUserGrantRoleRequest),
        asked!(UserRevokeRole, AuthUserRevokeRoleRequest),
        asked!(RoleAdd, AuthRoleAddRequest),
        asked!(RoleGet, AuthRoleGetRequest),
        asked!(RoleList, AuthRoleListRequest),
        asked!(RoleDelete, AuthRoleDeleteRequest),
        asked!(RoleGrantPermission, AuthRoleGrantPermissionRequest),
        asked!(RoleRevokePermission, AuthRoleRevokePermissionRequest),
    ];

    const LOCK: &'static [Method<M>] = &[
        Method::endless("Lock", Access::Calls, served!(lock::LockRequest, lock)),
        Method::new("Unlock", Access::Calls, served!(lock::UnlockRequest, unlock)),
    ];

    const ELECTION: &'static [Method<M>] = &[
        Method::endless("Campaign", Access::Calls, served!(elect::CampaignRequest, campaign)),
        Method::new("Proclaim", Access::Calls, served!(elect::ProclaimRequest, proclaim)),
        Method::new("Leader", Access::Calls, served!(elect::LeaderRequest, leader)),
        Method::endless("Observe", Access::Calls, many!(elect::LeaderRequest, observe)),
        Method::new("Resign", Access::Calls, served!(elect::ResignRequest, resign)),
    ];

    const HEALTH: &'static [Method<M>] = &[
        Method::new("Check", Access::Open, served!(health::HealthCheckRequest, check)),
        Method::new("List", Access::Open, served!(health::HealthListRequest, list)),
        Method::endless("Watch", Access::Open, many!(health::HealthCheckRequest, watch_health)),
    ];
}
