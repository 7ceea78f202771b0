//! Keeps track of a member's client connections, and of the clients that it has rejected.
//!
//! A connection takes the lock when it opens and when it closes. Its calls never do.

use crate::accounting::connection_info::ConnectionInfo;
use crate::accounting::owner::Owner;
use api::pb::oxetcdpb::{ClientCertificate, ClientRejection, ClientReport, RejectionCause};
use member::access::Origin;
use member::connections::{self, Connection, Verdict};
use member::rejections::RejectionLog;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};
use tls::{CertSummary, ClientChain, Rejected, RejectionKind};

/// Time that one report may spend on verifying certificates. The results are kept, so the next
/// report continues with the others.
const VERIFY_TIME_MAX: Duration = Duration::from_millis(500);
/// The reason of a failed login.
const LOGIN: &str = "login";

/// The open connections and the recent rejections of one member. All network threads share it.
#[derive(Debug)]
pub struct ClientRegistry {
    /// The connections by [`Owner::id`], which is the order in which they were opened.
    open: Mutex<BTreeMap<u32, Arc<OpenConnection>>>,
    rejections: Mutex<RejectionLog>,
    started: Instant,
}

#[derive(Debug)]
struct OpenConnection {
    owner: Owner,
    remote: Option<SocketAddr>,
    /// The user that the certificate names, with `--client-cert-auth`.
    common_name: Option<Arc<String>>,
    chain: Option<ClientChain>,
}

/// Keeps a connection in its registry until it is dropped.
#[derive(Debug)]
pub(crate) struct Registration {
    registry: Arc<ClientRegistry>,
    key: u32,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.registry.open.lock().remove(&self.key);
    }
}

impl Default for ClientRegistry {
    fn default() -> ClientRegistry {
        // Prometheus sees no increase in a series that begins at 1.
        for reason in RejectionKind::ALL.map(RejectionKind::name).into_iter().chain([LOGIN]) {
            metrics::CLIENT_REJECTIONS.with(&[reason]);
        }

        ClientRegistry {
            open: Mutex::default(),
            rejections: Mutex::default(),
            started: Instant::now(),
        }
    }
}

impl ClientRegistry {
    /// Lists a connection whose client has presented `chain`.
    pub(crate) fn register(
        self: &Arc<Self>,
        conn: &ConnectionInfo,
        chain: Option<ClientChain>,
    ) -> Registration {
        let connection = Arc::new(OpenConnection {
            owner: conn.owner.clone(),
            remote: conn.remote.as_deref().copied(),
            common_name: conn.common_name.clone(),
            chain,
        });

        let key = conn.owner.id();
        self.open.lock().insert(key, connection);
        Registration { registry: self.clone(), key }
    }

    /// Records a failed handshake, unless the client has only left or stayed silent.
    pub(crate) fn record_handshake(&self, remote: Option<SocketAddr>, rejected: &Rejected) {
        let Some(kind) = rejected.kind else { return };

        let client = ClientRejection {
            host: host(remote),
            certificate: rejected.cert.as_ref().map(describe),
            ..ClientRejection::default()
        };
        self.record(client, kind.name(), &rejected.error);
    }

    /// Records that a client has given a wrong name or password for `user`, on the connection whose
    /// [`Owner::id`] is `connection`.
    pub fn record_login(&self, connection: u32, origin: Option<&Origin>, user: String) {
        let remote = origin.and_then(|origin| origin.address.as_ref()?.parse().ok());
        let connection = self.open.lock().get(&connection).cloned();
        let chain = connection.as_ref().and_then(|connection| connection.chain.as_ref());

        tracing::warn!(
            "remote-addr" = remote.map(|remote: SocketAddr| remote.to_string()),
            "cert-name" = chain.map(|chain| chain.summary().names.primary()),
            user,
            "rejected login on client endpoint"
        );

        let client = ClientRejection {
            host: host(remote),
            user,
            certificate: chain.map(|chain| describe(chain.summary())),
            ..ClientRejection::default()
        };
        self.record(client, LOGIN, api::Error::AuthFailed.message());
    }

