//! Takes a socket from its accept to its close: TLS, the wait for a hidden member, hyper's
//! settings, the rules for a whole connection, and graceful shutdown.
//!
//! hyper passes each request to `call`, or in a proxy to a [`relay::Relay`].

pub(crate) mod policy;
mod receive_buffer;
pub(crate) mod relay;
pub(crate) mod secure;
pub(crate) mod serve;
mod unready;
