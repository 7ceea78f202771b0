//! Runs the runbooks one after another on clusters with TLS. The tests restart members, because
//! open connections hide an untrusted certificate.

use super::{
    ADDRESSES, ADMIN, ETCD_UID, KEPT, RunbookEnv, block, lines, on_machines, recovery_lines,
};
use crate::docs::guides::{TLS_GUIDE, USERS_GUIDE};
use crate::docs::manual::shell_blocks;
use oxetcd_e2e::paths::read_source;

/// Creates `certs` with one CA, which has also signed the peer certificate.
const CREATE_ONE_CA: &str = "
    tls-setup --out certs 10.0.0.11,10.0.0.12,10.0.0.13
    cp certs/ca.crt certs/peer-ca.crt
    cp certs/ca.key certs/peer-ca.key
    tls-setup --out certs --renew
    rm certs/peer-ca.*";

/// Starts three members with TLS, and follows the hardening guide.
fn hardened_cluster(settings: &str) -> RunbookEnv {
    let env = RunbookEnv::new(3, true, settings);
    env.shell_ok(ADMIN, &shell_blocks(USERS_GUIDE).concat());
    env
}

/// Returns whether the peer port of member `n` serves the certificate `<name>.crt`.
fn peer_port_accepts(env: &RunbookEnv, n: usize, name: &str) -> bool {
    let url = format!("https://{}:2380/members", ADDRESSES[n]);
    let curl = format!("curl -fsk --noproxy '*' --cert {name}.crt --key {name}.key {url}");
    env.shell_ok(ADMIN, &format!("ls {name}.crt {name}.key"));
    env.shell(ADMIN, &curl).code == Some(0)
}

/// Asserts that each member can read its files, has no CA key, rejoins after a restart, and keeps
/// clients off its peer port.
fn check_members(env: &mut RunbookEnv) {
    let find_bad_files = format!("find /etc/etcd ! -uid {ETCD_UID} -o -name '*ca.key'");
    for n in 0..env.members {
        assert_eq!(env.shell_ok(n, &find_bad_files), "");

        env.systemctl(n, "restart etcd");
        assert!(peer_port_accepts(env, n, "certs/peer"));
        assert!(!peer_port_accepts(env, n, "certs/client"));
    }

    env.check(env.members, KEPT.0, Some(KEPT.1));
}

/// Asserts that the hardening guide's application can use its own prefix, and no other.
fn check_permissions(env: &RunbookEnv) {
    let app = "ETCDCTL_CERT=certs/clients/app.crt ETCDCTL_KEY=certs/clients/app.key etcdctl";
    env.shell_ok(ADMIN, &format!("{app} put /app/a x"));

    let denied = env.shell(ADMIN, &format!("{app} get {}", KEPT.0));
    assert!(denied.err.contains("permission denied"), "{denied:?}");
}

/// Returns the server and peer certificates that are installed on the first three members.
fn installed_certificates(env: &RunbookEnv) -> Vec<String> {
    let read = |n, name| env.shell_ok(n, &format!("cat /etc/etcd/{name}.crt"));
    (0..3).flat_map(|n| [read(n, "server"), read(n, "peer")]).collect()
}

/// Follows the renewal runbook, and asserts that it has replaced every certificate.
fn renew(env: &mut RunbookEnv) {
    let before = installed_certificates(env);
    env.run_section("Renew certificates");
    assert!(installed_certificates(env).iter().all(|new| !before.contains(new)));
}

/// Runs a section's commands on the admin machine, and continues after failures as a pasted block
/// does. Skips etcdctl, which changes nothing.
fn paste(env: &RunbookEnv, heading: &str, prelude: &str) {
    for (n, line) in lines(heading) {
        if n == ADMIN && !line.starts_with("etcdctl ") {
            env.shell(n, &format!("{prelude}\n{line}"));
        }
    }
}

