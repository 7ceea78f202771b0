//! Fuzzes the on-disk formats: WAL segments and their file names, `.snap` files, backend pages and
//! the index checkpoint.

use super::fixtures::{DB, disk, entry, read, store_options, write};
use super::peers::snapshot;
use super::{EMPTY, checked_ok, texts};
use crate::Target;
use api::pb::{etcdserverpb as pb, snappb, walpb};
use api::raft::{ConfState, Entry, EntryKind, HardState};
use api::{LogIndex, MemberId, Term};
use bolt::Fill;
use bytes::Bytes;
use prost::Message as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use wal::{Wal, WalOptions, WalSnapshot};

pub const WAL_SEGMENT: Target = Target {
    name: "wal",
    corpus: wal_corpus,
    fixup: Some(fix_wal_checksums),
    run: wal_segment,
    ..EMPTY
};

pub const WAL_NAMES: Target = Target {
    name: "wal-names",
    dictionary: &[
        "-",
        ".wal",
        ".tmp",
        "0",
        "f",
        "\n",
        "g",
        "ffffffffffffffff",
        "0000000000000001",
        "é",
        ".",
    ],
    corpus: || {
        texts(&[
            "0000000000000000-0000000000000000.wal\n0000000000000001-0000000000000009.wal",
            "0000000000000000-0000000000000000.wal\n0.tmp\n0000000000000001-0000000000000009.wal.\
             broken",
        ])
    },
    run: wal_names,
    ..EMPTY
};

pub const SNAP: Target = Target {
    name: "snap-file",
    corpus: snap_corpus,
    fixup: Some(fix_snap_checksum),
    run: snap,
    ..EMPTY
};

pub const BACKEND: Target = Target {
    name: "backend",
    corpus: page_corpus,
    fixup: Some(|input| {
        fix_meta_checksum(input, 0);
        fix_meta_checksum(input, 1024);
    }),
    run: backend,
    ..EMPTY
};

pub const CHECKPOINT: Target = Target {
    name: "index-checkpoint",
    corpus: || vec![CHECKPOINTED.1.clone()],
    run: checkpoint,
    ..EMPTY
};

const WAL: &str = "/wal";
const SEGMENT: &str = "/wal/0000000000000000-0000000000000000.wal";

fn wal_options() -> WalOptions {
    WalOptions { segment_bytes: 4096, ..WalOptions::default() }
}

fn origin() -> WalSnapshot {
    WalSnapshot { index: LogIndex(0), term: Term(0), conf_state: None }
}

/// Returns a WAL segment with entries, hard states and a snapshot record, both without and with
/// trailing preallocated space.
fn wal_corpus() -> Vec<Vec<u8>> {
    let disk = disk();
    let options = WalOptions { segment_bytes: 1 << 20, ..WalOptions::default() };
    let mut wal = Wal::create(disk.clone(), Path::new(WAL), Bytes::from_static(b"meta"), options)
        .expect("failed to create the WAL");
    let entries: Vec<Entry> =
        (1..20).map(|i| entry(i, vec![b'e'; usize::try_from(i * 7).unwrap_or(1)])).collect();
    wal.append(&HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(5) }, &entries)
        .expect("failed to append to the WAL");
    wal.sync().expect("failed to sync the WAL");
    wal.save_snapshot(&WalSnapshot {
        index: LogIndex(5),
        term: Term(1),
        conf_state: Some(ConfState::default()),
    })
    .expect("failed to write a snapshot record");
    wal.append(&HardState::default(), &[entry(20, vec![])]).expect("failed to append to the WAL");
    wal.append(
        &HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(19) },
        &[entry(20, b"again".to_vec())],
    )
    .expect("failed to append to the WAL");
    wal.sync().expect("failed to sync the WAL");
    drop(wal);
    let segment = read(&disk, Path::new(SEGMENT));
    let end = segment.iter().rposition(|b| *b != 0).map_or(0, |at| at + 1);
    vec![segment[..end.next_multiple_of(8)].to_vec(), segment[..4096].to_vec()]
}

