//! Connection handling that the client port, the peer port and the client library share.

mod conn_limit;
mod dial;
pub mod producer;
mod tunnel;

pub use conn_limit::{Activity, ConnectionLimit, Slot};
pub use dial::dial;
pub use tunnel::{http_connect, proxy_authorization, socks5_connect};

use tokio::io::{AsyncRead, AsyncWrite};

/// The HTTP/2 stream window by which a client asks to reach a member that has not caught up. Unlike
/// a header, a setting arrives before the server's preface, and every server accepts it.
pub const DIAGNOSIS_WINDOW_BYTES: u32 = (1 << 20) + 2379;

/// The ALPN name that such a client offers beside `h2`, so that its TLS handshake is not held. No
/// server selects it.
pub const DIAGNOSIS_PROTOCOL: &str = "oxetcd-diagnosis";

/// The start of such a client's `user-agent`. Its status polls do not count as client load.
pub const DIAGNOSIS_AGENT: &str = "oxetcd-diagnosis";

/// A byte stream: TCP or a Unix socket, with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// The one stream type that is given to hyper, because hyper and h2 are compiled again for each
/// such type. The dynamic call is cheap beside the system call that follows it.
pub type BoxedIo = Box<dyn Io>;
