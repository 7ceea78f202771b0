//! The `snapshot save` command, and the deprecated `snapshot status` and `snapshot restore`, which
//! delegate to etcdutl.

use crate::output::log;
use crate::session::globals::Ctl;
use crate::standard::exact_args;
use cli::progress::Progress;
use cli::{Call, Exit, eprint_line, print};
use client::snapshot::{self, SavedSnapshot};
use client::{Client, SaveError};
use gocompat::log_string;
use std::fs::File;
use std::path::Path;
use std::time::Instant;

/// Runs `snapshot save FILE`.
pub fn save(call: &mut Call) -> Result<(), Exit> {
    let [path] = exact_args(call, "snapshot save expects one argument <filename>")?;

    let ctl = Ctl::open_for_snapshot(call)?;
    let endpoints = ctl.client.endpoints().to_vec();
    let [endpoint] = endpoints.as_slice() else {
        let all = endpoints.join(" ");
        let text = format!("snapshot must be requested to one selected node, not multiple [{all}]");
        return Err(Exit::with(5, text));
    };

    let in_place = snapshot::open_in_place(Path::new(&path)).map_err(|e| {
        let reason = gocompat::format_os_error(&e);
        Exit::with(5, format!("could not open {path} (open {path}: {reason})"))
    })?;
    let saved = match in_place {
        Some(mut pipe) => {
            let client = ctl.timed_if_set();
            ctl.block_on(download(&client, endpoint, &mut pipe, Path::new(&path)))?
        }
        None => save_file(&ctl, &path, endpoint)?,
    };

    log::info("", "snapshot/v3_snapshot.go:121", "saved", &[("path", log_string(&path))]);
    if saved.is_unconfirmed {
        eprint_line(
            "Warning: the snapshot may lack acknowledged writes, because no leader has confirmed \
             it, and no other member reports one",
        );
    }
    if snapshot::is_stdout(Path::new(&path)) {
        return Ok(());
    }

    let mut text = format!("Snapshot saved at {path}\n");
    if !saved.version.is_empty() {
        text += &format!("Server version {}\n", saved.version);
    }
    print(text)
}

/// Downloads to a temporary file and renames it, so that `path` never holds a partial snapshot.
fn save_file(ctl: &Ctl, path: &str, endpoint: &str) -> Result<SavedSnapshot, Exit> {
    let part = format!("{path}.part");
    let start = Instant::now();
    let outcome = fetch(ctl, Path::new(&part), endpoint, start).and_then(|saved| {
        std::fs::rename(&part, path).map_err(|e| {
            let reason = gocompat::format_os_error(&e);
            Exit::with(5, format!("could not rename {part} to {path} ({reason})"))
        })?;
        Ok(saved)
    });
    if outcome.is_err() {
        // Remove the partial file. If that fails too, the original error is the more useful one.
        let _ = std::fs::remove_file(&part);
    }
    let saved = outcome?;

    // Make the rename durable.
    snapshot::sync_directory_of(Path::new(path)).map_err(|e| {
        Exit::with(5, format!("sync the directory of {path}: {}", gocompat::format_os_error(&e)))
    })?;

    Ok(saved)
}

/// Creates the file `part`, downloads a snapshot into it and syncs it.
fn fetch(ctl: &Ctl, part: &Path, endpoint: &str, start: Instant) -> Result<SavedSnapshot, Exit> {
    let part_name = part.display();
    let mut file = snapshot::create(part).map_err(|e| {
        let reason = gocompat::format_os_error(&e);
        Exit::with(5, format!("could not open {part_name} (open {part_name}: {reason})"))
    })?;
    log::info(
        "",
        "snapshot/v3_snapshot.go:83",
        "created temporary db file",
        &[("path", log_string(&part_name.to_string()))],
    );

    let client = ctl.timed_if_set();
    let saved = ctl.block_on(download(&client, endpoint, &mut file, part))?;

    file.sync_all().map_err(|e| {
        Exit::with(5, format!("sync {part_name}: {}", gocompat::format_os_error(&e)))
    })?;
    log::info(
        "",
        "snapshot/v3_snapshot.go:111",
        "fetched snapshot",
        &[
            ("endpoint", log_string(endpoint)),
            ("size", log_string(&gocompat::format_bytes(saved.size))),
            ("took", log_string(&gocompat::format_duration(start.elapsed()))),
            ("etcd-version", log_string(&saved.version)),
        ],
    );

    Ok(saved)
}

/// Streams a snapshot from `endpoint` into `file`, whose path is `part`, and shows the progress.
async fn download(
    client: &Client,
    endpoint: &str,
    file: &mut File,
    part: &Path,
) -> Result<SavedSnapshot, Exit> {
    // Open the stream.
    let stream = client.snapshot().await.map_err(|e| {
        let error = [("error", log_string(&e.to_string()))];
        log::line(
            "error",
            "client",
            "v3@v3.7.5/retry_interceptor.go:134",
            "streamer failed to create ClientStream",
            &error,
        );
        Exit::with(5, e.to_string())
    })?;
    log::info("client", "v3@v3.7.5/maintenance.go:236", "opened snapshot stream; downloading", &[]);
    log::info(
        "",
        "snapshot/v3_snapshot.go:96",
        "fetching snapshot",
        &[("endpoint", log_string(endpoint))],
    );

    // Receive it. The progress bar starts with the first chunk, which tells the total size.
    let mut progress = None;
    let on_progress = |saved: u64, left| {
        let bar =
            progress.get_or_insert_with(|| Progress::bytes("saved", saved.saturating_add(left)));
        bar.set(saved)
    };
    let outcome = client.receive_snapshot(stream, &mut cli::Blocking(file), on_progress).await;
    drop(progress);

    let was_cut_short =
        matches!(outcome, Err(SaveError::Rpc(_) | SaveError::Io(_) | SaveError::Stale { .. }));
    if !was_cut_short {
        log::info(
            "client",
            "v3@v3.7.5/maintenance.go:302",
            "completed snapshot read; closing",
            &[],
        );
    }
    outcome.map_err(|e| match e {
        SaveError::Io(_) => Exit::with(5, format!("write {}: {e}", part.display())),
        _ => Exit::with(5, e.to_string()),
    })
}

/// Runs the deprecated `snapshot status FILE`.
pub fn status(call: &mut Call) -> Result<(), Exit> {
    eprint_line("Deprecated: Use `etcdutl snapshot status` instead.\n");
    etcdutl::snapshot_status(call)
}

/// Runs the deprecated `snapshot restore FILE`.
pub fn restore(call: &mut Call) -> Result<(), Exit> {
    eprint_line("Deprecated: Use `etcdutl snapshot restore` instead.\n");
    etcdutl::snapshot_restore(call)
}
