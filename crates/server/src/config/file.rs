//! The configuration file, in YAML or JSON.
//!
//! A first pass reads it as Go's `sigs.k8s.io/yaml` does: keys match in any case, and the last of
//! repeated keys wins. It also accepts values of the wrong type that are valid for the flag, such
//! as `10m` for a duration. A second pass warns about the keys that Go ignores, and names the
//! setting that each was probably meant for (see `keys`). A third one looks at the values that a
//! repeated key has replaced.

use super::backup_names::BackupUrls;
use super::cli::LoadError;
use super::harm::{self, Ignored};
use super::keys::{self, KeyMatch};
use super::removed::{Removed, Sources, Successor};
use super::table::{Config, FLAGS, Flag, Slot};
use super::yaml::{self, Rules};
use crate::logging::{Level, LogRecord};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// Syntax that only Go's reader refuses, each with a variant that ours refuses in the same places.
const NEWER_SYNTAX: [(&str, &str); 2] = [("\\/", "\\?"), ("%YAML 1.2", "%YAML 9.9")];

/// Applies the file's settings to `config`.
///
/// # Errors
/// Returns the first error in the file, with Go etcd's message where one exists.
pub fn read(contents: impl AsRef<[u8]>, config: &mut Config) -> Result<(), LoadError> {
    read_with_sources(contents.as_ref(), config, &mut Vec::new())?;
    Ok(())
}

/// Applies the file's settings like [`read`], appends warnings to `logs`, and returns which
/// settings the file contains.
///
/// # Errors
/// Returns the first error in the file.
pub fn read_with_sources(
    contents: &[u8],
    config: &mut Config,
    logs: &mut Vec<LogRecord>,
) -> Result<Sources, LoadError> {
    let joined = str::from_utf8(contents).map(read_inner_marks_as_go);
    let contents = joined.as_ref().map_or(contents, String::as_bytes);

    let document = yaml::parse(contents, Rules::Go)
        .map_err(|e| LoadError::Verify(format!("error converting YAML to JSON: yaml: {e}")))?;
    if document.has_more {
        let message = "ignoring the configuration file after its first YAML document, as Go etcd \
                       does; remove the line with --- or ... to use the rest";
        logs.push(LogRecord::new(Level::Warn, message));
    }

    let text = String::from_utf8_lossy(contents);
    for (syntax, invalid) in NEWER_SYNTAX {
        if text.contains(syntax)
            && yaml::parse(text.replace(syntax, invalid).as_bytes(), Rules::Go).is_err()
        {
            report_refused_by_go(config, logs, syntax);
        }
    }

    match document.value {
        Value::Null => Ok(Sources::default()),
        Value::Object(settings) => {
            if settings.get("peer-transport-security").is_some_and(Value::is_null) {
                report_refused_by_go(config, logs, "an empty peer-transport-security");
            }

            let urls = BackupUrls::new(|name| {
                let mut given = settings.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
                given.any(|(_, value)| !value.is_null() && value != "")
            });
            let mut reader = Reader {
                config,
                logs,
                urls,
                written: BTreeSet::new(),
                sources: Sources::default(),
                unknown: Vec::new(),
            };
            reader.known_keys(&settings, "")?;
            reader.unknown_keys()?;
            for earlier in &document.replaced {
                reader.replaced_keys(earlier, "")?;
            }
            Ok(reader.sources)
        }
        other => Err(decode_error(&format!(
            "cannot unmarshal {} into Go value of type embed.configYAML",
            kind(&other)
        ))),
    }
}

/// Handles the byte order marks that joining files leaves at the start of a line. libyaml takes
/// one for indentation. To Go it is part of the key, like any other invisible character.
fn read_inner_marks_as_go(text: &str) -> String {
    let lines = format!("\n{}", text.strip_prefix('\u{feff}').unwrap_or(text));
    lines.replace("\n\u{feff}#", "\n#").replace("\n\u{feff}", "\n\u{2060}").split_off(1)
}

fn report_refused_by_go(config: &mut Config, logs: &mut Vec<LogRecord>, what: &str) {
    let problem = format!("the configuration file has {what}, which Go etcd refuses");
    harm::report(config, logs, problem, "rewrite the file without it before a rollback".into());
}

/// Returns the setting with the dotted `path`, in lower case.
fn flag_at(path: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| !flag.key.is_empty() && flag.key == path)
}

fn decode_error(text: &str) -> LoadError {
    LoadError::Verify(format!("error unmarshaling JSON: while decoding JSON: json: {text}"))
}

