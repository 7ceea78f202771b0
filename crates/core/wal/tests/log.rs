//! WAL tests on a simulated disk: byte format, round trips, a crash at every operation and
//! corruption at every offset.

use api::raft::{ConfState, Entry, EntryKind, HardState, Snapshot, SnapshotMetadata};
use api::{LogIndex, MemberId, Term};
use bytes::Bytes;
use disk::{Crash, Fault, SharedDisk, SimDisk, SimOptions};
use std::path::{Path, PathBuf};
use wal::snap::Snapshotter;
use wal::{Recovery, Replay, Wal, WalError, WalOptions, WalSnapshot, valid_snapshots};

const DIR: &str = "/m/wal";
const OPTIONS: WalOptions =
    WalOptions { segment_bytes: 2048, starts_small: false, buffer_bytes: 700, sync_tag: None };

fn sim(seed: u64) -> (SimDisk, SharedDisk) {
    let sim = SimDisk::new(SimOptions { seed, capacity: u64::MAX });
    let disk = sim.shared();
    disk.create_dir_all(Path::new("/m/snap"), 0o700).unwrap();
    disk.sync_dir(Path::new("/m")).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();

    (sim, disk)
}

fn metadata() -> Bytes {
    Bytes::from_static(&[0x08, 1, 0x10, 2])
}

fn entry(term: u64, index: u64, size: usize) -> Entry {
    let data: Vec<u8> = (0..size).map(|i| (i as u64 * 7 + index * 13 + term) as u8 | 1).collect();
    let kind = if index % 5 == 1 { EntryKind::ConfChange } else { EntryKind::Normal };
    Entry { term: Term(term), index: LogIndex(index), kind, data: data.into() }
}

fn start() -> WalSnapshot {
    WalSnapshot::default()
}

fn at(index: u64, term: u64) -> WalSnapshot {
    WalSnapshot {
        index: LogIndex(index),
        term: Term(term),
        conf_state: Some(ConfState { voters: vec![MemberId(1)], ..ConfState::default() }),
    }
}

fn open(disk: &SharedDisk, at: &WalSnapshot) -> Result<(Wal, Replay), WalError> {
    Wal::open(disk.clone(), Path::new(DIR), at, OPTIONS)
}

fn create(disk: &SharedDisk) -> Result<Wal, WalError> {
    Wal::create(disk.clone(), Path::new(DIR), metadata(), OPTIONS)
}

#[test]
fn new_segment_matches_go_format() {
    let (sim, disk) = sim(1);
    let mut wal = create(&disk).unwrap();
    wal.append(&HardState { term: Term(1), vote: MemberId::NONE, commit: LogIndex(1) }, &[])
        .unwrap();
    wal.sync().unwrap();

    let bytes =
        sim.read_whole(&Path::new(DIR).join("0000000000000000-0000000000000000.wal")).unwrap();
    assert_eq!(bytes.len(), 2048);
    assert_eq!(bytes[..16], [4, 0, 0, 0, 0, 0, 0, 0x84, 0x08, 4, 0x10, 0, 0, 0, 0, 0]);
    assert_eq!(bytes[24..27], [0x08, 1, 0x10]);

    let tail = bytes.iter().rposition(|b| *b != 0).unwrap() + 1;
    assert!(
        bytes[..tail].windows(6).any(|w| w == [0x1a, 4, 0x08, 0, 0x10, 0]),
        "missing snapshot record {{0, 0}}"
    );
    assert!(
        bytes[..tail].windows(8).any(|w| w == [0x1a, 6, 0x08, 1, 0x10, 0, 0x18, 1]),
        "missing HardState record"
    );
}

#[test]
fn reads_segment_written_by_go() {
    let (_sim, disk) = sim(1);
    disk.create_dir_all(Path::new(DIR), 0o700).unwrap();
    let fixture = include_bytes!("fixtures/go-3.7.wal");
    let path = Path::new(DIR).join("0000000000000000-0000000000000000.wal");
    disk.open(&path, disk::OpenOptions::create()).unwrap().write_at(fixture, 0).unwrap();

    let replay = Wal::read_only(&disk, Path::new(DIR), &start()).unwrap();
    assert!(replay.entries.len() >= 4 && replay.hard_state.commit >= LogIndex(4), "{replay:?}");
    assert_eq!(replay.entries[0].kind, EntryKind::ConfChange);
    assert!(replay.entries.iter().any(|e| e.data.windows(5).any(|w| w == b"hello")));
    assert_eq!(valid_snapshots(&disk, Path::new(DIR)).unwrap(), [start()]);

    // Writing the same metadata and first entry with this crate must give the same bytes as the Go
    // fixture.
    let (again, disk) = second_sim();
    let mut wal =
        Wal::create(disk.clone(), Path::new(DIR), replay.metadata.clone(), WalOptions::default())
            .unwrap();
    wal.append(&HardState::default(), &replay.entries[..1]).unwrap();
    wal.sync().unwrap();

    let ours = again.read_whole(&path).unwrap();
    let used = ours.iter().rposition(|b| *b != 0).unwrap();
    assert_eq!(ours[..used], fixture[..used]);
}

