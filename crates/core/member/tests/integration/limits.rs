//! Tests the limiter against a real store, on a simulated clock.

use crate::tuning::{boot, disk};
use api::pb::etcdserverpb as pb;
use api::recipes::op;
use driver::Driver;
use member::access::Requester;
use member::limits::{Demand, Limiter, NameKind, Permit, Refusal, Resource, Rule, Selector};
use member::{Autopilot, Policy, Principal, Request, Tuning};
use pb::request_op::Request as Op;

struct Fixture {
    driver: Driver,
    limiter: Limiter,
    user: &'static str,
}

fn rule(resource: Resource, max: u64) -> Rule {
    let selector = match resource.is_storage() {
        true => Selector::EachChildOf("/t/".into()),
        false => Selector::Client(NameKind::User, "*".into()),
    };
    let maximums = vec![(resource, max)];
    Rule { name: "test".into(), is_enforced: true, selector, except: vec!["free".into()], maximums }
}

fn put(key: &str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![b'1'; bytes].into(),
        ..Default::default()
    }
}

fn get(key: &'static str) -> Op {
    Op::RequestRange(pb::RangeRequest { key: key.into(), ..Default::default() })
}

fn delete(key: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() }
}

fn txn(success: Vec<Op>, failure: Vec<Op>) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: Vec::new(),
        success: success.into_iter().map(op).collect(),
        failure: failure.into_iter().map(op).collect(),
    }
}

impl Fixture {
    fn new(rules: &[Rule]) -> Fixture {
        let mut driver = Driver::boot(boot(disk(), Tuning::default())).unwrap();
        driver.advance(1000);

        let mut limiter = Limiter::default();
        limiter.set_rules(rules.into());
        Fixture { driver, limiter, user: "alice" }
    }

    fn demand(&self, request: &Request) -> Option<Demand> {
        let applied = self.driver.member.applied();
        Demand::of(self.limiter.rules(), &Principal::Anonymous, request, applied, 128)
    }

    fn admit(&mut self, demand: Demand) -> Result<Permit, Refusal> {
        let requester = Requester { user: Some(self.user), origin: None };
        self.limiter.admit(self.driver.now_ms, requester, demand, self.driver.member.applied())
    }

    fn begin_put(&mut self, key: &str, bytes: usize) -> Result<Permit, Refusal> {
        self.admit(self.demand(&Request::Put(put(key, bytes))).unwrap())
    }

    fn release(&mut self, permit: Permit) {
        self.limiter.release(permit, self.driver.member.applied());
    }

    /// Executes `request` if the limits admit it, and returns whether they did.
    fn call(&mut self, request: Request) -> bool {
        let admitted = self.demand(&request).map(|demand| self.admit(demand));
        let Ok(permit) = admitted.transpose() else { return false };

        self.driver.submit("client", request);
        self.driver.take_response("client").unwrap().unwrap();
        if let Some(permit) = permit {
            self.release(permit);
        }
        true
    }

    fn put(&mut self, key: &str, bytes: usize) -> bool {
        self.call(Request::Put(put(key, bytes)))
    }

    fn compact(&mut self, behind: i64) {
        let revision = self.driver.member.applied().revision().0 - behind;
        self.call(Request::Compact(pb::CompactionRequest { revision, physical: false }));

        for _ in 0..10 {
            self.driver.advance(100);
            self.driver.finish_jobs();
        }
    }
}

#[test]
fn history_counts_until_it_is_compacted() {
    let mut fixture = Fixture::new(&[rule(Resource::Bytes, 3500)]);
    for is_accepted in [true, true, true, false] {
        assert_eq!(fixture.put("/t/a/k", 1000), is_accepted);
    }
    assert!(fixture.put("/t/b/k", 1000) && fixture.put("/t/free/k", 9000));

    // A put that keeps the value stores it again.
    assert!(!fixture.call(Request::Put(pb::PutRequest { ignore_value: true, ..put("/t/a/k", 0) })));

    assert!(fixture.call(Request::DeleteRange(delete("/t/a/k"))));
    assert!(!fixture.put("/t/a/k", 1000));
    fixture.compact(0);
    assert!(fixture.put("/t/a/k", 3000));
}

