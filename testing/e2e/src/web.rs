//! A minimal HTTP/1.1 client, similar to curl. It sends one request per connection and reads the
//! response in full or line by line.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

/// Timeout for each read from the socket.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// Response headers that are compared between servers. The others depend on the HTTP library.
const COMPARED_HEADERS: [&str; 10] = [
    "access-control-allow-headers",
    "access-control-allow-methods",
    "access-control-allow-origin",
    "allow",
    "content-type",
    "grpc-metadata-content-type",
    "location",
    "sec-websocket-protocol",
    "www-authenticate",
    "x-content-type-options",
];

/// A complete HTTP response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl Reply {
    /// Parses the body as JSON, and panics if it is invalid.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.body))
    }

    /// Formats the status, the compared headers and the body for a transcript.
    pub fn summary(&self) -> String {
        let compared =
            self.headers.iter().filter(|(name, _)| COMPARED_HEADERS.contains(&name.as_str()));
        let headers: String = compared.map(|(name, value)| format!("{name}: {value}\n")).collect();
        format!("{}\n{headers}\n{}", self.status, self.body)
    }
}

/// An HTTP response whose body has not been read completely.
#[derive(Debug)]
pub struct StreamingReply {
    pub head: Reply,
    reader: BufReader<TcpStream>,
    /// `Some` if the body uses HTTP chunked transfer encoding, otherwise `None`. The number is the
    /// unread size of the current chunk, which is always 0 because chunks are read whole.
    chunk: Option<usize>,
    ended: bool,
}

/// Sends a request and reads the complete response.
pub fn send(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Reply {
    open(address, method, path, headers, body).into_reply()
}

/// Sends a POST request, like `curl -d body http://address/path`.
pub fn post(address: &str, path: &str, body: &str) -> Reply {
    send(address, "POST", path, &[], body)
}

/// Sends a request and reads only the status line and headers of the response.
pub fn open(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> StreamingReply {
    let mut stream = TcpStream::connect(address).expect("failed to connect to the server");
    stream.set_read_timeout(Some(READ_TIMEOUT)).expect("a nonzero timeout is valid");
    let given = |name: &str| headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name));
    let mut request = format!("{method} {path} HTTP/1.1\r\n");
    if !given("host") {
        request += &format!("Host: {address}\r\n");
    }
    if !given("connection") {
        request += "Connection: close\r\n";
    }
    for (name, value) in headers {
        request += &format!("{name}: {value}\r\n");
    }
    if method != "GET" {
        request += &format!("Content-Length: {}\r\n", body.len());
    }
    stream
        .write_all(format!("{request}\r\n{body}").as_bytes())
        .expect("failed to send the request");
    StreamingReply::read_head(stream)
}

impl StreamingReply {
    fn read_head(stream: TcpStream) -> StreamingReply {
        let mut reader = BufReader::new(stream);
        let mut line = String::new();
        reader.read_line(&mut line).expect("failed to read the status line");
        let status = line.split(' ').nth(1).and_then(|text| text.parse().ok());
        let mut head = Reply { status: status.unwrap_or_default(), ..Reply::default() };
        loop {
            line.clear();
            reader.read_line(&mut line).expect("failed to read a response header");
            let Some((name, value)) = line.trim_end().split_once(':') else { break };
            head.headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }
        let chunked = head.headers.get("transfer-encoding").is_some_and(|v| v == "chunked");
        StreamingReply { head, reader, chunk: chunked.then_some(0), ended: false }
    }

    /// Reads the next part of the body. Returns an empty vector at the end.
    fn read_chunk(&mut self) -> Vec<u8> {
        let mut data = vec![0; 64 << 10];
        let length = match self.chunk {
            _ if self.ended => 0,
            None => self.reader.read(&mut data).expect("failed to read the response body"),
            Some(0) => {
                let mut size = String::new();
                self.reader.read_line(&mut size).expect("failed to read the chunk size");
                let size = usize::from_str_radix(size.trim(), 16)
                    .expect("chunk size should be hexadecimal");
                data.resize(size, 0);
                self.reader.read_exact(&mut data).expect("failed to read the chunk data");
                self.reader
                    .read_line(&mut String::new())
                    .expect("failed to read the chunk terminator");
                size
            }
            Some(_) => 0,
        };
        self.ended |= length == 0;
        data.truncate(length);
        data
    }

    /// Reads until `count` body lines have arrived or the body ends, and returns all lines read.
    /// That can be more than `count`, because one read may deliver several lines and none are kept
    /// for the next call.
    pub fn lines(&mut self, count: usize) -> Vec<String> {
        let mut buffer = Vec::new();
        while buffer.iter().filter(|byte| **byte == b'\n').count() < count {
            let data = self.read_chunk();
            if data.is_empty() {
                break;
            }
            buffer.extend(data);
        }
        String::from_utf8_lossy(&buffer).lines().map(str::to_owned).collect()
    }

    /// Reads the rest of the body as text and returns the complete response.
    pub fn into_reply(self) -> Reply {
        let (head, body) = self.bytes();
        Reply { body: String::from_utf8_lossy(&body).into_owned(), ..head }
    }

    /// Reads the rest of the body, and returns the response head and the raw body bytes.
    pub fn bytes(mut self) -> (Reply, Vec<u8>) {
        let length =
            self.head.headers.get("content-length").and_then(|text| text.parse::<usize>().ok());
        let mut body = Vec::new();
        while length.is_none_or(|length| body.len() < length) {
            let data = self.read_chunk();
            if data.is_empty() {
                break;
            }
            body.extend(data);
        }
        (self.head, body)
    }

    /// Returns the response head and the underlying connection, for use after a protocol upgrade.
    pub fn into_parts(self) -> (Reply, BufReader<TcpStream>) {
        (self.head, self.reader)
    }

    /// Closes the connection.
    pub fn close(self) {
        let _ = self.reader.get_ref().shutdown(Shutdown::Both);
    }
}
