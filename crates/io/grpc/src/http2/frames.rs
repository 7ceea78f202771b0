//! HTTP/2 framing (RFC 9113, section 4.1), as far as we need it outside the h2 crate.
//!
//! ```text
//! | length: u24 BE | type: u8 | flags: u8 | stream: u32 BE, first bit reserved | payload |
//! ```

/// The first bytes that a client sends on an HTTP/2 connection.
pub(crate) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const FRAME_HEADER_LEN: usize = 9;
/// How many payload bytes of RST_STREAM and GOAWAY frames [`Scanner`] reports.
const EXCERPT_LEN: usize = 40;

// Frame types.
const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
pub(crate) const CONTINUATION: u8 = 9;

// Bits of the flags byte in an HTTP/2 frame header.
pub(crate) const END_STREAM: u8 = 0x1;
pub(crate) const ACK: u8 = 0x1;
pub(crate) const END_HEADERS: u8 = 0x4;
pub(crate) const PADDED: u8 = 0x8;
pub(crate) const PRIORITY: u8 = 0x20;

// Error codes (RFC 9113, section 7).
pub(crate) const NO_ERROR: u32 = 0;
const PROTOCOL_ERROR: u32 = 1;
const FRAME_SIZE_ERROR: u32 = 6;
pub(crate) const CANCEL: u32 = 8;
const COMPRESSION_ERROR: u32 = 9;
const ENHANCE_YOUR_CALM: u32 = 11;

/// Returns the name of an error code.
pub(crate) fn error_name(code: u32) -> &'static str {
    const NAMES: [&str; 14] = [
        "NO_ERROR",
        "PROTOCOL_ERROR",
        "INTERNAL_ERROR",
        "FLOW_CONTROL_ERROR",
        "SETTINGS_TIMEOUT",
        "STREAM_CLOSED",
        "FRAME_SIZE_ERROR",
        "REFUSED_STREAM",
        "CANCEL",
        "COMPRESSION_ERROR",
        "CONNECT_ERROR",
        "ENHANCE_YOUR_CALM",
        "INADEQUATE_SECURITY",
        "HTTP_1_1_REQUIRED",
    ];
    NAMES.get(code as usize).unwrap_or(&"unknown")
}

/// The frame types that we distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Data,
    Headers,
    Reset,
    Ping,
    GoAway,
    Continuation,
    Other,
}

/// A frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub kind: Kind,
    pub flags: u8,
    pub stream: u32,
    /// Payload length in bytes.
    pub len: usize,
}

impl Frame {
    pub fn parse(header: &[u8; FRAME_HEADER_LEN]) -> Frame {
        let [l0, l1, l2, kind, flags, s0, s1, s2, s3] = *header;
        let kind = match kind {
            DATA => Kind::Data,
            HEADERS => Kind::Headers,
            RST_STREAM => Kind::Reset,
            PING => Kind::Ping,
            GOAWAY => Kind::GoAway,
            CONTINUATION => Kind::Continuation,
            _ => Kind::Other,
        };

        let len = u32::from_be_bytes([0, l0, l1, l2]) as usize;
        let stream = u32::from_be_bytes([s0 & 0x7f, s1, s2, s3]);
        Frame { kind, flags, stream, len }
    }

    pub fn ends_stream(self) -> bool {
        matches!(self.kind, Kind::Data | Kind::Headers) && self.flags & END_STREAM != 0
    }
}

/// Appends a frame to `out`. The payload must be shorter than 16 MiB.
pub(crate) fn write_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// A reason to close a connection: the error code and debug data of a GOAWAY frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GoAway {
    pub code: u32,
    pub reason: &'static str,
}

impl GoAway {
    pub const GRACEFUL: GoAway = GoAway { code: NO_ERROR, reason: "" };
    /// gRPC clients match on this text and double their keepalive interval.
    pub const TOO_MANY_PINGS: GoAway = GoAway { code: ENHANCE_YOUR_CALM, reason: "too_many_pings" };
    pub const OUT_OF_MEMORY: GoAway =
        GoAway { code: ENHANCE_YOUR_CALM, reason: "too_many_streams_or_headers" };
    pub const BAD_CONTINUATION: GoAway =
        GoAway { code: PROTOCOL_ERROR, reason: "broken_continuation_sequence" };
    pub const BAD_HEADER_BLOCK: GoAway =
        GoAway { code: COMPRESSION_ERROR, reason: "invalid_or_oversized_header_block" };
    pub const FRAME_TOO_LARGE: GoAway =
        GoAway { code: FRAME_SIZE_ERROR, reason: "header_frame_too_large" };

