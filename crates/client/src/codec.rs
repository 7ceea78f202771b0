//! The gRPC codec for etcd's messages.

use api::wire::{self, Message};
use bytes::{Buf as _, Bytes};
use std::sync::Arc;
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Initial size in bytes of a call's two buffers. It is less than tonic's 8 KiB, because every idle
/// watch keeps them.
const BUFFER_BYTES: usize = 512;
/// Size in bytes at which encoded messages are sent without waiting for more (tonic's default).
const BATCH_BYTES: usize = 32 << 10;

/// A request message of any type, which the attempts of a call share.
pub type AnyRequest = Arc<dyn Encode>;

/// The part of [`Message`] that can be called through a trait object.
pub trait Encode: Send + Sync {
    /// Returns the size of the encoded message, in bytes.
    fn size(&self) -> usize;

    /// Appends the encoded message to `buffer`.
    fn write_to(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message> Encode for M {
    fn size(&self) -> usize {
        self.encoded_len()
    }

    fn write_to(&self, buffer: &mut EncodeBuf<'_>) {
        wire::encode(self, buffer);
    }
}

/// A tonic codec that encodes any request, and leaves responses to [`decode`].
///
/// It has no type parameters, because tonic and the retry logic would otherwise be compiled again
/// for each method.
#[derive(Debug)]
pub struct Codec;

impl tonic::codec::Codec for Codec {
    type Encode = AnyRequest;
    type Decode = Bytes;
    type Encoder = Codec;
    type Decoder = Codec;

    fn encoder(&mut self) -> Codec {
        Codec
    }

    fn decoder(&mut self) -> Codec {
        Codec
    }
}

impl Encoder for Codec {
    type Item = AnyRequest;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }

    fn encode(&mut self, message: AnyRequest, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.size());
        message.write_to(buffer);
        Ok(())
    }
}

impl Decoder for Codec {
    type Item = Bytes;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Decodes a response by Go's rules ([`api::wire`]), which unlike tonic's accept deeply nested
/// transactions.
///
/// # Errors
/// Fails with grpc-go's status if the message is malformed.
pub fn decode<R: Message>(bytes: Bytes) -> Result<R, Status> {
    // The response to the most deeply nested valid transaction has one more nesting level than
    // `wire::decode` allows, so it needs `wire::decode_stored`.
    let message =
        if R::NAME == "TxnResponse" { wire::decode_stored(bytes) } else { wire::decode(bytes) };

    message.map_err(|e| {
        Status::internal(format!("grpc: failed to unmarshal the received message: {e}"))
    })
}
