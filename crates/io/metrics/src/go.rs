//! Go runtime metrics, which dashboards and etcd's tests expect. Memory metrics come from the
//! allocator where it has an equivalent. The rest, such as garbage collection metrics, are 0.

use crate::Families;
use oxetcd_pprof::memory::Memory;
use prometheus::proto::{Metric, MetricType, Quantile, Summary};

/// The value reported in place of the Go version.
pub(crate) const VERSION: &str = concat!("oxetcd-", env!("CARGO_PKG_VERSION"));

/// Go runtime gauges that have no equivalent in oxetcd and are always 0.
const ZERO_GAUGES: [&str; 15] = [
    "go_gc_gogc_percent",
    "go_memstats_buck_hash_sys_bytes",
    "go_memstats_gc_sys_bytes",
    "go_memstats_heap_objects",
    "go_memstats_heap_released_bytes",
    "go_memstats_last_gc_time_seconds",
    "go_memstats_mcache_inuse_bytes",
    "go_memstats_mcache_sys_bytes",
    "go_memstats_mspan_inuse_bytes",
    "go_memstats_mspan_sys_bytes",
    "go_memstats_next_gc_bytes",
    "go_memstats_stack_inuse_bytes",
    "go_memstats_stack_sys_bytes",
    "go_goroutines",
    "go_gc_gomemlimit_bytes",
];
const ZERO_COUNTERS: [&str; 3] =
    ["go_memstats_alloc_bytes_total", "go_memstats_frees_total", "go_memstats_mallocs_total"];
const QUANTILES: [f64; 5] = [0.0, 0.25, 0.5, 0.75, 1.0];

pub(crate) fn gather(families: &mut Families) {
    for name in ZERO_GAUGES {
        families.gauge(
            name,
            "Go runtime metric, exported for compatibility. Always 0 in oxetcd.",
            0.0,
        );
    }
    for name in ZERO_COUNTERS {
        families.counter(
            name,
            "Go runtime metric, exported for compatibility. Always 0 in oxetcd.",
            0.0,
        );
    }
    for (name, _, bytes) in memory() {
        families.gauge(
            name,
            "The memory allocator's equivalent of this Go runtime metric, in bytes.",
            bytes as f64,
        );
    }
    let version = super::gauge_metric(&[("version", VERSION)], 1.0);
    families.add(
        "go_info",
        "Information about the Go environment. oxetcd reports its own version.",
        MetricType::GAUGE,
        vec![version],
    );
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    families.gauge(
        "go_sched_gomaxprocs_threads",
        "Number of CPUs available to the process.",
        cpus as f64,
    );
    let process = super::process::Process::read();
    families.gauge(
        "go_threads",
        "Number of OS threads created. oxetcd reports the current number.",
        process.threads,
    );
    families.gauge(
        "go_memstats_sys_bytes",
        "Number of bytes obtained from system. oxetcd reports its resident memory size.",
        process.resident,
    );
    families.add(
        "go_gc_duration_seconds",
        "Go runtime metric, exported for compatibility. Always 0 in oxetcd.",
        MetricType::SUMMARY,
        vec![pauses()],
    );
}

/// Returns the fields of Go's `runtime.MemStats` that have an equivalent, with their values in
/// bytes.
pub fn memstats() -> impl Iterator<Item = (&'static str, usize)> {
    let resident = super::process::Process::read().resident as usize;
    memory().into_iter().map(|(_, field, bytes)| (field, bytes)).chain([("Sys", resident)])
}

/// Returns the allocator statistics as (metric name, field name in Go's `runtime.MemStats`, bytes).
fn memory() -> [(&'static str, &'static str, usize); 6] {
    let memory = Memory::now().unwrap_or_default();
    [
        ("go_memstats_alloc_bytes", "Alloc", memory.allocated),
        ("go_memstats_heap_alloc_bytes", "HeapAlloc", memory.allocated),
        ("go_memstats_heap_idle_bytes", "HeapIdle", memory.idle),
        ("go_memstats_heap_inuse_bytes", "HeapInuse", memory.active),
        ("go_memstats_heap_sys_bytes", "HeapSys", memory.active + memory.idle),
        ("go_memstats_other_sys_bytes", "OtherSys", memory.metadata),
    ]
}

fn pauses() -> Metric {
    let quantile = |at: f64| {
        let mut quantile = Quantile::default();
        quantile.set_quantile(at);
        quantile
    };
    let mut summary = Summary::default();
    summary.set_quantile(QUANTILES.map(quantile).to_vec());
    let mut metric = Metric::default();
    metric.set_summary(summary);
    metric
}
