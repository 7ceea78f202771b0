//! Tests `--limits-file`. The member crate tests the rules with a simulated clock.

use super::{SPIFFE_ID, as_user, billing, enable_auth, metric, start_with_tls};
use crate::tools::kubernetes::{ApiServer, SHOP};
use crate::tools::{Etcdctl, run_tool, split_args, wait_until};
use api::pb::{etcdserverpb as pb, v3lockpb};
use oxetcd_e2e::certs::CertSpec;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{Reference, oxetcd_binary, read_source, service};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{Stream, Wire};
use oxetcd_e2e::{request, web};
use prost::Message as _;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::Code;

/// Writes a limits file with one limit named `test`, and returns the flag for it.
fn write_limit(dir: &TempDir, fields: &str) -> String {
    let path = dir.join("limits.yaml");
    std::fs::write(&path, format!("limits: [{{name: test, {fields}}}]")).unwrap();
    format!("--limits-file={}", path.display())
}

fn launch(dir: &TempDir, fields: &str) -> Launch {
    let flags = [&write_limit(dir, fields), "--bcrypt-cost=4"];
    Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&flags)
}

fn start(dir: &TempDir, fields: &str) -> (Server, Etcdctl) {
    let server = launch(dir, fields).start();
    let etcdctl = Etcdctl::new(&server.client_url());
    (server, etcdctl)
}

fn first_row(etcdctl: &Etcdctl) -> Value {
    let report: Value = serde_json::from_str(&etcdctl.ok("limits -w json")).unwrap();
    report["limits"][0].clone()
}

const EXCEEDED: &str = "etcdserver: exceeded limit \"test\"";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_over_100_connections_leaves_other_tenants_writable() {
    const LIMIT_BYTES: u64 = 1 << 20;

    let dir = TempDir::for_cluster("flood");
    let limit = write_limit(&dir, "each-child-of: /t/, bytes: 1MiB, mode: enforce");
    let flags = [&limit, "--quota-backend-bytes=16000000"];
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &flags);
    cluster.leader().await;

    // Each connection rewrites one key, so only history grows. Together they send twice the quota.
    let mut flood = JoinSet::new();
    for n in 0..100 {
        let wire = cluster.wire(n % 3);
        flood.spawn(async move {
            let put = request::put("/t/noisy/key", &"x".repeat(32_000));
            for _ in 0..10 {
                let _ = wire.unary::<_, pb::PutResponse>(request::PUT, &put).await;
            }
        });
    }
    flood.join_all().await;

    let revision = cluster.put_with_retry(0, "/t/quiet/key").await;
    let etcdctl = Etcdctl::new(&cluster.url(0));
    assert_eq!(etcdctl.ok("alarm list"), "");

    // Each member may admit what it sees to be left.
    let row = first_row(&etcdctl);
    assert_eq!(row["subject"], "/t/noisy/");
    assert!((LIMIT_BYTES / 2..=3 * LIMIT_BYTES).contains(&row["used"].as_u64().unwrap()), "{row}");
    etcdctl.wait_for_finding("WARNING  limit: \"/t/noisy/\" uses");
    assert!(etcdctl.ok("top --once --interval=200ms").contains("enforce"));

    let put = format!("put /t/noisy/key {}", "x".repeat(100_000));
    etcdctl.fails(&put, EXCEEDED);
    etcdctl.ok(&format!("compact --physical {revision}"));
    etcdctl.ok(&put);
}

#[test]
fn changed_file_is_reloaded_unless_it_is_invalid() {
    let dir = TempDir::new("reload");
    let (server, etcdctl) = start(&dir, "prefix: /a/, keys: 1");
    let series = |name| format!("oxetcd_limit_{name}{{limit=\"test\",resource=\"keys\"}}");
    let wait_for =
        |series: &str| wait_until(series, || metric(&server, series).filter(|n| *n > 0.0));

    etcdctl.ok("put /a/1 v");
    etcdctl.ok("put /a/2 v");
    assert_eq!(metric(&server, &series("exceeded_total")), Some(1.0));
    wait_for(&series("used"));

    write_limit(&dir, "prefix: /a/, keys: 1, mode: enforce");
    wait_for(&series("enforced"));
    etcdctl.fails("put /a/3 v", EXCEEDED);

    write_limit(&dir, "prefix: /a/, key: 100");
    wait_for("oxetcd_limits_file_stale");
    etcdctl.fails("put /a/3 v", EXCEEDED);
    etcdctl.wait_for_finding("unknown field \"key\"");

    let launch = server.launch().clone();
    server.stop();
    let failure = launch.try_start().expect_err("a bad file is refused at startup");
    assert!(failure.log.contains("cannot use --limits-file"), "{failure}");
}

#[test]
fn examples_in_the_guide_are_valid() {
    let guide = read_source("docs/manual/shared.md");
    let examples: Vec<_> =
        guide.split("```").filter_map(|text| text.strip_prefix("yaml")).collect();
    assert!(!examples.is_empty());

    for example in examples {
        let dir = TempDir::new("example");
        let mut launch = launch(&dir, "");
        std::fs::write(dir.join("limits.yaml"), example).unwrap();
        launch.start();
    }
}

