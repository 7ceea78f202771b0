//! Operator mistakes and combined faults on three real members, with TLS, autopilot and backup.
//!
//! Clients in `testing/e2e/soak-client/main.go` run throughout, and Porcupine checks their history
//! after each fault. The test restarts processes as a supervisor would, and otherwise does only
//! what the members advise. No fault destroys the last copy of a write, so none may be lost.

use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, initial_cluster, plan_with};
use oxetcd_e2e::inject::Injection;
use oxetcd_e2e::mount::SmallDisk;
use oxetcd_e2e::paths::{Reference, env_count, go_etcd, oxetcd_binary, programs_dir};
use oxetcd_e2e::process::{Launch, Server, free_ports, run, stdout_of, text};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::temp::TempDir;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// A key that is written once, so that only its stored copies have its value.
const COLD_KEY: &str = "cold";
const COLD_VALUE: &str = "balance=100";
const WRONG_VALUE: &str = "balance=900";

/// Delay between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a member gets to do something wrong: several elections, and two comparisons.
const OBSERVATION: Duration = Duration::from_secs(5);

/// Size of each member's sparse disk image. Every repair keeps a preallocated WAL segment.
const DISK_BYTES: u64 = 4 << 30;

/// Injects a fault. `order` has the members in a random order. The error is a broken guarantee.
type Fault = fn(&mut Soak, order: [usize; 3]) -> Result<(), String>;

const FAULTS: &[(&str, Fault)] = &[
    ("only one member is restored", Soak::restore_one),
    ("a wrong value is copied", Soak::spread_wrong_value),
    ("a member loses entries while another is down", Soak::lose_entries),
    ("all reads fail for a while", Soak::fail_reads),
    ("a machine is cloned", Soak::clone_machine),
    ("two databases are damaged", Soak::damage_two_databases),
    ("two disks are rolled back", Soak::roll_back_two_disks),
    ("a volume is not mounted", Soak::lose_volume),
    ("the quorum is lost", Soak::lose_quorum),
    ("a new cluster is forced", Soak::force_new_cluster),
    ("the power fails", Soak::cut_power),
    ("the power fails during a follower's stall", Soak::cut_power_in_follower_stall),
    ("the power fails during a leader's stall", Soak::cut_power_in_leader_stall),
    ("the power fails during a defrag", Soak::cut_power_in_defrag),
    ("the power fails during a snapshot transfer", Soak::cut_power_in_transfer),
    ("the power fails during a repair", Soak::cut_power_in_repair),
    ("the power fails during etcdutl defrag", Soak::cut_power_in_etcdutl),
];

struct Soak {
    clients: Program,
    /// The process of each member, or `None` while its machine is down.
    servers: [Option<Server>; 3],
    launches: Vec<Launch>,
    /// The TLS flags of a client.
    tls_flags: Vec<String>,
    backup_url: String,
    rng: Rng,
    disks: Vec<SmallDisk>,
    dir: TempDir,
}

impl Soak {
    /// Starts the members, with `mutant` if one is given, and the clients.
    fn start(mutant: Option<&str>) -> Option<Soak> {
        // The client is installed together with the older versions.
        go_etcd("3.6")?;
        let client_program = Reference::find()?.tool("soak-client");
        let dir = TempDir::for_cluster("disaster-soak");
        let backup_url = format!("file://{}", dir.join("backup").display());
        std::fs::create_dir(dir.join("backup")).unwrap();

        let mount = |n| SmallDisk::mount_ext4(&dir.join(&format!("m{n}")), DISK_BYTES);
        let disks = (1..=3).map(mount).collect::<Option<_>>()?;

        let (server_flags, tls_flags) = issue_certificates(dir.path());
        let launches = plan_with(&vec![oxetcd_binary(); 3], dir.path(), |n, launch| {
            let mut launch = launch.with_tls(true, true).with_flags(&[
                "--autopilot",
                "--scrub-interval=1s",
                "--snapshot-count=200",
                "--snapshot-catchup-entries=50",
                "--backup-interval=500ms",
                &format!("--backup-url={backup_url}"),
            ]);
            // A recent flush makes up for what a power cut takes from the WAL, and so hides a bug.
            if mutant.is_some() || n % 2 == 0 {
                launch = launch.with_flags(&["--backend-batch-interval=5s"]);
            }
            launch.data_dir.push("data");
            launch.flags.extend(server_flags.clone());
            launch.env.extend(mutant.map(|name| ("OXETCD_MUTANT".into(), name.into())));
            launch
        });

        let mut command = Command::new(client_program);
        command.args(&tls_flags).args(launches.iter().map(Launch::client_url));
        let mut soak = Soak {
            clients: Program::start("soak-client", command),
            servers: [0, 1, 2].map(|n| Some(launches[n].spawn())),
            launches,
            tls_flags,
            backup_url,
            rng: Rng::new(env_count("OXETCD_SEED", 1)),
            disks,
            dir,
        };
        let put = ["put", COLD_KEY, COLD_VALUE];
        soak.wait_until("the first write", |soak| soak.etcdctl(0, &put).status.success());
        Some(soak)
    }

