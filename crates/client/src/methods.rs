//! One `Client` method for each RPC of the v3 API.
//!
//! Only reads are marked repeatable, that is, safe to resend when an attempt's outcome is unknown.
//! clientv3 (`client/v3/retry.go`) also resends some writes, but a repeated lease grant, for
//! example, leaks a lease.

use crate::call::{Client, Method, Stream};
use crate::error::Error;
use crate::namespace::Namespace;
use api::pb::etcdserverpb as pb;

macro_rules! methods {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident = $path:literal, $repeatable:literal;)+) => {
        impl Client {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                /// Fails if the server returns an error or the deadline expires.
                pub async fn $name(&self, request: pb::$request) -> Result<pb::$response, Error> {
                    let method = Method { path: concat!("/etcdserverpb.", $path), repeatable: $repeatable };
                    self.unary(method, request).await
                }
            )+
        }
    };
}

/// Defines methods whose requests and responses contain keys, and applies the client's
/// [`Namespace`] to them.
macro_rules! methods_with_keys {
    ($(
        $(#[$doc:meta])* $visible:vis $name:ident($request:ident) -> $response:ident = $path:literal, $repeatable:literal,
            $enter:expr, $leave:expr;
    )+) => {
        impl Client {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                /// Fails if the server returns an error or the deadline expires.
                $visible async fn $name(&self, mut request: pb::$request) -> Result<pb::$response, Error> {
                    let method = Method { path: concat!("/etcdserverpb.", $path), repeatable: $repeatable };
                    let Some(namespace) = &self.namespace else { return self.unary(method, request).await };
                    let enter: fn(&Namespace, &mut pb::$request) -> Result<(), Error> = $enter;
                    enter(namespace, &mut request)?;
                    let mut response = self.unary(method, request).await?;
                    $leave(namespace, &mut response);
                    Ok(response)
                }
            )+
        }
    };
}

methods_with_keys! {
    /// Reads keys.
    pub range(RangeRequest) -> RangeResponse = "KV/Range", true, Namespace::prefix_range, Namespace::unprefix_range;
    /// Writes a key.
    pub put(PutRequest) -> PutResponse = "KV/Put", false, Namespace::prefix_put, Namespace::unprefix_put;
    /// Deletes keys.
    pub delete_range(DeleteRangeRequest) -> DeleteRangeResponse = "KV/DeleteRange", false,
        Namespace::prefix_delete_range, Namespace::unprefix_delete_range;
    /// Atomically evaluates the comparisons, then executes the success or the failure operations.
    pub txn(TxnRequest) -> TxnResponse = "KV/Txn", false, Namespace::prefix_txn, Namespace::unprefix_txn;
    /// Executes an idempotent transaction, which may be resent after a failure.
    pub(crate) repeatable_txn(TxnRequest) -> TxnResponse = "KV/Txn", true, Namespace::prefix_txn, Namespace::unprefix_txn;
    /// Returns a lease's remaining TTL and attached keys. A namespaced client sees only the keys in
    /// its namespace.
    pub lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse = "Lease/LeaseTimeToLive", true,
        |_, _| Ok(()), Namespace::unprefix_lease_keys;
}

