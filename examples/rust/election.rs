//! Leader election: `election ENDPOINTS NAME [CANDIDATE]`.
//!
//! With a candidate, it campaigns, prints `elected CANDIDATE` when it wins, waits for Enter,
//! resigns, and prints `resigned`. If its session expires, it prints `lost` and exits with code 1.
//!
//! Without a candidate, it prints `leader CANDIDATE` for each new leader until it is terminated.

use oxetcd_client::{Client, Config, Election, Session};
use tokio_stream::StreamExt as _;

/// Session TTL in seconds. An unresponsive leader is replaced after this time.
const TTL: i64 = 30;

type Outcome = Result<(), Box<dyn std::error::Error>>;

async fn campaign(client: &Client, name: &str, candidate: &str) -> Outcome {
    let session = Session::new(client, TTL).await?;
    let leader = Election::new(&session, name).campaign(candidate).await?;
    println!("elected {candidate}");

    let enter = tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new()));
    tokio::select! {
        _ = enter => {}
        // Another candidate may already be the leader, so stop all leader-only work.
        () = leader.lost() => {
            println!("lost");
            std::process::exit(1);
        }
    }

    // Resign, so that the next candidate need not wait for the lease to expire.
    leader.resign().await?;
    let _ = session.close().await;
    println!("resigned");
    Ok(())
}

async fn observe(client: &Client, name: &str) -> Outcome {
    let mut observations = Election::observe(client, name);
    while let Some(observation) = observations.try_next().await? {
        if let Some(leader) = observation.leader {
            println!("leader {}", leader.value_text());
        }
    }
    Ok(())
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
