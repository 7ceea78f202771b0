//! Tests which member audits a write whose proposer does not learn its outcome in time.

use super::harness::*;
use api::MemberId;
use member::status::PeerStatus;
use member::{Input, Output, Tuning};

/// A cluster in which a follower's write has created revision 2, unknown to that follower.
struct LostResponse {
    cluster: Cluster,
    leader: u64,
    /// The follower that has proposed the write. It is isolated.
    proposer: u64,
    bystander: u64,
}

impl LostResponse {
    fn new() -> LostResponse {
        let tuning = Tuning { is_audited: true, ..Tuning::default() };
        let mut cluster = Cluster::with_tuning(tuning, 5, &[1, 2, 3]);
        let leader = cluster.leader();
        let proposer = leader % 3 + 1;

        cluster.enqueue(proposer, put("k"));
        let messages = cluster.step(proposer);
        cluster.isolated.insert(proposer);
        for message in messages {
            cluster.deliver(message);
        }
        cluster.stabilize();

        LostResponse { cluster, leader, proposer, bystander: proposer % 3 + 1 }
    }

    fn has_audited(&mut self, id: u64) -> bool {
        self.cluster.node(id).audit_records.iter().any(|record| record.revision == Some(2))
    }

    fn reconnect(&mut self) {
        self.cluster.isolated.clear();
        for _ in 0..5 {
            self.cluster.advance(200);
            self.cluster.run_jobs();
        }
    }

    fn send_status_to_bystander(&mut self) {
        let status = self.cluster.node(self.proposer).member.peer_status();
        let statuses = [(MemberId(self.proposer), PeerStatus::Running(Box::new(status)))];
        self.cluster.handle(self.bystander, Input::Statuses(statuses.into()));
        self.cluster.stabilize();
    }
}

#[test]
fn proposer_audits_a_write_that_it_applies_after_the_timeout() {
    let mut test = LostResponse::new();
    test.cluster.advance(8000);
    test.reconnect();
    assert!(test.has_audited(test.proposer));

    test.send_status_to_bystander();
    test.cluster.advance(30_000);
    assert!(!test.has_audited(test.bystander));
}

#[test]
fn peers_audit_the_write_of_a_member_that_stays_away() {
    let mut test = LostResponse::new();
    test.cluster.advance(21_000);
    assert!(test.has_audited(test.leader) && test.has_audited(test.bystander));
}

#[test]
fn peers_audit_a_write_that_its_proposer_skips() {
    let mut test = LostResponse::new();
    for _ in 0..200 {
        test.cluster.put(test.leader, "later");
    }
    test.cluster.advance(200);

    test.reconnect();
    assert!(test.has_audited(test.leader) && !test.has_audited(test.proposer));

    test.send_status_to_bystander();
    assert!(test.has_audited(test.bystander));
}

#[test]
fn stopping_member_audits_the_writes_of_an_unreachable_peer() {
    let mut test = LostResponse::new();
    let node = test.cluster.nodes.remove(&test.bystander).unwrap();

    let mut outputs = Vec::new();
    node.member.stop(node.workers.wal, &mut outputs).unwrap();

    let audits_write =
        |output| matches!(output, Output::Audit(records) if records[0].revision == Some(2));
    assert!(outputs.into_iter().any(audits_write));
}
