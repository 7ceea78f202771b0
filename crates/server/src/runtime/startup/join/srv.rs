//! Implements `--discovery-srv`, which finds the initial members in DNS SRV records (etcd
//! `client/pkg/srv`, `Config.GetDNSClusterNames`).
//!
//! ```text
//! _etcd-server-ssl[-NAME]._tcp.DOMAIN  SRV … port host   ─►  https members
//! _etcd-server[-NAME]._tcp.DOMAIN      SRV … port host   ─►  http members
//! ```
//! SRV records carry no member names. The record that matches this member's advertised address gets
//! its name, and the others are numbered.

use super::dns::{self, Record};
use crate::config::{Config, Url};
use std::net::{SocketAddr, ToSocketAddrs as _};
use tracing::{info, warn};

/// A DNS resolver for SRV records and `host:port` addresses.
pub trait Lookup {
    fn records(&self, name: &str) -> Result<Vec<Record>, String>;
    fn address(&self, host: &str, port: u16) -> Result<SocketAddr, String>;
}

/// The system's resolver.
pub struct System;

impl Lookup for System {
    fn records(&self, name: &str) -> Result<Vec<Record>, String> {
        dns::Resolver::system().srv(name).map_err(|e| e.to_string())
    }

    fn address(&self, host: &str, port: u16) -> Result<SocketAddr, String> {
        let found = (gocompat::resolvable(host), port)
            .to_socket_addrs()
            .map_err(|e| format!("lookup {host}: {e}"))?;

        // Prefer IPv4, as Go's `ResolveTCPAddr` does.
        let mut found: Vec<SocketAddr> = found.collect();
        found.sort_by_key(SocketAddr::is_ipv6);
        found.first().copied().ok_or_else(|| format!("lookup {host}: no such host"))
    }
}

/// Returns the initial members from DNS, in the `--initial-cluster` format.
///
/// # Errors
/// No usable SRV record was found. The message matches Go etcd's.
pub fn initial_cluster(config: &Config, lookup: &dyn Lookup) -> Result<String, String> {
    let suffix = match config.discovery_srv_name.as_str() {
        "" => String::new(),
        name => format!("-{name}"),
    };

    let mut found = Vec::new();
    let mut failures = Vec::new();
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let service = format!("{service}{suffix}");
        match members(config, lookup, scheme, &service) {
            Ok(members) => found.extend(members),
            Err(reason) => {
                failures.push(format!("error querying DNS SRV records for _{service} {reason}"))
            }
        }
    }

    let reason = failures.join("\n");
    if !failures.is_empty() {
        warn!(error = reason, "failed to resolve during SRV discovery");
    }

    if found.is_empty() {
        return Err(reason);
    }

    for node in &found {
        info!(node, "got bootstrap from DNS for etcd-server");
    }
    Ok(found.join(","))
}

/// Returns a `name=URL` entry for each usable SRV record of `service`. If none is usable, the last
/// error is returned.
fn members(
    config: &Config,
    lookup: &dyn Lookup,
    scheme: &str,
    service: &str,
) -> Result<Vec<String>, String> {
    // Resolve this member's own URLs, so that its record can be recognized by address.
    let mut own_addresses = Vec::new();
    for url in &config.initial_advertise_peer_urls {
        let address = lookup.address(&url.host, url.port)?;
        own_addresses.push((address, url));
    }

    let records = lookup.records(&format!("_{service}._tcp.{}", config.discovery_srv))?;

    let mut found = Vec::new();
    let mut last_error = None;
    let mut next_number = 0;
    for Record { target, port, .. } in records {
        let address = match lookup.address(&target, port) {
            Ok(address) => address,
            Err(reason) => {
                last_error = Some(reason);
                continue;
            }
        };

        // This member keeps its name, and the others are numbered.
        let own_url = own_addresses
            .iter()
            .find(|(own_address, _)| *own_address == address)
            .map(|(_, url)| *url);
        let name = match own_url {
            Some(_) => config.name.clone(),
            None => {
                let name = next_number.to_string();
                next_number += 1;
                name
            }
        };

        // Skip this member's own record if it is for another scheme than the advertised one.
        let host = gocompat::join_host_port(target.trim_end_matches('.'), port);
        match own_url {
            Some(url) if url.scheme_text() != scheme => {
                last_error = Some(mismatch(scheme, &host, service, url));
            }
            _ => found.push(format!("{name}={scheme}://{host}")),
        }
    }

    match last_error {
        Some(reason) if found.is_empty() => Err(reason),
        _ => Ok(found),
    }
}

