//! Runs an incident on one server, and collects what its clients have lost.

use super::generator::{Incident, LEADER, Step};
use super::verdict::{Losses, Tally};
use crate::faults::procedures::program;
use driver::procedure::Implementation;
use oxetcd_e2e::cgroup::CpuGroup;
use oxetcd_e2e::cluster::{TestCluster, plan_with};
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::Reference;
use oxetcd_e2e::process::{Launch, Proxy, Server};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::relay::{Delays, Relay};
use oxetcd_e2e::temp::TempDir;
use rustix::process::Signal;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

const RELAY_PORT: u16 = 2381;
/// How long the clients go on after the last step, so that late effects count too.
const AFTERMATH: Duration = Duration::from_secs(3);

/// The result of one run.
pub struct Run {
    pub losses: Losses,
    /// The logs of the members and proxies.
    pub logs: String,
}

/// Runs `incident` with the server, proxy and etcdctl of `subject`. Returns `None` if this machine
/// cannot inject its faults.
pub fn run(incident: &Incident, subject: Implementation) -> Option<Run> {
    let net = Net::routed(incident.members)?;
    let mut groups = Vec::new();
    if incident.has(|step| matches!(step, Step::LimitCpu(_))) {
        groups = (0..incident.members).map(|_| CpuGroup::create()).collect::<Option<_>>()?;
    }

    Some(net::run_local(Some(&net), async || {
        let mut site = Site::start(incident, subject, &net, &groups).await;
        let first_term = site.highest_term().await;

        // A step that is late delays the rest, so that a busy machine does not shorten a fault.
        let mut now_ms = 0;
        for (time_ms, step) in &incident.timeline {
            tokio::time::sleep(Duration::from_millis(time_ms - now_ms)).await;
            now_ms = *time_ms;
            site.take_step(*step);
        }
        tokio::time::sleep(AFTERMATH).await;

        let mut losses: Losses = serde_json::from_str(&site.clients.request("finish")).unwrap();
        if incident.spares_leader() {
            let elections = site.highest_term().await.saturating_sub(first_term);
            losses.insert("elections".into(), Tally::of_events(elections));
        }
        site.finish(losses)
    }))
}

/// A cluster with its network and its clients.
struct Site<'a> {
    clients: Program,
    proxies: Vec<Proxy>,
    cluster: TestCluster,
    relays: Vec<Relay>,
    delays: Delays,
    net: &'a Net,
    groups: &'a [CpuGroup],
    /// The logs of the processes that have ended.
    logs: String,
    /// Number of members that have exited by themselves.
    crashes: u64,
    _dir: TempDir,
}

impl<'a> Site<'a> {
    async fn start(
        incident: &Incident,
        subject: Implementation,
        net: &'a Net,
        groups: &'a [CpuGroup],
    ) -> Site<'a> {
        let dir = TempDir::for_cluster("incident");
        let binaries = vec![program(subject, "etcd"); incident.members];
        let mut launches =
            plan_with(&binaries, dir.path(), |n, launch| net.configure_member(n, launch));
        for (group, launch) in groups.iter().zip(&mut launches) {
            group.configure_member(launch);
        }
        if let (Some(mib), Implementation::Oxetcd) = (incident.memory_limit_mib, subject) {
            launches.iter_mut().for_each(|l| l.flags.push(format!("--memory-limit={mib}MiB")));
        }

        // Other incidents have no relays, because peers could not see that a dead member refuses
        // connections.
        let delays = Delays::default();
        let mut relays = Vec::new();
        if incident.has(|step| matches!(step, Step::Delay { .. } | Step::RestartRelays { .. })) {
            relays = start_relays(net, &mut launches, &delays);
        }

        let cluster = TestCluster::from_launches(launches);
        cluster.ensure_leader(LEADER).await;
        let proxies = start_proxies(subject, cluster.urls());
        let clients = start_clients(incident, subject, &cluster, &proxies);
        cluster.ensure_leader(LEADER).await;

