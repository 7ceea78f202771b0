//! The table of unary RPCs, and calls that take protobuf messages.
//!
//! Only reads are marked repeatable, that is, safe to resend when an attempt's outcome is unknown.
//! clientv3 (`client/v3/retry.go`) also resends some writes, but a repeated lease grant, for
//! example, leaks a lease.

use crate::call::{Client, Method, Stream};
use crate::error::Error;
use crate::namespace::Namespace;
use api::pb::etcdserverpb as pb;
use api::wire::Message;

/// The request message of a unary RPC. See [`Client::send`].
pub trait Rpc: Message + Clone {
    /// The response message.
    type Response: Message;

    #[doc(hidden)]
    fn method(&self) -> Method;

    #[doc(hidden)]
    fn add_prefix(&mut self, _: &Namespace) -> Result<(), Error> {
        Ok(())
    }

    #[doc(hidden)]
    fn strip_prefix(_: &Namespace, _: &mut Self::Response) {}
}

/// Implements [`Rpc`] from a path, whether the call is repeatable, and the methods of [`Namespace`]
/// that handle its keys.
macro_rules! rpcs {
    ($package:ident: $(
        $request:ident -> $response:ident = $path:literal, $repeatable:literal
        $(, add $add:ident)? $(, strip $strip:ident)?;
    )+) => {$(
        impl Rpc for api::pb::$package::$request {
            type Response = api::pb::$package::$response;

            fn method(&self) -> Method {
                Method { path: concat!("/", stringify!($package), ".", $path), repeatable: $repeatable }
            }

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
    CompactionRequest -> CompactionResponse = "KV/Compact", false;
    LeaseGrantRequest -> LeaseGrantResponse = "Lease/LeaseGrant", false;
    LeaseRevokeRequest -> LeaseRevokeResponse = "Lease/LeaseRevoke", false;
    LeaseLeasesRequest -> LeaseLeasesResponse = "Lease/LeaseLeases", true;
    MemberListRequest -> MemberListResponse = "Cluster/MemberList", true;
    MemberAddRequest -> MemberAddResponse = "Cluster/MemberAdd", false;
    MemberRemoveRequest -> MemberRemoveResponse = "Cluster/MemberRemove", false;
    MemberUpdateRequest -> MemberUpdateResponse = "Cluster/MemberUpdate", false;
    MemberPromoteRequest -> MemberPromoteResponse = "Cluster/MemberPromote", false;
    StatusRequest -> StatusResponse = "Maintenance/Status", true;
    DefragmentRequest -> DefragmentResponse = "Maintenance/Defragment", false;
    HashKvRequest -> HashKvResponse = "Maintenance/HashKV", true;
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
    SizeRequest -> SizeResponse = "Usage/Size", true;
    LimitsRequest -> LimitsResponse = "Usage/Limits", true;
    InspectRequest -> Inspection = "Usage/Inspect", true;
    AssessRequest -> Assessment = "Recovery/Assess", true;
    RecoverRequest -> Assessment = "Recovery/Recover", false;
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
    /// let sizes = client.send(SizeRequest { prefix: "app/".into() }).await?;
    /// assert_eq!(sizes.children[0].name, "app/color");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn send<Q: Rpc>(&self, request: Q) -> Result<Q::Response, Error> {
        self.send_as(request.method(), request).await
    }

    /// Executes an idempotent transaction, which may be resent after a failure.
    pub(crate) async fn repeatable_txn(
        &self,
        request: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, Error> {
        self.send_as(Method { repeatable: true, ..request.method() }, request).await
    }

    async fn send_as<Q: Rpc>(&self, method: Method, mut request: Q) -> Result<Q::Response, Error> {
        if let Some(namespace) = &self.namespace {
            request.add_prefix(namespace)?;
        }

        let mut response = self.unary(method, request).await?;

        if let Some(namespace) = &self.namespace {
            Q::strip_prefix(namespace, &mut response);
        }
        Ok(response)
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
    pub async fn snapshot(&self) -> Result<Stream<pb::SnapshotResponse>, Error> {
        let method = Method { path: "/etcdserverpb.Maintenance/Snapshot", repeatable: true };
        self.server_stream(method, pb::SnapshotRequest {}).await
    }
}
