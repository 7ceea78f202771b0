//! Compares the backend with an in-memory map under random transactions, long-lived views and a
//! crash at every disk operation.

use bolt::{Db, Fill, Options, View};
use bytes::Bytes;
use disk::{Crash, OpenOptions, SharedDisk, SimDisk, SimOptions};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

type Map = BTreeMap<Bytes, BTreeMap<Bytes, Bytes>>;

struct Rng(u64);

impl Rng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n
    }
}

fn options(page_size: u32) -> Options {
    Options { page_size: Some(page_size), cache_bytes: 64 << 10, ..Options::default() }
}

fn open(disk: &SharedDisk, page_size: u32) -> Db {
    Db::open(disk.clone(), Path::new("/db"), options(page_size))
        .expect("failed to open the database")
}

/// Applies one random transaction to the database and to a copy of `map`. Returns the updated map
/// and the transaction's result.
fn random_txn(db: &Db, map: &Map, rng: &mut Rng) -> (Map, Result<(), bolt::Error>) {
    let mut next = map.clone();
    let result = (|| {
        let mut tx = db.begin()?;
        for name in ["key", "meta", "lease"] {
            tx.create_bucket(name.as_bytes())?;
            next.entry(name.into()).or_default();
        }

        let big = rng.below(8) == 0;
        for _ in 0..rng.below(if big { 300 } else { 12 }) {
            let bucket = ["key", "key", "key", "meta", "lease"][rng.below(5) as usize];
            let key = Bytes::from(format!("{:04}", rng.below(600)));
            let entries = next.get_mut(bucket.as_bytes()).unwrap();
            if rng.below(3) == 0 {
                assert_eq!(tx.delete(bucket.as_bytes(), &key)?, entries.remove(&key).is_some());
            } else {
                let len = if rng.below(40) == 0 { 9000 } else { rng.below(120) };
                let value = Bytes::from(vec![b'v'; len as usize]);
                let fill = if rng.below(2) == 0 { Fill::Append } else { Fill::Half };
                tx.put(bucket.as_bytes(), key.clone(), value.clone(), fill)?;
                entries.insert(key, value);
            }
        }

        if rng.below(6) == 0 {
            let from = format!("{:04}", rng.below(600));
            sweep(&mut tx, next.get_mut(&b"key"[..]).unwrap(), from.into(), rng)?;
        }

        tx.commit()
    })();
    (next, result)
}

/// Deletes a random share of the pairs in a part of the `key` bucket.
fn sweep(
    tx: &mut bolt::WriteTx,
    map: &mut BTreeMap<Bytes, Bytes>,
    from: Bytes,
    rng: &mut Rng,
) -> Result<(), bolt::Error> {
    let count = rng.below(1 + map.len() as u64) as usize;
    let share = [0, 1, 19, 20][rng.below(4) as usize];

    let mut keys = Vec::new();
    for (key, _) in map.range(from..).take(count) {
        if rng.below(20) < share {
            keys.push(key.to_vec());
        }
    }

    for key in &keys {
        map.remove(&key[..]);
    }
    tx.delete_sorted(b"key", &keys, &|_| ())
}

fn content(view: &View) -> Map {
    let names = view.buckets().unwrap();
    names
        .into_iter()
        .map(|name| {
            let pairs: BTreeMap<_, _> = view
                .range(&name, Bound::Unbounded, Bound::Unbounded)
                .unwrap()
                .map(Result::unwrap)
                .collect();

            let mut reader = view.scan_reader(&name).unwrap();
            for key in
                pairs.keys().step_by(3).flat_map(|key| [key.to_vec(), [key, &b"\0"[..]].concat()])
            {
                assert_eq!(reader.get(&key).unwrap().as_ref(), pairs.get(&key[..]));
            }
            (name, pairs)
        })
        .collect()
}

