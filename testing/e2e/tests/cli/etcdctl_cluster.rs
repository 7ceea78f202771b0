//! Compares etcdctl's cluster management commands with Go etcdctl 3.7.5 on a three-member Go etcd
//! cluster. Requires `OXETCD_REFERENCE`.
//!
//! Both tools use the same cluster, so each mutating command is undone before the other tool runs
//! it.

use crate::tools::{
    ToolOutput, mask_output, our_etcdctl, retry_on_election, run_tool, split_args, wait_until,
};
use oxetcd_e2e::cluster::Cluster;
use oxetcd_e2e::paths::Reference;
use oxetcd_e2e::process::{Launch, Server, free_ports};
use oxetcd_e2e::temp::TempDir;
use serde_json::Value;
use std::path::PathBuf;

/// A Go etcd cluster on which Go's etcdctl and oxetcd's are compared, and the number of commands
/// whose outputs matched.
struct Fixture {
    reference: Reference,
    cluster: Cluster,
    dir: TempDir,
    dead_port: u16,
    equal: usize,
}

#[derive(Clone, Copy, Debug)]
enum Tool {
    Go,
    Ours,
}

impl Fixture {
    fn new(label: &str) -> Option<Fixture> {
        let reference = Reference::find()?;
        let dir = TempDir::for_cluster(label);
        let members = dir.join("members");
        std::fs::create_dir(&members).expect("failed to create the directory");
        let cluster = Cluster::bootstrap(&reference.program("3.7", "etcd"), &members, 3);
        Some(Fixture { reference, cluster, dir, dead_port: free_ports().0, equal: 0 })
    }

    fn program(&self, tool: Tool) -> PathBuf {
        match tool {
            Tool::Go => self.reference.program("3.7", "etcdctl"),
            Tool::Ours => our_etcdctl(),
        }
    }

    /// Runs a command. `ALL`, `ONE` and `DEAD` expand to endpoint flags; `PEERn` and `IDn` expand
    /// to the peer URL and ID of member n.
    fn run(&self, tool: Tool, line: &str) -> ToolOutput {
        let mut line = line
            .replace("ALL", &format!("--endpoints={}", self.cluster.endpoints()))
            .replace("ONE", &format!("--endpoints={}", self.cluster.members[0].client_address()))
            .replace(
                "DEAD",
                &format!("--command-timeout=2s --endpoints=127.0.0.1:{}", self.dead_port),
            );
        for (n, member) in (1..).zip(&self.cluster.members) {
            line = line.replace(&format!("PEER{n}"), &member.launch().peer_url());
            if line.contains(&format!("ID{n}")) {
                line =
                    line.replace(&format!("ID{n}"), &format!("{:x}", self.id_of(&format!("m{n}"))));
            }
        }
        run_tool(&self.program(tool), self.dir.path(), &[], &split_args(&line), b"")
    }

