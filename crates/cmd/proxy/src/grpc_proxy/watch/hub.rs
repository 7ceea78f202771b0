//! Groups of watchers on the same key range, and the upstream watches that feed them.

use super::stream::{OfferResult, Outbox};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, event::EventType};
use bytes::Bytes;
use client::{Client, Error, Namespace, Watch};
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// Size in bytes at which responses are fragmented for clients that opt in: etcd's default
/// `--max-request-bytes` plus gRPC overhead.
const FRAGMENT_BYTES: usize = 2 << 20;

/// The parameters that must match for watchers to share an upstream watch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WatchKey {
    pub key: Bytes,
    pub end: Bytes,
    pub prev_kv: bool,
    pub leader_required: bool,
    /// The client's auth token. Watchers with different tokens never share an upstream watch,
    /// because the cluster checks and revokes access only for the token that created it.
    pub token: Option<String>,
}

/// A watch created by a proxy client.
#[derive(Clone, Debug)]
pub struct Watcher {
    pub outbox: Arc<Outbox>,
    /// Watch ID on the client's stream.
    pub id: i64,
    /// Next revision to deliver. 0 means to start after the revision at which the watch is created.
    pub next_revision: i64,
    pub created: bool,
    pub wants_progress: bool,
    pub takes_fragments: bool,
    pub filters: Vec<i32>,
    /// Counts this watcher against the memory budget.
    pub _charge: Arc<grpc::Charge>,
}

/// All watches served by the proxy.
#[derive(Debug)]
pub struct WatchProxy {
    client: Client,
    namespace: Option<Namespace>,
    hubs: Mutex<HashMap<WatchKey, Arc<Hub>>>,
}

/// All client watchers with the same key range, options and token, divided into groups that each
/// share one watch on the cluster.
#[derive(Debug)]
struct Hub {
    range: WatchKey,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    groups: BTreeMap<u64, Group>,
    last_group_id: u64,
    /// Whether this key range's `Hub` was removed from `WatchProxy::hubs` after its last watcher
    /// left. Prevents a second removal from deleting a new `Hub` for the same range.
    removed: bool,
}

/// Client watchers that share one watch on the cluster.
#[derive(Debug)]
struct Group {
    watchers: Vec<Watcher>,
    /// Next revision to deliver, or 0 if it is unknown until the upstream watch is created.
    next_revision: i64,
    created: bool,
    /// Whether this group's watch on the cluster has replayed all past events and reached the
    /// current revision. Other watchers are merged only into such a group.
    is_synced: bool,
    progress_request: Arc<Notify>,
    pump: AbortHandle,
}

impl Drop for Group {
    fn drop(&mut self) {
        self.pump.abort();
    }
}

impl WatchProxy {
    /// Creates a watch proxy that opens upstream watches through `client`.
    pub fn new(client: Client, namespace: Option<Namespace>) -> Arc<WatchProxy> {
        Arc::new(WatchProxy { client, namespace, hubs: Mutex::default() })
    }

    /// Starts `watchers` with one new watch on the cluster. Once that has caught up, it may be
    /// merged with others of the same range. They must all have the same next revision.
    pub fn add(self: &Arc<Self>, range: &WatchKey, watchers: Vec<Watcher>) {
        let mut hubs = self.hubs.lock();
        let hub = hubs
            .entry(range.clone())
            .or_insert_with(|| Arc::new(Hub { range: range.clone(), state: Mutex::default() }));
        let hub = hub.clone();

        // Lock the hub before releasing the map, so that it cannot be removed in between.
        let mut state = hub.state.lock();
        drop(hubs);

        debug_assert!(!state.removed, "a removed hub must not be in the map");
        self.start_group(&hub, &mut state, watchers);
    }

