//! The member's listening sockets and network threads.

use super::handler::Handler;
use crate::config::{Config, Url};
use crate::listen::{self, BACKLOG};
use crate::runtime::access::security::Credentials;
use crate::runtime::process::lifecycle::{Host, Lifecycle, Phase};
use crate::runtime::process::parallelism::Parallelism;
use crate::runtime::reads::reply_batcher::{self, Deliveries};
use crate::runtime::state::responder::WorkerId;
use grpc::{CallTracer, Diagnostics, Limits, Listener, Protocols, Security};
use member::Fatal;
use oxetcd_http::HttpConfig;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpSocket, UnixListener};
use tokio::runtime::Runtime;

use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

/// Number of file descriptors reserved for files and peer connections (etcd
/// `reservedInternalFDNum`).
const RESERVED_DESCRIPTORS: u64 = 150;

/// How long shutdown waits for blocking tasks that cannot be canceled, such as a hung DNS lookup.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Listening sockets and the runtime they are registered with.
pub struct Listeners {
    runtime: Runtime,
    listeners: Vec<(String, Protocols, Security, Listener)>,
    sockets: Vec<PathBuf>,
    /// The ports that the OS chose for the `--listen-client-urls` with port 0, in order.
    pub chosen_ports: Vec<u16>,
}

impl Listeners {
    /// Calls [`Host::before_serving`]. The tasks that it spawns run during [`serve`].
    ///
    /// # Errors
    /// The host has failed.
    pub fn prepare_host(&self, host: &dyn Host) -> Result<(), Fatal> {
        let _entered = self.runtime.enter();
        host.before_serving().map_err(|e| Fatal::Io(format!("cannot serve clients: {e}")))
    }

    /// Runs the check of `/livez` periodically during [`serve`], if `host` wants its results.
    pub fn report_liveness(&self, host: Arc<dyn Host>, handler: Arc<Handler>) {
        let Some(interval) = host.liveness_interval() else { return };

        self.runtime.spawn(async move {
            loop {
                if oxetcd_http::is_live(&*handler).await {
                    host.on_live(handler.shared.status.leader() != api::MemberId::NONE);
                }
                tokio::time::sleep(interval).await;
            }
        });
    }
}

/// Returns how many client connections the file descriptor limit allows.
///
/// # Errors
/// The limit is too low for any client connection.
pub fn connections_allowed() -> Result<usize, Fatal> {
    let descriptors = platform::file_limit();
    let reserved = RESERVED_DESCRIPTORS + Parallelism::detect().extra_descriptors();
    match descriptors.checked_sub(reserved) {
        None | Some(0) => Err(Fatal::Config(format!(
            "file descriptor limit of etcd process is too low; please set higher (it is \
             {descriptors}, more than {reserved} are needed: see ulimit -n)"
        ))),
        Some(left) => {
            Ok(usize::try_from(left).unwrap_or(usize::MAX).min(tokio::sync::Semaphore::MAX_PERMITS))
        }
    }
}

/// Binds all client URLs. This runs before the member is opened, so that a port conflict leaves its
/// files untouched.
///
/// # Errors
/// An address cannot be bound, or a TLS URL has no certificate.
pub fn bind_all(config: &Config, credentials: &Credentials) -> Result<Listeners, Fatal> {
    let runtime =
        single_threaded().map_err(|e| Fatal::Io(format!("cannot start the network: {e}")))?;
    let _entered = runtime.enter();

    let mut listeners = Vec::new();
    let mut sockets = Vec::new();
    let mut chosen_ports = Vec::new();
    for (url, services, security) in plan_client_listeners(config, credentials)? {
        let (address, listener) = match url.socket_path() {
            Some(path) => {
                let listener = bind_unix(&path).map_err(|e| bind_failed("unix", &path, &e))?;
                sockets.push(path.clone().into());
                (path, Listener::Unix(listener))
            }
            None => bind_tcp(url, config).map_err(|e| bind_failed("tcp", url.authority(), &e))?,
        };

        // Note the port that the OS chose for each of the `--listen-client-urls` with port 0.
        let serves_grpc = matches!(services, Protocols::All | Protocols::Grpc);
        if let Listener::Tcp(listener) = &listener
            && url.port == 0
            && serves_grpc
        {
            chosen_ports.extend(listener.local_addr().map(|address| address.port()));
        }
        listeners.push((address, services, security, listener));
    }

    drop(_entered);
    Ok(Listeners { runtime, listeners, sockets, chosen_ports })
}

