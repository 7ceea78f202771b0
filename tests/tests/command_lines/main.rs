//! Compares etcdctl and etcdutl with their Go 3.7.5 counterparts. The scenarios in `testdata/command_lines/` cover every command and flag. Stdout and the exit code must match exactly; stderr must match after removing times and addresses. Requires `OXETCD_REFERENCE`.
//!
//! The two tools' servers use the same name, cluster token and advertised URLs, so their IDs are equal. Each command runs with one output format, chosen round-robin. Set `OXETCD_FORMATS=all` to run each with every format.

mod help;
mod play;
mod table;
#[path = "../tools/mod.rs"]
mod tools;

use help::{commands, flags, left_out, variables_left_out};
use oxetcd_tests::places::{Reference, our_etcd, read_source};
use oxetcd_tests::process::{Launch, Server, free_ports, stdout_of};
use oxetcd_tests::temp::{TempDir, copy_dir};
use play::{Answer, Side};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use table::{FORMATS, Line, Scene, scenes};
use tools::{ask, our_etcdctl, our_etcdutl, words};

/// Number of retries when the two tools' outputs differ against a shared server, whose state may change between the two runs.
const REPEATS: usize = 3;

/// Returns the number of output formats to run each command with.
fn rounds() -> usize {
    match std::env::var("OXETCD_FORMATS").as_deref() {
        Ok("all") => FORMATS.len(),
        Ok(other) => panic!("invalid OXETCD_FORMATS value {other:?}: only `all` is supported"),
        Err(_) => 1,
    }
}

/// Results of comparing the two tools' outputs.
#[derive(Default)]
struct Tally {
    equal: usize,
    differ_on_purpose: usize,
    faults: Vec<String>,
}

impl Tally {
    fn judge(&mut self, scene: &Scene, line: &Line, round: usize, theirs: &Answer, ours: &Answer) {
        match (&line.marks.differs, theirs == ours) {
            (None, true) => self.equal += 1,
            (Some(_), false) => self.differ_on_purpose += 1,
            (None, false) => {
                let typed = line.typed(round).join(" ");
                let (typed, input) = (format!("[{}] {} ({typed})", scene.name, line.text), &line.input);
                self.faults.push(format!("{typed} < {input:?}\n== Go ==\n{theirs:?}== ours ==\n{ours:?}"));
            }
            (Some(row), true) => self.faults.push(format!("[{}] {}: outputs match, but the line is marked as a known difference: {row}", scene.name, line.text)),
        }
    }

    fn end(self, what: &str) {
        println!("{what}: {} equal, {} different on purpose", self.equal, self.differ_on_purpose);
        let (count, faults) = (self.faults.len(), self.faults.join("\n\n"));
        assert!(count == 0, "{count} command lines differ:\n{faults}");
    }
}

