//! Monitoring of the memory limit, memory locking, and allocator tuning.
//!
//! `--memory-mlock` prevents swapping. Go etcd locks its memory-mapped database. Here the
//! equivalent data is on the heap (the page cache, the key index and unflushed changes), so every
//! page of the process is locked when first used.

use crate::config::{Config, MemoryPlan, memory_plan};
use member::Fatal;
use parking_lot::Mutex;
use platform::MemoryLimit;
use rustix::process::{Resource, getrlimit};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Bit mask of the `CAP_IPC_LOCK` capability.
const IPC_LOCK: u64 = 1 << 14;
const HINT: &str = "raise the limit (ulimit -l unlimited, or systemd's LimitMEMLOCK=infinity), \
                    give the process CAP_IPC_LOCK, or leave --memory-mlock out";

/// Bytes per millisecond at which the process can grow. The monitor measures again before that
/// rate would make memory short, so it rarely wakes while memory is plentiful.
const GROWTH_PER_MS: usize = 4 << 20;
/// Shortest and longest time between two measurements, in milliseconds.
const MEASURE_INTERVAL_MS: (usize, usize) = (10, 1000);
/// Bytes that an idle process without data uses, apart from its code.
const IDLE_BYTES: usize = 8 << 20;
/// Time between two readings of the cgroup's limit.
const LIMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The monitor pauses at least this many times as long as a measurement takes.
const MEASURE_PAUSE_FACTOR: u32 = 20;

/// The memory limit, and how close the process is to it.
#[derive(Debug)]
pub struct Memory {
    limit: AtomicUsize,
    /// Whether `--memory-limit` is given.
    is_given: bool,
    readings: Mutex<Readings>,
    /// Whether the member has yet to learn the current limit.
    is_new: AtomicBool,
    is_short: AtomicBool,
    free_bytes: AtomicUsize,
}

/// What the kernel has last reported.
#[derive(Debug, Default)]
struct Readings {
    limit: MemoryLimit,
    limit_read_at: Option<Instant>,
    /// Bytes that count against the limit of the process.
    size: usize,
    /// The CPU time of the process until which `size` is recent enough.
    valid_until: Duration,
}

impl Memory {
    /// Takes `--memory-limit` in bytes. With 0, the limit follows that of the cgroup or machine.
    pub fn new(given_limit: u64) -> Memory {
        Memory {
            limit: memory_plan(given_limit).limit.into(),
            is_given: given_limit > 0,
            readings: Mutex::default(),
            // The limit may have changed while the member was loading its data.
            is_new: (given_limit == 0).into(),
            is_short: false.into(),
            free_bytes: 0.into(),
        }
    }

    /// Returns the sizes for the current limit.
    pub fn plan(&self) -> MemoryPlan {
        MemoryPlan { limit: self.limit.load(Ordering::SeqCst) }
    }

    /// Returns the current plan once after each change of the limit.
    pub fn take_new_plan(&self) -> Option<MemoryPlan> {
        self.is_new.swap(false, Ordering::SeqCst).then(|| self.plan())
    }

    /// Adopts the cgroup's limit. Kubernetes resizes running containers.
    fn follow_limit(&self, readings: &mut Readings) {
        let Some(limit) = platform::memory_limit() else { return };
        let plan = MemoryPlan::new(limit.bytes);
        readings.limit = limit;

        if !self.is_given && self.limit.swap(plan.limit, Ordering::SeqCst) != plan.limit {
            self.is_new.store(true, Ordering::SeqCst);
            report_limit(plan);
        }
    }

