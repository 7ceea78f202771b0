//! Style checks that rustfmt and clippy do not cover: terminology, comment width, dense code,
//! Markdown links and references to files in this repository.

use crate::{Result, idioms, layers};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

/// Maximum width of a comment line. Equals rustfmt's limit for code.
const MAX_COMMENT_WIDTH: usize = 100;

/// Discouraged words and phrases, with what to write instead.
const TERMS: &[(&[&str], &str)] = &[
    (&["anew"], "again"),
    (&["brake", "brakes"], "backpressure"),
    (&["courtesy", "courtesies"], "throttle"),
    (&["door", "doors"], "handler"),
    (&["founder", "founders"], "initial member"),
    (&["give way", "gives way", "giving way", "gave way"], "yield"),
    (&["he", "him", "his", "whoever"], "a named subject"),
    (&["somebody", "anybody", "everybody", "nobody's"], "a named subject"),
    (&["historian"], "watch sync"),
    (&["laggard", "laggards"], "unsynced watcher"),
    (&["leisure"], "low priority"),
    (&["long work"], "background work"),
    (&["mend", "mends", "mended", "mending"], "fix or repair"),
    (&["nap", "naps", "doze", "dozes", "dozing"], "sleep"),
    (&["no good"], "invalid"),
    (&["page store"], "backend"),
    (&["patience"], "timeout"),
    (&["processor", "processors"], "CPU"),
    (&["rest on", "rests on"], "depends on"),
    (&["self made"], "self-signed"),
    (&["so many", "so long"], "this many or this long"),
    (&["stand still", "stands still", "stood still"], "stall"),
    (&["the calm"], "baseline"),
];

/// Rejected openings of doc comments. A comment that starts this way depends on the previous item's
/// comment and does not stand alone.
const FRAGMENTS: [&str; 3] = ["/// Of ", "/// The same", "/// … "];

/// Files whose path contains one of these strings are not checked, because they are generated, come
/// from other projects, or quote bad style as examples.
const EXEMPT: [&str; 8] = [
    "/vendor/",
    "package-lock.json",
    "testdata/",
    "/pb/",
    ".lock",
    ".sum",
    "LICENSE",
    "xtask/src/tidy.rs",
];

/// The directories whose Rust code must be written in paragraphs.
const PARAGRAPH_DIRS: [&str; 2] = ["crates/", "testing/sim/"];

/// Checks every file that git does not ignore, and prints the problems to standard error.
pub fn check() -> Result<()> {
    let problems = Tree::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))?.problems();
    for problem in &problems {
        eprintln!("{problem}");
    }
    match problems.len() {
        0 => Ok(()),
        count => Err(format!("tidy found {count} problems").into()),
    }
}

/// The repository's files by relative path. Binary files have empty text.
struct Tree(BTreeMap<String, String>);

impl Tree {
    fn read(root: &Path) -> Result<Tree> {
        let args = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
        let git = Command::new("git").current_dir(root).args(args).output()?;
        if !git.status.success() {
            let stderr = String::from_utf8_lossy(&git.stderr);
            return Err(format!("git ls-files failed: {stderr}").into());
        }
        let mut files = BTreeMap::new();
        // Skip paths that are not on disk, because `git ls-files` also lists deleted files until
        // the deletion is staged.
        for path in String::from_utf8(git.stdout)?.split('\0').filter(|p| root.join(p).is_file()) {
            let bytes = std::fs::read(root.join(path)).map_err(|e| format!("{path}: {e}"))?;
            files.insert(path.to_owned(), String::from_utf8(bytes).unwrap_or_default());
        }
        Ok(Tree(files))
    }

