//! Runs fuzz targets for a given time or number of rounds and prints statistics. It can also write
//! the seed corpus for libFuzzer, with one directory per target.

use oxetcd_fuzz::{Budget, CountingAllocator, FuzzStats, TARGETS, Target, count_panics, fuzz};
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const USAGE: &str = "usage: oxetcd-fuzz [--target NAME|all] [--seed N] [--rounds N | --seconds \
                     TOTAL | --corpus DIRECTORY | --list]";

struct Args {
    targets: Vec<&'static Target>,
    seed: u64,
    action: Action,
}

enum Action {
    Fuzz(Budget),
    WriteCorpus(PathBuf),
    List,
}

fn main() -> ExitCode {
    let args = match parse_args() {
        Ok(args) => args,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    let result = match &args.action {
        Action::Fuzz(budget) => run(&args, *budget),
        Action::WriteCorpus(dir) => {
            write_corpus(&args.targets, dir).inspect_err(|e| eprintln!("{e}"))
        }
        Action::List => {
            for target in &args.targets {
                println!("{}", target.name);
            }
            Ok(())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn parse_args() -> Result<Args, String> {
    let (mut name, mut seed, mut budget, mut corpus) = ("all".to_owned(), 1, None, None);
    let mut argv = std::env::args().skip(1);
    while let Some(flag) = argv.next() {
        if flag == "--list" {
            return Ok(Args { targets: TARGETS.iter().collect(), seed, action: Action::List });
        }

        let value = argv.next().unwrap_or_default();
        let number = value.parse::<u64>();
        match (flag.as_str(), number) {
            ("--target", _) => name = value,
            ("--corpus", _) if !value.is_empty() => corpus = Some(PathBuf::from(value)),
            ("--seed", Ok(n)) => seed = n,
            ("--rounds", Ok(n)) => budget = Some(Budget::Rounds(n)),
            ("--seconds", Ok(n)) => budget = Some(Budget::Time(Duration::from_secs(n))),
            _ => return Err(USAGE.into()),
        }
    }
    let targets: Vec<_> = TARGETS.iter().filter(|t| name == "all" || t.name == name).collect();
    if targets.is_empty() {
        let names: Vec<_> = TARGETS.iter().map(|t| t.name).collect();
        return Err(format!("unknown target {name}; available targets: {}", names.join(", ")));
    }
    if let Some(dir) = corpus {
        return Ok(Args { targets, seed, action: Action::WriteCorpus(dir) });
    }
    let budget = match budget.unwrap_or(Budget::Rounds(100_000)) {
        Budget::Time(total) => Budget::Time(total / u32::try_from(targets.len()).unwrap_or(1)),
        rounds => rounds,
    };
    Ok(Args { targets, seed, action: Action::Fuzz(budget) })
}

fn write_corpus(targets: &[&Target], dir: &Path) -> std::io::Result<()> {
    for target in targets {
        let dir = dir.join(target.name);
        std::fs::create_dir_all(&dir)?;
        for (n, input) in (target.corpus)().iter().enumerate() {
            std::fs::write(dir.join(format!("{n:03}")), input)?;
        }
    }
    Ok(())
}

/// Fuzzes the selected targets and prints one line for each. Output of the tools under test is
/// discarded.
fn run(args: &Args, budget: Budget) -> std::io::Result<()> {
    let mut out = File::from(rustix::io::dup(std::io::stdout())?);
    let dev_null = File::options().write(true).open("/dev/null")?;
    let panics = std::env::temp_dir().join(format!("oxetcd-fuzz-{}.panics", std::process::id()));
    rustix::stdio::dup2_stdout(&dev_null)?;
    rustix::stdio::dup2_stderr(&dev_null)?;
    count_panics(File::create(&panics)?);
    writeln!(out, "panics and hangs are logged to {}", panics.display())?;
    writeln!(
        out,
        "{:<20} {:>10} {:>11} {:>10} {:>9}",
        "target", "runs", "accepted", "peak KiB", "slowest"
    )?;
    let mut failed = 0;
    for target in &args.targets {
        match fuzz(target, args.seed, budget) {
            Ok(stats) => print_row(&mut out, target, &stats)?,
            Err(error) => {
                failed += 1;
                writeln!(out, "{error}")?;
            }
        }
    }
    match failed {
        0 => std::fs::remove_file(panics),
        _ => {
            writeln!(out, "{failed} targets failed")?;
            Err(std::io::ErrorKind::Other.into())
        }
    }
}

fn print_row(out: &mut File, target: &Target, stats: &FuzzStats) -> std::io::Result<()> {
    let share = 100 * stats.accepted / stats.rounds.max(1);
    let (kib, ms) = (stats.peak_bytes >> 10, stats.longest.as_millis());
    writeln!(out, "{:<20} {:>10} {share:>10}% {kib:>10} {ms:>6} ms", target.name, stats.rounds)
}
