//! Runs every program in `examples/` and checks that the implementations in different languages interoperate. A language whose toolchain is missing is reported as skipped.

use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use oxetcd_tests::ask;
use oxetcd_tests::cluster::Seats;
use oxetcd_tests::forwarder::Forwarder;
use oxetcd_tests::places::{built_examples, our_etcd, source};
use oxetcd_tests::process::{Launch, text};
use oxetcd_tests::program::Program;
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(120);

/// A language, and how its programs are run.
#[derive(Clone, Debug)]
struct Language {
    name: &'static str,
    /// Interpreter that runs the programs, or `None` for compiled languages.
    interpreter: Option<&'static str>,
    folder: PathBuf,
    suffix: &'static str,
}

impl Language {
    fn start(&self, program: &str, arguments: &[&str]) -> Program {
        let path = self.folder.join(format!("{program}{}", self.suffix));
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

/// The languages that this machine can run.
fn languages() -> &'static [Language] {
    static FOUND: OnceLock<Vec<Language>> = OnceLock::new();
    FOUND.get_or_init(|| {
        let scripts = |name, interpreter, suffix| {
            let folder = source("examples").join(name);
            Language { name, interpreter: Some(interpreter), folder, suffix }
        };
        let compiled = |name, folder| Language { name, interpreter: None, folder, suffix: "" };
        let mut found = vec![compiled("rust", built_examples())];
        found.extend(has_curl().then(|| scripts("curl", "bash", "")));
        found.extend(
            has("python", "python3", &["-c", "import sys; sys.exit(sys.version_info < (3, 9))"])
                .then(|| scripts("python", "python3", ".py")),
        );
        found.extend(go_programs().map(|folder| compiled("go", folder)));
        found
    })
}

/// Returns whether `tool` succeeds with `arguments`. If not, reports the language as skipped.
fn has(language: &str, tool: &str, arguments: &[&str]) -> bool {
    let there_is = Command::new(tool).args(arguments).output().is_ok_and(|output| output.status.success());
    if !there_is {
        oxetcd_tests::skipped!("{language} examples: {tool} is missing or fails with {arguments:?}");
    }
    there_is
}

fn has_curl() -> bool {
    let tools = [("bash", "--version"), ("curl", "--version"), ("flock", "--version"), ("base64", "--version")];
    // `--fail-with-body` requires curl 7.76 or later.
    tools.iter().all(|(tool, flag)| has("curl", tool, &[flag]))
        && has("curl", "curl", &["--fail-with-body", "--version"])
}

/// Builds the Go examples, downloading modules only if the cache lacks them. Returns `None` if Go or the modules are unavailable, and panics on a compile error.
fn go_programs() -> Option<PathBuf> {
    if !has("go", "go", &["version"]) {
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
        oxetcd_tests::skipped!("go examples: failed to download modules: {}", text(&modules.stderr));
        return None;
    }
    let built = go(Some("off"), &build);
    assert!(built.status.success(), "examples/go does not build: {}", text(&built.stderr));
    Some(out)
}

/// Polls until `condition` returns true. Panics on timeout.
async fn until(what: &str, is_so: impl AsyncFn() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !is_so().await {
        assert!(Instant::now() < end, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn put(wire: &Wire, key: &str, value: &str) -> i64 {
    let done: pb::PutResponse = wire.unary(ask::PUT, &ask::put(key, value)).await.expect("put failed");
    done.header.expect("missing response header").revision
}

async fn delete(wire: &Wire, key: &str) {
    let _: pb::DeleteRangeResponse = wire.unary(ask::DELETE, &ask::delete(key, "")).await.expect("delete failed");
}

/// Returns the key-value pairs with the given prefix.
async fn below(wire: &Wire, prefix: &str) -> Vec<KeyValue> {
    let request = ask::range(prefix, &ask::prefix_end(prefix));
    let response: pb::RangeResponse = wire.unary(ask::RANGE, &request).await.expect("range request failed");
    response.kvs
}

async fn revoke(wire: &Wire, id: i64) {
    let done: Result<pb::LeaseRevokeResponse, _> = wire.unary(ask::REVOKE, &pb::LeaseRevokeRequest { id }).await;
    // The lease may already be gone, because the request was retried or the lease expired during a stall.
    assert!(done.as_ref().err().is_none_or(|e| e.message() == "etcdserver: requested lease not found"), "{done:?}");
}

/// A three-member cluster whose endpoint list can be rotated so that each client prefers a different member.
struct Members {
    seats: Seats,
    _folder: TempDir,
}

impl Members {
    fn found(label: &str) -> Members {
        let folder = TempDir::for_cluster(label);
        Members { seats: Seats::found(&vec![our_etcd(); 3], folder.path(), &[]), _folder: folder }
    }

    fn endpoints(&self, first: usize) -> String {
        let mut urls = self.seats.urls();
        let count = urls.len();
        urls.rotate_left(first % count);
        urls.join(",")
    }
}

/// `config_watch` prints the initial state and then each change once and in order, across disconnects and compactions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_watch_misses_nothing() {
    let folder = TempDir::new("examples-config");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let way = Forwarder::start(&server.client_address());
    let wire = Wire::connect(&server.client_url()).await;
    for (key, value) in [("app/color", "red"), ("app/gone", "soon"), ("apple", "no"), ("ap", "no")] {
        put(&wire, key, value).await;
    }
    let start = |language: &Language| language.start("config_watch", &[&way.url(), "app/"]);
    let programs: Vec<Program> = languages().iter().map(start).collect();
    let all_say = |line: &str| programs.iter().for_each(|program| program.says(line));
    programs.iter().for_each(|program| drop(program.rest_of("read at revision ")));
    put(&wire, "app/size", "two words & <more>").await;
    delete(&wire, "app/size").await;
    all_say("deleted app/size");
    // Changes made during a disconnect are delivered individually after reconnecting.
    way.cut();
    put(&wire, "app/color", "1").await;
    put(&wire, "app/color", "2").await;
    way.open();
    all_say("set app/color 2");
    // If the missed changes were compacted, the programs re-read the current state instead.
    way.cut();
    put(&wire, "app/color", "3").await;
    delete(&wire, "app/gone").await;
    put(&wire, "app/new", "").await;
    let last = put(&wire, "app/color", "4").await;
    let _: pb::CompactionResponse = wire.unary(ask::COMPACT, &ask::compact(last)).await.expect("compaction failed");
    way.open();
    all_say(&format!("read at revision {last}"));
    put(&wire, "app/color", "5").await;
    all_say("set app/color 5");
    for program in &programs {
        let mut lines = program.lines();
        lines.retain(|line| !line.starts_with("read at revision "));
        // Lines that result from a single read can be in any order.
        assert!(lines.len() == 10, "{}", program.all());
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
    let members = Members::found("examples-lock");
    let wire = Wire::steady(&members.seats.url(0));
    let store = members._folder.join("store");
    let mut waiting = Vec::new();
    for (n, language) in (0..).zip(languages()) {
        let endpoints = members.endpoints(n);
        waiting.push(language.start("lock", &[&endpoints, "jobs", &store.to_string_lossy(), language.name]));
        until("the client to queue for the lock", async || below(&wire, "jobs/").await.len() == n + 1).await;
    }
    let mut last = 0;
    for (n, language) in (0..).zip(languages()) {
        let mut holder = waiting.remove(0);
        let token: i64 = holder.rest_of("locked jobs, token ").parse().expect("expected a number");
        assert!(token > last, "{token} after {last}: {}", holder.all());
        assert_eq!(below(&wire, "jobs/").await.len(), languages().len() - n);
        for other in &waiting {
            assert_eq!(other.lines(), [""; 0], "{} before {}", other.name(), holder.name());
        }
        holder.enter();
        holder.says(&format!("wrote {}", language.name));
        holder.says("unlocked");
        assert!(holder.ends().success());
        let content = std::fs::read_to_string(&store).expect("failed to read the file");
        assert_eq!(content, format!("{token}\n{}\n", language.name));
        last = token;
    }
}

/// The store rejects the fencing token of a client that lost the lock unknowingly, even if the newer holder uses another language.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_refuses_the_token_of_a_holder_that_stood_still() {
    let folder = TempDir::new("examples-fence");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    let all = languages();
    for (n, language) in (0..).zip(all) {
        let (name, store) = (format!("fence{n}"), folder.join(&format!("store{n}")));
        let start =
            |language: &Language| language.start("lock", &[&server.client_url(), &name, &store.to_string_lossy(), "x"]);
        let mut stale = start(language);
        let old = stale.rest_of(&format!("locked {name}, token "));
        revoke(&wire, below(&wire, &format!("{name}/")).await[0].lease).await;
        let mut next = start(&all[(n + 1) % all.len()]);
        let new = next.rest_of(&format!("locked {name}, token "));
        next.enter();
        next.says("wrote x");
        assert!(next.ends().success());
        stale.enter();
        stale.says(&format!("refused: token {old} is older than {new}"));
        assert_eq!(stale.ends().code(), Some(1));
        assert_eq!(std::fs::read_to_string(&store).expect("failed to read the file"), format!("{new}\nx\n"));
    }
}

/// Candidates in all languages become leader in turn, and observers in all languages see each change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_candidate_leads_and_all_see_it() {
    let members = Members::found("examples-election");
    let wire = Wire::steady(&members.seats.url(0));
    let mut candidates = Vec::new();
    let observers: Vec<Program> =
        languages().iter().map(|language| language.start("election", &[&members.endpoints(0), "chief"])).collect();
    for (n, language) in (0..).zip(languages()) {
        candidates.push(language.start("election", &[&members.endpoints(n), "chief", language.name]));
        until("the candidate to join the election", async || below(&wire, "chief/").await.len() == n + 1).await;
    }
    for language in languages() {
        let mut leader = candidates.remove(0);
        leader.says(&format!("elected {}", language.name));
        observers.iter().for_each(|observer| observer.says(&format!("leader {}", language.name)));
        for other in &candidates {
            assert_eq!(other.lines(), [""; 0], "{} beside {}", other.name(), leader.name());
        }
        leader.enter();
        leader.says("resigned");
        assert!(leader.ends().success());
    }
    let names: Vec<String> = languages().iter().map(|language| format!("leader {}", language.name)).collect();
    observers.iter().for_each(|observer| assert_eq!(observer.lines(), names, "{}", observer.all()));
}

/// An election leader exits with an error when its lease is revoked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_lost_its_session_ends() {
    let folder = TempDir::new("examples-lost");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    let name = |language: &Language| format!("lost-{}", language.name);
    let start = |language: &Language| language.start("election", &[&server.client_url(), &name(language), "me"]);
    let leaders: Vec<Program> = languages().iter().map(start).collect();
    for (leader, language) in leaders.iter().zip(languages()) {
        leader.says("elected me");
        revoke(&wire, below(&wire, &format!("{}/", name(language))).await[0].lease).await;
    }
    for leader in leaders {
        leader.says("lost");
        let shown = leader.all();
        assert!(!leader.ends().success(), "{shown}");
    }
}

/// Service instances registered in any language are discovered in every language, even after a member crash or a lost lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_is_one_for_all_languages() {
    let mut members = Members::found("examples-registry");
    // All programs first connect to member 0, which is killed below.
    let endpoints = members.endpoints(0);
    let start = |language: &Language, instance: &[&str]| {
        language.start("registry", &[&[endpoints.as_str(), "shop"][..], instance].concat())
    };
    let watchers: Vec<Program> = languages().iter().map(|language| start(language, &[])).collect();
    let address = |name: &str| format!("{name}.example:80");
    let instance = |language: &Language| start(language, &[language.name, &address(language.name)]);
    let mut instances: Vec<Program> = languages().iter().map(instance).collect();
    let all_say = |line: &str, times| watchers.iter().for_each(|watcher| watcher.says_times(line, times));
    let added = |name: &str| format!("+ {name} {}", address(name));
    languages().iter().for_each(|language| all_say(&added(language.name), 1));
    members.seats.kill(0);
    let mut late = start(&languages()[0], &["late", &address("late")]);
    late.says(&format!("registered late {}", address("late")));
    all_say(&added("late"), 1);
    late.enter();
    late.says("deregistered");
    assert!(late.ends().success());
    all_say("- late", 1);
    // A watcher started now also discovers the existing instances.
    let newcomer = start(&languages()[0], &[]);
    languages().iter().for_each(|language| newcomer.says(&added(language.name)));
    let wire = Wire::steady(&members.seats.url(1));
    for kv in below(&wire, "shop/").await {
        let name = text(&kv.key).replace("shop/", "");
        let value = format!("{{\"Op\":0,\"Addr\":\"{}\",\"Metadata\":null}}", address(&name));
        assert_eq!(text(&kv.value), value, "the value should have the format of etcd's Go client");
        revoke(&wire, kv.lease).await;
    }
    for language in languages() {
        all_say(&format!("- {}", language.name), 1);
        all_say(&added(language.name), 2);
    }
    instances.iter_mut().for_each(Program::enter);
    for (instance, language) in instances.into_iter().zip(languages()) {
        instance.says("deregistered");
        assert!(instance.ends().success());
        all_say(&format!("- {}", language.name), 2);
    }
    assert_eq!(below(&wire, "shop/").await, []);
}

