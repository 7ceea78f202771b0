//! The command line.

mod compare;
mod kubernetes;
mod target;

use crate::args::ParsedArgs;
use crate::stages::StagePlan;
use cli::{Call, Command, Exit, Flag, Kind, Program, RepeatError};

/// The commands and flags of `oxetcd-bench`.
pub static PROGRAM: Program = Program {
    root: Command {
        usage: "oxetcd-bench",
        short: "A load generator for the etcd API",
        persistent: &[
            Flag::switch("stages", "report the cost of each stage of an oxetcd member"),
            Flag::new(
                "perf-event",
                Kind::Text,
                "",
                "perf event that --stages also counts, such as instructions",
            ),
        ],
        commands: &[COMPARE, KUBERNETES],
        ..Command::EMPTY
    },
    groups: &[],
    help_footer: "",
    repeats_errors: RepeatError::Never,
    removed: &[],
};

const COMPARE: Command = Command {
    usage: "compare",
    short: "Compare two servers in alternating runs and report medians and ratios",
    flags: compare::FLAGS,
    exact_args: Some(0),
    run: Some(|call| run(call, compare::FLAGS, compare::run)),
    ..Command::EMPTY
};

const KUBERNETES: Command = Command {
    usage: "kubernetes",
    short: "Check whether an empty etcd sustains the load of a Kubernetes cluster",
    flags: kubernetes::FLAGS,
    exact_args: Some(0),
    run: Some(|call| run(call, kubernetes::FLAGS, kubernetes::run)),
    ..Command::EMPTY
};

type CommandError = Box<dyn std::error::Error>;
type CommandResult = Result<(), CommandError>;

fn run(call: &Call, flags: &[Flag], command: fn(&ParsedArgs) -> CommandResult) -> Result<(), Exit> {
    let parsed = ParsedArgs::new(flags, call.parsed.clone()).map_err(Exit::error)?;

    crate::affinity::raise_file_limit();
    command(&parsed).map_err(Exit::error)
}

fn stage_plan(parsed: &ParsedArgs) -> StagePlan {
    let perf_event = parsed.text("perf-event").to_owned();
    StagePlan { enabled: parsed.is_true("stages") || !perf_event.is_empty(), perf_event }
}
