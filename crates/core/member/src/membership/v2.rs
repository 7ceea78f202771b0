//! Guards against the silent loss of v2 data.
//!
//! The `.snap` files that this server writes hold only the membership, so the first one destroys
//! the v2 store that etcd 3.5 and older keep there. Go etcd 3.6 refuses such a directory; Go etcd
//! 3.7 does not check.

use crate::{Fatal, Layout};
use api::raft::{Entry, Snapshot};
use api::version::Version;
use api::{LogIndex, Term};
use disk::SharedDisk;
use std::path::PathBuf;
use std::{fmt, io};
use store::V2Data;
use wal::WalError;
use wal::snap::Snapshotter;

/// The first version without the v2 API. A cluster that has reached it has no v2 data left.
const FIRST_WITHOUT_V2: Version = Version { major: 3, minor: 6, patch: 0 };

/// How to proceed when v2 data was found.
pub(crate) const HINT: &str = "Copy what you need to v3 with etcd 3.5 (--enable-v2) and delete \
                               the v2 data there, or discard it with \
                               --v2-deprecation=write-only-drop-data (with --config-file, set \
                               that key in the file)";

/// The reason why [`find`] could not check a `.snap` file. Each variant holds the file's path.
#[derive(Debug)]
pub enum FindError {
    /// It is unknown whether the file exists.
    Io(PathBuf, io::Error),
    /// The file is unreadable or corrupted.
    Load(PathBuf, WalError),
    /// The file is intact, but its contents are not a v2 store.
    Decode(PathBuf, serde_json::Error),
}

impl fmt::Display for FindError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, cause): (_, &dyn fmt::Display) = match self {
            FindError::Io(path, e) => (path, e),
            FindError::Load(path, e) => (path, e),
            FindError::Decode(path, e) => (path, e),
        };

        write!(f, "cannot check {} for v2 data: {cause}", path.display())
    }
}

impl std::error::Error for FindError {}

/// Returns the v2 data of a member: that of the `.snap` file with this term and index, changed by
/// the WAL entries after it. Changes no file.
///
/// # Errors
/// The `.snap` file cannot be read, so it is unknown what it holds. A missing one holds nothing.
pub fn find(
    disk: &SharedDisk,
    layout: &Layout,
    (term, index): (Term, LogIndex),
    entries: &[Entry],
) -> Result<V2Data, FindError> {
    let name = format!("{term:016x}-{index:016x}.snap");
    let path = layout.snap.join(&name);

    let mut data = V2Data::default();
    if index > LogIndex(0) && disk.exists(&path).map_err(|e| FindError::Io(path.clone(), e))? {
        let snapshotter = Snapshotter::new(disk.clone(), &layout.snap);
        let snapshot = snapshotter.load(&name).map_err(|e| FindError::Load(path.clone(), e))?;
        data = V2Data::from_snapshot(&snapshot.data).map_err(|e| FindError::Decode(path, e))?;
    }

    for entry in entries {
        data.apply(entry);
    }
    Ok(data)
}

/// Whether a cluster of this version may have v2 data.
pub(crate) fn is_possible(cluster_version: Option<&str>) -> bool {
    cluster_version.and_then(Version::parse).is_none_or(|version| version < FIRST_WITHOUT_V2)
}

/// Decides whether a member may start, given the result of [`find`].
///
/// # Errors
/// There is v2 data, or there may be, and `drop_v2_data` is not set.
pub(crate) fn check(
    found: Result<V2Data, FindError>,
    layout: &Layout,
    drop_v2_data: bool,
) -> Result<(), Fatal> {
    let problem = match found {
        Ok(data) if data.is_empty() => return Ok(()),
        Ok(data) => format!("{} holds {data}", layout.data.display()),
        Err(e) => e.to_string(),
    };

    if drop_v2_data {
        tracing::warn!(found = problem, "discarding v2 data because of --v2-deprecation");
        return Ok(());
    }

    Err(Fatal::Config(format!(
        "detected disallowed custom content in v2store: {problem}. This version has no v2 API, \
         and starting would destroy that data. No file was changed. {HINT}"
    )))
}

/// Whether a leader's snapshot may be installed. One with v2 data is refused, with an error in the
/// log, unless `drop_v2_data` is set.
pub(crate) fn may_install_snapshot(snapshot: &Snapshot, drop_v2_data: bool) -> bool {
    // Accept the snapshot if its v2 store is empty or cannot be parsed. The leader is already
    // trusted for the whole database, so an unparsable payload is no reason to refuse.
    let Ok(data) = V2Data::from_snapshot(&snapshot.data) else { return true };
    if data.is_empty() {
        return true;
    }

    if drop_v2_data {
        tracing::warn!(found = %data, "discarding v2 data because of --v2-deprecation");
    } else {
        tracing::error!(found = %data, hint = HINT, "refusing a snapshot from the leader because it holds v2 data");
    }
    drop_v2_data
}
