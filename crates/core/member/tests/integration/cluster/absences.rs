//! A member that was absent gets the entries that it has missed, if they are the smaller transfer.

use super::harness::*;
use api::MemberId;
use api::pb::etcdserverpb as pb;
use member::{Input, LogRetention, PURGE_INTERVAL_MS, Request, Response, Tuning};

const CATCHUP_ENTRIES: u64 = 100;
const MAX_WALS: usize = 2;

/// Returns a cluster that member 1 leads.
fn start(log_retention: LogRetention) -> Cluster {
    start_with_max_wals(log_retention, MAX_WALS)
}

fn start_with_max_wals(log_retention: LogRetention, max_wals: usize) -> Cluster {
    start_with_limits(log_retention, max_wals, CATCHUP_ENTRIES)
}

fn start_with_limits(log_retention: LogRetention, max_wals: usize, entries: u64) -> Cluster {
    let tuning = Tuning { log_retention, ..Tuning::default() };
    let mut cluster = Cluster::with_tuning(tuning, entries, &[]);
    cluster.max_wals = max_wals;
    for id in 1..=3 {
        cluster.add(id, &[1, 2, 3]);
    }

    let leader = cluster.leader();
    move_leader(&mut cluster, leader, 1);
    cluster
}

fn move_leader(cluster: &mut Cluster, leader: u64, target_id: u64) {
    cluster.call(leader, Request::MoveLeader(pb::MoveLeaderRequest { target_id })).unwrap();
    cluster.advance(1000);
}

/// Sends `count` requests to member `id`, and lets the members flush and purge meanwhile.
fn send(cluster: &mut Cluster, id: u64, count: u64, request: impl Fn(u64) -> Request) {
    for n in 0..count {
        cluster.call(id, request(n)).unwrap();
        if n % 200 == 0 {
            cluster.advance(TICK_MS);
            cluster.run_jobs();
        }
    }
}

fn write(cluster: &mut Cluster, id: u64, count: u64) {
    send(cluster, id, count, |n| {
        let key = format!("k{}", n % 50).into();
        Request::Put(pb::PutRequest { key, value: vec![7; 300].into(), ..Default::default() })
    });
}

fn purge(cluster: &mut Cluster) {
    for _ in 0..2 {
        cluster.run_jobs();
        cluster.advance(PURGE_INTERVAL_MS);
    }
}

/// Returns the size of the copy that member 1 is writing for a defragmentation.
fn copied_bytes(cluster: &mut Cluster) -> u64 {
    let disk = &cluster.node(1).disk;
    let copy = disk.list().into_iter().find(|path| path.ends_with("db.tmp.defrag"));
    copy.map_or(0, |path| disk.read_whole(&path).unwrap().len() as u64)
}

/// Reconnects all members, and returns how many database snapshots they need to catch up.
fn catch_up(cluster: &mut Cluster) -> usize {
    cluster.isolated.clear();
    for _ in 0..20 {
        cluster.advance(1000);
        cluster.run_jobs();
    }

    let indexes = Vec::from_iter(cluster.nodes.values().map(|node| node.member.applied().index()));
    assert!(indexes.iter().all(|index| *index == indexes[0]), "{indexes:?}");
    assert_eq!(cluster.hashes().len(), 1);
    cluster.snapshots
}

#[test]
fn leader_keeps_segments_until_the_absent_member_has_caught_up() {
    let mut cluster = start(LogRetention::ExtraSegments);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 3000);
    purge(&mut cluster);
    assert!(cluster.wal_segments(1).len() > 10);
    assert!(cluster.node(1).member.raft().storage().bytes() < 100_000);

    assert_eq!(catch_up(&mut cluster), 0);

    write(&mut cluster, 1, 1100);
    purge(&mut cluster);
    assert!(cluster.wal_segments(1).len() < 10);
}

#[test]
fn entries_of_several_terms_are_sent() {
    let mut cluster = start_with_max_wals(LogRetention::ExtraSegments, 8);
    cluster.isolated.insert(3);

    write(&mut cluster, 1, 300);
    move_leader(&mut cluster, 1, 2);
    write(&mut cluster, 2, 300);
    move_leader(&mut cluster, 2, 1);
    write(&mut cluster, 1, 300);

    assert_eq!(catch_up(&mut cluster), 0);
}

