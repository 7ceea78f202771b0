//! The `etcd` program.
#![cfg_attr(
    not(test),
    deny(
        clippy::print_stdout,
        clippy::print_stderr,
        reason = "the print macros panic on a closed pipe"
    )
)]

mod banner;
mod signals;

use member::Verify;
use proxy::commands;
use server::arch;
use server::config::{self, Config, Invocation, LoadError, LoadedConfig};
use server::logging::{self, Level, LogRecord, Settings};
use server::runtime::{ExitReason, Host, Lifecycle};
use server::systemd::{Notifier, Startup};
use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "jemalloc reads its options from an exported symbol")]
// SAFETY: jemalloc declares this symbol as a weak `const char *` for programs to override, and the
// string is NUL-terminated.
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &u8 = &oxetcd_pprof::JEMALLOC_OPTIONS.to_bytes_with_nul()[0];

const EXIT_USAGE: u8 = 2;
/// Exit code after a panic, the same as the Go runtime's.
const EXIT_PANIC: i32 = 2;

fn main() -> ExitCode {
    platform::disable_huge_pages();
    std::panic::set_hook(Box::new(panic_hook));

    let code = run_command();
    logging::flush();
    code
}

fn run_command() -> ExitCode {
    let argv: Vec<String> = match std::env::args_os().map(std::ffi::OsString::into_string).collect()
    {
        Ok(argv) => argv,
        Err(arg) => return usage_error(&format!("argument {arg:?} is not UTF-8")),
    };

    if let Err(e) = signals::install() {
        cli::eprint_line(format!("etcd: cannot set signal handlers: {e}"));
        return ExitCode::FAILURE;
    }
    if let Err(e) = platform::raise_file_limit() {
        cli::eprint_line(format!("etcd: failed to raise the soft limit of file descriptors: {e}"));
    }

    // A setting whose value is changed by this conversion is refused when it is read.
    let to_text = |text: OsString| text.to_string_lossy().into_owned();
    let mut env: Vec<(String, String)> =
        std::env::vars_os().map(|(name, value)| (to_text(name), to_text(value))).collect();
    let arch_record = match check_arch(&mut env) {
        Ok(arch_record) => arch_record,
        Err(error) => {
            logging::init(&Settings::default())
                .expect("logging to stderr cannot fail to initialize");
            error.log();
            return ExitCode::FAILURE;
        }
    };

    let args = argv.get(1..).unwrap_or_default();
    if let Some("gateway" | "grpc-proxy") = args.first().map(String::as_str) {
        let proxy_args = args.iter().map(Into::into).collect();
        return ExitCode::from(cli::run(&commands::PROGRAM, proxy_args));
    }

    failpoint::set_panic_printer(|line| {
        logging::eprint_line(line);
        logging::flush();
    });
    if let Err(e) = failpoint::start() {
        let _ = print(&format!("{e}\n"));
        return ExitCode::FAILURE;
    }

    let verify = take_verify(&mut env);
    match config::load(args, &env) {
        Invocation::Version => print(&version()),
        Invocation::Help => {
            cli::eprint_line(config::USAGE);
            print(&config::flags_help())
        }
        Invocation::UsageError(text) => usage_error(&text),
        Invocation::Run(mut loaded) => {
            // The architecture check ran first, so its record is logged first.
            loaded.logs.splice(0..0, arch_record);
            run(*loaded, verify)
        }
        Invocation::Check(loaded) => check(*loaded, verify),
    }
}

/// Runs `--check-config` and prints its report.
fn check(loaded: LoadedConfig, verify: Verify) -> ExitCode {
    let thread = server::runtime::thread("check".into());
    let running = thread.spawn(move || server::runtime::check::run(loaded, verify));

    let Ok(Ok(report)) = running.map(std::thread::JoinHandle::join) else {
        cli::eprint_line("etcd: cannot start a thread");
        return ExitCode::FAILURE;
    };
    match print(&report.to_string()) {
        ExitCode::SUCCESS => ExitCode::from(report.exit_code()),
        failure => failure,
    }
}

/// Checks that the CPU architecture is supported. Removes `ETCD_UNSUPPORTED_ARCH` from `env` if it
/// was used, so that it is not reported as unrecognized.
fn check_arch(env: &mut Vec<(String, String)>) -> Result<Option<LogRecord>, LogRecord> {
    let position = env.iter().position(|(name, _)| name == "ETCD_UNSUPPORTED_ARCH");
    let value = position.and_then(|index| env.get(index)).map(|(_, value)| value.as_str());
    let arch_record = arch::check(arch::current(), value)?;

    if arch_record.is_some()
        && let Some(index) = position
    {
        env.remove(index);
    }
    Ok(arch_record)
}

