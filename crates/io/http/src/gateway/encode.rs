//! Converts an encoded protobuf response to JSON as it arrives, one field at a time.
//!
//! A `DynamicMessage` takes about a kilobyte for each nested message, which for a list of small
//! keys is twenty times the response. Only scalar fields therefore go through one.
//!
//! The input is always one of the server's own responses. It has no map fields, the elements of a
//! repeated field are adjacent, and any other field occurs at most once.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};
use std::error::Error;
use std::io::Write as _;

/// Converts one message. It keeps none of the input or the output.
pub(crate) struct JsonEncoder {
    /// The objects that have not been closed, outermost first.
    open: Vec<Object>,
    /// Number of bytes that have been converted.
    position: usize,
}

/// A message whose JSON object is being written.
struct Object {
    descriptor: MessageDescriptor,
    /// The position at which the message ends.
    end: usize,
    last_field: Option<FieldDescriptor>,
}

impl Object {
    /// Writes what precedes a value of `field`.
    fn begin_value(&mut self, field: &FieldDescriptor, out: &mut Vec<u8>) -> std::io::Result<()> {
        match &self.last_field {
            Some(last) if last.number() == field.number() => return write!(out, ","),
            Some(last) if last.is_list() => write!(out, "],")?,
            Some(_) => write!(out, ",")?,
            None => {}
        }

        self.last_field = Some(field.clone());
        write!(out, "\"{}\":{}", field.name(), if field.is_list() { "[" } else { "" })
    }

    /// Writes one occurrence of a scalar field, unless it has its default value.
    fn write_scalar(
        &mut self,
        field: &FieldDescriptor,
        encoded: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Box<dyn Error>> {
        let mut json = Vec::new();
        write_scalars(&self.descriptor, encoded, &mut json)?;

        // Take the value out of `{"name":value}` or `{"name":[value]}`.
        let Some(colon) = json.iter().position(|byte| *byte == b':') else { return Ok(()) };
        let delimiters = 1 + usize::from(field.is_list());
        self.begin_value(field, out)?;
        out.extend_from_slice(&json[colon + delimiters..json.len() - delimiters]);
        Ok(())
    }
}

impl JsonEncoder {
    /// Begins to convert a message of `len` bytes into `out`.
    pub fn new(descriptor: MessageDescriptor, len: usize, out: &mut Vec<u8>) -> JsonEncoder {
        out.push(b'{');
        JsonEncoder { open: vec![Object { descriptor, end: len, last_field: None }], position: 0 }
    }

    /// Returns whether the whole message has been converted.
    pub fn is_done(&self) -> bool {
        self.open.is_empty()
    }

    /// Converts the complete fields at the start of `input`, and returns their size in bytes.
    ///
    /// # Errors
    /// Fails if the input does not match the descriptor.
    pub fn convert(&mut self, input: &[u8], out: &mut Vec<u8>) -> Result<usize, String> {
        let start = self.position;
        loop {
            while let Some(object) = self.open.pop_if(|object| object.end == self.position) {
                let is_in_list = object.last_field.is_some_and(|field| field.is_list());
                out.extend_from_slice(if is_in_list { b"]}" } else { b"}" });
            }

            let converted = self.position - start;
            match self.convert_field(&input[converted..], out).map_err(|e| e.to_string())? {
                Some(len) => self.position += len,
                None => return Ok(converted),
            }
        }
    }

    /// Converts or enters the first field of `input`. Returns the number of bytes that it has
    /// consumed, or `None` if it needs more.
    fn convert_field(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<usize>, Box<dyn Error>> {
        let Some(object) = self.open.last_mut() else { return Ok(None) };
        let Some((number, contents)) = locate_field(input) else { return Ok(None) };
        let field = object.descriptor.get_field(number).ok_or("unknown field")?;

        match (field.kind(), input.get(..contents.end)) {
            (Kind::Message(descriptor), _) if has_nested_messages(&descriptor) => {
                object.begin_value(&field, out)?;
                out.push(b'{');

                let end = self.position + contents.end;
                self.open.push(Object { descriptor, end, last_field: None });
                return Ok(Some(contents.start));
            }
            (_, None) => return Ok(None),
            (Kind::Message(descriptor), Some(encoded)) => {
                object.begin_value(&field, out)?;
                write_scalars(&descriptor, &encoded[contents.start..], out)?;
            }
            (_, Some(encoded)) => object.write_scalar(&field, encoded, out)?,
        }
        Ok(Some(contents.end))
    }
}

/// Returns the number of the first field and the position of its contents, which may extend past
/// `input`. Returns `None` if too little of the field has arrived.
fn locate_field(input: &[u8]) -> Option<(u32, std::ops::Range<usize>)> {
    let mut rest = input;
    let (number, wire_type) = decode_key(&mut rest).ok()?;

    let len = if wire_type == WireType::LengthDelimited {
        u32::try_from(decode_varint(&mut rest).ok()?).ok()? as usize
    } else {
        let mut after = rest;
        skip_field(wire_type, number, &mut after, DecodeContext::default()).ok()?;
        rest.len() - after.len()
    };

    let start = input.len() - rest.len();
    Some((number, start..start + len))
}

fn has_nested_messages(descriptor: &MessageDescriptor) -> bool {
    descriptor.fields().any(|field| matches!(field.kind(), Kind::Message(_)))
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
