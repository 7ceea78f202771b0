//! Removes the request header fields that grpc-go ignores but the h2 crate rejects.
//!
//! | field | grpc-go | h2 |
//! |---|---|---|
//! | invalid `:authority`: `#initially=[a:1]`, `a:1,b:1`, `/run/etcd.sock` | ignored | reset |
//! | `:scheme` that is missing or invalid | ignored | reset |
//! | `te` other than `trailers` | ignored | reset |
//! | `keep-alive`, `proxy-connection`, `transfer-encoding`, `upgrade` | ignored | reset |
//! | `content-length` that does not match the body | ignored | reset |
//! | invalid field name | reset | closes the connection |
//!
//! Header blocks are compressed with HPACK (RFC 7541), so a field can refer to any earlier request
//! of its connection. [`HeaderFilter`] therefore keeps a copy of the dynamic table. Blocks reach h2
//! unchanged until the first field has to be removed. h2's table differs from the client's after
//! that, so all later fields of the connection are rewritten as literals that do not use the
//! dynamic table.

mod huffman;

use http::uri::{Authority, Scheme};
use http::{HeaderName, HeaderValue};
use std::collections::VecDeque;

/// Maximum size of a request's header list, in bytes. This is grpc-go's default.
pub(crate) const HEADER_LIST_MAX: usize = 16 << 20;

/// Maximum number of bytes that rewriting may add to a header block. Rewriting replaces each
/// one-byte reference to the dynamic table with the whole field, so only a block that repeats
/// references can come near this limit.
const EXPANSION_MAX: usize = 16 * TABLE_MAX;
/// Size of the dynamic table, in bytes. We do not change the default of
/// `SETTINGS_HEADER_TABLE_SIZE`.
const TABLE_MAX: usize = 4096;
/// Bytes that a field counts in addition to its name and value (RFC 7541, section 4.1).
const FIELD_OVERHEAD: usize = 32;
/// `:scheme: http`, as an index into the static table.
const SCHEME_HTTP: u8 = 0x86;
/// A field that makes h2 reset the stream with `PROTOCOL_ERROR` and keep the connection.
const FORBIDDEN_FIELD: &[u8] = b"\x00\x0aconnection\x00";

/// Field names of the static table (RFC 7541, appendix A). The first one has index 1.
#[rustfmt::skip]
const STATIC_NAMES: [&str; 61] = [
    ":authority", ":method", ":method", ":path", ":path", ":scheme", ":scheme", ":status", ":status", ":status",
    ":status", ":status", ":status", ":status", "accept-charset", "accept-encoding", "accept-language", "accept-ranges",
    "accept", "access-control-allow-origin", "age", "allow", "authorization", "cache-control", "content-disposition",
    "content-encoding", "content-language", "content-length", "content-location", "content-range", "content-type",
    "cookie", "date", "etag", "expect", "expires", "from", "host", "if-match", "if-modified-since", "if-none-match",
    "if-range", "if-unmodified-since", "last-modified", "link", "location", "max-forwards", "proxy-authenticate",
    "proxy-authorization", "range", "referer", "refresh", "retry-after", "server", "set-cookie",
    "strict-transport-security", "transfer-encoding", "user-agent", "vary", "via", "www-authenticate",
];

/// The kind of a header field, as far as the filter distinguishes kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Authority,
    Scheme,
    Path,
    Te,
    ContentType,
    ContentLength,
    /// A field that grpc-go ignores but h2 would reject, so the filter removes it.
    Ignored,
    /// A field for which Go resets the stream.
    Malformed,
    Other,
}

