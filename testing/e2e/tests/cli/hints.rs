//! Tests the hints that etcdctl prints for common mistakes, including those in
//! docs/reference/hints.md. In addition to Go's error, etcdctl prints a diagnosis and a
//! suggested fix per endpoint. The cases use real servers and certificates.

use crate::tools::{
    HINT, ToolOutput, our_etcdctl, retry_on_election, run_tool, split_args, wait_until,
    without_hints,
};
use oxetcd_e2e::certs::{CertPair, CertSpec, TestCa};
use oxetcd_e2e::cluster::{TestCluster, with_learner};
use oxetcd_e2e::net;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, free_ports};
use oxetcd_e2e::temp::TempDir;
use std::io::{BufRead as _, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

const LOCAL_HOSTS: &[&str] = &["localhost", "127.0.0.1"];
/// Sets the minimum bcrypt cost to keep password hashing fast.
const MIN_BCRYPT_COST: &str = "--bcrypt-cost=4";
const TIMEOUT: Duration = Duration::from_secs(120);
/// A short etcdctl timeout for commands that are expected to time out. If a stalled machine keeps
/// etcdctl from printing the expected hint in that time, the test reruns the command.
const SHORT_TIMEOUT: &str = "--command-timeout=2s";
/// An expired JWT with a dummy signature, whose only claim is `{"exp":1000000000}`.
const EXPIRED_TOKEN: &str = "eyJhbGciOiJSUzI1NiJ9.eyJleHAiOjEwMDAwMDAwMDB9.c2ln";

/// A test case: a failing command and the strings that its hints must contain.
struct Mistake<'a> {
    name: &'a str,
    line: String,
    input: Vec<u8>,
    expected: Vec<String>,
}

fn mistake<'a>(name: &'a str, line: impl Into<String>, expected: &[&str]) -> Mistake<'a> {
    let expected = expected.iter().map(|text| (*text).to_owned()).collect();
    Mistake { name, line: line.into(), input: Vec::new(), expected }
}

/// Runs each failing etcdctl command in `mistakes` and asserts that it prints the expected hints.
/// The commands run concurrently, because most of them wait for their timeout.
fn assert_hints(dir: &Path, mistakes: &[Mistake<'_>]) {
    std::thread::scope(|scope| {
        for mistake in mistakes {
            scope.spawn(move || assert_hint(dir, mistake));
        }
    });
}

fn assert_hint(dir: &Path, mistake: &Mistake<'_>) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = run_tool(&our_etcdctl(), dir, &[], &split_args(&mistake.line), &mistake.input);
        let name = mistake.name;
        assert!(output.code.is_some_and(|code| code != 0), "{name}: {output:?}");
        assert!(!output.err.contains("secret"), "{name}: {}", output.err);
        let (errors, hints) = split(&output.err);
        if mistake.expected.iter().all(|text| hints.contains(text)) {
            let last = output.err.lines().last().unwrap_or_default();
            assert!(
                last.starts_with("Error: ") || !errors.contains("Error: "),
                "{name}: the error is not last: {}",
                output.err
            );
            assert!(
                ["Error: ", "is unhealthy", "Failed to "].iter().any(|text| errors.contains(text)),
                "{name}: {}",
                output.err
            );
            return;
        }
        assert!(
            Instant::now() < deadline,
            "{name}: expected all of {:?} in\n{}",
            mistake.expected,
            output.err
        );
    }
}

/// Splits etcdctl's stderr into the error lines that Go etcdctl also prints and the `hint:` lines
/// that oxetcd adds.
fn split(err: &str) -> (String, String) {
    (without_hints(err), err.split_inclusive('\n').filter(|line| line.starts_with(HINT)).collect())
}

/// Starts a server with TLS on its client port.
fn start_tls_server(dir: &Path, data: &str, pair: &CertPair, flags: &[&str]) -> Server {
    let pair = pair.flags("cert-file", "key-file");
    let launch = Launch::new(&oxetcd_binary(), &dir.join(data)).with_tls(true, false);
    launch.with_flags(&[pair[0].as_str(), pair[1].as_str()]).with_flags(flags).start()
}

