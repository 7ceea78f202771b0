//! An in-memory disk that simulates data loss in a crash.
//!
//! File contents and directory entries each have two versions: the one visible to the process and
//! the one that was synced. [`SimDisk::reboot`] uses a [`Crash`] mode to decide which unsynced
//! changes survive. Mutating operations are counted, so a test can crash at each of them. Results
//! are deterministic for a given seed.

use crate::{Disk, File, LockKind, Metadata, OpenOptions, SharedDisk};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

const SECTOR: usize = 512;
/// Error message of a read that hits an injected bad sector.
pub const BAD_SECTOR: &str = "injected read failure";
/// Size of a kernel page, the unit of writeback, in bytes.
const PAGE: usize = 4096;

/// Configuration of a simulated disk.
#[derive(Clone, Copy, Debug)]
pub struct SimOptions {
    pub seed: u64,
    /// Maximum total size of all files, in bytes.
    pub capacity: u64,
}

/// Selects which unsynced changes survive a simulated reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// All unsynced changes are lost.
    Lose,
    /// Each unsynced sector, file length and directory entry is kept or lost at random.
    Random,
    /// All changes are kept, as when the process is killed but the machine keeps running.
    Keep,
}

/// A failure to inject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Fails one sync after `after` successful ones. As on Linux, the unwritten pages are then
    /// marked clean: reads still return the new data, but later syncs do not persist it.
    Sync { after: u64 },
    /// Fails one write after `after` successful ones.
    Write { after: u64 },
    /// Fails one write with `StorageFull` after `after` successful ones, even in preallocated
    /// space, as btrfs and zfs can.
    FullWrite { after: u64 },
    /// Reads of this file that cover the offset fail.
    Read { path: PathBuf, offset: u64 },
    /// All reads of this file, or of the files in this directory, fail with `EIO`.
    Unreadable(PathBuf),
    /// Simulates an empty page cache: every non-blocking read returns `false`.
    ColdCache,
    /// Makes `File::evict`, which otherwise does nothing on this disk, discard the cached data that
    /// a failed sync did not persist.
    Evict,
    /// Limits the remaining free space to this many bytes.
    Full(u64),
    /// Clears all injected faults and cancels a scheduled crash.
    Heal,
}

#[derive(Clone, Debug, Default)]
struct Inode {
    current: Vec<u8>,
    synced: Vec<u8>,
    /// Pages that a failed sync marked clean without persisting them.
    failed_pages: BTreeSet<usize>,
    mode: u32,
    ofd: Option<u64>,
    flock_exclusive: Option<u64>,
    flock_shared: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Node {
    Dir,
    File(u64),
}

#[derive(Clone, Debug)]
struct State {
    names: BTreeMap<PathBuf, Node>,
    synced_names: BTreeMap<PathBuf, Node>,
    /// Unsynced `(from, to)` renames of files. A crash undoes each rename completely or not at all.
    renamed: Vec<(PathBuf, PathBuf)>,
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    next_handle: u64,
    generation: u64,
    operations: u64,
    bytes_read: u64,
    crash_at: Option<u64>,
    crashed: bool,
    fail_sync: Option<u64>,
    fail_write: Option<u64>,
    full_write: Option<u64>,
    bad_reads: Vec<(PathBuf, u64)>,
    unreadable: Vec<PathBuf>,
    is_cache_cold: bool,
    /// The inode and number of each page that was read or read ahead while the cache was cold.
    requested_pages: BTreeSet<(u64, u64)>,
    serial_reads: u64,
    evicts: bool,
    capacity: u64,
    space_limit: u64,
    random: u64,
}

/// A simulated in-memory disk. Clones share the same state.
#[derive(Clone, Debug)]
pub struct SimDisk(Arc<Mutex<State>>);

impl SimDisk {
    pub fn new(options: SimOptions) -> SimDisk {
        let root = BTreeMap::from([(PathBuf::from("/"), Node::Dir)]);
        SimDisk(Arc::new(Mutex::new(State {
            names: root.clone(),
            synced_names: root,
            renamed: Vec::new(),
            inodes: BTreeMap::new(),
            next_inode: 1,
            next_handle: 1,
            generation: 0,
            operations: 0,
            bytes_read: 0,
            crash_at: None,
            crashed: false,
            fail_sync: None,
            fail_write: None,
            full_write: None,
            bad_reads: Vec::new(),
            unreadable: Vec::new(),
            is_cache_cold: false,
            requested_pages: BTreeSet::new(),
            serial_reads: 0,
            evicts: false,
            capacity: options.capacity,
            space_limit: options.capacity,
            random: options.seed,
        })))
    }

