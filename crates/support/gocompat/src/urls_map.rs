//! Parses `--initial-cluster` and verifies that it lists a member with its advertised peer URLs,
//! with the error texts of etcd's `ServerConfig.VerifyBootstrap`.

use crate::{MemberUrl as Url, quote, quote_all};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

/// Maps member names to their sorted peer URLs (etcd `types.URLsMap`).
pub type UrlsMap = BTreeMap<String, Vec<Url>>;

/// Parses comma-separated `name=url` pairs. A name may repeat, and whitespace in names is
/// preserved.
///
/// # Errors
/// Fails if a URL is invalid.
pub fn parse_urls_map(text: &str) -> Result<UrlsMap, String> {
    let mut members = UrlsMap::new();
    for pair in text.split(',').filter(|pair| !pair.is_empty()) {
        let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
        let urls = members.entry(name.to_owned()).or_default();
        urls.push(Url::parse(url)?);
    }

    for urls in members.values_mut() {
        urls.sort();
    }
    Ok(members)
}

/// Formats members as sorted `name=url` pairs, the syntax of `--initial-cluster`.
pub fn format_urls_map(members: &UrlsMap) -> String {
    let pairs =
        members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    let mut pairs: Vec<String> = pairs.collect();
    pairs.sort();
    pairs.join(",")
}

/// Joins URLs with commas, as in a flag value.
pub fn join_urls(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

/// Checks that the member `name` can bootstrap a cluster of `members` (etcd `VerifyBootstrap`).
///
/// # Errors
/// Fails if the member is not listed with its `advertised` peer URLs, or if a URL is duplicated.
pub fn verify_bootstrap(
    name: &str,
    advertised: &[Url],
    members: &UrlsMap,
    resolve: &mut Resolve<'_>,
) -> Result<(), String> {
    let own = own_urls(name, members)?;
    check_advertised_urls(name, advertised, own, resolve)?;
    check_duplicate_urls(members)
}

/// Checks that the member `name` can join a cluster of `members` (etcd `VerifyJoinExisting`).
///
/// # Errors
/// Fails if the member is not listed, or if a URL is duplicated.
pub fn verify_join_existing(name: &str, members: &UrlsMap) -> Result<(), String> {
    own_urls(name, members)?;
    check_duplicate_urls(members)
}

fn own_urls<'a>(name: &str, members: &'a UrlsMap) -> Result<&'a [Url], String> {
    let missing =
        || format!("couldn't find local name {} in the initial cluster configuration", quote(name));
    members.get(name).map(Vec::as_slice).ok_or_else(missing)
}

/// Checks that no peer URL appears twice.
///
/// # Errors
/// Returns Go etcd's message if a URL is duplicated.
pub fn check_duplicate_urls(members: &UrlsMap) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for url in members.values().flatten() {
        let is_new = seen.insert(url.as_str());
        if !is_new {
            return Err(format!("initial cluster {} has duplicate url", format_urls_map(members)));
        }
    }
    Ok(())
}

/// A function that resolves a URL's host to `ip:port`, formatted as in Go.
pub type Resolve<'a> = dyn FnMut(&Url) -> Result<String, String> + 'a;

fn check_advertised_urls(
    name: &str,
    advertised: &[Url],
    own: &[Url],
    resolve: &mut Resolve<'_>,
) -> Result<(), String> {
    let Err(reason) = check_urls_equal(advertised, own, resolve) else { return Ok(()) };

    let difference = |of: &[Url], from: &[Url]| -> Vec<Url> {
        let mut difference: Vec<Url> =
            of.iter().filter(|url| !from.contains(url)).cloned().collect();
        difference.dedup();
        difference
    };
    let format_pairs =
        |urls: &[Url]| urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",");

    // To match Go etcd's text, the errors below that contain `--initial-cluster=` follow it with
    // the advertised URLs instead of that flag's real value.
    let missing = difference(own, advertised);
    if !missing.is_empty() {
        return Err(format!(
            "--initial-cluster has {} but missing from --initial-advertise-peer-urls={} ({reason})",
            format_pairs(&missing),
            join_urls(advertised)
        ));
    }

    let missing = difference(advertised, own);
    if !missing.is_empty() {
        return Err(format!(
            "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
            join_urls(&missing),
            format_pairs(advertised)
        ));
    }

    Err(format!(
        "failed to resolve {} to match --initial-cluster={} ({reason})",
        join_urls(advertised),
        format_pairs(advertised)
    ))
}

