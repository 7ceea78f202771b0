//! Watch simulation: runs the production [`Feed`] and [`WatchService`] with a small queue.
//! Simulated clients read their streams at different speeds, reconnect when a stream ends, and
//! check every response.

use crate::model::{Auth, Model};
use crate::ops::{self, Generator};
use crate::rng::Rng;
use crate::watchers::{Spec, Watcher};
use api::pb::etcdserverpb as pb;
use api::{ClusterId, MemberId};
use bytes::Bytes;
use member::Principal;
use member::watch::{Effects, Feed, Input, StreamRequest, Update, WatchService};
use pb::watch_request::RequestUnion;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use store::watch::{Config, Effect, HistoryJob, HistoryResult, StreamId};
use store::{Applied, Change};

/// Number of slots in a watch stream's outbox, the queue of responses that its client has not read
/// yet. Smaller than in production, so that a short run can fill it.
pub const OUTBOX_MAX: usize = 128;
/// Capacity of a stream's response channel. As in the runtime, it has spare slots beyond
/// `OUTBOX_MAX` for responses to client requests.
const CHANNEL_CAPACITY: usize = OUTBOX_MAX + 64;
/// Maximum interval between clock ticks of the watch hub in the final, fault-free phase of a run,
/// in milliseconds. A periodic progress notification may be this late.
const MAX_TICK_INTERVAL_MS: u64 = 2000;
/// Maximum number of watchers per client.
const WATCHERS_MAX: usize = 6;
/// The watch ID in a response that concerns no single watcher.
const NO_WATCH_ID: i64 = -1;

/// The model's permission check for a watch create request, and the auth state when the watch hub
/// handled the request.
struct Authorization {
    expected: Result<(), api::Error>,
    auth: Rc<Auth>,
}

/// The applied state that a member currently serves reads from, with the matching reference model.
pub struct PublishedState {
    pub applied: Arc<Applied>,
    /// The model of `applied`, or `None` in simulations without auth.
    pub model: Option<Rc<Model>>,
}

impl PublishedState {
    fn authorize(&self, principal: &Principal, request: &pb::WatchCreateRequest) -> Authorization {
        match &self.model {
            Some(model) => Authorization {
                expected: model.check_watch(principal, request),
                auth: model.auth.clone(),
            },
            None => Authorization { expected: Ok(()), auth: Rc::default() },
        }
    }
}

/// A simulated client with one watch stream.
pub struct Client {
    stream: StreamId,
    principal: Principal,
    /// Requests in flight to the hub.
    requests: VecDeque<Input<()>>,
    /// Responses in flight to the client. Each slot holds one response or one burst of responses.
    responses: VecDeque<Vec<pb::WatchResponse>>,
    /// Number of responses in each batch sent to the client for which the watch hub has not yet
    /// received flow-control credit.
    outstanding: VecDeque<usize>,
    /// Create requests that await a response, in the order sent, each with the member's published
    /// revision at that time.
    creating: VecDeque<(Spec, i64)>,
    /// Authorization results for the pending create requests that have reached the hub.
    permissions: VecDeque<Authorization>,
    watchers: BTreeMap<i64, Watcher>,
    /// Watch IDs with a cancel request that awaits a response.
    canceling: Vec<i64>,
    /// State of the watch progress request that `Streams::drain` sends at the end of a run: `None`
    /// if not sent, otherwise whether the response has arrived.
    progress: Option<bool>,
    /// IDs of watchers that the server canceled because of a compaction. They cannot be reused
    /// until the client also cancels them.
    ended: BTreeSet<i64>,
    /// The client reads its responses with probability `1 / slowness` at each opportunity.
    slowness: u64,
}

/// A predicate that tests whether a create request uses a particular watch option.
type UsesOption = fn(&pb::WatchCreateRequest) -> bool;

/// The watch options that are counted in reports, with their labels.
pub const WATCH_OPTIONS: [(&str, UsesOption); 5] = [
    ("watches with filters", |r| !r.filters.is_empty()),
    ("watches with previous values", |r| r.prev_kv),
    ("watches with progress", |r| r.progress_notify),
    ("watches with fragments", |r| r.fragment),
    ("watches from a revision", |r| r.start_revision != 0),
];

