//! Notifications for systemd (`sd_notify`): the progress of a start, readiness and the watchdog.

use disk::RealDisk;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// Longest time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Amount of file I/O that counts as progress.
const PROGRESS_BYTES: u64 = 1 << 20;
/// How long a start may continue after its last progress.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(60);
/// The variables that can hold the watchdog's timeout in microseconds, in order of precedence.
///
/// systemd sets the first from `WatchdogSec`, and would then also kill a Go etcd that runs in the
/// same unit after a rollback. With the second, the member turns the watchdog on itself.
const WATCHDOG_VARIABLES: [&str; 2] = ["WATCHDOG_USEC", "OXETCD_WATCHDOG_USEC"];

/// How far a member has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Startup {
    /// It joins its cluster, or reads or repairs its files.
    Booting,
    /// It has no leader yet, or has not caught up.
    AwaitingCluster,
    /// It serves clients.
    Ready,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Reached(Startup),
    Live { has_leader: bool },
}

/// A handle to the thread that notifies systemd. Its methods never block.
///
/// The thread extends `TimeoutStartSec` while the member reads or writes its files, because a large
/// database can take any time. It does not while the member only waits, as for a quorum, because
/// the machine's boot and the package manager wait for the start too.
#[derive(Clone, Debug)]
pub struct Notifier {
    events: mpsc::Sender<Event>,
    interval: Duration,
}

impl Notifier {
    /// Starts the thread. Returns `None` if `NOTIFY_SOCKET` is unset or unusable.
    pub fn start() -> Option<Notifier> {
        let socket = Socket::open(&notify_socket()?).inspect_err(warn_not_notified).ok()?;
        let watchdog = watchdog_timeout();
        // Several reports fit into one timeout, so that a late one does no harm.
        let interval = watchdog.map_or(REPORT_INTERVAL, |timeout| REPORT_INTERVAL.min(timeout / 4));

        let (events, receiver) = mpsc::channel();
        let reporter = Reporter { stage: Startup::Booting, watchdog, reported_bytes: 0 };
        let report = move || reporter.run(&socket, &receiver, interval);
        std::thread::Builder::new().name("systemd".into()).spawn(report).ok()?;

        Some(Notifier { events, interval })
    }

    /// Reports that the start has reached `stage`.
    pub fn report_stage(&self, stage: Startup) {
        let _ = self.events.send(Event::Reached(stage));
    }

    /// Returns how often to call [`Notifier::report_live`].
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Reports that the check of `/livez` has passed, which resets the watchdog's timer.
    pub fn report_live(&self, has_leader: bool) {
        let _ = self.events.send(Event::Live { has_leader });
    }
}

/// Decides what systemd is told.
struct Reporter {
    stage: Startup,
    watchdog: Option<Duration>,
    /// The process's file I/O when the start timeout was last extended.
    reported_bytes: u64,
}

impl Reporter {
    fn run(mut self, socket: &Socket, events: &mpsc::Receiver<Event>, interval: Duration) {
        let mut was_failing = false;

        while self.stage != Startup::Ready || self.watchdog.is_some() {
            let event = match events.recv_timeout(interval) {
                Ok(event) => Some(event),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };

            let lines = self.step(event, RealDisk::transferred_bytes());
            if lines.is_empty() {
                continue;
            }

            let result = socket.send(&lines.join("\n"));
            if !was_failing && let Err(e) = &result {
                warn_not_notified(e);
            }
            was_failing = result.is_err();
        }
    }

    /// Returns the lines of the next notification. `event` is `None` if an interval has passed.
    fn step(&mut self, event: Option<Event>, transferred_bytes: u64) -> Vec<String> {
        let mut lines = Vec::new();
        if self.has_progressed(event, transferred_bytes) {
            self.reported_bytes = transferred_bytes;
            lines.push(format!("EXTEND_TIMEOUT_USEC={}", TIMEOUT_EXTENSION.as_micros()));
        }

        if let Some(Event::Reached(stage)) = event {
            self.stage = stage;
        }
        match (self.stage, event) {
            (Startup::Booting, _) => {
                lines.push("STATUS=Joining the cluster or reading the data directory".into());
            }
            (Startup::AwaitingCluster, _) => {
                let status = "STATUS=Waiting for a quorum of the members, or catching up with them";
                lines.push(status.into());
            }
            (Startup::Ready, Some(Event::Reached(_))) => return self.ready_lines(),
            (Startup::Ready, _) => {}
        }

        // A member that repairs itself has no liveness check, but its watchdog may be running.
        let is_live = matches!(event, Some(Event::Live { .. })) || self.stage == Startup::Booting;
        if is_live && self.watchdog.is_some() {
            lines.push("WATCHDOG=1".into());
        }
        lines
    }

    /// Returns whether the start has advanced since its timeout was last extended.
    fn has_progressed(&self, event: Option<Event>, transferred_bytes: u64) -> bool {
        let can_advance = match self.stage {
            Startup::Booting => true,
            // A member without a leader has nothing to catch up with, but still scrubs its files.
            Startup::AwaitingCluster => matches!(event, Some(Event::Live { has_leader: true })),
            Startup::Ready => false,
        };
        can_advance && transferred_bytes >= self.reported_bytes + PROGRESS_BYTES
    }

