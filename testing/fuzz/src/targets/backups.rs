//! Fuzzes what a restore reads from a backup store, and the backup settings.

use super::{EMPTY, checked_ok, texts};
use crate::Target;
use api::pb::leasepb::Lease;
use api::pb::mvccpb::KeyValue;
use api::{ClusterId, Revision, Term};
use archive::format::{self, AuthKeys, ChangeReader, ReadKeys};
use archive::restore::{self, Backup, Observer, Request};
use archive::upload::Retention;
use archive::{Graph, Kind, Object, Parent, Role, Secret, SimStore, TimeRange, Timeline, names};
use backup::keys::{self, Identities};
use prost::Message as _;
use std::io;
use std::sync::Arc;
use store::capture::{Delta, Point, Write};

/// A key pair that was generated for these targets and protects nothing.
const PUBLIC_KEY: &str = "age1mfnys79e77lnqwcxr5y203na9ftwfknzq5n6md2e8anyzj0p8dvq27r52r";
const SECRET_KEY: &str =
    "AGE-SECRET-KEY-1ST0VCRRN55KDG0JSK9RDE7LDZ76JGU3S54KS75VKPJMRL4K07U4SFQJGAX";

/// A backup of a cluster that was rebooted and then rehearsed, followed by restore targets.
const LISTING: &str = "\
    control/0001-cdf818194e3a8c32-0000beef_claim_00000000000000000004-rev1-term2-0000000a-\
    694d00000000000a-000000010000000a-20260131T120000.000Z\n\
    0001-cdf818194e3a8c32-0000beef/snapshots/00000000000000000004-rev1-term2-0000000a-\
    694d00000000000a-20260131T120001.000Z-20260131T120001.000Z-up9-00000000-full.db.zst\n\
    0001-cdf818194e3a8c32-0000beef/changes/00000000000000000009-rev5-term2-0000000a-\
    694d00000000000b-20260131T120001.500Z-20260131T120002.000Z-up9-00000000-\
    from4.694d00000000000a.pb.zst\n\
    control/0002-cdf818194e3a8c32-0000cafe_continues_0001-cdf818194e3a8c32-0000beef_9\n\
    0002-cdf818194e3a8c32-0000cafe/snapshots/00000000000000000011-rev7-term3-0000000b-\
    0000000000000000-20260131T120004.000Z-20260131T120004.000Z-up9-0000beef-full.db.zst.age\n\
    0002-cdf818194e3a8c32-0000cafe/marks/00000000000000000011-rev7-term3-0000000b-\
    694d00000000000c-20260131T120009.000Z-20260131T120009.000Z-up9-00000000-mark\n\
    control/0002-cdf818194e3a8c32-0000cafe_objected-to_0003-cdf818194e3a8c33-0000f00d\n\
    control/0002-cdf818194e3a8c32-0000cafe_promoted_1_3\n\
    6\n2026-01-31T13:00:02+01:00\nlatest";

/// A backup of a cluster that was restored, and of a copy that was dropped.
const FORKED_LISTING: &str = "\
    snapshots/term2-cdf818194e3a8c32-0000000a_00000000000000000004-rev1-term2-00000001-\
    000000000000000a-0000000a-20260131T120001.000Z-20260131T120001.000Z-up9-00000000-full.db.zst\n\
    changes/term3-cdf818194e3a8c32-0000000b/00000000000000000009-rev5-term3-00000001-\
    000000000000000b-0000000b-20260131T120001.500Z-20260131T120002.000Z-up9-00000000-\
    from4.000000000000000a.pb.zst\n\
    snapshots/term2-cdf818194e3a8c33-0000000c_00000000000000000003-rev7-term2-00000001-\
    000000000000000c-0000000c-20260131T120005.000Z-20260131T120005.000Z-up19-00000000-full.db.zst\n\
    control/term3-cdf818194e3a8c32-0000000b_continues_term2-cdf818194e3a8c32-0000000a_4_\
    000000000000000a\n\
    control/term2-cdf818194e3a8c33-0000000c_restores_term2-cdf818194e3a8c32-0000000a_4_\
    000000000000000c_cdf818194e3a8c32_4\n\
    control/term3-cdf818194e3a8c32-0000000b_live_9\n\
    control/term2-cdf818194e3a8c33-0000000c_promoted-over_term3-cdf818194e3a8c32-0000000b_9_1\n\
    1\n2026-01-31T12:00:01Z\nlatest";

