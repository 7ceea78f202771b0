//! Turns a database into the files of a new cluster's member, as `etcdutl snapshot restore` does.
//!
//! ```text
//! DATA/member/snap/db          the database with the new members; index = member count, term 1
//! DATA/member/snap/…1-….snap   the membership, for releases before 3.8
//! WAL/…0-…0.wal                a committed conf change per member, then a snapshot record
//! ```

mod v2_store;

use crate::lifecycle::bootstrap::{create_wal, initial_entries};
use crate::{InitialCluster, InitialMember, Layout};
use api::raft::{ConfState, HardState, Snapshot, SnapshotMetadata};
use api::{Identity, LogIndex, MemberId, Revision, Term};
use bolt::{Db, Fill};
use disk::SharedDisk;
use wal::snap::Snapshotter;
use wal::{WalError, WalOptions, WalSnapshot};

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
        tx.put(b"members", format!("{:x}", member.id).into(), member.json().into(), Fill::Half)?;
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
    let identity = Identity { member_id: cluster.id, cluster_id: cluster.cluster_id };
    let (mut log, _) = create_wal(&disk, &layout.wal, identity, options)?;

    let index = LogIndex(members.len() as u64);
    let term = Term(1);
    let vote = members.first().map_or(MemberId::NONE, |member| member.id);
    log.append(&HardState { term, vote, commit: index }, &initial_entries(members))?;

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
