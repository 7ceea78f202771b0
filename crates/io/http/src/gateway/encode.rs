//! Converts an encoded protobuf response to JSON, one nested message at a time.
//!
//! A `DynamicMessage` takes about a kilobyte for each nested message, which for a list of small
//! keys is twenty times the response. Only scalar fields therefore go through one.
//!
//! The input is always one of the server's own responses. It has no map fields, and a field that is
//! not repeated occurs at most once. It is nested as deeply as its request, so the recursion here
//! needs the same large stack as decoding that request.

use api::wire::DEPTH_MAX;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use std::error::Error;
use std::io::Write as _;

/// Estimated bytes of field names and punctuation per message. This is the figure for
/// `mvccpb.KeyValue`, of which large responses consist.
const MESSAGE_OVERHEAD_BYTES: usize = 96;

/// One occurrence of a field in an encoded message.
struct Field<'a> {
    number: u32,
    /// The field, including its protobuf tag.
    encoded: &'a [u8],
}

impl<'a> Field<'a> {
    /// Removes the first field from `message`. Returns `None` at the end, and leaves `message`
    /// unchanged if it is malformed.
    fn take(message: &mut &'a [u8]) -> Option<Field<'a>> {
        if message.is_empty() {
            return None;
        }

        let mut rest = *message;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;

        let encoded = message.split_off(..message.len() - rest.len())?;
        Some(Field { number, encoded })
    }

    /// Returns the message that this field holds.
    fn contents(&self) -> Result<&'a [u8], prost::DecodeError> {
        let mut rest = self.encoded;
        let _key = decode_key(&mut rest)?;
        let _length = decode_varint(&mut rest)?;
        Ok(rest)
    }
}

/// Iterates over the occurrences of field `number` in `message`.
fn occurrences(mut message: &[u8], number: u32) -> impl Iterator<Item = Field<'_>> {
    let fields = std::iter::from_fn(move || Field::take(&mut message));
    fields.filter(move |field| field.number == number)
}

/// Returns whether `message` consists of complete fields.
fn is_well_formed(mut message: &[u8]) -> bool {
    while Field::take(&mut message).is_some() {}
    message.is_empty()
}

fn has_nested_messages(descriptor: &MessageDescriptor) -> bool {
    descriptor.fields().any(|field| matches!(field.kind(), Kind::Message(_)))
}

/// Estimates the size in bytes of the JSON for one of the server's own responses.
pub(crate) fn estimate_json_bytes(descriptor: &MessageDescriptor, message: &[u8]) -> usize {
    let base64_bytes = message.len() / 3 * 4;
    base64_bytes + count_messages(descriptor, message) * MESSAGE_OVERHEAD_BYTES
}

/// Counts `message` and the messages that are nested in it.
fn count_messages(descriptor: &MessageDescriptor, message: &[u8]) -> usize {
    let mut count = 1;
    for field in descriptor.fields() {
        let Kind::Message(nested) = field.kind() else { continue };
        let values = occurrences(message, field.number());

        if has_nested_messages(&nested) {
            let contents = values.filter_map(|value| value.contents().ok());
            count += contents.map(|value| count_messages(&nested, value)).sum::<usize>();
        } else {
            count += values.count();
        }
    }
    count
}

/// Converts an encoded protobuf message to JSON and appends it to `out`.
///
/// # Errors
/// Fails if `message` does not match `descriptor`, which cannot happen for the server's own
/// responses.
pub(crate) fn encode_response(
    descriptor: &MessageDescriptor,
    message: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), String> {
    write_message(descriptor, message, 0, out).map_err(|e| e.to_string())
}

fn write_message(
    descriptor: &MessageDescriptor,
    message: &[u8],
    depth: usize,
    out: &mut Vec<u8>,
) -> Result<(), Box<dyn Error>> {
    if !has_nested_messages(descriptor) {
        return write_scalars(descriptor, message, out);
    }

    if !is_well_formed(message) {
        return Err(format!("{} is malformed", descriptor.name()).into());
    }
    if depth > DEPTH_MAX {
        return Err(format!("{} is nested too deeply", descriptor.name()).into());
    }

    // Each member and element is followed by a comma, which `close` removes from the last one.
    out.push(b'{');
    for field in descriptor.fields() {
        let mut values = occurrences(message, field.number()).peekable();
        let Some(first) = values.peek() else { continue };

        match field.kind() {
            Kind::Message(nested) if field.is_list() => {
                write!(out, "\"{}\":[", field.name())?;
                for value in values {
                    write_message(&nested, value.contents()?, depth + 1, out)?;
                    out.push(b',');
                }
                close(b']', out);
                out.push(b',');
            }
            Kind::Message(nested) => {
                write!(out, "\"{}\":", field.name())?;
                write_message(&nested, first.contents()?, depth + 1, out)?;
                out.push(b',');
            }
            _ => write_scalar_member(descriptor, values, out)?,
        }
    }

    close(b'}', out);
    Ok(())
}

/// Ends an object or an array with `bracket`.
fn close(bracket: u8, out: &mut Vec<u8>) {
    out.pop_if(|last| *last == b',');
    out.push(bracket);
}

/// Writes `"name":value,` for the occurrences of one scalar field, unless it has its default value.
fn write_scalar_member<'a>(
    descriptor: &MessageDescriptor,
    values: impl Iterator<Item = Field<'a>>,
    out: &mut Vec<u8>,
) -> Result<(), Box<dyn Error>> {
    let mut message = Vec::new();
    for value in values {
        message.extend_from_slice(value.encoded);
    }

    let mut object = Vec::new();
    write_scalars(descriptor, &message, &mut object)?;

    let without_braces = &object[1..object.len() - 1];
    if !without_braces.is_empty() {
        out.extend_from_slice(without_braces);
        out.push(b',');
    }
    Ok(())
}

/// Writes the object for a message in which only scalar fields are set.
fn write_scalars(
    descriptor: &MessageDescriptor,
    message: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), Box<dyn Error>> {
    let message = DynamicMessage::decode(descriptor.clone(), message)?;

    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(true)
        .stringify_64_bit_integers(true)
        .use_enum_numbers(false);
    Ok(message.serialize_with_options(&mut serde_json::Serializer::new(out), &options)?)
}
