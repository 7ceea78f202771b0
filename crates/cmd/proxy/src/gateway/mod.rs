//! `etcd gateway start`: a protocol-agnostic TCP proxy that forwards client connections to members.
//!
//! ```text
//! client ─► accept ─► forward (pick a remote, dial it, copy both ways) ─► member
//!                         └── a dial that fails deactivates the remote ── monitor ──► active again
//! ```
//! Messages and exit codes match etcd's `etcdmain/gateway.go` and `proxy/tcpproxy`. There are two
//! deliberate differences: a half-closed connection stays open until the other side finishes
//! sending, and SRV priorities also apply to endpoints without weights.

mod forward;
mod remotes;

use crate::addresses::{
    format_listen_error, join_host_port, lookup_host, split_host_port, without_scheme,
};
use crate::discover::{self, SrvConfig};
use cli::{Call, Command, Exit, Flag, Kind};
use client::dns::{Record, Resolver};
use remotes::Remotes;
use server::listen::listen;
use server::logging::{self, Level, LogRecord, Settings};
use server::systemd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

/// Retry delay used when `--retry-delay` is zero or negative (etcd `TCPProxy.Run`).
const RETRY_DELAY: Duration = Duration::from_secs(5 * 60);

/// The `etcd gateway` command.
pub const COMMAND: Command = Command {
    usage: "gateway <subcommand>",
    short: "gateway related command",
    commands: &[Command {
        usage: "start",
        short: "start the gateway",
        flags: FLAGS,
        run: Some(start),
        ..Command::EMPTY
    }],
    ..Command::EMPTY
};

const FLAGS: &[Flag] = &[
    Flag::new("listen-addr", Kind::Text, "127.0.0.1:23790", "listen address"),
    Flag::new("discovery-srv", Kind::Text, "", "DNS domain used to bootstrap initial cluster"),
    Flag::new(
        "discovery-srv-name",
        Kind::Text,
        "",
        "service name to query when using DNS discovery",
    ),
    Flag::switch("insecure-discovery", "accept insecure SRV records"),
    Flag::new(
        "trusted-ca-file",
        Kind::Text,
        "",
        "path to the client server TLS CA file for verifying the discovered endpoints when \
         discovery-srv is provided.",
    ),
    Flag::new("endpoints", Kind::List, "127.0.0.1:2379", "comma separated etcd cluster endpoints"),
    Flag::new(
        "retry-delay",
        Kind::Duration,
        "1m0s",
        "duration of delay before retrying failed endpoints",
    ),
];

fn start(call: &mut Call) -> Result<(), Exit> {
    call.parsed.refuse_args_after(0)?;

    logging::init(&Settings::default()).map_err(fail)?;
    LogRecord::new(Level::Info, "Running: ").with("args", cli::command_line()).log();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|e| fail(format!("failed to start the async runtime: {e}")))?;
    runtime.block_on(serve(call))
}

/// Prints `text` to stderr and returns exit code 1.
fn fail(text: String) -> Exit {
    logging::eprint_line(&text);
    Exit::code(1)
}

/// Prints `text` to stdout, where Go etcd's gateway reports flag errors, and returns exit code 1.
fn fail_on_stdout(text: &str) -> Exit {
    cli::print(text).err().unwrap_or(Exit::code(1))
}

async fn serve(call: &mut Call) -> Result<(), Exit> {
    let flags = &call.parsed;
    let srv_config = SrvConfig {
        domain: flags.text("discovery-srv").to_owned(),
        service: flags.text("discovery-srv-name").to_owned(),
        insecure: flags.is_true("insecure-discovery"),
        trusted_ca: flags.text("trusted-ca-file").to_owned(),
    };
    let found = discover::endpoints(&srv_config, &Resolver::system()).await.map_err(fail)?;
    let records = if found.is_empty() {
        static_records(flags.list("endpoints"))?
    } else {
        found.into_iter().map(|found| found.record).collect()
    };

    let listen = flags.text("listen-addr").to_owned();
    check_no_loop(&listen, &records)?;
    if records.is_empty() {
        return Err(fail_on_stdout("no endpoints found\n"));
    }

    let listener = listen_at(&listen).await?;
    let delay_nanos =
        u64::try_from(flags.nanoseconds("retry-delay")).ok().filter(|nanos| *nanos > 0);
    let retry_delay = delay_nanos.map_or(RETRY_DELAY, Duration::from_nanos);
    let remotes = Arc::new(Remotes::new(records, retry_delay));

    systemd::notify_init();
    LogRecord::new(Level::Info, "ready to proxy client requests")
        .with("endpoints", remotes.addresses())
        .log();

    tokio::spawn(remotes.clone().monitor());
    forward::accept(listener, remotes).await
}

/// Converts `--endpoints` to SRV records of equal priority and weight.
fn static_records(endpoints: &[String]) -> Result<Vec<Record>, Exit> {
    let record = |endpoint: &String| {
        let endpoint = without_scheme(endpoint);
        let (host, port) = split_host_port(&endpoint)?;
        // An endpoint with an invalid port gets the unreachable port 0 and a warning. It is not
        // fatal, so that the gateway still serves the other endpoints, as Go etcd's does.
        let port = port.parse().unwrap_or_else(|_| {
            LogRecord::new(Level::Warn, "endpoint has an invalid port and cannot be reached")
                .with_str("address", &endpoint)
                .log();
            0
        });
        Some(Record { target: host.to_owned(), port, priority: 0, weight: 0 })
    };

    let failed = |endpoint: &String| {
        let endpoint = gocompat::quote(without_scheme(endpoint));
        fail_on_stdout(&format!("error parsing endpoint {endpoint}"))
    };

    endpoints.iter().map(|endpoint| record(endpoint).ok_or_else(|| failed(endpoint))).collect()
}

/// Rejects endpoints that resolve to the listen address, because the gateway would connect to
/// itself until it runs out of file descriptors.
fn check_no_loop(listen: &str, records: &[Record]) -> Result<(), Exit> {
    let (host, port) = split_host_port(listen)
        .ok_or_else(|| fail_on_stdout(&format!("failed to validate listen address: {listen}\n")))?;
    let listen_ips = lookup_host(host)
        .map_err(|_| fail_on_stdout(&format!("failed to resolve listen host: {host}\n")))?;

    for record in records {
        let target = &record.target;
        let addresses = lookup_host(target)
            .map_err(|_| fail_on_stdout(&format!("failed to resolve endpoint host: {target}\n")))?;

        if port.parse() != Ok(record.port) {
            continue;
        }
        if let Some(address) = addresses.iter().find(|address| listen_ips.contains(address)) {
            return Err(fail_on_stdout(&format!(
                "SRV or endpoint ({target}:{port}->{address}:{port}) should not resolve to the \
                 gateway listen addr ({listen})\n"
            )));
        }
    }
    Ok(())
}

async fn listen_at(address: &str) -> Result<TcpListener, Exit> {
    let (host, port) = split_host_port(address).unwrap_or_default();
    let port: u16 =
        port.parse().map_err(|_| fail(format!("listen tcp: lookup tcp/{port}: unknown port")))?;

    listen(host, port).await.map_err(|e| fail(format_listen_error(&join_host_port(host, port), &e)))
}
