//! Manages the servers under comparison. Each runs in its own directory, is pinned to a core, and
//! is stopped by PID.

use super::copy;
use super::disk::Disk;
use super::relay::Relay;
use crate::affinity;
use crate::control::{self, Control};
use crate::procs::Usage;
use crate::wire::Target;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{DirBuilder, File};
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Maximum startup time. It is long because a server that restarts with a million keys must read
/// them first.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Time that a server has to shut down before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Flag that sets a backend quota of 16 GiB, which no benchmark reaches.
const QUOTA: &str = "--quota-backend-bytes=17179869184";

/// The name and command line of one of the two servers being compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerSpec {
    pub name: String,
    /// The binary, followed by any extra flags.
    pub command: Vec<String>,
}

impl ServerSpec {
    /// Parses `name=COMMAND`. Without the `name=` part, the name is taken from the last path
    /// component.
    pub fn parse(text: &str) -> Option<ServerSpec> {
        let (name, command) = match text.split_once('=') {
            Some((name, command)) if !name.contains(['/', ' ']) => (name.to_owned(), command),
            _ => (Path::new(text).file_name()?.to_string_lossy().into_owned(), text),
        };
        let command: Vec<String> = command.split_whitespace().map(str::to_owned).collect();
        (!command.is_empty()).then_some(ServerSpec { name, command })
    }
}

/// The environment that both servers run in: directory, CPU core, cluster size, network and disks.
#[derive(Clone, Debug, Default)]
pub struct ServerEnv {
    /// Parent of the data directories. It must be on a real disk.
    pub dir: PathBuf,
    pub core: Option<usize>,
    pub members: usize,
    /// TLS certificates, or `None` for plaintext.
    pub certs: Option<Certs>,
    /// Time that is added to each round trip between members.
    pub round_trip: Duration,
    /// If set, each member has a [`Disk`] of its own with this delay, which may be zero.
    pub write_delay: Option<Duration>,
    /// Whether the load goes to a follower instead of the leader.
    pub follower: bool,
}

/// Certificates for mutual TLS on client and peer connections.
#[derive(Clone, Debug)]
pub struct Certs {
    dir: PathBuf,
    client: Arc<tls::Client>,
}

impl Certs {
    /// Loads the certificates that `contrib/tls-setup/tls-setup` generated in `dir`.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid.
    pub fn open(dir: &Path) -> Result<Certs, String> {
        // Use an absolute path, so that the servers' flags do not depend on their working
        // directory.
        let dir = dir.canonicalize().map_err(|e| format!("{}: {e}", dir.display()))?;
        let path = |name: &str| dir.join(name).display().to_string();
        let settings = tls::Settings {
            cert: path("client.crt"),
            key: path("client.key"),
            trusted_ca: path("ca.crt"),
            ..tls::Settings::default()
        };
        let client =
            tls::CertStore::open(settings).and_then(|live| tls::Client::new(live, &["h2"]))?;
        Ok(Certs { dir, client: Arc::new(client) })
    }

    fn flags(&self) -> Vec<String> {
        let file = |flag: &str, name: &str| format!("--{flag}={}", self.dir.join(name).display());
        vec![
            file("cert-file", "server.crt"),
            file("key-file", "server.key"),
            file("trusted-ca-file", "ca.crt"),
            "--client-cert-auth".to_owned(),
            file("peer-cert-file", "peer.crt"),
            file("peer-key-file", "peer.key"),
            file("peer-trusted-ca-file", "peer-ca.crt"),
            "--peer-client-cert-auth".to_owned(),
        ]
    }
}

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub struct TempDir(PathBuf);

static NEXT: AtomicU64 = AtomicU64::new(0);

