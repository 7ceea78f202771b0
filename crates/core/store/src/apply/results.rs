//! What applying an entry returns to the member.

use api::pb::etcdserverpb as pb;
use api::raft::ConfChange;
use api::{LeaseId, Term};

/// The response to an applied request, with its header set.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Put(pb::PutResponse),
    Range(pb::RangeResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact {
        response: pb::CompactionResponse,
        physical: bool,
    },
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseCheckpoint,
    Alarm(pb::AlarmResponse),
    /// A successful login. `auth_revision` is the auth revision at which the token was issued.
    Authenticate {
        response: pb::AuthenticateResponse,
        auth_revision: u64,
    },
    AuthEnable(pb::AuthEnableResponse),
    AuthDisable(pb::AuthDisableResponse),
    AuthStatus(pb::AuthStatusResponse),
    AuthUserAdd(pb::AuthUserAddResponse),
    AuthUserDelete(pb::AuthUserDeleteResponse),
    AuthUserGet(pb::AuthUserGetResponse),
    AuthUserList(pb::AuthUserListResponse),
    AuthUserChangePassword(pb::AuthUserChangePasswordResponse),
    AuthUserGrantRole(pb::AuthUserGrantRoleResponse),
    AuthUserRevokeRole(pb::AuthUserRevokeRoleResponse),
    AuthRoleAdd(pb::AuthRoleAddResponse),
    AuthRoleDelete(pb::AuthRoleDeleteResponse),
    AuthRoleGet(pb::AuthRoleGetResponse),
    AuthRoleList(pb::AuthRoleListResponse),
    AuthRoleGrantPermission(pb::AuthRoleGrantPermissionResponse),
    AuthRoleRevokePermission(pb::AuthRoleRevokePermissionResponse),
    MemberAttr,
    ClusterVersion,
    Downgrade,
    Empty,
}

/// A side effect of an applied entry that components outside the store must handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    LeaseGranted {
        id: LeaseId,
        ttl: i64,
    },
    LeaseRevoked {
        id: LeaseId,
    },
    LeaseCheckpointed {
        id: LeaseId,
        remaining: i64,
    },
    AlarmsChanged,
    /// A token was issued and must be added to the simple token table, if one is in use.
    TokenAssigned(AssignedToken),
    /// The user was deleted or changed password, so all of the user's tokens are invalid.
    UserTokensInvalidated {
        user: String,
    },
    /// Authentication was disabled, so all tokens are invalid.
    AllTokensInvalidated,
    ClusterVersionChanged {
        from: Option<String>,
        to: String,
    },
    /// An empty entry was applied. Raft appends one at the start of a leader's term, and in place
    /// of a rejected conf change.
    EmptyEntry {
        term: Term,
    },
}

/// A simple token that has been issued to a user.
#[derive(Clone, PartialEq, Eq)]
pub struct AssignedToken {
    pub user: String,
    pub token: String,
    pub auth_revision: u64,
}

api::debug_without_secrets!(AssignedToken { user, auth_revision });

/// The result of applying a normal entry.
#[derive(Debug)]
pub struct ApplyResult {
    /// Number of keys that a DeleteRange or LeaseRevoke deleted in the call that returned this
    /// result. A large deletion takes several calls, and the earlier ones are not counted.
    pub deleted: usize,
    /// ID of the request, used to find the waiting client. `None` for empty and already applied
    /// entries.
    pub request_id: Option<u64>,
    pub reply: Result<Reply, api::Error>,
    pub effects: Vec<Effect>,
}

impl ApplyResult {
    /// Returns the result of an entry that has no request to execute.
    pub(super) fn without_request(effects: Vec<Effect>) -> ApplyResult {
        ApplyResult { deleted: 0, request_id: None, reply: Ok(Reply::Empty), effects }
    }
}

/// The result of applying a conf change entry.
#[derive(Debug)]
pub struct ConfChangeResult {
    pub request_id: u64,
    /// The change to pass to raft, or `None` if it was already applied. The node ID is 0 if the
    /// change was rejected.
    pub change: Option<ConfChange>,
    pub reply: Result<(), api::Error>,
}