    /// Runs a command with Go etcdctl, asserts success and returns its stdout.
    fn go(&self, line: &str) -> String {
        let output = retry_on_election(|| self.run(Tool::Go, line));
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.out
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.go(&format!("{line} -w json"))).expect("invalid JSON")
    }

    /// Returns the IDs of the members that match the predicate `find`.
    fn members(&self, find: impl Fn(&Value) -> bool) -> Vec<u64> {
        let list = self.json("ONE member list");
        let members = list["members"]
            .as_array()
            .expect("expected a JSON array")
            .iter()
            .filter(|member| find(member));
        members.map(|member| member["ID"].as_u64().expect("expected a JSON integer")).collect()
    }

    fn id_of(&self, name: &str) -> u64 {
        self.members(|member| member["name"] == name)[0]
    }

    /// Waits until all members report the same leader and returns its ID.
    fn leader(&self) -> u64 {
        wait_until("one leader", || {
            let list = self.json("ALL endpoint status");
            let leaders = list.as_array()?.iter().map(|member| member["Status"]["leader"].as_u64());
            let leaders: Option<Vec<u64>> = leaders.collect();
            leaders
                .filter(|leaders| leaders.iter().all(|leader| *leader == leaders[0]))
                .map(|leaders| leaders[0])
        })
    }

    /// Waits until `endpoint status` stops changing, which indicates that all members have applied
    /// and persisted all entries.
    fn wait_until_idle(&self) {
        let status = || self.go("ALL endpoint status");
        wait_until("a stable endpoint status", || {
            let seen = [status(), status(), status(), status()];
            seen.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
        });
    }

    /// Asserts that Go's etcdctl and oxetcd's produce identical output for `line`, ignoring
    /// timestamps and durations on stderr.
    fn compare_exact(&mut self, line: &str) {
        let [go_result, ours] = [Tool::Go, Tool::Ours].map(|tool| {
            let output = self.run(tool, line);
            ToolOutput { err: mask_output(&output.err, &[]), ..output }
        });
        assert_eq!(go_result, ours, "etcdctl {line}");
        self.equal += 1;
    }

    /// Asserts that Go's etcdctl and oxetcd's produce the same output for `line`, ignoring IDs,
    /// durations and line order.
    fn compare_normalized(&mut self, line: &str) {
        let [go_result, ours] = [Tool::Go, Tool::Ours].map(|tool| normalize(self.run(tool, line)));
        assert_eq!(go_result, ours, "etcdctl {line}");
        self.equal += 1;
    }

    /// Compares Go's etcdctl and oxetcd's on a command that changes the cluster. Before each run,
    /// `prepare` sets up the state and returns the command line. After each run, `undo` reverts the
    /// change.
    fn compare_mutation(
        &mut self,
        name: &str,
        prepare: &mut dyn FnMut(&Fixture) -> String,
        undo: &mut dyn FnMut(&Fixture),
    ) {
        let [go_result, ours] = [Tool::Go, Tool::Ours].map(|tool| {
            let line = prepare(self);
            let output = self.run(tool, &line);
            undo(self);
            normalize(output)
        });
        assert_eq!(go_result, ours, "{name}");
        self.equal += 1;
    }

    fn finish(self, name: &str) {
        println!("{name}: {} equal command lines", self.equal);
    }
}

/// Masks IDs and sorts lines and members, because random IDs determine their order. Also maps
/// version 3.6 to 3.7, because a downgrade may take effect before the response reports the cluster
/// version.
fn normalize(output: ToolOutput) -> ToolOutput {
    let out = mask_output(&output.out, &[]).replace("3.6", "3.7");
    let mut lines: Vec<String> = out.lines().map(sorted_members).collect();
    lines.sort();
    ToolOutput { code: output.code, out: lines.join("\n"), err: mask_output(&output.err, &[]) }
}

fn sorted_members(line: &str) -> String {
    let sort = |list: &str, separator: &str| {
        let mut items: Vec<&str> = list.split(separator).collect();
        items.sort_unstable();
        items.join(separator)
    };
    if let Some(list) =
        line.strip_prefix("ETCD_INITIAL_CLUSTER=").map(|list| list.trim_matches('"'))
    {
        return format!("ETCD_INITIAL_CLUSTER=\"{}\"", sort(list, ","));
    }
    match line
        .split_once("\"members\":[{")
        .and_then(|(head, rest)| Some((head, rest.strip_suffix("}]}")?)))
    {
        Some((head, list)) => format!("{head}\"members\":[{{{}}}]}}", sort(list, "},{")),
        None => line.to_owned(),
    }
}

const FORMATS: [&str; 5] = ["simple", "json", "fields", "protobuf", "table"];