/// Returns a local port with no listener.
fn unused_port() -> u16 {
    free_ports().0
}

/// Starts a TCP listener that passes each connection to `serve`, and returns its address.
fn listener(serve: impl Fn(TcpStream) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind the socket");
    let address = listener.local_addr().expect("the socket has no local address");
    std::thread::spawn(move || listener.incoming().flatten().for_each(serve));
    address
}

/// Creates a listener with a full accept backlog, so that further connection attempts hang.
fn full_queue() -> (rustix::fd::OwnedFd, Vec<TcpStream>, SocketAddr) {
    use rustix::net::{AddressFamily, SocketType, bind, getsockname, listen, socket};
    let socket =
        socket(AddressFamily::INET, SocketType::STREAM, None).expect("failed to create a socket");
    bind(&socket, &SocketAddr::from(([127, 0, 0, 1], 0))).expect("failed to bind the socket");
    listen(&socket, 0).expect("failed to listen");
    let address =
        SocketAddr::try_from(getsockname(&socket).expect("the socket has no local address"))
            .expect("invalid IP address");
    let mut waiting = Vec::new();
    while let Ok(stream) = TcpStream::connect_timeout(&address, Duration::from_millis(500)) {
        waiting.push(stream);
    }
    (socket, waiting, address)
}

#[test]
fn hints_distinguish_connection_failures() {
    let dir = TempDir::new("mistakes-address");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let (endpoint, dead_port) = (server.client_address(), unused_port());
    let silent = TcpListener::bind("127.0.0.1:0").expect("failed to bind the socket");
    let silent = silent.local_addr().expect("the socket has no local address");
    let web = listener(|mut stream| {
        let _ = stream.read(&mut [0; 1024]);
        let _ = stream.write_all(b"HTTP/1.0 400 Bad Request\r\n\r\n");
    });
    let closing = listener(drop);
    let (_socket, _waiting, full) = full_queue();
    let put = |endpoint: &str| format!("--endpoints={endpoint} {SHORT_TIMEOUT} put a b");
    assert_hints(
        dir.path(),
        &[
            mistake(
                "refused",
                put(&format!("127.0.0.1:{dead_port}")),
                &[
                    &format!("hint: 127.0.0.1:{dead_port}: connection refused;"),
                    "--endpoints=HOST:2379",
                ],
            ),
            mistake(
                "refused, as JSON",
                put(&format!("127.0.0.1:{dead_port}")) + " -w json",
                &["connection refused"],
            ),
            mistake(
                "each endpoint has its line",
                put(&format!("127.0.0.1:{dead_port},{web}")),
                &[
                    &format!("hint: 127.0.0.1:{dead_port}: connection refused;"),
                    &format!("hint: {web}: this HTTP server is not an etcd"),
                ],
            ),
            mistake(
                "no host of that name",
                put("nowhere..invalid:2379"),
                &["cannot resolve nowhere..invalid"],
            ),
            mistake(
                "no port",
                put("localhost"),
                &["not in HOST:PORT form", "--endpoints=localhost:2379"],
            ),
            mistake(
                "brackets from the help text",
                put(&format!("[{endpoint}]")),
                &["not in HOST:PORT form", &format!("use --endpoints={endpoint}\n")],
            ),
            mistake(
                "unreachable host",
                put("255.255.255.255:2379"),
                &["hint: 255.255.255.255:2379: host unreachable"],
            ),
            mistake("no socket file", put("unix:///no/such/socket"), &["no such socket file"]),
            mistake(
                "a queue that is full",
                put(&full.to_string()) + " --dial-timeout=500ms",
                &["no connection within 500ms", "--dial-timeout=10s"],
            ),
            mistake(
                "silent server",
                put(&silent.to_string()) + " --dial-timeout=500ms",
                &["sent nothing for 500ms"],
            ),
            mistake("a web server", put(&web.to_string()), &["this HTTP server is not an etcd"]),
            mistake(
                "a web server, with TLS",
                put(&format!("https://{web}")) + " --insecure-skip-tls-verify",
                &["this HTTP server is not an etcd"],
            ),
            mistake(
                "connection closed immediately",
                put(&closing.to_string()),
                &["closed the connection without responding"],
            ),
            mistake(
                "TLS to a plain server",
                put(&format!("https://{endpoint}")) + " --insecure-skip-tls-verify",
                &["does not use TLS", &format!("--endpoints=http://{endpoint}")],
            ),
            mistake(
                "health",
                format!("--endpoints=127.0.0.1:{dead_port} {SHORT_TIMEOUT} endpoint health"),
                &["connection refused; start the member"],
            ),
        ],
    );
    let output = retry_on_election(|| {
        run_tool(
            &our_etcdctl(),
            dir.path(),
            &[],
            &split_args(&put(&format!("127.0.0.1:{dead_port},{endpoint}"))),
            b"",
        )
    });
    assert!(
        output.code == Some(0) && !output.err.contains(HINT),
        "the command should succeed without a hint: {output:?}"
    );
}

