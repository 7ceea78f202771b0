//! The provenance, the quarantine marker and the plan of a repair.

use super::{
    IDENTITY, assert_reproduces, empty_disk, fixture, install, position, provenance,
    with_unknown_field,
};
use api::{ClusterId, LogIndex, MemberId};
use disk::SimDisk;
use member::repair::{self, KeptFiles, RecoveryPoint, Restart, RestartCause, Resumed};
use member::{Divergence, Fatal, Layout, Provenance, Rights};
use std::path::Path;
use store::{Options, Store};

const PROVENANCE: &str = "/data/member/provenance";
const QUARANTINE: &str = "/data/member/quarantine";
const PLAN: &str = "/data/member/repair.plan";
const STAGED_DB: &str = "/data/member/repair/member/snap/db";
const REASON: &str = "the reason";

fn layout() -> Layout {
    Layout::new(Path::new("/data"), None)
}

fn disk_with(path: &str, bytes: &[u8]) -> SimDisk {
    let disk = empty_disk();
    install(&disk, Path::new(path), bytes);
    disk
}

#[test]
fn provenance_is_read_and_reproduced() {
    for (name, rights) in [
        ("provenance/serving", Rights::Full),
        ("provenance/called", Rights::Called(MemberId(2))),
        ("provenance/recovered", Rights::Recovered(MemberId(3))),
        ("provenance/overridden", Rights::Overridden(MemberId(4))),
    ] {
        let mut expected = Provenance { rights, is_forced: true, ..provenance() };
        expected.history.forced_at = LogIndex(3);

        let disk = disk_with(PROVENANCE, b"");
        expected.save(&disk.shared(), &layout()).unwrap();
        assert_reproduces(name, &disk.read_whole(Path::new(PROVENANCE)).unwrap());

        let disk = disk_with(PROVENANCE, &fixture(name));
        assert_eq!(Provenance::load(&disk.shared(), &layout()).unwrap(), Some(expected));
    }
}

/// Returns the marker that a member leaves when `error` stops it. The member has a peer.
fn marker_for(error: &Fatal, has_autopilot: bool) -> Vec<u8> {
    let disk = disk_with(QUARANTINE, b"");
    let mut store = Store::open(disk.shared(), Path::new("/db"), Options::default()).unwrap();
    super::backend::add_members(&mut store);
    let (applied, _) = store.publish();

    repair::quarantine(&disk.shared(), &layout(), error, &applied, has_autopilot).unwrap();
    disk.read_whole(Path::new(QUARANTINE)).unwrap()
}

fn load_marker(bytes: &[u8]) -> Restart {
    let disk = disk_with(QUARANTINE, bytes);
    Restart::load(&disk.shared(), &layout()).unwrap().unwrap()
}

#[test]
fn quarantine_is_read_and_reproduced() {
    let floor = position(5, 11);
    let witnesses = [MemberId(2), MemberId(3)].into();
    let majority = Divergence { index: LogIndex(1), digest: u64::MAX - 1, witnesses };
    let diverged = Fatal::Diverged(REASON.into(), Box::new(majority.clone()));
    let stale = Fatal::Stale(REASON.into(), floor);

    for (name, error, has_autopilot, cause) in [
        ("quarantine/damaged", &Fatal::Damaged(REASON.into()), true, RestartCause::Damaged),
        ("quarantine/diverged", &diverged, true, RestartCause::Diverged(majority)),
        ("quarantine/stale", &stale, false, RestartCause::Stale(floor)),
        ("quarantine/resyncing", &stale, true, RestartCause::Resyncing(floor)),
    ] {
        // Release 0.1.0 ignores the fields that name the diverged data.
        let written = String::from_utf8(marker_for(error, has_autopilot)).unwrap();
        let old_fields =
            written.split_once(",\n  \"flushed\"").map(|(old, _)| format!("{old}\n}}"));
        assert_reproduces(name, old_fields.unwrap_or(written).as_bytes());

        let expected =
            Restart { reason: REASON.into(), cause, applied: LogIndex(2), ..Restart::default() };
        assert_eq!(load_marker(&fixture(name)), expected);
        assert_eq!(load_marker(&with_unknown_field(&fixture(name), "cause")), expected);
    }
}

