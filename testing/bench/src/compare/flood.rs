//! Measures a bystander's keepalives and Gets while other clients flood the server with puts.

use crate::conn::Conn;
use crate::control::Control;
use crate::pacer::Pace;
use crate::runner::{self, Plan, Workload, into_io_error};
use crate::samples::Samples;
use crate::wire::{Failure, Rpc, Target};
use crate::workloads::{lease::Lease, watch};
use api::pb::etcdserverpb as pb;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::LocalSet;

/// Requests per second of the bystander, which alternates between keepalives and Gets.
const RATE: f64 = 100.0;
/// Maximum number of the bystander's requests in flight, which covers five seconds of latency.
const IN_FLIGHT: usize = 500;
/// Minimum duration of the bystander's load, so that both kinds of request have samples.
const DURATION_MIN: Duration = Duration::from_millis(50);
const LEASE_TTL_SECONDS: i64 = 3600;
/// The key that the bystander reads, which is also its value.
const KEY: &str = "bystander";

/// A client that alternates between keepalives and Gets.
pub(super) struct Bystander {
    lease: Lease,
}

impl Bystander {
    /// Creates the bystander's key and lease.
    pub(super) fn prepare_at(target: &Target) -> io::Result<Arc<Bystander>> {
        let created = LocalSet::new().block_on(&runner::runtime()?, Bystander::create(target));
        Ok(Arc::new(created.map_err(into_io_error)?))
    }

    /// Sends requests for `duration`. Returns the latencies of the keepalives and of the Gets.
    pub(super) fn run(
        self: &Arc<Self>,
        target: &Target,
        duration: Duration,
    ) -> io::Result<Vec<Samples>> {
        let plan = Plan {
            duration: Some(duration.max(DURATION_MIN)),
            pace: Pace::OpenLoop { rate: RATE },
            ..Plan::new(target, 1, IN_FLIGHT)
        };
        Ok(runner::run(&plan, self)?.series)
    }

    async fn create(target: &Target) -> Result<Bystander, Failure> {
        let mut conn = Conn::open(target).await?;
        let put = pb::PutRequest { key: KEY.into(), value: KEY.into(), ..Default::default() };
        conn.call::<_, pb::PutResponse>(Rpc::Put, &put).await?;
        Ok(Bystander { lease: Lease::grant(LEASE_TTL_SECONDS, &mut conn).await? })
    }
}

async fn get(conn: &mut Conn) -> Result<(), Failure> {
    let request = pb::RangeRequest { key: KEY.into(), ..Default::default() };
    match &conn.call::<_, pb::RangeResponse>(Rpc::Range, &request).await?.kvs[..] {
        [kv] if kv.value == KEY => Ok(()),
        _ => Err(Failure::InvalidResponse("wrong value for the bystander's key".to_owned())),
    }
}

impl Workload for Bystander {
    type Worker = ();

    fn series_count(&self) -> usize {
        2
    }

    async fn prepare(&self, _conn: &mut Conn) -> Result<(), Failure> {
        Ok(())
    }

    async fn send_one(
        &self,
        (): &mut (),
        conn: &mut Conn,
        sequence: u64,
    ) -> (usize, Result<(), Failure>) {
        match sequence % 2 {
            0 => (0, self.lease.keep_alive(conn).await),
            _ => (1, get(conn).await),
        }
    }
}

/// Runs `flood` beside a bystander that has its own thread and connection. Returns the flood's
/// outcome, and the bystander's keepalive and Get latencies in that order.
pub fn run(flood: &watch::Plan) -> io::Result<(watch::Outcome, Vec<Samples>)> {
    let bystander = Bystander::prepare_at(&flood.target)?;
    let mut control = Control::open(&flood.target).map_err(into_io_error)?;
    let idle = control.revision().map_err(into_io_error)?;
    std::thread::scope(|scope| {
        let (start, flooding) = (Instant::now(), scope.spawn(|| watch::run(flood)));
        // Start after the flood's first put and stop before its last, to exclude an idle server.
        while !flooding.is_finished() && control.revision().map_err(into_io_error)? == idle {
            std::thread::sleep(Duration::from_millis(1));
        }
        let remaining = flood.duration.saturating_sub(start.elapsed());
        let series = bystander.run(&flood.target, remaining)?;
        let outcome = flooding.join().map_err(|_| io::Error::other("the flood panicked"))??;
        Ok((outcome, series))
    })
}
