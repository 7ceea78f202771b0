//! Generates the configuration reference, the sample configuration file and the man page from the
//! flag table. `cargo xtask docs` writes them, and a test checks that they are up
//! to date.

use super::flag_to_env;
use super::gates;
use super::gates::GATES;
use super::removed::REMOVED;
use super::table::{FLAGS, Flag, Section, Slot};
use std::fmt::Write as _;

/// A generated file: its path in the repository and the function that renders it.
pub type Document = (&'static str, fn() -> String);

/// All files generated from the flag table.
pub const DOCUMENTS: [Document; 3] = [
    ("docs/reference/configuration.md", reference),
    ("docs/etcd.conf.yml.sample", sample),
    ("docs/man/etcd.1", man_page),
];

/// Appends a line to a `String`, which cannot fail.
macro_rules! put {
    ($out:ident, $($text:tt)*) => { let _ = writeln!($out, $($text)*); };
}

fn flags_in(section: Section) -> impl Iterator<Item = &'static Flag> {
    FLAGS.iter().filter(move |flag| flag.section == section)
}

fn cell(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{}`", text.replace('|', "\\|")) }
}

/// Renders `docs/reference/configuration.md`.
fn reference() -> String {
    let mut out = String::new();
    write_introduction(&mut out);
    write_flag_tables(&mut out);
    write_gate_table(&mut out);
    put!(out, "{UNKNOWN_KEYS}{REMOVED_FLAGS}");
    write_removed_table(&mut out);
    out
}

/// Writes the reference's title and the rules that apply to all settings.
fn write_introduction(out: &mut String) {
    put!(out, "# Configuration\n");
    put!(
        out,
        "Generated from `crates/server/src/config/table.rs` by `cargo xtask \
         docs`: change the table, not this page.\n"
    );

    put!(
        out,
        "Settings can be given as flags, as environment variables or in a configuration file \
         (`--config-file`, YAML or JSON).\n"
    );
    put!(
        out,
        "* With a config file, flags and variables are ignored with a warning, except the flags \
         of the two raft timeouts."
    );
    put!(
        out,
        "* Without a backup URL, `ETCD_BACKUP_*` variables and `backup-*` keys are ignored with a \
         warning, because backup scripts use such names."
    );
    put!(
        out,
        "* Otherwise, set either a flag or its variable. Different values are an error. An empty \
         variable is treated as unset."
    );
    put!(
        out,
        "* Durations use Go's syntax (`300ms`, `1h2m`). In the file they may also be whole \
         nanoseconds, from a millisecond up."
    );
    put!(
        out,
        "* Keys are case-insensitive. If a key is repeated, the last value wins. See [ignored \
         settings](#ignored-settings)."
    );
    put!(
        out,
        "* `ETCD_UNSUPPORTED_ARCH=ARCH` is required on architectures other than amd64, arm64, \
         ppc64le and s390x."
    );
    put!(
        out,
        "* `ETCD_VERIFY=all` enables expensive invariant checks at startup and shutdown. \
         `storage_wal` checks only the files, and `assert` only the state."
    );
    put!(
        out,
        "* `--check-config` [checks the settings and the data](../manual/migrate.md#check-a-member) \
         without starting."
    );
    put!(
        out,
        "* Invalid settings are reported before any data is modified. The exit code is 2 for \
         command-line syntax errors and 1 otherwise.\n"
    );

    put!(
        out,
        "`testing/e2e/testdata/configuration/settings.txt` lists the test that covers each \
         setting."
    );
}

/// Writes one table of settings for each section.
fn write_flag_tables(out: &mut String) {
    for (section, heading) in Section::ALL {
        put!(out, "\n## {heading}\n");
        put!(out, "| flag | default | variable | file key | description |");
        put!(out, "|---|---|---|---|---|");

        for flag in flags_in(*section) {
            let (name, variable) = match flag.name {
                "" => (String::new(), String::new()),
                name => (cell(&format!("--{name}")), cell(&flag_to_env(name))),
            };
            let help = flag.help.replace('|', "\\|").replace('<', "&lt;");
            put!(
                out,
                "| {name} | {} | {variable} | {} | {help} |",
                cell(flag.default),
                cell(&flag.file_key())
            );
        }
    }
}

/// Writes the section on feature gates.
fn write_gate_table(out: &mut String) {
    put!(out, "\n## Feature gates\n");
    put!(
        out,
        "Set gates with `--feature-gates=Name=true,Other=false`. `AllAlpha` and `AllBeta` set all \
         gates of a stage, except those set by name.\n"
    );
    put!(out, "| gate | default | stage |\n|---|---|---|");
    for (_, name, stage, default) in GATES {
        put!(out, "| `{name}` | {default} | {} |", stage.name().to_lowercase());
    }
}

/// Writes the table of removed flags and their replacements.
fn write_removed_table(out: &mut String) {
    put!(out, "| flag | replacement |\n|---|---|");
    for removed in REMOVED {
        put!(out, "| `--{}` | {} |", removed.name, removed.advice().replace('|', "\\|"));
    }
}

const UNKNOWN_KEYS: &str = "
## Ignored settings

An unknown key is ignored, with a warning that names the right key if there is one. So are the keys of a section that is
repeated later. The following input gets more than a warning, because it should protect data or access:

| Input | Prevents the start | Otherwise |
|---|---|---|
| A misplaced key, or one that a repeated section omits or that follows `---` | if it would restrict access to a TLS listener or names the member's data, and is not overridden | reported |
| A misspelled variable; a flag or variable beside a file | if the member would start empty beside the data that it names | reported, if it names data or would restrict access |
| Quotes, a comment or stray characters around the data directory | if only the cleaned path has the data | reported |
| A near miss of a backup or restore setting, such as `backup_url` | if its value fits the setting, and it is a file key for a URL or a key, or a URL is set | reported |
| A near miss of `audit-log-path` or `limits-file` | | reported |
| A certificate that is indented or damaged, and so skipped | | reported |
| What a rollback would drop or refuse: a key with dots, an empty `peer-transport-security`, `\\/`, `%YAML 1.2` | | reported |

The start, `--check-config` and `etcdctl check doctor` each give the report.

A value may be written as on the command line (`10m`, `'true'`, `a,b`), as a list where Go \
                            requires a comma-separated
string, and as a mapping for `feature-gates`. Go etcd rejects these forms, so they cause a \
                            warning too.
";

const REMOVED_FLAGS: &str = "
## Flags of older releases

These are accepted as flags, variables and file keys, with a warning. Renamed flags and feature \
                             gates take effect,
as variables and keys only if their name begins with `experimental-`. The member does not start if a removed flag contradicts its replacement; a variable or file key that \
                             does so is ignored.
A flag that turns on a removed feature, such
as `--enable-v2=true`, is an error; the same variable or key is ignored with a warning.
";

/// Formats a flag's default as a YAML value.
fn yaml_default(flag: &Flag) -> String {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', "''"));
    match flag.slot {
        Slot::Bool(_) | Slot::Uint(_) | Slot::Uint32(_) | Slot::Size(_) | Slot::Int(_) => {
            flag.default.to_owned()
        }
        Slot::Duration(_) | Slot::Nanoseconds(_) => gocompat::parse_duration(flag.default)
            .expect("a test checks that every default parses")
            .to_string(),
        Slot::List(_) => "[]".into(),
        Slot::Set(_) if flag.key == "log-outputs" => format!("[{}]", flag.default),
        _ => quoted(flag.default),
    }
}

/// Returns the settings of `section` in the order for the sample YAML file: flag table order, but
/// with the keys of each nested mapping, such as `client-transport-security`, kept together. A
/// mapping that was written twice would lose the keys of its first occurrence.
fn grouped(section: Section) -> Vec<&'static Flag> {
    let flags: Vec<&Flag> = flags_in(section).filter(|flag| !flag.key.is_empty()).collect();
    let first_position = |prefix: &str| {
        flags
            .iter()
            .position(|flag| flag.key == prefix || flag.key.starts_with(&format!("{prefix}.")))
    };
    let sort_key = |flag: &&Flag| -> Vec<Option<usize>> {
        let ends = flag.key.match_indices('.').map(|(offset, _)| offset).chain([flag.key.len()]);
        ends.map(|end| first_position(&flag.key[..end])).collect()
    };

    let mut sorted = flags.clone();
    sorted.sort_by_key(sort_key);
    sorted
}

/// Renders `docs/etcd.conf.yml.sample`, in which every key has its default value.
fn sample() -> String {
    let mut out = String::new();
    put!(
        out,
        "# Sample configuration file for etcd --config-file=PATH. Every key has its default value."
    );
    put!(
        out,
        "# Flags and ETCD_* variables are ignored when a file is used. Durations are in \
         nanoseconds."
    );
    put!(out, "# Generated by cargo xtask docs.");

    for (section, heading) in Section::ALL {
        put!(out, "\n# ---- {heading}");

        let mut open_mappings: Vec<&str> = Vec::new();
        for flag in grouped(*section) {
            let keys: Vec<&str> = flag.key.split('.').collect();
            let (key, parents) = keys.split_last().expect("split yields at least one item");

            // Open the enclosing mappings that the previous key did not share.
            for (depth, group) in parents.iter().enumerate() {
                if open_mappings.get(depth) != Some(group) {
                    open_mappings.truncate(depth);
                    open_mappings.push(group);
                    put!(out, "\n{}{group}:", "  ".repeat(depth));
                }
            }
            if open_mappings.len() > parents.len() {
                open_mappings.truncate(parents.len());
            }

            // Write the help as a comment above the key. A deprecated key is commented out too.
            let indent = "  ".repeat(parents.len());
            let comment_marker = if flag.help.contains("Deprecated") { "# " } else { "" };
            let blank_line = if parents.is_empty() { "\n" } else { "" };
            put!(out, "{blank_line}{indent}# {}", flag.help);
            put!(out, "{indent}{comment_marker}{key}: {}", yaml_default(flag));
        }
    }

    out
}

/// Renders the man page `etcd.1`.
fn man_page() -> String {
    let mut out = String::new();
    put!(out, ".\\\" Generated by cargo xtask docs.");
    put!(out, ".TH ETCD 1 \"\" \"oxetcd {}\" \"User Commands\"", roff(env!("CARGO_PKG_VERSION")));
    put!(out, ".SH NAME\netcd \\- distributed, reliable key\\-value store");
    put!(
        out,
        ".SH SYNOPSIS\n.B etcd\n[\\fIflags\\fR]\n.br\n.B etcd \\-\\-version\n.br\n.B etcd \
         \\-\\-help"
    );

    put!(out, ".SH DESCRIPTION");
    put!(
        out,
        "{}",
        roff(
            "Runs a member of an etcd cluster. It stores keys and values, replicates every change \
             with Raft, and serves clients over gRPC and HTTP."
        )
    );
    put!(
        out,
        "{}",
        roff(
            "Settings come either from flags and environment variables or from a configuration \
             file. A flag and its variable must not differ."
        )
    );

    put!(out, ".SH OPTIONS");
    put!(
        out,
        ".TP\n\\fB\\-\\-config\\-file\\fR \\fIPATH\\fR\n{}",
        roff(
            "Path to the server configuration file (YAML or JSON). If set, other flags and \
             environment variables are ignored."
        )
    );
    put!(
        out,
        ".TP\n\\fB\\-\\-check\\-config\\fR\nReport what a start would refuse, or do differently from \
         Go etcd, and change nothing. Exits with 1 for errors, and with 3 for warnings."
    );
    put!(out, ".TP\n\\fB\\-\\-version\\fR\nPrint the version and exit.");

    for (section, heading) in Section::ALL {
        put!(out, ".SS {}", roff(heading));
        for flag in flags_in(*section).filter(|flag| !flag.name.is_empty()) {
            put!(
                out,
                ".TP\n\\fB{}\\fR (default \\(aq{}\\(aq)",
                roff(&format!("--{}", flag.name)),
                roff(flag.default)
            );
            put!(out, "{}", roff(flag.help));

            if let Slot::Gates(_) = flag.slot {
                for line in &gates::help_lines() {
                    put!(out, ".br\n{}", roff(line));
                }
            }
        }
    }

    put!(out, ".SH ENVIRONMENT");
    put!(
        out,
        "{}",
        roff(
            "Each flag has an environment variable: ETCD_ followed by the flag name in upper case \
             with underscores, such as ETCD_LISTEN_CLIENT_URLS. An empty variable is treated as \
             unset."
        )
    );
    put!(
        out,
        ".TP\n.B ETCD_UNSUPPORTED_ARCH\n{}",
        roff("Set to the name of the CPU architecture to run etcd on an unsupported architecture.")
    );
    put!(
        out,
        ".TP\n.B ETCD_VERIFY\n{}",
        roff(
            "Set to all, storage_wal or assert to verify the invariants of files and state at \
             startup and shutdown. The member exits with an error if one is violated."
        )
    );
    put!(
        out,
        ".TP\n.B NOTIFY_SOCKET\n{}",
        roff("Socket on which to notify systemd that the member is ready.")
    );
    put!(
        out,
        ".TP\n.B WATCHDOG_USEC, OXETCD_WATCHDOG_USEC\n{}",
        roff("Timeout of the systemd watchdog, which the member resets while /livez passes.")
    );

    put!(out, ".SH EXIT STATUS");
    put!(
        out,
        ".TP\n0\n{}",
        roff(
            "--version or --help was given, the member was removed from its cluster, or it was \
             stopped by a signal while running as PID 1."
        )
    );
    put!(
        out,
        ".TP\n1\n{}",
        roff("A setting, file or address is invalid, or a disk operation failed.")
    );
    put!(out, ".TP\n2\n{}", roff("The command line could not be parsed."));
    put!(
        out,
        "{}",
        roff(
            "On SIGINT or SIGTERM, a leader transfers leadership, and the process then terminates \
             with that signal."
        )
    );

    put!(out, ".SH SEE ALSO\n.BR etcdctl (1),\n.BR etcdutl (1)");

    out
}

/// Escapes the characters that are special in roff.
fn roff(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-").replace('\'', "\\(aq");
    if text.starts_with('.') { format!("\\&{text}") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, read_file};

    #[test]
    fn sample_config_equals_defaults() {
        let mut config = Config::default();
        assert_eq!(read_file(sample(), &mut config), Ok(()));
        assert_eq!(config, Config::default());

        let sample = sample();
        let groups: Vec<&str> =
            sample.lines().filter(|line| line.ends_with(':') && !line.contains('#')).collect();
        let distinct: std::collections::BTreeSet<&&str> = groups.iter().collect();
        assert_eq!(distinct.len(), groups.len(), "{groups:?}");

        for flag in FLAGS.iter().filter(|flag| !flag.key.is_empty()) {
            let key = flag.key.rsplit('.').next().unwrap_or_default();
            assert!(
                sample.lines().any(|line| line
                    .trim_start()
                    .trim_start_matches("# ")
                    .starts_with(&format!("{key}: "))),
                "{key}"
            );
        }
    }

    #[test]
    fn every_flag_is_in_every_document() {
        for flag in FLAGS.iter().filter(|flag| !flag.name.is_empty()) {
            let name = format!("--{}", flag.name);
            assert!(reference().contains(&format!("| `{name}` |")), "{name}");
            assert!(man_page().contains(&format!("\\fB{}\\fR", roff(&name))), "{name}");
        }
    }

    #[test]
    fn generated_documents_are_up_to_date() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for (path, generate) in DOCUMENTS {
            let committed = std::fs::read_to_string(root.join(path)).unwrap_or_default();
            assert!(committed == generate(), "{path} is stale: run `cargo xtask docs`");
        }
    }
}
