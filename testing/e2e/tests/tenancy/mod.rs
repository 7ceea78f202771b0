//! The features for clusters that several tenants share: limits and the audit log.

mod all_features;
mod audit;
mod limits;

use crate::tools::Etcdctl;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::{http, scrape};
use std::path::Path;

const SPIFFE_ID: &str = "spiffe://example.org/ns/billing";

/// Enables authentication, and adds the users `alice` and `bob`, who may write under `/t/NAME/`.
/// Each password is `secret-NAME`.
fn enable_auth(etcdctl: &Etcdctl) {
    for name in ["root", "alice", "bob"] {
        etcdctl.ok(&format!("user add {name}:secret-{name}"));
        etcdctl.ok(&format!("role add {name}"));
        etcdctl.ok(&format!("role grant-permission {name} --prefix readwrite /t/{name}/"));
        etcdctl.ok(&format!("user grant-role {name} {name}"));
    }
    etcdctl.ok("auth enable");
}

fn as_user(etcdctl: &Etcdctl, name: &str) -> Etcdctl {
    etcdctl.with(&format!("--user={name}:secret-{name}"))
}

/// Describes a client certificate with the common name `billing` and [`SPIFFE_ID`].
fn billing() -> CertSpec<'static> {
    CertSpec::both("client", "billing", &[SPIFFE_ID])
}

/// Starts a member that requires client certificates. Returns it, and a client with such a one.
fn start_with_tls(launch: Launch, dir: &Path, client: &CertSpec<'_>) -> (Server, Etcdctl) {
    let ca = TestCa::new(dir, "ca");
    let server_pair = ca.issue(&CertSpec::both("server", "server", &["127.0.0.1"]));
    let client_pair = ca.issue(client);

    let mut launch = launch.with_tls(true, false).with_flags(&["--client-cert-auth"]);
    launch.flags.extend(server_pair.flags("cert-file", "key-file"));
    launch.flags.push(format!("--trusted-ca-file={}", ca.file()));
    let server = launch.start();

    let flags = format!("--cacert={} {}", ca.file(), client_pair.flags("cert", "key").join(" "));
    let etcdctl = Etcdctl::new(&server.client_url()).with(&flags);
    (server, etcdctl)
}

fn metric(server: &Server, series: &str) -> Option<f64> {
    let (_, page) = http::get(&server.client_address(), "/metrics");
    scrape::value(&page, series)
}
