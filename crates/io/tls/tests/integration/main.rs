//! Integration tests of TLS connections.

mod cork;
mod handshakes;
