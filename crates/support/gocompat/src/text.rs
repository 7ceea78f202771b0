//! String quoting and formatting, compatible with Go's `strconv`, `encoding/json` and
//! `encoding/csv`.

use icu_properties::CodePointMapData;
use icu_properties::props::{GeneralCategory, GeneralCategoryGroup};
use std::fmt::Write as _;

/// Quotes a string like Go's `strconv.Quote`. The input need not be valid UTF-8.
pub fn quote(text: impl AsRef<[u8]>) -> String {
    let bytes = text.as_ref();
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');

    for chunk in bytes.utf8_chunks() {
        // Most text needs no escapes, and is copied in runs.
        let mut rest = chunk.valid();
        while let Some(at) =
            rest.bytes().position(|b| !matches!(b, b' '..=b'~') || b == b'"' || b == b'\\')
        {
            let (plain, special) = rest.split_at(at);
            let mut chars = special.chars();
            out.push_str(plain);
            quote_char(&mut out, chars.next().expect("a character starts here"));
            rest = chars.as_str();
        }
        out.push_str(rest);

        out.extend(chunk.invalid().iter().flat_map(|byte| hex_escape(*byte)).map(char::from));
    }

    out.push('"');
    out
}

/// Returns the escape sequence `\xNN` of a byte, with lowercase digits.
#[inline]
pub fn hex_escape(byte: u8) -> [u8; 4] {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    [b'\\', b'x', DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]
}

fn quote_char(out: &mut String, c: char) {
    let _ = match c {
        '"' => write!(out, "\\\""),
        '\\' => write!(out, "\\\\"),
        '\u{7}' => write!(out, "\\a"),
        '\u{8}' => write!(out, "\\b"),
        '\u{c}' => write!(out, "\\f"),
        '\n' => write!(out, "\\n"),
        '\r' => write!(out, "\\r"),
        '\t' => write!(out, "\\t"),
        '\u{b}' => write!(out, "\\v"),
        c if c.is_ascii_control() => return out.extend(hex_escape(c as u8).map(char::from)),
        c if is_printable(c) => out.write_char(c),
        c if (c as u32) < 0x10000 => write!(out, "\\u{:04x}", c as u32),
        c => write!(out, "\\U{:08x}", c as u32),
    };
}

/// Returns whether `text` is valid UTF-8 with only printable characters (Go's `unicode.IsPrint`).
pub fn is_printable_text(text: &[u8]) -> bool {
    std::str::from_utf8(text).is_ok_and(|text| text.chars().all(is_printable))
}

/// Returns whether `c` is printable, like Go's `strconv.IsPrint`. Control, format, private-use,
/// separator and unassigned characters are not. The Unicode version may be newer than Go's (see
/// docs/reference/compatibility.md).
pub fn is_printable(c: char) -> bool {
    if c.is_ascii() {
        return !c.is_ascii_control();
    }

    let category = CodePointMapData::<GeneralCategory>::new().get(c);
    !GeneralCategoryGroup::Other.union(GeneralCategoryGroup::Separator).contains(category)
}

/// Unquotes a double-quoted or backquoted string like Go's `strconv.Unquote`. Returns `None` for
/// any other input.
pub fn unquote(text: &[u8]) -> Option<Vec<u8>> {
    let (quote, inner) = match text {
        [first, inner @ .., last] if first == last => (*first, inner),
        _ => return None,
    };

    match quote {
        b'`' if !inner.contains(&b'`') => {
            Some(inner.iter().copied().filter(|b| *b != b'\r').collect())
        }

        b'"' => {
            let mut out = Vec::new();
            let mut rest = inner;
            while let Some((first, after)) = rest.split_first() {
                rest = match first {
                    b'"' | b'\n' => return None,
                    b'\\' => unescape(after, &mut out)?,
                    byte => {
                        out.push(*byte);
                        after
                    }
                };
            }
            Some(out)
        }
        _ => None,
    }
}

