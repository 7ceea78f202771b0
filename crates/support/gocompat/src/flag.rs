//! Command line parser that follows Go's `flag` package: `-name value` or `--name=value`, with all
//! flags before the positional arguments.
//!
//! [`Scanner`] implements the syntax. [`parse`] and [`usage`] add a simple flag table on top of it.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

/// Reads the flags of a command line one at a time.
///
/// A flag's type decides whether the next argument is its value. So after each
/// [`next_flag`](Self::next_flag), the caller reads the value with the method for that type.
#[derive(Debug)]
pub struct Scanner<'a, T> {
    rest: &'a [T],
    /// Name of the current flag.
    name: String,
    /// The text after the current flag's `=`.
    inline_value: Option<String>,
}

impl<'a, T: AsRef<OsStr>> Scanner<'a, T> {
    /// Creates a scanner over `args`, which exclude the program name.
    pub fn new(args: &'a [T]) -> Self {
        Scanner { rest: args, name: String::new(), inline_value: None }
    }

    /// Returns the name of the next flag, or `None` at `--`, a positional argument or the end.
    ///
    /// # Errors
    /// Fails on malformed flags such as `---name` and `-=value`.
    pub fn next_flag(&mut self) -> Result<Option<String>, ParseError> {
        let Some((arg, rest)) = self.rest.split_first() else { return Ok(None) };
        let arg = arg.as_ref().to_string_lossy();
        let Some(flag) = arg.strip_prefix('-').filter(|flag| !flag.is_empty()) else {
            return Ok(None);
        };
        self.rest = rest;

        let flag = flag.strip_prefix('-').unwrap_or(flag);
        if flag.is_empty() {
            return Ok(None);
        }
        if flag.starts_with(['-', '=']) {
            return Err(ParseError::Invalid(format!("bad flag syntax: {arg}")));
        }

        let (name, inline_value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (flag, None),
        };
        self.name = name.to_owned();
        self.inline_value = inline_value;
        Ok(Some(self.name.clone()))
    }

    /// Returns the current flag's value, which follows `=` or is the next argument.
    ///
    /// # Errors
    /// Fails if there is no value.
    pub fn value(&mut self) -> Result<String, ParseError> {
        if let Some(value) = self.inline_value.take() {
            return Ok(value);
        }

        let Some(next) = self.rest.split_off_first() else {
            return Err(ParseError::Invalid(format!("flag needs an argument: -{}", self.name)));
        };
        Ok(next.as_ref().to_string_lossy().into_owned())
    }

    /// Returns the current flag's value as a boolean, which is `true` if there is no `=`.
    ///
    /// # Errors
    /// Fails if the text after `=` is not a boolean.
    pub fn bool_value(&self) -> Result<bool, ParseError> {
        let Some(text) = &self.inline_value else { return Ok(true) };
        crate::parse_bool(text).map_err(|e| {
            let text = crate::quote(text);
            let name = &self.name;
            let reason = e.flag_text();
            ParseError::Invalid(format!("invalid boolean value {text} for -{name}: {reason}"))
        })
    }

    /// Returns the unread arguments. After the last flag, these are the positional arguments.
    pub fn rest(self) -> &'a [T] {
        self.rest
    }
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Bool,
    Text,
    Uint,
}

/// Definition of a flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    pub name: &'static str,
    pub kind: Kind,
    pub default: &'static str,
    pub help: &'static str,
}

/// Parsed flag values and positional arguments.
#[derive(Clone, Default)]
pub struct ParsedFlags {
    values: BTreeMap<&'static str, String>,
    pub args: Vec<OsString>,
}

impl std::fmt::Debug for ParsedFlags {
    /// Omits the values and arguments, because some are passwords.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ParsedFlags").finish_non_exhaustive()
    }
}

/// Why parsing stopped the program from running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// The user passed `-help` or `-h`.
    Help,
    Invalid(String),
}

impl ParseError {
    /// Returns the error for a flag that the program does not define.
    pub fn undefined(name: &str) -> ParseError {
        match name {
            "h" | "help" => ParseError::Help,
            _ => ParseError::Invalid(format!("flag provided but not defined: -{name}")),
        }
    }

    /// Returns the error for a value that the flag `name` does not accept.
    pub fn invalid_value(name: &str, value: &str, reason: &str) -> ParseError {
        let value = crate::quote(value);
        ParseError::Invalid(format!("invalid value {value} for flag -{name}: {reason}"))
    }
}

impl ParsedFlags {
    /// Returns the flag's value, or its default.
    pub fn text<'a>(&'a self, flags: &'a [Flag], name: &str) -> &'a str {
        let default = flags.iter().find(|flag| flag.name == name).map_or("", |flag| flag.default);
        self.values.get(name).map_or(default, String::as_str)
    }