impl TempDir {
    /// Creates an empty directory under `parent` whose name starts with `name`.
    pub fn new(parent: &Path, name: &str) -> io::Result<TempDir> {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("{name}-{}-{number}", std::process::id()));
        std::fs::create_dir_all(&path)?;
        Ok(TempDir(path))
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // Ignore errors, because at worst some temporary files are left behind.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// The client and peer ports of a member.
#[derive(Clone, Copy, Debug)]
struct Ports {
    client: u16,
    peer: u16,
    /// The port that other members dial: that of a relay if there is a delay, and otherwise `peer`.
    advertised_peer: u16,
}

/// A running server with one or more members. Dropping it stops them.
#[derive(Debug)]
pub struct RunningServer {
    spec: ServerSpec,
    env: ServerEnv,
    /// Declared before `dir`, so that the disks are unmounted before it is removed.
    disks: Vec<Disk>,
    dir: TempDir,
    ports: Vec<Ports>,
    relays: Vec<Relay>,
    children: Vec<Child>,
    /// Time from process start to the first successful linearizable read.
    pub first_read: Duration,
}

impl RunningServer {
    /// Starts the server in a new directory whose name starts with `name`, and waits until it
    /// serves reads.
    pub fn start(spec: &ServerSpec, env: &ServerEnv, name: &str) -> io::Result<RunningServer> {
        let dir = TempDir::new(&env.dir, name)?;
        let ports =
            (0..env.members.max(1)).map(|_| free_ports(env)).collect::<io::Result<Vec<_>>>()?;

        let mut server = RunningServer::prepare(spec, env, dir, ports)?;
        server.launch()?;
        Ok(server)
    }

    /// Starts a new server on a copy of this server's data. Call [`RunningServer::shutdown`] first.
    /// The ports are reused, because members have persisted each other's peer URLs.
    pub fn start_copy(&self) -> io::Result<RunningServer> {
        let dir = TempDir::new(&self.env.dir, &format!("copy-{}", self.spec.name))?;
        let mut server = RunningServer::prepare(&self.spec, &self.env, dir, self.ports.clone())?;
        for (from, to) in self.data_dirs().zip(server.data_dirs()) {
            copy::copy_dir(&from, &to)?;
        }

        server.launch()?;
        Ok(server)
    }

    /// Returns a stopped server with empty data directories.
    fn prepare(
        spec: &ServerSpec,
        env: &ServerEnv,
        dir: TempDir,
        ports: Vec<Ports>,
    ) -> io::Result<RunningServer> {
        let (spec, env) = (spec.clone(), env.clone());
        let mut server = RunningServer {
            spec,
            env,
            disks: Vec::new(),
            dir,
            ports,
            relays: Vec::new(),
            children: Vec::new(),
            first_read: Duration::ZERO,
        };

        for member in 0..server.ports.len() {
            let path = server.data_dir(member);
            DirBuilder::new().mode(0o700).create(&path)?;
            if let Some(delay) = server.env.write_delay {
                server.disks.push(Disk::mount(&path, delay)?);
            }
        }
        Ok(server)
    }

    /// Stops the server and keeps its data until this value is dropped. Returns an error if a
    /// member had to be killed.
    pub fn shutdown(&mut self) -> io::Result<()> {
        if self.stop() {
            return Ok(());
        }
        Err(io::Error::other(format!("{} did not exit within {STOP_TIMEOUT:?}", self.spec.name)))
    }

    /// Restarts the server on the same data and updates `first_read`.
    pub fn restart(&mut self) -> io::Result<()> {
        self.stop();
        self.launch()
    }

    /// Stops the member with the index `member`.
    pub fn stop_member(&mut self, member: usize) {
        terminate(&mut self.children[member]);
    }

    /// Starts a stopped member again. Returns the time until it serves a linearizable read.
    pub fn start_member(&mut self, member: usize) -> io::Result<Duration> {
        let started = Instant::now();
        let mut command = self.command(member)?;
        self.children[member] = affinity::with_affinity(self.env.core, || command.spawn())?;

        self.wait_for_read(member, started)
    }

    fn launch(&mut self) -> io::Result<()> {
        let round_trip = self.env.round_trip;
        if !round_trip.is_zero() {
            for ports in &self.ports {
                self.relays.push(Relay::start(ports.advertised_peer, ports.peer, round_trip)?);
            }
        }

        let started = Instant::now();
        for member in 0..self.ports.len() {
            let mut command = self.command(member)?;
            self.children.push(affinity::with_affinity(self.env.core, || command.spawn())?);
        }

        self.first_read = self.wait_for_read(0, started)?;
        for member in 1..self.ports.len() {
            self.wait_for_read(member, started)?;
        }
        Ok(())
    }

