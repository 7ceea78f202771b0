//! A disk that reads the real files, but keeps all changes in memory and takes no locks.
//!
//! The start's own code can run on it beside a member that is using the same files.

use disk::{Disk, File, LockKind, Metadata, OpenOptions, RealDisk};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Size of the parts of a file that are copied to memory, in bytes. It is that of a backend page.
const BLOCK_BYTES: u64 = 4096;

/// A copy-on-write layer over the operating system's file systems.
#[derive(Default)]
pub struct DryRunDisk {
    /// The paths that have been opened or changed. All others are looked up in the real files.
    nodes: Mutex<BTreeMap<PathBuf, Node>>,
    /// The first change that the operating system would have refused.
    denied: Mutex<Option<(PathBuf, io::Error)>>,
    is_pinning: Arc<AtomicBool>,
}

#[derive(Clone)]
enum Node {
    File(DryRunFile),
    /// A directory that exists only in memory.
    NewDir {
        mode: u32,
    },
    /// The real file or directory at this path, which differs from the node's after a rename.
    Real(PathBuf),
    Removed,
}

impl DryRunDisk {
    /// Runs `read`, and keeps what it reads. Later reads return the same bytes, even if another
    /// process has overwritten them.
    pub fn pin<T>(&self, read: impl FnOnce() -> T) -> T {
        self.is_pinning.store(true, Ordering::Relaxed);
        let result = read();
        self.is_pinning.store(false, Ordering::Relaxed);
        result
    }

    /// Returns the first path that this process had no permission to change, with the reason. The
    /// change has succeeded in memory, so that the rest of a read-only directory is still checked.
    pub fn take_denied(&self) -> Option<(PathBuf, io::Error)> {
        self.denied.lock().take()
    }

    fn node(&self, path: &Path) -> Node {
        let nodes = self.nodes.lock();
        let nearest = path.ancestors().find_map(|ancestor| nodes.get_key_value(ancestor));
        let Some((ancestor, node)) = nearest else { return Node::Real(path.to_owned()) };

        match (node, path.strip_prefix(ancestor)) {
            _ if ancestor == path => node.clone(),
            (Node::Real(real), Ok(rest)) => Node::Real(real.join(rest)),
            _ => Node::Removed,
        }
    }

    /// Puts `node` at `path`, and returns the nodes that were below that path.
    fn replace(&self, path: &Path, node: Node) -> Vec<(PathBuf, Node)> {
        if let Node::Real(parent) = self.node(disk::parent_dir(path)) {
            self.require_write_access(&parent);
        }

        let mut nodes = self.nodes.lock();
        nodes.insert(path.to_owned(), node);
        nodes.extract_if(.., |other, _| other != path && other.starts_with(path)).collect()
    }

    fn require_write_access(&self, real: &Path) {
        if let Err(error) = platform::check_write_access(real) {
            self.denied.lock().get_or_insert((real.to_owned(), error));
        }
    }

    fn open_real(&self, path: &Path, real: PathBuf) -> io::Result<DryRunFile> {
        let file = RealDisk::default().open(&real, OpenOptions::read())?;
        let Metadata { is_dir, mode, .. } = RealDisk::default().metadata(&real)?;
        if is_dir {
            return Err(ErrorKind::IsADirectory.into());
        }

        let len = file.len()?;
        let contents = Contents { real: Some(file), real_len: len, len, blocks: BTreeMap::new() };
        let file = self.new_file(contents, mode, Some(real));

        // Keep the handle, because the running member may delete or replace the file.
        self.nodes.lock().insert(path.to_owned(), Node::File(file.clone()));
        Ok(file)
    }

    fn new_file(&self, contents: Contents, mode: u32, real: Option<PathBuf>) -> DryRunFile {
        let contents = Arc::new(Mutex::new(contents));
        DryRunFile { contents, mode, real, is_pinning: self.is_pinning.clone() }
    }
}

impl Disk for DryRunDisk {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn File>> {
        let existing = match self.node(path) {
            Node::File(file) => Ok(file),
            Node::Real(real) => self.open_real(path, real),
            Node::NewDir { .. } => Err(ErrorKind::IsADirectory.into()),
            Node::Removed => Err(ErrorKind::NotFound.into()),
        };

