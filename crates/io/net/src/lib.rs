//! Connection handling that the client port, the peer port and the client library share.

mod conn_limit;
mod dial;
pub mod producer;
mod tunnel;

pub use conn_limit::{Activity, ConnectionLimit, Slot};
pub use dial::dial;
pub use tunnel::{http_connect, proxy_authorization, socks5_connect};
