//! The requests of `etcdctl backup upload`: a watch that may lag, and a poll.

use super::cluster::{Cluster, State, new_disk};
use super::source;
use api::Revision;
use api::pb::mvccpb::{Event, KeyValue};
use archive::external::{self, AuthVersion, ChangeTracker, Poll};
use archive::restore::open_db;
use archive::upload::{Confirmation, Database, TimedDelta};
use archive::{Now, Period};
use prost::Message as _;
use std::path::Path;
use store::capture::{Delta, Point};

/// A client that feeds a [`ChangeTracker`].
pub struct Standalone {
    tracker: ChangeTracker,
    /// The revision at which the watch continues.
    next: Revision,
}

/// Returns the watch events that the key writes of `delta` cause.
fn events(delta: &Delta) -> impl Iterator<Item = Event> {
    delta.writes.iter().filter_map(|write| {
        let revision = write.revision()?;
        let kv = KeyValue::decode(write.value.clone()?).ok()?;

        let is_deletion = kv.version == 0;
        let kv = Some(KeyValue { mod_revision: revision.0, ..kv });
        Some(Event { r#type: is_deletion.into(), kv, prev_kv: None })
    })
}

/// Returns the events from `start` on, or `None` if the cluster no longer has all of them.
fn watch(cluster: &Cluster, start: Revision) -> Option<Vec<Event>> {
    let deltas = cluster.deltas.iter().filter(|delta| delta.point.revision >= start);
    (start >= cluster.applied.compact_revision()).then(|| deltas.flat_map(events).collect())
}

fn auth_version(cluster: &Cluster) -> AuthVersion {
    AuthVersion { revision: cluster.applied.auth().revision(), is_enabled: false }
}

/// Returns whether `cluster` lacks the revision of `stored`, or has other events there.
pub fn contradicts(cluster: &Cluster, stored: Point) -> bool {
    let events = watch(cluster, stored.revision).unwrap_or_default();
    external::contradicts(stored, cluster.revision(), &events)
}

impl Standalone {
    /// Starts at the cluster's current revision.
    pub fn start(cluster: &Cluster, now: Now) -> Standalone {
        let tracker = ChangeTracker::new(now, cluster.revision(), auth_version(cluster));
        Standalone { tracker, next: Revision(cluster.revision().0 + 1) }
    }

    pub fn confirmation(&self) -> Confirmation {
        self.tracker.confirmation()
    }

    /// Delivers the events that the watch has not delivered yet.
    pub fn receive(&mut self, now: Now, deltas: &[Delta]) {
        let first = deltas.partition_point(|delta| delta.point.revision < self.next);
        let events: Vec<Event> = deltas[first..].iter().flat_map(events).collect();
        self.tracker.on_events(now, &events).expect("the history is unbroken");

        if let Some(last) = deltas.last() {
            self.next = self.next.max(Revision(last.point.revision.0 + 1));
        }
    }

    /// Reads the leases and the users of a cluster that has `state` at `revision`.
    pub fn poll(&mut self, now: Now, revision: Revision, state: &State) -> Vec<TimedDelta> {
        self.tracker.on_leases_listed(&state.leases.keys().copied().collect());
        let received = self.tracker.received();

        let ids = self.tracker.leases_to_look_up(received).into_iter();
        let ttls = ids.map(|id| (id, state.leases.get(&id).copied())).collect();
        let auth = AuthVersion { revision: state.auth_revision, is_enabled: false };
        self.tracker.on_poll(Poll { started: now, revision, received, ttls, auth })
    }

    /// Takes a snapshot that consists of `bytes`.
    pub fn download(&mut self, now: Now, bytes: Vec<u8>) -> Option<Database> {
        let disk = new_disk(0).shared();
        let path = Path::new("/snapshot");
        disk.write_atomically(path, &bytes).expect("no faults");
        let view = open_db(&disk, path, true).expect("the snapshot is valid").view();

        let download = self.tracker.begin_download();
        let Confirmation { point, at } = self.tracker.finish_download(download, Ok(&view)).ok()?;
        Some(source::database(bytes, point, Period { start: at, end: now }))
    }
}
