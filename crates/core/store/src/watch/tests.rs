//! Unit tests for the watch hub, and a randomized comparison with a simple model.

use super::*;
use crate::{Change, Error, Event, EventVisitor, History, Prev};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::{ClusterId, MemberId, Revision, Term};
use pb::watch_request::RequestUnion;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Default)]
struct FakeHistory {
    changes: Vec<Change>,
    compacted: i64,
    /// Number of `value_at` calls.
    looked_up: AtomicUsize,
}

impl FakeHistory {
    fn put(&mut self, key: &str) -> Change {
        self.put_value(key, Default::default())
    }

    fn put_value(&mut self, key: &str, value: bytes::Bytes) -> Change {
        let revision = self.changes.len() as i64 + 2;
        let kv = KeyValue {
            key: key.to_owned().into(),
            value,
            mod_revision: revision,
            version: 1,
            ..Default::default()
        };
        let change = Change {
            revision: Revision(revision),
            events: vec![Event::Put { kv: Arc::new(kv), prev: Prev::Unknown }].into(),
        };

        self.changes.push(change.clone());
        change
    }
}

/// Implements `History::scan` over `changes` for the fake histories. It covers at most seven
/// revisions per call, so that even short histories need several reads.
pub(super) fn scan(
    changes: &[Change],
    from: i64,
    to: i64,
    visit: EventVisitor<'_>,
) -> Result<i64, Error> {
    let found: Vec<_> =
        changes.iter().filter(|c| (from..=to).contains(&c.revision.0)).take(7).collect();
    found.iter().flat_map(|c| c.events.iter().cloned()).try_for_each(visit)?;
    Ok(found.get(6).map_or(to, |last| last.revision.0))
}

impl History for FakeHistory {
    fn revision(&self) -> Revision {
        Revision(self.changes.len() as i64 + 1)
    }
    fn compact_revision(&self) -> Revision {
        Revision(self.compacted)
    }
    fn scan(
        &self,
        from: Revision,
        to: Revision,
        _: usize,
        _: usize,
        visit: EventVisitor<'_>,
    ) -> Result<Revision, Error> {
        scan(&self.changes, from.0, to.0, visit).map(Revision)
    }
    fn value_at(&self, _key: &[u8], _revision: Revision) -> Result<Option<Arc<KeyValue>>, Error> {
        self.looked_up.fetch_add(1, Ordering::Relaxed);
        Ok(None)
    }
}

pub(super) const OUTBOX_MAX: usize = 128;
const S: StreamId = StreamId(1);

fn hub(revision: i64) -> Hub {
    let mut hub = Hub::new(Config {
        member_id: MemberId(1),
        cluster_id: ClusterId(2),
        revision: Revision(revision),
        term: Term(3),
        max_request_bytes: 1 << 20,
        progress_interval_ms: 1000,
        outbox_max: OUTBOX_MAX,
    });
    hub.handle(Input::Open { stream: S, now_ms: 0, jitter_ms: 0 }, &mut Vec::new());
    hub
}

fn send_request(hub: &mut Hub, union: RequestUnion) -> Vec<pb::WatchResponse> {
    let mut out = Vec::new();
    let request = pb::WatchRequest { request_union: Some(union) };
    hub.handle(Input::Request { stream: S, request, permitted: Ok(()) }, &mut out);
    sent(out)
}

fn sent(out: Vec<Effect>) -> Vec<pb::WatchResponse> {
    out.into_iter().flat_map(responses).collect()
}

/// Returns the responses that an effect sends.
fn responses(effect: Effect) -> Vec<pb::WatchResponse> {
    match effect {
        Effect::Send { response, .. } => vec![response],
        Effect::SendBurst { burst, .. } => burst.responses().collect(),
        Effect::ReadHistory { .. } => Vec::new(),
    }
}

fn create(key: &str, end: &str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        start_revision,
        ..Default::default()
    }
}