#[test]
fn moves_are_read_and_reproduced() {
    let json = serde_json::json!({
        "version": 1,
        "members": {"10276657743932975437": {"from": ["http://a:1"], "to": ["http://b:1"]}},
    });
    let disk = disk_with("/data/member/moves", json.to_string().as_bytes());

    let moves = member::moves::Moves::load(&disk.shared(), &layout()).unwrap();
    assert_eq!(
        moves.urls(IDENTITY.member_id, &["http://a:1".into()]),
        ["http://b:1", "http://a:1"]
    );

    moves.save(&disk.shared(), &layout()).unwrap();
    let written = disk.read_whole(&layout().moves()).unwrap();
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&written).unwrap(), json);
}

/// Returns a disk on which the replacement of the database has stopped before its first step.
fn interrupted_by(plan: &[u8]) -> SimDisk {
    let disk = disk_with(PLAN, plan);
    install(&disk, &layout().db, b"old");
    install(&disk, Path::new(STAGED_DB), b"new");
    disk
}

/// Finishes the plan in the fixture `name`, which must become the fixture `finished`.
fn finish(name: &str, finished: &str) -> (SimDisk, Resumed, KeptFiles) {
    let disk = interrupted_by(&with_unknown_field(&fixture(name), "scope"));

    let resumed = repair::resume(&disk.shared(), &layout()).unwrap();
    let kept = repair::kept_files(&disk.shared(), &layout()).unwrap().remove(0);

    assert_eq!(kept.dir, Path::new("/data/member/damaged/3"));
    assert_eq!(kept.reason, REASON);
    assert_reproduces(finished, &disk.read_whole(&kept.dir.join("plan.json")).unwrap());
    (disk, resumed, kept)
}

#[test]
fn interrupted_repair_is_finished() {
    let (disk, resumed, kept) = finish("repair/wal.plan", "repair/wal.json");

    assert_eq!(resumed, Resumed::Repair);
    assert_eq!(kept.vote_floor, Some((IDENTITY, position(5, 11))));
    assert_eq!(disk.read_whole(&layout().db).unwrap(), b"old");
}

#[test]
fn interrupted_recovery_is_finished_and_can_be_undone() {
    let (disk, resumed, kept) = finish("repair/recovery.plan", "repair/recovery.json");

    assert_eq!(resumed, Resumed::Recovery);
    let point = RecoveryPoint { cluster_id: ClusterId(7), last: position(5, 11) };
    assert_eq!(kept.recovery, Some(point));
    assert_eq!(disk.read_whole(&layout().db).unwrap(), b"new");

    let undone = repair::undo(&disk.shared(), &layout(), &kept).unwrap();
    assert_eq!(disk.read_whole(&layout().db).unwrap(), b"old");
    assert_reproduces("repair/undo.json", &disk.read_whole(&undone.join("plan.json")).unwrap());

    assert_reproduces("quarantine/undone", &disk.read_whole(Path::new(QUARANTINE)).unwrap());
    assert_eq!(load_marker(&fixture("quarantine/undone")).cause, RestartCause::Undone);
}

#[test]
fn plan_of_a_newer_release_is_not_taken_for_damage() {
    let disk = interrupted_by(br#"{"version":2,"scope":{"another":"shape"}}"#);

    let error = repair::resume(&disk.shared(), &layout()).unwrap_err().to_string();

    assert!(error.contains("run the release that wrote it"), "{error}");
    assert_eq!(disk.read_whole(&layout().db).unwrap(), b"old");
}

#[test]
fn finished_plan_of_a_newer_release_is_not_overlooked() {
    let disk = disk_with("/data/member/damaged/1/plan.json", br#"{"version":2}"#);

    let error = repair::kept_files(&disk.shared(), &layout()).unwrap_err().to_string();

    assert!(error.contains("run the release that wrote it"), "{error}");
}
