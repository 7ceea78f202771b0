//! Cluster tests of the member core without the runtime, using simulated disks and explicit message
//! delivery.

mod absences;
mod audit;
mod auto_membership;
mod disks;
mod empty_members;
mod failover;
mod formats;
mod harness;
mod health;
mod leases;
mod replicas;
mod revocation;
mod rewinds;
mod saves;
mod slow_disks;
mod snapshots;

use api::pb::etcdserverpb as pb;
use api::raft::{Entry, Message, MessageType};
use api::{MemberId, Revision};
use disk::{SimDisk, SimOptions};
use harness::*;
use member::Tuning;
use member::{Input, Request, Response};
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};

/// A member without client URLs counts as never started. If it then loses its data, it returns
/// under its old ID instead of being replaced.
#[test]
fn members_publish_their_urls_as_soon_as_a_leader_is_elected() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let early_writes = [1, 2, 3].map(|id| cluster.submit(id, put("key")));

    let leader = cluster.leader();
    assert!(early_writes.iter().all(|id| cluster.responses[id].is_ok()));

    let members = cluster.node(leader).member.applied().members();
    assert!(members.iter().all(|member| !member.client_ur_ls.is_empty()), "{members:?}");
}

#[test]
fn initial_members_elect_leader_and_converge() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();

    for (n, id) in [leader, others[0], others[1]].into_iter().cycle().take(30).enumerate() {
        cluster.put(id, &format!("k{n}"));
    }
    cluster.advance(200);

    assert_eq!(cluster.hashes().len(), 1);
    for node in cluster.nodes.values() {
        assert_eq!(node.member.applied().revision(), Revision(31));
        let members = node.member.applied().members();
        assert_eq!(
            members.iter().map(|m| (m.id, m.name.as_str())).collect::<Vec<_>>(),
            [(1, "m1"), (2, "m2"), (3, "m3")]
        );
        assert!(
            members.iter().all(|m| m.client_ur_ls.len() == 1),
            "all members should have published their client URLs: {members:?}"
        );
    }
}

#[test]
fn follower_reads_see_acknowledged_writes() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = if leader == 1 { 2 } else { 1 };

    let revision = cluster.put(leader, "k");
    let request_id = cluster.submit(follower, range("k", false));
    assert!(
        cluster.reads.remove(&request_id).is_some_and(|seen| seen >= revision),
        "{:?}",
        cluster.responses
    );

    // A partitioned follower serves only serializable reads.
    cluster.isolated.insert(follower);
    let newer = cluster.put(leader, "k");
    let request_id = cluster.submit(follower, range("k", true));
    assert!(cluster.reads.remove(&request_id).is_some_and(|seen| seen < newer));

    let request_id = cluster.submit(follower, range("k", false));
    assert!(!cluster.reads.contains_key(&request_id));

    cluster.advance(400);
    cluster.isolated.clear();
    // The ReadIndex request was lost; wait for its retry.
    cluster.advance(700);
    assert!(
        cluster.reads.remove(&request_id).is_some_and(|seen| seen >= newer),
        "{:?}",
        cluster.responses.get(&request_id)
    );
}

/// On a slow link, each ReadIndex response arrives after the request has been retried. The late
/// response must still count, or no read would ever complete.
#[test]
fn reads_complete_when_read_index_is_slower_than_retry() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = if leader == 1 { 2 } else { 1 };
    let revision = cluster.put(leader, "k");

    cluster.read_index_delay_ms = 1500;
    let first = cluster.submit(follower, range("k", false));
    cluster.advance(1000);

    // The second read must wait for a ReadIndex request that was sent after it arrived.
    let newer = cluster.put(leader, "k");
    let second = cluster.submit(follower, range("k", false));
    cluster.advance(600);

    assert!(
        cluster.reads.remove(&first).is_some_and(|seen| seen >= revision),
        "{:?}",
        cluster.responses
    );
    assert!(!cluster.reads.contains_key(&second));

    cluster.advance(1000);
    assert!(
        cluster.reads.remove(&second).is_some_and(|seen| seen >= newer),
        "{:?}",
        cluster.responses
    );
}

