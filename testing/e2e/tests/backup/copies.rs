//! Copies, rehearsals and other clusters that use production's backup URL.

use super::{Fixture, all_keys, expect_log, metric, now, wait_until_healthy};
use crate::tools::wait_until;
use oxetcd_e2e::process::Server;
use oxetcd_e2e::temp::copy_dir;
use rustix::process::Signal;
use std::fs;

const CONFLICT: &str = "also has another cluster's backup";
const DROPPED: &str = "was promoted, so this one is not backed up";

impl Fixture {
    /// Returns the role of each timeline, sorted.
    fn roles(&self) -> Vec<String> {
        let role = |timeline: &serde_json::Value| timeline["role"].as_str().unwrap().to_owned();
        let mut roles: Vec<String> = self.timelines().iter().map(role).collect();
        roles.sort();
        roles
    }

    /// Returns the name of the timeline that has the latest state.
    fn current(&self) -> String {
        let current = self.timelines().into_iter().find(|timeline| timeline["role"] == "current");
        current.unwrap()["timeline"].as_str().unwrap().to_owned()
    }

    /// Returns the name of the timeline whose last state has this value of the key `k`.
    fn timeline_with(&self, value: &str) -> String {
        let timelines = self.timelines();
        let mut names = timelines.iter().map(|timeline| timeline["timeline"].as_str().unwrap());
        let has_value = |name: &&str| self.restored_value(&format!("--timeline {name}")) == value;
        names.find(has_value).unwrap().to_owned()
    }

    /// Waits until restores refuse to choose, and each cluster has uploaded its changes and knows.
    fn expect_conflict(&self, servers: &[&Server]) {
        for server in servers {
            expect_log(server, CONFLICT);
            wait_until("the conflict", || {
                let is_reported = metric(server, "oxetcd_backup_conflict") == 1.0
                    && metric(server, "oxetcd_backup_age_seconds") > 0.0;
                is_reported.then_some(())
            });

            // The other cluster can be at the same revision, so only the value tells them apart.
            let revision = self.revision(server);
            let value = self.on(server, "get k --print-value-only");
            let is_uploaded = |timeline: &serde_json::Value| {
                let flag = format!("--timeline {}", timeline["timeline"].as_str().unwrap());
                timeline["restorable"][0]["to"]["revision"] == revision
                    && self.restored_value(&flag) == value.trim()
            };
            wait_until("the upload", || self.timelines().into_iter().find(is_uploaded));
        }

        assert_eq!(self.roles(), ["rival", "rival"]);
        self.assert_fails("backup verify $URL", &["several clusters"]);
    }

    /// Starts the member `name`, sets `k` to its name, and waits until that is backed up.
    fn start_and_write(&self, name: &str, flags: &[&str]) -> Server {
        let server = self.member(name).with_flags(flags).start();
        self.on(&server, &format!("put k {name}"));

        wait_until_healthy(self, &server);
        server
    }
}

#[test]
fn frozen_member_that_resumes_beside_its_copy_is_a_rival() {
    let fixture = Fixture::local();
    let frozen = fixture.start_and_write("frozen", &[]);
    frozen.pause();
    copy_dir(&fixture.dir.join("frozen"), &fixture.dir.join("copy")).unwrap();
    let copy = fixture.start_and_write("copy", &[]);

    frozen.signal(Signal::CONT);
    fixture.on(&frozen, "put k resumed");
    fixture.on(&frozen, "put other key");
    fixture.expect_conflict(&[&frozen, &copy]);

    let resumed = fixture.timeline_with("resumed");
    let promoted = fixture.try_etcdctl(&format!("backup promote $URL {resumed}"));
    assert!(promoted.err.contains("It drops timeline "), "{promoted:?}");
    wait_until_healthy(&fixture, &frozen);
    assert_eq!(fixture.restored_value(""), "resumed");

    // The copy does not take over when the other is gone, not even after a restart.
    expect_log(&copy, DROPPED);
    frozen.kill();
    copy.kill();
    expect_log(&fixture.member("copy").start(), DROPPED);
    assert_eq!(fixture.restored_value(""), "resumed");
}

