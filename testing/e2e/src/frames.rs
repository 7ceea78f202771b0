//! Raw HTTP/2 frames on a plain socket, for sending input that no conforming client would send.
//!
//! ```text
//! | length 3 | type 1 | flags 1 | stream 4 | payload … |      big endian, RFC 9113 section 4.1
//! ```

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The HTTP/2 client connection preface.
pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

// HTTP/2 frame type codes (RFC 9113 section 6).
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;

/// Encodes one HTTP/2 frame.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("frame length should fit in u32");
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend_from_slice(&[kind, flags]);
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// Returns the connection preface followed by an empty SETTINGS frame.
pub fn preface_and_settings() -> Vec<u8> {
    [PREFACE.to_vec(), frame(4, 0, 0, &[])].concat()
}

/// Connects to `address` and returns the payload of the server's initial SETTINGS frame.
///
/// # Panics
/// Panics if the server sends another frame first, or nothing within two minutes.
pub fn server_settings(address: &str) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).expect("failed to connect to the server");
    stream.set_read_timeout(Some(Duration::from_secs(120))).expect("a nonzero timeout is valid");
    stream.write_all(&preface_and_settings()).expect("failed to send the connection preface");
    let mut head = [0; 9];
    stream.read_exact(&mut head).expect("failed to read the frame header");
    assert_eq!(head[3], 4, "the first frame should be SETTINGS");
    let mut settings = vec![0; usize::from(head[2])];
    stream.read_exact(&mut settings).expect("failed to read the frame payload");
    settings
}

/// Returns a PING frame that the server must acknowledge.
pub fn ping() -> Vec<u8> {
    frame(6, 0, 0, &[7; 8])
}

/// Encodes an HPACK literal header field without indexing (RFC 7541 section 6.2.2). The name and
/// value must each be shorter than 127 bytes.
pub fn field(name: &str, value: &str) -> Vec<u8> {
    let length = |text: &str| {
        u8::try_from(text.len())
            .ok()
            .filter(|n| *n < 127)
            .expect("header name and value should be shorter than 127 bytes")
    };
    [&[0, length(name)], name.as_bytes(), &[length(value)], value.as_bytes()].concat()
}

/// Returns the HEADERS frame that starts a gRPC call and leaves the stream open.
pub fn call(stream: u32, path: &str, extra_headers: &[(&str, &str)]) -> Vec<u8> {
    let standard_headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    let block: Vec<u8> = standard_headers
        .iter()
        .chain(extra_headers)
        .flat_map(|(name, value)| field(name, value))
        .collect();
    frame(1, 4, stream, &block)
}

/// How a server reacted on a connection: whether it sent GOAWAY and whether it closed the
/// connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionOutcome {
    /// Error code and debug data of the last GOAWAY.
    pub goaway: Option<(u32, String)>,
    pub closed: bool,
}

/// Sends `bytes` on a new connection and reads until the server closes it or is silent for
/// `timeout`.
pub fn send_and_observe(address: &str, bytes: &[u8], timeout: Duration) -> ConnectionOutcome {
    let mut stream = TcpStream::connect(address).expect("failed to connect to the server");
    stream.set_read_timeout(Some(timeout)).expect("a nonzero timeout is valid");
    let mut writer = stream.try_clone().expect("failed to clone the socket");
    let bytes = bytes.to_vec();
    // Ignore write errors, because the server may legitimately close the connection before it has
    // read everything.
    let writing = std::thread::spawn(move || drop(writer.write_all(&bytes)));
    let mut received = Vec::new();
    let closed = match stream.read_to_end(&mut received) {
        Ok(_) => true,
        Err(e) => !matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
    };
    drop(stream.shutdown(std::net::Shutdown::Both));
    writing.join().expect("writer thread panicked");
    ConnectionOutcome { goaway: last_goaway(&received), closed }
}

fn last_goaway(mut bytes: &[u8]) -> Option<(u32, String)> {
    let mut last = None;
    while let Some((head, rest)) = bytes.split_at_checked(9) {
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        let Some((payload, rest)) = rest.split_at_checked(length) else { break };
        if head[3] == GOAWAY
            && let Some((fixed, debug)) = payload.split_first_chunk::<8>()
        {
            let code = u32::from_be_bytes([fixed[4], fixed[5], fixed[6], fixed[7]]);
            last = Some((code, String::from_utf8_lossy(debug).into_owned()));
        }
        bytes = rest;
    }
    last
}

/// A frame from the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Received {
    /// The frame type, for example [`DATA`].
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

/// How the server ended a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The server sent at least one response message.
    Served,
    /// The server returned a status without a response message.
    Refused,
    /// The server reset the stream with RST_STREAM.
    Reset,
}

