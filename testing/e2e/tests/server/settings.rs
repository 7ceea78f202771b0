//! Tests settings that Go etcd 3.7 refuses or misreads, and what a starting member tells systemd.

use oxetcd_e2e::cluster;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, text};
use oxetcd_e2e::temp::TempDir;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn variable_may_repeat_the_value_of_its_flag() {
    let dir = TempDir::new("repeated-setting");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    launch.env.insert("ETCD_DATA_DIR".into(), dir.join("data").display().to_string());
    launch.env.insert("ETCD_SCRUB_INTERVAL".into(), "120s".into());

    launch.with_flags(&["--scrub-interval=2m"]).start();
}

#[test]
fn duration_without_a_unit_is_ignored_with_a_warning() {
    let dir = TempDir::new("duration-unit");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let settings = format!(
        "data-dir: {data}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\n\
         listen-peer-urls: {peer}\nwarning-apply-duration: 20\n",
        data = launch.data_dir.display(),
        client = launch.client_url(),
        peer = launch.peer_url(),
    );
    std::fs::write(dir.join("etcd.yml"), settings).unwrap();
    launch.bare = true;
    launch.flags = vec![format!("--config-file={}", dir.join("etcd.yml").display())];

    let server = launch.spawn();

    assert!(server.wait_for_log("ready to serve client requests", TIMEOUT), "{}", server.log());
    assert!(server.log().contains("ignoring a duration without a unit"), "{}", server.log());
}

#[test]
fn member_that_waits_for_a_quorum_tells_systemd() {
    let dir = TempDir::new("notify-waiting");
    let socket = UnixDatagram::bind(dir.join("notify")).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let wait_for = |expected: &str| loop {
        let mut buffer = [0; 256];
        let length = socket.recv(&mut buffer).unwrap();
        let message = text(&buffer[..length]);
        if message.contains(expected) {
            break message;
        }
        assert!(!message.starts_with("READY=1"), "the member is ready without a quorum");
    };

    let mut launches = cluster::plan(&oxetcd_binary(), dir.path(), 2);
    launches[0].env.insert("NOTIFY_SOCKET".into(), dir.join("notify").display().to_string());

    // Store enough data for reading it to count as progress.
    let servers = [launches[0].spawn(), launches[1].spawn()];
    wait_for("READY=1");
    let address = launches[0].client_url().replace("http://", "");
    let put = format!(r#"{{"key": "AAAA", "value": "{}"}}"#, "A".repeat(1 << 20));
    for _ in 0..3 {
        assert_eq!(oxetcd_e2e::web::send(&address, "POST", "/v3/kv/put", &[], &put).status, 200);
    }
    drop(servers);

    launches[0].flags.push("--scrub-interval=1s".into());
    let _first = launches[0].spawn();
    if !wait_for("EXTEND_TIMEOUT_USEC=").contains("STATUS=Waiting") {
        // The report that ends a slow boot may extend the timeout once more.
        wait_for("STATUS=Waiting");
    }

    // The machine's boot would never finish if the wait or the scrubs extended the timeout.
    for _ in 0..4 {
        assert!(!wait_for("STATUS=Waiting for a quorum").contains("EXTEND_TIMEOUT_USEC="));
    }

    let _second = launches[1].spawn();
    wait_for("READY=1");
}
