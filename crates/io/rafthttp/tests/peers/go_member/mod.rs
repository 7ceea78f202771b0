//! Tests a cluster of one Go etcd member and one member built from oxetcd's transport and raft
//! core. The Go member leads first, then transfers leadership. Requires `OXETCD_REFERENCE` (see
//! CONTRIBUTING.md).
//!
//! This test is not in the black-box test crate, because that crate only runs whole processes.

mod go;
mod rust_member;

use api::MemberId;
use api::raft::{EntryKind, MessageType as T};
use go::GoMember;
use oxetcd_e2e::paths::go_etcd;
use rust_member::RustMember;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Polls until `done` returns true, and panics on timeout.
fn wait_until(description: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !done() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns whether the Rust member has applied an entry that contains `needle`.
fn applied(rust: &RustMember, needle: &str) -> bool {
    let entries = rust.applied.lock();
    entries.iter().any(|e| {
        e.kind == EntryKind::Normal
            && e.data.windows(needle.len()).any(|window| window == needle.as_bytes())
    })
}

fn follow_then_lead(version: &str) {
    let Some(etcd) = go_etcd(version) else { return };
    let rust = RustMember::bind();
    let go = GoMember::start(&etcd, version, &rust.url());
    rust.start(&go.peer_url);
    wait_until("the Go member serves", || go.log().contains("ready to serve client requests"));

    // The Go member leads. The Rust member votes and acknowledges entries over streams.
    go.ctl(&["put", "followed", "value-1"]);
    wait_until("the Rust member applies the put", || applied(&rust, "value-1"));
    assert_eq!(go.ctl(&["get", "followed", "--print-value-only"]), "value-1\n");

    let big = "v".repeat(100_000);
    go.ctl(&["put", "big", &big]);
    wait_until("the Rust member applies the large put", || applied(&rust, &big));

    wait_until("appends and heartbeats arrive on streams", || {
        rust.streamed(T::MsgApp) && rust.streamed(T::MsgHeartbeat)
    });
    assert!(rust.transport().active_since(MemberId(go.id(&rust))).is_some());

    // The Rust member leads. The Go member forwards proposals and reads to it.
    go.ctl(&["move-leader", &format!("{:x}", rust.id(&go.peer_url))]);
    wait_until("the Rust member is the leader", || rust.is_leader());
    for n in 0..50 {
        go.ctl(&["put", &format!("led-{n}"), &format!("value-led-{n}")]);
    }
    wait_until("the Rust leader applies the last put", || applied(&rust, "value-led-49"));
    assert_eq!(go.ctl(&["get", "led-", "--prefix", "--print-value-only"]).lines().count(), 50);
    wait_until("forwarded proposals and reads arrive on streams", || {
        rust.streamed(T::MsgProp) && rust.streamed(T::MsgReadIndex)
    });

    // The Go member also queries the Rust member's version and member list. Check that no exchange
    // caused an error.
    let log = go.log();
    for bad in [
        r#""level":"panic""#,
        r#""level":"fatal""#,
        "permanently removed",
        "request sent was ignored",
    ] {
        assert!(!log.contains(bad), "{bad} in the log of the Go member:\n{log}");
    }
    assert!(!rust.was_removed());
    println!(
        "Go etcd {version}: the Rust member applied {} entries and received {} bytes",
        rust.applied.lock().len(),
        rust.received_bytes()
    );
}

#[test]
fn interoperates_with_go_3_7_as_follower_and_leader() {
    follow_then_lead("3.7");
}

#[test]
fn interoperates_with_go_3_6_as_follower_and_leader() {
    follow_then_lead("3.6");
}
