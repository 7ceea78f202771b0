//! Backs up any etcd, including Go's, through its client API.
//!
//! This module sends the requests: one watch on all keys, and a poll for leases and users. The
//! [`ChangeTracker`] turns their responses into deltas.
//!
//! A request can reach a cluster that was rolled back before the watch has noticed that its own
//! connection is dead. The result of a poll or a download therefore counts only after the watch's
//! server has responded to a later *ping*.

use crate::Repository;
use crate::upload::{Clock, Host, Origin, Service, Settings};
use api::pb::etcdserverpb as pb;
use api::pb::etcdserverpb::watch_request::RequestUnion;
use api::{ClusterId, Revision};
use archive::external::{
    self, AuthVersion, ChangeTracker, Discontinuity, MAX_POLL_INTERVAL_MS, Poll,
};
use archive::format::SNAPSHOT_CHECKSUM_BYTES;
use archive::restore::open_db;
use archive::upload::{Confirmation, Database, Notice, OwnershipStatus, Source, Status};
use archive::{Error, Inventory, Now, Period, Role, Timeline};
use client::Client;
use disk::RealDisk;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use member::Provenance;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use store::capture::Point;
use tempfile::NamedTempFile;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

const WATCH: client::Method =
    client::Method { path: "/etcdserverpb.Watch/Watch", repeatable: true };

/// Timeout of a request, and for the first events of a watch in the past.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a failed request is repeated, or a new timeline is started.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a poll waits for the watch to reach its revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the watch may deliver nothing, although the cluster has newer revisions.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a waiting loop checks the tracker.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Time that each lease adds to the interval between two listings of all leases.
const LIST_DELAY_PER_LEASE: Duration = Duration::from_micros(100);
/// Number of leases that are looked up at once.
const LOOKUP_CONCURRENCY: usize = 16;

/// A cluster to back up.
#[derive(Clone)]
pub struct Cluster {
    /// A client with the root role, if authentication is enabled.
    pub client: Client,
    /// The backup URL.
    pub url: String,
    pub settings: Settings,
    /// The directory for a temporary copy of each snapshot.
    pub temp_dir: PathBuf,
    pub notify: Arc<dyn Fn(Notice) + Send + Sync>,
    pub set_status: Arc<dyn Fn(Status) + Send + Sync>,
}

/// Why a poll has not completed.
enum PollError {
    /// A request failed. The next poll may succeed.
    Failed(Error),
    Discontinuity(Discontinuity),
}

impl From<client::Error> for PollError {
    fn from(e: client::Error) -> PollError {
        PollError::Failed(cluster_error(e))
    }
}

fn cluster_error(e: client::Error) -> Error {
    Error::Cluster(e.to_string())
}

/// Why the uploads to one timeline have ended.
enum End {
    Stopped,
    Silenced,
    Discontinuity(Discontinuity),
}

impl Cluster {
    /// Uploads until `stop` completes. Starts a new timeline whenever the watch ends.
    ///
    /// # Errors
    /// The store or the cluster is unusable at the start, or another uploader is using the URL.
    /// Other failures are reported and retried.
    pub async fn upload(&self, stop: impl Future<Output = ()>) -> Result<(), Error> {
        let mut stop = std::pin::pin!(stop);
        let mut has_started = false;

        loop {
            let error = match self.upload_timeline(&mut stop).await {
                Ok(End::Stopped) => return Ok(()),
                Ok(End::Silenced) => {
                    return Err(Error::Config(format!(
                        "another cluster or uploader backs up to {}, or its timeline was promoted; \
                         see etcdctl backup list, or use another URL",
                        self.url
                    )));
                }
                Ok(End::Discontinuity(Discontinuity(reason))) => {
                    Error::Cluster(format!("{reason}; starting a new timeline"))
                }
                Err(e) if has_started => e,
                Err(e) => return Err(e),
            };

            has_started = true;
            (self.notify)(Notice::Failed(error));
            sleep(RETRY_DELAY).await;
        }
    }

