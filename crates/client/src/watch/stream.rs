//! The task that keeps a gRPC stream open for the watches that share it.

use super::watchers::{ALL_WATCHES, Key, Watchers};
use crate::call::{Call, Method, Route, Stream};
use crate::client::Client;
use crate::dial::Connection;
use crate::error::Error;
use crate::methods::Rpc as _;
use api::pb::etcdserverpb as pb;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tonic::Code;

const METHOD: Method = Method { path: "/etcdserverpb.Watch/Watch", repeatable: true };
/// Delay before reopening a broken stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Age of a stream at which its member is first probed. Streams for a short wait need no probe.
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// Delay before an unanswered progress request is repeated. It doubles up to the maximum.
const PROGRESS_DELAY_MIN: Duration = Duration::from_millis(100);
const PROGRESS_DELAY_MAX: Duration = Duration::from_secs(3);
/// Interval between checkpoints. It doubles up to the maximum while they get no response, because
/// Go's gRPC proxy logs an error for each one.
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_secs(5);
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Time for which a stream that is about to be replaced waits for a progress notification.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which watches wait for an unhealthy member, if a compaction keeps them from moving.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for finding out whether there was such a compaction.
const HISTORY_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum age of a connection that is replaced because its member has no leader.
const REDIAL_AFTER: Duration = Duration::from_secs(1);

/// What watches must have in common to share a stream.
#[derive(PartialEq, Eq, Hash)]
struct Identity {
    credentials: Credentials,
    require_leader: bool,
}

#[derive(PartialEq, Eq, Hash)]
enum Credentials {
    /// The configured user, whose token changes with each login.
    Password,
    Token(Option<String>),
}

impl Identity {
    fn of(client: &Client) -> Identity {
        let credentials = match client.token_source.user {
            Some(_) => Credentials::Password,
            None => Credentials::Token(client.token_source.token()),
        };
        Identity { credentials, require_leader: client.require_leader }
    }
}

/// The shared watch streams of a connection pool.
#[derive(Default)]
pub(crate) struct SharedStreams(Mutex<HashMap<Identity, Weak<Task>>>);

impl SharedStreams {
    fn get_or_spawn(&self, client: &Client) -> Arc<Task> {
        let identity = Identity::of(client);
        let mut tasks = self.0.lock();

        let running = tasks.get(&identity).and_then(Weak::upgrade);
        if let Some(task) = running.filter(|task| !task.shared.watchers.lock().has_failed()) {
            return task;
        }

        let task = Task::spawn(client);
        tasks.retain(|_, task| task.strong_count() > 0);
        tasks.insert(identity, Arc::downgrade(&task));
        task
    }
}

/// What the task of a stream shares with its watches.
struct Shared {
    watchers: Mutex<Watchers>,
    /// Notified when a watch is polled and has no unread response.
    reader_waits: Notify,
    progress_requested: Notify,
}

/// A handle to the task of a stream. Dropping it closes the stream.
struct Task {
    shared: Arc<Shared>,
    handle: AbortHandle,
}

impl Task {
    fn spawn(client: &Client) -> Arc<Task> {
        let shared = Arc::new(Shared {
            watchers: Mutex::new(Watchers::new(client.pool.config().watch_buffer_bytes)),
            reader_waits: Notify::new(),
            progress_requested: Notify::new(),
        });
        let driver = Driver { client: client.without_deadline(), shared: shared.clone() };
        let handle = tokio::spawn(driver.run()).abort_handle();
        Arc::new(Task { shared, handle })
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// A watch's place on a stream. Dropping it cancels the watch.
pub(super) struct Subscription {
    task: Arc<Task>,
    key: Key,
}

impl Subscription {
    pub fn new(client: &Client, request: &pb::WatchCreateRequest) -> Subscription {
        // An admission accounts for the messages of one watch, so that watch needs its own stream.
        let task = match client.admission {
            Some(_) => Task::spawn(client),
            None => client.pool.watch_streams.get_or_spawn(client),
        };

        let key = task.shared.watchers.lock().add(request.clone());
        Subscription { task, key }
    }

    pub fn poll(&self, cx: &mut Context<'_>) -> Poll<Result<pb::WatchResponse, Error>> {
        let shared = &self.task.shared;
        let polled = shared.watchers.lock().poll(self.key, cx);
        if polled.is_pending() {
            shared.reader_waits.notify_one();
        }
        polled
    }

    /// Returns the first revision that has not been received, or 0 if there is none yet.
    pub fn next_revision(&self) -> i64 {
        self.task.shared.watchers.lock().next_revision(self.key)
    }

    pub fn request_progress(&self) {
        self.task.shared.watchers.lock().request_progress(self.key);
        self.task.shared.progress_requested.notify_one();
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.shared.watchers.lock().remove(self.key);
    }
}

struct Driver {
    client: Client,
    shared: Arc<Shared>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        let error = Error::WatchCanceled("the watch's runtime has shut down".into());
        self.shared.watchers.lock().fail(error);
    }
}

/// Why a stream has ended, if a new one can continue.
enum Interruption {
    Disconnected,
    StaleToken,
}

impl Driver {
    async fn run(self) {
        let error = tokio::select! {
            error = self.stay_connected() => error,
            never = self.repeat_progress_requests() => match never {},
            never = self.checkpoint_periodically() => match never {},
        };
        self.shared.watchers.lock().fail(error);
    }

