//! `etcd-dump-metrics`: lists a server's metrics with their help texts, types and series, but
//! without values.

use super::{fatal, log, web};
use cli::{Exit, Out};
use gocompat::flag::{Flag, Kind, ParsedFlags};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const FLAGS: &[Flag] = &[
    Flag {
        name: "addr",
        kind: Kind::Text,
        default: "",
        help: "etcd metrics URL to fetch from (empty to start the etcd binary next to this \
               program)",
    },
    Flag {
        name: "download-ver",
        kind: Kind::Text,
        default: "",
        help: "downloading etcd is not supported; start the version you want and pass its metrics \
               URL in -addr",
    },
    Flag {
        name: "debug",
        kind: Kind::Bool,
        default: "false",
        help: "true to enable debug logging",
    },
];

/// Runs `etcd-dump-metrics` with `args`, which exclude the program name, and returns the exit code.
pub fn run(args: Vec<OsString>) -> u8 {
    super::run_tool("etcd-dump-metrics", FLAGS, args, dispatch)
}

fn dispatch(flags: &ParsedFlags) -> Result<(), Exit> {
    let address = flags.text(FLAGS, "addr");
    let version = flags.text(FLAGS, "download-ver");
    let debug = flags.is_true(FLAGS, "debug");

    match (address, version) {
        ("", "") => dump_temp_cluster(debug),
        (url, "") => dump(url, debug),
        ("", version) => Err(fatal(format!(
            "-download-ver {version}: downloading is not supported. Start that version and pass \
             its metrics URL: -addr http://127.0.0.1:2379/metrics"
        ))),
        _ => Err(fatal("specify either 'addr' or 'download-ver'")),
    }
}

fn debug_log(debug: bool, text: &str) {
    if debug {
        log(text);
    }
}

const KEY: &str = "X19fX3Rlc3Q=";

/// Prints the metrics at `url`. First writes, reads, deletes and watches the key `____test`, so
/// that series exist for those RPCs.
fn dump(url: &str, debug: bool) -> Result<(), Exit> {
    let address = web::origin(url).map_err(fatal)?;

    let key = format!("{{\"key\":\"{KEY}\"}}");
    for (label, path) in
        [("write", "/v3/kv/put"), ("read", "/v3/kv/range"), ("delete", "/v3/kv/deleterange")]
    {
        web::fetch(&address, "POST", path, &key)
            .map_err(|reason| fatal(format!("failed to {label} test key: {reason}")))?;
    }
    let watch = format!("{{\"create_request\":{key}}}");
    web::touch_stream(&address, "/v3/watch", &watch)
        .map_err(|reason| fatal(format!("failed to watch test key: {reason}")))?;

    debug_log(debug, &format!("fetching metrics from {url}"));
    let path = url
        .split_once("://")
        .and_then(|(_, rest)| rest.split_once('/'))
        .map_or("", |(_, path)| path);
    let path = format!("/{}", if path.is_empty() { "metrics" } else { path });
    let text = web::fetch(&address, "GET", &path, "")
        .map_err(|reason| fatal(format!("failed to fetch metrics: {reason}")))?;

    let mut out = Out::new();
    out.line(listing(&text))?;
    out.flush()
}

/// A metric family: its name, help text, type, gRPC codes and series.
#[derive(Clone, Debug, Default)]
struct Metric {
    name: String,
    help: String,
    kind: String,
    codes: BTreeSet<String>,
    series: Vec<String>,
}

/// Parses Prometheus text. Each `# HELP` line starts a metric family.
fn parse_families(text: &str) -> Vec<Metric> {
    let mut metrics: Vec<Metric> = Vec::new();
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').unwrap_or((rest, ""));
            metrics.push(Metric {
                name: name.to_owned(),
                help: help.to_owned(),
                ..Metric::default()
            });
            continue;
        }
        if line.is_empty() {
            continue;
        }

        let Some(metric) = metrics.last_mut() else { continue };
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            metric.kind = rest.split(' ').nth(1).unwrap_or_default().to_owned();
        } else {
            // Split at the last space, because labels may contain spaces but values cannot.
            let series = line.rsplit_once(' ').map_or(line, |(series, _)| series);
            metric.series.push(series.to_owned());
        }
    }
    metrics
}