#[test]
fn random_transactions_match_model_for_all_page_sizes() {
    for (seed, page_size) in [(1, 4096), (2, 4096), (3, 16_384), (4, 65_536), (5, 1024)] {
        let sim = SimDisk::new(SimOptions { seed, capacity: u64::MAX });
        let disk = sim.shared();
        let mut rng = Rng(seed);
        let mut map = Map::new();
        let mut db = open(&disk, page_size);
        let mut held: Vec<(View, Map)> = Vec::new();

        for round in 0..150 {
            let (next, result) = random_txn(&db, &map, &mut rng);
            result.unwrap();
            map = next;

            let view = db.view();
            assert_eq!(content(&view), map, "seed {seed} round {round}");

            let from = Bytes::from(format!("{:04}", rng.below(600)));
            let some: Vec<_> = view
                .range(b"key", Bound::Excluded(&from), Bound::Included(b"0500"))
                .unwrap()
                .map(|p| p.unwrap().0)
                .collect();
            let expected: Vec<_> = map[&b"key"[..]]
                .keys()
                .filter(|k| **k > from && k.as_ref() <= &b"0500"[..])
                .cloned()
                .collect();
            assert_eq!(some, expected);

            assert_eq!(
                view.last(b"key").unwrap().map(|p| p.0),
                map[&b"key"[..]].keys().next_back().cloned()
            );

            held.push((view, map.clone()));
            if held.len() > 5 {
                let (view, before) = held.remove(rng.below(5) as usize);
                assert_eq!(content(&view), before, "a held view changed");
            }

            db.check().unwrap();
            if rng.below(30) == 0 {
                held.clear();
                drop(db);
                db = open(&disk, page_size);
                assert_eq!(content(&db.view()), map);
                db.check().unwrap();
            }
        }
    }
}

#[test]
fn crash_at_any_operation_recovers_last_or_in_flight_commit() {
    for crash in [Crash::Lose, Crash::Random, Crash::Keep] {
        let mut at = 0;
        loop {
            let sim = SimDisk::new(SimOptions { seed: at, capacity: u64::MAX });
            let disk = sim.shared();
            let mut rng = Rng(77);
            let mut map = Map::new();

            sim.crash_after(at);
            let mut in_flight = None;
            if let Ok(db) = Db::open(disk.clone(), Path::new("/db"), options(4096)) {
                for _ in 0..12 {
                    let (next, result) = random_txn(&db, &map, &mut rng);
                    if result.is_err() {
                        in_flight = Some(next);
                        break;
                    }
                    map = next;
                }
            }

            let crashed = sim.crashed();
            sim.reboot(crash);

            let db = Db::open(disk.clone(), Path::new("/db"), options(4096))
                .expect("the database must open after any crash");
            let found = content(&db.view());
            assert!(found == map || Some(&found) == in_flight.as_ref(), "{crash:?} at {at}");
            db.check().unwrap();

            if !crashed {
                break;
            }
            at += 1;
        }

        assert!(at > 40, "the workload has too few disk operations: {at}");
    }
}

/// The process is killed and restarts, then the power fails. The state that it saw after the
/// restart must be durable.
#[test]
fn kill_then_power_loss_loses_no_commit() {
    check_fault_then_power_loss(36, SimDisk::crash_after);
}

/// After a failed sync, the restarted process reads cached data that the kernel will never write
/// back.
#[test]
fn failed_sync_then_power_loss_loses_no_commit() {
    check_fault_then_power_loss(16, |sim, after| sim.inject(disk::Fault::Sync { after }));
}

