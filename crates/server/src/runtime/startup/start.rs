//! Starts a member's threads and sockets from a validated configuration, and shuts them down.

use super::handles::{self, BackupSecret};
use super::join;
use super::owners;
use super::repair;
use crate::config::gates::Gate;
use crate::config::{Config, Url};
use crate::logging::{Level, LogRecord};
use crate::runtime::access::auth::Auth;
use crate::runtime::access::security;
use crate::runtime::access::security::Credentials;
use crate::runtime::access::tenant_limits::TenantLimits;
use crate::runtime::clients::handler::Handler;
use crate::runtime::clients::inspection::{self, Inspector};
use crate::runtime::clients::net;
use crate::runtime::clients::relocation::Addresses;
use crate::runtime::clients::shared::Shared;
use crate::runtime::engine::core;
use crate::runtime::engine::load::Load;
use crate::runtime::engine::stepping::Stepper;
use crate::runtime::engine::wal_thread::WalThread;
use crate::runtime::maintenance::corruption::{self, Checker};
use crate::runtime::observation::audit::{AuditLog, CloseGuard};
use crate::runtime::observation::journal::Journal;
use crate::runtime::observation::log_lines;
use crate::runtime::observation::member_metrics::MetricsRecorder;
use crate::runtime::observation::spans::Collector;
use crate::runtime::peers::forward::Forwarder;
use crate::runtime::peers::heartbeats::HeartbeatMonitor;
use crate::runtime::peers::transport;
use crate::runtime::peers::transport::{PeerHandler, Peers, Receivers};
use crate::runtime::process::clock::Clock;
use crate::runtime::process::disk::measured;
use crate::runtime::process::lifecycle::{ExitReason, Host, Lifecycle, Phase};
use crate::runtime::process::parallelism::Parallelism;
use crate::runtime::process::pending_io::PendingIo;
use crate::runtime::process::scheduler::Scheduler;
use crate::runtime::process::threads::{spawn, spawn_in};
use crate::runtime::reads::readers::Readers;
use crate::runtime::reads::reply_batcher;
use crate::runtime::state::applied::AppliedState;
use crate::runtime::state::db_snapshot;
use crate::runtime::state::inbox::Inbox;
use crate::runtime::state::limits::Limits;
use crate::runtime::state::members::DialedMembers;
use crate::runtime::state::request_tracker::Tracking;
use crate::runtime::state::responder::{Responder, WorkerId};
use crate::runtime::state::status::Status;
use crate::runtime::state::wal_queue::{self, WalQueue};
use crate::runtime::watches::hub;
use api::Identity;
use crossbeam_channel::bounded;
use futures_util::future::BoxFuture;
use member::repair::Repair;
use member::{
    BootConfig, BootError, Fatal, InitialCluster, Joined, Layout, LogRetention, Member, Tuning,
    Verify,
};
use parking_lot::Mutex;
use queue::queue;
use rafthttp::{MemberInfo, PeerIdentity, StartupServer, Transport};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};
use tracing::{info, warn};

/// Capacity of the core thread's queue under a small memory limit. It also holds the messages of
/// peers, which reserve less memory than a client's call.
const INBOX_MIN: usize = 65_536;
/// Default time between backend flushes, as in Go etcd. The WAL keeps a change durable until then,
/// but some tools restore from a copy of the backend alone.
const FLUSH_INTERVAL_MS: u64 = 100;
/// Database size in bytes from which an index checkpoint is kept. A smaller database is read, and
/// thereby checked, in a fraction of a second.
const CHECKPOINT_MIN_DB_BYTES: u64 = 64 << 20;
/// Free disk space in bytes below which no index checkpoint is kept. It is enough for all unflushed
/// changes, in both the WAL and the backend.
const CHECKPOINT_MIN_FREE_BYTES: u64 = 1 << 30;

/// The state of a member that has started and is not shutting down.
type Running = Mutex<Option<Arc<Shared>>>;

/// Ends the threads that wait for input indefinitely, however [`serve`] returns. The others exit
/// when the senders of their queues are dropped.
struct StopThreads {
    shared: Arc<Shared>,
    streams: hub::Streams,
    inbox: Inbox,
}

impl Drop for StopThreads {
    fn drop(&mut self) {
        self.shared.lifecycle.advance(Phase::Closing);
        self.shared.db_snapshots.wake_spooler();
        self.streams.wake_hubs();

        // The core thread may have exited already.
        let _ = self.inbox.send(member::Input::Shutdown.into());
    }
}