impl Kind {
    fn of_name(name: &[u8]) -> Kind {
        match name {
            b":authority" => Kind::Authority,
            b":scheme" => Kind::Scheme,
            b":path" => Kind::Path,
            b"te" => Kind::Te,
            b"content-type" => Kind::ContentType,
            b"content-length" => Kind::ContentLength,
            b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade" => {
                Kind::Ignored
            }
            b":method" | b":status" | b":protocol" | b"grpc-timeout" => Kind::Other,
            _ if HeaderName::from_lowercase(name).is_ok() => Kind::Other,
            _ => Kind::Malformed,
        }
    }

    fn depends_on_value(self) -> bool {
        matches!(self, Kind::Authority | Kind::Scheme | Kind::Te | Kind::ContentType)
    }

    /// Refines the kind of a name by the field's value. `ContentType` remains only for gRPC's
    /// content types.
    fn with_value(self, value: &[u8]) -> Kind {
        match self {
            Kind::Authority if Authority::try_from(value).is_err() => Kind::Ignored,
            Kind::Scheme if !value.is_ascii() || Scheme::try_from(value).is_err() => Kind::Ignored,
            Kind::Te if value != b"trailers" => Kind::Ignored,
            Kind::ContentType if !value.starts_with(b"application/grpc") => Kind::Other,
            Kind::Other
                if value.iter().any(u8::is_ascii_control)
                    && HeaderValue::from_bytes(value).is_err() =>
            {
                Kind::Malformed
            }
            kind => kind,
        }
    }
}

/// The kind and length of a header field name.
#[derive(Clone, Copy, Debug)]
struct Name {
    kind: Kind,
    /// Decoded length in bytes.
    len: usize,
}

/// An entry of the dynamic table.
#[derive(Debug)]
struct Entry {
    name: Name,
    kind: Kind,
    /// Size according to RFC 7541, section 4.1.
    size: usize,
    /// The field, encoded as a literal without indexing. Its strings are encoded as the client sent
    /// them.
    literal: Box<[u8]>,
    /// Offset of the value in `literal`.
    value_offset: usize,
}

/// The result of filtering one header block.
#[derive(Debug)]
pub(crate) struct Filtered {
    /// Approximate decoded size of the header list, in bytes.
    pub size: usize,
    /// The block to give to h2, if it differs from the original.
    pub rewritten: Option<Vec<u8>>,
}

/// Filters the header blocks of one connection. It must see every block, in order.
#[derive(Debug)]
pub(crate) struct HeaderFilter {
    /// The client's dynamic table, newest entry first.
    table: VecDeque<Entry>,
    table_size: usize,
    table_limit: usize,
    /// Whether h2's HPACK dynamic table differs from the client's because a header block was
    /// rewritten. All later blocks must then be rewritten too.
    diverged: bool,
    /// Reused buffer for Huffman decoding.
    scratch: Vec<u8>,
}

impl Default for HeaderFilter {
    fn default() -> HeaderFilter {
        HeaderFilter {
            table: VecDeque::new(),
            table_size: 0,
            table_limit: TABLE_MAX,
            diverged: false,
            scratch: vec![],
        }
    }
}

/// A field of a header block.
struct Field<'a> {
    kind: Kind,
    size: usize,
    /// Concatenated, these encode the field without reference to the dynamic table.
    parts: [&'a [u8]; 3],
    /// The entry that the field adds to the dynamic table.
    entry: Option<Entry>,
}

impl Field<'_> {
    /// Appends the field to a rewritten block, unless it is to be removed.
    ///
    /// A `content-length` goes to `content_lengths` instead. It is dropped only from gRPC requests,
    /// and `content-type` may come later in the block.
    fn rewrite(&self, block: &mut Vec<u8>, content_lengths: &mut Vec<u8>) {
        match self.kind {
            Kind::Ignored => {}
            Kind::Malformed => block.extend_from_slice(FORBIDDEN_FIELD),
            Kind::ContentLength => content_lengths.extend(self.parts.concat()),
            _ => {
                for part in self.parts {
                    block.extend_from_slice(part);
                }
            }
        }
    }
}

