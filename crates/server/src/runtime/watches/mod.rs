//! Serves watch streams from the changes that the engine publishes.

pub mod event_batcher;
pub mod handles;
pub mod hub;
