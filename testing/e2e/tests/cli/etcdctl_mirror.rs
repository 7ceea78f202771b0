//! Compares `make-mirror` with Go etcdctl 3.7.5. Each tool mirrors one three-member Go etcd cluster
//! to its own server, and both must end up with the same keys, values and revisions. Requires
//! `OXETCD_REFERENCE`.

use crate::tools::{
    RunningTool, ToolOutput, mask_output, our_etcdctl, retry_on_election, run_tool, split_args,
    wait_until,
};
use oxetcd_e2e::cluster::Cluster;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use std::path::PathBuf;

/// An etcdctl binary and the server that it mirrors to.
struct Mirror {
    tool: PathBuf,
    destination: Server,
}

struct Mirrors {
    sides: [Mirror; 2],
    source: Cluster,
    go: PathBuf,
    dir: TempDir,
}

impl Mirrors {
    fn new() -> Option<Mirrors> {
        let reference = Reference::find()?;
        let dir = TempDir::for_cluster("mirror");
        let go = reference.program("3.7", "etcdctl");
        let members = dir.join("members");
        std::fs::create_dir(&members).expect("failed to create the directory");
        let source = Cluster::bootstrap(&reference.program("3.7", "etcd"), &members, 3);
        let side = |tool: PathBuf, name: &str| Mirror {
            tool,
            destination: Launch::new(&oxetcd_binary(), &dir.join(name)).start(),
        };
        let sides = [side(go.clone(), "go"), side(our_etcdctl(), "ours")];
        Some(Mirrors { sides, source, go, dir })
    }

    /// Runs Go etcdctl against `endpoint`, asserts success and returns its stdout.
    fn run_at(&self, endpoint: &str, line: &str, input: &str) -> String {
        let line = format!("--endpoints={endpoint} {line}");
        let output = retry_on_election(|| {
            run_tool(&self.go, self.dir.path(), &[], &split_args(&line), input.as_bytes())
        });
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.out
    }

    /// Runs mutating commands against the source cluster.
    fn change(&self, lines: &[&str]) {
        lines.iter().for_each(|line| drop(self.run_at(&self.source.endpoints(), line, "")));
    }

    /// Returns all keys of a destination server, with values and revisions, as JSON.
    fn copied(&self, side: &Mirror) -> String {
        mask_output(
            &self.run_at(&side.destination.client_address(), "get '' --prefix -w json", ""),
            &[],
        )
    }

    /// Waits until both `make-mirror` processes (Go's and oxetcd's) have copied `key` to their
    /// destination servers.
    fn wait_for(&self, key: &str) {
        for side in &self.sides {
            let endpoint = side.destination.client_address();
            wait_until(key, || {
                (!self.run_at(&endpoint, &format!("get {key}"), "").is_empty()).then_some(())
            });
        }
    }

    /// Runs `make-mirror` with Go's etcdctl and oxetcd's, applies `changes` to the source cluster,
    /// and asserts that the two destinations have the same data. The key `first` appearing at a
    /// destination signals the end of the initial sync, and `last` signals the final change.
    fn compare(&self, flags: &str, first: Option<&str>, changes: &[&str], last: &str) {
        self.compare_with_flags([flags, flags], first, changes, last);
    }

    /// Like `compare`, but with separate flags for Go etcdctl (first) and oxetcd's etcdctl
    /// (second).
    fn compare_with_flags(
        &self,
        flags: [&str; 2],
        first: Option<&str>,
        changes: &[&str],
        last: &str,
    ) {
        let source = self.source.endpoints();
        let running = [0, 1].map(|n| {
            let (side, flags) = (&self.sides[n], flags[n]);
            let line = format!("make-mirror {flags} {}", side.destination.client_address());
            RunningTool::start(&side.tool, &source, &line)
        });
        first.iter().for_each(|key| self.wait_for(key));
        self.change(changes);
        self.wait_for(last);
        let [go_result, ours] = self.sides.each_ref().map(|side| self.copied(side));
        assert!(ours.contains("\"kvs\""), "{ours}");
        assert_eq!(go_result, ours, "make-mirror {flags:?}");
        // Stop both `make-mirror` processes. SIGINT must terminate them by signal, so neither has
        // an exit code.
        assert_eq!(running.map(RunningTool::interrupt), [None, None], "make-mirror {flags:?}");
        for side in &self.sides {
            self.run_at(&side.destination.client_address(), "del '' --prefix", "");
        }
    }

    /// Asserts that a command fails with the same output from Go's etcdctl and oxetcd's.
    fn compare_failure(&self, line: &str) {
        let [go_result, ours] = self.sides.each_ref().map(|side| {
            let endpoint = side.destination.client_address();
            let line = format!(
                "--endpoints={} {}",
                self.source.endpoints(),
                line.replace("DESTINATION", &endpoint)
            );
            let output = run_tool(&side.tool, self.dir.path(), &[], &split_args(&line), b"");
            ToolOutput { err: mask_output(&output.err, &[(endpoint, "DESTINATION")]), ..output }
        });
        assert_eq!(go_result, ours, "{line}");
        assert_ne!(ours.code, Some(0), "{line}");
    }
}

