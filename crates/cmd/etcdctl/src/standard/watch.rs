//! The `watch` command. Prints events and optionally runs a command for each. Takes one watch from
//! the arguments, or several from standard input.

use crate::output::{Output, Printer, event_type};
use crate::session::globals::Ctl;
use crate::standard::txn;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::Event;
use bytes::Bytes;
use cli::{Call, Exit, Flag, Kind, Parsed, eprint_line, parse, print_line};
use client::{Client, Watch, prefix_end};

use std::ffi::{OsStr, OsString};
use std::io::BufRead as _;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};
use tokio::sync::{broadcast, mpsc};

/// Flags of `watch`.
pub static FLAGS: &[Flag] = &[
    Flag::switch("interactive", "Interactive mode").short('i'),
    Flag::switch("prefix", "Watch on a prefix if prefix is set"),
    Flag::new("rev", Kind::Int, "0", "Revision to start watching"),
    Flag::switch("prev-kv", "get the previous key-value pair before the event happens"),
    Flag::switch("progress-notify", "get periodic watch progress notification from server"),
];
/// Maximum number of progress requests queued per watcher.
const PROGRESS_MAX: usize = 16;

/// A watch request and the command to run for each event.
struct WatchSpec {
    request: pb::WatchCreateRequest,
    command: Vec<Vec<u8>>,
}

const BAD_COUNT: &str = "bad number of arguments";
const EXCLUSIVE: &str = "`range_end` and `--prefix` are mutually exclusive";

/// Runs `watch`.
pub fn watch(call: &mut Call) -> Result<(), Exit> {
    if call.parsed.is_true("interactive") {
        return interactive(call);
    }

    let args = parse_args(&call.parsed).map_err(Exit::arguments)?;
    let spec = build_spec(&call.parsed, args)?;

    let ctl = Ctl::open(call)?;
    ctl.block_on(async {
        let watch = ctl.client.with_leader_required().watch_with(spec.request);
        follow(watch, &spec.command, ctl.display, None).await?;
        Err(Exit::with(5, "watch is canceled by the server"))
    })
}

/// The key, range end and command of a watch, from the arguments and environment.
struct WatchArgs {
    key: Vec<u8>,
    range_end: Vec<u8>,
    command: Vec<Vec<u8>>,
}

