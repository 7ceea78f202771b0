//! Fuzzes the parsers for Go's number, duration, quoted string and CSV syntax, and for version
//! strings.

use super::{EMPTY, checked_ok, texts};
use crate::Target;
use api::version::Version;

const DIGITS: &[&str] =
    &["0x", "0b", "0o", "0", "_", "-", "+", ".", "18446744073709551616", "e", "µ", "é", " ", "t"];

pub const NUMBERS: Target = Target {
    name: "go-numbers",
    dictionary: DIGITS,
    corpus: || {
        texts(&[
            "0",
            "-42",
            "0x1F",
            "0b101",
            "0o17",
            "1_000",
            "9223372036854775807",
            "-9223372036854775808",
        ])
    },
    run: |input| {
        let text = String::from_utf8_lossy(input);
        let mut accepted = checked_ok(gocompat::parse_bool(&text)).is_some();
        for base in [0, 10, 16] {
            if let Some(n) = checked_ok(gocompat::parse_int(&text, base)) {
                accepted = true;
                let formatted = if base == 16 { radix_16(n) } else { n.to_string() };
                assert_eq!(gocompat::parse_int(&formatted, base), Ok(n));
            }
            for bits in [8, 32, 64] {
                if let Some(n) = checked_ok(gocompat::parse_uint(&text, base, bits)) {
                    assert!(bits == 64 || n < 1 << bits, "{n} has more than {bits} bits");
                }
            }
        }
        accepted
    },
    ..EMPTY
};

fn radix_16(n: i64) -> String {
    let sign = if n < 0 { "-" } else { "" };
    format!("{sign}{:x}", n.unsigned_abs())
}

pub const DURATIONS: Target = Target {
    name: "go-durations",
    dictionary: &[
        "h",
        "m",
        "s",
        "ms",
        "us",
        "µs",
        "μs",
        "ns",
        ".",
        "-",
        "+",
        "0",
        "9999999999999999999",
    ],
    corpus: || texts(&["0", "1h2m3.5s", "-1.5h", "100ms", "9223372036854775807ns", ".5s", "3µs"]),
    run: |input| {
        let Some(ns) = checked_ok(gocompat::parse_duration(&String::from_utf8_lossy(input))) else {
            return false;
        };
        assert_eq!(
            gocompat::parse_duration(&gocompat::format_nanoseconds(ns)),
            Ok(ns),
            "{}",
            gocompat::format_nanoseconds(ns)
        );
        true
    },
    ..EMPTY
};

pub const QUOTED: Target = Target {
    name: "go-quoted",
    dictionary: &[
        "\\x",
        "\\u",
        "\\U",
        "\\",
        "\"",
        "`",
        "'",
        "\\777",
        "\\ud800",
        "\\U00110000",
        "\n",
        "é",
    ],
    corpus: || {
        texts(&[r#""a\n\x01\u00e9\U0001F600\101\"""#, "`raw\\`", r#""""#, r#""\a\b\f\r\t\v\\""#])
    },
    run: |input| {
        // Quoting and then unquoting must restore any input, even invalid UTF-8.
        assert_eq!(gocompat::unquote(gocompat::quote(input).as_bytes()).as_deref(), Some(input));
        let Some(bytes) = gocompat::unquote(input) else { return false };
        assert!(bytes.len() <= 2 * input.len(), "unquoting should at most double the length");
        true
    },
    ..EMPTY
};

pub const CSV: Target = Target {
    name: "go-csv",
    dictionary: &["\"", "\"\"", ",", "\n", "\r\n", "\r", " ", "é"],
    corpus: || texts(&["a,b", "\"a,b\",c", "\"a\"\"b\"", "http://a:1,http://b:2", "a,,b"]),
    run: |input| {
        let Some(parts) = checked_ok(gocompat::split_csv(&String::from_utf8_lossy(input))) else {
            return false;
        };
        // Skip the round-trip check for an empty list and for fields with a carriage return, which
        // Go's CSV syntax does not always preserve.
        if parts.is_empty() || parts.iter().any(|part| part.contains('\r')) {
            return true;
        }
        let quoted: Vec<_> =
            parts.iter().map(|part| format!("\"{}\"", part.replace('"', "\"\""))).collect();
        assert_eq!(gocompat::split_csv(&quoted.join(",")).as_ref(), Ok(&parts));
        true
    },
    ..EMPTY
};

pub const VERSIONS: Target = Target {
    name: "versions",
    dictionary: &[".", "-", "+", "0", "18446744073709551616", "rc", " ", "v"],
    corpus: || texts(&["3.7.5", "3.8.0-alpha.0", "0.0.0", "3.5.0+build"]),
    run: |input| {
        let Some(version) = Version::parse(&String::from_utf8_lossy(input)) else { return false };
        assert_eq!(Version::parse(&version.to_string()), Some(version));
        true
    },
    ..EMPTY
};
