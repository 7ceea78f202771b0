//! Continuous backup, restore and `snapshot split`.

mod commands;
mod copies;
mod damage;
mod disaster;
mod health;
mod history;
mod kubernetes;
mod model;
mod providers;

use crate::tools::{ToolOutput, our_etcdctl, run_tool, split_args, wait_until};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use oxetcd_e2e::cluster::CLUSTER_TIMEOUT;
use oxetcd_e2e::forwarder::Forwarder;
use oxetcd_e2e::paths::{oxetcd_binary, programs_dir, read_source, service};
use oxetcd_e2e::process::{Launch, Server, free_port, stdout_of};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{http, request, scrape};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

const GUIDE: &str = "docs/manual/backup.md";
const ACCESS_KEY: &str = "test-access-key";
const SECRET_KEY: &str = "test-secret-key";

/// A working directory and a backup store.
struct Fixture {
    s3: Option<S3>,
    url: String,
    /// Variables for members and etcdctl. They override those for `s3`.
    env: BTreeMap<String, String>,
    dir: TempDir,
}

struct S3 {
    endpoint: String,
    /// Members reach the server through this, so that a test can cut them off.
    link: Forwarder,
    _server: Program,
}

impl Fixture {
    /// Uses the directory `store`.
    fn local() -> Fixture {
        let dir = TempDir::for_cluster("backup");
        let url = format!("file://{}", dir.join("store").display());
        Fixture { s3: None, url, env: BTreeMap::new(), dir }
    }

    /// Uses a MinIO server, or reports the test as skipped.
    fn s3() -> Option<Fixture> {
        let dir = TempDir::for_cluster("backup");
        let address = format!("127.0.0.1:{}", free_port());
        let server = start_minio(&dir, &address, SECRET_KEY)?;
        let is_ready = || http::get(&address, "/minio/health/cluster").0.contains("200");
        wait_until("MinIO to be ready", || is_ready().then_some(()));
        let s3 = S3 {
            endpoint: format!("http://{address}"),
            link: Forwarder::start(&address),
            _server: server,
        };
        Some(Fixture {
            s3: Some(s3),
            url: "s3://bucket/some/path".into(),
            env: BTreeMap::new(),
            dir,
        })
    }

    fn link(&self) -> &Forwarder {
        &self.s3.as_ref().expect("the store is not S3").link
    }