#[test]
fn certificate_errors_have_specific_hints() {
    let dir = TempDir::new("mistakes-tls");
    let dir = dir.path();
    let (ca, other_ca) = (TestCa::new(dir, "ca"), TestCa::new(dir, "other-ca"));
    let good = ca.issue(&CertSpec::both("good", "etcd", LOCAL_HOSTS));
    let expired = ca
        .issue(&CertSpec { days: Some((-30, -3)), ..CertSpec::both("ended", "etcd", LOCAL_HOSTS) });
    let not_yet_valid =
        ca.issue(&CertSpec { days: Some((2, 30)), ..CertSpec::both("early", "etcd", LOCAL_HOSTS) });
    let wrong_host =
        ca.issue(&CertSpec::both("elsewhere", "etcd", &["one.example.com", "10.0.0.7"]));
    ca.issue(&CertSpec { days: Some((-30, -3)), ..CertSpec::client("late-client", "root") });
    other_ca.issue(&CertSpec::client("stranger", "root"));
    let trust = format!("--trusted-ca-file={}", ca.file());
    let server = start_tls_server(dir, "open", &good, &[]);
    let strict = start_tls_server(dir, "strict", &good, &["--client-cert-auth", &trust]);
    let servers = [&expired, &not_yet_valid, &wrong_host]
        .map(|pair| start_tls_server(dir, &format!("of-{}", pair.serial), pair, &[]));
    let put =
        |url: String, flags: &str| format!("--endpoints={url} {flags} {SHORT_TIMEOUT} put a b");
    let [put_expired, put_not_yet_valid, put_wrong_host] =
        servers.each_ref().map(|server| put(server.client_url(), "--cacert=ca.crt"));
    let cert_flags = |name: &str| format!("--cacert=ca.crt --cert={name}.crt --key={name}.key");
    let bare = server.client_address();
    assert_hints(
        dir,
        &[
            mistake(
                "plain text to TLS",
                put(format!("http://{bare}"), ""),
                &["the server requires TLS", &format!("--endpoints=https://{bare} --cacert=FILE")],
            ),
            mistake(
                "no scheme",
                put(bare.clone(), ""),
                &["requires TLS", &format!("--endpoints=https://{bare}")],
            ),
            mistake("no CA", put(server.client_url(), ""), &["--cacert=FILE"]),
            mistake(
                "wrong CA",
                put(server.client_url(), "--cacert=other-ca.crt"),
                &["signed by \"ca\", which is not in other-ca.crt", "--cacert=FILE"],
            ),
            mistake(
                "expired certificate",
                put_expired,
                &["server certificate expired 3 days ago, at 20", "(valid from 20"],
            ),
            mistake(
                "certificate not yet valid",
                put_not_yet_valid,
                &["server certificate is not valid before 20", "a clock may be wrong"],
            ),
            mistake(
                "certificate for another host",
                put_wrong_host,
                &[
                    "server certificate is valid for one.example.com, 10.0.0.7, not for 127.0.0.1",
                    "--endpoints=https://one.example.com:PORT",
                ],
            ),
            mistake(
                "no client certificate",
                put(strict.client_url(), "--cacert=ca.crt"),
                &["requires a client certificate", "--cert=FILE --key=FILE"],
            ),
            mistake(
                "client certificate from an untrusted CA",
                put(strict.client_url(), &cert_flags("stranger")),
                &["rejected the client certificate stranger.crt, which is signed by \"other-ca\""],
            ),
            mistake(
                "expired client certificate",
                put(strict.client_url(), &cert_flags("late-client")),
                &["rejected the client certificate late-client.crt, which expired 3 days ago"],
            ),
        ],
    );
}