/// Runs the member until it is stopped through `lifecycle`, is removed from its cluster, or hits a
/// fatal error.
///
/// # Errors
/// The member failed to start or to stop cleanly, or a check enabled in `verify` failed.
pub fn run(
    config: Config,
    verify: Verify,
    lifecycle: &Lifecycle,
    host: Arc<dyn Host>,
) -> Result<ExitReason, Fatal> {
    let layout = Layout::new(&config.data_path(), None);
    let autopilot = config.autopilot;
    let running = Arc::<Running>::default();

    // Run the server on another thread and only wait on this one, so that a fatal error is noticed
    // even during a shutdown.
    let acceptor_config = config.clone();
    let acceptor_running = running.clone();
    let acceptor_lifecycle = lifecycle.clone();
    let acceptor_host = host.clone();
    spawn_in(lifecycle, "acceptor", move || {
        let exit =
            serve(&acceptor_config, verify, &acceptor_lifecycle, acceptor_host, &acceptor_running);
        acceptor_lifecycle
            .report_exit(exit.map_err(|error| owners::with_chown(&acceptor_config, error)));
    })?;
    let fatal = match lifecycle.take_exit()? {
        ExitReason::Failed(fatal) => fatal,
        exit => return Ok(exit),
    };

    // The process may exit before `serve` returns.
    let audit = running.lock().as_ref().and_then(|shared| shared.tracking.audit.clone());
    let close_audit = audit.map(CloseGuard);

    // A recovery is not a failure. It needs the files, which the threads must release first.
    if let Fatal::Recovering(order) = fatal {
        warn!(reason = %fatal, "stopping member to recover the cluster");
        *running.lock() = None;
        drop(close_audit);
        lifecycle.wait_for_threads();
        host.before_recovery();

        let initial = Ok(InitialCluster::default());
        let boot = boot_config(&config, initial, Clock::start(), PendingIo::default())?;
        order.execute(&boot)?;
        return Ok(ExitReason::NeedsRepair(fatal));
    }

    LogRecord::new(Level::Fatal, "stopping member after a fatal error")
        .with_str("error", &fatal.to_string())
        .with_str("backend-path", &layout.db.display().to_string())
        .log();

    // If the member was running, quarantine its data if the error calls for that.
    if let Some(shared) = running.lock().take() {
        let applied = shared.applied.load_full();
        let disk = disk::RealDisk::shared();
        match member::repair::quarantine(&disk, &layout, &fatal, &applied, autopilot) {
            Ok(can_repair) if can_repair => return Ok(ExitReason::NeedsRepair(fatal)),
            Ok(_) => {}
            Err(error) => warn!(%error, "failed to quarantine the member"),
        }
    }
    Ok(ExitReason::Failed(fatal))
}

/// Starts all threads, accepts clients until the member stops, and stops the threads again.
///
/// The steps leave the files, sockets and queues in this function's variables, so that an error
/// releases them in the reverse order of their creation.
fn serve(
    config: &Config,
    verify: Verify,
    lifecycle: &Lifecycle,
    host: Arc<dyn Host>,
    running: &Running,
) -> Result<ExitReason, Fatal> {
    // Prepare the process and the data directory.
    let clock = Clock::start();
    if config.memory_mlock {
        crate::runtime::process::memory::lock()?;
    }
    crate::runtime::process::memory::log_limit(config);
    log_socket_options(config);
    crate::runtime::observation::member_metrics::record_settings(config);
    let connections = net::connections_allowed()?;
    let layout = Layout::new(&config.data_path(), config.wal_path().as_deref());
    owners::inherit(config, &layout);
    let credentials = Credentials::open(config)?;
    let tenant_limits = TenantLimits::open(config, clock)?;
    member::repair::resume(&disk::RealDisk::shared(), &layout)?;

    // Bind the sockets.
    let had_wal = crate::config::has_wal(config);
    log_lines::starting(config, had_wal);
    let listeners = net::bind_all(config, &credentials)?;
    let peer_listeners = net::listen_to_peers(config)?;
    let config = &bound_config(config, &*host, &listeners, &peer_listeners);

    // Open the member and check its data.
    if had_wal {
        host.before_opening(&layout.db);
    }
    let audit = AuditLog::open(config, clock)?;
    let _close_audit = audit.clone().map(CloseGuard);
    let Some(started) = start_member(config, &credentials, &peer_listeners, clock, had_wal)? else {
        return Ok(ExitReason::Requested);
    };
    let Started { member, wal, pending_io, remotes, collector, booting } = started;
    let identity = member.identity();
    let checker = check_member(config, verify, &credentials, &member, booting, had_wal)?;

    // Create the state and the queues that connect the threads.
    let parallelism = Parallelism::within(config.memory_plan());
    let shared = shared_state(config, lifecycle, &credentials, &member, clock, parallelism.cpus)?;
    let tracking = Arc::new(Tracking { applied: shared.applied.clone(), tenant_limits, audit });
    let shared = Arc::new(Shared { tracking, pending_io, ..shared });
    *running.lock() = Some(shared.clone());
    let (inbox, messages) = queue(config.memory_plan().queued_requests().max(INBOX_MIN));
    let (jobs, job_queue) = bounded(2);
    let (feed, streams, hub_queues) = hub::channels(parallelism.watch_hubs);
    let stop_threads =
        StopThreads { shared: shared.clone(), streams: streams.clone(), inbox: inbox.clone() };

    // Start the worker threads.
    let readers = Readers::new(parallelism, &handles::for_reads(&shared));
    let stepper = Stepper::new(inbox.clone());
    let (wal_queue, wal_messages) = wal_queue::channel();
    let addresses = Addresses::new(config, member.peer_flags().clone());
    let inspector = Arc::new(Inspector::new(addresses, config));
    let wiring = Wiring {
        config,
        credentials: &credentials,
        identity,
        shared: &shared,
        inbox: &inbox,
        readers: &readers,
        stepper: &stepper,
        wal: &wal_queue,
        inspector: &inspector,
        backup_secret: BackupSecret::default(),
    };
    wiring.start_monitor()?;
    wiring.start_limits_monitor()?;
    wiring.start_spooler()?;
    wiring.start_watch_hubs(&member, hub_queues, clock)?;
    wiring.start_flusher(job_queue)?;
    let (replies, deliveries) = reply_batcher::channels(parallelism.network);

    shared.auth.start_key_reloader()?;

    // Connect to the peers.
    let (peer_handler, mut peers) = wiring.peer_channel(&remotes);
    let transport = wiring.start_transport(peer_listeners, peer_handler, &remotes)?;
    peers.attach(transport.clone(), member.applied());

    // Start the core thread and its helpers.
    let wal =
        WalThread::start(wal, wal_queue.clone(), wal_messages, stepper.clone(), lifecycle.clone())?;
    corruption::start(config, checker, handles::for_corruption_checks(&shared), &inbox)?;
    let core = core::Core {
        backup: wiring.start_backup()?,
        member,
        wal: wal_queue.clone(),
        wal_tasks: Vec::new(),
        peers,
        forwarder: Forwarder::start(
            shared.members.clone(),
            credentials.connector.clone(),
            inbox.clone(),
        )?,
        apply_jobs: crate::runtime::engine::apply_thread::start(
            stepper.clone(),
            lifecycle.clone(),
        )?,
        inbox_sender: inbox.clone(),
        inbox: messages,
        shared: shared.clone(),
        readers: readers.clone(),
        replies,
        hub: feed,
        flush_jobs: jobs,
        clock,
        host: host.clone(),
        recorder: MetricsRecorder::default(),
        next_peer_status_ms: 0,
        is_batch_full: false,
        load: Load::new(Instant::now()),
        span: tracing::Span::current(),
        stop_grpc_on_defrag: config.enabled(Gate::StopGRPCServiceOnDefrag),
        verify,
    };
    listeners.prepare_host(&*host)?;
    log_lines::serving(config, identity.member_id);
    let core_stepper = stepper.clone();
    let core = spawn("core", move || core.run(&core_stepper, wal))?;

    // Serve clients until the member stops.
    let handler = |worker| wiring.client_handler(worker, &streams, &transport);
    let inspection_handler = Arc::new(handler(WorkerId(0)));
    inspector.serve_peers_with(&inspection_handler);
    listeners.report_liveness(host, inspection_handler.clone());
    let spans = collector.as_ref().map(Collector::spans);
    net::serve(config, listeners, connections, handler, (deliveries, spans))?;

    // Shut down.
    if lifecycle.phase() != Phase::Failed {
        *running.lock() = None;
    }
    drop(inspection_handler);
    drop(collector);
    drop(stop_threads);
    finish_shutdown(config, &shared, core)
}

