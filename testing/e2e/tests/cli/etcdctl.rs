//! Compares etcdctl with Go etcdctl 3.7.5. Stdout, stderr and the exit code must match, except for
//! IDs, timestamps and durations. Requires `OXETCD_REFERENCE`.
//!
//! Each tool has its own oxetcd server, so that mutating commands start from the same state.

mod dialing;

use crate::tools::{
    HINT, RunningTool, SIGPIPE, ToolOutput, mask_output, our_etcdctl, our_etcdutl, run_tool,
    run_with_closed_output, split_args, wait_until,
};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, free_ports, run, text};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::temp::TempDir;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// An etcdctl binary with its own server.
struct Fixture {
    program: PathBuf,
    server: Server,
    dir: TempDir,
}

impl Fixture {
    fn new(program: PathBuf, label: &str) -> Fixture {
        let dir = TempDir::new(label);
        let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
        Fixture { program, server, dir }
    }

    fn run(&self, line: &str, input: &str, variables: &[(&str, &str)]) -> ToolOutput {
        let endpoint = self.server.client_address();
        let mut arguments = split_args(&line.replace("ENDPOINT", &endpoint));
        let variables: Vec<(&str, String)> = variables
            .iter()
            .map(|(name, value)| (*name, value.replace("ENDPOINT", &endpoint)))
            .collect();
        let variables: Vec<(&str, &str)> =
            variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let has_endpoints = arguments.iter().any(|word| word.starts_with("--endpoints"));
        if !has_endpoints && !variables.iter().any(|(name, _)| *name == "ETCDCTL_ENDPOINTS") {
            arguments.insert(0, format!("--endpoints={endpoint}"));
        }
        let output =
            run_tool(&self.program, self.dir.path(), &variables, &arguments, input.as_bytes());
        let names = [(endpoint, "ENDPOINT"), (self.server.launch().peer_url(), "PEER")];
        ToolOutput {
            code: output.code,
            out: mask_output(&output.out, &names),
            err: mask_output(&output.err, &names),
        }
    }
}

struct Comparison {
    go: Fixture,
    ours: Fixture,
    equal: usize,
}

impl Comparison {
    fn new(label: &str) -> Option<Comparison> {
        let reference = Reference::find()?;
        let go = Fixture::new(reference.program("3.7", "etcdctl"), &format!("{label}-go"));
        let ours = Fixture::new(our_etcdctl(), &format!("{label}-ours"));
        Some(Comparison { go, ours, equal: 0 })
    }

    fn compare(&mut self, line: &str, input: &str, variables: &[(&str, &str)]) {
        let go_result = self.go.run(line, input, variables);
        let ours = self.ours.run(line, input, variables);
        assert_eq!(go_result, ours, "etcdctl {line} {variables:?} < {input:?}");
        self.equal += 1;
    }

    fn compare_all(&mut self, lines: &[&str]) {
        lines.iter().for_each(|line| self.compare(line, "", &[]));
    }

    /// Runs Go's etcdctl and oxetcd's against the same server and asserts equal output. This is for
    /// output that would differ between two servers, such as raw IDs, sizes or raft indexes.
    fn compare_on_one_server(&mut self, line: &str) {
        let endpoint = self.ours.server.client_address();
        let arguments = split_args(&format!("--endpoints={endpoint} {line}"));

        // A flush changes the sizes that the server reports.
        let (go_result, ours) = crate::tools::wait_until("a stable state", || {
            let [before, ours, after] = [&self.go, &self.ours, &self.go].map(|fixture| {
                let output = run_tool(&fixture.program, fixture.dir.path(), &[], &arguments, b"");
                ToolOutput { err: mask_output(&output.err, &[]), ..output }
            });
            (before == after).then_some((after, ours))
        });
        assert_eq!(go_result, ours, "etcdctl {line}");
        self.equal += 1;
    }

    /// Compares usage errors only up to the usage line, because the flag descriptions may differ
    /// from Go's.
    fn compare_usage_errors(&mut self, lines: &[&str]) {
        for line in lines {
            let head = |output: ToolOutput| {
                (
                    output.code,
                    output.out.is_empty(),
                    output.err.lines().take(3).collect::<Vec<_>>().join("\n"),
                )
            };
            assert_eq!(
                head(self.go.run(line, "", &[])),
                head(self.ours.run(line, "", &[])),
                "etcdctl {line}"
            );
            self.equal += 1;
        }
    }

    fn finish(self, name: &str) {
        println!("{name}: {} equal command lines", self.equal);
    }
}

#[test]
fn keys_and_values() {
    let Some(mut comparison) = Comparison::new("keys") else { return };
    comparison.compare_all(&[
        "put a b",
        "put a b -w json",
        "put a b -w fields",
        "put a b -w table",
        "put a b -w foo",
        "put a c --prev-kv",
        "put a d --prev-kv -w json",
        "put a e --prev-kv -w fields",
        "put new x --prev-kv",
        "put a b --lease=zz",
        "put a b --lease=1234",
        "put a b --ignore-value",
        "put a --ignore-value",
        "put xx --ignore-value",
        "put xx y --ignore-lease",
        "put",
        "put a",
        "put k -- -v",
        "put -- -k v",
        "put 'html' '<a&b>'",
        "get",
        "get a",
        "get a -w json",
        "get a -w fields",
        "get a -w table",
        "get a -wjson",
        "-w json get a",
        "get a b --prefix",
        "get k --prefix true",
        "get a --prefix --from-key",
        "get a --keys-only --count-only",
        "get a --count-only",
        "get a --count-only -w fields",
        "get a --count-only -w json",
        "get a --print-value-only",
        "get a --print-value-only -w json",
        "get a --keys-only",
        "get a --keys-only --print-value-only",
        "get a --hex",
        "get a --hex -w json",
        "get a --hex -w fields",
        "get ''",
        "get '' --prefix",
        "get '' --from-key --keys-only",
        "get '' --prefix -w json --limit=2",
        "get '' --prefix -w fields --limit 2",
        "get '' --prefix --sort-by=modify --order=descend --keys-only",
        "get '' --prefix --sort-by=VALUE --order=ASCEND",
        "get --prefix '' --stream -w json",
        "get a z --keys-only",
        "get -- -k",
        "get --limit=-3 k",
        "get --limit 0x10 k",
        "get html -w json",
        "get html -w fields",
        "get a --rev=10000",
        "get a --rev=2",
        "get a --consistency=x",
        "get a --consistency=s",
        "get a --order=foo",
        "get a --sort-by=foo",
        "get a --min-mod-rev=5 --max-mod-rev=4",
        "get a --min-create-rev=5 --max-create-rev=4",
        "get a --min-mod-rev=1 --max-mod-rev=4",
        "get nothing -w json",
        "get nothing -w fields",
        "get nothing",
        "del",
        "del a b c",
        "del nothing",
        "del nothing -w json",
        "del a --prev-kv",
        "del k --prev-kv -w json",
        "del html --prev-kv -w fields",
        "del a --prefix --from-key",
        "del a b --prefix",
        "del ''",
        "del a z --range",
        "compaction",
        "compaction x",
        "compaction 10000",
        "compaction 4",
        "compaction 4",
        "compact 5 --physical",
        "get a --rev 1",
    ]);
    for line in
        ["get --prefix '' -w protobuf", "get --prefix '' -w json", "--max-recv-bytes=10 get stdin"]
    {
        comparison.compare_on_one_server(line);
    }
    comparison.compare("put stdin", "from standard input\n", &[]);
    comparison.compare_all(&["get stdin", "get stdin -w json"]);
    comparison.compare("put empty", "", &[]);
    comparison.finish("keys and values");
}

