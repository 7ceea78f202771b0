//! Watches configuration stored under a key prefix: `config_watch ENDPOINTS PREFIX`.
//!
//! Prints `set KEY VALUE` for each existing key, followed by `read at revision N`. Then prints
//! `set KEY VALUE` or `deleted KEY` for every change, until it is terminated.

use oxetcd_client::{Bytes, Client, Config, Error, EventType};
use std::collections::BTreeMap;
use std::time::Duration;

/// A local copy of the keys under a prefix, kept up to date by a watch.
struct ConfigWatcher {
    client: Client,
    prefix: Bytes,
    /// The most recently printed value of each key.
    known: BTreeMap<Bytes, Bytes>,
    /// The revision to resume the watch from, or `None` if all keys must be read first.
    next_revision: Option<i64>,
}

impl ConfigWatcher {
    /// Reads all keys, prints how they differ from the local copy, and returns the revision to
    /// watch from. This handles both the initial read and recovery after missed events.
    async fn sync(&mut self) -> Result<i64, Error> {
        let response = self.client.get(&self.prefix).prefix().await?;
        let found: BTreeMap<_, _> = response.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
        for key in self.known.keys().filter(|key| !found.contains_key(*key)) {
            println!("deleted {}", text(key));
        }
        for (key, value) in found.iter().filter(|(key, value)| self.known.get(*key) != Some(value))
        {
            println!("set {} {}", text(key), text(value));
        }
        self.known = found;
        // Use the store revision from the header, not a key's revision, so that the watch starts
        // right after this read.
        let revision = response.header.map_or(0, |header| header.revision);
        println!("read at revision {revision}");
        Ok(revision + 1)
    }

    /// Watches from `self.next_revision` until that revision is compacted or the server ends the
    /// watch.
    async fn follow(&mut self) -> Result<(), Error> {
        let next = match self.next_revision {
            Some(next) => next,
            None => self.sync().await?,
        };
        self.next_revision = Some(next);
        let mut watch = self.client.watch(&self.prefix).prefix().start_revision(next).await?;
        // `Watch` reconnects automatically and resumes after the last revision that it delivered.
        while let Some(response) = watch.next().await? {
            if response.compact_revision > 0 {
                // The missed events have been compacted, so read the current state again.
                self.next_revision = None;
                return Ok(());
            }
            if response.canceled {
                return Err(Error::WatchCanceled(response.cancel_reason));
            }
            for event in &response.events {
                let Some(kv) = &event.kv else { continue };
                if event.r#type() == EventType::Delete {
                    self.known.remove(&kv.key);
                    println!("deleted {}", text(&kv.key));
                } else {
                    self.known.insert(kv.key.clone(), kv.value.clone());
                    println!("set {} {}", text(&kv.key), text(&kv.value));
                }
                self.next_revision = Some(kv.mod_revision + 1);
            }
        }
        Ok(())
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
    // Require a leader, so that a partitioned member fails the watch instead of silently missing
    // updates.
    let client = client.with_leader_required();
    let mut watcher = ConfigWatcher {
        client,
        prefix: prefix.clone().into(),
        known: BTreeMap::new(),
        next_revision: None,
    };
    loop {
        // Reads and watches have no side effects, so they are safe to retry after any error.
        if let Err(e) = watcher.follow().await {
            eprintln!("{e}; resuming from revision {:?}", watcher.next_revision);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}