/// Reports the ports that the OS chose to `host`, and returns `config` with the host's changes.
fn bound_config(
    config: &Config,
    host: &dyn Host,
    listeners: &net::Listeners,
    peer_listeners: &[net::PeerListener<'_>],
) -> Config {
    let mut bound = config.clone();
    let peer_ports: Vec<u16> =
        peer_listeners.iter().filter_map(net::PeerListener::chosen_port).collect();
    host.on_bound(&mut bound, &listeners.chosen_ports, &peer_ports);
    bound
}

/// Runs the enabled startup checks on a member that began to open its files at `booting`, and logs
/// its boot. Returns the checker for the periodic corruption checks.
fn check_member(
    config: &Config,
    verify: Verify,
    credentials: &Credentials,
    member: &Member<Responder>,
    booting: Instant,
    had_wal: bool,
) -> Result<Checker, Fatal> {
    if verify.any() {
        member.verify(verify)?;
        info!("verification of state and data files successful at startup");
    }
    log_lines::booted(config, member, booting.elapsed());

    let connector = credentials.connector.clone();
    let checker = Checker::new(
        member.identity(),
        member.moves().clone(),
        connector,
        request_timeout(config),
    )?;
    if config.enabled(Gate::InitialCorruptCheck) && had_wal {
        checker.check_before_start(member.applied())?;
    }
    Ok(checker)
}

/// Creates the state that the member's threads share, without limits, audit log and pending I/O.
fn shared_state(
    config: &Config,
    lifecycle: &Lifecycle,
    credentials: &Credentials,
    member: &Member<Responder>,
    clock: Clock,
    cpus: usize,
) -> Result<Shared, Fatal> {
    let timeout = request_timeout(config);
    let applied =
        Arc::new(AppliedState::new(member.applied().clone(), config.quota_bytes(), clock));

    Ok(Shared {
        tracking: Arc::new(Tracking { applied: applied.clone(), tenant_limits: None, audit: None }),
        members: DialedMembers { applied: applied.clone(), moves: member.moves().clone() },
        applied,
        status: Arc::new(Status::new(member, timeout)),
        pending_io: PendingIo::default(),
        memory: Arc::new(crate::runtime::process::memory::Memory::new(config.memory_limit)),
        lifecycle: lifecycle.clone(),
        scheduler: Arc::new(Scheduler::new(config.background_cpu_percent, cpus)),
        auth: Arc::new(Auth::new(config, clock, timeout)?),
        db_snapshots: Arc::new(db_snapshot::DbSnapshots::new(snap_dir(config))),
        credentials: credentials.clone(),
        stats: Mutex::default(),
        peer_status: Arc::new(Mutex::new(member.peer_status())),
        backup: Arc::default(),
        journal: Arc::new(Journal::new(clock, config.backup_url.clone())),
        usage: Arc::default(),
        clients: Arc::default(),
        features: config.feature_gates.all().collect(),
        limits: Limits {
            timeout,
            quota: config.quota_bytes(),
            slow_apply: config.warning_apply_duration,
            max_request_bytes: usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX),
            max_txn_ops: usize::try_from(config.max_txn_ops).unwrap_or(usize::MAX),
            progress_interval_ms: millis(config.progress_interval()),
        },
    })
}