#[test]
fn transactions() {
    oxetcd_e2e::long_test!();
    let Some(mut comparison) = Comparison::new("txn") else { return };
    let inputs = [
        "ver(\"zz\") = \"0\"\n\nput a \"x y\"\nget k\n\nget b\n\n",
        "val(\"k\") = \"nope\"\n\nput a b\n\nget k\ndel nothing\n\n",
        "mod(\"a\") > \"-1\"\n\n\n\n",
        "val(\"a\") < `q`\n\n\n\n",
        "foo\n\n\n\n",
        "bar(\"a\") = \"0\"\n\n\n\n",
        "ver(\"a\") = \"x\"\n\n\n\n",
        "ver(\"a\")=\"0\"\n\n\n\n",
        "ver(a) = \"0\"\n\n\n\n",
        "\nfoo\n\n\n",
        "\nget\n\n\n",
        "\nfoo x\n\n\n",
        "\nput a\n\n\n",
        "\nget a --prefix --from-key\n\n\n",
        "\nget a b --prefix\n\n\n",
        "\nput 'x y' z --prev-kv\nput p q\n\n\n",
        "\ndel \"\" --prefix --prev-kv\n\n\n",
        "\nput a b\nput a c\n\n\n",
        "\nput k v --lease=zz\n\n\n",
        "\nput k v --lease=99\n\n\n",
        "\nput \"q\\x01\" \"\\u00e9\"\nget \"q\\x01\"\n\n\n",
    ];
    for input in inputs {
        for line in ["txn", "txn -w json", "txn -w fields", "txn -i", "txn -w table"] {
            comparison.compare(line, input, &[]);
        }
    }
    comparison.compare_all(&["txn x"]);
    comparison.finish("transactions");
}

#[test]
fn leases() {
    let Some(mut comparison) = Comparison::new("leases") else { return };
    comparison.compare_all(&[
        "lease grant",
        "lease grant x",
        "lease grant 100",
        "lease grant 100 -w json",
        "lease grant 100 -w fields",
        "lease grant 100 -w table",
        "lease grant 1 2",
        "lease list",
        "lease list -w json",
        "lease list -w fields",
        "lease revoke zz",
        "lease revoke",
        "lease revoke 1234",
        "lease timetolive 1234",
        "lease timetolive 1234 -w json",
        "lease timetolive 1234 -w fields",
        "lease timetolive",
        "lease timetolive zz",
        "lease keep-alive --once 1234",
        "lease keep-alive",
        "lease grant -- -5",
    ]);
    // Grant one lease with Go's etcdctl and one with oxetcd's. Each has its own server, so the IDs
    // that replace `LEASE` in the commands below differ.
    let ids: Vec<String> = [&comparison.go, &comparison.ours]
        .map(|fixture| {
            let arguments = split_args(&format!(
                "--endpoints={} lease grant 1000",
                fixture.server.client_address()
            ));
            let output = run_tool(&fixture.program, fixture.dir.path(), &[], &arguments, b"");
            output.out.split(' ').nth(1).expect("no lease ID in the output").to_owned()
        })
        .to_vec();
    for line in [
        "put leased x --lease=LEASE",
        "get leased -w json",
        "get leased -w fields",
        "lease timetolive LEASE --keys",
        "lease timetolive LEASE --keys -w json",
        "lease timetolive LEASE --keys -w fields",
        "lease keep-alive --once LEASE",
        "lease keep-alive --once LEASE -w json",
        "lease keep-alive --once LEASE -w fields",
        "lease revoke LEASE -w json",
        "get leased",
        "lease revoke LEASE",
    ] {
        let mut go_result = comparison.go.run(&line.replace("LEASE", &ids[0]), "", &[]);
        let mut ours = comparison.ours.run(&line.replace("LEASE", &ids[1]), "", &[]);
        if line.contains("timetolive") {
            // Round the remaining TTL of the 1000 s lease to 999 before comparing, because it
            // depends on how long the commands since the grant took.
            for ttl in 990..999 {
                go_result.out = go_result.out.replace(&ttl.to_string(), "999");
                ours.out = ours.out.replace(&ttl.to_string(), "999");
            }
        }
        assert_eq!(go_result, ours, "etcdctl {line}");
        comparison.equal += 1;
    }
    comparison.finish("leases");
}

#[test]
fn endpoints_members_and_maintenance() {
    oxetcd_e2e::long_test!();
    let Some(mut comparison) = Comparison::new("cluster") else { return };
    let read_only = [
        "endpoint status",
        "endpoint status -w json",
        "endpoint status -w fields",
        "endpoint status -w table",
        "endpoint status -w protobuf",
        "endpoint status --cluster",
        "endpoint hashkv",
        "endpoint hashkv -w json",
        "endpoint hashkv -w fields",
        "endpoint hashkv -w table",
        "endpoint hash",
    ];
    comparison.compare_all(&["put a b"]);
    for line in read_only {
        comparison.compare_on_one_server(line);
    }
    comparison.compare_all(&[
        "endpoint health",
        "endpoint health -w json",
        "endpoint health -w fields",
        "endpoint health -w table",
        "endpoint health --cluster",
        "endpoint hashkv --rev=99999",
        "member list",
        "member list -w json",
        "member list -w fields",
        "member list -w table",
        "member list --hex",
        "member list --hex -w json",
        "member list --hex -w fields",
        "member list --consistency=s",
        "member add",
        "member add x",
        "member add x --peer-urls=foo",
        "member add x y --peer-urls=foo",
        "member add x http://y",
        "member remove zz",
        "member remove 1234",
        "member update 1",
        "member promote 1234",
        "move-leader",
        "move-leader zz",
        "move-leader 1234",
        "downgrade validate",
        "downgrade validate 3.5",
        "alarm list",
        "alarm list x",
        "alarm list -w json",
        "alarm list -w fields",
        "alarm list -w table",
        "alarm disarm",
        "alarm disarm x",
        "alarm disarm -w json",
        "alarm disarm -w fields",
        "defrag",
        "defrag --cluster",
        "defrag -w json",
        "snapshot save",
        "snapshot save a b",
        "snapshot save image.db",
        "snapshot save nowhere/image.db",
        "check perf --load=q",
        "version",
        "version x",
    ]);
    comparison.finish("endpoints, members and maintenance");
}

