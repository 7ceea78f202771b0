//! Rewrites JSON values that Go's protojson accepts and prost-reflect does not: base64 with line
//! breaks (Ruby's `Base64.encode64`, Python's `encodebytes`), and integers that have a fraction or
//! an exponent (`"1.0"`, `1e18`).
//!
//! This runs only for a request that has failed to parse or has such a number. It does not validate
//! the JSON.

use prost_reflect::{Kind, MessageDescriptor};

/// Returns `json`, a request of type `request`, with its base64 and integer values in canonical
/// form, or `None` if nothing changes.
pub(super) fn normalize(request: &MessageDescriptor, json: &[u8]) -> Option<Vec<u8>> {
    // The type of each open object, and of the next value. `None` stands for an unknown field.
    let mut objects: Vec<Option<Kind>> = Vec::new();
    let mut expected = Some(Kind::Message(request.clone()));
    let mut out = Vec::with_capacity(json.len());
    let mut rest = json;

    while let Some(first) = rest.first() {
        let (token, after_token) = rest.split_at(token_length(rest)?);
        rest = after_token;

        // Track the expected type, and normalize each string or number according to it.
        let mut replacement = None;
        match first {
            b'{' => objects.push(expected.take()),
            // The next element of a list has the same type as the one that ends here.
            b'}' => expected = objects.pop()?,
            // A string that is followed by a colon is a key.
            b'"' if rest.trim_ascii_start().starts_with(b":") => {
                expected = field_kind(objects.last()?.as_ref(), token)
            }
            b'"' | b'-' | b'0'..=b'9' => {
                replacement = expected.as_ref().and_then(|kind| normalize_value(kind, token))
            }
            _ => {}
        }

        out.extend_from_slice(replacement.as_deref().unwrap_or(token));
    }

    (out != json).then_some(out)
}

/// Returns the length of the token that starts `json`: a string, a number or any other single byte.
fn token_length(json: &[u8]) -> Option<usize> {
    match json.first()? {
        b'"' => string_length(json),
        b'-' | b'0'..=b'9' => {
            Some(json.iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count())
        }
        _ => Some(1),
    }
}

/// Returns the length of the string at the start of `json`, including its quotes.
fn string_length(json: &[u8]) -> Option<usize> {
    let mut position = 1;
    loop {
        match json.get(position)? {
            b'"' => return Some(position + 1),
            b'\\' => position += 2,
            _ => position += 1,
        }
    }
}

fn field_kind(object: Option<&Kind>, key: &[u8]) -> Option<Kind> {
    let message = object?.as_message()?;
    let name = str::from_utf8(key).ok()?.trim_matches('"');

    message
        .get_field_by_name(name)
        .or_else(|| message.get_field_by_json_name(name))
        .map(|field| field.kind())
}

fn normalize_value(kind: &Kind, token: &[u8]) -> Option<Vec<u8>> {
    let unquoted = || serde_json::from_slice::<String>(token).ok();
    match kind {
        Kind::Bytes => {
            let base64 = unquoted()?.replace(['\r', '\n'], "");
            serde_json::to_vec(&base64).ok()
        }
        Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 => {
            let text = unquoted().or_else(|| String::from_utf8(token.to_vec()).ok())?;
            let integer = exact_integer(&text)?;
            // Quoted, because the parser reads an unquoted integer that is out of range as a float.
            Some(format!("\"{integer}\"").into_bytes())
        }
        _ => None,
    }
}

/// Returns the value of a JSON number without rounding, or `None` if it is malformed, fractional or
/// too large.
fn exact_integer(text: &str) -> Option<i128> {
    text.parse::<serde_json::Number>().ok()?;

    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));

    let digits = [whole, fraction].concat();
    let significant = digits.trim_end_matches('0');
    if matches!(significant, "" | "-") {
        return Some(0);
    }

    // The exponent moves the decimal point. If the point ends up before the last significant
    // digit, the number is fractional.
    let point = whole.len().checked_add_signed(exponent.parse().ok()?)?;
    let zeros = u32::try_from(point.checked_sub(significant.len())?).ok()?;
    let scale = 10_i128.checked_pow(zeros)?;
    significant.parse::<i128>().ok()?.checked_mul(scale)
}
