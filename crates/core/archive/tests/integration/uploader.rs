//! The uploader's timing and takeover rules, in simulated time.

use api::{ClusterId, LogIndex, Term};
use archive::format::WriteKeys;
use archive::upload::{Config, Confirmation, Database, Facts, Source, Task, TaskKind};
use archive::upload::{Outcome, Retention, Uploader, Worker};
use archive::{
    Catalog, Error, Graph, Inventory, Kind, Now, Object, Period, Record, Secret, SimStore, names,
};
use member::TermSpan;
use std::collections::BTreeMap;
use std::io::Read as _;
use store::capture::{Delta, Point};

/// Time between two writes, and the latency of the store.
const STEP_MS: u64 = 100;
const SNAPSHOT_MS: u64 = 20_000;
/// The term of the first write.
pub(super) const FIRST_TERM: Term = Term(2);

/// The cluster at one time.
#[derive(Clone)]
pub(super) struct At {
    pub point: Point,
    pub ms: u64,
    /// The position at which each term began, from [`FIRST_TERM`] on.
    pub term_starts: Vec<u64>,
    pub database_bytes: u64,
    /// Whether the member has peers that have never compared their data with it.
    pub is_unconfirmed: bool,
}

impl At {
    /// Returns a member that has been at position 1 for this many seconds.
    fn idle(seconds: u64) -> At {
        At {
            point: super::point(1),
            ms: seconds * 1000,
            term_starts: vec![0],
            database_bytes: 0,
            is_unconfirmed: false,
        }
    }
}

/// Runs the tasks of `uploader` at once until it has none, and returns their kinds.
fn run_tasks(uploader: &mut Uploader, at: &At, store: &SimStore) -> Vec<TaskKind> {
    let worker = Worker { store, source: at, keys: &WriteKeys::default() };
    store.set_time(at.now().unix_ms);

    let mut kinds = Vec::new();
    while let Some(task) = uploader.poll(at.now()) {
        kinds.push(task.kind());
        uploader.complete(at.now(), task.kind(), worker.run(task));
    }
    kinds
}

impl Source for At {
    fn now(&self) -> Now {
        Now { monotonic_ms: self.ms, unix_ms: self.ms }
    }

    fn confirm(&self) -> Result<Confirmation, Error> {
        Ok(Confirmation { point: self.point, at: self.now() })
    }

    fn facts(&self) -> Result<Facts, Error> {
        let applied = self.point.position;
        let ends = self.term_starts[1..].iter().map(|next| next - 1).chain([applied]);

        let mut terms = Vec::new();
        for (term, (first, last)) in (FIRST_TERM.0..).zip(self.term_starts.iter().zip(ends)) {
            let [first, last] = [*first, last].map(LogIndex);
            terms.push(TermSpan { term: Term(term), hash: term as u32, first, last });
        }
        Ok(Facts { applied, terms, has_witnesses: self.is_unconfirmed, ..Facts::default() })
    }

    fn secret(&self, _: Option<u32>) -> Result<Secret, Error> {
        unreachable!("the backup is not encrypted")
    }

    fn add_entry(&self) -> Result<Point, Error> {
        Ok(self.point)
    }

    fn database(&self) -> Result<Database, Error> {
        let size = self.database_bytes;
        let contents = Box::new(blake3::Hasher::new().finalize_xof().take(size));
        Ok(Database { point: self.point, period: Period::at(self.now()), size, contents })
    }
}

fn config(nonce: u32) -> Config {
    Config {
        cluster_id: ClusterId(1),
        nonce,
        key_id: 0,
        may_follow_encrypted: false,
        may_follow_signed: false,
        interval_ms: 1000,
        snapshot_interval_ms: 1_000_000,
        check_interval_ms: 0,
        retention_ms: 0,
        buffer_bytes: 250_000,
    }
}

/// Three uploaders whose cluster applies one write per step.
#[derive(Default)]
struct Cluster {
    position: u64,
    term: Term,
    /// The term of the last write.
    point_term: Term,
    leader: usize,
    members: BTreeMap<usize, Uploader>,
    term_starts: Vec<u64>,
    /// Each running task, with its member and the state in which it started.
    tasks: Vec<(usize, At, Task)>,
    store: SimStore,
    /// The members that cannot reach the store.
    cut_off: Vec<usize>,
    /// Number of change files and snapshots that each member has uploaded.
    uploads: [u64; 3],
    /// The position of the newest restorable state.
    restorable: u64,
    is_unconfirmed: bool,
    may_fork: bool,
}