/// Decodes the escape sequence after a backslash into `out` and returns the remaining input.
fn unescape<'a>(rest: &'a [u8], out: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (letter, after) = rest.split_first()?;
    let simple = match letter {
        b'a' => 7,
        b'b' => 8,
        b'f' => 12,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'v' => 11,
        b'\\' | b'"' => *letter,
        b'x' => {
            let (value, after) = number(after, 2, 16)?;
            out.push(u8::try_from(value).ok()?);
            return Some(after);
        }
        b'u' | b'U' => {
            let digits = if *letter == b'u' { 4 } else { 8 };
            let (value, after) = number(after, digits, 16)?;
            let c = char::from_u32(value)?;
            out.extend(c.to_string().as_bytes());
            return Some(after);
        }
        b'0'..=b'7' => {
            let (value, after) = number(rest, 3, 8)?;
            out.push(u8::try_from(value).ok()?);
            return Some(after);
        }
        _ => return None,
    };

    out.push(simple);
    Some(after)
}

fn number(text: &[u8], digits: usize, radix: u32) -> Option<(u32, &[u8])> {
    let (digits, after) = text.split_at_checked(digits)?;
    let digits = std::str::from_utf8(digits).ok()?;

    // `from_str_radix` would also accept a leading `+`.
    if !digits.bytes().all(|b| b.is_ascii_alphanumeric()) {
        return None;
    }

    let value = u32::from_str_radix(digits, radix).ok()?;
    Some((value, after))
}

/// Formats a list of strings like Go's `%q` verb.
pub fn quote_all(texts: &[String]) -> String {
    let quoted: Vec<String> = texts.iter().map(quote).collect();
    format!("[{}]", quoted.join(" "))
}

/// Formats a size like Go's `humanize.Bytes`: SI units, with one decimal for values below 10.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }

    let exponent = (bytes as f64).log(1000.0).floor();
    let value = (bytes as f64 / 1000f64.powf(exponent) * 10.0 + 0.5).floor() / 10.0;
    let unit = UNITS.get(exponent as usize).copied().unwrap_or("EB");

    if value < 10.0 {
        format!("{value:.1} {unit}")
    } else {
        format!("{} {unit}", value.round_ties_even())
    }
}

/// Splits one line of comma-separated values like Go's `encoding/csv`. Quoted items may contain
/// commas.
///
/// # Errors
/// Fails on a misplaced or unclosed quote.
pub fn split_csv(text: &str) -> Result<Vec<String>, String> {
    // Go reads only the first record. After a comma, the author has continued it.
    let text = text.trim_start_matches(['\r', '\n']);
    let is_end = |(at, _): &(usize, &str)| !text[..*at].trim_end().ends_with(',');
    let text = text.match_indices(['\r', '\n']).find(is_end).map_or(text, |(at, _)| &text[..at]);

    let mut items = Vec::new();
    if text.is_empty() {
        return Ok(items);
    }

    let mut rest = text;
    loop {
        let (item, after) = match rest.strip_prefix('"') {
            Some(quoted) => split_quoted_item(quoted)?,
            None => split_unquoted_item(rest, text.len() - rest.len())?,
        };
        items.push(item);

        match after.strip_prefix(',') {
            Some(next) => rest = next,
            None if after.is_empty() => return Ok(items),
            None => return Err(MISPLACED_QUOTE.into()),
        }
    }
}

/// Go's error for a quoted CSV item that is not closed, or that continues after its closing quote.
const MISPLACED_QUOTE: &str =
    "parse error on line 1, column 1: extraneous or missing \" in quoted-field";

/// Splits `text`, which starts `offset` bytes into its line, before the first comma.
fn split_unquoted_item(text: &str, offset: usize) -> Result<(String, &str), String> {
    let (item, after) = text.split_at(text.find(',').unwrap_or(text.len()));
    if let Some(quote_index) = item.find('"') {
        let column = offset + quote_index + 1;
        return Err(format!("parse error on line 1, column {column}: bare \" in non-quoted field"));
    }
    Ok((item.to_owned(), after))
}

