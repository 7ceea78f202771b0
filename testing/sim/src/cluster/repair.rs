//! Damage to backend pages, the comparison of state digests, and repair by autopilot.
//!
//! Only one member of a run is damaged, so a healthy majority always exists. A wrong value that it
//! serves fails the ordinary checks, and so does a false alarm on any other member.

use super::node::{Input, Node, Responder};
use super::world::{Event, Packet, World};
use api::{LogIndex, MemberId};
use member::{Fatal, Layout, Resync};
use std::collections::BTreeMap;
use std::path::Path;
use store::Digests;

/// Part of every error message about a damaged page.
const DAMAGE: &str = "database file is corrupt";
/// A repair performs fewer disk operations than this.
const REPAIR_OPERATIONS: u64 = 45;
/// Number of bytes of a meta page that the checksum file repeats.
const META_BYTES: usize = 88;

pub fn layout() -> Layout {
    Layout::new(Path::new("/data"), None)
}

impl Node {
    /// Returns whether injected damage to the backend explains `error`.
    pub fn explains_damage(&self, error: &str) -> bool {
        self.damaged && error.contains(DAMAGE)
    }
}

impl World {
    /// Flips a byte in a data page of the member with the lowest ID.
    pub(super) fn flip_byte(&mut self) {
        if !self.plan.self_healing {
            return;
        }
        let page_size = self.plan.page_size as usize;
        let Some(node) = self.nodes.values_mut().next().filter(|node| node.process.is_some())
        else {
            return;
        };
        let [db, checksums] = [layout().db, layout().checksums()]
            .map(|path| node.disk.read_whole(&path).unwrap_or_default());
        // A database from the leader has no checksum file before its first commit, so damage and a
        // crash at that time would be found only by the comparison with peers.
        let is_saved = |slot: usize| {
            checksums.get(512 * slot..512 * slot + META_BYTES)
                == Some(&db[page_size * slot..][..META_BYTES])
        };
        if !(is_saved(0) && is_saved(1)) {
            return;
        }
        let used: Vec<usize> = (2 * page_size..db.len()).filter(|at| db[*at] != 0).collect();
        let at = used[self.rng.below(used.len() as u64) as usize];
        node.damaged |= node.disk.corrupt(&layout().db, at as u64, 1 << self.rng.below(8));
    }

    /// Returns the state digests of the peers that member `id` can reach.
    fn peer_digests(&self, id: u64) -> BTreeMap<MemberId, Digests> {
        let peers = self.nodes.keys().filter(|peer| **peer != id && self.is_reachable(id, **peer));
        peers
            .filter_map(|peer| Some((MemberId(*peer), self.visible(*peer).ok()?.digests())))
            .collect()
    }

    pub(super) fn fetch_digests(&mut self, id: u64) {
        let input = Input::Digests(self.peer_digests(id));
        let delay = self.rng.below(20_000);
        self.schedule_arrival(delay, id, Packet::Local(self.nodes[&id].incarnation, input));
    }

    /// Stops a member because of `error`, as the server does when its data is bad.
    pub(super) fn quarantine(&mut self, id: u64, error: &Fatal) -> Result<(), String> {
        self.log_event(|| format!("{id:x}: stopped: {error}"));
        let disk = self.nodes[&id].disk.shared();
        let restarts = member::quarantine(&disk, &layout(), error, &*self.visible(id)?, true);
        self.report.quarantined += u64::from(restarts.map_err(|e| e.to_string())?);
        let crash = self.random_crash_mode();
        self.crash(id, crash);
        Ok(())
    }

    /// Takes the next step for a member that cannot start because of `reason`: requests the
    /// leader's database, or installs it. Half of the installations are interrupted by a crash.
    pub(super) fn repair(&mut self, id: u64, reason: &str) -> Result<(), String> {
        let crash = self.random_crash_mode();
        self.queue.schedule(500_000, Event::Restart(id, crash));
        let node = self.nodes.get_mut(&id).expect("the node exists");
        let Some((index, database)) = node.download.take() else {
            node.disk.crash_now();
            let responder = Responder::Resync { from: id, incarnation: node.incarnation };
            for peer in Vec::from_iter(self.nodes.keys().copied().filter(|peer| *peer != id)) {
                self.send_once(
                    id,
                    peer,
                    Packet::Local(0, Input::Resync { responder, peer: MemberId(id) }),
                );
            }
            return Ok(());
        };
        if self.rng.one_in(2) {
            node.disk.crash_after(self.rng.below(REPAIR_OPERATIONS));
        }
        node.shadow.allow_superseding(
            &self.history.at(index.0).ok_or("the database is ahead of the history")?.entry,
        );
        let boot = node.boot_config(self.queue.now_us(), &mut self.rng, &self.plan);
        let install = || -> Result<LogIndex, Box<dyn std::error::Error>> {
            let resync = Resync::begin(&boot)?;
            let mut file = resync.download()?;
            file.write(&database)?;
            Ok(resync.finish(file.sync()?, reason)?)
        };
        match install() {
            Ok(_) => {
                node.damaged = false;
                self.report.repaired += 1;
            }
            Err(_) if node.disk.crashed() => self.report.crashes_in_repair += 1,
            Err(e) => return Err(format!("{id:x} was not repaired: {e}")),
        }
        node.disk.crash_now();
        // The process has ended, so late responses to its requests must not reach the next one.
        node.incarnation += 1;
        self.log_event(|| format!("{id:x}: ran a repair with the database at entry {index}"));
        Ok(())
    }

    /// Gives the leader's database to the member `to` that has requested it, if that still waits.
    pub(super) fn send_database(
        &mut self,
        leader: u64,
        to: u64,
        incarnation: u64,
    ) -> Result<(), String> {
        let snapshot = self.visible(leader)?.db_snapshot();
        let mut bytes = vec![0; snapshot.len() as usize];
        snapshot.read_at(&mut bytes, 0).map_err(|e| format!("{leader:x}: {e}"))?;
        let index =
            crate::db_snapshot::open(&bytes, super::node::store_options(&self.plan))?.index();
        if let Some(node) = self.nodes.get_mut(&to).filter(|node| node.incarnation == incarnation) {
            node.download = Some((index, bytes));
        }
        Ok(())
    }

    /// Checks that member `wrong`, which has just started with a modified value, stops at its next
    /// comparison and is repaired, and that no other member stops.
    pub(super) fn check_divergence(&mut self, wrong: u64) -> Result<(), String> {
        let (own, peers) = (self.visible(wrong)?.digests(), self.peer_digests(wrong));
        if !own.keys().any(|index| peers.values().all(|peer| peer.contains_key(index))) {
            return Ok(());
        }
        let mut stopped = Vec::new();
        for id in Vec::from_iter(self.nodes.keys().copied()) {
            let input = Input::Digests(self.peer_digests(id));
            stopped.extend(self.process(id).member.handle(0, input).err().map(|e| (id, e)));
        }
        match &stopped[..] {
            [(id, error)] if *id == wrong => self.quarantine(wrong, error)?,
            _ => {
                return Err(format!(
                    "{wrong:x} has diverged, but these members stopped: {stopped:x?}"
                ));
            }
        }
        self.nodes.get_mut(&wrong).expect("the node exists").damaged = true;
        self.report.divergences += 1;
        self.run_liveness_phase()
    }
}
