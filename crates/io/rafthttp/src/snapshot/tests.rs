use super::*;
use http_body_util::BodyExt as _;
use parking_lot::{Condvar, Mutex};

/// A database snapshot whose reads block until the test releases them.
struct GatedSnapshot {
    bytes: Vec<u8>,
    open: Mutex<bool>,
    opened: Condvar,
    fails_at: u64,
}

impl GatedSnapshot {
    fn new(bytes: Vec<u8>, open: bool) -> Arc<GatedSnapshot> {
        Arc::new(GatedSnapshot {
            bytes,
            open: Mutex::new(open),
            opened: Condvar::new(),
            fails_at: u64::MAX,
        })
    }
}

impl DbSnapshotSource for GatedSnapshot {
    fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut open = self.open.lock();
        while !*open {
            self.opened.wait(&mut open);
        }

        let begin = usize::try_from(offset).unwrap();
        if offset >= self.fails_at {
            return Err(io::Error::other("bad sector"));
        }
        buffer.copy_from_slice(&self.bytes[begin..begin + buffer.len()]);
        Ok(())
    }
}

fn bytes(n: usize) -> Vec<u8> {
    (0..n).map(|i| (i % 251) as u8).collect()
}

/// Returns the task that feeds a body with "head" and `db`, and that body.
fn start(db: Arc<GatedSnapshot>) -> (AbortHandle, OutgoingBody) {
    let (feeding, body) = streamed_body(Bytes::from_static(b"head"), db);
    (tokio::spawn(feeding).abort_handle(), body)
}

async fn next_chunk(body: &mut OutgoingBody) -> Bytes {
    body.frame().await.unwrap().unwrap().into_data().unwrap()
}

#[tokio::test]
async fn body_is_head_followed_by_database() {
    let (_, body) = start(GatedSnapshot::new(bytes(300_000), true));

    let sent = body.collect().await.unwrap().to_bytes();
    assert_eq!(sent, [b"head".to_vec(), bytes(300_000)].concat());
}

#[tokio::test]
async fn slow_disk_trickles_bytes() {
    let slow = GatedSnapshot::new(bytes(10), false);
    let (_, mut body) = start(slow.clone());

    let begin = Instant::now();
    assert_eq!(next_chunk(&mut body).await, "h");
    assert!(begin.elapsed() < 2 * TRICKLE_INTERVAL);

    *slow.open.lock() = true;
    slow.opened.notify_all();
    let rest = body.collect().await.unwrap().to_bytes();
    assert_eq!(rest, [b"ead".to_vec(), bytes(10)].concat());
}

#[tokio::test]
async fn read_error_aborts_body() {
    let (_, body) = start(Arc::new(GatedSnapshot {
        fails_at: CHUNK_SIZE,
        bytes: bytes(300_000),
        open: Mutex::new(true),
        opened: Condvar::new(),
    }));

    assert_eq!(body.collect().await.unwrap_err().to_string(), "bad sector");
}

#[tokio::test]
async fn aborted_transfer_does_not_end_as_a_complete_body() {
    let (feeding, mut body) = start(GatedSnapshot::new(bytes(1 << 20), true));
    next_chunk(&mut body).await;

    feeding.abort();
    assert!(body.collect().await.is_err());
}
