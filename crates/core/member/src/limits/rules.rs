//! The limits that an operator has configured.

use crate::access::Requester;
use std::sync::Arc;

/// The name that selects every user or certificate, each with an allowance of its own.
pub const WILDCARD: &str = "*";
/// The user name under which all clients without a user are counted together.
pub const ANONYMOUS: &str = "(anonymous)";

/// Something whose use can be limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Stored bytes, including the history that is not compacted yet.
    Bytes,
    Keys,
    /// Requests per second.
    Requests,
    /// Bytes of puts, deletes and writing transactions per second.
    WriteBytes,
    Watchers,
    Leases,
}

impl Resource {
    /// Returns the resource's name in the limits file, in errors and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Resource::Bytes => "bytes",
            Resource::Keys => "keys",
            Resource::Requests => "requests-per-second",
            Resource::WriteBytes => "write-bytes-per-second",
            Resource::Watchers => "watchers",
            Resource::Leases => "leases",
        }
    }

    /// Returns whether the resource is limited per prefix, and not per client.
    pub fn is_storage(self) -> bool {
        matches!(self, Resource::Bytes | Resource::Keys)
    }
}

/// The two ways to name a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameKind {
    User,
    /// The common name or a URI of the client certificate.
    Certificate,
}

/// The subjects to which a rule applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selector {
    /// All keys with this prefix, together.
    Prefix(String),
    /// Each directory or key directly under this prefix, which ends in a slash.
    EachChildOf(String),
    /// The client with this name, or each client for [`WILDCARD`].
    Client(NameKind, String),
}

/// A named limit. Every rule that matches a request applies to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub name: Arc<str>,
    /// Whether requests over the limit are refused, and not only logged and counted.
    pub is_enforced: bool,
    pub selector: Selector,
    /// The children, without slashes, or the clients to which the rule does not apply.
    pub except: Vec<String>,
    /// The allowance of each subject.
    pub maximums: Vec<(Resource, u64)>,
}

/// A set of keys that share an allowance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scope {
    pub name: Vec<u8>,
    /// Whether `name` is a prefix, and not a single key.
    pub is_prefix: bool,
}

impl Scope {
    pub fn contains(&self, key: &[u8]) -> bool {
        if self.is_prefix { key.starts_with(&self.name) } else { key == self.name }
    }
}

impl Rule {
    /// Returns the scope in which the rule counts `key`, if it applies to that key.
    pub(super) fn scope_of(&self, key: &[u8]) -> Option<Scope> {
        let (name, is_prefix) = self.locate(key)?;
        Some(Scope { name: name.to_vec(), is_prefix })
    }

    /// Returns the first of the rule's scopes in a range, which may start before its prefix.
    pub(super) fn first_scope_in(&self, key: &[u8], range_end: &[u8]) -> Option<Scope> {
        let (Selector::Prefix(prefix) | Selector::EachChildOf(prefix)) = &self.selector else {
            return None;
        };

        let reaches_prefix = range_end == [0] || range_end > prefix.as_bytes();
        self.scope_of(if reaches_prefix { key.max(prefix.as_bytes()) } else { key })
    }

    /// Returns whether `scope` is one of the rule's subjects.
    pub(super) fn governs(&self, scope: &Scope) -> bool {
        self.locate(&scope.name) == Some((&scope.name, scope.is_prefix))
    }

    /// Returns the fields of the scope of `key`, without copying them.
    fn locate<'a>(&self, key: &'a [u8]) -> Option<(&'a [u8], bool)> {
        match &self.selector {
            Selector::Prefix(prefix) if key.starts_with(prefix.as_bytes()) => {
                Some((&key[..prefix.len()], true))
            }
            Selector::EachChildOf(prefix) if key.starts_with(prefix.as_bytes()) => {
                let directory = api::usage::directory(key, prefix.len());
                let child = directory.unwrap_or(key);
                if self.excepts_child(&child[prefix.len()..]) {
                    return None;
                }
                Some((child, directory.is_some()))
            }
            _ => None,
        }
    }

    /// Returns whether the rule leaves out a child, which is given without its parent's prefix.
    pub(super) fn excepts_child(&self, child: &[u8]) -> bool {
        let child = child.strip_suffix(b"/").unwrap_or(child);
        self.except.iter().any(|name| name.as_bytes() == child)
    }

    /// Returns the name under which the rule counts `requester`, if it applies to that client.
    pub(super) fn client_of<'a>(&self, requester: Requester<'a>) -> Option<&'a str> {
        let Selector::Client(kind, pattern) = &self.selector else { return None };
        let is_excepted = |name: &str| self.except.iter().any(|excepted| excepted == name);
        let matches = |name: &&str| pattern == WILDCARD || pattern == name;

        match kind {
            NameKind::User => {
                let name = requester.user.unwrap_or(ANONYMOUS);
                (matches(&name) && !is_excepted(name)).then_some(name)
            }
            NameKind::Certificate if requester.certificate_names().any(is_excepted) => None,
            NameKind::Certificate => requester.certificate_names().find(matches),
        }
    }
}
