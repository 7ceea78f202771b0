//! Tests with disks that are full, stall or lose data.

use super::harness::*;
use api::pb::etcdserverpb as pb;
use api::raft::{Message, MessageType};
use api::{MemberId, Revision};
use disk::Fault;
use member::{Input, Request, Response};
use std::collections::BTreeSet;

#[test]
fn leader_with_stalled_disk_transfers_leadership_without_data_loss() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.connect_all();

    cluster.stalled.insert(leader);
    let waiting = cluster.submit(leader, put("k"));
    cluster.advance(TICK_MS * (ELECTION_TICKS - 2));
    assert_eq!(
        cluster.node(leader).member.leader(),
        MemberId(leader),
        "a short stall must not transfer leadership"
    );

    cluster.advance(5 * TICK_MS);
    let next = cluster.node(leader).member.leader();
    assert!(next != MemberId(leader) && next != MemberId::NONE, "{next}");
    assert!(cluster.responses[&waiting].is_ok(), "the followers have synced the entry");

    let revision = cluster.put(next.0, "later");
    cluster.stalled.clear();
    cluster.advance(300);
    assert_eq!(
        (cluster.hashes().len(), cluster.node(leader).member.applied().revision()),
        (1, Revision(revision))
    );
}

#[test]
fn leader_with_full_disk_serves_deletes_and_transfers_leadership() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.connect_all();
    cluster.node(leader).disk.inject(Fault::Full(0));

    // Puts succeed until they reach the last quarter of the current WAL segment.
    let filled = (0..200).find(|n| {
        let big = pb::PutRequest {
            key: format!("k{n}").into(),
            value: vec![7; 2000].into(),
            ..Default::default()
        };
        cluster.call(leader, Request::Put(big)) == Err(api::Error::NoSpace)
    });
    assert!(filled.is_some_and(|n| n > 5), "refused at {filled:?}");
    assert_eq!(
        cluster.node(leader).member.leader(),
        MemberId(leader),
        "leadership should not move before the next tick"
    );

    let delete = pb::DeleteRangeRequest { key: "k0".into(), ..Default::default() };
    assert!(cluster.call(leader, Request::DeleteRange(delete)).is_ok());

    cluster.advance(2 * TICK_MS);
    let next = cluster.node(leader).member.leader();
    assert!(next != MemberId(leader) && next != MemberId::NONE, "{next}");
    let revision = cluster.put(next.0, "later");

    cluster.node(leader).disk.inject(Fault::Heal);
    cluster.advance(300);
    assert!(cluster.put(leader, "through the one that was full") > revision);
    assert_eq!(cluster.hashes().len(), 1);
}

#[test]
fn follower_with_full_disk_catches_up_after_space_is_freed() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let full = if leader == 1 { 2 } else { 1 };
    cluster.connect_all();
    cluster.node(full).disk.inject(Fault::Full(0));

    let mut revision = Revision(0);
    for n in 0..300 {
        let big = pb::PutRequest {
            key: format!("k{}", n % 9).into(),
            value: vec![7; 2000].into(),
            ..Default::default()
        };
        assert!(cluster.call(leader, Request::Put(big)).is_ok());
        revision = cluster.node(leader).member.applied().revision();
    }

    cluster.advance(1000);
    assert!(
        cluster.node(full).member.applied().revision() < revision,
        "the follower with a full disk should lag"
    );

    let delete = pb::DeleteRangeRequest { key: "k0".into(), ..Default::default() };
    assert_eq!(
        cluster.call(full, Request::DeleteRange(delete)),
        Err(api::Error::NoSpace),
        "a follower that cannot append must reject deletes too"
    );

    cluster.node(full).disk.inject(Fault::Heal);
    for _ in ["remaining entries", "possible snapshot"] {
        cluster.advance(3000);
        cluster.run_jobs();
    }
    cluster.advance(3000);
    assert_eq!(
        (cluster.hashes().len(), cluster.node(full).member.applied().revision()),
        (1, revision)
    );
}

