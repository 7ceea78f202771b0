//! TLS for etcd's client and peer listeners and for outgoing connections (etcd
//! `client/pkg/transport`).
//!
//! ```text
//! Settings ─► material (chain, key, CA, CRL) ─► CertStore ─┬─► Server ─► stream, client identity
//!                 ▲ checked for changes on each handshake  └─► Client ─► stream
//! ```
//! | module | responsibility |
//! |---|---|
//! | `settings` | file paths and TLS options, and their validation |
//! | `material` · `store` | the files' contents, reloaded when they change |
//! | `files` · `pem` · `keys` | reading files and pipes; PEM blocks; keys and signatures |
//! | `x509` | certificate parsing and chain verification, compatible with Go's `crypto/x509` |
//! | `verify` | authenticating the other side: chain, then allow lists and revocation |
//! | `server` · `client` · `limiter` | handshakes, and per-thread limits on them |
//! | `stream` | established connections, which a revocation ends |
//! | `rejection` · `client_chain` | why a client was rejected, or would be |
//! | `cork` | coalescing writes into fewer system calls and TLS records |
//! | `sni` | accepting server names that are not host names |
//! | `address` | checking a peer's certificate against its source address |
//! | `self_signed` | certificates for `--auto-tls` |
//! | `errors` | Go's error messages, which scripts match on |
//!
//! Invariants: a certificate and its key are replaced only together. A reload affects an
//! established connection only if it revokes its certificate. Session resumption is disabled, so
//! every new connection is verified against the current files.

mod address;
mod client;
mod client_chain;
mod cork;
#[doc(hidden)]
pub mod decoders;
mod errors;
mod files;
pub mod keys;
mod limiter;
mod material;
mod p521;
pub mod pem;
mod rejection;
mod self_signed;
mod server;
mod settings;
mod sni;
mod store;
mod stream;
mod verify;
mod x509;

pub use address::{ReverseLookup, check_address};
pub use client::{Client, ClientStream, HandshakeError, HandshakeErrorKind};
pub use client_chain::{ClientChain, Refusal};
pub use cork::{Cork, Corked, cork};
pub use errors::{alert, format_error, format_time};
pub use files::{Stamp, read_file, stamp};
pub use limiter::{Evicted, HandshakeLimiter};
pub use material::{check_cert_host, read_cert_summary};
pub use rejection::RejectionKind;
pub use self_signed::{SelfSignedCert, self_signed_cert, self_signed_pem};
pub use server::{Hello, Rejected, Server, ServerStream, peer_cert_names};
pub use settings::{Pem, Settings, Version};
pub use sni::MaskedStream;
pub use store::{CertStore, Expiry, SKIPPED_REMEDY};
pub use stream::Stream;
pub use tokio_rustls::rustls::pki_types::ServerName;
pub use x509::{CertNames, CertSummary, trusts_any_ca};
