//! Compares the HTTP/JSON gateway with Go etcd 3.7: all paths, errors, streams and WebSockets.
//! Requires `OXETCD_REFERENCE`.

use oxetcd_e2e::differential_tests;
use oxetcd_e2e::script::gateway;

differential_tests! {
    flags: &["--bcrypt-cost=4"];
    every_path_of_the_gateway => gateway::run,
    users_and_tokens_over_http => gateway::authentication,
}

use oxetcd_e2e::frames;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::web;
use std::io::{Read as _, Write as _};

/// Builds a masked WebSocket text frame (RFC 6455 section 5.2) of less than 126 bytes. The all-zero
/// mask leaves the payload unchanged.
fn text_frame(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.len())
        .ok()
        .filter(|n| *n < 126)
        .expect("the payload must be shorter than 126 bytes");
    [&[0x81, 0x80 | length, 0, 0, 0, 0], text.as_bytes()].concat()
}

/// Reads one WebSocket text frame from the server.
fn read_text(stream: &mut impl std::io::Read) -> String {
    let mut head = [0; 2];
    stream.read_exact(&mut head).expect("read failed");
    assert_eq!(head[0], 0x81, "expected an unfragmented text frame");
    let length = match head[1] {
        126 => {
            let mut length = [0; 2];
            stream.read_exact(&mut length).expect("read failed");
            usize::from(u16::from_be_bytes(length))
        }
        length => usize::from(length),
    };
    let mut text = vec![0; length];
    stream.read_exact(&mut text).expect("read failed");
    String::from_utf8(text).expect("failed to read UTF-8 text")
}

/// Headers of a WebSocket upgrade request.
const UPGRADE: [(&str, &str); 5] = [
    ("Connection", "Upgrade"),
    ("Upgrade", "websocket"),
    ("Sec-WebSocket-Version", "13"),
    ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ("Sec-WebSocket-Protocol", "Bearer, nobody"),
];

fn upgraded(address: &str, path: &str) -> web::StreamingReply {
    web::open(address, "GET", path, &UPGRADE, "")
}