/// Opens the input as a WAL segment, appends an entry, and checks that the entry is there after
/// reopening.
fn wal_segment(input: &[u8]) -> bool {
    let disk = disk();
    write(&disk, Path::new(SEGMENT), input);
    drop(checked_ok(wal::valid_snapshots(&disk, Path::new(WAL))));
    let read = checked_ok(Wal::read_only(&disk, Path::new(WAL), &origin()));
    let mut seen = 0;
    drop(checked_ok(wal::inspect(&disk, Path::new(WAL), &mut |_| seen += 1)));
    assert!(seen <= input.len() / 8, "each record should take at least 8 bytes of input");
    let between =
        checked_ok(wal::read_between(&disk, Path::new(WAL), LogIndex(3), Some(LogIndex(9))));
    assert!(
        between.is_none_or(|log| log.entries.iter().all(|entry| (3..9).contains(&entry.index.0)))
    );
    let opened = checked_ok(Wal::open(disk.clone(), Path::new(WAL), &origin(), wal_options()));
    let Some((mut wal, replay)) = opened else { return false };
    assert_eq!(
        read.map(|read| read.entries).as_ref(),
        Some(&replay.entries),
        "read-only and read-write replay should return the same entries"
    );
    let index = replay.entries.last().map_or(LogIndex(0), |e| e.index) + 1;
    let state = HardState { term: replay.hard_state.term.max(Term(9)), ..replay.hard_state };
    wal.append(&state, &[entry(index.0, b"new".to_vec())]).expect("failed to append to the WAL");
    wal.sync().expect("failed to sync the WAL");
    drop(wal);
    let (_, reopened) = Wal::open(disk, Path::new(WAL), &origin(), wal_options())
        .expect("a repaired WAL should reopen");
    assert_eq!(reopened.entries.last().map(|e| e.index), Some(index));
    assert_eq!(reopened.entries.len(), replay.entries.len() + 1);
    true
}

/// Returns a member's WAL segment, whose first entry adds that member to the cluster.
pub fn member_wal() -> Vec<Vec<u8>> {
    let disk = disk();
    let options = WalOptions { segment_bytes: 1 << 16, ..WalOptions::default() };
    let metadata =
        api::pb::etcdserverpb::Metadata { node_id: Some(1), cluster_id: Some(1) }.encode_to_vec();
    let mut wal = Wal::create(disk.clone(), Path::new(WAL), metadata.into(), options)
        .expect("failed to create the WAL");
    let context = store::member_json(MemberId(1), &["http://127.0.0.1:1".to_owned()], "a");
    let change = api::raft::ConfChange {
        id: 0,
        kind: Default::default(),
        node_id: MemberId(1),
        context: context.into(),
    };
    let mut entries: Vec<Entry> = (1..6).map(|i| entry(i, Vec::new())).collect();
    entries[0].kind = EntryKind::ConfChange;
    entries[0].data = change.encode().into();
    wal.append(&HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(0) }, &entries)
        .expect("failed to append to the WAL");
    wal.sync().expect("failed to sync the WAL");
    drop(wal);
    vec![disk.read(Path::new(SEGMENT), 1 << 20).expect("failed to read the WAL segment")]
}

/// Recomputes the CRC of each record in a mutated WAL segment, so that the fuzz input gets past the
/// checksum check. Stops at the first record that cannot be decoded.
pub fn fix_wal_checksums(input: &mut Vec<u8>) {
    let (mut out, mut at, mut crc) = (Vec::new(), 0, 0);
    while let Some((record, next)) = record_at(input, at) {
        let data = record.data.clone().unwrap_or_default();
        crc = if record.r#type() == CRC { record.crc() } else { crc32c::crc32c_append(crc, &data) };
        let bytes = walpb::Record { crc: Some(crc), ..record }.encode_to_vec();
        let padding = (8 - bytes.len() % 8) % 8;
        let flag = if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
        out.extend_from_slice(&(bytes.len() as u64 | flag).to_le_bytes());
        out.extend_from_slice(&bytes);
        out.resize(out.len() + padding, 0);
        at = next;
    }
    out.extend_from_slice(&input[at..]);
    *input = out;
}

/// Type of the CRC record that starts each WAL segment.
const CRC: i64 = 4;

fn record_at(input: &[u8], at: usize) -> Option<(walpb::Record, usize)> {
    let word = u64::from_le_bytes(input.get(at..at + 8)?.try_into().ok()?);
    let size = usize::try_from(word & !(0xff << 56)).ok().filter(|size| *size > 0)?;
    let record = walpb::Record::decode(input.get(at + 8..)?.get(..size)?).ok()?;
    let next = (at + 8).checked_add(size.next_multiple_of(8))?;
    (next <= input.len()).then_some((record, next))
}