        let logs = String::new();
        Site { clients, proxies, cluster, relays, delays, net, groups, logs, crashes: 0, _dir: dir }
    }

    fn take_step(&mut self, step: Step) {
        // Faults overlap, so a step may find its member already stopped or started.
        let running = self.cluster.running();

        match step {
            Step::Start(n) if running.contains(&n) => {}
            Step::Start(n) => self.cluster.spawn(n),
            Step::Pause(n) | Step::Resume(n) | Step::Kill(n) | Step::Stop(n)
                if !running.contains(&n) => {}
            Step::Pause(n) => self.cluster.server(n).signal(Signal::STOP),
            Step::Resume(n) => self.cluster.server(n).signal(Signal::CONT),
            Step::Kill(n) => self.end_member(n, Signal::KILL),
            Step::Stop(n) => self.end_member(n, Signal::TERM),

            Step::Cut(from, to) => self.net.cut(from, to),
            Step::Uncut(from, to) => self.net.uncut(from, to),
            Step::Delay { member, ms } => {
                self.delays.set(host(self.cluster.launch(member)), Duration::from_millis(ms));
            }
            Step::RestartRelays { ms } => {
                self.relays.iter().for_each(|relay| relay.restart(Duration::from_millis(ms)));
            }
            Step::LimitCpu(percent) => {
                self.groups.iter().for_each(|group| group.set_limit(percent))
            }

            Step::KeepLeases { member, count, ttl } => {
                self.command(&format!("leases {member} {count} {ttl}"));
            }
            Step::OpenSlowWatches => self.command("slow-watches"),
            Step::StallWatchers => self.command("stall"),
            Step::ResumeWatchers => self.command("read"),
            Step::PutLargeValues { writers, rounds, bytes } => {
                self.command(&format!("put {writers} {rounds} {bytes}"));
            }
            Step::Compact => self.command("compact"),
        }
    }

    fn command(&mut self, line: &str) {
        assert_eq!(self.clients.request(line), "ok");
    }

    /// Sends `signal` to member `n`, waits for it to exit, and keeps its log.
    fn end_member(&mut self, n: usize, signal: Signal) {
        let mut server: Server = self.cluster.take_server(n);
        if server.has_exited() {
            self.crashes += 1;
        } else {
            server.signal(signal);
            // A paused process would not handle SIGTERM.
            server.signal(Signal::CONT);
        }

        let status = server.wait_for_exit();
        self.logs += &format!("==== member {n}, {status}\n{}\n", server.log());
    }

    async fn highest_term(&self) -> u64 {
        let mut term = 0;
        for n in self.cluster.running() {
            term = term.max(self.cluster.status(n).await.map_or(0, |status| status.raft_term));
        }
        term
    }

    fn finish(mut self, mut losses: Losses) -> Run {
        for (n, proxy) in self.proxies.iter().enumerate() {
            self.logs += &format!("==== proxy {n}\n{}\n", proxy.log());
        }
        for n in self.cluster.running() {
            self.end_member(n, Signal::KILL);
        }

        losses.insert("crashes".into(), Tally::of_events(self.crashes));
        Run { losses, logs: self.logs }
    }
}

fn host(launch: &Launch) -> IpAddr {
    launch.host.parse().unwrap()
}

/// Starts a relay beside each member, and makes its peers connect through it.
fn start_relays(net: &Net, launches: &mut [Launch], delays: &Delays) -> Vec<Relay> {
    let mut relays = Vec::new();
    let mut members = Vec::new();
    for (n, launch) in launches.iter_mut().enumerate() {
        let address = SocketAddr::new(host(launch), RELAY_PORT);
        let target = SocketAddr::new(host(launch), launch.peer_port);
        relays.push(net.beside_member(n, || Relay::start(address, target, delays.clone())));

        launch.flags.push(format!("--initial-advertise-peer-urls=http://{address}"));
        members.push(format!("m{}=http://{address}", n + 1));
    }

    for launch in launches {
        launch.flags.push(format!("--initial-cluster={}", members.join(",")));
    }
    relays
}

/// Starts one proxy per member. Each has all endpoints, and lists another one first.
fn start_proxies(subject: Implementation, mut urls: Vec<String>) -> Vec<Proxy> {
    let binary = program(subject, "etcd");
    let mut proxies = Vec::new();
    for _ in 0..urls.len() {
        let endpoints = format!("--endpoints={}", urls.join(","));
        proxies.push(Proxy::start(&binary, "grpc-proxy", &[&endpoints], "started gRPC proxy"));
        urls.rotate_left(1);
    }
    proxies
}

fn start_clients(
    incident: &Incident,
    subject: Implementation,
    cluster: &TestCluster,
    proxies: &[Proxy],
) -> Program {
    let mut command = Command::new(Reference::find().unwrap().tool("incident-client"));
    command.args(["-members", &cluster.urls().join(",")]);
    command.args(["-proxies", &Vec::from_iter(proxies.iter().map(Proxy::url)).join(",")]);
    command.args(["-ttl", &incident.ttl.to_string()]);
    command.arg("-etcdctl").arg(program(subject, "etcdctl"));

    let mut clients = Program::start("incident-client", command);
    assert_eq!(clients.request("start"), "ok");
    clients
}
