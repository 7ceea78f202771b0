//! Decides how Go etcd's request duration metric labels a call.

use store::Kind as RequestKind;
use tonic::{Code, Status};

fn is_read(kind: RequestKind) -> bool {
    matches!(kind, RequestKind::Range | RequestKind::ReadonlyTxn)
}

/// Returns whether Go etcd's request duration metric labels a call with this `error` a success.
/// Some errors count as successes.
pub(crate) fn counts_as_success(kind: RequestKind, error: Option<&Status>) -> bool {
    let Some(err) = error else { return true };

    match kind {
        RequestKind::Range => false,
        // A read-only transaction that fails authorization counts as successful.
        RequestKind::ReadonlyTxn => matches!(
            err.code(),
            Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument
        ),
        // So does a write that the store processed and rejected.
        _ => !matches!(
            err.code(),
            Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Internal
        ),
    }
}

/// Returns whether the request was rejected before it was executed or proposed. Go etcd records no
/// duration for such requests.
pub(crate) fn is_rejected_early(kind: RequestKind, err: &api::Error) -> bool {
    use api::Error as E;
    match err {
        E::EmptyKey
        | E::ValueProvided
        | E::LeaseProvided
        | E::TooManyOps
        | E::DuplicateKey
        | E::InvalidSortOption => true,
        E::AuthFailed | E::RequestTooManyRequests | E::NoSpace | E::NotSupportedForLearner => true,
        E::AuthNotEnabled => kind == RequestKind::Authenticate,
        E::InvalidAuthToken => !is_read(kind),
        E::UserEmpty => matches!(
            kind,
            RequestKind::Compaction
                | RequestKind::LeaseGrant
                | RequestKind::LeaseRevoke
                | RequestKind::Alarm
        ),
        _ => false,
    }
}

/// Returns the request type used in Go etcd's request duration metric, or `None` if the store does
/// not serve the request.
pub(crate) fn kind_of(request: &member::Request) -> Option<RequestKind> {
    use member::Request;
    Some(match request {
        Request::Range(_) => RequestKind::Range,
        Request::Put(_) => RequestKind::Put,
        Request::DeleteRange(_) => RequestKind::DeleteRange,
        Request::Txn(r) if store::validate::is_read_only(r) => RequestKind::ReadonlyTxn,
        Request::Txn(_) => RequestKind::Txn,
        Request::Compact(_) => RequestKind::Compaction,
        Request::LeaseGrant(_) => RequestKind::LeaseGrant,
        Request::LeaseRevoke(_) => RequestKind::LeaseRevoke,
        Request::Alarm(_) => RequestKind::Alarm,
        Request::Authenticate(_) | Request::AssignToken(_) => RequestKind::Authenticate,
        Request::AuthEnable(_) => RequestKind::AuthEnable,
        Request::AuthDisable(_) => RequestKind::AuthDisable,
        Request::UserAdd(_) => RequestKind::AuthUserAdd,
        Request::UserGet(_) => RequestKind::AuthUserGet,
        Request::UserList(_) => RequestKind::AuthUserList,
        Request::UserDelete(_) => RequestKind::AuthUserDelete,
        Request::UserChangePassword(_) => RequestKind::AuthUserChangePassword,
        Request::UserGrantRole(_) => RequestKind::AuthUserGrantRole,
        Request::UserRevokeRole(_) => RequestKind::AuthUserRevokeRole,
        Request::RoleAdd(_) => RequestKind::AuthRoleAdd,
        Request::RoleGet(_) => RequestKind::AuthRoleGet,
        Request::RoleList(_) => RequestKind::AuthRoleList,
        Request::RoleDelete(_) => RequestKind::AuthRoleDelete,
        Request::RoleGrantPermission(_) => RequestKind::AuthRoleGrantPermission,
        Request::RoleRevokePermission(_) => RequestKind::AuthRoleRevokePermission,
        Request::AuthStatus(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases(_)
        | Request::Status(_)
        | Request::Defragment(_)
        | Request::Hash(_)
        | Request::HashKv(_)
        | Request::MoveLeader(_)
        | Request::Downgrade(_)
        | Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberUpdate(_)
        | Request::MemberPromote(_)
        | Request::MemberList(_)
        | Request::Snapshot(_) => return None,
    })
}
