//! The table of all gRPC services and methods, with their decoders and handlers. Any other method
//! is rejected as unknown.

use crate::member_api::{Caller, MemberApi};
use crate::messages::reader::MessageReader;
use crate::messages::response_body::{Body, StreamOptions, frame};
use crate::services::Services;
use crate::status::unexpected;
use api::pb::{
    etcdserverpb as pb, grpc_health_v1 as health, oxetcdpb, v3electionpb as elect, v3lockpb as lock,
};
use api::wire::{self, DecodeError};
use bytes::Bytes;
use member::{Request, Response};
use std::pin::Pin;
use tonic::Status;

/// A future that produces the length-prefixed response of a service implemented in this crate.
pub(crate) type ServiceFuture = Pin<Box<dyn Future<Output = Result<Bytes, Status>> + Send>>;

pub(crate) struct Service<M: MemberApi> {
    pub name: &'static str,
    pub methods: &'static [Method<M>],
}

pub(crate) struct Method<M: MemberApi> {
    pub name: &'static str,
    /// Whether the call can stay open indefinitely, so that a shutdown has to cancel it.
    pub is_open_ended: bool,
    /// Whether a learner serves this method.
    pub learner_allowed: bool,
    /// Where the method is authorized. Every method must declare this, so that none is left
    /// unprotected by accident.
    pub access: Access,
    pub kind: Kind<M>,
}

/// Where the authorization check of a method takes place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Authorized by the table in `member::access`, which covers every request type.
    Table,
    /// Each watcher of the stream is authorized for its key range.
    PerWatcher,
    /// Authorized by the internal calls that the method makes with the caller's credentials.
    Delegated,
    /// The handler requires the root role.
    Admin,
    /// Needs no authorization, because the method exposes no user data.
    Open,
}

pub(crate) enum Kind<M: MemberApi> {
    /// A unary method that the member handles.
    Unary(UnaryCodec),
    /// A unary method that a service of this crate handles.
    UnaryService(fn(&Services<M>, Caller, Bytes, bool) -> Result<ServiceFuture, DecodeError>),
    /// A method with one request and a stream of responses.
    ServerStreaming(fn(&Services<M>, Caller, Bytes, StreamOptions) -> Result<Body, DecodeError>),
    /// A method with streams of both requests and responses.
    BidiStreaming(fn(&Services<M>, Caller, MessageReader, StreamOptions) -> Body),
}

/// The request decoder and response encoder of a unary method. The encoder's flag enables gzip.
pub(crate) struct UnaryCodec {
    pub decode: fn(Bytes) -> Result<Request, DecodeError>,
    pub encode: fn(Response, bool) -> Result<Body, Status>,
}

impl<M: MemberApi> Kind<M> {
    pub fn is_stream(&self) -> bool {
        matches!(self, Kind::ServerStreaming(_) | Kind::BidiStreaming(_))
    }
}

impl<M: MemberApi> Method<M> {
    const fn new(name: &'static str, access: Access, kind: Kind<M>) -> Method<M> {
        Method { name, is_open_ended: false, learner_allowed: false, access, kind }
    }

    const fn open_ended(name: &'static str, access: Access, kind: Kind<M>) -> Method<M> {
        Method { name, is_open_ended: true, learner_allowed: false, access, kind }
    }

    /// Allows this method on learners. For Range, the member itself rejects requests that are not
    /// serializable.
    const fn allow_on_learner(self) -> Method<M> {
        let Method { name, is_open_ended, access, kind, .. } = self;
        Method { name, is_open_ended, learner_allowed: true, access, kind }
    }
}

/// Defines a unary method whose `Request` and `Response` variants are `$name`. The method has
/// the same name, unless another is given first.
macro_rules! unary {
    ($name:ident, $request:ident) => {
        unary!(stringify!($name), $name, $request)
    };
    ($method:expr, $name:ident, $request:ident) => {
        Method::new(
            $method,
            Access::Table,
            Kind::Unary(UnaryCodec {
                decode: |bytes| wire::decode::<pb::$request>(bytes).map(Request::$name),
                encode: |response, gzip| match response {
                    Response::$name(response) => Body::encode(&response, gzip),
                    other => Err(unexpected(&other)),
                },
            }),
        )
    };
}