/// One member's watch hub and its simulated clients.
pub struct Streams {
    service: WatchService<()>,
    feed: Feed,
    subscribed: bool,
    /// The member's published revision. Writes up to it may have returned to their clients.
    revision: i64,
    /// Changes that are already visible to readers but not yet sent to the watch hub. Holding them
    /// here lets watch requests reach the hub first.
    unsent: Option<Update>,
    /// Set when the hub sent an event that the model does not allow its client to read.
    leak: Option<String>,
    inbox: VecDeque<Input<()>>,
    /// Capacity of the hub's inbox. When it is full, published changes are dropped and the hub must
    /// catch up from history.
    capacity: usize,
    job: Option<HistoryJob>,
    clients: Vec<Client>,
    next_stream: u64,
    progress_interval_ms: u64,
    /// Number of slots in each stream's response queue that are reported to the watch hub as
    /// occupied even after the client has read them. This simulates a queue smaller than
    /// `OUTBOX_MAX` until [`Streams::drain`].
    withheld: usize,
    pub delivered: u64,
    /// Number of response fragments received.
    pub fragments: u64,
    /// Number of progress notifications received.
    pub progress_notifications: u64,
    /// Number of times a batch of events took the last free slot of a stream's response queue.
    pub full_outboxes: u64,
    /// Number of watches created with each option in [`WATCH_OPTIONS`].
    pub option_counts: [u64; WATCH_OPTIONS.len()],
    pub gaps: u64,
    pub compacted: u64,
    pub forbidden: u64,
}

pub fn new_service(applied: &Applied, progress_interval_ms: u64) -> WatchService<()> {
    let header = applied.header();
    WatchService::new(Config {
        member_id: MemberId(header.member_id),
        cluster_id: ClusterId(header.cluster_id),
        revision: applied.revision(),
        term: applied.term(),
        max_request_bytes: 1 << 10,
        progress_interval_ms,
        outbox_max: OUTBOX_MAX,
    })
}

impl Streams {
    /// Returns the total number of watchers over all clients.
    pub fn watchers(&self) -> u64 {
        self.clients.iter().map(Client::watchers).sum()
    }

    /// Creates a watch hub and connects `clients` clients. `outbox`, at most [`OUTBOX_MAX`], is the
    /// number of response batches that a client may leave unread before its watchers fall behind.
    pub fn new(rng: &mut Rng, clients: u64, outbox: usize, applied: &Applied) -> Streams {
        let progress_interval_ms = 300 + rng.below(2000);
        let mut streams = Streams {
            service: new_service(applied, progress_interval_ms),
            feed: Feed::default(),
            subscribed: false,
            revision: applied.revision().0,
            unsent: None,
            leak: None,
            inbox: VecDeque::new(),
            capacity: 2 + rng.below(20) as usize,
            job: None,
            clients: Vec::new(),
            next_stream: 0,
            progress_interval_ms,
            withheld: OUTBOX_MAX - outbox,
            delivered: 0,
            fragments: 0,
            progress_notifications: 0,
            full_outboxes: 0,
            option_counts: [0; WATCH_OPTIONS.len()],
            gaps: 0,
            compacted: 0,
            forbidden: 0,
        };

        for _ in 0..clients {
            let slowness = [1, 1, 2, 30][rng.below(4) as usize];
            streams.clients.push(Client {
                stream: StreamId(0),
                principal: ops::root(),
                requests: VecDeque::new(),
                responses: VecDeque::new(),
                outstanding: VecDeque::new(),
                creating: VecDeque::new(),
                permissions: VecDeque::new(),
                watchers: BTreeMap::new(),
                canceling: Vec::new(),
                progress: None,
                ended: BTreeSet::new(),
                slowness,
            });
        }

        for client_index in 0..streams.clients.len() {
            streams.connect(client_index);
        }

        streams
    }

    /// Creates a new hub after a member restart and reconnects every client.
    pub fn restart(&mut self, applied: &Applied) {
        self.service = new_service(applied, self.progress_interval_ms);
        self.feed = Feed::default();
        self.subscribed = false;
        self.revision = applied.revision().0;

        self.inbox.clear();
        self.unsent = None;
        self.job = None;

        for client_index in 0..self.clients.len() {
            self.connect(client_index);
        }
    }

