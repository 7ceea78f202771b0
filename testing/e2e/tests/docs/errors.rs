//! Checks that docs/errors.md documents every API error and every fatal server error.

use oxetcd_e2e::paths::{read_source, source};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const PAGE: &str = "docs/errors.md";
/// Source directories whose fatal errors reach an operator.
const SERVER_SOURCES: [&str; 7] = [
    "crates/cmd/etcd/src",
    "crates/cmd/proxy/src",
    "crates/core/bolt/src",
    "crates/core/member/src",
    "crates/core/store/src",
    "crates/core/wal/src",
    "crates/server/src",
];
/// Source patterns that construct a fatal error. The string literal after each match is a message
/// that docs/errors.md must list.
const FATAL_CALLS: [&str; 8] = [
    "Fatal::Damaged(",
    "Fatal::Diverged(",
    "Fatal::new(",
    "Fatal::Config(",
    "Fatal::Corrupt(",
    "Fatal::Io(",
    "Fatal::Internal(",
    "Error::Fatal(",
];
/// Source directories that are scanned for startup error messages about invalid configuration, each
/// of which docs/errors.md must list.
const STARTUP_ERRORS: [&str; 2] = ["crates/server/src/runtime/join", "crates/server/src/config"];
/// Source files of the URL parser. Its errors abort server startup, so docs/errors.md must list
/// them.
const URLS: [&str; 2] =
    ["crates/support/gocompat/src/url.rs", "crates/support/gocompat/src/member_url.rs"];
/// Source directory of the logging setup. Its errors abort server startup, so docs/errors.md must
/// list them.
const LOGGING: &str = "crates/server/src/logging";
const PROXIES: [&str; 2] = ["crates/cmd/proxy/src/grpc_proxy", "crates/cmd/proxy/src/gateway"];
/// Source files with errors about certificates, keys and TLS connections.
const CREDENTIALS: [&str; 9] = [
    "crates/server/src/runtime/auth/jwt.rs",
    "crates/io/tls/src/client.rs",
    "crates/io/tls/src/files.rs",
    "crates/io/tls/src/material.rs",
    "crates/io/tls/src/self_signed.rs",
    "crates/io/tls/src/server.rs",
    "crates/io/tls/src/settings.rs",
    "crates/io/tls/src/x509/certificate.rs",
    "crates/io/tls/src/x509/crl.rs",
];
/// Source file that translates the TLS library's errors into messages.
const HANDSHAKES: &str = "crates/io/tls/src/errors.rs";
/// Source files whose `Display` implementations hold the WAL and backend error messages that
/// docs/errors.md must list.
const DISPLAYS: [&str; 2] = ["crates/core/wal/src/error.rs", "crates/core/bolt/src/error.rs"];

/// Parses the string literal at the start of `rest`, resolving escapes and replacing format
/// placeholders with `…`.
fn literal(rest: &str) -> Option<String> {
    let mut chars = rest.strip_prefix('"')?.chars().peekable();
    let mut text = String::new();
    while let Some(c) = chars.next() {
        match c {
            '"' => return Some(text),
            '\\' => match chars.next()? {
                // A backslash before a newline continues the literal on the next line.
                '\n' => while chars.next_if(|c| c.is_whitespace()).is_some() {},
                'n' => text.push('\n'),
                escaped => text.push(escaped),
            },
            '{' | '}' if chars.next_if_eq(&c).is_some() => text.push(c),
            '{' => {
                chars.by_ref().take_while(|c| *c != '}').for_each(drop);
                text.push('…');
            }
            c => text.push(c),
        }
    }
    None
}

