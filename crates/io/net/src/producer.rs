//! Streams whose items another task produces, and that end cleanly only if that task says so.
//!
//! The receiver of a plain channel cannot tell a sender that has finished from one that was
//! aborted or has panicked. An HTTP body that reads such a channel would present half of a database
//! snapshot as complete. Here, the producer's return value ends the stream:
//!
//! | The producer | After its items, the stream yields |
//! |---|---|
//! | returns `Ok(())` | the end |
//! | returns `Err(error)` | `error` |
//! | is dropped or panics | the error that `aborted` returns |
//!
//! A send fails only if the stream was dropped, and the return value is then discarded.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::Stream;

/// The items of a producer, followed by its error if it did not complete. Dropping the stream
/// cancels the producer.
#[derive(Debug)]
pub struct ProducerStream<T, E> {
    items: mpsc::Receiver<T>,
    /// The producer's return value. `None` once the stream has yielded it.
    result: Option<oneshot::Receiver<Result<(), E>>>,
    aborted: fn() -> E,
}

/// Returns a future that runs `produce`, and the stream of what it sends. At most `capacity` items
/// wait between the two.
///
/// `produce` must not keep a clone of its sender after it returns, because the stream ends only
/// when all senders are dropped.
///
/// # Panics
/// Panics if `capacity` is zero.
pub fn pair<T, E, F>(
    capacity: usize,
    aborted: fn() -> E,
    produce: impl FnOnce(mpsc::Sender<T>) -> F,
) -> (impl Future<Output = ()>, ProducerStream<T, E>)
where
    F: Future<Output = Result<(), E>>,
{
    let (item_sender, items) = mpsc::channel(capacity);
    let (mut result_sender, result) = oneshot::channel();

    let producer = async move {
        let result = tokio::select! {
            result = produce(item_sender) => result,
            () = result_sender.closed() => return,
        };
        let _ = result_sender.send(result);
    };

    (producer, ProducerStream { items, result: Some(result), aborted })
}

/// Like [`pair`], but runs `produce` in a new task.
///
/// # Panics
/// Panics outside a tokio runtime, or if `capacity` is zero.
pub fn spawn<T, E, F>(
    capacity: usize,
    aborted: fn() -> E,
    produce: impl FnOnce(mpsc::Sender<T>) -> F + Send + 'static,
) -> ProducerStream<T, E>
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<(), E>> + Send + 'static,
{
    let (producer, stream) = pair(capacity, aborted, produce);
    tokio::spawn(producer);
    stream
}

impl<T, E> ProducerStream<T, E> {
    /// Polls for the next item. An error is always the last one.
    pub fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<T, E>>> {
        if let Some(item) = ready!(self.items.poll_recv(cx)) {
            return Poll::Ready(Some(Ok(item)));
        }

        let Some(receiver) = &mut self.result else { return Poll::Ready(None) };
        let received = ready!(Pin::new(receiver).poll(cx));
        self.result = None;

        Poll::Ready(match received {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(Err(error)),
            Err(_) => Some(Err((self.aborted)())),
        })
    }
}

impl<T, E> Stream for ProducerStream<T, E> {
    type Item = Result<T, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<T, E>>> {
        self.get_mut().poll_recv(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};
    use tokio::task::JoinHandle;
    use tokio_stream::StreamExt as _;

    type Error = &'static str;

    /// Starts a producer that sends 1, and then returns the output of `end`.
    fn start(
        end: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> (JoinHandle<()>, ProducerStream<u8, Error>) {
        let produce = |items: mpsc::Sender<u8>| async move {
            let _ = items.send(1).await;
            end.await
        };

        let (producer, stream) = pair(1, || "aborted", produce);
        (tokio::spawn(producer), stream)
    }

    #[tokio::test]
    async fn completed_producer_ends_the_stream() {
        let (_, stream) = start(ready(Ok(())));
        assert_eq!(stream.collect::<Vec<_>>().await, [Ok(1)]);
    }

    #[tokio::test]
    async fn error_follows_the_items() {
        let (_, stream) = start(ready(Err("failed")));
        assert_eq!(stream.collect::<Vec<_>>().await, [Ok(1), Err("failed")]);
    }

    #[tokio::test]
    async fn aborted_producer_fails_the_stream() {
        let (task, mut stream) = start(pending());
        assert_eq!(stream.next().await, Some(Ok(1)));

        task.abort();
        assert_eq!(stream.collect::<Vec<_>>().await, [Err("aborted")]);
    }

    #[tokio::test]
    async fn panicking_producer_fails_the_stream() {
        let (_, stream) = start(async { panic!("a bug") });
        assert_eq!(stream.collect::<Vec<_>>().await, [Ok(1), Err("aborted")]);
    }

    #[tokio::test]
    async fn dropped_stream_cancels_the_producer() {
        let (task, stream) = start(pending());

        drop(stream);
        task.await.unwrap();
    }
}