/// Runs etcdctl commands and asserts that they succeed.
fn etcdctl_ok(dir: &Path, endpoint: &str, lines: &[&str]) {
    for line in lines {
        let output = retry_on_election(|| {
            run_tool(
                &our_etcdctl(),
                dir,
                &[],
                &split_args(&format!("--endpoints={endpoint} {line}")),
                b"",
            )
        });
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
    }
}

#[test]
fn auth_errors_have_specific_hints() {
    let dir = TempDir::new("mistakes-users");
    let server =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[MIN_BCRYPT_COST]).start();
    let endpoint = server.client_address();
    etcdctl_ok(
        dir.path(),
        &endpoint,
        &[
            "user add root --new-user-password=rootsecret",
            "user add bob --new-user-password=bobsecret",
            "role add reader",
            "role grant-permission reader read a",
            "user grant-role bob reader",
            "auth enable",
        ],
    );
    let line = |rest: &str| format!("--endpoints={endpoint} --command-timeout=30s {rest}");
    let bob = "--user=bob:bobsecret";
    assert_hints(
        dir.path(),
        &[
            mistake("no user", line("get a"), &["authentication is enabled; pass --user=NAME"]),
            mistake("no password", line("--user=bob get a"), &["--user has no password"]),
            mistake(
                "wrong password",
                line("--user=bob:othersecret get a"),
                &["\"bob\" does not exist, or the password is wrong"],
            ),
            mistake(
                "no permission to write",
                line(&format!("{bob} put a secretvalue")),
                &["no role of \"bob\" may write \"a\"", "role grant-permission ROLE write a\n"],
            ),
            mistake(
                "no permission to read",
                line(&format!("{bob} get b")),
                &[
                    "may read \"b\"",
                    &format!("etcdctl --endpoints={endpoint} --user=root user get bob --detail"),
                ],
            ),
            mistake(
                "no permission for a prefix with shell syntax",
                line(&format!("{bob} get --prefix $b")),
                &["grant-permission ROLE read '$b' --prefix\n"],
            ),
            mistake(
                "no permission for a range",
                line(&format!("{bob} del a c")),
                &["grant-permission ROLE write a c\n"],
            ),
            mistake(
                "no permission for a key that is too long to print",
                line(&format!("{bob} get {}", "k".repeat(100))),
                &["grant-permission ROLE read KEY\n"],
            ),
            mistake(
                "wrong password at a mirror's destination",
                line(&format!("{bob} make-mirror --dest-user=bob:othersecret {endpoint}")),
                &["check --dest-user=NAME:PASSWORD"],
            ),
            mistake(
                "not root",
                line(&format!("{bob} role add writer")),
                &["lacks the root role", "`etcdctl role add`"],
            ),
            Mistake {
                input: b"\nput a b\n\n\n".to_vec(),
                ..mistake(
                    "a txn needs keys, not root",
                    line(&format!("{bob} txn")),
                    &["covers all keys that `etcdctl txn`"],
                )
            },
            mistake(
                "another cluster's token",
                line("--auth-jwt-token=secret.7 get a"),
                &["rejected the token", "--auth-jwt-token"],
            ),
            mistake(
                "expired token",
                line(&format!("--auth-jwt-token={EXPIRED_TOKEN} get a")),
                &["the token expired at 2001-09-09T01:46:40Z"],
            ),
        ],
    );
}

/// Sends puts until the backend quota is exceeded.
fn fill(dir: &Path, endpoint: &str) {
    let value = vec![b'v'; 100_000];
    wait_until("a full database", || {
        let line = split_args(&format!("--endpoints={endpoint} --command-timeout=30s put filler"));
        let output = run_tool(&our_etcdctl(), dir, &[], &line, &value);
        assert!(
            output.code == Some(0) || output.err.contains("database space exceeded"),
            "{output:?}"
        );
        (output.code != Some(0)).then_some(())
    });
}