#[test]
fn invalid_create_is_rejected_with_go_cancel_reasons() {
    let mut h = hub(5);
    let reason = |h: &mut Hub, r| {
        let response = send_request(h, RequestUnion::CreateRequest(r)).remove(0);
        assert!(response.created && response.canceled && response.watch_id == -1);
        response.cancel_reason
    };

    assert_eq!(
        reason(&mut h, create("a", "", -1)),
        "etcdserver: mvcc: required revision has been compacted"
    );
    assert_eq!(reason(&mut h, create("b", "a", 0)), "mvcc: watcher range is empty");

    let with_id = pb::WatchCreateRequest { watch_id: 9, ..create("a", "", 0) };
    assert!(!send_request(&mut h, RequestUnion::CreateRequest(with_id.clone()))[0].canceled);
    assert_eq!(reason(&mut h, with_id), "mvcc: duplicate watch ID provided on the WatchStream");
}

#[test]
fn future_watcher_receives_nothing_before_start_revision() {
    let mut h = hub(1);
    let mut history = FakeHistory::default();
    send_request(&mut h, RequestUnion::CreateRequest(create("a", "", 4)));

    let mut out = Vec::new();
    for _ in 0..4 {
        let change = history.put("a");
        h.handle(
            Input::Published { revision: change.revision, term: Term(3), changes: vec![change] },
            &mut out,
        );
    }

    let revisions: Vec<i64> = sent(out).iter().map(|r| r.header.unwrap().revision).collect();
    assert_eq!(revisions, [4, 5]);
}

#[test]
fn watch_from_compacted_revision_is_created_then_canceled() {
    let mut h = hub(1);
    let mut history = FakeHistory::default();
    for _ in 0..9 {
        history.put("a");
    }
    history.compacted = 5;
    h.handle(Input::Gap { revision: history.revision(), term: Term(3) }, &mut Vec::new());

    let mut out = Vec::new();
    for start in [4, 5] {
        let request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create("a", "", start))),
        };
        h.handle(Input::Request { stream: S, request, permitted: Ok(()) }, &mut out);
    }

    let responses = run(&mut h, &history, out);
    assert!(responses[0].created && responses[1].created);
    assert!(
        responses[2].canceled
            && responses[2].compact_revision == 5
            && responses[2].cancel_reason.is_empty()
    );
    assert_eq!((responses[2].watch_id, responses[2].header.unwrap().revision), (0, 0));
    assert_eq!(responses[3].events[0].kv.as_ref().unwrap().mod_revision, 5);

    let again =
        send_request(&mut h, RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 }));
    assert!(again[0].canceled, "the client's cancel request must still get a response");
}

#[test]
fn single_watcher_history_read_loads_only_matching_previous_values() {
    let mut history = FakeHistory::default();
    for key in ["a", "b", "b", "a", "b"] {
        history.put(key);
    }
    let mut h = hub(history.revision().0);
    let mut out = Vec::new();

    let from_the_start = pb::WatchCreateRequest { prev_kv: true, ..create("a", "", 1) };
    let request =
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(from_the_start)) };
    h.handle(Input::Request { stream: S, request, permitted: Ok(()) }, &mut out);
    let Some(Effect::ReadHistory { job }) = out.pop() else {
        unreachable!("an unsynced watcher must trigger a history read")
    };

    assert!(h.only_waits_for_history());
    send_request(&mut h, RequestUnion::CreateRequest(create("b", "", 0)));
    assert!(!h.only_waits_for_history(), "the second watcher is synced and waits for changes");

    let read = job.run(&history).unwrap();
    assert_eq!(
        (history.looked_up.load(Ordering::Relaxed), read.changes.count_before(Revision(i64::MAX))),
        (2, 0)
    );
    out.clear();
    h.handle(Input::HistoryRead(read), &mut out);
    let revisions: Vec<_> =
        sent(out).remove(0).events.into_iter().map(|e| e.kv.unwrap().mod_revision).collect();
    assert_eq!(revisions, [2, 5]);
}

/// Runs history reads until the hub requests no more, and returns all responses sent.
fn run(h: &mut Hub, history: &FakeHistory, mut out: Vec<Effect>) -> Vec<pb::WatchResponse> {
    let mut all = Vec::new();
    while !out.is_empty() {
        let mut next = Vec::new();
        for effect in out {
            match effect {
                Effect::ReadHistory { job } => {
                    h.handle(Input::HistoryRead(job.run(history).unwrap()), &mut next)
                }
                effect => all.extend(responses(effect)),
            }
        }
        out = next;
    }
    all
}

