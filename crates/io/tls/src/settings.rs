//! TLS file paths and options (etcd `transport.TLSInfo`).

use crate::p521::P521;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ProtocolVersion, SupportedCipherSuite, SupportedProtocolVersion};

/// A TLS protocol version that etcd's flags accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    Tls12,
    Tls13,
}

/// TLS settings for one kind of listener and the corresponding outgoing connections. An empty path
/// means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub cert: String,
    pub key: String,
    /// Certificate file for outgoing connections. Defaults to `cert`.
    pub client_cert: String,
    pub client_key: String,
    /// CA file for verifying both clients and servers. Setting it makes a listener require client
    /// certificates.
    pub trusted_ca: String,
    /// Path of the certificate revocation list.
    pub crl: String,
    /// Whether clients must present a certificate.
    pub client_cert_auth: bool,
    /// If not empty, the remote certificate's common name must be in this list.
    pub allowed_cns: Vec<String>,
    /// If not empty, the remote certificate must be valid for one of these host names.
    pub allowed_hostnames: Vec<String>,
    pub min: Option<Version>,
    pub max: Option<Version>,
    /// IANA names of the allowed TLS 1.2 cipher suites. Empty allows all supported suites.
    pub suites: Vec<String>,
    /// Name to verify server certificates against, instead of the dialed host.
    pub server_name: Option<String>,
    /// Whether to skip verification of server certificates.
    pub skip_verify: bool,
    /// Certificates and a key that are in memory instead of in files.
    pub pem: Pem,
}

/// PEM contents in place of the files of [`Settings`]. An empty field means unset.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Pem {
    /// The certificate, followed by any intermediate CAs.
    pub cert: Vec<u8>,
    /// The certificate's private key.
    pub key: Vec<u8>,
    /// The trusted CAs.
    pub trusted_ca: Vec<u8>,
}

impl std::fmt::Debug for Pem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pem").finish_non_exhaustive()
    }
}

impl Settings {
    /// Returns whether neither a certificate nor a key is configured.
    pub fn is_empty(&self) -> bool {
        self.cert.is_empty() && self.key.is_empty() && self.pem.cert.is_empty()
    }

    /// Returns whether clients must present a certificate.
    pub fn requires_client_cert(&self) -> bool {
        self.client_cert_auth || !self.trusted_ca.is_empty() || !self.pem.trusted_ca.is_empty()
    }

    /// Checks that the settings are consistent.
    ///
    /// # Errors
    /// Returns Go etcd's message if a certificate and key are not given together, or if both allow
    /// lists are set.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.pem.cert.is_empty() != self.pem.key.is_empty() {
            return Err("pem.cert and pem.key must both be present".into());
        }
        for (name, file, text) in [
            ("cert", &self.cert, &self.pem.cert),
            ("trusted_ca", &self.trusted_ca, &self.pem.trusted_ca),
        ] {
            if !file.is_empty() && !text.is_empty() {
                return Err(format!("{name} and pem.{name} are both set; use only one"));
            }
        }

        if self.cert.is_empty() != self.key.is_empty() {
            let Settings { key, cert, .. } = self;
            return Err(format!(
                "KeyFile and CertFile must both be present[key: {key}, cert: {cert}]"
            ));
        }

        if self.client_cert.is_empty() != self.client_key.is_empty() {
            let Settings { client_key: key, client_cert: cert, .. } = self;
            return Err(format!(
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: \
                 {key}, cert: {cert}]"
            ));
        }

        if !self.allowed_cns.is_empty() && !self.allowed_hostnames.is_empty() {
            return Err(format!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns={}, hostnames={})",
                gocompat::quote_all(&self.allowed_cns),
                gocompat::quote_all(&self.allowed_hostnames)
            ));
        }

        Ok(())
    }

    /// Returns a crypto provider restricted to the configured cipher suites.
    ///
    /// # Errors
    /// Fails if none of the configured suites is supported.
    pub(crate) fn provider(&self) -> Result<CryptoProvider, String> {
        let mut provider = aws_lc_rs::default_provider();
        provider.kx_groups.extend([aws_lc_rs::kx_group::SECP256R1MLKEM768, &P521]);
        if self.suites.is_empty() {
            return Ok(provider);
        }

        for name in &self.suites {
            if !provider.cipher_suites.iter().any(|suite| is_named(suite, name)) {
                tracing::warn!(
                    suite = name,
                    hint = "remove it, and make sure that no client or peer depends on it",
                    "ignoring unsupported entry in --cipher-suites; only AEAD suites with forward \
                     secrecy are supported"
                );
            }
        }

        // As in Go, TLS 1.3 suites cannot be disabled.
        let is_listed =
            |suite: &SupportedCipherSuite| self.suites.iter().any(|name| is_named(suite, name));
        provider.cipher_suites.retain(|suite| suite.tls13().is_some() || is_listed(suite));

        if !provider.cipher_suites.iter().any(is_listed) {
            return Err(format!(
                "none of the cipher suites {} is supported; choose from {}",
                self.suites.join(","),
                supported_suite_names().join(",")
            ));
        }
        Ok(provider)
    }

    /// Returns the enabled protocol versions, newest first.
    pub(crate) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let in_range = |version: &&&SupportedProtocolVersion| {
            let version = match version.version {
                ProtocolVersion::TLSv1_3 => Version::Tls13,
                _ => Version::Tls12,
            };
            self.min.is_none_or(|min| version >= min) && self.max.is_none_or(|max| version <= max)
        };

        [&rustls::version::TLS13, &rustls::version::TLS12]
            .iter()
            .filter(in_range)
            .copied()
            .collect()
    }
}

