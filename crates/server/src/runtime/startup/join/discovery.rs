//! Implements `--discovery-token`: initial members find each other through another etcd cluster
//! (etcd `v3discovery`).
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size   the cluster size, set in advance
//! /_etcd/registry/TOKEN/members/ID     name=url,…; the first `size` to register form the cluster
//! ```

use crate::config::Config;

use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::pb::mvccpb::event::EventType;
use client::{Client, Error};
use std::fmt;
use std::time::Duration;
use tracing::{info, warn};

const PREFIX: &str = "/_etcd/registry";
/// Maximum exponent of the retry backoff, which grows from 2 s to 256 s. As in Go etcd, retries
/// never stop.
const MAX_BACKOFF_EXPONENT: u32 = 8;

/// The reason that discovery failed.
#[derive(Debug)]
enum DiscoveryError {
    /// A permanent failure, with Go etcd's error text.
    Permanent(&'static str),
    Client(Error),
}

impl fmt::Display for DiscoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiscoveryError::Permanent(text) => f.write_str(text),
            DiscoveryError::Client(e) => e.fmt(f),
        }
    }
}

/// Registers this member with the discovery service, waits for the others, and returns all initial
/// members. `local` and the result use the `--initial-cluster` format.
///
/// # Errors
/// Discovery failed. The message is Go etcd's, plus a hint.
pub fn join(config: &Config, id: u64, local: &str) -> Result<String, String> {
    let failed = |error: &dyn fmt::Display| {
        format!(
            "failed to join discovery cluster ({error}): a discovery token can bootstrap only one \
             cluster; for a new cluster, generate a new token and put the cluster size under \
             {PREFIX}/TOKEN/_config/size at {}",
            config.discovery_endpoints.join(",")
        )
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| failed(&e))?;

    info!("discovery-token" = config.discovery_token, "Bootstrapping cluster using v3 discovery.");
    let outcome = runtime.block_on(async {
        let client =
            Client::connect(client_config(config)).await.map_err(DiscoveryError::Client)?;
        let mut discovery = Discovery {
            client,
            request_timeout: config.discovery_request_timeout,
            token: config.discovery_token.clone(),
            own_key: member_key(&config.discovery_token, id),
            failures: 0,
        };

        let lifecycle = crate::runtime::process::threads::lifecycle();
        let stopped = client::Error::from_server_error(&api::Error::Stopped);
        match lifecycle.unless_stopped(discovery.join(local)).await {
            Some(outcome) => outcome,
            None => Err(DiscoveryError::Client(stopped)),
        }
    });

    outcome.map_err(|error| failed(&error))
}

