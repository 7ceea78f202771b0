//! Repairs a member that cannot start with its files, usually under `--autopilot`.
//!
//! ```text
//! Fatal ─► quarantine ─► restart ─► Member::boot ─ok─► running
//!                                     ▲     │ error
//!                                     └── Repair::next_step
//! ```
//!
//! A repair runs before the member starts, so it is the same wherever the damage was found. Each
//! round begins with another attempt to start, so no finding is final, and a crash at any
//! point only repeats work. The start [decides](crate::decision) on the [`Remedy`].
//!
//! | What is wrong | Repair | Needs |
//! |---|---|---|
//! | The WAL | Rebuild it on the member's own backend. | another voter, if entries are lost |
//! | The backend | Copy a peer's, and rebuild the WAL on that. | one undisputed peer |
//! | All files are an old copy. | The same, with a vote floor. | a quorum |
//! | It is unknown what is lost. | Set all files aside, and join under a new ID. | a quorum |
//!
//! A peer counts only if it is known to have the same history. The replaced files are always kept.

mod order;
mod rebuild;
mod restart;
mod survivor;
mod swap;

pub use order::{AcceptedOrder, Order, OrderKind, RecoveryRole};
pub(crate) use rebuild::Rebuild;
pub use restart::{Restart, RestartCause, quarantine};
pub(crate) use survivor::apply_entry;
pub use survivor::{Survivor, successor, successor_id, successors};
pub(crate) use swap::keep_backend;
pub use swap::{
    KeptFiles, RecoveryPoint, Resumed, begin, commit_recovery, discard_staging, kept_files, resume,
    undo,
};

use crate::decision::Remedy;
use crate::incoming::{IncomingSnapshot, SnapshotReceiver, SyncedSnapshot};
use crate::lifecycle::inspection::is_sole_voter;
use crate::moves::Moves;
use crate::status::{self, DatabaseRequest, MemberStatus, PeerStatus};
use crate::{Action, BootConfig, BootError, Booted, Fatal, Member, Provenance, Relation};
use api::{LogIndex, LogPosition, MemberId, Term};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use store::Store;
use swap::Scope;

/// Number of election timeouts for which reads must keep failing before they count as damage.
const UNREADABLE_ELECTIONS: u64 = 10;
/// Number of election timeouts for which a member on an old copy of its disk looks for a quorum.
/// It allows for one election.
const QUORUM_ELECTIONS: u64 = 3;
/// Number of election timeouts after which a repair that cannot proceed gives up, so that the
/// process exits with its advice.
const GIVE_UP_ELECTIONS: u64 = 60;

/// The running member at each peer URL that has one.
pub type Peers = BTreeMap<String, MemberStatus>;

/// The next thing that a member under repair must do.
#[derive(Debug)]
pub enum RepairStep<'a> {
    /// The WAL has been rebuilt. Call [`Repair::start`].
    Restart,
    /// The files have been set aside. Join the cluster as a machine without data.
    Rejoin,
    /// Send this request to these peer URLs in turn. Pass the first database to [`Repair::finish`],
    /// or else call [`Repair::wait`].
    Download(DatabaseRequest, Vec<(&'a str, &'a MemberStatus)>),
    /// Call [`Repair::start`] after an election timeout. The text gives the obstacle.
    Wait(String),
}

/// A repair in progress.
pub struct Repair {
    boot: BootConfig,
    secret: [u8; 16],
    can_rejoin: bool,
    started_ms: u64,
    /// The error of the latest attempt to start, and the remedy that it calls for.
    error: Fatal,
    remedy: Remedy,
    actions: Vec<Action>,
    /// The obstacle that was last logged.
    obstacle: String,
}

impl Repair {
    /// Returns whether the operator has asked for the member `boot` to be repaired: with
    /// `--autopilot`, or by moving `member/snap` away.
    ///
    /// Go etcd replays its WAL in the second case. So does a start here, but an earlier repair may
    /// have dropped the beginning of the log, and only a peer can then provide the database.
    pub fn is_requested(boot: &BootConfig) -> bool {
        let layout = boot.layout();
        let is_snap_empty = boot.disk.read_dir(&layout.snap).is_ok_and(|names| names.is_empty());
        let stored = Provenance::load(&boot.disk, &layout).ok().flatten();
        let has_peers = stored.is_some_and(|stored| stored.members.len() > 1);

        boot.member.tuning.autopilot.is_some()
            || (is_snap_empty && has_peers && boot.force_new_cluster.is_none())
    }

