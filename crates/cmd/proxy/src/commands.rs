//! Subcommands of `etcd`. They are parsed with cobra's syntax, whereas the server's flags follow
//! Go's `flag` package.

use cli::{Command, Program, RepeatError};

/// The command tree that is used when the first argument names a subcommand.
pub static PROGRAM: Program = Program {
    root: Command {
        usage: "etcd",
        short: "etcd server",
        commands: &[crate::gateway::COMMAND, crate::grpc_proxy::COMMAND],
        ..Command::EMPTY
    },
    groups: &[],
    help_footer: "",
    repeats_errors: RepeatError::Bare,
    removed: &[],
};