#[test]
fn new_leader_has_all_acknowledged_writes() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let mut revision = 0;
    for n in 0..5 {
        let leader = cluster.leader();
        revision = cluster.put(leader, &format!("k{n}"));

        cluster.isolated = BTreeSet::from([leader]);
        let next = cluster.leader();
        assert_ne!(leader, next);
        assert!(cluster.node(next).member.applied().revision() >= Revision(revision));

        cluster.restart(leader);
        cluster.isolated.clear();
        cluster.advance(500);
    }

    cluster.advance(500);
    assert_eq!(cluster.hashes().len(), 1);
    assert!(
        cluster.nodes.values().all(|node| node.member.applied().revision() == Revision(revision))
    );
}

#[test]
fn leader_does_not_acknowledge_writes_without_quorum() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();

    cluster.isolated = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    let request_id = cluster.submit(leader, put("k"));
    assert!(
        !cluster.responses.contains_key(&request_id),
        "the write must not complete without a quorum"
    );

    cluster.isolated.clear();
    cluster.advance(300);
    assert!(cluster.responses[&request_id].is_ok());
}

#[test]
fn requests_wait_for_a_leader_unless_they_are_canceled() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();

    cluster.isolated = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    let early = cluster.submit(leader, put("early"));
    cluster.advance(4 * TICK_MS * ELECTION_TICKS);
    assert!(cluster.node(leader).member.is_leaderless());

    let [write, read] =
        [put("k"), range("k", false)].map(|request| cluster.submit(leader, request));
    let update = Request::MemberUpdate(pb::MemberUpdateRequest { id: leader, peer_ur_ls: url(9) });
    let canceled =
        [put("canceled"), range("k", false), update].map(|request| cluster.submit(leader, request));

    cluster.cancel(&canceled);
    cluster.advance(TICK_MS);
    assert!(canceled.iter().all(|request_id| cluster.responses[request_id].is_err()));
    assert!(
        !cluster.responses.contains_key(&early),
        "the earlier write should stay pending because it may still commit"
    );

    cluster.isolated.clear();
    cluster.leader();
    cluster.advance(8000);
    assert!(
        cluster.responses[&write].is_ok() && cluster.reads.contains_key(&read),
        "{:?}",
        cluster.responses
    );

    let delete = Request::DeleteRange(pb::DeleteRangeRequest {
        key: "canceled".into(),
        ..Default::default()
    });
    assert!(matches!(cluster.call(leader, delete), Ok(Response::DeleteRange(r)) if r.deleted == 0));
    assert!(cluster.node(leader).member.applied().members().iter().all(|m| m.peer_ur_ls != url(9)));

    // The write submitted before the leader stepped down either committed, or was overwritten by a
    // new leader and timed out.
    assert!(
        matches!(cluster.responses[&early], Ok(_) | Err(api::Error::TimeoutDueToConnectionLost)),
        "{:?}",
        cluster.responses[&early]
    );
}