/// Returns the string literals that follow any of `calls`, skipping a `format!(` or formatter
/// argument in between.
fn literals(code: &str, calls: &[&str]) -> Vec<String> {
    let offsets_after = |call: &&str| {
        let call = (*call).to_owned();
        code.match_indices(&call).map(|(at, _)| at + call.len()).collect::<Vec<_>>()
    };
    let found = calls.iter().flat_map(offsets_after).filter_map(|at| {
        // Skip any `{` before the message literal, because rustfmt wraps a long closure body, as in
        // `map_err(|e| ...)`, in braces.
        let rest = code[at..].trim_start_matches(|c: char| c == '{' || c.is_whitespace());
        let rest =
            rest.strip_prefix("format!(").or_else(|| rest.strip_prefix("f,")).unwrap_or(rest);
        literal(rest.trim_start())
    });
    // Skip literals that contain only placeholders and punctuation.
    found.filter(|text| text.chars().any(char::is_alphabetic)).collect()
}

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).expect("failed to list the directory") {
        let path = entry.expect("failed to read a directory entry").path();
        match path.is_dir() {
            true => found.extend(rust_files(&path)),
            false if path.extension().is_some_and(|e| e == "rs") => found.push(path),
            false => {}
        }
    }
    found
}

/// Returns the part of a source file before its first `#[cfg(test)]`.
fn code(text: &str) -> &str {
    text.split("#[cfg(test)]").next().unwrap_or(text)
}

/// Returns the string literals that follow any of `calls` in all Rust files under a directory.
fn literals_below(dir: &str, calls: &[&str]) -> Vec<String> {
    let read = |path: PathBuf| std::fs::read_to_string(path).expect("failed to read the file");
    rust_files(&source(dir))
        .into_iter()
        .map(read)
        .flat_map(|text| literals(code(&text), calls))
        .collect()
}

fn fatal_texts() -> BTreeSet<String> {
    let mut texts = BTreeSet::new();
    for dir in SERVER_SOURCES {
        texts.extend(literals_below(dir, &FATAL_CALLS));
    }
    let joining = source("crates/server/src/runtime/join.rs");
    for path in STARTUP_ERRORS
        .iter()
        .flat_map(|dir| rust_files(&source(dir)))
        .chain([joining])
        .chain(URLS.map(source))
    {
        let text = std::fs::read_to_string(&path).expect("failed to read the file");
        let is_tests = path.ends_with("tests.rs");
        let calls = [
            "Err(",
            "Verify(",
            "Permanent(",
            "reject(",
            "invalid(",
            "failed(",
            "map_err(|e| ",
            "map_err(|_| ",
            "ok_or(",
            "ok_or_else(|| ",
            "let missing = || ",
            "&dyn fmt::Display| {",
        ];
        // Replace backticks, because docs/errors.md already wraps each message in backticks.
        let found = literals(code(&text), &calls).into_iter().map(|text| text.replace('`', "'"));
        texts.extend(found.filter(|_| !is_tests));
    }
    texts.extend(literals_below(LOGGING, &["Err(", "map_err(|e| ", "-> String {", "io::Error| {"]));
    // These files assign the error message to a variable before they construct the error, so search
    // for `let text =` instead of an error constructor.
    for path in ["crates/core/store/src/apply.rs", "crates/core/store/src/applied.rs"] {
        texts.extend(literals(code(&read_source(path)), &["let text ="]));
    }
    for path in CREDENTIALS {
        let calls = [
            "Err(",
            "other(",
            "map_err(|e| ",
            "map_err(|_| ",
            "ok_or(",
            "invalid(",
            "let none = || ",
            "std::io::Error| ",
            ": &str =",
        ];
        texts.extend(literals(code(&read_source(path)), &calls));
    }
    // Collect the TLS handshake error messages. Literals without `: ` are skipped, because they are
    // only the names of TLS alerts from the peer, which appear inside a "remote error" message.
    texts.extend(
        literals(code(&read_source(HANDSHAKES)), &["=> "]).into_iter().filter(|t| t.contains(": ")),
    );
    for path in DISPLAYS {
        texts.extend(literals(code(&read_source(path)), &["write!(", "f.write_str("]));
    }
    texts
}