#[test]
fn full_cluster_accepts_delete_and_compact_after_rejecting_put() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let other = if leader == 1 { 2 } else { 1 };
    cluster.connect_all();
    for node in cluster.nodes.values() {
        node.disk.inject(Fault::Full(0));
    }

    let put = |bytes| {
        Request::Put(pb::PutRequest {
            key: "k".into(),
            value: vec![7; bytes].into(),
            ..Default::default()
        })
    };
    let refused = (0..20).find(|_| cluster.call(leader, put(20_000)) == Err(api::Error::NoSpace));
    assert!(
        refused.is_some_and(|n| n > 1),
        "some puts should fit in the preallocated segments: {refused:?}"
    );
    assert_eq!(
        cluster.call(leader, put(1)),
        Err(api::Error::NoSpace),
        "puts must not use the reserved WAL space"
    );

    let delete =
        || Request::DeleteRange(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() });
    for at in [leader, other] {
        let response = cluster.call(at, delete());
        assert!(response.is_ok(), "delete via member {at} (leader {leader}) failed: {response:?}");
    }

    let revision = cluster.node(leader).member.applied().revision();
    let compact = |revision| Request::Compact(pb::CompactionRequest { revision, physical: false });
    assert!(cluster.call(other, compact(revision.0)).is_ok());
    assert_eq!(cluster.hashes().len(), 1);
}

#[test]
fn full_cluster_backs_off_leadership_transfers() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.connect_all();
    for node in cluster.nodes.values() {
        node.disk.inject(Fault::Full(0));
    }

    let big = || {
        Request::Put(pb::PutRequest {
            key: "k".into(),
            value: vec![7; 2000].into(),
            ..Default::default()
        })
    };
    let refused = (0..200).any(|_| cluster.call(leader, big()) == Err(api::Error::NoSpace));
    assert!(refused, "the WALs should have filled up");

    let term = cluster.node(leader).member.applied().term();
    cluster.advance(8 * TICK_MS * ELECTION_TICKS);
    let now = cluster.leader();
    let later = cluster.node(now).member.applied().term();
    assert!(
        (1..=3).contains(&(later - term)),
        "each member should transfer leadership at most once: term {term} to {later}"
    );
}

/// A flush rewrites the records that share a page with deleted ones. With large values, that is far
/// more data than was deleted, so the compaction must be split over several flushes to bound its
/// memory use.
#[test]
fn compaction_among_large_values_spans_several_flushes() {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();

    let put = |key: String, bytes| {
        Request::Put(pb::PutRequest {
            key: key.into(),
            value: vec![7; bytes].into(),
            ..Default::default()
        })
    };

    for n in 0..450 {
        assert!(cluster.call(leader, put("often".into(), 1)).is_ok());
        assert!(cluster.call(leader, put(format!("k{n}"), 100_000)).is_ok());
        cluster.run_jobs();
    }

    assert!(
        cluster
            .call(
                leader,
                Request::Compact(pb::CompactionRequest { revision: 901, physical: false })
            )
            .is_ok()
    );

    let is_unfinished = |_: &usize| {
        cluster.advance(1000);
        cluster.run_jobs();
        cluster.node(leader).member.is_compacting()
    };
    let flushes = 1 + (0..20).take_while(is_unfinished).count();
    // The limit on records alone would allow three flushes.
    assert!((4..=7).contains(&flushes), "rewriting 45 MB took {flushes} flushes");
}