/// Creates a valid WAL segment under each file name in the input, one name per line, and opens the
/// directory.
fn wal_names(input: &[u8]) -> bool {
    let disk = disk();
    let segment = wal_corpus().swap_remove(0);
    for name in String::from_utf8_lossy(input).lines() {
        if name.is_empty() || name.contains('/') || name.starts_with('.') {
            return false;
        }
        write(&disk, &PathBuf::from(WAL).join(name), &segment);
    }
    disk.create_dir_all(Path::new(WAL), 0o700).expect("failed to create the WAL directory");
    let exists = checked_ok(wal::exists(&disk, Path::new(WAL)));
    let snapshots = checked_ok(wal::valid_snapshots(&disk, Path::new(WAL)));
    let opened = checked_ok(Wal::open(disk, Path::new(WAL), &origin(), wal_options()));
    assert!(
        opened.is_none() || exists == Some(true),
        "a WAL that opens should be reported as existing"
    );
    exists == Some(true) || snapshots.is_some()
}

const SNAP_DIR: &str = "/snap";

fn snap_corpus() -> Vec<Vec<u8>> {
    let disk = disk();
    disk.create_dir_all(Path::new(SNAP_DIR), 0o700).expect("failed to create the snap directory");
    let snapshotter = wal::snap::Snapshotter::new(disk.clone(), Path::new(SNAP_DIR));
    snapshotter.save(&snapshot()).expect("failed to save the raft snapshot");
    let name = snapshotter
        .list()
        .expect("failed to list the snap directory")
        .pop()
        .expect("the saved raft snapshot should be listed");
    vec![read(&disk, &PathBuf::from(SNAP_DIR).join(name))]
}

fn snap(input: &[u8]) -> bool {
    let disk = disk();
    let name = "0000000000000002-0000000000000009.snap";
    write(&disk, &PathBuf::from(SNAP_DIR).join(name), input);
    let snapshotter = wal::snap::Snapshotter::new(disk, Path::new(SNAP_DIR));
    checked_ok(snapshotter.load(name)).is_some()
}

fn fix_snap_checksum(input: &mut Vec<u8>) {
    if let Ok(mut wrapped) = snappb::Snapshot::decode(&input[..]) {
        wrapped.crc = Some(crc32c::crc32c(wrapped.data.as_deref().unwrap_or_default()));
        *input = wrapped.encode_to_vec();
    }
}

fn page_options() -> bolt::Options {
    bolt::Options {
        page_size: Some(1024),
        cache_bytes: 64 << 10,
        checksums: bolt::Checksums::File("/db/checksums".into()),
        ..bolt::Options::default()
    }
}

/// Returns a small database file with branch, leaf, overflow and free pages.
fn page_corpus() -> Vec<Vec<u8>> {
    let disk = disk();
    disk.create_dir_all(Path::new("/db"), 0o700).expect("failed to create the database directory");
    let db = bolt::Db::open(disk.clone(), Path::new(DB), page_options())
        .expect("failed to create the database");
    let mut tx = db.begin().expect("failed to begin a write transaction");
    for bucket in ["key", "meta"] {
        tx.create_bucket(bucket.as_bytes()).expect("failed to create a bucket");
        for n in 0..80u32 {
            let value = vec![b'v'; if n == 40 { 3000 } else { 40 }];
            tx.put(bucket.as_bytes(), n.to_be_bytes().to_vec().into(), value.into(), Fill::Append)
                .expect("failed to put a key");
        }
    }
    tx.commit().expect("failed to commit");
    let mut tx = db.begin().expect("failed to begin a write transaction");
    for n in 0..30u32 {
        tx.delete(b"key", &n.to_be_bytes()).expect("failed to delete a key");
    }
    tx.commit().expect("failed to commit");
    drop(db);
    vec![read(&disk, Path::new(DB))]
}

