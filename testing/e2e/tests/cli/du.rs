//! Tests `etcdctl du` on an oxetcd member, a Go member and their snapshot files.

use crate::tools::Etcdctl;
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use serde_json::{Value, json};
use std::path::Path;

/// Number of directories under `/app/`, which exceeds the rows of a report.
const TENANTS: usize = 60;
/// Number of keys in each. Together they need several pages.
const KEYS_PER_TENANT: usize = 20;

/// Starts a member with many small keys, a large key with history, and a deleted key.
async fn start_filled(binary: &Path, dir: &TempDir, name: &str) -> (Server, Etcdctl) {
    let server = Launch::new(binary, &dir.join(name)).with_flags(&["--bcrypt-cost=4"]).start();
    let wire = Wire::retrying(&server.client_url());

    for tenant in 0..TENANTS {
        let value = "v".repeat(tenant);
        let put = |n| request::put(&format!("/app/{tenant:02}/{n:02}"), &value).op();
        let success = (0..KEYS_PER_TENANT).map(put).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        wire.unary::<_, ()>(request::TXN, &txn).await.unwrap();
    }

    let etcdctl = Etcdctl::new(&server.client_url());
    for (key, size) in [("/blob/a/b", 5000), ("/blob/a/b", 4000), ("gone", 7000)] {
        etcdctl.ok(&format!("put {key} {}", "v".repeat(size)));
    }
    etcdctl.ok("del gone");
    (server, etcdctl)
}

fn du(etcdctl: &Etcdctl, args: &str) -> Value {
    serde_json::from_str(&etcdctl.ok(&format!("du -w json {args}"))).unwrap()
}

fn names(rows: &Value) -> Vec<&str> {
    rows.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap()).collect()
}

fn save_snapshot(etcdctl: &Etcdctl, dir: &TempDir) -> String {
    let file = dir.join("snapshot.db").display().to_string();
    etcdctl.ok(&format!("snapshot save {file}"));
    file
}

#[tokio::test]
async fn du_rows_add_up_to_the_total_at_any_depth() {
    let dir = TempDir::new("du-depth");
    let (_server, etcdctl) = start_filled(&oxetcd_binary(), &dir, "data").await;

    for depth in 1..=4 {
        let report = du(&etcdctl, &format!("--depth {depth}"));
        let rows = report["rows"].as_array().unwrap().iter().chain([&report["others"]]);
        for field in ["keys", "bytes", "historyBytes"] {
            let sum: u64 = rows.clone().filter_map(|row| row[field].as_u64()).sum();
            assert_eq!(sum, report["total"][field], "{field} at depth {depth}");
        }
        assert_eq!(report["total"]["keys"], TENANTS * KEYS_PER_TENANT + 1);
        assert_eq!(names(&report["largestKeys"])[..3], ["/blob/a/b", "gone", "/app/59/00"]);
    }

    let top = du(&etcdctl, "");
    assert_eq!(names(&top["rows"]), ["/app/", "/blob/", "gone"]);
    let thousands = |field: &str| top["rows"][1][field].as_u64().unwrap() / 1000;
    assert_eq!((thousands("bytes"), thousands("historyBytes")), (4, 5));

    let text = etcdctl.ok("du --depth 2");
    for part in ["HISTORY", "  /app/59/\n", "(12 more)", "(total at revision 65)", "gone (deleted)"]
    {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
    assert_eq!(du(&etcdctl, "/app/")["others"]["rows"], 10);
    assert_eq!(du(&etcdctl, "/none")["total"], json!({"keys": 0, "bytes": 0, "historyBytes": 0}));

    assert!(etcdctl.ok("du gone --hex").contains(r"\x67\x6f\x6e\x65 (deleted)"));

    etcdctl.fails("du --depth 0", "--depth must be");
    etcdctl.fails("du -w fields", "supports only");
}

#[test]
fn du_fails_on_a_member_without_quorum() {
    let dir = TempDir::for_cluster("du-quorum");
    let mut cluster = TestCluster::bootstrap(&[oxetcd_binary(), oxetcd_binary()], dir.path(), &[]);
    let etcdctl = Etcdctl::new(&cluster.url(0));
    etcdctl.ok("du");

    cluster.kill(1);
    let output = etcdctl.run("du --command-timeout=1s");
    assert_eq!((output.code, output.out.as_str()), (Some(1), ""), "{output:?}");
}

#[tokio::test]
async fn du_of_a_snapshot_equals_that_of_its_member() {
    let dir = TempDir::new("du-snapshot");
    let (server, etcdctl) = start_filled(&oxetcd_binary(), &dir, "data").await;
    let file = save_snapshot(&etcdctl, &dir);
    let backend = format!("--snapshot {}", dir.join("data/member/snap/db").display());

    let live = ["--depth 2", "/app/0"].map(|args| (args, du(&etcdctl, args)));
    etcdctl.fails(&format!("du {backend}"), "is locked");
    etcdctl.fails(&format!("du --snapshot {}", dir.join("data").display()), "in member/snap/db");
    etcdctl.fails("du --snapshot /dev/null", "save it to a file first");
    server.stop();

    for (args, mut expected) in live {
        assert_eq!(expected["source"], "index");
        expected["source"] = "snapshot".into();
        assert_eq!(du(&etcdctl, &format!("{args} --snapshot {file}")), expected);
        assert_eq!(du(&etcdctl, &format!("{args} {backend}")), expected);
    }

    let mut damaged = std::fs::read(&file).unwrap();
    let value = damaged.windows(100).position(|bytes| bytes == [b'v'; 100]).unwrap();
    damaged[value] = b'w';
    std::fs::write(&file, damaged).unwrap();
    etcdctl.fails(&format!("du --snapshot {file}"), "is damaged");
}

#[tokio::test]
async fn du_of_a_go_member_has_the_current_bytes_and_no_history() {
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::for_cluster("du-go");
    let (_ours, oxetcd) = start_filled(&oxetcd_binary(), &dir, "ours").await;
    let (_theirs, etcdctl) = start_filled(&go, &dir, "theirs").await;

    let mut expected = du(&oxetcd, "--depth 2");
    let paged = du(&etcdctl, "--depth 2");
    assert_eq!(paged["source"], "ranges");
    assert_eq!(paged["total"]["historyBytes"], Value::Null);
    for field in ["keys", "bytes"] {
        assert_eq!(paged["total"][field], expected["total"][field]);
    }

    let text = etcdctl.ok("du");
    assert!(!text.contains("HISTORY") && text.contains("history is not counted"), "{text}");

    let file = save_snapshot(&etcdctl, &dir);
    expected["source"] = "snapshot".into();
    assert_eq!(du(&etcdctl, &format!("--depth 2 --snapshot {file}")), expected);
}

#[tokio::test]
async fn du_without_the_root_role_counts_only_what_the_user_may_read() {
    let dir = TempDir::new("du-auth");
    let (_server, etcdctl) = start_filled(&oxetcd_binary(), &dir, "data").await;
    for line in [
        "user add root:pw",
        "user grant-role root root",
        "role add reader",
        "role grant-permission reader read /app/07/ --prefix",
        "user add app:pw",
        "user grant-role app reader",
        "auth enable",
    ] {
        etcdctl.ok(line);
    }

    let app = etcdctl.with("--user=app:pw");
    assert_eq!(du(&app, "/app/07/")["total"]["keys"], KEYS_PER_TENANT);
    assert!(app.ok("du /app/07/").contains("needs the root role"));
    app.fails("du /app/", "permission denied");
    assert_eq!(du(&etcdctl.with("--user=root:pw"), "")["source"], "index");
}
