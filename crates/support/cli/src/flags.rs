//! Flag definitions and parsing, with pflag's syntax and error messages.

use super::{Command, Exit};

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Bool,
    Text,
    Int,
    Uint,
    Uint32,
    Duration,
    /// An `Int` that counts seconds, and may also be written as a duration.
    Seconds,
    /// A comma separated list; a repeated flag appends.
    List,
}

/// The definition of a command-line flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    pub name: &'static str,
    pub short: Option<char>,
    pub kind: Kind,
    pub default: &'static str,
    pub help: &'static str,
    /// Shell completion candidates for the value. If empty, file names are completed.
    pub values: &'static [&'static str],
    pub required: bool,
    /// Whether to omit the flag from help.
    pub hidden: bool,
}

impl Flag {
    /// Creates a flag without a short name.
    pub const fn new(
        name: &'static str,
        kind: Kind,
        default: &'static str,
        help: &'static str,
    ) -> Flag {
        Flag { name, short: None, kind, default, help, values: &[], required: false, hidden: false }
    }

    /// Creates a boolean flag that defaults to false.
    pub const fn switch(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::Bool, "false", help)
    }

    /// Sets the flag's one-letter name.
    pub const fn short(mut self, short: char) -> Flag {
        self.short = Some(short);
        self
    }

    /// Sets the shell completion candidates for the flag's value.
    pub const fn completions(mut self, values: &'static [&'static str]) -> Flag {
        self.values = values;
        self
    }

    /// Marks the flag as required.
    pub const fn required(mut self) -> Flag {
        self.required = true;
        self
    }

    /// Hides the flag from help.
    pub const fn hidden(mut self) -> Flag {
        self.hidden = true;
        self
    }
}

/// A flag's value.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Bool(bool),
    Text(String),
    Int(i64),
    Uint(u64),
    /// A signed duration in nanoseconds.
    Duration(i64),
    List(Vec<String>),
}

impl Value {
    /// Parses a flag value as pflag does.
    ///
    /// # Errors
    /// Returns the message that Go's parser for this type gives.
    pub fn parse(kind: Kind, text: &str) -> Result<Value, String> {
        Ok(match kind {
            Kind::Bool => Value::Bool(gocompat::parse_bool(text)?),
            Kind::Text => Value::Text(text.to_owned()),
            Kind::Int => Value::Int(gocompat::parse_int(text, 0)?),
            Kind::Uint => Value::Uint(gocompat::parse_uint(text, 0, 64)?),
            Kind::Uint32 => Value::Uint(gocompat::parse_uint(text, 0, 32)?),
            Kind::Duration => Value::Duration(crate::units::parse_duration(text)?),
            Kind::Seconds => match crate::units::duration_seconds(text) {
                Some(seconds) => Value::Int(seconds),
                None => Value::Int(gocompat::parse_int(text, 0)?),
            },
            Kind::List => Value::List(gocompat::split_csv(text)?),
        })
    }
}

/// A parsed command line: the value of every flag, which flags were set, and the positional
/// arguments.
#[derive(Clone, Default)]
pub struct Parsed {
    values: BTreeMap<&'static str, Value>,
    changed: Vec<&'static str>,
    /// The positional arguments.
    pub args: Vec<Vec<u8>>,
    /// Number of positional arguments before `--`, if it was present.
    pub before_dash: Option<usize>,
    /// Indexes of the positional arguments that are booleans right after a switch.
    switch_values: Vec<usize>,
}

impl std::fmt::Debug for Parsed {
    /// Omits the values and arguments, because some are passwords.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parsed").field("changed", &self.changed).finish_non_exhaustive()
    }
}

impl Parsed {
    /// Returns whether the flag was set on the command line or by [`Parsed::set`].
    pub fn is_set(&self, name: &str) -> bool {
        self.changed.contains(&name)
    }

    /// Returns a boolean flag's value, or `false` if there is no such flag.
    pub fn is_true(&self, name: &str) -> bool {
        matches!(self.values.get(name), Some(Value::Bool(true)))
    }

    /// Returns a string flag's value, or an empty string if there is no such flag.
    pub fn text(&self, name: &str) -> &str {
        match self.values.get(name) {
            Some(Value::Text(text)) => text,
            _ => "",
        }
    }

    /// Returns a signed integer flag's value, or 0 if there is no such flag.
    pub fn int(&self, name: &str) -> i64 {
        match self.values.get(name) {
            Some(Value::Int(n)) => *n,
            _ => 0,
        }
    }

    /// Returns an unsigned integer flag's value, or 0 if there is no such flag.
    pub fn uint(&self, name: &str) -> u64 {
        match self.values.get(name) {
            Some(Value::Uint(n)) => *n,
            _ => 0,
        }
    }