#[test]
fn sums_in_the_index_match_a_scan() {
    let mut fixture = Fixture::new(&[]);

    for round in 0..4 {
        for n in 0..3000 {
            // Every third write goes to a hot key, whose history then has several chunks.
            let id = if n % 3 == 0 { 7 } else { (n * 7919 + round * 131) % 9000 };
            let key = format!("/t/{}/{id}", id % 5);
            let request = match n % 11 {
                0 => Request::DeleteRange(delete(&key)),
                _ => Request::Put(put(&key, n % 50)),
            };

            fixture.driver.enqueue("writer", request);
            if n % 100 == 99 {
                fixture.driver.run();
            }
        }
        fixture.compact(700);

        let applied = fixture.driver.member.applied();
        for prefix in ["", "/t/2/", "/t/2/7", "/t/4/8", "/a", "/z"] {
            let request = api::pb::oxetcdpb::SizeRequest { prefix: prefix.into(), depth: 1 };
            let scanned = applied.prefix_sizes(&request, &|_| ()).total.unwrap();
            let summed = applied.stored_under(prefix.as_bytes());
            assert_eq!(summed.keys, scanned.keys, "{prefix}");
            assert_eq!(summed.bytes, scanned.bytes + scanned.history_bytes, "{prefix}");
        }
    }
}

#[test]
fn writes_in_flight_count_even_across_a_reload() {
    let mut fixture = Fixture::new(&[rule(Resource::Keys, 1)]);
    let in_flight = fixture.begin_put("/t/a/1", 1).unwrap();
    assert!(!fixture.put("/t/a/2", 1));

    fixture.limiter.set_rules([rule(Resource::Bytes, 1000), rule(Resource::Keys, 1)].into());
    assert!(!fixture.put("/t/a/2", 1));

    fixture.release(in_flight);
    assert!(fixture.put("/t/a/2", 1));
    assert!(fixture.put("/t/a/2", 1), "an update adds no key");
}

#[test]
fn put_that_keeps_its_value_may_copy_one_that_is_in_flight() {
    let copy = Request::Put(pb::PutRequest { ignore_value: true, ..put("/t/a/k", 0) });
    let large = Request::Put(put("/t/a/k", 1000));

    for [first, second] in [[&copy, &large], [&large, &copy]] {
        let mut fixture = Fixture::new(&[rule(Resource::Bytes, 1500)]);
        let _in_flight = fixture.admit(fixture.demand(first).unwrap()).unwrap();
        assert!(fixture.admit(fixture.demand(second).unwrap()).is_err());
    }
}

#[test]
fn update_in_flight_keeps_its_key_counted_after_a_delete() {
    let mut fixture = Fixture::new(&[rule(Resource::Keys, 1)]);
    assert!(fixture.put("/t/a/1", 1));

    let _update = fixture.begin_put("/t/a/1", 1).unwrap();
    assert!(fixture.call(Request::DeleteRange(delete("/t/a/1"))));
    assert!(!fixture.put("/t/a/2", 1));
}

#[test]
fn transaction_counts_its_larger_branch_with_nested_ones() {
    let mut fixture = Fixture::new(&[rule(Resource::Keys, 1)]);
    let create = |key| Op::RequestPut(put(key, 1));

    let nested = Op::RequestTxn(txn(vec![], vec![create("/t/a/2")]));
    assert!(!fixture.call(Request::Txn(txn(vec![], vec![create("/t/a/1"), nested]))));
    assert!(fixture.call(Request::Txn(txn(vec![create("/t/a/1")], vec![create("/t/a/2")]))));
}

