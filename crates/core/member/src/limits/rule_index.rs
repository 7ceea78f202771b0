//! Finds the rules for a key or a client, so that a put does not visit those of other tenants.

use super::rules::{ANONYMOUS, Rule, Selector, WILDCARD};
use crate::access::Requester;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

/// A list of rules, indexed by their selectors.
#[derive(Debug, Default)]
pub struct Rules {
    list: Vec<Rule>,
    /// Positions in `list`, by the prefix or the client name in the selector.
    by_prefix: BTreeMap<Vec<u8>, Vec<usize>>,
    by_client: BTreeMap<String, Vec<usize>>,
    /// The lengths of the keys of `by_prefix`.
    prefix_lengths: BTreeSet<usize>,
}

impl Rules {
    pub(super) fn new(list: Vec<Rule>) -> Rules {
        let mut rules = Rules::default();
        for (position, rule) in list.iter().enumerate() {
            let positions = match &rule.selector {
                Selector::Prefix(prefix) | Selector::EachChildOf(prefix) => {
                    rules.prefix_lengths.insert(prefix.len());
                    rules.by_prefix.entry(prefix.as_bytes().to_vec()).or_default()
                }
                Selector::Client(_, name) => rules.by_client.entry(name.clone()).or_default(),
            };
            positions.push(position);
        }

        Rules { list, ..rules }
    }

    /// Returns the rules whose prefix `key` starts with, in their order in the list.
    pub(super) fn for_key(&self, key: &[u8]) -> Vec<&Rule> {
        let prefixes = self.prefix_lengths.range(..=key.len()).map(|length| &key[..*length]);
        let positions = in_order(prefixes.filter_map(|prefix| self.by_prefix.get(prefix)));
        positions.into_iter().map(|position| &self.list[position]).collect()
    }

    /// Returns the rules that apply to `requester`, in their order in the list. Each comes with its
    /// position, and with the name under which it counts that client.
    pub(super) fn for_client<'a>(
        &self,
        requester: Requester<'a>,
    ) -> impl Iterator<Item = (usize, &Rule, &'a str)> {
        let names = [WILDCARD, requester.user.unwrap_or(ANONYMOUS)];
        let names = names.into_iter().chain(requester.certificate_names());
        let positions = in_order(names.filter_map(|name| self.by_client.get(name)));

        positions.into_iter().filter_map(move |position| {
            let rule = &self.list[position];
            Some((position, rule, rule.client_of(requester)?))
        })
    }
}

/// Merges lists of positions into one that ascends and has no duplicates.
fn in_order<'a>(lists: impl Iterator<Item = &'a Vec<usize>>) -> Vec<usize> {
    let mut positions = Vec::from_iter(lists.flatten().copied());
    positions.sort_unstable();
    positions.dedup();
    positions
}

impl Deref for Rules {
    type Target = [Rule];

    fn deref(&self) -> &[Rule] {
        &self.list
    }
}

#[cfg(test)]
mod tests {
    use super::super::NameKind;
    use super::*;

    fn rules(selectors: impl IntoIterator<Item = Selector>) -> Rules {
        let rule = |(position, selector): (usize, Selector)| Rule {
            name: position.to_string().into(),
            is_enforced: true,
            selector,
            except: Vec::new(),
            maximums: Vec::new(),
        };
        Rules::new(selectors.into_iter().enumerate().map(rule).collect())
    }

    #[test]
    fn key_finds_every_rule_for_its_prefixes_in_order() {
        let prefix = |text: &str| Selector::Prefix(text.into());
        let children = Selector::EachChildOf("/a/".into());
        let rules = rules([prefix("/a/b"), prefix("/b/"), children, prefix(""), prefix("/a/")]);

        let names = |key: &str| {
            Vec::from_iter(rules.for_key(key.as_bytes()).into_iter().map(|rule| &*rule.name))
        };
        assert_eq!(names("/a/b"), ["0", "2", "3", "4"]);
        assert_eq!(names("/a"), ["3"]);
    }

    #[test]
    fn client_finds_each_of_its_rules_once() {
        let user = |name: &str| Selector::Client(NameKind::User, name.into());
        let certificate = Selector::Client(NameKind::Certificate, "app".into());
        let rules = rules([user("app"), certificate, user(WILDCARD), user(ANONYMOUS)]);

        let positions = |user| {
            let found = rules.for_client(Requester { user, origin: None });
            Vec::from_iter(found.map(|(position, ..)| position))
        };
        assert_eq!(positions(Some("app")), [0, 2]);
        assert_eq!(positions(Some(WILDCARD)), [2]);
        assert_eq!(positions(None), [2, 3]);
    }
}
