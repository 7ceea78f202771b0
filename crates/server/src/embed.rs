//! Runs a member inside another program.
#![warn(missing_docs)]

use crate::config::{self, Config, Invocation, LoadError, Url};
use crate::runtime::{self, ExitReason, Host, Lifecycle, Phase};
use client::Client;
use member::Fatal;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use tempfile::TempDir;
use tokio::sync::watch;
use wal::WalError;

/// The client and peer URL of a temporary member: a free port on the loopback interface.
const ANY_PORT: &str = "http://127.0.0.1:0";

/// The reason why a member did not start, or stopped by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// A setting is unknown or invalid, or does not fit the data directory.
    Config(String),
    /// Another socket is bound to one of the addresses to listen on.
    AddressInUse(String),
    /// Another member has locked the data directory.
    DataDirInUse(String),
    /// The data directory cannot be read or written, or holds data that this release cannot use.
    DataDir(String),
    /// The data is corrupt or incomplete, or differs from that of the other members.
    Corrupt(String),
    /// The member was removed from its cluster. Its data directory cannot be used again.
    Removed,
    /// Any other failure, such as an address that cannot be assigned or a thread that panicked.
    Failed(String),
}

impl Error {
    /// Classifies the error that stopped a member.
    fn from_fatal(fatal: &Fatal) -> Error {
        let reason = fatal.to_string();

        match fatal {
            Fatal::AddressInUse(_) => Error::AddressInUse(reason),
            Fatal::Wal(WalError::Locked { .. }) | Fatal::Store(store::Error::Locked(_)) => {
                Error::DataDirInUse(reason)
            }
            Fatal::Wal(e) if e.is_damage() => Error::Corrupt(reason),
            Fatal::Corrupt(_)
            | Fatal::Damaged(_)
            | Fatal::Diverged(..)
            | Fatal::WalDamaged(_)
            | Fatal::Stale(..) => Error::Corrupt(reason),
            Fatal::File(_) | Fatal::Unreadable(_) | Fatal::Wal(_) | Fatal::Store(_) => {
                Error::DataDir(reason)
            }
            Fatal::Config(_) | Fatal::Recovering(..) | Fatal::Io(_) | Fatal::Internal(_) => {
                Error::Failed(reason)
            }
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Config(reason) => write!(f, "invalid etcd configuration: {reason}"),
            Error::AddressInUse(reason)
            | Error::DataDirInUse(reason)
            | Error::DataDir(reason)
            | Error::Corrupt(reason)
            | Error::Failed(reason) => write!(f, "etcd member failed: {reason}"),
            Error::Removed => f.write_str("the etcd member was removed from its cluster"),
        }
    }
}

impl std::error::Error for Error {}

/// The configuration of a [`Server`].
///
/// The defaults are those of the `etcd` program, except that the member advertises the URLs that it
/// listens on. For `0.0.0.0` or `[::]`, it advertises the address of the default route, as `etcd`
/// does, or `localhost` if there is none. `ETCD_*` variables are not read.
#[derive(Clone)]
#[must_use]
pub struct Builder {
    /// `None` selects a temporary directory.
    data_dir: Option<PathBuf>,
    flags: BTreeMap<String, String>,
}

impl fmt::Debug for Builder {
    /// Omits the values of the flags, because some are passwords.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("data_dir", &self.data_dir)
            .field("flags", &self.flags.keys())
            .finish()
    }
}

impl Builder {
    /// Configures a member that keeps its data in `data_dir`, which is created if necessary. By
    /// default, it listens on ports 2379 and 2380 of localhost.
    pub fn new(data_dir: impl Into<PathBuf>) -> Builder {
        Builder { data_dir: Some(data_dir.into()), flags: BTreeMap::new() }
    }

    /// Configures a member for tests. It listens on free loopback ports. It does not sync its
    /// files, and they are deleted when the [`Server`] is dropped.
    pub fn temporary() -> Builder {
        Builder { data_dir: None, flags: BTreeMap::new() }
            .flag("unsafe-no-fsync", true)
            .client_url(ANY_PORT)
            .peer_url(ANY_PORT)
    }

