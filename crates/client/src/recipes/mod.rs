//! Sessions, locks and elections, built on plain KV requests like clientv3's `concurrency` package.
//! The keys and comparisons are the same, so Go and Rust clients can contend for the same lock or
//! election.

mod contender;
mod election;
mod local_queue;
mod mutex;
mod session;

use crate::client::Client;
use crate::error::Error;
use crate::watch::Watch;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::Event;
use bytes::Bytes;
pub use election::{Election, LeaderGuard, Observation, Observations};
pub use mutex::{Mutex, MutexGuard};
use pb::watch_create_request::FilterType;
pub use session::Session;
pub(crate) use session::session_ttl;
use std::time::Duration;

/// Delay before a failed request of a recipe is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Delay before a request is repeated after an error that may last.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// Opens a watch that leaves a member without a leader even if there is no other endpoint, because
/// its silence would look like a lock that is still taken. Read it with [`next_events`].
fn watch_with_leader(client: &Client, request: pb::WatchCreateRequest) -> Watch {
    client.with_leader_required().watch_with(request)
}

/// Returns the next events of `watch`. It waits for a leader, unless `client` requires one.
async fn next_events(client: &Client, watch: &mut Watch) -> Result<Vec<Event>, Error> {
    loop {
        match watch.next_events().await {
            Err(e) if e.is(&api::Error::NoLeader) && !client.require_leader => {
                tokio::time::sleep(RECHECK_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Waits for the first event of a watch. Also returns if that history was compacted, so callers
/// must read the keys again.
async fn wait_for_event(client: &Client, request: pb::WatchCreateRequest) -> Result<(), Error> {
    match next_events(client, &mut watch_with_leader(client, request)).await {
        Err(e) if !e.is(&api::Error::Compacted) => Err(e),
        _ => Ok(()),
    }
}

/// Waits until `key` is deleted at or after `start_revision`, or that history was compacted.
pub(crate) async fn wait_for_deletion(
    client: &Client,
    key: Bytes,
    start_revision: i64,
) -> Result<(), Error> {
    let filters = vec![FilterType::Noput as i32];
    let request = pb::WatchCreateRequest { key, start_revision, filters, ..Default::default() };
    wait_for_event(client, request).await
}
