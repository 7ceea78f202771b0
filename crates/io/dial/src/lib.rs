//! Outgoing TCP connections, either direct or through an HTTP or SOCKS5 proxy.

mod dial;
mod tunnel;

pub use dial::dial;
pub use tunnel::{http_connect, proxy_authorization, socks5_connect};
