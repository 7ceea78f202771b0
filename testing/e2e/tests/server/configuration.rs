//! Checks that every setting appears in `--help`, has Go etcd's default and error messages, and has
//! a tested effect. `testdata/configuration/settings.txt` maps each setting to its tests.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::paths::{Reference, go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, run, text};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{frames, request, scrape, web};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tonic::Status;

const SETTINGS: &str = include_str!("../../testdata/configuration/settings.txt");
const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
const TIMEOUT: Duration = Duration::from_secs(120);

/// A row of `settings.txt`: `flag | default | config file key | tests that cover the setting`.
struct Row {
    flag: &'static str,
    default: &'static str,
    key: &'static str,
    tests: Vec<&'static str>,
}

fn rows(kind: &str) -> Vec<Row> {
    let section = SETTINGS
        .split("\n## ")
        .find(|section| section.starts_with(kind))
        .expect("the section is missing from the document");
    let lines = section.lines().filter(|line| line.contains(" | ") && !line.starts_with('#'));
    let row = |line: &'static str| {
        let columns: Vec<&str> = line.split(" | ").map(str::trim).collect();
        let [flag, default, key, tests] = columns[..] else { panic!("not four columns: {line}") };
        Row { flag, default, key, tests: tests.split(", ").collect() }
    };
    lines.map(row).collect()
}

/// Parses flags and their defaults from `--help`. A line is either `--name 'default'`, or just
/// `--name` for a boolean that defaults to false.
fn help_defaults(program: &Path) -> BTreeMap<String, String> {
    let output = run(Command::new(program).arg("--help"));
    assert!(output.status.success(), "{output:?}");
    let help = text(&output.stdout);
    let lines = help.lines().filter_map(|line| line.strip_prefix("  --"));
    let flag = |line: &str| match line.split_once(' ') {
        Some((name, default)) => (name.to_owned(), default.trim_matches('\'').to_owned()),
        None => (line.to_owned(), "false".to_owned()),
    };
    lines.map(flag).collect()
}

#[test]
fn every_setting_has_a_row_and_every_row_is_in_the_help() {
    let rows = rows("settings");
    let flags: BTreeMap<String, String> = rows
        .iter()
        .filter(|row| row.flag != "-")
        .map(|row| (row.flag.to_owned(), row.default.trim_matches('\'').to_owned()))
        .collect();
    assert_eq!(help_defaults(&oxetcd_binary()), flags);
    let keys: BTreeSet<&str> = rows.iter().map(|row| row.key).filter(|key| *key != "-").collect();
    assert_eq!(
        keys.len(),
        rows.iter().filter(|row| row.key != "-").count(),
        "two settings have the same config file key"
    );
    let help = text(&run(Command::new(oxetcd_binary()).arg("--help")).stdout);
    for gate in self::rows("gates") {
        let line =
            format!("    {}=true|false ({} - default={})", gate.flag, gate.key, gate.default);
        assert!(help.contains(&line), "{line}");
    }
}

#[test]
fn every_setting_references_an_existing_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for row in rows("settings").into_iter().chain(rows("gates")) {
        let name = if row.flag == "-" { row.key } else { row.flag };
        for reference in row.tests {
            // Instead of naming a test, a row of `settings.txt` may explain why the setting has no
            // observable effect (`nothing:`) or no test (`gap:`).
            if reference.starts_with("nothing:") || reference.starts_with("gap:") {
                assert!(reference.len() > 20, "{name}: {reference}");
                continue;
            }
            let (file, test) =
                reference.split_once("::").unwrap_or_else(|| panic!("{name}: {reference}"));
            let source = fs::read_to_string(root.join(file))
                .unwrap_or_else(|e| panic!("{name}: {file}: {e}"));
            let has_fn = source.split("fn ").any(|rest| rest.starts_with(&format!("{test}(")));
            let tested = source.contains("#[test]") || source.contains("#[tokio::test");
            // Differential tests are declared in a macro as `name => script`.
            let exists = (has_fn && tested) || source.contains(&format!(" {test} => "));
            assert!(exists, "{name}: {file} has no test {test}");
        }
    }
}

/// Flags whose default is shown differently in the `--help` of Go etcd and oxetcd, as (flag, Go
/// etcd's text, oxetcd's text). `false` in Go's column means that its help shows no default.
const HELP_DEFAULT_DIFFERENCES: [(&str, &str, &str); 14] = [
    ("cors", "*", ""),
    ("data-dir", "${name}.etcd", ""),
    ("backend-bbolt-freelist-type", "map", ""),
    ("backend-batch-interval", "", "0s"),
    ("max-concurrent-streams", "math.MaxUint32", "4294967295"),
    ("grpc-keepalive-interval", "2h", "2h0m0s"),
    ("compact-hash-check-time", "1m", "1m0s"),
    ("compaction-batch-limit", "1000", "0"),
    ("watch-progress-notify-interval", "10m", "0s"),
    ("compaction-sleep-interval", "false", "0s"),
    ("downgrade-check-time", "false", "5s"),
    ("snapshot-catchup-entries", "false", "5000"),
    ("bootstrap-defrag-threshold-megabytes", "false", "0"),
    ("enable-grpc-gateway", "false", "true"),
];

