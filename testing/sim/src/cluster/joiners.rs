//! A cluster that manages its own membership. Machines lose their disks or fail permanently, and
//! empty machines run the production [`Joiner`]. No operator changes the membership.

use super::node::{CLUSTER_ID, Node};
use super::world::{Event, Packet, World};
use crate::model::MAX_LEARNERS;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::DialFailure;
use api::{ClusterId, MemberId};
use disk::Crash;
use member::join::{ClusterView, Joiner, PeerState, PeerStates, Step, has_started};
use member::status::PeerStatus;
use member::{Autopilot, InitialCluster};
use std::collections::{BTreeMap, BTreeSet};

/// How long a member must not respond before autopilot removes it. Some faults last longer, so
/// that running members are removed too.
pub const REMOVE_DEAD_AFTER_MS: u64 = 8000;
/// Minimum time between a learner's addition and its promotion by the leader: 10 s, less an
/// allowance for clock drift and jumps.
const STABLE_US: u64 = 8_000_000;

/// The machines that have lost their data or have not joined yet.
#[derive(Debug, Default)]
pub struct Joiners {
    waiting: Vec<Joiner>,
    /// Members whose data is gone. They never run again.
    pub lost: BTreeSet<u64>,
    /// Members at whose peer URL a machine without data has started.
    replaced: BTreeSet<u64>,
    /// The time in microseconds, and the index, by which each learner was added.
    added: BTreeMap<u64, (u64, u64)>,
    /// Index by which the member list last changed, including the members' attributes.
    changed_index: u64,
}

impl Joiners {
    /// Returns whether `member` is a machine that has not created its WAL yet.
    pub fn is_waiting(&self, member: &pb::Member) -> bool {
        self.waiting.iter().any(|joiner| joiner.peer_urls == member.peer_ur_ls)
    }

    /// Returns the status of the machine without a WAL at the peer URL of `member`, if there is
    /// one.
    pub fn status_at(&self, member: &pb::Member) -> Option<PeerStatus> {
        let joiner = self.waiting.iter().find(|joiner| joiner.peer_urls == member.peer_ur_ls)?;
        Some(joiner.status())
    }
}

/// Returns whether learner `id` proposes its own promotion. The others rely on the leader.
pub fn promotes_itself(id: u64) -> bool {
    id & 2 == 0
}

impl World {
    /// Advances every joiner by one step, provides machines for missing members, and sometimes
    /// destroys a member's data.
    pub(super) fn run_joiners(&mut self) -> Result<(), String> {
        let pause = 100_000 + self.rng.below(400_000);
        self.queue.schedule(pause, Event::Joiners);

        if self.members.1.is_empty() {
            return Ok(());
        }

        self.reconcile()?;
        if !self.liveness_phase && self.rng.one_in(4) {
            self.lose_member();
        }

        let alive = self.nodes.keys().filter(|id| !self.joiners.lost.contains(id)).count();
        let is_short_of_machines = alive + self.joiners.waiting.len() < self.plan.members as usize;
        if is_short_of_machines {
            let url = format!("http://machine{}:2380", self.queue.now_us());
            self.start_joiner(vec![url], None);
        }

        // A joiner that must keep waiting is put back by `step_joiner`.
        let waiting = std::mem::take(&mut self.joiners.waiting);
        for joiner in waiting {
            self.step_joiner(joiner)?;
        }

        Ok(())
    }

    /// Takes the next step of a replica that joins by itself, until it has started.
    pub(super) fn join_replica(&mut self) -> Result<(), String> {
        if self.nodes.values().any(|node| node.is_replica) {
            return Ok(());
        }
        self.queue.schedule(200_000, Event::JoinReplica);

        match self.joiners.waiting.pop() {
            Some(joiner) => self.step_joiner(joiner)?,
            None => self.start_joiner(vec!["http://replica:2380".into()], None),
        }
        Ok(())
    }

    /// Returns whether the cluster has its planned size and consists only of intact voters.
    pub(super) fn is_membership_complete(&self) -> bool {
        let is_intact =
            |m: &pb::Member| has_started(m) && !m.is_learner && !self.joiners.lost.contains(&m.id);
        let (_, members) = &self.members;
        members.len() == self.plan.members as usize && members.iter().all(is_intact)
    }

    /// Destroys the data of as many members as the cluster tolerates, or fewer. Some of their
    /// machines restart with unchanged flags.
    fn lose_member(&mut self) {
        // Wait until the membership is complete, and every member has flushed it.
        let knows_members = |node: &Node| node.flushed_index >= self.joiners.changed_index;
        if !self.is_membership_complete() || !self.nodes.values().all(knows_members) {
            return;
        }

        let mut members = self.members.1.clone();
        let tolerated = (self.plan.members - 1) / 2;
        let losses = 1 + self.rng.below(tolerated);
        for _ in 0..losses {
            let position = self.rng.below(members.len() as u64) as usize;
            let member = members.swap_remove(position);
            self.log_event(|| format!("{:x}: loses its disk", member.id));
            self.crash(member.id, Crash::Lose);
            self.joiners.lost.insert(member.id);

            let restarts = !self.rng.one_in(3);
            if restarts {
                self.restart_without_data(member);
            }
        }
    }