#[test]
fn progress_is_reported_only_when_every_watcher_is_current() {
    let mut h = hub(3);
    let request_progress =
        |h: &mut Hub| send_request(h, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));

    assert!(
        request_progress(&mut h).is_empty(),
        "a stream without watchers must get no progress response"
    );

    send_request(&mut h, RequestUnion::CreateRequest(create("a", "", 0)));
    let response = request_progress(&mut h);
    assert_eq!((response[0].watch_id, response[0].header.unwrap().revision), (-1, 3));

    send_request(&mut h, RequestUnion::CreateRequest(create("a", "", 2)));
    assert!(
        request_progress(&mut h).is_empty(),
        "a stream with an unsynced watcher must get no progress response"
    );
}

#[test]
fn progress_request_is_answered_once_after_the_watcher_catches_up() {
    let mut history = FakeHistory::default();
    history.put("a");
    let mut h = hub(2);
    let tick = |h: &mut Hub, now_ms| {
        let mut out = Vec::new();
        h.handle(Input::Tick { now_ms }, &mut out);
        sent(out)
    };

    let mut out = Vec::new();
    let request_union = Some(RequestUnion::CreateRequest(create("a", "", 2)));
    let request = pb::WatchRequest { request_union };
    h.handle(Input::Request { stream: S, request, permitted: Ok(()) }, &mut out);
    send_request(&mut h, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    assert!(tick(&mut h, 10).is_empty(), "progress must not overtake the event");

    run(&mut h, &history, out);
    let response = tick(&mut h, 20).remove(0);
    assert_eq!((response.watch_id, response.header.unwrap().revision), (-1, 2));
    assert!(tick(&mut h, 30).is_empty());
}

#[test]
fn idle_watcher_receives_progress_notification() {
    let mut h = hub(3);
    send_request(
        &mut h,
        RequestUnion::CreateRequest(pb::WatchCreateRequest {
            progress_notify: true,
            ..create("a", "", 0)
        }),
    );

    let mut out = Vec::new();
    h.handle(Input::Tick { now_ms: 999 }, &mut out);
    assert!(out.is_empty());

    h.handle(Input::Tick { now_ms: 1000 }, &mut out);
    let r = sent(out).remove(0);
    assert!(r.watch_id == 0 && r.events.is_empty() && r.header.unwrap().revision == 3);
}

#[test]
fn tick_visits_an_idle_stream_once_per_progress_interval() {
    let mut h = hub(3);
    for stream in (100..199).map(StreamId) {
        h.handle(Input::Open { stream, now_ms: 0, jitter_ms: 0 }, &mut Vec::new());
    }

    for now_ms in (0..2500).step_by(10) {
        h.handle(Input::Tick { now_ms }, &mut Vec::new());
    }
    assert_eq!(h.counts().visits, 200);
}

#[test]
fn fragments_keep_events_whole_and_mark_all_but_the_last() {
    let big = KeyValue {
        key: "a".into(),
        value: vec![b'v'; 900 << 10].into(),
        mod_revision: 2,
        ..Default::default()
    };
    let event = Event::Put { kv: Arc::new(big), prev: Prev::None };
    let change =
        Change { revision: Revision(2), events: vec![event.clone(), event.clone(), event].into() };

    let mut h = hub(1);
    send_request(
        &mut h,
        RequestUnion::CreateRequest(pb::WatchCreateRequest {
            fragment: true,
            ..create("a", "", 0)
        }),
    );

    let mut out = Vec::new();
    h.handle(
        Input::Published { revision: Revision(2), term: Term(3), changes: vec![change] },
        &mut out,
    );

    let shape: Vec<(usize, bool)> =
        sent(out).iter().map(|r| (r.events.len(), r.fragment)).collect();
    assert_eq!(shape, [(1, true), (1, true), (1, false)]);
}

#[test]
fn event_matching_cost_is_logarithmic_in_range_watchers() {
    let mut h = hub(1);
    let mut history = FakeHistory::default();
    for n in 0..100_000 {
        let r = create(&format!("{n:06}"), &format!("{n:06}~"), 0);
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(r)) };
        h.handle(Input::Request { stream: S, request, permitted: Ok(()) }, &mut Vec::new());
    }
    h.handle(Input::Credit { stream: S, n: 100_000 }, &mut Vec::new());

    for (key, hits) in
        [("", 0), ("zzz", 0), ("050000", 1), ("050000x", 1), ("0500", 0), ("099999~", 0)]
    {
        let before = h.counts();
        let mut out = Vec::new();
        let change = history.put(key);
        h.handle(
            Input::Published { revision: change.revision, term: Term(3), changes: vec![change] },
            &mut out,
        );
        assert_eq!(out.len(), hits, "{key:?}");
        assert!(h.counts().visits - before.visits <= 40, "{key:?}");
    }
}

