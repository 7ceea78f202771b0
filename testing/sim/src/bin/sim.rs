//! Command-line interface of the simulator. See [`USAGE`] for the modes and flags.

use sim::cluster::Repro;
use sim::parallel;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const USAGE: &str = "\
usage: sim --seeds FROM..TO [--steps N] [--seconds S] [--at-least N] [--verbose] [--keep-going]
       sim --cluster --seeds FROM..TO [--seconds S] [--at-least N] [--verbose] [--keep-going] \
                     [--shrink S]
                     [--users]
       sim --disasters --seeds FROM..TO [--seconds S] [--at-least N] [--verbose] [--keep-going]
       sim --procedures --seeds FROM..TO [--seconds S] [--at-least N] [--verbose] [--keep-going]
       sim --rules --seeds 0..6
       sim --reads --seeds 0..7
       sim --backups --seeds FROM..TO [--seconds S] [--at-least N] [--verbose] [--keep-going]
       sim --locks --seeds FROM..TO [--seconds S] [--at-least N] [--verbose] [--keep-going]
       sim --memory --seeds FROM..TO [--seconds S] [--at-least N] [--verbose] [--keep-going]
       sim --tenants --seeds FROM..TO [--seconds S] [--at-least N] [--verbose] [--keep-going]
       sim --hangs --seeds FROM..TO [--seconds S] [--at-least N] [--verbose] [--keep-going]
       sim --failovers --seeds FROM..TO [--seconds S] [--at-least N] [--verbose] [--keep-going]
       sim --repro 'PLAN_SEED RUN_SEED OVERRIDE...' [--verbose]
       sim --scenarios [--seeds FROM..TO] [--only NAME] [--verbose]
       sim --mutants [--seeds FROM..TO] [--only NAME] [--shrink S]      (requires the cargo \
                     feature mutants)
       sim --list scenarios|mutants
       sim --sweep SEED|FROM..TO [--steps N] [--stride N] [--seconds S] [--at-least N]
       sim --crash-at OPERATION:lose|random|keep --seeds SEED..SEED+1 [--steps N] [--verbose]

  --seeds FROM..TO   run these seeds with random faults, each twice to check that the traces are \
                     identical
  --cluster          simulate clusters instead of a single member; one seed in 20 is run twice
  --disasters        simulate operator mistakes and correlated faults; one seed in 20 is run twice
  --procedures       simulate generated operator procedures; one seed in 20 is run twice
  --rules            check the integrity and backup rules exhaustively; the seed selects the model
  --reads            check linearizable reads exhaustively; the seed selects the cluster
  --backups          simulate backups and restores; one seed in 20 is run twice
  --locks            simulate locks and elections; one seed in 20 is run twice
  --memory           simulate clients that compete for memory
  --tenants          simulate a hostile tenant and an innocent one, with all features enabled
  --hangs            simulate disks and links that hang or are slow, and check readiness
  --failovers        simulate closed connections, and check which elections they cause
  --users            run only the seeds whose clusters have users and roles
  --mutants          enable each deliberate bug in turn; fail if no seed detects it
  --scenarios        run clusters set up to trigger known etcd bugs; fail if a check fails or a \
                     trigger never occurs
  --list KIND        print the name and the bug of each scenario or mutant
  --shrink S         spend up to S seconds shrinking a failure, then print the reproducer and its \
                     last events
                     (default 60; 0 with --mutants)
  --repro REPRO      replay a reproducer printed by --shrink
  --only NAME        run only this mutant or scenario
  --sweep SEED       perform a short run without random faults, then repeat it with a crash at \
                     each disk
                     operation, in each mode of losing unsynced data
  --crash-at OP:MODE replay one run of a sweep
  --steps N          number of steps per run (default 400; 60 in a sweep)
  --stride N         in a sweep, crash only at every Nth disk operation
  --seconds S        start no more seeds after S seconds
  --at-least N       fail if fewer than N seeds passed or were swept
  --jobs N           number of threads; does not affect the output (default: number of CPUs; 1 \
                     with --verbose)
  --verbose          print every event of each seed's first run
  --keep-going       continue after a seed fails";