    /// Begins to apply the `remedy` for `error` at `now_ms`. `secret` must be random. `can_rejoin`
    /// says whether the flags let the member join by itself once it has no data.
    pub fn new(
        boot: BootConfig,
        error: Fatal,
        remedy: Remedy,
        now_ms: u64,
        secret: [u8; 16],
        can_rejoin: bool,
    ) -> Repair {
        tracing::warn!(reason = error.cause(), "this member cannot start; trying to repair it");
        let obstacle = String::new();
        Repair {
            boot,
            secret,
            can_rejoin,
            started_ms: now_ms,
            error,
            remedy,
            actions: Vec::new(),
            obstacle,
        }
    }

    /// Returns the status that the peer port must report during the repair.
    pub fn status(&self) -> PeerStatus {
        status::repairing(&self.secret)
    }

    /// Returns the peer URLs to query: those that this member remembers, and those that the `peers`
    /// of the previous round list. Its own are among them, because it may be a clone.
    pub fn peer_urls(&self, peers: &Peers) -> BTreeSet<String> {
        let Ok(Some(own)) = self.provenance() else { return BTreeSet::new() };
        let listed = peers.values().map(|peer| &peer.provenance);
        let listed = listed.filter(|peer| peer.history.lineage == own.history.lineage);

        let moves = Moves::load(&self.boot.disk, &self.boot.layout()).unwrap_or_default();
        let members = listed.chain([&own]).flat_map(|provenance| &provenance.members);
        members.flat_map(|(id, urls)| moves.urls(*id, urls)).collect()
    }

