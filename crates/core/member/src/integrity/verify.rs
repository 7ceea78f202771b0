//! Expensive invariant checks, enabled by `ETCD_VERIFY` (etcd `server/verify`,
//! `client/pkg/verify`). They run when a member starts and stops, and after etcdutl creates or
//! modifies a data directory.

use crate::lifecycle::boot;
use crate::{Fatal, Layout, Member, Output, WalWriter};
use disk::SharedDisk;
use store::Store;
use wal::Wal;

/// Selects which `ETCD_VERIFY` checks run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verify {
    /// Checks the backend's pages, that its consistent index is between the newest raft snapshot
    /// and the end of the WAL, and that a restart yields the same state.
    pub files: bool,
    /// Checks that the key index matches the records, leases match their keys, and members match
    /// the raft configuration.
    pub state: bool,
}

impl Verify {
    /// The environment variable that enables verification.
    pub const ENV_VAR: &str = "ETCD_VERIFY";

    /// Parses a value of `ETCD_VERIFY`, ignoring case as Go etcd does. Returns `None` for an
    /// unknown value.
    pub fn parse(value: &str) -> Option<Verify> {
        match value.to_lowercase().as_str() {
            "all" => Some(Verify { files: true, state: true }),
            "assert" => Some(Verify { files: false, state: true }),
            "storage_wal" => Some(Verify { files: true, state: false }),
            _ => None,
        }
    }

    /// Returns whether any check is enabled.
    pub fn any(self) -> bool {
        self.files || self.state
    }

    fn store(self, store: &Store) -> Result<(), Fatal> {
        if self.files {
            store.verify_pages().map_err(failed)?;
        }
        if self.state {
            store.verify().map_err(failed)?;
        }
        Ok(())
    }

    /// Verifies a data directory that is not in use. As in Go etcd, a missing backend or WAL is
    /// skipped.
    ///
    /// # Errors
    /// An invariant is violated, or a file cannot be read.
    pub fn directory(
        self,
        disk: &SharedDisk,
        layout: &Layout,
        options: store::Options,
    ) -> Result<(), Fatal> {
        let exists = |path| {
            disk.exists(path).map_err(|e| Fatal::File(format!("{}: {e}", layout.db.display())))
        };
        if !self.any() || !exists(&layout.db)? {
            return Ok(());
        }

        let store = Store::open(disk.clone(), &layout.db, options)?;
        self.store(&store)?;

        if self.files && wal::exists(disk, &layout.wal)? {
            let newest = boot::newest_snapshot(disk, layout)?;
            let replay = Wal::read_only(disk, &layout.wal, &newest)?;
            boot::check_indexes(layout, &newest, store.consistent_index(), &replay)
                .map_err(|e| failed(&e))?;
        }

        Ok(())
    }
}

/// Wraps a verification failure in an error with recovery instructions.
fn failed(reason: impl std::fmt::Display) -> Fatal {
    Fatal::Corrupt(format!(
        "verification failed (enabled by {}): {reason}. The files were not modified. Keep a copy \
         for a bug report, then re-add this member with an empty data directory, or restore a \
         backup",
        Verify::ENV_VAR
    ))
}

impl<T> Member<T> {
    /// Verifies the member's invariants. Call it after startup, or between steps while no flush or
    /// apply job is running.
    ///
    /// # Errors
    /// Returns the first violation found. It is also an error if an entry is being applied.
    pub fn verify(&self, verify: Verify) -> Result<(), Fatal> {
        let store = self.store_to_verify()?;
        verify.store(store)?;
        if !verify.state {
            return Ok(());
        }

        let snapshot = self.raft_snapshots.index();
        let index = store.consistent_index();
        let last = self.raft.last_index();
        if !(snapshot..=last).contains(&index) {
            return Err(failed(format!(
                "invariant violated: consistent index {index} is not between snapshot index \
                 {snapshot} and last log index {last}"
            )));
        }

        Ok(())
    }

    fn store_to_verify(&self) -> Result<&Store, Fatal> {
        self.apply.idle_store().ok_or_else(|| failed("an entry is being applied"))
    }

    /// Stops the member like [`Member::stop`], and verifies the state that the next start will
    /// read.
    ///
    /// # Errors
    /// The disk failed, or an invariant is violated.
    pub fn stop_and_verify(
        mut self,
        mut wal: WalWriter,
        verify: Verify,
        into: &mut Vec<Output<T>>,
    ) -> Result<(), Fatal> {
        self.halt(&mut wal, into)?;

        if self.is_stopped() {
            self.verify(verify)?;
            if verify.files {
                self.store_to_verify()?.verify_restart().map_err(failed)?;
            }
        }

        wal.close()
    }
}
