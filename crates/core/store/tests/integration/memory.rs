//! Tests the store's memory estimate, and its limits on single requests.

use crate::world::{World, nested};
use api::pb::etcdserverpb as pb;
use api::{ClusterId, MemberId, Term};
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use store::watch::{Config, Effect, Hub, Input, StreamId};
use store::{Applied, Estimator, MemoryLimits, Options};

/// Returns a store that allows responses of 400 KB, with 100 values of 10 KB under `k`.
fn limited_world() -> World {
    let memory_limits = MemoryLimits { response: 400_000, state: 4_800_000 };
    let mut world = World::new(Options { memory_limits, ..Options::default() });
    for n in 0..100 {
        world.put(&format!("k{n:02}"), vec![7; 10_000]).unwrap();
    }
    world
}

fn estimator(state: &Applied) -> Estimator<'_> {
    Estimator { state, keep_going: &|_| true }
}

fn delete_all(prev_kv: bool) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv }
}

#[test]
fn index_estimate_survives_a_restart_and_falls_with_compaction() {
    let mut world = limited_world();
    world.flush();
    let full = world.publish().0.index_bytes();

    let mut world = world.restart(Options::default());
    assert_eq!(world.publish().0.index_bytes(), full);

    world.apply(|request| request.delete_range = Some(delete_all(false))).unwrap();
    world.put("a", "").unwrap();
    assert!(world.publish().0.index_bytes() > full);

    world.compact(103);
    assert!(world.publish().0.index_bytes() < full / 4);
}

#[test]
fn cost_of_a_deletion_includes_its_previous_values() {
    let (applied, _) = limited_world().publish();

    for prev_kv in [false, true] {
        let request = Some(nested(Request::RequestDeleteRange(delete_all(prev_kv))));
        let txn = pb::TxnRequest { failure: vec![pb::RequestOp { request }], ..Default::default() };

        let cost = estimator(&applied).deletion(&delete_all(prev_kv)).unwrap();
        assert_eq!(cost.memory() > 2_000_000, prev_kv);
        assert_eq!(estimator(&applied).txn(&txn), Ok(cost));
    }
}

#[test]
fn cost_of_a_range_follows_the_values_that_it_holds_at_once() {
    use pb::range_request::SortTarget;

    let (applied, _) = limited_world().publish();
    let values = |target: SortTarget, limit| {
        let range = pb::RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            sort_order: pb::range_request::SortOrder::Ascend as i32,
            sort_target: target as i32,
            limit,
            ..Default::default()
        };
        estimator(&applied).range_in_windows(&range, 100_000).unwrap() / 20_100
    };

    assert_eq!([values(SortTarget::Key, 3), values(SortTarget::Key, 0)], [3, 10]);
    assert_eq!([values(SortTarget::Mod, 3), values(SortTarget::Mod, 0)], [3, 100]);
    assert_eq!(values(SortTarget::Value, 3), 100);
}

#[test]
fn lease_takes_only_as_many_keys_as_its_expiry_can_delete() {
    let memory_limits = MemoryLimits { response: usize::MAX, state: 50_000 };
    let mut world = World::new(Options { memory_limits, ..Options::default() });
    for id in [1, 2] {
        let grant = pb::LeaseGrantRequest { id, ttl: 60 };
        world.apply(|request| request.lease_grant = Some(grant)).unwrap();
    }
    let put =
        |n: u32, lease| pb::PutRequest { key: n.to_string().into(), lease, ..Default::default() };
    for n in 0..100 {
        world.apply(|request| request.put = Some(put(n, 1))).unwrap();
    }
    let (applied, _) = world.publish();

    for (put, fits) in [(put(100, 1), false), (put(99, 1), true), (put(100, 2), true)] {
        assert_eq!(estimator(&applied).put(&put).is_ok(), fits);

        let request = Some(nested(Request::RequestPut(put)));
        let txn = pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() };
        assert_eq!(estimator(&applied).txn(&txn).is_ok(), fits);
    }
}

#[test]
fn roles_are_limited_until_one_is_deleted() {
    let mut world = limited_world();
    let name = |n: u32| format!("{n:030000}");
    for n in 0..14 {
        world.publish().0.check_auth_memory().unwrap();
        let add = pb::AuthRoleAddRequest { name: name(n) };
        world.apply(|request| request.auth_role_add = Some(add)).unwrap();
    }
    assert!(world.publish().0.check_auth_memory().is_err());

    let delete = pb::AuthRoleDeleteRequest { role: name(0) };
    world.apply(|request| request.auth_role_delete = Some(delete)).unwrap();
    world.publish().0.check_auth_memory().unwrap();
}

