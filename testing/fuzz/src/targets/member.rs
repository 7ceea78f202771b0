//! Fuzzes a complete member with client requests, raft messages and data directory contents.

use super::apply::{populated_db, requests, sample_put};
use super::fixtures::{boot, disk, read, write};
use super::peers::{append, snapshot};
use super::ports::{decode, methods};
use super::{EMPTY, checked_ok};
use crate::Target;
use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, Message, MessageType};
use api::{ClusterId, LogIndex, MemberId, Revision, Term};
use bytes::Bytes;
use disk::SharedDisk;
use driver::Driver;
use grpc::decoders::Decoded;
use member::{Fatal, Request};
use prost::Message as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use store::watch::{Effect, Hub, Input, StreamId};

/// Advances the clock by `ms`, runs the member, and checks its error responses. The member acts on
/// a completed flush only in the next call, so that other inputs can arrive in between.
fn drive(node: &mut Driver, ms: u64) -> Result<(), Fatal> {
    node.now_ms += ms;
    node.try_run()?;

    for (_, result) in node.responses.drain(..) {
        drop(checked_ok(result));
    }

    while node.workers.run_flush()? {
        node.workers.deliver(&mut node.member, node.now_ms)?;
    }
    Ok(())
}

// ---- clients ----

pub const REQUESTS: Target = Target { name: "requests", corpus: call_corpus, run: calls, ..EMPTY };

/// A fuzzed RPC: an index into the method table and the encoded request.
#[derive(Clone, PartialEq, prost::Message)]
struct Call {
    #[prost(uint32, tag = "1")]
    method: u32,
    #[prost(bytes = "bytes", tag = "2")]
    request: Bytes,
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// Returns one request for every RPC method. Requests that remove, promote or transfer leadership
/// to a member use an unknown ID.
fn call_corpus() -> Vec<Vec<u8>> {
    let mut corpus = Vec::new();
    for (n, path) in (0..).zip(methods()) {
        let request = sample(path);
        corpus.push(Call { method: n, request: request.into() }.encode_to_vec());
    }
    corpus
}

fn sample(path: &str) -> Vec<u8> {
    let range =
        pb::RangeRequest { key: bytes("a"), range_end: bytes("z"), limit: 3, ..Default::default() };
    let put =
        pb::PutRequest { key: bytes("k"), value: bytes("v"), prev_kv: true, ..Default::default() };
    match path.rsplit('/').next().unwrap_or_default() {
        "Range" | "RangeStream" => range.encode_to_vec(),
        "Put" => put.encode_to_vec(),
        "DeleteRange" => {
            pb::DeleteRangeRequest { key: bytes("k"), ..Default::default() }.encode_to_vec()
        }
        "Txn" => transaction(range, put).encode_to_vec(),
        "Compact" => pb::CompactionRequest { revision: 1, physical: true }.encode_to_vec(),
        "LeaseGrant" => pb::LeaseGrantRequest { ttl: 60, id: 6 }.encode_to_vec(),
        "LeaseRevoke" => pb::LeaseRevokeRequest { id: 5 }.encode_to_vec(),
        "LeaseTimeToLive" => pb::LeaseTimeToLiveRequest { id: 5, keys: true }.encode_to_vec(),
        "MemberAdd" => {
            pb::MemberAddRequest { peer_ur_ls: vec!["http://b:1".into()], is_learner: true }
                .encode_to_vec()
        }
        "MemberRemove" | "MemberPromote" => pb::MemberRemoveRequest { id: 9 }.encode_to_vec(),
        "MemberUpdate" => {
            pb::MemberUpdateRequest { id: 1, peer_ur_ls: vec!["http://c:1".into()] }.encode_to_vec()
        }
        "Alarm" => pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 }.encode_to_vec(),
        "HashKV" => pb::HashKvRequest { revision: 1 }.encode_to_vec(),
        "MoveLeader" => pb::MoveLeaderRequest { target_id: 9 }.encode_to_vec(),
        "Downgrade" => pb::DowngradeRequest { action: 1, version: "3.6.0".into() }.encode_to_vec(),
        _ => Vec::new(),
    }
}

