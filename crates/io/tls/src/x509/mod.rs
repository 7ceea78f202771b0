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

/// A summary of a certificate for diagnostics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertSummary {
    pub names: CertNames,
    /// The issuer's common name. Empty if it has none.
    pub issuer: String,
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}
