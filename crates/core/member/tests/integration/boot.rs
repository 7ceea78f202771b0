//! Tests of member startup on data directories left by a crash or modified by an operator.

use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState, Message, MessageType};
use api::{ClusterId, Identity, Lineage, LogIndex, MemberId, Revision, Term};
use disk::{Crash, OpenOptions, SimDisk, SimOptions};
use driver::{Driver, initial_cluster};
use member::{BootConfig, InitialCluster};
use member::{Input, Request};
use prost::Message as _;
use std::path::Path;
use wal::WalSnapshot;

fn boot(disk: &SimDisk, initial: InitialCluster, force: bool) -> Driver {
    try_boot(disk, initial, force).unwrap()
}

fn try_boot(disk: &SimDisk, initial: InitialCluster, force: bool) -> Result<Driver, member::Fatal> {
    Driver::boot(boot_config(disk, initial, force))
}

fn boot_config(disk: &SimDisk, initial: InitialCluster, force: bool) -> BootConfig {
    BootConfig {
        initial: Ok(initial),
        force_new_cluster: force.then(|| vec!["http://10.0.0.1:2381".into()]),
        ..driver::boot_config(disk.shared())
    }
}

fn crash(disk: &SimDisk) {
    disk.crash_now();
    disk.reboot(Crash::Lose);
}

fn disk() -> SimDisk {
    SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX })
}

/// Builds a `MsgApp` from member 2, the leader of term 2, with entries that follow the `count`
/// bootstrap entries.
fn append_after_bootstrap(count: u64, entries: Vec<Entry>) -> Message {
    Message {
        kind: MessageType::MsgApp,
        from: MemberId(2),
        to: MemberId(1),
        term: Term(2),
        log_term: Term(1),
        index: LogIndex(count),
        commit: LogIndex(count),
        entries,
        ..Message::default()
    }
}

#[test]
fn joining_member_with_empty_wal_restarts_without_bootstrap_flags() {
    let disk = disk();
    let Driver { member, .. } = boot(
        &disk,
        InitialCluster { cluster_id: ClusterId(7), id: MemberId(5), members: Vec::new() },
        false,
    );
    assert_eq!(member.identity(), identity(5));

    drop(member);
    crash(&disk);
    let Driver { member, .. } = boot(&disk, InitialCluster::default(), false);
    assert_eq!((member.identity(), member.leader()), (identity(5), MemberId::NONE));
}

#[test]
fn rejoined_member_with_empty_wal_restarts_with_its_original_flags() {
    let disk = disk();
    let first_run = boot(&disk, InitialCluster { id: MemberId(5), ..initial_cluster(&[]) }, false);
    drop(first_run);
    crash(&disk);

    let mut config = boot_config(&disk, initial_cluster(&[1, 2, 3]), false);
    config.member.tuning.autopilot = Some(member::Autopilot::default());
    let Driver { member, .. }: Driver = Driver::boot(config).unwrap();
    assert_eq!((member.identity(), member.raft().last_index()), (identity(5), LogIndex(0)));
}

#[test]
fn force_new_cluster_keeps_ids_and_survives_crashes() {
    let disk = disk();
    let first_run = boot(&disk, initial_cluster(&[1, 2, 3]), false);
    drop(first_run);

    for force in [true, true, false] {
        crash(&disk);
        let Driver { member, .. } = boot(&disk, initial_cluster(&[1, 2, 3]), force);
        let members: Vec<u64> = member.applied().members().iter().map(|m| m.id).collect();
        assert_eq!(
            (member.identity(), member.leader(), members),
            (identity(1), MemberId(1), vec![1]),
            "force {force}"
        );
        assert!(
            member.applied().is_removed(MemberId(2)) && member.applied().is_removed(MemberId(3))
        );
    }
}

