//! Entry point of the `etcdctl` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    cli::signals::install_default();
    ExitCode::from(etcdctl::run(std::env::args_os().skip(1).collect()))
}