struct Reader<'a> {
    config: &'a mut Config,
    logs: &'a mut Vec<LogRecord>,
    urls: BackupUrls,
    /// The IDs of the settings that have a value, even an empty one.
    written: BTreeSet<&'static str>,
    sources: Sources,
    /// Dotted paths and values of the configuration file keys that Go etcd would ignore, saved for
    /// `unknown_keys`.
    unknown: Vec<(String, &'a Value)>,
}

impl<'a> Reader<'a> {
    /// Applies the keys in `settings` that Go etcd recognizes, and saves all other keys in
    /// `self.unknown`. `prefix` is the dotted path of the enclosing mapping.
    fn known_keys(
        &mut self,
        settings: &'a Map<String, Value>,
        prefix: &str,
    ) -> Result<(), LoadError> {
        for (key, value) in settings {
            let written = format!("{prefix}{key}");
            let path = written.to_lowercase();
            let child_prefix = format!("{path}.");
            let flag = flag_at(&path);
            let is_section = FLAGS.iter().any(|flag| flag.key.starts_with(&child_prefix));

            if key.contains('.') && (flag.is_some() || is_section) && !value.is_null() {
                let problem = format!("applying the flat file key {key}, which Go etcd ignores");
                let nested = flag.map_or("nested keys".into(), Flag::file_key);
                let remedy = format!("write it as {nested}, or a rollback drops it");
                harm::report(self.config, self.logs, problem, remedy);
            }

            match (flag, value) {
                // A known key or section without a value changes nothing.
                (_, Value::Null) if flag.is_some() || is_section => {}
                (Some(flag), _) if let Some(warning) = self.urls.unused_warning(flag, &written) => {
                    self.logs.push(warning);
                }
                (Some(flag), _) => {
                    let warning = apply_setting_leniently(flag, value, self.config)?;
                    self.logs.extend(warning);
                    self.written.insert(flag.id());

                    // A key with an empty string, as in etcd's sample file, does not count as set,
                    // so it cannot conflict with another spelling of the same setting.
                    if value != "" {
                        self.sources.record(flag.id(), flag.key.to_owned());
                    }
                }
                // A known section must be a mapping.
                (None, Value::Object(settings)) if is_section => {
                    self.known_keys(settings, &child_prefix)?
                }
                (None, other) if is_section => {
                    return Err(mismatch(&path, &kind(other), group_type(&path)));
                }
                // Descend into an unknown mapping, so that each of its keys is matched separately,
                // unless the mapping is itself the value of a misplaced setting.
                (None, Value::Object(settings))
                    if !settings.is_empty()
                        && !matches!(keys::match_key(&written), KeyMatch::Setting(_)) =>
                {
                    self.known_keys(settings, &format!("{written}."))?;
                }
                (None, _) => self.unknown.push((written, value)),
            }
        }

        Ok(())
    }

    /// Warns about each configuration file key that Go etcd would ignore.
    fn unknown_keys(&mut self) -> Result<(), LoadError> {
        for (path, value) in std::mem::take(&mut self.unknown) {
            let text = flag_text(value).unwrap_or_default();
            if self.urls.check_near_miss((&path, &text), true, self.config, self.logs)? {
                continue;
            }

            let (similar, is_certain) = match keys::match_key(&path) {
                KeyMatch::Removed(removed) => {
                    let record = self.removed_key(&path, removed, value);
                    self.logs.push(record);
                    continue;
                }
                KeyMatch::Setting(flag) | KeyMatch::Typo(flag) => (Some(flag), true),
                KeyMatch::Unknown(similar) => (similar, false),
            };

            let path = cli::masked(&path.replace('\u{2060}', "\u{feff}"));
            if let Some(flag) = similar.filter(|flag| !flag.is_extension())
                && let Some(meant) = self.meant(flag, value)
            {
                let problem = format!("unknown configuration file key {path}");
                let remedy = format!("write it as {}, or remove it", flag.file_key());

                // An empty value, as in etcd's sample file, does not override a misplaced one.
                let given = self.written.iter().copied().filter(|id| self.sources.contains(id));
                let ignored = Ignored { flag, meant, is_certain, problem, remedy };
                if ignored.check(&given.collect(), self.config, self.logs)? {
                    continue;
                }
            }
            self.logs.push(ignored_key_warning(&path, similar));
        }

        Ok(())
    }

