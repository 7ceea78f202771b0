//! The `txn` command. Reads comparisons, success requests and failure requests from standard input.
//! Each list ends with an empty line.

use crate::output::Output;
use crate::session::globals::Ctl;
use crate::standard::kv::{self, rpc_error};
use api::pb::etcdserverpb as pb;
use cli::{Call, Command, Exit, Flag, Program, eprint_line, parse, print_line, usage};

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, BufReader, IsTerminal as _};
use std::os::unix::ffi::OsStringExt as _;
use std::time::{Duration, Instant};

/// How long to look for lines after the last list while the input stays open. It covers a script
/// that writes its lines one by one. Waiting for the end of the input would hang other callers.
const SURPLUS_WAIT: Duration = Duration::from_millis(20);
/// Maximum number of bytes that are read after the last list, because they may never end.
const SURPLUS_BYTES_MAX: usize = 1 << 20;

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
    let mut input = Lines::new(BufReader::new(cli::Stdin));
    let request = read(call.program, &mut input, prompt, kv::RANGE_WARNING_WAIT)?;

    // What a person types ahead is meant for the shell.
    if !io::stdin().is_terminal() {
        refuse_surplus(input)?;
    }

    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::Txn(&response))
}

/// Parses a transaction from `input`. A range delete without `--range` warns and sleeps for
/// `delete_delay`.
///
/// # Errors
/// Exits with code 3 and Go's message at the first invalid line.
pub fn read(
    program: &'static Program,
    input: &mut Lines<impl BufRead>,
    prompt: impl Fn(&str),
    delete_delay: Duration,
) -> Result<pb::TxnRequest, Exit> {
    prompt("compares:");
    let compare = input.read_list("compares", compare)?;

    prompt("success requests (get, put, del):");
    let success =
        input.read_list("success requests", |line| request(program, line, delete_delay))?;

    prompt("failure requests (get, put, del):");
    let failure =
        input.read_list("failure requests", |line| request(program, line, delete_delay))?;

    Ok(pb::TxnRequest { compare, success, failure })
}

/// The input of `txn`, with the number of lines read so far.
pub struct Lines<R> {
    input: R,
    count: usize,
}

/// A line of the input, without surrounding whitespace.
#[derive(Clone, Copy)]
struct Line<'a> {
    number: usize,
    bytes: &'a [u8],
}

impl<R: BufRead> Lines<R> {
    pub fn new(input: R) -> Lines<R> {
        Lines { input, count: 0 }
    }

    /// Parses each line of the list `name` with `item`, up to the next blank line.
    fn read_list<T>(
        &mut self,
        name: &str,
        item: impl Fn(Line) -> Result<T, Exit>,
    ) -> Result<Vec<T>, Exit> {
        let mut items = Vec::new();
        loop {
            let mut line = Vec::new();
            self.input.read_until(b'\n', &mut line).map_err(read_error)?;
            // A final line without a newline is treated as EOF.
            if !line.ends_with(b"\n") {
                return Err(Exit::input(format!(
                    "EOF (the input ends before the empty line that must follow the {name})"
                )));
            }
            self.count += 1;

            let bytes = trim(line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&line));
            if bytes.is_empty() {
                return Ok(items);
            }
            items.push(item(Line { number: self.count, bytes })?);
        }
    }
}

impl Line<'_> {
    fn text(self) -> String {
        String::from_utf8_lossy(self.bytes).into_owned()
    }

    /// Returns the error for a line that Go's etcdctl would cut or drop.
    fn refused(self, reason: &str) -> Exit {
        Exit::input(format!("invalid txn line {}: {} ({reason})", self.number, self.text()))
    }
}

fn read_error(e: io::Error) -> Exit {
    Exit::input(e.to_string())
}

/// Removes Unicode's white space from both ends, like Go's `strings.TrimSpace`.
fn trim(bytes: &[u8]) -> &[u8] {
    // The conversion does not change the length of white space.
    let text = String::from_utf8_lossy(bytes);
    let leading = text.len() - text.trim_start().len();
    let trailing = text.len() - text.trim_end().len();

    bytes.get(leading..bytes.len() - trailing).unwrap_or_default()
}