fn transaction(range: pb::RangeRequest, put: pb::PutRequest) -> pb::TxnRequest {
    use pb::request_op::Request as Op;
    let op = |request| pb::RequestOp { request: Some(request) };
    let compare = pb::Compare {
        key: bytes("k"),
        range_end: bytes("z"),
        target_union: Some(pb::compare::TargetUnion::Version(1)),
        ..Default::default()
    };
    let nested = pb::TxnRequest { success: vec![op(Op::RequestPut(put))], ..Default::default() };
    pb::TxnRequest {
        compare: vec![compare],
        success: vec![op(Op::RequestTxn(nested)), op(Op::RequestRange(range))],
        failure: vec![],
    }
}

/// Boots a single member, waits until it is the leader, and creates a key and a lease.
fn boot_leader() -> Driver {
    let disk = disk();
    let mut node = boot(&disk, 1, false).expect("failed to boot a new member");
    let put = pb::PutRequest { key: bytes("k"), value: bytes("v"), ..Default::default() };
    while node.member.leader() == MemberId::NONE {
        drive(&mut node, 100).expect("failed to step the member");
        assert!(node.now_ms < 60_000, "a single member should elect itself");
    }
    node.enqueue("put", Request::Put(put));
    node.enqueue("grant", Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 5 }));
    drive(&mut node, 0).expect("failed to step the member");
    node
}

/// Sends the input request twice to a leader, followed by a put to see that it still works.
fn calls(input: &[u8]) -> bool {
    let Ok(call) = Call::decode(input) else { return false };
    let path = &methods()[call.method as usize % methods().len()];
    let request = match decode(path, call.request) {
        None => return false,
        Some(Decoded::Served | Decoded::Stream) => return true,
        Some(Decoded::Request(request)) => request,
    };
    let mut node = boot_leader();
    node.now_ms = 10_000;
    for _ in 0..2 {
        node.enqueue("input", (*request).clone());
        drive(&mut node, 0).expect("a client request must not stop the member");
        drive(&mut node, 1000).expect("a client request must not stop the member");
    }
    let put = pb::PutRequest { key: bytes("after"), ..Default::default() };
    node.enqueue("put", Request::Put(put));
    drive(&mut node, 0).expect("a client request must not stop the member");
    true
}

// ---- watches ----

pub const WATCHES: Target = Target { name: "watches", corpus: watch_corpus, run: watches, ..EMPTY };

/// The sequence of requests on one watch stream.
#[derive(Clone, PartialEq, prost::Message)]
struct Stream {
    #[prost(message, repeated, tag = "1")]
    requests: Vec<pb::WatchRequest>,
}

fn watch_corpus() -> Vec<Vec<u8>> {
    use pb::watch_request::RequestUnion as Union;
    let request = |union| pb::WatchRequest { request_union: Some(union) };
    let create = |key, range_end, start_revision, watch_id| {
        let create = pb::WatchCreateRequest {
            key: bytes(key),
            range_end: bytes(range_end),
            start_revision,
            watch_id,
            progress_notify: true,
            prev_kv: true,
            fragment: true,
            filters: vec![0],
        };
        request(Union::CreateRequest(create))
    };
    let cancel = request(Union::CancelRequest(pb::WatchCancelRequest { watch_id: 3 }));
    let progress = request(Union::ProgressRequest(pb::WatchProgressRequest {}));
    let requests = vec![
        create("a", "z", 1, 3),
        create("k", "", 0, 0),
        progress,
        create("", "\0", -1, 0),
        cancel,
    ];
    let one = Stream { requests: requests[..1].to_vec() };
    vec![Stream { requests }.encode_to_vec(), one.encode_to_vec()]
}

/// Feeds the input's watch requests to `Hub`, the store's watch state machine. After each request,
/// applies a put and runs the history reads that unsynced watchers need.
fn watches(input: &[u8]) -> bool {
    let Ok(stream) = Stream::decode(input) else { return false };
    let mut store = super::fixtures::store();
    let mut hub = Hub::new(store::watch::Config {
        member_id: MemberId(1),
        cluster_id: ClusterId(7),
        revision: Revision(1),
        term: Term(1),
        max_request_bytes: 64 << 10,
        progress_interval_ms: 1000,
        outbox_max: 128,
    });
    let mut effects = Vec::new();
    hub.handle(Input::Open { stream: StreamId(1), now_ms: 0, jitter_ms: 0 }, &mut effects);
    for (index, request) in (1..).zip(stream.requests) {
        hub.handle(
            Input::Request { stream: StreamId(1), request, permitted: Ok(()) },
            &mut effects,
        );
        store.apply(&super::fixtures::entry(index, sample_put())).expect("failed to apply a put");
        let (applied, changes) = store.publish();
        hub.handle(
            Input::Published { revision: applied.revision(), term: Term(1), changes },
            &mut effects,
        );
        hub.handle(Input::Tick { now_ms: index * 500 }, &mut effects);
        drain_effects(&mut hub, &applied, &mut effects);
    }
    true
}

