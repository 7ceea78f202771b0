//! gofail's HTTP control API. Serves one HTTP/1.1 request per connection, one connection at a time.
//!
//! ```text
//! GET /            sorted name=term lines      PUT /name        body = term         → 204
//! GET /name        the failpoint's term        PUT /failpoints  body = name=term;…  → 204
//! GET /name/count  its execution count         DELETE /name                         → 204
//! ```
//!
//! Errors use gofail's status codes and messages. A response is written to the socket before any
//! failpoint may terminate the process (see [`Registry::block_panics`]). The request has been fully
//! read by then, so closing the socket does not discard the response.

use crate::registry::{Registry, RegistryError, split_settings};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// Maximum size of the request line and headers in bytes. Larger requests get status 431.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a request body in bytes. Larger requests get status 413.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum number of 4 KiB reads that discard the rest of a rejected request. Closing the socket
/// with unread data would reset the connection and lose the error response.
const DRAINS_MAX: usize = 64;
/// Time limit for a request, so that an idle client cannot block the single-threaded server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, to avoid spinning when out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves control requests until the process exits.
pub fn serve(listener: &TcpListener, registry: &Registry) {
    for connection in listener.incoming() {
        match connection {
            // An error affects only this connection, so ignore it.
            Ok(stream) => {
                let _ = serve_connection(&stream, registry);
            }
            Err(_) => std::thread::sleep(ACCEPT_PAUSE),
        }
    }
}

fn serve_connection(stream: &TcpStream, registry: &Registry) -> io::Result<()> {
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    let mut reader =
        Reader { stream, deadline: Instant::now() + REQUEST_TIMEOUT, bytes: Vec::new() };

    let request = match read_request(&mut reader) {
        Ok(request) => request,
        Err(RequestError::Io(e)) => return Err(e),
        Err(RequestError::Rejected(response)) => {
            send(stream, &response)?;
            return reader.drain();
        }
    };

    let _until_sent = registry.block_panics();
    let response = handle(registry, &request);
    send(stream, &response)
}

fn send(mut stream: &TcpStream, response: &Response) -> io::Result<()> {
    stream.write_all(response.encode().as_bytes())?;
    stream.flush()
}

#[derive(Debug)]
struct Request {
    method: String,
    target: String,
    body: String,
}

#[derive(Debug, PartialEq, Eq)]
struct Response {
    code: u16,
    body: String,
}

impl Response {
    fn ok(body: String) -> Response {
        Response { code: 200, body }
    }

    /// Builds an error response like Go's `http.Error`.
    fn error(code: u16, text: impl std::fmt::Display) -> Response {
        Response { code, body: format!("{text}\n") }
    }

    fn encode(&self) -> String {
        let Response { code, body } = self;
        let reason = match code {
            200 => "OK",
            204 => "No Content",
            400 => "Bad Request",
            404 => "Not Found",
            405 => "Method Not Allowed",
            413 => "Request Entity Too Large",
            431 => "Request Header Fields Too Large",
            _ => "Internal Server Error",
        };

        let kind = "Content-Type: text/plain; charset=utf-8\r\n";
        let headers = match code {
            204 => String::new(),
            200 => format!("{kind}Content-Length: {}\r\n", body.len()),
            // Send only `Allow: PUT`, although `GET` and `DELETE` work too. This matches gofail,
            // which overwrites the header for each method instead of appending to it.
            405 => format!(
                "Allow: PUT\r\n{kind}X-Content-Type-Options: nosniff\r\nContent-Length: {}\r\n",
                body.len()
            ),
            _ => format!(
                "{kind}X-Content-Type-Options: nosniff\r\nContent-Length: {}\r\n",
                body.len()
            ),
        };

        format!("HTTP/1.1 {code} {reason}\r\n{headers}Connection: close\r\n\r\n{body}")
    }
}

