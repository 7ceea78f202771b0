//! The `txn` command. Reads comparisons, success requests and failure requests from standard input.
//! Each list ends with an empty line.

use crate::globals::Ctl;
use crate::kv::{self, rpc_error};
use crate::output::Output;
use api::pb::etcdserverpb as pb;
use cli::{Call, Command, Exit, Flag, Program, eprint_line, parse, print_line, usage};

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use std::ffi::OsString;
use std::io::BufRead;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

/// Flags of `txn`.
pub static FLAGS: &[Flag] =
    &[Flag::switch("interactive", "Input transaction in interactive mode").short('i')];

/// Runs `txn`.
pub fn txn(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(Exit::arguments("txn command does not accept argument"));
    }

    let interactive = call.parsed.is_true("interactive");
    let ctl = Ctl::open(call)?;

    let prompt = |text: &str| {
        if interactive {
            // A failure to print the prompt must not fail the transaction.
            let _ = print_line(text);
        }
    };
    let request = read(call.program, &mut std::io::stdin().lock(), prompt, kv::RANGE_WARNING_WAIT)?;

    let response = ctl.block_on(ctl.timed().send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::Txn(&response))
}

/// Parses a transaction from `input`. A range delete without `--range` warns and sleeps for
/// `delete_delay`.
///
/// # Errors
/// Exits with code 3 and Go's message at the first invalid line.
pub fn read(
    program: &'static Program,
    input: &mut impl BufRead,
    prompt: impl Fn(&str),
    delete_delay: Duration,
) -> Result<pb::TxnRequest, Exit> {
    prompt("compares:");
    let compare = read_list(input, compare)?;

    prompt("success requests (get, put, del):");
    let success = read_list(input, |line| request(program, line, delete_delay))?;

    prompt("failure requests (get, put, del):");
    let failure = read_list(input, |line| request(program, line, delete_delay))?;

    Ok(pb::TxnRequest { compare, success, failure })
}

/// Parses each line with `item`, up to the next blank line.
fn read_list<T>(
    input: &mut impl BufRead,
    item: impl Fn(&[u8]) -> Result<T, Exit>,
) -> Result<Vec<T>, Exit> {
    let mut items = Vec::new();
    loop {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line).map_err(|e| Exit::input(e.to_string()))?;
        // A final line without a newline is treated as EOF.
        let last_byte = line.pop();
        if last_byte != Some(b'\n') {
            return Err(Exit::input("EOF"));
        }

        let line = line.trim_ascii();
        if line.is_empty() {
            return Ok(items);
        }
        items.push(item(line)?);
    }
}

/// Parses a comparison of the form `TARGET("KEY") OP "VALUE"`.
fn compare(line: &[u8]) -> Result<pb::Compare, Exit> {
    let text = String::from_utf8_lossy(line).into_owned();
    let malformed = |more: &str| Exit::input(format!("malformed comparison: {text}{more}"));

    let Some(paren) = line.iter().position(|b| *b == b'(') else { return Err(malformed("")) };
    let target = String::from_utf8_lossy(&line[..paren]).into_owned();
    let (key, op, value) = parse_compare_parts(&line[paren + 1..]);
    let (Some(key), Some(value)) = (&key, &value) else {
        let key = gocompat::quote(key.unwrap_or_default());
        let value = gocompat::quote(value.unwrap_or_default());
        return Err(malformed(&format!("; got {target}({key}) {op} {value}")));
    };

    let number = |base: u32| {
        let digits = String::from_utf8_lossy(value).into_owned();
        gocompat::parse_int(&digits, base)
            .map_err(|_| Exit::input(format!("invalid txn compare request: {text}")))
    };
    let (target, union) = match target.as_str() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.clone().into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        other => return Err(malformed(&format!(" (unknown target {other})"))),
    };

    let result = match op.as_str() {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        // Report an unknown comparison operator as invalid input. Go's etcdctl panics instead.
        other => return Err(malformed(&format!(" (unknown operator {other}; use =, !=, > or <)"))),
    };

    Ok(pb::Compare {
        result: result as i32,
        target: target as i32,
        key: key.clone().into(),
        target_union: Some(union),
        range_end: Default::default(),
    })
}