/// Opens, checks, scans and modifies the input as a database file. A file that passes the check
/// must be writable and remain valid.
fn backend(input: &[u8]) -> bool {
    let disk = disk();
    write(&disk, Path::new(DB), input);
    let Some(db) = checked_ok(bolt::Db::open(disk.clone(), Path::new(DB), page_options())) else {
        return false;
    };
    let is_valid = checked_ok(db.check()).is_some();
    let view = db.view();
    for bucket in view.buckets().unwrap_or_default() {
        drop(view.last(&bucket));
        drop(view.get(&bucket, b"\0\0\0\x07"));
        if let Ok(range) =
            view.range(&bucket, std::ops::Bound::Unbounded, std::ops::Bound::Unbounded)
        {
            // A cycle in the page tree must cause an error instead of an infinite loop.
            let pairs = range.take_while(Result::is_ok).take(100_000).count();
            assert!(pairs < 100_000, "bucket iteration did not terminate");
        }
    }
    drop(view);
    let written = checked_ok(rewrite(&db)).is_some();
    assert!(written || !is_valid, "a file that passes the consistency check should be writable");
    if is_valid {
        db.check().expect("a valid database should remain valid after a write");
        drop(db);
        bolt::Db::open(disk, Path::new(DB), page_options())
            .expect("a valid database should reopen after a write");
    }
    is_valid
}

fn rewrite(db: &bolt::Db) -> Result<(), bolt::Error> {
    let mut tx = db.begin()?;
    for bucket in [&b"key"[..], b"meta"] {
        tx.create_bucket(bucket)?;
    }
    for n in 20..60u32 {
        let key = n.to_be_bytes();
        tx.put(b"key", key.to_vec().into(), Bytes::from_static(b"changed"), Fill::Append)?;
        tx.delete(b"meta", &key)?;
    }
    tx.commit()?;
    let mut tx = db.begin()?;
    tx.reclaim(&bolt::ReclaimCursor::default(), usize::MAX, &|_| ())?;
    tx.commit()?;
    db.view().scrub(0..u64::MAX, &|_| ())
}

/// Recomputes the checksums of both meta pages in a database file with 4096-byte pages.
pub fn fix_meta_checksums(input: &mut [u8]) {
    fix_meta_checksum(input, 0);
    fix_meta_checksum(input, 4096);
}

/// Recomputes the checksum of the meta page at byte offset `page`. bbolt uses FNV-1a over the first
/// 56 bytes of the meta struct.
fn fix_meta_checksum(file: &mut [u8], page: usize) {
    let Some(meta) = file.get_mut(page + 16..page + 80) else { return };
    let sum = meta[..56]
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |h, b| (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3));
    meta[56..64].copy_from_slice(&sum.to_le_bytes());
}

const CHECKPOINT_PATH: &str = "/db/index.checkpoint";

fn open_with_checkpoint(disk: &disk::SharedDisk) -> store::Store {
    let checkpoint = Some(store::CheckpointOptions {
        path: CHECKPOINT_PATH.into(),
        min_db_bytes: 0,
        slice_bytes: 4096,
        min_free_bytes: 0,
    });
    store::Store::open(
        disk.clone(),
        Path::new(DB),
        store::Options { checkpoint, ..store_options() },
    )
    .expect("no checkpoint may prevent a start")
}

/// A database file, and its index checkpoint with a base and a journal.
static CHECKPOINTED: LazyLock<(Vec<u8>, Vec<u8>)> = LazyLock::new(|| {
    let disk = disk();
    write(&disk, Path::new(DB), &[]);
    let mut store = open_with_checkpoint(&disk);
    for index in 1..=40 {
        let put = pb::PutRequest { key: format!("key{}", index % 7).into(), ..Default::default() };
        let header = Some(pb::RequestHeader { id: index, ..Default::default() });
        let request = pb::InternalRaftRequest { header, put: Some(put), ..Default::default() };
        store.apply(&entry(index, request.encode_to_vec())).expect("failed to apply a put");
        if index % 5 == 0 {
            let mut flush = store.freeze().expect("the store has changes");
            flush.run(&|_| ()).expect("failed to flush");
            store.finish_flush(flush);
        }
    }
    (read(&disk, Path::new(DB)), read(&disk, Path::new(CHECKPOINT_PATH)))
});

/// Starts a store with the input as its index checkpoint. Whether the store uses or ignores the
/// file, its state must match the database.
fn checkpoint(input: &[u8]) -> bool {
    let disk = disk();
    write(&disk, Path::new(DB), &CHECKPOINTED.0);
    write(&disk, Path::new(CHECKPOINT_PATH), input);
    let store = open_with_checkpoint(&disk);
    store.verify().and(store.verify_pages()).expect("the state should match the database");
    !store.has_checkpoint_work()
}
