//! Tests `etcdctl history` without a backup. `backup/history.rs` tests it with one.

use crate::tools::{Etcdctl, our_etcdctl, run_tool, split_args};
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary, read_source};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use serde_json::Value;
use std::path::Path;

/// Runs `history`, and returns its changes as `REVISION:ACTION`, and where and why they end.
fn outline(etcdctl: &Etcdctl, args: &str) -> String {
    let report: Value =
        serde_json::from_str(&etcdctl.ok(&format!("history -w json {args}"))).unwrap();

    let changes = report["changes"].as_array().unwrap().iter();
    let changes = changes.map(|change| format!("{}:{} ", change["revision"], change["action"]));
    format!("{}{} {}", String::from_iter(changes), report["end"], report["fromRevision"])
        .replace('"', "")
}

fn check_history_of(binary: &Path) {
    let dir = TempDir::new("history");
    let server = Launch::new(binary, &dir.join("data")).start();
    let etcdctl = Etcdctl::new(&server.client_url());
    assert_eq!(outline(&etcdctl, "'' --prefix"), "whole 1");

    for line in [
        "put config/color blue",
        "put config/size large",
        "put config/color green",
        "del config/color",
    ] {
        etcdctl.ok(line);
    }
    let listed = etcdctl.ok("history config/color");
    let example = format!("$ etcdctl history config/color\n{listed}```");
    assert!(read_source("docs/manual/recover.md").contains(&example), "{listed}");

    for line in ["put config/color red", "put other x", "del config/ --prefix"] {
        etcdctl.ok(line);
    }
    let of_key = "8:delete 6:create 5:delete 4:update";
    assert_eq!(outline(&etcdctl, "config/color"), format!("{of_key} 2:create whole 1"));
    assert_eq!(outline(&etcdctl, "config/color --limit 5"), format!("{of_key} 2:create whole 1"));
    assert_eq!(outline(&etcdctl, "config/color --limit 4"), format!("{of_key} limit 3"));
    assert_eq!(outline(&etcdctl, "config"), "whole 1");

    let of_prefix = format!("8:delete {of_key}");
    assert_eq!(
        outline(&etcdctl, "config/ --prefix"),
        format!("{of_prefix} 3:create 2:create whole 1")
    );
    assert_eq!(outline(&etcdctl, "config/ --prefix --limit 1"), "8:delete limit 9");
    assert_eq!(
        outline(&etcdctl, "config/ --prefix --max-revisions 2"),
        "8:delete 8:delete max-revisions 7"
    );

    // Values appear only on request.
    assert!(!etcdctl.ok("history config/color -w json").contains("value"));
    assert!(etcdctl.ok("history config/color --values").contains("config/color\n    green\n"));
    assert!(etcdctl.ok("history config/color --diff").contains("    -blue\n    +green\n"));
    assert!(
        etcdctl.ok("history config/ --prefix --diff --max-revisions 1").contains("    -large\n")
    );

    etcdctl.ok("compaction 4");
    assert_eq!(outline(&etcdctl, "config/color"), format!("{of_key} compacted 4"));
    assert_eq!(outline(&etcdctl, "config/ --prefix"), format!("{of_prefix} compacted 5"));
    let text = etcdctl.ok("history config/ --prefix");
    assert!(text.contains("Revision 4 may have had more changes"), "{text}");
    let text = etcdctl.ok("history config/color --diff");
    assert!(
        text.contains("previous value is unknown; this is the new one)\n    green\n"),
        "{text}"
    );
    assert!(text.contains("The history ends at revision 4"), "{text}");

    etcdctl.ok("put other y");
    etcdctl.ok("compaction 9");
    let text = etcdctl.ok("history config/color");
    assert!(text.contains("The history begins with the next revision"), "{text}");
}

#[test]
fn history_follows_a_key_through_deletions_and_says_where_it_ends() {
    check_history_of(&oxetcd_binary());
}

#[test]
fn history_works_with_go_etcd() {
    for go in ["3.7", "3.6", "3.5"].into_iter().filter_map(go_etcd) {
        check_history_of(&go);
    }
}

