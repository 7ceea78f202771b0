//! Tests a cluster of one Go etcd member and one member built from oxetcd's transport and raft core. The Go member leads first, then transfers leadership. Requires `OXETCD_REFERENCE` (see CONTRIBUTING.md).
//!
//! This test is not in the black-box test crate, because that crate only runs whole processes.

mod go;
mod ours;

use api::raft::{EntryKind, MessageType as T};
use go::{Go, Reference};
use ours::Ours;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(120);

/// Polls until `done` returns true, and panics on timeout.
fn until(what: &str, mut done: impl FnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !done() {
        assert!(Instant::now() < end, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns whether the Rust member has applied an entry that contains `needle`.
fn applied(ours: &Ours, needle: &str) -> bool {
    let entries = ours.applied.lock();
    entries
        .iter()
        .any(|e| e.kind == EntryKind::Normal && e.data.windows(needle.len()).any(|window| window == needle.as_bytes()))
}

fn followed_then_led(version: &str) {
    let Some(reference) = Reference::find() else { return };
    let ours = Ours::bind();
    let go = Go::start(&reference, version, &ours.url());
    ours.start(&go.peer_url);
    until("the Go member serves", || go.log().contains("ready to serve client requests"));

    // The Go member leads. The Rust member votes and acknowledges entries over streams.
    go.ctl(&["put", "followed", "value-1"]);
    until("the Rust member applies the put", || applied(&ours, "value-1"));
    assert_eq!(go.ctl(&["get", "followed", "--print-value-only"]), "value-1\n");
    let big = "v".repeat(100_000);
    go.ctl(&["put", "big", &big]);
    until("the Rust member applies the large put", || applied(&ours, &big));
    until("appends and heartbeats arrive on streams", || ours.streamed(T::MsgApp) && ours.streamed(T::MsgHeartbeat));
    assert!(ours.transport().active_since(go.id(&ours)).is_some());

    // The Rust member leads. The Go member forwards proposals and reads to it.
    go.ctl(&["move-leader", &format!("{:x}", ours.id(&go.peer_url))]);
    until("the Rust member is the leader", || ours.leads());
    for n in 0..50 {
        go.ctl(&["put", &format!("led-{n}"), &format!("value-led-{n}")]);
    }
    until("the Rust leader applies the last put", || applied(&ours, "value-led-49"));
    assert_eq!(go.ctl(&["get", "led-", "--prefix", "--print-value-only"]).lines().count(), 50);
    until("forwarded proposals and reads arrive on streams", || ours.streamed(T::MsgProp) && ours.streamed(T::MsgReadIndex));

    // The Go member also queries the Rust member's version and member list. Check that no exchange caused an error.
    let log = go.log();
    for bad in [r#""level":"panic""#, r#""level":"fatal""#, "permanently removed", "request sent was ignored"] {
        assert!(!log.contains(bad), "{bad} in the log of the Go member:\n{log}");
    }
    assert!(!ours.was_removed());
    println!(
        "Go etcd {version}: the Rust member applied {} entries and received {} bytes",
        ours.applied.lock().len(),
        ours.received_bytes()
    );
}

#[test]
fn go_3_7_accepts_our_votes_acknowledgements_and_leadership() {
    followed_then_led("3.7");
}

#[test]
fn go_3_6_accepts_our_votes_acknowledgements_and_leadership() {
    followed_then_led("3.6");
}
