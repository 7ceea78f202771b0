//! The `get`, `put`, `del` and `compaction` commands. `txn` reuses their argument parsers.

use crate::output::{Format, Output};
use crate::session::globals::Ctl;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use cli::{Call, Exit, Flag, Kind, Parsed, eprint_line, print_line};
use client::{Client, Error, prefix_end};

use pb::range_request::{SortOrder, SortTarget};
use std::io::Read as _;
use std::time::Duration;

/// Maximum size of a value read from standard input, in bytes. Servers accept far less.
const STDIN_BYTES_MAX: u64 = 1 << 30;
/// Delay before `del a b` deletes a range, which gives the user time to cancel.
pub const RANGE_WARNING_WAIT: Duration = Duration::from_secs(2);

/// Flags of `get`.
pub static GET_FLAGS: &[Flag] = &[
    Flag::new("consistency", Kind::Text, "l", "Linearizable(l) or Serializable(s)")
        .completions(&["l", "s"]),
    Flag::new("order", Kind::Text, "", "Order of results; ASCEND or DESCEND (ASCEND by default)")
        .completions(&["ASCEND", "DESCEND"]),
    Flag::new("sort-by", Kind::Text, "", "Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION")
        .completions(&["CREATE", "KEY", "MODIFY", "VALUE", "VERSION"]),
    Flag::new("limit", Kind::Int, "0", "Maximum number of results"),
    Flag::switch("prefix", "Get keys with matching prefix"),
    Flag::switch(
        "from-key",
        "Get keys that are greater than or equal to the given key using byte compare",
    ),
    Flag::new("rev", Kind::Int, "0", "Specify the kv revision"),
    Flag::switch("keys-only", "Get only the keys"),
    Flag::switch("count-only", "Get only the count"),
    Flag::switch("print-value-only", "Only write values when using the \"simple\" output format"),
    Flag::new("min-create-rev", Kind::Int, "0", "Minimum create revision"),
    Flag::new("max-create-rev", Kind::Int, "0", "Maximum create revision"),
    Flag::new("min-mod-rev", Kind::Int, "0", "Minimum modification revision"),
    Flag::new("max-mod-rev", Kind::Int, "0", "Maximum modification revision"),
    Flag::switch("stream", "Use the RangeStream RPC"),
];
/// Flags of `put`.
pub static PUT_FLAGS: &[Flag] = &[
    Flag::new("lease", Kind::Text, "0", "lease ID (in hexadecimal) to attach to the key"),
    Flag::switch("prev-kv", "return the previous key-value pair before modification"),
    Flag::switch("ignore-value", "updates the key using its current value"),
    Flag::switch("ignore-lease", "updates the key using its current lease"),
];
/// Flags of `del`.
pub static DEL_FLAGS: &[Flag] = &[
    Flag::switch("prefix", "delete keys with matching prefix"),
    Flag::switch("prev-kv", "return deleted key-value pairs"),
    Flag::switch(
        "from-key",
        "delete keys that are greater than or equal to the given key using byte compare",
    ),
    Flag::switch("range", "delete range of keys"),
];
/// Flags of `compaction`.
pub static COMPACTION_FLAGS: &[Flag] = &[Flag::switch(
    "physical",
    "'true' to wait for compaction to physically remove all old revisions",
)];

const BOTH_RANGES: &str = "`--prefix` and `--from-key` cannot be set at the same time, choose one";
const RANGE_AND_END: &str =
    "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";

/// Converts a request error to an exit with code 1.
pub fn rpc_error(e: Error) -> Exit {
    Exit::error(e)
}

/// Returns the key and range end from the arguments, applying `--prefix` and `--from-key`.
fn key_range(parsed: &Parsed) -> Result<(Bytes, Bytes), Exit> {
    let is_prefix = parsed.is_true("prefix");
    let has_range_flag = is_prefix || parsed.is_true("from-key");
    if has_range_flag && parsed.args.len() > 1 {
        return Err(Exit::arguments(RANGE_AND_END));
    }
    parsed.refuse_args_after(2)?;
    if parsed.is_switch_value(1) && !parsed.is_true("range") {
        return Err(Exit::arguments(
            "a boolean after a flag would be the range end; write --FLAG=true or --FLAG=false",
        ));
    }

    let arg = |index: usize| {
        parsed.args.get(index).map(|arg| Bytes::copy_from_slice(arg)).unwrap_or_default()
    };
    let key = arg(0);
    if !has_range_flag {
        return Ok((key, arg(1)));
    }

    // A zero byte is the smallest key. As a range end, it means that there is no upper bound.
    if key.is_empty() {
        Ok((Bytes::from_static(&[0]), Bytes::from_static(&[0])))
    } else if is_prefix {
        Ok((key.clone(), prefix_end(&key)))
    } else {
        Ok((key, Bytes::from_static(&[0])))
    }
}