/// Registry watchers pick up instances that were added or removed in compacted revisions, and ignore malformed values.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_is_followed_over_a_compaction() {
    let folder = TempDir::new("examples-compacted");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let way = Forwarder::start(&server.client_address());
    let wire = Wire::connect(&server.client_url()).await;
    let register = async |name: &str, address: &str| {
        let value = format!("{{\"Op\":0,\"Addr\":\"{address}\",\"Metadata\":{{\"weight\":[1,\"&\"]}}}}");
        put(&wire, &format!("shop/{name}"), &value).await
    };
    register("a", "a:1").await;
    register("b", "b:1").await;
    put(&wire, "shop/junk", "junk").await;
    let start = |language: &Language| language.start("registry", &[&way.url(), "shop"]);
    let watchers: Vec<Program> = languages().iter().map(start).collect();
    let all_say = |line: &str| watchers.iter().for_each(|watcher| watcher.says(line));
    ["+ a a:1", "+ b b:1"].into_iter().for_each(all_say);
    way.cut();
    delete(&wire, "shop/a").await;
    register("b", "b:2").await;
    let last = register("c", "c:1").await;
    let _: pb::CompactionResponse = wire.unary(ask::COMPACT, &ask::compact(last)).await.expect("compaction failed");
    way.open();
    ["- a", "+ b b:2", "+ c c:1"].into_iter().for_each(all_say);
    put(&wire, "shop/b", "junk").await;
    all_say("- b");
    for watcher in &watchers {
        let mut lines = watcher.lines();
        assert!(lines.len() == 6, "{}", watcher.all());
        // Lines that result from a single read can be in any order.
        lines[..2].sort();
        lines[2..5].sort();
        assert_eq!(lines, ["+ a a:1", "+ b b:1", "+ b b:2", "+ c c:1", "- a", "- b"], "{}", watcher.name());
    }
}
