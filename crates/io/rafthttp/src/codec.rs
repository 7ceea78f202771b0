//! The wire format of peer streams. This module does no I/O: encoders append to a buffer, and
//! decoders accept chunks as they arrive.
//!
//! ```text
//! message stream   u64 length · Message          a MsgHeartbeat from 0 to 0 is a link heartbeat
//! msgapp stream    0x00                          link heartbeat
//! (msgappv2)       0x01 · u64 n · n × (u64 length · Entry) · u64 commit
//!                                                MsgApp that continues the previous one
//!                  0x02 · u64 length · Message   any MsgApp; sets the base term and index
//! snapshot body    u64 length · Message · database snapshot until EOF
//! ```
//! All integers are big-endian. Both ends of a msgapp stream track a base (term, index), initially
//! (0, 0). See rafthttp's `msgappv2_codec.go` and `msg_codec.go`. A 0x01 frame also has the
//! lineage of the last 0x02 frame.
//!
//! # Invariants
//!
//! * Memory use grows with the bytes received, never with a declared length. Every length and count
//!   has a limit.
//! * A decoded message owns its bytes and does not keep the connection's receive buffer alive.
//! * Malformed input returns an error, after which the stream must be closed. Unlike in Go etcd, it
//!   never causes a panic.
//! * A 0x01 frame is neither written nor accepted before a 0x02 frame has set the term.

use api::raft::{Entry, Malformed, Message, MessageType};
use api::{Lineage, LogIndex, MemberId, Term};
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use std::fmt;

/// Maximum size in bytes of a raft message on a stream or in a POST, and of all entries in one
/// msgappv2 entries frame (Go etcd's `readBytesLimit`).
pub const MESSAGE_MAX: u64 = 512 << 20;
/// Maximum size in bytes of the raft message that precedes a database snapshot (`snapshotLimitByte`
/// in Go etcd 3.6.14 and 3.7.1).
pub const SNAPSHOT_MESSAGE_MAX: u64 = 64 << 20;
/// Maximum number of raft entries in one msgappv2 entries frame (type 0x01). Go etcd sends at most
/// 1 MiB of entries at a time, and each takes at least four bytes.
pub const ENTRIES_MAX: u64 = 1 << 20;
/// Minimum number of bytes by which the buffer for a partially received field grows.
const GROWTH: usize = 16 << 10;

const LINK_HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const MESSAGE: u8 = 2;

/// A decoded frame of a peer stream.
#[derive(Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "frames are destructured immediately, and heartbeats are rare"
)]
pub enum Frame {
    /// A connection keepalive, which is not passed to raft.
    LinkHeartbeat,
    Message(Message),
}

/// A protocol violation by the peer. The stream must be closed.
#[derive(Debug, PartialEq, Eq)]
pub enum CodecError {
    TooLong {
        len: u64,
        max: u64,
    },
    TooManyEntries(u64),
    UnknownType(u8),
    /// A msgappv2 entries frame (type 0x01) arrived before any full message (type 0x02) had set the
    /// term and index that it continues from.
    MissingBase,
    Malformed(Malformed),
}

impl fmt::Display for CodecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // This matches the text in Go etcd's logs and responses.
            CodecError::TooLong { .. } => f.write_str("rafthttp: error limit exceeded"),
            CodecError::TooManyEntries(n) => {
                write!(f, "too many entries in one msgappv2 frame: {n}")
            }
            CodecError::UnknownType(t) => write!(f, "failed to parse type {t} in msgappv2 stream"),
            CodecError::MissingBase => {
                f.write_str("msgappv2 stream sent entries before its first full message")
            }
            CodecError::Malformed(err) => write!(f, "{err}"),
        }
    }
}
impl std::error::Error for CodecError {}

impl From<Malformed> for CodecError {
    fn from(err: Malformed) -> Self {
        CodecError::Malformed(err)
    }
}

// Decoding

/// Reassembles fields of known length from arbitrary input chunks.
#[derive(Debug, Default)]
struct Input {
    chunk: Bytes,
    /// The bytes received so far of an incomplete field.
    partial: Vec<u8>,
}

impl Input {
    fn push(&mut self, chunk: Bytes) {
        if self.chunk.is_empty() {
            self.chunk = chunk;
            return;
        }

        let mut joined = BytesMut::with_capacity(self.chunk.len() + chunk.len());
        joined.put_slice(&self.chunk);
        joined.put_slice(&chunk);
        self.chunk = joined.freeze();
    }

