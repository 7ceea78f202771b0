//! Members that start with an empty log, for the first time or after losing their data.

use super::harness::*;
use api::pb::etcdserverpb as pb;
use api::raft::MessageType;
use api::{MemberId, Revision};
use member::{Request, Rights, Wait};

const ALL: [u64; 3] = [1, 2, 3];

fn rights(cluster: &mut Cluster, id: u64) -> Rights {
    cluster.node(id).member.provenance().rights
}

fn revision(cluster: &mut Cluster, id: u64) -> i64 {
    cluster.node(id).member.applied().revision().0
}

/// Returns whether the member list of `viewer` shows that member `id` has run.
fn is_listed(cluster: &mut Cluster, viewer: u64, id: u64) -> bool {
    let members = cluster.node(viewer).member.applied().members();
    members.iter().any(|member| member.id == id && member::join::has_started(member))
}

/// Returns the leader, followed by the other two members.
fn leader_first(cluster: &mut Cluster) -> [u64; 3] {
    let leader = cluster.leader();
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

/// Adds a voter to the member list of a cluster whose `leader` reaches all members.
fn add_voter(cluster: &mut Cluster, leader: u64) -> u64 {
    cluster.connect_all();
    cluster.advance(6000);

    let request = pb::MemberAddRequest { peer_ur_ls: url(9), is_learner: false };
    match cluster.call(leader, Request::MemberAdd(request)) {
        Ok(member::Response::MemberAdd(response)) => response.member.unwrap().id,
        other => panic!("{other:?}"),
    }
}

#[test]
fn wiped_member_does_not_elect_one_that_lacks_its_writes() {
    for initial_members in [&ALL[..], &[]] {
        let mut cluster = Cluster::new(&ALL);
        let [intact, lagging, wiped] = leader_first(&mut cluster);
        cluster.isolated = [lagging].into();
        let acknowledged = cluster.put(intact, "key");

        cluster.isolated = [intact].into();
        cluster.add(wiped, initial_members);
        for _ in 0..2 {
            cluster.advance(10_000);
            assert_eq!(cluster.node(lagging).member.leader(), MemberId::NONE);
            assert_eq!(cluster.node(wiped).member.wait(), Some(Wait::Forgotten));
            cluster.restart(wiped);
        }

        cluster.isolated.clear();
        assert_eq!(cluster.leader(), intact);
        cluster.advance(5000);
        assert_eq!(ALL.map(|id| revision(&mut cluster, id)), [acknowledged; 3]);
        assert_eq!(rights(&mut cluster, wiped), Rights::Full);
    }
}

#[test]
fn wiped_member_does_not_give_a_deposed_leader_a_quorum() {
    // The first leader never hears from the member that is wiped later.
    let mut cluster = Cluster::new(&ALL);
    let [first, second, wiped] = leader_first(&mut cluster);
    cluster.isolated = [wiped].into();
    cluster.restart(first);
    cluster.restart(second);
    let paused = cluster.leader();
    let other = first + second - paused;
    let paused_node = cluster.nodes.remove(&paused).unwrap();

    cluster.isolated.clear();
    let successor = cluster.leader();
    cluster.put(successor, "key");

    cluster.nodes.remove(&other);
    cluster.add(wiped, &ALL);
    cluster.nodes.insert(paused, paused_node);
    let read = cluster.submit(paused, range("key", false));
    cluster.advance(10_000);

    assert!(!cluster.reads.contains_key(&read));
    assert_eq!(cluster.node(paused).member.leader(), MemberId::NONE);
}

#[test]
fn wiped_member_elects_the_only_other_voter() {
    let mut cluster = Cluster::new(&[1, 2]);
    let intact = cluster.leader();
    let wiped = 3 - intact;
    let acknowledged = cluster.put(intact, "key");

    cluster.isolated = [wiped].into();
    cluster.restart(intact);
    cluster.add(wiped, &[1, 2]);
    cluster.isolated.clear();

    assert_eq!(cluster.leader(), intact);
    assert_eq!(revision(&mut cluster, wiped), acknowledged);
}

#[test]
fn wiped_member_does_not_elect_the_other_voter_while_a_third_may_have_been_added() {
    let mut cluster = Cluster::new(&[1, 2]);
    let wiped = cluster.leader();
    let intact = 3 - wiped;

    // The follower acknowledges the change, but never learns that it is committed.
    cluster.advance(200);
    let commit = cluster.node(wiped).member.applied().index();
    cluster.filter = Box::new(move |message| message.commit <= commit);
    add_voter(&mut cluster, wiped);

    cluster.filter = Box::new(|_| true);
    cluster.add(wiped, &[1, 2]);
    cluster.advance(10_000);

    assert_eq!(cluster.node(intact).member.leader(), MemberId::NONE);
    assert_eq!(cluster.node(wiped).member.wait(), Some(Wait::Forgotten));
}

#[test]
fn member_that_has_never_run_votes() {
    let mut cluster = Cluster::new(&ALL);
    cluster.isolated = [3].into();
    let first = cluster.leader();
    let acknowledged = cluster.put(first, "key");

    cluster.isolated = [first].into();
    assert_eq!(cluster.leader(), 3 - first);
    assert_eq!(revision(&mut cluster, 3), acknowledged);
}

#[test]
fn member_is_listed_only_once_it_has_data_so_an_early_crash_blocks_no_election() {
    let mut cluster = Cluster::new(&ALL);
    cluster.isolated = [3].into();
    let first = cluster.leader();
    cluster.put(first, "key");

    // It hears from the leader, but gets no entries.
    cluster.isolated.clear();
    cluster.filter = Box::new(|message| message.to.0 != 3 || message.kind != MessageType::MsgApp);
    cluster.advance(3000);
    assert_eq!(cluster.node(3).member.leader(), MemberId(first));
    assert!(!is_listed(&mut cluster, first, 3));

    cluster.isolated = [first].into();
    cluster.filter = Box::new(|_| true);
    cluster.restart(3);
    let second = cluster.leader();
    assert!(is_listed(&mut cluster, second, 3));
}

#[test]
fn member_is_listed_only_once_its_data_is_durable() {
    let mut cluster = Cluster::new(&ALL);
    cluster.isolated = [3].into();
    let leader = cluster.leader();
    cluster.put(leader, "key");

    cluster.isolated.clear();
    cluster.stalled = [3].into();
    cluster.advance(3000);
    assert!(!is_listed(&mut cluster, leader, 3));

    cluster.stalled.clear();
    cluster.advance(1000);
    assert!(is_listed(&mut cluster, leader, 3));

    cluster.restart(3);
    assert_eq!(rights(&mut cluster, 3), Rights::Full);
    assert_eq!(cluster.node(3).member.applied().revision(), Revision(2));
}
