//! The size of the backend file: the reserve that it keeps for a full disk, and online reclaim.

use super::{SharedCheckpointer, Store};
use crate::backend::checkpoint::Changes;
use crate::error::Error;
use crate::state::Applied;
use bolt::{Db, ReclaimCursor, YieldHook};

/// Bytes that a tombstone takes in a leaf page in addition to its key.
const TOMBSTONE_BYTES: u64 = 40;
/// Upper limit on the part of the reserve that is kept for unflushed writes and for the pages that
/// a compaction rewrites, in bytes. It holds about 20 values of the default maximum size.
const WORKING_SPACE_MAX: u64 = 32 << 20;
/// Factor by which a reclaim step may truncate more than it may move. Truncation is limited because
/// it blocks the WAL's syncs.
const TRUNCATE_FACTOR: u64 = 2;

/// The number and total length of the keys that exist at the latest revision.
#[derive(Debug, Default)]
pub(crate) struct LiveKeys {
    pub count: u64,
    bytes: u64,
}

impl LiveKeys {
    pub fn add(&mut self, key: &[u8]) {
        self.count += 1;
        self.bytes += key.len() as u64;
    }

    pub fn remove(&mut self, key: &[u8]) {
        self.count -= 1;
        self.bytes -= key.len() as u64;
    }
}

impl Store {
    /// Returns how many bytes of the backend file must stay unused, so that deleting all keys and
    /// compacting succeeds on a full disk. Both need new pages before they free any.
    pub fn reserve_bytes(&self) -> u64 {
        if failpoint::mutant!("reserveNotKept") {
            return 0;
        }

        let tombstones = self.live_keys.bytes + self.live_keys.count * TOMBSTONE_BYTES;
        // Add half for partly filled pages and for branch pages.
        tombstones * 3 / 2 + (self.size_in_use() as u64 / 4).min(WORKING_SPACE_MAX)
    }

    /// Returns a job that continues a reclaim pass by about `bytes` bytes. It must not run
    /// concurrently with a flush or a defrag.
    pub fn reclaim(&self, cursor: ReclaimCursor, bytes: usize) -> Reclaim {
        Reclaim {
            db: self.db.clone(),
            checkpointer: self.checkpointer.clone(),
            cursor,
            bytes,
            reserve: self.reserve_bytes(),
        }
    }

    /// Switches to the commit that `done` has made, and returns the cursor for the next job.
    ///
    /// # Panics
    /// Panics if a flush is in progress.
    pub fn finish_reclaim(&mut self, done: Reclaim) -> ReclaimCursor {
        self.refresh_view();
        done.cursor
    }
}

impl Applied {
    /// Returns the current length of the backend file in bytes, including preallocated space.
    pub fn file_len(&self) -> u64 {
        self.backend.view.file_len()
    }

    /// Verifies the pages in this byte range of the backend file against their checksums.
    ///
    /// # Errors
    /// Returns `Damaged` for a mismatch, and `Fatal` if the file cannot be read.
    pub fn scrub(
        &self,
        bytes: std::ops::Range<u64>,
        yield_hook: YieldHook<'_>,
    ) -> Result<(), Error> {
        Ok(self.backend.view.scrub(bytes, yield_hook)?)
    }
}

/// A job that moves pages toward the start of the backend file and truncates it. It does not change
/// the store's contents.
#[derive(Debug)]
pub struct Reclaim {
    db: Db,
    checkpointer: SharedCheckpointer,
    cursor: ReclaimCursor,
    bytes: usize,
    reserve: u64,
}

impl Reclaim {
    /// Runs the job, and returns whether it has advanced the pass or shrunk the database.
    ///
    /// # Errors
    /// Fails if the disk fails or a page is damaged. A full disk is not an error.
    pub fn run(&mut self, yield_hook: YieldHook<'_>) -> Result<bool, Error> {
        let sizes = |db: &Db| (db.size(), db.view().file_len());
        let before = sizes(&self.db);
        let was_moving = !self.cursor.is_done();

        let mut tx = self.db.begin()?;
        let cursor = tx.reclaim(&self.cursor, self.bytes, yield_hook)?;
        match self.checkpointer.commit(tx, &Changes::default(), yield_hook) {
            Err(Error::Refused(_)) => return Ok(false),
            committed => committed?,
        }
        self.cursor = cursor;

        let max_bytes = TRUNCATE_FACTOR.saturating_mul(self.bytes as u64);
        self.db.shrink(self.db.in_use_bytes() + self.reserve, max_bytes)?;
        Ok(was_moving || sizes(&self.db) < before)
    }
}