    async fn upload_timeline(
        &self,
        stop: &mut (impl Future<Output = ()> + Unpin),
    ) -> Result<End, Error> {
        let session = tokio::select! {
            () = &mut *stop => return Ok(End::Stopped),
            session = self.begin_session() => Arc::new(session?),
        };

        let base = session.tracker().confirmation().point;
        let Session { cluster_id, contradicted, .. } = *session;
        let origin = Origin { cluster_id, is_external: true, base, proven: None, contradicted };
        let host = Blocking { session: session.clone(), runtime: Handle::current() };
        let repository = Repository::open(&self.url)?;
        let service = Service::start(repository, self.settings.clone(), origin, host)?;

        let stopped = async {
            stop.await;
            let _ = timeout(RETRY_DELAY + CATCH_UP_TIMEOUT, session.poll(&service)).await;
        };
        let end = tokio::select! {
            () = stopped => End::Stopped,
            () = session.silenced.notified() => End::Silenced,
            reason = session.follow(&service) => End::Discontinuity(reason),
        };

        session.pings.send_modify(|pings| pings.is_closed = true);
        let _ = tokio::task::spawn_blocking(|| service.close()).await;
        Ok(end)
    }

    /// Starts to read the cluster at its current revision.
    async fn begin_session(&self) -> Result<Session, Error> {
        let url = self.url.clone();
        let listed = tokio::task::spawn_blocking(move || Inventory::load(&Repository::open(&url)?));
        let inventory = listed.await.map_err(|_| Error::Canceled)??;
        let contradicted = self.find_contradicted(&inventory).await.map_err(cluster_error)?;

        let clock = Clock::start();
        let started = clock.now();
        let header = self.header().await.map_err(cluster_error)?;
        let auth = self.auth_version().await.map_err(cluster_error)?;

        Ok(Session {
            cluster: self.clone(),
            cluster_id: ClusterId(header.cluster_id),
            contradicted,
            clock,
            tracker: Mutex::new(ChangeTracker::new(started, Revision(header.revision), auth)),
            polled: Mutex::new(Instant::now()),
            next_listing: tokio::sync::Mutex::new(Instant::now()),
            silenced: Notify::new(),
            pings: watch::Sender::default(),
        })
    }

    /// Returns the current timeline if the cluster lacks the revision of its end, or has other
    /// events there.
    async fn find_contradicted(
        &self,
        inventory: &Inventory,
    ) -> Result<Option<Timeline>, client::Error> {
        let current = inventory.roles().into_iter().find(|(_, role)| *role == Role::Current);
        let tip = current.and_then(|(timeline, _)| inventory.catalogs.get(&timeline)?.tip());
        let Some(tip) = tip.filter(|tip| tip.timeline.is_external) else { return Ok(None) };

        let revision = Revision(self.header().await?.revision);
        let mut events = Vec::new();
        if tip.end.fingerprint != 0 && tip.end.revision <= revision {
            let first = timeout(REQUEST_TIMEOUT, self.first_events(tip.end)).await;
            events = first.ok().flatten().unwrap_or_default();
        }

        Ok(external::contradicts(tip.end, revision, &events).then_some(tip.timeline))
    }

    /// Returns the first events from the revision of `point` on, unless they are compacted.
    async fn first_events(&self, point: Point) -> Option<Vec<api::pb::mvccpb::Event>> {
        let mut watch = self.client.with_leader_required().watch_with(watch_all(point.revision));
        loop {
            let response = watch.next().await.ok()??;
            if !response.events.is_empty() {
                return Some(response.events);
            }
        }
    }

    fn timed(&self) -> Client {
        self.client.with_timeout(REQUEST_TIMEOUT)
    }

    /// Performs a linearizable read.
    async fn header(&self) -> Result<pb::ResponseHeader, client::Error> {
        let request = pb::RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
        Ok(self.timed().send(request).await?.header.unwrap_or_default())
    }

