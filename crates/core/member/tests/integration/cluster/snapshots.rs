//! Tests of lagging followers that receive a database snapshot from the leader.

use super::harness::*;
use api::pb::etcdserverpb as pb;
use api::{Revision, Term};
use member::RELEASE_DELAY_MS;
use member::Request;
use std::path::Path;

#[test]
fn lagging_follower_receives_db_snapshot() {
    for killed in [None, Some("before install"), Some("after install")] {
        let mut cluster = Cluster::new(&[1, 2, 3]);
        let leader = cluster.leader();
        let lagging = if leader == 1 { 2 } else { 1 };
        cluster.put(leader, "before");

        cluster.isolated.insert(lagging);
        for n in 0..3000 {
            cluster.put(leader, &format!("k{}", n % 50));
        }
        cluster.advance(6000);
        cluster.run_jobs();
        cluster.advance(6000);
        cluster.run_jobs();

        cluster.isolated.clear();
        cluster.advance(2000);
        cluster.run_jobs();
        cluster.advance(500);
        assert!(cluster.snapshots > 0, "no database snapshot was sent");

        // The first job compares the snapshot with the follower's own data.
        cluster.run_jobs();
        cluster.advance(500);
        assert!(
            !cluster.node(lagging).workers.flush_jobs.is_empty(),
            "the snapshot should be installed by a background job"
        );

        if killed != Some("before install") {
            let puts = cluster.node(lagging).member.stats().counts.puts;
            cluster.run_jobs();
            assert!(
                puts > 0 && cluster.node(lagging).member.stats().counts.puts >= puts,
                "counters must not decrease"
            );
        }
        if killed.is_some() {
            cluster.restart(lagging);
        }

        let revision = cluster.put(leader, "after");
        cluster.advance(1500);
        assert_eq!(cluster.hashes().len(), 1);
        assert_eq!(cluster.node(lagging).member.applied().revision(), Revision(revision));

        cluster.restart(lagging);
        cluster.advance(1500);
        assert_eq!(cluster.node(lagging).member.applied().revision(), Revision(revision));
    }
}

/// Installing a multi-gigabyte database snapshot takes minutes. As in Go etcd, the member keeps
/// appending entries and voting meanwhile.
#[test]
fn member_counts_toward_quorum_during_snapshot_install() {
    for leader_dies in [false, true] {
        let mut cluster = Cluster::new(&[1, 2, 3]);
        let leader = cluster.leader();
        let lagging = if leader == 1 { 2 } else { 1 };
        let other = 6 - leader - lagging;

        fall_behind(&mut cluster, leader, lagging);
        cluster.run_jobs();

        cluster.isolated.clear();
        cluster.advance(2000);
        cluster.run_jobs();
        cluster.advance(500);

        // The first job compares the snapshot with the follower's own data.
        cluster.run_jobs();
        cluster.advance(500);
        assert!(
            cluster.snapshots > 0 && !cluster.node(lagging).workers.flush_jobs.is_empty(),
            "the snapshot should be received but not yet installed"
        );

        cluster.isolated.insert(if leader_dies { leader } else { other });
        cluster.advance(if leader_dies { 10_000 } else { 0 });
        let new_leader = if leader_dies { other } else { leader };
        let revision = cluster.put(new_leader, "meanwhile");
        assert!(!cluster.node(lagging).workers.flush_jobs.is_empty());

        cluster.isolated.clear();
        cluster.run_jobs();
        cluster.advance(3000);
        assert_eq!(
            (cluster.hashes().len(), cluster.node(lagging).member.applied().revision()),
            (1, Revision(revision))
        );
    }
}

/// Partitions member 3 until it needs a database snapshot, then reconnects it. Returns the leader's
/// ID.
fn make_member_3_lag(cluster: &mut Cluster) -> u64 {
    cluster.isolated.insert(3);
    let leader = cluster.leader();
    for n in 0..500 {
        cluster.put(leader, &format!("k{n}"));
    }
    cluster.advance(6000);
    cluster.run_jobs();

    cluster.isolated.clear();
    cluster.advance(2000);
    assert!(
        !cluster.node(leader).workers.flush_jobs.is_empty(),
        "the leader should flush for the lagging follower's snapshot"
    );
    leader
}