#[test]
fn help_lists_same_flags_as_go() {
    let Some(reference) = Reference::find() else { return };
    // Go etcd's help still lists these flags, although it no longer accepts them.
    let removed = ["discovery", "discovery-proxy"];
    let go = help_defaults(&reference.program("3.7", "etcd"));
    let ours = help_defaults(&oxetcd_binary());
    for (flag, default) in go.iter().filter(|(flag, _)| !removed.contains(&flag.as_str())) {
        let own = ours.get(flag).unwrap_or_else(|| panic!("--{flag} is missing"));
        match HELP_DEFAULT_DIFFERENCES.iter().find(|(name, ..)| name == flag) {
            Some((_, go_default, ours)) => {
                assert_eq!((default.as_str(), own.as_str()), (*go_default, *ours), "--{flag}")
            }
            None => assert_eq!(own, default, "--{flag}"),
        }
    }
    let missing: Vec<&String> = ours.keys().filter(|flag| !go.contains_key(*flag)).collect();
    let additions = [
        "audit-log-exclude-prefixes",
        "audit-log-exclude-users",
        "audit-log-max-backups",
        "audit-log-max-size",
        "audit-log-on-stall",
        "audit-log-path",
        "audit-log-prefixes",
        "audit-log-reads",
        "audit-log-users",
        "autopilot",
        "autopilot-min-history",
        "autopilot-min-voters",
        "autopilot-remove-dead-after",
        "background-cpu-percent",
        "backup-auth-key-file",
        "backup-buffer-bytes",
        "backup-check-interval",
        "backup-interval",
        "backup-recipients",
        "backup-retention",
        "backup-snapshot-interval",
        "backup-url",
        "join",
        "leader-priority",
        "limits-file",
        "memory-limit",
        "replica",
        "restore-allow-empty",
        "restore-identity-file",
        "restore-timeline",
        "restore-to",
        "restore-url",
        "scrub-interval",
    ];
    assert_eq!(missing, additions, "flags that only oxetcd has");
}

/// Runs a server that is expected to fail at startup. Returns its exit code and error message.
fn startup_error(
    program: &Path,
    args: &[&str],
    env: &[(&str, &str)],
    dir: &Path,
) -> (Option<i32>, String) {
    let mut command = Command::new(program);
    command.current_dir(dir).args(args);
    // Set the environment variables through a shell, because `run` removes them from the command.
    let mut script = String::new();
    for (name, value) in env {
        script += &format!("{name}='{value}'; export {name}; ");
    }
    script += "exec \"$@\"";
    let mut shell = Command::new("sh");
    shell.current_dir(dir).args(["-c", &script, "sh"]).arg(program).args(args);
    let output = run(if env.is_empty() { &mut command } else { &mut shell });
    let stderr = text(&output.stderr);
    oxetcd_e2e::fatal::assert_documented(program, &stderr.lines().collect::<Vec<_>>());

    let line = |line: &str| {
        let json: serde_json::Value = serde_json::from_str(line).ok()?;
        let fatal = matches!(json["level"].as_str(), Some("fatal" | "error"));
        let refused = json["msg"] == "failed to verify flags";
        let variable =
            json["environment-variable"].as_str().map(|v| format!(" {v}")).unwrap_or_default();
        match json["error"].as_str() {
            Some(error) if fatal || refused => Some(error.to_owned()),
            _ if fatal => Some(format!("{}{variable}", json["msg"].as_str().unwrap_or_default())),
            _ => None,
        }
    };
    let actual = stderr.lines().find_map(line);
    (
        output.status.code(),
        actual.unwrap_or_else(|| {
            stderr.lines().find(|line| !line.starts_with('{')).unwrap_or_default().to_owned()
        }),
    )
}

/// Shortens the Go struct field that `message` names to its last part. The rest depends on the
/// version of Go, and the reference may be built with a newer one than etcd's release.
fn without_struct_path(message: &str) -> String {
    let Some((before, after)) = message.split_once("Go struct field ") else {
        return message.to_owned();
    };
    let (path, kind) = after.split_once(" of type ").unwrap_or((after, ""));

    format!("{before} {} {kind}", path.rsplit('.').next().unwrap_or(path))
}