#[test]
fn members_are_added_promoted_and_removed() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.advance(6000);
    cluster.connect_all();

    let add = |is_learner: bool, n: u64| {
        Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(n), is_learner })
    };
    let follower = if leader == 1 { 2 } else { 1 };

    let learner = match cluster.call(follower, add(true, 4)) {
        Ok(Response::MemberAdd(r)) => {
            assert_eq!(r.members.len(), 4);
            r.member.unwrap()
        }
        other => panic!("{other:?}"),
    };
    assert!(learner.is_learner && learner.name.is_empty());

    // Advance the clock, because member IDs are derived from the peer URLs and the time in seconds.
    cluster.advance(1000);
    assert_eq!(cluster.call(leader, add(true, 5)).unwrap_err(), api::Error::TooManyLearners);
    assert_eq!(cluster.call(leader, add(false, 4)).unwrap_err(), api::Error::PeerURLExist);

    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id: learner.id });
    assert_eq!(cluster.call(leader, promote.clone()).unwrap_err(), api::Error::LearnerNotReady);

    let disk = SimDisk::new(SimOptions { seed: 4, capacity: DISK_BYTES });
    let (member, wal) =
        boot(&disk, learner.id, &[], cluster.now_ms, cluster.catchup_entries).unwrap();
    cluster.nodes.insert(learner.id, Node::new(disk, member, wal));
    cluster.advance(1000);
    assert_eq!(cluster.hashes().len(), 1);

    match cluster.call(leader, promote) {
        Ok(Response::MemberPromote(r)) => assert!(r.members.iter().all(|m| !m.is_learner)),
        other => panic!("{other:?}"),
    }

    cluster.advance(500);
    cluster.connect_all();
    let remove = Request::MemberRemove(pb::MemberRemoveRequest { id: follower });
    assert!(
        matches!(cluster.call(leader, remove.clone()), Ok(Response::MemberRemove(r)) if r.members.len() == 3)
    );
    cluster.advance(500);
    assert_eq!(cluster.call(leader, remove).unwrap_err(), api::Error::MemberNotFound);
    assert!(cluster.node(follower).removed, "the follower should learn of its removal");
    cluster.put(leader, "after");
    assert!(cluster.sent_types.contains(&(MessageType::MsgApp as i32)));
}

/// The leader could not authorize the request, because only a token is forwarded.
#[test]
fn follower_refuses_a_promotion_by_the_user_of_a_certificate() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = if leader == 1 { 2 } else { 1 };
    let root = revocation::client("root", None, None);
    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id: 99 });

    // Without auth, the leader needs no user.
    let request_id = cluster.submit_as(follower, &root, promote.clone());
    cluster.serve_forward(follower).unwrap_err();
    assert_eq!(cluster.responses[&request_id], Err(api::Error::MemberNotFound));

    revocation::set_up(&mut cluster, leader);
    cluster.advance(TICK_MS);
    for (id, error) in [(follower, api::Error::NotLeader), (leader, api::Error::MemberNotFound)] {
        let request_id = cluster.submit_as(id, &root, promote.clone());
        assert_eq!(cluster.responses.remove(&request_id), Some(Err(error)));
    }
    assert!(cluster.node(follower).forwards.is_empty());
}

#[test]
fn membership_changes_that_risk_quorum_are_rejected() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.advance(6000);

    // No peer connections have been reported, so the leader considers the cluster unhealthy.
    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(4), is_learner: false });
    assert_eq!(cluster.call(leader, add).unwrap_err(), api::Error::Unhealthy);
    let remove_self = Request::MemberRemove(pb::MemberRemoveRequest { id: leader });
    assert_eq!(cluster.call(leader, remove_self).unwrap_err(), api::Error::Unhealthy);
    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id: 99 });
    assert_eq!(cluster.call(leader, promote).unwrap_err(), api::Error::MemberNotFound);
}

#[test]
fn move_leader_transfers_to_requested_voter() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let next = if leader == 3 { 1 } else { 3 };

    let to = |target_id: u64| Request::MoveLeader(pb::MoveLeaderRequest { target_id });
    assert_eq!(cluster.call(next, to(next)).unwrap_err(), api::Error::NotLeader);
    assert_eq!(cluster.call(leader, to(99)).unwrap_err(), api::Error::BadLeaderTransferee);
    assert!(matches!(cluster.call(leader, to(next)), Ok(Response::MoveLeader(_))));
    assert!(cluster.nodes.values().all(|node| node.member.leader() == MemberId(next)));
    cluster.put(leader, "k");
}

