//! Schema-independent protobuf mutations. Fields are removed, duplicated, reordered, renumbered or
//! given another wire type. Length-delimited fields are mutated recursively, and their lengths are
//! kept correct.

use crate::mutate::Mutator;

/// Maximum nesting depth at which embedded messages are mutated field by field.
const DEPTH_MAX: usize = 6;

#[derive(Clone, Debug)]
struct Field {
    number: u64,
    value: Value,
}

#[derive(Clone, Debug)]
enum Value {
    Varint(u64),
    Fixed64(Vec<u8>),
    Bytes(Vec<u8>),
    Fixed32(Vec<u8>),
}

/// Returns the message with a few fields mutated, or `None` if `bytes` is not valid protobuf.
pub(crate) fn mutated(bytes: &[u8], mutator: &mut Mutator) -> Option<Vec<u8>> {
    mutate_at_depth(bytes, mutator, 0)
}

fn mutate_at_depth(bytes: &[u8], mutator: &mut Mutator, depth: usize) -> Option<Vec<u8>> {
    let mut fields = parse(bytes)?;
    for _ in 0..=mutator.below(3) {
        mutate_fields(&mut fields, mutator, depth);
    }
    let mut out = Vec::new();
    fields.iter().for_each(|field| encode_field(&mut out, field));
    Some(out)
}

/// Returns a random field number. Most are small, but some are 1000 or more, as in etcd's
/// `InternalRaftRequest`.
fn random_field_number(mutator: &mut Mutator) -> u64 {
    match mutator.below(8) {
        0 => 1000 + mutator.below(400) as u64,
        _ => 1 + mutator.below(32) as u64,
    }
}

fn mutate_fields(fields: &mut Vec<Field>, mutator: &mut Mutator, depth: usize) {
    if fields.is_empty() || mutator.below(8) == 0 {
        let at = mutator.below(fields.len() + 1);
        let number = random_field_number(mutator);
        return fields.insert(at, Field { number, value: random_value(mutator) });
    }
    let at = mutator.below(fields.len());
    match mutator.below(8) {
        0 => drop(fields.remove(at)),
        1 => {
            let copy = fields[at].clone();
            fields.insert(mutator.below(fields.len() + 1), copy);
        }
        2 => {
            let other = mutator.below(fields.len());
            fields.swap(at, other);
        }
        3 => fields[at].number = random_field_number(mutator),
        4 => fields[at].value = random_value(mutator),
        _ => mutate_value(&mut fields[at].value, mutator, depth),
    }
}

fn random_value(mutator: &mut Mutator) -> Value {
    match mutator.below(6) {
        0 => Value::Fixed64(mutator.bytes(8)),
        1 => Value::Fixed32(mutator.bytes(4)),
        2 => {
            let len = mutator.below(20);
            Value::Bytes(mutator.bytes(len))
        }
        3 => Value::Bytes(Vec::new()),
        _ => Value::Varint(mutator.boundary_value()),
    }
}

fn mutate_value(value: &mut Value, mutator: &mut Mutator, depth: usize) {
    match value {
        Value::Varint(n) => {
            *n = if mutator.coin_flip() {
                mutator.boundary_value()
            } else {
                *n ^ (1 << mutator.below(64))
            }
        }
        Value::Fixed64(bytes) | Value::Fixed32(bytes) => {
            let len = bytes.len();
            *bytes = mutator.bytes(len);
        }
        Value::Bytes(bytes) => {
            let nested = (depth < DEPTH_MAX && !bytes.is_empty() && mutator.below(4) != 0)
                .then(|| mutate_at_depth(bytes, mutator, depth + 1))
                .flatten();
            match nested {
                Some(nested) => *bytes = nested,
                None => mutator.mutate_raw(bytes),
            }
        }
    }
}

fn parse(mut bytes: &[u8]) -> Option<Vec<Field>> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let key = varint(&mut bytes)?;
        let value = match key & 7 {
            0 => Value::Varint(varint(&mut bytes)?),
            1 => Value::Fixed64(take(&mut bytes, 8)?),
            2 => {
                let len = usize::try_from(varint(&mut bytes)?).ok()?;
                Value::Bytes(take(&mut bytes, len)?)
            }
            5 => Value::Fixed32(take(&mut bytes, 4)?),
            _ => return None,
        };
        fields.push(Field { number: key >> 3, value });
    }
    Some(fields)
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    prost::encoding::decode_varint(bytes).ok()
}

fn take(bytes: &mut &[u8], len: usize) -> Option<Vec<u8>> {
    let (taken, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(taken.to_vec())
}

fn encode_field(out: &mut Vec<u8>, field: &Field) {
    let key = |kind| field.number << 3 | kind;
    match &field.value {
        Value::Varint(n) => {
            [key(0), *n].iter().for_each(|n| prost::encoding::encode_varint(*n, out))
        }
        Value::Fixed64(bytes) => {
            prost::encoding::encode_varint(key(1), out);
            out.extend_from_slice(bytes);
        }
        Value::Bytes(bytes) => {
            [key(2), bytes.len() as u64]
                .iter()
                .for_each(|n| prost::encoding::encode_varint(*n, out));
            out.extend_from_slice(bytes);
        }
        Value::Fixed32(bytes) => {
            prost::encoding::encode_varint(key(5), out);
            out.extend_from_slice(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};
    use prost::Message as _;

    #[test]
    fn mutated_messages_often_decode_and_rarely_stay_unchanged() {
        let put =
            PutRequest { key: "k".into(), value: "v".into(), lease: 7, ..PutRequest::default() };
        let op = RequestOp { request: Some(Request::RequestPut(put)) };
        let message =
            TxnRequest { success: vec![op.clone(), op], ..TxnRequest::default() }.encode_to_vec();
        let mut mutator = Mutator::new(1);
        let mutated: Vec<_> = (0..1000).filter_map(|_| mutated(&message, &mut mutator)).collect();
        let decodable =
            mutated.iter().filter(|bytes| TxnRequest::decode(&bytes[..]).is_ok()).count();
        let unchanged = mutated.iter().filter(|bytes| **bytes == message).count();
        assert!(
            mutated.len() == 1000 && decodable > 300 && unchanged < 200,
            "{decodable} mutated messages decoded and {unchanged} were unchanged"
        );
    }
}
