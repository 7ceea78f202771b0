//! The command line: the commands and flags of etcd's `benchmark` tool, plus `compare`, `floors`,
//! `kubernetes`, open-loop mode and process usage reporting.

mod compare;
mod kubernetes;
mod kv;
mod lease;
mod mvcc;
mod session;
mod stm;
mod watch;

use crate::args::ParsedArgs;
use cli::{Flag, Kind, Program, RepeatError, completion, flag_usages, flag_usages_and_help};
use session::Session;
use std::ffi::OsString;
use std::fmt;
use std::process::ExitCode;

const PROGRAM: &str = "oxetcd-bench";

/// Global flags: first those of etcd's `benchmark` tool, then the oxetcd extensions.
const GLOBALS: &[Flag] = &[
    Flag::new("endpoints", Kind::List, "127.0.0.1:2379", "gRPC endpoints"),
    Flag::new("conns", Kind::Uint, "1", "Total number of gRPC connections"),
    Flag::new("clients", Kind::Uint, "1", "Total number of gRPC clients"),
    Flag::new("precise", Kind::Bool, "false", "use full floating point precision"),
    Flag::new("sample", Kind::Bool, "false", "'true' to sample requests for every second"),
    Flag::new("cert", Kind::Text, "", "identify HTTPS client using this SSL certificate file"),
    Flag::new("key", Kind::Text, "", "identify HTTPS client using this SSL key file"),
    Flag::new(
        "cacert",
        Kind::Text,
        "",
        "verify certificates of HTTPS-enabled servers using this CA bundle",
    ),
    Flag::new(
        "insecure-skip-tls-verify",
        Kind::Bool,
        "false",
        "skip server certificate verification",
    ),
    Flag::new(
        "user",
        Kind::Text,
        "",
        "provide username[:password] and prompt if password is not supplied.",
    ),
    Flag::new("dial-timeout", Kind::Duration, "0s", "dial timeout for client connections"),
    Flag::new(
        "auto-sync-interval",
        Kind::Duration,
        "0s",
        "AutoSyncInterval is the interval to update endpoints with its latest members",
    ),
    Flag::new(
        "report-perfdash",
        Kind::Bool,
        "false",
        "Generate benchmark report in perfdash format",
    ),
    Flag::new("target-leader", Kind::Bool, "false", "connect only to the leader"),
    Flag::new(
        "duration",
        Kind::Duration,
        "0s",
        "run for this long, ignoring the total request count (oxetcd only)",
    ),
    Flag::new(
        "open-loop",
        Kind::Bool,
        "false",
        "send at --rate regardless of responses, and measure latency from the scheduled send time \
         (oxetcd only)",
    ),
    Flag::new("threads", Kind::Uint, "1", "number of load generator threads (oxetcd only)"),
    Flag::new(
        "pin",
        Kind::Int,
        "-1",
        "CPU core to pin the load generator to, or -1 for no pinning (oxetcd only)",
    ),
    Flag::new(
        "server-pid",
        Kind::List,
        "",
        "IDs of server processes whose CPU time and memory are reported (oxetcd only)",
    ),
    Flag::new(
        "stages",
        Kind::Bool,
        "false",
        "report the cost of each stage of the --server-pid processes (oxetcd only)",
    ),
    Flag::new(
        "perf-event",
        Kind::Text,
        "",
        "perf event that --stages also counts, such as instructions (oxetcd only)",
    ),
];

/// The usage line, description and flags of a subcommand.
#[derive(Clone, Debug)]
struct Command {
    /// Usage line without the program name, for example `put [flags]`.
    usage: &'static str,
    about: &'static str,
    flags: &'static [Flag],
    globals: &'static [Flag],
}

impl Command {
    fn name(&self) -> &'static str {
        self.usage.split(' ').next().filter(|name| !name.starts_with('[')).unwrap_or(PROGRAM)
    }

    fn parse(&self, args: &[String]) -> Result<ParsedArgs, String> {
        ParsedArgs::parse(self.flags.iter().chain(self.globals), args)
    }

    /// Returns the usage text printed after an error or for `--help`.
    fn usage_text(&self) -> String {
        let local_flags = flag_usages_and_help(self.flags, self.name());
        let globals = match self.globals {
            [] => String::new(),
            globals => format!("\nGlobal Flags:\n{}", flag_usages(globals)),
        };
        format!("Usage:\n  {PROGRAM} {}\n\nFlags:\n{local_flags}{globals}", self.usage)
    }
}

