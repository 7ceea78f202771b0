//! Database snapshots that are being sent to clients (`snapshot save`) and to peers.
//!
//! An open snapshot pins the backend pages that later commits free, so the database file grows
//! while the receiver is slow. After each commit the spooler thread bounds that cost, whether or
//! not the receiver is reading:
//!
//! * A snapshot that pins too much is spooled: its unread part is copied to an unlinked file and
//!   its pages are released.
//! * If there is no space for that, snapshots whose receivers have stalled are aborted. One that is
//!   being read never is.
//! * A snapshot that has not been read for `IDLE_MAX` is aborted.

use crossbeam_channel::{Receiver, Sender, bounded};
use disk::RealDisk;
use parking_lot::Mutex;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use store::DbSnapshot;

/// An open database snapshot keeps freed backend pages from being reused. While those total fewer
/// bytes than this, the snapshot is not copied to a temporary (spool) file to release them, unless
/// the quota is nearly reached.
const PINNED_MIN: u64 = 64 << 20;
/// A database snapshot may keep freed backend pages from being reused up to 1/N of the space left
/// under the quota. It is then copied to a temporary (spool) file, and the remaining space absorbs
/// writes during the copy.
const HEADROOM_DIVISOR: u64 = 4;
/// Time without a read after which the receiver of a database snapshot counts as stalled. Its
/// snapshot may then be aborted if space for temporary (spool) files runs out.
const STALLED: Duration = Duration::from_millis(500);
/// A snapshot is aborted after this long without a read, because it holds disk space.
const IDLE_MAX: Duration = Duration::from_secs(300);
/// Interval at which the spooler thread checks the open database snapshots if no backend commit
/// wakes it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Counter for unique spool file names. The files are unlinked right after creation.
static SPOOL_FILES: AtomicU64 = AtomicU64::new(0);

/// The database snapshots that this member is currently sending.
pub struct DbSnapshots {
    /// Directory for spool files. The next start removes leftovers.
    dir: PathBuf,
    open: Mutex<Vec<Arc<Mutex<State>>>>,
    wake: Sender<()>,
    woken: Receiver<()>,
}

#[derive(Debug)]
struct State {
    /// The data being sent, read from the backend's pages or from a spool file; `None` once the
    /// snapshot is released or aborted.
    source: Option<Arc<DbSnapshot>>,
    /// A second handle on the same backend pages as `source`, so that the spooler thread can copy
    /// them to a file without blocking the receiver's reads. `None` once that copy has been
    /// attempted.
    spare: Option<DbSnapshot>,
    /// Size of the spool file in bytes; 0 without one.
    spooled: u64,
    /// End of the last read. Earlier bytes are not needed again.
    offset: u64,
    last_read: Instant,
    /// The receiver has read everything, or is gone.
    finished: bool,
}

/// Limits on the backend space and temporary file space that open database snapshots may use, in
/// bytes. They are recomputed for each check.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Bytes of freed backend pages that one database snapshot may keep from being reused before
    /// the storage quota is at risk.
    pinned: u64,
    /// Maximum total size of the temporary (spool) files that hold database snapshots for slow
    /// receivers.
    spool: u64,
}

/// An open database snapshot, which must be read sequentially.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    state: Arc<Mutex<State>>,
    size: u64,
    wake: Sender<()>,
}

/// Why a snapshot could not be read.
#[derive(Debug)]
pub enum ReadError {
    /// The spooler released the snapshot because its receiver had stalled.
    Aborted,
    Disk(store::Error),
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::Aborted => {
                f.write_str("oxetcd: snapshot aborted because the receiver stopped reading")
            }
            ReadError::Disk(e) => e.fmt(f),
        }
    }
}

