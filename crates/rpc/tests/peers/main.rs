//! Tests the peer transport over loopback, against other transports and against misbehaving peers. The tests wait for events instead of sleeping, and use OS-assigned ports.

mod asks;
mod hostile;
mod node;
mod raw;
mod refusals;
mod snapshots;
mod talk;
mod timeouts;