#[test]
fn only_transactions_that_delete_or_claim_a_compaction_pass_a_rate_of_zero() {
    let mut fixture = Fixture::new(&[rule(Resource::Requests, 0)]);
    let deletion = || Op::RequestDeleteRange(delete("k"));
    let claim = |bytes| Op::RequestPut(put("compact_rev_key", bytes));

    for (success, failure, passes) in [
        (deletion(), get("k"), true),
        (claim(7), get("compact_rev_key"), true),
        (get("k"), deletion(), false),
        (deletion(), Op::RequestTxn(txn(vec![deletion()], vec![get("k")])), false),
        (deletion(), get("other"), false),
        (deletion(), Op::RequestPut(put("k", 1)), false),
        (claim(1000), get("compact_rev_key"), false),
    ] {
        let request = Request::Txn(txn(vec![success], vec![failure]));
        assert_eq!(fixture.call(request.clone()), passes, "{request:?}");
    }
}

#[test]
fn observed_rate_counts_what_an_enforced_one_refuses() {
    for (is_enforced, expected_admitted) in [(true, 1100), (false, 10_000)] {
        let rules = [Rule { is_enforced, ..rule(Resource::Requests, 100) }];
        let mut fixture = Fixture::new(&rules);

        let mut admitted = 0;
        for _ in 0..10_000 {
            admitted += u64::from(fixture.begin_put("k", 1).is_ok());
            fixture.driver.now_ms += 1;
            fixture.limiter.tick(fixture.driver.now_ms);
        }

        // The allowance is ten seconds at the rate, and a burst of one more.
        assert_eq!(admitted, expected_admitted);
        assert_eq!(fixture.limiter.excess_total(&rules[0], Resource::Requests), 8900);
    }
}

#[test]
fn write_larger_than_the_bandwidth_passes_and_delays_the_next() {
    let mut fixture = Fixture::new(&[rule(Resource::WriteBytes, 1000)]);
    assert!(fixture.put("k", 5000));

    // A change of another limit does not forgive the excess.
    fixture.limiter.set_rules([rule(Resource::Keys, 1), rule(Resource::WriteBytes, 1000)].into());
    fixture.driver.advance(3900);
    assert!(!fixture.put("k", 1));
    assert!(fixture.call(Request::Txn(txn(vec![get("k")], vec![]))));

    fixture.user = "bob";
    assert!(fixture.put("k", 1));

    fixture.user = "alice";
    fixture.driver.advance(200);
    assert!(fixture.put("k", 1));
}

#[test]
fn repeated_refusals_are_delayed_by_at_most_half_a_second() {
    let mut fixture = Fixture::new(&[rule(Resource::Keys, 0)]);
    let mut delay_ms = |key| fixture.begin_put(key, 1).unwrap_err().delay_ms;

    let delays: Vec<u64> = (0..200).map(|_| delay_ms("/t/a/k")).collect();
    assert_eq!([delays[0], delays[1], delays[199]], [0, 5, 500]);
    assert_eq!(delay_ms("/t/b/k"), 0);
}

#[test]
fn new_rule_counts_the_watchers_that_already_exist() {
    let mut fixture = Fixture::new(&[]);
    let existing = fixture.admit(Demand::watcher()).unwrap();

    fixture.limiter.set_rules([rule(Resource::Watchers, 1)].into());
    assert!(fixture.admit(Demand::watcher()).is_err());

    fixture.release(existing);
    assert!(fixture.admit(Demand::watcher()).is_ok());
}

#[test]
fn deleted_keys_count_with_their_size_in_the_index() {
    let mut fixture = Fixture::new(&[rule(Resource::Bytes, 25_600)]);
    for n in 0..100 {
        let key = format!("/t/a/{n}");
        assert!(fixture.put(&key, 0));
        assert!(fixture.call(Request::DeleteRange(delete(&key))));
    }

    assert!(!fixture.put("/t/a/k", 0));
    fixture.compact(0);
    assert!(fixture.put("/t/a/k", 0));
}

