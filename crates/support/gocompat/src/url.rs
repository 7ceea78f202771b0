//! URL parsing with the rules and error texts of Go's `net/url`.
//!
//! The WHATWG rules of the `url` crate do not fit: they reject IPv6 zones and drop default ports,
//! and member IDs are hashes of URLs as Go prints them.

use crate::quote;
use std::fmt::{self, Write as _};
use std::net::Ipv6Addr;

/// A parsed URL (Go's `url.URL`). [`Display`](fmt::Display) prints it as Go's `URL.String` does.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Url {
    /// The scheme in lower case. Empty for a relative reference.
    pub scheme: String,
    /// Everything after `scheme:` if that does not start with a slash. Not percent-decoded.
    pub opaque: String,
    /// User name and password, percent-decoded.
    pub user: Option<(Vec<u8>, Option<Vec<u8>>)>,
    /// `host` or `host:port`, percent-decoded. An IPv6 address keeps its brackets and its zone:
    /// `[fe80::1%eth0]:2380`.
    pub host: String,
    /// The percent-decoded path.
    pub path: String,
    text: String,
}

impl std::fmt::Debug for Url {
    /// Omits the user name and password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Url")
            .field("scheme", &self.scheme)
            .field("host", &self.host)
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

/// The part of a URL that is being percent-decoded or percent-encoded. Each part allows different
/// characters unescaped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Component {
    Host,
    Zone,
    User,
    Path,
    Fragment,
}

impl Url {
    /// Parses an absolute URL or a relative reference (Go's `url.Parse`).
    ///
    /// # Errors
    /// Returns Go's message: `parse "TEXT": REASON`.
    pub fn parse(text: &str) -> Result<Url, String> {
        let (main, fragment) = text.split_once('#').unwrap_or((text, ""));
        let mut url =
            parse_reference(main).map_err(|reason| format!("parse {}: {reason}", quote(main)))?;

        if !fragment.is_empty() {
            let decoded = unescape(fragment, Component::Fragment);
            let decoded = decoded.map_err(|reason| format!("parse {}: {reason}", quote(text)))?;
            url.text.push('#');
            url.text.push_str(&reencode(fragment, &decoded, Component::Fragment));
        }
        Ok(url)
    }

