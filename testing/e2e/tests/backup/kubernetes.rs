//! Runs a real kube-apiserver through a restore, an undone deletion and a split, with the commands
//! of the guides.

use super::{Fixture, GUIDE, all_keys, now};
use crate::tools::{ToolOutput, run_tool, split_args, wait_until};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::paths::service;
use oxetcd_e2e::process::{Server, free_port};
use oxetcd_e2e::program::Program;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;

const SPLIT: &str = "docs/operations/split.md";
const SHOP: &str = "/api/v1/namespaces/shop";

struct ApiServer {
    kubectl: PathBuf,
    port: u16,
    process: Program,
}

impl ApiServer {
    fn start(binary: &Path, dir: &Path, etcd: &Server, flags: &str) -> ApiServer {
        TestCa::new(dir, "ca").issue(&CertSpec::both("api", "api", &["127.0.0.1"]));
        std::fs::write(dir.join("tokens.csv"), "token,admin,1,system:masters\n").unwrap();
        let (mut command, port) = (Command::new(binary), free_port());
        command.current_dir(dir).args(split_args(&format!(
            "--etcd-servers={} --secure-port={port} --bind-address=127.0.0.1 \
             --advertise-address=192.0.2.1 --tls-cert-file=api.crt --tls-private-key-file=api.key \
             --service-account-key-file=api.crt --service-account-signing-key-file=api.key \
             --service-account-issuer=https://test --service-cluster-ip-range=10.0.0.0/24 \
             --token-auth-file=tokens.csv {flags}",
            etcd.client_url()
        )));
        let process = Program::start("kube-apiserver", command);
        let server = ApiServer { kubectl: binary.with_file_name("kubectl"), port, process };
        server.process.expect_stderr("Serving securely");
        server.wait_until_ready();
        server
    }

    fn wait_until_ready(&self) {
        wait_until("/readyz", || {
            self.try_kubectl("get --raw /readyz", b"").code.filter(|code| *code == 0)
        });
    }

    fn try_kubectl(&self, line: &str, input: &[u8]) -> ToolOutput {
        let line = format!(
            "--server=https://127.0.0.1:{} --token=token --insecure-skip-tls-verify {line}",
            self.port
        );
        run_tool(
            &self.kubectl,
            Path::new("/"),
            &[("KUBECONFIG", "/dev/null")],
            &split_args(&line),
            input,
        )
    }

    #[track_caller]
    fn call(&self, verb: &str, path: &str, body: Option<Value>) -> Value {
        let (flag, input) = body.map_or(("", String::new()), |body| ("-f -", body.to_string()));
        let output = self.try_kubectl(&format!("{verb} --raw {path} {flag}"), input.as_bytes());
        assert_eq!(output.code, Some(0), "{verb} {path}: {output:?}\n{}", self.process.output());
        serde_json::from_str(&output.out).unwrap()
    }

    fn create(&self, kind: &str, name: &str) -> Value {
        let mut object = json!({"metadata": {"name": name}});
        match kind {
            "events" => object["involvedObject"] = json!({"namespace": "shop"}),
            _ => object["data"] = json!({"key": "dmFsdWU="}),
        }
        self.call("create", &format!("{SHOP}/{kind}"), Some(object))
    }

    /// Waits until the API server's watch cache has exactly these config maps.
    fn wait_for_cached(&self, names: &[&str]) {
        wait_until(&format!("the cache to list {names:?}"), || {
            let output =
                self.try_kubectl(&format!("get --raw {SHOP}/configmaps?resourceVersion=0"), b"");
            let list: Value = serde_json::from_str(&output.out).ok()?;
            let listed = list["items"].as_array()?.iter().map(|item| &item["metadata"]["name"]);
            listed.eq(names).then_some(())
        });
    }
}

#[tokio::test]
async fn kube_apiserver_works_after_restore_undo_and_split() {
    oxetcd_e2e::long_test!();
    let Some(binary) = service("kube-apiserver") else { return };
    let fixture = Fixture::local();
    let mut launch = fixture.member("data");
    let etcd = launch.start();
    let api = ApiServer::start(&binary, fixture.dir.path(), &etcd, "");
    api.call("create", "/api/v1/namespaces", Some(json!({"metadata": {"name": "shop"}})));
    api.create("configmaps", "kept");
    let secret = api.create("secrets", "password");
    let revision = fixture.sync(&etcd);
    api.create("configmaps", "lost");
    api.wait_for_cached(&["kept", "lost"]);

    // The API server keeps running, and must drop what the restore has rolled back.
    etcd.kill();
    std::fs::remove_dir_all(&launch.data_dir).unwrap();
    launch.flags.extend([fixture.restore_flag(), format!("--restore-to={revision}")]);
    let etcd = launch.try_start().unwrap();
    api.wait_for_cached(&["kept"]);
    api.wait_until_ready();
    api.create("configmaps", "new");
    api.wait_for_cached(&["kept", "new"]);

    // Delete the namespace as its controller would.
    fixture.sync(&etcd);
    let time = now();
    let mut namespace = api.call("delete", SHOP, None);
    api.call("delete", &format!("{SHOP}/configmaps"), None);
    api.call("delete", &format!("{SHOP}/secrets"), None);
    namespace["spec"] = json!({});
    api.call("replace", &format!("{SHOP}/finalize"), Some(namespace));
    api.wait_for_cached(&[]);
    assert!(api.try_kubectl(&format!("get --raw {SHOP}"), b"").err.contains("NotFound"));
    let url = etcd.client_url();
    fixture.run_documented(
        GUIDE,
        "Undo a mistake",
        &[("TIME", &time), ("ETCDCTL_ENDPOINTS", &url)],
    );
    api.wait_for_cached(&["kept", "new"]);
    assert_eq!(api.call("get", SHOP, None)["status"]["phase"], "Active");
    let restored = api.call("get", &format!("{SHOP}/secrets/password"), None);
    assert_eq!(
        (&restored["data"], &restored["metadata"]["uid"]),
        (&secret["data"], &secret["metadata"]["uid"])
    );

    let mut event = api.create("events", "old");
    api.create("configmaps", "unsplit");
    drop(api);
    for step in ["2. Copy the prefix", "3. Start the new cluster"] {
        fixture.run_documented(SPLIT, step, &[("OLD", &url)]);
    }
    let events = fixture.plain("events.etcd").start();
    let overrides = format!("--etcd-servers-overrides=/events#{}", events.client_url());
    let api = ApiServer::start(&binary, fixture.dir.path(), &etcd, &overrides);
    fixture.run_documented(SPLIT, "5. Delete the old keys", &[("OLD", &url)]);
    assert_eq!(api.call("get", &format!("{SHOP}/events/old"), None), event);
    // This update succeeds only if the resourceVersion from before the split is still current.
    event["count"] = 2.into();
    api.call("replace", &format!("{SHOP}/events/old"), Some(event));
    api.create("events", "new");
    api.wait_for_cached(&["kept", "new", "unsplit"]);
    let moved = all_keys(&events, 0).await;
    assert_eq!(moved.iter().filter(|kv| kv.key.starts_with(b"/registry/events/shop/")).count(), 2);
    assert_eq!(fixture.on(&etcd, "get /registry/events/ --prefix"), "");
}
