//! Turns a database into the files of a new cluster's member, as `etcdutl snapshot restore` does.
//!
//! ```text
//! DATA/member/snap/db          the database with the new members; index = member count, term 1
//! DATA/member/snap/…1-….snap   the membership, for releases before 3.8
//! WAL/…0-…0.wal                a committed conf change per member, then a snapshot record
//! ```

mod v2_store;

use crate::membership::changes::conf_change;
use crate::{Fatal, InitialCluster, InitialMember, Layout};
use api::pb::etcdserverpb::Metadata;
use api::raft::{
    ConfChangeKind, ConfState, Entry, EntryKind, HardState, Snapshot, SnapshotMetadata,
};
use api::{LogIndex, MemberId, Term};
use bolt::{Fill, WriteTx};
use disk::SharedDisk;
use prost::Message as _;
use store::Store;
use wal::snap::Snapshotter;
use wal::{Wal, WalError, WalOptions, WalSnapshot};

/// Bytes of changes that [`apply_entries`] accumulates in memory before it flushes them.
const FLUSH_BYTES: usize = 16 << 20;

/// Applies `entries`, which must follow the consistent index of `store`, and flushes the result.
///
/// # Errors
/// An entry is invalid, or the disk failed.
pub fn apply_entries(store: &mut Store, entries: &[Entry]) -> Result<(), Fatal> {
    for entry in entries {
        match entry.kind {
            EntryKind::Normal => {
                store.apply(entry)?;
            }
            EntryKind::ConfChange => {
                store.apply_conf_change(entry)?;
            }
            EntryKind::ConfChangeV2 => {
                return Err(Fatal::Corrupt(format!(
                    "WAL entry {} has type ConfChangeV2, which etcd never writes",
                    entry.index
                )));
            }
        }

        if store.overlay_bytes() > FLUSH_BYTES {
            flush(store)?;
        }
    }
    Ok(flush(store)?)
}

fn flush(store: &mut Store) -> Result<(), store::Error> {
    // Discard the watch events, because there are no watchers.
    let _ = store.publish();

    let Some(mut pending) = store.freeze() else { return Ok(()) };
    pending.run(&|_| ())?;
    store.finish_flush(pending)
}

fn json(member: &InitialMember) -> String {
    store::member_json(member.id, &member.peer_urls, &member.name)
}

/// Replaces the members in a database, and resets its consistent index and term. Also drops the
/// alarms, because they describe old members. A member that is still over its quota raises NOSPACE
/// again.
///
/// # Errors
/// The database cannot be read.
pub fn replace_members(tx: &mut WriteTx, members: &[InitialMember]) -> Result<(), bolt::Error> {
    for bucket in ["members", "members_removed", "alarm"] {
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
    Ok(())
}

/// Writes the WAL and the `.snap` file that match [`replace_members`].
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
