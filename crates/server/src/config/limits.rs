//! Parses `--limits-file`:
//!
//! ```yaml
//! limits:
//!   - name: tenants
//!     each-child-of: /tenants/
//!     bytes: 100MiB
//!     mode: enforce
//! ```
//!
//! Anything that could make a limit ineffective by accident is an error, such as an unknown field.

use super::yaml::{self, Rules};
use member::limits::{NameKind, Resource, Rule, Selector, WILDCARD};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

/// Maximum size of the file in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of limits. Each request is compared with all of them.
const RULES_MAX: usize = 1000;
/// Maximum length of a limit's name, in bytes.
const NAME_MAX: usize = 64;

const RESOURCES: [Resource; 6] = [
    Resource::Bytes,
    Resource::Keys,
    Resource::Requests,
    Resource::WriteBytes,
    Resource::Watchers,
    Resource::Leases,
];
const SELECTORS: [&str; 4] = ["prefix", "each-child-of", "user", "certificate"];

/// The reason why a limits file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The operating system's message.
    Unreadable(String),
    /// The path is not a regular file, or the file is too large.
    NotASmallFile,
    /// The YAML parser's message.
    Syntax(String),
    NoList,
    TooManyLimits,
    /// A problem with the limit at this position, counted from 1.
    Limit(usize, Problem),
}

/// What is wrong with one limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    UnknownField(String),
    /// A field, and what it must be.
    BadValue(&'static str, &'static str),
    DuplicateName,
    NotOneSelector,
    NoMaximum,
    /// A resource that the limit's kind of subject does not have.
    WrongResource(Resource),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Unreadable(reason) | Error::Syntax(reason) => f.write_str(reason),
            Error::NotASmallFile => f.write_str("it must be a regular file of at most 1 MiB"),
            Error::NoList => {
                f.write_str("it must hold only a list named limits; for none, write `limits: []`")
            }
            Error::TooManyLimits => {
                write!(f, "it has more than {RULES_MAX} limits; use each-child-of or \"*\"")
            }
            Error::Limit(position, problem) => write!(f, "limit {position}: {problem}"),
        }
    }
}

impl std::error::Error for Error {}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let selectors = SELECTORS.join(", ");
        let resources = RESOURCES.map(Resource::name).join(", ");

        match self {
            Problem::UnknownField(name) => write!(
                f,
                "unknown field {name:?}; expected name, mode, {selectors}, except, {resources}"
            ),
            Problem::BadValue(field, expected) => write!(f, "{field} must be {expected}"),
            Problem::DuplicateName => f.write_str("an earlier limit has the same name"),
            Problem::NotOneSelector => write!(f, "it needs exactly one of {selectors}"),
            Problem::NoMaximum => write!(f, "it needs at least one of {resources}"),
            Problem::WrongResource(resource) if resource.is_storage() => {
                write!(f, "{} can be limited only for prefix or each-child-of", resource.name())
            }
            Problem::WrongResource(resource) => {
                write!(f, "{} can be limited only for user or certificate", resource.name())
            }
        }
    }
}

/// Returns the contents of the limits file.
///
/// # Errors
/// The file is missing, unreadable, too large or not a regular file.
pub fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let unreadable = |e| Error::Unreadable(gocompat::format_os_error(&e));

    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(Error::NotASmallFile);
    }
    std::fs::read(path).map_err(unreadable)
}

/// Parses the contents of the limits file.
///
/// # Errors
/// Returns the first problem. An empty file is one, because it is usually a failed write.
pub fn parse(contents: impl AsRef<[u8]>) -> Result<Vec<Rule>, Error> {
    let document = yaml::parse(contents.as_ref(), Rules::Strict).map_err(Error::Syntax)?;

    let fields =
        document.value.as_object().filter(|fields| fields.len() == 1 && !document.has_more);
    let items = fields.and_then(|fields| fields.get("limits")?.as_array()).ok_or(Error::NoList)?;
    if items.len() > RULES_MAX {
        return Err(Error::TooManyLimits);
    }

    let mut rules = Vec::new();
    let mut names = BTreeSet::new();
    for (position, item) in (1..).zip(items) {
        let rule = parse_rule(item).map_err(|problem| Error::Limit(position, problem))?;
        if !names.insert(rule.name.clone()) {
            return Err(Error::Limit(position, Problem::DuplicateName));
        }
        rules.push(rule);
    }
    Ok(rules)
}

fn parse_rule(item: &Value) -> Result<Rule, Problem> {
    let fields = item.as_object().ok_or(Problem::BadValue("it", "a map"))?;
    let is_known = |field: &str| {
        ["name", "mode", "except"].contains(&field)
            || SELECTORS.contains(&field)
            || RESOURCES.iter().any(|resource| resource.name() == field)
    };
    if let Some(field) = fields.keys().find(|field| !is_known(field)) {
        return Err(Problem::UnknownField(field.clone()));
    }

    let name = fields.get("name").and_then(Value::as_str).unwrap_or_default();
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if !is_plain || !(1..=NAME_MAX).contains(&name.len()) {
        return Err(Problem::BadValue("name", "1 to 64 letters, digits, '-', '_' or '.'"));
    }

    let is_enforced = match fields.get("mode").map(Value::as_str) {
        None | Some(Some("observe")) => false,
        Some(Some("enforce")) => true,
        Some(_) => return Err(Problem::BadValue("mode", "observe or enforce")),
    };

    let selector = parse_selector(fields)?;
    let except = parse_exceptions(fields, &selector)?;
    let maximums = parse_maximums(fields, &selector)?;
    Ok(Rule { name: name.into(), is_enforced, selector, except, maximums })
}

