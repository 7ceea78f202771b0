//! Accepts a ClientHello whose server name (SNI) is not a host name, such as `localhost:2379`.
//!
//! grpcio sends such names, and Go accepts them. rustls rejects them, and has no option to change
//! that. The server does not use the name, so such a handshake is read again with the name
//! *masked*: the `server_name` extension gets an unassigned type, which rustls ignores.
//!
//! ```text
//! client ─► MaskedStream: swap the types ─► rustls ─► TranscriptHash: swap them back ─► hash
//! ```
//! Both sides authenticate a hash of the handshake messages as they were sent, so the swap is
//! undone wherever rustls hashes them. Swapping twice restores any input. The handshake therefore
//! still fails if a byte has been changed in transit, and also if rustls ever hashes differently.
//!
//! A handshake with a valid name, or without one, is never masked.

use rustls::crypto::{CryptoProvider, aws_lc_rs, hash};
use rustls::server::{Accepted, AcceptedAlert, Acceptor};
use rustls::{
    CipherSuiteCommon, Error, PeerMisbehaved, SupportedCipherSuite, Tls12CipherSuite,
    Tls13CipherSuite,
};
use std::io;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

/// The unassigned extension type that is swapped with `server_name`, whose type is 0.
const MASKED_TYPE: u8 = 0xfe;
/// The type of a record that carries handshake messages (RFC 8446, section 5.1).
const HANDSHAKE_RECORD: u8 = 22;
/// The type of a ClientHello message (RFC 8446, section 4).
const CLIENT_HELLO: u8 = 1;
/// Number of bytes that are read at a time. rustls takes no more in one call.
const READ_BYTES: usize = 4096;

/// A connection whose incoming bytes are masked if its ClientHello requires that.
#[derive(Debug)]
pub struct MaskedStream<S> {
    inner: S,
    mask: Option<Mask>,
}

impl<S> MaskedStream<S> {
    pub(crate) fn is_masked(&self) -> bool {
        self.mask.is_some()
    }

    /// Stops masking. Must be called when the handshake is complete.
    pub(crate) fn end_handshake(&mut self) {
        self.mask = None;
    }
}

