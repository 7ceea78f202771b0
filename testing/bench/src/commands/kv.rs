//! The `put`, `range`, `txn-put` and `txn-mixed` commands.

use super::{CommandError, CommandResult, Session};
use crate::args::ParsedArgs;
use crate::control::Control;
use crate::keys::{self, Random};
use crate::runner::Outcome;
use crate::wire::{Rpc, Target};
use crate::workloads::kv::{
    KeySpace, MixedRead, Put, READS, Range, RangeMode, TxnMixed, TxnPut, WRITES,
};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use cli::{Flag, Kind};
use std::time::{Duration, Instant};

/// Arbitrary seed for the random value that all puts of a run share.
const VALUE_SEED: u64 = 1;

pub const PUT: &[Flag] = &[
    Flag::new("key-size", Kind::Int, "8", "Key size of put request"),
    Flag::new("val-size", Kind::Int, "8", "Value size of put request"),
    Flag::new("rate", Kind::Int, "0", "Maximum puts per second (0 is no limit)"),
    Flag::new("total", Kind::Int, "10000", "Total number of put requests"),
    Flag::new("key-space-size", Kind::Int, "1", "Maximum possible keys"),
    Flag::new("sequential-keys", Kind::Bool, "false", "Use sequential keys"),
    Flag::new(
        "compact-interval",
        Kind::Duration,
        "0s",
        "Interval to compact database (e.g. --compact-interval=5m compacts every 5-minute)",
    ),
    Flag::new(
        "compact-index-delta",
        Kind::Int,
        "1000",
        "Delta between current revision and compact revision (e.g. current revision 10000, \
         compact at 9000)",
    ),
    Flag::new("check-hashkv", Kind::Bool, "false", "'true' to check hashkv"),
];

pub const RANGE: &[Flag] = &[
    Flag::new("rate", Kind::Int, "0", "Maximum range requests per second (0 is no limit)"),
    Flag::new("total", Kind::Int, "10000", "Total number of range requests"),
    Flag::new("consistency", Kind::Text, "l", "Linearizable(l) or Serializable(s)"),
    Flag::new(
        "limit",
        Kind::Int,
        "0",
        "Maximum number of results to return from range request (0 is no limit)",
    ),
    Flag::new("count-only", Kind::Bool, "false", "Only returns the count of keys"),
    Flag::new("keys-only", Kind::Bool, "false", "Only returns the keys"),
    Flag::new("stream", Kind::Bool, "false", "Use RangeStream instead of unary Range"),
    Flag::new("paginate", Kind::Bool, "false", "Use paginated unary range with 10k-key pages"),
    Flag::new("prefix", Kind::Bool, "false", "Range over all keys with the given key as prefix"),
];

pub const TXN: &[Flag] = &[
    Flag::new("key-size", Kind::Int, "8", "Key size of txn put"),
    Flag::new("val-size", Kind::Int, "8", "Value size of txn put"),
    Flag::new("txn-ops", Kind::Int, "1", "Number of puts per txn"),
    Flag::new("rate", Kind::Int, "0", "Maximum txns per second (0 is no limit)"),
    Flag::new("total", Kind::Int, "10000", "Total number of txn requests"),
    Flag::new("key-space-size", Kind::Int, "1", "Maximum possible keys"),
];

pub const MIXED: &[Flag] = &[
    Flag::new("key-size", Kind::Int, "8", "Key size of mixed txn"),
    Flag::new("val-size", Kind::Int, "8", "Value size of mixed txn"),
    Flag::new("rate", Kind::Int, "0", "Maximum txns per second (0 is no limit)"),
    Flag::new("total", Kind::Int, "10000", "Total number of txn requests"),
    Flag::new(
        "end-key",
        Kind::Text,
        "",
        "Read operation range end key. By default, we do full range query with the default limit \
         of 1000.",
    ),
    Flag::new("limit", Kind::Int, "1000", "Read operation range result limit"),
    Flag::new("key-space-size", Kind::Int, "1", "Maximum possible keys"),
    Flag::new("consistency", Kind::Text, "l", "Linearizable(l) or Serializable(s)"),
    Flag::new("rw-ratio", Kind::Float, "1", "Read/write ops ratio"),
];

