//! Writes the [audit log](member::audit). Requests queue their lines, and one thread writes them in
//! batches, so no request waits for the disk unless the log is stalled.

mod file;

use crate::config::Config;
use crate::runtime::process::clock::Clock;
use crate::runtime::process::lifecycle::{Lifecycle, Phase};
use file::AuditFile;
use gocompat::format_os_error;
use member::Fatal;
use member::audit::{Category, Event, Filter, Floods, Queue, Record, Source};
use metrics::AuditStats;
use parking_lot::{Condvar, Mutex};
use std::borrow::Cow;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How long the writer collects lines after a write. A crash of the process loses these.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Time between two syncs. A power cut loses the lines since the last one.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How often an idle writer checks whether the summaries of floods are due.
const SUMMARY_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two attempts to write to a failing file.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a stopping member waits for a stalled log.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits for a stalled log. The error then arrives before the 5 s after which
/// clients usually give up.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes that are allocated for a line at first, which is enough for most.
const LINE_BYTES: usize = 512;

const STALLED: api::Error = api::Error::Coded(
    api::Code::Unavailable,
    Cow::Borrowed(
        "etcdserver: the request was not executed, because the audit log cannot be written; check \
         the disk of --audit-log-path",
    ),
);

/// The audit log of one member.
pub struct AuditLog {
    path: String,
    member_name: String,
    filter: Filter,
    /// Whether a stall blocks requests instead of dropping their lines.
    is_blocking: bool,
    state: Mutex<State>,
    /// Signals the first queued line, and each change of the phase.
    changed: Condvar,
    /// Wakes the blocked requests after each batch.
    written: Notify,
    lifecycle: Lifecycle,
    clock: Clock,
}

