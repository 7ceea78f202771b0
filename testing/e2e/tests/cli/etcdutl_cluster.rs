//! Compares etcdutl with Go etcdutl 3.7.5 for multi-member restores and storage version migrations.
//! Requires `OXETCD_REFERENCE`.

use crate::tools::{
    ToolOutput, normalize_etcdutl, our_etcdctl, our_etcdutl, retry_on_election, run_tool,
    split_args, wait_until,
};
use oxetcd_e2e::cluster::{Cluster, initial_cluster, plan};
use oxetcd_e2e::paths::Reference;
use oxetcd_e2e::process::{Launch, run, text};
use oxetcd_e2e::temp::{TempDir, copy_dir};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A working directory shared by both etcdutl implementations.
struct Fixture {
    reference: Reference,
    dir: TempDir,
}

impl Fixture {
    /// Populates a Go etcd server, leaving its data directory in `source` and a database snapshot
    /// in `image.db`.
    fn new(label: &str) -> Option<Fixture> {
        let fixture = Fixture { reference: Reference::find()?, dir: TempDir::for_cluster(label) };
        let server = Launch::new(&fixture.etcd(), &fixture.dir.join("source")).start();
        let go = fixture.reference.program("3.7", "etcdctl");
        let lines = (0..20).map(|n| format!("put key{} value{n}", n % 7));
        let end = [
            "del key3".to_owned(),
            "compaction 9 --physical".to_owned(),
            "snapshot save image.db".to_owned(),
        ];
        // Wait for Go etcd to persist its storage version, which happens shortly after it starts
        // serving. A data directory without a storage version would be treated as etcd 3.5's.
        assert!(server.wait_for_log(
            "\"new-storage-version\":\"3.7.0\"",
            std::time::Duration::from_secs(120)
        ));
        for line in lines.chain(end) {
            fixture.succeeds(&go, &format!("--endpoints={} {line}", server.client_address()));
        }
        server.stop();
        Some(fixture)
    }

    fn etcd(&self) -> PathBuf {
        self.reference.program("3.7", "etcd")
    }

    fn etcdutl(&self, tool: &str) -> PathBuf {
        match tool {
            "go" => self.reference.program("3.7", "etcdutl"),
            _ => our_etcdutl(),
        }
    }

    fn run(&self, program: &Path, line: &str) -> ToolOutput {
        run_tool(program, self.dir.path(), &[], &split_args(line), b"")
    }

    fn succeeds(&self, program: &Path, line: &str) -> String {
        let output = retry_on_election(|| self.run(program, line));
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.out
    }

    /// Returns Go etcdutl's `snapshot status` of a backend, which includes a hash of all its
    /// contents.
    fn content(&self, data: &str) -> String {
        self.succeeds(
            &self.etcdutl("go"),
            &format!("snapshot status {data}/member/snap/db -w json"),
        )
    }

    /// Returns a WAL's metadata, hard state, entries and snapshot records, as printed by Go's
    /// `etcd-dump-logs`.
    fn dump_wal(&self, data: &str) -> String {
        let dump = run(Command::new(self.reference.tool("etcd-dump-logs"))
            .current_dir(self.dir.path())
            .args(["-start-index=1", "-raw", data]));
        text(&dump.stdout)
    }
}

/// Restores the database snapshot for each member with Go's etcdutl and with oxetcd's, and asserts
/// equal output and files. The data directories are `<name><n>-go` and `<name><n>-ours`.
fn restore_with_both(fixture: &Fixture, name: &str, launches: &[Launch], extra_flags: &str) {
    for (n, launch) in (1..).zip(launches) {
        let line = format!(
            "snapshot restore image.db --name m{n} --initial-cluster {} --initial-cluster-token \
             token-9 --initial-advertise-peer-urls {} {extra_flags} --data-dir",
            initial_cluster(launches),
            launch.peer_url(),
        );
        let [go_result, ours] = ["go", "ours"].map(|tool| {
            let mut output = normalize_etcdutl(
                fixture.run(&fixture.etcdutl(tool), &format!("{line} {name}{n}-{tool}")),
            );
            output.err = output.err.replace(&format!("{name}{n}-{tool}"), "DATA");
            output
        });
        assert_eq!(go_result.code, Some(0), "{go_result:?}");
        assert_eq!(go_result, ours, "etcdutl {line}");
        let [go_result, ours] = ["go", "ours"].map(|tool| {
            let data = format!("{name}{n}-{tool}");
            (fixture.content(&data), fixture.dump_wal(&data), files(&fixture.dir.join(&data)))
        });
        assert_eq!(ours.1.matches("EntryConfChange").count(), launches.len(), "{}", ours.1);
        assert_eq!(go_result, ours, "{line}");
    }
}