fn drain_effects(hub: &mut Hub, applied: &store::Applied, effects: &mut Vec<Effect>) {
    // Bound the loop to detect a watch state machine that never stops producing work. Each history
    // read triggers at most one more, so a correct one needs far fewer iterations.
    for _ in 0..10_000 {
        let batch = std::mem::take(effects);
        if batch.is_empty() {
            return;
        }
        for effect in batch {
            match effect {
                Effect::ReadHistory { job } => {
                    let read = job.run(applied).expect("failed to read the watch history");
                    hub.handle(Input::HistoryRead(read), effects);
                }
                Effect::Send { stream, .. } => hub.handle(Input::Credit { stream, n: 1 }, effects),
                Effect::SendBurst { stream, burst } => {
                    hub.handle(Input::Credit { stream, n: burst.count() }, effects);
                }
            }
        }
    }
    panic!("the watch hub did not stop producing effects");
}

// ---- peers ----

pub const STEPS: Target = Target { name: "raft-steps", corpus: step_corpus, run: steps, ..EMPTY };

/// A sequence of encoded raft messages from peers.
#[derive(Clone, PartialEq, prost::Message)]
struct MessageSequence {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    messages: Vec<Bytes>,
}

fn encode_sequence(messages: &[Message]) -> Vec<u8> {
    MessageSequence { messages: messages.iter().map(|message| message.encode().into()).collect() }
        .encode_to_vec()
}

fn put_at(index: u64) -> Entry {
    Entry { term: Term(3), ..super::fixtures::entry(index, sample_put()) }
}

/// Returns message sequences in which the member follows a leader, votes, becomes the leader, and
/// receives a database snapshot.
fn step_corpus() -> Vec<Vec<u8>> {
    use MessageType as T;
    let from =
        |kind, from, term| Message { kind, to: MemberId(1), from, term, ..Message::default() };
    let first =
        Message { log_term: Term(1), commit: LogIndex(3), ..append(3, vec![put_at(4), put_at(5)]) };
    let vote =
        Message { index: LogIndex(9), log_term: Term(2), ..from(T::MsgVote, MemberId(3), Term(4)) };
    let votes = [2, 3].map(|peer| from(T::MsgVoteResp, MemberId(peer), Term(2)));
    let append_response =
        Message { index: LogIndex(4), ..from(T::MsgAppResp, MemberId(2), Term(2)) };
    let mut database = snapshot();
    database.metadata.index = LogIndex(requests().len() as u64 + 1);
    let snapshot_message =
        Message { snapshot: Some(database), ..from(T::MsgSnap, MemberId(2), Term(3)) };
    let change = ConfChange {
        id: 7,
        kind: ConfChangeKind::AddLearnerNode,
        node_id: MemberId(9),
        context: bytes("{}"),
    };
    let change =
        Entry { kind: EntryKind::ConfChange, data: change.encode().into(), ..Entry::default() };
    let proposal =
        Message { entries: vec![put_at(0), change], ..from(T::MsgProp, MemberId(2), Term(0)) };
    vec![
        encode_sequence(&[
            first,
            Message { commit: LogIndex(4), ..from(T::MsgHeartbeat, MemberId(2), Term(3)) },
        ]),
        encode_sequence(&[
            from(T::MsgPreVote, MemberId(2), Term(2)),
            vote,
            from(T::MsgTimeoutNow, MemberId(2), Term(4)),
        ]),
        encode_sequence(&[
            from(T::MsgTimeoutNow, MemberId(2), Term(1)),
            votes[0].clone(),
            votes[1].clone(),
            proposal,
            append_response,
        ]),
        encode_sequence(&[snapshot_message, from(T::MsgHeartbeat, MemberId(2), Term(3))]),
        encode_sequence(&[
            from(T::MsgProp, MemberId(2), Term(0)),
            from(T::MsgReadIndex, MemberId(2), Term(0)),
            from(T::MsgTransferLeader, MemberId(2), Term(0)),
        ]),
    ]
}

