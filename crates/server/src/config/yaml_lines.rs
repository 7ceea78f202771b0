//! Emulates two behaviors of Go's YAML scanner that `serde_saphyr` lacks: it stops after the first
//! document, and it rejects tabs used as indentation.

/// Returns the first YAML document in `text`. The rest is ignored and need not be valid YAML.
pub fn first_document(text: &str) -> &str {
    let mut has_started = false;
    let mut offset = 0;

    for line in text.split_inclusive('\n') {
        let trimmed = line.trim_end();
        if has_started && (is_marker(trimmed, "---") || is_marker(trimmed, "...")) {
            return &text[..offset];
        }

        // Blank lines, comments and directives precede a document without starting it.
        has_started |= !trimmed.is_empty() && !trimmed.starts_with(['#', '%']);
        offset += line.len();
    }

    text
}

fn is_marker(line: &str, marker: &str) -> bool {
    line.strip_prefix(marker).is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t']))
}

/// Finds the first line that is indented with a tab, outside quotes, brackets and block scalars.
/// Returns its zero-based index and Go's error message.
pub fn find_tab_indent(text: &str) -> Option<(usize, &'static str)> {
    let mut scanner = Scanner::default();
    for (index, line) in text.lines().enumerate() {
        if let Some(message) = scanner.next_line(line) {
            return Some((index, message));
        }
    }
    None
}

/// The YAML scanner state at the start of a line.
#[derive(Default)]
struct Scanner {
    quote: Option<char>,
    /// Number of unclosed `[` and `{` brackets.
    brackets: usize,
    /// Inside a block scalar, the indentation of the line that opened it.
    block: Option<usize>,
    /// If the previous line ended in an unquoted YAML scalar, the indentation of that line. A line
    /// that is indented further continues the scalar.
    plain: Option<usize>,
}

impl Scanner {
    /// Scans the next line and returns an error message if it is indented with a tab.
    fn next_line(&mut self, line: &str) -> Option<&'static str> {
        if self.quote.is_none() && self.brackets == 0 {
            let content = line.trim_start_matches(' ');
            let indent = line.len() - content.len();

            let continues_block =
                self.block.is_some_and(|parent| content.is_empty() || indent > parent);
            if continues_block {
                return None;
            }
            self.block = None;

            match self.plain {
                _ if !content.starts_with('\t') => {}
                Some(parent) if indent > parent => return None,
                Some(_) => return Some("found a tab character that violates indentation"),
                None => return Some("found character that cannot start any token"),
            }
        }

        self.advance(line);
        None
    }

    /// Advances the scanner state to the end of `line`.
    fn advance(&mut self, line: &str) {
        let indent = line.len() - line.trim_start_matches(' ').len();
        if !line.is_empty() {
            self.plain = None;
        }

        // Whether the next character that is not a space begins a new key or value.
        let mut token_starts = true;
        let mut previous = ' ';
        let mut chars = line.chars().peekable();
        while let Some(c) = chars.next() {
            // Inside quotes, look only for the closing quote.
            if let Some(quote) = self.quote {
                let starts_escape = match quote {
                    '"' => c == '\\',
                    _ => c == '\'' && chars.peek() == Some(&'\''),
                };
                if starts_escape {
                    // Skip the second character of the escape sequence, which may be a quote.
                    chars.next();
                } else if c == quote {
                    self.quote = None;
                }

                previous = c;
                continue;
            }

            let ends_word = chars.peek().is_none_or(|next| next.is_whitespace());
            match c {
                ' ' | '\t' => {}
                // A comment takes the rest of the line.
                '#' if previous.is_whitespace() => {
                    self.plain = None;
                    return;
                }
                // A quoted scalar begins.
                '"' | '\'' if token_starts => {
                    self.quote = Some(c);
                    token_starts = false;
                }
                // A bracketed list or mapping begins, ends or continues with its next item.
                '[' | '{' if token_starts || self.brackets > 0 => {
                    self.brackets += 1;
                    token_starts = true;
                }
                ']' | '}' if self.brackets > 0 => {
                    self.brackets -= 1;
                    token_starts = false;
                }
                ',' if self.brackets > 0 => token_starts = true,
                // A block scalar begins on the next line.
                '|' | '>' if token_starts && self.brackets == 0 => {
                    self.block = Some(indent);
                    return;
                }
                // A key ends, and its value follows.
                ':' if ends_word || self.brackets > 0 => {
                    self.plain = None;
                    token_starts = true;
                }
                // The marker of a list item or an explicit key precedes a token.
                '-' | '?' if token_starts && ends_word => {}
                // An unquoted scalar begins.
                _ if token_starts && self.brackets == 0 => {
                    self.plain = Some(indent);
                    token_starts = false;
                }
                _ => {}
            }

            previous = c;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_document_stops_at_next_marker() {
        for (text, first) in [
            ("name: a\n", "name: a\n"),
            ("name: a\n---\nname: b\n", "name: a\n"),
            ("---\nname: a\n---\nname: b\n", "---\nname: a\n"),
            ("# c\n\n--- # d\nname: a\n...\n\tjunk", "# c\n\n--- # d\nname: a\n"),
            ("---\n---\nname: b", "---\n"),
            ("%YAML 1.1\n---\nname: a\r\n---\r\n", "%YAML 1.1\n---\nname: a\r\n"),
            ("name: a\n----\n --- b\n", "name: a\n----\n --- b\n"),
            ("", ""),
        ] {
            assert_eq!(first_document(text), first, "{text:?}");
        }
    }

    #[test]
    fn tab_indentation_is_rejected() {
        const START: &str = "found character that cannot start any token";
        const CONTINUE: &str = "found a tab character that violates indentation";

        for (text, found) in [
            ("\tname: x", Some((0, START))),
            ("name: x\n\tpre-vote: true", Some((1, CONTINUE))),
            ("name: x\n\n\tpre-vote: true", Some((2, CONTINUE))),
            ("name: x # c\n\tpre-vote: true", Some((1, START))),
            ("a:\n\tb: c", Some((1, START))),
            ("a:\n  \tb: c", Some((1, START))),
            ("a: |\n  x\n\ty", Some((2, START))),
            ("a: 'x'\n\t# y", Some((1, START))),
            ("a: [b]\n\tc: d", Some((1, START))),
            ("name: x\n  \ty\n", None),
            ("name:\tx\nb: y\t# c", None),
            ("a: |\n  x\n  \ty\n", None),
            ("a: \"x\n\ty\"\nb: c", None),
            ("a: 'it''s\n\ty'\nb: c", None),
            ("a: [\n\tb,\n\tc\n]\nb: c", None),
            ("{\n\t\"name\": \"x\"\n}", None),
            ("a: b # it's [\nc: it's {\n", None),
        ] {
            assert_eq!(find_tab_indent(text), found, "{text:?}");
        }
    }
}