/// Returns each distinct client and metrics address, with its services and its TLS policy.
fn plan_client_listeners<'a>(
    config: &'a Config,
    credentials: &Credentials,
) -> Result<Vec<(&'a Url, Protocols, Security)>, Fatal> {
    let is_duplicate =
        |url: &&Url| config.listen_client_urls.iter().any(|other| same_address(url, other));
    if let Some(url) = config.listen_client_http_urls.iter().find(is_duplicate) {
        return Err(Fatal::Config(format!(
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url \
             {url}"
        )));
    }

    let mut planned = Vec::new();
    for (urls, services) in client_addresses(config) {
        for url in distinct(urls) {
            planned.push((url, services, security(config, urls, (url, services), credentials)?));
        }
    }
    Ok(planned)
}

/// Prepares all listeners as a start does, but binds none.
///
/// # Errors
/// Two URLs conflict, a socket file cannot be created, or a TLS URL has no certificate.
pub fn check_listeners(config: &Config, credentials: &Credentials) -> Result<(), Fatal> {
    let planned = plan_client_listeners(config, credentials)?;
    for url in config.listen_peer_urls.iter().filter(|url| url.is_tls()) {
        credentials.peer_acceptor(config, url)?;
    }

    let mut taken: Vec<&Url> = Vec::new();
    for url in planned.iter().map(|(url, ..)| *url).chain(&config.listen_peer_urls) {
        match url.socket_path() {
            Some(path) => platform::check_write_access(disk::parent_dir(path.as_ref()))
                .map_err(|e| bind_failed("unix", &path, &e))?,
            None if !config.socket_reuse_port && taken.iter().any(|other| overlap(url, other)) => {
                return Err(Fatal::Config(format!(
                    "two listen URLs have the address {}; give each its own port",
                    url.authority()
                )));
            }
            None => taken.push(url),
        }
    }
    Ok(())
}

/// Returns whether two TCP URLs cannot both be bound.
fn overlap(a: &Url, b: &Url) -> bool {
    let ip = |url: &Url| url.host.parse().unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
    let shares_ip = ip(a) == ip(b) || ip(a).is_unspecified() || ip(b).is_unspecified();

    shares_ip && a.port == b.port && a.port != 0
}

/// Returns whether two URLs have the same listen address.
fn same_address(a: &Url, b: &Url) -> bool {
    a.socket_path() == b.socket_path() && a.authority() == b.authority()
}

/// Returns the first URL for each distinct listen address.
fn distinct(urls: &[Url]) -> impl Iterator<Item = &Url> {
    urls.iter()
        .enumerate()
        .filter(|(n, url)| !urls[..*n].iter().any(|other| same_address(url, other)))
        .map(|(_, url)| url)
}

/// Returns whether a listen address serves plaintext, TLS or both, based on all `urls` that share
/// it.
fn security(
    config: &Config,
    urls: &[Url],
    (url, services): (&Url, Protocols),
    credentials: &Credentials,
) -> Result<Security, Fatal> {
    let at_address = || urls.iter().filter(|other| same_address(url, other));
    let plain = at_address().find(|url| !url.is_tls());

    // A plaintext metrics listener next to TLS client listeners is normal, so it gets no warning.
    if let Some(url) = plain
        && services != Protocols::Metrics
    {
        warn_ignored_client_tls(config, url);
    }

    let Some(encrypted) = at_address().find(|url| url.is_tls()) else { return Ok(Security::Plain) };
    let guard = match services {
        Protocols::Metrics => credentials.metrics_acceptor(config)?,
        Protocols::All | Protocols::Grpc | Protocols::Http => {
            credentials.client_acceptor(config, encrypted)?
        }
    };
    Ok(if plain.is_some() { Security::Either(guard) } else { Security::Tls(guard) })
}

/// Warns that client TLS settings are ignored for a plaintext URL.
fn warn_ignored_client_tls(config: &Config, url: &Url) {
    if !config.cert_file.is_empty() || !config.key_file.is_empty() {
        warn!("client-url" = %url, "scheme is http or unix while key and cert files are present; ignoring key and cert files");
    }

    if config.client_cert_auth {
        let text = "scheme is http or unix while --client-cert-auth is enabled; ignoring client \
                    cert auth for this URL";
        warn!("client-url" = %url, "{text}");
    }
}