    /// Checks the settings that a repeated key or section has replaced, or that follow `---`.
    fn replaced_keys(
        &mut self,
        earlier: &Map<String, Value>,
        prefix: &str,
    ) -> Result<(), LoadError> {
        for (key, value) in earlier {
            let path = format!("{prefix}{key}").to_lowercase();
            let Some(flag) = flag_at(&path) else {
                if let Value::Object(settings) = value {
                    self.replaced_keys(settings, &format!("{path}."))?;
                }
                continue;
            };

            let Some(meant) = self.meant(flag, value) else { continue };

            let problem = format!("a repeated key or a line with --- hides {}", flag.file_key());
            let remedy = "write each key and section once, in one document".to_owned();
            let warning = LogRecord::new(Level::Warn, &problem).with_str("hint", &remedy);

            let ignored = Ignored { flag, meant, is_certain: true, problem, remedy };
            let is_reported = ignored.check(&self.written, self.config, self.logs)?;
            if !is_reported && !self.written.contains(flag.id()) {
                self.logs.push(warning);
            }
        }

        Ok(())
    }

    /// Applies the file key `path`, which names a removed flag, and returns the warning to log.
    fn removed_key(&mut self, path: &str, removed: &Removed, value: &Value) -> LogRecord {
        let successor = match removed.successor {
            Successor::Flag(name) => Flag::lookup(name),
            _ => None,
        };
        if successor.is_some_and(|flag| self.is_placeholder(flag, value)) || value.is_null() {
            return ignored_key_warning(path, successor);
        }

        if successor.is_some_and(|flag| lacks_unit(flag, value)) {
            return missing_unit_warning(path, value);
        }

        let mut text = flag_text(value).unwrap_or_else(|| value.to_string());
        // The file gives a duration in nanoseconds, but the flag's syntax requires a unit.
        if value.is_number() && successor.is_some_and(Flag::is_duration) {
            let nanoseconds = signed(value).map_or(text, |number| number.to_string());
            text = format!("{nanoseconds}ns");
        }

        self.sources.apply_leftover(self.config, removed, path, &text)
    }

    /// Whether an unknown key's value is only a placeholder: null, or the default of a setting that
    /// is given elsewhere.
    fn is_placeholder(&self, flag: &Flag, value: &Value) -> bool {
        let mut config = Config::default();
        let is_default = apply_setting_leniently(flag, value, &mut config).is_ok()
            && config == Config::default();
        value.is_null() || (is_default && self.sources.contains(flag.id()))
    }

    /// Returns the configuration with `value` for `flag`, if that is valid and changes it.
    fn meant(&self, flag: &Flag, value: &Value) -> Option<Config> {
        let mut meant = self.config.clone();
        apply_setting_leniently(flag, value, &mut meant).ok()?;
        (meant != *self.config).then_some(meant)
    }
}

/// Returns the warning for a key without effect. The value is left out because it may be a secret.
fn ignored_key_warning(path: &str, similar: Option<&Flag>) -> LogRecord {
    let record = LogRecord::new(Level::Warn, "ignoring unknown configuration file key")
        .with_str("key", path)
        .with_str("hint", "correct the key, or remove it");
    match similar.filter(|flag| !flag.key.is_empty()) {
        Some(flag) => record.with_str("did-you-mean", &flag.file_key()),
        None => record,
    }
}

/// Returns whether `value` is a number for a duration that cannot be meant as nanoseconds, because
/// the setting is useless below a millisecond.
fn lacks_unit(flag: &Flag, value: &Value) -> bool {
    // For these two, 0 selects a default, so a tiny value is the way to say "no delay".
    let is_minimum = matches!(flag.name, "grpc-keepalive-min-time" | "compaction-sleep-interval");
    let is_tiny = signed(value).is_some_and(|number| (1..1_000_000).contains(&number));

    flag.is_duration() && is_tiny && !is_minimum
}

fn missing_unit_warning(key: &str, value: &Value) -> LogRecord {
    let message = "ignoring a duration without a unit, which would mean nanoseconds; add a unit, \
                   such as 20s";
    LogRecord::new(Level::Warn, message).with_str("key", key).with_str("value", &value.to_string())
}

