//! Tests of the connection rules. The ping tests mirror grpc-go's `handlePing`. The clock is paused
//! and moves only with `advance` or timers.

use super::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::advance;

const MIN_TIME: Duration = Duration::from_secs(5);

fn frame(kind: u8, flags: u8, stream: u32, payload: usize) -> Vec<u8> {
    let mut frame = u32::try_from(payload).unwrap().to_be_bytes()[1..].to_vec();
    frame.extend_from_slice(&[kind, flags]);
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.resize(9 + payload, 0xa5);
    frame
}

fn goaway(last_stream: u32) -> Vec<u8> {
    [
        &[0, 0, 22, 7, 0, 0, 0, 0, 0][..],
        &last_stream.to_be_bytes(),
        &[0, 0, 0, 11],
        b"too_many_pings",
    ]
    .concat()
}

fn ping() -> Vec<u8> {
    frame(6, 0, 0, 8)
}

fn headers(stream: u32, end: bool) -> Vec<u8> {
    frame(1, 4 | u8::from(end), stream, 20)
}

/// The client and server ends of an in-memory connection.
struct TestConnection {
    client: DuplexStream,
    server: PolicyStream<DuplexStream>,
}

impl TestConnection {
    async fn established() -> TestConnection {
        let mut conn = TestConnection::before_preface();
        conn.client_sends(PREFACE).await.unwrap();
        conn.client_sends(&frame(4, 0, 0, 6)).await.unwrap();
        conn
    }

    fn before_preface() -> TestConnection {
        let (client, server) = duplex(1 << 16);
        TestConnection { client, server: PolicyStream::new(server, Some(MIN_TIME), None) }
    }

    /// Sends `bytes` from the client. The server then reads and flushes, as h2 does.
    async fn client_sends(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.client.write_all(bytes).await?;

        let mut read = vec![0; bytes.len()];
        self.server.read_exact(&mut read).await?;
        assert_eq!(read, bytes);
        self.server.flush().await
    }

    async fn server_sends(&mut self, bytes: &[u8]) {
        self.server.write_all(bytes).await.unwrap();

        let mut read = vec![0; bytes.len()];
        self.client.read_exact(&mut read).await.unwrap();
        assert_eq!(read, bytes);
    }

    async fn pings(&mut self, count: usize) {
        for _ in 0..count {
            self.client_sends(&ping()).await.unwrap();
        }
    }

    fn strikes(&self) -> u32 {
        self.state().strikes
    }

    fn state(&self) -> &State {
        match &self.server.phase {
            Phase::Http2(http2) => &http2.state,
            other => panic!("not HTTP/2: {other:?}"),
        }
    }

    /// Returns everything that the client receives until EOF.
    async fn read_to_end(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        self.client.read_to_end(&mut rest).await.unwrap();
        rest
    }
}

#[tokio::test(start_paused = true)]
async fn third_ping_strike_closes_connection() {
    let mut conn = TestConnection::established().await;
    conn.client_sends(&headers(7, true)).await.unwrap();

    conn.pings(3).await;
    assert_eq!(conn.strikes(), 2, "the first ping is never a strike");

    conn.pings(1).await;
    assert_eq!(conn.read_to_end().await, goaway(7));

    // After the GOAWAY, output is dropped, and input is discarded until the client disconnects.
    conn.client.write_all(&headers(9, true)).await.unwrap();
    conn.server.write_all(b"what h2 still had to say").await.unwrap();
    drop(conn.client);
    let end = conn.server.read(&mut [0; 64]).await.unwrap_err();
    assert_eq!(end.kind(), io::ErrorKind::ConnectionAborted);
}

