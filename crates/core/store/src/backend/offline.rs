//! Reads database files without a store, and rewrites those that no member has open, for restores
//! and splits.

use super::capture::Write;
use super::layers::{decode_kv, revision_of};
use super::members::Member;
use super::schema;
use crate::error::Error;
use crate::index::Rev;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::raft::{ConfState, SnapshotMetadata};
use api::{LogIndex, MemberId, Revision, Term};
use bolt::{Db, Fill, View, WriteTx, YieldHook};
use bytes::Bytes;
use disk::SharedDisk;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::Unbounded;
use std::path::Path;

/// The key whose deletion records the revision of a split database.
const SPLIT_MARKER: &str = "oxetcd-split";

/// Returns the revision of the latest scheduled or finished compaction, or -1 if there is none.
///
/// # Errors
/// The database cannot be read.
pub fn compact_revision(view: &View) -> Result<Revision, bolt::Error> {
    let mut newest = Revision(-1);
    for name in [schema::SCHEDULED_COMPACTION, schema::FINISHED_COMPACTION] {
        let stored = view.get(schema::META.as_bytes(), name)?.unwrap_or_default();
        if let Some((rev, _)) = schema::parse_revision(&stored) {
            newest = newest.max(rev.main);
        }
    }
    Ok(newest)
}

/// Returns the index of the last applied entry, or 0 if there is none.
///
/// # Errors
/// The database cannot be read.
pub fn consistent_index(view: &View) -> Result<LogIndex, bolt::Error> {
    meta_counter(view, schema::CONSISTENT_INDEX).map(LogIndex)
}

/// Returns the last applied entry and the members. The term is 0 before etcd 3.5.
///
/// # Errors
/// The database cannot be read.
pub fn snapshot_metadata(view: &View) -> Result<SnapshotMetadata, bolt::Error> {
    let mut conf_state = ConfState::default();
    for member in members(view)? {
        let ids = if member.is_learner { &mut conf_state.learners } else { &mut conf_state.voters };
        ids.push(MemberId(member.id));
    }

    let term = Term(meta_counter(view, schema::TERM)?);
    Ok(SnapshotMetadata { conf_state, index: consistent_index(view)?, term })
}

/// Returns a number in the `meta` bucket, or 0 if it is missing.
pub(crate) fn meta_counter(view: &View, key: &[u8]) -> Result<u64, bolt::Error> {
    let stored = view.get(schema::META.as_bytes(), key)?;
    let bytes = stored.and_then(|bytes| bytes.as_ref().try_into().ok());
    Ok(bytes.map_or(0, u64::from_be_bytes))
}

/// Returns the newest record of the `key` bucket.
fn last_record(view: &View) -> Result<Option<Write>, bolt::Error> {
    let last = view.last(schema::KEY.as_bytes())?;
    Ok(last.and_then(|(key, value)| Write::new(schema::KEY, key, Some(value))))
}

/// Returns the revision that a member would report for this database.
///
/// # Errors
/// The database cannot be read.
pub fn revision(view: &View) -> Result<Revision, bolt::Error> {
    let written = last_record(view)?.and_then(|record| record.revision());
    Ok(written.unwrap_or(Revision(1)).max(compact_revision(view)?))
}

/// Returns the ID, name, role and peer URLs of each member. Skips invalid records.
///
/// # Errors
/// The database cannot be read.
pub fn members(view: &View) -> Result<Vec<pb::Member>, bolt::Error> {
    let mut all = Vec::new();
    for pair in view.range(schema::MEMBERS.as_bytes(), Unbounded, Unbounded)? {
        let (_, json) = pair?;
        let Ok(member) = serde_json::from_slice::<Member>(&json) else { continue };

        all.push(Member { client_urls: None, ..member }.to_pb());
    }
    Ok(all)
}

/// Raises the revision to `to` and marks it compacted, as `etcdutl snapshot restore
/// --bump-revision --mark-compacted` does.
///
/// # Errors
/// The database cannot be read, or lacks the `key` or `meta` bucket.
pub fn bump_revision(tx: &mut WriteTx, to: Revision) -> Result<(), bolt::Error> {
    let key = Bytes::from(schema::revision_key(Rev { main: to, sub: 0 }, false));
    tx.put(schema::KEY.as_bytes(), key.clone(), Bytes::new(), Fill::Half)?;
    tx.put(schema::META.as_bytes(), schema::SCHEDULED_COMPACTION.into(), key, Fill::Half)
}

/// Sets the value that [`Applied::origin_note`](crate::Applied::origin_note) returns.
///
/// # Errors
/// The database cannot be written, or lacks the `meta` bucket.
pub fn set_origin_note(db: &Db, key: &'static [u8], value: Bytes) -> Result<(), bolt::Error> {
    let mut tx = db.begin()?;
    tx.put(schema::META.as_bytes(), key.into(), value, Fill::Half)?;
    tx.commit()
}

/// The revision and lease of the latest version of each key that exists.
type LiveKeys = BTreeMap<Box<[u8]>, (Rev, i64)>;