/// Runs the `put` command.
pub fn put(parsed: &ParsedArgs) -> CommandResult {
    let space = key_space(parsed, parsed.is_true("sequential-keys"))?;
    let session = Session::start(parsed)?;
    compact_in_background(
        &session,
        parsed.duration("compact-interval"),
        parsed.int("compact-index-delta"),
    );
    let pace = session.pace(parsed.count("rate"), 1)?;
    let outcome = session.run(parsed.count("total"), pace, Put { space, value: value(parsed) })?;
    print_report(&session, "put", &outcome)?;
    if parsed.is_true("check-hashkv") { print_hash(&session) } else { Ok(()) }
}

/// Runs the `range` command.
pub fn range(parsed: &ParsedArgs) -> CommandResult {
    let request = range_request(parsed)?;
    let mode = match (parsed.is_true("stream"), parsed.is_true("paginate")) {
        (true, _) => RangeMode::Stream,
        (_, true) => RangeMode::Pages,
        _ => RangeMode::Unary,
    };
    print_consistency(request.serializable);
    let session = Session::start(parsed)?;
    let pace = session.pace(parsed.count("rate"), 1)?;
    let outcome = session.run(parsed.count("total"), pace, Range::fixed(request, mode, None))?;
    session.perfdash("range", &outcome.series[0])?;
    out!("{}", session.report(&outcome.series[0], outcome.elapsed));
    Ok(())
}

/// Runs the `txn-put` command.
pub fn txn_put(parsed: &ParsedArgs) -> CommandResult {
    let space = key_space(parsed, true)?;
    let ops = parsed.count("txn-ops");
    if ops > space.size {
        return Err(CommandError::Failed(format!(
            "expected --txn-ops no larger than --key-space-size, got txn-ops({ops}) \
             key-space-size({})",
            space.size
        )));
    }
    let session = Session::start(parsed)?;
    let pace = session.pace(parsed.count("rate"), 1)?;
    let outcome =
        session.run(parsed.count("total"), pace, TxnPut { space, value: value(parsed), ops })?;
    print_report(&session, "txn-put", &outcome)
}

/// Runs the `txn-mixed` command.
pub fn mixed(parsed: &ParsedArgs) -> CommandResult {
    let range = mixed_range(parsed)?;
    let space = key_space(parsed, true)?;
    print_consistency(range.serializable);
    let session = Session::start(parsed)?;
    let pace = session.pace(parsed.count("rate"), 1)?;
    let read = MixedRead::fixed(range);
    let workload = TxnMixed { space, value: value(parsed), read, ratio: parsed.float("rw-ratio") };
    let outcome = session.run(parsed.count("total"), pace, workload)?;
    session.perfdash("txn-mixed-read", &outcome.series[READS])?;
    session.perfdash("txn-mixed-write", &outcome.series[WRITES])?;
    for (name, index) in [("Read", READS), ("Write", WRITES)] {
        let samples = &outcome.series[index];
        let ops = samples.len() + samples.failed();
        outln!("Total {name} Ops: {ops}\nDetails:{}", session.report(samples, outcome.elapsed));
    }
    Ok(())
}

/// Builds the read request of `txn-mixed`. It covers all keys, because etcd's `benchmark` tool
/// ignores the key argument and `--end-key`.
fn mixed_range(parsed: &ParsedArgs) -> Result<pb::RangeRequest, CommandError> {
    let all = Bytes::from_static(&[0]);
    Ok(pb::RangeRequest {
        key: all.clone(),
        range_end: all,
        limit: parsed.int("limit"),
        serializable: serializable(parsed)?,
        ..pb::RangeRequest::default()
    })
}

fn print_consistency(serializable: bool) {
    outln!("bench with {} range", if serializable { "serializable" } else { "linearizable" });
}

fn print_report(session: &Session<'_>, operation: &str, outcome: &Outcome) -> CommandResult {
    session.perfdash(operation, &outcome.series[0])?;
    outln!("{}", session.report(&outcome.series[0], outcome.elapsed));
    Ok(())
}

fn value(parsed: &ParsedArgs) -> Bytes {
    Random::new(VALUE_SEED).bytes(parsed.size("val-size"))
}

fn key_space(parsed: &ParsedArgs, sequential: bool) -> Result<KeySpace, CommandError> {
    let size = key_space_size(parsed)?;
    let space =
        KeySpace { key_size: parsed.size("key-size"), size, sequential, go_compatible: true };
    if !keys::fits(space.key_size, space.size) {
        return Err(CommandError::Failed(format!(
            "--key-size of {} bytes is too small for {size} distinct keys",
            space.key_size
        )));
    }
    Ok(space)
}

