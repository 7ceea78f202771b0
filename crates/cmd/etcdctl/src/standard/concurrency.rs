//! The `lock` and `elect` commands. The lock or leadership is held until a signal arrives, the
//! child command exits or the lease is lost.

use crate::output::Output;
use crate::output::log;
use crate::session::globals::Ctl;
use crate::session::signals::Signals;
use crate::standard::kv::rpc_error;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use cli::{Call, Exit, Flag, Kind, eprint_line};
use client::{Election, Mutex, MutexGuard, Observation, Session};
use futures_util::TryStreamExt as _;

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use tokio::process::Command;

/// Flags of `lock`.
pub static LOCK_FLAGS: &[Flag] = &[Flag::new("ttl", Kind::Seconds, "10", "timeout for session")];
/// Flags of `elect`.
pub static ELECT_FLAGS: &[Flag] = &[Flag::switch("listen", "observation mode").short('l')];
/// Session TTL of `elect`, in seconds: how long a crashed leader's key remains (clientv3's
/// `defaultSessionTTL`).
const ELECTION_TTL: i64 = 60;

const EXPIRED: &str = "session expired";
const LOST: &str = "session expired: the lock was lost while the command ran";
const UNCONFIRMED: &str =
    "session expired: cannot confirm that the lock was held until the command ended";
const ELECTION_EXPIRED: &str = "elect: session expired";

/// Runs `lock NAME [command …]`.
pub fn lock(call: &mut Call) -> Result<(), Exit> {
    if call.args().is_empty() {
        return Err(Exit::arguments(
            "lock takes a lock name argument and an optional command to execute",
        ));
    }

    let ttl = call.parsed.int("ttl");
    let name = call.args()[0].clone();
    let command = call.args()[1..].to_vec();

    let ctl = Ctl::open(call)?;
    ctl.block_on(async {
        if ttl <= 0 {
            let text = "WithTTL(): TTL should be > 0, preserving current TTL";
            let fields = [("current-session-ttl", ELECTION_TTL.to_string())];
            log::warn("etcd-client", "concurrency/session.go:133", text, &fields);
        }

        let session = Session::new(&ctl.client, ttl).await.map_err(rpc_error)?;
        let mut signals = Signals::listen()?;

        let mutex = Mutex::new(&session, &name);
        let locked = tokio::select! {
            biased;
            () = session.expired() => return Err(Exit::error(EXPIRED)),
            guard = mutex.lock() => guard.map_err(rpc_error),
            () = signals.recv() => Err(Exit::error("context canceled")),
        };

        // Hold the lock while the command runs, or until a signal arrives if there is no command.
        let outcome = match (locked, command.split_first()) {
            (Err(exit), _) => Err(exit),
            (Ok(guard), Some((program, arguments))) => {
                let command = locked_command(&guard, program, arguments);
                run_locked(&ctl, guard, program, command).await
            }
            (Ok(guard), None) => hold_lock(&ctl, guard, &mut signals).await,
        };

        // Closing the session revokes its lease. Ignore a failure, because the lease then expires
        // on its own.
        let _ = ctl.with_timeout(session.close()).await;
        outcome
    })
}

async fn hold_lock(ctl: &Ctl, guard: MutexGuard, signals: &mut Signals) -> Result<(), Exit> {
    tokio::select! {
        held = hold(ctl, guard.key(), signals, "lock lost on init") => held?,
        () = guard.lost() => return Err(Exit::error(EXPIRED)),
    }
    ctl.with_timeout(guard.unlock()).await.map_err(rpc_error)
}

/// Prints the key of a lock or leadership, and waits for a signal. Fails with `if_lost` if the key
/// is already gone.
async fn hold(ctl: &Ctl, key: &Bytes, signals: &mut Signals, if_lost: &str) -> Result<(), Exit> {
    let response = ctl.client.get(key).await.map_err(rpc_error)?;
    if response.kvs.is_empty() {
        return Err(Exit::error(if_lost));
    }
    ctl.display.print(Output::Get(&response))?;

    signals.recv().await;
    Ok(())
}

fn locked_command(guard: &MutexGuard, program: &[u8], arguments: &[Vec<u8>]) -> Command {
    let mut command = Command::new(OsStr::from_bytes(program));
    command
        .args(arguments.iter().map(|arg| OsStr::from_bytes(arg)))
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(guard.key()))
        .env("ETCD_LOCK_REV", guard.acquired_revision().to_string())
        .stdin(Stdio::null());
    command
}

/// Runs the child command to completion even if the lock is lost, because killing it could leave
/// its work half done. The command's failure takes precedence over a loss or an unlock failure.
async fn run_locked(
    ctl: &Ctl,
    guard: MutexGuard,
    program: &[u8],
    mut command: Command,
) -> Result<(), Exit> {
    let mut running = pin!(command.status());
    let (status, released) = tokio::select! {
        status = &mut running => (status, unlock_if_held(ctl, guard).await),
        () = guard.lost() => {
            eprint_line(format!("Warning: {EXPIRED}: another client may hold the lock now; waiting for the command to exit"));
            (running.await, Err(Exit::error(LOST)))
        }
    };

    let code = match &status {
        Ok(status) => status.code().map_or(255, |code| u8::try_from(code).unwrap_or(255)),
        Err(_) => 1,
    };
    match exec_error(program, &status) {
        Some(reason) => Err(Exit::with(code, reason)),
        None => released,
    }
}

