//! A simulated operator that adds, promotes and removes members, and replaces permanently failed
//! ones.

use super::clients::CallKind;
use super::node::Node;
use super::world::{Event, World};
use crate::streams::Streams;
use api::pb::etcdserverpb as pb;
use disk::Crash;
use member::Request;

/// Maximum size to which the operator grows a cluster.
const MEMBERS_MAX: usize = 5;

/// How long a removed member keeps running. The server waits one second and then drains its
/// connections, which is longer than an election can take with a short `--election-timeout`.
const EXIT_DELAY_US: u64 = 4_000_000;

impl World {
    /// Requests a random membership change and schedules the next one. Sometimes also starts or
    /// stops machines to match the membership.
    pub(super) fn operate(&mut self) -> Result<(), String> {
        if self.liveness_phase || !self.plan.reconfigure {
            return Ok(());
        }

        let pause = 500_000 + self.rng.below(4_000_000);
        self.queue.schedule(pause, Event::Operate);

        if self.rng.one_in(2) {
            self.reconcile()?;
        }

        let Some(receiver) = self.random_running_member() else { return Ok(()) };
        let Some(request) = self.random_membership_change() else { return Ok(()) };
        if let Request::MemberPromote(promote) = &request {
            self.requested_promotions.insert(promote.id);
        }

        self.call(receiver, CallKind::Member, request)
    }

    /// Returns a request to promote, add or remove a member, or `None` if the cluster is too small
    /// for the removal that was drawn.
    fn random_membership_change(&mut self) -> Option<Request> {
        let (_, members) = &self.members;
        let learner = members.iter().find(|m| m.is_learner).map(|m| m.id);
        // Limit a cluster that may shrink to one voter to two members, so that removals often leave
        // a single voter.
        let members_max = if self.plan.shrink_to_one { 2 } else { MEMBERS_MAX };
        let can_shrink = members.len() > 2 || (members.len() == 2 && self.plan.shrink_to_one);

        // A change that is not possible falls through to the next one.
        match (self.rng.below(3), learner) {
            (0, Some(id)) => Some(Request::MemberPromote(pb::MemberPromoteRequest { id })),
            (0..=1, _) if members.len() < members_max => Some(self.member_add_request()),
            _ if can_shrink => {
                let target = self.rng.pick(members);

                // Do not normally remove one of two voters. If the remaining voter crashes before
                // it learns that the removal is committed, it needs the removed member's vote
                // forever. This is inherent in the protocol and also affects Go etcd.
                let voters = members.iter().filter(|m| !m.is_learner).count();
                let voters_min = if self.plan.shrink_to_one { 1 } else { 2 };
                if voters <= voters_min && !target.is_learner {
                    return None;
                }

                Some(Request::MemberRemove(pb::MemberRemoveRequest { id: target.id }))
            }
            _ => None,
        }
    }

    /// Sends a MemberUpdate request to member `at`. Some requests deliberately use an unknown
    /// member ID or a peer URL that is taken.
    pub(super) fn update_peer_url(&mut self, at: u64) -> Result<(), String> {
        let (_, members) = &self.members;
        let position = self.rng.below(members.len() as u64) as usize;
        let Some(member) = members.get(position) else { return Ok(()) };

        let taken_urls = members.first().map(|m| m.peer_ur_ls.clone()).unwrap_or_default();
        let id = if self.rng.one_in(8) { member.id ^ 2 } else { member.id };
        let peer_ur_ls = if self.rng.one_in(4) { taken_urls } else { vec![self.new_url()] };

        let request = Request::MemberUpdate(pb::MemberUpdateRequest { id, peer_ur_ls });
        self.call(at, CallKind::Member, request)
    }

    /// Performs the next step of replacing a member with corrupted data, as described in
    /// docs/manual: remove it, then add a new member.
    pub(super) fn replace(&mut self, id: u64) -> Result<(), String> {
        let (_, members) = &self.members;
        let is_member = members.iter().any(|m| m.id == id);
        let is_replaced = !is_member && members.len() >= self.plan.members as usize;
        if is_replaced {
            self.report.replaced += 1;
            return self.reconcile();
        }

        // Come back until both steps have taken effect.
        self.queue.schedule(2_000_000, Event::Replace(id));
        let Some(receiver) = self.random_running_member() else { return Ok(()) };

        // First remove the member.
        if is_member {
            let request = Request::MemberRemove(pb::MemberRemoveRequest { id });
            return self.call(receiver, CallKind::Member, request);
        }

        self.reconcile()?;
        // The member chosen to receive the request may have been removed and just stopped by
        // `reconcile`. The next attempt then picks another member.
        if self.visible(receiver).is_err() {
            return Ok(());
        }

        // Then add a voter in its place.
        let mut request = self.member_add_request();
        if let Request::MemberAdd(add) = &mut request {
            add.is_learner = false;
        }
        self.call(receiver, CallKind::Member, request)
    }

