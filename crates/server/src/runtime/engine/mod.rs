//! Steps the member, and carries out its slow work: WAL writes, apply jobs and backend flushes.

pub mod apply_thread;
pub mod core;
pub mod flusher;
pub mod load;
pub mod stepping;
pub mod wal_thread;