fn events_of(keys: &[(&str, usize)], revision: i64) -> Change {
    let event = |(key, size): &(&str, usize)| {
        let key = (*key).to_owned().into();
        let value = vec![b'v'; *size].into();
        Event::Put {
            kv: Arc::new(KeyValue { key, value, mod_revision: revision, ..Default::default() }),
            prev: Prev::None,
        }
    };
    Change { revision: Revision(revision), events: keys.iter().map(event).collect() }
}

#[test]
fn each_revision_yields_one_ordered_response_per_watcher() {
    let mut h = hub(1);
    for (key, end) in [("a", "c"), ("c", ""), ("b", "\0"), ("x", "z"), ("a", "c")] {
        send_request(&mut h, RequestUnion::CreateRequest(create(key, end, 0)));
    }

    let mut out = Vec::new();
    let change = events_of(&[("c", 1), ("b", 1), ("a", 1), ("bb", 1), ("d", 1)], 2);
    h.handle(
        Input::Published { revision: Revision(2), term: Term(3), changes: vec![change] },
        &mut out,
    );

    let keys = |r: &pb::WatchResponse| {
        r.events
            .iter()
            .map(|e| String::from_utf8_lossy(&e.kv.as_ref().unwrap().key).into_owned())
            .collect::<Vec<_>>()
    };
    let got: Vec<(i64, String)> =
        sent(out).iter().map(|r| (r.watch_id, keys(r).join(" "))).collect();
    let expected = [(0, "b a bb"), (1, "c"), (2, "c b bb d"), (4, "b a bb")]
        .map(|(id, keys)| (id, keys.to_owned()));
    assert_eq!(got, expected);
}

/// Both periodic and requested progress are reported only once the current revision has reached the
/// watcher's start revision.
#[test]
fn progress_is_never_reported_below_a_watchers_start() {
    let mut h = hub(3);
    let r = pb::WatchCreateRequest { progress_notify: true, ..create("a", "", 4) };
    send_request(&mut h, RequestUnion::CreateRequest(r));

    let mut out = Vec::new();
    h.handle(Input::Tick { now_ms: 1000 }, &mut out);
    assert!(out.is_empty(), "progress was reported below the start revision");
    assert!(
        send_request(&mut h, RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).is_empty()
    );

    h.handle(
        Input::Published {
            revision: Revision(4),
            term: Term(3),
            changes: vec![events_of(&[("b", 1)], 4)],
        },
        &mut out,
    );
    h.handle(Input::Tick { now_ms: 2000 }, &mut out);
    assert_eq!(sent(out)[0].header.unwrap().revision, 4);
    assert_eq!(
        send_request(&mut h, RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).len(),
        1
    );
}

#[test]
fn fragments_of_small_events_stay_below_limit() {
    use prost::Message as _;
    let mut h = hub(1);
    send_request(
        &mut h,
        RequestUnion::CreateRequest(pb::WatchCreateRequest {
            fragment: true,
            ..create("a", "", 0)
        }),
    );

    let mut out = Vec::new();
    let change = events_of(&[("a", 1); 200_000], 2);
    h.handle(
        Input::Published { revision: Revision(2), term: Term(3), changes: vec![change] },
        &mut out,
    );

    let parts = sent(out);
    assert!(parts.len() > 1 && parts.iter().all(|p| p.encoded_len() < (1 << 20) + (512 << 10)));
    assert_eq!(parts.iter().map(|p| p.events.len()).sum::<usize>(), 200_000);
}

