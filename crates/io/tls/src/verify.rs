//! Authenticates the other side of a handshake. Client, peer and metrics listeners and all outgoing
//! connections use the same steps, in Go's order: parse the certificates, verify the chain, apply
//! the allow lists, check for revocation.

use crate::client::HandshakeErrorKind;
use crate::keys::{KeyType, SCHEMES};
use crate::material::{Material, Roots};
use crate::rejection::RejectionKind;
use crate::settings::Settings;
use crate::sni;
use crate::x509::{self, CertSummary, Certificate, Usage, VerifyError};
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved,
    SignatureScheme,
};
use std::sync::Arc;

/// The largest RSA key that Go's `crypto/tls` accepts from a peer, in bits. Larger keys make
/// verification slow.
const RSA_BITS_MAX: usize = 8192;

/// The error for which rustls sends the `bad_certificate` alert.
const BAD_CERTIFICATE: CertificateError = CertificateError::BadEncoding;

/// Carries the details of one verification to the caller of the handshake, because rustls's errors
/// cannot.
#[derive(Debug, Default)]
pub(crate) struct VerifyReport(Mutex<VerifyDetails>);

#[derive(Clone, Debug, Default)]
pub(crate) struct VerifyDetails {
    /// The certificate that the other side presented.
    pub peer_cert: Option<CertSummary>,
    /// The serial numbers of its chain, if that has passed a revocation list.
    pub serials: Vec<Vec<u8>>,
    /// Go's message for the rejection.
    pub error: Option<String>,
    /// The kind of rejection, if the chain was at fault.
    pub reason: Option<HandshakeErrorKind>,
    /// The kind of rejection, as a listener reports it. It is set together with `error`.
    pub kind: Option<RejectionKind>,
}

impl VerifyReport {
    pub fn take(&self) -> VerifyDetails {
        std::mem::take(&mut self.0.lock())
    }

    /// Records `message` and returns `error`, which selects the alert.
    fn reject(&self, message: String, error: CertificateError) -> Error {
        self.reject_as(RejectionKind::of_certificate(&error), message, error)
    }

    fn reject_as(&self, kind: RejectionKind, message: String, error: CertificateError) -> Error {
        let mut details = self.0.lock();
        details.kind = Some(kind);
        details.error = Some(message);
        error.into()
    }
}

/// The certificate verifier of one handshake.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub settings: Settings,
    pub material: Arc<Material>,
    /// The trusted CA certificates. `None` disables chain and host name verification
    /// (`--insecure-skip-tls-verify`).
    pub roots: Option<Arc<Roots>>,
    /// The host that a server's certificate must be valid for. `None` when verifying a client.
    pub host: Option<String>,
    /// Whether rustls has read a masked ClientHello (see the `sni` module).
    pub is_masked: bool,
    pub report: Arc<VerifyReport>,
}

impl Verifier {
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let reject = |message| self.report.reject(message, BAD_CERTIFICATE);

        // Record the leaf right away, so that the report has it even if a later step fails.
        let mut presented = vec![self.parse(leaf).map_err(reject)?];
        self.report.0.lock().peer_cert = Some(presented[0].summary());
        for other in others {
            presented.push(self.parse(other).map_err(reject)?);
        }
        let leaf = &presented[0];
        let intermediates = &presented[1..];

        if let Some(roots) = &self.roots {
            let usage = if self.host.is_some() { Usage::Server } else { Usage::Client };
            let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
            x509::verify(leaf, intermediates, &roots.pool, usage, self.host.as_deref(), now)
                .map_err(|error| self.reject_chain(&error))?;
        }

        if !self.is_allowed(leaf) {
            let message = "client certificate authentication failed".into();
            return Err(self.report.reject_as(RejectionKind::NotAllowed, message, BAD_CERTIFICATE));
        }

