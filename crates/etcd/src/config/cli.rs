//! Builds a [`Config`] from the command line and the environment, with Go's flag syntax and etcd's precedence rules.
//!
//! Flags are parsed first, and `--version`, `--help` or an unknown flag returns early. If a configuration file is given, it replaces flags and environment variables. Otherwise each setting comes from its flag or its environment variable. Setting both is an error.

use super::removed::{REMOVED, Removed, Sources, not_applied};
use super::table::{Config, FLAGS, Flag, IGNORED};
use super::{RAFT_TIMEOUT_MIN, defaults, yaml};
use crate::logging::{Level, Note};
use go::{NumberError, quote};
use std::collections::{BTreeMap, BTreeSet};

const CONFLICT: &str = "conflicting environment variable is shadowed by corresponding command-line flag (either unset \
                        environment variable or disable flag))";
const V2_DEPRECATION: &str = "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is \
                              enforced, ignoring user input.";
const MAX_SNAPSHOTS: &str = "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.";

/// The action that the command line selects.
#[derive(Debug)]
pub enum Asked {
    Version,
    Help,
    /// Invalid command line. The message goes to stderr and the exit code is 2.
    Misuse(String),
    Run(Box<Loaded>),
}

/// Settings as loaded, not yet validated.
#[derive(Debug)]
pub struct Loaded {
    pub config: Config,
    /// Records to log once the logger is initialized.
    pub notes: Vec<Note>,
    /// The error that prevents startup, if any.
    pub failure: Option<Failure>,
}

/// An error from loading the configuration. The exit code is 1, except for `Usage`.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure {
    /// An invalid setting, logged as `failed to verify flags`.
    Verify(String),
    /// A flag and its environment variable are both set. Logged at fatal level with the variable's name.
    Conflict { variable: String },
    /// An error that is printed to stderr verbatim, such as an invalid URL list in the configuration file.
    Print(String),
    /// An error that is printed to stderr with the usage text. The exit code is 2.
    Misuse(String),
}

impl Failure {
    /// Log message for a flag that is set together with its environment variable.
    pub const CONFLICT: &str = CONFLICT;
}

/// The parsed command line, before the environment and the configuration file are applied.
struct CommandLine {
    config: Config,
    given: BTreeSet<&'static str>,
    /// Values of the flags that etcd 3.7 removed, by name.
    removed: BTreeMap<&'static str, String>,
    config_file: String,
    notes: Vec<Note>,
    version: bool,
    rest: Vec<String>,
}

/// Loads the configuration from the arguments (without the program name) and the environment.
pub fn load(args: &[String], env: &[(String, String)]) -> Asked {
    let line = match parse_args(args) {
        Ok(line) => line,
        Err(asked) => return *asked,
    };
    let CommandLine { config, given, removed, mut config_file, mut notes, version, rest } = line;
    let mut loaded = Loaded { config, notes: Vec::new(), failure: None };
    if let Some(extra) = rest.first() {
        loaded.failure = Some(Failure::Verify(format!("{} is not a valid flag", quote(extra))));
        return Asked::Run(Box::new(loaded));
    }
    if version {
        return Asked::Version;
    }
    let variables: BTreeMap<&str, &str> = env.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    if config_file.is_empty() {
        config_file = variables.get("ETCD_CONFIG_FILE").copied().unwrap_or_default().to_owned();
    }
    let outcome = if config_file.is_empty() {
        from_flags_and_env(&mut loaded.config, &given, &removed, &variables, &mut notes)
    } else {
        let outcome = from_file(&mut loaded.config, &config_file, &mut notes);
        notes.extend(ignored_beside_file(given.iter().chain(removed.keys()).copied(), &variables));
        outcome
    };
    loaded.failure = outcome.err();
    loaded.notes = notes;
    Asked::Run(Box::new(loaded))
}

