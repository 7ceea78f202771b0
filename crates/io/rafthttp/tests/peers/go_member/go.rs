//! Runs a Go etcd member as a child process, with access to its log and to etcdctl.

use super::rust_member::RustMember;
use oxetcd_e2e::process::free_port;
use parking_lot::Mutex;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

pub const TOKEN: &str = "oxetcd-peer-test";

pub struct GoMember {
    child: Child,
    dir: PathBuf,
    ctl: PathBuf,
    client_url: String,
    pub peer_url: String,
    log: Arc<Mutex<String>>,
}

impl GoMember {
    /// Starts member `a` of a new two-member cluster. `other` is the peer URL of member `b`.
    pub fn start(etcd: &Path, version: &str, other: &str) -> GoMember {
        let [client_url, peer_url] = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port()));
        let name = format!("oxetcd-peer-{}-{version}", std::process::id());
        let dir = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&dir).unwrap();

        let mut child = Command::new(etcd)
            .arg("--name=a")
            .arg(format!("--data-dir={}", dir.join("data").display()))
            .arg(format!("--listen-client-urls={client_url}"))
            .arg(format!("--advertise-client-urls={client_url}"))
            .arg(format!("--listen-peer-urls={peer_url}"))
            .arg(format!("--initial-advertise-peer-urls={peer_url}"))
            .arg(format!("--initial-cluster=a={peer_url},b={other}"))
            .arg(format!("--initial-cluster-token={TOKEN}"))
            .args(["--initial-cluster-state=new", "--logger=zap"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();

        let log = Arc::new(Mutex::new(String::new()));
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let captured = log.clone();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                *captured.lock() += &(line + "\n");
            }
        });

        GoMember { child, dir, ctl: etcd.with_file_name("etcdctl"), client_url, peer_url, log }
    }

    pub fn log(&self) -> String {
        self.log.lock().clone()
    }

    pub fn id(&self, rust: &RustMember) -> u64 {
        rust.ids(&self.peer_url).0
    }

    /// Runs etcdctl against this member and returns its stdout.
    pub fn ctl(&self, args: &[&str]) -> String {
        let output = Command::new(&self.ctl)
            .args(["--endpoints", &self.client_url, "--command-timeout=20s"])
            .args(args)
            .output()
            .unwrap();

        let stderr = String::from_utf8_lossy(&output.stderr);
        let short: Vec<String> = args.iter().map(|arg| arg.chars().take(40).collect()).collect();
        assert!(output.status.success(), "etcdctl {short:?}: {stderr}\n{}", self.log());
        String::from_utf8(output.stdout).unwrap()
    }
}

impl Drop for GoMember {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}
