//! Prepares a client's HTTP/2 frames for the h2 crate.
//!
//! Frames normally pass through without being copied. There are three exceptions:
//!
//! * Header blocks go through the [`HeaderFilter`], which needs them whole. A block that spans
//!   several reads or frames is buffered here, where it counts against the connection's memory
//!   budget.
//! * Empty DATA frames that do not end their stream are dropped. Go ignores them, but h2 closes a
//!   connection after 100.
//! * Frames that make the header compression state unknown end the connection with a [`GoAway`].

use crate::http2::frames::{self, FRAME_HEADER_LEN, Frame, GoAway, Kind};
use crate::http2::hpack::{HEADER_LIST_MAX, HeaderFilter};

/// Maximum payload of a frame, in bytes. We do not change the default of `SETTINGS_MAX_FRAME_SIZE`.
const FRAME_MAX: usize = 16 << 10;
/// Bytes of the priority fields of a HEADERS frame.
const PRIORITY_LEN: usize = 5;

/// The state of the client-to-server half of one connection, after the preface.
#[derive(Debug, Default)]
pub(crate) struct Inbound {
    /// An incomplete frame header, or an incomplete HEADERS or CONTINUATION frame.
    partial: Vec<u8>,
    /// Payload bytes of the current frame that have yet to pass through.
    remaining: usize,
    /// The HEADERS frame of an unfinished header block, and the fragments received so far.
    block: Option<(Frame, Vec<u8>)>,
    headers: HeaderFilter,
}

/// Collects the output of [`Inbound::filter`]. It copies nothing as long as the output is a prefix
/// of the input.
struct Output<'a> {
    unchanged: usize,
    diverged: bool,
    rest: &'a mut Vec<u8>,
}

impl Output<'_> {
    fn pass(&mut self, bytes: &[u8]) {
        if self.diverged {
            self.rest.extend_from_slice(bytes);
        } else {
            self.unchanged += bytes.len();
        }
    }

    /// Writes `block` as a replacement for the header block that began with `first`.
    fn write_block(&mut self, first: Frame, block: &[u8]) {
        self.diverged = true;

        let mut kind = frames::HEADERS;
        let mut flags = first.flags & frames::END_STREAM;
        let mut rest = block;
        loop {
            let (fragment, after) = rest.split_at(rest.len().min(FRAME_MAX));
            if after.is_empty() {
                flags |= frames::END_HEADERS;
            }
            frames::write_frame(self.rest, kind, flags, first.stream, fragment);

            if after.is_empty() {
                return;
            }
            kind = frames::CONTINUATION;
            flags = 0;
            rest = after;
        }
    }
}

