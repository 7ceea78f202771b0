//! Validation of TLS settings, which Go etcd performs even if TLS is not used.

use super::table::Config;
use gocompat::quote;

/// Valid names for `--cipher-suites`: those of Go 1.26, followed by etcd's two legacy aliases.
const SUITES: &[&str] = &[
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
];

/// Validates `--tls-min-version` and `--tls-max-version`.
///
/// # Errors
/// Fails if a version is unknown, the minimum exceeds the maximum, or cipher suites are set while
/// only TLS 1.3 is enabled.
pub fn check_versions(config: &Config) -> Result<(), String> {
    let min_name = &config.tls_min_version;
    let max_name = &config.tls_max_version;
    let min = version(min_name)?;
    let max = version(max_name)?;

    if max != 0 && min > max {
        return Err(format!("min version ({min_name}) is greater than max version ({max_name})"));
    }
    if min == TLS13 && !config.cipher_suites.is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".into());
    }

    Ok(())
}

/// Validates `--cipher-suites`.
///
/// # Errors
/// Returns Go etcd's message for the first unknown suite.
pub fn check_cipher_suites(config: &Config) -> Result<(), String> {
    match config.cipher_suites.iter().find(|suite| !SUITES.contains(&suite.as_str())) {
        Some(suite) => Err(format!("unexpected TLS cipher suite {}", quote(suite))),
        None => Ok(()),
    }
}

/// Converts a validated TLS version flag. Returns `None` if it is unset.
pub fn tls_version(text: &str) -> Option<tls::Version> {
    match text {
        "TLS1.2" => Some(tls::Version::Tls12),
        "TLS1.3" => Some(tls::Version::Tls13),
        _ => None,
    }
}

const TLS12: u8 = 12;
const TLS13: u8 = 13;

/// Parses a TLS version flag into a comparable number, or 0 if it is unset.
fn version(text: &str) -> Result<u8, String> {
    match text {
        "" => Ok(0),
        "TLS1.2" => Ok(TLS12),
        "TLS1.3" => Ok(TLS13),
        other => {
            Err(format!("unexpected TLS version {} (must be one of: TLS1.2, TLS1.3)", quote(other)))
        }
    }
}
