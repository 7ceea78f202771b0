//! Runs every program in `examples/` and checks that the implementations in different languages
//! interoperate. A language whose toolchain is missing is reported as skipped.

use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::forwarder::Forwarder;
use oxetcd_e2e::paths::{oxetcd_binary, programs_dir, source};
use oxetcd_e2e::process::{Launch, text};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

/// A programming language in `examples/`, with the location of its example programs and how to run
/// them.
#[derive(Clone, Debug)]
struct Language {
    name: &'static str,
    /// Interpreter that runs the programs, or `None` for compiled languages.
    interpreter: Option<&'static str>,
    dir: PathBuf,
    suffix: &'static str,
}

impl Language {
    fn start(&self, program: &str, arguments: &[&str]) -> Program {
        let path = self.dir.join(format!("{program}{}", self.suffix));
        let mut command = match self.interpreter {
            Some(interpreter) => Command::new(interpreter),
            None => Command::new(&path),
        };
        command.args(self.interpreter.map(|_| &path)).args(arguments);
        // Keep Python from writing `__pycache__` into the source tree.
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        Program::start(&format!("{} {program}", self.name), command)
    }
}

/// Returns the example languages (Rust, curl, Python and Go) whose tools are installed on this
/// machine.
fn languages() -> &'static [Language] {
    static FOUND: OnceLock<Vec<Language>> = OnceLock::new();
    FOUND.get_or_init(|| {
        let scripts = |name, interpreter, suffix| {
            let dir = source("examples").join(name);
            Language { name, interpreter: Some(interpreter), dir, suffix }
        };
        let compiled = |name, dir| Language { name, interpreter: None, dir, suffix: "" };
        let mut found = vec![compiled("rust", programs_dir().join("examples"))];
        found.extend(has_curl().then(|| scripts("curl", "bash", "")));
        found.extend(
            has_tool(
                "python",
                "python3",
                &["-c", "import sys; sys.exit(sys.version_info < (3, 9))"],
            )
            .then(|| scripts("python", "python3", ".py")),
        );
        found.extend(go_programs().map(|dir| compiled("go", dir)));
        found
    })
}

/// Returns whether `tool` succeeds with `arguments`. If not, reports the language as skipped.
fn has_tool(language: &str, tool: &str, arguments: &[&str]) -> bool {
    let available =
        Command::new(tool).args(arguments).output().is_ok_and(|output| output.status.success());
    if !available {
        oxetcd_e2e::skipped!("{language} examples: {tool} is missing or fails with {arguments:?}");
    }
    available
}

fn has_curl() -> bool {
    let tools = [
        ("bash", "--version"),
        ("curl", "--version"),
        ("flock", "--version"),
        ("base64", "--version"),
    ];
    // `--fail-with-body` requires curl 7.76 or later.
    tools.iter().all(|(tool, flag)| has_tool("curl", tool, &[flag]))
        && has_tool("curl", "curl", &["--fail-with-body", "--version"])
}

/// Builds the Go examples, downloading modules only if the cache lacks them. Returns `None` if Go
/// or the modules are unavailable, and panics on a compile error.
fn go_programs() -> Option<PathBuf> {
    if !has_tool("go", "go", &["version"]) {
        return None;
    }
    let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join("examples-go");
    let go = |proxy: Option<&str>, arguments: &[&str]| -> Output {
        let mut command = Command::new("go");
        command.current_dir(source("examples/go")).args(arguments);
        command.envs([("GOTOOLCHAIN", "local"), ("GOWORK", "off"), ("GOFLAGS", "-mod=readonly")]);
        command.envs(proxy.map(|proxy| ("GOPROXY", proxy)));
        command.output().expect("failed to run the command")
    };
    let target = format!("{}/", out.display());
    let build = ["build", "-o", target.as_str(), "./..."];
    if go(Some("off"), &build).status.success() {
        return Some(out);
    }
    let modules = go(None, &["mod", "download"]);
    if !modules.status.success() {
        oxetcd_e2e::skipped!("go examples: failed to download modules: {}", text(&modules.stderr));
        return None;
    }
    let built = go(Some("off"), &build);
    assert!(built.status.success(), "examples/go does not build: {}", text(&built.stderr));
    Some(out)
}