fn compare_and_swap(key: &str, bytes: usize) -> Request {
    let mut swap = txn(vec![Op::RequestPut(put(key, bytes))], vec![]);
    swap.compare.push(pb::Compare {
        key: key.to_owned().into(),
        result: pb::compare::CompareResult::Greater as i32,
        ..Default::default()
    });
    Request::Txn(swap)
}

#[test]
fn full_prefix_allows_rewrites_up_to_twice_its_limit() {
    let mut fixture = Fixture::new(&[rule(Resource::Bytes, 3100)]);
    assert!(fixture.put("/t/a/k", 3000));

    assert!(!fixture.call(compare_and_swap("/t/a/new", 100)));
    assert!(!fixture.call(compare_and_swap("/t/a/k", 5000)));
    assert!(fixture.call(compare_and_swap("/t/a/k", 3300)));

    assert!(!fixture.call(compare_and_swap("/t/a/k", 3300)));
    fixture.compact(0);
    assert!(fixture.call(compare_and_swap("/t/a/k", 3300)));
}

#[test]
fn key_that_is_updated_in_a_loop_leaves_the_reserve_to_others() {
    let mut fixture = Fixture::new(&[rule(Resource::Bytes, 30_000)]);
    assert!(fixture.put("/t/a/hot", 1000) && fixture.put("/t/a/cold", 2000));

    assert!((0..100).any(|_| !fixture.call(compare_and_swap("/t/a/hot", 1000))));
    assert!(fixture.call(compare_and_swap("/t/a/cold", 2000)));
}

#[test]
fn deletions_and_auth_requests_have_a_bandwidth_of_their_own() {
    let name = "k".repeat(1000);
    let in_txn = txn(vec![Op::RequestDeleteRange(delete(&name))], vec![]);

    for request in [
        Request::DeleteRange(delete(&name)),
        Request::Txn(in_txn),
        Request::RoleAdd(pb::AuthRoleAddRequest { name }),
    ] {
        let mut fixture = Fixture::new(&[rule(Resource::WriteBytes, 1000)]);
        assert!(fixture.put("k", 100_000) && !fixture.put("k", 1));

        let results = (0..40).map(|_| fixture.admit(fixture.demand(&request).unwrap()));
        assert_eq!(results.filter(Result::is_ok).count(), 17);
    }
}

