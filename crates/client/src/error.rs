//! Client errors. The messages match those of Go's client.

use tonic::{Code, Status};

/// Start of grpc-go's message for a call that got no connection.
pub(crate) const NO_CONNECTION: &str = "last connection error";
/// Start of grpc-go's message for a request above the client's size limit.
pub(crate) const REQUEST_TOO_LARGE: &str = "trying to send message larger than max";

/// Why a call failed. Check [`Error::may_have_applied`] before you repeat a write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The server returned an error, or the connection broke during the call.
    Rpc {
        /// The gRPC status code.
        code: Code,
        /// The server's error message, or grpc-go's message for a broken connection.
        message: String,
    },
    /// The client's deadline expired.
    DeadlineExceeded {
        /// `false` if it is certain that no server has accepted the request, for example because
        /// none was reachable.
        was_sent: bool,
    },
    /// The configuration has no endpoints.
    NoEndpoints,
    /// An endpoint is malformed.
    InvalidEndpoint {
        /// The endpoint, without any user name and password.
        endpoint: String,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// The TLS configuration is invalid.
    Tls(String),
    /// The session has ended, or its key in the queue of a lock was deleted.
    SessionExpired,
    /// The key of an election's leader or candidate was deleted.
    NotLeader,
    /// The election has no leader.
    NoLeader,
    /// The watch was canceled by the server.
    WatchCanceled(String),
    /// An `Ordered` client, whose reads never go back in time, found no member that has reached the
    /// highest revision it has already seen.
    NoGreaterRevision,
}

impl Error {
    /// The error for a deadline that expired while a request may have been in progress.
    #[doc(hidden)]
    pub const TIMED_OUT: Error = Error::DeadlineExceeded { was_sent: true };

    /// Returns whether a write that failed with this error may have been applied, or may still be.
    /// The client never sends such a write again. To do so yourself, make it a transaction with a
    /// comparison that fails the second time.
    ///
    /// The result is `true` in case of doubt, so you can rely on `false`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let error = client.put("a", "1").lease(7).await.unwrap_err();
    /// assert!(!error.may_have_applied());
    /// # Ok(()) });
    /// ```
    pub fn may_have_applied(&self) -> bool {
        let Error::Rpc { code, message } = self else { return *self == Error::TIMED_OUT };

        // `ResourceExhausted` is missing, because a response can be too large, and because Go etcd
        // applies the write that exceeds its quota.
        let is_rejected = matches!(
            code,
            Code::InvalidArgument
                | Code::NotFound
                | Code::AlreadyExists
                | Code::PermissionDenied
                | Code::FailedPrecondition
                | Code::OutOfRange
                | Code::Unimplemented
                | Code::Unauthenticated
        );
        // A follower repeats a forwarded promotion whose response was lost.
        let is_rejected = is_rejected && !self.is(&api::Error::MemberNotLearner);
        let is_unsent = self.is(&api::Error::NoLeader)
            || message.starts_with(NO_CONNECTION)
            || message.starts_with(REQUEST_TOO_LARGE);
        !is_rejected && !is_unsent
    }

    /// Returns whether the client's deadline expired.
    ///
    /// ```
    /// assert!(oxetcd_client::Error::DeadlineExceeded { was_sent: false }.is_timeout());
    /// ```
    pub fn is_timeout(&self) -> bool {
        matches!(self, Error::DeadlineExceeded { .. })
    }

    /// Returns whether the same request may succeed once the cluster has recovered. `Unknown`
    /// counts, because servers return `too many requests` and `not a primary lessor` with it.
    pub(crate) fn is_transient(&self) -> bool {
        use Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
        matches!(self.code(), Some(Unavailable | DeadlineExceeded | Unknown | Internal | Cancelled))
    }

    /// Converts a standard etcd error to the form in which a server would return it.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let error = client.lease_revoke(7).await.unwrap_err();
    /// # use oxetcd_client::{Error, ServerError};
    /// assert_eq!(error, Error::from_server_error(&ServerError::LeaseNotFound));
    /// # Ok(()) });
    /// ```
    pub fn from_server_error(error: &api::Error) -> Error {
        Error::Rpc {
            code: Code::from_i32(error.code() as i32),
            message: error.message().to_owned(),
        }
    }

    /// Returns the gRPC status code, if the error has one.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let error = client.lease_revoke(7).await.unwrap_err();
    /// assert_eq!(error.code(), Some(oxetcd_client::Code::NotFound));
    /// # Ok(()) });
    /// ```
    pub fn code(&self) -> Option<Code> {
        match self {
            Error::Rpc { code, .. } => Some(*code),
            Error::DeadlineExceeded { .. } => Some(Code::DeadlineExceeded),
            _ => None,
        }
    }

    /// Returns the message of an RPC error, or an empty string for other errors.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let error = client.lease_revoke(7).await.unwrap_err();
    /// assert_eq!(error.message(), "etcdserver: requested lease not found");
    /// # Ok(()) });
    /// ```
    pub fn message(&self) -> &str {
        match self {
            Error::Rpc { message, .. } => message,
            _ => "",
        }
    }

    /// Returns whether this is the given standard etcd error, by comparing messages.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let error = client.lease_revoke(7).await.unwrap_err();
    /// assert!(error.is(&oxetcd_client::ServerError::LeaseNotFound));
    /// # Ok(()) });
    /// ```
    pub fn is(&self, error: &api::Error) -> bool {
        self.message() == error.message()
    }
}

impl From<&Status> for Error {
    fn from(status: &Status) -> Error {
        Error::Rpc { code: status.code(), message: status.message().to_owned() }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        Error::from(&status)
    }
}

/// Returns the name of a status code as grpc-go prints it.
pub(crate) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

impl From<Error> for Status {
    /// Converts the error to the status that a proxy returns to its own client.
    fn from(error: Error) -> Status {
        match error {
            Error::Rpc { code, message } => Status::new(code, message),
            Error::DeadlineExceeded { .. } => {
                Status::deadline_exceeded("context deadline exceeded")
            }
            error => Status::unknown(error.to_string()),
        }
    }
}

/// Formats a status as grpc-go does: `rpc error: code = … desc = …`.
pub(crate) fn rpc_text(code: Code, message: &str) -> String {
    format!("rpc error: code = {} desc = {message}", code_name(code))
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            // Standard etcd errors are printed bare. All others get grpc-go's `rpc error` prefix.
            Error::Rpc { message, .. }
                if api::Error::TABLE.iter().any(|error| error.message() == message) =>
            {
                f.write_str(message)
            }
            Error::Rpc { code, message } => f.write_str(&rpc_text(*code, message)),
            Error::DeadlineExceeded { .. } => f.write_str("context deadline exceeded"),
            Error::NoEndpoints => f.write_str("etcdclient: no available endpoints"),
            Error::InvalidEndpoint { endpoint, reason } => {
                write!(f, "invalid endpoint {endpoint:?}: {reason}")
            }
            Error::Tls(reason) => f.write_str(reason),
            Error::SessionExpired => f.write_str("mutex: session is expired"),
            Error::NotLeader => f.write_str("election: not leader"),
            Error::NoLeader => f.write_str("election: no leader"),
            Error::WatchCanceled(reason) => f.write_str(reason),
            Error::NoGreaterRevision => f.write_str(
                "etcdclient: no cluster members have a revision higher than the previously \
                 received revision",
            ),
        }
    }
}

impl std::error::Error for Error {}
