//! Decides which thread steps the member. [`queue::Turns`] is the mechanism.
//!
//! | Thread | Steps a pipelined member | Steps an unpipelined member |
//! |---|---|---|
//! | Core | for timers and client requests | for timers |
//! | WAL | unless the member is busy | for its results and client requests |
//! | Peer, apply | unless the member is busy | never |
//!
//! The core thread also takes every step that the others decline.
//!
//! A busy member gains more from batches and parallel stages than from saved wakeups. An
//! unpipelined member applies entries within a step, which only its WAL thread can afford. While
//! that thread syncs, requests collect for the next batch, and the core thread still takes them at
//! each tick. A hung sync therefore leaves the member responsive.

use super::core::Core;
use crate::runtime::state::inbox::{Inbox, Message};

/// The access to the core for the threads that have inputs for it.
#[derive(Clone)]
pub struct Stepper(queue::Turns<Core, Message>);

impl Stepper {
    pub fn new(inbox: Inbox) -> Stepper {
        Stepper(queue::Turns::new(inbox, || Message::Wake))
    }

    /// Runs `core` with the calling thread as the core thread, and returns it once it has stopped.
    pub fn run(&self, core: Core, inbox: &queue::Receiver<Message>) -> Core {
        self.0.run(core, inbox)
    }

    /// Handles queued peer events on this thread if it can. Otherwise the caller must wake the core
    /// thread.
    #[must_use]
    pub fn offer_from_peer(&self) -> bool {
        self.0.offer(has_short_steps)
    }

    /// Has the `result` of an apply job handled.
    pub fn deliver_from_apply(&self, result: Message) {
        self.0.deliver(result, has_short_steps);
    }

    /// Has the queued requests handled, and the `result` of WAL tasks if there is one.
    pub fn deliver_from_wal(&self, result: Option<Message>) {
        let is_allowed = |core: &Core| !core.member.is_pipelined() || !core.load.is_busy();
        match result {
            Some(result) => self.0.deliver(result, is_allowed),
            None => self.0.offer_or_wake(is_allowed),
        }
    }
}

fn has_short_steps(core: &Core) -> bool {
    core.member.is_pipelined() && !core.load.is_busy()
}
