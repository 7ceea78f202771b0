//! Startup of the gRPC proxy.

use super::cluster::{ClusterView, Registration};
use super::dispatch::{ClientHandler, MetricsHandler, Services};
use super::flags::{self, duration};
use super::kv::Kv;
use super::lease::LeaseProxy;
use super::upstreams::{self, Upstreams};
use super::watch::WatchProxy;
use super::web::HttpService;
use crate::addresses::{format_listen_error, split_host_port};
use crate::discover::{self, SrvConfig};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use cli::{Call, Exit, Parsed};
use client::dns::Resolver;
use client::{Client, Config, Leasing, Namespace, Ordered};
use grpc::{Connection, ConnectionLimit, Limits, Listener, Protocols, Relay, Security, TlsPolicy};
use server::config::{Url, parse_memory_limit};
use server::listen::listen;
use server::logging::{self, Level, LogRecord};
use server::runtime::{Memory, Parallelism, net};
use server::systemd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tls::{CertStore, self_signed_cert};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

/// Timeout for connecting to a member, and for an RPC to wait for a connection (etcd's
/// `DialTimeout`).
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// ALPN protocols offered to clients.
const PROTOCOLS: &[&str] = &["h2", "http/1.1"];
/// Delay between retries of the startup requests that `--experimental-serializable-ordering` and
/// `--experimental-leasing-prefix` must complete before the proxy serves clients.
const RECOVERY_WAIT: Duration = Duration::from_secs(1);

/// TTL in seconds of the lease under which the proxy owns the keys that it caches for
/// `--experimental-leasing-prefix` (clientv3 `concurrency.defaultSessionTTL`).
const LEASING_TTL: i64 = 60;

/// Runs `etcd grpc-proxy start`.
pub fn start(call: &mut Call) -> Result<(), Exit> {
    let args = &call.parsed;
    args.refuse_args_after(0)?;
    flags::check(args)?;

    let level = if args.is_true("debug") { Level::Debug } else { Level::Info };
    logging::init(&logging::Settings { level, ..logging::Settings::default() }).map_err(fail)?;

    let max_connections = net::connections_allowed().map_err(|e| fail(e.to_string()))?;
    let runtime = net::single_threaded()
        .map_err(|e| fail(format!("failed to start the async runtime: {e}")))?;
    runtime.block_on(serve(args, max_connections))
}

/// Prints `text` to stderr and returns exit code 1.
fn fail(text: String) -> Exit {
    logging::eprint_line(&text);
    Exit::code(1)
}

/// Logs a fatal error and returns exit code 1.
fn fatal(text: &str, error: &str) -> Exit {
    LogRecord::new(Level::Fatal, text).with_str("error", error).log();
    Exit::code(1)
}

async fn monitor_memory(memory: Memory, kv: Arc<Kv>) {
    loop {
        tokio::time::sleep(memory.measure(0, || kv.clear_cache())).await;
    }
}

async fn serve(args: &Parsed, max_connections: usize) -> Result<(), Exit> {
    let memory = Memory::new(parse_memory_limit(args.text("memory-limit")).map_err(fail)?);
    let listener_tls = listener_tls(args)?;
    let listen = args.text("listen-addr");
    let listener = listen_at(listen).await?;
    let security = security(&listener_tls)?;
    LogRecord::new(Level::Info, "listening for gRPC proxy client requests")
        .with_str("address", listen)
        .log();

    let private_upstreams = upstreams::private_limit(max_connections);
    let max_clients = max_connections - private_upstreams * upstreams::DESCRIPTORS_PER_PRIVATE;
    let watch_queue_bytes = memory.plan().limit / 8;
    let services = services(args, &listener_tls, private_upstreams, watch_queue_bytes).await?;
    let threads = spawn_workers(&ClientHandler(services.clone()), limits(args))?;
    tokio::spawn(monitor_memory(memory, services.kv.clone()));

    let (_running, stop) = watch::channel(false);
    let clients = grpc::accept(
        Listener::Tcp(listener),
        (Protocols::All, security),
        ConnectionLimit::new(max_clients),
        &threads,
        stop.clone(),
    );
    let metrics = serve_metrics(args, &listener_tls, services, stop).await?;

    LogRecord::new(Level::Info, "started gRPC proxy").with_str("address", listen).log();
    systemd::notify_init();

    tokio::select! {
        result = clients => result.map_err(|e| fail(e.to_string())),
        result = metrics => result.map_err(|e| fail(e.to_string())),
    }
}