#[test]
fn proposals_during_transfer_reach_new_leader() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let [next, third] = match leader {
        1 => [2, 3],
        2 => [3, 1],
        _ => [1, 2],
    };

    let to_next = Request::MoveLeader(pb::MoveLeaderRequest { target_id: next });
    // Submit everything before any message is delivered, so that two proposals are sent to the
    // outgoing leader.
    let mut requests = vec![cluster.enqueue(leader, to_next)];
    for id in [leader, next, third] {
        requests.push(cluster.enqueue(id, put(&format!("through{id}"))));
    }
    cluster.stabilize();
    cluster.advance(300);

    assert!(
        requests.iter().all(|request_id| matches!(cluster.responses.get(request_id), Some(Ok(_)))),
        "{:?}",
        cluster.responses
    );
    assert!(cluster.nodes.values().all(|node| node.member.leader() == MemberId(next)));
}

#[test]
fn proposals_during_failed_transfer_commit_on_old_leader() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let [next, third] = if leader == 1 { [2, 3] } else { [1, if leader == 2 { 3 } else { 2 }] };

    // Keep the transfer target unreachable until the transfer times out.
    cluster.isolated.insert(next);
    let waiting =
        cluster.submit(leader, Request::MoveLeader(pb::MoveLeaderRequest { target_id: next }));
    let puts = [cluster.submit(leader, put("own")), cluster.submit(third, put("third's"))];
    assert!(
        puts.iter().all(|request_id| !cluster.responses.contains_key(request_id)),
        "{:?}",
        cluster.responses
    );

    cluster.advance(2 * TICK_MS * ELECTION_TICKS);
    assert!(
        puts.iter().all(|request_id| matches!(cluster.responses.get(request_id), Some(Ok(_)))),
        "{:?}",
        cluster.responses
    );
    assert_eq!(cluster.node(leader).member.leader(), MemberId(leader));
    assert!(!matches!(cluster.responses.get(&waiting), Some(Ok(_))));
}

#[test]
fn downgrade_check_runs_at_configured_interval() {
    let fetches_in_20_seconds = |downgrade_check_ms| {
        let mut cluster =
            Cluster::with_tuning(Tuning { downgrade_check_ms, ..Tuning::default() }, 1000, &[1, 2]);
        let leader = cluster.leader();
        let versions = BTreeMap::from([(MemberId(3 - leader), Some("3.7.5".to_owned()))]);
        cluster.handle(leader, Input::Versions(versions));
        cluster.stabilize();

        let enable = pb::DowngradeRequest {
            action: pb::downgrade_request::DowngradeAction::Enable as i32,
            version: "3.6".into(),
        };
        assert!(matches!(
            cluster.call(leader, Request::Downgrade(enable)),
            Ok(Response::Downgrade(_))
        ));

        cluster.version_fetches = 0;
        cluster.advance(20_000);
        cluster.version_fetches
    };

    // An interval of 0 disables the downgrade check. The remaining fetches come from the cluster
    // version monitor, which runs every four seconds.
    let baseline = fetches_in_20_seconds(0);
    assert_eq!(baseline, 5);
    assert_eq!(fetches_in_20_seconds(5000) - baseline, 4);
    assert_eq!(fetches_in_20_seconds(500) - baseline, 40);
}