/// Reads the item that follows an opening quote, up to the first quote that is not doubled. Returns
/// the item and the text after that quote.
fn split_quoted_item(mut text: &str) -> Result<(String, &str), String> {
    let mut item = String::new();
    loop {
        let (before, after) = text.split_once('"').ok_or(MISPLACED_QUOTE)?;
        item += before;

        let Some(after_doubled) = after.strip_prefix('"') else { return Ok((item, after)) };
        item.push('"');
        text = after_doubled;
    }
}

/// Encodes a JSON string like Go's `encoding/json`, which also escapes `<`, `>`, `&`, U+2028 and
/// U+2029.
pub fn json_string(text: &str) -> String {
    json(text, &['<', '>', '&', '\u{2028}', '\u{2029}'])
}

/// Encodes a JSON string with only the required escapes, as zap does in log lines.
pub fn log_string(text: &str) -> String {
    json(text, &[])
}

fn json(text: &str, also_escaped: &[char]) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        let _ = match c {
            '"' => write!(out, "\\\""),
            '\\' => write!(out, "\\\\"),
            '\n' => write!(out, "\\n"),
            '\r' => write!(out, "\\r"),
            '\t' => write!(out, "\\t"),
            '\u{8}' => write!(out, "\\b"),
            '\u{c}' => write!(out, "\\f"),
            c if (c as u32) < 0x20 || also_escaped.contains(&c) => {
                write!(out, "\\u{:04x}", c as u32)
            }
            c => out.write_char(c),
        };
    }

    out.push('"');
    out
}

/// Formats an OS error as Go does: libc's message with a lowercase first letter. Other errors are
/// formatted unchanged.
pub fn format_os_error(e: &std::io::Error) -> String {
    let text = e.to_string();
    let Some((plain, _)) = text.split_once(" (os error") else { return text };

    let mut chars = plain.chars();
    let Some(first) = chars.next() else { return String::new() };
    first.to_lowercase().collect::<String>() + chars.as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combining_marks_are_printable_and_unassigned_are_not() {
        for (text, printable) in
            [("\u{3922e}", false), ("\u{378}", false), ("\u{a0}", false), ("\u{301}é'", true)]
        {
            assert_eq!(is_printable_text(text.as_bytes()), printable, "{text:?}");
        }
    }

    #[test]
    fn quoting_matches_strconv() {
        assert_eq!(quote("a\u{1}é\"\\".as_bytes()), r#""a\x01é\"\\""#);
        assert_eq!(quote(b"a\xff\n"), r#""a\xff\n""#);
        assert_eq!(quote("\u{200b}\u{a0}".as_bytes()), r#""\u200b\u00a0""#);

        assert_eq!(unquote(br#""a\x01\u00e9\n\101""#).unwrap(), "a\u{1}é\nA".as_bytes());
        assert_eq!(unquote(b"`a\\n`").unwrap(), b"a\\n");
        for bad in [&b"a"[..], b"\"a", b"\"a\\q\"", b"\"\"\"", b"'ab'", b"\""] {
            assert_eq!(unquote(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn sizes_are_humanized() {
        for (bytes, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (12, "12 B"),
            (999, "999 B"),
            (1500, "1.5 kB"),
            (43_212_345, "43 MB"),
            (20_480, "20 kB"),
            (237_568, "238 kB"),
            (2_147_483_648, "2.1 GB"),
            (999_999, "1000 kB"),
            (1_000, "1.0 kB"),
        ] {
            assert_eq!(format_bytes(bytes), text, "{bytes}");
        }
    }

    #[test]
    fn lists_may_quote_commas() {
        assert_eq!(split_csv("a,b").unwrap(), ["a", "b"]);
        assert_eq!(split_csv("").unwrap(), [""; 0]);
        assert_eq!(split_csv("a,").unwrap(), ["a", ""]);
        assert_eq!(split_csv("\"a,\"\"b\",c").unwrap(), ["a,\"b", "c"]);
        assert!(split_csv("a\"b").is_err() && split_csv("\"a").is_err());
    }
}