/// Checks that two sorted URL lists are equal, either literally or after resolving host names (etcd
/// `netutil.URLStringsEqual`).
///
/// # Errors
/// Returns Go etcd's message if the lists differ or a name cannot be resolved.
pub fn check_urls_equal(
    advertised: &[Url],
    own: &[Url],
    resolve: &mut Resolve<'_>,
) -> Result<(), String> {
    if advertised.len() != own.len() {
        let list = |urls: &[Url]| quote_all(&urls.iter().map(Url::to_string).collect::<Vec<_>>());
        return Err(format!("len({}) != len({})", list(advertised), list(own)));
    }

    let endpoint = |url: &Url| (url.scheme, canonical(url), url.path.clone());
    if advertised.iter().map(endpoint).eq(own.iter().map(endpoint)) {
        return Ok(());
    }

    // The URLs differ as written, but their hosts may resolve to the same addresses.
    let mut resolve_all = |urls: &[Url]| -> Result<Vec<Url>, String> {
        let mut urls =
            urls.iter().map(|url| resolved(url, resolve)).collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        Ok(urls)
    };
    let advertised = resolve_all(advertised)?;
    let own = resolve_all(own)?;

    match advertised.iter().zip(&own).find(|(a, b)| endpoint(a) != endpoint(b)) {
        Some((a, b)) => {
            Err(format!("resolved urls: {} != {}", quote(a.as_str()), quote(b.as_str())))
        }
        None => Ok(()),
    }
}

/// Returns a canonical `host:port`, so that different notations of an IP address compare equal.
fn canonical(url: &Url) -> String {
    match (url.host.parse::<IpAddr>(), url.port_text()) {
        (Ok(ip), Some(port)) if url.has_port() => {
            let port = if port.is_empty() { String::new() } else { url.port.to_string() };
            match ip.to_canonical() {
                IpAddr::V4(ip) => format!("{ip}:{port}"),
                IpAddr::V6(ip) => format!("[{ip}]:{port}"),
            }
        }
        _ => url.authority().to_owned(),
    }
}

fn resolved(url: &Url, resolve: &mut Resolve<'_>) -> Result<Url, String> {
    if url.socket_path().is_some() || url.host == "localhost" {
        return Ok(url.clone());
    }

    let address =
        resolve(url).map_err(|e| format!("failed to resolve {} ({e})", quote(url.as_str())))?;
    let resolved = format!("{}://{}{}", url.scheme_text(), crate::escape_host(&address), url.path);
    // The address comes from the system resolver, so the URL is expected to parse.
    Url::parse(&resolved)
}