/// Reads the ClientHello, and returns it with the stream on which to continue the handshake.
///
/// # Errors
/// Fails if the stream fails or ends, or if the message is invalid. For an invalid message, the
/// client is sent an alert.
pub(crate) async fn read_hello<S>(
    inner: S,
    reserve: &mut impl FnMut(usize) -> io::Result<()>,
) -> io::Result<(Accepted, MaskedStream<S>)>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut stream = MaskedStream { inner, mask: None };
    let mut acceptor = Acceptor::default();
    let mut buffer = vec![0; READ_BYTES];
    // rustls limits the size of a ClientHello, and with it this record.
    let mut reads = Vec::new();

    loop {
        let count = stream.read(&mut buffer).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        // Both rustls and `reads` keep a copy.
        reserve(2 * count + size_of::<Vec<u8>>())?;
        reads.push(buffer[..count].to_vec());
        let mut outcome = feed(&mut acceptor, &buffer[..count])?;

        // Start again with the name masked.
        let invalid_name = Error::from(PeerMisbehaved::ServerNameMustContainOneHostName);
        if matches!(&outcome, Err((error, _)) if *error == invalid_name) && !stream.is_masked() {
            let mut masked = reads.concat();
            stream.mask.insert(Mask::default()).apply(&mut masked);

            acceptor = Acceptor::default();
            let mut rest = masked.as_slice();
            for read in &reads {
                let same_part = rest.split_off(..read.len()).expect("masking keeps the length");
                outcome = feed(&mut acceptor, same_part)?;
            }
        }

        match outcome {
            Ok(None) => {}
            Ok(Some(accepted)) => return Ok((accepted, stream)),
            Err((error, mut alert)) => {
                let mut encoded = Vec::new();
                alert.write_all(&mut encoded)?;
                // The client may have left, which is not the cause of the failure.
                let _ = stream.write_all(&encoded).await;
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }
}

/// What rustls makes of the bytes so far. `Ok(None)` means that it needs more.
type Outcome = Result<Option<Accepted>, (Error, AcceptedAlert)>;

fn feed(acceptor: &mut Acceptor, mut bytes: &[u8]) -> io::Result<Outcome> {
    while !bytes.is_empty() {
        if acceptor.read_tls(&mut bytes)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(acceptor.accept())
}

/// Swaps the extension types in a stream of TLS records, however it is split into reads.
///
/// A client sends a second ClientHello if the server asks for another key share.
#[derive(Debug, Default)]
struct Mask {
    /// The part of the current record's header that has been read.
    header: Vec<u8>,
    /// Number of bytes of the current record's payload that are still to come.
    payload_left: u16,
    is_handshake: bool,
    /// The payloads of the handshake records so far, as they were received.
    messages: Vec<u8>,
}

impl Mask {
    fn apply(&mut self, bytes: &mut [u8]) {
        let first_new = self.messages.len();
        let mut positions = Vec::new();
        for (position, byte) in bytes.iter().enumerate() {
            if self.is_in_handshake_message(*byte) {
                self.messages.push(*byte);
                positions.push(position);
            }
        }

        for offset in type_offsets(&self.messages) {
            if let Some(index) = offset.checked_sub(first_new) {
                bytes[positions[index]] ^= MASKED_TYPE;
            }
        }
    }

    /// Consumes the stream's next byte, and returns whether it is a handshake record's payload.
    fn is_in_handshake_message(&mut self, byte: u8) -> bool {
        if self.payload_left > 0 {
            self.payload_left -= 1;
            return self.is_handshake;
        }

        self.header.push(byte);
        if let [record_type, _, _, length_high, length_low] = self.header[..] {
            self.is_handshake = record_type == HANDSHAKE_RECORD;
            self.payload_left = u16::from_be_bytes([length_high, length_low]);
            self.header.clear();
        }
        false
    }
}

/// Returns handshake messages as the client sent them, given those that rustls has seen.
pub(crate) fn unmask(messages: &[u8]) -> Vec<u8> {
    let mut unmasked = messages.to_vec();
    for offset in type_offsets(messages) {
        unmasked[offset] ^= MASKED_TYPE;
    }
    unmasked
}

/// Returns the offset of the byte to swap in each ClientHello at the start of `messages`. The last
/// message may be incomplete.
fn type_offsets(messages: &[u8]) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut start = 0;

    while messages.get(start) == Some(&CLIENT_HELLO)
        && let Some(end) = skip_vector(messages, start + 1, 3)
    {
        let available = &messages[..end.min(messages.len())];
        offsets.extend(find_type(available, start + 4));
        start = end;
    }
    offsets
}

/// Finds the first extension of either type in the ClientHello whose body starts at `body`, and
/// returns the offset of the type's second byte (RFC 8446, section 4.1.2).
fn find_type(bytes: &[u8], body: usize) -> Option<usize> {
    let session_id = body + 2 + 32;
    let cipher_suites = skip_vector(bytes, session_id, 1)?;
    let compression_methods = skip_vector(bytes, cipher_suites, 2)?;
    let extensions = skip_vector(bytes, compression_methods, 1)?;

    let mut extension = extensions + 2;
    while !matches!(bytes.get(extension..extension + 2)?, [0, 0 | MASKED_TYPE]) {
        extension = skip_vector(bytes, extension + 2, 2)?;
    }
    Some(extension + 1)
}

/// Returns the offset after the vector at `start`, whose length prefix has `prefix_bytes` bytes.
fn skip_vector(bytes: &[u8], start: usize, prefix_bytes: usize) -> Option<usize> {
    let prefix = bytes.get(start..start + prefix_bytes)?;
    let length = prefix.iter().fold(0, |length, byte| (length << 8) | usize::from(*byte));
    Some(start + prefix_bytes + length)
}

/// Returns a provider like `provider` whose cipher suites hash the unmasked handshake.
pub(crate) fn unmasking_provider(provider: &CryptoProvider) -> CryptoProvider {
    static SUITES: LazyLock<Vec<SupportedCipherSuite>> =
        LazyLock::new(|| aws_lc_rs::ALL_CIPHER_SUITES.iter().map(unmasking_suite).collect());

    let replacement = |suite: &SupportedCipherSuite| {
        SUITES.iter().find(|unmasking| unmasking.suite() == suite.suite()).copied()
    };
    let cipher_suites = provider.cipher_suites.iter().filter_map(replacement).collect();
    CryptoProvider { cipher_suites, ..provider.clone() }
}

/// Copies a suite with another transcript hash. The copy is leaked, because rustls takes only
/// static suites.
fn unmasking_suite(suite: &SupportedCipherSuite) -> SupportedCipherSuite {
    let unmasking = |common: &CipherSuiteCommon| CipherSuiteCommon {
        hash_provider: Box::leak(Box::new(TranscriptHash(common.hash_provider))),
        ..*common
    };

    match *suite {
        SupportedCipherSuite::Tls12(suite) => {
            let copy = Tls12CipherSuite { common: unmasking(&suite.common), ..*suite };
            SupportedCipherSuite::Tls12(Box::leak(Box::new(copy)))
        }
        SupportedCipherSuite::Tls13(suite) => {
            let copy = Tls13CipherSuite { common: unmasking(&suite.common), ..*suite };
            SupportedCipherSuite::Tls13(Box::leak(Box::new(copy)))
        }
    }
}

/// A hash function that unmasks the handshake messages that it is given.
struct TranscriptHash(&'static dyn hash::Hash);

impl hash::Hash for TranscriptHash {
    fn start(&self) -> Box<dyn hash::Context> {
        Box::new(TranscriptContext(self.0.start()))
    }

    fn hash(&self, data: &[u8]) -> hash::Output {
        self.0.hash(data)
    }

    fn output_len(&self) -> usize {
        self.0.output_len()
    }

    fn algorithm(&self) -> hash::HashAlgorithm {
        self.0.algorithm()
    }
}

struct TranscriptContext(Box<dyn hash::Context>);

impl hash::Context for TranscriptContext {
    fn fork_finish(&self) -> hash::Output {
        self.0.fork_finish()
    }

    fn fork(&self) -> Box<dyn hash::Context> {
        Box::new(TranscriptContext(self.0.fork()))
    }

    fn finish(self: Box<Self>) -> hash::Output {
        self.0.finish()
    }

    /// rustls passes each ClientHello whole, and in a call of its own.
    fn update(&mut self, messages: &[u8]) {
        self.0.update(&unmask(messages));
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MaskedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;

        if let Some(mask) = &mut self.mask {
            mask.apply(&mut buf.filled_mut()[start..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MaskedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a ClientHello with empty extensions of the given types.
    fn hello(types: &[u16]) -> Vec<u8> {
        let mut body = vec![3, 3];
        body.extend([0; 32]);
        body.extend([0, 0, 2, 0x13, 1, 1, 0, 0, 4 * types.len() as u8]);
        for extension_type in types {
            body.extend(extension_type.to_be_bytes());
            body.extend([0, 0]);
        }
        [vec![CLIENT_HELLO, 0, 0, body.len() as u8], body].concat()
    }

    fn records(messages: &[u8], record_bytes: usize) -> Vec<u8> {
        let mut stream = Vec::new();
        for payload in messages.chunks(record_bytes) {
            stream.extend([HANDSHAKE_RECORD, 3, 3, 0, payload.len() as u8]);
            stream.extend(payload);
        }
        stream
    }

    #[test]
    fn masks_both_hellos_however_they_are_split() {
        let change_cipher_spec = vec![20, 3, 3, 0, 1, 1];
        let stream = |types: &[u16], record_bytes| {
            let hello = records(&hello(types), record_bytes);
            [hello.clone(), change_cipher_spec.clone(), hello].concat()
        };

        for record_bytes in 1..70 {
            for read_bytes in 1..70 {
                let mut received = stream(&[10, 0, 43], record_bytes);
                let mut mask = Mask::default();
                for read in received.chunks_mut(read_bytes) {
                    mask.apply(read);
                }

                assert_eq!(received, stream(&[10, 0xfe, 43], record_bytes));
            }
        }
    }

    /// Otherwise two different messages would have the same transcript hash.
    #[test]
    fn swapping_twice_restores_any_input() {
        let original = hello(&[10, 0xfe, 0, 0x100]);
        for position in 0..original.len() {
            for byte in [0, 1, 0xfe, 0xff] {
                let mut messages = original.clone();
                messages[position] = byte;

                assert_eq!(unmask(&unmask(&messages)), messages);
            }
        }
    }
}
