//! Verifies the certificates of an open connection again.
//!
//! Only a revocation ends an established connection. A client whose CA is no longer trusted
//! therefore works until it has to reconnect, which may be months later.

use crate::material::Material;
use crate::rejection::RejectionKind;
use crate::server::ServerStream;
use crate::store::CertStore;
use crate::verify::Verifier;
use crate::x509::{CertSummary, Certificate};
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

/// Time for which a result is reused if no file changes. It bounds how late the expiry of a CA
/// shows.
const REUSE: Duration = Duration::from_secs(60);

/// The certificates that a client has presented in a successful handshake.
#[derive(Debug)]
pub struct ClientChain {
    /// The client's own certificate, followed by any intermediate ones.
    certificates: Vec<CertificateDer<'static>>,
    summary: CertSummary,
    store: Arc<CertStore>,
    latest: Mutex<Option<Check>>,
}

/// Why a new handshake with a [`ClientChain`] would fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub kind: RejectionKind,
    /// The error message, as Go formats it.
    pub error: String,
}

#[derive(Debug)]
struct Check {
    material: Weak<Material>,
    at: SystemTime,
    reuse_until: SystemTime,
    result: Result<(), Refusal>,
}

impl ClientChain {
    /// Returns the chain of the client of `stream`, or `None` if it has presented none.
    pub(crate) fn of<S>(stream: &ServerStream<S>, store: &Arc<CertStore>) -> Option<ClientChain> {
        let (_, connection) = stream.inner.get_ref();
        let certificates = connection.peer_certificates()?;
        // The certificate already parsed successfully during verification.
        let leaf = Certificate::parse(certificates.first()?).ok()?;

        Some(ClientChain {
            certificates: certificates.to_vec(),
            summary: leaf.summary(),
            store: store.clone(),
            latest: Mutex::new(None),
        })
    }

    /// Returns the summary of the client's own certificate.
    pub fn summary(&self) -> &CertSummary {
        &self.summary
    }

    /// Returns the encoded certificates. Equal chains verify alike.
    pub fn encoded(&self) -> Vec<&[u8]> {
        self.certificates.iter().map(|certificate| &certificate[..]).collect()
    }

    /// Returns the latest result of [`ClientChain::verify`], if it still holds at `now`.
    pub fn cached(&self, now: SystemTime) -> Option<Result<(), Refusal>> {
        let latest = self.latest.lock();
        let check = latest.as_ref()?;

        let has_same_files = check.material.ptr_eq(&Arc::downgrade(&self.store.material()));
        (has_same_files && now < check.reuse_until).then(|| check.result.clone())
    }

    /// Returns the time of the latest [`ClientChain::verify`], if there has been one.
    pub fn verified_at(&self) -> Option<SystemTime> {
        self.latest.lock().as_ref().map(|check| check.at)
    }

    /// Verifies the chain as a handshake at `now` would, with the files that are now in use.
    ///
    /// Unlike a handshake, it reports the expiry of the client's own certificate only if that is
    /// the only fault. An expiry may be routine, and must not hide a removed CA or a revocation.
    ///
    /// # Errors
    /// Such a handshake would fail.
    pub fn verify(&self, now: SystemTime) -> Result<(), Refusal> {
        let material = self.store.material();
        let mut result = self.verify_with(&material, now);

        // Verification stops at the expiry, so repeat it for the last second of the validity.
        if now > self.summary.not_after
            && let Err(refusal) = self.verify_with(&material, self.summary.not_after)
            && refusal.kind != RejectionKind::Expired
        {
            result = Err(refusal);
        }

        let mut reuse_until = now + REUSE;
        if result.is_ok() {
            reuse_until = reuse_until.min(self.summary.not_after);
        }

        let material = Arc::downgrade(&material);
        *self.latest.lock() =
            Some(Check { material, at: now, reuse_until, result: result.clone() });
        result
    }

    fn verify_with(&self, material: &Arc<Material>, now: SystemTime) -> Result<(), Refusal> {
        let without_roots = |error| Refusal { kind: RejectionKind::UnknownAuthority, error };
        let verifier = Verifier {
            settings: self.store.settings().clone(),
            material: material.clone(),
            roots: Some(self.store.roots(material).map_err(without_roots)?),
            host: None,
            is_masked: false,
            report: Arc::default(),
        };

        let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let now = UnixTime::since_unix_epoch(since_epoch);
        let _ = verifier.verify(&self.certificates[0], &self.certificates[1..], now);

        let details = verifier.report.take();
        match details.kind.zip(details.error) {
            Some((kind, error)) => Err(Refusal { kind, error }),
            None => Ok(()),
        }
    }
}
