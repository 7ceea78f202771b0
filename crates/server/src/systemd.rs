//! Readiness notification for systemd (`sd_notify`).

use std::ffi::OsStr;
use std::io;

use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Sends `READY=1` to `NOTIFY_SOCKET`. Does nothing if the variable is unset.
///
/// # Errors
/// Fails if the socket does not exist or rejects the datagram.
pub fn ready() -> io::Result<()> {
    match std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) {
        Some(socket) => notify(&socket),
        None => Ok(()),
    }
}

/// Sends `READY=1` to a Unix socket. A leading `@` selects the abstract namespace.
fn notify(socket: &OsStr) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => platform::abstract_socket(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };

    let sender = UnixDatagram::unbound()?;
    sender.send_to_addr(b"READY=1", &address)?;
    Ok(())
}

/// Notifies systemd that the gateway or gRPC proxy is ready, with Go etcd's log messages.
pub fn notify_init() {
    tracing::info!("notifying init daemon");
    match ready() {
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
            notify(&variable).unwrap();

            let mut buffer = [0; 16];
            let len = systemd.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..len], b"READY=1", "{variable:?}");
        }

        std::fs::remove_file(&file).unwrap();
        assert!(notify(file.as_os_str()).is_err());
    }
}
