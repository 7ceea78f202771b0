//! TCP dialing with fallback between addresses, like Go's `net.Dialer`. An unresponsive address
//! does not block the next one.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

/// How long to wait for a connection attempt before also trying the next address (Go's
/// `FallbackDelay`, RFC 8305).
const FALLBACK_DELAY: Duration = Duration::from_millis(300);

/// Tries the addresses in order and returns the first connection that succeeds. `from` is an
/// optional source address.
///
/// # Errors
/// Returns the first error if all attempts fail, or an error if there are no addresses.
pub async fn dial(
    addresses: impl IntoIterator<Item = SocketAddr>,
    from: Option<IpAddr>,
) -> io::Result<TcpStream> {
    let mut remaining = addresses.into_iter().peekable();
    let mut attempts = JoinSet::new();
    let mut first_error = None;

    loop {
        if let Some(to) = remaining.next() {
            attempts.spawn(connect(to, from));
        }

        // Start the next attempt when one fails, or after the delay if none has finished.
        let result = tokio::select! {
            result = attempts.join_next() => result,
            () = tokio::time::sleep(FALLBACK_DELAY), if remaining.peek().is_some() => continue,
        };

        let error = match result {
            Some(Ok(Ok(stream))) => return Ok(stream),
            Some(Ok(Err(e))) => e,
            Some(Err(e)) => io::Error::other(e),
            None => {
                let no_address = || io::Error::other("no suitable address found");
                return Err(first_error.unwrap_or_else(no_address));
            }
        };
        first_error.get_or_insert(error);
    }
}

async fn connect(to: SocketAddr, from: Option<IpAddr>) -> io::Result<TcpStream> {
    let Some(from) = from else { return TcpStream::connect(to).await };

    let socket = if from.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(from, 0))?;
    socket.connect(to).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[tokio::test]
    async fn unresponsive_address_falls_back_to_next() {
        let listener =
            std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
        let reachable = listener.local_addr().expect("listener has an address");

        // Fill the listen backlog so that the kernel drops further connection attempts.
        let blackhole = TcpSocket::new_v4().expect("failed to create a socket");
        blackhole.bind("127.0.0.1:0".parse().expect("invalid address")).expect("failed to bind");
        let blackhole = blackhole.listen(0).expect("failed to listen");
        let unresponsive = blackhole.local_addr().expect("listener has an address");
        let mut full = Vec::new();
        while let Ok(Ok(stream)) =
            tokio::time::timeout(FALLBACK_DELAY, TcpStream::connect(unresponsive)).await
        {
            full.push(stream);
        }

        let started = Instant::now();
        let stream =
            dial([unresponsive, reachable], None).await.expect("the second address is reachable");
        assert_eq!(stream.peer_addr().expect("stream is connected"), reachable);
        assert!(started.elapsed() >= FALLBACK_DELAY, "the fallback must wait for its delay");
    }

    #[tokio::test]
    async fn refused_address_is_skipped_and_first_error_returned() {
        // Nothing listens on port 1.
        let closed = ([127, 0, 0, 1], 1).into();
        let listener =
            std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
        let reachable = listener.local_addr().expect("listener has an address");

        assert!(dial([closed, reachable], Some([127, 0, 0, 1].into())).await.is_ok());
        assert_eq!(
            dial([closed], None).await.expect_err("the port is closed").kind(),
            io::ErrorKind::ConnectionRefused
        );
        assert!(dial([], None).await.is_err());
    }
}
