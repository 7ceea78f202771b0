//! Runs the manual's runbooks, which are its sections with prompts such as `m1$`, and checks the
//! data afterwards. Each machine is simulated by a directory and an IP address in a network
//! namespace, which requires root.

mod tls;

use super::manual::{code_blocks, section, sections, shell_blocks};
use crate::tools::{ToolOutput, our_etcdctl, retry_on_election};
use oxetcd_e2e::cluster::CLUSTER_TIMEOUT;
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::{oxetcd_binary, source};
use oxetcd_e2e::process::{Launch, Server, run, text};
use oxetcd_e2e::temp::TempDir;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::JoinHandle;
use std::time::Instant;

const ADDRESSES: [&str; 4] = ["10.0.0.11", "10.0.0.12", "10.0.0.13", "10.0.0.14"];
const MACHINES: [&str; 5] = ["m1", "m2", "m3", "m4", "admin"];
/// Index of the machine that has the CAs and runs no member.
const ADMIN: usize = 4;
/// User ID that stands in for the `etcd` user, which may not exist on the test machine.
const ETCD_UID: u32 = 2379;
/// A key and value that must survive every runbook.
const KEPT: (&str, &str) = ("/registry/kept", "this");
/// Paths in the runbooks that are mapped into each simulated machine's own directory.
const MACHINE_PATHS: [&str; 3] = ["/var/lib/etcd", "/etc/", "/usr/local/bin/"];
/// Stand-in for `ssh HOST COMMAND`, which maps the admin machine's paths to those of the host.
const SSH: &str = r#"host=$1
shift
exec sh -c "$(echo "$*" | sed "s|/admin/etc/|/$host/etc/|g")""#;
/// Stand-in for `scp FILE... HOST:PATH`. Like scp, cp keeps the owner of an existing file.
const SCP: &str = r#"exec cp $(echo "$*" | sed -E 's| (m.):(.*)/admin/| \2/\1/|')"#;

/// Returns the manual's shell block that starts with `prefix`, in the section `heading`.
fn block(heading: &str, prefix: &str) -> String {
    let found = shell_blocks(heading).into_iter().find(|code| code.starts_with(prefix));
    found.unwrap_or_else(|| panic!("no block of {heading} begins with {prefix}"))
}

/// Returns the machine index and command of each line in a section's blocks without a language. A
/// line such as `m1,m2$ command` yields one command for each machine.
fn lines(heading: &str) -> Vec<(usize, String)> {
    let mut commands = Vec::new();
    for line in code_blocks(&section(heading), "").concat().lines() {
        let (machines, command) =
            line.split_once("$ ").unwrap_or_else(|| panic!("{line}: missing machine prompt"));

        for machine in machines.split(',') {
            let index = MACHINES.iter().position(|name| *name == machine);
            let index = index.unwrap_or_else(|| panic!("{line}: invalid machine name"));
            commands.push((index, command.to_owned()));
        }
    }

    assert!(!commands.is_empty(), "{heading} has no commands");
    commands
}

/// Returns the lines of a recovery, followed by those that let the lost members join again.
fn recovery_lines(heading: &str) -> Vec<(usize, String)> {
    [lines(heading), lines("Let the others join")].concat()
}

/// Writes an executable shell script, used as a stand-in for an installed program.
fn script(path: &Path, body: &str) {
    std::fs::create_dir_all(path.parent().expect("the path has no parent"))
        .expect("failed to create the directory");
    std::fs::write(path, format!("#!/bin/sh\n{body}\n")).expect("failed to write the file");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))
        .expect("failed to set permissions");
}

/// Simulated machines with the binaries, configuration and systemd unit that the runbooks assume.
struct RunbookEnv {
    dir: TempDir,
    secure: bool,
    running: Vec<Option<Server>>,
    /// Servers that were started with `systemctl start --no-block` and may not be ready yet.
    starting: Vec<Option<JoinHandle<Server>>>,
    members: usize,
}

impl RunbookEnv {
    /// Starts a cluster of `members` members, writes test data and saves a backup.
    fn new(members: usize, secure: bool, settings: &str) -> RunbookEnv {
        let mut env = RunbookEnv::installed(members, secure, settings);
        if secure {
            env.run_section("Set up TLS");
        } else {
            env.run_on_members("Start three members");
        }

        env.etcdctl(&format!("put {} {}", KEPT.0, KEPT.1));
        env.run_section("Save a snapshot file");
        env.etcdctl("put /registry/later that");
        env
    }