        let file = match existing {
            Ok(_) if options.create_new => return Err(ErrorKind::AlreadyExists.into()),
            Err(e) if e.kind() == ErrorKind::NotFound && options.create => {
                self.metadata(disk::parent_dir(path))?;

                let file = self.new_file(Contents::default(), options.mode, None);
                self.replace(path, Node::File(file.clone()));
                file
            }
            existing => existing?,
        };

        if options.write
            && let Some(real) = &file.real
        {
            self.require_write_access(real);
        }
        Ok(Box::new(file))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        match self.node(path) {
            Node::File(file) => Ok(Metadata { is_dir: false, len: file.len()?, mode: file.mode }),
            Node::NewDir { mode } => Ok(Metadata { is_dir: true, len: 0, mode }),
            Node::Real(real) => RealDisk::default().metadata(&real),
            Node::Removed => Err(ErrorKind::NotFound.into()),
        }
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = match self.node(path) {
            Node::File(_) => return Err(ErrorKind::NotADirectory.into()),
            Node::NewDir { .. } => Vec::new(),
            Node::Real(real) => RealDisk::default().read_dir(&real)?,
            Node::Removed => return Err(ErrorKind::NotFound.into()),
        };

        for (child, node) in self.nodes.lock().iter() {
            if child.parent() != Some(path) {
                continue;
            }
            let name = child.file_name().unwrap_or_default();

            names.retain(|listed| name != listed.as_str());
            if !matches!(node, Node::Removed) {
                names.push(name.to_string_lossy().into_owned());
            }
        }

        names.sort();
        Ok(names)
    }

    fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()> {
        match self.metadata(path) {
            Ok(existing) if existing.is_dir => Ok(()),
            Ok(_) => Err(ErrorKind::AlreadyExists.into()),
            Err(e) if e.kind() == ErrorKind::NotFound && path != disk::parent_dir(path) => {
                self.create_dir_all(disk::parent_dir(path), mode)?;
                self.replace(path, Node::NewDir { mode });
                Ok(())
            }
            Err(e) => Err(e),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.metadata(from)?;
        self.metadata(disk::parent_dir(to))?;

        let node = self.node(from);
        let descendants = self.replace(from, Node::Removed);
        self.replace(to, node);

        for (path, node) in descendants {
            let rest = path.strip_prefix(from).map_err(io::Error::other)?;
            self.nodes.lock().insert(to.join(rest), node);
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.remove_dir_all(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.metadata(path)?;
        self.replace(path, Node::Removed);
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.metadata(path).map(drop)
    }

    fn available(&self, path: &Path) -> io::Result<u64> {
        let existing = path.ancestors().find(|ancestor| ancestor.exists());
        RealDisk::default().available(existing.unwrap_or(Path::new(".")))
    }
}

/// A handle to a file. All handles to one file share its contents.
#[derive(Clone)]
struct DryRunFile {
    contents: Arc<Mutex<Contents>>,
    mode: u32,
    /// The path of the real file, unless this one exists only in memory.
    real: Option<PathBuf>,
    is_pinning: Arc<AtomicBool>,
}

#[derive(Default)]
struct Contents {
    real: Option<Box<dyn File>>,
    /// Length of the prefix of `real` that has not been truncated away. Zeros follow it.
    real_len: u64,
    len: u64,
    /// The blocks that were written or pinned, by their offset.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl Contents {
    /// Fills `buf` from the real file, with zeros past its end.
    fn read_real(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let visible = self.real_len.saturating_sub(offset).min(buf.len() as u64) as usize;
        let bytes_read = match &self.real {
            Some(real) => real.read_at(&mut buf[..visible], offset)?,
            None => 0,
        };

        buf[bytes_read..].fill(0);
        Ok(())
    }

    /// Copies the blocks that overlap `bytes` to memory, unless they are there already.
    fn load(&mut self, bytes: Range<u64>) -> io::Result<()> {
        for start in (block_start(bytes.start)..bytes.end).step_by(BLOCK_BYTES as usize) {
            if !self.blocks.contains_key(&start) {
                let mut block = vec![0; BLOCK_BYTES as usize];
                self.read_real(&mut block, start)?;
                self.blocks.insert(start, block);
            }
        }
        Ok(())
    }

    /// Calls `visit` for each part of `bytes` that is in memory, with its position within `bytes`.
    fn visit_loaded(&mut self, bytes: Range<u64>, mut visit: impl FnMut(&mut [u8], Range<usize>)) {
        for (start, block) in self.blocks.range_mut(block_start(bytes.start)..bytes.end) {
            let overlap = bytes.start.max(*start)..bytes.end.min(start + BLOCK_BYTES);
            let relative_to =
                |origin: u64| (overlap.start - origin) as usize..(overlap.end - origin) as usize;

            visit(&mut block[relative_to(*start)], relative_to(bytes.start));
        }
    }
}

fn block_start(offset: u64) -> u64 {
    offset - offset % BLOCK_BYTES
}

impl File for DryRunFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut contents = self.contents.lock();
        let len = contents.len.saturating_sub(offset).min(buf.len() as u64);
        let bytes = offset..offset + len;

        if self.is_pinning.load(Ordering::Relaxed) {
            contents.load(bytes.clone())?;
        }

        contents.read_real(&mut buf[..len as usize], offset)?;
        contents.visit_loaded(bytes, |part, within| buf[within].copy_from_slice(part));
        Ok(len as usize)
    }

    fn try_read_at(&self, _: &mut [u8], _: u64) -> io::Result<bool> {
        Ok(false)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let mut contents = self.contents.lock();
        let bytes = offset..offset + buf.len() as u64;

        contents.load(bytes.clone())?;
        contents.len = contents.len.max(bytes.end);
        contents.visit_loaded(bytes, |part, within| part.copy_from_slice(&buf[within]));
        Ok(())
    }

    fn write_zeros(&self, offset: u64, len: u64) -> io::Result<()> {
        self.write_at(&vec![0; len as usize], offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.contents.lock().len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut contents = self.contents.lock();

        contents.visit_loaded(len..u64::MAX, |part, _| part.fill(0));
        contents.real_len = contents.real_len.min(len);
        contents.len = len;
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.set_len(len.max(self.len()?))
    }

    fn try_lock(&self, _: LockKind) -> io::Result<bool> {
        Ok(true)
    }

    fn unlock(&self, _: LockKind) -> io::Result<()> {
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn read_ahead(&self, _: Range<u64>) {}

    // The running member needs its pages in the kernel's cache.
    fn evict(&self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_visible_but_do_not_reach_the_real_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::create_dir(path("old")).unwrap();
        std::fs::write(path("old/changed"), [1; 5000]).unwrap();
        std::fs::write(path("old/kept"), "kept").unwrap();

        let disk = DryRunDisk::default();
        let file = disk.open(&path("old/changed"), OpenOptions::write()).unwrap();
        file.write_at(&[2; 4], 4094).unwrap();
        file.set_len(4097).unwrap();
        file.allocate(4099).unwrap();

        disk.create_dir_all(&path("a/b"), 0o700).unwrap();
        disk.rename(&path("old"), &path("a/b/new")).unwrap();
        disk.write_atomically(&path("a/b/new/added"), b"added").unwrap();

        assert_eq!(disk.read_dir(dir.path()).unwrap(), ["a"]);
        assert_eq!(disk.read_dir(&path("a/b/new")).unwrap(), ["added", "changed", "kept"]);
        assert_eq!(disk.read(&path("a/b/new/kept"), 9).unwrap(), b"kept");
        assert_eq!(disk.read(&path("a/b/new/changed"), 9999).unwrap()[4093..], [1, 2, 2, 2, 0, 0]);
        assert!(!disk.exists(&path("old/kept")).unwrap());

        assert_eq!(std::fs::read(path("old/changed")).unwrap(), [1; 5000]);
        assert_eq!(RealDisk::default().read_dir(dir.path()).unwrap(), ["old"]);
    }

    #[test]
    fn pinned_blocks_outlast_the_writes_of_another_process() {
        let real = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&real, [1; 8192]).unwrap();

        let disk = DryRunDisk::default();
        let file = disk.open(real.path(), OpenOptions::read()).unwrap();
        disk.pin(|| file.read_exact_at(&mut [0], 0)).unwrap();
        std::fs::write(&real, [2; 8192]).unwrap();

        assert_eq!(disk.read(real.path(), 8192).unwrap()[4095..4097], [1, 2]);
    }
}
