//! The backend's side files, and the hashes of its state that members compare.

use super::{IDENTITY, assert_reproduces, empty_disk, fixture, install, save_output};
use api::pb::authpb::Permission;
use api::pb::etcdserverpb::{self as pb, InternalRaftRequest};
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind};
use api::{Lineage, LogIndex, MemberId, Term};
use disk::SimDisk;
use prost::Message as _;
use std::fmt::Write as _;
use std::path::Path;
use store::{CheckpointOptions, CompactionPhase, Options, Store, SweepLimit};

const DB: &str = "backend/db";
const CHECKSUMS: &str = "backend/db.checksums";
const CHECKPOINT: &str = "backend/index.checkpoint";

/// The state after [`requests`].
const DIGEST: u64 = 0xfab0_b6c1_cdc1_3d5e;
const ORIGIN: Lineage = Lineage(0x444e_2ffc_0000_0000);

const LEASE: i64 = 0x694d_a2db_6beb_0104;
/// The value that [`damaged_db`] changes.
const MARKED_VALUE: &str = "a value that occurs only once";
/// Number of requests that the base of the checkpoint covers. The others are in its journal.
const REQUESTS_IN_BASE: usize = 5;

fn request(fill: impl FnOnce(&mut InternalRaftRequest)) -> InternalRaftRequest {
    let mut request = InternalRaftRequest::default();
    fill(&mut request);
    request
}

fn put(key: &'static str, value: &'static str, lease: i64) -> InternalRaftRequest {
    let put = pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() };
    request(|r| r.put = Some(put))
}

/// Returns requests that change every input of the state digest.
fn requests() -> Vec<InternalRaftRequest> {
    let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 60 };
    let delete = pb::DeleteRangeRequest { key: "shape".into(), ..Default::default() };
    let compaction = pb::CompactionRequest { revision: 4, physical: false };
    let role = pb::AuthRoleAddRequest { name: "root".into() };
    let perm = Some(Permission { key: "color".into(), ..Default::default() });
    let permission = pb::AuthRoleGrantPermissionRequest { name: "root".into(), perm };
    let user = pb::AuthUserAddRequest { name: "root".into(), ..Default::default() };
    let user_role = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };

    vec![
        request(|r| r.lease_grant = Some(grant)),
        put("color", "red", 0),
        put("color", "green", 0),
        put("shape", "round", LEASE),
        put("colors", MARKED_VALUE, LEASE),
        request(|r| r.delete_range = Some(delete)),
        put("color", "blue", LEASE),
        request(|r| r.compaction = Some(compaction)),
        request(|r| r.auth_role_add = Some(role)),
        request(|r| r.auth_role_grant_permission = Some(permission)),
        request(|r| r.auth_user_add = Some(user)),
        request(|r| r.auth_user_grant_role = Some(user_role)),
        request(|r| r.auth_enable = Some(pb::AuthEnableRequest {})),
    ]
}

/// Applies two entries, each of which adds a voter.
pub fn add_members(store: &mut Store) {
    for id in [1, 2] {
        let node_id = MemberId(id);
        let context = store::member_json(node_id, &[format!("http://m{id}:2380")], "").into();
        let change = ConfChange { id: 0, kind: ConfChangeKind::AddNode, node_id, context };

        let data = change.encode().into();
        let entry = Entry { term: Term(1), index: LogIndex(id), kind: EntryKind::ConfChange, data };
        store.apply_conf_change(&entry).unwrap();
    }
}

/// Applies `request` as the entry at `index`, and completes the compaction that it may start.
fn apply(store: &mut Store, index: u64, mut request: InternalRaftRequest) {
    request.header = Some(pb::RequestHeader { id: 0x694d_0000 + index, ..Default::default() });
    let data = request.encode_to_vec().into();
    let entry = Entry { term: Term(2), index: LogIndex(index), kind: EntryKind::Normal, data };
    store.apply(&entry).unwrap().reply.unwrap();

    while let Some(phase) = store.compaction_phase() {
        match phase {
            CompactionPhase::Index => store.compact_index(usize::MAX),
            CompactionPhase::Records => flush(store),
        }
    }
}

fn flush(store: &mut Store) {
    let limit = SweepLimit { records: 1000, bytes: usize::MAX, counts_kept: false };
    let sweep = store.compaction_phase().map(|_| limit);

    if let Some(mut job) = store.freeze_and_sweep(sweep) {
        job.run(&|_| ()).unwrap();
        store.finish_flush(job);
    }
}

