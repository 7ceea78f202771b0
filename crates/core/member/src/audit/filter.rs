//! Selects the records that are logged.

use super::record::{Category, Event, KeyOp, Record};
use crate::access::Requester;
use api::recipes::prefix_end;

/// The operator's choice of the reads and writes to log. Denied requests and administration are
/// logged regardless. An empty list excludes nothing.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    pub logs_reads: bool,
    /// A request is logged if it can touch a key that has one of these prefixes.
    pub prefixes: Vec<String>,
    /// Keys with these prefixes do not cause a request to be logged.
    pub excluded_prefixes: Vec<String>,
    /// The users or certificate names whose requests are logged.
    pub users: Vec<String>,
    pub excluded_users: Vec<String>,
}

impl Filter {
    /// Returns whether `record` is logged, given what is known of its outcome.
    pub fn selects(&self, record: &Record) -> bool {
        match record.category {
            _ if record.is_denied() => true,
            Category::Administration | Category::Login => true,
            Category::Routine => false,
            Category::Read if !self.logs_reads => false,
            Category::Read | Category::Write => {
                self.selects_client(record) && self.selects_keys(record)
            }
        }
    }

    fn selects_client(&self, record: &Record) -> bool {
        // Other events do not know their client, and may belong to any.
        if record.event != Event::Request {
            return true;
        }

        let requester = Requester { user: record.user.as_deref(), origin: record.origin.as_ref() };
        let has_name = |name: &String| {
            requester.user == Some(name) || requester.certificate_names().any(|own| own == name)
        };
        let is_included = self.users.is_empty() || self.users.iter().any(has_name);

        // An excluded certificate, such as a proxy's, does not hide the users who log in over it.
        let is_excluded = match requester.user {
            Some(user) if requester.certificate_names().all(|name| name != user) => {
                self.excluded_users.iter().any(|name| name == user)
            }
            _ => self.excluded_users.iter().any(has_name),
        };
        is_included && !is_excluded
    }

    fn selects_keys(&self, record: &Record) -> bool {
        let is_selected = |op: &KeyOp| {
            let mut included = self.prefixes.iter().map(String::as_bytes);
            let mut excluded = self.excluded_prefixes.iter().map(String::as_bytes);

            (self.prefixes.is_empty() || included.any(|prefix| op.overlaps(prefix)))
                && !excluded.any(|prefix| op.is_within(prefix))
        };

        // A request without keys, such as the revocation of a lease, may affect any.
        record.keys.is_empty() || record.is_truncated || record.keys.iter().any(is_selected)
    }
}

impl KeyOp {
    fn is_open_ended(&self) -> bool {
        self.range_end == [0]
    }

    /// Returns whether some key of the operation has `prefix`.
    fn overlaps(&self, prefix: &[u8]) -> bool {
        let reaches_prefix = self.is_open_ended() || self.range_end.as_slice() > prefix;
        self.key.starts_with(prefix) || (self.key.as_slice() < prefix && reaches_prefix)
    }

    /// Returns whether every key of the operation has `prefix`.
    fn is_within(&self, prefix: &[u8]) -> bool {
        self.key.starts_with(prefix)
            && !self.is_open_ended()
            && (self.range_end.is_empty() || self.range_end <= prefix_end(prefix))
    }
}