fn parse_args(args: &[String]) -> Result<CommandLine, Box<Asked>> {
    let mut line = CommandLine {
        config: Config::default(),
        given: BTreeSet::new(),
        removed: BTreeMap::new(),
        config_file: String::new(),
        notes: Vec::new(),
        version: false,
        rest: Vec::new(),
    };
    let mut words = args.iter();
    while let Some(word) = words.next() {
        let name = match word.strip_prefix("--").or_else(|| word.strip_prefix('-')) {
            None => {
                line.rest.push(word.clone());
                break;
            }
            Some("") if word == "-" => {
                line.rest.push(word.clone());
                break;
            }
            Some("") => break,
            Some(name) => name,
        };
        if name.starts_with('-') || name.starts_with('=') {
            return Err(misuse(format!("bad flag syntax: {word}")));
        }
        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (name, None),
        };
        match name {
            "version" => line.version = bool_value(name, value)?,
            "config-file" => line.config_file = text_value(name, value, &mut words)?.to_owned(),
            _ if IGNORED.contains(&name) => {
                let text = "flag is no longer supported";
                line.notes.push(Note::new(Level::Warn, text).text("flag-name", name));
            }
            "h" | "help" => return Err(Box::new(Asked::Help)),
            _ => match Removed::named(name) {
                Some(removed) => drop(line.removed.insert(removed.name, removed_value(removed, value, &mut words)?)),
                None => one_flag(&mut line, name, value, &mut words)?,
            },
        }
    }
    line.rest.extend(words.cloned());
    Ok(line)
}

fn one_flag<'a>(
    line: &mut CommandLine,
    name: &str,
    value: Option<&'a str>,
    words: &mut impl Iterator<Item = &'a String>,
) -> Result<(), Box<Asked>> {
    let Some(flag) = Flag::named(name) else {
        return Err(misuse(format!("flag provided but not defined: -{name}")));
    };
    if flag.is_bool() {
        let text = if bool_value(name, value)? { "true" } else { "false" };
        flag.set(&mut line.config, text).map_err(misuse)?;
    } else {
        let text = text_value(name, value, words)?;
        flag.set(&mut line.config, text).map_err(|why| invalid_value(name, text, &why))?;
    }
    line.given.insert(flag.name);
    Ok(())
}

/// Reads and checks the value of a flag that etcd 3.7 removed.
fn removed_value<'a>(
    removed: &Removed,
    value: Option<&'a str>,
    words: &mut impl Iterator<Item = &'a String>,
) -> Result<String, Box<Asked>> {
    let name = removed.name;
    let text = match removed.is_bool() {
        true => bool_value(name, value)?.to_string(),
        false => text_value(name, value, words)?.to_owned(),
    };
    if removed.is_unsupported(&text) {
        return Err(misuse(format!("flag provided but not defined: -{name}\n{}", removed.advice())));
    }
    removed.check(&text).map_err(|why| invalid_value(name, &text, &why))?;
    Ok(text)
}

fn invalid_value(name: &str, text: &str, why: &str) -> Box<Asked> {
    let hint = match (name, text) {
        ("v2-deprecation", "not-yet") => "\nthe v2 store was removed in etcd 3.6; leave this flag out",
        _ => "",
    };
    misuse(format!("invalid value {} for flag -{name}: {why}{hint}", quote(text)))
}

fn misuse(text: String) -> Box<Asked> {
    Box::new(Asked::Misuse(text))
}

fn bool_value(name: &str, value: Option<&str>) -> Result<bool, Box<Asked>> {
    match value {
        None => Ok(true),
        Some(text) => go::parse_bool(text).map_err(|e: NumberError| {
            misuse(format!("invalid boolean value {} for -{name}: {}", quote(text), e.flag_text()))
        }),
    }
}

fn text_value<'a>(
    name: &str,
    value: Option<&'a str>,
    words: &mut impl Iterator<Item = &'a String>,
) -> Result<&'a str, Box<Asked>> {
    match value {
        Some(text) => Ok(text),
        None => words.next().map(String::as_str).ok_or_else(|| misuse(format!("flag needs an argument: -{name}"))),
    }
}