#[test]
fn size_and_quota_hints_name_limits_and_flags() {
    let dir = TempDir::new("mistakes-sizes");
    let flags = ["--quota-backend-bytes=500000", "--max-request-bytes=300000"];
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&flags).start();
    let endpoint = server.client_address();
    let line = |rest: &str| format!("--endpoints={endpoint} --command-timeout=30s {rest}");
    let of_size = |name, bytes, rest: &str, expected: &[&str]| Mistake {
        input: vec![b'v'; bytes],
        ..mistake(name, line(rest), expected)
    };
    etcdctl_ok(dir.path(), &endpoint, &["put large 0123456789"]);
    let mistakes = [
        of_size(
            "too large for the server",
            400_000,
            "put a",
            &["the request has 400007 bytes", "--max-request-bytes"],
        ),
        of_size(
            "too large for the server's gRPC",
            1 << 20,
            "put a",
            &["exceeds the server's --max-request-bytes"],
        ),
        of_size(
            "too large for the client",
            3 << 20,
            "put a",
            &[
                "the request has 3145736 bytes, but the client's send limit is 2097152",
                "--max-request-bytes=3145736",
            ],
        ),
        mistake(
            "response too large",
            line("--max-request-bytes=9 --max-recv-bytes=10 get large"),
            &["receive limit is 10; pass --max-recv-bytes="],
        ),
    ];
    assert_hints(dir.path(), &mistakes);
    fill(dir.path(), &endpoint);
    let fixes = [
        "compaction $(etcdctl --endpoints=",
        " ; etcdctl --endpoints=",
        "defrag --cluster",
        "alarm disarm",
    ];
    let expected = [&["the database is full: ", "(--quota-backend-bytes)"], &fixes[..]].concat();
    let full = [
        mistake("no space", line("put a b"), &expected),
        mistake(
            "an alarm",
            format!("--endpoints={endpoint} --command-timeout=30s endpoint health"),
            &expected,
        ),
    ];
    assert_hints(dir.path(), &full);
}

#[test]
fn hints_identify_leaderless_members_and_learners() {
    net::run(None, async {
        let dir = TempDir::for_cluster("mistakes-quorum");
        let mut cluster =
            TestCluster::bootstrap(&[oxetcd_binary(), oxetcd_binary()], dir.path(), &[]);
        let (alive, killed) = (cluster.url(0), cluster.url(1));
        cluster.kill(1);
        let (voter, learner) = with_learner(&oxetcd_binary(), dir.path()).await;
        let endpoint = learner.client_url();
        assert_hints(
            dir.path(),
            &[
                mistake(
                    "lost quorum",
                    format!("--endpoints={alive},{killed} {SHORT_TIMEOUT} put a b"),
                    &[
                        &format!("hint: {alive}: this member is running but has no leader"),
                        &format!("etcdctl --endpoints={alive},{killed} check doctor"),
                    ],
                ),
                mistake(
                    "lost quorum, health",
                    format!("--endpoints={alive} {SHORT_TIMEOUT} endpoint health"),
                    &["is running but has no leader"],
                ),
                mistake(
                    "a learner",
                    format!("--endpoints={endpoint} --command-timeout=30s put a b"),
                    &[&format!("hint: {endpoint}: this member is a learner"), "--consistency=s"],
                ),
            ],
        );
        learner.kill();
        voter.kill();
    });
}

/// Hints do not change the last error line or the exit code, which must match Go etcdctl's.
#[test]
fn last_error_line_and_exit_code_match_go() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::new("mistakes-go");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let (endpoint, dead_port) = (server.client_address(), unused_port());
    for line in [
        format!("--endpoints=127.0.0.1:{dead_port} --command-timeout=1s put a b"),
        format!("--endpoints=https://{endpoint} --command-timeout=1s get a"),
        format!("--endpoints={endpoint} put ''"),
        format!("--endpoints={endpoint} lease grant x"),
        format!("--endpoints=127.0.0.1:{dead_port} --command-timeout=1s endpoint status"),
        format!("--endpoints=127.0.0.1:{dead_port} --command-timeout=1s endpoint health -w json"),
    ] {
        let [go_result, ours] =
            [reference.program("3.7", "etcdctl"), our_etcdctl()].map(|program| {
                let ToolOutput { code, out, err } =
                    run_tool(&program, dir.path(), &[], &split_args(&line), b"");
                let is_timed = out.contains("took");
                // If there is no `Error:` line, as with `endpoint status`, a hint may come last.
                // Remove the hints in that case before comparing the last line with Go's.
                let err = if err.contains("Error: ") { err } else { without_hints(&err) };
                let err = err.lines().last().map(str::to_owned);
                (code, if is_timed { String::new() } else { out }, err)
            });
        assert_eq!(go_result, ours, "{line}");
    }
}

