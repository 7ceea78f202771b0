//! Runs Go's program and ours on an input, and compares what it meant to them.

use super::bases::PORT;
use super::changes::Input;
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::paths::Reference;
use oxetcd_e2e::process::{Launch, Server, run_with_input, text};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Times after which Go's programs count as failed. They are short, because Go's etcdctl waits for
/// an endpoint that it cannot parse. On a stalled machine, they only cause an input to be skipped.
const GO_ETCD_TIMEOUT: Duration = Duration::from_secs(2);
const GO_ETCDCTL_TIMEOUT: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Logged with a member's effective settings.
const SETTINGS: &str = "starting an etcd server";
/// Logged with the member's ID, once it has started.
const STARTED: &str = "now serving peer/client/metrics";
/// Logged once a member has a leader and a working client listener.
const SERVING: &str = "serving client traffic";
/// Fields of those messages that are not compared. Go always logs `initial-corrupt-check` as false.
/// Only Go normalizes `initial-cluster` for the log, and the member's ID depends on it anyway.
const IGNORED_FIELDS: &str =
    "ts caller git-sha go-version max-cpu-set local-address initial-corrupt-check initial-cluster";

/// What an input meant: a member's settings, or etcdctl's output and the keys that it left.
pub type Meaning = BTreeMap<String, String>;

#[derive(Debug, PartialEq, Eq)]
pub enum Comparison {
    GoFails,
    Same,
    WeRefuse { error: String },
    Differs { go: Meaning, ours: Meaning },
}

pub struct Runner {
    reference: Reference,
    programs: PathBuf,
    /// A client of the server that both etcdctl programs contact.
    wire: Wire,
    _server: Server,
    dir: TempDir,
}

impl Runner {
    /// Starts a server for etcdctl. The calling thread must be in a network namespace of its own.
    pub async fn start(reference: Reference, programs: PathBuf) -> Runner {
        let dir = TempDir::new("inputs");
        let ca = TestCa::new(dir.path(), "issuer");
        let pair = ca.issue(&CertSpec::both("issued", "m1", &["127.0.0.1"]));
        let files =
            [(ca.file().into(), "ca.pem"), (pair.cert, "member.pem"), (pair.key, "member.key")];
        for (file, name) in files {
            std::fs::copy(file, dir.join(name)).expect("failed to copy a certificate");
        }

        let listen = format!("--listen-client-urls=http://0.0.0.0:{PORT}");
        let mut launch = Launch::new(&programs.join("etcd"), &dir.join("server"))
            .with_flags(&[&listen, "--unsafe-no-fsync"]);
        launch.client_port = PORT;
        let server = launch.start();
        let wire = Wire::connect(&server.client_url()).await;
        Runner { reference, programs, wire, _server: server, dir }
    }

    pub async fn compare(&self, input: &Input) -> Comparison {
        let name = input.kind.program();
        let limit = if name == "etcd" { GO_ETCD_TIMEOUT } else { GO_ETCDCTL_TIMEOUT };
        let go_program = self.reference.program("3.7", name);
        let Ok(mut go) = self.run(&go_program, input, STARTED, limit).await else {
            return Comparison::GoFails;
        };
        let mut ours = match self.run(&self.programs.join(name), input, STARTED, TIMEOUT).await {
            Ok(meaning) => meaning,
            Err(error) => {
                // Go reads its certificates only after an election, which is too slow to wait for
                // in every case.
                let go = self.run(&go_program, input, SERVING, 5 * limit).await;
                return go.map_or(Comparison::GoFails, |_| Comparison::WeRefuse { error });
            }
        };

        go.retain(|field, value| ours.get(field) != Some(value));
        ours.retain(|field, _| go.contains_key(field));
        if go.is_empty() { Comparison::Same } else { Comparison::Differs { go, ours } }
    }

    /// Runs etcdctl to its end, or a member until it logs `until`.
    async fn run(
        &self,
        program: &Path,
        input: &Input,
        until: &str,
        limit: Duration,
    ) -> Result<Meaning, String> {
        let scratch = self.dir.join("scratch");
        let _ = std::fs::remove_dir_all(&scratch);
        std::fs::create_dir(&scratch).expect("failed to create a directory");
        std::fs::write(scratch.join("etcd.yml"), &input.text).expect("failed to write the file");

        let mut env_arguments = vec![format!("--chdir={}", scratch.display())];
        env_arguments.extend(input.command(&program.to_string_lossy()));
        match input.kind.program() {
            "etcd" => start_member(env_arguments, until, limit),
            _ => self.run_etcdctl(&env_arguments, &input.text, limit).await,
        }
    }

    async fn run_etcdctl(
        &self,
        env_arguments: &[String],
        stdin: &str,
        limit: Duration,
    ) -> Result<Meaning, String> {
        let clear = vec![request::delete(request::FROM, request::FROM).op()];
        let fill = ["a", "ab", "b", "z"].map(|key| request::put(key, "one").op()).to_vec();
        for requests in [clear, fill] {
            let txn = request::txn(vec![], requests, vec![]);
            let _: pb::TxnResponse = self.wire.unary(request::TXN, &txn).await.expect("Txn failed");
        }

        let mut command = Command::new("timeout");
        command
            .args(["--signal=KILL", &limit.as_secs_f64().to_string(), "env"])
            .args(env_arguments);
        let output = run_with_input(&mut command, stdin.as_bytes());
        if !output.status.success() {
            return Err(format!("{}: {}", output.status, text(&output.stderr)));
        }

        let stored: pb::RangeResponse =
            self.wire.unary(request::RANGE, &request::all_keys()).await.expect("Range failed");
        let keys = stored.kvs.iter().map(|kv| format!("{}={};", text(&kv.key), text(&kv.value)));
        let stdout = stable_output(&text(&output.stdout));
        Ok(Meaning::from([("keys".to_owned(), keys.collect()), ("stdout".to_owned(), stdout)]))
    }
}

/// Starts a member, and returns the settings that it logs.
fn start_member(
    env_arguments: Vec<String>,
    until: &str,
    limit: Duration,
) -> Result<Meaning, String> {
    let launch = Launch { flags: env_arguments, ..Launch::bare(Path::new("env"), "127.0.0.1") };
    let server = launch.spawn();
    let has_started = server.wait_for_log(until, limit);
    let log = server.log();
    if !has_started {
        let is_notice = |line: &str| line.starts_with('{') && !line.contains(r#""error":"#);
        let is_cause = |line: &&str| !line.starts_with([' ', '\t']) && !is_notice(line);
        return Err(log.lines().filter(is_cause).take(8).collect::<Vec<_>>().join("\n"));
    }

    let mut settings = Meaning::new();
    for line in log.lines().filter(|line| line.contains(SETTINGS) || line.contains(STARTED)) {
        let record: BTreeMap<String, serde_json::Value> =
            serde_json::from_str(line).expect("the log should be JSON");
        settings.extend(record.into_iter().map(|(field, value)| (field, value.to_string())));
    }
    settings.retain(|field, _| !IGNORED_FIELDS.split(' ').any(|ignored| ignored == field));
    Ok(settings)
}

/// Removes durations, new lease IDs and the order of concurrent responses from etcdctl's output.
fn stable_output(stdout: &str) -> String {
    if let Some((_id, ttl)) = stdout.split_once(" granted with ") {
        return ttl.to_owned();
    }

    let mut lines: Vec<_> = stdout.lines().filter_map(|line| line.split(" took ").next()).collect();
    if stdout.contains(" took ") {
        lines.sort_unstable();
    }
    lines.join("\n")
}