impl Cluster {
    fn new() -> Cluster {
        let mut cluster = Cluster { term: FIRST_TERM, term_starts: vec![0], ..Cluster::default() };
        (0..3).for_each(|n| cluster.restart(n));

        cluster.run(60);
        cluster
    }

    fn at(&self) -> At {
        At {
            point: Point { term: self.point_term, ..super::point(self.position) },
            ms: self.position * STEP_MS,
            term_starts: self.term_starts.clone(),
            database_bytes: 0,
            is_unconfirmed: self.is_unconfirmed,
        }
    }

    fn restart(&mut self, n: usize) {
        let config = config(n as u32);
        self.members.insert(n, Uploader::new(config, self.at().point));
        self.tasks.retain(|(member, ..)| *member != n);
    }

    fn replace_leader(&mut self, next: usize) {
        self.restart(self.leader);
        self.leader = next;
        self.term = Term(self.term.0 + 1);
        self.term_starts.push(self.position + 1);
    }

    fn catalog(&self) -> Catalog {
        self.store.set_down(false);
        let inventory = Inventory::load(&self.store).unwrap();
        let graph = Graph::new(&inventory);

        assert!(self.may_fork || graph.roles.len() <= 1, "{:?}", graph.roles);
        graph.tips().first().map(|tip| graph.catalog(*tip)).unwrap_or_default()
    }

    /// Finishes the tasks that have taken their time.
    fn finish_tasks(&mut self) {
        let at = self.at();
        let is_done = |(_, started, task): &mut (usize, At, Task)| {
            task.kind() != TaskKind::Snapshot
                || started.now().unix_ms + SNAPSHOT_MS <= at.now().unix_ms
        };

        for (n, started, task) in self.tasks.extract_if(.., is_done).collect::<Vec<_>>() {
            let kind = task.kind();
            assert_ne!(kind, TaskKind::Prune, "a retention of 0 must delete nothing");
            self.store.set_time(at.now().unix_ms);
            self.store.set_down(self.cut_off.contains(&n));

            let source = if kind == TaskKind::Snapshot { &started } else { &at };
            let result =
                Worker { store: &self.store, source, keys: &WriteKeys::default() }.run(task);
            if result.is_ok() && matches!(kind, TaskKind::Changes | TaskKind::Snapshot) {
                self.uploads[n] += 1;
                let plan = self.catalog().newest_plan();
                self.restorable = plan.map_or(0, |plan| plan.last().end.position);
            }
            self.members.get_mut(&n).unwrap().complete(at.now(), kind, result);
        }
    }

    /// Runs for `seconds`. Returns the most milliseconds of writes that a disaster would have lost.
    fn run(&mut self, seconds: u64) -> u64 {
        let mut worst_ms = 0;

        for _ in 0..seconds * 1000 / STEP_MS {
            self.position += 1;
            self.point_term = self.term;
            let at = self.at();
            for (n, member) in &mut self.members {
                let leader_term = (*n == self.leader).then_some(self.term);
                let deltas = vec![Delta { point: at.point, writes: Vec::new() }];
                member.record_applied(at.now(), leader_term, deltas);
                member.set_leader(at.now(), *n == self.leader);
            }

            self.finish_tasks();
            for (n, member) in &mut self.members {
                self.tasks
                    .extend(std::iter::from_fn(|| Some((*n, at.clone(), member.poll(at.now())?))));
            }
            worst_ms = worst_ms.max((self.position - self.restorable) * STEP_MS);
        }
        worst_ms
    }

    fn gaps(&self) -> usize {
        self.catalog().windows().len() - 1
    }

    fn age_ms(&mut self) -> u64 {
        let now = self.at().now();
        self.members.get_mut(&self.leader).unwrap().status(now).age_ms
    }
}

