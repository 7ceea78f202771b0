//! Generated protobuf messages, with one module per package. Regenerate them with
//! `cargo xtask protos`.
#![allow(clippy::all, clippy::pedantic)]

macro_rules! packages {
    ($($module:ident = $file:literal),+ $(,)?) => {$(
        #[allow(missing_docs)]
        pub mod $module {
            include!(concat!("pb/", $file, ".rs"));
        }
    )+};
}

packages! {
    authpb = "authpb",
    etcdserverpb = "etcdserverpb",
    grpc_health_v1 = "grpc.health.v1",
    leasepb = "leasepb",
    membershippb = "membershippb",
    mvccpb = "mvccpb",
    oxetcdpb = "oxetcdpb",
    raftpb = "raftpb",
    snappb = "snappb",
    v3electionpb = "v3electionpb",
    v3lockpb = "v3lockpb",
    walpb = "walpb",
}

/// The encoded `FileDescriptorSet` of all files in `proto/`, for code that handles messages by
/// reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("pb/descriptors.bin");
