//! The path of a client request from admission to its response.

pub mod access;
pub mod admit;
pub mod backpressure;
pub mod call;
pub mod fair;
pub mod forward;
pub mod held;
pub mod ids;
pub mod leases;
pub mod proposals;
pub mod refusal;
pub mod replies;
pub mod request;
pub mod tokens;