/// v2 commands and flags fail as in Go etcdctl, with an added hint that names the v3 replacement.
#[test]
fn v2_commands_hint_at_v3_replacements() {
    let dir = TempDir::new("mistakes-v2");
    for (line, old, replacement) in [
        ("ls /", "ls", "get --prefix --keys-only"),
        ("set a b", "set", "put KEY VALUE"),
        ("mk a b", "mk", "txn"),
        ("rm a", "rm", "del KEY"),
        ("cluster-health", "cluster-health", "endpoint health --cluster"),
        ("--endpoint=http://a:1 get a", "--endpoint", "--endpoints"),
        ("--peers http://a:1 get a", "--peers", "--endpoints"),
        ("-C http://a:1 get a", "-C", "--endpoints"),
        ("get a -o json", "-o", "--write-out"),
        ("--no-sync get a", "--no-sync", "nothing"),
        ("user grant u --roles r", "--roles", "user grant-role"),
    ] {
        let output = run_tool(&our_etcdctl(), dir.path(), &[], &split_args(line), b"");
        let hints: Vec<&str> = output.err.lines().filter(|line| line.starts_with(HINT)).collect();
        assert!(
            output.code == Some(1) && output.err.contains("Error: unknown"),
            "{line}: {output:?}"
        );
        let [hint] = hints[..] else { panic!("{line}: {output:?}") };
        assert!(
            hint.starts_with(&format!("{HINT}{old} was removed; replacement: "))
                && hint.contains(replacement),
            "{line}: {hint}"
        );
    }
    let output = run_tool(&our_etcdctl(), dir.path(), &[], &split_args("nonsense --bogus"), b"");
    assert_eq!(output.err, without_hints(&output.err));
}

/// `--command-timeout` applies to all one-shot commands, including those that wait forever in Go
/// etcdctl.
#[test]
fn command_timeout_applies_to_one_shot_commands() {
    let dir = TempDir::new("mistakes-limit");
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind the socket");
    let silent = silent.local_addr().expect("the socket has no local address");
    for (line, code, input) in [
        ("txn", 1, "\n\n\n"),
        ("lease list", 2, ""),
        ("lease timetolive 1", 2, ""),
        ("lease keep-alive --once 1", 2, ""),
        ("user list", 1, ""),
        ("role get r", 1, ""),
    ] {
        let line = format!("--endpoints={silent} --command-timeout=100ms {line}");
        let output =
            run_tool(&our_etcdctl(), dir.path(), &[], &split_args(&line), input.as_bytes());
        assert_eq!(output.code, Some(code), "{line}: {output:?}");
        assert!(
            without_hints(&output.err).ends_with("Error: context deadline exceeded\n"),
            "{line}: {output:?}"
        );
    }
}

