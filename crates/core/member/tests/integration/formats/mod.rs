//! Pins the formats that oxetcd adds to etcd's, with the files that release 0.1.0 wrote.
//!
//! A failure means that an upgrade or a rolling upgrade would break. Change the code, and never a
//! file of a release. `docs/reference/formats.md` says how a format can be extended.

#![allow(clippy::disallowed_methods, reason = "the fixtures are real files")]

mod audit;
mod backend;
mod log;
mod peers;
mod side_files;

use api::raft::Entry;
use api::{ClusterId, Identity, Lineage, LogIndex, LogPosition, MemberId, Term};
use disk::{SimDisk, SimOptions};
use member::{Evidence, Floor, History, Provenance};
use std::path::Path;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/v0.1.0");
/// The directory that receives what the present code writes, from which a release takes its files.
const OUTPUT: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/formats");

/// An identity whose numbers a JSON reader would round if it used floating point.
const IDENTITY: Identity = Identity {
    cluster_id: ClusterId(0xcdf8_1819_4e3a_8c32),
    member_id: MemberId(0x8e9e_05c5_2164_694d),
};

fn fixture(name: &str) -> Vec<u8> {
    let path = Path::new(FIXTURES).join(name);
    std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn save_output(name: &str, bytes: &[u8]) {
    let path = Path::new(OUTPUT).join(name);
    std::fs::create_dir_all(disk::parent_dir(&path)).unwrap();
    std::fs::write(path, bytes).unwrap();
}

/// Asserts that the present code has written exactly the fixture `name`.
#[track_caller]
pub fn assert_reproduces(name: &str, written: &[u8]) {
    save_output(name, written);
    assert!(written == fixture(name), "{OUTPUT}/{name} differs from {FIXTURES}/{name}");
}

/// Returns `json` with a field that a later release might add, next to the known `field`.
fn with_unknown_field(json: &[u8], field: &str) -> Vec<u8> {
    let text = std::str::from_utf8(json).unwrap();
    let known = format!("\"{field}\":");
    assert!(text.contains(&known), "{text}");

    text.replace(&known, &format!("\"added_later\":[1],{known}")).into_bytes()
}

fn empty_disk() -> SimDisk {
    SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX })
}

/// Creates the file `path`, and its directory.
fn install(disk: &SimDisk, path: &Path, bytes: &[u8]) {
    disk.shared().create_dir_all(disk::parent_dir(path), 0o700).unwrap();
    disk.shared().write_atomically(path, bytes).unwrap();
}

fn position(term: u64, index: u64) -> LogPosition {
    LogPosition { term: Term(term), index: LogIndex(index) }
}

fn entry(term: u64, index: u64, data: &'static str) -> Entry {
    Entry { term: Term(term), index: LogIndex(index), data: data.into(), ..Entry::default() }
}

/// Returns a provenance with all the fields that peers are told. Its lineage and its term hashes
/// are computed from a log, so the fixtures that contain it also pin those functions.
fn provenance() -> Provenance {
    let log = [
        entry(2, 4, ""),
        entry(2, 5, "first request"),
        entry(2, 6, "second request"),
        entry(3, 7, ""),
        entry(5, 8, ""),
        entry(5, 9, "third request"),
    ];
    let mut history = History::new(Lineage::EMPTY);
    history.record_committed(Term(1), &log);
    history.former_lineage = Lineage::from_random(0xfedc_ba98_7654_3210);

    let members = [
        (MemberId(2), vec!["https://10.0.0.2:2380".into(), "https://m2:2380".into()]),
        (IDENTITY.member_id, vec!["https://10.0.0.1:2380".into()]),
    ];
    let evidence = Evidence {
        copied_at: LogIndex(6),
        vetted: [(MemberId(2), LogIndex(7))].into(),
        disputed: [(MemberId(3), member::Dispute { index: LogIndex(8), backend: None })].into(),
        backend: 0,
    };

    Provenance {
        identity: IDENTITY,
        members: members.into(),
        history,
        evidence,
        floor: Floor::at(position(5, 11)),
        ..Provenance::default()
    }
}
