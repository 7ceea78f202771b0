//! Downloads the leader's database for a member that `--autopilot` repairs. [`member::Resync`]
//! installs it.

use super::join::url_strings;
use crate::config::Config;
use member::incoming::SyncedSnapshot;
use member::{BootConfig, Fatal, Resync};
use rafthttp::{Connector, PeerClient, PeerError, Url};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Number of election timeouts for which a damaged member looks for a healthy leader.
const WAIT_ELECTIONS: u32 = 60;
/// Timeout for connecting to a peer, and for fetching its member list.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the leader may take for each part of its database. The first waits for a backend flush.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

/// Replaces the backend, which is unusable because of `reason`, with the leader's.
///
/// # Errors
/// No healthy leader provided its database in time, or the WAL or the disk failed.
pub fn run(
    config: &Config,
    boot: &BootConfig,
    connector: &Arc<dyn Connector>,
    reason: String,
) -> Result<(), Fatal> {
    let resync = Resync::begin(boot)?;
    let own = url_strings(&config.initial_advertise_peer_urls);
    let mut urls = resync.peer_urls();
    urls.retain(|url| !own.contains(url));
    if urls.is_empty() {
        return Err(Fatal::Damaged(reason));
    }
    warn!(reason, "replacing the database with the leader's");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Fatal::Io(format!("cannot start the network: {e}")))?;
    let client = PeerClient::new(connector.clone(), PROBE_TIMEOUT, PROBE_TIMEOUT);
    let pause = Duration::from_millis(config.election_timeout);
    let (deadline, mut logged) = (Instant::now() + WAIT_ELECTIONS * pause, String::new());
    let lifecycle = super::threads::lifecycle();
    let database = loop {
        let attempt = lifecycle.unless_stopped(try_peers(&resync, &client, &mut urls));
        let Some(result) = runtime.block_on(attempt) else { return Ok(()) };
        let errors = match result? {
            Ok(database) => break database,
            Err(errors) => errors.join("; "),
        };
        if Instant::now() >= deadline {
            return Err(Fatal::Corrupt(format!(
                "cannot repair this member because no healthy leader provided its database \
                 ({errors}). Start the other members and then this one. If the majority is lost, \
                 run etcdutl recover on a healthy data directory, or restore a backup. The repair \
                 is needed because: {reason}"
            )));
        }
        if errors != logged {
            info!(errors, "waiting for a healthy leader");
            logged = errors;
        }
        lifecycle.sleep(pause);
    };
    let index = resync.finish(database, &reason)?;
    let kept = member::Layout::new(&boot.data_dir, None).damaged();
    info!(index = index.0, damaged_files = %kept.display(), "replaced the database with the leader's");
    Ok(())
}

/// Requests the database from each of `urls`, and adds those of members that have joined or moved
/// while this one was down. The inner error lists each peer's failure, and the outer one is this
/// member's own.
async fn try_peers(
    resync: &Resync,
    client: &PeerClient,
    urls: &mut BTreeSet<String>,
) -> Result<Result<SyncedSnapshot, Vec<String>>, Fatal> {
    let (local, mut errors) = (resync.identity(), Vec::new());
    for url in urls.clone().iter().flat_map(|url| Url::parse(url)) {
        let attempt = match rafthttp::members(client, &url).await {
            Ok((cluster_id, members)) => {
                let peers = members
                    .into_iter()
                    .filter(|m| cluster_id == local.cluster_id && m.id != local.member_id);
                urls.extend(peers.flat_map(|m| m.peer_urls));
                download(resync, client, &url).await.map_err(|e| {
                    Fatal::Io(format!(
                        "cannot save the leader's database: {e}; a repair needs disk space for a \
                         second copy. Free space and restart, or clear the data directory, \
                         so that the member rejoins under a new ID"
                    ))
                })?
            }
            Err(e) => Err(e),
        };
        match attempt {
            Ok(database) => return Ok(Ok(database)),
            Err(e) => errors.push(format!("{url}: {e}")),
        }
    }
    Ok(Err(errors))
}

async fn download(
    resync: &Resync,
    client: &PeerClient,
    url: &Url,
) -> io::Result<Result<SyncedSnapshot, PeerError>> {
    let (mut file, client) = (resync.download()?, client.with_timeout(PART_TIMEOUT));
    let mut written = Ok(());
    let write = |part: &[u8]| {
        written = file.write(part);
        written.is_ok()
    };
    match rafthttp::database(&client, url, resync.identity(), write).await {
        Ok(()) => file.sync().map(Ok),
        Err(e) => {
            file.abandon();
            written.map(|()| Err(e))
        }
    }
}