/// Releases the lock, or fails if it has been lost. The guard may not have heard of that yet. It
/// waits out an outage for as long as the lease lasts.
async fn unlock_if_held(ctl: &Ctl, guard: MutexGuard) -> Result<(), Exit> {
    let client = ctl.timed_if_set();
    let response = tokio::select! {
        response = client.get(guard.key()).into_future() => response.map_err(rpc_error)?,
        () = guard.lost() => return Err(Exit::error(UNCONFIRMED)),
    };
    if response.kvs.first().is_none_or(|kv| kv.create_revision != guard.revision()) {
        return Err(Exit::error(LOST));
    }

    ctl.with_timeout(guard.unlock()).await.map_err(rpc_error)
}

/// Returns Go's error text for a child command that failed to start or exited unsuccessfully.
pub fn exec_error(program: &[u8], status: &io::Result<ExitStatus>) -> Option<String> {
    match status {
        Ok(status) if status.success() => None,
        Ok(status) => Some(match (status.code(), status.signal()) {
            (Some(code), _) => format!("exit status {code}"),
            (None, Some(signal)) => format!("signal: {}", signal_name(signal)),
            (None, None) => status.to_string(),
        }),
        Err(e) if e.kind() == io::ErrorKind::NotFound && !program.contains(&b'/') => {
            Some(format!("exec: {}: executable file not found in $PATH", gocompat::quote(program)))
        }
        Err(e) => Some(format!(
            "fork/exec {}: {}",
            String::from_utf8_lossy(program),
            gocompat::format_os_error(e)
        )),
    }
}

fn signal_name(signal: i32) -> String {
    match signal {
        1 => "hangup".into(),
        2 => "interrupt".into(),
        3 => "quit".into(),
        6 => "aborted".into(),
        9 => "killed".into(),
        11 => "segmentation fault".into(),
        13 => "broken pipe".into(),
        15 => "terminated".into(),
        other => format!("signal {other}"),
    }
}

/// Runs `elect NAME [proposal]`.
pub fn elect(call: &mut Call) -> Result<(), Exit> {
    let count = call.args().len();
    if count != 1 && count != 2 {
        return Err(Exit::arguments(
            "elect takes one election name argument and an optional proposal argument",
        ));
    }

    let is_listening = call.parsed.is_true("listen");
    let name = call.args()[0].clone();
    let proposal = call.args().get(1).map(|arg| Bytes::copy_from_slice(arg));
    if is_listening && proposal.is_some() {
        return Err(Exit::arguments("proposal given but -l is set"));
    }

    if is_listening {
        let ctl = Ctl::open(call)?;
        return observe(&ctl, &name);
    }

    let Some(proposal) = proposal else {
        return Err(Exit::arguments("no proposal argument but -l not set"));
    };
    let ctl = Ctl::open(call)?;
    campaign(&ctl, &name, proposal)
}

fn observe(ctl: &Ctl, name: &[u8]) -> Result<(), Exit> {
    ctl.block_on(async {
        let mut signals = Signals::listen()?;
        let mut observations = Election::observe(&ctl.client, name);

        loop {
            let observation = tokio::select! {
                observation = observations.try_next() => observation.map_err(rpc_error)?,
                () = signals.recv() => None,
            };
            let Some(Observation { leader, header }) = observation else { return Ok(()) };

            // Go's etcdctl prints nothing while there is no leader.
            let Some(leader) = leader else { continue };
            let response =
                pb::RangeResponse { header: Some(header), kvs: vec![leader], ..Default::default() };
            ctl.display.print(Output::Get(&response))?;
        }
    })
}

fn campaign(ctl: &Ctl, name: &[u8], proposal: Bytes) -> Result<(), Exit> {
    ctl.block_on(async {
        let session = Session::new(&ctl.client, ELECTION_TTL).await.map_err(rpc_error)?;
        let mut signals = Signals::listen()?;

        let election = Election::new(&session, name);
        let outcome = tokio::select! {
            biased;
            () = session.expired() => return Err(Exit::error(ELECTION_EXPIRED)),
            outcome = lead(ctl, &election, proposal, &mut signals) => outcome,
        };

        // Closing the session revokes its lease. Ignore a failure, because the lease then expires
        // on its own.
        let _ = ctl.with_timeout(session.close()).await;
        outcome
    })
}

async fn lead(
    ctl: &Ctl,
    election: &Election,
    proposal: Bytes,
    signals: &mut Signals,
) -> Result<(), Exit> {
    let leader = tokio::select! {
        leader = election.campaign(proposal) => leader.map_err(rpc_error)?,
        () = signals.recv() => return Err(Exit::error("context canceled")),
    };

    tokio::select! {
        held = hold(ctl, leader.key(), signals, "election: not leader") => held?,
        () = leader.lost() => return Err(Exit::error(ELECTION_EXPIRED)),
    }
    ctl.with_timeout(leader.resign()).await.map_err(rpc_error)
}