macro_rules! unary_service {
    ($request:ty, $method:ident) => {
        Kind::UnaryService(|services, caller, bytes, gzip| {
            // Decode from a slice to copy the fields, so that a call waiting for a lock does not
            // keep a whole frame alive.
            let request = wire::decode::<$request>(&bytes[..])?;
            let services = services.clone();
            Ok(Box::pin(async move { frame(&services.$method(&caller, request).await?, gzip) }))
        })
    };
}

macro_rules! server_streaming {
    ($request:ty, $method:ident) => {
        Kind::ServerStreaming(|services, caller, bytes, options| {
            wire::decode::<$request>(bytes)
                .map(|request| services.$method(caller, request, options))
        })
    };
}

impl<M: MemberApi> Service<M> {
    /// All gRPC services of the server.
    pub const ALL: &'static [Service<M>] = &[
        Service { name: "etcdserverpb.KV", methods: Service::<M>::KV },
        Service {
            name: "etcdserverpb.Watch",
            methods: &[Method::open_ended(
                "Watch",
                Access::PerWatcher,
                Kind::BidiStreaming(|s, caller, requests, options| {
                    s.watch(caller, requests, options)
                }),
            )],
        },
        Service { name: "etcdserverpb.Lease", methods: Service::<M>::LEASE },
        Service { name: "etcdserverpb.Cluster", methods: Service::<M>::CLUSTER },
        Service { name: "etcdserverpb.Maintenance", methods: Service::<M>::MAINTENANCE },
        Service { name: "etcdserverpb.Auth", methods: Service::<M>::AUTH },
        Service { name: "v3lockpb.Lock", methods: Service::<M>::LOCK },
        Service { name: "v3electionpb.Election", methods: Service::<M>::ELECTION },
        Service { name: "grpc.health.v1.Health", methods: Service::<M>::HEALTH },
        Service { name: "oxetcdpb.Usage", methods: Service::<M>::USAGE },
        Service { name: "oxetcdpb.Recovery", methods: Service::<M>::RECOVERY },
    ];

    const KV: &'static [Method<M>] = &[
        unary!(Range, RangeRequest).allow_on_learner(),
        unary!(Put, PutRequest),
        unary!(Txn, TxnRequest),
        unary!(DeleteRange, DeleteRangeRequest),
        unary!(Compact, CompactionRequest),
        Method::new(
            "RangeStream",
            Access::Table,
            server_streaming!(pb::RangeRequest, range_stream),
        ),
    ];

    const LEASE: &'static [Method<M>] = &[
        unary!(LeaseGrant, LeaseGrantRequest),
        unary!(LeaseRevoke, LeaseRevokeRequest),
        unary!(LeaseTimeToLive, LeaseTimeToLiveRequest),
        unary!(LeaseLeases, LeaseLeasesRequest),
        Method::open_ended(
            "LeaseKeepAlive",
            Access::Table,
            Kind::BidiStreaming(|s, caller, requests, options| {
                s.keep_alive(caller, requests, options)
            }),
        ),
    ];

    const CLUSTER: &'static [Method<M>] = &[
        unary!(MemberAdd, MemberAddRequest),
        unary!(MemberRemove, MemberRemoveRequest),
        unary!(MemberUpdate, MemberUpdateRequest),
        unary!(MemberList, MemberListRequest),
        unary!(MemberPromote, MemberPromoteRequest),
    ];

    const MAINTENANCE: &'static [Method<M>] = &[
        unary!(Alarm, AlarmRequest),
        unary!(Status, StatusRequest).allow_on_learner(),
        unary!(Defragment, DefragmentRequest),
        unary!(Hash, HashRequest),
        unary!("HashKV", HashKv, HashKvRequest),
        unary!(MoveLeader, MoveLeaderRequest),
        unary!(Downgrade, DowngradeRequest),
        Method::new("Snapshot", Access::Table, server_streaming!(pb::SnapshotRequest, snapshot))
            .allow_on_learner(),
    ];

    const AUTH: &'static [Method<M>] = &[
        unary!(AuthStatus, AuthStatusRequest),
        unary!(Authenticate, AuthenticateRequest),
        unary!(AuthEnable, AuthEnableRequest),
        unary!(AuthDisable, AuthDisableRequest),
        unary!(UserAdd, AuthUserAddRequest),
        unary!(UserGet, AuthUserGetRequest),
        unary!(UserList, AuthUserListRequest),
        unary!(UserDelete, AuthUserDeleteRequest),
        unary!(UserChangePassword, AuthUserChangePasswordRequest),
        unary!(UserGrantRole, AuthUserGrantRoleRequest),
        unary!(UserRevokeRole, AuthUserRevokeRoleRequest),
        unary!(RoleAdd, AuthRoleAddRequest),
        unary!(RoleGet, AuthRoleGetRequest),
        unary!(RoleList, AuthRoleListRequest),
        unary!(RoleDelete, AuthRoleDeleteRequest),
        unary!(RoleGrantPermission, AuthRoleGrantPermissionRequest),
        unary!(RoleRevokePermission, AuthRoleRevokePermissionRequest),
    ];

    const LOCK: &'static [Method<M>] = &[
        Method::open_ended("Lock", Access::Delegated, unary_service!(lock::LockRequest, lock)),
        Method::new("Unlock", Access::Delegated, unary_service!(lock::UnlockRequest, unlock)),
    ];

    const ELECTION: &'static [Method<M>] = &[
        Method::open_ended(
            "Campaign",
            Access::Delegated,
            unary_service!(elect::CampaignRequest, campaign),
        ),
        Method::new(
            "Proclaim",
            Access::Delegated,
            unary_service!(elect::ProclaimRequest, proclaim),
        ),
        Method::new("Leader", Access::Delegated, unary_service!(elect::LeaderRequest, leader)),
        Method::open_ended(
            "Observe",
            Access::Delegated,
            server_streaming!(elect::LeaderRequest, observe),
        ),
        Method::new("Resign", Access::Delegated, unary_service!(elect::ResignRequest, resign)),
    ];

    const USAGE: &'static [Method<M>] = &[
        Method::new("Activity", Access::Admin, unary_service!(oxetcdpb::ActivityRequest, activity))
            .allow_on_learner(),
        Method::new("Size", Access::Admin, unary_service!(oxetcdpb::SizeRequest, size))
            .allow_on_learner(),
        Method::new("Limits", Access::Admin, unary_service!(oxetcdpb::LimitsRequest, limits))
            .allow_on_learner(),
        Method::new("Inspect", Access::Admin, unary_service!(oxetcdpb::InspectRequest, inspect))
            .allow_on_learner(),
    ];

    const RECOVERY: &'static [Method<M>] = &[
        Method::new("Assess", Access::Admin, unary_service!(oxetcdpb::AssessRequest, assess))
            .allow_on_learner(),
        Method::new("Recover", Access::Admin, unary_service!(oxetcdpb::RecoverRequest, recover))
            .allow_on_learner(),
    ];

    const HEALTH: &'static [Method<M>] = &[
        Method::new("Check", Access::Open, unary_service!(health::HealthCheckRequest, check)),
        Method::new("List", Access::Open, unary_service!(health::HealthListRequest, list)),
        Method::open_ended(
            "Watch",
            Access::Open,
            server_streaming!(health::HealthCheckRequest, watch_health),
        ),
    ];
}

