//! The gRPC codec for etcd's messages.

use api::wire::{self, Message};
use bytes::Buf as _;
use std::marker::PhantomData;
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Initial size in bytes of a call's two buffers. It is less than tonic's 8 KiB, because every idle
/// watch keeps them.
const BUFFER_BYTES: usize = 512;
/// Size in bytes at which encoded messages are sent without waiting for more (tonic's default).
const BATCH_BYTES: usize = 32 << 10;

/// A tonic codec that encodes `E` and decodes `D`.
///
/// Unlike tonic's own codec, it decodes by Go's rules ([`api::wire`]), so that it accepts deeply
/// nested transactions.
#[derive(Debug)]
pub struct Codec<E, D>(PhantomData<fn(E) -> D>);

impl<E, D> Default for Codec<E, D> {
    fn default() -> Self {
        Codec(PhantomData)
    }
}

impl<E: Message, D: Message> tonic::codec::Codec for Codec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Codec::default()
    }

    fn decoder(&mut self) -> Self {
        Codec::default()
    }
}

impl<E: Message, D> Encoder for Codec<E, D> {
    type Item = E;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }

    fn encode(&mut self, message: E, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        wire::encode(&message, buffer);
        Ok(())
    }
}

impl<E, D: Message> Decoder for Codec<E, D> {
    type Item = D;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());

        // The response to the most deeply nested valid transaction has one more nesting level than
        // `wire::decode` allows, so it needs `wire::decode_stored`.
        let message =
            if D::NAME == "TxnResponse" { wire::decode_stored(bytes) } else { wire::decode(bytes) };

        message.map(Some).map_err(|e| {
            Status::internal(format!("grpc: failed to unmarshal the received message: {e}"))
        })
    }
}
