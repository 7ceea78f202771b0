//! Compares etcdctl and etcdutl with their Go 3.7.5 counterparts. The scenarios in
//! `testdata/command_lines/` cover every command and flag. Stdout and the exit code must match
//! exactly; stderr must match after removing times and addresses. Requires `OXETCD_REFERENCE`.
//!
//! The two tools' servers use the same name, cluster token and advertised URLs, so their IDs are
//! equal. Each command runs with one output format, chosen round-robin. Set `OXETCD_FORMATS=all` to
//! run each with every format.

mod help;
mod runner;
mod table;

use crate::tools::{our_etcdctl, our_etcdutl, run_tool, split_args};
use help::{commands, flags, untested_commands_and_flags, untested_env_vars};
use oxetcd_e2e::paths::{Reference, oxetcd_binary, read_source};
use oxetcd_e2e::process::{Launch, Server, free_ports, stdout_of};
use oxetcd_e2e::temp::{TempDir, copy_dir};
use runner::{CommandOutput, Runner};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use table::{FORMATS, Line, Scenario, load_scenarios};

/// Number of times to rerun a command if Go's etcdctl and oxetcd's print different output for the
/// same server. The server's state may have changed between their requests.
const RETRIES: usize = 3;

/// Returns the number of output formats to run each command with.
fn rounds() -> usize {
    match std::env::var("OXETCD_FORMATS").as_deref() {
        Ok("all") => FORMATS.len(),
        Ok(other) => panic!("invalid OXETCD_FORMATS value {other:?}: only `all` is supported"),
        Err(_) => 1,
    }
}

/// Results of running the same command lines with Go's and oxetcd's etcdctl or etcdutl: the numbers
/// of matches and known differences, and the unexpected mismatches.
#[derive(Default)]
struct Tally {
    equal: usize,
    expected_differences: usize,
    mismatches: Vec<String>,
}

impl Tally {
    fn record(
        &mut self,
        scenario: &Scenario,
        line: &Line,
        round: usize,
        go_result: &CommandOutput,
        ours: &CommandOutput,
    ) {
        match (&line.marks.differs, go_result == ours) {
            (None, true) => self.equal += 1,
            (Some(_), false) => self.expected_differences += 1,
            (None, false) => {
                let command = line.args(round).join(" ");
                let (command, input) =
                    (format!("[{}] {} ({command})", scenario.name, line.text), &line.input);
                self.mismatches.push(format!(
                    "{command} < {input:?}\n== Go ==\n{go_result:?}== ours ==\n{ours:?}"
                ));
            }
            (Some(row), true) => self.mismatches.push(format!(
                "[{}] {}: outputs match, but the line is marked as a known difference: {row}",
                scenario.name, line.text
            )),
        }
    }

    fn finish(self, name: &str) {
        println!(
            "{name}: {} equal, {} different on purpose",
            self.equal, self.expected_differences
        );
        let (count, mismatches) = (self.mismatches.len(), self.mismatches.join("\n\n"));
        assert!(count == 0, "{count} command lines differ:\n{mismatches}");
    }
}

