//! TCP dialing with fallback between addresses, like Go's `net.Dialer`. An unresponsive address does not block the next one.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

/// How long to wait for a connection attempt before also trying the next address (Go's `FallbackDelay`, RFC 8305).
const COMPANY: Duration = Duration::from_millis(300);

/// Tries the addresses in order and returns the first connection that succeeds. `from` is an optional source address.
///
/// # Errors
/// Returns the first error if all attempts fail, or an error if there are no addresses.
pub async fn dial(addresses: impl IntoIterator<Item = SocketAddr>, from: Option<IpAddr>) -> io::Result<TcpStream> {
    let mut left = addresses.into_iter().peekable();
    let (mut trying, mut failed) = (JoinSet::new(), None);
    loop {
        if let Some(to) = left.next() {
            trying.spawn(connect(to, from));
        }
        let ended = tokio::select! {
            ended = trying.join_next() => ended,
            () = tokio::time::sleep(COMPANY), if left.peek().is_some() => continue,
        };
        let e = match ended {
            Some(Ok(Ok(stream))) => return Ok(stream),
            Some(Ok(Err(e))) => e,
            Some(Err(e)) => io::Error::other(e),
            None => {
                return Err(failed.unwrap_or_else(|| io::Error::other("no suitable address found")));
            }
        };
        failed.get_or_insert(e);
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
    async fn an_address_that_says_nothing_is_not_waited_for() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
        let there = listener.local_addr().expect("listener has an address");
        // Fill the listen backlog so that the kernel drops further connection attempts.
        let deaf = TcpSocket::new_v4().expect("failed to create a socket");
        deaf.bind("127.0.0.1:0".parse().expect("invalid address")).expect("failed to bind");
        let deaf = deaf.listen(0).expect("failed to listen");
        let silent = deaf.local_addr().expect("listener has an address");
        let mut full = Vec::new();
        while let Ok(Ok(stream)) = tokio::time::timeout(COMPANY, TcpStream::connect(silent)).await {
            full.push(stream);
        }
        let begun = Instant::now();
        let stream = dial([silent, there], None).await.expect("the second address is reachable");
        assert_eq!(stream.peer_addr().expect("stream is connected"), there);
        assert!(begun.elapsed() >= COMPANY, "the fallback must wait for its delay");
    }

    #[tokio::test]
    async fn a_refusal_leads_to_the_next_at_once_and_the_first_failure_is_told() {
        // Nothing listens on port 1.
        let free = ([127, 0, 0, 1], 1).into();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
        let there = listener.local_addr().expect("listener has an address");
        assert!(dial([free, there], Some([127, 0, 0, 1].into())).await.is_ok());
        assert_eq!(dial([free], None).await.expect_err("the port is closed").kind(), io::ErrorKind::ConnectionRefused);
        assert!(dial([], None).await.is_err());
    }
}
