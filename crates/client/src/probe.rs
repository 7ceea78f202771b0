//! Detects a server's protocol, to explain why it closed a connection without sending anything.

use crate::config::Address;
use oxetcd_net::{BoxedIo, DIAGNOSIS_PROTOCOL, DIAGNOSIS_WINDOW_BYTES};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// The HTTP/2 client preface, and a SETTINGS frame up to the value of its stream window.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x04";

/// The protocol detected at an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Plaintext HTTP/2.
    Plain,
    /// Plaintext HTTP/1.1 without HTTP/2 support.
    Http1,
    /// The server expects TLS.
    Tls,
    /// The server accepted the connection, but sent nothing recognizable.
    Unknown,
}

/// Detects an endpoint's protocol by trying plaintext first and then TLS. No certificate is
/// verified or presented.
///
/// # Errors
/// Fails if the connection fails or `timeout` expires.
pub async fn probe_protocol(endpoint: &str, timeout: Duration) -> io::Result<Protocol> {
    let probe = async {
        let address = Address::parse(endpoint);
        match first_bytes(&address).await? {
            // The fourth byte of an HTTP/2 frame is its type, and 4 is SETTINGS.
            [_, _, _, 4, ..] => return Ok(Protocol::Plain),
            [b'H', b'T', b'T', b'P', ..] => return Ok(Protocol::Http1),
            // A TLS alert or handshake record.
            [0x15 | 0x16, 3, ..] => return Ok(Protocol::Tls),
            _ => {}
        }

        let is_tls = responds_to_tls(&address).await?;
        Ok(if is_tls { Protocol::Tls } else { Protocol::Unknown })
    };

    tokio::time::timeout(timeout, probe)
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Sends the HTTP/2 preface and returns the first five response bytes, padded with zeros.
async fn first_bytes(address: &Address) -> io::Result<[u8; 5]> {
    let mut stream = connect(address).await?;
    let mut bytes = [0; 5];
    let preface = [PREFACE, &DIAGNOSIS_WINDOW_BYTES.to_be_bytes()].concat();

    // If the server closes the connection immediately, the response buffer stays zeroed.
    if stream.write_all(&preface).await.is_ok() {
        let mut filled = 0;
        while let Ok(read @ 1..) = stream.read(&mut bytes[filled..]).await {
            filled += read;
        }
    }

    Ok(bytes)
}

/// Returns whether the server responds to a TLS ClientHello with a handshake or an alert.
async fn responds_to_tls(address: &Address) -> io::Result<bool> {
    let settings = tls::Settings { skip_verify: true, ..tls::Settings::default() };
    let client = tls::CertStore::open(settings)
        .and_then(|certs| tls::Client::new(certs, &["h2", DIAGNOSIS_PROTOCOL]))
        .map_err(io::Error::other)?;

    let stream = connect(address).await?;
    Ok(match client.handshake(address.server_name(), stream).await {
        Ok(_) => true,
        Err(failed) => {
            matches!(failed.reason, tls::HandshakeErrorKind::Alert(_)) || failed.peer_cert.is_some()
        }
    })
}

async fn connect(address: &Address) -> io::Result<BoxedIo> {
    Ok(match address {
        Address::Tcp(host) => Box::new(crate::connect_tcp(host).await?),
        Address::Unix(path) => Box::new(UnixStream::connect(path).await?),
    })
}