/// Looks up the gRPC method for the path `/service/method`, and also returns its index among the
/// methods of all services.
pub(crate) fn find<M: MemberApi>(path: &str) -> Result<(usize, &'static Method<M>), Status> {
    let name = path.strip_prefix('/').unwrap_or(path).rsplit_once('/');
    let Some((service, method)) = name else {
        return Err(Status::unimplemented(format!("malformed method name: {path:?}")));
    };

    let services = Service::<M>::ALL;
    let Some(service_index) = services.iter().position(|known| known.name == service) else {
        return Err(Status::unimplemented(format!("unknown service {service}")));
    };
    let known = &services[service_index];

    let unknown =
        || Status::unimplemented(format!("unknown method {method} for service {service}"));
    let position =
        known.methods.iter().position(|known| known.name == method).ok_or_else(unknown)?;

    let methods_before: usize = services[..service_index].iter().map(|s| s.methods.len()).sum();
    Ok((methods_before + position, &known.methods[position]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_table_matches_method_table() {
        use crate::call::tests::FakeMember;
        let names: Vec<_> = crate::decoders::methods::<FakeMember>();
        assert_eq!(metrics::methods().iter().map(|m| m.path()).collect::<Vec<_>>(), names);

        for (index, name) in names.iter().enumerate() {
            let (found, method) = find::<FakeMember>(name).unwrap();
            assert_eq!(found, index);
            let kind = match method.kind {
                Kind::Unary(_) | Kind::UnaryService(_) => "unary",
                Kind::ServerStreaming(_) => "server_stream",
                Kind::BidiStreaming(_) => "bidi_stream",
            };
            assert_eq!(metrics::methods()[index].kind, kind, "{name}");
        }
    }
}
