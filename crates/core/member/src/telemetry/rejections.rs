//! Remembers the clients that a member has rejected recently, in bounded memory.
//!
//! Any host that reaches the client port can cause a rejection, and chooses the names in it. Each
//! reason therefore has its own limit, and the host with the most entries loses one first. A flood
//! from one host thus cannot hide a client on another.

use super::connections::{shortened, shortened_cause, shortened_certificate};
use api::pb::oxetcdpb::{ClientRejection, ClientReport};
use std::collections::BTreeMap;

/// Maximum number of clients that are kept for each reason.
const CLIENTS_PER_REASON: usize = 64;
/// Time for which a client is kept after its latest attempt, in milliseconds.
pub const RETENTION_MS: u64 = 3_600_000;

/// The rejected clients of one member. All times are milliseconds since the member started.
#[derive(Debug, Default)]
pub struct RejectionLog {
    /// The entries of each reason, in the order of their latest attempts.
    by_reason: BTreeMap<String, Vec<Entry>>,
    /// The latest attempt of any entry that was dropped for lack of room.
    dropped_ms: Option<u64>,
}

#[derive(Debug)]
struct Entry {
    latest_ms: u64,
    rejection: ClientRejection,
}

impl Entry {
    fn is_of_client(&self, other: &ClientRejection) -> bool {
        let own = &self.rejection;
        own.host == other.host && own.user == other.user && own.certificate == other.certificate
    }
}

impl RejectionLog {
    /// Counts one failed `attempt`. Its reason must come from a fixed set, never from the client.
    pub fn record(&mut self, now_ms: u64, attempt: &ClientRejection) {
        let mut rejection = ClientRejection {
            host: attempt.host.clone(),
            user: shortened(&attempt.user),
            certificate: attempt.certificate.as_ref().map(shortened_certificate),
            cause: attempt.cause.as_ref().map(shortened_cause),
            attempts: 1,
            age_ms: 0,
        };

        let reason = attempt.cause.as_ref().map(|cause| cause.reason.clone());
        let entries = self.by_reason.entry(reason.unwrap_or_default()).or_default();
        entries.retain(|entry| is_recent(now_ms, entry.latest_ms));

        if let Some(index) = entries.iter().position(|entry| entry.is_of_client(&rejection)) {
            rejection.attempts += entries.remove(index).rejection.attempts;
        }
        entries.push(Entry { latest_ms: now_ms, rejection });

        if entries.len() > CLIENTS_PER_REASON {
            let dropped = entries.remove(oldest_of_busiest_host(entries));
            self.dropped_ms = self.dropped_ms.max(Some(dropped.latest_ms));
        }
    }

    /// Returns a report that has only the rejections.
    pub fn report(&self, now_ms: u64) -> ClientReport {
        let entries = self.by_reason.values().flatten();
        let recent = entries.filter(|entry| is_recent(now_ms, entry.latest_ms));
        let mut rejections = Vec::from_iter(recent.map(|entry| ClientRejection {
            age_ms: now_ms.saturating_sub(entry.latest_ms),
            ..entry.rejection.clone()
        }));
        rejections.sort_by_key(|rejection| rejection.age_ms);

        ClientReport {
            rejections,
            rejections_window_ms: now_ms.min(RETENTION_MS),
            has_dropped_rejections: self.dropped_ms.is_some_and(|ms| is_recent(now_ms, ms)),
            ..ClientReport::default()
        }
    }
}

fn is_recent(now_ms: u64, at_ms: u64) -> bool {
    now_ms < at_ms + RETENTION_MS
}

/// Returns the index of the oldest entry among those of the hosts that have the most.
fn oldest_of_busiest_host(entries: &[Entry]) -> usize {
    let mut counts = BTreeMap::<&str, usize>::new();
    for entry in entries {
        *counts.entry(&entry.rejection.host).or_default() += 1;
    }

    let rank = |index: &usize| std::cmp::Reverse(counts[entries[*index].rejection.host.as_str()]);
    (0..entries.len()).min_by_key(rank).expect("a full list is not empty")
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::oxetcdpb::{ClientCertificate, RejectionCause};
    use api::usage::NAME_MAX;
    use prost::Message as _;

    fn attempt(host: &str, name: &str, reason: &str) -> ClientRejection {
        let certificate = ClientCertificate {
            name: name.into(),
            issuer: name.into(),
            issuer_key_id: name.into(),
            ..ClientCertificate::default()
        };
        ClientRejection {
            host: host.into(),
            user: name.into(),
            certificate: Some(certificate),
            cause: Some(RejectionCause { reason: reason.into(), error: name.into() }),
            ..ClientRejection::default()
        }
    }

    #[test]
    fn attempts_of_one_client_add_up_until_an_hour_has_none() {
        let mut log = RejectionLog::default();
        log.record(1000, &attempt("a", "app", "expired"));
        log.record(2000, &attempt("b", "app", "expired"));
        log.record(3000, &attempt("a", "app", "expired"));

        let rows = |log: &RejectionLog, now_ms| {
            let rejections = log.report(now_ms).rejections.into_iter();
            Vec::from_iter(rejections.map(|r| format!("{} {} {}", r.host, r.attempts, r.age_ms)))
        };
        assert_eq!(rows(&log, 5000), ["a 2 2000", "b 1 3000"]);
        assert_eq!(log.report(5000).rejections_window_ms, 5000);

        let later_ms = 3000 + RETENTION_MS;
        assert!(rows(&log, later_ms).is_empty());
        log.record(later_ms, &attempt("a", "app", "expired"));
        assert_eq!(rows(&log, later_ms), ["a 1 0"]);
    }

    #[test]
    fn flood_is_bounded_and_displaces_neither_another_host_nor_another_reason() {
        let mut log = RejectionLog::default();
        log.record(0, &attempt("api-server", "app", "unknown_authority"));
        log.record(0, &attempt("stranger", "app", "expired"));
        assert!(!log.report(0).has_dropped_rejections);

        for n in 0..1000 {
            let name = format!("{n:€<2000}");
            log.record(1, &attempt("stranger", &name, "unknown_authority"));
        }

        let report = log.report(2);
        assert_eq!(report.rejections.len(), CLIENTS_PER_REASON + 1);
        assert_eq!(report.rejections.iter().filter(|r| r.user == "app").count(), 2);
        assert!(report.rejections.iter().all(|r| r.encoded_len() < 6 * NAME_MAX));
        assert!(report.has_dropped_rejections);
        assert!(!log.report(1 + RETENTION_MS).has_dropped_rejections);
    }
}