    /// Returns configured machines on which no member has started yet.
    fn installed(members: usize, secure: bool, settings: &str) -> RunbookEnv {
        let env = RunbookEnv {
            dir: TempDir::for_cluster("runbook"),
            secure,
            running: ADDRESSES.map(|_| None).into(),
            starting: ADDRESSES.map(|_| None).into(),
            members,
        };
        env.install(settings);
        env
    }

    /// Installs the binaries and configuration on each simulated machine.
    fn install(&self, settings: &str) {
        let shared = self.dir.path();
        std::fs::create_dir_all(shared.join("backup")).expect("failed to create the directory");
        let etcd = oxetcd_binary();
        // Simulate a newer release with a different wrapper script for the same binary.
        script(&shared.join("backup/etcd"), &format!("# newer\nexec {} \"$@\"", etcd.display()));
        script(
            &shared.join("bin/tls-setup"),
            &format!("exec {} \"$@\"", source("contrib/tls-setup/tls-setup").display()),
        );
        let chown = format!(r#"[ "$2" = etcd:etcd ] && command -p chown "$1" {ETCD_UID} "$3""#);
        script(&shared.join("bin/chown"), &chown);

        std::fs::create_dir(self.machine(ADMIN)).expect("failed to create the directory");
        script(&shared.join("bin/ssh"), SSH);
        script(&shared.join("bin/scp"), SCP);

        let common = block("Start three members", "ETCD_NAME=m1");
        for (n, address) in ADDRESSES.iter().enumerate() {
            let for_member = |line: &str| match line.starts_with("ETCD_INITIAL_CLUSTER=") {
                true if self.members == 1 => {
                    line.split(',').next().expect("split yields at least one item").to_owned()
                }
                true => line.to_owned(),
                false => line.replace("m1", &format!("m{}", n + 1)).replace(ADDRESSES[0], address),
            };
            let mut file =
                common.lines().map(for_member).collect::<Vec<_>>().join("\n") + "\n" + settings;
            if self.secure {
                file = file.replace("http:", "https:") + &block("Set up TLS", "ETCD_CERT_FILE");
            }
            for dir in ["etc/default", "var/lib/etcd"] {
                std::fs::create_dir_all(self.machine(n).join(dir))
                    .expect("failed to create the directory");
            }
            std::fs::write(self.machine(n).join("etc/default/etcd"), self.map_paths(n, &file))
                .expect("failed to write the file");
            script(
                &self.machine(n).join("usr/local/bin/etcd"),
                &format!("exec {} \"$@\"", etcd.display()),
            );
        }
    }

    fn machine(&self, n: usize) -> PathBuf {
        self.dir.join(MACHINES[n])
    }

    /// Rewrites the absolute paths in `line` to those of simulated machine `n`.
    fn map_paths(&self, n: usize, line: &str) -> String {
        let mut line = line.replace("/backup", &self.dir.join("backup").display().to_string());
        for path in MACHINE_PATHS {
            line = line.replace(path, &format!("{}{path}", self.machine(n).display()));
        }
        line
    }

    /// Runs a shell command as root on simulated machine `n`.
    fn shell(&self, n: usize, line: &str) -> ToolOutput {
        let tools = our_etcdctl().parent().expect("the path has no parent").to_owned();
        let system = std::env::var("PATH").expect("PATH is not set");
        let bin = [self.machine(n).join("usr/local/bin"), self.dir.join("bin"), tools];
        let path = bin.map(|dir| dir.display().to_string()).join(":") + ":" + &system;
        let mut command = Command::new("env");
        command.current_dir(self.machine(n)).args([format!("PATH={path}"), self.endpoints()]);
        let mut script = line.to_owned();
        if self.secure && n == ADMIN {
            script.insert_str(0, &block("Renew certificates", "members="));
            command.args(block("Set up TLS", "export ETCDCTL_CACERT").split_whitespace().skip(1));
        }

        command.args(["bash", "-e", "-o", "pipefail", "-c", &self.map_paths(n, &script)]);
        let output = run(&mut command);
        ToolOutput {
            code: output.status.code(),
            out: text(&output.stdout),
            err: text(&output.stderr),
        }
    }

    /// Returns the manual's `ETCDCTL_ENDPOINTS` assignment, limited to the members in use.
    fn endpoints(&self) -> String {
        let line = block("Start three members", "export ETCDCTL_ENDPOINTS");
        let (name, all) =
            line.trim().trim_start_matches("export ").split_once('=').expect("expected NAME=VALUE");
        let first = all.split(',').take(self.members).collect::<Vec<_>>().join(",");
        let first = if self.secure { first.replace("http:", "https:") } else { first };
        format!("{name}={first}")
    }

    /// Runs a shell command, retrying transient errors. Asserts success and returns its stdout.
    fn shell_ok(&self, n: usize, line: &str) -> String {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        loop {
            let output = retry_on_election(|| self.shell(n, line));
            // Membership changes are rejected until the peers have been connected for 5 s.
            let retry =
                output.err.contains("unhealthy cluster") || output.err.contains("unhealthy:");
            if !retry || Instant::now() > deadline {
                assert_eq!(
                    output.code,
                    Some(0),
                    "{}$ {line}\n{output:?}\n{}",
                    MACHINES[n],
                    self.logs()
                );
                return output.out;
            }
        }
    }

    /// Runs etcdctl with all members as endpoints, asserts success and returns its stdout.
    fn etcdctl(&self, line: &str) -> String {
        self.shell_ok(ADMIN, &format!("etcdctl {line}"))
    }

    /// Simulates `systemctl` for the etcd unit on machine `n`.
    fn systemctl(&mut self, n: usize, verb: &str) {
        match verb {
            "stop etcd" => {
                self.server(n).stop();
            }
            "start etcd" => {
                let server = self.spawn_server(n).join();
                self.running[n] =
                    Some(server.unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
                self.wait_for_starts();
            }
            "restart etcd" => {
                self.systemctl(n, "stop etcd");
                self.systemctl(n, "start etcd");
            }
            "start --no-block etcd" => self.starting[n] = Some(self.spawn_server(n)),
            other => panic!("systemctl {other}"),
        }
    }

    /// Waits until the servers that were started with `--no-block` are ready.
    fn wait_for_starts(&mut self) {
        for (n, start) in self.starting.iter_mut().enumerate() {
            let server = start.take().map(|start| start.join().expect("the thread panicked"));
            self.running[n] = self.running[n].take().or(server);
        }
    }

    /// Kills the server on machine `n` and deletes its data directory.
    fn lose_disk(&mut self, n: usize) {
        self.server(n).kill();
        self.shell_ok(n, "rm -r /var/lib/etcd/default");
    }

    fn spawn_server(&self, n: usize) -> JoinHandle<Server> {
        let machine = self.machine(n);
        let mut launch = Launch::bare(&machine.join("usr/local/bin/etcd"), ADDRESSES[n]);
        let data = machine.join("var/lib/etcd/default").display().to_string();
        launch.env = BTreeMap::from([("ETCD_DATA_DIR".to_owned(), data)]);
        let file = std::fs::read_to_string(machine.join("etc/default/etcd"))
            .expect("failed to read the file");
        let settings = file.lines().filter_map(|line| line.split_once('='));
        launch.env.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
        std::thread::spawn(move || launch.try_start().unwrap_or_else(|failure| panic!("{failure}")))
    }

    fn server(&mut self, n: usize) -> Server {
        self.running[n].take().unwrap_or_else(|| panic!("m{} is not running", n + 1))
    }

    fn logs(&self) -> String {
        self.running.iter().flatten().map(Server::log).collect::<Vec<_>>().join("\n")
    }

    fn run_section(&mut self, heading: &str) {
        self.run_lines(lines(heading));
    }

    /// Runs the lines of a section whose machines are in use, and waits for the members' starts.
    fn run_on_members(&mut self, heading: &str) {
        let mut commands = lines(heading);
        commands.retain(|(n, _)| *n < self.members);

        self.run_lines(commands);
        self.wait_for_starts();
    }

    fn run_lines(&mut self, lines: Vec<(usize, String)>) {
        for (mut n, mut line) in lines {
            // "Set up TLS" ends with these two rules.
            if self.secure {
                line = line.replace("http://", "https://");
                if line.starts_with("etcdctl ") {
                    n = ADMIN;
                }
            }

            match line.strip_prefix("systemctl ") {
                Some(verb) => self.systemctl(n, verb),
                None => drop(self.shell_ok(n, &line)),
            }
        }
    }

    /// Asserts that exactly `running` members are running and that each returns `value` for `key`.
    fn check(&self, running: usize, key: &str, value: Option<&str>) {
        let indexes: Vec<usize> =
            (0..self.members).filter(|n| self.running[*n].is_some()).collect();
        assert_eq!(indexes.len(), running);
        let scheme = if self.secure { "https" } else { "http" };
        for n in indexes {
            let endpoint = format!("--endpoints={scheme}://{}:2379", ADDRESSES[n]);
            let found = self.etcdctl(&format!("{endpoint} get {key} --print-value-only"));
            assert_eq!(found.trim_end(), value.unwrap_or_default(), "{key} at m{}", n + 1);
        }
    }

    /// Asserts that data written before the backup is present and that later data is gone.
    fn check_restored(&self, running: usize) {
        self.check(running, KEPT.0, Some(KEPT.1));
        self.check(running, "/registry/later", None);
        // The revision must be bumped past any that watchers of the old cluster have seen.
        let status = self.etcdctl("endpoint status -w json");
        let revision =
            status.split("\"revision\":").nth(1).and_then(|rest| rest.split([',', '}']).next());
        assert!(
            revision.and_then(|n| n.parse::<u64>().ok()).is_some_and(|n| n >= 1_000_000_000),
            "{status}"
        );
    }
}

/// Runs `work` in a network namespace with the runbooks' IP addresses, or skips it if that is
/// unavailable.
fn on_machines(work: impl FnOnce() + Send) {
    let Some(net) = Net::with_addresses(&ADDRESSES) else { return };
    net::run(Some(&net), async { work() });
}

#[test]
fn backup_runbook_saves_snapshot() {
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "");
        std::fs::remove_file(env.dir.join("backup/etcd.db")).expect("failed to remove the file");
        env.run_section("Save a snapshot file");
        env.check(3, KEPT.0, Some(KEPT.1));
        assert!(env.dir.join("backup/etcd.db").is_file());
    });
}

