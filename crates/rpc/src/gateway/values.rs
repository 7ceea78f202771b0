//! Splits a byte stream into consecutive JSON values. As in grpc-gateway, streaming requests are concatenated values, and a unary call uses only the first value of its body.
//!
//! This module only finds where each value ends. The JSON parser validates it later.

use super::source::Source;
use crate::budget::{Claim, Owner};
use crate::footprint::json_footprint;
use bytes::{Bytes, BytesMut};
use tonic::Status;

/// Reads consecutive JSON values from a request body.
pub(crate) struct Values {
    source: Source,
    held: BytesMut,
    claim: Claim,
    scanner: Scanner,
    /// Bytes of memory needed to convert the scanned part of the current value.
    footprint: usize,
    /// Maximum memory in bytes that converting one value may need.
    limit: usize,
    ended: bool,
}

impl Values {
    pub fn new(owner: &Owner, source: Source, limit: usize) -> Values {
        Values {
            source,
            held: BytesMut::new(),
            claim: Claim::new(owner),
            scanner: Scanner::default(),
            footprint: 0,
            limit,
            ended: false,
        }
    }

    /// Returns the connection that the values arrive on.
    pub fn owner(&self) -> &Owner {
        self.claim.owner()
    }

    /// Returns the next JSON value, or `None` at the end of the body. The last value may be truncated.
    ///
    /// # Errors
    /// Fails if the value is too large or the [budget](crate::budget) is exhausted.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.claim.renew();
        loop {
            self.claim.hold(self.held.len())?;
            let start = self.scanner.at;
            let end = self.scanner.scan(&self.held);
            self.footprint += json_footprint(&self.held[start..self.scanner.at]);
            if self.footprint > self.limit {
                let limit = self.limit;
                let text =
                    format!("oxetcd: the JSON of this request needs more than {limit} bytes of memory; split it");
                return Err(Status::resource_exhausted(text));
            }
            if let Some(end) = end {
                self.scanner = Scanner::default();
                return self.take(end).map(Some);
            }
            if self.ended {
                let rest = self.take(self.held.len())?;
                self.scanner = Scanner::default();
                return Ok(Some(rest).filter(|rest| !rest.iter().all(u8::is_ascii_whitespace)));
            }
            let piece = tokio::select! {
                biased;
                piece = self.source.next() => piece,
                why = std::future::poll_fn(|cx| self.claim.poll_overdue(cx)) => return Err(why),
            };
            match piece {
                Some(piece) => self.held.extend_from_slice(&piece),
                None => self.ended = true,
            }
        }
    }

    /// Frees the buffer when no more values are wanted, and returns the claim of the last value. The body is left unread.
    pub fn release(&mut self) -> Claim {
        self.held = BytesMut::new();
        self.claim.take()
    }

    /// Takes the first `n` bytes and claims the memory needed to convert them. A short remainder is copied, because it would
    /// keep the whole buffer alive.
    fn take(&mut self, n: usize) -> Result<Bytes, Status> {
        self.claim.hold(std::mem::take(&mut self.footprint) + (self.held.len() - n))?;
        let value = self.held.split_to(n).freeze();
        if self.held.len() < n {
            self.held = BytesMut::from(&self.held[..]);
        }
        Ok(value)
    }
}

/// Incremental scanner that finds the end of a JSON value.
#[derive(Debug, Default)]
pub(crate) struct Scanner {
    /// Number of bytes scanned so far.
    at: usize,
    within: Within,
    /// Number of unclosed brackets and braces.
    depth: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Within {
    /// Before the first byte of the value.
    #[default]
    Nothing,
    /// Inside a top-level number or literal such as `null`.
    Word,
    /// Inside an object or array, but not in a string.
    Brackets,
    Text,
    /// After a backslash in a string.
    Escape,
}

impl Scanner {
    /// Resumes scanning, and returns the end offset of the value once it is complete. `bytes` must start with the input of the previous call.
    pub fn scan(&mut self, bytes: &[u8]) -> Option<usize> {
        while let Some(byte) = bytes.get(self.at) {
            if self.within == Within::Word && !is_of_a_word(*byte) {
                return Some(self.at);
            }
            self.at += 1;
            if self.step(*byte) {
                return Some(self.at);
            }
        }
        None
    }

    /// Consumes `byte` and returns whether it ends the value.
    fn step(&mut self, byte: u8) -> bool {
        self.within = match (self.within, byte) {
            (Within::Escape, _) => Within::Text,
            (Within::Text, b'\\') => Within::Escape,
            (Within::Text, b'"') if self.depth == 0 => return true,
            (Within::Text, b'"') => Within::Brackets,
            (Within::Text, _) => Within::Text,
            (_, b'"') => Within::Text,
            (_, b'{' | b'[') => {
                self.depth += 1;
                Within::Brackets
            }
            (_, b'}' | b']') => {
                self.depth = self.depth.saturating_sub(1);
                if self.depth == 0 {
                    return true;
                }
                Within::Brackets
            }
            (Within::Nothing, byte) if byte.is_ascii_whitespace() => Within::Nothing,
            // Return a byte that cannot start a value on its own, so that the parser rejects it.
            (Within::Nothing, byte) if !is_of_a_word(byte) => return true,
            (Within::Nothing | Within::Word, _) => Within::Word,
            (Within::Brackets, _) => Within::Brackets,
        };
        false
    }
}

fn is_of_a_word(byte: u8) -> bool {
    !byte.is_ascii_whitespace() && !b"{}[]\",:".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn all(body: &[u8], piece: usize, limit: usize) -> Result<Vec<String>, Status> {
        let mut values =
            Values::new(&Owner::default(), Source::pieces(body.chunks(piece).map(Bytes::copy_from_slice)), limit);
        let mut all = Vec::new();
        while let Some(value) = values.next().await? {
            all.push(String::from_utf8_lossy(value.trim_ascii()).into_owned());
        }
        Ok(all)
    }

    #[tokio::test]
    async fn values_are_found_however_the_bytes_are_cut() {
        let body = br#" {"a":"}\"]{"} {} [1,{"b":[]}]"x\\" 12 null{"c":1}{"cut":"#;
        let expected =
            [r#"{"a":"}\"]{"}"#, "{}", r#"[1,{"b":[]}]"#, r#""x\\""#, "12", "null", r#"{"c":1}"#, r#"{"cut":"#];
        for piece in 1..=body.len() {
            assert_eq!(all(body, piece, 10_000).await.unwrap(), expected, "chunk size {piece}");
        }
        assert_eq!(all(b" \r\n\t ", 1, 1000).await.unwrap(), [""; 0]);
        assert_eq!(all(b"},{", 3, 10_000).await.unwrap(), ["}", ",", "{"]);
    }

    #[tokio::test]
    async fn a_value_is_not_gathered_without_end() {
        for byte in [b'[', b' '] {
            let why = all(&[byte; 5000], 100, 1000).await.unwrap_err();
            assert!(why.message().contains("needs more than 1000 bytes of memory"), "{why}");
        }
    }
}