    fn start_group(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        state: &mut State,
        mut watchers: Vec<Watcher>,
    ) {
        // Do not restart a watcher that was canceled in the meantime.
        watchers.retain(|watcher| watcher.outbox.contains(watcher.id));
        let Some(next_revision) = watchers.first().map(|watcher| watcher.next_revision) else {
            return;
        };

        state.last_group_id += 1;
        let group_id = state.last_group_id;

        let progress_request = Arc::new(Notify::new());
        let pump = Pump {
            watches: self.clone(),
            hub: hub.clone(),
            group_id,
            progress_request: progress_request.clone(),
        };
        let watch = self.watch(&hub.range, next_revision);
        let pump = tokio::spawn(pump.run(watch)).abort_handle();

        let is_synced = next_revision == 0;
        let group =
            Group { watchers, next_revision, created: false, is_synced, progress_request, pump };
        state.groups.insert(group_id, group);
    }

    fn watch(&self, range: &WatchKey, start_revision: i64) -> Watch {
        let client = self.client.with_token(range.token.clone());
        let client = if range.leader_required { client.with_leader_required() } else { client };

        let mut request = pb::WatchCreateRequest {
            key: range.key.clone(),
            range_end: range.end.clone(),
            start_revision,
            progress_notify: true,
            prev_kv: range.prev_kv,
            ..Default::default()
        };
        if let Some(namespace) = &self.namespace {
            namespace.prefix_watch(&mut request);
        }
        client.watch_with(request)
    }

    /// Removes a client's watcher, and cancels its watch on the cluster if no other watcher shares
    /// it.
    pub fn remove(&self, range: &WatchKey, outbox: &Arc<Outbox>, id: i64) {
        let Some(hub) = self.hubs.lock().get(range).cloned() else { return };

        let mut state = hub.state.lock();
        let is_target =
            |watcher: &Watcher| watcher.id == id && Arc::ptr_eq(&watcher.outbox, outbox);
        for group in state.groups.values_mut() {
            group.watchers.retain(|watcher| !is_target(watcher));
        }
        state.groups.retain(|_, group| !group.watchers.is_empty());
        drop(state);

        self.remove_if_empty(&hub);
    }

    /// Sends a progress request on the cluster watch that feeds watcher `id`. The revision in the
    /// response is later reported to `outbox`, the response queue of the watcher's client.
    pub fn request_progress(&self, range: &WatchKey, outbox: &Arc<Outbox>, id: i64) {
        let Some(hub) = self.hubs.lock().get(range).cloned() else { return };

        let state = hub.state.lock();
        let is_target =
            |watcher: &Watcher| watcher.id == id && Arc::ptr_eq(&watcher.outbox, outbox);
        let group = state.groups.values().find(|group| group.watchers.iter().any(is_target));
        if let Some(group) = group {
            group.progress_request.notify_one();
        }
    }

    /// Returns how many watches on the cluster are saved by sharing: the number of client watchers
    /// minus the number of upstream watches that feed them.
    pub fn coalesced(&self) -> usize {
        let hubs: Vec<Arc<Hub>> = self.hubs.lock().values().cloned().collect();
        let saved_watches = |hub: &Arc<Hub>| -> usize {
            let state = hub.state.lock();
            state.groups.values().map(|group| group.watchers.len().saturating_sub(1)).sum()
        };
        hubs.iter().map(saved_watches).sum()
    }

    fn remove_if_empty(&self, hub: &Arc<Hub>) {
        let mut hubs = self.hubs.lock();
        let mut state = hub.state.lock();
        if state.groups.is_empty() && !state.removed {
            state.removed = true;
            hubs.remove(&hub.range);
        }
    }

    /// Delivers a response from the cluster to the group of watchers that share that watch. Returns
    /// `false` if the group was canceled, became empty or was merged into another, so that its
    /// watch is no longer needed.
    fn deliver(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        group_id: u64,
        mut response: pb::WatchResponse,
    ) -> bool {
        if let Some(namespace) = &self.namespace {
            namespace.unprefix_watch(&mut response);
        }

        let mut state = hub.state.lock();
        let Some(group) = state.groups.get_mut(&group_id) else { return false };

        if response.canceled {
            let watchers = std::mem::take(&mut group.watchers);
            state.groups.remove(&group_id);
            match <[Watcher; 1]>::try_from(watchers) {
                Ok([only]) => only.cancel(&response),
                // The cluster canceled a watch that several watchers share. The reason may not
                // apply to all of them, so restart each with its own upstream watch.
                Err(watchers) => {
                    for watcher in watchers {
                        self.start_group(hub, &mut state, vec![watcher]);
                    }
                }
            }
            return false;
        }

        let lagging = group.deliver(&response);
        for watcher in lagging {
            watcher.outbox.clone().add_victim(hub.range.clone(), watcher);
        }

        if group.watchers.is_empty() {
            state.groups.remove(&group_id);
            return false;
        }

        let was_merged = state.coalesce(group_id);
        !was_merged
    }

