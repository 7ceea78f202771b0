//! Connection-level rules that hyper and h2 do not offer, applied to the bytes between them and the
//! socket.
//!
//! * **Keepalive enforcement**, as in grpc-go's `handlePing`. A ping that follows the previous one
//!   too soon is a strike, and the third strike closes the connection. DATA and HEADERS from the
//!   server reset the strikes. Unlike in Go etcd, pings are also allowed without open streams.
//! * **Memory accounting.** Open streams, their headers and unfinished header blocks count against
//!   the [memory limit](crate::memory). A connection is closed if they are refused, or if it must
//!   yield to another.
//! * **Graceful shutdown.** h2 sends a first GOAWAY and a ping, and the final GOAWAY when the
//!   client acknowledges the ping. If an idle client does not, we send the final GOAWAY ourselves,
//!   so that it can retry later requests elsewhere.
//! * **Lingering close.** Closing a socket with unread input resets the connection, which discards
//!   responses that are still in transit. Like grpc-go, we close only our direction and give the
//!   client time to close its own.
//! * **HTTP/1 half-close.** hyper abandons a request when the client closes its direction. That
//!   cancels a gateway call as in Go, but Go still serves a GET or HEAD, so the end of the input is
//!   delayed for those.
//! * **Logging** of every stream reset and connection error that the server sends.
//!
//! Incoming frames also pass through [`Inbound`]. Our own GOAWAY frames are sent when h2 flushes,
//! because h2 flushes only between frames and always after it has read.

use crate::accounting::memory::{Purpose, Reservation};
use crate::accounting::owner::Owner;
use crate::client_log::{LogLimiter, remote_text};
use crate::http2::frames::{self, Frame, GoAway, Kind, PREFACE, Scanner};
use crate::http2::inbound::Inbound;
use crate::observation::clients::Registration;
use oxetcd_net::Slot;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Sleep, sleep};

