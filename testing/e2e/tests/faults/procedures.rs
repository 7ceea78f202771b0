//! Runs operator procedures on Go etcd and on oxetcd.
//!
//! If Go etcd ends healthy, equal and able to fail over, oxetcd must too, and must keep every
//! acknowledged write that Go etcd keeps. It may refuse only to protect another history.

use api::pb::etcdserverpb as pb;
use driver::procedure::{ALL, CopiedFirst, Files, Implementation, Procedure, Step};
use oxetcd_e2e::cluster::{initial_cluster, plan_with};
use oxetcd_e2e::paths::{Reference, env_count, oxetcd_binary, programs_dir};
use oxetcd_e2e::process::{Launch, Server, run, stdout_of, text};
use oxetcd_e2e::request;
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const FOREIGN: &str = "has a different history";
const BOOTSTRAPPED: &str = "has already been bootstrapped";
const REVERTED: &str = "tocommit(";

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the supervisor waits between two starts of a member.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// How long a cluster gets that may be unable to serve.
const SHORT_WAIT: Duration = Duration::from_secs(6);
/// How long a cluster gets that must serve.
const LONG_WAIT: Duration = Duration::from_secs(60);
const KEYS_PER_WRITE: usize = 20;
/// Number of generated procedures that run at a time. They mostly wait for elections.
const PARALLEL_RUNS: u64 = 8;

type Keys = BTreeSet<String>;

/// A cluster, its supervisor, and the operator's files.
struct Site {
    /// The process of each member that should run, with its start time.
    servers: [Option<(Server, Instant)>; 3],
    launches: Vec<Launch>,
    /// Whose programs run where the procedure asks for oxetcd's.
    subject: Implementation,
    acknowledged: Keys,
    /// Whether a member has ever ignored a peer of another history.
    had_two_histories: bool,
    /// The log of each member's last process that has exited by itself after the last step.
    exit_logs: [String; 3],
    /// How long a write waits for the cluster. It is long until the operator changes some data.
    write_timeout: Duration,
    dir: TempDir,
}

/// Returns the path of `etcd`, `etcdctl` or `etcdutl` of an implementation.
pub fn program(implementation: Implementation, name: &str) -> PathBuf {
    match implementation {
        Implementation::Go => Reference::find().unwrap().program("3.7", name),
        Implementation::Oxetcd if name == "etcd" => oxetcd_binary(),
        Implementation::Oxetcd => programs_dir().join(name),
    }
}

/// Copies the files that exist, because those of a running member come and go.
fn copy(from: &Path, to: &Path, flags: &[&str]) {
    std::fs::create_dir_all(to.parent().unwrap()).unwrap();
    run(Command::new("cp").args(["-aT", "--sparse=always"]).args(flags).args([from, to]));
}

fn remove(path: &Path) {
    let _ = std::fs::remove_dir_all(path).or_else(|_| std::fs::remove_file(path));
}

impl Site {
    /// Bootstraps a cluster, and carries out `steps`.
    async fn after(subject: Implementation, flags: &[&str], steps: &[Step]) -> Site {
        let dir = TempDir::for_cluster("procedure");
        let binaries = vec![program(subject, "etcd"); 3];
        let launches = plan_with(&binaries, dir.path(), |_, launch| launch.with_flags(flags));
        let mut site = Site {
            servers: ALL.map(|n| Some((launches[n].spawn(), Instant::now()))),
            launches,
            subject,
            acknowledged: Keys::new(),
            had_two_histories: false,
            exit_logs: Default::default(),
            write_timeout: LONG_WAIT,
            dir,
        };

        for (number, step) in steps.iter().enumerate() {
            site.take_step(number, *step).await;
            site.had_two_histories |= site.has_logged(FOREIGN);
        }
        site
    }

