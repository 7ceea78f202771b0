//! Checks that the imports between the directories of a large crate point one way.

/// The modules below each root, given with its path in the crate. A module may import only from
/// those before it.
const LAYERS: &[(&str, &str, &str)] = &[
    (
        "crates/server/src/runtime/",
        "runtime::",
        "process observation access state reads watches peers maintenance clients engine startup",
    ),
    (
        "crates/core/store/src/",
        "",
        "error tree index backend auth state usage read digest v2 prepare store apply lessor watch",
    ),
    (
        "crates/io/grpc/src/",
        "",
        "status client_log accounting observation member_api messages services call http2 \
         connection decoders",
    ),
    (
        "crates/cmd/etcdctl/src/",
        "",
        "output session standard model findings extensions ui commands documents",
    ),
];

/// Returns the line number and the message of each problem in the Rust file `path`. Tests are
/// exempt, because they drive a module through the ones above it.
pub fn problems(path: &str, text: &str) -> Vec<(usize, String)> {
    let below_root = |&(root, module, layers)| Some((path.strip_prefix(root)?, module, layers));
    let Some((file, module, layers)) = LAYERS.iter().find_map(below_root) else {
        return Vec::new();
    };

    let own = file.split(['/', '.']).next().unwrap_or_default();
    if ["lib", "main", "mod"].contains(&own) || file.ends_with("tests.rs") {
        return Vec::new();
    }

    let layers = Vec::from_iter(layers.split_whitespace());
    let Some(position) = layers.iter().position(|layer| *layer == own) else {
        return vec![(1, format!("add {own} to the table in xtask/src/layers.rs"))];
    };

    // A name that the root re-exports is not a layer, and would hide where it comes from.
    let depth = file.trim_end_matches("/mod.rs").split('/').count();
    let code = without_tests_and_comments(text);
    let paths_to_root = [format!("crate::{module}"), "super::".repeat(depth)];
    let imports = paths_to_root.iter().flat_map(|start| names_after(&code, start));

    let backward = imports.filter(|(_, name)| !layers[..=position].contains(name));
    backward.map(|(line, name)| (line, format!("{own} may not import {name}"))).collect()
}

fn without_tests_and_comments(text: &str) -> String {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines =
        code.lines().map(|line| if line.trim_start().starts_with("//") { "" } else { line });
    Vec::from_iter(lines).join("\n")
}

/// Returns the first name of each path that follows `start`, with its line number.
fn names_after<'a>(code: &'a str, start: &str) -> Vec<(usize, &'a str)> {
    let mut names = Vec::new();
    for (at, _) in code.match_indices(start) {
        let line = 1 + code[..at].matches('\n').count();
        let rest = &code[at + start.len()..];

        // In a group, a path begins after the first brace and after each comma outside the others.
        let mut depth = 0;
        let mut starts = vec![0];
        for (index, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (..=0, _) => break,
                (1, '{' | ',') => starts.push(index + 1),
                _ => {}
            }
        }

        let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
        let first_names =
            starts.iter().filter_map(|at| rest[*at..].trim_start().split(is_separator).next());
        names.extend(first_names.filter(|name| !name.is_empty()).map(|name| (line, name)));
    }
    names
}

#[cfg(test)]
mod tests {
    #[test]
    fn backward_import_is_found_in_any_form() {
        let count = |file: &str, text: &str| {
            super::problems(&format!("crates/server/src/runtime/{file}"), text).len()
        };

        for (file, text, expected) in [
            ("reads/a.rs", "use crate::runtime::{state::{a, engine}, reads};\nuse super::b;", 0),
            ("reads/a.rs", "// crate::runtime::engine\nuse crate::config::Config;", 0),
            ("reads/a.rs", "#[cfg(test)]\nmod tests { use crate::runtime::engine; }", 0),
            ("reads/a.rs", "crate::runtime::engine::run();", 1),
            (
                "reads/a.rs",
                "use crate::runtime::{\n    state::{a, b},\n    engine,\n    Host,\n};",
                2,
            ),
            ("reads/a.rs", "use super::super::engine;", 1),
            ("reads/mod.rs", "use super::engine;", 1),
            ("unlisted.rs", "", 1),
        ] {
            assert_eq!(count(file, text), expected, "{file}: {text}");
        }
    }
}
