//! A model of two clusters that back up to one URL, with elections, a restore, a promotion and
//! retention.
//!
//! It calls the production types that work on names: `Observation`, `Graph` and `Retention`. A
//! cluster is one leader, whose data is the set of its writes. It lists, links and uploads in
//! separate steps, so it can act on an outdated listing, and it can stop between any two.

use api::{ClusterId, LogIndex, Revision, Term};
use archive::restore::Restoration;
use archive::upload::{Descent, Facts, Observation, Retention, Standing};
use archive::{Graph, Inventory, Kind, Object, Parent, Record, RestorePoint};
use archive::{Secret, TimeRange, Timeline};
use member::TermSpan;
use stateright::{Model, Property};
use store::capture::Point;

/// A set of writes, as a bit mask. An object keeps the set of its state in its size.
type Writes = u64;

/// Makes every snapshot a possible boundary.
const RETENTION: Retention = Retention { cutoff_ms: u64::MAX, cutoff_uptime_ms: u64::MAX };

pub struct Backups {
    pub mutant: Option<&'static str>,
    /// The maximum number of writes, elections and extra snapshots together.
    pub events: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Cluster {
    id: ClusterId,
    /// The term, a unique ID and the data of each entry.
    log: Vec<(u64, u64, Writes)>,
    /// The position from which it still has the changes.
    buffer_start: u64,
    restoration: Option<Restoration>,
    /// Where its last listing has told it to upload.
    timeline: Option<Timeline>,
}

impl Cluster {
    fn position(&self) -> u64 {
        self.log.len() as u64
    }

    fn point(&self, position: u64) -> Point {
        let (term, fingerprint, writes) = self.log[position as usize - 1];
        let bump = self.restoration.map_or(0, |restoration| restoration.revision.0);
        let revision = Revision(bump.max(1) + i64::from(writes.count_ones()));
        Point { position, revision, term: Term(term), fingerprint, digest: writes }
    }

    /// Adds an entry. `machine` makes it differ from another cluster's at the same position.
    fn append(&mut self, machine: usize, terms: u64, write: Writes) {
        let (term, _, writes) = self.log.last().copied().unwrap_or((1, 0, 0));
        let id = 100 * (machine as u64 + 1) + self.position();
        self.log.push((term + terms, id, writes | write));
    }

    /// Restarts, which loses the buffer, and begins a term with a request.
    fn elect(&mut self, machine: usize) {
        self.buffer_start = self.position().max(1);
        self.timeline = None;
        self.append(machine, 1, 0);
    }

    fn decide(&self, inventory: &Inventory) -> Descent {
        let mut terms: Vec<TermSpan> = Vec::new();
        for (index, (term, id, _)) in LogIndex(1).onward().zip(&self.log) {
            match terms.last_mut() {
                Some(span) if span.term.0 == *term => span.last = index,
                _ => {
                    let hash = *id as u32;
                    terms.push(TermSpan { term: Term(*term), hash, first: index, last: index });
                }
            }
        }

        let applied = self.position();
        let facts = Facts { applied, terms, restoration: self.restoration, ..Facts::default() };
        let state_at = |at| (self.buffer_start..=applied).contains(&at).then(|| self.point(at));
        let observation = Observation {
            inventory,
            facts: &facts,
            latest: self.point(applied),
            reached: self.position(),
            state_at: &state_at,
            is_by_clone: &|_| false,
            cluster_id: self.id,
            secret: Secret::PUBLIC,
            key_id: 0,
            previous: self.timeline,
            is_leader: true,
            has_awaited_verdict: true,
        };
        observation.decide()
    }

