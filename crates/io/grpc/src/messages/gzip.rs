//! gzip compression of individual gRPC messages, with a limit on the decompressed size.

use bytes::Bytes;
use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use std::io::{self, Read as _, Write as _};
use tonic::Status;

/// The gzip compression level, which matches grpc-go's.
const LEVEL: u32 = 6;

/// Decompresses a message, and fails as soon as the output exceeds `limit` bytes.
pub(crate) fn inflate(compressed: &[u8], limit: usize) -> Result<Bytes, Status> {
    let mut plain = Vec::new();
    let mut unzip = MultiGzDecoder::new(compressed);
    // Read one byte more than the limit, to detect a message that exceeds it.
    let result = (&mut unzip).take(limit as u64 + 1).read_to_end(&mut plain);

    match result {
        Ok(_) if plain.len() > limit => Err(Status::resource_exhausted(format!(
            "grpc: received message after decompression larger than max {limit}"
        ))),
        Ok(_) => Ok(plain.into()),
        Err(e) if unzip.header().is_none() => {
            let reason = match e.kind() {
                _ if compressed.is_empty() => "EOF",
                io::ErrorKind::UnexpectedEof => "unexpected EOF",
                _ => "gzip: invalid header",
            };
            Err(Status::internal(format!("grpc: failed to decompress the message: {reason}")))
        }
        Err(e) => Err(Status::internal(format!("grpc: failed to read decompressed data: {e}"))),
    }
}

/// Compresses `plain` and appends the result to `out`.
pub fn deflate(plain: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    let mut zip = GzEncoder::new(out, Compression::new(LEVEL));
    zip.write_all(plain)?;
    zip.finish()?;
    Ok(())
}