fn handle(registry: &Registry, request: &Request) -> Response {
    let Some(key) = request.target.strip_prefix('/') else {
        return Response::error(400, "malformed request URI");
    };

    match request.method.as_str() {
        "PUT" => put(registry, key, &request.body),
        "GET" => get(registry, key),
        "DELETE" => match registry.disable(key) {
            Ok(()) => Response { code: 204, body: String::new() },
            Err(e) => Response::error(400, format_args!("failed to delete failpoint {e}")),
        },
        _ => Response::error(405, "Method not allowed"),
    }
}

fn put(registry: &Registry, key: &str, body: &str) -> Response {
    let settings = if key.eq_ignore_ascii_case("failpoints") {
        match split_settings(body) {
            Ok(settings) => settings,
            Err(e) => return Response::error(400, format_args!("fail to parse failpoint: {e}")),
        }
    } else {
        [(key, body)].into()
    };

    for (name, term) in settings {
        if let Err(e) = registry.enable(name, term) {
            return Response::error(400, format_args!("fail to set failpoint: {e}"));
        }
    }
    Response { code: 204, body: String::new() }
}

fn get(registry: &Registry, key: &str) -> Response {
    if key.is_empty() {
        return Response::ok(registry.listing());
    }

    let error = |code, e| Response::error(code, format_args!("failed to GET: {e}"));
    if let Some(name) = key.strip_suffix("/count") {
        return match registry.status(name) {
            Ok((_, count)) => Response::ok(count.to_string()),
            Err(e @ RegistryError::Unknown) => error(404, e),
            Err(e) => error(500, e),
        };
    }

    match registry.status(key) {
        Ok((term, _)) => Response::ok(format!("{term}\n")),
        // The body ends in two newlines to match gofail, which writes the error line and then still
        // writes the failpoint's empty setting as another line.
        Err(e) => Response { code: 404, body: format!("failed to GET: {e}\n\n") },
    }
}

/// An error from reading an HTTP request.
#[derive(Debug)]
enum RequestError {
    Io(io::Error),
    Rejected(Response),
}

impl From<io::Error> for RequestError {
    fn from(e: io::Error) -> Self {
        RequestError::Io(e)
    }
}

fn bad_request() -> RequestError {
    RequestError::Rejected(Response { code: 400, body: "400 Bad Request".into() })
}

fn too_large(code: u16) -> RequestError {
    RequestError::Rejected(Response::error(code, "too large"))
}

#[derive(Clone, Copy)]
enum Framing {
    Length(usize),
    Chunked,
}

fn read_request(reader: &mut Reader<'_>) -> Result<Request, RequestError> {
    let mut head_left = HEAD_BYTES_MAX;
    let line = reader.line(&mut head_left)?;
    let mut parts = line.split(' ');
    let (Some(method), Some(target), Some(version), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return Err(bad_request());
    };
    if !version.starts_with("HTTP/1.") {
        return Err(bad_request());
    }

    let (framing, expects_continue) = read_headers(reader, head_left)?;
    if expects_continue {
        reader.stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
    }

    let body = match framing {
        Framing::Length(n) if n > BODY_BYTES_MAX => return Err(too_large(413)),
        Framing::Length(n) => reader.take(n)?,
        Framing::Chunked => read_chunks(reader)?,
    };

    let body = String::from_utf8_lossy(&body).into_owned();
    Ok(Request { method: method.to_owned(), target: target.to_owned(), body })
}

