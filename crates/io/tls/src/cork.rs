//! Coalesces everything that a connection writes during one poll into a single write.
//!
//! h2 writes and flushes each DATA frame of 256 bytes or more separately. A response with a value
//! and trailers therefore takes two system calls, two packets and two TLS records, which costs more
//! than looking up the value. h2 does not signal its last flush, so the end of its poll is used
//! instead.
//!
//! ```text
//! Cork::drive ─ polls ─► hyper ─ writes ─► Corked ─► buffer ─► socket
//!                                                    (flushed when full, on shutdown, after poll)
//! ```
//!
//! Invariants: bytes are sent in order. They wait only for the socket, never for a timer or more
//! data. An idle connection holds no buffer. Outside [`Cork::drive`], such as after a WebSocket
//! upgrade, writes are not buffered.

use parking_lot::Mutex;
use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of buffered bytes before the writer waits for the socket. This is the largest
/// packet that Linux sends.
const BUFFER_MAX: usize = 64 << 10;

thread_local! {
    /// A reusable write buffer. One per thread usually suffices, because connections are polled one
    /// at a time and sockets rarely block.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A stream that buffers writes while its `Cork` is polling the connection.
pub struct Corked<S>(Arc<Mutex<Outgoing<S>>>);

/// The handle that corks and flushes a `Corked` stream. Both belong to the same task, so the lock
/// is uncontended.
pub struct Cork<S>(Arc<Mutex<Outgoing<S>>>);

/// Wraps `stream` and returns it with its cork handle. The stream is closed when both are dropped.
pub fn cork<S>(stream: S) -> (Corked<S>, Cork<S>) {
    let outgoing =
        Outgoing { stream, is_corked: false, needs_flush: false, buffer: Vec::new(), written: 0 };
    let outgoing = Arc::new(Mutex::new(outgoing));

    (Corked(outgoing.clone()), Cork(outgoing))
}

impl<S: AsyncWrite + Unpin> Cork<S> {
    /// Drives `connection`, flushing its writes after each poll. If it completes without a
    /// shutdown, any bytes still buffered are flushed by the next user of the stream.
    ///
    /// # Errors
    /// Returns errors from `connection` or from the socket.
    pub async fn drive<E: From<io::Error>>(
        self,
        connection: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let mut connection = pin!(connection);

        poll_fn(|cx| {
            // Also flush before polling. A connection that always has input would otherwise exhaust
            // the task's cooperative budget and starve its writes.
            self.set_corked(true, cx)?;
            let result = connection.as_mut().poll(cx);
            self.set_corked(false, cx)?;
            result
        })
        .await
    }

    fn set_corked(&self, is_corked: bool, cx: &mut Context<'_>) -> io::Result<()> {
        let mut outgoing = self.0.lock();
        outgoing.is_corked = is_corked;
        outgoing.try_flush(cx)
    }
}

struct Outgoing<S> {
    stream: S,
    is_corked: bool,
    /// Whether data was written since the underlying stream was last flushed.
    needs_flush: bool,
    buffer: Vec<u8>,
    /// Number of bytes of `buffer` already written to the stream.
    written: usize,
}

impl<S: AsyncWrite + Unpin> Outgoing<S> {
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = bufs.iter().map(|buf| buf.len()).sum();
        self.needs_flush = true;

        // Send the buffered bytes first if this write bypasses the buffer or does not fit in it.
        if !self.is_corked || self.buffer.len() + bytes > BUFFER_MAX {
            ready!(self.poll_drain(cx))?;
        }
        if !self.is_corked || bytes >= BUFFER_MAX {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        }

        if self.buffer.capacity() == 0 {
            self.buffer = SPARE.take();
            self.buffer.reserve_exact(BUFFER_MAX);
        }
        for buf in bufs {
            self.buffer.extend_from_slice(buf);
        }
        Poll::Ready(Ok(bytes))
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            let unwritten = &self.buffer[self.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(cx, unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }

        // Give the buffer back to the thread, so that an idle connection holds none.
        if self.buffer.capacity() > 0 {
            self.written = 0;
            self.buffer.clear();
            SPARE.set(std::mem::take(&mut self.buffer));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.needs_flush {
            ready!(self.poll_drain(cx))?;
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Flushes as much as possible without blocking. The task is woken when it can flush the rest.
    fn try_flush(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.poll_flush(cx) {
            Poll::Ready(result) => result,
            Poll::Pending => Ok(()),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut outgoing = self.0.lock();

        // Flush first to avoid a deadlock after an upgrade: the client may be waiting for bytes
        // that are still buffered.
        if !outgoing.is_corked {
            outgoing.try_flush(cx)?;
        }

        Pin::new(&mut outgoing.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut outgoing = self.0.lock();
        // Flush even if nothing was written, because the TLS layer may have pending records.
        outgoing.needs_flush = true;
        if outgoing.is_corked { Poll::Ready(Ok(())) } else { outgoing.poll_flush(cx) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut outgoing = self.0.lock();
        ready!(outgoing.poll_flush(cx))?;
        Pin::new(&mut outgoing.stream).poll_shutdown(cx)
    }
}
