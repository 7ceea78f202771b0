//! Reads the sections and code blocks of the pages in docs/manual.

use oxetcd_e2e::paths::source;

/// Returns the heading and the text of each section of the manual, at any depth.
pub(super) fn sections() -> Vec<(String, String)> {
    let mut sections = Vec::new();
    for entry in source("docs/manual").read_dir().expect("failed to list the manual") {
        let path = entry.expect("failed to list the manual").path();
        let page = std::fs::read_to_string(path).expect("failed to read the page");

        for section in page.split("\n##").skip(1) {
            let (heading, text) = section.split_once('\n').expect("the section is empty");
            sections.push((heading.trim_start_matches(['#', ' ']).to_owned(), text.to_owned()));
        }
    }
    sections
}

/// Returns the text of the only section with this heading.
pub(super) fn section(heading: &str) -> String {
    let mut found = sections();
    found.retain(|(other, _)| other == heading);

    assert_eq!(found.len(), 1, "the manual must have one section {heading:?}");
    let (_, text) = found.remove(0);
    text
}

/// Returns the contents of the code blocks in `markdown` that have this language, which may be "".
pub(super) fn code_blocks(markdown: &str, language: &str) -> Vec<String> {
    let opening = format!("{language}\n");
    let blocks = markdown.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(&opening)).map(str::to_owned).collect()
}

/// Returns the `sh` code blocks of the section with this heading.
pub(super) fn shell_blocks(heading: &str) -> Vec<String> {
    code_blocks(&section(heading), "sh")
}
