//! Table-driven command-line parsing, compatible with Go's cobra and pflag.
//!
//! Scripts depend on how `etcdctl` and `etcdutl` parse arguments. Flags may appear anywhere before
//! `--`, and a unique prefix selects a command. A parent command given an unknown subcommand prints
//! its help and succeeds. An invalid flag prints the usage to stderr and exits with code 1. No
//! general-purpose parser behaves exactly this way, and the rules are short.
//!
//! * [`Command`] and [`Flag`] are constant tables, and [`Program`] is a tree of them.
//! * `flags` parses arguments into [`Parsed`], `help` renders help, and [`run`] finds and runs the
//!   command.
//! * `out` handles all output to stdout and stderr.
//! * [`completion`] implements shell completion.
//! * [`table`] draws tables, [`prompt`] reads passwords, and [`terminal`] sets terminal modes.
#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the print macros panic on a closed pipe"
)]

pub mod advice;
pub mod completion;
mod flags;
mod help;
pub mod manual;
mod out;
pub mod progress;
pub mod prompt;
mod redact;
pub mod signals;
mod stdio;
pub mod suggest;
pub mod table;
pub mod terminal;
pub mod units;

pub use flags::{Flag, Kind, Parsed, Value, parse};
pub use help::{flag_usages, usage};
pub use out::{Out, eprint, eprint_line, masked, print, print_line};
pub use redact::{command_line, redact_flag_value};
pub use stdio::{Blocking, Stdin};

use std::ffi::{OsStr, OsString};
use std::sync::atomic::Ordering;

/// A command, which may have subcommands.
#[derive(Debug)]
pub struct Command {
    /// The usage line: the command's name followed by its arguments.
    pub usage: &'static str,
    /// One-line description, shown in the parent's command list.
    pub short: &'static str,
    /// Long description, printed above the usage. If empty, `short` is used.
    pub long: &'static str,
    pub example: &'static str,
    /// Title of the command's group in the parent's command list, or empty for none.
    pub group: &'static str,
    pub flags: &'static [Flag],
    /// Flags that apply to this command and all of its subcommands.
    pub persistent: &'static [Flag],
    pub commands: &'static [Command],
    /// If not empty, the command takes exactly one argument, which must be one of these.
    pub valid_args: &'static [&'static str],
    /// The exact number of positional arguments required, checked before the command runs.
    pub exact_args: Option<usize>,
    /// The minimum and optional maximum number of positional arguments.
    pub range_args: (usize, Option<usize>),
    /// Whether positional arguments may be any bytes, as keys are. Otherwise they must be UTF-8.
    pub has_binary_args: bool,
    /// Whether to omit the command from help and suggestions.
    pub hidden: bool,
    /// Whether the command exists only in oxetcd. Such a command cannot be abbreviated, so that it
    /// never makes an abbreviation of a Go command ambiguous. Its output is [escaped](masked).
    pub is_extension: bool,
    /// The exit code for a command line that cannot be parsed.
    pub usage_exit: u8,
    /// The command's handler. If `None`, the command prints its help.
    pub run: Option<Run>,
}

/// The function that runs a command.
pub type Run = fn(&mut Call) -> Result<(), Exit>;

impl Command {
    /// A command with all fields empty, for use as `..Command::EMPTY`.
    pub const EMPTY: Command = Command {
        usage: "",
        short: "",
        long: "",
        example: "",
        group: "",
        flags: &[],
        persistent: &[],
        commands: &[],
        valid_args: &[],
        exact_args: None,
        range_args: (0, None),
        has_binary_args: false,
        hidden: false,
        is_extension: false,
        usage_exit: 1,
        run: None,
    };

    /// Returns the command's name, which is the first word of its usage line.
    pub fn name(&self) -> &'static str {
        self.usage.split(' ').next().unwrap_or_default()
    }
}

/// A command-line program: its root command and its help and error settings.
#[derive(Debug)]
pub struct Program {
    pub root: Command,
    /// Titles of the root's command groups, in order. If empty, all commands are shown in one list.
    pub groups: &'static [&'static str],
    /// Last line of every help text.
    pub help_footer: &'static str,
    /// Whether and how a usage error is printed again after the usage text.
    pub repeats_errors: RepeatError,
    /// Removed commands and flags with their replacements, shown as a hint after an unknown command
    /// or flag error. A flag that had several meanings is qualified by its command:
    /// `role grant-permission --path`.
    pub removed: &'static [(&'static str, &'static str)],
}

/// How a Go program's `main` repeats an error that cobra has already printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepeatError {
    Never,
    /// Repeats the full `Error: ...` line, as etcdutl does.
    Line,
    /// Repeats only the message, without a newline, as etcd does.
    Bare,
}