        let Some(revoked) = &self.material.revoked else { return Ok(()) };
        let serials = Vec::from_iter(presented.into_iter().map(|certificate| certificate.serial));
        revoked
            .check(&serials)
            .map_err(|text| self.report.reject(text, CertificateError::Revoked))?;

        self.report.0.lock().serials = serials;
        Ok(())
    }

    fn parse(&self, der: &[u8]) -> Result<Certificate, String> {
        let (side, description) = match self.host {
            Some(_) => ("server", "certificate from server"),
            None => ("client", "client certificate"),
        };
        let certificate = Certificate::parse(der)
            .map_err(|e| format!("tls: failed to parse {description}: {e}"))?;

        match certificate.key.as_ref().map(|key| key.kind) {
            Some(KeyType::Rsa(bits)) if bits > RSA_BITS_MAX => Err(format!(
                "tls: {side} sent certificate containing RSA key larger than {RSA_BITS_MAX} bits"
            )),
            _ => Ok(certificate),
        }
    }

    fn reject_chain(&self, error: &VerifyError) -> Error {
        let (reason, alert) = match error {
            VerifyError::UnknownAuthority(_) => {
                (HandshakeErrorKind::UnknownAuthority, CertificateError::UnknownIssuer)
            }
            VerifyError::OutsideValidity { .. } => {
                (HandshakeErrorKind::OutsideValidity, CertificateError::Expired)
            }
            VerifyError::Hostname(_) => (HandshakeErrorKind::HostnameMismatch, BAD_CERTIFICATE),
            _ => (HandshakeErrorKind::InvalidCertificate, BAD_CERTIFICATE),
        };

        self.report.0.lock().reason = Some(reason);
        self.report.reject(format!("tls: failed to verify certificate: {error}"), alert)
    }

    /// Applies the allowed common names or host names. As in Go, an unverified certificate is on
    /// neither list.
    fn is_allowed(&self, leaf: &Certificate) -> bool {
        let Settings { allowed_cns, allowed_hostnames, .. } = &self.settings;
        if allowed_cns.is_empty() && allowed_hostnames.is_empty() {
            return true;
        }
        if self.roots.is_none() {
            return false;
        }

        allowed_cns.contains(&leaf.subject.common_name)
            || allowed_hostnames.iter().any(|host| leaf.verify_hostname(host).is_ok())
    }

    /// Checks that the other side holds the private key of `leaf`.
    fn verify_signature(
        &self,
        message: &[u8],
        leaf: &[u8],
        signed: &DigitallySignedStruct,
        is_tls13: bool,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = Certificate::parse(leaf).ok().and_then(|leaf| leaf.key) else {
            let message = "tls: certificate contains an unsupported type of public key".into();
            return Err(self.report.reject(message, CertificateError::InvalidPurpose));
        };

        let scheme = SCHEMES
            .into_iter()
            .find(|(id, scheme)| *id == signed.scheme && key.supports(*scheme, is_tls13));
        let (_, scheme) = scheme.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;

        if let Err(e) = key.verify(scheme, message, signed.signature()) {
            let side = if self.host.is_some() { "server" } else { "client" };
            let message = format!("tls: invalid signature by the {side} certificate: {e}");
            return Err(self.report.reject(message, CertificateError::BadSignature));
        }
        Ok(HandshakeSignatureValid::assertion())
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.roots.as_ref().map_or(&[], |roots| &roots.hints)
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, others, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // In TLS 1.2, a client signs the handshake messages themselves, not their hash.
        if self.is_masked {
            return self.verify_signature(&sni::unmask(message), leaf, signed, false);
        }
        self.verify_signature(message, leaf, signed, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, leaf, signed, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.map(|(id, _)| id).into()
    }
}

impl ServerCertVerifier for Verifier {
    /// Uses `self.host` instead of rustls's name, which cannot represent every host name that Go
    /// accepts.
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, others, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, leaf, signed, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, leaf, signed, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.map(|(id, _)| id).into()
    }
}

#[cfg(test)]
mod tests;