impl HeaderFilter {
    /// Filters a complete header block.
    ///
    /// Returns `None` if the block is not valid HPACK, far exceeds [`HEADER_LIST_MAX`] or would
    /// grow by more than [`EXPANSION_MAX`]. The connection must then be closed, because the state
    /// of the client's table is unknown.
    pub fn filter(&mut self, block: &[u8]) -> Option<Filtered> {
        let mut rest = self.apply_size_updates(block)?;

        // `out` stays `None` for as long as the block can reach h2 unchanged.
        let mut out = self.diverged.then(|| Vec::with_capacity(512));
        let first_field_offset = if self.diverged { 0 } else { block.len() - rest.len() };

        // What the fields read so far add up to.
        let mut size = 0;
        let mut has_path = false;
        let mut has_scheme = false;
        let mut is_grpc = false;
        let mut content_lengths = Vec::new();

        let mut scratch = std::mem::take(&mut self.scratch);
        while !rest.is_empty() {
            let before = &block[..block.len() - rest.len()];
            let field = self.decode_field(&mut rest, &mut scratch)?;
            let was_within_limit = size <= HEADER_LIST_MAX;
            size += field.size;
            if was_within_limit && size > HEADER_LIST_MAX {
                metrics::Limit::HeaderSize.report();
            }

            // h2 refuses lists that are only somewhat too large, without closing the connection.
            if size > 2 * HEADER_LIST_MAX {
                return None;
            }

            has_path |= field.kind == Kind::Path;
            has_scheme |= field.kind == Kind::Scheme;
            is_grpc |= field.kind == Kind::ContentType;

            // Rewriting starts with a copy of the fields that came before this one.
            let needs_rewrite =
                matches!(field.kind, Kind::Ignored | Kind::Malformed | Kind::ContentLength);
            if needs_rewrite && out.is_none() {
                out = Some(before.to_vec());
            }
            if let Some(out) = &mut out {
                field.rewrite(out, &mut content_lengths);
                if out.len() + content_lengths.len() > block.len() + EXPANSION_MAX {
                    metrics::Limit::HeaderSize.report();
                    return None;
                }
            }

            if let Some(entry) = field.entry {
                self.add_entry(entry);
            }
        }

        // Keep the buffer for the next block, unless a large field has grown it.
        if scratch.capacity() <= TABLE_MAX {
            self.scratch = scratch;
        }
        self.diverged = out.is_some();

        // Only gRPC requests lose their `content-length`.
        if !is_grpc && let Some(out) = &mut out {
            out.append(&mut content_lengths);
        }

        // h2 resets a request without `:scheme`, which grpc-go accepts.
        if has_path && !has_scheme {
            let out = out.get_or_insert_with(|| block.to_vec());
            out.insert(first_field_offset, SCHEME_HTTP);
        }

        Some(Filtered { size, rewritten: out })
    }

