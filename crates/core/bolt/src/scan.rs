//! Reads the adjacent pages of a scan with one system call.
//!
//! etcd appends to its largest bucket, so the children of a branch page usually follow each other
//! in the file. A read of a cached page costs as much in the system call as in the copy.

use crate::Error;
use crate::db::Inner;
use crate::page::Page;
use std::sync::Arc;

/// Maximum number of bytes in one read. They stay in the CPU's cache until they are used.
const RUN_BYTES: u64 = 64 << 10;

/// Loads the pages of one scan. The scan must keep its tree from being overwritten.
#[derive(Debug, Default)]
pub(crate) struct PageScan {
    /// A copy of a part of the file. Those of its pages that are not in the tree have any contents.
    bytes: Vec<u8>,
    offset: u64,
}

impl PageScan {
    /// Returns child `index` of `branch`, and expects the later ones to be needed next.
    pub fn child(
        &mut self,
        db: &Inner,
        branch: &Page,
        index: usize,
        hwm: u64,
    ) -> Result<Arc<Page>, Error> {
        let id = branch.child(index);
        let page_size = db.page_size as u64;

        if id < hwm && self.slice(id * page_size, db.page_size).is_none() {
            if let Some(page) = db.cached(id) {
                return Ok(page);
            }

            let end = hwm.min(id + RUN_BYTES / page_size);
            let later = (index + 1..branch.count()).map(|index| branch.child(index));
            if let Some(last) = later.take_while(|later| (id + 1..end).contains(later)).max() {
                self.fill(db, id * page_size, (last + 1 - id) * page_size);
            }
        }

        db.read_for_scan(id, hwm, &|bytes, offset, len| match self.slice(offset, len) {
            Some(slice) => {
                bytes.extend_from_slice(slice);
                Ok(())
            }
            None => db.append_from_file(bytes, offset, len),
        })
    }

    fn fill(&mut self, db: &Inner, offset: u64, len: u64) {
        self.offset = offset;
        self.bytes.resize(len as usize, 0);

        // The error may concern a free page, so leave it to the read of each page that is needed.
        if db.file.read_exact_at(&mut self.bytes, offset).is_err() {
            self.bytes.clear();
        }
    }

    fn slice(&self, offset: u64, len: usize) -> Option<&[u8]> {
        let start = usize::try_from(offset.checked_sub(self.offset)?).ok()?;
        self.bytes.get(start..)?.get(..len)
    }
}