/// How long a client may take to reveal its protocol. hyper's timeouts apply after that. This
/// exceeds the 90 s for which Go's HTTP client keeps a connection that it dialed in advance.
pub(crate) const PREFACE_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of premature pings that are tolerated before the connection is closed (grpc-go's
/// `maxPingStrikes`).
const STRIKES_MAX: u32 = 2;
/// How long a closing connection waits for the client to close its sending side. grpc-go waits
/// equally long.
const LINGER: Duration = Duration::from_secs(1);
/// How long a half-closed HTTP/1 connection waits for its response to begin. This exceeds the
/// timeout of a health check.
const HALF_CLOSE_MAX: Duration = Duration::from_secs(10);
/// How long a connection may stay idle after the first GOAWAY before it gets the final one.
const DRAIN_IDLE: Duration = Duration::from_millis(700);
/// How long to wait for an idle client to disconnect after the final GOAWAY of a shutdown. Together
/// with [`DRAIN_IDLE`], an unresponsive client delays the shutdown by one second.
const DRAIN_LINGER: Duration = Duration::from_millis(300);

/// Bytes charged for an open stream in addition to its headers. This covers h2's state, and the
/// call's tasks and channels.
const STREAM_COST: usize = 12 << 10;
/// Bytes charged for each frame that arrives while the client is not reading, because h2 may queue
/// a reset for it.
const BACKLOG_FRAME_COST: usize = 512;
/// Maximum size of an HTTP/1 request head, in bytes (Go's `DefaultMaxHeaderBytes` plus its 4 KiB of
/// slack).
pub(crate) const HTTP1_HEAD_MAX: usize = (1 << 20) + 4096;
/// The memory charged to a connection is rounded down to a multiple of this many bytes, so that
/// most requests do not update the accountant.
const CHARGE_STEP: usize = 32 << 10;
/// Bytes of memory charged for newly opened streams after which reading yields to other tasks.
/// Without yielding, h2 reads all available input before it hands out the first request, and until
/// then keeps even the streams that the client has reset.
const BURST_MAX: usize = 8 << 20;
/// Weight of a byte of DATA in a burst, so that 32 KiB end one. No reservation covers DATA until
/// its call has taken it from h2, and all connections may be read before any call runs.
const DATA_WEIGHT: usize = BURST_MAX / (32 << 10);

/// A client connection with keepalive enforcement, memory accounting and graceful closing.
#[derive(Debug)]
pub(crate) struct PolicyStream<S> {
    stream: S,
    /// Minimum interval between the client's pings, if there is one.
    min_time: Option<Duration>,
    remote: Option<SocketAddr>,
    phase: Phase,
    /// Client input that has passed the `Inbound` frame filter, but that hyper has not read yet.
    unread: VecDeque<u8>,
    reservation: Reservation,
    closing: Option<Closing>,
    /// Counts against the connection limit and the memory limit. It is kept here because a
    /// websocket outlives hyper's connection.
    _slot: Option<(OwnedSemaphorePermit, Reservation)>,
    /// Lists the connection in `etcdctl clients`.
    _registration: Option<Registration>,
    /// Tasks that end with the connection.
    pub tasks: tokio::task::JoinSet<()>,
}

#[derive(Debug)]
enum Phase {
    /// The number of preface bytes received, and the deadline for the rest.
    Preface(usize, Pin<Box<Sleep>>),
    Http2(Box<Http2>),
    Http1(Http1),
}

#[derive(Debug, Default)]
struct Http1 {
    /// The number of bytes received since the server last wrote, which bounds the size of an
    /// unfinished request head.
    read_since_write: usize,
    /// Whether the current request's method is GET or HEAD.
    is_get_or_head: bool,
    /// Timer that delays reporting a client's half-close to hyper.
    half_close: Option<Pin<Box<Sleep>>>,
}

#[derive(Debug, Default)]
struct Http2 {
    inbound: Inbound,
    outbound: Scanner,
    state: State,
}

/// What the frames in both directions reveal about an HTTP/2 connection.
#[derive(Debug, Default)]
struct State {
    /// The cost in bytes of each stream whose response has not been written completely.
    open: BTreeMap<u32, usize>,
    /// The sum of the costs in `open`.
    open_cost: usize,
    last_stream: u32,
    /// What has been read since reading last yielded to other tasks; see [`BURST_MAX`].
    burst: usize,
    /// Whether the last write found the socket full.
    is_write_blocked: bool,
    /// Frames received while writes were blocked, less the frames written since.
    backlog: usize,
    last_ping: Option<Instant>,
    strikes: u32,
    /// Whether the server has sent DATA or HEADERS since the last ping.
    responded: bool,
    /// Whether h2 has begun a graceful shutdown.
    is_draining: bool,
    /// Runs while the connection is draining and has no open streams.
    drain_timer: Option<Pin<Box<Sleep>>>,
}

/// The last steps of a connection: write a GOAWAY frame, close our direction, and discard input
/// until the deadline.
#[derive(Debug)]
struct Closing {
    /// The part of the GOAWAY frame that has not been written.
    unsent: Vec<u8>,
    is_shut_down: bool,
    deadline: Pin<Box<Sleep>>,
}

impl State {
    /// Updates the state for a frame from the client. `header_size` is the decoded size in bytes of
    /// a HEADERS frame's header block.
    fn on_received(&mut self, frame: Frame, header_size: usize, min_time: Option<Duration>) {
        self.backlog += usize::from(self.is_write_blocked);

        match frame.kind {
            Kind::Headers => self.on_headers(frame.stream, header_size),
            Kind::Data => self.burst += frame.len * DATA_WEIGHT,
            Kind::Reset => self.close_stream(frame.stream),
            Kind::Ping if frame.flags & frames::ACK == 0 => {
                if let Some(min_time) = min_time {
                    self.on_ping(Instant::now(), min_time);
                }
            }
            _ => {}
        }
    }

    /// Opens `stream` if it is new, and charges it for a header block of `header_size` bytes.
    fn on_headers(&mut self, stream: u32, header_size: usize) {
        let mut cost = header_size;
        let is_new = stream > self.last_stream;
        if is_new {
            self.last_stream = stream;
            self.open.insert(stream, 0);
            self.drain_timer = None;
            cost += STREAM_COST;
        }

        self.burst += cost;
        if let Some(stream_cost) = self.open.get_mut(&stream) {
            *stream_cost += cost;
            self.open_cost += cost;
        }
    }

    fn on_sent(&mut self, frame: Frame, payload: &[u8], remote: Option<SocketAddr>) {
        self.backlog = self.backlog.saturating_sub(1);
        self.responded |= matches!(frame.kind, Kind::Data | Kind::Headers);
        if frame.kind == Kind::Reset || frame.ends_stream() {
            self.close_stream(frame.stream);
        }

        // In a GOAWAY frame, the error code follows the last stream ID.
        let from_code =
            if frame.kind == Kind::GoAway { payload.get(4..).unwrap_or_default() } else { payload };
        let Some((code, debug_data)) = from_code.split_first_chunk() else { return };

        match (frame.kind, u32::from_be_bytes(*code)) {
            (Kind::GoAway, frames::NO_ERROR) => self.is_draining = true,
            (Kind::GoAway, code) => {
                log_error(remote, None, code, &String::from_utf8_lossy(debug_data))
            }
            // These RST_STREAM codes are not logged, because they end a stream whose response is
            // complete or no longer wanted.
            (_, frames::NO_ERROR | frames::CANCEL) => {}
            (_, code) => log_error(remote, Some(frame.stream), code, ""),
        }
    }

    fn close_stream(&mut self, stream: u32) {
        let cost = self.open.remove(&stream).unwrap_or(0);
        self.open_cost -= cost;
    }

    fn on_ping(&mut self, now: Instant, min_time: Duration) {
        let is_early = self.last_ping.is_some_and(|last| now < last + min_time);
        self.last_ping = Some(now);

        if self.responded {
            self.responded = false;
            self.strikes = 0;
        } else if is_early {
            self.strikes = self.strikes.saturating_add(1);
        }
    }

    /// Returns whether a draining connection has been idle for [`DRAIN_IDLE`].
    fn poll_drained(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.is_draining || !self.open.is_empty() {
            return false;
        }

        let timer = self.drain_timer.get_or_insert_with(|| Box::pin(sleep(DRAIN_IDLE)));
        timer.as_mut().poll(cx).is_ready()
    }
}

/// Logs an error code that the server sent for one stream, or for the whole connection if `stream`
/// is `None`.
fn log_error(remote: Option<SocketAddr>, stream: Option<u32>, code: u32, reason: &str) {
    // Separate limits keep a flood of resets from hiding why connections are closed.
    static LIMITERS: [Mutex<LogLimiter>; 2] = [const { Mutex::new(LogLimiter::new()) }; 2];
    let limiter = &LIMITERS[usize::from(stream.is_some())];
    let Some(suppressed) = limiter.lock().admit(Instant::now()) else { return };

    let remote = remote_text(remote);
    let code = frames::error_name(code);
    match stream {
        Some(id) => tracing::warn!(
            "remote-addr" = remote,
            "stream-id" = id,
            code,
            suppressed,
            "reset HTTP/2 stream"
        ),
        None => tracing::warn!(
            "remote-addr" = remote,
            code,
            reason,
            suppressed,
            "closing HTTP/2 connection"
        ),
    }
}

impl<S> PolicyStream<S> {
    /// Wraps `stream`. `min_time` is the minimum interval between the client's pings, and `remote`
    /// is for the log.
    pub fn new(
        stream: S,
        min_time: Option<Duration>,
        remote: Option<SocketAddr>,
    ) -> PolicyStream<S> {
        let phase = Phase::Preface(0, Box::pin(sleep(PREFACE_TIMEOUT)));
        let unread = VecDeque::new();
        let reservation = Reservation::new(&Owner::new(remote));
        PolicyStream {
            stream,
            min_time,
            remote,
            phase,
            unread,
            reservation,
            closing: None,
            _slot: None,
            _registration: None,
            tasks: tokio::task::JoinSet::new(),
        }
    }

    /// Returns the identity of this connection for the accountant.
    pub fn owner(&self) -> Owner {
        self.reservation.owner().clone()
    }

    /// Fails once the accountant has evicted the connection. No GOAWAY is sent, because the client
    /// may not be reading.
    fn check_evicted(&self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.reservation.owner().poll_closed(cx) {
            Poll::Ready(()) => Err(closed_by_server()),
            Poll::Pending => Ok(()),
        }
    }

    /// Holds the slot and the memory with which the connection was accepted, until it is dropped.
    pub fn admitted(mut self, slot: Slot, memory: Reservation) -> PolicyStream<S> {
        self.reservation = Reservation::new(memory.owner());
        self.reservation.owner().track(slot.activity);
        self._slot = Some((slot.permit, memory));
        self
    }

    /// Keeps the connection listed until it is dropped, which for a WebSocket is after the upgrade.
    pub(crate) fn registered(mut self, registration: Option<Registration>) -> PolicyStream<S> {
        self._registration = registration;
        self
    }

    /// Processes bytes from the client. Returns how many leading bytes hyper may read unchanged.
    /// Filtered output that must follow them is left in `self.unread`.
    fn on_read(&mut self, bytes: &[u8]) -> usize {
        self.reservation.owner().add_transferred(bytes.len());
        let preface_len = self.match_preface(bytes);

        // Only HTTP/2 input is filtered.
        let Http2 { inbound, state, .. } = match &mut self.phase {
            Phase::Http2(http2) => &mut **http2,
            Phase::Preface(..) => return bytes.len(),
            Phase::Http1(Http1 { read_since_write, is_get_or_head, .. }) => {
                if *read_since_write == 0 {
                    *is_get_or_head = matches!(bytes, [b'G' | b'H', ..]);
                }
                *read_since_write = HTTP1_HEAD_MAX.min(*read_since_write + bytes.len());
                return bytes.len();
            }
        };

        let min_time = self.min_time;
        let mut rest = Vec::new();
        let filtered = inbound.filter(&bytes[preface_len..], &mut rest, |frame, size| {
            state.on_received(frame, size, min_time)
        });

        // Close the connection if the frames were invalid or included too many pings.
        match filtered {
            Ok(unchanged) => {
                if state.strikes > STRIKES_MAX {
                    metrics::Limit::Pings.report();
                    self.close(GoAway::TOO_MANY_PINGS, LINGER);
                }
                self.unread = rest.into();
                preface_len + unchanged
            }
            Err(reason) => {
                self.close(reason, LINGER);
                preface_len
            }
        }
    }

    /// Detects the protocol, unless it is known. The connection is HTTP/2 only if it starts with
    /// the complete preface. Returns how many leading bytes were compared with the preface.
    fn match_preface(&mut self, bytes: &[u8]) -> usize {
        let Phase::Preface(matched, _) = &mut self.phase else { return 0 };

        let len = bytes.len().min(PREFACE.len() - *matched);
        if !PREFACE[*matched..].starts_with(&bytes[..len]) {
            self.phase = Phase::Http1(Http1::default());
        } else if *matched + len == PREFACE.len() {
            self.phase = Phase::Http2(Box::default());
        } else {
            *matched += len;
        }
        len
    }

    /// Moves leading bytes of `self.unread` to `buf`.
    fn take_unread(&mut self, buf: &mut ReadBuf<'_>) {
        let (front, _) = self.unread.as_slices();
        let len = front.len().min(buf.remaining());
        buf.put_slice(&front[..len]);
        self.unread.drain(..len);

        if self.unread.is_empty() {
            // Free the buffer, whose capacity is charged to the connection.
            self.unread = VecDeque::new();
        }
    }

    fn on_written(&mut self, bytes: &[u8]) {
        match &mut self.phase {
            Phase::Http2(http2) => {
                let Http2 { outbound, state, .. } = &mut **http2;
                outbound.feed(bytes, |frame, payload| state.on_sent(frame, payload, self.remote));
            }
            Phase::Http1(http1) => {
                http1.read_since_write = 0;
                http1.is_get_or_head = false;
                if let Some(timer) = &mut http1.half_close {
                    timer.as_mut().reset(Instant::now() + LINGER);
                }
            }
            Phase::Preface(..) => {}
        }
    }

    /// Updates the connection's share of the memory budget. Returns `false` if it has grown and the
    /// budget is exhausted.
    fn update_charge(&mut self) -> bool {
        let cost = match &self.phase {
            Phase::Preface(..) => 0,
            Phase::Http1(http1) => http1.read_since_write,
            Phase::Http2(http2) => {
                http2.state.open_cost
                    + http2.state.backlog * BACKLOG_FRAME_COST
                    + http2.inbound.buffered()
            }
        };

        let cost = cost + self.unread.capacity();
        self.reservation.hold(Purpose::State, cost - cost % CHARGE_STEP).is_ok()
    }

    /// Begins to close an HTTP/2 connection, unless it is already closing.
    fn close(&mut self, goaway: GoAway, linger: Duration) {
        let (Phase::Http2(http2), None) = (&self.phase, &self.closing) else { return };
        if goaway.code != frames::NO_ERROR {
            log_error(self.remote, None, goaway.code, goaway.reason);
        }

        self.closing = Some(Closing::new(goaway.frame(http2.state.last_stream), linger));
    }

    /// Handles a read that found no input.
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.phase {
            Phase::Preface(_, deadline) => {
                ready!(deadline.as_mut().poll(cx));
                metrics::Limit::SilentConnection.report();
                Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
            }
            Phase::Http1(_) => Poll::Pending,
            Phase::Http2(http2) => {
                http2.state.burst = 0;
                if !http2.state.is_write_blocked {
                    http2.state.backlog = 0;
                }
                Poll::Pending
            }
        }
    }

    /// Completes when hyper may learn that the client has closed its direction. That is delayed for
    /// an HTTP/1 GET or HEAD, which must still be served.
    fn poll_end_of_input(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Phase::Http1(Http1 { is_get_or_head, half_close, .. }) = &mut self.phase
            && (*is_get_or_head || half_close.is_some())
        {
            let timer = half_close.get_or_insert_with(|| Box::pin(sleep(HALF_CLOSE_MAX)));
            ready!(timer.as_mut().poll(cx));
        }
        Poll::Ready(())
    }

    fn set_write_blocked(&mut self, is_blocked: bool) {
        if let Phase::Http2(http2) = &mut self.phase {
            http2.state.is_write_blocked = is_blocked;
        }
    }
}

