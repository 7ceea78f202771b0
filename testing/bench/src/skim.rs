//! Extracts only the fields needed for validation from encoded responses, because the load
//! generator must use less CPU than the server.
//!
//! Protobuf fields are read in place, without allocating. A truncated field or an unknown wire type
//! makes the whole response invalid.

/// The value of a protobuf field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    /// A 32-bit or 64-bit fixed-width value. etcd's messages do not use these.
    Other,
}

impl<'a> Value<'a> {
    fn number(self) -> i64 {
        match self {
            Value::Number(number) => number as i64,
            _ => 0,
        }
    }

    fn bytes(self) -> &'a [u8] {
        match self {
            Value::Bytes(bytes) => bytes,
            _ => &[],
        }
    }
}

/// An iterator over the fields of an encoded protobuf message. It yields `Some(None)` for a
/// malformed field.
#[derive(Clone, Debug)]
pub struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    /// Creates an iterator over the fields of `message`.
    pub fn new(message: &'a [u8]) -> Fields<'a> {
        Fields { rest: message }
    }

    #[inline(always)]
    fn varint(&mut self) -> Option<u64> {
        // Fast path for varints of up to three bytes, which covers all tags, most lengths, and the
        // first two million revisions.
        let bits = |byte: &u8, position: u32| u64::from(byte & 0x7f) << (7 * position);
        let (value, rest) = match self.rest {
            [a @ ..0x80, rest @ ..] => (bits(a, 0), rest),
            [a, b @ ..0x80, rest @ ..] => (bits(a, 0) | bits(b, 1), rest),
            [a, b, c @ ..0x80, rest @ ..] => (bits(a, 0) | bits(b, 1) | bits(c, 2), rest),
            _ => return self.long_varint(),
        };
        self.rest = rest;
        Some(value)
    }

    #[inline(always)]
    fn long_varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for (i, byte) in self.rest.iter().enumerate().take(10) {
            value |= u64::from(byte & 0x7f) << (7 * i);
            if byte & 0x80 == 0 {
                self.rest = &self.rest[i + 1..];
                return Some(value);
            }
        }
        None
    }

    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(taken)
    }

    #[inline(always)]
    fn field(&mut self) -> Option<(u32, Value<'a>)> {
        let tag = self.varint()?;
        let value = match tag & 7 {
            0 => Value::Number(self.varint()?),
            2 => {
                let len = usize::try_from(self.varint()?).ok()?;
                Value::Bytes(self.take(len)?)
            }
            wire_type => self.take(fixed_len(wire_type)?).map(|_| Value::Other)?,
        };
        Some((u32::try_from(tag >> 3).ok()?, value))
    }
}

/// Returns the size of a fixed-width wire type, which etcd's messages do not use. Kept out of line
/// so that the hot path needs no jump table.
#[cold]
#[inline(never)]
fn fixed_len(wire_type: u64) -> Option<usize> {
    match wire_type {
        1 => Some(8),
        5 => Some(4),
        _ => None,
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Option<(u32, Value<'a>)>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_none() {
            self.rest = &[];
        }
        Some(field)
    }
}

/// Returns the total length of the complete fields in `prefix`, which is the start of a message.
pub fn complete_fields_len(prefix: &[u8]) -> usize {
    let (mut fields, mut complete) = (Fields::new(prefix), 0);
    while let Some(Some(_)) = fields.next() {
        complete = prefix.len() - fields.rest.len();
    }
    complete
}

/// Returns the encoded length of the first field in `prefix`, or `None` if more bytes are needed or
/// the field is malformed.
pub fn field_len(prefix: &[u8]) -> Option<usize> {
    let mut fields = Fields::new(prefix);
    let value = match fields.varint()? & 7 {
        0 => fields.varint().map(|_| 0)?,
        2 => usize::try_from(fields.varint()?).ok()?,
        wire_type => fixed_len(wire_type)?,
    };
    value.checked_add(prefix.len() - fields.rest.len())
}

/// Returns the revision in the header (field 1) of any etcd response, or `None` if the header is
/// missing or malformed.
pub fn revision(response: &[u8]) -> Option<i64> {
    let (tag, header) = Fields::new(response).next()??;
    if tag == 1 { header_revision(header.bytes()) } else { None }
}

