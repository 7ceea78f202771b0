//! Tests that corking coalesces the writes of one poll without losing or delaying data.

use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufWriter, duplex};

/// A mock socket that accepts all data and records each write.
#[derive(Clone, Default)]
struct Writes(Arc<Mutex<Vec<Vec<u8>>>>);

impl AsyncWrite for Writes {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().push(buf.to_vec());
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Writes and flushes `bytes`, the way h2 writes a frame.
async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Runs `work` and returns `None` if it deadlocks. The paused clock advances only when all tasks
/// are idle.
async fn unless_stuck<T>(work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        () = tokio::time::sleep(Duration::from_secs(1)) => None,
        output = work => Some(output),
    }
}

#[tokio::test]
async fn flushes_within_one_poll_become_one_write() {
    let writes = Writes::default();
    let (mut stream, cork) = tls::cork(writes.clone());

    let connection = async {
        write_frame(&mut stream, b"value, ").await?;
        write_frame(&mut stream, b"trailers").await?;
        tokio::task::yield_now().await;
        write_frame(&mut stream, b"event").await
    };

    cork.drive(connection).await.unwrap();
    assert_eq!(*writes.0.lock(), [&b"value, trailers"[..], b"event"]);
}

/// Runs two connections concurrently, so that they share the thread's spare buffer.
#[tokio::test(start_paused = true)]
async fn slow_readers_receive_all_data_in_order() {
    let transfer = async |capacity: usize| {
        let sizes = [1, 0, 300, 65_235, 1, 65_536, 9, 200_000, 16_393, 65_535, 7];
        let frames = sizes
            .map(|size| (0..size).map(|n| ((n + size + capacity) % 251) as u8).collect::<Vec<_>>());

        let (ours, mut theirs) = duplex(capacity);
        let (mut stream, cork) = tls::cork(ours);
        let connection = async {
            for frame in &frames {
                write_frame(&mut stream, frame).await?;
            }
            stream.shutdown().await
        };

        let mut received = Vec::new();
        tokio::try_join!(cork.drive(connection), theirs.read_to_end(&mut received)).unwrap();
        assert!(
            received == frames.concat(),
            "data differs with a pipe capacity of {capacity} bytes"
        );
    };

    unless_stuck(async { tokio::join!(transfer(100), transfer(70_000)) }).await.unwrap();
}

/// The underlying stream is buffered and needs explicit flushes, like a TLS stream.
#[tokio::test(start_paused = true)]
async fn buffered_data_is_flushed_while_connection_is_idle() {
    let (ours, mut theirs) = duplex(3);
    let (mut stream, cork) = tls::cork(BufWriter::new(ours));

    tokio::spawn(cork.drive(async move {
        write_frame(&mut stream, b"an answer").await?;
        std::future::pending::<io::Result<()>>().await
    }));

    let mut received = [0; 9];
    unless_stuck(theirs.read_exact(&mut received)).await.unwrap().unwrap();
    assert_eq!(&received, b"an answer");
}

#[tokio::test(start_paused = true)]
async fn buffer_is_limited_to_64_kib() {
    let (ours, _theirs) = duplex(1);
    let (mut stream, cork) = tls::cork(ours);

    let mut kib = 0;
    let connection = async {
        while kib < 1000 {
            write_frame(&mut stream, &[0; 1024]).await?;
            kib += 1;
        }
        io::Result::Ok(())
    };

    assert!(unless_stuck(cork.drive(connection)).await.is_none());
    assert_eq!(kib, 64);
}

#[tokio::test(start_paused = true)]
async fn deferred_write_error_fails_the_connection() {
    let (mut stream, cork) = tls::cork(duplex(1).0);
    let connection = async {
        write_frame(&mut stream, b"lost").await.expect("the write is only buffered");
        std::future::pending::<io::Result<()>>().await
    };

    let result = unless_stuck(cork.drive(connection)).await.unwrap();
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
}

#[tokio::test(start_paused = true)]
async fn upgraded_stream_flushes_leftovers_and_is_uncorked() {
    let (ours, mut theirs) = duplex(2);
    let (mut stream, cork) = tls::cork(ours);
    cork.drive(write_frame(&mut stream, b"101 Switching")).await.unwrap();

    let websocket = async {
        let request = stream.read_u8().await?;
        write_frame(&mut stream, &[request + 1]).await
    };
    let client = async {
        theirs.read_exact(&mut [0; 13]).await?;
        theirs.write_u8(7).await?;
        theirs.read_u8().await
    };

    assert_eq!(
        unless_stuck(async { tokio::try_join!(websocket, client) }).await.unwrap().unwrap(),
        ((), 8)
    );
}