    /// Opens a new stream for the client and resumes its watchers from their next revision.
    fn connect(&mut self, client_index: usize) {
        self.next_stream += 1;
        let stream = StreamId(self.next_stream);

        // Discard the state of the previous stream.
        let client = &mut self.clients[client_index];
        client.stream = stream;
        client.requests.clear();
        client.responses.clear();
        client.outstanding.clear();
        client.ended.clear();
        client.canceling.clear();
        client.progress = None;
        client.permissions.clear();

        client.requests.push_back(Input::Open(stream));

        // Recreate the established watchers, then repeat the create requests without a response.
        let creating = std::mem::take(&mut client.creating);
        let watchers = std::mem::take(&mut client.watchers);
        let lost = creating.into_iter().map(|(spec, _)| spec);
        let resumed = watchers.into_values().map(|watcher| {
            let request =
                pb::WatchCreateRequest { start_revision: watcher.cursor, ..watcher.spec.request };
            Spec { request }
        });

        let specs: Vec<Spec> = resumed.chain(lost).collect();
        for mut spec in specs {
            spec.request.watch_id = 0;
            self.create(client_index, spec);
        }
    }

    fn create(&mut self, client_index: usize, spec: Spec) {
        self.request(client_index, RequestUnion::CreateRequest(spec.request.clone()));
        self.clients[client_index].creating.push_back((spec, self.revision));
    }

    fn request(&mut self, client_index: usize, union: RequestUnion) {
        let client = &mut self.clients[client_index];
        let request = StreamRequest {
            stream: client.stream,
            principal: client.principal.clone(),
            request: pb::WatchRequest { request_union: Some(union) },
            admitted: Ok(()),
            permit: (),
        };
        client.requests.push_back(Input::Request(Box::new(request)));
    }

    /// Disconnects a random client and returns it with its watchers, so that it can move to another
    /// member.
    pub fn detach_client(&mut self, rng: &mut Rng) -> Option<Client> {
        if self.clients.is_empty() {
            return None;
        }

        let position = rng.below(self.clients.len() as u64) as usize;
        let client = self.clients.swap_remove(position);
        self.inbox.push_back(Input::Close(client.stream));
        Some(client)
    }

    /// Connects a client that moved from another member, and resumes its watchers.
    pub fn attach_client(&mut self, client: Client) {
        self.clients.push(client);
        self.connect(self.clients.len() - 1);
    }

    // ---- Input from the applier ----

    /// Records that the member has made `applied` visible to readers. Its `changes` are sent to the
    /// watch hub later, so that watch requests can overtake them.
    pub fn publish(&mut self, applied: &Applied, changes: Vec<Change>) {
        self.send_update();

        self.revision = applied.revision().0;
        self.unsent = Some(Update::new(applied, changes));
    }

    /// Makes the hub catch up from history if it has missed published changes.
    pub fn report_gap(&mut self, applied: &Applied) {
        if self.feed.has_gap() {
            self.send_update();
        }

        if let Some(update) = self.feed.take_gap(applied) {
            self.try_send(update);
        }
    }

    /// Records that a database snapshot replaced the member's state. The hub must catch up, because
    /// the skipped changes were never published.
    pub fn on_state_replaced(&mut self, applied: &Applied) {
        self.send_update();
        self.revision = applied.revision().0;
        self.feed.mark_gap();
    }

    fn send_update(&mut self) {
        let Some(update) = self.unsent.take() else { return };
        let Some(update) = self.feed.publish(self.subscribed, update) else { return };

        self.try_send(update);
        self.gaps += u64::from(self.feed.has_gap());
    }

    fn try_send(&mut self, update: Update) {
        if self.inbox.len() < self.capacity {
            self.inbox.push_back(Input::Update(update));
        } else {
            self.feed.mark_gap();
        }
    }

    // ---- Watch hub thread ----

