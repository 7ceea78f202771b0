//! `--restore-url`, store outages, and clusters that share a URL.

use super::{ACCESS_KEY, Fixture, SECRET_KEY, all_keys, entries, expect_log, metric};
use crate::tools::{our_etcdctl, wait_until};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{self, TestCluster};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::request;
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::temp::copy_dir;
use oxetcd_e2e::wire::Wire;
use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

const RESTORABLE: &str = "oxetcd_backup_restorable_revision";

/// Replaces the data directory with a freshly formatted volume.
fn wipe(launch: &Launch) {
    fs::remove_dir_all(&launch.data_dir).unwrap();
    fs::create_dir_all(launch.data_dir.join("lost+found")).unwrap();
}

/// Puts new keys until `stop` is set. Returns the revision, key and time of each acknowledgment.
async fn write_until(wire: Wire, id: usize, stop: Arc<AtomicBool>) -> Vec<(i64, String, Instant)> {
    let mut acknowledged = Vec::new();
    for n in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let key = format!("{id}/{n}");
        let result: Result<pb::PutResponse, _> =
            wire.unary(request::PUT, &request::put(&key, "v")).await;
        acknowledged.extend(result.map(|r| (r.header.unwrap().revision, key, Instant::now())));
    }
    acknowledged
}

/// Prints how many seconds of writes were lost. The bound on that is asserted in simulated time, in
/// the tests of the `archive` crate.
#[tokio::test(flavor = "multi_thread")]
async fn destroyed_cluster_is_restored_with_one_flag() {
    let Some(fixture) = Fixture::s3() else { return };
    let configure = |_, launch| fixture.backed_up(launch);
    let mut cluster =
        TestCluster::bootstrap_with(&vec![oxetcd_binary(); 3], fixture.dir.path(), configure);
    fixture.wait_for(1);
    let stop = Arc::new(AtomicBool::new(false));
    let writer = |id| tokio::spawn(write_until(cluster.wire(id % 3), id, stop.clone()));
    let writers: Vec<_> = (0..12).map(writer).collect();
    fixture.wait_for(3000);
    let reported = cluster.metric(cluster.leader().await, RESTORABLE) as i64;
    // Vary the time between the last upload and the disaster.
    cluster.wait_for_revision(0, reported + i64::from(std::process::id() % 10) * 500).await;
    (0..3).for_each(|n| cluster.kill(n));
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = BTreeSet::new();
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }

    for n in 0..3 {
        wipe(cluster.launch(n));
        cluster.launch(n).flags.push(fixture.restore_flag());
    }
    cluster.start_members(&[0, 1, 2]);
    let keys = all_keys(cluster.server(2), 0).await;
    let restored: BTreeSet<_> = keys.iter().map(|kv| (kv.mod_revision, &kv.key[..])).collect();
    let newest = restored.last().unwrap().0;
    assert!(newest >= reported.max(3000), "restored {newest}, but {reported} was reported");
    let (kept, lost): (Vec<_>, Vec<_>) = acknowledged.iter().partition(|ack| ack.0 <= newest);
    assert!(kept.iter().all(|(revision, key, _)| restored.contains(&(*revision, key.as_bytes()))));
    let (last_revision, _, last_time) = acknowledged.last().unwrap();
    let span = lost.first().map(|first| *last_time - first.2).unwrap_or_default();
    println!(
        "lost {} of {} acknowledged writes, the last {span:?}",
        lost.len(),
        acknowledged.len()
    );

    let line = format!("--endpoints={} get x --rev={last_revision}", cluster.url(1));
    fixture.assert_fails(&line, &["has been compacted"]);
    cluster.assert_consistent().await;
    fixture.sync(cluster.server(0));
    assert_eq!(fixture.timelines().len(), 2);
    assert_eq!(all_keys(&fixture.inspect(""), 0).await, all_keys(cluster.server(0), 0).await);
    assert_eq!(all_keys(&fixture.inspect(&format!("--to {newest}")), 0).await, keys);
}

#[tokio::test]
async fn restore_flag_never_replaces_live_data() {
    let fixture = Fixture::local();
    let old = fixture.member("old").start();
    fixture.on(&old, "put k old");
    fixture.sync(&old);
    drop(old);
    // With five members, the restored one needs the votes of two that have no data yet.
    let flags = [&fixture.restore_flag(), "--autopilot"];
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 5], fixture.dir.path(), &flags);
    assert_eq!(fixture.on(cluster.server(4), "get k"), "k\nold\n");
    cluster.put_with_retry(0, "new").await;
    let expected = all_keys(cluster.server(0), 0).await;
    (0..5).for_each(|n| cluster.kill(n));
    wipe(cluster.launch(0));
    cluster.start_members(&[0, 1, 2, 3, 4]);
    assert_eq!(all_keys(cluster.server(0), 0).await, expected);
    assert!(!cluster.server(0).log().contains("restoring backup"));
}

