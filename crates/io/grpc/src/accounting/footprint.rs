//! Estimates how much memory a request needs once it is decoded, without decoding it.
//!
//! Most fields of a decoded request point into the encoded message. Repeated fields are the
//! exception: an empty operation of a Txn is 2 bytes on the wire and well over 100 in memory.

use api::pb::etcdserverpb as pb;
use api::pb::v3lockpb::LockRequest;
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};

/// Estimated bytes per decoded comparison or operation of a Txn. An operation's size is counted
/// twice to cover spare vector capacity and the operation's response.
const TXN_ELEMENT: usize = 2 * size_of::<pb::RequestOp>() + size_of::<pb::Compare>() / 2;
/// Extra elements counted for each nested transaction, because a vector of one element allocates
/// space for four.
const NESTED_TXN_ELEMENTS: usize = 2;
/// Encoded size of the smallest element of a repeated field: a tag and a length.
const ELEMENT_MIN: usize = 2;
/// Field number of `TxnRequest.success`.
const SUCCESS: u32 = 2;
/// Field number of `TxnRequest.failure`, the last field of that message.
const FAILURE: u32 = 3;
/// Field number of `RequestOp.request_txn`.
const REQUEST_TXN: u32 = 4;
/// Bytes of a watcher and its entries in the watch hub's indexes, without its keys.
const WATCHER: usize = 320;
/// Copies of the name of a lock or election while a call joins the queue: its key and both ends of
/// the prefix, and eight more in the encoded transaction.
const NAME_COPIES: usize = 11;
/// Bytes of the task that joins or leaves that queue, and of a request that is too small to count.
const QUEUE_TASK: usize = 6 << 10;

/// Returns the bytes that `message`, a request of the method named `method`, needs in addition to
/// its encoding.
pub(crate) fn decoded_footprint(method: &str, message: &[u8]) -> usize {
    match method {
        "Txn" => scan_txn(message).unwrap_or(message.len() / ELEMENT_MIN) * TXN_ELEMENT,
        "MemberAdd" | "MemberUpdate" => message.len() / ELEMENT_MIN * 2 * size_of::<String>(),
        "Lock" | "Campaign" | "Observe" => name_len(message) * NAME_COPIES + QUEUE_TASK,
        _ => 0,
    }
}

/// Returns the length of the name in a Lock, Campaign or Observe request. All have it as field 1.
fn name_len(message: &[u8]) -> usize {
    LockRequest::decode(message).map_or(message.len(), |request| request.name.len())
}

/// Returns the bytes that the watcher created by `request` holds for its lifetime.
pub fn watcher_footprint(request: &pb::WatchCreateRequest) -> usize {
    // A second index holds the watchers that need previous values.
    let entries = if request.prev_kv { WATCHER * 3 / 2 } else { WATCHER };
    entries + request.key.len() + request.range_end.len() + size_of_val(&request.filters[..])
}

/// Counts the comparisons and operations of an encoded `TxnRequest`, including those of nested
/// transactions.
///
/// Returns `None` for a message that is malformed or contains groups. The caller must then assume
/// the worst case, that the message consists entirely of empty operations.
fn scan_txn(mut message: &[u8]) -> Option<usize> {
    // The unread rest of each enclosing message. Levels alternate between `TxnRequest` and
    // `RequestOp`.
    let mut enclosing = Vec::new();
    let mut elements = 0;

    loop {
        // Return from the nested messages that have been read to their end.
        while message.is_empty() {
            let Some(rest) = enclosing.pop() else { return Some(elements) };
            message = rest;
        }

        let (field, wire_type, payload) = split_off_field(&mut message)?;

        // Every field of a `TxnRequest` is a comparison or an operation.
        let in_txn = enclosing.len() % 2 == 0;
        let is_nested_txn = !in_txn && field == REQUEST_TXN;
        elements += usize::from(in_txn && field <= FAILURE);
        if is_nested_txn {
            elements += NESTED_TXN_ELEMENTS;
        }

        // Descend into operations and nested transactions.
        let is_operation = in_txn && matches!(field, SUCCESS | FAILURE);
        let can_nest = is_operation || is_nested_txn;
        if wire_type == WireType::LengthDelimited && can_nest {
            enclosing.push(message);
            message = payload;
        }
    }
}

/// Removes the first field from `message` and returns its number, wire type and payload. The
/// payload of a varint is empty. Returns `None` for a malformed field or a group.
#[inline]
fn split_off_field<'a>(message: &mut &'a [u8]) -> Option<(u32, WireType, &'a [u8])> {
    let (field, wire_type) = decode_key(message).ok()?;
    let len = match wire_type {
        WireType::Varint => {
            decode_varint(message).ok()?;
            0
        }
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => {
            let len = decode_varint(message).ok()?;
            usize::try_from(len).ok()?
        }
        WireType::StartGroup | WireType::EndGroup => return None,
    };

    let payload = message.split_off(..len)?;
    Some((field, wire_type, payload))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pb::request_op::Request;

    #[test]
    fn name_of_an_election_counts_many_times_but_its_value_does_not() {
        let [name, value] = [100, 5000].map(|len| vec![7; len].into());
        let campaign = api::pb::v3electionpb::CampaignRequest { name, lease: 1, value };

        let footprint = decoded_footprint("Campaign", &campaign.encode_to_vec());
        assert_eq!(footprint, 100 * NAME_COPIES + QUEUE_TASK);
    }

    #[test]
    fn counts_nested_elements_but_not_the_contents_of_values() {
        let put = pb::PutRequest { value: b"\x12\x00".repeat(1000).into(), ..Default::default() };
        let op = |request| pb::RequestOp { request: Some(request) };
        let inner = pb::TxnRequest {
            compare: vec![pb::Compare::default(); 3],
            success: vec![op(Request::RequestPut(put))],
            failure: vec![pb::RequestOp::default(); 2],
        };
        let outer =
            pb::TxnRequest { failure: vec![op(Request::RequestTxn(inner.clone())); 2], ..inner };

        assert_eq!(scan_txn(&outer.encode_to_vec()), Some(6 + 2 * (6 + NESTED_TXN_ELEMENTS)));
    }

    #[test]
    fn a_group_does_not_hide_the_elements_after_it() {
        let message = [&b"\x7b\x7c"[..], &b"\x12\x00".repeat(1000)].concat();
        assert_eq!(pb::TxnRequest::decode(&message[..]).unwrap().success.len(), 1000);
        assert!(decoded_footprint("Txn", &message) >= 1000 * size_of::<pb::RequestOp>());
    }
}