/// Injects the fault `first` at each operation below `first_max`, restarts the process, simulates a
/// power loss and checks that no commit is lost.
fn check_fault_then_power_loss(first_max: u64, first: impl Fn(&SimDisk, u64)) {
    for (failed_at, power_loss_at) in (0..first_max).flat_map(|k| (0..12).map(move |t| (k, t))) {
        let sim = SimDisk::new(SimOptions { seed: failed_at, capacity: u64::MAX });
        let disk = sim.shared();
        let mut rng = Rng(77);
        let mut states = vec![Map::new()];
        let mut durable = 0;

        for crash in [Crash::Keep, Crash::Lose] {
            match crash {
                Crash::Keep => first(&sim, failed_at),
                _ => sim.crash_after(power_loss_at),
            }

            if let Ok(db) = Db::open(disk.clone(), Path::new("/db"), options(4096)) {
                let found = content(&db.view());
                durable = states
                    .iter()
                    .position(|s| *s == found)
                    .expect("the recovered state must be a committed or in-flight state");
                loop {
                    let (next, result) = random_txn(&db, &states[durable], &mut rng);
                    states.truncate(durable + 1);
                    states.push(next);
                    if result.is_err() {
                        break;
                    }
                    durable += 1;
                }
            }

            sim.crash_now();
            sim.reboot(crash);
        }

        let db = Db::open(disk, Path::new("/db"), options(4096))
            .expect("the database must open after any crash");
        db.check().unwrap();
        let found = content(&db.view());
        assert!(
            states[durable..].contains(&found),
            "lost a commit: fault at operation {failed_at}, power loss {power_loss_at} operations \
             later"
        );
    }
}

#[test]
fn bit_flips_never_panic() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let disk = sim.shared();
    let mut rng = Rng(9);
    let mut map = Map::new();
    let db = open(&disk, 1024);
    for _ in 0..6 {
        map = random_txn(&db, &map, &mut rng).0;
    }
    let size = db.size();
    drop(db);

    let mut refused = 0;
    let mut read = 0;
    for offset in 0..size {
        sim.corrupt(Path::new("/db"), offset, 1 << (offset % 8));
        match Db::open(
            disk.clone(),
            Path::new("/db"),
            Options { read_only: offset % 2 == 0, ..options(1024) },
        ) {
            Ok(db) => {
                read += 1;
                let view = db.view();
                for name in view.buckets().unwrap_or_default() {
                    if let Ok(range) = view.range(&name, Bound::Unbounded, Bound::Unbounded) {
                        for _ in range.take_while(Result::is_ok) {}
                    }
                }
            }
            Err(_) => refused += 1,
        }

        sim.corrupt(Path::new("/db"), offset, 1 << (offset % 8));
    }

    assert!(refused > 100 && read > 100, "{refused} opens failed, {read} succeeded");
}

#[test]
fn failed_sync_poisons_database() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let disk = sim.shared();
    let db = open(&disk, 4096);

    sim.inject(disk::Fault::Sync { after: 0 });
    let (_, result) = random_txn(&db, &Map::new(), &mut Rng(3));
    assert!(result.is_err() && matches!(db.begin(), Err(bolt::Error::Poisoned)));
}

#[test]
fn second_open_fails_with_locked() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let disk = sim.shared();
    let _db = open(&disk, 4096);
    let second = Db::open(disk, Path::new("/db"), options(4096));
    assert!(matches!(second, Err(bolt::Error::Locked { .. })));
}

/// Builds deep trees from small pages and long keys, then deletes key ranges so that whole levels
/// are merged away.
#[test]
fn deep_trees_grow_and_shrink() {
    for seed in 1..6 {
        let sim = SimDisk::new(SimOptions { seed, capacity: u64::MAX });
        let db = open(&sim.shared(), 1024);
        let mut rng = Rng(seed * 31);
        let mut map: BTreeMap<Bytes, Bytes> = BTreeMap::new();

        for _ in 0..60 {
            let mut tx = db.begin().unwrap();
            tx.create_bucket(b"key").unwrap();

            let from = rng.below(3000);
            let remove = rng.below(2) == 0;
            for n in from..from + rng.below(1500) {
                let key = Bytes::from(format!("{n:0100}"));
                if remove && rng.below(20) > 0 {
                    assert_eq!(tx.delete(b"key", &key).unwrap(), map.remove(&key).is_some());
                } else if !remove {
                    tx.put(b"key", key.clone(), key.clone(), Fill::Half).unwrap();
                    map.insert(key.clone(), key.clone());
                }
            }

            if rng.below(3) == 0 {
                sweep(&mut tx, &mut map, format!("{:0100}", rng.below(3000)).into(), &mut rng)
                    .unwrap();
            }
            tx.commit().unwrap();

            db.check().unwrap();
            let found: BTreeMap<_, _> = db
                .view()
                .range(b"key", Bound::Unbounded, Bound::Unbounded)
                .unwrap()
                .map(Result::unwrap)
                .collect();
            assert!(found == map, "seed {seed}");
        }
    }
}

