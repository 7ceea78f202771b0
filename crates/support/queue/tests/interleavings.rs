//! Checks under many thread interleavings that no wakeup is lost (docs/TESTING.md).
//!
//! No wait here has a timeout, and the senders stay alive until the receivers have finished. A lost
//! wakeup is therefore a deadlock, which shuttle reports.

use queue::{Sender, bypass, queue};
use shuttle::scheduler::RandomScheduler;
use shuttle::{Config, Runner, thread};
use std::panic::catch_unwind;
use std::sync::Arc;

const SCHEDULES: usize = 20_000;

fn explore(scenario: impl Fn() + Send + Sync + 'static) {
    Runner::new(RandomScheduler::new_from_seed(1, SCHEDULES), Config::new()).run(scenario);
}

fn spawn_sender(sender: &Sender<u8>, send: fn(&Sender<u8>)) -> thread::JoinHandle<()> {
    let sender = sender.clone();
    thread::spawn(move || send(&sender))
}

/// Sends as a network thread does, which wakes the receiver later.
fn send_with_deferred_wake(sender: &Sender<u8>) {
    if sender.try_send_without_wake(3, 0).unwrap() {
        sender.wake();
    }
}

#[test]
fn each_message_reaches_a_sleeping_receiver() {
    explore(|| {
        let (sender, receiver) = queue(3);
        let receivers = [(); 3].map(|()| {
            let receiver = receiver.clone();
            thread::spawn(move || receiver.recv().unwrap())
        });

        spawn_sender(&sender, |sender| sender.send(1).unwrap());
        spawn_sender(&sender, |sender| sender.try_send(2).unwrap());
        spawn_sender(&sender, send_with_deferred_wake);

        let mut received = receivers.map(|receiver| receiver.join().unwrap());
        received.sort_unstable();
        assert_eq!(received, [1, 2, 3]);
    });
}

#[test]
fn wakeup_for_a_message_that_another_receiver_took_is_not_counted_twice() {
    explore(|| {
        let (sender, receiver) = queue(4);
        let receivers = [(); 2].map(|()| {
            let receiver = receiver.clone();
            thread::spawn(move || receiver.iter().take(2).count())
        });

        for _ in 0..4 {
            send_with_deferred_wake(&sender);
        }
        for receiver in receivers {
            assert_eq!(receiver.join().unwrap(), 2);
        }
    });
}

#[test]
fn dropping_the_last_sender_wakes_all_receivers() {
    explore(|| {
        let (sender, receiver) = queue(1);
        let receivers = [(); 2].map(|()| {
            let receiver = receiver.clone();
            thread::spawn(move || receiver.iter().count())
        });

        spawn_sender(&sender, |sender| sender.send(1).unwrap());
        drop(sender);

        assert_eq!(receivers.map(|receiver| receiver.join().unwrap()).iter().sum::<usize>(), 1);
    });
}

/// Runs the loop of the core thread against two peers and a client that can fill its inbox. With
/// `reads_inbox_before_wait`, the loop breaks the rule of `prepare_to_wait`.
fn run_core_loop(reads_inbox_before_wait: bool) {
    const EVENTS_PER_PEER: usize = 2;
    let (inbox, messages) = queue(1);
    let (peer_sender, events) = bypass(inbox.clone(), || 0);
    let peer_sender = Arc::new(peer_sender);

    spawn_sender(&inbox, |inbox| inbox.send(1).unwrap());
    for _ in 0..2 {
        let peer_sender = peer_sender.clone();
        thread::spawn(move || {
            for n in 0..EVENTS_PER_PEER {
                assert!(peer_sender.send(n));
            }
        });
    }

    let mut received = 0;
    let mut has_request = false;
    while received < 2 * EVENTS_PER_PEER || !has_request {
        if events.prepare_to_wait() {
            let early = if reads_inbox_before_wait { messages.try_iter().next() } else { None };
            has_request |= early == Some(1) || messages.recv() == Ok(1);
        }

        // The core thread limits each batch, and so can leave events behind.
        received += events.drain().take(1).count();
        has_request |= messages.try_iter().next() == Some(1);
    }
}

#[test]
fn bypass_wakes_the_thread_that_waits_on_the_main_queue() {
    explore(|| run_core_loop(false));
}

#[test]
fn lost_wakeup_is_detected() {
    let panic = catch_unwind(|| explore(|| run_core_loop(true))).unwrap_err();

    let message = panic.downcast_ref::<String>().expect("shuttle formats its report");
    assert!(message.contains("deadlock"), "{message}");
}