    /// Configures a member entirely from a YAML file, like `etcd --config-file`. The defaults are
    /// then those of the `etcd` program, and no other setting may be given.
    pub fn from_file(path: impl AsRef<Path>) -> Builder {
        Builder::new("").flag("config-file", path.as_ref().display())
    }

    /// Sets the member's name, which must be unique in its cluster.
    pub fn name(self, name: &str) -> Builder {
        self.flag("name", name)
    }

    /// Sets the URL on which clients are served. Port 0 selects a free port.
    pub fn client_url(self, url: &str) -> Builder {
        self.flag("listen-client-urls", url)
    }

    /// Sets the URL on which peers are served. Port 0 selects a free port. Use a fixed port if the
    /// member has peers and will be restarted.
    pub fn peer_url(self, url: &str) -> Builder {
        self.flag("listen-peer-urls", url)
    }

    /// Makes a new member add itself to the running cluster that has a member at `peer_url`. It
    /// starts as a learner, and becomes a voter when it has caught up.
    pub fn join(self, peer_url: &str) -> Builder {
        self.flag("join", peer_url)
    }

    /// Sets any flag of the `etcd` program, as in `flag("quota-backend-bytes", 1 << 30)`. The last
    /// value of a flag wins. [`Builder::start`] rejects unknown flags and invalid values.
    pub fn flag(mut self, name: &str, value: impl fmt::Display) -> Builder {
        self.flags.insert(name.trim_start_matches('-').to_owned(), value.to_string());
        self
    }

    /// Starts the member on its own threads, and returns once its ports are bound. Follow this with
    /// [`Server::ready`], after starting any other members that it needs for a quorum.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if the configuration is invalid, and [`Error::AddressInUse`] if a
    /// port is in use. [`Server::ready`] reports the errors of the data directory.
    ///
    /// # Cancel safety
    /// Dropping the future stops the member, as dropping a [`Server`] does.
    pub async fn start(self) -> Result<Server, Error> {
        let temp_dir = if self.data_dir.is_none() {
            let dir = TempDir::with_prefix("oxetcd-")
                .map_err(|e| Error::DataDir(format!("cannot create a temporary directory: {e}")))?;
            Some(dir)
        } else {
            None
        };
        let data_dir = temp_dir.as_ref().map(|dir| dir.path().join("data")).or(self.data_dir);
        let config = load(self.flags, &data_dir.unwrap_or_default())?;

        let (sender, state) = watch::channel(State::default());
        let control = Arc::<Control>::default();
        let thread_control = control.clone();
        let span = tracing::info_span!("etcd", name = config.name);
        let thread = runtime::thread("etcd".into())
            .spawn(move || span.in_scope(|| supervise(config, &thread_control, sender)))
            .map_err(|e| Error::Failed(format!("cannot start a thread: {e}")))?;
        let handle = Handle { control, state, thread: Some(thread), _temp_dir: temp_dir };

        // The member reports its configuration, with the actual ports, once they are bound.
        let config = handle.wait_for(|state| state.config.clone()).await?;
        let client =
            Client::new(&client_config(&config)).map_err(|e| Error::Config(e.to_string()))?;
        Ok(Server { handle, config, client })
    }
}

/// Parses and validates `flags` as the `etcd` program would.
fn load(mut flags: BTreeMap<String, String>, data_dir: &Path) -> Result<Config, Error> {
    let uses_file = flags.contains_key("config-file");
    if !uses_file {
        add_default_flags(&mut flags, data_dir)?;
    } else if flags.len() > 1 || !data_dir.as_os_str().is_empty() {
        let text = "a configuration file cannot be combined with other settings";
        return Err(Error::Config(text.into()));
    }

    let mut loaded = parse_flags(&flags)?;

    // Default to a cluster of only this member. The `etcd` program does this too, except for a
    // member with the default name.
    if !flags.contains_key("initial-cluster")
        && !uses_file
        && loaded.config.initial_cluster == Config::default().initial_cluster
    {
        loaded.config.initial_cluster = own_entries(&loaded.config).join(",");
    }

    config::validate(&loaded.config, &mut loaded.logs).map_err(Error::Config)?;
    for record in loaded.logs {
        record.log();
    }

    Ok(loaded.config)
}

