//! A minimal HTTP/1.0 client with optional TLS, used to get a member's `/metrics`, clock and
//! certificate.

use client::{Address, Config, TlsMode};
use std::time::SystemTime;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// Maximum response size, in bytes. A `/metrics` response is about 200 kB.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
/// Maximum size of the response headers, in bytes.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// A parsed HTTP response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpResponse {
    pub status: u16,
    /// The server's time from the `Date` header, with one-second resolution.
    pub date: Option<SystemTime>,
    pub body: String,
    /// The server's certificate.
    pub cert: Option<tls::CertSummary>,
}

/// Returns the TLS settings for `endpoint`, or `None` for plaintext. The scheme decides. Without a
/// scheme, TLS is used if it is configured.
pub fn tls_for_endpoint(config: &Config, endpoint: &str) -> Option<tls::Settings> {
    match (TlsMode::of(endpoint), &config.tls) {
        (TlsMode::Plain, _) | (TlsMode::Either, None) => None,
        (_, settings) => Some(settings.clone().unwrap_or_default()),
    }
}

/// Sends a GET request for `path`, over TLS if `tls_config` is given.
///
/// # Errors
/// Fails if the connection fails or the response is invalid.
pub async fn fetch(
    endpoint: &str,
    tls_config: Option<tls::Settings>,
    path: &str,
) -> Result<HttpResponse, String> {
    let address = Address::parse(endpoint);
    match &address {
        Address::Tcp(host) => {
            let stream =
                client::connect_tcp(host).await.map_err(|e| gocompat::format_os_error(&e))?;
            fetch_over(stream, &address, tls_config, path).await
        }
        Address::Unix(file) => {
            let stream =
                UnixStream::connect(file).await.map_err(|e| gocompat::format_os_error(&e))?;
            fetch_over(stream, &address, tls_config, path).await
        }
    }
}

async fn fetch_over<S>(
    stream: S,
    address: &Address,
    tls_config: Option<tls::Settings>,
    path: &str,
) -> Result<HttpResponse, String>
where
    S: AsyncRead + AsyncWrite + Send + Unpin,
{
    let Some(settings) = tls_config else { return exchange(stream, address, path).await };
    let client = tls::Client::new(tls::CertStore::open(settings)?, &["http/1.1"])?;
    let stream = client.connect(address.server_name(), stream).await?;
    let cert = stream.peer_cert();
    Ok(HttpResponse { cert, ..exchange(stream, address, path).await? })
}

async fn exchange<S>(mut stream: S, address: &Address, path: &str) -> Result<HttpResponse, String>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", address.authority());
    stream.write_all(request.as_bytes()).await.map_err(|e| tls::format_error(&e))?;
    let mut raw = Vec::new();
    // Tolerate a read error such as a missing TLS `close_notify`, because the headers show whether
    // the response is complete.
    let read = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut raw).await;
    match (parse(&raw), read) {
        (Some(response), _) => Ok(response),
        (None, Err(e)) => Err(tls::format_error(&e)),
        (None, Ok(_)) => Err("malformed or incomplete HTTP response".into()),
    }
}

/// Parses an HTTP response. Returns `None` if it is malformed or incomplete.
pub fn parse(raw: &[u8]) -> Option<HttpResponse> {
    let end = raw.windows(4).take(HEAD_BYTES_MAX).position(|four| four == b"\r\n\r\n")?;
    let head = std::str::from_utf8(&raw[..end]).ok()?;
    let body = &raw[end + 4..];
    let mut lines = head.split("\r\n");
    let status = lines.next()?.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.parse().ok()?;
    let mut response = HttpResponse { status, ..HttpResponse::default() };
    for (name, value) in lines.filter_map(|line| line.split_once(':')) {
        match name.to_ascii_lowercase().as_str() {
            "date" => response.date = date(value.trim()),
            "content-length" if value.trim().parse() != Ok(body.len()) => return None,
            _ => {}
        }
    }
    response.body = String::from_utf8_lossy(body).into_owned();
    Some(response)
}

/// Parses an HTTP date such as `Sun, 22 Nov 2026 22:14:17 GMT`.
fn date(text: &str) -> Option<SystemTime> {
    let parsed = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(SystemTime::from(parsed))
}

#[cfg(test)]
mod tests {
    use super::parse;
    use std::time::{Duration, SystemTime};

    #[test]
    fn only_complete_responses_are_parsed() {
        let raw = b"HTTP/1.1 200 OK\r\nDate: Sun, 22 Nov 2026 22:14:17 GMT\r\ncontent-length: 2\r\n\r\nok";
        let response = parse(raw).unwrap();
        assert_eq!((response.status, response.body.as_str()), (200, "ok"));
        assert_eq!(
            response.date,
            Some(SystemTime::UNIX_EPOCH + Duration::from_secs(1_795_385_657))
        );
        for cut in 0..raw.len() {
            assert_eq!(parse(&raw[..cut]), None, "{cut}");
        }
        assert_eq!(parse(b"HTTP/1.0 404 Not Found\r\n\r\n").unwrap().status, 404);
        assert_eq!(parse(b"SSH-2.0-x\r\n\r\n"), None);
    }
}