    /// Handles the failure of a watch on the cluster. If it fed one watcher, that client's stream
    /// fails with `error`. If it was shared, each watcher retries with its own upstream watch.
    fn fail(self: &Arc<Self>, hub: &Arc<Hub>, group_id: u64, error: Error) {
        let mut state = hub.state.lock();
        let Some(mut group) = state.groups.remove(&group_id) else { return };

        let watchers = std::mem::take(&mut group.watchers);
        match <[Watcher; 1]>::try_from(watchers) {
            Ok([only]) => only.outbox.fail(error.into()),
            Err(watchers) => {
                for watcher in watchers {
                    self.start_group(hub, &mut state, vec![watcher]);
                }
            }
        }
    }
}

impl State {
    /// Moves the watchers of `group_id` into another group on the same range, so that they share
    /// its watch on the cluster. Picks the largest group that has finished replaying history and is
    /// not ahead of them, so that no event is missed. Returns whether the group was merged.
    fn coalesce(&mut self, group_id: u64) -> bool {
        let Some(group) = self.groups.get(&group_id).filter(|group| group.created) else {
            return false;
        };

        let next_revision = group.next_revision;
        let can_join = |candidate: &Group| {
            candidate.created && candidate.is_synced && candidate.next_revision <= next_revision
        };
        let largest = self
            .groups
            .iter()
            .filter(|(id, candidate)| **id != group_id && can_join(candidate))
            .max_by_key(|(_, candidate)| candidate.watchers.len());
        let Some((&target_id, _)) = largest else { return false };

        let Some(mut source) = self.groups.remove(&group_id) else { return true };
        let watchers = std::mem::take(&mut source.watchers);
        drop(source);

        let Some(target) = self.groups.get_mut(&target_id) else { return true };
        let is_progress_pending =
            watchers.iter().any(|watcher| watcher.outbox.awaits_progress_of(watcher.id));
        target.watchers.extend(watchers);

        if is_progress_pending {
            target.progress_request.notify_one();
        }
        true
    }
}

impl Group {
    /// Delivers a response from the cluster to every watcher in this group. Removes and returns the
    /// watchers whose client's response queue is full, to be restarted later.
    fn deliver(&mut self, response: &pb::WatchResponse) -> Vec<Watcher> {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let is_progress = !response.created && response.events.is_empty();

        self.advance(response, revision, is_progress);

        // Keep only the watchers that have accepted the response.
        let mut lagging = Vec::new();
        self.watchers.retain_mut(|watcher| {
            let result = watcher.deliver(response, revision, is_progress);
            if let OfferResult::Full = result {
                lagging.push(watcher.clone());
            }
            matches!(result, OfferResult::Queued)
        });

        // Once the upstream watch is created, request progress if a client is waiting for it or the
        // watch has a start revision. On keys without new events, only a progress response shows
        // that the watch has caught up.
        let is_progress_pending =
            self.watchers.iter().any(|watcher| watcher.outbox.awaits_progress_of(watcher.id));
        if response.created && (!self.is_synced || is_progress_pending) {
            self.progress_request.notify_one();
        }
        lagging
    }