/// Runs the spooler thread until the member closes. It copies database snapshots with slow
/// receivers to temporary files, or aborts them, so that they do not make the backend grow.
pub fn run_spooler(snapshots: &DbSnapshots, quota: i64, db_in_use: impl Fn() -> i64) {
    let lifecycle = crate::runtime::process::threads::lifecycle();
    while lifecycle.phase() < crate::runtime::process::lifecycle::Phase::Closing {
        let timeout = if snapshots.open.lock().is_empty() { Duration::MAX } else { CHECK_INTERVAL };
        // A timeout leads to the same check as a wake-up.
        let _ = snapshots.woken.recv_timeout(timeout);

        let quota = u64::try_from(quota).unwrap_or(u64::MAX);
        let in_use = db_in_use().unsigned_abs();
        // Allow spool files to total twice the quota, so that two snapshots of a full database fit
        // at once.
        let limits = Limits {
            pinned: quota.saturating_sub(in_use) / HEADROOM_DIVISOR,
            spool: quota.saturating_mul(2),
        };

        snapshots.enforce(limits, Instant::now());
    }
}

/// Returns how long a snapshot has not been read.
fn idle_time(state: &Mutex<State>, now: Instant) -> Duration {
    now.saturating_duration_since(state.lock().last_read)
}

impl DbSnapshots {
    /// Creates an empty set whose spool files go in `dir`.
    pub fn new(dir: PathBuf) -> DbSnapshots {
        let (wake, woken) = bounded(1);
        DbSnapshots { dir, open: Mutex::default(), wake, woken }
    }

    /// Opens a database snapshot. Each call of `source` must return the same state of the backend.
    pub fn open(&self, source: impl Fn() -> DbSnapshot) -> OutgoingSnapshot {
        let primary = Arc::new(source());
        let spare = Some(source());
        let size = primary.len();
        let state = State {
            source: Some(primary),
            spare,
            spooled: 0,
            offset: 0,
            last_read: Instant::now(),
            finished: false,
        };
        let state = Arc::new(Mutex::new(state));

        self.open.lock().push(state.clone());
        wake(&self.wake);
        OutgoingSnapshot { state, size, wake: self.wake.clone() }
    }

    /// Notifies the spooler of a backend commit, which may have freed pages that snapshots pin.
    pub fn committed(&self) {
        if !self.open.lock().is_empty() {
            wake(&self.wake);
        }
    }

    /// Wakes the spooler, so that it notices that the member is closing.
    pub fn wake_spooler(&self) {
        wake(&self.wake);
    }

    /// Releases, spools or aborts the open snapshots, by the rules in the module's documentation.
    fn enforce(&self, limits: Limits, now: Instant) {
        let mut open = self.open.lock().clone();

        for state in &open {
            if state.lock().finished {
                release(state);
            } else if idle_time(state, now) >= IDLE_MAX {
                abort(state, "the receiver has not read any snapshot data for too long");
            }
        }

        // The most recently read snapshots get spool space first.
        open.sort_by_cached_key(|state| idle_time(state, now));
        for position in 0..open.len() {
            self.limit_pinned_pages(&open, position, limits, now);
        }

        // Forget the snapshots that were released or aborted.
        self.open.lock().retain(|state| state.lock().source.is_some());
    }

    /// Spools or aborts the snapshot `open[position]` if it pins too many backend pages. `open` is
    /// ordered from most to least recently read.
    fn limit_pinned_pages(
        &self,
        open: &[Arc<Mutex<State>>],
        position: usize,
        limits: Limits,
        now: Instant,
    ) {
        let state = &open[position];
        let Some(source) = state.lock().source.clone() else { return };
        let offset = state.lock().offset;
        let pinned = source.pinned_bytes();
        let unread = source.len() - offset;
        drop(source);

        // A copy is not worthwhile if it is larger than what it frees, unless the quota is at risk.
        let pinned_max = limits.pinned.min(unread.max(PINNED_MIN));
        if pinned <= pinned_max {
            return;
        }

        let has_spool_space = || {
            let spooled: u64 = open.iter().map(|state| state.lock().spooled).sum();
            spooled + unread <= limits.spool
        };
        let is_stalled = idle_time(state, now) >= STALLED;

        // A snapshot that is being read may take the spool space of stalled ones, beginning with
        // the one that has been idle longest.
        for other in open[position + 1..].iter().rev() {
            let needs_space = !is_stalled && !has_spool_space();
            if needs_space && idle_time(other, now) >= STALLED && other.lock().spooled > 0 {
                abort(
                    other,
                    "the receiver stalled, and another snapshot transfer needs its temporary disk \
                     space",
                );
            }
        }

        // Spool the snapshot. Failing that, abort it if it is stalled and endangers the quota.
        let is_spooled = has_spool_space() && self.spool(state, offset, unread);
        if !is_spooled && is_stalled && pinned > limits.pinned {
            abort(
                state,
                "the stalled transfer keeps too many database pages from being reused, and the \
                 snapshot cannot be copied to a temporary file",
            );
        }
    }

