//! Bounds the memory of unary responses that clients have not read yet.
//!
//! A few bytes of request can ask for megabytes of response, any number of times. Refusing such reads would hurt clients
//! that merely list a lot at once, so they are delayed instead: while more than [`UNSENT_MAX`] bytes are unsent, each
//! connection gets one large read response at a time. Its other large results are discarded and read again when their
//! turn comes. Responses to writes count too, but are never delayed, because a write cannot be repeated.

use crate::budget::EXEMPT;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes of unsent responses, over all connections, above which large reads take turns.
const UNSENT_MAX: usize = 512 << 20;

static UNSENT: AtomicUsize = AtomicUsize::new(0);

/// Counts a response as unsent until it is dropped.
pub(crate) struct Unsent {
    bytes: usize,
    _turn: Option<OwnedSemaphorePermit>,
}

impl Unsent {
    /// Counts a response of `bytes` bytes regardless of the limit.
    pub fn new(bytes: usize, turn: Option<OwnedSemaphorePermit>) -> Unsent {
        UNSENT.fetch_add(bytes, Ordering::Relaxed);
        Unsent { bytes, _turn: turn }
    }

    /// Returns whether a response of `bytes` bytes is large enough to be counted.
    pub fn counts(bytes: usize) -> bool {
        bytes > EXEMPT
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        UNSENT.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The queue in which the large reads of one connection take turns.
#[derive(Clone, Debug)]
pub(crate) struct Turns(Arc<Semaphore>);

impl Default for Turns {
    fn default() -> Turns {
        Turns(Arc::new(Semaphore::new(1)))
    }
}

impl Turns {
    /// Counts a read response of `bytes` bytes. Returns `None` if the read must wait for its turn.
    pub fn try_admit(&self, bytes: usize) -> Option<Unsent> {
        let is_short = UNSENT.load(Ordering::Relaxed) > UNSENT_MAX;
        let turn = if is_short { Some(self.0.clone().try_acquire_owned().ok()?) } else { None };
        Some(Unsent::new(bytes, turn))
    }

    /// Waits until the reads ahead in the queue have been sent.
    pub async fn wait(self) -> OwnedSemaphorePermit {
        self.0.acquire_owned().await.expect("the semaphore is never closed")
    }
}
