//! The commands of the backup guide, retention, and `snapshot split`.

use super::{Fixture, GUIDE, all_keys, metric, now};
use crate::tools::{our_etcdctl, our_etcdutl, run_tool, split_args, wait_until};
use oxetcd_e2e::paths::{Reference, oxetcd_binary, read_source};
use oxetcd_e2e::process::{Server, run, text};
use oxetcd_e2e::request;
use oxetcd_e2e::wire::Wire;
use std::path::Path;
use std::process::Command;

async fn grant(server: &Server, ids: &[i64]) {
    let wire = Wire::connect(&server.client_url()).await;
    for id in ids {
        wire.unary::<_, ()>(request::GRANT, &request::grant(*id, 900)).await.unwrap();
    }
}

/// Restores a snapshot file with our tools, and with Go's if they are installed.
fn restore_everywhere(fixture: &Fixture, snapshot: &str) -> Vec<Server> {
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    let restore = |(n, etcd): (usize, std::path::PathBuf)| {
        etcdutl(
            fixture,
            &etcd.with_file_name("etcdutl"),
            &format!("restore {snapshot} --data-dir r{n}"),
        );
        fixture.plain(&format!("r{n}")).with_binary(&etcd).start()
    };
    std::fs::create_dir_all(fixture.dir.join("r0/lost+found")).unwrap();
    [oxetcd_binary()].into_iter().chain(go).enumerate().map(restore).collect()
}

fn etcdutl(fixture: &Fixture, program: &Path, line: &str) -> String {
    let output =
        run_tool(program, fixture.dir.path(), &[], &split_args(&format!("snapshot {line}")), b"");
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output.out
}

#[tokio::test]
async fn backup_restores_to_a_revision_a_time_and_a_snapshot_file() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    fixture.sync(&server);
    fixture.on(&server, "put a 1");
    fixture.on(&server, "put b 1");
    let time = now();
    let early = all_keys(&server, 0).await;
    for line in ["put a 2", "del b", "compact 4 --physical", "put c 1"] {
        fixture.on(&server, line);
    }
    let revision = fixture.sync(&server);
    let live = fixture.json(&format!("--endpoints={} endpoint hashkv", server.client_url()));
    let checked = fixture.run_documented(GUIDE, "Check the backup", &[]);
    let summary =
        format!("keys: 2, leases: 0, hash: {}, compact revision: 4", live[0]["HashKV"]["hash"]);
    assert!(
        checked.contains("restorable from revision 1 ") && checked.contains(&summary),
        "{checked}"
    );
    assert_eq!(all_keys(&fixture.inspect(&format!("--to {time}")), 0).await, early);

    fixture.run_documented(GUIDE, "Restore to a file", &[("REVISION", "3")]);
    assert_eq!(all_keys(&fixture.plain("inspect.etcd").start(), 0).await, early);
    for restored in restore_everywhere(&fixture, "restored.db") {
        assert_eq!(all_keys(&restored, 0).await, all_keys(&server, 0).await);
        let line = format!("--endpoints={} get a --rev={}", restored.client_url(), revision + 1000);
        fixture.assert_fails(&line, &["has been compacted"]);
    }
    fixture.assert_fails("backup restore $URL --output restored.db", &["exists"]);
    fixture.assert_fails("backup restore $URL --data-dir data", &["refusing to restore over"]);
}

#[test]
fn user_that_was_deleted_from_an_idle_compacted_cluster_stays_deleted() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    fixture.on(&server, "user add root --no-password");
    fixture.on(&server, "put k v");
    fixture.sync(&server);

    let idle = now();
    let is_covered =
        || fixture.try_etcdctl(&format!("backup verify $URL --to {idle}")).code == Some(0);
    wait_until("a mark", || is_covered().then_some(()));

    fixture.on(&server, "compact 2 --physical");
    fixture.on(&server, "user delete root");
    server.stop();

    assert_eq!(fixture.on(&fixture.inspect(""), "user list"), "");
    assert_eq!(fixture.on(&fixture.inspect(&format!("--to {idle}")), "user list"), "root\n");
}