/// Adds the data directory, and advertises the listen URLs, unless `flags` has those settings.
fn add_default_flags(flags: &mut BTreeMap<String, String>, data_dir: &Path) -> Result<(), Error> {
    let Some(data_dir) = data_dir.to_str() else {
        return Err(Error::Config("the data directory's path is not UTF-8".into()));
    };
    flags.entry("data-dir".into()).or_insert(data_dir.into());

    for (listen, advertise) in [
        ("listen-client-urls", "advertise-client-urls"),
        ("listen-peer-urls", "initial-advertise-peer-urls"),
    ] {
        // An invalid URL is reported when all flags are parsed.
        if let Some(Ok(urls)) = flags.get(listen).map(|urls| Url::parse_list(urls)) {
            let reachable: Vec<String> = urls.iter().map(reachable_url).collect();
            flags.entry(advertise.into()).or_insert(reachable.join(","));
        }
    }
    Ok(())
}

/// Returns the URL under which other machines reach a listener.
fn reachable_url(listener: &Url) -> String {
    let is_wildcard = listener.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    if !is_wildcard {
        return listener.to_string();
    }

    let host = config::default_host().map_or("localhost".to_owned(), |ip| ip.to_string());
    listener.with_host(&host).to_string()
}

/// Parses `flags` as a command line, with an empty environment.
fn parse_flags(flags: &BTreeMap<String, String>) -> Result<Box<config::LoadedConfig>, Error> {
    let invalid = |text: &str| Error::Config(text.into());

    let args: Vec<String> = flags.iter().map(|(name, value)| format!("--{name}={value}")).collect();
    let loaded = match config::load(&args, &[]) {
        Invocation::Run(loaded) => loaded,
        Invocation::UsageError(text) => return Err(Error::Config(text)),
        Invocation::Help | Invocation::Version | Invocation::Check(_) => {
            return Err(invalid("help, version and check-config are not settings"));
        }
    };

    match loaded.failure {
        Some(LoadError::Verify(text) | LoadError::Print(text) | LoadError::Usage(text)) => {
            Err(Error::Config(text))
        }
        Some(LoadError::Conflict { .. }) => Err(invalid(LoadError::CONFLICT)),
        None => Ok(loaded),
    }
}

/// Returns the member's own entries of `--initial-cluster`.
fn own_entries(config: &Config) -> Vec<String> {
    config.initial_advertise_peer_urls.iter().map(|url| format!("{}={url}", config.name)).collect()
}

/// Returns the settings for connecting to the member's own listener.
fn client_config(config: &Config) -> client::Config {
    // Prefer a listener without TLS.
    let url = config.listen_client_urls.iter().min_by_key(|url| url.is_tls());

    // As in Go etcd's gateway, the certificate is not verified, because the socket belongs to this
    // process and the certificate need not name its listen address.
    let tls = url.is_some_and(Url::is_tls).then(|| client::Tls {
        cert: config.cert_file.clone(),
        key: config.key_file.clone(),
        client_cert: config.client_cert_file.clone(),
        client_key: config.client_key_file.clone(),
        skip_verify: true,
        ..client::Tls::default()
    });

    client::Config {
        endpoints: url.iter().map(ToString::to_string).collect(),
        tls,
        send_bytes_max: usize::MAX,
        // Fail calls to a member that has stopped, instead of waiting for it to return.
        connect_wait: Some(std::time::Duration::from_secs(5)),
        ..client::Config::default()
    }
}

/// The progress of a member, as its threads report it.
#[derive(Default)]
struct State {
    /// The configuration with the actual ports, once they are bound.
    config: Option<Arc<Config>>,
    is_ready: bool,
    is_learner: bool,
    exit: Option<Result<(), Error>>,
}