    /// Returns all problems as `path:line: message`.
    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (path, text) in &self.0 {
            if EXEMPT.iter().any(|part| path.contains(part)) {
                continue;
            }
            for (number, (line, fenced)) in (1..).zip(lines_with_fences(text)) {
                for problem in self.line_problems(path, line, fenced) {
                    problems.push(format!("{path}:{number}: {problem}"));
                }
            }

            if path.ends_with(".rs") && PARAGRAPH_DIRS.iter().any(|dir| path.starts_with(dir)) {
                for (number, advice) in idioms::problems(text) {
                    problems.push(format!("{path}:{number}: {advice}"));
                }
                for (number, problem) in layers::problems(path, text) {
                    problems.push(format!("{path}:{number}: {problem}"));
                }
            }
        }
        problems
    }

    fn line_problems(&self, path: &str, line: &str, fenced: bool) -> Vec<String> {
        let mut problems = Vec::from_iter(wording_problem(line));
        let (is_rust, is_markdown) = (path.ends_with(".rs"), path.ends_with(".md"));
        if is_rust && is_wide_comment(line) {
            problems.push(format!("comment is wider than {MAX_COMMENT_WIDTH} columns"));
        }
        if is_markdown && !fenced {
            let broken = links(line).filter(|link| !self.link_resolves(path, link));
            problems.extend(broken.map(|link| format!("broken link {link}")));
        }
        let prose = if is_markdown { line } else { comment(line) };
        let missing = cited_paths(prose).filter(|cited| self.is_missing(path, cited));
        problems.extend(missing.map(|cited| format!("{cited} does not exist")));
        problems
    }

    fn is_dir(&self, path: &str) -> bool {
        let prefix = format!("{path}/");
        self.0.range(prefix.clone()..).next().is_some_and(|(file, _)| file.starts_with(&prefix))
    }

    fn exists(&self, path: &str) -> bool {
        path.is_empty() || self.0.contains_key(path) || self.is_dir(path)
    }

    fn link_resolves(&self, from: &str, link: &str) -> bool {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let Some(target) = resolve(from, file) else { return false };
        match self.0.get(&target) {
            Some(text) if target.ends_with(".md") && !anchor.is_empty() => {
                anchors(text).contains(anchor)
            }
            _ => self.exists(&target),
        }
    }

    /// Returns whether `cited`, mentioned in the file `from`, names a missing repository path.
    ///
    /// Rust and Markdown files may be cited by any suffix of their path. Other paths are checked
    /// only if they start with a top-level directory, because many belong to Go etcd.
    fn is_missing(&self, from: &str, cited: &str) -> bool {
        let is_ours = cited.ends_with(".rs")
            || cited.ends_with(".md")
            || cited.split_once('/').is_some_and(|(top, _)| self.is_dir(top));
        let suffix = format!("/{cited}");
        is_ours
            && !self.exists(cited)
            && !resolve(from, cited).is_some_and(|path| self.exists(&path))
            && !self.0.keys().any(|path| path.ends_with(&suffix))
    }
}

fn wording_problem(line: &str) -> Option<String> {
    let words = split_identifiers(line).replace("so long as", "").replace("span processor", "");
    for (terms, replacement) in TERMS {
        if let Some(term) = terms.iter().find(|term| contains_phrase(&words, term)) {
            return Some(format!("replace \"{term}\" with: {replacement}"));
        }
    }
    if has_who_as_subject(line) {
        return Some("name the subject instead of starting with \"who\"".to_owned());
    }
    let is_fragment = FRAGMENTS.iter().any(|start| line.trim_start().starts_with(start));
    is_fragment.then(|| "a doc comment must stand alone".to_owned())
}

/// Lowercases `line` and splits camelCase, snake_case and kebab-case names into words.
fn split_identifiers(line: &str) -> String {
    let mut words = String::new();
    let mut previous = ' ';
    for c in line.chars() {
        if previous.is_ascii_lowercase() && c.is_ascii_uppercase() {
            words.push(' ');
        }
        words.push(if matches!(c, '_' | '-') { ' ' } else { c.to_ascii_lowercase() });
        previous = c;
    }
    words
}

fn contains_phrase(text: &str, phrase: &str) -> bool {
    text.match_indices(phrase).any(|(at, _)| {
        !text[..at].ends_with(char::is_alphanumeric)
            && !text[at + phrase.len()..].starts_with(char::is_alphanumeric)
    })
}

/// Returns whether "who" starts a comment, list item, table row, sentence or clause. The project's
/// style requires a named subject there, such as "the caller".
fn has_who_as_subject(line: &str) -> bool {
    line.to_ascii_lowercase().match_indices(" who ").any(|(at, _)| {
        let before = line[..at].trim();
        before.ends_with(['.', ':', ';'])
            || ["//", "///", "//!", "#", "*", "-", "|"].contains(&before)
    })
}

/// Returns whether `line` is an overlong comment. URLs are exempt because they cannot be wrapped.
fn is_wide_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
        && line.chars().count() > MAX_COMMENT_WIDTH
        && !line.contains("://")
}

/// Returns the text of the `//` or `#` comment on `line`, or an empty string.
fn comment(line: &str) -> &str {
    let line = line.trim_start();
    let trailing = line.split_once(" // ").map_or("", |(_, comment)| comment);
    line.strip_prefix("//").or_else(|| line.strip_prefix("# ")).unwrap_or(trailing)
}

