//! Tests mirroring and database snapshot downloads against a running server.

use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::pb::mvccpb::event::EventType;
use oxetcd_client::{Client, Config, Mirror, SaveError};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;

async fn serve(dir: &TempDir) -> (Server, Client) {
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let config = Config { endpoints: vec![server.client_address()], ..Config::default() };
    let client = Client::connect(config).await.expect("connect to server");
    (server, client)
}

async fn put(client: &Client, key: String, value: String) -> i64 {
    let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    client.send(request).await.expect("a put").header.expect("a header").revision
}

type KvMap = BTreeMap<Vec<u8>, Vec<u8>>;

/// Copies all pages, running `between` after the first. Then applies changes up to the revision
/// that `between` returned.
async fn run_mirror(mut mirror: Mirror, between: impl AsyncFnOnce() -> i64) -> KvMap {
    let mut copy = KvMap::new();
    let mut between = Some(between);
    let mut last = 0;
    while let Some(page) = mirror.next_page().await.expect("a page") {
        copy.extend(page.kvs.into_iter().map(|kv| (kv.key.to_vec(), kv.value.to_vec())));
        if let Some(between) = between.take() {
            last = between().await;
        }
    }

    let mut changes = mirror.changes();
    let mut at = mirror.revision();
    while at < last {
        let response = changes.message().await.expect("a watch").expect("watch is open");
        for event in response.events {
            let is_put = event.r#type() == EventType::Put;
            let kv = event.kv.expect("an event has a key");
            at = kv.mod_revision;
            if is_put {
                copy.insert(kv.key.to_vec(), kv.value.to_vec());
            } else {
                copy.remove(&kv.key[..]);
            }
        }
    }

    copy
}

async fn read_prefix(client: &Client, prefix: &'static str) -> KvMap {
    let range_end = oxetcd_client::prefix_end(prefix.as_bytes());
    let request = pb::RangeRequest { key: prefix.into(), range_end, ..Default::default() };
    let kvs = client.send(request).await.expect("a read").kvs;
    kvs.into_iter().map(|kv| (kv.key.to_vec(), kv.value.to_vec())).collect()
}

#[tokio::test]
async fn mirror_includes_changes_during_initial_copy() {
    let dir = TempDir::new("client-mirror");
    let (_server, client) = serve(&dir).await;
    for n in 0..350 {
        put(&client, format!("m/{n:03}"), "old".into()).await;
    }
    put(&client, "other".into(), "not copied".into()).await;

    let writer = client.clone();
    let copy = run_mirror(client.mirror("m/"), async move || {
        // Between two pages of the initial copy, write keys that the mirror has already read and
        // keys that it has not reached yet.
        for key in ["m/000", "m/200", "m/349", "m/zzz"] {
            put(&writer, key.into(), "new".into()).await;
        }
        let key = "m/100".into();
        let request =
            pb::DeleteRangeRequest { key, range_end: "m/110".into(), ..Default::default() };
        writer.send(request).await.expect("a delete");
        put(&writer, "m/last".into(), "new".into()).await
    })
    .await;

    assert_eq!(copy.len(), 350 + 2 - 10);
    assert_eq!(copy, read_prefix(&client, "m/").await);

    let from = put(&client, "m/before".into(), "not copied".into()).await;
    let last = put(&client, "m/behind".into(), "copied".into()).await;
    let copy =
        run_mirror(client.mirror_from("m/", from), async || unreachable!("there are no pages"))
            .await;
    assert!(copy.is_empty(), "mirror_from must not copy existing keys");

    let mut changes = client.mirror_from("m/", from).changes();
    let events = loop {
        let response = changes.message().await.expect("a watch").expect("watch is open");
        if !response.events.is_empty() {
            break response.events;
        }
    };
    assert_eq!(events[0].kv.as_ref().unwrap().mod_revision, last);
}

#[tokio::test]
async fn snapshot_save_is_atomic() {
    let dir = TempDir::new("client-snapshot");
    let (server, client) = serve(&dir).await;
    put(&client, "key".into(), "value".repeat(1000)).await;

    let file = dir.join("backup.db");
    let member = client.with_endpoint(&server.client_address());
    let saved = member.save_snapshot(&file).await.expect("a snapshot");
    let meta = std::fs::metadata(&file).unwrap();
    assert_eq!((meta.len(), saved.size % 512, saved.version.as_str()), (saved.size, 32, "3.7.0"));
    assert_eq!(meta.permissions().mode() & 0o777, 0o600);

    let missing = member.save_snapshot(&dir.join("missing/backup.db")).await;
    assert!(matches!(missing, Err(SaveError::Io(_))), "{missing:?}");

    let size = |name: &str| std::fs::metadata(dir.join(name)).map(|meta| meta.len()).ok();
    std::fs::create_dir(dir.join("taken")).unwrap();
    let taken = member.save_snapshot(&dir.join("taken")).await;
    assert!(matches!(taken, Err(SaveError::Io(_))) && size("taken.part").is_none(), "{taken:?}");

    server.kill();
    let with_timeout = member.with_timeout(std::time::Duration::from_millis(300));
    let gone = with_timeout.save_snapshot(&dir.join("backup.db")).await;
    assert!(matches!(gone, Err(SaveError::Rpc(_))), "{gone:?}");
    assert_eq!(size("backup.db"), Some(saved.size), "a failed save must keep the old file");
    assert_eq!(size("backup.db.part"), None);
}
