//! Hides a member from ordinary HTTP/2 clients until it has caught up.
//!
//! clientv3 uses every endpoint that completes the handshake, whatever its calls return. The
//! server's preface therefore waits, as it does in Go etcd. HTTP/1 passes, for probes, and so does
//! a client that announces [`DIAGNOSIS_WINDOW_BYTES`]. That grants no permission.

use crate::frames::{FRAME_HEADER_LEN, PREFACE};
use bytes::{BufMut as _, Bytes};
use oxetcd_net::{BoxedIo, DIAGNOSIS_WINDOW_BYTES};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// Number of bytes that are read from a waiting client, in order to notice that it has left.
const RECEIVED_MAX: usize = 4096;
/// The ID of `SETTINGS_INITIAL_WINDOW_SIZE`, which is followed by its value.
const WINDOW_SETTING: [u8; 2] = [0, 4];

/// Completes once `visibility` has the `wanted` value. A member that has stopped never has.
pub(crate) async fn until(visibility: &mut watch::Receiver<bool>, wanted: bool) {
    if visibility.wait_for(|is_visible| *is_visible == wanted).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Returns `io` once the member is `ready` or the client may pass, or `None` if the client leaves.
pub(crate) async fn admit(mut io: BoxedIo, ready: impl Future<Output = ()>) -> Option<BoxedIo> {
    let mut received = Vec::new();
    let identified = async {
        while !may_pass(&received) {
            let space = RECEIVED_MAX - received.len();
            if space == 0 {
                std::future::pending::<()>().await;
            }
            io.read_buf(&mut (&mut received).limit(space)).await.ok().filter(|len| *len > 0)?;
        }
        Some(())
    };

    tokio::select! {
        biased;
        identified = identified => identified?,
        () = ready => {}
    }
    Some(Box::new(Replay { received: received.into(), io }))
}

/// Returns whether the first bytes of a connection show that it need not wait.
fn may_pass(received: &[u8]) -> bool {
    let Some(frame) = received.strip_prefix(PREFACE) else { return !PREFACE.starts_with(received) };

    // The first frame holds the client's settings.
    let Some(([a, b, c, ..], rest)) = frame.split_first_chunk::<FRAME_HEADER_LEN>() else {
        return false;
    };
    let len = u32::from_be_bytes([0, *a, *b, *c]) as usize;
    let (settings, _) = rest.get(..len).unwrap_or_default().as_chunks::<6>();
    settings
        .iter()
        .any(|s| s[..2] == WINDOW_SETTING && s[2..] == DIAGNOSIS_WINDOW_BYTES.to_be_bytes())
}

/// A stream whose first bytes have already been read.
struct Replay {
    received: Bytes,
    io: BoxedIo,
}

impl AsyncRead for Replay {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.received.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buffer);
        }

        let len = self.received.len().min(buffer.remaining());
        buffer.put_slice(&self.received.split_to(len));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Replay {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::future::pending;
    use tokio::io::AsyncWriteExt as _;

    fn preface(window: u32) -> Vec<u8> {
        let header = [0, 0, 12, 4, 0, 0, 0, 0, 0];
        let no_push = [0, 2, 0, 0, 0, 0];
        [&PREFACE[..], &header, &no_push, &WINDOW_SETTING, &window.to_be_bytes()].concat()
    }

    #[test]
    fn only_http1_and_a_whole_announcement_pass() {
        let announced = preface(DIAGNOSIS_WINDOW_BYTES);
        assert!(may_pass(&announced) && may_pass(b"G") && may_pass(b"PO"));

        assert!(!may_pass(&preface(1 << 20)));
        assert!((0..announced.len()).all(|len| !may_pass(&announced[..len])));
    }

    #[tokio::test]
    async fn waiting_client_loses_no_bytes_and_may_leave() {
        let sent = [preface(1 << 20), vec![7; 2 * RECEIVED_MAX]].concat();
        let (mut client, server) = tokio::io::duplex(1 << 20);
        client.write_all(&sent).await.unwrap();
        drop(client);

        let (ready, is_ready) = tokio::sync::oneshot::channel::<()>();
        let mut admitted = Box::pin(admit(Box::new(server), is_ready.map(drop)));
        assert!((&mut admitted).now_or_never().is_none());
        drop(ready);

        let mut read = Vec::new();
        admitted.await.unwrap().read_to_end(&mut read).await.unwrap();
        assert_eq!(read, sent);

        let (_, server) = tokio::io::duplex(1);
        assert!(admit(Box::new(server), pending()).await.is_none());
    }
}