    /// Injects one fault, waits until the cluster is healthy, and checks it.
    fn survive(&mut self, fault: Fault) -> Result<(), String> {
        self.wait_until_healthy();
        let first = self.rng.below(3) as usize;
        let step = 1 + self.rng.below(2) as usize;

        fault(self, [0, 1, 2].map(|n| (first + n * step) % 3))?;
        self.check_history()?;
        self.wait_until_healthy();

        (0..3).try_for_each(|n| self.check_cold_value(n))?;
        self.check_history().map(|verdict| println!("    {verdict}"))
    }

    // ---- Machines ----

    fn boot(&mut self, n: usize) {
        self.servers[n] = Some(self.launches[n].spawn());
    }

    fn kill(&mut self, n: usize) {
        self.servers[n].take().expect("the machine is up").kill();
    }

    fn wipe(&mut self, n: usize) {
        self.kill(n);
        std::fs::remove_dir_all(&self.launches[n].data_dir).unwrap();
    }

    fn member_file(&self, n: usize, name: &str) -> PathBuf {
        self.launches[n].data_dir.join("member").join(name)
    }

    /// Stops member `n` gracefully, which flushes its database, and changes the cold value in it.
    fn stop_and_flip(&mut self, n: usize) {
        self.servers[n].take().expect("the machine is up").stop();

        let path = self.member_file(n, "snap/db");
        let bytes = std::fs::read(&path).unwrap();
        let file = std::fs::File::options().write(true).open(path).unwrap();
        for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(COLD_VALUE.as_bytes())) {
            file.write_all_at(WRONG_VALUE.as_bytes(), at as u64).unwrap();
        }
    }

    /// Returns the end of each running member's log, without the routine messages.
    fn logs(&self) -> String {
        const ROUTINE: [&str; 4] = ["prober", "request stats", "find remote peer", "streaming"];
        let tail = |server: &Server| {
            let log = server.log();
            let mut lines = Vec::from_iter(log.lines());
            lines.retain(|line| !ROUTINE.iter().any(|text| line.contains(text)));
            lines[lines.len().saturating_sub(80)..].join("\n")
        };
        Vec::from_iter(self.servers.iter().flatten().map(tail)).join("\n====\n")
    }

    // ---- Waiting ----

    /// Polls until `condition` holds, and meanwhile restarts the processes that exit.
    fn wait_until(&mut self, what: &str, mut condition: impl FnMut(&mut Soak) -> bool) {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;

        while !condition(self) {
            assert!(Instant::now() < deadline, "timed out waiting for {what}\n{}", self.logs());
            std::thread::park_timeout(POLL_INTERVAL);
            for n in 0..3 {
                if let Some(exited) = self.servers[n].take_if(Server::has_exited) {
                    let log = exited.log();
                    println!("    member {n} exited: {}", log.lines().last().unwrap_or_default());
                    self.boot(n);
                }
            }
        }
    }

    fn observe(&mut self) {
        let end = Instant::now() + OBSERVATION;
        self.wait_until("the time to pass", |_| Instant::now() >= end);
    }

    fn wait_for_writes(&mut self, count: u64) {
        let acknowledged = |soak: &mut Soak| soak.clients.request("count").parse::<u64>().unwrap();
        let target = acknowledged(self) + count;
        self.wait_until("writes", |soak| acknowledged(soak) >= target);
    }

    /// Waits until member `n` is a voter. A machine that has just joined learns from the first read
    /// that it is only a learner, and rejects the second.
    fn wait_until_serving(&mut self, n: usize) {
        let is_serving = |soak: &mut Soak| (0..2).all(|_| soak.cold_value(n).is_some());
        self.wait_until("a member to serve", is_serving);
    }

    /// Waits until all members are voters that serve, and have had the time to compare their data.
    fn wait_until_healthy(&mut self) {
        (0..3).for_each(|n| self.wait_until_serving(n));
        self.wait_for_writes(300);
    }

    // ---- Clients ----

    fn etcdctl(&self, n: usize, args: &[&str]) -> Output {
        let mut command = Command::new(programs_dir().join("etcdctl"));
        command.args(&self.tls_flags).args(["--endpoints", &self.launches[n].client_url()]);
        run(command.args(args))
    }

    /// Returns the result of a linearizable read of the cold key, which a learner rejects.
    fn cold_value(&self, n: usize) -> Option<String> {
        let get = ["get", COLD_KEY, "--print-value-only", "--command-timeout=1s"];
        let output = self.etcdctl(n, &get);
        output.status.success().then(|| text(&output.stdout).trim().to_owned())
    }

    /// Returns the member ID of member `n`, and that of its leader.
    fn ids(&self, n: usize) -> Option<(u64, u64)> {
        let output = self.etcdctl(n, &["endpoint", "status", "-w", "json"]);
        let statuses: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
        let status = &statuses[0]["Status"];
        Some((status["header"]["member_id"].as_u64()?, status["leader"].as_u64()?))
    }

    fn make_leader(&mut self, n: usize) {
        self.wait_until("a leadership transfer", |soak| {
            let Some((id, leader)) = soak.ids(n) else { return false };
            let mut members = (0..3).filter(|other| soak.servers[*other].is_some());
            let current = members.find(|other| soak.ids(*other) == Some((leader, leader)));

            if let Some(current) = current
                && id != leader
            {
                soak.etcdctl(current, &["move-leader", &format!("{id:x}")]);
            }
            id == leader
        });
    }

    // ---- Checks ----

    fn check_history(&mut self) -> Result<String, String> {
        let verdict = self.clients.request("check");
        if verdict.starts_with("linearizable") { Ok(verdict) } else { Err(verdict) }
    }

    fn check_cold_value(&mut self, n: usize) -> Result<(), String> {
        let mut value = None;
        self.wait_until("a read", |soak| {
            value = soak.cold_value(n);
            value.is_some()
        });

        match value.as_deref() {
            Some(COLD_VALUE) => Ok(()),
            other => Err(format!("member {n} has the wrong cold value {other:?}")),
        }
    }

    /// Returns whether a restore would reach the cluster's revision. If the backup has rivals, it
    /// follows the members' advice, and promotes the newest timeline.
    fn is_backed_up(&mut self) -> bool {
        let json = |args: &[&str]| -> serde_json::Value {
            let output = self.etcdctl(0, &[args, &["-w", "json"]].concat());
            serde_json::from_slice(&output.stdout).unwrap_or_default()
        };
        let revision = json(&["get", COLD_KEY])["header"]["revision"].clone();
        let timelines = json(&["backup", "list", &self.backup_url]);

        let Some(newest) = timelines.as_array().and_then(|all| all.last()) else { return false };
        if newest["role"] == "rival" {
            println!("    promoting {}", newest["timeline"]);
            json(&["backup", "promote", &self.backup_url, newest["timeline"].as_str().unwrap()]);
        }

        let window = newest["restorable"].as_array().and_then(|windows| windows.last());
        newest["role"] == "current" && window.is_some_and(|w| w["to"]["revision"] == revision)
    }

    /// Replaces the cluster with one that is restored from the backup, and adds reads of all its
    /// keys to the history.
    fn check_backup(&mut self) -> Result<String, String> {
        self.clients.request("pause");
        self.observe();
        self.wait_until("a complete backup", Soak::is_backed_up);
        (0..3).for_each(|n| self.wipe(n));

        for n in 0..3 {
            self.launches[n].flags.push(format!("--restore-url={}", self.backup_url));
            self.boot(n);
        }
        self.check_cold_value(0)?;
        self.clients.request(&format!("read {}", self.launches[0].client_url()));
        self.check_history()
    }

    // ---- Faults ----

    /// All disks are lost. The operator restores a snapshot on one machine, and starts it last.
    fn restore_one(&mut self, [restored, a, b]: [usize; 3]) -> Result<(), String> {
        let snapshot = self.dir.join("snapshot.db");
        let save = ["snapshot", "save", snapshot.to_str().unwrap()];
        self.clients.request("pause");
        // The read makes the member apply all acknowledged writes.
        self.wait_until_serving(restored);
        self.wait_until("a snapshot", |soak| soak.etcdctl(restored, &save).status.success());
        (0..3).for_each(|n| self.wipe(n));
        self.clients.request("resume");

        let launch = &self.launches[restored];
        let mut restore = Command::new(programs_dir().join("etcdutl"));
        restore.args(["snapshot", "restore", &format!("--name=m{}", restored + 1)]);
        restore.args(["--initial-cluster", &initial_cluster(&self.launches)]);
        restore.args(["--initial-advertise-peer-urls", &launch.peer_url()]);
        stdout_of(restore.arg("--data-dir").args([&launch.data_dir, &snapshot]));

        // What etcdutl reports as restored must be durable.
        self.disks[restored].cut_power();
        self.disks[restored].restore_power();

        self.boot(a);
        self.boot(b);
        self.observe();
        self.boot(restored);
        self.wait_for_writes(50);
        Ok(())
    }

    /// The leader has a wrong value without a checksum, and a member that lost its disk copies it.
    fn spread_wrong_value(&mut self, [wrong, right, copy]: [usize; 3]) -> Result<(), String> {
        self.wipe(copy);
        self.stop_and_flip(wrong);
        std::fs::remove_file(self.member_file(wrong, "db.checksums")).unwrap();
        self.boot(wrong);
        self.make_leader(wrong);
        self.wait_for_writes(300);

        self.boot(copy);
        self.wait_until_serving(copy);
        self.observe();
        self.check_cold_value(right)?;

        // The operator compares the data, and replaces the members that are wrong.
        for n in [copy, wrong] {
            self.make_leader(right);
            let (id, _) = self.ids(n).expect("the member has a leader");
            let remove = ["member", "remove", &format!("{id:x}")];
            self.wipe(n);
            self.wait_until("the removal", |soak| soak.etcdctl(right, &remove).status.success());
            self.boot(n);
            self.wait_until_serving(n);
        }
        Ok(())
    }

    /// Two members acknowledge writes without the third. One of them loses a sector of its WAL, and
    /// starts together with the third.
    fn lose_entries(&mut self, [damaged, intact, lagging]: [usize; 3]) -> Result<(), String> {
        const SECTOR_BYTES: usize = 512;
        // The entries must not reach the database, which would reveal their loss even to Go etcd.
        let unflushed = ["--backend-batch-interval=1h", "--snapshot-count=1000000"];
        self.kill(damaged);
        self.servers[damaged] = Some(self.launches[damaged].clone().with_flags(&unflushed).spawn());
        self.wait_until_serving(damaged);

        self.kill(lagging);
        let segment = newest_segment(&self.member_file(damaged, "wal"));
        let written = |path: &Path| std::fs::read(path).unwrap().iter().rposition(|b| *b != 0);
        let lost_sector = written(&segment).unwrap() / SECTOR_BYTES + 2;
        self.wait_for_writes(60);
        self.kill(damaged);
        self.kill(intact);

        let file = std::fs::File::options().write(true).open(segment).unwrap();
        file.write_all_at(&[0; SECTOR_BYTES], (lost_sector * SECTOR_BYTES) as u64).unwrap();
        self.boot(damaged);
        self.boot(lagging);
        self.observe();
        self.boot(intact);
        Ok(())
    }

    fn fail_reads(&mut self, order: [usize; 3]) -> Result<(), String> {
        let ids = |soak: &Soak| order.map(|n| soak.ids(n).map(|(id, _)| id));
        let before = ids(self);
        let inject = |n: usize| {
            Injection::read_errors(self.servers[n].as_ref()?, &self.member_file(n, "snap/db"))
        };

        let errors = order.map(inject);
        self.observe();
        drop(errors);

        (0..3).for_each(|n| self.wait_until_serving(n));
        if ids(self) == before { Ok(()) } else { Err("a member was replaced".into()) }
    }

    /// A copy of a machine starts with an empty data directory, while the original is down.
    fn clone_machine(&mut self, [original, ..]: [usize; 3]) -> Result<(), String> {
        let id = |soak: &Soak| soak.ids(original).map(|(id, _)| id);
        let before = id(self);
        let (client_port, peer_port) = free_ports();
        let copy = Launch { data_dir: self.dir.join("clone"), ..self.launches[original].clone() };
        let copy = copy.with_flags(&[
            &format!("--listen-client-urls=https://127.0.0.1:{client_port}"),
            &format!("--listen-peer-urls=https://127.0.0.1:{peer_port}"),
        ]);

        let copy = copy.spawn();
        self.kill(original);
        self.observe();
        self.boot(original);
        self.wait_until_serving(original);
        copy.kill();

        if id(self) == before { Ok(()) } else { Err("a healthy member was replaced".into()) }
    }

    fn damage_two_databases(&mut self, [a, b, _]: [usize; 3]) -> Result<(), String> {
        self.stop_and_flip(a);
        self.stop_and_flip(b);

        self.boot(a);
        self.boot(b);
        Ok(())
    }

    /// Two members restart from old copies of their disks, while the third runs.
    fn roll_back_two_disks(&mut self, [a, b, _]: [usize; 3]) -> Result<(), String> {
        let old_copy = |soak: &Soak, n: usize| soak.launches[n].data_dir.with_file_name("old-copy");
        for n in [a, b] {
            self.kill(n);
            let mut cp = Command::new("cp");
            stdout_of(cp.arg("-a").arg(&self.launches[n].data_dir).arg(old_copy(self, n)));
            self.boot(n);
            self.wait_until_serving(n);
        }
        self.wait_for_writes(100);

        for n in [a, b] {
            self.wipe(n);
            std::fs::rename(old_copy(self, n), &self.launches[n].data_dir).unwrap();
        }
        self.observe();
        self.boot(a);
        self.boot(b);
        Ok(())
    }

    /// A machine starts without its volume while another one is down.
    fn lose_volume(&mut self, [empty, down, _]: [usize; 3]) -> Result<(), String> {
        self.kill(down);
        self.wait_for_writes(50);
        self.wipe(empty);

        self.boot(empty);
        self.observe();
        self.boot(down);
        Ok(())
    }

    /// Both followers lose their disks, and the operator recovers the cluster from the leader.
    fn lose_quorum(&mut self, [survivor, a, b]: [usize; 3]) -> Result<(), String> {
        self.clients.request("pause");
        self.make_leader(survivor);
        self.wait_until_serving(survivor);
        for n in [a, b] {
            self.wipe(n);
        }
        self.clients.request("resume");
        self.boot(a);

        // If the response to the order is lost, the next run finds the recovered cluster.
        let mut may_be_ordered = false;
        self.wait_until("the recovery", |soak| {
            let output = soak.etcdctl(survivor, &["cluster", "recover", "--yes"]);
            let messages = text(&output.stderr);
            assert!(!messages.contains("has not been recovered"), "{messages}\n{}", soak.logs());

            may_be_ordered |= messages.contains("may or may not have accepted");
            output.status.success() || may_be_ordered && messages.contains("nothing to recover")
        });
        self.boot(b);
        Ok(())
    }

    /// Both followers lose their disks, and the operator restarts the leader as a new cluster.
    fn force_new_cluster(&mut self, [survivor, a, b]: [usize; 3]) -> Result<(), String> {
        self.make_leader(survivor);
        self.wipe(a);
        self.wipe(b);
        self.kill(survivor);

        let forced = self.launches[survivor].clone().with_flags(&["--force-new-cluster"]);
        self.servers[survivor] = Some(forced.spawn());
        self.boot(a);
        self.boot(b);

        // With autopilot, the flag works again only after a start without it.
        self.wait_until_healthy();
        self.kill(survivor);
        self.boot(survivor);
        Ok(())
    }

    // ---- Power cuts ----

    /// Cuts the power of all machines at once, and boots them again.
    fn cut_power(&mut self, order: [usize; 3]) -> Result<(), String> {
        // No member may see its disk fail, or outlive the others.
        for n in order {
            self.servers[n] = None;
        }
        for disk in &self.disks {
            disk.cut_power();
        }

        for n in order {
            self.disks[n].restore_power();
            self.boot(n);
        }
        self.wait_for_writes(50);
        Ok(())
    }

    /// Waits for a random time of up to `max_ms`, so that each run interrupts another step.
    fn delay(&mut self, max_ms: u64) {
        std::thread::park_timeout(Duration::from_millis(self.rng.below(max_ms)));
    }

    /// Cuts the power soon after the first member of `order` has logged `message`.
    fn cut_power_after(&mut self, order: [usize; 3], message: &str) -> Result<(), String> {
        let server = self.servers[order[0]].as_ref().expect("the machine is up");
        if !server.wait_for_log(message, CLUSTER_TIMEOUT) {
            return Err(format!("the member has not logged {message:?}"));
        }

        self.delay(30);
        self.cut_power(order)
    }

    fn cut_power_in_follower_stall(&mut self, order: [usize; 3]) -> Result<(), String> {
        self.make_leader(order[1]);
        self.cut_power_in_stall(order)
    }

    fn cut_power_in_leader_stall(&mut self, order: [usize; 3]) -> Result<(), String> {
        self.make_leader(order[0]);
        self.cut_power_in_stall(order)
    }

    /// Cuts the power while the first member of `order` serves writes that its own disk lacks.
    fn cut_power_in_stall(&mut self, order: [usize; 3]) -> Result<(), String> {
        let stalled = order[0];
        let hang = self.servers[stalled].as_ref().and_then(Injection::hung_syncs);
        self.wait_for_writes(50);
        self.delay(500);

        if let Some((hang, server)) = hang.zip(self.servers[stalled].as_ref()) {
            hang.kill_with(server);
        }
        self.cut_power(order)
    }

    fn cut_power_in_defrag(&mut self, order: [usize; 3]) -> Result<(), String> {
        let mut defrag = Command::new(programs_dir().join("etcdctl"));
        defrag.args(&self.tls_flags).args(["defrag", "--endpoints"]);
        defrag.arg(self.launches[order[0]].client_url());

        let _client = Program::start("etcdctl", defrag);
        self.cut_power_after(order, "defragmenting")
    }

    fn cut_power_in_transfer(&mut self, order: [usize; 3]) -> Result<(), String> {
        // A leader that has restarted keeps no entries for the lagging member.
        self.kill(order[0]);
        self.wait_for_writes(500);
        for &n in &order[1..] {
            self.kill(n);
            self.boot(n);
        }

        self.boot(order[0]);
        self.cut_power_after(order, "receiving database snapshot")
    }

    fn cut_power_in_repair(&mut self, order: [usize; 3]) -> Result<(), String> {
        self.stop_and_flip(order[0]);
        std::fs::File::open(self.member_file(order[0], "snap/db")).unwrap().sync_all().unwrap();
        self.boot(order[0]);

        // The downloaded database exists until the repair begins to swap the files.
        let downloaded = self.member_file(order[0], "repair/member/snap/db");
        let server = self.servers[order[0]].as_ref().expect("the machine is up");
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        let is_repaired = || server.wait_for_log("replaced the database", Duration::from_millis(1));
        while !downloaded.exists() && !is_repaired() {
            assert!(Instant::now() < deadline, "no repair has begun\n{}", self.logs());
        }

        self.delay(100);
        self.cut_power(order)
    }

    fn cut_power_in_etcdutl(&mut self, order: [usize; 3]) -> Result<(), String> {
        self.kill(order[0]);
        let mut defrag = Command::new(programs_dir().join("etcdutl"));
        defrag.args(["defrag", "--data-dir"]).arg(&self.launches[order[0]].data_dir);

        let mut tool = defrag.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        self.delay(60);
        tool.kill().unwrap();
        tool.wait().unwrap();
        self.cut_power(order)
    }
}