fn client_config(config: &Config) -> client::Config {
    // Split `--discovery-user` as `name:password`, the form that etcd's help documents. If
    // `--discovery-password` is set, a colon is part of the name instead, as in Go etcd.
    let (name, password) = match config.discovery_user.split_once(':') {
        Some(both) if config.discovery_password.is_empty() => both,
        _ => (config.discovery_user.as_str(), config.discovery_password.as_str()),
    };
    let has_credentials = !name.is_empty() && !password.is_empty();

    let default = client::Config::like_clientv3();
    let positive_or = |bytes: i64, default| {
        usize::try_from(bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(default)
    };

    client::Config {
        endpoints: config.discovery_endpoints.clone(),
        tls: tls(config),
        dial_timeout: config.discovery_dial_timeout,
        keepalive_time: Some(config.discovery_keepalive_time),
        keepalive_timeout: config.discovery_keepalive_timeout,
        user: has_credentials.then(|| (name.to_owned(), password.to_owned())),
        token: Some(config.discovery_auth_token.clone()).filter(|token| !token.is_empty()),
        send_bytes_max: positive_or(config.discovery_max_request_bytes, default.send_bytes_max),
        recv_bytes_max: positive_or(config.discovery_max_recv_bytes, default.recv_bytes_max),
        ..default
    }
}

/// Returns the TLS settings for the discovery client. With `None`, each endpoint's scheme decides
/// whether TLS is used.
fn tls(config: &Config) -> Option<tls::Settings> {
    let settings = tls::Settings {
        cert: config.discovery_cert.clone(),
        key: config.discovery_key.clone(),
        trusted_ca: config.discovery_cacert.clone(),
        skip_verify: config.discovery_insecure_skip_tls_verify,
        server_name: Some(config.discovery_server_name.clone()).filter(|name| !name.is_empty()),
        ..tls::Settings::default()
    };

    let is_plaintext = settings == tls::Settings::default() && config.discovery_insecure_transport;
    if is_plaintext { None } else { Some(settings) }
}

fn members_prefix(token: &str) -> String {
    format!("{PREFIX}/{token}/members")
}

fn member_key(token: &str, id: u64) -> String {
    format!("{}/{id:x}", members_prefix(token))
}

struct Discovery {
    client: Client,
    request_timeout: Duration,
    token: String,
    own_key: String,
    /// Number of consecutive failed attempts.
    failures: u32,
}

impl Discovery {
    async fn join(&mut self, local: &str) -> Result<String, DiscoveryError> {
        self.read_cluster().await?;
        self.register(local).await;

        loop {
            let (mut registry, size, revision) = self.read_cluster().await?;
            match self.wait_for_others(&mut registry, size, revision).await {
                Ok(()) => return registry.initial_cluster(size),
                Err(e) => self.back_off("waiting for peers", &e).await,
            }
        }
    }

    /// Returns the discovery client with the request timeout applied.
    fn client(&self) -> Client {
        self.client.with_timeout(self.request_timeout)
    }

    async fn back_off(&mut self, step: &str, error: &Error) {
        self.failures = (self.failures + 1).min(MAX_BACKOFF_EXPONENT);
        let wait = Duration::from_secs(1 << self.failures);

        warn!(reason = step, error = %error, backoff = ?wait, "retry connecting to discovery service");
        tokio::time::sleep(wait).await;
    }

    /// Returns the registered members, the expected cluster size and the revision of the read.
    /// Retries until the discovery service responds.
    async fn read_cluster(&mut self) -> Result<(Registry, usize, i64), DiscoveryError> {
        loop {
            match self.fetch_registry().await {
                Err(DiscoveryError::Client(e)) => self.back_off("cluster status check", &e).await,
                result => {
                    self.failures = 0;
                    return result;
                }
            }
        }
    }

    async fn fetch_registry(&self) -> Result<(Registry, usize, i64), DiscoveryError> {
        let size = self.size().await?;

        let prefix = members_prefix(&self.token);
        let request = pb::RangeRequest {
            range_end: prefix_end(&prefix).into(),
            key: prefix.clone().into(),
            ..pb::RangeRequest::default()
        };
        let response = self.client().send(request).await.map_err(DiscoveryError::Client)?;

        let mut registry = Registry::default();
        for kv in &response.kvs {
            registry.add(kv);
        }
        if !registry.can_join(&self.own_key, size) {
            return Err(DiscoveryError::Permanent("discovery: cluster is full"));
        }

        let revision = response.header.map_or(0, |header| header.revision);
        Ok((registry, size, revision))
    }

    async fn size(&self) -> Result<usize, DiscoveryError> {
        let key = format!("{PREFIX}/{}/_config/size", self.token);
        let request = pb::RangeRequest { key: key.into(), ..pb::RangeRequest::default() };
        let response = self.client().send(request).await.map_err(DiscoveryError::Client)?;

        let Some(kv) = response.kvs.first() else {
            return Err(DiscoveryError::Permanent("discovery: size key not found"));
        };
        parse_size(&kv.value).ok_or(DiscoveryError::Permanent("discovery: size key is bad"))
    }

    async fn register(&mut self, local: &str) {
        let key = self.own_key.clone();
        let request = pb::PutRequest {
            key: key.clone().into(),
            value: local.to_owned().into(),
            ..pb::PutRequest::default()
        };

        while let Err(e) = self.client().send(request.clone()).await {
            self.back_off("register member itself", &e).await;
        }

        self.failures = 0;
        info!("memberKey" = key, "memberInfo" = local, "register member itself successfully");
    }

    async fn wait_for_others(
        &self,
        registry: &mut Registry,
        size: usize,
        revision: i64,
    ) -> Result<(), Error> {
        let prefix = members_prefix(&self.token);
        let request = pb::WatchCreateRequest {
            range_end: prefix_end(&prefix).into(),
            key: prefix.into(),
            start_revision: revision + 1,
            ..pb::WatchCreateRequest::default()
        };
        let mut watch = self.client.watch_with(request);

        info!(
            "clusterSize" = size,
            "found-peers" = registry.members.len(),
            "waiting for peers from discovery service"
        );

        while registry.members.len() < size {
            let ended = || Error::WatchCanceled("the discovery service closed the watch".into());
            let response = watch.message().await?.ok_or_else(ended)?;

            let puts = response.events.iter().filter(|event| event.r#type() == EventType::Put);
            for kv in puts.filter_map(|event| event.kv.as_ref()) {
                registry.add(kv);
            }
        }

        info!(
            "clusterSize" = size,
            "found-peers" = registry.members.len(),
            "found all needed peers from discovery service"
        );
        Ok(())
    }
}

fn parse_size(value: &[u8]) -> Option<usize> {
    let text = std::str::from_utf8(value).ok()?;
    let size = gocompat::parse_int(text, 10).ok()?;
    usize::try_from(size).ok().filter(|size| *size > 0)
}

/// Computes the initial cluster from raw discovery service data, for fuzzing. `local` is this
/// member's registry key.
///
/// # Errors
/// The size or a peer URL is invalid, or the cluster is full.
pub fn parse_discovery_members(
    size: &[u8],
    local: &str,
    members: &[KeyValue],
) -> Result<String, String> {
    let size = parse_size(size).ok_or("discovery: size key is bad")?;

    let mut registry = Registry::default();
    for kv in members {
        registry.add(kv);
    }

    match registry.can_join(local, size) {
        true => registry.initial_cluster(size).map_err(|e| e.to_string()),
        false => Err("discovery: cluster is full".into()),
    }
}

/// Returns the range end that selects all keys with `prefix`, which must end with a letter.
fn prefix_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

/// The members registered with the discovery service, as (create revision, key, value) in
/// registration order.
#[derive(Debug, Default)]
struct Registry {
    members: Vec<(i64, String, String)>,
}

impl Registry {
    fn add(&mut self, kv: &KeyValue) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let key = text(&kv.key);
        let value = text(&kv.value);

        let rejection = if !value.contains('=') {
            Some("invalid peer info returned from discovery service")
        } else if self.members.iter().any(|(_, known, _)| *known == key) {
            Some("found duplicate peer from discovery service")
        } else {
            None
        };
        if let Some(message) = rejection {
            warn!("memberKey" = key, "memberInfo" = value, "{message}");
            return;
        }

        info!("memberKey" = key, "memberInfo" = value, "found peer from discovery service");
        self.members.push((kv.create_revision, key, value));
        self.members.sort();
    }

    /// Returns whether the member with key `local` is, or can still become, one of the first `size`
    /// to register.
    fn can_join(&self, local: &str, size: usize) -> bool {
        self.members.len() < size || self.members[..size].iter().any(|(_, key, _)| key == local)
    }

    fn initial_cluster(&self, size: usize) -> Result<String, DiscoveryError> {
        let initial_members: Vec<&str> =
            self.members.iter().take(size).map(|(.., value)| value.as_str()).collect();

        let text = initial_members.join(",");
        match crate::config::parse_urls_map(&text) {
            Ok(_) => Ok(text),
            Err(_) => Err(DiscoveryError::Permanent("discovery: invalid peer URL")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(key: &str, value: &str, create_revision: i64) -> KeyValue {
        KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            create_revision,
            ..KeyValue::default()
        }
    }

    #[test]
    fn client_config_follows_discovery_settings() {
        let mut config = Config::default();
        let plain = client_config(&config);
        assert_eq!((plain.tls, plain.user, plain.token), (None, None, None));
        assert_eq!((plain.dial_timeout.as_secs(), plain.keepalive_timeout.as_secs()), (2, 6));

        let text = "discovery-config:\n  token: t\n  client:\n    endpoints: [a:1]\n    \
                    dial-timeout: 11000000000\n    keepalive-time: 12000000000\n    \
                    keepalive-timeout: 13000000000\n    max-request-bytes: 14\n    \
                    max-recv-bytes: 15\n    auth: {username: u, password: p, token: k}\n    \
                    secure: {cert: c, key: kk, cacert: a, server-name: nn, \
                    insecure-skip-tls-verify: true}\n";
        crate::config::read_file(text, &mut config).unwrap();

        let actual = client_config(&config);
        assert_eq!(actual.endpoints, ["a:1"]);
        assert_eq!((actual.dial_timeout.as_secs(), actual.keepalive_timeout.as_secs()), (11, 13));
        assert_eq!(actual.keepalive_time.map(|t| t.as_secs()), Some(12));
        assert_eq!((actual.send_bytes_max, actual.recv_bytes_max), (14, 15));
        assert_eq!((actual.user, actual.token), (Some(("u".into(), "p".into())), Some("k".into())));
        let expected = tls::Settings {
            cert: "c".into(),
            key: "kk".into(),
            trusted_ca: "a".into(),
            server_name: Some("nn".into()),
            skip_verify: true,
            ..tls::Settings::default()
        };
        assert_eq!(actual.tls, Some(expected));

        config = Config { discovery_insecure_transport: false, ..Config::default() };
        assert_eq!(
            client_config(&config).tls,
            Some(tls::Settings::default()),
            "TLS should be enabled even without certificate files"
        );

        config = Config { discovery_user: "u:p".into(), ..Config::default() };
        assert_eq!(client_config(&config).user, Some(("u".into(), "p".into())));
    }

    #[test]
    fn first_registrations_form_initial_cluster() {
        let mut registry = Registry::default();
        for (key, value, revision) in [
            ("c", "c=http://c:1", 9),
            ("a", "a=http://a:1", 7),
            ("a", "a=http://other:1", 8),
            ("bad", "http://bad:1", 1),
            ("b", "b=http://b:1,b=http://b:2", 8),
        ] {
            registry.add(&kv(key, value, revision));
        }

        assert_eq!(registry.initial_cluster(2).unwrap(), "a=http://a:1,b=http://b:1,b=http://b:2");
        assert!(
            registry.can_join("a", 2) && registry.can_join("b", 2) && !registry.can_join("c", 2)
        );
        assert!(
            registry.can_join("c", 3)
                && registry.can_join("new", 4)
                && !registry.can_join("new", 3)
        );

        registry.add(&kv("d", "d=nowhere", 10));
        assert!(matches!(
            registry.initial_cluster(4),
            Err(DiscoveryError::Permanent("discovery: invalid peer URL"))
        ));
    }

    #[test]
    fn registry_keys_match_go() {
        assert_eq!(member_key("t", 0xd040), "/_etcd/registry/t/members/d040");
        assert_eq!(prefix_end("/members"), b"/membert");
    }
}
