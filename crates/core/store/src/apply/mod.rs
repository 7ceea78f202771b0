//! Applies committed raft entries to the [store](crate::store), with the semantics of Go etcd's
//! `server/etcdserver/apply` package.

mod auth;
mod conf_changes;
mod quick;
mod requests;
mod results;

pub use results::{ApplyResult, AssignedToken, ConfChangeResult, Effect, Reply};