impl RepeatError {
    fn print(self, text: &str) {
        match self {
            RepeatError::Never => {}
            RepeatError::Line => eprint_line(format!("Error: {text}")),
            RepeatError::Bare => eprint(text),
        }
    }
}

/// A command failure: a nonzero exit code and an optional message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    pub code: u8,
    /// The message, printed as `Error: …`. `None` if the error was already reported.
    pub error: Option<String>,
}

impl Exit {
    /// Creates a failure with an exit code and a message.
    pub fn with(code: u8, error: impl Into<String>) -> Exit {
        Exit { code, error: Some(error.into()) }
    }

    /// Creates a failure with an exit code and no message.
    pub fn code(code: u8) -> Exit {
        Exit { code, error: None }
    }

    /// Creates a general failure, with exit code 1.
    pub fn error(error: impl ToString) -> Exit {
        Exit::with(1, error.to_string())
    }

    /// Creates a failure for invalid input, with exit code 3.
    pub fn input(error: impl Into<String>) -> Exit {
        Exit::with(3, error)
    }

    /// Creates a failure for an unsupported feature, such as an output format, with exit code 4.
    pub fn feature(error: impl Into<String>) -> Exit {
        Exit::with(4, error)
    }

    /// Creates a failure for invalid arguments, with exit code 128.
    pub fn arguments(error: impl Into<String>) -> Exit {
        Exit::with(128, error)
    }
}

/// A command invocation: the program, the command path, and the parsed flags and arguments.
#[derive(Debug)]
pub struct Call {
    pub program: &'static Program,
    /// The commands from the root to the invoked one.
    pub path: Vec<&'static Command>,
    pub parsed: Parsed,
}

impl Call {
    /// Returns the positional arguments.
    pub fn args(&self) -> &[Vec<u8>] {
        &self.parsed.args
    }

    /// Returns a positional argument, or an empty string if it is missing. The conversion is lossy
    /// only in a command that [has binary arguments](Command::has_binary_args).
    pub fn arg(&self, index: usize) -> String {
        let Some(arg) = self.parsed.args.get(index) else { return String::new() };
        String::from_utf8_lossy(arg).into_owned()
    }
}

/// Runs the program with `args`, which exclude the program name, and returns the exit code.
pub fn run(program: &'static Program, args: Vec<OsString>) -> u8 {
    run_with(program, args, || ())
}

/// Like [`run`], but calls `before_error` when the command has failed, before its `Error:` line is
/// printed.
pub fn run_with(program: &'static Program, mut args: Vec<OsString>, before_error: fn()) -> u8 {
    if let Some(with_descriptions) = args.first().and_then(|arg| completion_mode(arg)) {
        args.remove(0);
        return completion::complete(program, args, with_descriptions);
    }

    let (path, rest) = find(program, args);
    let command = path.last().copied().unwrap_or(&program.root);
    if path.len() == 1
        && !program.root.commands.is_empty()
        && let Some(arg) = flags::without_flags(&rest, &path).first()
    {
        return unknown_command(program, arg, &rest);
    }

    // Go's command groups answer an unknown subcommand with their help and status 0. Ours fail, so
    // that a script does not take `backup verfy` for a verified backup.
    if command.is_extension
        && command.run.is_none()
        && let Some(arg) = flags::without_flags(&rest, &path).first()
    {
        let text = format!("unknown command {arg:?} for {:?}", command_path(&path));
        let code = usage_error(program, &path, &text);
        suggest::hint_command(&path, arg);
        return code;
    }

    let flags = flags::for_command(&path);
    let parsed = match parse(&flags, &rest) {
        Ok(parsed) => parsed,
        Err(text) => return usage_error(program, &path, &text),
    };

    if parsed.is_true("help") {
        return print_help(program, &path);
    }
    let Some(action) = command.run else {
        let code = print_help(program, &path);
        if let Some(arg) = parsed.args.first() {
            suggest::hint_command(&path, &String::from_utf8_lossy(arg));
        }
        return code;
    };
    if let Err(text) = check(&path, &parsed) {
        return usage_error(program, &path, &text);
    }

    let is_of_go = path.iter().all(|command| !command.is_extension);
    out::IS_VERBATIM.store(is_of_go, Ordering::Relaxed);

    let mut call = Call { program, path, parsed };
    let result = action(&mut call);
    if result.is_err() {
        before_error();
    }
    finish(result)
}