/// Delivers the input's raft messages to a member, advancing the clock between them.
fn steps(input: &[u8]) -> bool {
    let Ok(sequence) = MessageSequence::decode(input) else { return false };
    let disk = disk();
    let mut node = boot(&disk, 3, false).expect("failed to boot a new member");
    // Write the database snapshot first, as the transport does before it delivers `MsgSnap`.
    let db_snapshot_path = Path::new("/data/member/snap")
        .join(member::db_snapshot_name(LogIndex(requests().len() as u64 + 1)));
    write(&disk, &db_snapshot_path, populated_db());
    node.now_ms = 100;
    let mut accepted = false;
    for message in sequence.messages {
        let Ok(message) = Message::decode(message) else { continue };
        accepted = true;
        node.handle(member::Input::raft(message));
        if checked_ok(drive(&mut node, 0)).is_none() {
            return false;
        }
        node.now_ms += 300;
    }
    accepted
}

// ---- data directories ----

pub const BOOT: Target = Target {
    name: "boot",
    corpus: || vec![directory().wal.clone()],
    fixup: Some(super::files::fix_wal_checksums),
    run: boot_from_wal,
    ..EMPTY
};

const DATABASE: &str = "/data/member/snap/db";
const SEGMENT: &str = "/data/member/wal/0000000000000000-0000000000000000.wal";

/// The files in the data directory of a stopped member.
struct Directory {
    database: Vec<u8>,
    snaps: Vec<(PathBuf, Vec<u8>)>,
    /// The WAL segment, without its trailing preallocated space.
    wal: Vec<u8>,
}

fn directory() -> &'static Directory {
    static FILES: LazyLock<Directory> = LazyLock::new(|| {
        let disk = disk();
        let mut node = boot(&disk, 3, false).expect("failed to boot a new member");
        let leader_append = append(3, vec![put_at(4), put_at(5)]);
        let leader_append = Message { log_term: Term(1), commit: LogIndex(5), ..leader_append };
        for now_ms in [100, 200] {
            node.now_ms = now_ms;
            node.handle(member::Input::raft(leader_append.clone()));
            drive(&mut node, 0).expect("failed to step the member");
        }
        node.stop();
        let mut log = read(&disk, Path::new(SEGMENT));
        log.truncate(log.iter().rposition(|b| *b != 0).map_or(0, |at| at + 1).next_multiple_of(8));
        Directory { database: read(&disk, Path::new(DATABASE)), snaps: snaps(&disk), wal: log }
    });
    &FILES
}

fn snaps(disk: &SharedDisk) -> Vec<(PathBuf, Vec<u8>)> {
    let dir = Path::new("/data/member/snap");
    let names = disk.read_dir(dir).expect("failed to list the snap directory");
    let names = names.into_iter().filter(|name| name.ends_with(".snap"));
    names.map(|name| dir.join(name)).map(|path| (path.clone(), read(disk, &path))).collect()
}

/// Boots a member from the input WAL: with a database, with a database and `--force-new-cluster`,
/// and without a database. A member that runs and stops cleanly must be able to boot again.
fn boot_from_wal(input: &[u8]) -> bool {
    let mut accepted = false;
    for (database, force) in [(true, false), (true, true), (false, false)] {
        let Directory { database: db, snaps, .. } = directory();
        let disk = disk();
        write(&disk, Path::new(SEGMENT), input);
        if database {
            write(&disk, Path::new(DATABASE), db);
            snaps.iter().for_each(|(path, bytes)| write(&disk, path, bytes));
        }
        let Some(mut node) = checked_ok(boot(&disk, 3, force)) else { continue };
        let result = (1..20).try_for_each(|_| drive(&mut node, 200));
        if checked_ok(result).is_none()
            || checked_ok(node.member.stop(node.workers.wal, &mut Vec::new())).is_none()
        {
            continue;
        }
        accepted = true;
        boot(&disk, 3, false).map(drop).expect("a member that stopped cleanly should boot again");
    }
    accepted
}
