//! Starts members as machines that work with Go etcd do, and with settings that have no effect.

use crate::tools::{Etcdctl, wait_until};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::CLUSTER_TIMEOUT;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, run, text};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::web;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

/// The user and group of the service.
const SERVICE: u32 = 65534;

/// Returns launches of one member as root and as the service, which owns `dir`.
fn as_root_and_service(dir: &TempDir) -> Option<(Launch, Launch)> {
    if !rustix::process::geteuid().is_root() {
        oxetcd_e2e::skipped!("needs root");
        return None;
    }

    // The service may be unable to reach the build directory.
    let binary = dir.join("etcd");
    std::fs::copy(oxetcd_binary(), &binary).unwrap();
    chown(dir.path(), Some(SERVICE), Some(SERVICE)).unwrap();

    let audit = format!("--audit-log-path={}", dir.join("audit.log").display());
    let backup = format!("--backup-url=file://{}", dir.path().display());
    let flags = ["--peer-auto-tls", &audit, &backup];
    let root = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&flags);
    let mut service = root.clone().with_binary(&binary);
    let setpriv = format!("setpriv --reuid={SERVICE} --regid={SERVICE} --clear-groups");
    service.wrapper = setpriv.split(' ').map(str::to_owned).collect();
    Some((root, service))
}

fn owner(path: &Path) -> u32 {
    path.metadata().unwrap().uid()
}

#[test]
fn service_starts_on_the_files_that_root_has_written() {
    let dir = TempDir::new("root-first");
    let Some((mut root, service)) = as_root_and_service(&dir) else { return };

    // A data directory that root creates stays private.
    Launch::new(&oxetcd_binary(), &dir.join("private")).start().stop();
    assert_eq!([owner(&dir.join("private")), owner(&dir.join("private/member"))], [0, 0]);

    std::fs::create_dir(&root.data_dir).unwrap();
    chown(&root.data_dir, Some(SERVICE), Some(SERVICE)).unwrap();
    let server = root.start();
    Etcdctl::new(&server.client_url()).ok("put k v");
    let has_upload = || dir.join("snapshots").metadata().is_ok_and(|top| top.uid() == SERVICE);
    wait_until("the backup", || has_upload().then_some(()));
    server.stop();

    let service = Launch { client_port: root.client_port, peer_port: root.peer_port, ..service };
    let server = service.try_start().unwrap();
    assert_eq!(Etcdctl::new(&server.client_url()).ok("get k"), "k\nv\n");
    server.stop();

    for name in ["member/provenance", "member/wal/synced.tmp"] {
        let path = service.data_dir.join(name);
        let contents = std::fs::read(&path).unwrap();
        chown(&path, Some(0), Some(0)).unwrap();

        let log = service.try_start().expect_err("an unreadable file was ignored").log;
        assert_eq!((std::fs::read(&path).unwrap(), owner(&path)), (contents, 0));

        let command = log.split("run as root: ").nth(1).expect(&log).split('"').next().unwrap();
        assert!(run(std::process::Command::new("sh").args(["-c", command])).status.success());
        service.try_start().unwrap().stop();
    }
}

#[test]
fn rotated_log_never_prevents_the_start() {
    let dir = TempDir::new("rotated-log");
    let Some((_, service)) = as_root_and_service(&dir) else { return };

    std::fs::write(dir.join("root.log"), "earlier\n").unwrap();
    std::fs::create_dir(dir.join("closed")).unwrap();
    std::fs::set_permissions(dir.join("closed"), std::fs::Permissions::from_mode(0o755)).unwrap();

    for (name, is_written) in [("new/dir/a.log", true), ("root.log", true), ("closed/a.log", false)]
    {
        let outputs = format!("--log-outputs=stderr,{}", dir.join(name).display());
        let server = service.clone().with_flags(&["--enable-log-rotation", &outputs]).start();
        assert_eq!(server.log().contains("logging to standard error"), !is_written);

        // The file is opened as soon as that is possible.
        chown(dir.join("closed"), (!is_written).then_some(SERVICE), None).unwrap();
        server.stop();

        let log = std::fs::read_to_string(dir.join(name)).unwrap();
        assert!(log.contains("received signal"), "{name}");
    }

    let mut files = dir.path().read_dir().unwrap().map(|entry| entry.unwrap().path());
    assert!(
        files.any(|path| owner(&path) == 0 && std::fs::read(path).is_ok_and(|b| b == b"earlier\n"))
    );
}

