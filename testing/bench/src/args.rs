//! Typed access to parsed command-line flags, such as counts, sizes and non-negative durations.

use cli::{Flag, Parsed, Value};
use std::time::Duration;

/// A parsed and validated command line.
#[derive(Clone, Debug)]
pub struct ParsedArgs {
    parsed: Parsed,
}

impl ParsedArgs {
    /// Validates the values of `flags`. Fails if one is out of range for this tool.
    pub fn new(flags: &[Flag], parsed: Parsed) -> Result<ParsedArgs, String> {
        for flag in flags {
            check(flag, &parsed)?;
        }
        Ok(ParsedArgs { parsed })
    }

    /// Returns all values of a list flag.
    pub fn list(&self, name: &str) -> &[String] {
        self.parsed.list(name)
    }

    /// Returns the value of a string flag.
    pub fn text(&self, name: &str) -> &str {
        self.parsed.text(name)
    }

    /// Returns the value of an integer flag.
    pub fn int(&self, name: &str) -> i64 {
        match self.parsed.value(name) {
            Some(Value::Uint(n)) => i64::try_from(*n).unwrap_or(i64::MAX),
            _ => self.parsed.int(name),
        }
    }

    /// Returns an integer flag as a `u64`. Negative values become 0.
    pub fn count(&self, name: &str) -> u64 {
        u64::try_from(self.int(name)).unwrap_or_default()
    }

    /// Returns an integer flag as a `usize`. Negative values become 0.
    pub fn size(&self, name: &str) -> usize {
        usize::try_from(self.int(name)).unwrap_or_default()
    }

    /// Returns the value of a boolean flag.
    pub fn is_true(&self, name: &str) -> bool {
        self.parsed.is_true(name)
    }

    /// Returns the value of a duration flag.
    pub fn duration(&self, name: &str) -> Duration {
        gocompat::clamp(self.parsed.nanoseconds(name))
    }
}

/// Rejects negative durations, and unsigned values such as node or client counts that do not
/// fit in 32 bits.
fn check(flag: &Flag, parsed: &Parsed) -> Result<(), String> {
    let invalid = |value: &str, reason: String| {
        Err(format!("invalid argument {value} for \"--{}\" flag: {reason}", flag.name))
    };
    match parsed.value(flag.name) {
        Some(Value::Duration(ns)) if *ns < 0 => {
            let time = format!(
                "\"-{}\"",
                gocompat::format_duration(Duration::from_nanos(ns.unsigned_abs()))
            );
            invalid(&time, format!("{time} is negative"))
        }
        Some(Value::Uint(n)) if *n > u64::from(u32::MAX) => {
            let n = format!("\"{n}\"");
            invalid(&n, format!("strconv.ParseUint: parsing {n}: value out of range"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli::Kind;

    const FLAGS: &[Flag] = &[
        Flag::new("total", Kind::Int, "10000", ""),
        Flag::new("clients", Kind::Uint, "1", ""),
        Flag::new("run", Kind::Duration, "0s", ""),
        Flag::new("endpoints", Kind::List, "127.0.0.1:2379", ""),
    ];

    fn read(line: &str) -> Result<ParsedArgs, String> {
        let flags: Vec<_> = FLAGS.iter().collect();
        let args: Vec<_> = line.split_whitespace().map(Into::into).collect();
        ParsedArgs::new(FLAGS, cli::parse(&flags, &args)?)
    }

    #[test]
    fn parses_values_by_flag_type() {
        let line = "--total=-5 --clients 7 --endpoints a,b --endpoints=c --run 1m30s";
        let parsed = read(line).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(
            (parsed.int("total"), parsed.count("total"), parsed.size("clients")),
            (-5, 0, 7)
        );
        assert_eq!(parsed.list("endpoints"), ["a", "b", "c"]);
        assert_eq!(parsed.duration("run"), Duration::from_secs(90));
    }

    #[test]
    fn rejects_negative_durations_and_oversized_counts() {
        let text = "invalid argument \"-5s\" for \"--run\" flag: \"-5s\" is negative";
        assert_eq!(read("--run=-5s").err().as_deref(), Some(text));
        let text = "invalid argument \"4294967296\" for \"--clients\" flag: strconv.ParseUint: \
                    parsing \"4294967296\": value out of range";
        assert_eq!(read("--clients=4294967296").err().as_deref(), Some(text));
        assert!(read("--clients=4294967295").is_ok());
    }
}
