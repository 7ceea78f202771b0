//! Proxy selection from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, by the rules of Go's
//! `http.ProxyFromEnvironment`.

use crate::url::{Url, split_host_port, without_zone};
use std::net::IpAddr;
use std::sync::LazyLock;

/// The proxy settings of a process.
#[derive(Clone, Debug, Default)]
pub struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    /// The entries of `NO_PROXY`, in lower case.
    exceptions: Vec<String>,
}

impl Proxies {
    /// Returns the proxy settings from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, or their
    /// lowercase forms. The environment is read only once, as in Go.
    pub fn from_env() -> &'static Proxies {
        static PROXIES: LazyLock<Proxies> = LazyLock::new(|| {
            let variable = |name: &str| {
                let set = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
                set(name).or_else(|| set(&name.to_ascii_lowercase())).unwrap_or_default()
            };
            Proxies::parse(&variable("HTTP_PROXY"), &variable("HTTPS_PROXY"), &variable("NO_PROXY"))
        });
        &PROXIES
    }

    /// Builds settings from the values of `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. A proxy
    /// address without a scheme gets `http://`. An invalid proxy address is ignored, as in Go.
    pub fn parse(http: &str, https: &str, no_proxy: &str) -> Proxies {
        let proxy = |text: &str| {
            let with_host = |text: &str| Url::parse(text).ok().filter(|url| !url.host.is_empty());
            with_host(text)
                .filter(|url| !url.scheme.is_empty())
                .or_else(|| with_host(&format!("http://{text}")))
        };

        let exceptions = no_proxy.split(',').map(|entry| entry.trim().to_lowercase()).collect();
        Proxies { http: proxy(http), https: proxy(https), exceptions }
    }

    /// Returns the proxy for a request to `authority` (`host:port`): `HTTPS_PROXY` if `https` is
    /// set, otherwise `HTTP_PROXY`. `localhost`, loopback addresses and hosts that `NO_PROXY`
    /// matches are never proxied.
    pub fn select(&self, https: bool, authority: &str) -> Option<&Url> {
        let proxy = if https { self.https.as_ref() } else { self.http.as_ref() }?;
        let (host, port) =
            split_host_port(authority).unwrap_or((authority, if https { "443" } else { "80" }));

        let ip = without_zone(host).parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        let name = host.to_lowercase();
        let is_direct = host == "localhost"
            || ip.is_some_and(|ip| ip.is_loopback())
            || self.exceptions.iter().any(|entry| matches(entry, &name, ip, port));
        (!is_direct).then_some(proxy)
    }
}

/// Whether a `NO_PROXY` entry covers a destination. An entry is `*`, a CIDR block, or an IP address
/// or domain with an optional port. `example.com` covers the domain and its subdomains;
/// `.example.com` and `*.example.com` cover only the subdomains.
fn matches(entry: &str, name: &str, ip: Option<IpAddr>, port: &str) -> bool {
    if entry == "*" {
        return true;
    }

    if let Some((network, bits)) = entry.split_once('/') {
        let block = network.parse().ok().zip(bits.parse().ok());
        return block.zip(ip).is_some_and(|((network, bits), ip)| contains(network, bits, ip));
    }

    let (host, only_port) = split_host_port(entry).unwrap_or((entry, ""));
    let is_port_covered = only_port.is_empty() || only_port == port;
    if host.is_empty() || !is_port_covered {
        return false;
    }

    if ip.is_some() {
        return host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical()) == ip;
    }
    match host.strip_prefix("*.").or_else(|| host.strip_prefix('.')) {
        Some(domain) => name.ends_with(&format!(".{domain}")),
        None => name == host || name.ends_with(&format!(".{host}")),
    }
}

fn contains(network: IpAddr, bits: u32, ip: IpAddr) -> bool {
    match (network, ip) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_scheme_uses_its_own_variable() {
        let selected = |proxies: &Proxies, https| proxies.select(https, "a:1").map(Url::to_string);
        let both = Proxies::parse("p:3128", "socks5://u:p@q", "");
        assert_eq!(selected(&both, false).as_deref(), Some("http://p:3128"));
        assert_eq!(selected(&both, true).as_deref(), Some("socks5://u:p@q"));
        assert_eq!(selected(&Proxies::parse("p:3128", "", ""), true), None);
        assert_eq!(selected(&Proxies::parse("a b", "10.0.0.1:3128", ""), false), None);
    }

    #[test]
    fn loopback_and_no_proxy_entries_are_dialed_directly() {
        let no_proxy = " Example.com, \
                        .sub.org,*.star.net,port.io:2379,10.1.0.0/16,192.0.2.1,[fd00::1]:1,fe80::/\
                        10,,:1";
        let proxies = Proxies::parse("", "p:1", no_proxy);

        for direct in [
            "localhost:1",
            "127.9.9.9:1",
            "[::1]:1",
            "[::ffff:127.0.0.1]:1",
            "example.com:1",
            "a.EXAMPLE.com:1",
            "a.sub.org:1",
            "a.star.net:1",
            "port.io:2379",
            "10.1.255.1:1",
            "192.0.2.1:7",
            "[fd00:0::1]:1",
            "[fe80::1%eth0]:1",
        ] {
            assert_eq!(proxies.select(true, direct), None, "{direct}");
        }

        for proxied in [
            "badexample.com:1",
            "sub.org:1",
            "star.net:1",
            "port.io:1",
            "10.2.0.1:1",
            "[fd00::1]:2",
            "a:1",
        ] {
            assert!(proxies.select(true, proxied).is_some(), "{proxied}");
        }

        assert_eq!(Proxies::parse("", "p:1", "a,*").select(true, "b:1"), None);
    }
}