    /// Returns the object that makes the latest state restorable, unless it is.
    fn upload(&self, inventory: &Inventory, wants_snapshot: bool) -> Option<Object> {
        let timeline = self.timeline?;
        let plan = Graph::new(inventory).catalog(timeline).newest_plan();
        let stored = plan.map(|plan| plan.last().end).filter(|s| s.position >= self.buffer_start);

        let kind = match stored {
            Some(state) if state.position == self.position() && !wants_snapshot => return None,
            Some(state) if !wants_snapshot => Kind::Changes(Parent::of(state)),
            _ => Kind::Snapshot,
        };
        let point = self.point(self.position());
        Some(Object {
            end: Secret::PUBLIC.name(point),
            timeline,
            time: TimeRange::default(),
            kind,
            uptime_ms: 0,
            key_id: 0,
            is_encrypted: false,
            is_signed: false,
            is_by_leader: false,
            requires_login: false,
            size: point.digest,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    store: Inventory,
    /// Production, and the second cluster once it has started. A stopped one takes no step.
    clusters: Vec<Cluster>,
    /// The uploaded writes that no operator has chosen to drop.
    owed: Writes,
    /// The writes that a restore to an earlier point has dropped.
    undone: Writes,
    /// The cluster that a promotion has dropped.
    dropped: Option<usize>,
    /// Whether production has taken a step since the second cluster started.
    has_overlap: bool,
    has_pruned: bool,
    events: u8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Write(usize),
    Elect(usize),
    /// Lists the store, and adds the links or the announcement that follow from it.
    List(usize),
    Upload(usize),
    Snapshot(usize),
    Prune(usize),
    /// Starts the second cluster from production's disks as they were at this position.
    Copy(u64),
    /// Starts the second cluster from the backup at this position.
    Restore(u64),
    Promote(usize),
}

impl State {
    fn step(&mut self, action: Action) -> Option<()> {
        match action {
            Action::Write(n) => self.clusters[n].append(n, 0, 1 << self.events),
            Action::Elect(n) => self.clusters[n].elect(n),
            Action::List(n) => self.list(n),
            Action::Upload(n) | Action::Snapshot(n) => {
                let object = self.clusters[n].upload(&self.store, action == Action::Snapshot(n))?;
                self.store.insert(object);
                if self.dropped != Some(n) {
                    self.owed |= object.size & !self.undone;
                }
            }
            Action::Prune(n) => self.prune(n)?,
            Action::Copy(position) => {
                let mut copy = self.clusters[0].clone();
                copy.log.truncate(position as usize);
                copy.elect(1);
                self.clusters.push(copy);
            }
            Action::Restore(position) => self.restore(position)?,
            Action::Promote(n) => self.promote(n)?,
        }
        Some(())
    }

    fn list(&mut self, n: usize) {
        let cluster = &mut self.clusters[n];
        let descent = cluster.decide(&self.store);
        cluster.timeline =
            if descent.standing == Standing::Dropped { None } else { descent.timeline };
        let Some(timeline) = cluster.timeline else { return };

        if descent.needs_announcement && descent.records.is_empty() {
            cluster.append(n, 0, 0);
            self.store.insert_record(Record::Live { timeline, position: cluster.position() });
        }
        descent.records.into_iter().for_each(|record| self.store.insert_record(record));
    }

    fn prune(&mut self, n: usize) -> Option<()> {
        let timeline = self.clusters[n].timeline?;
        let graph = Graph::new(&self.store);
        let boundaries = RETENTION.boundaries(&graph, timeline);
        let expired = RETENTION.expired(&graph, boundaries.last()?);

        self.has_pruned |= !expired.objects.is_empty();
        expired.objects.iter().for_each(|object| self.store.remove(object));
        self.store.records.extend(expired.bypasses);
        self.store.records.retain(|record| !expired.records.contains(record));
        Some(())
    }

    fn restore(&mut self, position: u64) -> Option<()> {
        let (tip, last) = latest(&self.store)?;
        let production = &self.clusters[0];
        let catalog = Graph::new(&self.store).catalog(tip);
        let writes = catalog.objects.iter().find(|object| object.end.position == position)?.size;

        let point = RestorePoint { cluster_id: production.id, position };
        let revision = Revision(1000);
        let restoration =
            Restoration { tip, position: last.end.position, point, revision, digest: writes };
        self.clusters.push(Cluster {
            id: ClusterId(2),
            log: vec![(2, 200, writes)],
            buffer_start: 1,
            restoration: Some(restoration),
            timeline: None,
        });
        self.undone = self.owed & !writes;
        self.owed = writes;
        Some(())
    }

    /// Promotes the tip of cluster `n`, once both clusters have a tip.
    fn promote(&mut self, n: usize) -> Option<()> {
        let graph = Graph::new(&self.store);
        let tips = graph.tips();
        let kept = self.clusters[n].timeline.filter(|own| tips.len() > 1 && tips.contains(own))?;

        self.owed = graph.end(kept)?.size;
        self.dropped = Some(1 - n);
        let promotions = graph.promote(kept);
        self.store.records.extend(promotions.into_iter().map(Record::Promotion));
        Some(())
    }
}

/// Returns the tip and the state that a restore of the latest state gives, unless it refuses.
fn latest(store: &Inventory) -> Option<(Timeline, Object)> {
    let graph = Graph::new(store);
    let [tip] = graph.tips()[..] else { return None };
    let last = graph.end(tip)?;
    (!graph.has_pending_restore(tip)).then_some((tip, last))
}

fn has_all_uploads(_: &Backups, state: &State) -> bool {
    latest(&state.store).is_none_or(|(_, last)| state.owed & !last.size == 0)
}

fn has_all_ends(_: &Backups, state: &State) -> bool {
    let graph = Graph::new(&state.store);
    graph.listed().into_iter().all(|timeline| {
        let reached = graph.catalog(timeline).newest_plan().map(|plan| plan.last().end);
        reached == graph.end(timeline).map(|last| last.end)
    })
}

/// A cluster with nothing left to do either reports a conflict, or is what a restore gives.
fn has_true_health(_: &Backups, state: &State) -> bool {
    state.clusters.iter().all(|cluster| {
        let descent = cluster.decide(&state.store);
        let is_healthy = matches!(descent.standing, Standing::Sole | Standing::Shared)
            && descent.records.is_empty()
            && !descent.needs_announcement
            && descent.timeline == cluster.timeline
            && cluster.upload(&state.store, false).is_none();

        let writes = cluster.point(cluster.position()).digest;
        !is_healthy || latest(&state.store).is_some_and(|(_, last)| last.size == writes)
    })
}

/// A cluster with nothing left to do is a tip, has the data of the only one, or was dropped.
fn shows_live_clusters(_: &Backups, state: &State) -> bool {
    let tips = Graph::new(&state.store).tips();

    state.clusters.iter().all(|cluster| {
        let descent = cluster.decide(&state.store);
        let is_done = descent.records.is_empty()
            && !descent.needs_announcement
            && descent.timeline == cluster.timeline
            && cluster.upload(&state.store, false).is_none();

        let has_conflict = matches!(descent.standing, Standing::Conflict(_));
        !is_done || !has_conflict || cluster.timeline.is_some_and(|own| tips.contains(&own))
    })
}

/// Without two clusters at once, only a copy that lacks uploaded states needs an operator.
fn needs_no_operator(_: &Backups, state: &State) -> bool {
    let is_copy = state.clusters.get(1).is_some_and(|second| second.restoration.is_none());
    is_copy || state.has_overlap || Graph::new(&state.store).tips().len() <= 1
}

impl Model for Backups {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut production = Cluster {
            id: ClusterId(1),
            log: Vec::new(),
            buffer_start: 1,
            restoration: None,
            timeline: None,
        };
        production.elect(0);

        vec![State {
            store: Inventory::default(),
            clusters: vec![production],
            owed: 0,
            undone: 0,
            dropped: None,
            has_overlap: false,
            has_pruned: false,
            events: 0,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for n in 0..state.clusters.len() {
            actions.extend([Action::List(n), Action::Upload(n), Action::Prune(n)]);
            if state.events < self.events {
                actions.extend([Action::Write(n), Action::Elect(n), Action::Snapshot(n)]);
            }
            if state.dropped.is_none() {
                actions.push(Action::Promote(n));
            }
        }

        if let [production] = &state.clusters[..] {
            let positions = 1..=production.position();
            actions.extend(positions.flat_map(|at| [Action::Copy(at), Action::Restore(at)]));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        failpoint::mutant::switch_to(self.mutant).expect("the mutant exists");
        let mut next = state.clone();
        next.step(action)?;
        if next == *state {
            return None;
        }

        let is_event = matches!(action, Action::Write(_) | Action::Elect(_) | Action::Snapshot(_));
        next.events += u8::from(is_event);
        let is_production =
            matches!(action, Action::List(0) | Action::Upload(0) | Action::Snapshot(0));
        next.has_overlap |= is_production && state.clusters.len() > 1;
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "the latest state has every upload that was not dropped",
                has_all_uploads,
            ),
            Property::always("the end of every listed timeline can be restored", has_all_ends),
            Property::always("health means that a restore succeeds", has_true_health),
            Property::always("a running cluster is a tip", shows_live_clusters),
            Property::always("elections and a restore need no operator", needs_no_operator),
            Property::sometimes(
                "retention deletes objects after a promotion",
                |_, state: &State| state.has_pruned && state.dropped.is_some(),
            ),
        ]
    }
}