fn missing<'a>(page: &str, texts: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let is_missing = |text: &&str| !page.contains(&format!("| `{text}` |"));
    texts.into_iter().filter(is_missing).map(str::to_owned).collect()
}

#[test]
fn api_errors_are_documented_with_their_codes() {
    let page = read_source(PAGE);
    for error in api::error::Error::TABLE {
        let row = format!("| `{error}` | {:?} |", error.code());
        assert!(page.contains(&row), "{PAGE} lacks {row}");
    }
}

#[test]
fn errors_outside_the_api_table_are_documented() {
    let list = read_source("testing/e2e/testdata/errors.txt");
    let missing = missing(&read_source(PAGE), list.lines().filter(|line| !line.starts_with('#')));
    assert!(missing.is_empty(), "{PAGE} lacks {missing:#?}");
}

#[test]
fn fatal_server_errors_are_documented() {
    let texts = fatal_texts();
    assert!(
        texts.len() > 50,
        "found too few messages; update this test's source patterns: {texts:?}"
    );
    let missing = missing(&read_source(PAGE), texts.iter().map(String::as_str));
    assert!(missing.is_empty(), "{PAGE} lacks {missing:#?}");
}

/// docs/errors.md lists every fatal error of the gRPC proxy and the gateway. A message need not
/// fill a whole table cell, because one cell may list several.
#[test]
fn fatal_proxy_errors_are_documented() {
    let page = read_source(PAGE);
    let texts =
        PROXIES.iter().flat_map(|dir| literals_below(dir, &["fail(", "fail_on_stdout(", "fatal("]));
    let texts: BTreeSet<String> = texts.collect();
    assert!(
        texts.len() > 8,
        "found too few messages; update this test's source patterns: {texts:?}"
    );
    let missing: Vec<_> =
        texts.iter().filter(|text| !page.contains(&format!("`{}", text.trim_end()))).collect();
    assert!(missing.is_empty(), "{PAGE} lacks {missing:#?}");
}

/// Splits a Markdown table row into cells at each unescaped `|`.
fn cells(row: &str) -> Vec<&str> {
    let inside = row.trim().trim_start_matches('|').trim_end_matches('|');
    let bars = inside
        .match_indices('|')
        .filter(|(at, _)| !inside[..*at].ends_with('\\'))
        .map(|(at, _)| at);
    let bounds: Vec<usize> = bars.chain([inside.len()]).collect();
    let begins = std::iter::once(0).chain(bounds.iter().map(|end| end + 1));
    begins.zip(&bounds).map(|(begin, end)| inside[begin..*end].trim()).collect()
}

#[test]
fn documented_errors_have_cause_and_remedy() {
    let page = read_source(PAGE);
    let mut columns = 0;
    let mut incomplete = Vec::new();
    for line in page.lines() {
        let row = if line.starts_with('|') { cells(line) } else { Vec::new() };
        // A table's header row determines its column count.
        columns = if columns == 0 || row.is_empty() { row.len() } else { columns };
        if row.len() != columns || row.iter().any(|cell| cell.is_empty()) {
            incomplete.push(line);
        }
    }
    assert!(incomplete.is_empty(), "{PAGE} has rows with empty or missing cells: {incomplete:#?}");
    assert_eq!(cells("| a | b \\| c | |"), ["a", "b \\| c", ""]);
}

#[test]
fn literal_parser_handles_escapes_and_placeholders() {
    let code = "Fatal::new(format!(\n  \"a {x} \\\n   b {{c}} {}\"\n)); Fatal::new(\"d \
                \\\"e\\\"\"); Fatal::new(why)";
    assert_eq!(literals(code, &["Fatal::new("]), ["a … b {c} …", "d \"e\""]);
    assert_eq!(literals("|e| {\n format!(\"f {e}\") }", &["|e| "]), ["f …"]);
    assert_eq!(missing("| `one` | two |", ["one", "two"]), ["two"]);
}