pub const NAMES: Target = Target {
    name: "backup-names",
    dictionary: &["\n", "-", "_", "0", "9", ".age", "from", "09223372036854775807"],
    corpus: || texts(&[LISTING, FORKED_LISTING]),
    run: |input| use_listing(&String::from_utf8_lossy(input)),
    ..EMPTY
};

struct Quiet;

impl Observer for Quiet {}

/// Chooses restore points and applies retention in a store that has an object for each line.
/// Returns whether any name was valid.
fn use_listing(text: &str) -> bool {
    let store = Arc::new(SimStore::default());
    for path in text.lines() {
        store.write(path, Some(vec![0]));
    }
    let backup = Backup::open(store, &Quiet).expect("the store is up");
    let inventory = &backup.inventory;

    for target in text.lines().filter_map(|line| checked_ok(names::parse_target(line))) {
        let request = Request {
            target,
            timeline: String::new(),
            keys: ReadKeys::default(),
            ignores_auth: false,
        };
        checked_ok(backup.choose(&request));
    }

    let graph = Graph::new(inventory);
    let roles = &graph.roles;
    assert!(roles.values().filter(|role| **role == Role::Current).count() <= 1);
    for (timeline, catalog) in &inventory.catalogs {
        let bumped = restore::revision_after_restore(1 << 41, inventory, *timeline);
        assert!(catalog.tip().is_some_and(|tip| tip.end.revision < bumped));

        let retention = Retention { cutoff_ms: u64::MAX, cutoff_uptime_ms: u64::MAX };
        let needed =
            graph.catalog(*timeline).newest_plan().map(|plan| plan.objects()).unwrap_or_default();
        for kept in retention.boundaries(&graph, *timeline) {
            let expired = retention.expired(&graph, &kept).objects;
            assert!(expired.iter().all(|object| !needed.contains(object)));
        }
    }
    !roles.is_empty()
}

pub const SETTINGS: Target = Target {
    name: "backup-settings",
    dictionary: &["://", "/", "@", "?", "#", "%", "..", ":", "\n", "é", "age1pq1"],
    corpus: || texts(&["s3://bucket/a/b", "file:///var/backup%20dir/", PUBLIC_KEY, SECRET_KEY]),
    run: |input| {
        let text = String::from_utf8_lossy(input);
        let url = checked_ok(backup::parse_url(&text));
        assert!(url.iter().all(|url| url.password().is_none() && url.query().is_none()));
        let recipients = checked_ok(keys::for_writing(&[text.to_string()], ""));

        checked_ok(Identities::parse(input)).is_some()
            | AuthKeys::parse(&text).is_ok()
            | url.is_some()
            | recipients.is_some()
    },
    ..EMPTY
};

pub const OBJECTS: Target = Target {
    name: "backup-objects",
    corpus: || {
        let seal = |key: &str| {
            let recipient = (!key.is_empty()).then(|| key.to_owned());
            let keys = keys::for_writing(recipient.as_slice(), "").expect("valid key");
            let object = object(!key.is_empty(), 0);

            let mut stored = Vec::new();
            let sealed =
                format::seal(&mut stored, &object, 1, &keys, &mut |out| out.write_all(&changes()));
            sealed.map(|()| stored).expect("writing to memory cannot fail")
        };
        ["", PUBLIC_KEY].map(seal).into()
    },
    run: |mut input| {
        let object = object(input.starts_with(b"age"), input.len() as u64);
        let mut keys = ReadKeys::default();
        if object.is_encrypted {
            let identities = Identities::parse(SECRET_KEY.as_bytes()).expect("valid key");
            keys.decryptor = Some(Arc::new(identities));
        }

        let read = format::unseal(&mut input, &object, &keys, |p| io::copy(p, &mut io::sink()));
        checked_ok(read).is_some()
    },
    ..EMPTY
};

