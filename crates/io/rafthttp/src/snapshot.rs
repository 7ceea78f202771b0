//! Sends a database snapshot with `POST /raft/snapshot`. The body is the MsgSnap followed by the
//! database (rafthttp's `snapshot_sender.go`).
//!
//! # Invariants
//!
//! * A peer thread never reads a file. Blocking threads read the chunks, up to two ahead of the
//!   network.
//! * The body never stalls for 2 s, because the receiver closes the connection after 5 s. To
//!   achieve this, each chunk is held back until the next has been read, and is sent byte by byte
//!   while the disk is slow.
//! * The body ends cleanly only after the last byte of the database, because Go etcd stores any
//!   complete body without checking its length.
//! * Each transfer reports success or failure exactly once, unless its peer is removed or a
//!   transfer of a later term replaces it.

use crate::check::hex;
use crate::codec::{self, SNAPSHOT_MESSAGE_MAX};
use crate::http::{HttpClient, OutgoingBody};
use crate::link::Link;
use crate::local::DbSnapshotSource;
use crate::pipeline::{PostError, check_post_response, request};
use crate::url::Url;
use api::raft::Message;
use api::{LogIndex, Term};
use bytes::{Bytes, BytesMut};
use oxetcd_net::producer;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

/// Number of bytes read from the database at a time.
const CHUNK_SIZE: u64 = 128 << 10;
/// Maximum number of database snapshot reads, of up to `CHUNK_SIZE` bytes each, that are queued for
/// the network.
const QUEUE: usize = 2;
/// While a disk read is pending, one byte is sent at this interval to keep the connection open.
const TRICKLE_INTERVAL: Duration = Duration::from_secs(1);
/// The transfer fails if the peer accepts no data for this long. Go etcd waits for the TCP timeout
/// instead.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the peer may take to store the database snapshot and respond. Go etcd has no such
/// timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for reading the response body (Go etcd's `snapResponseReadTimeout`).
const BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to an outgoing database snapshot transfer. Dropping it aborts the transfer.
pub(crate) struct Transfer {
    term: Term,
    ended: Arc<AtomicBool>,
    task: AbortHandle,
}

impl Transfer {
    /// Returns whether this transfer is still running and prevents a new one in `term`. A later
    /// term is never blocked, because the peer would ignore the older transfer.
    pub fn blocks(&self, term: Term) -> bool {
        self.term >= term && !self.ended.load(Ordering::Relaxed)
    }