    fn member_add_request(&mut self) -> Request {
        let peer_ur_ls = vec![self.new_url()];
        Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls, is_learner: self.rng.one_in(2) })
    }

    fn new_url(&self) -> String {
        let n = self.next_call;
        format!("http://10.1.{}.{}:2380", n >> 8 & 0xff, n & 0xff)
    }

    /// Creates a machine for a newly added member and schedules its start.
    pub(super) fn add_node(&mut self, id: u64) -> Result<(), String> {
        if self.nodes.contains_key(&id) || self.retired.contains(&id) {
            return Ok(());
        }

        self.report.joined += 1;
        self.log_event(|| format!("{id:x}: joins"));

        let is_learner = self.members.1.iter().any(|m| m.id == id && m.is_learner);
        let mut node = Node::new(id, Vec::new(), &mut self.rng, &self.plan);
        node.is_replica = self.plan.replicas && is_learner;
        node.disk.crash_now();
        self.nodes.insert(id, node);

        let delay = self.rng.below(2_000_000);
        self.queue.schedule(delay, Event::Restart(id, Crash::Keep));
        Ok(())
    }

    /// Starts machines for added members and shuts down those of removed members.
    pub(super) fn reconcile(&mut self) -> Result<(), String> {
        let members: Vec<u64> = self.members.1.iter().map(|m| m.id).collect();
        if members.is_empty() {
            return Ok(());
        }

        let is_removed = |id: &u64| !members.contains(id) && !self.exiting.contains(id);
        let removed: Vec<u64> = self.nodes.keys().copied().filter(is_removed).collect();
        // A new member is listed even before it learns of its own addition, so any unlisted member
        // has been removed.
        for id in removed {
            self.retire(id);
        }

        let ready = self.members.1.iter().filter(|m| !self.joiners.is_waiting(m));
        let ready: Vec<u64> = ready.map(|m| m.id).collect();
        for id in ready {
            self.add_node(id)?;
        }
        Ok(())
    }

    /// Moves the watch clients of a removed member to other members, if the plan lets watchers
    /// move.
    fn reassign_watchers(&mut self, from: u64, streams: Option<Streams>) {
        let can_serve = |node: &&Node| node.process.is_some() && node.streams.is_some();
        let others: Vec<u64> = self.nodes.values().filter(can_serve).map(|node| node.id).collect();
        let Some(mut streams) = streams else { return };
        if !self.plan.move_watchers || others.is_empty() {
            return;
        }

        while let Some(client) = streams.detach_client(&mut self.rng) {
            let to = others[self.rng.below(others.len() as u64) as usize];
            self.attach_client(from, to, client);
        }
    }

    /// Schedules the exit of member `id`, which has applied its own removal. As in the server, it
    /// keeps serving clients and peers until then.
    pub(super) fn begin_exit(&mut self, id: u64) {
        let is_new = self.exiting.insert(id);
        if !is_new {
            return;
        }

        let voters = self.members.1.iter().filter(|m| !m.is_learner).count();
        let was_leader_of_pair = voters == 1 && self.nodes[&id].leader() == id;
        self.report.leaders_removed_from_pairs += u64::from(was_leader_of_pair);

        self.queue.schedule(EXIT_DELAY_US, Event::Exit(id));
    }

    /// Permanently shuts down the machine of a removed member.
    pub(super) fn retire(&mut self, id: u64) {
        let Some(mut node) = self.nodes.remove(&id) else { return };
        let streams = node.streams.take();
        self.reassign_watchers(id, streams);

        self.log_event(|| format!("{id:x}: is retired"));
        self.retired.insert(id);
        self.priority_checker.waiting_since_us = None;
        self.calls.retain(|_, pending| pending.node != id);
        self.report.retired += 1;
    }
}
