//! `etcdutl shadow`: applies a running member's log with oxetcd's state machine, and compares the
//! results with the member's. `docs/manual/migrate.md` is the guide.
//!
//! ```text
//! snapshot file ─► scratch store ◄─ committed entries ◄─ wal::Follower ◄─ the member's WAL
//!                       │
//!                      Run ◄─ events, ranges, hashes ◄─ Observer ◄─ the member's client port
//!                       ▲
//! later snapshot files ─┘ leases, users, roles
//! ```
//!
//! Invariants:
//!
//! * Nothing in the member's directories is written or locked.
//! * An entry counts as compared only if its effect was: by the events of its revision, by a hash
//!   that includes that revision, or by a later snapshot file. A range confirms no entry.
//! * A gap or a difference ends the [`Run`], and the next one starts from a newer snapshot file.

mod journal;
mod metrics;
mod observer;
mod records;
mod report;
mod run;
mod scratch;
mod settings;
mod snapshots;

use crate::{Format, Steps};
use api::{Identity, LogIndex, LogPosition};
use cli::{Call, Command, Exit, eprint_line};
use client::Client;
use disk::RealDisk;
use observer::{Observation, Observer, Published, UnsafeKeys};
use report::{Difference, Report};
use run::Run;
use scratch::LoadError;
use settings::Settings;
use signal_hook::consts::SIGHUP;
use snapshots::SnapshotFiles;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use wal::{Follower, Gap};

pub const COMMAND: Command = Command {
    usage: "shadow --data-dir {data dir} --snapshot {file or dir} --scratch-dir {dir} [options]",
    short: "Compares oxetcd with a running Go etcd member, without joining its cluster",
    long: "Compares oxetcd with a running Go etcd member, without joining its cluster.\n\nLoads the \
           newest snapshot file, applies the entries that the member commits to its WAL, and \
           compares watch events, ranges and hashes with the member's. Leases, users and roles are \
           compared with later snapshot files. The member's files are only read.\n\nPrints a report \
           when it is interrupted. Exits with 1 after a difference or an error, and with 3 if parts \
           of the log were not compared. Reads ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT, \
           ETCDCTL_KEY, ETCDCTL_USER and ETCDCTL_PASSWORD.",
    flags: settings::FLAGS,
    exact_args: Some(0),
    is_extension: true,
    run: Some(run),
    ..Command::EMPTY
};

/// Pause after the end of the WAL has been reached.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Size of the entries that are applied between two comparisons, in bytes.
const BATCH_BYTES: usize = 4 << 20;
/// Time after which a WAL that lacks a committed entry is reported as stale.
const WAL_DELAY_MAX: Duration = Duration::from_secs(5);
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Capacity of the queue from the observer. It holds the events of several polls at any rate that
/// Go etcd reaches.
const OBSERVATIONS_MAX: usize = 16_384;
/// Added to the process's nice value, so that the member gets the CPU first.
const NICENESS: i32 = 10;
const LAST_INDEX: LogIndex = LogIndex(u64::MAX);

