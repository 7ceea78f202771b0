//! Runs a [`Repair`] against the peers' ports, for a member that cannot start.

use crate::config::Config;
use crate::runtime::process::clock::Clock;
use crate::runtime::process::threads::lifecycle;
use crate::runtime::state::responder::Responder;
use member::decision::Remedy;
use member::incoming::SyncedSnapshot;
use member::repair::{Peers, Repair, RepairStep};
use member::status::{DatabaseRequest, MemberStatus};
use member::{BootConfig, Booted, Fatal};
use rafthttp::{Connector, PeerClient, Url};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Timeout for connecting to a peer, and for fetching its status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer may take for each part of its database. The first waits for a backend flush.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

/// How a repair has ended.
pub enum Outcome {
    Booted(Box<Booted<Responder>>),
    /// The member has no data any more, and must join its cluster again.
    SetAside,
    /// The process was asked to stop.
    Stopped,
}

/// Begins the repair of the member `boot`, whose start has failed with `error`.
///
/// # Errors
/// The operating system provided no random bytes.
pub fn begin(
    config: &Config,
    boot: &BootConfig,
    error: Fatal,
    remedy: Remedy,
    clock: Clock,
) -> Result<Repair, Fatal> {
    let mut secret = [0; 16];
    getrandom::fill(&mut secret)
        .map_err(|e| Fatal::Io(format!("failed to get a random seed from the OS: {e}")))?;

    let can_rejoin = super::join::is_automatic(config);
    Ok(Repair::new(boot.clone(), error, remedy, clock.now_ms(), secret, can_rejoin))
}

/// Alternates between a step of `repair` and an attempt to start.
///
/// # Errors
/// The repair could not proceed for too long, or the disk failed.
pub fn run(
    mut repair: Repair,
    boot: &BootConfig,
    connector: &Arc<dyn Connector>,
    clock: Clock,
) -> Result<Outcome, Fatal> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Fatal::Io(format!("cannot start the network: {e}")))?;
    let client = PeerClient::new(connector.clone(), PROBE_TIMEOUT, PROBE_TIMEOUT);
    let lifecycle = lifecycle();
    let pause = Duration::from_millis(boot.member.tick_ms * boot.member.election_ticks);

    let mut peers = Peers::new();
    loop {
        // Find out which peers are running.
        let query = query_all(&client, repair.peer_urls(&peers));
        let Some(responses) = runtime.block_on(lifecycle.unless_stopped(query)) else {
            return Ok(Outcome::Stopped);
        };
        peers = responses;

        let has_progressed = match repair.next_step(clock.now_ms(), &peers)? {
            RepairStep::Rejoin => return Ok(Outcome::SetAside),
            RepairStep::Restart => true,
            RepairStep::Wait(_) => false,
            RepairStep::Download(request, sources) => {
                let attempt = replace_backend(&mut repair, &client, &request, &sources, clock);
                let Some(result) = runtime.block_on(lifecycle.unless_stopped(attempt)) else {
                    return Ok(Outcome::Stopped);
                };
                result?
            }
        };

        if !has_progressed && !lifecycle.sleep(pause) {
            return Ok(Outcome::Stopped);
        }
        if let Some(booted) = repair.start(clock.now_ms())? {
            return Ok(Outcome::Booted(Box::new(booted)));
        }
    }
}

/// Returns the running members at `urls`.
async fn query_all(client: &PeerClient, urls: BTreeSet<String>) -> Peers {
    let mut tasks = JoinSet::new();
    for url in urls {
        let client = client.clone();
        tasks.spawn(async move {
            let parsed = Url::parse(&url).ok()?;
            let status = crate::runtime::peers::forward::status(&client, &parsed).await.ok()??;
            Some((url, status.into_running()?))
        });
    }

    tasks.join_all().await.into_iter().flatten().collect()
}

/// Installs the database of the first of `sources` that provides it. Returns whether one has.
async fn replace_backend(
    repair: &mut Repair,
    client: &PeerClient,
    request: &DatabaseRequest,
    sources: &[(&str, &MemberStatus)],
    clock: Clock,
) -> Result<bool, Fatal> {
    let mut failures = Vec::new();
    for (url, source) in sources {
        match download(repair, client, request, url).await? {
            Ok(database) => return repair.finish(database, source).map(|()| true),
            Err(failure) => failures.push(format!("{url}: {failure}")),
        }
    }

    repair.wait(clock.now_ms(), &failures.join("; "))?;
    Ok(false)
}

/// Saves the database of the peer at `url`. The inner error is the peer's, and the outer one is
/// this member's own.
async fn download(
    repair: &Repair,
    client: &PeerClient,
    request: &DatabaseRequest,
    url: &str,
) -> Result<Result<SyncedSnapshot, String>, Fatal> {
    let cannot_save = |e: io::Error| {
        Fatal::File(format!(
            "cannot save a peer's database: {e}; a repair needs disk space for a second copy. Free \
             space, for example in member/damaged, and restart. Or move the data directory away, \
             so that the member rejoins under a new ID"
        ))
    };

    let url = match Url::parse(url) {
        Ok(url) => url,
        Err(e) => return Ok(Err(e)),
    };

    let mut file = repair.download()?;
    let mut written = Ok(());
    let write = |part: &[u8]| {
        written = file.write(part);
        written.is_ok()
    };

    let client = client.with_timeout(PART_TIMEOUT);
    if let Err(e) = rafthttp::database(&client, &url, request.encode(), write).await {
        file.abandon();
        written.map_err(cannot_save)?;
        return Ok(Err(e.to_string()));
    }

    let database = file.sync().map_err(cannot_save)?;
    Ok(Ok(database))
}
