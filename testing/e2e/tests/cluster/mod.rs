//! Clusters of several members, including clusters shared with Go etcd.

mod bootstrap;
mod bootstrap_dns;
mod catch_up;
mod corruption;
mod disasters;
mod empty_voters;
mod failover;
mod learners;
mod leases;
mod leftover_force;
mod membership;
mod moves;
mod priority;
mod proxies;
pub mod repair;
mod replicas;
mod replication;
mod rewinds;
mod rolling;
mod saves;
mod waiting;
