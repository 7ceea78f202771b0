//! Measures the return of a follower that was stopped while the others took puts.

use super::measure::{RunStats, fill};
use super::server::RunningServer;
use std::io;
use std::os::unix::fs::MetadataExt as _;

/// Name of the metric for the time from starting the member to its first linearizable read.
pub const RETURN: &str = "return to first read ms";
/// Name of the metric that is 1 if the member has received the whole database, and otherwise 0.
pub const TRANSFERS: &str = "database transfers";

/// Stops a follower, sends `puts` puts of `value_size` bytes to `keys` keys, and starts it again.
pub fn measure(
    server: &mut RunningServer,
    puts: u64,
    keys: u64,
    value_size: usize,
) -> io::Result<RunStats> {
    let leader = server.leader().ok_or_else(|| io::Error::other("the cluster has no leader"))?;
    let member = server.member_after(server.member_after(leader));
    let db = server.data_dir(member).join("member/snap/db");

    // A database snapshot is renamed over this file. While it is open, no other has its inode.
    let old_db = std::fs::File::open(&db)?;
    server.stop_member(member);
    fill(server, puts, keys, value_size)?;

    let took = server.start_member(member)?;
    let is_replaced = db.metadata()?.ino() != old_db.metadata()?.ino();

    let mut stats = RunStats::default();
    stats.push(RETURN, took.as_secs_f64() * 1e3);
    stats.push(TRANSFERS, f64::from(is_replaced));
    Ok(stats)
}