/// Default time limit for shrinking a failing run to a smaller reproducer.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of final trace lines to print for a reproducer.
const TAIL_LINES: usize = 60;
/// Every Nth cluster seed is run twice to check determinism.
const RERUN_EVERY: u64 = 20;

struct Args {
    seeds: std::ops::Range<u64>,
    sweep: bool,
    cluster: bool,
    simulation: Option<Simulation>,
    mutants: bool,
    scenarios: bool,
    only: Option<String>,
    crash_at: Option<(u64, disk::Crash)>,
    steps: Option<u64>,
    stride: u64,
    limit: Duration,
    at_least: u64,
    jobs: usize,
    verbose: bool,
    keep_going: bool,
    users: bool,
    shrink_timeout: Option<Duration>,
    repro: Option<Repro>,
    /// The names and bugs that `--list` prints.
    list: Option<Vec<(&'static str, &'static str)>>,
}

impl Args {
    /// Returns whether the mutant or scenario `name` passes the `--only` filter.
    fn is_selected(&self, name: &str) -> bool {
        self.only.as_deref().is_none_or(|only| only == name)
    }
}

fn main() -> ExitCode {
    let args = match parse(std::env::args().skip(1)) {
        Ok(args) => args,
        Err(e) => {
            eprintln!("sim: {e}\n{USAGE}");
            return ExitCode::from(2);
        }
    };

    if let Some(bugs) = &args.list {
        let width = bugs.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        for (name, bug) in bugs {
            println!("{name:width$}  {bug}");
        }
        return ExitCode::SUCCESS;
    }

    let failed = match args {
        Args { crash_at: Some((at, mode)), .. } => replay(&args, at, mode),
        Args { sweep: true, .. } => sweep(&args),
        Args { mutants: true, .. } => mutants(&args),
        Args { scenarios: true, .. } => run_scenarios(&args),
        Args { repro: Some(ref repro), .. } => run_repro(repro, args.verbose),
        Args { cluster: true, .. } => run_clusters(&args),
        Args { simulation: Some((flag, _, run)), .. } => run_episodes(&args, flag, run),
        _ => run_seeds(&args),
    };

    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs seeds in parallel until the time limit and returns the number of failures.
///
/// `on_result` receives the results in seed order and returns whether the seed passed. Stops at the
/// first failure unless `--keep-going` is set.
fn for_each_seed<T: Send>(
    args: &Args,
    run: impl Fn(u64) -> T + Sync,
    mut on_result: impl FnMut(u64, T) -> bool,
) -> u64 {
    let started = Instant::now();
    let seeds = args.seeds.clone().filter(|seed| !args.users || sim::cluster::has_users(*seed));
    let seeds = seeds.take_while(|_| started.elapsed() < args.limit);

    let mut failed = 0;
    parallel::for_each_ordered(args.jobs, seeds, run, |seed, result| {
        let passed = on_result(seed, result);
        failed += u64::from(!passed);
        if passed || args.keep_going { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });

    failed
}

fn run_seeds(args: &Args) -> u64 {
    let steps = args.steps.unwrap_or(400);

    // Check determinism: both runs of a seed must give the same result.
    let run = |seed| {
        let first = sim::world::run(seed, steps, args.verbose);
        let second = sim::world::run(seed, steps, false);
        match (first, second) {
            (Ok(a), Ok(b)) if a == b => Ok(a),
            (Ok(a), Ok(b)) => Err(format!("runs differ: {a:?} and {b:?}")),
            (Err(a), Err(b)) if a != b => Err(format!("runs differ: {a} and {b}")),
            (Err(e), _) | (_, Err(e)) => Err(e),
        }
    };

    let mut done = 0;
    let mut total = sim::world::Report::default();
    let failed = for_each_seed(args, run, |seed, result| {
        match &result {
            Ok(report) => {
                done += 1;
                total.add(report);
            }
            Err(error) => {
                let replay_args = format!("--seeds {seed}..{} --steps {steps}", seed + 1);
                report_failure(&format!("seed {seed}"), error, &replay_args);
            }
        }
        result.is_ok()
    });

    println!("{done} seeds, each run twice: {total}");
    println!("{done} passed, {failed} failed");
    failed + too_few(done, args)
}

/// A simulation's flag, the mutants that it detects, and the function that runs one seed.
type Simulation = (&'static str, &'static [&'static str], RunEpisodes);

const SIMULATIONS: [Simulation; 10] = [
    ("--disasters", sim::disaster::MUTANTS, sim::disaster::run),
    ("--procedures", sim::disaster::PROCEDURE_MUTANTS, sim::disaster::run_procedure),
    ("--rules", &[], sim::rules::run),
    ("--reads", sim::rules::reads::MUTANTS, sim::rules::reads::run),
    ("--backups", sim::backup::MUTANTS, sim::backup::run),
    ("--locks", sim::locks::MUTANTS, sim::locks::run),
    ("--memory", sim::memory::MUTANTS, sim::memory::run),
    ("--tenants", sim::cluster::tenants::MUTANTS, sim::cluster::tenants::run),
    ("--failovers", sim::cluster::failovers::MUTANTS, sim::cluster::failovers::run),
    ("--hangs", sim::cluster::hangs::MUTANTS, sim::cluster::hangs::run),
];

/// The mutants that the exhaustive models must detect, each group with the models to try.
const MODELS: [(Simulation, std::ops::Range<u64>); 5] = [
    (("--rules", sim::rules::DISPUTE_MUTANTS, sim::rules::run), 0..1),
    (("--rules", sim::rules::ELECTION_MUTANTS, sim::rules::run), 1..2),
    (("--rules", sim::rules::BACKUP_MUTANTS, sim::rules::run), 2..3),
    (("--rules", sim::rules::PAIR_MUTANTS, sim::rules::run), 5..6),
    (("--reads", sim::rules::reads::SHARED_MUTANTS, sim::rules::reads::run), 0..7),
];

/// Returns the first seed that detects the mutant (deliberate bug) `name`, and the error it
/// reports. Only random seeds are tried, because the `SCENARIOS` are tailored to known bugs.
fn detect_mutant(args: &Args, name: &'static str) -> Option<(String, String)> {
    // The active mutant is thread-local, so each worker must enable it.
    let enable_mutant =
        || failpoint::mutant::switch_to(Some(name)).expect("the name comes from MUTANTS");

    for ((mode, mutants, run), mut models) in MODELS {
        if !mutants.contains(&name) {
            continue;
        }

        enable_mutant();
        let violation = models.find_map(|model| Some((model, run(model, false).err()?)));
        failpoint::mutant::switch_to(None).expect("disabling mutants cannot fail");

        let (model, error) = violation?;
        if sim::rules::MUTANTS.contains(&name) {
            return Some((format!("{mode} seed {model}"), error));
        }
        println!("| `{name}` | | {mode} seed {model} | {error:.120} |");
    }

    // Some mutants belong to a simulation other than the cluster simulation.
    if let Some((mode, _, run)) = SIMULATIONS.iter().find(|(_, mutants, _)| mutants.contains(&name))
    {
        let (seed, error) = parallel::find_map(args.jobs, args.seeds.clone(), |seed| {
            enable_mutant();
            run(seed, args.verbose).err()
        })?;
        return Some((format!("{mode} seed {seed}"), error.replace('\n', " ")));
    }

    let (seed, error) = parallel::find_map(args.jobs, args.seeds.clone(), |seed| {
        enable_mutant();
        sim::cluster::run(seed, args.verbose).err()
    })?;

    enable_mutant();
    let shrunk = shrink(Repro::from_seed(seed), args.shrink_timeout.unwrap_or_default());
    failpoint::mutant::switch_to(None).expect("disabling mutants cannot fail");

    let mut detected_by = format!("seed {seed}");
    if let Some(shrunk) = shrunk {
        let (events_before, events_after) = shrunk.lines;
        detected_by += &format!(", {events_before} events, {events_after} after shrinking");
    }
    Some((detected_by, error))
}

/// Prints the first seed that detects each mutant, and returns the number of undetected mutants.
fn mutants(args: &Args) -> u64 {
    if !failpoint::mutant::AVAILABLE {
        eprintln!(
            "sim: this build has no mutants: cargo run -p oxetcd-sim --features mutants --bin sim \
             -- --mutants"
        );
        return 1;
    }

    // Mutants are expected to cause panics. Silence them, because each is reported as the seed's
    // error.
    std::panic::set_hook(Box::new(|_| ()));

    let chosen: Vec<_> =
        failpoint::mutant::MUTANTS.iter().filter(|(name, _)| args.is_selected(name)).collect();

    let mut missed = u64::from(chosen.is_empty());
    for (name, description) in chosen {
        match detect_mutant(args, name) {
            Some((detected_by, error)) => {
                let error = error.replace('|', "/");
                println!("| `{name}` | {description} | {detected_by} | {error:.120} |");
            }
            None => {
                missed += 1;
                let seeds = args.seeds.end - args.seeds.start;
                println!("| `{name}` | {description} | not detected in {seeds} seeds | |");
            }
        }
    }

    missed
}

/// Runs the selected scenarios and returns the number of failures. A scenario also fails if its
/// trigger condition never occurs.
fn run_scenarios(args: &Args) -> u64 {
    let chosen: Vec<_> =
        sim::cluster::SCENARIOS.iter().filter(|scenario| args.is_selected(scenario.name)).collect();

    let mut failed = u64::from(chosen.is_empty());
    for scenario in chosen {
        let run = |seed| scenario.run(seed, args.verbose);

        let mut triggered = 0;
        parallel::for_each_ordered(args.jobs, args.seeds.clone(), run, |seed, result| {
            match result {
                Ok(times) => triggered += times,
                Err(error) => {
                    failed += 1;

                    let description = format!("{}, seed {seed}", scenario.name);
                    let replay_args =
                        format!("--scenarios --only {} --seeds {seed}", scenario.name);
                    report_failure(&description, &error, &replay_args);

                    let repro = Repro::from_scenario(scenario, seed);
                    shrink(repro, args.shrink_timeout.unwrap_or(SHRINK_TIMEOUT));
                }
            }
            ControlFlow::Continue(())
        });

        println!("| `{}` | {} | {triggered} |", scenario.name, scenario.bug);
        if triggered == 0 {
            failed += 1;
            eprintln!("{}: the scenario's trigger condition never occurred", scenario.name);
        }
    }

    failed
}

fn run_clusters(args: &Args) -> u64 {
    let run = |seed| {
        let first = sim::cluster::run(seed, args.verbose);

        // Check determinism: a second run of the same seed must give the same result.
        if seed % RERUN_EVERY == 0 {
            let second = sim::cluster::run(seed, false);
            if second != first {
                return Err(format!("runs differ: {first:?} and {second:?}"));
            }
        }

        first
    };

    let mut totals = sim::cluster::Totals::default();
    let failed = for_each_seed(args, run, |seed, result| {
        match &result {
            Ok(report) => totals.add(report),
            Err(error) => {
                let replay_args = format!("--cluster --seeds {seed}..{}", seed + 1);
                report_failure(&format!("seed {seed}"), error, &replay_args);
                shrink(Repro::from_seed(seed), args.shrink_timeout.unwrap_or(SHRINK_TIMEOUT));
            }
        }
        result.is_ok()
    });

    println!("{totals}");
    println!("{} passed, {failed} failed", totals.seeds);
    failed + too_few(totals.seeds, args)
}

/// Runs one seed of a simulation that counts its events.
type RunEpisodes = fn(u64, bool) -> Result<sim::disaster::Report, String>;

/// Runs the seeds of the simulation that `flag` selects, and returns the number of failures.
fn run_episodes(args: &Args, flag: &str, run_seed: RunEpisodes) -> u64 {
    let run = |seed| {
        let first = run_seed(seed, args.verbose);
        if seed % RERUN_EVERY == 0 && run_seed(seed, false) != first {
            return Err("two runs differ".into());
        }
        first
    };

    let mut totals = sim::disaster::Report::new();
    let mut passed = 0;
    let failed = for_each_seed(args, run, |seed, result| match result {
        Ok(report) => {
            passed += 1;
            for (event, count) in report {
                *totals.entry(event).or_default() += count;
            }
            true
        }
        Err(error) => {
            report_failure(&format!("seed {seed}"), &error, &format!("{flag} --seeds {seed}"));
            false
        }
    });

    for (event, count) in totals {
        println!("{event:<64} {count:>8}");
    }
    println!("{passed} passed, {failed} failed");
    failed + too_few(passed, args)
}

/// Prints a failure, the command that replays it, and the git commit.
fn report_failure(description: &str, error: &str, replay_args: &str) {
    eprintln!("{description} failed: {error}");
    eprintln!("replay: cargo run --profile sim -p oxetcd-sim -- {replay_args} --verbose");
    eprintln!("commit: {}", commit());
}

/// Returns the git commit of the working directory, noting any uncommitted changes.
fn commit() -> String {
    let git = |args: &[&str]| {
        let output = std::process::Command::new("git").args(args).output().ok()?;
        if !output.status.success() {
            return None;
        }
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };

    let has_changes = git(&["status", "--porcelain"]).is_some_and(|status| !status.is_empty());
    let head = git(&["rev-parse", "HEAD"]).unwrap_or_else(|| "unknown".into());
    head + if has_changes { ", with uncommitted changes" } else { "" }
}

/// Shrinks a failing run for up to `timeout` and prints the smallest reproducer found.
fn shrink(repro: Repro, timeout: Duration) -> Option<sim::cluster::Shrunk> {
    if timeout.is_zero() {
        return None;
    }

    // Silence panics, which would otherwise be printed for every failing attempt.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| ()));

    let started = Instant::now();
    let shrunk = sim::cluster::shrink(repro, TAIL_LINES, || started.elapsed() >= timeout);
    std::panic::set_hook(hook);

    let shrunk = shrunk?;
    eprintln!("last events of the smallest reproducer:");
    for line in &shrunk.last {
        eprintln!("{line}");
    }

    let (events_before, events_after) = shrunk.lines;
    let (before_us, after_us) = shrunk.duration_us;
    let seconds = |us: u64| us as f64 / 1e6;
    eprintln!(
        "{}\n{} events instead of {}, {:.1} simulated seconds instead of {:.1}\nreplay: cargo run \
         --profile sim -p oxetcd-sim -- --repro '{}' --verbose",
        shrunk.error,
        events_after,
        events_before,
        seconds(after_us),
        seconds(before_us),
        shrunk.repro
    );

    Some(shrunk)
}

fn run_repro(repro: &Repro, verbose: bool) -> u64 {
    match repro.run(verbose) {
        Ok(report) => {
            println!("passed: {report:?}");
            0
        }
        Err(error) => {
            eprintln!("the reproducer failed: {error}");
            1
        }
    }
}

fn sweep(args: &Args) -> u64 {
    let steps = args.steps.unwrap_or(60);
    let run = |seed| sim::sweep::run(seed, steps, args.stride);

    let mut done = 0;
    let mut runs = 0;
    let mut operations = 0;
    let failed = for_each_seed(args, run, |seed, result| {
        match &result {
            Ok(report) => {
                done += 1;
                runs += report.runs;
                operations += report.operations;
            }
            Err(error) => {
                let replay_args =
                    format!("--crash-at OP:MODE --seeds {seed}..{} --steps {steps}", seed + 1);
                report_failure(&format!("sweep of seed {seed}"), error, &replay_args);
            }
        }
        result.is_ok()
    });

    println!(
        "{done} seeds swept: {operations} disk operations, {runs} runs with an injected crash"
    );
    failed + too_few(done, args)
}

/// Returns 1 (a failure) if fewer seeds ran than `--at-least` requires, and 0 otherwise.
fn too_few(done: u64, args: &Args) -> u64 {
    let is_too_few = done < args.at_least;
    if is_too_few {
        eprintln!("sim: only {done} seeds ran, but --at-least requires {}", args.at_least);
    }
    u64::from(is_too_few)
}

fn replay(args: &Args, at: u64, mode: disk::Crash) -> u64 {
    let steps = args.steps.unwrap_or(60);
    match sim::world::run_with_crash(args.seeds.start, steps, Some(at), mode, args.verbose) {
        Ok(report) => {
            println!("passed: {report}");
            0
        }
        Err(e) => {
            eprintln!("seed {} failed: {e}\ncommit: {}", args.seeds.start, commit());
            1
        }
    }
}

fn parse(mut args: impl Iterator<Item = String>) -> Result<Args, String> {
    let mut parsed = Args {
        seeds: 0..100,
        sweep: false,
        cluster: false,
        simulation: None,
        mutants: false,
        scenarios: false,
        only: None,
        crash_at: None,
        steps: None,
        stride: 1,
        limit: Duration::MAX,
        at_least: 0,
        jobs: parallel::cpu_count(),
        verbose: false,
        keep_going: false,
        users: false,
        shrink_timeout: None,
        repro: None,
        list: None,
    };

    while let Some(flag) = args.next() {
        let mut value = || args.next().ok_or(format!("{flag} needs a value"));
        let simulation = SIMULATIONS.into_iter().find(|(name, ..)| *name == flag);

        match flag.as_str() {
            "--seeds" => parsed.seeds = range(&value()?)?,
            "--mutants" => parsed.mutants = true,
            "--scenarios" => parsed.scenarios = true,
            "--only" => parsed.only = Some(value()?),
            "--cluster" => parsed.cluster = true,
            _ if simulation.is_some() => parsed.simulation = simulation,
            "--sweep" => {
                parsed.seeds = range(&value()?)?;
                parsed.sweep = true;
            }
            "--crash-at" => parsed.crash_at = Some(crash(&value()?)?),
            "--steps" => parsed.steps = Some(number(&value()?)?),
            "--stride" => parsed.stride = number(&value()?)?,
            "--seconds" => parsed.limit = Duration::from_secs(number(&value()?)?),
            "--at-least" => parsed.at_least = number(&value()?)?,
            "--jobs" => parsed.jobs = number(&value()?)? as usize,
            "--verbose" => parsed.verbose = true,
            "--keep-going" => parsed.keep_going = true,
            "--users" => parsed.users = true,
            "--shrink" => parsed.shrink_timeout = Some(Duration::from_secs(number(&value()?)?)),
            "--repro" => parsed.repro = Some(value()?.parse()?),
            "--list" => parsed.list = Some(bugs_of(&value()?)?),
            other => return Err(format!("unknown flag {other}")),
        }
    }

    // Use one thread with `--verbose`, because interleaved traces are unreadable.
    if parsed.verbose {
        parsed.jobs = 1;
    }

    Ok(parsed)
}

/// Returns the name and the bug of each scenario or of each mutant.
fn bugs_of(kind: &str) -> Result<Vec<(&'static str, &'static str)>, String> {
    match kind {
        "scenarios" => Ok(sim::cluster::SCENARIOS.iter().map(|s| (s.name, s.bug)).collect()),
        "mutants" => Ok(failpoint::mutant::MUTANTS.to_vec()),
        other => Err(format!("--list takes scenarios or mutants, not {other}")),
    }
}

fn range(text: &str) -> Result<std::ops::Range<u64>, String> {
    match text.split_once("..") {
        Some((from, to)) => Ok(number(from)?..number(to)?),
        None => number(text).map(|n| n..n + 1),
    }
}

fn crash(text: &str) -> Result<(u64, disk::Crash), String> {
    let (at, mode) = text.split_once(':').ok_or("--crash-at takes OPERATION:MODE")?;
    let mode = match mode {
        "lose" => disk::Crash::Lose,
        "random" => disk::Crash::Random,
        "keep" => disk::Crash::Keep,
        other => return Err(format!("unknown mode {other}")),
    };

    Ok((number(at)?, mode))
}

fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|e| format!("{text}: {e}"))
}
