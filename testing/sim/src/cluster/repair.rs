//! Damage to backend pages, the comparison of state digests, and repair by autopilot.
//!
//! Only one member of a run is damaged, so a healthy majority always exists. A wrong value that it
//! serves fails the ordinary checks, and so does a false alarm on any other member.

use super::node::{Input, Node, Responder};
use super::world::{ANY_INCARNATION, Event, Packet, World};
use api::{LogIndex, MemberId};
use member::decision::Remedy;
use member::repair::{Peers, Repair, RepairStep};
use member::status::{MemberStatus, PeerStatus};
use member::{Fatal, Layout};
use std::collections::BTreeMap;
use std::path::Path;

/// Part of every error message about a damaged page.
const DAMAGE: &str = "database file is corrupt";
/// A repair performs fewer disk operations than this.
const REPAIR_OPERATIONS: u64 = 90;
/// Number of bytes of a meta page that the checksum file repeats.
const META_BYTES: usize = 88;
/// Distance between the copies of the two meta pages in the checksum file, in bytes.
const META_SLOT_BYTES: usize = 512;

/// A peer's database that has arrived for a repair.
pub struct Download {
    source: MemberStatus,
    /// The consistent index of `database`.
    index: LogIndex,
    database: Vec<u8>,
}

pub fn layout() -> Layout {
    Layout::new(Path::new("/data"), None)
}

impl Node {
    /// Returns whether injected damage to the backend explains `error`.
    pub fn explains_damage(&self, error: &str) -> bool {
        self.may_need_repair && error.contains(DAMAGE)
    }
}

impl World {
    /// Flips a byte in a data page of the voter with the lowest ID.
    pub(super) fn flip_byte(&mut self) {
        if !self.plan.self_healing {
            return;
        }

        let page_size = self.plan.page_size as usize;
        let Some(node) = self.nodes.values_mut().find(|node| !node.is_replica) else { return };
        if node.process.is_none() {
            return;
        }

        let db = node.disk.read_whole(&layout().db).unwrap_or_default();
        let checksums = node.disk.read_whole(&layout().checksums()).unwrap_or_default();

        // A database from the leader has no checksum file before its first commit, so damage and a
        // crash at that time would be found only by the comparison with peers.
        let is_meta_saved = |page: usize| {
            let meta = &db[page_size * page..][..META_BYTES];
            let slot_start = META_SLOT_BYTES * page;
            checksums.get(slot_start..slot_start + META_BYTES) == Some(meta)
        };
        if !(is_meta_saved(0) && is_meta_saved(1)) {
            return;
        }

        // Flip a bit in a nonzero byte after the two meta pages.
        let used: Vec<usize> = (2 * page_size..db.len()).filter(|at| db[*at] != 0).collect();
        let offset = *self.rng.pick(&used);
        let xor = 1 << self.rng.below(8);
        node.may_need_repair |= node.disk.corrupt(&layout().db, offset as u64, xor);
    }

    /// Returns the status at the URL of each peer that member `id` can reach.
    fn peer_statuses(&self, id: u64) -> BTreeMap<MemberId, PeerStatus> {
        let mut statuses = BTreeMap::new();
        for (peer, node) in self.nodes.iter().filter(|(peer, _)| **peer != id) {
            if self.net.is_cut(id, *peer) || self.net.is_cut(*peer, id) {
                continue;
            }

            let status = match (&node.process, &node.repair) {
                (Some(process), _) => {
                    Some(PeerStatus::Running(Box::new(process.member.peer_status())))
                }
                (None, Some(repair)) => Some(repair.status()),
                (None, None) => {
                    let member = self.members.1.iter().find(|member| member.id == *peer);
                    member.and_then(|member| self.joiners.status_at(member))
                }
            };
            if let Some(status) = status {
                statuses.insert(MemberId(*peer), status);
            }
        }
        statuses
    }

    pub(super) fn fetch_statuses(&mut self, id: u64) {
        let input = Input::Statuses(self.peer_statuses(id));
        let delay = self.rng.below(20_000);
        self.schedule_arrival(delay, id, Packet::Local(self.nodes[&id].incarnation, input));
    }

    pub(super) fn fetch_view(&mut self, id: u64, peer: MemberId) {
        let is_reachable = !self.net.is_cut(id, peer.0) && !self.net.is_cut(peer.0, id);
        let process = self.nodes.get(&peer.0).and_then(|node| node.process.as_ref());
        let view =
            if is_reachable { process.map(|process| process.member.peer_view()) } else { None };

        let delay = self.rng.below(20_000);
        let packet = Packet::Local(self.nodes[&id].incarnation, Input::View(peer, view));
        self.schedule_arrival(delay, id, packet);
    }

    /// Stops a member because of `error`, as the server does when its data is bad.
    pub(super) fn quarantine(&mut self, id: u64, error: &Fatal) -> Result<(), String> {
        self.log_event(|| format!("{id:x}: stopped: {error}"));

        let disk = self.nodes[&id].disk.shared();
        let will_restart =
            member::repair::quarantine(&disk, &layout(), error, &*self.visible(id)?, true)
                .map_err(|e| e.to_string())?;
        self.report.quarantined += u64::from(will_restart);

        let crash = self.random_crash_mode();
        self.crash(id, crash);
        Ok(())
    }