#[test]
fn mirrored_data_matches_go() {
    oxetcd_e2e::long_test!();
    let Some(mirrors) = Mirrors::new() else { return };
    let pairs: Vec<String> = (0..2100).map(|n| format!("put bulk/{n:04} {n}")).collect();
    for part in pairs.chunks(100) {
        mirrors.run_at(&mirrors.source.endpoints(), "txn", &format!("\n{}\n\n\n", part.join("\n")));
    }
    mirrors.change(&["put a/1 one", "put a/2 two", "put a/a/3 three", "put b x"]);
    // Mirror all keys. Copying the 2100 existing keys takes three paginated Range requests, after
    // which `make-mirror` must follow live changes.
    mirrors.compare(
        "",
        Some("bulk/2099"),
        &["put a/4 four", "del a/1", "put a/2 again", "put z last"],
        "z",
    );

    let revision = mirrors.run_at(&mirrors.source.endpoints(), "get b -w fields", "");
    let revision = revision
        .lines()
        .find_map(|line| line.strip_prefix("\"Revision\" : "))
        .expect("no revision in the output")
        .to_owned();
    let mut equal = 1;
    // Each case lists the `make-mirror` flags, the destination key that signals the end of the
    // initial sync, and the destination prefix of the marker key `a/end<n>`, which the test writes
    // last.
    for (flags, first, last) in [
        ("--prefix a/", Some("a/a/3"), "a/end"),
        ("--prefix a/ --dest-prefix b/", Some("b/a/3"), "b/end"),
        ("--prefix a/ --dest-prefix a/a/", Some("a/a/a/3"), "a/a/end"),
        ("--prefix a/ --no-dest-prefix", Some("a/3"), "end"),
        ("--dest-prefix all/", Some("all/z"), "all/a/end"),
        ("--rev=1 --prefix a/ --max-txn-ops=3", Some("a/a/3"), "a/end"),
        ("--rev=REVISION --prefix a/ --dest-prefix a/ --max-txn-ops=0", None, "a/end"),
        ("--rev=REVISION --prefix a/ --no-dest-prefix", None, "end"),
        ("--rev=REVISION --max-txn-ops=2", None, "a/end"),
    ] {
        // Input for `etcdctl txn` that changes several keys in one revision, including one outside
        // the mirrored prefix `a/`.
        let many =
            format!("\nput a/5 {equal}\nput a/6 x\nput a/7 x\nput a/8 x\nput b {equal}\n\n\n");
        let flags = flags.replace("REVISION", &revision);
        if first.is_none() {
            mirrors.run_at(&mirrors.source.endpoints(), "txn", &many);
        }
        let changes = ["del a/5", &format!("put a/9 {equal}"), &format!("put a/end{equal} x")];
        mirrors.compare(&flags, first, &changes, &format!("{last}{equal}"));
        equal += 1;
    }
    // With `--rev`, Go's `make-mirror` strips `--prefix` from the mirrored keys unless
    // `--dest-prefix` is given. oxetcd's keeps the prefix, so only Go's needs that flag for the
    // results to match.
    let plain = format!("--rev={revision} --prefix a/");
    let explicit = format!("{plain} --dest-prefix a/");
    mirrors.compare_with_flags([&explicit, &plain], None, &["put a/last x"], "a/last");
    let large = "\nput a/5 x\nput a/6 x\nput a/7 x\ndel a/8\nput b x\n\n\n";
    mirrors.compare_txn("--prefix a/ --max-txn-ops=2", "a/a/3", large, "a/7");
    println!("make-mirror: {} equal copies", equal + 1);
}

impl Mirrors {
    /// Like [`Mirrors::compare`], but changes the source in a single transaction.
    fn compare_txn(&self, flags: &str, first: &str, txn: &str, last: &str) {
        self.change(&[&format!("del {last}")]);
        let source = self.source.endpoints();
        let running = self.sides.each_ref().map(|side| {
            let line = format!("make-mirror {flags} {}", side.destination.client_address());
            RunningTool::start(&side.tool, &source, &line)
        });
        self.wait_for(first);
        self.run_at(&source, "txn", txn);
        self.change(&["put a/zzz end"]);
        self.wait_for(last);
        self.wait_for("a/zzz");
        let [go_result, ours] = self.sides.each_ref().map(|side| self.copied(side));
        assert_eq!(go_result, ours, "make-mirror {flags}");
        drop(running);
    }
}

#[test]
fn mirror_errors_match_go() {
    oxetcd_e2e::long_test!();
    let Some(mirrors) = Mirrors::new() else { return };
    mirrors.change(&["put a 1", "put a 2", "put a 3", "compaction 4"]);
    let lines = [
        "make-mirror",
        "make-mirror a b",
        "make-mirror --dest-prefix=a --no-dest-prefix DESTINATION",
        "make-mirror --rev=2 DESTINATION",
        "make-mirror --rev=2 --dest-user=root:x DESTINATION",
        "make-mirror --rev=2 --dest-user=root --dest-password=x DESTINATION",
        "make-mirror --rev=2 --dest-user=root: DESTINATION",
        "make-mirror --dest-cert=x DESTINATION",
        "make-mirror --dest-key=x DESTINATION",
        "make-mirror --dest-cacert=no-such-file DESTINATION",
        "-w foo make-mirror DESTINATION",
    ];
    lines.iter().for_each(|line| mirrors.compare_failure(line));
    println!("make-mirror: {} identical errors", lines.len());
}
