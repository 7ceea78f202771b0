//! Event lists shared by many watchers. Each list is encoded once, regardless of how many streams
//! and watchers receive it.

use api::pb::etcdserverpb as pb;
use api::pb::mvccpb;
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::message;
use std::sync::{Arc, OnceLock};

/// The events of one revision or one history read, filtered for a watcher.
#[derive(Debug)]
pub struct Events {
    /// The events as messages. Live events start in this form, which shares their keys and values.
    /// For events read from history it is decoded from `encoded` on first use.
    list: OnceLock<Vec<mvccpb::Event>>,
    /// The events as protobuf. Events read from history start in this form, so that dropping them
    /// does not free thousands of allocations. For live events it is encoded from `list` on first
    /// use.
    encoded: OnceLock<Bytes>,
    len: usize,
    bytes: usize,
}

/// Protobuf field number of `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;

/// Encodes events incrementally into one buffer.
#[derive(Default)]
pub(super) struct Encoder {
    out: Vec<u8>,
    len: usize,
    /// The length of `out` and the number of events at the last [`Encoder::mark`].
    mark: (usize, usize),
}

impl Encoder {
    pub fn with_capacity(bytes: usize) -> Encoder {
        Encoder { out: Vec::with_capacity(bytes), ..Encoder::default() }
    }

    pub fn mark(&mut self) {
        self.mark = (self.out.len(), self.len);
    }

    /// Removes the events that were pushed since the last [`Encoder::mark`].
    pub fn truncate_to_mark(&mut self) {
        let (bytes, len) = self.mark;
        self.out.truncate(bytes);
        self.len = len;
    }

    pub fn push(&mut self, event: &mvccpb::Event) {
        message::encode(EVENTS_FIELD, event, &mut self.out);
        self.len += 1;
    }

    pub fn finish(mut self) -> Arc<Events> {
        self.out.shrink_to_fit();
        Arc::new(Events {
            len: self.len,
            bytes: self.out.len(),
            list: OnceLock::new(),
            encoded: Bytes::from(self.out).into(),
        })
    }
}

/// Returns the memory used by the events, including keys and values, in bytes.
fn memory_bytes(events: &[mvccpb::Event]) -> usize {
    let kv = |kv: &mvccpb::KeyValue| kv.key.len() + kv.value.len();
    let event = |e: &mvccpb::Event| {
        size_of::<mvccpb::Event>() + e.kv.as_ref().map_or(0, kv) + e.prev_kv.as_ref().map_or(0, kv)
    };
    events.iter().map(event).sum()
}

impl Events {
    pub(super) fn new(list: Vec<mvccpb::Event>) -> Arc<Events> {
        Arc::new(Events {
            bytes: memory_bytes(&list),
            len: list.len(),
            list: list.into(),
            encoded: OnceLock::new(),
        })
    }

    pub(super) fn to_vec(&self) -> Vec<mvccpb::Event> {
        let decode = || {
            pb::WatchResponse::decode(self.encoded().clone())
                .expect("events encoded by this module must decode")
                .events
        };
        self.list.get_or_init(decode).clone()
    }

    /// Returns the memory used by the events, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the memory used by the events in bytes, excluding keys and values, which may be
    /// shared.
    pub(super) fn list_bytes(&self) -> usize {
        self.len * size_of::<mvccpb::Event>()
    }

    /// Returns about the size of the keys and values: [`Events::bytes`] without the list.
    pub(super) fn data_bytes(&self) -> usize {
        self.bytes.saturating_sub(self.list_bytes())
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the encoded `events` field, which is the last field of a `WatchResponse`.
    pub fn encoded(&self) -> &Bytes {
        self.encoded.get_or_init(|| {
            let list = self.list.get().expect("either the list or the encoded form is set");
            let mut out = Vec::with_capacity(message::encoded_len_repeated(EVENTS_FIELD, list));
            message::encode_repeated(EVENTS_FIELD, list, &mut out);
            out.into()
        })
    }
}

/// Responses for several watchers of one stream that differ only in the watch ID.
#[derive(Clone, Debug)]
pub struct Burst {
    pub header: pb::ResponseHeader,
    /// IDs of the watchers that receive the events. Never empty.
    pub watch_ids: Vec<i64>,
    pub events: Arc<Events>,
    /// Whether the events come straight from a write, and not from a history read.
    pub is_live: bool,
}

impl Burst {
    /// Returns the number of responses.
    pub fn count(&self) -> usize {
        self.watch_ids.len()
    }

    /// Expands the burst into one response per watcher, in order.
    pub fn responses(&self) -> impl Iterator<Item = pb::WatchResponse> {
        self.watch_ids.iter().map(|&watch_id| pb::WatchResponse {
            header: Some(self.header),
            watch_id,
            events: self.events.to_vec(),
            ..Default::default()
        })
    }
}