/// Fails if a line that may be a request follows the last list. A request has several words.
fn refuse_surplus(mut lines: Lines<BufReader<cli::Stdin>>) -> Result<(), Exit> {
    let deadline = Instant::now() + SURPLUS_WAIT;
    let is_ready =
        || cli::Stdin.is_ready_within(deadline.saturating_duration_since(Instant::now()));

    let mut rest = lines.input.buffer().to_vec();
    lines.input.consume(rest.len());
    while rest.len() < SURPLUS_BYTES_MAX && is_ready().map_err(read_error)? {
        let chunk = lines.input.fill_buf().map_err(read_error)?;
        let len = chunk.len();
        if len == 0 {
            break;
        }

        rest.extend_from_slice(chunk);
        lines.input.consume(len);
    }

    for (bytes, number) in rest.split(|byte| *byte == b'\n').map(trim).zip(lines.count + 1..) {
        if bytes.iter().any(u8::is_ascii_whitespace) && !bytes.starts_with(b"#") {
            return Err(Line { number, bytes }.refused(
                "it follows the failure requests; each empty line ends one of the three lists",
            ));
        }
    }
    Ok(())
}

/// Parses a comparison of the form `TARGET("KEY") OP "VALUE"`.
fn compare(line: Line) -> Result<pb::Compare, Exit> {
    let text = line.text();
    let malformed = |more: &str| Exit::input(format!("malformed comparison: {text}{more}"));

    let Some(paren) = line.bytes.iter().position(|b| *b == b'(') else { return Err(malformed("")) };
    let target = String::from_utf8_lossy(&line.bytes[..paren]).into_owned();
    let (key, op, value) = parse_compare_parts(&line.bytes[paren + 1..]);
    let (Some(key), Some((value, rest))) = (&key, &value) else {
        let key = gocompat::quote(key.unwrap_or_default());
        let value = gocompat::quote(value.unwrap_or_default().0);
        return Err(malformed(&format!("; got {target}({key}) {op} {value}")));
    };
    // Go drops the rest of the line. With a quote, it is more of the value, or another comparison.
    let is_comment = trim(rest).starts_with(b"#") && !rest.starts_with(b"#");
    if rest.iter().any(|byte| b"\"`".contains(byte)) && !is_comment {
        return Err(line.refused("text follows the value; write a quote inside it as \\\""));
    }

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
fn parse_compare_parts(rest: &[u8]) -> (Option<Vec<u8>>, String, Option<Quoted<'_>>) {
    let Some((key, rest)) = parse_quoted(trim(rest)) else {
        return (None, String::new(), None);
    };
    let is_separated = |rest: &&[u8]| trim(rest).len() < rest.len();
    let Some(rest) = rest.strip_prefix(b")").filter(is_separated).map(trim) else {
        return (Some(key), String::new(), None);
    };

    let text = String::from_utf8_lossy(rest);
    let op = text.split(char::is_whitespace).next().unwrap_or_default().to_owned();
    let value = rest.strip_prefix(op.as_bytes()).map(trim).and_then(parse_quoted);
    (Some(key), op, value)
}

/// The value of a string literal, and the input after it.
type Quoted<'a> = (Vec<u8>, &'a [u8]);

