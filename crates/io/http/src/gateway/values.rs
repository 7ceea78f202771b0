//! Splits a byte stream into consecutive JSON values. As in grpc-gateway, streaming requests are
//! concatenated values, and a unary call uses only the first value of its body.
//!
//! This module only finds where each value ends. The JSON parser validates it later.

use super::source::Source;
use bytes::{Bytes, BytesMut};
use grpc::Owner;
use grpc::memory::{Purpose, Reservation};
use tonic::Status;

/// Bytes per JSON object while the gateway converts a request: a dynamic message and a node of its
/// field map.
const JSON_OBJECT: usize = 1024;
/// Estimated bytes of memory per JSON array element or object member while a request is converted
/// to protobuf.
const JSON_VALUE: usize = 128;

/// Returns the bytes that the gateway needs to convert `json` into a protobuf message, including
/// `json` itself.
fn json_footprint(json: &[u8]) -> usize {
    let structure = json.iter().map(|byte| match byte {
        b'{' => JSON_OBJECT,
        b',' => JSON_VALUE,
        _ => 0,
    });
    3 * json.len() + structure.sum::<usize>()
}

/// Reads consecutive JSON values from a request body.
pub(crate) struct ValueReader {
    source: Source,
    buffer: BytesMut,
    reservation: Reservation,
    scanner: Scanner,
    /// Bytes of memory needed to convert the scanned part of the current value.
    footprint: usize,
    /// Maximum memory in bytes that converting one value may need.
    limit: usize,
    ended: bool,
}

impl ValueReader {
    pub fn new(owner: &Owner, source: Source, limit: usize) -> ValueReader {
        ValueReader {
            source,
            buffer: BytesMut::new(),
            reservation: Reservation::new(owner),
            scanner: Scanner::default(),
            footprint: 0,
            limit,
            ended: false,
        }
    }

    /// Returns the connection that the values arrive on.
    pub fn owner(&self) -> &Owner {
        self.reservation.owner()
    }

    /// Returns the next JSON value, or `None` at the end of the body. The last value may be
    /// truncated.
    ///
    /// # Errors
    /// Fails if the value is too large or the memory budget is exhausted.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            // A value that cannot be converted is refused before all of it has been read.
            let unscanned = self.buffer.len() - self.scanner.pos;
            self.reservation.hold(Purpose::Transit, self.footprint + unscanned)?;

            let start = self.scanner.pos;
            let end = self.scanner.scan(&self.buffer);
            self.footprint += json_footprint(&self.buffer[start..self.scanner.pos]);
            if self.footprint > self.limit {
                let limit = self.limit;
                let text = format!(
                    "oxetcd: the JSON of this request needs more than {limit} bytes of memory; \
                     split it"
                );
                return Err(Status::resource_exhausted(text));
            }

            if let Some(end) = end {
                self.scanner = Scanner::default();
                return self.take(end).map(Some);
            }

            if self.ended {
                let rest = self.take(self.buffer.len())?;
                self.scanner = Scanner::default();
                let is_blank = rest.iter().all(u8::is_ascii_whitespace);
                return Ok(if is_blank { None } else { Some(rest) });
            }

            // The value is incomplete, so wait for more of the body.
            match self.source.next().await? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => self.ended = true,
            }
        }
    }

    /// Frees the buffer when no more values are wanted, and returns the reservation of the last
    /// value. The body is left unread.
    pub fn release(&mut self) -> Reservation {
        self.buffer = BytesMut::new();
        self.reservation.take()
    }

    /// Takes the first `n` bytes and reserves the memory needed to convert them. A short remainder
    /// is copied, because it would keep the whole buffer alive.
    fn take(&mut self, n: usize) -> Result<Bytes, Status> {
        let footprint = std::mem::take(&mut self.footprint);
        let remainder_len = self.buffer.len() - n;
        self.reservation.hold(Purpose::State, footprint + remainder_len)?;

        let value = self.buffer.split_to(n).freeze();
        if self.buffer.len() < n {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Ok(value)
    }
}