#[tokio::test(start_paused = true)]
async fn linger_ends_after_one_second() {
    let mut conn = TestConnection::established().await;
    conn.pings(4).await;

    let begin = Instant::now();
    conn.server.read(&mut [0; 64]).await.unwrap_err();
    assert_eq!(begin.elapsed().as_secs(), LINGER.as_secs());
    conn.server.write(&[0; 64]).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn pings_at_min_interval_are_not_strikes() {
    let mut conn = TestConnection::established().await;
    conn.client_sends(&headers(1, true)).await.unwrap();

    for _ in 0..100 {
        conn.pings(1).await;
        advance(MIN_TIME).await;
    }
    assert_eq!(conn.strikes(), 0);

    for _ in 0..100 {
        conn.client_sends(&frame(6, 1, 0, 8)).await.unwrap();
    }
    assert_eq!(conn.strikes(), 0, "ping acks must not count as strikes");
}

#[tokio::test(start_paused = true)]
async fn idle_connection_may_ping_at_min_interval() {
    let mut conn = TestConnection::established().await;

    for _ in 0..100 {
        conn.pings(1).await;
        advance(MIN_TIME).await;
    }

    assert_eq!(conn.strikes(), 0);
}

#[tokio::test(start_paused = true)]
async fn stream_is_closed_by_its_last_response_frame_or_a_reset() {
    let mut conn = TestConnection::established().await;

    for (stream, end) in [(1, headers(1, true)), (3, frame(0, 1, 3, 2)), (5, frame(3, 0, 5, 4))] {
        conn.client_sends(&headers(stream, true)).await.unwrap();
        assert_eq!(conn.state().open.len(), 1, "stream {stream} is open");

        conn.server_sends(&end).await;
        assert_eq!(conn.state().open.len(), 0, "stream {stream} has ended");
    }

    conn.client_sends(&headers(7, false)).await.unwrap();
    conn.client_sends(&headers(7, true)).await.unwrap();
    conn.client_sends(&frame(3, 0, 7, 4)).await.unwrap();
    assert_eq!(conn.state().open.len(), 0, "the client ended the stream");
}

#[tokio::test(start_paused = true)]
async fn server_data_and_headers_reset_strikes() {
    let mut conn = TestConnection::established().await;
    conn.client_sends(&headers(1, true)).await.unwrap();

    for response in [headers(1, false), frame(0, 0, 1, 100)] {
        conn.pings(2).await;
        conn.server_sends(&response).await;
        conn.pings(1).await;
        assert_eq!(conn.strikes(), 0);
    }

    conn.pings(2).await;
    conn.server_sends(&frame(8, 0, 0, 4)).await;
    conn.server_sends(&frame(4, 1, 0, 0)).await;
    conn.pings(1).await;
    assert_eq!(conn.read_to_end().await, goaway(1), "other frame types must not reset the strikes");
}

#[tokio::test(start_paused = true)]
async fn goaway_waits_for_the_end_of_a_frame() {
    let mut conn = TestConnection::established().await;
    conn.client_sends(&headers(1, true)).await.unwrap();
    let data = frame(0, 0, 1, 50);

    conn.pings(1).await;
    conn.server_sends(&headers(1, false)).await;
    conn.server_sends(&data[..30]).await;
    conn.pings(4).await;

    conn.server.write_all(&data[30..]).await.unwrap();
    conn.server.flush().await.unwrap();
    assert_eq!(conn.read_to_end().await, [&data[30..], &goaway(1)].concat());
}

#[tokio::test(start_paused = true)]
async fn http1_is_exempt_from_ping_enforcement() {
    let mut conn = TestConnection::before_preface();
    conn.client_sends(b"PRI * HTTP/2").await.unwrap();
    conn.client_sends(b"GET").await.unwrap();

    conn.pings(10).await;
    assert!(conn.server.closing.is_none());
    conn.server_sends(&ping()).await;
}

#[tokio::test(start_paused = true)]
async fn incomplete_preface_times_out() {
    for (sent, is_unlimited) in [(&b""[..], false), (b"PRI * HTTP/2", false), (b"", true)] {
        let mut conn = TestConnection::before_preface();
        if is_unlimited {
            conn.server.min_time = None;
        }

        let begin = Instant::now();
        conn.client_sends(sent).await.unwrap();
        let end = conn.server.read(&mut [0; 64]).await.unwrap_err();
        assert_eq!(
            (end.kind(), begin.elapsed().as_secs()),
            (io::ErrorKind::TimedOut, PREFACE_TIMEOUT.as_secs())
        );
    }

    for sent in [&b"G"[..], PREFACE] {
        let mut conn = TestConnection::before_preface();
        conn.client_sends(sent).await.unwrap();
        tokio::time::timeout(2 * PREFACE_TIMEOUT, conn.server.read(&mut [0; 64]))
            .await
            .unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn vectored_writes_are_tracked() {
    let mut conn = TestConnection::established().await;
    conn.client_sends(&headers(1, true)).await.unwrap();
    let head = headers(1, false);
    let data = frame(0, 1, 1, 10);
    let bufs = [IoSlice::new(&head), IoSlice::new(&[]), IoSlice::new(&data)];

    assert!(conn.server.is_write_vectored());
    assert_eq!(conn.server.write_vectored(&bufs).await.unwrap(), head.len() + data.len());

    let Phase::Http2(http2) = &conn.server.phase else { panic!("not HTTP/2") };
    assert!(http2.state.open.is_empty() && http2.state.open_cost == 0 && http2.state.responded);
}

#[tokio::test(start_paused = true)]
async fn a_draining_connection_gets_its_final_goaway_only_when_idle() {
    let mut conn = TestConnection::established().await;
    conn.server_sends(&GoAway::GRACEFUL.frame(u32::MAX >> 1)).await;
    conn.server.flush().await.unwrap();

    conn.client_sends(&headers(5, true)).await.unwrap();
    advance(10 * DRAIN_IDLE).await;
    conn.server.flush().await.unwrap();
    conn.server_sends(&headers(5, true)).await;
    conn.server.flush().await.unwrap();
    assert!(conn.server.closing.is_none());

    advance(2 * DRAIN_IDLE).await;
    conn.server.flush().await.unwrap();
    assert_eq!(conn.read_to_end().await, GoAway::GRACEFUL.frame(5));
}

#[tokio::test(start_paused = true)]
async fn shutdown_lingers_until_the_client_closes_or_a_deadline_passes() {
    for (client_closes, expected) in [(true, Duration::ZERO), (false, LINGER)] {
        let mut conn = TestConnection::established().await;
        conn.client.write_all(&ping()).await.unwrap();
        if client_closes {
            conn.client.shutdown().await.unwrap();
        }

        let start = Instant::now();
        conn.server.shutdown().await.unwrap();
        assert_eq!(start.elapsed().as_secs(), expected.as_secs());
    }
}
