//! Tests the reader that follows a WAL while it is written.

use api::raft::{Entry, EntryKind, HardState};
use api::{LogIndex, LogPosition, MemberId, Term};
use disk::{OpenOptions, SharedDisk, SimDisk, SimOptions};
use std::ops::RangeInclusive;
use std::path::Path;
use wal::{Follower, Gap, Wal, WalOptions, WalSnapshot};

const DIR: &str = "/wal";
const OPTIONS: WalOptions =
    WalOptions { segment_bytes: 2048, starts_small: false, buffer_bytes: 700, sync_tag: None };

fn create() -> (SharedDisk, Wal) {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX }).shared();
    let wal = Wal::create(disk.clone(), DIR.as_ref(), "metadata".into(), OPTIONS).unwrap();
    (disk, wal)
}

fn follow(disk: &SharedDisk, term: u64, index: u64) -> Result<Follower, Gap> {
    let start = LogPosition { term: Term(term), index: LogIndex(index) };
    Follower::new(disk.clone(), DIR.as_ref(), start)
}

fn entries(term: u64, indexes: RangeInclusive<u64>) -> Vec<Entry> {
    let entry = |index| Entry {
        term: Term(term),
        index: LogIndex(index),
        kind: EntryKind::Normal,
        data: format!("{term} {index:0100}").into(),
    };
    indexes.map(entry).collect()
}

fn write(wal: &mut Wal, term: u64, indexes: RangeInclusive<u64>, commit: u64) {
    let state = HardState { term: Term(term), vote: MemberId::NONE, commit: LogIndex(commit) };
    wal.append(&state, &entries(term, indexes)).unwrap();
    wal.sync().unwrap();
}

fn snapshot(term: u64, index: u64) -> WalSnapshot {
    WalSnapshot { term: Term(term), index: LogIndex(index), conf_state: Some(Default::default()) }
}

fn poll(follower: &mut Follower) -> Vec<Entry> {
    follower.poll(usize::MAX).unwrap()
}

#[test]
fn only_committed_entries_are_returned_through_overwrites_restarts_and_new_segments() {
    let (disk, mut wal) = create();
    let mut follower = follow(&disk, 0, 0).unwrap();
    let mut expected = Vec::new();
    let mut returned = Vec::new();

    // Each leader commits two entries, and its successor overwrites three more.
    for term in 1..=40 {
        let first = 2 * term - 1;
        write(&mut wal, term, first..=first + 4, first + 1);
        expected.extend(entries(term, first..=first + 1));

        if term % 3 == 0 {
            returned.extend(follower.poll(500).unwrap());
        }
        if term % 7 == 0 {
            drop(wal);
            (wal, _) = Wal::open(disk.clone(), DIR.as_ref(), &Default::default(), OPTIONS).unwrap();
        }
    }

    assert!(returned.len() < expected.len(), "the limit must take effect");
    returned.extend(poll(&mut follower));
    assert_eq!(returned, expected);
    assert_eq!(poll(&mut follow(&disk, 30, 59).unwrap()), expected[59..]);
}

#[test]
fn record_is_returned_only_once_it_is_complete() {
    let (disk, mut wal) = create();
    write(&mut wal, 1, 1..=5, 5);

    let path = Path::new(DIR).join("0000000000000000-0000000000000000.wal");
    let bytes = disk.read(&path, u64::MAX).unwrap();
    let file = disk.open(&path, OpenOptions::write()).unwrap();
    file.write_zeros(0, bytes.len() as u64).unwrap();

    let mut follower = follow(&disk, 0, 0).unwrap();
    let mut returned = Vec::new();
    for (offset, word) in (0..).step_by(8).zip(bytes.chunks(8)) {
        file.write_at(word, offset).unwrap();
        returned.extend(poll(&mut follower));
    }
    assert_eq!(returned, entries(1, 1..=5));

    // Damage does not go away.
    file.write_at(b"x", 200).unwrap();
    let mut follower = follow(&disk, 0, 0).unwrap();
    let gap = (0..100).find_map(|_| follower.poll(usize::MAX).err());
    assert!(matches!(gap, Some(Gap::Unreadable(_))), "{gap:?}");
}

#[test]
fn snapshot_from_the_leader_is_a_gap_but_the_members_own_is_not() {
    let (disk, mut wal) = create();
    let mut follower = follow(&disk, 0, 0).unwrap();
    write(&mut wal, 1, 1..=6, 2);
    wal.save_snapshot(&snapshot(1, 2)).unwrap();

    // The commit index of the leader's snapshot must not release the stale entries up to it.
    wal.save_snapshot(&snapshot(2, 5)).unwrap();
    write(&mut wal, 2, 6..=7, 7);

    assert_eq!(poll(&mut follower), entries(1, 1..=2));
    assert!(matches!(follower.poll(usize::MAX), Err(Gap::Snapshot)));
    assert_eq!(poll(&mut follow(&disk, 2, 5).unwrap()), entries(2, 6..=7));
}

#[test]
fn purged_segment_is_a_gap() {
    let (disk, mut wal) = create();
    let mut follower = follow(&disk, 0, 0).unwrap();
    for index in 1..=60 {
        write(&mut wal, 1, index..=index, index);
    }
    wal.release_to(LogIndex(60)).unwrap();
    wal.purge(1).unwrap();

    assert!(matches!(follower.poll(usize::MAX), Err(Gap::Purged)));
    assert!(matches!(follow(&disk, 1, 3), Err(Gap::Purged)));
}

#[test]
fn other_history_is_a_gap() {
    let (disk, mut wal) = create();
    write(&mut wal, 1, 1..=3, 3);
    assert!(matches!(follow(&disk, 2, 2).unwrap().poll(usize::MAX), Err(Gap::OtherHistory)));

    // A restore writes records of the same size to a file of the same name.
    let mut follower = follow(&disk, 0, 0).unwrap();
    assert_eq!(poll(&mut follower).len(), 3);
    drop(wal);
    disk.remove_dir_all(DIR.as_ref()).unwrap();
    let mut wal = Wal::create(disk.clone(), DIR.as_ref(), "metadata".into(), OPTIONS).unwrap();
    write(&mut wal, 2, 1..=3, 3);

    assert!(matches!(follower.poll(usize::MAX), Err(Gap::OtherHistory)));
}