    async fn take_step(&mut self, number: usize, step: Step) {
        match step {
            Step::Write => self.write(&format!("step-{number}")).await,
            Step::Stop(n) => drop(self.servers[n].take().map(|(server, _)| server.stop())),
            Step::Kill(n) => self.servers[n] = None,
            Step::Start(n) => self.start(n),
            Step::Copy(n, first) => self.copy_directory(n, first).await,
            Step::PutBack(n, files) => self.replace(n, &self.copy_of(n), files),
            Step::CopyDatabase { from, to } => {
                self.replace(to, &self.launches[from].data_dir.clone(), Files::Database);
            }
            Step::RemoveSnap(n) => self.remove(n, "member/snap"),
            Step::Wipe(n) => self.remove(n, "member"),
            Step::Save => {
                stdout_of(self.etcdctl(0).args(["snapshot", "save"]).arg(self.dir.join("saved")));
            }
            Step::Restore(n, tool, files) => self.restore(n, tool, files),
            Step::Force(n) => {
                self.launches[n].flags.push("--force-new-cluster".into());
                self.start(n);
            }
            Step::Switch(n, server) => self.launches[n].binary = self.program(server, "etcd"),
        }
    }

    fn program(&self, wanted: Implementation, name: &str) -> PathBuf {
        program(if wanted == Implementation::Go { wanted } else { self.subject }, name)
    }

    fn etcdctl(&self, n: usize) -> Command {
        let mut command = Command::new(program(self.subject, "etcdctl"));
        command.args(["--endpoints", &self.launches[n].client_url()]);
        command
    }

    fn start(&mut self, n: usize) {
        self.servers[n] = Some((self.launches[n].spawn(), Instant::now()));
    }

    fn started(&self) -> Vec<usize> {
        ALL.into_iter().filter(|n| self.servers[*n].is_some()).collect()
    }

    /// Returns the last warnings and errors of each member.
    fn logs(&self) -> String {
        const ROUTINE: [&str; 4] = ["\"info\"", "prober", "streaming", "failed to reach"];
        let tail = |(server, _): &(Server, Instant)| {
            let log = server.log();
            let mut lines = Vec::from_iter(log.lines());
            lines.retain(|line| !ROUTINE.iter().any(|text| line.contains(text)));
            lines[lines.len().saturating_sub(12)..].join("\n")
        };
        Vec::from_iter(self.servers.iter().flatten().map(tail)).join("\n====\n")
    }

    fn has_logged(&self, message: &str) -> bool {
        self.servers.iter().flatten().any(|(server, _)| server.log().contains(message))
    }

    // ---- Files ----

    fn copy_of(&self, n: usize) -> PathBuf {
        self.dir.join(&format!("copy-{n}"))
    }

    async fn copy_directory(&mut self, n: usize, first: CopiedFirst) {
        let source = self.launches[n].data_dir.join("member");
        let target = self.copy_of(n).join("member");
        remove(&target);

        if first != CopiedFirst::WalSegments {
            copy(&source.join("snap"), &target.join("snap"), &[]);
        }
        if first != CopiedFirst::Snap {
            copy(&source.join("wal"), &target.join("wal"), &[]);
            remove(&target.join("wal/synced.tmp"));
        }

        // Whether a copy has these writes depends on the time of a flush, so they do not count.
        if self.servers[n].is_some() {
            self.write("load").await;
            self.acknowledged.retain(|key| !key.starts_with("load"));
        }

        for entry in source.read_dir().unwrap() {
            let name = entry.unwrap().file_name();
            if name != "snap" || first == CopiedFirst::WalSegments {
                copy(&source.join(&name), &target.join(&name), &["--no-clobber"]);
            }
        }
    }

    fn remove(&mut self, n: usize, path: &str) {
        self.write_timeout = SHORT_WAIT;
        remove(&self.launches[n].data_dir.join(path));
    }

    /// Replaces `files` of member `n` with those in the data directory `source`.
    fn replace(&mut self, n: usize, source: &Path, files: Files) {
        self.write_timeout = SHORT_WAIT;

        for path in files.paths() {
            if files != Files::Overlay {
                self.remove(n, path);
            }
            copy(&source.join(path), &self.launches[n].data_dir.join(path), &[]);
        }
    }