/// Returns each group of client and metrics URLs with the services that it offers.
fn client_addresses(config: &Config) -> [(&[Url], Protocols); 3] {
    let separate_http = !config.listen_client_http_urls.is_empty();
    [
        (&config.listen_client_urls, if separate_http { Protocols::Grpc } else { Protocols::All }),
        (&config.listen_client_http_urls, Protocols::Http),
        (&config.listen_metrics_urls, Protocols::Metrics),
    ]
}

/// A listening socket for peer traffic, and its URL.
pub struct PeerListener<'a> {
    url: &'a Url,
    socket: PeerSocket,
}

impl PeerListener<'_> {
    /// Returns the port that the OS chose, if the URL has port 0.
    pub fn chosen_port(&self) -> Option<u16> {
        match &self.socket {
            PeerSocket::Tcp(socket) if self.url.port == 0 => Some(socket.local_addr().ok()?.port()),
            _ => None,
        }
    }
}

enum PeerSocket {
    Tcp(std::net::TcpListener),
    Unix(std::os::unix::net::UnixListener),
}

/// Listens on all peer addresses. Connections wait in the backlog until [`serve_peers`].
///
/// # Errors
/// An address cannot be bound.
pub fn listen_to_peers(config: &Config) -> Result<Vec<PeerListener<'_>>, Fatal> {
    let runtime =
        single_threaded().map_err(|e| Fatal::Io(format!("cannot start the network: {e}")))?;
    let _entered = runtime.enter();

    let listen = |url: &Url| match url.socket_path() {
        None => {
            let listener =
                tcp_socket(url, config).and_then(|socket| socket.listen(BACKLOG)?.into_std());
            listener.map(PeerSocket::Tcp).map_err(|e| bind_failed("tcp", url.authority(), &e))
        }
        Some(path) => {
            let listener = bind_unix(&path).and_then(UnixListener::into_std);
            listener.map(PeerSocket::Unix).map_err(|e| bind_failed("unix", &path, &e))
        }
    };

    config
        .listen_peer_urls
        .iter()
        .map(|url| listen(url).map(|socket| PeerListener { url, socket }))
        .collect()
}

