//! Extracts and runs the commands in docs/operations/migrate.md, migrating a Go etcd cluster to oxetcd and an oxetcd cluster back to Go etcd 3.6 and 3.5. Requires `OXETCD_REFERENCE`.

mod tools;

use oxetcd_tests::cluster::{PATIENCE, Seats};
use oxetcd_tests::places::{Reference, go_etcd, our_etcd};
use oxetcd_tests::process::Launch;
use oxetcd_tests::temp::TempDir;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;
use tools::{Said, ask, insist, our_etcdctl, words};

const DOCUMENT: &str = include_str!("../../docs/operations/migrate.md");

/// Returns the commands of the first code block under `heading`, without comments.
fn commands(heading: &str) -> Vec<String> {
    let (_, section) = DOCUMENT.split_once(&format!("\n## {heading}\n")).expect("the section is missing from the document");
    let section = section.split("\n## ").next().expect("split yields at least one item");
    let (_, block) = section.split_once("```\n").expect("the section has no code block");
    let (block, _) = block.split_once("```").expect("unterminated code block");
    let lines = block.lines().map(|line| line.split(" #").next().expect("split yields at least one item").trim().to_owned());
    lines.filter(|line| !line.is_empty()).collect()
}

/// A placeholder in the document and its value.
type Meaning = (&'static str, String);

struct Typist {
    seats: Seats,
    folder: TempDir,
    etcdctl: PathBuf,
}

impl Typist {
    fn new(name: &str, binary: &std::path::Path) -> Typist {
        let folder = TempDir::for_cluster(name);
        let seats = Seats::found(&vec![binary.to_owned(); 3], folder.path(), &[]);
        Typist { seats, folder, etcdctl: our_etcdctl() }
    }

    fn endpoints(&self) -> String {
        self.seats.urls().iter().map(|url| url.trim_start_matches("http://").to_owned()).collect::<Vec<_>>().join(",")
    }

    /// Runs an `etcdctl` command from the document, asserts success and returns its stdout.
    fn etcdctl(&self, line: &str, meanings: &[Meaning]) -> String {
        let one = self.endpoints().split(',').next().expect("no member is running").to_owned();
        let mut line = line.replace("--endpoints=A,B,C", &format!("--endpoints={}", self.endpoints()));
        line = line.replace("--endpoints=A ", &format!("--endpoints={one} "));
        for (what, meaning) in meanings {
            line = line.replace(what, meaning);
        }
        assert!(!line.contains('<'), "{line}: unresolved placeholder");
        let arguments: Vec<String> = words(&line).into_iter().skip(1).collect();
        // Retry, because membership changes are rejected until the peers have been connected for 5 s.
        let until = Instant::now() + PATIENCE;
        let said = loop {
            let said = insist(|| ask(&self.etcdctl, self.folder.path(), &[], &arguments, b""));
            if !said.err.contains("unhealthy cluster") || Instant::now() > until {
                break said;
            }
        };
        assert_eq!(said.code, Some(0), "{line}: {said:?}\n{}", self.seats.logs());
        assert_equal_hashes(&line, &said);
        said.out
    }

    async fn before(&self) {
        for n in 0..20 {
            self.seats.put_soon(n % 3, &format!("k{n}")).await;
        }
        self.seats.agree().await;
        commands("Before").iter().for_each(|line| drop(self.etcdctl(line, &[])));
    }

    /// Returns the indexes of the running members, with the leader last.
    async fn leader_last(&self) -> Vec<usize> {
        let leader = self.seats.leader().await;
        let running = self.seats.running().into_iter();
        let mut seats: Vec<usize> = running.filter(|n| *n != leader).collect();
        seats.push(leader);
        seats
    }

    /// Replaces the binary of member `n` by following the document's in-place steps.
    async fn exchange(&mut self, n: usize, program: &std::path::Path) {
        for line in commands("In place, one member after the other") {
            if line.starts_with("kill -TERM") {
                self.seats.stop(n);
            } else if line == "<the same command line with our etcd>" {
                self.seats.launch(n).binary = program.to_owned();
                self.seats.start(n);
                self.seats.agree().await;
            } else {
                let this = self.seats.url(n).replace("http://", "");
                self.etcdctl(&line, &[("<this member>", this)]);
            }
        }
    }
}

/// If `line` is a `hashkv` command, asserts that all members report the same hash and revision. Go etcd 3.5 reports revision 0, which is ignored.
fn assert_equal_hashes(line: &str, said: &Said) {
    if !line.contains("hashkv") {
        return;
    }
    let rows: Vec<Vec<&str>> = said
        .out
        .lines()
        .filter(|row| row.contains("127.0.0.1"))
        .map(|row| row.split(['│', '|']).map(str::trim).filter(|cell| !cell.is_empty()).skip(1).collect())
        .collect();
    let column = |n: usize| rows.iter().map(|row| row[n]).filter(|cell| *cell != "0").collect::<BTreeSet<_>>();
    assert!(rows.len() == 3 && column(0).len() == 1 && column(1).len() <= 1, "{}", said.out);
}

fn reference() -> Option<Reference> {
    Reference::find()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gos_members_become_ours_in_place_and_with_a_fresh_one() {
    let Some(reference) = reference() else { return };
    let mut typist = Typist::new("migrate", &reference.program("3.7", "etcd"));
    typist.before().await;
    for n in typist.leader_last().await {
        typist.exchange(n, &our_etcd()).await;
    }
    with_a_fresh_member(&mut typist).await;
}

/// Follows the document's steps for replacing a member with one on a new machine.
async fn with_a_fresh_member(typist: &mut Typist) {
    let old = typist.leader_last().await[0];
    let id = format!("{:x}", typist.seats.id(old).await);
    let fresh = Launch::new(&our_etcd(), &typist.folder.join("fresh"));
    let mut printed = String::new();
    for line in commands("With a fresh member") {
        if let Some(flags) = line.strip_prefix("etcd ") {
            let cluster =
                printed.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=")).expect("member add did not print the variable");
            let flags =
                flags.replace("<name>", "fresh").replace("<as member add printed it>", cluster.trim_matches('"'));
            let flags: Vec<&str> = flags.trim_end_matches(" …").split(' ').collect();
            let server = fresh.clone().with_flags(&flags).try_start().unwrap_or_else(|refusal| panic!("{refusal}"));
            let until = Instant::now() + PATIENCE;
            while !typist.etcdctl("etcdctl --endpoints=A,B,C member list", &[]).contains("started, fresh") {
                assert!(Instant::now() < until, "{}", server.log());
            }
            // The health check does a linearizable read, which ensures that the new member has caught up.
            let fresh = server.client_url().replace("http://", "");
            typist.etcdctl("etcdctl --endpoints=<this member> endpoint health", &[("<this member>", fresh.clone())]);
            let all = format!("{},{fresh}", typist.endpoints());
            typist.etcdctl("etcdctl --endpoints=<all> endpoint hashkv -w table", &[("<all>", all)]);
            return;
        }
        let meanings =
            [("<id of the old member>", id.clone()), ("<name>", "fresh".into()), ("http://NEW:2380", fresh.peer_url())];
        printed = typist.etcdctl(&line, &meanings);
        if line.contains("member remove") {
            typist.seats.stop(old);
        }
    }
    panic!("the document starts no member");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn our_members_become_members_of_go_3_6_and_then_3_5() {
    let Some(_) = reference() else { return };
    let mut typist = Typist::new("back", &our_etcd());
    typist.before().await;
    for version in ["3.6", "3.5"] {
        let Some(go) = go_etcd(version) else { return };
        go_back(&mut typist, version, &go).await;
    }
}

/// Downgrades the cluster by one minor version and switches all members to `program`.
async fn go_back(typist: &mut Typist, version: &str, program: &std::path::Path) {
    for line in commands("Back to Go 3.6, and then 3.5") {
        let (line, until) = (line.replace("3.6", version), Instant::now() + PATIENCE);
        // Expect six matches: the storage version and the downgrade target of each of the three members.
        let told = format!("{version}.0");
        while typist.etcdctl(&line, &[]).matches(&told).count() < 6 && line.contains("endpoint status") {
            assert!(Instant::now() < until, "the storage version did not change\n{}", typist.seats.logs());
        }
    }
    for n in typist.leader_last().await {
        typist.exchange(n, program).await;
    }
    // The downgrade completes once the last member runs the older version.
    let until = Instant::now() + PATIENCE;
    let leader = typist.seats.leader().await;
    assert!(typist.seats.server(leader).wait_for_log("the cluster has been downgraded", PATIENCE));
    while typist.etcdctl("etcdctl --endpoints=A,B,C endpoint status -w json", &[]).contains("\"enabled\":true") {
        assert!(Instant::now() < until, "{}", typist.seats.logs());
    }
}
