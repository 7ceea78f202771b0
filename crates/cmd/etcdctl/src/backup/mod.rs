//! The `backup` commands (`docs/operations/backup.md`).

mod prefix;
mod upload;

use backup::format::Identities;
use backup::output::{self, DataDir, SnapshotFile};
use backup::restore::{Backup, Observer as _, Request, Restored};
use backup::{Error, Object, Window, names};
use cli::{Call, Command, Exit, Flag, Kind, eprint_line, print, print_line};
use etcdutl::Steps;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

const TO: Flag = Flag::new(
    "to",
    Kind::Text,
    "latest",
    "State to restore: latest, a revision, or a time such as 2026-01-31T12:00:00Z",
);
const TIMELINE: Flag = Flag::new(
    "timeline",
    Kind::Text,
    "",
    "Timeline to use, if the URL holds backups of several clusters",
);
const IDENTITY: Flag = Flag::new(
    "identity-file",
    Kind::Text,
    "",
    "File with the age secret keys of an encrypted backup",
);
const TEMP_DIR: Flag = Flag::new(
    "temp-dir",
    Kind::Text,
    "",
    "Directory with space for a copy of the database (default $TMPDIR or /tmp)",
);

pub const COMMAND: Command = Command {
    usage: "backup <subcommand>",
    short: "Lists, verifies, restores and uploads continuous backups",
    long: "Lists, verifies, restores and uploads continuous backups, such as those of etcd \
           --backup-url.\n\nA URL is file:///DIR, s3://BUCKET/PATH, gs://BUCKET/PATH or \
           az://CONTAINER/PATH. Credentials come from the provider's environment variables or \
           instance identity. Only restore-prefix and upload connect to a cluster.",
    commands: &[
        Command {
            usage: "list <url>",
            short: "Lists the ranges of revisions and times that can be restored",
            exact_args: Some(1),
            run: Some(list),
            ..Command::EMPTY
        },
        Command {
            usage: "verify <url> [options]",
            short: "Restores a backup into a temporary directory, checks it and prints its hash",
            flags: &[TO, TIMELINE, IDENTITY, TEMP_DIR],
            exact_args: Some(1),
            run: Some(verify),
            ..Command::EMPTY
        },
        Command {
            usage: "restore <url> (--data-dir {dir} | --output {file}) [options]",
            short: "Restores a backup into a data directory or a snapshot file",
            long: "Restores a backup into the data directory of a one-member cluster, or into a \
                   snapshot file for etcdutl snapshot restore.\n\nTo rebuild a whole cluster, start \
                   its members with etcd --restore-url instead.",
            flags: &[
                TO,
                TIMELINE,
                IDENTITY,
                Flag::new("output", Kind::Text, "", "Snapshot file to create"),
                Flag::new("data-dir", Kind::Text, "", "Data directory to create"),
                Flag::new("name", Kind::Text, "default", "Name of the member, with --data-dir"),
                Flag::new(
                    "initial-advertise-peer-urls",
                    Kind::Text,
                    "http://localhost:2380",
                    "Peer URLs of the member, with --data-dir",
                ),
                Flag::switch(
                    "keep-revision",
                    "Keep the old revision and history. Clients that saw later revisions, such as \
                     Kubernetes, then miss changes",
                ),
            ],
            exact_args: Some(1),
            run: Some(restore),
            ..Command::EMPTY
        },
        prefix::COMMAND,
        upload::COMMAND,
    ],
    is_extension: true,
    ..Command::EMPTY
};

/// Returns whether the output format is JSON.
fn is_json(call: &Call) -> Result<bool, Exit> {
    let format = call.parsed.text("write-out");
    cli::advice::set_output_format(format);
    match format {
        "json" => Ok(true),
        "simple" | "table" => Ok(false),
        _ => Err(Exit::feature("the backup commands support -w simple, table and json")),
    }
}

fn temp_parent(call: &Call) -> PathBuf {
    match call.parsed.text("temp-dir") {
        "" => std::env::temp_dir(),
        dir => dir.into(),
    }
}

/// Restores the state that the flags select into `dir`.
fn fetch(call: &Call, dir: &Path, steps: &Steps) -> Result<(Backup, Restored), Error> {
    let request = Request {
        target: names::parse_target(call.parsed.text("to"))?,
        timeline: call.parsed.text("timeline").to_owned(),
        identities: Identities::load(call.parsed.text("identity-file"))?,
    };
    let backup = Backup::open(&call.arg(0), steps)?;
    let restored = backup.restore(&request, dir, steps)?;
    steps.clear();
    for warning in &restored.warnings {
        eprint_line(format!("Warning: {warning}; used other objects instead"));
    }
    Ok((backup, restored))
}

/// Describes a restored state as text and as a JSON object.
fn describe(restored: &Restored) -> (String, Value) {
    let (timeline, time) = (names::timeline(restored.timeline), names::time(restored.time_ms));
    let revision = restored.revision.0;
    (
        format!("revision {revision} ({time}) of timeline {timeline}"),
        json!({"timeline": timeline, "revision": revision, "time": time}),
    )
}

