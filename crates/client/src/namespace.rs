//! Transparent key prefixing (clientv3's `namespace`).
//!
//! The prefix is added to requests and stripped from responses. An empty key is rejected, as the server would reject it without a namespace, because it would otherwise address the prefix itself.

use crate::error::Error;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use pb::request_op::Request;
use pb::response_op::Response;

/// The `range_end` that selects all keys from the start key onward.
const TO_THE_END: &[u8] = b"\0";

/// A key prefix that is added to requests and stripped from responses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    prefix: Bytes,
}

impl Namespace {
    /// Creates the namespace of the keys that start with `prefix`.
    pub fn new(prefix: impl Into<Bytes>) -> Namespace {
        Namespace { prefix: prefix.into() }
    }

    /// Returns the key prefix.
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    pub(crate) fn below(&self, key: &[u8]) -> Bytes {
        [&self.prefix[..], key].concat().into()
    }

    /// Adds the prefix to a key range. An unbounded range is limited to the end of the namespace.
    pub fn interval(&self, key: &[u8], end: &[u8]) -> (Bytes, Bytes) {
        let end = match end {
            [] => Bytes::new(),
            TO_THE_END => api::recipes::prefix_end(&self.prefix),
            end => self.below(end),
        };
        (self.below(key), end)
    }

    fn enter(&self, key: &mut Bytes, end: &mut Bytes) -> Result<(), Error> {
        if key.is_empty() {
            return Err(Error::of(&api::Error::EmptyKey));
        }
        (*key, *end) = self.interval(key, end);
        Ok(())
    }

    /// Adds the prefix to a range request.
    ///
    /// # Errors
    /// Fails if the key is empty.
    pub fn range(&self, request: &mut pb::RangeRequest) -> Result<(), Error> {
        self.enter(&mut request.key, &mut request.range_end)
    }

    /// Adds the prefix to a put request.
    ///
    /// # Errors
    /// Fails if the key is empty.
    pub fn put(&self, request: &mut pb::PutRequest) -> Result<(), Error> {
        self.enter(&mut request.key, &mut Bytes::new())
    }

    /// Adds the prefix to a delete request.
    ///
    /// # Errors
    /// Fails if the key is empty.
    pub fn delete_range(&self, request: &mut pb::DeleteRangeRequest) -> Result<(), Error> {
        self.enter(&mut request.key, &mut request.range_end)
    }

    /// Adds the prefix to all comparisons and operations of a transaction.
    ///
    /// # Errors
    /// Fails if any key is empty.
    pub fn txn(&self, request: &mut pb::TxnRequest) -> Result<(), Error> {
        for compare in &mut request.compare {
            self.enter(&mut compare.key, &mut compare.range_end)?;
        }
        for operation in request.success.iter_mut().chain(&mut request.failure) {
            match &mut operation.request {
                Some(Request::RequestRange(range)) => self.range(range)?,
                Some(Request::RequestPut(put)) => self.put(put)?,
                Some(Request::RequestDeleteRange(delete)) => self.delete_range(delete)?,
                Some(Request::RequestTxn(txn)) => self.txn(txn)?,
                // The server rejects an empty operation.
                None => {}
            }
        }
        Ok(())
    }

    /// Adds the prefix to a watch request. The range `["", "\0")` covers the whole namespace.
    pub fn watch(&self, request: &mut pb::WatchCreateRequest) {
        (request.key, request.range_end) = self.interval(&request.key, &request.range_end);
    }

    /// Strips the prefix from a key.
    pub fn leave(&self, kv: &mut KeyValue) {
        if kv.key.starts_with(&self.prefix) {
            kv.key = kv.key.slice(self.prefix.len()..);
        }
    }

