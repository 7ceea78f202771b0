//! Address parsing and network error messages that match Go's `net` and `net/url`, for the gateway
//! and the gRPC proxy.

use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};

pub use gocompat::{join_host_port, split_host_port};

/// Returns the `host:port` of an endpoint that is a URL. Other endpoints are returned unchanged.
pub fn without_scheme(endpoint: &str) -> String {
    let host =
        gocompat::Url::parse(endpoint).map(|url| url.host).ok().filter(|host| !host.is_empty());
    host.unwrap_or_else(|| endpoint.to_owned())
}

/// Returns the host of an endpoint that is a URL or `host:port`.
pub fn host_of(endpoint: &str) -> Option<String> {
    split_host_port(&without_scheme(endpoint)).map(|(host, _)| host.to_owned())
}

/// Resolves a host name to its IP addresses, like Go's `net.LookupHost`.
///
/// # Errors
/// Fails if the name is empty or cannot be resolved.
pub fn lookup_host(host: &str) -> io::Result<Vec<IpAddr>> {
    if host.is_empty() {
        return Err(io::Error::other("no such host"));
    }

    let addresses = (gocompat::resolvable(host), 0).to_socket_addrs()?;
    Ok(addresses.map(|address| address.ip()).collect())
}

/// Formats a failure to listen on `address` the way Go's `net` package does.
pub fn format_listen_error(address: &str, e: &io::Error) -> String {
    let reason = match e.kind() {
        io::ErrorKind::AddrInUse => "bind: address already in use".to_owned(),
        io::ErrorKind::AddrNotAvailable => "bind: cannot assign requested address".to_owned(),
        io::ErrorKind::PermissionDenied => "bind: permission denied".to_owned(),
        _ => gocompat::format_os_error(e),
    };
    format!("listen tcp {address}: {reason}")
}

/// Formats a failure to connect to `address` the way Go's `net` package does.
pub fn format_dial_error(address: &str, e: &io::Error) -> String {
    let reason = match e.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        io::ErrorKind::ConnectionReset => "connect: connection reset by peer".to_owned(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        _ => gocompat::format_os_error(e),
    };
    format!("dial tcp {address}: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_scheme_keeps_only_host_and_port() {
        for (endpoint, host) in [
            ("http://a:1/path", "a:1"),
            ("https://u:p@[::1]:1?q", "[::1]:1"),
            ("http://[fe80::1%25eth0]:1", "[fe80::1%eth0]:1"),
            ("//a:1", "a:1"),
            ("127.0.0.1:2379", "127.0.0.1:2379"),
            ("localhost:2379", "localhost:2379"),
            ("http://", "http://"),
            ("1a://b:1", "1a://b:1"),
            ("http://::1:1", "http://::1:1"),
            ("http://a:x", "http://a:x"),
            ("http://[::1]/", "[::1]"),
        ] {
            assert_eq!(without_scheme(endpoint), host, "{endpoint}");
        }
    }
}
