//! Runs an [`Uploader`]. Its thread never waits for the store, because each task gets a thread of
//! its own. The uploader limits those to one per kind of task.

use crate::format::{self, Recipients};
use crate::{Error, Object, Repository, Timeline, names, unix_ms};
use api::{ClusterId, Term};
use member::backup::{Config, ListRequest, Listing, Now, Outcome, Task, TimedDelta, Uploader};
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use store::capture::{Delta, Point};

/// Interval at which new deltas are collected. Waking the thread for each batch would cost the
/// sender a system call.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of queued batches of deltas. Dropping one causes a gap, like a full buffer.
const QUEUE_BATCHES: usize = 1 << 16;
/// How long a shutdown waits for the last changes to be uploaded.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time between two reports of failures.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The operator's settings. The fields correspond to those of [`Config`].
#[derive(Clone)]
pub struct Settings {
    pub interval: Duration,
    pub snapshot_interval: Duration,
    pub retention: Duration,
    pub buffer_bytes: u64,
    pub recipients: Recipients,
}

impl Settings {
    /// Checks the limits. `prefix` precedes the names of the flags in the error.
    ///
    /// # Errors
    /// A value is too small.
    pub fn validated(self, prefix: &str) -> Result<Settings, Error> {
        let limits = [
            (self.interval >= POLL_INTERVAL, "interval must be at least 50ms"),
            (self.snapshot_interval.as_secs() >= 1, "snapshot-interval must be at least 1s"),
            (self.buffer_bytes >= 1 << 20, "buffer-bytes must be at least 1048576"),
        ];
        match limits.iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(Error::Config(format!("{prefix}{rule}"))),
            None => Ok(self),
        }
    }
}

/// A database, without the checksum of a snapshot file.
pub struct Database {
    pub point: Point,
    /// Size in bytes.
    pub size: u64,
    pub contents: Box<dyn Read>,
}

/// Something that the operator should hear about.
#[derive(Debug)]
pub enum Notice {
    /// The uploader now uses this timeline.
    Timeline(Timeline),
    /// This snapshot was uploaded.
    Snapshot(Timeline, Object),
    /// Retention deleted this many objects.
    Pruned(usize),
    /// A task failed and will be retried.
    Failed(Error),
    /// A task succeeded after a reported failure of the same kind.
    Recovered,
}

/// The state of the backup as far as this process knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Status {
    /// The newest object that can be restored.
    pub restorable: Option<Object>,
    /// Age of the oldest change that cannot be restored. Without any restore point, this is the
    /// time since the start.
    pub age: Duration,
    pub uploaded_bytes: u64,
    /// Number of failed tasks.
    pub failures: u64,
}

/// The cluster that is backed up.
pub trait Source: Send + Sync + 'static {
    /// Returns whether this process is responsible for uploading.
    fn is_leader(&self) -> bool;
    /// Performs a linearizable read, and returns the position after it.
    fn position(&self) -> Result<u64, Error>;
    /// Takes a database snapshot.
    fn database(&self) -> Result<Database, Error>;
    /// Reports that `bytes` bytes were processed. May yield the CPU.
    fn throttle(&self, _bytes: usize) {}
    fn notify(&self, notice: Notice);
    fn set_status(&self, status: Status);
}

/// Where an uploader starts.
pub struct Origin {
    pub cluster_id: ClusterId,
    /// See [`Timeline::is_external`].
    pub is_external: bool,
    /// The state before the first delta.
    pub base: Point,
    /// The timeline of the last [`Notice::Timeline`] before a restart.
    pub timeline: Option<Timeline>,
}

enum Input {
    Deltas { term: Term, time_ms: u64, deltas: Vec<Delta> },
    Snapshot,
}

/// A running uploader.
pub struct Service {
    inputs: mpsc::SyncSender<Input>,
    thread: JoinHandle<()>,
    cancellation: Arc<AtomicBool>,
}

