//! Checks that docs/reference/errors.md documents every API error. [`oxetcd_e2e::fatal`] checks the
//! fatal errors in the logs of the tests' servers.

use oxetcd_e2e::paths::read_source;

const PAGE: &str = "docs/reference/errors.md";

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

/// Returns the number of each line that starts a table with no remedy. A remedy is either a `Fix`
/// column, or a paragraph directly above the table that applies to all of its messages.
fn tables_without_remedy(page: &str) -> Vec<usize> {
    let lines: Vec<&str> = page.lines().collect();
    let mut found = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let is_header = lines.get(index + 1).is_some_and(|next| next.starts_with("|---"));
        if !is_header || cells(line).contains(&"Fix") {
            continue;
        }

        let above = lines[..index].iter().rfind(|line| !line.is_empty());
        let follows_paragraph = above.is_some_and(|line| !line.starts_with(['|', '#']));
        if !follows_paragraph {
            found.push(index + 1);
        }
    }
    found
}

#[test]
fn tables_without_a_fix_column_follow_a_shared_remedy() {
    let lines = tables_without_remedy(&read_source(PAGE));
    assert!(lines.is_empty(), "{PAGE} gives no remedy for the tables at lines {lines:?}");

    assert_eq!(tables_without_remedy("## Disks\n| Message |\n|---|\n| `full` |\n"), [2]);
}