#[test]
fn one_member_is_restored() {
    on_machines(|| {
        let mut env = RunbookEnv::new(1, false, "");
        env.run_on_members("Restore a snapshot file");
        env.check_restored(1);
    });
}

#[test]
fn three_members_are_restored() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "");
        env.run_on_members("Restore a snapshot file");
        env.check_restored(3);
    });
}

#[test]
fn quorum_is_restored_by_restarting_a_member() {
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "");
        env.server(1).kill();
        env.server(2).kill();
        // Leave the third member down and exclude it from the endpoints.
        env.members = 2;
        env.run_section("Start the members that are down");
        env.check(2, "/registry/later", Some("that"));
    });
}

#[test]
fn cluster_is_recovered_in_one_command() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "ETCD_AUTOPILOT=true\n");
        env.check(3, "/registry/later", Some("that"));
        env.lose_disk(1);
        env.lose_disk(2);
        env.shell_ok(0, "until etcdctl cluster recover --dry-run --command-timeout=1s; do :; done");

        let mut commands = recovery_lines("Recover from a running member");
        commands[0].1 += " <<<recover";
        commands.retain(|(_, line)| !line.contains("ETCD_JOIN"));
        env.run_lines(commands);

        env.check(3, KEPT.0, Some(KEPT.1));
        env.check(3, "/registry/later", Some("that"));
    });
}