    /// Returns a copy of the next `len` bytes, or `None` if more input is needed. Retries must pass
    /// the same `len`.
    fn read_exact(&mut self, len: usize) -> Option<Bytes> {
        if self.partial.is_empty() && self.chunk.len() >= len {
            let field = self.chunk.split_to(len);
            return Some(Bytes::copy_from_slice(&field));
        }

        // The field spans chunks, so it is collected in `partial`.
        let missing = len - self.partial.len();
        let more = self.chunk.split_to(missing.min(self.chunk.len()));
        self.reserve(more.len(), missing);
        self.partial.extend_from_slice(&more);
        if self.partial.len() != len {
            return None;
        }

        Some(std::mem::take(&mut self.partial).into())
    }

    /// Grows the buffer by doubling, but never beyond the field's length, because the result may be
    /// retained for a long time.
    fn reserve(&mut self, more: usize, missing: usize) {
        if self.partial.capacity() - self.partial.len() < more {
            let growth = self.partial.capacity().max(GROWTH).max(more).min(missing);
            self.partial.reserve_exact(growth);
        }
    }

    fn read_u8(&mut self) -> Option<u8> {
        if self.chunk.is_empty() {
            return None;
        }
        let field = self.chunk.split_to(1);
        Some(field[0])
    }

    fn read_u64(&mut self) -> Option<u64> {
        let field = self.read_exact(8)?;
        Some(u64::from_be_bytes(field[..].try_into().expect("exactly 8 bytes were read")))
    }

    /// Reads a length field, and fails if it exceeds `max`.
    fn read_len(&mut self, max: u64) -> Result<Option<usize>, CodecError> {
        let Some(len) = self.read_u64() else { return Ok(None) };
        match usize::try_from(len) {
            Ok(fits) if len <= max => Ok(Some(fits)),
            _ => Err(CodecError::TooLong { len, max }),
        }
    }
}

/// Decodes length-prefixed raft messages from a message stream or from the start of a snapshot
/// body.
#[derive(Debug)]
pub struct MessageDecoder {
    input: Input,
    len: Option<usize>,
    max: u64,
}

impl MessageDecoder {
    /// Creates a decoder for a message stream.
    pub fn stream() -> MessageDecoder {
        MessageDecoder { input: Input::default(), len: None, max: MESSAGE_MAX }
    }

    /// Creates a decoder for the raft message that precedes a database snapshot.
    pub fn snapshot() -> MessageDecoder {
        MessageDecoder { max: SNAPSHOT_MESSAGE_MAX, ..MessageDecoder::stream() }
    }

    /// Adds a chunk of input. Afterwards, call [`next`](Self::next) until it returns `None`.
    pub fn push(&mut self, chunk: Bytes) {
        self.input.push(chunk);
    }

    /// Returns the next complete frame, or `None` if more input is needed.
    ///
    /// # Errors
    /// Fails if the input is malformed or exceeds a limit. The caller must then close the stream.
    #[expect(
        clippy::should_implement_trait,
        reason = "`None` means that more input is needed, not that the stream ended"
    )]
    pub fn next(&mut self) -> Result<Option<Frame>, CodecError> {
        if self.len.is_none() {
            self.len = self.input.read_len(self.max)?;
        }
        let Some(len) = self.len else { return Ok(None) };

        let Some(bytes) = self.input.read_exact(len) else { return Ok(None) };
        self.len = None;

        let message = Message::decode(bytes)?;
        Ok(Some(frame(message)))
    }

    /// Returns whether a message has been partially received.
    pub fn has_partial_message(&self) -> bool {
        self.len.is_some() || !self.input.partial.is_empty()
    }

    /// Returns the input after the last decoded message, which in a snapshot body is the start of
    /// the database.
    pub fn into_rest(self) -> Bytes {
        self.input.chunk
    }
}

fn frame(message: Message) -> Frame {
    let is_unaddressed = message.from == MemberId::NONE && message.to == MemberId::NONE;
    if is_unaddressed && message.kind == MessageType::MsgHeartbeat {
        Frame::LinkHeartbeat
    } else {
        Frame::Message(message)
    }
}

/// The field of a msgappv2 frame that the decoder expects next.
#[derive(Clone, Copy, Debug)]
enum Next {
    Type,
    Count,
    EntryLength,
    Entry(usize),
    Commit,
    MessageLength,
    Message(usize),
}

