//! Counts the requests that three members with the default flags send to the store.

use super::point;
use super::uploader::{At, FIRST_TERM};
use api::ClusterId;
use archive::SimStore;
use archive::format::WriteKeys;
use archive::upload::{Config, Source as _, Uploader, Worker};
use store::capture::{Delta, Point};

const HOUR_MS: u64 = 3_600_000;
/// The simulated period, which is one snapshot interval.
const HOURS: u64 = 6;
const DEFAULT_BUFFER_BYTES: usize = 256 << 20;
const DATABASE_BYTES: u64 = 16 << 20;

fn uploader(nonce: u32, buffer_bytes: usize, base: Point) -> Uploader {
    let config = Config {
        cluster_id: ClusterId(1),
        nonce,
        key_id: 0,
        may_follow_encrypted: false,
        may_follow_signed: false,
        interval_ms: 10_000,
        snapshot_interval_ms: HOURS * HOUR_MS,
        check_interval_ms: HOUR_MS,
        retention_ms: 72 * HOUR_MS,
        buffer_bytes,
    };
    Uploader::new(config, base)
}

/// Runs a cluster with one write a second, or none. Checks the loss window and the buffers.
fn run(duration_ms: u64, is_busy: bool, buffer_bytes: usize) -> SimStore {
    let store = SimStore::default();
    let keys = WriteKeys::default();
    let mut position = 2;
    let mut members = [0, 1, 2].map(|nonce| uploader(nonce, buffer_bytes, point(position)));

    for ms in (1000..duration_ms).step_by(1000) {
        position += u64::from(is_busy);
        store.set_time(ms);
        let source = At {
            point: point(position),
            ms,
            term_starts: vec![1],
            database_bytes: DATABASE_BYTES,
            is_unconfirmed: false,
        };
        let now = source.now();
        let worker = Worker { store: &store, source: &source, keys: &keys };

        for (n, member) in members.iter_mut().enumerate() {
            let is_leader = n == 0;
            member.set_leader(now, is_leader);
            if is_busy {
                let deltas = vec![Delta { point: source.point, writes: Vec::new() }];
                member.record_applied(now, is_leader.then_some(FIRST_TERM), deltas);
            }

            while let Some(task) = member.poll(now) {
                let kind = task.kind();
                member.complete(now, kind, worker.run(task));
            }
            assert_eq!(member.status(now).overflows, 0);
        }
        assert!(members[0].status(now).age_ms <= 10_000);
    }
    store
}

/// Returns the price of 30 days of requests in S3 Standard, where deletions are free.
fn dollars_per_month(is_busy: bool) -> f64 {
    let store = run(HOURS * HOUR_MS, is_busy, DEFAULT_BUFFER_BYTES);
    assert!(store.read_bytes() < DATABASE_BYTES, "the checks have downloaded the snapshot");

    let dollars = store.lists_and_puts() as f64 * 5e-6 + store.reads() as f64 * 0.4e-6;
    dollars * (30 * 24 / HOURS) as f64
}

#[test]
fn busy_cluster_costs_under_three_dollars_a_month() {
    // Retention adds about ten cents once it has begun.
    let dollars = dollars_per_month(true);
    assert!(dollars < 2.4, "{dollars}");
}

#[test]
fn idle_cluster_pays_only_for_watching_the_store() {
    let dollars = dollars_per_month(false);
    assert!(dollars < 1.1, "{dollars}");
}

#[test]
fn buffers_that_fill_within_an_interval_do_not_overflow() {
    run(60_000, true, 1400);
}
