//! Decides about variables and file keys that have, or nearly have, the name of a backup setting.
//!
//! Go etcd ignores these names, and backup scripts use them for their own settings. They belong to
//! oxetcd only if the member has a URL to back up to or to restore from.

use super::cli::{LoadError, flag_to_env};
use super::harm;
use super::keys::{self, KeyMatch};
use super::table::{Config, Flag, Section};
use crate::logging::{Level, LogRecord};
use std::path::Path;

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

    /// Decides about the unknown file key or variable `name`. Returns whether it has been reported.
    ///
    /// # Errors
    /// It resembles a backup setting, and has a value for it. Ignoring it could then stop the
    /// backup, upload unencrypted data, delete backups early or restore the wrong state.
    pub fn check_near_miss(
        self,
        (name, value): (&str, &str),
        is_file_key: bool,
        config: &mut Config,
        logs: &mut Vec<LogRecord>,
    ) -> Result<bool, LoadError> {
        let Some(flag) = self.resembled(name, value) else { return Ok(false) };
        if is_one_of(value, OFF) {
            return Ok(false);
        }

        let right = if is_file_key { flag.file_key() } else { flag_to_env(flag.name) };
        let remedy = format!("rename it to {right}, or remove it");

        // Without a URL, a variable may belong to a backup script, but the file is the member's.
        let is_used = self.has_backup || self.has_restore;
        let is_own = is_used || (is_file_key && harm::is_protection(flag));
        if flag.section == Section::Backup && is_own && fits(flag, name, value) {
            return Err(LoadError::Verify(format!("{name} is not a setting; {remedy}")));
        }

        let is_reported =
            harm::is_protection(flag) && (is_used || is_file_key || fits(flag, name, value));
        if is_reported {
            harm::report(config, logs, format!("ignoring {name}, which is not a setting"), remedy);
        }
        Ok(is_reported)
    }

    /// Returns the one of oxetcd's own settings that `name` may be meant for.
    fn resembled(self, name: &str, value: &str) -> Option<&'static Flag> {
        if let KeyMatch::Setting(flag) | KeyMatch::Typo(flag) = keys::match_key(name) {
            return flag.is_extension().then_some(flag);
        }

        let name = keys::normalize(name);
        let is_of_backup = self.has_backup && name.starts_with("backup");
        let names_key =
            ["recipient", "crypt", "keyfile", "passphrase"].iter().any(|word| name.contains(word));
        if is_of_backup && (names_key || value.contains("age1")) {
            Flag::lookup("backup-recipients")
        } else {
            None
        }
    }
}

/// The values with which scripts turn something off and on.
const OFF: &[&str] = &["", "false", "no", "off", "none", "disabled"];
const ON: &[&str] = &["true", "yes", "on", "enabled", "1"];

fn is_one_of(value: &str, words: &[&str]) -> bool {
    words.contains(&value.trim().trim_matches(['"', '\'']).to_lowercase().as_str())
}

/// Returns whether the `value` that was given under `name` could be one of `flag`.
fn fits(flag: &Flag, name: &str, value: &str) -> bool {
    match flag.name {
        "backup-url" | "restore-url" => value.contains("://"),
        // Any text can be a secret, but a name like `KEY_ID` may hold something else.
        "backup-recipients" | "backup-auth-key-file" => {
            let name = keys::normalize(name);
            let is_secret = ["key", "keyfile", "passphrase"].iter().any(|end| name.ends_with(end));
            let is_file = value.contains('/') || Path::new(value).exists();
            (is_secret && !is_one_of(value, ON)) || is_file || value.contains("age1")
        }
        _ => flag.set(&mut Config::default(), value).is_ok(),
    }
}
