//! Formats TLS errors like Go's `crypto/tls` and `crypto/x509`, because operators search etcd's
//! logs for those messages.

use crate::x509::der::EPOCH;
use jiff::SignedDuration;
use rustls::{AlertDescription, Error, PeerIncompatible};
use std::io;
use std::time::SystemTime;

/// Formats an error from a TLS handshake, read or write the way Go does.
pub fn format_error(e: &io::Error) -> String {
    match e.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(error) => format_rustls_error(error),
        None => match e.kind() {
            io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
            io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
            _ => gocompat::format_os_error(e),
        },
    }
}

/// Prefix of Go's message for a TLS alert received from the remote side.
const ALERT_PREFIX: &str = "remote error: tls: ";

/// Extracts the alert description from a message returned by [`format_error`], if it has one.
pub fn alert(message: &str) -> Option<&str> {
    message.strip_prefix(ALERT_PREFIX)
}

/// Returns Go's message for a rustls error.
pub(crate) fn format_rustls_error(error: &Error) -> String {
    match error {
        Error::AlertReceived(alert) => format!("{ALERT_PREFIX}{}", alert_text(*alert)),
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidMessage(_) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        Error::NoApplicationProtocol => {
            "tls: client requested unsupported application protocols".to_owned()
        }
        Error::PeerIncompatible(reason) => format!("tls: {}", incompatibility_text(reason)),
        other => format!("tls: {other}"),
    }
}

fn incompatibility_text(reason: &PeerIncompatible) -> String {
    match reason {
        PeerIncompatible::NoCipherSuitesInCommon => {
            "no cipher suite supported by both client and server".to_owned()
        }
        PeerIncompatible::ServerDoesNotSupportTls12Or13
        | PeerIncompatible::SupportedVersionsExtensionRequired
        | PeerIncompatible::Tls12NotOffered
        | PeerIncompatible::Tls12NotOfferedOrEnabled
        | PeerIncompatible::Tls13RequiredForQuic => {
            "client offered only unsupported versions".to_owned()
        }
        PeerIncompatible::NoSignatureSchemesInCommon => {
            "peer doesn't support any of the certificate's signature algorithms".to_owned()
        }
        other => format!("{other:?}"),
    }
}

/// Returns Go's description of a TLS alert (`alertText`).
pub(crate) fn alert_text(alert: AlertDescription) -> String {
    use AlertDescription as A;
    let text = match alert {
        A::CloseNotify => "close notify",
        A::UnexpectedMessage => "unexpected message",
        A::BadRecordMac => "bad record MAC",
        A::RecordOverflow => "record overflow",
        A::HandshakeFailure => "handshake failure",
        A::BadCertificate => "bad certificate",
        A::UnsupportedCertificate => "unsupported certificate",
        A::CertificateRevoked => "revoked certificate",
        A::CertificateExpired => "expired certificate",
        A::CertificateUnknown => "unknown certificate",
        A::IllegalParameter => "illegal parameter",
        A::UnknownCA => "unknown certificate authority",
        A::AccessDenied => "access denied",
        A::DecodeError => "error decoding message",
        A::DecryptError => "error decrypting message",
        A::ProtocolVersion => "protocol version not supported",
        A::InsufficientSecurity => "insufficient security level",
        A::InternalError => "internal error",
        A::UserCanceled => "user canceled",
        A::MissingExtension => "missing extension",
        A::UnsupportedExtension => "unsupported extension",
        A::UnrecognisedName => "unrecognized name",
        A::CertificateRequired => "certificate required",
        A::NoApplicationProtocol => "no application protocol",
        other => return format!("{other:?}"),
    };

    text.to_owned()
}

/// Formats a time as RFC 3339 in UTC, with whole seconds.
pub fn format_time(time: SystemTime) -> String {
    let seconds = time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |d| d.as_secs());
    rfc3339(i64::try_from(seconds).unwrap_or(i64::MAX))
}

/// Formats seconds since the Unix epoch as RFC 3339 in UTC.
pub(crate) fn rfc3339(seconds: i64) -> String {
    format!("{}Z", EPOCH.saturating_add(SignedDuration::from_secs(seconds)))
}