#[test]
fn verify_tells_a_stopped_backup_from_one_that_it_cannot_examine() {
    let fixture = Fixture::local();
    fixture.assert_fails("backup verify $URL", &["there is no backup at"]);
    let server = fixture.member("data").start();
    fixture.sync(&server);
    server.stop();

    fixture.etcdctl("backup verify $URL --max-age 1h");
    fixture.assert_fails("backup verify $URL --max-age 1ms", &["exceeds --max-age"]);
    fixture.assert_fails("backup verify $URL --to 1h", &["does not cover 20"]);
    for flags in ["--temp-dir /dev/null", "--max-age 5", "--max-age=-1s", "-w fields", "--to x"] {
        fixture.assert_exits(2, &format!("backup verify $URL {flags}"), &["Error: "]);
    }

    let unreadable = fixture.dir.join("store/snapshots/loop");
    std::os::unix::fs::symlink(&unreadable, &unreadable).unwrap();
    fixture.assert_exits(2, "backup verify $URL", &["snapshots/loop"]);
}

#[test]
fn commands_of_the_timer_and_the_cron_job_verify_a_backup() {
    let fixture = Fixture::local();
    fixture.sync(&fixture.member("data").start());

    let unit = read_source("contrib/systemd/etcd-backup-verify.service");
    let timer = unit.lines().find_map(|line| line.strip_prefix("ExecStart=etcdctl ")).unwrap();
    let timer = timer.replace("${ETCD_BACKUP_URL}", "$URL").replace("$VERIFY_ARGS", "");
    fixture.etcdctl(&timer.replace("${ETCD_BACKUP_AUTH_KEY_FILE}", "").replace("/var/tmp", "."));

    let job: serde_json::Value =
        yaml_serde::from_str(&read_source("contrib/kubernetes/backup-verify.yaml")).unwrap();
    let pod = &job["spec"]["jobTemplate"]["spec"]["template"]["spec"];
    let words: Vec<String> =
        serde_json::from_value(pod["containers"][0]["command"].clone()).unwrap();
    let line = words[1..].join(" ").replace("s3://my-bucket/etcd", "$URL");
    fixture.etcdctl(&line.replace("/scratch", "."));
}

#[test]
fn revision_after_which_authentication_was_enabled_is_refused() {
    let fixture = Fixture::local();
    let server = fixture.member("data").with_flags(&["--bcrypt-cost=4"]).start();
    fixture.sync(&server);
    for line in ["put k v", "user add root:password", "auth enable"] {
        fixture.on(&server, line);
    }
    server.stop();

    let refused = fixture.try_etcdctl("backup restore $URL --output s.db --to 2");
    let (_, advice) = refused.err.split_once("restore to the time ").expect(&refused.err);

    let restored = fixture.inspect(&format!("--to {}", advice.split(' ').next().unwrap()));
    let line = format!("--endpoints={} get k", restored.client_url());
    fixture.assert_fails(&line, &["user name is empty"]);
}

#[test]
fn revision_before_a_gap_is_refused_only_if_authentication_was_enabled_in_it() {
    let fixture = Fixture::local();
    let root = "--user=root:password";

    let start_backed_up = || {
        let server = fixture.member("data").start();
        let is_backed_up = || metric(&server, "oxetcd_backup_restorable_revision") > 0.0;
        wait_until("a restorable backup", || is_backed_up().then_some(()));
        server
    };

    // Each round writes one revision with a backup, and two without.
    for (round, line) in ["user add root:password", "auth enable", "user list"].iter().enumerate() {
        let login = if round == 2 { root } else { "" };
        let server = start_backed_up();
        fixture.on(&server, format!("put k v {login}").trim());
        server.stop();

        let server = fixture.member("data").with_flags(&["--backup-url="]).start();
        fixture.on(&server, format!("{line} {login}").trim());
        let login = if round == 0 { "" } else { root };
        for _ in 0..2 {
            fixture.on(&server, format!("put k w {login}").trim());
        }
        server.stop();
    }
    start_backed_up().stop();

    fixture.etcdctl("backup verify $URL --to 2");
    fixture.assert_fails("backup verify $URL --to 5", &["authentication", "restore to the time "]);
    fixture.etcdctl("backup verify $URL --to 8");
}

