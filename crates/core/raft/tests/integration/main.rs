//! Integration tests of the Raft implementation.

mod interaction;
mod rules;
