//! Runs reads on the published state, and delivers responses to the network threads.

pub mod handles;
pub mod readers;
pub mod reply_batcher;
pub mod streams;