impl<S> Drop for PolicyStream<S> {
    /// Keeps the reservation of the open streams until their tasks have had their turn to end.
    /// Other connections would otherwise take that memory while it is still in use.
    fn drop(&mut self) {
        if self.reservation.is_empty() {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

        // The accountant may still choose this connection, which must not count as an eviction.
        let reservation = self.reservation.take();
        reservation.owner().close();

        // h2 has already woken the calls, and a network thread runs tasks in that order. The yield
        // is for the tasks that the calls wake in turn.
        runtime.spawn(async move {
            tokio::task::yield_now().await;
            drop(reservation);
        });
    }
}

fn closed_by_server() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the server closed the connection")
}

impl Closing {
    fn new(goaway: Vec<u8>, linger: Duration) -> Closing {
        Closing { unsent: goaway, is_shut_down: false, deadline: Box::pin(sleep(linger)) }
    }

    fn check_deadline(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.deadline.as_mut().poll(cx) {
            Poll::Ready(()) => Err(closed_by_server()),
            Poll::Pending => Ok(()),
        }
    }

    /// Discards input until the client closes its direction or the deadline passes.
    fn poll_linger<S: AsyncRead + Unpin>(
        &mut self,
        stream: &mut S,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let mut scratch = [0; 8 << 10];
        while self.check_deadline(cx).is_ok() {
            let mut buf = ReadBuf::new(&mut scratch);
            let result = ready!(Pin::new(&mut *stream).poll_read(cx, &mut buf));
            if result.is_err() || buf.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(())
    }

    /// Writes the GOAWAY frame and closes our direction.
    fn poll_shutdown<S: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut S,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_shut_down {
            return Poll::Ready(Ok(()));
        }

        self.check_deadline(cx)?;

        let mut stream = Pin::new(stream);
        while !self.unsent.is_empty() {
            let written = ready!(stream.as_mut().poll_write(cx, &self.unsent))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.drain(..written);
        }

        ready!(stream.as_mut().poll_flush(cx))?;
        ready!(stream.poll_shutdown(cx))?;
        self.is_shut_down = true;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PolicyStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_evicted(cx)?;

        let start = buf.filled().len();
        loop {
            // Return the input that has already been filtered before reading more.
            if !this.unread.is_empty() {
                this.take_unread(buf);
                return Poll::Ready(Ok(()));
            }
            if buf.filled().len() > start {
                return Poll::Ready(Ok(()));
            }

            if let Some(closing) = &mut this.closing {
                return closing.poll_linger(&mut this.stream, cx).map(|()| Err(closed_by_server()));
            }

            // Yield, so that h2 hands out the requests that it has read so far.
            if let Phase::Http2(http2) = &mut this.phase
                && http2.state.burst > BURST_MAX
            {
                http2.state.burst = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            // Read from the socket.
            let read = Pin::new(&mut this.stream).poll_read(cx, buf)?;
            if read.is_pending() {
                return this.poll_idle(cx);
            }
            if buf.filled().len() == start {
                return this.poll_end_of_input(cx).map(Ok);
            }

            // Filter the input. The next iteration returns what is left of it.
            let unchanged = this.on_read(&buf.filled()[start..]);
            buf.set_filled(start + unchanged);

            let is_within_budget = this.update_charge();
            if !is_within_budget {
                // Drop the refused input, because 16 KiB of headers can decode to 64 MiB.
                buf.set_filled(start);
                this.unread.clear();

                this.close(GoAway::OUT_OF_MEMORY, LINGER);
                // Only HTTP/2 has a GOAWAY frame; any other connection fails at once. Its writes
                // must fail too, or its handler would report the request as malformed.
                if this.closing.is_none() {
                    this.reservation.owner().evict();
                    return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
                }
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for PolicyStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_evicted(cx)?;

        if let Some(closing) = &mut this.closing {
            closing.check_deadline(cx)?;
            if closing.is_shut_down {
                return Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()));
            }
        }

        let result = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.set_write_blocked(result.is_pending());
        let written = ready!(result)?;
        this.reservation.owner().add_transferred(written);

        let mut left = written;
        for buf in bufs {
            let taken = left.min(buf.len());
            this.on_written(&buf[..taken]);
            left -= taken;
        }

        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_evicted(cx)?;

        // Writing only lowers the charge, so this cannot fail for a connection that is not already
        // closing.
        this.update_charge();

        let (is_between_frames, is_drained) = match &mut this.phase {
            Phase::Http2(http2) => (http2.outbound.between_frames(), http2.state.poll_drained(cx)),
            Phase::Preface(..) | Phase::Http1(_) => (false, false),
        };
        if is_drained {
            this.close(GoAway::GRACEFUL, DRAIN_LINGER);
        }

        if let Some(closing) = &mut this.closing {
            closing.check_deadline(cx)?;
            if is_between_frames {
                return closing.poll_shutdown(&mut this.stream, cx);
            }
        }

        Pin::new(&mut this.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.closing.is_none() {
            // The last responses may still be buffered. The linger time must not limit how long
            // writing them takes.
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
            if !matches!(this.phase, Phase::Http2(_)) {
                return Poll::Ready(Ok(()));
            }
        }

        let closing = this
            .closing
            .get_or_insert_with(|| Closing { is_shut_down: true, ..Closing::new(vec![], LINGER) });
        ready!(closing.poll_shutdown(&mut this.stream, cx))?;
        closing.poll_linger(&mut this.stream, cx).map(Ok)
    }
}

#[cfg(test)]
mod tests;