#[test]
fn fragmenting_watchers_respect_outbox_limit() {
    let mut h = hub(1);
    let watchers = 2 * OUTBOX_MAX;
    for _ in 0..watchers {
        send_request(
            &mut h,
            RequestUnion::CreateRequest(pb::WatchCreateRequest {
                fragment: true,
                ..create("a", "", 0)
            }),
        );
    }
    h.handle(Input::Credit { stream: S, n: watchers }, &mut Vec::new());

    let mut history = FakeHistory::default();
    let mut out = Vec::new();
    h.handle(
        Input::Published { revision: Revision(2), term: Term(3), changes: vec![history.put("a")] },
        &mut out,
    );
    assert_eq!(h.counts().slow, watchers - OUTBOX_MAX);

    let mut seen = 0;
    let mut rounds = 0;
    while seen < watchers {
        let responses = run(&mut h, &history, std::mem::take(&mut out));
        assert!((1..=OUTBOX_MAX).contains(&responses.len()), "{} responses", responses.len());
        seen += responses.len();
        rounds += 1;
        h.handle(Input::Credit { stream: S, n: responses.len() }, &mut out);
    }
    assert_eq!((seen, rounds), (watchers, 2));
}

#[test]
fn burst_holds_one_slot_until_fully_read() {
    let mut h = hub(1);
    let mut history = FakeHistory::default();
    let watchers = 3 * OUTBOX_MAX;
    for _ in 0..watchers {
        send_request(&mut h, RequestUnion::CreateRequest(create("a", "", 0)));
    }

    let mut sent_after_credit = |taken: usize| {
        let change = history.put("a");
        let mut out = Vec::new();
        h.handle(Input::Credit { stream: S, n: taken }, &mut out);
        h.handle(
            Input::Published { revision: change.revision, term: Term(3), changes: vec![change] },
            &mut out,
        );
        sent(out).len()
    };

    assert_eq!(
        sent_after_credit(watchers),
        watchers,
        "one burst must serve more watchers than the outbox has slots"
    );
    for _ in 2..OUTBOX_MAX {
        assert_eq!(sent_after_credit(0), watchers);
    }

    assert_eq!(
        sent_after_credit(watchers),
        watchers,
        "reading the whole first burst must free its slot"
    );
    assert_eq!(
        sent_after_credit(watchers - 1),
        1,
        "a partially read burst must keep its slot, so one watcher fills the outbox"
    );
}

/// The transport closes a stream whose outbox overflows, so only responses to requests may exceed
/// the limit.
#[test]
fn unsolicited_responses_wait_for_outbox_capacity() {
    let mut h = hub(9);
    let mut history = FakeHistory::default();
    for _ in 0..8 {
        history.put("a");
    }

    for n in 0..1000 {
        let start = if n < 500 { 0 } else { 2 };
        send_request(
            &mut h,
            RequestUnion::CreateRequest(pb::WatchCreateRequest {
                progress_notify: true,
                ..create("a", "", start)
            }),
        );
    }
    history.compacted = 5;

    assert!(
        send_request(&mut h, RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).is_empty(),
        "a full outbox must suppress progress responses"
    );

    let mut notified = 0;
    let mut canceled = 0;
    let mut out = Vec::new();
    let mut waiting = 1000;
    for now_ms in 1000..1020 {
        h.handle(Input::Tick { now_ms }, &mut out);
        let responses = run(&mut h, &history, std::mem::take(&mut out));
        waiting += responses.len();
        assert!(
            now_ms == 1000 && responses.is_empty() || waiting <= OUTBOX_MAX,
            "{waiting} responses are queued, more than the outbox allows"
        );
        notified += responses.iter().filter(|r| !r.canceled).count();
        canceled += responses.iter().filter(|r| r.canceled).count();
        h.handle(Input::Credit { stream: S, n: waiting }, &mut out);
        waiting = 0;
    }

    assert_eq!(
        (notified, canceled),
        (500, 500),
        "every watcher must eventually be notified or canceled"
    );
}

#[test]
fn nearly_synced_watcher_is_not_starved_by_older_watchers() {
    let mut h = hub(3001);
    let mut history = FakeHistory::default();
    for _ in 0..3000 {
        history.put("a");
    }

    let mut out = Vec::new();
    let mut got = Vec::new();
    for (n, start) in [2, 2990].into_iter().chain([2; 40]).enumerate() {
        let request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create("a", "", start))),
        };
        h.handle(Input::Request { stream: S, request, permitted: Ok(()) }, &mut out);
        h.handle(Input::Credit { stream: S, n: 9999 }, &mut out);

        let mut next = Vec::new();
        for effect in std::mem::take(&mut out) {
            match effect {
                Effect::ReadHistory { job } if n > 1 => {
                    h.handle(Input::HistoryRead(job.run(&history).unwrap()), &mut next)
                }
                Effect::ReadHistory { job } => next.push(Effect::ReadHistory { job }),
                effect => {
                    let mine =
                        responses(effect).into_iter().filter(|response| response.watch_id == 1);
                    got.extend(mine.flat_map(|response| response.events));
                }
            }
        }
        out = next;
    }

    assert_eq!(got.len(), 12, "the watcher was starved by newly created unsynced watchers");
}

