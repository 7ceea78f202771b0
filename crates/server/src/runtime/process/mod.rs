//! The threads, time, memory and disk of the process. Nothing here knows about requests or raft.

pub mod clock;
pub mod disk;
pub mod file_releaser;
pub mod lifecycle;
pub mod memory;
pub mod parallelism;
pub mod pending_io;
pub mod scheduler;
pub mod thread_pool;
pub mod threads;
pub mod watchdog;