/// Runs `work` while accepting and immediately closing every connection to `listeners`, or while
/// `joining` serves them if it is given.
///
/// Members that start together ask each other about the cluster. Leaving those connections in the
/// backlog would make them wait for one another. Refusing them would make a proxy in front of the
/// port treat the member as down, although a Go member listens from the start.
///
/// # Errors
/// The operating system provided no thread or file descriptor.
pub fn reject_peers_during<T>(
    config: &Config,
    credentials: &Credentials,
    listeners: &[PeerListener<'_>],
    joining: Option<&Arc<rafthttp::StartupServer>>,
    work: impl FnOnce() -> T,
) -> Result<T, Fatal> {
    let failed = |e: io::Error| Fatal::Io(format!("cannot start the network: {e}"));
    let runtime = single_threaded().map_err(failed)?;

    for listener in listeners {
        let _entered = runtime.enter();
        let joining = joining.cloned();
        let uses_tls = joining.is_some() && listener.url.is_tls();
        let acceptor: Arc<dyn rafthttp::Acceptor> = if uses_tls {
            Arc::new(credentials.peer_acceptor(config, listener.url)?)
        } else {
            Arc::new(rafthttp::Plain)
        };

        // Without a server, the connection is dropped, which closes it.
        let serve_or_close = move |io: rafthttp::BoxedIo, remote| {
            if let Some(server) = &joining {
                tokio::spawn(server.clone().serve(acceptor.clone(), io, remote));
            }
        };
        spawn_accept_loop(&runtime, &listener.socket, serve_or_close).map_err(failed)?;
    }

    // Drive the accept loops on another thread until `working` is dropped.
    let (working, done) = tokio::sync::oneshot::channel::<()>();
    let closer = crate::runtime::process::threads::spawn("peer-closer", move || {
        let _ = runtime.block_on(done);
    })?;
    let result = work();

    drop(working);
    // Ignore the join error, because a panic in the `peer-closer` thread has already been logged.
    let _ = closer.join();
    Ok(result)
}

/// Spawns a task that accepts connections on a duplicate of `socket`, and passes each to `handle`
/// with its remote TCP address. The caller must have entered `runtime`.
fn spawn_accept_loop(
    runtime: &Runtime,
    socket: &PeerSocket,
    handle: impl Fn(rafthttp::BoxedIo, Option<std::net::SocketAddr>) + Send + 'static,
) -> io::Result<()> {
    match socket {
        PeerSocket::Tcp(socket) => {
            let socket = tokio::net::TcpListener::from_std(socket.try_clone()?)?;
            runtime.spawn(async move {
                while let Ok((io, from)) = socket.accept().await {
                    let remote = (from.ip().to_canonical(), from.port()).into();
                    handle(Box::new(io), Some(remote));
                }
            });
        }
        PeerSocket::Unix(socket) => {
            let socket = UnixListener::from_std(socket.try_clone()?)?;
            runtime.spawn(async move {
                while let Ok((io, _)) = socket.accept().await {
                    handle(Box::new(io), None);
                }
            });
        }
    }
    Ok(())
}

/// Starts the peer transport and serves peers on `listeners`.
///
/// # Errors
/// The thread could not be spawned, a listener is unusable, or a TLS URL has no certificate.
pub fn serve_peers(
    config: &Config,
    credentials: &Credentials,
    listeners: Vec<PeerListener<'_>>,
    local: Arc<dyn rafthttp::LocalMember>,
) -> Result<rafthttp::Transport, Fatal> {
    let failed = |e: io::Error| Fatal::Io(format!("cannot serve peers: {e}"));
    let transport =
        rafthttp::Transport::start(transport_config(config, credentials), local).map_err(failed)?;

    for PeerListener { url, socket } in listeners {
        let acceptor: Arc<dyn rafthttp::Acceptor> = if url.is_tls() {
            Arc::new(credentials.peer_acceptor(config, url)?)
        } else {
            warn_ignored_peer_tls(config, url);
            Arc::new(rafthttp::Plain)
        };

        let served = match socket {
            PeerSocket::Tcp(listener) => transport.listen(listener, acceptor),
            PeerSocket::Unix(listener) => transport.listen_unix(listener, acceptor),
        };
        served.map_err(failed)?;
    }
    Ok(transport)
}

/// Warns that peer TLS settings are ignored for a plaintext URL, because the operator probably
/// expects TLS.
fn warn_ignored_peer_tls(config: &Config, url: &Url) {
    if !config.peer_cert_file.is_empty() || !config.peer_key_file.is_empty() {
        warn!("peer-url" = %url, "scheme is HTTP while key and cert files are present; ignoring key and cert files");
    }

    if config.peer_client_cert_auth {
        let text = "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert \
                    auth for this URL";
        warn!("peer-url" = %url, "{text}");
    }
}

fn transport_config(config: &Config, credentials: &Credentials) -> rafthttp::Config {
    rafthttp::Config {
        connector: credentials.connector.clone(),
        dial_timeout: Duration::from_secs(1) + Duration::from_millis(config.election_timeout),
        threads: Parallelism::within(config.memory_plan()).peers,
        max_body_bytes: config.memory_plan().peer_bodies(),
        timeouts: rafthttp::Timeouts {
            read: config.raft_read_timeout,
            write: config.raft_write_timeout,
        },
    }
}

fn bind_failed(network: &str, address: &str, e: &io::Error) -> Fatal {
    let reason = match e.kind() {
        io::ErrorKind::AddrInUse => {
            "address already in use (another etcd may be running; choose another port)".into()
        }
        io::ErrorKind::AddrNotAvailable => {
            "cannot assign requested address (no local interface has this address)".into()
        }
        io::ErrorKind::PermissionDenied => "permission denied".into(),
        _ => e.to_string(),
    };

    let text = format!("listen {network} {address}: bind: {reason}");
    match e.kind() {
        io::ErrorKind::AddrInUse => Fatal::AddressInUse(text),
        _ => Fatal::Io(text),
    }
}

fn bind_tcp(url: &Url, config: &Config) -> io::Result<(String, Listener)> {
    let socket = tcp_socket(url, config)?;
    // A cgroup counts socket buffers. Unread responses must stay where the accountant sees them.
    if config.memory_plan().limit < 8 << 30 {
        platform::limit_unsent(&socket, 16 << 10);
    }

    let listener = socket.listen(BACKLOG)?;
    Ok((listener.local_addr()?.to_string(), Listener::Tcp(listener)))
}

/// Returns a TCP socket that is bound to `url` but not yet listening.
fn tcp_socket(url: &Url, config: &Config) -> io::Result<TcpSocket> {
    let ip = match url.host.as_str() {
        "" => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
        host => host.parse().map_err(io::Error::other)?,
    };
    listen::bind((ip, url.port).into(), config.socket_reuse_port)
}

/// Binds a Unix socket, first removing a stale socket file left by a crash.
fn bind_unix(path: &str) -> io::Result<UnixListener> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|m| m.file_type().is_socket());
    let is_stale = is_socket && std::os::unix::net::UnixStream::connect(path).is_err();
    if is_stale {
        std::fs::remove_file(path)?;
    }

    UnixListener::bind(path)
}

