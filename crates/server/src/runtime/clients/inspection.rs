//! Serves `oxetcdpb.Usage/Inspect`: the event log, the links to the peers, the clients, and the
//! same of a peer.
//!
//! Peers are probed only on request, so an unobserved cluster makes no additional connections.

use super::handler::Handler;
use super::relocation::Addresses;
use crate::config::Config;
use crate::runtime::access::security;
use crate::runtime::clients::shared::Shared;
use crate::runtime::peers::forward;
use crate::runtime::state::responder::Responder;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::{
    ClientReport, Inspection, InspectionDetails, PeerLink, PeerProcess, Relocation, SettingWarning,
};
use api::{Error, MemberId};
use bytes::Bytes;
use futures_util::future::join_all;
use grpc::{MemberApi as _, UsageApi as _};
use member::status::PeerStatus;
use member::{Call, Input, Principal, Request, Response};
use prost::Message as _;
use rafthttp::{PeerClient, Url};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Time allowed for each of the concurrent parts of an inspection. A stalled part must not keep the
/// others from the operator.
const PART_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for connecting to a peer and inspecting it.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time allowed for loading changed TLS files before the clients are listed.
const RELOAD_TIMEOUT: Duration = Duration::from_millis(250);
/// Time for which a result is reused, which bounds the work that callers can cause.
const REUSE: Duration = Duration::from_millis(500);

/// A value that at most one task computes at a time, and that is then reused for [`REUSE`] by
/// callers with the same version of its inputs.
#[derive(Default)]
struct Cached<T>(tokio::sync::Mutex<CacheState<T>>);

#[derive(Default)]
enum CacheState<T> {
    #[default]
    Empty,
    Started(Instant),
    Computed {
        at: Instant,
        version: u64,
        value: T,
    },
}

impl<T: Clone> Cached<T> {
    async fn get(&self, current: u64, compute: impl Future<Output = T>) -> T {
        let mut state = self.0.lock().await;
        match *state {
            CacheState::Computed { at, version, ref value }
                if version == current && at.elapsed() < REUSE =>
            {
                return value.clone();
            }
            // The previous caller has disconnected, which must not allow more work.
            CacheState::Started(at) => tokio::time::sleep_until((at + REUSE).into()).await,
            CacheState::Computed { .. } | CacheState::Empty => {}
        }

        *state = CacheState::Started(Instant::now());
        let value = compute.await;
        *state =
            CacheState::Computed { at: Instant::now(), version: current, value: value.clone() };
        value
    }
}

/// The state from which inspections are served.
pub struct Inspector {
    addresses: Addresses,
    /// Whether the peer port admits others than members.
    is_peer_port_open: bool,
    setting_warnings: Vec<SettingWarning>,
    probes: Cached<Vec<PeerLink>>,
    clients: Cached<Option<ClientReport>>,
    /// The encoded response to peers.
    for_peers: Cached<Bytes>,
    /// Serves the requests of peers. The reference is weak because the handler owns this struct.
    handler: OnceLock<Weak<Handler>>,
}

impl Inspector {
    pub fn new(addresses: Addresses, config: &Config) -> Inspector {
        Inspector {
            addresses,
            is_peer_port_open: security::peer_port_exposure(config).is_some(),
            setting_warnings: config.warnings.clone(),
            probes: Cached::default(),
            clients: Cached::default(),
            for_peers: Cached::default(),
            handler: OnceLock::new(),
        }
    }

    /// Lets peers inspect this member for as long as `handler` exists.
    pub fn serve_peers_with(&self, handler: &Arc<Handler>) {
        self.handler.get_or_init(|| Arc::downgrade(handler));
    }
}

/// Inspects the local member.
pub async fn of_self(handler: &Handler, with_details: bool) -> Inspection {
    let probes = handler.inspector.probes.get(0, probe_peers(handler));
    let details = async { if with_details { Some(details(handler).await) } else { None } };
    let relocation = timeout(PART_TIMEOUT, relocation(handler));
    let registry = handler.shared.clients.clone();
    let clients = async {
        let version = client_tls_version(&handler.shared).await;
        clients(&handler.inspector.clients, version, move || registry.report()).await
    };
    let (peers, details, relocation, clients) = tokio::join!(probes, details, relocation, clients);

    let relocation = relocation.ok().flatten();
    let skipped = handler.shared.credentials.skipped_certificates();
    let setting_warnings = [handler.inspector.setting_warnings.clone(), skipped].concat();
    Inspection {
        details,
        relocation,
        clients,
        setting_warnings,
        ..handler.shared.journal.report(peers)
    }
}

/// Loads any changes to the TLS files for clients, and returns the number of reloads. A report must
/// not describe a CA that an operator has just replaced.
async fn client_tls_version(shared: &Shared) -> u64 {
    let Some(store) = &shared.credentials.clients else { return 0 };

    // If the file system hangs, handshakes keep the loaded files too.
    let _ = timeout(RELOAD_TIMEOUT, store.refresh()).await;
    store.reloads()
}

/// Runs `report` on another thread, unless `cache` has its result for `version`. Returns `None`
/// after [`PART_TIMEOUT`], or if the member stops first.
async fn clients(
    cache: &Cached<Option<ClientReport>>,
    version: u64,
    report: impl FnOnce() -> ClientReport + Send + 'static,
) -> Option<ClientReport> {
    let compute = async { tokio::task::spawn_blocking(report).await.ok() };
    timeout(PART_TIMEOUT, cache.get(version, compute)).await.ok().flatten()
}

async fn relocation(handler: &Handler) -> Option<Relocation> {
    let id = handler.identity.member_id;
    let own = handler.shared.applied.load().members().into_iter().find(|m| m.id == id.0)?;

    let pending = handler.shared.members.moves.pending(id, &own.peer_ur_ls);
    handler.inspector.addresses.relocation(&own.peer_ur_ls, pending).await
}

