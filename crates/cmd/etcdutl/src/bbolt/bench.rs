//! The `bbolt bench` command, which measures the backend's write and read throughput.

use super::print;
use crate::file;
use bolt::{Db, Fill, Options, View};
use bytes::Bytes;
use cli::{Call, Exit, Flag, Kind, Parsed, eprint_line};
use disk::RealDisk;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const BUCKET: &[u8] = b"bench";
/// Minimum duration of the read benchmark.
const READ_DURATION_MIN: Duration = Duration::from_secs(1);
/// Size in bytes of the sequential or random number that starts each benchmark key. The rest of the
/// key is zero padding.
const NUMBER_BYTES: usize = 4;

/// Flags of `bench`, matching bbolt's.
pub const FLAGS: &[Flag] = &[
    Flag::new("profile-mode", Kind::Text, "rw", "has no effect: no profiles are written"),
    Flag::new("write-mode", Kind::Text, "seq", "order of written keys: seq or rnd"),
    Flag::new("read-mode", Kind::Text, "seq", "order of read keys: seq or rnd"),
    Flag::new("count", Kind::Int, "1000", "number of keys to write"),
    Flag::new("batch-size", Kind::Int, "0", "number of keys per transaction (default: all)"),
    Flag::new("key-size", Kind::Int, "8", "key size in bytes"),
    Flag::new("value-size", Kind::Int, "32", "value size in bytes"),
    Flag::new("cpuprofile", Kind::Text, "", "profiling is not supported; use Linux perf instead"),
    Flag::new(
        "memprofile",
        Kind::Text,
        "",
        "memory profiling is not supported; use heaptrack instead",
    ),
    Flag::new("blockprofile", Kind::Text, "", "profiling is not supported; use Linux perf instead"),
    Flag::new("fill-percent", Kind::Float, "0.5", "fill ratio of split pages: 0.5 or 0.9"),
    Flag::switch("no-sync", "skip fsync after each commit"),
    Flag::switch("work", "keep the database file and print its path"),
    Flag::new("path", Kind::Text, "", "path of the database file (default: a temporary file)"),
    Flag::switch("gobench-output", "print results in Go's benchmark format"),
    Flag::new("page-size", Kind::Int, "4096", "Set page size in bytes."),
    Flag::new(
        "initial-mmap-size",
        Kind::Int,
        "0",
        "has no effect: the database is not memory-mapped",
    ),
];

/// Order in which the benchmark accesses keys.
#[derive(Clone, Copy, PartialEq)]
enum Order {
    Ascending,
    Random,
}

struct BenchOptions {
    writes: Order,
    reads: Order,
    count: u64,
    batch: u64,
    key_bytes: usize,
    value_bytes: usize,
    fill: Fill,
    page_bytes: u32,
}

/// Operation count and duration of one benchmark phase.
struct BenchResult {
    operations: u64,
    took: Duration,
}

/// Runs `bench`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    let bench = BenchOptions::from_flags(&call.parsed)?;
    let path = match call.parsed.text("path") {
        "" => temporary_path()?,
        path => PathBuf::from(path),
    };

    // Keep the benchmark database afterward if `--work` is set or, unlike Go's bbolt, if the file
    // was not empty before the run.
    let keeps_file =
        call.parsed.is_true("work") || path.metadata().is_ok_and(|file| file.len() > 0);
    if keeps_file {
        eprint_line(format!("work: {}", path.display()));
    }

    let outcome = measure(&bench, &path, call.parsed.is_true("no-sync"));
    if !keeps_file {
        // A failure to remove the scratch file does not invalidate the results.
        let _ = std::fs::remove_file(&path);
    }

    let (writes, reads) = outcome.map_err(file::db_error)?;
    match call.parsed.is_true("gobench-output") {
        true => print([
            writes.format_gobench("BenchmarkWrite"),
            reads.format_gobench("BenchmarkRead"),
            String::new(),
        ]),
        false => print([writes.format("Write"), reads.format("Read"), String::new()]),
    }
}

