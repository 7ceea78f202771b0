//! Help and usage texts in cobra's layout.

use super::{Command, Flag, Kind, Program, command_path};

/// Minimum width of the name column in a command list.
const NAME_WIDTH: usize = 11;

/// Returns the `--help` text of a command. `path` leads from the root command to that command.
pub fn help(program: &Program, path: &[&'static Command]) -> String {
    let Some(command) = path.last() else { return String::new() };
    let about = if command.long.is_empty() { command.short } else { command.long };
    let about = about.trim_end();

    let head = if about.is_empty() { String::new() } else { format!("{about}\n\n") };
    let footer = if program.help_footer.is_empty() {
        String::new()
    } else {
        format!("{}\n", program.help_footer)
    };

    format!("{head}{}{footer}", usage(program, path))
}

/// Returns the usage block, which is part of the help and also follows a usage error.
pub fn usage(program: &Program, path: &[&'static Command]) -> String {
    let Some(command) = path.last() else { return String::new() };

    let mut text = String::from("Usage:");
    let parents = command_path(&path[..path.len() - 1]);
    let prefix = if path.len() > 1 { format!("{parents} ") } else { String::new() };

    if command.run.is_some() {
        // Omit `[flags]` for a command with a fixed set of valid arguments.
        let flags = if command.valid_args.is_empty() { " [flags]" } else { "" };
        text += &format!("\n  {prefix}{}{flags}", command.usage);
    }
    if !command.commands.is_empty() {
        text += &format!("\n  {prefix}{} [command]", command.name());
    }

    if !command.example.is_empty() {
        text += &format!("\n\nExamples:\n{}", command.example);
    }
    text += &command_lists(program, command, path.len() == 1);
    text += &flag_blocks(path);

    if !command.commands.is_empty() {
        let words = command_path(path);
        text +=
            &format!("\n\nUse \"{words} [command] --help\" for more information about a command.");
    }
    text + "\n"
}

fn command_lists(program: &Program, command: &Command, is_root: bool) -> String {
    let mut commands: Vec<&Command> = command.commands.iter().filter(|c| !c.hidden).collect();
    commands.sort_by_key(|c| c.name());
    if commands.is_empty() {
        return String::new();
    }

    let width = commands.iter().map(|c| c.name().len()).max().unwrap_or_default().max(NAME_WIDTH);
    let rows = |group: Option<&str>| -> String {
        let of_group = commands.iter().filter(|c| group.is_none_or(|group| c.group == group));
        of_group.map(|c| format!("\n  {:width$} {}", c.name(), c.short)).collect()
    };

    if is_root && !program.groups.is_empty() {
        return program
            .groups
            .iter()
            .map(|title| format!("\n\n{title}{}", rows(Some(title))))
            .collect();
    }
    format!("\n\nAvailable Commands:{}", rows(None))
}

fn flag_blocks(path: &[&'static Command]) -> String {
    let Some((command, parents)) = path.split_last() else { return String::new() };

    let about = format!("help for {}", command.name());
    let own = command.flags.iter().chain(command.persistent);
    let mut own: Vec<FlagHelp> = own.filter(|flag| !flag.hidden).map(FlagHelp::from).collect();
    if !help_is_hidden(path) {
        own.push(FlagHelp::help(&about));
    }

    let inherited = parents.iter().flat_map(|parent| parent.persistent);
    let inherited: Vec<FlagHelp> =
        inherited.filter(|flag| !flag.hidden).map(FlagHelp::from).collect();

    let mut text = String::new();
    if !own.is_empty() {
        text += &format!("\n\nFlags:\n{}", usages(own).trim_end());
    }
    if !inherited.is_empty() {
        text += &format!("\n\nGlobal Flags:\n{}", usages(inherited).trim_end());
    }
    text
}

/// Returns whether the help text should omit the `--help` flag from its flag list. Only a root
/// command with hidden global flags omits it.
fn help_is_hidden(path: &[&'static Command]) -> bool {
    path.len() == 1 && path.iter().any(|c| c.persistent.iter().any(|flag| flag.hidden))
}

struct FlagHelp<'a> {
    name: &'a str,
    short: Option<char>,
    kind: Kind,
    default: &'a str,
    help: &'a str,
}

impl<'a> FlagHelp<'a> {
    fn help(about: &'a str) -> FlagHelp<'a> {
        FlagHelp { name: "help", short: Some('h'), kind: Kind::Bool, default: "false", help: about }
    }
}

impl<'a> From<&'a Flag> for FlagHelp<'a> {
    fn from(flag: &'a Flag) -> Self {
        FlagHelp {
            name: flag.name,
            short: flag.short,
            kind: flag.kind,
            default: flag.default,
            help: flag.help,
        }
    }
}

/// Formats flag help in pflag's layout, sorted by name.
pub fn flag_usages(flags: &'static [Flag]) -> String {
    usages(flags.iter().map(FlagHelp::from).collect())
}

fn usages(mut flags: Vec<FlagHelp>) -> String {
    flags.sort_by_key(|flag| flag.name);
    let heads: Vec<String> = flags.iter().map(head).collect();
    let width = heads.iter().map(String::len).max().unwrap_or_default();

    let rows = flags.iter().zip(&heads);
    rows.map(|(flag, head)| format!("{head:width$}   {}{}\n", flag.help, default_text(flag)))
        .collect()
}

fn head(flag: &FlagHelp) -> String {
    let name = match flag.short {
        Some(short) => format!("  -{short}, --{}", flag.name),
        None => format!("      --{}", flag.name),
    };

    match flag.kind {
        Kind::Bool => name,
        Kind::Text => name + " string",
        Kind::Int | Kind::Seconds => name + " int",
        Kind::Uint => name + " uint",
        Kind::Uint32 => name + " uint32",
        Kind::Duration => name + " duration",
        Kind::List => name + " strings",
    }
}

fn default_text(flag: &FlagHelp) -> String {
    match (flag.kind, flag.default) {
        (_, "" | "0" | "0s" | "false") if flag.kind != Kind::Text => String::new(),
        (Kind::Text, "") => String::new(),
        (Kind::Text, text) => format!(" (default {})", gocompat::quote(text)),
        (Kind::List, text) => format!(" (default [{text}])"),
        (_, text) => format!(" (default {text})"),
    }
}
