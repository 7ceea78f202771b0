//! The queue through which all other threads reach the core thread.

use super::responder::Responder;
use member::{ApplyDone, Input};
use std::time::Duration;

/// The sending end of the core thread's queue.
pub type Inbox = queue::Sender<Message>;

/// A message to the core thread.
#[derive(Debug)]
pub enum Message {
    Input(Input<Responder>),
    /// An apply job finished. Its duration is for the metrics.
    Applied(Box<ApplyDone>, Duration),
    /// Only ends a wait for messages, for example because peer events are queued.
    Wake,
}

impl From<Input<Responder>> for Message {
    fn from(input: Input<Responder>) -> Message {
        Message::Input(input)
    }
}

impl Message {
    /// Fails the request in a message that could not be queued.
    pub fn reject(self, e: api::Error) {
        if let Message::Input(Input::Call(call)) = self {
            call.responder.respond(Err(e));
        }
    }
}
