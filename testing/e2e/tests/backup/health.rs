//! Key changes, forged objects, and the checks that keep a backup restorable.

use super::{Fixture, entries, expect_log, metric, wait_until_healthy};
use crate::tools::wait_until;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::mount::SmallDisk;
use oxetcd_e2e::paths::{oxetcd_binary, service};
use oxetcd_e2e::process::{Launch, stdout_of};
use oxetcd_e2e::temp::copy_dir;
use std::fs;
use std::process::Command;

const NO_ENCRYPTION: &str = "--backup-recipients=none";
const NO_AUTHENTICATION: &str = "--backup-auth-key-file=none";

impl Fixture {
    /// Creates the age identity file `name`, and returns the flag that encrypts to it.
    fn new_age_key(&self, name: &str) -> Option<String> {
        let keygen = service("age-keygen")?;
        let run = |args: [&str; 2]| {
            stdout_of(Command::new(&keygen).args(args).current_dir(self.dir.path()))
        };

        run(["-o", name]);
        Some(format!("--backup-recipients={}", run(["-y", name]).trim()))
    }

    /// Creates the authentication key file `name`, and returns the flag for it.
    fn new_auth_key(&self, name: &str) -> String {
        fs::write(self.dir.join(name), format!("{name:-<32}\n")).unwrap();
        format!("--backup-auth-key-file={}", self.dir.join(name).display())
    }
}

#[test]
fn healthy_backup_needs_only_the_newest_keys() {
    let fixture = Fixture::local();
    let Some(first) = fixture.new_age_key("first.key") else { return };
    let second = fixture.new_age_key("second.key").unwrap();
    let auth = fixture.new_auth_key("auth.key");

    for (flags, keys) in [
        (&[][..], ""),
        (&[first.as_str()], "--identity-file first.key"),
        (&[second.as_str()], "--identity-file second.key"),
        (&[second.as_str(), auth.as_str()], "--identity-file second.key --auth-key-file auth.key"),
        (&[NO_ENCRYPTION, NO_AUTHENTICATION], ""),
    ] {
        let server = fixture.member("data").with_flags(flags).start();
        wait_until_healthy(&fixture, &server);

        fixture.etcdctl(&format!("backup verify $URL {keys}"));
        assert_eq!(fixture.timelines()[0]["encrypted"], !keys.is_empty());
        server.stop();
    }
}

#[test]
fn member_without_recipients_uploads_nothing_to_an_encrypted_backup() {
    let fixture = Fixture::local();
    let Some(encryption) = fixture.new_age_key("age.key") else { return };
    let server = fixture.member("data").with_flags(&[&encryption]).start();
    wait_until_healthy(&fixture, &server);
    server.stop();
    let objects = || ["snapshots", "control"].map(|kind| fixture.objects(kind));
    let before = objects();

    let server = fixture.member("data").start();
    fixture.on(&server, "put k secret");
    expect_log(&server, "this member has no --backup-recipients");
    server.stop();

    assert_eq!(objects(), before);
    assert_eq!(fixture.json("backup verify $URL --identity-file age.key")["revision"], 1);

    // Only the last upload counts.
    for recipients in ["--backup-recipients=none", &encryption] {
        let server = fixture.member("data").with_flags(&[recipients]).start();
        wait_until_healthy(&fixture, &server);
        server.stop();
    }
    expect_log(&fixture.member("data").start(), "this member has no --backup-recipients");
}

#[test]
fn member_without_the_authentication_key_uploads_nothing_to_an_authenticated_backup() {
    let fixture = Fixture::local();
    let key = fixture.dir.join("auth.key");
    fs::write(&key, "secret".repeat(6)).unwrap();
    let start = |file: &str| {
        fixture.member("data").with_flags(&[&format!("--backup-auth-key-file={file}")]).start()
    };
    wait_until_healthy(&fixture, &start(&key.to_string_lossy()));

    let server = start("");
    fixture.on(&server, "put k v");
    expect_log(&server, "this member has no --backup-auth-key-file");
    server.stop();
    assert_eq!(fixture.json("backup verify $URL --auth-key-file auth.key")["revision"], 1);

    wait_until_healthy(&fixture, &start("none"));
    assert_eq!(fixture.json("backup verify $URL --auth-key-file none")["revision"], 2);
}

