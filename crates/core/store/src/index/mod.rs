//! The in-memory key index: which revisions each key has, and where their values are stored.
//! Nothing here reads the disk.

mod key_history;
mod keys;
pub mod packed;
mod revision;
mod spans;

pub use key_history::KeyHistory;
pub use keys::{Batch, KeyIndex, Replaced, Span};
pub use revision::{Item, Rev, RevSet, StoredValue};
pub use spans::{End, Spans};