    /// Records how far the upstream watch has come. `revision` is that of the response's header.
    fn advance(&mut self, response: &pb::WatchResponse, revision: i64, is_progress: bool) {
        if response.created {
            self.created = true;
            if self.next_revision == 0 {
                self.next_revision = revision + 1;
            }
        } else if is_progress {
            self.is_synced = true;
            self.next_revision = self.next_revision.max(revision + 1);
        } else if let Some(last) = last_revision(&response.events) {
            self.next_revision = self.next_revision.max(last + 1);
            // The header holds the store's current revision. If the last event has that revision,
            // the watch has no past events left to replay.
            self.is_synced |= last == revision;
            crate::grpc_proxy::metrics::events_coalesced(self.watchers.len().saturating_sub(1));
        }
    }
}

fn last_revision(events: &[Event]) -> Option<i64> {
    events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision).max()
}

impl Watcher {
    fn deliver(
        &mut self,
        response: &pb::WatchResponse,
        revision: i64,
        is_progress: bool,
    ) -> OfferResult {
        if response.created {
            return self.on_created(response, revision);
        }
        if is_progress {
            return self.on_progress(response, revision);
        }

        // The group may be behind this watcher, so skip the revisions that it does not need.
        let is_fresh = |event: &&Event| {
            event.kv.as_ref().is_some_and(|kv| kv.mod_revision >= self.next_revision)
        };
        let is_wanted =
            |event: &&Event| !self.filters.iter().any(|filter| is_filtered(*filter, event));
        let events: Vec<Event> =
            response.events.iter().filter(is_fresh).filter(is_wanted).cloned().collect();
        let next_revision = last_revision(&response.events).map_or(0, |last| last + 1);

        if !events.is_empty() {
            let reply = pb::WatchResponse {
                header: response.header,
                watch_id: self.id,
                events,
                ..Default::default()
            };
            let chunks = if self.takes_fragments { fragments(reply) } else { vec![reply] };
            match self.outbox.offer_all(self.id, chunks) {
                OfferResult::Queued => {}
                refused => return refused,
            }
        }

        self.next_revision = self.next_revision.max(next_revision);
        OfferResult::Queued
    }

    /// Handles a `created` response. A reopened upstream watch sends another one, but the client
    /// receives only the first.
    fn on_created(&mut self, response: &pb::WatchResponse, revision: i64) -> OfferResult {
        if self.created {
            return OfferResult::Queued;
        }

        let reply = pb::WatchResponse {
            header: response.header,
            watch_id: self.id,
            created: true,
            ..Default::default()
        };

        let result = self.outbox.offer(reply);
        if let OfferResult::Queued = result {
            self.created = true;
            if self.next_revision == 0 {
                self.next_revision = revision + 1;
            }
        }
        result
    }

    fn on_progress(&mut self, response: &pb::WatchResponse, revision: i64) -> OfferResult {
        // As on a member, a watch on a future revision reports progress only once that revision is
        // reached.
        let is_early = self.next_revision > revision + 1;
        self.next_revision = self.next_revision.max(revision + 1);

        // Forward only periodic progress notifications, which carry a watch ID. A response to a
        // progress request has ID -1, and the client gets just one of those for its whole stream.
        if self.wants_progress && response.watch_id >= 0 {
            let reply = pb::WatchResponse {
                header: response.header,
                watch_id: self.id,
                ..Default::default()
            };
            match self.outbox.offer(reply) {
                OfferResult::Queued => {}
                refused => return refused,
            }
        }

        if !is_early {
            self.outbox.record_progress(self.id, response.header.as_ref());
        }
        OfferResult::Queued
    }

    /// Forwards an upstream cancellation to the client.
    fn cancel(self, response: &pb::WatchResponse) {
        let token_errors =
            [api::Error::InvalidAuthToken, api::Error::AuthOldRevision, api::Error::UserEmpty];
        if self.created
            && let Some(error) =
                token_errors.iter().find(|error| response.cancel_reason.ends_with(error.message()))
        {
            // The cluster canceled a running watch because its token is stale or missing. Fail the
            // client's whole stream, as a member does, so that the client authenticates again.
            return self.outbox.fail(tonic::Status::unavailable(error.message()));
        }

        let reply = pb::WatchResponse {
            header: response.header,
            // As in Go etcd, a watch that the cluster refused to create is reported with the
            // invalid watch ID, -1.
            watch_id: if self.created { self.id } else { response.watch_id.min(self.id) },
            created: response.created && !self.created,
            canceled: true,
            compact_revision: response.compact_revision,
            cancel_reason: response.cancel_reason.clone(),
            ..Default::default()
        };
        self.outbox.end_with(self.id, reply);
    }
}

