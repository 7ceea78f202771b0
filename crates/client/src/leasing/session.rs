//! A leasing client's session: the lease attached to its leasing keys, and the watch that delivers
//! revocations.

use super::Shared;
use super::cache::Release;
use crate::error::Error;
use crate::lease::{Expiry, KeepAlive};
use crate::recipes::session_ttl;
use crate::watch::Watch;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::Event;
use api::pb::mvccpb::event::EventType;
use api::recipes::{created_before, op};
use pb::request_op::Request as Op;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant};

/// Delay between attempts to create a session or to release a key.
const RETRY: Duration = Duration::from_millis(250);
/// Maximum number of revoked keys released concurrently.
const CONCURRENT_RELEASES_MAX: usize = 64;

/// A session lease, as requests see it.
#[derive(Clone, Debug)]
pub(super) struct Session {
    pub lease: i64,
    pub expiry: Expiry,
}

/// Grants a lease and makes it the session's. Also watches the leasing keys from the next revision,
/// so that no change to this session's keys is missed.
pub(super) async fn open(shared: &Shared) -> Result<(KeepAlive, Watch), Error> {
    let renewals = shared.client.grant_and_keep_alive(session_ttl(shared.ttl)).await?;

    let (key, range_end) = shared.mapper.all();
    let start_revision = renewals.header().revision + 1;
    let request = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let watch = shared.client.watch_with(request);

    let session = Session { lease: renewals.lease(), expiry: renewals.expiry.clone() };
    *shared.session.lock() = Some(session);
    Ok((renewals, watch))
}

/// Maintains a session forever, creating a new one whenever the current one is lost.
pub(super) async fn maintain(shared: Arc<Shared>, first: (KeepAlive, Watch)) {
    let mut next = Some(first);
    loop {
        if let Some((renewals, watch)) = next.take() {
            let lease = renewals.lease();
            run_session(&shared, renewals, watch).await;

            *shared.session.lock() = None;
            shared.cache.lock().clear();

            // Ignore errors: the lease is either already gone or will expire.
            let revoke = pb::LeaseRevokeRequest { id: lease };
            let _ = shared.client.with_timeout(RETRY).send(revoke).await;
        }

        tokio::time::sleep(RETRY).await;
        next = open(&shared).await.ok();
    }
}

/// Runs a session until its lease or its watch ends, or a request finds that the lease is gone.
async fn run_session(shared: &Arc<Shared>, renewals: KeepAlive, watch: Watch) {
    tokio::select! {
        () = renewals.expired() => {}
        () = watch_revocations(shared.clone(), renewals.lease(), watch) => {}
        () = shared.lease_lost.notified() => {}
    }
}

/// Releases keys as they are revoked. Returns when the watch ends, because revocations may have
/// been missed.
async fn watch_revocations(shared: Arc<Shared>, lease: i64, mut watch: Watch) {
    let permits = Arc::new(Semaphore::new(CONCURRENT_RELEASES_MAX));
    let mut tasks = JoinSet::new();

    while let Ok(Some(response)) = watch.message().await {
        if response.canceled {
            return;
        }

        let releases =
            response.events.iter().filter_map(|event| handle_event(&shared, lease, event));
        for release in releases {
            let permit = permits.clone().acquire_owned().await.expect("semaphore is never closed");
            let shared = shared.clone();
            tasks.spawn(async move {
                release_key(&shared, &release).await;
                drop(permit);
            });
        }

        // Remove the finished tasks from the set.
        while tasks.try_join_next().is_some() {}
    }
}

/// Invalidates the cache entry if the event revokes or deletes a leasing key. Returns the key to
/// release, if any.
fn handle_event(shared: &Shared, lease: i64, event: &Event) -> Option<Release> {
    let kv = event.kv.as_ref()?;
    let key = shared.mapper.key_of(&kv.key)?;
    let revision = kv.mod_revision;

    if event.r#type() == EventType::Delete {
        shared.cache.lock().invalidate(&key, revision, false, Instant::now());
        return None;
    }

    let is_our_key_revoked = kv.value == super::REVOKE && kv.lease == lease;
    if !is_our_key_revoked {
        return None;
    }
    shared.cache.lock().invalidate(&key, revision, true, Instant::now());
    // Limit the release to a leasing key created before the `REVOKE` write, so that a later owner's
    // leasing key is not deleted.
    Some(Release { key, revision: revision - 1 })
}

/// Deletes a leasing key unless it belongs to a later ownership. It is harmless if the key is
/// already gone.
pub(super) async fn release_key(shared: &Shared, release: &Release) {
    let key = shared.mapper.leasing_key(&release.key);
    let compare = vec![created_before(&key, release.revision + 1)];
    let delete = pb::DeleteRangeRequest { key, ..Default::default() };
    let success = vec![op(Op::RequestDeleteRange(delete))];
    let request = pb::TxnRequest { compare, success, failure: Vec::new() };

    while shared.client.send_repeatable(request.clone()).await.is_err() {
        tokio::time::sleep(RETRY).await;
    }

    shared.cache.lock().end_release(release);
}
