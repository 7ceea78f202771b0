//! Checks that the tests, scenarios and mutants listed in docs/TESTING.md exist, and that the lists
//! are complete.

use failpoint::mutant::MUTANTS;
use std::path::Path;

/// Returns the parts of `text` that are enclosed in backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns whether `file` defines a function called `name`.
fn has_test(root: &Path, file: &str, name: &str) -> bool {
    let path = root.join(file);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    text.contains(&format!("fn {name}("))
}

/// Checks that the scenario, mutant or test functions named in `reference` exist. Other text is
/// ignored.
fn check_reference(root: &Path, reference: &str) {
    if let Some(mutant) = reference.trim().strip_prefix("mutant ") {
        let name = quoted(mutant).next().expect("a mutant has a name");
        assert!(MUTANTS.iter().any(|(known, _)| *known == name), "there is no mutant {name}");
    } else if let Some(scenario) = reference.trim().strip_prefix("scenario ") {
        let name = quoted(scenario).next().expect("a scenario has a name");
        assert!(
            sim::cluster::SCENARIOS.iter().any(|s| s.name == name),
            "there is no scenario {name}"
        );
    } else if let Some((tests, file)) = reference.split_once(" in `") {
        let file = file.trim_end().trim_end_matches('`');
        for name in quoted(tests) {
            assert!(has_test(root, file, name), "{file} has no test {name}");
        }
    }
}

/// Checks the references in the last column of a table row.
fn check_row(root: &Path, row: &str) {
    let references = row.trim_end_matches('|').rsplit('|').next().expect("a row has columns");
    for reference in references.split(';') {
        check_reference(root, reference);
    }
}

#[test]
fn bugs_found_by_seeds_list_existing_regression_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let text = std::fs::read_to_string(root.join("docs/TESTING.md")).unwrap();

    let (_, after) =
        text.split_once("### Regression tests").expect("docs/TESTING.md has this heading");
    let (section, _) = after.split_once("\n### ").expect("another section follows");
    let rows: Vec<&str> =
        section.lines().filter(|line| line.starts_with("| ") && line.contains('`')).collect();

    assert!(rows.len() > 9, "{rows:?}");
    for row in rows {
        check_row(&root, row);
    }
}

#[test]
fn known_bugs_and_scenarios_are_documented() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let text = std::fs::read_to_string(root.join("docs/TESTING.md")).unwrap();

    for n in 1..=27 {
        let start = format!("| T{n} |");
        let row = text
            .lines()
            .find(|line| line.starts_with(&start))
            .unwrap_or_else(|| panic!("T{n} has no row"));
        check_row(&root, row);
    }

    for scenario in sim::cluster::SCENARIOS {
        assert!(text.contains(&format!("`{}`", scenario.name)), "{} has no row", scenario.name);
    }
}

#[test]
fn mutants_are_documented_with_a_detecting_seed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let text = std::fs::read_to_string(root.join("docs/TESTING.md")).unwrap();
    let (_, text) = text.split_once("### Mutants").expect("docs/TESTING.md has this heading");

    for (name, _description) in MUTANTS {
        let row = text.lines().find(|line| line.starts_with(&format!("| `{name}` |")));
        let seed = row.and_then(|row| {
            row.trim_end_matches('|').rsplit('|').next()?.trim().parse::<u64>().ok()
        });
        assert!(seed.is_some_and(|seed| seed < 500), "{name}: {row:?}");
    }
}
