//! Starts, stops and kills server processes and command-line tools, and captures their output.
//!
//! A server is ready once it logs `ready to serve client requests`. Two threads drain its stdout
//! and stderr, so it never blocks on a full pipe. Dropping a [`Server`] kills its process.

use crate::check::Prediction;
use crate::paths::{Reference, oxetcd_binary};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// Maximum time to wait for a server to start or stop, or for a tool to exit.
pub(crate) const PROCESS_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time to wait for the end of an exited server's output. A wrapper may keep it open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Text that a server logs when it starts serving clients.
const READY: &str = "ready to serve client requests";

/// Configuration for starting one member. Clone it and change `binary` to run another server on the
/// same data directory.
#[derive(Clone, Debug)]
pub struct Launch {
    pub binary: PathBuf,
    pub data_dir: PathBuf,
    /// Host address of the client and peer listeners.
    pub host: String,
    pub client_port: u16,
    pub peer_port: u16,
    /// URL scheme of the client listener: `http` or `https`.
    pub client_scheme: &'static str,
    pub peer_scheme: &'static str,
    /// Whether to pass an `--initial-cluster` that lists only this member. A value in `flags`
    /// overrides it.
    pub initial_cluster: bool,
    pub flags: Vec<String>,
    pub env: BTreeMap<String, String>,
    /// Command prefix, such as `ip netns exec NAME`. It must `exec` the server so that the PID
    /// stays the same.
    pub wrapper: Vec<String>,
    /// Whether to pass only `flags`, without the generated flags for URLs and the data directory.
    pub bare: bool,
}

impl Launch {
    /// Configures a single member named `default` on two free ports.
    pub fn new(binary: &Path, data_dir: &Path) -> Launch {
        let (client_port, peer_port) = free_ports();
        Launch {
            binary: binary.to_owned(),
            data_dir: data_dir.to_owned(),
            host: "127.0.0.1".to_owned(),
            client_port,
            peer_port,
            client_scheme: "http",
            peer_scheme: "http",
            initial_cluster: true,
            flags: Vec::new(),
            env: BTreeMap::new(),
            wrapper: Vec::new(),
            bare: false,
        }
    }

    /// Configures a member without any generated flags. It is expected to listen at `host` on
    /// etcd's default ports.
    pub fn bare(binary: &Path, host: &str) -> Launch {
        let launch = Launch::new(binary, Path::new(""));
        Launch { host: host.to_owned(), client_port: 2379, peer_port: 2380, bare: true, ..launch }
    }

    /// Appends command-line flags.
    pub fn with_flags(mut self, flags: &[&str]) -> Launch {
        self.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    /// Selects `https` for the client URL, the peer URL, or both.
    pub fn with_tls(mut self, clients: bool, peers: bool) -> Launch {
        let scheme = |tls| if tls { "https" } else { "http" };
        (self.client_scheme, self.peer_scheme) = (scheme(clients), scheme(peers));
        self
    }

    /// Replaces the server binary, keeping the addresses and the data directory.
    pub fn with_binary(mut self, binary: &Path) -> Launch {
        self.binary = binary.to_owned();
        self
    }

    /// Returns the member's client URL.
    pub fn client_url(&self) -> String {
        format!("{}://{}:{}", self.client_scheme, self.host, self.client_port)
    }

    /// Returns the member's peer URL.
    pub fn peer_url(&self) -> String {
        format!("{}://{}:{}", self.peer_scheme, self.host, self.peer_port)
    }

    /// Builds the command that starts the member, without running it.
    pub fn command(&self) -> Command {
        let mut argv = self.wrapper.iter().map(OsStr::new).chain([self.binary.as_os_str()]);
        let mut command = Command::new(argv.next().expect("argv always contains the binary"));
        command.args(argv).stdin(Stdio::null());
        if !self.bare {
            command.args(self.default_flags());
        }
        command.args(&self.flags);
        without_etcd_variables(&mut command);
        command.envs(&self.env);
        command
    }

    fn default_flags(&self) -> Vec<String> {
        let initial_cluster =
            self.initial_cluster.then(|| format!("--initial-cluster=default={}", self.peer_url()));
        let addresses = [
            format!("--data-dir={}", self.data_dir.display()),
            format!("--listen-client-urls={}", self.client_url()),
            format!("--advertise-client-urls={}", self.client_url()),
            format!("--listen-peer-urls={}", self.peer_url()),
            format!("--initial-advertise-peer-urls={}", self.peer_url()),
        ];
        addresses.into_iter().chain(initial_cluster).collect()
    }

    /// Starts the member and waits until it is ready. Retries with new ports if another process has
    /// taken one.
    pub fn start(&mut self) -> Server {
        for _ in 0..5 {
            match self.try_start() {
                Ok(server) => return server,
                Err(StartFailure { log, .. }) if log.contains("address already in use") => {
                    (self.client_port, self.peer_port) = free_ports();
                }
                Err(error) => panic!("{} did not start: {error}", self.binary.display()),
            }
        }
        panic!("no free ports for {}", self.binary.display())
    }

    /// Starts the member without waiting for it to become ready.
    pub fn spawn(&self) -> Server {
        let mut server = self.spawn_with_unread_stderr();
        server.read_stderr();
        server
    }

    /// Starts the member with a stderr pipe that fills up until [`Server::read_stderr`] is called.
    pub fn spawn_with_unread_stderr(&self) -> Server {
        let mut command = self.command();
        let prediction = Prediction::of(&command);
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run {}: {error}", self.binary.display()));
        let log = Log::default();
        log.follow(child.stdout.take());
        Server { child, log, launch: self.clone(), prediction }
    }

    /// Starts the member and waits until it is ready. Returns an error if it exits or times out
    /// first.
    pub fn try_start(&self) -> Result<Server, StartFailure> {
        let mut server = self.spawn();
        if server.log.wait_for(READY, PROCESS_TIMEOUT) {
            return Ok(server);
        }
        let code = match server.child.try_wait() {
            Ok(Some(status)) => status.code(),
            _ => server.wait(PROCESS_TIMEOUT).and_then(|status| status.code()),
        };
        Err(StartFailure { code, log: server.log.text() })
    }
}

/// A server exited or timed out before it became ready.
#[derive(Debug)]
pub struct StartFailure {
    /// The exit code, if the process exited on its own.
    pub code: Option<i32>,
    /// The process's combined stdout and stderr.
    pub log: String,
}

impl std::fmt::Display for StartFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "exit code {:?}, log:\n{}", self.code, self.log)
    }
}