/// Polls until `condition` returns true. Panics on timeout.
async fn wait_until(description: &str, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn put(client: &Wire, key: &str, value: &str) -> i64 {
    let result: pb::PutResponse =
        client.unary(request::PUT, &request::put(key, value)).await.expect("put failed");
    result.header.expect("missing response header").revision
}

async fn delete(client: &Wire, key: &str) {
    let _: pb::DeleteRangeResponse =
        client.unary(request::DELETE, &request::delete(key, "")).await.expect("delete failed");
}

/// Returns the key-value pairs with the given prefix.
async fn get_prefix(client: &Wire, prefix: &str) -> Vec<KeyValue> {
    let request = request::range(prefix, &request::prefix_end(prefix));
    let response: pb::RangeResponse =
        client.unary(request::RANGE, &request).await.expect("range request failed");
    response.kvs
}

async fn revoke(client: &Wire, id: i64) {
    let result: Result<pb::LeaseRevokeResponse, _> =
        client.unary(request::REVOKE, &pb::LeaseRevokeRequest { id }).await;
    // The lease may already be gone, because the request was retried or the lease expired during a
    // stall.
    assert!(
        result
            .as_ref()
            .err()
            .is_none_or(|e| e.message() == "etcdserver: requested lease not found"),
        "{result:?}"
    );
}

/// A three-member cluster whose endpoint list can be rotated so that each client prefers a
/// different member.
struct Members {
    cluster: TestCluster,
    _dir: TempDir,
}

impl Members {
    fn bootstrap(label: &str) -> Members {
        let dir = TempDir::for_cluster(label);
        Members {
            cluster: TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]),
            _dir: dir,
        }
    }

    fn endpoints(&self, first: usize) -> String {
        let mut urls = self.cluster.urls();
        let count = urls.len();
        urls.rotate_left(first % count);
        urls.join(",")
    }
}

/// `config_watch` prints the initial state and then each change once and in order, across
/// disconnects and compactions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_watch_misses_nothing() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("examples-config");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let forwarder = Forwarder::start(&server.client_address());
    let client = Wire::connect(&server.client_url()).await;
    for (key, value) in [("app/color", "red"), ("app/gone", "soon"), ("apple", "no"), ("ap", "no")]
    {
        put(&client, key, value).await;
    }
    let start = |language: &Language| language.start("config_watch", &[&forwarder.url(), "app/"]);
    let programs: Vec<Program> = languages().iter().map(start).collect();
    let expect_from_all =
        |line: &str| programs.iter().for_each(|program| program.expect_line(line));
    programs.iter().for_each(|program| drop(program.expect_prefix("read at revision ")));
    put(&client, "app/size", "two words & <more>").await;
    delete(&client, "app/size").await;
    expect_from_all("deleted app/size");
    // Changes made during a disconnect are delivered individually after reconnecting.
    forwarder.cut();
    put(&client, "app/color", "1").await;
    put(&client, "app/color", "2").await;
    forwarder.open();
    expect_from_all("set app/color 2");
    // If the missed changes were compacted, the programs re-read the current state instead.
    forwarder.cut();
    put(&client, "app/color", "3").await;
    delete(&client, "app/gone").await;
    put(&client, "app/new", "").await;
    let last = put(&client, "app/color", "4").await;
    let _: pb::CompactionResponse =
        client.unary(request::COMPACT, &request::compact(last)).await.expect("compaction failed");
    forwarder.open();
    expect_from_all(&format!("read at revision {last}"));
    put(&client, "app/color", "5").await;
    expect_from_all("set app/color 5");
    for program in &programs {
        let mut lines = program.lines();
        lines.retain(|line| !line.starts_with("read at revision "));
        // Sort the lines that `config_watch` printed for its initial read and for its re-read after
        // the compaction, because it may report the keys of one read in any order.
        assert!(lines.len() == 10, "{}", program.output());
        lines[..2].sort();
        lines[6..9].sort();
        let expected = [
            "set app/color red",
            "set app/gone soon",
            "set app/size two words & <more>",
            "deleted app/size",
            "set app/color 1",
            "set app/color 2",
            "deleted app/gone",
            "set app/color 4",
            "set app/new ",
            "set app/color 5",
        ];
        assert_eq!(lines, expected, "{}", program.name());
    }
}

