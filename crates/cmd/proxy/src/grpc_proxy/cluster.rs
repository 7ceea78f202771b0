//! The member list that the proxy serves. It lists proxies instead of members, so that clients that
//! sync their endpoints keep using proxies (etcd `proxy/grpcproxy/{cluster,register}.go`).
//!
//! Proxies with the same `--resolver-prefix` discover each other through `client::naming`. Each
//! registers an endpoint under a lease of `--resolver-ttl` seconds, with its host name as
//! JSON-encoded metadata:
//! ```text
//! PREFIX/ADDRESS  =  {"Op":0,"Addr":"ADDRESS","Metadata":"{\"name\":\"HOST\"}"}
//! ```

use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use client::naming::{Endpoint, Naming, Update};
use client::{Client, Error, Namespace, Session};
use parking_lot::Mutex;
use serde_json::Value;
use server::logging::{Level, LogRecord};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Delay before retrying registration or the endpoint watch (etcd `registerRetryRate`,
/// `resolveRetryRate`).
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of registered proxies kept for `MemberList`, because a misconfigured
/// `--resolver-prefix` could match any number of keys.
const PROXIES_MAX: usize = 1024;

/// The cluster membership as presented to the proxy's clients.
#[derive(Debug)]
pub struct ClusterView {
    /// This proxy's `--advertise-client-url`. If it is set, `MemberList` returns proxies in place
    /// of the cluster's members.
    pub address: String,
    /// Registered proxies, keyed by endpoint name.
    registered: Mutex<BTreeMap<Bytes, pb::Member>>,
}

/// Settings for registering this proxy under `--resolver-prefix`.
#[derive(Clone, Debug)]
pub struct Registration {
    pub client: Client,
    pub namespace: Option<Namespace>,
    pub prefix: String,
    pub address: String,
    /// TTL of the registration lease, in seconds.
    pub ttl: i64,
}

impl ClusterView {
    pub fn new(address: String) -> Arc<ClusterView> {
        Arc::new(ClusterView { address, registered: Mutex::default() })
    }

    /// Returns the proxies to list as members, or `None` if the real members should be listed.
    pub fn members(&self) -> Option<Vec<pb::Member>> {
        if self.address.is_empty() {
            return None;
        }

        let registered: Vec<pb::Member> = self.registered.lock().values().cloned().collect();
        if !registered.is_empty() {
            return Some(registered);
        }

        let own = pb::Member {
            name: platform::host_name(),
            client_ur_ls: vec![self.address.clone()],
            ..Default::default()
        };
        Some(vec![own])
    }

    /// Watches the keys under `--resolver-prefix`, where proxies register, and updates the list of
    /// proxies that `MemberList` returns.
    pub async fn watch_registrations(self: Arc<Self>, registration: Registration) {
        let warn = |error: &Error| {
            LogRecord::new(Level::Warn, "failed to establish endpoint watch")
                .with_str("prefix", &registration.prefix)
                .with_str("error", &error.to_string())
                .log();
        };

        let mut updates = match registration.naming() {
            Ok(naming) => naming.watch(),
            Err(e) => return warn(&e),
        };

        loop {
            match updates.next().await {
                Ok(batch) => {
                    for update in batch {
                        self.apply(update);
                    }
                }
                Err(e) => {
                    warn(&e);
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    fn apply(&self, update: Update) {
        let mut registered = self.registered.lock();
        match update {
            Update::Add { name, endpoint } => match proxy(endpoint) {
                Some(member)
                    if registered.len() < PROXIES_MAX || registered.contains_key(&name) =>
                {
                    registered.insert(name, member);
                }
                _ => {
                    registered.remove(&name);
                }
            },
            Update::Delete { name } => {
                registered.remove(&name);
            }
        }
    }
}

/// Converts a proxy's registration to an entry for `MemberList`. Returns `None` if the endpoint's
/// metadata is not a string containing JSON, which is what proxies register.
fn proxy(endpoint: Endpoint) -> Option<pb::Member> {
    let metadata: Value = serde_json::from_str(endpoint.metadata.as_str()?).ok()?;
    let name = metadata.get("name").and_then(Value::as_str).unwrap_or_default();
    Some(pb::Member {
        name: name.to_owned(),
        client_ur_ls: vec![endpoint.addr],
        ..Default::default()
    })
}

/// Parses the address from a proxy's registration value. Exported for fuzzing.
pub fn proxy_address(value: &[u8]) -> Option<String> {
    let endpoint = Endpoint::parse(value)?;
    let mut member = proxy(endpoint)?;
    member.client_ur_ls.pop()
}

impl Registration {
    /// Returns a handle for adding and watching the proxy registrations under `--resolver-prefix`,
    /// inside `--namespace` if that is set.
    fn naming(&self) -> Result<Naming, Error> {
        let target = match &self.namespace {
            Some(namespace) => {
                let (start, _) = namespace.prefix_interval(self.prefix.as_bytes(), b"");
                start
            }
            None => self.prefix.clone().into(),
        };
        Naming::new(&self.client, target)
    }

    fn endpoint(&self) -> Endpoint {
        let metadata = serde_json::json!({ "name": platform::host_name() }).to_string();
        Endpoint { addr: self.address.clone(), metadata: Value::String(metadata) }
    }

    /// Keeps this proxy registered, registering again whenever its session expires.
    pub async fn run(self) {
        loop {
            match self.register().await {
                Ok(session) => {
                    LogRecord::new(Level::Info, "registered session with lease")
                        .with_str("addr", &self.address)
                        .with("lease-ttl", self.ttl)
                        .log();

                    session.expired().await;
                    let text = "session expired; possible network partition or server restart";
                    LogRecord::new(Level::Warn, text).log();
                    LogRecord::new(Level::Warn, "creating a new session to rejoin").log();
                }
                Err(e) => LogRecord::new(Level::Warn, "failed to create a session")
                    .with_str("error", &e.to_string())
                    .log(),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn register(&self) -> Result<Session, Error> {
        let session = Session::new(&self.client, self.ttl).await?;
        match self.naming()?.add(&self.address, &self.endpoint(), session.lease()).await {
            Ok(()) => Ok(session),
            Err(e) => {
                // Registration failed, so revoke the session's lease. A failure to revoke is
                // harmless because the lease expires on its own.
                let _ = session.close().await;
                Err(e)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_proxy_registrations_parse_as_members() {
        let proxy = |value: &[u8]| Endpoint::parse(value).and_then(proxy);
        let member = proxy(br#"{"Op":0,"Addr":"a:1","Metadata":"{\"name\":\"host\"}"}"#).unwrap();
        assert_eq!((member.name.as_str(), member.client_ur_ls), ("host", vec!["a:1".to_owned()]));

        for other in [
            &b""[..],
            b"{}",
            b"[1]",
            br#"{"Addr":"a:1"}"#,
            br#"{"Addr":1,"Metadata":"{}"}"#,
            b"\xff",
        ] {
            assert_eq!(proxy(other), None);
        }
    }

    #[test]
    fn view_tracks_registrations_up_to_limit() {
        let view = ClusterView::new("own:1".into());
        let endpoint = |addr: &str| Endpoint { addr: addr.into(), metadata: "{}".into() };
        let add = |name: String, addr: &str| {
            view.apply(Update::Add { name: name.into(), endpoint: endpoint(addr) })
        };

        for n in 0..=PROXIES_MAX {
            add(format!("{n:05}"), "a:1");
        }
        assert_eq!(view.members().unwrap().len(), PROXIES_MAX);

        add("00000".into(), "b:1");
        assert_eq!(view.members().unwrap()[0].client_ur_ls, ["b:1"]);

        view.apply(Update::Delete { name: "00000".into() });
        // Overwriting a registration with a non-proxy endpoint removes it from the view.
        view.apply(Update::Add { name: "00001".into(), endpoint: Endpoint::new("a:1") });
        assert_eq!(view.members().unwrap().len(), PROXIES_MAX - 2);
    }

    #[test]
    fn real_members_are_listed_without_advertise_url() {
        assert_eq!(ClusterView::new(String::new()).members(), None);

        let view = ClusterView::new("a:1".into());
        assert_eq!(view.members().unwrap()[0].client_ur_ls, ["a:1"]);

        let other = pb::Member { name: "b".into(), ..Default::default() };
        view.registered.lock().insert("b".into(), other.clone());
        assert_eq!(view.members().unwrap(), [other]);
    }
}
