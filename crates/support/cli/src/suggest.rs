//! Suggests the command or flag that a mistyped one was meant to be.

use crate::{Command, advice, command_path, flags};

/// Number of letters for which one typing error is allowed. Short words resemble too many others.
const LETTERS_PER_ERROR: usize = 3;
/// Maximum number of typing errors.
const ERRORS_MAX: usize = 2;

/// Returns the one of `names` that `typed` is a misspelling of, or else an abbreviation of.
pub fn most_similar<'a>(typed: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if typed.len() < LETTERS_PER_ERROR {
        return None;
    }

    let errors_max = (typed.len() / LETTERS_PER_ERROR).min(ERRORS_MAX);
    let similar =
        names.filter(|name| distance(typed, name) <= errors_max || name.starts_with(typed));
    similar.min_by_key(|name| distance(typed, name))
}

/// Returns the paths of all visible commands below `parent`, without `parent` itself.
fn descendants(parent: &Command) -> Vec<Vec<&'static str>> {
    let mut paths = Vec::new();
    for child in parent.commands.iter().filter(|child| !child.hidden) {
        paths.push(vec![child.name()]);
        for rest in descendants(child) {
            paths.push([vec![child.name()], rest].concat());
        }
    }
    paths
}

/// Returns the name that is most similar to `typed` among the commands at any depth below `parent`.
pub(crate) fn command_name(parent: &Command, typed: &str) -> Option<&'static str> {
    let paths = descendants(parent);
    most_similar(typed, paths.iter().filter_map(|path| path.last().copied()))
}

/// Prints a hint with the commands below `path` that `typed` may mean.
pub(crate) fn hint_command(path: &[&Command], typed: &str) {
    let Some(parent) = path.last() else { return };
    let Some(name) = command_name(parent, typed) else { return };

    let matches = descendants(parent).into_iter().filter(|rest| rest.last() == Some(&name));
    let lines: Vec<String> =
        matches.map(|rest| format!("{} {}", command_path(path), rest.join(" "))).collect();
    advice::hint(format!("did you mean {}?", lines.join(" or ")));
}

/// Prints a hint with the flag of the command at `path` that `typed` may mean.
pub(crate) fn hint_flag(path: &[&'static Command], typed: &str) {
    let known = flags::for_command(path);
    let names = known.iter().map(|flag| flag.name);

    if let Some(name) = most_similar(typed.trim_start_matches('-'), names) {
        advice::hint(format!("did you mean --{name}?"));
    }
}

/// Returns the case-insensitive Levenshtein distance.
pub(crate) fn distance(a: &str, b: &str) -> usize {
    let a = a.to_lowercase();
    let b: Vec<char> = b.to_lowercase().chars().collect();

    // `row[j]` is the distance from the part of `a` seen so far to the first `j` characters of `b`.
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, a_char) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, b_char) in b.iter().enumerate() {
            let substituted = diagonal + usize::from(a_char != *b_char);
            diagonal = row[j + 1];
            row[j + 1] = substituted.min(diagonal + 1).min(row[j] + 1);
        }
    }

    row.last().copied().unwrap_or_default()
}