#[test]
fn storage_downgrade_waits_until_snapshot_covers_newer_entries() {
    for (entry_version, before_snapshot) in
        [("3.6.0", "3.6.0"), ("3.7.0", "3.7.0"), ("soon", "3.7.0")]
    {
        let mut cluster = Cluster::with_catchup_entries(1000, &[1, 2]);
        let leader = cluster.leader();

        let stored = |cluster: &mut Cluster| {
            let versions = BTreeMap::from([(MemberId(3 - leader), Some("3.7.5".to_owned()))]);
            cluster.handle(leader, Input::Versions(versions));
            cluster.stabilize();
            cluster.node(leader).member.applied().storage_version().map(str::to_owned)
        };
        assert_eq!(stored(&mut cluster).as_deref(), Some("3.7.0"));

        let request = pb::InternalRaftRequest {
            header: Some(pb::RequestHeader { id: 77, ..Default::default() }),
            downgrade_version_test: Some(pb::DowngradeVersionTestRequest {
                ver: entry_version.into(),
            }),
            ..Default::default()
        };
        let entries = vec![Entry { data: request.encode_to_vec().into(), ..Default::default() }];
        cluster.send(Message {
            kind: MessageType::MsgProp,
            from: MemberId(3 - leader),
            to: MemberId(leader),
            entries,
            ..Default::default()
        });

        let action = pb::downgrade_request::DowngradeAction::Enable as i32;
        cluster
            .call(
                leader,
                Request::Downgrade(pb::DowngradeRequest { action, version: "3.6".into() }),
            )
            .unwrap();
        assert_eq!(stored(&mut cluster).as_deref(), Some(before_snapshot), "{entry_version}");

        cluster.run_jobs();
        cluster.advance(5000);
        assert_eq!(stored(&mut cluster).as_deref(), Some("3.6.0"), "{entry_version}");
    }
}

/// As in Go etcd, downgrade validation needs a linearizable read, because a lagging member may not
/// know of a downgrade in progress. Found by downgrade simulation seed 7.
#[test]
fn lagging_member_does_not_validate_downgrade_from_stale_state() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = if leader == 1 { 2 } else { 1 };

    let versions = [1, 2, 3]
        .into_iter()
        .filter(|id| *id != leader)
        .map(|id| (MemberId(id), Some("3.7.5".to_owned())));
    cluster.handle(leader, Input::Versions(versions.collect()));
    cluster.advance(200);

    let downgrade = |action: pb::downgrade_request::DowngradeAction| {
        Request::Downgrade(pb::DowngradeRequest { action: action as i32, version: "3.6".into() })
    };
    let validate = || downgrade(pb::downgrade_request::DowngradeAction::Validate);
    assert!(cluster.call(follower, validate()).is_ok());

    cluster.isolated.insert(follower);
    assert!(
        cluster.call(leader, downgrade(pb::downgrade_request::DowngradeAction::Enable)).is_ok()
    );
    let request_id = cluster.submit(follower, validate());
    assert!(
        !cluster.responses.contains_key(&request_id),
        "unexpected response from a partitioned follower: {:?}",
        cluster.responses[&request_id]
    );

    cluster.isolated.clear();
    cluster.advance(1000);
    assert_eq!(cluster.responses.remove(&request_id), Some(Err(api::Error::DowngradeInProcess)));

    let again = downgrade(pb::downgrade_request::DowngradeAction::Enable);
    assert_eq!(cluster.call(follower, again), Err(api::Error::DowngradeInProcess));
}

