//! Upgrades from each release: the programs open the data directory and the backups that it wrote.
//!
//! `testdata/record-release` has recorded them. The archive holds the directory `data` of a member
//! that was killed, its backup `plain`, and the backup `sealed` of another member, with its keys.
//! A failure means that an upgrade would break, so never record the files of a release again.

use crate::tools::{Etcdctl, wait_until};
use api::pb::oxetcdpb::{LimitsRequest, LimitsResponse};
use oxetcd_e2e::http;
use oxetcd_e2e::paths::{oxetcd_binary, source};
use oxetcd_e2e::process::{Launch, Server, stdout_of};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use serde_json::{Value, json};
use std::fs;
use std::process::Command;

/// What the files of one release hold.
struct Release {
    dir: &'static str,
    /// The hash of the member and of `plain` at revision 7, which is their last.
    hash: u32,
    /// The hash of `sealed` at revision 7. Its lease has another ID than that in `plain`.
    sealed_hash: u32,
    digest: u64,
    lineage: u64,
    /// The first name of the timeline in `plain`.
    timeline: &'static str,
    /// The age of the only sample in `revision.ages`.
    sampled_age_ms: u64,
}

const V0_1_0: Release = Release {
    dir: "testing/e2e/testdata/v0.1.0",
    hash: 539_861_362,
    sealed_hash: 2_052_499_140,
    digest: 536_847_370_811_799_968,
    lineage: 0x1_c23a_f5b9,
    timeline: "0001-cdf818194e3a8c32-44ff1f7d",
    sampled_age_ms: 12_300,
};

const V0_2_0: Release = Release {
    dir: "testing/e2e/testdata/v0.2.0",
    hash: 3_856_761_622,
    sealed_hash: 2_743_213_239,
    digest: 1_438_065_222_499_198_056,
    lineage: 5_440_537_904,
    timeline: "term2-cdf818194e3a8c32-44480530",
    sampled_age_ms: 12_601,
};

const RELEASES: [Release; 2] = [V0_1_0, V0_2_0];

const KEYS: &str = "color\nblue\nleased\nyes\n";
/// The record after which 0.1.0 neither uploads nor restores.
const BARRIER: &str = "4294967295-ffffffffffffffff-ffffffff_promoted_4294967295_4294967295";
const SAMPLED_REVISION: i64 = 5;
/// The hash that all backups have at revision 5, which a restore reaches through a change file.
const HASH_AT_5: u32 = 2_025_966_678;

/// The extracted files of a release.
struct Files(TempDir);

impl Files {
    fn extract(release: &Release) -> Files {
        println!("extracting {}", release.dir);
        let dir = TempDir::for_cluster("formats");
        let archive = source(release.dir).join("files.tar.gz");
        stdout_of(Command::new("tar").arg("-xzmf").arg(archive).arg("-C").arg(dir.path()));
        Files(dir)
    }

    fn path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.join(name)).unwrap()
    }

    fn start(&self, data_dir: &str, flags: &[&str]) -> (Server, Etcdctl) {
        let server =
            Launch::new(&oxetcd_binary(), &self.0.join(data_dir)).with_flags(flags).start();
        let etcdctl = Etcdctl::new(&server.client_url());
        (server, etcdctl)
    }

    /// Runs `etcdctl backup COMMAND` on the backup `name`, and returns its JSON output.
    fn backup(&self, command: &str, name: &str, flags: &str) -> Value {
        let line = format!("backup {command} file://{} {flags} -w json", self.path(name));
        serde_json::from_str(&Etcdctl::new("unused:2379").ok(&line)).unwrap()
    }
}

fn hash_kv(etcdctl: &Etcdctl) -> Value {
    let hashes: Value = serde_json::from_str(&etcdctl.ok("endpoint hashkv -w json")).unwrap();
    hashes[0]["HashKV"]["hash"].clone()
}

#[track_caller]
fn assert_has_the_data(etcdctl: &Etcdctl) {
    assert_eq!(etcdctl.ok("get a z"), KEYS);
    assert_eq!(etcdctl.ok("user get alice"), "User: alice\nRoles: reader\n");
    assert!(etcdctl.ok("lease list").starts_with("found 1 leases"));
}