/// Parses the key, operator and value after the opening parenthesis, like
/// `fmt.Sscanf("%q) %s %q")`. Returns the parts parsed before the first error.
fn parse_compare_parts(rest: &[u8]) -> (Option<Vec<u8>>, String, Option<Vec<u8>>) {
    let Some((key, rest)) = parse_quoted(rest.trim_ascii_start()) else {
        return (None, String::new(), None);
    };
    let Some(rest) = rest.strip_prefix(b") ") else { return (Some(key), String::new(), None) };

    let rest = rest.trim_ascii_start();
    let op_end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
    let op = String::from_utf8_lossy(&rest[..op_end]).into_owned();

    let value = parse_quoted(rest[op_end..].trim_ascii_start()).map(|(value, _)| value);
    (Some(key), op, value)
}

/// Parses a leading Go string literal and returns its value and the remaining input.
fn parse_quoted(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let quote = *text.first().filter(|b| matches!(b, b'"' | b'`'))?;

    // Find the closing quote. Only double quotes support escapes.
    let mut end = 1;
    while *text.get(end)? != quote {
        let is_escape = quote == b'"' && text[end] == b'\\';
        end += if is_escape { 2 } else { 1 };
    }

    let value = gocompat::unquote(&text[..=end])?;
    Some((value, &text[end + 1..]))
}

/// Parses a request line: `get`, `put` or `del` with that command's flags.
fn request(
    program: &'static Program,
    line: &[u8],
    delete_delay: Duration,
) -> Result<pb::RequestOp, Exit> {
    let words = words(line);
    let text = String::from_utf8_lossy(line).into_owned();
    let (name, rest) = match words.split_first() {
        Some((name, rest)) if !rest.is_empty() => (name, rest),
        _ => return Err(Exit::input(format!("invalid txn compare request: {text}"))),
    };

    let name = String::from_utf8_lossy(name).into_owned();
    let invalid = || Exit::input(format!("invalid txn request: {text}"));
    if !["get", "put", "del"].contains(&name.as_str()) {
        return Err(invalid());
    }
    let command = program.root.commands.iter().find(|c| c.name() == name).ok_or_else(invalid)?;

    let rest: Vec<OsString> = rest.iter().cloned().map(OsString::from_vec).collect();
    let flags: Vec<&'static Flag> = command.flags.iter().collect();
    let Ok(parsed) = parse(&flags, &rest) else {
        eprint_line(local_usage(program, command));
        return Err(invalid());
    };

    let op = match name.as_str() {
        "get" => Op::RequestRange(kv::range_request(&parsed)?),
        "put" => Op::RequestPut(kv::put_request(&parsed, || None)?),
        _ => Op::RequestDeleteRange(kv::delete_request(&parsed, delete_delay)?),
    };
    Ok(pb::RequestOp { request: Some(op) })
}

fn local_usage(program: &'static Program, command: &'static Command) -> String {
    usage(program, &[&program.root, command])
}

/// Splits a line into words at whitespace, like a shell. Double quotes support Go's escapes, and
/// single quotes are literal.
pub fn words(line: &[u8]) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while let Some(first) = rest.first() {
        let (word, after) = match first {
            b'"' if parse_quoted(rest).is_some() => parse_quoted(rest).unwrap_or_default(),
            b'\'' if rest[1..].contains(&b'\'') => {
                let end = rest[1..].iter().position(|b| *b == b'\'').unwrap_or_default();
                (rest[1..=end].to_vec(), &rest[end + 2..])
            }
            _ => {
                let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
                (rest[..end].to_vec(), &rest[end..])
            }
        };

        words.push(word);
        rest = after.trim_ascii_start();
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_split_as_in_a_shell() {
        assert_eq!(words(b"put \"a b\" 'c \"d'  e"), [&b"put"[..], b"a b", b"c \"d", b"e"]);
        assert_eq!(words(b"put 'unclosed x"), [&b"put"[..], b"'unclosed", b"x"]);
    }

    #[test]
    fn comparison_parsing_matches_go() {
        let c = compare(br#"mod("k\x01") > "7" trailing"#).unwrap();
        assert_eq!(
            (c.key.as_ref(), c.target_union),
            (&b"k\x01"[..], Some(TargetUnion::ModRevision(7)))
        );

        for (line, text) in [
            ("foo", "malformed comparison: foo"),
            ("bar(\"a\") = \"0\"", "malformed comparison: bar(\"a\") = \"0\" (unknown target bar)"),
            ("ver(\"a\") = \"x\"", "invalid txn compare request: ver(\"a\") = \"x\""),
            ("ver(\"a\")=\"0\"", "malformed comparison: ver(\"a\")=\"0\"; got ver(\"a\")  \"\""),
            ("ver(a) = \"0\"", "malformed comparison: ver(a) = \"0\"; got ver(\"\")  \"\""),
        ] {
            assert_eq!(compare(line.as_bytes()).unwrap_err(), Exit::input(text), "{line}");
        }
    }
}