/// Removes a Unix socket file after its listener has closed.
pub fn remove_socket(path: &Path) {
    if let Err(e) = std::fs::remove_file(path) {
        warn!(error = %e, path = %path.display(), "failed to remove the socket file");
    }
}

/// Creates a single-threaded tokio runtime.
pub fn single_threaded() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_stack_size(api::wire::STACK_BYTES)
        .build()
}

/// Logs whether an address serves clients with or without TLS, using Go etcd's messages.
fn log_client_listener(address: &str, services: Protocols, security: &Security) {
    let traffic = match services {
        Protocols::All => "grpc+http",
        Protocols::Grpc => "grpc",
        _ => "http",
    };

    if let Security::Plain | Security::Either(_) = security {
        info!(traffic, address, "serving client traffic insecurely; this is strongly discouraged!");
    }
    if let Security::Tls(_) | Security::Either(_) = security {
        info!(traffic, address, "serving client traffic securely");
    }
}

/// The log level that also enables the profiling and request tracing endpoints, as in Go etcd.
const DEBUG: &str = "debug";

/// The environment variable that enables debug output in Go programs. `http2debug=2` is honored
/// here too.
const GODEBUG: &str = "GODEBUG";

/// Returns whether the pprof endpoints are enabled, and starts heap sampling if so.
fn init_profiling(config: &Config) -> bool {
    if config.enable_pprof {
        info!(path = "/debug/pprof", "pprof is enabled");
    }

    let served = config.enable_pprof || config.log_level == DEBUG;
    #[cfg(feature = "pprof")]
    if served && let Err(reason) = oxetcd_pprof::heap::start() {
        warn!(error = reason, "failed to enable heap profiling");
    }
    served
}

fn client_limits(config: &Config) -> Limits {
    Limits {
        max_request_bytes: usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX),
        max_concurrent_streams: config.max_concurrent_streams,
        keepalive_min_time: config.grpc_keepalive_min_time,
        keepalive_interval: config.grpc_keepalive_interval,
        keepalive_timeout: config.grpc_keepalive_timeout,
        slow_call: config.warning_unary_request_duration,
        election_timeout: Duration::from_millis(config.election_timeout),
    }
}

