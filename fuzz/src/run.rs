//! The fuzzing loop, which runs one target until its time or round budget is used up.

use crate::meter::Measure;
use crate::{Mutator, REGRESSIONS, Target};
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

/// Fixed memory allowance per input for the fixtures, such as a simulated disk, member or store. `BYTES_PER_BYTE` times the input size is added to it.
const WORLD_BYTES: usize = 48 << 20;
const BYTES_PER_BYTE: usize = 256;
/// An input that runs longer than this counts as a hang. It is far above the slowest normal input on a busy machine.
const HANG: Duration = Duration::from_secs(60);

/// How long to fuzz a target: a number of inputs or a duration.
#[derive(Clone, Copy, Debug)]
pub enum Budget {
    Rounds(u64),
    Time(Duration),
}

/// Statistics from fuzzing one target.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub rounds: u64,
    /// Number of mutated inputs that the decoder accepted.
    pub understood: u64,
    /// Peak memory used by a single input, in bytes. Zero unless [`crate::CountingAllocator`] is installed.
    pub bytes: usize,
    /// Run time of the slowest input.
    pub longest: Duration,
}

static PANICS: AtomicU64 = AtomicU64::new(0);

/// Installs a panic hook that counts panics on all threads and writes them to `out`. Otherwise, panics in Tokio tasks would go unnoticed.
pub fn count_panics(told: impl Write + Send + 'static) {
    let told = Mutex::new(told);
    std::panic::set_hook(Box::new(move |info| {
        PANICS.fetch_add(1, Relaxed);
        if let Ok(mut told) = told.lock() {
            // Ignore write errors, because the panic has already been counted.
            let _ = writeln!(told, "{info}\n{}", std::backtrace::Backtrace::force_capture());
        }
    }));
}

/// Runs `target` on its seed corpus, its regression inputs, and then mutated inputs.
///
/// # Errors
/// Fails if an input causes a panic or exceeds the memory limit, or if a seed input is rejected. For a mutated input, the message has the target, seed, round and input bytes.
pub fn fuzz(target: &'static Target, seed: u64, budget: Budget) -> Result<Tally, String> {
    let corpus = (target.corpus)();
    let mut work = Work { target, tally: Tally::default(), watchdog: Watchdog::start() };
    for (n, input) in corpus.iter().enumerate() {
        let understood = work.once(input).map_err(|e| format!("{}: corpus input {n}: {e}", target.name))?;
        if !understood {
            return Err(format!("{}: corpus input {n} was rejected: {}", target.name, hex(input)));
        }
    }
    for input in REGRESSIONS.iter().filter(|(of, _)| *of == target.name).map(|(_, input)| *input) {
        work.once(input).map_err(|e| format!("{}: regression input: {e}", target.name))?;
    }
    let mut mutator = Mutator::new(seed);
    let begin = Instant::now();
    let goes_on = |rounds| match budget {
        Budget::Rounds(limit) => rounds < limit,
        Budget::Time(limit) => begin.elapsed() < limit,
    };
    while goes_on(work.tally.rounds) {
        let mut input = mutator.next(&corpus, target.shape);
        if let Some(mend) = target.mend.filter(|_| mutator.coin()) {
            mend(&mut input);
        }
        let round = work.tally.rounds;
        let understood = work
            .once(&input)
            .map_err(|e| format!("{}: seed {seed}, round {round}: {e}: {}", target.name, hex(&input)))?;
        work.tally.rounds += 1;
        work.tally.understood += u64::from(understood);
    }
    Ok(work.tally)
}

struct Work {
    target: &'static Target,
    tally: Tally,
    watchdog: Watchdog,
}

impl Work {
    fn once(&mut self, input: &[u8]) -> Result<bool, String> {
        let (begin, panics) = (Instant::now(), PANICS.load(Relaxed));
        self.watchdog.watch(self.target.name, input);
        let measure = Measure::begin();
        let outcome = catch_unwind(AssertUnwindSafe(|| (self.target.run)(input)));
        let bytes = measure.bytes();
        self.tally.bytes = self.tally.bytes.max(bytes);
        self.tally.longest = self.tally.longest.max(begin.elapsed());
        let understood = outcome.map_err(|_| "panicked".to_owned())?;
        if PANICS.load(Relaxed) != panics {
            return Err("panicked on another thread".into());
        }
        let limit = WORLD_BYTES + BYTES_PER_BYTE * input.len();
        match bytes > limit {
            true => Err(format!("allocated {bytes} bytes, exceeding the limit of {limit}")),
            false => Ok(understood),
        }
    }
}

/// Formats up to 8 KiB of `input` as hex. Longer inputs can be reproduced from the seed and round.
fn hex(input: &[u8]) -> String {
    let shown: String = input.iter().take(8192).map(|b| format!("{b:02x}")).collect();
    format!("{} bytes {shown}", input.len())
}

/// Reports the current input and exits the process if a target hangs.
struct Watchdog(mpsc::Sender<(&'static str, Vec<u8>)>);

impl Watchdog {
    fn start() -> Watchdog {
        let (sender, begun) = mpsc::channel::<(&'static str, Vec<u8>)>();
        std::thread::spawn(move || {
            let Ok(mut last) = begun.recv() else { return };
            loop {
                match begun.recv_timeout(HANG) {
                    Ok(next) => last = next,
                    Err(mpsc::RecvTimeoutError::Disconnected) => return,
                    Err(mpsc::RecvTimeoutError::Timeout) => {
                        // Report through the panic hook, because stdout may be redirected to `/dev/null`.
                        let _ = catch_unwind(|| panic!("{}: input did not finish within {HANG:?}: {}", last.0, hex(&last.1)));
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