    /// Returns whether the process was near its target size at the last measurement.
    pub fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    /// Returns the bytes into which a queue may grow. With 0, queues must give back what they can.
    pub fn free_bytes(&self) -> usize {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Tells the accountant the size of the process, which also covers what no reservation counts,
    /// such as stacks and fragmentation. Returns the time until the next call is due.
    pub fn measure(&self, index_bytes: usize, clear_caches: impl FnOnce()) -> Duration {
        let readings = &mut *self.readings.lock();
        if readings.limit_read_at.is_none_or(|at| at.elapsed() >= LIMIT_INTERVAL) {
            readings.limit_read_at = Some(Instant::now());
            readings.valid_until = Duration::ZERO;
            self.follow_limit(readings);
        }
        let plan = self.plan();

        // A process needs CPU time to grow, so an idle one is rarely measured.
        let cpu_time = platform::process_cpu_time();
        let is_due = cpu_time >= readings.valid_until || self.free_bytes() == 0;
        let cpu_before = platform::thread_cpu_time();
        if is_due {
            readings.size = charged_bytes(plan, &readings.limit);
        }
        let min_pause = (platform::thread_cpu_time() - cpu_before) * MEASURE_PAUSE_FACTOR;

        let clients_need_more =
            grpc::memory::measure(plan, readings.size, IDLE_BYTES + index_bytes);
        if clients_need_more {
            clear_caches();
        }

        // Unread watch events are limited early enough to leave clients their minimum.
        let headroom = (plan.target() - plan.target() / 6).saturating_sub(readings.size);
        self.is_short.store(headroom == 0, Ordering::Relaxed);
        self.free_bytes.store(if clients_need_more { 0 } else { headroom }, Ordering::Relaxed);

        let (min_ms, max_ms) = MEASURE_INTERVAL_MS;
        let pause = Duration::from_millis((headroom / GROWTH_PER_MS).clamp(min_ms, max_ms) as u64);
        if is_due {
            readings.valid_until = cpu_time + min_pause / MEASURE_PAUSE_FACTOR + pause / 4;
        }
        pause.max(min_pause)
    }
}

/// Returns the bytes that count against `plan`, in a cgroup or machine with `limit`.
fn charged_bytes(plan: MemoryPlan, limit: &MemoryLimit) -> usize {
    // An error may take a quarter of the reserve.
    let tolerance = (plan.limit - plan.target()) as u64 / 4;
    let resident = platform::resident_bytes(tolerance).unwrap_or(0);

    // Sockets first use what `--memory-limit` leaves of the cgroup's limit.
    let spare = limit.bytes.saturating_sub(plan.limit as u64);
    (resident + limit.socket_bytes().saturating_sub(spare)) as usize
}

fn report_limit(plan: MemoryPlan) {
    metrics::MEMORY_LIMIT.set(plan.limit as i64);
    metrics::INDEX_MEMORY_LIMIT.set(plan.index() as i64);
    tracing::info!(limit_bytes = plan.limit, index_bytes = plan.index(), "set memory limit");
}

/// Reports the memory limit, and warns about settings that do not fit it.
pub fn log_limit(config: &Config) {
    let plan = config.memory_plan();
    report_limit(plan);

    if let Some(MemoryLimit { bytes: available, .. }) = platform::memory_limit()
        && available < plan.limit as u64
    {
        tracing::warn!(
            available_bytes = available,
            "the memory limit exceeds that of the cgroup or machine, so the process may be killed; \
             give it more memory, or lower --memory-limit"
        );
    }

    if config.max_request_bytes > plan.queue() as u64 {
        tracing::warn!(
            "--max-request-bytes exceeds 1/16 of the memory limit, so the largest requests may be \
             rejected; raise --memory-limit"
        );
    }
}

/// Returns whether the process may lock all its memory, and warns if not.
///
/// With a finite `RLIMIT_MEMLOCK` nothing is locked, because an allocation beyond the limit would
/// end the process. Go etcd starts under such a limit if its database fits.
pub fn check_lock_limit() -> bool {
    let limit = getrlimit(Resource::Memlock).current;
    if let Some(bytes) = limit
        && !has_cap_ipc_lock()
    {
        tracing::warn!(
            "limit-bytes" = bytes,
            hint = HINT,
            "cannot lock memory; continuing without --memory-mlock"
        );
        return false;
    }
    true
}

/// Locks all present and future memory, if [`check_lock_limit`] allows it.
///
/// # Errors
/// The operating system refused although there is no limit.
pub fn lock() -> Result<(), Fatal> {
    if !check_lock_limit() {
        return Ok(());
    }

    match platform::lock_memory() {
        Err(e) if e.kind() == std::io::ErrorKind::Unsupported => {
            tracing::warn!(error = %e, "cannot lock memory; continuing without --memory-mlock");
            Ok(())
        }
        result => result.map_err(|e| Fatal::Io(format!("cannot lock memory: {e}; {HINT}"))),
    }
}

/// Returns whether the process has `CAP_IPC_LOCK`, which exempts it from `RLIMIT_MEMLOCK`.
fn has_cap_ipc_lock() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective
        .and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok())
        .is_some_and(|bits| bits & IPC_LOCK != 0)
}

/// Gives the calling thread its own jemalloc arena, which returns freed memory to the OS slowly.
///
/// A large range frees tens of MiB at once. Returning them takes milliseconds of CPU, and the next
/// range would spend as long faulting them back in. Use this only for long-lived threads, because
/// arenas are never destroyed. It does nothing unless memory is ample, or if the thread has called
/// it before.
pub fn use_background_arena(plan: MemoryPlan) {
    thread_local! {
        static WAS_CALLED: Cell<bool> = const { Cell::new(false) };
    }

    let was_called = WAS_CALLED.replace(true);
    if was_called || !plan.is_ample() {
        return;
    }

    if let Err(e) = oxetcd_pprof::create_thread_arena() {
        tracing::warn!(error = %e, "failed to create a jemalloc arena for a background thread; request latency may increase");
    }
}