    fn record(&self, client: ClientRejection, reason: &'static str, error: &str) {
        metrics::CLIENT_REJECTIONS.with(&[reason]).inc();

        let cause = Some(RejectionCause { reason: reason.to_owned(), error: error.to_owned() });
        self.rejections.lock().record(self.now_ms(), &ClientRejection { cause, ..client });
    }

    /// Returns the connections and the rejections. It verifies certificates, so it must not run on
    /// a network thread.
    pub fn report(&self) -> ClientReport {
        let open = Vec::from_iter(self.open.lock().values().cloned());
        let now = SystemTime::now();

        // One client may have hundreds of connections. The oldest stands for all of them.
        let mut seen = HashSet::new();
        let chains = open.iter().filter_map(|connection| connection.chain.as_ref());
        let distinct = chains.filter(|chain| seen.insert(chain.encoded()));

        let deadline = Instant::now() + VERIFY_TIME_MAX;
        let mut certificates = HashMap::new();
        for chain in stalest_first(distinct, |chain| chain.verified_at()) {
            let checked = (describe(chain.summary()), verdict(chain, now, deadline));
            certificates.insert(chain.encoded(), checked);
        }

        let (groups, omitted_connections) =
            connections::group(open.iter().map(|open| Connection {
                host: host(open.remote),
                port: open.remote.map(|remote| remote.port()),
                user: open.user(),
                watchers: open.owner.watchers().load(Ordering::Relaxed),
                certificate: open.chain.as_ref().map(|chain| &certificates[&chain.encoded()]),
            }));

        let rejections = self.rejections.lock().report(self.now_ms());
        ClientReport { groups, omitted_connections, now: unix_seconds(now), ..rejections }
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

impl OpenConnection {
    /// Returns the connection's user, or an empty string. A token overrides the certificate.
    fn user(&self) -> String {
        let of_token = self.owner.token_user().lock().clone();
        of_token.or_else(|| self.common_name.as_deref().cloned()).unwrap_or_default()
    }
}

/// Orders `chains` by their latest verification, starting with those that have had none. Successive
/// reports thus reach all of them, even if results expire before that.
fn stalest_first<T>(
    chains: impl Iterator<Item = T>,
    verified_at: impl Fn(&T) -> Option<SystemTime>,
) -> Vec<T> {
    // Each key is read once, because a concurrent report may change it.
    let mut chains = Vec::from_iter(chains);
    chains.sort_by_cached_key(verified_at);
    chains
}

/// Returns what a handshake at `now` would make of `chain`. Verifies nothing after `deadline`.
fn verdict(chain: &ClientChain, now: SystemTime, deadline: Instant) -> Verdict {
    let result = match chain.cached(now) {
        Some(result) => result,
        None if Instant::now() < deadline => chain.verify(now),
        None => return Verdict::Unchecked,
    };

    match result {
        Ok(()) => Verdict::Accepted,
        Err(tls::Refusal { kind, error }) => {
            Verdict::Refused(RejectionCause { reason: kind.name().to_owned(), error })
        }
    }
}

fn host(remote: Option<SocketAddr>) -> String {
    remote.map(|remote| remote.ip().to_string()).unwrap_or_default()
}

fn describe(certificate: &CertSummary) -> ClientCertificate {
    let key_id = certificate.issuer_key_id.iter().take(api::usage::NAME_MAX);
    ClientCertificate {
        name: certificate.names.primary().to_owned(),
        issuer: certificate.issuer.clone(),
        issuer_key_id: Vec::from_iter(key_id.map(|byte| format!("{byte:02X}"))).join(":"),
        not_before: unix_seconds(certificate.not_before),
        not_after: unix_seconds(certificate.not_after),
    }
}

/// Converts `time` to Unix seconds. An earlier time than 1970 becomes 0.
fn unix_seconds(time: SystemTime) -> i64 {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_with_time_for_two_chains_reach_all_of_them_in_turn() {
        let mut verified_at = [None; 5];
        let mut verified = Vec::new();

        for second in 0..4 {
            for chain in stalest_first(0..5, |chain| verified_at[*chain]).into_iter().take(2) {
                verified_at[chain] = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(second));
                verified.push(chain);
            }
        }
        assert_eq!(verified, [0, 1, 2, 3, 4, 0, 1, 2]);
    }
}