/// Builds a range request from the arguments of `get`.
///
/// # Errors
/// Exits with code 128 for invalid arguments and 4 for an unsupported flag value.
pub fn range_request(parsed: &Parsed) -> Result<pb::RangeRequest, Exit> {
    if parsed.args.is_empty() {
        return Err(Exit::arguments(
            "get command needs one argument as key and an optional argument as range_end",
        ));
    }
    if parsed.is_true("prefix") && parsed.is_true("from-key") {
        return Err(Exit::arguments(BOTH_RANGES));
    }
    if parsed.is_true("keys-only") && parsed.is_true("count-only") {
        return Err(Exit::arguments(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }

    let serializable = match parsed.text("consistency") {
        "s" => true,
        "l" => false,
        other => {
            return Err(Exit::feature(format!(
                "unknown consistency flag {}",
                gocompat::quote(other)
            )));
        }
    };

    let (key, range_end) = key_range(parsed)?;
    let (order, target) = sort(parsed)?;
    check_revision_bounds(parsed)?;

    let positive = |name: &str| parsed.int(name).max(0);
    Ok(pb::RangeRequest {
        key,
        range_end,
        limit: parsed.int("limit"),
        revision: positive("rev"),
        sort_order: order as i32,
        sort_target: target as i32,
        serializable,
        keys_only: parsed.is_true("keys-only"),
        count_only: parsed.is_true("count-only"),
        min_mod_revision: positive("min-mod-rev"),
        max_mod_revision: positive("max-mod-rev"),
        min_create_revision: positive("min-create-rev"),
        max_create_revision: positive("max-create-rev"),
    })
}

fn sort(parsed: &Parsed) -> Result<(SortOrder, SortTarget), Exit> {
    let order = match parsed.text("order").to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(Exit::feature(format!("bad sort order {}", parsed.text("order")))),
    };

    let target = match parsed.text("sort-by").to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(Exit::feature(format!("bad sort target {}", parsed.text("sort-by")))),
    };

    match (order, target) {
        // The store already returns keys in ascending order.
        (SortOrder::Ascend, SortTarget::Key) => Ok((SortOrder::None, SortTarget::Key)),
        sorted => Ok(sorted),
    }
}

fn check_revision_bounds(parsed: &Parsed) -> Result<(), Exit> {
    for (kind, min_flag, max_flag) in
        [("Create", "min-create-rev", "max-create-rev"), ("Mod", "min-mod-rev", "max-mod-rev")]
    {
        let min = parsed.int(min_flag);
        let max = parsed.int(max_flag);
        if max > 0 && min > max {
            return Err(Exit::feature(format!(
                "getMin{kind}Rev(={min}) > getMax{kind}Rev(={max})"
            )));
        }
    }
    Ok(())
}

/// Runs `get`.
pub fn get(call: &mut Call) -> Result<(), Exit> {
    let request = range_request(&call.parsed)?;

    let ctl = Ctl::open(call)?;
    let client = ctl.timed();
    let outcome = if call.parsed.is_true("stream") {
        ctl.block_on(collect_range_stream(&client, request))
    } else {
        ctl.block_on(client.send(request))
    };
    let response = outcome.map_err(rpc_error)?;

    let mut display = ctl.display;
    if call.parsed.is_true("count-only") && display.format != Format::Fields {
        return Err(Exit::arguments("--count-only is only for `--write-out=fields`"));
    }
    if call.parsed.is_true("print-value-only") {
        if display.format != Format::Simple {
            return Err(Exit::arguments("print-value-only is only for `--write-out=simple`"));
        }
        display.value_only = true;
    }
    display.print(Output::Get(&response))
}

/// Reads a range with the `RangeStream` RPC and merges the streamed partial responses into one. The
/// last of them carries `header`, `count` and `more`.
async fn collect_range_stream(
    client: &Client,
    request: pb::RangeRequest,
) -> Result<pb::RangeResponse, Error> {
    let mut stream = client.range_stream(request).await?;
    let mut merged = pb::RangeResponse::default();

    while let Some(chunk) = stream.next().await? {
        let Some(mut chunk) = chunk.range_response else { continue };
        merged.kvs.append(&mut chunk.kvs);
        merged.header = chunk.header.or(merged.header);
        merged.more |= chunk.more;
        merged.count = merged.count.max(chunk.count);
    }

    Ok(merged)
}

