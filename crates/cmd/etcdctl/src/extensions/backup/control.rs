//! The commands that change the store: `backup snapshot`, `backup promote` and `backup delete`.
//! Uploaders look for new records at least every 30 seconds.

use archive::restore::{Observer as _, describe_tip};
use archive::{Error, Graph, Inventory, Object, ObjectStore, Record, Role, Timeline, names};
use backup::Repository;
use cli::{Call, Command, Exit, Flag, Kind, eprint_line, print_line};
use etcdutl::Steps;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

const YES: Flag = Flag::switch("yes", "Do not ask for confirmation on a terminal");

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
    usage: "promote <url> <timeline> [options]",
    short: "Decides which timeline restores use, if several clusters have used a URL",
    long: "Decides which timeline restores use, if several clusters have used a URL. The clusters \
           of all other timelines stop uploading.\n\nTheir timelines are kept. To undo it, promote \
           another timeline.",
    flags: &[YES],
    exact_args: Some(2),
    run: Some(promote),
    ..Command::EMPTY
};

pub const DELETE: Command = Command {
    usage: "delete <url> <timeline> [options]",
    short: "Deletes a superseded or retired timeline",
    long: "Deletes a superseded or retired timeline, except for the objects that it shares with \
           others.\n\nRetention keeps the last state of such a timeline, because it may be the \
           only copy of a cluster that was replaced by mistake.",
    flags: &[YES],
    exact_args: Some(2),
    run: Some(delete),
    ..Command::EMPTY
};

fn snapshot(call: &mut Call) -> Result<(), Exit> {
    crate::session::globals::apply_environment(call)?;
    let is_json = super::is_json(call)?;
    let timeout = gocompat::clamp(call.parsed.nanoseconds("timeout"));
    let store = super::repository(call).map_err(Exit::error)?;
    let store = store.with_timeout(timeout.max(LIST_INTERVAL));
    let steps = Steps::cancelable()?;

    let before = Inventory::load(&store).map_err(Exit::error)?;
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
        inventory.objects().filter(Object::is_snapshot).collect()
    };
    let known = snapshots(before);
    let started = Instant::now();

    while started.elapsed() < timeout {
        std::thread::sleep(LIST_INTERVAL);
        if steps.is_canceled() {
            return Err(Error::Canceled);
        }

        if Inventory::load_control(store)?.records.contains(&request) {
            continue;
        }
        let listed = snapshots(&Inventory::load(store)?);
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

/// Returns the timeline that the second argument names.
fn find_timeline(call: &Call, store: &Repository, graph: &Graph<'_>) -> Result<Timeline, Exit> {
    let name = call.arg(1);
    graph.find(&name).ok_or_else(|| {
        Exit::error(format!(
            "{0} has no timeline {name:?}, or several that continue it; for the names, run \
             etcdctl backup list {0}",
            store.url()
        ))
    })
}

/// Shows `plan`. On a terminal, also asks the operator to type `word`, unless `--yes` is given.
fn confirm(call: &Call, plan: &str, word: &str) -> Result<(), Exit> {
    eprint_line(plan);
    if call.parsed.is_true("yes") || !std::io::stdin().is_terminal() {
        return Ok(());
    }
    crate::extensions::recover::confirm(word)
}

fn promote(call: &mut Call) -> Result<(), Exit> {
    crate::session::globals::apply_environment(call)?;
    let is_json = super::is_json(call)?;
    let store = super::repository(call).map_err(Exit::error)?;
    let inventory = Inventory::load(&store).map_err(Exit::error)?;
    let graph = Graph::new(&inventory);
    let timeline = find_timeline(call, &store, &graph)?;

    // Check the effect before anything is written.
    let promotions = graph.promote(timeline);
    let records: Vec<Record> = promotions.iter().copied().map(Record::Promotion).collect();
    let mut after = inventory.clone();
    after.records.extend(&records);
    if Graph::new(&after).tips() != [timeline] {
        return Err(Exit::error(format!(
            "a record in {}/{} overrides every promotion; it was not written by oxetcd, so delete it",
            store.url(),
            names::CONTROL
        )));
    }

    let mut plan = format!("This keeps timeline {}.", describe_tip(&graph, timeline));
    for dropped in graph.tips().into_iter().filter(|tip| *tip != timeline) {
        plan += &format!(
            "\nIt drops timeline {}. Restores will lack the changes that only it has, and its \
             cluster will no longer be backed up.",
            describe_tip(&graph, dropped)
        );
    }
    confirm(call, &plan, "promote")?;
    records.iter().try_for_each(|record| record.put(&store)).map_err(Exit::error)?;

    let name = names::timeline(timeline);
    let retired: Vec<String> = promotions.iter().map(|p| names::timeline(p.dropped)).collect();
    if is_json {
        return print_line(json!({"timeline": name, "retired": retired}));
    }
    print_line(format!("Restores now use timeline {name}"))?;
    for other in retired {
        print_line(format!("Timeline {other} is retired; restore it only with --timeline"))?;
    }
    Ok(())
}

fn delete(call: &mut Call) -> Result<(), Exit> {
    crate::session::globals::apply_environment(call)?;
    let is_json = super::is_json(call)?;
    let store = super::repository(call).map_err(Exit::error)?;
    let mut inventory = Inventory::load(&store).map_err(Exit::error)?;
    let graph = Graph::new(&inventory);
    let timeline = find_timeline(call, &store, &graph)?;

    let name = names::timeline(timeline);
    if !matches!(graph.roles.get(&timeline), Some(Role::Superseded | Role::Retired)) {
        return Err(Exit::error(format!(
            "a restore of the latest state may need timeline {name}; promote another one first"
        )));
    }

    let is_complete = |tip: Timeline| {
        let reached = graph.catalog(tip).newest_plan().map(|plan| plan.last().end.position);
        reached == graph.end(tip).map(|last| last.end.position)
    };
    if !graph.tips().into_iter().any(is_complete) {
        return Err(Exit::error(format!(
            "the timeline that has replaced {name} cannot be restored; wait until its cluster has \
             uploaded a snapshot"
        )));
    }

    let objects = graph.exclusive_objects(timeline);
    let bytes = objects.iter().fold(0u64, |sum, object| sum.saturating_add(object.size));
    let size = format!("{} objects of {}", objects.len(), gocompat::format_bytes(bytes));
    let plan = format!("This deletes timeline {}: {size}.", describe_tip(&graph, timeline));
    confirm(call, &plan, "delete")?;

    // The last timeline goes last, because the earlier ones would otherwise look like tips.
    for part in objects.chunk_by(|a, b| a.timeline == b.timeline) {
        store.delete(part.iter().map(names::object).collect()).map_err(Exit::error)?;
    }

    // Other links may lead to objects that are still being uploaded.
    let log = graph.links.log(timeline);
    objects.iter().for_each(|object| inventory.remove(object));
    let mut links = Graph::new(&inventory).dangling_links();
    links.retain(|link| log.has(link.to, 0));
    let paths = links.into_iter().map(|link| names::record(&Record::Link(link)));
    store.delete(paths.collect()).map_err(Exit::error)?;

    if is_json {
        return print_line(json!({"timeline": name, "objects": objects.len(), "bytes": bytes}));
    }
    print_line(format!("Deleted timeline {name}: {size}"))
}
