//! Accepts client connections and copies bytes between each client and a member until both sides
//! have closed.

use super::remotes::Remotes;
use cli::Exit;
use rustix::net::sockopt;

use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

/// Size of the copy buffer for each direction of a connection, in bytes.
const BUFFER_BYTES: usize = 32 << 10;
/// Number of file descriptors reserved for uses other than proxied connections.
const RESERVED_DESCRIPTORS: u64 = 32;
/// Delay before retrying a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Idle time before the first TCP keepalive probe, and the interval between probes (Go's defaults).
const KEEPALIVE_PERIOD: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 9;

/// Accepts and forwards connections forever. Connections beyond the file descriptor limit wait in
/// the listen backlog.
///
/// # Errors
/// Fails if the file descriptor limit is too low for a single connection.
pub async fn accept(listener: TcpListener, remotes: Arc<Remotes>) -> Result<(), Exit> {
    let allowed = max_connections();
    if allowed == 0 {
        server::logging::eprint_line(
            "file descriptor limit of the gateway is too low; please set it higher (see ulimit -n)",
        );
        return Err(Exit::code(1));
    }

    let slots = Arc::new(Semaphore::new(allowed));
    loop {
        let slot = slots.clone().acquire_owned().await.map_err(Exit::error)?;

        let client = loop {
            match listener.accept().await {
                Ok((client, _)) => break client,
                Err(e) => {
                    // The process is out of file descriptors, or the client already disconnected.
                    // Back off and retry.
                    tracing::warn!(error = %gocompat::format_os_error(&e), "failed to accept a client connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        };

        let remotes = remotes.clone();
        tokio::spawn(async move {
            forward(client, &remotes).await;
            drop(slot);
        });
    }
}

/// Returns the maximum number of connections, each of which uses two file descriptors.
fn max_connections() -> usize {
    let pairs = platform::file_limit().saturating_sub(RESERVED_DESCRIPTORS) / 2;
    usize::try_from(pairs).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)
}

/// Forwards one client connection to a member. A half-close is propagated, and an error on either
/// side closes both.
async fn forward(mut client: TcpStream, remotes: &Remotes) {
    let Some(mut member) = remotes.connect().await else { return };

    for stream in [&client, &member] {
        if let Err(e) = set_socket_options(stream) {
            tracing::debug!(error = %e, "failed to set TCP socket options");
        }
    }

    let copied = tokio::io::copy_bidirectional_with_sizes(
        &mut client,
        &mut member,
        BUFFER_BYTES,
        BUFFER_BYTES,
    )
    .await;
    if let Err(e) = copied {
        tracing::debug!(error = %gocompat::format_os_error(&e), "proxied connection failed");
    }
}

fn set_socket_options(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_PERIOD)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_PERIOD)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    Ok(())
}
