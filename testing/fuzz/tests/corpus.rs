//! Replays the seed inputs and regressions of every fuzz target. This is the only test in its
//! binary, because memory usage, output and the panic hook belong to the whole process.

use oxetcd_fuzz::{TARGETS, Target};
use rustix::stdio::{dup2_stderr, dup2_stdout};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::sync::mpsc;
use std::time::Duration;

/// An input that runs longer than this counts as a hang, as in `.ci/libfuzzer`.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Discards stdout and stderr until dropped. The tools under test write to them directly, so the
/// test harness does not capture their output.
struct Silence {
    stdout: File,
    stderr: File,
}

impl Silence {
    fn begin() -> io::Result<Silence> {
        let stdout = rustix::io::dup(io::stdout())?.into();
        let stderr = rustix::io::dup(io::stderr())?.into();

        let dev_null = File::options().write(true).open("/dev/null")?;
        dup2_stdout(&dev_null)?;
        dup2_stderr(&dev_null)?;
        Ok(Silence { stdout, stderr })
    }

    /// Makes a panic on any thread print `context` to the original stderr and end the process.
    /// Otherwise, panics in Tokio tasks would go unnoticed.
    fn exit_on_panic(&self, context: String) {
        let stderr = self.stderr.try_clone().expect("failed to duplicate stderr");
        std::panic::set_hook(Box::new(move |info| {
            let backtrace = std::backtrace::Backtrace::force_capture();
            let _ = writeln!(&stderr, "{context}: {info}\n{backtrace}");
            std::process::exit(1);
        }));
    }
}

impl Drop for Silence {
    fn drop(&mut self) {
        dup2_stdout(&self.stdout).expect("failed to restore stdout");
        dup2_stderr(&self.stderr).expect("failed to restore stderr");
    }
}

/// Runs one input with a timeout, and returns whether the decoder accepted it.
fn replay(target: &'static Target, input: Vec<u8>) -> bool {
    let (sender, accepted) = mpsc::channel();
    std::thread::spawn(move || sender.send(target.check(&input)));
    accepted.recv_timeout(HANG_TIMEOUT).expect("the target should not hang")
}

#[test]
fn targets_accept_their_seeds_and_survive_their_regressions() {
    let names: BTreeSet<&str> = TARGETS.iter().map(|target| target.name).collect();
    assert_eq!(names.len(), TARGETS.len(), "target names should be unique");

    let silence = Silence::begin().expect("failed to redirect the output");
    for target in TARGETS {
        silence.exit_on_panic(format!("{}: building the seed inputs", target.name));
        let seeds = (target.corpus)();
        assert!(!seeds.is_empty(), "every target needs a seed input");

        for (n, input) in seeds.into_iter().enumerate() {
            silence.exit_on_panic(format!("{}: seed input {n}", target.name));
            assert!(replay(target, input), "the input was rejected");
        }

        for (n, input) in target.regressions().enumerate() {
            silence.exit_on_panic(format!("{}: regression input {n}", target.name));
            replay(target, input);
        }
    }
}
