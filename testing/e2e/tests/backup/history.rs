//! Tests `etcdctl history --backup-url`.

use super::{Fixture, now};
use crate::tools::{our_etcdctl, run_tool, split_args};
use oxetcd_e2e::process::Server;
use serde_json::{Value, json};

fn history(fixture: &Fixture, server: &Server, args: &str) -> Value {
    fixture.json(&format!("--endpoints={} history --backup-url $URL {args}", server.client_url()))
}

fn column(report: &Value, field: &str) -> Value {
    report["changes"].as_array().unwrap().iter().map(|change| change[field].clone()).collect()
}

/// Runs each command, and waits until it is in a change file of its own.
fn write_each(fixture: &Fixture, server: &Server, lines: &[&str]) {
    fixture.sync(server);
    for line in lines {
        fixture.on(server, line);
        fixture.sync(server);
    }
}

#[test]
fn history_finds_a_compacted_mistake_and_the_command_that_undoes_it() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    write_each(&fixture, &server, &["put app/a one", "put app/b kept", "put app/a two"]);
    let before = now();
    write_each(&fixture, &server, &["del app/ --prefix", "put other x"]);
    let after = now();
    fixture.on(&server, "compaction 6");

    let all = history(&fixture, &server, "app/a");
    assert_eq!(column(&all, "action"), json!(["delete", "update", "create"]));
    assert_eq!(column(&all, "restoreTo"), json!([4, 3, 1]));
    assert_eq!((&all["end"], &all["gaps"]), (&json!("whole"), &json!([])));

    // The times have the same format up to their milliseconds.
    let deleted = all["changes"][0]["time"]["latest"].as_str().unwrap();
    assert!((&before[..23]..=&after[..23]).contains(&&deleted[..23]), "{before} {deleted} {after}");

    // The previous values are from before `--since` and compacted, so they need a restore.
    let recent = history(&fixture, &server, &format!("app/ --prefix --since {before} --diff"));
    let diffs = json!(["@@ -1 +0,0 @@\n-kept\n", "@@ -1 +0,0 @@\n-two\n"]);
    assert_eq!((column(&recent, "diff"), &recent["end"]), (diffs, &json!("since")));
    assert_eq!(
        column(&history(&fixture, &server, "app/a --since 1h"), "revision"),
        json!([5, 4, 2])
    );
    assert_eq!(history(&fixture, &server, "app/a --limit 1")["end"], "limit");

    let text = fixture.on(&server, "history app/ --prefix --backup-url $URL");
    let (_, suggested) = text.split_once("run: etcdctl ").expect(&text);
    fixture.etcdctl(suggested.strip_suffix(" --dry-run\n").unwrap());
    assert_eq!(fixture.on(&server, "get app/ --prefix"), "app/a\ntwo\napp/b\nkept\n");
}

#[test]
fn history_says_what_the_backup_lacks() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    write_each(&fixture, &server, &["put k 2", "put k 3", "put k 4"]);
    server.stop();

    let offline = fixture.etcdctl("history k --backup-url $URL --backup-only");
    assert!(
        offline.contains("The backup ends at revision 4. Later changes are not listed."),
        "{offline}"
    );

    let server = fixture.plain("data").start();
    for line in ["put k 5", "put k 6"] {
        fixture.on(&server, line);
    }
    let text = fixture.on(&server, "history k --prefix --max-revisions 1 --backup-url $URL");
    assert!(text.contains("5 are unknown. To search them, raise --max-revisions"), "{text}");

    let report = history(&fixture, &server, "k");
    assert_eq!(column(&report, "restoreTo"), json!([null, 4, 3, 2, 1]));
    assert!(report["changes"][1]["time"].is_null() && report["changes"][2]["time"].is_object());

    fixture.on(&server, "compaction 6");
    let report = history(&fixture, &server, "k --diff");
    assert_eq!(column(&report, "revision"), json!([6, 4, 3, 2]));
    assert_eq!(report["gaps"], json!([{"from": 5, "to": 5}]));
    assert_eq!(report["changes"][0]["diff"], Value::Null);

    let text = fixture.on(&server, "history k --backup-url $URL");
    for part in ["unknown", "not in backup", "revisions 5 to 5 are unknown"] {
        assert!(text.contains(part) && !text.contains("whole history"), "{part}: {text}");
    }
}

