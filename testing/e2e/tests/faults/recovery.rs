//! Tests how a data directory is handled after an interrupted start, after corruption, and when a
//! second process opens it.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{RPC_TIMEOUT, Wire};
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use tonic::Status;

async fn members(server: &Server) -> pb::MemberListResponse {
    let client = Wire::connect(&server.client_url()).await;
    let request = pb::MemberListRequest { linearizable: true };
    client.unary("/etcdserverpb.Cluster/MemberList", &request).await.expect("list request failed")
}

async fn put(server: &Server, key: &str, value: &str) {
    let client = Wire::connect(&server.client_url()).await;
    let result: Result<pb::PutResponse, Status> =
        client.unary(request::PUT, &request::put(key, value)).await;
    result.unwrap_or_else(|e| panic!("put {key}: {e}; log:\n{}", server.log()));
}

/// If the first start fails before the WAL exists (full disk, kill), the next start must bootstrap
/// from scratch.
#[tokio::test]
async fn interrupted_first_start_bootstraps_again() {
    let dir = TempDir::new("interrupted");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("whole"));
    let server = launch.start();
    let expected = members(&server).await;
    assert!(!expected.members[0].peer_ur_ls.is_empty());
    server.stop();
    for parts in ["member", "member/snap", "member/wal", "member/snap/db"] {
        launch.data_dir = dir.join(&parts.replace('/', "-"));
        match parts.strip_suffix("/db") {
            Some(dir) => {
                fs::create_dir_all(launch.data_dir.join(dir))
                    .expect("failed to create the directory");
                fs::write(launch.data_dir.join(parts), vec![0; 16384])
                    .expect("failed to write the file");
            }
            None => fs::create_dir_all(launch.data_dir.join(parts))
                .expect("failed to create the directory"),
        }
        let server = launch.try_start().unwrap_or_else(|failure| panic!("{parts}: {failure}"));
        let list = members(&server).await;
        assert_eq!(list.members, expected.members, "{parts}");
        let id = |list: &pb::MemberListResponse| {
            list.header.as_ref().map(|h| (h.cluster_id, h.member_id))
        };
        assert_eq!(id(&list), id(&expected), "{parts}");
        server.stop();
    }
}

#[tokio::test]
async fn second_process_does_not_modify_locked_data_dir() {
    let dir = TempDir::new("second");
    let data = dir.join("data");
    let server = Launch::new(&oxetcd_binary(), &data).start();
    put(&server, "k", "v").await;
    let temp_files = [
        data.join("member/snap/db.tmp.defrag"),
        data.join("member/snap/tmp.0.snap"),
        data.join("member/wal/7.tmp"),
    ];
    for path in &temp_files {
        fs::write(path, "in progress").expect("failed to write the file");
    }

    // As in Go etcd, the second process waits for the lock.
    let second = Launch::new(&oxetcd_binary(), &data).spawn();
    assert!(second.wait_for_log("flocked by another process", RPC_TIMEOUT), "{}", second.log());
    assert!(!second.log().contains("ready to serve"), "{}", second.log());

    for path in &temp_files {
        assert!(path.exists(), "{} is gone", path.display());
    }
    put(&server, "k", "w").await;
}

fn segment(data: &Path) -> std::path::PathBuf {
    let entries = fs::read_dir(data.join("member/wal")).expect("failed to list the directory");
    let mut segments: Vec<_> =
        entries.map(|e| e.expect("failed to read a directory entry").path()).collect();
    segments.retain(|path| path.extension().is_some_and(|e| e == "wal"));
    segments.into_iter().max().expect("no WAL segment found")
}

/// A CRC error in a record that contains a zeroed sector resembles a torn write. Truncating the WAL
/// there would lose the acknowledged entries that follow it.
#[tokio::test]
async fn wal_corruption_is_not_mistaken_for_torn_write() {
    let dir = TempDir::new("inside");
    let data = dir.join("data");
    // Delay backend flushes by an hour, so that the puts below exist only in the WAL when the
    // server is killed.
    let mut launch =
        Launch::new(&oxetcd_binary(), &data).with_flags(&["--backend-batch-interval=1h"]);
    let server = launch.start();
    put(&server, "zeros", &"\0".repeat(3000)).await;
    for n in 0..20 {
        put(&server, &format!("after{n}"), "acknowledged").await;
    }
    server.kill();
    let path = segment(&data);
    let mut bytes = fs::read(&path).expect("failed to read the file");
    let key =
        bytes.windows(5).position(|w| w == b"zeros").expect("the key is missing from the WAL");
    bytes[key + 1500] ^= 1;
    fs::write(&path, &bytes).expect("failed to write the file");
    let failure = launch.try_start().expect_err("starting with a corrupted WAL should fail");
    for word in [".wal", "damaged at offset", "not a torn write", "Restore"] {
        assert!(failure.log.contains(word), "no {word:?} in {failure}");
    }
    assert_eq!(
        fs::read(&path).expect("failed to read the file"),
        bytes,
        "the failed start modified the WAL"
    );
    bytes[key + 1500] ^= 1;
    fs::write(&path, &bytes).expect("failed to write the file");
    let server = launch.start();
    let client = Wire::connect(&server.client_url()).await;
    let all: pb::RangeResponse =
        client.unary(request::RANGE, &request::all_keys()).await.expect("range request failed");
    assert_eq!(all.count, 21);
}

#[tokio::test]
async fn failed_start_leaves_backend_unchanged() {
    let dir = TempDir::new("refused");
    let data = dir.join("data");
    let mut launch = Launch::new(&oxetcd_binary(), &data).with_flags(&["--snapshot-count=10"]);
    let server = launch.start();
    let value = "v".repeat(1000);
    for round in 0.. {
        assert!(round < 5000, "100,000 entries and no .snap; log:\n{}", server.log());
        for n in 0..20 {
            put(&server, &format!("k{n}"), &value).await;
        }
        let names = fs::read_dir(data.join("member/snap")).expect("failed to list the directory");
        if names.filter_map(Result::ok).any(|e| e.path().extension().is_some_and(|e| e == "snap")) {
            break;
        }
    }
    // Write once more, so that shutdown flushes the backend again. The test then corrupts the newer
    // of bbolt's two meta pages, and the older one must still be at least as recent as the raft
    // snapshot.
    put(&server, "last", "one").await;
    server.stop();
    let db = data.join("member/snap/db");
    let mut bytes = fs::read(&db).expect("failed to read the file");
    let txid = |at: usize| {
        u64::from_le_bytes(
            bytes[at + 16 + 48..at + 16 + 56].try_into().expect("the slice has eight bytes"),
        )
    };
    let newest = if txid(0) > txid(4096) { 0 } else { 4096 };
    bytes[newest + 16 + 20] ^= 0xff;
    bytes.truncate(bytes.len() - bytes.len() % 4096);
    fs::write(&db, &bytes).expect("failed to write the file");

    // A sole voter refuses to start with a hole in its WAL, but only after it opened the backend.
    let wal =
        fs::OpenOptions::new().write(true).open(segment(&data)).expect("failed to open the file");
    wal.write_all_at(&[0; 512], 5120).expect("failed to write the file");
    let failure = launch.try_start().expect_err("starting with a damaged WAL should fail");
    assert!(failure.log.contains("not a torn write"), "{failure}");
    assert!(
        fs::read(&db).expect("failed to read the file") == bytes,
        "the failed start modified the backend"
    );
}