/// Returns DATA frames that carry one gRPC message and, if `is_last`, end the stream.
pub fn message_frames(stream: u32, is_compressed: bool, message: &[u8], is_last: bool) -> Vec<u8> {
    let length = u32::try_from(message.len()).expect("message length should fit in u32");
    let bytes = [&[u8::from(is_compressed)], &length.to_be_bytes()[..], message].concat();
    let chunks = bytes.chunks(16 << 10);
    let last = chunks.len() - 1;
    chunks
        .enumerate()
        .flat_map(|(n, chunk)| frame(DATA, u8::from(is_last && n == last), stream, chunk))
        .collect()
}

/// Returns a SETTINGS frame that sets the flow-control window of all streams to `bytes`.
pub fn stream_window(bytes: u32) -> Vec<u8> {
    frame(SETTINGS, 0, 0, &[&[0, 4], &bytes.to_be_bytes()[..]].concat())
}

/// An HTTP/2 connection on which the test sends and receives individual frames. It never
/// acknowledges pings.
#[derive(Debug)]
pub struct RawConnection(TcpStream);

impl RawConnection {
    /// The largest flow-control window, in bytes.
    pub const WINDOW_MAX: u32 = (1 << 31) - 1;

    /// Connects with the largest flow-control windows and waits until the server has acknowledged
    /// the settings.
    pub fn open(address: &str) -> RawConnection {
        let increment = frame(WINDOW_UPDATE, 0, 0, &(Self::WINDOW_MAX - 65_535).to_be_bytes());
        let mut connection = RawConnection::connect(address, Self::WINDOW_MAX);
        connection.send(&increment);
        connection.until(|frame| frame.kind == SETTINGS && frame.flags == 1);
        connection.send(&frame(SETTINGS, 1, 0, &[]));
        connection
    }

    /// Connects with stream windows of one byte, and waits until oxetcd has opened its own windows
    /// or has closed the connection. More than 64 KiB before that would violate flow control.
    pub fn open_unread(address: &str) -> RawConnection {
        let mut connection = RawConnection::connect(address, 1);
        while connection.receive().is_some_and(|frame| frame.kind != WINDOW_UPDATE) {}
        connection.send(&frame(SETTINGS, 1, 0, &[]));
        connection
    }

    fn connect(address: &str, window: u32) -> RawConnection {
        let stream = TcpStream::connect(address).expect("failed to connect to the server");
        stream
            .set_read_timeout(Some(Duration::from_secs(120)))
            .expect("a nonzero timeout is valid");

        let mut connection = RawConnection(stream);
        connection.send(&[&PREFACE[..], &stream_window(window)].concat());
        connection
    }

    /// Sends `bytes` to the server. Write errors are ignored, because if the server closed the
    /// connection, the frames that the test reads next show why.
    pub fn send(&mut self, bytes: &[u8]) {
        drop(self.0.write_all(bytes));
    }

    /// Returns the next frame, or `None` at the end of the connection.
    pub fn receive(&mut self) -> Option<Received> {
        let mut header = [0; 9];
        self.0.read_exact(&mut header).ok()?;
        let [l0, l1, l2, kind, flags, stream @ ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, l0, l1, l2]) as usize];
        self.0.read_exact(&mut payload).ok()?;
        Some(Received { kind, flags, stream: u32::from_be_bytes(stream), payload })
    }

    /// Returns the first frame for which `is_wanted` is true.
    ///
    /// # Panics
    /// Panics if the connection ends first.
    pub fn until(&mut self, mut is_wanted: impl FnMut(&Received) -> bool) -> Received {
        let mut goaway = None;
        while let Some(frame) = self.receive() {
            if is_wanted(&frame) {
                return frame;
            }
            if frame.kind == GOAWAY {
                goaway = Some(String::from_utf8_lossy(&frame.payload).into_owned());
            }
        }
        panic!("the connection ended; last GOAWAY: {goaway:?}")
    }

    /// Reads until `stream` ends, skipping the frames of other streams.
    pub fn outcome(&mut self, stream: u32) -> Outcome {
        let mut has_message = false;
        let last = self.until(|frame| {
            has_message |= frame.stream == stream && frame.kind == DATA;
            frame.stream == stream && frame.ends_stream()
        });
        match (last.kind, has_message) {
            (RST_STREAM, _) => Outcome::Reset,
            (_, true) => Outcome::Served,
            (_, false) => Outcome::Refused,
        }
    }
}

impl Received {
    /// Returns whether this is the last frame of its stream.
    pub fn ends_stream(&self) -> bool {
        self.kind == RST_STREAM || matches!(self.kind, DATA | HEADERS) && self.flags & 1 != 0
    }
}