    /// Opens one stream after another. Returns the error after which none can succeed.
    async fn stay_connected(&self) -> Error {
        loop {
            let logins = self.client.token_source.logins();
            match self.run_stream().await {
                Ok(Interruption::Disconnected) => {}
                Ok(Interruption::StaleToken) => match self.client.refresh_token(logins).await {
                    Err(error) if !error.is_transient() => return error,
                    _ => {}
                },
                Err(error) if self.is_transient(&error) => {}
                Err(error) => return error,
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    fn is_transient(&self, error: &Error) -> bool {
        if error.is(&api::Error::NoLeader) {
            return !self.client.require_leader;
        }

        matches!(error.code(), Some(Code::Unavailable | Code::Internal))
            || self.client.can_avoid_learner(error)
    }

    async fn run_stream(&self) -> Result<Interruption, Error> {
        let client = &self.client;
        let route = client.route().await?;

        let result = tokio::select! {
            result = self.receive(&route) => result,
            () = self.until_worth_moving(&route.conn) => Ok(Interruption::Disconnected),
        };
        self.shared.watchers.lock().disconnect();

        // Behind a load balancer, a new connection can reach another member.
        let lacks_leader = result.as_ref().is_err_and(|e| e.is(&api::Error::NoLeader));
        if lacks_leader && client.pool.len() == 1 && route.conn.opened_at.elapsed() > REDIAL_AFTER {
            route.conn.mark_lost();
        }

        match result {
            Err(e) if client.redirect(&route, &e) => Ok(Interruption::Disconnected),
            Err(e) if client.token_source.should_refresh(&e) => Ok(Interruption::StaleToken),
            result => result,
        }
    }

    /// Completes once another member would serve the watches better than the one behind `conn`.
    async fn until_worth_moving(&self, conn: &Arc<Connection>) {
        let mut health = conn.health.subscribe();
        loop {
            self.client.until_replaceable(conn, PROBE_AFTER).await;
            if !self.has_lost_history().await {
                return;
            }

            // Only this member can still continue the watches, if it was merely paused.
            if timeout(RECOVERY_TIMEOUT, health.wait_for(|health| !health.is_bad())).await.is_err()
            {
                return;
            }
        }
    }

    /// Returns whether the healthiest member has compacted a revision that a watch has not seen.
    async fn has_lost_history(&self) -> bool {
        let Some((key, revision)) = self.shared.watchers.lock().oldest() else { return false };
        let key = if key.is_empty() { vec![0].into() } else { key };
        let read = pb::RangeRequest {
            key,
            revision,
            serializable: true,
            count_only: true,
            ..Default::default()
        };

        // The key already has the namespace's prefix.
        let mut client = self.client.with_timeout(HISTORY_CHECK_TIMEOUT);
        client.namespace = None;

        // As part of a stream, the call is not logged.
        let result = client.send_as(&mut Call::for_stream(read.method()), read).await;
        result.is_err_and(|error| error.is(&api::Error::Compacted))
    }

    async fn receive(&self, route: &Route) -> Result<Interruption, Error> {
        let requests = self.shared.watchers.lock().connect();
        let mut responses: Stream<pb::WatchResponse> =
            self.client.open(route, METHOD, requests).await?;

        while let Some(response) = responses.next().await? {
            // The server checks the stream's token again for each new watch.
            let tokens = &self.client.token_source;
            if response.created && tokens.should_refresh_for_watch(&response.cancel_reason) {
                let _ = timeout(CHECKPOINT_TIMEOUT, self.last_checkpoint(&mut responses)).await;
                return Ok(Interruption::StaleToken);
            }

            self.shared.watchers.lock().on_response(response);

            // An admission counts one message at a time, so do not read ahead of its watch.
            while self.client.admission.is_some() && !self.shared.watchers.lock().are_all_waiting()
            {
                self.shared.reader_waits.notified().await;
            }
        }
        Ok(Interruption::Disconnected)
    }

    /// Advances the idle watches to the present, so that a compaction since their last event does
    /// not keep them from resuming on the next stream.
    async fn last_checkpoint(&self, responses: &mut Stream<pb::WatchResponse>) {
        if !self.shared.watchers.lock().request_progress_of_all() {
            return;
        }

        while let Ok(Some(response)) = responses.next().await {
            let is_progress = response.watch_id == ALL_WATCHES;
            self.shared.watchers.lock().on_response(response);
            if is_progress {
                return;
            }
        }
    }

    async fn checkpoint_periodically(&self) -> ! {
        let mut interval = CHECKPOINT_INTERVAL_MIN;
        loop {
            sleep(interval).await;

            let was_answered = self.shared.watchers.lock().checkpoint();
            interval = match was_answered {
                true => CHECKPOINT_INTERVAL_MIN,
                false => CHECKPOINT_INTERVAL_MAX.min(2 * interval),
            };
        }
    }

    /// Repeats progress requests, because a server ignores them while any watch is catching up.
    async fn repeat_progress_requests(&self) -> ! {
        loop {
            self.shared.progress_requested.notified().await;

            let mut delay = PROGRESS_DELAY_MIN;
            loop {
                sleep(delay).await;
                if !self.shared.watchers.lock().repeat_progress_request() {
                    break;
                }
                delay = PROGRESS_DELAY_MAX.min(2 * delay);
            }
        }
    }
}