/// Reads the request headers, up to `remaining` bytes. Returns how the body is delimited and
/// whether the client sent `Expect: 100-continue`.
fn read_headers(
    reader: &mut Reader<'_>,
    mut remaining: usize,
) -> Result<(Framing, bool), RequestError> {
    let mut framing = Framing::Length(0);
    let mut expects_continue = false;

    loop {
        let line = reader.line(&mut remaining)?;
        if line.is_empty() {
            return Ok((framing, expects_continue));
        }

        let (name, value) = line.split_once(':').ok_or_else(bad_request)?;
        let value = value.trim();
        if name.eq_ignore_ascii_case("content-length") && !matches!(framing, Framing::Chunked) {
            framing = Framing::Length(value.parse().map_err(|_| bad_request())?);
        } else if name.eq_ignore_ascii_case("transfer-encoding") {
            if !value.eq_ignore_ascii_case("chunked") {
                return Err(bad_request());
            }
            framing = Framing::Chunked;
        } else if name.eq_ignore_ascii_case("expect") {
            expects_continue = value.eq_ignore_ascii_case("100-continue");
        }
    }
}

fn read_chunks(reader: &mut Reader<'_>) -> Result<Vec<u8>, RequestError> {
    let mut body = Vec::new();
    let mut remaining = HEAD_BYTES_MAX;

    loop {
        let line = reader.line(&mut remaining)?;
        let digits = line.split(';').next().unwrap_or_default().trim();
        let chunk_len = usize::from_str_radix(digits, 16).map_err(|_| bad_request())?;
        if chunk_len > BODY_BYTES_MAX - body.len() {
            return Err(too_large(413));
        }

        if chunk_len == 0 {
            // Skip the HTTP trailer fields after the last chunk, up to the blank line that ends the
            // request.
            while !reader.line(&mut remaining)?.is_empty() {}
            return Ok(body);
        }

        let chunk = reader.take(chunk_len)?;
        body.extend(chunk);

        let rest_of_line = reader.line(&mut remaining)?;
        if !rest_of_line.is_empty() {
            return Err(bad_request());
        }
    }
}

/// A buffered socket reader with a deadline.
struct Reader<'a> {
    stream: &'a TcpStream,
    deadline: Instant,
    /// Bytes that were read but not yet consumed.
    bytes: Vec<u8>,
}

