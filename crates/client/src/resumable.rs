//! Keeps an operation in its handle, so that dropping the caller's future does not restart it.

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::task::{Context, Poll, ready};

/// A state `S`, and the operation on it that is in progress, if any. The operation returns a `T`.
pub(crate) struct Resumable<S, T> {
    /// `None` while the operation owns it.
    state: Option<S>,
    /// The lock is never taken. It only keeps the handle `Sync`, which a boxed future is not.
    operation: Mutex<Option<BoxFuture<'static, (S, T)>>>,
}

impl<S, T> std::fmt::Debug for Resumable<S, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resumable").finish_non_exhaustive()
    }
}

impl<S: Send + 'static, T: 'static> Resumable<S, T> {
    pub fn new(state: S) -> Self {
        Resumable { state: Some(state), operation: Mutex::new(None) }
    }

    /// Continues the operation in progress, or else starts `start`.
    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        start: for<'a> fn(&'a mut S) -> BoxFuture<'a, T>,
    ) -> Poll<T> {
        let operation = self.operation.get_mut();
        if let Some(mut state) = self.state.take() {
            *operation = Some(Box::pin(async move {
                let output = start(&mut state).await;
                (state, output)
            }));
        }

        let running = operation.as_mut().expect("an operation has taken the state");
        let (state, output) = ready!(running.as_mut().poll(cx));
        *operation = None;
        self.state = Some(state);
        Poll::Ready(output)
    }
}