#[test]
fn sweep_rewrites_only_modified_pages() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let db = open(&sim.shared(), 4096);
    let mut tx = db.begin().unwrap();
    tx.create_bucket(b"key").unwrap();
    for n in 0..10_000 {
        tx.put(b"key", format!("{n:05}").into(), vec![7; 300].into(), Fill::Append).unwrap();
    }
    tx.commit().unwrap();

    let before = db.size();
    let mut tx = db.begin().unwrap();
    tx.delete_sorted(b"key", &[b"05000".into()], &|_| ()).unwrap();
    tx.commit().unwrap();

    assert!(
        db.size() - before <= 4 * 4096,
        "expected at most 4 new pages: a leaf, two branches and the root bucket"
    );
    assert_eq!(content(&db.view())[&b"key"[..]].len(), 9999);
}

#[test]
fn copy_and_snapshot_match_source() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let disk = sim.shared();
    let db = open(&disk, 4096);
    let mut map = Map::new();
    let mut rng = Rng(5);
    for _ in 0..40 {
        map = random_txn(&db, &map, &mut rng).0;
    }

    db.compact_to(disk.clone(), Path::new("/copy"), &|_| ()).unwrap();
    let copy = Db::open(disk.clone(), Path::new("/copy"), options(4096)).unwrap();
    copy.check().unwrap();
    assert!(content(&copy.view()) == map && copy.size() <= db.size());

    let file = disk.open(Path::new("/image"), disk::OpenOptions::create()).unwrap();
    let image = crate::read_db_snapshot(&db.view()).unwrap();
    file.write_at(&image, 0).unwrap();
    assert_eq!(image.len() as u64, db.size());

    let snapshot = Db::open(disk, Path::new("/image"), options(4096)).unwrap();
    snapshot.check().unwrap();
    assert!(content(&snapshot.view()) == map);
}

/// A transaction is held in memory, so a copy must limit its size in bytes as well as in keys.
#[test]
fn copy_splits_large_values_across_commits() {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX }).shared();
    let options = Options { no_sync: true, ..options(4096) };
    let db = Db::open(disk.clone(), Path::new("/db"), options.clone()).unwrap();
    let mut tx = db.begin().unwrap();
    tx.create_bucket(b"key").unwrap();
    for n in 0..40 {
        tx.put(b"key", format!("{n:02}").into(), vec![b'v'; 1 << 20].into(), Fill::Append).unwrap();
    }
    tx.commit().unwrap();

    let copy = Db::open(disk, Path::new("/copy"), options).unwrap();
    let before = copy.view().txid();
    db.copy_to(&copy, &|_| ()).unwrap();

    // The copy commits every 16 MiB, so 40 values of 1 MiB take three commits. An empty commit
    // follows, to update the other meta page.
    assert_eq!(copy.view().txid() - before, 4);
    assert!(content(&copy.view()) == content(&db.view()));
}