fn second_sim() -> (SimDisk, SharedDisk) {
    sim(2)
}

#[test]
fn records_round_trip_across_segments() {
    let (sim, disk) = sim(1);
    let mut wal = create(&disk).unwrap();
    let entries: Vec<Entry> = (1..=60).map(|i| entry(1, i, (i as usize * 37) % 400)).collect();

    for e in &entries {
        wal.append(
            &HardState { term: Term(1), vote: MemberId(1), commit: e.index - 1 },
            std::slice::from_ref(e),
        )
        .unwrap();
        wal.prepare_next().unwrap();
        wal.sync().unwrap();
    }

    wal.save_snapshot(&at(40, 1)).unwrap();
    wal.append(&HardState::default(), &[entry(2, 58, 9)]).unwrap();
    wal.close().unwrap();

    assert!(
        sim.list().len() > 4
            && sim.list().iter().all(|p| p.extension().is_some_and(|e| e == "wal"))
    );
    assert_eq!(valid_snapshots(&disk, Path::new(DIR)).unwrap(), [start(), at(40, 1)]);

    let mut expected = entries[..57].to_vec();
    expected.push(entry(2, 58, 9));
    let whole = Wal::read_only(&disk, Path::new(DIR), &start()).unwrap();
    assert_eq!((whole.entries, whole.metadata), (expected.clone(), metadata()));

    let (mut wal, replay) = open(&disk, &at(40, 1)).unwrap();
    assert_eq!(replay.entries, expected[40..]);
    assert_eq!(
        replay.hard_state,
        HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(59) }
    );

    assert!(matches!(open(&disk, &at(40, 1)), Err(WalError::Locked { .. })));
    assert!(matches!(
        Wal::read_only(&disk, Path::new(DIR), &at(40, 2)),
        Err(WalError::SnapshotMismatch { .. })
    ));
    assert!(matches!(
        Wal::read_only(&disk, Path::new(DIR), &at(41, 1)),
        Err(WalError::SnapshotNotFound { .. })
    ));

    let before = sim.list().len();
    wal.release_to(LogIndex(40)).unwrap();
    wal.purge(before - 2).unwrap();
    assert_eq!(sim.list().len(), before - 2);

    wal.purge(1).unwrap();
    assert!(sim.list().len() > 1, "purge must keep locked segments");

    drop(wal);
    assert_eq!(open(&disk, &at(40, 1)).unwrap().1.entries, expected[40..]);
}

/// Regression test for cluster simulator seed 11917: when a member's raft log ended at its
/// snapshot, replay resurrected entries that a leader had overwritten.
#[test]
fn replay_from_snapshot_drops_overwritten_entries() {
    let (_sim, disk) = sim(1);
    let mut wal = create(&disk).unwrap();
    let append = |wal: &mut Wal, term, range: std::ops::RangeInclusive<u64>| {
        let entries: Vec<Entry> = range.map(|index| entry(term, index, 9)).collect();
        wal.append(
            &HardState { term: Term(term), vote: MemberId(1), commit: LogIndex(1) },
            &entries,
        )
        .unwrap();
        wal.sync().unwrap();
    };

    append(&mut wal, 1, 1..=13);
    append(&mut wal, 2, 5..=9);
    wal.save_snapshot(&at(9, 2)).unwrap();
    drop(wal);

    let (mut wal, replay) = open(&disk, &at(9, 2)).unwrap();
    assert_eq!(replay.entries, []);
    append(&mut wal, 3, 10..=11);

    // A snapshot from the leader replaces the whole raft log.
    wal.save_snapshot(&at(10, 4)).unwrap();
    drop(wal);

    assert_eq!(
        Wal::read_only(&disk, Path::new(DIR), &at(9, 2)).unwrap().entries,
        [entry(3, 10, 9), entry(3, 11, 9)]
    );
    assert_eq!(open(&disk, &at(10, 4)).unwrap().1.entries, []);
}

