//! Fuzzing entry points for the parsers of HTTP requests. Not part of the public API.

use crate::gateway;
use bytes::Bytes;
use prost_reflect::MessageDescriptor;

/// Converts a JSON gateway request to its protobuf encoding, without the length prefix.
///
/// # Errors
/// Fails if the JSON is invalid or `path` is not a known method.
pub fn json_request(path: &str, json: &[u8]) -> Result<Bytes, String> {
    let (kind, _) = gateway::method_descriptors(path).ok_or("no such method")?;
    gateway::decode_request(&kind, json).map(|framed| framed.slice(grpc::handler::PREFIX_LEN..))
}

/// Converts a protobuf request message of the method `path` to JSON.
///
/// # Errors
/// Fails if the message is invalid or `path` is not a known method.
pub fn request_to_json(path: &str, message: &[u8]) -> Result<Vec<u8>, String> {
    let (kind, _) = gateway::method_descriptors(path).ok_or("no such method")?;
    let mut json = Vec::new();
    encode_response(&kind, message, &mut json)?;
    Ok(json)
}

/// Converts a complete protobuf message to JSON and appends it to `out`.
///
/// # Errors
/// Fails if `message` does not match `descriptor`, which cannot happen for the server's own
/// responses.
pub(crate) fn encode_response(
    descriptor: &MessageDescriptor,
    message: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let mut encoder = gateway::JsonEncoder::new(descriptor.clone(), message.len(), out);
    encoder.convert(message, out)?;

    if encoder.is_done() { Ok(()) } else { Err(format!("{} is malformed", descriptor.name())) }
}

/// Splits `body`, delivered in chunks of `chunk_len` bytes, into top-level JSON values.
pub fn json_values(body: &[u8], chunk_len: usize) -> Vec<Bytes> {
    let mut scanner = gateway::Scanner::default();
    let mut buffer = Vec::new();
    let mut values = Vec::new();

    for chunk in body.chunks(chunk_len.max(1)) {
        buffer.extend_from_slice(chunk);
        while let Some(end) = scanner.scan(&buffer) {
            let rest = buffer.split_off(end);
            let value = std::mem::replace(&mut buffer, rest);
            values.push(value.into());
            scanner = gateway::Scanner::default();
        }
    }
    values
}

/// Parses a `/debug/pprof/symbol` request, and returns whether it contains addresses.
#[cfg(feature = "pprof")]
pub fn symbol_addresses(query: &str) -> bool {
    crate::debug::pprof::addresses(query).count() > 0
}
