//! Builds the connection settings for a running cluster from the flags.

use super::CommandError;
use crate::args::ParsedArgs;
use crate::control::{self, Control};
use crate::wire::{Credentials, DIAL_TIMEOUT, Target, address};
use std::sync::Arc;

/// Logs in if `--user` is set, and selects the endpoints.
pub fn from_flags(parsed: &ParsedArgs) -> Result<Target, CommandError> {
    let timeout = Some(parsed.duration("dial-timeout")).filter(|timeout| !timeout.is_zero());
    let mut target = Target {
        addresses: parsed.list("endpoints").iter().map(|endpoint| address(endpoint)).collect(),
        login: login(parsed.text("user"))?,
        token: None,
        dial_timeout: timeout.unwrap_or(DIAL_TIMEOUT),
        tls_client: tls_config(parsed)?,
        sync_interval: parsed.duration("auto-sync-interval"),
    };

    if target.login.is_some() {
        target.token = control::token(&target)?;
    }
    if parsed.is_true("target-leader") {
        target = leader(&target)?;
    }
    Ok(target)
}

/// Returns the TLS configuration, if any. Like clientv3, uses TLS if the first endpoint has the
/// `https` scheme, or has no scheme while certificate files are given.
fn tls_config(parsed: &ParsedArgs) -> Result<Option<Arc<tls::Client>>, CommandError> {
    let settings = tls::Settings {
        cert: parsed.text("cert").to_owned(),
        key: parsed.text("key").to_owned(),
        trusted_ca: parsed.text("cacert").to_owned(),
        skip_verify: parsed.is_true("insecure-skip-tls-verify"),
        ..tls::Settings::default()
    };
    let has_files =
        [&settings.cert, &settings.key, &settings.trusted_ca].iter().any(|file| !file.is_empty());
    let endpoints = parsed.list("endpoints");
    let scheme = endpoints
        .first()
        .and_then(|endpoint| endpoint.trim().split_once("://"))
        .map(|(scheme, _)| scheme);
    if !scheme.map_or(has_files, |scheme| scheme == "https") {
        return Ok(None);
    }
    let client = tls::CertStore::open(settings).and_then(|live| tls::Client::new(live, &["h2"]));
    Ok(Some(Arc::new(client?)))
}

/// Parses `--user` as `name:password`, and prompts for the password if it is omitted.
fn login(user: &str) -> Result<Option<Credentials>, String> {
    if user.is_empty() {
        return Ok(None);
    }
    let (name, password) = match user.split_once(':') {
        Some((name, password)) => (name, password.to_owned()),
        None => {
            let entered = cli::prompt::password("Password: ");
            (user, entered.map_err(|exit| exit.error.unwrap_or_else(|| "interrupted".into()))?)
        }
    };
    Ok(Some(Credentials { name: name.to_owned(), password }))
}

fn leader(target: &Target) -> Result<Target, CommandError> {
    let is_leader = |target: &Target| {
        // Treat an unreachable endpoint as not being the leader.
        let status = Control::open(target).and_then(|mut control| control.status());
        status.is_ok_and(|status| {
            status.header.is_some_and(|header| header.member_id == status.leader)
        })
    };
    Ok(target.per_endpoint().find(is_leader).ok_or("none of the endpoints is the leader")?)
}