#[test]
fn debian_defaults_match_the_runbook() {
    let defaults = read_source("packaging/debian/default");
    for setting in block("Set up TLS", "ETCD_CERT_FILE").lines() {
        assert!(defaults.contains(&format!("#{setting}\n")), "{setting}");
    }
}

#[test]
pub(super) fn members_restart_after_renewal() {
    on_machines(|| {
        // Create the certificates as the TLS guide does, instead of with the runbook's first line.
        let guide = shell_blocks(TLS_GUIDE);
        let mut setup = lines("Set up TLS");
        setup[0] = (ADMIN, guide[0].replace("127.0.0.1", &ADDRESSES[..3].join(",")));

        let mut env = RunbookEnv::installed(3, true, "");
        env.run_lines(setup);
        env.etcdctl(&format!("put {} {}", KEPT.0, KEPT.1));

        renew(&mut env);
        check_members(&mut env);
    });
}

#[test]
fn renewal_installs_nothing_with_a_missing_address_or_the_wrong_cas() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let env = RunbookEnv::new(3, true, "");
        let before = installed_certificates(&env);

        for mistake in [
            "rm certs/{server,peer}.crt && tls-setup --out certs 10.0.0.11,10.0.0.12",
            "rm -r certs && tls-setup --out certs 10.0.0.11,10.0.0.12,10.0.0.13",
        ] {
            env.shell_ok(ADMIN, mistake);
            paste(&env, "Renew certificates", "");
            assert_eq!(installed_certificates(&env), before, "{mistake}");
        }
    });
}

#[test]
fn old_ca_stays_trusted_if_a_member_misses_its_new_certificate_or_key() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        for (heading, setup) in [
            ("Rotate the CA", "tls-setup --out certs 10.0.0.11,10.0.0.12,10.0.0.13"),
            ("Move from one CA to two", CREATE_ONE_CA),
        ] {
            for missed in ["peer.*", "peer.key"] {
                let env = RunbookEnv::installed(3, true, "");
                env.shell_ok(ADMIN, setup);
                env.shell_ok(ADMIN, "cp -r certs old");
                for n in 0..3 {
                    env.shell_ok(n, "install -Dt /etc/etcd ../admin/old/{*ca.crt,server.*,peer.*}");
                }

                // Before each command, m3 gets its old files back.
                paste(&env, heading, &format!("scp old/{missed} m3:/etc/etcd/"));

                let verify = "openssl verify -trusted /etc/etcd/peer-ca.crt";
                for n in 0..3 {
                    env.shell_ok(n, &format!("{verify} ../admin/{{old,certs}}/peer.crt"));
                }
            }
        }
    });
}

#[test]
pub(super) fn rotation_survives_restarts_and_a_later_renewal() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = hardened_cluster("");
        env.shell_ok(ADMIN, "cp -r certs old");
        for (n, line) in lines("Rotate the CA") {
            env.shell_ok(n, &line);
            if line.contains("copy_to_all") {
                env.systemctl(0, "restart etcd");
            }
        }

        assert!(!peer_port_accepts(&env, 1, "old/peer"));
        let old_client = "ETCDCTL_CERT=old/client.crt ETCDCTL_KEY=old/client.key etcdctl get a";
        assert_ne!(env.shell(ADMIN, old_client).code, Some(0));

        renew(&mut env);
        check_members(&mut env);
    });
}