    /// Returns the value of an unsigned integer flag, which [`parse`] has validated.
    pub fn uint(&self, flags: &[Flag], name: &str) -> u64 {
        crate::parse_uint(self.text(flags, name), 0, 64).unwrap_or_default()
    }

    pub fn is_true(&self, flags: &[Flag], name: &str) -> bool {
        crate::parse_bool(self.text(flags, name)).unwrap_or_default()
    }

    pub fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }
}

/// Parses command line arguments.
///
/// # Errors
/// Returns `Help` for `-help`, or Go's message for the first invalid argument.
pub fn parse(flags: &'static [Flag], args: Vec<OsString>) -> Result<ParsedFlags, ParseError> {
    let mut values = BTreeMap::new();
    let mut scanner = Scanner::new(&args);
    while let Some(name) = scanner.next_flag()? {
        let flag = flags.iter().find(|flag| flag.name == name);
        let flag = flag.ok_or_else(|| ParseError::undefined(&name))?;

        let value = match flag.kind {
            Kind::Bool => scanner.bool_value()?.to_string(),
            Kind::Text | Kind::Uint => scanner.value()?,
        };
        if flag.kind == Kind::Uint {
            crate::parse_uint(&value, 0, 64)
                .map_err(|e| ParseError::invalid_value(&name, &value, e.flag_text()))?;
        }

        values.insert(flag.name, value);
    }

    Ok(ParsedFlags { values, args: scanner.rest().to_vec() })
}

/// Returns the `-help` text, in Go's layout.
pub fn usage(program: &str, flags: &[Flag]) -> String {
    let mut flags: Vec<&Flag> = flags.iter().collect();
    flags.sort_by_key(|flag| flag.name);

    let mut text = format!("Usage of {program}:\n");
    for flag in flags {
        let (kind, default) = match (flag.kind, flag.default) {
            (Kind::Bool, _) => ("", String::new()),
            (Kind::Text, "") => (" string", String::new()),
            (Kind::Text, default) => (" string", format!(" (default {})", crate::quote(default))),
            (Kind::Uint, "0") => (" uint", String::new()),
            (Kind::Uint, default) => (" uint", format!(" (default {default})")),
        };

        let help = flag.help.replace('\n', "\n    \t");
        text += &format!("  -{}{kind}\n    \t{help}{default}\n", flag.name);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAGS: &[Flag] = &[
        Flag { name: "raw", kind: Kind::Bool, default: "false", help: "as it is" },
        Flag { name: "start", kind: Kind::Uint, default: "0", help: "first\nof all" },
        Flag { name: "dir", kind: Kind::Text, default: "here", help: "where" },
    ];

    fn read(line: &str) -> Result<ParsedFlags, ParseError> {
        parse(FLAGS, line.split_whitespace().map(OsString::from).collect())
    }

    #[test]
    fn parsing_stops_at_first_positional_arg() {
        let parsed = read("-start 7 --dir=there -raw a -start 9").unwrap();
        assert_eq!(
            (parsed.uint(FLAGS, "start"), parsed.text(FLAGS, "dir"), parsed.is_true(FLAGS, "raw")),
            (7, "there", true)
        );
        assert_eq!(parsed.args, ["a", "-start", "9"]);

        let parsed = read("-raw=false -- -raw").unwrap();
        assert!(
            !parsed.is_true(FLAGS, "raw") && parsed.args == ["-raw"] && !parsed.is_set("start")
        );
        assert_eq!(parsed.text(FLAGS, "dir"), "here");

        assert_eq!(read("-dir -- - -raw").unwrap().args, ["-", "-raw"]);
    }

    #[test]
    fn invalid_args_fail_with_go_messages() {
        for (line, text) in [
            ("-foo", "flag provided but not defined: -foo"),
            ("-start", "flag needs an argument: -start"),
            ("---start", "bad flag syntax: ---start"),
            ("-start=x", "invalid value \"x\" for flag -start: parse error"),
            ("-raw=x", "invalid boolean value \"x\" for -raw: parse error"),
        ] {
            assert_eq!(read(line).unwrap_err(), ParseError::Invalid(text.into()), "{line}");
        }

        assert_eq!(read("-h").unwrap_err(), ParseError::Help);

        let usage = usage("x", FLAGS);
        assert!(
            usage.starts_with("Usage of x:\n  -dir string\n    \twhere (default \"here\")\n"),
            "{usage}"
        );
        assert!(usage.ends_with("  -start uint\n    \tfirst\n    \tof all\n"), "{usage}");
    }
}
