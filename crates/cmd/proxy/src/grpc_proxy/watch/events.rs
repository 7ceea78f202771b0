//! Encodes the events of an upstream response once, for all watchers that share them.

use crate::grpc_proxy::memory::{MESSAGE_OVERHEAD, ReadAdmission};
use crate::grpc_proxy::response::Outgoing;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, event::EventType};
use bytes::Bytes;
use grpc::Owner;
use grpc::memory::{Purpose, Reservation};
use pb::watch_create_request::FilterType;
use prost::Message as _;
use prost::encoding::message;
use std::collections::BTreeMap;

/// Size in bytes at which responses are fragmented for clients that opt in: etcd's default
/// `--max-request-bytes` plus gRPC overhead.
const FRAGMENT_BYTES: usize = 2 << 20;
/// The protobuf field number of `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;

/// The types of events that a watcher does not want.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Filter {
    no_put: bool,
    no_delete: bool,
}

impl Filter {
    pub fn of(request: &pb::WatchCreateRequest) -> Filter {
        let has = |filter: FilterType| request.filters.contains(&filter.into());
        Filter { no_put: has(FilterType::Noput), no_delete: has(FilterType::Nodelete) }
    }

    fn passes(self, event: &Event) -> bool {
        match event.r#type() {
            EventType::Put => !self.no_put,
            EventType::Delete => !self.no_delete,
        }
    }
}

/// The events that one watcher wants, and the form in which it wants them.
#[derive(Default)]
pub struct Selection {
    pub watch_id: i64,
    pub first_revision: i64,
    pub filter: Filter,
    pub takes_fragments: bool,
}

/// The events of one upstream response. They are encoded on demand, once for each filter.
pub struct SharedEvents<'a> {
    response: &'a pb::WatchResponse,
    admission: &'a ReadAdmission,
    encodings: BTreeMap<Filter, Encoding>,
}

/// The events that pass one filter, as consecutive `events` fields.
struct Encoding {
    fields: Bytes,
    /// The position of each event in `fields`, in order of revision.
    spans: Vec<Span>,
}

struct Span {
    revision: i64,
    start: usize,
    end: usize,
}

impl<'a> SharedEvents<'a> {
    /// Wraps a response that `admission` has admitted.
    pub fn new(response: &'a pb::WatchResponse, admission: &'a ReadAdmission) -> SharedEvents<'a> {
        SharedEvents { response, admission, encodings: BTreeMap::new() }
    }

    /// Returns the responses for a watcher on the connection `owner`: none if it wants no event,
    /// several if they are fragments, and otherwise one.
    pub fn select(
        &mut self,
        wanted: &Selection,
        owner: &Owner,
    ) -> Vec<Outgoing<pb::WatchResponse>> {
        let encode = || Encoding::new(&self.response.events, wanted.filter, self.admission);
        let Encoding { fields, spans } = self.encodings.entry(wanted.filter).or_insert_with(encode);

        let skipped = spans.partition_point(|span| span.revision < wanted.first_revision);
        let mut spans = &spans[skipped..];
        if spans.is_empty() {
            return Vec::new();
        }

        // Any slice keeps all of `fields` in memory, so all of it counts as unread.
        let mut unread = Reservation::new(owner);
        unread.set(Purpose::Shared, fields.len() + MESSAGE_OVERHEAD);
        let fields = unread.attach(fields.clone());

        let head = pb::WatchResponse {
            header: self.response.header,
            watch_id: wanted.watch_id,
            fragment: true,
            ..Default::default()
        };
        let fields_limit =
            if wanted.takes_fragments { FRAGMENT_BYTES - head.encoded_len() } else { usize::MAX };

        // As in etcd's `sendFragments`, each fragment has at least one event.
        let mut responses = Vec::new();
        while let Some(first) = spans.first() {
            let count = spans.partition_point(|span| span.end - first.start < fields_limit).max(1);
            let encoded_fields = fields.slice(first.start..spans[count - 1].end);
            spans = &spans[count..];

            let message = pb::WatchResponse { fragment: !spans.is_empty(), ..head.clone() };
            responses.push(Outgoing { message, encoded_fields });
        }
        responses
    }
}

impl Encoding {
    fn new(events: &[Event], filter: Filter, admission: &ReadAdmission) -> Encoding {
        let events = events.iter().filter(|event| filter.passes(event));
        let length = events.clone().map(|event| message::encoded_len(EVENTS_FIELD, event)).sum();

        let mut fields = Vec::with_capacity(length);
        let mut spans = Vec::new();
        for event in events {
            let Some(kv) = &event.kv else { continue };
            let start = fields.len();
            message::encode(EVENTS_FIELD, event, &mut fields);
            spans.push(Span { revision: kv.mod_revision, start, end: fields.len() });
        }

        Encoding { fields: admission.count_until_dropped(fields), spans }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::mvccpb::KeyValue;

    fn event(kind: EventType, mod_revision: i64, size: usize) -> Event {
        let kv = KeyValue { mod_revision, value: vec![0; size].into(), ..Default::default() };
        Event { r#type: kind.into(), kv: Some(kv), prev_kv: None }
    }

    /// Returns the responses as a client decodes them.
    fn select(events: &[Event], wanted: &Selection) -> Vec<pb::WatchResponse> {
        let owner = Owner::default();
        let admission = ReadAdmission::new(&owner, 0);
        let response = pb::WatchResponse { events: events.to_vec(), ..Default::default() };

        let mut decoded = Vec::new();
        for mut outgoing in SharedEvents::new(&response, &admission).select(wanted, &owner) {
            outgoing.message.merge(outgoing.encoded_fields).unwrap();
            decoded.push(outgoing.message);
        }
        decoded
    }

    #[test]
    fn earlier_and_filtered_events_are_left_out() {
        use EventType::{Delete, Put};
        let events = [event(Put, 1, 1), event(Put, 2, 2), event(Delete, 2, 0), event(Put, 3, 3)];

        let filter = Filter { no_put: false, no_delete: true };
        let wanted = Selection { first_revision: 2, filter, ..Default::default() };
        assert_eq!(select(&events, &wanted)[0].events, [events[1].clone(), events[3].clone()]);

        assert_eq!(select(&events, &Selection { first_revision: 4, ..wanted }), []);
    }

    #[test]
    fn fragmentation_preserves_all_events() {
        for (sizes, count) in [
            (vec![10, 10], 1),
            (vec![3 << 20], 1),
            (vec![1 << 20; 5], 5),
            (vec![3 << 20, 10, 10, 3 << 20, 1 << 20, 1 << 20], 5),
        ] {
            let events: Vec<_> = sizes.iter().map(|size| event(EventType::Put, 1, *size)).collect();
            let wanted = Selection { watch_id: 7, takes_fragments: true, ..Default::default() };

            let chunks = select(&events, &wanted);
            assert_eq!(chunks.len(), count, "{sizes:?}");
            for (n, chunk) in chunks.iter().enumerate() {
                assert_eq!((chunk.watch_id, chunk.fragment), (7, n + 1 < count));
                assert!(chunk.events.len() == 1 || chunk.encoded_len() < FRAGMENT_BYTES);
            }

            let all: Vec<Event> = chunks.into_iter().flat_map(|chunk| chunk.events).collect();
            assert_eq!(all, events);
        }
    }
}