/// Returns the relative paths in `text`, except for URLs, globs and paths with placeholders.
fn cited_paths(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_whitespace() || "`'\"()[],;:#|".contains(c))
        .map(|word| word.trim_end_matches(['.', '/']))
        .filter(|word| word.contains('/') && !word.starts_with('/'))
        .filter(|word| word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)))
}

/// Pairs each line with whether it belongs to a fenced Markdown code block.
pub fn lines_with_fences(text: &str) -> impl Iterator<Item = (&str, bool)> {
    text.lines().scan(false, |fenced, line| {
        *fenced ^= line.trim_start().starts_with("```");
        Some((line, *fenced))
    })
}

/// Returns the relative targets of the inline links or the link definition on a Markdown line.
pub fn links(line: &str) -> impl Iterator<Item = &str> {
    let outside_code = line.split('`').step_by(2);
    let inline = outside_code.flat_map(|text| text.split("](").skip(1));
    let definition = line.strip_prefix('[').and_then(|rest| rest.split_once("]: "));
    inline
        .chain(definition.map(|(_, target)| target))
        .filter_map(|rest| rest.split([')', ' ']).next())
        .filter(|target| !target.contains(':'))
}

/// Returns the anchors that GitHub generates for the headings of a Markdown page.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (line, fenced) in lines_with_fences(page) {
        if fenced || !line.starts_with('#') {
            continue;
        }
        let mut slug = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

/// Resolves `relative` against the file `from`. Returns `None` if it leaves the repository.
pub fn resolve(from: &str, relative: &str) -> Option<String> {
    let mut parts: Vec<&str> = from.split('/').collect();
    if !relative.is_empty() {
        parts.pop();
    }
    for part in relative.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop()?,
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the style checks on a small fake repository that includes the file `path` with contents
    /// `text`, and returns the problems found.
    fn problems(path: &str, text: &str) -> Vec<String> {
        let guide = "# etcd's `WAL` files\n## Usage\n## Usage\n```\n# shell\n```\n";
        let files = [("docs/guide.md", guide), ("crates/wal/src/lib.rs", ""), (path, text)];
        Tree(files.map(|(path, text)| (path.to_owned(), text.to_owned())).into()).problems()
    }

    #[test]
    fn discouraged_wording_is_found_in_prose_and_identifiers() {
        for line in ["Mend it.", "PageStore", "MAX_NAP", "// Who asks", "a; who b", "/// Of it."] {
            assert!(wording_problem(line).is_some(), "{line}");
        }
        for line in ["recommend this snapshot", "so long as", "a user who reads", "/// Offset."] {
            assert_eq!(wording_problem(line), None, "{line}");
        }
    }

    #[test]
    fn wide_comments_are_reported_except_urls_and_generated_code() {
        let full = format!("// {}", "é".repeat(97));
        let text = format!("{full}\n{full}x\n{full} https://etcd.io");
        assert_eq!(problems("a.rs", &text), ["a.rs:2: comment is wider than 100 columns"]);
        assert!(problems("api/pb/a.rs", &text).is_empty());
    }

    #[test]
    fn dense_code_is_reported_in_the_crates() {
        let text = "let (a, b) = (1, 2);";

        assert_eq!(problems("crates/a.rs", text), ["crates/a.rs:1: use one binding per `let`"]);
        assert!(problems("crates/api/pb/a.rs", text).is_empty());
    }

    #[test]
    fn links_need_an_existing_file_and_anchor() {
        let check = |link| problems("docs/a.md", &format!("# Top\n[`text`]({link})"));
        for link in ["guide.md#etcds-wal-files", "guide.md#usage-1", "#top", "../crates/", "a://b"]
        {
            assert!(check(link).is_empty(), "{link}");
        }
        for link in ["gone.md", "guide.md#shell", "guide.md#usage-2", "#usage", "../../docs"] {
            assert_eq!(check(link), [format!("docs/a.md:2: broken link {link}")]);
        }
        assert_eq!(problems("a.md", "[name]: gone"), ["a.md:1: broken link gone"]);
        assert!(problems("a.md", "`a[0](b)`\n```\na[0](b)\n```").is_empty());
    }

    #[test]
    fn cited_paths_must_exist() {
        let check = |path| problems("a.rs", &format!("f(\"docs/x\"); // See {path}."));
        for path in ["crates/wal/", "src/lib.rs", "crates/*/src", "server/wal.go", "http://a/b.md"]
        {
            assert!(check(path).is_empty(), "{path}");
        }
        for path in ["crates/wa", "old/lib.rs", "reference/guide.md"] {
            assert_eq!(check(path), [format!("a.rs:1: {path} does not exist")]);
        }
    }
}