/// Returns the live keys for which `selects` returns `true`.
fn live_keys(
    view: &View,
    selects: impl Fn(&[u8]) -> bool,
    progress: YieldHook<'_>,
) -> Result<LiveKeys, Error> {
    let mut live = LiveKeys::new();
    for pair in view.range(schema::KEY.as_bytes(), Unbounded, Unbounded)? {
        let (key, value) = pair?;
        progress(key.len() + value.len());

        let (rev, tombstone) = revision_of(&key)?;
        let kv = decode_kv(&value)?;
        if tombstone {
            live.remove(&kv.key[..]);
        } else if !kv.key.is_empty() && selects(&kv.key) {
            live.insert(kv.key[..].into(), (rev, kv.lease));
        }
    }
    Ok(live)
}

/// Copies `from` into the empty database `to`, without deleted keys and old versions. The caller
/// must then call [`bump_revision`]. `progress` gets about twice the size of `from` in total.
///
/// # Errors
/// `from` is corrupted, or a read or write failed.
pub fn copy_latest(from: &Db, to: &Db, progress: YieldHook<'_>) -> Result<(), Error> {
    let live = live_keys(&from.view(), |_| true, progress)?;
    let live: BTreeSet<Rev> = live.into_values().map(|(rev, _)| rev).collect();

    let keep = |bucket: &[u8], key: &Bytes, _: &Bytes| {
        bucket != schema::KEY.as_bytes()
            || schema::parse_revision(key).is_some_and(|(rev, _)| live.contains(&rev))
    };
    Ok(from.copy_filtered(to, &keep, progress)?)
}

/// Copies the keys under `prefixes` from `from` into the empty database `to`, with their history
/// and leases. The revision, users and roles are kept too. Returns the number of keys and leases.
/// `progress` gets about twice the size of `from` in total.
///
/// # Errors
/// `from` is corrupted, or a read or write failed.
pub fn copy_prefixes(
    from: &Db,
    to: &Db,
    prefixes: &[Vec<u8>],
    progress: YieldHook<'_>,
) -> Result<(usize, usize), Error> {
    let selects = |key: &[u8]| prefixes.iter().any(|prefix| key.starts_with(prefix));
    let live = live_keys(&from.view(), selects, progress)?;
    let leases = live.values().map(|(_, lease)| *lease).filter(|lease| *lease != 0);
    let leases: BTreeSet<_> = leases.map(i64::to_be_bytes).collect();

    let keep = |bucket: &[u8], key: &Bytes, value: &Bytes| match std::str::from_utf8(bucket) {
        Ok(schema::KEY) => decode_kv(value).is_ok_and(|kv| selects(&kv.key)),
        Ok(schema::LEASE) => leases.contains(&key[..]),
        _ => true,
    };
    from.copy_filtered(to, &keep, progress)?;

    // A database stores its revision only implicitly, as that of its newest record. Go etcd's
    // restore ignores the compact revision.
    let main = revision(&from.view())?;
    let copied = last_record(&to.view())?.and_then(|record| record.revision());
    if copied < Some(main) {
        let mut key = SPLIT_MARKER.as_bytes().to_vec();
        while live.contains_key(&key[..]) {
            key.push(b'_');
        }

        let marker = KeyValue { key: key.into(), ..KeyValue::default() };
        let key = schema::revision_key(Rev { main, sub: 0 }, true).into();
        let tombstone =
            Write { bucket: schema::KEY, key, value: Some(marker.encode_to_vec().into()) };

        let mut tx = to.begin()?;
        tombstone.apply(&mut tx)?;
        tx.commit()?;
    }

    Ok((live.len(), leases.len()))
}

/// Reads the consistent index of a database without locking it. Returns 0 if it has none.
///
/// # Errors
/// Fails if the database cannot be opened or read.
pub fn read_consistent_index(disk: SharedDisk, path: &Path) -> Result<LogIndex, Error> {
    Ok(consistent_index(&open_unlocked(disk, path)?.view())?)
}

/// Reads the transaction ID in the newer meta page of a database, without locking it.
///
/// # Errors
/// Fails if the database cannot be opened.
pub fn read_commit_id(disk: SharedDisk, path: &Path) -> Result<u64, Error> {
    Ok(open_unlocked(disk, path)?.view().txid())
}

/// Reads the pages that a member's commits replace unless they compact: the path to the newest
/// record, and all buckets other than `key`. Does not lock the database.
///
/// # Errors
/// Fails if the database cannot be opened or read.
pub fn read_changing_pages(disk: SharedDisk, path: &Path) -> Result<(), Error> {
    let view = open_unlocked(disk, path)?.view();
    view.last(schema::KEY.as_bytes())?;

    for bucket in schema::BUCKETS.into_iter().filter(|bucket| *bucket != schema::KEY) {
        for pair in view.range(bucket.as_bytes(), Unbounded, Unbounded)? {
            pair?;
        }
    }
    Ok(())
}

/// Opens a database for reading, although a member may have it locked.
pub(crate) fn open_unlocked(disk: SharedDisk, path: &Path) -> Result<Db, bolt::Error> {
    let options = bolt::Options { read_only: true, unlocked: true, ..bolt::Options::default() };
    Db::open(disk, path, options)
}