#[test]
fn each_restore_moves_past_the_revisions_of_earlier_ones() {
    let fixture = Fixture::local();
    let old = fixture.member("old").start();
    fixture.on(&old, "put k old");
    let mut issued = fixture.sync(&old);
    for name in ["first", "second"] {
        let wal = format!("--wal-dir={}", fixture.dir.join(&format!("{name}-wal")).display());
        let server = fixture.plain(name).with_flags(&[&fixture.restore_flag(), &wal]).start();
        assert!(fixture.revision(&server) > issued);
        assert_eq!(fixture.on(&server, "put k new --prev-kv"), "OK\nk\nold\n");
        issued = fixture.revision(&server);
    }
    // Without its --wal-dir, this member has a database but no WAL.
    let failure = fixture.plain("first").with_flags(&[&fixture.restore_flag()]).try_start();
    assert!(failure.unwrap_err().log.contains("refusing to restore over existing data"));
}

#[test]
fn missing_backup_stops_the_start_unless_allowed() {
    let fixture = Fixture::local();
    let failure = fixture.plain("data").with_flags(&[&fixture.restore_flag()]).try_start();
    assert!(failure.unwrap_err().log.contains("there is no backup at file://"));
    assert!(entries(fixture.dir.path()).is_empty());
    let flags = [&fixture.restore_flag(), "--restore-allow-empty"];
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], fixture.dir.path(), &flags);
    expect_log(cluster.server(0), "starting an empty cluster");
}

#[tokio::test]
async fn clusters_with_the_same_id_get_separate_timelines() {
    let fixture = Fixture::local();
    let mut launch = fixture.member("data");
    let data = launch.data_dir.clone();
    let mut run = |value: &str, timelines: usize| {
        let server = launch.start();
        fixture.on(&server, &format!("put k {value}"));
        wait_until("a timeline", || (fixture.timelines().len() == timelines).then_some(()));
        fixture.sync(&server);
        server.stop();
    };
    run("copied", 1);
    copy_dir(&data, &fixture.dir.join("copy")).unwrap();
    run("restarted", 1);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(fixture.dir.join("copy"), &data).unwrap();
    run("rolled-back", 2);
    fs::remove_dir_all(&data).unwrap();
    run("bootstrapped", 3);

    fixture.assert_fails("backup verify $URL", &["several clusters", "--timeline"]);
    for (timeline, value) in
        fixture.timelines().iter().zip(["restarted", "rolled-back", "bootstrapped"])
    {
        let flag = format!("--restore-timeline={}", timeline["timeline"].as_str().unwrap());
        let server = fixture.plain(value).with_flags(&[&fixture.restore_flag(), &flag]).start();
        assert_eq!(all_keys(&server, 0).await[0].value, value);
    }
}

#[tokio::test]
async fn long_outage_is_reported_and_ends_with_a_new_snapshot() {
    let Some(fixture) = Fixture::s3() else { return };
    let server = fixture.member("data").with_flags(&["--backup-buffer-bytes=1048576"]).start();
    fixture.sync(&server);
    fixture.link().cut();
    // These do not compress, so the next snapshot needs a multipart upload.
    let (wire, mut rng) = (Wire::connect(&server.client_url()).await, Rng::new(1));
    for n in 0..40 {
        let value: Vec<u8> = (0..64 << 10).flat_map(|_| rng.bits().to_le_bytes()).collect();
        let put = pb::PutRequest { value: value.into(), ..request::put(&format!("k{n}"), "") };
        wire.unary::<_, ()>(request::PUT, &put).await.unwrap();
    }
    expect_log(&server, "backup failed");
    assert!(
        metric(&server, "oxetcd_backup_age_seconds") > 0.0 && metric(&server, RESTORABLE) <= 1.0
    );
    fixture.link().open();
    fixture.sync(&server);
    wait_until("the age to be 0", || {
        (metric(&server, "oxetcd_backup_age_seconds") == 0.0).then_some(())
    });

    // A snapshot that began during the outage may have been stored after it, at any revision.
    let windows = fixture.windows();
    let is_covered = |revision: &i64| windows.iter().any(|w| (w.0..=w.1).contains(revision));
    let in_gap = (1..41).find(|revision| !is_covered(revision)).expect("the outage left no gap");
    let verify = format!("backup verify $URL --to {in_gap}");
    fixture.assert_fails(&verify, &["does not cover", "point is revision 41"]);

    let live = fixture.json(&format!("--endpoints={} endpoint hashkv", server.client_url()));
    assert_eq!(fixture.json("backup verify $URL")["hash"], live[0]["HashKV"]["hash"]);
}

