//! A TCP proxy that can simulate an outage by closing existing connections and immediately closing
//! new ones, a slow link by delaying data, or an HTTP proxy that responds by itself.

use crate::rng::Rng;
use std::io::{self, Read, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// A TCP proxy that forwards all connections to one address.
#[derive(Debug)]
pub struct Forwarder {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    cut: bool,
    shut_down: bool,
    /// The client-side and server-side sockets of all forwarded connections.
    streams: Vec<TcpStream>,
    /// See [`Forwarder::drop_response_to`].
    last_request: Option<Vec<u8>>,
    delay: Option<Delay>,
    /// See [`Forwarder::respond_with`].
    status: Option<u16>,
    /// The first lines of the requests that have received `status`.
    intercepted: Vec<String>,
}

/// Draws the time for which the next chunk of a connection is held back.
pub type Delay = fn(&mut Rng) -> Duration;

fn with<T>(state: &Mutex<State>, change: impl FnOnce(&mut State) -> T) -> T {
    change(&mut state.lock().unwrap_or_else(PoisonError::into_inner))
}

impl Forwarder {
    /// Listens on a free port and forwards connections to `to`, given as `host:port`.
    ///
    /// # Panics
    /// Panics if no port is free.
    pub fn start(to: &str) -> Forwarder {
        let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
        let address = listener.local_addr().expect("listener should have a local address");
        let state = Arc::new(Mutex::new(State::default()));
        let (shared, to) = (state.clone(), to.to_owned());
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                if with(&shared, |state| state.shut_down) {
                    return;
                }
                // If forwarding fails, the client sees its connection close.
                drop(stream.and_then(|stream| forward(stream, &to, &shared)));
            }
        });
        Forwarder { address, state }
    }

    /// Returns the proxy URL that clients connect to.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Closes all connections, and closes new ones immediately until `open` is called.
    pub fn cut(&self) {
        with(&self.state, |state| state.cut = true);
        self.reset();
    }

    /// Delays the data of each later connection, in both directions.
    pub fn set_delay(&self, delay: Delay) {
        with(&self.state, |state| state.delay = Some(delay));
    }

    /// Closes the current connections.
    pub fn reset(&self) {
        with(&self.state, |state| {
            for stream in state.streams.drain(..) {
                // Ignore the error, because the connection may already be closed.
                drop(stream.shutdown(Shutdown::Both));
            }
        });
    }

    /// Makes each later connection close as soon as its client has sent these bytes in one write.
    /// The server still receives them.
    pub fn drop_response_to(&self, request: Vec<u8>) {
        with(&self.state, |state| state.last_request = Some(request));
    }

    /// Responds to each HTTP/1 request with `status` and no body, instead of forwarding it, until
    /// `open` is called. Responses that have begun are not interrupted.
    pub fn respond_with(&self, status: u16) {
        with(&self.state, |state| {
            state.status = Some(status);
            state.intercepted.clear();
        });
    }

    /// Returns whether a request that begins with `start` has received the latest such status.
    pub fn has_responded_to(&self, start: &str) -> bool {
        with(&self.state, |state| state.intercepted.iter().any(|line| line.starts_with(start)))
    }

    /// Resumes forwarding.
    pub fn open(&self) {
        with(&self.state, |state| {
            state.cut = false;
            state.status = None;
        });
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.cut();
        with(&self.state, |state| state.shut_down = true);
        // Wake the accept thread so that it exits.
        drop(TcpStream::connect(self.address));
    }
}

/// One direction of a connection. It ends at a request to which the proxy responds by itself.
struct Source {
    stream: TcpStream,
    is_client: bool,
    state: Arc<Mutex<State>>,
}

impl Read for Source {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.stream.read(buffer)?;
        let status = with(&self.state, |state| state.status);
        let Some(status) = status.filter(|_| self.is_client) else { return Ok(len) };

        let response = format!("HTTP/1.1 {status} Proxy\r\nContent-Length: 0\r\n\r\n");
        self.stream.write_all(response.as_bytes())?;

        let line = String::from_utf8_lossy(&buffer[..len]).lines().next().map(str::to_owned);
        with(&self.state, |state| state.intercepted.extend(line));
        Ok(0)
    }
}

fn forward(client: TcpStream, to: &str, state: &Arc<Mutex<State>>) -> io::Result<()> {
    let server = TcpStream::connect(to)?;
    let both = [client.try_clone()?, server.try_clone()?];
    let is_cut = with(state, |state| {
        state.streams.extend(if state.cut { None } else { Some(both) }.into_iter().flatten());
        state.cut
    });
    if let Some(request) = with(state, |state| state.last_request.clone()) {
        return forward_until(client, server, request);
    }
    let delay = with(state, |state| state.delay);
    if !is_cut {
        let requests = (client.try_clone()?, server.try_clone()?, true);
        for (stream, mut to, is_client) in [requests, (server, client, false)] {
            let mut from = Source { stream, is_client, state: state.clone() };
            std::thread::spawn(move || {
                // Close both directions when either ends, because no test client half-closes its
                // connection.
                let _ = match delay {
                    Some(delay) => copy_late(&mut from, &mut to, delay),
                    None => io::copy(&mut from, &mut to).map(drop),
                };
                drop(to.shutdown(Shutdown::Both));
                drop(from.stream.shutdown(Shutdown::Both));
            });
        }
    }
    Ok(())
}

fn copy_late(from: &mut Source, to: &mut TcpStream, delay: Delay) -> io::Result<()> {
    let seed = from.stream.local_addr()?.port() ^ from.stream.peer_addr()?.port();
    let mut rng = Rng::new(seed.into());
    to.set_nodelay(true)?;

    let mut buffer = vec![0; 256 << 10];
    while let len @ 1.. = from.read(&mut buffer)? {
        std::thread::sleep(delay(&mut rng));
        to.write_all(&buffer[..len])?;
    }
    Ok(())
}

/// Forwards a connection until the client sends `request`, and then closes only the client's side.
fn forward_until(mut client: TcpStream, mut server: TcpStream, request: Vec<u8>) -> io::Result<()> {
    let mut responses = server.try_clone()?;
    let mut to_client = client.try_clone()?;
    std::thread::spawn(move || {
        let _ = io::copy(&mut responses, &mut to_client);
        let _ = to_client.shutdown(Shutdown::Both);

        // Keep the server's side open, or the server would cancel the request.
        let _ = io::copy(&mut responses, &mut io::sink());
    });

    std::thread::spawn(move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(len @ 1..) = client.read(&mut buffer) {
            if buffer[..len].windows(request.len()).any(|bytes| bytes == request) {
                let _ = client.shutdown(Shutdown::Both);
            }
            let _ = server.write_all(&buffer[..len]);
        }
    });
    Ok(())
}
