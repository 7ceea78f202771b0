//! A state machine that is stepped by whichever thread has an input for it.
//!
//! Waking a thread costs more CPU time than a short step. A thread that has queued an input
//! therefore [offers](Turns::offer) to run the step itself. The *owner* thread runs the steps that
//! no other takes, and those for timers. Inputs always pass through the queue, so their order does
//! not depend on which thread steps.
//!
//! Invariant: a queued input is followed by a step, as long as its sender offers or wakes the
//! queue.

use crate::sync::{Mutex, MutexGuard};
use crate::{Receiver, Sender};
use std::sync::Arc;
use std::time::Instant;

/// A state machine that takes its inputs from a queue. Its methods must not panic.
pub trait Machine {
    /// Handles queued inputs and the timers that are due.
    fn step(&mut self);

    /// Returns when the next step is needed without further input, or `None` once the machine has
    /// stopped. The time must not be in the future if the last step has left inputs behind.
    fn prepare_to_wait(&mut self) -> Option<Instant>;
}

/// Shared access to a machine of type `S`, whose queue has messages of type `M`.
#[derive(Debug)]
pub struct Turns<S, M> {
    /// `None` unless the owner is in [`Turns::run`].
    slot: Arc<Mutex<Option<Slot<S>>>>,
    inbox: Sender<M>,
    wakeup: fn() -> M,
}

#[derive(Debug)]
struct Slot<S> {
    machine: S,
    /// When the owner wakes by itself, or `None` if it has been told to wake.
    sleeps_until: Option<Instant>,
}

impl<S, M> Clone for Turns<S, M> {
    fn clone(&self) -> Turns<S, M> {
        Turns { slot: self.slot.clone(), inbox: self.inbox.clone(), wakeup: self.wakeup }
    }
}

impl<S: Machine, M> Turns<S, M> {
    /// Creates the access for a machine that reads `inbox`, and ignores the message `wakeup()`.
    pub fn new(inbox: Sender<M>, wakeup: fn() -> M) -> Turns<S, M> {
        Turns { slot: Arc::new(Mutex::new(None)), inbox, wakeup }
    }

    /// Runs `machine` with the calling thread as its owner, and returns it once it has stopped.
    pub fn run(&self, machine: S, inbox: &Receiver<M>) -> S {
        let mut guard = self.lock();
        *guard = Some(Slot { machine, sleeps_until: None });

        loop {
            let slot = guard.as_mut().expect("only the owner empties the slot");
            let Some(until) = slot.machine.prepare_to_wait() else { break };
            slot.sleeps_until = Some(until);
            drop(guard);

            inbox.wait_timeout(until.saturating_duration_since(Instant::now()));

            guard = self.lock();
            guard.as_mut().expect("only the owner empties the slot").machine.step();
        }

        guard.take().expect("only the owner empties the slot").machine
    }

    /// Steps the machine on the calling thread, if it is free, no timer is due and `is_allowed`
    /// agrees. Never waits. If it returns `false`, the caller must wake the queue.
    #[must_use]
    pub fn offer(&self, is_allowed: impl FnOnce(&S) -> bool) -> bool {
        let Ok(mut guard) = self.slot.try_lock() else { return false };
        let Some(slot) = guard.as_mut() else { return false };
        let Some(until) = slot.sleeps_until else { return false };
        if Instant::now() >= until || !is_allowed(&slot.machine) {
            return false;
        }

        slot.machine.step();

        // No other thread steps until the owner has, because it could consume the wakeup.
        let needs_owner = slot.machine.prepare_to_wait().is_none_or(|next| next < until);
        if needs_owner {
            slot.sleeps_until = None;
            let _ = self.inbox.send((self.wakeup)());
        }
        true
    }

    /// Queues `message` regardless of the queue's limit, and has it handled by this thread or by
    /// the owner. It is discarded if the machine is gone.
    pub fn deliver(&self, message: M, is_allowed: impl FnOnce(&S) -> bool) {
        let _ = self.inbox.try_send_without_wake(message, usize::MAX);
        self.offer_or_wake(is_allowed);
    }

    /// Has the queued messages handled by this thread or by the owner.
    pub fn offer_or_wake(&self, is_allowed: impl FnOnce(&S) -> bool) {
        if !self.offer(is_allowed) {
            self.inbox.wake();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Slot<S>>> {
        self.slot.lock().expect("a machine does not panic")
    }
}
