//! The settings that need the `backup` feature.

use super::table::Config;

impl Config {
    /// Returns the settings of continuous backup.
    ///
    /// # Errors
    /// A flag is invalid.
    pub fn backup_settings(&self) -> Result<backup::upload::Settings, backup::Error> {
        let settings = backup::upload::Settings {
            interval: self.backup_interval,
            snapshot_interval: self.backup_snapshot_interval,
            retention: self.backup_retention,
            buffer_bytes: self.backup_buffer_bytes,
            recipients: backup::format::Recipients::parse(&self.backup_recipients)?,
        };
        settings.validated("--backup-")
    }
}

/// Checks the values of the `--backup-*` and `--restore-*` flags.
pub(super) fn check(config: &Config) -> Result<(), backup::Error> {
    if !config.backup_url.is_empty() {
        backup::parse_url(&config.backup_url)?;
        config.backup_settings()?;
    }

    if !config.restore_url.is_empty() {
        if !config.discovery_endpoints.is_empty() {
            let conflict = "--restore-url cannot be combined with --discovery-endpoints";
            return Err(backup::Error::Config(conflict.into()));
        }
        backup::parse_url(&config.restore_url)?;
        backup::names::parse_target(&config.restore_to)?;
    }
    Ok(())
}
