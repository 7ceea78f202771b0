//! Builds a [`Config`] from the command line and the environment, with Go's flag syntax and etcd's
//! precedence rules.
//!
//! Flags are parsed first, and `--version`, `--help` or an unknown flag returns early. If a
//! configuration file is given, it replaces flags and environment variables. Otherwise each setting
//! comes from its flag or its environment variable. Setting them differently is an error.

use super::backup_names::BackupUrls;
use super::removed::{REMOVED, Removed, Sources};
use super::table::{Config, FLAGS, Flag, IGNORED};
use super::{RAFT_TIMEOUT_MIN, defaults, file, harm, keys};
use crate::logging::{Level, LogRecord};
use gocompat::flag::{ParseError, Scanner};
use gocompat::quote;
use std::collections::{BTreeMap, BTreeSet};

const CONFLICT: &str = "conflicting environment variable is shadowed by corresponding \
                        command-line flag (either unset environment variable or disable flag))";
const V2_DEPRECATION: &str = "--v2-deprecation is deprecated and scheduled for removal in v3.8. \
                              The default value is enforced, ignoring user input.";
const MAX_SNAPSHOTS: &str =
    "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.";

const REFUSED_BY_GO: &str = "remove it before a rollback, or Go etcd will not start";
const IGNORED_BY_GO: &str = "do not rely on it after a rollback, because Go etcd ignores it";
const CONVERT_FOR_GO: &str = "convert the value before a rollback, or Go etcd will not start";

/// The action that the command line selects.
#[derive(Debug)]
pub enum Invocation {
    Version,
    Help,
    /// Invalid command line. The message goes to stderr and the exit code is 2.
    UsageError(String),
    Run(Box<LoadedConfig>),
    /// `--check-config`: find out what a start with these settings would do.
    Check(Box<LoadedConfig>),
}

/// The settings read from flags, environment variables or the configuration file, before
/// validation, with the warnings and the error from reading them.
#[derive(Debug)]
pub struct LoadedConfig {
    pub config: Config,
    /// Records to log once the logger is initialized.
    pub logs: Vec<LogRecord>,
    /// The error that prevents startup, if any.
    pub failure: Option<LoadError>,
    /// The settings that Go etcd would refuse or ignore, each with what to do before a rollback.
    pub only_in_oxetcd: Vec<(String, &'static str)>,
}

/// An error from loading the configuration. The exit code is 1, except for `Usage`.
#[derive(Debug, PartialEq, Eq)]
pub enum LoadError {
    /// An invalid setting, logged as `failed to verify flags`.
    Verify(String),
    /// A flag and its environment variable are both set. Logged at fatal level with the variable's
    /// name.
    Conflict { variable: String },
    /// An error that is printed to stderr verbatim, such as an invalid URL list in the
    /// configuration file.
    Print(String),
    /// An error that is printed to stderr with the usage text. The exit code is 2.
    Usage(String),
}

impl LoadError {
    /// Log message for a flag that is set together with its environment variable.
    pub const CONFLICT: &str = CONFLICT;
}

impl std::fmt::Display for LoadError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            LoadError::Verify(text) | LoadError::Print(text) | LoadError::Usage(text) => {
                f.write_str(text)
            }
            LoadError::Conflict { variable } => write!(f, "{variable}: {CONFLICT}"),
        }
    }
}

