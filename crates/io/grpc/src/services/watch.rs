//! Serves `Watch.Watch`: forwards a stream's requests to the member, and encodes its responses.

use crate::accounting::memory::{Purpose, Reservation};
use crate::accounting::owner::Owner;
use crate::member_api::{Caller, MemberApi, WatchOutput};
use crate::messages::reader::{MessageReader, PREFIX_LEN, malformed, read_error_status};
use crate::messages::response_body::{
    BATCH_BYTES, Body, CHUNK_SIZE, StreamEncoder, StreamOptions, append, append_chunks,
    append_partial,
};
use crate::services::watch_ledger::WatchLedger;
use crate::services::{Services, count_failure};
use crate::status::status;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use store::watch::Burst;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep};
use tokio_stream::Stream;
use tonic::Status;

/// How long a watch stream stays open, without events, after its user has lost a permission. Tools
/// edit a role by revoking and granting again, and the client must resume only after that.
const DENIAL_DELAY: Duration = Duration::from_secs(1);

/// Number of items in a watch stream's outbox from which its delivery is behind.
const BACKLOG_ITEMS: usize = 64;

thread_local! {
    static HAS_SENT_BACKLOG: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread has, since the last call, sent live events of a watch stream that is
/// behind. History and other responses do not count, because fewer writes would not reduce them. A
/// stream whose client does not read sends nothing.
pub fn take_watch_backlog_progress() -> bool {
    HAS_SENT_BACKLOG.take()
}

impl<M: MemberApi> Services<M> {
    pub fn watch(&self, caller: Caller, requests: MessageReader, options: StreamOptions) -> Body {
        let ledger = WatchLedger::new(requests.owner(), caller.span.clone());
        let client = options.call_metrics.as_ref().and_then(|call| call.client());
        let client = client.unwrap_or_default().to_owned();
        let stream = self.member.watch(caller, client, requests.owner().clone());

        let (failed, failure) = oneshot::channel();
        let responses = WatchResponseStream::new(
            stream.responses,
            stream.taken,
            failure,
            ledger.clone(),
            requests.owner(),
        );

        // Read requests in a separate task, so that they are processed even while the client is not
        // reading responses.
        tokio::spawn(forward(requests, stream.requests, failed, ledger));

        StreamEncoder::with_encoder(responses, ResponseBatch::append, |_| false, options)
    }
}

/// The response side of a watch stream. It ends with an error if a request cannot be read or the
/// member stops.
struct WatchResponseStream {
    outbox: mpsc::Receiver<WatchOutput>,
    taken: Arc<AtomicUsize>,
    /// Number of responses in the last item. They count as taken only when the next item is
    /// requested, because a large one stays in memory until then.
    sending: usize,
    /// The unsent responses of the current burst, which delivers the same events to several
    /// watchers of this stream.
    burst: Option<BurstResponses>,
    /// This stream's share of the memory for the events of the last burst.
    memory: Reservation,
    /// The task that waits for that share. It continues while the stream is not polled.
    reserving: Option<JoinSet<Option<Reservation>>>,
    /// Receives the error that ended the request side. A dropped sender means that the client
    /// merely half-closed.
    failed: Option<oneshot::Receiver<Status>>,
    ledger: WatchLedger,
    ended: bool,
    /// Runs from the loss of a permission until the stream ends.
    denial: Option<Pin<Box<Sleep>>>,
}

/// Watch responses that differ only in their watch ID. They share pre-encoded events, and the
/// header is encoded once.
struct BurstResponses {
    burst: Burst,
    /// Number of leading entries of `burst.watch_ids` whose responses have already been split off
    /// for sending.
    sent: usize,
}

/// One or more watch responses that are ready to be encoded.
enum ResponseBatch {
    One(pb::WatchResponse),
    Burst(BurstResponses),
}

/// Maximum reservation for one burst, in bytes. A revision of any size must be delivered.
const SHARE_BYTES_MAX: usize = 8 << 20;

/// Protobuf field number of `WatchResponse.header`.
const HEADER: u32 = 1;
const WATCH_ID: u32 = 2;
/// Maximum encoded size of the `watch_id` field, in bytes.
const ID_MAX: usize = 11;
/// Maximum encoded size of the `header` field, in bytes: a tag, a length and four varint fields.
const HEADER_MAX: usize = 2 + 4 * ID_MAX;

impl ResponseBatch {
    /// Appends the length-prefixed responses to `out`. Returns the tail of the last one if it was
    /// too large to copy.
    pub fn append(&self, out: &mut Vec<u8>, gzip: bool) -> Result<Bytes, Status> {
        match self {
            ResponseBatch::One(response) => append(out, response, gzip).map(|()| Bytes::new()),
            ResponseBatch::Burst(batch) => batch.append(out, gzip),
        }
    }
}

impl BurstResponses {
    fn watch_ids(&self) -> &[i64] {
        &self.burst.watch_ids[self.sent..]
    }

    /// Returns an upper bound on the encoded size of each response, in bytes.
    fn max_response_len(&self) -> usize {
        PREFIX_LEN + HEADER_MAX + ID_MAX + self.burst.events.encoded().len()
    }

    fn append(&self, out: &mut Vec<u8>, gzip: bool) -> Result<Bytes, Status> {
        // A response is its header, watch ID and events. That is field number order, which standard
        // protobuf encoders use too.
        let events = self.burst.events.encoded();
        let mut header_buffer = [0; HEADER_MAX];
        let mut id_buffer = [0; ID_MAX];
        let header = field(&mut header_buffer, |buffer| {
            prost::encoding::message::encode(HEADER, &self.burst.header, buffer)
        });

        // The large events of a single response are returned as the tail instead of being copied.
        if let [watch_id] = self.watch_ids()
            && events.len() > CHUNK_SIZE
            && !gzip
        {
            let id = id_field(&mut id_buffer, *watch_id);
            append_partial(out, &[header, id], events.len())?;
            return Ok(events.clone());
        }

        // Copy the whole response for each watcher.
        if !gzip {
            out.reserve(self.watch_ids().len() * self.max_response_len());
        }
        for watch_id in self.watch_ids() {
            let id = id_field(&mut id_buffer, *watch_id);
            append_chunks(out, &[header, id, events], gzip)?;
        }

        Ok(Bytes::new())
    }

    /// Splits off the leading responses that fit in `max_bytes`, and at least one. Returns `None`
    /// if that would be all of them.
    fn split(&mut self, max_bytes: usize) -> Option<BurstResponses> {
        let count = (max_bytes / self.max_response_len()).max(1);
        if count >= self.watch_ids().len() {
            return None;
        }

        let burst = Burst {
            header: self.burst.header,
            is_live: self.burst.is_live,
            events: self.burst.events.clone(),
            watch_ids: self.watch_ids()[..count].to_vec(),
        };
        self.sent += count;
        Some(BurstResponses { burst, sent: 0 })
    }
}

fn id_field(buffer: &mut [u8; ID_MAX], watch_id: i64) -> &[u8] {
    match watch_id {
        0 => &[],
        _ => field(buffer, |buffer| prost::encoding::int64::encode(WATCH_ID, &watch_id, buffer)),
    }
}

/// Runs `encode` on `buffer` and returns the part that was written.
fn field(buffer: &mut [u8], encode: impl FnOnce(&mut &mut [u8])) -> &[u8] {
    let mut left = &mut *buffer;
    encode(&mut left);
    let unused = left.len();
    &buffer[..buffer.len() - unused]
}

impl WatchResponseStream {
    pub fn new(
        outbox: mpsc::Receiver<WatchOutput>,
        taken: Arc<AtomicUsize>,
        failed: oneshot::Receiver<Status>,
        ledger: WatchLedger,
        owner: &Owner,
    ) -> WatchResponseStream {
        WatchResponseStream {
            outbox,
            taken,
            sending: 0,
            burst: None,
            memory: Reservation::new(owner),
            reserving: None,
            failed: Some(failed),
            ledger,
            ended: false,
            denial: None,
        }
    }

    /// Reserves memory for encoding large events, or begins to wait for it. The streams that share
    /// the encoding also share its cost.
    fn reserve(&mut self, burst: &Burst) {
        let bytes = (burst.events.bytes() / Arc::strong_count(&burst.events)).min(SHARE_BYTES_MAX);
        if bytes <= CHUNK_SIZE || self.memory.try_start(bytes) {
            return self.memory.set_purpose(Purpose::Transit);
        }

        let owner = self.memory.owner().clone();
        self.reserving.insert(JoinSet::new()).spawn(async move {
            let mut memory = Reservation::wait(&owner, bytes).await.ok()?;
            memory.set_purpose(Purpose::Transit);
            Some(memory)
        });
    }

    /// Completes when the current burst has its memory.
    fn poll_reserved(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let Some(reserving) = &mut self.reserving else { return Poll::Ready(Ok(())) };
        let Some(Ok(Some(memory))) = ready!(reserving.poll_join_next(cx)) else {
            // On Unavailable, clientv3 resumes its watchers.
            let text = api::Error::RequestTooManyRequests.to_string();
            return Poll::Ready(Err(Status::unavailable(text)));
        };

        self.memory = memory;
        self.reserving = None;
        Poll::Ready(Ok(()))
    }

    /// Returns the next batch of responses from the current burst, if there is one.
    fn next_batch(&mut self) -> Option<BurstResponses> {
        let burst = self.burst.as_mut()?;
        match burst.split(BATCH_BYTES) {
            Some(batch) => Some(batch),
            // All the remaining responses fit in one batch.
            None => self.burst.take(),
        }
    }

    /// Returns the error that ended the request side of the stream, if any.
    fn poll_failed(&mut self, cx: &mut Context<'_>) -> Option<Status> {
        let failed = self.failed.as_mut()?;
        let Poll::Ready(result) = Pin::new(failed).poll(cx) else { return None };

        self.failed = None;
        result.ok()
    }

    /// Polls for the next responses. An error ends the stream.
    fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<Result<ResponseBatch, Status>> {
        if let Some(err) = self.poll_failed(cx) {
            return Poll::Ready(Err(err));
        }

        let (responses, count) = loop {
            if let Some(delay) = &mut self.denial {
                ready!(delay.as_mut().poll(cx));
                let message = api::Error::PermissionDenied.message();
                return Poll::Ready(Err(Status::unavailable(message)));
            }
            ready!(self.poll_reserved(cx))?;
            if let Some(batch) = self.next_batch() {
                if batch.burst.is_live && self.outbox.len() >= BACKLOG_ITEMS {
                    HAS_SENT_BACKLOG.set(true);
                }

                let count = batch.watch_ids().len();
                break (ResponseBatch::Burst(batch), count);
            }

            self.memory.set(Purpose::Transit, 0);
            let Poll::Ready(output) = self.outbox.poll_recv(cx) else {
                self.ledger.on_outbox_empty();
                return Poll::Pending;
            };

            match output {
                Some(WatchOutput::Response(response)) => {
                    self.ledger.on_response(&response);
                    break (ResponseBatch::One(*response), 1);
                }
                Some(WatchOutput::Burst(burst)) => {
                    self.reserve(&burst);
                    self.burst = Some(BurstResponses { burst, sent: 0 })
                }
                Some(WatchOutput::Revoked(api::Error::PermissionDenied)) => {
                    self.denial = Some(Box::pin(sleep(DENIAL_DELAY)));
                }
                Some(WatchOutput::Revoked(err)) => {
                    // On Unavailable, clientv3 authenticates again and resumes its watchers, or
                    // reports why it cannot.
                    return Poll::Ready(Err(Status::unavailable(err.message())));
                }
                None => {
                    // The member is stopping. Unavailable makes clients resume on another member,
                    // whereas Canceled would close clientv3's watchers permanently.
                    return Poll::Ready(Err(status(&api::Error::Stopped)));
                }
            }
        };

        self.sending = count;
        Poll::Ready(Ok(responses))
    }
}

impl Stream for WatchResponseStream {
    type Item = Result<ResponseBatch, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.taken.fetch_add(std::mem::take(&mut this.sending), Ordering::Relaxed);

        if this.ended {
            return Poll::Ready(None);
        }

        let result = ready!(this.poll_batch(cx));
        this.ended = result.is_err();
        Poll::Ready(Some(result))
    }
}

