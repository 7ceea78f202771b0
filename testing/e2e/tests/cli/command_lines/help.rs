//! Parses a tool's help output and checks that the test tables cover all of its commands and flags.

use super::table::{Line, Scenario};
use oxetcd_e2e::process::stdout_of;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

/// A flag's long name, shorthand and value type. Boolean flags have no value type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flag {
    pub name: String,
    pub short: Option<String>,
    pub value_type: Option<String>,
}

/// Maps each command path, such as `member add`, to its non-global flags.
pub type Commands = BTreeMap<String, BTreeSet<Flag>>;

/// Collects all commands of a tool by walking its help pages.
pub fn commands(program: &Path) -> Commands {
    let mut all = Commands::new();
    let mut remaining = vec![String::new()];
    while let Some(path) = remaining.pop() {
        let page = stdout_of(Command::new(program).args(path.split_whitespace()).arg("--help"));
        let names = subcommands(&page);
        // Record only leaf commands, because a command with subcommands has no action of its own.
        remaining.extend(names.iter().map(|name| format!("{path} {name}").trim().to_owned()));
        if names.is_empty() {
            all.insert(path, flags(&page));
        }
    }
    all
}

/// Returns the subcommands listed on a help page. etcdctl's top-level page groups them; other pages
/// list them under `Available Commands:`.
fn subcommands(page: &str) -> Vec<String> {
    let usage = page.lines().skip_while(|line| !line.starts_with("Usage:"));
    let is_heading = |line: &str| line == "Available Commands:" || line == "Key-value commands";
    let listed = usage.skip_while(|line| !is_heading(line)).take_while(|line| *line != "Flags:");
    let entries = listed
        .filter_map(|line| line.strip_prefix("  "))
        .filter(|line| !line.starts_with([' ', '-']));
    let names = entries.filter_map(|line| line.split_once(' ').map(|(name, _)| name.to_owned()));
    names.filter(|name| name != "help").collect()
}

/// Returns the non-global flags listed on a help page.
pub fn flags(page: &str) -> BTreeSet<Flag> {
    let own = page.lines().take_while(|line| *line != "Global Flags:");
    let flag = |line: &str| {
        let entry = line.strip_prefix("  ")?.trim_start();
        let (short, entry) = match entry.split_once(", --") {
            Some((short, entry)) if short.len() == "-x".len() => (Some(short.to_owned()), entry),
            _ => (None, entry.strip_prefix("--")?),
        };
        let mut words = entry.split("  ").next()?.split(' ');
        Some(Flag {
            name: format!("--{}", words.next()?),
            short,
            value_type: words.next().map(str::to_owned),
        })
    };
    own.filter_map(flag).filter(|flag| flag.name != "--help").collect()
}

/// Removes descriptions and examples from a help page, keeping names, value types and defaults.
pub fn strip_descriptions(page: &str) -> String {
    let line = |line: &str| {
        let indented = line.starts_with("  ") && !line.starts_with("  etcd");
        let entry = line.trim_start();
        match entry
            .split_once("  ")
            .or_else(|| entry.split_once(' ').filter(|_| !entry.starts_with('-')))
        {
            Some((name, description)) if indented => {
                let default = description.rfind(" (default ").map_or("", |at| &description[at..]);
                format!("{name}{default}")
            }
            _ => line.to_owned(),
        }
    };
    // Everything before the `Usage:` line is description, except for error messages.
    let is_prose = |line: &&str| !line.starts_with("Error:") && !line.starts_with("Unknown");
    let head =
        page.lines().take_while(|line| !line.starts_with("Usage:")).filter(|line| !is_prose(line));
    let usage = page
        .lines()
        .skip_while(|line| !line.starts_with("Usage:"))
        .take_while(|line| *line != "Examples:");
    let is_list = |line: &str| line == "Flags:" || line == "Available Commands:";
    let after_examples =
        page.lines().skip_while(|line| *line != "Examples:").skip_while(|line| !is_list(line));
    head.chain(usage).chain(after_examples).map(line).collect::<Vec<_>>().join("\n")
}

/// Returns the commands and flags that no test scenario uses.
pub fn untested_commands_and_flags(
    commands: &Commands,
    global: &BTreeSet<Flag>,
    scenarios: &[Scenario],
) -> BTreeSet<String> {
    let mut remaining: BTreeSet<String> = commands.keys().cloned().collect();
    remaining.extend(
        commands
            .iter()
            .flat_map(|(path, flags)| flags.iter().map(move |f| format!("{path} {}", f.name))),
    );
    remaining.extend(global.iter().map(|flag| flag.name.clone()));
    let lines =
        scenarios.iter().flat_map(|scenario| &scenario.lines).filter(|line| !line.marks.is_setup);
    for line in lines {
        let path = command_path(line, commands, global);
        remaining.remove(&path);
        for flag in commands.get(&path).into_iter().flatten().filter(|flag| uses_flag(line, flag)) {
            remaining.remove(&format!("{path} {}", flag.name));
        }
        for flag in global.iter().filter(|flag| uses_flag(line, flag)) {
            remaining.remove(&flag.name);
        }
    }
    remaining
}

/// Returns the full path of the command that `line` invokes, such as `member add`.
fn command_path(line: &Line, commands: &Commands, global: &BTreeSet<Flag>) -> String {
    let mut path = String::new();
    let mut words = line.words.iter();
    while let Some(word) = words.next() {
        if word.starts_with('-') {
            let takes_value = |flag: &Flag| {
                flag.value_type.is_some()
                    && (*word == flag.name || Some(word) == flag.short.as_ref())
            };
            if global.iter().any(takes_value) {
                words.next();
            }
            continue;
        }
        let longer = format!("{path} {word}").trim().to_owned();
        let is_command = commands
            .keys()
            .any(|known| *known == longer || known.starts_with(&format!("{longer} ")));
        if !is_command {
            break;
        }
        path = longer;
    }
    path
}

fn uses_flag(line: &Line, flag: &Flag) -> bool {
    let words = line.words.iter().take_while(|word| *word != "--");
    let mut names = words.map(|word| word.split('=').next().unwrap_or(word));
    names.any(|name| name == flag.name || Some(name) == flag.short.as_deref())
}

/// Returns the `ETCDCTL_*` environment variables of global flags that no test scenario sets.
pub fn untested_env_vars(global: &BTreeSet<Flag>, scenarios: &[Scenario]) -> BTreeSet<String> {
    let variable =
        |flag: &Flag| format!("ETCDCTL_{}", flag.name[2..].to_uppercase().replace('-', "_"));
    let lines = || scenarios.iter().flat_map(|scenario| &scenario.lines);
    global
        .iter()
        .map(variable)
        .filter(|name| !lines().any(|line| line.variable(name).is_some()))
        .collect()
}
