//! Creates the files of a member that has no WAL.

use super::boot::{BootConfig, Opened, identity};
use crate::membership::changes::conf_change;
use crate::repair::Restart;
use crate::{Fatal, Layout, Provenance, Rights};
use api::pb::etcdserverpb::Metadata;
use api::raft::{ConfChangeKind, Entry, EntryKind, HardState};
use api::{ClusterId, Identity, Lineage, LogIndex, LogPosition, MemberId, Term};
use bytes::Bytes;
use disk::SharedDisk;
use gocompat::urls_map::UrlsMap;
use prost::Message as _;
use std::collections::BTreeSet;
use std::path::Path;
use wal::{Replay, Wal, WalError, WalOptions, WalSnapshot};

/// A member of a new cluster, as listed in `--initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    pub id: MemberId,
    pub name: String,
    pub peer_urls: Vec<String>,
}

impl InitialMember {
    pub(crate) fn json(&self) -> String {
        store::member_json(self.id, &self.peer_urls, &self.name)
    }
}

/// The IDs and initial membership with which a new WAL is created.
#[derive(Clone, Debug, Default)]
pub struct InitialCluster {
    pub cluster_id: ClusterId,
    pub id: MemberId,
    /// All initial members, including this one. Empty when joining an existing cluster, whose
    /// leader replicates the membership.
    pub members: Vec<InitialMember>,
}

impl InitialCluster {
    /// Derives the IDs from `--initial-cluster` and the cluster token. The members are sorted by
    /// name. This member's ID is 0 if `local_name` is not one of them.
    pub fn listed(local_name: &str, urls_map: &UrlsMap, token: &str) -> InitialCluster {
        let mut members = Vec::new();
        for (name, urls) in urls_map {
            let peer_urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
            let id = api::identity::member_id(&peer_urls, token, None);
            members.push(InitialMember { id, name: name.clone(), peer_urls });
        }

        let cluster_id = api::identity::cluster_id(&Vec::from_iter(members.iter().map(|m| m.id)));
        let id = members.iter().find(|m| m.name == local_name).map_or(MemberId::NONE, |m| m.id);
        InitialCluster { cluster_id, id, members }
    }

    /// Like [`InitialCluster::listed`], for a cluster that is about to be bootstrapped.
    ///
    /// # Errors
    /// Two members get the same ID, or `local_name` is not one of the members.
    pub fn new(local_name: &str, urls_map: &UrlsMap, token: &str) -> Result<Self, String> {
        let cluster = InitialCluster::listed(local_name, urls_map, token);

        let mut ids = BTreeSet::new();
        if let Some(member) = cluster.members.iter().find(|member| !ids.insert(member.id)) {
            let InitialMember { id, name, peer_urls } = member;
            let urls = peer_urls.join(" ");
            return Err(format!(
                "member exists with identical ID {{ID:{id:x} name:{name} peerURLs:[{urls}]}}"
            ));
        }
        if cluster.id == MemberId::NONE {
            return Err("the local member is not in the initial cluster".into());
        }
        Ok(cluster)
    }
}

/// What a member that starts with an empty log has learned from the cluster that it joins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Joined {
    pub lineage: Lineage,
    /// The end of its peers' logs. An earlier process with the same ID may have acknowledged
    /// entries up to there before it lost its disk.
    pub vote_floor: LogPosition,
    /// Whether the cluster lists this member as having run.
    pub has_run: bool,
}