/// Incremental scanner that finds the end of a JSON value.
#[derive(Debug, Default)]
pub(crate) struct Scanner {
    /// Number of bytes scanned so far.
    pos: usize,
    state: ScanState,
    /// Number of unclosed brackets and braces.
    depth: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ScanState {
    /// Before the first byte of the value.
    #[default]
    Start,
    /// Inside a top-level number or literal such as `null`.
    Literal,
    /// Inside an object or array, but not in a string.
    Container,
    String,
    /// After a backslash in a string.
    Escape,
}

impl Scanner {
    /// Resumes scanning, and returns the end offset of the value once it is complete. `bytes` must
    /// start with the input of the previous call.
    pub fn scan(&mut self, bytes: &[u8]) -> Option<usize> {
        while let Some(byte) = bytes.get(self.pos) {
            if self.state == ScanState::Literal && !is_literal_byte(*byte) {
                return Some(self.pos);
            }

            self.pos += 1;
            let is_complete = self.step(*byte);
            if is_complete {
                return Some(self.pos);
            }
        }
        None
    }

    /// Consumes `byte` and returns whether it ends the value.
    fn step(&mut self, byte: u8) -> bool {
        self.state = match (self.state, byte) {
            (ScanState::Escape, _) => ScanState::String,
            (ScanState::String, b'\\') => ScanState::Escape,
            (ScanState::String, b'"') if self.depth == 0 => return true,
            (ScanState::String, b'"') => ScanState::Container,
            (ScanState::String, _) => ScanState::String,
            (_, b'"') => ScanState::String,
            (_, b'{' | b'[') => {
                self.depth += 1;
                ScanState::Container
            }
            (_, b'}' | b']') => {
                self.depth = self.depth.saturating_sub(1);
                if self.depth == 0 {
                    return true;
                }
                ScanState::Container
            }
            (ScanState::Start, byte) if byte.is_ascii_whitespace() => ScanState::Start,
            // Return a byte that cannot start a value on its own, so that the parser rejects it.
            (ScanState::Start, byte) if !is_literal_byte(byte) => return true,
            (ScanState::Start | ScanState::Literal, _) => ScanState::Literal,
            (ScanState::Container, _) => ScanState::Container,
        };
        false
    }
}

fn is_literal_byte(byte: u8) -> bool {
    !byte.is_ascii_whitespace() && !b"{}[]\",:".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_all(body: &[u8], chunk_len: usize, limit: usize) -> Result<Vec<String>, Status> {
        let mut values = ValueReader::new(
            &Owner::default(),
            Source::from_chunks(body.chunks(chunk_len).map(Bytes::copy_from_slice)),
            limit,
        );

        let mut collected = Vec::new();
        while let Some(value) = values.next().await? {
            collected.push(String::from_utf8_lossy(value.trim_ascii()).into_owned());
        }
        Ok(collected)
    }

    #[tokio::test]
    async fn values_are_found_at_any_chunk_size() {
        let body = br#" {"a":"}\"]{"} {} [1,{"b":[]}]"x\\" 12 null{"c":1}{"cut":"#;
        let expected = [
            r#"{"a":"}\"]{"}"#,
            "{}",
            r#"[1,{"b":[]}]"#,
            r#""x\\""#,
            "12",
            "null",
            r#"{"c":1}"#,
            r#"{"cut":"#,
        ];

        for chunk_len in 1..=body.len() {
            assert_eq!(
                read_all(body, chunk_len, 10_000).await.unwrap(),
                expected,
                "chunk size {chunk_len}"
            );
        }

        assert_eq!(read_all(b" \r\n\t ", 1, 1000).await.unwrap(), [""; 0]);
        assert_eq!(read_all(b"},{", 3, 10_000).await.unwrap(), ["}", ",", "{"]);
    }

    #[tokio::test]
    async fn unterminated_value_hits_memory_limit() {
        for byte in *b"[ " {
            let err = read_all(&[byte; 5000], 100, 1000).await.unwrap_err();
            assert!(err.message().contains("needs more than 1000 bytes of memory"), "{err}");
        }
    }
}