/// Forces a new cluster, and adds `voters` to it. The last addition stays uncommitted unless
/// `is_committed`. Returns the disk after a power failure.
fn force_and_grow(voters: &[u64], is_committed: bool) -> SimDisk {
    let disk = disk();
    let _ = boot(&disk, initial_cluster(&[1, 2, 3]), false);
    boot(&disk, initial_cluster(&[1, 2, 3]), true).stop();

    let shared = disk.shared();
    let dir = Path::new("/data/member/wal");
    let options = driver::boot_config(disk.shared()).wal;
    let (mut wal, replay) = wal::Wal::open(shared, dir, &WalSnapshot::default(), options).unwrap();
    let last = replay.entries.last().unwrap().position();

    let add = |(index, id): (LogIndex, &u64)| {
        let node_id = MemberId(*id);
        let context = store::member_json(node_id, &[format!("http://10.0.0.{id}:2380")], "").into();
        let change = ConfChange { id: 0, kind: ConfChangeKind::AddNode, node_id, context };
        Entry { term: last.term, index, kind: EntryKind::ConfChange, data: change.encode().into() }
    };
    let entries: Vec<Entry> = (last.index + 1).onward().zip(voters).map(add).collect();
    let commit = last.index + voters.len() as u64 - u64::from(!is_committed);
    wal.append(&HardState { commit, ..replay.hard_state }, &entries).unwrap();
    wal.close().unwrap();

    crash(&disk);
    disk
}

#[test]
fn repeated_force_flag_acts_only_if_it_can_lose_nothing() {
    let acts = |disk: SimDisk, change: fn(&mut BootConfig)| {
        let mut config = boot_config(&disk, initial_cluster(&[1, 2, 3]), true);
        change(&mut config);
        let driver: Driver = Driver::boot(config).unwrap();
        driver.member.applied().is_removed(MemberId(8))
    };
    let pair = || force_and_grow(&[8], true);

    assert!(acts(pair(), |_| ()), "two voters");
    assert!(!acts(pair(), |config| config.has_running_peer = true));
    assert!(!acts(pair(), |config| config.member.tuning.autopilot = Some(Default::default())));
    assert!(!acts(force_and_grow(&[8, 9], true), |_| ()), "three voters");
    assert!(!acts(force_and_grow(&[8, 9], false), |_| ()), "a third voter may have been added");
}

#[test]
fn force_flag_acts_again_after_a_start_without_it() {
    let disk = force_and_grow(&[8, 9], true);
    for force in [true, true, false] {
        let mut driver = boot(&disk, initial_cluster(&[1, 2, 3]), force);
        driver.run();
        assert_eq!(driver.member.applied().members().len(), 3);
        drop(driver);
        crash(&disk);
    }

    let driver = boot(&disk, initial_cluster(&[1, 2, 3]), true);
    assert_eq!(driver.member.applied().members().len(), 1);
}

#[test]
fn force_flag_with_which_a_member_has_joined_a_pair_is_ignored() {
    let disk = disk();
    let mut driver = boot(&disk, initial_cluster(&[1, 2]), true);
    let entry = Entry { term: Term(2), index: LogIndex(3), ..Entry::default() };
    driver.handle(Input::raft(append_after_bootstrap(2, vec![entry])));
    driver.run();
    drop(driver);
    crash(&disk);

    let driver = boot(&disk, initial_cluster(&[1, 2]), true);
    assert_eq!(driver.member.applied().members().len(), 2);
}

#[test]
fn force_flag_is_ignored_if_the_record_of_the_previous_start_is_damaged() {
    let disk = force_and_grow(&[8, 9], true);
    assert!(disk.corrupt(Path::new("/data/member/provenance"), 5, 1));

    let driver = boot(&disk, initial_cluster(&[1, 2, 3]), true);
    assert_eq!(driver.member.applied().members().len(), 3);
}

#[test]
fn member_that_joins_a_forced_cluster_gets_its_database_with_the_rewound_mark() {
    let disk = disk();
    let _ = boot(&disk, initial_cluster(&[1, 2, 3]), false);
    crash(&disk);

    let mut driver = boot(&disk, initial_cluster(&[1, 2, 3]), true);
    driver.advance(1000);
    assert!(driver.member.applied().is_rewound());
    assert!(driver.member.raft().storage().first_index() > LogIndex(1));
}