/// The settings and handles from which [`serve`] builds the member's components.
struct Wiring<'a> {
    config: &'a Config,
    credentials: &'a Credentials,
    identity: Identity,
    shared: &'a Arc<Shared>,
    inbox: &'a Inbox,
    readers: &'a Readers,
    stepper: &'a Stepper,
    wal: &'a WalQueue,
    inspector: &'a Arc<Inspector>,
    backup_secret: BackupSecret,
}

/// Connects the peer transport to the engine and to the inspections.
struct PeerUpcalls {
    stepper: Stepper,
    inspector: Arc<Inspector>,
    shared: Arc<Shared>,
}

impl transport::Upcalls for PeerUpcalls {
    fn try_step(&self) -> bool {
        self.stepper.offer_from_peer()
    }

    fn inspect(&self) -> BoxFuture<'_, Result<bytes::Bytes, api::Error>> {
        Box::pin(inspection::for_peer(&self.inspector, &self.shared))
    }
}

impl Wiring<'_> {
    /// Starts a watch hub for each of `queues`, at the member's applied revision.
    fn start_watch_hubs(
        &self,
        member: &Member<Responder>,
        queues: Vec<hub::Queue>,
        clock: Clock,
    ) -> Result<(), Fatal> {
        let config = store::watch::Config {
            member_id: self.identity.member_id,
            cluster_id: self.identity.cluster_id,
            revision: member.applied().revision(),
            term: member.applied().term(),
            max_request_bytes: self.shared.limits.max_request_bytes,
            progress_interval_ms: self.shared.limits.progress_interval_ms,
            outbox_max: hub::OUTBOX_MAX,
        };

        for (n, queue) in queues.into_iter().enumerate() {
            let readers = self.readers.clone();
            let hub =
                hub::Runner::new(config, queue, readers, handles::for_watches(self.shared), clock);
            spawn(&format!("watch-hub-{n}"), move || hub.run())?;
        }
        Ok(())
    }

    /// Starts the thread that measures the process's memory, and logs disk calls that hang. The
    /// core thread cannot do that, because it may be the one that waits for the disk.
    fn start_monitor(&self) -> Result<(), Fatal> {
        let shared = self.shared.clone();

        spawn("monitor", move || {
            while shared.lifecycle.phase() == Phase::Running {
                shared.pending_io.log_if_hung();

                let index_bytes = shared.applied.load().index_bytes();
                let clear_caches = || shared.applied.load().clear_cache();
                let pause = shared.memory.measure(index_bytes, clear_caches);
                shared.lifecycle.sleep(pause);
            }
        })?;
        Ok(())
    }

    /// Starts the thread that reloads `--limits-file`, if it is set.
    fn start_limits_monitor(&self) -> Result<(), Fatal> {
        let Some(limits) = self.shared.tracking.tenant_limits.clone() else { return Ok(()) };

        let shared = self.shared.clone();
        spawn("limits", move || limits.run(&shared.applied, &shared.scheduler, &shared.lifecycle))?;
        Ok(())
    }

    /// Starts the thread that bounds the space that outgoing database snapshots hold.
    fn start_spooler(&self) -> Result<(), Fatal> {
        let shared = self.shared.clone();
        spawn("spooler", move || {
            let in_use = || shared.stats.lock().db_in_use;
            db_snapshot::run_spooler(&shared.db_snapshots, shared.limits.quota, in_use)
        })?;
        Ok(())
    }

    /// Starts the thread that runs the backend flush `jobs`.
    fn start_flusher(
        &self,
        jobs: crossbeam_channel::Receiver<Box<member::FlushJob>>,
    ) -> Result<(), Fatal> {
        let inbox = self.inbox.clone();
        let handles = handles::for_flusher(self.shared);
        spawn("backend-writer", move || {
            crate::runtime::engine::flusher::run(&jobs, &inbox, &handles)
        })?;
        Ok(())
    }

    /// Creates both ends of the queue from the peer transport to the core thread.
    fn peer_channel(&self, remotes: &[MemberInfo]) -> (PeerHandler, Peers) {
        let identity = PeerIdentity {
            member: self.identity.member_id,
            cluster: self.identity.cluster_id,
            urls: join::url_strings(&self.config.initial_advertise_peer_urls),
        };
        let heartbeats =
            HeartbeatMonitor::new(Duration::from_millis(self.config.heartbeat_interval));

        let upcalls = Arc::new(PeerUpcalls {
            stepper: self.stepper.clone(),
            inspector: self.inspector.clone(),
            shared: self.shared.clone(),
        });

        transport::channel(
            Receivers { inbox: self.inbox.clone(), readers: self.readers.clone(), upcalls },
            handles::for_peers(self.shared, self.backup_secret.clone()),
            identity,
            snap_dir(self.config),
            heartbeats,
            remotes,
        )
    }

    /// Starts the peer transport on `listeners`, and adds the other members in `remotes` to it.
    fn start_transport(
        &self,
        listeners: Vec<net::PeerListener<'_>>,
        handler: PeerHandler,
        remotes: &[MemberInfo],
    ) -> Result<Transport, Fatal> {
        let transport =
            net::serve_peers(self.config, self.credentials, listeners, Arc::new(handler))?;

        for remote in remotes.iter().filter(|remote| remote.id != self.identity.member_id) {
            transport.add_remote(remote.id, &remote.peer_urls).map_err(Fatal::Config)?;
        }
        Ok(transport)
    }

    /// Starts the uploader if `--backup-url` is set.
    fn start_backup(&self) -> Result<Option<crate::runtime::maintenance::backup::Service>, Fatal> {
        crate::runtime::maintenance::backup::start(
            self.config,
            self.identity,
            &handles::for_backup(self.shared, self.backup_secret.clone()),
            self.inbox,
        )
        .map_err(|e| Fatal::Config(e.to_string()))
    }

    /// Creates the handler for the client requests of network thread `worker`.
    fn client_handler(
        &self,
        worker: WorkerId,
        streams: &hub::Streams,
        transport: &Transport,
    ) -> Handler {
        Handler {
            inbox: self.inbox.clone(),
            wal: self.wal.clone(),
            waker: Arc::default(),
            streams: streams.clone(),
            watch_handles: handles::for_watches(self.shared),
            readers: self.readers.clone(),
            shared: self.shared.clone(),
            inspector: self.inspector.clone(),
            transport: transport.clone(),
            identity: self.identity,
            worker,
        }
    }
}