#[test]
fn leader_that_has_handed_over_and_left_gets_entries() {
    let mut cluster = start(LogRetention::ExtraSegments);
    write(&mut cluster, 1, 300);
    move_leader(&mut cluster, 1, 2);
    cluster.isolated.insert(1);
    cluster.handle(2, Input::Unreachable(MemberId(1)));

    write(&mut cluster, 2, 3000);
    purge(&mut cluster);

    assert_eq!(catch_up(&mut cluster), 0);
}

#[test]
fn leader_that_has_handed_over_with_a_hung_disk_gets_entries() {
    let mut cluster = start(LogRetention::ExtraSegments);
    write(&mut cluster, 1, 600);
    purge(&mut cluster);
    cluster.connect_all();
    cluster.stalled.insert(1);
    cluster.put(1, "key");
    cluster.advance(3000);
    let leader = cluster.node(2).member.leader().0;
    assert_ne!(leader, 1);

    // It applies these without acknowledging any, and then stops responding.
    write(&mut cluster, leader, 10);
    cluster.isolated.insert(1);
    cluster.handle(leader, Input::Unreachable(MemberId(1)));
    write(&mut cluster, leader, 3000);
    purge(&mut cluster);

    cluster.stalled.clear();
    assert_eq!(catch_up(&mut cluster), 0);
}

#[test]
fn new_leader_retains_the_log_before_the_entry_that_it_probes_with() {
    let mut cluster = start_with_limits(LogRetention::ExtraSegments, MAX_WALS, 1000);
    write(&mut cluster, 1, 600);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 700);
    move_leader(&mut cluster, 1, 2);

    // The entries that member 3 needs are evicted while the new leader's first one is in memory.
    write(&mut cluster, 2, 900);
    purge(&mut cluster);

    assert_eq!(catch_up(&mut cluster), 0);
}

#[test]
fn raised_number_of_segments_serves_a_longer_absence() {
    let mut cluster = start_with_max_wals(LogRetention::ExistingSegments, 50);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 3050);
    purge(&mut cluster);

    assert_eq!(catch_up(&mut cluster), 0);
}

#[test]
fn segments_are_not_kept_in_the_space_that_a_defragmentation_needs() {
    let mut cluster = start(LogRetention::ExtraSegments);
    write(&mut cluster, 1, 9000);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 2050);
    purge(&mut cluster);
    let retained = cluster.wal_segments(1).len();

    // The database takes 3.7 MB, and the retained segments 0.8 MB.
    cluster.node(1).disk.inject(disk::Fault::Full(3_400_000));
    cluster.submit(1, Request::Defragment(pb::DefragmentRequest {}));
    cluster.advance(PURGE_INTERVAL_MS);

    assert!(cluster.wal_segments(1).len() < retained / 2, "{retained}");
}

#[test]
fn segments_are_kept_while_a_defragmentation_uses_its_space() {
    let mut cluster = start(LogRetention::ExtraSegments);
    write(&mut cluster, 1, 14_000);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 2000);
    purge(&mut cluster);

    // The copy fits, but its first step leaves less free than the database's 5.5 MB.
    cluster.node(1).disk.inject(disk::Fault::Full(8_000_000));
    cluster.submit(1, Request::Defragment(pb::DefragmentRequest {}));
    while copied_bytes(&mut cluster) < 3_000_000 {
        assert!(cluster.run_flush_job(1));
        cluster.advance(TICK_MS);
    }
    cluster.advance(PURGE_INTERVAL_MS);
    assert!(cluster.node(1).member.is_defragmenting());
    cluster.node(1).disk.inject(disk::Fault::Heal);

    assert_eq!(catch_up(&mut cluster), 0);
}

#[test]
fn database_is_sent_when_it_is_smaller_than_the_entries() {
    let mut cluster = start(LogRetention::ExtraSegments);
    cluster.isolated.insert(3);

    // These requests are logged, but change nothing.
    send(&mut cluster, 1, 3000, |_| {
        let key = vec![7; 300].into();
        Request::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
    });
    purge(&mut cluster);
    assert!(cluster.wal_segments(1).len() < 10);

    assert_eq!(catch_up(&mut cluster), 1);
}

#[test]
fn explicit_number_of_entries_is_honored() {
    let mut cluster = start(LogRetention::Entries);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 4 * CATCHUP_ENTRIES);
    cluster.advance(1000);

    assert_eq!(catch_up(&mut cluster), 1);
}