    fn restore(&mut self, n: usize, tool: Implementation, files: Files) {
        let restored = self.dir.join("restored");
        let mut command = Command::new(self.program(tool, "etcdutl"));
        command.args(["snapshot", "restore", &format!("--name=m{}", n + 1)]);
        command.args(["--initial-cluster", &initial_cluster(&self.launches)]);
        command.args(["--initial-advertise-peer-urls", &self.launches[n].peer_url()]);
        stdout_of(command.arg("--data-dir").args([&restored, &self.dir.join("saved")]));

        self.replace(n, &restored, files);
        remove(&restored);
    }

    // ---- Clients ----

    fn wire(&self, n: usize) -> Wire {
        Wire::lazy(&self.launches[n].client_url(), ATTEMPT_TIMEOUT)
    }

    async fn put(&self, n: usize, key: &str) -> Option<pb::PutResponse> {
        self.wire(n).unary(request::PUT, &request::put(key, "value")).await.ok()
    }

    /// Returns all keys, if every started member accepts a write and has the same data.
    async fn read_equal_keys(&self) -> Option<Keys> {
        for n in self.started() {
            self.put(n, "probe").await?;
        }

        let mut states = Vec::new();
        for n in self.started() {
            let response: pb::RangeResponse =
                self.wire(n).unary(request::RANGE, &request::all_keys()).await.ok()?;
            states.push(response.kvs);
        }

        let are_equal = states.iter().all(|state| *state == states[0]);
        are_equal.then(|| states[0].iter().map(|kv| text(&kv.key)).collect())
    }