/// Leaders of several terms overwrite the member's entries at and after the index of its later
/// snapshot.
#[test]
fn replay_drops_entries_appended_after_overwritten_entries() {
    // Each case lists the term and index range of each append, then the entries expected after the
    // snapshot at index 5, term 5.
    type History<'a> = &'a [(u64, std::ops::RangeInclusive<u64>)];
    let cases: [(History<'_>, &[(u64, u64)]); 5] = [
        (&[(4, 1..=6), (6, 7..=7), (5, 5..=5)], &[]),
        (&[(4, 1..=5), (6, 6..=7), (5, 5..=5)], &[]),
        (&[(4, 1..=5), (6, 6..=7), (5, 5..=5), (8, 6..=6)], &[(8, 6)]),
        (&[(3, 1..=4), (5, 5..=6), (6, 7..=8), (7, 7..=7)], &[(5, 6), (7, 7)]),
        // No appended entry has index 5 and term 5, so here the snapshot came from the leader and
        // replaces the whole log.
        (&[(4, 1..=6), (6, 7..=7)], &[]),
    ];

    for (history, expected) in cases {
        let (_sim, disk) = sim(1);
        let mut wal = create(&disk).unwrap();

        for (term, range) in history {
            let entries: Vec<Entry> = range.clone().map(|index| entry(*term, index, 9)).collect();
            wal.append(
                &HardState { term: Term(8), vote: MemberId(1), commit: LogIndex(5) },
                &entries,
            )
            .unwrap();
        }
        wal.save_snapshot(&at(5, 5)).unwrap();

        let found = |disk: &SharedDisk| -> Vec<(u64, u64)> {
            let replay = Wal::read_only(disk, Path::new(DIR), &at(5, 5)).unwrap();
            replay.entries.iter().map(|entry| (entry.term.0, entry.index.0)).collect()
        };
        assert_eq!(found(&disk), expected, "{history:?}");

        // Entries appended after the snapshot are replayed.
        wal.append(&HardState::default(), &[entry(9, 6, 9), entry(9, 7, 9)]).unwrap();
        wal.sync().unwrap();
        assert_eq!(found(&disk), [(9, 6), (9, 7)], "{history:?}");
    }
}

#[test]
fn failed_sync_poisons_wal_and_reopen_persists_tail() {
    let (sim, disk) = sim(1);
    let mut wal = create(&disk).unwrap();

    // The entry must span several pages, because truncating the file would rewrite the last page
    // anyway.
    wal.append(
        &HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(0) },
        &[entry(1, 1, 9000)],
    )
    .unwrap();

    sim.inject(Fault::Sync { after: 0 });
    assert!(matches!(wal.sync(), Err(WalError::Io { .. })));
    assert!(matches!(wal.sync(), Err(WalError::Poisoned { .. })));

    assert!(matches!(
        wal.append(&HardState::default(), &[entry(1, 2, 1)]),
        Err(WalError::Poisoned { .. })
    ));

    drop(wal);
    let (_, replay) = open(&disk, &start()).unwrap();
    assert_eq!(replay.entries, [entry(1, 1, 9000)]);

    sim.reboot(Crash::Lose);
    assert_eq!(
        open(&disk, &start()).unwrap().1.entries,
        [entry(1, 1, 9000)],
        "entries returned by open must be durable"
    );
}

#[test]
fn open_zeroes_tail_again_after_failed_sync() {
    const PAGE: u64 = 4096;
    let (sim, disk) = sim(1);
    let options = WalOptions { segment_bytes: 4 * PAGE, ..OPTIONS };
    let mut wal = Wal::create(disk.clone(), Path::new(DIR), metadata(), options).unwrap();
    append_one_by_one(&mut wal, 1..=3);
    drop(wal);

    // Simulate a torn write whose first sectors were lost in a power failure.
    let path = sim.list()[0].clone();
    let file = disk.open(&path, disk::OpenOptions::write()).unwrap();
    file.write_at(&[7; 512], 2 * PAGE).unwrap();
    file.sync_data().unwrap();

    sim.inject(Fault::Evict);
    sim.inject(Fault::Sync { after: 0 });
    let open = || {
        Wal::open(disk.clone(), Path::new(DIR), &start(), options)
            .map(|(_, replay)| replay.entries.len())
    };

    assert!(matches!(open(), Err(WalError::Io { .. })));
    assert_eq!(open().unwrap(), 3);

    sim.reboot(Crash::Lose);
    let unused = &sim.read_whole(&path).unwrap()[PAGE as usize..];
    assert!(
        unused.iter().all(|byte| *byte == 0),
        "the segment must be zeroed after the last record"
    );
}

