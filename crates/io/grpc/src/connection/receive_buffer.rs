//! Bounds the kernel's receive buffers of client connections, which cgroup v2 charges.
//!
//! The kernel grows the buffer of a connection that uploads much, so that a distant client can fill
//! its link. Only a few may do so at a time, and the others keep the initial size. A buffer never
//! shrinks during an upload, because the kernel would drop packets that it has invited.

use crate::accounting::memory::GROWING_SOCKETS_MAX;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// A connection uploads if it sends these bytes in this time. A slower one needs no larger buffer.
const UPLOAD_BYTES: usize = 32 << 10;
const UPLOAD_TIME: Duration = Duration::from_millis(100);
/// Time without an upload after which a connection gives up its slot, if none is free.
const IDLE_TIME: Duration = Duration::from_millis(500);

/// Number of connections that have a slot.
static GROWING: AtomicUsize = AtomicUsize::new(0);

/// A connection's right to a growing buffer, and the timer for its idle time.
struct Slot(Pin<Box<Sleep>>);

impl Slot {
    fn is_any_free() -> bool {
        GROWING.load(Ordering::Relaxed) < GROWING_SOCKETS_MAX.load(Ordering::Relaxed)
    }

    fn take() -> Option<Slot> {
        Slot::is_any_free().then(|| {
            GROWING.fetch_add(1, Ordering::Relaxed);
            Slot(Box::pin(sleep(IDLE_TIME)))
        })
    }

    fn restart_timer(&mut self) {
        self.0.as_mut().reset(Instant::now() + IDLE_TIME);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        GROWING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A client's TCP connection.
pub(crate) struct ClientSocket {
    pub tcp: TcpStream,
    /// Bytes read since `streak_start`.
    streak: usize,
    streak_start: Instant,
    slot: Option<Slot>,
    is_fixed: bool,
}

impl ClientSocket {
    pub fn new(tcp: TcpStream) -> ClientSocket {
        ClientSocket { tcp, streak: 0, streak_start: Instant::now(), slot: None, is_fixed: false }
    }

    fn on_upload(&mut self) {
        match &mut self.slot {
            Some(slot) => slot.restart_timer(),
            None => self.set_slot(Slot::take()),
        }
    }

    fn on_wait(&mut self, cx: &mut Context<'_>) {
        while let Some(slot) = &mut self.slot
            && slot.0.as_mut().poll(cx).is_ready()
        {
            if Slot::is_any_free() { slot.restart_timer() } else { self.set_slot(None) }
        }
    }

    fn set_slot(&mut self, slot: Option<Slot>) {
        self.slot = slot;
        if self.is_fixed != self.slot.is_none() {
            self.is_fixed = self.slot.is_none();
            platform::fix_receive_buffer(&self.tcp, self.is_fixed);
        }
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        let read = Pin::new(&mut self.tcp).poll_read(cx, buf);
        self.streak += buf.filled().len() - start;

        if read.is_pending() {
            self.on_wait(cx);
        } else if self.streak >= UPLOAD_BYTES {
            self.streak = 0;
            if std::mem::replace(&mut self.streak_start, Instant::now()).elapsed() < UPLOAD_TIME {
                self.on_upload();
            }
        }
        read
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