#[test]
fn compaction_frees_space_on_nearly_full_disk() {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();

    let put = || {
        Request::Put(pb::PutRequest {
            key: "k".into(),
            value: vec![7; 20_000].into(),
            ..Default::default()
        })
    };
    for _ in 0..900 {
        assert!(cluster.call(leader, put()).is_ok());
        cluster.run_jobs();
    }

    cluster.node(leader).disk.inject(Fault::Full(3 << 20));
    assert!(
        cluster
            .call(
                leader,
                Request::Compact(pb::CompactionRequest { revision: 901, physical: false })
            )
            .is_ok()
    );

    for _ in ["one batch", "two batches", "four batches", "the rest"] {
        cluster.advance(1000);
        cluster.run_jobs();
    }

    assert!(!cluster.node(leader).member.is_compacting());
    let response = cluster.call(leader, put());
    assert!(response.is_ok(), "{response:?}");
}

#[test]
fn puts_resume_after_snapshot_request_fails_on_full_disk() {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();
    cluster.advance(6000);
    cluster.run_jobs();

    // Leave more unflushed data than the backend's reserve can hold.
    let put =
        pb::PutRequest { key: "k".into(), value: vec![7; 200 << 10].into(), ..Default::default() };
    cluster.call(leader, Request::Put(put)).unwrap();
    cluster.node(leader).disk.inject(Fault::Full(0));

    let snapshot = cluster.call(leader, Request::Snapshot(pb::SnapshotRequest::default()));
    assert!(
        matches!(&snapshot, Err(e) if e.to_string().contains("free some space")),
        "{snapshot:?}"
    );

    cluster.node(leader).disk.inject(Fault::Heal);
    cluster.advance(2 * TICK_MS);
    cluster.put(leader, "k");
}

#[test]
fn flush_is_retried_after_space_is_freed() {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();

    let put = |n| {
        Request::Put(pb::PutRequest {
            key: format!("k{n}").into(),
            value: vec![7; 20_000].into(),
            ..Default::default()
        })
    };

    // Write enough to start a flush.
    for n in 0..70 {
        assert!(cluster.call(leader, put(n)).is_ok());
    }
    assert_eq!(cluster.node(leader).workers.flush_jobs.len(), 1);

    cluster.node(leader).disk.inject(Fault::Full(0));
    let hashes = cluster.hashes();
    let snapshot = cluster.submit(leader, Request::Snapshot(pb::SnapshotRequest::default()));
    cluster.run_jobs();
    assert_eq!(cluster.hashes(), hashes);
    assert!(
        matches!(&cluster.responses[&snapshot], Err(e) if e.to_string().contains("free some space"))
    );

    assert_eq!(cluster.call(leader, put(0)), Err(api::Error::NoSpace));
    let delete = pb::DeleteRangeRequest { key: "k0".into(), ..Default::default() };
    assert!(cluster.call(leader, Request::DeleteRange(delete)).is_ok());
    let hashes = cluster.hashes();

    cluster.node(leader).disk.inject(Fault::Heal);
    for _ in ["retried flush", "later changes"] {
        cluster.advance(6000);
        cluster.run_jobs();
    }
    assert_eq!(cluster.hashes(), hashes);
    assert!(cluster.call(leader, put(0)).is_ok());

    let node = cluster.nodes.remove(&leader).unwrap();
    let hash = node.member.applied().hash_kv(Revision(0), &|_| ()).unwrap();
    drop((node.member, node.workers.wal));
    node.disk.reboot(disk::Crash::Lose);
    let (member, _log) = boot(&node.disk, leader, &[1], cluster.now_ms, 1000).unwrap();
    assert_eq!(member.applied().hash_kv(Revision(0), &|_| ()).unwrap(), hash);
}

/// The time that the process was paused must not count as time spent waiting for the WAL.
#[test]
fn process_pause_is_not_mistaken_for_disk_stall() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.connect_all();
    cluster.advance(10 * TICK_MS);

    // Deliver no messages, because a transfer that completes would clear the transferee.
    cluster.now_ms += TICK_MS * ELECTION_TICKS;
    cluster.stalled.insert(leader);
    cluster.enqueue(leader, Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
    cluster.step(leader);

    assert_eq!(cluster.node(leader).member.raft().basic_status().transferee, MemberId::NONE);
}

