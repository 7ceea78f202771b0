//! The read-only `bbolt` subcommands `info`, `buckets`, `check`, `keys`, `get`, `inspect` and
//! `version`.

use super::{format_bytes, open_source, print, text_or_hex};
use crate::pages::{self, RawDb, Root};
use cli::{Call, Exit, Out};

pub fn version(_: &mut Call) -> Result<(), Exit> {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let release = env!("CARGO_PKG_VERSION");

    print([
        format!("bbolt Version: oxetcd {release}"),
        format!("OS/Arch: {}/{arch}", platform::GOOS),
    ])
}

pub fn info(call: &mut Call) -> Result<(), Exit> {
    print([format!("Page Size: {}", open_source(call)?.page_size)])
}

pub fn buckets(call: &mut Call) -> Result<(), Exit> {
    let raw = open_source(call)?;
    let root_bucket = raw.root_bucket().map_err(Exit::error)?;
    let buckets = raw.buckets_in(&root_bucket.root).map_err(Exit::error)?;
    print(buckets.into_iter().map(|(name, _)| name))
}

pub fn check(call: &mut Call) -> Result<(), Exit> {
    let raw = open_source(call)?;
    let from = Some(call.parsed.uint("from-page")).filter(|page| *page != 0);
    let errors = pages::check(&raw, from, text_or_hex).map_err(Exit::error)?;
    if errors.is_empty() {
        return print(["OK"]);
    }

    let count = format!("{} errors found", errors.len());
    print(errors.into_iter().chain([count]))?;
    Err(Exit::error("invalid value"))
}

pub fn keys(call: &mut Call) -> Result<(), Exit> {
    let raw = open_source(call)?;
    let bucket = raw.bucket(&call.args()[1..]).map_err(Exit::error)?;
    let format = call.parsed.text("format");

    let mut out = Out::verbatim();
    // The callback can only fail with a string, so an output error is kept here.
    let mut print_error = None;
    let walked = raw.for_each_element(&bucket.root, &mut |element| {
        let key = format_bytes(element.key, format)?;
        if let Err(exit) = out.line(key) {
            print_error = Some(exit);
            return Err(String::new());
        }
        Ok(())
    });
    if let Err(reason) = walked {
        return Err(print_error.unwrap_or(Exit::error(reason)));
    }

    out.flush()
}

pub fn get(call: &mut Call) -> Result<(), Exit> {
    let Some((key, [_, buckets @ ..])) = call.args().split_last() else {
        return Err(Exit::error("path required"));
    };
    let key = match call.parsed.text("parse-format") {
        "ascii-encoded" => key.clone(),
        "hex" => from_hex(key)?,
        other => return Err(Exit::error(format!("parseBytes: unsupported format: {other}"))),
    };
    if key.is_empty() {
        return Err(Exit::error("key is required: key required"));
    }

    let raw = open_source(call)?;
    let bucket = raw.bucket(buckets).map_err(Exit::error)?;
    let leaf = raw.leaf_for(&bucket.root, &key).map_err(Exit::error)?;
    let found = leaf.find(&key).map_err(Exit::error)?;

    let Some(element) = found.filter(|element| !element.is_bucket) else {
        let quoted = gocompat::quote(&key);
        let hex = super::hex(&key);
        return Err(Exit::error(format!("Error key not found for key: {quoted} hex: \"{hex}\"")));
    };
    let text = format_bytes(element.value, call.parsed.text("format")).map_err(Exit::error)?;
    print([text])
}

fn from_hex(digits: &[u8]) -> Result<Vec<u8>, Exit> {
    let digit = |byte: u8| match (byte as char).to_digit(16) {
        Some(digit) => Ok(digit as u8),
        None => {
            Err(Exit::error(format!("encoding/hex: invalid byte: U+{byte:04X} {:?}", byte as char)))
        }
    };

    if !digits.len().is_multiple_of(2) {
        return Err(Exit::error("encoding/hex: odd length hex string"));
    }
    let decode_pair = |pair: &[u8; 2]| {
        let high = digit(pair[0])?;
        let low = digit(pair[1])?;
        Ok(high << 4 | low)
    };
    digits.as_chunks::<2>().0.iter().map(decode_pair).collect()
}

pub fn inspect(call: &mut Call) -> Result<(), Exit> {
    let raw = open_source(call)?;
    let root_bucket = raw.root_bucket().map_err(Exit::error)?;
    let text = structure(&raw, b"root", &root_bucket.root, 0).map_err(Exit::error)?;
    print([text])
}

/// Maximum bucket nesting depth, which stops cycles in a corrupted file.
const DEPTH_MAX: usize = 64;

/// Renders a bucket and its nested buckets as indented JSON.
fn structure(raw: &RawDb, name: &[u8], root: &Root, depth: usize) -> Result<String, String> {
    if depth > DEPTH_MAX {
        return Err("buckets are nested too deeply; the file may contain a cycle".into());
    }

    let mut pairs = 0;
    raw.for_each_element(root, &mut |element| {
        pairs += u64::from(!element.is_bucket);
        Ok(())
    })?;

    let indent = "    ".repeat(2 * depth);
    let name = gocompat::json_string(&String::from_utf8_lossy(name));
    let mut text = format!("{{\n{indent}    \"name\": {name},\n{indent}    \"keyN\": {pairs}");

    let inner: Result<Vec<_>, String> = raw
        .buckets_in(root)?
        .iter()
        .map(|(name, bucket)| structure(raw, name, &bucket.root, depth + 1))
        .collect();
    let inner = inner?;

    if !inner.is_empty() {
        let inner = inner.join(&format!(",\n{indent}        "));
        text += &format!(",\n{indent}    \"buckets\": [\n{indent}        {inner}\n{indent}    ]");
    }
    Ok(text + &format!("\n{indent}}}"))
}