fn header_revision(header: &[u8]) -> Option<i64> {
    let mut revision = 0;
    for field in Fields::new(header) {
        let (tag, value) = field?;
        if tag == 3 {
            revision = value.number();
        }
    }
    Some(revision)
}

/// The fields of a `RangeResponse` that the workloads validate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Range {
    pub revision: i64,
    /// Number of key-value pairs in the response.
    pub kvs: u64,
    /// Number of keys in the requested range.
    pub count: i64,
}

/// Parses a `RangeResponse`. Key-value pairs are only counted.
pub fn range(response: &[u8]) -> Option<Range> {
    let mut summary = Range::default();
    for field in Fields::new(response) {
        match field? {
            (1, header) => summary.revision = header_revision(header.bytes())?,
            (2, _) => summary.kvs += 1,
            (4, count) => summary.count = count.number(),
            _ => {}
        }
    }
    Some(summary)
}

/// A key-value pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pair<'a> {
    pub key: &'a [u8],
    pub mod_revision: i64,
    pub value: &'a [u8],
}

#[inline(always)]
fn pair(kv: &[u8]) -> Option<Pair<'_>> {
    let mut pair = Pair::default();
    for field in Fields::new(kv) {
        match field? {
            (1, key) => pair.key = key.bytes(),
            (3, revision) => pair.mod_revision = revision.number(),
            (5, value) => pair.value = value.bytes(),
            _ => {}
        }
    }
    Some(pair)
}

/// The fields of a `WatchResponse` other than its events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watch<'a> {
    pub revision: i64,
    pub watch_id: i64,
    pub created: bool,
    pub canceled: bool,
    pub compact_revision: i64,
    pub cancel_reason: &'a [u8],
}

/// Parses a `WatchResponse` and calls `event` for each event's key-value pair, in order. The
/// callback also gets the fields parsed so far. These include the watch ID, because fields are
/// encoded in tag order.
pub fn watch<'a>(
    response: &'a [u8],
    mut event: impl FnMut(&Watch<'a>, Pair<'a>),
) -> Option<Watch<'a>> {
    let mut summary = Watch::default();
    for field in Fields::new(response) {
        match field? {
            (1, header) => summary.revision = header_revision(header.bytes())?,
            (2, id) => summary.watch_id = id.number(),
            (3, created) => summary.created = created.number() != 0,
            (4, canceled) => summary.canceled = canceled.number() != 0,
            (5, revision) => summary.compact_revision = revision.number(),
            (6, reason) => summary.cancel_reason = reason.bytes(),
            (11, bytes) => event(&summary, event_pair(bytes.bytes())?),
            _ => {}
        }
    }
    Some(summary)
}

#[inline(always)]
fn event_pair(event: &[u8]) -> Option<Pair<'_>> {
    let mut found = Pair::default();
    for field in Fields::new(event) {
        if let (2, kv) = field? {
            found = pair(kv.bytes())?;
        }
    }
    Some(found)
}

/// The fields of a `TxnResponse` that the workloads validate: the revision, the comparison result,
/// the number of operation responses, and the first range response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Txn<'a> {
    pub revision: i64,
    pub succeeded: bool,
    pub responses: u64,
    /// The first encoded `RangeResponse` among the operation responses.
    pub range: Option<&'a [u8]>,
}

/// Parses a `TxnResponse`. Returns `None` if it is malformed.
pub fn txn(response: &[u8]) -> Option<Txn<'_>> {
    let mut summary = Txn::default();
    for field in Fields::new(response) {
        match field? {
            (1, header) => summary.revision = header_revision(header.bytes())?,
            (2, succeeded) => summary.succeeded = succeeded.number() != 0,
            (3, op) => {
                summary.responses += 1;
                if summary.range.is_none() {
                    summary.range = first_range(op.bytes())?;
                }
            }
            _ => {}
        }
    }
    Some(summary)
}

fn first_range(op: &[u8]) -> Option<Option<&[u8]>> {
    match Fields::new(op).next() {
        None => Some(None),
        Some(field) => field.map(|(tag, range)| (tag == 1).then(|| range.bytes())),
    }
}