#[test]
fn follower_with_stalled_disk_does_not_disrupt_cluster() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.connect_all();
    let term = cluster.node(leader).member.applied().term();
    let follower = if leader == 1 { 2 } else { 1 };

    cluster.stalled.insert(follower);
    for n in 0..5 {
        cluster.put(leader, &format!("k{n}"));
        cluster.advance(TICK_MS * ELECTION_TICKS);
    }

    cluster.stalled.clear();
    cluster.advance(300);

    let leaders: BTreeSet<u64> =
        cluster.nodes.values().map(|node| node.member.leader().0).collect();
    assert_eq!(
        (leaders, cluster.node(follower).member.applied().term()),
        (BTreeSet::from([leader]), term)
    );
    assert_eq!(cluster.hashes().len(), 1);
}

/// The commit index is not synced on its own, so a restart must raise it to the backend's
/// consistent index. Otherwise a `.snap` file could be ahead of the WAL's commit index. Found by
/// simulation seed 671.
#[test]
fn restart_raises_commit_index_to_consistent_index() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = if leader == 1 { 2 } else { 1 };

    for n in 0..50 {
        cluster.put(leader, &format!("k{n}"));
    }

    cluster.advance(6000);
    assert!(cluster.run_flush_job(follower), "a flush is due");

    cluster.isolated.insert(follower);
    cluster.restart(follower);

    let Ok(Response::Status(status)) =
        cluster.call(follower, Request::Status(pb::StatusRequest {}))
    else {
        panic!()
    };
    assert!(
        status.raft_applied_index > 50 && status.raft_index >= status.raft_applied_index,
        "{status:?}"
    );
}

/// Simulates a data directory that was restored from an older copy, by sending a heartbeat whose
/// commit index is beyond the follower's log. The follower must fail with a fatal error.
#[test]
fn member_that_lost_acknowledged_entries_stops() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.put(leader, "k");
    let follower = if leader == 1 { 2 } else { 1 };

    let now_ms = cluster.now_ms;
    let member = &mut cluster.node(follower).member;
    let term = member.raft().basic_status().hard_state.term;
    let last = member.raft().last_index();
    let heartbeat = |commit| Message {
        kind: MessageType::MsgHeartbeat,
        from: MemberId(leader),
        to: MemberId(follower),
        term,
        commit,
        ..Message::default()
    };

    member.handle(now_ms, Input::raft(heartbeat(last))).unwrap();
    member.step(now_ms).unwrap();

    member.handle(now_ms, Input::raft(heartbeat(last + 1))).unwrap();
    let text = member.step(now_ms).unwrap_err().to_string();
    assert!(
        text.starts_with(&format!("tocommit({}) is out of range [lastIndex({last})]", last + 1)),
        "{text}"
    );
}

#[test]
fn compaction_drops_unflushed_records_on_full_disk() {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();

    let put = || {
        Request::Put(pb::PutRequest {
            key: "k".into(),
            value: vec![7; 2000].into(),
            ..Default::default()
        })
    };

    // Write 900 revisions without flushing them. That is nine times the `compaction_batch` of 100.
    for _ in 0..900 {
        assert!(cluster.call(leader, put()).is_ok());
    }

    cluster.node(leader).disk.inject(Fault::Full(512 << 10));
    cluster.run_jobs();
    cluster.advance(2000);
    assert_eq!(cluster.call(leader, put()), Err(api::Error::NoSpace));

    assert!(
        cluster
            .call(
                leader,
                Request::Compact(pb::CompactionRequest { revision: 901, physical: false })
            )
            .is_ok()
    );
    for _ in ["one batch", "maximum batches"] {
        cluster.advance(3000);
        cluster.run_jobs();
    }

    assert!(!cluster.node(leader).member.is_compacting());
    let response = cluster.call(leader, put());
    assert!(response.is_ok(), "{response:?}");
}