/// Configuration errors have exactly Go etcd's messages and exit codes. The expected values are
/// also checked against Go etcd if it is available.
#[test]
fn config_errors_match_go() {
    let dir = TempDir::new("refusals");
    let verify = "error converting YAML to JSON: yaml: ";
    let flags: &[(&str, i32, &str)] = &[
        ("--nonsense", 2, "flag provided but not defined: -nonsense"),
        ("--enable-v2", 2, "flag provided but not defined: -enable-v2"),
        ("--name", 2, "flag needs an argument: -name"),
        ("---name=x", 2, "bad flag syntax: ---name=x"),
        ("--=x", 2, "bad flag syntax: --=x"),
        ("--pre-vote=maybe", 2, "invalid boolean value \"maybe\" for -pre-vote: parse error"),
        ("--max-txn-ops=-1", 2, "invalid value \"-1\" for flag -max-txn-ops: parse error"),
        (
            "--heartbeat-interval=1x",
            2,
            "invalid value \"1x\" for flag -heartbeat-interval: parse error",
        ),
        (
            "--warning-apply-duration=1",
            2,
            "invalid value \"1\" for flag -warning-apply-duration: parse error",
        ),
        (
            "--quota-backend-bytes=9223372036854775808",
            2,
            "invalid value \"9223372036854775808\" for flag -quota-backend-bytes: value out of range",
        ),
        (
            "--listen-client-urls=127.0.0.1:1",
            2,
            "invalid value \"127.0.0.1:1\" for flag -listen-client-urls: parse \"127.0.0.1:1\": first path segment in URL cannot contain colon",
        ),
        (
            "--listen-peer-urls=http://a",
            2,
            "invalid value \"http://a\" for flag -listen-peer-urls: URL address does not have the form \"host:port\": http://a",
        ),
        (
            "--listen-metrics-urls=http://a:1/metrics",
            2,
            "invalid value \"http://a:1/metrics\" for flag -listen-metrics-urls: URL must not contain a path: http://a:1/metrics",
        ),
        (
            "--initial-cluster-state=old",
            2,
            "invalid value \"old\" for flag -initial-cluster-state: invalid value",
        ),
        (
            "--discovery-fallback=old",
            2,
            "invalid value \"old\" for flag -discovery-fallback: invalid value",
        ),
        (
            "--v2-deprecation=not-yet",
            2,
            "invalid value \"not-yet\" for flag -v2-deprecation: invalid value \"not-yet\"",
        ),
        (
            "--feature-gates=X=true",
            2,
            "invalid value \"X=true\" for flag -feature-gates: unrecognized feature gate: X",
        ),
        (
            "--feature-gates=AllAlpha",
            2,
            "invalid value \"AllAlpha\" for flag -feature-gates: missing bool value for AllAlpha",
        ),
        (
            "--discovery-fallback=proxy",
            1,
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
        ),
        ("--logger=capnslog", 1, "--logger=capnslog is removed in v3.5"),
        ("--log-format=xml", 1, "unknown log format: xml, supported values json, console"),
        ("--log-outputs=default,stdout", 1, "multi logoutput for \"default\" is not supported yet"),
        (
            "--enable-log-rotation",
            1,
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            "--enable-log-rotation --log-outputs=a,b",
            1,
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            "--enable-log-rotation --log-outputs=a --log-rotation-config-json={\"maxsize\":\"x\"}",
            1,
            "invalid log rotation config: json: cannot unmarshal string into Go struct field logRotationConfig.Logger.maxsize of type int",
        ),
        (
            "--enable-log-rotation --log-outputs=a --log-rotation-config-json={\"compress\":1}",
            1,
            "invalid log rotation config: json: cannot unmarshal number into Go struct field logRotationConfig.Logger.compress of type bool",
        ),
        (
            "--enable-distributed-tracing --distributed-tracing-sampling-rate=-1",
            1,
            "distributed tracing configurition is not valid: (tracing sampling rate must be positive)",
        ),
        (
            "--enable-distributed-tracing --distributed-tracing-sampling-rate=1000001",
            1,
            "distributed tracing configurition is not valid: (tracing sampling rate must be less than 1000000)",
        ),
        ("--heartbeat-interval=0", 1, "--heartbeat-interval must be >0 (set to 0ms)"),
        ("--election-timeout=0", 1, "--election-timeout must be >0 (set to 0ms)"),
        (
            "--election-timeout=400",
            1,
            "--election-timeout[400ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (
            "--election-timeout=60000",
            1,
            "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
        ),
        ("--auto-compaction-mode=never", 1, "unknown auto-compaction-mode \"never\""),
        ("--compact-hash-check-time=0", 1, "--compact-hash-check-time must be >0 (set to 0s)"),
        (
            "--feature-gates=LeaseCheckpointPersist=true",
            1,
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ),
        (
            "--tls-min-version=TLS1.1",
            1,
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            "--tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
            1,
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        ("--discovery-token=t", 1, "both --discovery-token and --discovery-endpoints must be set"),
        (
            "--discovery-srv=a --initial-cluster=a=http://a:1",
            1,
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"",
        ),
        (
            "--listen-client-urls=http://127.0.0.1:1",
            1,
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            "--listen-client-urls=http://a:1 --advertise-client-urls=http://a:1",
            1,
            "expected IP in URL for binding (http://a:1)",
        ),
        ("leftover --nonsense", 1, "\"leftover\" is not a valid flag"),
        ("--config-file=missing.yaml --name=x", 1, "open missing.yaml: no such file or directory"),
    ];
    let variables: &[(&str, &str, &str, &str)] = &[
        ("", "ETCD_MAX_TXN_OPS", "x", "invalid value \"x\" for ETCD_MAX_TXN_OPS: parse error"),
        (
            "",
            "ETCD_FEATURE_GATES",
            "X=true",
            "invalid value \"X=true\" for ETCD_FEATURE_GATES: unrecognized feature gate: X",
        ),
        (
            "",
            "ETCD_INITIAL_CLUSTER_STATE",
            "old",
            "invalid value \"old\" for ETCD_INITIAL_CLUSTER_STATE: invalid value",
        ),
        ("", "ETCD_CONFIG_FILE", "missing.yaml", "open missing.yaml: no such file or directory"),
        (
            "--name=a",
            "ETCD_NAME",
            "b",
            "conflicting environment variable is shadowed by corresponding command-line flag \
             (either unset environment variable or disable flag)) ETCD_NAME",
        ),
    ];
    let files: &[(&str, &str)] = &[
        (
            "max-txn-ops: x",
            "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal string into Go struct field configYAML.Config.max-txn-ops of type uint",
        ),
        (
            "grpc-keepalive-timeout: soon",
            "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal string into Go struct field configYAML.Config.grpc-keepalive-timeout of type time.Duration",
        ),
        (
            "pre-vote: maybe",
            "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal string into Go struct field configYAML.Config.pre-vote of type bool",
        ),
        (
            "listen-client-urls: ftp://a:1",
            "unexpected error setting up listen-client-urls: URL scheme must be http, https, unix, or unixs: ftp://a:1",
        ),
        ("initial-cluster-state: old", "unexpected clusterState \"old\""),
        ("feature-gates: X=true", "unrecognized feature gate: X"),
        (
            "discovery-config: {client: {endpoints: 5}}",
            "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal number into Go struct field ConfigSpec.Config.discovery-config.client.endpoints of type []string",
        ),
        ("heartbeat-interval: 0", "--heartbeat-interval must be >0 (set to 0ms)"),
    ];
    let mut programs = vec![oxetcd_binary()];
    programs.extend(Reference::find().map(|reference| reference.program("3.7", "etcd")));
    let mut mismatches = Vec::new();
    for program in &programs {
        let mut expect =
            |description: &str, actual: (Option<i32>, String), code: i32, expected: &str| {
                let (actual_code, message) = &actual;
                let is_go = *program != oxetcd_binary();
                let matches = message == expected
                    || (is_go && without_struct_path(message) == without_struct_path(expected));

                if *actual_code != Some(code) || !matches {
                    mismatches.push(format!(
                        "{} {description}\n  actual   {actual:?}\n  expected {:?}",
                        program.display(),
                        (code, expected)
                    ));
                }
            };
        for (line, code, expected) in flags {
            let args: Vec<&str> = line.split(' ').collect();
            expect(line, startup_error(program, &args, &[], dir.path()), *code, expected);
        }
        for (line, name, value, expected) in variables {
            let args: Vec<&str> = line.split(' ').filter(|word| !word.is_empty()).collect();
            expect(name, startup_error(program, &args, &[(name, value)], dir.path()), 1, expected);
        }
        for (yaml, expected) in files {
            fs::write(dir.join("etcd.yaml"), yaml).expect("failed to write the file");
            expect(
                yaml,
                startup_error(program, &["--config-file=etcd.yaml"], &[], dir.path()),
                1,
                expected,
            );
        }
        fs::write(dir.join("etcd.yaml"), "name: [").expect("failed to write the file");
        let (code, actual) = startup_error(program, &["--config-file=etcd.yaml"], &[], dir.path());
        assert!(code == Some(1) && actual.starts_with(verify), "{}: {actual}", program.display());
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Secrets must be redacted from logs and debug endpoints, because non-administrators can read
/// those.
#[test]
fn secrets_in_flags_and_env_vars_are_redacted() {
    let dir = TempDir::new("secrets");
    let flags = ["--discovery-password=planted-flag", "--log-level=debug", "--enable-pprof"];
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&flags);
    launch.env.insert("ETCD_ROOT_PASSWORD".into(), "planted-by-an-image".into());
    launch.env.insert("ETCD_DISCOVERY_USER".into(), "bob:planted-variable".into());
    let server = launch.start();
    let page = |path: &str| web::send(&server.client_address(), "GET", path, &[], "").body;
    let shown = [server.log(), page("/debug/vars"), page("/debug/pprof/cmdline")];
    for text in &shown {
        assert!(!text.contains("planted"), "{text}");
    }
    assert!(
        shown[0].contains("ETCD_ROOT_PASSWORD") && shown[0].contains("bob:***"),
        "{}",
        shown[0]
    );
    assert!(shown[1..].iter().all(|text| text.contains("--discovery-password=***")), "{shown:?}");
}

#[test]
fn same_url_for_grpc_and_http_listeners_is_rejected() {
    let dir = TempDir::new("one-address");
    let mut programs = vec![oxetcd_binary()];
    programs.extend(Reference::find().map(|reference| reference.program("3.7", "etcd")));
    for program in programs {
        let launch = Launch::new(&program, &dir.join("data"));
        let url = launch.client_url();
        let failure = launch.with_flags(&[&format!("--listen-client-http-urls={url}")]).try_start();
        let failure = failure.expect_err("the server should fail to start");
        let text =
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url";
        assert!(
            failure.code == Some(1) && failure.log.contains(&format!("{text} {url}")),
            "{failure}"
        );
    }
}

/// With a config file, flags and environment variables for its settings are ignored. Unknown keys
/// in the file are ignored too.
#[test]
fn config_file_overrides_flags_and_env_vars() {
    let dir = TempDir::new("precedence");
    let mut programs = vec![oxetcd_binary()];
    programs.extend(Reference::find().map(|reference| reference.program("3.7", "etcd")));
    for (n, program) in programs.iter().enumerate() {
        let mut launch = Launch::new(program, &dir.join(&format!("data-{n}")));
        let yaml = dir.join(&format!("{n}.yaml"));
        let (client, peer) = (launch.client_url(), launch.peer_url());
        let settings = format!(
            "Name: from-file\ndata-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: \
             {client}\nlisten-peer-urls: {peer}\ninitial-advertise-peer-urls: \
             {peer}\ninitial-cluster: from-file={peer}\nsnapshot-count: 77\nsnapshot-count: \
             78\nno-such-key: 1\n",
            launch.data_dir.display()
        );
        fs::write(&yaml, settings).expect("failed to write the file");
        launch.bare = true;
        launch.env.insert("ETCD_CONFIG_FILE".into(), yaml.display().to_string());
        launch.env.insert("ETCD_SNAPSHOT_COUNT".into(), "79".into());
        let launch = launch.with_flags(&["--name=from-flag", "--snapshot-count=80"]);
        let server = launch.try_start().unwrap_or_else(|e| panic!("{}: {e}", program.display()));
        let logged = summary(&server);
        assert_eq!(
            (logged["name"].as_str(), logged["snapshot-count"].as_u64()),
            (Some("from-file"), Some(78))
        );
    }
}

/// oxetcd must still parse every flag of Go etcd 3.5 and 3.6 that its own `--help` does not list.
/// The flags are read from those releases' `--help`, so that none is forgotten.
#[test]
fn every_flag_of_older_releases_is_accepted_or_names_its_replacement() {
    for program in ["3.5", "3.6"].into_iter().filter_map(go_etcd) {
        let current = help_defaults(&oxetcd_binary());
        for flag in help_defaults(&program).keys().filter(|flag| !current.contains_key(*flag)) {
            let output =
                run(Command::new(oxetcd_binary()).args([&format!("--{flag}=0"), "--version"]));
            assert!(output.status.success(), "--{flag}: {}", text(&output.stderr));
        }
    }
}

#[test]
fn client_cert_auth_at_the_top_level_of_a_file_prevents_the_start() {
    let dir = TempDir::new("misplaced-keys");
    let ca = TestCa::new(dir.path(), "ca");
    let pair = ca.issue(&CertSpec::both("server", "server", &["127.0.0.1"]));
    let launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_tls(true, false);
    let (client, peer) = (launch.client_url(), launch.peer_url());
    let settings = format!(
        "data-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: \
         {client}\nlisten-peer-urls: {peer}\nclient-transport-security:\n  cert-file: {}\n  \
         key-file: {}\nclient-cert-auth: true\ntrusted-ca-file: {}\n",
        launch.data_dir.display(),
        pair.cert.display(),
        pair.key.display(),
        ca.file()
    );
    fs::write(dir.join("etcd.yaml"), settings).expect("failed to write the file");

    let output = run(Command::new(oxetcd_binary()).arg("--config-file").arg(dir.join("etcd.yaml")));
    let log = text(&output.stderr);
    assert!(!output.status.success(), "{log}");
    assert!(log.contains("write it as client-transport-security: {client-cert-auth:"), "{log}");
}

/// Returns the `starting an etcd server` log event, which lists the effective settings.
fn summary(server: &Server) -> serde_json::Value {
    let log = server.log();
    let mut lines =
        log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    lines
        .find(|line| line["msg"] == "starting an etcd server")
        .unwrap_or_else(|| panic!("no summary in {log}"))
}

/// The startup log event has the same fields and values as Go etcd's, except for build- and
/// runtime-specific ones.
#[test]
fn startup_log_lists_same_settings_as_go() {
    let dir = TempDir::new("summary");
    let Some(reference) = Reference::find() else { return };
    let settings_of = |program: &Path, name: &str| {
        let flags = [
            "--snapshot-catchup-entries=1000",
            "--v2-deprecation=gone",
            "--feature-gates=AllAlpha=true,PriorityRequest=false",
            "--auto-compaction-retention=2",
            "--downgrade-check-time=7s",
            "--discovery-dial-timeout=9s",
            "--cors=http://a:1",
        ];
        let server = Launch::new(program, &dir.join(name)).with_flags(&flags).start();
        let ports =
            (server.launch().client_port.to_string(), server.launch().peer_port.to_string());
        let logged =
            summary(&server).to_string().replace(&ports.0, "CLIENT").replace(&ports.1, "PEER");
        let logged = logged.replace(&dir.join(name).display().to_string(), "DIR");
        serde_json::from_str::<BTreeMap<String, serde_json::Value>>(&logged).expect("invalid JSON")
    };
    let (go, ours) = (
        settings_of(&reference.program("3.7", "etcd"), "go"),
        settings_of(&oxetcd_binary(), "ours"),
    );
    // Startup log fields that may differ between Go etcd and oxetcd. `max-cpu-set` is among them
    // because Go rounds a CPU quota up and uses at least two CPUs.
    let ignored = [
        "max-cpu-set",
        "ts",
        "caller",
        "git-sha",
        "go-version",
        "local-address",
        "initial-corrupt-check",
    ];
    for (field, value) in go.iter().filter(|(field, _)| !ignored.contains(&field.as_str())) {
        assert_eq!(ours.get(field), Some(value), "{field}");
    }
    assert_eq!(ours["v2-deprecation"], "write-only");
}

fn start_server(dir: &TempDir, flags: &[&str]) -> Server {
    Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(flags).start()
}

async fn put(client: &Wire, key: &str, value: &str) -> Result<pb::PutResponse, Status> {
    client.unary(request::PUT, &request::put(key, value)).await
}

fn metric(server: &Server, series: &str) -> f64 {
    let page = web::send(&server.client_address(), "GET", "/metrics", &[], "").summary();
    scrape::value(&page, series).unwrap_or_else(|| panic!("no {series} in {page}"))
}

/// Polls until `condition` returns true. Panics on timeout.
pub(super) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out after {TIMEOUT:?} waiting until {description}"
        );
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_stream_and_quota_limits_are_enforced() {
    let dir = TempDir::new("limits");
    let flags = [
        "--max-txn-ops=2",
        "--max-request-bytes=1000",
        "--max-concurrent-streams=7",
        "--quota-backend-bytes=500000",
    ];
    let server = start_server(&dir, &flags);
    let client = Wire::connect(&server.client_url()).await;
    let op = |n: usize| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(request::put(&n.to_string(), "v"))),
    };
    for (ops, refused) in [(2, false), (3, true)] {
        let txn = request::txn(Vec::new(), (0..ops).map(op).collect(), Vec::new());
        let result: Result<pb::TxnResponse, Status> = client.unary(request::TXN, &txn).await;
        assert_eq!(result.is_err(), refused, "{ops} operations: {result:?}");
    }
    let refused = put(&client, "large", &"v".repeat(1001))
        .await
        .expect_err("an oversized request should fail");
    assert_eq!(refused.message(), "etcdserver: request is too large");
    let settings = frames::server_settings(&server.client_address());
    assert!(
        settings.windows(6).any(|setting| setting == [0, 3, 0, 0, 0, 7]),
        "expected SETTINGS_MAX_CONCURRENT_STREAMS=7 in {settings:?}"
    );
    let mut puts = 0;
    let full = loop {
        match put(&client, &format!("key{puts}"), &"v".repeat(900)).await {
            Ok(_) => puts += 1,
            Err(e) => break e,
        }
        assert!(puts < 2000, "the backend quota was not enforced");
    };
    assert_eq!(full.message(), "etcdserver: mvcc: database space exceeded");
}