    fn leave_all<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        kvs.into_iter().for_each(|kv| self.leave(kv));
    }

    /// Strips the prefix from the keys of a range response.
    pub fn ranged(&self, response: &mut pb::RangeResponse) {
        self.leave_all(&mut response.kvs);
    }

    /// Strips the prefix from the keys in one chunk of a streamed range.
    pub fn streamed(&self, response: &mut pb::RangeStreamResponse) {
        response.range_response.iter_mut().for_each(|piece| self.ranged(piece));
    }

    /// Strips the prefix from the previous key-value pair of a put response.
    pub fn put_done(&self, response: &mut pb::PutResponse) {
        self.leave_all(&mut response.prev_kv);
    }

    /// Strips the prefix from the deleted keys of a delete response.
    pub fn deleted(&self, response: &mut pb::DeleteRangeResponse) {
        self.leave_all(&mut response.prev_kvs);
    }

    /// Strips the prefix from all responses of a transaction.
    pub fn txn_done(&self, response: &mut pb::TxnResponse) {
        for done in &mut response.responses {
            match &mut done.response {
                Some(Response::ResponseRange(range)) => self.ranged(range),
                Some(Response::ResponsePut(put)) => self.put_done(put),
                Some(Response::ResponseDeleteRange(delete)) => self.deleted(delete),
                Some(Response::ResponseTxn(txn)) => self.txn_done(txn),
                None => {}
            }
        }
    }

    /// Strips the prefix from the keys of watch events.
    pub fn watched(&self, response: &mut pb::WatchResponse) {
        for event in &mut response.events {
            self.leave_all(&mut event.kv);
            self.leave_all(&mut event.prev_kv);
        }
    }

    /// Drops a lease's attached keys that are outside the namespace, and strips the prefix from the rest.
    pub fn attached(&self, response: &mut pb::LeaseTimeToLiveResponse) {
        response.keys.retain(|key| key.starts_with(&self.prefix));
        for key in &mut response.keys {
            *key = key.slice(self.prefix.len()..);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected ranges match clientv3's `namespace/util_test.go`.
    #[test]
    fn ranges_stay_in_their_namespace() {
        let interval = |prefix: &'static [u8], key: &[u8], end: &[u8]| Namespace::new(prefix).interval(key, end);
        for (prefix, key, end, expected) in [
            (&b"pfx/"[..], &b"a"[..], &b""[..], (&b"pfx/a"[..], &b""[..])),
            (b"pfx/", b"abc", b"def", (b"pfx/abc", b"pfx/def")),
            (b"pfx/", b"abc", b"\0", (b"pfx/abc", b"pfx0")),
            (b"\xff\xff", b"abc", b"\0", (b"\xff\xffabc", b"\0")),
            (b"a\xff", b"", b"\0", (b"a\xff", b"b")),
        ] {
            let (key, end) = interval(prefix, key, end);
            assert_eq!((&key[..], &end[..]), expected);
        }
    }

    #[test]
    fn nothing_in_a_transaction_is_left_out() {
        let space = Namespace::new("p/");
        let put = pb::PutRequest { key: "a".into(), ..Default::default() };
        let get = pb::RangeRequest { key: "b".into(), range_end: "\0".into(), ..Default::default() };
        let operation = |request| pb::RequestOp { request: Some(request) };
        let inner = pb::TxnRequest { failure: vec![operation(Request::RequestRange(get))], ..Default::default() };
        let mut txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: "c".into(), ..Default::default() }],
            success: vec![operation(Request::RequestPut(put)), operation(Request::RequestTxn(inner))],
            failure: Vec::new(),
        };
        space.txn(&mut txn).unwrap();
        assert_eq!(txn.compare[0].key, "p/c");
        let shown = format!("{txn:?}");
        assert!(shown.contains("p/a") && shown.contains("p/b") && shown.contains("p0"), "{shown}");
        let empty = operation(Request::RequestPut(pb::PutRequest::default()));
        let mut refused = pb::TxnRequest { success: vec![empty], ..Default::default() };
        assert!(space.txn(&mut refused).unwrap_err().is(&api::Error::EmptyKey));
    }

    #[test]
    fn answers_lose_the_prefix() {
        let space = Namespace::new("p/");
        let kv = |key: &'static str| KeyValue { key: key.into(), ..Default::default() };
        let mut response = pb::RangeResponse { kvs: vec![kv("p/a"), kv("p/")], ..Default::default() };
        space.ranged(&mut response);
        assert_eq!(response.kvs.iter().map(|kv| &kv.key[..]).collect::<Vec<_>>(), [&b"a"[..], b""]);
        let keys = ["p/a", "q/b", "p"].map(Bytes::from).to_vec();
        let mut attached = pb::LeaseTimeToLiveResponse { keys, ..Default::default() };
        space.attached(&mut attached);
        assert_eq!(attached.keys, ["a"]);
    }
}