    /// Takes the next step for a member that cannot start because of `error`: requests a peer's
    /// database, or installs it.
    pub(super) fn repair(&mut self, id: u64, error: Fatal, remedy: Remedy) -> Result<(), String> {
        let crash = self.random_crash_mode();
        self.queue.schedule(500_000, Event::Restart(id, crash));

        let node = self.nodes.get_mut(&id).expect("the node exists");
        if node.repair.is_none() {
            let boot = node.boot_config(self.queue.now_us(), &mut self.rng, &self.plan);
            let secret = u128::from(self.rng.next_u64()).to_le_bytes();
            node.repair = Some(Repair::new(boot, error, remedy, 0, secret, true));
        }

        let download = node.download.take();
        match download {
            Some(download) => self.install_database(id, &download)?,
            None => self.request_database(id)?,
        }

        self.nodes[&id].disk.crash_now();
        Ok(())
    }

    fn request_database(&mut self, id: u64) -> Result<(), String> {
        let statuses = self.peer_statuses(id).into_values().filter_map(PeerStatus::into_running);
        let peers: Peers = statuses.map(|status| (status.id().to_string(), status)).collect();

        let node = self.nodes.get_mut(&id).expect("the node exists");
        let responder = Responder::Resync { from: id, incarnation: node.incarnation };
        let repair = node.repair.as_mut().expect("the repair has begun");
        match repair.next_step(0, &peers) {
            Ok(RepairStep::Download(request, sources)) => {
                let (_, source) = &sources[0];
                let input = Input::DatabaseRequest { responder, request };
                self.send_once(id, source.id().0, Packet::Local(ANY_INCARNATION, input));
            }
            Ok(RepairStep::Wait(obstacle)) => self.log_event(|| format!("{id:x}: {obstacle}")),
            Err(_) if node.disk.crashed() => {}
            other => {
                return Err(format!("{id:x} has only a bad backend, but its repair is {other:?}"));
            }
        }
        Ok(())
    }

    /// Installs `download`. Half of the installations are interrupted by a crash.
    fn install_database(&mut self, id: u64, download: &Download) -> Result<(), String> {
        let Download { source, index, database } = download;
        let node = self.nodes.get_mut(&id).expect("the node exists");
        if self.rng.one_in(2) {
            node.disk.crash_after(self.rng.below(REPAIR_OPERATIONS));
        }

        // The new WAL and backend start at `index`, which may be before the old backend's end.
        let base = self.history.at(index.0).ok_or("the database is ahead of the history")?;
        node.shadow.allow_superseding(&base.entry);
        node.flushed_index = node.flushed_index.min(index.0);
        node.startup_index = node.startup_index.min(index.0);
        node.snapshot_index = node.snapshot_index.min(index.0);

        let mut repair = node.repair.take().expect("the repair has begun");
        let mut install = || -> Result<(), Box<dyn std::error::Error>> {
            let mut file = repair.download()?;
            file.write(database)?;
            let synced = file.sync()?;
            Ok(repair.finish(synced, source)?)
        };
        match install() {
            Ok(()) => {
                node.may_need_repair = false;
                self.report.repaired += 1;
            }
            Err(_) if node.disk.crashed() => self.report.crashes_in_repair += 1,
            Err(e) => return Err(format!("{id:x} was not repaired: {e}")),
        }

        // The process has ended, so late responses to its requests must not reach the next one.
        node.incarnation += 1;
        self.log_event(|| format!("{id:x}: ran a repair with the database at entry {index}"));
        Ok(())
    }

    /// Gives the database of member `from` to the member `to` that has requested it, if that still
    /// waits.
    pub(super) fn send_database(
        &mut self,
        from: u64,
        to: u64,
        incarnation: u64,
    ) -> Result<(), String> {
        let snapshot = self.visible(from)?.db_snapshot();
        let mut database = vec![0; snapshot.len() as usize];
        if let Err(e) = snapshot.read_at(&mut database, 0) {
            return self.on_fatal_error(from, &Fatal::Io(e.to_string()));
        }

        let options = super::node::store_options(&self.plan);
        let index = crate::db_snapshot::open(&database, options)?.index();
        let source = self.process(from).member.peer_status();

        if let Some(node) = self.nodes.get_mut(&to).filter(|node| node.incarnation == incarnation) {
            node.download = Some(Download { source, index, database });
        }
        Ok(())
    }

    /// Checks that member `wrong`, which has just started with a modified value, stops at its next
    /// comparison and is repaired, and that no other member stops.
    pub(super) fn check_divergence(&mut self, wrong: u64) -> Result<(), String> {
        // The comparison needs an index for which all members have a digest.
        let own_digests = self.visible(wrong)?.digests();
        let peers = self.peer_statuses(wrong).into_values().filter_map(PeerStatus::into_running);
        let peers = Vec::from_iter(peers);
        let is_comparable = |index| peers.iter().all(|peer| peer.digests.contains_key(index));
        if !own_digests.keys().any(is_comparable) {
            return Ok(());
        }

        // Let each member compare its digests with those of its peers.
        let mut stopped = Vec::new();
        for id in Vec::from_iter(self.nodes.keys().copied()) {
            let input = Input::Statuses(self.peer_statuses(id));
            if let Err(e) = self.process(id).member.handle(0, input) {
                stopped.push((id, e));
            }
        }

        match &stopped[..] {
            [(id, error)] if *id == wrong => self.quarantine(wrong, error)?,
            _ => {
                return Err(format!(
                    "{wrong:x} has diverged, but these members stopped: {stopped:x?}"
                ));
            }
        }

        // The member must be repaired by the end of another liveness phase.
        self.nodes.get_mut(&wrong).expect("the node exists").may_need_repair = true;
        self.report.divergences += 1;
        self.run_liveness_phase()
    }
}