#[test]
fn history_reports_a_damaged_change_file_as_a_gap() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    write_each(&fixture, &server, &["put k 2"]);
    let earlier = fixture.objects("changes");
    write_each(&fixture, &server, &["put k 3"]);
    let mut damaged = fixture.objects("changes");
    damaged.retain(|file| !earlier.contains(file));
    write_each(&fixture, &server, &["put k 4"]);
    server.stop();

    for file in damaged {
        let mut bytes = std::fs::read(&file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(file, bytes).unwrap();
    }

    let report = fixture.json("history k --backup-url $URL --backup-only");
    assert_eq!(column(&report, "revision"), json!([4, 2]));
    assert_eq!(report["gaps"], json!([{"from": 3, "to": 3}]));
    assert_eq!(column(&report, "restoreTo"), json!([null, 1]));
    assert!(report["backup"]["warnings"][0].as_str().unwrap().contains("cannot use"), "{report}");

    let text = fixture.etcdctl("history k --backup-url $URL --backup-only");
    assert!(text.contains("No command to undo revision 4") && !text.contains("run:"), "{text}");
}

#[test]
fn history_refuses_the_backup_of_another_cluster() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    write_each(&fixture, &server, &["put k ours"]);
    let peer_port = server.launch().peer_port;
    server.stop();
    let assert_refused = |other: &Server, evidence| {
        let line = format!("--endpoints={} history k --backup-url $URL", other.client_url());
        fixture.assert_fails(&line, &["different histories", evidence]);
    };
    assert_refused(&fixture.plain("stranger").start(), "is not of cluster");

    // The same peer URL gives a new cluster the same ID.
    let mut launch = fixture.plain("twin");
    launch.peer_port = peer_port;
    let twin = launch.start();
    assert_refused(&twin, "has not reached revision 2");
    fixture.on(&twin, "put k mine");
    assert_refused(&twin, "differ at revision 2");

    // A compaction leaves nothing to compare.
    for line in ["del k", "put other x", "compaction 4"] {
        fixture.on(&twin, line);
    }
    let report = history(&fixture, &twin, "k");
    assert_eq!((&report["backup"]["verified"], &report["end"]), (&json!(false), &json!("backup")));
    let text = fixture.on(&twin, "history k --backup-url $URL");
    assert!(text.contains("could not be verified") && !text.contains("run:"), "{text}");
}

#[test]
fn undo_command_has_the_flags_that_the_whole_revision_needs() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    let undo = |args: &str| {
        let text = fixture.on(&server, &format!("history {args} --backup-url $URL"));
        assert!(text.contains("every key that starts with"), "{text}");
        text.split_once("run: etcdctl ").expect(&text).1.to_owned()
    };

    let granted = fixture.on(&server, "lease grant 600");
    let lease = granted.split(' ').nth(1).unwrap();
    write_each(
        &fixture,
        &server,
        &[&format!("put held v --lease {lease}"), "del held", "put y/b 1"],
    );
    let command = undo("held --limit 1");
    fixture.etcdctl(command.strip_suffix(" --dry-run\n").unwrap());
    assert_eq!(fixture.on(&server, "get held"), "held\nv\n");

    // `--limit` hides the creation. The second key is also written twice.
    let txn = split_args(&format!("--endpoints={} txn", server.client_url()));
    let writes = b"\nput y/a 1\nput y/b 2\ndel y/b --from-key\n\n\n";
    assert_eq!(run_tool(&our_etcdctl(), fixture.dir.path(), &[], &txn, writes).code, Some(0));
    fixture.sync(&server);
    assert!(undo("y/ --prefix --limit 1").contains(" --delete"));
    let actions = column(&history(&fixture, &server, "y/b"), "action");
    assert_eq!(actions, json!(["delete", "update", "create"]));
}

#[test]
fn history_of_a_restored_cluster_names_the_timeline_before_it() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    write_each(&fixture, &server, &["put k good", "put k bad"]);
    server.stop();

    let flags = ["--restore-to=2", &fixture.restore_flag()];
    let restored = fixture.member("restored").with_flags(&flags).start();
    write_each(&fixture, &restored, &["put k better"]);

    let report = history(&fixture, &restored, "k");
    assert_eq!(column(&report, "size"), json!([6, 4]));
    assert_eq!(report["changes"][1]["restoreTo"], 1);

    let earlier = report["backup"]["predecessor"].as_str().unwrap();
    let text = fixture.on(&restored, "history k --backup-url $URL");
    assert!(text.contains(&format!("--backup-only --timeline={earlier}")), "{text}");

    let undone =
        fixture.json(&format!("history k --backup-url $URL --backup-only --timeline {earlier}"));
    assert_eq!(column(&undone, "revision"), json!([3, 2]));

    let text =
        fixture.etcdctl(&format!("history k --backup-url $URL --backup-only --timeline {earlier}"));
    assert!(text.contains("does not check the cluster") && !text.contains("run:"), "{text}");
}