/// An operator may remove a failed leader while the remaining members are still electing a new one.
#[test]
fn failed_leader_can_be_removed_during_election() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.connect_all();
    cluster.advance(6000);

    // Give one follower an uncommitted entry.
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    cluster.stalled = BTreeSet::from([others[0]]);
    cluster.isolated = BTreeSet::from([others[1]]);
    cluster.submit(leader, put("tail"));

    cluster.stalled = BTreeSet::new();
    cluster.isolated = BTreeSet::from([leader]);

    // Tick the followers until the election starts, without delivering messages.
    let mut undelivered = Vec::new();
    for _ in 0..4 * ELECTION_TICKS {
        cluster.now_ms += TICK_MS;
        for id in &others {
            undelivered.extend(cluster.step(*id));
        }
        if cluster.node(others[0]).member.leader() == MemberId::NONE {
            break;
        }
    }
    assert!(
        cluster.node(others[0]).member.leader() == MemberId::NONE
            && !cluster.node(others[0]).member.is_leaderless()
    );

    let request_id =
        cluster.enqueue(others[0], Request::MemberRemove(pb::MemberRemoveRequest { id: leader }));
    for message in undelivered {
        cluster.send(message);
    }
    cluster.stabilize();
    cluster.advance(500);

    let response = cluster.responses.remove(&request_id);
    assert!(
        matches!(&response, Some(Ok(Response::MemberRemove(r))) if r.members.len() == 2),
        "{response:?}"
    );

    // Without a quorum, a membership change waits for a leader until it times out. Only one can
    // wait at a time, so try twice to check that the expired change does not block the next.
    let last = cluster.leader();
    cluster.isolated.extend([1, 2, 3].into_iter().filter(|id| *id != last));
    for _ in 0..4 * ELECTION_TICKS {
        if cluster.node(last).member.leader() != MemberId::NONE {
            cluster.advance(TICK_MS);
        }
    }

    for _ in 0..2 {
        let request_id = cluster.submit(
            last,
            Request::MemberUpdate(pb::MemberUpdateRequest { id: last, peer_ur_ls: url(9) }),
        );
        let write = cluster.submit(last, put("k"));
        cluster.advance(61_000);
        assert_eq!(cluster.responses.remove(&request_id), Some(Err(api::Error::NOT_PROPOSED)));
        assert_eq!(cluster.responses.remove(&write), Some(Err(api::Error::NOT_PROPOSED)));
    }
}

/// Followers with stalled disks still acknowledge heartbeats, so the leader stays for a request
/// timeout while clients retry. Its uncommitted entries must remain bounded.
#[test]
fn uncommitted_bytes_limit_applies_to_forwarded_proposals() {
    let mut cluster = Cluster::new(&[]);
    for id in 1..=3 {
        cluster.max_unwritten_bytes = if id == 1 { 100_000 } else { usize::MAX };
        cluster.add(id, &[1, 2, 3]);
    }
    let first_leader = cluster.leader();
    let leader = 1;
    let transfer = Request::MoveLeader(pb::MoveLeaderRequest { target_id: leader });
    cluster.submit(first_leader, transfer);
    cluster.advance(TICK_MS);

    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.stalled.extend(&others);

    let last = |cluster: &mut Cluster| cluster.node(leader).member.raft().last_index();
    let big = || {
        Request::Put(pb::PutRequest {
            key: "k".into(),
            value: vec![7; 20_000].into(),
            ..Default::default()
        })
    };

    let before = last(&mut cluster);
    for n in 0..50 {
        cluster.submit(others[n % 2], big());
    }
    let accepted = last(&mut cluster) - before;
    assert!((19..=22).contains(&accepted), "{accepted} proposals were accepted");

    // The clients of the other proposals learn that at once.
    let is_refused = |result: &&_| **result == Err(api::Error::RequestTooManyRequests);
    assert_eq!(cluster.responses.values().filter(is_refused).count() as u64, 50 - accepted);

    cluster.stalled.clear();
    // Flush the backends, so that unflushed changes drop below `max_unwritten_bytes` and writes are
    // accepted again.
    cluster.advance(6000);
    cluster.run_jobs();
    // The next heartbeat makes the leader resend the entries that the followers had to drop.
    cluster.advance(TICK_MS);
    cluster.put(leader, "later");
    assert_eq!(cluster.hashes().len(), 1);
}

#[test]
fn nospace_that_a_client_has_raised_stays_across_restarts_until_it_is_disarmed() {
    use pb::alarm_request::AlarmAction;

    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let alarm = |action: AlarmAction| {
        let alarm = pb::AlarmType::Nospace.into();
        Request::Alarm(pb::AlarmRequest { action: action.into(), member_id: leader, alarm })
    };
    cluster.call(leader % 3 + 1, alarm(AlarmAction::Activate)).unwrap();

    for _ in 0..2 {
        cluster.advance(30_000);
        cluster.run_jobs();
        assert_eq!(cluster.call(leader, put("k")), Err(api::Error::NoSpace));
        cluster.restart(leader);
    }

    cluster.advance(5000);
    cluster.call(leader, alarm(AlarmAction::Deactivate)).unwrap();
    cluster.put(leader, "k");
}

