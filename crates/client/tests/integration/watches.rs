//! Tests watches that share a stream, against both servers.

use crate::support::{TIMEOUT, both_servers, serve_with};
use oxetcd_client::{Client, Config, Mutex, Session};
use oxetcd_e2e::paths::go_etcd;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

#[tokio::test]
async fn watches_sessions_and_locks_need_few_streams() {
    for binary in both_servers() {
        let flags = ["--max-concurrent-streams=4"];
        let (_dir, _server, client) = serve_with("watch-streams", &binary, &flags).await;

        let mut watches = Vec::new();
        let mut guards = Vec::new();
        for n in 0..20 {
            // Variants of a client share its stream if their credentials are equal.
            let variant = client.with_token(None).namespaced(format!("{n}/"));
            watches.push(variant.watch("a").await.unwrap());

            let session = Session::with_lease(&variant, client.lease_grant(600).await.unwrap().id);
            guards.push(Mutex::new(&session.await.unwrap(), "l").lock().await.unwrap());
        }

        for (n, watch) in watches.iter_mut().enumerate() {
            client.put(format!("{n}/a"), n.to_string()).await.unwrap();
            let kv = watch.next_events().await.unwrap().remove(0).kv.unwrap();
            assert_eq!((kv.key_text(), kv.value_text()), ("a".into(), n.to_string().into()));
        }
    }
}

#[tokio::test]
async fn unread_watch_delays_no_other_and_loses_no_event() {
    const VERSIONS: i64 = 24;

    for binary in both_servers() {
        let (_dir, server, patient) = serve_with("watch-unread", &binary, &[]).await;
        let config = Config {
            watch_buffer_bytes: 4 << 20,
            request_timeout: Some(TIMEOUT),
            ..Config::new([server.client_address()])
        };
        let client = Client::connect(config).await.unwrap();
        let mut buffered = patient.watch("b").await.unwrap();
        let mut unread = client.watch("a").await.unwrap();
        let mut compacted = client.watch("b").await.unwrap();
        let mut prompt = client.watch("").prefix().await.unwrap();

        let mut put = async |key| {
            let revision = client.put(key, vec![0; 512 << 10]).await.unwrap().revision();
            timeout(TIMEOUT, prompt.next_events()).await.unwrap().unwrap();
            revision
        };
        let mut last_of_b = 0;
        for _ in 0..VERSIONS {
            last_of_b = put("b").await;
        }
        for _ in 0..VERSIONS {
            put("a").await;
        }
        client.compact(last_of_b).await.unwrap();

        let mut versions = Vec::new();
        while versions.last() != Some(&VERSIONS) {
            let events = timeout(TIMEOUT, unread.next_events()).await.unwrap().unwrap();
            versions.extend(events.into_iter().map(|event| event.kv.unwrap().version));
        }
        assert_eq!(versions, Vec::from_iter(1..=VERSIONS));

        let mut events = 0;
        while events < VERSIONS as usize {
            events += timeout(TIMEOUT, buffered.next_events()).await.unwrap().unwrap().len();
        }

        // The other watch has kept only a few events, and says that it has lost the rest.
        let updates: Vec<_> = timeout(TIMEOUT, (&mut compacted).collect()).await.unwrap();
        assert!(updates.last().unwrap().as_ref().unwrap_err().is(&api::Error::Compacted));
        assert!(updates.len() < 12, "{}", updates.len());
    }
}

#[tokio::test]
async fn progress_is_reported_although_watches_start_in_the_future() {
    for binary in both_servers() {
        let (_dir, _server, client) = serve_with("watch-progress", &binary, &[]).await;
        let revision = client.put("a", "1").await.unwrap().revision();
        let mut far = client.watch("a").start_revision(revision + 2).await.unwrap();
        let mut next = client.watch("a").start_revision(revision + 1).await.unwrap();

        next.request_progress();
        let progress = timeout(TIMEOUT, next.try_next()).await.unwrap().unwrap().unwrap();
        assert_eq!((progress.revision(), progress.events.len()), (revision, 0));

        client.put("a", "2").await.unwrap();
        client.put("a", "3").await.unwrap();
        assert_eq!(next.next_events().await.unwrap()[0].kv.as_ref().unwrap().value, "2");
        assert_eq!(far.next_events().await.unwrap()[0].kv.as_ref().unwrap().value, "3");
    }
}

#[tokio::test]
async fn rejected_watch_does_not_affect_the_others() {
    for binary in both_servers() {
        let (_dir, _server, client) = serve_with("watch-rejected", &binary, &[]).await;
        let mut watch = client.watch("a").await.unwrap();

        assert!(client.watch("b").with(|request| request.range_end = "a".into()).await.is_err());
        assert!(client.watch(vec![1; 3 << 20]).await.is_err());

        client.put("a", "").await.unwrap();
        assert_eq!(watch.next_events().await.unwrap().len(), 1);
    }
}

#[tokio::test]
async fn idle_watch_survives_a_compaction_and_the_new_token_of_another_watch() {
    let Some(binary) = go_etcd("3.7") else { return };
    let flags = ["--auth-token-ttl=1"];
    let (_dir, _server, anonymous) = serve_with("watch-token", &binary, &flags).await;
    anonymous.user_add("root", "secret").await.unwrap();
    anonymous.user_grant_role("root", "root").await.unwrap();
    anonymous.auth_enable().await.unwrap();

    let user = Some(("root".into(), "secret".into()));
    let client = Client::new(&Config { user, ..Config::new(anonymous.endpoints()) }).unwrap();
    client.put("b", "").await.unwrap();
    let mut idle = client.watch("a").await.unwrap();
    client.put("b", "").await.unwrap();
    client.compact(client.put("b", "").await.unwrap().revision()).await.unwrap();

    // The token expires, which Go etcd notices only when the stream gets another watch.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let _other = client.watch("c").await.unwrap();

    client.put("a", "").await.unwrap();
    assert_eq!(idle.next_events().await.unwrap().len(), 1);
}

#[tokio::test]
async fn idle_watch_resumes_after_a_compaction_that_preceded_its_checkpoint() {
    let resume = async |binary: PathBuf| {
        let (_dir, server, client) = serve_with("watch-checkpoint", &binary, &[]).await;
        let mut idle = client.watch("a").start_revision(2).await.unwrap();
        client.put("b", "").await.unwrap();
        client.compact(client.put("b", "").await.unwrap().revision()).await.unwrap();

        // Checkpoints are invisible, so wait for two of them.
        tokio::time::sleep(Duration::from_secs(12)).await;
        let mut launch = server.launch().clone();
        server.kill();
        let _server = launch.start();

        while client.put("a", "").await.is_err() {}
        timeout(TIMEOUT, idle.next_events()).await.unwrap().unwrap();
    };

    for binary in both_servers() {
        resume(binary).await;
    }
}
