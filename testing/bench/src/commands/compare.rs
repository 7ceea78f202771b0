//! The `compare` command.

use super::{CommandError, CommandResult, stage_plan};
use crate::affinity;
use crate::args::ParsedArgs;
use crate::compare::Comparison;
use crate::compare::disk;
use crate::compare::measure::RowRunner;
use crate::compare::rows::{ALL, CLUSTER_ROWS, Row, Sizes};
use crate::compare::seeds::Seeds;
use crate::compare::server::{Certs, ServerEnv, ServerSpec};
use cli::{Flag, Kind};
use std::fs::File;
use std::path::{Path, PathBuf};

pub const FLAGS: &[Flag] = &[
    Flag::new("a", Kind::Text, "", "first server, as name=COMMAND (COMMAND may include flags)"),
    Flag::new("b", Kind::Text, "", "second server, as name=COMMAND (COMMAND may include flags)"),
    Flag::new(
        "rows",
        Kind::List,
        "put-1,put-64,put-1000,range-s-1000,range-l-1000",
        "benchmarks (table rows) to run, or 'all'",
    ),
    Flag::new(
        "pairs",
        Kind::Uint,
        "5",
        "number of runs per server and benchmark, alternating between the servers",
    ),
    Flag::new("run", Kind::Duration, "5s", "duration of each measured run"),
    Flag::new(
        "warmup",
        Kind::Duration,
        "1s",
        "duration of the warm-up load before each measured run",
    ),
    Flag::new(
        "round",
        Kind::Duration,
        "1s",
        "interval at which a run alternates between puts with and without watchers",
    ),
    Flag::new(
        "members",
        Kind::Uint,
        "1",
        "number of members per cluster, all pinned to --server-core",
    ),
    Flag::new("clusters", Kind::Uint, "1", "number of clusters that small-* runs at once"),
    Flag::switch("follower", "send the load to a follower instead of the leader"),
    Flag::new("round-trip", Kind::Duration, "0s", "time to add to each round trip between members"),
    Flag::switch("loop-devices", "give each member its own block device (requires root)"),
    Flag::new(
        "write-delay",
        Kind::Duration,
        "0s",
        "time to add to each disk write; implies --loop-devices (requires nbdkit and nbdfuse)",
    ),
    Flag::new(
        "certs",
        Kind::Text,
        "",
        "directory of certificates for 127.0.0.1 from contrib/tls-setup; enables mutual TLS for \
         clients and peers (default: plaintext)",
    ),
    Flag::new("key-space-size", Kind::Int, "100000", "number of keys preloaded before the runs"),
    Flag::new("val-size", Kind::Int, "256", "value size in bytes"),
    Flag::new("load-keys", Kind::Int, "1000000", "number of keys written by the 'load' benchmark"),
    Flag::new(
        "behind",
        Kind::Int,
        "500000",
        "number of revisions that the watcher in open-put-watch must catch up on",
    ),
    Flag::new(
        "compacted",
        Kind::Int,
        "1000000",
        "number of revisions that open-put-compact compacts",
    ),
    Flag::new("watchers", Kind::Int, "1000", "number of watchers in the watch benchmarks"),
    Flag::new(
        "watch-put-clients",
        Kind::Uint,
        "64",
        "number of put clients in the watch-*-max benchmarks",
    ),
    Flag::new("open-clients", Kind::Uint, "1000", "number of clients in the open-loop benchmarks"),
    Flag::new(
        "open-rate",
        Kind::Int,
        "0",
        "puts per second in the open-loop benchmarks (0: half of the slower server's peak rate)",
    ),
    Flag::new(
        "dir",
        Kind::Text,
        "",
        "directory for server data, which should be on a real disk (default: the system temporary \
         directory)",
    ),
    Flag::new("json", Kind::Text, "", "file to append results to, as one JSON object per run"),
    Flag::new(
        "server-core",
        Kind::Int,
        "0",
        "CPU core to pin the servers to, or -1 for no pinning",
    ),
    Flag::new(
        "load-core",
        Kind::Int,
        "1",
        "CPU core to pin the load generator to, or -1 for no pinning",
    ),
    Flag::new(
        "awake",
        Kind::Bool,
        "false",
        "disable CPU idle states, so that wake-up time does not inflate tail latency (requires \
         root)",
    ),
];