/// Converts Prometheus text to the listing that this tool prints.
pub fn listing(text: &str) -> String {
    let mut metrics = parse_families(text);
    for metric in &mut metrics {
        normalize(metric);
    }
    metrics.sort_by(|a, b| a.name.cmp(&b.name));

    let version = metrics
        .iter()
        .filter(|metric| metric.name.starts_with("etcd_server_version"))
        .filter_map(|metric| metric.series.first())
        .next_back()
        .map_or("unknown", String::as_str);

    let rendered: Vec<String> = metrics.iter().map(Metric::render).collect();
    format!("# server version: {version}\n\n{}", rendered.join("\n\n"))
}

impl Metric {
    fn render(&self) -> String {
        let mut text = String::new();
        for (label, value) in
            [("name", &self.name), ("description", &self.help), ("type", &self.kind)]
        {
            text += &format!("# {label}: {}\n", gocompat::quote(value));
        }

        if !self.codes.is_empty() {
            text += "# gRPC codes: \n";
            for code in &self.codes {
                text += &format!("#  - {}\n", gocompat::quote(code));
            }
        }

        text + &self.series.join("\n")
    }
}

/// Replaces cluster-specific label values with placeholders.
fn normalize(metric: &mut Metric) {
    match metric.name.as_str() {
        "etcd_network_active_peers" => {
            let peers = "{Local=\"LOCAL_NODE_ID\",Remote=\"REMOTE_PEER_NODE_ID\"}";
            metric.series = vec![format!("{}{peers}", metric.name)];
        }

        "etcd_network_peer_sent_bytes_total" => {
            metric.series = vec![format!("{}{{To=\"REMOTE_PEER_NODE_ID\"}}", metric.name)];
        }

        "etcd_network_peer_received_bytes_total" => {
            metric.series = vec![format!("{}{{From=\"REMOTE_PEER_NODE_ID\"}}", metric.name)];
        }

        "etcd_network_peer_round_trip_time_seconds" => {
            let masked: BTreeSet<String> =
                metric.series.iter().map(|series| mask_peer_id(series)).collect();
            metric.series = masked.into_iter().collect();
        }

        "grpc_server_handled_total" => {
            let mut series = BTreeSet::new();
            for line in &metric.series {
                // Search for the `grpc_code` label anywhere in the series, because servers differ
                // in the order of labels.
                const BEFORE: &str = "grpc_code=\"";
                if let Some((head, rest)) = line.split_once(BEFORE)
                    && let Some((code, tail)) = rest.split_once('"')
                {
                    metric.codes.insert(code.to_owned());
                    series.insert(format!("{head}{BEFORE}CODE\"{tail}"));
                } else {
                    series.insert(line.clone());
                }
            }
            metric.series = series.into_iter().collect();
        }

        _ => {}
    }
}

/// Replaces the peer ID in a series with a placeholder.
fn mask_peer_id(series: &str) -> String {
    const BEFORE: &str = "To=\"";
    let Some((head, rest)) = series.split_once(BEFORE) else { return series.to_owned() };
    let Some((_, tail)) = rest.split_once('"') else { return series.to_owned() };
    format!("{head}{BEFORE}REMOTE_PEER_NODE_ID\"{tail}")
}

/// A temporary cluster that is killed and deleted on drop.
struct TempCluster {
    processes: Vec<Child>,
    dir: PathBuf,
}

impl Drop for TempCluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
        // Ignore errors, because a leftover in the temporary directory is harmless.
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Time allowed for the two members of the temporary cluster, which is used when `-addr` is not
/// given, to start and connect to each other.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