/// An error that terminates a command.
#[derive(Debug)]
pub enum CommandError {
    /// The command line is invalid. Prints the message and the usage, and exits with code 255.
    Usage(String),
    /// The command failed. Prints the message and exits with code 1.
    Failed(String),
}

impl<E: fmt::Display> From<E> for CommandError {
    fn from(error: E) -> CommandError {
        CommandError::Failed(error.to_string())
    }
}

/// The result of running a command.
pub type CommandResult = Result<(), CommandError>;

/// A subcommand's definition and the function that runs it.
struct Entry {
    command: Command,
    run: fn(&ParsedArgs) -> CommandResult,
}

const COMPLETION_ABOUT: &str = "Prints a completion script for a shell";
const WATCH_ABOUT: &str = "Benchmark watch tests the performance of processing watch requests and
sending events to watchers. It tests the sending performance by
changing the value of the watched keys with concurrent put
requests.";
const LATENCY_ABOUT: &str = "Benchmarks the latency for watches by measuring
the latency between writing to a key and receiving the
associated watch response.";

fn entries() -> Vec<Entry> {
    let load = |name: &'static str, about, flags, run| Entry {
        command: Command { usage: name, about, flags, globals: GLOBALS },
        run,
    };
    let extension = |usage, about, flags, run| Entry {
        command: Command { usage, about, flags, globals: compare::SHARED },
        run,
    };
    vec![
        extension(
            "compare [flags]",
            "Compare two servers in alternating runs and report medians and ratios",
            compare::COMPARE,
            compare::compare,
        ),
        extension(
            "floors [flags]",
            "Measure the baseline cost of gRPC and group commit without etcd",
            compare::FLOORS,
            compare::floors,
        ),
        extension(
            "floor-server",
            "Run the minimal server that the floors command measures, until terminated",
            &[],
            compare::floor_server,
        ),
        load(
            "kubernetes [flags]",
            "Check whether an empty etcd sustains the load of a Kubernetes cluster",
            kubernetes::FLAGS,
            kubernetes::run,
        ),
        load("lease-keepalive [flags]", "Benchmark lease keepalive", lease::FLAGS, lease::run),
        load(
            "mvcc put [flags]",
            "Benchmark put performance of storage, without a server",
            mvcc::FLAGS,
            mvcc::run,
        ),
        load("put [flags]", "Benchmark put", kv::PUT, kv::put),
        load("range key [end-range] [flags]", "Benchmark range", kv::RANGE, kv::range),
        load("stm [flags]", "Benchmark STM", stm::FLAGS, stm::run),
        load(
            "txn-mixed key [end-range] [flags]",
            "Benchmark a mixed load of txn-put & txn-range.",
            kv::MIXED,
            kv::mixed,
        ),
        load("txn-put [flags]", "Benchmark txn-put", kv::TXN, kv::txn_put),
        load("watch [flags]", WATCH_ABOUT, watch::WATCH, watch::watch),
        load(
            "watch-get [flags]",
            "Benchmark for serialized key gets with many unsynced watchers",
            watch::GET,
            watch::get,
        ),
        load("watch-latency [flags]", LATENCY_ABOUT, watch::LATENCY, watch::latency),
    ]
}

/// Builds the command tree for shell completion. It is leaked, because the process exits after
/// printing the completions.
fn completions() -> &'static Program {
    let to_cobra = |entry: Entry| cli::Command {
        usage: entry.command.usage,
        short: entry.command.about.lines().next().unwrap_or_default(),
        flags: entry.command.flags,
        ..cli::Command::EMPTY
    };
    let script = cli::Command {
        usage: "completion [bash|zsh|fish|powershell]",
        short: COMPLETION_ABOUT,
        valid_args: completion::SHELLS,
        run: Some(completion::run),
        ..cli::Command::EMPTY
    };
    let commands = entries().into_iter().map(to_cobra).chain([script]).collect::<Vec<_>>().leak();
    let root =
        cli::Command { usage: PROGRAM, persistent: GLOBALS, commands, ..cli::Command::EMPTY };
    Box::leak(Box::new(Program {
        root,
        groups: &[],
        help_footer: "",
        repeats_errors: RepeatError::Line,
        removed: &[],
    }))
}

