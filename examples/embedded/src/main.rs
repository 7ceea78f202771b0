//! Runs two members in this process, writes through one, and watches through the other.

use oxetcd_client::{Compare, Op};
use oxetcd_server::{Builder, Server};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let first = Server::temporary().await?;
    let second = Builder::temporary().name("second").join(first.peer_url()).start().await?;
    second.ready().await?;

    let mut watch = second.client().watch("jobs/").prefix().await?;
    let is_new = Compare::version("jobs/1").equals(0);
    first.client().txn().when(is_new).then(Op::put("jobs/1", "build")).await?;
    for kv in watch.next_events().await?.into_iter().filter_map(|event| event.kv) {
        println!("{} = {}", kv.key_text(), kv.value_text());
    }

    second.shutdown().await?;
    first.shutdown().await?;
    Ok(())
}
