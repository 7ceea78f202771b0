//! Classifies the reasons for which a listener rejects a connection.

use rustls::{AlertDescription, CertificateError, Error};
use std::io;

/// Why a connection was rejected. Unlike the error message, it has no text that a client chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionKind {
    NoCertificate,
    UnknownAuthority,
    /// A certificate has expired, or is not yet valid.
    Expired,
    Revoked,
    /// The certificate lacks an allowed name, or the address that the client connects from.
    NotAllowed,
    /// Any other fault of the certificate, such as a wrong key usage.
    BadCertificate,
    /// The client has refused the server's certificate.
    UntrustedServer,
    /// Any other failure, such as a client without TLS or with no cipher suite in common.
    Handshake,
}

impl RejectionKind {
    pub const ALL: [RejectionKind; 8] = [
        RejectionKind::NoCertificate,
        RejectionKind::UnknownAuthority,
        RejectionKind::Expired,
        RejectionKind::Revoked,
        RejectionKind::NotAllowed,
        RejectionKind::BadCertificate,
        RejectionKind::UntrustedServer,
        RejectionKind::Handshake,
    ];

    /// Returns the name that metrics and reports use.
    pub fn name(self) -> &'static str {
        match self {
            RejectionKind::NoCertificate => "no_certificate",
            RejectionKind::UnknownAuthority => "unknown_authority",
            RejectionKind::Expired => "expired",
            RejectionKind::Revoked => "revoked",
            RejectionKind::NotAllowed => "not_allowed",
            RejectionKind::BadCertificate => "bad_certificate",
            RejectionKind::UntrustedServer => "untrusted_server",
            RejectionKind::Handshake => "handshake",
        }
    }

    /// Classifies the error with which the verifier has refused a certificate.
    pub(crate) fn of_certificate(error: &CertificateError) -> RejectionKind {
        match error {
            CertificateError::UnknownIssuer => RejectionKind::UnknownAuthority,
            CertificateError::Expired => RejectionKind::Expired,
            CertificateError::Revoked => RejectionKind::Revoked,
            _ => RejectionKind::BadCertificate,
        }
    }

    /// Classifies any other error of a server's handshake. Returns `None` if the client has left or
    /// stayed silent, as a load balancer's TCP probe does.
    pub(crate) fn of_handshake(error: &io::Error) -> Option<RejectionKind> {
        use AlertDescription as Alert;
        use io::ErrorKind as Kind;

        match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(Error::NoCertificatesPresented) => Some(RejectionKind::NoCertificate),
            Some(Error::AlertReceived(
                Alert::BadCertificate
                | Alert::CertificateExpired
                | Alert::CertificateRevoked
                | Alert::CertificateUnknown
                | Alert::UnknownCA
                | Alert::UnsupportedCertificate,
            )) => Some(RejectionKind::UntrustedServer),
            Some(_) => Some(RejectionKind::Handshake),
            None => match error.kind() {
                Kind::UnexpectedEof
                | Kind::ConnectionReset
                | Kind::ConnectionAborted
                | Kind::BrokenPipe
                | Kind::TimedOut => None,
                _ => Some(RejectionKind::Handshake),
            },
        }
    }
}