/// Runs the `compare` command.
pub fn run(parsed: &ParsedArgs) -> CommandResult {
    let server_spec = |name: &str| {
        ServerSpec::parse(parsed.text(name)).ok_or_else(|| format!("--{name} must be name=COMMAND"))
    };
    let (a, b) = (server_spec("a")?, server_spec("b")?);
    let sizes = sizes(parsed);
    let rows = rows(parsed, &sizes)?;
    let env = server_env(parsed)?;
    if env.members < 3 && rows.iter().any(|row| row.kind.needs_three_members()) {
        return Err("the failover, slow and return rows need --members 3 or more".into());
    }

    let _awake = prepare_process(parsed)?;
    let json = open_json_output(parsed)?;

    let measure = RowRunner {
        sizes,
        env,
        duration: parsed.duration("run"),
        warmup: parsed.duration("warmup"),
        round: parsed.duration("round"),
        open_rate: parsed.int("open-rate") as f64,
        seeds: Seeds::default(),
        stages: stage_plan(parsed),
    };
    let mut comparison =
        Comparison { a, b, rows, pairs: parsed.size("pairs").max(1), measure, json };
    Ok(comparison.run(&mut std::io::stdout())?)
}

fn server_env(parsed: &ParsedArgs) -> Result<ServerEnv, CommandError> {
    let certs = match parsed.text("certs") {
        "" => None,
        path => Some(Certs::open(Path::new(path))?),
    };

    let members = parsed.size("members").max(1);
    let follower = parsed.is_true("follower");
    if follower && members == 1 {
        return Err("--follower needs --members 2 or more".into());
    }

    let write_delay = parsed.duration("write-delay");
    let loop_devices = parsed.is_true("loop-devices") || !write_delay.is_zero();
    if loop_devices {
        disk::check_requirements(write_delay)?;
    }

    Ok(ServerEnv {
        dir: dir(parsed),
        core: core(parsed, "server-core"),
        members,
        certs,
        round_trip: parsed.duration("round-trip"),
        write_delay: loop_devices.then_some(write_delay),
        follower,
    })
}

fn sizes(parsed: &ParsedArgs) -> Sizes {
    Sizes {
        keys: parsed.count("key-space-size").max(1),
        value: parsed.size("val-size"),
        load_keys: parsed.count("load-keys").max(1),
        behind: parsed.count("behind"),
        compacted: parsed.count("compacted"),
        watchers: parsed.size("watchers"),
        watch_put_clients: parsed.size("watch-put-clients").max(1),
        open_clients: parsed.size("open-clients").max(1),
        clusters: parsed.size("clusters").max(1),
    }
}

fn rows(parsed: &ParsedArgs, sizes: &Sizes) -> Result<Vec<Row>, CommandError> {
    let selected = parsed.list("rows").iter().map(String::as_str);
    let names: Vec<&str> =
        selected.flat_map(|name| if name == "all" { ALL.to_vec() } else { vec![name] }).collect();
    let available = [&ALL[..], &CLUSTER_ROWS].concat().join(", ");
    let row = |name: &str| {
        Row::parse(name, sizes)
            .ok_or_else(|| format!("unknown row {name:?}; available rows: {available}"))
    };
    Ok(names.into_iter().map(row).collect::<Result<_, _>>()?)
}

fn dir(parsed: &ParsedArgs) -> PathBuf {
    match parsed.text("dir") {
        "" => std::env::temp_dir(),
        dir => PathBuf::from(dir),
    }
}

fn core(parsed: &ParsedArgs, name: &str) -> Option<usize> {
    usize::try_from(parsed.int(name)).ok()
}

/// Pins the load generator. With `--awake`, returns the file that keeps CPUs out of idle states
/// while it is open.
fn prepare_process(parsed: &ParsedArgs) -> Result<Option<File>, CommandError> {
    core(parsed, "load-core").map(affinity::pin).transpose()?;
    Ok(parsed.is_true("awake").then(affinity::keep_awake).transpose()?)
}

fn open_json_output(parsed: &ParsedArgs) -> Result<Option<File>, CommandError> {
    match parsed.text("json") {
        "" => Ok(None),
        path => Ok(Some(File::options().create(true).append(true).open(path)?)),
    }
}
