//! Tests the peer transport over loopback, against other transports and against misbehaving peers.
//! The tests wait for events instead of sleeping, and use OS-assigned ports.

mod client;
mod go_member;
mod hostile;
mod messaging;
mod node;
mod proxies;
mod raw;
mod rejections;
mod snapshots;
mod timeouts;
