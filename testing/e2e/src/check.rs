//! Checks that `etcd --check-config` predicts the outcome of each start in the test suite.
//!
//! With `OXETCD_CHECK_CONFIG=1`, the harness runs the check before every start of oxetcd, with the
//! same command, environment and files. The stage `check-config` of `.ci/full` sets it.

use crate::paths::{env_count, oxetcd_binary};
use crate::process::text;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus};

/// Logged once a start has done all that the check covers.
const HAS_STARTED: &str = "now serving peer/client/metrics";

/// Parts of the errors that come from what the check must not do, or from other members. Those may
/// start or stop between the check and the start.
const UNPREDICTABLE: &[&str] = &[
    // Binding and locking.
    "listen tcp",
    "listen unix",
    "is locked",
    "another process",
    // Other members.
    "cannot fetch cluster info",
    "error validating peerURLs",
    "found data inconsistency with peers",
    "has already been bootstrapped",
    "incompatible with current running cluster",
    "too many learner members in cluster",
];

/// The result of the check for one start.
#[derive(Debug)]
pub(crate) struct Prediction {
    will_start: bool,
    output: String,
}

impl Prediction {
    /// Runs the check for the command `start`, if that starts an oxetcd member.
    pub fn of(start: &Command) -> Option<Prediction> {
        if env_count("OXETCD_CHECK_CONFIG", 0) == 0 {
            return None;
        }

        let mut words: Vec<_> = [start.get_program()].into_iter().chain(start.get_args()).collect();
        let server = words.iter().position(|word| *word == oxetcd_binary())?;
        let flags: Vec<_> = words[server + 1..].iter().map(|word| word.to_string_lossy()).collect();
        if !flags.iter().all(|flag| is_repeatable(flag)) {
            return None;
        }

        words.insert(server + 1, "--check-config".as_ref());
        let mut check = Command::new(words[0]);
        check.args(&words[1..]).current_dir(start.get_current_dir().unwrap_or(Path::new(".")));
        for (name, value) in start.get_envs() {
            match value {
                // A failpoint would pause or crash the check.
                Some(_) if name.to_string_lossy().starts_with("GOFAIL") => return None,
                // The test expects exactly one process to contact its fake peer.
                Some(_) if name == "OXETCD_SKIP_CHECK" => return None,
                Some(value) => check.env(name, value),
                None => check.env_remove(name),
            };
        }

        let output = check.output().expect("cannot run the check");
        let will_start = matches!(output.status.code(), Some(0 | 3));
        Some(Prediction { will_start, output: text(&output.stdout) + &text(&output.stderr) })
    }

    /// Asserts that the start with this `log` and exit `status` went as predicted.
    pub fn verify(&self, log: &str, status: Option<ExitStatus>) {
        let has_failed = status.and_then(|status| status.code()).is_some_and(|code| code != 0);
        let Prediction { will_start, output } = self;
        let is_excused = |text: &str| UNPREDICTABLE.iter().any(|part| text.contains(part));

        let is_wrong = match log.contains(HAS_STARTED) {
            // A key index that is too large stops writes, but not the start.
            true => !will_start && !is_excused(output) && !output.contains("NOSPACE"),
            false => {
                let last_line = log.lines().next_back().unwrap_or_default();
                let is_partial =
                    output.contains("was not checked") || output.contains("from a peer");
                *will_start && has_failed && !is_partial && !is_excused(last_line)
            }
        };
        assert!(
            !is_wrong,
            "--check-config has printed:\n{output}\nbut the start has logged:\n{log}"
        );
    }
}

/// Returns whether an argument can be given to the check and then to a start. That excludes
/// subcommands, and pipes, which can be read only once.
fn is_repeatable(argument: &str) -> bool {
    let path = Path::new(argument.rsplit('=').next().unwrap_or_default());
    let is_pipe = path.starts_with("/dev") && !path.starts_with("/dev/shm")
        || path.metadata().is_ok_and(|file| file.file_type().is_fifo());

    !is_pipe && !["gateway", "grpc-proxy", "--check-config"].contains(&argument)
}
