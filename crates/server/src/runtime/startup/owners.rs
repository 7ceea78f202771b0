//! Lets the service start after the member has been run by hand as root.

use crate::config::Config;
use member::{Fatal, Layout};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Makes root give its new files to the owner of the data directory, wherever that user also owns
/// the directory for them. A directory of any other user must not receive the member's secrets.
pub fn inherit(config: &Config, layout: &Layout) {
    let audit_dir = Path::new(&config.audit_log_path).parent();
    let backup_dir = config.backup_url.strip_prefix("file://").map(Path::new);
    let owner = |dir: &Path| dir.metadata().map(|metadata| metadata.uid()).ok();

    for dir in [Some(&*layout.data), config.wal_path().as_deref(), audit_dir, backup_dir] {
        if let Some(dir) =
            dir.filter(|dir| owner(dir).is_some() && owner(dir) == owner(&layout.data))
        {
            platform::inherit_owners_in(dir);
        }
    }
}

/// Adds the remedy to an error about the member's files, if some belong to another user.
pub fn with_chown(config: &Config, error: Fatal) -> Fatal {
    if !matches!(error, Fatal::File(_) | Fatal::Wal(_) | Fatal::Store(_)) {
        return error;
    }

    let layout = Layout::new(&config.data_path(), config.wal_path().as_deref());
    let owner = platform::missing_owner(&[&layout.data, &layout.member, &layout.snap, &layout.wal]);
    let Some(owner) = owner else { return error };

    let dirs = [Some(layout.data), config.wal_path()].into_iter().flatten();
    let dirs = Vec::from_iter(dirs.map(|dir| cli::advice::shell_quoted(&dir.to_string_lossy())));
    Fatal::File(format!(
        "{error}. Some files belong to another user; if this one should run the member, run as \
         root: chown -R {owner} {}",
        dirs.join(" ")
    ))
}
