//! Compares the per-thread call counters with the `prometheus` crate's shared instruments.
//!
//! Run it with `cargo bench -p oxetcd-metrics`.

#[allow(unused, reason = "the benchmark only increments the counters")]
#[path = "../src/shards.rs"]
mod shards;

use prometheus::{Histogram, HistogramOpts, IntCounter};
use std::hint::black_box;
use std::time::Instant;

const ITERATIONS: u32 = 2_000_000;

/// Prints the median time of `work` over nine runs, on one thread and on all CPUs at once.
fn measure(name: &str, work: impl Fn() + Sync) {
    for threads in [1, std::thread::available_parallelism().map_or(1, usize::from)] {
        let mut times = [(); 9].map(|()| {
            let started = Instant::now();
            std::thread::scope(|scope| {
                for _ in 0..threads {
                    scope.spawn(|| {
                        for _ in 0..ITERATIONS {
                            work();
                        }
                    });
                }
            });
            started.elapsed() / ITERATIONS
        });

        times.sort_unstable();
        println!("{name}, threads={threads}: {:?}", times[4]);
    }
}

fn main() -> prometheus::Result<()> {
    // A unary call increments six counters.
    measure("six per-thread counters", || {
        for n in 0..6 {
            shards::with_local(|shard| shard.methods[0].handled[black_box(n)].add(1));
        }
    });

    let counters = (0..6).map(|_| IntCounter::new("a", "a")).collect::<Result<Vec<_>, _>>()?;
    measure("six shared counters", || {
        for n in 0..6 {
            counters[black_box(n)].inc();
        }
    });

    let histogram = Histogram::with_opts(HistogramOpts::new("a", "a"))?;
    measure("one shared histogram", || histogram.observe(black_box(0.001)));
    Ok(())
}