methods! {
    /// Discards the key-value history before a revision.
    compact(CompactionRequest) -> CompactionResponse = "KV/Compact", false;
    /// Creates a lease.
    lease_grant(LeaseGrantRequest) -> LeaseGrantResponse = "Lease/LeaseGrant", false;
    /// Revokes a lease and deletes its keys.
    lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse = "Lease/LeaseRevoke", false;
    /// Lists all leases.
    lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse = "Lease/LeaseLeases", true;
    /// Lists the members of the cluster.
    member_list(MemberListRequest) -> MemberListResponse = "Cluster/MemberList", true;
    /// Adds a member.
    member_add(MemberAddRequest) -> MemberAddResponse = "Cluster/MemberAdd", false;
    /// Removes a member.
    member_remove(MemberRemoveRequest) -> MemberRemoveResponse = "Cluster/MemberRemove", false;
    /// Changes a member's peer URLs.
    member_update(MemberUpdateRequest) -> MemberUpdateResponse = "Cluster/MemberUpdate", false;
    /// Promotes a learner to a voting member.
    member_promote(MemberPromoteRequest) -> MemberPromoteResponse = "Cluster/MemberPromote", false;
    /// Returns the status of the member that serves the request.
    status(StatusRequest) -> StatusResponse = "Maintenance/Status", true;
    /// Defragments the member that serves the request, returning unused space to the file system.
    defragment(DefragmentRequest) -> DefragmentResponse = "Maintenance/Defragment", false;
    /// Returns the hash of the key-value history up to a revision.
    hash_kv(HashKvRequest) -> HashKvResponse = "Maintenance/HashKV", true;
    /// Transfers leadership to another member.
    move_leader(MoveLeaderRequest) -> MoveLeaderResponse = "Maintenance/MoveLeader", false;
    /// Validates, enables or cancels a cluster downgrade.
    downgrade(DowngradeRequest) -> DowngradeResponse = "Maintenance/Downgrade", false;
    /// Enables authentication.
    auth_enable(AuthEnableRequest) -> AuthEnableResponse = "Auth/AuthEnable", false;
    /// Disables authentication.
    auth_disable(AuthDisableRequest) -> AuthDisableResponse = "Auth/AuthDisable", false;
    /// Returns whether authentication is enabled, and the auth revision.
    auth_status(AuthStatusRequest) -> AuthStatusResponse = "Auth/AuthStatus", false;
    /// Adds a user.
    user_add(AuthUserAddRequest) -> AuthUserAddResponse = "Auth/UserAdd", false;
    /// Returns the roles of a user.
    user_get(AuthUserGetRequest) -> AuthUserGetResponse = "Auth/UserGet", true;
    /// Lists all users.
    user_list(AuthUserListRequest) -> AuthUserListResponse = "Auth/UserList", true;
    /// Removes a user.
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse = "Auth/UserDelete", false;
    /// Changes a user's password and invalidates the user's tokens.
    user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse = "Auth/UserChangePassword",
        false;
    /// Grants a role to a user.
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse = "Auth/UserGrantRole", false;
    /// Revokes a role from a user.
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse = "Auth/UserRevokeRole", false;
    /// Adds a role.
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse = "Auth/RoleAdd", false;
    /// Returns the permissions of a role.
    role_get(AuthRoleGetRequest) -> AuthRoleGetResponse = "Auth/RoleGet", true;
    /// Lists all roles.
    role_list(AuthRoleListRequest) -> AuthRoleListResponse = "Auth/RoleList", true;
    /// Removes a role.
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse = "Auth/RoleDelete", false;
    /// Grants a permission to a role.
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse =
        "Auth/RoleGrantPermission", false;
    /// Revokes a permission from a role.
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse =
        "Auth/RoleRevokePermission", false;
}

impl Client {
    /// Lists, raises or disarms alarms.
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn alarm(&self, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Error> {
        let repeatable = request.action() == pb::alarm_request::AlarmAction::Get;
        self.unary(Method { path: "/etcdserverpb.Maintenance/Alarm", repeatable }, request).await
    }

    /// Reads a key range, which the server returns as a stream of partial range responses.
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn range_stream(
        &self,
        mut request: pb::RangeRequest,
    ) -> Result<Stream<pb::RangeStreamResponse>, Error> {
        self.namespace.as_ref().map_or(Ok(()), |namespace| namespace.prefix_range(&mut request))?;
        let method = Method { path: "/etcdserverpb.KV/RangeStream", repeatable: true };
        let chunks = self.server_stream(method, request).await?;
        Ok(chunks.with_namespace(&self.namespace, Namespace::unprefix_range_stream))
    }

    /// Streams a snapshot of the member's database in chunks, followed by its SHA-256 checksum.
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn snapshot(&self) -> Result<Stream<pb::SnapshotResponse>, Error> {
        let method = Method { path: "/etcdserverpb.Maintenance/Snapshot", repeatable: true };
        self.server_stream(method, pb::SnapshotRequest {}).await
    }
}