    /// Waits until `member` serves a linearizable read, and returns the time since `started`.
    fn wait_for_read(&mut self, member: usize, started: Instant) -> io::Result<Duration> {
        let target = self.member_target(member);
        let children = &mut self.children;
        let alive = || children.iter_mut().all(|child| matches!(child.try_wait(), Ok(None)));
        control::first_read(&target, started, START_TIMEOUT, alive).map_err(|error| {
            let name = &self.spec.name;
            io::Error::other(format!("{name} did not become ready: {error}\n{}", self.log(member)))
        })
    }

    fn command(&self, member: usize) -> io::Result<Command> {
        let (program, flags) = self
            .spec
            .command
            .split_first()
            .ok_or_else(|| io::Error::other("server command is empty"))?;

        let certs = self.env.certs.as_ref();
        let scheme = if certs.is_some() { "https" } else { "http" };
        let url = |port: u16| format!("{scheme}://127.0.0.1:{port}");
        let Ports { client, peer, advertised_peer } = self.ports[member];
        let cluster: Vec<String> = self
            .ports
            .iter()
            .enumerate()
            .map(|(i, ports)| format!("m{i}={}", url(ports.advertised_peer)))
            .collect();

        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join(format!("m{member}.log")))?;
        let mut command = Command::new(program);
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_"))
        {
            command.env_remove(name);
        }

        command
            .arg(format!("--name=m{member}"))
            .arg(format!("--data-dir={}", self.data_dir(member).display()))
            .arg(format!("--listen-client-urls={}", url(client)))
            .arg(format!("--advertise-client-urls={}", url(client)))
            .arg(format!("--listen-peer-urls={}", url(peer)))
            .arg(format!("--initial-advertise-peer-urls={}", url(advertised_peer)))
            .arg(format!("--initial-cluster={}", cluster.join(",")))
            .arg("--log-level=error")
            .arg(QUOTA)
            .args(certs.map(Certs::flags).unwrap_or_default())
            .args(flags)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(command)
    }

    fn log(&self, member: usize) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("m{member}.log"))).unwrap_or_default()
    }

    /// Returns the data directory of the member with the index `member`.
    pub fn data_dir(&self, member: usize) -> PathBuf {
        self.dir.path().join(format!("m{member}"))
    }

    /// Returns the members' data directories.
    pub fn data_dirs(&self) -> impl Iterator<Item = PathBuf> {
        (0..self.ports.len()).map(|member| self.data_dir(member))
    }

    /// Returns the client endpoint of the member with the index `member`.
    pub fn member_target(&self, member: usize) -> Target {
        self.target_at(self.ports[member].client)
    }

    fn target_at(&self, port: u16) -> Target {
        let tls_client = self.env.certs.as_ref().map(|certs| certs.client.clone());
        Target { tls_client, ..Target::new(&format!("127.0.0.1:{port}")) }
    }

    /// Returns the endpoint to send load to: the leader, or a follower if the environment says so.
    pub fn target(&self) -> Target {
        self.member_target(self.loaded_member())
    }

    /// Like [`RunningServer::target`], but for a client that is as far away as the other members.
    /// The endpoint works until the relay is dropped.
    pub fn distant_target(&self) -> io::Result<(Target, Option<Relay>)> {
        if self.env.round_trip.is_zero() {
            return Ok((self.target(), None));
        }

        let relay = Relay::start(0, self.ports[self.loaded_member()].client, self.env.round_trip)?;
        Ok((self.target_at(relay.port), Some(relay)))
    }

    fn loaded_member(&self) -> usize {
        let leader = self.leader().unwrap_or(0);
        if self.env.follower { self.member_after(leader) } else { leader }
    }

    /// Returns the index of the leader, or `None` during an election.
    pub fn leader(&self) -> Option<usize> {
        let is_leader = |member: usize| {
            let target = self.member_target(member);
            let status = Control::open(&target).and_then(|mut control| control.status());
            status.is_ok_and(|status| {
                status.header.is_some_and(|header| header.member_id == status.leader)
            })
        };
        (0..self.ports.len()).find(|member| self.ports.len() == 1 || is_leader(*member))
    }

    /// Returns the index of the next member, wrapping around.
    pub fn member_after(&self, member: usize) -> usize {
        (member + 1) % self.ports.len()
    }

    /// Returns the current CPU time and memory usage, summed over all members.
    pub fn usage(&self) -> io::Result<Usage> {
        Usage::of_all(&self.pids())
    }

    /// Returns the members' process IDs.
    pub fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Child::id).collect()
    }

    /// Sends `signal` to the member with the index `member`.
    pub fn signal(&self, member: usize, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.children[member]), signal)?)
    }

    /// Sends SIGKILL to all members.
    pub fn kill(&self) {
        for member in 0..self.children.len() {
            let _ = self.signal(member, Signal::KILL);
        }
    }

    /// Stops all members. Returns `false` if any had to be killed.
    fn stop(&mut self) -> bool {
        let mut graceful = true;
        for mut child in self.children.drain(..) {
            graceful &= terminate(&mut child);
        }
        self.relays.clear();
        graceful
    }
}