/// Clients acquire the lock one at a time in FIFO order, regardless of their language.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_held_in_one_language_excludes_the_others() {
    oxetcd_e2e::long_test!();
    let members = Members::bootstrap("examples-lock");
    let client = Wire::retrying(&members.cluster.url(0));
    let store = members._dir.join("store");
    let mut waiting = Vec::new();
    for (n, language) in (0..).zip(languages()) {
        let endpoints = members.endpoints(n);
        waiting.push(
            language.start("lock", &[&endpoints, "jobs", &store.to_string_lossy(), language.name]),
        );
        wait_until("the client to queue for the lock", async || {
            get_prefix(&client, "jobs/").await.len() == n + 1
        })
        .await;
    }
    let mut last = 0;
    for (n, language) in (0..).zip(languages()) {
        let mut holder = waiting.remove(0);
        let token: i64 =
            holder.expect_prefix("locked jobs, token ").parse().expect("expected a number");
        assert!(token > last, "{token} after {last}: {}", holder.output());
        assert_eq!(get_prefix(&client, "jobs/").await.len(), languages().len() - n);
        for other in &waiting {
            assert_eq!(other.lines(), [""; 0], "{} before {}", other.name(), holder.name());
        }
        holder.press_enter();
        holder.expect_line(&format!("wrote {}", language.name));
        holder.expect_line("unlocked");
        assert!(holder.wait_for_exit().success());
        let content = std::fs::read_to_string(&store).expect("failed to read the file");
        assert_eq!(content, format!("{token}\n{}\n", language.name));
        last = token;
    }
}

/// A client of the `lock` example loses its lease without noticing. Its write to the file that the
/// lock protects must be refused because of its outdated fencing token, even if the new lock holder
/// is written in another language.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_rejects_stale_fencing_token() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("examples-fence");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;
    let all = languages();
    for (n, language) in (0..).zip(all) {
        let (name, store) = (format!("fence{n}"), dir.join(&format!("store{n}")));
        let start = |language: &Language| {
            language.start("lock", &[&server.client_url(), &name, &store.to_string_lossy(), "x"])
        };
        let mut stale = start(language);
        let old = stale.expect_prefix(&format!("locked {name}, token "));
        revoke(&client, get_prefix(&client, &format!("{name}/")).await[0].lease).await;
        let mut next = start(&all[(n + 1) % all.len()]);
        let new = next.expect_prefix(&format!("locked {name}, token "));
        next.press_enter();
        next.expect_line("wrote x");
        assert!(next.wait_for_exit().success());
        stale.press_enter();
        stale.expect_line(&format!("refused: token {old} is older than {new}"));
        assert_eq!(stale.wait_for_exit().code(), Some(1));
        assert_eq!(
            std::fs::read_to_string(&store).expect("failed to read the file"),
            format!("{new}\nx\n")
        );
    }
}

/// Candidates in all languages become leader in turn, and observers in all languages see each
/// change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn election_works_across_languages() {
    oxetcd_e2e::long_test!();
    let members = Members::bootstrap("examples-election");
    let client = Wire::retrying(&members.cluster.url(0));
    let mut candidates = Vec::new();
    let observers: Vec<Program> = languages()
        .iter()
        .map(|language| language.start("election", &[&members.endpoints(0), "chief"]))
        .collect();
    for (n, language) in (0..).zip(languages()) {
        candidates
            .push(language.start("election", &[&members.endpoints(n), "chief", language.name]));
        wait_until("the candidate to join the election", async || {
            get_prefix(&client, "chief/").await.len() == n + 1
        })
        .await;
    }
    for language in languages() {
        let mut leader = candidates.remove(0);
        leader.expect_line(&format!("elected {}", language.name));
        observers
            .iter()
            .for_each(|observer| observer.expect_line(&format!("leader {}", language.name)));
        for other in &candidates {
            assert_eq!(other.lines(), [""; 0], "{} beside {}", other.name(), leader.name());
        }
        leader.press_enter();
        leader.expect_line("resigned");
        assert!(leader.wait_for_exit().success());
    }
    let names: Vec<String> =
        languages().iter().map(|language| format!("leader {}", language.name)).collect();
    observers
        .iter()
        .for_each(|observer| assert_eq!(observer.lines(), names, "{}", observer.output()));
}

/// An election leader exits with an error when its lease is revoked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn election_leader_exits_when_session_is_lost() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("examples-lost");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;
    let name = |language: &Language| format!("lost-{}", language.name);
    let start = |language: &Language| {
        language.start("election", &[&server.client_url(), &name(language), "me"])
    };
    let leaders: Vec<Program> = languages().iter().map(start).collect();
    for (leader, language) in leaders.iter().zip(languages()) {
        leader.expect_line("elected me");
        revoke(&client, get_prefix(&client, &format!("{}/", name(language))).await[0].lease).await;
    }
    for leader in leaders {
        leader.expect_line("lost");
        let shown = leader.output();
        assert!(!leader.wait_for_exit().success(), "{shown}");
    }
}

