//! An HTTP/1.1 client for a member's non-gRPC endpoints, such as `/metrics`.
//!
//! Each request uses its own connection. There are no retries, and the caller sets the timeout.

use crate::Address;
use crate::dial::connect_tcp;
use http::header::{CONNECTION, HOST};
use http::{HeaderMap, Request, StatusCode};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use oxetcd_net::BoxedIo;
use std::error::Error as _;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use tokio::net::UnixStream;

/// Why an HTTP request failed.
#[derive(Debug)]
pub enum Error {
    /// The TLS files are invalid, or there is no trusted CA. Holds Go's error text.
    TlsConfig(String),
    /// The path or host is not valid in HTTP.
    InvalidRequest(http::Error),
    /// The connection could not be established.
    Connect(io::Error),
    /// The TLS handshake failed.
    Handshake(Box<tls::HandshakeError>),
    /// The connection broke, or the response is malformed.
    Exchange(hyper::Error),
    /// The response body is longer than the caller allows.
    TooLarge {
        /// Maximum size of the body, in bytes.
        limit: usize,
    },
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::TlsConfig(text) => f.write_str(text),
            Error::InvalidRequest(e) => e.fmt(f),
            Error::Connect(e) => f.write_str(&gocompat::format_os_error(e)),
            Error::Handshake(e) => f.write_str(&e.text),
            Error::Exchange(e) => f.write_str(&format_error(e)),
            Error::TooLarge { limit } => write!(f, "HTTP response exceeds {limit} bytes"),
        }
    }
}

impl std::error::Error for Error {}

/// A response whose body has not been read yet. Dropping it closes the connection.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: StatusCode,
    /// The response headers.
    pub headers: HeaderMap,
    /// The server's certificate, if the connection uses TLS.
    pub cert: Option<tls::CertSummary>,
    body: Incoming,
}

impl Response {
    /// Reads the whole body.
    ///
    /// # Errors
    /// Fails if the body is truncated or longer than `limit` bytes.
    pub async fn body(&mut self, limit: usize) -> Result<Vec<u8>, Error> {
        let mut body = Vec::new();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await {
            let frame = frame.map_err(Error::Exchange)?;
            if let Some(data) = frame.data_ref() {
                body.extend_from_slice(data);
            }
            if body.len() > limit {
                return Err(Error::TooLarge { limit });
            }
        }

        Ok(body)
    }
}

/// Creates a TLS client that negotiates HTTP/1.1.
///
/// # Errors
/// Fails if the TLS files are invalid or there is no trusted CA.
pub fn tls_client(settings: tls::Settings) -> Result<tls::Client, Error> {
    let certs = tls::CertStore::open(settings).map_err(Error::TlsConfig)?;
    tls::Client::new(certs, &["http/1.1"]).map_err(Error::TlsConfig)
}

/// Sends a GET request, over TLS if `tls_client` is given, and waits for the response headers.
///
/// # Errors
/// Fails if the connection fails or the response is malformed. An error status is not a failure.
pub async fn get(
    address: &Address,
    tls_client: Option<&tls::Client>,
    path: &str,
) -> Result<Response, Error> {
    let request = Request::get(path)
        .header(HOST, address.http_authority())
        .header(CONNECTION, "close")
        .body(String::new())
        .map_err(Error::InvalidRequest)?;

    let stream: BoxedIo = match address {
        Address::Tcp(authority) => Box::new(connect_tcp(authority).await.map_err(Error::Connect)?),
        Address::Unix(path) => Box::new(UnixStream::connect(path).await.map_err(Error::Connect)?),
    };

    let Some(tls_client) = tls_client else { return exchange(stream, request).await };
    let stream = tls_client
        .handshake(address.server_name(), stream)
        .await
        .map_err(|e| Error::Handshake(Box::new(e)))?;
    let cert = stream.peer_cert();
    let response = exchange(Box::new(stream), request).await?;
    Ok(Response { cert, ..response })
}

async fn exchange(stream: BoxedIo, request: Request<String>) -> Result<Response, Error> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(Error::Exchange)?;

    // Queue the request before the connection task starts, so that an early connection error, such
    // as a TLS alert, is reported as the request's error.
    let response = sender.send_request(request);
    // The task exits when the response is complete or dropped.
    tokio::spawn(connection);

    let (head, body) = response.await.map_err(Error::Exchange)?.into_parts();
    Ok(Response { status: head.status, headers: head.headers, cert: None, body })
}

/// Formats the underlying I/O error if there is one, because hyper's own message omits it.
fn format_error(error: &hyper::Error) -> String {
    std::iter::successors(error.source(), |&cause| cause.source())
        .find_map(|cause| cause.downcast_ref::<io::Error>())
        .map_or_else(|| error.to_string(), tls::format_error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

    const SIZED: &str = "HTTP/1.1 404 Not Found\r\nContent-Length: 3\r\n\r\nxyz";
    const CHUNKED: &str =
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;q=1\r\nxy\r\n1\r\nz\r\n0\r\n\r\n";

    /// Returns the status and body received from a server that responds with `raw` and disconnects.
    async fn fetch(raw: &'static str, limit: usize) -> Result<(u16, Vec<u8>), Error> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::Tcp(listener.local_addr().unwrap().to_string());

        tokio::spawn(async move {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            assert_eq!(lines.next_line().await.unwrap().unwrap(), "GET /metrics HTTP/1.1");
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            lines.get_mut().write_all(raw.as_bytes()).await.unwrap();
        });

        let mut response = get(&address, None, "/metrics").await?;
        Ok((response.status.as_u16(), response.body(limit).await?))
    }

    #[tokio::test]
    async fn only_complete_responses_are_returned() {
        for (raw, status) in [(SIZED, 404), (CHUNKED, 200)] {
            assert_eq!(fetch(raw, 3).await.unwrap(), (status, b"xyz".to_vec()));
            for end in 0..raw.len() {
                assert!(fetch(&raw[..end], 3).await.is_err(), "{:?}", &raw[..end]);
            }
        }

        assert!(fetch("SSH-2.0-x\r\n\r\n", 3).await.is_err());
    }

    #[tokio::test]
    async fn oversized_body_is_rejected() {
        let error = fetch(CHUNKED, 2).await.unwrap_err();
        assert!(matches!(error, Error::TooLarge { limit: 2 }), "{error:?}");
        assert_eq!(error.to_string(), "HTTP response exceeds 2 bytes");
    }
}