/// The batches appended to the WAL, and how many of them were synced.
#[derive(Default)]
struct Model {
    appended: Vec<Vec<Entry>>,
    synced: usize,
    created: bool,
}

/// Runs a fixed workload until it completes or the disk crashes.
fn run_workload(disk: &SharedDisk, model: &mut Model) -> Result<(), WalError> {
    let mut wal = create(disk)?;
    model.created = true;

    for round in 0..14u64 {
        let state = HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(round * 2) };
        let entries =
            [entry(1, round * 2 + 1, (round as usize * 97) % 900), entry(1, round * 2 + 2, 600)];
        model.appended.push(entries.to_vec());
        wal.append(&state, &entries)?;

        if round % 3 == 1 {
            wal.flush()?;
            continue;
        }

        wal.sync()?;
        model.synced = model.appended.len();

        if round == 6 {
            wal.save_snapshot(&at(8, 1))?;
            wal.release_to(LogIndex(8))?;
        }
        if round == 8 {
            wal.prepare_next()?;
        }
    }

    wal.close()?;
    model.synced = model.appended.len();
    Ok(())
}

#[test]
fn crash_at_any_operation_recovers_a_prefix_with_all_synced_entries() {
    for crash in [Crash::Lose, Crash::Random, Crash::Keep] {
        for n in 0.. {
            let (sim, disk) = sim(n * 31 + 7);
            let mut model = Model::default();

            sim.crash_after(n);
            let finished = run_workload(&disk, &mut model).is_ok();
            sim.reboot(crash);

            check_recovery(&sim, &disk, &model, crash, n);
            if finished {
                break;
            }
        }
    }
}

/// Reopens the WAL, crashing once more during the repair, and compares its contents with the model.
fn check_recovery(sim: &SimDisk, disk: &SharedDisk, model: &Model, crash: Crash, n: u64) {
    if !model.created && !wal::exists(disk, Path::new(DIR)).unwrap() {
        let wal = create(disk).unwrap();
        drop(wal);
        return;
    }

    sim.crash_after(n % 5);
    let _ = open(disk, &start());
    sim.reboot(crash);

    let (mut wal, replay) =
        open(disk, &start()).unwrap_or_else(|e| panic!("{crash:?} after {n}: {e}"));

    let all: Vec<Entry> = model.appended.concat();
    let synced: usize = model.appended[..model.synced].iter().map(Vec::len).sum();
    assert!(
        replay.entries.len() >= synced,
        "{crash:?} after {n}: {} of {synced}",
        replay.entries.len()
    );
    assert_eq!(replay.entries, all[..replay.entries.len()], "{crash:?} after {n}");
    assert_eq!(replay.metadata, metadata());

    let next = entry(2, replay.entries.len() as u64 + 1, 300);
    wal.append(&HardState { term: Term(2), ..replay.hard_state }, std::slice::from_ref(&next))
        .unwrap();
    wal.sync().unwrap();

    sim.reboot(Crash::Lose);
    let after = Wal::read_only(disk, Path::new(DIR), &start()).unwrap();
    assert_eq!(after.entries.last(), Some(&next));
    assert_eq!(after.entries.len(), replay.entries.len() + 1);
}

#[test]
fn flipped_bits_are_reported_or_harmless() {
    let (sim, disk) = sim(1);
    let mut model = Model::default();
    run_workload(&disk, &mut model).unwrap();
    let all = model.appended.concat();

    let mut reported = 0;
    for path in sim.list() {
        for offset in 0..sim.read_whole(&path).unwrap().len() as u64 {
            let xor = 1 << (offset % 8);
            sim.corrupt(&path, offset, xor);

            match Wal::read_only(&disk, Path::new(DIR), &start()) {
                Ok(replay) => {
                    assert_eq!(replay.entries, all[..replay.entries.len()], "{path:?} {offset}")
                }
                Err(_) => reported += 1,
            }

            sim.corrupt(&path, offset, xor);
        }
    }

    assert!(reported > 5000, "{reported}");
}

#[test]
fn truncation_is_tolerated_only_in_last_segment() {
    let (sim, disk) = sim(1);
    run_workload(&disk, &mut Model::default()).unwrap();
    let paths: Vec<PathBuf> = sim.list();

    for (i, path) in paths.iter().enumerate() {
        let whole = sim.read_whole(path).unwrap();
        let file = disk.open(path, disk::OpenOptions::write()).unwrap();

        for len in (1..whole.len() as u64).step_by(13) {
            file.set_len(len).unwrap();
            let result = Wal::read_only(&disk, Path::new(DIR), &start());
            if i > 0 && i + 1 == paths.len() {
                assert!(result.is_ok(), "{len}: {:?}", result.err());
            }
            if i + 1 < paths.len() {
                assert!(result.is_err(), "{path:?} {len}");
            }

            file.write_at(&whole, 0).unwrap();
        }
    }
}