/// Serves clients until the member stops, with one network thread and handler per reply receiver.
/// Returns once open requests have finished.
///
/// # Errors
/// A thread could not be spawned.
pub fn serve(
    config: &Config,
    listeners: Listeners,
    connections: usize,
    handler: impl Fn(WorkerId) -> Handler,
    (reply_receivers, spans): (Vec<Deliveries>, Option<Arc<dyn CallTracer>>),
) -> Result<(), Fatal> {
    let lifecycle = crate::runtime::process::threads::lifecycle();
    let failed = |e: io::Error| Fatal::Io(format!("cannot serve clients: {e}"));
    let limits = client_limits(config);

    if config.metrics == "extensive" {
        metrics::measure_latencies();
    }
    let web = oxetcd_http::handler(http_config(config));

    let logs_headers = std::env::var(GODEBUG).is_ok_and(|value| value.contains("http2debug=2"));
    let diagnostics = Diagnostics {
        log_headers: logs_headers.then_some(crate::logging::eprint_line as fn(&str)),
        tracer: spans,
    };

    // Start the network threads, which serve the connections that this thread accepts.
    let (stop, stopped) = watch::channel(false);
    let mut conn_senders = Vec::new();
    let mut threads = Vec::new();
    for (worker, deliveries) in (0..).map(WorkerId).zip(reply_receivers) {
        let (conn_sender, conn_receiver) = mpsc::unbounded_channel();
        conn_senders.push(conn_sender);

        let handler = Arc::new(handler(worker));
        let diagnostics = diagnostics.clone();
        let stopped = stopped.clone();
        let web = web.clone();
        let runtime = single_threaded().map_err(failed)?;
        let lifecycle = lifecycle.clone();

        let work = move || {
            let deliver = reply_batcher::deliver(deliveries, handler.readers.clone());
            runtime.spawn(lifecycle.clone().critical(deliver));
            runtime.spawn(lifecycle.clone().critical(handler.clone().wake_core()));

            let serving = grpc::serve(conn_receiver, handler, limits, diagnostics, web, stopped);
            run_network_thread(runtime, &lifecycle, serving);
        };
        let thread =
            crate::runtime::process::threads::spawn(&format!("network-{}", worker.0), work)?;
        threads.push(thread);
    }

    // Accept connections until the member is stopping.
    let Listeners { runtime, listeners, sockets, .. } = listeners;
    runtime.block_on(async {
        let conn_senders: Arc<[_]> = conn_senders.into();
        spawn_client_accept_loops(listeners, connections, &conn_senders, &stopped);

        lifecycle.reached(Phase::Draining).await;
    });

    // Let open requests finish, unless the member has failed.
    if lifecycle.phase() != Phase::Failed {
        crate::runtime::observation::log_lines::closing(config);
        stop.send_replace(true);
    }

    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    for path in &sockets {
        remove_socket(path);
    }

    for thread in threads {
        thread.join().map_err(|_| Fatal::Internal("a network thread panicked".into()))?;
    }
    Ok(())
}

/// Returns the settings of the HTTP endpoints, and initializes profiling.
fn http_config(config: &Config) -> HttpConfig {
    HttpConfig {
        gateway: config.enable_grpc_gateway,
        cors: config.cors.clone(),
        host_whitelist: config.host_whitelist.clone(),
        advertised_hosts: config.advertise_client_urls.iter().map(|url| url.host.clone()).collect(),
        profiles: init_profiling(config),
    }
}

/// Runs `serving` and the other tasks of `runtime` until `serving` ends or the member closes.
fn run_network_thread(runtime: Runtime, lifecycle: &Lifecycle, serving: impl Future<Output = ()>) {
    runtime.block_on(async {
        tokio::select! {
            biased;
            () = lifecycle.reached(Phase::Closing) => {}
            () = serving => {}
        }
    });
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
}

/// Spawns a task for each listener that accepts clients and distributes them among the network
/// threads. `connections` is the limit on open client connections.
fn spawn_client_accept_loops(
    listeners: Vec<(String, Protocols, Security, Listener)>,
    connections: usize,
    conn_senders: &Arc<[mpsc::UnboundedSender<grpc::Connection>]>,
    stopped: &watch::Receiver<bool>,
) {
    // All listeners share one file descriptor budget.
    let slots = grpc::ConnectionLimit::shared(connections, listeners.len());

    for ((address, services, security, listener), slots) in listeners.into_iter().zip(slots) {
        if services == Protocols::Metrics {
            info!(address, "serving metrics");
        } else {
            log_client_listener(&address, services, &security);
        }

        let conn_senders = conn_senders.clone();
        let stopped = stopped.clone();
        tokio::spawn(async move {
            let accept =
                grpc::accept(listener, (services, security), slots, &conn_senders, stopped);
            if let Err(e) = accept.await {
                warn!(error = %e, "stopped accepting client connections");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_timeouts_follow_flags() {
        let read = Duration::from_secs(7);
        let write = Duration::from_secs(9);
        let config =
            Config { raft_read_timeout: read, raft_write_timeout: write, ..Config::default() };
        let credentials = Credentials::open(&config).unwrap();

        assert_eq!(
            transport_config(&config, &credentials).timeouts,
            rafthttp::Timeouts { read, write }
        );
    }
}
