//! Tests settings that Go etcd 3.7 refuses or misreads, and what a starting member tells systemd.

use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;

#[test]
fn variable_may_repeat_the_value_of_its_flag() {
    let dir = TempDir::new("repeated-setting");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    launch.env.insert("ETCD_DATA_DIR".into(), dir.join("data").display().to_string());
    launch.env.insert("ETCD_SCRUB_INTERVAL".into(), "120s".into());

    launch.with_flags(&["--scrub-interval=2m"]).start();
}
