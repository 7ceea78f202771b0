//! The snapshot files at `--snapshot`, which the operator's backup job adds or replaces.

use super::records::{self, Records};
use crate::checksum::{self, Checksum};
use api::{LogIndex, MemberId};
use bolt::{Db, View};
use std::collections::BTreeMap;
use std::error::Error;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use store::offline;

pub struct SnapshotFiles {
    path: PathBuf,
    member: MemberId,
    files: BTreeMap<PathBuf, File>,
}

struct File {
    /// The length and the modification time at which the file was last read.
    version: (u64, Option<SystemTime>),
    /// Its consistent index, or why it cannot be used.
    index: Result<LogIndex, String>,
}

impl SnapshotFiles {
    /// `path` is a file or a directory. Only snapshots that list `member` are used.
    pub fn new(path: &Path, member: MemberId) -> SnapshotFiles {
        SnapshotFiles { path: path.to_owned(), member, files: BTreeMap::new() }
    }

    /// Reads the consistent index of each file that is new or has changed.
    pub fn scan(&mut self) {
        let paths = match self.path.read_dir() {
            Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
            Err(_) => vec![self.path.clone()],
        };

        let mut known = std::mem::take(&mut self.files);
        for path in paths {
            // `etcdctl snapshot save` renames its `.part` file when that is complete.
            let is_partial = path.extension().is_some_and(|extension| extension == "part");
            let Ok(metadata) = path.metadata() else { continue };
            if is_partial || !metadata.is_file() {
                continue;
            }

            let version = (metadata.len(), metadata.modified().ok());
            let file = match known.remove(&path) {
                Some(file) if file.version == version => file,
                previous => {
                    let index = self.read_index(&path).map_err(|e| e.to_string());
                    if let Err(reason) = &index
                        && previous.is_none()
                    {
                        warn_of_skip(&path, reason);
                    }
                    File { version, index }
                }
            };
            self.files.insert(path, file);
        }
    }

    fn read_index(&self, path: &Path) -> Result<LogIndex, Box<dyn Error>> {
        crate::file::must_be_unpacked(path)?;

        let view = open_unverified(path)?;
        if offline::members(&view)?.iter().all(|member| member.id != self.member.0) {
            return Err("it is from another cluster, or from before this member joined".into());
        }
        Ok(offline::consistent_index(&view)?)
    }

    /// Returns the usable files with a consistent index in `indexes`, oldest first.
    pub fn within(&self, indexes: RangeInclusive<LogIndex>) -> Vec<(LogIndex, PathBuf)> {
        let usable =
            |(path, file): (&PathBuf, &File)| Some((file.index.clone().ok()?, path.clone()));

        let mut found: Vec<_> = self.files.iter().filter_map(usable).collect();
        found.retain(|(index, _)| indexes.contains(index));
        found.sort();
        found
    }

    /// Leaves out the file at `path` until it changes.
    pub fn reject(&mut self, path: &Path, reason: String) {
        warn_of_skip(path, &reason);

        if let Some(file) = self.files.get_mut(path) {
            file.index = Err(reason);
        }
    }

    /// Leaves out all files that have been seen so far, until they change.
    pub fn reject_all(&mut self) {
        for file in self.files.values_mut() {
            file.index = Err("it is from another history".into());
        }
    }
}

fn warn_of_skip(path: &Path, reason: &str) {
    cli::eprint_line(format!("Warning: skipping {}: {reason}", path.display()));
}

/// Opens a snapshot file after verifying its checksum, if it has one. Takes no lock.
pub fn open(path: &Path) -> Result<View, Box<dyn Error>> {
    match checksum::verify(&std::fs::File::open(path)?)? {
        Checksum::Valid | Checksum::Absent => Ok(open_unverified(path)?),
        Checksum::BadLength | Checksum::Mismatch(_) => Err("it is damaged or incomplete".into()),
    }
}

/// Returns the leases, users and roles of the snapshot file with the consistent `index`.
pub fn read_records(path: &Path, index: LogIndex) -> Result<Records, Box<dyn Error>> {
    let view = open(path)?;
    if offline::consistent_index(&view)? != index {
        return Err("it has just been replaced".into());
    }
    Ok(records::read(&view)?)
}

fn open_unverified(path: &Path) -> Result<View, bolt::Error> {
    let options = bolt::Options { read_only: true, unlocked: true, ..bolt::Options::default() };
    Ok(Db::open(disk::RealDisk::shared(), path, options)?.view())
}