/// A running member process, which is killed on drop. Dropping it also asserts that
/// docs/reference/errors.md explains any fatal error in its log.
#[derive(Debug)]
pub struct Server {
    child: Child,
    log: Log,
    launch: Launch,
    prediction: Option<Prediction>,
}

impl Server {
    /// Returns the configuration that the server was started with.
    pub fn launch(&self) -> &Launch {
        &self.launch
    }

    /// Starts to capture stderr after [`Launch::spawn_with_unread_stderr`].
    pub fn read_stderr(&mut self) {
        self.log.follow(self.child.stderr.take());
    }

    /// Returns the server's client URL.
    pub fn client_url(&self) -> String {
        self.launch.client_url()
    }

    /// Returns the `host:port` of the client listener.
    pub fn client_address(&self) -> String {
        format!("{}:{}", self.launch.host, self.launch.client_port)
    }

    /// Returns the server's process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the server's peak resident memory, in KiB.
    pub fn memory_peak_kib(&self) -> u64 {
        memory_peak_kib(self.pid())
    }

    /// Returns the server's stdout and stderr so far.
    ///
    /// The log is in order, but lags behind responses. It is complete only up to a line that was
    /// awaited, as by [`Launch::start`] or [`Server::wait_for_log`], or after
    /// [`Server::wait_for_exit`]. SIGKILL loses the lines that the server has not yet written.
    pub fn log(&self) -> String {
        self.log.text()
    }

    /// Waits until the log contains `text`. Returns `false` on timeout or if the server exits
    /// first.
    pub fn wait_for_log(&self, text: &str, timeout: Duration) -> bool {
        self.log.wait_for(text, timeout)
    }

    /// Sends SIGTERM and waits for the server to exit. Like Go etcd, oxetcd terminates by that
    /// signal after a graceful shutdown.
    pub fn stop(mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait(PROCESS_TIMEOUT).unwrap_or_else(|| {
            panic!("the server did not exit after SIGTERM; log:\n{}", self.log.text())
        })
    }

    /// Waits for the server to exit on its own.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        self.wait(PROCESS_TIMEOUT)
            .unwrap_or_else(|| panic!("the server did not exit; log:\n{}", self.log.text()))
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends SIGKILL and waits for the server to exit.
    pub fn kill(mut self) {
        self.signal(Signal::KILL);
        self.wait(PROCESS_TIMEOUT).expect("the server did not exit after SIGKILL");
    }

    /// Sends `signal` to the server process, not to its process group.
    pub fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    /// Suspends the server until it receives [`Signal::CONT`], and waits for it to stop. Waiting is
    /// necessary because one thread handles SIGSTOP, and on a busy CPU the other threads keep
    /// running until that thread is scheduled.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&self.child)), options)
            .expect("waitid failed for the server process");
    }

    fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let status = wait_for_exit(&mut self.child, timeout)?;

        // The last lines may still be in the pipes.
        self.log.wait_until(DRAIN_TIMEOUT, |_| false);
        Some(status)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }

        if !std::thread::panicking() {
            crate::fatal::assert_documented(&self.launch.binary, &self.log.lines());

            if let Some(prediction) = self.prediction.take() {
                let status = self.wait(PROCESS_TIMEOUT);
                prediction.verify(&self.log.text(), status);
            }
        }
    }
}

