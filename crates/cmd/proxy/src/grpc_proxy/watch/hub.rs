//! Groups of watchers on the same key range, and the upstream watches that feed them.

use super::events::{Filter, Selection, SharedEvents};
use super::stream::{OfferResult, Outbox};
use crate::grpc_proxy::memory::ReadAdmission;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::Event;
use bytes::Bytes;
use client::{Client, Error, Namespace, Watch};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// Estimated bytes that an idle upstream watch holds in its tasks, queues and HTTP/2 stream.
const UPSTREAM_WATCH_BYTES: usize = 12 << 10;

/// The parameters that must match for watchers to share an upstream watch.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct WatchKey {
    pub key: Bytes,
    pub end: Bytes,
    pub prev_kv: bool,
    /// The filters of a watcher with `progress_notify`. The member must apply them, because it
    /// notifies only watches that have had no recent events.
    pub filters: Vec<i32>,
    pub leader_required: bool,
    /// The client's auth token. Watchers with different tokens never share an upstream watch,
    /// because the cluster checks and revokes access only for the token that created it.
    pub token: Option<String>,
}

api::debug_without_secrets!(WatchKey { key, end, prev_kv, filters, leader_required });

/// A watch created by a proxy client.
#[derive(Clone, Debug)]
pub struct Watcher {
    pub outbox: Arc<Outbox>,
    /// Watch ID on the client's stream.
    pub id: i64,
    /// The start revision in the client's request.
    pub start_revision: i64,
    /// Next revision to deliver. 0 means to start after the revision at which the watch is created.
    pub next_revision: i64,
    pub created: bool,
    pub wants_progress: bool,
    pub takes_fragments: bool,
    pub filter: Filter,
    /// Counts this watcher against the memory budget.
    pub _charge: Arc<grpc::Charge>,
}

/// All watches served by the proxy.
#[derive(Debug)]
pub struct WatchProxy {
    client: Client,
    namespace: Option<Namespace>,
    hubs: Mutex<HashMap<WatchKey, Arc<Hub>>>,
    /// Maximum total size in bytes of the responses that are queued for one client.
    pub queue_bytes: usize,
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
    admission: Arc<ReadAdmission>,
    pump: AbortHandle,
    /// Counts the upstream watch against the memory budget of the stream that started it.
    _charge: grpc::Charge,
}

impl Drop for Group {
    fn drop(&mut self) {
        self.pump.abort();
    }
}

impl WatchProxy {
    /// Creates a watch proxy that opens upstream watches through `client`.
    pub fn new(
        client: Client,
        namespace: Option<Namespace>,
        queue_bytes: usize,
    ) -> Arc<WatchProxy> {
        Arc::new(WatchProxy { client, namespace, hubs: Mutex::default(), queue_bytes })
    }

    /// Starts `watchers` with one new watch on the cluster. Once that has caught up, it may be
    /// merged with others of the same range. They must have the same stream and next revision.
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
        drop(state);