#[test]
fn cluster_that_was_restored_beside_a_running_one_is_backed_up() {
    let fixture = Fixture::local();
    let old = fixture.start_and_write("old", &[]);

    let new = fixture.member("new").with_flags(&[&fixture.restore_flag()]).start();
    fixture.on(&new, "put k new");
    fixture.expect_conflict(&[&old, &new]);
    let doctor = fixture.try_etcdctl(&format!("--endpoints={} check doctor", new.client_url()));
    assert!(doctor.out.contains(" backup promote"), "{doctor:?}");
    old.stop();
    new.stop();

    let name = fixture.timeline_with("new");
    fixture.assert_fails(&format!("backup delete $URL {name}"), &["promote another one first"]);
    fixture.etcdctl(&format!("backup promote $URL {name}"));
    assert_eq!(fixture.restored_value(""), "new");

    let retired = fixture.timeline_with("old");
    fixture.etcdctl(&format!("backup promote $URL {retired}"));
    assert_eq!(fixture.restored_value(""), "old");
    fixture.assert_fails(&format!("backup list $URL/changes/{name}"), &["points into a timeline"]);
}

#[test]
fn running_cluster_whose_timeline_was_deleted_by_mistake_can_be_promoted() {
    let fixture = Fixture::local();
    fixture.start_and_write("stray", &[]).stop();
    let stray = fixture.current();
    let production = fixture.member("production").start();
    fixture.on(&production, "put k production");
    fixture.expect_conflict(&[&production]);
    let name = fixture.timeline_with("production");

    fixture.etcdctl(&format!("backup promote $URL {stray}"));
    expect_log(&production, DROPPED);
    fixture.etcdctl(&format!("backup delete $URL {name}"));

    wait_until("a new snapshot", || (fixture.roles() == ["current", "retired"]).then_some(()));
    fixture.etcdctl(&format!("backup promote $URL {name}"));
    wait_until_healthy(&fixture, &production);
    assert_eq!(fixture.restored_value(""), "production");
}

#[test]
fn member_does_not_start_empty_after_a_killed_restore() {
    let fixture = Fixture::local();
    fs::create_dir_all(fixture.dir.join("data/restore.tmp")).unwrap();

    let failure = fixture.plain("data").try_start().unwrap_err();

    assert!(failure.log.contains("has not finished; run it again"), "{}", failure.log);
}

#[test]
fn copy_that_ran_during_downtime_becomes_a_rival() {
    let fixture = Fixture::local();
    fixture.start_and_write("production", &[]).stop();
    copy_dir(&fixture.dir.join("production"), &fixture.dir.join("copy")).unwrap();
    fixture.start_and_write("copy", &[]).stop();

    let production = fixture.member("production").start();
    fixture.expect_conflict(&[&production]);

    fixture.etcdctl(&format!("backup promote $URL {}", fixture.timeline_with("production")));
    wait_until_healthy(&fixture, &production);
    assert_eq!(fixture.restored_value(""), "production");
}

#[test]
fn moved_data_directory_continues_the_backup_without_a_gap() {
    let fixture = Fixture::local();
    fixture.start_and_write("old", &[]).stop();
    let downtime = now();
    let earlier_name = fixture.current();
    copy_dir(&fixture.dir.join("old"), &fixture.dir.join("new")).unwrap();

    let _server = fixture.start_and_write("new", &[]);

    assert_eq!(fixture.roles(), ["current"]);
    assert_eq!(fixture.objects("snapshots").len(), 1);
    assert_eq!(fixture.restored_value(""), "new");
    assert_eq!(fixture.restored_value(&format!("--timeline {earlier_name}")), "new");
    assert_eq!(fixture.restored_value(&format!("--to {downtime}")), "old");
}