/// Returns the name of the environment variable for a flag.
pub fn variable_of(flag: &str) -> String {
    format!("ETCD_{}", flag.to_ascii_uppercase().replace('-', "_"))
}

fn from_flags_and_env(
    config: &mut Config,
    given: &BTreeSet<&'static str>,
    removed: &BTreeMap<&'static str, String>,
    variables: &BTreeMap<&str, &str>,
    notes: &mut Vec<Note>,
) -> Result<(), Failure> {
    let mut used: BTreeSet<&'static str> = given.clone();
    let outcome = from_env(config, given, variables, notes, &mut used);
    check_env(given, variables, &used, notes)?;
    outcome?;
    let mut sources = Sources::default();
    for name in &used {
        sources.record(name, if given.contains(name) { format!("--{name}") } else { variable_of(name) });
    }
    for old in REMOVED {
        let variable = variable_of(old.name);
        if let Some(value) = removed.get(old.name) {
            notes.push(sources.apply_removed(config, old, &format!("--{}", old.name), value).map_err(Failure::Verify)?);
        }
        if let Some(value) = variables.get(variable.as_str()).filter(|value| !value.is_empty()) {
            notes.push(sources.apply_removed(config, old, &variable, value).unwrap_or_else(not_applied));
        }
    }
    raise_timeouts(config, notes);
    tell_of_deprecated(config, |flag| used.contains(flag), notes);
    if config.discovery_fallback == "proxy" {
        return Err(Failure::Verify(
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"".into(),
        ));
    }
    // Like Go etcd, check the values, so that an empty variable does not enable discovery.
    let discovers = !config.discovery_srv.is_empty()
        || !config.discovery_srv_name.is_empty()
        || !config.discovery_endpoints.is_empty();
    if discovers && !used.contains("initial-cluster") {
        config.initial_cluster.clear();
    }
    if used.contains("listen-client-urls") && !used.contains("advertise-client-urls") {
        // `validate` reports the missing `--advertise-client-urls`.
        config.advertise_client_urls.clear();
    }
    defaults::fill(config, notes);
    Ok(())
}

/// Warns about deprecated settings. Their flags and file keys have the same names, so `is_given` may check either.
fn tell_of_deprecated(config: &Config, is_given: impl Fn(&str) -> bool, notes: &mut Vec<Note>) {
    for (name, text) in [("max-snapshots", MAX_SNAPSHOTS), ("v2-deprecation", V2_DEPRECATION)] {
        if is_given(name) {
            notes.push(Note::new(Level::Warn, text));
        }
    }
    if config.drops_v2_data() {
        let text =
            "oxetcd does not ignore this value of --v2-deprecation: any v2 keys in the data directory are discarded";
        notes.push(Note::new(Level::Warn, text));
    }
}

/// Raises the peer connection timeouts to their minimum, because shorter ones would drop connections on every brief stall.
fn raise_timeouts(config: &mut Config, notes: &mut Vec<Note>) {
    let timeouts =
        [("raft-read-timeout", &mut config.raft_read_timeout), ("raft-write-timeout", &mut config.raft_write_timeout)];
    for (name, timeout) in timeouts {
        if *timeout < RAFT_TIMEOUT_MIN {
            *timeout = RAFT_TIMEOUT_MIN;
            let text = format!("{name} increased to minimum value: {}", go::format_duration(RAFT_TIMEOUT_MIN));
            notes.push(Note::new(Level::Info, &text));
        }
    }
}

fn from_env(
    config: &mut Config,
    given: &BTreeSet<&'static str>,
    variables: &BTreeMap<&str, &str>,
    notes: &mut Vec<Note>,
    used: &mut BTreeSet<&'static str>,
) -> Result<(), Failure> {
    let mut flags: Vec<&'static Flag> = FLAGS.iter().filter(|f| !f.name.is_empty()).collect();
    flags.sort_by_key(|f| f.name);
    let mut failure = None;
    for flag in flags {
        let variable = variable_of(flag.name);
        let value = variables.get(variable.as_str()).copied().unwrap_or_default();
        if given.contains(flag.name) || value.is_empty() {
            continue;
        }
        used.insert(flag.name);
        match flag.set(config, value) {
            // Like Go etcd, report the last invalid variable.
            Err(why) => failure = Some(format!("invalid value {} for {variable}: {why}", quote(value))),
            Ok(()) => {
                let shown = rpc::shown(flag.name, value);
                let note = Note::new(Level::Info, "recognized and used environment variable");
                notes.push(note.text("variable-name", &variable).text("variable-value", &shown));
            }
        }
    }
    failure.map_or(Ok(()), |text| Err(Failure::Verify(text)))
}

