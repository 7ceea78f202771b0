//! Pins the names and the change files of a backup, with those that each release has written.
//! Other releases read them, so a file of a release must never change.

use api::{ClusterId, Lineage, Revision, Term};
use archive::format::{self, AuthKeys, ChangeReader, ReadKeys, WriteKeys};
use archive::legacy::{self, Record as Old};
use archive::restore::Restoration;
use archive::{Kind, Link, LinkKind, Object, Parent, Promotion, Record, RestorePoint, Secret};
use archive::{Stamp, State, TimeRange, Timeline, names};
use std::io::{self, BufRead};
use store::capture::{Delta, Point};

const RECORDS: &str = include_str!("../../testdata/v0.1.0/records.txt");
const OBJECTS: &str = include_str!("../../testdata/v0.1.0/objects.txt");
/// The contents of the object that [`change_file`] describes.
const CHANGE_FILE: &[u8] = include_bytes!("../../testdata/v0.1.0/changes.pb.zst");

const CLUSTER_ID: ClusterId = ClusterId(0xcdf8_1819_4e3a_8c32);
const FIRST: Timeline =
    Timeline { is_legacy: true, number: 1, cluster_id: CLUSTER_ID, hash: 0x2930_d058, fork: 0 };
const SECOND: Timeline = Timeline { number: 2, hash: 0xbeef, ..FIRST };

const TERM_HASH: u32 = 0xc61e_f115;
const START: Point = Point {
    position: 5,
    revision: Revision(1),
    term: Term(2),
    fingerprint: 0xd08a_dc08_6bce_cf04,
    digest: 0,
};
const END: Point = Point {
    position: 14,
    revision: Revision(5),
    term: Term(2),
    fingerprint: 0x9593_bc9d_6bce_cf11,
    digest: 0,
};
const TIME: TimeRange = TimeRange { earliest_ms: 1_798_977_607_074, latest_ms: 1_798_977_607_440 };

fn change_file() -> Object {
    let Point { position, revision, term, fingerprint, .. } = END;
    let stamp = Stamp::Legacy { term_hash: TERM_HASH, fingerprint };

    Object {
        end: State { position, revision, term, stamp },
        timeline: FIRST,
        time: TIME,
        kind: Kind::Changes(Parent { position: START.position, check: START.fingerprint }),
        uptime_ms: 2135,
        key_id: 0,
        is_encrypted: false,
        is_signed: false,
        is_by_leader: false,
        requires_login: false,
        size: CHANGE_FILE.len() as u64,
    }
}

#[test]
fn names_of_objects_are_read_and_reproduced() {
    let changes = change_file();
    let objects = [
        changes,
        Object { kind: Kind::Snapshot, ..changes },
        Object { kind: Kind::Snapshot, key_id: 0x516a_75ff, is_encrypted: true, ..changes },
        Object { kind: Kind::Mark, ..changes },
    ];

    assert_eq!(Vec::from_iter(OBJECTS.lines()), objects.map(|object| names::object(&object)));
    for (path, object) in OBJECTS.lines().zip(objects) {
        assert_eq!(names::parse_object(path, object.size), Some(object));
    }
}

#[test]
fn names_of_records_are_read_and_reproduced() {
    let claim = |poll_ms| Old::Claim {
        timeline: SECOND,
        state: change_file().end,
        lineage: Lineage::EMPTY.with_branch(TERM_HASH),
        time_ms: TIME.latest_ms,
        poll_ms,
    };
    let succession = |is_same_history| Old::Succession {
        successor: SECOND,
        predecessor: FIRST,
        position: 14,
        is_same_history,
    };
    let old = [
        claim(2000),
        claim(3000),
        Old::Objection { claimant: SECOND, objector: FIRST },
        succession(true),
        succession(false),
        Old::Promotion { sequence: 3, timeline: FIRST, newest: 2 },
        Old::Restore { cluster_id: ClusterId(7), source: FIRST, position: 14 },
    ];
    let records = [&old.map(Record::Legacy)[..], &[Record::SnapshotRequest(0xbeef)]].concat();

    assert_eq!(Vec::from_iter(RECORDS.lines()), Vec::from_iter(records.iter().map(names::record)));
    for (path, record) in RECORDS.lines().zip(records) {
        assert_eq!(names::parse_record(path), Some(record));
    }
}