fn list(call: &mut Call) -> Result<(), Exit> {
    crate::globals::apply_environment(call);
    let is_json = is_json(call)?;
    let backup = Backup::open(&call.arg(0), &Steps::default()).map_err(Exit::error)?;
    let (mut timelines, mut text) = (Vec::new(), String::new());
    for (timeline, catalog) in &backup.timelines {
        let (name, windows) = (names::timeline(*timeline), catalog.windows());
        let point =
            |o: Object| json!({"revision": o.end.revision.0, "time": names::time(o.time_ms)});
        let window = |w: &Window| json!({"from": point(w.first), "to": point(w.last)});
        let snapshots: Vec<_> = catalog.snapshots().map(|s| names::object(*timeline, &s)).collect();
        let bytes =
            catalog.objects.iter().fold(0u64, |sum, object| sum.saturating_add(object.size));
        let is_encrypted = catalog.objects.iter().any(|object| object.is_encrypted);
        let change_files = catalog.objects.len() - snapshots.len();
        text += &format!(
            "Timeline {name}\n  snapshots: {}, change files: {change_files}, size: {}{}\n",
            snapshots.len(),
            gocompat::format_bytes(bytes),
            if is_encrypted { ", encrypted" } else { "" },
        );
        for Window { first, last } in &windows {
            text +=
                &format!("  restorable from {} to {}\n", names::point(first), names::point(last));
        }
        let reached = windows.last().map(|window| window.last.end.position);
        let stranded = catalog.objects.last().filter(|last| Some(last.end.position) > reached);
        if let Some(last) = stranded {
            text += &format!(
                "  not restorable: later changes up to {} lack a snapshot or earlier changes\n",
                names::point(last)
            );
        }
        timelines.push(json!({
            "unrestorable_until": stranded.copied().map(point),
            "timeline": name,
            "restorable": windows.iter().map(window).collect::<Vec<_>>(),
            "snapshots": snapshots,
            "change_files": change_files,
            "bytes": bytes,
            "encrypted": is_encrypted,
        }));
    }
    match is_json {
        true => print_line(Value::from(timelines)),
        false if timelines.is_empty() => print_line("No backups found"),
        false => print(text),
    }
}

fn verify(call: &mut Call) -> Result<(), Exit> {
    crate::globals::apply_environment(call);
    let (is_json, steps) = (is_json(call)?, Steps::cancelable()?);
    let dir = output::temp_dir(&temp_parent(call)).map_err(Exit::error)?;
    let (_, restored) = fetch(call, dir.path(), &steps).map_err(Exit::error)?;
    steps.begin("checking pages", 0);
    let checked = backup::restore::open_db(&restored.path, true).and_then(|db| db.check());
    checked.map_err(Exit::error)?;
    let (state, _) = restored.open(&steps).map_err(Exit::error)?.publish();
    steps.begin("hashing", state.file_len());
    let hash = state.hash_kv(state.revision(), &|n| steps.advance(n)).map_err(Exit::error)?;
    let all = api::pb::etcdserverpb::RangeRequest { count_only: true, ..prefix::range(b"") };
    let (keys, leases) = (state.range(&all).map_err(Exit::error)?.count, state.leases().count());
    steps.clear();
    let (text, mut json) = describe(&restored);
    if !restored.warnings.is_empty() {
        return Err(Exit::error(format!(
            "the backup has damaged objects, but {text} is restorable"
        )));
    }
    let (hash, compacted) = (hash.hash, hash.compact_revision.0);
    (json["keys"], json["leases"]) = (keys.into(), leases.into());
    (json["hash"], json["compact_revision"]) = (hash.into(), compacted.into());
    json["objects"] = restored.objects.into();
    match is_json {
        true => print_line(json),
        false => print_line(format!(
            "Verified {text}\nkeys: {keys}, leases: {leases}, hash: {hash}, compact revision: {compacted}"
        )),
    }
}

fn restore(call: &mut Call) -> Result<(), Exit> {
    crate::globals::apply_environment(call);
    let (is_json, steps, flags) = (is_json(call)?, Steps::cancelable()?, &call.parsed);
    let (file, data_dir) = (flags.text("output"), flags.text("data-dir"));
    if file.is_empty() == data_dir.is_empty() {
        return Err(Exit::arguments("backup restore needs either --data-dir or --output"));
    }
    let urls = gocompat::MemberUrl::parse_all(flags.text("initial-advertise-peer-urls").split(','));
    let member = member::InitialMember {
        id: api::MemberId::NONE,
        name: flags.text("name").to_owned(),
        peer_urls: urls.map_err(Exit::arguments)?.iter().map(ToString::to_string).collect(),
    };
    let build = |dir: &Path| {
        let (backup, restored) = fetch(call, dir, &steps)?;
        match flags.is_true("keep-revision") {
            true => Ok::<_, Error>((restored.revision, restored)),
            false => Ok((backup.bump_revision(&restored, &steps)?, restored)),
        }
    };
    let built = match data_dir {
        "" => SnapshotFile::prepare(file.as_ref()).and_then(|output| {
            let built = build(output.staging())?;
            output.finish(&built.1.path, &steps).map(|()| built)
        }),
        _ => DataDir::prepare(data_dir.as_ref(), None).and_then(|output| {
            let built = build(output.staging())?;
            output.finish(&built.1, vec![member]).map(|_| built)
        }),
    };
    steps.clear();
    let (revision, restored) = built.map_err(Exit::error)?;
    let ((text, mut json), path) = (describe(&restored), format!("{file}{data_dir}"));
    (json["new_revision"], json["path"]) = (revision.0.into(), path.as_str().into());
    match is_json {
        true => print_line(json),
        false => print_line(format!(
            "Restored {text} to {path}\nThe cluster resumes at revision {revision}"
        )),
    }
}