/// Looks up a URL's host once with the system resolver, which blocks without a timeout.
///
/// # Errors
/// Fails if the port is invalid or the host has no address.
pub fn lookup(url: &Url) -> Result<SocketAddr, String> {
    if !url.has_port() {
        return Err(format!("address {}: invalid port", url.port_text().unwrap_or_default()));
    }

    let host = &url.host;
    let target = (crate::resolvable(host), url.port);
    let mut addresses = target.to_socket_addrs().map_err(|e| format!("lookup {host}: {e}"))?;
    addresses.next().ok_or_else(|| format!("lookup {host}: no such host"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(advertised_urls: &str, initial_cluster: &str) -> Result<(), String> {
        let advertised = Url::parse_list(advertised_urls).unwrap();
        let members = parse_urls_map(initial_cluster).unwrap();
        let mut names = |url: &Url| match url.host.as_str() {
            "here" => Ok(format!("10.0.0.1:{}", url.port)),
            "there" => Ok(format!("10.0.0.2:{}", url.port)),
            "nowhere" => Err("lookup nowhere: no such host".into()),
            _ => Ok(url.authority().to_owned()),
        };
        verify_bootstrap("m", &advertised, &members, &mut names)
    }

    #[test]
    fn advertised_urls_match_after_resolution() {
        for (urls, cluster) in [
            ("http://10.0.0.1:1", "m=http://10.0.0.1:1"),
            ("http://10.0.0.1:1", "m=http://here:1"),
            ("http://here:1,http://10.0.0.2:2", "m=http://there:2,m=http://10.0.0.1:1"),
            ("http://[::1]:1", "m=http://[0:0:0:0:0:0:0:1]:1"),
            ("http://localhost:1", "m=http://localhost:1"),
            ("unix://here:1", "m=unix://here:1"),
        ] {
            assert_eq!(check(urls, cluster), Ok(()), "{urls} {cluster}");
        }
    }

    #[test]
    fn mismatched_urls_return_go_errors() {
        for (urls, cluster, text) in [
            (
                "http://10.0.0.1:1",
                "m=http://there:1",
                "--initial-cluster has m=http://there:1 but missing from --initial-advertise-peer-urls=http://10.0.0.1:1 (resolved urls: \"http://10.0.0.1:1\" != \"http://10.0.0.2:1\")",
            ),
            (
                "http://127.0.0.1:1",
                "m=http://localhost:1",
                "--initial-cluster has m=http://localhost:1 but missing from --initial-advertise-peer-urls=http://127.0.0.1:1 (resolved urls: \"http://127.0.0.1:1\" != \"http://localhost:1\")",
            ),
            (
                "http://10.0.0.1:1",
                "m=http://nowhere:1",
                "--initial-cluster has m=http://nowhere:1 but missing from --initial-advertise-peer-urls=http://10.0.0.1:1 (failed to resolve \"http://nowhere:1\" (lookup nowhere: no such host))",
            ),
            (
                "http://10.0.0.1:1,http://10.0.0.2:1",
                "m=http://10.0.0.1:1",
                "--initial-advertise-peer-urls has http://10.0.0.2:1 but missing from --initial-cluster=m=http://10.0.0.1:1,m=http://10.0.0.2:1",
            ),
            (
                "http://10.0.0.1:1",
                "m=http://10.0.0.1:1,m=http://10.0.0.1:1",
                "failed to resolve http://10.0.0.1:1 to match --initial-cluster=m=http://10.0.0.1:1 (len([\"http://10.0.0.1:1\"]) != len([\"http://10.0.0.1:1\" \"http://10.0.0.1:1\"]))",
            ),
        ] {
            assert_eq!(check(urls, cluster).unwrap_err(), text, "{urls} {cluster}");
        }
    }

    #[test]
    fn parsing_normalizes_and_sorts_urls() {
        let members = parse_urls_map("b=HTTP://h:2,a=http://h:3,,a= http://h:1,").unwrap();

        assert_eq!(join_urls(&members["a"]), "http://h:1,http://h:3");
        assert_eq!(format_urls_map(&members), "a=http://h:1,a=http://h:3,b=http://h:2");
    }

    #[test]
    fn missing_name_and_duplicate_url_return_go_errors() {
        assert_eq!(
            check("http://h:1", "a=http://h:1").unwrap_err(),
            "couldn't find local name \"m\" in the initial cluster configuration"
        );
        assert_eq!(
            check("http://h:1", "m=http://h:1,a=http://h:1").unwrap_err(),
            "initial cluster a=http://h:1,m=http://h:1 has duplicate url"
        );
    }
}
