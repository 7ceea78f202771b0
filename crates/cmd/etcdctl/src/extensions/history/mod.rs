//! The `history` command, which lists the changes of a key or a prefix.
//!
//! ```text
//! cluster ─► Found ─┐
//!                   ├─► History ─► previous values ─► Report ─► text or JSON
//! backup ──► Trail ─┘
//! ```
//!
//! Invariant: a report lists every change in the revisions that it says it covers.

pub mod cluster;
mod merge;
mod previous;
mod report;
mod undo;

use crate::extensions::backup::{self as backups, AUTH_KEY, IDENTITY, TEMP_DIR, TIMELINE};
use crate::session::globals::Ctl;
use crate::session::metrics::Metrics;
use crate::standard::kv::rpc_error;
use api::pb::oxetcdpb::InspectRequest;
use api::{ClusterId, Revision};
use archive::restore::{KeyQuery, Request, Target, Trail};
use archive::{Catalog, Graph, names};
use cli::progress::Progress;
use cli::{Call, Command, Exit, Flag, Kind, Parsed, eprint_line, print_line};
use cluster::{End, Found, Reader};
use etcdutl::Steps;
use merge::History;
use previous::Previous;
use report::Report;
use std::ops::RangeInclusive;
use std::time::Duration;
use undo::Undo;

pub const COMMAND: Command = Command {
    usage: "history [options] <key>",
    has_binary_args: true,
    short: "Lists the changes of a key or a prefix",
    long: "Lists the changes of a key or a prefix, newest first, and says where the list \
           ends.\n\nA cluster has no times, and no changes from before its last compaction. Both \
           come from its continuous backup, if --backup-url is given. RESTORE TO is the revision \
           before a change, which backup restore-prefix takes as --to.",
    example: "  etcdctl history config/color --diff\n  etcdctl history config/ --prefix --since 1h \
              --backup-url s3://my-bucket/production",
    flags: &[
        Flag::switch("prefix", "List the changes of all keys with this prefix"),
        Flag::new("limit", Kind::Uint, "100", "Maximum number of changes; 0 lists all"),
        Flag::switch("values", "Print the value that each change has written"),
        Flag::switch("diff", "Print how each change differs from the previous value"),
        Flag::new(
            "max-revisions",
            Kind::Uint,
            "100000",
            "Number of recent revisions that a watch may replay, which Go etcd loads into memory; 0 is no limit",
        ),
        Flag::new("backup-url", Kind::Text, "", "URL of the cluster's continuous backup"),
        Flag::new(
            "since",
            Kind::Text,
            "",
            "Oldest change to list: a time such as 2026-01-31T12:00:00Z, or 1h for an hour ago",
        ),
        Flag::switch("backup-only", "Read only the backup, and do not connect to a cluster"),
        TIMELINE,
        IDENTITY,
        AUTH_KEY,
        TEMP_DIR,
    ],
    exact_args: Some(1),
    is_extension: true,
    run: Some(run),
    ..Command::EMPTY
};

/// The flags that have no meaning without `--backup-url`.
const BACKUP_FLAGS: [&str; 6] =
    ["since", "backup-only", TIMELINE.name, IDENTITY.name, AUTH_KEY.name, TEMP_DIR.name];

/// See [`Reader::progress_interval`].
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The raft log in a backup that a [`Trail`] was read from.
struct Log {
    /// Its objects, except those that were found damaged.
    catalog: Catalog,
    /// Whether it is the one that a restore takes without `--timeline`.
    is_only_tip: bool,
}

