//! The state that the engine publishes, and the types by which other threads reach it.

pub mod applied;
pub mod db_snapshot;
pub mod inbox;
pub mod limits;
pub mod members;
pub mod request_tracker;
pub mod responder;
pub mod status;
pub mod wal_queue;
