//! Runs a real kube-apiserver against a member.

use super::{ToolOutput, run_tool, split_args, wait_until};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::process::{Server, free_port};
use oxetcd_e2e::program::Program;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The namespace in which [`ApiServer::create`] creates objects.
pub const SHOP: &str = "/api/v1/namespaces/shop";

/// A running kube-apiserver, which is killed on drop.
pub struct ApiServer {
    kubectl: PathBuf,
    port: u16,
    process: Program,
}

impl ApiServer {
    pub fn start(binary: &Path, dir: &Path, etcd: &Server, flags: &str) -> ApiServer {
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

    pub fn wait_until_ready(&self) {
        wait_until("/readyz", || {
            self.try_kubectl("get --raw /readyz", b"").code.filter(|code| *code == 0)
        });
    }

    pub fn try_kubectl(&self, line: &str, input: &[u8]) -> ToolOutput {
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
    pub fn call(&self, verb: &str, path: &str, body: Option<Value>) -> Value {
        let (flag, input) = body.map_or(("", String::new()), |body| ("-f -", body.to_string()));
        let output = self.try_kubectl(&format!("{verb} --raw {path} {flag}"), input.as_bytes());
        assert_eq!(output.code, Some(0), "{verb} {path}: {output:?}\n{}", self.process.output());
        serde_json::from_str(&output.out).unwrap()
    }

    pub fn create(&self, kind: &str, name: &str) -> Value {
        let mut object = json!({"metadata": {"name": name}});
        match kind {
            "events" => object["involvedObject"] = json!({"namespace": "shop"}),
            _ => object["data"] = json!({"key": "dmFsdWU="}),
        }
        self.call("create", &format!("{SHOP}/{kind}"), Some(object))
    }

    /// Waits until the API server's watch cache has exactly these config maps.
    pub fn wait_for_cached(&self, names: &[&str]) {
        wait_until(&format!("the cache to list {names:?}"), || {
            let output =
                self.try_kubectl(&format!("get --raw {SHOP}/configmaps?resourceVersion=0"), b"");
            let list: Value = serde_json::from_str(&output.out).ok()?;
            let listed = list["items"].as_array()?.iter().map(|item| &item["metadata"]["name"]);
            listed.eq(names).then_some(())
        });
    }
}