    /// Copies the unread part of a database snapshot (`rest` bytes from `offset`) to a spool file,
    /// and releases its backend pages. Returns whether it succeeded.
    fn spool(&self, state: &Mutex<State>, offset: u64, rest: u64) -> bool {
        let disk = RealDisk::shared();
        // Use at most half of the free disk space, leaving the rest for the WAL and the backend.
        if !disk.available(&self.dir).is_ok_and(|available| available / 2 >= rest) {
            return false;
        }

        let spare = state.lock().spare.take();
        let Some(mut source) = spare else { return false };
        let number = SPOOL_FILES.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("tmp.spool.{number}"));

        // Not throttled, because the database file grows until the copy is complete.
        if let Err(error) = source.spill_to(&*disk, &path, offset, &|_| ()) {
            tracing::warn!(path = %path.display(), %error, "failed to copy database snapshot to a temporary file");
            return false;
        }
        tracing::info!(
            bytes = rest,
            "copied database snapshot to a temporary file for a slow receiver"
        );

        let mut state = state.lock();
        state.spooled = rest;
        let pages = state.source.replace(Arc::new(source));
        drop(state);
        drop(pages);
        true
    }
}

fn wake(spooler: &Sender<()>) {
    // A full channel already holds a wake-up.
    let _ = spooler.try_send(());
}

fn abort(state: &Mutex<State>, reason: &str) {
    metrics::Limit::UnreadSnapshot.report();
    tracing::warn!(reason, "aborted sending database snapshot");
    release(state);
}

fn release(state: &Mutex<State>) {
    let mut state = state.lock();
    state.spooled = 0;
    let source = state.source.take();
    let spare = state.spare.take();

    // Closing a large unlinked file is slow, so it must not happen under the lock.
    drop(state);
    drop(source);
    drop(spare);
}

impl OutgoingSnapshot {
    /// Returns the size of the snapshot in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Fills `buffer` from `offset`, which must not be before the end of the previous read.
    ///
    /// # Errors
    /// The snapshot was aborted, or the disk failed.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), ReadError> {
        let source = self.state.lock().source.clone().ok_or(ReadError::Aborted)?;
        source.read_at(buffer, offset).map_err(|e| ReadError::Disk(e.into()))?;

        let mut state = self.state.lock();
        state.offset = offset + buffer.len() as u64;
        state.last_read = Instant::now();
        // Finish at the last byte instead of on drop, because a transfer to a peer keeps this
        // handle until the peer has stored the snapshot, which can take minutes.
        state.finished = state.offset == self.size;
        Ok(())
    }
}

