//! The `backup upload` command.

use super::upload_metrics::{self, Tracker};
use crate::concurrency::Signals;
use crate::globals::Ctl;
use archive::names;
use archive::upload::{Notice, OwnershipStatus, Status};
use backup::external::Cluster;
use backup::upload::Settings;
use cli::progress::Progress;
use cli::{Call, Command, Exit, Flag, Kind, print_line};
use serde_json::json;
use std::sync::Arc;
use tokio::net::TcpListener;

pub const COMMAND: Command = Command {
    usage: "upload <url> [options]",
    short: "Continuously backs up any etcd cluster, including Go etcd, until interrupted",
    flags: &[
        Flag::new("interval", Kind::Duration, "1s", "Time between two uploads of changes"),
        Flag::new("snapshot-interval", Kind::Duration, "6h0m0s", "Time between two full snapshots"),
        Flag::new(
            "check-interval",
            Kind::Duration,
            "1h0m0s",
            "Time between two checks of the stored objects; 0 disables them",
        ),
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
        super::AUTH_KEY,
        Flag::new(
            "metrics-address",
            Kind::Text,
            "",
            "Host and port at which to serve /metrics over HTTP, such as 127.0.0.1:2381",
        ),
        super::TEMP_DIR,
    ],
    exact_args: Some(1),
    run: Some(run),
    ..Command::EMPTY
};

fn run(call: &mut Call) -> Result<(), Exit> {
    let ctl = Ctl::open_quiet(call)?;
    let is_json = super::is_json(call)?;
    let settings = settings(call).map_err(Exit::error)?;
    backup::parse_url(&call.arg(0)).map_err(Exit::error)?;
    let temp_dir = backup::temp_dir(&super::temp_parent(call)).map_err(Exit::error)?;

    let progress = Arc::new(Progress::spinner("uploading the first snapshot"));
    let tracker = Arc::new(Tracker::new());
    let notify = {
        let progress = progress.clone();
        let tracker = tracker.clone();
        move |notice| {
            if let Notice::Failed(archive::Error::Cluster(_)) = notice {
                tracker.count_failure();
            }
            let _ = progress.suspend(|| print_notice(notice, is_json));
        }
    };
    let set_status = {
        let tracker = tracker.clone();
        move |status: Status| {
            tracker.set_status(status);
            if let Some(newest) = status.restorable {
                progress.set_message(format!("backed up to {}", names::end_of(&newest)));
            }
        }
    };

    let cluster = Cluster {
        client: ctl.client.clone(),
        url: call.arg(0),
        settings,
        temp_dir: temp_dir.path().to_owned(),
        notify: Arc::new(notify),
        set_status: Arc::new(set_status),
    };
    ctl.block_on_quietly(async {
        let address = call.parsed.text("metrics-address");
        if !address.is_empty() {
            let listener = TcpListener::bind(address).await;
            let listener = listener.map_err(|e| {
                Exit::error(format!("cannot listen on --metrics-address {address}: {e}"))
            })?;
            tokio::spawn(upload_metrics::serve(tracker, listener));
        }

        let mut signals = Signals::listen()?;
        cluster.upload(signals.recv()).await.map_err(Exit::error)
    })
}

fn settings(call: &Call) -> Result<Settings, archive::Error> {
    let flags = &call.parsed;
    let duration = |name| gocompat::clamp(flags.nanoseconds(name));
    let recipients: Vec<String> = flags.text("recipients").split(',').map(Into::into).collect();

    let settings = Settings {
        interval: duration("interval"),
        snapshot_interval: duration("snapshot-interval"),
        check_interval: duration("check-interval"),
        retention: duration("retention"),
        buffer_bytes: flags.uint("buffer-bytes"),
        keys: backup::keys::for_writing(&recipients, flags.text("auth-key-file"))?,
    };
    settings.validated("--")
}

fn print_notice(notice: Notice, is_json: bool) -> Result<(), Exit> {
    let (event, detail) = match notice {
        Notice::Timeline(timeline) => ("timeline", names::timeline(timeline)),
        Notice::Ownership(_, OwnershipStatus::Rival(_)) => (
            "error",
            "this URL also has another cluster's backup, so a restore cannot choose; compare them \
             with etcdctl backup list, and run etcdctl backup promote"
                .to_owned(),
        ),
        Notice::Ownership(..) => return Ok(()),
        Notice::Objected(claimant) => (
            "warning",
            format!("objected to timeline {} of another uploader", names::timeline(claimant)),
        ),
        Notice::Snapshot(object) => ("snapshot", names::object(&object)),
        Notice::Damaged(object, reason) => (
            "error",
            format!("{} is damaged: {reason}; uploading a snapshot", names::object(&object)),
        ),
        Notice::ClocksDiffer(time) => {
            let seconds = (time.latest_ms - time.earliest_ms) / 1000;
            (
                "warning",
                format!("this clock and the store's differ by up to {seconds} s; synchronize them"),
            )
        }
        Notice::Pruned(count) => ("retention", format!("deleted {count} objects")),
        Notice::Failed(e) => ("error", e.to_string()),
        Notice::Recovered => ("recovered", "the backup has resumed".to_owned()),
    };

    let time = names::time(backup::unix_ms());
    if is_json {
        return print_line(json!({"time": time, "event": event, "detail": detail}));
    }
    print_line(format!("{time} {event}: {detail}"))
}
