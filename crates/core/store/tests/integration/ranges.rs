//! Tests that inline, streamed and pre-encoded ranges return the same result as a regular range.

use crate::world::World;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use disk::Fault;
use prost::Message as _;
use store::{Applied, Options, RangeOutput};

struct Rng(u64);

impl Rng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n
    }

    fn key(&mut self) -> Bytes {
        match self.below(12) {
            0 => Bytes::from_static(&[0]),
            _ => format!("{:03}", self.below(300)).into(),
        }
    }

    fn request(&mut self) -> pb::RangeRequest {
        let single = self.below(2) == 0;
        let mut sometimes = |n: u64| if self.below(4) == 0 { self.below(n) as i64 } else { 0 };
        pb::RangeRequest {
            limit: sometimes(40),
            revision: sometimes(900),
            sort_order: sometimes(3) as i32,
            sort_target: sometimes(5) as i32,
            keys_only: sometimes(2) != 0,
            count_only: sometimes(2) != 0,
            min_mod_revision: sometimes(900),
            max_create_revision: sometimes(900),
            key: self.key(),
            range_end: if single { Bytes::new() } else { self.key() },
            ..Default::default()
        }
    }
}

/// Tries random read-only txns on the non-blocking fast path, `try_read_txn_inline`, and compares
/// each result with [`Applied::read_txn`]. Returns how many the fast path served.
fn check_inline_txns(applied: &Applied, rng: &mut Rng) -> usize {
    let ranges = |rng: &mut Rng| -> Vec<pb::RequestOp> {
        let op = |rng: &mut Rng| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestRange(rng.request())),
        };
        (0..rng.below(3)).map(|_| op(rng)).collect()
    };

    let txns = std::iter::repeat_with(|| {
        let create = pb::compare::TargetUnion::CreateRevision(0);
        let compare = pb::Compare {
            key: rng.key(),
            target: 1,
            target_union: Some(create),
            ..Default::default()
        };
        pb::TxnRequest { compare: vec![compare], success: ranges(rng), failure: ranges(rng) }
    });

    let served = |r: &pb::TxnRequest| match applied.try_read_txn_inline(r) {
        Some(inline) => {
            assert_eq!(
                inline.map_err(|e| e.to_string()),
                applied.read_txn(r).map_err(|e| e.to_string()),
                "{r:?}"
            );
            true
        }
        None => false,
    };
    txns.take(1000).filter(served).count()
}

/// Tries random ranges on the non-blocking fast path, `try_range_inline`, and compares each result
/// with [`Applied::range`]. Returns the requests that the fast path served.
fn check_inline_ranges(applied: &Applied, rng: &mut Rng) -> Vec<pb::RangeRequest> {
    let requests = std::iter::repeat_with(|| rng.request()).take(3000);
    let served = requests.filter(|r| match applied.try_range_inline(r) {
        Some(inline) => {
            assert_eq!(
                inline.map_err(|e| e.to_string()),
                applied.range(r).map_err(|e| e.to_string()),
                "{r:?}"
            );
            true
        }
        None => false,
    });
    served.collect()
}

fn history(options: Options) -> (World, Rng) {
    let mut world = World::new(options);
    let mut rng = Rng(88_172_645_463_325_252);

    for n in 0..800 {
        let key = format!("{:03}", rng.below(300));
        match rng.below(5) {
            0 => world.delete(&key).unwrap(),
            _ => world.put(&key, vec![b'v'; 100]).unwrap(),
        };
        if n == 300 {
            world.compact(200);
        }
    }
    (world, rng)
}

#[test]
fn inline_range_matches_regular_range() {
    let (mut world, mut rng) = history(Options { cache_bytes: 16 << 20, ..Options::default() });
    for stored in [false, true] {
        if stored {
            world.flush();
        }
        let (applied, _) = world.publish();

        // Read all keys to warm the page cache.
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        applied.range(&all).unwrap();

        let served = check_inline_ranges(&applied, &mut rng);
        assert!(
            served.iter().filter(|r| r.range_end.is_empty()).count() > 1000,
            "cached single-key reads must be served inline"
        );
        assert!(served.iter().filter(|r| !r.range_end.is_empty()).count() > 100);
        assert!(check_inline_txns(&applied, &mut rng) > 100);

        let short = served.iter().all(|r| {
            r.range_end.is_empty() || r.count_only || applied.range(r).unwrap().kvs.len() <= 16
        });
        assert!(short, "a range of more than 16 keys must not be served inline");
    }
}