#[test]
fn credentials_come_from_a_profile_and_stay_out_of_logs() {
    let Some(fixture) = Fixture::s3() else { return };
    let profile = |name, secret| {
        format!("[{name}]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key={secret}\n")
    };
    let path = fixture.dir.join("credentials");
    fs::write(&path, profile("default", "wrong-secret") + &profile("good", SECRET_KEY)).unwrap();
    let mut launch = fixture.member("data").with_flags(&["--log-level=debug"]);
    launch.env.retain(|name, _| !name.contains("KEY"));
    launch.env.insert("AWS_SHARED_CREDENTIALS_FILE".into(), path.display().to_string());
    let server = launch.start();
    expect_log(&server, "SignatureDoesNotMatch");
    let doctor = fixture.try_etcdctl(&format!("--endpoints={} check doctor", server.client_url()));
    assert!(doctor.out.contains("no restore point is known"), "{doctor:?}");
    let mut log = server.log();
    drop(server);
    launch.env.insert("AWS_PROFILE".into(), "good".into());
    // The container image has no CA certificates.
    launch.env.extend(["SSL_CERT_FILE", "SSL_CERT_DIR"].map(|name| (name.into(), "/none".into())));
    fixture.sync(&launch.start());

    // Azure puts a SAS token in the URL of each request, which errors quote.
    fixture.link().cut();
    let mut azure =
        fixture.plain("azure").with_flags(&["--backup-url=az://c/p", "--log-level=debug"]);
    for (name, value) in [
        ("ACCOUNT_NAME", "a"),
        ("ENDPOINT", &fixture.link().url()),
        ("SAS_KEY", "sig=wrong-secret"),
    ] {
        azure.env.insert(format!("AZURE_STORAGE_{name}"), value.into());
    }
    let server = azure.start();
    expect_log(&server, "cannot list az://c/p");
    log += &server.log();
    for flag in
        ["--backup-url=s3://a:wrong-secret@b", "--backup-recipients=AGE-SECRET-KEY-wrong-secret"]
    {
        log += &fixture.member("invalid").with_flags(&[flag]).try_start().unwrap_err().log;
    }
    assert!(!log.contains("wrong-secret") && !log.contains(ACCESS_KEY), "{log}");
}

#[test]
fn shutdown_uploads_the_last_changes() {
    let fixture = Fixture::local();
    let server = fixture.member("data").with_flags(&["--backup-interval=1h"]).start();
    fixture.sync(&server);
    fixture.on(&server, "put k v");
    server.stop();
    assert_eq!(fixture.windows(), [(1, 2)]);
}

#[test]
fn doctor_reports_a_member_without_backup() {
    let fixture = Fixture::local();
    let configure = |n, launch| if n == 1 { launch } else { fixture.backed_up(launch) };
    let launches = cluster::plan_with(&vec![oxetcd_binary(); 2], fixture.dir.path(), configure);
    let cluster = TestCluster::from_launches(launches);
    let doctor = fixture.try_etcdctl(&format!("--endpoints={} check doctor", cluster.url(0)));
    assert_eq!(doctor.out.matches("it has no --backup-url").count(), 1, "{doctor:?}");
}

#[test]
fn restore_flag_on_only_some_members_is_an_error() {
    let fixture = Fixture::local();
    let launches = cluster::plan(&oxetcd_binary(), fixture.dir.path(), 2);
    let _other = launches[1].spawn();
    let failure = launches[0].clone().with_flags(&[&fixture.restore_flag()]).try_start();
    assert!(failure.unwrap_err().log.contains("a peer without --restore-url"));
}

#[test]
fn signal_ends_a_restore_from_a_stalled_store() {
    let (fixture, store) = (Fixture::local(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let target = format!("--data-dir={}", fixture.dir.join("new").display());
    let mut launch =
        Launch::bare(&our_etcdctl(), "").with_flags(&["backup", "restore", "s3://b", &target]);
    let endpoint = format!("http://{}", store.local_addr().unwrap());
    launch.env.extend(Fixture::credentials(&endpoint).map(|(k, v)| (k.into(), v.into())));
    let mut restore = launch.spawn();
    let _request = store.accept().unwrap();
    restore.signal(rustix::process::Signal::INT);
    expect_log(&restore, "Error: interrupted");
    assert_eq!((restore.wait_for_exit().code(), entries(fixture.dir.path())), (Some(1), vec![]));
}