    /// Lets the hub handle up to `n` inputs, then returns flow-control credit to it and ticks its
    /// clock. If `n` is even, the hub runs before the applier has queued its latest update.
    pub fn pump(&mut self, n: usize, now_ms: u64, state: &PublishedState) {
        if !n.is_multiple_of(2) {
            self.send_update();
        }

        // Requests that do not fit in the inbox stay in flight.
        for client in &mut self.clients {
            while self.inbox.len() < self.capacity
                && let Some(input) = client.requests.pop_front()
            {
                self.inbox.push_back(input);
            }
        }

        for input in self.prepare_batch(n, &state.applied) {
            self.step(now_ms, state, input);
        }

        // Return credit for the batches that clients have read, except for the withheld slots.
        for client_index in 0..self.clients.len() {
            let client = &mut self.clients[client_index];
            let occupied_slots = client.responses.len() + self.withheld;
            let freed_slots = client.outstanding.len().saturating_sub(occupied_slots);
            let credit = client.outstanding.drain(..freed_slots).sum();

            if credit > 0 {
                let stream = client.stream;
                self.step(now_ms, state, Input::Credit { stream, n: credit });
            }
        }

        // In runs with small outboxes, memory is short for two of every sixteen seconds.
        let is_short = now_ms / 2000 % 8 == 3 && self.withheld > 0;
        self.step(now_ms, state, Input::BacklogLimit(is_short.then_some(256)));

        self.step(now_ms, state, Input::Tick);
        self.send_update();
    }

    /// Takes up to `n` inputs, and loads the previous values that watchers need for them.
    fn prepare_batch(&mut self, n: usize, applied: &Applied) -> Vec<Input<()>> {
        let mut inputs: Vec<_> = self.inbox.drain(..n.min(self.inbox.len())).collect();

        let mut values = store::watch::PrevValues::default();
        for input in &mut inputs {
            let Input::Update(update) = input else { continue };
            values.request(self.service.hub(), update.changes_mut(), applied);

            for value in values.take_missing() {
                // After a disk fault, the history read that replaces this one stops the member.
                if let Ok(prev) = value.read(applied) {
                    values.insert(value, prev);
                }
            }
            values.fill(update.changes_mut());
        }
        inputs
    }

    fn step(&mut self, now_ms: u64, state: &PublishedState, input: Input<()>) {
        let mut effects = Effects::default();
        self.service.step(now_ms, &state.applied, input, &mut effects);

        if let Some(subscribe) = effects.subscribe {
            self.subscribed = subscribe;
        }

        let revoked = effects.revoked.into_iter().map(|(stream, _)| stream);
        for stream in revoked.chain(effects.evicted) {
            if let Some(client_index) =
                self.clients.iter().position(|client| client.stream == stream)
            {
                self.disconnect(client_index);
            }
        }

        for effect in effects.hub {
            match effect {
                Effect::Send { stream, response } => self.send(stream, vec![response], state),
                Effect::SendBurst { stream, burst } => {
                    let client = self.clients.iter().find(|client| client.stream == stream);
                    let slots = client.map_or(0, |client| client.outstanding.len());
                    assert!(slots < OUTBOX_MAX, "the hub sent events to a full outbox");

                    self.full_outboxes += u64::from(slots + 1 == OUTBOX_MAX);
                    self.send(stream, burst.responses().collect(), state);
                }
                Effect::ReadHistory { job } => {
                    assert!(
                        self.job.is_none(),
                        "the hub must request only one history read at a time"
                    );
                    self.job = Some(job);
                }
            }
        }
    }

    fn send(
        &mut self,
        stream: StreamId,
        responses: Vec<pb::WatchResponse>,
        state: &PublishedState,
    ) {
        let Some(client_index) = self.clients.iter().position(|c| c.stream == stream) else {
            return;
        };
        let client = &mut self.clients[client_index];

        // Authorize the create request now, because the auth state may change before the client
        // reads the response.
        if responses.iter().any(|response| response.created)
            && let Some((spec, _)) = client.creating.get(client.permissions.len())
        {
            client.permissions.push_back(state.authorize(&client.principal, &spec.request));
        }

        // No event may carry a key that the client is no longer allowed to read.
        let principal = client.principal.without_auth_revision();
        let events = responses.iter().flat_map(|response| &response.events);
        for kv in events.filter_map(|event| event.kv.as_ref()) {
            let request = pb::WatchCreateRequest { key: kv.key.clone(), ..Default::default() };
            if let Err(e) = state.authorize(&principal, &request).expected {
                self.leak = Some(format!(
                    "watch stream {}: {kv:?} was sent after a revocation ({e})",
                    stream.0
                ));
            }
        }

        if client.responses.len() >= CHANNEL_CAPACITY {
            return self.disconnect(client_index);
        }

        client.outstanding.push_back(responses.len());
        client.responses.push_back(responses);
    }

