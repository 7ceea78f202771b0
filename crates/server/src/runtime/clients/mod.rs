//! Accepts connections, and turns client requests into calls to the engine, reads and watches.

pub mod handler;
pub mod inspection;
pub mod net;
pub mod relocation;
pub mod shared;
