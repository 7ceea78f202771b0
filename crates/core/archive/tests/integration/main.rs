//! Tests of single rules. The simulator's `backup` mode tests them together, with real databases.

mod cost;
mod envelope;
mod formats;
mod inventory;
mod restore;
mod uploader;

use api::{ClusterId, Revision, Term};
use archive::{Kind, Object, TimeRange, Timeline};
use store::capture::Point;

fn timeline(number: u32) -> Timeline {
    Timeline { number, cluster_id: ClusterId(7 << 32), nonce: 0 }
}

/// Returns a snapshot whose position, revision, time and uptime are all `n`.
fn snapshot(timeline: Timeline, n: u64) -> Object {
    Object {
        end: Point { position: n, revision: Revision(n as i64), term: Term(2), fingerprint: n },
        timeline,
        time: TimeRange { earliest_ms: n, latest_ms: n },
        kind: Kind::Snapshot,
        uptime_ms: n,
        term_hash: 0,
        key_id: 0,
        is_encrypted: false,
        size: 0,
    }
}