/// Runs a member's flush jobs without advancing the time. Returns their number, at most 100.
fn run_jobs(cluster: &mut Cluster, id: u64) -> usize {
    let mut count = 0;
    while count < 100 && cluster.run_flush_job(id) {
        cluster.stabilize();
        count += 1;
    }
    count
}

/// Returns a cluster and its leader, whose disk is full but whose files have unused space.
fn leader_on_full_disk() -> (Cluster, u64) {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.connect_all();
    cluster.advance(5000);
    run_jobs(&mut cluster, leader);

    cluster.node(leader).disk.inject(Fault::Full(0));
    cluster.advance(TICK_MS);
    (cluster, leader)
}

#[test]
fn snap_file_that_does_not_fit_is_retried_after_a_delay() {
    let (mut cluster, leader) = leader_on_full_disk();
    assert_eq!(run_jobs(&mut cluster, leader), 1);

    cluster.node(leader).disk.inject(Fault::Heal);
    cluster.advance(1000);
    run_jobs(&mut cluster, leader);
    let files = cluster.node(leader).disk.list();
    assert!(files.iter().any(|path| path.extension().is_some_and(|kind| kind == "snap")));
}

#[test]
fn leader_that_rejects_only_large_puts_transfers_leadership() {
    let (mut cluster, leader) = leader_on_full_disk();
    let large =
        pb::PutRequest { key: "k".into(), value: vec![7; 500_000].into(), ..Default::default() };
    assert_eq!(cluster.call(leader, Request::Put(large)), Err(api::Error::NoSpace));

    // Starting a flush measures the disk again, and finds space for small puts.
    cluster.submit(leader, Request::Snapshot(pb::SnapshotRequest {}));
    run_jobs(&mut cluster, leader);
    cluster.advance(2 * TICK_MS);
    assert_ne!(cluster.node(leader).member.leader(), MemberId(leader));
}

#[test]
fn small_wal_stops_promising_space_that_another_program_has_taken() {
    let disk = disk::SimDisk::new(disk::SimOptions { seed: 1, capacity: u64::MAX });
    let options = wal::WalOptions { starts_small: true, ..wal::WalOptions::default() };
    let layout = member::Layout::new("/data".as_ref(), None);
    let wal = wal::Wal::create(disk.shared(), &layout.wal, "metadata".into(), options).unwrap();
    let allocated = wal.tail_bytes();

    let mut writer = member::WalWriter::new(wal, Default::default(), 5, disk.shared(), layout);
    writer.execute(member::WalTask::Purge { keep_from: None }).unwrap();
    assert!(writer.sync().unwrap().free_bytes > allocated);

    disk.inject(Fault::Full(0));
    assert!(writer.sync().unwrap().free_bytes < allocated);
}

#[test]
fn burst_of_puts_fills_the_disk_as_far_as_single_ones() {
    let accepted = |burst: usize| {
        let mut cluster = Cluster::new(&[1]);
        let leader = cluster.leader();
        cluster.node(leader).disk.inject(Fault::Full(40 << 20));
        cluster.advance(TICK_MS);

        let value = bytes::Bytes::from(vec![7; 1_000_000]);
        let mut ids = Vec::new();
        for n in 1..=30 {
            let key = format!("k{n}").into();
            let put = pb::PutRequest { key, value: value.clone(), ..Default::default() };
            ids.push(cluster.submit(leader, Request::Put(put)));
            cluster.advance(TICK_MS);
            if n % burst == 0 {
                for _ in 0..burst {
                    cluster.run_jobs();
                    cluster.advance(TICK_MS);
                }
            }
        }
        ids.iter().filter(|id| cluster.responses[id].is_ok()).count()
    };

    let in_turn = accepted(1);
    let at_once = accepted(30);
    assert!(
        (10..30).contains(&in_turn) && at_once + 1 >= in_turn,
        "{in_turn} in turn, {at_once} at once"
    );
}