/// Waits for the core thread to exit, removes the peer socket files, and returns why the member
/// has stopped.
fn finish_shutdown(
    config: &Config,
    shared: &Shared,
    core: JoinHandle<()>,
) -> Result<ExitReason, Fatal> {
    core.join().map_err(|_| Fatal::Internal("the core thread panicked".into()))?;

    for path in config.listen_peer_urls.iter().filter_map(Url::socket_path) {
        net::remove_socket(path.as_ref());
    }
    if shared.lifecycle.phase() != Phase::Failed {
        log_lines::closed(config);
    }

    Ok(if shared.status.is_removed() { ExitReason::Removed } else { ExitReason::Requested })
}

/// Returns the server-side request timeout (etcd `ReqTimeout`).
pub(in crate::runtime) fn request_timeout(config: &Config) -> Duration {
    Duration::from_secs(5) + 2 * Duration::from_millis(config.election_timeout)
}

/// Returns the directory that holds the backend and the snapshot files.
fn snap_dir(config: &Config) -> PathBuf {
    config.data_path().join("member/snap")
}

/// A member that has replayed its WAL, but does not run yet.
struct Started {
    member: Member<Responder>,
    wal: member::WalWriter,
    pending_io: PendingIo,
    /// The member list of the cluster that it has just joined, if any.
    remotes: Vec<MemberInfo>,
    collector: Option<Collector>,
    /// When it began to open its files.
    booting: Instant,
}