impl Drop for RunningServer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Sends SIGTERM to `child` and waits for it to exit. On timeout, kills it and returns `false`.
pub fn terminate(child: &mut Child) -> bool {
    if let Some(pid) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
        // Ignore the error, because the process may already have exited.
        let _ = kill_process(pid, Signal::TERM);
    }
    let started = Instant::now();
    while started.elapsed() < STOP_TIMEOUT {
        if !matches!(child.try_wait(), Ok(None)) {
            return true;
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    let _ = child.kill();
    let _ = child.wait();
    false
}

/// Port range for servers. Copies of a preloaded server reuse its ports minutes later, so the range
/// lies below the ephemeral ports (32768 and up) that outgoing connections could take.
const PORTS: std::ops::Range<u16> = 16_384..32_768;
static PORTS_TRIED: AtomicU16 = AtomicU16::new(0);

fn free_ports(env: &ServerEnv) -> io::Result<Ports> {
    let client = free_port()?;
    let peer = free_port()?;
    let advertised_peer = if env.round_trip.is_zero() { peer } else { free_port()? };
    Ok(Ports { client, peer, advertised_peer })
}

/// Returns an unused port, which is different on each call. The search starts at an offset derived
/// from the PID.
fn free_port() -> io::Result<u16> {
    let start = std::process::id().wrapping_mul(PORT_STRIDE) as u16;
    for _ in PORTS {
        let offset =
            start.wrapping_add(PORTS_TRIED.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u16;
        let port = PORTS.start + offset;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return Ok(port);
        }
    }
    Err(io::Error::other("no free port"))
}

/// Multiplier that turns the process ID into the first port that `free_port` tries. It exceeds the
/// number of ports that a typical run tries, so concurrent runs with consecutive PIDs do not
/// collide.
const PORT_STRIDE: u32 = 211;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_server_name_and_command() {
        let spec = |name: &str, command: &[&str]| {
            Some(ServerSpec {
                name: name.to_owned(),
                command: command.iter().map(|word| (*word).to_owned()).collect(),
            })
        };
        assert_eq!(
            ServerSpec::parse("go=/usr/bin/etcd --snapshot-count=5"),
            spec("go", &["/usr/bin/etcd", "--snapshot-count=5"])
        );
        assert_eq!(ServerSpec::parse("/usr/bin/etcd"), spec("etcd", &["/usr/bin/etcd"]));
        assert_eq!(
            ServerSpec::parse("/usr/bin/etcd --x=y"),
            spec("etcd --x=y", &["/usr/bin/etcd", "--x=y"])
        );
        assert_eq!(ServerSpec::parse("go="), None);
    }
}