    /// Decides what to do about the latest attempt to start, and makes the changes that need no
    /// download.
    ///
    /// # Errors
    /// The disk failed, the files cannot be repaired, or the repair gives up.
    pub fn next_step<'a>(
        &mut self,
        now_ms: u64,
        peers: &'a Peers,
    ) -> Result<RepairStep<'a>, Fatal> {
        let step = self.step_for(now_ms, &self.error, self.remedy, peers)?;
        match &step {
            RepairStep::Restart => self.record(Action::RepairWal)?,
            RepairStep::Wait(obstacle) => self.wait(now_ms, obstacle)?,
            RepairStep::Rejoin | RepairStep::Download(..) => {}
        }
        Ok(step)
    }

    /// Tries to start the member again. Returns `None` if the repair must go on.
    ///
    /// # Errors
    /// The start has failed in a way that no repair can help.
    pub fn start<T>(&mut self, now_ms: u64) -> Result<Option<Booted<T>>, Fatal> {
        let wall_ms = self.boot.wall_ms + (now_ms - self.boot.now_ms);

        match Member::boot(BootConfig { now_ms, wall_ms, ..self.boot.clone() }) {
            Ok(mut booted) => {
                for action in &self.actions {
                    booted.0.record_action(*action);
                }
                Ok(Some(booted))
            }
            Err(BootError { error, remedy: Some(remedy) }) => {
                self.error = error;
                self.remedy = remedy;
                Ok(None)
            }
            Err(failure) => Err(failure.error),
        }
    }

    /// Notes that the repair has taken `action`. It takes each only once, because a disk that
    /// damages each new file must not be filled with copies.
    fn record(&mut self, action: Action) -> Result<(), Fatal> {
        if self.actions.contains(&action) {
            return Err(Fatal::Corrupt(format!(
                "the repaired files were bad again; check the disk. The error was: {}",
                self.error.cause()
            )));
        }

        self.actions.push(action);
        Ok(())
    }

    fn step_for<'a>(
        &self,
        now_ms: u64,
        error: &Fatal,
        remedy: Remedy,
        peers: &'a Peers,
    ) -> Result<RepairStep<'a>, Fatal> {
        if error.is_unreadable() && !self.has_lasted(now_ms, UNREADABLE_ELECTIONS) {
            return Ok(RepairStep::Wait("the read errors may pass".into()));
        }

        let step = match remedy {
            Remedy::Resync(floor) => self.repair_stale(now_ms, error, floor, peers),
            Remedy::ReplaceWal => self.repair_wal(now_ms, error, peers),
            Remedy::CopyBackend => self.repair_backend(error, peers),
        };
        match step {
            Err(e) if e.is_unreadable() => Ok(RepairStep::Wait(e.to_string())),
            step => step,
        }
    }

    /// Creates the temporary file for a peer's database.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn download(&self) -> Result<IncomingSnapshot, Fatal> {
        let staging = swap::begin(&self.boot.disk, &self.boot.layout())?;
        let receiver =
            SnapshotReceiver::new(self.boot.disk.clone(), staging.snap.clone(), u64::MAX);
        receiver.begin(LogIndex(0)).map_err(|e| Fatal::writing(&staging.snap, &e))
    }

    /// Makes `database`, which came from `source`, the member's backend.
    ///
    /// # Errors
    /// The database is invalid, or the disk failed.
    pub fn finish(&mut self, database: SyncedSnapshot, source: &MemberStatus) -> Result<(), Fatal> {
        let disk = &self.boot.disk;
        let staging = self.boot.layout().staging();
        disk.rename(database.path(), &staging.db)
            .and_then(|()| disk.sync_dir(&staging.snap))
            .map_err(|e| Fatal::writing(&staging.db, &e))?;

        let options =
            store::Options { checkpoint: None, checksums: None, ..self.boot.store.clone() };
        let mut store = Store::open(disk.clone(), &staging.db, options)?;
        let rebuild = Rebuild::prepare(&self.boot, &mut store)?;
        drop(store);

        let Some(rebuild) = rebuild else {
            return Err(Fatal::WalDamaged("the WAL was damaged during the repair".into()));
        };
        rebuild.replace_all(&self.boot, source, self.error.cause())?;
        self.record(Action::Resync)
    }

    /// Notes that `obstacle` keeps the repair from proceeding.
    ///
    /// # Errors
    /// The repair has waited for long enough, so the process must exit with this advice.
    pub fn wait(&mut self, now_ms: u64, obstacle: &str) -> Result<(), Fatal> {
        if obstacle != self.obstacle {
            tracing::warn!(status = obstacle, "waiting to repair this member");
            self.obstacle = obstacle.to_owned();
        }
        if !self.has_lasted(now_ms, GIVE_UP_ELECTIONS) {
            return Ok(());
        }

        // The next start may serve the pages that are intact, as it would without autopilot.
        let layout = self.boot.layout();
        let marker = Restart::load(&self.boot.disk, &layout).ok().flatten();
        if marker.is_some_and(|marker| marker.cause == RestartCause::Damaged) {
            let _ = Restart::remove(&self.boot.disk, &layout);
        }

        Err(Fatal::Corrupt(format!(
            "cannot repair this member ({obstacle}). No file was deleted. Start the other \
             members and then this one. If they run without a leader, run etcdctl check doctor. If \
             the majority is lost, run etcdctl cluster recover, or restore a backup if no member \
             is intact. The repair is needed because: {}",
            self.error.cause()
        )))
    }

    fn has_lasted(&self, now_ms: u64, elections: u64) -> bool {
        let election_ms = self.boot.member.tick_ms * self.boot.member.election_ticks;
        now_ms >= self.started_ms + elections * election_ms
    }

    fn provenance(&self) -> Result<Option<Provenance>, Fatal> {
        Provenance::load(&self.boot.disk, &self.boot.layout())
    }

    /// Copies a peer's backend if the cluster runs without this member. A peer sends it only to the
    /// process at the member's peer URL, so a clone of the machine cannot become a second voter.
    ///
    /// Otherwise the others may have been rolled back too and need the member's vote, so it starts
    /// with its files and a vote `floor`.
    fn repair_stale<'a>(
        &self,
        now_ms: u64,
        error: &Fatal,
        floor: LogPosition,
        peers: &'a Peers,
    ) -> Result<RepairStep<'a>, Fatal> {
        let own = self.provenance()?.map(|own| own.identity);
        if peers.values().any(|peer| Some(peer.provenance.identity) == own) {
            let obstacle = "another process runs as this member, so this one is a copy; stop it";
            return Ok(RepairStep::Wait(obstacle.into()));
        }

        let step = match self.check_quorum(peers)? {
            Ok(()) => self.repair_backend(error, peers)?,
            Err(obstacle) => RepairStep::Wait(obstacle),
        };
        let is_waiting = matches!(step, RepairStep::Wait(_));
        if !is_waiting || !self.has_lasted(now_ms, QUORUM_ELECTIONS) {
            return Ok(step);
        }

        let cause = RestartCause::Stale(floor);
        let restart = Restart { reason: error.cause(), cause, ..Restart::default() };
        restart.save(&self.boot.disk, &self.boot.layout())?;
        Ok(RepairStep::Wait(
            "it cannot copy a database, so it will start with the entries that it has".into(),
        ))
    }

    fn repair_wal<'a>(
        &self,
        now_ms: u64,
        error: &Fatal,
        peers: &'a Peers,
    ) -> Result<RepairStep<'a>, Fatal> {
        let mut store = match self.boot.open_verified_store().map_err(BootError::from) {
            Ok(store) => store,
            Err(BootError { error, remedy: Some(remedy) }) => {
                return self.step_for(now_ms, &error, remedy, peers);
            }
            Err(failure) => return Err(failure.error),
        };

        let rebuild = Rebuild::prepare(&self.boot, &mut store)?;
        let Some(rebuild) = rebuild.filter(|rebuild| !rebuild.is_backend_ahead()) else {
            return self.rejoin(error, peers);
        };

        if rebuild.loses_entries() {
            let local_id = rebuild.identity().member_id;
            if is_sole_voter(&self.boot, Some(&store), rebuild.entries(), local_id) {
                return Err(Fatal::Corrupt(format!(
                    "{}. The WAL cannot be rebuilt, because no other member has the lost entries",
                    error.cause()
                )));
            }
            // If the reads fail on all members, the entries exist only in the unreadable files.
            if error.is_unreadable()
                && let Err(obstacle) = self.check_quorum(peers)?
            {
                return Ok(RepairStep::Wait(obstacle));
            }
        }

        rebuild.replace_wal(&self.boot, error.cause())?;
        Ok(RepairStep::Restart)
    }

    fn repair_backend<'a>(&self, error: &Fatal, peers: &'a Peers) -> Result<RepairStep<'a>, Fatal> {
        let Some(mut own) = self.provenance()?.filter(|own| own.history.lineage.is_complete())
        else {
            return Ok(RepairStep::Wait(UNKNOWN_LINEAGE.into()));
        };
        if !self.boot.has_backend()? {
            own.evidence.replace_backend();
        }
        let Some(log) = self.read_log_bounds()? else { return self.rejoin(error, peers) };

        let no_witnesses = BTreeSet::new();
        let witnesses = match error {
            Fatal::Diverged(_, divergence) => &divergence.witnesses,
            _ => &no_witnesses,
        };

        // Sort the peers into those that can provide a database, and reasons why the others cannot.
        let mut sources = Vec::new();
        let mut obstacles = Vec::new();
        for (url, peer) in peers {
            if let Err(obstacle) = check_source(&own, log.committed, peer, witnesses) {
                obstacles.push(format!("{url}: {obstacle}"));
            } else if self.is_too_far_behind(peer, log.last)? {
                obstacles.push(format!("{url}: it lacks entries that this member has"));
            } else {
                sources.push((url.as_str(), peer));
            }
        }

        if sources.is_empty() {
            obstacles.insert(0, "no running oxetcd peer can provide its database".into());
            return Ok(RepairStep::Wait(obstacles.join("; ")));
        }

        sources.sort_by_key(|(_, peer)| Reverse(peer.applied));
        let request = DatabaseRequest {
            requester: own.identity,
            lineage: own.history.lineage,
            secret: self.secret,
        };
        Ok(RepairStep::Download(request, sources))
    }

    /// Returns whether a copy from `peer` would lose entries up to `last` that the peer lacks.
    fn is_too_far_behind(&self, peer: &MemberStatus, last: LogPosition) -> Result<bool, Fatal> {
        if peer.last >= last {
            return Ok(false);
        }

        let salvage = wal::salvage(&self.boot.disk, &self.boot.layout().wal, peer.applied)?;
        Ok(salvage.entries.last().is_none_or(|entry| entry.position() < last))
    }

    /// Reads how far the member's log went. Returns `None` if damage hides that.
    fn read_log_bounds(&self) -> Result<Option<LogBounds>, Fatal> {
        // No entry follows this base, so none is kept in memory.
        let base = LogPosition { term: Term(0), index: LogIndex::MAX };
        let salvage = wal::salvage(&self.boot.disk, &self.boot.layout().wal, base)?;

        let bounds = |last| LogBounds { committed: salvage.former_commit, last };
        Ok(salvage.former_last.map(bounds))
    }

    fn rejoin<'a>(&self, error: &Fatal, peers: &Peers) -> Result<RepairStep<'a>, Fatal> {
        if !self.can_rejoin {
            return Err(Fatal::Corrupt(format!(
                "{}. A member that uses a discovery service cannot rejoin by itself; move its data \
                 directory away, and replace it",
                error.cause()
            )));
        }

        if let Err(obstacle) = self.check_quorum(peers)? {
            return Ok(RepairStep::Wait(obstacle));
        }

        let disk = &self.boot.disk;
        let layout = self.boot.layout();
        swap::begin(disk, &layout)?;
        let kept = swap::commit(disk, &layout, error.cause(), Scope::All)?;

        tracing::warn!(
            reason = error.cause(),
            damaged_files = %kept.display(),
            "set this member's files aside; rejoining the cluster under a new ID"
        );
        Ok(RepairStep::Rejoin)
    }

    /// Checks that the cluster has a leader and a quorum without this member, and therefore has
    /// every committed entry. The inner error is the obstacle.
    fn check_quorum(&self, peers: &Peers) -> Result<Result<(), String>, Fatal> {
        let Some(own) = self.provenance()?.filter(|own| own.history.lineage.is_complete()) else {
            return Ok(Err(UNKNOWN_LINEAGE.into()));
        };
        let committed = self.read_log_bounds()?.map(|log| log.committed).unwrap_or_default();

        let mut healthy = BTreeMap::new();
        for peer in peers.values() {
            let has_leader = ![MemberId::NONE, own.identity.member_id].contains(&peer.leader);
            if !has_leader || check_history(&own, committed, peer).is_err() {
                continue;
            }

            if disputes_others(&own, peer) || !own.may_copy_from(&peer.provenance) {
                return Ok(Err(DISPUTED.into()));
            }
            healthy.insert(peer.id(), peer);
        }

        let newest = healthy.values().max_by_key(|peer| peer.applied);
        let voters = newest.map(|peer| peer.voters.clone()).unwrap_or_default();
        let healthy_voters = voters.iter().filter(|id| healthy.contains_key(id)).count();

        if healthy_voters > voters.len() / 2 {
            Ok(Ok(()))
        } else {
            Ok(Err("no quorum of oxetcd peers with the same history is running".into()))
        }
    }
}