    /// Returns the host without brackets, and the port, which may be empty (Go's `URL.Hostname` and
    /// `URL.Port`).
    pub fn host_and_port(&self) -> (&str, &str) {
        let has_port = |(_, port): &(&str, &str)| port.bytes().all(|b| b.is_ascii_digit());
        let (host, port) = self.host.rsplit_once(':').filter(has_port).unwrap_or((&self.host, ""));

        let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        (unbracketed.unwrap_or(host), port)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Splits `host:port`, `[host]:port` or `:port` (Go's `net.SplitHostPort`). Returns `None` for
/// anything else.
pub fn split_host_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once("]:")?,
        None => text.rsplit_once(':').filter(|(host, _)| !host.contains(':'))?,
    };

    let is_plain = |part: &str| !part.contains(['[', ']']);
    let is_valid = is_plain(host) && is_plain(port) && !port.contains(':');
    is_valid.then_some((host, port))
}

/// Returns `host:port`, with brackets around an IPv6 address (Go's `net.JoinHostPort`).
pub fn join_host_port(host: &str, port: impl fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Removes the zone from an IPv6 address such as `fe80::1%eth0`. Other hosts are returned
/// unchanged.
pub fn without_zone(host: &str) -> &str {
    match host.split_once('%') {
        Some((address, _)) if address.contains(':') => address,
        _ => host,
    }
}

/// Returns `host` in the form that the system resolver accepts. Go allows a zone on any IPv6
/// address, but it has an effect only on link-local ones, and glibc rejects an interface name on
/// the others.
pub fn resolvable(host: &str) -> &str {
    let address = without_zone(host);
    if address.parse::<Ipv6Addr>().is_ok_and(|ip| !ip.is_unicast_link_local()) {
        address
    } else {
        host
    }
}

/// Percent-encodes `host` or `host:port` for use in a URL: `[fe80::1%eth0]:1` becomes
/// `[fe80::1%25eth0]:1`.
pub fn escape_host(host: &str) -> String {
    escape(host.as_bytes(), Component::Host)
}

/// Parses a URL that has no fragment.
fn parse_reference(text: &str) -> Result<Url, String> {
    if text.bytes().any(|b| b.is_ascii_control()) {
        return Err("net/url: invalid control character in URL".into());
    }

    let (scheme, rest) = split_scheme(text)?;
    let (rest, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
    let mut url = Url { scheme: scheme.to_ascii_lowercase(), ..Url::default() };

    // A scheme that is not followed by a slash makes the URL opaque, as in `unix:name`.
    if !scheme.is_empty() {
        url.text = format!("{}:", url.scheme);
        if !rest.starts_with('/') {
            rest.clone_into(&mut url.opaque);
            url.text.extend([rest, query]);
            return Ok(url);
        }
    } else if rest.split('/').next().is_some_and(|segment| segment.contains(':')) {
        return Err("first path segment in URL cannot contain colon".into());
    }

    // Split off the authority. Without a scheme, three slashes start a path and not an empty
    // authority.
    let mut path = rest;
    if let Some(after) = rest.strip_prefix("//")
        && (!scheme.is_empty() || !after.starts_with('/'))
    {
        let authority_end = after.find('/').unwrap_or(after.len());
        let authority = &after[..authority_end];
        path = &after[authority_end..];

        if !after.is_empty() {
            url.text.push_str("//");
        }
        parse_authority(&mut url, authority)?;
    }

    let decoded = unescape(path, Component::Path)?;
    url.text.extend([&reencode(path, &decoded, Component::Path), query]);
    url.path = String::from_utf8_lossy(&decoded).into_owned();
    Ok(url)
}

fn split_scheme(text: &str) -> Result<(&str, &str), String> {
    for (i, c) in text.char_indices() {
        match c {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if i > 0 => {}
            ':' if i == 0 => return Err("missing protocol scheme".into()),
            ':' => return Ok((&text[..i], &text[i + 1..])),
            _ => break,
        }
    }
    Ok(("", text))
}

/// Parses `user:password@host:port` into `url.user` and `url.host`, and appends its normalized form
/// to `url.text`, the URL as it is printed.
fn parse_authority(url: &mut Url, authority: &str) -> Result<(), String> {
    let (user, host) = match authority.rsplit_once('@') {
        Some((user, host)) => (Some(user), host),
        None => (None, authority),
    };
    let host = parse_host(&url.scheme, host)?;

    if let Some(user) = user {
        if !user.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._:~!$&'()*+,;=%@".contains(&b)) {
            return Err("net/url: invalid userinfo".into());
        }

        let (name, password) = match user.split_once(':') {
            Some((name, password)) => (name, Some(password)),
            None => (user, None),
        };
        let name = unescape(name, Component::User)?;
        let password = password.map(|password| unescape(password, Component::User)).transpose()?;

        url.text.push_str(&escape(&name, Component::User));
        if let Some(password) = &password {
            url.text.extend([":", &escape(password, Component::User)]);
        }
        url.text.push('@');
        url.user = Some((name, password));
    }

    url.text.push_str(&escape(&host, Component::Host));
    url.host = String::from_utf8_lossy(&host).into_owned();
    Ok(())
}

/// Validates and percent-decodes `host`, `host:port` or a bracketed IPv6 address with an optional
/// port.
fn parse_host(scheme: &str, host: &str) -> Result<Vec<u8>, String> {
    match host.rfind('[') {
        Some(0) => return parse_ipv6_host(&host[1..]),
        Some(_) => return Err("invalid IP-literal".into()),
        None => {}
    }

    // For `http` and `https`, the port starts at the first colon, so a second colon is an error.
    // Other schemes allow colons in the host, as in `unix://a:b:1`.
    let colon = if matches!(scheme, "http" | "https") { host.find(':') } else { host.rfind(':') };
    check_port(colon.map_or("", |colon| &host[colon..]))?;
    unescape(host, Component::Host)
}

/// Checks that `port` is empty, or a colon that only digits follow.
fn check_port(port: &str) -> Result<(), String> {
    match port.strip_prefix(':') {
        None if port.is_empty() => Ok(()),
        Some(digits) if digits.bytes().all(|b| b.is_ascii_digit()) => Ok(()),
        _ => Err(format!("invalid port {} after host", quote(port))),
    }
}

/// Parses what follows the opening bracket of `[address%25zone]:port`. Returns the decoded host,
/// with its brackets and port.
fn parse_ipv6_host(text: &str) -> Result<Vec<u8>, String> {
    let (literal, port) = text.rsplit_once(']').ok_or("missing ']' in host")?;
    check_port(port)?;

    // An IPv6 zone follows `%25`, the encoded percent sign, as in `[fe80::1%25eth0]` (RFC 6874).
    let (address, zone) = literal.split_at(literal.find("%25").unwrap_or(literal.len()));
    let address = unescape(address, Component::Host)?;
    let zone = unescape(zone, Component::Zone)?;

    let address_text = String::from_utf8_lossy(&address);
    if zone.is_empty() && address_text.parse::<std::net::Ipv4Addr>().is_ok() {
        return Err("invalid IP-literal".into());
    }
    if address_text.parse::<Ipv6Addr>().is_err() || zone == b"%" {
        return Err(format!(
            "invalid host: ParseAddr({}): unable to parse IP",
            quote([address, zone].concat())
        ));
    }

    // Reject a non-ASCII IPv6 zone. Go accepts it, but prints it with escapes that Go itself cannot
    // parse, so no peer could use the URL.
    if !zone.is_ascii() {
        return Err(format!("invalid host: the zone {} is not ASCII", quote(&zone[1..])));
    }

    Ok([b"[", &address[..], &zone, b"]", port.as_bytes()].concat())
}

/// Whether `byte` may appear in the component without percent-encoding.
fn is_allowed(byte: u8, component: Component) -> bool {
    let reserved: &[u8] = match component {
        Component::Host | Component::Zone => b"!$&'()*+,;=:[]<>\"",
        Component::User => b"$&+,;=",
        Component::Path => b"$&+,/:;=@",
        Component::Fragment => b"$&+,/:;=?@!()*",
    };
    byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) || reserved.contains(&byte)
}

/// Percent-decodes `text`, and rejects what `component` must not contain.
fn unescape(text: &str, component: Component) -> Result<Vec<u8>, String> {
    let is_host = matches!(component, Component::Host | Component::Zone);
    let mut rest = text.as_bytes();
    let mut decoded = Vec::with_capacity(text.len());

    while let Some(&first) = rest.first() {
        if first != b'%' {
            if is_host && first.is_ascii() && !is_allowed(first, component) {
                return Err(format!("invalid character {} in host name", quote([first])));
            }
            decoded.push(first);
            rest = &rest[1..];
            continue;
        }

        let (sequence, after) = rest.split_at(rest.len().min(3));
        rest = after;
        let byte = decode_escape(sequence, component)
            .ok_or_else(|| format!("invalid URL escape {}", quote(sequence)))?;
        decoded.push(byte);
    }
    Ok(decoded)
}

/// Decodes one `%XX` sequence. Returns `None` if it is malformed or not allowed in `component`.
fn decode_escape(sequence: &[u8], component: Component) -> Option<u8> {
    let digit = |index: usize| char::from(*sequence.get(index)?).to_digit(16);
    let byte = u8::try_from(digit(1)? << 4 | digit(2)?).ok()?;

    // Reject percent escapes such as `%2F` in a host or IPv6 zone, because they could smuggle in
    // ASCII characters that are forbidden there.
    let may_be_escaped = match component {
        Component::Host => !byte.is_ascii() || byte == b'%',
        Component::Zone => matches!(byte, b'%' | b' ') || is_allowed(byte, component),
        _ => true,
    };
    may_be_escaped.then_some(byte)
}

fn escape(bytes: &[u8], component: Component) -> String {
    let mut text = String::with_capacity(bytes.len());
    for &byte in bytes {
        if is_allowed(byte, component) {
            text.push(char::from(byte));
        } else {
            // Writing to a String cannot fail.
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}

/// Returns a URL path or fragment for printing: `original`, as the user wrote it, if it needs no
/// further escaping, and otherwise `decoded` with percent-encoding applied.
fn reencode(original: &str, decoded: &[u8], component: Component) -> String {
    let is_valid =
        original.bytes().all(|b| is_allowed(b, component) || b"!$&'()*+,;=:@[]%".contains(&b));
    if is_valid { original.to_owned() } else { escape(decoded, component) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are the output of Go 1.26's `url.Parse` and `URL.String`.
    #[test]
    fn urls_are_decoded_and_printed_as_in_go() {
        for (text, host, path, printed) in [
            ("HTTP://A.b:80", "A.b:80", "", "http://A.b:80"),
            (
                "http://[fe80::1%25eth0]:2380",
                "[fe80::1%eth0]:2380",
                "",
                "http://[fe80::1%25eth0]:2380",
            ),
            ("http://[fe80::1%25%65th0]", "[fe80::1%eth0]", "", "http://[fe80::1%25eth0]"),
            ("http://u%41:p@ss@a:1?#", "a:1", "", "http://uA:p%40ss@a:1?"),
            ("http://é:1", "é:1", "", "http://%C3%A9:1"),
            ("unix:///a b/%41#c d", "", "/a b/A", "unix:///a%20b/A#c%20d"),
            ("unix:/a/%41", "", "/a/A", "unix:/a/%41"),
            ("unix://a:b:1/c", "a:b:1", "/c", "unix://a:b:1/c"),
            ("unix:peer.sock", "", "", "unix:peer.sock"),
            ("unix://", "", "", "unix:"),
            ("//a:1/b", "a:1", "/b", "//a:1/b"),
            ("///a", "", "///a", "///a"),
        ] {
            let url = Url::parse(text).unwrap();
            assert_eq!(
                (url.host.as_str(), url.path.as_str(), url.to_string().as_str()),
                (host, path, printed)
            );
        }
    }

    #[test]
    fn invalid_urls_return_go_errors() {
        for (text, reason) in [
            ("http://[fe80::1%eth0]:1", "invalid URL escape \"%et\""),
            ("http://%41:1", "invalid URL escape \"%41\""),
            ("unix:///a%", "invalid URL escape \"%\""),
            ("http://a b:1", "invalid character \" \" in host name"),
            ("http://a\n:1", "net/url: invalid control character in URL"),
            ("http://u u@a:1", "net/url: invalid userinfo"),
            ("http://[127.0.0.1]:1", "invalid IP-literal"),
            ("http://a[::1]:1", "invalid IP-literal"),
            ("http://[name]:1", "invalid host: ParseAddr(\"name\"): unable to parse IP"),
            ("http://[::1:1", "missing ']' in host"),
            ("http://::1:1", "invalid port \"::1:1\" after host"),
            (":80", "missing protocol scheme"),
            ("127.0.0.1:80", "first path segment in URL cannot contain colon"),
        ] {
            assert_eq!(Url::parse(text), Err(format!("parse {}: {reason}", quote(text))));
        }
    }

    #[test]
    fn hosts_and_ports_are_split_as_in_go() {
        for (text, parts) in [
            ("127.0.0.1:2379", Some(("127.0.0.1", "2379"))),
            ("[::1]:2379", Some(("::1", "2379"))),
            (":2379", Some(("", "2379"))),
            ("a:", Some(("a", ""))),
            ("127.0.0.1", None),
            ("::1:2379", None),
            ("[::1]", None),
            ("[a]b:1", None),
            ("a]:1", None),
            ("", None),
        ] {
            assert_eq!(split_host_port(text), parts, "{text}");
        }

        assert_eq!(join_host_port("::1", 1), "[::1]:1");
        assert_eq!(join_host_port("a", 1), "a:1");
    }

    #[test]
    fn only_link_local_addresses_keep_their_zone_for_the_resolver() {
        assert_eq!(
            ["fe80::1%eth0", "::1%lo", "a%b"].map(resolvable),
            ["fe80::1%eth0", "::1", "a%b"]
        );
    }

    #[test]
    fn non_ascii_zone_is_rejected() {
        assert!(parse_host("http", "[fe80::1%25eth0]:2380").is_ok());
        assert!(parse_host("http", "[fe80::1%25éth0]:2380").unwrap_err().contains("is not ASCII"));
    }
}
