//! Service registration and discovery: `registry ENDPOINTS SERVICE [NAME ADDRESS]`.
//!
//! With a name, it registers an instance, prints `registered NAME ADDRESS`, and keeps it registered
//! until Enter is pressed. Then it prints `deregistered`.
//!
//! Without a name, it prints `+ NAME ADDRESS` for each existing or new instance, and `- NAME` when
//! one is removed.

use oxetcd_client::naming::{Endpoint, Naming, Update};
use oxetcd_client::{Client, Config, Error, Session};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Lease TTL in seconds. A crashed instance is deregistered after this time.
const TTL: i64 = 15;

/// Registers the instance and keeps its lease alive. Returns `true` when Enter is pressed, or
/// `false` if the lease expires, in which case the caller registers again.
async fn register(
    client: &Client,
    service: &Naming,
    name: &str,
    address: &str,
    enter: &mut JoinHandle<()>,
) -> Result<bool, Error> {
    let session = Session::new(client, TTL).await?;
    service.add(name, &Endpoint::new(address), session.lease()).await?;
    println!("registered {name} {address}");
    tokio::select! {
        () = session.expired() => Ok(false),
        _ = enter => {
            // Revoking the lease deletes the key for good, because a delayed put with a revoked
            // lease is rejected. If revoking fails, the lease expires on its own.
            let _ = session.close().await;
            Ok(true)
        }
    }
}

async fn stay_registered(client: &Client, service: &Naming, name: &str, address: &str) {
    let mut enter =
        tokio::task::spawn_blocking(|| drop(std::io::stdin().read_line(&mut String::new())));
    loop {
        match register(client, service, name, address, &mut enter).await {
            Ok(true) => return println!("deregistered"),
            Ok(false) => eprintln!("the lease expired; registering again"),
            // Registration is idempotent, so it is safe to retry after any error. A lease whose
            // grant response was lost expires on its own.
            Err(e) => eprintln!("{e}; registering again"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Prints changes to the service's instances. The watch recovers from disconnects and compactions
/// by itself, so an error means that the server rejected it or that no member could be read.
async fn watch(service: &Naming) {
    let mut updates = service.watch();
    loop {
        match updates.next().await {
            Ok(updates) => updates.iter().for_each(print),
            Err(e) => {
                eprintln!("{e}; watching again");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

fn print(update: &Update) {
    match update {
        Update::Add { name, endpoint } => {
            println!("+ {} {}", String::from_utf8_lossy(name), endpoint.addr)
        }
        Update::Delete { name } => println!("- {}", String::from_utf8_lossy(name)),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (endpoints, service, instance) = match &arguments[..] {
        [endpoints, service] => (endpoints, service, None),
        [endpoints, service, name, address] => (endpoints, service, Some((name, address))),
        _ => return Err("usage: registry ENDPOINTS SERVICE [NAME ADDRESS]".into()),
    };
    let client = Client::connect(Config::new(endpoints.split(','))).await?;
    let service = Naming::new(&client, service)?;
    match instance {
        Some((name, address)) => stay_registered(&client, &service, name, address).await,
        None => watch(&service).await,
    }
    Ok(())
}