#[test]
fn endpoints_of_a_cluster() {
    oxetcd_e2e::long_test!();
    let Some(mut fixture) = Fixture::new("endpoints") else { return };
    for n in 0..5 {
        fixture.go(&format!("ALL put key{n} value"));
    }
    fixture.wait_until_idle();
    for format in FORMATS {
        for line in [
            "ALL endpoint status",
            "ONE endpoint status --cluster",
            "ALL endpoint hashkv",
            "ONE member list",
        ] {
            fixture.compare_exact(&format!("{line} -w {format}"));
        }
    }
    for line in [
        "ONE endpoint hashkv --cluster",
        "ALL endpoint hashkv --cluster --rev=3 -w json",
        "ALL endpoint hashkv --rev=99",
        "DEAD endpoint status --cluster",
        "DEAD endpoint hashkv --cluster -w json",
        "DEAD endpoint health --cluster",
        "DEAD ALL endpoint status",
        "DEAD ALL endpoint hashkv -w json",
        "ONE member list --hex -w json",
        "ONE member list --hex -w fields",
    ] {
        fixture.compare_exact(line);
    }
    for line in [
        "ALL endpoint health",
        "ONE endpoint health --cluster",
        "ONE endpoint health -w json",
        "ONE endpoint health -w table",
        "DEAD ALL endpoint health",
        "ONE defrag --cluster",
    ] {
        fixture.compare_normalized(line);
    }
    fixture.finish("endpoints of a cluster");
}

#[test]
fn leaders_and_downgrades() {
    oxetcd_e2e::long_test!();
    let Some(mut fixture) = Fixture::new("leaders") else { return };
    for line in [
        "ONE downgrade validate 3.6",
        "ONE downgrade validate 3.6 -w json",
        "ONE downgrade validate 3.6 -w protobuf",
        "ONE downgrade validate 3.6 -w fields",
        "ONE downgrade validate 3.6 -w table",
        "ONE downgrade validate 3.6.0",
        "ONE downgrade validate 3.7",
        "ONE downgrade validate 3.5",
        "ONE downgrade validate x",
        "ONE downgrade validate ''",
        "ONE downgrade validate 3.6 3.5",
        "ONE downgrade enable",
        "ONE downgrade enable ''",
        "ONE downgrade enable 3.4",
        "ONE downgrade enable 3.6 x",
        "ONE downgrade cancel x",
        "ONE downgrade cancel -w json",
        "ALL move-leader 1234",
        "ALL move-leader 0",
        "ALL move-leader",
        "ALL move-leader x",
        "DEAD move-leader 1234",
    ] {
        fixture.compare_exact(line);
    }
    downgrades(&mut fixture);
    leaders(&mut fixture);
    fixture.finish("leaders and downgrades");
}

/// Cancels a downgrade and waits for the cluster version to return to 3.7, because the downgrade
/// may already have lowered it.
fn cancel_downgrade(fixture: &Fixture) {
    fixture.go("ONE downgrade cancel");
    wait_until("the cluster version to return to 3.7", || {
        fixture.go("ONE downgrade cancel").contains("cluster version 3.7").then_some(())
    });
}

fn downgrades(fixture: &mut Fixture) {
    for format in FORMATS {
        let mut enable = |_: &Fixture| format!("ONE downgrade enable 3.6 -w {format}");
        fixture.compare_mutation(
            &format!("downgrade enable -w {format}"),
            &mut enable,
            &mut cancel_downgrade,
        );
        let mut cancel = |fixture: &Fixture| {
            fixture.go("ONE downgrade enable 3.6");
            format!("ONE downgrade cancel -w {format}")
        };
        fixture.compare_mutation(
            &format!("downgrade cancel -w {format}"),
            &mut cancel,
            &mut cancel_downgrade,
        );
    }
    fixture.go("ONE downgrade enable 3.6");
    fixture.compare_exact("ONE downgrade enable 3.6");
    cancel_downgrade(fixture);
}

fn leaders(fixture: &mut Fixture) {
    for tool in [Tool::Go, Tool::Ours] {
        let from = fixture.leader();
        let to = fixture.members(|member| member["ID"] != from)[0];
        let output = fixture.run(tool, &format!("ALL move-leader {to:x}"));
        assert_eq!(
            (output.code, output.out),
            (Some(0), format!("Leadership transferred from {from:x} to {to:x}\n"))
        );
        assert_eq!(fixture.leader(), to, "{tool:?}");
    }
    for format in &FORMATS[1..] {
        let mut prepare = |fixture: &Fixture| {
            let leader = fixture.leader();
            let to = fixture.members(|member| member["ID"] != leader)[0];
            format!("ALL move-leader {to:x} -w {format}")
        };
        fixture.compare_mutation(&format!("move-leader -w {format}"), &mut prepare, &mut |_| {});
    }
    let leader = fixture.leader();
    let follower = fixture.cluster.members.iter().map(Server::client_address).find(|address| {
        let status = fixture.json(&format!("--endpoints={address} endpoint status"));
        status[0]["Status"]["header"]["member_id"] != leader
    });
    let follower = follower.expect("no follower found");
    fixture.compare_exact(&format!("--endpoints={follower} move-leader {leader:x}"));
    fixture.compare_exact(&format!("--endpoints={follower} move-leader 1234"));
}