    fn ready_lines(&self) -> Vec<String> {
        let mut lines = vec!["READY=1\nSTATUS=Serving clients".to_owned()];
        if let Some(timeout) = self.watchdog {
            lines.push(format!("WATCHDOG_USEC={}", timeout.as_micros()));
        }
        lines
    }
}

/// Returns the watchdog's timeout, or `None` if the watchdog is off.
fn watchdog_timeout() -> Option<Duration> {
    let read = |variable| Some((variable, std::env::var(variable).ok()?));
    let (variable, value) = WATCHDOG_VARIABLES.into_iter().find_map(read)?;

    match value.parse().map(Duration::from_micros) {
        Ok(Duration::ZERO) => None,
        Ok(timeout) if timeout >= Duration::from_secs(1) => Some(timeout),
        _ => {
            tracing::warn!(
                variable,
                value,
                "the watchdog is off; set its timeout to at least 1000000 microseconds"
            );
            None
        }
    }
}

fn notify_socket() -> Option<std::ffi::OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())
}

fn warn_not_notified(error: &io::Error) {
    tracing::warn!(%error, "failed to notify systemd for readiness");
}

/// A socket that sends to systemd. It stays open, so that a member that has run out of file
/// descriptors still resets its watchdog.
struct Socket {
    sender: UnixDatagram,
    address: SocketAddr,
}

impl Socket {
    /// A leading `@` in `path` selects the abstract namespace.
    fn open(path: &OsStr) -> io::Result<Socket> {
        let address = match path.as_bytes().strip_prefix(b"@") {
            Some(name) => platform::abstract_socket(name)?,
            None => SocketAddr::from_pathname(path)?,
        };
        Ok(Socket { sender: UnixDatagram::unbound()?, address })
    }

    fn send(&self, message: &str) -> io::Result<()> {
        self.sender.send_to_addr(message.as_bytes(), &self.address)?;
        Ok(())
    }
}

/// Sends a single notification.
fn notify(path: &OsStr, message: &str) -> io::Result<()> {
    Socket::open(path)?.send(message)
}

/// Notifies systemd that the gateway or gRPC proxy is ready, with Go etcd's log messages.
pub fn notify_init() {
    tracing::info!("notifying init daemon");
    let Some(socket) = notify_socket() else { return log_notified(Ok(())) };

    // Sending blocks while systemd's queue is full, and the caller has connections to accept.
    let report = move || log_notified(notify(&socket, "READY=1"));
    if let Err(e) = std::thread::Builder::new().name("systemd".into()).spawn(report) {
        log_notified(Err(e));
    }
}

fn log_notified(result: io::Result<()>) {
    match result {
        Ok(()) => tracing::info!("successfully notified init daemon"),
        Err(e) => {
            tracing::error!(error = %gocompat::format_os_error(&e), "failed to notify systemd for readiness")
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    const LIVE: Option<Event> = Some(Event::Live { has_leader: true });

    #[test]
    fn only_file_io_extends_the_start_timeout() {
        for stage in [Startup::Booting, Startup::AwaitingCluster] {
            let mut reporter = Reporter { stage, watchdog: None, reported_bytes: 0 };
            let mut extends = |bytes| reporter.step(LIVE, bytes).concat().contains("EXTEND");

            assert!(extends(PROGRESS_BYTES));
            assert!(!extends(PROGRESS_BYTES));
            assert!(!extends(2 * PROGRESS_BYTES - 1));
            assert!(extends(2 * PROGRESS_BYTES));
        }
    }

    #[test]
    fn watchdog_follows_the_liveness_check_after_the_boot() {
        let watchdog = Some(Duration::from_secs(9));
        let mut reporter = Reporter { stage: Startup::Booting, watchdog, reported_bytes: 0 };
        assert!(reporter.step(None, 0).contains(&"WATCHDOG=1".into()));

        let ready = reporter.step(Some(Event::Reached(Startup::Ready)), 0);
        assert_eq!(ready, ["READY=1\nSTATUS=Serving clients", "WATCHDOG_USEC=9000000"]);

        // An extension would also postpone the watchdog.
        assert!(reporter.step(None, PROGRESS_BYTES).is_empty());
        assert_eq!(reporter.step(LIVE, 0), ["WATCHDOG=1"]);
    }

    #[test]
    fn notifies_path_and_abstract_sockets() {
        let name = format!("oxetcd-notify-{}", std::process::id());
        let file = std::env::temp_dir().join(&name);

        for (address, variable) in [
            (platform::abstract_socket(name.as_bytes()).unwrap(), format!("@{name}").into()),
            (SocketAddr::from_pathname(&file).unwrap(), file.clone().into_os_string()),
        ] {
            let systemd = UnixDatagram::bind_addr(&address).unwrap();
            notify(&variable, "READY=1").unwrap();

            let mut buffer = [0; 16];
            let len = systemd.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..len], b"READY=1", "{variable:?}");
        }

        std::fs::remove_file(&file).unwrap();
        assert!(notify(file.as_os_str(), "READY=1").is_err());
    }
}
