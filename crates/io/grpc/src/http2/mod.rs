//! Parses and rewrites HTTP/2 frames where the h2 crate differs from grpc-go.
//!
//! These are functions of bytes, without I/O or time. `connection` applies them.

pub(crate) mod frames;
pub(crate) mod hpack;
pub(crate) mod inbound;