/// The parsed command line, before the environment and the configuration file are applied.
struct CommandLine {
    config: Config,
    given: BTreeSet<&'static str>,
    /// Each flag with its value, also those that a later one overrides.
    flag_values: Vec<(String, String)>,
    /// Values of the flags that etcd 3.7 removed, by name.
    removed: BTreeMap<&'static str, String>,
    config_file: String,
    logs: Vec<LogRecord>,
    version: bool,
    is_check: bool,
    only_in_oxetcd: Vec<(String, &'static str)>,
    rest: Vec<String>,
}

/// Loads the configuration from the arguments (without the program name) and the environment.
pub fn load(args: &[String], env: &[(String, String)]) -> Invocation {
    let line = match parse_args(args) {
        Ok(line) => line,
        Err(ParseError::Help) => return Invocation::Help,
        Err(ParseError::Invalid(text)) => return Invocation::UsageError(text),
    };
    let invocation = if line.is_check { Invocation::Check } else { Invocation::Run };
    let CommandLine { config, given, removed, mut config_file, mut logs, version, rest, .. } = line;
    let CommandLine { only_in_oxetcd, flag_values, .. } = line;
    let mut loaded = LoadedConfig { config, logs: Vec::new(), failure: None, only_in_oxetcd };

    if let Some(extra) = rest.first() {
        if extra == "true" || extra == "false" {
            let hint =
                format!("a boolean flag takes its value after an equals sign: --FLAG={extra}");
            loaded.logs.push(LogRecord::new(Level::Warn, &hint));
        }
        loaded.failure = Some(LoadError::Verify(format!("{} is not a valid flag", quote(extra))));
        return invocation(Box::new(loaded));
    }
    if version {
        return Invocation::Version;
    }

    let variables: BTreeMap<&str, &str> =
        env.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    if config_file.is_empty() {
        config_file = variables.get("ETCD_CONFIG_FILE").copied().unwrap_or_default().to_owned();
    }

    let result = if config_file.is_empty() {
        from_flags_and_env(&mut loaded.config, &given, &removed, &variables, &mut logs)
    } else {
        let result = from_file(&mut loaded.config, &config_file, &mut logs);
        let flags = given.iter().chain(removed.keys()).copied();
        logs.extend(ignored_settings_warning(flags, &variables));
        result
    };

    let flags = flag_values.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let is_ours = |(name, _): &(&str, &str)| {
        name.trim_start_matches(keys::is_punctuation).starts_with("ETCD_")
    };
    let settings =
        variables.iter().map(|(name, value)| (*name, *value)).filter(is_ours).chain(flags);
    loaded.failure = result
        .and_then(|()| harm::check_paths(&mut loaded.config, &mut logs))
        .and_then(|()| harm::check_unused(settings, &mut loaded.config, &mut logs))
        .err();
    loaded.logs = logs;

    // The flags are listed already, because Go etcd refuses them even beside a file.
    let uses_file = !config_file.is_empty();
    for flag in FLAGS.iter().filter(|flag| uses_file || !given.contains(flag.name)) {
        let variable = flag_to_env(flag.name);
        let value = variables.get(variable.as_str()).copied().unwrap_or_default();

        if flag.is_extension() && flag.is_set(&loaded.config) {
            let setting = if uses_file { format!("the file key {}", flag.key) } else { variable };
            loaded.only_in_oxetcd.push((setting, IGNORED_BY_GO));
        } else if !uses_file
            && !flag.is_extension()
            && !value.is_empty()
            && flag.has_own_unit(value)
        {
            loaded.only_in_oxetcd.push((format!("the unit in {variable}={value}"), CONVERT_FOR_GO));
        }
    }
    invocation(Box::new(loaded))
}

fn parse_args(args: &[String]) -> Result<CommandLine, ParseError> {
    let mut line = CommandLine {
        config: Config::default(),
        given: BTreeSet::new(),
        flag_values: Vec::new(),
        removed: BTreeMap::new(),
        config_file: String::new(),
        logs: Vec::new(),
        version: false,
        is_check: false,
        only_in_oxetcd: Vec::new(),
        rest: Vec::new(),
    };

    let mut scanner = Scanner::new(args);
    while let Some(name) = scanner.next_flag()? {
        let name = name.as_str();
        match name {
            "version" => line.version = scanner.bool_value()?,
            "check-config" => line.is_check = scanner.bool_value()?,
            "config-file" => line.config_file = scanner.value()?,
            _ if IGNORED.contains(&name) => {
                let text = "flag is no longer supported";
                line.logs.push(LogRecord::new(Level::Warn, text).with_str("flag-name", name));
            }
            _ => match Removed::lookup(name) {
                Some(removed) => {
                    let value = removed_value(removed, &mut scanner)?;
                    line.removed.insert(removed.name, value);
                }
                None => parse_flag(&mut line, name, &mut scanner)?,
            },
        }
    }

    line.rest = scanner.rest().to_vec();
    Ok(line)
}

fn parse_flag(
    line: &mut CommandLine,
    name: &str,
    scanner: &mut Scanner<'_, String>,
) -> Result<(), ParseError> {
    let flag = Flag::lookup(name).ok_or_else(|| unknown_flag(name))?;
    let text = if flag.is_bool() { scanner.bool_value()?.to_string() } else { scanner.value()? };

    flag.set(&mut line.config, &text).map_err(|reason| invalid_value(name, &text, &reason))?;
    line.given.insert(flag.name);
    line.flag_values.push((format!("--{name}"), text.clone()));

    if flag.is_extension() {
        line.only_in_oxetcd.push((format!("--{name}"), REFUSED_BY_GO));
    } else if flag.has_own_unit(&text) {
        line.only_in_oxetcd.push((format!("the unit in --{name}={text}"), CONVERT_FOR_GO));
    }
    Ok(())
}

/// Returns Go's error for the unknown flag `name`, followed by a suggestion if a flag is similar.
fn unknown_flag(name: &str) -> ParseError {
    match (ParseError::undefined(name), keys::similar_flag(name)) {
        (ParseError::Invalid(text), Some(similar)) => {
            ParseError::Invalid(format!("{text}\ndid you mean --{similar}?"))
        }
        (error, _) => error,
    }
}

/// Reads and checks the value of a flag that etcd 3.7 removed.
fn removed_value(
    removed: &Removed,
    scanner: &mut Scanner<'_, String>,
) -> Result<String, ParseError> {
    let name = removed.name;
    let text =
        if removed.is_bool() { scanner.bool_value()?.to_string() } else { scanner.value()? };

    if removed.is_unsupported(&text) {
        return Err(ParseError::Invalid(format!(
            "flag provided but not defined: -{name}\n{}",
            removed.advice()
        )));
    }

    removed.check(&text).map_err(|reason| invalid_value(name, &text, &reason))?;
    Ok(text)
}

fn invalid_value(name: &str, text: &str, reason: &str) -> ParseError {
    let hint = match (name, text) {
        ("v2-deprecation", "not-yet") => {
            "\nthe v2 store was removed in etcd 3.6; leave this flag out"
        }
        _ => "",
    };
    ParseError::invalid_value(name, text, &format!("{reason}{hint}"))
}

/// Returns the name of the environment variable for a flag.
pub fn flag_to_env(flag: &str) -> String {
    format!("ETCD_{}", flag.to_ascii_uppercase().replace('-', "_"))
}

fn from_flags_and_env(
    config: &mut Config,
    given: &BTreeSet<&'static str>,
    removed: &BTreeMap<&'static str, String>,
    variables: &BTreeMap<&str, &str>,
    logs: &mut Vec<LogRecord>,
) -> Result<(), LoadError> {
    let urls = BackupUrls::new(|name| {
        let has_variable = variables.get(&*flag_to_env(name)).is_some_and(|url| !url.is_empty());
        has_variable || Flag::lookup(name).is_some_and(|flag| flag.is_set(config))
    });

    // A conflict between a flag and its variable takes precedence over an invalid variable.
    let mut used: BTreeSet<&'static str> = given.clone();
    let env_result = from_env(config, given, variables, urls, logs, &mut used);
    check_env(config, given, variables, urls, &used, logs)?;
    env_result?;

    apply_removed_settings(config, given, &used, removed, variables, logs)?;

    raise_timeouts(config, logs);
    warn_deprecated(config, |flag| used.contains(flag), logs);
    if config.discovery_fallback == "proxy" {
        return Err(LoadError::Verify(
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\""
                .into(),
        ));
    }

    clear_inapplicable_defaults(config, &used);
    defaults::fill(config, logs);
    Ok(())
}

/// Applies the flags and variables that only older etcd releases support. `given` names the
/// supported settings that were set by flag, and `used` those set by flag or variable.
fn apply_removed_settings(
    config: &mut Config,
    given: &BTreeSet<&'static str>,
    used: &BTreeSet<&'static str>,
    removed: &BTreeMap<&'static str, String>,
    variables: &BTreeMap<&str, &str>,
    logs: &mut Vec<LogRecord>,
) -> Result<(), LoadError> {
    // Record how each supported setting was given, so that a conflict with it can be reported.
    let mut sources = Sources::default();
    for name in used {
        let spelling = if given.contains(name) { format!("--{name}") } else { flag_to_env(name) };
        sources.record(name, spelling);
    }

    // A removed setting that cannot be applied is an error as a flag, but a warning as a variable.
    for old in REMOVED {
        if let Some(value) = removed.get(old.name) {
            let applied = sources.apply_removed(config, old, &format!("--{}", old.name), value);
            logs.push(applied.map_err(LoadError::Verify)?);
        }

        let variable = flag_to_env(old.name);
        if let Some(value) = variables.get(variable.as_str()).filter(|value| !value.is_empty()) {
            logs.push(sources.apply_leftover(config, old, &variable, value));
        }
    }

    Ok(())
}

/// Clears the defaults that do not apply together with the settings named in `used`.
fn clear_inapplicable_defaults(config: &mut Config, used: &BTreeSet<&'static str>) {
    // Like Go etcd, decide whether discovery is in use from the values of its settings rather than
    // their presence, so that a setting that is given but empty does not enable it.
    let uses_discovery = !config.discovery_srv.is_empty()
        || !config.discovery_srv_name.is_empty()
        || !config.discovery_endpoints.is_empty();
    if uses_discovery && !used.contains("initial-cluster") {
        config.initial_cluster.clear();
    }

    if used.contains("listen-client-urls") && !used.contains("advertise-client-urls") {
        // `--listen-client-urls` requires `--advertise-client-urls`. Clear the default so that
        // `validate` reports the missing flag.
        config.advertise_client_urls.clear();
    }
}

/// Adds a warning to `logs` for each deprecated setting in use. `is_given` returns whether the user
/// set the named setting, as a flag or as the configuration file key of the same name.
fn warn_deprecated(config: &Config, is_given: impl Fn(&str) -> bool, logs: &mut Vec<LogRecord>) {
    for (name, text) in [("max-snapshots", MAX_SNAPSHOTS), ("v2-deprecation", V2_DEPRECATION)] {
        if is_given(name) {
            logs.push(LogRecord::new(Level::Warn, text));
        }
    }

    if config.drops_v2_data() {
        let text =
            "this value of --v2-deprecation makes oxetcd discard any v2 keys in the data directory";
        let hint = "remove it, unless you want to discard them";
        logs.push(LogRecord::new(Level::Warn, text).with_str("hint", hint));
    }
}

/// Raises the peer connection timeouts to their minimum, because shorter ones would drop
/// connections on every brief stall.
fn raise_timeouts(config: &mut Config, logs: &mut Vec<LogRecord>) {
    let timeouts = [
        ("raft-read-timeout", &mut config.raft_read_timeout),
        ("raft-write-timeout", &mut config.raft_write_timeout),
    ];

    for (name, timeout) in timeouts {
        if *timeout < RAFT_TIMEOUT_MIN {
            *timeout = RAFT_TIMEOUT_MIN;
            let text = format!(
                "{name} increased to minimum value: {}",
                gocompat::format_duration(RAFT_TIMEOUT_MIN)
            );
            logs.push(LogRecord::new(Level::Info, &text));
        }
    }
}

fn from_env(
    config: &mut Config,
    given: &BTreeSet<&'static str>,
    variables: &BTreeMap<&str, &str>,
    urls: BackupUrls,
    logs: &mut Vec<LogRecord>,
    used: &mut BTreeSet<&'static str>,
) -> Result<(), LoadError> {
    let mut flags: Vec<&'static Flag> = FLAGS.iter().filter(|f| !f.name.is_empty()).collect();
    flags.sort_by_key(|f| f.name);

    let mut failure = None;
    for flag in flags {
        let variable = flag_to_env(flag.name);
        let value = variables.get(variable.as_str()).copied().unwrap_or_default();
        if given.contains(flag.name) || value.is_empty() {
            continue;
        }

        used.insert(flag.name);
        if let Some(warning) = urls.unused_warning(flag, &variable) {
            logs.push(warning);
            continue;
        }

        let result = match value.contains(char::REPLACEMENT_CHARACTER) {
            true => Err("it is not UTF-8 text".to_owned()),
            false => flag.set(config, value),
        };
        match result {
            // Like Go etcd, report only the last of several invalid environment variables.
            Err(reason) => {
                failure = Some(format!("invalid value {} for {variable}: {reason}", quote(value)))
            }
            Ok(()) => {
                let redacted = cli::redact_flag_value(flag.name, value);
                let record =
                    LogRecord::new(Level::Info, "recognized and used environment variable")
                        .with_str("variable-name", &variable)
                        .with_str("variable-value", &redacted);
                logs.push(record);
            }
        }
    }

    match failure {
        Some(text) => Err(LoadError::Verify(text)),
        None => Ok(()),
    }
}

/// Returns whether the `value` of a variable differs from what `flag` has set in `config`.
fn contradicts_flag(config: &Config, flag: &str, value: &str) -> bool {
    // An empty variable sets nothing.
    if value.is_empty() {
        return false;
    }

    let mut with_variable = config.clone();
    let is_valid =
        Flag::lookup(flag).is_some_and(|flag| flag.set(&mut with_variable, value).is_ok());

    !is_valid || with_variable != *config
}

fn check_env(
    config: &mut Config,
    given: &BTreeSet<&'static str>,
    variables: &BTreeMap<&str, &str>,
    urls: BackupUrls,
    used: &BTreeSet<&'static str>,
    logs: &mut Vec<LogRecord>,
) -> Result<(), LoadError> {
    let shadowed: BTreeMap<String, &str> = given.iter().map(|f| (flag_to_env(f), *f)).collect();
    let removed = REMOVED.iter().map(|removed| &removed.name);
    let known: BTreeSet<String> =
        used.iter().chain(IGNORED).chain(removed).copied().map(flag_to_env).collect();

    for (name, value) in variables {
        if shadowed.get(*name).is_some_and(|flag| contradicts_flag(config, flag, value)) {
            return Err(LoadError::Conflict { variable: (*name).to_owned() });
        }
        if !name.starts_with("ETCD_") || known.contains(*name) {
            continue;
        }

        if urls.check_near_miss((name, value), false, config, logs)? {
            continue;
        }

        if *name == "ETCD_VERSION" {
            let record = LogRecord::new(Level::Warn, "cannot set special environment variable");
            logs.push(record.with_str("key", name).with_str("value", value));
        } else {
            let record = LogRecord::new(Level::Warn, "unrecognized environment variable");
            // Do not log the value, which may be a secret: some container images set
            // `ETCD_ROOT_PASSWORD`.
            logs.push(record.with_str("environment-variable", name));
        }
    }

    Ok(())
}

/// Returns a warning that names the flags and variables that have no effect because a configuration
/// file is used.
fn ignored_settings_warning<'a>(
    flags: impl Iterator<Item = &'a str>,
    variables: &BTreeMap<&str, &str>,
) -> Option<LogRecord> {
    let flags = flags.filter(|name| !matches!(*name, "raft-read-timeout" | "raft-write-timeout"));

    let names =
        FLAGS.iter().map(|flag| flag.name).chain(REMOVED.iter().map(|removed| removed.name));
    let is_set =
        |variable: &String| variables.get(variable.as_str()).is_some_and(|value| !value.is_empty());
    let set_variables = names.filter(|name| !name.is_empty()).map(flag_to_env).filter(is_set);

    let ignored: Vec<String> = flags.map(|name| format!("--{name}")).chain(set_variables).collect();
    if ignored.is_empty() {
        return None;
    }

    let message = "ignoring flags and environment variables because a configuration file is used; \
                   move them into it";
    Some(LogRecord::new(Level::Warn, message).with("ignored", ignored))
}

