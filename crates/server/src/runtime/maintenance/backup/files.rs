//! The two side files of continuous backup.

use archive::{Error, Secret};
use disk::RealDisk;
use member::Layout;
use std::path::{Path, PathBuf};
use tracing::warn;

/// The line of `backup.timeline` that has the mount point. Release 0.1.0 used those before it.
const MOUNT_POINT_LINE: usize = 2;

/// Returns the mount point under which a `file://` store was last seen, or an empty path.
pub fn load_mount_point(layout: &Layout) -> PathBuf {
    let saved = std::fs::read_to_string(layout.backup_timeline()).unwrap_or_default();
    saved.lines().nth(MOUNT_POINT_LINE).unwrap_or_default().into()
}

/// Saves the mount point. If that fails, the member accepts any volume after a restart.
pub fn save_mount_point(layout: &Layout, mount_point: &Path) {
    let text = format!("{}{}\n", "\n".repeat(MOUNT_POINT_LINE), mount_point.display());
    save(&layout.backup_timeline(), text.as_bytes());
}

/// Returns the saved secret, if there is one.
pub fn load_secret(layout: &Layout) -> Option<Secret> {
    std::fs::read(layout.backup_secret()).ok()?.try_into().ok().map(Secret)
}

/// Saves the secret. If that fails, a restart may cost a snapshot.
pub fn save_secret(layout: &Layout, secret: Secret) {
    save(&layout.backup_secret(), &secret.0);
}

/// Returns a new secret.
///
/// # Errors
/// The OS has no random numbers.
pub fn random_secret() -> Result<Secret, Error> {
    let mut secret = Secret::PUBLIC;
    for part in secret.0.chunks_mut(size_of::<u64>()) {
        part.copy_from_slice(&backup::random()?.to_le_bytes());
    }
    Ok(secret)
}

fn save(path: &Path, contents: &[u8]) {
    if let Err(error) = RealDisk::shared().write_atomically(path, contents) {
        warn!(path = %path.display(), %error, "failed to save a side file of the backup");
    }
}
