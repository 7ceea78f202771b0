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
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
pub use election::{Election, LeaderGuard, Observation, Observations};
pub use mutex::{Mutex, MutexGuard};
use pb::watch_create_request::FilterType;
pub use session::Session;
pub(crate) use session::session_ttl;
use std::time::Duration;

/// Delay before a failed request of a recipe is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Waits for the first event of a watch. Also returns if that history was compacted, so callers
/// must read the keys again.
async fn wait_for_event(client: &Client, request: pb::WatchCreateRequest) -> Result<(), Error> {
    match client.watch_with(request).next_events().await {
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