/// Returns the TLS settings of the client listener, generating a self-signed certificate for
/// `--auto-tls`.
fn listener_tls(args: &Parsed) -> Result<Option<tls::Settings>, Exit> {
    let mut settings = flags::listener_tls(args);
    let is_empty = settings.is_empty() && settings.trusted_ca.is_empty();
    if is_empty && !args.is_true("auto-tls") {
        return Ok(None);
    }

    if is_empty {
        let dir = Path::new(args.text("data-dir")).join("fixtures").join("proxy");
        let (host, _) = split_host_port(args.text("listen-addr")).unwrap_or_default();
        let validity_years = args.uint("self-signed-cert-validity");
        let generated = self_signed_cert(&dir, &[host.to_owned()], validity_years).map_err(fail)?;

        settings.cert = generated.cert.display().to_string();
        settings.key = generated.key.display().to_string();
        settings.skip_verify = true;
    }

    LogRecord::new(Level::Info, "gRPC proxy server TLS")
        .with_str("tls-info", &format_tls_info(&settings))
        .log();
    Ok(Some(settings))
}

/// Formats TLS settings like Go etcd's `TLSInfo.String`.
fn format_tls_info(settings: &tls::Settings) -> String {
    let tls::Settings { cert, key, trusted_ca, crl, client_cert_auth, .. } = settings;
    format!(
        "cert = {cert}, key = {key}, client-cert=, client-key=, trusted-ca = {trusted_ca}, \
         client-cert-auth = {client_cert_auth}, crl-file = {crl}"
    )
}

fn security(settings: &Option<tls::Settings>) -> Result<Security, Exit> {
    let Some(settings) = settings else { return Ok(Security::Plain) };

    let server =
        CertStore::open(settings.clone()).and_then(|live| tls::Server::new(live, PROTOCOLS));
    let server = server.map_err(|reason| fatal("failed to create TLS listener", &reason))?;

    Ok(Security::Tls(TlsPolicy {
        server: Arc::new(server),
        client_cert_auth: false,
        addresses: None,
    }))
}

async fn listen_at(address: &str) -> Result<TcpListener, Exit> {
    let missing = || fail(format!("listen tcp: address {address}: missing port in address"));
    let (host, port) = split_host_port(address).ok_or_else(missing)?;
    let port: u16 =
        port.parse().map_err(|_| fail(format!("listen tcp: lookup tcp/{port}: unknown port")))?;

    listen(host, port).await.map_err(|e| fail(format_listen_error(address, &e)))
}

fn limits(args: &Parsed) -> Limits {
    // As in Go etcd's proxy, a keepalive interval or timeout of 0 falls back to grpc-go's default
    // for that flag alone. The server instead resets both if either is 0.
    let duration_or = |name, default_seconds| {
        let value = duration(args, name);
        if value.is_zero() { Duration::from_secs(default_seconds) } else { value }
    };

    Limits {
        max_request_bytes: 0,
        max_concurrent_streams: u32::try_from(args.uint("max-concurrent-streams"))
            .unwrap_or(u32::MAX),
        keepalive_min_time: duration(args, "grpc-keepalive-min-time"),
        keepalive_interval: duration_or("grpc-keepalive-interval", 2 * 60 * 60),
        keepalive_timeout: duration_or("grpc-keepalive-timeout", 20),
        slow_call: Duration::MAX,
        election_timeout: Duration::ZERO,
    }
}

/// Spawns the threads that serve connections, each with its own runtime.
fn spawn_workers(
    handler: &impl Relay,
    limits: Limits,
) -> Result<Vec<mpsc::UnboundedSender<Connection>>, Exit> {
    let failed = |e: std::io::Error| fail(format!("cannot start a thread: {e}"));

    let mut threads = Vec::new();
    for n in 0..Parallelism::detect().network {
        let (out, connections) = mpsc::unbounded_channel();
        let runtime = net::single_threaded().map_err(failed)?;
        let handler = handler.clone();

        let work = move || runtime.block_on(grpc::relay(connections, limits, handler));
        server::runtime::thread(format!("proxy-{n}")).spawn(work).map_err(failed)?;
        threads.push(out);
    }
    Ok(threads)
}

/// Connects to the cluster, starts the optional features and returns the proxy's services.
async fn services(
    args: &Parsed,
    listener_tls: &Option<tls::Settings>,
    private_upstreams: usize,
    watch_queue_bytes: usize,
) -> Result<Arc<Services>, Exit> {
    let config = cluster_config(args).await?;
    let endpoint = config.endpoints.first().cloned().unwrap_or_default();
    let metrics_tls = config.tls.clone();
    let cluster = connect(config).await?;
    let upstreams = Upstreams::new(&cluster, private_upstreams);
    spawn_auto_sync(args, &cluster, upstreams.clone());

    let ordered = if args.is_true("experimental-serializable-ordering") {
        let ordered = cluster.ordered();
        recover_order(&ordered).await;
        Some(ordered)
    } else {
        None
    };

    let namespace = match args.text("namespace") {
        "" => None,
        prefix => Some(Namespace::new(Bytes::copy_from_slice(prefix.as_bytes()))),
    };
    let leasing = start_leasing(args, &cluster).await;

    let view = ClusterView::new(args.text("advertise-client-url").to_owned());
    register(args, &cluster, &namespace, &view);

    let has_pprof = args.is_true("enable-pprof");
    if has_pprof {
        start_profiling();
    }

    let web = HttpService {
        cluster: upstreams.light.clone(),
        self_client: self_client(&view.address, listener_tls).await?,
        endpoint,
        metrics_tls: metrics_tls.map(https).transpose()?,
        profiles: has_pprof,
    };

    Ok(Arc::new(Services {
        kv: Arc::new(Kv::new(namespace.clone(), ordered, leasing)),
        watches: WatchProxy::new(cluster, namespace, watch_queue_bytes),
        leases: LeaseProxy::new(upstreams.light.clone()),
        upstreams,
        view,
        web,
        logs_calls: args.is_true("experimental-enable-grpc-logging"),
    }))
}