/// Returns `--key-space-size`, or an error if it is not positive.
pub fn key_space_size(parsed: &ParsedArgs) -> Result<u64, CommandError> {
    match parsed.int("key-space-size") {
        size if size <= 0 => {
            Err(CommandError::Failed(format!("expected positive --key-space-size, got ({size})")))
        }
        size => Ok(size.unsigned_abs()),
    }
}

fn serializable(parsed: &ParsedArgs) -> Result<bool, CommandError> {
    match parsed.text("consistency") {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(CommandError::Failed(format!("consistency must be l or s, not {other:?}"))),
    }
}

/// Builds the Range request from the arguments. Validation and flag precedence follow etcd's
/// `benchmark` tool.
fn range_request(parsed: &ParsedArgs) -> Result<pb::RangeRequest, CommandError> {
    let fail = |text: &str| Err(CommandError::Failed(text.to_owned()));
    let (prefix, limit) = (parsed.is_true("prefix"), parsed.int("limit").max(0));
    let (key, end) = match parsed.args.as_slice() {
        [] if prefix => ("", ""),
        [key] => (key.as_str(), ""),
        [key, end] => (key.as_str(), end.as_str()),
        _ => return fail("range requires a key and an optional range end"),
    };
    if parsed.is_true("paginate") && limit > 0 {
        return fail("--paginate and --limit are mutually exclusive");
    }
    if parsed.is_true("count-only") && parsed.is_true("keys-only") {
        return fail("`--keys-only` and `--count-only` cannot be set at the same time");
    }
    let end = if prefix { api::recipes::prefix_end(key.as_bytes()) } else { end.to_owned().into() };
    let key = if prefix && key.is_empty() { "\0" } else { key };
    Ok(pb::RangeRequest {
        key: key.to_owned().into(),
        range_end: end,
        limit,
        serializable: serializable(parsed)?,
        count_only: parsed.is_true("count-only"),
        keys_only: parsed.is_true("keys-only"),
        ..pb::RangeRequest::default()
    })
}

/// Starts a thread that compacts every `interval` until the process exits. Does nothing if
/// `interval` is zero.
fn compact_in_background(session: &Session<'_>, interval: Duration, delta: i64) {
    if interval.is_zero() {
        return;
    }
    let target = session.target.clone();
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(interval);
            if let Err(error) = compact(&target, delta) {
                errln!("compaction failed: {error}");
            }
        }
    });
}

fn compact(target: &Target, delta: i64) -> Result<(), crate::wire::Failure> {
    let mut control = Control::open(target)?;
    let revision = control.revision()?;
    control.compact((revision - delta).max(0), false)
}

fn print_hash(session: &Session<'_>) -> CommandResult {
    let first = session.target.per_endpoint().next().ok_or("no endpoint")?;
    let mut control = Control::open(&first)?;
    let start = Instant::now();
    let hash: pb::HashKvResponse = control.call(Rpc::HashKv, &pb::HashKvRequest::default())?;
    let took = start.elapsed();
    let size = u64::try_from(control.status()?.db_size).unwrap_or_default();
    outln!(
        "HashKV Summary:\n\tHashKV: {}\n\tEndpoint: {}\n\tTime taken to get hashkv: {}\n\tDB \
         size: {}",
        hash.hash,
        session.parsed.text("endpoints"),
        gocompat::format_duration(took),
        gocompat::format_bytes(size)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range_of(line: &str) -> Result<(Bytes, Bytes, i64), String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let parsed = ParsedArgs::parse(RANGE.iter(), &args)?;
        match range_request(&parsed) {
            Ok(request) => Ok((request.key, request.range_end, request.limit)),
            Err(CommandError::Usage(text) | CommandError::Failed(text)) => Err(text),
        }
    }

    #[test]
    fn range_arguments_match_go_benchmark() {
        let table: [(&str, (&str, &str, i64)); 7] = [
            ("a", ("a", "", 0)),
            ("a b --limit 3", ("a", "b", 3)),
            ("a --limit -3", ("a", "", 0)),
            ("a --prefix", ("a", "b", 0)),
            ("a x --prefix", ("a", "b", 0)),
            ("--prefix", ("\0", "\0", 0)),
            ("a --stream --paginate", ("a", "", 0)),
        ];
        for (line, (key, end, limit)) in table {
            assert_eq!(range_of(line), Ok((key.into(), end.into(), limit)), "{line}");
        }
        for line in [
            "",
            "a b c",
            "a --paginate --limit 1",
            "a --keys-only --count-only",
            "a --consistency x",
        ] {
            assert!(range_of(line).is_err(), "{line}");
        }
    }
}
