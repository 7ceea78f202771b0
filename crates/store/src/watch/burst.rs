//! The same events for many watchers: one list, encoded once, however many streams and watchers are told of it.

use api::pb::etcdserverpb as pb;
use api::pb::mvccpb;
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::message;
use std::sync::{Arc, OnceLock};

/// Events of one revision, or of a piece of history, as a watcher sees them.
#[derive(Debug)]
pub struct Events {
    /// One of the two is there from the start, and the first who asks makes the other of it. Keys and values of the present are shared
    /// with others; the past is one block, so that whoever lets go of it last has not thousands to free.
    list: OnceLock<Vec<mvccpb::Event>>,
    encoded: OnceLock<Bytes>,
    len: usize,
    bytes: usize,
}

/// The number of a `WatchResponse`'s field `events`.
const EVENTS: u32 = 11;

/// Events that are encoded as they come.
#[derive(Default)]
pub(super) struct Encoder {
    out: Vec<u8>,
    len: usize,
}

impl Encoder {
    pub fn push(&mut self, event: &mvccpb::Event) {
        message::encode(EVENTS, event, &mut self.out);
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

/// What events take in memory.
pub(super) fn bytes_of(events: &[mvccpb::Event]) -> usize {
    let kv = |kv: &mvccpb::KeyValue| kv.key.len() + kv.value.len();
    let event =
        |e: &mvccpb::Event| size_of::<mvccpb::Event>() + e.kv.as_ref().map_or(0, kv) + e.prev_kv.as_ref().map_or(0, kv);
    events.iter().map(event).sum()
}

impl Events {
    pub(super) fn new(list: Vec<mvccpb::Event>) -> Arc<Events> {
        Arc::new(Events { bytes: bytes_of(&list), len: list.len(), list: list.into(), encoded: OnceLock::new() })
    }

    pub(super) fn to_vec(&self) -> Vec<mvccpb::Event> {
        let decode = || pb::WatchResponse::decode(self.encoded().clone()).expect("they were encoded here").events;
        self.list.get_or_init(decode).clone()
    }

    /// What they take in memory.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// … without keys and values, which may be there for others anyway.
    pub(super) fn list_bytes(&self) -> usize {
        self.len * size_of::<mvccpb::Event>()
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The field `events` of a `WatchResponse`, its last one.
    pub fn encoded(&self) -> &Bytes {
        self.encoded.get_or_init(|| {
            let list = self.list.get().expect("one of the two is there");
            let mut out = Vec::with_capacity(message::encoded_len_repeated(EVENTS, list));
            message::encode_repeated(EVENTS, list, &mut out);
            out.into()
        })
    }
}

/// A response each for some watchers of one stream, alike but for the watcher's id.
#[derive(Clone, Debug)]
pub struct Burst {
    pub header: pb::ResponseHeader,
    /// Never empty.
    pub watch_ids: Vec<i64>,
    pub events: Arc<Events>,
}

impl Burst {
    /// How many.
    pub fn count(&self) -> usize {
        self.watch_ids.len()
    }

    /// One by one, in order.
    pub fn responses(&self) -> impl Iterator<Item = pb::WatchResponse> {
        self.watch_ids.iter().map(|&watch_id| pb::WatchResponse {
            header: Some(self.header),
            watch_id,
            events: self.events.to_vec(),
            ..Default::default()
        })
    }
}
