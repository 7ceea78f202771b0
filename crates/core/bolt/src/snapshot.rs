//! Database snapshots: a view exposed as the bytes of a database file, for sending to a client or
//! peer. A snapshot initially reads the view's pages. If a slow transfer pins too many pages, the
//! unsent part can be spilled to a temporary file.
//!
//! ```text
//! Pages (a view) ── spill_to ──► Copy (an unlinked file)
//!   pins its tree's replaced pages uses disk space for the unsent part; pins no pages
//! ```

use crate::page::Meta;
use crate::view::View;
use crate::{Error, YieldHook};
use disk::{Disk, File, OpenOptions};
use std::path::Path;

/// Number of bytes read at a time when a database snapshot is streamed or copied to a temporary
/// file.
const CHUNK: u64 = 256 << 10;

/// A point-in-time snapshot of the database that can be read in chunks as a bbolt file.
pub struct DbSnapshot {
    source: Source,
    head: Vec<u8>,
    len: u64,
}

enum Source {
    Pages(View),
    /// A temporary file with the snapshot's bytes from the given offset onward. Earlier bytes are
    /// no longer available.
    Copy(Box<dyn File>, u64),
}

impl std::fmt::Debug for DbSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DbSnapshot")
            .field("len", &self.len)
            .field("copied", &self.is_spilled())
            .finish_non_exhaustive()
    }
}

impl DbSnapshot {
    pub(crate) fn new(view: View) -> DbSnapshot {
        let meta = view.meta();
        let mut head = meta.encode(0);
        let older = Meta { txid: meta.txid.saturating_sub(1), ..meta };
        head.extend(older.encode(1));

        DbSnapshot { len: view.size(), source: Source::Pages(view), head }
    }

    /// Returns the total size of the snapshot in bytes.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Always returns `false`, because a snapshot has at least two meta pages.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Returns whether the snapshot has been moved to a temporary file by `spill_to`.
    pub fn is_spilled(&self) -> bool {
        matches!(self.source, Source::Copy(..))
    }

    /// Returns the number of bytes in the database file that would become reusable if this snapshot
    /// and all older views were dropped.
    pub fn pinned_bytes(&self) -> u64 {
        match &self.source {
            Source::Pages(view) => view.pinned_bytes(),
            Source::Copy(..) => 0,
        }
    }

    /// Fills `buf` with the snapshot's bytes at `offset`.
    ///
    /// # Errors
    /// Fails on I/O errors, if the range extends past the end, or if it starts before the part
    /// copied by `spill_to`.
    pub fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), Error> {
        if offset.saturating_add(buf.len() as u64) > self.len {
            return Err(Error::Misuse("read past the end of a database snapshot"));
        }

        // The two meta pages come from `head`, because later commits overwrite those in the file.
        let head_remaining = (self.head.len() as u64).saturating_sub(offset);
        let in_head = head_remaining.min(buf.len() as u64) as usize;
        let (first, rest) = buf.split_at_mut(in_head);
        if in_head > 0 {
            let start = offset as usize;
            first.copy_from_slice(&self.head[start..start + in_head]);
        }

        let offset = offset + in_head as u64;
        match &self.source {
            Source::Pages(view) => view.read_raw(rest, offset),
            Source::Copy(_, from) if offset < *from => Err(Error::Misuse(
                "read of a database snapshot starts before the part copied to its temporary file",
            )),
            Source::Copy(file, from) => file
                .read_exact_at(rest, offset - from)
                .map_err(Error::io("read the temporary copy of a database snapshot")),
        }
    }

    /// Copies the bytes from offset `from` onward to a new file at `path`, which is unlinked
    /// immediately, and releases the view's pages.
    ///
    /// # Errors
    /// Fails on I/O errors, including a full disk. The snapshot is then unchanged.
    pub fn spill_to(
        &mut self,
        disk: &dyn Disk,
        path: &Path,
        from: u64,
        yield_hook: YieldHook<'_>,
    ) -> Result<(), Error> {
        let file = disk
            .open(path, OpenOptions::create_new().mode(0o600))
            .map_err(Error::io("create the temporary copy of a database snapshot"))?;
        disk.remove_file(path)
            .map_err(Error::io("unlink the temporary copy of a database snapshot"))?;

        for offset in (from..self.len).step_by(CHUNK as usize) {
            let mut chunk = vec![0; CHUNK.min(self.len - offset) as usize];
            self.read_at(&mut chunk, offset)?;
            file.write_at(&chunk, offset - from)
                .map_err(Error::io("write the temporary copy of a database snapshot"))?;
            yield_hook(chunk.len());
        }

        self.source = Source::Copy(file, from);
        Ok(())
    }
}
