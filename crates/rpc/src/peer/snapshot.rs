//! Sends a database snapshot with `POST /raft/snapshot`. The body is the MsgSnap followed by the database (rafthttp's `snapshot_sender.go`).
//!
//! # Invariants
//!
//! * The peer thread never reads a file. Blocking threads read the chunks, up to two ahead of the network.
//! * The body never stalls for 2 s, because the receiver closes the connection after 5 s. To achieve this, each chunk is held back until the next has been read, and is sent byte by byte while the disk is slow.
//! * Each transfer reports success or failure exactly once, unless its peer is removed or a transfer of a later term replaces it.

use super::check::hex;
use super::codec::{self, SNAPSHOT_MESSAGE_MAX};
use super::http::{Line, Sending};
use super::link::Link;
use super::local::Image;
use super::pipeline::{Failed, request, verdict};
use super::url::Url;
use api::raft::Message;
use bytes::{Bytes, BytesMut};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

/// Number of bytes read from the database at a time.
const PIECE: u64 = 128 << 10;
/// Maximum number of chunks queued for the network.
const QUEUE: usize = 2;
/// While a disk read is pending, one byte is sent at this interval to keep the connection open.
const SILENCE: Duration = Duration::from_secs(1);
/// The transfer fails if the peer accepts no data for this long. Go etcd waits for the TCP timeout instead.
const STALL: Duration = Duration::from_secs(30);
/// How long the peer may take to store the database snapshot and respond. Go etcd has no such timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(600);
/// The shortest time for which the rate limiter sleeps.
const NAP: Duration = Duration::from_millis(5);
/// Timeout for reading the response body (Go etcd's `snapResponseReadTimeout`).
const BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to an outgoing database snapshot transfer. Dropping it aborts the transfer.
pub(crate) struct Transfer {
    term: u64,
    ended: Arc<AtomicBool>,
    task: AbortHandle,
}

impl Transfer {
    /// Returns whether this transfer is still running and prevents a new one in `term`. A later term is never blocked, because the peer would ignore the older transfer.
    pub fn precedes(&self, term: u64) -> bool {
        self.term >= term && !self.ended.load(Ordering::Relaxed)
    }