/// Inspects member `id` through its peer port.
///
/// # Errors
/// The member does not exist, is unreachable, runs Go etcd or refuses.
pub async fn of_peer(shared: &Shared, id: MemberId) -> Result<Inspection, Error> {
    let members = shared.members.list();
    let peer = members.iter().find(|member| member.id == id.0).ok_or(Error::MemberNotFound)?;
    let client = PeerClient::new(shared.credentials.connector.clone(), PART_TIMEOUT, PEER_TIMEOUT);

    let mut failure = "it has no valid peer URL".to_owned();
    for url in peer.peer_ur_ls.iter().flat_map(|url| Url::parse(url)) {
        match rafthttp::inspection(&client, &url).await.map(Inspection::decode) {
            Ok(Ok(inspection)) => return Ok(inspection),
            Ok(Err(e)) => failure = e.to_string(),
            Err(e) => failure = e.to_string(),
        }
    }
    Err(Error::Other(format!("cannot inspect member {id:x}: {failure}").into()))
}

/// Returns the encoded inspection of the local member for a caller on the peer port.
///
/// # Errors
/// The caller may not be a member, or this member is starting or stopping.
pub async fn for_peer(inspector: &Inspector, shared: &Shared) -> Result<Bytes, Error> {
    // An inspection names keys and users, which only root may see. After a restart, the member may
    // not have applied the entry that enabled auth yet.
    if !shared.status.catch_up().await {
        return Err(Error::Timeout);
    }
    if inspector.is_peer_port_open && shared.applied.load().auth().is_enabled() {
        return Err(Error::PermissionDenied);
    }

    let handler = inspector.handler.get().and_then(Weak::upgrade).ok_or(Error::Stopped)?;
    let encode = async { of_self(&handler, true).await.encode_to_vec().into() };
    let version = client_tls_version(shared).await;
    Ok(inspector.for_peers.get(version, encode).await)
}

async fn details(handler: &Handler) -> InspectionDetails {
    let (status, activity, limits) = tokio::join!(
        timeout(PART_TIMEOUT, status(handler)),
        timeout(PART_TIMEOUT, handler.activity()),
        timeout(PART_TIMEOUT, handler.limits()),
    );

    let page = metrics::scrape(Some(&handler.stats()), &Default::default()).unwrap_or_default();
    let members =
        if handler.is_learner() { Vec::new() } else { handler.shared.applied.load().members() };

    InspectionDetails {
        status: status.ok().flatten(),
        members,
        metrics: String::from_utf8_lossy(page.body()).into_owned(),
        activity: activity.ok().and_then(Result::ok),
        limits: limits.ok().and_then(Result::ok),
    }
}

async fn status(handler: &Handler) -> Option<pb::StatusResponse> {
    let (out, response) = oneshot::channel();
    let responder = Responder::callback(move |outcome| {
        let _ = out.send(outcome);
    });

    // A full inbox drops the responder, which closes `response`.
    let request = Request::Status(pb::StatusRequest {});
    let call = Call::new(responder, Principal::Member, request, handler.shared.limits.max_txn_ops);
    let _ = handler.inbox.try_send(Input::Call(call).into());

    match response.await {
        Ok(Ok(Response::Status(status))) => Some(status),
        _ => None,
    }
}

/// Connects to each peer, with the TLS files as they are now.
async fn probe_peers(handler: &Handler) -> Vec<PeerLink> {
    let mut peers = handler.shared.members.list();
    peers.retain(|peer| peer.id != handler.identity.member_id.0);

    // A new client has no connection to reuse.
    let connector = handler.shared.credentials.connector.clone();
    let client = PeerClient::new(connector, PART_TIMEOUT, PART_TIMEOUT);
    join_all(peers.iter().map(|peer| probe(&client, peer))).await
}

/// Tries all URLs of `peer`. As for raft, one that works is enough.
async fn probe(client: &PeerClient, peer: &pb::Member) -> PeerLink {
    let urls: Vec<Url> = peer.peer_ur_ls.iter().flat_map(|url| Url::parse(url)).collect();
    let results = join_all(urls.iter().map(|url| forward::status(client, url))).await;

    let mut link = PeerLink { member_id: peer.id, ..PeerLink::default() };
    let no_url = || Err("it has no valid peer URL".to_owned().into());
    match results.into_iter().reduce(Result::or).unwrap_or_else(no_url) {
        Ok(None) => link.set_process(PeerProcess::GoEtcd),
        Ok(Some(PeerStatus::Running(_))) => link.set_process(PeerProcess::Oxetcd),
        Ok(Some(PeerStatus::Joining { .. })) => link.set_process(PeerProcess::Joining),
        Ok(Some(PeerStatus::Repairing { .. })) => link.set_process(PeerProcess::Repairing),
        Ok(Some(PeerStatus::Untrusted)) => link.set_process(PeerProcess::Unknown),
        Err(e) => {
            link.set_dial_failure(e.kind());
            link.dial_error = format!("{:.512}", e.to_string());
        }
    }
    link
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn result_is_not_reused_after_its_inputs_have_changed() {
        let cache = Cached::default();
        assert_eq!(cache.get(0, async { "accepted" }).await, "accepted");
        assert_eq!(cache.get(1, async { "refused" }).await, "refused");
    }

    #[tokio::test]
    async fn stalled_client_report_is_left_out() {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let stalled = move || {
            let _ = released.recv();
            ClientReport::default()
        };

        let report = timeout(PART_TIMEOUT * 30, clients(&Cached::default(), 0, stalled)).await;
        drop(release);
        assert_eq!(report, Ok(None));
    }
}
