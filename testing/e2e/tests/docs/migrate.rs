//! Extracts and runs the commands in docs/manual/migrate.md, migrating a Go etcd cluster to
//! oxetcd and an oxetcd cluster back to Go etcd 3.6 and 3.5. Requires `OXETCD_REFERENCE`.

use crate::tools::{ToolOutput, our_etcdctl, retry_on_election, run_tool, split_args};
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::paths::{Reference, go_etcd, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;

const DOCUMENT: &str = include_str!("../../../../docs/manual/migrate.md");

/// Returns the commands of the first code block under `heading`, without comments.
fn commands(heading: &str) -> Vec<String> {
    let (_, section) = DOCUMENT
        .split_once(&format!("\n## {heading}\n"))
        .expect("the section is missing from the document");
    let section = section.split("\n## ").next().expect("split yields at least one item");
    let (_, block) = section.split_once("```\n").expect("the section has no code block");
    let (block, _) = block.split_once("```").expect("unterminated code block");
    let lines = block.lines().map(|line| {
        line.split(" #").next().expect("split yields at least one item").trim().to_owned()
    });
    lines.filter(|line| !line.is_empty()).collect()
}

/// A placeholder in the commands of docs/manual/migrate.md, such as `<name>`, and the value
/// that replaces it.
type Substitution = (&'static str, String);

struct GuideRunner {
    cluster: TestCluster,
    dir: TempDir,
    etcdctl: PathBuf,
}

impl GuideRunner {
    fn new(name: &str, binary: &std::path::Path) -> GuideRunner {
        let dir = TempDir::for_cluster(name);
        let cluster = TestCluster::bootstrap(&vec![binary.to_owned(); 3], dir.path(), &[]);
        GuideRunner { cluster, dir, etcdctl: our_etcdctl() }
    }

    fn endpoints(&self) -> String {
        self.cluster
            .urls()
            .iter()
            .map(|url| url.trim_start_matches("http://").to_owned())
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Runs an `etcdctl` command from the document, asserts success and returns its stdout.
    fn etcdctl(&self, line: &str, substitutions: &[Substitution]) -> String {
        let one = self.endpoints().split(',').next().expect("no member is running").to_owned();
        let mut line =
            line.replace("--endpoints=A,B,C", &format!("--endpoints={}", self.endpoints()));
        line = line.replace("--endpoints=A ", &format!("--endpoints={one} "));
        for (placeholder, value) in substitutions {
            line = line.replace(placeholder, value);
        }
        assert!(!line.contains('<'), "{line}: unresolved placeholder");
        let arguments: Vec<String> = split_args(&line).into_iter().skip(1).collect();
        // Retry, because membership changes are rejected until the peers have been connected for 5
        // s.
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        let output = loop {
            let output = retry_on_election(|| {
                run_tool(&self.etcdctl, self.dir.path(), &[], &arguments, b"")
            });
            if !output.err.contains("unhealthy cluster") || Instant::now() > deadline {
                break output;
            }
        };
        assert_eq!(output.code, Some(0), "{line}: {output:?}\n{}", self.cluster.logs());
        assert_equal_hashes(&line, &output);
        output.out
    }

    async fn prepare(&self) {
        for n in 0..20 {
            self.cluster.put_with_retry(n % 3, &format!("k{n}")).await;
        }
        self.cluster.assert_consistent().await;
        commands("Before you start").iter().for_each(|line| drop(self.etcdctl(line, &[])));
    }

    /// Returns the indexes of the running members, with the leader last.
    async fn leader_last(&self) -> Vec<usize> {
        let leader = self.cluster.leader().await;
        let running = self.cluster.running().into_iter();
        let mut order: Vec<usize> = running.filter(|n| *n != leader).collect();
        order.push(leader);
        order
    }

    /// Replaces the binary of member `n` by following the document's in-place steps.
    async fn replace_binary(&mut self, n: usize, program: &std::path::Path) {
        for line in commands("Rolling migration in place") {
            if line.starts_with("kill -TERM") {
                self.cluster.stop(n);
            } else if line == "<the same command line with oxetcd>" {
                self.cluster.launch(n).binary = program.to_owned();
                self.cluster.start(n);
                self.cluster.assert_consistent().await;
            } else {
                let this = self.cluster.url(n).replace("http://", "");
                self.etcdctl(&line, &[("<this member>", this)]);
            }
        }
    }
}

/// If `line` is a `hashkv` command, asserts that all members report the same hash and revision. Go
/// etcd 3.5 reports revision 0, which is ignored.
fn assert_equal_hashes(line: &str, output: &ToolOutput) {
    if !line.contains("hashkv") {
        return;
    }
    let rows: Vec<Vec<&str>> = output
        .out
        .lines()
        .filter(|row| row.contains("127.0.0.1"))
        .map(|row| {
            row.split(['│', '|']).map(str::trim).filter(|cell| !cell.is_empty()).skip(1).collect()
        })
        .collect();
    let column = |n: usize| {
        rows.iter().map(|row| row[n]).filter(|cell| *cell != "0").collect::<BTreeSet<_>>()
    };
    assert!(rows.len() == 3 && column(0).len() == 1 && column(1).len() <= 1, "{}", output.out);
}

fn reference() -> Option<Reference> {
    Reference::find()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_cluster_migrates_in_place_and_with_new_member() {
    oxetcd_e2e::long_test!();
    let Some(reference) = reference() else { return };
    let mut runner = GuideRunner::new("migrate", &reference.program("3.7", "etcd"));
    runner.prepare().await;
    for n in runner.leader_last().await {
        runner.replace_binary(n, &oxetcd_binary()).await;
    }
    with_a_fresh_member(&mut runner).await;
}

/// Follows the document's steps for replacing a member with one on a new machine.
async fn with_a_fresh_member(runner: &mut GuideRunner) {
    let old = runner.leader_last().await[0];
    let id = format!("{:x}", runner.cluster.id(old).await);
    let fresh = Launch::new(&oxetcd_binary(), &runner.dir.join("fresh"));
    let mut printed = String::new();
    for line in commands("Migration by replacing members") {
        if let Some(flags) = line.strip_prefix("etcd ") {
            let cluster = printed
                .lines()
                .find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER="))
                .expect("member add did not print the variable");
            let flags = flags
                .replace("<name>", "fresh")
                .replace("<as member add printed it>", cluster.trim_matches('"'));
            let flags: Vec<&str> = flags.trim_end_matches(" …").split(' ').collect();
            let server = fresh
                .clone()
                .with_flags(&flags)
                .try_start()
                .unwrap_or_else(|failure| panic!("{failure}"));
            let deadline = Instant::now() + CLUSTER_TIMEOUT;
            while !runner
                .etcdctl("etcdctl --endpoints=A,B,C member list", &[])
                .contains("started, fresh")
            {
                assert!(Instant::now() < deadline, "{}", server.log());
            }
            // The health check does a linearizable read, which ensures that the new member has
            // caught up.
            let fresh = server.client_url().replace("http://", "");
            runner.etcdctl(
                "etcdctl --endpoints=<this member> endpoint health",
                &[("<this member>", fresh.clone())],
            );
            let all = format!("{},{fresh}", runner.endpoints());
            runner.etcdctl("etcdctl --endpoints=<all> endpoint hashkv -w table", &[("<all>", all)]);
            return;
        }
        let substitutions = [
            ("<id of the old member>", id.clone()),
            ("<name>", "fresh".into()),
            ("http://NEW:2380", fresh.peer_url()),
        ];
        printed = runner.etcdctl(&line, &substitutions);
        if line.contains("member remove") {
            runner.cluster.stop(old);
        }
    }
    panic!("the document starts no member");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oxetcd_cluster_downgrades_to_go_3_6_and_3_5() {
    oxetcd_e2e::long_test!();
    let Some(_) = reference() else { return };
    let mut runner = GuideRunner::new("back", &oxetcd_binary());
    runner.prepare().await;
    for version in ["3.6", "3.5"] {
        let Some(go) = go_etcd(version) else { return };
        downgrade_to(&mut runner, version, &go).await;
    }
}

/// Downgrades the cluster by one minor version and switches all members to `program`.
async fn downgrade_to(runner: &mut GuideRunner, version: &str, program: &std::path::Path) {
    for line in commands("Downgrading to Go etcd 3.6 and 3.5") {
        let (line, deadline) = (line.replace("3.6", version), Instant::now() + CLUSTER_TIMEOUT);
        // Repeat `endpoint status` until it shows the target version six times: as the storage
        // version and the downgrade target of each of the three members.
        let target = format!("{version}.0");
        while runner.etcdctl(&line, &[]).matches(&target).count() < 6
            && line.contains("endpoint status")
        {
            assert!(
                Instant::now() < deadline,
                "the storage version did not change\n{}",
                runner.cluster.logs()
            );
        }
    }
    for n in runner.leader_last().await {
        runner.replace_binary(n, program).await;
    }
    // The downgrade completes once the last member runs the older version.
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    let leader = runner.cluster.leader().await;
    assert!(
        runner
            .cluster
            .server(leader)
            .wait_for_log("the cluster has been downgraded", CLUSTER_TIMEOUT)
    );
    while runner
        .etcdctl("etcdctl --endpoints=A,B,C endpoint status -w json", &[])
        .contains("\"enabled\":true")
    {
        assert!(Instant::now() < deadline, "{}", runner.cluster.logs());
    }
}
