//! Checks under many thread interleavings that a published state never changes while a reader holds
//! it, even as flushes run and pages are reused (docs/internals/testing.md).

#[allow(dead_code, reason = "this binary uses only some of the shared helpers")]
#[path = "integration/world.rs"]
mod world;

use api::Revision;
use api::pb::etcdserverpb as pb;
use failpoint::mutant::switch_to;
use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::sync::mpsc::{Receiver, Sender, channel};
use shuttle::{Config, Runner, thread};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use store::{Applied, Flush, Options, Published};
use world::World;

const STEPS: i64 = 24;
/// The write loop waits for the running flush this often, so that every schedule has enough commits
/// for pages to be reused.
const MAX_STEPS_PER_FLUSH: i64 = 3;
const LOADS_PER_READER: i64 = 4;
/// Iteration of the scenario's write loop in which a compaction is scheduled.
const COMPACTION_STEP: i64 = 10;

/// The expected keys and values, indexed by revision.
type Expected = Vec<BTreeMap<String, String>>;

/// Returns the key that step `n` puts. The first key is never overwritten, so that reading it needs
/// the backend instead of the overlay.
fn key(n: i64) -> String {
    if n == 0 { "k-first".into() } else { format!("k{}", n % 3) }
}

fn expected() -> Expected {
    let mut states = vec![BTreeMap::new(), BTreeMap::new()];
    for n in 0..STEPS {
        let mut state = states[states.len() - 1].clone();
        match n % 4 {
            3 => state.remove("k1"),
            _ => state.insert(key(n), format!("{n:0>300}")),
        };
        states.push(state);
    }
    states
}

fn step(world: &mut World, n: i64) {
    match n % 4 {
        3 => world.delete("k1").unwrap(),
        _ => world.put(&key(n), format!("{n:0>300}")).unwrap(),
    };
}

/// Asserts that the state returns the expected data at its current and previous revisions.
fn check(applied: &Applied, expected: &Expected) {
    let newest = applied.revision();
    for revision in [0, (newest - 1).max(applied.compact_revision()).max(Revision(1)).0] {
        let request = pb::RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            revision,
            ..Default::default()
        };
        let range = applied.range(&request).unwrap();

        let text = |bytes: &bytes::Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let found: BTreeMap<_, _> =
            range.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value))).collect();
        let at = if revision == 0 { newest } else { Revision(revision) };
        assert_eq!(
            &found, &expected[at.0 as usize],
            "wrong data at revision {at} in the state published at revision {newest}"
        );
    }
}

/// Repeatedly loads and checks the published state. Returns the loaded states, so that the caller
/// keeps them alive.
fn read(published: &Published, expected: &Expected) -> Vec<Arc<Applied>> {
    let mut held = Vec::new();
    let mut last: Arc<Applied> = published.load_full();

    for load in 0..LOADS_PER_READER {
        check(&last, expected);
        // Spread the loads over the run. Otherwise they would all precede the first commit.
        while published.load_full().revision().0 < STEPS * load / LOADS_PER_READER {
            thread::yield_now();
        }

        let next = published.load_full();
        assert!(
            next.revision() >= last.revision() && next.index() >= last.index(),
            "the published revision or index went backward"
        );
        check(&last, expected);
        held.push(last);
        last = next;
    }

    check(&last, expected);
    held.push(last);
    held
}

/// Body of the thread that runs flushes.
fn flush_worker(jobs: &Receiver<Flush>, done: &Sender<Flush>) {
    while let Ok(mut job) = jobs.recv() {
        job.run(&|_| thread::yield_now()).unwrap();
        if done.send(job).is_err() {
            return;
        }
    }
}

/// Mimics the apply thread: applies entries, publishes, starts a flush when none is running, and
/// completes finished flushes.
fn scenario() {
    let expected = Arc::new(expected());
    let mut world =
        World::new(Options { cache_bytes: 0, page_size: Some(1024), ..Options::default() });
    step(&mut world, 0);
    let published = Arc::new(Published::new(world.publish().0));

    let (jobs, job_queue) = channel();
    let (done, done_queue) = channel();
    let writer = thread::spawn(move || flush_worker(&job_queue, &done));
    let readers: Vec<_> = (0..2)
        .map(|_| {
            let published = published.clone();
            let expected = expected.clone();
            thread::spawn(move || read(&published, &expected))
        })
        .collect();

    let mut writing = false;
    for n in 1..STEPS {
        step(&mut world, n);
        if n == COMPACTION_STEP {
            // Delete records that the readers' older states still need.
            world.schedule_compaction(n).unwrap();
        }
        world.store.compact_index(100);

        let must_wait = writing && n % MAX_STEPS_PER_FLUSH == 0;
        let finished = if must_wait { done_queue.recv().ok() } else { done_queue.try_recv().ok() };
        if let Some(job) = finished {
            world.store.finish_flush(job);
            writing = false;
        }

        let limit = store::SweepLimit { records: 2, bytes: usize::MAX, counts_kept: false };
        if !writing && let Some(job) = world.store.freeze_and_sweep(Some(limit)) {
            jobs.send(job).unwrap();
            writing = true;
        }

        published.publish(world.publish().0);
        thread::yield_now();
    }

    if writing {
        world.store.finish_flush(done_queue.recv().unwrap());
    }
    drop(jobs);
    writer.join().unwrap();

    let held: Vec<_> = readers.into_iter().flat_map(|reader| reader.join().unwrap()).collect();
    for applied in &held {
        check(applied, &expected);
    }
    drop(held);

    world.store.verify_pages().unwrap();
    world.store.verify().unwrap();
    check(&published.load(), &expected);
}

/// Runs the scenario under `iterations` schedules per scheduler, derived from `seed`, and counts
/// them in `started`.
fn explore_schedules(seed: u64, iterations: usize, started: &Arc<AtomicUsize>) {
    let mut config = Config::new();
    config.stack_size = 1 << 20;

    let started = started.clone();
    let counted = move || {
        started.fetch_add(1, Relaxed);
        scenario();
    };

    // Use two of shuttle's schedulers, because they find different bugs. PCT (probabilistic
    // concurrency testing) stalls threads for long periods, and the random one switches often.
    Runner::new(PctScheduler::new_from_seed(seed, 3, iterations), config.clone())
        .run(counted.clone());
    Runner::new(RandomScheduler::new_from_seed(seed, iterations), config).run(counted);
}

#[test]
fn published_state_is_stable_under_concurrent_flushes() {
    explore_schedules(1, 150, &Arc::default());
}

#[test]
fn concurrency_mutants_are_detected() {
    for mutant in ["pagesTakenFromViews", "publishedBeforeDurable"] {
        let started = Arc::default();
        switch_to(Some(mutant)).unwrap();
        let found = catch_unwind(AssertUnwindSafe(|| explore_schedules(2, 1000, &started)));
        switch_to(None).unwrap();
        assert!(found.is_err(), "mutant {mutant} was not detected");
        println!("mutant {mutant} detected in schedule {}", started.load(Relaxed));
    }
}
