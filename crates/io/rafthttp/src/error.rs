//! The error of a request to a peer. Its kind is determined where it occurs, so that no caller has
//! to search its text.

use api::pb::oxetcdpb::DialFailure;
use std::{fmt, io};

/// The error of a request to another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerError {
    /// The peer was unreachable, timed out or sent an invalid response. Another URL may succeed.
    Failed(DialFailure, String),
    /// The peer rejected the request with this etcd error.
    Rejected(api::Error),
}

impl PeerError {
    /// Returns the kind of failure, which is `Other` if the peer has responded.
    pub fn kind(&self) -> DialFailure {
        match self {
            PeerError::Failed(kind, _) => *kind,
            PeerError::Rejected(_) => DialFailure::Other,
        }
    }
}

impl fmt::Display for PeerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PeerError::Failed(_, text) => f.write_str(text),
            PeerError::Rejected(err) => f.write_str(err.message()),
        }
    }
}
impl std::error::Error for PeerError {}

impl From<String> for PeerError {
    fn from(text: String) -> Self {
        PeerError::Failed(DialFailure::Other, text)
    }
}

/// Classifies an error of a connector, which may wrap a [`PeerError`].
pub(crate) fn connect_failure(e: &io::Error) -> DialFailure {
    let inner = e.get_ref().and_then(|inner| inner.downcast_ref::<PeerError>());
    match e.kind() {
        io::ErrorKind::ConnectionRefused => DialFailure::Refused,
        io::ErrorKind::TimedOut => DialFailure::TimedOut,
        _ => inner.map_or(DialFailure::Other, PeerError::kind),
    }
}

/// Classifies a TLS alert from the peer by Go's description of it.
pub(crate) fn alert_failure(alert: &str) -> DialFailure {
    if alert.contains("certificate") { DialFailure::DialerUntrusted } else { DialFailure::Tls }
}

/// Converts an error on an established connection, before the response has begun.
pub(crate) fn request_error(e: &hyper::Error) -> PeerError {
    let text = format_error(e);
    let cause = std::error::Error::source(e).and_then(|cause| cause.downcast_ref::<io::Error>());

    let kind = match tls::alert(&text) {
        Some(alert) => alert_failure(alert),
        None if cause.is_some_and(|e| e.kind() == io::ErrorKind::TimedOut) => DialFailure::TimedOut,
        None if e.is_parse() => DialFailure::Other,
        // How hyper reports a closed connection depends on the timing.
        None => DialFailure::Closed,
    };
    PeerError::Failed(kind, text)
}

/// Formats an error together with its source.
pub(crate) fn format_error(e: &hyper::Error) -> String {
    let Some(cause) = std::error::Error::source(e) else { return e.to_string() };

    // With TLS 1.3, a rejection of the client certificate arrives only with the first read.
    match cause.downcast_ref::<io::Error>().map(tls::format_error) {
        Some(text) if tls::alert(&text).is_some() => text,
        _ => format!("{e}: {cause}"),
    }
}
