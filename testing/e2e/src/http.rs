//! Low-level HTTP clients: plain HTTP/1.1 requests, and HTTP/2 requests with arbitrary headers.

use std::io::{Read, Write};
use std::net::TcpStream;

use bytes::Bytes;

/// Sends `GET path` over HTTP/1.1 and returns the status line and the body.
pub fn get(address: &str, path: &str) -> (String, String) {
    exchange(
        address,
        &format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"),
    )
}

/// Sends `request` verbatim and reads until the server closes the connection. Returns the status
/// line and the body.
pub fn exchange(address: &str, request: &str) -> (String, String) {
    exchange_bytes(address, request.as_bytes())
}

/// Like [`exchange`], but for a request that is not valid UTF-8.
pub fn exchange_bytes(address: &str, request: &[u8]) -> (String, String) {
    let mut stream = TcpStream::connect(address).expect("failed to connect to the server");
    stream.set_read_timeout(Some(crate::wire::RPC_TIMEOUT)).expect("a nonzero timeout is valid");
    stream.write_all(request).expect("failed to send the request");
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    let response = String::from_utf8_lossy(&response).into_owned();
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    (head.lines().next().unwrap_or_default().to_owned(), body.to_owned())
}

/// Summary of the response to a raw HTTP/2 request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct H2Response {
    pub status: u16,
    /// The `content-type`, `grpc-status`, `grpc-message` and `grpc-encoding` fields found in the
    /// headers and trailers.
    pub fields: Vec<(String, String)>,
    /// First byte of the body (the gRPC compression flag), or `None` if the body is empty.
    pub body: Option<u8>,
}

/// Sends a POST request over cleartext HTTP/2 with exactly the given headers and body.
pub async fn post(
    address: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: Bytes,
) -> Result<H2Response, String> {
    let call = async {
        let tcp =
            tokio::net::TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        let (client, connection) =
            h2::client::handshake(tcp).await.map_err(|error| error.to_string())?;
        let driver = tokio::spawn(connection);
        let response = round_trip(client, address, path, headers, body)
            .await
            .map_err(|error| error.to_string());
        driver.abort();
        response
    };
    tokio::time::timeout(crate::wire::RPC_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| Err("timed out waiting for a response".to_owned()))
}

async fn round_trip(
    client: h2::client::SendRequest<Bytes>,
    address: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: Bytes,
) -> Result<H2Response, h2::Error> {
    let mut client = client.ready().await?;
    let mut request = http::Request::post(format!("http://{address}{path}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(()).expect("test request headers should be valid");
    let (response, mut stream) = client.send_request(request, false)?;
    stream.send_data(body, true)?;
    let (head, mut body) = response.await?.into_parts();
    let mut summary = H2Response { status: head.status.as_u16(), ..H2Response::default() };
    summary.record_fields(&head.headers);
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        summary.body = summary.body.or_else(|| chunk.first().copied());
        body.flow_control().release_capacity(chunk.len())?;
    }
    if let Some(trailers) = body.trailers().await? {
        summary.record_fields(&trailers);
    }
    Ok(summary)
}

impl H2Response {
    fn record_fields(&mut self, headers: &http::HeaderMap) {
        for name in ["content-type", "grpc-status", "grpc-message", "grpc-encoding"] {
            // Skip empty values, because grpc-go sends an empty `grpc-message` where other servers
            // omit it.
            if let Some(value) = headers.get(name).filter(|v| !v.is_empty()) {
                // Servers differ in which characters they percent-encode, so compare the decoded
                // text.
                let text = String::from_utf8_lossy(value.as_bytes())
                    .replace("%20", " ")
                    .replace("%22", "\"");
                self.fields.push((name.to_owned(), text));
            }
        }
    }
}
