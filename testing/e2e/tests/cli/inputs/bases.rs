//! Generates valid inputs. Their addresses exist only in the test's own network namespace, and
//! their paths are relative to a scratch directory.

use oxetcd_e2e::rng::Rng;

/// Client port of the server that etcdctl contacts. It is not the default port, so that a dropped
/// endpoint is noticed.
pub const PORT: u16 = 5001;

/// The program, and the way in which it gets its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    File,
    Environment,
    Flags,
    Etcdctl,
    Txn,
}

impl Kind {
    pub fn program(self) -> &'static str {
        if matches!(self, Kind::Etcdctl | Kind::Txn) { "etcdctl" } else { "etcd" }
    }
}

/// What the items of a [`Part`] are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    YamlLine,
    TxnLine,
    Variable,
    Argument,
}

/// Lines, variables or arguments that belong together, such as a section of the file.
#[derive(Clone, Debug)]
pub struct Part {
    pub place: Place,
    pub items: Vec<String>,
    /// Whether the reduction of a failing case must keep this part.
    pub is_required: bool,
}

/// Settings of every member, as in the configuration file.
const MEMBER: &[&str] = &[
    "data-dir: data",
    "listen-client-urls: http://127.0.0.1:4001,http://127.0.0.2:4001\n\
     listen-peer-urls: http://127.0.0.1:7001\n\
     advertise-client-urls: http://127.0.0.1:4001",
    "name: m1\ninitial-advertise-peer-urls: http://127.0.0.1:7001\n\
     initial-cluster: m1=http://127.0.0.1:7001",
    "initial-cluster-state: new",
];

/// Settings that a member may have.
const OPTIONS: &[&str] = &[
    "listen-metrics-urls: http://127.0.0.1:4002,http://127.0.0.2:4002",
    "initial-cluster-token: prod-1",
    "wal-dir: wal",
    "snapshot-count: 20000\nmax-wals: 7",
    "heartbeat-interval: 200\nelection-timeout: 2000",
    "quota-backend-bytes: 8000000000\nmax-request-bytes: 2000000",
    "auto-compaction-mode: revision\nauto-compaction-retention: '1000'",
    "pre-vote: false\nforce-new-cluster: false",
    "cors: https://a.example,https://b.example\nhost-whitelist: a.example,b.example",
    "feature-gates: InitialCorruptCheck=true,LeaseCheckpoint=false",
    "logger: zap\nlog-level: info\nlog-format: json",
    "log-outputs: [stderr, etcd.log]",
    "log-outputs: [stderr, logs/etcd.log]\nenable-log-rotation: true",
    "metrics: extensive\nauth-token: simple\nenable-pprof: true",
    "tls-min-version: TLS1.2\ncipher-suites: [TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, \
     TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384]",
    "client-transport-security:\n  client-cert-auth: true\n  trusted-ca-file: ../ca.pem\n  \
     cert-file: ../member.pem\n  key-file: ../member.key\n  allowed-hostname: [m1, m2]",
];

/// etcdctl's commands, each with its arguments and the flags that it may have.
const COMMANDS: &[(&str, &str, &[&str])] = &[
    ("put", "a new", &["--prev-kv"]),
    ("get", "a", &["--prefix", "--limit=1", "--order=DESCEND", "--keys-only", "--consistency=s"]),
    ("del", "a", &["--prefix", "--prev-kv"]),
    ("endpoint health", "", &[]),
    ("endpoint health", "", &["--cluster"]),
    ("defrag", "", &[]),
    ("member list", "", &["--write-out=table"]),
    ("lease grant", "600", &[]),
    ("snapshot save", "backup.db", &[]),
];

const GLOBAL_FLAGS: &[&str] =
    &["--keepalive-time=30s", "--insecure-transport=true", "--hex=true", "--debug=false"];