#[test]
fn member_starts_with_its_data_and_its_history() {
    for release in RELEASES {
        let files = Files::extract(&release);
        let (server, etcdctl) = files.start("data", &[]);

        assert_has_the_data(&etcdctl);
        assert_eq!(hash_kv(&etcdctl), release.hash);

        let peer_url = server.launch().peer_url();
        let (_, body) = http::get(peer_url.trim_start_matches("http://"), "/oxetcd/v1/status");
        let status: Value = serde_json::from_str(&body).unwrap();
        let digests = status["running"]["digests"].as_object().unwrap();
        assert!(digests.values().any(|digest| *digest == release.digest), "{body}");

        // A provenance that was set aside has no lineage, and a backend with another stamp is a
        // copy.
        let provenance = &status["running"]["provenance"];
        assert_eq!(provenance["lineage"], release.lineage);
        assert_eq!(provenance["copied_at"], 0);
        assert_eq!(provenance["vote_floor"], json!({"term": 0, "index": 0}));
    }
}

#[test]
fn revisions_keep_their_ages() {
    for release in RELEASES {
        let files = Files::extract(&release);
        let name = "data/member/revision.ages";
        let recorded = files.read(name);

        let _running = files.start("data", &["--auto-compaction-retention=1h"]);
        let saved =
            wait_until("new ages", || Some(files.read(name)).filter(|text| *text != recorded));

        let ages: Value = serde_json::from_str(saved.lines().next().unwrap()).unwrap();
        assert_eq!(ages["samples"][0]["revision"], SAMPLED_REVISION);
        assert!(ages["samples"][0]["age_ms"].as_u64().unwrap() >= release.sampled_age_ms, "{ages}");
    }
}

#[test]
fn plain_and_encrypted_backups_are_restored() {
    for release in RELEASES {
        let files = Files::extract(&release);
        let identity = files.path("identity");
        let keys = format!("--identity-file {identity} --auth-key-file {}", files.path("secret"));

        for (name, keys, hash) in
            [("plain", "", release.hash), ("sealed", keys.as_str(), release.sealed_hash)]
        {
            assert_eq!(files.backup("verify", name, &format!("{keys} --to 5"))["hash"], HASH_AT_5);

            let data_dir = format!("{name}.etcd");
            let flags = format!("{keys} --keep-revision --data-dir {}", files.path(&data_dir));
            Etcdctl::new("unused:2379")
                .ok(&format!("backup restore file://{} {flags}", files.path(name)));

            let (_server, etcdctl) = files.start(&data_dir, &[]);
            assert_has_the_data(&etcdctl);
            assert_eq!(hash_kv(&etcdctl), hash, "{name}");
        }
    }
}

#[test]
fn upgraded_member_continues_its_backup_and_locks_out_0_1_0() {
    for release in RELEASES {
        let files = Files::extract(&release);
        let url = format!("--backup-url=file://{}", files.path("plain"));
        let (_server, etcdctl) = files.start("data", &[&url, "--backup-interval=100ms"]);
        etcdctl.ok("put color yellow");

        let timelines = wait_until("the upload of revision 8", || {
            let timelines = files.backup("list", "plain", "");
            let newest_window = timelines[0]["restorable"].as_array()?.last()?;
            (newest_window["to"]["revision"] == 8).then_some(timelines)
        });

        assert_eq!(timelines.as_array().unwrap().len(), 1, "{timelines}");
        assert_eq!(files.backup("verify", "plain", "")["hash"], hash_kv(&etcdctl));
        let flags = format!("--timeline {} --to 5", release.timeline);
        let earlier = files.backup("verify", "plain", &flags);
        assert_eq!(earlier["hash"], HASH_AT_5);
        wait_until("the barrier", || {
            files.0.join("plain/control").join(BARRIER).exists().then_some(())
        });
    }
}

/// The fingerprint covers every field of every limit. The doctor compares it between members.
#[tokio::test]
async fn limits_file_keeps_its_meaning_and_its_fingerprint() {
    const FINGERPRINT: u32 = 3_214_766_008;

    let flag = format!("--limits-file={}", source(V0_1_0.dir).join("limits.yaml").display());
    let dir = TempDir::new("formats");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[&flag]).start();

    let wire = Wire::retrying(&server.client_url());
    let response: Result<LimitsResponse, _> =
        wire.unary("/oxetcdpb.Usage/Limits", &LimitsRequest::default()).await;

    assert_eq!(response.unwrap().fingerprint, FINGERPRINT);
}