/// A database snapshot reflects the state when its flush began. Later entries must stay in the raft
/// log until the follower has installed it. Otherwise the follower would need one snapshot after
/// another under sustained writes.
#[test]
fn follower_catches_up_from_log_after_slow_snapshot() {
    let mut cluster = Cluster::with_catchup_entries(100, &[1, 2, 3]);
    let leader = make_member_3_lag(&mut cluster);

    for n in 0..500 {
        cluster.put(leader, &format!("meanwhile{n}"));
    }
    cluster.advance(300);
    cluster.run_jobs();

    // More writes arrive while the follower installs the snapshot.
    for n in 0..500 {
        cluster.put(leader, &format!("later{n}"));
    }
    cluster.advance(RELEASE_DELAY_MS + 1000);
    cluster.run_jobs();
    cluster.advance(1000);

    assert_eq!((cluster.snapshots, cluster.hashes().len()), (1, 1));
    let storage = cluster.node(leader).member.raft().storage();
    assert!(
        storage.last_index() - storage.first_index() < 250,
        "the log should be compacted once the follower has caught up"
    );
}

/// Sends member 3 a database snapshot, which is still in flight after the leader has written many
/// times what its memory and `--max-wals` hold. Returns the leader.
fn outgrow_memory_during_transfer() -> (Cluster, u64) {
    const LOG_BYTES: usize = 16 << 10;
    let tuning = member::Tuning { max_log_bytes: LOG_BYTES, ..Default::default() };
    let mut cluster = Cluster::with_tuning(tuning, 100, &[1, 2, 3]);
    let leader = make_member_3_lag(&mut cluster);

    for n in 0..5000 {
        cluster.put(leader, &format!("meanwhile{}", n % 50));
        cluster.run_flush_job(leader);
        assert!(cluster.node(leader).member.raft().storage().bytes() <= LOG_BYTES);
    }
    cluster.advance(member::PURGE_INTERVAL_MS);

    (cluster, leader)
}

fn run_until_settled(cluster: &mut Cluster) {
    for _ in 0..10 {
        cluster.run_jobs();
        cluster.advance(member::PURGE_INTERVAL_MS / 4);
    }
}

#[test]
fn follower_catches_up_from_the_wal_after_a_long_transfer() {
    let (mut cluster, leader) = outgrow_memory_during_transfer();
    assert!(cluster.wal_segments(leader).len() > 5);

    run_until_settled(&mut cluster);

    assert_eq!((cluster.snapshots, cluster.hashes().len()), (1, 1));
    assert!(cluster.wal_segments(leader).len() <= 3, "the retained segments are purged");
}

/// The follower is within `--snapshot-catchup-entries` when it acknowledges the snapshot, but the
/// entries are too large for memory.
#[test]
fn wal_is_retained_for_a_follower_that_lacks_few_large_entries() {
    let tuning =
        member::Tuning { max_log_bytes: 16 << 10, snapshot_bytes: 1, ..Default::default() };
    let mut cluster = Cluster::with_tuning(tuning, 100, &[]);
    for id in [1, 2, 3] {
        // Member 3 accepts few entries until it has installed its snapshot.
        cluster.max_unwritten_bytes = if id == 3 { 100_000 } else { usize::MAX };
        cluster.add(id, &[1, 2, 3]);
    }
    let leader = make_member_3_lag(&mut cluster);

    for _ in 0..50 {
        let value = vec![7; 20_000].into();
        let put = pb::PutRequest { key: "large".into(), value, ..Default::default() };
        cluster.call(leader, Request::Put(put)).unwrap();
        cluster.run_flush_job(leader);
    }
    cluster.run_jobs();
    cluster.advance(2 * member::PURGE_INTERVAL_MS);

    for _ in 0..3 {
        run_until_settled(&mut cluster);
    }
    assert_eq!((cluster.snapshots, cluster.hashes().len()), (1, 1));
}

#[test]
fn damaged_retained_segment_leads_to_another_snapshot() {
    let (mut cluster, leader) = outgrow_memory_during_transfer();
    let segments = cluster.wal_segments(leader);
    for offset in 20_000..20_100 {
        assert!(cluster.node(leader).disk.corrupt(&segments[2], offset, 1));
    }

    run_until_settled(&mut cluster);

    assert_eq!((cluster.snapshots, cluster.hashes().len()), (2, 1));
}

/// The transport aborts a snapshot transfer to a removed member without reporting a result. The
/// leader must still stop retaining its raft log for that member.
#[test]
fn removing_snapshot_recipient_resumes_log_compaction() {
    let mut cluster = Cluster::with_catchup_entries(100, &[1, 2, 3]);
    let leader = make_member_3_lag(&mut cluster);

    while cluster.run_flush_job(leader) {}
    cluster.stabilize();
    assert_eq!(cluster.inflight_snapshots.len(), 1, "the snapshot should be in flight");

    cluster.connect_all();
    let removal = cluster.submit(leader, Request::MemberRemove(pb::MemberRemoveRequest { id: 3 }));
    cluster.advance(1000);
    assert!(cluster.responses.remove(&removal).is_some_and(|response| response.is_ok()));

    for n in 0..500 {
        cluster.put(leader, &format!("after{n}"));
    }
    cluster.advance(300);

    let storage = cluster.node(leader).member.raft().storage();
    assert!(
        storage.last_index() - storage.first_index() < 250,
        "the log should be compacted after the member is removed"
    );
}