#[test]
fn ignored_protections_are_reported_by_the_start_the_check_and_the_doctor() {
    let dir = TempDir::new("ignored-settings");
    let ca = TestCa::new(dir.path(), "ca");
    let pair = ca.issue(&CertSpec::both("server", "server", &["127.0.0.1"]));
    let next_ca = TestCa::new(dir.path(), "next");
    let stranger = next_ca.issue(&CertSpec::client("stranger", "stranger"));

    let first = std::fs::read_to_string(ca.file()).unwrap();
    let indented = std::fs::read_to_string(next_ca.file()).unwrap().replace("-----B", "  -----B");
    let bundle = dir.join("bundle.pem");
    std::fs::write(&bundle, first.clone() + &indented).unwrap();

    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_tls(true, false);
    let settings = format!(
        "data-dir: \"{data}\\r\"\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\n\
         listen-peer-urls: {peer}\nclient-transport-security: {{allowed-cn: [a]}}\n\
         client-transport-security: {{cert-file: {cert}, key-file: {key}, allowed-cn: []}}\n\
         client-transport-security.trusted-ca-file: {bundle}\n",
        data = launch.data_dir.display(),
        client = launch.client_url(),
        peer = launch.peer_url(),
        cert = pair.cert.display(),
        key = pair.key.display(),
        bundle = bundle.display(),
    );
    std::fs::write(dir.join("etcd.yml"), settings).unwrap();
    launch.bare = true;
    launch.flags = vec![format!("--config-file={}", dir.join("etcd.yml").display())];

    let check = text(&run(launch.command().arg("--check-config")).stdout);
    let server = launch.try_start().unwrap();
    let connect = |pair: &oxetcd_e2e::certs::CertPair| {
        let (cert, key) = (pair.cert.display(), pair.key.display());
        let flags = format!("--cacert={} --cert={cert} --key={key}", ca.file());
        Etcdctl::new(&server.client_url()).with(&flags)
    };

    let skipped = format!("skipping the certificate at line {} of", first.lines().count() + 1);
    let doctor = connect(&pair).wait_for_finding(&skipped);
    for report in [&skipped, "stray characters around it", "a repeated key", "flat file key"] {
        assert!(server.wait_for_log(report, CLUSTER_TIMEOUT), "{report}: {}", server.log());
        assert!(check.contains(report) && doctor.contains(report), "{report}: {check}{doctor}");
    }
    connect(&stranger).fails("--dial-timeout=1s --command-timeout=1s get k", "deadline");

    // The report follows the file.
    std::fs::write(&bundle, first).unwrap();
    assert!(!connect(&pair).wait_for_finding("flat file key").contains(&skipped));
}

#[test]
fn json_stream_with_an_invalid_first_request_gets_the_reason() {
    let dir = TempDir::new("json-first");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();

    for (path, body, reason) in [
        ("/v3/watch", r#"{"create_request": {"key": "aw==", "filters": {}}}"#, "expected a list"),
        ("/v3/watch", r#"{"create_request": "#, "EOF"),
        ("/v3/lease/keepalive", r#"{"ID": "694d7a6c1f2e0b04"}"#, "at line 1"),
    ] {
        let reply = web::post(&server.client_address(), path, body);
        let message = reply.json()["error"]["message"].to_string();
        assert!(reply.status == 400 && message.contains(reason), "{body}: {}", reply.summary());
    }

    // A later one still only ends the requests.
    let reply =
        web::post(&server.client_address(), "/v3/lease/keepalive", r#"{"ID": 1} {"ID": []}"#);
    assert!(reply.status == 200 && !reply.body.contains("error"), "{}", reply.summary());
}
