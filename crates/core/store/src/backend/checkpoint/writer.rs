//! Keeps the index checkpoint up to date. All writes happen within flush jobs.

use super::CheckpointOptions;
use super::format::{Changes, END, Encoder, KEYS, Position, RECORDS, long_key_bytes};
use crate::backend::restore::Derived;
use crate::index::{KeyIndex, Rev};
use bolt::{Allocation, YieldHook};
use disk::{File, OpenOptions, SharedDisk};
use std::io;
use std::path::PathBuf;

/// The checkpoint is replaced when its journal exceeds 1/N of its base. A byte of the journal takes
/// several times longer to load, so the two parts then take about equally long.
const JOURNAL_DIVISOR: u64 = 4;
/// Number of backend commits to wait after a failure before a new checkpoint is started. It doubles
/// with each further failure, because a busy member commits ten times per second.
const RETRY_COMMITS_MIN: u32 = 100;
const RETRY_COMMITS_MAX: u32 = 3200;

/// A complete checkpoint file, to which commits are appended.
pub struct Journal {
    pub file: Box<dyn File>,
    /// The end of the last commit's frame. A crash may have left a frame after it, which the next
    /// commit overwrites.
    pub end: Position,
    pub base_bytes: u64,
}

/// A checkpoint whose base is being written, one slice per flush.
struct NewBase {
    file: Box<dyn File>,
    end: Position,
    state: Derived,
    next: Section,
    /// The journal frames of the base's commit and of all later ones.
    commits: Vec<Vec<u8>>,
}

/// The position at which the next slice of a base starts.
enum Section {
    Keys(Vec<u8>),
    Records(Rev),
    End,
}

/// Writes the index checkpoint. After an I/O error it deletes the file, and starts over later.
pub struct Checkpointer {
    disk: SharedDisk,
    options: CheckpointOptions,
    journal: Option<Journal>,
    base: Option<NewBase>,
    /// The sum of [`Changes::long_key_bytes`] since the start or the last base.
    journaled_long_key_bytes: usize,
    retry_in: u32,
    /// The wait after the next failure.
    retry_commits: u32,
}

