//! The `compare` and `floors` commands, and the internal `floor-server` command.

use super::{Done, Problem};
use crate::affinity;
use crate::compare::Comparison;
use crate::compare::measure::Measure;
use crate::compare::rows::{ALL, Kind, Row, Sizes};
use crate::compare::seeds::Seeds;
use crate::compare::server::{Certs, Place, Side};
use crate::floors::{self, Floors};
use crate::given::Given;
use cobra::{Flag, Kind as Form};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

pub const COMPARE: &[Flag] = &[
    Flag::new("a", Form::Text, "", "first server, as name=COMMAND (COMMAND may include flags)"),
    Flag::new("b", Form::Text, "", "second server, as name=COMMAND (COMMAND may include flags)"),
    Flag::new("rows", Form::List, "put-1,put-64,put-1000,range-s-1000,range-l-1000", "benchmarks (table rows) to run, or 'all'"),
    Flag::new("pairs", Form::Uint, "5", "number of runs per server and benchmark, alternating between the servers"),
    Flag::new("run", Form::Duration, "5s", "duration of each measured run"),
    Flag::new("warmup", Form::Duration, "1s", "duration of the warm-up load before each measured run"),
    Flag::new("round", Form::Duration, "1s", "interval at which a run alternates between puts with and without watchers"),
    Flag::new("members", Form::Uint, "1", "number of members per cluster, all pinned to --server-core"),
    Flag::new(
        "certs",
        Form::Text,
        "",
        "directory of certificates for 127.0.0.1 from contrib/tls-setup; enables mutual TLS for clients and peers (default: plaintext)",
    ),
    Flag::new("key-space-size", Form::Int, "100000", "number of keys preloaded before the runs"),
    Flag::new("val-size", Form::Int, "256", "value size in bytes"),
    Flag::new("load-keys", Form::Int, "1000000", "number of keys written by the 'load' benchmark"),
    Flag::new("behind", Form::Int, "500000", "number of revisions that the watcher in open-put-watch must catch up on"),
    Flag::new("compacted", Form::Int, "1000000", "number of revisions that open-put-compact compacts"),
    Flag::new("watchers", Form::Int, "1000", "number of watchers in the watch benchmarks"),
    Flag::new("watch-put-clients", Form::Uint, "64", "number of put clients in the watch-*-max benchmarks"),
    Flag::new("open-clients", Form::Uint, "1000", "number of clients in the open-loop benchmarks"),
    Flag::new(
        "open-rate",
        Form::Int,
        "0",
        "puts per second in the open-loop benchmarks (0: half of the slower server's peak rate)",
    ),
    Flag::new("floors", Form::Bool, "true", "first measure the baseline cost of HTTP/2, gRPC and group commit"),
];

pub const FLOORS: &[Flag] = &[
    Flag::new("floor-clients", Form::List, "1,64,1000", "client counts to measure with"),
    Flag::new("run", Form::Duration, "3s", "duration of each measured run"),
];

/// Flags shared by `compare` and `floors`.
pub const SHARED: &[Flag] = &[
    Flag::new("dir", Form::Text, "", "directory for server data, which should be on a real disk (default: the system temporary directory)"),
    Flag::new("json", Form::Text, "", "file to append results to, as one JSON object per run"),
    Flag::new("server-core", Form::Int, "0", "CPU core to pin the servers to, or -1 for no pinning"),
    Flag::new("load-core", Form::Int, "1", "CPU core to pin the load generator to, or -1 for no pinning"),
    Flag::new(
        "awake",
        Form::Bool,
        "false",
        "disable CPU idle states, so that wake-up time does not inflate tail latency (requires root)",
    ),
];

/// Runs the `compare` command.
pub fn compare(parsed: &Given) -> Done {
    let side = |name: &str| {
        Side::parse(parsed.text(name)).ok_or_else(|| Problem::Usage(format!("--{name} must be name=COMMAND")))
    };
    let (a, b) = (side("a")?, side("b")?);
    let sizes = sizes(parsed);
    let rows = rows(parsed, &sizes)?;
    let certs = match parsed.text("certs") {
        "" => None,
        folder => Some(Certs::open(Path::new(folder)).map_err(Problem::Failed)?),
    };
    let members = parsed.size("members").max(1);
    let place = Place { dir: dir(parsed), core: core(parsed, "server-core"), members, certs };
    let _awake = bind(parsed)?;
    let mut json = json(parsed)?;
    let floors = if parsed.is("floors") { floors_of(&rows, &place, parsed, &mut json)? } else { Floors::default() };
    let measure = Measure {
        sizes,
        place,
        duration: parsed.duration("run"),
        warmup: parsed.duration("warmup"),
        round: parsed.duration("round"),
        open_rate: parsed.int("open-rate") as f64,
        seeds: Seeds::default(),
    };
    let mut comparison = Comparison { a, b, rows, pairs: parsed.size("pairs").max(1), measure, floors, json };
    Ok(comparison.run(&mut std::io::stdout())?)
}