#[tokio::test]
async fn zero_max_concurrent_streams_means_unlimited() {
    let dir = TempDir::new("no-limit");
    let server = start_server(&dir, &["--max-concurrent-streams=0"]);
    put(&Wire::connect(&server.client_url()).await, "a", "b")
        .await
        .expect("a stream limit of 0 should not reject requests");
}

#[test]
fn keepalive_timeout_closes_unresponsive_connection() {
    let dir = TempDir::new("keepalive");
    let server =
        start_server(&dir, &["--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=1s"]);
    let open = [frames::preface_and_settings(), frames::call(1, request::WATCH, &[])].concat();
    // With the default keepalive interval, closing the connection would take two hours.
    assert!(frames::send_and_observe(&server.client_address(), &open, TIMEOUT).closed);
}

#[test]
fn keepalive_min_time_limits_client_pings() {
    let dir = TempDir::new("pings");
    let pings = [
        frames::preface_and_settings(),
        frames::call(1, request::WATCH, &[]),
        frames::ping().repeat(10),
    ]
    .concat();
    let goaway_reason = |flags: &[&str], timeout| {
        let server = Launch::new(&oxetcd_binary(), &dir.join(&flags.len().to_string()))
            .with_flags(flags)
            .start();
        frames::send_and_observe(&server.client_address(), &pings, timeout)
            .goaway
            .map(|(_, reason)| reason)
    };
    assert_eq!(goaway_reason(&[], TIMEOUT).as_deref(), Some("too_many_pings"));
    assert_eq!(goaway_reason(&["--grpc-keepalive-min-time=1ns"], Duration::from_secs(2)), None);
}

