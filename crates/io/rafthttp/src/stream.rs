//! Stream writers. The peer opens a stream with a GET, and the response body carries this member's
//! raft messages (rafthttp's `streamWriter`).
//!
//! ```text
//!              attach (a GET)                   the connection closes or is replaced
//!  detached ─────────────────► attached ──────────────────────────────► detached / new connection
//!                              queue ─► encoder ─► body                 (queued messages are lost)
//!                                │ close (the peer is removed)
//!                                └─► drain the queue, then end the stream
//! ```
//!
//! # Invariants
//!
//! * Each connection has its own encoder, so a new connection starts with a full message.
//! * An attached stream writes at least every 5/3 s, because the peer closes a stream that is idle
//!   for 5 s.
//! * A removed peer still receives the messages queued earlier. They carry the commit index that it
//!   needs to apply its own removal and to respond to the client that requested it.
//! * Output is flushed when the queue is empty, after 2048 messages, or at 64 KiB.

use crate::check::hex;
use crate::codec::{self, AppEncoder};
use crate::io::IO_TIMEOUT;
use crate::link::Link;
use api::raft::Message;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// Maximum number of messages queued for a stream (Go etcd's `streamBufSize`). Further messages are
/// dropped and reported.
pub(crate) const QUEUE: usize = 4096;
/// Maximum number of messages per write. Go etcd flushes after more than `streamBufSize/2`.
const BATCH: usize = QUEUE / 2;
/// Number of buffered bytes that triggers a write.
const FLUSH_BYTES: usize = 64 << 10;
/// Interval between link heartbeats (Go etcd's `ConnReadTimeout / 3`). It is based on the minimum
/// read timeout, because the peer's setting may differ from the local one.
const HEARTBEAT: Duration = Duration::from_millis(IO_TIMEOUT.as_millis() as u64 / 3);

/// The two types of stream to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Carries appends and proposals, in msgappv2 framing.
    App,
    /// Carries the raft messages that do not go over the MsgApp stream, such as heartbeats and
    /// votes.
    Message,
}

impl Kind {
    pub const ALL: [Kind; 2] = [Kind::App, Kind::Message];

    /// Returns the stream's URL path, without the trailing ID of the requesting member.
    pub fn path(self) -> &'static str {
        match self {
            Kind::App => "/raft/stream/msgapp",
            Kind::Message => "/raft/stream/message",
        }
    }

    /// Returns the stream's name as Go etcd logs it.
    pub fn name(self) -> &'static str {
        match self {
            Kind::App => "stream MsgApp v2",
            Kind::Message => "stream Message",
        }
    }
}

/// The result of queuing a message on a stream.
#[expect(clippy::large_enum_variant, reason = "the returned message is forwarded immediately")]
pub(crate) enum EnqueueResult {
    Queued,
    /// The stream has no connection. The message is returned so that the caller can use another
    /// route.
    Detached(Message),
    Full,
}

/// The writing end of one stream.
#[derive(Default)]
pub(crate) struct Writer(Mutex<Attached>);

#[derive(Default)]
struct Attached {
    /// Incremented on each attachment, so that an old connection cannot detach a newer one.
    generation: u64,
    queue: Option<mpsc::Sender<Message>>,
    /// The time of the last write, while the stream waits for something to write.
    idle_since: Option<Instant>,
}

impl Attached {
    /// Returns whether the stream has missed its heartbeats, because this process was paused. The
    /// peer has then closed it, and a proposal that is written to it would be lost.
    fn has_expired(&self) -> bool {
        self.idle_since.is_some_and(|since| since.elapsed() >= IO_TIMEOUT)
    }
}

impl Writer {
    pub fn try_enqueue(&self, message: Message) -> EnqueueResult {
        use mpsc::error::TrySendError;
        let attached = self.0.lock();
        match &attached.queue {
            None => EnqueueResult::Detached(message),
            Some(_) if attached.has_expired() => EnqueueResult::Detached(message),
            Some(queue) => match queue.try_send(message) {
                Ok(()) => EnqueueResult::Queued,
                Err(TrySendError::Full(_)) => EnqueueResult::Full,
                // The connection has closed and is about to detach.
                Err(TrySendError::Closed(message)) => EnqueueResult::Detached(message),
            },
        }
    }

    /// Attaches a new connection, which ends the previous one. Returns its generation and its
    /// queue.
    fn attach(&self) -> (u64, mpsc::Receiver<Message>) {
        let (sender, receiver) = mpsc::channel(QUEUE);

        let mut attached = self.0.lock();
        attached.generation += 1;
        attached.queue = Some(sender);
        attached.idle_since = None;
        (attached.generation, receiver)
    }

    /// Detaches the connection with this `generation`, and returns whether it was still attached.
    fn detach(&self, generation: u64) -> bool {
        let mut attached = self.0.lock();
        let is_attached = attached.generation == generation && attached.queue.is_some();
        if is_attached {
            attached.queue = None;
        }
        is_attached
    }

    /// Records [`Attached::idle_since`] for the connection with this `generation`. Returns `false`
    /// if that has expired.
    fn set_idle_since(&self, generation: u64, since: Option<Instant>) -> bool {
        let mut attached = self.0.lock();
        if attached.generation != generation {
            return true;
        }
        if attached.has_expired() {
            return false;
        }

        attached.idle_since = since;
        true
    }