/// Returns the sorted paths under a directory, each with its permission bits and file type.
fn files(dir: &Path) -> Vec<String> {
    let find = run(Command::new("find").current_dir(dir).args([".", "-printf", "%p %m %y\n"]));
    let mut names: Vec<String> = text(&find.stdout).lines().map(str::to_owned).collect();
    names.sort();
    names
}

/// Starts Go etcd members on the data directories restored by the given tools. Returns the keys,
/// members and hash that a client sees.
fn serve(
    fixture: &Fixture,
    name: &str,
    launches: &[Launch],
    restored_by: [&str; 3],
) -> Vec<String> {
    let mut launches = launches.to_vec();
    for ((n, tool), launch) in (1..).zip(restored_by).zip(&mut launches) {
        launch.data_dir = fixture.dir.join(&format!("served-{name}{n}-{}", restored_by.join("-")));
        copy_dir(&fixture.dir.join(&format!("{name}{n}-{tool}")), &launch.data_dir)
            .expect("failed to copy the directory");
        launch.flags.push("--initial-cluster-token=token-9".into());
    }
    let cluster =
        Cluster::start(&launches).unwrap_or_else(|e| panic!("restored by {restored_by:?}: {e}"));
    let go = fixture.reference.program("3.7", "etcdctl");
    let etcdctl =
        |line: &str| fixture.succeeds(&go, &format!("--endpoints={} {line}", cluster.endpoints()));
    let hash = |member: &Value| {
        (member["HashKV"]["hash"].as_u64(), member["HashKV"]["hash_revision"].as_u64())
    };
    let mut found: Vec<String> =
        ["get '' --prefix", "member list", "put more x", "get more -w fields"]
            .map(|line| {
                let output = etcdctl(line);
                let lines = output.lines().filter(|line| {
                    !line.starts_with("\"RaftTerm\"") && !line.starts_with("\"MemberID\"")
                });
                lines.collect::<Vec<_>>().join("\n")
            })
            .to_vec();
    // Retry, because a lagging member may not have applied the put yet.
    let hashes = wait_until("all members to reach the same revision", || {
        let output: Value =
            serde_json::from_str(&etcdctl("endpoint hashkv -w json")).expect("invalid JSON");
        let hashes: Vec<_> =
            output.as_array().expect("expected a JSON array").iter().map(hash).collect();
        hashes.iter().all(|(_, revision)| *revision == hashes[0].1).then_some(hashes)
    });
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
    found.push(format!("{:?}", hashes[0]));
    found
}

#[test]
fn members_restored_by_either_tool_are_one_cluster() {
    oxetcd_e2e::long_test!();
    let Some(fixture) = Fixture::new("utl-cluster") else { return };
    for (name, extra_flags) in [("plain", ""), ("raised", "--bump-revision 1000 --mark-compacted")]
    {
        let launches = plan(&fixture.etcd(), fixture.dir.path(), 3);
        restore_with_both(&fixture, name, &launches, extra_flags);
        let mixes = [["go", "go", "go"], ["ours", "ours", "ours"], ["ours", "go", "ours"]];
        let found = mixes.map(|restored_by| serve(&fixture, name, &launches, restored_by));
        assert!(found[0][0].contains("key6") && !found[0][0].contains("key3"), "{found:#?}");
        assert!(found[0] == found[1] && found[0] == found[2], "{found:#?}");
    }
    println!("restore: two clusters of three, each restored in three ways");
}

#[test]
fn restore_warns_unless_revision_is_bumped() {
    oxetcd_e2e::long_test!();
    let Some(fixture) = Fixture::new("utl-warning") else { return };
    let restore = |data: &str, extra_flags: &str| {
        let output = fixture.run(
            &our_etcdutl(),
            &format!("snapshot restore image.db --data-dir {data} {extra_flags}"),
        );
        assert_eq!((output.code, output.out.as_str()), (Some(0), ""), "{output:?}");
        output.err
    };
    let plain = restore("a", "");
    assert!(
        plain.contains("WARNING: the restored cluster resumes at revision 22.")
            && plain.contains("--bump-revision")
    );
    assert!(!restore("b", "--bump-revision 1000 --mark-compacted").contains("WARNING"));
    let old = fixture.run(&our_etcdctl(), "snapshot restore image.db --data-dir c");
    assert!(old.code == Some(0) && old.err.contains("WARNING: "), "{old:?}");
}

