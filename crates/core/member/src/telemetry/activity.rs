//! Finds the busiest clients and key prefixes, and remembers slow requests, in bounded memory.
//!
//! Traffic is counted only while reports are being requested, so that requests do not pay for it
//! otherwise. A report covers the current period and the previous one.

use crate::Request;
use api::pb::etcdserverpb::{TxnRequest, request_op};
use api::pb::oxetcdpb::{ActivityResponse, SlowRequest, Traffic};
use api::usage::{NAME_MAX, ROWS_MAX, directory, shorten};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// Length of one counting period.
const PERIOD_MS: u64 = 10_000;
/// How long counting continues after a report.
const COUNT_FOR_MS: u64 = 60_000;
/// Maximum number of clients, and of prefixes, per period. A full table drops its less busy half.
const NAMES_MAX: usize = 1024;
/// Number of transferred bytes that weigh as much as one request when traffic is ranked.
pub const REQUEST_BYTES: u64 = 4096;

/// The recent traffic of one member.
#[derive(Debug, Default)]
pub struct Activity {
    count_until_ms: u64,
    previous: Period,
    current: Period,
    /// Slow requests and the times when they ended, newest first.
    slow: VecDeque<(u64, SlowRequest)>,
}

#[derive(Debug, Default)]
struct Period {
    start_ms: u64,
    clients: Table,
    prefixes: Table,
}

#[derive(Clone, Debug, Default)]
struct Table(BTreeMap<Bytes, Traffic>);

impl Table {
    fn add(&mut self, name: &[u8], more: &Traffic) {
        let name = shorten(name);
        if let Some(sum) = self.0.get_mut(name) {
            sum.requests += more.requests;
            sum.received_bytes += more.received_bytes;
            sum.sent_bytes += more.sent_bytes;
            return;
        }

        if self.0.len() == NAMES_MAX {
            let kept = std::mem::take(self).busiest(NAMES_MAX / 2);
            self.0.extend(kept.into_iter().map(|sum| (sum.name.clone(), sum)));
        }

        let name = Bytes::copy_from_slice(name);
        self.0.insert(name.clone(), Traffic { name, ..*more });
    }

    fn busiest(self, limit: usize) -> Vec<Traffic> {
        let mut all: Vec<Traffic> = self.0.into_values().collect();
        all.sort_by_key(|sum| {
            std::cmp::Reverse(sum.requests * REQUEST_BYTES + sum.received_bytes + sum.sent_bytes)
        });
        all.truncate(limit);
        all
    }

    fn report_with(&self, other: &Table) -> Vec<Traffic> {
        let mut both = self.clone();
        for (name, sum) in &other.0 {
            both.add(name, sum);
        }
        both.busiest(ROWS_MAX)
    }
}

impl Activity {
    /// Adds `traffic` to `client` and, unless it is empty, to `prefix`. Returns `false` if counting
    /// has ended, so that the caller can stop calling until the next report.
    pub fn record(&mut self, now_ms: u64, client: &str, prefix: &[u8], traffic: &Traffic) -> bool {
        if now_ms >= self.count_until_ms {
            return false;
        }

        self.rotate(now_ms);
        self.current.clients.add(client.as_bytes(), traffic);
        if !prefix.is_empty() {
            self.current.prefixes.add(prefix, traffic);
        }
        true
    }

    /// Remembers a slow request that has just ended.
    pub fn record_slow(&mut self, now_ms: u64, mut slow: SlowRequest) {
        let len = slow.request.floor_char_boundary(NAME_MAX);
        slow.request = slow.request[..len].to_owned();

        self.slow.push_front((now_ms, slow));
        self.slow.truncate(ROWS_MAX);
    }

    /// Returns the traffic and the slow requests, and starts or prolongs counting.
    pub fn report(&mut self, now_ms: u64) -> ActivityResponse {
        let was_counting = now_ms < self.count_until_ms;
        self.count_until_ms = now_ms + COUNT_FOR_MS;

        if !was_counting {
            self.previous = Period { start_ms: now_ms, ..Period::default() };
            self.current = Period { start_ms: now_ms, ..Period::default() };
        }
        self.rotate(now_ms);

        let aged = |(end_ms, slow): &(u64, SlowRequest)| SlowRequest {
            age_ms: now_ms.saturating_sub(*end_ms),
            ..slow.clone()
        };
        ActivityResponse {
            window_ms: now_ms.saturating_sub(self.previous.start_ms),
            clients: self.previous.clients.report_with(&self.current.clients),
            prefixes: self.previous.prefixes.report_with(&self.current.prefixes),
            slow_requests: self.slow.iter().map(aged).collect(),
            ..ActivityResponse::default()
        }
    }