/// Follows the backup guide, and then loses the quorum with the settings that the restore has left.
#[test]
fn cluster_is_restored_to_a_time_and_then_recovered_without_autopilot() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let url = "file:///backup/continuous";
        let settings = format!("ETCD_BACKUP_URL={url}\nETCD_BACKUP_INTERVAL=1s\n");
        let mut env = RunbookEnv::new(3, false, &settings);
        let wait_for_backup = |point: &str| {
            env.shell_ok(0, &format!("until etcdctl backup verify {url} --to {point}; do :; done"));
        };

        wait_for_backup("latest");
        let time = env.shell_ok(0, "date -u +%FT%T.%3NZ").trim().to_owned();
        wait_for_backup("latest");
        env.etcdctl("del --prefix /registry/");
        wait_for_backup(&time);

        // An earlier replacement leaves this setting, with which m1 would not restore.
        env.shell_ok(0, "echo ETCD_JOIN=http://10.0.0.12:2380 >>/etc/default/etcd");

        let mut commands = lines("Restore the continuous backup");
        for (_, line) in &mut commands {
            *line = line.replace("s3://my-bucket/production", url);
            *line = line.replace("2027-01-03T11:59:17Z", &time);
        }
        env.run_lines(commands);
        env.wait_for_starts();
        env.check(3, "/registry/later", Some("that"));

        // m3 keeps its old data, which the runbook must move away.
        env.lose_disk(1);
        env.server(2).kill();
        env.shell_ok(0, "until etcdctl cluster recover --dry-run --command-timeout=1s; do :; done");

        let mut commands = recovery_lines("Recover from a running member");
        commands[0].1 += " --yes";
        env.run_lines(commands);
        env.check(3, "/registry/later", Some("that"));
    });
}