/// Decodes the msgappv2 stream of one connection.
#[derive(Debug)]
pub struct AppDecoder {
    input: Input,
    local: MemberId,
    remote: MemberId,
    term: Term,
    index: LogIndex,
    lineage: Lineage,
    next: Next,
    /// Number of raft entries still to be read in the current msgappv2 entries frame.
    entries_left: u64,
    /// The raft entries read so far from the current msgappv2 entries frame.
    entries: Vec<Entry>,
    /// Total encoded size of `entries` in bytes.
    bytes: u64,
}

impl AppDecoder {
    /// Creates a decoder for messages from `remote` to `local`. The member IDs are needed because
    /// msgappv2 entries frames omit them.
    pub fn new(local: MemberId, remote: MemberId) -> AppDecoder {
        AppDecoder {
            input: Input::default(),
            local,
            remote,
            term: Term(0),
            index: LogIndex(0),
            lineage: Lineage::UNKNOWN,
            next: Next::Type,
            entries_left: 0,
            entries: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds a chunk of input. Afterwards, call [`next`](Self::next) until it returns `None`.
    pub fn push(&mut self, chunk: Bytes) {
        self.input.push(chunk);
    }

    /// Returns the next complete frame, or `None` if more input is needed.
    ///
    /// # Errors
    /// Fails if the input is malformed or exceeds a limit. The caller must then close the stream.
    #[expect(
        clippy::should_implement_trait,
        reason = "`None` means that more input is needed, not that the stream ended"
    )]
    pub fn next(&mut self) -> Result<Option<Frame>, CodecError> {
        loop {
            match self.step()? {
                Step::NeedMore => return Ok(None),
                Step::Continue(next) => self.next = next,
                Step::Done(frame) => {
                    self.next = Next::Type;
                    return Ok(Some(frame));
                }
            }
        }
    }

    fn step(&mut self) -> Result<Step, CodecError> {
        match self.next {
            Next::Type => {
                let Some(frame_type) = self.input.read_u8() else { return Ok(Step::NeedMore) };
                self.begin(frame_type)
            }

            // The fields of an entries frame (0x01).
            Next::Count => {
                let Some(count) = self.input.read_u64() else { return Ok(Step::NeedMore) };
                self.count(count)
            }
            Next::EntryLength => {
                let remaining = MESSAGE_MAX - self.bytes;
                let Some(len) = self.input.read_len(remaining)? else { return Ok(Step::NeedMore) };
                Ok(Step::Continue(Next::Entry(len)))
            }
            Next::Entry(len) => {
                let Some(bytes) = self.input.read_exact(len) else { return Ok(Step::NeedMore) };
                self.entry(bytes)
            }
            Next::Commit => {
                let Some(commit) = self.input.read_u64() else { return Ok(Step::NeedMore) };
                let message = self.app(LogIndex(commit));
                Ok(Step::Done(Frame::Message(message)))
            }

            // The fields of a full message frame (0x02).
            Next::MessageLength => {
                let Some(len) = self.input.read_len(MESSAGE_MAX)? else {
                    return Ok(Step::NeedMore);
                };
                Ok(Step::Continue(Next::Message(len)))
            }
            Next::Message(len) => {
                let Some(bytes) = self.input.read_exact(len) else { return Ok(Step::NeedMore) };
                self.message(bytes)
            }
        }
    }

    fn begin(&self, frame_type: u8) -> Result<Step, CodecError> {
        match frame_type {
            LINK_HEARTBEAT => Ok(Step::Done(Frame::LinkHeartbeat)),
            // An entries frame inherits the term of the last full message. Without one its term
            // would be 0, which raft treats as a local message.
            ENTRIES if self.term == Term(0) => Err(CodecError::MissingBase),
            ENTRIES => Ok(Step::Continue(Next::Count)),
            MESSAGE => Ok(Step::Continue(Next::MessageLength)),
            other => Err(CodecError::UnknownType(other)),
        }
    }

    fn count(&mut self, n: u64) -> Result<Step, CodecError> {
        if n > ENTRIES_MAX {
            return Err(CodecError::TooManyEntries(n));
        }

        self.entries_left = n;
        self.bytes = 0;
        Ok(Step::Continue(self.after_entry()))
    }

    fn after_entry(&self) -> Next {
        if self.entries_left == 0 { Next::Commit } else { Next::EntryLength }
    }