        // No group has started if the watchers were canceled or their stream has failed.
        self.remove_if_empty(&hub);
    }

    fn start_group(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        state: &mut State,
        mut watchers: Vec<Watcher>,
    ) {
        // Do not restart a watcher that was canceled in the meantime.
        watchers.retain(|watcher| watcher.outbox.contains(watcher.id));
        let Some(first) = watchers.first() else { return };
        let charge = match first.outbox.account.charge(UPSTREAM_WATCH_BYTES) {
            Ok(charge) => charge,
            Err(status) => return first.outbox.fail(status),
        };

        let next_revision = first.next_revision;
        let is_synced = next_revision == 0;
        let admission = ReadAdmission::new(&first.outbox.owner, 0);

        state.last_group_id += 1;
        let group_id = state.last_group_id;

        let progress_request = Arc::new(Notify::new());
        let pump = Pump {
            watches: self.clone(),
            hub: hub.clone(),
            group_id,
            progress_request: progress_request.clone(),
            admission: admission.clone(),
        };
        let pump = tokio::spawn(pump.run(next_revision)).abort_handle();

        let group = Group {
            watchers,
            next_revision,
            created: false,
            is_synced,
            progress_request,
            admission,
            pump,
            _charge: charge,
        };
        state.groups.insert(group_id, group);
    }

    fn watch(&self, range: &WatchKey, start_revision: i64, admission: Arc<ReadAdmission>) -> Watch {
        let client = self.client.with_token(range.token.clone()).with_admission(admission);
        let client = if range.leader_required { client.with_leader_required() } else { client };

        let mut request = pb::WatchCreateRequest {
            key: range.key.clone(),
            range_end: range.end.clone(),
            start_revision,
            progress_notify: true,
            prev_kv: range.prev_kv,
            filters: range.filters.clone(),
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

    /// Sends a progress request on each upstream watch of `range` that feeds a watcher of `outbox`.
    pub fn request_progress(&self, range: &WatchKey, outbox: &Arc<Outbox>) {
        let Some(hub) = self.hubs.lock().get(range).cloned() else { return };

        let state = hub.state.lock();
        for group in state.groups.values() {
            if group.watchers.iter().any(|watcher| Arc::ptr_eq(&watcher.outbox, outbox)) {
                group.progress_request.notify_one();
            }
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

        // A member that was restored cancels a watch of a future revision right after creating it.
        // Merging would hide that from the client.
        let is_ahead = response.created && group.next_revision > response.revision() + 1;
        let was_merged = !is_ahead && state.coalesce(group_id);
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

        let Some(target) = self.groups.get_mut(&target_id) else { return true };
        target.watchers.extend(watchers);
        target.admission.share_with(&source.admission);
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
        let mut events = SharedEvents::new(response, &self.admission);
        let mut lagging = Vec::new();
        self.watchers.retain_mut(|watcher| {
            let result = if response.created {
                watcher.on_created(response, revision)
            } else if is_progress {
                watcher.on_progress(response, revision)
            } else {
                watcher.on_events(response, &mut events)
            };
            if let OfferResult::Full = result {
                lagging.push(watcher.clone());
            }
            matches!(result, OfferResult::Queued)
        });

        // A reopened watch keeps its reservation, which is for the response after `created`.
        if !response.created {
            let _ = self.admission.take();
        }

        // On keys without new events, only a progress response shows that the watch has caught up.
        if response.created && !self.is_synced {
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
        } else if let Some(last) = response.events.last().map(revision_of) {
            self.next_revision = self.next_revision.max(last + 1);
            // The header holds the store's current revision. If the last event has that revision,
            // the watch has no past events left to replay.
            self.is_synced |= last == revision;
            crate::grpc_proxy::metrics::events_coalesced(self.watchers.len().saturating_sub(1));
        }
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl Watcher {
    fn on_events(
        &mut self,
        response: &pb::WatchResponse,
        events: &mut SharedEvents,
    ) -> OfferResult {
        // The group may be behind this watcher, so skip the revisions that it does not need.
        let wanted = Selection {
            watch_id: self.id,
            first_revision: self.next_revision,
            filter: self.filter,
            takes_fragments: self.takes_fragments,
        };
        let fragments = events.select(&wanted, &self.outbox.owner);
        let last_revision = response.events.last().map_or(0, revision_of);
        let result = self.outbox.offer_all(self.id, last_revision, fragments);

        // A paused watcher resumes at the first event, because the revisions between that and its
        // previous event may have been compacted.
        let next_revision = match result {
            OfferResult::Queued => last_revision + 1,
            OfferResult::Full | OfferResult::Closed => {
                response.events.first().map_or(0, revision_of)
            }
        };
        self.next_revision = self.next_revision.max(next_revision);
        result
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

        let result = self.outbox.offer_created(reply, self.start_revision);
        if let OfferResult::Queued = result {
            self.created = true;
            if self.next_revision == 0 {
                self.next_revision = revision + 1;
            }
            self.outbox.creation_done.notify_one();
        }
        result
    }

    fn on_progress(&mut self, response: &pb::WatchResponse, revision: i64) -> OfferResult {
        // As on a member, a watch on a future revision reports progress only once that revision is
        // reached. A watcher may also be ahead of the group that it has joined.
        if self.start_revision > revision || self.next_revision > revision + 1 {
            return OfferResult::Queued;
        }
        self.next_revision = revision + 1;

        // Forward only periodic progress notifications, which carry a watch ID. A response to a
        // progress request has ID -1, and the client gets just one of those for its whole stream.
        if self.wants_progress && response.watch_id >= 0 {
            let reply = pb::WatchResponse {
                header: response.header,
                watch_id: self.id,
                ..Default::default()
            };
            match self.outbox.offer_all(self.id, revision, vec![reply.into()]) {
                OfferResult::Queued => {}
                refused => return refused,
            }
        }

        self.outbox.record_progress(self.id, response.header.unwrap_or_default());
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
        if !self.created {
            self.outbox.creation_done.notify_one();
        }
    }
}

/// The task that reads one watch on the cluster and delivers its responses to the client watchers
/// that share it, until none is left.
struct Pump {
    watches: Arc<WatchProxy>,
    hub: Arc<Hub>,
    group_id: u64,
    progress_request: Arc<Notify>,
    admission: Arc<ReadAdmission>,
}

impl Pump {
    async fn run(self, mut start_revision: i64) {
        while let Err(error) = self.deliver_from(start_revision).await {
            if !self.admission.was_refused() {
                self.watches.fail(&self.hub, self.group_id, error);
                break;
            }

            let Some(next_revision) = self.pause() else { break };
            if let Err(error) = self.admission.wait_for_memory().await {
                self.watches.fail(&self.hub, self.group_id, error);
                break;
            }
            start_revision = next_revision;
        }

        self.watches.remove_if_empty(&self.hub);
    }

    /// Opens an upstream watch, and delivers its responses until it fails or is no longer needed.
    async fn deliver_from(&self, start_revision: i64) -> Result<(), Error> {
        let mut watch = self.watches.watch(&self.hub.range, start_revision, self.admission.clone());
        loop {
            let response = tokio::select! {
                response = watch.message() => response?,
                () = self.progress_request.notified() => {
                    watch.request_progress();
                    continue;
                }
            };

            let Some(response) = response else { return Ok(()) };
            let is_needed = self.watches.deliver(&self.hub, self.group_id, response);
            if !is_needed {
                return Ok(());
            }
        }
    }

    /// Marks the group as behind, so that no watcher is merged into it while it waits. Returns its
    /// next revision, or `None` if it has been removed.
    fn pause(&self) -> Option<i64> {
        let mut state = self.hub.state.lock();
        let group = state.groups.get_mut(&self.group_id)?;
        group.is_synced = false;
        let _ = group.admission.take();
        Some(group.next_revision)
    }
}