/// Runs the flush jobs of all members except `lagging`, and delivers a database snapshot to that
/// member.
fn deliver_db_snapshot(cluster: &mut Cluster, lagging: u64) {
    let kept = std::mem::take(&mut cluster.node(lagging).workers.flush_jobs);
    cluster.run_jobs();

    cluster.isolated.clear();
    cluster.advance(2000);
    cluster.node(lagging).workers.flush_jobs.clear();
    cluster.run_jobs();
    cluster.node(lagging).workers.flush_jobs = kept;
    cluster.advance(500);
    assert!(cluster.snapshots > 0, "no database snapshot was sent");
}

/// A flush waits for a WAL sync, and a snapshot installation waits for that flush. They must not
/// deadlock when one WAL batch contains both. Found by simulation seed 77.
#[test]
fn snapshot_install_and_pending_flush_do_not_deadlock() {
    let mut cluster = without_snapshot_check();
    let leader = cluster.leader();
    let lagging = if leader == 1 { 2 } else { 1 };
    for n in 0..2100 {
        cluster.put(leader, &format!("k{}", n % 50));
    }

    cluster.stalled.insert(lagging);
    // A second `.snap` file is due as soon as the first is written, and waits for the stalled WAL.
    cluster.run_jobs();
    fall_behind(&mut cluster, leader, lagging);
    cluster.handle(leader, member::Input::Unreachable(api::MemberId(lagging)));
    deliver_db_snapshot(&mut cluster, lagging);

    cluster.stalled.clear();
    for _ in ["flush", "install"] {
        cluster.advance(2000);
        cluster.run_jobs();
    }
    cluster.advance(2000);

    let revision = cluster.put(leader, "after");
    cluster.advance(1500);
    assert_eq!(cluster.node(lagging).member.applied().revision(), Revision(revision));
}

/// A local `.snap` file can finish after a newer snapshot from the leader. WAL replay must not
/// start from the local one, because the entries after it have a gap. Found by simulation seed 7.
#[test]
fn replay_ignores_local_snapshot_superseded_by_leader() {
    let mut cluster = without_snapshot_check();
    let leader = cluster.leader();
    let lagging = if leader == 1 { 2 } else { 1 };

    fall_behind(&mut cluster, leader, lagging);
    deliver_db_snapshot(&mut cluster, lagging);
    assert!(
        !cluster.node(lagging).workers.flush_jobs.is_empty(),
        "the local snapshot should still be in progress"
    );

    cluster.run_jobs();
    assert!(
        !cluster.node(lagging).workers.flush_jobs.is_empty(),
        "the install job should follow the local snapshot"
    );
    cluster.run_jobs();

    let revision = cluster.put(leader, "after");
    cluster.advance(1500);
    assert_eq!(cluster.node(lagging).member.applied().revision(), Revision(revision));

    cluster.restart(lagging);
    cluster.advance(1500);
    assert_eq!(cluster.node(lagging).member.applied().revision(), Revision(revision));
}

/// A member crashes before syncing the WAL record of a received snapshot, then reads that record at
/// startup. It must sync the record before replacing the backend, because a second crash could lose
/// it. Found by simulation seed 20198.
#[test]
fn startup_syncs_wal_before_installing_snapshot() {
    for operations in 0.. {
        let mut cluster = Cluster::with_catchup_entries(10, &[1, 2, 3]);
        let leader = cluster.leader();
        let lagging = if leader == 1 { 2 } else { 1 };

        cluster.isolated.insert(lagging);
        for n in 0..300 {
            cluster.put(leader, &format!("k{}", n % 5));
        }
        cluster.advance(6000);
        cluster.run_jobs();

        cluster.isolated.clear();
        cluster.advance(2000);
        cluster.stalled.insert(lagging);
        cluster.run_jobs();
        assert!(cluster.snapshots > 0, "no database snapshot was sent");

        let Node { disk, workers, .. } = cluster.nodes.remove(&lagging).unwrap();
        let mut wal = workers.wal;
        for task in workers.wal_tasks {
            wal.execute(task).unwrap();
        }

        // Fail the sync, so that the record is written but not durable.
        disk.inject(disk::Fault::Sync { after: 0 });
        assert!(wal.sync().is_err());
        drop(wal);

        disk.crash_now();
        disk.reboot(disk::Crash::Keep);
        disk.inject(disk::Fault::Heal);
        disk.crash_after(operations);
        let first = boot(&disk, lagging, &[], cluster.now_ms, 10);
        let crashed = disk.crashed();
        drop(first);

        disk.crash_now();
        disk.reboot(disk::Crash::Lose);
        if let Err(e) = boot(&disk, lagging, &[], cluster.now_ms, 10) {
            panic!("crashed after {operations} operations: {e}");
        }

        if !crashed {
            assert!(operations > 10, "startup should take more than 10 disk operations");
            return;
        }
    }
}

