//! Recognizes input that has no effect, although it should protect data or access.
//!
//! Such input prevents the start, unless the member may be working as its owner wants. It is then
//! [reported](report) by the start, by `--check-config` and by the doctor.

use super::cli::LoadError;
use super::keys::KeyMatch;
use super::table::{Config, Flag, Section};
use super::{has_wal, keys};
use crate::logging::{Level, LogRecord};
use api::pb::oxetcdpb::SettingWarning;
use std::collections::BTreeSet;

/// Logs a warning, and keeps it in `config` for the doctor.
pub fn report(config: &mut Config, logs: &mut Vec<LogRecord>, problem: String, remedy: String) {
    logs.push(LogRecord::new(Level::Warn, &problem).with_str("hint", &remedy));
    config.warnings.push(SettingWarning { problem, remedy });
}

/// What happens because a setting has no effect.
#[derive(Clone, Copy)]
enum Harm {
    HiddenData,
    OtherData,
    NoProtection,
    OpenListener,
}

impl Harm {
    fn text(self) -> &'static str {
        match self {
            Harm::HiddenData => "the member would start without the data that it names",
            Harm::OtherData => "the member uses other data than the data that it names",
            Harm::NoProtection => "the member would run without this protection",
            Harm::OpenListener => "the member would accept the connections that it forbids",
        }
    }
}

/// Input for one setting that has no effect.
pub struct Ignored {
    pub flag: &'static Flag,
    /// The configuration in which it has its effect.
    pub meant: Config,
    /// Whether it is certainly meant for this setting, and not for another program.
    pub is_certain: bool,
    pub problem: String,
    pub remedy: String,
}

impl Ignored {
    /// Reports the input if it does harm, and returns whether it does. `given` are the settings
    /// that took effect.
    ///
    /// # Errors
    /// It does harm, is not overridden, and is certain or hides the member's data.
    pub fn check(
        self,
        given: &BTreeSet<&str>,
        config: &mut Config,
        logs: &mut Vec<LogRecord>,
    ) -> Result<bool, LoadError> {
        let Ignored { flag, meant, is_certain, problem, remedy } = self;
        let Some(harm) = harm_of(flag, &meant, config, given) else { return Ok(false) };

        let is_refused = match harm {
            Harm::HiddenData => true,
            // Either data may be the current one.
            Harm::OtherData => false,
            Harm::NoProtection | Harm::OpenListener => is_certain,
        };

        let problem = format!("{problem}: {}", harm.text());
        if is_refused && !given.contains(flag.id()) {
            return Err(LoadError::Verify(format!("{problem}; {remedy}")));
        }
        report(config, logs, problem, remedy);
        Ok(true)
    }
}

/// Checks the flags and variables that have no effect, because they are misspelled or a
/// configuration file replaces them.
///
/// # Errors
/// The member would start empty beside the data that one of them names.
pub fn check_unused<'a>(
    settings: impl Iterator<Item = (&'a str, &'a str)>,
    config: &mut Config,
    logs: &mut Vec<LogRecord>,
) -> Result<(), LoadError> {
    let is_given = |id: &&str| Flag::lookup(id).is_some_and(|flag| flag.is_set(config));
    let given = BTreeSet::from_iter(["data-dir", "wal-dir", "name"].into_iter().filter(is_given));

    for (name, value) in settings {
        let (KeyMatch::Setting(flag) | KeyMatch::Typo(flag) | KeyMatch::Unknown(Some(flag))) =
            keys::match_key(name)
        else {
            continue;
        };

        // Backup scripts use the names of oxetcd's own settings.
        let mut meant = config.clone();
        if !flag.is_extension() && flag.set(&mut meant, value).is_ok() {
            let problem = format!("{name:?} has no effect");
            let remedy = format!("set {} in its place, or remove it", flag.id());
            Ignored { flag, meant, is_certain: false, problem, remedy }
                .check(&given, config, logs)?;
        }
    }
    Ok(())
}

