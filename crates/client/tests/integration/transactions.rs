//! Tests STM transactions against a server, with conflicting writes injected mid-transaction.

use crate::fake::{Action, FakeServer};
use bytes::Bytes;
use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::{Client, Config, Error, Isolation};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use prost::Message as _;
use std::sync::atomic::{AtomicBool, Ordering};

async fn serve(label: &str) -> (TempDir, Server, Client) {
    let dir = TempDir::new(label);
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let config = Config { endpoints: vec![server.client_address()], ..Config::default() };
    let client = Client::connect(config).await.expect("connect to server");
    (dir, server, client)
}

async fn put(client: &Client, key: &str, value: &str) -> i64 {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    client.send(request).await.expect("a put").header.expect("a header").revision
}

async fn get(client: &Client, key: &str) -> Option<Bytes> {
    let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    client.send(request).await.expect("a read").kvs.pop().map(|kv| kv.value)
}

/// Runs a transaction that reads `a` and `b` and writes `c`, with a concurrent write to `key`
/// before the first read of `b`. Returns the final value read for `b` and the number of runs.
async fn run_with_conflict(
    client: &Client,
    isolation: Isolation,
    key: &str,
) -> (Option<Bytes>, usize) {
    for name in ["a", "b", "c"] {
        put(client, name, "old").await;
    }

    let interferes = &AtomicBool::new(true);
    let committed = client
        .transact_with(isolation, |stm| async move {
            stm.get("a").await?;
            if interferes.swap(false, Ordering::Relaxed) {
                put(client, key, "new").await;
            }
            let b = stm.get("b").await?;
            stm.put("c", "done");
            Ok::<_, Error>(b)
        })
        .await
        .expect("transaction commits");

    assert_eq!(get(client, "c").await.unwrap(), "done");
    (committed.value, committed.runs)
}

#[tokio::test]
async fn isolation_levels_detect_different_conflicts() {
    let (_dir, _server, ref client) = serve("stm-isolation").await;
    let new = || Some(Bytes::from("new"));
    let old = || Some(Bytes::from("old"));

    use Isolation::{ReadCommitted, RepeatableReads, Serializable, SerializableSnapshot};
    for (isolation, key, value, runs) in [
        // `a` changes after the transaction has read it. Every level except `ReadCommitted`
        // retries.
        (SerializableSnapshot, "a", old(), 2),
        (Serializable, "a", old(), 2),
        (RepeatableReads, "a", old(), 2),
        (ReadCommitted, "a", old(), 1),
        // `b` changes before the transaction reads it. The two serializable levels read at the
        // revision of their first read, so they see the old value, conflict and retry.
        (SerializableSnapshot, "b", new(), 2),
        (Serializable, "b", new(), 2),
        (RepeatableReads, "b", new(), 1),
        (ReadCommitted, "b", new(), 1),
        // `c`, which the transaction writes but does not read, changes. Only `SerializableSnapshot`
        // retries.
        (SerializableSnapshot, "c", old(), 2),
        (Serializable, "c", old(), 1),
        (RepeatableReads, "c", old(), 1),
        (ReadCommitted, "c", old(), 1),
    ] {
        assert_eq!(
            run_with_conflict(client, isolation, key).await,
            (value, runs),
            "{isolation:?}, {key}"
        );
    }
}

#[tokio::test]
async fn txn_reads_own_writes_at_one_revision() {
    let (_dir, _server, ref client) = serve("stm-own").await;
    let before = put(client, "here", "1").await;
    let interferes = &AtomicBool::new(true);

    let committed = client
        .transact(|stm| async move {
            assert_eq!(stm.get("here").await?.unwrap(), "1");

            let is_first = interferes.swap(false, Ordering::Relaxed);
            if is_first {
                put(client, "other", "x").await;
            }
            // `other` was written after the revision at which the transaction's first attempt
            // reads, so only the retry sees it.
            assert_eq!(stm.get("other").await?.is_none(), is_first);

            stm.put("here", "2");
            assert_eq!(stm.get("here").await?.unwrap(), "2");
            assert_eq!(stm.revision("here").await?, before);

            stm.delete("here");
            assert_eq!(stm.get("here").await?, None);

            stm.put("there", "3");
            stm.revision("there").await
        })
        .await
        .expect("transaction commits");

    assert_eq!((committed.value, committed.runs, committed.revision), (0, 2, before + 2));
    assert_eq!(get(client, "here").await, None);
    assert_eq!(get(client, "there").await.unwrap(), "3");
}