/// Creates one CA for clients and one for peers. Returns the TLS flags of a member and of a client.
fn issue_certificates(dir: &Path) -> (Vec<String>, Vec<String>) {
    let client_ca = TestCa::new(dir, "client-ca");
    let peer_ca = TestCa::new(dir, "peer-ca");
    let server = client_ca.issue(&CertSpec::both("server", "server", &["127.0.0.1"]));
    let peer = peer_ca.issue(&CertSpec::both("peer", "peer", &["127.0.0.1"]));
    let client = client_ca.issue(&CertSpec::client("client", "client"));

    let mut member_flags = vec![
        format!("--trusted-ca-file={}", client_ca.file()),
        format!("--peer-trusted-ca-file={}", peer_ca.file()),
        "--client-cert-auth".into(),
        "--peer-client-cert-auth".into(),
    ];
    member_flags.extend(server.flags("cert-file", "key-file"));
    member_flags.extend(peer.flags("peer-cert-file", "peer-key-file"));

    let mut client_flags = vec![format!("--cacert={}", client_ca.file())];
    client_flags.extend(client.flags("cert", "key"));
    (member_flags, client_flags)
}

fn newest_segment(wal_dir: &Path) -> PathBuf {
    let paths = wal_dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let segments = paths.filter(|path| path.extension().is_some_and(|ending| ending == "wal"));
    segments.max().expect("the member has a WAL")
}