fn check_env(
    given: &BTreeSet<&'static str>,
    variables: &BTreeMap<&str, &str>,
    used: &BTreeSet<&'static str>,
    notes: &mut Vec<Note>,
) -> Result<(), Failure> {
    let shadowed: BTreeSet<String> = given.iter().map(|f| variable_of(f)).collect();
    let removed = REMOVED.iter().map(|removed| &removed.name);
    let known: BTreeSet<String> = used.iter().chain(IGNORED).chain(removed).copied().map(variable_of).collect();
    for (name, value) in variables {
        if shadowed.contains(*name) {
            return Err(Failure::Conflict { variable: (*name).to_owned() });
        }
        if !name.starts_with("ETCD_") || known.contains(*name) {
            continue;
        }
        if *name == "ETCD_VERSION" {
            let note = Note::new(Level::Warn, "cannot set special environment variable");
            notes.push(note.text("key", name).text("value", value));
        } else {
            let note = Note::new(Level::Warn, "unrecognized environment variable");
            // Do not log the value, which may be a secret: some container images set `ETCD_ROOT_PASSWORD`.
            notes.push(note.text("environment-variable", name));
        }
    }
    Ok(())
}

/// Returns a warning that names the flags and variables that have no effect because a configuration file is used.
fn ignored_beside_file<'a>(flags: impl Iterator<Item = &'a str>, variables: &BTreeMap<&str, &str>) -> Option<Note> {
    let flags = flags.filter(|name| !matches!(*name, "raft-read-timeout" | "raft-write-timeout"));
    let names = FLAGS.iter().map(|flag| flag.name).chain(REMOVED.iter().map(|removed| removed.name));
    let is_set = |variable: &String| variables.get(variable.as_str()).is_some_and(|value| !value.is_empty());
    let set = names.filter(|name| !name.is_empty()).map(variable_of).filter(is_set);
    let ignored: Vec<String> = flags.map(|name| format!("--{name}")).chain(set).collect();
    let message = "ignoring flags and environment variables because a configuration file is used; move them into it";
    (!ignored.is_empty()).then(|| Note::new(Level::Warn, message).with("ignored", ignored))
}

fn from_file(config: &mut Config, path: &str, notes: &mut Vec<Note>) -> Result<(), Failure> {
    let text = "loaded server configuration, other configuration command line flags and environment variables will be \
                ignored if provided";
    notes.push(Note::new(Level::Info, text).text("path", path));
    // As in Go etcd, these two timeout flags apply even when a configuration file is used.
    let (read, write) = (config.raft_read_timeout, config.raft_write_timeout);
    *config = Config { raft_read_timeout: read, raft_write_timeout: write, ..Config::default() };
    let bytes = std::fs::read_to_string(path).map_err(|e| {
        // A directory can be opened; only reading it fails.
        let doing = if e.kind() == std::io::ErrorKind::IsADirectory { "read" } else { "open" };
        Failure::Verify(format!("{doing} {path}: {}", go::os_text(&e)))
    })?;
    let given = yaml::read_given(&bytes, config, notes)?;
    tell_of_deprecated(config, |flag| given.contains(flag), notes);
    let discovers = !config.discovery_srv.is_empty() || !config.discovery_endpoints.is_empty();
    if discovers && config.initial_cluster == super::table::DEFAULT_INITIAL_CLUSTER {
        config.initial_cluster.clear();
    }
    defaults::fill(config, notes);
    Ok(())
}
