//! Copies, rehearsals and other clusters that use production's backup URL.

use super::{Fixture, all_keys, expect_log, metric, now};
use crate::tools::wait_until;
use oxetcd_e2e::process::Server;
use oxetcd_e2e::temp::copy_dir;
use std::fs;

const SILENCED: &str = "belongs to another cluster, so this one is not backed up";

impl Fixture {
    /// Returns the role of each timeline, oldest first.
    fn roles(&self) -> Vec<String> {
        let timelines = self.timelines();
        timelines.iter().map(|timeline| timeline["role"].as_str().unwrap().to_owned()).collect()
    }

    /// Promotes the timeline at this `index`.
    fn promote(&self, index: usize) {
        let timeline = self.timelines().remove(index);
        self.etcdctl(&format!("backup promote $URL {}", timeline["timeline"].as_str().unwrap()));
    }

    /// Returns the value of the key `k` after a restore with `flags`.
    fn restored_value(&self, flags: &str) -> String {
        self.on(&self.inspect(flags), "get k --print-value-only").trim().to_owned()
    }

    /// Starts the member `name`, sets `k` to its name, and waits until that is backed up.
    fn start_and_write(&self, name: &str, flags: &[&str]) -> Server {
        let server = self.member(name).with_flags(flags).start();
        self.on(&server, &format!("put k {name}"));

        wait_until_healthy(self, &server);
        server
    }
}

fn wait_until_healthy(fixture: &Fixture, server: &Server) {
    let revision = fixture.revision(server) as f64;
    wait_until("a healthy backup", || {
        let is_healthy = metric(server, "oxetcd_backup_restorable_revision") == revision
            && metric(server, "oxetcd_backup_age_seconds") == 0.0;
        is_healthy.then_some(())
    });
}

#[test]
fn copy_of_a_running_member_uploads_nothing() {
    let fixture = Fixture::local();
    let mut launch = fixture.member("production");
    fixture.start_and_write("production", &[]).stop();
    copy_dir(&launch.data_dir, &fixture.dir.join("copy")).unwrap();
    let production = launch.start();
    wait_until_healthy(&fixture, &production);

    let mut copy_launch = fixture.member("copy");
    let copy = copy_launch.start();
    fixture.on(&copy, "put k copy");
    assert_eq!(fixture.restored_value(""), "production");

    expect_log(&copy, SILENCED);
    assert_eq!(fixture.roles(), ["current", "refused"]);
    assert!(metric(&copy, "oxetcd_backup_age_seconds") > 0.0);
    fixture.on(&production, "put k later");
    wait_until_healthy(&fixture, &production);
    assert_eq!(fixture.restored_value(""), "later");

    // The copy does not take over when production is gone, not even after a restart.
    production.kill();
    copy.kill();
    expect_log(&copy_launch.start(), SILENCED);
    assert_eq!(fixture.restored_value(""), "later");
}

#[test]
fn refused_rehearsal_does_not_take_over_when_it_is_forced() {
    let fixture = Fixture::local();
    let production = fixture.start_and_write("production", &[]);
    let rehearsal = fixture.member("rehearsal").with_flags(&[&fixture.restore_flag()]).start();
    expect_log(&rehearsal, SILENCED);
    rehearsal.stop();
    production.kill();

    let forced = fixture.member("rehearsal").with_flags(&["--force-new-cluster"]).start();

    expect_log(&forced, "also has another cluster's backup");
}

#[test]
fn member_does_not_start_empty_after_a_killed_restore() {
    let fixture = Fixture::local();
    fs::create_dir_all(fixture.dir.join("data/restore.tmp")).unwrap();

    let failure = fixture.plain("data").try_start().unwrap_err();

    assert!(failure.log.contains("has not finished; run it again"), "{}", failure.log);
}

#[test]
fn rehearsal_supersedes_an_idle_cluster_only_if_it_is_promoted() {
    let fixture = Fixture::local();
    let production = fixture.start_and_write("production", &[]);

    let rehearsal = fixture.member("rehearsal").with_flags(&[&fixture.restore_flag()]).start();
    fixture.on(&rehearsal, "put k rehearsal");
    expect_log(&rehearsal, SILENCED);
    assert_eq!(fixture.restored_value(""), "production");
    let doctor =
        fixture.try_etcdctl(&format!("--endpoints={} check doctor", rehearsal.client_url()));
    assert!(doctor.out.contains(" backup promote"), "{doctor:?}");

    fixture.promote(1);
    wait_until_healthy(&fixture, &rehearsal);
    expect_log(&production, SILENCED);
    assert_eq!(fixture.restored_value(""), "rehearsal");

    let name = fixture.timelines()[0]["timeline"].as_str().unwrap().to_owned();
    assert_eq!(fixture.restored_value(&format!("--timeline {name}")), "production");
    fixture.assert_fails(&format!("backup list $URL/{name}"), &["points into a timeline"]);
}

