//! The WAL's sync markers and `synced.tmp`.

use super::{assert_reproduces, empty_disk, entry, fixture, install};
use api::raft::HardState;
use api::{Lineage, LogIndex, MemberId, Term};
use std::path::Path;
use wal::{Loss, Recovery, Wal, WalOptions, WalSnapshot};

const DIR: &str = "/wal";
const SEGMENT: &str = "wal/0000000000000000-0000000000000000.wal";
const WATERMARK: &str = "wal/synced.tmp";
const SEGMENT_BYTES: u64 = 2048;
const LINEAGE: Lineage = Lineage(0x0123_4567_89ab_cdef);
/// The entries. Each is synced by itself.
const PAYLOADS: [&str; 3] = ["first entry", "second entry", "third entry"];

#[test]
fn sync_markers_and_watermark_are_reproduced() {
    let disk = empty_disk();
    let options = WalOptions {
        segment_bytes: SEGMENT_BYTES,
        sync_tag: Some(0x1234_5678),
        ..WalOptions::default()
    };
    let mut wal = Wal::create(disk.shared(), Path::new(DIR), "metadata".into(), options).unwrap();
    wal.set_lineage(LINEAGE).unwrap();

    let state = HardState { term: Term(5), vote: MemberId(7), commit: LogIndex(0) };
    for (index, payload) in (1..).zip(PAYLOADS) {
        wal.append(&state, &[entry(4, index, payload)]).unwrap();
        wal.sync().unwrap();
    }

    for name in [WATERMARK, SEGMENT] {
        assert_reproduces(name, &disk.read_whole(&Path::new("/").join(name)).unwrap());
    }
}

/// Returns the number of entries in `segment`, and what the fixture's watermark shows to be lost.
fn open(segment: &[u8]) -> (usize, Option<Loss>) {
    let disk = empty_disk();
    install(&disk, &Path::new("/").join(SEGMENT), segment);
    install(&disk, &Path::new("/").join(WATERMARK), &fixture(WATERMARK));

    let start = WalSnapshot::default();
    let (recovery, replay) = Recovery::open(disk.shared(), Path::new(DIR), &start).unwrap();
    assert_eq!(recovery.lineage().unwrap(), LINEAGE);

    (replay.entries.len(), recovery.find_loss().unwrap())
}

/// Returns the offset of the frame that follows the one with `payload`.
fn end_of(segment: &[u8], payload: &str) -> usize {
    let start = segment.windows(payload.len()).position(|window| window == payload.as_bytes());
    (start.unwrap() + payload.len()).next_multiple_of(size_of::<u64>())
}

#[test]
fn sync_markers_and_watermark_reveal_lost_records() {
    let intact = fixture(SEGMENT);
    assert_eq!(open(&intact), (PAYLOADS.len(), None));

    // Only the watermark shows that the end is missing.
    let mut truncated = intact.clone();
    truncated[end_of(&intact, PAYLOADS[1])..].fill(0);
    let (entries, loss) = open(&truncated);
    assert_eq!(entries, 2);
    assert!(!loss.unwrap().has_later_records);

    // The sync marker of the third batch shows that records follow the hole.
    let mut with_hole = intact.clone();
    with_hole[end_of(&intact, PAYLOADS[0])..end_of(&intact, PAYLOADS[1])].fill(0);
    let (entries, loss) = open(&with_hole);
    assert_eq!(entries, 1);
    assert!(loss.unwrap().has_later_records);
}
