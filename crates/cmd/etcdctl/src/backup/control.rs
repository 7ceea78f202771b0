//! The `backup snapshot` and `backup promote` commands. Each adds a record to the store, which the
//! uploaders look for at least every 30 seconds.

use archive::restore::Observer as _;
use archive::{Error, Inventory, Object, ObjectStore, Record, Role, names};
use backup::Repository;
use cli::{Call, Command, Exit, Flag, Kind, eprint_line, print_line};
use etcdutl::Steps;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Interval at which `backup snapshot` looks for the snapshot.
const LIST_INTERVAL: Duration = Duration::from_millis(500);

pub const SNAPSHOT: Command = Command {
    usage: "snapshot <url> [options]",
    short: "Makes the cluster that backs up to a URL upload a full snapshot now, and waits for it",
    flags: &[Flag::new("timeout", Kind::Duration, "10m0s", "How long to wait for the snapshot")],
    exact_args: Some(1),
    run: Some(snapshot),
    ..Command::EMPTY
};

pub const PROMOTE: Command = Command {
    usage: "promote <url> <timeline>",
    short: "Decides which timeline restores use, if several clusters have used a URL",
    long: "Decides which timeline restores use, if several clusters have used a URL. The clusters \
           of all other timelines stop uploading.\n\nTheir timelines are kept. To undo it, promote \
           another timeline.",
    exact_args: Some(2),
    run: Some(promote),
    ..Command::EMPTY
};

fn snapshot(call: &mut Call) -> Result<(), Exit> {
    crate::globals::apply_environment(call)?;
    let is_json = super::is_json(call)?;
    let timeout = gocompat::clamp(call.parsed.nanoseconds("timeout"));
    let store = super::repository(call).map_err(Exit::error)?;
    let store = store.with_timeout(timeout.max(LIST_INTERVAL));
    let steps = Steps::cancelable()?;

    let before = Inventory::load_snapshots(&store).map_err(Exit::error)?;
    if before.timelines().is_empty() {
        return Err(Exit::error(format!("there is no backup at {}; check the URL", store.url())));
    }

    let request = Record::SnapshotRequest(backup::random().map_err(Exit::error)? as u32);
    request.put(&store).map_err(Exit::error)?;
    steps.begin("waiting for the snapshot", 0);
    let uploaded = wait_for_snapshot(&store, &before, request, timeout, &steps);
    let _ = store.delete(vec![names::record(&request)]);
    steps.clear();

    let snapshot = uploaded.map_err(Exit::error)?;
    let path = names::object(&snapshot);
    if is_json {
        let time = names::time(snapshot.time.latest_ms);
        return print_line(
            json!({"revision": snapshot.end.revision.0, "time": time, "object": path}),
        );
    }
    print_line(format!("Uploaded a snapshot of {} as {path}", names::end_of(&snapshot)))
}

/// Waits until an uploader has served `request` and deleted it. Returns the newest snapshot that
/// `before` lacks.
fn wait_for_snapshot(
    store: &Repository,
    before: &Inventory,
    request: Record,
    timeout: Duration,
    steps: &Steps,
) -> Result<Object, Error> {
    let snapshots = |inventory: &Inventory| -> BTreeSet<Object> {
        inventory.catalogs.values().flat_map(|catalog| catalog.snapshots()).collect()
    };
    let known = snapshots(before);
    let started = Instant::now();

    while started.elapsed() < timeout {
        std::thread::sleep(LIST_INTERVAL);
        if steps.is_canceled() {
            return Err(Error::Canceled);
        }

        if Record::list(store)?.contains(&request) {
            continue;
        }
        let listed = snapshots(&Inventory::load_snapshots(store)?);
        if let Some(snapshot) = listed.difference(&known).last() {
            return Ok(*snapshot);
        }
    }

    Err(Error::Cluster(format!(
        "no snapshot has appeared at {} within --timeout; check that a cluster backs up to this \
         URL, and look for \"backup failed\" in its leader's log",
        store.url()
    )))
}

fn promote(call: &mut Call) -> Result<(), Exit> {
    crate::globals::apply_environment(call)?;
    let is_json = super::is_json(call)?;
    let store = super::repository(call).map_err(Exit::error)?;
    let mut inventory = Inventory::load(&store).map_err(Exit::error)?;

    let name = call.arg(1);
    let Some(timeline) = inventory.find(&name) else {
        return Err(Exit::error(format!(
            "{0} has no timeline {name:?}; for the names, run etcdctl backup list {0}",
            store.url()
        )));
    };

    let promotion = inventory.promote(timeline);
    inventory.records.insert(promotion);
    if inventory.roles().get(&timeline) != Some(&Role::Current) {
        return Err(Exit::error(format!(
            "a record in {}/{} overrides every promotion; it was not written by oxetcd, so delete it",
            store.url(),
            names::CONTROL
        )));
    }
    promotion.put(&store).map_err(Exit::error)?;

    if !inventory.catalogs.contains_key(&timeline) {
        eprint_line("Warning: this timeline is empty, so restores fail until its cluster uploads");
    }
    let mut retired = inventory.roles();
    retired.retain(|other, role| *role == Role::Retired && inventory.catalogs.contains_key(other));
    let retired: Vec<String> = retired.into_keys().map(names::timeline).collect();

    if is_json {
        return print_line(json!({"timeline": name, "retired": retired}));
    }
    print_line(format!("Restores now use timeline {name}"))?;
    for other in retired {
        print_line(format!("Timeline {other} is retired; restore it only with --timeline"))?;
    }
    Ok(())
}
