//! Runs an [`Uploader`]. Its thread never waits for the store, because each task gets a thread of
//! its own. The uploader limits those to one per kind of task.

use crate::{Repository, unix_ms};
use api::{ClusterId, Term};
use archive::format::WriteKeys;
use archive::upload::{Config, Notice, Outcome, Source, Status, Task, TaskKind};
use archive::upload::{Uploader, Worker};
use archive::{Error, Now};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use store::capture::{PendingDeltas, Point};

/// Interval at which new deltas are collected. Waking the thread for each batch would cost the
/// sender a system call.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of queued batches of deltas. Dropping one causes a gap, like a full buffer.
const QUEUE_BATCHES: usize = 1 << 16;
/// How long a shutdown waits for the last changes to be uploaded.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The operator's settings. The fields correspond to those of [`Config`].
#[derive(Clone)]
pub struct Settings {
    pub interval: Duration,
    pub snapshot_interval: Duration,
    pub check_interval: Duration,
    pub retention: Duration,
    pub buffer_bytes: u64,
    pub keys: WriteKeys,
    pub may_follow_encrypted: bool,
    pub may_follow_signed: bool,
}

impl Settings {
    /// Checks the limits.
    ///
    /// # Errors
    /// A value is too small.
    pub fn validated(self) -> Result<Settings, Error> {
        let is_off_or_long = |d: Duration| d.is_zero() || d.as_secs() >= 1;
        let limits = [
            (self.interval >= POLL_INTERVAL, "interval must be at least 50ms"),
            (self.snapshot_interval.as_secs() >= 1, "snapshot-interval must be at least 1s"),
            (is_off_or_long(self.check_interval), "check-interval must be 0 or at least 1s"),
            (is_off_or_long(self.retention), "retention must be 0 or at least 1s"),
            (self.buffer_bytes >= 1 << 20, "buffer-bytes must be at least 1048576"),
        ];

        match limits.iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(Error::Config(format!("--backup-{rule}"))),
            None => Ok(self),
        }
    }
}

/// The clocks of one uploader.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    /// Starts the monotonic clock at zero.
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    pub fn now(&self) -> Now {
        Now { monotonic_ms: millis(self.0.elapsed()), unix_ms: unix_ms() }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The member that an uploader runs in.
pub trait Host: Source + Send + Sync + 'static {
    /// Returns whether this member is responsible for uploading.
    fn is_leader(&self) -> bool;
    /// Returns how many bytes the memory limit now allows for changes that wait for upload.
    fn max_buffer_bytes(&self) -> usize;
    fn notify(&self, notice: Notice);
    fn set_status(&self, status: Status);
}

/// Where an uploader starts.
pub struct Origin {
    pub cluster_id: ClusterId,
    /// The state before the first delta.
    pub base: Point,
}

/// The arguments of one call of [`Uploader::record_applied`].
struct Batch {
    now: Now,
    leader_term: Option<Term>,
    deltas: PendingDeltas,
}

/// A running uploader.
pub struct Service {
    inputs: mpsc::SyncSender<Batch>,
    thread: JoinHandle<()>,
    shared: Arc<Shared>,
}

/// What the uploader's thread and its tasks share.
struct Shared {
    repository: Repository,
    keys: WriteKeys,
    host: Box<dyn Host>,
}

