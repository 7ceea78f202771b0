//! Pins the names and the change files of a backup, with those that release 0.1.0 wrote. Other
//! releases read them, so a file of a release must never change.

use api::{ClusterId, Lineage, Revision, Term};
use archive::format::{self, AuthKeys, ChangeReader, ReadKeys, WriteKeys};
use archive::{
    Claim, Kind, Link, Object, Promotion, Record, Succession, TimeRange, Timeline, names,
};
use std::io::{self, BufRead};
use store::capture::{Delta, Point};

const RECORDS: &str = include_str!("../../testdata/v0.1.0/records.txt");
const OBJECTS: &str = include_str!("../../testdata/v0.1.0/objects.txt");
/// The contents of the object that [`change_file`] describes.
const CHANGE_FILE: &[u8] = include_bytes!("../../testdata/v0.1.0/changes.pb.zst");

const CLUSTER_ID: ClusterId = ClusterId(0xcdf8_1819_4e3a_8c32);
const FIRST: Timeline = Timeline { number: 1, cluster_id: CLUSTER_ID, nonce: 0x2930_d058 };
const SECOND: Timeline = Timeline { number: 2, cluster_id: CLUSTER_ID, nonce: 0xbeef };

const TERM_HASH: u32 = 0xc61e_f115;
const START: Point =
    Point { position: 5, revision: Revision(1), term: Term(2), fingerprint: 0xd08a_dc08_6bce_cf04 };
const END: Point = Point {
    position: 14,
    revision: Revision(5),
    term: Term(2),
    fingerprint: 0x9593_bc9d_6bce_cf11,
};
const TIME: TimeRange = TimeRange { earliest_ms: 1_798_977_607_074, latest_ms: 1_798_977_607_440 };

fn change_file() -> Object {
    Object {
        end: END,
        timeline: FIRST,
        time: TIME,
        kind: Kind::Changes(Link { position: START.position, fingerprint: START.fingerprint }),
        uptime_ms: 2135,
        term_hash: TERM_HASH,
        key_id: 0,
        is_encrypted: false,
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
        let (timeline, _) = path.split_once('/').unwrap();
        let (_, name) = path.rsplit_once('/').unwrap();

        let timeline = names::parse_timeline(timeline).unwrap();
        assert_eq!(names::parse_object(timeline, name, object.size), Some(object));
    }
}

#[test]
fn names_of_records_are_read_and_reproduced() {
    let claim = Claim {
        timeline: SECOND,
        point: END,
        term_hash: TERM_HASH,
        lineage: Lineage::EMPTY.with_branch(TERM_HASH),
        time_ms: TIME.latest_ms,
        poll_ms: 2000,
    };
    let succession =
        Succession { successor: SECOND, predecessor: FIRST, position: 14, is_same_history: true };
    let records = [
        Record::Claim(claim),
        Record::Claim(Claim { poll_ms: 3000, ..claim }),
        Record::Objection { claimant: SECOND, objector: FIRST },
        Record::Succession(succession),
        Record::Succession(Succession { is_same_history: false, ..succession }),
        Record::Promotion(Promotion { sequence: 3, timeline: FIRST, newest: 2 }),
        Record::Restore { cluster_id: ClusterId(7), source: FIRST, position: 14 },
        Record::SnapshotRequest(0xbeef),
    ];

    assert_eq!(Vec::from_iter(RECORDS.lines()), records.map(|record| names::record(&record)));
    for (path, record) in RECORDS.lines().zip(records) {
        let name = path.strip_prefix("control/").unwrap();
        assert_eq!(names::parse_record(name), Some(record));
    }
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
    let payload = format::unseal(&mut stored, &object, &ReadKeys::default(), read_all).unwrap();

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

    let path = names::object(&object);
    let mut sealed = Vec::new();
    format::seal(&mut sealed, &path, &WriteKeys::default(), &mut |out| out.write_all(&payload))
        .unwrap();
    let label_len = size_of::<[u32; 2]>() + "oxetcd-backup/2 ".len() + path.len();
    assert_eq!(sealed[..label_len], CHANGE_FILE[..label_len]);
}

#[test]
fn secret_keeps_its_key_id() {
    let auth = AuthKeys::parse("the secret of a test, which protects nothing\n").unwrap();

    assert_eq!(WriteKeys { encryptor: None, auth }.id(), 0xfcd1_d682);
}
