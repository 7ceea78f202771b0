//! The settings that need the `backup` feature.

use super::table::Config;
use archive::Error;

/// The value of `--backup-recipients` that turns the encryption of an existing backup off.
const NO_RECIPIENTS: &str = "none";

impl Config {
    /// Returns the settings of continuous backup.
    ///
    /// # Errors
    /// A flag is invalid.
    pub fn backup_settings(&self) -> Result<backup::upload::Settings, Error> {
        let is_plaintext = self.backup_recipients == [NO_RECIPIENTS];
        let recipients = if is_plaintext { &[] } else { &self.backup_recipients[..] };

        let settings = backup::upload::Settings {
            interval: self.backup_interval,
            snapshot_interval: self.backup_snapshot_interval,
            check_interval: self.backup_check_interval,
            retention: self.backup_retention,
            buffer_bytes: self.backup_buffer_bytes,
            keys: backup::keys::for_writing(recipients, &self.backup_auth_key_file)?,
            may_follow_encrypted: !self.backup_recipients.is_empty(),
            may_follow_signed: !self.backup_auth_key_file.is_empty(),
        };
        settings.validated()
    }
}

/// Checks the values of the `--backup-*` and `--restore-*` flags.
pub(super) fn check(config: &Config) -> Result<(), Error> {
    if !config.backup_url.is_empty() {
        backup::parse_url(&config.backup_url)?;
        config.backup_settings()?;
    }

    if !config.restore_url.is_empty() {
        if !config.discovery_endpoints.is_empty() {
            let conflict = "--restore-url cannot be combined with --discovery-endpoints";
            return Err(Error::Config(conflict.into()));
        }
        backup::parse_url(&config.restore_url)?;
        archive::names::parse_target(&config.restore_to)?;
    }

    Ok(())
}
