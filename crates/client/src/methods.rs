//! The table of unary RPCs, and calls that take protobuf messages.
//!
//! Only reads are marked repeatable, that is, safe to resend when an attempt's outcome is unknown.
//! clientv3 (`client/v3/retry.go`) also resends some writes, but a repeated lease grant, for
//! example, leaks a lease.

use crate::call::{Call, Method, Stream};
use crate::client::Client;
use crate::codec::decode;
use crate::error::Error;
use crate::namespace::Namespace;
use api::pb::etcdserverpb as pb;
use api::wire::Message;
use bytes::Bytes;
use std::sync::Arc;

/// The request message of a unary RPC. See [`Client::send`].
pub trait Rpc: Message + Clone {
    /// The response message.
    type Response: Message;

    #[doc(hidden)]
    fn method(&self) -> Method;

    /// Returns whether the request's duration depends on the size of the database, so that it has
    /// no default timeout.
    #[doc(hidden)]
    fn is_long(&self) -> bool {
        false
    }

    #[doc(hidden)]
    fn add_prefix(&mut self, _: &Namespace) -> Result<(), Error> {
        Ok(())
    }

    #[doc(hidden)]
    fn strip_prefix(_: &Namespace, _: &mut Self::Response) {}
}

/// Implements [`Rpc`] from a path, whether the call is repeatable, whether it is long, and the
/// methods of [`Namespace`] that handle its keys.
macro_rules! rpcs {
    ($package:ident: $(
        $request:ident -> $response:ident = $path:literal, $repeatable:literal
        $(, long $long:expr)? $(, add $add:ident)? $(, strip $strip:ident)?;
    )+) => {$(
        impl Rpc for api::pb::$package::$request {
            type Response = api::pb::$package::$response;

            fn method(&self) -> Method {
                Method { path: concat!("/", stringify!($package), ".", $path), repeatable: $repeatable }
            }

            $(fn is_long(&self) -> bool {
                let is_long: fn(&Self) -> bool = $long;
                is_long(self)
            })?

            $(fn add_prefix(&mut self, namespace: &Namespace) -> Result<(), Error> {
                namespace.$add(self)
            })?

            $(fn strip_prefix(namespace: &Namespace, response: &mut Self::Response) {
                namespace.$strip(response);
            })?
        }
    )+};
}

rpcs! { etcdserverpb:
    RangeRequest -> RangeResponse = "KV/Range", true, add prefix_range, strip unprefix_range;
    PutRequest -> PutResponse = "KV/Put", false, add prefix_put, strip unprefix_put;
    DeleteRangeRequest -> DeleteRangeResponse = "KV/DeleteRange", false,
        add prefix_delete_range, strip unprefix_delete_range;
    TxnRequest -> TxnResponse = "KV/Txn", false, add prefix_txn, strip unprefix_txn;
    LeaseTimeToLiveRequest -> LeaseTimeToLiveResponse = "Lease/LeaseTimeToLive", true,
        strip unprefix_lease_keys;
    CompactionRequest -> CompactionResponse = "KV/Compact", false, long |c| c.physical;
    LeaseGrantRequest -> LeaseGrantResponse = "Lease/LeaseGrant", false;
    LeaseRevokeRequest -> LeaseRevokeResponse = "Lease/LeaseRevoke", false;
    LeaseLeasesRequest -> LeaseLeasesResponse = "Lease/LeaseLeases", true;
    MemberListRequest -> MemberListResponse = "Cluster/MemberList", true;
    MemberAddRequest -> MemberAddResponse = "Cluster/MemberAdd", false;
    MemberRemoveRequest -> MemberRemoveResponse = "Cluster/MemberRemove", false;
    MemberUpdateRequest -> MemberUpdateResponse = "Cluster/MemberUpdate", false;
    MemberPromoteRequest -> MemberPromoteResponse = "Cluster/MemberPromote", false;
    StatusRequest -> StatusResponse = "Maintenance/Status", true;
    DefragmentRequest -> DefragmentResponse = "Maintenance/Defragment", false, long |_| true;
    HashKvRequest -> HashKvResponse = "Maintenance/HashKV", true, long |_| true;
    MoveLeaderRequest -> MoveLeaderResponse = "Maintenance/MoveLeader", false;
    DowngradeRequest -> DowngradeResponse = "Maintenance/Downgrade", false;
    AuthEnableRequest -> AuthEnableResponse = "Auth/AuthEnable", false;
    AuthDisableRequest -> AuthDisableResponse = "Auth/AuthDisable", false;
    AuthStatusRequest -> AuthStatusResponse = "Auth/AuthStatus", false;
    AuthUserAddRequest -> AuthUserAddResponse = "Auth/UserAdd", false;
    AuthUserGetRequest -> AuthUserGetResponse = "Auth/UserGet", true;
    AuthUserListRequest -> AuthUserListResponse = "Auth/UserList", true;
    AuthUserDeleteRequest -> AuthUserDeleteResponse = "Auth/UserDelete", false;
    AuthUserChangePasswordRequest -> AuthUserChangePasswordResponse = "Auth/UserChangePassword", false;
    AuthUserGrantRoleRequest -> AuthUserGrantRoleResponse = "Auth/UserGrantRole", false;
    AuthUserRevokeRoleRequest -> AuthUserRevokeRoleResponse = "Auth/UserRevokeRole", false;
    AuthRoleAddRequest -> AuthRoleAddResponse = "Auth/RoleAdd", false;
    AuthRoleGetRequest -> AuthRoleGetResponse = "Auth/RoleGet", true;
    AuthRoleListRequest -> AuthRoleListResponse = "Auth/RoleList", true;
    AuthRoleDeleteRequest -> AuthRoleDeleteResponse = "Auth/RoleDelete", false;
    AuthRoleGrantPermissionRequest -> AuthRoleGrantPermissionResponse = "Auth/RoleGrantPermission", false;
    AuthRoleRevokePermissionRequest -> AuthRoleRevokePermissionResponse = "Auth/RoleRevokePermission", false;
}

