//! Transparent key prefixing (clientv3's `namespace`).
//!
//! The prefix is added to requests and stripped from responses. An empty key is rejected, as the
//! server would reject it without a namespace, because it would otherwise address the prefix
//! itself.

use crate::error::Error;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use pb::request_op::Request;
use pb::response_op::Response;

/// The `range_end` that selects all keys from the start key onward.
const UNBOUNDED_END: &[u8] = b"\0";

/// A key prefix that is added to requests and stripped from responses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    prefix: Bytes,
}

impl Namespace {
    /// The error message with which a proxy refuses a call that would reach beyond its namespace.
    pub const REFUSAL: &str = "grpcproxy: this service is not available in a namespace";

    /// Creates the namespace of the keys that start with `prefix`.
    pub fn new(prefix: impl Into<Bytes>) -> Namespace {
        Namespace { prefix: prefix.into() }
    }

    /// Returns the key prefix.
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    pub(crate) fn prefix_key(&self, key: &[u8]) -> Bytes {
        [&self.prefix[..], key].concat().into()
    }

    /// Adds the prefix to a key range. An unbounded range is limited to the end of the namespace.
    pub fn prefix_interval(&self, key: &[u8], end: &[u8]) -> (Bytes, Bytes) {
        let end = match end {
            [] => Bytes::new(),
            UNBOUNDED_END => api::recipes::prefix_end(&self.prefix),
            end => self.prefix_key(end),
        };
        (self.prefix_key(key), end)
    }

    fn prefix_in_place(&self, key: &mut Bytes, end: &mut Bytes) -> Result<(), Error> {
        if key.is_empty() {
            return Err(Error::from_server_error(&api::Error::EmptyKey));
        }

        (*key, *end) = self.prefix_interval(key, end);
        Ok(())
    }

    /// Adds the prefix to a range request.
    ///
    /// # Errors
    /// Fails if the key is empty.
    pub fn prefix_range(&self, request: &mut pb::RangeRequest) -> Result<(), Error> {
        self.prefix_in_place(&mut request.key, &mut request.range_end)
    }

    /// Adds the prefix to a put request.
    ///
    /// # Errors
    /// Fails if the key is empty.
    pub fn prefix_put(&self, request: &mut pb::PutRequest) -> Result<(), Error> {
        self.prefix_in_place(&mut request.key, &mut Bytes::new())
    }

    /// Adds the prefix to a delete request.
    ///
    /// # Errors
    /// Fails if the key is empty.
    pub fn prefix_delete_range(&self, request: &mut pb::DeleteRangeRequest) -> Result<(), Error> {
        self.prefix_in_place(&mut request.key, &mut request.range_end)
    }

    /// Adds the prefix to all comparisons and operations of a transaction.
    ///
    /// # Errors
    /// Fails if any key is empty.
    pub fn prefix_txn(&self, request: &mut pb::TxnRequest) -> Result<(), Error> {
        for compare in &mut request.compare {
            self.prefix_in_place(&mut compare.key, &mut compare.range_end)?;
        }

        for operation in request.success.iter_mut().chain(&mut request.failure) {
            match &mut operation.request {
                Some(Request::RequestRange(range)) => self.prefix_range(range)?,
                Some(Request::RequestPut(put)) => self.prefix_put(put)?,
                Some(Request::RequestDeleteRange(delete)) => self.prefix_delete_range(delete)?,
                Some(Request::RequestTxn(txn)) => self.prefix_txn(txn)?,
                // The server rejects an empty operation.
                None => {}
            }
        }

        Ok(())
    }

    /// Adds the prefix to a watch request. The range `["", "\0")` covers the whole namespace.
    pub fn prefix_watch(&self, request: &mut pb::WatchCreateRequest) {
        (request.key, request.range_end) = self.prefix_interval(&request.key, &request.range_end);
    }

    /// Strips the prefix from a key.
    pub fn unprefix(&self, kv: &mut KeyValue) {
        if kv.key.starts_with(&self.prefix) {
            kv.key = kv.key.slice(self.prefix.len()..);
        }
    }