/// Parses a leading Go string literal.
fn parse_quoted(text: &[u8]) -> Option<Quoted<'_>> {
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
    line: Line,
    delete_delay: Duration,
) -> Result<pb::RequestOp, Exit> {
    let find = |name: &OsStr| {
        let name = name.to_str().filter(|name| ["get", "put", "del"].contains(name))?;
        program.root.commands.iter().find(|command| command.name() == name)
    };

    // A `#` begins a comment unless it can be the value or the range end, as in `put k #fff`.
    let is_comment = |words: &[OsString], rest: &[u8]| {
        let Some(command) = words.first().and_then(|name| find(name)) else { return false };
        let needed = if command.name() != "put" && rest.starts_with(b"# ") { 1 } else { 2 };
        let parsed = parse(&Vec::from_iter(command.flags), &words[1..]);
        parsed.is_ok_and(|parsed| parsed.args.len() >= needed)
    };

    let words = words_until(line.bytes, is_comment).map_err(|reason| line.refused(reason))?;
    let text = line.text();
    let (name, rest) = match words.split_first() {
        Some((name, rest)) if !rest.is_empty() => (name, rest),
        _ => return Err(Exit::input(format!("invalid txn compare request: {text}"))),
    };

    let invalid = || Exit::input(format!("invalid txn request: {text}"));
    let command = find(name).ok_or_else(invalid)?;
    let name = command.name();

    let Ok(parsed) = parse(&Vec::from_iter(command.flags), rest) else {
        eprint_line(local_usage(program, command));
        return Err(invalid());
    };

    let is_too_long = name == "del" && parsed.args.len() > 2;
    if is_too_long || parsed.refuse_args_after(2).is_err() {
        return Err(line.refused("too many words; put a key or value that has spaces in quotes"));
    }

    let deletes_range = name == "del" && parsed.args.len() == 2;
    if deletes_range && !parsed.is_true("range") && is_cut_at_space(&parsed.args[0], line.bytes) {
        return Err(line.refused("put the whole key in quotes, or add --range to delete a range"));
    }

    if name != "put" && parsed.is_switch_value(1) && !parsed.is_true("range") {
        return Err(line.refused("a flag takes its value after =, as in --prev-kv=true"));
    }

    let op = match name {
        "get" => Op::RequestRange(kv::range_request(&parsed)?),
        "put" => Op::RequestPut(kv::put_request(&parsed, || Ok(Vec::new()))?),
        _ => Op::RequestDeleteRange(kv::delete_request(&parsed, delete_delay)?),
    };
    Ok(pb::RequestOp { request: Some(op) })
}

/// Returns whether a shell would join `word` with the next one, as in `/a/"b c"` or `/a/b\ c`.
fn is_cut_at_space(word: &[u8], line: &[u8]) -> bool {
    let is_unquoted = line.split(u8::is_ascii_whitespace).any(|written| written == word);
    is_unquoted && (word.ends_with(b"\\") || word.contains(&b'"') || word.contains(&b'\''))
}

fn local_usage(program: &'static Program, command: &'static Command) -> String {
    usage(program, &[&program.root, command])
}

/// Splits a line into words at whitespace. A word that begins with a double quote has Go's escapes,
/// and one that begins with a single quote is literal.
///
/// # Errors
/// Returns the reason if a quoted word is invalid, is not closed, or goes on after its end.
pub fn words(line: &[u8]) -> Result<Vec<OsString>, &'static str> {
    words_until(trim(line), |_, _| false)
}

