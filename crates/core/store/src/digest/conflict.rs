//! Compares a member's state with a later one from a peer, before that replaces it.
//!
//! A member that lags far behind shares no [digest](crate::Digests) with its peers. But a record of
//! the `key` bucket never changes until a compaction deletes it, so the two states must agree on
//! every record that both should have. Users and roles can be compared only if they have not
//! changed in between.

use crate::auth::Auth;
use crate::backend::{Backend, Revisions, decode_kv, offline};
use crate::error::Error;
use crate::index::Rev;
use crate::state::Applied;
use api::Revision;
use bytes::Bytes;
use disk::SharedDisk;
use std::cmp::Ordering;
use std::path::Path;

/// The first difference between two states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// They differ in the record of this revision. The key is that of this member if it has one.
    Record { revision: Revision, key: Bytes },
    /// They have the same auth revision, but different users or roles.
    Auth,
}

impl std::fmt::Display for Conflict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Conflict::Record { revision, key } => {
                write!(f, "the key {} at revision {revision}", key.escape_ascii())
            }
            Conflict::Auth => f.write_str("the users or roles"),
        }
    }
}

/// Why [`Applied::find_conflict`] could not compare two states.
#[derive(Debug)]
pub enum ConflictError {
    /// This member's own backend failed.
    Local(Error),
    /// The other database is damaged or unreadable.
    Remote(Error),
}

impl Applied {
    /// Returns where the database file at `path`, which must hold a later
    /// state of the same history, contradicts this state.
    ///
    /// It reads the records of both up to this state's revision. Tombstones are skipped, because
    /// etcd versions differ in which ones a compaction keeps.
    ///
    /// # Errors
    /// One of the databases cannot be read.
    pub fn find_conflict(
        &self,
        disk: SharedDisk,
        path: &Path,
    ) -> Result<Option<Conflict>, ConflictError> {
        let remote_error = |e: bolt::Error| ConflictError::Remote(e.into());
        let db = offline::open_unlocked(disk, path).map_err(remote_error)?;
        let remote_compacted = offline::compact_revision(&db.view()).map_err(remote_error)?;
        let backend = Backend::new(db.view());

        let auth = Auth::load(&backend).map_err(ConflictError::Remote)?;
        if auth.revision() == self.auth.revision() && auth.contents_hash != self.auth.contents_hash
        {
            return Ok(Some(Conflict::Auth));
        }

        self.find_record_conflict(&backend, remote_compacted)
    }

    /// Returns the first record in which this state and `remote_backend` disagree. The latter is
    /// compacted at `remote_compacted`.
    fn find_record_conflict(
        &self,
        remote_backend: &Backend,
        remote_compacted: Revision,
    ) -> Result<Option<Conflict>, ConflictError> {
        let mut local = Puts::new(&self.backend, self.revision).map_err(ConflictError::Local)?;
        let mut remote = Puts::new(remote_backend, self.revision).map_err(ConflictError::Remote)?;

        loop {
            // Take the record with the lowest revision, and note which sides have it.
            let (holder, (rev, value)) = match (&local.current, &remote.current) {
                (None, None) => return Ok(None),
                (Some(ours), None) => (Holder::Local, ours),
                (None, Some(theirs)) => (Holder::Remote, theirs),
                (Some(ours @ (our_rev, _)), Some(theirs @ (their_rev, _))) => {
                    match our_rev.cmp(their_rev) {
                        Ordering::Less => (Holder::Local, ours),
                        Ordering::Greater => (Holder::Remote, theirs),
                        Ordering::Equal => (Holder::Both, ours),
                    }
                }
            };

            // A record that one side lacks must be old enough for its compaction to have deleted
            // it.
            let is_conflict = match holder {
                Holder::Local => rev.main > remote_compacted,
                Holder::Remote => rev.main > self.compact_revision,
                Holder::Both => local.current != remote.current,
            };
            if is_conflict {
                let key = decode_kv(value).map(|kv| kv.key).unwrap_or_default();
                return Ok(Some(Conflict::Record { revision: rev.main, key }));
            }

            if matches!(holder, Holder::Local | Holder::Both) {
                local.advance().map_err(ConflictError::Local)?;
            }
            if matches!(holder, Holder::Remote | Holder::Both) {
                remote.advance().map_err(ConflictError::Remote)?;
            }
        }
    }
}

/// Which of the two compared states have a record at some revision.
#[derive(Clone, Copy)]
enum Holder {
    Local,
    Remote,
    Both,
}

/// A cursor over the records that store a value, up to the revision `last`.
struct Puts<'a> {
    records: Revisions<'a>,
    last: Revision,
    /// The record at the cursor, or `None` at the end.
    current: Option<(Rev, Bytes)>,
}

impl<'a> Puts<'a> {
    fn new(backend: &'a Backend, last: Revision) -> Result<Puts<'a>, Error> {
        let mut puts = Puts { records: backend.revisions(Rev::default())?, last, current: None };
        puts.advance()?;
        Ok(puts)
    }

    fn advance(&mut self) -> Result<(), Error> {
        self.current = None;

        while let Some((rev, is_tombstone, value)) = self.records.advance()? {
            if rev.main > self.last {
                break;
            }
            // `snapshot restore --bump-revision` writes an empty record.
            if !is_tombstone && !value.is_empty() {
                self.current = Some((rev, value));
                break;
            }
        }
        Ok(())
    }
}