    /// Returns a duration flag's value in nanoseconds, or 0 if there is no such flag.
    pub fn nanoseconds(&self, name: &str) -> i64 {
        match self.values.get(name) {
            Some(Value::Duration(n)) => *n,
            _ => 0,
        }
    }

    /// Returns a list flag's items, or an empty slice if there is no such flag.
    pub fn list(&self, name: &str) -> &[String] {
        match self.values.get(name) {
            Some(Value::List(list)) => list,
            _ => &[],
        }
    }

    /// Refuses positional arguments beyond the first `count`, which Go's tools drop.
    /// Those that change no meaning may stay: a blank one, and `true` after a switch.
    ///
    /// # Errors
    /// Exits with code 128, naming the first such argument.
    pub fn refuse_args_after(&self, count: usize) -> Result<(), Exit> {
        self.refuse_args_in(count..self.args.len())
    }

    /// Like [`Parsed::refuse_args_after`], for the arguments at `indexes`.
    ///
    /// # Errors
    /// Exits with code 128, naming the first such argument.
    pub fn refuse_args_in(&self, indexes: Range<usize>) -> Result<(), Exit> {
        let remedy =
            "put a value that has spaces in quotes, and separate a flag's items with commas";
        self.refuse(indexes, remedy, |_| true)
    }

    /// For a command without arguments: refuses `false` after a switch, and the words for which
    /// `has_meaning` holds. Any other is dropped, as in Go's tools.
    ///
    /// # Errors
    /// Exits with code 128, naming the first such argument and the `remedy`.
    pub fn refuse_args_if(
        &self,
        remedy: &str,
        has_meaning: impl Fn(&str) -> bool,
    ) -> Result<(), Exit> {
        self.refuse(0..self.args.len(), remedy, has_meaning)
    }

    fn refuse(
        &self,
        indexes: Range<usize>,
        remedy: &str,
        has_meaning: impl Fn(&str) -> bool,
    ) -> Result<(), Exit> {
        for index in indexes {
            let arg = &self.args[index];
            let switch_value = if self.is_switch_value(index) { boolean(arg) } else { None };
            let remedy = match switch_value {
                Some(false) => "to turn a flag off, write --FLAG=false",
                None if !arg.trim_ascii().is_empty()
                    && has_meaning(&String::from_utf8_lossy(arg)) =>
                {
                    remedy
                }
                _ => continue,
            };

            let arg = gocompat::quote(arg);
            return Err(Exit::arguments(format!("unexpected argument {arg}; {remedy}")));
        }
        Ok(())
    }

    /// Returns whether a positional argument is a boolean, such as `yes`, right after a switch,
    /// which takes a value only after `=`.
    pub fn is_switch_value(&self, index: usize) -> bool {
        self.switch_values.contains(&index)
    }

    /// Returns the value of a flag of any type.
    pub fn value(&self, name: &str) -> Option<&Value> {
        self.values.get(name)
    }

    /// Sets a flag as if it had appeared on the command line.
    pub fn set(&mut self, flag: &Flag, value: Value) {
        match (self.values.get_mut(flag.name), value) {
            (Some(Value::List(list)), Value::List(more)) if self.changed.contains(&flag.name) => {
                list.extend(more)
            }
            (_, value) => {
                self.values.insert(flag.name, value);
            }
        }

        if !self.changed.contains(&flag.name) {
            self.changed.push(flag.name);
        }
    }
}

/// Reads the booleans that scripts write after a switch. Single letters are more likely keys.
fn boolean(word: &[u8]) -> Option<bool> {
    match &word.to_ascii_lowercase()[..] {
        b"true" | b"yes" | b"on" | b"1" => Some(true),
        b"false" | b"no" | b"off" | b"0" => Some(false),
        _ => None,
    }
}

const HELP: &Flag = &Flag::switch("help", "").short('h');

