//! Compares etcdctl with Go etcdctl 3.7.5. Stdout, stderr and the exit code must match, except for IDs, timestamps and durations. Requires `OXETCD_REFERENCE`.
//!
//! Each tool has its own oxetcd server, so that mutating commands start from the same state.

mod dialing;
mod tools;

use oxetcd_tests::certs::{Authority, Wish};
use oxetcd_tests::cluster::Seats;
use oxetcd_tests::places::{Reference, our_etcd};
use oxetcd_tests::process::{Launch, Server, free_ports, run, text};
use oxetcd_tests::program::Program;
use oxetcd_tests::temp::TempDir;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tools::{HINT, Running, SIGPIPE, Said, ask, our_etcdctl, our_etcdutl, plain, unread, until, words};

/// An etcdctl binary with its own server.
struct Side {
    program: PathBuf,
    server: Server,
    folder: TempDir,
}

impl Side {
    fn new(program: PathBuf, label: &str) -> Side {
        let folder = TempDir::new(label);
        let server = Launch::new(&our_etcd(), &folder.join("data")).start();
        Side { program, server, folder }
    }

    fn says(&self, line: &str, input: &str, variables: &[(&str, &str)]) -> Said {
        let endpoint = self.server.client_address();
        let mut arguments = words(&line.replace("ENDPOINT", &endpoint));
        let variables: Vec<(&str, String)> =
            variables.iter().map(|(name, value)| (*name, value.replace("ENDPOINT", &endpoint))).collect();
        let variables: Vec<(&str, &str)> = variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let named = arguments.iter().any(|word| word.starts_with("--endpoints"));
        if !named && !variables.iter().any(|(name, _)| *name == "ETCDCTL_ENDPOINTS") {
            arguments.insert(0, format!("--endpoints={endpoint}"));
        }
        let said = ask(&self.program, self.folder.path(), &variables, &arguments, input.as_bytes());
        let names = [(endpoint, "ENDPOINT"), (self.server.launch().peer_url(), "PEER")];
        Said { code: said.code, out: plain(&said.out, &names), err: plain(&said.err, &names) }
    }
}

struct Sides {
    go: Side,
    ours: Side,
    equal: usize,
}

impl Sides {
    fn new(label: &str) -> Option<Sides> {
        let reference = Reference::find()?;
        let go = Side::new(reference.program("3.7", "etcdctl"), &format!("{label}-go"));
        let ours = Side::new(our_etcdctl(), &format!("{label}-ours"));
        Some(Sides { go, ours, equal: 0 })
    }

    fn compare(&mut self, line: &str, input: &str, variables: &[(&str, &str)]) {
        let theirs = self.go.says(line, input, variables);
        let ours = self.ours.says(line, input, variables);
        assert_eq!(theirs, ours, "etcdctl {line} {variables:?} < {input:?}");
        self.equal += 1;
    }

    fn lines(&mut self, lines: &[&str]) {
        lines.iter().for_each(|line| self.compare(line, "", &[]));
    }

    /// Runs both tools against the same server, for output with server-specific bytes, sizes or indexes.
    fn compare_on_one_server(&mut self, line: &str) {
        let endpoint = self.ours.server.client_address();
        let arguments = words(&format!("--endpoints={endpoint} {line}"));
        let [theirs, ours] = [&self.go, &self.ours].map(|side| {
            let said = ask(&side.program, side.folder.path(), &[], &arguments, b"");
            Said { err: plain(&said.err, &[]), ..said }
        });
        assert_eq!(theirs, ours, "etcdctl {line}");
        self.equal += 1;
    }

    /// Compares usage errors only up to the usage line, because the flag descriptions may differ from Go's.
    fn misuses(&mut self, lines: &[&str]) {
        for line in lines {
            let head =
                |said: Said| (said.code, said.out.is_empty(), said.err.lines().take(3).collect::<Vec<_>>().join("\n"));
            assert_eq!(head(self.go.says(line, "", &[])), head(self.ours.says(line, "", &[])), "etcdctl {line}");
            self.equal += 1;
        }
    }

    fn end(self, what: &str) {
        println!("{what}: {} equal command lines", self.equal);
    }
}