struct Reporter(watch::Sender<State>);

impl Host for Reporter {
    fn on_bound(&self, config: &mut Config, client_ports: &[u16], peer_ports: &[u16]) {
        let old_entries = own_entries(config);
        set_ports(&mut config.listen_client_urls, client_ports);
        set_ports(&mut config.advertise_client_urls, client_ports);
        set_ports(&mut config.listen_peer_urls, peer_ports);
        set_ports(&mut config.initial_advertise_peer_urls, peer_ports);

        // The member's own entries of the initial cluster must match its new peer URLs.
        let changed: BTreeMap<_, _> = old_entries.into_iter().zip(own_entries(config)).collect();
        let entries = config
            .initial_cluster
            .split(',')
            .map(|entry| changed.get(entry).map_or(entry, String::as_str));
        config.initial_cluster = entries.collect::<Vec<_>>().join(",");

        self.0.send_modify(|state| state.config = Some(Arc::new(config.clone())));
    }

    fn on_role(&self, is_learner: bool) {
        self.0.send_modify(|state| state.is_learner = is_learner);
    }

    fn on_ready(&self) {
        self.0.send_modify(|state| state.is_ready = true);
    }
}

/// Replaces port 0 in `urls`. URLs that differ only in their scheme share a port.
fn set_ports(urls: &mut [Url], ports: &[u16]) {
    let unbound = urls.iter_mut().filter(|url| url.port == 0 && url.socket_path().is_none());
    for (url, port) in unbound.zip(ports.iter().cycle()) {
        url.port = *port;
        *url = url.with_host(&url.host);
    }
}

/// Stops a member, whichever of its runs is the current one.
#[derive(Default)]
struct Control(Mutex<Run>);

#[derive(Default)]
struct Run {
    lifecycle: Lifecycle,
    /// The phase that the program has requested.
    requested: Phase,
}

impl Control {
    fn request(&self, phase: Phase) {
        let mut run = self.0.lock();
        run.requested = phase;
        run.lifecycle.advance(phase);
    }

    /// Returns the lifecycle of a new run, or `None` if the member must stop.
    fn next_run(&self) -> Option<Lifecycle> {
        let mut run = self.0.lock();
        run.lifecycle = Lifecycle::default();
        (run.requested == Phase::Running).then(|| run.lifecycle.clone())
    }
}

/// Runs the member, and reports its exit once all of its resources are released. A repair or a
/// recovery needs a restart, for which the `etcd` program would replace its process.
fn supervise(mut config: Config, control: &Control, state: watch::Sender<State>) {
    let exit = loop {
        let Some(lifecycle) = control.next_run() else { break Ok(()) };
        let host = Arc::new(Reporter(state.clone()));
        let exit = runtime::run(config.clone(), member::Verify::default(), &lifecycle, host);

        let is_restarting = matches!(exit, Ok(ExitReason::NeedsRepair(_)));
        state.send_modify(|state| state.is_ready &= !is_restarting);
        lifecycle.wait_for_threads();

        match exit {
            Ok(ExitReason::NeedsRepair(reason)) => {
                tracing::warn!(%reason, "restarting to repair the database");
            }
            Ok(ExitReason::Requested) => break Ok(()),
            Ok(ExitReason::Removed) => break Err(Error::Removed),
            Err(Fatal::Config(reason)) => break Err(Error::Config(reason)),
            Ok(ExitReason::Failed(e)) | Err(e) => break Err(Error::from_fatal(&e)),
        }

        // Keep the ports that were chosen for port 0, because clients and peers know them.
        if let Some(bound) = &state.borrow().config {
            config = Config::clone(bound);
        }
    };

    state.send_modify(|state| state.exit = Some(exit));
}

/// Owns a member's threads from the moment they start, so that a canceled start stops them.
struct Handle {
    control: Arc<Control>,
    state: watch::Receiver<State>,
    thread: Option<JoinHandle<()>>,
    _temp_dir: Option<TempDir>,
}