impl Drop for OutgoingSnapshot {
    fn drop(&mut self) {
        // Leave releasing the snapshot to the spooler thread, because closing a large spool file is
        // slow and `drop` may run on a network thread.
        self.state.lock().finished = true;
        wake(&self.wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bolt::{Db, Fill, Options};
    use disk::{SimDisk, SimOptions};
    use std::path::Path;

    const UNLIMITED: Limits = Limits { pinned: u64::MAX, spool: u64::MAX };

    /// Overwrites the same keys, which frees their pages.
    fn rewrite(db: &Db) {
        let mut tx = db.begin().unwrap();
        tx.create_bucket(b"key").unwrap();

        for n in 0..100 {
            tx.put(b"key", format!("{n:04}").into(), vec![0; 1000].into(), Fill::Half).unwrap();
        }
        tx.commit().unwrap();
    }

    fn setup() -> (Db, DbSnapshots) {
        let disk: disk::SharedDisk =
            Arc::new(SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX }));
        let db = Db::open(disk, Path::new("/db"), Options::default()).unwrap();
        rewrite(&db);
        (db, DbSnapshots::new(std::env::temp_dir()))
    }

    /// Returns `None` if the snapshot was released, else whether it is spooled.
    fn is_spooled(snapshot: &OutgoingSnapshot) -> Option<bool> {
        snapshot.state.lock().source.as_ref().map(|source| source.is_spilled())
    }

    #[test]
    fn unread_snapshot_is_spooled_and_keeps_contents() {
        let (db, snapshots) = setup();
        let snapshot = snapshots.open(|| db.view().db_snapshot());
        let mut expected = vec![0; snapshot.size() as usize];
        db.view().db_snapshot().read_at(&mut expected, 0).unwrap();

        let mut read = vec![1; expected.len()];
        snapshot.read(0, &mut read[..10_000]).unwrap();

        rewrite(&db);
        snapshots.enforce(UNLIMITED, Instant::now());
        assert_eq!(is_spooled(&snapshot), Some(false));

        snapshots.enforce(Limits { pinned: 1000, ..UNLIMITED }, Instant::now());
        assert_eq!(is_spooled(&snapshot), Some(true));

        for _ in 0..3 {
            rewrite(&db);
        }
        let size = db.view().size();
        for _ in 0..10 {
            rewrite(&db);
        }
        assert_eq!(db.view().size(), size, "freed pages are reused");

        snapshot.read(10_000, &mut read[10_000..]).unwrap();
        assert!(read == expected);

        snapshots.enforce(UNLIMITED, Instant::now());
        assert_eq!(is_spooled(&snapshot), None, "a snapshot is released after its last byte");
    }

    #[test]
    fn stalled_snapshots_lose_their_spool_space_to_one_that_is_being_read() {
        let (db, snapshots) = setup();
        let stalled = [(); 2].map(|()| snapshots.open(|| db.view().db_snapshot()));
        let limits = Limits { pinned: 0, spool: stalled[0].size() };

        rewrite(&db);
        let now = Instant::now() + STALLED;
        snapshots.enforce(limits, now);
        let mut outcomes = stalled.each_ref().map(is_spooled);
        outcomes.sort();
        assert_eq!(outcomes, [None, Some(true)], "only one snapshot should fit in the spool space");

        let active = [(); 2].map(|()| snapshots.open(|| db.view().db_snapshot()));
        for snapshot in &active {
            snapshot.state.lock().last_read = now;
        }

        rewrite(&db);
        snapshots.enforce(Limits { spool: active[0].size(), ..limits }, now);

        assert!(
            stalled
                .iter()
                .all(|snapshot| matches!(snapshot.read(0, &mut [0]), Err(ReadError::Aborted)))
        );
        assert_eq!(active.each_ref().map(is_spooled), [Some(true), Some(false)]);
    }

    #[test]
    fn idle_and_dropped_snapshots_are_released() {
        let (db, snapshots) = setup();
        let idle = snapshots.open(|| db.view().db_snapshot());
        let dropped = snapshots.open(|| db.view().db_snapshot());
        drop(dropped);

        snapshots.enforce(UNLIMITED, Instant::now());
        assert_eq!(snapshots.open.lock().len(), 1);

        snapshots.enforce(UNLIMITED, Instant::now() + IDLE_MAX);
        assert!(snapshots.open.lock().is_empty() && is_spooled(&idle).is_none());
    }
}
