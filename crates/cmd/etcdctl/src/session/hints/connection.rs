//! Hints for network, protocol and TLS failures.

use super::HintContext;
use crate::output::text::shell_quoted;
use client::{Address, Cause};
use std::net::IpAddr;
use std::time::SystemTime;

/// The default peer port, which is often mistaken for the client port.
const PEER_PORT: &str = ":2380";

/// Returns the cause and remedy for a connection failure.
pub fn hint(context: &HintContext, endpoint: &str, cause: &Cause) -> String {
    let address = Address::parse(endpoint);
    let authority = address.authority();
    let prefix = context.prefix;

    match cause {
        Cause::Unresolved(reason) => unresolved(endpoint, reason),
        Cause::Refused => format!(
            "connection refused; start the member, or use an address from its \
             --listen-client-urls: --endpoints=HOST:2379{}",
            peer_port(authority)
        ),
        Cause::NoSocket => {
            "no such socket file; use the path from the server's --listen-client-urls".into()
        }
        Cause::Unreachable(reason) => {
            format!(
                "host unreachable ({reason}); check the address and routing, or use another \
                 member: --endpoints=HOST:2379"
            )
        }
        Cause::DialTimeout(waited) => format!(
            "no connection within {}: the address is wrong, a firewall drops the traffic, the \
             host is down, or the member still waits to join its cluster; see its log, use another \
             member (--endpoints=HOST:2379), or --dial-timeout=10s on a slow network",
            gocompat::format_duration(*waited)
        ),
        Cause::NotTls => format!(
            "the server does not use TLS; use --endpoints={} (without --{prefix}cacert, \
             --{prefix}cert and --{prefix}key)",
            with_scheme(&address, "")
        ),
        Cause::UnexpectedTls => tls_required(context, &address),
        Cause::UnexpectedHttp1 => format!(
            "this HTTP server is not an etcd gRPC endpoint; use an address from a member's \
             --listen-client-urls{}",
            peer_port(authority)
        ),
        Cause::Closed => format!(
            "the server closed the connection without responding: it is not etcd, this is a peer \
             port, a proxy rejected the connection, or the member still waits to join its cluster; \
             use an address from a member's --listen-client-urls{}",
            peer_port(authority)
        ),
        Cause::PrefaceTimeout(waited) => format!(
            "the server accepted the connection but sent nothing for {}: it is suspended, hung or \
             not etcd, or still waits to join its cluster; check the process and its log, or use \
             another member: --endpoints=HOST:2379",
            gocompat::format_duration(*waited)
        ),
        Cause::UnknownAuthority(cert) => unknown_authority(context, cert.as_ref()),
        Cause::ExpiredOrNotYetValid(cert) => format!(
            "{}; replace the server's --cert-file and --key-file (no restart is needed)",
            validity_problem("the server certificate", cert)
        ),
        Cause::WrongName { host, cert } => wrong_name(host, &cert.names),
        Cause::Alert(alert) => refused_certificate(context, alert),
        Cause::Broken(_) => "the connection broke during the call: the member stopped or the \
                             network failed; check whether a write was applied before you retry it"
            .into(),
        Cause::Other(reason) if reason.contains("no system root certificates") => {
            unknown_authority(context, None)
        }
        other => format!("{}; see docs/reference/errors.md", plain(other)),
    }
}

fn plain(cause: &Cause) -> String {
    match cause {
        Cause::Other(reason) => reason.clone(),
        other => format!("{other:?}"),
    }
}

fn peer_port(authority: &str) -> &'static str {
    if authority.ends_with(PEER_PORT) {
        " (2380 is the peer port, 2379 is the client port)"
    } else {
        ""
    }
}

fn unresolved(endpoint: &str, reason: &str) -> String {
    if let Some((host, port)) = host_and_port(endpoint) {
        return format!(
            "cannot resolve {host} ({reason}); check the host name and DNS, or use an IP address: \
             --endpoints=ADDRESS:{port}"
        );
    }

    // Help texts show a list in brackets, which people then copy.
    let corrections = [endpoint.trim_matches(['[', ']']).to_owned(), format!("{endpoint}:2379")];
    let valid = corrections.iter().find(|correction| host_and_port(correction).is_some());
    let example = shell_quoted(valid.map_or("HOST:2379", String::as_str));
    format!("the endpoint is not in HOST:PORT form ({reason}); use --endpoints={example}")
}

/// Returns the host and port of an endpoint, or `None` if either is malformed.
fn host_and_port(endpoint: &str) -> Option<(String, u16)> {
    let address = Address::parse(endpoint);
    let (host, port) = gocompat::split_host_port(address.authority())?;

    let is_name = host.contains(char::is_alphabetic)
        && host.chars().all(|c| c.is_alphanumeric() || "-._".contains(c));
    let is_valid = is_name || gocompat::without_zone(host).parse::<IpAddr>().is_ok();
    is_valid.then_some((host.to_owned(), port.parse().ok()?))
}

/// Formats `address` as an argument with a scheme. `suffix` is `s` for TLS, and otherwise empty.
fn with_scheme(address: &Address, suffix: &str) -> String {
    shell_quoted(&match address {
        Address::Tcp(authority) => format!("http{suffix}://{authority}"),
        Address::Unix(path) => format!("unix{suffix}://{path}"),
    })
}