/// Every watcher receives exactly the events at or above its start revision, in order, despite
/// stalls, gaps and delays.
#[test]
fn events_are_not_lost_duplicated_or_reordered() {
    for seed in 1..200_u64 {
        let mut random = seed;
        let mut draw = |n: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % n
        };

        let mut h = hub(1);
        let mut history = FakeHistory::default();
        let mut starts: Vec<(i64, String, String)> = Vec::new();
        let mut got: Vec<Vec<i64>> = Vec::new();
        let mut jobs = Vec::new();
        let mut taken = 0;

        for step in 0..600 {
            let mut out = Vec::new();
            match draw(10) {
                0 if starts.len() < 12 && step < 400 => {
                    let start = draw(history.revision().0 as u64 + 4) as i64;
                    let (key, end) = [("a", ""), ("a", "c"), ("b", "\0")][draw(3) as usize];
                    let r = RequestUnion::CreateRequest(create(key, end, start));
                    let request = pb::WatchRequest { request_union: Some(r) };
                    let from = if start == 0 { h.revision() + 1 } else { Revision(start) };
                    starts.push((from.0, key.into(), end.into()));
                    got.push(Vec::new());
                    h.handle(Input::Request { stream: S, request, permitted: Ok(()) }, &mut out);
                }
                1..=5 => {
                    let changes: Vec<Change> = (0..1 + draw(4))
                        .map(|_| history.put(["a", "b", "c"][draw(3) as usize]))
                        .collect();
                    if draw(12) == 0 {
                        h.handle(
                            Input::Gap { revision: history.revision(), term: Term(3) },
                            &mut out,
                        );
                    } else {
                        h.handle(
                            Input::Published {
                                revision: history.revision(),
                                term: Term(3),
                                changes,
                            },
                            &mut out,
                        );
                    }
                }
                6 | 7 if !jobs.is_empty() => {
                    let job: HistoryJob = jobs.remove(0);
                    h.handle(Input::HistoryRead(job.run(&history).unwrap()), &mut out);
                }
                8 => {
                    let n = taken;
                    taken = 0;
                    h.handle(Input::Credit { stream: S, n }, &mut out);
                }
                _ => h.handle(Input::Tick { now_ms: step }, &mut out),
            }
            collect_effects(out, &mut got, &mut jobs, &mut taken);
        }

        for _ in 0..2000 {
            let mut out = Vec::new();
            h.handle(Input::Credit { stream: S, n: taken }, &mut out);
            taken = 0;
            if let Some(job) = jobs.pop() {
                h.handle(Input::HistoryRead(job.run(&history).unwrap()), &mut out);
            }
            collect_effects(out, &mut got, &mut jobs, &mut taken);
        }

        for ((start, key, end), got) in starts.iter().zip(&got) {
            let inside = |k: &[u8]| match end.as_str() {
                "" => k == key.as_bytes(),
                "\0" => k >= key.as_bytes(),
                end => k >= key.as_bytes() && k < end.as_bytes(),
            };
            let expected: Vec<i64> = history
                .changes
                .iter()
                .filter(|c| c.revision >= Revision(*start) && inside(&c.events[0].kv().key))
                .map(|c| c.revision)
                .map(i64::from)
                .collect();
            assert_eq!(*got, expected, "seed {seed}, watcher of {key:?} {end:?} from {start}");
        }
    }
}

fn collect_effects(
    out: Vec<Effect>,
    got: &mut [Vec<i64>],
    jobs: &mut Vec<HistoryJob>,
    taken: &mut usize,
) {
    for effect in out {
        if let Effect::ReadHistory { job } = effect {
            jobs.push(job);
            continue;
        }
        for response in responses(effect) {
            *taken += 1;
            let revisions = response.events.iter().map(|e| e.kv.as_ref().unwrap().mod_revision);
            got[response.watch_id as usize].extend(revisions);
        }
    }
}

