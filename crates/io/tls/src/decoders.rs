//! Entry points for the fuzzer (crate `oxetcd-fuzz`). They are not part of this crate's interface.

use crate::Settings;
use crate::material::Roots;
use crate::verify::Verifier;
use crate::x509::{Certificate, Revoked};
use rustls::pki_types::{CertificateDer, UnixTime};
use std::sync::Arc;
use std::time::Duration;

/// Returns the number of DNS and IP names in a DER certificate, or `None` if it is malformed.
pub fn count_names(der: &[u8]) -> Option<usize> {
    let names = Certificate::parse(der).ok()?.names();
    Some(names.dns.len() + names.ips.len())
}

/// Returns the number of entries in a revocation list, or `None` if it is malformed.
pub fn count_revoked(bytes: &[u8]) -> Option<usize> {
    Revoked::parse(bytes).ok().map(|revoked| revoked.count())
}

/// Returns whether the input is a CA bundle with at least one certificate.
pub fn is_bundle(text: &[u8]) -> bool {
    Roots::parse(text).is_ok_and(|roots| !roots.pool.is_empty())
}

/// Verifies chains against one CA, as a handshake does.
#[derive(Debug)]
pub struct ChainVerifier(Arc<Roots>);

impl ChainVerifier {
    /// Creates a verifier that trusts `ca`.
    ///
    /// # Errors
    /// `ca` is not a DER certificate.
    pub fn new(ca: &[u8]) -> Result<ChainVerifier, String> {
        let pool = [Certificate::parse(ca)?].into_iter().collect();
        Ok(ChainVerifier(Arc::new(Roots::new(pool))))
    }

    /// Returns whether the chain is accepted from a client, and from a server named `localhost`.
    pub fn accepts(&self, leaf: &[u8], others: &[&[u8]], unix_seconds: u64) -> [bool; 2] {
        let others: Vec<_> = others.iter().map(|der| CertificateDer::from(*der)).collect();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_seconds));

        [None, Some("localhost".to_owned())].map(|host| {
            let verifier = Verifier {
                settings: Settings::default(),
                material: Arc::default(),
                roots: Some(self.0.clone()),
                host,
                is_masked: false,
                report: Arc::default(),
            };
            verifier.verify(&leaf.into(), &others, now).is_ok()
        })
    }
}
