//! Removes from an encoded message the fields that Go treats as unknown. Nothing in this module
//! recurses.

use super::schema::{self, FieldType, Schema};
use super::{DEPTH_MAX, DecodeError};
use std::ops::Range;

const VARINT: u64 = 0;
const FIXED64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const START_GROUP: u64 = 3;
const END_GROUP: u64 = 4;
const FIXED32: u64 = 5;

/// Largest field number in a message (`protowire.MaxValidNumber`).
const NUMBER_MAX: u64 = (1 << 29) - 1;
/// Largest field number inside an unknown group (`protowire.DecodeTag`).
const NUMBER_IN_GROUP_MAX: u64 = (1 << 31) - 1;

/// Selects how strictly protobuf input is validated, depending on where it comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    /// Accepts the inputs that Go etcd 3.7 accepts from a client.
    Client,
    /// Accepts anything that any Go etcd release may have stored. gogo/protobuf does not validate
    /// strings, the last byte of a varint, or the field numbers of unknown fields and groups.
    Stored,
}

/// The tag and location of one encoded protobuf field. Offsets are relative to the start of its
/// tag.
#[derive(Debug)]
pub struct Field {
    pub number: u64,
    wire_type: u64,
    /// Offset of the first byte after the tag.
    tag_end: usize,
    /// Byte range of the field's value, without its length prefix. The field ends where the value
    /// ends.
    pub value: Range<usize>,
}

impl Field {
    /// Parses the field at the start of `input`.
    pub fn parse(input: &[u8], rules: Rules) -> Result<Field, DecodeError> {
        let mut reader = Reader { input, at: 0, rules };
        let (number, wire_type) = reader.tag(NUMBER_MAX)?;
        let tag_end = reader.at;

        let start = match wire_type {
            START_GROUP => {
                reader.skip_group(number)?;
                tag_end
            }
            _ => reader.skip_value(wire_type)?,
        };

        Ok(Field { number, wire_type, tag_end, value: start..reader.at })
    }
}

struct Reader<'a> {
    input: &'a [u8],
    at: usize,
    rules: Rules,
}

impl Reader<'_> {
    /// Fails if `condition` is false for client input. Stored input always passes, because Go etcd
    /// releases before 3.7 did not make these checks.
    fn require(&self, condition: bool) -> Result<(), DecodeError> {
        if condition || self.rules == Rules::Stored { Ok(()) } else { Err(DecodeError::Malformed) }
    }

    fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0;
        for (position, byte) in self.input[self.at..].iter().take(10).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * position);

            if *byte < 0x80 {
                // The tenth byte may hold only the 64th bit.
                self.require(position < 9 || *byte <= 1)?;
                self.at += position + 1;
                return Ok(value);
            }
        }

        Err(DecodeError::Malformed)
    }

    /// Reads a tag. Returns its field number and its wire type.
    fn tag(&mut self, number_max: u64) -> Result<(u64, u64), DecodeError> {
        let tag = self.varint()?;
        let number = tag >> 3;
        let wire_type = tag & 7;

        self.require((1..=number_max).contains(&number))?;
        Ok((number, wire_type))
    }

    /// Skips a value that is not a group. Returns the offset at which it starts, after any length
    /// prefix.
    fn skip_value(&mut self, wire_type: u64) -> Result<usize, DecodeError> {
        let length = match wire_type {
            VARINT => {
                let start = self.at;
                self.varint()?;
                return Ok(start);
            }
            FIXED64 => 8,
            FIXED32 => 4,
            LENGTH_DELIMITED => self.varint()?,
            _ => return Err(DecodeError::Malformed),
        };

        let start = self.at;
        let length = usize::try_from(length).map_err(|_| DecodeError::Malformed)?;
        if length > self.input.len() - start {
            return Err(DecodeError::Malformed);
        }

        self.at += length;
        Ok(start)
    }

    /// Skips the rest of a group whose start tag has been read (`protowire.ConsumeFieldValue`).
    fn skip_group(&mut self, number: u64) -> Result<(), DecodeError> {
        let mut open = vec![number];
        while let Some(&innermost) = open.last() {
            match self.tag(NUMBER_IN_GROUP_MAX)? {
                (number, START_GROUP) => {
                    self.require(open.len() <= DEPTH_MAX)?;
                    open.push(number);
                }
                (number, END_GROUP) => {
                    self.require(number == innermost)?;
                    open.pop();
                }
                (_, wire_type) => {
                    self.skip_value(wire_type)?;
                }
            }
        }

        Ok(())
    }
}

