//! Checks that a peer's certificate matches its source address, so that a stolen certificate cannot
//! be used from another host (etcd `listener_tls.go`, `checkCertSAN`).

use crate::x509::CertNames;
use std::net::IpAddr;
use std::sync::Arc;

/// A reverse DNS lookup function. It may block.
pub type ReverseLookup = Arc<dyn Fn(IpAddr) -> Result<Vec<String>, String> + Send + Sync>;

/// Checks a certificate's SANs against the remote address. Succeeds if there are no SANs, an IP SAN
/// equals the address, a DNS SAN resolves to it, or a DNS SAN (possibly a wildcard) matches its
/// reverse lookup.
///
/// # Errors
/// Returns Go's message with a hint that mentions `skip_flag`, the flag that disables this check.
pub async fn check_address(
    names: &CertNames,
    remote: IpAddr,
    reverse_lookup: &ReverseLookup,
    skip_flag: &str,
) -> Result<(), String> {
    let remote = remote.to_canonical();
    let has_no_sans = names.ips.is_empty() && names.dns.is_empty();
    if has_no_sans || names.ips.iter().any(|ip| ip.to_canonical() == remote) {
        return Ok(());
    }

    let hint = format!(
        "issue a certificate that includes {remote} or one of its DNS names, or set {skip_flag}"
    );
    if names.dns.is_empty() {
        return Err(format!("{}: {hint}", names.mismatch(&remote.to_string())));
    }

    let reason = match is_host_in_dns(&names.dns, remote, reverse_lookup).await {
        Ok(true) => return Ok(()),
        Ok(false) => String::new(),
        Err(reason) => format!(" ({reason})"),
    };
    Err(format!("{}: {hint}", dns_mismatch_error(names, remote, &reason)))
}

fn dns_mismatch_error(names: &CertNames, remote: IpAddr, reason: &str) -> String {
    let remote = gocompat::quote(remote.to_string());
    format!(
        "tls: {remote} does not match any of DNSNames {}{reason}",
        gocompat::quote_all(&names.dns)
    )
}

async fn is_host_in_dns(
    names: &[String],
    remote: IpAddr,
    reverse_lookup: &ReverseLookup,
) -> Result<bool, String> {
    // Try forward lookups first. A wildcard cannot be resolved, so only a reverse lookup can
    // match it.
    let mut failure = None;
    for name in names.iter().filter(|name| !name.starts_with("*.")) {
        match tokio::net::lookup_host((name.as_str(), 0)).await {
            Ok(mut found) => {
                if found.any(|address| address.ip().to_canonical() == remote) {
                    return Ok(true);
                }
            }
            Err(e) => failure = Some(format!("lookup {name}: {}", gocompat::format_os_error(&e))),
        }
    }

    let reverse_lookup = reverse_lookup.clone();
    let lookup = tokio::task::spawn_blocking(move || reverse_lookup(remote));
    let hostnames = lookup.await.map_err(|e| e.to_string())??;
    if hostnames.iter().any(|hostname| names.iter().any(|name| matches(name, hostname))) {
        return Ok(true);
    }

    match failure {
        Some(failure) => Err(failure),
        None => Ok(false),
    }
}

/// Returns whether a DNS SAN, which may be `*.domain`, matches a host name, which may have a
/// trailing dot.
fn matches(name: &str, hostname: &str) -> bool {
    let hostname = hostname.strip_suffix('.').unwrap_or(hostname);
    match name.strip_prefix('*') {
        Some(domain) if domain.starts_with('.') => hostname.ends_with(domain),
        _ => hostname == name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sans(ips: &[&str], dns: &[&str]) -> CertNames {
        let ips = ips.iter().map(|ip| ip.parse().expect("invalid address")).collect();
        CertNames {
            common_name: String::new(),
            dns: dns.iter().map(|d| (*d).to_owned()).collect(),
            ips,
            uris: Vec::new(),
        }
    }

    async fn check(names: CertNames, remote: &str, reverse: &[&'static str]) -> Result<(), String> {
        let reverse: Vec<String> = reverse.iter().map(|name| (*name).to_owned()).collect();
        let reverse_lookup: ReverseLookup = Arc::new(move |_| Ok(reverse.clone()));
        check_address(&names, remote.parse().expect("invalid address"), &reverse_lookup, "--switch")
            .await
    }

    #[tokio::test]
    async fn sans_must_match_remote_address() {
        for (names, remote, reverse) in [
            (sans(&[], &[]), "10.0.0.1", &[][..]),
            (sans(&["10.0.0.1"], &[]), "10.0.0.1", &[]),
            (sans(&["10.0.0.1"], &["x.invalid"]), "::ffff:10.0.0.1", &[]),
            (sans(&[], &["localhost"]), "127.0.0.1", &[]),
            (sans(&["10.0.0.9"], &["*.example.com"]), "10.0.0.1", &["a.b.example.com."]),
            (sans(&[], &["a.invalid", "m1.example.com"]), "10.0.0.1", &["m1.example.com"]),
        ] {
            assert_eq!(check(names.clone(), remote, reverse).await, Ok(()), "{names:?} {remote}");
        }

        let error = check(sans(&["127.0.0.1"], &[]), "10.0.0.1", &[]).await.unwrap_err();
        assert!(
            error.starts_with("x509: certificate is valid for 127.0.0.1, not 10.0.0.1: issue"),
            "{error}"
        );

        let error =
            check(sans(&[], &["*.example.com"]), "10.0.0.1", &["example.com"]).await.unwrap_err();
        let text = "tls: \"10.0.0.1\" does not match any of DNSNames [\"*.example.com\"]: issue";
        assert!(error.starts_with(text), "{error}");
    }
}