    pub fn shared(&self) -> SharedDisk {
        Arc::new(self.clone())
    }

    /// Returns an independent disk with the files as processes see them now, like a snapshot of a
    /// volume. It has no injected faults and no open files.
    pub fn fork(&self) -> SimDisk {
        let mut state = self.state().clone();
        state.reboot(Crash::Keep);

        let copy = SimDisk(Arc::new(Mutex::new(state)));
        copy.inject(Fault::Heal);
        copy
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("simulated disk mutex poisoned")
    }

    /// Returns the number of mutating operations so far.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Returns the number of bytes that have been read from files.
    pub fn bytes_read(&self) -> u64 {
        self.state().bytes_read
    }

    /// Returns the number of reads under [`Fault::ColdCache`] that needed a page which had not been
    /// requested before. On a real disk, each would have added its latency.
    pub fn serial_reads(&self) -> u64 {
        self.state().serial_reads
    }

    /// Schedules a crash: after `n` more mutating operations, every operation fails until
    /// [`SimDisk::reboot`].
    pub fn crash_after(&self, n: u64) {
        let mut state = self.state();
        state.crash_at = Some(state.operations + n);
    }

    pub fn crash_now(&self) {
        self.state().crashed = true;
    }

    pub fn crashed(&self) -> bool {
        self.state().crashed
    }

    /// Simulates a restart after a crash. Invalidates all open handles and releases their locks.
    pub fn reboot(&self, crash: Crash) {
        self.state().reboot(crash);
    }

    pub fn inject(&self, fault: Fault) {
        let mut state = self.state();
        match fault {
            Fault::Sync { after } => state.fail_sync = Some(after),
            Fault::Write { after } => state.fail_write = Some(after),
            Fault::FullWrite { after } => state.full_write = Some(after),
            Fault::Read { path, offset } => state.bad_reads.push((path, offset)),
            Fault::Unreadable(path) => state.unreadable.push(path),
            Fault::ColdCache => state.is_cache_cold = true,
            Fault::Evict => state.evicts = true,
            Fault::Full(bytes) => state.space_limit = state.used().saturating_add(bytes),
            Fault::Heal => {
                state.fail_sync = None;
                state.fail_write = None;
                state.full_write = None;
                state.bad_reads.clear();
                state.unreadable.clear();
                state.is_cache_cold = false;
                state.requested_pages.clear();
                state.evicts = false;
                state.space_limit = state.capacity;
                state.crash_at = None;
            }
        }
    }

    /// XORs one byte in both the cached and the synced contents of a file. Returns `false` if the
    /// byte does not exist.
    pub fn corrupt(&self, path: &Path, offset: u64, xor: u8) -> bool {
        let mut state = self.state();
        let Some(Node::File(id)) = state.names.get(path).copied() else { return false };
        let Some(inode) = state.inodes.get_mut(&id) else { return false };

        let offset = offset as usize;
        for content in [&mut inode.current, &mut inode.synced] {
            if let Some(byte) = content.get_mut(offset) {
                *byte ^= xor;
            }
        }
        offset < inode.current.len()
    }

    /// Returns the contents of a file, including unsynced writes.
    pub fn read_whole(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state();
        match state.names.get(path)? {
            Node::File(id) => state.inodes.get(id).map(|i| i.current.clone()),
            Node::Dir => None,
        }
    }

    /// Returns the offset of the first byte whose write was lost by a failed sync. Reads return the
    /// new value, but the disk keeps the old one, regardless of later syncs, until the page is
    /// written again.
    pub fn first_lost_write(&self, path: &Path) -> Option<u64> {
        let state = self.state();
        let Node::File(id) = state.names.get(path)? else { return None };
        let Inode { current, synced, failed_pages, .. } = state.inodes.get(id)?;

        let mut offsets =
            failed_pages.iter().flat_map(|page| page * PAGE..current.len().min((page + 1) * PAGE));
        let lost = offsets.find(|at| current[*at] != synced.get(*at).copied().unwrap_or(0))?;
        Some(lost as u64)
    }

    /// Returns whether these `bytes` of a file would be the same after a power loss.
    pub fn is_content_durable(&self, path: &Path, bytes: std::ops::Range<usize>) -> bool {
        let state = self.state();
        let Some(Node::File(id)) = state.names.get(path) else { return false };
        let Inode { current, synced, .. } = &state.inodes[id];
        current.get(bytes.clone()) == synced.get(bytes)
    }

