//! Captures the backend writes of each applied entry, for continuous backup.
//!
//! A database snapshot plus the writes of the following entries is the state after those entries.
//! Replaying writes needs none of the apply logic, so the result does not depend on the release or
//! the configuration that restores it.

use super::layers::Record;
use super::schema;
use api::{Revision, Term};
use bytes::{Bytes, BytesMut};

/// A point in the history of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// The raft index.
    pub position: u64,
    pub revision: Revision,
    /// The term of the entry at `position`, or 0 if unknown.
    pub term: Term,
    /// Distinguishes this history from others that reach the same position, or 0 if unknown. A
    /// member derives it from the latest applied request, whose ID includes a timestamp.
    pub fingerprint: u64,
    /// A hash of the live keys, the leases, and the users and roles, or 0 if unknown. It can be
    /// recomputed from the database alone.
    pub digest: u64,
}

impl Point {
    /// Returns whether both points can be the same point of the same history.
    pub fn matches(&self, other: &Point) -> bool {
        let can_be_equal = |a: u64, b: u64| a == b || a == 0 || b == 0;

        (self.position, self.revision) == (other.position, other.revision)
            && can_be_equal(self.term.0, other.term.0)
            && can_be_equal(self.fingerprint, other.fingerprint)
            && can_be_equal(self.digest, other.digest)
    }
}

/// A put or a deletion in a backend bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub bucket: &'static str,
    pub key: Bytes,
    /// The new value, or `None` for a deletion.
    pub value: Option<Bytes>,
}

impl Write {
    /// Returns the write, or `None` if backups leave it out. They leave out the state of the
    /// members, because a restore creates new ones. The member list is included, so that a restore
    /// can look for members that still have the data.
    pub fn new(bucket: &str, key: Bytes, value: Option<Bytes>) -> Option<Write> {
        use schema::{AUTH, AUTH_ROLES, AUTH_USERS, KEY, LEASE, MEMBERS, META};
        let buckets = [KEY, LEASE, AUTH, AUTH_ROLES, AUTH_USERS, META, MEMBERS];
        let bucket = buckets.into_iter().find(|name| *name == bucket)?;

        let is_included = match bucket {
            KEY => value.is_some() && schema::parse_revision(&key).is_some(),
            META => key == schema::SCHEDULED_COMPACTION,
            LEASE if failpoint::mutant!("backupOmitsRevocations") => value.is_some(),
            _ => true,
        };
        is_included.then_some(Write { bucket, key, value })
    }

    /// Encodes `record` into the spare capacity of `buffer`, which must be empty.
    fn record(record: &Record, buffer: &mut BytesMut) -> Write {
        schema::put_revision_key(record.info.rev, record.info.tombstone, buffer);
        let key = buffer.split().freeze();

        record.encode_into(buffer);
        Write { bucket: schema::KEY, key, value: Some(buffer.split().freeze()) }
    }

    /// Returns the size of the key and the value, in bytes.
    pub fn size(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Returns whether this write changes the member list.
    pub fn is_about_members(&self) -> bool {
        self.bucket == schema::MEMBERS
    }

    /// Returns the new setting if this write turns authentication on or off.
    pub fn auth_switch(&self) -> Option<bool> {
        let is_switch = self.bucket == schema::AUTH && self.key == schema::AUTH_ENABLED;
        is_switch.then(|| self.value.as_deref() == Some(&[1]))
    }

    /// Returns whether this write schedules a compaction.
    pub fn is_compaction(&self) -> bool {
        self.bucket == schema::META
    }

    /// Returns the revision that a write to the `key` bucket belongs to.
    pub fn revision(&self) -> Option<Revision> {
        if self.bucket != schema::KEY {
            return None;
        }
        let (rev, _) = schema::parse_revision(&self.key)?;
        Some(rev.main)
    }

    /// Performs the write in a backend transaction.
    ///
    /// # Errors
    /// The bucket does not exist, or the database cannot be read.
    pub fn apply(self, tx: &mut bolt::WriteTx) -> Result<(), bolt::Error> {
        let fill = if self.bucket == schema::KEY { bolt::Fill::Append } else { bolt::Fill::Half };
        match self.value {
            Some(value) => tx.put(self.bucket.as_bytes(), self.key, value, fill),
            None => tx.delete(self.bucket.as_bytes(), &self.key).map(drop),
        }
    }
}

/// The writes that lead from the previous position to `point`. There may be none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    pub point: Point,
    pub writes: Vec<Write>,
}

/// A write whose key-value pair is not encoded yet, so that apply does not have to copy it.
#[derive(Debug)]
pub(crate) enum PendingWrite {
    Record(Record),
    Metadata(Write),
}

/// The deltas of consecutive entries, before their encoding.
#[derive(Debug, Default)]
pub struct PendingDeltas {
    /// The point of each delta, and the index in `writes` at which it ends.
    pub(crate) ends: Vec<(Point, usize)>,
    /// In a store, the writes after the last end belong to the next entry.
    pub(crate) writes: Vec<PendingWrite>,
}

impl PendingDeltas {
    /// Returns whether no entry was applied.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns whether any delta is for a later position than `point`.
    pub fn extends_past(&self, point: Point) -> bool {
        self.ends.last().is_some_and(|(last, _)| last.position > point.position)
    }

    /// Returns the writes to all buckets other than `key`, in order.
    pub fn into_metadata_writes(self) -> Vec<Write> {
        let metadata = self.writes.into_iter().filter_map(|write| match write {
            PendingWrite::Metadata(write) => Some(write),
            PendingWrite::Record(_) => None,
        });
        metadata.collect()
    }

    /// Returns the complete deltas. This copies all values, into one allocation.
    pub fn encode(self) -> Vec<Delta> {
        let sizes = self.writes.iter().map(|write| match write {
            PendingWrite::Record(record) => record.info.size(),
            PendingWrite::Metadata(_) => 0,
        });
        let mut buffer = BytesMut::with_capacity(sizes.sum());

        let mut writes = self.writes.into_iter().map(|write| match write {
            PendingWrite::Record(record) => Write::record(&record, &mut buffer),
            PendingWrite::Metadata(write) => write,
        });
        let mut start = 0;
        let deltas = self.ends.into_iter().map(|(point, end)| {
            let count = end - std::mem::replace(&mut start, end);
            Delta { point, writes: writes.by_ref().take(count).collect() }
        });
        deltas.collect()
    }
}
