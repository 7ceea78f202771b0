//! Verifies claims in the documentation: the dashboard and alerts use existing metrics, and the
//! tests cited for security advisories exist. Some of those tests are in this file.

use crate::tools::{ToolOutput, our_etcdctl};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::paths::{oxetcd_binary, read_source};
use oxetcd_e2e::process::{Launch, free_ports, run, text};
use oxetcd_e2e::scrape;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::web;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

const LOCAL_HOSTS: &[&str] = &["localhost", "127.0.0.1"];
/// Sets the minimum bcrypt cost to keep password hashing fast.
const MIN_BCRYPT_COST: &str = "--bcrypt-cost=4";
/// Names in PromQL that are not etcd metrics: keywords, and `up`, which Prometheus generates.
const PROMQL: [&str; 6] = ["and", "or", "unless", "bool", "offset", "up"];

/// Returns the metric names used in a PromQL expression.
fn metrics_of(expression: &str) -> BTreeSet<String> {
    // Remove label matchers, range selectors and label lists, which contain no metric names.
    let mut bare = expression.to_owned();
    for (open, close) in [('{', '}'), ('[', ']')] {
        while let (Some(from), Some(to)) = (bare.find(open), bare.find(close)) {
            bare.replace_range(from..=to, " ");
        }
    }
    for word in ["by", "without", "on", "ignoring", "group_left", "group_right"] {
        while let Some(from) = bare.find(&format!(" {word} (")) {
            let to = from + bare[from..].find(')').expect("unterminated label list");
            bare.replace_range(from..=to, " ");
        }
    }
    let names = bare.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':'));
    let mut found = BTreeSet::new();
    for name in names.filter(|name| name.starts_with(|c: char| c.is_ascii_alphabetic())) {
        let at = name.as_ptr() as usize - bare.as_ptr() as usize + name.len();
        let is_call = bare[at..].trim_start().starts_with('(');
        if !is_call && !PROMQL.contains(&name) {
            found.insert(name.to_owned());
        }
    }
    found
}

#[test]
fn metric_names_are_extracted_from_promql() {
    let expression = "sum by (job, le) (rate(a_bucket{job=~\"x|y\"}[5m])) / b > 0.5 and up == 0 \
                      unless on (job) c";
    assert_eq!(metrics_of(expression).into_iter().collect::<Vec<_>>(), ["a_bucket", "b", "c"]);
}

