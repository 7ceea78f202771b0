//! X.509 parsing and verification with the same results and error messages as Go's `crypto/x509`.
//!
//! A cluster that migrates from Go etcd keeps its certificates, so stricter rules cause an outage
//! and laxer rules a privilege escalation. `verify/tests.rs` compares this module with Go on
//! generated chains.

mod certificate;
mod chain;
mod constraints;
mod crl;
pub(crate) mod der;
mod extensions;
mod hostname;
mod overlap;
mod policy;
mod uri;

pub(crate) use certificate::Certificate;
pub(crate) use chain::{Pool, Usage, VerifyError, verify};
pub(crate) use crl::Revoked;
pub use overlap::trusts_any_ca;

use std::net::IpAddr;
use std::time::SystemTime;

/// The identities in a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertNames {
    /// The subject's last common name, as in Go. Empty if it has none.
    pub common_name: String,
    /// The DNS subject alternative names.
    pub dns: Vec<String>,
    /// The IP subject alternative names. IPv4-mapped addresses are converted to IPv4.
    pub ips: Vec<IpAddr>,
    /// The URI subject alternative names, such as a SPIFFE ID.
    pub uris: Vec<String>,
}

impl CertNames {
    /// Returns the common name, or else the first URI or DNS name, or else an empty string.
    pub fn primary(&self) -> &str {
        let mut names = std::iter::once(&self.common_name).chain(&self.uris).chain(&self.dns);
        names.find(|name| !name.is_empty()).map_or("", String::as_str)
    }
}

/// A summary of a certificate for diagnostics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertSummary {
    pub names: CertNames,
    /// The issuer's common name. Empty if it has none.
    pub issuer: String,
    /// The authority key identifier, which tells CAs of the same name apart. It may be empty.
    pub issuer_key_id: Vec<u8>,
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}
