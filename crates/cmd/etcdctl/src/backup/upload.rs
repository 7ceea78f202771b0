//! The `backup upload` command.

use crate::concurrency::Signals;
use crate::globals::Ctl;
use backup::external::Cluster;
use backup::format::Recipients;
use backup::upload::{Notice, Settings, Status};
use backup::{Repository, names};
use cli::progress::Progress;
use cli::{Call, Command, Exit, Flag, Kind, print_line};
use serde_json::json;
use std::sync::Arc;

pub const COMMAND: Command = Command {
    usage: "upload <url> [options]",
    short: "Continuously backs up any etcd cluster, including Go etcd, until interrupted",
    flags: &[
        Flag::new("interval", Kind::Duration, "1s", "Time between two uploads of changes"),
        Flag::new("snapshot-interval", Kind::Duration, "6h0m0s", "Time between two full snapshots"),
        Flag::new(
            "retention",
            Kind::Duration,
            "72h0m0s",
            "How long a state remains restorable; 0 is forever",
        ),
        Flag::new(
            "buffer-bytes",
            Kind::Uint,
            "268435456",
            "Memory for changes that wait for upload",
        ),
        Flag::new("recipients", Kind::Text, "", "Comma-separated age public keys to encrypt to"),
        super::TEMP_DIR,
    ],
    exact_args: Some(1),
    run: Some(run),
    ..Command::EMPTY
};

fn run(call: &mut Call) -> Result<(), Exit> {
    let ctl = Ctl::open_quiet(call)?;
    let (is_json, flags) = (super::is_json(call)?, &call.parsed);
    let duration = |name| gocompat::clamp(flags.nanoseconds(name));
    let keys: Vec<String> = flags.text("recipients").split(',').map(Into::into).collect();
    let settings = Settings {
        interval: duration("interval"),
        snapshot_interval: duration("snapshot-interval"),
        retention: duration("retention"),
        buffer_bytes: flags.uint("buffer-bytes"),
        recipients: Recipients::parse(&keys).map_err(Exit::error)?,
    };
    let settings = settings.validated("--").map_err(Exit::error)?;
    let repository = Arc::new(Repository::open(&call.arg(0)).map_err(Exit::error)?);
    let temp_dir = backup::output::temp_dir(&super::temp_parent(call)).map_err(Exit::error)?;
    let progress = Arc::new(Progress::spinner("uploading the first snapshot"));
    let shown = progress.clone();
    let cluster = Cluster {
        client: ctl.client.clone(),
        temp_dir: temp_dir.path().to_owned(),
        notify: Arc::new(move |notice| drop(shown.suspend(|| print_notice(notice, is_json)))),
        set_status: Arc::new(move |Status { restorable, .. }| {
            if let Some(newest) = restorable {
                progress.set_message(format!("backed up to {}", names::point(&newest)));
            }
        }),
    };
    ctl.block_on_quietly(async {
        let mut signals = Signals::listen()?;
        cluster.upload(&repository, settings, signals.recv()).await.map_err(Exit::error)
    })
}

fn print_notice(notice: Notice, is_json: bool) -> Result<(), Exit> {
    let (event, detail) = match notice {
        Notice::Timeline(timeline) => ("timeline", names::timeline(timeline)),
        Notice::Snapshot(timeline, object) => ("snapshot", names::object(timeline, &object)),
        Notice::Pruned(count) => ("retention", format!("deleted {count} objects")),
        Notice::Failed(e) => ("error", e.to_string()),
        Notice::Recovered => ("recovered", "the backup has resumed".to_owned()),
    };
    let time = names::time(backup::unix_ms());
    match is_json {
        true => print_line(json!({"time": time, "event": event, "detail": detail})),
        false => print_line(format!("{time} {event}: {detail}")),
    }
}