#[test]
fn retention_deletes_only_what_kept_points_do_not_need() {
    let fixture = Fixture::local();
    let flags = ["--backup-snapshot-interval=1s", "--backup-retention=1s"];
    let server = fixture.member("data").with_flags(&flags).start();
    fixture.sync(&server);
    wait_until("retention to run", || {
        fixture.on(&server, "put k v");
        fixture.windows().first().filter(|window| window.0 > 2).copied()
    });
    let last = fixture.sync(&server);
    server.stop();
    let [(first, _)] = fixture.windows()[..] else { panic!("the backup has a gap") };
    for revision in [first, (first + last) / 2, last] {
        assert_eq!(
            fixture.json(&format!("backup verify $URL --to {revision}"))["revision"],
            revision
        );
    }
    fixture.assert_fails("backup verify $URL --to 2", &["does not cover revision 2"]);
}

#[tokio::test]
async fn restore_prefix_undoes_changes() {
    let fixture = Fixture::local();
    let server = fixture.member("data").with_flags(&["--max-txn-ops=2"]).start();
    grant(&server, &[1, 2]).await;
    for key in
        ["p/changed", "p/deleted", "p/expired --lease=2", "p/leased --lease=1", "p/same", "q"]
    {
        fixture.on(&server, &format!("put {key} old"));
    }
    fixture.on(&server, "put p/lock old --lease=1");
    let restore = format!("backup restore-prefix $URL p/ p/c --to {}", fixture.sync(&server));
    grant(&server, &[3]).await;
    for line in [
        "put p/changed new",
        "del p/deleted",
        "del p/leased",
        "put p/lock new --lease=3",
        "put p/new new",
        "put q new",
        "lease revoke 2",
    ] {
        fixture.on(&server, line);
    }
    let revision = fixture.revision(&server);
    let plan = "update p/changed\ncreate p/deleted\nskip p/expired (it had a lease)\n\
                skip p/leased (it had a lease)\nskip p/lock (it has a lease)\n";
    assert!(fixture.on(&server, &format!("{restore} --dry-run")).starts_with(plan));
    let missing = fixture.on(&server, &format!("{restore} --dry-run --only-missing"));
    assert!(
        missing.ends_with("create: 1, update: 0, delete: 0, skip: 2, conflict: 0\n"),
        "{missing}"
    );
    assert_eq!(fixture.revision(&server), revision);

    let restored = fixture.try_etcdctl(&format!("--endpoints={} {restore}", server.client_url()));
    assert!(
        restored.out.starts_with(plan) && restored.err.contains("add --delete"),
        "{restored:?}"
    );
    let rest = fixture.on(&server, &format!("{restore} --regrant-leases --delete"));
    let plan = "create p/expired\ncreate p/leased\nskip p/lock (it has a lease)\ndelete p/new\n";
    assert!(rest.starts_with(plan), "{rest}");

    let keys = all_keys(&server, 0).await.into_iter();
    let keys: Vec<_> =
        keys.map(|kv| format!("{} {} {}", text(&kv.key), text(&kv.value), kv.lease)).collect();
    assert_eq!(
        keys,
        [
            "p/changed old 0",
            "p/deleted old 0",
            "p/expired old 2",
            "p/leased old 1",
            "p/lock new 3",
            "p/same old 0",
            "q new 0"
        ]
    );
    assert!(fixture.on(&server, "lease timetolive 2").contains("TTL(900s)"));

    let other = fixture.plain("other").start();
    fixture.assert_fails(
        &format!("--endpoints={} {restore}", other.client_url()),
        &["not from this cluster"],
    );
}