/// Runs the tool with the given command-line arguments and returns the exit code.
pub fn run(args: &[String]) -> ExitCode {
    if args.first().is_some_and(|arg| arg == "completion" || arg.starts_with("__complete")) {
        return ExitCode::from(cli::run(completions(), args.iter().map(OsString::from).collect()));
    }
    let entries = entries();
    // Flags may precede the subcommand.
    let root = Command { usage: "[command]", about: "", flags: GLOBALS, globals: &[] };
    let Some((index, entry)) = find(args, &entries) else {
        return without_command(args, &root, &entries);
    };
    let mut rest = args.to_vec();
    rest.remove(index);
    match entry.command.parse(&rest) {
        Ok(parsed) if parsed.help_requested() => {
            outln!("{}\n\n{}", entry.command.about, entry.command.usage_text());
            ExitCode::SUCCESS
        }
        Ok(parsed) => finish((entry.run)(&parsed), &entry.command),
        Err(text) => finish(Err(CommandError::Usage(text)), &entry.command),
    }
}

/// Finds the subcommand, which is the first argument that is neither a flag nor a flag value.
fn find<'a>(args: &[String], entries: &'a [Entry]) -> Option<(usize, &'a Entry)> {
    let mut skip = false;
    for (index, arg) in args.iter().enumerate() {
        if std::mem::take(&mut skip) {
            continue;
        }
        match arg.strip_prefix("--") {
            // The subcommand's flags are not known yet. Like cobra, assume that any flag other than
            // a global boolean takes a value.
            Some(text) if !text.contains('=') => {
                skip = text != "help"
                    && !GLOBALS.iter().any(|flag| flag.name == text && flag.kind == Kind::Bool);
            }
            Some(_) => {}
            None if arg.starts_with('-') => {}
            None => {
                return entries
                    .iter()
                    .find(|entry| entry.command.name() == arg)
                    .map(|entry| (index, entry));
            }
        }
    }
    None
}

fn without_command(args: &[String], root: &Command, entries: &[Entry]) -> ExitCode {
    match root.parse(args) {
        Ok(parsed) if parsed.args.first().is_some_and(|arg| arg != "help") => {
            let text = format!("unknown command {:?} for {PROGRAM:?}", parsed.args[0]);
            errln!("Error: {text}\nRun '{PROGRAM} --help' for usage.\n{text}");
            ExitCode::from(255)
        }
        Ok(_) => {
            outln!("{}", overview(root, entries));
            ExitCode::SUCCESS
        }
        Err(text) => finish(Err(CommandError::Usage(text)), root),
    }
}

fn overview(root: &Command, entries: &[Entry]) -> String {
    let mut text = "A load generator for the etcd API. It runs the workloads of etcd's benchmark \
                    tool and compares servers.\n\nAvailable Commands:\n"
        .to_owned();
    let named = entries.iter().map(|entry| (entry.command.name(), entry.command.about));
    for (name, about) in named.chain([("completion", COMPLETION_ABOUT)]) {
        text.push_str(&format!("  {name:15} {}\n", about.lines().next().unwrap_or_default()));
    }
    text.push('\n');
    text.push_str(&root.usage_text());
    text
}

fn finish(result: CommandResult, command: &Command) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(CommandError::Usage(text)) => {
            errln!("Error: {text}\n{}\n{text}", command.usage_text());
            ExitCode::from(255)
        }
        Err(CommandError::Failed(text)) => {
            errln!("{text}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: Command = Command {
        usage: "put [flags]",
        about: "Benchmark put",
        flags: &[
            Flag::new("total", Kind::Int, "10000", "Total number of put requests"),
            Flag::new("consistency", Kind::Text, "l", "Linearizable(l) or Serializable(s)"),
            Flag::switch("sequential-keys", "Use sequential keys"),
            Flag::new("compact-interval", Kind::Duration, "0s", "Interval"),
        ],
        globals: &[
            Flag::new("clients", Kind::Uint, "1", "Total number of gRPC clients"),
            Flag::new("endpoints", Kind::List, "127.0.0.1:2379", "gRPC endpoints"),
        ],
    };

    #[test]
    fn usage_text_matches_cobra() {
        let expected = "Usage:
  oxetcd-bench put [flags]

Flags:
      --compact-interval duration   Interval
      --consistency string          Linearizable(l) or Serializable(s) (default \"l\")
  -h, --help                        help for put
      --sequential-keys             Use sequential keys
      --total int                   Total number of put requests (default 10000)

Global Flags:
      --clients uint        Total number of gRPC clients (default 1)
      --endpoints strings   gRPC endpoints (default [127.0.0.1:2379])
";
        assert_eq!(PUT.usage_text(), expected);
    }

    /// Checks that every flag's default value is valid for the flag's type.
    #[test]
    fn every_command_parses_empty_arguments() {
        for entry in entries() {
            assert!(entry.command.parse(&[]).is_ok(), "{}", entry.command.usage);
        }
    }
}
