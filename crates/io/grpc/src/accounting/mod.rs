//! Identifies a client's connection, and counts the memory that it holds.
//!
//! Every later stage reserves memory here before it keeps a client's data. Nothing here knows about
//! calls or sockets.

pub(crate) mod call_memory;
pub(crate) mod connection_info;
pub(crate) mod footprint;
pub mod memory;
pub(crate) mod owner;