fn parse_args(parsed: &Parsed) -> Result<WatchArgs, String> {
    let (args, command) = parsed.args.split_at(parsed.before_dash.unwrap_or(parsed.args.len()));
    if parsed.before_dash.is_some() && command.is_empty() {
        return Err(format!("{BAD_COUNT} (found separator --, but no commands)"));
    }

    let variable =
        |name: &str| std::env::var_os(name).map(|v| v.as_bytes().to_vec()).unwrap_or_default();
    let env_key = variable("ETCDCTL_WATCH_KEY");
    let env_end = variable("ETCDCTL_WATCH_RANGE_END");
    if env_key.is_empty() && !env_end.is_empty() {
        let quoted = gocompat::quote(&env_end);
        return Err(format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={quoted}"));
    }

    let (key, range_end) = match args {
        [] if env_key.is_empty() => return Err(BAD_COUNT.to_owned()),
        [] => (env_key, env_end),
        _ if !env_key.is_empty() => {
            return Err(format!("{BAD_COUNT} (found conflicting environment key)"));
        }
        [key] => (key.clone(), Vec::new()),
        [key, range_end, ..] => (key.clone(), range_end.clone()),
    };
    if parsed.refuse_args_in(2..args.len()).is_err() {
        return Err(format!(
            "{BAD_COUNT} (quote a key that has spaces, or put -- before a command)"
        ));
    }

    Ok(WatchArgs { key, range_end, command: command.to_vec() })
}

fn build_spec(parsed: &Parsed, args: WatchArgs) -> Result<WatchSpec, Exit> {
    let is_prefix = parsed.is_true("prefix");
    if is_prefix && !args.range_end.is_empty() {
        return Err(Exit::arguments(EXCLUSIVE));
    }

    let (key, range_end) = match (is_prefix, args.key.is_empty()) {
        (true, true) => (vec![0], Bytes::from_static(&[0])),
        (true, false) => (args.key.clone(), prefix_end(&args.key)),
        (false, _) => (args.key, args.range_end.into()),
    };

    let request = pb::WatchCreateRequest {
        key: key.into(),
        range_end,
        start_revision: parsed.int("rev"),
        prev_kv: parsed.is_true("prev-kv"),
        progress_notify: parsed.is_true("progress-notify"),
        ..Default::default()
    };
    Ok(WatchSpec { request, command: args.command })
}

/// Prints a watch's responses until it ends. Fails if printing or the per-event command fails.
async fn follow(
    mut watch: Watch,
    command: &[Vec<u8>],
    display: Printer,
    mut progress: Option<broadcast::Receiver<()>>,
) -> Result<(), Exit> {
    loop {
        let response = tokio::select! {
            response = watch.message() => response,
            Some(()) = progress_requested(&mut progress) => {
                watch.request_progress();
                continue;
            }
        };
        let mut response = match response {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(()),
            Err(e) => {
                eprint_line(format!("watch was canceled ({e})"));
                return Ok(());
            }
        };

        let is_creation_notice =
            response.created && !response.canceled && response.events.is_empty();
        if is_creation_notice {
            continue;
        }

        if response.canceled {
            eprint_line(format!("watch was canceled ({})", reason(&response)));
            if is_rejection(&response) {
                // When the server rejects the watch's creation, print an empty canceled response
                // instead of the real one, as Go's client does.
                let header = Some(pb::ResponseHeader::default());
                response = pb::WatchResponse { header, canceled: true, ..Default::default() };
            }
        }

        // The connection must keep responding to pings while the command or the output blocks.
        let command = command.to_vec();
        let shown = tokio::task::spawn_blocking(move || show(&response, &command, display));
        shown.await.map_err(Exit::error)??;
    }
}

/// Prints a response, and runs `command` for each of its events.
fn show(response: &pb::WatchResponse, command: &[Vec<u8>], display: Printer) -> Result<(), Exit> {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    if is_progress(response) {
        print_line(format!("progress notify: {revision}"))?;
    }
    display.print(Output::Watch(response))?;

    response.events.iter().try_for_each(|event| run(command, event, revision))
}

async fn progress_requested(progress: &mut Option<broadcast::Receiver<()>>) -> Option<()> {
    match progress {
        Some(receiver) => receiver.recv().await.ok(),
        None => std::future::pending().await,
    }
}

fn is_progress(response: &pb::WatchResponse) -> bool {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    response.events.is_empty()
        && !response.canceled
        && !response.created
        && response.compact_revision == 0
        && revision != 0
}

/// Returns whether the server rejected the creation of the watch.
fn is_rejection(response: &pb::WatchResponse) -> bool {
    response.created && response.canceled && !response.cancel_reason.is_empty()
}

/// Returns why the watch was canceled, with the text that Go's client uses.
fn reason(response: &pb::WatchResponse) -> String {
    if is_rejection(response) {
        return response.cancel_reason.clone();
    }

    match (response.compact_revision, response.cancel_reason.as_str()) {
        (0, "") => "etcdserver: mvcc: required revision is a future revision".to_owned(),
        (0, reason) => {
            client::Error::Rpc { code: client::Code::Unknown, message: reason.to_owned() }
                .to_string()
        }
        (_, _) => "etcdserver: mvcc: required revision has been compacted".to_owned(),
    }
}

/// Runs the command given after `--` for one watch event, which it receives in `ETCD_WATCH_*`
/// environment variables.
fn run(command: &[Vec<u8>], event: &Event, revision: i64) -> Result<(), Exit> {
    let Some((program, arguments)) = command.split_first() else { return Ok(()) };
    let kv = event.kv.clone().unwrap_or_default();

    let status = Command::new(OsStr::from_bytes(program))
        .args(arguments.iter().map(|arg| OsStr::from_bytes(arg)))
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", gocompat::quote(event_type(event)))
        .env("ETCD_WATCH_KEY", gocompat::quote(&kv.key))
        .env("ETCD_WATCH_VALUE", gocompat::quote(&kv.value))
        .stdin(Stdio::null())
        .status();

    if let Some(error) = crate::standard::concurrency::exec_error(program, &status) {
        let quoted: Vec<String> = command.iter().map(gocompat::quote).collect();
        eprint_line(format!("command [{}] error ({error})", quoted.join(" ")));
        return Err(Exit::code(1));
    }
    Ok(())
}

/// Runs `watch -i`. Each input line starts a watch, or is `progress` to request the progress of all
/// watches.
fn interactive(call: &mut Call) -> Result<(), Exit> {
    let ctl = Ctl::open(call)?;
    let display = ctl.display;
    ctl.block_on(async {
        let (progress, _) = broadcast::channel(PROGRESS_MAX);
        let (failures, mut failed) = mpsc::channel(1);
        let client = ctl.client.with_leader_required();
        let mut lines = read_lines();

        loop {
            let line = tokio::select! {
                line = lines.recv() => line,
                Some(exit) = failed.recv() => return Err(exit),
            };
            let line = match line {
                Some(Ok(line)) => line,
                None => return Err(Exit::input("error reading watch request line: EOF")),
                Some(Err(e)) => {
                    return Err(Exit::input(format!("error reading watch request line: {e}")));
                }
            };

            let args = txn::words(&line).map_err(Exit::input)?;
            match args.split_first() {
                None => {
                    let line = String::from_utf8_lossy(&line);
                    eprint_line(format!("Invalid command: {line} (watch and progress supported)"));
                }
                Some((first, rest)) if first == "watch" => {
                    let Some(spec) = parse_watch_line(rest)? else { continue };
                    start(&client, spec, display, &progress, &failures);
                }
                Some((first, [])) if first == "progress" => {
                    // Sending fails only if there is no watch.
                    let _ = progress.send(());
                }
                Some((first, _)) => {
                    let name = first.to_string_lossy();
                    eprint_line(format!("Invalid command {name} (only support watch)"));
                }
            }
        }
    })
}

/// Reads lines from standard input on a detached thread, so that a blocked read does not delay the
/// exit.
fn read_lines() -> mpsc::Receiver<std::io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut input = std::io::BufReader::new(cli::Stdin);
        loop {
            let mut line = Vec::new();
            let line = match input.read_until(b'\n', &mut line) {
                Ok(_) => {
                    // As in Go, a final line without a newline is ignored.
                    let last_byte = line.pop();
                    if last_byte != Some(b'\n') {
                        return;
                    }
                    Ok(line)
                }
                Err(e) => Err(e),
            };

            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Parses the arguments of an interactive `watch` line. Returns `None` after reporting a non-fatal
/// error.
fn parse_watch_line(args: &[OsString]) -> Result<Option<WatchSpec>, Exit> {
    let flags: Vec<&'static Flag> = FLAGS.iter().collect();
    let parsed = parse(&flags, args).map_err(Exit::arguments)?;

    let args = match parse_args(&parsed) {
        Ok(args) => args,
        Err(e) if e == BAD_COUNT && args.is_empty() => {
            eprint_line("Invalid command watch (command type or key is not provided)");
            return Ok(None);
        }
        Err(e) => return Err(Exit::arguments(e)),
    };

    match build_spec(&parsed, args) {
        Ok(spec) => Ok(Some(spec)),
        Err(exit) => {
            eprint_line(exit.error.unwrap_or_default());
            Ok(None)
        }
    }
}

fn start(
    client: &Client,
    spec: WatchSpec,
    display: Printer,
    progress: &broadcast::Sender<()>,
    failures: &mpsc::Sender<Exit>,
) {
    let watch = client.watch_with(spec.request);
    let progress = progress.subscribe();
    let failures = failures.clone();

    tokio::spawn(async move {
        if let Err(exit) = follow(watch, &spec.command, display, Some(progress)).await {
            // The first failure exits the program, so later ones can be dropped.
            let _ = failures.try_send(exit);
        }
    });
}
