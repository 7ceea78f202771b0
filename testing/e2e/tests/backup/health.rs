//! Key changes, forged objects, and the checks that keep a backup restorable.

use super::{Fixture, entries, expect_log, metric};
use crate::tools::wait_until;
use oxetcd_e2e::mount::SmallDisk;
use oxetcd_e2e::paths::service;
use oxetcd_e2e::process::{Server, stdout_of};
use oxetcd_e2e::temp::copy_dir;
use std::fs;
use std::process::Command;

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

fn wait_for_age_zero(server: &Server) {
    wait_until("an age of zero", || {
        let is_healthy = metric(server, "oxetcd_backup_restorable_revision") > 0.0
            && metric(server, "oxetcd_backup_age_seconds") == 0.0;
        is_healthy.then_some(())
    });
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
    ] {
        let server = fixture.member("data").with_flags(flags).start();
        wait_for_age_zero(&server);

        fixture.etcdctl(&format!("backup verify $URL {keys}"));
        assert_eq!(fixture.timelines()[0]["encrypted"], !flags.is_empty());
        server.stop();
    }
}

/// The member itself plays the forger, by running without the secret keys.
#[test]
fn objects_without_the_protection_of_a_given_key_are_refused() {
    let fixture = Fixture::local();
    let Some(encryption) = fixture.new_age_key("age.key") else { return };
    let auth = fixture.new_auth_key("auth.key");
    let other_auth = fixture.new_auth_key("other.key");

    let server = fixture.member("data").with_flags(&[&encryption, &auth]).start();
    wait_for_age_zero(&server);
    server.stop();
    let store = fixture.dir.join("store");
    copy_dir(&store, &fixture.dir.join("genuine")).unwrap();

    let both = "--identity-file age.key --auth-key-file auth.key";
    for (forger_flags, keys, reason) in [
        (&[][..], "--identity-file age.key", "it is not encrypted"),
        (&[encryption.as_str()], both, "it is not authentic"),
        (&[encryption.as_str(), other_auth.as_str()], both, "it is not authentic"),
    ] {
        fixture.etcdctl(&format!("backup verify $URL {keys}"));
        let forger = fixture.member("data").with_flags(forger_flags).start();
        fixture.on(&forger, "put forged 1");
        fixture.sync(&forger);
        forger.stop();

        fixture.assert_fails(&format!("backup verify $URL {keys}"), &[reason]);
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
    wait_for_age_zero(&server);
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
    assert_eq!(entries(&fixture.dir.join("store/control")).len(), 1, "only the claim is left");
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
    wait_for_age_zero(&server);

    drop(mount);
    expect_log(&server, "no longer mounted");
    server.kill();

    let server = launch.start();
    expect_log(&server, "no longer mounted");

    let _mount = SmallDisk::bind(&volume, &store).unwrap();
    wait_for_age_zero(&server);
}
