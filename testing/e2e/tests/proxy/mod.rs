//! `etcd grpc-proxy` and `etcd gateway`.

mod etcdctl;
mod gateway;
mod grpc;
mod tls;
