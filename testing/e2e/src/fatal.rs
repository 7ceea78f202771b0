//! Checks that docs/reference/errors.md explains each fatal error that a server logs during a test.

use crate::paths::{programs_dir, read_source};
use serde_json::Value;
use std::path::Path;
use std::sync::LazyLock;

/// Stands for a variable part of a documented message.
const PLACEHOLDER: char = '…';

/// The documented messages, from the first column of the page's tables.
static TEMPLATES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let page = read_source("docs/reference/errors.md");
    let mut templates = Vec::new();
    for row in page.lines().filter_map(|line| line.strip_prefix("| `")) {
        if let Some((template, _other_columns)) = row.split_once("` |") {
            templates.push(template.to_owned());
        }
    }
    templates
});

/// Asserts that docs/reference/errors.md explains each fatal error in the log `lines` of the server
/// `binary`. Ignores servers that this workspace did not build, because they may be Go etcd.
pub fn assert_documented(binary: &Path, lines: &[impl AsRef<str>]) {
    let errors = undocumented(lines);
    if !errors.is_empty() && binary == programs_dir().join("etcd") {
        panic!("add to docs/reference/errors.md: {errors:#?}");
    }
}

fn undocumented(lines: &[impl AsRef<str>]) -> Vec<String> {
    let errors = lines.iter().filter_map(|line| fatal_error(line.as_ref()));
    errors.filter(|error| !is_documented(error)).collect()
}

/// Returns the `error` field of a JSON log line that reports why the server exits.
fn fatal_error(line: &str) -> Option<String> {
    let is_fatal = line.starts_with(r#"{"level":"fatal""#);
    let rejects_flags = line.contains(r#""msg":"failed to verify flags""#);
    if !is_fatal && !rejects_flags {
        return None;
    }

    let record: Value = serde_json::from_str(line).ok()?;
    record["error"].as_str().map(str::to_owned)
}

fn is_documented(error: &str) -> bool {
    // The page puts each message in backticks, so it writes inner backticks as quotes.
    let error = error.replace('`', "'");
    TEMPLATES.iter().any(|template| contains_template(&error, template))
}

/// Returns whether the fixed parts of `template` occur in `error`, in order. Other text may
/// surround them, because errors are wrapped in context.
fn contains_template(error: &str, template: &str) -> bool {
    let mut rest = error;
    for part in template.split(PLACEHOLDER) {
        let Some((_before, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_undocumented_fatal_errors_are_reported() {
        let lines = [
            r#"{"level":"warn","msg":"retrying","error":"an unknown warning"}"#,
            r#"{"level":"fatal","msg":"failed","error":"cannot lock memory: EPERM; raise it"}"#,
            r#"{"level":"fatal","msg":"failed","error":"an unknown failure"}"#,
            r#"{"level":"warn","msg":"failed to verify flags","error":"an unknown conflict"}"#,
        ];

        let reported = undocumented(&lines);
        assert_eq!(reported, ["an unknown failure", "an unknown conflict"]);
    }
}
