//! Follows the single-member backup and restore tutorial without its container. Covers puts, a
//! watch, a lease, old revisions, a database snapshot, data loss, the legacy
//! `etcdctl snapshot restore`, and auto-compaction.

use crate::tools::our_etcdctl;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server, run, text};
use oxetcd_e2e::temp::TempDir;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Maximum time to wait for the auto-compaction, which is due after one second.
const TIMEOUT: Duration = Duration::from_secs(60);
const KUBERNETES: &str = "/registry/services/specs/default/kubernetes";
const FIRST_VALUE: &str = "etcdctl --endpoints=http://IP:2379 get foo1 --rev=2 --print-value-only";
const DOCUMENT: &str = "{\n  \"kind\": \"Service\",\n  \"apiVersion\": \"v1\",\n  \"metadata\": \
                        {\n    \"name\": \"kubernetes\"\n  }\n}";

/// Runs tutorial commands in a shell with oxetcd's tools first in `PATH`, mapping the tutorial's
/// addresses and paths to the test's.
struct Shell<'a> {
    root: &'a Path,
    client: String,
    peer: String,
}

impl Shell<'_> {
    fn command(&self, line: &str) -> Command {
        let line = line
            .replace("http://IP:2379", &self.client)
            .replace("http://IP:2380", &self.peer)
            .replace(" /", &format!(" {}/", self.root.display()));
        let tools = our_etcdctl();
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs =
            tools.parent().map(Path::to_path_buf).into_iter().chain(std::env::split_paths(&path));
        let mut command = Command::new("sh");
        command.arg("-c").arg(line).current_dir(self.root);
        command.env("PATH", std::env::join_paths(dirs).expect("invalid PATH entry"));
        command
    }

    fn stdout(&self, line: &str) -> String {
        let output = run(&mut self.command(line));
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        text(&output.stdout)
    }
}

fn launch(root: &Path) -> Launch {
    Launch::new(&oxetcd_binary(), &root.join("etcd-data"))
}