    /// Starts sending a database snapshot. The result is reported to the local member.
    pub fn begin(link: &Arc<Link>, message: Message, db: Arc<dyn DbSnapshotSource>) -> Transfer {
        let term = message.term;
        let ended = Arc::<AtomicBool>::default();

        link.meter.snapshot_sending.inc();
        let guard = TransferGuard { link: link.clone(), ended: ended.clone(), db: Some(db) };
        let task = link.shared.spawn(send(guard, message));

        Transfer { term, ended, task }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state owned by a transfer's task. Dropping it releases the database snapshot and allows the
/// next transfer.
struct TransferGuard {
    link: Arc<Link>,
    ended: Arc<AtomicBool>,
    db: Option<Arc<dyn DbSnapshotSource>>,
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        self.link.meter.snapshot_sending.dec();
        self.ended.store(true, Ordering::Relaxed);

        // Drop on a blocking thread, because releasing the last reference may close files.
        let db = self.db.take();
        self.link.shared.runtime.spawn_blocking(move || drop(db));
    }
}

async fn send(guard: TransferGuard, message: Message) {
    let link = guard.link.clone();
    let Some(db) = guard.db.as_ref() else { return };
    let result = exchange(&link, &message, db).await;

    // Finish this transfer before reporting its result to raft, because the report may start the
    // next transfer.
    drop(guard);

    match result {
        Ok(()) => link.shared.local.report_snapshot(link.id, true),
        Err(()) => {
            link.shared.local.report_unreachable(link.id);
            link.shared.local.report_snapshot(link.id, false);
        }
    }
}

async fn exchange(
    link: &Link,
    message: &Message,
    db: &Arc<dyn DbSnapshotSource>,
) -> Result<(), ()> {
    let begin = Instant::now();
    let url = link.picker.pick();

    let id = hex(link.id);
    let bytes = db.len();
    let size = gocompat::format_bytes(db.len());
    let snapshot_index = message.snapshot.as_ref().map_or(LogIndex(0), |s| s.metadata.index);
    tracing::info!(
        snapshot_index = snapshot_index.0,
        remote_peer_id = id,
        bytes,
        size,
        "sending database snapshot"
    );

    match post(link, &url, message, db).await {
        Ok(sent) => {
            link.activate();
            link.meter.sent_bytes.add(sent);
            link.meter.snapshot_sent.inc();
            link.meter.snapshot_send_time.observe_seconds(begin.elapsed());

            tracing::info!(
                snapshot_index = snapshot_index.0,
                remote_peer_id = id,
                bytes,
                size,
                "sent database snapshot"
            );
            Ok(())
        }
        Err(err) => {
            tracing::warn!(snapshot_index = snapshot_index.0, remote_peer_id = id, bytes, size, error = %err, "failed to send database snapshot");
            on_failure(link, &url, &err);
            Err(())
        }
    }
}

fn on_failure(link: &Link, url: &Url, err: &PostError) {
    if *err == PostError::Removed {
        link.shared.on_removed();
    }
    link.picker.unreachable(url);
    link.deactivate("post", "sendMsgSnap", err);
    link.meter.sent_failures.inc();
    link.meter.snapshot_send_failures.inc();
}

/// Posts the message and the database snapshot, and returns the number of bytes sent.
async fn post(
    link: &Link,
    url: &Url,
    message: &Message,
    db: &Arc<dyn DbSnapshotSource>,
) -> Result<usize, PostError> {
    let mut head = BytesMut::new();
    codec::put_message(&mut head, message);
    // The limit does not include the 8-byte length prefix.
    if head.len() as u64 - 8 > SNAPSHOT_MESSAGE_MAX {
        return Err(PostError::Other(
            "snapshot message exceeds the 64 MiB that peers accept".to_owned(),
        ));
    }
    let sent = head.len() + usize::try_from(db.len()).unwrap_or(usize::MAX);

    let (feeding, body) = streamed_body(head.freeze(), db.clone());
    let mut client = HttpClient::new(link.shared.dialer.clone(), None, Some(WRITE_TIMEOUT));

    let exchange = async {
        let post = request(link, "/raft/snapshot", "application/octet-stream", body);
        let response = client.send(url, post).await.map_err(|e| e.to_string())?;
        match timeout(BODY_TIMEOUT, check_post_response(link, url, response)).await {
            Ok(checked) => checked,
            Err(_) => {
                Err(PostError::Other("timed out reading the snapshot response body".to_owned()))
            }
        }
    };

    // The response timeout starts only after the whole body has been queued.
    let timed_out = async {
        feeding.await;
        tokio::time::sleep(RESPONSE_TIMEOUT).await;
    };

    tokio::select! {
        result = exchange => result.map(|()| sent),
        () = timed_out => Err(PostError::Other(format!("no response from peer within {} s of sending the snapshot", RESPONSE_TIMEOUT.as_secs()))),
    }
}

/// Returns a future that feeds `head` and then the database snapshot to an HTTP body, and that
/// body. The body fails if the future is dropped before it completes.
pub(crate) fn streamed_body(
    head: Bytes,
    db: Arc<dyn DbSnapshotSource>,
) -> (impl Future<Output = ()>, OutgoingBody) {
    let aborted = || io::Error::other("the database snapshot transfer was aborted");
    let (feeding, chunks) = producer::pair(QUEUE, aborted, |chunks| feed(chunks, head, db));
    (feeding, OutgoingBody::Chunked(chunks))
}

async fn feed(
    chunks: mpsc::Sender<Bytes>,
    head: Bytes,
    db: Arc<dyn DbSnapshotSource>,
) -> io::Result<()> {
    // The latest chunk is held back, so that there is something to send while the disk is slow.
    let mut withheld = head;
    let mut offset = 0;
    while offset < db.len() {
        let len = CHUNK_SIZE.min(db.len() - offset);
        let mut reading = tokio::task::spawn_blocking({
            let db = db.clone();
            move || read(&*db, offset, len)
        });

        // Wait for the read, and meanwhile send single bytes to keep the connection open.
        let next = loop {
            match timeout(TRICKLE_INTERVAL, &mut reading).await {
                Ok(read) => break read.map_err(io::Error::other)??,
                Err(_) if withheld.len() > 1 => {
                    chunks.send(withheld.split_to(1)).await.map_err(io::Error::other)?;
                }
                // No held-back bytes are left to trickle out as a keepalive, so just keep waiting
                // for the disk.
                Err(_) => {}
            }
        };

        // Send the held-back bytes and hold back the new chunk.
        let previous = std::mem::replace(&mut withheld, next);
        chunks.send(previous).await.map_err(io::Error::other)?;
        offset += len;
    }

    chunks.send(withheld).await.map_err(io::Error::other)
}

fn read(db: &dyn DbSnapshotSource, offset: u64, len: u64) -> io::Result<Bytes> {
    let len = usize::try_from(len).map_err(io::Error::other)?;
    let mut chunk = vec![0; len];
    db.read_at(offset, &mut chunk)?;
    Ok(chunk.into())
}

#[cfg(test)]
mod tests;