    async fn auth_version(&self) -> Result<AuthVersion, client::Error> {
        match self.timed().send(pb::AuthStatusRequest {}).await {
            Ok(status) => {
                Ok(AuthVersion { revision: status.auth_revision, is_enabled: status.enabled })
            }
            // etcd 3.4 lacks this RPC.
            Err(e) if e.code() == Some(client::Code::Unimplemented) => Ok(AuthVersion::default()),
            Err(e) => Err(e),
        }
    }

    /// Returns the granted TTL of each lease in seconds, or `None` for one that does not exist.
    async fn ttls(&self, ids: BTreeSet<i64>) -> Result<BTreeMap<i64, Option<i64>>, client::Error> {
        let look_up = async |id| {
            let lease = self.timed().send(pb::LeaseTimeToLiveRequest { id, keys: false }).await?;
            Ok((id, (lease.granted_ttl > 0).then_some(lease.granted_ttl)))
        };
        stream::iter(ids).map(look_up).buffer_unordered(LOOKUP_CONCURRENCY).try_collect().await
    }
}

/// Returns the request that watches all keys from `start` on. It does not ask for fragments,
/// because the time that Go etcd takes to split a response grows with the square of its events.
fn watch_all(start: Revision) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: start.0,
        ..Default::default()
    }
}

/// Returns a request that etcd rejects at once, because its range is empty. Its revision is invalid
/// too, because Go etcd checks that before an auth token that may have expired.
///
/// A progress request is no substitute, because Go etcd ignores it while the watch starts in the
/// future.
fn ping_request() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: "b".into(),
        range_end: "a".into(),
        start_revision: -1,
        ..Default::default()
    }
}

