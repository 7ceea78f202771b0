//! Checks under many thread interleavings that no wakeup is lost (docs/internals/testing.md).
//!
//! No wait here has a timeout, and the senders stay alive until the receivers have finished. A lost
//! wakeup is therefore a deadlock, which shuttle reports.

use queue::{BypassReceiver, Machine, Receiver, Sender, Turns, bypass, queue};
use shuttle::scheduler::RandomScheduler;
use shuttle::{Config, Runner, thread};
use std::panic::catch_unwind;
use std::sync::Arc;
use std::time::{Duration, Instant};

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

const WAKEUP: u8 = 0;
const REQUEST: u8 = 1;
const SYNCED: u8 = 2;
const HEARTBEAT: u8 = 3;

/// Imitates a member. A request needs a WAL sync, and a step takes at most one input of each queue.
struct Member {
    inbox: Receiver<u8>,
    events: BypassReceiver<u8>,
    wal: Sender<()>,
    /// Number of syncs and heartbeats after which it stops.
    remaining: usize,
    is_batch_full: bool,
    reports_full_batch: bool,
    started: Instant,
}

impl Machine for Member {
    fn step(&mut self) {
        let message = self.inbox.try_iter().next();
        self.is_batch_full = message.is_some();

        for input in self.events.drain().take(1).chain(message) {
            match input {
                REQUEST => self.wal.send(()).unwrap(),
                SYNCED | HEARTBEAT => self.remaining -= 1,
                _ => {}
            }
        }
    }

    fn prepare_to_wait(&mut self) -> Option<Instant> {
        let has_inputs = self.reports_full_batch && self.is_batch_full;
        let may_wait = self.events.prepare_to_wait() && !has_inputs;
        let timeout = if may_wait { Duration::from_secs(3600) } else { Duration::ZERO };

        (self.remaining > 0).then(|| self.started + timeout)
    }
}

/// Runs a member with a client, a peer that sends up to two `heartbeats`, and a WAL thread, which
/// hangs forever unless it `syncs`.
fn run_member(heartbeats: usize, syncs: bool, reports_full_batch: bool) {
    const COUNT: usize = 2;
    let (inbox, messages) = queue(usize::MAX);
    let (peer, events) = bypass(inbox.clone(), || WAKEUP);
    let (wal, tasks) = queue(usize::MAX);
    let turns = Turns::<Member, u8>::new(inbox.clone(), || WAKEUP);

    let client_turns = turns.clone();
    thread::spawn(move || {
        for _ in 0..COUNT {
            let _ = inbox.try_send_without_wake(REQUEST, 0);
        }
        client_turns.offer_or_wake(|_| true);
    });

    let peer_turns = turns.clone();
    thread::spawn(move || {
        for is_allowed in [true, false].into_iter().take(heartbeats) {
            peer.send_without_wake(HEARTBEAT);
            if !peer_turns.offer(|_| is_allowed) {
                peer.wake();
            }
        }
    });

    let wal_turns = turns.clone();
    let wal_tasks = tasks.clone();
    thread::spawn(move || {
        for () in wal_tasks.iter().take(if syncs { COUNT } else { 0 }) {
            wal_turns.deliver(SYNCED, |_| true);
        }
    });

    let member = Member {
        inbox: messages.clone(),
        events,
        wal,
        remaining: heartbeats + if syncs { COUNT } else { 0 },
        is_batch_full: false,
        reports_full_batch,
        started: Instant::now(),
    };
    assert_eq!(turns.run(member, &messages).remaining, 0);
    assert!(!turns.offer(|_| true), "a stopped machine takes no step");
}

#[test]
fn every_input_is_handled_whichever_thread_steps() {
    // A heartbeat wakes the owner, which can hide a lost wakeup.
    for heartbeats in 0..=2 {
        explore(move || run_member(heartbeats, true, true));
    }
}

#[test]
fn member_handles_inputs_while_its_wal_hangs() {
    explore(|| run_member(2, false, true));
}

#[test]
fn input_that_a_step_leaves_behind_unreported_is_detected() {
    let panic = catch_unwind(|| explore(|| run_member(0, true, false))).unwrap_err();

    let message = panic.downcast_ref::<String>().expect("shuttle formats its report");
    assert!(message.contains("deadlock"), "{message}");
}