    /// Returns whether a newer connection has replaced the one with this `generation`.
    fn replaced(&self, generation: u64) -> bool {
        self.0.lock().generation != generation
    }

    /// Ends the stream after the queued messages have been sent.
    pub fn close(&self) {
        self.0.lock().queue = None;
    }
}

enum Encoder {
    App(AppEncoder),
    Message,
}

impl Encoder {
    fn put(&mut self, buffer: &mut BytesMut, message: &Message) {
        match self {
            Encoder::App(encoder) => encoder.put(buffer, message),
            Encoder::Message => codec::put_message(buffer, message),
        }
    }

    fn put_heartbeat(&self, buffer: &mut BytesMut) {
        match self {
            Encoder::App(_) => AppEncoder::put_heartbeat(buffer),
            Encoder::Message => codec::put_message_heartbeat(buffer),
        }
    }
}

/// The response body of a stream. It continues until the stream is closed or replaced.
pub(crate) struct Outgoing {
    link: Arc<Link>,
    kind: Kind,
    writer: Arc<Writer>,
    generation: u64,
    queue: mpsc::Receiver<Message>,
    encoder: Encoder,
    heartbeat: Interval,
    written_at: Instant,
}

impl Outgoing {
    /// Attaches a connection to the writer.
    pub fn attach(link: Arc<Link>, kind: Kind, writer: Arc<Writer>) -> Outgoing {
        let (generation, queue) = writer.attach();
        let encoder = match kind {
            Kind::App => Encoder::App(AppEncoder::default()),
            Kind::Message => Encoder::Message,
        };

        let first_tick = Instant::now() + HEARTBEAT;
        let mut heartbeat = tokio::time::interval_at(first_tick, HEARTBEAT);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);

        link.on_stream_opened();
        let remote_peer_id = hex(link.id);
        let stream_writer_type = kind.name();
        let local_member_id = link.shared.local_id();
        tracing::info!(
            stream_writer_type,
            local_member_id,
            remote_peer_id,
            "established TCP streaming connection with remote peer"
        );

        Outgoing {
            link,
            kind,
            writer,
            generation,
            queue,
            encoder,
            heartbeat,
            written_at: Instant::now(),
        }
    }

    /// Polls for the next batch of encoded messages, or `None` when the stream ends.
    pub fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let mut buffer = BytesMut::new();
        for _ in 0..BATCH {
            // Discard the queue of a connection that has been replaced.
            if self.queue.is_closed() && self.writer.replaced(self.generation) {
                return Poll::Ready(None);
            }

            match self.queue.poll_recv(cx) {
                Poll::Ready(Some(message)) => self.encoder.put(&mut buffer, &message),
                Poll::Ready(None) if buffer.is_empty() => return Poll::Ready(None),
                Poll::Ready(None) | Poll::Pending => break,
            }
            if buffer.len() >= FLUSH_BYTES {
                break;
            }
        }

        if self.heartbeat.poll_tick(cx).is_ready() {
            self.encoder.put_heartbeat(&mut buffer);
            // Poll again to register the waker for the next tick.
            let _ = self.heartbeat.poll_tick(cx);
        }

        let idle_since = buffer.is_empty().then_some(self.written_at);
        if !self.writer.set_idle_since(self.generation, idle_since) {
            return Poll::Ready(None);
        }
        if buffer.is_empty() {
            return Poll::Pending;
        }

        self.written_at = Instant::now();
        self.link.meter.sent_bytes.add(buffer.len());
        Poll::Ready(Some(buffer.freeze()))
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        // A stream that was closed or replaced on purpose is no longer attached.
        let is_lost = self.writer.detach(self.generation);
        self.link.on_stream_closed();

        self.queue.close();
        let has_unsent_messages = self.queue.try_recv().is_ok();
        if has_unsent_messages {
            self.link.meter.sent_failures.inc();
            self.link.shared.local.report_unreachable(self.link.id);
        }

        let remote_peer_id = hex(self.link.id);
        let stream_writer_type = self.kind.name();
        let local_member_id = self.link.shared.local_id();
        if is_lost {
            self.link.deactivate("write", self.kind.name(), "connection closed");
            tracing::warn!(
                stream_writer_type,
                local_member_id,
                remote_peer_id,
                "lost TCP streaming connection with remote peer"
            );
        } else {
            tracing::warn!(
                stream_writer_type,
                local_member_id,
                remote_peer_id,
                "closed TCP streaming connection with remote peer"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stream_that_missed_its_heartbeats_takes_no_message_until_it_reconnects() {
        let writer = Writer::default();
        let is_queued = || matches!(writer.try_enqueue(Message::default()), EnqueueResult::Queued);

        let (generation, _queue) = writer.attach();
        assert!(writer.set_idle_since(generation, Some(Instant::now())));
        tokio::time::advance(HEARTBEAT).await;
        assert!(is_queued());

        tokio::time::advance(IO_TIMEOUT).await;
        assert!(!is_queued());
        assert!(!writer.set_idle_since(generation, None), "a late write must end the stream");

        let (_, _queue) = writer.attach();
        assert!(is_queued());
    }
}