/// The NOSPACE alarm cannot be proposed during a leadership transfer. The client must still get
/// `NoSpace`, not an error that implies its request was dropped. Found by simulation seed 6034.
#[test]
fn quota_error_is_returned_during_leadership_transfer() {
    let mut cluster = Cluster::new(&[]);
    cluster.quota_bytes = 200_000;
    for id in 1..=3 {
        cluster.add(id, &[1, 2, 3]);
    }
    let leader = cluster.leader();
    let target_id = if leader == 1 { 2 } else { 1 };

    cluster.connect_all();
    cluster.isolated.insert(target_id);
    cluster.submit(leader, Request::MoveLeader(pb::MoveLeaderRequest { target_id }));

    let big =
        pb::PutRequest { key: "k".into(), value: vec![7; 300_000].into(), ..Default::default() };
    let request_id = cluster.submit(leader, Request::Put(big));
    assert!(!cluster.responses.contains_key(&request_id), "{:?}", cluster.responses[&request_id]);

    cluster.isolated.clear();
    cluster.advance(2 * TICK_MS * ELECTION_TICKS);
    assert_eq!(cluster.responses.remove(&request_id), Some(Err(api::Error::NoSpace)));
    assert!(!cluster.node(leader).member.applied().alarms().is_empty());
}

#[test]
fn follower_that_catches_up_across_compactions_raises_no_alarm() {
    let mut cluster = Cluster::new(&[]);
    cluster.quota_bytes = 500_000;
    for id in 1..=3 {
        cluster.add(id, &[1, 2, 3]);
    }
    let leader = cluster.leader();
    let follower = leader % 3 + 1;

    cluster.isolated.insert(follower);
    for revision in 2..12 {
        let put = pb::PutRequest {
            key: "k".into(),
            value: vec![7; 100_000].into(),
            ..Default::default()
        };
        cluster.call(leader, Request::Put(put)).unwrap();
        cluster
            .call(leader, Request::Compact(pb::CompactionRequest { revision, physical: false }))
            .unwrap();
        for _ in 0..3 {
            cluster.advance(TICK_MS);
            cluster.run_jobs();
        }
    }

    cluster.isolated.clear();
    cluster.advance(3 * TICK_MS);
    assert!(cluster.node(follower).member.stats().db_in_use > cluster.quota_bytes);
    assert_eq!(cluster.node(leader).member.applied().alarms(), []);
}

#[test]
fn only_caught_up_single_member_skips_read_index() {
    let mut three = Cluster::new(&[1, 2, 3]);
    let leader = three.leader();
    three.put(leader, "a");
    assert!(!three.node(leader).member.can_skip_read_index());

    let mut one = Cluster::new(&[1]);
    one.leader();
    one.put(1, "a");
    assert!(one.node(1).member.can_skip_read_index());

    one.stalled.insert(1);
    one.submit(1, put("b"));
    assert!(
        !one.node(1).member.can_skip_read_index(),
        "an entry is still waiting for the WAL sync"
    );

    one.stalled.clear();
    one.stabilize();
    assert!(one.node(1).member.can_skip_read_index());
}

#[test]
fn removed_leader_rejects_linearizable_reads() {
    let mut cluster = Cluster::new(&[1, 2]);
    let old = cluster.leader();
    let new = 3 - old;
    cluster.advance(6000);
    cluster.connect_all();
    cluster.call(old, Request::MemberRemove(pb::MemberRemoveRequest { id: old })).unwrap();
    cluster.isolated.insert(old);
    assert_eq!(cluster.leader(), new);
    cluster.put(new, "k");

    assert!(!cluster.node(old).member.can_skip_read_index());
    let request_id = cluster.submit(old, range("k", false));
    cluster.advance(10_000);
    assert!(!cluster.reads.contains_key(&request_id) && cluster.responses[&request_id].is_err());
    assert!(cluster.node(new).member.can_skip_read_index());
}

