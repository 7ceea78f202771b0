//! The fuzzing loop, which runs one target until its time or round budget is used up.

use crate::meter::PeakMemory;
use crate::{Mutator, REGRESSIONS, Target};
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

/// Base memory limit for running one fuzz input, in bytes. It covers the target's fixtures, such as
/// a simulated disk, member or store. The full limit adds `BYTES_PER_BYTE` for each input byte.
const FIXTURE_BYTES: usize = 48 << 20;
/// Bytes of memory that a fuzz target may allocate for each input byte, on top of `FIXTURE_BYTES`.
const BYTES_PER_BYTE: usize = 256;
/// An input that runs longer than this counts as a hang. It is far above the slowest normal input
/// on a busy machine.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to fuzz a target: a number of inputs or a duration.
#[derive(Clone, Copy, Debug)]
pub enum Budget {
    Rounds(u64),
    Time(Duration),
}

/// Statistics from fuzzing one target.
#[derive(Clone, Copy, Debug, Default)]
pub struct FuzzStats {
    pub rounds: u64,
    /// Number of mutated inputs that the decoder accepted.
    pub accepted: u64,
    /// Peak memory used by a single input, in bytes. Zero unless [`crate::CountingAllocator`] is
    /// installed.
    pub peak_bytes: usize,
    /// Run time of the slowest input.
    pub longest: Duration,
}

static PANICS: AtomicU64 = AtomicU64::new(0);

/// Installs a panic hook that counts panics on all threads and writes them to `out`. Otherwise,
/// panics in Tokio tasks would go unnoticed.
pub fn count_panics(out: impl Write + Send + 'static) {
    let out = Mutex::new(out);
    std::panic::set_hook(Box::new(move |info| {
        PANICS.fetch_add(1, Relaxed);
        if let Ok(mut out) = out.lock() {
            // Ignore write errors, because the panic has already been counted.
            let _ = writeln!(out, "{info}\n{}", std::backtrace::Backtrace::force_capture());
        }
    }));
}

/// Runs `target` on its seed corpus, its regression inputs, and then mutated inputs.
///
/// # Errors
/// Fails if an input causes a panic or exceeds the memory limit, or if a seed input is rejected.
/// For a mutated input, the message has the target, seed, round and input bytes.
pub fn fuzz(target: &'static Target, seed: u64, budget: Budget) -> Result<FuzzStats, String> {
    let corpus = (target.corpus)();
    let mut runner = Runner { target, stats: FuzzStats::default(), watchdog: Watchdog::start() };
    for (n, input) in corpus.iter().enumerate() {
        let accepted = runner
            .run_input(input)
            .map_err(|e| format!("{}: corpus input {n}: {e}", target.name))?;
        if !accepted {
            return Err(format!("{}: corpus input {n} was rejected: {}", target.name, hex(input)));
        }
    }
    for input in
        REGRESSIONS.iter().filter(|(name, _)| *name == target.name).map(|(_, input)| *input)
    {
        runner.run_input(input).map_err(|e| format!("{}: regression input: {e}", target.name))?;
    }
    let mut mutator = Mutator::new(seed);
    let start = Instant::now();
    let within_budget = |rounds| match budget {
        Budget::Rounds(limit) => rounds < limit,
        Budget::Time(limit) => start.elapsed() < limit,
    };
    while within_budget(runner.stats.rounds) {
        let mut input = mutator.next(&corpus, target.shape);
        if let Some(fixup) = target.fixup.filter(|_| mutator.coin_flip()) {
            fixup(&mut input);
        }
        let round = runner.stats.rounds;
        let accepted = runner.run_input(&input).map_err(|e| {
            format!("{}: seed {seed}, round {round}: {e}: {}", target.name, hex(&input))
        })?;
        runner.stats.rounds += 1;
        runner.stats.accepted += u64::from(accepted);
    }
    Ok(runner.stats)
}

struct Runner {
    target: &'static Target,
    stats: FuzzStats,
    watchdog: Watchdog,
}

impl Runner {
    fn run_input(&mut self, input: &[u8]) -> Result<bool, String> {
        let (start, panics) = (Instant::now(), PANICS.load(Relaxed));
        self.watchdog.watch(self.target.name, input);
        let peak = PeakMemory::begin();
        let outcome = catch_unwind(AssertUnwindSafe(|| (self.target.run)(input)));
        let bytes = peak.bytes();
        self.stats.peak_bytes = self.stats.peak_bytes.max(bytes);
        self.stats.longest = self.stats.longest.max(start.elapsed());
        let accepted = outcome.map_err(|_| "panicked".to_owned())?;
        if PANICS.load(Relaxed) != panics {
            return Err("panicked on another thread".into());
        }
        let limit = FIXTURE_BYTES + BYTES_PER_BYTE * input.len();
        match bytes > limit {
            true => Err(format!("allocated {bytes} bytes, exceeding the limit of {limit}")),
            false => Ok(accepted),
        }
    }
}

/// Formats up to 8 KiB of a failing fuzz input as hex, for the failure report. A longer input can
/// be regenerated from the random seed and round number.
fn hex(input: &[u8]) -> String {
    let digits: String = input.iter().take(8192).map(|b| format!("{b:02x}")).collect();
    format!("{} bytes {digits}", input.len())
}

/// Reports the current input and exits the process if a target hangs.
struct Watchdog(mpsc::Sender<(&'static str, Vec<u8>)>);

impl Watchdog {
    fn start() -> Watchdog {
        let (sender, receiver) = mpsc::channel::<(&'static str, Vec<u8>)>();
        std::thread::spawn(move || {
            let Ok(mut last) = receiver.recv() else { return };
            loop {
                match receiver.recv_timeout(HANG_TIMEOUT) {
                    Ok(next) => last = next,
                    Err(mpsc::RecvTimeoutError::Disconnected) => return,
                    Err(mpsc::RecvTimeoutError::Timeout) => {
                        // Report the hang by panicking. The panic hook writes to a log file,
                        // whereas stdout and stderr may be redirected to `/dev/null`.
                        let _ = catch_unwind(|| {
                            panic!(
                                "{}: input did not finish within {HANG_TIMEOUT:?}: {}",
                                last.0,
                                hex(&last.1)
                            )
                        });
                        std::process::exit(2);
                    }
                }
            }
        });
        Watchdog(sender)
    }

    fn watch(&self, name: &'static str, input: &[u8]) {
        // The send cannot fail, because the watchdog thread runs until this sender is dropped.
        let _ = self.0.send((name, input.to_vec()));
    }
}