#[test]
fn arguments_flags_and_env_vars() {
    oxetcd_e2e::long_test!();
    let Some(mut comparison) = Comparison::new("words") else { return };
    let (dead, _) = free_ports();
    comparison.compare_all(&[
        "nonsense",
        "ge a",
        "e",
        "m",
        "pt",
        "set",
        "Get a",
        "put a b",
        "lock",
        "lock l echo hi",
        "lock l3 no-such-command",
        "lock l4 -- sh -c 'exit 7'",
        "lock l5 -- sh -c 'kill -9 $$'",
        "lock l6 /no/such/command",
        "elect",
        "elect x",
        "elect -l x y",
        "watch",
        "watch --",
        "watch k --prefix e",
        "get a --cert x",
        "get a --cert=",
        "get a --cacert=no-such-file",
        "get a --cert=no-such-file --key=y",
        "--no-sync get a",
        "--endpoints=http://ENDPOINT/x get a",
        "--endpoints=ENDPOINT,ENDPOINT snapshot save x.db",
        "--endpoints= get a",
        "--user=root:x get a",
        "--max-request-bytes=10 put a bbbbbbbbbbbbbbbb",
        "--max-recv-bytes=10 --max-request-bytes=20 get a",
    ]);
    for line in [
        "get a",
        "put a b",
        "endpoint health",
        "endpoint status",
        "endpoint hashkv -w json",
        "member list",
    ] {
        comparison.compare(
            &format!("--endpoints=127.0.0.1:{dead} --command-timeout=2s {line}"),
            "",
            &[],
        );
    }
    comparison.compare(&format!("--endpoints=127.0.0.1:{dead},ENDPOINT get a"), "", &[]);
    comparison.compare_usage_errors(&[
        "get --foo",
        "get -x",
        "get -hx",
        "get --=x",
        "get ---x",
        "get a -w",
        "get a --limit",
        "get --limit=x",
        "--command-timeout=5 get a",
        "--hex=zz get a",
        "get a --keepalive-time=1h2",
        "completion",
        "completion foo",
    ]);
    let endpoint = ("ETCDCTL_ENDPOINTS", "ENDPOINT");
    comparison.compare("get a", "", &[endpoint]);
    comparison.compare("get a", "", &[endpoint, ("ETCDCTL_FOO", "x")]);
    comparison.compare("get a", "", &[endpoint, ("ETCDCTL_WRITE_OUT", "json")]);
    comparison.compare("get a", "", &[endpoint, ("ETCDCTL_HEX", "true")]);
    comparison.compare("endpoint health", "", &[endpoint, ("ETCDCTL_CLUSTER", "true")]);
    comparison.compare("watch k", "", &[endpoint, ("ETCDCTL_WATCH_KEY", "k")]);
    comparison.compare("version", "", &[("ETCDCTL_FOO", "x")]);
    comparison.finish("arguments, flags and environment variables");
}

/// User and role commands, which are compared in each text output format.
const ROLES: &[&str] = &[
    "auth status",
    "user list",
    "role list",
    "user get nobody",
    "role get nobody",
    "role add r",
    "role add r",
    "user add one --no-password",
    "user add two:with:colons",
    "user add three --new-user-password=x",
    "user add four --no-password --new-user-password=x",
    "user add :x",
    "user add '' --new-user-password=x",
    "user grant-role one r",
    "user grant-role one root",
    "user grant-role nobody r",
    "role grant-permission r read a z",
    "role grant-permission r READ foo",
    "role grant r readwrite pp --prefix",
    "role grant-permission r write zz --from-key",
    "role grant-permission r read '' --prefix",
    "role grant-permission r write ''",
    "role grant-permission r read ''",
    "role get r",
    "role get root",
    "user get one",
    "user get one --detail",
    "user get two",
    "user list",
    "role list",
    "role revoke-permission r foo",
    "role revoke-permission r a z",
    "role revoke-permission r zz --from-key",
    "role revoke-permission r pp --prefix",
    "role revoke-permission r '' --prefix",
    "role revoke-permission r nope",
    "role get r",
    "user revoke-role one r",
    "user revoke-role one r",
    "role delete r",
    "role delete r",
    "user delete one",
    "user delete two",
    "user delete three",
    "user delete four",
    "user delete four",
];

#[test]
fn users_and_roles() {
    oxetcd_e2e::long_test!();
    let Some(mut comparison) = Comparison::new("users") else { return };
    for format in ["simple", "fields", "json", "table"] {
        ROLES.iter().for_each(|line| comparison.compare(&format!("-w {format} {line}"), "", &[]));
    }
    // Create a role and a user for the `-w protobuf` comparisons below. Those run Go's etcdctl and
    // oxetcd's against one server, because protobuf output contains server-specific IDs.
    for line in [
        "role add r",
        "role grant-permission r write a z",
        "user add one --no-password",
        "user grant-role one r",
    ] {
        assert_eq!(comparison.ours.run(line, "", &[]).code, Some(0), "{line}");
    }
    for line in [
        "auth status",
        "user list",
        "user get one",
        "user get one --detail",
        "role list",
        "role get r",
    ] {
        comparison.compare_on_one_server(&format!("-w protobuf {line}"));
    }
    comparison.compare_all(&[
        "auth enable a",
        "auth disable a",
        "auth status a",
        "user add",
        "user add a b",
        "user delete",
        "user get a b",
        "user list a",
        "user passwd",
        "user grant-role a",
        "user revoke-role a",
        "role add",
        "role delete a b",
        "role get",
        "role list a",
        "role grant-permission",
        "role grant-permission a read",
        "role grant-permission a bad k",
        "role grant-permission a read k z --prefix",
        "role grant-permission a read k z --from-key",
        "role grant-permission a read k --prefix --from-key",
        "role grant-permission a read '' --prefix --from-key",
        "role revoke-permission",
        "role revoke-permission a",
        "role revoke-permission a k z --from-key",
    ]);
    comparison.finish("users and roles");
}

#[test]
fn authentication_on_and_off() {
    oxetcd_e2e::long_test!();
    let Some(mut comparison) = Comparison::new("auth") else { return };
    comparison.compare("user add scripted --interactive=false", "  secret \n", &[]);
    comparison.compare("user add root --interactive=false", "first\n", &[]);
    comparison.compare("user passwd root --interactive=false", "second\n", &[]);
    // Interactive prompts read the password twice. Ignore the `stty` errors that Go etcdctl prints
    // without a terminal.
    for (line, typed) in [
        ("user add typed", "same\nsame\n"),
        ("user add other", "same\ndifferent\n"),
        ("user add empty", "\n"),
        ("user passwd typed", "new\nnew\n"),
        ("user passwd nobody", "new\nnew\n"),
    ] {
        let [go_result, ours] = [&comparison.go, &comparison.ours].map(|fixture| {
            let output = fixture.run(line, typed, &[]);
            let err = output
                .err
                .lines()
                .filter(|line| !line.starts_with("stty"))
                .collect::<Vec<_>>()
                .join("\n");
            ToolOutput { err, ..output }
        });
        assert_eq!(go_result, ours, "etcdctl {line}");
        comparison.equal += 1;
    }
    comparison.compare_all(&[
        "auth enable",
        "auth status",
        "--user=root:second auth status",
        "--user=root:second auth status -w json",
        "--user=root:first get a",
        "--user=root --password=second put a b",
        "--user=typed:new get a",
        "--user=scripted:secret put a c",
        "--user=root:second role add reader",
        "--user=root:second role grant-permission reader read a",
        "--user=root:second user grant-role typed reader",
        "--user=typed:new get a",
        "--user=typed:new put a c",
        "--user=typed:new user get typed",
        "--user=typed:new user get root",
        "--user=typed:new role get reader --command-timeout=5s",
        "--user=typed:new user list",
        "--user=root:second role get root",
        "--user=root:second auth enable",
        "--user=typed:new auth disable",
        "--user=root:second user delete root",
        "--user=root:second auth disable",
        "--user=root:second get a",
        "get a",
        "auth disable",
    ]);
    comparison.finish("authentication");
}

