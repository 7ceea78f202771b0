//! The `etcdutl` program.

use std::process::ExitCode;

fn main() -> ExitCode {
    platform::disable_huge_pages();
    cli::signals::install_default();
    ExitCode::from(cli::run(&etcdutl::PROGRAM, std::env::args_os().skip(1).collect()))
}
