//! The backup uploader's timing and takeover rules, in simulated time.

use api::{ClusterId, Revision, Term};
use member::backup::{
    Catalog, Config, Listing, Now, Object, Outcome, Target, Task, Timeline, Uploader,
    revision_after_restore,
};
use std::collections::BTreeMap;
use store::capture::{Delta, Point};

/// Time between two writes, and the latency of the store.
const STEP_MS: u64 = 100;
const SNAPSHOT_MS: u64 = 20_000;

fn point(position: u64) -> Point {
    Point { position, revision: Revision(position as i64), fingerprint: position }
}

fn object(start: Option<u64>, end: u64) -> Object {
    Object { end: point(end), time_ms: end * STEP_MS, start, is_encrypted: false, size: 1 }
}

/// Three uploaders whose cluster applies one write per step.
#[derive(Default)]
struct Cluster {
    position: u64,
    term: Term,
    leader: usize,
    members: BTreeMap<usize, Uploader>,
    /// Each running task, with its member and the position at which it started.
    tasks: Vec<(usize, u64, Task)>,
    store: BTreeMap<Timeline, Catalog>,
    /// The members that cannot reach the store.
    cut_off: Vec<usize>,
    uploads: [u64; 3],
}

impl Cluster {
    fn new() -> Cluster {
        let mut cluster = Cluster::default();
        (0..3).for_each(|n| cluster.restart(n));
        cluster.run(30);
        cluster
    }

    fn restart(&mut self, n: usize) {
        let config = Config {
            cluster_id: ClusterId(1),
            is_external: false,
            nonce: n as u32,
            interval_ms: 1000,
            snapshot_interval_ms: 1_000_000,
            retention_ms: 0,
            buffer_bytes: 200_000,
        };
        let timeline = self.members.get(&n).and_then(Uploader::timeline);
        self.members.insert(n, Uploader::new(config, point(self.position), timeline));
        self.tasks.retain(|task| task.0 != n);
    }

    fn replace_leader(&mut self, next: usize) {
        self.restart(self.leader);
        (self.leader, self.term) = (next, Term(self.term.0 + 1));
    }

    fn execute(&mut self, n: usize, started: u64, task: Task) -> Outcome {
        let mut put = |timeline, object| {
            self.uploads[n] += 1;
            self.store.entry(timeline).or_default().objects.insert(object);
            Some(object)
        };
        match task {
            _ if self.cut_off.contains(&n) => task.failure(),
            Task::Changes { timeline, base, deltas } => {
                let end = base.position + deltas.len() as u64;
                Outcome::Changes(timeline, put(timeline, object(Some(base.position), end)))
            }
            Task::Snapshot(timeline) => {
                Outcome::Snapshot(timeline, put(timeline, object(None, started)))
            }
            Task::List(request) => {
                let (timelines, position) = (self.store.clone(), self.position);
                Outcome::List(Some(Listing { request, timelines, position }))
            }
            Task::Prune { .. } => panic!("a retention of 0 must delete nothing"),
        }
    }

    /// Runs for `seconds`. Returns the most milliseconds of writes that a disaster would have lost.
    fn run(&mut self, seconds: u64) -> u64 {
        let mut worst = 0;
        for _ in 0..seconds * 1000 / STEP_MS {
            self.position += 1;
            let (position, ms) = (self.position, self.position * STEP_MS);
            let now = Now { monotonic_ms: ms, unix_ms: ms };
            let is_done = |(_, started, task): &mut (usize, u64, Task)| {
                !matches!(task, Task::Snapshot(_)) || *started * STEP_MS + SNAPSHOT_MS <= ms
            };
            for (n, started, task) in self.tasks.extract_if(.., is_done).collect::<Vec<_>>() {
                let outcome = self.execute(n, started, task);
                self.members.get_mut(&n).unwrap().complete(now, outcome);
            }
            for (n, member) in &mut self.members {
                member.record(
                    self.term,
                    ms,
                    vec![Delta { point: point(position), writes: Vec::new() }],
                );
                member.set_leader(*n == self.leader);
                self.tasks.extend(std::iter::from_fn(|| Some((*n, position, member.poll(now)?))));
            }
            let plan = self.store.values().next().and_then(|catalog| catalog.plan(Target::Latest));
            worst = worst.max(ms - plan.map_or(0, |plan| plan.last().time_ms));
        }
        worst
    }

    fn gaps(&self) -> usize {
        self.store.values().map(|catalog| catalog.windows().len()).sum::<usize>() - 1
    }
}

#[test]
fn only_the_leader_uploads_and_snapshots_do_not_delay_changes() {
    let mut cluster = Cluster::new();
    cluster.uploads = [0; 3];
    assert!(cluster.run(1100) <= 1000 + STEP_MS);
    assert_eq!(cluster.uploads, [1100 + 1, 0, 0]);
}

#[test]
fn leader_changes_lose_under_two_seconds_and_leave_no_gap() {
    let mut cluster = Cluster::new();
    for next in [1, 1, 2, 0, 0] {
        cluster.replace_leader(next);
        assert!(cluster.run(7) < 2000);
    }
    assert_eq!(cluster.gaps(), 0);
}

#[test]
fn outage_leaves_a_gap_only_if_the_buffers_overflow() {
    let mut cluster = Cluster::new();
    for (seconds, gaps) in [(60, 0), (300, 1)] {
        cluster.cut_off = vec![0, 1, 2];
        cluster.run(seconds);
        cluster.replace_leader(0);
        cluster.cut_off.clear();
        cluster.run(30);
        assert!(cluster.run(5) < 2000);
        assert_eq!(cluster.gaps(), gaps);
    }
}

#[test]
fn followers_step_in_for_a_leader_that_cannot_upload() {
    let mut cluster = Cluster::new();
    cluster.cut_off = vec![0];
    assert!(cluster.run(300) < 62_000);
}

#[test]
fn deleted_objects_cause_a_new_snapshot() {
    let mut cluster = Cluster::new();
    let catalog = cluster.store.values_mut().next().unwrap();
    catalog.objects.retain(|object| !(100..200).contains(&object.end.position));
    cluster.run(630);
    assert!(cluster.run(5) < 2000);
    cluster.store.clear();
    cluster.run(55);
    assert!(cluster.run(5) < 2000);
}

#[test]
fn restore_revision_exceeds_all_earlier_ones() {
    let after = |now_ms, revision| {
        let end = Point { revision: Revision(revision), ..point(1) };
        revision_after_restore(
            now_ms,
            [Object { end, time_ms: 5000, ..object(None, 1) }].into_iter(),
        )
        .0
    };
    assert_eq!(after(6000, 77), 6_000_000);
    // The clock is behind that of an earlier restore.
    assert_eq!(after(1000, 4_000_000), 1_004_000_000);
    // Revisions that are ahead of the clock still advance with it.
    assert_eq!(after(7000, 1 << 60) - after(6000, 1 << 60), 1_000_000);
}
