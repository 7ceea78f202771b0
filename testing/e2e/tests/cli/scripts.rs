//! Runs etcdctl as scripts that work with Go's do, and with text that other users have chosen.

use crate::tools::{Etcdctl, our_etcdctl, our_etcdutl, run_tool, split_args, wait_until};
use oxetcd_e2e::cluster::{self, TestCluster};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, free_port};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::temp::TempDir;
use std::process::Command;

/// Starts a shell script in which `ctl` is etcdctl for `endpoint`, with its default timeouts.
fn script(dir: &TempDir, endpoint: &str, text: &str) -> Program {
    let ctl = format!("ctl() {{ {} --endpoints={endpoint} \"$@\"; }}", our_etcdctl().display());
    let mut command = Command::new("sh");
    command.current_dir(dir.path()).args(["-ec", &format!("{ctl}; {text}")]);
    Program::start(text, command)
}

#[test]
fn init_scripts_wait_for_the_other_members() {
    let dir = TempDir::for_cluster("init-script");
    let launches = cluster::plan(&oxetcd_binary(), dir.path(), 2);
    let first = launches[0].clone().with_flags(&["--bcrypt-cost=4"]).spawn();

    let txn = r"printf '\nput k v\n\n\n' | ctl txn";
    let lines = ["ctl user add root:pw", "ctl role add r", "ctl lease list", txn];
    let scripts = lines.map(|line| script(&dir, &first.client_url(), line));

    // A command prints its hint once it has outlasted the default timeout.
    for script in &scripts {
        script.expect_stderr("hint: ");
    }
    let limited = Etcdctl::new(&first.client_url()).with("--dial-timeout=1s --command-timeout=1s");
    limited.fails("user list", "context deadline exceeded");

    let _second = launches[1].spawn();
    for script in scripts {
        let name = script.name().to_owned();
        assert!(script.wait_for_exit().success(), "{name}");
    }
    assert_eq!(Etcdctl::new(&first.client_url()).ok("user list"), "root\n");
}

#[test]
fn endpoints_and_stray_words_are_read_as_meant() {
    let dir = TempDir::for_cluster("stray-words");
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 2], dir.path(), &[]);
    let (own, other) = (cluster.server(0).client_address(), cluster.server(1).client_address());

    for (endpoints, count) in [(format!("{own}\r\n"), 1), (format!("{own},\r\n{other}\n# prod"), 2)]
    {
        for line in ["endpoint health", "defrag"] {
            let variables = [("ETCDCTL_ENDPOINTS", &*endpoints), ("ETCDCTL_COMMAND_TIMEOUT", "1m")];
            let output = run_tool(&our_etcdctl(), dir.path(), &variables, &split_args(line), b"");
            assert_eq!((output.code, output.out.lines().count()), (Some(0), count), "{output:?}");
        }
    }

    let etcdctl = Etcdctl::new(&cluster.url(0));
    for word in ["4711", "now", "m1", "localhost", &own, &format!("--cluster {other}")] {
        etcdctl.ok(&format!("defrag {word}"));
        etcdctl.ok(&format!("endpoint health {word}"));
    }
    for word in
        ["m2", other.rsplit(':').next().unwrap(), "192.0.2.1", &other, &format!("{own},{other}")]
    {
        etcdctl.fails(&format!("defrag {word}"), "--endpoints");
        etcdctl.fails(&format!("endpoint status {word}"), "--endpoints");
    }
    etcdctl.fails("defrag --cluster false", "--FLAG=false");
    etcdctl.fails("endpoint hashkv 2", "--rev");

    let txn = |input: &str| {
        let args = split_args(&format!("--endpoints={own} txn"));
        run_tool(&our_etcdctl(), dir.path(), &[], &args, input.as_bytes())
    };
    assert_eq!(txn("\nput k v\u{a0}\n\n\n# set k\nEND\n").out, "SUCCESS\n\nOK\n");
    assert!(txn("\nput k w\n\n\n# too\ndel k\n").err.contains("line 6: del k"));
    for (input, list) in [
        ("", "compares"),
        ("ver(\"a\") = \"0\"", "compares"),
        ("\n", "success requests"),
        ("\nput k w\n\n", "failure requests"),
    ] {
        let output = txn(input);
        assert_eq!((output.code, &*output.out), (Some(3), ""));
        assert!(output.err.starts_with("Error: EOF") && output.err.contains(list), "{output:?}");
    }
    assert_eq!(etcdctl.ok("get k"), "k\nv\n");
}