fn from_file(config: &mut Config, path: &str, logs: &mut Vec<LogRecord>) -> Result<(), LoadError> {
    let text = "loaded server configuration, other configuration command line flags and \
                environment variables will be ignored if provided";
    logs.push(LogRecord::new(Level::Info, text).with_str("path", path));

    // As in Go etcd, `--raft-read-timeout` and `--raft-write-timeout` apply even when a
    // configuration file replaces all other flags.
    *config = Config {
        raft_read_timeout: config.raft_read_timeout,
        raft_write_timeout: config.raft_write_timeout,
        ..Config::default()
    };

    let contents = std::fs::read(path).map_err(|e| {
        // Go's error text names the operation that failed. If the path is a directory, `open`
        // succeeds and `read` fails.
        let operation = if e.kind() == std::io::ErrorKind::IsADirectory { "read" } else { "open" };
        LoadError::Verify(format!("{operation} {path}: {}", gocompat::format_os_error(&e)))
    })?;
    let given = file::read_with_sources(&contents, config, logs)?;
    warn_deprecated(config, |flag| given.contains(flag), logs);
    config.self_signed_cert_validity = config.self_signed_cert_validity.max(1);

    let uses_discovery = !config.discovery_srv.is_empty() || !config.discovery_endpoints.is_empty();
    if uses_discovery && config.initial_cluster == super::table::DEFAULT_INITIAL_CLUSTER {
        config.initial_cluster.clear();
    }

    defaults::fill(config, logs);
    Ok(())
}