#[tokio::test]
async fn members_share_the_secret_of_an_encrypted_backup() {
    let fixture = Fixture::local();
    let Some(encryption) = fixture.new_age_key("age.key") else { return };
    let configure = |_, launch| fixture.often(launch).with_flags(&[&encryption]);
    let cluster =
        TestCluster::bootstrap_with(&vec![oxetcd_binary(); 3], fixture.dir.path(), configure);
    fixture.wait_for(1);

    for leader in 0..3 {
        cluster.ensure_leader(leader).await;
        cluster.put_with_retry(leader, "k").await;
        wait_until_healthy(&fixture, cluster.server(leader));
    }

    assert_eq!(fixture.objects("snapshots").len(), 1, "{}", cluster.logs());
    fixture.etcdctl("backup verify $URL --identity-file age.key");
}

/// With the third member down, nobody can tell which of the two values is right.
#[tokio::test]
async fn snapshot_of_a_leader_with_wrong_data_is_dropped_when_it_is_outvoted() {
    let fixture = Fixture::local();
    let mut cluster = crate::cluster::repair::start(&fixture.dir, &[]).await;
    (0..3).for_each(|n| cluster.kill(n));
    crate::cluster::repair::flip(&cluster, 0);
    fs::remove_file(cluster.member_file(0, "db.checksums")).unwrap();
    let back_up = |launch: &mut Launch| *launch = fixture.often(launch.clone());

    back_up(cluster.launch(0));
    cluster.start_members(&[0, 1]);
    cluster.ensure_leader(0).await;
    wait_until("the snapshot, or its refusal", || {
        let log = cluster.server(0).log();
        let has_tried = log.contains("uploaded backup snapshot") || log.contains("no snapshot is");
        has_tried.then_some(())
    });

    back_up(cluster.launch(2));
    cluster.start(2);
    cluster.take_server(0).wait_for_exit();
    cluster.ensure_leader(2).await;
    cluster.put_with_retry(2, "later").await;

    wait_until_healthy(&fixture, cluster.server(2));
    assert_eq!(fixture.on(&fixture.inspect(""), "get account"), "account\nbalance=100\n");
}

#[tokio::test]
async fn doctor_reports_a_member_with_other_settings() {
    let fixture = Fixture::local();
    let retention = ["--backup-retention=1h", "--backup-retention=2h"];
    let configure = |n: usize, launch| fixture.often(launch).with_flags(&[retention[n]]);
    let cluster =
        TestCluster::bootstrap_with(&vec![oxetcd_binary(); 2], fixture.dir.path(), configure);

    let doctor = fixture.try_etcdctl(&format!("--endpoints={} check doctor", cluster.url(0)));

    assert_eq!(doctor.out.matches("its backup settings differ").count(), 1, "{doctor:?}");
}

/// The URL leads through each process's own working directory.
#[tokio::test]
async fn doctor_reports_a_member_with_its_own_store() {
    let fixture = Fixture { url: "file:///proc/self/cwd/store".into(), ..Fixture::local() };
    let configure = |n: usize, launch| {
        let directory = fixture.dir.join(&format!("host{n}"));
        fs::create_dir(&directory).unwrap();
        let wrapper = vec!["env".into(), format!("--chdir={}", directory.display())];
        Launch { wrapper, ..fixture.often(launch) }
    };
    let cluster =
        TestCluster::bootstrap_with(&vec![oxetcd_binary(); 2], fixture.dir.path(), configure);

    wait_until("the finding", || {
        let doctor = fixture.try_etcdctl(&format!("--endpoints={} check doctor", cluster.url(0)));
        doctor.out.contains("each has its own store").then_some(())
    });
}

