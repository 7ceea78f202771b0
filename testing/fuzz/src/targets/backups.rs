//! Fuzzes what a restore reads from a backup store, and the backup settings.

use super::{EMPTY, checked_ok, texts};
use crate::{Shape, Target};
use api::Revision;
use api::pb::mvccpb::{Event, KeyValue};
use backup::format::{self, ChangeReader, Identities, Recipients};
use backup::{Catalog, names};
use member::backup::TimedDelta;
use std::io::{self, Read as _};
use std::sync::Arc;
use store::capture::{Delta, Point, Write};

/// A key pair that was generated for these targets and protects nothing.
const PUBLIC_KEY: &str = "age1mfnys79e77lnqwcxr5y203na9ftwfknzq5n6md2e8anyzj0p8dvq27r52r";
const SECRET_KEY: &str =
    "AGE-SECRET-KEY-1ST0VCRRN55KDG0JSK9RDE7LDZ76JGU3S54KS75VKPJMRL4K07U4SFQJGAX";

pub const NAMES: Target = Target {
    name: "backup-names",
    shape: Shape::Text(&[
        "\n",
        "-",
        "0",
        "9",
        ".age",
        "from",
        "full",
        "09223372036854775807",
        "latest",
    ]),
    corpus: || {
        texts(&["20260131T120000.000Z-cdf818194e3a8c32-0000beef-external\n\
            00000000000000000004-rev1-20260131T120001.000Z-694d00000000000a-full.db.zst\n\
            00000000000000000009-rev5-20260131T120002.000Z-694d00000000000b-from2.pb.zst.age\n\
            00000000000000000012-rev8-20260131T120003.000Z-694d00000000000c-from9.pb.zst\n\
            00000000000000000011-rev7-20260131T120004.000Z-0000000000000000-full.db.zst\n\
            6\n2026-01-31T13:00:02+01:00"])
    },
    run: |input| {
        let text = String::from_utf8_lossy(input);
        let objects = text.lines().filter_map(|name| names::parse_object(name, 1)).collect();
        let mut catalog = Catalog { objects };
        for target in text.lines().filter_map(|line| checked_ok(names::parse_target(line))) {
            if let Some(plan) = catalog.plan(target) {
                catalog.reaches(&plan, target);
                assert!(
                    catalog
                        .windows()
                        .iter()
                        .any(|w| w.last.end.position >= plan.last().end.position)
                );
            }
        }
        let bumped =
            member::backup::revision_after_restore(1 << 41, catalog.objects.iter().copied());
        assert!(catalog.objects.iter().all(|object| object.end.revision < bumped));
        let latest = catalog.plan(backup::Target::Latest);
        for object in catalog.expired(u64::MAX) {
            catalog.objects.remove(&object);
        }
        assert_eq!(catalog.plan(backup::Target::Latest), latest);
        text.lines().filter_map(names::parse_timeline).count() > 0
    },
    ..EMPTY
};

pub const SETTINGS: Target = Target {
    name: "backup-settings",
    shape: Shape::Text(&["://", "/", "@", "?", "#", "%", "..", ":", "\n", "é", "age1pq1"]),
    corpus: || texts(&["s3://bucket/a/b", "file:///var/backup%20dir/", PUBLIC_KEY, SECRET_KEY]),
    run: |input| {
        let text = String::from_utf8_lossy(input);
        let url = checked_ok(backup::parse_url(&text));
        assert!(url.iter().all(|url| url.password().is_none() && url.query().is_none()));
        let recipients = checked_ok(Recipients::parse(&[text.into()]));
        checked_ok(Identities::parse(input)).is_some() || url.is_some() || recipients.is_some()
    },
    ..EMPTY
};

pub const OBJECTS: Target = Target {
    name: "backup-objects",
    corpus: || {
        let seal = |(path, key): (&str, &str)| {
            let (mut object, keys) =
                (Vec::new(), Recipients::parse(&[key.into()]).expect("valid key"));
            let sealed = format::seal(&mut object, path, &keys, |out| out.write_all(&changes()));
            sealed.map(|()| object).expect("writing to memory cannot fail")
        };
        [("a.zst", ""), ("a.zst.age", PUBLIC_KEY)].map(seal).into()
    },
    run: |input| {
        let path = if input.starts_with(b"age") { "a.zst.age" } else { "a.zst" };
        let keys = Identities::parse(SECRET_KEY.as_bytes()).expect("valid key");
        let payload = format::unseal(input, path, &keys);
        checked_ok(payload.and_then(|p| io::copy(&mut p.take(1 << 20), &mut io::sink()))).is_some()
    },
    ..EMPTY
};

pub const CHANGES: Target = Target {
    name: "backup-changes",
    corpus: || vec![changes()],
    run: |input| checked_ok(replay(input)).is_some(),
    ..EMPTY
};

fn changes() -> Vec<u8> {
    let point = |n: i64| Point { position: n as u64 + 5, revision: Revision(n), fingerprint: 7 };
    let delta = |n: i64| {
        let kv = KeyValue {
            key: "k".into(),
            create_revision: 2,
            mod_revision: n,
            version: n - 1,
            value: "v".into(),
            lease: 1,
        };
        let event = Event { r#type: i32::from(n == 4), kv: Some(kv), prev_kv: None };
        let writes = vec![Write::lease(1, 60), Write::of_event(event, 0)];
        Arc::new(TimedDelta { delta: Delta { point: point(n), writes }, time_ms: 1 })
    };
    let mut payload = Vec::new();
    let written = format::write_changes(point(1), &[2, 3, 4].map(delta), &mut payload, &|_| ());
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
