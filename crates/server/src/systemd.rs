//! Notifications for systemd (`sd_notify`).

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// Interval between the reports of a member that is starting.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How far each report extends the start timeout. It spans several intervals, in case the machine
/// is overloaded.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(30);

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

/// Starts a thread that tells systemd what a starting member waits for, and extends the start
/// timeout meanwhile. Send it each new stage. Returns `None` if `NOTIFY_SOCKET` is unset.
///
/// Without these reports, systemd kills a member that waits for a quorum after `TimeoutStartSec`.
pub fn report_startup() -> Option<mpsc::Sender<Startup>> {
    let socket = notify_socket()?;
    let (sender, stages) = mpsc::channel();

    let report = move || {
        if let Err(e) = report_stages(&socket, &stages) {
            tracing::warn!(error = %e, "failed to notify systemd for readiness");
        }
    };
    std::thread::Builder::new().name("systemd".into()).spawn(report).ok()?;
    Some(sender)
}

fn report_stages(socket: &OsStr, stages: &mpsc::Receiver<Startup>) -> io::Result<()> {
    let mut stage = Startup::Booting;

    while stage != Startup::Ready {
        match stages.recv_timeout(PROGRESS_INTERVAL) {
            Ok(next) => stage = next,
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
            Err(RecvTimeoutError::Timeout) => {
                let status = match stage {
                    Startup::Booting => "Joining the cluster or reading the data directory",
                    _ => "Waiting for a quorum of the members, or catching up with them",
                };
                let extension = TIMEOUT_EXTENSION.as_micros();
                // An error that persists is reported for the last notification.
                let _ =
                    notify(socket, &format!("STATUS={status}\nEXTEND_TIMEOUT_USEC={extension}"));
            }
        }
    }

    notify(socket, "READY=1\nSTATUS=Serving clients")
}

fn notify_socket() -> Option<std::ffi::OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())
}

/// Sends `message` to a Unix socket. A leading `@` selects the abstract namespace.
fn notify(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => platform::abstract_socket(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };

    let sender = UnixDatagram::unbound()?;
    sender.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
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