/// Returns an unused path in the temporary directory.
fn temporary_path() -> Result<PathBuf, Exit> {
    let path = std::env::temp_dir().join(format!("bolt-bench-{}", std::process::id()));
    if path.exists() {
        return Err(Exit::error(format!(
            "{} already exists; pass a new file with --path",
            path.display()
        )));
    }
    Ok(path)
}

impl BenchOptions {
    fn from_flags(flags: &Parsed) -> Result<BenchOptions, Exit> {
        let invalid = |text: String| Err(Exit::error(text));
        let profile_flags = ["cpuprofile", "memprofile", "blockprofile"];
        if let Some(flag) = profile_flags.iter().find(|flag| !flags.text(flag).is_empty()) {
            return invalid(format!(
                "--{flag}: profiling is not supported; run the command under perf or heaptrack"
            ));
        }

        let number = |flag: &str, min: i64| match flags.int(flag) {
            n if n < min => Err(Exit::error(format!("--{flag} is {n}: it must be at least {min}"))),
            n => Ok(n.unsigned_abs()),
        };

        let count = number("count", 1)?;
        let batch = number("batch-size", 0)?;
        let batch = if batch == 0 { count } else { batch };
        if count % batch != 0 {
            return invalid("the number of iterations must be divisible by the batch size".into());
        }

        let fill_percent = flags.float("fill-percent");
        let fill = match fill_percent {
            0.5 => Fill::Half,
            0.9 => Fill::Append,
            _ => {
                return invalid(format!(
                    "--fill-percent is {fill_percent}: only 0.5 and 0.9 are supported"
                ));
            }
        };

        let size = |flag: &str, min: usize| {
            number(flag, min as i64).map(|n| usize::try_from(n).unwrap_or(usize::MAX))
        };
        Ok(BenchOptions {
            writes: order(flags.text("write-mode"), "write")?,
            reads: order(flags.text("read-mode"), "read")?,
            count,
            batch,
            key_bytes: size("key-size", NUMBER_BYTES)?,
            value_bytes: size("value-size", 0)?,
            fill,
            page_bytes: u32::try_from(number("page-size", 512)?).unwrap_or(u32::MAX),
        })
    }
}

fn order(mode: &str, phase: &str) -> Result<Order, Exit> {
    match mode {
        "seq" => Ok(Order::Ascending),
        "rnd" => Ok(Order::Random),
        "seq-nest" | "rnd-nest" if phase == "write" => Err(Exit::error(format!(
            "--write-mode={mode}: nested buckets are not supported, because etcd does not use \
             them; use seq or rnd"
        ))),
        _ if phase == "write" => {
            Err(Exit::error("the write mode should be one of seq, rnd, seq-nest, or rnd-nest"))
        }
        _ => Err(Exit::error(format!("bench: read: invalid read mode: {mode}"))),
    }
}

fn measure(
    bench: &BenchOptions,
    path: &Path,
    no_sync: bool,
) -> Result<(BenchResult, BenchResult), bolt::Error> {
    let options = Options { page_size: Some(bench.page_bytes), no_sync, ..Options::default() };
    let db = Db::open(RealDisk::shared(), path, options)?;

    eprint_line("starting write benchmark.");
    let (writes, keys) = write(&db, bench)?;

    eprint_line("starting read benchmark.");
    let reads = read(&db.view(), bench, keys)?;
    Ok((writes, reads))
}

fn write(db: &Db, bench: &BenchOptions) -> Result<(BenchResult, Vec<Bytes>), bolt::Error> {
    let start = Instant::now();
    let mut random = random_seed();
    let value = Bytes::from(vec![0; bench.value_bytes]);
    let mut keys = Vec::new();

    let batch_len = usize::try_from(bench.batch).unwrap_or(usize::MAX);
    for first in (0..bench.count).step_by(batch_len) {
        let mut tx = db.begin()?;
        if first == 0 {
            tx.create_bucket(BUCKET)?;
        }

        eprint_line(format!("Starting write iteration {first}"));
        for index in first..first + bench.batch {
            let number = match bench.writes {
                Order::Ascending => index + 1,
                Order::Random => next_random(&mut random),
            };
            let key = key(number, bench.key_bytes);
            tx.put(BUCKET, key.clone(), value.clone(), bench.fill)?;
            if bench.reads == Order::Random {
                keys.push(key);
            }
        }

        eprint_line(format!("Finished write iteration {first}"));
        tx.commit()?;
    }

    Ok((BenchResult { operations: bench.count, took: start.elapsed() }, keys))
}

