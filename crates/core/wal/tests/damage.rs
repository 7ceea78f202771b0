//! Tests how lost records are told from a torn write, and what is recovered from a damaged WAL.

use api::raft::{ConfState, Entry, HardState};
use api::{LogIndex, LogPosition, MemberId, Term};
use bytes::Bytes;
use disk::{Crash, Fault, SimDisk, SimOptions};
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use wal::{Bookmark, Loss, Recovery, Salvage, ScrubOutcome, Wal, WalOptions, WalSnapshot};

const DIR: &str = "/wal";
const SECTOR: usize = 512;
const OPTIONS: WalOptions = WalOptions {
    segment_bytes: 8192,
    starts_small: false,
    buffer_bytes: 1 << 20,
    sync_tag: Some(0x1234_5678),
};

fn position(term: u64, index: u64) -> LogPosition {
    LogPosition { term: Term(term), index: LogIndex(index) }
}

fn entry(term: u64, index: u64) -> Entry {
    let data = format!("entry {index:03} of term {term} {:x<600}", "").into();
    Entry { term: Term(term), index: LogIndex(index), data, ..Entry::default() }
}

struct Fixture {
    disk: SimDisk,
    wal: Option<Wal>,
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let disk = SimDisk::new(SimOptions { seed, capacity: u64::MAX });
        let wal = Wal::create(disk.shared(), Path::new(DIR), Bytes::from("id"), OPTIONS).unwrap();
        Fixture { disk, wal: Some(wal) }
    }

    fn wal(&mut self) -> &mut Wal {
        self.wal.as_mut().unwrap()
    }

    /// Appends and syncs each entry on its own.
    fn write(&mut self, term: u64, indexes: RangeInclusive<u64>) {
        for index in indexes {
            let state = HardState { term: Term(term), vote: MemberId(7), commit: LogIndex(0) };
            self.wal().append(&state, &[entry(term, index)]).unwrap();
            self.wal().sync().unwrap();
        }
    }

    fn crash(&mut self, crash: Crash) {
        self.wal = None;
        self.disk.reboot(crash);
    }

    fn segments(&self) -> Vec<PathBuf> {
        let mut files = self.disk.list();
        files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        files
    }

    /// Returns the segment and the offset of the payload of an entry.
    fn find(&self, term: u64, index: u64) -> (PathBuf, usize) {
        let data = entry(term, index).data;
        let find_in = |path: PathBuf| {
            let bytes = self.disk.read_whole(&path)?;
            let at = bytes.windows(data.len()).position(|window| window == data)?;
            Some((path, at))
        };
        self.segments().into_iter().find_map(find_in).unwrap()
    }

    fn zero(&self, path: &Path, range: Range<usize>) {
        let bytes = self.disk.read_whole(path).unwrap();
        for at in range {
            self.disk.corrupt(path, at as u64, bytes[at]);
        }
    }

    /// Zeroes the sector in which the payload of an entry ends.
    fn lose_sector_of(&self, term: u64, index: u64) {
        let (path, at) = self.find(term, index);
        let start = (at + 600) / SECTOR * SECTOR;
        self.zero(&path, start..start + SECTOR);
    }

    fn loss(&self) -> Option<Loss> {
        let start = WalSnapshot::default();
        let (recovery, _) = Recovery::open(self.disk.shared(), Path::new(DIR), &start).unwrap();
        recovery.find_loss().unwrap()
    }

    fn salvage(&self, base: LogPosition) -> Salvage {
        wal::salvage(&self.disk.shared(), Path::new(DIR), base).unwrap()
    }

    /// Scrubs the whole WAL, and returns the sequence number of the first damaged segment.
    fn scrub(&self) -> Option<u64> {
        let mut cursor = Bookmark::default();
        loop {
            match wal::scrub(&self.disk.shared(), Path::new(DIR), cursor, 1000).unwrap() {
                ScrubOutcome::Continue(next) => cursor = next,
                ScrubOutcome::Done => return None,
                ScrubOutcome::Damaged { seq, .. } => return Some(seq),
            }
        }
    }
}

fn positions(salvage: &Salvage) -> Vec<LogPosition> {
    salvage.entries.iter().map(Entry::position).collect()
}

