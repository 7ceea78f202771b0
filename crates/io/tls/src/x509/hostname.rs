//! Host name matching, following Go's `Certificate.VerifyHostname`.
//!
//! Only subject alternative names count. A wildcard must be the whole first label and matches
//! exactly one label. There is no minimum number of labels after it, so `*.etcd` matches
//! `etcd-2.etcd`.

use super::{CertNames, Certificate};
use std::net::IpAddr;

/// Number of SANs from which a host name mismatch error reports their count instead of listing
/// them.
const LISTED_MAX: usize = 100;

impl Certificate {
    /// Checks that the certificate is valid for `host`, a DNS name or an IP address with optional
    /// brackets and zone.
    ///
    /// # Errors
    /// Returns Go's message if no SAN matches.
    pub fn verify_hostname(&self, host: &str) -> Result<(), String> {
        let names = self.names();
        let unbracketed =
            host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let address = unbracketed.split('%').next().unwrap_or_default();
        let (host, is_valid) = match address.parse::<IpAddr>() {
            Ok(ip) => (address, names.ips.contains(&ip.to_canonical())),
            Err(_) => (host, names.dns.iter().any(|pattern| matches(pattern, host))),
        };

        if is_valid {
            Ok(())
        } else if self.extensions.alt_names.is_none() && labels_match(&names.common_name, host) {
            Err("x509: certificate relies on legacy Common Name field, use SANs instead".into())
        } else {
            Err(names.mismatch(host))
        }
    }
}

impl CertNames {
    /// Returns Go's message for a host that is not among these names.
    pub(crate) fn mismatch(&self, host: &str) -> String {
        let is_ip = host.parse::<IpAddr>().is_ok();
        let (valid, kind) = if is_ip {
            (self.ips.iter().map(IpAddr::to_string).collect(), "IP SANs")
        } else {
            (self.dns.clone(), "names")
        };

        match (valid.len(), valid.join(", ").as_str()) {
            (0, _) if is_ip => {
                format!(
                    "x509: cannot validate certificate for {host} because it doesn't contain any \
                     IP SANs"
                )
            }
            (_, "") => {
                format!("x509: certificate is not valid for any names, but wanted to match {host}")
            }
            (count @ LISTED_MAX.., _) => {
                format!("x509: certificate is valid for {count} {kind}, but none matched {host}")
            }
            (_, list) => format!("x509: certificate is valid for {list}, not {host}"),
        }
    }
}

/// Returns whether a DNS SAN matches `host`. Names that are not well-formed host names are compared
/// literally.
fn matches(pattern: &str, host: &str) -> bool {
    let pattern_domain = pattern.strip_prefix("*.").unwrap_or(pattern);
    let host_domain = host.strip_suffix('.').unwrap_or(host);

    if is_hostname(pattern_domain) && is_hostname(host_domain) {
        labels_match(pattern, host)
    } else {
        !matches!(host, "" | ".") && pattern.eq_ignore_ascii_case(host)
    }
}

fn labels_match(pattern: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);

    match pattern.strip_prefix('*') {
        Some(parent) if parent.is_empty() || parent.starts_with('.') => {
            let host_parent = host.find('.').map_or("", |dot| &host[dot..]);
            parent.eq_ignore_ascii_case(host_parent)
        }
        _ => !pattern.is_empty() && pattern.eq_ignore_ascii_case(host),
    }
}

fn is_hostname(name: &str) -> bool {
    name.split('.').all(|label| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed)
    })
}
