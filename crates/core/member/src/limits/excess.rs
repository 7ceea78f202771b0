//! Logs, counts and paces the requests that are over a limit.

use super::rules::{NameKind, Resource, Rule, Selector};
use super::scan::PASSES_MAX;
use api::usage::shorten;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long a subject is remembered after its last excess, and the time between its warnings.
const MEMORY_MS: u64 = 60_000;
/// Maximum number of subjects that are remembered for one limit. Further ones share one record.
const SUBJECTS_MAX: usize = 256;
/// Time between two refusals of one subject. A refusal costs about as much as a write, so a client
/// that retries at once would otherwise keep the member as busy as before.
const REFUSAL_INTERVAL_MS: u64 = 5;
/// Longest delay of a refusal. It is short enough for the error to arrive before usual deadlines.
const REFUSAL_DELAY_MAX_MS: u64 = 500;

/// The start of the message of every [`Refusal`].
const MESSAGE_PREFIX: &str = "etcdserver: exceeded limit ";

/// The response to a request that is over an enforced limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// `ResourceExhausted`, with the name of the limit.
    pub error: api::Error,
    /// How long to wait before sending the error.
    pub delay_ms: u64,
    /// Whether the limit counts history, so that a compaction may end the refusals.
    pub counts_history: bool,
}

/// Returns whether `error` is that of a [`Refusal`].
pub fn is_refusal(error: &api::Error) -> bool {
    error.message().starts_with(MESSAGE_PREFIX)
}

/// Returns the error for a transaction that visits a key more than [`PASSES_MAX`] times.
pub(super) fn too_many_passes(rule: &Rule) -> api::Error {
    let text = format!(
        "{MESSAGE_PREFIX}\"{}\": a transaction may compare, read or delete the same key \
         {PASSES_MAX} times; remove the repetitions, or read outside the transaction",
        rule.name,
    );
    api::Error::Coded(api::Code::ResourceExhausted, text.into())
}

/// A limit that one request is over.
pub(super) struct Violation<'a> {
    pub rule: &'a Rule,
    pub resource: Resource,
    pub max: u64,
    /// The prefix, or the name of the client.
    pub subject: &'a [u8],
}

impl Violation<'_> {
    fn error(&self) -> api::Error {
        let kind = match self.rule.selector {
            Selector::Prefix(_) | Selector::EachChildOf(_) => "prefix",
            Selector::Client(NameKind::User, _) => "user",
            Selector::Client(NameKind::Certificate, _) => "certificate",
        };
        let (verb, unit, remedy) = match self.resource {
            Resource::Bytes => ("store", "bytes including history", "delete keys and compact"),
            Resource::Keys => ("have", "keys", "delete keys"),
            Resource::Requests => ("send", "requests per second", "slow down, scan fewer keys"),
            Resource::WriteBytes => ("write", "bytes per second", "slow down"),
            Resource::Watchers => ("have", "watchers", "cancel some"),
            Resource::Leases => ("have", "leases", "revoke some"),
        };

        let text = format!(
            "{MESSAGE_PREFIX}\"{}\": {kind} \"{}\" may {verb} {} {unit}; {remedy}, or raise the limit",
            self.rule.name,
            shorten(self.subject).escape_ascii(),
            self.max,
        );
        api::Error::Coded(api::Code::ResourceExhausted, text.into())
    }
}

/// The requests over each limit, by rule name and resource. It outlasts reloads of the rules.
#[derive(Clone, Debug, Default)]
pub(super) struct Excesses(BTreeMap<(Arc<str>, Resource), Excess>);

#[derive(Clone, Debug, Default)]
struct Excess {
    total: u64,
    /// The subjects that were recently over the limit. `None` stands for those that did not fit.
    subjects: BTreeMap<Option<Vec<u8>>, Episode>,
}

/// A run of one subject's requests over a limit, with no gap of [`MEMORY_MS`].
#[derive(Clone, Debug, Default)]
struct Episode {
    requests: u64,
    last_ms: u64,
    next_warning_ms: u64,
    next_refusal_ms: u64,
}

impl Excesses {
    /// Counts and logs a violation.
    ///
    /// # Errors
    /// The limit is enforced.
    pub fn record(&mut self, now_ms: u64, violation: &Violation<'_>) -> Result<(), Refusal> {
        let Violation { rule, resource, max, subject } = *violation;
        let excess = self.0.entry((rule.name.clone(), resource)).or_default();
        excess.total += 1;

        let mut key = Some(shorten(subject).to_vec());
        if excess.subjects.len() >= SUBJECTS_MAX && !excess.subjects.contains_key(&key) {
            key = None;
        }
        let episode = excess.subjects.entry(key).or_default();
        episode.requests += 1;
        episode.last_ms = now_ms;

        if now_ms >= episode.next_warning_ms {
            episode.next_warning_ms = now_ms + MEMORY_MS;
            tracing::warn!(
                limit = &*rule.name,
                resource = resource.name(),
                max,
                subject = %shorten(subject).escape_ascii(),
                enforced = rule.is_enforced,
                requests = episode.requests,
                "requests exceed a limit"
            );
        }

        if !rule.is_enforced {
            return Ok(());
        }
        let delay_ms = episode.next_refusal_ms.saturating_sub(now_ms).min(REFUSAL_DELAY_MAX_MS);
        episode.next_refusal_ms = now_ms + delay_ms + REFUSAL_INTERVAL_MS;
        Err(Refusal {
            error: violation.error(),
            delay_ms,
            counts_history: resource == Resource::Bytes,
        })
    }

    /// Returns the number of requests that have ever been over a limit.
    pub fn total(&self, rule: &Rule, resource: Resource) -> u64 {
        self.0.get(&(rule.name.clone(), resource)).map_or(0, |excess| excess.total)
    }

    /// Returns the subjects that were recently over a limit, each with its number of such requests.
    pub fn recent(&self, rule: &Rule, resource: Resource) -> BTreeMap<&[u8], u64> {
        let excess = self.0.get(&(rule.name.clone(), resource));
        let episodes = excess.into_iter().flat_map(|excess| &excess.subjects);
        episodes.filter_map(|(name, episode)| Some((name.as_deref()?, episode.requests))).collect()
    }

    /// Forgets the rules that are not among `new`, and the episodes of those that have changed.
    pub fn on_reload(&mut self, old: &[Rule], new: &[Rule]) {
        self.0.retain(|(name, _), excess| {
            let Some(rule) = new.iter().find(|rule| rule.name == *name) else { return false };
            if !old.contains(rule) {
                excess.subjects.clear();
            }
            true
        });
    }

    /// Forgets the episodes that have ended.
    pub fn expire(&mut self, now_ms: u64) {
        for excess in self.0.values_mut() {
            excess.subjects.retain(|_, episode| now_ms < episode.last_ms + MEMORY_MS);
        }
    }
}