fn run(call: &mut Call) -> Result<(), Exit> {
    let limit = match call.parsed.uint("limit") {
        0 => usize::MAX,
        limit => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    let query = parse_query(call, limit)?;
    let since_ms = parse_since(&call.parsed)?;

    let uses_cluster = !call.parsed.is_true("backup-only");
    let ctl = if uses_cluster { Ctl::open_quiet(call)? } else { Ctl::open_without_login(call)? };
    let is_json = ctl.display.is_json("history")?;
    let flags = &call.parsed;

    // Read the backup first, so that the cluster has every revision that the backup has.
    let has_backup = flags.is_set("backup-url");
    let backup = has_backup.then(|| read_backup(call, &query, since_ms));
    let (trail, log) = backup.transpose().map_err(Exit::error)?.unzip();
    let read = uses_cluster.then(|| read_cluster(&ctl, flags, &query, trail.as_ref()));
    let (last, found) = read.transpose()?.unzip();

    let mut history = History::merge(found, trail.as_ref())
        .map_err(|revision| other_history(&format!("they differ at revision {revision}")))?;

    // A cluster that is bootstrapped again with the same flags has the same ID.
    let is_own = |log| history.has_shared_change || backs_up_to(&ctl, flags, log);
    let is_verified = if uses_cluster { log.as_ref().map(is_own) } else { None };
    if is_verified == Some(false) && history.is_extended && history.end == End::Whole {
        history.end = End::Backup;
    }

    // The changes beyond the limit may hold the previous values and leases of the others.
    let undo = Undo::of_newest(&history);
    let mut previous = flags.is_true("diff").then(|| previous::from_history(&history));
    history.truncate(limit);
    if let Some(previous) = &mut previous {
        previous.truncate(limit);
        if uses_cluster {
            previous::add_from_cluster(&ctl, &history, previous)?;
        }
        if let (Some(trail), Some(log)) = (&trail, &log) {
            add_from_backup(call, trail, &log.catalog, &history, previous)?;
        }
    }

    let report = Report {
        query: &query,
        history: &history,
        cluster_revision: last,
        trail: trail.as_ref(),
        is_verified,
        undo,
        previous: previous.as_deref(),
        flags,
        context: &ctl.context,
    };
    if is_json { print_line(report.to_json()) } else { report.print() }
}

fn parse_query(call: &Call, limit: usize) -> Result<KeyQuery, Exit> {
    let flags = &call.parsed;
    let compares_values = flags.is_set("backup-url") && !flags.is_true("backup-only");
    let query = KeyQuery {
        key: call.args()[0].clone().into(),
        is_prefix: flags.is_true("prefix"),
        // One more change shows whether the limit has left any out.
        wanted: limit.saturating_add(1),
        keeps_values: flags.is_true("values") || flags.is_true("diff") || compares_values,
    };

    if query.key.is_empty() && !query.is_prefix {
        return Err(Exit::arguments("the key is empty; to list all changes, add --prefix"));
    }
    if flags.is_true("values") && flags.is_true("diff") {
        return Err(Exit::arguments("--values cannot be combined with --diff"));
    }
    if !flags.is_set("backup-url")
        && let Some(name) = BACKUP_FLAGS.into_iter().find(|name| flags.is_set(name))
    {
        let reason = if name == "since" { ", because etcd stores no times" } else { "" };
        return Err(Exit::arguments(format!("--{name} needs --backup-url{reason}")));
    }
    Ok(query)
}

/// Returns `--since` as a Unix time in milliseconds, or 0 without it.
fn parse_since(flags: &Parsed) -> Result<u64, Exit> {
    if !flags.is_set("since") {
        return Ok(0);
    }

    let text = flags.text("since");
    match backups::parse_target(text) {
        Ok(Target::Time(unix_ms)) => Ok(unix_ms),
        _ => Err(Exit::arguments(format!(
            "invalid --since {text:?}: use a duration such as 5m or 24h, or a time with a zone \
             such as 2026-01-31T12:00:00Z"
        ))),
    }
}

fn read_backup(
    call: &Call,
    query: &KeyQuery,
    since_ms: u64,
) -> Result<(Trail, Log), archive::Error> {
    let flags = &call.parsed;
    let keys = backups::read_keys(flags)?;

    let steps = Steps::default();
    let backup = backups::open_url(call, flags.text("backup-url"), &steps)?;
    let mut trail = backup.trail(query, since_ms, flags.text("timeline"), &keys, &steps)?;
    steps.clear();

    for warning in &trail.warnings {
        eprint_line(format!("Warning: {warning}"));
    }

    // A restore cannot pass a file that the search has found damaged. Each warning names one.
    let graph = Graph::new(&backup.inventory);
    let mut catalog = graph.catalog(trail.timeline);
    if !trail.warnings.is_empty() {
        let listed = restorable(&catalog);
        catalog.objects.retain(|object| {
            let path = names::object(object);
            !trail.warnings.iter().any(|warning| warning.contains(&path))
        });
        trail.restorable.retain(|range| !listed.contains(range));
        trail.restorable.extend(restorable(&catalog));
    }

    let is_only_tip = graph.tips() == [trail.timeline];
    Ok((trail, Log { catalog, is_only_tip }))
}

fn restorable(catalog: &Catalog) -> Vec<RangeInclusive<Revision>> {
    catalog.windows().iter().map(|w| w.first.end.revision..=w.last.end.revision).collect()
}

/// Returns whether a member's backup status shows that `log` is its own. Only an oxetcd member
/// reports that status, and only to the root role.
fn backs_up_to(ctl: &Ctl, flags: &Parsed, log: &Log) -> bool {
    let request = InspectRequest { with_details: true, ..InspectRequest::default() };
    let Ok(inspection) = ctl.block_on_quietly(ctl.timed().send(request)) else { return false };

    // The member may reach the store by another URL, and may not have listed a snapshot yet.
    let uses_store = match inspection.backup.unwrap_or_default().snapshot.as_str() {
        "" => {
            inspection.backup_url.trim_end_matches('/')
                == flags.text("backup-url").trim_end_matches('/')
        }
        snapshot => log.catalog.objects.iter().any(|object| names::object(object) == snapshot),
    };

    // The member also sees the snapshots of other clusters. If it has a backup without a conflict,
    // that backup is the store's only tip.
    let metrics = Metrics::parse(&inspection.details.unwrap_or_default().metrics);
    let has_backup = metrics.sum("oxetcd_backup_restorable_revision") > Some(0.0);
    let is_undisputed = metrics.sum("oxetcd_backup_conflict") == Some(0.0);
    uses_store && has_backup && is_undisputed && log.is_only_tip
}

/// Returns the cluster's revision, and its changes up to that.
fn read_cluster(
    ctl: &Ctl,
    flags: &Parsed,
    query: &KeyQuery,
    trail: Option<&Trail>,
) -> Result<(Revision, Found), Exit> {
    let probe = ctl.timed().get(backups::range(&query.key).key).count_only();
    let response = ctl.block_on_quietly(probe.into_future()).map_err(|e| match e {
        client::Error::DeadlineExceeded { .. } if trail.is_some() => {
            Exit::error(format!("{e}; to read the backup without the cluster, add --backup-only"))
        }
        e => rpc_error(e),
    })?;
    let header = response.header.unwrap_or_default();
    let last = Revision(header.revision);

    if let Some(trail) = trail {
        if trail.timeline.cluster_id != ClusterId(header.cluster_id) {
            let name = names::timeline(trail.timeline);
            return Err(other_history(&format!(
                "{name} is not of cluster {:x}",
                header.cluster_id
            )));
        }
        if trail.last > last {
            return Err(other_history(&format!(
                "the cluster has not reached revision {}",
                trail.last
            )));
        }
    }

    let reader = Reader {
        client: &ctl.client,
        timeout: ctl.timeout(),
        progress_interval: PROGRESS_INTERVAL,
        is_serializable: false,
        max_revisions: match flags.uint("max-revisions") {
            0 => i64::MAX,
            revisions => i64::try_from(revisions).unwrap_or(i64::MAX),
        },
        oldest: trail.and_then(|trail| trail.too_old).unwrap_or_default() + 1,
    };
    let _spinner = Progress::spinner("reading the cluster's history");
    let found = ctl.block_on_quietly(reader.changes(query, last)).map_err(rpc_error)?;
    Ok((last, found))
}

fn other_history(evidence: &str) -> Exit {
    Exit::error(format!(
        "the backup and the cluster have different histories ({evidence}); check --endpoints and \
         --timeline, or add --backup-only"
    ))
}

/// Finds the previous values that are still unknown, by a restore to a temporary directory.
fn add_from_backup(
    call: &Call,
    trail: &Trail,
    catalog: &Catalog,
    history: &History,
    previous: &mut [Previous],
) -> Result<(), Exit> {
    // One restore serves all later changes, because no listed change of their keys is in between.
    let revisions = previous::unknown(history, previous).map(|(change, _)| change.revision() - 1);

    // The restore names its timeline, so it cannot reach the revisions of a predecessor.
    let ranges = restorable(catalog);
    let is_restorable = |revision: &Revision| ranges.iter().any(|r| r.contains(revision));
    let Some(revision) = revisions.filter(is_restorable).min() else { return Ok(()) };

    let steps = Steps::cancelable()?;
    let dir = backup::temp_dir(&backups::temp_parent(call)).map_err(Exit::error)?;
    let restore = || {
        let request = Request {
            target: Target::Revision(revision),
            timeline: names::timeline(trail.timeline),
            keys: backups::read_keys(&call.parsed)?,
            ignores_auth: true,
        };
        let backup = backups::open_url(call, call.parsed.text("backup-url"), &steps)?;
        let choice = backup.choose(&request)?;
        backup
            .restore(&request, choice, &disk::RealDisk::shared(), dir.path(), &steps)?
            .open(&steps)
    };
    let restored = restore();
    steps.clear();

    match restored {
        Ok(mut store) => previous::add_from_state(&store.publish().0, revision, history, previous),
        Err(archive::Error::Unrestorable(reason)) => {
            eprint_line(format!("Warning: cannot restore the previous values: {reason}"));
            Ok(())
        }
        Err(error) => Err(Exit::error(error)),
    }
}