    /// Returns the encoded GOAWAY frame. The client may safely retry streams above `last_stream` on
    /// another connection.
    pub fn frame(self, last_stream: u32) -> Vec<u8> {
        let payload =
            [&last_stream.to_be_bytes(), &self.code.to_be_bytes(), self.reason.as_bytes()].concat();
        let mut frame = Vec::new();
        write_frame(&mut frame, GOAWAY, 0, 0, &payload);
        frame
    }
}

/// Finds the frames in a byte stream that arrives in arbitrary chunks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scanner {
    /// The header of the current frame, followed by an excerpt of its payload.
    buffer: [u8; FRAME_HEADER_LEN + EXCERPT_LEN],
    filled: usize,
    /// Payload bytes to skip before the next frame.
    skip: usize,
}

impl Default for Scanner {
    fn default() -> Scanner {
        Scanner { buffer: [0; _], filled: 0, skip: 0 }
    }
}

impl Scanner {
    /// Consumes `bytes` and calls `observe` for each frame. For RST_STREAM and GOAWAY frames,
    /// `observe` also receives the start of the payload.
    pub fn feed(&mut self, mut bytes: &[u8], mut observe: impl FnMut(Frame, &[u8])) {
        loop {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];

            let buffered = self.fill(FRAME_HEADER_LEN, &mut bytes);
            let Some(header) = buffered.and_then(<[u8]>::first_chunk) else { return };
            let frame = Frame::parse(header);

            let excerpt = if matches!(frame.kind, Kind::Reset | Kind::GoAway) {
                frame.len.min(EXCERPT_LEN)
            } else {
                0
            };
            let Some(start) = self.fill(FRAME_HEADER_LEN + excerpt, &mut bytes) else { return };

            observe(frame, &start[FRAME_HEADER_LEN..]);
            self.filled = 0;
            self.skip = frame.len - excerpt;
        }
    }

    /// Returns whether the bytes so far end at a frame boundary.
    pub fn between_frames(&self) -> bool {
        self.filled == 0 && self.skip == 0
    }

    /// Moves input into the buffer and returns the first `len` bytes of the frame once they are
    /// there.
    fn fill(&mut self, len: usize, input: &mut &[u8]) -> Option<&[u8]> {
        let missing = len.saturating_sub(self.filled);
        let (taken, rest) = input.split_at(input.len().min(missing));
        *input = rest;

        self.buffer[self.filled..][..taken.len()].copy_from_slice(taken);
        self.filled += taken.len();
        self.buffer[..self.filled].get(..len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scanner_finds_frames_at_any_chunk_size() {
        let mut bytes = Vec::new();
        for (kind, flags, stream, len) in
            [(4, 0, 0, 12), (1, 5, 0x8000_0001, 300), (0, 1, 3, 0), (3, 0, 3, 4), (7, 0, 0, 50)]
        {
            write_frame(&mut bytes, kind, flags, stream, &vec![0xff; len]);
        }

        let expected = [
            (Frame { kind: Kind::Other, flags: 0, stream: 0, len: 12 }, vec![]),
            (Frame { kind: Kind::Headers, flags: 5, stream: 1, len: 300 }, vec![]),
            (Frame { kind: Kind::Data, flags: 1, stream: 3, len: 0 }, vec![]),
            (Frame { kind: Kind::Reset, flags: 0, stream: 3, len: 4 }, vec![0xff; 4]),
            (Frame { kind: Kind::GoAway, flags: 0, stream: 0, len: 50 }, vec![0xff; EXCERPT_LEN]),
        ];

        for chunk in 1..bytes.len() {
            let mut scanner = Scanner::default();
            let mut seen = Vec::new();
            for part in bytes.chunks(chunk) {
                scanner.feed(part, |frame, excerpt| seen.push((frame, excerpt.to_vec())));
            }

            assert_eq!(seen, expected, "chunks of {chunk}");
            assert!(scanner.between_frames());
            scanner.feed(&[0], |_, _| {});
            assert!(!scanner.between_frames());
        }
    }
}
