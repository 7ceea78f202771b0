//! Measures the download of a database snapshot, which is the server's part of `snapshot save`.

use super::measure::{RunStats, fill};
use super::server::RunningServer;
use crate::conn::Conn;
use crate::runner::{into_io_error, runtime};
use crate::wire::{Failure, Rpc, Target, frame};
use crate::workloads::kv::malformed;
use api::pb::etcdserverpb as pb;
use prost::Message as _;
use std::io;
use std::time::{Duration, Instant};
use tokio::task::LocalSet;

/// Name of the metric for the time from connecting to receiving the last byte.
pub const DOWNLOAD: &str = "download ms";

/// Size of each value, in bytes.
const VALUE_SIZE: usize = 100_000;
/// Size of the SHA-256 checksum that follows the database, in bytes.
const CHECKSUM_SIZE: u64 = 32;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// Writes `megabytes` of values, waits for `warmup`, and downloads one database snapshot.
pub fn measure(server: &RunningServer, megabytes: u32, warmup: Duration) -> io::Result<RunStats> {
    let keys = u64::from(megabytes) * 1_000_000 / VALUE_SIZE as u64;
    fill(server, keys, keys, VALUE_SIZE)?;
    std::thread::sleep(warmup);

    let (target, _relay) = server.distant_target()?;
    let started = Instant::now();
    let call = async { tokio::time::timeout(DOWNLOAD_TIMEOUT, download(&target)).await };
    let bytes = LocalSet::new().block_on(&runtime()?, call)?.map_err(into_io_error)?;

    let mut stats = RunStats::default();
    stats.push(DOWNLOAD, started.elapsed().as_secs_f64() * 1e3);
    stats.push("size MB", bytes as f64 / 1e6);
    Ok(stats)
}

/// Receives and discards a database snapshot. Returns its size in bytes, which must match the size
/// that the first response announces.
async fn download(target: &Target) -> Result<u64, Failure> {
    let mut conn = Conn::open(target).await?;
    let mut call = conn.stream(Rpc::Snapshot).await?;
    call.sender.send(frame(&pb::SnapshotRequest::default()))?;
    call.sender.finish()?;

    let mut received = 0;
    let mut expected = None;
    while let Some(message) = call.receiver.next().await? {
        let response = pb::SnapshotResponse::decode(message).map_err(|_| malformed())?;
        received += response.blob.len() as u64;
        expected.get_or_insert(response.remaining_bytes.saturating_add(received + CHECKSUM_SIZE));
    }

    let expected = expected.ok_or_else(malformed)?;
    if received != expected {
        return Err(Failure::InvalidResponse(format!("got {received} bytes, expected {expected}")));
    }
    Ok(received)
}