/// After a compaction cancels a watcher, Go etcd ignores progress requests on its stream until the
/// client also cancels it, which clients do not do. oxetcd responds
/// (docs/reference/compatibility.md).
#[test]
fn progress_is_reported_after_compaction_cancels_a_watcher() {
    let mut h = hub(1);
    let mut history = FakeHistory::default();
    for _ in 0..9 {
        history.put("a");
    }
    history.compacted = 5;
    h.handle(Input::Gap { revision: history.revision(), term: Term(3) }, &mut Vec::new());

    let mut out = Vec::new();
    for start in [3, 0] {
        let request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create("a", "", start))),
        };
        h.handle(Input::Request { stream: S, request, permitted: Ok(()) }, &mut out);
    }

    assert!(run(&mut h, &history, out).iter().any(|r| r.canceled && r.watch_id == 0));
    let response = send_request(&mut h, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    assert_eq!((response[0].watch_id, response[0].header.unwrap().revision), (-1, 10));
}

/// When a member fails, thousands of watchers reconnect at once and request the same events. They
/// must share one encoded list.
#[test]
fn watchers_catching_up_together_share_event_list() {
    const STREAMS: u64 = 100;
    let mut history = FakeHistory::default();
    for _ in 0..6 {
        history.put("a");
    }
    let mut h = hub(history.revision().0);
    let mut out = Vec::new();

    for stream in (0..STREAMS).map(StreamId) {
        h.handle(Input::Open { stream, now_ms: 0, jitter_ms: 0 }, &mut out);
        let request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create("a", "b", 2))),
        };
        h.handle(Input::Request { stream, request, permitted: Ok(()) }, &mut out);
    }

    let mut lists: Vec<Arc<Events>> = Vec::new();
    let mut notified = 0;
    while !out.is_empty() {
        for effect in std::mem::take(&mut out) {
            match effect {
                Effect::ReadHistory { job } => {
                    h.handle(Input::HistoryRead(job.run(&history).unwrap()), &mut out)
                }
                Effect::SendBurst { burst, .. } => {
                    assert!(burst.responses().all(|response| response.events.len() == 6));
                    notified += burst.count();
                    lists.push(burst.events);
                }
                Effect::Send { response, .. } => {
                    assert!(response.created, "events were sent outside a shared burst")
                }
            }
        }
    }

    lists.dedup_by(|a, b| Arc::ptr_eq(a, b));
    // Expect two distinct event lists: one for the first watcher, whose history read started before
    // the other watchers were created, and one that all the others share.
    assert_eq!((lists.len(), notified as u64), (2, STREAMS));
}

#[test]
fn progress_request_is_followed_by_new_revisions_for_100_ms() {
    for progress_notify in [true, false] {
        let mut history = FakeHistory::default();
        let mut hub = hub(1);
        let create =
            pb::WatchCreateRequest { key: "a".into(), progress_notify, ..Default::default() };
        send_request(&mut hub, RequestUnion::CreateRequest(create));
        send_request(&mut hub, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));

        // Revisions 2 to 5, of which the watcher receives 3 as an event.
        let mut notified = Vec::new();
        for (now_ms, key) in [(10, "b"), (20, "a"), (110, "b"), (120, "b")] {
            let changes = vec![history.put(key)];
            let published =
                Input::Published { revision: history.revision(), term: Term(3), changes };
            hub.handle(published, &mut Vec::new());

            let mut out = Vec::new();
            hub.handle(Input::Tick { now_ms }, &mut out);
            hub.handle(Input::Tick { now_ms }, &mut out);
            notified.extend(sent(out).iter().map(|response| response.header.unwrap().revision));
        }

        assert_eq!(notified, if progress_notify { vec![2, 4] } else { vec![] });
        assert!(!hub.has_follow_ups());
    }
}

/// A stream whose client does not read while values of 3 MiB are written to the key `a`.
struct Paused {
    hub: Hub,
    history: FakeHistory,
    unread: Vec<Effect>,
}

