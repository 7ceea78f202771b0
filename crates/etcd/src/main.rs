//! The `etcd` program.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic on a closed pipe"))]

use etcd::arch;
use etcd::commands;
use etcd::config::{self, Asked, Config, Failure, Loaded};
use etcd::driver::End;
use etcd::logging::{self, Level, Note, Settings};
use etcd::signals;
use server::member::Verify;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const MISUSE: u8 = 2;
/// Exit code after a panic, the same as the Go runtime's.
const PANIC: i32 = 2;

fn main() -> ExitCode {
    let words: Vec<String> = match std::env::args_os().map(std::ffi::OsString::into_string).collect() {
        Ok(words) => words,
        Err(word) => return misuse(&format!("argument {word:?} is not UTF-8")),
    };
    if let Err(e) = signals::take() {
        cobra::tell(format!("etcd: cannot set signal handlers: {e}"));
        return ExitCode::FAILURE;
    }
    // Skip variables that are not UTF-8, because they cannot be etcd settings.
    let mut env: Vec<(String, String)> =
        std::env::vars_os().filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?))).collect();
    let told = match check_arch(&mut env) {
        Ok(told) => told,
        Err(refused) => {
            logging::start(&Settings::default()).expect("logging to stderr cannot fail to initialize");
            refused.log();
            return ExitCode::FAILURE;
        }
    };
    let args = words.get(1..).unwrap_or_default();
    if let Some("gateway" | "grpc-proxy") = args.first().map(String::as_str) {
        return ExitCode::from(cobra::run(&commands::PROGRAM, args.iter().map(Into::into).collect()));
    }
    #[cfg(feature = "failpoints")]
    if let Err(e) = failpoint::start() {
        print(&format!("{e}\n"));
        return ExitCode::FAILURE;
    }
    let verify = take_verify(&mut env);
    match config::load(args, &env) {
        Asked::Version => print(&version()),
        Asked::Help => {
            cobra::tell(config::USAGE);
            print(&config::flags_help())
        }
        Asked::Misuse(text) => misuse(&text),
        Asked::Run(mut loaded) => {
            loaded.notes.splice(0..0, told);
            run(*loaded, verify)
        }
    }
}

/// Checks that the CPU architecture is supported. Removes `ETCD_UNSUPPORTED_ARCH` from `env` if it was used, so that it is not reported as unrecognized.
fn check_arch(env: &mut Vec<(String, String)>) -> Result<Option<Note>, Note> {
    let given = env.iter().position(|(name, _)| name == "ETCD_UNSUPPORTED_ARCH");
    let told = arch::check(arch::here(), given.map(|at| env[at].1.as_str()))?;
    if let (Some(_), Some(at)) = (&told, given) {
        env.remove(at);
    }
    Ok(told)
}

/// Parses `ETCD_VERIFY` and removes it from `env`. An invalid value is left in place, to be reported as an unrecognized variable.
fn take_verify(env: &mut Vec<(String, String)>) -> Verify {
    let found = env.iter().enumerate().filter(|(_, (name, _))| name == Verify::VARIABLE);
    match found.into_iter().find_map(|(at, (_, value))| Some((at, Verify::parse(value)?))) {
        Some((at, verify)) => {
            env.remove(at);
            verify
        }
        None => Verify::default(),
    }
}