pub(super) fn create_new(boot: &BootConfig, layout: &Layout) -> Result<Opened, Fatal> {
    let initial = boot.initial()?;
    if initial.id == MemberId::NONE {
        return Err(Fatal::Corrupt(format!(
            "{} contains WAL files but no usable WAL; remove them",
            layout.wal.display()
        )));
    }

    let store = boot.open_or_create_store()?;
    if store.consistent_index() > LogIndex(0) {
        return Err(Fatal::Corrupt(format!(
            "WAL directory {} is missing, but {} already has data (consistent index {}). Restore \
             the WAL directory (see --wal-dir), or restore a snapshot into an empty --data-dir",
            layout.wal.display(),
            layout.db.display(),
            store.consistent_index()
        )));
    }

    let snapshotter = boot.snapshotter(None)?;

    // Write the provenance first, so that the next start knows whether an empty WAL was meant to
    // bootstrap a cluster or to join one.
    let identity = Identity { member_id: initial.id, cluster_id: initial.cluster_id };
    let mut provenance = Provenance::new(identity, Lineage::EMPTY);
    provenance.rights = if boot.joined.has_run { Rights::Forgotten } else { Rights::Unproven };
    if initial.members.is_empty() {
        provenance.history.lineage = boot.joined.lineage;
        provenance.floor.raise(boot.joined.vote_floor);
    }
    // The flag cannot be meant for a member without data, so it has been left in place.
    provenance.is_forced = boot.force_new_cluster.is_some();
    provenance.save(&boot.disk, layout).map_err(|e| Fatal::writing(&layout.provenance(), &e))?;
    Restart::remove(&boot.disk, layout)?;

    let (mut wal, metadata) = create_wal(&boot.disk, &layout.wal, identity, boot.wal)?;
    let mut replay = Replay { metadata, hard_state: HardState::default(), entries: Vec::new() };
    bootstrap(&mut wal, &mut replay, initial)?;

    let snapshot = WalSnapshot::default();
    Ok(Opened { wal, replay, store, snapshot, snapshotter, provenance, is_provenance_new: false })
}

/// Writes one committed AddNode entry per initial member at term 1, as Go raft's `StartNode` does.
/// Sorting by ID gives all members identical logs. A joining member starts with an empty log.
fn bootstrap(wal: &mut Wal, replay: &mut Replay, initial: &InitialCluster) -> Result<(), Fatal> {
    if initial.members.is_empty() {
        return Ok(());
    }

    let mut members = initial.members.clone();
    members.sort_by_key(|member| member.id);
    replay.entries = initial_entries(&members);

    let commit = LogIndex(replay.entries.len() as u64);
    replay.hard_state = HardState { term: Term(1), vote: MemberId::NONE, commit };

    wal.append(&replay.hard_state, &replay.entries)?;
    wal.sync()?;
    Ok(())
}

/// Repeats the bootstrap if a crash during the first start left a WAL without a hard state.
///
/// This is safe because nothing was acknowledged, and necessary because no leader can be elected
/// without members. The flags must match the IDs in the WAL. A joining member waits for the leader
/// instead.
pub(super) fn retry_bootstrap(
    boot: &BootConfig,
    wal: &mut Wal,
    replay: &mut Replay,
) -> Result<(), Fatal> {
    let Identity { member_id: node_id, cluster_id } = identity(&replay.metadata)?;
    let initial = boot.initial()?;

    // Autopilot rejoins under a new ID although the flags still describe an initial member.
    let has_rejoined = boot.member.tuning.autopilot.is_some() && node_id != initial.id;
    if initial.members.is_empty() || has_rejoined {
        return Ok(());
    }

    if (node_id, cluster_id) != (initial.id, initial.cluster_id) {
        return Err(Fatal::Config(format!(
            "the WAL is empty and belongs to member {node_id:x} of cluster {cluster_id:x}, but \
             the flags describe member {:x} of new cluster {:x}; remove the data directory, or \
             start with the original flags",
            initial.id, initial.cluster_id
        )));
    }

    bootstrap(wal, replay, initial)
}

/// Creates the empty WAL of the member `identity` in `dir`. Returns it with its metadata record.
pub(crate) fn create_wal(
    disk: &SharedDisk,
    dir: &Path,
    identity: Identity,
    options: WalOptions,
) -> Result<(Wal, Bytes), WalError> {
    let Identity { member_id, cluster_id } = identity;
    let metadata = Metadata { node_id: Some(member_id.0), cluster_id: Some(cluster_id.0) };
    let metadata = Bytes::from(metadata.encode_to_vec());
    Ok((Wal::create(disk.clone(), dir, metadata.clone(), options)?, metadata))
}

/// Returns the first entries of a log, which add `members`.
pub(crate) fn initial_entries(members: &[InitialMember]) -> Vec<Entry> {
    let add = |(index, member): (LogIndex, &InitialMember)| {
        let data = conf_change(ConfChangeKind::AddNode, member.id, member.json()).encode().into();
        Entry { term: Term(1), index, kind: EntryKind::ConfChange, data }
    };
    LogIndex(1).onward().zip(members).map(add).collect()
}
