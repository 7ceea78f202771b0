//! Turns a database into the files of a new cluster's member, as `etcdutl snapshot restore` does.
//!
//! ```text
//! DATA/member/snap/db          the database with the new members; index = member count, term 1
//! DATA/member/snap/…1-….snap   the membership, for releases before 3.8
//! WAL/…0-…0.wal                a committed conf change per member, then a snapshot record
//! ```

mod v2_store;

use crate::membership::changes::conf_change;
use crate::{InitialCluster, InitialMember, Layout};
use api::pb::etcdserverpb::Metadata;
use api::raft::{
    ConfChangeKind, ConfState, Entry, EntryKind, HardState, Snapshot, SnapshotMetadata,
};
use api::{LogIndex, MemberId, Revision, Term};
use bolt::{Db, Fill};
use disk::SharedDisk;
use prost::Message as _;
use wal::snap::Snapshotter;
use wal::{Wal, WalError, WalOptions, WalSnapshot};

fn json(member: &InitialMember) -> String {
    store::member_json(member.id, &member.peer_urls, &member.name)
}

/// What a restore does with the alarms of the old cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alarms {
    /// Other members restore the same database, possibly with Go's etcdutl, which keeps them. A
    /// member without the alarm would apply writes that those reject.
    Keep,
    /// Only this member restores the database. If it is over its quota, it raises NOSPACE again.
    Drop,
}

/// Replaces the members in a database, and resets its consistent index and term. Raises the
/// revision to `bumped`, if given, and marks it compacted.
///
/// # Errors
/// The database cannot be read or written.
pub fn rewrite_database(
    db: &Db,
    members: &[InitialMember],
    bumped: Option<Revision>,
    alarms: Alarms,
) -> Result<(), bolt::Error> {
    let mut emptied = vec!["members", "members_removed"];
    if alarms == Alarms::Drop {
        emptied.push("alarm");
    }

    let mut tx = db.begin()?;
    for bucket in emptied {
        tx.delete_bucket(bucket.as_bytes())?;
        tx.create_bucket(bucket.as_bytes())?;
    }
    tx.create_bucket(b"key")?;
    tx.create_bucket(b"meta")?;

    for member in members {
        tx.put(b"members", format!("{:x}", member.id).into(), json(member).into(), Fill::Half)?;
    }

    for (key, value) in [("consistent_index", members.len() as u64), ("term", 1)] {
        tx.put(b"meta", key.into(), value.to_be_bytes().to_vec().into(), Fill::Half)?;
    }

    if let Some(revision) = bumped {
        store::offline::bump_revision(&mut tx, revision)?;
    }
    tx.commit()
}

/// Writes the WAL and the `.snap` file that match [`rewrite_database`].
///
/// # Errors
/// The WAL exists, or a write failed.
pub fn write_wal(
    disk: SharedDisk,
    layout: &Layout,
    cluster: &InitialCluster,
    options: WalOptions,
) -> Result<(), WalError> {
    let members = &cluster.members;
    let metadata = Metadata { node_id: Some(cluster.id.0), cluster_id: Some(cluster.cluster_id.0) };
    let metadata = metadata.encode_to_vec().into();
    let mut log = Wal::create(disk.clone(), &layout.wal, metadata, options)?;

    let index = LogIndex(members.len() as u64);
    let term = Term(1);
    let add = |(index, member): (u64, &InitialMember)| {
        let data = conf_change(ConfChangeKind::AddNode, member.id, json(member)).encode().into();
        Entry { term, index: LogIndex(index), kind: EntryKind::ConfChange, data }
    };
    let entries: Vec<Entry> = (1..).zip(members).map(add).collect();

    let vote = members.first().map_or(MemberId::NONE, |member| member.id);
    log.append(&HardState { term, vote, commit: index }, &entries)?;

    let conf_state =
        ConfState { voters: members.iter().map(|m| m.id).collect(), ..ConfState::default() };
    let snapshot = Snapshot {
        data: v2_store::v2_json(members).into(),
        metadata: SnapshotMetadata { conf_state: conf_state.clone(), index, term },
    };
    Snapshotter::new(disk, &layout.snap).save(&snapshot)?;

    log.save_snapshot(&WalSnapshot { index, term, conf_state: Some(conf_state) })?;
    log.sync()?;
    log.close()
}