/// A message, possibly nested, that `normalize` has started to copy to its output but not finished.
struct OpenMessage {
    schema: &'static Schema,
    /// Offset in the input at which the message ends.
    end: usize,
    /// Position of the message's length prefix in the output. Empty for the outermost message.
    prefix: Range<usize>,
}

/// Returns a copy of `input` that has only known fields with the expected wire types. The copy is
/// never longer.
pub fn normalize(
    schema: &'static Schema,
    input: &[u8],
    rules: Rules,
) -> Result<Vec<u8>, DecodeError> {
    let depth_max = match rules {
        // Reserve one level of nesting, because the log entry will wrap the request in an
        // `InternalRaftRequest`.
        Rules::Client => DEPTH_MAX - 1,
        Rules::Stored => DEPTH_MAX,
    };

    let mut output = Vec::with_capacity(input.len());
    let mut open = vec![OpenMessage { schema, end: input.len(), prefix: 0..0 }];
    let mut offset = 0;

    while let Some(message) = open.last() {
        let rest = &input[offset..message.end];
        if rest.is_empty() {
            // The message is complete, so its length without the unknown fields is now known.
            let length = output.len() - message.prefix.end;
            write_padded_varint(length, &mut output[message.prefix.clone()]);
            open.pop();
            continue;
        }

        let Field { number, wire_type, tag_end, value } = Field::parse(rest, rules)?;
        match (message.schema.get(&number), wire_type) {
            (Some(FieldType::Message(name)), LENGTH_DELIMITED) => {
                if open.len() == depth_max {
                    return Err(DecodeError::TooDeep);
                }

                // Copy only the tag and the length prefix, and continue with the message's fields.
                let prefix = output.len() + tag_end..output.len() + value.start;
                output.extend_from_slice(&rest[..value.start]);
                open.push(OpenMessage {
                    schema: schema::lookup(name),
                    end: offset + value.end,
                    prefix,
                });
                offset += value.start;
                continue;
            }
            (Some(FieldType::String), LENGTH_DELIMITED) => {
                output.extend_from_slice(&rest[..value.start]);
                copy_string(&rest[value.clone()], rules, &mut output)?;
            }
            (Some(FieldType::Bytes | FieldType::RepeatedVarint), LENGTH_DELIMITED)
            | (Some(FieldType::Varint | FieldType::RepeatedVarint), VARINT) => {
                output.extend_from_slice(&rest[..value.end]);
            }
            _ => {}
        }

        offset += value.end;
    }

    Ok(output)
}

fn copy_string(string: &[u8], rules: Rules, output: &mut Vec<u8>) -> Result<(), DecodeError> {
    for chunk in string.utf8_chunks() {
        if rules == Rules::Client && !chunk.invalid().is_empty() {
            return Err(DecodeError::InvalidUtf8);
        }

        output.extend_from_slice(chunk.valid().as_bytes());
        output.extend(chunk.invalid().iter().map(|_| b'?'));
    }

    Ok(())
}

/// Overwrites the length prefix `slot` with `value`, as a varint padded to the same width. The
/// value always fits, because removing unknown fields only shrinks a message.
fn write_padded_varint(mut value: usize, slot: &mut [u8]) {
    let width = slot.len();
    for (position, byte) in slot.iter_mut().enumerate() {
        let continuation_bit = if position + 1 < width { 0x80 } else { 0 };
        *byte = (value & 0x7f) as u8 | continuation_bit;
        value >>= 7;
    }
}
