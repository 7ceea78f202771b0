//! Steps the member, and carries out its slow work: WAL writes, apply jobs and backend flushes.

pub mod apply_thread;
pub mod core;
pub mod flusher;
pub mod idle_core;
pub mod standby;
pub mod wal_thread;
