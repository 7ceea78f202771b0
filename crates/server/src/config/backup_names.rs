//! Decides about variables and file keys that have, or nearly have, the name of a backup setting.
//!
//! Go etcd ignores these names, and backup scripts use them for their own settings. They belong to
//! oxetcd only if the member has a URL to back up to or to restore from.

use super::cli::LoadError;
use super::table::{Flag, Section};
use crate::logging::{Level, LogRecord};

/// Which of `--backup-url` and `--restore-url` are set.
#[derive(Clone, Copy, Debug)]
pub struct BackupUrls {
    has_backup: bool,
    has_restore: bool,
}

impl BackupUrls {
    /// Calls `is_set` with the name of each of the two flags.
    pub fn new(is_set: impl Fn(&str) -> bool) -> BackupUrls {
        BackupUrls { has_backup: is_set("backup-url"), has_restore: is_set("restore-url") }
    }

    /// Returns a warning if `flag`, given as `spelling`, has no effect and must not be parsed.
    pub fn unused_warning(self, flag: &Flag, spelling: &str) -> Option<LogRecord> {
        let serves_restore = self.has_restore && flag.name == "backup-auth-key-file";
        let is_unused = flag.name.starts_with("backup-") && !self.has_backup && !serves_restore;
        if !is_unused || flag.name == "backup-url" {
            return None;
        }

        let message = "ignoring a backup setting, because --backup-url is not set";
        Some(LogRecord::new(Level::Warn, message).with_str("setting", spelling))
    }

    /// Returns whether the member uses the part of oxetcd that `flag` configures. Ignoring a near
    /// miss could then upload unencrypted data, delete backups early or restore the wrong state.
    pub fn uses(self, flag: &Flag) -> bool {
        flag.section == Section::Backup && (self.has_backup || self.has_restore)
    }

    /// Returns whether an unknown file key or variable sounds like it should protect the backup.
    pub fn suggests_key(self, name: &str) -> bool {
        let name = super::keys::normalize(name);
        let names_key =
            ["recipient", "crypt", "keyfile", "passphrase"].iter().any(|word| name.contains(word));
        self.has_backup && name.starts_with("backup") && names_key
    }
}

/// Returns whether a file key that nearly names `flag` is an error even without a URL, because the
/// URL's key may be misspelled too.
pub fn is_critical(flag: &Flag) -> bool {
    flag.name.starts_with("restore-")
        || matches!(flag.name, "backup-recipients" | "backup-auth-key-file")
}

/// Returns the error for the name `given`, which resembles the name `right`.
pub fn near_miss(given: &str, right: &str) -> LoadError {
    LoadError::Verify(format!("{given} is not a setting; rename it to {right}, or remove it"))
}
