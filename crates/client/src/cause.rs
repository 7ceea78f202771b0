//! Structured causes of endpoint failures, from which tools such as etcdctl derive hints for the
//! user.
//!
//! Only the latest cause is kept for each endpoint. A successful call clears the causes of all
//! endpoints it could have used, so the causes present after a failed call belong to that call.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tonic::Code;

/// Maximum number of endpoints with a recorded cause. Further endpoints are ignored. Clusters
/// normally have at most seven members.
const ENDPOINTS_MAX: usize = 64;
/// Maximum length of a recorded error message, in bytes.
const TEXT_BYTES_MAX: usize = 4096;

/// The reason why a connection or call to an endpoint failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The host name could not be resolved.
    Unresolved(String),
    /// The connection was refused because no process listens on the address.
    Refused,
    /// The Unix socket file does not exist.
    NoSocket,
    /// The host or network is unreachable. Holds the OS error text.
    Unreachable(String),
    /// No connection was established within the given timeout.
    DialTimeout(Duration),
    /// The client started a TLS handshake, but the server did not respond with TLS.
    NotTls,
    /// The client used plaintext, but the server responded with TLS.
    UnexpectedTls,
    /// The server responded with HTTP/1 instead of HTTP/2.
    UnexpectedHttp1,
    /// The connection was closed before the server sent any data.
    Closed,
    /// The server accepted the connection, but sent nothing within the given timeout.
    PrefaceTimeout(Duration),
    /// The server's certificate is not signed by a trusted CA.
    #[cfg(feature = "tls")]
    UnknownAuthority(Option<tls::CertSummary>),
    /// The server's certificate has expired or is not yet valid.
    #[cfg(feature = "tls")]
    ExpiredOrNotYetValid(tls::CertSummary),
    /// The server's certificate is not valid for the host name.
    #[cfg(feature = "tls")]
    WrongName {
        /// Host name that the client expected.
        host: String,
        /// Details of the certificate that the server presented.
        cert: tls::CertSummary,
    },
    /// The server rejected the TLS handshake. Holds Go's text for the TLS alert.
    Alert(String),
    /// The client was connected, but the deadline expired before the response arrived.
    NoResponse,
    /// The server returned an error.
    Rejected {
        /// The gRPC status code.
        code: Code,
        /// The server's error message.
        message: String,
        /// Encoded size of the request, in bytes.
        request_bytes: usize,
    },
    /// The connection broke during a call.
    Broken(String),
    /// Any other failure. Holds the error text.
    Other(String),
}

/// An endpoint and the cause of its latest failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The endpoint as written in the configuration.
    pub endpoint: String,
    /// Why the last call to the endpoint failed.
    pub cause: Cause,
}

/// The latest failure cause of each endpoint. Shared between clones, and between clients derived
/// from one another.
#[derive(Clone, Debug, Default)]
pub struct Failures(Arc<Mutex<BTreeMap<String, Cause>>>);

impl Failures {
    /// Records the failure cause of `endpoint`, replacing any earlier one.
    pub fn record(&self, endpoint: &str, cause: Cause) {
        let mut causes = self.0.lock();
        if causes.len() < ENDPOINTS_MAX || causes.contains_key(endpoint) {
            causes.insert(endpoint.to_owned(), cause.truncated());
        }
    }

    /// Records the failure cause of `endpoint` unless it already has one.
    pub(crate) fn record_if_absent(&self, endpoint: &str, cause: Cause) {
        let is_known = self.0.lock().contains_key(endpoint);
        if !is_known {
            self.record(endpoint, cause);
        }
    }

    /// Clears the recorded causes of `endpoints`.
    pub fn clear<'a>(&self, endpoints: impl IntoIterator<Item = &'a String>) {
        let mut causes = self.0.lock();
        for endpoint in endpoints {
            causes.remove(endpoint);
        }
    }

    /// Returns whether no failure is recorded.
    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the recorded failures, sorted by endpoint.
    pub fn list(&self) -> Vec<Failure> {
        let causes = self.0.lock();
        causes
            .iter()
            .map(|(endpoint, cause)| Failure { endpoint: endpoint.clone(), cause: cause.clone() })
            .collect()
    }
}

impl Cause {
    /// Creates the cause for a standard etcd error that the caller inferred from a member's state
    /// instead of receiving it.
    pub fn rejected(error: &api::Error) -> Cause {
        Cause::Rejected {
            code: Code::from_i32(error.code() as i32),
            message: error.message().to_owned(),
            request_bytes: 0,
        }
    }

