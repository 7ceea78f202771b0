//! Tests of the I/O timeouts and the source address of peer connections.

use crate::node::{Node, TIMEOUT};
use rafthttp::{Connector, PeerConnector, Timeouts, Transport, Url};
use std::io;
use std::net::{IpAddr, TcpListener};
use std::pin::Pin;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const HOUR: Duration = Duration::from_secs(3600);
const SHORT: Duration = Duration::from_millis(100);

/// A connection whose peer stays connected, but either sends nothing or sends a request and never
/// reads the response. Dropping it closes a channel that the test observes.
struct StalledConnection {
    input: &'static [u8],
    is_writable: bool,
    _on_drop: Sender<()>,
}

impl AsyncRead for StalledConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.input.is_empty() {
            return Poll::Pending;
        }
        into.put_slice(std::mem::take(&mut self.input));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for StalledConnection {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_writable { Poll::Ready(Ok(bytes.len())) } else { Poll::Pending }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_writable { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

fn serve(transport: &Transport, input: &'static [u8]) -> Receiver<()> {
    let (on_drop, dropped) = channel();
    transport.serve(Box::new(StalledConnection {
        input,
        is_writable: input.is_empty(),
        _on_drop: on_drop,
    }));
    dropped
}

/// Compares a one-hour timeout with a short one, to check that the read and write timeouts each
/// apply only to their own direction.
#[test]
fn read_and_write_timeouts_are_configurable() {
    let request = b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n";
    for (input, long, short) in [
        (&b""[..], Timeouts { read: HOUR, write: SHORT }, Timeouts { read: SHORT, write: HOUR }),
        (request, Timeouts { read: HOUR, write: HOUR }, Timeouts { read: HOUR, write: SHORT }),
    ] {
        let [long, short] = [long, short].map(|timeouts| Node::with_timeouts(1, timeouts));
        let kept_open = serve(&long.transport, input);
        let closed = serve(&short.transport, input);

        let result = closed.recv_timeout(TIMEOUT);
        assert_eq!(
            result,
            Err(std::sync::mpsc::RecvTimeoutError::Disconnected),
            "the connection with the short timeout must be closed"
        );
        assert_eq!(
            kept_open.try_recv(),
            Err(std::sync::mpsc::TryRecvError::Empty),
            "the connection with the long timeout must stay open"
        );
    }
}

#[tokio::test]
async fn connections_use_configured_source_address() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = Url::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();

    for from in [None, Some(IpAddr::from([127, 0, 0, 9]))] {
        let live = tls::CertStore::open(tls::Settings::default()).unwrap();
        let connector = PeerConnector::new(live, from);
        let _connection = connector.connect(&url).await.unwrap();
        let (_, remote) = listener.accept().unwrap();
        assert_eq!(remote.ip(), from.unwrap_or([127, 0, 0, 1].into()));
    }

    let live = tls::CertStore::open(tls::Settings::default()).unwrap();
    let refused = PeerConnector::new(live, Some(IpAddr::from([192, 0, 2, 1]))).connect(&url).await;
    assert!(refused.is_err(), "binding to a non-local address must fail");
}