#[test]
fn history_stays_linearizable() {
    oxetcd_e2e::long_test!();
    let duration = Duration::from_secs(env_count("OXETCD_SOAK_SECONDS", 0));
    let Some(mut soak) = Soak::start(None) else { return };
    let started = Instant::now();

    let selection = std::env::var("OXETCD_SOAK_FAULTS").unwrap_or_default();
    let mut faults = FAULTS.to_vec();
    faults.retain(|(name, _)| selection.split(',').any(|word| name.contains(word)));

    let mut remaining = faults.clone();
    while let Some((name, fault)) = remaining.pop() {
        println!("{:.0?}: {name}", started.elapsed());
        if let Err(problem) = soak.survive(fault) {
            panic!("{name}: {problem}\n{}", soak.logs());
        }
        if remaining.is_empty() && started.elapsed() < duration {
            remaining.push(*soak.rng.pick(&faults));
        }
    }

    let verdict = soak.check_backup().unwrap_or_else(|e| panic!("backup: {e}\n{}", soak.logs()));
    println!("{:.0?}: with the restored backup, {verdict}", started.elapsed());
}

/// Asserts that `fault` breaks a guarantee if the server has the bug `mutant`.
fn assert_detects(mutant: &str, fault: Fault, expected: &str) {
    let Some(mut soak) = Soak::start(Some(mutant)) else { return };

    let problem = soak.survive(fault).expect_err("the soak has missed the planted bug");

    assert!(problem.contains(expected), "{problem}");
}

#[test]
fn detects_empty_members_that_outvote_a_restored_one() {
    oxetcd_e2e::long_test!();
    assert_detects("bootstrapWithoutAllPeers", Soak::restore_one, "NOT linearizable");
}

#[test]
fn detects_a_copy_that_confirms_its_source() {
    oxetcd_e2e::long_test!();
    assert_detects("copyCountsAsWitness", Soak::spread_wrong_value, "wrong cold value");
}

#[test]
fn detects_a_vote_after_lost_entries() {
    oxetcd_e2e::long_test!();
    assert_detects("lostEntriesForgotten", Soak::lose_entries, "NOT linearizable");
}

#[test]
fn detects_a_missing_sync() {
    oxetcd_e2e::long_test!();
    assert_detects("logSyncSkipped", Soak::cut_power, "NOT linearizable");
}
