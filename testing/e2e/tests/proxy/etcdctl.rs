//! Checks that etcdctl prints the same output whether it connects to a three-member cluster
//! directly or through the gRPC proxy.

use crate::tools::{ToolOutput, our_etcdctl, our_etcdutl, retry_on_election, run_tool, split_args};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Proxy;
use oxetcd_e2e::temp::TempDir;

/// Pairs of an etcdctl command and its stdin.
const LINES: &[(&str, &str)] = &[
    ("put foo bar", ""),
    ("put foo2 bar2 --prev-kv", ""),
    ("put foo2 bar3 --prev-kv", ""),
    ("get foo", ""),
    ("get foo --consistency=s", ""),
    ("get --prefix foo --keys-only", ""),
    ("get --prefix foo --print-value-only --order=DESCEND --sort-by=KEY", ""),
    ("get --prefix foo --count-only -w fields --hex", ""),
    ("get '' --from-key --limit=1", ""),
    ("get nothing", ""),
    ("del foo2 --prev-kv", ""),
    ("del foo2", ""),
    ("txn", "value(\"foo\") = \"bar\"\n\nput foo baz\nget foo\n\nput foo never\n\n"),
    ("txn", "mod(\"foo\") = \"1\"\n\nput foo never\n\nget foo\ndel foo\n\n"),
    ("get foo --rev=2", ""),
    ("compaction 4", ""),
    ("get foo --rev=2", ""),
    ("get foo --rev=99", ""),
    ("lease revoke 1234", ""),
    ("lease timetolive 1234", ""),
    ("lease list", ""),
    ("lock name true", ""),
    ("role add reader", ""),
    ("role grant-permission reader read foo", ""),
    ("role get reader", ""),
    ("user add --no-password alice", ""),
    ("user grant-role alice reader", ""),
    ("user get alice --detail", ""),
    ("user list", ""),
    ("user delete alice", ""),
    ("user delete alice", ""),
    ("role delete reader", ""),
    ("auth status", ""),
    ("alarm list", ""),
    ("alarm disarm", ""),
];

/// Removes output that differs between clusters, such as cluster and member IDs.
fn comparable(mut output: ToolOutput) -> ToolOutput {
    let has_id = |line: &str| {
        line.starts_with("\"ClusterID\"")
            || line.starts_with("\"MemberID\"")
            || line.starts_with("\"RaftTerm\"")
    };
    let kept: Vec<&str> = output.out.lines().filter(|line| !has_id(line)).collect();
    // Drop lock keys, because they end with a lease ID.
    let kept = kept.into_iter().filter(|line| !line.starts_with("name/"));
    output.out = kept.collect::<Vec<_>>().join("\n");
    // Drop the client's retry log lines, because they contain addresses and timestamps.
    output.err =
        output.err.lines().filter(|line| !line.starts_with('{')).collect::<Vec<_>>().join("\n");
    output
}

fn run_all(dir: &TempDir, endpoints: &str) -> Vec<ToolOutput> {
    let endpoints = format!("--endpoints={endpoints}");
    let run_command = |(line, input): &(&str, &str)| {
        let arguments: Vec<String> =
            [endpoints.clone()].into_iter().chain(split_args(line)).collect();
        let run = || run_tool(&our_etcdctl(), dir.path(), &[], &arguments, input.as_bytes());
        comparable(retry_on_election(run))
    };
    LINES.iter().map(run_command).collect()
}

#[test]
fn etcdctl_output_is_unchanged_through_proxy() {
    let dir = TempDir::for_cluster("proxy-etcdctl");
    let bootstrap =
        |name: &str| TestCluster::bootstrap(&vec![oxetcd_binary(); 3], &dir.join(name), &[]);
    let (direct, proxied) = (bootstrap("direct"), bootstrap("behind"));
    let flags =
        [format!("--endpoints={}", proxied.urls().join(",")), "--advertise-client-url=".to_owned()];
    let proxy =
        Proxy::start(&oxetcd_binary(), "grpc-proxy", &[&flags[0], &flags[1]], "started gRPC proxy");
    let expected = run_all(&dir, &direct.urls().join(","));
    let actual = run_all(&dir, proxy.address());
    for ((line, expected), actual) in LINES.iter().zip(&expected).zip(&actual) {
        assert_eq!(actual, expected, "{}", line.0);
    }
    // A member's database snapshot stream also passes through the proxy.
    let snapshot = dir.join("image.db").display().to_string();
    let save = [
        format!("--endpoints={}", proxy.address()),
        "snapshot".to_owned(),
        "save".to_owned(),
        snapshot.clone(),
    ];
    let saved = run_tool(&our_etcdctl(), dir.path(), &[], &save, b"");
    assert_eq!(saved.code, Some(0), "{saved:?}");
    let status = ["snapshot", "status", "-w", "json", &snapshot].map(str::to_owned);
    let status = run_tool(&our_etcdutl(), dir.path(), &[], &status, b"");
    assert!(status.code == Some(0) && status.out.contains("\"version\":\"3.7.0\""), "{status:?}");
    let list = [format!("--endpoints={}", proxy.address()), "member".to_owned(), "list".to_owned()];
    let list = run_tool(&our_etcdctl(), dir.path(), &[], &list, b"");
    assert_eq!(
        list.out.lines().filter(|line| line.contains(", started, m")).count(),
        3,
        "{list:?}"
    );
}
