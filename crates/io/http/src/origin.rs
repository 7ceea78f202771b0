//! Keeps web pages away from a member that authenticates no client.
//!
//! A browser sends a `text/plain` POST or opens a WebSocket for any page without asking the server
//! first, so CORS headers protect nothing. It does name the page in `Origin`, which other clients
//! omit or derive from the address that they dial.

use crate::router::{HttpConfig, host_name};
use grpc::handler::ConnectionInfo;
use http::Request;
use http::header::{HOST, ORIGIN};
use std::net::IpAddr;

/// Checks that `request` comes from no web page, or from one that may use the member.
///
/// # Errors
/// Returns the text of the refusal.
pub(crate) fn check<B>(
    config: &HttpConfig,
    conn: &ConnectionInfo,
    request: &Request<B>,
) -> Result<(), String> {
    let header = |name| Some(String::from_utf8_lossy(request.headers().get(name)?.as_bytes()));
    let origin = header(ORIGIN).unwrap_or_default();
    if origin.is_empty() || config.lists_origin(&origin) {
        return Ok(());
    }

    // HTTP/2 has the host in the URI.
    let authority = request.uri().authority().map(|authority| authority.as_str().into());
    let host = header(HOST).or(authority).unwrap_or_default();

    // A reverse proxy may have removed the port from the host.
    let (_, page) = origin.split_once("://").unwrap_or_default();
    let is_host = [page, host_name(page)].iter().any(|page| page.eq_ignore_ascii_case(&host));
    if page.is_empty() || !(is_host || is_loopback(host_name(page))) {
        return Err(format!(
            "etcd refused a request from the web origin {}; add it to --cors, or enable \
             authentication",
            gocompat::quote(&*origin)
        ));
    }

    // With DNS rebinding, the page's own name leads here. TLS prevents that by itself.
    let name = host_name(&host);
    let mut own_names = config.advertised_hosts.iter().chain(&config.host_whitelist);
    let is_own = is_loopback(name) || own_names.any(|own| own.eq_ignore_ascii_case(name));
    let is_local = conn.local.is_some_and(|local| local.ip().is_loopback());
    if is_local && !conn.is_encrypted && !is_own {
        return Err(format!(
            "etcd refused a web request for the unknown host {}; add it to --host-whitelist, beside *",
            gocompat::quote(name)
        ));
    }
    Ok(())
}

/// Returns whether a host is this machine, whatever DNS says (RFC 6761, section 6.3).
fn is_loopback(name: &str) -> bool {
    match name.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => name.rsplit('.').next().is_some_and(|top| top.eq_ignore_ascii_case("localhost")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(conn: &ConnectionInfo, origin: &str, host: &str) -> bool {
        let config = HttpConfig {
            cors: vec!["https://listed.example:8000".into(), "https://app.example:443".into()],
            host_whitelist: vec!["*".into(), "alias.example".into()],
            advertised_hosts: vec!["etcd.example".into()],
            ..HttpConfig::default()
        };

        let http1 = Request::post("/").header(HOST, host).header(ORIGIN, origin);
        let http2 = Request::post(format!("https://{host}/")).header(ORIGIN, origin);
        let [http1, http2] =
            [http1, http2].map(|request| check(&config, conn, &request.body(()).unwrap()));
        assert_eq!(http1, http2);
        http1.is_ok()
    }

    fn plain(local: &str) -> ConnectionInfo {
        ConnectionInfo { local: Some(local.parse().unwrap()), ..ConnectionInfo::default() }
    }

    #[test]
    fn origin_must_be_loopback_listed_or_the_host() {
        let conn = plain("192.0.2.1:2379");
        for origin in [
            "",
            "http://localhost",
            "http://app.localhost:3000",
            "https://127.0.0.2:8443",
            "http://[::1]",
            "http://[::1]:3000",
            "http://DB.example:2379",
            "https://listed.example:8000",
            "https://app.example",
        ] {
            assert!(passes(&conn, origin, "db.example:2379"), "{origin}");
        }
        assert!(passes(&conn, "https://db.example:8443", "db.example"));

        for origin in [
            "null",
            "file://",
            "http://other.example",
            "http://db.example:8080",
            "http://db.example.other.example:2379",
            "http://localhost.other.example",
            "http://notlocalhost",
            "http://127.0.0.1.other.example",
            "http://listed.example:8000",
            "http://app.example",
        ] {
            assert!(!passes(&conn, origin, "db.example:2379"), "{origin}");
        }
    }

    #[test]
    fn host_must_be_known_on_a_plain_loopback_address() {
        let local = plain("127.0.0.1:2379");
        for host in ["localhost:2379", "[::1]:2379", "etcd.example:2379", "alias.example"] {
            assert!(passes(&local, &format!("http://{host}"), host), "{host}");
        }

        let rebound = "other.example:2379";
        let origin = "http://other.example:2379";
        assert!(!passes(&local, origin, rebound));
        assert!(!passes(&plain("[::1]:2379"), origin, rebound));
        assert!(passes(&local, "", rebound));
        assert!(passes(&ConnectionInfo { is_encrypted: true, ..local }, origin, rebound));
    }
}