/// Service instances registered in any language are discovered in every language, even after a
/// member crash or a lost lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_registry_works_across_languages() {
    oxetcd_e2e::long_test!();
    let mut members = Members::bootstrap("examples-registry");
    // All programs first connect to member 0, which is killed below.
    let endpoints = members.endpoints(0);
    let start = |language: &Language, instance: &[&str]| {
        language.start("registry", &[&[endpoints.as_str(), "shop"][..], instance].concat())
    };
    let watchers: Vec<Program> = languages().iter().map(|language| start(language, &[])).collect();
    let address = |name: &str| format!("{name}.example:80");
    let instance = |language: &Language| start(language, &[language.name, &address(language.name)]);
    let mut instances: Vec<Program> = languages().iter().map(instance).collect();
    let expect_from_all = |line: &str, times| {
        watchers.iter().for_each(|watcher| watcher.expect_line_times(line, times))
    };
    let added = |name: &str| format!("+ {name} {}", address(name));
    languages().iter().for_each(|language| expect_from_all(&added(language.name), 1));
    members.cluster.kill(0);
    let mut late = start(&languages()[0], &["late", &address("late")]);
    late.expect_line(&format!("registered late {}", address("late")));
    expect_from_all(&added("late"), 1);
    late.press_enter();
    late.expect_line("deregistered");
    assert!(late.wait_for_exit().success());
    expect_from_all("- late", 1);
    // A watcher started now also discovers the existing instances.
    let newcomer = start(&languages()[0], &[]);
    languages().iter().for_each(|language| newcomer.expect_line(&added(language.name)));
    let client = Wire::retrying(&members.cluster.url(1));
    for kv in get_prefix(&client, "shop/").await {
        let name = text(&kv.key).replace("shop/", "");
        let value = format!("{{\"Op\":0,\"Addr\":\"{}\",\"Metadata\":null}}", address(&name));
        assert_eq!(text(&kv.value), value, "the value should have the format of etcd's Go client");
        revoke(&client, kv.lease).await;
    }
    for language in languages() {
        expect_from_all(&format!("- {}", language.name), 1);
        expect_from_all(&added(language.name), 2);
    }
    instances.iter_mut().for_each(Program::press_enter);
    for (instance, language) in instances.into_iter().zip(languages()) {
        instance.expect_line("deregistered");
        assert!(instance.wait_for_exit().success());
        expect_from_all(&format!("- {}", language.name), 2);
    }
    assert_eq!(get_prefix(&client, "shop/").await, []);
}

/// Registry watchers pick up instances that were added or removed in compacted revisions, and
/// ignore malformed values.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registry_watchers_resync_after_compaction() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("examples-compacted");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let forwarder = Forwarder::start(&server.client_address());
    let client = Wire::connect(&server.client_url()).await;
    let register = async |name: &str, address: &str| {
        let value =
            format!("{{\"Op\":0,\"Addr\":\"{address}\",\"Metadata\":{{\"weight\":[1,\"&\"]}}}}");
        put(&client, &format!("shop/{name}"), &value).await
    };
    register("a", "a:1").await;
    register("b", "b:1").await;
    put(&client, "shop/junk", "junk").await;
    let start = |language: &Language| language.start("registry", &[&forwarder.url(), "shop"]);
    let watchers: Vec<Program> = languages().iter().map(start).collect();
    let expect_from_all =
        |line: &str| watchers.iter().for_each(|watcher| watcher.expect_line(line));
    ["+ a a:1", "+ b b:1"].into_iter().for_each(expect_from_all);
    forwarder.cut();
    delete(&client, "shop/a").await;
    register("b", "b:2").await;
    let last = register("c", "c:1").await;
    let _: pb::CompactionResponse =
        client.unary(request::COMPACT, &request::compact(last)).await.expect("compaction failed");
    forwarder.open();
    ["- a", "+ b b:2", "+ c c:1"].into_iter().for_each(expect_from_all);
    put(&client, "shop/b", "junk").await;
    expect_from_all("- b");
    for watcher in &watchers {
        let mut lines = watcher.lines();
        assert!(lines.len() == 6, "{}", watcher.output());
        // Sort the lines that `registry` printed for its initial read and for its re-read after the
        // compaction, because it may report the instances of one read in any order.
        lines[..2].sort();
        lines[2..5].sort();
        assert_eq!(
            lines,
            ["+ a a:1", "+ b b:1", "+ b b:2", "+ c c:1", "- a", "- b"],
            "{}",
            watcher.name()
        );
    }
}