/// Generates unique peer URLs. A member ID is derived from the URL and the current second, so
/// reusing a URL could repeat an ID.
struct Urls(u16);

impl Urls {
    fn next(&mut self) -> String {
        self.0 += 1;
        format!("http://127.0.0.1:{:05}", self.0)
    }
}

/// Removes the members that never started.
fn remove_unstarted(fixture: &Fixture) {
    for id in fixture.members(|member| member.get("name").is_none()) {
        fixture.go(&format!("ALL member remove {id:x}"));
    }
}

/// Waits until the members have been connected long enough for the cluster to be changed.
fn wait_until_changeable(fixture: &Fixture, urls: &mut Urls) {
    wait_until("the cluster to accept membership changes", || {
        let output =
            fixture.run(Tool::Go, &format!("ALL member add probe --peer-urls={}", urls.next()));
        assert!(
            output.code == Some(0) || output.err.contains("etcdserver: unhealthy cluster"),
            "{output:?}"
        );
        output.code.filter(|code| *code == 0)
    });
    remove_unstarted(fixture);
}

#[test]
fn membership_commands_match_go() {
    oxetcd_e2e::long_test!();
    let Some(mut fixture) = Fixture::new("members") else { return };
    let mut urls = Urls(10_000);
    wait_until_changeable(&fixture, &mut urls);
    for line in [
        "ALL member add",
        "ALL member add x",
        "ALL member add x http://y Https://z w",
        "ALL member add x y",
        "ALL member add x --peer-urls=foo",
        "ALL member add x --peer-urls=http://127.0.0.1",
        "ALL member remove",
        "ALL member remove zz",
        "ALL member promote",
        "ALL member promote 0x1",
        "ALL member update ID1",
        "ALL member update zz --peer-urls=PEER1",
        "ALL member update ID1 --peer-urls=foo",
    ] {
        fixture.compare_exact(line);
    }
    // Use a single endpoint (`ONE`), because etcdctl logs the address of the member that rejects a
    // request. Go's etcdctl and oxetcd's could otherwise log different members.
    for line in [
        "ONE member add x --peer-urls=PEER1",
        "ONE member add x --learner --peer-urls=PEER2",
        "ONE member remove 1234",
        "ONE member promote 1234",
        "ONE member promote ID1",
        "ONE member update 1234 --peer-urls=http://127.0.0.1:9",
        "ONE member update ID1 --peer-urls=PEER2",
        "ONE member update ID2 --peer-urls=PEER2",
        "ONE member update ID2 --peer-urls=PEER2 -w json",
        "ONE member update ID2 --peer-urls=PEER2 -w json --hex",
        "ONE member update ID2 --peer-urls=PEER2 -w protobuf",
        "ONE member update ID2 --peer-urls=PEER2 -w fields",
        "ONE member update ID2 --peer-urls=PEER2 -w table",
    ] {
        fixture.compare_exact(line);
    }
    additions(&mut fixture, &mut urls);
    removals(&mut fixture, &mut urls);
    fixture.finish("membership commands");
}

fn additions(fixture: &mut Fixture, urls: &mut Urls) {
    for line in
        ["", "--learner", "-w json", "--learner -w json", "--hex -w json", "-w fields", "-w table"]
    {
        // Use a new peer URL for each etcdctl implementation, and mask it in the output. Reusing a
        // URL within one second would generate the ID of the member that was just removed.
        let [go_result, ours] = [Tool::Go, Tool::Ours].map(|tool| {
            let url = urls.next();
            let output =
                fixture.run(tool, &format!("ONE member add 'm 4' --peer-urls={url},{url}0 {line}"));
            remove_unstarted(fixture);
            let masked = |text: &str| text.replace(&url, "NEW");
            normalize(ToolOutput {
                code: output.code,
                out: masked(&output.out),
                err: masked(&output.err),
            })
        });
        assert_eq!(go_result, ours, "member add {line}");
        fixture.equal += 1;
    }
}