    /// Truncates the message to `TEXT_BYTES_MAX`.
    fn truncated(mut self) -> Cause {
        let text = match &mut self {
            Cause::Unresolved(text)
            | Cause::Unreachable(text)
            | Cause::Alert(text)
            | Cause::Broken(text)
            | Cause::Other(text)
            | Cause::Rejected { message: text, .. } => text,
            _ => return self,
        };

        if text.len() > TEXT_BYTES_MAX {
            let end = (0..=TEXT_BYTES_MAX).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
            text.truncate(end);
        }
        self
    }

    /// Classifies an OS error from `connect`.
    pub(crate) fn from_connect_error(e: &io::Error) -> Cause {
        match e.kind() {
            io::ErrorKind::ConnectionRefused => Cause::Refused,
            io::ErrorKind::NotFound => Cause::NoSocket,
            io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable
            | io::ErrorKind::TimedOut => Cause::Unreachable(gocompat::format_os_error(e)),
            _ => Cause::Other(e.to_string()),
        }
    }

    /// Classifies a failed TLS handshake with `host`.
    #[cfg(feature = "tls")]
    pub(crate) fn from_handshake_error(host: &str, failed: tls::HandshakeError) -> Cause {
        use tls::HandshakeErrorKind;
        match (failed.reason, failed.peer_cert) {
            (HandshakeErrorKind::NotTls, _) => Cause::NotTls,
            (HandshakeErrorKind::Closed, _) => Cause::Closed,
            (HandshakeErrorKind::UnknownAuthority, cert) => Cause::UnknownAuthority(cert),
            (HandshakeErrorKind::OutsideValidity, Some(cert)) => Cause::ExpiredOrNotYetValid(cert),
            (HandshakeErrorKind::HostnameMismatch, Some(cert)) => {
                Cause::WrongName { host: host.to_owned(), cert }
            }
            (HandshakeErrorKind::Alert(alert), _) => Cause::Alert(alert),
            _ => Cause::Other(failed.text),
        }
    }

    /// Classifies a read error that occurred before the server's HTTP/2 preface arrived.
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only TLS has alerts"))]
    pub(crate) fn from_preface_error(reason: &str) -> Cause {
        #[cfg(feature = "tls")]
        if let Some(alert) = tls::alert(reason) {
            return Cause::Alert(alert.to_owned());
        }
        Cause::Closed
    }

    /// Detects from the server's first bytes that it uses TLS or HTTP/1 instead of HTTP/2.
    pub(crate) fn from_first_bytes(bytes: &[u8]) -> Option<Cause> {
        /// TLS record types that a server may send first: alert and handshake.
        const RECORDS: [u8; 2] = [0x15, 0x16];
        match bytes {
            [kind, 3, ..] if RECORDS.contains(kind) => Some(Cause::UnexpectedTls),
            _ if bytes.starts_with(b"HTTP/1") => Some(Cause::UnexpectedHttp1),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Cause, ENDPOINTS_MAX, Failures, TEXT_BYTES_MAX};

    #[test]
    fn latest_cause_is_kept_until_cleared() {
        let failures = Failures::default();
        failures.record("a", Cause::Refused);
        failures.record("b", Cause::NotTls);
        failures.record("a", Cause::Closed);
        failures.record_if_absent("a", Cause::Refused);

        let causes: Vec<Cause> = failures.list().into_iter().map(|failure| failure.cause).collect();
        assert_eq!(causes, [Cause::Closed, Cause::NotTls]);

        failures.clear(&["a".to_owned()]);
        assert_eq!(
            failures.list().iter().map(|failure| failure.endpoint.as_str()).collect::<Vec<_>>(),
            ["b"]
        );
    }

    #[test]
    fn recorded_causes_are_bounded() {
        let failures = Failures::default();
        for n in 0..2 * ENDPOINTS_MAX {
            failures.record(&n.to_string(), Cause::Other("ä".repeat(TEXT_BYTES_MAX)));
        }

        let list = failures.list();
        assert_eq!(list.len(), ENDPOINTS_MAX);
        for failure in list {
            assert!(matches!(failure.cause, Cause::Other(text) if text.len() <= TEXT_BYTES_MAX));
        }
    }

    #[test]
    fn first_bytes_identify_the_protocol() {
        assert_eq!(Cause::from_first_bytes(&[0x15, 3, 1, 0, 2, 2, 70]), Some(Cause::UnexpectedTls));
        assert_eq!(
            Cause::from_first_bytes(b"HTTP/1.0 400 Bad Request"),
            Some(Cause::UnexpectedHttp1)
        );

        // An HTTP/2 SETTINGS frame.
        assert_eq!(Cause::from_first_bytes(&[0, 0, 18, 4, 0, 0, 0, 0, 0]), None);
        assert_eq!(Cause::from_first_bytes(&[]), None);
    }
}