#[test]
fn cluster_is_rebuilt_after_permanent_quorum_loss() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "");
        env.check(3, "/registry/later", Some("that"));
        env.server(1).kill();
        env.server(2).kill();
        env.run_lines(recovery_lines("Recover from a stopped member"));
        env.check(3, KEPT.0, Some(KEPT.1));
        env.check(3, "/registry/later", Some("that"));
    });
}

#[test]
fn autopilot_replaces_a_member() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "ETCD_AUTOPILOT=true\n");
        env.lose_disk(2);
        env.run_section("Replace a member with autopilot");
        env.check(3, "/registry/later", Some("that"));
    });
}

#[test]
fn autopilot_regrows_a_recovered_cluster_without_join() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "ETCD_AUTOPILOT=true\n");
        env.check(3, "/registry/later", Some("that"));
        env.server(1).kill();
        env.server(2).kill();
        let mut commands = recovery_lines("Recover from a stopped member");
        commands.retain(|(_, line)| !line.contains("ETCD_JOIN"));
        env.run_lines(commands);
        env.check(3, "/registry/later", Some("that"));
    });
}

#[test]
fn a_member_is_replaced() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "");
        env.lose_disk(2);
        env.run_section("Replace a member");
        env.wait_for_starts();
        env.check(3, "/registry/later", Some("that"));
        assert_eq!(env.etcdctl("member list").matches("started").count(), 3);
    });
}

#[test]
fn cluster_recovers_from_exceeded_quota() {
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "ETCD_QUOTA_BACKEND_BYTES=2000000\n");
        let fill = |env: &RunbookEnv| {
            env.shell(0, "head -c 100000 /dev/zero | tr '\\0' v | etcdctl put /junk/$RANDOM")
        };
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        loop {
            let output = fill(&env);
            if output.err.contains("database space exceeded") {
                break;
            }
            assert!(Instant::now() < deadline, "{output:?}");
        }
        env.run_section("The database is full");
        while !env.etcdctl("alarm list").is_empty() {
            assert!(Instant::now() < deadline, "the alarm was not cleared");
            std::thread::sleep(std::time::Duration::from_millis(200));
        }
        env.etcdctl("put /probe ok");
        env.check(3, KEPT.0, Some(KEPT.1));
        env.check(3, "/probe", Some("ok"));
        assert_eq!(env.etcdctl("alarm list"), "");
    });
}

#[test]
fn binaries_are_upgraded() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = RunbookEnv::new(3, false, "");
        env.run_section("Upgrade the members");
        env.check(3, "/registry/later", Some("that"));
        for n in 0..3 {
            let program = std::fs::read(env.machine(n).join("usr/local/bin/etcd"))
                .expect("failed to read the file");
            assert_eq!(
                program,
                std::fs::read(env.dir.join("backup/etcd")).expect("failed to read the file")
            );
        }
    });
}

/// The heading of each runbook, with the test that runs it.
const TESTS: [(&str, fn()); 17] = [
    ("Start three members", backup_runbook_saves_snapshot),
    ("Save a snapshot file", backup_runbook_saves_snapshot),
    ("Restore a snapshot file", three_members_are_restored),
    (
        "Restore the continuous backup",
        cluster_is_restored_to_a_time_and_then_recovered_without_autopilot,
    ),
    ("Start the members that are down", quorum_is_restored_by_restarting_a_member),
    ("Recover from a running member", cluster_is_recovered_in_one_command),
    ("Recover from a stopped member", cluster_is_rebuilt_after_permanent_quorum_loss),
    ("Let the others join", cluster_is_rebuilt_after_permanent_quorum_loss),
    ("Replace a member with autopilot", autopilot_replaces_a_member),
    ("Replace a member", a_member_is_replaced),
    ("The database is full", cluster_recovers_from_exceeded_quota),
    ("Set up TLS", tls::members_restart_after_renewal),
    ("Add a member with TLS", tls::hardened_cluster_replaces_and_adds_members),
    ("Renew certificates", tls::members_restart_after_renewal),
    ("Rotate the CA", tls::rotation_survives_restarts_and_a_later_renewal),
    ("Move from one CA to two", tls::cluster_moves_to_two_cas_without_downtime),
    ("Upgrade the members", binaries_are_upgraded),
];

#[test]
fn every_runbook_has_a_test() {
    let mut runbooks = sections();
    runbooks.retain(|(_, text)| code_blocks(text, "").concat().contains("$ "));
    let headings = BTreeSet::from_iter(runbooks.iter().map(|(heading, _)| heading.as_str()));

    let tested = BTreeSet::from(TESTS.map(|(heading, _test)| heading));
    assert_eq!(headings, tested, "test each runbook, and list it in TESTS");
}
