//! Protects an external resource with an etcd lock: `lock ENDPOINTS NAME STORE TEXT`.
//!
//! Acquires the lock NAME, waits for Enter to simulate work, writes TEXT to the file STORE, and
//! releases the lock. Prints `locked NAME, token T`, `wrote TEXT` and `unlocked`. If the write is
//! rejected, prints `refused: REASON` and exits with code 1.
//!
//! A lock service alone cannot guarantee mutual exclusion. A holder that stalls for longer than its
//! lease TTL, for example on a paused machine, still believes that it holds the lock. Every write
//! therefore carries a *fencing token* that increases with each holder, and the store rejects a
//! token lower than one it has already seen.

use oxetcd_client::{Client, Config, Mutex, Session};
use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, Write as _};
use std::path::Path;

/// Session TTL in seconds. An unresponsive holder loses the lock after this time.
const TTL: i64 = 60;

/// Writes `text` to the shared file unless `token` is stale. The file has the highest fencing token
/// on its first line and the text on its second.
///
/// The file represents your database, disk or service, which must check the token and write in one
/// atomic step.
fn write(store: &Path, token: i64, text: &str) -> Result<(), Box<dyn std::error::Error>> {
    let mut file: File =
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(store)?;
    // This file lock, held until the file is closed, makes the check and the write atomic. It is
    // unrelated to the etcd lock.
    file.lock()?;
    let mut content = String::new();
    file.read_to_string(&mut content)?;
    let highest_token: i64 = content.lines().next().map_or(Ok(0), str::parse)?;
    if token < highest_token {
        return Err(format!("token {token} is older than {highest_token}").into());
    }
    file.set_len(0)?;
    file.rewind()?;
    write!(file, "{token}\n{text}\n")?;
    Ok(file.sync_all()?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, name, store, text] = &arguments[..] else {
        return Err("usage: lock ENDPOINTS NAME STORE TEXT".into());
    };
    let client = Client::connect(Config::new(endpoints.split(','))).await?;
    let session = Session::new(&client, TTL).await?;

    // The lock is granted in the order of its keys' create revisions, so the token always
    // increases. Clients in any language can read the same value.
    let guard = Mutex::new(&session, name).lock().await?;
    let token = guard.revision();
    println!("locked {name}, token {token}");
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;

    // Rely on the fencing token instead of checking that the etcd lock is still held. This process
    // could stall and lose the lock between such a check and the write.
    if let Err(error) = write(Path::new(store), token, text) {
        println!("refused: {error}");
        std::process::exit(1);
    }
    println!("wrote {text}");

    // Closing the session releases the lock. If that fails, the lease expires on its own.
    let _ = session.close().await;
    println!("unlocked");
    Ok(())
}
