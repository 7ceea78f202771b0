//! Compares the put latency of a well-behaved client before and while other clients misbehave. The
//! two measurements run back to back, so unrelated load on the machine affects both.

use crate::request;
use crate::wire::Wire;
use api::pb::etcdserverpb as pb;
use std::time::{Duration, Instant};
use tonic::Status;

/// Number of batches of puts per measurement. Using the median batch tolerates a brief stall of the
/// machine.
const BATCHES: usize = 7;
const PUTS_PER_BATCH: usize = 100;
/// Maximum number of measurement attempts. One passing attempt is enough.
const ROUNDS: usize = 4;
/// Maximum allowed ratio of the p99 put latency while other clients misbehave to the p99 latency
/// without them.
const FACTOR_MAX: u32 = 2;
/// A p99 put latency up to this value passes regardless of the baseline latency, because disk
/// jitter dominates such short times.
const FLOOR: Duration = Duration::from_millis(25);

/// Runs several batches of puts and returns the median of their p99 latencies.
async fn p99(wire: &Wire) -> Duration {
    let mut results = Vec::new();
    for _ in 0..BATCHES {
        let mut latencies = Vec::new();
        for n in 0..PUTS_PER_BATCH {
            let start = Instant::now();
            let put: Result<pb::PutResponse, Status> =
                wire.unary(request::PUT, &request::put("pace", &n.to_string())).await;
            put.expect("put from the well-behaved client failed");
            latencies.push(start.elapsed());
        }
        latencies.sort();
        results.push(latencies[PUTS_PER_BATCH - 2]);
    }
    results.sort();
    results[BATCHES / 2]
}

/// Asserts that the clients created by `misbehave` raise the p99 put latency on `wire` to at most
/// `FACTOR_MAX` times the baseline, or `FLOOR` if that is higher. Returns those clients.
///
/// A concurrent test can saturate the CPU, so a failed attempt is repeated with a new baseline and
/// new clients.
pub async fn assert_unaffected<T>(wire: &Wire, mut misbehave: impl FnMut() -> T) -> T {
    let mut results = Vec::new();
    for _ in 0..ROUNDS {
        let baseline = p99(wire).await;
        let limit = (baseline * FACTOR_MAX).max(FLOOR);
        let clients = misbehave();
        let during = p99(wire).await;
        println!("put p99: {baseline:?} baseline, {during:?} with misbehaving clients");
        if during <= limit {
            return clients;
        }
        results.push((baseline, during));
    }
    panic!(
        "put p99 exceeded the limit in every attempt (baseline, with misbehaving clients): \
         {results:?}"
    )
}
