//! Single-node tests of raft rules that have caused bugs in the past, plus randomized cluster tests
//! on a faulty network.

mod election;
mod failover;
mod harness;
mod invalid_messages;
mod membership;
mod network;
mod reads;
mod replication;
mod storage;
