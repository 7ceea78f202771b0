//! Go runtime metrics, which dashboards and etcd's tests expect. Memory metrics come from the
//! allocator where it has an equivalent. The rest, such as garbage collection metrics, are 0.
//! The help texts are those of Go etcd.

use crate::Families;
use oxetcd_pprof::memory::Memory;
use prometheus::proto::{Metric, MetricType, Quantile, Summary};

/// The value reported in place of the Go version.
pub(crate) const VERSION: &str = concat!("oxetcd-", env!("CARGO_PKG_VERSION"));

/// Go runtime gauges that have no equivalent in oxetcd and are always 0.
const ZERO_GAUGES: [(&str, &str); 15] = [
    (
        "go_gc_gogc_percent",
        "Heap size target percentage configured by the user, otherwise 100. This value is set \
         by the GOGC environment variable, and the runtime/debug.SetGCPercent function. Sourced \
         from /gc/gogc:percent.",
    ),
    (
        "go_memstats_buck_hash_sys_bytes",
        "Number of bytes used by the profiling bucket hash table. Equals to \
         /memory/classes/profiling/buckets:bytes.",
    ),
    (
        "go_memstats_gc_sys_bytes",
        "Number of bytes used for garbage collection system metadata. Equals to \
         /memory/classes/metadata/other:bytes.",
    ),
    (
        "go_memstats_heap_objects",
        "Number of currently allocated objects. Equals to /gc/heap/objects:objects.",
    ),
    (
        "go_memstats_heap_released_bytes",
        "Number of heap bytes released to OS. Equals to /memory/classes/heap/released:bytes.",
    ),
    (
        "go_memstats_last_gc_time_seconds",
        "Number of seconds since 1970 of last garbage collection.",
    ),
    (
        "go_memstats_mcache_inuse_bytes",
        "Number of bytes in use by mcache structures. Equals to \
         /memory/classes/metadata/mcache/inuse:bytes.",
    ),
    (
        "go_memstats_mcache_sys_bytes",
        "Number of bytes used for mcache structures obtained from system. Equals to \
         /memory/classes/metadata/mcache/inuse:bytes + \
         /memory/classes/metadata/mcache/free:bytes.",
    ),
    (
        "go_memstats_mspan_inuse_bytes",
        "Number of bytes in use by mspan structures. Equals to \
         /memory/classes/metadata/mspan/inuse:bytes.",
    ),
    (
        "go_memstats_mspan_sys_bytes",
        "Number of bytes used for mspan structures obtained from system. Equals to \
         /memory/classes/metadata/mspan/inuse:bytes + \
         /memory/classes/metadata/mspan/free:bytes.",
    ),
    (
        "go_memstats_next_gc_bytes",
        "Number of heap bytes when next garbage collection will take place. Equals to \
         /gc/heap/goal:bytes.",
    ),
    (
        "go_memstats_stack_inuse_bytes",
        "Number of bytes obtained from system for stack allocator in non-CGO environments. \
         Equals to /memory/classes/heap/stacks:bytes.",
    ),
    (
        "go_memstats_stack_sys_bytes",
        "Number of bytes obtained from system for stack allocator. Equals to \
         /memory/classes/heap/stacks:bytes + /memory/classes/os-stacks:bytes.",
    ),
    ("go_goroutines", "Number of goroutines that currently exist."),
    (
        "go_gc_gomemlimit_bytes",
        "Go runtime memory limit configured by the user, otherwise math.MaxInt64. This value is \
         set by the GOMEMLIMIT environment variable, and the runtime/debug.SetMemoryLimit \
         function. Sourced from /gc/gomemlimit:bytes.",
    ),
];
const ZERO_COUNTERS: [(&str, &str); 3] = [
    (
        "go_memstats_alloc_bytes_total",
        "Total number of bytes allocated in heap until now, even if released already. Equals to \
         /gc/heap/allocs:bytes.",
    ),
    (
        "go_memstats_frees_total",
        "Total number of heap objects frees. Equals to /gc/heap/frees:objects + \
         /gc/heap/tiny/allocs:objects.",
    ),
    (
        "go_memstats_mallocs_total",
        "Total number of heap objects allocated, both live and gc-ed. Semantically a counter \
         version for go_memstats_heap_objects gauge. Equals to /gc/heap/allocs:objects + \
         /gc/heap/tiny/allocs:objects.",
    ),
];
const QUANTILES: [f64; 5] = [0.0, 0.25, 0.5, 0.75, 1.0];