fn run(call: &mut Call) -> Result<(), Exit> {
    let format = Format::from_flags(&call.parsed)?;
    if !matches!(format, Format::Simple | Format::Json) {
        return Err(Exit::feature("shadow supports only the simple and json output formats"));
    }
    let settings = Settings::from_flags(&call.parsed)?;
    let member = read_identity(&settings.wal_dir)?;

    platform::volunteer_for_oom_kill();
    let _ = rustix::process::nice(NICENESS);

    let link = Link::open(&settings, member)?;
    let is_interrupted = Steps::cancelable()?.cancellation();
    if !platform::is_signal_ignored(SIGHUP) {
        signal_hook::flag::register(SIGHUP, is_interrupted.clone()).map_err(Exit::error)?;
    }

    // Deeply nested requests need more stack than the main thread may have.
    let follow = || Shadow::new(&settings, member, link).run(&is_interrupted, format);
    std::thread::scope(|scope| {
        let thread = new_thread("apply").spawn_scoped(scope, follow).map_err(Exit::error)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn new_thread(name: &str) -> std::thread::Builder {
    std::thread::Builder::new().name(name.into()).stack_size(api::wire::STACK_BYTES)
}

fn read_identity(wal_dir: &Path) -> Result<Identity, Exit> {
    let hint = "pass the member's --data-dir and --wal-dir, and run as a user that can read them";
    let metadata = wal::read_metadata(&RealDisk::shared(), wal_dir).map_err(|error| {
        let cause = match error {
            wal::WalError::Io { source, .. } => gocompat::format_os_error(&source),
            wal::WalError::NotFound { reason, .. } => reason.to_owned(),
            damage => damage.to_string(),
        };
        Exit::error(format!("cannot read the WAL in {}: {cause}; {hint}", wal_dir.display()))
    })?;

    member::boot::identity(&metadata).map_err(Exit::error)
}

/// The connection to the thread that talks to the member and serves the metrics.
struct Link {
    runtime: Handle,
    client: Client,
    latest: watch::Sender<Option<Published>>,
    observations: mpsc::Receiver<Observation>,
    metrics: watch::Sender<String>,
}

impl Link {
    fn open(settings: &Settings, member: Identity) -> Result<Link, Exit> {
        let runtime: Runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(Exit::error)?;

        let (metrics, latest_metrics) = watch::channel(Report::default().metrics());
        let address = &settings.metrics_addr;
        if !address.is_empty() {
            let listener = runtime.block_on(tokio::net::TcpListener::bind(address));
            let listener =
                listener.map_err(|e| Exit::error(format!("--metrics-addr {address}: {e}")))?;
            runtime.spawn(metrics::serve(listener, latest_metrics));
        }

        let connecting = observer::connect(settings.client.clone(), member);
        let client = runtime.block_on(connecting).map_err(Exit::error)?;

        let (latest, published) = watch::channel(None);
        let (sender, observations) = mpsc::sync_channel(OBSERVATIONS_MAX);
        let observer = Observer {
            client: client.clone(),
            member,
            load: settings.load,
            latest: published,
            observations: sender,
        };

        let handle = runtime.handle().clone();
        new_thread("observer")
            .spawn(move || runtime.block_on(observer.run()))
            .map_err(Exit::error)?;
        Ok(Link { runtime: handle, client, latest, observations, metrics })
    }
}

enum State {
    Following(Box<Run>, Follower),
    /// The next run needs a snapshot file with at least this consistent index.
    Waiting(LogIndex),
}

/// The reason why a run cannot continue.
enum Interruption {
    Gap(Gap),
    Difference(Box<Difference>),
    Error(Exit),
}

impl From<Box<Difference>> for Interruption {
    fn from(difference: Box<Difference>) -> Interruption {
        Interruption::Difference(difference)
    }
}

struct Shadow<'a> {
    settings: &'a Settings,
    member: Identity,
    link: Link,
    snapshots: SnapshotFiles,
    report: Report,
    /// The unsafe keys at the end of the last run. A later snapshot file does not show them.
    unsafe_keys: UnsafeKeys,
    /// The last failure of a request, which is not printed twice in a row.
    last_failure: String,
}

impl Shadow<'_> {
    fn new(settings: &Settings, member: Identity, link: Link) -> Shadow<'_> {
        Shadow {
            settings,
            member,
            link,
            snapshots: SnapshotFiles::new(&settings.snapshot, member.member_id),
            report: Report::default(),
            unsafe_keys: UnsafeKeys::new(),
            last_failure: String::new(),
        }
    }

    /// Follows the member until a signal, the end of `--duration` or an error. Prints the report.
    fn run(mut self, is_interrupted: &AtomicBool, format: Format) -> Result<(), Exit> {
        self.identify_member().map_err(Exit::error)?;

        self.snapshots.scan();
        let mut state = self.start_run(LogIndex(0))?;
        if matches!(state, State::Waiting(LogIndex(0))) {
            let path = self.settings.snapshot.display();
            return Err(Exit::error(format!(
                "{path} has no usable snapshot; save one with `etcdctl snapshot save FILE`"
            )));
        }

        let started = Instant::now();
        let result = self.follow(&mut state, is_interrupted);

        let shows_data = self.settings.shows_data;
        if format == Format::Json {
            let error = result.as_ref().err().and_then(|exit| exit.error.as_deref());
            cli::print_line(self.report.to_json(started.elapsed(), shows_data, error))?;
        } else {
            cli::print(self.report.summary(started.elapsed(), shows_data))?;
        }
        result?;
        match self.report.verdict() {
            (0, _) => Ok(()),
            (code, _) => Err(Exit::code(code)),
        }
    }

    /// Notes whether the member is oxetcd, and warns the first time that it is.
    fn identify_member(&mut self) -> Result<(), client::Error> {
        let is_oxetcd = self.link.runtime.block_on(observer::is_oxetcd(&self.link.client))?;

        if is_oxetcd && !self.report.is_member_oxetcd {
            self.report.is_member_oxetcd = true;
            eprint_line("Warning: the member runs oxetcd, so this is no comparison with Go etcd");
        }
        Ok(())
    }

    fn follow(&mut self, state: &mut State, is_interrupted: &AtomicBool) -> Result<(), Exit> {
        let started = Instant::now();
        let duration = self.settings.duration;
        let is_over = || duration.is_some_and(|limit| started.elapsed() >= limit);
        let mut last_scan = started;
        let mut last_progress = started;

        while !is_interrupted.load(Ordering::Relaxed) && !is_over() {
            if last_scan.elapsed() >= SCAN_INTERVAL {
                self.snapshots.scan();
                last_scan = Instant::now();
            }

            let is_behind = self.step(state)?;
            self.publish(state);

            if last_progress.elapsed() >= PROGRESS_INTERVAL {
                eprint_line(self.report.progress());
                last_progress = Instant::now();
            }
            if !is_behind {
                std::thread::sleep(POLL_INTERVAL);
            }
        }

        self.await_last_status(state)
    }

    /// Requests the member's status once more, and follows the WAL until it has the commit index.
    /// Otherwise a run could end in agreement before a stale WAL has been noticed.
    fn await_last_status(&mut self, state: &mut State) -> Result<(), Exit> {
        let request = observer::status(&self.link.client, self.member);
        let Ok(status) = self.link.runtime.block_on(request) else {
            self.report.is_member_unreachable = true;
            return Ok(());
        };
        let commit = observer::commit_index(&status);
        let received = Instant::now();

        // The member may have been migrated since the start.
        if self.identify_member().is_err() {
            self.report.is_member_unreachable = true;
            return Ok(());
        }

        if let State::Following(run, _) = state
            && let Err(gap) = run.check_commit(commit)
        {
            self.report_gap(run.store.consistent_index(), &gap);
            return Ok(());
        }

        while let State::Following(run, follower) = state
            && follower.last_index() < commit
        {
            if received.elapsed() > WAL_DELAY_MAX {
                self.report.is_wal_stale = !run.latest().is_behind;
                break;
            }

            let is_behind = self.step(state)?;
            self.publish(state);
            if !is_behind {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Makes one step in the current run, or starts the next. Returns whether more entries are
    /// probably ready.
    fn step(&mut self, state: &mut State) -> Result<bool, Exit> {
        let (run, follower) = match state {
            State::Following(run, follower) => (run, follower),
            State::Waiting(index) => {
                self.take_observations();
                *state = self.start_run(*index)?;
                return Ok(false);
            }
        };

        let interruption = match self.advance(run, follower) {
            Ok(is_behind) => return Ok(is_behind),
            // The member may have been restored between its last status and the differing response.
            Err(Interruption::Difference(difference)) => match self.check_history(run) {
                Ok(()) => Interruption::Difference(difference),
                Err(gap) => Interruption::Gap(gap),
            },
            Err(interruption) => interruption,
        };

        let applied = run.store.consistent_index();
        let resume_index = match interruption {
            Interruption::Error(error) => return Err(error),
            Interruption::Gap(gap) => self.report_gap(applied, &gap),
            Interruption::Difference(difference) => {
                eprint_line(format!(
                    "Difference: {}",
                    difference.describe(self.settings.shows_data)
                ));

                // Any snapshot file from after the cause has Go etcd's result.
                let resume_index = *difference.suspects.indexes.end();
                self.report.differences.push(*difference);
                resume_index.max(run.latest().base + 1)
            }
        };

        self.unsafe_keys = run.latest().unsafe_keys.clone();
        self.report.position.compared = run.compared();
        *state = State::Waiting(resume_index);
        Ok(false)
    }

    /// Fails if the member's commit index has decreased, as after a restore. Succeeds if the status
    /// request fails, so that an unreachable member does not hide a difference.
    fn check_history(&self, run: &Run) -> Result<(), Gap> {
        let request = observer::status(&self.link.client, self.member);
        let Ok(status) = self.link.runtime.block_on(request) else { return Ok(()) };

        run.check_commit(observer::commit_index(&status))
    }

    /// Reports a gap after entry `applied`. Returns the index that the next snapshot file needs.
    fn report_gap(&mut self, applied: LogIndex, gap: &Gap) -> LogIndex {
        eprint_line(format!("Gap after entry {applied}: {gap}. Save a new snapshot to continue."));
        if let Gap::Unreadable(error) = gap {
            eprint_line(format!("  {error}"));
        }

        self.report.gaps.push((applied, gap.to_string()));
        self.report.is_wal_stale = false;

        // A restore starts the log again, so the indexes of older files mean nothing.
        if matches!(gap, Gap::OtherHistory) {
            self.snapshots.reject_all();
            return LogIndex(1);
        }
        applied + 1
    }

    /// Loads the newest snapshot file that has at least `min_index`, if there is one.
    fn start_run(&mut self, min_index: LogIndex) -> Result<State, Exit> {
        for (_, path) in self.snapshots.within(min_index..=LAST_INDEX).into_iter().rev() {
            if read_identity(&self.settings.wal_dir)? != self.member {
                return Err(Exit::error("--data-dir now belongs to another member; start again"));
            }

            let run = match scratch::load(&path, self.settings) {
                Ok((store, records)) => Run::new(store, records, self.unsafe_keys.clone()),
                Err(LoadError::Scratch(error)) => return Err(error),
                Err(LoadError::Unusable(reason)) => {
                    self.snapshots.reject(&path, reason);
                    continue;
                }
            };

            let applied = &run.latest().applied;
            let start = LogPosition { term: applied.term(), index: applied.index() };
            self.report.coverage.record(0, observer::count_keys(applied));
            eprint_line(format!("Starting from {} at entry {}", path.display(), start.index));

            return Ok(match Follower::new(RealDisk::shared(), &self.settings.wal_dir, start) {
                Ok(follower) => State::Following(Box::new(run), follower),
                Err(gap) => State::Waiting(self.report_gap(start.index, &gap)),
            });
        }
        Ok(State::Waiting(min_index))
    }

    /// Applies the next entries, and makes the comparisons that are possible then. Returns whether
    /// the batch of entries was full.
    fn advance(&mut self, run: &mut Run, follower: &mut Follower) -> Result<bool, Interruption> {
        let observations = self.take_observations();

        let cpu_before = platform::thread_cpu_time();
        let polled = follower.poll(BATCH_BYTES);
        let entries = polled.as_deref().unwrap_or_default();
        if !entries.is_empty() {
            run.apply(entries, &mut self.report)?;

            let file_len = run.latest().applied.file_len();
            scratch::maintain(&mut run.store, file_len, self.settings)
                .map_err(Interruption::Error)?;
            run.publish();
            self.report.apply_cpu += platform::thread_cpu_time() - cpu_before;
        }
        let sizes = entries.iter().map(|entry| entry.data.len() + wal::RECORD_OVERHEAD_BYTES);
        let is_full = sizes.sum::<usize>() >= BATCH_BYTES;
        run.set_behind(is_full);

        self.compare_keys(run, observations)?;
        self.compare_snapshots(run)?;

        // A member writes an entry to its WAL at about the time that it is committed.
        let wal_delay = run.wal_delay(follower.last_index());
        self.report.is_wal_stale = !is_full && wal_delay > WAL_DELAY_MAX;

        polled.map_err(Interruption::Gap)?;
        Ok(is_full)
    }

    /// Handles the queued observations about the member itself, and returns those about its keys.
    fn take_observations(&mut self) -> Vec<Observation> {
        let mut about_keys = Vec::new();

        for observation in self.link.observations.try_iter().take(OBSERVATIONS_MAX) {
            match observation {
                Observation::Status(status) => {
                    about_keys.push(Observation::Status(status));
                    self.report.position.committed = status.commit;
                    self.report.version = status.version;
                    self.report.is_member_unreachable = false;
                }
                Observation::Failure(reason) => {
                    self.report.failed_requests += 1;
                    self.report.is_member_unreachable = true;
                    if reason != self.last_failure {
                        eprint_line(format!("Warning: a request to the member failed: {reason}"));
                    }
                    self.last_failure = reason;
                }
                Observation::Events(_) | Observation::Sample(_) => about_keys.push(observation),
            }
        }
        about_keys
    }

    fn compare_keys(
        &mut self,
        run: &mut Run,
        observations: Vec<Observation>,
    ) -> Result<(), Interruption> {
        let Link { runtime, client, .. } = &self.link;
        let read_member = |request| runtime.block_on(client.send(request)).ok();

        for observation in observations {
            match observation {
                Observation::Events(events) => run.push_events(events),
                Observation::Sample(sample) => {
                    run.on_sample(*sample, &mut self.report, &read_member)?
                }
                Observation::Status(status) => run.on_status(status).map_err(Interruption::Gap)?,
                Observation::Failure(_) => {}
            }
        }

        run.compare_events(&mut self.report, &read_member)?;
        Ok(run.compare_revision(&mut self.report, &read_member)?)
    }

    /// Compares the records with those of each new snapshot file that the run has reached.
    fn compare_snapshots(&mut self, run: &mut Run) -> run::Outcome {
        let reached = run.records.index() + 1..=run.store.consistent_index();

        for (index, path) in self.snapshots.within(reached) {
            let theirs = match snapshots::read_records(&path, index) {
                Ok(theirs) => theirs,
                Err(reason) => {
                    self.snapshots.reject(&path, reason.to_string());
                    continue;
                }
            };

            for kind in run.records.compare(index, &theirs)? {
                self.report.count_compared(kind);
            }
            self.report.snapshots += 1;
        }
        Ok(())
    }

    /// Passes the state to the observer, and updates the report's gauges and the metrics.
    fn publish(&mut self, state: &State) {
        let report = &mut self.report;
        let run = match state {
            State::Following(run, _) => Some(run),
            State::Waiting(_) => None,
        };

        report.position.is_waiting_for_snapshot = run.is_none();
        if let Some(run) = run {
            report.position.applied = run.store.consistent_index();
            report.position.compared = run.compared();
            report.peak_disk_bytes = report.peak_disk_bytes.max(run.latest().applied.file_len());
        }
        let resident_bytes = platform::resident_bytes(u64::MAX).unwrap_or(0);
        report.peak_memory_bytes = report.peak_memory_bytes.max(resident_bytes);

        self.link.latest.send_replace(run.map(|run| run.latest().clone()));
        self.link.metrics.send_replace(report.metrics());
    }
}
