//! A TCP relay in front of a member's peer port, like the sidecar of a service mesh.
//!
//! Unlike a [`Forwarder`](crate::forwarder::Forwarder), it refuses connections while it restarts,
//! carries thousands of them on one thread, and delays data without limiting the throughput.

use crate::process::PROCESS_TIMEOUT;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks that one direction of a connection holds back.
const CHUNKS_IN_FLIGHT: usize = 256;

/// The one-way delay of the traffic to and from each host. Clones share their contents.
#[derive(Clone, Debug, Default)]
pub struct Delays(Arc<Mutex<BTreeMap<IpAddr, Duration>>>);

impl Delays {
    /// Sets the delay of `host`, also for the connections that are open.
    pub fn set(&self, host: IpAddr, delay: Duration) {
        self.0.lock().unwrap().insert(host, delay);
    }

    fn between(&self, hosts: [IpAddr; 2]) -> Duration {
        let delays = self.0.lock().unwrap();
        hosts.iter().filter_map(|host| delays.get(host)).sum()
    }
}

/// A running relay, which stops on drop.
#[derive(Debug)]
pub struct Relay {
    restarts: mpsc::UnboundedSender<Duration>,
}

impl Relay {
    /// Forwards the connections to `address` to `target`, in the caller's network namespace.
    pub fn start(address: SocketAddr, target: SocketAddr, delays: Delays) -> Relay {
        let (restarts, requests) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("failed to build the Tokio runtime");
            runtime.block_on(serve(address, target, delays, requests));
        });
        Relay { restarts }
    }

    /// Closes all connections, and refuses new ones for `downtime`. Returns immediately.
    pub fn restart(&self, downtime: Duration) {
        self.restarts.send(downtime).expect("the relay has failed");
    }
}

async fn serve(
    address: SocketAddr,
    target: SocketAddr,
    delays: Delays,
    mut restarts: mpsc::UnboundedReceiver<Duration>,
) {
    loop {
        let listener = bind(address).await;
        let mut connections = JoinSet::new();
        let downtime = loop {
            tokio::select! {
                Ok((client, _)) = listener.accept() => {
                    connections.spawn(forward(client, target, delays.clone()));
                }
                Some(_) = connections.join_next() => {}
                restart = restarts.recv() => break restart,
            }
        };

        drop(listener);
        drop(connections);
        let Some(downtime) = downtime else { return };
        tokio::time::sleep(downtime).await;
    }
}

/// Listens on `address`. It retries, because a child that another thread is spawning holds the
/// previous listener open until its `exec`.
async fn bind(address: SocketAddr) -> TcpListener {
    let deadline = Instant::now() + PROCESS_TIMEOUT;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) => assert!(Instant::now() < deadline, "cannot bind {address}: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Forwards both directions until either ends, because members do not half-close connections.
async fn forward(mut client: TcpStream, target: SocketAddr, delays: Delays) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let hosts = [client.peer_addr()?.ip(), target.ip()];
    let delay = || delays.between(hosts);
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::select! {
        result = copy_late(from_client, to_server, delay) => result,
        result = copy_late(from_server, to_client, delay) => result,
    }
}

async fn copy_late(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    delay: impl Fn() -> Duration,
) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(CHUNKS_IN_FLIGHT);

    let read = async move {
        let mut buffer = Vec::with_capacity(CHUNK_BYTES);
        while let Ok(1..) = from.read_buf(&mut buffer).await {
            let _ = sender.send((Instant::now() + delay(), buffer.clone())).await;
            buffer.clear();
        }
        Ok(())
    };
    let write = async {
        while let Some((due, chunk)) = in_flight.recv().await {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            to.write_all(&chunk).await?;
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(|((), ())| ())
}