/// Splits a response into fragments of at most [`FRAGMENT_BYTES`], each with at least one event
/// (etcd `sendFragments`).
fn fragments(mut response: pb::WatchResponse) -> Vec<pb::WatchResponse> {
    if response.encoded_len() < FRAGMENT_BYTES || response.events.len() < 2 {
        return vec![response];
    }

    let mut events = std::mem::take(&mut response.events).into_iter().peekable();
    let mut chunks = Vec::new();
    while events.peek().is_some() {
        let mut chunk = pb::WatchResponse { fragment: true, ..response.clone() };
        let mut size = chunk.encoded_len();
        while let Some(event) = events.peek() {
            // An event adds its own length to the response's size, plus a protobuf tag byte and a
            // length prefix.
            let length = event.encoded_len();
            size += 1 + prost::length_delimiter_len(length) + length;
            if !chunk.events.is_empty() && size >= FRAGMENT_BYTES {
                break;
            }

            let Some(event) = events.next() else { break };
            chunk.events.push(event);
        }

        chunk.fragment = events.peek().is_some();
        chunks.push(chunk);
    }
    chunks
}

fn is_filtered(filter: i32, event: &Event) -> bool {
    use pb::watch_create_request::FilterType;
    match FilterType::try_from(filter) {
        Ok(FilterType::Noput) => event.r#type() == EventType::Put,
        Ok(FilterType::Nodelete) => event.r#type() == EventType::Delete,
        Err(_) => false,
    }
}

/// The task that reads one watch on the cluster and delivers its responses to the client watchers
/// that share it, until none is left.
struct Pump {
    watches: Arc<WatchProxy>,
    hub: Arc<Hub>,
    group_id: u64,
    progress_request: Arc<Notify>,
}

impl Pump {
    async fn run(self, mut watch: Watch) {
        loop {
            let response = tokio::select! {
                response = watch.next() => response,
                () = self.progress_request.notified() => {
                    watch.request_progress().await;
                    continue;
                }
            };

            let keep_running = match response {
                Ok(Some(response)) => self.watches.deliver(&self.hub, self.group_id, response),
                // The upstream watch was already canceled.
                Ok(None) => false,
                Err(error) => {
                    self.watches.fail(&self.hub, self.group_id, error);
                    false
                }
            };

            if !keep_running {
                break;
            }
        }

        self.watches.remove_if_empty(&self.hub);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::mvccpb::KeyValue;

    fn event(size: usize) -> Event {
        let kv = KeyValue { key: "k".into(), value: vec![0; size].into(), ..Default::default() };
        Event { kv: Some(kv), ..Default::default() }
    }

    #[test]
    fn fragmentation_preserves_all_events() {
        for sizes in [
            vec![10, 10],
            vec![3 << 20],
            vec![1 << 20; 5],
            vec![3 << 20, 10, 3 << 20, 1 << 20, 1 << 20],
        ] {
            let events: Vec<Event> = sizes.iter().map(|size| event(*size)).collect();
            let whole =
                pb::WatchResponse { watch_id: 7, events: events.clone(), ..Default::default() };

            let chunks = fragments(whole);
            let last = chunks.len() - 1;
            for (n, chunk) in chunks.iter().enumerate() {
                assert_eq!((chunk.watch_id, chunk.fragment), (7, n < last));
                assert!(
                    chunk.events.len() == 1 || chunk.encoded_len() < FRAGMENT_BYTES,
                    "{sizes:?}"
                );
            }

            let all: Vec<Event> = chunks.into_iter().flat_map(|chunk| chunk.events).collect();
            assert_eq!(all, events);
        }

        assert_eq!(
            fragments(pb::WatchResponse { events: vec![event(1 << 20); 5], ..Default::default() })
                .len(),
            5
        );
    }
}