    fn rotate(&mut self, now_ms: u64) {
        while now_ms >= self.current.start_ms + PERIOD_MS {
            let next = Period { start_ms: self.current.start_ms + PERIOD_MS, ..Period::default() };
            self.previous = std::mem::replace(&mut self.current, next);
        }
    }
}

/// Returns whether the gRPC method at `path` is one that the console and `top` poll. Their polls do
/// not count as traffic, because the observer would be the busiest client of a quiet cluster.
pub fn is_monitoring(path: &str) -> bool {
    const POLLED: [&str; 3] = [
        "/etcdserverpb.Maintenance/Status",
        "/etcdserverpb.Cluster/MemberList",
        "/etcdserverpb.Lease/LeaseLeases",
    ];
    POLLED.contains(&path) || path.starts_with("/oxetcdpb.Usage/")
}

/// Returns the prefix under which a request is counted: up to two directories of its first key, or
/// the key itself if it is in none. It is empty for a request without keys.
pub fn prefix_of(request: &Request) -> &[u8] {
    let key = shorten(match request {
        Request::Range(r) => &r.key,
        Request::Put(r) => &r.key,
        Request::DeleteRange(r) => &r.key,
        Request::Txn(r) => first_key(r).unwrap_or_default(),
        _ => &[],
    });

    let Some(top_directory) = directory(key, 0) else { return key };
    directory(key, top_directory.len()).unwrap_or(top_directory)
}

fn first_key(txn: &TxnRequest) -> Option<&[u8]> {
    let mut keys = txn.success.iter().filter_map(|op| match op.request.as_ref()? {
        request_op::Request::RequestRange(r) => Some(&r.key),
        request_op::Request::RequestPut(r) => Some(&r.key),
        request_op::Request::RequestDeleteRange(r) => Some(&r.key),
        request_op::Request::RequestTxn(_) => None,
    });

    let compared_key = txn.compare.first().map(|compare| &compare.key);
    keys.next().or(compared_key).map(|key| &key[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    static ONE: Traffic =
        Traffic { name: Bytes::new(), requests: 1, received_bytes: 10, sent_bytes: 20 };

    #[test]
    fn traffic_is_counted_only_after_a_report_and_then_expires() {
        let mut activity = Activity::default();
        assert!(!activity.record(5, "a", b"", &ONE));
        assert_eq!(activity.report(1000).window_ms, 0);
        assert!(activity.record(2000, "a", b"", &ONE) && activity.record(12_000, "a", b"", &ONE));

        let mut requests = |now_ms| {
            let report = activity.report(now_ms);
            (report.window_ms, report.clients.first().map(|client| client.requests))
        };
        assert_eq!(requests(13_000), (12_000, Some(2)));
        assert_eq!(requests(22_000), (11_000, Some(1)));
        assert_eq!(requests(50_000), (19_000, None));

        assert!(!activity.record(50_000 + COUNT_FOR_MS, "a", b"", &ONE));
    }

    #[test]
    fn busy_name_survives_a_flood_of_long_distinct_names() {
        let mut activity = Activity::default();
        activity.report(0);

        for n in 0..20_000 {
            let name = if n % 100 == 0 { "busy".into() } else { format!("{n:<1000}") };
            activity.record(1, &name, name.as_bytes(), &ONE);
            activity.record_slow(1, SlowRequest { request: name, ..SlowRequest::default() });
            assert!(activity.current.prefixes.0.len() <= NAMES_MAX);
        }

        let report = activity.report(2);
        assert_eq!(
            (&report.prefixes[0].name[..], report.prefixes[0].requests),
            (&b"busy"[..], 200)
        );
        assert_eq!((report.clients.len(), report.slow_requests.len()), (ROWS_MAX, ROWS_MAX));
        assert_eq!(
            (report.clients[1].name.len(), report.slow_requests[0].request.len()),
            (NAME_MAX, NAME_MAX)
        );
    }

    #[test]
    fn prefixes_have_at_most_two_levels() {
        for (key, prefix) in
            [("/registry/pods/ns/a", "/registry/pods/"), ("a/b", "a/"), ("/a", "/a"), ("", "")]
        {
            let put = api::pb::etcdserverpb::PutRequest { key: key.into(), ..Default::default() };
            assert_eq!(prefix_of(&Request::Put(put)), prefix.as_bytes());
        }
    }
}
