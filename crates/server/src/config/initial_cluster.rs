//! Parses `--initial-cluster` and verifies that it lists this member with its advertised peer URLs
//! (etcd `ServerConfig.VerifyBootstrap`).

use super::table::Config;
use super::url::{Url, join_urls};
use gocompat::{quote, quote_all};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Total time allowed for resolving all host names.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between DNS lookups. Lookups are retried because a new record may not have propagated
/// yet.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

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

/// Returns the members listed in `--initial-cluster`.
///
/// # Errors
/// Returns Go etcd's message if a URL is invalid.
pub fn initial_members(config: &Config) -> Result<UrlsMap, String> {
    parse_urls_map(&config.initial_cluster)
        .map_err(|e| format!("error setting up initial cluster: {e}"))
}

/// Formats members as sorted `name=url` pairs, the syntax of `--initial-cluster`.
pub fn format_urls_map(members: &UrlsMap) -> String {
    let pairs =
        members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    let mut pairs: Vec<String> = pairs.collect();
    pairs.sort();
    pairs.join(",")
}

/// Checks that this member can bootstrap a cluster of `members` (etcd `VerifyBootstrap`). May block
/// on DNS lookups.
///
/// # Errors
/// Fails if this member is not listed with its advertised peer URLs, or if a URL is duplicated.
pub fn verify_bootstrap(config: &Config, members: &UrlsMap) -> Result<(), String> {
    let own = own_urls(config, members)?;
    let deadline = resolve_deadline();
    check_advertised_urls(config, own, &mut |url| resolve(url, deadline))?;
    check_duplicate_urls(members)
}

/// Checks that this member can join an existing cluster of `members` (etcd `VerifyJoinExisting`).
///
/// # Errors
/// Fails if this member is not listed, or if a URL is duplicated.
pub fn verify_join_existing(config: &Config, members: &UrlsMap) -> Result<(), String> {
    own_urls(config, members)?;
    check_duplicate_urls(members)
}

fn own_urls<'a>(config: &Config, members: &'a UrlsMap) -> Result<&'a [Url], String> {
    let missing = || {
        format!(
            "couldn't find local name {} in the initial cluster configuration",
            quote(&config.name)
        )
    };
    members.get(&config.name).map(Vec::as_slice).ok_or_else(missing)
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

/// Returns the deadline for DNS lookups that start now.
pub fn resolve_deadline() -> Instant {
    Instant::now() + RESOLVE_TIMEOUT
}

/// Checks that two sorted URL lists are equal, either literally or after resolving host names (etcd
/// `netutil.URLStringsEqual`).
///
/// # Errors
/// Returns Go etcd's message if the lists differ or a name cannot be resolved before `deadline`.
pub fn check_urls_equal(a: &[Url], b: &[Url], deadline: Instant) -> Result<(), String> {
    check_urls_equal_with(a, b, &mut |url| resolve(url, deadline))
}

/// Returns whether a WAL exists, in which case the member restarts instead of bootstrapping.
pub fn has_wal(config: &Config) -> bool {
    let dir = config.wal_path().unwrap_or_else(|| config.data_path().join("member/wal"));
    let Ok(mut files) = std::fs::read_dir(dir) else { return false };

    let is_wal = |path: &std::path::Path| path.extension().is_some_and(|kind| kind == "wal");
    files.any(|file| file.is_ok_and(|file| is_wal(&file.path())))
}

/// A function that resolves a URL's host to `ip:port`, formatted as in Go.
type Resolve<'a> = dyn FnMut(&Url) -> Result<String, String> + 'a;

fn check_advertised_urls(
    config: &Config,
    own: &[Url],
    resolve: &mut Resolve<'_>,
) -> Result<(), String> {
    let advertised = &config.initial_advertise_peer_urls;
    let Err(reason) = check_urls_equal_with(advertised, own, resolve) else { return Ok(()) };

    let name = &config.name;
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

/// Implements `check_urls_equal` with the given resolver.
fn check_urls_equal_with(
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
    let resolved =
        format!("{}://{}{}", url.scheme_text(), gocompat::escape_host(&address), url.path);
    // The address comes from the system resolver, so the URL is expected to parse.
    Url::parse(&resolved)
}

/// Resolves a URL's host with the system resolver, retrying until `deadline`.
fn resolve(url: &Url, deadline: Instant) -> Result<String, String> {
    loop {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let reason = match lookup(url, timeout) {
            Ok(address) => {
                tracing::info!(
                    url = url.as_str(),
                    host = url.authority(),
                    "resolved-addr" = address.to_string(),
                    "resolved URL Host"
                );
                return Ok(address.to_string());
            }
            Err(reason) => reason,
        };

        tracing::warn!(
            url = url.as_str(),
            host = url.authority(),
            "retry-interval" = "1s",
            error = reason,
            "failed to resolve URL Host"
        );

        if Instant::now() + RESOLVE_RETRY_INTERVAL >= deadline {
            return Err(reason);
        }
        std::thread::sleep(RESOLVE_RETRY_INTERVAL);
    }
}

/// Performs one DNS lookup. The system resolver takes no timeout, so it runs on a thread that is
/// abandoned after `timeout`.
fn lookup(url: &Url, timeout: Duration) -> Result<SocketAddr, String> {
    if !url.has_port() {
        return Err(format!("address {}: invalid port", url.port_text().unwrap_or_default()));
    }

    let (sender, receiver) = mpsc::channel();
    let host = url.host.clone();
    let port = url.port;
    let task = move || {
        let found =
            (gocompat::resolvable(&host), port).to_socket_addrs().map(|mut found| found.next());
        // Ignore a send error, which means that the caller timed out and no longer waits for the
        // lookup.
        let _ = sender.send(found);
    };

    std::thread::Builder::new().name("resolver".into()).spawn(task).map_err(|e| e.to_string())?;

    let host = &url.host;
    match receiver.recv_timeout(timeout) {
        Ok(Ok(Some(address))) => Ok(address),
        Ok(Ok(None)) => Err(format!("lookup {host}: no such host")),
        Ok(Err(e)) => Err(format!("lookup {host}: {e}")),
        Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
            Err(format!("lookup {host}: i/o timeout"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(advertised_urls: &str, initial_cluster: &str) -> Result<(), String> {
        let config = Config {
            name: "m".into(),
            initial_advertise_peer_urls: Url::parse_list(advertised_urls).unwrap(),
            ..Config::default()
        };
        let own = parse_urls_map(initial_cluster).unwrap().remove("m").unwrap();
        let mut names = |url: &Url| match url.host.as_str() {
            "here" => Ok(format!("10.0.0.1:{}", url.port)),
            "there" => Ok(format!("10.0.0.2:{}", url.port)),
            "nowhere" => Err("lookup nowhere: no such host".into()),
            _ => Ok(url.authority().to_owned()),
        };
        check_advertised_urls(&config, &own, &mut names)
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
    fn resolve_respects_deadline() {
        let before = Instant::now();
        let url = Url::parse("http://name.invalid:1").unwrap();
        assert!(resolve(&url, Instant::now()).is_err());
        assert!(before.elapsed() < RESOLVE_TIMEOUT);

        assert_eq!(
            resolve(&Url::parse("http://127.0.0.1:7").unwrap(), before + RESOLVE_TIMEOUT),
            Ok("127.0.0.1:7".into())
        );
    }
}
