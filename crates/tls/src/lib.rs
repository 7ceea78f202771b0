//! TLS as etcd speaks it: to clients, between members, and from its clients (etcd `client/pkg/transport`).
//!
//! ```text
//! Settings (flags) ─► material (files: chain, key, CA, CRL) ─► Live ─┬─► Server: handshake ─► stream and who is there
//!                         ▲ looked at again for every handshake      └─► Client: handshake ─► stream
//! ```
//! | module | what it knows |
//! |---|---|
//! | `settings` | which files and rules; etcd's texts for what contradicts itself |
//! | `material` · `live` | the files' contents, as one set that is swapped when they change |
//! | `files` · `pem` · `keys` | reading files and pipes; PEM blocks; keys and signatures |
//! | `x509` | certificate parsing and chain verification, with the verdicts of Go's `crypto/x509` |
//! | `verify` | authenticating the other side: chain, then allow lists and revocation |
//! | `server` · `client` · `paced` | handshakes, and how many steps of them a thread does at a time |
//! | `dial` | the connection below: to whichever address of a name answers first |
//! | `tunnel` | tunnels through HTTP and SOCKS5 proxies |
//! | `cork` | what is said at once leaves in one write, and so in as few records as can be |
//! | `address` | whether a member's certificate is for the address that it comes from |
//! | `self_made` | `--auto-tls` |
//! | `words` | failures as Go tells them: scripts match on them |
//!
//! Invariants: a set of files counts as a whole or not at all; connections that stand are never touched; nobody resumes a
//! session, so that every connection was judged by the newest rules.

mod address;
mod client;
mod cork;
#[doc(hidden)]
pub mod decoders;
mod dial;
mod files;
pub mod keys;
mod live;
mod material;
mod p521;
mod paced;
pub mod pem;
mod self_made;
mod server;
mod settings;
mod tunnel;
mod verify;
mod words;
mod x509;

pub use address::{NamesOf, check_address};
pub use client::{Client, ClientStream, Failed, Reason};
pub use cork::{Cork, Corked, cork};
pub use dial::dial;
pub use files::{Stamp, read_file, stamp};
pub use live::{Expiry, Live};
pub use material::first_of as shown_by;
pub use paced::{Pace, SentAway};
pub use self_made::{SelfMade, self_made};
pub use server::{Rejected, Server, ServerStream, names_shown};
pub use settings::{Settings, Version};
pub use tokio_rustls::rustls::pki_types::ServerName;
pub use tunnel::{http_connect, proxy_authorization, socks5_connect};
pub use words::{alert, time, told};
pub use x509::{Names, Shown};