#[test]
fn snap_files_round_trip_and_corrupted_ones_are_rejected() {
    let (sim, disk) = sim(1);
    let dir = Path::new("/m/snap");
    let snaps = Snapshotter::new(disk.clone(), dir);
    let make = |index| Snapshot {
        data: Bytes::from(vec![7; 100]),
        metadata: SnapshotMetadata {
            conf_state: at(1, 1).conf_state.unwrap(),
            index,
            term: Term(2),
        },
    };

    for index in [5, 6, 7] {
        snaps.save(&make(LogIndex(index))).unwrap();
    }
    sim.reboot(Crash::Lose);

    assert_eq!(snaps.list().unwrap()[0], "0000000000000002-0000000000000007.snap");
    let name = "0000000000000002-0000000000000006.snap";
    assert_eq!(snaps.load(name).unwrap(), make(LogIndex(6)));

    sim.corrupt(&dir.join(name), 20, 1);
    assert!(matches!(snaps.load(name), Err(WalError::Corrupt { .. })));

    disk.open(&dir.join("tmp123"), disk::OpenOptions::create()).unwrap();
    disk.open(&dir.join("0000000000000004.snap.db"), disk::OpenOptions::create()).unwrap();
    disk.open(&dir.join("0000000000000006.snap.db"), disk::OpenOptions::create()).unwrap();
    snaps.remove_orphans(Some(LogIndex(6))).unwrap();

    assert!(
        sim.list().iter().any(|p| p.ends_with("0000000000000006.snap.db")),
        "the database snapshot to be installed must be kept"
    );
    assert!(
        !sim.list().iter().any(|p| p.ends_with("0000000000000004.snap.db")),
        "an orphaned database snapshot must be deleted"
    );

    for name in ["0000000000000008.snap.db", "0000000000000009.snap.db"] {
        disk.open(&dir.join(name), disk::OpenOptions::create()).unwrap();
    }
    snaps.purge(1, LogIndex(8), LogIndex(5)).unwrap();
    assert_eq!(
        snaps.list().unwrap().len(),
        3,
        "snapshot 5 must be kept because it is the newest in the WAL"
    );

    snaps.purge(1, LogIndex(8), LogIndex(7)).unwrap();
    assert_eq!(snaps.list().unwrap(), ["0000000000000002-0000000000000007.snap"]);
    assert!(
        sim.list().iter().any(|p| p.ends_with("0000000000000009.snap.db")),
        "a database snapshot ahead of the applied index must be kept"
    );
    assert_eq!(sim.list().len(), 2);
}

#[test]
fn snap_file_that_does_not_fit_leaves_nothing_behind() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: 0 });
    let dir = Path::new("/snap");
    sim.shared().create_dir_all(dir, 0o700).unwrap();

    let conf_state = at(1, 1).conf_state.unwrap();
    let metadata = SnapshotMetadata { conf_state, index: LogIndex(5), term: Term(2) };
    let snapshot = Snapshot { data: Bytes::from_static(b"members"), metadata };
    let error = Snapshotter::new(sim.shared(), dir).save(&snapshot).unwrap_err();

    assert!(error.to_string().contains("write to"), "{error}");
    assert_eq!(sim.list(), Vec::<PathBuf>::new());
}

/// Appends and syncs entries one at a time, each with a `HardState` that commits the previous one,
/// as a single-voter cluster does.
fn append_one_by_one(wal: &mut Wal, entries: std::ops::RangeInclusive<u64>) {
    for index in entries {
        wal.append(
            &HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(index - 1) },
            &[entry(1, index, 40)],
        )
        .unwrap();
        wal.sync().unwrap();
    }
}

