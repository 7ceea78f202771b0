//! Shortcuts for reading responses.

use crate::pb::{etcdserverpb as pb, mvccpb::KeyValue};
use bytes::Bytes;
use std::borrow::Cow;

macro_rules! revision {
    ($($response:ident),+) => {$(
        impl pb::$response {
            /// Returns the store's revision at the time of this response.
            pub fn revision(&self) -> i64 {
                self.header.map_or(0, |header| header.revision)
            }
        }
    )+};
}

revision!(RangeResponse, PutResponse, DeleteRangeResponse, TxnResponse, WatchResponse);

impl pb::RangeResponse {
    /// Returns the value of the first key, or `None` if no key was found.
    pub fn value(&self) -> Option<&Bytes> {
        self.kvs.first().map(|kv| &kv.value)
    }
}

impl KeyValue {
    /// Returns the key as text. Invalid UTF-8 becomes U+FFFD.
    pub fn key_text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.key)
    }

    /// Returns the value as text. Invalid UTF-8 becomes U+FFFD.
    pub fn value_text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.value)
    }
}

impl pb::SnapshotResponse {
    /// Marks a snapshot that may lack acknowledged writes, because no leader has confirmed it.
    ///
    /// The mark is a header without a term. Go etcd sends no header here, and its clients and its
    /// proxy pass one on.
    pub fn mark_unconfirmed(&mut self, header: pb::ResponseHeader) {
        self.header = Some(pb::ResponseHeader { raft_term: 0, ..header });
    }

    /// Returns the header of a snapshot that is [marked](Self::mark_unconfirmed) as unconfirmed.
    pub fn unconfirmed(&self) -> Option<pb::ResponseHeader> {
        self.header.filter(|header| header.raft_term == 0)
    }
}
