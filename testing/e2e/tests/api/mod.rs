//! The client API of a single member, mostly compared with Go etcd.

mod auth;
mod differential;
mod gateway;
mod go_bugs;
mod go_etcdctl;
mod health;
mod origins;
mod previous_release;
mod streams;
mod wire_format;
