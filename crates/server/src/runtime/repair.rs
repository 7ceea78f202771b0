//! Runs a [`Repair`] against the peers' ports, for a member that cannot start.

use super::clock::Clock;
use super::responder::Responder;
use super::threads::lifecycle;
use crate::config::Config;
use member::incoming::SyncedSnapshot;
use member::repair::{Peers, Repair, RepairStep};
use member::status::{DatabaseRequest, MemberStatus};
use member::{Action, BootConfig, Fatal, Member, WalWriter};
use rafthttp::{Connector, PeerClient, Url};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tracing::warn;

/// Timeout for connecting to a peer, and for fetching its status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer may take for each part of its database. The first waits for a backend flush.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

/// A member that has started, with its WAL writer and the warnings to log.
pub type Booted = (Member<Responder>, WalWriter, Vec<String>);

/// How a repair has ended.
pub enum Outcome {
    Booted(Box<Booted>),
    /// The member has no data any more, and must join its cluster again.
    SetAside,
    /// The process was asked to stop.
    Stopped,
}

/// Begins the repair of the member `boot`.
///
/// # Errors
/// The operating system provided no random bytes.
pub fn begin(config: &Config, boot: &BootConfig, clock: Clock) -> Result<Repair, Fatal> {
    let mut secret = [0; 16];
    getrandom::fill(&mut secret)
        .map_err(|e| Fatal::Io(format!("failed to get a random seed from the OS: {e}")))?;

    Ok(Repair::new(boot.clone(), clock.now_ms(), secret, super::join::is_automatic(config)))
}

/// Alternates between a step of `repair` and an attempt to start, whose first has failed with
/// `error`.
///
/// # Errors
/// The repair could not proceed for too long, or the disk failed.
pub fn run(
    repair: &Repair,
    boot: &BootConfig,
    connector: &Arc<dyn Connector>,
    clock: Clock,
    mut error: Fatal,
) -> Result<Outcome, Fatal> {
    warn!(reason = error.cause(), "this member cannot start; trying to repair it");

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Fatal::Io(format!("cannot start the network: {e}")))?;
    let client = PeerClient::new(connector.clone(), PROBE_TIMEOUT, PROBE_TIMEOUT);
    let lifecycle = lifecycle();
    let pause = Duration::from_millis(boot.member.tick_ms * boot.member.election_ticks);

    let mut peers = Peers::new();
    let mut actions_taken = Vec::new();
    let mut logged_obstacle = String::new();
    loop {
        // Find out which peers are running.
        let query = query_all(&client, repair.peer_urls(&peers));
        let Some(responses) = runtime.block_on(lifecycle.unless_stopped(query)) else {
            return Ok(Outcome::Stopped);
        };
        peers = responses;

        // Take the next step. It yields the action taken, or the obstacle that prevented one.
        let progress = match repair.next_step(clock.now_ms(), &error, &peers)? {
            RepairStep::Rejoin => return Ok(Outcome::SetAside),
            RepairStep::Restart => Ok(Action::RepairWal),
            RepairStep::Wait(obstacle) => Err(obstacle),
            RepairStep::Download(request, sources) => {
                let attempt = replace_backend(repair, &client, &request, &sources, &error);
                let Some(result) = runtime.block_on(lifecycle.unless_stopped(attempt)) else {
                    return Ok(Outcome::Stopped);
                };
                result?.map(|()| Action::Resync)
            }
        };

        // Record the action, or wait for the obstacle to clear.
        match progress {
            // A disk that damages each new file must not be filled with copies.
            Ok(action) if actions_taken.contains(&action) => return Err(error),
            Ok(action) => actions_taken.push(action),
            Err(obstacle) if repair.is_overdue(clock.now_ms()) => {
                return Err(repair.give_up(&error, &obstacle));
            }
            Err(obstacle) => {
                if obstacle != logged_obstacle {
                    warn!(status = obstacle, "waiting to repair this member");
                    logged_obstacle = obstacle;
                }

                let is_running = lifecycle.sleep(pause);
                if !is_running {
                    return Ok(Outcome::Stopped);
                }
            }
        }

        // Try to start again. A failure that can be repaired begins the next round.
        error = match Member::boot(at_current_time(boot, clock)) {
            Ok((mut member, wal, warnings)) => {
                for action in actions_taken {
                    member.record_action(action);
                }
                return Ok(Outcome::Booted(Box::new((member, wal, warnings))));
            }
            Err(e) if Repair::applies_to(&e) => e,
            Err(e) => return Err(e),
        };
    }
}

/// Returns `boot` with its times advanced to now, from which the member's clock continues.
fn at_current_time(boot: &BootConfig, clock: Clock) -> BootConfig {
    let elapsed_ms = clock.now_ms() - boot.now_ms;
    let now_ms = boot.now_ms + elapsed_ms;
    let wall_ms = boot.wall_ms + elapsed_ms;
    BootConfig { now_ms, wall_ms, ..boot.clone() }
}

/// Returns the running members at `urls`.
async fn query_all(client: &PeerClient, urls: BTreeSet<String>) -> Peers {
    let mut tasks = JoinSet::new();
    for url in urls {
        let client = client.clone();
        tasks.spawn(async move {
            let parsed = Url::parse(&url).ok()?;
            let status = super::forward::status(&client, &parsed).await.ok()??;
            Some((url, status.into_running()?))
        });
    }

    tasks.join_all().await.into_iter().flatten().collect()
}

/// Installs the database of the first of `sources` that provides it. The inner error lists each
/// source's failure, and the outer one is this member's own.
async fn replace_backend(
    repair: &Repair,
    client: &PeerClient,
    request: &DatabaseRequest,
    sources: &[(&str, &MemberStatus)],
    error: &Fatal,
) -> Result<Result<(), String>, Fatal> {
    let mut failures = Vec::new();
    for (url, source) in sources {
        match download(repair, client, request, url).await? {
            Ok(database) => return repair.finish(database, source, error).map(Ok),
            Err(failure) => failures.push(format!("{url}: {failure}")),
        }
    }

    Ok(Err(failures.join("; ")))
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