    /// Starts sending a database snapshot. The result is reported to the local member.
    pub fn begin(link: &Arc<Link>, message: Message, image: Arc<dyn Image>) -> Transfer {
        let (term, ended) = (message.term, Arc::<AtomicBool>::default());
        link.meter.snapshot_sending.up();
        let sent = Sent { link: link.clone(), ended: ended.clone(), image: Some(image) };
        Transfer { term, ended, task: link.shared.spawn(send(sent, message)) }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state owned by a transfer's task. Dropping it releases the database snapshot and allows the next transfer.
struct Sent {
    link: Arc<Link>,
    ended: Arc<AtomicBool>,
    image: Option<Arc<dyn Image>>,
}

impl Drop for Sent {
    fn drop(&mut self) {
        self.link.meter.snapshot_sending.down();
        self.ended.store(true, Ordering::Relaxed);
        // Drop on a blocking thread, because releasing the last reference may close files.
        let image = self.image.take();
        drop(self.link.shared.runtime.spawn_blocking(move || drop(image)));
    }
}

async fn send(sent: Sent, message: Message) {
    let link = sent.link.clone();
    let Some(image) = sent.image.as_ref() else { return };
    let outcome = exchange(&link, &message, image).await;
    // Finish this transfer first, because the report may start the next one.
    drop(sent);
    match outcome {
        Ok(()) => link.shared.local.report_snapshot(link.id, true),
        Err(()) => {
            link.shared.local.report_unreachable(link.id);
            link.shared.local.report_snapshot(link.id, false);
        }
    }
}

async fn exchange(link: &Link, message: &Message, image: &Arc<dyn Image>) -> Result<(), ()> {
    let begin = Instant::now();
    let url = link.picker.pick();
    let (id, bytes, size) = (hex(link.id), image.len(), go::bytes_text(image.len()));
    let snapshot_index = message.snapshot.as_ref().map_or(0, |s| s.metadata.index);
    tracing::info!(snapshot_index, remote_peer_id = id, bytes, size, "sending database snapshot");
    match post(link, &url, message, image).await {
        Ok(sent) => {
            link.activate();
            link.meter.sent_bytes.add(sent);
            link.meter.snapshot_sent.up();
            link.meter.snapshot_send_time.observe(begin.elapsed());
            tracing::info!(snapshot_index, remote_peer_id = id, bytes, size, "sent database snapshot");
            Ok(())
        }
        Err(why) => {
            tracing::warn!(snapshot_index, remote_peer_id = id, bytes, size, error = %why, "failed to send database snapshot");
            failed(link, &url, &why);
            Err(())
        }
    }
}

fn failed(link: &Link, url: &Url, why: &Failed) {
    if *why == Failed::Removed {
        link.shared.was_removed();
    }
    link.picker.unreachable(url);
    link.deactivate("post", "sendMsgSnap", why);
    link.meter.sent_failures.up();
    link.meter.snapshot_send_failures.up();
}

/// Posts the message and the database snapshot, and returns the number of bytes sent.
async fn post(link: &Link, url: &Url, message: &Message, image: &Arc<dyn Image>) -> Result<usize, Failed> {
    let mut head = BytesMut::new();
    codec::put_message(&mut head, message);
    if head.len() as u64 - 8 > SNAPSHOT_MESSAGE_MAX {
        return Err(Failed::Other("snapshot message exceeds the 64 MiB that peers accept".to_owned()));
    }
    let sent = head.len() + usize::try_from(image.len()).unwrap_or(usize::MAX);
    let (pieces, body) = mpsc::channel(QUEUE);
    let mut line = Line::new(link.shared.dialer.clone(), None, Some(STALL));
    let exchange = async {
        let post = request(link, "/raft/snapshot", "application/octet-stream", Sending::Pieces(body));
        let response = line.ask(url, post).await?;
        match timeout(BODY_TIMEOUT, verdict(link, url, response)).await {
            Ok(verdict) => verdict,
            Err(_) => Err(Failed::Other("timed out reading the snapshot response body".to_owned())),
        }
    };
    let feeding = async {
        feed(&pieces, head.freeze(), image, link.shared.snapshot_rate).await;
        drop(pieces);
        tokio::time::sleep(ANSWER_TIMEOUT).await;
    };
    tokio::select! {
        outcome = exchange => outcome.map(|()| sent),
        () = feeding => Err(Failed::Other(format!("no response from peer within {} s of sending the snapshot", ANSWER_TIMEOUT.as_secs()))),
    }
}

/// Writes `head` and then the database snapshot to the request body, at no more than `rate` bytes per second.
async fn feed(pieces: &mpsc::Sender<io::Result<Bytes>>, head: Bytes, image: &Arc<dyn Image>, rate: u64) {
    let mut pace = Pace::new(rate);
    let mut held = head;
    let mut offset = 0;
    while offset < image.len() {
        let len = PIECE.min(rate).max(1).min(image.len() - offset);
        let mut reading = tokio::task::spawn_blocking({
            let image = image.clone();
            move || read(&*image, offset, len)
        });
        let read = loop {
            match timeout(SILENCE, &mut reading).await {
                Ok(read) => break read.unwrap_or_else(|e| Err(io::Error::other(e))),
                Err(_) if held.len() > 1 => {
                    if pieces.send(Ok(held.split_to(1))).await.is_err() {
                        return;
                    }
                }
                // No withheld bytes are left to send, so keep waiting for the disk.
                Err(_) => {}
            }
        };
        let failed = read.is_err();
        let before = read.map(|next| std::mem::replace(&mut held, next));
        if pieces.send(before).await.is_err() || failed {
            return;
        }
        offset += len;
        pace.pass(len).await;
    }
    // If the receiver was dropped, the request has failed and reports its own error.
    let _ = pieces.send(Ok(held)).await;
}

fn read(image: &dyn Image, offset: u64, len: u64) -> io::Result<Bytes> {
    let mut piece = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    image.read_at(offset, &mut piece)?;
    Ok(piece.into())
}

/// Limits throughput to a number of bytes per second.
struct Pace {
    rate: u64,
    begin: Instant,
    passed: u64,
}

impl Pace {
    fn new(rate: u64) -> Pace {
        Pace { rate: rate.max(1), begin: Instant::now(), passed: 0 }
    }

    /// Records `len` bytes and sleeps if the sender is ahead of the rate. Falling behind does not allow a later burst.
    async fn pass(&mut self, len: u64) {
        self.passed = self.passed.saturating_add(len);
        let due = Duration::from_micros(self.passed.saturating_mul(1_000_000) / self.rate);
        let spent = self.begin.elapsed();
        match due.checked_sub(spent) {
            // Skip very short sleeps, which the timer's millisecond granularity would inflate.
            Some(early) if early >= NAP => tokio::time::sleep(early).await,
            Some(_) => {}
            None => (self.begin, self.passed) = (Instant::now(), 0),
        }
    }
}

#[cfg(test)]
mod tests;