/// A running proxy: `etcd gateway start` or `etcd grpc-proxy start`.
#[derive(Debug)]
pub struct Proxy {
    child: Child,
    log: Log,
    address: String,
}

/// Returns the peak resident memory of a process, in KiB.
pub fn memory_peak_kib(pid: u32) -> u64 {
    status_kib(pid, "VmHWM:")
}

/// Returns the resident pages of a process's program and libraries, in KiB.
pub fn mapped_files_kib(pid: u32) -> u64 {
    status_kib(pid, "RssFile:")
}

fn status_kib(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("no /proc status");
    let line = status.lines().find(|line| line.starts_with(name)).expect("no such field");

    let number = line.split_whitespace().nth(1).expect("the field should have a value");
    number.parse().expect("the field should be a number")
}

impl Proxy {
    /// Starts a proxy with `flags` on a free port and waits until its log contains `ready`. Retries
    /// with a new port if another process has taken it.
    pub fn start(binary: &Path, kind: &str, flags: &[&str], ready: &str) -> Proxy {
        for _ in 0..5 {
            let address = format!("127.0.0.1:{}", free_ports().0);
            let mut command = Command::new(binary);
            command
                .args([kind, "start", &format!("--listen-addr={address}")])
                .args(flags)
                .stdin(Stdio::null());
            without_etcd_variables(&mut command);
            let mut child = command
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap_or_else(|error| panic!("cannot run {}: {error}", binary.display()));
            let log = Log::default();
            log.follow(child.stdout.take());
            log.follow(child.stderr.take());
            let proxy = Proxy { child, log, address };
            if proxy.log.wait_for(ready, PROCESS_TIMEOUT) {
                return proxy;
            }
            assert!(
                proxy.log().contains("address already in use"),
                "{kind} did not start:\n{}",
                proxy.log()
            );
        }
        panic!("no free port for {kind}")
    }

    /// Returns the `host:port` that the proxy listens on.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the proxy's client URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the proxy's stdout and stderr so far.
    pub fn log(&self) -> String {
        self.log.text()
    }

    /// Waits until the log contains `text`. Returns `false` on timeout or if the proxy exits first.
    pub fn wait_for_log(&self, text: &str) -> bool {
        self.log.wait_for(text, PROCESS_TIMEOUT)
    }

    /// Returns the proxy's process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

/// The captured output lines of a process, shared with the threads that read its pipes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    shared: Arc<(Mutex<Lines>, Condvar)>,
}

#[derive(Debug, Default)]
struct Lines {
    lines: Vec<String>,
    readers: usize,
}

impl Log {
    pub(crate) fn follow<R: Read + Send + 'static>(&self, pipe: Option<R>) {
        let pipe = pipe.expect("child output should be piped");
        self.lock().readers += 1;
        let log = self.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(pipe).split(b'\n').map_while(Result::ok) {
                let mut shared = log.lock();
                shared.lines.push(String::from_utf8_lossy(&line).into_owned());
                log.shared.1.notify_all();
            }
            log.lock().readers -= 1;
            log.shared.1.notify_all();
        });
    }

    /// Waits for a line that contains `text`. Returns `false` on timeout or if the process exits
    /// first.
    fn wait_for(&self, text: &str, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut seen = 0;
        let mut shared = self.lock();
        loop {
            if shared.lines[seen..].iter().any(|line| line.contains(text)) {
                return true;
            }
            seen = shared.lines.len();
            let remaining = deadline.saturating_duration_since(Instant::now());
            if shared.readers == 0 || remaining.is_zero() {
                return false;
            }
            shared = self
                .shared
                .1
                .wait_timeout(shared, remaining)
                .unwrap_or_else(|poison| poison.into_inner())
                .0;
        }
    }

    /// Waits until the output lines satisfy `condition`. Returns `false` on timeout or if the
    /// process exits first.
    pub(crate) fn wait_until(
        &self,
        timeout: Duration,
        condition: impl Fn(&[String]) -> bool,
    ) -> bool {
        let deadline = Instant::now() + timeout;
        let mut shared = self.lock();
        loop {
            if condition(&shared.lines) {
                return true;
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if shared.readers == 0 || remaining.is_zero() {
                return false;
            }
            shared = self
                .shared
                .1
                .wait_timeout(shared, remaining)
                .unwrap_or_else(|poison| poison.into_inner())
                .0;
        }
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.lock().lines.clone()
    }

    fn text(&self) -> String {
        self.lock().lines.join("\n")
    }

    fn lock(&self) -> MutexGuard<'_, Lines> {
        self.shared.0.lock().unwrap_or_else(|poison| poison.into_inner())
    }
}