    /// Closes the client's stream without a final response, and reconnects the client.
    fn disconnect(&mut self, client_index: usize) {
        // `Close` is queued for the watch hub like any input, but even if the inbox is full,
        // because the production runtime would wait for a free slot instead of dropping it.
        self.inbox.push_back(Input::Close(self.clients[client_index].stream));
        self.connect(client_index);
    }

    /// Takes the hub's pending history read, which the caller must run on the latest state.
    pub fn take_job(&mut self) -> Option<HistoryJob> {
        self.job.take()
    }

    pub fn history(&mut self, result: HistoryResult) {
        self.inbox.push_back(Input::History(result));
    }

    // ---- Clients ----

    /// Makes a random client create a watch, cancel one, request progress, or reconnect.
    pub fn act(&mut self, generator: &mut Generator<'_>) {
        if self.clients.is_empty() {
            return;
        }

        let client_index = generator.rng.below(self.clients.len() as u64) as usize;
        let client = &self.clients[client_index];

        match generator.rng.below(20) {
            0..=9 if client.watchers.len() + client.creating.len() < WATCHERS_MAX => {
                let spec = random_spec(generator);
                self.create(client_index, spec);
            }
            0..=12 => self
                .request(client_index, RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
            13..=18 => {
                // The extra ID exercises the cancellation of an unknown watcher.
                let ids: Vec<i64> =
                    client.watchers.keys().chain(&client.ended).copied().chain([99]).collect();
                let watch_id = ids[generator.rng.below(ids.len() as u64) as usize];

                self.clients[client_index].canceling.push(watch_id);
                self.request(
                    client_index,
                    RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }),
                );
            }
            _ => {
                if generator.auth {
                    self.clients[client_index].principal = generator.principal();
                }
                self.disconnect(client_index);
            }
        }
    }

    /// Gives each client a chance, depending on its speed, to read and check its pending responses.
    pub fn read(&mut self, rng: &mut Rng, model: &Model) -> Result<(), String> {
        for client_index in 0..self.clients.len() {
            if rng.one_in(self.clients[client_index].slowness) {
                self.read_all(client_index, model)?;
            }
        }

        Ok(())
    }

    fn read_all(&mut self, client_index: usize, model: &Model) -> Result<(), String> {
        if let Some(leak) = self.leak.take() {
            return Err(leak);
        }

        let batches = std::mem::take(&mut self.clients[client_index].responses);
        for response in batches.into_iter().flatten() {
            let stream = self.clients[client_index].stream;
            self.handle_response(client_index, response, model)
                .map_err(|e| format!("watch stream {}: {e}", stream.0))?;
        }

        Ok(())
    }

    fn handle_response(
        &mut self,
        client_index: usize,
        response: pb::WatchResponse,
        model: &Model,
    ) -> Result<(), String> {
        if response.created {
            self.count_creation(client_index, &response);
            return self.clients[client_index].created(response, model);
        }

        if response.canceled {
            return self.canceled(client_index, &response, model);
        }

        self.delivered += response.events.len() as u64;
        self.progress_notifications += u64::from(response.events.is_empty());
        self.fragments += u64::from(response.fragment);

        // A response without events is a progress notification.
        let client = &mut self.clients[client_index];
        let id = response.watch_id;
        let revision = response.header.as_ref().map_or(0, |h| h.revision);
        match client.watchers.get_mut(&id) {
            Some(watcher) if response.events.is_empty() => {
                watcher.notified();
                watcher.progress(revision, model)
            }
            Some(watcher) => watcher.deliver(response, model),
            // The response to a progress request applies to every watcher of the stream.
            None if id == NO_WATCH_ID && response.events.is_empty() => {
                if let Some(has_arrived) = &mut client.progress {
                    *has_arrived = true;
                }
                for watcher in client.watchers.values_mut() {
                    watcher.progress(revision, model)?;
                }
                Ok(())
            }
            None => Err(format!("{response:?} for an unknown watcher")),
        }
    }

    /// Updates the statistics for the `response` to the client's oldest create request.
    fn count_creation(&mut self, client_index: usize, response: &pb::WatchResponse) {
        let client = &self.clients[client_index];
        self.forbidden += u64::from(client.is_forbidden());

        if !response.canceled
            && let Some((spec, _)) = client.creating.front()
        {
            for (count, (_, uses_option)) in self.option_counts.iter_mut().zip(WATCH_OPTIONS) {
                *count += u64::from(uses_option(&spec.request));
            }
        }
    }

    /// Checks a cancellation. If the client did not request it, recreates the watcher.
    fn canceled(
        &mut self,
        client_index: usize,
        response: &pb::WatchResponse,
        model: &Model,
    ) -> Result<(), String> {
        let client = &mut self.clients[client_index];
        let id = response.watch_id;

        // The server cancels a watcher on its own only for a compaction.
        let start_revision = response.compact_revision;
        if start_revision == 0 {
            return client.confirm_cancel(response);
        }

        let watcher =
            client.watchers.remove(&id).ok_or(format!("{response:?} for an unknown watcher"))?;
        watcher.compacted(response, model)?;
        client.ended.insert(id);

        // Do not count watchers whose start revision was already compacted at their creation.
        self.compacted += u64::from(start_revision > watcher.compacted_at_creation);

        let request =
            pb::WatchCreateRequest { start_revision, watch_id: 0, ..watcher.spec.request };
        self.create(client_index, Spec { request });
        Ok(())
    }

    /// Runs the hub and lets all clients read until no responses remain. Returns true if no work or
    /// progress notification is outstanding.
    pub fn drain(
        &mut self,
        model: &Model,
        now_ms: u64,
        state: &PublishedState,
    ) -> Result<bool, String> {
        self.withheld = 0;
        for client_index in 0..self.clients.len() {
            self.request_progress(client_index, model);
        }

        // Loop because the watch hub learns only in the next `pump` that clients have read their
        // responses, and may then send more (found by seed 13079).
        loop {
            self.pump(usize::MAX, now_ms, state);
            for client_index in 0..self.clients.len() {
                self.read_all(client_index, model)?;
            }
            if self.clients.iter().all(|client| client.outstanding.is_empty()) {
                break;
            }
        }

        // A watcher that is catching up gets no periodic notification, so it has no deadline.
        let is_hub_idle = self.inbox.is_empty() && self.job.is_none() && !self.feed.has_gap();
        let all_notified = is_hub_idle && self.idle_watchers_notified(model, now_ms)?;

        let is_client_idle = |client: &Client| {
            let awaits_progress = client.progress == Some(false) && client.expects_progress(model);
            client.requests.is_empty()
                && client.responses.is_empty()
                && client.creating.is_empty()
                && !awaits_progress
        };

        Ok(all_notified && self.clients.iter().all(is_client_idle))
    }

    /// Sends a progress request unless the client already got a response. It may need repeating,
    /// because the hub responds only when all of the stream's watchers have started and are synced.
    fn request_progress(&mut self, client_index: usize, model: &Model) {
        let client = &mut self.clients[client_index];
        if client.progress != Some(true) && client.expects_progress(model) {
            client.progress = Some(false);
            self.request(client_index, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        }
    }

    /// Returns whether every idle watcher with `progress_notify` has received a periodic
    /// notification. Allows two intervals, because events may have suppressed the first
    /// notification.
    fn idle_watchers_notified(&mut self, model: &Model, now_ms: u64) -> Result<bool, String> {
        let jitter_ms = self.progress_interval_ms / 10;
        let within_ms = 2 * (self.progress_interval_ms + jitter_ms + MAX_TICK_INTERVAL_MS);

        let mut all_notified = true;
        for client in &mut self.clients {
            for (id, watcher) in &mut client.watchers {
                let is_waiting = watcher
                    .awaits_progress(model, now_ms, within_ms)
                    .map_err(|e| format!("watcher {id} of stream {}: {e}", client.stream.0))?;
                all_notified &= !is_waiting;
            }
        }

        Ok(all_notified)
    }

    pub fn check_all_delivered(&self, model: &Model) -> Result<(), String> {
        for client in &self.clients {
            for (id, watcher) in &client.watchers {
                if let Some(revision) = watcher.first_undelivered(model, model.revision) {
                    let stream = client.stream.0;
                    return Err(format!(
                        "watcher {id} of stream {stream} never received revision {revision}"
                    ));
                }
            }
        }

        Ok(())
    }
}

