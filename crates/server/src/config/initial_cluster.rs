//! Applies the checks of [`urls_map`] to the server's flags, with DNS lookups that are retried
//! until a deadline.

use super::table::Config;
use super::url::Url;
use gocompat::urls_map::{self, UrlsMap, parse_urls_map};
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Total time allowed for resolving all host names.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between DNS lookups. Lookups are retried because a new record may not have propagated
/// yet.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the members listed in `--initial-cluster`.
///
/// # Errors
/// Returns Go etcd's message if a URL is invalid.
pub fn initial_members(config: &Config) -> Result<UrlsMap, String> {
    parse_urls_map(&config.initial_cluster)
        .map_err(|e| format!("error setting up initial cluster: {e}"))
}

/// Checks that this member can bootstrap a cluster of `members` (etcd `VerifyBootstrap`). May block
/// on DNS lookups.
///
/// # Errors
/// Fails if this member is not listed with its advertised peer URLs, or if a URL is duplicated.
pub fn verify_bootstrap(config: &Config, members: &UrlsMap) -> Result<(), String> {
    let deadline = resolve_deadline();
    let advertised = &config.initial_advertise_peer_urls;
    urls_map::verify_bootstrap(&config.name, advertised, members, &mut |url| resolve(url, deadline))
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
    urls_map::check_urls_equal(a, b, &mut |url| resolve(url, deadline))
}

/// Returns whether a WAL exists, in which case the member restarts instead of bootstrapping.
pub fn has_wal(config: &Config) -> bool {
    let dir = config.wal_path().unwrap_or_else(|| config.data_path().join("member/wal"));
    let Ok(mut files) = std::fs::read_dir(dir) else { return false };

    let is_wal = |path: &std::path::Path| path.extension().is_some_and(|kind| kind == "wal");
    files.any(|file| file.is_ok_and(|file| is_wal(&file.path())))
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
    let (sender, receiver) = mpsc::channel();
    let target = url.clone();
    let task = move || {
        let found = urls_map::lookup(&target);
        // Ignore a send error, which means that the caller timed out and no longer waits for the
        // lookup.
        let _ = sender.send(found);
    };

    std::thread::Builder::new().name("resolver".into()).spawn(task).map_err(|e| e.to_string())?;

    receiver.recv_timeout(timeout).map_err(|_| format!("lookup {}: i/o timeout", url.host))?
}

#[cfg(test)]
mod tests {
    use super::*;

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
