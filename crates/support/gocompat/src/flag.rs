//! Command line parser that follows Go's `flag` package: `-name value` or `--name=value`, with all
//! flags before the positional arguments.

use std::collections::BTreeMap;
use std::ffi::OsString;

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
#[derive(Clone, Debug, Default)]
pub struct ParsedFlags {
    values: BTreeMap<&'static str, String>,
    pub args: Vec<OsString>,
}

/// Why parsing stopped the program from running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// The user passed `-help` or `-h`.
    Help,
    Invalid(String),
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
    let mut parsed = ParsedFlags::default();
    let mut args = args.into_iter().peekable();
    while let Some(arg) = args.peek() {
        let arg = arg.to_string_lossy().into_owned();
        let Some(name) = arg.strip_prefix('-').filter(|name| !name.is_empty()) else { break };
        args.next();
        if name == "-" {
            break;
        }
        let name = name.strip_prefix('-').unwrap_or(name);
        if name.starts_with(['-', '=']) {
            return Err(ParseError::Invalid(format!("bad flag syntax: {arg}")));
        }
        let (name, value) = name
            .split_once('=')
            .map_or((name, None), |(name, value)| (name, Some(value.to_owned())));
        let Some(flag) = flags.iter().find(|flag| flag.name == name) else {
            let help = matches!(name, "help" | "h");
            return Err(if help {
                ParseError::Help
            } else {
                ParseError::Invalid(format!("flag provided but not defined: -{name}"))
            });
        };
        let next = |args: &mut dyn Iterator<Item = OsString>| {
            args.next().map(|w| w.to_string_lossy().into_owned())
        };
        let value = match (value, flag.kind) {
            (Some(value), _) => value,
            (None, Kind::Bool) => "true".into(),
            (None, _) => next(&mut args)
                .ok_or(ParseError::Invalid(format!("flag needs an argument: -{name}")))?,
        };
        check(flag, &value)?;
        parsed.values.insert(flag.name, value);
    }
    parsed.args = args.collect();
    Ok(parsed)
}

fn check(flag: &Flag, value: &str) -> Result<(), ParseError> {
    let (label, reason) = match flag.kind {
        Kind::Text => return Ok(()),
        Kind::Bool => ("boolean value", crate::parse_bool(value).err()),
        Kind::Uint => ("value", crate::parse_uint(value, 0, 64).err()),
    };
    match reason {
        None => Ok(()),
        Some(reason) => {
            let (value, reason) = (crate::quote(value), reason.flag_text());
            Err(ParseError::Invalid(format!(
                "invalid {label} {value} for flag -{}: {reason}",
                flag.name
            )))
        }
    }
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
        text += &format!(
            "  -{}{kind}\n    \t{}{default}\n",
            flag.name,
            flag.help.replace('\n', "\n    \t")
        );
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
    }

    #[test]
    fn invalid_args_fail_with_go_messages() {
        for (line, text) in [
            ("-foo", "flag provided but not defined: -foo"),
            ("-start", "flag needs an argument: -start"),
            ("---start", "bad flag syntax: ---start"),
            ("-start=x", "invalid value \"x\" for flag -start: parse error"),
            ("-raw=x", "invalid boolean value \"x\" for flag -raw: parse error"),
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
