//! Support for `ETCD_VERIFY`, which makes commands verify a data directory before they report
//! success.

use cli::Exit;
use disk::RealDisk;
use member::Layout;
use member::Verify;
use std::path::Path;

/// Returns the verifications that `ETCD_VERIFY` enables.
fn from_env() -> Verify {
    let Ok(value) = std::env::var(Verify::ENV_VAR) else { return Verify::default() };
    Verify::parse(&value).unwrap_or_default()
}

/// Verifies a data directory if `ETCD_VERIFY` enables it. The database must not be open.
///
/// # Errors
/// Returns the first problem found.
pub fn directory(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), Exit> {
    let layout = Layout::new(data_dir, wal_dir);
    from_env()
        .directory(&RealDisk::shared(), &layout, store::Options::default())
        .map_err(Exit::error)
}