#[test]
pub(super) fn cluster_moves_to_two_cas_without_downtime() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = RunbookEnv::installed(3, true, "");
        env.shell_ok(ADMIN, CREATE_ONE_CA);
        for n in 0..3 {
            env.shell_ok(n, "sed -i s/peer-ca.crt/ca.crt/ /etc/default/etcd");
            env.shell_ok(n, "install -Dt /etc/etcd ../admin/certs/{ca.crt,server.*,peer.*}");
            env.systemctl(n, "start --no-block etcd");
        }
        env.wait_for_starts();
        assert!(peer_port_accepts(&env, 0, "certs/client"));

        env.shell_ok(ADMIN, "cp -r certs old");
        for renewal in ["tls-setup --out certs --renew", "tls-setup --out certs 10.0.0.11"] {
            let refusal = env.shell(ADMIN, renewal);
            assert!(refusal.err.contains("Move from one CA to two"), "{refusal:?}");
            env.shell_ok(ADMIN, "diff -r certs old");
        }

        // An unchanged client can write after every step, and while each member is down.
        let old_client = "ETCDCTL_CERT=old/client.crt ETCDCTL_KEY=old/client.key etcdctl";
        let put = format!("{old_client} put {} {}", KEPT.0, KEPT.1);
        for (n, line) in lines("Move from one CA to two") {
            if line == "systemctl restart etcd" {
                env.systemctl(n, "stop etcd");
                env.shell_ok(ADMIN, &put);
                env.systemctl(n, "start etcd");
            } else {
                env.shell_ok(n, &line);
                env.shell_ok(ADMIN, &put);
            }
        }

        renew(&mut env);
        check_members(&mut env);
    });
}

#[test]
pub(super) fn hardened_cluster_replaces_and_adds_members() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = hardened_cluster("");
        env.lose_disk(2);
        env.run_section("Replace a member");
        env.wait_for_starts();

        // All machines share one interface, so connections to m4 would come from m4's own address,
        // which the other members' certificates do not have.
        env.shell_ok(3, "ip route replace local 10.0.0.14 dev lo table local src 10.0.0.11");
        env.shell_ok(3, "sed -i /^ETCD_INITIAL_CLUSTER=/d /etc/default/etcd");
        env.run_section("Add a member with TLS");
        env.members = 4;
        assert_eq!(env.etcdctl("member list").matches(", started").count(), 4);

        renew(&mut env);
        check_members(&mut env);
        check_permissions(&env);
    });
}

#[test]
fn hardened_cluster_is_restored_and_upgraded() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = hardened_cluster("");
        env.etcdctl("del /registry/later");
        env.check(3, "/registry/later", None);
        env.run_section("Save a snapshot file");
        env.etcdctl("put /registry/later that");

        env.run_on_members("Restore a snapshot file");
        env.run_section("Upgrade the members");
        env.check_restored(3);
        check_permissions(&env);
    });
}

#[test]
fn hardened_cluster_is_restored_from_continuous_backup() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = hardened_cluster("ETCD_BACKUP_URL=file:///backup\nETCD_BACKUP_INTERVAL=1s\n");
        env.etcdctl("backup snapshot file:///backup");
        for n in 0..3 {
            env.lose_disk(n);
        }

        for n in 0..3 {
            env.shell_ok(n, "echo ETCD_RESTORE_URL=file:///backup >>/etc/default/etcd");
            env.systemctl(n, "start --no-block etcd");
        }
        env.wait_for_starts();

        env.check(3, "/registry/later", Some("that"));
        check_permissions(&env);
    });
}

#[test]
fn hardened_cluster_recovers_from_lost_quorum() {
    oxetcd_e2e::long_test!();
    on_machines(|| {
        let mut env = hardened_cluster("ETCD_AUTOPILOT=true\n");
        env.check(3, "/registry/later", Some("that"));
        env.lose_disk(1);
        env.lose_disk(2);

        let user = "--user=root:$(cat root-password)";
        let dry_run = format!("etcdctl cluster recover {user} --dry-run --command-timeout=2s");
        env.shell_ok(ADMIN, &format!("until {dry_run}; do :; done"));

        let mut commands = recovery_lines("Recover from a running member");
        commands[0].1 += &format!(" {user} --yes");
        commands.retain(|(_, line)| !line.contains("ETCD_JOIN"));
        env.run_lines(commands);
        env.check(3, "/registry/later", Some("that"));

        env.server(1).kill();
        env.server(2).kill();
        env.run_lines(recovery_lines("Recover from a stopped member"));
        env.check(3, "/registry/later", Some("that"));
        check_permissions(&env);
    });
}
