//! URIs in subject alternative names, such as SPIFFE IDs.

use super::constraints::is_domain;
use std::net::{Ipv4Addr, Ipv6Addr};

/// A URI that Go's `url.Parse` accepts and whose host, if it has one, is a plausible domain.
#[derive(Debug)]
pub(crate) struct Uri {
    pub text: String,
    /// The host and the port. Empty if the URI has no authority.
    host: String,
}

impl Uri {
    /// Returns `None` for a URI that makes Go reject the certificate.
    pub(super) fn parse(text: &str) -> Option<Uri> {
        // Take `scheme://authority/path?query#fragment` apart, starting with the fragment.
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        let has_control = rest.contains(|c: char| c.is_ascii_control());
        if rest.starts_with(':') || has_control || !has_valid_escapes(fragment) {
            return None;
        }

        // Split off the scheme, if there is one, and the query.
        let is_scheme = |scheme: &str| {
            scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                && consists_of_alphanumerics_and(scheme, "+-.")
        };
        let (scheme, rest) = match rest.split_once(':') {
            Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
            _ => ("", rest),
        };
        let rest = rest.split_once('?').map_or(rest, |(rest, _query)| rest);

        let (host, path) = match rest.strip_prefix("//") {
            Some(rest) => {
                let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
                (host_of(scheme, authority)?, path)
            }
            None if rest.starts_with('/') => (String::new(), rest),
            // An opaque URI, such as `urn:uuid:...`.
            None if !scheme.is_empty() => (String::new(), ""),
            // The first segment of a relative path must not contain a colon.
            None if rest.split('/').next()?.contains(':') => return None,
            None => (String::new(), rest),
        };

        if !has_valid_escapes(path) || !is_domain(&host) {
            return None;
        }
        Some(Uri { text: text.to_owned(), host })
    }

    /// Returns the domain to which name constraints apply.
    ///
    /// # Errors
    /// The URI has no host, or its host is an IP address.
    pub(super) fn domain(&self) -> Result<&str, String> {
        let unmatchable = |kind| {
            format!(
                "URI with {kind} ({}) cannot be matched against constraints",
                gocompat::quote(&self.text)
            )
        };

        let domain = self.host.rsplit_once(':').map_or(&*self.host, |(domain, _port)| domain);
        if self.host.is_empty() {
            Err(unmatchable("empty host"))
        } else if self.host.starts_with('[') || domain.parse::<Ipv4Addr>().is_ok() {
            Err(unmatchable("IP"))
        } else if domain.contains(':') || (domain != self.host && domain.contains(']')) {
            let cause = if domain.contains(':') { "too many colons" } else { "unexpected ']'" };
            Err(format!(
                "cannot parse URI host {}: address {}: {cause} in address",
                gocompat::quote(&self.host),
                self.host
            ))
        } else {
            Ok(domain)
        }
    }
}

/// Returns the host and port of `user@host:port`, or `None` if any of its parts is invalid.
fn host_of(scheme: &str, authority: &str) -> Option<String> {
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if !consists_of_alphanumerics_and(user, "-._:~!$&'()*+,;=%@") || !has_valid_escapes(user) {
        return None;
    }

    let (name, port) = match host.strip_prefix('[') {
        Some(literal) => (literal, port_after_ipv6(literal)?),
        None => {
            // Only schemes other than HTTP and HTTPS allow colons before the port.
            let is_web =
                scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
            let split = if is_web { host.split_once(':') } else { host.rsplit_once(':') };
            (host, split.map_or("", |(_, port)| port))
        }
    };

    // Accept only the escape `%25` in a host. The other escapes that Go allows there stand for
    // non-ASCII bytes, which a domain cannot contain.
    let is_name_valid =
        name.split("%25").all(|part| consists_of_alphanumerics_and(part, "-_.~!$&'()*+,;=:]<>\""));
    if !is_name_valid || !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(host.replace("%25", "%"))
}

/// Returns the port of `address%25zone]:port`, or an empty string if there is none. Returns `None`
/// if the IPv6 address is invalid, the zone is empty, or the bracket or colon is missing.
fn port_after_ipv6(literal: &str) -> Option<&str> {
    let (address, port) = literal.rsplit_once(']')?;
    let (address, zone) = match address.split_once("%25") {
        Some((ip, zone)) => (ip, Some(zone)),
        None => (address, None),
    };
    if address.parse::<Ipv6Addr>().is_err() || zone == Some("") {
        return None;
    }

    if port.is_empty() { Some(port) } else { port.strip_prefix(':') }
}

fn consists_of_alphanumerics_and(text: &str, others: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

fn has_valid_escapes(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}
