//! Encodes nested transactions in linear time.
//!
//! prost computes the length of a message again for every message that encloses it, so its cost is
//! the size of a transaction times its depth. This module computes each length once. It produces
//! the same bytes as prost.

use crate::pb::etcdserverpb::{
    InternalRaftRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse, request_op, response_op,
};
use bytes::BufMut;
use prost::Message;
use prost::encoding::{self, WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use std::any::Any;

/// Field number of `InternalRaftRequest.txn`.
const ENTRY_TXN: u32 = 6;
/// Field number of `RequestOp.request_txn` and of `ResponseOp.response_txn`.
const OP_TXN: u32 = 4;

/// Appends `message` to `out`, as [`Message::encode_raw`] does, in time that is linear in its size.
pub fn encode<M: Message + 'static>(message: &M, out: &mut impl BufMut) {
    let any: &dyn Any = message;
    if let Some(request) = any.downcast_ref::<TxnRequest>()
        && has_nested(request)
    {
        write_outermost(request, out);
    } else if let Some(response) = any.downcast_ref::<TxnResponse>()
        && has_nested(response)
    {
        write_outermost(response, out);
    } else {
        message.encode_raw(out);
    }
}

/// Returns the data of the log entry for `request`, in time that is linear in its size.
pub fn encode_entry(request: InternalRaftRequest) -> Vec<u8> {
    let mut out = Vec::with_capacity(request.encoded_len());
    append_entry(request, &mut out);
    out
}

/// Like [`encode_entry`], but appends the data to `out`.
pub fn append_entry(mut request: InternalRaftRequest, out: &mut Vec<u8>) {
    if let Some(txn) = request.txn.take_if(|txn| has_nested(txn)) {
        write_prefix(ENTRY_TXN, txn.encoded_len(), out);
        write_outermost(&txn, out);
    }

    request.encode_raw(out);
}

/// A transaction's request or response.
trait Txn {
    type Op: Message;

    /// Returns a copy of the transaction without its operations. The remaining fields all precede
    /// the operations on the wire, so the copy can be encoded first.
    fn head(&self) -> impl Message;

    /// Returns the operations in wire order, each with its field number.
    fn ops(&self) -> impl Iterator<Item = (u32, &Self::Op)>;

    /// Returns the transaction that the operation holds, if it holds one.
    fn nested(op: &Self::Op) -> Option<&Self>;
}

impl Txn for TxnRequest {
    type Op = RequestOp;

    fn head(&self) -> impl Message {
        TxnRequest { compare: self.compare.clone(), ..TxnRequest::default() }
    }

    fn ops(&self) -> impl Iterator<Item = (u32, &RequestOp)> {
        let success = self.success.iter().map(|op| (2, op));
        let failure = self.failure.iter().map(|op| (3, op));
        success.chain(failure)
    }

    fn nested(op: &RequestOp) -> Option<&TxnRequest> {
        match &op.request {
            Some(request_op::Request::RequestTxn(txn)) => Some(txn),
            _ => None,
        }
    }
}

impl Txn for TxnResponse {
    type Op = ResponseOp;

    fn head(&self) -> impl Message {
        TxnResponse { header: self.header, succeeded: self.succeeded, responses: Vec::new() }
    }

    fn ops(&self) -> impl Iterator<Item = (u32, &ResponseOp)> {
        self.responses.iter().map(|op| (3, op))
    }

    fn nested(op: &ResponseOp) -> Option<&TxnResponse> {
        match &op.response {
            Some(response_op::Response::ResponseTxn(txn)) => Some(txn),
            _ => None,
        }
    }
}

fn has_nested<T: Txn>(txn: &T) -> bool {
    txn.ops().any(|(_, op)| T::nested(op).is_some())
}

fn write_outermost(txn: &impl Txn, out: &mut impl BufMut) {
    let mut lengths = Vec::new();
    measure(txn, &mut lengths);

    // The outermost transaction has no length prefix, so skip its length.
    let mut nested_lengths = lengths.into_iter().skip(1);
    write(txn, &mut nested_lengths, out);
}

/// Returns the encoded length of `txn`. Appends that length to `lengths`, followed by those of the
/// transactions inside.
fn measure<T: Txn>(txn: &T, lengths: &mut Vec<usize>) -> usize {
    let slot = lengths.len();
    lengths.push(txn.head().encoded_len());

    for (number, op) in txn.ops() {
        let op_length = match T::nested(op) {
            Some(nested) => {
                let nested_length = measure(nested, lengths);
                field_length(OP_TXN, nested_length)
            }
            None => op.encoded_len(),
        };
        lengths[slot] += field_length(number, op_length);
    }

    lengths[slot]
}

fn write<T: Txn>(txn: &T, lengths: &mut impl Iterator<Item = usize>, out: &mut impl BufMut) {
    txn.head().encode_raw(out);

    for (number, op) in txn.ops() {
        match T::nested(op) {
            Some(nested) => {
                let length =
                    lengths.next().expect("measure visits the transactions in the same order");

                write_prefix(number, field_length(OP_TXN, length), out);
                write_prefix(OP_TXN, length, out);
                write(nested, lengths, out);
            }
            None => encoding::message::encode(number, op, out),
        }
    }
}

fn field_length(number: u32, value_length: usize) -> usize {
    key_len(number) + encoded_len_varint(value_length as u64) + value_length
}

fn write_prefix(number: u32, value_length: usize, out: &mut impl BufMut) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(value_length as u64, out);
}
