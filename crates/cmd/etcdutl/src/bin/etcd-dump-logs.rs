//! The `etcd-dump-logs` program.

use std::process::ExitCode;

fn main() -> ExitCode {
    cli::signals::install_default();
    ExitCode::from(etcdutl::dump::logs(std::env::args_os().skip(1).collect()))
}
