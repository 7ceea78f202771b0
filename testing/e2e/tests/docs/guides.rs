//! Runs the guides whose shell blocks form one script.

use super::manual::{code_blocks, shell_blocks};
use oxetcd_e2e::paths::{programs_dir, read_source, source};
use oxetcd_e2e::process::stdout_of;
use oxetcd_e2e::temp::TempDir;
use std::process::Command;

pub(super) const TLS_GUIDE: &str = "Try TLS on one machine";
pub(super) const USERS_GUIDE: &str = "Users and roles";

/// Returns all `sh` code blocks of `page` as one script.
fn page_script(page: &str) -> String {
    code_blocks(&read_source(page), "sh").concat()
}

/// Runs `script` and returns its output. It gets its own network namespace for the guides' fixed
/// ports, and its own PID namespace, which ends its background processes.
fn run_script(script: &str) -> Option<String> {
    let shell = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-euc"]);
        command.arg(format!("ip link set lo up\n{script}"));
        command
    };
    if !shell("hash openssl curl").output().is_ok_and(|output| output.status.success()) {
        oxetcd_e2e::skipped!("the guides need root, unshare, ip, curl and openssl");
        return None;
    }

    let dir = TempDir::for_cluster("guide");
    let inherited = std::env::var("PATH").unwrap_or_default();
    let (programs, tls_setup) = (programs_dir(), source("contrib/tls-setup"));
    let path = format!("{}:{}:{inherited}", programs.display(), tls_setup.display());
    let env =
        [("PATH", &*path), ("ETCDCTL_COMMAND_TIMEOUT", "30s"), ("ETCDCTL_DIAL_TIMEOUT", "30s")];
    Some(stdout_of(shell(script).envs(env).current_dir(dir.path())))
}

#[test]
fn getting_started_survives_each_loss() {
    let script = page_script("docs/manual/start.md");
    let Some(output) = run_script(&script) else { return };
    assert!(output.contains("create config/color\ncreate config/size\n"), "{output}");
    assert!(output.ends_with("config/color\nblue\nconfig/size\nlarge\n"), "{output}");
}

#[test]
fn application_guide_shows_each_pattern() {
    let script = format!("exec 2>&1\n{}", page_script("docs/manual/applications.md"));
    let Some(output) = run_script(&script) else { return };

    for expected in [
        r#""value":"Ymx1ZQ==""#,
        "SUCCESS\n",
        "\"Revision\" : 3\nOK\nPUT\nconfig/size\nlarge\n",
        "watch was canceled (etcdserver: mvcc: required revision has been compacted)\n",
        "config/color\ngreen\nconfig/size\nsmall\n",
        " revoked\nlocked with token 8\nnode-1\n",
    ] {
        assert!(output.contains(expected), "{expected}\n{output}");
    }
}

#[test]
fn standby_guide_survives_the_loss_of_a_region_and_switches_back() {
    let script = page_script("docs/manual/standby.md");
    let Some(output) = run_script(&script) else { return };
    assert!(output.contains("It has applied revision 2. Later writes"), "{output}");
    assert!(output.ends_with("config/color\nblue\nconfig/size\nlarge\n"), "{output}");

    // The columns of `member list` are ID, status, name, two URLs and whether it is a learner.
    let rows = output.lines().map(|line| Vec::from_iter(line.split(", ")));
    let members = rows.filter(|cells| cells.len() == 6 && cells[1] == "started");
    let mut roles = Vec::from_iter(members.map(|cells| format!("{}={}", cells[2], cells[5])));
    roles.sort();
    assert_eq!(roles.join(" "), "a1=false a2=false a3=false b1=true b2=true b3=true");
}

#[test]
fn tls_guide_keeps_clients_and_peers_apart_after_renewal() {
    let probes = r#"
        for port in 2379 2380; do
            for name in client server peer; do
                if curl -fsk --noproxy '*' -o /dev/null --cert certs/$name.crt \
                    --key certs/$name.key https://127.0.0.1:$port/version; then
                    echo "$port $name"
                fi
            done
        done"#;
    let script = shell_blocks(TLS_GUIDE).concat() + probes;

    let Some(output) = run_script(&script) else { return };
    assert!(output.ends_with("hello\n2379 client\n2379 server\n2380 peer\n"), "{output}");
}

/// Returns a shell command that fails unless `user` may run an etcdctl command exactly if
/// `is_allowed`.
fn permission_check(user: &str, command: &str, is_allowed: bool) -> String {
    let files = format!("certs/clients/{user}");
    let etcdctl = format!("ETCDCTL_CERT={files}.crt ETCDCTL_KEY={files}.key etcdctl {command}");
    let filter = if is_allowed { "" } else { "2>&1 | grep 'permission denied'" };
    format!("echo '{user}: {command}' >&2\n{etcdctl} {filter}\n")
}

#[test]
fn hardening_guide_grants_exactly_the_documented_permissions() {
    let mut hardening = shell_blocks(USERS_GUIDE);
    let remove_worker = hardening.pop().expect("the guide has no commands");
    let mut script = shell_blocks(TLS_GUIDE).concat() + &hardening.concat();

    for (user, command, is_allowed) in [
        ("app", "put /app/a x", true),
        ("app", "get /app/a", true),
        ("app", "get /other", false),
        ("app", "put /app0 x", false),
        ("app", "user list", false),
        ("app", "snapshot save app.db", false),
        ("dashboard", "get /app/a", true),
        ("dashboard", "put /app/a x", false),
        ("dashboard", "get /other", false),
        ("worker-1", "put /app/results/1/x x", true),
        ("worker-1", "get /app/results/1/x", false),
        ("worker-1", "put /app/results/2/x x", false),
    ] {
        script += &permission_check(user, command, is_allowed);
    }

    script += &remove_worker;
    script += &permission_check("worker-1", "put /app/results/1/x x", false);
    script += "etcdctl put /other x";

    let Some(output) = run_script(&script) else { return };
    assert!(output.ends_with("OK\n"), "{output}");
}