#[test]
fn watch_outlasts_a_command_that_is_slower_than_the_keepalive() {
    let dir = TempDir::new("slow-command");
    let flags = ["--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=3s"];
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&flags).start();
    let etcdctl = Etcdctl::new(&server.client_url());
    etcdctl.ok("put k first");

    // The first run of the command outlasts a ping, and the second value's history.
    let command = "test -e done || { sleep 6; echo slept; until test -e done; do sleep .1; done; }";
    let watch =
        script(&dir, &server.client_url(), &format!("ctl watch k --rev=2 -- sh -c '{command}'"));
    watch.expect_line("slept");

    for line in ["put k second", "put k third", "compaction 4"] {
        etcdctl.ok(line);
    }
    std::fs::write(dir.join("done"), "").unwrap();
    watch.expect_line("second");
    watch.expect_line("third");
}

#[test]
fn replace_tells_a_mistyped_member_from_a_removed_one() {
    let dir = TempDir::for_cluster("replace-typo");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let etcdctl = Etcdctl::new(&cluster.url(0));
    cluster.kill(2);
    wait_until("the removal", || (etcdctl.run("member remove m3").code == Some(0)).then_some(()));

    let urls = format!("--peer-urls=http://127.0.0.1:{}", free_port());
    etcdctl.fails(&format!("member replace m33 {urls}"), "no member has the name or ID m33");
    assert_eq!(etcdctl.ok("member list").lines().count(), 2);

    let resumed = script(&dir, &cluster.url(0), &format!("ctl member replace m3 {urls}"));
    resumed.expect_prefix("Start it with an empty data directory");
}

#[test]
fn own_commands_print_no_control_characters_of_users() {
    const TEXT: &str = "a\u{1b}[2J\u{9b}\u{202e}b";
    let dir = TempDir::new("users-text");
    let limits = dir.join("limits.json");
    let prefixes =
        serde_json::json!({"limits": [{"name": "n", "prefix": "/PREFIX/", "bytes": 999}]});
    let escaped = r"a\u001b[2J\u009b\u202eb";
    std::fs::write(&limits, prefixes.to_string().replace("PREFIX", escaped)).unwrap();

    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    launch.initial_cluster = false;
    launch.flags = vec![format!("--name={TEXT}"), format!("--limits-file={}", limits.display())];
    let server = launch.start();
    let etcdctl = Etcdctl::new(&server.client_url());
    etcdctl.ok(&format!("put /{TEXT}/k {TEXT}"));

    // Go's commands print values as they are.
    assert_eq!(etcdctl.ok("get --prefix / --print-value-only"), format!("{TEXT}\n"));

    let mut outputs = Vec::new();
    for line in ["top --once", "limits", "du", "history --prefix /", "check doctor", "clients"] {
        outputs
            .extend(["simple", "json"].map(|format| etcdctl.run(&format!("{line} -w {format}"))));
    }
    let du = etcdctl.ok("du -w json");
    assert!(du.contains(escaped) && serde_json::from_str::<serde_json::Value>(&du).is_ok(), "{du}");

    let url = server.launch().peer_url();
    server.stop();
    for line in ["recover data".to_owned(), format!("readdress {TEXT}={url}0 --data-dir data")] {
        outputs.push(run_tool(&our_etcdutl(), dir.path(), &[], &split_args(&line), b""));
    }

    for output in outputs {
        let printed = output.out + &output.err;
        assert!(
            !printed.is_empty() && !printed.contains(['\u{1b}', '\u{9b}', '\u{202e}']),
            "{printed:?}"
        );
    }
}