/// Starts a server. Unless `has_own_ids` is set, it advertises fixed URLs so that its member and
/// cluster IDs are deterministic.
fn server(dir: &TempDir, has_own_ids: bool) -> Server {
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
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
fn run_scenarios(names: &[&str]) {
    let Some(reference) = Reference::find() else { return };
    let programs = [reference.program("3.7", "etcdctl"), our_etcdctl()];
    let mut tally = Tally::default();
    let all = load_scenarios("etcdctl");
    for name in names {
        let scenario = all
            .iter()
            .find(|scenario| scenario.name == *name)
            .unwrap_or_else(|| panic!("no scenario named [{name}]"));
        for round in 0..rounds() {
            if scenario.shared_server {
                run_with_shared_server(&programs, scenario, round, &mut tally);
            } else {
                run_with_separate_servers(&programs, scenario, round, &mut tally);
            }
        }
    }
    tally.finish(&names.join(", "));
}

/// Runs a scenario's commands with Go's etcdctl and with oxetcd's, each against its own server, and
/// compares the outputs.
fn run_with_separate_servers(
    programs: &[PathBuf; 2],
    scenario: &Scenario,
    round: usize,
    tally: &mut Tally,
) {
    let dirs = [TempDir::new("lines-go"), TempDir::new("lines-ours")];
    let servers = dirs.each_ref().map(|dir| server(dir, false));
    let dead_endpoint = unused_address();
    let mut runners = [0, 1].map(|n| {
        let endpoint = servers[n].client_address();
        Runner::new(programs[n].clone(), dirs[n].path().to_owned(), &endpoint, &dead_endpoint)
    });
    for line in &scenario.lines {
        let [go_result, ours] = run_both(&mut runners, line, round);
        tally.record(scenario, line, round, &go_result, &ours);
    }
}

/// Runs a scenario's commands with Go's etcdctl and with oxetcd's against the same server, and
/// compares the outputs.
fn run_with_shared_server(
    programs: &[PathBuf; 2],
    scenario: &Scenario,
    round: usize,
    tally: &mut Tally,
) {
    let dirs = [TempDir::new("lines-go"), TempDir::new("lines-ours")];
    let server = server(&dirs[0], true);
    let (endpoint, dead_endpoint) = (server.client_address(), unused_address());
    let mut runners = [0, 1].map(|n| {
        Runner::new(programs[n].clone(), dirs[n].path().to_owned(), &endpoint, &dead_endpoint)
    });
    for line in &scenario.lines {
        if line.marks.is_setup {
            let output = runners[0].run(line, round);
            assert_eq!(output.code, Some(0), "{}: {output:?}", line.text);
            continue;
        }
        let [mut go_result, mut ours] = run_both(&mut runners, line, round);
        // Rerun the command if the outputs differ, because the server's state may change between
        // the requests of Go's etcdctl and oxetcd's, for example when it flushes the backend.
        for _ in 0..RETRIES {
            if go_result == ours || line.marks.differs.is_some() {
                break;
            }
            [go_result, ours] = run_both(&mut runners, line, round);
        }
        tally.record(scenario, line, round, &go_result, &ours);
    }
}

/// Runs a command line concurrently with Go's and oxetcd's version of the tool, and returns their
/// outputs in that order.
fn run_both(runners: &mut [Runner; 2], line: &Line, round: usize) -> [CommandOutput; 2] {
    let [go, ours] = runners;
    std::thread::scope(|scope| {
        let go_result = scope.spawn(|| go.run(line, round));
        let ours = ours.run(line, round);
        [go_result.join().expect("the thread panicked"), ours]
    })
}

/// Returns a local address with no listener.
fn unused_address() -> String {
    format!("127.0.0.1:{}", free_ports().0)
}

#[test]
fn keys_transactions_and_leases() {
    oxetcd_e2e::long_test!();
    run_scenarios(&["keys", "transactions", "leases"]);
}

#[test]
fn watches_locks_and_elections() {
    oxetcd_e2e::long_test!();
    run_scenarios(&["watches", "locks and elections", "checks and mirrors"]);
}

#[test]
fn endpoints_and_members() {
    oxetcd_e2e::long_test!();
    run_scenarios(&["endpoints", "members"]);
}

#[test]
fn users_and_authentication() {
    oxetcd_e2e::long_test!();
    run_scenarios(&["users", "authentication"]);
}

#[test]
fn arguments_flags_and_env_vars() {
    oxetcd_e2e::long_test!();
    run_scenarios(&["usage", "flags and variables"]);
}

/// Creates etcdutl's input files: a populated data directory, a valid database snapshot, one
/// without its checksum, and an empty one.
fn create_fixtures() -> TempDir {
    let dir = TempDir::new("lines-files");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoint = server.client_address();
    let etcdctl = |line: &str| {
        let output = run_tool(
            &our_etcdctl(),
            dir.path(),
            &[],
            &split_args(&format!("--endpoints={endpoint} {line}")),
            b"",
        );
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
    };
    (0..30).for_each(|n| etcdctl(&format!("put key{} value{n}", n % 7)));
    etcdctl("lease grant 1000");
    etcdctl("del key3");
    etcdctl("compaction 19 --physical");
    etcdctl("put last one");
    etcdctl("snapshot save image.db");
    server.stop();
    let snapshot = std::fs::read(dir.join("image.db")).expect("failed to read the file");
    let write = |name: &str, bytes: &[u8]| {
        std::fs::write(dir.join(name), bytes).expect("failed to write the file")
    };
    write("bare.db", &snapshot[..snapshot.len() - 32]);
    write("empty.db", b"");
    dir
}

#[test]
fn etcdutl_matches_go() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let programs = [reference.program("3.7", "etcdutl"), our_etcdutl()];
    let (source, mut tally) = (create_fixtures(), Tally::default());
    for scenario in &load_scenarios("etcdutl") {
        for round in 0..rounds() {
            let dirs = [TempDir::new("lines-go"), TempDir::new("lines-ours")];
            dirs.iter().for_each(|dir| {
                copy_dir(source.path(), dir.path()).expect("failed to copy the directory")
            });
            let mut runners = [0, 1]
                .map(|n| Runner::new(programs[n].clone(), dirs[n].path().to_owned(), "", "nobody"));
            for line in &scenario.lines {
                let [go_result, ours] = run_both(&mut runners, line, round);
                tally.record(scenario, line, round, &go_result, &ours);
            }
        }
    }
    tally.finish("etcdutl");
}