    /// Waits for [`Site::read_equal_keys`], and meanwhile restarts the processes that exit.
    async fn converge(&mut self, timeout: Duration) -> Option<Keys> {
        let deadline = Instant::now() + timeout;

        while Instant::now() < deadline {
            if let Some(keys) = self.read_equal_keys().await {
                return Some(keys);
            }

            for n in ALL {
                if let Some((server, started)) = &mut self.servers[n]
                    && started.elapsed() > RESTART_DELAY
                    && server.has_exited()
                {
                    self.exit_logs[n] = server.log();
                    self.start(n);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Writes keys through the first member that accepts them.
    async fn write(&mut self, prefix: &str) {
        let is_healthy = self.converge(self.write_timeout).await.is_some();

        let mut members = self.started();
        for serial in 0..KEYS_PER_WRITE {
            let Some(&n) = members.last() else { return };
            let key = format!("{prefix}/{serial}");
            if self.put(n, &key).await.is_some() {
                self.acknowledged.insert(key);
            } else {
                members.pop();
            }
        }

        if is_healthy {
            self.choose_leader().await;
            self.converge(self.write_timeout).await;
        }
    }

    /// Returns the member's ID and that of its leader.
    async fn ids(&self, n: usize) -> Option<(u64, u64)> {
        let wire = Wire::retrying(&self.launches[n].client_url());
        let status: pb::StatusResponse =
            wire.unary(request::STATUS, &pb::StatusRequest {}).await.ok()?;
        Some((status.header?.member_id, status.leader))
    }

    async fn leader(&self) -> Option<usize> {
        for n in self.started() {
            let (id, leader) = self.ids(n).await?;
            if id == leader {
                return Some(n);
            }
        }
        None
    }

    /// Tries to make the last started member the leader, so that a step hits the same role on both
    /// servers. For example, a reverted leader catches up, while a reverted follower exits.
    async fn choose_leader(&self) -> Option<pb::MoveLeaderResponse> {
        let (target_id, _) = self.ids(*self.started().last()?).await?;
        let leader = self.wire(self.leader().await?);
        leader.unary(request::MOVE_LEADER, &pb::MoveLeaderRequest { target_id }).await.ok()
    }

    /// Returns all keys, if the members become equal and survive the loss of their leader.
    async fn outcome(&mut self, timeout: Duration) -> Option<Keys> {
        self.exit_logs = Default::default();
        let keys = self.converge(timeout).await?;
        if self.started().len() < ALL.len() {
            return Some(keys);
        }

        let leader = self.leader().await.unwrap_or(0);
        self.servers[leader] = None;
        self.converge(timeout).await
    }

    /// Returns the members that have exited with `error` during [`Site::outcome`].
    fn exited_with(&self, error: &str) -> Vec<usize> {
        ALL.into_iter().filter(|n| self.exit_logs[*n].contains(error)).collect()
    }

    /// Restarts the leader, so that the next one has heard from no member.
    async fn cause_election(&mut self) {
        for n in self.started() {
            if self.ids(n).await.is_some_and(|(id, leader)| id == leader) {
                self.servers[n] = None;
                return self.start(n);
            }
        }
    }

    /// Stops the members that refuse to bootstrap. Returns whether the others converge, or are too
    /// few to do so.
    async fn converges_without_refused(&mut self) -> bool {
        for n in self.exited_with(BOOTSTRAPPED) {
            self.servers[n] = None;
        }
        self.started().len() < 2 || self.converge(LONG_WAIT).await.is_some()
    }

    /// Returns whether a wiped member has refused to bootstrap while a peer lists it with client
    /// URLs. Go etcd has the same rule, but misses that peer if it responds too early or too late.
    async fn has_rightly_refused_bootstrap(&self) -> bool {
        let Some(&wiped) = self.exited_with(BOOTSTRAPPED).first() else { return false };
        let client_url = self.launches[wiped].client_url();

        for n in self.started() {
            let request = pb::MemberListRequest { linearizable: false };
            let list = self.wire(n).unary(request::MEMBER_LIST, &request).await;
            let list: pb::MemberListResponse = list.unwrap_or_default();
            if list.members.iter().any(|member| member.client_ur_ls.contains(&client_url)) {
                return true;
            }
        }
        false
    }

    /// Kills all members, and returns whether two databases differ at a revision that both have.
    /// Going on with either would then lose writes of the other.
    fn has_conflicting_data(&mut self) -> bool {
        self.servers = Default::default();

        let hash_kv = |n: usize, revision: u64| {
            let mut command = Command::new(program(Implementation::Go, "etcdutl"));
            command.args(["hashkv", "--write-out=json", &format!("--rev={revision}")]);
            let output = run(command.arg(self.launches[n].data_dir.join("member/snap/db")));

            let report: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
            Some((report["hashRevision"].as_u64()?, report["hash"].as_u64()?))
        };

        let mut latest = ALL.into_iter().filter_map(|n| hash_kv(n, 0));
        latest.any(|(revision, hash)| {
            ALL.into_iter().filter_map(|n| hash_kv(n, revision)).any(|(_, other)| other != hash)
        })
    }
}

/// Returns the acknowledged keys that Go etcd keeps after `steps`, if it recovers.
async fn run_on_go(flags: &[&str], steps: &[Step]) -> Option<Keys> {
    let mut go = Site::after(Implementation::Go, flags, steps).await;
    go.outcome(SHORT_WAIT).await.map(|kept| &kept & &go.acknowledged)
}

/// Runs the procedure of `seed` on both servers. Returns how it has ended.
async fn compare(seed: u64) -> Result<&'static str, String> {
    let mut rng = Rng::new(seed);
    let Procedure { steps, is_sound } = Procedure::generate(|end| rng.below(end));
    let snapshots = *rng.pick(&["--snapshot-count=30", "--snapshot-count=10000"]);
    let flags = [snapshots, "--heartbeat-interval=50", "--election-timeout=500"];

    let required = run_on_go(&flags, &steps).await;
    let mut site = Site::after(Implementation::Oxetcd, &flags, &steps).await;
    let mut kept = site.outcome(if required.is_some() { LONG_WAIT } else { SHORT_WAIT }).await;

    // On both servers, a reverted member exits for as long as a leader remembers its old log.
    // Whether the steps have caused an election since then is a matter of timing.
    if required.is_some() && kept.is_none() && !site.exited_with(REVERTED).is_empty() {
        site.cause_election().await;
        kept = site.outcome(LONG_WAIT).await;
    }
    let logs = site.logs();
    let failure = |problem: &str| Err(format!("{problem} after {steps:?}\n{logs}"));

    // Go members can fork even in a sound procedure, if the two with older copies elect a leader.
    let runs_go = steps.iter().any(|step| matches!(step, Step::Switch(_, Implementation::Go)));
    let may_fork = runs_go || !is_sound;

    match (required, kept) {
        _ if site.has_logged("the server panicked") => failure("a panic"),
        (None, None) => Ok("neither recovers"),
        (None, Some(_)) => Ok("only oxetcd recovers"),
        (Some(_), None) if !is_sound && site.has_logged(FOREIGN) => {
            Ok("oxetcd protects another history")
        }
        (Some(_), None) if site.has_rightly_refused_bootstrap().await => {
            match !is_sound || site.converges_without_refused().await {
                true => Ok("a wiped member is refused by Go etcd's rule"),
                false => failure("the members with data do not recover"),
            }
        }
        (Some(_), None) if may_fork && site.has_conflicting_data() => {
            Ok("members hold conflicting writes")
        }
        (Some(_), None) => failure("only Go etcd recovers"),
        (Some(required), Some(kept)) => {
            match (&required & &site.acknowledged).difference(&kept).next() {
                // A Go member that is not yet restored can win an election, and replay its log on
                // the restored ones. They then have writes that the operator meant to discard.
                Some(_) if !is_sound && site.had_two_histories => Ok("Go etcd mixes two histories"),
                Some(key) => failure(&format!("only Go etcd keeps {key}")),
                None => Ok("both recover"),
            }
        }
    }
}

#[test]
fn generated_procedures_end_as_well_as_on_go() {
    oxetcd_e2e::long_test!();
    let Some(_) = Reference::find() else { return };
    let first = env_count("OXETCD_SEED", 0);
    let end = first + env_count("OXETCD_PROCEDURES", 3);

    let count_failures = |offset: u64| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut failures = 0;
        for seed in (first + offset..end).step_by(PARALLEL_RUNS as usize) {
            match runtime.block_on(compare(seed)) {
                Ok(result) => println!("seed {seed}: {result}"),
                Err(problem) => {
                    println!("seed {seed}: FAILED: {problem}");
                    failures += 1;
                }
            }
        }
        failures
    };

    let failures: u32 = std::thread::scope(|scope| {
        let spawn = |offset| scope.spawn(move || count_failures(offset));
        let threads: Vec<_> = (0..PARALLEL_RUNS).map(spawn).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(failures, 0, "to repeat one, set OXETCD_SEED and OXETCD_PROCEDURES=1");
}

// ---- Procedures that have failed ----

/// Returns the steps that stop all members, take `step` for each, and start them again.
fn on_all(step: impl Fn(usize) -> Step) -> Vec<Step> {
    [&ALL.map(Step::Kill)[..], &ALL.map(step), &ALL.map(Step::Start), &[Step::Write]].concat()
}

/// Asserts that oxetcd recovers from `steps`, and keeps the writes from before them.
async fn assert_recovers(flags: &[&str], steps: &[&[Step]]) {
    let steps = [vec![Step::Write], steps.concat()].concat();
    let mut site = Site::after(Implementation::Oxetcd, flags, &steps).await;

    let kept = site.outcome(LONG_WAIT).await.unwrap_or_else(|| panic!("{}", site.logs()));
    let mut early = site.acknowledged.iter().filter(|key| key.starts_with("step-0/"));
    assert!(early.all(|key| kept.contains(key)), "{kept:?}");
}

#[tokio::test]
async fn file_backup_of_running_members_is_restored() {
    let copy = ALL.map(|n| Step::Copy(n, CopiedFirst::WalSegments));
    assert_recovers(&[], &[&copy, &on_all(|n| Step::PutBack(n, Files::Directory))]).await;
}

#[tokio::test]
async fn side_files_do_not_outlive_a_restore_under_go() {
    let Some(_) = Reference::find() else { return };
    let restart = on_all(|n| Step::Switch(n, Implementation::Oxetcd));
    let leave = on_all(|n| Step::Switch(n, Implementation::Go));
    let restore = on_all(|n| Step::Restore(n, Implementation::Go, Files::SnapAndWal));

    assert_recovers(&[], &[&[Step::Save], &restart, &leave, &restore, &restart]).await;
}

#[tokio::test]
async fn members_are_reverted_one_after_another() {
    let copy = on_all(|n| Step::Copy(n, CopiedFirst::Both));
    let revert = |n| [Step::Kill(n), Step::PutBack(n, Files::Directory)];
    let first = [&revert(0)[..], &[Step::Start(0), Step::Write]].concat();
    let others = [revert(1), revert(2), [Step::Start(1), Step::Start(2)]].concat();

    for flag in ["--autopilot=false", "--autopilot"] {
        assert_recovers(&[flag], &[&copy, &first, &others]).await;
    }
}

#[tokio::test]
async fn member_is_repaired_from_its_wal_or_from_a_copied_database() {
    let remove = [Step::Kill(1), Step::RemoveSnap(1), Step::Start(1), Step::Write];
    let copy = [Step::Kill(1), Step::Write, Step::Stop(2), Step::CopyDatabase { from: 2, to: 1 }];
    let start = [Step::Start(1), Step::Start(2), Step::Write];

    assert_recovers(&["--snapshot-count=10"], &[&remove, &copy, &start, &remove]).await;
}

#[tokio::test]
async fn database_of_an_older_history_does_not_take_over_the_cluster() {
    let grow = [Step::Write, Step::Save, Step::Write, Step::Write, Step::Write];
    let copy = [Step::Stop(0), Step::Copy(0, CopiedFirst::Both)];
    let restore = on_all(|n| Step::Restore(n, Implementation::Oxetcd, Files::Directory));
    let put_back = [Step::Kill(0), Step::PutBack(0, Files::Database), Step::Start(0)];
    let steps = [&grow[..], &copy, &restore, &put_back].concat();
    let mut site = Site::after(Implementation::Oxetcd, &[], &steps).await;

    let (mixed, _) = site.servers[0].take().unwrap();
    assert!(mixed.wait_for_log(FOREIGN, LONG_WAIT), "{}", mixed.log());

    let kept = site.outcome(LONG_WAIT).await.unwrap_or_else(|| panic!("{}", site.logs()));
    assert!(!kept.contains("step-4/0") && !mixed.log().contains("became leader"), "{kept:?}");
}

#[tokio::test]
async fn wait_for_an_absent_member_is_visible_and_ends_with_one_command() {
    let copy = [Step::Write, Step::Copy(0, CopiedFirst::Both), Step::Copy(1, CopiedFirst::Both)];
    let restore = |n| [Step::PutBack(n, Files::Directory), Step::Start(n)];
    let steps = [&copy[..], &ALL.map(Step::Kill), &restore(0), &restore(1)].concat();
    let mut site = Site::after(Implementation::Oxetcd, &[], &steps).await;

    let (waiting, _) = site.servers[1].as_ref().unwrap();
    assert!(waiting.wait_for_log("lacks entries", LONG_WAIT), "{}", site.logs());
    let report = run(site.etcdctl(1).args(["check", "doctor", "--command-timeout=15s"]));
    assert!(text(&report.stdout).contains("withholds its vote"), "{report:?}");
    let (_, readiness) = oxetcd_e2e::http::get(&waiting.client_address(), "/readyz");
    assert!(readiness.contains("etcdctl cluster resume"), "{readiness}");

    stdout_of(site.etcdctl(1).args(["cluster", "resume", "--yes"]));

    let kept = site.outcome(LONG_WAIT).await.unwrap_or_else(|| panic!("{}", site.logs()));
    assert!(site.acknowledged.is_subset(&kept));
}

#[tokio::test]
async fn members_restored_by_different_tools_agree_on_an_alarm() {
    let Some(_) = Reference::find() else { return };
    let mut site = Site::after(Implementation::Oxetcd, &[], &[Step::Write]).await;
    let alarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate.into(),
        member_id: 1,
        alarm: pb::AlarmType::Nospace.into(),
    };
    let wire = Wire::retrying(&site.launches[0].client_url());
    let _: pb::AlarmResponse = wire.unary(request::ALARM, &alarm).await.unwrap();

    let tools = [Implementation::Go, Implementation::Oxetcd, Implementation::Oxetcd];
    let restore = on_all(|n| Step::Restore(n, tools[n], Files::Directory));
    for step in [Step::Save].into_iter().chain(restore) {
        site.take_step(1, step).await;
    }

    for n in ALL {
        assert!(stdout_of(site.etcdctl(n).args(["alarm", "list"])).contains("NOSPACE"));
    }
}