#[test]
fn later_commits_distinguish_corrupted_length_from_torn_write() {
    let (sim, disk) = sim(3);
    let mut wal = create(&disk).unwrap();
    append_one_by_one(&mut wal, 1..=12);
    drop(wal);
    sim.reboot(Crash::Keep);

    let path = Path::new(DIR).join("0000000000000000-0000000000000000.wal");
    let (clean, _) = Recovery::open(disk.clone(), Path::new(DIR), &start()).unwrap();
    assert_eq!(clean.torn_record().unwrap(), None);
    assert_eq!(Wal::inspect(&disk, Path::new(DIR), &start()).unwrap().1, None);
    drop(clean);

    let bytes = disk.read(&path, 1 << 20).unwrap();

    // For each frame in turn, flip a bit so that its length extends past the end of the file.
    let mut at = 0;
    let mut detected = 0;
    while let Some(head) = bytes.get(at..at + 8).filter(|head| head.iter().any(|b| *b != 0)) {
        let word = u64::from_le_bytes(head.try_into().unwrap());
        let size = (word & 0xff_ffff_ffff_ffff) as usize;

        assert!(sim.corrupt(&path, at as u64 + 3, 0x08));
        if let Ok((recovery, replay)) = Recovery::open(disk.clone(), Path::new(DIR), &start()) {
            let torn = recovery
                .torn_record()
                .unwrap()
                .expect("a length past the end of the file must be reported as a torn record");
            assert_eq!(torn.offset, at as u64);

            let last = replay.entries.last().map_or(LogIndex(0), |e| e.index);
            // Corruption in the last two entries is undetectable, because no verifiable record with
            // a higher commit index follows them.
            assert!(torn.commit > last || last >= LogIndex(10), "at {at}: {torn:?}, last {last}");
            detected += usize::from(torn.commit > last);

            // The read-only `Wal::inspect` must report the same replay and torn record as
            // `Recovery`.
            assert_eq!(
                Wal::inspect(&disk, Path::new(DIR), &start()).unwrap(),
                (replay, Some(torn))
            );
        }

        assert!(sim.corrupt(&path, at as u64 + 3, 0x08));
        at += 8 + size.next_multiple_of(8);
    }

    assert!(detected > 15, "{detected}");
}

#[test]
fn torn_write_is_not_followed_by_a_higher_commit_index() {
    for seed in 0..40 {
        let (sim, disk) = sim(seed);
        let mut wal = create(&disk).unwrap();
        append_one_by_one(&mut wal, 1..=5);

        // Write one large batch without a final sync, so that the crash below keeps only some of
        // its sectors.
        let batch: Vec<_> = (6..=40).map(|index| entry(1, index, 700)).collect();
        wal.append(&HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(5) }, &batch)
            .unwrap();
        wal.flush().unwrap();
        drop(wal);
        sim.reboot(Crash::Random);

        let Ok((recovery, replay)) = Recovery::open(disk.clone(), Path::new(DIR), &start()) else {
            continue;
        };

        let last = replay.entries.last().map_or(LogIndex(0), |e| e.index);
        if let Some(torn) = recovery.torn_record().unwrap() {
            assert!(torn.commit <= last, "seed {seed}: {torn:?}, last {last}");
        }

        recovery.finish(WalOptions::default()).unwrap();
    }
}

#[test]
fn full_disk_fails_preallocation_but_not_appends() {
    let (sim, disk) = sim(1);
    let mut wal = create(&disk).unwrap();

    sim.inject(Fault::Full(0));
    assert!(wal.prepare_next().is_err());
    assert!(
        disk.read_dir(Path::new(DIR)).unwrap().iter().all(|name| !name.ends_with(".tmp")),
        "a failed preallocation must not leave a temporary file"
    );

    append_one_by_one(&mut wal, 1..=3);
    sim.inject(Fault::Heal);
    wal.prepare_next().unwrap();
    assert_eq!(wal.tail_space(), None);

    drop(wal);
    assert_eq!(open(&disk, &start()).unwrap().1.entries.len(), 3);
}

#[test]
fn torn_segment_is_backed_up_unless_disk_is_full() {
    for fault in [Fault::Heal, Fault::Full(0)] {
        let (sim, disk) = sim(1);
        let mut wal = create(&disk).unwrap();
        append_one_by_one(&mut wal, 1..=3);
        drop(wal);

        let path = Path::new(DIR).join("0000000000000000-0000000000000000.wal");
        let bytes = disk.read(&path, 1 << 20).unwrap();
        let mut end = 0;
        while let size @ 1.. =
            u64::from_le_bytes(bytes[end..end + 8].try_into().unwrap()) & 0xff_ffff_ffff_ffff
        {
            end += 8 + (size as usize).next_multiple_of(8);
        }

        // Append a length field that extends past the end of the file.
        let file = disk.open(&path, disk::OpenOptions::write()).unwrap();
        file.write_at(&(1_u64 << 27).to_le_bytes(), end as u64).unwrap();
        sim.reboot(Crash::Keep);
        sim.inject(fault.clone());

        assert_eq!(open(&disk, &start()).unwrap().1.entries.len(), 3);
        let copied =
            sim.list().iter().any(|path| path.extension().is_some_and(|end| end == "broken"));
        assert_eq!(copied, fault == Fault::Heal);
    }
}