#[test]
fn migrate_matches_go() {
    oxetcd_e2e::long_test!();
    let Some(fixture) = Fixture::new("utl-migrate") else { return };
    let dir = |name: &str| fixture.dir.join(name);
    let copy = |from: &str, to: &str| {
        copy_dir(&dir(from), &dir(to)).expect("failed to copy the directory")
    };
    for (name, missing) in [("no-log", "member/wal"), ("no-database", "member/snap/db")] {
        copy("source", name);
        let path = dir(name).join(missing);
        if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }
            .expect("failed to remove the path");
    }
    for (from, version, to) in [("source", "3.6", "six"), ("source", "3.5", "five")] {
        copy(from, to);
        fixture.succeeds(
            &fixture.etcdutl("go"),
            &format!("migrate --data-dir {to} --target-version {version}"),
        );
    }
    copy("source", "nine");
    fixture
        .succeeds(&fixture.etcdutl("go"), "migrate --data-dir nine --target-version 3.9 --force");

    let mut equal = 0;
    for (data, flags) in [
        ("source", ""),
        ("source", "--target-version 3.6.0"),
        ("source", "--target-version 3"),
        ("source", "--target-version 3.x"),
        ("source", "--target-version 3.6-rc"),
        ("source", "--target-version 3.4"),
        ("source", "--target-version 3.4 --force"),
        ("source", "--target-version 2.9"),
        ("source", "--target-version 4.0"),
        ("source", "--target-version 4.0 --force"),
        ("source", "--target-version 3.8"),
        ("source", "--target-version 3.8 --force"),
        ("source", "--target-version 3.7"),
        ("source", "--target-version 3.6"),
        ("source", "--target-version 3.6 --force"),
        ("source", "--target-version 3.5"),
        ("six", "--target-version 3.5"),
        ("six", "--target-version 3.6"),
        ("six", "--target-version 3.7"),
        ("five", "--target-version 3.5"),
        ("five", "--target-version 3.6"),
        ("five", "--target-version 3.7"),
        ("five", "--target-version 3.9 --force"),
        ("nine", "--target-version 3.7"),
        ("nine", "--target-version 3.7 --force"),
        ("nine", "--target-version 3.5 --force"),
        ("no-database", "--target-version 3.6"),
        ("no-folder", "--target-version 3.6"),
    ] {
        let [go_result, ours] = ["go", "ours"].map(|tool| migrated(&fixture, tool, data, flags));
        // Compare only the first lines of a usage error, because flag descriptions may differ from
        // Go's.
        let rows = if flags.is_empty() { 3 } else { usize::MAX };
        let head = |(output, content): (ToolOutput, String)| {
            let err: Vec<String> = output.err.lines().take(rows).map(str::to_owned).collect();
            (output.code, output.out, err, content)
        };
        assert_eq!(head(go_result), head(ours), "migrate {data} {flags}");
        equal += 1;
    }
    let [go_result, ours] =
        ["go", "ours"].map(|tool| migrated(&fixture, tool, "no-log", "--target-version 3.6"));
    assert_eq!((go_result.0.code, &go_result.1), (ours.0.code, &ours.1));
    let expected = "Error: failed to get the lastest snapshot: ";
    assert!(go_result.0.err.contains(expected) && ours.0.err.contains(expected), "{ours:?}");
    println!("migrate: {} equal command lines", equal + 1);
}

/// Runs `migrate` on a copy of a data directory. Returns its output and the resulting backend's
/// `snapshot status`.
fn migrated(fixture: &Fixture, tool: &str, data: &str, flags: &str) -> (ToolOutput, String) {
    let target = fixture.dir.join("target");
    let _ = std::fs::remove_dir_all(&target);
    if fixture.dir.join(data).exists() {
        copy_dir(&fixture.dir.join(data), &target).expect("failed to copy the directory");
    }
    let output = normalize_etcdutl(
        fixture.run(&fixture.etcdutl(tool), &format!("migrate --data-dir target {flags}")),
    );
    let content = match target.join("member/snap/db").exists() {
        true => fixture.content("target"),
        false => String::new(),
    };
    (output, content)
}

/// Migrates a data directory down to 3.5 and back up to 3.7, then checks that Go etcd starts on it.
#[test]
fn go_server_starts_after_migration_round_trip() {
    oxetcd_e2e::long_test!();
    let Some(fixture) = Fixture::new("utl-served") else { return };
    let utl = our_etcdutl();
    let launch = Launch::new(&fixture.etcd(), &fixture.dir.join("source"));
    for version in ["3.6", "3.5", "3.6", "3.7"] {
        fixture.succeeds(&utl, &format!("migrate --data-dir source --target-version {version}"));
        let content: Value =
            serde_json::from_str(&fixture.content("source")).expect("invalid JSON");
        let stored = content["version"].as_str().expect("expected a JSON string");
        assert_eq!(stored, if version == "3.5" { String::new() } else { format!("{version}.0") });
    }
    let server = launch.try_start().unwrap_or_else(|e| panic!("{e}"));
    let go = fixture.reference.program("3.7", "etcdctl");
    let found = fixture.succeeds(&go, &format!("--endpoints={} get key6", server.client_address()));
    assert_eq!(found, "key6\nvalue13\n");
}