/// Runs the `floors` command.
pub fn floors(parsed: &Given) -> Done {
    let clients =
        parsed.list("floor-clients").iter().map(|text| text.parse().map_err(|_| format!("invalid client count in --floor-clients: {text}")));
    let clients = clients.collect::<Result<Vec<usize>, _>>()?;
    let _awake = bind(parsed)?;
    let floors = floors::measure(&clients, true, &dir(parsed), core(parsed, "server-core"), parsed.duration("run"))?;
    out!("{}", floors.table());
    write_floors(&floors, &mut json(parsed)?)
}

/// Runs the `floor-server` command.
pub fn floor_server(parsed: &Given) -> Done {
    let kind = parsed.args.first().ok_or_else(|| Problem::Usage("floor-server requires an argument: http2 or grpc".to_owned()))?;
    affinity::raise_file_limit();
    Ok(floors::serve(kind)?)
}

fn sizes(parsed: &Given) -> Sizes {
    Sizes {
        keys: parsed.count("key-space-size").max(1),
        value: parsed.size("val-size"),
        load_keys: parsed.count("load-keys").max(1),
        behind: parsed.count("behind"),
        compacted: parsed.count("compacted"),
        watchers: parsed.size("watchers"),
        watch_put_clients: parsed.size("watch-put-clients").max(1),
        open_clients: parsed.size("open-clients").max(1),
    }
}

fn rows(parsed: &Given, sizes: &Sizes) -> Result<Vec<Row>, Problem> {
    let given = parsed.list("rows").iter().map(String::as_str);
    let names: Vec<&str> = given.flat_map(|name| if name == "all" { ALL.to_vec() } else { vec![name] }).collect();
    let row =
        |name: &str| Row::parse(name, sizes).ok_or_else(|| format!("unknown row {name:?}; available rows: {}", ALL.join(", ")));
    Ok(names.into_iter().map(row).collect::<Result<_, _>>()?)
}

fn dir(parsed: &Given) -> PathBuf {
    match parsed.text("dir") {
        "" => std::env::temp_dir(),
        dir => PathBuf::from(dir),
    }
}

fn core(parsed: &Given, name: &str) -> Option<usize> {
    usize::try_from(parsed.int(name)).ok()
}

/// Raises the open file limit and pins the load generator. With `--awake`, returns the file that keeps CPUs out of idle states while it is open.
fn bind(parsed: &Given) -> Result<Option<File>, Problem> {
    affinity::raise_file_limit();
    core(parsed, "load-core").map(affinity::pin).transpose()?;
    Ok(parsed.is("awake").then(affinity::keep_awake).transpose()?)
}

fn json(parsed: &Given) -> Result<Option<File>, Problem> {
    match parsed.text("json") {
        "" => Ok(None),
        path => Ok(Some(File::options().create(true).append(true).open(path)?)),
    }
}

fn floors_of(rows: &[Row], place: &Place, parsed: &Given, json: &mut Option<File>) -> Result<Floors, Problem> {
    let mut clients: Vec<usize> = rows.iter().map(|row| row.clients).collect();
    clients.extend(rows.iter().any(Row::is_paced).then_some(1));
    clients.sort_unstable();
    clients.dedup();
    let events = rows.iter().any(|row| matches!(row.kind, Kind::Watch { .. }));
    let run = parsed.duration("run").min(FLOOR_RUN_MAX);
    let floors = floors::measure(&clients, events, &place.dir, place.core, run)?;
    outln!("{}", floors.table());
    write_floors(&floors, json)?;
    Ok(floors)
}

const FLOOR_RUN_MAX: std::time::Duration = std::time::Duration::from_secs(3);

fn write_floors(floors: &Floors, json: &mut Option<File>) -> Done {
    if let Some(json) = json {
        for line in floors.json() {
            writeln!(json, "{line}")?;
        }
    }
    Ok(())
}
