//! The `kubernetes` command.

use super::{CommandError, CommandResult, stage_plan, target};
use crate::affinity;
use crate::args::ParsedArgs;
use crate::kubernetes::{self, ListMode, Plan, ScheduledCommand};
use crate::procs::Usage;
use cli::{Flag, Kind};
use std::fs::File;
use std::io::Write;

pub const FLAGS: &[Flag] = &[
    Flag::new("nodes", Kind::Uint, "500", "Number of Kubernetes nodes"),
    Flag::new("events-per-node", Kind::Uint, "90", "Event objects to preload per node"),
    Flag::switch("resume", "Reuse the data of an earlier run, and load only what is missing"),
    Flag::new("compact-interval", Kind::Duration, "5m0s", "Time between compactions"),
    Flag::new("compactions", Kind::Uint, "3", "Minimum number of compactions"),
    Flag::new("list", Kind::Text, "paged", "How to list all pods: paged, stream or plain"),
    Flag::new("page-size", Kind::Uint, "10000", "Keys per page of a paged list"),
    Flag::new("lists", Kind::Uint, "1", "Number of concurrent pod lists"),
    Flag::switch("keys-only-scans", "Scan the keys of watched resources instead of counting them"),
    Flag::new(
        "fault",
        Kind::Text,
        "",
        "TIME:COMMAND runs a shell command, and reports its seconds separately",
    ),
    Flag::new("fault-grace", Kind::Duration, "10s", "How long a fault lasts after its command"),
    Flag::new("action", Kind::Text, "", "Like --fault, but the pass rule still applies"),
    Flag::new("json", Kind::Text, "", "File to append the result to, as one JSON object"),
    Flag::new("duration", Kind::Duration, "0s", "Minimum duration of the run"),
    Flag::new(
        "pin",
        Kind::Int,
        "-1",
        "CPU core to pin the load generator to, or -1 for no pinning",
    ),
    Flag::new(
        "server-pid",
        Kind::List,
        "",
        "IDs of server processes whose CPU time and memory are reported",
    ),
    Flag::new("endpoints", Kind::List, "127.0.0.1:2379", "gRPC endpoints"),
    Flag::new("target-leader", Kind::Bool, "false", "connect only to the leader"),
    Flag::new("cert", Kind::Text, "", "identify HTTPS client using this SSL certificate file"),
    Flag::new("key", Kind::Text, "", "identify HTTPS client using this SSL key file"),
    Flag::new(
        "cacert",
        Kind::Text,
        "",
        "verify certificates of HTTPS-enabled servers using this CA bundle",
    ),
    Flag::new(
        "insecure-skip-tls-verify",
        Kind::Bool,
        "false",
        "skip server certificate verification",
    ),
    Flag::new(
        "user",
        Kind::Text,
        "",
        "provide username[:password] and prompt if password is not supplied.",
    ),
    Flag::new("dial-timeout", Kind::Duration, "0s", "dial timeout for client connections"),
    Flag::new(
        "auto-sync-interval",
        Kind::Duration,
        "0s",
        "AutoSyncInterval is the interval to update endpoints with its latest members",
    ),
];

/// Runs the `kubernetes` command, which fails if the server does not meet the pass rule.
pub fn run(parsed: &ParsedArgs) -> CommandResult {
    if let Ok(core) = usize::try_from(parsed.int("pin")) {
        affinity::pin(core)?;
    }

    let plan = plan(parsed)?;
    let path = Some(parsed.text("json")).filter(|path| !path.is_empty());
    let open = |path| {
        let file = File::options().create(true).append(true).open(path);
        file.map_err(|error| format!("failed to open {path}: {error}"))
    };
    let json = path.map(open).transpose()?;
    let report = kubernetes::run(plan)?;
    outln!("{}", report.text());
    if let Some(mut file) = json {
        writeln!(file, "{}", report.json())?;
    }
    let hit = report.limits_hit();
    if hit.is_empty() {
        outln!("PASS");
        return Ok(());
    }
    outln!("FAIL: {}", hit.join("\nFAIL: "));
    Err("the run failed; testing/bench/README.md describes the pass rule".into())
}

fn plan(parsed: &ParsedArgs) -> Result<Plan, CommandError> {
    let usage = |text: &str| Err(text.into());
    let compact_interval = parsed.duration("compact-interval");
    if parsed.int("nodes") == 0 || parsed.int("page-size") == 0 || compact_interval.is_zero() {
        return usage("--nodes, --page-size and --compact-interval must be positive");
    }
    let list_mode = match parsed.text("list") {
        "paged" => ListMode::Paged(parsed.int("page-size")),
        "stream" => ListMode::Stream,
        "plain" => ListMode::Plain,
        _ => return usage("--list must be paged, stream or plain"),
    };
    let mut commands = Vec::new();
    for flag in ["fault", "action"] {
        let text = parsed.text(flag);
        if !text.is_empty() {
            let Some(command) = scheduled_command(text, flag == "fault") else {
                return usage(&format!("invalid --{flag} {text:?}; expected, e.g., 30s:COMMAND"));
            };
            commands.push(command);
        }
    }

    let servers = server_pids(parsed)?;
    let stages = stage_plan(parsed);
    if stages.enabled && servers.is_empty() {
        return usage("--stages and --perf-event need --server-pid");
    }

    Ok(Plan {
        target: target::from_flags(parsed)?,
        nodes: parsed.size("nodes"),
        events_per_node: parsed.size("events-per-node"),
        resume: parsed.is_true("resume"),
        compact_interval,
        compactions: parsed.size("compactions"),
        duration: parsed.duration("duration"),
        list_mode,
        lists: parsed.size("lists"),
        keys_only_scans: parsed.is_true("keys-only-scans"),
        commands,
        fault_grace: parsed.duration("fault-grace"),
        servers,
        stages,
    })
}

fn server_pids(parsed: &ParsedArgs) -> Result<Vec<u32>, String> {
    let mut pids = Vec::new();
    for pid in parsed.list("server-pid") {
        pids.push(pid.parse().map_err(|_| format!("invalid process ID in --server-pid: {pid}"))?);
    }

    Usage::of_all(&pids).map_err(|error| format!("--server-pid: {error}"))?;
    Ok(pids)
}

fn scheduled_command(text: &str, is_fault: bool) -> Option<ScheduledCommand> {
    let (at, line) = text.split_once(':')?;
    let at = gocompat::clamp(gocompat::parse_duration(at).ok()?);
    Some(ScheduledCommand { at, line: line.to_owned(), is_fault })
}