/// Starts heap profiling for `--enable-pprof`. A failure is only logged.
fn start_profiling() {
    LogRecord::new(Level::Info, "gRPC proxy enabled pprof").with_str("path", "/debug/pprof").log();
    if let Err(reason) = oxetcd_pprof::heap::start() {
        tracing::warn!(error = reason, "failed to enable heap profiling");
    }
}

/// If `--experimental-leasing-prefix` is set, starts the cache that takes ownership of keys to
/// serve linearizable reads locally. Retries until it succeeds, and the proxy serves no clients
/// until then.
async fn start_leasing(args: &Parsed, cluster: &Client) -> Option<Leasing> {
    let text = |name: &str| Bytes::copy_from_slice(args.text(name).as_bytes());
    let namespace = text("namespace");
    let prefix = text("experimental-leasing-prefix");
    if prefix.is_empty() {
        return None;
    }

    loop {
        let limits = client::Limits::default();
        let joining =
            Leasing::join_in(cluster, namespace.clone(), prefix.clone(), LEASING_TTL, limits);
        match joining.await {
            Ok(leasing) => return Some(leasing),
            Err(e) => LogRecord::new(Level::Warn, "failed to lease keys")
                .with_str("error", &e.to_string())
                .log(),
        }
        tokio::time::sleep(RECOVERY_WAIT).await;
    }
}

async fn connect(config: Config) -> Result<Client, Exit> {
    Client::connect(config).await.map_err(|e| fail(e.to_string()))
}

fn https(settings: tls::Settings) -> Result<tls::Client, Exit> {
    CertStore::open(settings).and_then(|live| tls::Client::new(live, &["http/1.1"])).map_err(fail)
}

async fn cluster_config(args: &Parsed) -> Result<Config, Exit> {
    let endpoints = endpoints(args).await?;
    let tls = flags::cluster_tls(args);
    if let Some(settings) = &tls {
        check_cluster_tls(settings)?;
    }

    let connections = flags::cluster_connections(args);
    Ok(Config {
        endpoints,
        tls,
        dial_timeout: DIAL_TIMEOUT,
        connect_wait: Some(DIAL_TIMEOUT),
        ..connections
    })
}

async fn endpoints(args: &Parsed) -> Result<Vec<String>, Exit> {
    let srv_config = SrvConfig {
        domain: args.text("discovery-srv").to_owned(),
        service: args.text("discovery-srv-name").to_owned(),
        insecure: args.is_true("insecure-discovery"),
        trusted_ca: args.text("cacert").to_owned(),
    };
    let found = discover::endpoints(&srv_config, &Resolver::system()).await.map_err(fail)?;

    if found.is_empty() {
        return Ok(args.list("endpoints").to_vec());
    }
    Ok(found.into_iter().map(|found| found.url).collect())
}

/// Rejects the certificate that the proxy presents to members (`--cert`) if it has a Common Name.
/// Members treat that as a user name, so every proxy client would get that user's permissions
/// (etcd#11970).
fn check_cluster_tls(settings: &tls::Settings) -> Result<(), Exit> {
    let live = CertStore::open(settings.clone()).map_err(fail)?;
    let name = live.client_cert_names().map(|names| names.common_name).unwrap_or_default();
    if !name.is_empty() {
        return Err(fail(format!("cert has non empty Common Name ({name}): {}", settings.cert)));
    }

    if settings.skip_verify {
        tracing::warn!(
            "--insecure-skip-tls-verify was given, this grpc proxy process skips authentication \
             of etcd server TLS certificates. This option should be enabled only for testing \
             purposes."
        );
    }

    LogRecord::new(Level::Info, "gRPC proxy client TLS")
        .with_str("tls-info", &format_tls_info(settings))
        .log();
    Ok(())
}

