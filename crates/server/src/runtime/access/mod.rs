//! Access to the member: tokens and passwords, TLS credentials, and tenant limits. Their keys and
//! rules come from this member's flags and files, not from the raft log.

pub mod auth;
pub mod security;
pub mod tenant_limits;