#[test]
fn socket_reuse_port_lets_servers_share_a_port() {
    let dir = TempDir::new("reuse");
    let flags = ["--socket-reuse-port", "--socket-reuse-address"];
    let first = start_server(&dir, &flags);
    assert!(
        first
            .log()
            .contains("\"configuring socket options\",\"reuse-address\":true,\"reuse-port\":true")
    );
    let mut second = Launch::new(&oxetcd_binary(), &dir.join("second"));
    second.client_port = first.launch().client_port;
    let refused = second.try_start().expect_err("binding a port in use should fail");
    assert!(refused.log.contains("address already in use"), "{refused}");
    let second = second.with_flags(&flags).try_start().unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(second.client_address(), first.client_address());
}

#[test]
fn memory_mlock_locks_memory_or_logs_the_reason() {
    let dir = TempDir::new("mlock");
    match Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_flags(&["--memory-mlock"])
        .try_start()
    {
        // If `RLIMIT_MEMLOCK` is finite, the member starts without locking its memory and logs how
        // to raise the limit. Go etcd also starts in that case.
        Ok(server) if server.log().contains("continuing without --memory-mlock") => {
            assert!(server.log().contains("LimitMEMLOCK"), "{}", server.log());
        }
        Ok(server) => {
            let status = fs::read_to_string(format!("/proc/{}/status", server.pid()))
                .expect("failed to read the file");
            let locked = status
                .lines()
                .find_map(|line| line.strip_prefix("VmLck:"))
                .expect("no VmLck line in the process status");
            assert_ne!(locked.trim(), "0 kB");
        }
        Err(failure) => {
            assert_eq!(failure.code, Some(1), "{failure}");
            assert!(
                failure.log.contains("cannot lock memory") && failure.log.contains("LimitMEMLOCK"),
                "{failure}"
            );
            assert!(
                failure.log.contains("os error"),
                "only a failed system call may prevent the start: {failure}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_fsync_nothing_is_synced() {
    let dir = TempDir::new("fsync");
    for (flags, synced) in [(&[][..], true), (&["--unsafe-no-fsync"], false)] {
        let server =
            Launch::new(&oxetcd_binary(), &dir.join(&synced.to_string())).with_flags(flags).start();
        put(&Wire::connect(&server.client_url()).await, "k", "v").await.expect("put failed");
        assert_eq!(metric(&server, "etcd_disk_wal_fsync_duration_seconds_count") > 0.0, synced);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backend_batch_limit_triggers_commits() {
    let dir = TempDir::new("batch");
    let server = start_server(&dir, &["--backend-batch-limit=10", "--backend-batch-interval=5s"]);
    let client = Wire::connect(&server.client_url()).await;
    let commits = || metric(&server, "etcd_disk_backend_commit_duration_seconds_count");
    let (before, start) = (commits(), Instant::now());
    // Estimate how many backend commits would happen without `--backend-batch-limit`.
    let by_default = || start.elapsed().as_secs_f64() / 5.0 + 1.0;
    for n in 0.. {
        put(&client, "k", &n.to_string()).await.expect("put failed");
        if commits() - before >= by_default() + 3.0 {
            return;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "only {} backend commits in {:?}",
            commits() - before,
            start.elapsed()
        );
    }
}

/// Leaves at least 2 MB of free pages in the backend by overwriting a key and then compacting.
async fn bloat(server: &Server) {
    let client = Wire::connect(&server.client_url()).await;
    for _ in 0..30 {
        put(&client, "k", &"v".repeat(100_000)).await.expect("put failed");
    }
    let _: pb::DefragmentResponse = client
        .unary(request::DEFRAGMENT, &pb::DefragmentRequest {})
        .await
        .expect("defragmentation failed");
    let request = pb::CompactionRequest { physical: true, ..request::compact(31) };
    let _: pb::CompactionResponse =
        client.unary(request::COMPACT, &request).await.expect("compaction failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_defrag_runs_only_above_threshold() {
    let dir = TempDir::new("bootstrap-defrag");
    let server = start_server(&dir, &[]);
    bloat(&server).await;
    server.stop();
    let size =
        || fs::metadata(dir.join("data/member/snap/db")).expect("failed to stat the file").len();
    let large = size();
    let server = start_server(&dir, &["--bootstrap-defrag-threshold-megabytes=100"]);
    assert!(server.log().contains("Skipping defragmentation"), "{}", server.log());
    server.stop();
    let server = start_server(&dir, &["--bootstrap-defrag-threshold-megabytes=1"]);
    assert!(server.log().contains("finished defragmenting directory"), "{}", server.log());
    assert!(size() < large / 2, "{} of {large}", size());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_requests_are_logged_without_secrets() {
    let dir = TempDir::new("slow");
    let secret = "hunter2";
    for (flags, expect_warnings) in [
        (&[][..], false),
        (&["--warning-apply-duration=1ns", "--warning-unary-request-duration=1ns"], true),
    ] {
        let mut server = Launch::new(&oxetcd_binary(), &dir.join(&expect_warnings.to_string()))
            .with_flags(flags)
            .start();
        let client = Wire::connect(&server.client_url()).await;
        put(&client, "key", secret).await.expect("put failed");
        let _: pb::RangeResponse =
            client.unary(request::RANGE, &request::get("key")).await.expect("range request failed");
        let user = pb::AuthUserAddRequest {
            name: "root".into(),
            password: secret.into(),
            ..Default::default()
        };
        let _: pb::AuthUserAddResponse =
            client.unary(USER_ADD, &user).await.expect("failed to add the user");
        if expect_warnings {
            for expected in [
                "\"response type\":\"/etcdserverpb.KV/Put\"",
                "\"request content\":\"key:\\\"key\\\" value_size:7 \"",
                "\"response type\":\"/etcdserverpb.Auth/UserAdd\"",
                "\"prefix\":\"read-only range \",\"request\":\"key:\\\"key\\\"\"",
                "\"prefix\":\"\",\"request\":\"entry ",
            ] {
                assert!(
                    server.wait_for_log(expected, TIMEOUT),
                    "no {expected} in {}",
                    server.log()
                );
            }
        }

        // The log lags behind the responses, so it is complete only after the exit.
        drop(client);
        server.signal(rustix::process::Signal::TERM);
        server.wait_for_exit();

        let log = server.log();
        let lines = |expected: &str| log.lines().filter(|line| line.contains(expected)).count();
        assert_eq!(lines("\"expected-duration\":\"1ns\"") > 0, expect_warnings, "{log}");
        assert!(!log.contains(secret), "{log}");
    }
}

#[test]
fn log_outputs_format_and_level_take_effect() {
    let dir = TempDir::new("log");
    let file = dir.join("etcd.log");
    let outputs = format!("--log-outputs={},stdout", file.display());
    let server = start_server(&dir, &[&outputs, "--log-format=console", "--log-level=debug"]);
    let shown = fs::read_to_string(&file).expect("failed to read the file");
    let line = shown
        .lines()
        .find(|line| line.contains("starting an etcd server"))
        .expect("the startup log line is missing");
    let columns: Vec<&str> = line.split('\t').collect();
    assert_eq!(
        (columns.len(), columns[1], columns[3]),
        (5, "info", "starting an etcd server"),
        "{line}"
    );
    assert!(
        server.log().contains("\tstarting an etcd server\t"),
        "the log should also go to stdout"
    );
    server.stop();
    let quiet = Launch::new(&oxetcd_binary(), &dir.join("quiet"));
    let quiet =
        quiet.with_flags(&[&format!("--log-outputs={}", file.display()), "--log-level=error"]);
    // Poll the client port, because the readiness message is not logged at level `error`.
    let mut child = quiet.command().spawn().expect("failed to run the command");
    wait_until("the client port accepts connections", || {
        std::net::TcpStream::connect(format!("127.0.0.1:{}", quiet.client_port)).is_ok()
    });
    child.kill().and_then(|()| child.wait()).expect("failed to kill the process");
    assert!(
        !fs::read_to_string(&file).expect("failed to read the file")[shown.len()..]
            .contains("\"level\":\"info\"")
    );
}

#[test]
fn a_full_log_file_is_rotated() {
    let dir = TempDir::new("rotation");
    let file = dir.join("etcd.log");
    fs::write(&file, vec![b'\n'; (1 << 20) - 10]).expect("failed to write the file");
    let outputs = format!("--log-outputs={},stderr", file.display());
    let rotation =
        "--log-rotation-config-json={\"maxsize\": 1, \"maxbackups\": 1, \"compress\": true}";
    let server = start_server(&dir, &["--enable-log-rotation", rotation, &outputs]);
    assert!(
        fs::read_to_string(&file).expect("failed to read the file").starts_with("{\"level\""),
        "rotation should start a new log file"
    );
    let compressed = || {
        let entries = fs::read_dir(dir.path())
            .expect("failed to list the directory")
            .map(|e| e.expect("failed to read a directory entry").file_name());
        entries.filter(|name| name.to_string_lossy().ends_with(".log.gz")).count()
    };
    wait_until("the rotated log file is compressed", || compressed() == 1);
    drop(server);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_compaction_and_progress_notify_use_configured_intervals() {
    let dir = TempDir::new("pace");
    let flags = ["--auto-compaction-retention=1s", "--watch-progress-notify-interval=100ms"];
    let server = start_server(&dir, &flags);
    let client = Wire::connect(&server.client_url()).await;
    let watch = pb::WatchCreateRequest { progress_notify: true, ..request::watch("nobody", "") };
    let mut stream = client.stream(
        request::WATCH,
        prost::Message::encode_to_vec(&request::create(watch)).into(),
        &[],
    );
    let created: Option<pb::WatchResponse> =
        stream.next().await.expect("failed to create the watch");
    assert!(created.is_some_and(|response| response.created));
    // With the default interval, the progress notification would take ten minutes.
    let progress: Option<pb::WatchResponse> =
        stream.next().await.expect("expected a progress notification");
    assert!(progress.is_some_and(|response| !response.created && response.events.is_empty()));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        put(&client, "k", "v").await.expect("put failed");
        let old = pb::RangeRequest { revision: 2, ..request::get("k") };
        let read: Result<pb::RangeResponse, Status> = client.unary(request::RANGE, &old).await;
        match read {
            Err(e) if e.message().contains("required revision has been compacted") => break,
            other => assert!(Instant::now() < deadline, "revision 2 was not compacted: {other:?}"),
        }
        tokio::task::yield_now().await;
    }
}