#[test]
fn copy_commits_small_buckets_together() {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX }).shared();
    let db = Db::open(disk.clone(), Path::new("/db"), options(4096)).unwrap();
    let mut tx = db.begin().unwrap();
    for name in b'a'..=b'j' {
        tx.create_bucket(&[name]).unwrap();
    }
    tx.commit().unwrap();

    let copy = Db::open(disk, Path::new("/copy"), options(4096)).unwrap();
    let before = copy.view().txid();
    db.copy_to(&copy, &|_| ()).unwrap();

    assert_eq!(copy.view().txid() - before, 2);
    assert_eq!(copy.size(), 5 * 4096, "only the root is added to a new database's four pages");
    assert_eq!(copy.view().buckets().unwrap().len(), 10);
}

/// A transaction that is dropped or fails on a full disk returns its pages to the freelist.
#[test]
fn aborted_transactions_have_no_effect() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let db = open(&sim.shared(), 1024);
    let mut map = Map::new();
    let mut rng = Rng(11);
    let mut held = Vec::new();

    for round in 0..200 {
        let sizes = (db.size(), db.in_use_bytes());
        let mut dropped = db.begin().unwrap();
        dropped.create_bucket(b"key").unwrap();
        for n in 0..rng.below(600) {
            dropped.delete(b"key", format!("{n:04}").as_bytes()).unwrap();
        }
        assert_eq!((db.size(), db.in_use_bytes()), sizes, "sizes must reflect the last commit");
        drop(dropped);

        let full = rng.below(2) == 0;
        if full {
            sim.inject(disk::Fault::FullWrite { after: 0 });
        }
        let (next, result) = random_txn(&db, &map, &mut rng);
        match result {
            Err(bolt::Error::NoSpace { .. }) if full => {
                assert_eq!((db.size(), db.in_use_bytes()), sizes)
            }
            result => map = result.map(|()| next).unwrap(),
        }

        db.check().unwrap();
        assert!(content(&db.view()) == map, "round {round}");

        held.push((db.view(), map.clone()));
        if held.len() > 4 {
            let (view, before) = held.remove(rng.below(4) as usize);
            assert!(content(&view) == before, "a held view changed");
        }
    }
}

/// A corrupted overflow count must not cause the whole database to be read into memory.
#[test]
fn excessive_overflow_count_is_rejected() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let disk = sim.shared();
    let db = open(&disk, 4096);
    rewrite(&db, 20, b'a');
    let mut tx = db.begin().unwrap();
    tx.put(b"key", "large".into(), vec![b'v'; 5 << 20].into(), Fill::Half).unwrap();
    tx.commit().unwrap();
    drop(db);

    let file = sim.read_whole(Path::new("/db")).unwrap();
    let is_small_leaf = |id: &u64| {
        let header = &file[*id as usize * 4096..][..16];
        header[..10] == [&id.to_le_bytes()[..], &[2, 0]].concat() && header[12..] == [0; 4]
    };

    let mut refused = 0;
    for id in (4..100).filter(is_small_leaf) {
        // Add 512 to the page's overflow count.
        sim.corrupt(Path::new("/db"), id * 4096 + 13, 2);
        match Db::open(disk.clone(), Path::new("/db"), options(4096)) {
            Err(bolt::Error::Corrupt { page, offset: 12, reason })
                if reason.contains("overflow pages, too many") =>
            {
                assert_eq!(page, id);
                refused += 1;
            }
            Err(e) => panic!("{e}"),
            // Opening succeeds if the corrupted page is a free page that the tree no longer
            // references.
            Ok(_) => {}
        }

        sim.corrupt(Path::new("/db"), id * 4096 + 13, 2);
    }

    assert!(refused > 2, "{refused}");
    open(&disk, 4096).check().unwrap();
}

#[test]
fn truncated_file_is_rejected() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let disk = sim.shared();
    let db = open(&disk, 1024);
    let mut map = Map::new();
    let mut rng = Rng(5);
    for _ in 0..5 {
        map = random_txn(&db, &map, &mut rng).0;
    }
    let size = db.size();
    drop(db);

    let file = disk.open(Path::new("/db"), disk::OpenOptions::write()).unwrap();
    for len in (1..size).rev().step_by(7) {
        file.set_len(len).unwrap();
        assert!(
            Db::open(disk.clone(), Path::new("/db"), options(1024)).is_err(),
            "{len} of {size}"
        );
    }
}

