//! Defragmentation: copies the backend to a file without free pages, and renames the copy over it.
//!
//! The copy advances in steps, and flushes continue between them, so unflushed changes do not
//! accumulate however large the database is. That is possible because a flush changes the `key`
//! bucket in only two ways. It appends records, which a later step reaches, and it deletes
//! compacted records, which the next step deletes from the copy too. The step that reaches the last
//! record also copies the other buckets, which hold no values, and replaces the file.

use super::flush::Flush;
use super::{SharedCheckpointer, Store, bolt_options};
use crate::backend::checkpoint::Changes;
use crate::backend::{RecordTable, schema};
use crate::error::Error;
use crate::index::Rev;
use bolt::{Checksums, Copier, CopyCursor, Db, YieldHook};
use disk::SharedDisk;
use std::path::{Path, PathBuf};

/// Free disk space in bytes below which a copy that cannot fit is abandoned. It leaves space for a
/// few WAL segments and flushes.
const LOW_SPACE_BYTES: u64 = 256 << 20;

/// A defragmentation in progress.
#[derive(Debug)]
pub struct Defragment {
    disk: SharedDisk,
    from: Db,
    path: PathBuf,
    tmp: PathBuf,
    options: bolt::Options,
    checkpointer: SharedCheckpointer,
    /// The records in `from`.
    records: RecordTable,
    /// The copy, once the first step has created it.
    copy: Option<Db>,
    /// How far the `key` bucket has been copied.
    cursor: CopyCursor,
    /// Number of records that have been deleted from the copy again.
    deleted: usize,
    is_done: bool,
}

impl Store {
    /// Begins a defragmentation. From now on, each flush must be followed by a
    /// [`Defragment::step`].
    pub fn defragment(&self) -> Defragment {
        Defragment {
            disk: self.disk.clone(),
            from: self.db.clone(),
            path: self.path.clone(),
            tmp: self.path.with_added_extension("tmp.defrag"),
            options: bolt_options(&self.options),
            checkpointer: self.checkpointer.clone(),
            records: self.records.clone(),
            copy: None,
            cursor: CopyCursor::default(),
            deleted: 0,
            is_done: false,
        }
    }

    /// Switches to the defragmented file.
    ///
    /// # Panics
    /// Panics unless the defragmentation [is done](Defragment::is_done), or if a flush is in
    /// progress.
    pub fn finish_defragment(&mut self, done: Defragment) {
        assert!(done.is_done, "the copy has not replaced the backend file");

        self.db = done.copy.expect("the first step creates the copy");
        self.refresh_view();
    }
}

impl Defragment {
    /// Runs the whole defragmentation in one step.
    ///
    /// # Errors
    /// See [`Defragment::step`].
    pub fn run(&mut self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        self.step(None, usize::MAX, yield_hook)
    }

    /// Copies `bytes` more than `flush` has added, so that the copy gains on any rate of writes.
    /// `flush` is the one that has run since the previous step, if any. None may run meanwhile.
    ///
    /// # Errors
    /// Returns `Refused` if the copy fails, for example on a full disk. As in Go etcd, the old file
    /// stays in use. Returns `Damaged` if the old file is, and `Fatal` if the rename fails.
    pub fn step(
        &mut self,
        flush: Option<&Flush>,
        bytes: usize,
        yield_hook: YieldHook<'_>,
    ) -> Result<(), Error> {
        match self.copy_more(flush, bytes, yield_hook) {
            Ok(Some(complete)) => self.replace_backend(&complete),
            Ok(None) => Ok(()),
            Err(e) => {
                self.cancel();
                Err(match e {
                    Error::Damaged(_) | Error::Unreadable(_) => e.in_file(&self.path),
                    _ => api::Error::Other(e.in_file(&self.tmp).to_string().into()).into(),
                })
            }
        }
    }

    /// Returns the size of the copy so far, in bytes.
    pub fn copied_bytes(&self) -> u64 {
        self.copy.as_ref().map_or(0, Db::in_use_bytes)
    }

    /// Returns whether the copy has replaced the backend file.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Deletes the unfinished copy. No step may follow.
    pub fn cancel(&mut self) {
        self.copy = None;
        // If the removal fails, the next defrag or restart deletes the file.
        let _ignored = self.disk.remove_file(&self.tmp);
    }