const COMPARES: &[&str] = &[r#"value("a") = "one""#, r#"mod("b") > "0""#, r#"ver("c") != "0""#];
const REQUESTS: &[&str] = &[
    "put c new",
    r#"put d "two words""#,
    "put 'e f' 'g'",
    "del b",
    "get a --prefix",
    r#"del "ab""#,
];

/// Returns the words that select the command, and the parts of a valid input.
pub fn generate(kind: Kind, rng: &mut Rng) -> (String, Vec<Part>) {
    match kind {
        Kind::File => ("--config-file=etcd.yml".to_owned(), member(Place::YamlLine, rng)),
        Kind::Environment => (String::new(), member(Place::Variable, rng)),
        Kind::Flags => (String::new(), member(Place::Argument, rng)),
        Kind::Etcdctl => etcdctl(rng),
        Kind::Txn => (format!("--endpoints=127.0.0.1:{PORT} txn"), txn(rng)),
    }
}

fn member(place: Place, rng: &mut Rng) -> Vec<Part> {
    let options = OPTIONS.iter().filter(|_| rng.one_in(4));
    let groups: Vec<_> = MEMBER.iter().chain(options).collect();
    let has_tls = groups.iter().any(|group| group.starts_with("client-transport-security"));

    let mut parts = Vec::new();
    for group in groups {
        let mut items = Vec::new();
        for line in group.lines() {
            let is_secure = has_tls && line.contains("client-urls");
            let line = if is_secure { line.replace("http:", "https:") } else { line.to_owned() };
            match (place, line.split_once(": ")) {
                (Place::YamlLine, Some((key, list))) if list.starts_with('[') && rng.one_in(2) => {
                    let entries = list.trim_matches(['[', ']']).split(", ");
                    items.push(format!("{key}:"));
                    items.extend(entries.map(|entry| format!("  - {entry}")));
                }
                (Place::YamlLine, _) => items.push(line.clone()),
                (_, Some((key, value))) => {
                    let value = value.replace(['[', ']', '\'', ' '], "");
                    let name = key.trim().replace("allowed-", "client-cert-allowed-");
                    items.push(setting(place, "ETCD", &format!("--{name}={value}")));
                }
                (_, None) => {}
            }
        }
        parts.push(Part { place, items, is_required: group.starts_with("listen-client-urls") });
    }
    parts
}

fn etcdctl(rng: &mut Rng) -> (String, Vec<Part>) {
    let (command, arguments, flags) = *rng.pick(COMMANDS);
    let arguments = arguments.split_whitespace().map(str::to_owned).collect();
    let mut parts = vec![Part { place: Place::Argument, items: arguments, is_required: true }];
    for flag in flags.iter().filter(|_| rng.one_in(2)) {
        let items = vec![(*flag).to_owned()];
        parts.push(Part { place: Place::Argument, items, is_required: false });
    }

    let mut endpoints = format!("--endpoints={}127.0.0.1:{PORT}", rng.pick(&["", "http://"]));
    if command != "snapshot save" && rng.one_in(3) {
        endpoints += &format!(",http://127.0.0.2:{PORT}");
    }
    let place = *rng.pick(&[Place::Variable, Place::Variable, Place::Argument]);
    for flag in GLOBAL_FLAGS.iter().copied().filter(|_| rng.one_in(5)).chain([&*endpoints]) {
        let items = vec![setting(place, "ETCDCTL", flag)];
        parts.push(Part { place, items, is_required: flag == endpoints });
    }
    (command.to_owned(), parts)
}

fn txn(rng: &mut Rng) -> Vec<Part> {
    let mut parts = Vec::new();
    for list in [COMPARES, REQUESTS, REQUESTS] {
        for line in list.iter().filter(|_| rng.one_in(3)).chain([&""]) {
            let items = vec![(*line).to_owned()];
            parts.push(Part { place: Place::TxnLine, items, is_required: line.is_empty() });
        }
    }
    parts
}

/// Returns `--name=value` as an argument, or as the equivalent variable.
fn setting(place: Place, prefix: &str, flag: &str) -> String {
    match flag.trim_start_matches('-').split_once('=') {
        Some((name, value)) if place == Place::Variable => {
            format!("{prefix}_{}={value}", name.to_uppercase().replace('-', "_"))
        }
        _ => flag.to_owned(),
    }
}