pub(crate) fn gather(families: &mut Families) {
    for (name, help) in ZERO_GAUGES {
        families.gauge(name, help, 0.0);
    }
    for (name, help) in ZERO_COUNTERS {
        families.counter(name, help, 0.0);
    }

    for (name, help, _, bytes) in memory() {
        families.gauge(name, help, bytes as f64);
    }

    let version = super::gauge_metric(&[("version", VERSION)], 1.0);
    families.add(
        "go_info",
        "Information about the Go environment.",
        MetricType::GAUGE,
        vec![version],
    );

    let cpus = gocompat::max_procs();
    families.gauge(
        "go_sched_gomaxprocs_threads",
        "The current runtime.GOMAXPROCS setting, or the number of operating system threads that \
         can execute user-level Go code simultaneously. Sourced from /sched/gomaxprocs:threads.",
        cpus as f64,
    );

    let process = super::process::Process::read();
    families.gauge("go_threads", "Number of OS threads created.", process.threads);
    families.gauge(
        "go_memstats_sys_bytes",
        "Number of bytes obtained from system. Equals to /memory/classes/total:byte.",
        process.resident,
    );

    families.add(
        "go_gc_duration_seconds",
        "A summary of the wall-time pause (stop-the-world) duration in garbage collection \
         cycles.",
        MetricType::SUMMARY,
        vec![pauses()],
    );
}

/// Returns the fields of Go's `runtime.MemStats` that have an equivalent, with their values in
/// bytes.
pub fn memstats() -> impl Iterator<Item = (&'static str, usize)> {
    let resident = super::process::Process::read().resident as usize;
    memory().into_iter().map(|(_, _, field, bytes)| (field, bytes)).chain([("Sys", resident)])
}

/// Returns the allocator statistics as (metric name, help text, field name in Go's
/// `runtime.MemStats`, bytes).
fn memory() -> [(&'static str, &'static str, &'static str, usize); 6] {
    let memory = Memory::now().unwrap_or_default();
    [
        (
            "go_memstats_alloc_bytes",
            "Number of bytes allocated in heap and currently in use. Equals to \
             /memory/classes/heap/objects:bytes.",
            "Alloc",
            memory.allocated,
        ),
        (
            "go_memstats_heap_alloc_bytes",
            "Number of heap bytes allocated and currently in use, same as \
             go_memstats_alloc_bytes. Equals to /memory/classes/heap/objects:bytes.",
            "HeapAlloc",
            memory.allocated,
        ),
        (
            "go_memstats_heap_idle_bytes",
            "Number of heap bytes waiting to be used. Equals to \
             /memory/classes/heap/released:bytes + /memory/classes/heap/free:bytes.",
            "HeapIdle",
            memory.idle,
        ),
        (
            "go_memstats_heap_inuse_bytes",
            "Number of heap bytes that are in use. Equals to /memory/classes/heap/objects:bytes \
             + /memory/classes/heap/unused:bytes",
            "HeapInuse",
            memory.active,
        ),
        (
            "go_memstats_heap_sys_bytes",
            "Number of heap bytes obtained from system. Equals to \
             /memory/classes/heap/objects:bytes + /memory/classes/heap/unused:bytes + \
             /memory/classes/heap/released:bytes + /memory/classes/heap/free:bytes.",
            "HeapSys",
            memory.active + memory.idle,
        ),
        (
            "go_memstats_other_sys_bytes",
            "Number of bytes used for other system allocations. Equals to \
             /memory/classes/other:bytes.",
            "OtherSys",
            memory.metadata,
        ),
    ]
}

fn pauses() -> Metric {
    let quantile = |rank: f64| {
        let mut quantile = Quantile::default();
        quantile.set_quantile(rank);
        quantile.set_value(0.0);
        quantile
    };

    let mut summary = Summary::default();
    summary.set_sample_count(0);
    summary.set_sample_sum(0.0);
    summary.set_quantile(QUANTILES.map(quantile).to_vec());

    let mut metric = Metric::default();
    metric.set_summary(summary);
    metric
}