/// Finds the member's cluster, opens its files, and repairs them if necessary. Returns `None` if
/// the process is asked to stop meanwhile.
fn start_member(
    config: &Config,
    credentials: &Credentials,
    peer_listeners: &[net::PeerListener<'_>],
    clock: Clock,
    has_wal: bool,
) -> Result<Option<Started>, Fatal> {
    let connector = &credentials.connector;
    let is_stopping = || crate::runtime::process::threads::lifecycle().phase() != Phase::Running;

    // Find the cluster. A failure is passed on to the boot, which may not need the result.
    let resolved = resolve_cluster(config, credentials, peer_listeners, has_wal)?;
    if is_stopping() {
        return Ok(None);
    }
    let (initial, start) = match resolved {
        Ok(start) => (Ok(start.initial.clone()), start),
        // Fail before the boot creates any directory.
        Err(reason) if !config.restore_url.is_empty() => return Err(Fatal::Config(reason)),
        Err(reason) => (Err(reason), join::Bootstrap::default()),
    };

    let collector = Collector::from_config(config)?;
    super::settings_log::log(config, has_wal);

    let pending_io = PendingIo::default();
    let boot = boot_config(config, initial, clock, pending_io.clone())?;
    let mut boot = BootConfig { joined: start.joined, ..boot };

    if let Some(peers) = boot.urls_to_probe() {
        let probe = || join::is_running(config, connector, peers);
        let result = net::reject_peers_during(config, credentials, peer_listeners, None, probe)?;
        boot.has_running_peer = result.map_err(Fatal::Io)?;
    }

    // Open the member's files, and repair them if that fails and the operator wants it.
    let booting = Instant::now();
    let (mut member, wal, warnings) = match Member::boot(boot.clone()) {
        Err(BootError { error, remedy: Some(remedy) })
            if has_wal && Repair::is_requested(&boot) =>
        {
            let plan = repair::begin(config, &boot, error, remedy, clock)?;
            let server = Arc::new(StartupServer::new(plan.status().encode().into(), true));
            let run = || repair::run(plan, &boot, connector, clock);
            let outcome =
                net::reject_peers_during(config, credentials, peer_listeners, Some(&server), run)?;

            match outcome? {
                repair::Outcome::Booted(booted) => *booted,
                repair::Outcome::Stopped => return Ok(None),
                // The member has no data any more, so start over without a WAL.
                repair::Outcome::SetAside => {
                    drop(collector);
                    return start_member(config, credentials, peer_listeners, clock, false);
                }
            }
        }
        booted => booted?,
    };

    finish_boot(config, start.changes, &mut member, warnings);
    Ok(Some(Started { member, wal, pending_io, remotes: start.remotes, collector, booting }))
}

/// Tells the member how it has joined, and logs the `warnings` of its boot and those about its
/// settings.
pub(in crate::runtime) fn finish_boot(
    config: &Config,
    changes: join::OwnChanges,
    member: &mut Member<Responder>,
    warnings: Vec<String>,
) {
    join::finish(config, changes, member);
    for warning in warnings {
        warn!("{warning}");
    }

    if let Some(cause) = security::peer_port_exposure(config)
        && member.applied().auth().is_enabled()
    {
        warn!(
            cause,
            "authentication is enabled, but the peer port gives all data to others than members; \
             use peer TLS with a CA that signs no client certificates, or --peer-cert-allowed-cn"
        );
    }
}

/// Checks that `--restore-url` fits the state of the data directory.
pub(in crate::runtime) fn check_restore(config: &Config, has_wal: bool) -> Result<(), Fatal> {
    if has_wal && !config.restore_url.is_empty() {
        warn!(
            "restore-url" = config.restore_url,
            "restore-to" = config.restore_to,
            "not restoring the backup, because this member already has data; to restore it, stop \
             all members and move their data directories away"
        );
    }

    let staging = Layout::new(&config.data_path(), None).restore_staging();
    if !has_wal && config.restore_url.is_empty() && staging.exists() {
        return Err(Fatal::Config(format!(
            "the restore of a backup into this data directory has not finished; run it again, or \
             remove {} to start without it",
            staging.display()
        )));
    }
    Ok(())
}

/// Determines the cluster for a new WAL. The inner error matters only if one is needed.
fn resolve_cluster(
    config: &Config,
    credentials: &Credentials,
    peer_listeners: &[net::PeerListener<'_>],
    has_wal: bool,
) -> Result<Result<join::Bootstrap, String>, Fatal> {
    let connector = &credentials.connector;
    check_restore(config, has_wal)?;

    if has_wal || !join::is_automatic(config) {
        let resolve = || join::resolve(config, connector);
        return net::reject_peers_during(config, credentials, peer_listeners, None, resolve);
    }

    let automatic = match join::AutomaticJoin::new(config) {
        Ok(automatic) => automatic,
        Err(reason) => return Ok(Err(reason)),
    };

    let server = automatic.server.clone();
    let run = || automatic.run(config, connector);
    net::reject_peers_during(config, credentials, peer_listeners, Some(&server), run)
}

fn log_socket_options(config: &Config) {
    if config.socket_reuse_address || config.socket_reuse_port {
        info!(
            "reuse-address" = config.socket_reuse_address,
            "reuse-port" = config.socket_reuse_port,
            "configuring socket options"
        );
    }
}

/// Returns the time in milliseconds since the Unix epoch.
fn wall_ms() -> Result<u64, Fatal> {
    let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    elapsed.map(millis).map_err(|e| Fatal::Io(format!("the system clock is set before 1970: {e}")))
}

/// Translates the configuration into the settings with which the member opens its files.
pub(in crate::runtime) fn boot_config(
    config: &Config,
    initial: Result<InitialCluster, String>,
    clock: Clock,
    pending_io: PendingIo,
) -> Result<BootConfig, Fatal> {
    let data_dir = config.data_path();
    let layout = Layout::new(&data_dir, None);
    let wall_ms = wall_ms()?;

    // Without syncs, nothing is known to be durable.
    let sync_tag = if config.unsafe_no_fsync { None } else { Some(random_seed()? as u32) };

    Ok(BootConfig {
        disk: measured(!config.unsafe_no_fsync, pending_io),
        data_dir,
        wal_dir: config.wal_path(),
        wal: wal::WalOptions { sync_tag, starts_small: true, ..wal::WalOptions::default() },
        store: store_options(config, &layout),
        member: member_config(config)?,
        initial,
        joined: Joined::default(),
        force_new_cluster: config
            .force_new_cluster
            .then(|| join::url_strings(&config.initial_advertise_peer_urls)),
        has_running_peer: false,
        now_ms: clock.now_ms(),
        wall_ms,
    })
}

/// Returns a random number from the operating system.
fn random_seed() -> Result<u64, Fatal> {
    getrandom::u64().map_err(|e| Fatal::Io(format!("failed to get a random seed from the OS: {e}")))
}

/// Returns the settings of the store and its backend.
fn store_options(config: &Config, layout: &Layout) -> store::Options {
    let memory = config.memory_plan();

    store::Options {
        cache_bytes: memory.page_cache(),
        memory_limits: memory.request_limits(),
        // Use the OS page size, as bbolt does, so that pages align with file system blocks.
        page_size: u32::try_from(rustix::param::page_size()).ok(),
        quota_bytes: config.quota_bytes(),
        min_lease_ttl: config.min_lease_ttl(),
        max_learners: usize::try_from(config.max_learners).unwrap_or(0),
        lease_checkpoint_persist: config.enabled(Gate::LeaseCheckpointPersist),
        hash_stored_records: config.enabled(Gate::CompactHashCheck),
        checksums: Some(layout.checksums()),
        capture_writes: !config.backup_url.is_empty(),
        checkpoint: Some(store::CheckpointOptions {
            path: layout.checkpoint(),
            min_db_bytes: CHECKPOINT_MIN_DB_BYTES,
            slice_bytes: memory.flush(),
            min_free_bytes: CHECKPOINT_MIN_FREE_BYTES,
        }),
    }
}

/// Returns the settings of the member, with a new random seed.
fn member_config(config: &Config) -> Result<member::Config, Fatal> {
    let size = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);

    // As in Go etcd, 0 selects the default for `--snapshot-count` and `--snapshot-catchup-entries`.
    let defaults = Config::default();
    let or_default = |given: u64, default: u64| if given == 0 { default } else { given };
    let snapshot_count = or_default(config.snapshot_count, defaults.snapshot_count);
    let catchup_entries =
        or_default(config.snapshot_catchup_entries, defaults.snapshot_catchup_entries);

    let mut member = member::Config {
        name: config.name.clone(),
        client_urls: config.advertise_client_urls.iter().map(ToString::to_string).collect(),
        tick_ms: config.heartbeat_interval,
        election_ticks: config.election_timeout / config.heartbeat_interval,
        pre_vote: config.pre_vote,
        seed: random_seed()?,
        snapshot_count,
        catchup_entries,
        // Compact the in-memory raft log at least every `snapshot_count` entries, because Go etcd
        // compacts it with every raft snapshot that it writes to disk.
        release_entries: member::RELEASE_ENTRIES.min(snapshot_count),
        release_delay_ms: member::RELEASE_DELAY_MS,
        max_snapshots: size(config.max_snapshots),
        max_wals: size(config.max_wals),
        max_request_bytes: size(config.max_request_bytes),
        max_txn_ops: size(config.max_txn_ops),
        quota_bytes: config.quota_bytes(),
        auto_compaction: config.auto_compaction().map_err(Fatal::Config)?,
        compaction_batch: config.compaction_batch(),
        compaction_sleep_ms: millis(config.compaction_sleep()),
        strict_reconfig_check: config.strict_reconfig_check,
        lease_checkpoint_ms: config
            .enabled(Gate::LeaseCheckpoint)
            .then_some(store::lessor::CHECKPOINT_MS),
        tuning: tuning(config),
        flush_interval_ms: flush_interval_ms(config),
        flush_bytes: 0,
        max_unwritten_bytes: 0,
    };
    member.fit_memory(config.memory_plan());
    Ok(member)
}

fn tuning(config: &Config) -> Tuning {
    let memory = config.memory_plan();
    let megabytes = config.bootstrap_defrag_threshold_megabytes;
    // Go etcd's periodic checks report a mismatch with the CORRUPT alarm, and need the member to
    // keep running for that. An operator who has enabled them keeps that behavior.
    let has_go_checks =
        !config.corrupt_check_time.is_zero() || config.enabled(Gate::CompactHashCheck);

    Tuning {
        compares_digests: config.autopilot || !has_go_checks,
        is_peer_port_restricted: security::peer_port_exposure(config).is_none(),
        pipelines_alone: Parallelism::within(memory).pipelines_alone,
        joins_by_itself: join::is_automatic(config),
        log_retention: log_retention(config),
        scrub_interval_ms: Some(millis(config.scrub_interval)).filter(|ms| *ms > 0),
        fast_lease_keep_alive: config.enabled(Gate::FastLeaseKeepAlive),
        downgrade_check_ms: millis(config.downgrade_check_time),
        flush_entries: u64::try_from(config.backend_batch_limit)
            .ok()
            .filter(|entries| *entries > 0),
        drop_v2_data: config.drops_v2_data(),
        defrag_threshold_bytes: (megabytes > 0).then(|| megabytes.saturating_mul(1 << 20)),
        initial_election_tick_advance: config.initial_election_tick_advance,
        is_replica: config.replica,
        reports_ended_leases: !config.limits_file.is_empty(),
        is_audited: !config.audit_log_path.is_empty(),
        leader_priority: config.leader_priority,
        autopilot: config.autopilot.then(|| member::Autopilot {
            min_history_ms: millis(config.autopilot_min_history),
            remove_dead_after_ms: Some(millis(config.autopilot_remove_dead_after))
                .filter(|ms| *ms > 0),
            min_voters: usize::try_from(config.autopilot_min_voters).unwrap_or(usize::MAX),
        }),
        ..Tuning::default()
    }
}

/// Returns how far a follower may fall behind. Fewer entries or a changed `--max-wals` limit it.
fn log_retention(config: &Config) -> LogRetention {
    let defaults = Config::default();

    // A higher number of entries asks for fewer snapshots, so it only raises the minimum.
    if (1..defaults.snapshot_catchup_entries).contains(&config.snapshot_catchup_entries) {
        LogRetention::Entries
    } else if ![0, defaults.max_wals].contains(&config.max_wals) {
        LogRetention::ExistingSegments
    } else {
        LogRetention::ExtraSegments
    }
}

/// Returns the backend flush interval: `--backend-batch-interval` with a minimum of 1 ms, or the
/// default if it is unset.
fn flush_interval_ms(config: &Config) -> u64 {
    match config.backend_batch_interval {
        Duration::ZERO => FLUSH_INTERVAL_MS,
        interval => millis(interval).max(1),
    }
}

fn millis(d: std::time::Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn booted(text: &str) -> BootConfig {
        let mut config = Config { memory_limit: 16 << 30, ..Config::default() };
        crate::config::read_file(text, &mut config).unwrap();
        boot_config(&config, Err("unused".into()), Clock::start(), PendingIo::default()).unwrap()
    }

    #[test]
    fn raft_log_is_compacted_at_least_once_per_snapshot() {
        assert_eq!(booted("").member.release_entries, 100);
        assert_eq!(booted("snapshot-count: 10\n").member.release_entries, 10);
    }

    #[test]
    fn zero_selects_the_default_snapshot_settings() {
        let member = booted("snapshot-count: 0\nsnapshot-catchup-entries: 0\n").member;
        assert_eq!((member.snapshot_count, member.catchup_entries), (10_000, 5000));
    }

    #[test]
    fn autopilot_follows_settings() {
        let autopilot = |text| booted(text).member.tuning.autopilot;
        assert_eq!(autopilot("autopilot: true\n"), Some(member::Autopilot::default()));
        let custom = autopilot("autopilot: true\nautopilot-min-history: 7s\n").unwrap();
        assert_eq!(custom.min_history_ms, 7000);
        let text = "autopilot: true\nautopilot-remove-dead-after: 8s\nautopilot-min-voters: 5\n";
        let custom = autopilot(text).unwrap();
        assert_eq!((custom.remove_dead_after_ms, custom.min_voters), (Some(8000), 5));
    }

    #[test]
    fn changed_limits_restrict_the_log_that_is_kept_for_followers() {
        for (text, expected) in [
            ("max-wals: 0\nsnapshot-catchup-entries: 0\n", LogRetention::ExtraSegments),
            ("snapshot-catchup-entries: 1000000\n", LogRetention::ExtraSegments),
            ("max-wals: 8\n", LogRetention::ExistingSegments),
            ("snapshot-catchup-entries: 100\n", LogRetention::Entries),
        ] {
            assert_eq!(booted(text).member.tuning.log_retention, expected, "{text}");
        }
    }

    #[test]
    fn boot_config_follows_settings() {
        let default = booted("");
        let log_retention = LogRetention::ExtraSegments;
        let tuning = Tuning { max_index_bytes: 6 << 30, log_retention, ..Tuning::default() };
        assert_eq!(default.member.tuning, tuning);
        assert_eq!((default.member.flush_interval_ms, default.wal_dir), (FLUSH_INTERVAL_MS, None));

        let boot = booted(
            "name: m1\ndata-dir: data\nwal-dir: log\nsnapshot-count: 11\nsnapshot-catchup-entries: 12\nmax-snapshots: 13\n\
             max-wals: 14\nmax-request-bytes: 15\nmax-txn-ops: 16\nquota-backend-bytes: 17\nheartbeat-interval: 18\n\
             election-timeout: 190\npre-vote: false\ncompaction-batch-limit: 20\ncompaction-sleep-interval: 21000000\n\
             strict-reconfig-check: false\nmax-learners: 22\nbackend-batch-limit: 23\nbackend-batch-interval: 24000000\n\
             downgrade-check-time: 25000000\nbootstrap-defrag-threshold-megabytes: 26\nforce-new-cluster: true\n\
             auto-compaction-mode: revision\nauto-compaction-retention: '27'\nadvertise-client-urls: http://a:1\n\
             feature-gates: FastLeaseKeepAlive=false,PriorityRequest=true,LeaseCheckpoint=true,LeaseCheckpointPersist=true\n",
        );

        let member = boot.member;
        assert_eq!(
            (member.name.as_str(), boot.data_dir.to_str(), boot.wal_dir),
            ("m1", Some("data"), Some("log".into()))
        );
        assert_eq!((member.snapshot_count, member.catchup_entries), (11, 12));
        assert_eq!((member.max_snapshots, member.max_wals), (13, 14));
        assert_eq!(
            (member.max_request_bytes, member.max_txn_ops, member.quota_bytes),
            (15, 16, 17)
        );
        assert_eq!((member.tick_ms, member.election_ticks, member.pre_vote), (18, 10, false));
        assert_eq!((member.compaction_batch, member.compaction_sleep_ms), (20, 21));
        assert_eq!((member.strict_reconfig_check, boot.store.max_learners), (false, 22));
        assert_eq!((boot.store.quota_bytes, boot.store.lease_checkpoint_persist), (17, true));
        assert_eq!((member.lease_checkpoint_ms, member.flush_interval_ms), (Some(300_000), 24));
        assert_eq!(member.auto_compaction, Some(member::Policy::Revision { retention: 27 }));
        assert_eq!(member.client_urls, ["http://a:1"]);
        assert!(boot.force_new_cluster.is_some() && default.force_new_cluster.is_none());

        let tuning = Tuning {
            fast_lease_keep_alive: false,
            downgrade_check_ms: 25,
            flush_entries: Some(23),
            defrag_threshold_bytes: Some(26 << 20),
            max_index_bytes: 6 << 30,
            ..Tuning::default()
        };
        assert_eq!(member.tuning, tuning);
    }
}