#[test]
fn copy_that_ran_during_downtime_becomes_a_rival() {
    let fixture = Fixture::local();
    fixture.start_and_write("production", &[]).stop();
    copy_dir(&fixture.dir.join("production"), &fixture.dir.join("copy")).unwrap();
    fixture.start_and_write("copy", &[]).stop();

    let production = fixture.member("production").start();
    expect_log(&production, "also has another cluster's backup");
    wait_until("the conflict", || (fixture.roles() == ["rival", "rival"]).then_some(()));
    assert_eq!(metric(&production, "oxetcd_backup_conflict"), 1.0);
    fixture.assert_fails("backup verify $URL", &["several clusters"]);

    fixture.promote(0);
    wait_until_healthy(&fixture, &production);
    assert_eq!(fixture.restored_value(""), "production");
}

#[test]
fn moved_data_directory_continues_the_backup_without_a_gap() {
    let fixture = Fixture::local();
    fixture.start_and_write("old", &[]).stop();
    let downtime = now();
    copy_dir(&fixture.dir.join("old"), &fixture.dir.join("new")).unwrap();

    let _server = fixture.start_and_write("new", &[]);

    assert_eq!(fixture.roles(), ["superseded", "current"]);
    assert_eq!(fixture.restored_value(""), "new");
    assert_eq!(fixture.restored_value(&format!("--to {downtime}")), "old");
}

#[tokio::test]
async fn time_between_two_timelines_is_refused() {
    let fixture = Fixture::local();
    let old = fixture.member("old").start();
    fixture.sync(&old);
    fixture.on(&old, "put k early");
    let covered = now();
    fixture.on(&old, "put k old");
    old.stop();

    let new = fixture.member("new").with_flags(&[&fixture.restore_flag()]).start();
    let uncovered = now();
    fixture.on(&new, "put k new");
    wait_until_healthy(&fixture, &new);
    assert!(fixture.revision(&new) < 100_000_000_000_000);

    let endpoints = format!("--endpoints={}", new.client_url());
    for line in
        ["backup verify $URL".to_owned(), format!("{endpoints} backup restore-prefix $URL k")]
    {
        for time in [&uncovered, "2100-01-01T00:00:00Z"] {
            let texts = ["does not cover", "restorable ranges are from revision"];
            fixture.assert_fails(&format!("{line} --to {time}"), &texts);
        }
    }
    assert_eq!(all_keys(&new, 0).await[0].value, "new");

    let output =
        fixture.try_etcdctl(&format!("{endpoints} backup restore-prefix $URL k --to {covered}"));
    assert!(output.err.starts_with("Using revision 2 "), "{output:?}");
    assert_eq!(all_keys(&new, 0).await[0].value, "early");
}

#[test]
fn superseded_timeline_expires() {
    let fixture = Fixture::local();
    fixture.start_and_write("old", &[]).stop();
    let old = fixture.timelines()[0]["timeline"].as_str().unwrap().to_owned();

    let _new = fixture.start_and_write("new", &[&fixture.restore_flag(), "--backup-retention=1s"]);

    wait_until("the old timeline to go", || (fixture.roles() == ["current"]).then_some(()));
    for kind in ["snapshots", "changes", "marks"] {
        // An upload that the stop has interrupted leaves a partial file, which stays for an hour.
        let directory = fixture.dir.join("store").join(&old).join(kind);
        for file in fs::read_dir(directory).into_iter().flatten() {
            let name = file.unwrap().file_name();
            assert!(name.to_string_lossy().contains('#'), "{name:?} was not deleted");
        }
    }
    assert_eq!(fixture.restored_value(""), "new");
}

#[test]
fn skipped_restore_is_logged() {
    let fixture = Fixture::local();
    fixture.start_and_write("data", &[]).stop();

    let server =
        fixture.member("data").with_flags(&[&fixture.restore_flag(), "--restore-to=1"]).start();

    expect_log(&server, "not restoring the backup, because this member already has data");
}
