//! Builds the documentation site with mdBook.
//!
//! Pages link to files all over the repository, but mdBook needs one source directory and publishes
//! all of it. This task therefore copies the pages of `docs/SUMMARY.md`, and the files that they
//! link to, into `target/book`.

use crate::Result;
use crate::tidy::{lines_with_fences, links, resolve};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

const SUMMARY: &str = "docs/SUMMARY.md";

/// Returns the repository paths that the Markdown file `page` links to.
fn linked_paths(root: &Path, page: &str) -> Result<BTreeSet<String>> {
    let text = fs::read_to_string(root.join(page)).map_err(|e| format!("{page}: {e}"))?;
    let prose = lines_with_fences(&text).filter(|(_, fenced)| !fenced);
    let targets = prose.flat_map(|(line, _)| links(line)).filter_map(|link| link.split('#').next());
    Ok(targets.filter_map(|target| resolve(page, target)).collect())
}

/// Writes the site to `target/book/html`. Fails if one of its links would be broken.
pub fn build() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?;
    let pages = linked_paths(&root, SUMMARY)?;
    let (mut files, mut problems) = (pages.clone(), Vec::new());
    for page in &pages {
        for path in linked_paths(&root, page)?.difference(&pages) {
            if path.ends_with(".md") {
                problems.push(format!("{page} links to {path}; add that page to {SUMMARY}"));
            } else if !root.join(path).is_file() {
                problems.push(format!("{page} links to {path}, which is not a file"));
            }
            files.insert(path.clone());
        }
    }
    if !problems.is_empty() {
        return Err(problems.join("\n").into());
    }

    let book = root.join("target/book");
    if book.exists() {
        fs::remove_dir_all(&book)?;
    }
    let src = book.join("src");
    for file in &files {
        let copy = src.join(file);
        fs::create_dir_all(copy.parent().unwrap_or(&src))?;
        fs::copy(root.join(file), copy)?;
    }
    let summary = fs::read_to_string(root.join(SUMMARY))?;
    fs::write(src.join("SUMMARY.md"), summary.replace("](", "](docs/").replace("docs/../", ""))?;
    fs::copy(root.join("docs/book.toml"), book.join("book.toml"))?;
    let status = Command::new("mdbook").arg("build").arg(&book).status();
    match status.map_err(|e| format!("cannot run mdbook: {e}; run `cargo install mdbook`"))? {
        status if status.success() => Ok(()),
        status => Err(format!("mdbook failed with {status}").into()),
    }
}