const UNKNOWN_LINEAGE: &str = "its lineage is unknown, so no peer can be shown to have the same history; if the other \
     members are healthy, move its data directory and its --wal-dir away";
const DISPUTED: &str = "members have different data, and no majority shows which is correct";

/// How far a member's log went.
struct LogBounds {
    /// A position that it had committed, or 0 if none is known.
    committed: LogPosition,
    last: LogPosition,
}

/// Checks that `peer` has the same history as the member `own`, which has `committed` that
/// position, and still counts it as a member.
fn check_history(
    own: &Provenance,
    committed: LogPosition,
    peer: &MemberStatus,
) -> Result<(), &'static str> {
    let theirs = &peer.provenance;
    let relation = own.history.compare(committed, &theirs.history, peer.applied);

    if theirs.identity.cluster_id != own.identity.cluster_id {
        Err("it belongs to another cluster")
    } else if theirs.identity == own.identity {
        Err("it runs with this member's ID")
    } else if relation != Relation::Same {
        Err("it is not known to have this member's history")
    } else if !theirs.members.contains_key(&own.identity.member_id) {
        Err("it does not list this member")
    } else {
        Ok(())
    }
}

/// Returns whether `peer` has a dispute with another member than `own`.
fn disputes_others(own: &Provenance, peer: &MemberStatus) -> bool {
    peer.provenance.evidence.disputed.keys().any(|id| *id != own.identity.member_id)
}

/// Checks that the member `own` may copy the backend of `peer`. `witnesses` are the voters that
/// have proved its own data wrong, if any.
fn check_source(
    own: &Provenance,
    committed: LogPosition,
    peer: &MemberStatus,
    witnesses: &BTreeSet<MemberId>,
) -> Result<(), &'static str> {
    check_history(own, committed, peer)?;

    // Another peer may have the same wrong data, so it serves only once the witnesses have left.
    let theirs = &peer.provenance;
    let is_witness = witnesses.contains(&peer.id());
    if !is_witness && witnesses.iter().any(|id| theirs.members.contains_key(id)) {
        return Err("it is not one of the members that are known to have the correct data");
    }

    if disputes_others(own, peer) || !(is_witness || own.may_copy_from(theirs)) {
        return Err(DISPUTED);
    }
    Ok(())
}
