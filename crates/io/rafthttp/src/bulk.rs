//! Measures the progress of long incoming transfers, of which raft learns only when they end.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Only whole blocks of this many bytes count. A block exceeds a jumbo frame, so the start of a
/// message that gets through a link with a wrong MTU is no progress. Nor are the single bytes with
/// which a sender whose disk hangs keeps its connection open.
const BLOCK_BYTES: usize = 16 << 10;

/// The number of blocks that all transfers have received.
#[derive(Debug, Default)]
pub(crate) struct BulkCounter(Arc<AtomicU64>);

impl BulkCounter {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn begin(&self) -> BulkTransfer {
        BulkTransfer { blocks: self.0.clone(), uncounted_bytes: 0 }
    }
}

/// Counts the blocks of one message or database snapshot.
pub(crate) struct BulkTransfer {
    blocks: Arc<AtomicU64>,
    uncounted_bytes: usize,
}

impl BulkTransfer {
    pub fn add(&mut self, bytes: usize) {
        let total = self.uncounted_bytes + bytes;
        self.uncounted_bytes = total % BLOCK_BYTES;

        if total >= BLOCK_BYTES {
            self.blocks.fetch_add((total / BLOCK_BYTES) as u64, Ordering::Relaxed);
        }
    }

    /// Begins the next message of a stream.
    pub fn restart(&mut self) {
        self.uncounted_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_attempts_and_trickled_bytes_are_no_progress() {
        let counter = BulkCounter::default();
        let mut transfer = counter.begin();
        for _ in 0..3 {
            transfer.restart();
            transfer.add(BLOCK_BYTES - 1);
        }
        assert_eq!(counter.get(), 0);

        for _ in 0..100 {
            transfer.add(1);
            assert_eq!(counter.get(), 1);
        }
    }
}
