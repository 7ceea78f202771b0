//! Blocking calls that are not measured, such as logins, compactions and readiness checks.

use crate::conn::Conn;
use crate::runner::runtime;
use crate::wire::{Failure, Rpc, Target};
use api::pb::etcdserverpb as pb;
use prost::Message;
use std::fmt;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

/// Timeout for one call. Compacting a million revisions or defragmenting can take minutes.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval for polling a server that is starting.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A blocking client that owns its Tokio runtime.
pub struct Control {
    runtime: Runtime,
    local: LocalSet,
    conn: Conn,
}

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control").finish_non_exhaustive()
    }
}

impl Control {
    /// Connects to `target`.
    pub fn open(target: &Target) -> Result<Control, Failure> {
        let runtime = runtime().map_err(|error| Failure::Transport(error.to_string()))?;
        let local = LocalSet::new();
        let conn = runtime.block_on(local.run_until(Conn::open(target)))?;
        Ok(Control { runtime, local, conn })
    }

    /// Sends a unary request and blocks until the response arrives.
    pub fn call<Q: Message, A: Message + Default>(
        &mut self,
        rpc: Rpc,
        request: &Q,
    ) -> Result<A, Failure> {
        let Control { runtime, local, conn } = self;
        let call = async { tokio::time::timeout(CALL_TIMEOUT, conn.call(rpc, request)).await };
        let timed_out = |_| Failure::Transport(format!("no response within {CALL_TIMEOUT:?}"));
        runtime.block_on(local.run_until(call)).map_err(timed_out)?
    }

    /// Returns the current revision, using a linearizable read.
    pub fn revision(&mut self) -> Result<i64, Failure> {
        let request =
            pb::RangeRequest { key: "foo".into(), count_only: true, ..pb::RangeRequest::default() };
        let response: pb::RangeResponse = self.call(Rpc::Range, &request)?;
        Ok(response.header.map_or(0, |header| header.revision))
    }

    /// Compacts the history up to `revision`, and waits until it is removed from disk.
    pub fn compact(&mut self, revision: i64) -> Result<(), Failure> {
        let request = pb::CompactionRequest { revision, physical: true };
        self.call::<_, pb::CompactionResponse>(Rpc::Compact, &request).map(|_| ())
    }

    /// Returns the member's Status response.
    pub fn status(&mut self) -> Result<pb::StatusResponse, Failure> {
        self.call(Rpc::Status, &pb::StatusRequest::default())
    }

    /// Defragments the member's backend database.
    pub fn defragment(&mut self) -> Result<(), Failure> {
        self.call::<_, pb::DefragmentResponse>(Rpc::Defragment, &pb::DefragmentRequest::default())
            .map(|_| ())
    }

    /// Returns the total number of keys.
    pub fn count(&mut self) -> Result<i64, Failure> {
        let all = pb::RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            ..pb::RangeRequest::default()
        };
        let response: pb::RangeResponse =
            self.call(Rpc::Range, &pb::RangeRequest { count_only: true, ..all })?;
        Ok(response.count)
    }
}

/// Polls until a linearizable read succeeds, and returns the time elapsed from `since`. Fails after
/// `timeout` or when `alive` returns `false`.
pub fn first_read(
    target: &Target,
    since: Instant,
    timeout: Duration,
    mut alive: impl FnMut() -> bool,
) -> Result<Duration, Failure> {
    loop {
        let response = Control::open(target).and_then(|mut control| control.revision());
        match response {
            Ok(_) => return Ok(since.elapsed()),
            Err(error) if since.elapsed() > timeout => return Err(error),
            Err(error) if !alive() => {
                return Err(Failure::Transport(format!("the server exited: {error}")));
            }
            Err(_) => std::thread::sleep(READY_POLL_INTERVAL),
        }
    }
}

/// Authenticates as the target's user and returns the token to send with each request.
pub fn token(target: &Target) -> Result<Option<String>, Failure> {
    let Control { runtime, local, mut conn } = Control::open(target)?;
    runtime.block_on(local.run_until(conn.token()))
}