#[test]
fn only_the_leader_uploads_and_snapshots_do_not_delay_changes() {
    let mut cluster = Cluster::new();
    cluster.uploads = [0; 3];
    Record::SnapshotRequest(1).put(&cluster.store).unwrap();

    assert!(cluster.run(100) <= 1000 + STEP_MS);

    assert_eq!(cluster.catalog().snapshots().count(), 2);
    assert!(matches!(cluster.uploads, [101 | 102, 0, 0]), "{:?}", cluster.uploads);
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
fn deleted_changes_raise_the_age_and_cause_a_new_snapshot() {
    let mut cluster = Cluster::new();
    let lost = cluster.catalog().newest_plan().unwrap().changes[3];
    cluster.store.write(&names::object(&lost), None);

    let mut worst_age_ms = 0;
    for _ in 0..55 {
        cluster.run(1);
        worst_age_ms = worst_age_ms.max(cluster.age_ms());
    }

    assert!(worst_age_ms >= SNAPSHOT_MS - 1000, "{worst_age_ms}");
    assert!(cluster.run(5) < 2000 && cluster.age_ms() < 2000);
}

#[test]
fn emptied_store_gets_a_new_snapshot() {
    let mut cluster = Cluster::new();
    for path in cluster.store.paths() {
        cluster.store.write(&path, None);
    }

    cluster.run(55);

    assert!(cluster.run(5) < 2000);
}

#[test]
fn restart_of_all_members_costs_only_a_snapshot() {
    let mut cluster = Cluster::new();
    cluster.position += 1;
    (0..3).for_each(|n| cluster.restart(n));
    cluster.replace_leader(1);

    assert!(cluster.run(30) <= SNAPSHOT_MS + 2000);
    assert!(cluster.run(5) < 2000);
}

#[test]
fn change_file_emptied_during_a_restart_is_found_by_the_first_listing() {
    let mut cluster = Cluster::new();
    let emptied = cluster.catalog().newest_plan().unwrap().changes[3];
    cluster.store.write(&names::object(&emptied), Some(Vec::new()));

    cluster.replace_leader(0);
    cluster.run(10);
    assert!(cluster.age_ms() >= 10_000);

    cluster.run(30);
    assert_eq!(cluster.catalog().snapshots().count(), 2);
}

#[test]
fn retention_reads_the_last_snapshot_before_it_deletes_the_others() {
    let store = SimStore::default();
    let mut uploader = Uploader::new(config(0), super::point(1));
    let mut at = At { database_bytes: 9 << 20, ..At::idle(1) };
    let run =
        |at: &At, task| Worker { store: &store, source: at, keys: &WriteKeys::default() }.run(task);

    uploader.set_leader(at.now(), true);
    let to = loop {
        let task = uploader.poll(at.now()).unwrap();
        if let Task::Snapshot { to, .. } = task {
            break to;
        }
        uploader.complete(at.now(), task.kind(), run(&at, task));
    };
    let [_, last] = [1, 2].map(|n| {
        at.point = super::point(n);
        match run(&at, Task::Snapshot { to, requests: Vec::new() }) {
            Ok(Outcome::Uploaded(snapshot)) => snapshot,
            other => panic!("{other:?}"),
        }
    });

    let path = names::object(&last);
    let retention = Retention { cutoff_ms: u64::MAX, cutoff_uptime_ms: u64::MAX };
    for (contents, expected) in [(Some(vec![0; last.size as usize]), 0), (store.read(&path), 1)] {
        store.write(&path, contents);
        let outcome = run(&at, Task::Prune { timeline: last.timeline, retention });
        assert!(matches!(outcome, Ok(Outcome::Pruned(count)) if count == expected), "{outcome:?}");
    }
}

#[test]
fn leader_gives_its_peers_time_to_find_wrong_data_before_a_snapshot() {
    let mut cluster = Cluster::new();
    cluster.is_unconfirmed = true;
    cluster.replace_leader(1);
    Record::SnapshotRequest(1).put(&cluster.store).unwrap();

    for (seconds, has_begun) in [(9, false), (3, true)] {
        assert!(cluster.run(seconds) < 2000);
        let mut kinds = cluster.tasks.iter().map(|(.., task)| task.kind());
        assert_eq!(kinds.any(|kind| kind == TaskKind::Snapshot), has_begun);
    }
}

/// The leader can no longer compare such a file with its own states.
#[test]
fn late_file_causes_a_fork_only_if_a_clone_of_the_leader_has_uploaded_it() {
    for (is_by_leader, tips) in [(false, 1), (true, 2)] {
        let mut cluster = Cluster::new();
        cluster.run(10);
        let own = *cluster.catalog().newest_plan().unwrap().changes.last().unwrap();
        let end =
            Secret::PUBLIC.name(Point { fingerprint: 1, ..super::point(own.end.position - 1) });
        let late = Object { end, is_by_leader, uptime_ms: own.uptime_ms + 1, ..own };
        cluster.store.write(&names::object(&late), Some(vec![0]));

        // A follower's snapshot before the next listing must not hide the file.
        let snapshot = Object { kind: Kind::Snapshot, is_by_leader: false, ..own };
        cluster.store.write(&names::object(&snapshot), Some(vec![0]));

        cluster.may_fork = true;
        cluster.run(60);

        let inventory = Inventory::load(&cluster.store).unwrap();
        assert_eq!(Graph::new(&inventory).tips().len(), tips);
    }
}

/// Both machines have the same clock and the same schedule.
#[test]
fn snapshot_that_a_clone_began_in_the_same_millisecond_causes_a_fork() {
    let mut cluster = Cluster::new();
    Record::SnapshotRequest(1).put(&cluster.store).unwrap();
    cluster.run(40);

    let own = cluster.catalog().newest_plan().unwrap().snapshot;
    let end = Secret::PUBLIC.name(Point { fingerprint: 1, ..super::point(own.end.position + 1) });
    cluster.store.write(&names::object(&Object { end, ..own }), Some(vec![0]));

    cluster.may_fork = true;
    cluster.run(60);

    let inventory = Inventory::load(&cluster.store).unwrap();
    assert_eq!(Graph::new(&inventory).tips().len(), 2);
}

#[test]
fn uploads_whose_responses_are_lost_cause_no_fork() {
    let mut cluster = Cluster::new();
    Record::SnapshotRequest(1).put(&cluster.store).unwrap();

    cluster.store.set_loses_responses(true);
    cluster.run(50);
    cluster.store.set_loses_responses(false);
    cluster.run(100);

    assert!(cluster.catalog().snapshots().count() > 2);
    assert!(cluster.run(10) < 2000);
    assert_eq!(cluster.gaps(), 0);
}

#[test]
fn rival_with_keys_does_not_stop_a_backup_without_them() {
    let mut cluster = Cluster::new();
    let rival = super::snapshot(super::timeline(99), 5);
    let rival = Object { key_id: 1, is_encrypted: true, is_signed: true, ..rival };
    cluster.store.write(&names::object(&rival), Some(vec![0]));
    cluster.may_fork = true;
    cluster.run(60);

    let before = cluster.uploads[0];
    cluster.run(10);
    assert!(cluster.uploads[0] > before);
}

/// The member may belong to a copy, of which production learns only with its next poll.
#[test]
fn short_retention_deletes_nothing_within_two_polls_of_the_first_listing() {
    let store = SimStore::default();
    let config = Config { interval_ms: 10_000, retention_ms: 1000, ..config(0) };
    let mut uploader = Uploader::new(config, super::point(1));

    let first_prune = (1..200).find(|second| {
        let at = At::idle(*second);
        store.set_down(*second < 100);
        uploader.set_leader(at.now(), true);
        run_tasks(&mut uploader, &at, &store).contains(&TaskKind::Prune)
    });
    assert_eq!(first_prune, Some(160));
}

#[test]
fn last_mark_of_a_stopping_leader_does_not_shorten_the_backup() {
    let store = SimStore::default();
    let mut uploader = Uploader::new(config(0), super::point(1));
    let mut covered_ms = 0;

    for second in 1..60 {
        let at = At::idle(second);
        uploader.set_leader(at.now(), second < 55);
        run_tasks(&mut uploader, &at, &store);

        let inventory = Inventory::load(&store).unwrap();
        let until_ms = inventory.catalogs.values().next().unwrap().windows()[0].until_ms;
        assert!(until_ms >= covered_ms, "after {second} s");
        covered_ms = until_ms;
    }
}

#[test]
fn leader_change_causes_no_snapshot() {
    let mut cluster = Cluster::new();
    cluster.replace_leader(1);
    cluster.run(90);
    assert_eq!(cluster.catalog().snapshots().count(), 1);
}

#[test]
fn new_leader_beside_a_rival_with_keys_gives_its_term_a_hash() {
    let rival = Object { is_encrypted: true, ..super::snapshot(super::timeline(99), 5) };
    let store = super::store(&[rival], &[]);
    let mut uploader = Uploader::new(config(0), super::point(1));
    let at = At { point: Point { term: Term(3), ..super::point(1) }, ..At::idle(1) };

    uploader.set_leader(at.now(), true);
    assert!(run_tasks(&mut uploader, &at, &store).contains(&TaskKind::Put));
}