/// Runs a command to completion. Kills it and panics if it takes more than two minutes.
pub fn run(command: &mut Command) -> Output {
    run_with_input(command, b"")
}

/// Runs a command to completion with `input` on its stdin.
pub fn run_with_input(command: &mut Command, input: &[u8]) -> Output {
    use std::io::Write;
    without_etcd_variables(command);
    let prediction = Prediction::of(command);
    let command_line = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("cannot run {command_line}: {error}"));
    let mut stdin = child.stdin.take().expect("child stdin should be piped");
    let _ = stdin.write_all(input);
    drop(stdin);
    let (out, err) = (drain(child.stdout.take()), drain(child.stderr.take()));
    let status = wait_for_exit(&mut child, PROCESS_TIMEOUT).unwrap_or_else(|| {
        let _ = child.kill();
        panic!("timed out waiting for {command_line} to exit");
    });
    let stdout = out.join().unwrap_or_default();
    let stderr = err.join().unwrap_or_default();

    if let Some(prediction) = prediction {
        prediction.verify(&(text(&stdout) + &text(&stderr)), Some(status));
    }
    Output { status, stdout, stderr }
}

/// Runs `binary` with the space-separated arguments in `line`. Returns the exit code, stdout, and
/// stderr without JSON log lines.
pub fn outcome(binary: &Path, line: &str) -> (Option<i32>, String, String) {
    let output = run(Command::new(binary).args(line.split(' ')));
    let err: Vec<String> = text(&output.stderr)
        .lines()
        .filter(|line| !line.starts_with('{'))
        .map(str::to_owned)
        .collect();
    (output.status.code(), text(&output.stdout), err.join("\n"))
}

/// Runs oxetcd with each command line and asserts the exit code and the expected output text. If Go
/// etcd is available, also asserts that its output is identical.
pub fn assert_output_matches_go(lines: &[(&str, i32, &str)]) {
    let reference = Reference::find();
    for (line, code, expected) in lines {
        let ours = outcome(&oxetcd_binary(), line);
        assert_eq!(ours.0, Some(*code), "{line}: {ours:?}");
        assert!(
            ours.1.contains(expected) || ours.2.contains(expected),
            "{line}: {expected:?} not found in {ours:?}"
        );
        if let Some(reference) = &reference {
            assert_eq!(ours, outcome(&reference.program("3.7", "etcd"), line), "{line}");
        }
    }
}

/// Runs a command and returns its stdout. Panics with its output if it fails.
pub fn stdout_of(command: &mut Command) -> String {
    let output = run(command);
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{out}\n{err}", output.status);
    out
}

/// Converts bytes to a string, replacing invalid UTF-8.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn drain<R: Read + Send + 'static>(pipe: Option<R>) -> std::thread::JoinHandle<Vec<u8>> {
    let mut pipe = pipe.expect("child output should be piped");
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = pipe.read_to_end(&mut bytes);
        bytes
    })
}

fn wait_for_exit(child: &mut Child, timeout: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        if let Ok(Some(status)) = child.try_wait() {
            return Some(status);
        }
        // Poll, because std cannot wait for a child process with a timeout.
        std::thread::park_timeout(Duration::from_millis(5));
    }
    None
}

/// Removes inherited `ETCD*` and HTTP proxy variables from `command`, so that the caller's
/// environment cannot affect a test.
pub(crate) fn without_etcd_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let is_proxy = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"]
            .iter()
            .any(|proxy| name.eq_ignore_ascii_case(proxy));
        let is_set_by_test = command.get_envs().any(|(set, _)| set == name);
        if name.to_string_lossy().starts_with("ETCD") || (is_proxy && !is_set_by_test) {
            command.env_remove(name);
        }
    }
}

/// Port range for test servers. It lies below the ephemeral range (32768 and up), so an outgoing
/// connection cannot take a server's port during a restart.
const PORTS: std::ops::Range<u16> = 16_384..32_768;
/// Multiplier that turns a test process's PID into its starting offset in `PORTS`. It spreads
/// processes with consecutive PIDs apart, so that concurrent tests rarely try the same port.
const PORT_STRIDE: u32 = 6247;
static PORTS_TRIED: AtomicU16 = AtomicU16::new(0);

/// Returns an unused loopback port, which is different on each call within a process.
pub fn free_port() -> u16 {
    let start = std::process::id().wrapping_mul(PORT_STRIDE) as u16;
    let next = || {
        PORTS.start
            + start.wrapping_add(PORTS_TRIED.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u16
    };
    let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    PORTS.map(|_| next()).find(is_free).expect("no free loopback port")
}

/// Returns two distinct unused loopback ports.
pub fn free_ports() -> (u16, u16) {
    (free_port(), free_port())
}
