//! Finds Rust code that is hard to skim: long functions without paragraphs, and a few idioms that
//! compress several steps into one expression. The checks rely on rustfmt's layout.

/// Number of lines from which a function needs paragraphs.
const LONG_FUNCTION_LINES: usize = 25;
/// Number of statements that a long function may have without paragraphs. It allows one large
/// `match`, table or struct literal.
const UNBROKEN_STATEMENTS_MAX: usize = 3;

/// A check of the code that follows one occurrence of a marker. It also gets the code before it.
type Check = fn(before: &str, rest: &str) -> bool;

/// Each marker, with the check that rejects an occurrence, and the advice.
const RULES: &[(&str, Check, &str)] = &[
    ("let (", binds_tuple_literal, "use one binding per `let`"),
    (".filter(|_|", |_, _| true, "use `if` instead of a filter that ignores its item"),
    ("drop(", drops_call, "use `let _ =` to ignore a result"),
    ("mutant!(", is_boolean_operand, "give `mutant!` a statement of its own"),
    ("#[derive(", prints_secret, "this type has a secret; use `api::debug_without_secrets!`"),
    ("fn ", is_unbroken_function, "separate the steps of this function with blank lines"),
];

/// Returns the problems in the Rust file `source`, each with its line number.
pub fn problems(source: &str) -> Vec<(usize, &'static str)> {
    let code = mask_text(source);
    let mut problems = Vec::new();

    for (marker, is_problem, advice) in RULES {
        for (at, _) in code.match_indices(marker) {
            let (before, rest) = code.split_at(at);
            let is_inside_name = !marker.starts_with('.') && before.ends_with(is_name_char);

            if !is_inside_name && is_problem(before, rest) {
                problems.push((1 + before.matches('\n').count(), *advice));
            }
        }
    }

    problems.sort_unstable();
    problems
}

/// Matches `let (a, b) = (x, y);`.
fn binds_tuple_literal(_: &str, rest: &str) -> bool {
    let Some((_, after_pattern)) = split_group(&rest["let ".len()..]) else { return false };
    let Some((annotation, value)) = after_pattern.split_once('=') else { return false };
    if annotation.contains(['{', '}']) || !value.trim_start().starts_with('(') {
        return false;
    }

    let Some((items, after_value)) = split_group(value.trim_start()) else { return false };
    after_value.starts_with(';') && count_outermost(items, ',') > 0
}

/// Matches `drop(call())`. Dropping a value that `mem::take` has moved out is not a result.
fn drops_call(before: &str, rest: &str) -> bool {
    let Some((argument, _)) = split_group(&rest["drop".len()..]) else { return false };
    let argument = argument.trim();

    let is_value = ["(", "mem::", "std::mem::"].iter().any(|start| argument.starts_with(start));
    !before.ends_with('.') && argument.ends_with(')') && !is_value
}

/// Matches a type that derives `Debug` and has a field that is named like a secret.
fn prints_secret(_: &str, rest: &str) -> bool {
    let Some((traits, item)) = split_group(&rest["#[derive".len()..]) else { return false };
    let Some(start) = item.find(['{', ';']) else { return false };
    let Some((fields, _)) = split_group(&item[start..]) else { return false };

    let is_secret = |word: &str| {
        let name = word.strip_suffix(':').unwrap_or_default();
        ["password", "token", "secret", "private_key"].contains(&name)
    };
    traits.contains("Debug") && fields.split_whitespace().any(is_secret)
}

/// Matches `a && !mutant!("name")`, which hides the real condition.
fn is_boolean_operand(before: &str, rest: &str) -> bool {
    let Some((_, after)) = split_group(&rest["mutant!".len()..]) else { return false };
    let before = before.trim_end_matches("failpoint::").trim_end_matches(['!', '(']).trim_end();
    let after = after.trim_start();

    ["&&", "||"].iter().any(|operator| before.ends_with(operator) || after.starts_with(operator))
}

/// Matches a long function with several statements and no blank line.
fn is_unbroken_function(_: &str, rest: &str) -> bool {
    // The parameters may have patterns with braces, and arrays with semicolons.
    let Some((_, signature_end)) = rest.find('(').and_then(|at| split_group(&rest[at..])) else {
        return false;
    };
    let Some(body_at) = signature_end.find(['{', '}']) else { return false };
    if count_outermost(&signature_end[..body_at], ';') > 0 {
        return false;
    }

    let Some((body, after)) = split_group(&signature_end[body_at..]) else { return false };
    let function = &rest[..rest.len() - after.len()];

    function.lines().count() >= LONG_FUNCTION_LINES
        && !body.contains("\n\n")
        && count_outermost(body, ';') > UNBROKEN_STATEMENTS_MAX
}

fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns by how much `c` changes the nesting depth of brackets.
fn nesting(c: char) -> i32 {
    match c {
        '(' | '[' | '{' => 1,
        ')' | ']' | '}' => -1,
        _ => 0,
    }
}

/// Splits `code`, which starts with a bracket, into what is inside it and what follows.
fn split_group(code: &str) -> Option<(&str, &str)> {
    let mut depth = 0;

    for (at, c) in code.char_indices() {
        depth += nesting(c);
        if depth <= 0 {
            return Some((code.get(1..at)?, &code[at + 1..]));
        }
    }
    None
}

/// Counts the occurrences of `separator` that are outside of all brackets.
fn count_outermost(code: &str, separator: char) -> usize {
    let mut depth = 0;
    let mut count = 0;

    for c in code.chars() {
        depth += nesting(c);
        count += usize::from(c == separator && depth == 0);
    }
    count
}

/// Replaces line comments with spaces, and literals with `"`. Line breaks stay where they are.
fn mask_text(source: &str) -> String {
    let mut code = String::with_capacity(source.len());
    let mut rest = source;

    while let Some(first) = rest.chars().next() {
        let Some(len) = text_len(rest) else {
            code.push(first);
            rest = &rest[first.len_utf8()..];
            continue;
        };

        // The mask also follows each line break, so that an empty line in a string is no paragraph.
        let mask = if first == '/' { " " } else { "\"" };
        let lines = rest[..len].split('\n').map(|_| mask);
        code += &Vec::from_iter(lines).join("\n");
        rest = &rest[len..];
    }
    code
}

/// Returns the length in bytes of the line comment or the literal that `source` starts with.
fn text_len(source: &str) -> Option<usize> {
    if source.starts_with("//") {
        return Some(source.find('\n').unwrap_or(source.len()));
    }

    // A raw string ends with as many hashes as it starts with.
    if let Some(after_r) = source.strip_prefix('r') {
        let quoted = after_r.trim_start_matches('#');
        let hashes = &after_r[..after_r.len() - quoted.len()];
        let contents = quoted.strip_prefix('"')?;
        let len = contents.find(&format!("\"{hashes}"))?;
        return Some(source.len() - contents.len() + len + 1 + hashes.len());
    }

    // An apostrophe may also start a lifetime.
    let mut chars = source.char_indices();
    let (_, quote) = chars.next()?;
    let is_char =
        quote == '\'' && (source[1..].starts_with('\\') || source.chars().nth(2) == Some('\''));
    if quote != '"' && !is_char {
        return None;
    }

    while let Some((at, c)) = chars.next() {
        if c == quote {
            return Some(at + 1);
        }
        if c == '\\' {
            chars.next();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::problems;

    fn lines(source: &str) -> Vec<usize> {
        problems(source).into_iter().map(|(line, _)| line).collect()
    }

    #[test]
    fn compressed_idioms_are_rejected() {
        for source in [
            "let (a, b) = (f(1, 2), y);",
            "let (a, b): (u8, [u8; 2]) =\n    (x, y);",
            "value.filter(|_| is_ready)",
            "drop(sender.send(f(1)));",
            "if is_stale && !failpoint::mutant!(\"x\") {",
            "if mutant!(\"x\")\n    || is_stale {",
        ] {
            assert_eq!(lines(source), [1], "{source}");
        }
    }

    #[test]
    fn similar_code_is_accepted() {
        for source in [
            "let (a, b) = split(x, y);",
            "let (a, b) = (x + 1).overflowing_mul(2, 3);",
            "drop(guard); drop((a, b)); drop(mem::take(&mut a)); on_drop(f()); x.drop(f());",
            "if !failpoint::mutant!(\"x\") {",
            "// let (a, b) = (x, y);",
            "f('\"', '\\'', \"drop(f())\\\"\", r#\"\"drop(f())\"#)",
        ] {
            assert!(lines(source).is_empty(), "{source}");
        }
    }

    #[test]
    fn lines_are_counted_through_strings_and_lifetimes() {
        assert_eq!(lines("f::<'a>(\"\n\n\");\ndrop(g());"), [4]);
    }

    #[test]
    fn long_function_needs_paragraphs_unless_it_is_one_step() {
        let function = |body: String| format!("fn f(a: [u8; 2]) -> [u8; 2] {{\n{body}}}\n");
        let steps = |count| "    step();\n".repeat(count);
        let table = format!("    [\n{}    ]\n", "        1,\n".repeat(30));

        assert_eq!(lines(&function(steps(23))), [1]);
        assert!(lines(&function(steps(22))).is_empty());
        assert!(lines(&function(steps(20) + "\n" + &steps(20))).is_empty());
        assert!(lines(&function(table)).is_empty());
    }
}