#[test]
fn range_needing_disk_read_is_not_served_inline() {
    let (mut world, mut rng) = history(Options::default());
    world = world.restart(Options { cache_bytes: 0, ..Options::default() });
    world.disk.inject(Fault::ColdCache);
    let (applied, _) = world.publish();

    let live = |r: &pb::RangeRequest| {
        applied.range(r).is_ok_and(|response| !r.keys_only && !response.kvs.is_empty())
    };
    assert!(!check_inline_ranges(&applied, &mut rng).iter().any(live));

    let one = pb::RangeRequest { key: "new".into(), ..Default::default() };
    world.put("new", "v").unwrap();
    let (applied, _) = world.publish();
    assert_eq!(
        applied.try_range_inline(&one).unwrap().unwrap().kvs[0].value,
        "v",
        "an unflushed key must be served inline"
    );
}

#[test]
fn expensive_range_is_not_served_inline() {
    let mut world = World::new(Options { cache_bytes: 64 << 20, ..Options::default() });
    for n in 0..1000 {
        world.put(&format!("consumed{n:03}"), "v").unwrap();
        world.delete(&format!("consumed{n:03}")).unwrap();
    }
    world.put("consumed999z", "v").unwrap();
    for n in 0..8 {
        world.put(&format!("large{n}"), vec![b'v'; 20_000]).unwrap();
    }
    let (applied, _) = world.publish();

    let is_inline = |key: &str, end: &str, limit| {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let range_end = Bytes::copy_from_slice(end.as_bytes());
        applied
            .try_range_inline(&pb::RangeRequest { key, range_end, limit, ..Default::default() })
            .is_some()
    };

    assert!(
        !is_inline("consumed", "consumee", 1),
        "skipping 1000 deleted keys is too expensive to run inline"
    );
    assert!(is_inline("consumed998", "consumee", 1));
    assert!(!is_inline("large", "largf", 0), "160 kB of values exceeds the inline budget");
    assert!(is_inline("large", "largf", 2));
    assert!(is_inline("large3", "", 0));
}

/// Ascending key order is the index order, so it needs no sort (`IsDefaultOrdering` in Go etcd).
#[test]
fn small_limit_in_default_order_is_served_inline() {
    let (mut world, _) = history(Options { cache_bytes: 64 << 20, ..Options::default() });
    let (applied, _) = world.publish();

    let is_inline = |sort_order, sort_target| {
        let all = Bytes::from_static(&[0]);
        let r = pb::RangeRequest {
            key: all.clone(),
            range_end: all,
            limit: 2,
            sort_order,
            ..Default::default()
        };
        applied.try_range_inline(&pb::RangeRequest { sort_target, ..r }).is_some()
    };

    assert!(is_inline(0, 0) && is_inline(1, 0) && is_inline(0, 3));
    assert!(!is_inline(2, 0) && !is_inline(1, 3));
}

/// For any request that RangeStream accepts, the concatenated chunks equal the regular range.
#[test]
fn range_stream_matches_regular_range() {
    let (mut world, mut rng) = history(Options::default());
    let (applied, _) = world.publish();

    let mut streamed = 0;
    for r in std::iter::repeat_with(|| rng.request()).take(3000) {
        let Ok(mut stream) = applied.range_stream(&r, 500) else { continue };
        let mut kvs = Vec::new();
        let mut chunks = 0;
        while let Ok(Some(chunk)) = stream.next_chunk(&applied, &|_| ()) {
            kvs.extend(chunk.kvs);
            chunks += 1;
        }

        assert_eq!(
            kvs,
            applied.range(&r).map(|expected| expected.kvs).unwrap_or_default(),
            "{r:?}"
        );
        streamed += usize::from(chunks > 1);
    }

    assert!(streamed > 50, "only {streamed} streams had more than one chunk");
}

#[test]
fn range_stream_keeps_its_revision_until_compacted() {
    let mut world = World::new(Options::default());
    for n in 0..40 {
        world.put(&format!("{n:02}"), "old").unwrap();
    }

    let all = pb::RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..pb::RangeRequest::default()
    };
    let (applied, _) = world.publish();
    let expected = applied.range(&all).unwrap();
    let [mut stream, mut overtaken] = [(); 2].map(|()| applied.range_stream(&all, 500).unwrap());

    let mut chunks = vec![
        stream
            .try_next_chunk_inline(&applied)
            .expect("a chunk of ten small keys must be served inline")
            .unwrap(),
    ];
    while !stream.is_done() {
        world.put("39", "new").unwrap();
        world.put("385", "new").unwrap();
        world.delete("38").unwrap();
        chunks.extend(stream.next_chunk(&world.publish().0, &|_| ()).unwrap());
    }

    let kvs = chunks.iter().flat_map(|chunk| chunk.kvs.clone()).collect();
    assert_eq!(pb::RangeResponse { kvs, ..chunks.pop().unwrap() }, expected);

    world.compact((applied.revision() + 1).0);
    let failed = overtaken.next_chunk(&world.publish().0, &|_| ());
    assert!(matches!(failed, Err(store::Error::Refused(api::Error::Compacted))), "{failed:?}");
}