/// Sets `flag` from a configuration file value. A value whose type Go etcd would reject is accepted
/// if it is valid command-line syntax, such as `10m` for a duration, and a warning is returned for
/// it.
fn apply_setting_leniently(
    flag: &Flag,
    value: &Value,
    config: &mut Config,
) -> Result<Option<LogRecord>, LoadError> {
    if lacks_unit(flag, value) {
        return Ok(Some(missing_unit_warning(&flag.file_key(), value)));
    }

    let Err(failure) = apply_setting(flag, value, config) else { return Ok(None) };

    // The YAML parser turns an unquoted `010`, `1.10` or `no` into a number or boolean and loses
    // the original text, so reject such a value for a string setting like a name or password.
    let is_lossy = matches!(flag.slot, Slot::Text(_) | Slot::List(_) | Slot::Set(_))
        && (value.is_boolean() || (value.is_number() && flag.name != "auto-compaction-retention"));
    let is_map = value.is_object() && !matches!(flag.slot, Slot::Gates(_));
    if is_lossy || is_map {
        return Err(failure);
    }

    let Some(text) = flag_text(value) else { return Err(failure) };
    if flag.set(config, &text).is_err() {
        return Err(failure);
    }

    let record = LogRecord::new(
        Level::Warn,
        "accepting a configuration file value that Go etcd would reject",
    )
    .with_str("key", &flag.file_key())
    .with_str("expected-type", go_type(flag))
    .with_str("hint", "convert the value before a rollback to Go etcd");
    Ok(Some(record))
}

/// Returns a value as it would be written on the command line: `[a, b]` is `a,b` and `{a: true}` is
/// `a=true`.
fn flag_text(value: &Value) -> Option<String> {
    let items: Option<Vec<String>> = match value {
        Value::Null => None,
        Value::Bool(_) | Value::Number(_) => Some(vec![value.to_string()]),
        Value::String(text) => Some(text.split(',').map(|item| item.trim().to_owned()).collect()),
        Value::Array(items) => items.iter().map(|item| item.as_str().map(str::to_owned)).collect(),
        Value::Object(pairs) => {
            pairs.iter().map(|(key, value)| Some(format!("{key}={}", value.as_bool()?))).collect()
        }
    };
    items.map(|items| items.join(","))
}

fn apply_setting(flag: &Flag, value: &Value, config: &mut Config) -> Result<(), LoadError> {
    let key = flag.key;
    let wrong_type = || type_error(flag, value);

    match flag.slot {
        Slot::Bool(field) => *field(config) = value.as_bool().ok_or_else(wrong_type)?,
        Slot::Uint(field) => *field(config) = unsigned(value).ok_or_else(wrong_type)?,
        Slot::Size(field) if value.is_number() => {
            *field(config) = unsigned(value).ok_or_else(wrong_type)?;
        }
        Slot::Size(_) => {
            let invalid = |reason| LoadError::Verify(format!("invalid {key}: {reason}"));
            flag.set(config, text(flag, value)?).map_err(invalid)?;
        }
        Slot::Uint32(field) => {
            let number = unsigned(value).and_then(|n| u32::try_from(n).ok());
            *field(config) = number.ok_or_else(wrong_type)?;
        }
        Slot::Int(field) => *field(config) = signed(value).ok_or_else(wrong_type)?,
        Slot::Nanoseconds(field) => *field(config) = signed(value).ok_or_else(wrong_type)?,
        Slot::Duration(field) => {
            let nanoseconds = signed(value).filter(|number| *number >= 0 || !flag.is_extension());
            *field(config) = gocompat::clamp(nanoseconds.ok_or_else(wrong_type)?);
        }
        Slot::State(field) if value == "" => *field(config) = flag.default.to_owned(),
        // Store these strings unchecked. `validate` rejects a bad `initial-cluster-state` later,
        // and a `v2-deprecation` from the file is never validated.
        Slot::Text(field) | Slot::State(field) | Slot::Fallback(field) | Slot::V2(field) => {
            *field(config) = text(flag, value)?.to_owned();
        }
        Slot::List(field) => *field(config) = list(flag, value)?,
        Slot::Set(field) if go_type(flag) == "[]string" => {
            let mut items = list(flag, value)?;
            items.sort();
            items.dedup();
            *field(config) = items;
        }
        Slot::Gates(_) => flag.set(config, text(flag, value)?).map_err(LoadError::Verify)?,
        Slot::Urls(_) | Slot::Origins(_) | Slot::Set(_) => {
            let text = text(flag, value)?;
            if text.is_empty() {
                return Ok(());
            }

            // Go etcd's error for `advertise-client-urls` wrongly says `advertise-peer-urls`. Keep
            // the mistake because scripts match on the text.
            let shown = if key == "advertise-client-urls" { "advertise-peer-urls" } else { key };
            flag.set(config, text).map_err(|reason| {
                LoadError::Print(format!("unexpected error setting up {shown}: {reason}"))
            })?;
        }
    }

    Ok(())
}

