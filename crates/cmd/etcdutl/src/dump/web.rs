//! A minimal blocking HTTP/1.1 client with one request per connection. HTTPS trusts the system's
//! CAs.

use std::error::Error;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Maximum size of a response in bytes. The metrics of the largest clusters are far smaller.
const RESPONSE_MAX: u64 = 64 << 20;
/// Timeout of a request, including connecting.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The scheme, host and port of a server.
pub struct Origin {
    is_tls: bool,
    host: String,
    port: u16,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}://{}",
            if self.is_tls { "https" } else { "http" },
            gocompat::join_host_port(&self.host, self.port)
        )
    }
}

/// Returns the origin of `url`.
///
/// # Errors
/// Returns an error unless `url` is a valid HTTP or HTTPS URL.
pub fn origin(url: &str) -> Result<Origin, String> {
    let invalid = || format!("{url} is not a valid http:// or https:// URL");
    let url = gocompat::Url::parse(url).map_err(|_| invalid())?;
    let (is_tls, default_port) = match url.scheme.as_str() {
        "http" => (false, 80),
        "https" => (true, 443),
        _ => return Err(invalid()),
    };
    let (host, port) = url.host_and_port();
    let port = if port.is_empty() { default_port } else { port.parse().map_err(|_| invalid())? };
    Ok(Origin { is_tls, host: host.to_owned(), port })
}

/// Sends a request and returns up to `limit` bytes of the raw response.
fn send(
    origin: &Origin,
    method: &str,
    path: &str,
    body: &str,
    limit: u64,
) -> Result<Vec<u8>, Box<dyn Error>> {
    let (authority, len) = (gocompat::join_host_port(&origin.host, origin.port), body.len());
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {authority}\r\nConnection: close\r\nContent-Type: \
         application/json\r\nContent-Length: {len}\r\n\r\n{body}"
    );
    let response = async {
        let stream =
            TcpStream::connect(&authority).await.map_err(|e| gocompat::format_os_error(&e))?;
        if !origin.is_tls {
            return exchange(stream, &request, limit).await;
        }
        let client =
            tls::Client::new(tls::CertStore::open(tls::Settings::default())?, &["http/1.1"])?;
        exchange(client.connect(&origin.host, stream).await?, &request, limit).await
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, response).await })?
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
    limit: u64,
) -> Result<Vec<u8>, Box<dyn Error>> {
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    match stream.take(limit).read_to_end(&mut response).await? {
        0 => Err("the server closed the connection without a response".into()),
        _ => Ok(response),
    }
}

/// Sends a request and returns the body of the response.
///
/// # Errors
/// Returns an error if the connection fails or the status is not 200.
pub fn fetch(origin: &Origin, method: &str, path: &str, body: &str) -> Result<String, String> {
    let response = send(origin, method, path, body, RESPONSE_MAX).map_err(|e| e.to_string());
    response
        .and_then(|response| body_of(&response))
        .map_err(|e| format!("{method} {origin}{path}: {e}"))
}

/// Opens a stream and closes it as soon as its response begins.
///
/// # Errors
/// Returns an error if the connection fails.
pub fn touch_stream(origin: &Origin, path: &str, body: &str) -> Result<(), String> {
    send(origin, "POST", path, body, 1).map(drop).map_err(|e| format!("POST {origin}{path}: {e}"))
}

/// Extracts the body from a raw HTTP response.
///
/// # Errors
/// Fails if the response is malformed or truncated, or its status is not 200.
pub fn body_of(response: &[u8]) -> Result<String, String> {
    const END: &[u8] = b"\r\n\r\n";
    let end = response
        .windows(END.len())
        .position(|bytes| bytes == END)
        .ok_or("incomplete HTTP response headers")?;
    let head = String::from_utf8_lossy(&response[..end]);
    let body = &response[end + END.len()..];
    let mut lines = head.lines();
    let status = lines.next().unwrap_or_default();
    let chunked = lines.any(|line| {
        let (name, value) = line.split_once(':').unwrap_or_default();
        name.eq_ignore_ascii_case("transfer-encoding")
            && value.trim().eq_ignore_ascii_case("chunked")
    });
    let body = if chunked { decode_chunked(body)? } else { body.to_vec() };
    let body = String::from_utf8_lossy(&body).into_owned();
    match status.split(' ').nth(1) {
        Some("200") if status.starts_with("HTTP/1.") => Ok(body),
        _ => Err(format!("{status}: {}", body.trim())),
    }
}

/// Decodes a body with chunked transfer encoding.
fn decode_chunked(mut rest: &[u8]) -> Result<Vec<u8>, String> {
    const TRUNCATED: &str = "truncated HTTP response";
    let mut body = Vec::new();
    loop {
        let end = rest.windows(2).position(|bytes| bytes == b"\r\n").ok_or(TRUNCATED)?;
        let line = String::from_utf8_lossy(&rest[..end]).into_owned();
        let digits = line.split(';').next().unwrap_or_default().trim();
        let len = usize::from_str_radix(digits, 16)
            .map_err(|_| format!("invalid chunk length {digits:?}"))?;
        rest = &rest[end + 2..];
        if len == 0 {
            return Ok(body);
        }
        body.extend_from_slice(rest.get(..len).ok_or(TRUNCATED)?);
        rest = rest[len..].strip_prefix(b"\r\n").ok_or(TRUNCATED)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_bodies_are_rejected() {
        assert_eq!(body_of(b"HTTP/1.1 200 OK\r\nA: b\r\n\r\nxy"), Ok("xy".into()));
        let chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;q=1\r\nxy\r\n1\r\nz\r\n0\r\n\r\n";
        assert_eq!(body_of(chunked), Ok("xyz".into()));
        for end in 0..chunked.len() - 4 {
            assert!(body_of(&chunked[..end]).is_err(), "{end}");
        }
        assert_eq!(
            body_of(b"HTTP/1.1 404 Not Found\r\n\r\nno\n"),
            Err("HTTP/1.1 404 Not Found: no".into())
        );
    }

    #[test]
    fn origins_default_to_the_port_of_their_scheme() {
        assert_eq!(origin("http://a:1/metrics").unwrap().to_string(), "http://a:1");
        assert_eq!(origin("http://[::1]").unwrap().to_string(), "http://[::1]:80");
        assert_eq!(origin("https://a").unwrap().to_string(), "https://a:443");
        assert!(origin("a:1").is_err());
    }
}
