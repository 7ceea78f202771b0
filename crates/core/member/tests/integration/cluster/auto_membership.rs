//! The leader's automatic promotions and removals.

use super::harness::*;
use api::pb::etcdserverpb as pb;
use member::{Action, Autopilot, Request, Response, Tuning};

fn with_autopilot(autopilot: Autopilot, ids: &[u64]) -> Cluster {
    Cluster::with_tuning(Tuning { autopilot: Some(autopilot), ..Tuning::default() }, 1000, ids)
}

fn voters(cluster: &mut Cluster, id: u64) -> usize {
    cluster.node(id).member.applied().conf_state().voters.len()
}

#[test]
fn learner_that_responds_but_lags_is_not_promoted() {
    let mut cluster = with_autopilot(Autopilot::default(), &[1]);
    cluster.advance(1000);

    let request = pb::MemberAddRequest { peer_ur_ls: url(2), is_learner: true };
    let Ok(Response::MemberAdd(added)) = cluster.call(1, Request::MemberAdd(request)) else {
        panic!("failed to add the learner");
    };
    let learner = added.member.unwrap().id;
    cluster.add(learner, &[]);
    cluster.advance(5000);

    cluster.stalled.insert(learner);
    cluster.put(1, "k");
    cluster.advance(20_000);

    cluster.stalled.clear();
    cluster.advance(8000);
    assert_eq!(voters(&mut cluster, 1), 1);

    cluster.advance(4000);
    assert_eq!(voters(&mut cluster, 1), 2);
    assert_eq!(cluster.node(1).member.stats().counters.actions.get(Action::Promote), 1);
}

#[test]
fn dead_voters_are_removed_only_on_request_and_down_to_the_minimum() {
    for (remove_dead_after_ms, min_voters, expected) in
        [(None, 3, 5), (Some(10_000), 4, 4), (Some(10_000), 3, 3)]
    {
        let autopilot = Autopilot { remove_dead_after_ms, min_voters, ..Autopilot::default() };
        let mut cluster = with_autopilot(autopilot, &[1, 2, 3, 4, 5]);
        let leader = cluster.leader();
        cluster.advance(3000);

        cluster.isolated.extend((1..=5).filter(|id| *id != leader).take(2));
        cluster.advance(9000);
        assert_eq!(voters(&mut cluster, leader), 5);

        cluster.advance(20_000);
        assert_eq!(voters(&mut cluster, leader), expected);
    }
}
