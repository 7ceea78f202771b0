//! Watches on members whose revision has gone back.

use super::harness::*;
use api::pb::etcdserverpb as pb;
use api::{MemberId, Revision};
use disk::{SimDisk, SimOptions};
use member::restore::{self, Alarms};
use member::watch::{self, Effects, Input, StreamRequest, WatchService};
use member::{InitialCluster, Layout, Principal, REWOUND_MS, Request};
use store::Applied;
use store::watch::{Config, Effect, StreamId};

const ALL: [u64; 3] = [1, 2, 3];
/// The revision of the database that is restored.
const SAVED: i64 = 2;

/// Returns a database at revision [`SAVED`]. Like a bumped one, it is compacted to that revision.
fn database() -> Vec<u8> {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();
    cluster.put(leader, "k");
    let compact = pb::CompactionRequest { revision: SAVED, physical: false };
    cluster.call(leader, Request::Compact(compact)).unwrap();
    for _ in 0..3 {
        cluster.advance(6000);
        cluster.run_jobs();
    }

    let snapshot = cluster.node(leader).member.applied().db_snapshot();
    let mut bytes = vec![0; usize::try_from(snapshot.len()).unwrap()];
    snapshot.read_at(&mut bytes, 0).unwrap();
    bytes
}

/// Returns the disk of member `id` after a restore of `database`.
fn restore_member(database: &[u8], id: u64, bump: Option<i64>) -> SimDisk {
    let layout = Layout::new("/data".as_ref(), None);
    let disk = SimDisk::new(SimOptions { seed: id, capacity: DISK_BYTES });
    let initial = InitialCluster { id: MemberId(id), ..driver::initial_cluster(&ALL) };
    layout.prepare(&disk.shared()).unwrap();
    disk.shared().write_atomically(&layout.db, database).unwrap();

    let db = bolt::Db::open(disk.shared(), &layout.db, bolt::Options::default()).unwrap();
    let bumped = bump.map(|bump| Revision(SAVED + bump));
    restore::rewrite_database(&db, &initial.members, bumped, Alarms::Keep).unwrap();
    drop(db);

    let options = driver::boot_config(disk.shared()).wal;
    restore::write_wal(disk.shared(), &layout, &initial, options).unwrap();
    disk
}

/// Restores three members, which have no leader yet.
fn restored(bump: Option<i64>) -> Cluster {
    let database = database();
    let mut cluster = Cluster::new(&[]);

    for id in ALL {
        let disk = restore_member(&database, id, bump);
        let (member, wal) = boot(&disk, id, &[], 0, 1000).unwrap();
        cluster.nodes.insert(id, Node::new(disk, member, wal));
    }
    cluster
}

/// Creates a watch from `start_revision`. Returns the compact revision with which it is canceled.
fn cancellation(applied: &Applied, start_revision: i64) -> Option<i64> {
    let create = pb::WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let request = pb::WatchRequest { request_union };
    let needs_read_index = watch::needs_read_index(applied, &request);

    let mut service = WatchService::new(Config {
        member_id: MemberId(1),
        cluster_id: api::ClusterId(7),
        revision: applied.revision(),
        term: applied.term(),
        max_request_bytes: 1 << 20,
        progress_interval_ms: 1000,
        outbox_max: 16,
    });
    let stream = StreamId(1);
    let principal = Principal::Anonymous;
    let request = StreamRequest { stream, principal, request, admitted: Ok(()), permit: () };
    let mut effects = Effects::default();
    service.step(0, applied, Input::Open(stream), &mut effects);
    service.step(0, applied, Input::Request(Box::new(request)), &mut effects);

    let compact_revision = effects.hub.iter().find_map(|effect| match effect {
        Effect::Send { response, .. } if response.canceled => Some(response.compact_revision),
        _ => None,
    });
    assert_eq!(needs_read_index, compact_revision.is_some());
    compact_revision
}

/// Returns whether each member cancels a watch that is ahead of it.
fn cancels(cluster: &Cluster) -> Vec<bool> {
    let states = cluster.nodes.values().map(|node| node.member.applied());
    states.map(|applied| cancellation(applied, applied.revision().0 + 2).is_some()).collect()
}

#[test]
fn restored_member_cancels_only_watches_beyond_the_next_revision() {
    let mut cluster = restored(None);
    let leader = cluster.leader();
    let revision = cluster.put(leader, "k");

    for node in cluster.nodes.values() {
        let applied = node.member.applied();
        for start in [0, revision, revision + 1] {
            assert_eq!(cancellation(applied, start), None, "{start}");
        }
        for start in [revision + 2, i64::MAX] {
            assert_eq!(cancellation(applied, start), Some(revision), "{start}");
        }
    }
}

#[test]
fn rewind_lasts_for_its_time_with_a_leader_and_across_restarts() {
    let mut cluster = restored(None);
    cluster.isolated = ALL.into();
    cluster.advance(REWOUND_MS + 1000);
    cluster.isolated.clear();
    cluster.leader();
    cluster.advance(6000);
    cluster.run_jobs();

    for id in ALL {
        cluster.restart(id);
    }
    cluster.leader();
    cluster.advance(REWOUND_MS - 3000);
    assert_eq!(cancels(&cluster), [true; 3]);

    cluster.advance(4000);
    assert_eq!(cancels(&cluster), [false; 3]);

    for _ in 0..2 {
        cluster.advance(6000);
        cluster.run_jobs();
    }
    for id in ALL {
        cluster.restart(id);
    }
    assert_eq!(cancels(&cluster), [false; 3]);
}

#[test]
fn bumped_member_cancels_too_because_an_earlier_restore_may_have_had_the_same_bump() {
    assert_eq!(cancels(&restored(Some(1_000_000_000))), [true; 3]);
}

#[test]
fn leftover_force_flag_does_not_split_a_restored_cluster() {
    let disk = restore_member(&database(), 1, None);
    let members_after_start = |is_forced: bool| {
        let force_new_cluster = is_forced.then(|| url(1));
        let config = member::BootConfig { force_new_cluster, ..driver::boot_config(disk.shared()) };
        let driver: driver::Driver = driver::Driver::boot(config).unwrap();
        driver.member.applied().members().len()
    };

    assert_eq!([true, true, false, true].map(members_after_start), [3, 3, 3, 1]);
}

#[test]
fn bootstrapped_member_accepts_watches_of_future_revisions() {
    let mut cluster = Cluster::new(&ALL);
    assert_eq!(cancels(&cluster), [false; 3]);

    cluster.leader();
    cluster.restart(1);
    assert_eq!(cancels(&cluster), [false; 3]);
}