fn mismatch(scheme: &str, host: &str, service: &str, own: &Url) -> String {
    format!(
        "bootstrap at {scheme}://{host} from DNS for {service} has scheme mismatch with expected \
         peer {own}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse_urls_map;

    /// A fake DNS zone in which `a.` is 10.0.0.1, `b.` is 10.0.0.2, and other hosts do not resolve.
    struct Zone(&'static [(&'static str, &'static [(&'static str, u16)])]);

    impl Lookup for Zone {
        fn records(&self, name: &str) -> Result<Vec<Record>, String> {
            let found = self.0.iter().find(|(known, _)| *known == name);
            let record = |(target, port): &(&str, u16)| Record {
                target: (*target).to_owned(),
                port: *port,
                priority: 0,
                weight: 0,
            };
            let (_, records) = found.ok_or_else(|| format!("lookup {name}: no such host"))?;
            Ok(records.iter().map(record).collect())
        }

        fn address(&self, host: &str, port: u16) -> Result<SocketAddr, String> {
            let ip = match host.trim_end_matches('.') {
                "a" => [10, 0, 0, 1],
                "b" => [10, 0, 0, 2],
                _ => return Err(format!("lookup {host}: no such host")),
            };
            Ok((ip, port).into())
        }
    }

    fn config(urls: &str) -> Config {
        let initial_advertise_peer_urls = Url::parse_list(urls).unwrap();
        Config {
            name: "me".into(),
            discovery_srv: "x.org".into(),
            initial_advertise_peer_urls,
            ..Config::default()
        }
    }

    #[test]
    fn srv_records_list_members_and_identify_local_one_by_address() {
        let zone = Zone(&[(
            "_etcd-server._tcp.x.org",
            &[("b.", 2380), ("a.", 2380), ("lost.", 1), ("b.", 2381)],
        )]);
        let found = initial_cluster(&config("http://a:2380"), &zone).unwrap();
        assert_eq!(found, "0=http://b:2380,me=http://a:2380,1=http://b:2381");
        assert_eq!(parse_urls_map(&found).unwrap().len(), 3);

        let named = Config { discovery_srv_name: "c1".into(), ..config("http://a:2380") };
        let zone = Zone(&[("_etcd-server-c1._tcp.x.org", &[("a.", 2380)])]);
        assert_eq!(initial_cluster(&named, &zone).unwrap(), "me=http://a:2380");
    }

    #[test]
    fn tls_and_plaintext_services_are_combined() {
        let zone = Zone(&[
            ("_etcd-server-ssl._tcp.x.org", &[("b.", 1)]),
            ("_etcd-server._tcp.x.org", &[("a.", 2)]),
        ]);
        let found = initial_cluster(&config("http://a:2"), &zone).unwrap();
        assert_eq!(found, "0=https://b:1,me=http://a:2");
    }

    #[test]
    fn errors_match_go() {
        let text = initial_cluster(&config("http://a:2"), &Zone(&[])).unwrap_err();
        assert_eq!(
            text,
            "error querying DNS SRV records for _etcd-server-ssl lookup \
             _etcd-server-ssl._tcp.x.org: no such host\nerror querying DNS SRV records for \
             _etcd-server lookup _etcd-server._tcp.x.org: no such host"
        );

        let zone = Zone(&[("_etcd-server-ssl._tcp.x.org", &[("a.", 2)])]);
        let text = initial_cluster(&config("http://a:2"), &zone).unwrap_err();
        let mismatch = "bootstrap at https://a:2 from DNS for etcd-server-ssl has scheme mismatch with expected peer http://a:2";
        assert!(text.contains(mismatch), "{text}");
    }
}