impl std::fmt::Debug for Checkpointer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Checkpointer").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Checkpointer {
    /// Creates a writer that continues `journal`, the checkpoint that was loaded, if any.
    pub fn new(disk: SharedDisk, options: CheckpointOptions, journal: Option<Journal>) -> Self {
        Checkpointer {
            disk,
            options,
            journal,
            base: None,
            journaled_long_key_bytes: 0,
            retry_in: 0,
            retry_commits: RETRY_COMMITS_MIN,
        }
    }

    /// Returns whether a checkpoint exists or is being written, so that commits must be recorded.
    pub fn is_active(&self) -> bool {
        self.journal.is_some() || self.base.is_some()
    }

    /// Returns whether a new checkpoint needs more calls of [`Checkpointer::write_slice`].
    pub fn is_writing_base(&self) -> bool {
        self.base.is_some()
    }

    /// Returns whether to start a new checkpoint of a backend that has `db_bytes` in use.
    pub fn needs_base(&self, db_bytes: u64, keys: &KeyIndex) -> bool {
        let is_due = match &self.journal {
            Some(journal) => {
                let journal_bytes = journal.end.offset - journal.base_bytes;

                // Long keys load no faster from a base, which saves space only if they repeat.
                let in_index = long_key_bytes(keys.len(), keys.key_bytes());
                let exempt_bytes = self.journaled_long_key_bytes.min(in_index) as u64;

                let limit = journal.base_bytes / JOURNAL_DIVISOR + exempt_bytes;
                journal_bytes > limit.max(self.options.slice_bytes as u64)
            }
            None => db_bytes >= self.options.min_db_bytes,
        };
        is_due && self.base.is_none() && self.retry_in == 0
    }

    /// Starts a new checkpoint. `state` and the complete `freelist` describe the last commit.
    pub fn begin_base(&mut self, state: Derived, freelist: &Allocation) {
        assert!(self.base.is_none(), "another checkpoint is being written");
        assert!(freelist.is_complete, "a checkpoint starts with the complete freelist");

        self.journaled_long_key_bytes = 0;
        self.write_or_discard(|this| {
            let file = this.disk.open(&this.temporary_path(), OpenOptions::create())?;
            file.set_len(0)?;

            let next = Section::Keys(Vec::new());
            let commits = vec![Changes::default().frame(freelist)];
            this.base = Some(NewBase { file, end: Position::start(), state, next, commits });
            Ok(())
        });
    }

    /// Durably records a backend commit that is about to take effect.
    pub fn record_commit(&mut self, changes: &Changes, pages: &Allocation) {
        self.retry_in = self.retry_in.saturating_sub(1);
        if !self.is_active() {
            return;
        }

        self.journaled_long_key_bytes += changes.long_key_bytes;
        let frame = changes.frame(pages);
        self.write_or_discard(|this| {
            let Some(Journal { file, end, .. }) = &mut this.journal else { return Ok(()) };
            end.write(&**file, &frame)?;
            file.sync_data()
        });

        if let Some(base) = &mut self.base {
            base.commits.push(frame);
        }
    }

    /// Writes the next part of a new checkpoint, if there is one. After the last part, the new file
    /// replaces the old one.
    pub fn write_slice(&mut self, yield_hook: YieldHook<'_>) {
        let Some(mut base) = self.base.take() else { return };
        self.write_or_discard(|this| {
            // Write at least as much as the last commit added, so that the base is always finished.
            let last_commit_bytes = base.commits.last().map_or(0, Vec::len);
            let bytes = this.options.slice_bytes.max(last_commit_bytes);
            let frame = base.next_frame(bytes, yield_hook);
            base.end.write(&*base.file, &frame)?;
            if frame[0] == END {
                return this.finish(base, yield_hook);
            }

            // Sync each slice, because one large sync would delay the WAL's.
            base.file.sync_data()?;
            this.base = Some(base);
            Ok(())
        });
    }

    fn finish(&mut self, base: NewBase, yield_hook: YieldHook<'_>) -> io::Result<()> {
        let NewBase { file, mut end, state, commits, .. } = base;
        state.keys.drop_incrementally(&|| yield_hook(0));

        // The first commit holds the freelist, which counts as part of the base.
        end.write(&*file, &commits[0])?;
        let base_bytes = end.offset;
        for frame in &commits[1..] {
            end.write(&*file, frame)?;
        }
        file.sync_data()?;

        let path = &self.options.path;
        self.disk.rename(&self.temporary_path(), path)?;
        self.journal = Some(Journal { file, end, base_bytes });
        self.disk.sync_dir(disk::parent_dir(path))?;

        tracing::info!(path = %path.display(), bytes = end.offset, "saved index checkpoint");
        Ok(())
    }

    /// Runs `write` if the disk has enough free space, and deletes the checkpoint otherwise or if
    /// `write` fails.
    fn write_or_discard(&mut self, write: impl FnOnce(&mut Self) -> io::Result<()>) {
        let dir = disk::parent_dir(&self.options.path).to_owned();
        let result = match self.disk.available(&dir) {
            Ok(free) if free < self.options.min_free_bytes => {
                Err(io::Error::other("the disk is nearly full"))
            }
            _ => write(self),
        };
        let Err(error) = result else {
            if self.journal.is_some() {
                self.retry_commits = RETRY_COMMITS_MIN;
            }
            return;
        };

        tracing::warn!(
            path = %self.options.path.display(),
            %error,
            "failed to write the index checkpoint; until a later attempt succeeds, a restart \
             reads the whole database"
        );

        self.journal = None;
        self.base = None;
        self.retry_in = self.retry_commits;
        self.retry_commits = RETRY_COMMITS_MAX.min(2 * self.retry_commits);

        // Errors are ignored, because a file that remains does not match any later commit.
        let _ = self.disk.remove_file(&self.options.path);
        let _ = self.disk.remove_file(&self.temporary_path());
        let _ = self.disk.sync_dir(&dir);
    }

    fn temporary_path(&self) -> PathBuf {
        self.options.path.with_extension("new")
    }
}

impl NewBase {
    /// Encodes about `bytes` bytes of the base.
    fn next_frame(&mut self, bytes: usize, yield_hook: YieldHook<'_>) -> Vec<u8> {
        let mut out = Encoder::default();
        self.next = match &self.next {
            Section::Keys(from) => self.encode_keys(from, bytes, &mut out, yield_hook),
            Section::Records(from) => {
                out.0.push(RECORDS);
                let mut chunks = self.state.records.chunks_from(*from);
                while out.0.len() <= bytes
                    && let Some((_, chunk)) = chunks.next()
                {
                    out.bytes(chunk);
                }
                chunks.next().map_or(Section::End, |(first, _)| Section::Records(*first))
            }
            Section::End => {
                out.0.push(END);
                out.int(self.state.revision.0);
                out.revs(&Vec::from_iter(self.state.dropped.iter()));
                Section::End
            }
        };
        out.0
    }

    fn encode_keys(
        &self,
        from: &[u8],
        bytes: usize,
        out: &mut Encoder,
        yield_hook: YieldHook<'_>,
    ) -> Section {
        out.0.push(KEYS);

        let mut previous: &[u8] = &[];
        for (key, history) in self.state.keys.iter_from(from) {
            if out.0.len() > bytes {
                return Section::Keys(key.to_vec());
            }

            let shared = key.iter().zip(previous).take_while(|(a, b)| a == b).count();
            out.uint(shared as u64);
            out.bytes(&key[shared..]);

            out.item(&history.last);
            for chunk in history.packed() {
                out.bytes(chunk);
            }
            // An empty chunk ends the key's history.
            out.bytes(&[]);
            out.int(history.lease.0);

            previous = key;
            yield_hook(key.len());
        }

        Section::Records(Rev::default())
    }
}