fn parse_selector(fields: &Map<String, Value>) -> Result<Selector, Problem> {
    let mut given = SELECTORS.into_iter().filter(|field| fields.contains_key(*field));
    let (Some(field), None) = (given.next(), given.next()) else {
        return Err(Problem::NotOneSelector);
    };

    let invalid = |expected| Problem::BadValue(field, expected);
    let text = fields[field].as_str().ok_or(invalid("a string; put it in quotes"))?.to_owned();
    let is_pattern = text.contains(WILDCARD);

    match field {
        "prefix" | "each-child-of" if is_pattern => Err(invalid("a key prefix without \"*\"")),
        "prefix" => Ok(Selector::Prefix(text)),
        "each-child-of" if text.ends_with('/') => Ok(Selector::EachChildOf(text)),
        "each-child-of" => Err(invalid("a key prefix that ends in \"/\"")),
        _ if text.is_empty() || (is_pattern && text != WILDCARD) => {
            Err(invalid("a whole name, or \"*\" for each"))
        }
        "user" => Ok(Selector::Client(NameKind::User, text)),
        _ => Ok(Selector::Client(NameKind::Certificate, text)),
    }
}

fn parse_exceptions(
    fields: &Map<String, Value>,
    selector: &Selector,
) -> Result<Vec<String>, Problem> {
    let Some(value) = fields.get("except") else { return Ok(Vec::new()) };
    let invalid = |expected| Problem::BadValue("except", expected);

    let names: Vec<String> =
        serde_json::from_value(value.clone()).map_err(|_| invalid("a list of strings"))?;
    if names.iter().any(|name| name.contains(WILDCARD)) {
        return Err(invalid("a list of whole names without \"*\""));
    }

    match selector {
        Selector::EachChildOf(_) if names.iter().any(|name| name.contains('/')) => {
            Err(invalid("a list of children's names without \"/\", such as [kube-system]"))
        }
        Selector::EachChildOf(_) => Ok(names),
        Selector::Client(_, name) if name == WILDCARD => Ok(names),
        _ => Err(invalid("used with each-child-of or \"*\"")),
    }
}

fn parse_maximums(
    fields: &Map<String, Value>,
    selector: &Selector,
) -> Result<Vec<(Resource, u64)>, Problem> {
    let selects_keys = !matches!(selector, Selector::Client(..));

    let mut maximums = Vec::new();
    for resource in RESOURCES {
        let Some(value) = fields.get(resource.name()) else { continue };
        if resource.is_storage() != selects_keys {
            return Err(Problem::WrongResource(resource));
        }

        let is_size = matches!(resource, Resource::Bytes | Resource::WriteBytes);
        let max = match value {
            Value::String(text) if is_size => parse_size::parse_size(text).ok(),
            Value::String(text) => text.parse().ok(),
            number => number.as_u64(),
        };

        let expected = if is_size { "a size such as 100MiB" } else { "a whole number, at least 0" };
        maximums.push((resource, max.ok_or(Problem::BadValue(resource.name(), expected))?));
    }

    if maximums.is_empty() { Err(Problem::NoMaximum) } else { Ok(maximums) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_only_observes_by_default() {
        let text = "limits: [{name: a, each-child-of: /t/, except: [x], bytes: 1MiB, keys: 7}]";
        let expected = Rule {
            name: "a".into(),
            is_enforced: false,
            selector: Selector::EachChildOf("/t/".into()),
            except: vec!["x".into()],
            maximums: vec![(Resource::Bytes, 1 << 20), (Resource::Keys, 7)],
        };
        assert_eq!(parse(text), Ok(vec![expected]));
    }

    #[test]
    fn only_an_explicit_list_removes_all_limits() {
        assert_eq!(parse("limits: []"), Ok(Vec::new()));
        for text in [
            "",
            "# nothing\n",
            "limits:",
            "limit: []",
            "limits: []\nmode: enforce",
            "limits: []\n---\nlimits: [{name: a, prefix: /a, keys: 1}]",
        ] {
            assert_eq!(parse(text), Err(Error::NoList), "{text:?}");
        }
    }

    #[test]
    fn mistakes_are_refused_with_their_field() {
        for (fields, message) in [
            ("prefix: /a, byte: 1", "unknown field \"byte\""),
            ("prefix: /a, bytes: 1, bytes: 2", "duplicate"),
            ("prefix: /a, bytes: lots", "bytes must be a size"),
            ("prefix: /a, keys: -1", "keys must be a whole number"),
            ("prefix: /a, keys: 1, mode: enforced", "mode must be observe or enforce"),
            ("prefix: /a", "needs at least one of"),
            ("prefix: '/a/*', keys: 1", "without \"*\""),
            ("prefix: /a, user: b, keys: 1", "exactly one of"),
            ("prefix: /a, watchers: 1", "only for user or certificate"),
            ("user: b, keys: 1", "only for prefix"),
            ("user: 'team-*', leases: 1", "a whole name"),
            ("user: b, except: [c], leases: 1", "except must be used with"),
            ("each-child-of: /a, keys: 1", "ends in"),
            ("each-child-of: /a/, except: [/a/b/], keys: 1", "without \"/\""),
            ("user: b, leases: 1}, {name: a, user: c, leases: 1", "limit 2: an earlier limit"),
        ] {
            let error = parse(format!("limits: [{{name: a, {fields}}}]")).unwrap_err();
            assert!(error.to_string().contains(message), "{fields}: {error}");
        }
    }
}