/// Starts the server with the tutorial's flags (`etcd --data-dir=/etcd-data --name node1 …`).
fn start(launch: &Launch) -> Server {
    let (client, peer) = (launch.client_url(), launch.peer_url());
    let all_interfaces = |url: &str| url.replace("127.0.0.1", "0.0.0.0");
    let flags = [
        "--name".to_owned(),
        "node1".to_owned(),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--listen-peer-urls={}", all_interfaces(&peer)),
        format!("--advertise-client-urls={client}"),
        format!("--listen-client-urls={}", all_interfaces(&client)),
        format!("--initial-cluster=node1={peer}"),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    launch.clone().with_flags(&flags).try_start().unwrap_or_else(|e| panic!("{e}"))
}

#[test]
fn walkthrough_single_member_backup_and_restore() {
    let dir = TempDir::new("w3");
    let root = dir.path();
    std::fs::create_dir(dir.join("backup-data")).expect("failed to create the directory");
    let launch = launch(root);
    let shell = Shell { root, client: launch.client_url(), peer: launch.peer_url() };
    let server = start(&launch);

    let health = shell.stdout("etcdctl --endpoints=http://IP:2379 endpoint health");
    assert!(health.contains(" is healthy: successfully committed proposal: took = "), "{health}");
    for n in 1..=3 {
        assert_eq!(
            shell.stdout(&format!("etcdctl --endpoints=http://IP:2379 put foo{n} bar{n}")),
            "OK\n"
        );
    }
    let values = shell
        .stdout("etcdctl --endpoints=http://IP:2379 get --prefix --limit=2 foo --print-value-only");
    assert_eq!(values, "bar1\nbar2\n");
    assert_eq!(
        shell.stdout("etcdctl --endpoints=http://IP:2379 get foo1 --print-value-only"),
        "bar1\n"
    );

    let put = format!("etcdctl --endpoints=http://IP:2379 put '{KUBERNETES}' '{DOCUMENT}'");
    assert_eq!(shell.stdout(&put), "OK\n");
    let get = format!("etcdctl --endpoints=http://IP:2379 get '{KUBERNETES}'");
    assert_eq!(shell.stdout(&get), format!("{KUBERNETES}\n{DOCUMENT}\n"));
    watch_a_sibling(&shell);
    lease_a_key(&shell);
    assert_eq!(shell.stdout("etcdctl --endpoints=http://IP:2379 put foo1 newer"), "OK\n");
    assert_eq!(shell.stdout(FIRST_VALUE), "bar1\n");

    let saved =
        shell.stdout("etcdctl --endpoints=http://IP:2379 snapshot save /backup-data/snapshot.db");
    assert!(
        saved.starts_with("Snapshot saved at ") && saved.ends_with("Server version 3.7.0\n"),
        "{saved}"
    );
    server.kill();
    std::fs::remove_dir_all(dir.join("etcd-data")).expect("failed to remove the directory");
    std::fs::create_dir(dir.join("etcd-data")).expect("failed to create the directory");

    let restored = run(&mut shell.command(
        "etcdctl --endpoints=http://IP:2379 snapshot restore /backup-data/snapshot.db --name node1 \
         --initial-advertise-peer-urls http://IP:2380 --initial-cluster node1=http://IP:2380 && mv /node1.etcd/* /etcd-data",
    ));
    let stderr = text(&restored.stderr);
    assert!(restored.status.success() && stderr.contains("etcdutl snapshot restore"), "{stderr}");
    assert!(stderr.contains("restored snapshot") && text(&restored.stdout).is_empty(), "{stderr}");

    let server = start(&launch);
    assert_eq!(shell.stdout(FIRST_VALUE), "bar1\n");
    assert_eq!(shell.stdout(&get), format!("{KUBERNETES}\n{DOCUMENT}\n"));
    assert_eq!(
        shell.stdout("etcdctl --endpoints=http://IP:2379 get foo3 --print-value-only"),
        "bar3\n"
    );
    assert_eq!(shell.stdout("etcdctl --endpoints=http://IP:2379 put foo4 bar4"), "OK\n");
    assert!(
        shell.stdout("etcdctl --endpoints=http://IP:2379 member list").contains("started, node1")
    );
    let status =
        run(&mut shell.command("etcdctl snapshot status /backup-data/snapshot.db -w table"));
    assert!(
        status.status.success() && text(&status.stderr).contains("etcdutl snapshot status"),
        "{status:?}"
    );
    assert!(
        text(&status.stdout).contains("│ TOTAL KEYS │ TOTAL SIZE │ VERSION │"),
        "{}",
        text(&status.stdout)
    );
    server.stop();

    let server = start(&launch.with_flags(&["--auto-compaction-retention=1s"]));
    let stderr = until_it_fails(&shell, FIRST_VALUE);
    assert!(stderr.contains("required revision has been compacted"), "{stderr}");
    assert_eq!(
        shell.stdout("etcdctl --endpoints=http://IP:2379 get foo1 --print-value-only"),
        "newer\n"
    );
    server.stop();
}

/// Checks that revoking a lease deletes its attached key.
fn lease_a_key(shell: &Shell) {
    let granted = shell.stdout("etcdctl --endpoints=http://IP:2379 lease grant 600");
    let id = granted
        .strip_prefix("lease ")
        .and_then(|rest| rest.strip_suffix(" granted with TTL(600s)\n"));
    let id = id.unwrap_or_else(|| panic!("{granted}"));
    assert_eq!(
        shell.stdout(&format!("etcdctl --endpoints=http://IP:2379 put --lease={id} leased x")),
        "OK\n"
    );
    let get = "etcdctl --endpoints=http://IP:2379 get leased";
    assert_eq!(shell.stdout(get), "leased\nx\n");
    let revoked = shell.stdout(&format!("etcdctl --endpoints=http://IP:2379 lease revoke {id}"));
    assert_eq!(revoked, format!("lease {id} revoked\n"));
    assert_eq!(shell.stdout(get), "");
}

/// Repeats a command until it fails and returns its stderr.
fn until_it_fails(shell: &Shell, line: &str) -> String {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = run(&mut shell.command(line));
        if !output.status.success() {
            return text(&output.stderr);
        }
        assert!(
            Instant::now() < deadline,
            "{line} still succeeds with output {}",
            text(&output.stdout)
        );
    }
}

/// Checks that `watch --prefix` in one shell prints a put made in another.
fn watch_a_sibling(shell: &Shell) {
    let mut command = shell.command(
        "exec etcdctl --endpoints=http://IP:2379 watch --prefix '/registry/services/specs/default'",
    );
    let mut watch = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("failed to run the command");
    let mut lines = BufReader::new(watch.stdout.take().expect("stdio should be piped")).lines();
    // Keep sending puts until the watch prints one, because the watch may start after the first
    // put.
    let shown = std::thread::spawn(move || {
        [(); 3].map(|()| {
            lines
                .next()
                .expect("an expected output line is missing")
                .expect("failed to read UTF-8 text")
        })
    });
    while !shown.is_finished() {
        shell.stdout(
            "etcdctl --endpoints=http://IP:2379 put '/registry/services/specs/default/sibling' 'x'",
        );
    }
    let shown = shown.join().expect("the thread panicked");
    watch.kill().expect("failed to signal the process");
    watch.wait().expect("failed to wait for the process");
    assert_eq!(shown, ["PUT", "/registry/services/specs/default/sibling", "x"]);
}