struct State {
    queue: Queue,
    floods: Floods,
    phase: WriterPhase,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WriterPhase {
    Running,
    /// The next batch is the last.
    Closing,
    Closed,
}

/// Closes the log when it is dropped.
pub struct CloseGuard(pub Arc<AuditLog>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Checks that the audit log, if there is one, could be opened.
///
/// # Errors
/// The file cannot be written or created.
pub fn check_path(config: &Config) -> Result<(), Fatal> {
    match config.audit_log_path.as_str() {
        "" => Ok(()),
        path => platform::check_append_access(path.as_ref()).map_err(|e| open_error(path, &e)),
    }
}

fn open_error(path: &str, e: &io::Error) -> Fatal {
    Fatal::Config(format!("cannot open --audit-log-path {path}: {}", format_os_error(e)))
}

impl AuditLog {
    /// Fits the queue to a new memory limit.
    pub fn resize(&self, plan: crate::config::MemoryPlan) {
        self.state.lock().queue.capacity = plan.audit_queue();
    }

    /// Opens `--audit-log-path` and starts the writer, if that flag is set.
    ///
    /// # Errors
    /// The file cannot be opened, or the thread cannot be started.
    pub fn open(config: &Config, clock: Clock) -> Result<Option<Arc<AuditLog>>, Fatal> {
        let path = &config.audit_log_path;
        if path.is_empty() {
            return Ok(None);
        }

        let failed = |e: io::Error| open_error(path, &e);

        tracing::info!(path, "opening the audit log; a pipe blocks until it has a reader");
        let file = AuditFile::open(path.as_ref(), config.audit_rotation()).map_err(failed)?;

        let mut queue = Queue::new(config.memory_plan().audit_queue());
        if file.has_torn_tail() {
            queue.push(b"\n", true);
        }

        let log = Arc::new(AuditLog {
            path: path.clone(),
            member_name: config.name.clone(),
            filter: config.audit_filter(),
            is_blocking: config.audit_log_on_stall == "block",
            state: Mutex::new(State {
                queue,
                floods: Floods::default(),
                phase: WriterPhase::Running,
            }),
            changed: Condvar::new(),
            written: Notify::new(),
            lifecycle: crate::runtime::process::threads::lifecycle(),
            clock,
        });
        log.append(Record::of_event(Event::Started), true);

        // The member's lifecycle does not wait for this thread, because a write can hang forever.
        let writer = log.clone();
        let thread = crate::runtime::process::threads::thread("audit-log".into());
        thread.spawn(move || writer.run(file)).map_err(failed)?;
        Ok(Some(log))
    }

    /// Returns whether the request of `record` must not run while the log is stalled.
    pub fn blocks(&self, record: &Record) -> bool {
        self.is_blocking && record.category != Category::Login && self.filter.selects(record)
    }

    pub fn is_stalled(&self) -> bool {
        let now_ms = self.clock.now_ms();
        self.state.lock().queue.is_stalled(now_ms)
    }

    /// Waits for the end of a stall.
    ///
    /// # Errors
    /// `Unavailable` if the log is still stalled after [`BLOCK_TIMEOUT`].
    pub async fn recovered(&self) -> Result<(), api::Error> {
        let wait = async {
            loop {
                let written = self.written.notified();
                if !self.is_stalled() {
                    return;
                }
                written.await;
            }
        };
        tokio::time::timeout(BLOCK_TIMEOUT, wait).await.map_err(|_| {
            metrics::Limit::AuditQueue.report();
            STALLED
        })
    }

    /// Queues the line of `record`, if the filter selects it and it is not part of a flood.
    /// See [`Queue::push`].
    pub fn append(&self, record: Record, is_required: bool) {
        if !self.filter.selects(&record) {
            return;
        }

        let source = Source::of(&record);
        let mut line = Vec::with_capacity(LINE_BYTES);
        self.encode(record, &mut line);

        let mut state = self.state.lock();
        if let Some(source) = source
            && !state.floods.admit(self.clock.now_ms(), source, line.len())
        {
            return;
        }

        if state.queue.is_empty() {
            self.changed.notify_all();
        }

        let dropped_before = state.queue.stats().dropped;
        state.queue.push(&line, is_required);
        if state.queue.stats().dropped > dropped_before {
            metrics::Limit::AuditQueue.report();
        }
    }

    fn encode(&self, record: Record, out: &mut Vec<u8>) {
        let time = format!("{:.6}", jiff::Timestamp::now());
        record.encode(&time, &self.member_name, out);
    }

    /// Returns the values of the metrics.
    pub fn stats(&self) -> AuditStats {
        let totals = self.state.lock().queue.stats();
        AuditStats {
            lines: totals.accepted,
            dropped_lines: totals.dropped,
            failures: totals.failures,
            is_stalled: self.is_stalled(),
            is_blocking: self.is_blocking,
        }
    }

    /// Writes and syncs the queued lines, and ends the writer. It waits up to [`CLOSE_TIMEOUT`].
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.phase = state.phase.max(WriterPhase::Closing);
        self.changed.notify_all();

        let is_writing = |state: &mut State| state.phase != WriterPhase::Closed;
        if self.changed.wait_while_for(&mut state, is_writing, CLOSE_TIMEOUT).timed_out() {
            state.phase = WriterPhase::Closed;
            tracing::error!(path = self.path, "the audit log is stalled; its last lines are lost");
        }
    }

    fn run(&self, mut file: AuditFile) {
        let mut sync_due: Option<Instant> = None;

        loop {
            let (batch, is_last) = self.next_batch(sync_due);
            let due = *sync_due.get_or_insert_with(|| Instant::now() + SYNC_INTERVAL);

            let mut unwritten = batch.as_slice();
            self.retry(|| file.write(&mut unwritten));
            if is_last || Instant::now() >= due {
                self.retry(|| file.sync());
                sync_due = None;
            }

            if file.take_sync_failure() {
                self.append(Record::of_event(Event::SyncFailed), true);
            }

            self.state.lock().queue.finish_batch();
            self.written.notify_waiters();
            if is_last {
                break;
            }
            std::thread::sleep(BATCH_INTERVAL);
        }

        self.state.lock().phase = WriterPhase::Closed;
        self.changed.notify_all();
    }

    /// Waits for lines, but not beyond `deadline`. Returns them, and whether the log is closing.
    fn next_batch(&self, deadline: Option<Instant>) -> (Vec<u8>, bool) {
        let mut state = self.state.lock();
        let is_idle =
            |state: &mut State| state.queue.is_empty() && state.phase == WriterPhase::Running;
        if let Some(deadline) = deadline {
            self.changed.wait_while_until(&mut state, is_idle, deadline);
        } else {
            while is_idle(&mut state) && !state.floods.is_due(self.clock.now_ms()) {
                self.changed.wait_for(&mut state, SUMMARY_POLL_INTERVAL);
            }
        }

        // After `close` has given up, lines are missing, so no `Stopped` line may follow.
        let phase = state.phase;
        if phase == WriterPhase::Closed {
            return (Vec::new(), true);
        }

        let now_ms = self.clock.now_ms();
        let (mut batch, dropped) = state.queue.start_batch(now_ms);
        let ends_window = phase == WriterPhase::Closing || state.floods.is_due(now_ms);
        let summaries = if ends_window { state.floods.end_window() } else { Vec::new() };
        drop(state);

        for summary in summaries {
            self.encode(summary, &mut batch);
        }
        if let Some(report) = dropped {
            tracing::warn!(path = self.path, "dropped lines of the audit log");
            self.encode(report, &mut batch);
        }
        // After a fatal error, the requests in flight have no lines, as after a crash.
        if phase == WriterPhase::Closing && self.lifecycle.phase() != Phase::Failed {
            self.encode(Record::of_event(Event::Stopped), &mut batch);
        }
        (batch, phase == WriterPhase::Closing)
    }

    /// Repeats `attempt` until it succeeds or [`AuditLog::close`] has given up.
    fn retry(&self, mut attempt: impl FnMut() -> io::Result<()>) {
        let Err(error) = attempt() else { return };
        tracing::error!(
            path = self.path,
            error = format_os_error(&error),
            blocks_requests = self.is_blocking,
            "failed to write the audit log; retrying"
        );

        while self.state.lock().phase != WriterPhase::Closed {
            self.state.lock().queue.on_failure();
            std::thread::sleep(RETRY_INTERVAL);

            if attempt().is_ok() {
                return tracing::info!(path = self.path, "writing the audit log again");
            }
        }
    }
}
