use super::*;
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

#[tokio::test]
async fn body_is_head_followed_by_database() {
    let db: Arc<dyn DbSnapshotSource> = GatedSnapshot::new(bytes(300_000), true);
    let (sender, mut chunks) = mpsc::channel(QUEUE);
    let feeding =
        tokio::spawn(async move { feed(&sender, Bytes::from_static(b"head"), &db).await });

    let mut body = Vec::new();
    while let Some(chunk) = chunks.recv().await {
        body.extend_from_slice(&chunk.unwrap());
    }
    feeding.await.unwrap();

    assert_eq!(body, [b"head".to_vec(), bytes(300_000)].concat());
}

#[tokio::test]
async fn slow_disk_trickles_bytes() {
    let slow = GatedSnapshot::new(bytes(10), false);
    let db: Arc<dyn DbSnapshotSource> = slow.clone();
    let (sender, mut chunks) = mpsc::channel(QUEUE);
    let feeding =
        tokio::spawn(async move { feed(&sender, Bytes::from_static(b"head"), &db).await });

    let begin = Instant::now();
    assert_eq!(chunks.recv().await.unwrap().unwrap(), "h");
    assert!(begin.elapsed() < 2 * TRICKLE_INTERVAL);

    *slow.open.lock() = true;
    slow.opened.notify_all();
    let mut rest = Vec::new();
    while let Some(chunk) = chunks.recv().await {
        rest.extend_from_slice(&chunk.unwrap());
    }
    feeding.await.unwrap();

    assert_eq!(rest, [b"ead".to_vec(), bytes(10)].concat());
}

#[tokio::test]
async fn read_error_aborts_body() {
    let db: Arc<dyn DbSnapshotSource> = Arc::new(GatedSnapshot {
        fails_at: CHUNK_SIZE,
        bytes: bytes(300_000),
        open: Mutex::new(true),
        opened: Condvar::new(),
    });
    let (sender, mut chunks) = mpsc::channel(QUEUE);
    let feeding = tokio::spawn(async move { feed(&sender, Bytes::new(), &db).await });

    let mut last = None;
    while let Some(chunk) = chunks.recv().await {
        last = Some(chunk);
    }
    feeding.await.unwrap();

    assert_eq!(last.unwrap().unwrap_err().to_string(), "bad sector");
}