fn create(request: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

/// The pings of one watch stream.
#[derive(Clone, Copy, Debug, Default)]
struct Pings {
    requested: u64,
    answered: u64,
    /// Whether the stream has ended, so that no further ping is answered.
    is_closed: bool,
}

/// The reading of one unbroken history.
struct Session {
    cluster: Cluster,
    cluster_id: ClusterId,
    /// The timeline whose history the cluster does not have, if that is known.
    contradicted: Option<Timeline>,
    clock: Clock,
    tracker: Mutex<ChangeTracker>,
    /// When the cluster last responded to a poll.
    polled: Mutex<Instant>,
    /// When to list the leases again. Its lock is held during a poll, because polls must not
    /// overlap.
    next_listing: tokio::sync::Mutex<Instant>,
    silenced: Notify,
    pings: watch::Sender<Pings>,
}

impl Session {
    fn tracker(&self) -> MutexGuard<'_, ChangeTracker> {
        self.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes all changes to `service`. Returns why that has become impossible.
    async fn follow(&self, service: &Service) -> Discontinuity {
        tokio::select! {
            reason = self.receive_events() => reason,
            reason = self.keep_polling(service) => reason,
        }
    }

    /// Opens a watch stream, which also sends the pings that are requested.
    ///
    /// It is not a [`client::Watch`], which would reconnect, perhaps to another history.
    async fn open_watch(&self) -> Result<client::Stream<pb::WatchResponse>, client::Error> {
        let start = Revision(self.tracker().received().0 + 1);

        let next_ping = async |(mut pings, sent): (watch::Receiver<Pings>, u64)| {
            let is_due = |pings: &Pings| pings.requested > sent || pings.is_closed;
            let is_closed = pings.wait_for(is_due).await.ok()?.is_closed;
            if is_closed {
                return None;
            }
            Some((create(ping_request()), (pings, sent + 1)))
        };
        let pings = stream::unfold((self.pings.subscribe(), 0), next_ping);
        let requests = stream::iter([create(watch_all(start))]).chain(pings);

        // Without a leader, a partitioned member would keep the watch open and send nothing.
        self.cluster.client.with_leader_required().stream(WATCH, requests).await
    }

    /// Passes the events of one watch to the tracker. Returns why the watch has ended.
    async fn receive_events(&self) -> Discontinuity {
        let interrupted = Discontinuity("the watch was interrupted");
        let mut responses = match self.open_watch().await {
            Ok(responses) => responses,
            Err(e) => {
                (self.cluster.notify)(Notice::Failed(cluster_error(e)));
                return interrupted;
            }
        };

        let mut is_created = false;
        while let Ok(Some(response)) = responses.next().await {
            // The first `created` response confirms the watch. Each later one answers a ping.
            if response.created && is_created {
                self.pings.send_modify(|pings| pings.answered += 1);
                continue;
            }
            is_created |= response.created;

            if response.compact_revision > 0 {
                return Discontinuity("changes were compacted before they were read");
            }
            if response.canceled {
                let error = Error::Cluster(format!("watch canceled: {}", response.cancel_reason));
                (self.cluster.notify)(Notice::Failed(error));
                break;
            }

            if let Err(reason) = self.tracker().on_events(self.clock.now(), &response.events) {
                return reason;
            }
            while self.must_pause_watch() {
                sleep(CHECK_INTERVAL).await;
            }
        }
        interrupted
    }

    /// Returns whether too many events wait for a poll. The watch never pauses during a ping,
    /// because the response is queued behind the events.
    fn must_pause_watch(&self) -> bool {
        let Pings { requested, answered, .. } = *self.pings.borrow();
        let is_full = self.tracker().pending_bytes() as u64 > self.cluster.settings.buffer_bytes;
        is_full && answered >= requested
    }

    /// Waits until the watch's server has responded to a request that is sent now.
    async fn ping(&self) -> Result<(), Discontinuity> {
        let mut number = 0;
        self.pings.send_modify(|pings| {
            pings.requested += 1;
            number = pings.requested;
        });

        let mut pings = self.pings.subscribe();
        let settled = pings.wait_for(|pings| pings.answered >= number || pings.is_closed);
        match timeout(STALL_TIMEOUT, settled).await {
            Ok(Ok(pings)) if pings.answered >= number => Ok(()),
            _ => Err(Discontinuity("the watch does not respond")),
        }
    }

    /// Polls at the upload interval. Returns why it has given up.
    async fn keep_polling(&self, service: &Service) -> Discontinuity {
        let max_interval = Duration::from_millis(MAX_POLL_INTERVAL_MS);
        let interval = self.cluster.settings.interval.min(max_interval);
        let mut received = self.tracker().received();
        let mut progressed = Instant::now();

        loop {
            let next = Instant::now() + interval;
            let is_complete = match self.poll(service).await {
                Ok(is_complete) => is_complete,
                // The watch ends by itself if the cluster is gone.
                Err(PollError::Failed(error)) => {
                    (self.cluster.notify)(Notice::Failed(error));
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(PollError::Discontinuity(reason)) => return reason,
            };

            let newest = self.tracker().received();
            if is_complete || newest != received {
                received = newest;
                progressed = Instant::now();
            }
            if progressed.elapsed() > STALL_TIMEOUT {
                return Discontinuity("the watch has stalled for 30 seconds");
            }
            sleep_until(next).await;
        }
    }

    /// Reads the leases and the users, and passes the changes until now to `service`. Returns
    /// whether the watch has delivered all of them.
    async fn poll(&self, service: &Service) -> Result<bool, PollError> {
        let mut next_listing = self.next_listing.lock().await;
        let started = self.clock.now();
        let known = self.tracker().confirmation().point.revision;

        if Instant::now() >= *next_listing {
            let leases = self.cluster.timed().send(pb::LeaseLeasesRequest {}).await?.leases;
            *next_listing = Instant::now() + LIST_DELAY_PER_LEASE * leases.len() as u32;
            self.tracker().on_leases_listed(&leases.iter().map(|lease| lease.id).collect());
        }

        let header = self.cluster.header().await?;
        let revision = Revision(header.revision);
        if ClusterId(header.cluster_id) != self.cluster_id || revision < known {
            let reason = Discontinuity("the cluster has been restored or replaced");
            return Err(PollError::Discontinuity(reason));
        }
        *self.polled.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();

        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while self.tracker().received() < revision && Instant::now() < deadline {
            sleep(CHECK_INTERVAL).await;
        }
        let received = self.tracker().received();

        let leases = self.tracker().leases_to_look_up(received);
        let ttls = self.cluster.ttls(leases).await?;
        let auth = self.cluster.auth_version().await?;
        self.ping().await.map_err(PollError::Discontinuity)?;

        let mut tracker = self.tracker();
        let deltas = tracker.on_poll(Poll { started, revision, received, ttls, auth });
        service.record_poll(deltas, tracker.confirmation());
        Ok(received >= revision)
    }

    /// Saves a snapshot in a temporary file. Returns it with the size of its database.
    async fn download(&self) -> Result<(NamedTempFile, u64), Error> {
        let Cluster { client, temp_dir, .. } = &self.cluster;
        let mut file = NamedTempFile::new_in(temp_dir).map_err(Error::at(temp_dir))?;

        let stream = client.snapshot().await.map_err(cluster_error)?;
        let saved = client::snapshot::receive(stream, &mut file, |_, _| ()).await;
        let saved = saved.map_err(|e| Error::Cluster(format!("cannot save a snapshot: {e}")))?;

        self.ping().await.map_err(|Discontinuity(reason)| Error::Cluster(reason.to_owned()))?;
        Ok((file, saved.size - SNAPSHOT_CHECKSUM_BYTES))
    }
}

/// Lets the uploader's threads call the cluster.
struct Blocking {
    session: Arc<Session>,
    runtime: Handle,
}

impl Source for Blocking {
    fn now(&self) -> Now {
        self.session.clock.now()
    }

    fn confirm(&self) -> Result<Confirmation, Error> {
        let polled = *self.session.polled.lock().unwrap_or_else(PoisonError::into_inner);
        if polled.elapsed() > CATCH_UP_TIMEOUT + 2 * RETRY_DELAY {
            return Err(Error::Cluster("the cluster does not respond".to_owned()));
        }
        Ok(self.session.tracker().confirmation())
    }

    fn provenance(&self) -> Option<Provenance> {
        None
    }

    /// Downloads the snapshot first, because only its contents tell its revision.
    fn database(&self) -> Result<Database, Error> {
        let download = self.session.tracker().begin_download();

        // As a task, the request is canceled when the runtime shuts down.
        let session = self.session.clone();
        let task = self.runtime.spawn(async move { session.download().await });
        let downloaded = self.runtime.block_on(task).unwrap_or(Err(Error::Canceled));
        let end = self.now();

        let view = downloaded.as_ref().map_err(Clone::clone).and_then(|(file, _)| {
            let db = open_db(&RealDisk::shared(), file.path(), true);
            Ok(db.map_err(Error::at(file.path()))?.view())
        });
        let view = view.as_ref().map_err(Clone::clone);
        let Confirmation { point, at } = self.session.tracker().finish_download(download, view)?;

        let (file, size) = downloaded?;
        let contents = file.reopen().map_err(Error::at(file.path()))?.take(size);
        let period = Period { start: at, end };
        Ok(Database { point, period, size, contents: Box::new(contents) })
    }
}

impl Host for Blocking {
    fn is_leader(&self) -> bool {
        true
    }

    fn notify(&self, notice: Notice) {
        match notice {
            Notice::Ownership(_, OwnershipStatus::Silenced) => self.session.silenced.notify_one(),
            notice => (self.session.cluster.notify)(notice),
        }
    }

    fn set_status(&self, status: Status) {
        (self.session.cluster.set_status)(status);
    }
}