fn open(disk: &SimDisk) -> Result<Store, store::Error> {
    let root = Path::new("/");
    let checkpoint = CheckpointOptions {
        path: root.join(CHECKPOINT),
        min_db_bytes: 0,
        slice_bytes: 1 << 20,
        min_free_bytes: 0,
    };
    let options = Options {
        checkpoint: Some(checkpoint),
        checksums: Some(root.join(CHECKSUMS)),
        capture_writes: true,
        ..Options::default()
    };

    disk.shared().create_dir_all(disk::parent_dir(&root.join(DB)), 0o700).unwrap();
    Store::open(disk.shared(), &root.join(DB), options)
}

fn latest_digest(store: &mut Store) -> u64 {
    let (applied, _) = store.publish();
    let (_, digest) = applied.digests().pop_last().unwrap();
    digest
}

/// A member stops if its digest differs from the majority's, members whose origins differ ignore
/// each other, and a restore rejects change files whose fingerprints do not link up.
#[test]
fn digests_fingerprints_and_origin_are_unchanged() {
    let disk = empty_disk();
    let mut store = open(&disk).unwrap();
    store.set_identity(IDENTITY);
    assert_eq!(store.origin(), Lineage(1 << 32));

    let mut table = String::from("index digest           fingerprint\n");
    for (index, request) in (1..).zip(requests()) {
        apply(&mut store, index as u64, request);
        let digest = latest_digest(&mut store);
        let fingerprint = store.publish().0.point().fingerprint;
        writeln!(table, "{index:<5} {digest:016x} {fingerprint:016x}").unwrap();

        if index == REQUESTS_IN_BASE {
            flush(&mut store);
            while store.has_checkpoint_work() {
                flush(&mut store);
            }
        }
    }

    // The position of each page is not part of a format, so these files are not compared.
    flush(&mut store);
    for name in [DB, CHECKSUMS, CHECKPOINT] {
        save_output(name, &disk.read_whole(&Path::new("/").join(name)).unwrap());
    }

    assert_reproduces("backend/hashes.txt", table.as_bytes());
    assert_eq!(store.origin(), ORIGIN);
}

/// Returns a disk with the database `db` and the fixtures `side_files`.
fn disk_with(db: &[u8], side_files: &[&str]) -> SimDisk {
    let disk = empty_disk();
    install(&disk, &Path::new("/").join(DB), db);
    for name in side_files {
        install(&disk, &Path::new("/").join(name), &fixture(name));
    }
    disk
}

/// Returns the database with a changed value, in free pages too.
fn damaged_db() -> Vec<u8> {
    let mut db = fixture(DB);
    for at in 0..db.len() {
        if db[at..].starts_with(MARKED_VALUE.as_bytes()) {
            db[at] ^= 1;
        }
    }
    db
}

#[test]
fn backend_has_the_same_state_with_and_without_its_side_files() {
    for side_files in [&[CHECKSUMS, CHECKPOINT][..], &[]] {
        let mut store = open(&disk_with(&fixture(DB), side_files)).unwrap();

        store.verify_pages().unwrap();
        store.verify().unwrap();
        store.verify_restart().unwrap();
        assert_eq!(latest_digest(&mut store), DIGEST);
        assert_eq!(store.origin(), ORIGIN);
    }
}

#[test]
fn stamp_names_the_member_that_made_the_last_commit() {
    let store = open(&disk_with(&fixture(DB), &[CHECKSUMS])).unwrap();

    assert_eq!(store.last_writer(IDENTITY.member_id), store::Writer::Own);
    assert_eq!(store.last_writer(MemberId(2)), store::Writer::Peer);
}

#[test]
fn page_checksums_reveal_damage() {
    let check = |side_files| open(&disk_with(&damaged_db(), side_files))?.verify_pages();

    check(&[]).unwrap();
    let error = check(&[CHECKSUMS]).unwrap_err().to_string();
    assert!(error.contains("does not match its checksum"), "{error}");
}

/// A release that gives the checkpoint a new version must assert instead that this one is ignored.
#[test]
fn index_checkpoint_is_accepted() {
    let needs_new_checkpoint =
        |side_files| open(&disk_with(&fixture(DB), side_files)).unwrap().has_checkpoint_work();

    assert!(needs_new_checkpoint(&[CHECKSUMS]));
    assert!(!needs_new_checkpoint(&[CHECKSUMS, CHECKPOINT]));
}