impl Service {
    /// Starts the uploader's thread.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        repository: Repository,
        settings: Settings,
        origin: Origin,
        host: impl Host,
    ) -> Result<Service, Error> {
        let config = Config {
            cluster_id: origin.cluster_id,
            nonce: crate::random()? as u32,
            key_id: settings.keys.id(),
            may_follow_encrypted: settings.may_follow_encrypted,
            may_follow_signed: settings.may_follow_signed,
            interval_ms: millis(settings.interval),
            snapshot_interval_ms: millis(settings.snapshot_interval),
            check_interval_ms: millis(settings.check_interval),
            retention_ms: millis(settings.retention),
            buffer_bytes: usize::try_from(settings.buffer_bytes).unwrap_or(usize::MAX),
        };
        let buffer_bytes = config.buffer_bytes;
        let uploader = Uploader::new(config, origin.base);
        let shared = Arc::new(Shared { repository, keys: settings.keys, host: Box::new(host) });

        let driver = Driver { uploader, buffer_bytes, shared: shared.clone() };
        let (inputs, queue) = mpsc::sync_channel(QUEUE_BATCHES);
        let thread = spawn("backup", move || driver.run(&queue))?;
        Ok(Service { inputs, thread, shared })
    }

    /// Queues deltas that a member has just applied. Never blocks. See
    /// [`Uploader::record_applied`].
    pub fn record(&self, leader_term: Option<Term>, deltas: PendingDeltas) {
        let now = self.shared.host.now();
        let _ = self.inputs.try_send(Batch { now, leader_term, deltas });
    }

    /// Uploads the remaining changes for up to three seconds, and cancels the unfinished requests.
    pub fn close(self) {
        drop(self.inputs);
        let _ = self.thread.join();
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, Error> {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(work);
    spawned.map_err(|e| Error::Local(format!("cannot start a thread: {e}")))
}

/// The result of a task, with its kind.
type Finished = (TaskKind, Result<Outcome, Error>);

/// The state of the uploader's thread.
struct Driver {
    uploader: Uploader,
    /// The configured size of the buffer, which the memory limit may lower.
    buffer_bytes: usize,
    shared: Arc<Shared>,
}

impl Driver {
    fn run(mut self, inputs: &mpsc::Receiver<Batch>) {
        let shared = self.shared.clone();
        let host = &shared.host;
        let (sender, results) = mpsc::channel();
        let mut drain_deadline = None;

        while self.should_continue(drain_deadline) {
            // Start the tasks that are due, and wait briefly for one to finish.
            while let Some(task) = self.uploader.poll(host.now()) {
                self.start_task(task, sender.clone());
            }
            let finished = results.recv_timeout(POLL_INTERVAL);

            self.uploader.resize_buffer(self.buffer_bytes.min(host.max_buffer_bytes()));

            // Take the deltas first, because a listing is compared with them.
            let is_stopping = !self.receive(inputs);
            if is_stopping {
                drain_deadline.get_or_insert(Instant::now() + DRAIN_TIMEOUT);
            }

            self.uploader.set_leader(host.now(), drain_deadline.is_none() && host.is_leader());
            if let Ok((kind, result)) = finished {
                self.uploader.complete(host.now(), kind, result);
            }

            host.set_status(self.uploader.status(host.now()));
            for notice in self.uploader.take_notices() {
                host.notify(notice);
            }
        }

        // A task keeps the database open, and so locked for a member that starts in this process.
        shared.repository.cancel();
        drop(sender);
        while results.recv_timeout(DRAIN_TIMEOUT).is_ok() {}
    }

    /// Returns whether the thread must keep running. Once the service is stopping, it has until
    /// `drain_deadline` to finish its uploads.
    fn should_continue(&self, drain_deadline: Option<Instant>) -> bool {
        if self.shared.repository.is_canceled() {
            return false;
        }

        drain_deadline
            .is_none_or(|deadline| self.uploader.is_draining() && Instant::now() < deadline)
    }

    fn start_task(&mut self, task: Task, results: mpsc::Sender<Finished>) {
        let kind = task.kind();
        let shared = self.shared.clone();

        let spawned = spawn("backup-task", move || {
            let Shared { repository, keys, host } = &*shared;
            let worker = Worker { store: repository, source: &**host, keys };
            let result = worker.run(task);

            drop(shared);
            let _ = results.send((kind, result));
        });
        if let Err(e) = spawned {
            self.uploader.complete(self.shared.host.now(), kind, Err(e));
        }
    }

    /// Passes the queued inputs to the uploader. Returns `false` once the service is stopping.
    fn receive(&mut self, inputs: &mpsc::Receiver<Batch>) -> bool {
        loop {
            match inputs.try_recv() {
                Ok(Batch { now, leader_term, deltas }) => {
                    self.uploader.record_applied(now, leader_term, deltas.encode());
                }
                Err(e) => return e == mpsc::TryRecvError::Empty,
            }
        }
    }
}