    fn credentials(endpoint: &str) -> [(&'static str, &str); 3] {
        [
            ("AWS_ENDPOINT_URL", endpoint),
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ]
    }

    /// Makes a member back up to the store.
    fn backed_up(&self, mut launch: Launch) -> Launch {
        if let Some(s3) = &self.s3 {
            launch
                .env
                .extend(Fixture::credentials(&s3.link.url()).map(|(k, v)| (k.into(), v.into())));
        }
        launch.env.extend(self.env.clone());
        launch.with_flags(&[&format!("--backup-url={}", self.url), "--backup-interval=1s"])
    }

    fn restore_flag(&self) -> String {
        format!("--restore-url={}", self.url)
    }

    /// Configures a single member without backup, whose data directory is `name`.
    fn plain(&self, name: &str) -> Launch {
        Launch::new(&oxetcd_binary(), &self.dir.join(name))
    }

    /// Configures a single member that uploads frequently.
    fn member(&self, name: &str) -> Launch {
        self.often(self.plain(name))
    }

    /// Makes a member upload frequently.
    fn often(&self, launch: Launch) -> Launch {
        self.backed_up(launch).with_flags(&["--backup-interval=50ms"])
    }

    /// Runs etcdctl in the working directory. `$URL` in `line` stands for the store.
    fn try_etcdctl(&self, line: &str) -> ToolOutput {
        let mut env: Vec<_> =
            self.s3.iter().flat_map(|s3| Fixture::credentials(&s3.endpoint)).collect();
        env.extend(self.env.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        let args =
            split_args(&format!("--command-timeout=60s {}", line.replace("$URL", &self.url)));
        run_tool(&our_etcdctl(), self.dir.path(), &env, &args, b"")
    }

    #[track_caller]
    fn etcdctl(&self, line: &str) -> String {
        let output = self.try_etcdctl(line);
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.out
    }

    #[track_caller]
    fn on(&self, server: &Server, line: &str) -> String {
        self.etcdctl(&format!("--endpoints={} {line}", server.client_url()))
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.etcdctl(&format!("{line} -w json"))).unwrap()
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, texts: &[&str]) {
        self.assert_exits(1, line, texts);
    }

    /// Asserts that a command exits with `code` and an error that contains all of `texts`.
    #[track_caller]
    fn assert_exits(&self, code: i32, line: &str, texts: &[&str]) {
        let output = self.try_etcdctl(line);
        let has_texts = texts.iter().all(|text| output.err.contains(text));
        assert!(output.code == Some(code) && has_texts, "{line}: expected {texts:?} in {output:?}");
    }

    fn timelines(&self) -> Vec<Value> {
        serde_json::from_value(self.json("backup list $URL")).unwrap()
    }

    /// Returns the restorable ranges of revisions in the newest timeline.
    fn windows(&self) -> Vec<(i64, i64)> {
        let newest = self.timelines().pop().unwrap_or_default();
        let revision = |point: &Value| point["revision"].as_i64().unwrap();
        let windows = newest["restorable"].as_array().into_iter().flatten();
        windows.map(|window| (revision(&window["from"]), revision(&window["to"]))).collect()
    }

    /// Waits until the newest timeline can be restored up to `revision`.
    fn wait_for(&self, revision: i64) {
        wait_until("the backup to catch up", || self.windows().pop().filter(|w| w.1 >= revision));
    }

    fn revision(&self, server: &Server) -> i64 {
        let response = self.json(&format!("--endpoints={} get x", server.client_url()));
        response["header"]["revision"].as_i64().unwrap()
    }

    /// Waits until the server's current revision is restorable, and returns it.
    fn sync(&self, server: &Server) -> i64 {
        let revision = self.revision(server);
        self.wait_for(revision);
        revision
    }

    /// Restores with `flags`, keeping the revision, and starts a member on the result.
    fn inspect(&self, flags: &str) -> Server {
        drop(std::fs::remove_dir_all(self.dir.join("inspect")));
        self.etcdctl(&format!("backup restore $URL --data-dir inspect --keep-revision {flags}"));
        self.plain("inspect").start()
    }

    /// Returns the value of the key `k` after a restore with `flags`.
    fn restored_value(&self, flags: &str) -> String {
        self.on(&self.inspect(flags), "get k --print-value-only").trim().to_owned()
    }

    /// Returns the `snapshots` or `changes` in a directory, oldest first.
    fn objects(&self, kind: &str) -> Vec<PathBuf> {
        let files = |path: PathBuf| if path.is_dir() { entries(&path) } else { vec![path] };
        entries(&self.dir.join("store").join(kind)).into_iter().flat_map(files).collect()
    }

    /// Runs the first shell block under a heading of a document, and returns its output.
    fn run_documented(&self, document: &str, heading: &str, env: &[(&str, &str)]) -> String {
        let text = read_source(document);
        let (_, section) = text.split_once(&format!("# {heading}\n")).expect("missing heading");
        let script = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh\n"));
        let mut shell = Command::new("bash");
        shell.args(["-euo", "pipefail", "-c", script.expect("missing shell block")]);
        shell.env("PATH", format!("{}:/usr/bin:/bin", programs_dir().display()));
        shell.env("URL", &self.url).env("ETCDCTL_COMMAND_TIMEOUT", "60s");
        stdout_of(shell.envs(env.iter().copied()).current_dir(self.dir.path()))
    }
}

/// Starts MinIO with the bucket `bucket`, or reports the test as skipped. It uses HTTPS if `dir`
/// has `certs/public.crt` and `certs/private.key`.
fn start_minio(dir: &TempDir, address: &str, secret_key: &str) -> Option<Program> {
    let mut command = Command::new(service("minio")?);
    std::fs::create_dir_all(dir.join("minio/bucket")).unwrap();
    command.args(["server", "--certs-dir=certs", "--address", address, "minio"]);
    command.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", secret_key)]);
    command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]).current_dir(dir.path());

    let server = Program::start("minio", command);
    server.expect_stderr("API:");
    Some(server)
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

fn metric(server: &Server, name: &str) -> f64 {
    scrape::value(&http::get(&server.client_address(), "/metrics").1, name).unwrap()
}

/// Waits until `server` reports that all its changes can be restored.
fn wait_until_healthy(fixture: &Fixture, server: &Server) {
    let revision = fixture.revision(server) as f64;
    wait_until("a healthy backup", || {
        let is_healthy = metric(server, "oxetcd_backup_restorable_revision") == revision
            && metric(server, "oxetcd_backup_age_seconds") == 0.0;
        is_healthy.then_some(())
    });
}

#[track_caller]
fn expect_log(server: &Server, text: &str) {
    assert!(server.wait_for_log(text, CLUSTER_TIMEOUT), "no {text:?} in:\n{}", server.log());
}

/// Returns all keys at `revision`, or the current ones if it is 0.
async fn all_keys(server: &Server, revision: i64) -> Vec<KeyValue> {
    let request = pb::RangeRequest { revision, ..request::all_keys() };
    let response: Result<pb::RangeResponse, _> =
        Wire::retrying(&server.client_url()).unary(request::RANGE, &request).await;
    response.unwrap().kvs
}

/// Returns the current time in RFC 3339.
fn now() -> String {
    stdout_of(Command::new("date").args(["-u", "+%FT%T.%NZ"])).trim().to_owned()
}