    fn unprefix_all<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for kv in kvs {
            self.unprefix(kv);
        }
    }

    /// Strips the prefix from the keys of a range response.
    pub fn unprefix_range(&self, response: &mut pb::RangeResponse) {
        self.unprefix_all(&mut response.kvs);
    }

    /// Strips the namespace prefix from the keys in one message of a `RangeStream` response.
    pub fn unprefix_range_stream(&self, response: &mut pb::RangeStreamResponse) {
        if let Some(chunk) = &mut response.range_response {
            self.unprefix_range(chunk);
        }
    }

    /// Strips the prefix from the previous key-value pair of a put response.
    pub fn unprefix_put(&self, response: &mut pb::PutResponse) {
        self.unprefix_all(&mut response.prev_kv);
    }

    /// Strips the prefix from the deleted keys of a delete response.
    pub fn unprefix_delete_range(&self, response: &mut pb::DeleteRangeResponse) {
        self.unprefix_all(&mut response.prev_kvs);
    }

    /// Strips the prefix from all responses of a transaction.
    pub fn unprefix_txn(&self, response: &mut pb::TxnResponse) {
        for op in &mut response.responses {
            match &mut op.response {
                Some(Response::ResponseRange(range)) => self.unprefix_range(range),
                Some(Response::ResponsePut(put)) => self.unprefix_put(put),
                Some(Response::ResponseDeleteRange(delete)) => self.unprefix_delete_range(delete),
                Some(Response::ResponseTxn(txn)) => self.unprefix_txn(txn),
                None => {}
            }
        }
    }

    /// Strips the prefix from the keys of watch events.
    pub fn unprefix_watch(&self, response: &mut pb::WatchResponse) {
        for event in &mut response.events {
            self.unprefix_all(&mut event.kv);
            self.unprefix_all(&mut event.prev_kv);
        }
    }

    /// Drops a lease's attached keys that are outside the namespace, and strips the prefix from the
    /// rest.
    pub fn unprefix_lease_keys(&self, response: &mut pb::LeaseTimeToLiveResponse) {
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
        let interval = |prefix: &'static [u8], key: &[u8], end: &[u8]| {
            Namespace::new(prefix).prefix_interval(key, end)
        };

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
    fn all_txn_keys_are_prefixed() {
        let namespace = Namespace::new("p/");
        let put = pb::PutRequest { key: "a".into(), ..Default::default() };
        let get =
            pb::RangeRequest { key: "b".into(), range_end: "\0".into(), ..Default::default() };
        let operation = |request| pb::RequestOp { request: Some(request) };
        let inner = pb::TxnRequest {
            failure: vec![operation(Request::RequestRange(get))],
            ..Default::default()
        };
        let mut txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: "c".into(), ..Default::default() }],
            success: vec![
                operation(Request::RequestPut(put)),
                operation(Request::RequestTxn(inner)),
            ],
            failure: Vec::new(),
        };

        namespace.prefix_txn(&mut txn).unwrap();
        assert_eq!(txn.compare[0].key, "p/c");
        let debug = format!("{txn:?}");
        assert!(debug.contains("p/a") && debug.contains("p/b") && debug.contains("p0"), "{debug}");

        let empty = operation(Request::RequestPut(pb::PutRequest::default()));
        let mut invalid = pb::TxnRequest { success: vec![empty], ..Default::default() };
        assert!(namespace.prefix_txn(&mut invalid).unwrap_err().is(&api::Error::EmptyKey));
    }

    #[test]
    fn prefix_is_stripped_from_responses() {
        let namespace = Namespace::new("p/");
        let kv = |key: &'static str| KeyValue { key: key.into(), ..Default::default() };
        let mut response =
            pb::RangeResponse { kvs: vec![kv("p/a"), kv("p/")], ..Default::default() };
        namespace.unprefix_range(&mut response);
        assert_eq!(response.kvs.iter().map(|kv| &kv.key[..]).collect::<Vec<_>>(), [&b"a"[..], b""]);

        let keys = ["p/a", "q/b", "p"].map(Bytes::from).to_vec();
        let mut attached = pb::LeaseTimeToLiveResponse { keys, ..Default::default() };
        namespace.unprefix_lease_keys(&mut attached);
        assert_eq!(attached.keys, ["a"]);
    }
}