/// Entries from the leader may have been acknowledged to clients, even if the local WAL does not
/// mark them committed.
#[test]
fn force_new_cluster_keeps_uncommitted_entries() {
    let disk = disk();
    let mut driver = boot(&disk, initial_cluster(&[1, 2]), false);

    let context = store::member_json(MemberId(9), &["http://10.0.0.9:2380".into()], "m9");
    let change = ConfChange {
        id: 0,
        kind: ConfChangeKind::AddNode,
        node_id: MemberId(9),
        context: context.into(),
    };
    let entry = api::raft::Entry {
        term: Term(2),
        index: LogIndex(3),
        kind: api::raft::EntryKind::ConfChange,
        data: change.encode().into(),
    };

    driver.handle(Input::raft(append_after_bootstrap(2, vec![entry])));
    driver.run();

    drop(driver);
    crash(&disk);

    let Driver { member, .. } = boot(&disk, initial_cluster(&[1, 2]), true);
    let members: Vec<u64> = member.applied().members().iter().map(|m| m.id).collect();
    assert_eq!((member.leader(), members), (MemberId(1), vec![1]));
    assert!(
        member.applied().is_removed(MemberId(9)),
        "member 9 should have been added and then removed"
    );
}

/// Simulates a torn write by zeroing one WAL sector inside the first test value (a run of 0x07
/// bytes).
fn zero_wal_sector(disk: &SimDisk) {
    let path = Path::new("/data/member/wal/0000000000000000-0000000000000000.wal");
    let bytes = disk.shared().read(path, u64::MAX).unwrap();
    let value = bytes.windows(600).position(|window| window.iter().all(|byte| *byte == 7)).unwrap();

    let file =
        disk.shared().open(path, OpenOptions { write: true, ..OpenOptions::read() }).unwrap();
    file.write_at(&[0; 512], value.next_multiple_of(512) as u64).unwrap();
    file.sync_all().unwrap();
}

/// In etcd 3.5, a sole voter commits entries before syncing them, so entries and their commit index
/// share one write. Damage to such committed entries is therefore a torn write in 3.5, but
/// corruption from 3.6 on.
#[test]
fn torn_write_of_single_3_5_member_is_truncated() {
    let Driver { member, .. } =
        try_boot(&disk_with_torn_committed_write("3.5.0"), InitialCluster::default(), false)
            .unwrap();
    assert_eq!((member.leader(), member.applied().revision()), (MemberId(1), Revision(1)));

    let error =
        try_boot(&disk_with_torn_committed_write("3.6.0"), InitialCluster::default(), false)
            .err()
            .unwrap();
    assert!(error.to_string().contains("not a torn write"), "{error}");
}

fn disk_with_torn_committed_write(cluster_version: &'static str) -> SimDisk {
    let disk = disk();
    boot(&disk, initial_cluster(&[1]), false).stop();

    let db =
        bolt::Db::open(disk.shared(), Path::new("/data/member/snap/db"), bolt::Options::default())
            .unwrap();
    let mut tx = db.begin().unwrap();
    tx.put(b"cluster", "clusterVersion".into(), cluster_version.into(), bolt::Fill::Half).unwrap();
    tx.commit().unwrap();
    drop(db);

    let options = wal::WalOptions::default();
    let (mut wal, replay) = wal::Wal::open(
        disk.shared(),
        Path::new("/data/member/wal"),
        &WalSnapshot::default(),
        options,
    )
    .unwrap();
    let last = replay.entries.last().unwrap().index;
    let term = replay.hard_state.term;
    let entry = |index| Entry { term, index, kind: EntryKind::Normal, data: vec![7; 3000].into() };
    let state = HardState { commit: last + 2, ..replay.hard_state };
    wal.append(&state, &[entry(last + 1), entry(last + 2)]).unwrap();
    wal.sync().unwrap();
    drop(wal);

    zero_wal_sector(&disk);
    disk
}

