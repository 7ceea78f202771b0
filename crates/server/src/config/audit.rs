//! The `--audit-log-*` settings.

use super::Config;
use crate::logging::Rotation;
use member::audit::Filter;
use std::path::{Path, PathBuf};

/// Lowest `--audit-log-max-size`, in bytes. A lower number was probably meant as megabytes, and
/// would make rotation delete almost the whole log.
const MAX_SIZE_MIN: u64 = 1_000_000;

impl Config {
    /// Returns the choice of reads and writes that the audit log records.
    pub fn audit_filter(&self) -> Filter {
        Filter {
            logs_reads: self.audit_log_reads,
            prefixes: self.audit_log_prefixes.clone(),
            excluded_prefixes: self.audit_log_exclude_prefixes.clone(),
            users: self.audit_log_users.clone(),
            excluded_users: self.audit_log_exclude_users.clone(),
        }
    }

    /// Returns when the audit log is rotated, and how many old files are kept.
    pub fn audit_rotation(&self) -> Rotation {
        let rotates = self.audit_log_max_size > 0;
        let max_backups = usize::try_from(self.audit_log_max_backups).unwrap_or(usize::MAX);

        Rotation {
            max_bytes: if rotates { self.audit_log_max_size } else { u64::MAX },
            max_backups: if rotates { max_backups } else { 0 },
            max_days: 0,
            local_time: false,
            compress: false,
        }
    }
}

/// Checks the audit settings. An error names the flag and the fix.
pub fn check(config: &Config) -> Result<(), String> {
    if !["block", "drop"].contains(&config.audit_log_on_stall.as_str()) {
        let given = &config.audit_log_on_stall;
        return Err(format!("--audit-log-on-stall must be block or drop (set to {given:?})"));
    }
    if (1..MAX_SIZE_MIN).contains(&config.audit_log_max_size) {
        let given = config.audit_log_max_size;
        return Err(format!("--audit-log-max-size must be at least 1MB (set to {given} bytes)"));
    }

    let lists = [
        ("prefixes", &config.audit_log_prefixes),
        ("exclude-prefixes", &config.audit_log_exclude_prefixes),
        ("users", &config.audit_log_users),
        ("exclude-users", &config.audit_log_exclude_users),
    ];
    for (flag, items) in lists {
        if items.iter().any(|item| item.is_empty() || item.trim() != item) {
            return Err(format!(
                "--audit-log-{flag} has an empty item or a space around one; separate the items \
                 with single commas"
            ));
        }
    }

    if !config.audit_log_path.is_empty() {
        return check_path(config);
    }
    if config.audit_log_reads || lists.iter().any(|(_, items)| !items.is_empty()) {
        return Err("the --audit-log-* flags have no effect without --audit-log-path".into());
    }
    Ok(())
}

/// Refuses a path at which the log would damage another file, or be moved aside by a repair.
fn check_path(config: &Config) -> Result<(), String> {
    let given = &config.audit_log_path;
    if ["-", "stdout", "stderr"].contains(&given.as_str()) {
        return Err(format!("--audit-log-path needs a path such as /dev/stdout (set to {given})"));
    }

    let mut reserved = vec![config.data_path().join("member")];
    reserved.extend(config.wal_path());
    if !config.limits_file.is_empty() {
        reserved.push(config.limits_file.clone().into());
    }

    let path = resolve(given.as_ref());
    match reserved.iter().find(|other| path.starts_with(resolve(other))) {
        Some(other) => Err(format!(
            "--audit-log-path {given} overlaps {}, which the member uses; choose another path",
            other.display()
        )),
        None => Ok(()),
    }
}

/// Makes `path` absolute, and resolves the symbolic links in the part of it that exists.
fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolved = path.ancestors().find_map(|existing| {
        let rest = path.strip_prefix(existing).ok()?;
        Some(existing.canonicalize().ok()?.join(rest))
    });
    resolved.unwrap_or(path)
}