#[test]
fn go_follower_gets_an_entry_after_a_snapshot_in_an_idle_cluster() {
    let mut cluster = start(LogRetention::Entries);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 4 * CATCHUP_ENTRIES);
    cluster.advance(1000);
    let last = cluster.node(1).member.raft().last_index();

    cluster.filter = Box::new(|message| {
        if message.kind == api::raft::MessageType::MsgHeartbeatResp && message.from.0 == 3 {
            message.index = api::LogIndex(0);
        }
        true
    });

    assert_eq!(catch_up(&mut cluster), 1);
    assert_eq!(cluster.node(3).member.applied().index(), last + 1);
}

#[test]
fn explicit_number_of_segments_is_honored() {
    let mut cluster = start(LogRetention::ExistingSegments);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 3050);
    purge(&mut cluster);
    assert!(cluster.wal_segments(1).len() <= MAX_WALS + 1);

    assert_eq!(catch_up(&mut cluster), 1);
}

#[test]
fn leader_with_little_disk_space_retains_what_follows_a_snapshot() {
    let mut cluster = start(LogRetention::ExistingSegments);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 3050);
    purge(&mut cluster);
    cluster.node(1).disk.inject(disk::Fault::Full(1 << 20));
    purge(&mut cluster);

    cluster.isolated.clear();
    while cluster.inflight_snapshots.is_empty() {
        cluster.advance(TICK_MS);
        cluster.run_flush_job(1);
    }
    for _ in 0..3 * CATCHUP_ENTRIES {
        cluster.put(1, "k");
    }
    cluster.advance(1000);

    let (message, _) = &cluster.inflight_snapshots[0];
    let index = message.snapshot.as_ref().unwrap().metadata.index;
    assert!(cluster.node(1).member.raft().storage().first_resident_index() <= index + 1);
}

#[test]
fn segments_are_not_kept_on_a_disk_that_is_nearly_full() {
    let mut cluster = start(LogRetention::ExtraSegments);
    cluster.isolated.insert(3);
    write(&mut cluster, 1, 3050);
    purge(&mut cluster);

    cluster.node(1).disk.inject(disk::Fault::Full(600_000));
    assert!(matches!(cluster.call(1, put("key")), Ok(Response::Put(_))));
    write(&mut cluster, 1, 100);
    purge(&mut cluster);

    assert!(cluster.wal_segments(1).len() <= MAX_WALS + 1);
}

/// Returns a cluster whose member 3 has missed many small overwrites. Few are in memory.
fn with_missed_overwrites(catchup_entries: u64) -> Cluster {
    let log_retention = LogRetention::ExtraSegments;
    let tuning = Tuning { max_log_bytes: 8 << 10, log_retention, ..Tuning::default() };
    let mut cluster = Cluster::with_tuning(tuning, catchup_entries, &[]);
    cluster.max_wals = 0;
    for id in 1..=3 {
        cluster.add(id, &[1, 2, 3]);
    }
    let leader = cluster.leader();
    move_leader(&mut cluster, leader, 1);

    cluster.isolated.insert(3);
    send(&mut cluster, 1, 10_000, |_| {
        Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() })
    });
    cluster
}

#[test]
fn many_small_entries_yield_to_one_snapshot_on_a_fast_link() {
    assert_eq!(catch_up(&mut with_missed_overwrites(CATCHUP_ENTRIES)), 1);
}

#[test]
fn many_small_entries_are_sent_within_the_catch_up_entries() {
    assert_eq!(catch_up(&mut with_missed_overwrites(20_000)), 0);
}

#[test]
fn many_small_entries_are_sent_if_the_first_ones_take_long() {
    let mut cluster = with_missed_overwrites(CATCHUP_ENTRIES);
    cluster.isolated.clear();

    // Each acknowledgment takes a tick.
    cluster.stalled.insert(3);
    for _ in 0..10 {
        cluster.advance(TICK_MS);
        cluster.stalled.clear();
        let acknowledgments = cluster.step(3);
        cluster.stalled.insert(3);
        cluster.delayed.extend(acknowledgments.into_iter().map(|message| (0, message)));
    }

    cluster.stalled.clear();
    assert_eq!(catch_up(&mut cluster), 0);
}