#[test]
fn keys_and_values() {
    let Some(mut sides) = Sides::new("keys") else { return };
    sides.lines(&[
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
        "get a b c",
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
    for line in ["get --prefix '' -w protobuf", "get --prefix '' -w json", "--max-recv-bytes=10 get stdin"] {
        sides.compare_on_one_server(line);
    }
    sides.compare("put stdin", "from standard input\n", &[]);
    sides.lines(&["get stdin", "get stdin -w json"]);
    sides.compare("put empty", "", &[]);
    sides.end("keys and values");
}

#[test]
fn transactions() {
    let Some(mut sides) = Sides::new("txn") else { return };
    let inputs = [
        "ver(\"zz\") = \"0\"\n\nput a \"x y\"\nget k\n\nget b\n\n",
        "val(\"k\") = \"nope\"\n\nput a b\n\nget k\ndel nothing\n\n",
        "mod(\"a\") > \"-1\"\n\n\n\n",
        "val(\"a\") < `q`\n\n\n\n",
        "ver(\"a\") = \"0\" x\n\n\n\n",
        "foo\n\n\n\n",
        "bar(\"a\") = \"0\"\n\n\n\n",
        "ver(\"a\") = \"x\"\n\n\n\n",
        "ver(\"a\")=\"0\"\n\n\n\n",
        "ver(a) = \"0\"\n\n\n\n",
        "\nfoo\n\n\n",
        "\nget\n\n\n",
        "\nfoo x\n\n\n",
        "\nput a\n\n\n",
        "\nput a b c\n\n\n",
        "\nget a --prefix --from-key\n\n\n",
        "\nput \"a\n\n\n",
        "\nget a b --prefix\n\n\n",
        "\nput 'x y' z --prev-kv\nput p q\n\n\n",
        "\ndel \"\" --prefix --prev-kv\n\n\n",
        "\nput a b\nput a c\n\n\n",
        "\nput k v --lease=zz\n\n\n",
        "\nput k v --lease=99\n\n\n",
        "\nput \"q\\x01\" \"\\u00e9\"\nget \"q\\x01\"\n\n\n",
        "",
        "\n",
        "ver(\"a\") = \"0\"",
    ];
    for input in inputs {
        for line in ["txn", "txn -w json", "txn -w fields", "txn -i", "txn -w table"] {
            sides.compare(line, input, &[]);
        }
    }
    sides.lines(&["txn x"]);
    sides.end("transactions");
}

#[test]
fn leases() {
    let Some(mut sides) = Sides::new("leases") else { return };
    sides.lines(&[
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
        "lease keep-alive 1234",
        "lease grant -- -5",
    ]);
    // Lease IDs differ between the servers, so each tool uses its own.
    let ids: Vec<String> = [&sides.go, &sides.ours]
        .map(|side| {
            let arguments = words(&format!("--endpoints={} lease grant 1000", side.server.client_address()));
            let said = ask(&side.program, side.folder.path(), &[], &arguments, b"");
            said.out.split(' ').nth(1).expect("no lease ID in the output").to_owned()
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
        let theirs = sides.go.says(&line.replace("LEASE", &ids[0]), "", &[]);
        let ours = sides.ours.says(&line.replace("LEASE", &ids[1]), "", &[]);
        assert_eq!(theirs, ours, "etcdctl {line}");
        sides.equal += 1;
    }
    sides.end("leases");
}

#[test]
fn endpoints_members_and_maintenance() {
    let Some(mut sides) = Sides::new("cluster") else { return };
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
    sides.lines(&["put a b"]);
    for line in read_only {
        sides.compare_on_one_server(line);
    }
    sides.lines(&[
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
    sides.end("endpoints, members and maintenance");
}

#[test]
fn words_flags_and_variables() {
    let Some(mut sides) = Sides::new("words") else { return };
    let (dead, _) = free_ports();
    sides.lines(&[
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
    for line in ["get a", "put a b", "endpoint health", "endpoint status", "endpoint hashkv -w json", "member list"] {
        sides.compare(&format!("--endpoints=127.0.0.1:{dead} --command-timeout=2s {line}"), "", &[]);
    }
    sides.compare(&format!("--endpoints=127.0.0.1:{dead},ENDPOINT get a"), "", &[]);
    sides.misuses(&[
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
    sides.compare("get a", "", &[endpoint]);
    sides.compare("get a", "", &[endpoint, ("ETCDCTL_FOO", "x")]);
    sides.compare("get a", "", &[endpoint, ("ETCDCTL_WRITE_OUT", "json")]);
    sides.compare("get a", "", &[endpoint, ("ETCDCTL_HEX", "true")]);
    sides.compare("endpoint health", "", &[endpoint, ("ETCDCTL_CLUSTER", "true")]);
    sides.compare("watch k", "", &[endpoint, ("ETCDCTL_WATCH_KEY", "k")]);
    sides.compare("version", "", &[("ETCDCTL_FOO", "x")]);
    sides.end("arguments, flags and environment variables");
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
    "role grant-permission r read '' ignored",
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
    let Some(mut sides) = Sides::new("users") else { return };
    for format in ["simple", "fields", "json", "table"] {
        ROLES.iter().for_each(|line| sides.compare(&format!("-w {format} {line}"), "", &[]));
    }
    // Use one server for protobuf output, because it contains server-specific IDs.
    for line in
        ["role add r", "role grant-permission r write a z", "user add one --no-password", "user grant-role one r"]
    {
        assert_eq!(sides.ours.says(line, "", &[]).code, Some(0), "{line}");
    }
    for line in ["auth status", "user list", "user get one", "user get one --detail", "role list", "role get r"] {
        sides.compare_on_one_server(&format!("-w protobuf {line}"));
    }
    sides.lines(&[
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
    sides.end("users and roles");
}

#[test]
fn authentication_on_and_off() {
    let Some(mut sides) = Sides::new("auth") else { return };
    sides.compare("user add scripted --interactive=false", "  secret more\n", &[]);
    sides.compare("user add root --interactive=false", "first\n", &[]);
    sides.compare("user passwd root --interactive=false", "second\n", &[]);
    // Interactive prompts read the password twice. Ignore the `stty` errors that Go etcdctl prints without a terminal.
    for (line, typed) in [
        ("user add typed", "same\nsame\n"),
        ("user add other", "same\ndifferent\n"),
        ("user add empty", "\n"),
        ("user passwd typed", "new\nnew\n"),
        ("user passwd nobody", "new\nnew\n"),
    ] {
        let [theirs, ours] = [&sides.go, &sides.ours].map(|side| {
            let said = side.says(line, typed, &[]);
            let err = said.err.lines().filter(|line| !line.starts_with("stty")).collect::<Vec<_>>().join("\n");
            Said { err, ..said }
        });
        assert_eq!(theirs, ours, "etcdctl {line}");
        sides.equal += 1;
    }
    sides.lines(&[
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
    sides.end("authentication");
}

/// Covers intentional differences from Go etcdctl 3.7.5 (see docs/COMPAT.md).
#[test]
fn what_tutorials_type_works_where_go_refuses_it() {
    let folder = TempDir::new("kinder");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let endpoint = server.client_address();
    let says =
        |line: &str, variables: &[(&str, &str)]| ask(&our_etcdctl(), folder.path(), variables, &words(line), b"");
    let both = says(&format!("--endpoints={endpoint} member list"), &[("ETCDCTL_ENDPOINTS", "127.0.0.1:1")]);
    assert!(both.code == Some(0) && both.out.contains("started, default"), "{both:?}");
    assert!(both.err.contains("ETCDCTL_ENDPOINTS") && both.err.contains("\"level\":\"warn\""), "{both:?}");
    let api = says(&format!("--endpoints={endpoint} get a"), &[("ETCDCTL_API", "3")]);
    assert_eq!((api.code, api.err.as_str()), (Some(0), ""));
    let api = says(&format!("--endpoints={endpoint} get a"), &[("ETCDCTL_API", "2")]);
    assert!(api.code == Some(0) && api.err.lines().count() == 1 && api.err.contains("the v2 API has been removed"), "{api:?}");
    let old = says(&format!("--endpoints={endpoint} --cert-file= --key-file= --ca-file=nowhere get a"), &[]);
    assert_eq!(old.code, Some(128), "{old:?}");
    assert!(old.err.contains("--ca-file is a deprecated alias of --cacert") && old.err.contains("open nowhere"), "{old:?}");
    // Precedence: the legacy flag, then the current environment variable, then the legacy environment variable.
    let old = says("--ca-file=typed get a", &[("ETCDCTL_CACERT", "set"), ("ETCDCTL_CA_FILE", "old")]);
    assert!(old.code == Some(128) && old.err.contains("open typed: "), "{old:?}");
    assert_eq!(old.err.matches("ETCDCTL_CACERT").count(), 1, "{old:?}");
    let old = says("get a", &[("ETCDCTL_CACERT", "set"), ("ETCDCTL_CA_FILE", "old")]);
    assert!(old.code == Some(128) && old.err.contains("open set: "), "{old:?}");
    assert!(old.err.contains("ETCDCTL_CA_FILE is a deprecated alias of ETCDCTL_CACERT"), "{old:?}");
    // If the lock key cannot be printed, the lock is released. Go etcdctl exits while holding it, which blocks the next client for a minute.
    let lock = says(&format!("--endpoints={endpoint} -w table lock name"), &[]);
    assert_eq!((lock.code, lock.out.as_str()), (Some(4), ""), "{lock:?}");
    let left = says(&format!("--endpoints={endpoint} get name --prefix"), &[]);
    assert_eq!((left.code, left.out.as_str()), (Some(0), ""), "the lock was not released");
    // `auth enable` succeeds even if the root role already exists.
    for line in ["user add root:x", "role add root", "auth enable"] {
        let done = says(&format!("--endpoints={endpoint} {line}"), &[]);
        assert_eq!(done.code, Some(0), "{line}: {done:?}");
    }
}

/// An unparsable environment variable leaves its flag at the default. Go etcdctl uses zero, which makes timeouts expire immediately.
#[test]
fn a_variable_that_cant_be_read_leaves_its_flag_as_it_is() {
    let folder = TempDir::new("variables");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let line = words(&format!("--endpoints={} put a b", server.client_address()));
    for (variable, value, kept) in [
        ("ETCDCTL_COMMAND_TIMEOUT", "5", "--command-timeout is 5s"),
        ("ETCDCTL_DIAL_TIMEOUT", "5", "--dial-timeout is 2s"),
        ("ETCDCTL_MAX_REQUEST_BYTES", "1MB", "--max-request-bytes is 0"),
        ("ETCDCTL_DEBUG", "yes", "--debug is false"),
    ] {
        let said = ask(&our_etcdctl(), folder.path(), &[(variable, value)], &line, b"");
        assert_eq!((said.code, said.out.as_str()), (Some(0), "OK\n"), "{said:?}");
        let (begins, ends) = (format!("Warning: {variable} is invalid ("), format!("); {kept}\n"));
        assert!(said.err.starts_with(&begins) && said.err.ends_with(&ends), "{said:?}");
        assert_eq!(said.err.lines().count(), 1, "{said:?}");
    }
}

/// A removed flag produces a hint with its replacement, which can depend on the command.
#[test]
fn old_flags_have_a_hint_of_what_is_typed_today() {
    let folder = TempDir::new("old-flags");
    for (line, hint) in [
        ("role grant r --path /a --read", "--path was removed; replacement: etcdctl role grant-permission ROLE "),
        ("role revoke r --path /a", "--path was removed; replacement: etcdctl role revoke-permission ROLE KEY"),
        ("user grant u --roles r", "--roles was removed; replacement: etcdctl user grant-role USER ROLE"),
        ("user revoke u --roles r", "--roles was removed; replacement: etcdctl user revoke-role USER ROLE"),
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
        let said = ask(&our_etcdctl(), folder.path(), &[], &words(line), b"");
        let last = said.err.lines().last().unwrap_or_default();
        assert!(said.code == Some(1) && last.starts_with(&format!("{HINT}{hint}")), "{line}: {said:?}");
    }
}

/// A command suggested in a hint can be run as is: it repeats the failed command's TLS flags under their current names.
#[test]
fn lines_in_hints_have_the_flags_that_were_typed() {
    let folder = TempDir::new("hinted-lines");
    let ca = Authority::new(folder.path(), "ca");
    let pair = ca.issue(&Wish::both("server", "etcd", &["127.0.0.1"])).flags("cert-file", "key-file");
    let launch = Launch::new(&our_etcd(), &folder.join("data")).with_tls(true, false);
    let server = launch.with_flags(&[pair[0].as_str(), pair[1].as_str()]).start();
    let url = server.client_url();
    let says = |line: &str| ask(&our_etcdctl(), folder.path(), &[], &words(&format!("--endpoints={url} {line}")), b"");
    let added = says("--cacert=ca.crt member add second --peer-urls=http://127.0.0.1:9");
    assert_eq!(added.code, Some(0), "{added:?}");
    for (flags, repeated) in
        [("--ca-file=ca.crt", "--cacert=ca.crt"), ("--insecure-skip-tls-verify", "--insecure-skip-tls-verify=true")]
    {
        // Adding a third member fails because the second never started.
        let said = says(&format!("{flags} member add third --peer-urls=http://127.0.0.1:8"));
        let line = format!("type etcdctl --endpoints={url} {repeated} check doctor");
        assert!(said.code == Some(1) && said.err.contains(&line), "{said:?}");
    }
}

/// As with Go etcdctl, `etcdctl watch k | head -1` exits on SIGPIPE at the next event.
#[test]
fn who_prints_to_nobody_ends_by_sigpipe() {
    let folder = TempDir::new("unread");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let endpoint = server.client_address();
    let says =
        |line: &str| ask(&our_etcdctl(), folder.path(), &[], &words(&format!("--endpoints={endpoint} {line}")), b"");
    assert_eq!(says("put k v").code, Some(0));
    let gos = Reference::find().map(|reference| reference.program("3.7", "etcdctl"));
    for program in [our_etcdctl()].into_iter().chain(gos) {
        let get = format!("--endpoints={endpoint} get k");
        for line in ["version", "options", "help", "member", "completion bash", "__complete ''", "nonsense", &get] {
            assert_eq!(unread(&program, folder.path(), line), Some(SIGPIPE), "{} {line}", program.display());
        }
        let granted = says("lease grant 6").out;
        let lease = granted.split(' ').nth(1).expect("no lease ID in the output");
        for line in ["watch k --rev=1", &format!("lease keep-alive {lease}")] {
            let (reader, writer) = std::io::pipe().expect("failed to create a pipe");
            let mut command = Command::new(&program);
            command.arg(format!("--endpoints={endpoint}")).args(words(line)).stdout(writer);
            let mut child = command.spawn().expect("failed to run the command");
            // Read one line, then drop the reader to close the pipe.
            BufReader::new(reader).lines().next().expect("an expected output line is missing").expect("failed to read UTF-8 text");
            let ended = until("the tool to exit after its stdout was closed", || {
                says("put k v");
                child.try_wait().expect("failed to wait for the process")
            });
            assert_eq!(ended.signal(), Some(SIGPIPE), "{} {line}", program.display());
        }
    }
    // A write error other than a broken pipe is reported on stderr.
    let full = std::fs::File::options().write(true).open("/dev/full").expect("failed to open the file");
    let said = Command::new(our_etcdctl()).arg("version").stdout(full).stderr(Stdio::piped()).output();
    let said = said.expect("failed to run the command");
    assert_eq!(said.status.code(), Some(1));
    assert_eq!(text(&said.stderr), "Error: write to standard output: no space left on device\n");
}

#[test]
fn a_snapshot_that_gets_no_name_leaves_nothing_behind() {
    let folder = TempDir::new("snapshot-name");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    std::fs::create_dir(folder.join("taken")).expect("failed to create the directory");
    let line = words(&format!("--endpoints={} snapshot save taken", server.client_address()));
    let said = ask(&our_etcdctl(), folder.path(), &[], &line, b"");
    assert!(said.code == Some(5) && said.err.contains("could not rename taken.part to taken"), "{said:?}");
    assert!(!folder.join("taken.part").exists());
}

/// Uses `script` to run etcdctl in a pseudo-terminal.
#[test]
fn how_much_of_a_snapshot_is_saved_is_shown_on_a_terminal() {
    let folder = TempDir::new("share");
    if Command::new("script").arg("--version").output().is_err() {
        oxetcd_tests::skipped!("`script` is not installed; it is needed to create a pseudo-terminal");
        return;
    }
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let put = words(&format!("--endpoints={} put large", server.client_address()));
    assert_eq!(ask(&our_etcdctl(), folder.path(), &[], &put, &vec![b'v'; 1 << 20]).code, Some(0));
    let (program, image) = (our_etcdctl(), folder.join("image.db"));
    let line =
        format!("{} --endpoints={} snapshot save {}", program.display(), server.client_address(), image.display());
    let said = run(Command::new("script").args(["-qefc", &line, "/dev/null"]));
    let shown = text(&said.stdout);
    assert!(said.status.success() && image.exists(), "{shown}");
    let mut states = shown.split("\r\x1b[K").filter(|state| state.starts_with("saved "));
    assert!(states.any(|state| state.contains(" of ") && state.ends_with('%')), "{shown:?}");
}

/// SIGINT still terminates a command after it has prompted for a password.
#[test]
fn a_watch_of_who_typed_a_password_can_be_interrupted() {
    let folder = TempDir::new("prompt-watch");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let endpoint = server.client_address();
    let put = words(&format!("--endpoints={endpoint} put k v"));
    assert_eq!(ask(&our_etcdctl(), folder.path(), &[], &put, b"").code, Some(0));
    let mut watch = Running::start(&our_etcdctl(), &endpoint, "--user=root watch k --rev=1");
    watch.types("secret\n");
    assert_eq!(watch.take(4), ["Password: ", "PUT", "k", "v"]);
    assert_eq!(watch.interrupt(), None, "SIGINT should terminate the watch");
}

/// Uses `script` to run etcdctl in a pseudo-terminal and sends Ctrl-C at the password prompt.
#[test]
fn who_gives_no_password_gets_the_terminal_back_as_it_was() {
    if Command::new("script").arg("--version").output().is_err() {
        oxetcd_tests::skipped!("`script` is not installed; it is needed to create a pseudo-terminal");
        return;
    }
    let line = format!("{} --user=root get k; echo code $?; stty -a", our_etcdctl().display());
    let mut script = Command::new("script");
    script.args(["-qefc", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = script.spawn().expect("failed to run the command");
    let (mut keyboard, screen) = (child.stdin.take().expect("a pipe"), child.stdout.take().expect("a pipe"));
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
fn values_of_flags_are_completed_as_by_gos() {
    let Some(reference) = Reference::find() else { return };
    let folder = TempDir::new("complete");
    for (tool, ours, lines) in [
        ("etcdctl", our_etcdctl(), &COMPLETED[..]),
        ("etcdutl", our_etcdutl(), &["snapshot status -w ''", "-w=", "snapshot restore --name ''"][..]),
    ] {
        for line in lines.iter().map(|line| words(&format!("__complete {line}"))) {
            let [theirs, ours] = [&reference.program("3.7", tool), &ours].map(|program| {
                let Said { code, out, .. } = ask(program, folder.path(), &[], &line, b"");
                (code, out)
            });
            assert_eq!(theirs, ours, "{tool} {line:?}");
        }
    }
}

/// Partial command lines for testing shell completion.
const COMPLETED: [&str; 20] = [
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
fn the_script_for_bash_offers_what_fits() {
    let ours = our_etcdctl();
    let folder = ours.parent().expect("the path has no parent").display();
    for (line, taken_apart, offered) in [
        ("get --write-out=j", "get --write-out = j", "json"),
        ("get -w ''", "get -w ''", "fields json protobuf simple table"),
        ("get -w t", "get -w t", "table"),
        ("--endpoints=http://a:1 mem", "--endpoints = http : //a : 1 mem", "member"),
        ("member ", "member ''", "add list promote remove update"),
    ] {
        let script = format!(
            "PATH={folder}:$PATH; source <(etcdctl completion bash); COMP_LINE=\"etcdctl {line}\"
             COMP_WORDS=(etcdctl {taken_apart}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
             __etcdctl_complete; echo \"${{COMPREPLY[@]}}\""
        );
        let said = run(Command::new("bash").args(["-c", &script]));
        assert_eq!(text(&said.stdout).trim_end(), offered, "{line}: {}", text(&said.stderr));
    }
}

#[test]
fn help_names_every_command_and_ends_well() {
    let folder = TempDir::new("help");
    let says = |line: &str| ask(&our_etcdctl(), folder.path(), &[], &words(line), b"");
    for line in
        ["", "-h", "help", "get -h", "help member list", "member", "member foo", "lease grnt", "help foo", "options"]
    {
        let said = says(line);
        assert_eq!(said.code, Some(0), "{line}: {said:?}");
    }
    let root = says("").out;
    for name in
        ["get", "put", "watch", "txn", "lease", "endpoint", "snapshot", "lock", "check", "completion", "version"]
    {
        assert!(root.contains(&format!("\n  {name:11} ")), "no {name} in {root}");
    }
    assert!(!root.contains("--endpoints") && says("options").out.contains("--endpoints strings"), "{root}");
    for shell in ["bash", "zsh", "fish", "powershell"] {
        assert!(says(&format!("completion {shell}")).out.contains("__complete"), "{shell}");
    }
    assert_eq!(says("__completeNoDesc member l").out, "list\n:4\n");
}

#[test]
fn watches_print_the_same_events() {
    let Some(reference) = Reference::find() else { return };
    let folder = TempDir::new("watches");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let endpoint = server.client_address();
    let go = reference.program("3.7", "etcdctl");
    for line in ["put wk v1", "put wk 'v 2'", "put wk2 x", "del wk", "put wk v3"] {
        assert_eq!(ask(&go, folder.path(), &[], &words(&format!("--endpoints={endpoint} {line}")), b"").code, Some(0));
    }
    let command = "echo $ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
    let mut equal = 0;
    for (line, count) in [
        ("watch wk --rev=2".to_owned(), 12),
        ("watch wk --prefix --prev-kv --rev=2".to_owned(), 19),
        ("watch wk --rev=2 -w json".to_owned(), 1),
        ("watch wk --rev=2 -w fields".to_owned(), 32),
        ("watch wk wk3 --rev=3 --hex".to_owned(), 12),
        (format!("watch wk --rev=2 -- sh -c '{command}'"), 16),
    ] {
        let mut both = [&go, &our_etcdctl()].map(|program| Running::start(program, &endpoint, &line));
        let [theirs, ours] = both.each_mut().map(|watch| watch.take(count));
        assert_eq!(theirs, ours, "{line}");
        equal += 1;
    }
    for rev in ["--rev=1", "--rev=2 -w json"] {
        let compact = format!("--endpoints={endpoint} compact 3");
        ask(&go, folder.path(), &[], &words(&compact), b"");
        let [theirs, ours] = [&go, &our_etcdctl()].map(|program| {
            let said = ask(program, folder.path(), &[], &words(&format!("--endpoints={endpoint} watch wk {rev}")), b"");
            Said { out: plain(&said.out, &[]), ..said }
        });
        assert_eq!(theirs, ours, "watch wk {rev}");
        equal += 1;
    }
    let mut both = [&go, &our_etcdctl()].map(|program| Running::start(program, &endpoint, "watch -i"));
    // The watch on the second input line starts at a compacted revision. It is canceled without affecting the next watch.
    let lines = "nonsense\nwatch wk --rev=1\nwatch \"w\\x6b\" '--rev=3'\n";
    both.iter_mut().for_each(|watch| watch.types(lines));
    let [theirs, ours] = both.each_mut().map(|watch| watch.take(9));
    assert_eq!(theirs, ours, "watch -i");
    both.iter_mut().for_each(|watch| watch.types("progress\n"));
    let [theirs, ours] = both.each_mut().map(Running::next);
    assert_eq!(theirs, ours, "progress");
    println!("watches: {} equal command lines", equal + 2);
}

#[test]
fn a_watch_goes_on_after_its_server_came_back() {
    let folder = TempDir::new("resume");
    let mut launch = Launch::new(&our_etcd(), &folder.join("data"));
    let server = launch.start();
    let endpoint = server.client_address();
    let put = |value: &str| {
        let line = format!("--endpoints={endpoint} put k {value}");
        assert_eq!(ask(&our_etcdctl(), folder.path(), &[], &words(&line), b"").code, Some(0));
    };
    put("before");
    let mut watch = Running::start(&our_etcdctl(), &endpoint, "watch k --rev=2");
    assert_eq!(watch.take(3), ["PUT", "k", "before"]);
    server.kill();
    let server = launch.try_start().unwrap_or_else(|e| panic!("{e}"));
    put("after");
    assert_eq!(watch.take(3), ["PUT", "k", "after"], "the watch lost or duplicated an event");
    drop(server);
}

/// A restarted follower briefly has no leader. That must not permanently cancel a watch that requires a leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_goes_on_after_a_follower_came_back() {
    let folder = TempDir::for_cluster("resume-follower");
    let mut seats = Seats::found(&vec![our_etcd(); 3], folder.path(), &[]);
    let leader = seats.leader().await;
    let follower = (leader + 1) % 3;
    let mut watch = Running::start(&our_etcdctl(), &seats.server(follower).client_address(), "watch k --rev=1");
    for n in 0..4 {
        if n > 0 {
            seats.kill(follower);
            seats.start(follower);
        }
        let line = format!("--endpoints={} put k {n}", seats.server(leader).client_address());
        assert_eq!(ask(&our_etcdctl(), folder.path(), &[], &words(&line), b"").code, Some(0));
        assert_eq!(watch.take(3), ["PUT", "k", &n.to_string()]);
    }
}

/// The kernel still accepts connections for a paused process, so a client must not treat a successful connect as a working endpoint.
#[test]
fn an_endpoint_that_never_answers_is_left_for_the_next() {
    let folder = TempDir::new("silent");
    let silent = TcpListener::bind("127.0.0.1:0").expect("failed to bind the socket");
    let silent = silent.local_addr().expect("the socket has no local address");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let says = |endpoints: &str, line: &str| {
        ask(&our_etcdctl(), folder.path(), &[], &words(&format!("--endpoints={endpoints} {line}")), b"")
    };
    let both = format!("{silent},{}", server.client_address());
    let said = says(&both, "--command-timeout=30s put a b");
    assert_eq!((said.code, said.out.as_str()), (Some(0), "OK\n"), "{said:?}");
    let said = says(&silent.to_string(), "--dial-timeout=100ms --command-timeout=2s put a b");
    assert_eq!(said.code, Some(1));
    assert!(said.err.contains("error reading server preface: "), "{said:?}");
}

/// As in Go etcd, a member holds a request until a leader is elected or the request times out.
#[test]
fn a_command_that_has_time_waits_for_a_leader() {
    let folder = TempDir::for_cluster("patient");
    let flags = ["--heartbeat-interval=50", "--election-timeout=500"];
    let mut seats = Seats::found(&[our_etcd(), our_etcd()], folder.path(), &flags);
    let endpoint = format!("--endpoints={}", seats.server(0).client_address());
    seats.kill(1);
    let hurried = |line| {
        let line = words(&format!("{endpoint} --command-timeout=200ms {line}"));
        ask(&our_etcdctl(), folder.path(), &[], &line, b"").err
    };
    until("a member without a leader", || hurried("get k").contains("is running but has no leader").then_some(()));
    assert!(hurried("put canceled v").contains("Error: context deadline exceeded"));
    let [put, get] = ["put k v", "get k"].map(|line| {
        let mut command = Command::new(our_etcdctl());
        command.arg(&endpoint).arg("--command-timeout=100s").args(words(line));
        Program::start(line, command)
    });
    assert!(hurried("get k").contains("Error: context deadline exceeded"));
    seats.start(1);
    put.says("OK");
    assert_eq!([put.ends().code(), get.ends().code()], [Some(0); 2]);
    let said = ask(&our_etcdctl(), folder.path(), &[], &words(&format!("{endpoint} get canceled")), b"");
    assert_eq!((said.code, said.out.as_str()), (Some(0), ""));
}

/// `etcdctl lock` always waits for its child command, even after losing the lock, because the command may be partway through its work.
#[test]
fn a_locked_command_is_waited_for_and_its_code_counts() {
    let folder = TempDir::new("locked-command");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let endpoint = server.client_address();
    let says =
        |line: &str| ask(&our_etcdctl(), folder.path(), &[], &words(&format!("--endpoints={endpoint} {line}")), b"");
    // The child command prints its lock key, then exits with `code` once its FIFO is written to.
    let start = |name: &str, code: u8| {
        let made = Command::new("mkfifo").arg(folder.join(name)).status().expect("failed to run the command");
        assert!(made.success());
        let script = format!("echo held $ETCD_LOCK_KEY; read line < {name}; exit {code}");
        let mut command = Command::new(our_etcdctl());
        command.current_dir(folder.path()).arg(format!("--endpoints={endpoint}")).arg("--command-timeout=500ms");
        command.args(["lock", "--ttl=2", name, "--", "sh", "-c", &script]);
        Program::start(name, command)
    };
    let go_on = |name: &str| std::fs::write(folder.join(name), "\n").expect("failed to write the file");

    let lost = start("lost", 7);
    let lease = lost.rest_of("held lost/");
    assert_eq!(says(&format!("lease revoke {lease}")).code, Some(0));
    lost.complains("session expired");
    go_on("lost");
    assert_eq!(lost.ends().code(), Some(7));

    let done = start("done", 0);
    done.rest_of("held done/");
    go_on("done");
    assert_eq!(done.ends().code(), Some(0));

    let left = start("left", 0);
    left.rest_of("held left/");
    server.kill();
    go_on("left");
    assert_eq!(left.ends().code(), Some(1), "etcdctl should fail when it cannot confirm the unlock");
}

#[test]
fn the_clients_log_has_the_level_that_its_variable_names() {
    let Some(mut both) = Sides::new("client-debug") else { return };
    let put = format!("--endpoints=127.0.0.1:{} --command-timeout=1s put a b", free_ports().0);
    for (level, lines) in [("true", 1), ("debug", 2), ("error", 0)] {
        let variables = [("ETCD_CLIENT_DEBUG", level)];
        both.compare(&put, "", &variables);
        let said = both.ours.says(&put, "", &variables);
        assert_eq!(said.err.matches("retrying of unary invoker").count(), lines, "{level}: {said:?}");
    }
    let said = both.ours.says(&put, "", &[("ETCD_CLIENT_DEBUG", "loud")]);
    assert!(said.err.contains("Invalid value for environment variable 'ETCD_CLIENT_DEBUG'"), "{said:?}");
}

#[test]
fn locks_and_elections_of_both_tools_exclude_each_other() {
    let Some(reference) = Reference::find() else { return };
    let folder = TempDir::new("locks");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let endpoint = server.client_address();
    let (go, ours) = (reference.program("3.7", "etcdctl"), our_etcdctl());
    for (first, second) in [(&go, &ours), (&ours, &go)] {
        let mut holder = Running::start(first, &endpoint, "lock name");
        assert!(holder.next().starts_with("name/"), "expected the lock key");
        let mut waiter = Running::start(second, &endpoint, "lock name");
        // Wait for the second client's key, which shows that it is queued for the lock.
        let queue = format!("--endpoints={endpoint} get name/ --prefix --keys-only");
        while ask(&go, folder.path(), &[], &words(&queue), b"").out.matches("name/").count() < 2 {}
        assert_eq!(holder.interrupt(), Some(0));
        assert!(waiter.next().starts_with("name/"), "the waiting client should acquire the lock");
        assert_eq!(waiter.interrupt(), Some(0));

        let mut leader = Running::start(first, &endpoint, "elect election one");
        assert!(leader.next().starts_with("election/"));
        assert_eq!(leader.next(), "one");
        let mut observer = Running::start(second, &endpoint, "elect -l election");
        assert!(observer.next().starts_with("election/"));
        assert_eq!(observer.next(), "one");
        assert_eq!(leader.interrupt(), Some(0));
        let mut next = Running::start(second, &endpoint, "elect election two");
        assert_eq!(next.take(2)[1], "two");
        assert_eq!(observer.take(2)[1], "two");
        assert_eq!(next.interrupt(), Some(0));
    }
}

#[test]
fn passwords_are_not_among_the_options_that_are_printed() {
    let folder = TempDir::new("debug-options");
    let line = words("--debug --user=root:planted --endpoints=127.0.0.1:1 --command-timeout=100ms get a");
    let said = ask(&our_etcdctl(), folder.path(), &[("ETCDCTL_PASSWORD", "")], &line, b"");
    assert!(said.err.contains("ETCDCTL_USER=root:***\n") && !said.err.contains("planted"), "{said:?}");
}

/// As in clientv3 sessions, a TTL of 0 selects the 60 s default, because the lock would otherwise expire immediately.
#[test]
fn a_lock_for_no_time_lasts_for_a_minute() {
    let folder = TempDir::new("lock-ttl");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    for etcdctl in [Some(our_etcdctl()), Reference::find().map(|r| r.program("3.7", "etcdctl"))].into_iter().flatten() {
        let asks = format!("{} --endpoints={} lease timetolive", our_etcdctl().display(), server.client_address());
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
        let output = run(command.arg(format!("{asks} ${{ETCD_LOCK_KEY#name/}}")));
        let (out, err) = (text(&output.stdout), text(&output.stderr));
        assert!(out.contains("granted with TTL(60s)"), "{out} {err}");
        assert!(err.contains("TTL should be > 0, preserving current TTL"), "{err}");
    }
}

/// `check datascale` prints the same text as in Go etcdctl, apart from numbers, and deletes its keys afterwards.
#[test]
fn a_scale_check_measures_and_leaves_nothing() {
    let folder = TempDir::new("datascale");
    let gos = Reference::find().map(|reference| reference.program("3.7", "etcdctl"));
    let found = [our_etcdctl()].into_iter().chain(gos).enumerate().map(|(n, tool)| {
        let server = Launch::new(&our_etcd(), &folder.join(&n.to_string())).start();
        let endpoint = server.client_address();
        let line = format!("--endpoints={endpoint} check datascale --load=s --auto-compact --auto-defrag");
        let said = ask(&tool, folder.path(), &[], &words(&line), b"");
        assert!(said.code == Some(0) && said.out.contains("\nPASS: "), "{said:?}");
        assert_eq!(keys(&folder, &endpoint), 0);
        said.out.replace(&endpoint, "ENDPOINT").split(|c: char| c.is_ascii_digit()).collect::<String>()
    });
    let found: Vec<String> = found.collect();
    assert!(found.iter().all(|one| *one == found[0]), "{found:#?}");
}

/// `check perf` and `check datascale` delete their keys when interrupted by Ctrl-C.
#[test]
fn a_check_that_is_interrupted_leaves_nothing() {
    let folder = TempDir::new("interrupted-check");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let endpoint = server.client_address();
    for check in ["check perf --auto-compact --auto-defrag", "check datascale --load=m"] {
        let running = Running::start(&our_etcdctl(), &endpoint, check);
        until("the check to write keys", || (keys(&folder, &endpoint) > 50).then_some(()));
        assert_eq!(running.interrupt(), Some(130), "{check} should exit with code 130 when interrupted");
        assert_eq!(keys(&folder, &endpoint), 0, "{check}");
    }
}

/// Returns the number of keys stored at `endpoint`.
fn keys(folder: &TempDir, endpoint: &str) -> u64 {
    let line = format!("--endpoints={endpoint} get '' --prefix --count-only -w fields");
    let said = ask(&our_etcdctl(), folder.path(), &[], &words(&line), b"");
    let count = said.out.lines().find_map(|line| line.strip_prefix("\"Count\" : "));
    count.unwrap_or_else(|| panic!("no count: {said:?}")).parse().expect("expected a number")
}