#[test]
fn restore_prefix_refuses_a_cluster_at_a_lower_revision() {
    let fixture = Fixture::local();
    let source = fixture.member("source").start();
    fixture.on(&source, "put p/k old");
    let early = fixture.sync(&source);
    for _ in 0..3 {
        fixture.on(&source, "put other v");
    }
    let last = fixture.sync(&source);
    let timeline = fixture.timelines()[0]["timeline"].as_str().unwrap().to_owned();

    // The target is past the state to restore, but not past what the tenant's clients have seen.
    let target = fixture.plain("target").start();
    while fixture.revision(&target) < last - 1 {
        fixture.on(&target, "put own v");
    }
    let restore = format!(
        "--endpoints={} backup restore-prefix $URL p/ --to {early} --timeline={timeline}",
        target.client_url()
    );
    fixture.assert_fails(&restore, &["snapshot split", "--allow-lower-revision"]);
    assert_eq!(fixture.revision(&target), last - 1);

    fixture.etcdctl(&format!("{restore} --allow-lower-revision"));
    assert_eq!(fixture.on(&target, "del p/k"), "1\n");

    fixture.etcdctl(&restore);
    assert_eq!(fixture.on(&target, "get p/k"), "p/k\nold\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_prefix_leaves_a_concurrently_changed_key_alone() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    fixture.on(&server, "put p/quiet old");
    let line = format!(
        "--endpoints={} backup restore-prefix $URL p/ --delete --to {}",
        server.client_url(),
        fixture.sync(&server)
    );
    let wire = Wire::connect(&server.client_url()).await;
    tokio::spawn(async move {
        while wire.unary::<_, ()>(request::PUT, &request::put("p/busy", "")).await.is_ok() {}
    });
    let output = wait_until("a conflict", || {
        fixture.on(&server, "del p/quiet");
        Some(fixture.try_etcdctl(&line)).filter(|output| output.code != Some(0))
    });
    assert!(output.out.starts_with("conflict p/busy\ncreate p/quiet\n"), "{output:?}");
    assert_eq!(fixture.on(&server, "get p/quiet"), "p/quiet\nold\n");
}

#[tokio::test]
async fn split_keeps_revisions_history_leases_and_users() {
    let fixture = Fixture::local();
    let server = fixture.plain("data").start();
    grant(&server, &[1, 2]).await;
    for line in [
        "put a/1 x",
        "put a/1 y",
        "compact 3",
        "put b/1 x --lease=2",
        "put a/2 x --lease=1",
        "put c/1 x",
        "del a/1",
        "put b/2 x",
        "user add alice --no-password",
        "snapshot save main.db",
    ] {
        fixture.on(&server, line);
    }
    let report = etcdutl(&fixture, &our_etcdutl(), "split main.db a/ c/ --output part.db -w json");
    assert_eq!(report, "{\"revision\":8,\"keys\":2,\"leases\":1}\n");
    for part in restore_everywhere(&fixture, "part.db") {
        for revision in 3..=8 {
            let mut expected = all_keys(&server, revision).await;
            expected.retain(|kv| !kv.key.starts_with(b"b/"));
            assert_eq!(all_keys(&part, revision).await, expected);
        }
        assert_eq!(fixture.on(&part, "lease list"), "found 1 leases\n0000000000000001\n");
        assert_eq!(fixture.on(&part, "user list"), "alice\n");
        fixture.on(&part, "lease revoke 1");
        fixture.on(&part, "compact 9 --physical");
        assert_eq!((fixture.revision(&part), all_keys(&part, 0).await.len()), (9, 1));
    }
}

#[test]
fn long_commands_show_progress_on_a_terminal() {
    if Command::new("script").arg("--version").output().is_err() {
        return oxetcd_e2e::skipped!(
            "`script` is not installed; it is needed to create a pseudo-terminal"
        );
    }
    let fixture = Fixture::local();
    fixture.sync(&fixture.member("data").start());
    for (program, line, step) in [
        (our_etcdctl(), "backup restore $URL --output s.db", "downloading the snapshot"),
        (our_etcdutl(), "snapshot restore s.db --data-dir new", "copying the database"),
        (our_etcdutl(), "defrag --data-dir new", "defragmenting"),
    ] {
        let mut script = Command::new("script");
        script.args(["-qefc", &format!("{} {line}", program.display()), "/dev/null"]);
        script.envs([("TERM", "xterm"), ("URL", &fixture.url)]).current_dir(fixture.dir.path());
        let shown = text(&run(&mut script).stdout);
        assert!(
            shown.split('\r').any(|line| line.contains(step) && line.contains('%')),
            "{shown:?}"
        );
    }
}