fn tls_required(context: &HintContext, address: &Address) -> String {
    let prefix = context.prefix;
    let ca = context.tls_file(|tls| &tls.trusted_ca).unwrap_or_else(|| "FILE".into());
    format!(
        "the server requires TLS; use --endpoints={} --{prefix}cacert={}",
        with_scheme(address, "s"),
        shell_quoted(&ca)
    )
}

fn unknown_authority(context: &HintContext, cert: Option<&tls::CertSummary>) -> String {
    let prefix = context.prefix;
    let issuer = cert.map(|cert| cert.issuer.as_str()).filter(|issuer| !issuer.is_empty());
    let issuer = issuer.map_or("an unnamed CA".to_owned(), gocompat::quote);

    match context.tls_file(|tls| &tls.trusted_ca) {
        Some(file) => format!(
            "the server certificate is signed by {issuer}, which is not in {file}; pass \
             --{prefix}cacert=FILE with the CA that signed the server's --cert-file"
        ),
        None => format!(
            "the server certificate is signed by {issuer}, which this system does not trust; pass \
             --{prefix}cacert=FILE with the CA that signed the server's --cert-file"
        ),
    }
}

/// Describes a certificate that has expired or is not yet valid. `subject` starts the sentence.
fn validity_problem(subject: &str, cert: &tls::CertSummary) -> String {
    let now = SystemTime::now();
    match now.duration_since(cert.not_after) {
        Ok(past) => {
            let days = past.as_secs() / 86_400;
            format!(
                "{subject} expired {days} days ago, at {} (valid from {})",
                tls::format_time(cert.not_after),
                tls::format_time(cert.not_before)
            )
        }
        Err(_) => format!(
            "{subject} is not valid before {}, but the current time is {}: a clock may be wrong",
            tls::format_time(cert.not_before),
            tls::format_time(now)
        ),
    }
}

fn wrong_name(host: &str, names: &tls::CertNames) -> String {
    let mut all = names.dns.clone();
    all.extend(names.ips.iter().map(ToString::to_string));

    let valid = if all.is_empty() { "no names".to_owned() } else { all.join(", ") };
    let suggestion = all.first().map_or(String::new(), |first| {
        let authority = gocompat::join_host_port(&first.replace('*', "NAME"), "PORT");
        let url = with_scheme(&Address::Tcp(authority), "s");
        format!("use one of those names (--endpoints={url}), or ")
    });

    format!(
        "the server certificate is valid for {valid}, not for {host}; {suggestion}reissue it with \
         {host} as a subject alternative name"
    )
}

/// Returns the hint for a client certificate that is missing or that the server rejected.
fn refused_certificate(context: &HintContext, alert: &str) -> String {
    let prefix = context.prefix;
    let Some(file) = context.tls_file(|tls| &tls.cert) else {
        return format!(
            "the server requires a client certificate ({alert}); pass --{prefix}cert=FILE \
             --{prefix}key=FILE with a certificate signed by a CA in the server's \
             --trusted-ca-file"
        );
    };

    let Ok(cert) = tls::read_cert_summary(&file) else {
        return format!(
            "the server rejected the client certificate {file} ({alert}); pass another with \
             --{prefix}cert=FILE --{prefix}key=FILE"
        );
    };

    let now = SystemTime::now();
    let subject = format!("the server rejected the client certificate {file}, which");
    if now > cert.not_after || now < cert.not_before {
        return format!(
            "{} ({alert}); pass a valid certificate with --{prefix}cert=FILE --{prefix}key=FILE",
            validity_problem(&subject, &cert)
        );
    }

    let issuer = gocompat::quote(&cert.issuer);
    format!(
        "{subject} is signed by {issuer} ({alert}): either {issuer} is not in the server's \
         --trusted-ca-file, or --client-cert-allowed-hostname, --client-crl-file or the \
         certificate's key usage forbids it; pass another with --{prefix}cert=FILE \
         --{prefix}key=FILE"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_suggests(endpoint: &str, cause: &Cause, expected: &str) {
        let hint = hint(&HintContext::default(), endpoint, cause);
        let (_, suggestion) = hint.split_once("--endpoints=").expect("there is a suggestion");
        assert_eq!(suggestion.split([' ', ')']).next(), Some(expected), "{hint}");
    }

    #[test]
    fn malformed_endpoint_gets_only_a_valid_correction() {
        for (endpoint, expected) in [
            ("[127.0.0.1:2379]", "127.0.0.1:2379"),
            ("[https://a:2379", "https://a:2379"),
            ("b:2379]", "b:2379"),
            ("localhost", "localhost:2379"),
            ("https://localhost", "https://localhost:2379"),
            ("[::1]", "'[::1]:2379'"),
            ("::1:2379", "HOST:2379"),
            ("2379", "HOST:2379"),
            ("a:99999", "HOST:2379"),
            ("a:", "HOST:2379"),
            ("a;2379", "HOST:2379"),
            ("tcp://a:2379", "HOST:2379"),
            ("", "HOST:2379"),
        ] {
            assert_suggests(endpoint, &Cause::Unresolved("invalid".into()), expected);
        }
    }

    #[test]
    fn suggested_scheme_fits_the_kind_of_address() {
        assert_suggests("unixs:///run/etcd", &Cause::NotTls, "unix:///run/etcd");
        assert_suggests("unix:etcd:0", &Cause::UnexpectedTls, "unixs://etcd:0");
        assert_suggests("[::1]:2379", &Cause::UnexpectedTls, "'https://[::1]:2379'");
    }
}