impl Client {
    /// Returns the number of watchers of this client.
    pub fn watchers(&self) -> u64 {
        self.watchers.len() as u64
    }

    /// Returns whether a progress request can get a response: the client has watchers, and none
    /// starts at a future revision.
    fn expects_progress(&self, model: &Model) -> bool {
        !self.watchers.is_empty()
            && self.watchers.values().all(|watcher| watcher.has_started(model))
    }

    /// Returns whether the model denies permission for the oldest pending create request.
    fn is_forbidden(&self) -> bool {
        self.permissions.front().is_some_and(|permission| permission.expected.is_err())
    }

    /// Checks the `response` to a cancel request, and forgets the watcher.
    fn confirm_cancel(&mut self, response: &pb::WatchResponse) -> Result<(), String> {
        let id = response.watch_id;
        let position = self.canceling.iter().position(|pending| *pending == id);
        let position = position.ok_or(format!("unrequested cancellation: {response:?}"))?;
        self.canceling.remove(position);

        let was_active = self.watchers.remove(&id).is_some();
        if was_active {
            return Ok(());
        }

        // The server may already have canceled this watcher.
        let had_ended = self.ended.remove(&id);
        if had_ended {
            return Ok(());
        }

        Err(format!("{response:?} for an unknown watcher"))
    }