#[test]
fn write_may_scan_more_than_its_rate_up_to_a_cap() {
    let mut fixture = Fixture::new(&[rule(Resource::Requests, 5)]);
    fixture.user = "free";
    for n in 0..1000 {
        assert!(fixture.put(&format!("k{n}"), 1));
    }
    fixture.user = "alice";

    let scan = pb::Compare { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let deletion = txn(vec![Op::RequestDeleteRange(delete("missing"))], vec![]);
    let nested = txn(vec![Op::RequestTxn(deletion.clone())], vec![]);
    let claim = txn(vec![Op::RequestPut(put("compact_rev_key", 1))], vec![get("compact_rev_key")]);

    for mut request in [deletion, nested, claim] {
        request.compare = vec![scan.clone(); 110];
        assert!(!fixture.call(Request::Txn(request.clone())));

        request.compare.truncate(10);
        assert!(fixture.call(Request::Txn(request)));
    }
}

#[test]
fn autopilot_compacts_for_a_full_tenant_but_keeps_five_minutes_and_the_retention() {
    let hourly = Some(Policy::Periodic { period_ms: 3_600_000 });

    for (retention, is_refused, recovers) in
        [(None, true, true), (None, false, false), (hourly, true, false)]
    {
        let autopilot = Some(Autopilot { min_history_ms: 1000, ..Autopilot::default() });
        let mut config = boot(disk(), Tuning { autopilot, ..Tuning::default() });
        config.member.auto_compaction = retention;

        let mut fixture = Fixture::new(&[rule(Resource::Bytes, 1500)]);
        fixture.driver = Driver::boot(config).unwrap();
        fixture.driver.advance(1000);

        assert!(fixture.put("/t/a/k", 1000));
        assert!(fixture.call(Request::DeleteRange(delete("/t/a/k"))));
        if is_refused {
            assert!(fixture.begin_put("/t/a/k", 1000).unwrap_err().counts_history);
            fixture.driver.member.on_tenant_full();
        }

        for (seconds, is_writable) in [(299, false), (60, recovers)] {
            for _ in 0..seconds {
                fixture.driver.advance(1000);
                fixture.driver.finish_jobs();
            }
            assert_eq!(fixture.put("/t/a/k", 1000), is_writable);
        }
    }
}

/// Returns a transaction that compares `ranges`, and deletes a key that does not exist.
fn comparisons(ranges: impl Iterator<Item = (String, String)>) -> Request {
    let mut request = txn(vec![Op::RequestDeleteRange(delete("/missing"))], vec![]);
    for (key, end) in ranges {
        let compare = pb::Compare { key: key.into(), range_end: end.into(), ..Default::default() };
        request.compare.push(compare);
    }
    Request::Txn(request)
}

#[test]
fn any_limit_refuses_repeated_scans_of_keys_that_may_yet_be_put() {
    let key = |n: u32| format!("/t/a/{n:03}");

    for resource in [Resource::Keys, Resource::Watchers, Resource::Requests] {
        let mut fixture = Fixture::new(&[rule(resource, 100)]);
        assert!(fixture.call(comparisons((0..100).map(|n| (key(n), String::new())))));
        assert!(fixture.call(comparisons((0..100).map(|n| (key(n), key(n + 16))))));

        assert!(!fixture.call(comparisons((0..100).map(|n| (key(n), key(n + 17))))));
        assert!(!fixture.call(comparisons((0..17).map(|n| (key(n), "\0".into())))));
        assert!(fixture.call(comparisons((0..17).map(|_| (key(0), String::new())))));
        assert!(!fixture.call(Request::Txn(txn(vec![get("/t/a/k"); 17], vec![]))));
        assert!(!fixture.call(comparisons((0..17).map(|_| ("/".into(), "0".into())))));
        assert_eq!(fixture.limiter.excess_total(&rule(resource, 100), resource), 4);
    }
}

#[test]
fn scan_pays_for_the_puts_in_flight() {
    let mut fixture = Fixture::new(&[rule(Resource::Keys, 9000), rule(Resource::Requests, 100)]);
    fixture.user = "free";
    let _in_flight = Vec::from_iter((0..5000).map(|n| fixture.begin_put(&format!("/t/a/{n}"), 1)));

    fixture.user = "alice";
    let scan = comparisons((0..16).map(|_| ("/t/a/".into(), "/t/a0".into())));
    let results = (0..10).map(|_| fixture.admit(fixture.demand(&scan).unwrap()));
    assert_eq!(results.filter(Result::is_ok).count(), 2);
}

#[test]
fn lease_revocations_share_the_rate_of_deletions() {
    let mut fixture = Fixture::new(&[rule(Resource::Requests, 0)]);
    let revoke = Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 });

    let results = (0..200).map(|_| fixture.admit(fixture.demand(&revoke).unwrap()));
    assert_eq!(results.filter(Result::is_ok).count(), 100);
}

#[test]
fn reserve_that_is_full_of_live_data_can_be_freed_by_shrinking() {
    let mut fixture = Fixture::new(&[rule(Resource::Bytes, 1000)]);
    assert!(fixture.put("/t/a/k", 900));
    for bytes in [1500, 2100] {
        assert!(fixture.call(compare_and_swap("/t/a/k", bytes)));
        fixture.compact(0);
    }
    assert!(!fixture.call(compare_and_swap("/t/a/k", 2101)));

    assert!(fixture.call(compare_and_swap("/t/a/k", 1500)));
    assert!(!fixture.call(compare_and_swap("/t/a/k", 1400)));
    fixture.compact(0);
    assert!(fixture.call(compare_and_swap("/t/a/k", 1600)));
}