/// Returns a client for the proxy's own advertised address, used by `/proxy/health`.
async fn self_client(
    address: &str,
    listener_tls: &Option<tls::Settings>,
) -> Result<Option<Client>, Exit> {
    if address.is_empty() {
        return Ok(None);
    }

    let config = Config {
        endpoints: vec![address.to_owned()],
        tls: listener_tls.clone(),
        dial_timeout: DIAL_TIMEOUT,
        ..Config::like_clientv3()
    };
    let client = connect(config).await?;

    LogRecord::new(Level::Info, "create proxy client")
        .with_str("grpcProxyAdvertiseClientURL", address)
        .log();
    Ok(Some(client))
}

/// Refreshes the endpoints from the member list every `--endpoints-auto-sync-interval`.
fn spawn_auto_sync(args: &Parsed, cluster: &Client, upstreams: Arc<Upstreams>) {
    let interval = duration(args, "endpoints-auto-sync-interval");
    if interval.is_zero() {
        return;
    }

    let cluster = cluster.clone();
    tokio::spawn(async move {
        let mut current = Vec::new();
        loop {
            tokio::time::sleep(interval).await;
            match cluster.with_timeout(DIAL_TIMEOUT).sync().await {
                Ok(endpoints) if endpoints != current => {
                    upstreams.set_endpoints(&endpoints);
                    tracing::info!(
                        endpoints = endpoints.join(","),
                        "set etcd endpoints by autoSync"
                    );
                    current = endpoints;
                }
                Ok(_) => {}
                Err(e) => tracing::info!(error = %e, "Auto sync endpoints failed."),
            }
        }
    });
}

/// Retries a linearizable read until it succeeds. This gives `--experimental-serializable-ordering`
/// the cluster's current revision as the minimum for later reads.
async fn recover_order(cluster: &Ordered) {
    tracing::info!("waiting for linearized read from cluster to recover ordering");
    let request =
        pb::RangeRequest { key: Bytes::from_static(b"_"), keys_only: true, ..Default::default() };
    while let Err(e) = cluster.range(request.clone()).await {
        tracing::warn!(error = %e, "ordering recovery failed, retrying in 1s");
        tokio::time::sleep(RECOVERY_WAIT).await;
    }
}

fn register(
    args: &Parsed,
    cluster: &Client,
    namespace: &Option<Namespace>,
    view: &Arc<ClusterView>,
) {
    let prefix = args.text("resolver-prefix");
    if prefix.is_empty() {
        return;
    }

    let registration = Registration {
        client: cluster.clone(),
        namespace: namespace.clone(),
        prefix: prefix.to_owned(),
        address: view.address.clone(),
        ttl: args.int("resolver-ttl"),
    };
    tokio::spawn(registration.clone().run());
    tokio::spawn(view.clone().watch_registrations(registration));
}

/// Listens at the first URL in `address`, the value of `--metrics-addr`.
async fn bind_metrics(
    address: &str,
    listener_tls: &Option<tls::Settings>,
) -> Result<(TcpListener, Security), Exit> {
    let failed =
        |reason: String| fail(format!("cannot parse {}: {reason}", gocompat::quote(address)));
    let url = Url::parse_list(address).map_err(failed)?.into_iter().next();
    let url = url.ok_or_else(|| fail(format!("cannot parse {}", gocompat::quote(address))))?;

    let security = if url.is_tls() {
        security(&Some(listener_tls.clone().unwrap_or_default()))?
    } else {
        Security::Plain
    };

    let listener = listen_at(url.authority()).await?;
    LogRecord::new(Level::Info, "gRPC proxy listening for metrics")
        .with_str("address", address)
        .log();
    Ok((listener, security))
}

/// Binds `--metrics-addr` and returns a future that serves it on this thread. The future stays
/// pending if the flag is unset.
async fn serve_metrics(
    args: &Parsed,
    listener_tls: &Option<tls::Settings>,
    services: Arc<Services>,
    stop: watch::Receiver<bool>,
) -> Result<impl Future<Output = std::io::Result<()>> + use<>, Exit> {
    let bound = match args.text("metrics-addr") {
        "" => None,
        address => Some(bind_metrics(address, listener_tls).await?),
    };

    let limits = limits(args);
    Ok(async move {
        let Some((listener, security)) = bound else { return std::future::pending().await };

        let (out, connections) = mpsc::unbounded_channel();
        let serving = grpc::relay(connections, limits, MetricsHandler(services));
        LogRecord::new(Level::Info, "gRPC proxy server metrics URL serving").log();

        let threads = [out];
        let permits = ConnectionLimit::new(METRICS_CONNECTIONS);
        let accepting = grpc::accept(
            Listener::Tcp(listener),
            (Protocols::Metrics, security),
            permits,
            &threads,
            stop,
        );

        tokio::select! {
            result = accepting => result,
            () = serving => Ok(()),
        }
    })
}

/// Maximum number of connections to the metrics listener.
const METRICS_CONNECTIONS: usize = 256;