/// Runs `args` with `input` on standard input.
fn run_with_input(url: &str, args: &str, input: &[u8]) {
    let args = split_args(&format!("--endpoints={url} {args}"));
    let output = run_tool(&our_etcdctl(), Path::new("/"), &[], &args, input);
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
fn history_lists_all_changes_that_one_transaction_makes_to_a_key() {
    for binary in [oxetcd_binary()].into_iter().chain(go_etcd("3.7")) {
        let dir = TempDir::new("history-txn");
        let server = Launch::new(&binary, &dir.join("data")).start();
        let etcdctl = Etcdctl::new(&server.client_url());
        etcdctl.ok("put y/a 1");
        for writes in ["del y/ --from-key\nput y/a 2", "put y/a 3\ndel y/ --from-key"] {
            run_with_input(&server.client_url(), "txn", format!("\n{writes}\n\n\n").as_bytes());
        }

        let all = "4:delete 4:update 3:create 3:delete 2:create whole 1";
        assert_eq!(outline(&etcdctl, "y/a"), all);
        assert_eq!(outline(&etcdctl, "y/ --prefix"), all);
        assert!(etcdctl.ok("history y/").contains("add --prefix"));

        // Go etcd 3.7 loses the put in this compaction, and exits on any read of it.
        if binary == oxetcd_binary() {
            etcdctl.ok("compaction 3");
            assert_eq!(outline(&etcdctl, "y/a"), "4:delete 4:update 3:create compacted 4");
        }
    }
}

#[test]
fn history_counts_its_search_limit_from_the_current_revision() {
    let dir = TempDir::new("history-floor");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let etcdctl = Etcdctl::new(&server.client_url());
    for line in ["put k 2", "del k", "put k 4", "put k 5", "put k 6"] {
        etcdctl.ok(line);
    }

    let puts = "6:update 5:update 4:create";
    assert_eq!(outline(&etcdctl, "k --max-revisions 3"), format!("{puts} max-revisions 4"));
    assert_eq!(
        outline(&etcdctl, "k --max-revisions 4"),
        format!("{puts} 3:delete 2:create whole 2")
    );
}

#[test]
fn history_escapes_binary_values_and_honors_hex() {
    let dir = TempDir::new("history-binary");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let etcdctl = Etcdctl::new(&server.client_url());
    for value in [b"a\x01", b"a\xff"] {
        run_with_input(&server.client_url(), "put k", value);
    }

    for (flags, expected) in [
        ("--values", "k\n    a\\x01\n"),
        ("--diff", "    -a\\x01\n    +a\\xff\n"),
        ("--values --hex", "\\x6b\n    \\x61\\xff\n"),
    ] {
        let text = etcdctl.ok(&format!("history k {flags}"));
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test]
async fn history_lists_each_change_once_across_the_steps_of_its_search() {
    for binary in [oxetcd_binary()].into_iter().chain(go_etcd("3.7")) {
        let dir = TempDir::new("history-long");
        let server =
            Launch::new(&binary, &dir.join("data")).with_flags(&["--unsafe-no-fsync"]).start();
        let etcdctl = Etcdctl::new(&server.client_url());
        etcdctl.ok("put early v");
        etcdctl.ok("del early");

        let wire = Wire::connect(&server.client_url()).await;
        for n in 0..1100 {
            wire.unary::<_, ()>(request::PUT, &request::put(&format!("k{}", n % 7), "v"))
                .await
                .unwrap();
        }

        assert_eq!(outline(&etcdctl, "early"), "3:delete 2:create whole 1");
        assert_eq!(outline(&etcdctl, "early --max-revisions 1000"), "max-revisions 104");
        let all = outline(&etcdctl, "k --prefix --limit 0");
        let revisions =
            all.split(' ').filter_map(|word| word.split_once(':')?.0.parse::<i64>().ok());
        assert!(revisions.eq((4..=1103).rev()), "{all}");
    }
}

#[test]
fn history_needs_only_permission_to_read_its_keys() {
    let dir = TempDir::new("history-auth");
    let server =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&["--bcrypt-cost=4"]).start();
    let etcdctl = Etcdctl::new(&server.client_url());
    for line in [
        "put app/k v",
        "del app/k",
        "user add root:pw",
        "user grant-role root root",
        "role add reader",
        "role grant-permission reader read app/ --prefix",
        "user add app:pw",
        "user grant-role app reader",
        "auth enable",
    ] {
        etcdctl.ok(line);
    }

    let app = etcdctl.with("--user=app:pw");
    for args in ["app/k", "app/ --prefix"] {
        assert_eq!(outline(&app, args), "3:delete 2:create whole 1");
    }
    app.fails("history other", "permission denied");
    app.fails("history app --prefix", "permission denied");

    app.fails("history app/k --since 1h", "--since needs --backup-url");
    app.fails("history app/k --values --diff", "cannot be combined");
    app.fails("history ''", "the key is empty");
}
