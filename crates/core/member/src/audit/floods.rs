//! Summarizes floods of rejected requests, which need no credentials and would fill the disk.

use super::record::{Event, Record};
use std::collections::BTreeMap;

/// Time from the first rejected request until the summaries are due and the allowances are renewed.
const WINDOW_MS: u64 = 60_000;
/// Bytes of rejected requests that are logged per source and window: about 100 ordinary lines.
const SOURCE_BYTES_MAX: usize = 32 << 10;
/// Number of sources from which further hosts share one allowance. Users and certificates always
/// get their own, because only the operator can create them.
const SOURCES_MAX: usize = 32;

/// The client to which a rejected request is charged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    User(String),
    Certificate(String),
    /// An IP address without the port, so that reconnecting does not renew the allowance.
    Host(String),
    /// The hosts for which there was no space.
    OtherHosts,
}

impl Source {
    /// Returns the source of a rejected request, or `None` if `record` must never be summarized.
    pub fn of(record: &Record) -> Option<Source> {
        if !record.is_rejected() {
            return None;
        }
        if let Some(user) = &record.user {
            return Some(Source::User(user.clone()));
        }

        let Some(origin) = &record.origin else { return Some(Source::OtherHosts) };
        if let Some(name) = origin.common_name.as_ref().or(origin.uris.first()) {
            return Some(Source::Certificate(name.clone()));
        }

        let address = origin.address.as_deref().unwrap_or("unix");
        let host = address.rsplit_once(':').map_or(address, |(host, _port)| host);
        Some(Source::Host(host.to_owned()))
    }
}

/// Counts each source's rejected requests in the current window.
#[derive(Debug, Default)]
pub struct Floods {
    sources: BTreeMap<Source, Usage>,
    window_end_ms: u64,
}

#[derive(Debug, Default)]
struct Usage {
    logged_bytes: usize,
    omitted_requests: u64,
}

impl Floods {
    /// Returns whether a line of `len` bytes is logged. Otherwise it is counted for the summary.
    pub fn admit(&mut self, now_ms: u64, mut source: Source, len: usize) -> bool {
        if self.sources.is_empty() {
            self.window_end_ms = now_ms + WINDOW_MS;
        }

        let is_new_host = matches!(source, Source::Host(_)) && !self.sources.contains_key(&source);
        if is_new_host && self.sources.len() >= SOURCES_MAX {
            source = Source::OtherHosts;
        }

        let usage = self.sources.entry(source).or_default();
        if usage.logged_bytes >= SOURCE_BYTES_MAX {
            usage.omitted_requests += 1;
            return false;
        }
        usage.logged_bytes += len;
        true
    }

    /// Returns whether it is time to call [`Floods::end_window`].
    pub fn is_due(&self, now_ms: u64) -> bool {
        !self.sources.is_empty() && now_ms >= self.window_end_ms
    }

    /// Renews the allowances, and returns a summary for each source that has exceeded its own.
    pub fn end_window(&mut self) -> Vec<Record> {
        let mut summaries = Vec::new();

        for (source, usage) in std::mem::take(&mut self.sources) {
            if usage.omitted_requests == 0 {
                continue;
            }

            let mut summary = Record::of_event(Event::Rejected);
            match source {
                Source::User(name) => summary.add("user", name),
                Source::Certificate(name) => summary.add("certificate", name),
                Source::Host(host) => summary.add("address", host),
                Source::OtherHosts => {}
            }
            summary.add("requests", usage.omitted_requests);
            summaries.push(summary);
        }
        summaries
    }
}
