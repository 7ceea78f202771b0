//! Tests the error reported when a misbehaving listener prevents a connection.

use crate::support::{TIMEOUT, stop_clock};
use api::pb::etcdserverpb as pb;
use oxetcd_client::{Attempt, Client, Config, Method, Observer};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

/// The listener closes the first connection before the handshake and never responds on later ones.
/// The deadline expires during the second attempt, so the error must describe the first.
#[tokio::test]
async fn deadline_during_dial_reports_previous_dial_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind to loopback");
    let port = listener.local_addr().expect("listener is bound").port();
    let defaults = Config::default();
    let failures = defaults.failures.clone();

    // The deadline must not expire before the first dial has failed.
    let _stopped = stop_clock();
    let server = tokio::spawn(async move {
        let first = listener.accept().await.expect("accept first connection");
        drop(first);
        let started = Instant::now();
        while failures.list().is_empty() && started.elapsed() < TIMEOUT {
            tokio::task::yield_now().await;
        }
        tokio::time::resume();

        let mut silent = Vec::new();
        loop {
            silent.push(listener.accept().await.expect("accept later connection"));
        }
    });

    let errors: Arc<Mutex<Vec<String>>> = Arc::default();
    let observer: Observer = {
        let errors = errors.clone();
        Arc::new(move |attempt: &Attempt| {
            errors.lock().expect("lock is not poisoned").extend(attempt.error.clone())
        })
    };
    let config = Config {
        endpoints: vec![format!("https://127.0.0.1:{port}")],
        tls: Some(tls::Settings { skip_verify: true, ..tls::Settings::default() }),
        observer: Some(observer),
        ..defaults
    };
    let client = Client::connect(config)
        .await
        .expect("create client")
        .with_timeout(Duration::from_millis(600));

    let range = Method { path: "/etcdserverpb.KV/Range", repeatable: true };
    let result: Result<pb::RangeResponse, _> =
        client.unary(range, pb::RangeRequest::default()).await;
    server.abort();

    result.expect_err("the call must fail");
    let errors = errors.lock().expect("lock is not poisoned").clone();
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(errors[0].contains("transport: authentication handshake failed: "), "{errors:?}");
}
