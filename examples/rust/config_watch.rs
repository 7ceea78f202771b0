//! Watches configuration stored under a key prefix: `config_watch ENDPOINTS PREFIX`.
//!
//! Prints `set KEY VALUE` for each existing key, followed by `read at revision N`. Then prints
//! `set KEY VALUE` or `deleted KEY` for every change, until it is terminated.

use oxetcd_client::{Bytes, Client, Config, Error, EventType};
use std::collections::BTreeMap;
use std::time::Duration;

/// The most recently printed value of each key.
type Known = BTreeMap<Bytes, Bytes>;

/// Reads all keys, prints how they differ from `known`, and returns the revision of the read.
async fn sync(client: &Client, prefix: &str, known: &mut Known) -> Result<i64, Error> {
    let response = client.get(prefix).prefix().await?;
    let revision = response.revision();
    let found: Known = response.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();

    for key in known.keys().filter(|key| !found.contains_key(*key)) {
        println!("deleted {}", text(key));
    }
    for (key, value) in found.iter().filter(|(key, value)| known.get(*key) != Some(value)) {
        println!("set {} {}", text(key), text(value));
    }
    *known = found;

    println!("read at revision {revision}");
    Ok(revision)
}

/// Reads the keys, and then prints their changes until the watch fails.
async fn follow(client: &Client, prefix: &str, known: &mut Known) -> Result<!, Error> {
    // Start right after the store's revision at the read, not after a key's revision. The watch
    // changes members by itself, and fails only if the events that it missed have been compacted.
    let revision = sync(client, prefix, known).await?;
    let mut watch = client.watch(prefix).prefix().start_revision(revision + 1).await?;

    loop {
        for event in watch.next_events().await? {
            let Some(kv) = &event.kv else { continue };
            if event.r#type() == EventType::Delete {
                known.remove(&kv.key);
                println!("deleted {}", kv.key_text());
            } else {
                known.insert(kv.key.clone(), kv.value.clone());
                println!("set {} {}", kv.key_text(), kv.value_text());
            }
        }
    }
}

fn text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, prefix] = &arguments[..] else {
        return Err("usage: config_watch ENDPOINTS PREFIX".into());
    };
    let client = Client::connect(Config::new(endpoints.split(','))).await?;

    let mut known = Known::new();
    loop {
        // Reads and watches have no side effects, so they are safe to retry after any error.
        let Err(e) = follow(&client, prefix, &mut known).await;
        eprintln!("{e}; reading the keys again");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