/// Long-running commands wait for an unreachable server, as in Go etcdctl, but print a hint that
/// explains the wait.
#[test]
fn long_running_commands_print_hint_while_waiting() {
    let dir = TempDir::new("mistakes-waiting");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let endpoint = format!("127.0.0.1:{}", launch.client_port);
    let waiting = |line: &str| {
        let mut command = std::process::Command::new(our_etcdctl());
        command
            .args([SHORT_TIMEOUT, &format!("--endpoints={endpoint}")])
            .args(split_args(line))
            .stdin(std::process::Stdio::null());
        command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
        command.spawn().expect("failed to run the command")
    };
    let mut all = ["watch key", "lock name true"].map(waiting);
    for child in &mut all {
        let mut lines =
            std::io::BufReader::new(child.stderr.take().expect("stdio should be piped")).lines();
        let hint = lines
            .find_map(|line| line.ok().filter(|line| line.starts_with(HINT)))
            .expect("etcdctl printed no hint");
        assert!(hint.contains(&endpoint) && hint.contains("refused"), "{hint}");
    }
    // The commands keep waiting, and succeed once the server starts.
    let server = launch.start();
    let [mut watch, lock] = all;
    let result = lock.wait_with_output().expect("failed to wait for the process");
    assert!(result.status.success(), "{result:?}");
    let mut shown =
        std::io::BufReader::new(watch.stdout.take().expect("stdio should be piped")).lines();
    // The watch starts at an unknown time, so keep sending puts until it prints an event.
    let seen = std::thread::scope(|scope| {
        let first = scope.spawn(move || shown.next());
        while !first.is_finished() {
            run_tool(
                &our_etcdctl(),
                dir.path(),
                &[],
                &split_args(&format!("--endpoints={endpoint} put key more")),
                b"",
            );
        }
        first.join().expect("the thread panicked")
    });
    assert_eq!(
        seen.expect("an expected output line is missing").expect("failed to read UTF-8 text"),
        "PUT"
    );
    watch.kill().expect("failed to signal the process");
    watch.wait().expect("failed to wait for the process");
    server.stop();
}

/// Runs a shell command line with `$CTL` set to etcdctl, and returns its standard output.
fn shell(dir: &Path, variables: &[(&str, &str)], line: &str) -> String {
    let etcdctl = our_etcdctl().display().to_string();
    let variables = [variables, &[("CTL", etcdctl.as_str())]].concat();
    run_tool(Path::new("sh"), dir, &variables, &["-c".to_owned(), line.to_owned()], b"").out
}

#[test]
fn hints_are_omitted_where_a_script_parses_them() {
    let dir = TempDir::new("mistakes-scripts");
    let has_hint = |variables: &[(&str, &str)], line: &str| {
        let out = shell(dir.path(), variables, line);
        assert!(out.contains("Error: "), "{line}: {out}");
        out.contains(HINT)
    };
    let failing = "$CTL --endpoints=unix:///no/such/socket --command-timeout=1s alarm disarm";
    // Retry until etcdctl prints a hint. On a stalled machine, its timeout may expire before it
    // first tries to connect, so it has no connection error to explain.
    wait_until("a hint on a separate standard error", || {
        has_hint(&[], &format!("{failing} 2>&1 >out")).then_some(())
    });
    assert!(!has_hint(&[("OXETCD_HINTS", "never")], &format!("{failing} 2>&1 >out")));
    assert!(!has_hint(&[], &format!("{failing} 2>&1")));
    assert!(!has_hint(&[], "$CTL ls 2>&1"));
    assert!(has_hint(&[("OXETCD_HINTS", "always")], "$CTL ls 2>&1"));
    if std::process::Command::new("script").arg("--version").output().is_err() {
        oxetcd_e2e::skipped!("`script` is not installed; it is needed to create a pseudo-terminal");
        return;
    }
    let on_terminal =
        |flags: &str| has_hint(&[], &format!("script -qefc '{failing} {flags}' /dev/null"));
    wait_until("a hint on a terminal", || on_terminal("").then_some(()));
    assert!(!on_terminal("-w json"));
}

/// Serves gRPC connections on which no call is ever answered, like a Go member that is
/// defragmenting.
fn stalled_server() -> SocketAddr {
    const EMPTY_SETTINGS_FRAME: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    listener(|mut stream| {
        std::thread::spawn(move || {
            let _ = stream.write_all(&EMPTY_SETTINGS_FRAME);
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        });
    })
}

#[test]
fn defrag_timeout_blames_the_timeout() {
    let dir = TempDir::new("mistakes-defrag");
    let line = format!("--endpoints={} --command-timeout=1s defrag", stalled_server());
    let expected = ["can take longer than --command-timeout (1s)", "--command-timeout=10m defrag"];
    assert_hints(dir.path(), &[mistake("a slow defragmentation", line, &expected)]);
}