    /// Starts a joiner with the peer URLs and the flags of a `member` that has lost its data.
    fn restart_without_data(&mut self, member: pb::Member) {
        let cluster_id = ClusterId(CLUSTER_ID);
        let id = MemberId(member.id);
        let members = self.nodes[&member.id].initial_members.clone();
        let initial = (!members.is_empty()).then_some(InitialCluster { cluster_id, id, members });

        self.joiners.replaced.insert(member.id);
        self.start_joiner(member.peer_ur_ls, initial);
    }

    fn start_joiner(&mut self, peer_urls: Vec<String>, initial: Option<InitialCluster>) {
        self.joiners.waiting.push(Joiner {
            new_id: MemberId(self.rng.next_u64() | 1),
            name: None,
            peer_urls,
            initial,
            may_replace: true,
            max_learners: MAX_LEARNERS,
            ..Joiner::default()
        });
    }

    fn step_joiner(&mut self, mut joiner: Joiner) -> Result<(), String> {
        // A joiner that crashes forgets its ID, while its proposals may still be in flight.
        if self.rng.one_in(10) {
            joiner.new_id = MemberId(self.rng.next_u64() | 1);
        }

        let states = self.query_peers(&joiner);
        match joiner.next_step(&states) {
            Step::Bootstrap(initial) | Step::Restore(initial) => {
                return Err(format!("{:x} lost its disk and bootstrapped again", initial.id));
            }
            Step::Start(id, ..) if self.joiners.lost.contains(&id.0) => {
                return Err(format!("{id:x} lost its disk and rejoined under the same ID"));
            }
            Step::Start(id, ..) => return self.add_node(id.0),
            Step::Propose(change, view) => {
                let to = view.members[self.rng.below(view.members.len() as u64) as usize].id;
                let message = joiner.proposal(&change, MemberId(to));

                let now_us = self.queue.now_us();
                let arrivals =
                    self.net.transmit(&mut self.rng, now_us, (message.from.0, to), false);
                for at_us in arrivals {
                    let packet = Box::new(Packet::Raft(message.clone(), now_us));
                    self.queue.schedule(at_us - now_us, Event::Arrive(to, packet));
                }
            }
            Step::Wait(_) => {}
        }

        self.joiners.waiting.push(joiner);
        Ok(())
    }

    /// Returns the peers' responses to a joiner. Requests often fail during the fault phase.
    fn query_peers(&mut self, joiner: &Joiner) -> PeerStates {
        let mut states = PeerStates::new();
        for member in &self.members.1 {
            let process = self.nodes.get(&member.id).and_then(|node| node.process.as_ref());
            let state = if let Some(process) = process
                && (self.liveness_phase || !self.rng.one_in(3))
            {
                PeerState::Running(ClusterView {
                    cluster_id: ClusterId(CLUSTER_ID),
                    members: process.visible.members(),
                    // This stands in for the linearizable read, which has its own checks.
                    has_quorum: process.member.leader() != MemberId::NONE
                        && process.visible.index().0 >= self.joiners.changed_index,
                    status: Some(Box::new(process.member.peer_status())),
                })
            } else {
                PeerState::Unreachable(DialFailure::Other, "simulated failure".into())
            };
            states.insert(member.peer_ur_ls[0].clone(), state);
        }

        states.insert(joiner.peer_urls[0].clone(), PeerState::Empty);
        states
    }

    /// Checks the automatic changes that led from the latest known member list to `after`, the list
    /// at `index`.
    pub(super) fn check_automatic_changes(
        &mut self,
        index: u64,
        after: &[pb::Member],
    ) -> Result<(), String> {
        if !self.plan.self_managed || self.members.1 == after {
            return Ok(());
        }

        let now_us = self.queue.now_us();
        self.joiners.changed_index = index;
        for learner in after.iter().filter(|m| m.is_learner) {
            self.joiners.added.entry(learner.id).or_insert((now_us, index));
        }

        // Every promotion and removal must be justified.
        let voters = after.iter().filter(|m| !m.is_learner).count();
        for old in &self.members.1 {
            let id = old.id;
            let is_healthy =
                self.plan.faults.is_empty() && has_started(old) && !self.joiners.lost.contains(&id);

            match after.iter().find(|m| m.id == id) {
                // The member was promoted.
                Some(new) if old.is_learner && !new.is_learner => {
                    let (added_us, added_index) = self.joiners.added[&id];
                    let age_us = now_us - added_us;
                    let is_leader_too_early = !promotes_itself(id) && age_us < STABLE_US;
                    if !has_started(new) || is_leader_too_early {
                        return Err(format!("{new:?} was promoted too early, after {age_us} µs"));
                    }

                    // The leader requires 90 % of its own WAL, which may lag behind the commits.
                    let synced = self.nodes[&id].shadow.synced();
                    if synced < added_index / 2 {
                        return Err(format!(
                            "{id:x} was promoted with {synced} of {added_index} entries"
                        ));
                    }
                    self.report.promoted_automatically += 1;
                }
                Some(_) => {}

                // The member was removed.
                None if self.joiners.replaced.contains(&id) => self.report.rejoined += 1,
                None if !old.is_learner && voters < Autopilot::default().min_voters => {
                    return Err(format!("removing dead member {id:x} left {voters} voters"));
                }
                None if is_healthy => return Err(format!("healthy member {id:x} was removed")),
                None => self.report.dead_removed += 1,
            }
        }

        Ok(())
    }
}