impl Paused {
    /// Creates the watchers 1 and 2, of which the second wants fragments.
    fn new() -> Paused {
        let mut paused =
            Paused { hub: hub(1), history: FakeHistory::default(), unread: Vec::new() };
        paused.hub.set_hold_limit(100 << 20);
        paused.watch(1);
        paused.watch(2);
        paused.hub.handle(Input::Credit { stream: S, n: 2 }, &mut Vec::new());
        paused
    }

    fn watch(&mut self, watch_id: i64) {
        let create =
            pb::WatchCreateRequest { watch_id, fragment: watch_id == 2, ..create("a", "", 0) };
        send_request(&mut self.hub, RequestUnion::CreateRequest(create));
    }

    fn write(&mut self, values: usize) {
        let value = bytes::Bytes::from(vec![0; 3 << 20]);
        for _ in 0..values {
            let change = self.history.put_value("a", value.clone());
            let revision = change.revision;
            let published = Input::Published { revision, term: Term(3), changes: vec![change] };
            self.hub.handle(published, &mut self.unread);
        }
    }

    /// Reads everything, and returns the revisions that each watcher gets.
    fn resume(mut self) -> [Vec<i64>; 2] {
        let mut revisions = [Vec::new(), Vec::new()];
        while !self.unread.is_empty() {
            for effect in std::mem::take(&mut self.unread) {
                if let Effect::ReadHistory { job } = effect {
                    let result = job.run(&self.history).unwrap();
                    self.hub.handle(Input::HistoryRead(result), &mut self.unread);
                    continue;
                }
                for response in responses(effect) {
                    let kvs = response.events.iter().flat_map(|event| &event.kv);
                    revisions[response.watch_id as usize - 1].extend(kvs.map(|kv| kv.mod_revision));
                }
            }
            self.hub.handle(Input::Credit { stream: S, n: OUTBOX_MAX }, &mut self.unread);
        }

        assert!(!self.hub.is_behind());
        revisions
    }
}

#[test]
fn held_events_outlast_a_compaction() {
    let mut paused = Paused::new();
    paused.write(10);
    paused.history.compacted = 11;

    assert_eq!(paused.resume(), [(); 2].map(|()| Vec::from_iter(2..12)));
}

#[test]
fn events_that_were_given_back_or_not_held_come_from_history() {
    for (limit, later_limit) in [(100 << 20, 0), (7 << 20, 7 << 20), (7 << 20, 0)] {
        let mut paused = Paused::new();
        paused.hub.set_hold_limit(limit);
        paused.write(8);
        paused.hub.set_hold_limit(later_limit);
        paused.write(2);

        assert_eq!(paused.resume(), [(); 2].map(|()| Vec::from_iter(2..12)));
    }
}

#[test]
fn watcher_that_reuses_an_id_gets_none_of_the_held_events() {
    let mut paused = Paused::new();
    paused.write(6);
    let cancel = pb::WatchCancelRequest { watch_id: 1 };
    send_request(&mut paused.hub, RequestUnion::CancelRequest(cancel));
    paused.watch(1);
    paused.write(1);

    let [first, second] = paused.resume();
    assert_eq!((first, second), (vec![2, 3, 8], Vec::from_iter(2..9)));
}

#[test]
fn held_events_of_many_watchers_do_not_overfill_the_outbox() {
    let mut paused = Paused::new();
    let watchers = 3 * OUTBOX_MAX;
    for watch_id in 3..=watchers as i64 {
        let create = pb::WatchCreateRequest { watch_id, fragment: true, ..create("b", "", 0) };
        send_request(&mut paused.hub, RequestUnion::CreateRequest(create));
    }
    paused.hub.handle(Input::Credit { stream: S, n: watchers }, &mut Vec::new());
    paused.write(2);

    let change = paused.history.put("b");
    let published =
        Input::Published { revision: change.revision, term: Term(3), changes: vec![change] };
    paused.hub.handle(published, &mut Vec::new());

    let batches = [(); 4].map(|()| {
        let mut out = Vec::new();
        paused.hub.handle(Input::Credit { stream: S, n: OUTBOX_MAX }, &mut out);
        sent(out).iter().filter(|response| response.watch_id > 2).count()
    });
    assert!(batches.iter().all(|batch| *batch <= OUTBOX_MAX), "{batches:?}");
    assert_eq!(batches.iter().sum::<usize>(), watchers - 2);
}