/// The member crashes between recording a leader's snapshot and the `HardState` that commits it.
/// After the restart, the leader replicates the entries instead.
#[test]
fn valid_snapshots_excludes_snapshot_that_was_never_installed() {
    let (_sim, disk) = sim(1);
    let mut wal = create(&disk).unwrap();
    append_one_by_one(&mut wal, 1..=5);

    wal.save_snapshot(&at(4, 1)).unwrap();
    wal.save_snapshot(&at(9, 1)).unwrap();
    append_one_by_one(&mut wal, 6..=12);

    assert_eq!(valid_snapshots(&disk, Path::new(DIR)).unwrap(), [start(), at(4, 1)]);
}

#[test]
fn create_accepts_existing_empty_directory() {
    let (_, disk) = sim(1);
    disk.create_dir_all(Path::new(DIR), 0o700).unwrap();

    let mut wal = create(&disk).unwrap();
    append_one_by_one(&mut wal, 1..=3);
    drop(wal);

    assert_eq!(open(&disk, &start()).unwrap().1.entries.len(), 3);
}

/// Even if the disk fills up, preallocated space covers the capacity that `append_capacity`
/// reports.
#[test]
fn appends_within_capacity_succeed_on_full_disk() {
    for size in [100, 500, 900] {
        let (sim, disk) = sim(1);
        let mut wal = create(&disk).unwrap();
        wal.prepare_next().unwrap();
        sim.inject(Fault::Full(0));

        let mut index = 0;
        while wal.append_capacity(0) >= (size + wal::RECORD_OVERHEAD_BYTES) as u64 {
            index += 1;
            let state = HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(index - 1) };
            wal.append(&state, &[entry(1, index, size)]).unwrap();
            wal.sync().unwrap();
        }

        assert!(
            index as usize * size > 2048,
            "{index} entries of {size} bytes do not fill a segment"
        );

        drop(wal);
        // The WAL must also reopen while the disk is still full.
        assert_eq!(open(&disk, &start()).unwrap().1.entries.len(), index as usize);
    }
}

#[test]
fn create_ignores_lost_and_found_directory() {
    let (_sim, disk) = sim(1);
    disk.create_dir_all(&Path::new(DIR).join("lost+found"), 0o700).unwrap();
    append_one_by_one(&mut create(&disk).unwrap(), 1..=3);
    assert_eq!(open(&disk, &start()).unwrap().1.entries.len(), 3);
}

#[test]
fn only_small_writes_trigger_zeroing_ahead() {
    // Each case gives the segment size, the number and size of the entries, and the expected number
    // of zeroing writes. 300 entries of 1000 bytes span three 128 KiB steps, or four steps in the
    // smaller segment, where a step is a quarter of its size.
    for (segment, count, size, zeroings) in
        [(999_000, 300, 1000, 3), (350_000, 300, 1000, 4), (350_000, 30, 10_000, 0)]
    {
        let (sim, disk) = sim(1);
        let options = WalOptions { segment_bytes: segment as u64, ..WalOptions::default() };
        let mut wal = Wal::create(disk.clone(), Path::new(DIR), metadata(), options).unwrap();

        let before = sim.operations();
        let entries: Vec<Entry> = (1..=count).map(|index| entry(1, index, size)).collect();
        for one in entries.chunks(1) {
            wal.append(&HardState::default(), one).unwrap();
            wal.sync().unwrap();
        }

        assert_eq!(
            sim.operations() - before,
            2 * count + zeroings,
            "expected one write and one sync per {size}-byte entry, plus the zeroing writes"
        );

        sim.reboot(Crash::Lose);
        assert_eq!(
            sim.read_whole(&sim.list()[0]).unwrap().len(),
            segment,
            "zeroing must not grow the segment"
        );
        assert_eq!(Wal::read_only(&disk, Path::new(DIR), &start()).unwrap().entries, entries);
    }
}

#[test]
fn zeroing_ahead_ignores_disk_full_but_not_io_errors() {
    for (fault, succeeds) in
        [(Fault::FullWrite { after: 1 }, true), (Fault::Write { after: 1 }, false)]
    {
        let (sim, disk) = sim(1);
        let mut wal = create(&disk).unwrap();

        sim.inject(fault);
        wal.append(&HardState::default(), &[entry(1, 1, 10)]).unwrap();
        assert_eq!([wal.sync().is_ok(), wal.sync().is_ok()], [succeeds; 2]);

        sim.reboot(Crash::Lose);
        assert_eq!(open(&disk, &start()).unwrap().1.entries.len(), usize::from(succeeds));
    }
}