/// Records are stored in revision order, so reading them in that order touches each page once,
/// regardless of key order.
#[test]
fn range_reads_records_in_revision_order() {
    let mut world = World::new(Options::default());
    for n in 0..500_usize {
        let scattered = n * 7 % 500;
        world.put(&format!("{scattered:03}"), vec![b'v'; n]).unwrap();
    }
    world.flush();
    let (applied, _) = world.publish();

    let read = std::cell::RefCell::new(Vec::new());
    let all = pb::RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..pb::RangeRequest::default()
    };
    // The callback receives either a record's size or a fixed 8 KiB for work on the key index. All
    // records here are smaller than that, so the size tells the two apart.
    let is_record = |bytes| bytes < 8 << 10;
    let steps = std::cell::Cell::new(0);
    let record_cost = |bytes| {
        match is_record(bytes) {
            true => read.borrow_mut().push(bytes),
            false => steps.set(steps.get() + 1),
        }
        true
    };

    let listed = applied.range_throttled(&all, &record_cost).unwrap().kvs;
    assert!(listed.is_sorted_by_key(|kv| kv.key.clone()) && listed.len() == 500);
    assert!(
        read.borrow().is_sorted() && read.borrow().len() == 500,
        "records must be read in write order, which is ascending size: {read:?}"
    );
    assert!(
        steps.get() >= 4 * 500 / 256,
        "finding, listing, sorting and allocating must all yield: {steps:?}"
    );

    // A canceled range stops reading records.
    let records_read = std::cell::Cell::new(0);
    let cancel_check = |bytes| {
        if !is_record(bytes) {
            return true;
        }
        records_read.set(records_read.get() + 1);
        records_read.get() <= 10
    };
    let canceled = applied.range_throttled(&all, &cancel_check);
    assert!(
        matches!(canceled, Err(store::Error::Refused(api::Error::Canceled)))
            && records_read.get() == 11,
        "{canceled:?}"
    );
}

/// Returns a store with thousands of puts in random key order, some flushed and some still in the
/// overlay.
fn many_keys() -> (World, Rng) {
    let (mut world, mut rng) = history(Options::default());
    for n in 0..3000 {
        let key = format!("{:03}/{}", rng.below(300), rng.below(8));
        let bytes = if n % 500 == 0 { 100_000 } else { rng.below(100) as usize };
        world.put(&key, vec![n as u8; bytes]).unwrap();
        if n == 2500 {
            world.flush();
        }
    }
    (world, rng)
}

#[test]
fn encoded_range_matches_encoding_of_regular_range() {
    let (mut world, mut rng) = many_keys();
    let (applied, _) = world.publish();

    let mut large = 0;
    for n in 0..600 {
        let r = rng.request();
        let r = pb::RangeRequest { limit: r.limit * 20, revision: r.revision * 5 - n % 2, ..r };
        let wire = applied.range_encoded(&r, [1, 5000, usize::MAX][n as usize % 3], &|_| true).map(
            |output| match output {
                RangeOutput::Small(range) => range.encode_to_vec(),
                RangeOutput::Large(mut encoded) => {
                    large += 1;
                    let mut wire = encoded.first.to_vec();
                    while let Some(rest) =
                        encoded.rest.as_mut().filter(|rest| rest.bytes_left() > 0)
                    {
                        wire.extend(rest.next_window(&applied, &|_| true).unwrap());
                    }
                    wire
                }
            },
        );

        let expected = applied.range(&r).map(|range| range.encode_to_vec());
        assert!(wire.map_err(|e| e.to_string()) == expected.map_err(|e| e.to_string()), "{r:?}");
    }

    assert!(large > 50, "{large}");
}

#[test]
fn encoded_range_stops_when_canceled() {
    let (applied, _) = many_keys().0.publish();
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let result = applied.range_encoded(&all, usize::MAX, &|_| false);
    assert!(matches!(result, Err(store::Error::Refused(api::Error::Canceled))), "{result:?}");
}
