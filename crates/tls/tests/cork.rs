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
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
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
async fn say(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Runs `work` and returns `None` if it deadlocks. The paused clock advances only when all tasks are idle.
async fn unless_stuck<T>(work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        () = tokio::time::sleep(Duration::from_secs(1)) => None,
        outcome = work => Some(outcome),
    }
}

#[tokio::test]
async fn each_poll_is_one_write_however_often_it_flushes() {
    let writes = Writes::default();
    let (mut stream, cork) = tls::cork(writes.clone());
    let talk = async {
        say(&mut stream, b"value, ").await?;
        say(&mut stream, b"trailers").await?;
        tokio::task::yield_now().await;
        say(&mut stream, b"event").await
    };
    cork.around(talk).await.unwrap();
    assert_eq!(*writes.0.lock(), [&b"value, trailers"[..], b"event"]);
}

/// Runs two connections concurrently, so that they share the thread's spare buffer.
#[tokio::test(start_paused = true)]
async fn slow_readers_get_all_in_order_before_the_end() {
    let converse = async |room: usize| {
        let sizes = [1, 0, 300, 65_235, 1, 65_536, 9, 200_000, 16_393, 65_535, 7];
        let frames = sizes.map(|size| (0..size).map(|n| ((n + size + room) % 251) as u8).collect::<Vec<_>>());
        let (ours, mut theirs) = duplex(room);
        let (mut stream, cork) = tls::cork(ours);
        let talk = async {
            for frame in &frames {
                say(&mut stream, frame).await?;
            }
            stream.shutdown().await
        };
        let mut heard = Vec::new();
        tokio::try_join!(cork.around(talk), theirs.read_to_end(&mut heard)).unwrap();
        assert!(heard == frames.concat(), "data differs with a pipe capacity of {room} bytes");
    };
    unless_stuck(async { tokio::join!(converse(100), converse(70_000)) }).await.unwrap();
}

/// The underlying stream is buffered and needs explicit flushes, like a TLS stream.
#[tokio::test(start_paused = true)]
async fn what_found_no_room_leaves_while_the_speaker_waits_for_something_else() {
    let (ours, mut theirs) = duplex(3);
    let (mut stream, cork) = tls::cork(BufWriter::new(ours));
    tokio::spawn(cork.around(async move {
        say(&mut stream, b"an answer").await?;
        std::future::pending::<io::Result<()>>().await
    }));
    let mut heard = [0; 9];
    unless_stuck(theirs.read_exact(&mut heard)).await.unwrap().unwrap();
    assert_eq!(&heard, b"an answer");
}

#[tokio::test(start_paused = true)]
async fn who_does_not_read_holds_64_kib() {
    let (ours, _theirs) = duplex(1);
    let (mut stream, cork) = tls::cork(ours);
    let mut kib = 0;
    let talk = async {
        while kib < 1000 {
            say(&mut stream, &[0; 1024]).await?;
            kib += 1;
        }
        io::Result::Ok(())
    };
    assert!(unless_stuck(cork.around(talk)).await.is_none());
    assert_eq!(kib, 64);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_fails_behind_the_speakers_back_ends_the_talk() {
    let (mut stream, cork) = tls::cork(duplex(1).0);
    let talk = async {
        say(&mut stream, b"to nobody").await.expect("it is only gathered");
        std::future::pending::<io::Result<()>>().await
    };
    let ended = unless_stuck(cork.around(talk)).await.unwrap();
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
}

#[tokio::test(start_paused = true)]
async fn who_takes_the_stream_over_sends_what_was_left_and_is_not_held_back() {
    let (ours, mut theirs) = duplex(2);
    let (mut stream, cork) = tls::cork(ours);
    cork.around(say(&mut stream, b"101 Switching")).await.unwrap();
    let websocket = async {
        let asked = stream.read_u8().await?;
        say(&mut stream, &[asked + 1]).await
    };
    let client = async {
        theirs.read_exact(&mut [0; 13]).await?;
        theirs.write_u8(7).await?;
        theirs.read_u8().await
    };
    assert_eq!(unless_stuck(async { tokio::try_join!(websocket, client) }).await.unwrap().unwrap(), ((), 8));
}
