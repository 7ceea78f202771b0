//! Tests of single rules. The simulator's `backup` mode tests them together, with real databases.

mod cost;
mod descent;
mod envelope;
mod formats;
mod graph;
mod legacy;
mod restore;
mod uploader;

use api::{ClusterId, Revision, Term};
use archive::{Inventory, Kind, Link, LinkKind, Object, Record, Secret, SimStore, TimeRange};
use archive::{Timeline, names};
use std::sync::Arc;
use store::capture::Point;

const CLUSTER_ID: ClusterId = ClusterId(7 << 32);

fn timeline(number: u64) -> Timeline {
    Timeline { is_legacy: false, number, cluster_id: CLUSTER_ID, hash: 1, fork: 0 }
}

/// Returns the point whose position, revision, fingerprint and digest are all `n`.
fn point(n: u64) -> Point {
    Point { position: n, revision: Revision(n as i64), term: Term(2), fingerprint: n, digest: n }
}

/// Returns a snapshot of [`point`] whose time and uptime are also `n`.
fn snapshot(timeline: Timeline, n: u64) -> Object {
    Object {
        end: Secret::PUBLIC.name(point(n)),
        timeline,
        time: TimeRange { earliest_ms: n, latest_ms: n },
        kind: Kind::Snapshot,
        uptime_ms: n,
        key_id: 0,
        is_encrypted: false,
        is_signed: false,
        is_by_leader: false,
        requires_login: false,
        size: 0,
    }
}

/// Returns the link from timeline `from` at [`point`] `position` to timeline `to`.
fn link(from: u64, position: u64, to: u64, kind: LinkKind) -> Record {
    let data = Secret::PUBLIC.name(point(position)).check();
    Record::Link(Link { to: timeline(to), from: timeline(from), position, kind, data })
}

/// Returns a store that has `objects`, which are empty, and `records`.
fn store(objects: &[Object], records: &[Record]) -> Arc<SimStore> {
    let store = SimStore::default();
    for path in objects.iter().map(names::object).chain(records.iter().map(names::record)) {
        store.write(&path, Some(Vec::new()));
    }
    Arc::new(store)
}

/// Stores `objects` and `records` under their names, and lists them again.
fn inventory(objects: &[Object], records: &[Record]) -> Inventory {
    Inventory::load(&*store(objects, records)).unwrap()
}
