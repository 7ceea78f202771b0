//! Runs independent simulations on several threads and reports the results in input order, as a
//! single thread would.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError, mpsc};
use std::thread;

/// Stack size of worker threads. It matches the main thread, where simulations also run.
const STACK_BYTES: usize = 8 << 20;

/// Returns the number of CPUs available to this process.
pub fn cpu_count() -> usize {
    thread::available_parallelism().map_or(1, NonZeroUsize::get)
}

/// Calls `run` on each item using `threads` threads, and passes the results to `on_result` in input
/// order until it returns `Break`. Items are taken from the iterator only when a thread is free.
///
/// # Panics
/// Panics if `run` panics or a thread cannot be spawned.
pub fn for_each_ordered<I: Copy + Send, T: Send>(
    threads: usize,
    items: impl Iterator<Item = I> + Send,
    run: impl Fn(I) -> T + Sync,
    mut on_result: impl FnMut(I, T) -> ControlFlow<()>,
) {
    let items = Mutex::new(items.enumerate());
    let next = || items.lock().unwrap_or_else(PoisonError::into_inner).next();

    thread::scope(|scope| {
        let (sender, receiver) = mpsc::channel();
        for _ in 0..threads.max(1) {
            let sender = sender.clone();
            let next = &next;
            let run = &run;
            let worker = move || {
                while let Some((position, item)) = next() {
                    let result = run(item);

                    // The receiver is dropped when `on_result` stops early.
                    if sender.send((position, item, result)).is_err() {
                        break;
                    }
                }
            };

            thread::Builder::new()
                .stack_size(STACK_BYTES)
                .spawn_scoped(scope, worker)
                .expect("failed to spawn a worker thread");
        }

        // The receiver waits for more results until every sender is dropped.
        drop(sender);

        // Hold back each result until all earlier ones have been reported.
        let mut buffered = BTreeMap::new();
        let mut next_position = 0;
        for (position, item, result) in receiver {
            buffered.insert(position, (item, result));
            while let Some((item, result)) = buffered.remove(&next_position) {
                next_position += 1;
                if on_result(item, result).is_break() {
                    return;
                }
            }
        }
    });
}

/// Returns the first item, in input order, for which `run` returns `Some`, together with that
/// value.
pub fn find_map<I: Copy + Send, T: Send>(
    threads: usize,
    items: impl Iterator<Item = I> + Send,
    run: impl Fn(I) -> Option<T> + Sync,
) -> Option<(I, T)> {
    let mut found = None;
    for_each_ordered(threads, items, run, |item, result| match result {
        None => ControlFlow::Continue(()),
        Some(result) => {
            found = Some((item, result));
            ControlFlow::Break(())
        }
    });

    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    #[test]
    fn results_arrive_in_input_order() {
        // The barrier forces the first two items to run concurrently.
        let both = Barrier::new(2);
        let run = |n: u64| {
            if n < 2 {
                both.wait();
            }
            n * n
        };

        let mut seen = Vec::new();
        for_each_ordered(2, 0..100, run, |n, square| {
            seen.push((n, square));
            ControlFlow::Continue(())
        });

        assert_eq!(seen, (0..100).map(|n| (n, n * n)).collect::<Vec<_>>());
    }

    #[test]
    fn find_map_returns_first_match() {
        assert_eq!(find_map(4, 0..1000, |n| (n % 50 == 49).then_some("it")), Some((49, "it")));
        assert_eq!(find_map(4, 0..10, |_| None::<()>), None);
    }
}
