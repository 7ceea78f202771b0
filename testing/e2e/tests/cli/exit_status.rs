//! Tests that etcdctl exits with 0 only if it has done what it was asked to do.

use crate::tools::our_etcdctl;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{self, Launch, Server, text};
use oxetcd_e2e::temp::TempDir;
use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

fn etcdctl(server: &Server, args: &[&str]) -> Command {
    let mut command = Command::new(our_etcdctl());
    command.args(["--endpoints", &server.client_url()]).args(args);
    command
}

#[test]
fn unknown_subcommand_of_an_added_command_fails() {
    let output = process::run(Command::new(our_etcdctl()).args(["backup", "upload", "file:///a"]));

    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains(r#"unknown command "upload" for "etcdctl backup""#));
}

#[test]
fn keep_alive_of_a_dead_lease_fails() {
    let dir = TempDir::new("dead-lease");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();

    let output = process::run(&mut etcdctl(&server, &["lease", "keep-alive", "1234"]));

    assert_eq!(output.status.code(), Some(2));
    assert_eq!(text(&output.stdout), "lease 0000000000001234 expired or revoked.\n");
}

#[test]
fn snapshot_is_written_to_a_pipe_instead_of_replacing_it() {
    let dir = TempDir::new("snapshot-pipe");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let is_snapshot = |bytes: &[u8]| bytes.len() > 4096 && bytes.len() % 512 == 32;

    // Use a link of our own, so that a regression cannot replace `/dev/stdout`.
    let stdout = dir.join("stdout");
    std::os::unix::fs::symlink("/dev/stdout", &stdout).unwrap();
    let output = process::run(etcdctl(&server, &["snapshot", "save"]).arg(&stdout));
    assert!(output.status.success() && is_snapshot(&output.stdout), "{}", text(&output.stderr));

    let fifo = dir.join("fifo");
    assert!(process::run(Command::new("mkfifo").arg(&fifo)).status.success());
    let mut save = etcdctl(&server, &["snapshot", "save"]);
    save.arg(&fifo);
    let reader = std::thread::spawn(move || std::fs::read(fifo).unwrap());

    assert!(process::run(&mut save).status.success());
    assert!(!dir.join("fifo").is_file());
    assert!(is_snapshot(&reader.join().unwrap()));
}

#[test]
fn txn_that_cannot_be_read_as_meant_changes_nothing() {
    let dir = TempDir::new("txn-input");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let txn =
        |input: &str| process::run_with_input(&mut etcdctl(&server, &["txn"]), input.as_bytes());
    assert!(txn("\nput /a 1\n\n\n \n\n").status.success());

    for (input, line) in [
        ("\ndel \"/share/C:\\data\\old report\"\n\n\n", "line 2: del"),
        ("\nput /a {\"a\": 1}\n\n\n", "line 2: put"),
        ("\n\nput /a 2\n\n\nput /b 3\n", "line 6: put /b 3 ("),
        ("\nput /a 2\n\n\nput /b 3", "line 5: put /b 3 ("),
    ] {
        let output = txn(input);
        assert_eq!(output.status.code(), Some(3), "{input}");
        assert!(text(&output.stderr).contains(line), "{}", text(&output.stderr));
    }
    assert_eq!(process::stdout_of(&mut etcdctl(&server, &["get", "/", "--prefix"])), "/a\n1\n");

    // The input stays open, and then never ends.
    for is_endless in [false, true] {
        let mut command = etcdctl(&server, &["txn"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        input.write_all(b"\nput /a 1\n\n\n").unwrap();
        while is_endless && input.write_all(&[b'\n'; 512]).is_ok() {}
        assert!(child.wait().unwrap().success());
    }
}

#[test]
fn surplus_or_unreadable_arguments_are_refused() {
    for (line, cause) in [
        ("put k hello world", r#"unexpected argument "world""#),
        ("get a b c", r#"unexpected argument "c""#),
        ("del /a --prev-kv true", "would be the range end"),
        ("watch a echo hi", "put -- before a command"),
        ("defrag 127.0.0.1:2", r#"unexpected argument "127.0.0.1:2""#),
        ("endpoint health --cluster false", "--FLAG=false"),
        ("role grant-permission r read  /app --prefix", r#"unexpected argument "/app""#),
        ("user add alice:", "empty password"),
        ("user add alice --interactive=false", "empty password"),
        ("user passwd alice --interactive=false", "empty password"),
    ] {
        let mut command = Command::new(our_etcdctl());
        let output = process::run(command.arg("--endpoints=127.0.0.1:1").args(line.split(' ')));
        assert_eq!(output.status.code(), Some(128), "{line}");
        assert!(text(&output.stderr).contains(cause), "{line}: {}", text(&output.stderr));
    }

    let mut command = Command::new(our_etcdctl());
    command.args(["get", "k"]).env("ETCDCTL_ENDPOINTS", r#"["127.0.0.1:1"]"#);
    assert_eq!(command.output().unwrap().status.code(), Some(128));
}

#[test]
fn piped_password_is_a_whole_line() {
    let dir = TempDir::new("piped-password");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let succeeds = |args: &[&str], input: &[u8]| {
        process::run_with_input(&mut etcdctl(&server, args), input).status.success()
    };

    assert!(succeeds(&["user", "add", "root", "--interactive=false"], b"blue horse battery\r\n"));
    assert!(succeeds(&["auth", "enable"], b""));
    assert!(!succeeds(&["--user=root:blue", "user", "list"], b""));
    assert!(succeeds(&["--user=root", "txn"], b"blue horse battery\n\nput k v\n\n\n"));
}

#[test]
fn keep_alive_gives_up_on_a_silent_server() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--endpoints={}", silent.local_addr().unwrap());

    for timeout in ["--dial-timeout=100ms", "--command-timeout=100ms"] {
        let mut command = Command::new(our_etcdctl());
        let output = process::run(command.args([&endpoint, timeout, "lease", "keep-alive", "7"]));
        assert_eq!(output.status.code(), Some(2), "{timeout}");
    }
}

#[test]
fn output_waits_for_a_non_blocking_pipe() {
    let dir = TempDir::new("non-blocking");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let value = vec![b'v'; 1 << 20];
    assert!(process::run_with_input(&mut etcdctl(&server, &["put", "k"]), &value).status.success());

    let stdout = dir.join("stdout");
    std::os::unix::fs::symlink("/dev/stdout", &stdout).unwrap();
    for args in [&["get", "k"][..], &["snapshot", "save", stdout.to_str().unwrap()]] {
        let (reader, writer) = std::io::pipe().unwrap();
        rustix::io::ioctl_fionbio(&writer, true).unwrap();
        let mut child =
            etcdctl(&server, args).stdout(writer).stderr(Stdio::null()).spawn().unwrap();

        // Reading is much slower than writing with so small a buffer, so the pipe fills.
        let length = std::io::BufReader::with_capacity(16, reader).bytes().count();
        assert!(child.wait().unwrap().success() && length > value.len(), "{args:?}: {length}");
    }
}

#[test]
fn backup_command_gives_up_on_a_silent_store() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", silent.local_addr().unwrap());

    for line in ["--command-timeout=200ms backup list", "backup snapshot --timeout=200ms"] {
        let mut command = Command::new(our_etcdctl());
        command.args(line.split(' ')).arg("s3://bucket/path");
        command.envs([("AWS_ENDPOINT_URL", &*endpoint), ("AWS_ALLOW_HTTP", "true")]);
        command.envs([("AWS_ACCESS_KEY_ID", "dummy"), ("AWS_SECRET_ACCESS_KEY", "dummy")]);

        let error = text(&process::run(&mut command).stderr);
        assert!(error.contains("did not respond in"), "{line}: {error}");
    }
}
