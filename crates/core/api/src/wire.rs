//! Protobuf decoding by Go's rules, and encoding that stays fast for deeply nested transactions.
//!
//! A Go member keeps the fields of a request that it does not recognize and writes them to the raft
//! log. Every member must then apply that entry, so oxetcd must decode every byte string that Go
//! decodes, with the same result. prost is stricter than Go (`google.golang.org/protobuf`,
//! `internal/impl/decode.go`) in three ways:
//!
//! * prost rejects a known field number with an unexpected wire type. Go treats the field as
//!   unknown.
//! * prost rejects more than 100 nested messages or groups. Go accepts 10,000.
//! * prost rejects field numbers above 2<sup>29</sup> − 1 inside an unknown group. Go accepts them.
//!
//! Whatever prost accepts, Go accepts with the same meaning. The functions of this module therefore
//! try prost first. When prost fails, they remove the unknown fields, guided by the descriptors of
//! `proto/`, and decode the remainder.
//!
//! ```
//! use api::pb::etcdserverpb::PutRequest;
//!
//! // Field 3 (`lease`) is an integer, but arrives as an empty byte string.
//! let put: PutRequest = api::wire::decode(&b"\x0a\x01k\x1a\x00"[..]).unwrap();
//! assert_eq!((&put.key[..], put.lease), (&b"k"[..], 0));
//! ```

mod encode;
mod nested;
mod normalize;
mod schema;

pub use encode::{append_entry, encode, encode_entry};

use crate::pb::etcdserverpb::InternalRaftRequest;
use bytes::{Buf, Bytes};
use normalize::{Rules, normalize};

/// Maximum number of messages nested in one another, including the outermost (Go's
/// `protowire.DefaultRecursionLimit`). Each nested transaction adds two.
pub const DEPTH_MAX: usize = 10_000;

/// Stack size, in bytes, for a thread that handles requests or log entries.
///
/// Encoding, executing and dropping a transaction all recurse once per level of nesting. This size
/// covers [`DEPTH_MAX`] levels in an unoptimized build. It reserves address space only; pages are
/// allocated when they are first used.
pub const STACK_BYTES: usize = 64 << 20;

/// A message that is defined in `proto/`.
pub trait Message: prost::Message + prost::Name + Default + 'static {}

impl<M: prost::Message + prost::Name + Default + 'static> Message for M {}

/// The reason why bytes are not a valid message. The texts are Go's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// A tag, a varint, a length or a group is truncated or invalid.
    Malformed,
    /// A `string` field is not valid UTF-8.
    InvalidUtf8,
    /// Messages are nested more deeply than [`DEPTH_MAX`] allows.
    TooDeep,
}

impl std::fmt::Display for DecodeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            DecodeError::Malformed => "proto: cannot parse invalid wire-format data",
            DecodeError::InvalidUtf8 => "string field contains invalid UTF-8",
            DecodeError::TooDeep => "proto: exceeded maximum recursion depth",
        })
    }
}

impl std::error::Error for DecodeError {}

impl From<prost::DecodeError> for DecodeError {
    fn from(_: prost::DecodeError) -> Self {
        DecodeError::Malformed
    }
}

/// Decodes a request or a response as Go etcd 3.7 does.
///
/// The `bytes` fields of the result may share the memory of a [`Bytes`] input. They never share
/// that of a slice.
///
/// # Errors
/// Returns an error if Go rejects the input. A message of exactly [`DEPTH_MAX`] levels is rejected
/// too, because its log entry would have one more level, and Go members panic when they apply such
/// an entry.
pub fn decode<M: Message>(input: impl Buf + AsRef<[u8]> + Clone) -> Result<M, DecodeError> {
    decode_with_rules(Rules::Client, input)
}

/// Decodes a log entry's request or a backend record that any release of Go etcd may have written.
///
/// Releases before 3.7 use gogo/protobuf, which does not validate strings and is laxer about
/// unknown fields. This function accepts what either library accepts. It replaces each invalid byte
/// of a string with `?`.
///
/// # Errors
/// Returns an error if the input is truncated or invalid, or has more than [`DEPTH_MAX`] levels.
pub fn decode_stored<M: Message>(input: impl Buf + AsRef<[u8]> + Clone) -> Result<M, DecodeError> {
    decode_with_rules(Rules::Stored, input)
}

/// Decodes the request of a normal log entry, as [`decode_stored`] does.
///
/// # Errors
/// Returns an error if [`decode_stored`] does. An entry in the v2 format may decode to a request
/// without a header.
pub fn decode_entry(data: &Bytes) -> Result<InternalRaftRequest, DecodeError> {
    decode_stored(data.clone())
}

fn decode_with_rules<M: Message>(
    rules: Rules,
    input: impl Buf + AsRef<[u8]> + Clone,
) -> Result<M, DecodeError> {
    if let Ok(message) = M::decode(input.clone()) {
        return Ok(message);
    }

    // prost is stricter than Go, so retry without the fields that Go treats as unknown.
    let schema = schema::lookup(&M::full_name());
    let known_fields = normalize(schema, input.as_ref(), rules)?;

    let mut message = M::default();
    nested::merge(&mut message, &known_fields)?;
    Ok(message)
}

#[cfg(test)]
mod tests;
