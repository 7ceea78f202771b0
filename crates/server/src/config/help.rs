//! Generates `--help` from the flag table.

use super::gates;
use super::table::{FLAGS, Flag, Section};
use std::fmt::Write as _;

/// Usage text, printed after a flag error and at the start of `--help`.
pub const USAGE: &str = "Usage:

  etcd [flags]
    Start an etcd server.

  etcd --version
    Show the version of etcd.

  etcd -h | --help
    Show the help information about etcd.

  etcd --check-config [flags]
    Report what a start with these flags would refuse, or do differently from Go etcd. Changes \
                         nothing, and works beside the running member. Exits with 1 for errors and \
                         3 for warnings. Only in oxetcd.

  etcd --config-file
    Path to the server configuration file. Note that if a configuration file is provided, other \
                         command line flags and environment variables will be ignored.
    Durations in the file are whole nanoseconds (600000000000) or, unlike in Go etcd, text such as \
                         \"10m\".

  etcd gateway
    Run the stateless pass-through etcd TCP connection forwarding proxy.

  etcd grpc-proxy
    Run the stateless etcd v3 gRPC L7 reverse proxy.
";

/// Returns the help text for all flags, with their defaults.
pub fn flags_help() -> String {
    let mut out = String::new();
    for (section, heading) in Section::ALL {
        // Writing to a String can't fail.
        let _ = writeln!(out, "\n{heading}:");

        for flag in FLAGS.iter().filter(|f| f.section == *section && !f.name.is_empty()) {
            let _ = writeln!(out, "  --{}{}\n    {}", flag.name, shown_default(flag), flag.help);
            if flag.name == "feature-gates" {
                for line in gates::help_lines() {
                    let _ = writeln!(out, "    {line}");
                }
            }
        }
    }

    out
}

fn shown_default(flag: &Flag) -> String {
    match (flag.is_bool(), flag.default) {
        (true, "false") => String::new(),
        (_, default) => format!(" '{default}'"),
    }
}