/// Covers intentional differences from Go etcdctl 3.7.5 (see docs/reference/compatibility.md).
#[test]
fn accepts_legacy_usage_that_go_rejects() {
    let dir = TempDir::new("kinder");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoint = server.client_address();
    let etcdctl = |line: &str, variables: &[(&str, &str)]| {
        run_tool(&our_etcdctl(), dir.path(), variables, &split_args(line), b"")
    };
    let both = etcdctl(
        &format!("--endpoints={endpoint} member list"),
        &[("ETCDCTL_ENDPOINTS", "127.0.0.1:1")],
    );
    assert!(both.code == Some(0) && both.out.contains("started, default"), "{both:?}");
    assert!(
        both.err.contains("ETCDCTL_ENDPOINTS") && both.err.contains("\"level\":\"warn\""),
        "{both:?}"
    );
    let api = etcdctl(&format!("--endpoints={endpoint} get a"), &[("ETCDCTL_API", "3")]);
    assert_eq!((api.code, api.err.as_str()), (Some(0), ""));
    let api = etcdctl(&format!("--endpoints={endpoint} get a"), &[("ETCDCTL_API", "2")]);
    assert!(
        api.code == Some(0)
            && api.err.lines().count() == 1
            && api.err.contains("the v2 API has been removed"),
        "{api:?}"
    );
    let old = etcdctl(
        &format!("--endpoints={endpoint} --cert-file= --key-file= --ca-file=nowhere get a"),
        &[],
    );
    assert_eq!(old.code, Some(128), "{old:?}");
    assert!(
        old.err.contains("--ca-file is a deprecated alias of --cacert")
            && old.err.contains("open nowhere"),
        "{old:?}"
    );
    // The legacy flag `--ca-file` overrides `ETCDCTL_CACERT`. As in Go, its variable is ignored.
    let old =
        etcdctl("--ca-file=typed get a", &[("ETCDCTL_CACERT", "set"), ("ETCDCTL_CA_FILE", "old")]);
    assert!(old.code == Some(128) && old.err.contains("open typed: "), "{old:?}");
    assert_eq!(old.err.matches("ETCDCTL_CACERT").count(), 1, "{old:?}");
    let old = etcdctl(&format!("--endpoints={endpoint} get a"), &[("ETCDCTL_CA_FILE", "old")]);
    assert_eq!(old.code, Some(0), "{old:?}");
    // `lock` cannot print its key in table format, so it must fail and release the lock. Go etcdctl
    // exits while holding the lock, which blocks the next client for a minute.
    let lock = etcdctl(&format!("--endpoints={endpoint} -w table lock name"), &[]);
    assert_eq!((lock.code, lock.out.as_str()), (Some(4), ""), "{lock:?}");
    let left = etcdctl(&format!("--endpoints={endpoint} get name --prefix"), &[]);
    assert_eq!((left.code, left.out.as_str()), (Some(0), ""), "the lock was not released");
    // `auth enable` succeeds even if the root role already exists.
    for line in ["user add root:x", "role add root", "auth enable"] {
        let result = etcdctl(&format!("--endpoints={endpoint} {line}"), &[]);
        assert_eq!(result.code, Some(0), "{line}: {result:?}");
    }
}

/// An unparsable environment variable leaves its flag at the default. Go etcdctl uses zero, which
/// makes timeouts expire immediately.
#[test]
fn invalid_env_var_keeps_flag_default() {
    let dir = TempDir::new("variables");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let line = split_args(&format!("--endpoints={} put a b", server.client_address()));
    for (variable, value, kept) in [
        ("ETCDCTL_COMMAND_TIMEOUT", "5", "--command-timeout is 5s"),
        ("ETCDCTL_DIAL_TIMEOUT", "5", "--dial-timeout is 2s"),
        ("ETCDCTL_MAX_REQUEST_BYTES", "1MB", "--max-request-bytes is 0"),
        ("ETCDCTL_DEBUG", "yes", "--debug is false"),
    ] {
        let output = run_tool(&our_etcdctl(), dir.path(), &[(variable, value)], &line, b"");
        assert_eq!((output.code, output.out.as_str()), (Some(0), "OK\n"), "{output:?}");
        let (prefix, suffix) =
            (format!("Warning: {variable} is invalid ("), format!("); {kept}\n"));
        assert!(output.err.starts_with(&prefix) && output.err.ends_with(&suffix), "{output:?}");
        assert_eq!(output.err.lines().count(), 1, "{output:?}");
    }
}

