//! Runs the guides whose shell blocks form one script.

use oxetcd_e2e::paths::{programs_dir, read_source, source};
use oxetcd_e2e::process::stdout_of;
use oxetcd_e2e::temp::TempDir;
use std::process::Command;

/// Runs all `sh` blocks of `guide` and returns their output. They get their own network namespace
/// for their fixed ports, and their own PID namespace, which ends their background processes.
fn run_guide(guide: &str) -> Option<String> {
    let shell = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-euc"]);
        command.arg(format!("ip link set lo up\n{script}"));
        command
    };
    if !shell("command -v openssl").output().is_ok_and(|output| output.status.success()) {
        oxetcd_e2e::skipped!("the guides need root, unshare, ip and openssl");
        return None;
    }
    let (text, dir) = (read_source(guide), TempDir::for_cluster("guide"));
    let script: String = text.split("```").filter_map(|block| block.strip_prefix("sh\n")).collect();
    let inherited = std::env::var("PATH").unwrap_or_default();
    let (programs, tls_setup) = (programs_dir(), source("contrib/tls-setup"));
    let path = format!("{}:{}:{inherited}", programs.display(), tls_setup.display());
    let env =
        [("PATH", &*path), ("ETCDCTL_COMMAND_TIMEOUT", "30s"), ("ETCDCTL_DIAL_TIMEOUT", "30s")];
    Some(stdout_of(shell(&script).envs(env).current_dir(dir.path())))
}

#[test]
fn getting_started_survives_each_loss() {
    let Some(output) = run_guide("docs/getting-started.md") else { return };
    assert!(output.contains("create config/color\ncreate config/size\n"), "{output}");
    assert!(output.ends_with("config/color\nblue\nconfig/size\nlarge\n"), "{output}");
}

#[test]
fn tls_guide_connects() {
    let Some(output) = run_guide("docs/operations/tls.md") else { return };
    assert!(output.ends_with("OK\ngreeting\nhello\n"), "{output}");
}
