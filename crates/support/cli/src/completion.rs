//! Shell completion scripts, and the hidden `__complete` and `__completeNoDesc` commands that they
//! call.
//!
//! The scripts only pass the current arguments to the program and offer what it prints. The output
//! uses cobra's format: one candidate per line, a tab before its description, and `:directive`
//! last. The scripts are therefore interchangeable with those of the Go tools.

use crate::{Call, Command, Exit, Kind, Program, completion_context, finish, flags, print};
use std::ffi::OsString;

/// Shells for which a completion script is available.
pub const SHELLS: &[&str] = &["bash", "zsh", "fish", "powershell"];
/// Completion directive that lets the shell complete file names if there are no candidates (cobra's
/// `ShellCompDirectiveDefault`).
const FILES: u8 = 0;
/// Completion directive that stops the shell from completing file names (cobra's
/// `ShellCompDirectiveNoFileComp`).
const NO_FILES: u8 = 4;

/// Runs `completion SHELL`, which prints the completion script. The shell name has already been
/// validated.
///
/// # Errors
/// Fails if stdout cannot be written.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    let script = match call.arg(0).as_str() {
        "bash" => BASH,
        "zsh" => ZSH,
        "fish" => FISH,
        _ => POWERSHELL,
    };
    print(script.replace("PROGRAM", call.program.root.name()))
}

/// Runs `__complete WORD…`, which prints the candidates for the last word. Returns the exit code.
pub fn complete(program: &'static Program, words: Vec<OsString>, with_descriptions: bool) -> u8 {
    let (candidates, directive) = candidates(program, words);

    let line = |(word, description): (String, String)| {
        if with_descriptions && !description.is_empty() {
            format!("{word}\t{description}\n")
        } else {
            format!("{word}\n")
        }
    };

    let lines: String = candidates.into_iter().map(line).collect();
    finish(print(format!("{lines}:{directive}\n")))
}

/// Returns the completions of the last of `words`, each with its description, and the directive for
/// the shell.
fn candidates(program: &'static Program, mut words: Vec<OsString>) -> (Vec<(String, String)>, u8) {
    let last = words.pop().unwrap_or_default();
    let last = last.to_string_lossy().into_owned();
    let previous = words.last().map(|word| word.to_string_lossy().into_owned()).unwrap_or_default();
    let (path, positional_count) = completion_context(program, words);
    let Some(command) = path.last() else { return (Vec::new(), FILES) };

    if let Some(values) = flag_value_candidates(&path, &previous, &last) {
        // Like cobra, return every candidate for the flag's value and let the shell filter them by
        // what the user has typed.
        return (values.iter().map(|value| ((*value).to_owned(), String::new())).collect(), FILES);
    }

    if last.starts_with('-') {
        return (flag_name_candidates(&path, &last), NO_FILES);
    }

    // Subcommands and fixed arguments can only be the first positional argument.
    let mut found: Vec<(String, String)> = Vec::new();
    if positional_count == 0 {
        let commands = command.commands.iter().filter(|c| !c.hidden && c.name().starts_with(&last));
        found.extend(commands.map(|c| (c.name().to_owned(), c.short.to_owned())));
        found.sort();

        let words = command.valid_args.iter().filter(|word| word.starts_with(&last));
        found.extend(words.map(|word| ((*word).to_owned(), String::new())));
    }

    let takes_files = command.commands.is_empty() && command.valid_args.is_empty();
    let directive = if takes_files { FILES } else { NO_FILES };
    (found, directive)
}

/// Returns the candidates for a flag's value, in either `--flag=value` or `--flag value` form.
/// Returns `None` if the last word is not a flag value.
fn flag_value_candidates(
    path: &[&'static Command],
    previous: &str,
    last: &str,
) -> Option<&'static [&'static str]> {
    let flags = flags::for_command(path);
    let named = |word: &str| match word.strip_prefix("--") {
        Some(name) => flags.iter().find(|flag| flag.name == name),
        // In a group of short flags such as `-iw`, only the last can take a value.
        None => flags.iter().find(|flag| flag.short == word.chars().last()),
    };

    if last.starts_with('-') {
        let (word, _) = last.split_once('=')?;
        return Some(named(word).map_or(&[], |flag| flag.values));
    }

    let is_previous_a_flag = previous.starts_with('-') && !["-", "--"].contains(&previous);
    if !is_previous_a_flag || previous.contains('=') {
        return None;
    }
    match named(previous) {
        // A boolean flag does not consume the next argument.
        Some(flag) if flag.kind == Kind::Bool => None,
        flag => Some(flag.map_or(&[], |flag| flag.values)),
    }
}