/// Starts a two-member cluster from the `etcd` binary next to this program, and dumps the first
/// member's metrics.
fn dump_temp_cluster(debug: bool) -> Result<(), Exit> {
    let (members, address) = start(debug).map_err(fatal)?;

    // Peer metrics appear only after the members have exchanged messages.
    let has_peer_metrics = |text: String| {
        text.contains("\netcd_network_peer_round_trip_time_seconds_count{")
            && text.contains("\netcd_network_active_peers{")
    };
    let deadline = Instant::now() + START_TIMEOUT;
    while !web::fetch(&address, "GET", "/metrics", "").is_ok_and(has_peer_metrics) {
        if Instant::now() > deadline {
            return Err(fatal(
                "the two temporary etcd members did not connect to each other within a minute",
            ));
        }
        std::thread::sleep(POLL);
    }

    debug_log(debug, "started a temporary two-member cluster to collect metrics from");
    let outcome = dump(&format!("{address}/metrics"), debug);
    drop(members);
    outcome
}

/// Returns `count` distinct URLs with loopback ports that are free at the moment.
fn free_urls(count: usize) -> std::io::Result<Vec<String>> {
    // Binding all ports at once keeps them distinct. Returning frees them again.
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|listener| Ok(format!("http://{}", listener.local_addr()?))).collect()
}

/// Starts two etcd members. Returns them and the client address of the first.
fn start(debug: bool) -> Result<(TempCluster, web::Origin), String> {
    let text = |e: std::io::Error| gocompat::format_os_error(&e);
    let program = std::env::current_exe().map_err(text)?.with_file_name("etcd");
    let program = if program.exists() { program } else { PathBuf::from("etcd") };

    let urls = free_urls(4).map_err(text)?;
    let (client_urls, peer_urls) = urls.split_at(2);
    let cluster = format!("s1={},s2={}", peer_urls[0], peer_urls[1]);

    let dir = std::env::temp_dir().join(format!("etcd-dump-metrics-{}", std::process::id()));
    let mut members = TempCluster { processes: Vec::new(), dir };
    for (index, name) in ["s1", "s2"].into_iter().enumerate() {
        let client_url = &client_urls[index];
        let peer_url = &peer_urls[index];

        let mut command = Command::new(&program);
        command.args([
            "--name",
            name,
            "--initial-cluster",
            &cluster,
            "--initial-cluster-token",
            "tkn",
        ]);
        command.args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url]);
        command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
        command.arg("--data-dir").arg(members.dir.join(name));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(if debug { Stdio::inherit() } else { Stdio::null() });

        let started = command
            .spawn()
            .map_err(|e| format!("{}: {}", program.display(), gocompat::format_os_error(&e)))?;
        members.processes.push(started);
    }

    let address = web::origin(&client_urls[0])?;
    Ok((members, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_omits_values_and_peer_ids() {
        let text = "# HELP b_total What \"b\" is.\n# TYPE b_total counter\nb_total{x=\"a b\"} \
                    7\n# HELP etcd_network_peer_sent_bytes_total Sent.\n# TYPE \
                    etcd_network_peer_sent_bytes_total \
                    counter\netcd_network_peer_sent_bytes_total{To=\"91bc\"} 1\n# HELP \
                    grpc_server_handled_total Handled.\n# TYPE grpc_server_handled_total \
                    counter\ngrpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\"} \
                    1\ngrpc_server_handled_total{grpc_code=\"Internal\",grpc_method=\"Put\"} 0\n# \
                    HELP a Gauge.\n# TYPE a gauge\na 1e+06\n";

        assert_eq!(
            listing(text),
            "# server version: unknown\n\n# name: \"a\"\n# description: \"Gauge.\"\n# type: \
             \"gauge\"\na\n\n# name: \"b_total\"\n# description: \"What \\\"b\\\" is.\"\n# type: \
             \"counter\"\nb_total{x=\"a b\"}\n\n# name: \"etcd_network_peer_sent_bytes_total\"\n# \
             description: \"Sent.\"\n# type: \
             \"counter\"\netcd_network_peer_sent_bytes_total{To=\"REMOTE_PEER_NODE_ID\"}\n\n# \
             name: \"grpc_server_handled_total\"\n# description: \"Handled.\"\n# type: \
             \"counter\"\n# gRPC codes: \n#  - \"Internal\"\n#  - \
             \"OK\"\ngrpc_server_handled_total{grpc_code=\"CODE\",grpc_method=\"Put\"}"
        );
    }
}
