//! Runs common commands of Go etcdctl 3.7.5 against the oxetcd server. Requires `OXETCD_REFERENCE`.

use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, run, run_with_input, stdout_of, text};
use oxetcd_e2e::temp::TempDir;
use std::process::Command;

struct Ctl<'a> {
    reference: &'a Reference,
    endpoint: String,
}

impl Ctl<'_> {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(self.reference.program("3.7", "etcdctl"));
        command.arg(format!("--endpoints={}", self.endpoint)).args(line.split(' '));
        command
    }

    fn assert_stdout(&self, line: &str, expected: &str) {
        assert_eq!(stdout_of(&mut self.command(line)), expected, "etcdctl {line}");
    }

    fn assert_output_contains(&self, line: &str, fragments: &[&str]) -> String {
        let out = run(&mut self.command(line));
        let all = format!("{}{}", text(&out.stdout), text(&out.stderr));
        assert!(out.status.success(), "etcdctl {line}: {all}");
        for fragment in fragments {
            assert!(all.contains(fragment), "etcdctl {line}: no {fragment:?} in {all}");
        }
        all
    }
}

fn serve(dir: &TempDir) -> Server {
    Launch::new(&oxetcd_binary(), &dir.join("data")).start()
}

#[test]
fn go_etcdctl_commands_succeed() {
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::new("ctl");
    let server = serve(&dir);
    let ctl = Ctl { reference: &reference, endpoint: server.client_address() };
    ctl.assert_stdout("put foo bar", "OK\n");
    ctl.assert_stdout("put foo2 bar2 --prev-kv", "OK\n");
    ctl.assert_stdout("get foo", "foo\nbar\n");
    ctl.assert_stdout("get --prefix foo --keys-only", "foo\n\nfoo2\n\n");
    ctl.assert_stdout(
        "get --prefix foo --print-value-only --order=DESCEND --sort-by=KEY",
        "bar2\nbar\n",
    );
    ctl.assert_stdout("get nothing", "");
    ctl.assert_output_contains("get foo -w fields", &["\"Count\" : 1", "\"ModRevision\" : 2"]);
    ctl.assert_stdout("del foo2 --prev-kv", "1\nfoo2\nbar2\n");
    ctl.assert_stdout("del foo2", "0\n");
    let txn = "value(\"foo\") = \"bar\"\n\nput foo baz\nget foo\n\nput foo never\n\n";
    let out = run_with_input(&mut ctl.command("txn"), txn.as_bytes());
    assert_eq!(text(&out.stdout), "SUCCESS\n\nOK\n\nfoo\nbaz\n");
    ctl.assert_stdout("compaction 4", "compacted revision 4\n");
    let old = run(&mut ctl.command("get foo --rev=2"));
    assert!(
        !old.status.success() && text(&old.stderr).contains("required revision has been compacted"),
        "{old:?}"
    );
    let granted = ctl.assert_output_contains("lease grant 1000", &[" granted with TTL(1000s)"]);
    let lease = granted.split(' ').nth(1).expect("no lease ID in the output").to_owned();
    ctl.assert_stdout(&format!("put --lease={lease} leased x"), "OK\n");
    ctl.assert_output_contains(
        &format!("lease timetolive {lease} --keys"),
        &["granted with TTL(1000s)", "attached keys([leased])"],
    );
    ctl.assert_output_contains(
        &format!("lease keep-alive --once {lease}"),
        &["keepalived with TTL(1000)"],
    );
    ctl.assert_output_contains("lease list", &[&lease]);
    ctl.assert_output_contains(
        &format!("lease revoke {lease}"),
        &[&format!("lease {lease} revoked")],
    );
    ctl.assert_stdout("get leased", "");
    ctl.assert_output_contains("member list", &["started, default"]);
    ctl.assert_output_contains("endpoint health", &["is healthy"]);
    ctl.assert_output_contains(
        "endpoint status -w json",
        &["\"version\":\"3.7.5\"", "\"storageVersion\":\"3.7.0\""],
    );
    ctl.assert_output_contains("endpoint hashkv", &[]);
    ctl.assert_output_contains("alarm list", &[]);
    ctl.assert_output_contains("alarm disarm", &[]);
    ctl.assert_output_contains("defrag", &["Finished defragmenting etcd member"]);
    ctl.assert_output_contains("lock name true", &[]);
    ctl.assert_output_contains("version", &["3.7"]);
    let snapshot = dir.join("image.db");
    ctl.assert_output_contains(
        &format!("snapshot save {}", snapshot.display()),
        &["Snapshot saved at"],
    );
    let status = stdout_of(
        Command::new(reference.program("3.7", "etcdutl"))
            .args(["snapshot", "status", "-w", "json"])
            .arg(&snapshot),
    );
    assert!(status.contains("\"version\":\"3.7.0\""), "{status}");
    for refused in
        ["move-leader 1234", "downgrade validate 3.5", "get --rev=99 foo", "lease revoke 1234"]
    {
        let out = run(&mut ctl.command(refused));
        assert!(
            !out.status.success() && text(&out.stderr).contains("etcdserver: "),
            "{refused}: {out:?}"
        );
    }
}

#[test]
fn oxetcd_serves_snapshot_restored_by_go_etcdutl() {
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::new("restore");
    let server = serve(&dir);
    let ctl = Ctl { reference: &reference, endpoint: server.client_address() };
    ctl.assert_stdout("put kept value", "OK\n");
    let snapshot = dir.join("image.db");
    ctl.assert_output_contains(
        &format!("snapshot save {}", snapshot.display()),
        &["Snapshot saved at"],
    );
    let restored = dir.join("restored");
    let launch = Launch::new(&oxetcd_binary(), &restored);
    let peer = launch.peer_url();
    let restore = ["snapshot", "restore", "--name=default"].map(str::to_owned).into_iter();
    let restore = restore.chain([
        format!("--initial-cluster=default={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--data-dir={}", restored.display()),
        snapshot.display().to_string(),
    ]);
    stdout_of(Command::new(reference.program("3.7", "etcdutl")).args(restore));
    let server = launch.try_start().unwrap_or_else(|e| panic!("{e}"));
    let ctl = Ctl { reference: &reference, endpoint: server.client_address() };
    ctl.assert_stdout("get kept", "kept\nvalue\n");
    ctl.assert_stdout("put kept again", "OK\n");
}

#[test]
fn serves_clients_on_unix_socket() {
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::new("socket");
    let socket = dir.join("etcd.sock");
    let url = format!("unix://{}", socket.display());
    let launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[
        &format!("--listen-client-urls={url}"),
        &format!("--advertise-client-urls={url}"),
    ]);
    let server = launch.try_start().unwrap_or_else(|e| panic!("{e}"));
    let ctl = Ctl { reference: &reference, endpoint: url };
    ctl.assert_stdout("put a b", "OK\n");
    ctl.assert_stdout("get a", "a\nb\n");
    server.kill();
    // A stale socket file left by a killed server must not prevent a restart.
    assert!(socket.exists());
    let server = launch.try_start().unwrap_or_else(|e| panic!("{e}"));
    ctl.assert_stdout("get a", "a\nb\n");
    server.stop();
    assert!(!socket.exists(), "a graceful shutdown should remove the socket file");
}