impl Inbound {
    /// Filters the next bytes from the client. The output is the first `n` bytes of `input`, where
    /// `n` is the return value, followed by what is appended to `rest`.
    ///
    /// Calls `observe` for each frame. A header block is reported once, as its HEADERS frame,
    /// together with its approximate decoded size in bytes.
    ///
    /// # Errors
    /// Returns the reason to close the connection with. The filter must not be used afterwards.
    pub fn filter(
        &mut self,
        input: &[u8],
        rest: &mut Vec<u8>,
        mut observe: impl FnMut(Frame, usize),
    ) -> Result<usize, GoAway> {
        // Many small header blocks in one read must not add up to an output without bound.
        let output_max = input.len() + self.buffered() + HEADER_LIST_MAX;

        // Prepend the incomplete frame that the previous read left over.
        let mut joined = std::mem::take(&mut self.partial);
        let mut out = Output { unchanged: 0, diverged: !joined.is_empty(), rest };
        let mut input = input;
        if !joined.is_empty() {
            joined.extend_from_slice(input);
            input = &joined;
        }

        loop {
            // Pass on the rest of the current frame's payload.
            let (payload, after) = input.split_at(self.remaining.min(input.len()));
            out.pass(payload);
            self.remaining -= payload.len();
            input = after;

            let Some((header, after)) = input.split_first_chunk::<FRAME_HEADER_LEN>() else {
                break;
            };
            let frame = Frame::parse(header);

            // A CONTINUATION frame of the same stream must follow an unfinished header block, and
            // is not allowed anywhere else.
            let unfinished_stream = self.block.as_ref().map(|(first, _)| first.stream);
            let continued_stream = (frame.kind == Kind::Continuation).then_some(frame.stream);
            if unfinished_stream != continued_stream {
                return Err(GoAway::BAD_CONTINUATION);
            }

            if !matches!(frame.kind, Kind::Headers | Kind::Continuation) {
                observe(frame, 0);

                let is_empty_data = frame.kind == Kind::Data && frame.len == 0;
                let should_drop = is_empty_data && frame.stream != 0 && !frame.ends_stream();
                if should_drop {
                    out.diverged = true;
                } else {
                    out.pass(header);
                }

                self.remaining = frame.len;
                input = after;
                continue;
            }

            // The filter needs HEADERS and CONTINUATION frames whole.
            if frame.len > FRAME_MAX {
                return Err(GoAway::FRAME_TOO_LARGE);
            }
            let Some((whole, after)) = input.split_at_checked(FRAME_HEADER_LEN + frame.len) else {
                break;
            };

            self.filter_header_frame(frame, whole, &mut out, &mut observe)?;
            if out.rest.len() > output_max {
                return Err(GoAway::BAD_HEADER_BLOCK);
            }
            input = after;
        }

        self.partial = input.to_vec();
        Ok(out.unchanged)
    }

    /// Returns the number of bytes of unfinished header blocks.
    pub fn buffered(&self) -> usize {
        self.partial.len() + self.block.as_ref().map_or(0, |(_, fragments)| fragments.len())
    }

    fn filter_header_frame(
        &mut self,
        frame: Frame,
        whole: &[u8],
        out: &mut Output<'_>,
        observe: &mut impl FnMut(Frame, usize),
    ) -> Result<(), GoAway> {
        let fragment =
            fragment(frame, &whole[FRAME_HEADER_LEN..]).ok_or(GoAway::BAD_HEADER_BLOCK)?;
        let is_last = frame.flags & frames::END_HEADERS != 0;

        // A block that fits in one frame needs no buffering.
        if is_last && self.block.is_none() {
            let filtered = self.headers.filter(fragment).ok_or(GoAway::BAD_HEADER_BLOCK)?;
            observe(frame, filtered.size);
            match filtered.rewritten {
                Some(block) => out.write_block(frame, &block),
                None => out.pass(whole),
            }
            return Ok(());
        }

        // Withhold the fragments until the block is complete.
        out.diverged = true;
        let (first, mut block) = self.block.take().unwrap_or((frame, Vec::new()));
        block.extend_from_slice(fragment);
        if block.len() > 2 * HEADER_LIST_MAX {
            metrics::Limit::HeaderSize.report();
            return Err(GoAway::BAD_HEADER_BLOCK);
        }

        if !is_last {
            self.block = Some((first, block));
            return Ok(());
        }

        let filtered = self.headers.filter(&block).ok_or(GoAway::BAD_HEADER_BLOCK)?;
        observe(first, filtered.size);
        let block = filtered.rewritten.unwrap_or(block);
        out.write_block(first, &block);
        Ok(())
    }
}

/// Returns the header block fragment of a HEADERS or CONTINUATION frame (RFC 9113, sections 6.2 and
/// 6.10).
fn fragment(frame: Frame, mut payload: &[u8]) -> Option<&[u8]> {
    let has = |flag| frame.kind == Kind::Headers && frame.flags & flag != 0;
    let padding = if has(frames::PADDED) { usize::from(*payload.split_off_first()?) } else { 0 };

    let start = if has(frames::PRIORITY) { PRIORITY_LEN } else { 0 };
    let end = payload.len().checked_sub(padding)?;
    payload.get(start..end)
}

#[cfg(test)]
mod tests;
