//! Decodes transactions that are nested more deeply than prost allows.
//!
//! prost's limit can be switched off only for the whole program, which would let any input overflow
//! the stack. Instead, this module follows the few fields through which messages contain themselves
//! and gives every other field to prost. The input must come from [`super::normalize`], which has
//! checked the wire types and bounded the depth.

use super::DecodeError;
use super::normalize::{Field, Rules};
use crate::pb::etcdserverpb::{
    InternalRaftRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse, request_op, response_op,
};
use std::any::Any;

/// Merges the fields of `input` into `message`.
pub fn merge<M: super::Message>(message: &mut M, input: &[u8]) -> Result<(), DecodeError> {
    let any: &mut dyn Any = message;
    if let Some(entry) = any.downcast_mut::<InternalRaftRequest>() {
        merge_recursive(entry, input)
    } else if let Some(request) = any.downcast_mut::<TxnRequest>() {
        merge_recursive(request, input)
    } else if let Some(response) = any.downcast_mut::<TxnResponse>() {
        merge_recursive(response, input)
    } else {
        Ok(message.merge(input)?)
    }
}

fn merge_recursive(message: &mut dyn Recursive, mut input: &[u8]) -> Result<(), DecodeError> {
    while !input.is_empty() {
        let Field { number, value, .. } = Field::parse(input, Rules::Stored)?;
        let (field, rest) = input.split_at(value.end);

        match message.child(number) {
            Some(child) => merge_recursive(child, &field[value])?,
            None => message.merge_fields(field)?,
        }
        input = rest;
    }

    Ok(())
}

/// A message that can contain transactions to any depth.
trait Recursive: MergeFields {
    /// Returns the submessage into which field `number` must be decoded, creating it if needed.
    /// Returns `None` if the field cannot contain a transaction, so that prost can decode it.
    fn child(&mut self, number: u64) -> Option<&mut dyn Recursive>;
}

/// [`prost::Message::merge`] in a form that a trait object can have.
trait MergeFields {
    fn merge_fields(&mut self, input: &[u8]) -> Result<(), prost::DecodeError>;
}

impl<M: prost::Message> MergeFields for M {
    fn merge_fields(&mut self, input: &[u8]) -> Result<(), prost::DecodeError> {
        self.merge(input)
    }
}

impl Recursive for InternalRaftRequest {
    fn child(&mut self, number: u64) -> Option<&mut dyn Recursive> {
        match number {
            6 => Some(self.txn.get_or_insert_default()),
            _ => None,
        }
    }
}

impl Recursive for TxnRequest {
    fn child(&mut self, number: u64) -> Option<&mut dyn Recursive> {
        match number {
            2 => Some(self.success.push_mut(RequestOp::default())),
            3 => Some(self.failure.push_mut(RequestOp::default())),
            _ => None,
        }
    }
}

impl Recursive for RequestOp {
    fn child(&mut self, number: u64) -> Option<&mut dyn Recursive> {
        use request_op::Request::RequestTxn;
        if number == 4 && !matches!(self.request, Some(RequestTxn(_))) {
            self.request = Some(RequestTxn(TxnRequest::default()));
        }

        match (number, &mut self.request) {
            (4, Some(RequestTxn(txn))) => Some(txn),
            _ => None,
        }
    }
}

impl Recursive for TxnResponse {
    fn child(&mut self, number: u64) -> Option<&mut dyn Recursive> {
        match number {
            3 => Some(self.responses.push_mut(ResponseOp::default())),
            _ => None,
        }
    }
}

impl Recursive for ResponseOp {
    fn child(&mut self, number: u64) -> Option<&mut dyn Recursive> {
        use response_op::Response::ResponseTxn;
        if number == 4 && !matches!(self.response, Some(ResponseTxn(_))) {
            self.response = Some(ResponseTxn(TxnResponse::default()));
        }

        match (number, &mut self.response) {
            (4, Some(ResponseTxn(txn))) => Some(txn),
            _ => None,
        }
    }
}
