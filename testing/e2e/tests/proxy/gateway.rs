//! Tests `etcd gateway`, which forwards raw TCP to members and skips failed members until they
//! recover. If `OXETCD_REFERENCE` is set, messages and exit codes are compared with Go etcd's.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Proxy, assert_output_matches_go, free_ports};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

fn gateway(flags: &[&str]) -> Proxy {
    Proxy::start(&oxetcd_binary(), "gateway", flags, "ready to proxy client requests")
}

fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind the socket");
    let address = listener.local_addr().expect("the socket has no local address").to_string();
    (listener, address)
}

fn connect(gateway: &Proxy) -> TcpStream {
    let stream = TcpStream::connect(gateway.address()).expect("failed to connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("failed to set the read timeout");
    stream
}

/// Starts a fake member that writes the byte `name` to each connection and closes it.
fn spawn_fake_member(listener: TcpListener, name: u8) {
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            // Ignore write errors, because the client may have disconnected already.
            drop((&stream).write_all(&[name]));
        }
    });
}

fn connected_member(gateway: &Proxy) -> Option<u8> {
    let mut received = Vec::new();
    connect(gateway).read_to_end(&mut received).ok()?;
    received.first().copied()
}

#[tokio::test]
async fn gateway_forwards_grpc_requests() {
    let dir = TempDir::new("gateway-member");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    // The gateway ignores an endpoint's URL scheme.
    let gateway = gateway(&[&format!("--endpoints={}", server.client_url())]);
    let client = Wire::connect(&gateway.url()).await;
    let put: Result<pb::PutResponse, _> = client.unary(request::PUT, &request::put("a", "b")).await;
    assert_eq!(put.expect("put failed").header.expect("missing response header").revision, 2);
}

#[test]
fn half_close_is_forwarded_in_both_directions() {
    let (member, address) = listener();
    let gateway = gateway(&[&format!("--endpoints={address}")]);
    // The client half-closes first and still receives the member's response.
    let mut client = connect(&gateway);
    client.write_all(b"question").expect("write failed");
    client.shutdown(Shutdown::Write).expect("failed to half-close the socket");
    let (mut upstream, _) = member.accept().expect("failed to accept a connection");
    let mut request = String::new();
    upstream.read_to_string(&mut request).expect("read failed");
    upstream.write_all(request.to_uppercase().as_bytes()).expect("write failed");
    drop(upstream);
    let mut response = String::new();
    client.read_to_string(&mut response).expect("read failed");
    assert_eq!(response, "QUESTION");
    // The member half-closes first and still receives the client's data.
    let mut client = connect(&gateway);
    let (mut upstream, _) = member.accept().expect("failed to accept a connection");
    upstream.shutdown(Shutdown::Write).expect("failed to half-close the socket");
    assert_eq!(client.read(&mut [0]).expect("expected EOF"), 0);
    client.write_all(b"late").expect("write failed");
    drop(client);
    let mut late = String::new();
    upstream.read_to_string(&mut late).expect("read failed");
    assert_eq!(late, "late");
}

#[test]
fn round_robin_skips_failed_member_until_it_recovers() {
    let (one, first) = listener();
    let down = format!("127.0.0.1:{}", free_ports().0);
    spawn_fake_member(one, b'1');
    let flags = [format!("--endpoints={first},{down}"), "--retry-delay=20ms".to_owned()];
    let gateway = gateway(&[&flags[0], &flags[1]]);
    for _ in 0..4 {
        assert_eq!(connected_member(&gateway), Some(b'1'));
    }
    assert!(gateway.wait_for_log("\"msg\":\"deactivated endpoint\""), "{}", gateway.log());
    assert!(
        gateway.wait_for_log("failed to activate endpoint (stay inactive for another interval)")
    );
    let log = gateway.log();
    for expected in [
        format!("\"address\":\"{down}\""),
        "\"interval\":\"20ms\"".to_owned(),
        format!("\"error\":\"dial tcp {down}: connect: connection refused\""),
    ] {
        assert!(log.contains(&expected), "no {expected} in {log}");
    }
    spawn_fake_member(TcpListener::bind(&down).expect("failed to bind the socket"), b'2');
    assert!(gateway.wait_for_log("\"msg\":\"activated\""), "{}", gateway.log());
    let both: Vec<u8> = (0..4).filter_map(|_| connected_member(&gateway)).collect();
    assert!(both == b"1212" || both == b"2121", "{both:?}");
}

#[test]
fn connections_are_closed_when_no_member_is_available() {
    let down = format!("127.0.0.1:{}", free_ports().0);
    let gateway = gateway(&[&format!("--endpoints={down}")]);
    assert_eq!(connected_member(&gateway), None);
    assert_eq!(connected_member(&gateway), None);
}

#[test]
fn closed_connections_release_file_descriptors() {
    let (member, address) = listener();
    let gateway = gateway(&[&format!("--endpoints={address}")]);
    spawn_fake_member(member, b'1');
    assert_eq!(connected_member(&gateway), Some(b'1'));
    let dir = format!("/proc/{}/fd", gateway.pid());
    let descriptors = || std::fs::read_dir(&dir).expect("failed to list the directory").count();
    let before = descriptors();
    for _ in 0..50 {
        assert_eq!(connected_member(&gateway), Some(b'1'));
    }
    // Poll, because the gateway may close the last connection slightly later.
    let released = (0..10_000).any(|_| {
        let is_released = descriptors() <= before;
        if !is_released {
            thread::park_timeout(Duration::from_millis(5));
        }
        is_released
    });
    assert!(released, "{} descriptors, {before} before", descriptors());
}

#[test]
fn flag_errors_match_go() {
    let (_held, address) = listener();
    let taken = format!("gateway start --listen-addr={address}");
    let lines: &[(&str, i32, &str)] = &[
        (
            "gateway",
            0,
            "Use \"etcd gateway [command] --help\" for more information about a command.",
        ),
        ("gateway --help", 0, "gateway related command"),
        ("gateway bogus", 0, "start the gateway"),
        (
            "gateway start --help",
            0,
            "--trusted-ca-file string      path to the client server TLS CA file",
        ),
        ("gateway start --bogus", 1, "unknown flag: --bogus"),
        ("gateway start --retry-delay=x", 1, "time: invalid duration \"x\""),
        ("gateway start --endpoints=127.0.0.1", 1, "error parsing endpoint \"127.0.0.1\""),
        ("gateway start --endpoints=http://::1:1", 1, "error parsing endpoint \"http://::1:1\""),
        ("gateway start --endpoints=", 1, "no endpoints found"),
        ("gateway start --listen-addr=xx", 1, "failed to validate listen address: xx"),
        ("gateway start --listen-addr=:23790", 1, "failed to resolve listen host: "),
        (
            "gateway start --listen-addr=127.0.0.1:bogus",
            1,
            "listen tcp: lookup tcp/bogus: unknown port",
        ),
        (
            "gateway start --listen-addr=127.0.0.1:2379",
            1,
            "SRV or endpoint (127.0.0.1:2379->127.0.0.1:2379) should not resolve to the gateway \
             listen addr",
        ),
        (&taken, 1, "bind: address already in use"),
    ];
    assert_output_matches_go(lines);
}