/// Returns all flags that the invoked command accepts: its own, the persistent flags of every
/// command in `path`, and `--help`. `path` leads from the root command to the invoked one.
pub fn for_command(path: &[&'static Command]) -> Vec<&'static Flag> {
    let own = path.last().map(|c| c.flags).unwrap_or_default();
    let inherited = path.iter().rev().flat_map(|c| c.persistent);
    own.iter().chain(inherited).chain([HELP]).collect()
}

/// Parses command-line arguments against `flags`.
///
/// # Errors
/// Returns pflag's message for the first invalid argument.
pub fn parse(flags: &[&'static Flag], args: &[OsString]) -> Result<Parsed, String> {
    let mut parsed = Parsed::default();
    for flag in flags.iter().rev() {
        let default = Value::parse(flag.kind, flag.default)?;
        parsed.values.insert(flag.name, default);
    }

    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let arg = arg.as_bytes();
        if arg == b"--" {
            parsed.before_dash = Some(parsed.args.len());
            parsed.args.extend(args.map(|arg| arg.as_bytes().to_vec()));
            return Ok(parsed);
        }
        if arg.len() < 2 || !arg.starts_with(b"-") {
            parsed.args.push(arg.to_vec());
            continue;
        }

        let remaining = args.len();
        let text = as_text(arg)?;
        match text.strip_prefix("--") {
            Some(long) => long_flag(&mut parsed, flags, text, long, &mut args)?,
            None => short_flags(&mut parsed, flags, text, &mut args)?,
        }

        let is_switch = args.len() == remaining && !text.contains('=');
        let next = args.as_slice().first();
        if is_switch && next.is_some_and(|next| boolean(next.as_bytes()).is_some()) {
            parsed.switch_values.push(parsed.args.len());
        }
    }
    Ok(parsed)
}

/// Returns an argument as text.
///
/// # Errors
/// The argument is not UTF-8. The message leaves it out, because it may be a password.
pub fn as_text(arg: &[u8]) -> Result<&str, String> {
    std::str::from_utf8(arg).map_err(|e| format!("an argument is not UTF-8 text: {e}"))
}

fn long_flag<'a>(
    parsed: &mut Parsed,
    flags: &[&'static Flag],
    arg: &str,
    long: &str,
    args: &mut impl Iterator<Item = &'a OsString>,
) -> Result<(), String> {
    if long.starts_with(['-', '=']) {
        return Err(format!("bad flag syntax: {arg}"));
    }

    let (name, value) = match long.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (long, None),
    };
    let flag = flags
        .iter()
        .find(|flag| flag.name == name)
        .ok_or_else(|| format!("unknown flag: --{name}"))?;

    let value = match (value, flag.kind) {
        (Some(value), _) => value,
        (None, Kind::Bool) => "true".into(),
        (None, _) => next_arg(args)?.ok_or_else(|| format!("flag needs an argument: --{name}"))?,
    };
    set(parsed, flag, &value)
}

fn short_flags<'a>(
    parsed: &mut Parsed,
    flags: &[&'static Flag],
    arg: &str,
    args: &mut impl Iterator<Item = &'a OsString>,
) -> Result<(), String> {
    let mut rest = &arg[1..];
    while let Some(letter) = rest.chars().next() {
        let cluster = format!("-{rest}");
        rest = &rest[letter.len_utf8()..];

        let flag = flags
            .iter()
            .find(|flag| flag.short == Some(letter))
            .ok_or_else(|| format!("unknown shorthand flag: '{letter}' in {cluster}"))?;

        if let Some(value) = rest.strip_prefix('=') {
            return set(parsed, flag, value);
        }
        if flag.kind == Kind::Bool {
            set(parsed, flag, "true")?;
            continue;
        }

        // The value is the rest of the cluster, as in `-wjson`, or else the next argument.
        let value = match rest {
            "" => next_arg(args)?
                .ok_or_else(|| format!("flag needs an argument: '{letter}' in {cluster}"))?,
            rest => rest.to_owned(),
        };
        return set(parsed, flag, &value);
    }
    Ok(())
}

fn next_arg<'a>(args: &mut impl Iterator<Item = &'a OsString>) -> Result<Option<String>, String> {
    args.next().map(|arg| as_text(arg.as_bytes()).map(str::to_owned)).transpose()
}

fn set(parsed: &mut Parsed, flag: &Flag, text: &str) -> Result<(), String> {
    let value = Value::parse(flag.kind, text).map_err(|reason| {
        let name = match flag.short {
            Some(short) => format!("-{short}, --{}", flag.name),
            None => format!("--{}", flag.name),
        };
        format!("invalid argument {} for \"{name}\" flag: {reason}", gocompat::quote(text))
    })?;

    parsed.set(flag, value);
    Ok(())
}