/// Builds a put request from the arguments of `put`. Calls `stdin` for the value if the arguments
/// have none.
///
/// # Errors
/// Exits with code 128 for invalid arguments.
pub fn put_request(
    parsed: &Parsed,
    stdin: impl FnOnce() -> Result<Vec<u8>, Exit>,
) -> Result<pb::PutRequest, Exit> {
    let Some(key) = parsed.args.first() else {
        return Err(Exit::arguments(
            "put command needs 1 argument and input from stdin or 2 arguments",
        ));
    };

    let ignore_value = parsed.is_true("ignore-value");
    if ignore_value && parsed.args.len() > 1 {
        return Err(Exit::arguments(
            "put command needs only 1 argument when 'ignore-value' is set",
        ));
    }

    parsed.refuse_args_after(2)?;
    let value = match parsed.args.get(1) {
        _ if ignore_value => Vec::new(),
        Some(value) => value.clone(),
        None => Some(stdin()?).filter(|value| !value.is_empty()).ok_or_else(|| {
            Exit::arguments("put command needs 1 argument and input from stdin or 2 arguments")
        })?,
    };

    let lease = gocompat::parse_int(parsed.text("lease"), 16)
        .map_err(|e| Exit::arguments(format!("bad lease ID ({e}), expecting ID in Hex")))?;

    Ok(pb::PutRequest {
        key: Bytes::copy_from_slice(key),
        value: value.into(),
        lease,
        prev_kv: parsed.is_true("prev-kv"),
        ignore_value,
        ignore_lease: parsed.is_true("ignore-lease"),
    })
}

fn read_stdin() -> Result<Vec<u8>, Exit> {
    let mut value = Vec::new();
    let length = cli::Stdin.take(STDIN_BYTES_MAX + 1).read_to_end(&mut value).map_err(|e| {
        Exit::arguments(format!("read standard input: {}", gocompat::format_os_error(&e)))
    })?;

    if length as u64 > STDIN_BYTES_MAX {
        return Err(Exit::arguments("the value on standard input is larger than 1 GiB"));
    }
    Ok(value)
}

/// Runs `put`.
pub fn put(call: &mut Call) -> Result<(), Exit> {
    let request = put_request(&call.parsed, read_stdin)?;

    let ctl = Ctl::open(call)?;
    let response = ctl.block_on(ctl.timed().send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::Put(&response))
}

/// Builds a delete request from the arguments of `del`. Given two keys without `--range`, warns and
/// sleeps for `delay`.
///
/// # Errors
/// Exits with code 128 for invalid arguments.
pub fn delete_request(parsed: &Parsed, delay: Duration) -> Result<pb::DeleteRangeRequest, Exit> {
    if parsed.args.is_empty() || parsed.args.len() > 2 {
        return Err(Exit::arguments(
            "del command needs one argument as key and an optional argument as range_end",
        ));
    }

    if parsed.is_true("prefix") && parsed.is_true("from-key") {
        return Err(Exit::arguments(BOTH_RANGES));
    }
    let (key, range_end) = key_range(parsed)?;

    if parsed.args.len() == 2 && !parsed.is_true("range") {
        let from = gocompat::quote(&key);
        let to = gocompat::quote(&range_end);
        eprint_line(format!(
            "Warning: Keys between {from} and {to} will be deleted. Please interrupt the command \
             within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay."
        ));
        std::thread::sleep(delay);
    }

    Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: parsed.is_true("prev-kv") })
}

/// Runs `del`.
pub fn del(call: &mut Call) -> Result<(), Exit> {
    let request = delete_request(&call.parsed, RANGE_WARNING_WAIT)?;

    let ctl = Ctl::open(call)?;
    let response = ctl.block_on(ctl.timed().send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::Del(&response))
}

/// Runs `compaction`.
pub fn compaction(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(Exit::arguments("compaction command needs 1 argument"));
    }
    let revision = gocompat::parse_int(&call.arg(0), 10).map_err(Exit::error)?;
    let physical = call.parsed.is_true("physical");

    let ctl = Ctl::open(call)?;
    let request = pb::CompactionRequest { revision, physical };
    ctl.block_on(ctl.timed().send(request)).map_err(rpc_error)?;
    print_line(format!("compacted revision {revision}"))
}