#[test]
fn torn_batch_is_never_a_loss() {
    for seed in 0..100 {
        let mut log = Fixture::new(seed);
        log.write(1, 1..=3);
        log.wal()
            .append(&HardState::default(), &[4, 5, 6, 7].map(|index| entry(1, index)))
            .unwrap();
        log.wal().flush().unwrap();

        log.crash(Crash::Random);

        assert_eq!(log.loss(), None, "seed {seed}");
    }
}

#[test]
fn value_cannot_forge_a_sync_marker() {
    // These are the bytes of another WAL, whose tag a client may know.
    let other = SimDisk::new(SimOptions { seed: 0, capacity: u64::MAX });
    let options = WalOptions { sync_tag: Some(1), ..OPTIONS };
    let mut wal = Wal::create(other.shared(), Path::new(DIR), Bytes::new(), options).unwrap();
    wal.append(&HardState::default(), &[entry(9, 1)]).unwrap();
    wal.sync().unwrap();
    let forged = other.read_whole(&other.list()[0]).unwrap()[..1000].to_vec();

    for alignment in 0..8 {
        let mut log = Fixture::new(0);
        let data = [vec![1; 2 * SECTOR + alignment], forged.clone()].concat().into();
        log.wal().append(&HardState::default(), &[Entry { data, ..entry(1, 1) }]).unwrap();
        log.wal().flush().unwrap();
        log.crash(Crash::Keep);

        log.zero(&log.segments()[0], SECTOR..2 * SECTOR);

        assert_eq!(log.loss(), None);
    }
}

#[test]
fn hole_before_a_later_batch_is_a_loss_even_after_a_power_failure() {
    let mut log = Fixture::new(0);
    log.write(1, 1..=8);
    log.crash(Crash::Lose);

    log.lose_sector_of(1, 3);

    assert!(log.loss().unwrap().has_later_records);
    let salvage = log.salvage(LogPosition::default());
    assert_eq!(positions(&salvage), [position(1, 1), position(1, 2)]);
    assert_eq!(salvage.former_last, Some(position(1, 8)));
}

#[test]
fn watermark_reveals_a_lost_last_batch_and_a_deleted_segment() {
    let mut log = Fixture::new(0);
    log.write(1, 1..=15);
    log.crash(Crash::Keep);
    assert_eq!(log.loss(), None);

    log.lose_sector_of(1, 15);
    assert!(!log.loss().unwrap().has_later_records);

    let last_segment = log.segments().pop().unwrap();
    log.disk.shared().remove_file(&last_segment).unwrap();
    assert!(log.loss().is_some());
    let salvage = log.salvage(LogPosition::default());
    assert_eq!(salvage.former_last, Some(position(1, 15)));
    assert!(!salvage.is_hard_state_current);
}

#[test]
fn end_of_the_log_is_unknown_if_garbage_follows_the_watermark() {
    let mut log = Fixture::new(0);
    log.write(1, 1..=3);
    log.crash(Crash::Lose);

    let (path, at) = log.find(1, 3);
    log.disk.corrupt(&path, at as u64, 1);

    assert_eq!(log.salvage(LogPosition::default()).former_last, None);
}

#[test]
fn damage_before_the_base_costs_no_entries() {
    let mut log = Fixture::new(0);
    log.write(1, 1..=20);
    log.crash(Crash::Keep);
    log.lose_sector_of(1, 2);
    log.lose_sector_of(1, 14);

    let salvage = log.salvage(position(1, 16));

    assert_eq!(positions(&salvage), [17, 18, 19, 20].map(|index| position(1, index)));
    assert!(salvage.is_hard_state_current);
    assert_eq!(salvage.hard_state.vote, MemberId(7));
}

#[test]
fn entries_after_a_hole_do_not_continue_a_log_that_they_may_have_replaced() {
    let mut log = Fixture::new(0);
    log.write(1, 1..=5);
    log.write(2, 3..=7);
    log.crash(Crash::Keep);

    // The hole hides that entries 3 to 5 were overwritten.
    let (path, first) = log.find(2, 3);
    let (_, last) = log.find(2, 5);
    log.zero(&path, first..last + 600);

    let salvage = log.salvage(LogPosition::default());
    assert_eq!(positions(&salvage), [1, 2, 3, 4, 5].map(|index| position(1, index)));
    assert_eq!(salvage.former_last, Some(position(2, 7)));
}