    /// Applies the table size updates (RFC 7541, section 6.3), which precede the first field of
    /// `block`. Returns the fields.
    fn apply_size_updates<'a>(&mut self, mut block: &'a [u8]) -> Option<&'a [u8]> {
        // An update starts with the bits 001, followed by the size.
        while block.first().is_some_and(|first| first & 0xe0 == 0x20) {
            self.table_limit = decode_integer(&mut block, 5).filter(|limit| *limit <= TABLE_MAX)?;
            self.evict();
        }
        Some(block)
    }

    fn add_entry(&mut self, entry: Entry) {
        self.table_size += entry.size;
        self.table.push_front(entry);
        self.evict();
    }

    fn evict(&mut self) {
        while self.table_size > self.table_limit
            && let Some(oldest) = self.table.pop_back()
        {
            self.table_size -= oldest.size;
        }
    }

    /// Decodes the field at the start of `input` (RFC 7541, sections 6.1 and 6.2) and advances
    /// `input` past it.
    fn decode_field<'a, 'b: 'a>(
        &'a self,
        input: &mut &'b [u8],
        scratch: &mut Vec<u8>,
    ) -> Option<Field<'a>> {
        // The leading bits select the representation, and the remaining bits start a table index.
        let start = *input;
        let (is_indexed, adds_entry, prefix_bits) = match start.first()? {
            0x80.. => (true, false, 7),
            0x40.. => (false, true, 6),
            // A table size update is only allowed before the first field.
            0x20.. => return None,
            _ => (false, false, 4),
        };
        let index = decode_integer(input, prefix_bits)?;

        // Find the name. An indexed field has no value of its own, so it is complete at this point.
        let (name, name_parts): (Name, [&[u8]; 2]) = match index {
            // Index 0 means that the name follows as a string.
            0 if is_indexed => return None,
            0 => {
                let string = Literal::split_off(input)?;
                let text = string.text(scratch)?;
                (Name { kind: Kind::of_name(text), len: text.len() }, [&[0], string.encoded])
            }
            // An entry of the static table.
            1..=61 => {
                let name = STATIC_NAMES[index - 1].as_bytes();
                let kind = Kind::of_name(name);
                if is_indexed {
                    // Of the values in the static table, only those of `:scheme` matter here.
                    let kind = if kind == Kind::Scheme { kind } else { kind.with_value(b"") };
                    let parts = [&start[..start.len() - input.len()], &[], &[]];
                    let size = FIELD_OVERHEAD + name.len();
                    return Some(Field { kind, size, parts, entry: None });
                }
                (Name { kind, len: name.len() }, [static_name_reference(index), &[]])
            }
            // An entry of the dynamic table.
            _ => {
                let entry = self.table.get(index - 1 - STATIC_NAMES.len())?;
                if is_indexed {
                    let parts = [&entry.literal[..], &[], &[]];
                    return Some(Field { kind: entry.kind, size: entry.size, parts, entry: None });
                }
                (entry.name, [&entry.literal[..entry.value_offset], &[]])
            }
        };

        // Read the value, and decode it only if its text or exact length matters.
        let value = Literal::split_off(input)?;
        let needs_text = adds_entry || !value.is_huffman || name.kind.depends_on_value();
        let (kind, value_len) = if needs_text {
            let text = value.text(scratch)?;
            (name.kind.with_value(text), text.len())
        } else {
            // Bound the decoded length without decoding: the shortest Huffman code has five bits.
            (name.kind, value.payload.len() * 8 / 5)
        };

        let size = FIELD_OVERHEAD + name.len + value_len;
        let parts = [name_parts[0], name_parts[1], value.encoded];
        let value_offset = parts[0].len() + parts[1].len();
        let entry = adds_entry.then(|| Entry {
            name,
            kind,
            size,
            literal: parts.concat().into(),
            value_offset,
        });
        Some(Field { kind, size, parts, entry })
    }
}

/// Returns the start of a literal without indexing whose name is entry `index` of the static table.
fn static_name_reference(index: usize) -> &'static [u8] {
    static REFERENCES: [[u8; 2]; 62] = {
        let mut references = [[0; 2]; 62];
        let mut index = 0;
        while index < 62 {
            references[index as usize] = if index < 15 { [index, 0] } else { [15, index - 15] };
            index += 1;
        }
        references
    };

    let len = if index < 15 { 1 } else { 2 };
    &REFERENCES[index][..len]
}

/// Decodes an integer with a prefix of `prefix_bits` bits (RFC 7541, section 5.1) and advances
/// `input` past it.
fn decode_integer(input: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let first = *input.split_off_first()?;
    let mut value = usize::from(first) & mask;
    if value < mask {
        return Some(value);
    }

    // Like h2, accept at most four continuation bytes.
    for shift in [0, 7, 14, 21] {
        let byte = *input.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }

    None
}

/// A string literal (RFC 7541, section 5.2).
struct Literal<'a> {
    /// The length prefix and the payload.
    encoded: &'a [u8],
    payload: &'a [u8],
    is_huffman: bool,
}

impl<'a> Literal<'a> {
    fn split_off(input: &mut &'a [u8]) -> Option<Literal<'a>> {
        let start = *input;
        let len = decode_integer(input, 7)?;
        let payload = input.split_off(..len)?;

        Some(Literal {
            encoded: &start[..start.len() - input.len()],
            payload,
            is_huffman: start[0] >= 0x80,
        })
    }

    fn text<'s>(&'s self, scratch: &'s mut Vec<u8>) -> Option<&'s [u8]> {
        if !self.is_huffman {
            return Some(self.payload);
        }

        scratch.clear();
        huffman::decode(self.payload, scratch)?;
        Some(scratch)
    }
}