fn flag_name_candidates(path: &[&'static Command], last: &str) -> Vec<(String, String)> {
    let Some((command, parents)) = path.split_last() else { return Vec::new() };

    let inherited = parents.iter().flat_map(|parent| parent.persistent);
    let all = command.flags.iter().chain(command.persistent).chain(inherited);
    let visible = all
        .filter(|flag| !flag.hidden)
        .map(|flag| (format!("--{}", flag.name), flag.help.to_owned()));

    let mut found: Vec<_> = visible.filter(|(name, _)| name.starts_with(last)).collect();
    found.sort();
    found
}

const BASH: &str = r#"# bash completion for PROGRAM
__PROGRAM_complete() {
    local answer directive line last word words=() rest=${COMP_LINE#*"${COMP_WORDS[0]}"}
    # Rejoin the words that bash split at = or : rather than at whitespace.
    for word in "${COMP_WORDS[@]:1:COMP_CWORD}"; do
        if [[ $rest == [[:space:]]* || ${#words[@]} -eq 0 ]]; then
            words+=("$word")
        else
            words[${#words[@]}-1]+=$word
        fi
        rest=${rest#*"$word"}
    done
    last=${words[${#words[@]}-1]}
    [[ $last == -*=* ]] && last=${last#*=}
    answer=$("${COMP_WORDS[0]}" __completeNoDesc "${words[@]}" 2>/dev/null) || return
    directive=${answer##*:}
    COMPREPLY=()
    while IFS= read -r line; do
        [[ $line == :* || -z $line || $line != "$last"* ]] || COMPREPLY+=("$line")
    done <<<"$answer"
    if [[ ${#COMPREPLY[@]} -eq 0 && $directive == 0 ]]; then
        compopt -o default 2>/dev/null
    fi
}
complete -F __PROGRAM_complete PROGRAM
"#;

const ZSH: &str = r#"#compdef PROGRAM
# zsh completion for PROGRAM
_PROGRAM() {
    local -a found
    local answer line
    answer=$("${words[1]}" __complete "${(@)words[2,CURRENT]}" 2>/dev/null) || return
    while IFS= read -r line; do
        [[ $line == :* || -z $line ]] || found+=("${${line//:/\\:}/$'\t'/:}")
    done <<<"$answer"
    # In --flag=value, complete only the value.
    [[ ${words[CURRENT]} == -*=* ]] && compset -P '*='
    if (( ${#found} )); then
        _describe 'PROGRAM' found
    elif [[ ${answer##*:} == 0 ]]; then
        _files
    fi
}
compdef _PROGRAM PROGRAM
"#;

const FISH: &str = r#"# fish completion for PROGRAM
function __PROGRAM_complete
    set -l words (commandline -opc) (commandline -ct)
    # In --flag=value, prefix each candidate with the flag.
    set -l flag (string match -r -- '^-.*=' "$words[-1]")
    for line in ($words[1] __complete $words[2..-1] 2>/dev/null | string match -v ':*')
        printf '%s%s\n' "$flag" "$line"
    end
end
complete -c PROGRAM -a '(__PROGRAM_complete)'
"#;

const POWERSHELL: &str = r#"# powershell completion for PROGRAM
Register-ArgumentCompleter -Native -CommandName 'PROGRAM' -ScriptBlock {
    param($wordToComplete, $commandAst, $cursorPosition)
    $words = @($commandAst.CommandElements | Select-Object -Skip 1 | ForEach-Object { "$_" })
    if ($wordToComplete -eq '') { $words += '' }
    # In --flag=value, prefix each candidate with the flag.
    $flag = if ($wordToComplete -match '^-.*=') { $Matches[0] } else { '' }
    & PROGRAM __complete @words 2>$null | Where-Object { $_ -notlike ':*' } | ForEach-Object {
        $name, $about = $_ -split "`t", 2
        if (-not $about) { $about = $name }
        $name = $flag + $name
        if ($name.StartsWith($wordToComplete)) {
            [System.Management.Automation.CompletionResult]::new($name, $name, 'ParameterValue', $about)
        }
    }
}
"#;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Flag;

    static PROGRAM: Program = Program {
        root: Command {
            usage: "tool",
            commands: &[
                Command {
                    usage: "snapshot",
                    commands: &[
                        Command { usage: "status <filename>", run: Some(run), ..Command::EMPTY },
                        Command { usage: "restore <filename>", run: Some(run), ..Command::EMPTY },
                        Command { usage: "old", hidden: true, run: Some(run), ..Command::EMPTY },
                    ],
                    ..Command::EMPTY
                },
                Command {
                    usage: "defrag",
                    flags: &[
                        Flag::switch("data-dir", ""),
                        Flag::switch("secret", "").hidden(),
                        Flag::new("load", Kind::Text, "", "")
                            .short('l')
                            .completions(&["small", "large"]),
                    ],
                    run: Some(run),
                    ..Command::EMPTY
                },
                Command {
                    usage: "completion",
                    valid_args: SHELLS,
                    run: Some(run),
                    ..Command::EMPTY
                },
            ],
            ..Command::EMPTY
        },
        groups: &[],
        help_footer: "",
        repeats_errors: crate::RepeatError::Never,
        removed: &[],
    };

    fn completions(words: &[&str]) -> Vec<String> {
        let words = words.iter().map(OsString::from).collect();
        candidates(&PROGRAM, words).0.into_iter().map(|(word, _)| word).collect()
    }

    #[test]
    fn completes_commands_and_flags() {
        assert_eq!(completions(&["s"]), ["snapshot"]);
        assert_eq!(completions(&["snapshot", ""]), ["restore", "status"]);
        assert_eq!(completions(&["completion", "z"]), ["zsh"]);
        assert_eq!(completions(&["defrag", "--"]), ["--data-dir", "--load"]);
        assert_eq!(completions(&["snapshot", "status", "x"]), [""; 0]);
    }

    #[test]
    fn completes_flag_values() {
        for words in [
            &["defrag", "--load", ""][..],
            &["defrag", "--load=s"],
            &["defrag", "-l", "x"],
            &["defrag", "-l="],
        ] {
            assert_eq!(completions(words), ["small", "large"], "{words:?}");
        }
        for words in [
            &["defrag", "--load"][..],
            &["defrag", "--load=small", ""],
            &["defrag", "--data-dir", ""],
        ] {
            assert!(!completions(words).contains(&"small".to_owned()), "{words:?}");
        }
        assert_eq!(completions(&["--unknown", ""]), [""; 0], "an unknown flag may take a value");
    }
}