/// Prints to stdout. If the pipe is closed, the process is terminated by SIGPIPE, like a Go program.
fn print(text: &str) -> ExitCode {
    if cobra::print(text).is_err() {
        cobra::tell("etcd: cannot write to standard output");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn misuse(text: &str) -> ExitCode {
    cobra::tell(format!("{text}\n{}", config::USAGE));
    ExitCode::from(MISUSE)
}

/// Returns the `--version` output: Go etcd's four lines, followed by the oxetcd version.
fn version() -> String {
    let (os, arch) = (std::env::consts::OS, arch::here());
    format!(
        "etcd Version: {}\nGit SHA: {}\nGo Version: {}\nGo OS/Arch: {os}/{arch}\noxetcd {}\n",
        api::version::SERVER,
        "Not provided (this is oxetcd)",
        "none (this is oxetcd, in Rust)",
        env!("CARGO_PKG_VERSION")
    )
}

fn run(loaded: Loaded, verify: Verify) -> ExitCode {
    let Loaded { config, mut notes, mut failure } = loaded;
    if failure.is_none() {
        failure = start_log(&config).err();
    }
    match failure {
        Some(Failure::Misuse(text)) => return misuse(&text),
        // The configured logger is not available, so report the error on stderr.
        Some(_) => logging::start(&Settings::default()).expect("logging to stderr cannot fail to initialize"),
        None => failure = config::validate(&config, &mut notes).err().map(Failure::Verify),
    }
    std::panic::set_hook(Box::new(panicked));
    notes.into_iter().for_each(|note| note.log());
    if let Some(failure) = failure {
        return refuse(failure);
    }
    Note::new(Level::Info, "Running: ").with("args", rpc::command_line()).log();
    match etcd::driver::run(&config, verify) {
        Ok(End::Signal(signal)) => leave(signal),
        // Exit successfully so that a supervisor does not restart a member that was removed from its cluster.
        Ok(End::Removed) => ExitCode::SUCCESS,
        Err(why) => {
            Note::new(Level::Fatal, "failed to start etcd").text("error", &why.to_string()).log();
            ExitCode::FAILURE
        }
    }
}

/// Logs a panic from any thread and exits, because the server cannot run correctly without that thread.
fn panicked(panic: &std::panic::PanicHookInfo<'_>) {
    let stack = std::backtrace::Backtrace::force_capture().to_string();
    let note = Note::new(Level::Panic, "the server panicked and is exiting; please report this bug with the preceding log");
    note.text("error", &panic.to_string()).text("stacktrace", &stack).log();
    std::process::exit(PANIC);
}

fn start_log(config: &Config) -> Result<(), Failure> {
    logging::start(&config::log_settings(config)?).map_err(Failure::Verify)
}

fn refuse(failure: Failure) -> ExitCode {
    match failure {
        Failure::Verify(text) => Note::new(Level::Warn, "failed to verify flags").text("error", &text).log(),
        Failure::Conflict { variable } => {
            Note::new(Level::Fatal, Failure::CONFLICT).text("environment-variable", &variable).log();
        }
        Failure::Print(text) | Failure::Misuse(text) => cobra::tell(text),
    }
    ExitCode::FAILURE
}

/// Re-raises the shutdown signal so that a shell or supervisor sees which signal stopped the member. PID 1 exits normally instead. So does the PGO-instrumented build (`xtask train`), which would otherwise not write its profile.
fn leave(signal: i32) -> ExitCode {
    if std::process::id() != 1
        // `black_box` keeps the control flow the same in instrumented and optimized builds, so that the PGO profile matches.
        && std::hint::black_box(option_env!("OXETCD_BUILD_COUNTS")).is_none()
        && let Err(e) = signal_hook::low_level::emulate_default_handler(signal)
    {
        cobra::tell(format!("etcd: failed to re-raise signal {signal}: {e}"));
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Environment variable that is set when the test runs as a child process of itself.
    const INSIDE: &str = "OXETCD_TEST_INSIDE";

    #[test]
    fn a_fault_is_told_in_the_log_and_ends_the_process() {
        if std::env::var_os(INSIDE).is_some() {
            logging::start(&Settings::default()).expect("logging to stderr cannot fail to initialize");
            std::panic::set_hook(Box::new(panicked));
            // Panic on a background thread.
            let outcome = std::thread::spawn(|| panic!("injected panic")).join();
            panic!("process survived the panic: {outcome:?}");
        }
        let test = std::env::current_exe().expect("failed to locate the test binary");
        let name = "tests::panic_is_logged_and_exits_process";
        let mut child = Command::new(test);
        let output = child.args([name, "--exact", "--nocapture"]).env(INSIDE, "1").output().expect("failed to run the child process");
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(PANIC), "{said}");
        let line = said.lines().find(|line| line.starts_with("{\"level\":\"panic\"")).expect("no panic record was logged");
        assert!(line.contains("injected panic") && line.contains("\"stacktrace\":"), "{line}");
    }
}