fn text<'a>(flag: &Flag, value: &'a Value) -> Result<&'a str, LoadError> {
    value.as_str().ok_or_else(|| type_error(flag, value))
}

fn list(flag: &Flag, value: &Value) -> Result<Vec<String>, LoadError> {
    let items = value.as_array().ok_or_else(|| type_error(flag, value))?;
    let text = |item: &Value| match item {
        Value::String(text) => Ok(text.clone()),
        Value::Null => Ok(String::new()),
        other => Err(mismatch(flag.key, &kind(other), "string")),
    };
    items.iter().map(text).collect()
}

fn unsigned(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| integral_float(value).and_then(|n| u64::try_from(n).ok()))
}

fn signed(value: &Value) -> Option<i64> {
    value.as_i64().or_else(|| integral_float(value).and_then(|n| i64::try_from(n).ok()))
}

/// Converts a float without a fractional part, such as `1e3`, to an integer.
fn integral_float(value: &Value) -> Option<i128> {
    if !value.is_f64() {
        return None;
    }

    let number = value.as_f64()?;
    let is_exact_integer = number.fract() == 0.0 && number.abs() < 9e15;
    is_exact_integer.then_some(number as i128)
}

fn type_error(flag: &Flag, value: &Value) -> LoadError {
    let expected = go_type(flag);
    let is_numeric = matches!(
        flag.slot,
        Slot::Uint(_) | Slot::Uint32(_) | Slot::Int(_) | Slot::Duration(_) | Slot::Nanoseconds(_)
    );

    match value {
        Value::Number(n) if is_numeric => mismatch(flag.key, &format!("number {n}"), expected),
        other => mismatch(flag.key, &kind(other), expected),
    }
}

fn mismatch(path: &str, found: &str, expected: &str) -> LoadError {
    decode_error(&format!(
        "cannot unmarshal {found} into Go struct field {}{path} of type {expected}",
        go_struct_prefix(path)
    ))
}

/// Returns the name that Go's JSON decoder uses for the type of `value`.
pub fn kind(value: &Value) -> String {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
    .into()
}

/// Returns the Go struct that contains a key, as named in the errors of Go's JSON decoder.
fn go_struct_prefix(path: &str) -> &'static str {
    let top = path.split('.').next().unwrap_or_default();
    if let "client-transport-security" | "peer-transport-security" = top {
        return if path == top { "configYAML.configJSON." } else { "securityConfig.configJSON." };
    }

    if let Some(flag) = FLAGS.iter().find(|f| f.key == path)
        && (matches!(flag.slot, Slot::Urls(_) | Slot::Origins(_) | Slot::Gates(_))
            || path == "host-whitelist")
    {
        return "configYAML.configJSON.";
    }

    match path.rsplit_once('.').map(|(parent, _)| parent) {
        None => "configYAML.Config.",
        Some("socket-options") => "SocketOpts.Config.",
        Some("discovery-config.client") => "ConfigSpec.Config.",
        Some("discovery-config.client.secure") => "SecureConfig.Config.",
        Some("discovery-config.client.auth") => "AuthConfig.Config.",
        Some(_) => "DiscoveryConfig.Config.",
    }
}

fn group_type(path: &str) -> &'static str {
    match path {
        "socket-options" => "transport.SocketOpts",
        "discovery-config" => "v3discovery.DiscoveryConfig",
        "discovery-config.client" => "clientv3.ConfigSpec",
        "discovery-config.client.secure" => "clientv3.SecureConfig",
        "discovery-config.client.auth" => "clientv3.AuthConfig",
        _ => "embed.securityConfig",
    }
}

fn go_type(flag: &Flag) -> &'static str {
    match flag.slot {
        Slot::Bool(_) => "bool",
        Slot::Uint(_) if flag.key.starts_with("snapshot-") => "uint64",
        Slot::Uint(_) | Slot::Size(_) => "uint",
        Slot::Uint32(_) => "uint32",
        Slot::Int(_) if flag.key == "quota-backend-bytes" => "int64",
        Slot::Int(_) => "int",
        Slot::Duration(_) | Slot::Nanoseconds(_) => "time.Duration",
        Slot::List(_) => "[]string",
        Slot::Set(_) if flag.key == "log-outputs" => "[]string",
        Slot::V2(_) => "config.V2DeprecationEnum",
        _ => "string",
    }
}