/// Recognizes the hidden commands that cobra's shell completion scripts call. Returns whether the
/// candidates should have descriptions (`__complete`) or not (`__completeNoDesc`), or `None` for
/// any other `arg`.
fn completion_mode(arg: &OsStr) -> Option<bool> {
    match arg.to_str() {
        Some("__complete") => Some(true),
        Some("__completeNoDesc") => Some(false),
        _ => None,
    }
}

/// Returns the command path that `args` select and the number of positional arguments after it.
pub(crate) fn completion_context(
    program: &'static Program,
    args: Vec<OsString>,
) -> (Vec<&'static Command>, usize) {
    let (path, rest) = find(program, args);
    let positional = flags::without_flags(&rest, &path).len();
    (path, positional)
}

/// Prints a command's error, if any, and returns its exit code.
pub fn finish(result: Result<(), Exit>) -> u8 {
    match result {
        Ok(()) => 0,
        Err(exit) => {
            if let Some(text) = exit.error {
                eprint_line(format!("Error: {text}"));
            }
            exit.code
        }
    }
}

/// Checks the number and values of the positional arguments, and that all required flags are set.
fn check(path: &[&'static Command], parsed: &Parsed) -> Result<(), String> {
    let Some(command) = path.last() else { return Ok(()) };

    check_arg_count(command, parsed.args.len())?;

    if !command.has_binary_args {
        for arg in &parsed.args {
            flags::as_text(arg)?;
        }
    }

    if !command.valid_args.is_empty()
        && let Some(arg) = parsed.args.first()
    {
        let arg = String::from_utf8_lossy(arg);
        if !command.valid_args.contains(&arg.as_ref()) {
            return Err(format!(
                "invalid argument {} for {:?}",
                gocompat::quote(&*arg),
                command_path(path)
            ));
        }
    }

    let missing: Vec<String> = flags::for_command(path)
        .iter()
        .filter(|flag| flag.required && !parsed.is_set(flag.name))
        .map(|flag| format!("{:?}", flag.name))
        .collect();
    if missing.is_empty() {
        Ok(())
    } else {
        Err(format!("required flag(s) {} not set", missing.join(", ")))
    }
}

fn check_arg_count(command: &Command, count: usize) -> Result<(), String> {
    // A command with a fixed set of valid arguments takes exactly one by default.
    let implied_count = if command.valid_args.is_empty() { None } else { Some(1) };
    if let Some(expected) = command.exact_args.or(implied_count)
        && count != expected
    {
        return Err(format!("accepts {expected} arg(s), received {count}"));
    }

    match command.range_args {
        (min, None) if count < min => {
            Err(format!("requires at least {min} arg(s), only received {count}"))
        }
        (min, Some(max)) if !(min..=max).contains(&count) => {
            Err(format!("accepts between {min} and {max} arg(s), received {count}"))
        }
        _ => Ok(()),
    }
}

/// Returns the full name of a command, such as `etcdctl lease grant`.
pub fn command_path(path: &[&Command]) -> String {
    path.iter().map(|command| command.name()).collect::<Vec<_>>().join(" ")
}

/// Returns the command path that `args` select, and the arguments with the command names removed.
fn find(
    program: &'static Program,
    mut args: Vec<OsString>,
) -> (Vec<&'static Command>, Vec<OsString>) {
    let mut path = vec![&program.root];
    loop {
        let Some(command) = path.last().copied() else { return (path, args) };
        let positional = flags::without_flags(&args, &path);
        let Some(next) = positional.first().and_then(|arg| child(command, arg)) else {
            return (path, args);
        };

        if let Some(index) = flags::first_positional(&args, &path) {
            args.remove(index);
        }
        path.push(next);
    }
}

/// Finds a subcommand by exact name or unique prefix. Hidden and oxetcd-only commands need their
/// full name, so that every prefix resolves as it does in the Go tool.
fn child(command: &'static Command, arg: &str) -> Option<&'static Command> {
    if let Some(exact) = command.commands.iter().find(|c| c.name() == arg) {
        return Some(exact);
    }

    let mut matches = command
        .commands
        .iter()
        .filter(|c| !c.hidden && !c.is_extension && c.name().starts_with(arg));
    let first = matches.next()?;
    let is_unique = matches.next().is_none();
    (is_unique && !arg.is_empty()).then_some(first)
}

/// Prints a hint with the replacement if one of `args` is a removed command or flag. Returns
/// whether one is.
fn hint_removed(program: &Program, path: &[&Command], args: &[&str]) -> bool {
    let command = command_path(path.get(1..).unwrap_or_default());
    let row = |old: &str| program.removed.iter().find(|(row, _)| *row == old);

    for old in args {
        if let Some((_, new)) = row(&format!("{command} {old}")).or_else(|| row(old)) {
            advice::hint(format!("{old} was removed; replacement: {new}"));
            return true;
        }
    }
    false
}

/// Extracts the flag from one of pflag's unknown flag errors.
fn unknown_flag(text: &str) -> Option<String> {
    let short = text.strip_prefix("unknown shorthand flag: '").and_then(|rest| rest.chars().next());
    text.strip_prefix("unknown flag: ")
        .map(str::to_owned)
        .or(short.map(|short| format!("-{short}")))
}

fn unknown_command(program: &'static Program, arg: &str, args: &[OsString]) -> u8 {
    let root = program.root.name();
    if arg.is_empty() {
        return print_help(program, &[&program.root]);
    }

    let is_similar = |name: &&str| {
        suggest::distance(arg, name) <= SUGGESTED_DISTANCE || name.starts_with(&arg.to_lowercase())
    };
    let commands = program.root.commands.iter().filter(|c| !c.hidden && !c.is_extension);
    let suggestions: Vec<&str> = commands.map(Command::name).filter(is_similar).collect();

    let mut text = format!("unknown command {} for \"{root}\"", gocompat::quote(arg));
    if !suggestions.is_empty() {
        text += "\n\nDid you mean this?\n";
        for name in &suggestions {
            text += &format!("\t{name}\n");
        }
    }

    eprint_line(format!("Error: {text}\nRun '{root} --help' for usage."));
    program.repeats_errors.print(&text);

    // Look for removed flags as well as removed commands. A removed flag may have consumed the real
    // command name as its value, which causes this "unknown command" error.
    let flags = args.iter().filter_map(|arg| arg.to_str()).filter(|arg| arg.starts_with('-'));
    let suspects: Vec<&str> = [arg].into_iter().chain(flags).collect();
    let is_removed = hint_removed(program, &[], &suspects);

    // Go's suggestions cover only its own top-level commands.
    if !is_removed
        && !suggest::command_name(&program.root, arg)
            .is_some_and(|name| suggestions.contains(&name))
    {
        suggest::hint_command(&[&program.root], arg);
    }
    1
}

/// Maximum edit distance at which a command name is suggested.
const SUGGESTED_DISTANCE: usize = 2;

fn usage_error(program: &Program, path: &[&'static Command], text: &str) -> u8 {
    eprint_line(format!("Error: {text}\n{}", usage(program, path)));
    program.repeats_errors.print(text);

    if let Some(flag) = unknown_flag(text) {
        let is_removed = hint_removed(program, path, &[&flag]);
        if !is_removed {
            suggest::hint_flag(path, &flag);
        }
    }
    path.last().map_or(1, |command| command.usage_exit)
}

/// Prints a command's help to stdout and returns the exit code.
pub fn print_help(program: &Program, path: &[&'static Command]) -> u8 {
    finish(print(help::help(program, path)))
}

/// Runs `help [command …]`, which prints that command's help.
///
/// # Errors
/// Fails if stdout cannot be written. An unknown topic is reported on stderr but is not an error.
pub fn help_command(call: &mut Call) -> Result<(), Exit> {
    let args: Vec<OsString> = (0..call.args().len()).map(|i| OsString::from(call.arg(i))).collect();
    let quoted: Vec<String> =
        (0..call.args().len()).map(|i| format!("`{}`", call.arg(i))).collect();

    let (path, rest) = find(call.program, args);
    if path.len() == 1 && !rest.is_empty() {
        eprint_line(format!(
            "Unknown help topic [{}]\n{}",
            quoted.join(" "),
            usage(call.program, &path)
        ));
        return Ok(());
    }

    print(help::help(call.program, &path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_match_only_commands_of_the_go_tool() {
        static PARENT: Command = Command {
            commands: &[
                Command { usage: "save FILE", ..Command::EMPTY },
                Command { usage: "status FILE", hidden: true, ..Command::EMPTY },
                Command { usage: "top", is_extension: true, ..Command::EMPTY },
                Command { usage: "txn", ..Command::EMPTY },
            ],
            ..Command::EMPTY
        };

        for (arg, expected) in [
            ("s", Some("save")),
            ("st", None),
            ("status", Some("status")),
            ("t", Some("txn")),
            ("to", None),
            ("top", Some("top")),
            ("", None),
        ] {
            assert_eq!(child(&PARENT, arg).map(Command::name), expected, "{arg:?}");
        }
    }

    #[test]
    fn edit_distance_ignores_case() {
        assert_eq!(suggest::distance("set", "get"), 1);
        assert_eq!(suggest::distance("Get", "get"), 0);
        assert_eq!(suggest::distance("", "abc"), 3);
        assert_eq!(suggest::distance("user", "set"), 2);
    }
}
