//! What is known about a client before its first request.

use crate::accounting::owner::Owner;
use member::access::Origin;
use std::net::SocketAddr;
use std::sync::Arc;

/// The addresses and TLS identity of a client connection.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// Whether the client has presented a certificate, which has then been verified.
    pub has_certificate: bool,
    /// Whether the connection was opened while the member was hidden from ordinary clients.
    pub began_hidden: bool,
    /// The common name of the client certificate, if client certificate authentication is enabled.
    pub common_name: Option<Arc<String>>,
    /// The client's address. It is in an `Arc` because every call keeps it for logging.
    pub remote: Option<Arc<SocketAddr>>,
    /// The client's names for limits and the audit log.
    pub origin: Option<Arc<Origin>>,
    /// The local address on which the connection was accepted.
    pub local: Option<SocketAddr>,
    /// Identifies this connection for the accountant.
    pub owner: Owner,
}
