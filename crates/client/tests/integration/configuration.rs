//! Tests the settings of a client, and that it does not reveal its credentials.

use crate::fake::{Action, FakeServer};
use crate::support::{eventually, serve};
use oxetcd_client::naming::Naming;
use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::{Client, Config, Election, Error, Leasing, Limits, Mutex, Pem, Session, Tls};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use std::time::Duration;

#[tokio::test]
async fn default_timeout_applies_to_short_requests_without_their_own() {
    let fake = FakeServer::start(|_, _| Action::Hang).await;
    let request_timeout = Some(Duration::from_millis(50));
    let client = Client::new(&Config { request_timeout, ..Config::new([&fake.address]) }).unwrap();

    assert!(client.get("a").await.unwrap_err().is_timeout());
    assert!(client.watch("a").await.unwrap_err().is_timeout());
    assert!(Session::new(&client, 60).await.unwrap_err().is_timeout());

    tokio::select! {
        _ = client.defragment().into_future() => panic!("a long request timed out"),
        _ = client.get("a").timeout(Duration::MAX).into_future() => panic!("the default applied"),
        () = tokio::time::sleep(Duration::from_millis(500)) => {}
    }
}

#[test]
fn malformed_endpoint_is_an_error_without_its_password() {
    let error = Client::new(&Config::new(["a:1", "http://alice:hunter2@b"])).unwrap_err();

    assert!(matches!(error, Error::InvalidEndpoint { .. }));
    assert_eq!(
        error.to_string(),
        "invalid endpoint \"http://b\": use the form HOST:PORT, with an IPv6 address in brackets"
    );
}

#[tokio::test]
async fn endpoints_follow_the_member_list() {
    let (_dir, server, _) = serve("sync").await;
    let sync_interval = Some(Duration::from_millis(10));
    let endpoints = ["127.0.0.1:1".to_owned(), server.client_address()];
    let client = Client::new(&Config { sync_interval, ..Config::new(endpoints) }).unwrap();

    client.get("a").await.unwrap();
    eventually("the sync", async || client.current_endpoints() == [server.client_url()]).await;
}

#[tokio::test]
async fn mutual_tls_works_from_memory() {
    let dir = TempDir::new("client-pem");
    let ca = TestCa::new(dir.path(), "ca");
    let pair = ca.issue(&CertSpec::both("member", "member", &["127.0.0.1"]));
    let flags = [
        format!("--cert-file={}", pair.cert.display()),
        format!("--key-file={}", pair.key.display()),
        format!("--trusted-ca-file={}", ca.file()),
    ];
    let launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_tls(true, false);
    let server = launch.with_flags(&flags.each_ref().map(String::as_str)).start();

    let pem = Pem {
        cert: std::fs::read(&pair.cert).unwrap(),
        key: std::fs::read(&pair.key).unwrap(),
        trusted_ca: std::fs::read(ca.file()).unwrap(),
    };
    let connect = |pem: Pem| {
        let tls = Some(Tls { pem, ..Tls::default() });
        Client::new(&Config { tls, ..Config::new([server.client_url()]) })
    };
    connect(pem.clone()).unwrap().put("a", "").await.unwrap();

    let switched = Pem { key: pem.cert.clone(), ..pem };
    let error = connect(switched).unwrap_err().to_string();
    assert!(error.ends_with("for the private key (pem.key)"), "{error}");
}

#[tokio::test]
async fn debug_output_has_no_password_or_token() {
    let (_dir, server, anonymous) = serve("debug").await;
    let add_user = anonymous.user_add("root", "hunter2");
    let mut texts = vec![format!("{add_user:?}")];
    add_user.await.unwrap();
    anonymous.user_grant_role("root", "root").await.unwrap();
    anonymous.auth_enable().await.unwrap();

    let config = Config {
        user: Some(("root".into(), "hunter2".into())),
        ..Config::new([format!("http://root:hunter2@{}", server.client_address())])
    };
    let client = Client::connect(config.clone()).await.unwrap();
    let session = Session::new(&client, 600).await.unwrap();
    let mutex = Mutex::new(&session, "l");
    let pem = Pem { key: "hunter2".into(), ..Pem::default() };

    let values: [&dyn std::fmt::Debug; _] = [
        &config,
        &client,
        &client.with_token(Some("hunter2".into())),
        &client.get("a"),
        &client.txn(),
        &client.user_change_password("root", "hunter2"),
        &client.watch("a").await.unwrap(),
        &client.snapshot().await.unwrap(),
        &client.mirror("a"),
        &client.ordered(),
        &session,
        &mutex.lock().await.unwrap(),
        &Election::new(&session, "e").campaign("").await.unwrap(),
        &Election::observe(&client, "e"),
        &Naming::new(&client, "n").unwrap(),
        &Leasing::join(&client, "owners/", 600, Limits::default()).await.unwrap(),
        &Tls { pem, ..Tls::default() },
        &pb::AuthenticateResponse { header: None, token: "hunter2".into() },
    ];
    texts.extend(values.map(|value| format!("{value:?}")));

    let as_bytes = format!("{:?}", b"hunter2");
    for text in texts {
        assert!(!text.contains("hunter2") && !text.contains(&as_bytes), "{text}");
    }
}

#[tokio::test]
async fn longest_durations_mean_no_limit() {
    let (_dir, server, _) = serve("longest").await;
    let config = Config {
        dial_timeout: Duration::MAX,
        keepalive_time: Some(Duration::MAX),
        keepalive_timeout: Duration::MAX,
        connect_wait: Some(Duration::MAX),
        request_timeout: Some(Duration::MAX),
        sync_interval: Some(Duration::MAX),
        ..Config::new([server.client_address()])
    };
    Client::connect(config).await.unwrap().get("a").await.unwrap();
}
