//! A raw HTTP client for checking the exact bytes on the wire.

use crate::node::{CLUSTER, Node, TIMEOUT};
use std::io::{Read, Write};
use std::net::TcpStream;

/// Returns the standard request headers of peer `from`, followed by the lines in `more`.
pub fn headers(from: u64, more: &str) -> String {
    format!(
        "Host: x\r\nX-Server-From: {from:x}\r\nX-Server-Version: 3.7.5\r\nX-Min-Cluster-Version: \
         3.0.0\r\nX-Etcd-Cluster-ID: {CLUSTER:x}\r\n{more}"
    )
}

pub fn connect(node: &Node) -> TcpStream {
    let stream = TcpStream::connect(node.address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// An HTTP response: its status, raw head and body.
#[derive(Debug)]
pub struct RawResponse {
    pub status: u16,
    pub head: String,
    pub body: Vec<u8>,
}

impl RawResponse {
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// Reads an HTTP head, including the empty line that ends it.
pub fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        assert_eq!(
            stream.read(&mut byte).unwrap(),
            1,
            "connection closed in the middle of the HTTP head: {}",
            String::from_utf8_lossy(&head)
        );
        head.push(byte[0]);
    }
    String::from_utf8(head).unwrap()
}

/// Sends a request and reads the response. `request` is the method and path. Each line of `headers`
/// must end with CRLF.
pub fn round_trip(node: &Node, request: &str, headers: &str, body: &[u8]) -> RawResponse {
    let mut stream = connect(node);
    let length =
        if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
    write!(stream, "{request} HTTP/1.1\r\n{headers}{length}\r\n").unwrap();
    stream.write_all(body).unwrap();

    read_response(&mut stream)
}

pub fn read_response(stream: &mut TcpStream) -> RawResponse {
    let head = read_head(stream);
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    let mut response = RawResponse { status, head, body: Vec::new() };

    let len = response.header("Content-Length").map_or(0, |n| n.parse().unwrap());
    response.body = vec![0; len];
    stream.read_exact(&mut response.body).unwrap();
    response
}

/// Opens a stream as peer `from` and reads the response head.
pub fn open_stream(node: &Node, from: u64, kind: &str) -> (TcpStream, String) {
    let mut stream = connect(node);
    let headers = headers(from, &format!("X-Raft-To: {:x}\r\n", node.id));
    write!(stream, "GET /raft/stream/{kind}/{from:x} HTTP/1.1\r\n{headers}\r\n").unwrap();
    let head = read_head(&mut stream);
    (stream, head)
}

/// Reads the next chunk of a chunked body. Returns `None` at its end.
pub fn read_chunk(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut line = Vec::new();
    while !line.ends_with(b"\r\n") {
        let mut byte = [0];
        // Retry on EINTR, which `read` returns if the process is stopped and resumed.
        match stream.read(&mut byte) {
            Ok(0) => return None,
            Ok(_) => line.push(byte[0]),
            Err(e) => assert_eq!(e.kind(), std::io::ErrorKind::Interrupted, "{e}"),
        }
    }

    let len = usize::from_str_radix(std::str::from_utf8(&line).unwrap().trim(), 16).unwrap();
    let mut chunk = vec![0; len + 2];
    stream.read_exact(&mut chunk).unwrap();
    chunk.truncate(len);
    (len > 0).then_some(chunk)
}
