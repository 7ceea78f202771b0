//! A TCP relay on loopback that emulates a network's latency.
//!
//! Data and closes are delayed by half the round trip in each direction, and many chunks can be in
//! flight at once. TCP's handshake and congestion window are not emulated. If the destination
//! refuses a connection, the relay accepts it and then closes it.

use crate::pacer::PreciseTimer;
use crate::runner::runtime;
use std::io;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Maximum size of one read, in bytes.
const CHUNK_SIZE: usize = 64 << 10;
/// Maximum number of chunks in flight in one direction. Beyond it, the relay stops reading. It
/// allows for 64 MiB, so that the endpoints' flow control limits the throughput first.
const CHUNKS_MAX: usize = 1024;

/// A relay on its own thread. Dropping it closes its port and all its connections.
#[derive(Debug)]
pub struct Relay {
    /// The port on which the relay listens.
    pub port: u16,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Relay {
    /// Forwards connections from `port`, or from a free port if it is 0, to the port `destination`.
    pub fn start(port: u16, destination: u16, round_trip: Duration) -> io::Result<Relay> {
        let runtime = runtime()?;
        let listener = runtime.block_on(TcpListener::bind(("127.0.0.1", port)))?;
        let port = listener.local_addr()?.port();

        runtime.spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((client, _)) => tokio::spawn(serve(client, destination, round_trip / 2)),
                    Err(error) => return errln!("the relay on port {port} failed: {error}"),
                };
            }
        });

        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let _ = runtime.block_on(stopped);
        });
        Ok(Relay { port, running: Some((stop, thread)) })
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            let _ = stop.send(());
            let _ = thread.join();
        }
    }
}

async fn serve(mut client: TcpStream, destination: u16, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", destination)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let requests = forward(from_client, to_server, delay, PreciseTimer::timerfd()?);
    let responses = forward(from_server, to_client, delay, PreciseTimer::timerfd()?);

    // A failure in one direction must not discard what is in flight in the other.
    let (sent, received) = tokio::join!(requests, responses);
    sent.and(received)
}

/// Copies one direction of a connection, delivering each chunk `delay` after it was read.
async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    delay: Duration,
    mut timer: PreciseTimer,
) -> io::Result<()> {
    let (queue, mut in_flight) = mpsc::channel(CHUNKS_MAX);

    let read = async move {
        let mut buffer = vec![0; CHUNK_SIZE];
        loop {
            // A close or a reset is queued as an empty chunk, so that it is delayed too.
            let len = from.read(&mut buffer).await.unwrap_or(0);
            let queued = queue.send((Instant::now() + delay, buffer[..len].to_vec())).await;
            if len == 0 || queued.is_err() {
                return Ok(());
            }
        }
    };

    let write = async {
        while let Some((due, chunk)) = in_flight.recv().await {
            timer.sleep_until(due).await;
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };

    tokio::try_join!(read, write).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Random;
    use std::io::{Read as _, Write as _};
    use std::net;

    #[tokio::test(start_paused = true)]
    async fn delays_of_chunks_and_close_overlap() -> io::Result<()> {
        let (mut sender, from) = tokio::io::duplex(8);
        let (to, mut receiver) = tokio::io::duplex(8);
        tokio::spawn(forward(from, to, Duration::from_secs(10), PreciseTimer::Tokio));

        let start = Instant::now();
        for chunk in ["a", "bc"] {
            sender.write_all(chunk.as_bytes()).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        drop(sender);

        for (len, second) in [(1, 10), (2, 11), (0, 12)] {
            assert_eq!(receiver.read(&mut [0; 8]).await?, len);
            assert_eq!(start.elapsed().as_secs(), second);
        }
        Ok(())
    }

    #[test]
    fn half_closed_connection_still_receives_its_response() -> io::Result<()> {
        let listener = net::TcpListener::bind("127.0.0.1:0")?;
        let relay = Relay::start(0, listener.local_addr()?.port(), Duration::from_millis(1))?;
        let mut client = net::TcpStream::connect(("127.0.0.1", relay.port))?;
        let (mut server, _) = listener.accept()?;
        for socket in [&client, &server] {
            socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        }

        let request = Random::new(1).bytes(3 * CHUNK_SIZE);
        client.write_all(&request)?;
        client.shutdown(net::Shutdown::Write)?;
        let mut received = Vec::new();
        server.read_to_end(&mut received)?;
        assert!(received == request);

        server.write_all(b"response")?;
        drop(server);
        assert_eq!(io::read_to_string(client)?, "response");
        Ok(())
    }
}