#[test]
fn names_of_format_3_are_read_and_reproduced() {
    let secret = Secret([7; 32]);
    let to = Timeline { is_legacy: false, hash: TERM_HASH, ..SECOND };
    let fork = Timeline { fork: 0xf0, ..to };
    let end = secret.name(Point { digest: 0x1234, ..END });
    let parent = Parent::of(secret.name(Point { digest: 0x5678, ..START }));
    let objects = [Kind::Changes(parent), Kind::Snapshot, Kind::Mark].map(|kind| Object {
        end,
        timeline: to,
        kind,
        is_signed: kind == Kind::Snapshot,
        is_by_leader: kind == Kind::Snapshot,
        ..change_file()
    });

    let point = RestorePoint { cluster_id: CLUSTER_ID, position: 5 };
    let link = |kind| Record::Link(Link { to, from: FIRST, position: 14, kind, data: end.check() });
    let records = [
        link(LinkKind::Continues),
        link(LinkKind::Recovers),
        link(LinkKind::Restores(point)),
        Record::Live { timeline: fork, position: 15 },
        Record::Outvoted { timeline: fork, position: 14, data: end.check() },
        Record::Promotion(Promotion { sequence: 3, kept: to, dropped: fork, position: 15 }),
        Record::Legacy(legacy::BARRIER),
    ];
    let note = Restoration { tip: to, position: 14, point, revision: Revision(9), digest: 0x1234 };

    let mut lines = Vec::new();
    for object in objects.into_iter().chain([Object { requires_login: true, ..objects[1] }]) {
        lines.push(names::object(&object));
        assert_eq!(names::parse_object(&names::object(&object), object.size), Some(object));
    }
    for record in records {
        lines.push(names::record(&record));
        assert_eq!(names::parse_record(&names::record(&record)), Some(record));
    }
    lines.push(note.encode());
    assert_eq!(Restoration::decode(note.encode().as_bytes()), Some(note));

    assert_eq!(lines.join("\n") + "\n", include_str!("../../testdata/v0.2.0/names.txt"));
}

fn read_all(payload: &mut dyn BufRead) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    payload.read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn read_deltas(payload: &[u8]) -> Vec<(Delta, TimeRange)> {
    let mut reader = ChangeReader::new(payload);

    let mut deltas = Vec::new();
    while let Some(header) = reader.next_delta().unwrap() {
        let writes = std::iter::from_fn(|| reader.next_write().unwrap()).collect();
        deltas.push((Delta { point: header.point(), writes }, header.time()));
    }
    deltas
}

/// The compressed bytes are not compared, because they depend on the version of zstd.
#[test]
fn change_file_is_read_and_reproduced() {
    let object = change_file();
    let mut stored = CHANGE_FILE;
    let (payload, _) =
        format::unseal(&mut stored, &object, &ReadKeys::default(), read_all).unwrap();

    let mut deltas = read_deltas(&payload);
    let (parent, _) = deltas.remove(0);
    let (last, last_time) = deltas.last().unwrap();
    assert_eq!(parent.point, START);
    assert_eq!(last.point, END);
    assert_eq!(last_time.latest_ms, TIME.latest_ms);

    let mut written = Vec::new();
    let timed = deltas.iter().map(|(delta, time)| (delta, *time));
    format::write_changes(START, timed, &mut written, &|_| ()).unwrap();
    assert_eq!(written, payload);
}

#[test]
fn secret_keeps_its_key_id() {
    let auth = AuthKeys::parse("the secret of a test, which protects nothing\n").unwrap();

    assert_eq!(WriteKeys { encryptor: None, auth }.id(), 0xfcd1_d682);
}