/// Entries that no release of etcd can apply.
fn invalid_entries() -> Vec<Entry> {
    use api::raft::{ConfChange, ConfChangeKind, EntryKind};

    let normal = |data: Vec<u8>| Entry { data: data.into(), ..Entry::default() };
    let change = |kind, node_id, context: String| {
        let data = ConfChange { id: 1, kind, node_id, context: context.into() }.encode().into();
        Entry { kind: EntryKind::ConfChange, data, ..Entry::default() }
    };

    let header = Some(pb::RequestHeader { id: 1, ..Default::default() });
    vec![
        normal(b"garbage".to_vec()),
        normal(
            pb::InternalRaftRequest { put: Some(Default::default()), ..Default::default() }
                .encode_to_vec(),
        ),
        normal(pb::InternalRaftRequest { header, ..Default::default() }.encode_to_vec()),
        change(ConfChangeKind::AddNode, MemberId(9), "garbage".into()),
        change(ConfChangeKind::AddNode, MemberId(9), store::member_json(MemberId(8), &url(8), "")),
        change(
            ConfChangeKind::AddNode,
            MemberId::NONE,
            store::member_json(MemberId::NONE, &url(8), ""),
        ),
        change(ConfChangeKind::AddLearnerNode, MemberId(2), store::promotion_json(MemberId(2))),
        Entry {
            kind: EntryKind::ConfChangeV2,
            data: b"\x12\x02\x10\x09"[..].into(),
            ..Entry::default()
        },
    ]
}

#[test]
fn invalid_entries_from_peers_never_reach_the_log() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = leader % 3 + 1;
    for entry in invalid_entries() {
        cluster.put(leader, "k");
        let raft = cluster.node(leader).member.raft();
        let term = raft.basic_status().hard_state.term;
        let index = raft.last_index();

        let proposal = Message {
            kind: MessageType::MsgProp,
            entries: vec![entry.clone()],
            ..Message::default()
        };
        cluster.deliver(Message { from: MemberId(follower), to: MemberId(leader), ..proposal });

        let entries = vec![Entry { term, index: index + 1, ..entry.clone() }];
        let append = Message {
            kind: MessageType::MsgApp,
            term,
            index,
            log_term: term,
            entries,
            ..Message::default()
        };
        cluster.deliver(Message {
            from: MemberId(leader),
            to: MemberId(follower),
            commit: index + 1,
            ..append
        });

        cluster.stabilize();
        assert!(
            cluster.nodes.values().all(|node| node.member.raft().last_index() == index),
            "{entry:?}"
        );
    }
}

#[test]
fn promotion_waits_one_election_timeout_for_started_learner() {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();
    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(2), is_learner: true });
    let Ok(Response::MemberAdd(added)) = cluster.call(leader, add) else {
        panic!("the learner was not added")
    };
    let id = added.member.unwrap().id;
    cluster.add(id, &[]);

    // The learner has started, but acknowledges no further entries.
    cluster.advance(1000);
    cluster.stalled.insert(id);
    for _ in 0..5 {
        cluster.put(leader, "unacknowledged");
    }

    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id });
    let refused = cluster.submit(leader, promote.clone());
    cluster.advance(ELECTION_TICKS * TICK_MS);
    assert_eq!(
        cluster.responses.remove(&refused).unwrap().unwrap_err(),
        api::Error::LearnerNotReady
    );

    let accepted = cluster.submit(leader, promote);
    cluster.stalled.clear();
    cluster.advance(3 * TICK_MS);
    let response = cluster.responses.remove(&accepted);
    assert!(matches!(response, Some(Ok(Response::MemberPromote(_)))), "{response:?}");
}