/// Describes the change file that [`changes`] is the payload of.
fn object(is_encrypted: bool, size: u64) -> Object {
    Object {
        end: Secret::PUBLIC.name(point(4)),
        timeline: Timeline {
            is_legacy: false,
            number: 2,
            cluster_id: ClusterId(1),
            hash: 1,
            fork: 0,
        },
        time: TimeRange::default(),
        kind: Kind::Changes(Parent::of(Secret::PUBLIC.name(point(1)))),
        uptime_ms: 0,
        key_id: is_encrypted.into(),
        is_encrypted,
        is_signed: false,
        is_by_leader: false,
        requires_login: false,
        size,
    }
}

fn point(revision: i64) -> Point {
    let position = revision as u64 + 5;
    Point { position, revision: Revision(revision), term: Term(2), fingerprint: 7, digest: 7 }
}

pub const CHANGES: Target = Target {
    name: "backup-changes",
    corpus: || vec![changes()],
    run: |input| checked_ok(replay(input)).is_some(),
    ..EMPTY
};

/// Returns a delta that grants a lease, and puts a key with it. Revision 4 deletes the key instead.
fn delta(revision: i64) -> Delta {
    let lease = Lease { id: 1, ttl: 60, remaining_ttl: 0 };
    let grant = Write {
        bucket: "lease",
        key: lease.id.to_be_bytes().to_vec().into(),
        value: Some(lease.encode_to_vec().into()),
    };

    let mut key = [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let mut kv = KeyValue {
        key: "k".into(),
        create_revision: 2,
        mod_revision: revision,
        version: revision - 1,
        value: "v".into(),
        lease: lease.id,
    };
    if revision == 4 {
        key.push(b't');
        kv = KeyValue { key: kv.key, ..KeyValue::default() };
    }
    let record = Write { bucket: "key", key: key.into(), value: Some(kv.encode_to_vec().into()) };

    Delta { point: point(revision), writes: vec![grant, record] }
}

fn changes() -> Vec<u8> {
    let deltas = [2, 3, 4].map(delta);
    let timed = deltas.iter().map(|delta| (delta, TimeRange { earliest_ms: 1, latest_ms: 2 }));

    let mut payload = Vec::new();
    let written = format::write_changes(point(1), timed, &mut payload, &|_| ());
    written.map(|()| payload).expect("writing to memory cannot fail")
}

/// Applies a change file to an empty database, and then compacts, splits and loads the result.
fn replay(payload: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
    let (mut reader, mut writes) = (ChangeReader::new(payload), Vec::new());
    while reader.next_delta()?.is_some() {
        while let Some(write) = reader.next_write()? {
            writes.push(write);
        }
    }
    let disk = disk::SimDisk::new(disk::SimOptions { seed: 0, capacity: u64::MAX });
    let load = |path: &str| store::Store::open(disk.shared(), path.as_ref(), Default::default());
    let open = |path: &str| bolt::Db::open(disk.shared(), path.as_ref(), Default::default());
    load("/db")?;
    let db = open("/db")?;
    let mut tx = db.begin()?;
    writes.into_iter().try_for_each(|write| write.apply(&mut tx))?;
    tx.commit()?;
    store::offline::copy_latest(&db, &open("/latest")?, &|_| ())?;
    store::offline::copy_prefixes(&db, &open("/part")?, &[b"k".to_vec()], &|_| ())?;
    drop(db);
    Ok(["/db", "/latest", "/part"].into_iter().try_for_each(|path| load(path).map(drop))?)
}
