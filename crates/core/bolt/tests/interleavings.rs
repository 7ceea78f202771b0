//! Checks under many thread interleavings that concurrent commits never change what a view sees
//! (docs/internals/testing.md).

use bolt::{Db, Fill, Options};
use bytes::Bytes;
use disk::{SimDisk, SimOptions};
use failpoint::mutant::switch_to;
use shuttle::scheduler::PctScheduler;
use shuttle::{Config, Runner, thread};
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const COMMITS: u64 = 4;
const KEYS: u64 = 12;
const VIEWS_PER_READER: usize = 2;

/// Sets every key to the value `n` in one commit, so that every page is rewritten.
fn commit(db: &Db, n: u64) {
    let mut tx = db.begin().unwrap();
    tx.create_bucket(b"b").unwrap();
    for key in 0..KEYS {
        let value = Bytes::from(format!("{n:0>200}"));
        tx.put(b"b", Bytes::from(format!("key{key}")), value, Fill::Half).unwrap();
    }
    tx.commit().unwrap();
}

/// Opens views and reads each one twice, checking that it returns the values of its commit. `first`
/// is the transaction ID of commit 0.
fn check_views(db: &Db, first: u64) {
    for _ in 0..VIEWS_PER_READER {
        let view = db.view();
        let all = || {
            let pairs = view.range(b"b", Bound::Unbounded, Bound::Unbounded).unwrap();
            pairs.map(|pair| pair.expect("the view's pages must be intact").1).collect::<Vec<_>>()
        };
        let written = format!("{:0>200}", view.txid() - first);

        for _ in 0..2 {
            let values = all();
            assert_eq!(values.len() as u64, KEYS);
            assert!(values.iter().all(|value| value == written.as_bytes()), "the view has changed");
        }
    }
}

fn scenario() {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let options =
        Options { page_size: Some(1024), cache_bytes: 0, no_sync: true, ..Options::default() };
    let db = Db::open(disk.shared(), Path::new("/db"), options).unwrap();
    commit(&db, 0);
    let first = db.view().txid();

    let readers: Vec<_> = (0..2)
        .map(|_| {
            let db = db.clone();
            thread::spawn(move || check_views(&db, first))
        })
        .collect();
    for n in 1..=COMMITS {
        commit(&db, n);
    }
    for reader in readers {
        reader.join().unwrap();
    }
    db.check().unwrap();

    // With all views dropped, commits reuse their pages instead of growing the file.
    commit(&db, COMMITS + 1);
    let size = db.size();
    commit(&db, COMMITS + 2);
    commit(&db, COMMITS + 3);
    assert_eq!(db.size(), size, "pages pinned by dropped views were not released");
}

/// Runs the scenario under `iterations` thread schedules derived from `seed`, counting them in
/// `started`.
fn explore_schedules(seed: u64, iterations: usize, started: &Arc<AtomicUsize>) {
    let mut config = Config::new();
    config.stack_size = 1 << 20;
    let started = started.clone();

    Runner::new(PctScheduler::new_from_seed(seed, 3, iterations), config).run(move || {
        started.fetch_add(1, Relaxed);
        scenario();
    });
}

#[test]
fn view_is_stable_under_concurrent_commits() {
    explore_schedules(1, 300, &Arc::default());
}

#[test]
fn concurrency_mutants_are_detected() {
    for mutant in ["pagesTakenFromViews", "viewCountedLate"] {
        let started = Arc::default();
        switch_to(Some(mutant)).unwrap();
        let found = catch_unwind(AssertUnwindSafe(|| explore_schedules(2, 2000, &started)));
        switch_to(None).unwrap();

        assert!(found.is_err(), "mutant {mutant} was not detected");
        println!("mutant {mutant} detected in schedule {}", started.load(Relaxed));
    }
}