rpcs! { oxetcdpb:
    ActivityRequest -> ActivityResponse = "Usage/Activity", true;
    SizeRequest -> SizeResponse = "Usage/Size", true, long |_| true;
    LimitsRequest -> LimitsResponse = "Usage/Limits", true;
    InspectRequest -> Inspection = "Usage/Inspect", true;
    AssessRequest -> Assessment = "Recovery/Assess", true, long |_| true;
    RecoverRequest -> Assessment = "Recovery/Recover", false, long |_| true;
}

impl Rpc for pb::AlarmRequest {
    type Response = pb::AlarmResponse;

    fn method(&self) -> Method {
        let repeatable = self.action() == pb::alarm_request::AlarmAction::Get;
        Method { path: "/etcdserverpb.Maintenance/Alarm", repeatable }
    }
}

impl Client {
    /// Sends a protobuf request, for options and RPCs that have no method of their own.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// use oxetcd_client::pb::oxetcdpb::SizeRequest;
    ///
    /// client.put("app/color", "blue").await?;
    /// let sizes = client.send(SizeRequest { prefix: "app/".into(), depth: 1 }).await?;
    /// assert_eq!(sizes.children[0].name, "app/color");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    ///
    /// # Cancel safety
    /// If this method is dropped, the request may or may not be applied.
    pub async fn send<Q: Rpc>(&self, request: Q) -> Result<Q::Response, Error> {
        self.send_as(&mut Call::new(request.method()), request).await
    }

    /// Sends an idempotent request, which may be resent after a failure.
    pub(crate) async fn send_repeatable<Q: Rpc>(&self, request: Q) -> Result<Q::Response, Error> {
        let method = Method { repeatable: true, ..request.method() };
        self.send_as(&mut Call::new(method), request).await
    }

    pub(crate) async fn send_as<Q: Rpc>(
        &self,
        call: &mut Call,
        mut request: Q,
    ) -> Result<Q::Response, Error> {
        if let Some(namespace) = &self.namespace {
            request.add_prefix(namespace)?;
        }

        let mut response = decode(self.exchange(call, request).await?)?;

        if let Some(namespace) = &self.namespace {
            Q::strip_prefix(namespace, &mut response);
        }
        Ok(response)
    }

    /// Like [`Client::send`], but ignores the client's namespace and returns the encoded response.
    #[doc(hidden)]
    pub async fn send_raw(&self, request: impl Rpc) -> Result<Bytes, Error> {
        self.exchange(&mut Call::new(request.method()), request).await
    }

    async fn exchange(&self, call: &mut Call, request: impl Rpc) -> Result<Bytes, Error> {
        let client = if request.is_long() { self.clone() } else { self.for_one_request() };
        client.call_unary(call, Arc::new(request)).await
    }

    /// Reads a key range, which the server returns as a stream of partial range responses.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// client.put("a", "1").await?;
    /// let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
    /// let mut parts = client.range_stream(get).await?;
    /// while let Some(part) = parts.next().await? {
    ///     assert_eq!(part.range_response.unwrap().kvs.len(), 1);
    /// }
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    pub async fn range_stream(
        &self,
        mut request: pb::RangeRequest,
    ) -> Result<Stream<pb::RangeStreamResponse>, Error> {
        if let Some(namespace) = &self.namespace {
            namespace.prefix_range(&mut request)?;
        }

        let method = Method { path: "/etcdserverpb.KV/RangeStream", repeatable: true };
        let chunks = self.server_stream(method, request).await?;
        Ok(chunks.with_namespace(&self.namespace, Namespace::unprefix_range_stream))
    }

    /// Streams a snapshot of the member's database in chunks, followed by its SHA-256 checksum.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let mut chunks = client.snapshot().await?;
    /// let mut bytes = 0;
    /// while let Some(chunk) = chunks.next().await? {
    ///     bytes += chunk.blob.len();
    /// }
    /// assert_eq!(bytes % 512, 32);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    pub async fn snapshot(&self) -> Result<Stream<pb::SnapshotResponse>, Error> {
        let method = Method { path: "/etcdserverpb.Maintenance/Snapshot", repeatable: true };
        self.server_stream(method, pb::SnapshotRequest {}).await
    }
}