    /// Returns whether the directory entry at `path` would be the same after a power loss.
    pub fn is_name_durable(&self, path: &Path) -> bool {
        let state = self.state();
        state.names.get(path) == state.synced_names.get(path)
    }

    /// Returns the paths of all files.
    pub fn list(&self) -> Vec<PathBuf> {
        let state = self.state();
        let files = state.names.iter().filter(|(_, node)| **node != Node::Dir);
        files.map(|(path, _)| path.clone()).collect()
    }
}

/// Returns the range of pages that covers a byte range.
fn pages(bytes: std::ops::Range<usize>) -> std::ops::Range<usize> {
    bytes.start / PAGE..bytes.end.div_ceil(PAGE)
}

impl Inode {
    /// Marks the pages that cover `bytes` dirty, so that the next sync persists them.
    fn mark_dirty(&mut self, bytes: std::ops::Range<usize>) {
        let touched = pages(bytes);
        self.failed_pages.retain(|page| !touched.contains(page));
    }

    fn sync(&mut self) {
        if self.failed_pages.is_empty() {
            // Reuse the buffer, because allocating a copy of a large file for every sync is slow.
            return self.synced.clone_from(&self.current);
        }

        // The pages that a failed sync marked clean keep their old contents on the disk.
        let before = std::mem::replace(&mut self.synced, self.current.clone());
        for page in &self.failed_pages {
            let end = ((page + 1) * PAGE).min(self.synced.len());
            for (at, byte) in self.synced[..end].iter_mut().enumerate().skip(page * PAGE) {
                *byte = before.get(at).copied().unwrap_or(0);
            }
        }
    }

    fn evict(&mut self) {
        for page in std::mem::take(&mut self.failed_pages) {
            for at in page * PAGE..self.current.len().min((page + 1) * PAGE) {
                self.current[at] = self.synced.get(at).copied().unwrap_or(0);
            }
        }
    }

    fn fail_to_sync(&mut self) {
        let bytes = |content: &[u8], page: usize| {
            content
                .get(page * PAGE..)
                .map_or(Vec::new(), |rest| rest[..PAGE.min(rest.len())].to_vec())
        };

        let dirty = pages(0..self.current.len())
            .filter(|page| bytes(&self.current, *page) != bytes(&self.synced, *page));
        self.failed_pages.extend(dirty.collect::<Vec<_>>());
    }
}

fn crashed() -> io::Error {
    io::Error::other("disk crashed")
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("{}: no such file or directory", path.display()),
    )
}

/// Removes entries whose parent directory no longer exists.
fn drop_unreachable(names: &mut BTreeMap<PathBuf, Node>) {
    // One pass is enough because parents sort before their children.
    let mut dirs = BTreeSet::new();
    names.retain(|path, node| {
        let reachable = path.parent().is_none_or(|p| dirs.contains(p));
        if reachable && *node == Node::Dir {
            dirs.insert(path.clone());
        }
        reachable
    });
}