/// Returns whether `name` refers to `suite`. Go accepts IANA names and two legacy names without the
/// hash suffix.
fn is_named(suite: &SupportedCipherSuite, name: &str) -> bool {
    let iana_name = iana(suite);
    iana_name == name || iana_name.strip_suffix("_SHA256") == Some(name)
}

/// Returns a suite's IANA name, which starts with `TLS_` where rustls uses `TLS13_`.
fn iana(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replacen("TLS13_", "TLS_", 1)
}

fn supported_suite_names() -> Vec<String> {
    let provider = aws_lc_rs::default_provider();
    provider.cipher_suites.iter().filter(|suite| suite.tls13().is_none()).map(iana).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enabled_suites(suites: &[&str]) -> Result<Vec<String>, String> {
        let suites = suites.iter().map(|s| (*s).to_owned()).collect();
        let provider = Settings { suites, ..Settings::default() }.provider()?;
        Ok(provider.cipher_suites.iter().filter(|s| s.tls13().is_none()).map(iana).collect())
    }

    #[test]
    fn cipher_suites_use_go_names() {
        let gcm = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        let chacha = "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305";

        assert_eq!(enabled_suites(&[gcm]).unwrap(), [gcm]);
        assert_eq!(enabled_suites(&[chacha]).unwrap(), [format!("{chacha}_SHA256")]);
        assert_eq!(enabled_suites(&["TLS_RSA_WITH_AES_128_CBC_SHA", gcm]).unwrap(), [gcm]);
        assert_eq!(enabled_suites(&[]).unwrap().len(), 6);
        assert!(enabled_suites(&["TLS_AES_128_GCM_SHA256"]).unwrap().is_empty());

        let error = enabled_suites(&["TLS_RSA_WITH_AES_128_CBC_SHA"]).unwrap_err();
        assert!(error.ends_with(&supported_suite_names().join(",")), "{error}");
    }

    #[test]
    fn inconsistent_settings_return_go_errors() {
        let text = |settings: Settings| settings.check().unwrap_err();
        let cert = || "c".to_owned();

        assert_eq!(
            text(Settings { cert: cert(), ..Settings::default() }),
            "KeyFile and CertFile must both be present[key: , cert: c]"
        );
        assert_eq!(
            text(Settings { client_cert: cert(), ..Settings::default() }),
            "ClientKeyFile and ClientCertFile must both be present or both absent: key: , cert: c]"
        );

        let both = Settings {
            allowed_cns: vec![cert()],
            allowed_hostnames: vec![cert()],
            ..Settings::default()
        };
        assert_eq!(
            text(both),
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"c\"], \
             hostnames=[\"c\"])"
        );
    }
}