#[tokio::test]
async fn refusal_reaches_every_kind_of_client() {
    let dir = TempDir::new("refusal");
    let (server, etcdctl) = start(&dir, "prefix: '', keys: 0, mode: enforce");
    etcdctl.fails("put a b", "code = ResourceExhausted");

    let reply = web::post(&server.client_address(), "/v3/kv/put", r#"{"key": "YQ=="}"#);
    assert_eq!(reply.status, 429, "{}", reply.body);

    let wire = Wire::connect(&server.client_url()).await;
    let lock = v3lockpb::LockRequest { name: "lock".into(), lease: 0 };
    let locked = wire.unary::<_, v3lockpb::LockResponse>("/v3lockpb.Lock/Lock", &lock).await;
    assert_eq!(locked.unwrap_err().code(), Code::ResourceExhausted);

    // clientv3 returns the error without retrying.
    let Some(reference) = Reference::find() else { return };
    let arguments = split_args(&format!("--endpoints={} put a b", server.client_url()));
    let output = run_tool(&reference.program("3.7", "etcdctl"), dir.path(), &[], &arguments, b"");
    assert!(output.err.contains(EXCEEDED), "{output:?}");
    assert_eq!(first_row(&etcdctl)["exceeded"], 4);
}

#[test]
fn each_user_has_an_allowance_of_leases() {
    let dir = TempDir::new("leases");
    let (_server, etcdctl) = start(&dir, "user: '*', except: [root], leases: 1, mode: enforce");
    enable_auth(&etcdctl);
    let alice = as_user(&etcdctl, "alice");

    let granted = alice.ok("lease grant 600");
    alice.fails("lease grant 600", "user \"alice\" may have 1 leases");
    alice.fails("limits", "permission denied");
    for user in ["bob", "root", "root"] {
        as_user(&etcdctl, user).ok("lease grant 600");
    }

    // Both a revocation and an expiry free the allowance.
    alice.ok(&format!("lease revoke {}", granted.split(' ').nth(1).unwrap()));
    alice.ok("lease grant 1");
    wait_until("the expiry", || alice.run("lease grant 600").code.filter(|code| *code == 0));
}

#[test]
fn caller_without_permission_learns_nothing_about_a_limit() {
    let dir = TempDir::new("private");
    let (_server, etcdctl) = start(&dir, "each-child-of: /t/, keys: 0, mode: enforce");
    enable_auth(&etcdctl);

    as_user(&etcdctl, "alice").fails("put /t/alice/k v", EXCEEDED);
    as_user(&etcdctl, "bob").fails("put /t/alice/k v", "permission denied");
}

#[test]
fn certificate_without_a_name_is_limited_too() {
    let dir = TempDir::new("unnamed");
    let launch = launch(&dir, "certificate: '*', requests-per-second: 0, mode: enforce");
    let (_server, etcdctl) = start_with_tls(launch, dir.path(), &CertSpec::client("client", ""));

    etcdctl.fails("get a", "certificate \"(unnamed)\"");
}

#[test]
fn client_without_any_allowance_can_still_delete_and_administer() {
    let dir = TempDir::new("certificate");
    let fields = format!("certificate: '{SPIFFE_ID}', requests-per-second: 0, mode: enforce");
    let (_server, etcdctl) = start_with_tls(launch(&dir, &fields), dir.path(), &billing());

    for line in ["put a b", "get a", "lease grant 5"] {
        etcdctl.fails(line, EXCEEDED);
    }
    for line in ["del a", "compact 1", "member list", "alarm list", "role add r", "defrag"] {
        etcdctl.ok(line);
    }
}

async fn next_response(stream: &mut Stream) -> pb::WatchResponse {
    stream.next().await.unwrap().expect("the stream stays open")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_are_counted_across_connections_until_they_end() {
    let dir = TempDir::new("watchers");
    let (server, etcdctl) = start(&dir, "user: '*', watchers: 1, mode: enforce");
    let create = request::create(request::watch("a", ""));
    let open = async || {
        let wire = Wire::connect(&server.client_url()).await;
        wire.stream(request::WATCH, create.encode_to_vec().into(), &[])
    };

    let mut first = open().await;
    let created = next_response(&mut first).await;
    assert!(!created.canceled);

    let mut second = open().await;
    assert!(next_response(&mut second).await.cancel_reason.contains(EXCEEDED));

    // A Lock call that has to wait needs watchers too.
    let wire = Wire::connect(&server.client_url()).await;
    let request = v3lockpb::LockRequest { name: "lock".into(), lease: 0 };
    let lock = || wire.unary::<_, v3lockpb::LockResponse>("/v3lockpb.Lock/Lock", &request);
    lock().await.unwrap();
    assert_eq!(lock().await.unwrap_err().code(), Code::ResourceExhausted);

    // A client need not wait for a cancellation before it uses the allowance again.
    first.send(&request::cancel(created.watch_id));
    first.send(&create);
    assert!(next_response(&mut first).await.canceled);
    assert!(!next_response(&mut first).await.canceled);

    drop(first);
    wait_until("the end of the stream", || (first_row(&etcdctl)["used"] == 0).then_some(()));
    second.send(&create);
    assert!(!next_response(&mut second).await.canceled);
}

#[test]
fn flood_of_config_maps_leaves_other_namespaces_writable() {
    oxetcd_e2e::long_test!();
    let Some(binary) = service("kube-apiserver") else { return };

    let dir = TempDir::new("config-maps");
    let launch = launch(&dir, "each-child-of: /registry/configmaps/, bytes: 4MB, mode: enforce");
    let etcd = launch.with_flags(&["--quota-backend-bytes=16000000"]).start();
    let api = ApiServer::start(&binary, dir.path(), &etcd, "--etcd-compaction-interval=2s");
    for name in ["shop", "noisy"] {
        api.call("create", "/api/v1/namespaces", Some(json!({"metadata": {"name": name}})));
    }

    let path = "/api/v1/namespaces/noisy/configmaps";
    let object = json!({"metadata": {"generateName": "a"}, "data": {"k": "x".repeat(900_000)}});
    let body = object.to_string();
    let create = || api.try_kubectl(&format!("create --raw {path} -f -"), body.as_bytes());

    for n in 0..40 {
        assert_eq!(create().code == Some(0), n < 4, "config map {n}");
    }
    let refusal = create().err;
    println!("kubectl printed: {refusal}");
    assert!(refusal.contains(EXCEEDED), "{refusal}");

    api.create("configmaps", "unaffected");
    api.call("get", &format!("{SHOP}/configmaps/unaffected"), None);
    api.wait_until_ready();
    assert_eq!(Etcdctl::new(&etcd.client_url()).ok("alarm list"), "");

    // The tenant recovers by deleting, once the API server has compacted.
    api.call("delete", path, None);
    wait_until("the compaction", || create().code.filter(|code| *code == 0));
}

#[test]
fn full_namespace_can_delete_its_pods_and_becomes_writable() {
    oxetcd_e2e::long_test!();
    let Some(binary) = service("kube-apiserver") else { return };

    let dir = TempDir::new("pods");
    let (etcd, _) = start(&dir, "each-child-of: /registry/pods/, bytes: 450000, mode: enforce");
    let flags = "--etcd-compaction-interval=2s --disable-admission-plugins=ServiceAccount";
    let api = ApiServer::start(&binary, dir.path(), &etcd, flags);
    api.call("create", "/api/v1/namespaces", Some(json!({"metadata": {"name": "shop"}})));

    let create = |n: u32| {
        let pod = json!({
            "metadata": {
                "name": format!("pod-{n}"),
                "annotations": {"padding": "x".repeat(100_000)},
                "finalizers": ["example.com/first", "example.com/second"],
            },
            "spec": {"containers": [{"name": "main", "image": "pause"}]},
        });
        api.try_kubectl(&format!("create --raw {SHOP}/pods -f -"), pod.to_string().as_bytes())
    };
    for n in 0..4 {
        let output = create(n);
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    assert!(create(4).err.contains(EXCEEDED));

    // Marking all pods fits into the reserve.
    let paths: Vec<_> = (0..4).map(|n| format!("{SHOP}/pods/pod-{n}")).collect();
    for path in &paths {
        api.call("delete", path, None);
    }

    // Further updates may have to wait for a compaction.
    for path in &paths {
        for finalizers in [json!(["example.com/second"]), json!([])] {
            let mut pod = api.call("get", path, None);
            pod["metadata"]["finalizers"] = finalizers;

            let line = format!("replace --raw {path} -f -");
            let update = || api.try_kubectl(&line, pod.to_string().as_bytes());
            wait_until("the removal of a finalizer", || update().code.filter(|code| *code == 0));
        }
    }

    assert_eq!(api.call("get", &format!("{SHOP}/pods"), None)["items"], json!([]));
    wait_until("the compaction", || create(4).code.filter(|code| *code == 0));
}

#[test]
fn limit_on_bytes_without_compaction_warns_at_startup() {
    for (line, warns) in [
        ("--autopilot=false", true),
        ("--autopilot", false),
        ("--auto-compaction-retention=1h", false),
        ("--autopilot --auto-compaction-mode=revision --auto-compaction-retention=9", true),
    ] {
        let dir = TempDir::new("warning");
        let flags: Vec<&str> = line.split(' ').chain(["--log-level=info"]).collect();
        let server = launch(&dir, "prefix: /a/, bytes: 1MiB").with_flags(&flags).start();

        wait_until("the limits", || server.log().contains("loaded limits").then_some(()));
        assert_eq!(server.log().contains("limits on bytes need compaction"), warns);
    }
}