#[test]
fn unreadable_segment_is_a_hole() {
    let mut log = Fixture::new(0);
    log.write(1, 1..=20);
    log.crash(Crash::Keep);

    log.disk.inject(Fault::Unreadable(log.segments().remove(0)));

    assert_eq!(log.scrub(), Some(0));
    assert_eq!(log.salvage(position(1, 18)).entries.len(), 2);
}

#[test]
fn scrubbed_damage_is_retired_once_a_snapshot_covers_it() {
    let mut log = Fixture::new(0);
    log.write(1, 1..=15);
    assert_eq!(log.scrub(), None);

    log.lose_sector_of(1, 14);
    assert_eq!(log.scrub(), Some(1));

    assert!(!log.wal().retire(1).unwrap(), "replay still needs the segment");

    log.write(1, 16..=17);
    let state = HardState { term: Term(1), vote: MemberId(7), commit: LogIndex(17) };
    let conf_state = Some(ConfState::default());
    let snapshot = WalSnapshot { index: LogIndex(17), term: Term(1), conf_state };
    log.wal().append(&state, &[]).unwrap();
    log.wal().save_snapshot(&snapshot).unwrap();
    log.wal().release_to(snapshot.index).unwrap();

    assert!(log.wal().retire(1).unwrap());

    assert_eq!(log.scrub(), None);
    log.crash(Crash::Lose);
    assert_eq!(wal::valid_snapshots(&log.disk.shared(), Path::new(DIR)).unwrap(), [snapshot]);
    assert!(log.disk.list().iter().any(|path| path.to_string_lossy().ends_with(".wal.broken")));
}

/// The checksum does not cover a record's type.
#[test]
fn flipped_record_type_is_damage_or_harmless() {
    let mut log = Fixture::new(0);
    let conf_state = Some(ConfState { voters: vec![MemberId(7)], ..ConfState::default() });
    for term in 1..=3 {
        let first = Entry { data: Bytes::new(), ..entry(term, 2 * term - 1) };
        let commit = LogIndex(2 * term);
        let state = HardState { term: Term(term), vote: MemberId(7), commit };
        log.wal().append(&state, &[first, entry(term, commit.0)]).unwrap();

        let conf_state = conf_state.clone();
        log.wal()
            .save_snapshot(&WalSnapshot { index: commit, term: Term(term), conf_state })
            .unwrap();
        log.wal().sync().unwrap();
    }
    log.wal = None;

    let replay = || {
        let opened = Recovery::open(log.disk.shared(), Path::new(DIR), &WalSnapshot::default());
        opened.map(|(_, replay)| replay)
    };
    let intact = replay().unwrap();
    let path = &log.segments()[0];
    let bytes = log.disk.read_whole(path).unwrap();

    let mut offset = 0;
    let mut damaged = 0;
    while let len @ 1.. = usize::from(u16::from_le_bytes([bytes[offset], bytes[offset + 1]])) {
        // The type follows the length field and its protobuf key.
        let at = offset as u64 + 9;
        for bit in [1, 2, 4] {
            log.disk.corrupt(path, at, bit);
            match replay() {
                Err(wal::WalError::Corrupt { .. }) => damaged += 1,
                other => assert_eq!(other.unwrap(), intact, "bit {bit} at {at}"),
            }
            assert!(wal::salvage(&log.disk.shared(), Path::new(DIR), position(0, 0)).is_ok());
            log.disk.corrupt(path, at, bit);
        }
        offset += 8 + len.next_multiple_of(8);
    }
    assert!(damaged >= 45, "{damaged}");
}

#[test]
fn segment_that_has_lost_its_header_is_still_read_after_new_writes() {
    let mut log = Fixture::new(0);
    log.write(1, 1..=14);
    log.wal = None;
    let last = log.segments().pop().unwrap();
    assert_ne!(last, log.segments()[0]);
    log.zero(&last, 0..log.disk.read_whole(&last).unwrap().len());

    let disk = log.disk.shared();
    let open = || Wal::open(disk.clone(), Path::new(DIR), &WalSnapshot::default(), OPTIONS);
    let (wal, replay) = open().unwrap();
    let next = replay.entries.len() as u64 + 1;
    log.wal = Some(wal);
    log.write(2, next..=next);
    log.wal = None;

    assert_eq!(open().unwrap().1.entries.last(), Some(&entry(2, next)));
}
