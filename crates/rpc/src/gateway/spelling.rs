//! Rewrites JSON values that Go's protojson accepts and prost-reflect does not: base64 with line breaks (Ruby's
//! `Base64.encode64`, Python's `encodebytes`), and integers that are quoted and have a fraction or an exponent (`"1.0"`).
//!
//! This runs only after a request has failed to parse. It does not validate the JSON.

use prost_reflect::{Kind, MessageDescriptor};

/// Returns `json`, a request of type `request`, with those values respelled, or `None` if it has none.
pub(super) fn normalize(request: &MessageDescriptor, json: &[u8]) -> Option<Vec<u8>> {
    // The type of each open object, and of the next value. `None` stands for an unknown field.
    let mut objects: Vec<Option<Kind>> = Vec::new();
    let mut expected = Some(Kind::Message(request.clone()));
    let mut out = Vec::with_capacity(json.len());
    let mut rest = json;
    while let Some(first) = rest.first() {
        let token;
        (token, rest) = rest.split_at(if *first == b'"' { string_length(rest)? } else { 1 });
        let mut replacement = None;
        match first {
            b'{' => objects.push(expected.take()),
            // The next element of a list has the same type as the one that ends here.
            b'}' => expected = objects.pop()?,
            b'"' if rest.trim_ascii_start().starts_with(b":") => expected = field_kind(objects.last()?.as_ref(), token),
            b'"' => replacement = expected.as_ref().and_then(|kind| respell(kind, token)),
            _ => {}
        }
        out.extend_from_slice(replacement.as_deref().unwrap_or(token));
    }
    (out != json).then_some(out)
}

/// Returns the length of the string at the start of `json`, including its quotes.
fn string_length(json: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        match json.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

fn field_kind(object: Option<&Kind>, key: &[u8]) -> Option<Kind> {
    let (message, name) = (object?.as_message()?, str::from_utf8(key).ok()?.trim_matches('"'));
    message.get_field_by_name(name).or_else(|| message.get_field_by_json_name(name)).map(|field| field.kind())
}

fn respell(kind: &Kind, string: &[u8]) -> Option<Vec<u8>> {
    /// Larger integers would be rounded on their way through `f64`.
    const EXACT_MAX: f64 = (1u64 << 53) as f64;
    let text: String = serde_json::from_slice(string).ok()?;
    match kind {
        Kind::Bytes => serde_json::to_vec(&text.replace(['\r', '\n'], "")).ok(),
        Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 => {
            let number: f64 = text.parse().ok()?;
            (number.fract() == 0.0 && number.abs() < EXACT_MAX).then(|| (number as i64).to_string().into_bytes())
        }
        _ => None,
    }
}