    /// Checks the `response` to the oldest create request, and adds the watcher if it was accepted.
    fn created(&mut self, response: pb::WatchResponse, model: &Model) -> Result<(), String> {
        let Some((spec, published)) = self.creating.pop_front() else {
            return Err(format!("unrequested create response: {response:?}"));
        };
        let Some(permission) = self.permissions.pop_front() else {
            return Err(format!("{response:?} arrived before the request was authorized"));
        };

        // A refusal has a reason and no watch ID. An acceptance has an ID that is not in use.
        let id = response.watch_id;
        let is_id_taken = |id| self.watchers.contains_key(&id) || self.ended.contains(&id);
        let must_refuse = permission.expected.is_err() || spec.is_refused(is_id_taken);
        let is_expected = if response.canceled {
            must_refuse && id == NO_WATCH_ID && !response.cancel_reason.is_empty()
        } else {
            !must_refuse && !self.watchers.contains_key(&id)
        };
        if !is_expected {
            return Err(format!(
                "unexpected response to {spec:?}: {response:?} (rejection expected: {must_refuse})"
            ));
        }

        if response.canceled {
            return Ok(());
        }

        // `Watcher` rejects events up to the header's revision, so this ensures that a watch
        // created after a Put returned never receives that Put's event.
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if spec.request.start_revision == 0 && revision < published {
            return Err(format!(
                "a watch requested after revision {published} starts at revision {}",
                revision + 1
            ));
        }

        if spec.request.watch_id != 0 && spec.request.watch_id != id {
            return Err(format!("{spec:?} was assigned the wrong watch ID {id}"));
        }

        let name = ops::user_name(&self.principal).to_owned();
        let watcher = Watcher::created(spec, &response, model, (name, permission.auth))?;
        self.watchers.insert(id, watcher);
        Ok(())
    }
}

/// Generates a watch request, which may be invalid or start at a compacted revision.
pub fn random_spec(generator: &mut Generator<'_>) -> Spec {
    use pb::watch_create_request::FilterType;

    let (key, range_end) = generator.span();
    let mut request = pb::WatchCreateRequest {
        key,
        range_end,
        prev_kv: generator.rng.one_in(3),
        progress_notify: generator.rng.one_in(2),
        fragment: generator.rng.one_in(4),
        watch_id: if generator.rng.one_in(6) { 1 + generator.rng.below(5) as i64 } else { 0 },
        ..pb::WatchCreateRequest::default()
    };

    // Half of the watchers watch all keys.
    if generator.rng.one_in(2) {
        request.key = Bytes::new();
        request.range_end = Bytes::from_static(&[0]);
    }

    request.filters = match generator.rng.below(8) {
        0 => vec![FilterType::Noput as i32],
        1 => vec![FilterType::Nodelete as i32],
        _ => Vec::new(),
    };

    // Start at the next revision, in the past, in the future, or near the compact revision.
    let current = generator.model.revision;
    request.start_revision = match generator.rng.below(10) {
        0..=3 => 0,
        4..=7 => (current - generator.rng.below(60) as i64).max(1),
        8 => current + 1 + generator.rng.below(6) as i64,
        _ => (generator.model.compacted - generator.rng.below(3) as i64).max(-1),
    };

    Spec { request }
}