#[test]
fn large_range_is_served_only_in_parts() {
    let (applied, _) = limited_world().publish();
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };

    assert!(applied.range_encoded(&all, usize::MAX, &|_| true).is_err());
    assert!(applied.range_encoded(&all, 100_000, &|_| true).is_ok());

    let mut stream = applied.range_stream(&all, 10 << 20).unwrap();
    let chunks = std::iter::from_fn(|| {
        stream.plan_chunk(&applied).unwrap();
        stream.next_chunk(&applied, &|_| ()).unwrap()
    });
    assert_eq!(chunks.map(|chunk| chunk.kvs.len()).sum::<usize>(), 100);
}

#[test]
fn large_revision_is_delivered_if_there_is_memory() {
    assert_eq!(watch_large_deletion(true), [(100, false), (100, false), (1, false)]);
}

#[test]
fn large_revision_without_memory_cancels_only_the_watchers_that_need_its_values() {
    assert_eq!(watch_large_deletion(false), [(100, false), (0, true), (1, false)]);
}

/// Returns each watcher's number of events, and whether it was told that they are compacted.
fn watch_large_deletion(has_memory: bool) -> Vec<(usize, bool)> {
    let mut world = limited_world();
    world.apply(|request| request.delete_range = Some(delete_all(false))).unwrap();
    let (applied, _) = world.publish();
    let revision = applied.revision();

    let mut hub = Hub::new(Config {
        member_id: MemberId(1),
        cluster_id: ClusterId(1),
        revision: revision - 1,
        term: Term(1),
        max_request_bytes: 1 << 20,
        progress_interval_ms: 1000,
        outbox_max: 128,
    });
    let stream = StreamId(1);
    hub.handle(Input::Open { stream, now_ms: 0, jitter_ms: 0 }, &mut Vec::new());
    for (end, prev_kv) in [("l", false), ("l", true), ("k01", true)] {
        let key = "k".into();
        let create =
            pb::WatchCreateRequest { key, range_end: end.into(), prev_kv, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        hub.handle(Input::Request { stream, request, permitted: Ok(()) }, &mut Vec::new());
    }

    // All three watchers share the first history read.
    let mut effects = Vec::new();
    let mut responses = Vec::new();
    hub.handle(Input::Gap { revision, term: Term(1) }, &mut effects);
    while let Some(effect) = effects.pop() {
        match effect {
            Effect::Send { response, .. } => responses.push(response),
            Effect::SendBurst { burst, .. } => responses.extend(burst.responses()),
            Effect::ReadHistory { job } => {
                let mut result = job.run_throttled(&*applied, &|_| ()).unwrap();
                match result.large_read.take() {
                    Some(job) if has_memory => result = job.run(&*applied).unwrap(),
                    Some(_) => result.cancel_watchers(),
                    None => {}
                }
                hub.handle(Input::HistoryRead(result), &mut effects);
            }
        }
    }

    responses.sort_by_key(|response| response.watch_id);
    responses.iter().map(|r| (r.events.len(), r.compact_revision == revision.0 + 1)).collect()
}

#[test]
fn sorted_range_is_exact_or_refused() {
    use pb::range_request::{SortOrder, SortTarget};

    // All values fit in a response, but only about 100 pairs do.
    let memory_limits = MemoryLimits { response: 10_000, state: usize::MAX };
    let mut world = World::new(Options { memory_limits, ..Options::default() });
    for n in 0..300 {
        world.put(&format!("{:03}", n * 7 % 300), format!("{n:03}")).unwrap();
    }
    let (state, _) = world.publish();

    let newest = |target: SortTarget, limit, min_mod_revision| {
        let response = state.range(&pb::RangeRequest {
            key: "0".into(),
            range_end: "9".into(),
            sort_order: SortOrder::Descend as i32,
            sort_target: target as i32,
            limit,
            min_mod_revision,
            ..Default::default()
        });
        let response = response.ok()?;
        assert_eq!(response.count, 300);
        Some(response.kvs.iter().map(|kv| kv.mod_revision).collect::<Vec<_>>())
    };

    let last_three = Some(vec![301, 300, 299]);
    assert_eq!(newest(SortTarget::Mod, 3, 0), last_three);
    assert_eq!(newest(SortTarget::Mod, 0, 299), last_three);
    assert_eq!(newest(SortTarget::Mod, 1000, 299), last_three);
    assert_eq!(newest(SortTarget::Value, 3, 290), last_three);

    assert_eq!(newest(SortTarget::Mod, 0, 0), None);
    assert_eq!(newest(SortTarget::Mod, 200, 0), None);
    assert_eq!(newest(SortTarget::Value, 3, 0), None);
}