/// Returns the metric names that a single member exports, including the `_bucket`, `_sum` and
/// `_count` series of histograms.
fn metrics_of_a_member() -> BTreeSet<String> {
    let dir = TempDir::new("papers-metrics");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    web::post(&server.client_address(), "/v3/kv/put", r#"{"key":"YQ=="}"#);
    let page = web::send(&server.client_address(), "GET", "/metrics", &[], "").body;
    let mut names = BTreeSet::new();
    for (name, family) in scrape::families(&page) {
        if family.kind == "histogram" {
            names.extend(["bucket", "sum", "count"].map(|part| format!("{name}_{part}")));
        }
        names.insert(name);
    }
    names
}

/// Returns whether a metric is in the registry. This covers metrics that appear only with peers,
/// alarms or failures.
fn is_registered(name: &str) -> bool {
    let name = ["_bucket", "_sum", "_count"]
        .iter()
        .find_map(|part| name.strip_suffix(part))
        .unwrap_or(name);
    metrics::family_names().iter().any(|family| family == name)
}

fn assert_metrics(file: &str, expressions: &[String]) {
    let shown = metrics_of_a_member();
    let mut seen = 0;
    for expression in expressions {
        for name in metrics_of(expression) {
            seen += 1;
            assert!(
                shown.contains(&name) || is_registered(&name),
                "{file}: no metric {name}: {expression}"
            );
        }
    }
    assert!(seen > 20, "{file}: {seen} metrics");
    assert!(!is_registered("etcd_server_no_such_metric"));
}

#[test]
fn the_dashboards_metrics_exist() {
    fn expressions(value: &Value, found: &mut Vec<String>) {
        match value {
            Value::Object(fields) => {
                found.extend(fields.get("expr").and_then(Value::as_str).map(str::to_owned));
                fields.values().for_each(|value| expressions(value, found));
            }
            Value::Array(values) => values.iter().for_each(|value| expressions(value, found)),
            _ => {}
        }
    }
    let dashboard: Value =
        serde_json::from_str(&read_source("contrib/grafana/etcd.json")).expect("invalid JSON");
    let mut found = Vec::new();
    expressions(&dashboard, &mut found);
    let filled: Vec<String> =
        found.iter().map(|expr| expr.replace("$__rate_interval", "5m")).collect();
    assert_metrics("dashboard", &filled);
    let panels = dashboard["panels"].as_array().expect("expected a JSON array");
    let ids: BTreeSet<String> = panels.iter().map(|panel| panel["id"].to_string()).collect();
    assert_eq!(ids.len(), panels.len(), "panel IDs are not unique");
}

#[test]
fn alerts_use_existing_metrics_and_have_runbooks() {
    let rules: Value =
        yaml_serde::from_str(&read_source("contrib/prometheus/alerts.yml")).expect("invalid YAML");
    let doc = read_source("docs/reference/alerts.md");
    let sections: Vec<&str> = doc.split("\n## ").skip(1).collect();
    let mut expressions = Vec::new();
    let rules = rules["groups"][0]["rules"].as_array().expect("expected a JSON array").clone();
    for rule in &rules {
        let name = rule["alert"].as_str().expect("expected a JSON string");
        expressions.push(rule["expr"].as_str().expect("expected a JSON string").to_owned());
        let runbook = format!("docs/reference/alerts.md#{}", name.to_lowercase());
        assert_eq!(rule["annotations"]["runbook"], *runbook, "{name}");
        assert!(
            matches!(rule["labels"]["severity"].as_str(), Some("critical" | "warning" | "info")),
            "{name}"
        );
        let section = sections.iter().find(|section| section.lines().next() == Some(name));
        let section = section.unwrap_or_else(|| panic!("{name} has no runbook section"));
        let (description, rest) =
            section.split_once("\n```sh\n").unwrap_or_else(|| panic!("{name} has no command"));
        assert!(
            description.lines().nth(1).is_some_and(|line| line.len() > 40),
            "{name} is not explained"
        );
        let (command, after) = rest.split_once("\n```\n").expect("unterminated code block");
        assert!(
            !command.is_empty() && after.trim().len() > 20,
            "{name}: the runbook needs a command followed by next steps"
        );
        assert_command(name, command);
    }
    assert_eq!(sections.len(), rules.len(), "some runbook sections have no alert");
    assert_metrics("alerts", &expressions);
}

/// If a runbook command invokes etcdctl, asserts that its subcommand and flags exist.
fn assert_command(alert: &str, command: &str) {
    let command =
        command.split('#').next().unwrap_or_default().split('|').next().unwrap_or_default();
    let words: Vec<&str> = command.split_whitespace().collect();
    let Some(("etcdctl", words)) = words.split_first().map(|(first, rest)| (*first, rest)) else {
        return;
    };
    let path: Vec<&str> = words.iter().take_while(|word| !word.starts_with('-')).copied().collect();
    let output = run(Command::new(our_etcdctl()).args(path).arg("--help"));
    let help =
        text(&output.stdout) + &text(&run(Command::new(our_etcdctl()).arg("options")).stdout);
    assert!(output.status.success(), "{alert}: {command}: {help}");
    for flag in words.iter().filter(|word| word.starts_with('-')) {
        let shown = help.lines().any(|line| line.split([' ', ',', '=']).any(|word| word == *flag));
        assert!(shown, "{alert}: {command}: no {flag} in {help}");
    }
}

fn has_curl() -> bool {
    let available = Command::new("curl").arg("--version").output().is_ok();
    if !available {
        oxetcd_e2e::skipped!("curl is not installed");
    }
    available
}

#[test]
fn tests_cited_for_advisories_exist() {
    let doc = read_source("docs/reference/threat-model.md");
    let (_, table) =
        doc.split_once("## etcd's advisories").expect("the section is missing from the document");
    let rows: Vec<&str> = table
        .lines()
        .filter(|line| line.starts_with("| ") && !line.starts_with("| advisory"))
        .collect();
    assert!(rows.len() > 12, "{rows:#?}");
    let mut seen = 0;
    for row in rows {
        // A row cites test names in backticks, followed by their source file in parentheses.
        for (names, file) in row.match_indices(" (").filter_map(|(at, _)| {
            let file = row[at + 2..].split(')').next().filter(|file| file.ends_with(".rs"))?;
            Some((row[..at].rsplit([';', '|', ')']).next()?, file))
        }) {
            let text = read_source(file);
            for name in names.split('`').skip(1).step_by(2) {
                seen += 1;
                assert!(
                    text.contains(&format!("fn {name}(")) || text.contains(&format!("{name} =>")),
                    "{row}: {name}"
                );
            }
        }
    }
    assert!(seen > 12, "{seen} tests named");
}

/// Runs curl over TLS with the client certificate `name`.
fn curl(dir: &Path, ca: &TestCa, name: &str, args: &[&str]) -> ToolOutput {
    let mut command = Command::new("curl");
    command.current_dir(dir).args(["-sS", "--max-time", "20", "--cacert", &ca.file()]);
    command.args(["--cert", &format!("{name}.crt"), "--key", &format!("{name}.key")]).args(args);
    let output = run(&mut command);
    ToolOutput { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
}

/// GHSA-3wh4-j44w-pg92: with a separate HTTP listener, Go etcd's gRPC listener did not check the
/// certificate revocation list.
#[test]
fn every_listener_rejects_revoked_certificates() {
    if !has_curl() {
        return;
    }
    let dir = TempDir::new("revoked-everywhere");
    let ca = TestCa::new(dir.path(), "ca");
    let server = ca.issue(&CertSpec::both("server", "etcd", LOCAL_HOSTS));
    ca.issue(&CertSpec::both("good", "good", LOCAL_HOSTS));
    let revoked = ca.issue(&CertSpec::both("revoked", "revoked", LOCAL_HOSTS));
    let list = ca.revoke("list", &[&revoked]).display().to_string();
    let (metrics, http) = free_ports();
    let (metrics, http) =
        (format!("https://127.0.0.1:{metrics}"), format!("https://127.0.0.1:{http}"));
    let mut flags = vec![
        format!("--trusted-ca-file={}", ca.file()),
        format!("--peer-trusted-ca-file={}", ca.file()),
        "--client-cert-auth".into(),
        "--peer-client-cert-auth".into(),
        format!("--client-crl-file={list}"),
        format!("--peer-crl-file={list}"),
        format!("--listen-metrics-urls={metrics}"),
        format!("--listen-client-http-urls={http}"),
    ];
    flags.extend(server.flags("cert-file", "key-file"));
    flags.extend(server.flags("peer-cert-file", "peer-key-file"));
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_tls(true, true)
        .with_flags(&flags)
        .start();
    let listeners = [
        ("HTTP", format!("{http}/version")),
        ("metrics", format!("{metrics}/metrics")),
        ("peers", format!("{}/version", server.launch().peer_url())),
    ];
    for (listener, url) in &listeners {
        let good = curl(dir.path(), &ca, "good", &["-f", url]);
        assert!(good.code == Some(0) && good.out.contains("etcd"), "{listener}: {good:?}");
        let out = curl(dir.path(), &ca, "revoked", &[url]);
        assert!(out.code != Some(0) && out.out.is_empty(), "{listener}: {out:?}");
    }
    let grpc = |name: &str| {
        let mut etcdctl = Command::new(our_etcdctl());
        etcdctl.current_dir(dir.path()).args([
            "--command-timeout=5s",
            "--cacert",
            &ca.file(),
            "--endpoints",
        ]);
        etcdctl
            .arg(server.client_url())
            .args([format!("--cert={name}.crt"), format!("--key={name}.key")]);
        run(etcdctl.args(["put", "a", "b"])).status.success()
    };
    assert!(
        grpc("good") && !grpc("revoked"),
        "gRPC should accept the valid certificate and reject the revoked one"
    );
}

/// CVE-2018-16886: Go etcd's gateway dialed its own server with the server's certificate, so every
/// gateway client was authenticated as that certificate's common name.
#[test]
fn gateway_clients_do_not_inherit_server_identity() {
    if !has_curl() {
        return;
    }
    let dir = TempDir::new("gateway-name");
    let ca = TestCa::new(dir.path(), "ca");
    let server = ca.issue(&CertSpec::both("server", "root", LOCAL_HOSTS));
    ca.issue(&CertSpec::client("alice", "alice"));
    ca.issue(&CertSpec::client("nameless", ""));
    let trust = format!("--trusted-ca-file={}", ca.file());
    let flags = [
        server.flags("cert-file", "key-file").to_vec(),
        vec![trust, "--client-cert-auth".into(), MIN_BCRYPT_COST.into()],
    ];
    let flags = flags.concat();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_tls(true, false)
        .with_flags(&flags)
        .start();
    let post = |cert: &str, path: &str, body: &str, more: &[&str]| {
        let url = format!("{}/v3/{path}", server.client_url());
        curl(dir.path(), &ca, cert, &[&["-f", "-d", body, &url], more].concat())
    };
    for (path, body) in [
        ("auth/user/add", r#"{"name":"root","password":"r"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/user/add", r#"{"name":"alice","options":{"no_password":true}}"#),
        ("auth/enable", "{}"),
    ] {
        let result = post("nameless", path, body, &[]);
        assert_eq!(result.code, Some(0), "{path}: {result:?}");
    }
    let key = r#"{"key":"YQ=="}"#;
    for (cert, path, body) in [
        ("alice", "kv/put", key),
        ("alice", "auth/user/list", "{}"),
        ("nameless", "kv/put", key),
        ("nameless", "auth/user/list", "{}"),
    ] {
        // Repeat to catch a race: over HTTP/2, a response sent before the request body was read was
        // sometimes lost (curl exit code 92).
        for _ in 0..5 {
            let refused = post(cert, path, body, &[]);
            assert!(
                refused.code == Some(22) && refused.out.is_empty(),
                "{cert} {path}: {refused:?}"
            );
        }
    }
    let login = post("nameless", "auth/authenticate", r#"{"name":"root","password":"r"}"#, &[]);
    let login: Value =
        serde_json::from_str(&login.out).unwrap_or_else(|e| panic!("{e}: {login:?}"));
    let token =
        format!("Authorization: {}", login["token"].as_str().expect("expected a JSON string"));
    let range = || post("nameless", "kv/range", key, &["-H", &token]);
    assert!(
        range().code == Some(0) && !range().out.contains("kvs"),
        "the rejected puts should not have written the key: {:?}",
        range()
    );
    assert_eq!(
        post("nameless", "kv/put", key, &["-H", &token]).code,
        Some(0),
        "a put with root's token should succeed"
    );
    assert!(range().out.contains("kvs"), "{:?}", range());
}

/// etcd#22143: clients that never finish their request headers may stay connected for five minutes,
/// but must not block other clients.
#[test]
fn slow_headers_do_not_block_other_clients() {
    let dir = TempDir::new("slow-headers");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let address = server.client_address();
    let begin = |n: usize| {
        let mut stream = TcpStream::connect(&address).expect("failed to connect");
        let head: &[u8] = if n.is_multiple_of(2) {
            b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nX-Slow: "
        } else {
            b"PRI * HTTP/2.0\r\n"
        };
        stream.write_all(head).expect("write failed");
        stream
    };
    let mut slow: Vec<TcpStream> = (0..100).map(begin).collect();
    for n in 0..20 {
        slow.iter_mut().for_each(|stream| drop(stream.write_all(b"a")));
        let reply = web::post(&address, "/v3/kv/put", r#"{"key":"YQ=="}"#);
        assert_eq!(reply.status, 200, "put {n}: {}", reply.body);
    }
    // A slow client is served once it completes its headers.
    let first = &mut slow[0];
    first
        .write_all(b"\r\nContent-Length: 14\r\nConnection: close\r\n\r\n{\"key\":\"YQ==\"}")
        .expect("write failed");
    let mut response = String::new();
    first.read_to_string(&mut response).expect("read failed");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}