impl Handle {
    /// Waits until `get` returns a value, or until the member exits with an error.
    async fn wait_for<T>(&self, get: impl Fn(&State) -> Option<T>) -> Result<T, Error> {
        let mut receiver = self.state.clone();

        let outcome = |state: &State| match &state.exit {
            Some(Err(e)) => Some(Err(e.clone())),
            _ => get(state).map(Ok),
        };

        // The channel closes without an outcome only if the thread dies before it reports its exit.
        let state = receiver.wait_for(|state| outcome(state).is_some()).await.ok();
        state
            .and_then(|state| outcome(&state))
            .unwrap_or_else(|| Err(Error::Failed("the etcd thread panicked".into())))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Do not wait for open requests, because their clients may run on the calling thread.
        self.control.request(Phase::Closing);

        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// An etcd member that runs in this process.
///
/// To repair itself with `autopilot`, or after `etcdctl cluster recover`, the member restarts
/// within the process and on the same ports. It is not [ready](Server::ready) meanwhile.
///
/// Dropping it closes its client connections, and blocks until its files are flushed and closed.
/// [`Server::shutdown`] instead waits asynchronously for requests in flight, and reports errors.
pub struct Server {
    handle: Handle,
    config: Arc<Config>,
    client: Client,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("name", &self.config.name)
            .field("client_url", &self.client_url())
            .finish_non_exhaustive()
    }
}

impl Server {
    /// Starts an empty single-member cluster for a test, and waits until it is ready. See
    /// [`Builder::temporary`].
    ///
    /// # Errors
    /// The temporary directory or the loopback interface is unusable.
    ///
    /// # Cancel safety
    /// Dropping the future stops the member, as dropping a [`Server`] does.
    pub async fn temporary() -> Result<Server, Error> {
        let server = Builder::temporary().start().await?;
        server.ready().await?;
        Ok(server)
    }

    /// Waits until the member has a leader and has caught up with it. After [`Builder::join`], it
    /// also waits until the member is a voter, unless it is a replica. Without a quorum, this
    /// waits indefinitely.
    ///
    /// # Errors
    /// The member has stopped, for example with [`Error::DataDirInUse`] or [`Error::Corrupt`].
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn ready(&self) -> Result<(), Error> {
        let joins_as_voter = !self.config.join.is_empty() && !self.config.replica;
        let is_ready = |state: &State| {
            let awaits_promotion = joins_as_voter && state.is_learner;
            state.is_ready && !awaits_promotion
        };

        self.handle.wait_for(|state| is_ready(state).then_some(())).await
    }

    /// Returns a client of this member. It connects without TLS if possible. Otherwise it presents
    /// `client-cert-file` or `cert-file` as its client certificate. To log in as a user, connect a
    /// new client to [`Server::client_url`].
    pub fn client(&self) -> Client {
        self.client.with_new_connections()
    }

    /// Returns the first advertised client URL, with the actual port.
    pub fn client_url(&self) -> &str {
        self.config.advertise_client_urls.first().map_or("", Url::as_str)
    }

    /// Returns the first advertised peer URL, with the actual port.
    pub fn peer_url(&self) -> &str {
        self.config.initial_advertise_peer_urls.first().map_or("", Url::as_str)
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.config.data_path()
    }

    /// Waits until the member stops by itself, and returns the reason. Its ports and its data
    /// directory are then free.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn stopped(&self) -> Error {
        let Err(e) = self.handle.wait_for(|_| None::<!>).await;
        e
    }

    /// Stops the member gracefully: watches are canceled, requests in flight get a few seconds to
    /// finish, a leader transfers its leadership, and the files are flushed. Its ports and its data
    /// directory are then free.
    ///
    /// # Errors
    /// The final flush failed, or the member had already stopped by itself.
    ///
    /// # Cancel safety
    /// Dropping the future drops the server, which then stops without waiting for requests.
    pub async fn shutdown(self) -> Result<(), Error> {
        self.handle.control.request(Phase::Draining);
        self.handle.wait_for(|state| state.exit.is_some().then_some(())).await
    }
}
