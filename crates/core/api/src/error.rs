//! The gRPC code and message of every error that etcd returns to clients.
//!
//! Clients match on the message text, so it must equal Go etcd's (`api/v3rpc/rpctypes/error.go` and
//! `server/etcdserver/api/v3rpc/util.go`).

/// A gRPC status code. The discriminants are the values sent on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(i32)]
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// An error returned to a client. Each variant except `Other` and `Coded` corresponds to an error
/// in Go etcd's `rpctypes` package.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    EmptyKey,
    KeyNotFound,
    ValueProvided,
    LeaseProvided,
    TooManyOps,
    DuplicateKey,
    InvalidClientAPIVersion,
    InvalidSortOption,
    Compacted,
    FutureRev,
    NoSpace,
    LeaseNotFound,
    LeaseExist,
    LeaseTTLTooLarge,
    WatchCanceled,
    MemberExist,
    PeerURLExist,
    MemberNotEnoughStarted,
    MemberBadURLs,
    MemberNotFound,
    MemberNotLearner,
    LearnerNotReady,
    TooManyLearners,
    ClusterIDMismatch,
    RequestTooLarge,
    RequestTooManyRequests,
    RootUserNotExist,
    RootRoleNotExist,
    UserAlreadyExist,
    UserEmpty,
    UserNotFound,
    RoleAlreadyExist,
    RoleNotFound,
    RoleEmpty,
    AuthFailed,
    PermissionNotGiven,
    PermissionDenied,
    RoleNotGranted,
    PermissionNotGranted,
    AuthNotEnabled,
    InvalidAuthToken,
    InvalidAuthMgmt,
    AuthOldRevision,
    NoLeader,
    NotLeader,
    LeaderChanged,
    NotCapable,
    Stopped,
    Timeout,
    TimeoutDueToLeaderFail,
    TimeoutDueToConnectionLost,
    TimeoutWaitAppliedIndex,
    Unhealthy,
    Corrupt,
    NotSupportedForLearner,
    BadLeaderTransferee,
    WrongDowngradeVersionFormat,
    InvalidDowngradeTargetVersion,
    ClusterVersionUnavailable,
    DowngradeInProcess,
    NoInflightDowngrade,
    Canceled,
    DeadlineExceeded,
    /// An error with a custom message, sent with the code `Unknown`.
    Other(std::borrow::Cow<'static, str>),
    /// An error with a custom code and message.
    Coded(Code, std::borrow::Cow<'static, str>),
}

impl Error {
    /// The request timed out while it waited for a leader, and was never proposed.
    ///
    /// Go etcd returns `context deadline exceeded` in this case. clientv3 reacts by resending the
    /// request, even a write, until its own deadline.
    pub const NOT_PROPOSED: Error = Error::Coded(
        Code::DeadlineExceeded,
        std::borrow::Cow::Borrowed("context deadline exceeded"),
    );

    /// A grant was not proposed, because it would leave the role with access that it should remove.
    pub const PERMISSION_NOT_REPLACED: Error = Error::Coded(
        Code::FailedPrecondition,
        std::borrow::Cow::Borrowed(
            "etcdserver: the role's permission on this range cannot be replaced; revoke it first",
        ),
    );

    /// All predefined errors, for tests and documentation.
    pub const TABLE: &'static [Error] = &[
        Error::EmptyKey,
        Error::KeyNotFound,
        Error::ValueProvided,
        Error::LeaseProvided,
        Error::TooManyOps,
        Error::DuplicateKey,
        Error::InvalidClientAPIVersion,
        Error::InvalidSortOption,
        Error::Compacted,
        Error::FutureRev,
        Error::NoSpace,
        Error::LeaseNotFound,
        Error::LeaseExist,
        Error::LeaseTTLTooLarge,
        Error::WatchCanceled,
        Error::MemberExist,
        Error::PeerURLExist,
        Error::MemberNotEnoughStarted,
        Error::MemberBadURLs,
        Error::MemberNotFound,
        Error::MemberNotLearner,
        Error::LearnerNotReady,
        Error::TooManyLearners,
        Error::ClusterIDMismatch,
        Error::RequestTooLarge,
        Error::RequestTooManyRequests,
        Error::RootUserNotExist,
        Error::RootRoleNotExist,
        Error::UserAlreadyExist,
        Error::UserEmpty,
        Error::UserNotFound,
        Error::RoleAlreadyExist,
        Error::RoleNotFound,
        Error::RoleEmpty,
        Error::AuthFailed,
        Error::PermissionNotGiven,
        Error::PermissionDenied,
        Error::RoleNotGranted,
        Error::PermissionNotGranted,
        Error::AuthNotEnabled,
        Error::InvalidAuthToken,
        Error::InvalidAuthMgmt,
        Error::AuthOldRevision,
        Error::NoLeader,
        Error::NotLeader,
        Error::LeaderChanged,
        Error::NotCapable,
        Error::Stopped,
        Error::Timeout,
        Error::TimeoutDueToLeaderFail,
        Error::TimeoutDueToConnectionLost,
        Error::TimeoutWaitAppliedIndex,
        Error::Unhealthy,
        Error::Corrupt,
        Error::NotSupportedForLearner,
        Error::BadLeaderTransferee,
        Error::WrongDowngradeVersionFormat,
        Error::InvalidDowngradeTargetVersion,
        Error::ClusterVersionUnavailable,
        Error::DowngradeInProcess,
        Error::NoInflightDowngrade,
        Error::Canceled,
        Error::DeadlineExceeded,
    ];

    /// Returns the gRPC code sent to the client.
    ///
    /// `MemberNotEnoughStarted` and `RequestTooManyRequests` are sent as `Unknown` although
    /// `rpctypes` defines other codes, because Go etcd maps them to client-side errors that have no
    /// gRPC status.
    pub fn code(&self) -> Code {
        match self {
            Error::EmptyKey => Code::InvalidArgument,
            Error::KeyNotFound => Code::InvalidArgument,
            Error::ValueProvided => Code::InvalidArgument,
            Error::LeaseProvided => Code::InvalidArgument,
            Error::TooManyOps => Code::InvalidArgument,
            Error::DuplicateKey => Code::InvalidArgument,
            Error::InvalidClientAPIVersion => Code::InvalidArgument,
            Error::InvalidSortOption => Code::InvalidArgument,
            Error::Compacted => Code::OutOfRange,
            Error::FutureRev => Code::OutOfRange,
            Error::NoSpace => Code::ResourceExhausted,
            Error::LeaseNotFound => Code::NotFound,
            Error::LeaseExist => Code::FailedPrecondition,
            Error::LeaseTTLTooLarge => Code::OutOfRange,
            Error::WatchCanceled => Code::Canceled,
            Error::MemberExist => Code::FailedPrecondition,
            Error::PeerURLExist => Code::FailedPrecondition,
            Error::MemberNotEnoughStarted => Code::Unknown,
            Error::MemberBadURLs => Code::InvalidArgument,
            Error::MemberNotFound => Code::NotFound,
            Error::MemberNotLearner => Code::FailedPrecondition,
            Error::LearnerNotReady => Code::FailedPrecondition,
            Error::TooManyLearners => Code::FailedPrecondition,
            Error::ClusterIDMismatch => Code::FailedPrecondition,
            Error::RequestTooLarge => Code::InvalidArgument,
            Error::RequestTooManyRequests => Code::Unknown,
            Error::RootUserNotExist => Code::FailedPrecondition,
            Error::RootRoleNotExist => Code::FailedPrecondition,
            Error::UserAlreadyExist => Code::FailedPrecondition,
            Error::UserEmpty => Code::InvalidArgument,
            Error::UserNotFound => Code::FailedPrecondition,
            Error::RoleAlreadyExist => Code::FailedPrecondition,
            Error::RoleNotFound => Code::FailedPrecondition,
            Error::RoleEmpty => Code::InvalidArgument,
            Error::AuthFailed => Code::InvalidArgument,
            Error::PermissionNotGiven => Code::InvalidArgument,
            Error::PermissionDenied => Code::PermissionDenied,
            Error::RoleNotGranted => Code::FailedPrecondition,
            Error::PermissionNotGranted => Code::FailedPrecondition,
            Error::AuthNotEnabled => Code::FailedPrecondition,
            Error::InvalidAuthToken => Code::Unauthenticated,
            Error::InvalidAuthMgmt => Code::InvalidArgument,
            Error::AuthOldRevision => Code::InvalidArgument,
            Error::NoLeader => Code::Unavailable,
            Error::NotLeader => Code::FailedPrecondition,
            Error::LeaderChanged => Code::Unavailable,
            Error::NotCapable => Code::FailedPrecondition,
            Error::Stopped => Code::Unavailable,
            Error::Timeout => Code::Unavailable,
            Error::TimeoutDueToLeaderFail => Code::Unavailable,
            Error::TimeoutDueToConnectionLost => Code::Unavailable,
            Error::TimeoutWaitAppliedIndex => Code::Unavailable,
            Error::Unhealthy => Code::Unavailable,
            Error::Corrupt => Code::DataLoss,
            Error::NotSupportedForLearner => Code::FailedPrecondition,
            Error::BadLeaderTransferee => Code::FailedPrecondition,
            Error::WrongDowngradeVersionFormat => Code::InvalidArgument,
            Error::InvalidDowngradeTargetVersion => Code::InvalidArgument,
            Error::ClusterVersionUnavailable => Code::FailedPrecondition,
            Error::DowngradeInProcess => Code::FailedPrecondition,
            Error::NoInflightDowngrade => Code::FailedPrecondition,
            Error::Canceled => Code::Canceled,
            Error::DeadlineExceeded => Code::DeadlineExceeded,
            Error::Other(_) => Code::Unknown,
            Error::Coded(code, _) => *code,
        }
    }

    /// Returns the error message sent to the client.
    pub fn message(&self) -> &str {
        match self {
            Error::EmptyKey => "etcdserver: key is not provided",
            Error::KeyNotFound => "etcdserver: key not found",
            Error::ValueProvided => "etcdserver: value is provided",
            Error::LeaseProvided => "etcdserver: lease is provided",
            Error::TooManyOps => "etcdserver: too many operations in txn request",
            Error::DuplicateKey => "etcdserver: duplicate key given in txn request",
            Error::InvalidClientAPIVersion => "etcdserver: invalid client api version",
            Error::InvalidSortOption => "etcdserver: invalid sort option",
            Error::Compacted => "etcdserver: mvcc: required revision has been compacted",
            Error::FutureRev => "etcdserver: mvcc: required revision is a future revision",
            Error::NoSpace => "etcdserver: mvcc: database space exceeded",
            Error::LeaseNotFound => "etcdserver: requested lease not found",
            Error::LeaseExist => "etcdserver: lease already exists",
            Error::LeaseTTLTooLarge => "etcdserver: too large lease TTL",
            Error::WatchCanceled => "etcdserver: watch canceled",
            Error::MemberExist => "etcdserver: member ID already exist",
            Error::PeerURLExist => "etcdserver: Peer URLs already exists",
            Error::MemberNotEnoughStarted => {
                "etcdserver: re-configuration failed due to not enough started members"
            }
            Error::MemberBadURLs => "etcdserver: given member URLs are invalid",
            Error::MemberNotFound => "etcdserver: member not found",
            Error::MemberNotLearner => "etcdserver: can only promote a learner member",
            Error::LearnerNotReady => {
                "etcdserver: can only promote a learner member which is in sync with leader"
            }
            Error::TooManyLearners => "etcdserver: too many learner members in cluster",
            Error::ClusterIDMismatch => "etcdserver: cluster ID mismatch",
            Error::RequestTooLarge => "etcdserver: request is too large",
            Error::RequestTooManyRequests => "etcdserver: too many requests",
            Error::RootUserNotExist => "etcdserver: root user does not exist",
            Error::RootRoleNotExist => "etcdserver: root user does not have root role",
            Error::UserAlreadyExist => "etcdserver: user name already exists",
            Error::UserEmpty => "etcdserver: user name is empty",
            Error::UserNotFound => "etcdserver: user name not found",
            Error::RoleAlreadyExist => "etcdserver: role name already exists",
            Error::RoleNotFound => "etcdserver: role name not found",
            Error::RoleEmpty => "etcdserver: role name is empty",
            Error::AuthFailed => "etcdserver: authentication failed, invalid user ID or password",
            Error::PermissionNotGiven => "etcdserver: permission not given",
            Error::PermissionDenied => "etcdserver: permission denied",
            Error::RoleNotGranted => "etcdserver: role is not granted to the user",
            Error::PermissionNotGranted => "etcdserver: permission is not granted to the role",
            Error::AuthNotEnabled => "etcdserver: authentication is not enabled",
            Error::InvalidAuthToken => "etcdserver: invalid auth token",
            Error::InvalidAuthMgmt => "etcdserver: invalid auth management",
            Error::AuthOldRevision => "etcdserver: revision of auth store is old",
            Error::NoLeader => "etcdserver: no leader",
            Error::NotLeader => "etcdserver: not leader",
            Error::LeaderChanged => "etcdserver: leader changed",
            Error::NotCapable => "etcdserver: not capable",
            Error::Stopped => "etcdserver: server stopped",
            Error::Timeout => "etcdserver: request timed out",
            Error::TimeoutDueToLeaderFail => {
                "etcdserver: request timed out, possibly due to previous leader failure"
            }
            Error::TimeoutDueToConnectionLost => {
                "etcdserver: request timed out, possibly due to connection lost"
            }
            Error::TimeoutWaitAppliedIndex => {
                "etcdserver: request timed out, waiting for the applied index took too long"
            }
            Error::Unhealthy => "etcdserver: unhealthy cluster",
            Error::Corrupt => "etcdserver: corrupt cluster",
            Error::NotSupportedForLearner => "etcdserver: rpc not supported for learner",
            Error::BadLeaderTransferee => "etcdserver: bad leader transferee",
            Error::WrongDowngradeVersionFormat => {
                "etcdserver: wrong downgrade target version format"
            }
            Error::InvalidDowngradeTargetVersion => "etcdserver: invalid downgrade target version",
            Error::ClusterVersionUnavailable => {
                "etcdserver: cluster version not found during downgrade"
            }
            Error::DowngradeInProcess => "etcdserver: cluster has a downgrade job in progress",
            Error::NoInflightDowngrade => "etcdserver: no inflight downgrade job",
            Error::Canceled => "etcdserver: request canceled",
            Error::DeadlineExceeded => "etcdserver: context deadline exceeded",
            Error::Other(text) | Error::Coded(_, text) => text,
        }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.message())
    }
}

impl std::error::Error for Error {}
