//! The bodies of the peer endpoints, and the encoding of oxetcd's fields in raft messages.
//! `cluster/formats.rs` checks what running members put into raft messages.

use super::{
    IDENTITY, assert_reproduces, entry, fixture, position, provenance, with_unknown_field,
};
use api::raft::{Message, MessageType};
use api::{ClusterId, Lineage, LogIndex, MemberId, Term};
use member::status::{Candidacy, DatabaseRequest, MemberStatus, PeerStatus};
use member::{Stall, repair};
use sha2::{Digest as _, Sha256};

const LINEAGE: Lineage = Lineage(0x89ab_cdef_0123_4567);
const SECRET: [u8; 16] = *b"0123456789abcdef";

fn running() -> PeerStatus {
    PeerStatus::Running(Box::new(MemberStatus {
        provenance: provenance(),
        applied: position(5, 9),
        last: position(5, 10),
        leader: MemberId(2),
        voters: [MemberId(2), IDENTITY.member_id].into(),
        digests: [(LogIndex(8), 1), (LogIndex(9), u64::MAX - 1)].into(),
        autopilot: true,
        joinable_urls: Some(["https://10.0.0.3:2380".into()].into()),
        recovered_from: Some(position(1, 3)),
        recovered_lineage: LINEAGE,
        candidacy: Candidacy { priority: -4, can_lead: true, has_led: true },
        max_learners: Some(2),
        is_replica: true,
        installed_index: LogIndex(6),
        configured_cluster: None,
        has_unapplied_change: false,
        confirmed: LogIndex(0),
    }))
}

#[test]
fn statuses_are_read_and_reproduced() {
    let joining = PeerStatus::Joining { replaces: vec!["https://10.0.0.3:2380".into()] };
    let repairing = PeerStatus::Repairing { secret_hash: Sha256::digest(SECRET).into() };

    for (name, status, field) in [
        ("peers/status-running.json", running(), "applied"),
        ("peers/status-joining.json", joining, "replaces"),
        ("peers/status-repairing.json", repairing, "secret_hash"),
    ] {
        assert_reproduces(name, &status.encode());

        let body = fixture(name);
        assert_eq!(PeerStatus::decode(&body).as_ref(), Some(&status));
        assert_eq!(PeerStatus::decode(&with_unknown_field(&body, field)), Some(status));
    }
}

#[test]
fn database_request_is_read_and_reproduced() {
    let name = "peers/database-request.json";
    let request = DatabaseRequest { requester: IDENTITY, lineage: LINEAGE, secret: SECRET };

    assert_reproduces(name, &request.encode());
    assert_eq!(DatabaseRequest::decode(&fixture(name)), Some(request));
}

#[test]
fn append_with_lineage_and_term_hash_is_read_and_reproduced() {
    let name = "peers/append.pb";
    let append = Message {
        kind: MessageType::MsgApp,
        from: IDENTITY.member_id,
        to: MemberId(2),
        term: Term(5),
        log_term: Term(5),
        index: LogIndex(9),
        entries: vec![entry(5, 10, "request")],
        lineage: LINEAGE,
        log_term_hash: 0xfedc_ba98,
        ..Message::default()
    };

    assert_reproduces(name, &append.encode());
    assert_eq!(Message::decode(fixture(name).into()).unwrap(), append);
}

#[test]
fn causes_of_stalls_keep_their_names() {
    let name = "peers/stall-causes.json";
    let causes = [Stall::Wal, Stall::Backend, Stall::Apply, Stall::Replication, Stall::Proposals];

    assert_reproduces(name, &serde_json::to_vec(&causes).unwrap());
    assert_eq!(serde_json::from_slice::<Vec<Stall>>(&fixture(name)).unwrap(), causes);
}

/// Old peers recognize a recovered member by this ID.
#[test]
fn recovered_cluster_gets_the_same_id() {
    assert_eq!(repair::successor_id(IDENTITY), ClusterId(0xcdf8_1819_7b21_a076));
}