/// Parses `ETCD_VERIFY` and removes it from `env`. An invalid value is left in place, to be
/// reported as an unrecognized variable.
fn take_verify(env: &mut Vec<(String, String)>) -> Verify {
    for (index, (name, value)) in env.iter().enumerate() {
        if name == Verify::ENV_VAR
            && let Some(verify) = Verify::parse(value)
        {
            env.remove(index);
            return verify;
        }
    }
    Verify::default()
}

/// Prints to stdout. If the pipe is closed, the process is terminated by SIGPIPE, like a Go
/// program.
fn print(text: &str) -> ExitCode {
    if cli::print(text).is_err() {
        cli::eprint_line("etcd: cannot write to standard output");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn usage_error(text: &str) -> ExitCode {
    cli::eprint_line(format!("{text}\n{}", config::USAGE));
    ExitCode::from(EXIT_USAGE)
}

/// Returns the `--version` output: Go etcd's four lines. Only the first may contain "etcd", because
/// scripts select it with `grep etcd`. The oxetcd version therefore appears as `ox X.Y.Z`.
fn version() -> String {
    let os = platform::GOOS;
    let arch = arch::current();
    format!(
        "etcd Version: {}\nGit SHA: Not provided (ox {})\nGo Version: none (Rust)\n\
         Go OS/Arch: {os}/{arch}\n",
        api::version::SERVER,
        env!("CARGO_PKG_VERSION")
    )
}

/// Connects the member to signals, to systemd and to the terminal.
#[derive(Clone, Default)]
struct Process {
    lifecycle: Lifecycle,
    /// The signal that stopped the member.
    signal: Arc<OnceLock<i32>>,
    /// Set if systemd supervises the process.
    systemd: Option<Notifier>,
    /// Learns that the member is ready, if a person has started it.
    banner: Option<mpsc::Sender<()>>,
}

impl Process {
    fn report(&self, stage: Startup) {
        if let Some(systemd) = &self.systemd {
            systemd.report_stage(stage);
        }
    }
}

impl Host for Process {
    /// Waits for the lock like Go etcd, because a container may overlap with its predecessor.
    fn before_opening(&self, path: &std::path::Path) {
        // The member reports any other error when it opens the file.
        let Ok(file) = std::fs::File::open(path) else { return };

        if matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
            tracing::warn!(
                path = %path.display(),
                "db file is flocked by another process, or taking too long"
            );
            let _ = file.lock();
        }
    }

    fn before_serving(&self) -> std::io::Result<()> {
        self.report(Startup::AwaitingCluster);

        let process = self.clone();
        signals::on_termination(move |signal, name| {
            if process.signal.set(signal).is_ok() {
                tracing::info!(signal = name, "received signal; shutting down");
                process.lifecycle.stop();
            }
        });
        Ok(())
    }

    fn on_ready(&self) {
        self.report(Startup::Ready);

        if let Some(banner) = &self.banner {
            let _ = banner.send(());
        }
    }

    fn before_recovery(&self) {
        self.report(Startup::Booting);
    }

    fn liveness_interval(&self) -> Option<Duration> {
        self.systemd.as_ref().map(Notifier::interval)
    }

    fn on_live(&self, has_leader: bool) {
        if let Some(systemd) = &self.systemd {
            systemd.report_live(has_leader);
        }
    }
}

fn run(loaded: LoadedConfig, verify: Verify) -> ExitCode {
    let LoadedConfig { config, mut logs, mut failure, .. } = loaded;

    // Set up logging first, because both the loader's records and its failure must be logged.
    if failure.is_none() {
        failure = init_logging(&config).err();
    }
    match failure {
        Some(LoadError::Usage(text)) => return usage_error(&text),
        // The configured logger is not available, so report the error on stderr.
        Some(_) => logging::init(&Settings::default())
            .expect("logging to stderr cannot fail to initialize"),
        None => failure = config::validate(&config, &mut logs).err().map(LoadError::Verify),
    }

    for record in logs {
        record.log();
    }
    if let Some(failure) = failure {
        return report_load_error(failure);
    }

    LogRecord::new(Level::Info, "Running: ").with("args", cli::command_line()).log();
    let process = Process {
        systemd: Notifier::start(),
        banner: banner::start(&config),
        ..Process::default()
    };
    let host = Arc::new(process.clone());

    // Ask now, because the path is lost once a package upgrade has replaced the file.
    let program = std::env::current_exe();
    match server::runtime::run(config, verify, &process.lifecycle, host) {
        Ok(ExitReason::Failed(_)) => ExitCode::FAILURE,
        Ok(ExitReason::NeedsRepair(_)) => restart(program, &process),
        Ok(ExitReason::Requested) => match process.signal.get() {
            Some(signal) => exit_with_signal(*signal),
            None => ExitCode::SUCCESS,
        },
        // Exit successfully so that a supervisor does not restart a member that was removed from
        // its cluster.
        Ok(ExitReason::Removed) => ExitCode::SUCCESS,
        Err(error) => {
            LogRecord::new(Level::Fatal, "failed to start etcd")
                .with_str("error", &error.to_string())
                .log();
            ExitCode::FAILURE
        }
    }
}

/// Replaces this process with a new one that has the same arguments and process ID, so that no
/// supervisor is needed. Returns only if that fails, or if a signal has requested a shutdown.
fn restart(program: std::io::Result<PathBuf>, process: &Process) -> ExitCode {
    LogRecord::new(Level::Warn, "restarting to repair the database").log();
    logging::flush();

    if let Some(signal) = process.signal.get() {
        return exit_with_signal(*signal);
    }

    // If the program has been deleted or is being replaced, Linux still has the running one.
    let Err(error) = program.and_then(exec).or_else(|_| exec("/proc/self/exe".into()));
    LogRecord::new(Level::Fatal, "failed to restart; start the member again to repair it")
        .with_str("error", &error.to_string())
        .log();
    ExitCode::FAILURE
}

/// Executes `program` with this process's arguments. `Command::exec` would stop ignoring SIGPIPE
/// first, and a thread that writes to a closed connection at that moment would kill the
/// process.
fn exec(program: PathBuf) -> std::io::Result<!> {
    let to_c_string = |text: OsString| CString::new(text.into_vec());
    let program = to_c_string(program.into())?;
    let args: Vec<CString> = std::env::args_os().map(to_c_string).collect::<Result<_, _>>()?;

    nix::unistd::execv(&program, &args).map_err(Into::into)
}

/// Logs a panic from any thread and exits, because the server cannot run correctly without that
/// thread.
fn panic_hook(panic: &std::panic::PanicHookInfo<'_>) {
    // This has an effect only if the panic precedes the configured logger.
    let _ = logging::init(&Settings::default());

    let stack = std::backtrace::Backtrace::force_capture().to_string();
    let record = LogRecord::new(
        Level::Panic,
        "the server panicked and is exiting; please report this bug with the preceding log",
    );
    record.with_str("error", &panic.to_string()).with_str("stacktrace", &stack).log();

    logging::flush();
    std::process::exit(EXIT_PANIC);
}

fn init_logging(config: &Config) -> Result<(), LoadError> {
    logging::init(&config::log_settings(config)?).map_err(LoadError::Verify)
}

fn report_load_error(failure: LoadError) -> ExitCode {
    match failure {
        LoadError::Verify(text) => {
            LogRecord::new(Level::Warn, "failed to verify flags").with_str("error", &text).log()
        }
        LoadError::Conflict { variable } => {
            LogRecord::new(Level::Fatal, LoadError::CONFLICT)
                .with_str("environment-variable", &variable)
                .log();
        }
        LoadError::Print(text) | LoadError::Usage(text) => logging::eprint_line(&text),
    }
    ExitCode::FAILURE
}

/// Re-raises the shutdown signal so that a shell or supervisor sees which signal stopped the
/// member. PID 1 exits normally instead. So does the PGO-instrumented build (`xtask train`), which
/// would otherwise not write its profile.
fn exit_with_signal(signal: i32) -> ExitCode {
    if std::process::id() == 1 {
        return ExitCode::SUCCESS;
    }

    // `OXETCD_BUILD_COUNTS` marks the build that collects the profile for profile-guided
    // optimization. `black_box` keeps this branch in both that build and the optimized one, so
    // that the profile matches the code.
    if std::hint::black_box(option_env!("OXETCD_BUILD_COUNTS")).is_some() {
        return ExitCode::SUCCESS;
    }

    logging::flush();
    if let Err(e) = signal_hook::low_level::emulate_default_handler(signal) {
        logging::eprint_line(&format!("etcd: failed to re-raise signal {signal}: {e}"));
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Environment variable that tells the panic test that it is running in the child process it
    /// spawned, where it should panic.
    const CHILD_ENV: &str = "OXETCD_TEST_INSIDE";

    #[test]
    fn panic_is_logged_and_exits_process() {
        if std::env::var_os(CHILD_ENV).is_some() {
            logging::init(&Settings::default())
                .expect("logging to stderr cannot fail to initialize");
            std::panic::set_hook(Box::new(panic_hook));
            // Panic on a background thread.
            let result = std::thread::spawn(|| panic!("injected panic")).join();
            panic!("process survived the panic: {result:?}");
        }

        let test = std::env::current_exe().expect("failed to locate the test binary");
        let name = "tests::panic_is_logged_and_exits_process";
        let mut child = Command::new(test);
        let output = child
            .args([name, "--exact", "--nocapture"])
            .env(CHILD_ENV, "1")
            .output()
            .expect("failed to run the child process");

        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(EXIT_PANIC), "{stderr}");
        let line = stderr
            .lines()
            .find(|line| line.starts_with("{\"level\":\"panic\""))
            .expect("no panic record was logged");
        assert!(line.contains("injected panic") && line.contains("\"stacktrace\":"), "{line}");
    }
}
