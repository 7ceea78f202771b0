//! The `lease-keepalive` command.

use super::{CommandResult, Session};
use crate::args::ParsedArgs;
use crate::workloads::lease::KeepAlive;
use cli::{Flag, Kind};

pub const FLAGS: &[Flag] = &[
    Flag::new("total", Kind::Int, "10000", "Total number of lease keepalive requests"),
    Flag::new(
        "rate",
        Kind::Int,
        "0",
        "Maximum keepalives per second (0 is no limit) (oxetcd only)",
    ),
];

/// Runs the `lease-keepalive` command.
pub fn run(parsed: &ParsedArgs) -> CommandResult {
    let session = Session::start(parsed)?;
    let pace = session.pace(parsed.count("rate"), 1)?;
    let outcome = session.run(parsed.count("total"), pace, KeepAlive)?;
    session.perfdash("lease-keepalive", &outcome.series[0])?;
    out!("{}", session.report(&outcome.series[0], outcome.elapsed));
    Ok(())
}