    fn entry(&mut self, bytes: Bytes) -> Result<Step, CodecError> {
        self.bytes += bytes.len() as u64;
        self.entries_left -= 1;
        self.entries.push(Entry::decode(bytes)?);
        Ok(Step::Continue(self.after_entry()))
    }

    /// Builds the MsgApp of a msgappv2 entries frame. The term and index, which the frame omits,
    /// continue from the previous message.
    fn app(&mut self, commit: LogIndex) -> Message {
        let entries = std::mem::take(&mut self.entries);
        let index = self.index;
        self.index = index.saturating_add(entries.len() as u64);

        Message {
            kind: MessageType::MsgApp,
            from: self.remote,
            to: self.local,
            term: self.term,
            log_term: self.term,
            index,
            entries,
            commit,
            lineage: self.lineage,
            ..Message::default()
        }
    }

    fn message(&mut self, bytes: Bytes) -> Result<Step, CodecError> {
        let message = Message::decode(bytes)?;
        (self.term, self.index) = base(&message);
        self.lineage = message.lineage;
        Ok(Step::Done(frame(message)))
    }
}

#[expect(clippy::large_enum_variant, reason = "values are destructured immediately")]
enum Step {
    /// The decoder needs more input.
    NeedMore,
    Continue(Next),
    Done(Frame),
}

/// Returns the term and index from which a msgappv2 entries frame after `message` continues.
fn base(message: &Message) -> (Term, LogIndex) {
    (message.term, message.entries.last().map_or(message.index, |e| e.index))
}

// Encoding

/// Appends `message` to `buffer`, preceded by its length as a `u64`.
pub fn put_message(buffer: &mut BytesMut, message: &Message) {
    let message = message.to_pb();
    let len = message.encoded_len();

    buffer.reserve(8 + len);
    buffer.put_u64(len as u64);
    message.encode(buffer).expect("encoding into a BytesMut cannot run out of space");
}

/// Appends the message stream's link heartbeat, as Go 3.7 writes it.
pub fn put_message_heartbeat(buffer: &mut BytesMut) {
    put_message(buffer, &Message { kind: MessageType::MsgHeartbeat, ..Message::default() });
}

/// Encodes the msgappv2 stream of one connection.
#[derive(Debug, Default)]
pub struct AppEncoder {
    term: Term,
    index: LogIndex,
    lineage: Lineage,
}

impl AppEncoder {
    /// Appends a message: only its entries and commit index if it continues the previous MsgApp,
    /// and the full message otherwise.
    pub fn put(&mut self, buffer: &mut BytesMut, message: &Message) {
        if self.is_continuation(message) {
            self.put_entries(buffer, message);
        } else {
            buffer.put_u8(MESSAGE);
            put_message(buffer, message);
            (self.term, self.index) = base(message);
            self.lineage = message.lineage;
        }
    }

    /// Appends the link heartbeat.
    pub fn put_heartbeat(buffer: &mut BytesMut) {
        buffer.put_u8(LINK_HEARTBEAT);
    }

    /// Returns whether `m` continues the previous MsgApp, so that only its entries and commit index
    /// need to be sent. Unlike Go etcd, this also requires the last index to match the entry count,
    /// because the decoder derives it from that count.
    fn is_continuation(&self, m: &Message) -> bool {
        let has_base = self.term != Term(0);
        let follows_base = m.index == self.index
            && m.log_term == self.term
            && m.term == self.term
            && m.lineage == self.lineage;
        if !has_base || m.kind != MessageType::MsgApp || !follows_base {
            return false;
        }

        let count = m.entries.len() as u64;
        count <= ENTRIES_MAX
            && m.entries.last().is_none_or(|last| last.index.offset_from(m.index) == Some(count))
    }

    fn put_entries(&mut self, buffer: &mut BytesMut, message: &Message) {
        buffer.put_u8(ENTRIES);
        buffer.put_u64(message.entries.len() as u64);

        for entry in &message.entries {
            let entry = entry.to_pb();
            let len = entry.encoded_len();
            buffer.reserve(8 + len);
            buffer.put_u64(len as u64);
            entry.encode(buffer).expect("encoding into a BytesMut cannot run out of space");
        }

        buffer.put_u64(message.commit.0);

        self.index += message.entries.len() as u64;
    }
}

#[cfg(test)]
mod tests;