#[test]
fn delete_bucket_frees_all_its_pages() {
    let sim = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let db = open(&sim.shared(), 1024);
    let mut map = Map::new();
    let mut rng = Rng(5);
    for _ in 0..20 {
        map = random_txn(&db, &map, &mut rng).0;
    }

    let mut tx = db.begin().unwrap();
    assert!(tx.delete_bucket(b"key").unwrap() && !tx.delete_bucket(b"none").unwrap());
    tx.commit().unwrap();
    map.remove(&b"key"[..]);

    db.check().unwrap();
    assert!(content(&db.view()) == map);
}

/// Inserts or overwrites `n` keys with 1000-byte values.
fn rewrite(db: &Db, n: usize, byte: u8) {
    let mut tx = db.begin().unwrap();
    tx.create_bucket(b"key").unwrap();
    for n in 0..n {
        let value = Bytes::from(vec![byte; 1000]);
        tx.put(b"key", format!("{n:04}").into(), value, Fill::Half).unwrap();
    }
    tx.commit().unwrap();
}

#[test]
fn snapshot_pins_pages_until_spilled() {
    let disk: SharedDisk =
        std::sync::Arc::new(SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX }));
    let db = open(&disk, 4096);
    rewrite(&db, 500, b'a');
    let expected = content(&db.view());
    let mut snapshot = db.view().db_snapshot();
    assert_eq!(snapshot.pinned_bytes(), 0);

    for byte in b"bcde" {
        rewrite(&db, 500, *byte);
    }
    let held = snapshot.pinned_bytes();
    assert!(
        held > 4 * 500 * 1000,
        "all overwritten pages must be pinned, but only {held} bytes are"
    );
    let grown = db.size();

    let copy = Path::new("/copy");
    let from = 4096 * 7 + 5;
    let mut first = vec![0; from as usize];
    snapshot.read_at(&mut first, 0).unwrap();

    let reported = std::cell::Cell::new(0);
    snapshot.spill_to(&*disk, copy, from, &|bytes| reported.set(reported.get() + bytes)).unwrap();
    assert_eq!(reported.get() as u64, snapshot.len() - from);
    assert!(!disk.exists(copy).unwrap() && snapshot.is_spilled() && snapshot.pinned_bytes() == 0);

    // The snapshot no longer pins pages, so further commits reuse them and the file stops growing.
    for byte in b"fghi" {
        rewrite(&db, 500, *byte);
    }
    assert_eq!(db.size(), grown);

    let mut rest = vec![0; (snapshot.len() - from) as usize];
    snapshot.read_at(&mut rest, from).unwrap();
    let sent = disk.open(Path::new("/sent"), OpenOptions::create_new()).unwrap();
    sent.write_at(&[first, rest].concat(), 0).unwrap();
    let sent = Db::open(disk.clone(), Path::new("/sent"), options(4096)).unwrap();
    assert!(content(&sent.view()) == expected, "spilling must not change the snapshot's contents");

    assert!(
        snapshot.read_at(&mut [0], from - 1).is_err()
            && snapshot.read_at(&mut [0], snapshot.len()).is_err()
    );
}

#[test]
fn failed_spill_leaves_snapshot_readable() {
    let disk: SharedDisk =
        std::sync::Arc::new(SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX }));
    let db = open(&disk, 4096);
    rewrite(&db, 50, b'a');
    let mut snapshot = db.view().db_snapshot();

    assert!(snapshot.spill_to(&*disk, Path::new("/no/such/dir/copy"), 0, &|_| ()).is_err());

    let mut whole = vec![0; snapshot.len() as usize];
    snapshot.read_at(&mut whole, 0).unwrap();
    assert!(!snapshot.is_spilled() && whole.windows(1000).any(|bytes| bytes == [b'a'; 1000]));
}