/// Returns the harm of running with `config` in place of `meant`, which may differ in `flag`.
fn harm_of(flag: &Flag, meant: &Config, config: &Config, given: &BTreeSet<&str>) -> Option<Harm> {
    if meant == config || !flag.is_set(meant) {
        return None;
    }
    if hides_data(config, meant) {
        return Some(Harm::HiddenData);
    }
    if has_backend(meant) && meant.data_path() != config.data_path() {
        return Some(Harm::OtherData);
    }
    if is_protection(flag) && !flag.is_set(config) {
        return Some(Harm::NoProtection);
    }

    let (urls, requires_certificates) = match keys::tls_side(flag)? {
        "client" => (
            [
                &config.listen_client_urls[..],
                &config.listen_client_http_urls,
                &config.listen_metrics_urls,
            ]
            .concat(),
            config.client_cert_auth || !config.trusted_ca_file.is_empty(),
        ),
        _ => (
            config.listen_peer_urls.to_vec(),
            config.peer_client_cert_auth || !config.peer_trusted_ca_file.is_empty(),
        ),
    };

    // A CA that `client-cert-auth: false` accompanies was not meant to restrict access.
    let restricts_access = match flag.name {
        "client-cert-auth" | "peer-client-cert-auth" => !requires_certificates,
        "trusted-ca-file" => !requires_certificates && !given.contains("client-cert-auth"),
        "peer-trusted-ca-file" => {
            !requires_certificates && !given.contains("peer-client-cert-auth")
        }
        name => flag.key.contains("allowed-") || name.ends_with("-crl-file"),
    };

    let uses_tls = urls.iter().any(|url| url.is_tls());
    (restricts_access && uses_tls).then_some(Harm::OpenListener)
}

/// Returns whether `meant` names a WAL or a backend, and `config` a place without one.
fn hides_data(config: &Config, meant: &Config) -> bool {
    (has_wal(meant) && !has_wal(config)) || (has_backend(meant) && !has_backend(config))
}

fn has_backend(config: &Config) -> bool {
    member::Layout::new(&config.data_path(), None).db.exists()
}

/// Returns whether `flag` turns on one of oxetcd's own protections of data or access.
pub fn is_protection(flag: &Flag) -> bool {
    let is_of_backup = flag.section == Section::Backup && flag.default.is_empty();
    is_of_backup || matches!(flag.name, "audit-log-path" | "limits-file")
}

/// Checks the paths of the data for the quotes, comments and white space that a file of variables
/// can leave in a value. The member uses the paths as they are, like Go etcd.
///
/// # Errors
/// The member would start empty beside its data.
pub fn check_paths(config: &mut Config, logs: &mut Vec<LogRecord>) -> Result<(), LoadError> {
    let is_stray = |c: char| " \"'“”‘’;,".contains(c) || !gocompat::is_printable(c);
    let mut meant = config.clone();
    for value in [&mut meant.name, &mut meant.data_dir, &mut meant.wal_dir] {
        let without_comment = value.split(" #").next().unwrap_or_default();
        *value = without_comment.trim_matches(is_stray).to_owned();
    }

    let paths = |config: &Config| [config.data_path(), config.wal_path().unwrap_or_default()];
    let mut pairs = paths(config).into_iter().zip(paths(&meant));
    let Some((given, cleaned)) = pairs.find(|(given, cleaned)| given != cleaned) else {
        return Ok(());
    };

    let problem = format!("the path {given:?} has quotes, a comment or stray characters around it");
    if hides_data(config, &meant) {
        return Err(LoadError::Verify(format!(
            "{problem}, so the member would start without the data in {cleaned:?}; remove them \
             from the setting"
        )));
    }

    let remedy = match cleaned.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        true => format!("{cleaned:?} has files too; find out which data is current, and keep both"),
        false => format!("stop the member, move its files to {cleaned:?}, and correct the setting"),
    };
    report(config, logs, problem, remedy);
    Ok(())
}