/// Like [`words`], but stops at a `#` after a quoted word or a flag, if `is_comment` holds for the
/// words so far and the rest of the line. After another word, it may be part of a value.
fn words_until(
    mut rest: &[u8],
    is_comment: impl Fn(&[OsString], &[u8]) -> bool,
) -> Result<Vec<OsString>, &'static str> {
    let mut words = Vec::new();
    let mut open_quote = None;
    while let Some(first) = rest.first() {
        let (word, after) = match first {
            b'"' => parse_quoted(rest).ok_or(
                "a double quote is not closed, or an escape is invalid; write a backslash as \\\\, \
                 or use single quotes",
            )?,
            b'\'' => {
                let length = rest[1..].iter().position(|b| *b == b'\'');
                let length = length.ok_or("a single quote is not closed")?;
                (rest[1..=length].to_vec(), &rest[length + 2..])
            }
            _ => {
                let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
                let (word, after) = rest.split_at(end);

                // A shell would read `key="a b"` as one word.
                let is_unpaired = |quote: &u8| word.iter().filter(|b| *b == quote).count() % 2 == 1;
                let unpaired = b"\"'".iter().copied().find(is_unpaired);
                if unpaired == open_quote && unpaired.is_some_and(|quote| word.ends_with(&[quote]))
                {
                    return Err("a quote begins inside a word; put the whole word in quotes");
                }
                open_quote = unpaired.or(open_quote);
                (word.to_vec(), after)
            }
        };
        let after = if after == b";" { &[] } else { after };
        if after.first().is_some_and(|byte| !byte.is_ascii_whitespace()) {
            return Err("text follows a closing quote; write a quote inside double quotes as \\\"");
        }

        let is_complete = b"\"'".contains(first) || word.starts_with(b"--");
        words.push(OsString::from_vec(word));
        rest = after.trim_ascii_start();
        if is_complete
            && (rest.starts_with(b"#") || rest.starts_with(b"// "))
            && is_comment(&words, rest)
        {
            break;
        }
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare(bytes: &[u8]) -> Result<pb::Compare, Exit> {
        super::compare(Line { number: 1, bytes })
    }

    #[test]
    fn lines_split_at_whitespace_outside_quotes() {
        assert_eq!(words(b"put \"a b\" 'c \"d'  e").unwrap(), ["put", "a b", "c \"d", "e"]);
        assert_eq!(words(br#"put it's {"a":1}"#).unwrap(), ["put", "it's", r#"{"a":1}"#]);
        assert_eq!(words(b"put o'brien it's").unwrap(), ["put", "o'brien", "it's"]);
    }

    #[test]
    fn line_that_would_be_cut_or_split_is_refused() {
        let read = |text: String| {
            read(&crate::PROGRAM, &mut Lines::new(text.as_bytes()), |_| {}, Duration::ZERO)
        };

        for line in [
            r#"del "/share/C:\data\old report""#,
            r#"put k "costs \$5 now""#,
            r#"put k "unclosed"#,
            "put 'unclosed x",
            r#"del "a"b"#,
            r#"put k 'it's'"#,
            r#"put k "{"a":1}""#,
            r#"put k {"a": 1}"#,
            "get a b c",
            "del a b c",
            r#"put greeting="hello world""#,
            r#"del /share/"old report""#,
            r"del /share/old\ report",
            "del /a --prev-kv yes",
            "put color dark #333",
            "put k Apt # 4",
            r#"del "/app/a"; done"#,
            r##"put k "{"#text":"hi"}""##,
            r##"put "k" # note"##,
            r##"put "k"#v"##,
        ] {
            let exit = read(format!("\nget k\n{line}\n\n\n")).unwrap_err();
            let start = format!("invalid txn line 3: {line} (");
            assert!(exit.code == 3 && exit.error.unwrap().starts_with(&start), "{line}");
        }

        for line in [
            r#"val("k") = "{"a":1}""#,
            r##"val("k") = "a"#b""##,
            r#"mod("a") > "1" && mod("b") > "1""#,
        ] {
            let exit = read(format!("{line}\n\n\n\n")).unwrap_err();
            assert!(exit.error.unwrap().starts_with("invalid txn line 1: "), "{line}");
        }

        assert!(read("\ndel \"/u/o'brien\" /u/p\n\n\n".into()).is_ok());

        let clean = "ver(\"k\") = \"0\"\n\nput k v\n\n\n";
        assert_eq!(read(format!("\u{feff}{}", clean.replace('\n', "\r\n"))), read(clean.into()));
    }

    #[test]
    fn comments_and_unicode_spaces_around_a_line_are_dropped() {
        let read = |compare: &str, request: &str| {
            let text = format!("{compare}\n\u{a0}\n{request}\n\u{3000}\n\n");
            read(&crate::PROGRAM, &mut Lines::new(text.as_bytes()), |_| {}, Duration::ZERO).unwrap()
        };

        let compare = r#"val("k") = "v""#;
        for request in [
            r#"put k "v w""#,
            "put k #fff --prev-kv",
            "put --lease 5 k '#'",
            "del 'k'",
            "get a '#b'",
        ] {
            for end in ["\u{a0}", " \u{3000}\u{85}", " # don't add --prefix", "\t# \"v\""] {
                let saved = read(&format!("\u{a0}{compare}{end}"), &format!("{request}{end}"));
                assert_eq!(saved, read(compare, request), "{request}{end}");
            }
        }
        assert_eq!(read("val(\"k\")\t=\u{a0}\"v\"", "del k"), read(compare, "del k"));
        assert_eq!(read(&format!("{compare};"), "put k 'v' #note"), read(compare, "put k v"));
        assert_eq!(read(compare, "put k 'v';"), read(compare, "put k 'v' // note"));

        let value = &read(compare, "put --lease 5 'k' #fff").success[0].request;
        assert!(matches!(value, Some(Op::RequestPut(put)) if put.value == "#fff"), "{value:?}");
        assert_eq!(trim(b"\xc2\xa0\xa0 \xff\xc2\xa0"), b"\xa0 \xff");
    }

    #[test]
    fn comparison_parsing_matches_go() {
        let c = compare(br#"mod("k\x01") > "7""#).unwrap();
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