/// Flags and environment variables that the scenarios do not cover, each with the reason.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("--discovery-srv", "queries the host's DNS server"),
    ("ETCDCTL_DISCOVERY_SRV", "queries the host's DNS server"),
];

#[test]
fn scenarios_cover_all_commands_and_flags() {
    let Some(reference) = Reference::find() else { return };
    for (tool, ours) in [("etcdctl", our_etcdctl()), ("etcdutl", our_etcdutl())] {
        let go = reference.program("3.7", tool);
        let (go_result, ours) = (commands(&go), commands(&ours));
        for (path, flags) in &go_result {
            let missing: Vec<_> =
                ours.get(path).map_or(flags.clone(), |own| flags - own).into_iter().collect();
            assert!(
                ours.contains_key(path) && missing.is_empty(),
                "{tool} {path}: oxetcd lacks {missing:?}"
            );
        }
        let page = if tool == "etcdctl" { "options" } else { "--help" };
        let global = flags(&stdout_of(Command::new(&go).arg(page)));
        assert!(go_result.len() > 5 && global.len() > 1, "{tool}: {go_result:?} {global:?}");
        let table = load_scenarios(tool);
        let mut untested = untested_commands_and_flags(&go_result, &global, &table);
        let mut exempt: BTreeSet<&str> = BTreeSet::new();
        if tool == "etcdctl" {
            untested.extend(untested_env_vars(&global, &table));
            exempt.extend(EXCEPTIONS.iter().map(|(name, _)| *name));
        }
        let untested: BTreeSet<&str> = untested.iter().map(String::as_str).collect();
        assert_eq!(
            untested, exempt,
            "{tool}: untested commands and flags differ from the list of exceptions"
        );
    }
}

#[test]
fn differences_have_a_row_in_compat() {
    let compat = read_source("docs/reference/compatibility.md");
    let (_, rows) = compat
        .split_once("## Command lines\n")
        .expect("docs/reference/compatibility.md has `Command lines`");
    let rows = rows.split("\n## ").next().unwrap_or(rows);
    for tool in ["etcdctl", "etcdutl"] {
        for line in load_scenarios(tool).iter().flat_map(|scenario| &scenario.lines) {
            let Some(row) = &line.marks.differs else { continue };
            let first = |line: &str| {
                line.split(" | ").next().is_some_and(|cell| cell.contains(row.as_str()))
            };
            assert!(rows.lines().any(first), "no row {row:?} for {tool} {}", line.text);
        }
    }
}