/// Regression test for simulation seed 844. A learner received entries that the sole voter had
/// already committed. They shared one write with their commit index, and a crash tore the middle of
/// that write.
#[test]
fn learner_torn_write_is_truncated_despite_commit_index() {
    let disk = disk();
    let mut driver = boot(
        &disk,
        InitialCluster { cluster_id: ClusterId(7), id: MemberId(5), members: Vec::new() },
        false,
    );

    let change = |index, kind, node_id: u64| {
        let context =
            store::member_json(MemberId(node_id), &[format!("http://10.0.0.{node_id}:2380")], "");
        let data =
            ConfChange { id: index, kind, node_id: MemberId(node_id), context: context.into() }
                .encode()
                .into();
        Entry { term: Term(1), index: LogIndex(index), kind: EntryKind::ConfChange, data }
    };

    let request = pb::InternalRaftRequest {
        header: Some(pb::RequestHeader { id: 9, ..Default::default() }),
        put: Some(pb::PutRequest {
            key: "k".into(),
            value: vec![7; 3000].into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let put = |index| Entry {
        term: Term(1),
        index,
        kind: EntryKind::Normal,
        data: request.encode_to_vec().into(),
    };

    let mut append = |index: LogIndex, entries: Vec<Entry>, now_ms| {
        let commit = index + entries.len() as u64;
        driver.handle(Input::raft(Message {
            kind: MessageType::MsgApp,
            from: MemberId(1),
            to: MemberId(5),
            term: Term(1),
            log_term: Term(u64::from(index.0 > 0)),
            index,
            commit,
            entries,
            ..Message::default()
        }));

        driver.now_ms = now_ms;
        driver.run();
        driver.finish_jobs();
    };

    // Flush the membership to the backend. The later puts are only in the WAL.
    append(
        LogIndex(0),
        vec![change(1, ConfChangeKind::AddNode, 1), change(2, ConfChangeKind::AddLearnerNode, 5)],
        100,
    );
    append(LogIndex(2), Vec::new(), 6000);
    append(LogIndex(2), vec![put(LogIndex(3)), put(LogIndex(4))], 6100);

    drop(driver);
    crash(&disk);
    zero_wal_sector(&disk);

    let Driver { member, .. } = boot(&disk, InitialCluster::default(), false);
    assert_eq!((member.identity(), member.applied().revision()), (identity(5), Revision(1)));
}

/// The backend can be ahead of the newest `.snap` file, and raft redelivers the entries in between
/// over several steps. Startup must replay all of them, or raft log compaction drops the rest and
/// the member crashes.
#[test]
fn startup_replays_long_wal_before_log_compaction() {
    let disk = disk();
    let mut driver = boot(&disk, initial_cluster(&[1]), false);

    let put = pb::PutRequest { key: "k".into(), value: vec![7; 500].into(), ..Default::default() };
    for _ in 0..400 {
        driver.advance(100);
        for _ in 0..100 {
            driver.enqueue("put", Request::Put(put.clone()));
        }
        driver.run();

        // Run the backend flushes. They write no `.snap` file, so the restart must replay the whole
        // WAL, which takes more than one step.
        driver.finish_jobs();
    }

    let revision = driver.member.applied().revision();
    driver.stop();

    let mut driver = boot(&disk, initial_cluster(&[1]), false);
    for _ in 0..100 {
        driver.advance(100);
    }
    assert_eq!(
        (driver.member.leader(), driver.member.applied().revision()),
        (MemberId(1), revision)
    );
}

/// Go etcd 3.5.1 to 3.5.19 did not persist promotions in the `members` bucket (etcd #19557), and
/// before 3.5.26 the bucket could contain removed members (etcd #20967). A member that trusted it
/// would elect itself without a quorum.
#[test]
fn wal_membership_overrides_stale_members_bucket() {
    let disk = disk();
    boot(&disk, initial_cluster(&[1, 2, 3]), false).stop();

    let db =
        bolt::Db::open(disk.shared(), Path::new("/data/member/snap/db"), bolt::Options::default())
            .unwrap();
    let mut tx = db.begin().unwrap();
    for id in [2, 3, 9] {
        let json = store::member_json(MemberId(id), &[format!("http://10.0.0.{id}:2380")], "")
            .replace("]", r#"],"isLearner":true"#);
        tx.put(b"members", format!("{id:x}").into(), json.into(), bolt::Fill::Half).unwrap();
    }
    tx.commit().unwrap();
    drop(db);

    let mut driver = boot(&disk, InitialCluster::default(), false);
    for _ in 0..2 {
        let applied = driver.member.applied();
        let conf = applied.conf_state();
        assert_eq!(
            (conf.voters.as_slice(), conf.learners.as_slice(), driver.member.leader()),
            (&[1, 2, 3].map(MemberId)[..], &[][..], MemberId::NONE)
        );
        assert!(applied.is_removed(MemberId(9)));

        // Restart, so that the second iteration checks that the corrected membership persists.
        driver.stop();
        driver = boot(&disk, InitialCluster::default(), false);
    }
}

/// A crash can preserve entries but lose the commit index written after them. With two conf changes
/// in the WAL, startup must still apply the first, because a leader proposes the second only after
/// the first is applied.
#[test]
fn later_conf_change_implies_earlier_one_is_committed() {
    let disk = disk();
    let mut driver = boot(&disk, initial_cluster(&[1, 2, 3]), false);

    let change = |id: u64| {
        let context = store::member_json(MemberId(id), &[format!("http://10.0.0.{id}:2380")], "");
        ConfChange {
            id: 0,
            kind: ConfChangeKind::AddNode,
            node_id: MemberId(id),
            context: context.into(),
        }
        .encode()
    };
    let entry = |(index, id)| Entry {
        term: Term(2),
        index,
        kind: EntryKind::ConfChange,
        data: change(id).into(),
    };

    driver.handle(Input::raft(append_after_bootstrap(
        3,
        [(LogIndex(4), 4), (LogIndex(5), 5)].map(entry).to_vec(),
    )));
    driver.run();

    drop(driver);
    crash(&disk);

    let Driver { member, .. } = boot(&disk, InitialCluster::default(), false);
    assert_eq!(member.applied().conf_state().voters, [1, 2, 3, 4].map(MemberId));
}

#[test]
fn peer_cannot_mark_entries_as_durable() {
    let disk = disk();
    let mut driver = boot(&disk, initial_cluster(&[1, 2, 3]), false);

    driver.handle(Input::raft(append_after_bootstrap(
        3,
        vec![Entry { term: Term(2), index: LogIndex(4), ..Entry::default() }],
    )));
    driver.handle(Input::raft(Message {
        kind: MessageType::MsgStorageAppendResp,
        from: raft::LOCAL_APPEND_THREAD,
        to: MemberId(1),
        term: Term(2),
        index: LogIndex(4),
        log_term: Term(2),
        ..Message::default()
    }));
    driver.run();

    drop(driver);
    crash(&disk);
    assert_eq!(
        boot(&disk, InitialCluster::default(), false).member.raft().last_index(),
        LogIndex(4)
    );
}

fn identity(member_id: u64) -> Identity {
    Identity { member_id: MemberId(member_id), cluster_id: ClusterId(7) }
}

fn config_with_little_memory(disk: &SimDisk) -> BootConfig {
    let mut config = boot_config(disk, initial_cluster(&[1]), false);
    config.member.max_unwritten_bytes = 64 << 10;
    config.member.flush_bytes = 1 << 10;
    config
}

/// Returns the disk of a member that has crashed while it deleted all of its keys, in 20 requests
/// of 1,000 keys.
fn crash_during_large_deletions() -> SimDisk {
    let disk = disk();
    let mut driver = boot(&disk, initial_cluster(&[1]), false);
    for n in 0..20_000 {
        let put = pb::PutRequest { key: format!("{n:05}").into(), ..Default::default() };
        driver.enqueue("put", Request::Put(put));
        if n % 100 == 99 {
            driver.run();
            driver.finish_jobs();
        }
    }
    driver.advance(10_000);
    driver.finish_jobs();
    drop(driver);

    let mut driver = Driver::boot(config_with_little_memory(&disk)).unwrap();
    for n in 0..20 {
        let key = format!("{n:02}").into();
        let range_end = format!("{n:02}~").into();
        let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        driver.enqueue("delete", Request::DeleteRange(delete));
    }
    for _ in 0..40 {
        driver.run();
    }
    assert!(driver.responses.len() < 20, "apply should wait for the flush");

    drop(driver);
    crash(&disk);
    disk
}

#[test]
fn dispute_outlasts_a_restart_and_ends_when_the_database_is_rebuilt() {
    let disk = disk();
    let layout = boot_config(&disk, InitialCluster::default(), false).layout();
    let driver = boot(&disk, initial_cluster(&[1, 2, 3]), false);
    let mut provenance = driver.member.provenance().clone();
    driver.stop();
    provenance.evidence.dispute(&member::Provenance::new(identity(3), Lineage::EMPTY), LogIndex(3));
    provenance.save(&disk.shared(), &layout).unwrap();

    let restarted = boot(&disk, InitialCluster::default(), false);
    assert_eq!(restarted.member.provenance(), &provenance);
    restarted.stop();

    disk.shared().remove_dir_all(&layout.snap).unwrap();
    let Driver { member, .. } = boot(&disk, InitialCluster::default(), false);
    provenance.evidence.replace_backend();
    assert_eq!(member.provenance(), &provenance);
    assert_eq!(member.start_decision(), Some(member::decision::Decision::RebuildBackend));
}

/// Returns the configuration of a single member with a watermark and page checksums.
fn config_with_side_files(disk: &SimDisk, force: bool) -> BootConfig {
    let mut config = boot_config(disk, initial_cluster(&[1]), force);
    config.wal.sync_tag = Some(1);
    config.store.checksums = Some(config.layout().checksums());
    config
}

/// Starts a member, writes a key and stops it. Returns its lineage.
fn run_and_stop(config: BootConfig) -> Lineage {
    let mut driver: Driver = Driver::boot(config).unwrap();
    driver.enqueue("put", Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
    driver.run();

    let lineage = driver.member.provenance().history.lineage;
    assert!(lineage.is_complete());
    driver.stop();
    lineage
}

/// Replaces the files in `dir` with those on the disk `copy`.
fn put_back(disk: &SimDisk, copy: &SimDisk, dir: &Path) {
    for path in disk.list().iter().filter(|path| path.starts_with(dir)) {
        disk.shared().remove_file(path).unwrap();
    }

    disk.shared().create_dir_all(dir, 0o700).unwrap();
    for path in copy.list().iter().filter(|path| path.starts_with(dir)) {
        disk.shared().write_atomically(path, &copy.read_whole(path).unwrap()).unwrap();
    }
}

#[test]
fn copy_from_just_before_a_forced_start_can_be_put_back() {
    let disk = disk();
    let layout = config_with_side_files(&disk, false).layout();
    run_and_stop(config_with_side_files(&disk, false));
    let copy = disk.fork();
    run_and_stop(config_with_side_files(&disk, true));

    put_back(&disk, &copy, &layout.wal);
    put_back(&disk, &copy, &layout.snap);

    run_and_stop(config_with_side_files(&disk, false));
}

#[test]
fn forced_start_may_crash_at_any_point_and_need_not_be_repeated() {
    let stopped = disk();
    run_and_stop(config_with_side_files(&stopped, false));

    for (operations, crash) in (0..60).flat_map(|n| [(n, Crash::Keep), (n, Crash::Lose)]) {
        let disk = stopped.fork();
        disk.crash_after(operations);
        let _: Result<Driver, _> = Driver::boot(config_with_side_files(&disk, true));
        disk.reboot(crash);

        run_and_stop(config_with_side_files(&disk, false));
    }
}

#[test]
fn wal_of_another_lineage_is_accepted_only_with_its_database() {
    let disk = disk();
    let layout = config_with_side_files(&disk, false).layout();
    let original = run_and_stop(config_with_side_files(&disk, false));
    let copy = disk.fork();

    // The checksums also fit the commit before the last one, so make two.
    run_and_stop(config_with_side_files(&disk, true));
    assert_ne!(run_and_stop(config_with_side_files(&disk, false)), original);

    put_back(&disk, &copy, &layout.wal);
    let refused: Result<Driver, _> = Driver::boot(config_with_side_files(&disk, false));
    assert!(refused.is_err_and(|error| error.to_string().contains("has a different history")));

    put_back(&disk, &copy, &layout.snap);
    assert_eq!(run_and_stop(config_with_side_files(&disk, false)), original);
}

#[test]
fn files_keep_their_lineage_in_a_directory_without_side_files() {
    let copy = disk();
    let layout = config_with_side_files(&copy, false).layout();
    let original = run_and_stop(config_with_side_files(&copy, false));

    let disk = disk();
    put_back(&disk, &copy, &layout.snap);
    put_back(&disk, &copy, &layout.wal);

    assert_eq!(run_and_stop(config_with_side_files(&disk, false)), original);
}

#[test]
fn files_that_return_before_a_flush_keep_their_lineage() {
    let disk = disk();
    let layout = config_with_side_files(&disk, false).layout();
    let original = run_and_stop(config_with_side_files(&disk, false));
    let copy = disk.fork();

    // The member starts on other files, and is killed before it has saved their checksums.
    let other = copy.fork();
    run_and_stop(config_with_side_files(&other, true));
    put_back(&disk, &other, &layout.snap);
    put_back(&disk, &other, &layout.wal);
    let driver: Driver = Driver::boot(config_with_side_files(&disk, false)).unwrap();
    assert_ne!(driver.member.provenance().history.lineage, original);
    drop(driver);
    crash(&disk);

    put_back(&disk, &copy, &layout.snap);
    put_back(&disk, &copy, &layout.wal);
    assert_eq!(run_and_stop(config_with_side_files(&disk, false)), original);
}

#[test]
fn files_keep_their_lineage_in_a_directory_that_has_committed_no_request() {
    let copy = disk();
    let mut config = config_with_side_files(&copy, false);
    config.member.snapshot_count = 1;
    let layout = config.layout();
    let original = run_and_stop(config.clone());

    // After a raft snapshot, the log no longer has the request that completes the lineage.
    let mut driver: Driver = Driver::boot(config).unwrap();
    driver.advance(1000);
    driver.finish_jobs();
    driver.stop();
    let snapshots = wal::valid_snapshots(&copy.shared(), &layout.wal).unwrap();
    assert!(snapshots.iter().any(|snapshot| snapshot.term > Term(1)));

    // The member is started on an empty directory by mistake, and finds no quorum.
    let disk = disk();
    let mistaken = boot(&disk, initial_cluster(&[1, 2, 3]), false);
    assert_eq!(mistaken.member.provenance().history.lineage, Lineage::EMPTY);
    drop(mistaken);
    crash(&disk);

    put_back(&disk, &copy, &layout.snap);
    put_back(&disk, &copy, &layout.wal);
    assert_eq!(run_and_stop(config_with_side_files(&disk, false)), original);
}

#[test]
fn forced_lineage_outlasts_the_watermark_of_the_old_one() {
    // `--unsafe-no-fsync` keeps no watermark.
    for sync_tag in [Some(1), None] {
        let disk = disk();
        run_and_stop(config_with_side_files(&disk, false));

        let mut config = config_with_side_files(&disk, true);
        config.wal.sync_tag = sync_tag;
        let checksums = config.layout().checksums();
        let forced = run_and_stop(config);

        // Without its checksums, the database looks as if it had been put back.
        disk.shared().remove_file(&checksums).unwrap();
        assert_eq!(run_and_stop(config_with_side_files(&disk, false)), forced);
    }
}

#[test]
fn replay_flushes_between_large_deletions() {
    let disk = crash_during_large_deletions();
    let Driver { member, .. }: Driver = Driver::boot(config_with_little_memory(&disk)).unwrap();

    assert_eq!(member.applied().revision(), Revision(20_021));
    assert!(member.applied().db_snapshot_point().revision > Revision(20_001));
}

#[test]
fn replay_of_a_diverged_member_leaves_its_backend_unchanged() {
    let disk = crash_during_large_deletions();
    let config = config_with_little_memory(&disk);
    let layout = config.layout();
    let marker = br#"{"reason":"","cause":{"diverged":{"index":9,"digest":1,"witnesses":[]}}}"#;
    disk.shared().write_atomically(&layout.quarantine(), marker).unwrap();
    let before = disk.read_whole(&layout.db);

    assert!(matches!(Driver::<&str>::boot(config), Err(member::Fatal::Diverged(..))));
    assert!(disk.read_whole(&layout.db) == before);
}