/// If a transaction's first two reads run concurrently and return different revisions, the slower
/// read must be repeated at the faster one's revision.
#[tokio::test]
async fn concurrent_reads_use_one_revision() {
    let fake = FakeServer::start(|(path, _), before| match path.as_str() {
        "/etcdserverpb.KV/Txn" => {
            Action::message(&pb::TxnResponse { succeeded: true, ..Default::default() })
        }
        _ => {
            let header =
                Some(pb::ResponseHeader { revision: 5 + before as i64, ..Default::default() });
            Action::message(&pb::RangeResponse { header, ..Default::default() })
        }
    });
    let fake = fake.await;
    let client = fake.client().await;

    let apply = |stm: oxetcd_client::Stm| async move {
        let (a, b) = tokio::join!(stm.get("a"), stm.get("b"));
        a.and(b)
    };
    client.transact(apply).await.expect("transaction commits");

    let ranges = fake.calls().into_iter().filter(|(path, _)| path.ends_with("Range"));
    let revisions: Vec<i64> =
        ranges.map(|(_, r)| pb::RangeRequest::decode(r).expect("a read").revision).collect();
    assert!(matches!(revisions[..], [0, 0, 5 | 6]), "{revisions:?}");
}

#[tokio::test]
async fn failed_txn_writes_nothing() {
    let (_dir, _server, ref client) = serve("stm-fail").await;

    #[derive(Debug, PartialEq)]
    enum Failure {
        Own,
        Client(Error),
    }
    impl From<Error> for Failure {
        fn from(e: Error) -> Failure {
            Failure::Client(e)
        }
    }

    let outcome = client
        .transact(|stm| async move {
            stm.put("key", "value");
            Err::<(), _>(Failure::Own)
        })
        .await;
    assert_eq!(outcome.unwrap_err(), Failure::Own);
    assert_eq!(get(client, "key").await, None);

    // Server errors are returned to the caller too.
    let empty = client
        .transact(|stm| async move {
            stm.put("", "value");
            Ok::<_, Failure>(())
        })
        .await;
    let Err(Failure::Client(e)) = empty else { panic!("{empty:?}") };
    assert!(e.is(&api::Error::EmptyKey), "{e}");
}

#[tokio::test]
async fn txn_retries_after_compaction() {
    let (_dir, _server, ref client) = serve("stm-compacted").await;
    put(client, "a", "1").await;
    let compacts = &AtomicBool::new(true);

    let committed = client
        .transact(|stm| async move {
            stm.get("a").await?;
            if compacts.swap(false, Ordering::Relaxed) {
                let revision = put(client, "b", "2").await;
                client.send(pb::CompactionRequest { revision, physical: true }).await?;
            }
            stm.get("b").await
        })
        .await
        .expect("transaction commits");

    assert_eq!((committed.value.unwrap(), committed.runs), ("2".into(), 2));
}

#[tokio::test]
async fn fetch_prefetches_many_keys() {
    let (_dir, _server, ref client) = serve("stm-many").await;
    let names: &Vec<String> = &(0..300).map(|n| format!("key{n}")).collect();
    let last = put(client, "key299", "last").await;

    let committed = client
        .transact_with(Isolation::ReadCommitted, |stm| async move {
            stm.fetch(names.iter().cloned()).await?;
            // A later write is not visible, because all keys were already fetched.
            put(client, "key1", "late").await;
            assert_eq!(stm.get("key1").await?, None);
            stm.revision("key299").await
        })
        .await
        .expect("transaction commits");

    assert_eq!(committed.value, last);
}

/// Concurrent transfers between accounts must never change the total balance that a reader sees.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_preserve_total_balance() {
    const ACCOUNTS: u64 = 4;
    const EACH: i64 = 100;

    let (_dir, _server, ref client) = serve("stm-bank").await;
    let number = |value: Option<Bytes>| -> i64 {
        std::str::from_utf8(&value.unwrap()).unwrap().parse().unwrap()
    };

    for n in 0..ACCOUNTS {
        put(client, &n.to_string(), &EACH.to_string()).await;
    }

    let transfers = (0..4_u64).map(|task| {
        let client = client.clone();
        tokio::spawn(async move {
            for round in 0..40_u64 {
                let from = (task + round) % ACCOUNTS;
                let to = (from + 1 + round % (ACCOUNTS - 1)) % ACCOUNTS;
                let apply = |stm: oxetcd_client::Stm| async move {
                    let have = number(stm.get(from.to_string()).await?);
                    let other = number(stm.get(to.to_string()).await?);
                    stm.put(from.to_string(), (have - 7).to_string());
                    stm.put(to.to_string(), (other + 7).to_string());
                    Ok::<_, Error>(())
                };
                client.transact(apply).await.expect("a transfer");
            }
        })
    });
    let transfers: Vec<_> = transfers.collect();

    for _ in 0..60 {
        let sum = client
            .transact(|stm| async move {
                let mut sum = 0;
                for n in 0..ACCOUNTS {
                    sum += number(stm.get(n.to_string()).await?);
                }
                Ok::<_, Error>(sum)
            })
            .await
            .expect("a sum");
        assert_eq!(sum.value, EACH * ACCOUNTS as i64);
    }

    for transfer in transfers {
        transfer.await.expect("no panic");
    }
}