/// Starts a server. Unless `has_own_ids` is set, it advertises fixed URLs so that its member and cluster IDs are deterministic.
fn server(folder: &TempDir, has_own_ids: bool) -> Server {
    let mut launch = Launch::new(&our_etcd(), &folder.join("data"));
    // Use the minimum bcrypt cost so that commands do not time out.
    launch.flags.push("--bcrypt-cost=4".to_owned());
    if !has_own_ids {
        let peer = "http://127.0.0.1:2380";
        launch.initial_cluster = false;
        launch.flags.extend([
            format!("--initial-cluster=default={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            "--advertise-client-urls=http://127.0.0.1:2379".to_owned(),
        ]);
    }
    launch.start()
}

/// Runs the named scenarios with both etcdctl implementations and compares the outputs.
fn converse(names: &[&str]) {
    let Some(reference) = Reference::find() else { return };
    let programs = [reference.program("3.7", "etcdctl"), our_etcdctl()];
    let mut tally = Tally::default();
    let all = scenes("etcdctl");
    for name in names {
        let scene = all.iter().find(|scene| scene.name == *name).unwrap_or_else(|| panic!("no scenario named [{name}]"));
        for round in 0..rounds() {
            if scene.one_server {
                converse_with_one_server(&programs, scene, round, &mut tally);
            } else {
                converse_apart(&programs, scene, round, &mut tally);
            }
        }
    }
    tally.end(&names.join(", "));
}

/// Runs a scenario with a separate server for each tool.
fn converse_apart(programs: &[PathBuf; 2], scene: &Scene, round: usize, tally: &mut Tally) {
    let folders = [TempDir::new("lines-go"), TempDir::new("lines-ours")];
    let servers = folders.each_ref().map(|folder| server(folder, false));
    let dead = nobody();
    let mut sides = [0, 1].map(|n| {
        let endpoint = servers[n].client_address();
        Side::new(programs[n].clone(), folders[n].path().to_owned(), &endpoint, &dead)
    });
    for line in &scene.lines {
        let [theirs, ours] = both(&mut sides, line, round);
        tally.judge(scene, line, round, &theirs, &ours);
    }
}

/// Runs a scenario with both tools against the same server.
fn converse_with_one_server(programs: &[PathBuf; 2], scene: &Scene, round: usize, tally: &mut Tally) {
    let folders = [TempDir::new("lines-go"), TempDir::new("lines-ours")];
    let server = server(&folders[0], true);
    let (endpoint, dead) = (server.client_address(), nobody());
    let mut sides = [0, 1].map(|n| Side::new(programs[n].clone(), folders[n].path().to_owned(), &endpoint, &dead));
    for line in &scene.lines {
        if line.marks.makes_ready {
            let said = sides[0].play(line, round);
            assert_eq!(said.code, Some(0), "{}: {said:?}", line.text);
            continue;
        }
        let [mut theirs, mut ours] = both(&mut sides, line, round);
        // Retry, because the server's state may change between the two runs, for example when it flushes the backend.
        for _ in 0..REPEATS {
            if theirs == ours || line.marks.differs.is_some() {
                break;
            }
            [theirs, ours] = both(&mut sides, line, round);
        }
        tally.judge(scene, line, round, &theirs, &ours);
    }
}

/// Runs a command with both tools concurrently. Returns Go's output first.
fn both(sides: &mut [Side; 2], line: &Line, round: usize) -> [Answer; 2] {
    let [go, ours] = sides;
    std::thread::scope(|scope| {
        let theirs = scope.spawn(|| go.play(line, round));
        let ours = ours.play(line, round);
        [theirs.join().expect("the thread panicked"), ours]
    })
}

/// Returns a local address with no listener.
fn nobody() -> String {
    format!("127.0.0.1:{}", free_ports().0)
}

#[test]
fn keys_transactions_and_leases() {
    converse(&["keys", "transactions", "leases"]);
}

#[test]
fn watches_locks_and_elections() {
    converse(&["watches", "locks and elections", "checks and mirrors"]);
}

#[test]
fn endpoints_and_members() {
    converse(&["endpoints", "members"]);
}

#[test]
fn users_and_authentication() {
    converse(&["users", "authentication"]);
}

#[test]
fn words_flags_and_variables() {
    converse(&["words", "flags and variables"]);
}

/// Creates etcdutl's input files: a populated data directory, a valid database snapshot, one without its checksum, and an empty one.
fn files() -> TempDir {
    let folder = TempDir::new("lines-files");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let endpoint = server.client_address();
    let says = |line: &str| {
        let said = ask(&our_etcdctl(), folder.path(), &[], &words(&format!("--endpoints={endpoint} {line}")), b"");
        assert_eq!(said.code, Some(0), "{line}: {said:?}");
    };
    (0..30).for_each(|n| says(&format!("put key{} value{n}", n % 7)));
    says("lease grant 1000");
    says("del key3");
    says("compaction 19 --physical");
    says("put last one");
    says("snapshot save image.db");
    server.stop();
    let image = std::fs::read(folder.join("image.db")).expect("failed to read the file");
    let write = |name: &str, bytes: &[u8]| std::fs::write(folder.join(name), bytes).expect("failed to write the file");
    write("bare.db", &image[..image.len() - 32]);
    write("empty.db", b"");
    folder
}

#[test]
fn files_of_etcdutl() {
    let Some(reference) = Reference::find() else { return };
    let programs = [reference.program("3.7", "etcdutl"), our_etcdutl()];
    let (source, mut tally) = (files(), Tally::default());
    for scene in &scenes("etcdutl") {
        for round in 0..rounds() {
            let folders = [TempDir::new("lines-go"), TempDir::new("lines-ours")];
            folders.iter().for_each(|folder| copy_dir(source.path(), folder.path()).expect("failed to copy the directory"));
            let mut sides = [0, 1].map(|n| Side::new(programs[n].clone(), folders[n].path().to_owned(), "", "nobody"));
            for line in &scene.lines {
                let [theirs, ours] = both(&mut sides, line, round);
                tally.judge(scene, line, round, &theirs, &ours);
            }
        }
    }
    tally.end("etcdutl");
}

/// Flags and environment variables that the scenarios do not cover, each with the reason.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("--discovery-srv", "queries the host's DNS server"),
    ("ETCDCTL_DISCOVERY_SRV", "queries the host's DNS server"),
];

#[test]
fn the_tables_leave_nothing_out() {
    let Some(reference) = Reference::find() else { return };
    for (tool, ours) in [("etcdctl", our_etcdctl()), ("etcdutl", our_etcdutl())] {
        let go = reference.program("3.7", tool);
        let (theirs, ours) = (commands(&go), commands(&ours));
        for (path, flags) in &theirs {
            let missing: Vec<_> = ours.get(path).map_or(flags.clone(), |own| flags - own).into_iter().collect();
            assert!(ours.contains_key(path) && missing.is_empty(), "{tool} {path}: oxetcd lacks {missing:?}");
        }
        let page = if tool == "etcdctl" { "options" } else { "--help" };
        let global = flags(&stdout_of(Command::new(&go).arg(page)));
        assert!(theirs.len() > 5 && global.len() > 1, "{tool}: {theirs:?} {global:?}");
        let table = scenes(tool);
        let mut left = left_out(&theirs, &global, &table);
        let mut excused: BTreeSet<&str> = BTreeSet::new();
        if tool == "etcdctl" {
            left.extend(variables_left_out(&global, &table));
            excused.extend(EXCEPTIONS.iter().map(|(what, _)| *what));
        }
        let left: BTreeSet<&str> = left.iter().map(String::as_str).collect();
        assert_eq!(left, excused, "{tool}: untested commands and flags differ from the list of exceptions");
    }
}

#[test]
fn differences_have_a_row_in_compat() {
    let compat = read_source("docs/COMPAT.md");
    let (_, rows) = compat.split_once("## Command lines\n").expect("docs/COMPAT.md has `Command lines`");
    let rows = rows.split("\n## ").next().unwrap_or(rows);
    for tool in ["etcdctl", "etcdutl"] {
        for line in scenes(tool).iter().flat_map(|scene| &scene.lines) {
            let Some(row) = &line.marks.differs else { continue };
            let first = |line: &str| line.split(" | ").next().is_some_and(|cell| cell.contains(row.as_str()));
            assert!(rows.lines().any(first), "no row {row:?} for {tool} {}", line.text);
        }
    }
}