/// The leader changes during a snapshot transfer. The stale file must be deleted to leave disk
/// space for the next snapshot.
#[test]
fn db_snapshot_ignored_by_raft_is_deleted() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let lagging = if leader == 1 { 2 } else { 1 };
    fall_behind(&mut cluster, leader, lagging);
    cluster.run_jobs();

    let (message, applied) = (0..20)
        .find_map(|_| {
            cluster.isolated.clear();
            cluster.advance(TICK_MS);
            cluster.run_flush_job(leader);
            cluster.stabilize();
            cluster.inflight_snapshots.pop()
        })
        .expect("a database snapshot is sent");

    let index = message.snapshot.as_ref().unwrap().metadata.index;
    let name = member::db_snapshot_name(index);
    let file_exists = |cluster: &mut Cluster| {
        cluster.node(lagging).disk.list().iter().any(|path| path.ends_with(&name))
    };

    save_db_snapshot(&cluster.node(lagging).disk, &message, &applied);
    let old = api::raft::Message { term: Term(1), ..message.clone() };
    assert!(file_exists(&mut cluster) && old.term < message.term);
    cluster.send(old);
    cluster.stabilize();
    cluster.run_jobs();
    assert!(!file_exists(&mut cluster), "the stale snapshot file should be deleted");

    // A repeated `MsgSnap` is ignored, because its file is gone.
    cluster.send(message.clone());
    cluster.stabilize();
    assert!(cluster.node(lagging).workers.flush_jobs.is_empty());

    save_db_snapshot(&cluster.node(lagging).disk, &message, &applied);
    cluster.send(message);
    cluster.stabilize();
    for _ in ["check", "install"] {
        cluster.run_jobs();
        cluster.advance(1500);
    }
    assert_eq!(cluster.hashes().len(), 1);
}

/// Returns three members that pass a database snapshot to raft at once, so that it can arrive while
/// a flush is pending. The check would otherwise wait for that flush.
fn without_snapshot_check() -> Cluster {
    let tuning = member::Tuning { compares_digests: false, ..member::Tuning::default() };
    Cluster::with_tuning(tuning, 1000, &[1, 2, 3])
}

#[test]
fn damaged_database_is_kept_before_a_snapshot_replaces_it() {
    const ONLY_COPY: &str = "key-on-the-damaged-page";
    let db_path = Path::new("/data/member/snap/db");
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let lagging = if leader == 1 { 2 } else { 1 };
    cluster.put(leader, ONLY_COPY);
    fall_behind(&mut cluster, leader, lagging);
    cluster.run_jobs();
    cluster.restart(lagging);

    // The first byte of a page is part of its ID.
    let disk = cluster.node(lagging).disk.clone();
    let intact = disk.read_whole(db_path).unwrap();
    for (number, page) in intact.chunks(4096).enumerate() {
        if page.windows(ONLY_COPY.len()).any(|bytes| bytes == ONLY_COPY.as_bytes()) {
            disk.corrupt(db_path, number as u64 * 4096, 0xff);
        }
    }

    cluster.isolated.clear();
    for _ in 0..4 {
        cluster.advance(2000);
        cluster.run_jobs();
    }

    assert_eq!(cluster.hashes().len(), 1);
    let kept = disk.list().into_iter().find(|path| path.extension() == Some("db".as_ref()));
    let kept = kept.expect("a copy of the damaged database");
    assert!(kept.starts_with("/data/member/damaged"), "{kept:?}");
    let kept = disk.read_whole(&kept).unwrap();
    assert!(kept.windows(ONLY_COPY.len()).any(|bytes| bytes == ONLY_COPY.as_bytes()));
}

/// etcd's `TestV3WatchRestoreSnapshotUnsync` depends on this order.
#[test]
fn log_is_compacted_with_a_raft_snapshot_without_waiting_for_a_tick() {
    let mut cluster = Cluster::with_catchup_entries(10, &[1]);
    let leader = cluster.leader();

    for _ in 0..1100 {
        cluster.put(leader, "k");
    }
    cluster.run_jobs();

    let first_index = cluster.node(leader).member.raft().storage().first_index();
    assert!(first_index.0 > 900, "the log starts at {first_index}");
}