/// The member itself plays the forger, by running without the secret keys.
#[test]
fn objects_without_the_protection_of_a_given_key_are_refused() {
    let fixture = Fixture::local();
    let Some(encryption) = fixture.new_age_key("age.key") else { return };
    let auth = fixture.new_auth_key("auth.key");
    let other_auth = fixture.new_auth_key("other.key");

    let server = fixture.member("data").with_flags(&[&encryption, &auth]).start();
    wait_until_healthy(&fixture, &server);
    server.stop();
    let store = fixture.dir.join("store");
    copy_dir(&store, &fixture.dir.join("genuine")).unwrap();

    let both = "--identity-file age.key --auth-key-file auth.key";
    for (forger_flags, keys, reason) in [
        (&[NO_ENCRYPTION, NO_AUTHENTICATION][..], "--identity-file age.key", "it is not encrypted"),
        (&[encryption.as_str(), NO_AUTHENTICATION], both, "it is not authentic"),
        (&[encryption.as_str(), other_auth.as_str()], both, "it is not authentic"),
    ] {
        fixture.etcdctl(&format!("backup verify $URL {keys}"));
        let forger = fixture.member("data").with_flags(forger_flags).start();
        fixture.on(&forger, "put forged 1");
        fixture.sync(&forger);
        forger.stop();

        let verified = fixture.try_etcdctl(&format!("backup verify $URL {keys}"));
        assert!(verified.code != Some(0) && verified.err.contains(reason), "{verified:?}");
        fs::remove_dir_all(&store).unwrap();
        copy_dir(&fixture.dir.join("genuine"), &store).unwrap();
    }
}

#[test]
fn damaged_object_is_found_and_replaced_by_a_snapshot() {
    let fixture = Fixture::local();
    let server = fixture.member("data").with_flags(&["--backup-check-interval=1s"]).start();
    fixture.on(&server, "put k v");
    fixture.sync(&server);

    let snapshot = fixture.objects("snapshots").remove(0);
    let mut contents = fs::read(&snapshot).unwrap();
    contents[300] ^= 1;
    fs::write(&snapshot, contents).unwrap();

    expect_log(&server, "a backup object is damaged");
    wait_until("a new snapshot", || fixture.objects("snapshots").get(1).cloned());
    wait_until_healthy(&fixture, &server);
    assert_eq!(metric(&server, "oxetcd_backup_damaged_objects_total"), 1.0);
    assert_eq!(fixture.json("backup verify $URL")["keys"], 1);
}

#[test]
fn loss_of_the_newest_changes_is_noticed() {
    let fixture = Fixture::local();
    let server = fixture.member("data").start();
    fixture.sync(&server);
    fixture.on(&server, "put k v");
    server.stop();

    for file in fixture.objects("changes") {
        fs::remove_file(file).unwrap();
    }

    fixture.assert_fails("backup verify $URL", &["is missing", "point is revision 1 "]);
}

#[test]
fn snapshot_command_waits_for_a_new_snapshot() {
    let fixture = Fixture::local();
    fixture.assert_fails("backup snapshot $URL", &["there is no backup at"]);
    let server = fixture.member("data").start();
    fixture.sync(&server);
    fixture.on(&server, "put k v");

    assert_eq!(fixture.json("backup snapshot $URL")["revision"], 2);
    assert_eq!(fixture.json("backup verify $URL")["objects"], 1);

    server.stop();
    fixture.assert_fails("backup snapshot $URL --timeout 1s", &["no snapshot has appeared"]);
    let records = entries(&fixture.dir.join("store/control"));
    assert!(!format!("{records:?}").contains("request_snapshot"), "{records:?}");
}

#[test]
fn lost_bind_mount_fails_the_backup_even_after_a_restart() {
    let fixture = Fixture::local();
    let volume = fixture.dir.join("volume");
    let store = fixture.dir.join("store");
    fs::create_dir(&volume).unwrap();
    let Some(mount) = SmallDisk::bind(&volume, &store) else { return };

    let mut launch = fixture.member("data");
    let server = launch.start();
    wait_until_healthy(&fixture, &server);

    drop(mount);
    expect_log(&server, "no longer mounted");
    server.kill();

    let server = launch.start();
    expect_log(&server, "no longer mounted");

    let _mount = SmallDisk::bind(&volume, &store).unwrap();
    wait_until_healthy(&fixture, &server);
}
