//! End-to-end tests of the two proxy commands, `etcd grpc-proxy` and `etcd gateway`.

mod cache;
mod etcdctl;
mod gateway;
mod grpc;
mod memory;
mod namespace;
mod tls;
mod watch_checker;
mod watches;
