//! Tests that the commands which etcdctl and etcdutl suggest work.

use crate::tools::{Etcdctl, our_etcdutl, run_tool, split_args};
use oxetcd_e2e::paths::{oxetcd_binary, programs_dir, read_source, source};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The code whose messages are checked.
const SOURCES: [&str; 5] = [
    "crates/cmd/etcdctl/src/session/hints",
    "crates/cmd/etcdctl/src/model",
    "crates/cmd/etcdctl/src/findings",
    "crates/cmd/etcdctl/src/extensions/doctor.rs",
    "crates/cmd/etcdutl/src",
];

/// Beginnings of texts that name a program or a command, but do not suggest a command line.
const MENTIONS: [&str; 8] = [
    "etcdctl {command}",
    "etcdctl for a",
    "etcdctl instead",
    "etcdctl needs",
    "etcdutl version:",
    "etcdutl auth reset-root\"",
    "etcdutl recover --in-place\"",
    "etcdctl \"",
];

fn rust_files(path: &Path) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| rust_files(&entry.unwrap().path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// Returns the command lines in the strings of a source file, each up to the next punctuation.
fn suggestions(file: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(file).unwrap();
    let lines = text.lines().map(str::trim).take_while(|line| *line != "#[cfg(test)]");
    let code = Vec::from_iter(lines.filter(|line| !line.starts_with("//")))
        .join("\n")
        .replace("\\\n", "")
        .replace("command_line(&format!(", "command_line(")
        .replace("command_line(\"", "etcdctl ");

    let starts = code.match_indices("etcdctl ").chain(code.match_indices("etcdutl "));
    let texts = starts.map(|(at, _)| &code[at..]);
    texts
        .filter(|text| !MENTIONS.iter().any(|mention| text.starts_with(mention)))
        .map(|text| {
            let ends = ["\"", "`", ";", ")", "(", ", ", ". ", "\\n"].map(|end| text.find(end));
            text[..ends.into_iter().flatten().min().unwrap()].trim().to_owned()
        })
        .collect()
}

/// Returns an example for a word of a suggestion, which may be a placeholder.
fn example(word: &str) -> String {
    match word.split_once('=') {
        Some((name, value)) => format!("{}={}", example(name), example(value)),
        None if ["URL", "{urls}"].contains(&word) => "http://127.0.0.1:1".into(),
        None if word == "{verb}" => "read".into(),
        None if word == "{command}" => "defrag".into(),
        None if word.starts_with('{') => "1".into(),
        None => word.into(),
    }
}

/// Runs a suggestion without a server. Returns the problem if its command line is refused.
fn check(suggestion: &str, dir: &TempDir) -> Option<String> {
    let is_overridden =
        |word: &str| word.starts_with("--endpoints=") || word.starts_with("--command-timeout=");
    let mut words = suggestion.split(' ').filter(|word| !is_overridden(word));
    let program = words.next().unwrap();
    let manual = read_source(&format!("docs/man/{program}.1")).replace("\\-", "-");

    // Prose after a command would pass for its arguments, and the console would copy it.
    let mut name = format!(".SS {program}");
    let mut arguments: Vec<String> = Vec::new();
    for word in words {
        let follows_flag = arguments.last().is_some_and(|last| last == "-w");
        if manual.contains(&format!("{name} {word}")) {
            name += &format!(" {word}");
        } else if word.bytes().all(|byte| byte.is_ascii_lowercase()) && !follows_flag {
            return Some(format!("{word:?} is no command; put punctuation before prose"));
        }
        arguments.push(example(word));
    }

    let endpoint = format!("unix://{}", dir.join("no-server").display());
    let variables = [("ETCDCTL_ENDPOINTS", &*endpoint), ("ETCDCTL_COMMAND_TIMEOUT", "50ms")];
    let passwords = b"password\npassword\n";
    let output =
        run_tool(&programs_dir().join(program), dir.path(), &variables, &arguments, passwords);

    // The parser prints the usage, and the commands' own checks exit with 128.
    let has_usage = output.err.contains("Usage:") || output.out.contains("Usage:");
    let is_refused = output.code == Some(128) || has_usage != suggestion.ends_with("--help");
    is_refused.then(|| output.err.lines().next().unwrap_or("it prints its help").to_owned())
}

#[test]
fn suggested_commands_have_valid_command_lines() {
    let dir = TempDir::new("suggestions");
    for invalid in ["etcdctl backup list", "etcdctl snapshot save", "etcdctl top shows"] {
        assert!(check(invalid, &dir).is_some(), "{invalid}");
    }

    let files = SOURCES.iter().flat_map(|path| rust_files(&source(path)));
    let all: BTreeSet<String> = files.flat_map(|file| suggestions(&file)).collect();
    assert!(all.len() > 25, "too few suggestions were found: {all:#?}");

    let refused = Vec::from_iter(all.iter().filter_map(|line| Some((line, check(line, &dir)?))));
    assert!(refused.is_empty(), "{refused:#?}");
}

#[test]
fn packed_snapshot_is_named_with_a_command_that_unpacks_it() {
    let dir = TempDir::new("packed-snapshot");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    Etcdctl::new(&server.client_url()).ok(&format!("snapshot save {}", dir.join("db").display()));

    let shell = |line: &str| {
        run_tool(Path::new("sh"), dir.path(), &[], &["-c".into(), line.into()], b"").code
    };
    let etcdutl = |line: &str| run_tool(&our_etcdutl(), dir.path(), &[], &split_args(line), b"");
    let shadow = format!(
        "shadow --endpoints={} --data-dir=data --scratch-dir=. --snapshot",
        server.client_url()
    );

    for (format, pack) in [
        ("gzip", "gzip -c db"),
        ("zstd", "zstd -c db"),
        ("xz", "xz -c db"),
        ("bzip2", "bzip2 -c db"),
        ("lz4", "lz4 -c db"),
        ("zip", "zip -q db.zip db && cat db.zip"),
        ("tar", "tar -c db"),
    ] {
        if shell(&format!("{pack} > 'my backup'")) != Some(0) {
            oxetcd_e2e::skipped!("{format} is not installed");
            continue;
        }

        for command in [
            "snapshot status",
            "snapshot restore --data-dir=restored",
            "snapshot restore --data-dir=restored --skip-hash-check",
            "hashkv",
            "bbolt check",
            "bbolt page --all",
            "bbolt compact -o compacted",
            &shadow,
        ] {
            let output = etcdutl(&format!("{command} 'my backup'"));
            let is_named = output.err.contains(&format!("it is packed with {format}"));
            assert!(output.code == Some(1) && is_named, "{command}: {output:?}");
        }

        let error = etcdutl("snapshot split 'my backup' /a --output=part").err;
        let (_, unpack) = error.split_once("unpack it first: ").expect(&error);
        assert_eq!(shell(unpack), Some(0), "{unpack}");
        assert_eq!(shell("cmp db 'my backup.unpacked'"), Some(0), "{unpack}");
    }
}