/// Parses a `LeaseKeepAliveResponse` and returns the lease ID and the TTL.
pub fn keep_alive(response: &[u8]) -> Option<(i64, i64)> {
    let (mut id, mut ttl) = (0, 0);
    for field in Fields::new(response) {
        match field? {
            (2, value) => id = value.number(),
            (3, value) => ttl = value.number(),
            _ => {}
        }
    }
    Some((id, ttl))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::etcdserverpb as pb;
    use api::pb::mvccpb::{Event, KeyValue};
    use prost::Message;

    fn header(revision: i64) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { cluster_id: 1, member_id: u64::MAX, revision, raft_term: 3 })
    }

    fn kv(key: &'static [u8], mod_revision: i64, value: &'static [u8]) -> KeyValue {
        KeyValue {
            key: key.into(),
            value: value.into(),
            mod_revision,
            create_revision: 1,
            version: 2,
            lease: 0,
        }
    }

    #[test]
    fn parses_range_response() {
        let response = pb::RangeResponse {
            header: header(9),
            kvs: vec![kv(b"a", 4, b"x"), kv(b"b", 7, b"yy")],
            more: true,
            count: 70_000,
        };
        let expected = Range { revision: 9, kvs: 2, count: 70_000 };
        assert_eq!(range(&response.encode_to_vec()), Some(expected));
        assert_eq!(range(&[]), Some(Range::default()));
    }

    #[test]
    fn range_response_splits_at_field_boundary_for_any_prefix() {
        let kvs = vec![kv(b"a", 4, &[7; 200]), kv(b"b", 7, b"yy")];
        let response = pb::RangeResponse { header: header(9), kvs, more: false, count: 70_000 }
            .encode_to_vec();
        for cut in 0..=response.len() {
            let (first, second) = response.split_at(complete_fields_len(&response[..cut]));
            assert_eq!(range(first).unwrap().kvs + range(second).unwrap().kvs, 2, "cut at {cut}");
        }
        assert_eq!(complete_fields_len(&response), response.len());
    }

    #[test]
    fn watch_parser_reports_each_event() {
        let event = |key, revision| Event { kv: Some(kv(key, revision, b"v")), ..Event::default() };
        let response = pb::WatchResponse {
            header: header(12),
            watch_id: 3,
            events: vec![event(b"a", 11), event(b"b", 12)],
            cancel_reason: "gone".to_owned(),
            ..pb::WatchResponse::default()
        };
        let bytes = response.encode_to_vec();
        let mut events = Vec::new();
        let summary =
            watch(&bytes, |_, pair| events.push((pair.key, pair.mod_revision, pair.value)));
        let expected =
            Watch { revision: 12, watch_id: 3, cancel_reason: b"gone", ..Watch::default() };
        assert_eq!(summary, Some(expected));
        assert_eq!(events, [(&b"a"[..], 11, &b"v"[..]), (b"b", 12, b"v")]);
    }

    #[test]
    fn txn_parser_counts_responses_and_finds_range() {
        let inner = pb::RangeResponse { count: 5, ..pb::RangeResponse::default() };
        let op = pb::ResponseOp { response: Some(pb::response_op::Response::ResponseRange(inner)) };
        let response =
            pb::TxnResponse { header: header(8), succeeded: true, responses: vec![op.clone(), op] };
        let bytes = response.encode_to_vec();
        let summary = txn(&bytes).unwrap_or_default();
        assert_eq!((summary.revision, summary.succeeded, summary.responses), (8, true, 2));
        assert_eq!(summary.range.and_then(range).map(|range| range.count), Some(5));
    }

    #[test]
    fn parses_varints_of_every_width() {
        for number in (0..63).flat_map(|bits| [1 << bits, (1 << bits) - 1]).chain([-1]) {
            let response = pb::PutResponse { header: header(number), prev_kv: None };
            assert_eq!(revision(&response.encode_to_vec()), Some(number));
        }
    }

    #[test]
    fn rejects_truncated_responses() {
        let response = pb::RangeResponse {
            header: header(9),
            kvs: vec![kv(b"a", 4, b"x")],
            more: false,
            count: 1,
        };
        let bytes = response.encode_to_vec();
        assert_eq!(revision(&bytes), Some(9));
        assert_eq!(range(&bytes[..bytes.len() - 1]), None);
        assert_eq!(range(&bytes[..20]), None);
        assert_eq!(revision(&[0x0a, 200, 1]), None);
        assert_eq!(range(&[0xff; 12]), None);
    }
}
