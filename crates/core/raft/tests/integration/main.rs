//! Integration tests of the Raft implementation.

mod interaction;
mod oracle;
mod rules;