#[test]
fn counters_that_would_overflow_are_reported_as_corruption() {
    let cases: [fn(&mut Wal, &SharedDisk); 3] = [
        |wal, _| {
            wal.append(
                &HardState { term: Term::MAX, vote: MemberId::NONE, commit: LogIndex(1) },
                &[],
            )
            .unwrap()
        },
        |wal, _| wal.save_snapshot(&at(u64::MAX, 1)).unwrap(),
        |_, disk| {
            let path = |seq: u64| Path::new(DIR).join(format!("{seq:016x}-{:016x}.wal", 0));
            disk.rename(&path(0), &path(u64::MAX)).unwrap();
        },
    ];

    for corrupt in cases {
        let (_sim, disk) = sim(1);
        let mut wal = create(&disk).unwrap();
        append_one_by_one(&mut wal, 1..=2);

        corrupt(&mut wal, &disk);
        wal.close().unwrap();

        for snapshot in [start(), at(u64::MAX, 1)] {
            assert!(matches!(open(&disk, &snapshot), Err(WalError::Corrupt { .. })));
        }
    }
}

#[test]
fn append_that_breaks_an_invariant_panics_before_writing() {
    let state = HardState { term: Term(2), vote: MemberId(1), commit: LogIndex(1) };
    for (next, entries, expected) in [
        (state, vec![entry(2, 0, 1)], "does not continue"),
        (state, vec![entry(2, 3, 1)], "does not continue"),
        (state, vec![entry(2, 2, 1), entry(2, 4, 1)], "not contiguous"),
        (state, vec![entry(2, 2, 1), entry(1, 3, 1)], "term decreases"),
        (HardState { term: Term(1), ..state }, vec![entry(1, 2, 1)], "term regresses"),
        (HardState { commit: LogIndex(0), ..state }, vec![], "commit index regresses"),
        (HardState { vote: MemberId(2), ..state }, vec![], "vote changes"),
    ] {
        let (_sim, disk) = sim(1);
        let mut wal = create(&disk).unwrap();
        wal.append(&state, &[entry(1, 1, 1)]).unwrap();

        let append = std::panic::AssertUnwindSafe(|| wal.append(&next, &entries));
        let message = std::panic::catch_unwind(append).unwrap_err().downcast::<String>().unwrap();
        assert!(message.contains(expected), "{message}");

        wal.close().unwrap();
        let replay = open(&disk, &start()).unwrap().1;
        assert_eq!((replay.hard_state, replay.entries.len()), (state, 1));
    }
}

const GROWING: WalOptions = WalOptions { segment_bytes: 64_000, starts_small: true, ..OPTIONS };

#[test]
fn small_segment_grows_and_is_closed_at_the_full_size() {
    let (sim, disk) = sim(1);
    let mut wal = Wal::create(disk.clone(), Path::new(DIR), metadata(), GROWING).unwrap();
    assert_eq!(wal.tail_bytes(), 8000);

    // The first entry passes the preallocated end.
    for (index, size, allocated) in [(1, 9000, 16_000), (2, 100, 16_000), (3, 50_000, 64_000)] {
        wal.append(&HardState::default(), &[entry(1, index, size)]).unwrap();
        wal.sync().unwrap();
        wal.grow(u64::MAX).unwrap();
        assert_eq!(wal.tail_bytes(), allocated);
    }
    assert_eq!(wal.segments_from(LogIndex(1)).unwrap(), 1);

    drop(wal);
    sim.crash_now();
    sim.reboot(Crash::Lose);
    let (_, replay) = Wal::open(sim.shared(), Path::new(DIR), &start(), GROWING).unwrap();
    assert_eq!(replay.entries.len(), 3);
}

#[test]
fn small_segment_reopens_on_a_full_disk_and_takes_its_share_of_a_small_one() {
    let (sim, disk) = sim(1);
    Wal::create(disk.clone(), Path::new(DIR), metadata(), GROWING).unwrap().close().unwrap();

    sim.inject(Fault::Full(0));
    let (mut wal, _) = Wal::open(disk, Path::new(DIR), &start(), GROWING).unwrap();
    wal.append(&HardState::default(), &[entry(1, 1, 6000)]).unwrap();
    wal.sync().unwrap();
    assert!(wal.grow(0).unwrap_err().is_disk_full());
    assert!((1000..2000).contains(&wal.append_capacity(30_000)));

    sim.inject(Fault::Full(200_000));
    wal.grow(200_000).unwrap();
    assert!(!wal.is_growing());
}
