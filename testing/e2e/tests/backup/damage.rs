//! Restores from damaged and encrypted backups.

use super::{Fixture, entries};
use oxetcd_e2e::paths::{Reference, service};
use oxetcd_e2e::process::stdout_of;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Backs up revisions 2 to 5, each in its own change file.
fn back_up(fixture: &Fixture, flags: &[&str]) {
    let server = fixture.member("data").with_flags(flags).start();
    fixture.sync(&server);
    for n in 2..=5 {
        fixture.on(&server, &format!("put k{n} plain-text-value"));
        fixture.sync(&server);
    }
}

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

fn change_file(fixture: &Fixture, revision: i64) -> PathBuf {
    let mut files = fixture.objects("changes").into_iter();
    files.find(|path| name(path).contains(&format!("-rev{revision}-"))).unwrap()
}

/// Asserts that all kinds of restore fail with `texts` and leave nothing behind.
#[track_caller]
fn assert_unrestorable(fixture: &Fixture, flags: &str, texts: &[&str]) {
    let before = entries(fixture.dir.path());
    for command in ["restore --output new.db", "restore --data-dir new/data", "verify --temp-dir ."]
    {
        fixture.assert_fails(&format!("backup {command} $URL {flags}"), texts);
    }
    assert_eq!(entries(fixture.dir.path()), before);
}

#[test]
fn damaged_object_is_named_with_the_newest_restorable_point() {
    let (fixture, other) = (Fixture::local(), Fixture::local());
    back_up(&fixture, &[]);
    back_up(&other, &[]);
    let snapshot = |fixture: &Fixture| fixture.objects("snapshots").remove(0);
    let (changes, newest) = (change_file(&fixture, 4), "newest restorable point is revision 3 ");
    for (path, foreign, advice) in [
        (snapshot(&fixture), snapshot(&other), "no point can be restored"),
        (changes.clone(), change_file(&other, 4), newest),
    ] {
        let intact = fs::read(&path).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() - 90] ^= 0xff;
        for (contents, reason) in [
            (&[][..], "truncated"),
            (&intact[..intact.len() - 1], "truncated"),
            (&flipped, "it is "),
            (&[&intact[..], b"trailing bytes"].concat(), "corrupt"),
            (b"not a backup object", "not written by oxetcd"),
            (&fs::read(foreign).unwrap(), "foreign object"),
        ] {
            fs::write(&path, contents).unwrap();
            assert_unrestorable(&fixture, "", &[name(&path), reason, advice]);
        }
        fs::write(&path, intact).unwrap();
    }
    fs::write(changes.with_file_name("notes.txt"), "ignored").unwrap();
    assert_eq!(fixture.json("backup verify $URL")["keys"], 4);
    assert_unrestorable(&fixture, "--to 6", &["does not cover revision 6", "point is revision 5 "]);
    assert_unrestorable(
        &fixture,
        "--to 2020-01-01T00:00:00Z",
        &["does not cover", "from revision 1 "],
    );

    fs::write(&changes, "").unwrap();
    assert_eq!(fixture.revision(&fixture.inspect("--to 3")), 3);
    fs::remove_file(&changes).unwrap();
    assert_unrestorable(&fixture, "", &["after revision 3", "is missing", newest]);
    let launch = fixture.plain("new").with_flags(&[&fixture.restore_flag()]);
    assert!(launch.try_start().unwrap_err().log.contains(newest) && !launch.data_dir.exists());
    let server = launch.with_flags(&["--restore-to=3"]).start();
    assert_eq!(fixture.on(&server, "get k --prefix --keys-only"), "k2\n\nk3\n\n");
}

#[test]
fn older_snapshot_replaces_a_damaged_one() {
    let fixture = Fixture::local();
    let server = fixture.member("data").with_flags(&["--backup-snapshot-interval=1s"]).start();
    fixture.sync(&server);
    fixture.on(&server, "put k v");
    super::expect_log(&server, "-rev2-");
    server.stop();
    let newest = fixture.objects("snapshots").pop().unwrap();
    fs::write(&newest, "").unwrap();
    fixture.assert_fails("backup verify $URL", &[name(&newest), "revision 2", "is restorable"]);
    assert_eq!(fixture.on(&fixture.inspect(""), "get k"), "k\nv\n");
}

#[test]
fn encrypted_backup_needs_its_key_and_opens_with_stock_tools() {
    let (Some(keygen), Some(reference)) = (service("age-keygen"), Reference::find()) else {
        return;
    };
    let fixture = Fixture::local();
    let run =
        |args: &[&str]| stdout_of(Command::new(&keygen).args(args).current_dir(fixture.dir.path()));
    run(&["-o", "backup.key"]);
    run(&["-o", "wrong.key"]);
    fixture.on(&fixture.plain("data").start(), "put first secret");
    back_up(&fixture, &[&format!("--backup-recipients={}", run(&["-y", "backup.key"]).trim())]);
    let snapshot = fixture.objects("snapshots").remove(0);
    for path in fixture.objects("changes").iter().chain([&snapshot]) {
        assert!(fs::read(path).unwrap().starts_with(b"age-encryption.org/v1"));
    }
    for (keys, reason) in [("", "it is encrypted"), ("--identity-file wrong.key", "wrong key")] {
        let texts = [name(&snapshot), reason];
        fixture.assert_fails(&format!("backup restore $URL --output new.db {keys}"), &texts);
        fixture.assert_exits(2, &format!("backup verify $URL {keys}"), &texts);
    }
    let key = format!("--restore-identity-file={}", fixture.dir.join("backup.key").display());
    let server = fixture.plain("new").with_flags(&[&fixture.restore_flag(), &key]).start();
    assert_eq!(fixture.on(&server, "get k5"), "k5\nplain-text-value\n");

    let go = reference.program("3.7", "etcd");
    let path =
        format!("{}:{}:/bin", go.parent().unwrap().display(), keygen.parent().unwrap().display());
    let env = [("PATH", path.as_str()), ("SNAPSHOT", snapshot.to_str().unwrap())];
    fixture.run_documented("docs/reference/backup-format.md", "Snapshots", &env);
    let server = fixture.plain("restored.etcd").with_binary(&go).start();
    assert_eq!(fixture.on(&server, "get first"), "first\nsecret\n");
}