impl Service {
    /// Starts the uploader's thread.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        repository: Arc<Repository>,
        settings: Settings,
        origin: Origin,
        source: impl Source,
    ) -> Result<Service, Error> {
        let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let config = Config {
            cluster_id: origin.cluster_id,
            is_external: origin.is_external,
            nonce: crate::random()? as u32,
            interval_ms: millis(settings.interval),
            snapshot_interval_ms: millis(settings.snapshot_interval),
            retention_ms: millis(settings.retention),
            buffer_bytes: usize::try_from(settings.buffer_bytes).unwrap_or(usize::MAX),
        };
        let cancellation = repository.cancellation.clone();
        let worker =
            Worker { repository, recipients: settings.recipients, source: Box::new(source) };
        let driver = Driver {
            uploader: Uploader::new(config, origin.base, origin.timeline),
            worker: Arc::new(worker),
            started: Instant::now(),
            status: Status::default(),
            timeline: None,
            warned: None,
        };
        let (inputs, queue) = mpsc::sync_channel(QUEUE_BATCHES);
        Ok(Service { inputs, cancellation, thread: spawn("backup", move || driver.run(&queue))? })
    }

    /// Queues deltas that have just been applied. Never blocks.
    pub fn record(&self, term: Term, deltas: Vec<Delta>) {
        drop(self.inputs.try_send(Input::Deltas { term, time_ms: unix_ms(), deltas }));
    }

    /// See [`Uploader::request_snapshot`].
    pub fn request_snapshot(&self) {
        drop(self.inputs.send(Input::Snapshot));
    }

    /// Uploads the remaining changes for up to three seconds, and stops.
    pub fn stop(self) {
        drop(self.inputs);
        drop(self.thread.join());
    }

    /// Like [`Service::stop`], and then cancels the unfinished requests. The repository cannot be
    /// used afterward.
    pub fn close(self) {
        let cancellation = self.cancellation.clone();
        self.stop();
        cancellation.store(true, Ordering::Relaxed);
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, Error> {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(work);
    spawned.map_err(|e| Error::Local(format!("cannot start a thread: {e}")))
}

/// The state of the uploader's thread.
struct Driver {
    uploader: Uploader,
    worker: Arc<Worker>,
    started: Instant,
    status: Status,
    /// The last reported timeline.
    timeline: Option<Timeline>,
    /// The time and the kind of task of the last reported failure, until that kind succeeds.
    warned: Option<(Instant, std::mem::Discriminant<Outcome>)>,
}

impl Driver {
    fn now(&self) -> Now {
        Now { monotonic_ms: self.started.elapsed().as_millis() as u64, unix_ms: unix_ms() }
    }

    fn run(mut self, inputs: &mpsc::Receiver<Input>) {
        let (sender, results) = mpsc::channel();
        let mut deadline = None;
        while !self.worker.repository.is_canceled()
            && deadline.is_none_or(|at| self.uploader.is_draining() && Instant::now() < at)
        {
            while let Some(task) = self.uploader.poll(self.now()) {
                let (worker, sender, failure) =
                    (self.worker.clone(), sender.clone(), task.failure());
                if let Err(e) = spawn("backup-task", move || drop(sender.send(worker.run(task)))) {
                    self.complete(failure, Some(e));
                }
            }
            let result = results.recv_timeout(POLL_INTERVAL);
            // Take the deltas first, because a listing is compared with them.
            if !self.receive(inputs) {
                deadline.get_or_insert(Instant::now() + DRAIN_TIMEOUT);
            }
            self.uploader.set_leader(deadline.is_none() && self.worker.source.is_leader());
            if let Ok((outcome, error)) = result {
                self.complete(outcome, error);
            }
            self.report();
        }
    }

    /// Passes the queued inputs to the uploader. Returns `false` once the service is stopping.
    fn receive(&mut self, inputs: &mpsc::Receiver<Input>) -> bool {
        loop {
            match inputs.try_recv() {
                Ok(Input::Deltas { term, time_ms, deltas }) => {
                    self.uploader.record(term, time_ms, deltas)
                }
                Ok(Input::Snapshot) => self.uploader.request_snapshot(),
                Err(e) => return e == mpsc::TryRecvError::Empty,
            }
        }
    }

    fn complete(&mut self, outcome: Outcome, error: Option<Error>) {
        let (source, kind) = (&self.worker.source, std::mem::discriminant(&outcome));
        if let Some(error) = error {
            self.status.failures += 1;
            if self.warned.is_none_or(|(at, _)| at.elapsed() >= WARNING_INTERVAL) {
                self.warned = Some((Instant::now(), kind));
                source.notify(Notice::Failed(error));
            }
        } else if self.warned.take_if(|(_, failed)| *failed == kind).is_some() {
            source.notify(Notice::Recovered);
        }
        if let Outcome::Changes(_, Some(object)) | Outcome::Snapshot(_, Some(object)) = outcome {
            self.status.uploaded_bytes += object.size;
        }
        self.uploader.complete(self.now(), outcome);
    }

    fn report(&mut self) {
        if let Some(timeline) = self.uploader.timeline()
            && self.timeline.replace(timeline) != Some(timeline)
        {
            self.worker.source.notify(Notice::Timeline(timeline));
        }
        let now = self.now();
        let age_ms =
            self.uploader.restorable_until_ms(now).map(|ms| now.unix_ms.saturating_sub(ms));
        self.status.age = Duration::from_millis(age_ms.unwrap_or(now.monotonic_ms));
        self.status.restorable = self.uploader.restorable();
        self.worker.source.set_status(self.status);
    }
}

/// What the tasks share.
struct Worker {
    repository: Arc<Repository>,
    recipients: Recipients,
    source: Box<dyn Source>,
}

impl Worker {
    fn run(&self, task: Task) -> (Outcome, Option<Error>) {
        let failure = task.failure();
        let result = match task {
            Task::List(request) => self.list(request),
            Task::Changes { timeline, base, deltas } => self.changes(timeline, base, &deltas),
            Task::Snapshot(timeline) => self.snapshot(timeline),
            Task::Prune { timeline, cutoff_ms } => self.prune(timeline, cutoff_ms),
        };
        result.map_or_else(|e| (failure, Some(e)), |outcome| (outcome, None))
    }

    fn list(&self, request: ListRequest) -> Result<Outcome, Error> {
        let list = |timeline| {
            let catalog =
                self.repository.catalog(timeline, |c| request.first_position(timeline, c));
            catalog.map(|catalog| (timeline, catalog))
        };
        let selected = self.repository.timelines()?.into_iter().filter(|t| request.selects(*t));
        let timelines = selected.map(list).collect::<Result<_, _>>()?;
        Ok(Outcome::List(Some(Listing { timelines, position: self.source.position()?, request })))
    }

    fn changes(
        &self,
        timeline: Timeline,
        base: Point,
        deltas: &[Arc<TimedDelta>],
    ) -> Result<Outcome, Error> {
        let last = deltas.last().expect("a change file has at least one delta");
        let object =
            Object { start: Some(base.position), ..self.object(last.delta.point, last.time_ms) };
        let object = self.upload(timeline, object, |out| {
            format::write_changes(base, deltas, out, &|bytes| self.source.throttle(bytes))
        })?;
        Ok(Outcome::Changes(timeline, Some(object)))
    }

    fn snapshot(&self, timeline: Timeline) -> Result<Outcome, Error> {
        let Database { point, size, contents } = self.source.database()?;
        let object =
            self.upload(timeline, Object { size, ..self.object(point, unix_ms()) }, |out| {
                format::write_snapshot(contents, out, &|bytes| self.source.throttle(bytes))
            })?;
        self.source.notify(Notice::Snapshot(timeline, object));
        Ok(Outcome::Snapshot(timeline, Some(object)))
    }

    fn object(&self, end: Point, time_ms: u64) -> Object {
        Object { end, time_ms, start: None, is_encrypted: !self.recipients.is_empty(), size: 0 }
    }

    fn upload(
        &self,
        timeline: Timeline,
        object: Object,
        payload: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<Object, Error> {
        let path = names::object(timeline, &object);
        self.repository
            .upload(timeline, object, |out| format::seal(out, &path, &self.recipients, payload))
    }

    fn prune(&self, timeline: Timeline, cutoff_ms: u64) -> Result<Outcome, Error> {
        let expired = self.repository.catalog(timeline, |_| 0)?.expired(cutoff_ms);
        self.repository.delete(timeline, &expired)?;
        if !expired.is_empty() {
            self.source.notify(Notice::Pruned(expired.len()));
        }
        Ok(Outcome::Prune)
    }
}