#[test]
fn forced_cluster_follows_the_one_that_it_came_from() {
    let fixture = Fixture::local();
    fixture.start_and_write("data", &[]).kill();

    let forced = fixture.member("data").with_flags(&["--force-new-cluster"]).start();
    fixture.on(&forced, "put k forced");

    wait_until_healthy(&fixture, &forced);
    assert_eq!(fixture.restored_value(""), "forced");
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

    let uncovered = now();
    let new = fixture.member("new").with_flags(&[&fixture.restore_flag()]).start();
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
fn last_state_before_a_restore_stays_until_it_is_deleted() {
    let fixture = Fixture::local();
    let production = fixture.start_and_write("production", &[]);
    fixture.on(&production, "put k last");
    production.stop();
    let name = fixture.current();

    let restore = fixture.restore_flag();
    let expiry = ["--backup-snapshot-interval=1s", "--backup-retention=1s"];
    let copy = fixture.start_and_write("copy", &[&restore, "--restore-to=2", expiry[0], expiry[1]]);
    wait_until("retention to run", || {
        fixture.on(&copy, "put k copy");
        copy.log().contains("deleted expired backup objects").then_some(())
    });
    copy.stop();
    assert_eq!(fixture.roles(), ["current", "superseded"]);
    assert_eq!(fixture.restored_value(&format!("--timeline {name}")), "last");

    let delete = format!("backup delete $URL {name}");
    let mut snapshots = fixture.objects("snapshots");
    snapshots.retain(|path| !path.to_string_lossy().contains(&name));
    let aside =
        |path: &std::path::Path| fixture.dir.join(&path.file_name().unwrap().to_string_lossy());
    snapshots.iter().for_each(|path| std::fs::rename(path, aside(path)).unwrap());
    fixture.assert_fails(&delete, &["cannot be restored"]);
    snapshots.iter().for_each(|path| std::fs::rename(aside(path), path).unwrap());

    fixture.etcdctl(&delete);
    assert_eq!(fixture.roles(), ["current"]);
    assert!(!fixture.dir.join("store/changes").join(name).exists());
    assert_eq!(fixture.restored_value(""), "copy");
}

#[test]
fn forgotten_restore_point_does_not_drop_later_writes() {
    let fixture = Fixture::local();
    let old = fixture.start_and_write("old", &[]);
    fixture.on(&old, "put k mistake");
    old.stop();
    let flags = [&fixture.restore_flag(), "--restore-to=2"];
    fixture.start_and_write("first", &flags).kill();

    let failure = fixture.member("second").with_flags(&flags).try_start().unwrap_err();

    assert!(failure.log.contains("remove --restore-to"), "{}", failure.log);
    assert_eq!(fixture.restored_value(""), "first");
}

#[test]
fn forgotten_timeline_does_not_drop_later_writes_after_its_cluster_has_gone_on() {
    let fixture = Fixture::local();
    fixture.start_and_write("old", &[]).stop();
    let flags = [fixture.restore_flag(), format!("--restore-timeline={}", fixture.current())];
    let flags = flags.each_ref().map(String::as_str);
    fixture.start_and_write("first", &flags).stop();

    let old = fixture.member("old").start();
    fixture.on(&old, "put k later");
    fixture.expect_conflict(&[&old]);
    old.stop();
    fixture.etcdctl(&format!("backup promote $URL {}", fixture.timeline_with("first")));

    let failure = fixture.member("second").with_flags(&flags).try_start().unwrap_err();
    assert!(failure.log.contains("already restored to a state of"), "{}", failure.log);
}

#[test]
fn skipped_restore_is_logged() {
    let fixture = Fixture::local();
    fixture.start_and_write("data", &[]).stop();

    let server =
        fixture.member("data").with_flags(&[&fixture.restore_flag(), "--restore-to=1"]).start();

    expect_log(&server, "not restoring the backup, because this member already has data");
}