/// Forwards a watch stream's requests to the member until either side closes. Responses continue
/// after a half-close. Only dropping the response side ends the stream.
async fn forward(
    mut incoming: MessageReader,
    requests: mpsc::Sender<Box<pb::WatchRequest>>,
    failed: oneshot::Sender<Status>,
    ledger: WatchLedger,
) {
    let err = loop {
        let message = tokio::select! {
            message = incoming.message() => message.map_err(read_error_status),
            () = requests.closed() => return,
        };

        // Decode from a slice to copy the fields, so that watchers do not keep a whole frame alive.
        let request = match message {
            Ok(Some(bytes)) => match api::wire::decode::<pb::WatchRequest>(&bytes[..]) {
                Ok(request) => Box::new(request),
                Err(e) => break malformed(&e),
            },
            Ok(None) => return,
            Err(err) => break err,
        };

        if let Err(err) = ledger.on_request(&request) {
            break err;
        }

        tokio::select! {
            biased;
            sent = requests.send(request) => if sent.is_err() { return },
            err = incoming.stalled() => break err,
        }
    };

    count_failure("watch", &err);
    // Sending fails only if the client has disconnected.
    let _ = failed.send(err);
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::{ClusterId, MemberId, Revision, Term};
    use tokio_stream::StreamExt as _;
    use tonic::Code;

    fn new_stream(
        outbox: mpsc::Receiver<WatchOutput>,
        taken: Arc<AtomicUsize>,
        failed: oneshot::Receiver<Status>,
    ) -> WatchResponseStream {
        let owner = Owner::default();
        WatchResponseStream::new(outbox, taken, failed, WatchLedger::new(&owner, None), &owner)
    }

    #[tokio::test]
    async fn watch_stream_ends_on_request_error_but_not_half_close() {
        let (responses, incoming) = mpsc::channel(8);
        let (failed, failure) = oneshot::channel();
        let mut stream = new_stream(incoming, Arc::default(), failure);

        failed.send(Status::internal("bad")).unwrap();
        assert_eq!(stream.next().await.unwrap().err().unwrap().message(), "bad");
        assert!(stream.next().await.is_none());
        drop(responses);

        let (responses, incoming) = mpsc::channel(8);
        let (failed, failure) = oneshot::channel();
        let mut stream = new_stream(incoming, Arc::default(), failure);

        drop(failed);
        responses.send(WatchOutput::Response(Box::default())).await.unwrap();
        assert!(stream.next().await.unwrap().is_ok());
        drop(responses);
        assert_eq!(stream.next().await.unwrap().err().unwrap().code(), Code::Unavailable);
    }

    #[tokio::test]
    async fn backlog_counts_only_while_the_client_reads_live_events() {
        let (responses, incoming) = mpsc::channel(2 * BACKLOG_ITEMS);
        let (_failed, failure) = oneshot::channel();
        let mut stream = new_stream(incoming, Arc::default(), failure);

        let (live, _) = make_burst(10);
        let history = Burst { is_live: false, ..live.clone() };
        responses.send(WatchOutput::Response(Box::default())).await.unwrap();
        responses.send(WatchOutput::Burst(history)).await.unwrap();
        for _ in 0..=BACKLOG_ITEMS {
            responses.send(WatchOutput::Burst(live.clone())).await.unwrap();
        }
        assert!(!take_watch_backlog_progress());

        for is_behind in [false, false, true, false] {
            assert!(stream.next().await.unwrap().is_ok());
            assert_eq!(take_watch_backlog_progress(), is_behind);
        }
    }

    /// Returns a burst and its individual responses, from a hub with three watchers on one key.
    fn make_burst(value: usize) -> (Burst, Vec<pb::WatchResponse>) {
        use api::pb::mvccpb::KeyValue;
        use store::watch::{Config, Effect, Hub, Input, StreamId};
        let config = Config {
            member_id: MemberId(u64::MAX),
            cluster_id: ClusterId(u64::MAX),
            revision: Revision(1),
            term: Term(3),
            max_request_bytes: 1 << 20,
            progress_interval_ms: 1000,
            outbox_max: 128,
        };

        let mut hub = Hub::new(config);
        let stream = StreamId(1);
        let mut out = Vec::new();
        hub.handle(Input::Open { stream, now_ms: 0, jitter_ms: 0 }, &mut out);

        for _ in 0..3 {
            let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            hub.handle(
                Input::Request {
                    stream,
                    request: pb::WatchRequest { request_union },
                    permitted: Ok(()),
                },
                &mut out,
            );
        }
        out.clear();

        let kv = Arc::new(KeyValue {
            key: "k".into(),
            value: vec![7; value].into(),
            mod_revision: 2,
            ..Default::default()
        });
        let change = store::Change {
            revision: Revision(2),
            events: [store::Event::Put { kv, prev: store::Prev::None }].into(),
        };
        hub.handle(
            Input::Published { revision: Revision(2), term: Term::MAX, changes: vec![change] },
            &mut out,
        );

        match out.pop() {
            Some(Effect::SendBurst { burst, .. }) => (burst.clone(), burst.responses().collect()),
            other => unreachable!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn burst_encoding_equals_individual_responses() {
        let long = [(BATCH_BYTES / 2, false, 3), (CHUNK_SIZE, true, 3), (CHUNK_SIZE, false, 3)];
        for (value, gzip, batches) in [(1, false, 1), (1, true, 1)].into_iter().chain(long) {
            let (burst, individual) = make_burst(value);
            let ids: Vec<_> = individual.iter().map(|r| (r.watch_id, r.events.len())).collect();
            assert_eq!(ids, [(0, 1), (1, 1), (2, 1)]);

            let (outbox, incoming) = mpsc::channel(8);
            let (_failed, failure) = oneshot::channel();
            let taken = Arc::<AtomicUsize>::default();
            let mut stream = new_stream(incoming, taken.clone(), failure);
            outbox.send(WatchOutput::Burst(burst.clone())).await.unwrap();

            let mut actual = Vec::new();
            for index in 1..=batches {
                let batch = stream.next().await.unwrap().unwrap_or_else(|e| unreachable!("{e}"));
                let rest = batch.append(&mut actual, gzip).unwrap();
                assert_eq!(
                    rest.len() > CHUNK_SIZE,
                    value == CHUNK_SIZE && !gzip,
                    "only large uncompressed events are sent without copying"
                );
                actual.extend(rest);

                let sent_before = individual.len() * (index - 1) / batches;
                assert_eq!(taken.load(Ordering::Relaxed), sent_before);
            }

            drop(outbox);
            assert!(stream.next().await.is_none_or(|end| end.is_err()));
            assert_eq!(taken.load(Ordering::Relaxed), individual.len());

            let mut expected = Vec::new();
            for response in &individual {
                append(&mut expected, response, gzip).unwrap();
            }
            assert_eq!(actual, expected, "{value} bytes, gzip {gzip}");
        }
    }
}