    /// Advances the copy, and returns it if it is complete.
    fn copy_more(
        &mut self,
        flush: Option<&Flush>,
        mut bytes: usize,
        yield_hook: YieldHook<'_>,
    ) -> Result<Option<Db>, Error> {
        if let Some(flush) = flush {
            self.records = flush.records.clone();
            bytes = bytes.saturating_add(flush.layer.content_bytes());
        }

        let copy = match self.copy.clone() {
            Some(copy) => copy,
            None => self.create_copy()?,
        };
        if let Some(swept) = flush.and_then(Flush::swept) {
            self.repeat_deletions(&copy, &swept.deleted_keys(), yield_hook)?;
        }

        let view = self.from.view();
        let mut copier = Copier::new(&view, &copy);
        let keep_all = &|_: &[u8], _: &_, _: &_| true;
        let key_bucket = schema::KEY.as_bytes();
        let is_complete =
            copier.copy_bucket(key_bucket, &mut self.cursor, bytes, keep_all, yield_hook)?;
        if !is_complete {
            copier.commit(yield_hook)?;
            self.check_space()?;
            return Ok(None);
        }

        self.check_count()?;
        for name in view.buckets()?.iter().filter(|name| *name != key_bucket) {
            let cursor = &mut CopyCursor::default();
            copier.copy_bucket(name, cursor, usize::MAX, keep_all, yield_hook)?;
        }
        copier.finish(yield_hook)?;
        Ok(Some(copy))
    }

    fn create_copy(&mut self) -> Result<Db, Error> {
        if self.disk.exists(&self.tmp).map_err(io(&self.tmp))? {
            self.disk.remove_file(&self.tmp).map_err(io(&self.tmp))?;
        }

        // The side file keeps describing the old database until the copy has replaced it.
        let options = bolt::Options {
            page_size: Some(self.from.page_size()),
            checksums: Checksums::Memory,
            ..self.options.clone()
        };
        failpoint::point!("defragOpenFileError", |v| return Err(Error::Fatal(v.to_string())));
        let copy = Db::open(self.disk.clone(), &self.tmp, options)?;
        copy.set_writer_tag(self.from.writer_tag().unwrap_or(0));
        self.copy = Some(copy.clone());

        failpoint::point!("defragBeforeCopy");
        failpoint::point!("defragdbFail", |v| return Err(Error::Fatal(v.to_string())));
        Ok(copy)
    }

    /// Fails if the disk is nearly full and the remaining records do not fit. Filling it in vain
    /// would make the member reject writes. This is not known earlier, because the file system may
    /// compress.
    fn check_space(&self) -> Result<(), Error> {
        let available = self.disk.available(disk::parent_dir(&self.tmp)).unwrap_or(u64::MAX);
        if available >= LOW_SPACE_BYTES {
            return Ok(());
        }

        let remaining = self.records.iter_from(Rev::default()).skip(self.copied_records());
        let needed: u64 = remaining.map(|record| u64::from(record.len)).sum();
        if needed > available {
            let text = format!(
                "defragment: no space left on device: the copy needs at least {needed} more bytes, \
                 and {available} are free; free some space"
            );
            return Err(api::Error::Other(text.into()).into());
        }
        Ok(())
    }

    fn copied_records(&self) -> usize {
        self.cursor.pairs().saturating_sub(self.deleted)
    }

    /// Deletes those of the ascending `keys` that have already been copied.
    fn repeat_deletions(
        &mut self,
        copy: &Db,
        keys: &[Vec<u8>],
        yield_hook: YieldHook<'_>,
    ) -> Result<(), Error> {
        let copied = &keys[..keys.partition_point(|key| self.cursor.has_passed(key))];
        if copied.is_empty() {
            return Ok(());
        }
        self.deleted += copied.len();

        let mut tx = copy.begin()?;
        tx.delete_sorted(schema::KEY.as_bytes(), copied, yield_hook)?;
        Ok(tx.commit_throttled(yield_hook)?)
    }

    /// Fails unless the copy has as many records as the backend, because it is about to replace it.
    fn check_count(&self) -> Result<(), Error> {
        let expected = self.records.iter_from(Rev::default()).count();
        let copied = self.copied_records();
        if copied != expected {
            let text = format!(
                "defragment: the copy has {copied} records instead of {expected}; keeping the old \
                 file"
            );
            return Err(api::Error::Other(text.into()).into());
        }
        Ok(())
    }

    fn replace_backend(&mut self, copy: &Db) -> Result<(), Error> {
        self.checkpointer.record_commit(&Changes::default(), &copy.allocation()?);
        failpoint::point!("defragBeforeRename");
        self.disk.rename(&self.tmp, &self.path).map_err(io(&self.path))?;
        if !failpoint::mutant!("defragmentNameSyncSkipped") {
            self.disk.sync_dir(disk::parent_dir(&self.path)).map_err(io(&self.path))?;
        }

        if let Checksums::File(path) = &self.options.checksums {
            copy.save_checksums(path);
        }
        self.is_done = true;
        Ok(())
    }
}

fn io(path: &Path) -> impl FnOnce(std::io::Error) -> Error + '_ {
    move |e| Error::Fatal(format!("defragment: {}: {e}", path.display()))
}