#[test]
fn unfinished_requests_do_not_lock_out_new_clients() {
    let dir = TempDir::new("unfinished-requests");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    launch.wrapper = vec!["sh".into(), "-c".into(), "ulimit -n 200; exec \"$0\" \"$@\"".into()];
    let server = launch.start();

    let send = |bytes: &[u8]| {
        let mut stream = std::net::TcpStream::connect(server.client_address()).unwrap();
        stream.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
        stream.write_all(bytes).unwrap();
        stream
    };
    let complete: &[u8] = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let preface: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let call = frames::call(1, oxetcd_e2e::request::RANGE, &[]);

    for unfinished in [
        b"GET /version HTTP/1.1\r\n",
        &b"POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{"[..],
        b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{",
        &[complete, b"GET /ver"].concat(),
        preface,
        &[preface, &frames::stream_window(65_535), &call].concat(),
    ] {
        // The limit is 50 connections.
        let _attackers: Vec<_> = (0..60).map(|_| send(unfinished)).collect();

        let response = send(complete).peek(&mut [0]);
        assert!(matches!(response, Ok(1)), "{}: {response:?}", unfinished.escape_ascii());
    }
}

/// WebSockets count against the connection limit, so that they cannot exhaust the member's file
/// descriptors.
#[test]
fn websockets_count_against_connection_limit() {
    const DESCRIPTORS: usize = 200;
    const MAX_CONNECTIONS: usize = DESCRIPTORS - 150;
    let dir = TempDir::new("websocket-places");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let script = format!("ulimit -n {DESCRIPTORS}; exec \"$0\" \"$@\"");
    launch.wrapper = vec!["sh".into(), "-c".into(), script];
    let server = launch.start();
    let address = server.client_address();
    let fields: String =
        UPGRADE.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let connect = |_| {
        let mut stream = std::net::TcpStream::connect(&address).expect("failed to connect");
        let request = format!("GET /v3/watch HTTP/1.1\r\nHost: {address}\r\n{fields}\r\n");
        stream.write_all(request.as_bytes()).expect("write failed");
        stream.set_nonblocking(true).expect("failed to make the socket nonblocking");
        stream
    };
    let all: Vec<_> = (0..MAX_CONNECTIONS + 10).map(connect).collect();
    let has_response = |stream: &std::net::TcpStream| stream.peek(&mut [0]).is_ok_and(|n| n > 0);
    let wait = |all: &[std::net::TcpStream], count: usize| {
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(120);
        while all.iter().filter(|stream| has_response(stream)).count() < count {
            assert!(
                std::time::Instant::now() < deadline,
                "timed out waiting for {count} upgrade responses"
            );
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    };
    wait(&all, MAX_CONNECTIONS);
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert_eq!(
        all.iter().filter(|stream| has_response(stream)).count(),
        MAX_CONNECTIONS,
        "connections beyond the limit should wait"
    );
    // Close the accepted WebSockets. That takes the server below its connection limit, so it must
    // now serve the ten that were waiting.
    let (accepted, waiting): (Vec<_>, Vec<_>) = all.into_iter().partition(has_response);
    drop(accepted);
    wait(&waiting, 10);
    drop(waiting);
    assert_eq!(web::post(&address, "/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#).status, 200);
}

/// Runs a WebSocket session against `binary` and returns the normalized responses.
fn websocket(binary: &std::path::Path, label: &str) -> Vec<String> {
    let dir = TempDir::new(label);
    let server = Launch::new(binary, &dir.join("data")).start();
    let address = server.client_address();
    let mut seen = Vec::new();
    let upgrade = |path: &str| {
        let response = upgraded(&address, path);
        let accept = response.head.headers.get("sec-websocket-accept").cloned();
        let shown = format!(
            "{} {accept:?} {:?}",
            response.head.status,
            response.head.headers.get("sec-websocket-protocol")
        );
        (shown, response.into_parts().1)
    };
    let (head, mut watch) = upgrade("/v3/watch");
    seen.push(head);
    watch
        .get_mut()
        .write_all(&text_frame(r#"{"create_request":{"key":"Zm9v"}}"#))
        .expect("write failed");
    seen.push(read_text(&mut watch));
    web::post(&address, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#);
    seen.push(read_text(&mut watch));
    let (head, mut unknown_path) = upgrade("/v3/nothing");
    seen.push(head);
    unknown_path.get_mut().write_all(&text_frame("{}")).expect("write failed");
    seen.push(read_text(&mut unknown_path));
    let spaces = |text: String| text.replace(": ", ":").replace(", ", ",");
    // Remove digits, because IDs and terms differ between servers.
    seen.into_iter()
        .map(spaces)
        .map(|text| text.replace(|c: char| c.is_ascii_digit(), ""))
        .collect()
}

#[test]
fn websocket_responses_match_go() {
    let Some(reference) = oxetcd_e2e::paths::Reference::find() else { return };
    let go_result = websocket(&reference.program("3.7", "etcd"), "websocket-go");
    assert_eq!(websocket(&oxetcd_binary(), "websocket-ours"), go_result);
}

/// An idle server-streaming call holds a connection slot, a watch and a task. These must be
/// released when the WebSocket client disconnects.
#[test]
fn websocket_disconnect_releases_watch() {
    let dir = TempDir::new("websocket-gone");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let address = server.client_address();
    let watchers = || {
        let page = web::send(&address, "GET", "/metrics", &[], "").body;
        oxetcd_e2e::scrape::value(&page, "etcd_debugging_mvcc_watcher_total")
            .expect("the metric is missing")
    };
    let wait = |count: f64| {
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(120);
        while watchers() != count {
            assert!(std::time::Instant::now() < deadline, "{} watchers, not {count}", watchers());
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    };
    let mut observer = upgraded(&address, "/v3/election/observe").into_parts().1;
    observer.get_mut().write_all(&text_frame(r#"{"name":"Zm9v"}"#)).expect("write failed");
    wait(1.0);
    drop(observer);
    wait(0.0);
}

/// Unary calls work over WebSockets. Go etcd reads until the client disconnects and so never
/// responds (docs/reference/compatibility.md).
#[test]
fn unary_calls_work_over_websockets() {
    let dir = TempDir::new("websocket-unary");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let mut put = upgraded(&server.client_address(), "/v3/kv/put").into_parts().1;
    // Send the request in two parts, because a request may span several WebSocket messages.
    for text in [r#"{"key":"Zm9v","#, r#""value":"YmFy"}"#] {
        put.get_mut().write_all(&text_frame(text)).expect("write failed");
    }
    let response: serde_json::Value =
        serde_json::from_str(&read_text(&mut put)).expect("invalid JSON");
    assert_eq!(response["header"]["revision"], "2");
    assert_eq!(
        put.read_to_end(&mut Vec::new()).ok(),
        Some(0),
        "the server should close the connection after the response"
    );
}

#[test]
fn v2_request_is_explained_and_logged() {
    let dir = TempDir::new("v2-client");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();

    let reply = web::send(&server.client_address(), "GET", "/v2/keys/a", &[], "");
    assert_eq!(reply.status, 404);
    assert!(reply.headers["warning"].contains("use the v3 API"));
    assert!(server.wait_for_log("removed v2 API", std::time::Duration::from_secs(60)));
}

/// Walkthrough for clients without gRPC: writes, reads and watches using only HTTP and JSON.
#[test]
fn walkthrough_plain_http_client() {
    let dir = TempDir::new("walkthrough-http");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let address = server.client_address();
    let has_curl = std::process::Command::new("curl").arg("--version").output().is_ok();
    if !has_curl {
        eprintln!("curl is not installed; using the built-in HTTP client");
    }
    let curl = |path: &str, body: &str| {
        if !has_curl {
            return web::post(&address, path, body).json();
        }
        let mut command = std::process::Command::new("curl");
        command.args(["-sS", "-L", &format!("http://{address}{path}"), "-X", "POST", "-d", body]);
        let text = oxetcd_e2e::process::stdout_of(&mut command);
        serde_json::from_str::<serde_json::Value>(&text).unwrap_or_else(|e| panic!("{e}: {text}"))
    };
    let mut watch =
        web::open(&address, "POST", "/v3/watch", &[], r#"{"create_request":{"key":"bXlrZXk="}}"#);
    assert!(watch.lines(1)[0].contains(r#""created":true"#));
    assert_eq!(watch.head.headers["x-accel-buffering"], "no");
    curl("/v3/kv/put", r#"{"key": "bXlrZXk=", "value": "bXl2YWx1ZQ=="}"#);
    let event: serde_json::Value = serde_json::from_str(&watch.lines(1)[0]).expect("invalid JSON");
    assert_eq!(event["result"]["events"][0]["kv"]["value"], "bXl2YWx1ZQ==");
    let range = curl("/v3/kv/range", r#"{"key": "bXlrZXk="}"#);
    assert_eq!((&range["count"], &range["kvs"][0]["value"]), (&"1".into(), &"bXl2YWx1ZQ==".into()));
    assert_eq!(curl("/v3/kv/range", r#"{"key": "bXk=", "range_end": "bXo="}"#)["count"], "1");
    assert_eq!(curl("/v3/kv/deleterange", r#"{"key": "bXlrZXk="}"#)["deleted"], "1");
    let lease = curl("/v3/lease/grant", r#"{"TTL": 600}"#);
    assert_eq!(
        curl("/v3/lease/keepalive", &format!(r#"{{"ID": {}}}"#, lease["ID"]))["result"]["TTL"],
        "600"
    );
}

/// An oversized JSON request is rejected without being buffered in full.
#[test]
fn oversized_json_request_is_rejected() {
    let dir = TempDir::new("gateway-endless");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_flags(&["--max-request-bytes=1000"])
        .start();
    let body = format!(r#"{{"x":[{}"#, "{},".repeat(1 << 19));
    let reply = web::post(&server.client_address(), "/v3/kv/put", &body);
    assert_eq!((reply.status, &reply.json()["code"]), (429, &8.into()), "{}", reply.body);
    // Streaming calls must also report an oversized JSON request as an error instead of silently
    // ignoring it.
    for path in ["/v3/watch", "/v3/lease/keepalive"] {
        let reply = web::post(&server.client_address(), path, &body);
        assert!(
            reply.body.contains("oxetcd: the JSON of this request needs more than"),
            "{path}: {}",
            reply.body
        );
    }
}

/// Calls `check` with the client address of our server, and of Go's if it is available.
fn on_both_servers(label: &str, flags: &[&str], check: impl Fn(&str)) {
    for program in go_etcd("3.7").into_iter().chain([oxetcd_binary()]) {
        println!("checking {}", program.display());
        let dir = TempDir::new(label);
        let server = Launch::new(&program, &dir.join("data")).with_flags(flags).start();
        check(&server.client_address());
    }
}

#[test]
fn broken_body_is_not_executed_as_an_empty_request() {
    on_both_servers("gateway-broken-body", &[], |address| {
        let head = "POST /v3/lease/grant HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n";
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        write!(stream, "{head}Transfer-Encoding: chunked\r\n\r\nnot a length\r\n").unwrap();

        let mut reply = String::new();
        let _ = stream.read_to_string(&mut reply);

        assert!(reply.starts_with("HTTP/1.1 400"), "{reply}");
        assert!(web::post(address, "/v3/lease/leases", "{}").json()["leases"].is_null());
    });
}

/// OpenStack's etcd3gw parses each HTTP chunk as one message.
#[test]
fn large_watch_response_is_one_http_chunk() {
    on_both_servers("gateway-chunks", &[], |address| {
        let put = format!(r#"{{"key":"aw==","value":"{}"}}"#, "AAAA".repeat(20_000));
        for _ in 0..10 {
            web::post(address, "/v3/kv/put", &put);
        }

        let watch = r#"{"create_request":{"key":"aw==","start_revision":1}}"#;
        let (_, mut body) = web::open(address, "POST", "/v3/watch", &[], watch).into_parts();
        let mut events = 0;
        while events < 10 {
            let mut size = String::new();
            std::io::BufRead::read_line(&mut body, &mut size).unwrap();
            let mut chunk = vec![0; usize::from_str_radix(size.trim(), 16).unwrap() + 2];
            body.read_exact(&mut chunk).unwrap();

            // Go etcd may send the newline after a message as a chunk of its own.
            if !chunk.trim_ascii().is_empty() {
                let message: serde_json::Value = serde_json::from_slice(&chunk).unwrap();
                events += message["result"]["events"].as_array().map_or(0, Vec::len);
            }
        }
    });
}

#[test]
fn broken_body_fails_a_stream() {
    let dir = TempDir::new("gateway-broken-stream");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let head = "POST /v3/lease/keepalive HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n";
    let mut stream = std::net::TcpStream::connect(server.client_address()).unwrap();
    write!(stream, "{head}Transfer-Encoding: chunked\r\n\r\n2\r\n{{}}\r\nzz\r\n").unwrap();

    let mut reply = String::new();
    let _ = stream.read_to_string(&mut reply);

    assert!(reply.contains("unexpected EOF"), "{reply}");
}

#[test]
fn integers_with_a_fraction_or_an_exponent_are_exact() {
    on_both_servers("gateway-integers", &[], |address| {
        for (number, expected) in [
            ("1e18", Some("1000000000000000000")),
            ("9007199254740993.0", Some("9007199254740993")),
            ("9.223372036854775807E+18", Some("9223372036854775807")),
            ("-92233720368547758080e-1", Some("-9223372036854775808")),
            ("0.012e3", Some("12")),
            ("9.223372036854775808e18", None),
            ("15e-1", None),
            ("1e999999999", None),
        ] {
            for body in [format!(r#"{{"ID":"{number}"}}"#), format!(r#"{{"ID":{number}}}"#)] {
                let reply = web::post(address, "/v3/lease/timetolive", &body);
                assert_eq!(reply.json()["ID"].as_str(), expected, "{body}: {reply:?}");
            }
        }
    });
}

#[test]
fn json_may_nest_10000_levels_deep() {
    on_both_servers("gateway-depth", &["--max-txn-ops=5000"], |address| {
        let txn = |innermost: &str| {
            let body =
                r#"{"success":[{"request_txn":"#.repeat(3332) + innermost + &"}]}".repeat(3332);
            web::post(address, "/v3/kv/txn", &body)
        };
        let reply = txn(
            r#"{"compare":[{"key":"YQ==","version":7}],"failure":[{"request_put":{"key":"YQ=="}}]}"#,
        );
        let count = |text| reply.body.matches(text).count();
        assert_eq!(
            (count("response_txn"), count("response_put")),
            (3332, 1),
            "{:.300}",
            reply.body
        );
        assert_eq!(
            txn(r#"{"success":[{"request_put":{"key":"YQ==","x":[]}}]}"#).status,
            400,
            "exceeding the nesting limit should fail"
        );
        assert_eq!(txn(r#"{"success":1}"#).status, 400);
    });
}

#[test]
fn whitespace_and_escapes_do_not_count_against_the_request_size() {
    on_both_servers("gateway-verbose", &["--max-request-bytes=400000"], |address| {
        let body = format!(
            r#"{{"key":"YQ==",{}"value":"{}"}}"#,
            " ".repeat(2 << 20),
            r"\u0041".repeat(500_000)
        );
        let reply = web::post(address, "/v3/kv/put", &body);
        assert_eq!(reply.status, 200, "{reply:?}");
    });
}