fn removals(fixture: &mut Fixture, urls: &mut Urls) {
    for format in FORMATS {
        let mut prepare = |fixture: &Fixture| {
            fixture.go(&format!("ALL member add m4 --learner --peer-urls={}", urls.next()));
            let id = fixture.members(|member| member.get("name").is_none())[0];
            format!("ONE member remove {id:x} -w {format}")
        };
        fixture.compare_mutation(&format!("member remove -w {format}"), &mut prepare, &mut |_| {});
    }
    fixture.go(&format!("ALL member add m4 --learner --peer-urls={}", urls.next()));
    let id = fixture.members(|member| member.get("name").is_none())[0];
    fixture.compare_exact(&format!("ONE member promote {id:x}"));
    fixture.compare_exact("ONE member add m5 --learner --peer-urls=http://127.0.0.1:9");
    fixture.wait_until_idle();
    fixture.compare_exact("ALL endpoint status --cluster");
    fixture.go(&format!("ALL member remove {id:x}"));
    fixture.compare_exact(&format!("ONE member remove {id:x}"));
    fixture.compare_exact(&format!("ONE member promote {id:x}"));
}

/// A learner that has started and is in sync.
struct Learner {
    id: u64,
    server: Server,
}

fn learner(fixture: &Fixture, n: usize) -> Learner {
    let launch = Launch::new(
        &fixture.reference.program("3.7", "etcd"),
        &fixture.dir.join(&format!("learner{n}")),
    );
    let add = format!("ALL member add learner --learner --peer-urls={}", launch.peer_url());
    let added = fixture.go(&add);
    // Configure the learner from the environment variables that `member add` printed, as a user
    // would.
    let env_value = |name: &str| {
        let line = added
            .lines()
            .find_map(|line| line.strip_prefix(&format!("{name}=")))
            .expect("member add did not print the variable");
        line.trim_matches('"').to_owned()
    };
    let flags = [
        format!("--name={}", env_value("ETCD_NAME")),
        format!("--initial-cluster={}", env_value("ETCD_INITIAL_CLUSTER")),
        format!("--initial-cluster-state={}", env_value("ETCD_INITIAL_CLUSTER_STATE")),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = launch.with_flags(&flags).try_start().unwrap_or_else(|e| panic!("{e}"));
    Learner { id: fixture.id_of("learner"), server }
}

#[test]
fn learners_are_promoted() {
    oxetcd_e2e::long_test!();
    let Some(mut fixture) = Fixture::new("learners") else { return };
    wait_until_changeable(&fixture, &mut Urls(10_000));
    for (n, format) in ["simple", "json"].into_iter().enumerate() {
        let [go_result, ours] = [(Tool::Go, 2 * n), (Tool::Ours, 2 * n + 1)].map(|(tool, n)| {
            let learner = learner(&fixture, n);
            let names = [
                (learner.server.client_url(), "CLIENT"),
                (learner.server.launch().peer_url(), "PEER"),
            ];
            let line = format!("ONE member promote {:x} -w {format}", learner.id);
            // Retry the promotion until the learner has caught up with the leader.
            let output = wait_until("a learner in sync", || {
                Some(fixture.run(tool, &line))
                    .filter(|output| !output.err.contains("in sync with leader"))
            });
            fixture.go(&format!("ALL member remove {:x}", learner.id));
            learner.server.kill();
            let out =
                names.iter().fold(output.out.clone(), |out, (text, name)| out.replace(text, name));
            normalize(ToolOutput { out, ..output })
        });
        assert_eq!(go_result.code, Some(0), "{go_result:?}");
        assert_eq!(go_result, ours, "member promote -w {format}");
        fixture.equal += 1;
    }
    fixture.finish("learners are promoted");
}