#[test]
fn unknown_variables_are_logged_without_their_values() {
    let dir = TempDir::new("secret-variables");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let line = split_args(&format!("--endpoints={} --debug put a b", server.client_address()));

    for variable in ["ETCDCTL_USERNAME", "ETCDCTL_DEST_PASSWORD", "ETCDCTL_PASWORD"] {
        let variables = [(variable, "root:hunter2")];
        let output = run_tool(&our_etcdctl(), dir.path(), &variables, &line, b"");

        assert_eq!(output.code, Some(0), "{output:?}");
        let field = format!(r#""environment-variable":"{variable}""#);
        assert!(output.err.contains(&field) && !output.err.contains("hunter2"), "{output:?}");
    }
}

/// A removed flag produces a hint with its replacement, which can depend on the command.
#[test]
fn removed_flags_hint_at_their_replacements() {
    let dir = TempDir::new("old-flags");
    for (line, hint) in [
        (
            "role grant r --path /a --read",
            "--path was removed; replacement: etcdctl role grant-permission ROLE ",
        ),
        (
            "role revoke r --path /a",
            "--path was removed; replacement: etcdctl role revoke-permission ROLE KEY",
        ),
        (
            "user grant u --roles r",
            "--roles was removed; replacement: etcdctl user grant-role USER ROLE",
        ),
        (
            "user revoke u --roles r",
            "--roles was removed; replacement: etcdctl user revoke-role USER ROLE",
        ),
        ("defrag --data-dir d", "--data-dir was removed; replacement: etcdutl defrag --data-dir "),
        ("--version", "--version was removed; replacement: etcdctl version"),
        ("-v", "-v was removed; replacement: etcdctl version"),
        ("get a --quorum", "--quorum was removed; replacement: nothing: "),
        ("get a --sort", "--sort was removed; replacement: --order=ASCEND "),
        ("get a -q", "-q was removed; replacement: nothing: "),
        ("watch a --forever", "--forever was removed; replacement: nothing: "),
        ("watch a -f", "-f was removed; replacement: nothing: "),
        ("watch a -r", "-r was removed; replacement: --prefix"),
        ("watch a --after-index 5", "--after-index was removed; replacement: --rev=REVISION"),
    ] {
        let output = run_tool(&our_etcdctl(), dir.path(), &[], &split_args(line), b"");
        let last = output.err.lines().last().unwrap_or_default();
        assert!(
            output.code == Some(1) && last.starts_with(&format!("{HINT}{hint}")),
            "{line}: {output:?}"
        );
    }
}

/// A command suggested in a hint can be run as is: it repeats the failed command's TLS flags under
/// their current names.
#[test]
fn suggested_commands_repeat_connection_flags() {
    let dir = TempDir::new("hinted-lines");
    let ca = TestCa::new(dir.path(), "ca");
    let pair =
        ca.issue(&CertSpec::both("server", "etcd", &["127.0.0.1"])).flags("cert-file", "key-file");
    let launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_tls(true, false);
    let server = launch.with_flags(&[pair[0].as_str(), pair[1].as_str()]).start();
    let url = server.client_url();
    let etcdctl = |line: &str| {
        run_tool(
            &our_etcdctl(),
            dir.path(),
            &[],
            &split_args(&format!("--endpoints={url} {line}")),
            b"",
        )
    };
    let added = etcdctl("--cacert=ca.crt member add second --peer-urls=http://127.0.0.1:9");
    assert_eq!(added.code, Some(0), "{added:?}");
    for (flags, repeated) in [
        ("--ca-file=ca.crt", "--cacert=ca.crt"),
        ("--insecure-skip-tls-verify", "--insecure-skip-tls-verify=true"),
    ] {
        // Adding a third member fails because the second never started.
        let output = etcdctl(&format!("{flags} member add third --peer-urls=http://127.0.0.1:8"));
        let line = format!("run etcdctl --endpoints={url} {repeated} check doctor");
        assert!(output.code == Some(1) && output.err.contains(&line), "{output:?}");
    }
}

/// As with Go etcdctl, `etcdctl watch k | head -1` exits on SIGPIPE at the next event.
#[test]
fn closed_stdout_causes_sigpipe_exit() {
    let dir = TempDir::new("unread");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoint = server.client_address();
    let etcdctl = |line: &str| {
        run_tool(
            &our_etcdctl(),
            dir.path(),
            &[],
            &split_args(&format!("--endpoints={endpoint} {line}")),
            b"",
        )
    };
    assert_eq!(etcdctl("put k v").code, Some(0));
    let go = Reference::find().map(|reference| reference.program("3.7", "etcdctl"));
    for program in [our_etcdctl()].into_iter().chain(go) {
        let get = format!("--endpoints={endpoint} get k");
        for line in [
            "version",
            "options",
            "help",
            "member",
            "completion bash",
            "__complete ''",
            "nonsense",
            &get,
        ] {
            assert_eq!(
                run_with_closed_output(&program, dir.path(), line),
                Some(SIGPIPE),
                "{} {line}",
                program.display()
            );
        }
        let granted = etcdctl("lease grant 6").out;
        let lease = granted.split(' ').nth(1).expect("no lease ID in the output");
        for line in ["watch k --rev=1", &format!("lease keep-alive {lease}")] {
            let (reader, writer) = std::io::pipe().expect("failed to create a pipe");
            let mut command = Command::new(&program);
            command.arg(format!("--endpoints={endpoint}")).args(split_args(line)).stdout(writer);
            let mut child = command.spawn().expect("failed to run the command");
            // Read one line, then drop the reader to close the pipe.
            BufReader::new(reader)
                .lines()
                .next()
                .expect("an expected output line is missing")
                .expect("failed to read UTF-8 text");
            let status = wait_until("the tool to exit after its stdout was closed", || {
                etcdctl("put k v");
                child.try_wait().expect("failed to wait for the process")
            });
            assert_eq!(status.signal(), Some(SIGPIPE), "{} {line}", program.display());
        }
    }
    // A write error other than a broken pipe is reported on stderr.
    let full =
        std::fs::File::options().write(true).open("/dev/full").expect("failed to open the file");
    let output =
        Command::new(our_etcdctl()).arg("version").stdout(full).stderr(Stdio::piped()).output();
    let output = output.expect("failed to run the command");
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(text(&output.stderr), "Error: write to standard output: no space left on device\n");
}

#[test]
fn failed_snapshot_rename_removes_partial_file() {
    let dir = TempDir::new("snapshot-name");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    std::fs::create_dir(dir.join("taken")).expect("failed to create the directory");
    let line = split_args(&format!("--endpoints={} snapshot save taken", server.client_address()));
    let output = run_tool(&our_etcdctl(), dir.path(), &[], &line, b"");
    assert!(
        output.code == Some(5) && output.err.contains("could not rename taken.part to taken"),
        "{output:?}"
    );
    assert!(!dir.join("taken.part").exists());
}

/// `snapshot save` shows its progress when run in a terminal. The `script` utility provides the
/// pseudo-terminal.
#[test]
fn snapshot_save_shows_progress_on_terminal() {
    let dir = TempDir::new("share");
    if Command::new("script").arg("--version").output().is_err() {
        oxetcd_e2e::skipped!("`script` is not installed; it is needed to create a pseudo-terminal");
        return;
    }
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let put = split_args(&format!("--endpoints={} put large", server.client_address()));
    assert_eq!(run_tool(&our_etcdctl(), dir.path(), &[], &put, &vec![b'v'; 1 << 20]).code, Some(0));
    let (program, snapshot) = (our_etcdctl(), dir.join("image.db"));
    let line = format!(
        "{} --endpoints={} snapshot save {}",
        program.display(),
        server.client_address(),
        snapshot.display()
    );
    let output =
        run(Command::new("script").env("TERM", "xterm").args(["-qefc", &line, "/dev/null"]));
    let shown = text(&output.stdout);
    assert!(output.status.success() && snapshot.exists(), "{shown}");
    let mut states = shown.split('\r').map(str::trim_end).filter(|state| state.contains("saved "));
    assert!(states.any(|state| state.contains(" of ") && state.ends_with('%')), "{shown:?}");
}

/// SIGINT still terminates a command after it has prompted for a password.
#[test]
fn watch_is_interruptible_after_password_prompt() {
    let dir = TempDir::new("prompt-watch");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoint = server.client_address();
    let put = split_args(&format!("--endpoints={endpoint} put k v"));
    assert_eq!(run_tool(&our_etcdctl(), dir.path(), &[], &put, b"").code, Some(0));
    let mut watch = RunningTool::start(&our_etcdctl(), &endpoint, "--user=root watch k --rev=1");
    watch.write_stdin("secret\n");
    assert_eq!(watch.take(4), ["Password: ", "PUT", "k", "v"]);
    assert_eq!(watch.interrupt(), None, "SIGINT should terminate the watch");
}

/// Uses `script` to run etcdctl in a pseudo-terminal and sends Ctrl-C at the password prompt.
#[test]
fn interrupted_password_prompt_restores_terminal() {
    if Command::new("script").arg("--version").output().is_err() {
        oxetcd_e2e::skipped!("`script` is not installed; it is needed to create a pseudo-terminal");
        return;
    }
    let line = format!("{} --user=root get k; echo code $?; stty -a", our_etcdctl().display());
    let mut script = Command::new("script");
    script.args(["-qefc", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = script.spawn().expect("failed to run the command");
    let (mut keyboard, screen) = (
        child.stdin.take().expect("stdin should be piped"),
        child.stdout.take().expect("stdout should be piped"),
    );
    let (mut screen, mut shown) = (BufReader::new(screen), Vec::new());
    screen.read_until(b':', &mut shown).expect("read failed");
    assert_eq!(text(&shown), "Password:");
    keyboard.write_all(b"half\x03").expect("write failed");
    let mut rest = String::new();
    screen.read_to_string(&mut rest).expect("read failed");
    assert!(child.wait().expect("failed to wait for the process").success(), "{rest}");
    for text in ["code 255", " echo ", "isig icanon "] {
        assert!(rest.contains(text), "no {text:?}: {rest}");
    }
    assert!(!rest.contains("half"), "{rest}");
}

#[test]
fn flag_value_completion_matches_go() {
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::new("complete");
    for (tool, ours, lines) in [
        ("etcdctl", our_etcdctl(), &COMPLETION_INPUTS[..]),
        (
            "etcdutl",
            our_etcdutl(),
            &["snapshot status -w ''", "-w=", "snapshot restore --name ''"][..],
        ),
    ] {
        for line in lines.iter().map(|line| split_args(&format!("__complete {line}"))) {
            let [go_result, ours] = [&reference.program("3.7", tool), &ours].map(|program| {
                let ToolOutput { code, out, .. } = run_tool(program, dir.path(), &[], &line, b"");
                (code, out)
            });
            assert_eq!(go_result, ours, "{tool} {line:?}");
        }
    }
}

/// Partial command lines for testing shell completion.
const COMPLETION_INPUTS: [&str; 20] = [
    "get --write-out ''",
    "get --write-out=j",
    "get -w ''",
    "get -w=",
    "get -wj",
    "get -w",
    "--write-out ''",
    "txn -iw ''",
    "get --consistency=",
    "get --order d",
    "get --sort-by ''",
    "check perf --load ''",
    "get --cacert ''",
    "get --limit ''",
    "get --prefix ''",
    "get --nosuch ''",
    "get --nosuch=",
    "--endpoints ''",
    "snapshot save ''",
    "completion b",
];

/// The completion script must handle bash splitting `COMP_WORDS` at `=` and `:`.
#[test]
fn bash_completion_offers_matching_candidates() {
    let ours = our_etcdctl();
    let dir = ours.parent().expect("the path has no parent").display();
    for (line, comp_words, expected) in [
        ("get --write-out=j", "get --write-out = j", "json"),
        ("get -w ''", "get -w ''", "fields json protobuf simple table"),
        ("get -w t", "get -w t", "table"),
        ("--endpoints=http://a:1 mem", "--endpoints = http : //a : 1 mem", "member"),
        ("member ", "member ''", "add list promote remove replace update"),
    ] {
        let script = format!(
            "PATH={dir}:$PATH; source <(etcdctl completion bash); COMP_LINE=\"etcdctl {line}\"
             COMP_WORDS=(etcdctl {comp_words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
             __etcdctl_complete; echo \"${{COMPREPLY[@]}}\""
        );
        let output = run(Command::new("bash").args(["-c", &script]));
        assert_eq!(text(&output.stdout).trim_end(), expected, "{line}: {}", text(&output.stderr));
    }
}

#[test]
fn help_lists_commands_and_exits_zero() {
    let dir = TempDir::new("help");
    let etcdctl = |line: &str| run_tool(&our_etcdctl(), dir.path(), &[], &split_args(line), b"");
    for line in [
        "",
        "-h",
        "help",
        "get -h",
        "help member list",
        "member",
        "member foo",
        "lease grnt",
        "help foo",
        "options",
    ] {
        let output = etcdctl(line);
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
    }
    let root = etcdctl("").out;
    for name in [
        "get",
        "put",
        "watch",
        "txn",
        "lease",
        "endpoint",
        "snapshot",
        "lock",
        "check",
        "completion",
        "version",
    ] {
        assert!(root.contains(&format!("\n  {name:11} ")), "no {name} in {root}");
    }
    assert!(
        !root.contains("--endpoints") && etcdctl("options").out.contains("--endpoints strings"),
        "{root}"
    );
    for shell in ["bash", "zsh", "fish", "powershell"] {
        assert!(etcdctl(&format!("completion {shell}")).out.contains("__complete"), "{shell}");
    }
    assert_eq!(etcdctl("__completeNoDesc member l").out, "list\n:4\n");
}

#[test]
fn watches_print_the_same_events() {
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::new("watches");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoint = server.client_address();
    let go = reference.program("3.7", "etcdctl");
    for line in ["put wk v1", "put wk 'v 2'", "put wk2 x", "del wk", "put wk v3"] {
        assert_eq!(
            run_tool(
                &go,
                dir.path(),
                &[],
                &split_args(&format!("--endpoints={endpoint} {line}")),
                b""
            )
            .code,
            Some(0)
        );
    }
    let command =
        "echo $ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
    let mut equal = 0;
    for (line, count) in [
        ("watch wk --rev=2".to_owned(), 12),
        ("watch wk --prefix --prev-kv --rev=2".to_owned(), 19),
        ("watch wk --rev=2 -w json".to_owned(), 1),
        ("watch wk --rev=2 -w fields".to_owned(), 32),
        ("watch wk wk3 --rev=3 --hex".to_owned(), 12),
        (format!("watch wk --rev=2 -- sh -c '{command}'"), 16),
    ] {
        let mut both =
            [&go, &our_etcdctl()].map(|program| RunningTool::start(program, &endpoint, &line));
        let [go_result, ours] = both.each_mut().map(|watch| watch.take(count));
        assert_eq!(go_result, ours, "{line}");
        equal += 1;
    }
    for rev in ["--rev=1", "--rev=2 -w json"] {
        let compact = format!("--endpoints={endpoint} compact 3");
        run_tool(&go, dir.path(), &[], &split_args(&compact), b"");
        let [go_result, ours] = [&go, &our_etcdctl()].map(|program| {
            let output = run_tool(
                program,
                dir.path(),
                &[],
                &split_args(&format!("--endpoints={endpoint} watch wk {rev}")),
                b"",
            );
            ToolOutput { out: mask_output(&output.out, &[]), ..output }
        });
        assert_eq!(go_result, ours, "watch wk {rev}");
        equal += 1;
    }
    let mut both =
        [&go, &our_etcdctl()].map(|program| RunningTool::start(program, &endpoint, "watch -i"));
    // The watch on the second input line starts at a compacted revision. It is canceled without
    // affecting the next watch.
    let lines = "nonsense\nwatch wk --rev=1\nwatch \"w\\x6b\" '--rev=3'\n";
    both.iter_mut().for_each(|watch| watch.write_stdin(lines));
    let [go_result, ours] = both.each_mut().map(|watch| watch.take(9));
    assert_eq!(go_result, ours, "watch -i");
    both.iter_mut().for_each(|watch| watch.write_stdin("progress\n"));
    let [go_result, ours] = both.each_mut().map(RunningTool::next);
    assert_eq!(go_result, ours, "progress");
    println!("watches: {} equal command lines", equal + 2);
}

#[test]
fn watch_resumes_after_server_restart() {
    let dir = TempDir::new("resume");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let server = launch.start();
    let endpoint = server.client_address();
    let put = |value: &str| {
        let line = format!("--endpoints={endpoint} put k {value}");
        assert_eq!(
            run_tool(&our_etcdctl(), dir.path(), &[], &split_args(&line), b"").code,
            Some(0)
        );
    };
    put("before");
    let mut watch = RunningTool::start(&our_etcdctl(), &endpoint, "watch k --rev=2");
    assert_eq!(watch.take(3), ["PUT", "k", "before"]);
    server.kill();
    let server = launch.try_start().unwrap_or_else(|e| panic!("{e}"));
    put("after");
    assert_eq!(watch.take(3), ["PUT", "k", "after"], "the watch lost or duplicated an event");
    drop(server);
}

/// A restarted follower briefly has no leader. That must not permanently cancel a watch that
/// requires a leader.
#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_after_follower_restart() {
    let dir = TempDir::for_cluster("resume-follower");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut watch = RunningTool::start(
        &our_etcdctl(),
        &cluster.server(follower).client_address(),
        "watch k --rev=1",
    );
    for n in 0..4 {
        if n > 0 {
            cluster.kill(follower);
            cluster.start(follower);
        }
        let line = format!("--endpoints={} put k {n}", cluster.server(leader).client_address());
        assert_eq!(
            run_tool(&our_etcdctl(), dir.path(), &[], &split_args(&line), b"").code,
            Some(0)
        );
        assert_eq!(watch.take(3), ["PUT", "k", &n.to_string()]);
    }
}

/// The kernel still accepts connections for a paused process, so a client must not treat a
/// successful connect as a working endpoint.
#[test]
fn unresponsive_endpoint_fails_over_to_next() {
    let dir = TempDir::new("silent");
    let silent = TcpListener::bind("127.0.0.1:0").expect("failed to bind the socket");
    let silent = silent.local_addr().expect("the socket has no local address");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let etcdctl = |endpoints: &str, line: &str| {
        run_tool(
            &our_etcdctl(),
            dir.path(),
            &[],
            &split_args(&format!("--endpoints={endpoints} {line}")),
            b"",
        )
    };
    let both = format!("{silent},{}", server.client_address());
    let output = etcdctl(&both, "--command-timeout=30s put a b");
    assert_eq!((output.code, output.out.as_str()), (Some(0), "OK\n"), "{output:?}");
    let output = etcdctl(&silent.to_string(), "--dial-timeout=100ms --command-timeout=2s put a b");
    assert_eq!(output.code, Some(1));
    assert!(output.err.contains("error reading server preface: "), "{output:?}");
}

/// As in Go etcd, a member holds a request until a leader is elected or the request times out.
#[test]
fn command_waits_for_leader_until_timeout() {
    let dir = TempDir::for_cluster("patient");
    let flags = ["--heartbeat-interval=50", "--election-timeout=500"];
    let mut cluster =
        TestCluster::bootstrap(&[oxetcd_binary(), oxetcd_binary()], dir.path(), &flags);
    let endpoint = format!("--endpoints={}", cluster.server(0).client_address());
    cluster.kill(1);
    let with_short_timeout = |line| {
        let line = split_args(&format!("{endpoint} --command-timeout=200ms {line}"));
        run_tool(&our_etcdctl(), dir.path(), &[], &line, b"").err
    };
    wait_until("a member without a leader", || {
        with_short_timeout("get k").contains("is running but has no leader").then_some(())
    });
    assert!(with_short_timeout("put canceled v").contains("Error: context deadline exceeded"));
    let [put, get] = ["put k v", "get k"].map(|line| {
        let mut command = Command::new(our_etcdctl());
        command.arg(&endpoint).arg("--command-timeout=100s").args(split_args(line));
        Program::start(line, command)
    });
    assert!(with_short_timeout("get k").contains("Error: context deadline exceeded"));
    cluster.start(1);
    put.expect_line("OK");
    assert_eq!([put.wait_for_exit().code(), get.wait_for_exit().code()], [Some(0); 2]);
    let output = run_tool(
        &our_etcdctl(),
        dir.path(),
        &[],
        &split_args(&format!("{endpoint} get canceled")),
        b"",
    );
    assert_eq!((output.code, output.out.as_str()), (Some(0), ""));
}

/// `etcdctl lock` always waits for its child command, even after losing the lock, because the
/// command may be partway through its work.
#[test]
fn lock_waits_for_child_and_propagates_exit_code() {
    let dir = TempDir::new("locked-command");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoint = server.client_address();
    let etcdctl = |line: &str| {
        run_tool(
            &our_etcdctl(),
            dir.path(),
            &[],
            &split_args(&format!("--endpoints={endpoint} {line}")),
            b"",
        )
    };
    // The child command prints its lock key, then exits with `code` once its FIFO is written to.
    let start = |name: &str, code: u8| {
        let status =
            Command::new("mkfifo").arg(dir.join(name)).status().expect("failed to run the command");
        assert!(status.success());
        let script = format!("echo held $ETCD_LOCK_KEY; read line < {name}; exit {code}");
        let mut command = Command::new(our_etcdctl());
        command
            .current_dir(dir.path())
            .arg(format!("--endpoints={endpoint}"))
            .arg("--command-timeout=500ms");
        command.args(["lock", "--ttl=2", name, "--", "sh", "-c", &script]);
        Program::start(name, command)
    };
    let release =
        |name: &str| std::fs::write(dir.join(name), "\n").expect("failed to write the file");

    let lost = start("lost", 7);
    let lease = lost.expect_prefix("held lost/");
    assert_eq!(etcdctl(&format!("lease revoke {lease}")).code, Some(0));
    lost.expect_stderr("session expired");
    release("lost");
    assert_eq!(lost.wait_for_exit().code(), Some(7));

    // A command that succeeds does not hide the loss.
    let unprotected = start("unprotected", 0);
    let lease = unprotected.expect_prefix("held unprotected/");
    assert_eq!(etcdctl(&format!("lease revoke {lease}")).code, Some(0));
    unprotected.expect_stderr("another client may hold the lock now");
    release("unprotected");
    unprotected.expect_stderr("the lock was lost while the command ran");
    assert_eq!(unprotected.wait_for_exit().code(), Some(1));

    // The command ends before the paused etcdctl can hear of the loss.
    let paused = start("paused", 0);
    paused.expect_prefix("held paused/");
    paused.signal(rustix::process::Signal::STOP);
    assert_eq!(etcdctl("del --prefix paused/").code, Some(0));
    release("paused");
    paused.signal(rustix::process::Signal::CONT);
    assert_eq!(paused.wait_for_exit().code(), Some(1));

    let completed = start("done", 0);
    completed.expect_prefix("held done/");
    release("done");
    assert_eq!(completed.wait_for_exit().code(), Some(0));

    let left = start("left", 0);
    left.expect_prefix("held left/");
    server.kill();
    release("left");
    assert_eq!(
        left.wait_for_exit().code(),
        Some(1),
        "etcdctl should fail when it cannot confirm the unlock"
    );
}

#[test]
fn locked_command_that_ends_in_an_outage_fails_only_if_the_lease_runs_out() {
    let dir = TempDir::new("locked-outage");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let server = launch.start();
    let start = |name: &str, ttl: &str| {
        let mut command = Command::new(our_etcdctl());
        command.current_dir(dir.path()).args(["--endpoints", &server.client_address()]);
        command.args(["lock", "--ttl", ttl, name, "--", "sh", "-c"]);
        command.arg("echo held; until [ -e down ]; do sleep 0.1; done");
        let program = Program::start(name, command);
        program.expect_line("held");
        program
    };
    let (long, short) = (start("long", "600"), start("short", "9"));

    // The short lease makes the outage longer than the default command timeout.
    server.kill();
    std::fs::write(dir.join("down"), "").expect("failed to write the file");
    short.expect_stderr("cannot confirm that the lock was held");
    assert_eq!(short.wait_for_exit().code(), Some(1));

    let _server = launch.start();
    assert_eq!(long.wait_for_exit().code(), Some(0));
}

#[test]
fn holder_without_a_command_exits_when_its_key_is_deleted() {
    let dir = TempDir::new("deleted-holder");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoint = format!("--endpoints={}", server.client_address());

    for line in ["lock --ttl=600 name", "elect name value"] {
        let mut command = Command::new(our_etcdctl());
        command.arg(&endpoint).args(split_args(line));
        let holder = Program::start(line, command);
        holder.expect_prefix("name/");

        let delete = split_args(&format!("{endpoint} del --prefix name/"));
        assert_eq!(run_tool(&our_etcdctl(), dir.path(), &[], &delete, b"").code, Some(0));
        holder.expect_stderr("session expired");
        assert_eq!(holder.wait_for_exit().code(), Some(1));
    }
}

#[test]
fn etcd_client_debug_sets_client_log_level() {
    oxetcd_e2e::long_test!();
    let Some(mut both) = Comparison::new("client-debug") else { return };
    let put = format!("--endpoints=127.0.0.1:{} --command-timeout=1s put a b", free_ports().0);
    for (level, lines) in [("true", 1), ("debug", 2), ("error", 0)] {
        let variables = [("ETCD_CLIENT_DEBUG", level)];
        both.compare(&put, "", &variables);
        let output = both.ours.run(&put, "", &variables);
        assert_eq!(
            output.err.matches("retrying of unary invoker").count(),
            lines,
            "{level}: {output:?}"
        );
    }
    let output = both.ours.run(&put, "", &[("ETCD_CLIENT_DEBUG", "loud")]);
    assert!(
        output.err.contains("Invalid value for environment variable 'ETCD_CLIENT_DEBUG'"),
        "{output:?}"
    );
}

#[test]
fn locks_and_elections_of_both_tools_exclude_each_other() {
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::new("locks");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoint = server.client_address();
    let (go, ours) = (reference.program("3.7", "etcdctl"), our_etcdctl());
    for (first, second) in [(&go, &ours), (&ours, &go)] {
        let mut holder = RunningTool::start(first, &endpoint, "lock name");
        assert!(holder.next().starts_with("name/"), "expected the lock key");
        let mut waiter = RunningTool::start(second, &endpoint, "lock name");
        // Wait for the second client's key, which shows that it is queued for the lock.
        let queue = format!("--endpoints={endpoint} get name/ --prefix --keys-only");
        while run_tool(&go, dir.path(), &[], &split_args(&queue), b"").out.matches("name/").count()
            < 2
        {}
        assert_eq!(holder.interrupt(), Some(0));
        assert!(waiter.next().starts_with("name/"), "the waiting client should acquire the lock");
        assert_eq!(waiter.interrupt(), Some(0));

        let mut leader = RunningTool::start(first, &endpoint, "elect election one");
        assert!(leader.next().starts_with("election/"));
        assert_eq!(leader.next(), "one");
        let mut observer = RunningTool::start(second, &endpoint, "elect -l election");
        assert!(observer.next().starts_with("election/"));
        assert_eq!(observer.next(), "one");
        assert_eq!(leader.interrupt(), Some(0));
        let mut next = RunningTool::start(second, &endpoint, "elect election two");
        assert_eq!(next.take(2)[1], "two");
        assert_eq!(observer.take(2)[1], "two");
        assert_eq!(next.interrupt(), Some(0));
    }
}

#[test]
fn debug_output_redacts_the_jwt() {
    let dir = TempDir::new("debug-jwt");
    let line = split_args(
        "--debug --auth-jwt-token=planted --endpoints=127.0.0.1:1 --command-timeout=100ms get a",
    );
    let output = run_tool(&our_etcdctl(), dir.path(), &[], &line, b"");
    assert!(
        output.err.contains("ETCDCTL_AUTH_JWT_TOKEN=***\n") && !output.err.contains("planted"),
        "{output:?}"
    );
}

#[test]
fn debug_output_redacts_passwords() {
    let dir = TempDir::new("debug-options");
    let line = split_args(
        "--debug --user=root:planted --endpoints=127.0.0.1:1 --command-timeout=100ms get a",
    );
    let output = run_tool(&our_etcdctl(), dir.path(), &[("ETCDCTL_PASSWORD", "")], &line, b"");
    assert!(
        output.err.contains("ETCDCTL_USER=root:***\n") && !output.err.contains("planted"),
        "{output:?}"
    );
}

/// As in clientv3 sessions, a TTL of 0 selects the 60 s default, because the lock would otherwise
/// expire immediately.
#[test]
fn lock_with_zero_ttl_uses_default() {
    let dir = TempDir::new("lock-ttl");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    for etcdctl in [Some(our_etcdctl()), Reference::find().map(|r| r.program("3.7", "etcdctl"))]
        .into_iter()
        .flatten()
    {
        let ttl_command = format!(
            "{} --endpoints={} lease timetolive",
            our_etcdctl().display(),
            server.client_address()
        );
        let mut command = Command::new(&etcdctl);
        command.args([
            &format!("--endpoints={}", server.client_address()),
            "lock",
            "--ttl=0",
            "name",
            "--",
            "sh",
            "-c",
        ]);
        let output = run(command.arg(format!("{ttl_command} ${{ETCD_LOCK_KEY#name/}}")));
        let (out, err) = (text(&output.stdout), text(&output.stderr));
        assert!(out.contains("granted with TTL(60s)"), "{out} {err}");
        assert!(err.contains("TTL should be > 0, preserving current TTL"), "{err}");
    }
}

/// `check datascale` prints the same text as in Go etcdctl, apart from numbers, and deletes its
/// keys afterwards.
#[test]
fn check_datascale_matches_go_and_cleans_up() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("datascale");
    let go = Reference::find().map(|reference| reference.program("3.7", "etcdctl"));
    let found = [our_etcdctl()].into_iter().chain(go).enumerate().map(|(n, tool)| {
        let server = Launch::new(&oxetcd_binary(), &dir.join(&n.to_string())).start();
        let endpoint = server.client_address();
        let line =
            format!("--endpoints={endpoint} check datascale --load=s --auto-compact --auto-defrag");
        let output = run_tool(&tool, dir.path(), &[], &split_args(&line), b"");
        assert!(output.code == Some(0) && output.out.contains("\nPASS: "), "{output:?}");
        assert_eq!(key_count(&dir, &endpoint), 0);
        output
            .out
            .replace(&endpoint, "ENDPOINT")
            .split(|c: char| c.is_ascii_digit())
            .collect::<String>()
    });
    let found: Vec<String> = found.collect();
    assert!(found.iter().all(|one| *one == found[0]), "{found:#?}");
}

/// `check perf` and `check datascale` delete their keys when interrupted by Ctrl-C.
#[test]
fn interrupted_check_deletes_its_keys() {
    let dir = TempDir::new("interrupted-check");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoint = server.client_address();
    for check in ["check perf --auto-compact --auto-defrag", "check datascale --load=m"] {
        let running = RunningTool::start(&our_etcdctl(), &endpoint, check);
        wait_until("the check to write keys", || (key_count(&dir, &endpoint) > 50).then_some(()));
        assert_eq!(
            running.interrupt(),
            Some(130),
            "{check} should exit with code 130 when interrupted"
        );
        assert_eq!(key_count(&dir, &endpoint), 0, "{check}");
    }
}

/// Returns the number of keys stored at `endpoint`.
fn key_count(dir: &TempDir, endpoint: &str) -> u64 {
    let line = format!("--endpoints={endpoint} get '' --prefix --count-only -w fields");
    let output = run_tool(&our_etcdctl(), dir.path(), &[], &split_args(&line), b"");
    let count = output.out.lines().find_map(|line| line.strip_prefix("\"Count\" : "));
    count.unwrap_or_else(|| panic!("no count: {output:?}")).parse().expect("expected a number")
}
