//! Leader election: `election ENDPOINTS NAME [CANDIDATE]`.
//!
//! With a candidate, it campaigns, prints `elected CANDIDATE` when it wins, waits for Enter,
//! resigns, and prints `resigned`. If its session expires, it prints `lost` and exits with code 1.
//!
//! Without a candidate, it prints `leader CANDIDATE` for each new leader until it is terminated.

use oxetcd_client::{Client, Config, Election, Session};
use std::time::Duration;

/// Session TTL in seconds. An unresponsive leader is replaced after this time.
const TTL: i64 = 30;

type Outcome = Result<(), Box<dyn std::error::Error>>;

async fn campaign(client: &Client, name: &str, candidate: &str) -> Outcome {
    let session = Session::new(client, TTL).await?;
    let election = Election::new(&session, name);
    let lead = async {
        // Wait until all earlier candidates are gone. A failed campaign is not retried. Any key
        // that it created is deleted when the session expires.
        election.campaign(candidate.to_owned().into()).await?;
        println!("elected {candidate}");
        let _ =
            tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await?;
        // Resign so that the next candidate takes over immediately instead of waiting for the lease
        // to expire.
        election.resign().await?;
        Outcome::Ok(())
    };
    tokio::select! {
        result = lead => result?,
        // Once the session has expired, another candidate may already be the leader, so stop all
        // leader-only work.
        () = session.until_expired() => {
            println!("lost");
            std::process::exit(1);
        }
    }
    // If closing the session fails, the lease expires on its own.
    drop(session.close().await);
    println!("resigned");
    Ok(())
}

async fn observe(client: &Client, name: &str) -> Outcome {
    // Require a raft leader, so that a partitioned member returns an error instead of silently
    // missing updates.
    let client = client.with_leader_required();
    let mut last = None;
    loop {
        // Observe the current leader and later changes. A very short-lived leader may be skipped.
        let observing = Election::observe(&client, name, |response| {
            let leader = response.kvs.into_iter().next();
            // Skip duplicates, because the current leader is reported again after a reconnect.
            let proposal = leader.as_ref().map(|kv| (kv.key.clone(), kv.mod_revision));
            if let Some(kv) = leader.filter(|_| proposal != last) {
                println!("leader {}", String::from_utf8_lossy(&kv.value));
                last = proposal;
            }
            true
        });
        // Observing has no side effects, so it is safe to retry after any error.
        if let Err(e) = observing.await {
            eprintln!("{e}; observing again");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [endpoints, name, candidate @ ..] = &arguments[..] else {
        return Err("usage: election ENDPOINTS NAME [CANDIDATE]".into());
    };
    let client = Client::connect(Config::new(endpoints.split(','))).await?;
    match candidate {
        [] => observe(&client, name).await,
        [candidate, ..] => campaign(&client, name, candidate).await,
    }
}