impl State {
    fn random_bool(&mut self) -> bool {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) & 1 == 1
    }

    fn used(&self) -> u64 {
        let named = self.names.values().filter_map(|node| match node {
            Node::File(id) => self.inodes.get(id),
            Node::Dir => None,
        });
        named.map(|inode| inode.current.len() as u64).sum()
    }

    /// Counts a mutating operation. Fails once the scheduled crash point is reached.
    fn count_mutation(&mut self) -> io::Result<()> {
        if self.crashed {
            return Err(crashed());
        }
        if self.crash_at.is_some_and(|at| self.operations >= at) {
            self.crashed = true;
            return Err(crashed());
        }

        self.operations += 1;
        Ok(())
    }

    fn check_not_crashed(&self) -> io::Result<()> {
        if self.crashed { Err(crashed()) } else { Ok(()) }
    }

    fn count_down(counter: &mut Option<u64>) -> bool {
        match counter {
            Some(0) => {
                *counter = None;
                true
            }
            Some(n) => {
                *n -= 1;
                false
            }
            None => false,
        }
    }

    fn parent_is_dir(&self, path: &Path) -> io::Result<()> {
        match path.parent().and_then(|p| self.names.get(p)) {
            Some(Node::Dir) => Ok(()),
            _ => Err(not_found(path)),
        }
    }

    /// Restarts after a crash: discards the unsynced changes that `crash` loses, and all locks.
    fn reboot(&mut self, crash: Crash) {
        match crash {
            Crash::Keep => {}
            Crash::Lose => {
                self.names = self.synced_names.clone();
                for inode in self.inodes.values_mut() {
                    inode.current = inode.synced.clone();
                }
            }
            Crash::Random => self.reboot_random(),
        }
        drop_unreachable(&mut self.names);

        // What survived is now durable. If only the process exited, unsynced changes stay unsynced.
        if crash != Crash::Keep {
            for inode in self.inodes.values_mut() {
                inode.synced = inode.current.clone();
                inode.failed_pages.clear();
            }
            self.synced_names = self.names.clone();
            self.renamed.clear();
        }

        // No file is open any more, so locks are released and files without a name are freed.
        for inode in self.inodes.values_mut() {
            inode.ofd = None;
            inode.flock_exclusive = None;
            inode.flock_shared.clear();
        }
        let named: Vec<u64> = self.file_ids();
        self.inodes.retain(|id, _| named.contains(id));

        self.generation += 1;
        self.crashed = false;
        self.crash_at = None;
    }

    fn file_ids(&self) -> Vec<u64> {
        let nodes = self.names.values().chain(self.synced_names.values());
        nodes.filter_map(|n| if let Node::File(id) = n { Some(*id) } else { None }).collect()
    }

    fn reboot_random(&mut self) {
        let mut paths: Vec<PathBuf> =
            self.names.keys().chain(self.synced_names.keys()).cloned().collect();
        let mut names = self.synced_names.clone();

        // Each rename survives or is lost as a whole.
        for (from, to) in self.unsynced_renames() {
            if self.random_bool()
                && let Some(node) = names.remove(&from)
            {
                names.insert(to.clone(), node);
            }
            paths.retain(|path| *path != from && *path != to);
        }

        // Every other unsynced change of a name survives or is lost on its own.
        for path in paths {
            let current = self.names.get(&path).copied();
            let synced = self.synced_names.get(&path).copied();
            if current != synced && self.random_bool() {
                match current {
                    Some(node) => names.insert(path, node),
                    None => names.remove(&path),
                };
            }
        }

        self.names = names;

        let ids: Vec<u64> = self.inodes.keys().copied().collect();
        for id in ids {
            self.tear(id);
        }
    }

    /// Makes both ends of each rename durable if one of them is in the directory being synced.
    fn sync_renames(&mut self, is_in_directory: impl Fn(&Path) -> bool) {
        let is_affected =
            |(from, to): &mut (PathBuf, PathBuf)| is_in_directory(from) || is_in_directory(to);

        for (from, to) in self.renamed.extract_if(.., is_affected) {
            for path in [from, to] {
                match self.names.get(&path) {
                    Some(node) => self.synced_names.insert(path, *node),
                    None => self.synced_names.remove(&path),
                };
            }
        }
    }

    /// Returns the unsynced renames whose source was durable and whose source and target names have
    /// not been reused since.
    fn unsynced_renames(&self) -> Vec<(PathBuf, PathBuf)> {
        let is_move = |(from, to): &&(PathBuf, PathBuf)| {
            let moved = self.synced_names.get(from);
            let shares_a_name = |(other_from, other_to): &&(PathBuf, PathBuf)| {
                [other_from, other_to].iter().any(|path| [from, to].contains(path))
            };
            let is_only_rename = self.renamed.iter().filter(shares_a_name).count() == 1;

            is_only_rename
                && moved.is_some()
                && self.names.get(to) == moved
                && !self.names.contains_key(from)
        };

        self.renamed.iter().filter(is_move).cloned().collect()
    }

    /// Simulates torn writes by randomly keeping or discarding each unsynced sector and an unsynced
    /// length change.
    fn tear(&mut self, id: u64) {
        let Some(inode) = self.inodes.get(&id).cloned() else { return };
        if inode.current == inode.synced {
            return;
        }

        let mut content = inode.synced.clone();
        if inode.current.len() != content.len() && self.random_bool() {
            content.resize(inode.current.len(), 0);
        }

        for start in (0..content.len()).step_by(SECTOR) {
            let end = (start + SECTOR).min(content.len()).min(inode.current.len());
            let is_dirty = start < end && content[start..end] != inode.current[start..end];
            if is_dirty && !inode.failed_pages.contains(&(start / PAGE)) && self.random_bool() {
                content[start..end].copy_from_slice(&inode.current[start..end]);
            }
        }

        if let Some(inode) = self.inodes.get_mut(&id) {
            inode.current = content;
        }
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn File>> {
        let mut state = self.state();
        state.check_not_crashed()?;

        let inode = match state.names.get(path).copied() {
            Some(Node::Dir) => {
                return Err(io::Error::other(format!("{} is a directory", path.display())));
            }
            Some(Node::File(_)) if options.create_new => {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            Some(Node::File(id)) => id,
            None if options.create || options.create_new => {
                state.parent_is_dir(path)?;
                state.count_mutation()?;

                let id = state.next_inode;
                state.next_inode += 1;
                let mode = if options.mode == 0 { 0o600 } else { options.mode };
                state.inodes.insert(id, Inode { mode, ..Inode::default() });
                state.names.insert(path.to_path_buf(), Node::File(id));
                id
            }
            None => return Err(not_found(path)),
        };

        let handle = state.next_handle;
        state.next_handle += 1;
        let generation = state.generation;
        Ok(Box::new(SimFile {
            disk: self.clone(),
            path: path.to_path_buf(),
            inode,
            handle,
            generation,
            write: options.write,
        }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let state = self.state();
        state.check_not_crashed()?;
        match state.names.get(path) {
            Some(Node::Dir) => Ok(Metadata { is_dir: true, len: 0, mode: 0o700 }),
            Some(Node::File(id)) => {
                let inode = state.inodes.get(id).ok_or_else(|| not_found(path))?;
                Ok(Metadata { is_dir: false, len: inode.current.len() as u64, mode: inode.mode })
            }
            None => Err(not_found(path)),
        }
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        let state = self.state();
        state.check_not_crashed()?;
        if state.names.get(path) != Some(&Node::Dir) {
            return Err(not_found(path));
        }

        let inside = state.names.keys().filter(|p| p.parent() == Some(path));
        Ok(inside.filter_map(|p| Some(p.file_name()?.to_str()?.to_owned())).collect())
    }

    fn create_dir_all(&self, path: &Path, _mode: u32) -> io::Result<()> {
        let mut state = self.state();
        state.check_not_crashed()?;

        let missing: Vec<PathBuf> = path
            .ancestors()
            .take_while(|p| !state.names.contains_key(*p))
            .map(Path::to_path_buf)
            .collect();

        for dir in missing.into_iter().rev() {
            state.count_mutation()?;
            state.names.insert(dir.clone(), Node::Dir);
            state.synced_names.insert(dir, Node::Dir);
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_not_crashed()?;
        let node = state.names.get(from).copied().ok_or_else(|| not_found(from))?;
        state.parent_is_dir(to)?;
        state.count_mutation()?;

        state.names.remove(from);
        state.names.insert(to.to_path_buf(), node);
        if node != Node::Dir {
            state.renamed.push((from.to_path_buf(), to.to_path_buf()));
        }

        // Move the entries below a renamed directory along with it.
        let inside: Vec<PathBuf> =
            state.names.keys().filter(|p| p.starts_with(from)).cloned().collect();
        for path in inside {
            let moved = to.join(path.strip_prefix(from).map_err(io::Error::other)?);
            if let Some(node) = state.names.remove(&path) {
                state.names.insert(moved, node);
            }
        }

        // Copy a renamed directory's synced entries to the new path. They stay durable under either
        // name, because on ext4 a rename changes only the directory's own entry.
        if node == Node::Dir {
            let inside: Vec<PathBuf> = state
                .synced_names
                .keys()
                .filter(|p| p.starts_with(from) && *p != from)
                .cloned()
                .collect();
            for path in inside {
                let moved = to.join(path.strip_prefix(from).map_err(io::Error::other)?);
                if let Some(node) = state.synced_names.get(&path).copied() {
                    state.synced_names.insert(moved, node);
                }
            }
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_not_crashed()?;
        match state.names.get(path) {
            Some(Node::File(_)) => {}
            _ => return Err(not_found(path)),
        }

        state.count_mutation()?;
        state.names.remove(path);
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_not_crashed()?;
        if state.names.get(path) != Some(&Node::Dir) {
            return Err(not_found(path));
        }

        state.count_mutation()?;
        state.names.retain(|p, _| !p.starts_with(path));
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_not_crashed()?;
        state.count_mutation()?;
        if State::count_down(&mut state.fail_sync) {
            return Err(io::Error::other("injected sync failure"));
        }

        if state.names.get(path) != Some(&Node::Dir) {
            return Err(not_found(path));
        }

        let is_inside = |entry: &Path| entry.parent() == Some(path);
        state.sync_renames(is_inside);
        state.synced_names.retain(|entry, _| !is_inside(entry));

        let entries = state.names.iter().filter(|(entry, _)| is_inside(entry));
        let entries: Vec<_> = entries.map(|(entry, node)| (entry.clone(), *node)).collect();
        state.synced_names.extend(entries);

        // On every file system that etcd runs on, syncing a directory also makes it and its
        // ancestors durable.
        for dir in path.ancestors() {
            state.synced_names.insert(dir.to_path_buf(), Node::Dir);
        }
        drop_unreachable(&mut state.synced_names);
        Ok(())
    }

    fn available(&self, _path: &Path) -> io::Result<u64> {
        let state = self.state();
        state.check_not_crashed()?;
        Ok(state.space_limit.saturating_sub(state.used()))
    }
}

struct SimFile {
    disk: SimDisk,
    path: PathBuf,
    inode: u64,
    handle: u64,
    generation: u64,
    write: bool,
}

impl SimFile {
    /// Returns the inode and number of each page that overlaps `bytes`.
    fn pages(&self, bytes: std::ops::Range<u64>) -> impl Iterator<Item = (u64, u64)> {
        let numbers = bytes.start / PAGE as u64..bytes.end.div_ceil(PAGE as u64);
        numbers.map(|number| (self.inode, number))
    }

    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        state.check_not_crashed()?;
        if state.generation != self.generation {
            return Err(io::Error::other("stale file handle: opened before the simulated crash"));
        }
        Ok(state)
    }

    fn inode<'a>(&self, state: &'a mut State) -> io::Result<&'a mut Inode> {
        state.inodes.get_mut(&self.inode).ok_or_else(|| not_found(&self.path))
    }

    fn resize(&self, len: u64, shrink: bool) -> io::Result<()> {
        let mut state = self.state()?;
        state.count_mutation()?;

        let used = state.used();
        let space_limit = state.space_limit;
        let inode = self.inode(&mut state)?;
        let old_len = inode.current.len() as u64;
        if len > old_len && used + (len - old_len) > space_limit {
            return Err(io::ErrorKind::StorageFull.into());
        }

        if shrink || len > old_len {
            inode.current.resize(len as usize, 0);
            inode.mark_dirty(len.min(old_len) as usize..len.max(old_len) as usize);
        }
        Ok(())
    }
}

impl File for SimFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut state = self.state()?;
        let covered = offset..offset + buf.len() as u64;
        if state.bad_reads.iter().any(|(path, at)| *path == self.path && covered.contains(at)) {
            return Err(io::Error::other(BAD_SECTOR));
        }
        if state.unreadable.iter().any(|path| self.path.starts_with(path)) {
            return Err(io::Error::from_raw_os_error(crate::EIO));
        }

        let content = &self.inode(&mut state)?.current;
        let start = (offset as usize).min(content.len());
        let len = buf.len().min(content.len() - start);
        buf[..len].copy_from_slice(&content[start..start + len]);

        if state.is_cache_cold {
            let known = state.requested_pages.len();
            state.requested_pages.extend(self.pages(covered));
            state.serial_reads += u64::from(state.requested_pages.len() > known);
        }

        state.bytes_read += len as u64;
        Ok(len)
    }

    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        // Treat every third sector as absent from the page cache, so that misses are deterministic.
        let is_cached = !self.state()?.is_cache_cold && !(offset / SECTOR as u64).is_multiple_of(3);
        if !is_cached {
            return Ok(false);
        }

        let bytes_read = self.read_at(buf, offset)?;
        Ok(bytes_read == buf.len())
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        if !self.write {
            return Err(io::ErrorKind::PermissionDenied.into());
        }

        let mut state = self.state()?;
        state.count_mutation()?;
        if State::count_down(&mut state.fail_write) {
            return Err(io::Error::other("injected write failure"));
        }
        if State::count_down(&mut state.full_write) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let used = state.used();
        let space_limit = state.space_limit;
        let inode = self.inode(&mut state)?;
        let end = offset as usize + buf.len();
        let growth = end.saturating_sub(inode.current.len()) as u64;
        if growth > 0 && used + growth > space_limit {
            return Err(io::ErrorKind::StorageFull.into());
        }

        if end > inode.current.len() {
            inode.current.resize(end, 0);
        }
        inode.current[offset as usize..end].copy_from_slice(buf);
        inode.mark_dirty(offset as usize..end);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state()?;
        state.count_mutation()?;
        let fails = State::count_down(&mut state.fail_sync);
        let inode = self.inode(&mut state)?;

        if fails {
            inode.fail_to_sync();
            return Err(io::Error::other("injected sync failure"));
        }
        inode.sync();
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        let mut state = self.state()?;
        Ok(self.inode(&mut state)?.current.len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.resize(len, true)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.resize(len, false)
    }

    fn write_zeros(&self, offset: u64, len: u64) -> io::Result<()> {
        self.write_at(&vec![0; len as usize], offset)
    }

    fn read_ahead(&self, bytes: std::ops::Range<u64>) {
        if let Ok(mut state) = self.state()
            && state.is_cache_cold
        {
            state.requested_pages.extend(self.pages(bytes));
        }
    }

    fn evict(&self) {
        if let Ok(mut state) = self.state()
            && state.evicts
            && let Ok(inode) = self.inode(&mut state)
        {
            inode.evict();
        }
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        let handle = self.handle;
        let mut state = self.state()?;
        let inode = self.inode(&mut state)?;

        let is_other = |holder: &Option<u64>| holder.is_some_and(|holder| holder != handle);
        let is_free = match kind {
            LockKind::OfdExclusive => !is_other(&inode.ofd),
            LockKind::FlockExclusive => {
                !is_other(&inode.flock_exclusive) && inode.flock_shared.iter().all(|h| *h == handle)
            }
            LockKind::FlockShared => !is_other(&inode.flock_exclusive),
        };

        if is_free {
            match kind {
                LockKind::OfdExclusive => inode.ofd = Some(handle),
                LockKind::FlockExclusive => inode.flock_exclusive = Some(handle),
                LockKind::FlockShared => inode.flock_shared.push(handle),
            }
        }
        Ok(is_free)
    }

    fn unlock(&self, kind: LockKind) -> io::Result<()> {
        let mut state = self.state()?;
        release(self.inode(&mut state)?, self.handle, Some(kind));
        Ok(())
    }
}

