//! Lets the thread that sends a message write it to the socket, instead of waking a peer thread.
//!
//! A stream's connection is a future, which a new message wakes. Inside [`poll_woken`], that wakeup
//! is kept, and the sending thread polls the future itself. Sockets never block, so the peer thread
//! still does whatever has to wait.

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use tokio::runtime::Handle;

thread_local! {
    /// The connections that this thread has woken, while it is in [`poll_woken`].
    static WOKEN: RefCell<Option<Vec<Arc<Connection>>>> = const { RefCell::new(None) };
}

struct Connection {
    /// `None` once it has finished, or its task has been dropped.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    task: AtomicWaker,
    runtime: Handle,
}

impl Connection {
    fn poll(self: &Arc<Self>, slot: &mut Option<BoxFuture<'static, ()>>) -> Poll<()> {
        let waker = Waker::from(self.clone());
        if let Some(future) = slot
            && future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
        {
            return Poll::Pending;
        }

        *slot = None;
        Poll::Ready(())
    }
}

impl Wake for Connection {
    fn wake(self: Arc<Self>) {
        WOKEN.with_borrow_mut(|woken| match woken {
            Some(woken) => woken.push(self),
            None => self.task.wake(),
        });
    }
}

/// Drops the future with its task, although wakers still refer to the connection.
struct Owner(Arc<Connection>);

impl Drop for Owner {
    fn drop(&mut self) {
        let future = self.0.future.lock().take();
        drop(future);
    }
}

/// Runs `future` in the current task, and lets [`poll_woken`] poll it from other threads.
pub(crate) async fn drive(future: impl Future<Output = ()> + Send + 'static) {
    let owner = Owner(Arc::new(Connection {
        future: Mutex::new(Some(Box::pin(future))),
        task: AtomicWaker::new(),
        runtime: Handle::current(),
    }));

    std::future::poll_fn(|cx| {
        owner.0.task.register(cx.waker());
        owner.0.poll(&mut owner.0.future.lock())
    })
    .await;
}

/// Calls `send`, and then polls the connections that it has woken on the calling thread.
pub(crate) fn poll_woken(send: impl FnOnce()) {
    WOKEN.set(Some(Vec::new()));
    send();

    for connection in WOKEN.take().unwrap_or_default() {
        let _entered = connection.runtime.enter();
        let polled = connection.future.try_lock().map(|mut future| connection.poll(&mut future));

        // The task must finish, or poll again because its running poll may have missed the message.
        if polled != Some(Poll::Pending) {
            connection.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    /// The runtime has one thread, which runs no task until the test awaits.
    #[tokio::test]
    async fn sender_polls_the_future_and_its_task_still_finishes() {
        let (sender, mut messages) = mpsc::unbounded_channel();
        let (log, mut logged) = mpsc::unbounded_channel();
        let task = tokio::spawn(drive(async move {
            while let Some(message) = messages.recv().await {
                log.send(message).unwrap();
            }
        }));

        sender.send(1).unwrap();
        assert_eq!(logged.recv().await, Some(1));

        poll_woken(|| sender.send(2).unwrap());
        assert_eq!(logged.try_recv(), Ok(2));

        sender.send(3).unwrap();
        assert!(logged.try_recv().is_err());
        assert_eq!(logged.recv().await, Some(3));

        poll_woken(|| drop(sender));
        task.await.unwrap();
    }

    #[tokio::test]
    async fn aborted_task_drops_its_future() {
        let (sender, mut messages) = mpsc::unbounded_channel::<()>();
        let task = tokio::spawn(drive(async move {
            messages.recv().await;
        }));
        tokio::task::yield_now().await;

        task.abort();
        assert!(task.await.unwrap_err().is_cancelled());
        assert!(sender.is_closed());
    }
}