impl Reader<'_> {
    fn fill(&mut self) -> io::Result<()> {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }

        self.stream.set_read_timeout(Some(remaining))?;
        let mut chunk = [0; 4096];
        let bytes_read = self.stream.read(&mut chunk)?;
        if bytes_read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        self.bytes.extend(&chunk[..bytes_read]);
        Ok(())
    }

    /// Reads a line without its terminator and deducts its length from the `remaining` byte budget.
    fn line(&mut self, remaining: &mut usize) -> Result<String, RequestError> {
        let end = loop {
            let end = self.bytes.iter().position(|b| *b == b'\n');
            if end.unwrap_or(self.bytes.len()) > *remaining {
                return Err(too_large(431));
            }
            match end {
                Some(end) => break end,
                None => self.fill()?,
            }
        };

        *remaining -= end;
        let line = self.take(end + 1)?;
        let line = line.strip_suffix(b"\n").unwrap_or(&line);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        String::from_utf8(line.to_vec()).map_err(|_| bad_request())
    }

    /// Discards a bounded amount of input, because closing a socket with unread data resets the
    /// connection and loses the response.
    fn drain(&mut self) -> io::Result<()> {
        self.stream.shutdown(Shutdown::Write)?;
        for _ in 0..DRAINS_MAX {
            self.bytes.clear();
            self.fill()?;
        }
        Ok(())
    }

    fn take(&mut self, n: usize) -> io::Result<Vec<u8>> {
        while self.bytes.len() < n {
            self.fill()?;
        }

        let rest = self.bytes.split_off(n);
        Ok(std::mem::replace(&mut self.bytes, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::{Kind, Point};
    use std::net::SocketAddr;
    use std::sync::Arc;

    static POINTS: [Point; 2] = [
        Point { package: "go/pkg", name: "one", kind: Kind::Unit },
        Point { package: "go/pkg", name: "two", kind: Kind::Unit },
    ];

    fn server() -> (SocketAddr, Arc<Registry>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
        let address = listener.local_addr().expect("a bound socket has an address");
        let registry = Arc::new(Registry::new(&POINTS, 1));

        let served = registry.clone();
        std::thread::spawn(move || serve(&listener, &served));
        (address, registry)
    }

    /// Sends a raw request and returns the entire response.
    fn raw(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).expect("failed to connect");
        stream.write_all(request.as_bytes()).expect("failed to send the request");

        let mut text = String::new();
        stream.read_to_string(&mut text).expect("failed to read the response");
        text
    }

    /// Sends a request and returns the status code and body.
    fn call(address: SocketAddr, method: &str, path: &str, body: &str) -> (u16, String) {
        let length = body.len();
        let text = raw(
            address,
            &format!(
                "{method} {path} HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\n{body}"
            ),
        );
        let (head, body) = text.split_once("\r\n\r\n").expect("response has no header terminator");
        let code =
            head.strip_prefix("HTTP/1.1 ").and_then(|h| h.get(..3)).and_then(|c| c.parse().ok());
        (code.expect("invalid status line"), body.to_owned())
    }

    #[test]
    fn failpoint_can_be_set_read_counted_and_deleted() {
        let (address, registry) = server();
        let get = |path| call(address, "GET", path, "");
        assert_eq!(get("/"), (200, "one=\ntwo=\n".into()));

        assert_eq!(call(address, "PUT", "/one", "2*return"), (204, String::new()));
        assert_eq!(get("/one"), (200, "2*return\n".into()));
        assert_eq!(get("/"), (200, "one=2*return\ntwo=\n".into()));

        assert_eq!(get("/one/count"), (200, "0".into()));
        for _ in 0..5 {
            registry.hit("one");
        }
        assert_eq!(get("/one/count"), (200, "2".into()));

        assert_eq!(call(address, "PUT", "/go/pkg/one", "off"), (204, String::new()));
        assert_eq!(get("/go/pkg/one/count"), (200, "0".into()));

        assert_eq!(call(address, "DELETE", "/one", ""), (204, String::new()));
        assert_eq!(get("/"), (200, "one=\ntwo=\n".into()));
    }

    #[test]
    fn multiple_failpoints_can_be_set_at_once() {
        let (address, _) = server();
        assert_eq!(
            call(address, "PUT", "/failpoints", "one=sleep(\"1ms\");two=off;"),
            (204, String::new())
        );
        assert_eq!(call(address, "GET", "/", ""), (200, "one=sleep(\"1ms\")\ntwo=off\n".into()));

        assert_eq!(
            call(address, "PUT", "/FailPoints", "one"),
            (400, "fail to parse failpoint: bad failpoint \"one\"\n".into())
        );

        let unknown = "fail to set failpoint: failpoint: failpoint does not exist\n";
        assert_eq!(call(address, "PUT", "/failpoints", "none=off"), (400, unknown.into()));
    }

    #[test]
    fn errors_match_gofail() {
        let (address, _) = server();
        let no_name = "failpoint: failpoint does not exist";
        let is_off = "failpoint: failpoint is disabled";
        for (method, path, body, code, text) in [
            ("PUT", "/none", "off", 400, format!("fail to set failpoint: {no_name}\n")),
            (
                "PUT",
                "/one",
                "nonsense",
                400,
                "fail to set failpoint: failpoint: could not parse terms\n".into(),
            ),
            (
                "PUT",
                "/one",
                "",
                400,
                "fail to set failpoint: failpoint: could not parse terms\n".into(),
            ),
            ("PUT", "/", "off", 400, format!("fail to set failpoint: {no_name}\n")),
            ("GET", "/none", "", 404, format!("failed to GET: {no_name}\n\n")),
            ("GET", "/one", "", 404, format!("failed to GET: {is_off}\n\n")),
            ("GET", "/none/count", "", 404, format!("failed to GET: {no_name}\n")),
            ("GET", "/one/count", "", 500, format!("failed to GET: {is_off}\n")),
            ("DELETE", "/none", "", 400, format!("failed to delete failpoint {no_name}\n")),
            ("DELETE", "/one", "", 400, format!("failed to delete failpoint {is_off}\n")),
            ("POST", "/one", "off", 405, "Method not allowed\n".into()),
            ("GET", "http://h/one", "", 400, "malformed request URI\n".into()),
        ] {
            assert_eq!(call(address, method, path, body), (code, text), "{method} {path} {body:?}");
        }
    }

    #[test]
    fn response_headers_match_go() {
        let (address, _) = server();
        let head = "Connection: close\r\n\r\n";
        let plain = "Content-Type: text/plain; charset=utf-8\r\n";

        let list = raw(address, "GET / HTTP/1.1\r\n\r\n");
        assert_eq!(
            list,
            format!("HTTP/1.1 200 OK\r\n{plain}Content-Length: 10\r\n{head}one=\ntwo=\n")
        );

        let set = raw(address, "PUT /one HTTP/1.1\r\ncontent-length: 3\r\n\r\noff");
        assert_eq!(set, format!("HTTP/1.1 204 No Content\r\n{head}"));

        let method = raw(address, "PATCH /one HTTP/1.0\r\n\r\n");
        let allow = format!(
            "Allow: PUT\r\n{plain}X-Content-Type-Options: nosniff\r\nContent-Length: 19\r\n"
        );
        assert_eq!(
            method,
            format!("HTTP/1.1 405 Method Not Allowed\r\n{allow}{head}Method not allowed\n")
        );
    }

    #[test]
    fn supports_chunked_body_and_expect_continue() {
        let (address, registry) = server();
        let chunked = "PUT /one HTTP/1.1\r\nTransfer-Encoding: \
                       chunked\r\n\r\n2;x=y\r\n3*\r\n3\r\noff\r\n0\r\nt: u\r\n\r\n";
        assert!(raw(address, chunked).starts_with("HTTP/1.1 204 "));
        assert_eq!(registry.status("one"), Ok(("3*off".into(), 0)));

        let expecting =
            "PUT /one HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\nprint";
        assert!(raw(address, expecting).starts_with("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 "));
    }

    #[test]
    fn oversized_and_malformed_requests_are_rejected() {
        let (address, _) = server();
        let long = "x".repeat(HEAD_BYTES_MAX);
        for (request, code) in [
            (format!("GET /{long}"), 431),
            (format!("GET / HTTP/1.1\r\na: {long}"), 431),
            (format!("PUT /one HTTP/1.1\r\nContent-Length: {}\r\n\r\n", BODY_BYTES_MAX + 1), 413),
            (
                format!(
                    "PUT /one HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n",
                    BODY_BYTES_MAX + 1
                ),
                413,
            ),
            (
                "PUT /one HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nfffffffffffffffff\r\n"
                    .into(),
                400,
            ),
            ("PUT /one HTTP/1.1\r\nTransfer-Encoding: gzip\r\n\r\n".into(), 400),
            ("PUT /one HTTP/1.1\r\nContent-Length: -1\r\n\r\n".into(), 400),
            ("GET /one\r\n".into(), 400),
            ("GET /one HTTP/2.0\r\n".into(), 400),
            ("GET /one HTTP/1.1 x\r\n".into(), 400),
            ("GET / HTTP/1.1\r\nnonsense\r\n\r\n".into(), 400),
        ] {
            let text = raw(address, &request);
            assert!(text.starts_with(&format!("HTTP/1.1 {code} ")), "{:.60}: {text}", request);
        }
    }

    #[test]
    fn truncated_request_has_no_effect() {
        let (address, _) = server();
        let mut stream = TcpStream::connect(address).expect("failed to connect");
        stream
            .write_all(b"PUT /one HTTP/1.1\r\nContent-Length: 9\r\n\r\noff")
            .expect("failed to send the request");
        stream.shutdown(Shutdown::Both).expect("failed to shut down the socket");

        assert_eq!(call(address, "GET", "/one", "").0, 404);
    }
}