/// Returns the positional arguments as cobra sees them during command lookup, where an unknown flag
/// consumes the next argument.
pub fn without_flags(args: &[OsString], path: &[&'static Command]) -> Vec<String> {
    positional_indexes(args, path)
        .into_iter()
        .map(|index| args[index].to_string_lossy().into_owned())
        .collect()
}

/// Returns the index of the first positional argument.
pub fn first_positional(args: &[OsString], path: &[&'static Command]) -> Option<usize> {
    positional_indexes(args, path).first().copied()
}

/// Returns whether `arg` is a flag whose value is the next argument. An unknown flag is assumed to
/// have a value.
fn takes_value(flags: &[&'static Flag], arg: &OsStr) -> bool {
    let arg = arg.to_string_lossy();
    if arg.contains('=') {
        return false;
    }

    let mut booleans = flags.iter().filter(|flag| flag.kind == Kind::Bool);
    match arg.strip_prefix("--") {
        Some(name) => !booleans.any(|flag| flag.name == name),
        None if arg.len() == 2 && arg.starts_with('-') => {
            !booleans.any(|flag| flag.short == arg.chars().nth(1))
        }
        None => false,
    }
}

/// Returns the indexes of the arguments before `--` that are neither flags nor their values.
fn positional_indexes(args: &[OsString], path: &[&'static Command]) -> Vec<usize> {
    let flags = for_command(path);

    let mut positional = Vec::new();
    let mut index = 0;
    while index < args.len() {
        let arg = args[index].as_os_str();
        if arg == "--" {
            break;
        }

        if takes_value(&flags, arg) {
            // Skip the flag's value.
            index += 1;
        } else if !arg.is_empty() && !arg.as_bytes().starts_with(b"-") {
            positional.push(index);
        }
        index += 1;
    }
    positional
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAGS: &[Flag] = &[
        Flag::new("limit", Kind::Int, "0", ""),
        Flag::new("write-out", Kind::Text, "simple", "").short('w'),
        Flag::new("endpoints", Kind::List, "127.0.0.1:2379", ""),
        Flag::switch("prefix", ""),
    ];

    fn read(args: &[&str]) -> Result<Parsed, String> {
        let flags: Vec<&'static Flag> = FLAGS.iter().chain([HELP]).collect();
        parse(&flags, &args.iter().map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn flags_may_appear_anywhere_before_double_dash() {
        let p = read(&["--limit=2", "a", "--prefix", "-wjson", "--", "-b"]).unwrap();
        assert_eq!((p.int("limit"), p.is_true("prefix"), p.text("write-out")), (2, true, "json"));
        assert_eq!(
            (p.args.as_slice(), p.before_dash),
            (&[b"a".to_vec(), b"-b".to_vec()][..], Some(1))
        );
        assert!(p.is_set("limit") && !p.is_set("endpoints"));
    }

    #[test]
    fn surplus_arguments_are_refused_unless_they_change_nothing() {
        let is_accepted = |args: &[&str]| read(args).unwrap().refuse_args_after(1).is_ok();

        assert!(is_accepted(&["a", "", "--prefix", "true"]));
        assert!(is_accepted(&["a", "--prefix", "TRUE"]));
        assert!(read(&["a", "--prefix", "1"]).unwrap().is_switch_value(1));
        for args in [
            &["a", "b"][..],
            &["a", "true"],
            &["a", "--prefix", "false"],
            &["a", "--endpoints", "x", "true"],
        ] {
            assert!(!is_accepted(args), "{args:?}");
        }
    }

    #[test]
    fn flag_values_must_be_utf8() {
        let flags: Vec<&'static Flag> = FLAGS.iter().collect();
        let read = |args: &[&[u8]]| {
            let args: Vec<_> = args.iter().map(|arg| OsStr::from_bytes(arg).to_owned()).collect();
            parse(&flags, &args)
        };

        assert_eq!(read(&[b"\xff"]).unwrap().args, [b"\xff"]);
        for args in [&[&b"--endpoints=\xff"[..]][..], &[b"--endpoints", b"\xff"], &[b"-w\xff"]] {
            assert!(read(args).unwrap_err().contains("not UTF-8"));
        }
    }

    #[test]
    fn lists_append_and_replace_the_default() {
        assert_eq!(read(&[]).unwrap().list("endpoints"), ["127.0.0.1:2379"]);
        assert_eq!(
            read(&["--endpoints", "a,b", "--endpoints=c"]).unwrap().list("endpoints"),
            ["a", "b", "c"]
        );
    }

    #[test]
    fn invalid_flags_return_pflag_errors() {
        for (args, text) in [
            (&["--foo"][..], "unknown flag: --foo"),
            (&["-x"], "unknown shorthand flag: 'x' in -x"),
            (&["-hx"], "unknown shorthand flag: 'x' in -x"),
            (&["--limit"], "flag needs an argument: --limit"),
            (&["-w"], "flag needs an argument: 'w' in -w"),
            (&["--=x"], "bad flag syntax: --=x"),
            (
                &["--limit=x"],
                "invalid argument \"x\" for \"--limit\" flag: strconv.ParseInt: parsing \"x\": \
                 invalid syntax",
            ),
        ] {
            assert_eq!(read(args).unwrap_err(), text, "{args:?}");
        }
    }
}
