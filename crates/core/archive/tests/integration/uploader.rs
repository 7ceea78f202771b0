//! The uploader's timing and takeover rules, in simulated time.

use api::raft::Entry;
use api::{ClusterId, Identity, Lineage, LogIndex, MemberId, Revision, Term};
use archive::format::WriteKeys;
use archive::upload::{Config, Confirmation, Database, Notice, Source, Task, TaskKind};
use archive::upload::{Uploader, Worker};
use archive::{Catalog, Error, Inventory, Now, Period, Record, Role, SimStore, Timeline, names};
use member::Provenance;
use std::collections::BTreeMap;
use store::capture::{Delta, Point};

/// Time between two writes, and the latency of the store.
const STEP_MS: u64 = 100;
const SNAPSHOT_MS: u64 = 20_000;
/// The term of the first write.
pub(super) const FIRST_TERM: Term = Term(2);

/// The cluster after the write at one position.
#[derive(Clone, Copy)]
pub(super) struct At(pub(super) Point);

impl Source for At {
    fn now(&self) -> Now {
        let ms = self.0.position * STEP_MS;
        Now { monotonic_ms: ms, unix_ms: ms }
    }

    fn confirm(&self) -> Result<Confirmation, Error> {
        Ok(Confirmation { point: self.0, at: self.now() })
    }

    fn provenance(&self) -> Provenance {
        let identity = Identity { cluster_id: ClusterId(1), member_id: MemberId(1) };
        let election = Entry { term: FIRST_TERM, index: LogIndex(1), ..Entry::default() };
        let request = Entry { index: LogIndex(2), data: "request".into(), ..election.clone() };

        let mut provenance = Provenance::new(identity, Lineage::EMPTY);
        provenance.history.record_committed(Term(1), &[election, request]);
        provenance
    }

    fn database(&self) -> Result<Database, Error> {
        let period = Period::at(self.now());
        Ok(Database { point: self.0, period, size: 0, contents: Box::new(std::io::empty()) })
    }
}

fn config(nonce: u32) -> Config {
    Config {
        cluster_id: ClusterId(1),
        nonce,
        key_id: 0,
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
    /// Number of times that all machines have rebooted. Each may start a new timeline.
    reboots: usize,
    position: u64,
    term: Term,
    leader: usize,
    members: BTreeMap<usize, Uploader>,
    saved: BTreeMap<usize, Timeline>,
    /// Each running task, with its member and the state in which it started.
    tasks: Vec<(usize, At, Task)>,
    store: SimStore,
    /// The members that cannot reach the store.
    cut_off: Vec<usize>,
    /// Number of change files and snapshots that each member has uploaded.
    uploads: [u64; 3],
    /// The position of the newest restorable state.
    restorable: u64,
}

impl Cluster {
    fn new() -> Cluster {
        let mut cluster = Cluster { term: FIRST_TERM, ..Cluster::default() };
        (0..3).for_each(|n| cluster.restart(n));

        cluster.run(60);
        cluster
    }

    fn at(&self) -> At {
        let position = self.position;
        let revision = Revision(position as i64);
        At(Point { position, revision, term: self.term, fingerprint: position })
    }

    /// Restarts all members without proof that they are not copies.
    fn reboot(&mut self) {
        self.reboots += 1;
        self.saved.clear();
        for n in 0..3 {
            self.restart(n);
        }
    }

    fn roles(&self) -> Vec<Role> {
        Inventory::load(&self.store).unwrap().roles().into_values().collect()
    }

    fn restart(&mut self, n: usize) {
        let config = config(n as u32);
        self.members.insert(n, Uploader::new(config, self.at().0, self.saved.get(&n).copied()));
        self.tasks.retain(|(member, ..)| *member != n);
    }

    fn replace_leader(&mut self, next: usize) {
        self.restart(self.leader);
        self.leader = next;
        self.term = Term(self.term.0 + 1);
    }

    fn catalog(&self) -> Catalog {
        self.store.set_down(false);
        let mut catalogs = Inventory::load(&self.store).unwrap().catalogs;

        assert!(catalogs.len() <= 1 + self.reboots, "{:?}", catalogs.keys());
        catalogs.pop_first().map(|(_, catalog)| catalog).unwrap_or_default()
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
            let at = self.at();
            for (n, member) in &mut self.members {
                let leader_term = (*n == self.leader).then_some(self.term);
                let deltas = vec![Delta { point: at.0, writes: Vec::new() }];
                member.record_applied(at.now(), leader_term, deltas);
                member.set_leader(at.now(), *n == self.leader);
            }

            self.finish_tasks();
            for (n, member) in &mut self.members {
                self.tasks.extend(std::iter::from_fn(|| Some((*n, at, member.poll(at.now())?))));
                for notice in member.take_notices() {
                    if let Notice::Timeline(timeline) = notice {
                        self.saved.insert(*n, timeline);
                    }
                }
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
fn emptied_store_gets_a_new_timeline() {
    let mut cluster = Cluster::new();
    for path in cluster.store.paths() {
        cluster.store.write(&path, None);
    }

    cluster.run(55);

    assert!(cluster.run(5) < 2000);
}

#[test]
fn rebooted_cluster_takes_over_after_an_interrupted_claim() {
    let mut cluster = Cluster::new();

    cluster.reboot();
    cluster.run(2);
    cluster.reboot();
    cluster.run(60);

    assert_eq!(cluster.roles(), [Role::Superseded, Role::Pending, Role::Current]);
}

#[test]
fn reboot_does_not_undo_a_promotion() {
    let mut cluster = Cluster::new();
    let first = cluster.saved[&0];
    cluster.reboot();
    cluster.run(60);
    Inventory::load(&cluster.store).unwrap().promote(first).put(&cluster.store).unwrap();

    cluster.reboot();
    cluster.run(60);

    assert_eq!(cluster.roles(), [Role::Current, Role::Retired]);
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
fn claimant_with_a_short_interval_waits_for_the_poll_of_the_owner() {
    let mut cluster = Cluster { term: FIRST_TERM, ..Cluster::default() };
    let slow = Config { interval_ms: 10_000, ..config(7) };
    cluster.members.insert(0, Uploader::new(slow, cluster.at().0, None));
    cluster.run(60);

    cluster.reboot();
    cluster.run(55);
    assert_eq!(cluster.roles(), [Role::Current, Role::Pending]);

    cluster.run(60);
    assert_ne!(cluster.roles()[1], Role::Pending);
}