fn release(inode: &mut Inode, handle: u64, kind: Option<LockKind>) {
    let releases = |lock: LockKind| kind.is_none_or(|kind| kind == lock);

    if releases(LockKind::OfdExclusive) && inode.ofd == Some(handle) {
        inode.ofd = None;
    }
    if releases(LockKind::FlockExclusive) && inode.flock_exclusive == Some(handle) {
        inode.flock_exclusive = None;
    }
    if releases(LockKind::FlockShared) {
        inode.flock_shared.retain(|h| *h != handle);
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.generation == self.generation
            && let Some(inode) = state.inodes.get_mut(&self.inode)
        {
            release(inode, self.handle, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> (SimDisk, SharedDisk) {
        let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
        let shared = disk.shared();
        shared.create_dir_all(Path::new("/d"), 0o700).unwrap();
        shared.sync_dir(Path::new("/")).unwrap();
        (disk, shared)
    }

    #[test]
    fn crash_loses_unsynced_data_and_renames() {
        let (sim, disk) = disk();
        let path = Path::new("/d/f");
        let file = disk.open(path, OpenOptions::create()).unwrap();
        file.write_at(b"one", 0).unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();

        file.write_at(b"two", 0).unwrap();
        disk.rename(path, Path::new("/d/g")).unwrap();
        sim.reboot(Crash::Lose);

        assert_eq!(sim.read_whole(path).unwrap(), b"one");
        assert!(sim.read_whole(Path::new("/d/g")).is_none());
        assert!(file.len().is_err(), "a reboot must invalidate open handles");
    }

    #[test]
    fn later_sync_does_not_persist_pages_of_failed_sync() {
        let (sim, disk) = disk();
        let path = Path::new("/d/f");
        let file = disk.open(path, OpenOptions::create()).unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();

        file.write_at(&[1; 3 * PAGE], 0).unwrap();
        file.sync_data().unwrap();

        file.write_at(&[2; 3 * PAGE], 0).unwrap();
        sim.inject(Fault::Sync { after: 0 });
        file.sync_data().unwrap_err();

        file.write_at(&[3], PAGE as u64).unwrap();
        file.sync_data().unwrap();
        assert_eq!(sim.read_whole(path).unwrap()[..2], [2, 2]);
        assert_eq!(sim.first_lost_write(path), Some(0));

        sim.reboot(Crash::Lose);
        assert_eq!(sim.first_lost_write(path), None);
        let contents = sim.read_whole(path).unwrap();
        assert_eq!(
            [0, PAGE, PAGE + 1, 2 * PAGE].map(|at| contents[at]),
            [1, 3, 2, 1],
            "a page that is dirtied again must be persisted in full"
        );
    }

    /// ext4, xfs, btrfs and zfs all commit a rename as one atomic change.
    #[test]
    fn rename_is_atomic_across_crash() {
        let expected = [(None, b"new".to_vec()), (Some(b"new".to_vec()), b"old".to_vec())];
        assert_eq!(rename_outcomes(false), expected);
        // The rename is also atomic if the process exited before the machine crashed.
        assert_eq!(rename_outcomes(true), expected);
    }

    fn rename_outcomes(process_exited: bool) -> Vec<(Option<Vec<u8>>, Vec<u8>)> {
        let mut outcomes = BTreeSet::new();
        for seed in 0..64 {
            let sim = SimDisk::new(SimOptions { seed, capacity: 1 << 20 });
            let disk = sim.shared();
            let [dir, from, to] = ["/d", "/d/f", "/d/g"].map(Path::new);
            disk.create_dir_all(dir, 0o700).unwrap();
            for (path, content) in [(from, b"new"), (to, b"old")] {
                let file = disk.open(path, OpenOptions::create()).unwrap();
                file.write_at(content, 0).unwrap();
                file.sync_data().unwrap();
            }
            disk.sync_dir(dir).unwrap();

            disk.rename(from, to).unwrap();
            if process_exited {
                sim.reboot(Crash::Keep);
            }
            sim.reboot(Crash::Random);

            outcomes.insert((sim.read_whole(from), sim.read_whole(to).unwrap()));
        }
        outcomes.into_iter().collect()
    }

    #[test]
    fn scheduled_crash_fails_all_operations_until_reboot() {
        let (sim, disk) = disk();
        let file = disk.open(Path::new("/d/f"), OpenOptions::create()).unwrap();

        sim.crash_after(1);
        file.write_at(b"a", 0).unwrap();
        assert!(file.write_at(b"b", 1).is_err() && file.len().is_err() && sim.crashed());

        sim.reboot(Crash::Keep);
        assert_eq!(sim.read_whole(Path::new("/d/f")).unwrap(), b"a");
    }

    #[test]
    fn locks_exclude_other_handles_of_the_same_kind_only() {
        let temp_dir = std::env::temp_dir().join(format!("oxetcd-disk-{}", std::process::id()));
        for (disk, dir) in [(disk().1, PathBuf::from("/d")), (crate::RealDisk::shared(), temp_dir)]
        {
            disk.create_dir_all(&dir, 0o700).unwrap();
            let a = disk.open(&dir.join("f"), OpenOptions::create()).unwrap();
            let b = disk.open(&dir.join("f"), OpenOptions::write()).unwrap();

            assert!(a.try_lock(LockKind::FlockExclusive).unwrap());
            assert!(!b.try_lock(LockKind::FlockShared).unwrap());
            assert!(
                b.try_lock(LockKind::OfdExclusive).unwrap()
                    && !a.try_lock(LockKind::OfdExclusive).unwrap()
            );

            drop(a);
            assert!(b.try_lock(LockKind::FlockExclusive).unwrap());
            disk.remove_dir_all(&dir).unwrap();
        }
    }

    #[test]
    fn real_and_simulated_disks_behave_the_same() {
        let temp_dir = std::env::temp_dir().join(format!("oxetcd-port-{}", std::process::id()));
        for (disk, dir) in [(disk().1, PathBuf::from("/d")), (crate::RealDisk::shared(), temp_dir)]
        {
            disk.create_dir_all(&dir.join("x/y"), 0o700).unwrap();
            let file = disk.open(&dir.join("x/f"), OpenOptions::create_new()).unwrap();
            let again = disk.open(&dir.join("x/f"), OpenOptions::create_new()).err().unwrap();
            assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
            file.allocate(10_000).unwrap();
            file.write_at(b"abc", 9_999).unwrap();
            assert_eq!(file.len().unwrap(), 10_002);

            file.sync_data().unwrap();
            let mut buf = [9; 8];
            assert_eq!(file.read_at(&mut buf, 9_998).unwrap(), 4);
            assert_eq!(buf, [0, b'a', b'b', b'c', 9, 9, 9, 9]);

            disk.rename(&dir.join("x"), &dir.join("z")).unwrap();
            assert_eq!(disk.read_dir(&dir.join("z")).unwrap(), ["f", "y"]);
            assert!(
                !disk.exists(&dir.join("x/f")).unwrap() && disk.exists(&dir.join("z/f")).unwrap()
            );

            disk.sync_dir(&dir).unwrap();
            disk.remove_dir_all(&dir).unwrap();
        }
    }

    #[test]
    fn full_disk_rejects_only_writes_that_grow_a_file() {
        let (sim, disk) = disk();
        let file = disk.open(Path::new("/d/f"), OpenOptions::create()).unwrap();
        file.allocate(1024).unwrap();

        sim.inject(Fault::Full(0));
        file.write_at(b"inside", 0).unwrap();
        assert_eq!(file.write_at(b"x", 1024).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