/// Builds a key from a four-byte big-endian number and zero padding.
fn key(number: u64, bytes: usize) -> Bytes {
    let mut key = vec![0; bytes];
    key[..NUMBER_BYTES].copy_from_slice(&(number as u32).to_be_bytes());
    key.into()
}

/// Reads all keys repeatedly for at least `READ_DURATION_MIN`.
fn read(
    view: &View,
    bench: &BenchOptions,
    mut keys: Vec<Bytes>,
) -> Result<BenchResult, bolt::Error> {
    // Shuffle the keys with the Fisher-Yates algorithm.
    let mut random = random_seed();
    for index in (1..keys.len()).rev() {
        let draw = usize::try_from(next_random(&mut random)).unwrap_or_default();
        keys.swap(index, draw % (index + 1));
    }

    let start = Instant::now();
    let mut operations = 0;
    while operations == 0 || start.elapsed() < READ_DURATION_MIN {
        operations += match bench.reads {
            Order::Ascending => count_all(view)?,
            Order::Random => count_found(view, &keys)?,
        };
    }
    Ok(BenchResult { operations, took: start.elapsed() })
}

fn count_all(view: &View) -> Result<u64, bolt::Error> {
    let mut read = 0;
    for item in view.range(BUCKET, Bound::Unbounded, Bound::Unbounded)? {
        item?;
        read += 1;
    }
    Ok(read)
}

fn count_found(view: &View, keys: &[Bytes]) -> Result<u64, bolt::Error> {
    let mut read = 0;
    for key in keys {
        read += u64::from(view.get(BUCKET, key)?.is_some());
    }
    Ok(read)
}

fn random_seed() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    // The lowest bit is set, because xorshift never leaves the state 0.
    now.map_or(1, |since| since.subsec_nanos().into()) | 1
}

/// Returns the next xorshift64* value, which is random enough for ordering keys.
fn next_random(state: &mut u64) -> u64 {
    *state ^= *state >> 12;
    *state ^= *state << 25;
    *state ^= *state >> 27;
    state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32
}

impl BenchResult {
    fn nanos_per_op(&self) -> u64 {
        u64::try_from(self.took.as_nanos()).unwrap_or(u64::MAX) / self.operations.max(1)
    }

    fn format(&self, phase: &str) -> String {
        let nanos_per_op = self.nanos_per_op();
        let rate = 1_000_000_000_u64.checked_div(nanos_per_op).unwrap_or(0);

        let took = gocompat::format_duration(self.took);
        let per_op = gocompat::format_duration(Duration::from_nanos(nanos_per_op));
        format!("# {phase}\t{}(ops)\t{took}\t({per_op}/op)\t({rate} op/sec)", self.operations)
    }

    /// Formats the result like Go's `testing.BenchmarkResult`, with more decimals for smaller
    /// values.
    fn format_gobench(&self, name: &str) -> String {
        // A benchmark's nanoseconds and operation count are small enough to be exact in an `f64`.
        #[allow(clippy::cast_precision_loss)]
        let nanos = self.took.as_nanos() as f64 / self.operations.max(1) as f64;
        let per_op = match nanos {
            nanos if nanos == 0.0 || nanos >= 999.95 => format!("{nanos:10.0}"),
            nanos if nanos >= 99.995 => format!("{nanos:12.1}"),
            nanos if nanos >= 9.9995 => format!("{nanos:13.2}"),
            nanos => format!("{nanos:14.3}"),
        };
        format!("{name:<14}\t{:8}\t{per_op} ns/op", self.operations)
    }
}
