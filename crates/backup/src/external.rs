//! Backs up any etcd, including Go's, through its client API.
//!
//! A watch on all keys provides the changes, so positions are revisions. The API has no watch for
//! the rest. A lease is therefore recorded when a key is first attached to it, and a change of
//! users or roles causes a new snapshot.

use crate::upload::{Database, Notice, Origin, Service, Settings, Source, Status};
use crate::{Error, Repository, restore};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::Event;
use api::{ClusterId, Revision, Term};
use client::Client;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use store::capture::{Delta, Point, Write};
use store::offline;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Timeout of a request, and for the first events of a watch in the past.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the auth revision is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a failed request or watch is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a lease's TTL is remembered. It bounds memory, and covers the reuse of lease IDs.
const LEASE_MEMORY: Duration = Duration::from_secs(60);

/// A cluster to back up.
#[derive(Clone)]
pub struct Cluster {
    /// A client with the root role, if authentication is enabled.
    pub client: Client,
    /// The directory for a temporary copy of each snapshot.
    pub temp_dir: PathBuf,
    pub notify: Arc<dyn Fn(Notice) + Send + Sync>,
    pub set_status: Arc<dyn Fn(Status) + Send + Sync>,
}

/// Returns the point at `revision`, given the last write of that revision if it is known.
fn point(revision: i64, last: Option<&Write>) -> Point {
    let fingerprint = last.map_or(0, |Write { key, value, .. }| {
        let hash = Sha256::new_with_prefix(key).chain_update(value.clone().unwrap_or_default());
        let hash = hash.finalize();
        u64::from_be_bytes(std::array::from_fn(|i| hash[i]))
    });
    Point { position: revision.unsigned_abs(), revision: Revision(revision), fingerprint }
}

/// Converts the events of a watch response, which contains only whole revisions.
fn deltas(events: &[Event]) -> Vec<Delta> {
    let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    let delta = |events: &[Event]| {
        let writes: Vec<_> =
            (0..).zip(events).map(|(n, e)| Write::of_event(e.clone(), n)).collect();
        Delta { point: point(revision(&events[0]), writes.last()), writes }
    };
    events.chunk_by(|a, b| revision(a) == revision(b)).map(delta).collect()
}

impl Cluster {
    /// Uploads until `stop` completes. Continues the newest timeline of an earlier run if the
    /// cluster still has the history since then.
    ///
    /// # Errors
    /// The store or the cluster is unusable at the start. Later failures are reported and retried.
    pub async fn upload(
        &self,
        repository: &Arc<Repository>,
        settings: Settings,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let (mut stop, mut has_started) = (std::pin::pin!(stop), false);
        loop {
            let error = match self.upload_timeline(repository, settings.clone(), &mut stop).await {
                Ok(None) => return Ok(()),
                Ok(Some(reason)) => Error::Cluster(format!("{reason}; starting a new timeline")),
                Err(e) if has_started => e,
                Err(e) => return Err(e),
            };
            has_started = true;
            (self.notify)(Notice::Failed(error));
            sleep(RETRY_DELAY).await;
        }
    }

    /// Uploads until `stop` completes, or returns why the history cannot be continued.
    async fn upload_timeline(
        &self,
        repository: &Arc<Repository>,
        settings: Settings,
        stop: &mut (impl Future<Output = ()> + Unpin),
    ) -> Result<Option<&'static str>, Error> {
        let prepare = async {
            let (header, auth) = (self.header().await?, self.auth_revision().await?);
            Ok::<_, Error>((header.cluster_id, auth, self.base(repository.clone(), &header).await?))
        };
        let (cluster_id, auth, base) = tokio::select! {
            () = &mut *stop => return Ok(None),
            prepared = prepare => prepared?,
        };
        let origin =
            Origin { cluster_id: ClusterId(cluster_id), is_external: true, base, timeline: None };
        let source = Blocking(self.clone(), Handle::current());
        let service = Service::start(repository.clone(), settings, origin, source)?;
        // Users may have changed since the last run.
        service.request_snapshot();
        let (last, mut followed) = watch::channel(base);
        let is_stopping = std::cell::Cell::new(false);
        let stopped = async {
            stop.await;
            is_stopping.set(true);
            let caught_up = async {
                let revision = self.header().await.map_or(0, |header| header.revision);
                drop(followed.wait_for(|last| last.revision.0 >= revision).await);
            };
            timeout(RETRY_DELAY, caught_up).await.ok();
        };
        let reason = tokio::select! {
            () = stopped => None,
            reason = self.follow(&service, cluster_id, &last) => Some(reason),
            () = self.monitor_auth(&service, auth) => None,
        };
        drop(tokio::task::spawn_blocking(|| service.stop()).await);
        Ok(reason.filter(|_| !is_stopping.get()))
    }

    fn timed(&self) -> Client {
        self.client.with_timeout(REQUEST_TIMEOUT)
    }

    /// Performs a linearizable read.
    async fn header(&self) -> Result<pb::ResponseHeader, Error> {
        let request = pb::RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
        Ok(self.timed().send(request).await?.header.unwrap_or_default())
    }

    async fn auth_revision(&self) -> Result<(bool, u64), Error> {
        match self.timed().send(pb::AuthStatusRequest {}).await {
            // etcd 3.4 lacks this RPC.
            Err(e) if e.code() == Some(client::Code::Unimplemented) => Ok((false, 0)),
            status => Ok(status.map(|status| (status.enabled, status.auth_revision))?),
        }
    }

    fn watch(&self, start_revision: i64) -> client::Watch {
        // Without a leader, a partitioned member would keep the watch open and send nothing.
        self.client.with_leader_required().watch_with(pb::WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision,
            fragment: true,
            ..Default::default()
        })
    }

    /// Returns the point at which an earlier run stopped, or else the current one.
    async fn base(
        &self,
        repository: Arc<Repository>,
        header: &pb::ResponseHeader,
    ) -> Result<Point, Error> {
        let cluster_id = ClusterId(header.cluster_id);
        let listed = tokio::task::spawn_blocking(move || {
            let timelines = repository.timelines()?.into_iter().rev();
            let own = timelines.filter(|t| t.is_external && t.cluster_id == cluster_id);
            own.map(|t| Ok(repository.catalog(t, |_| 0)?.objects.pop_last())).collect()
        });
        let newest: Result<Vec<_>, Error> = listed.await.map_err(|_| Error::Canceled)?;
        for stored in newest?.into_iter().flatten().map(|object| object.end) {
            let first_point = async {
                let mut watch = self.watch(stored.revision.0);
                loop {
                    if let Some(delta) = deltas(&watch.next().await.ok()??.events).first() {
                        return Some(delta.point);
                    }
                }
            };
            if stored.fingerprint != 0
                && stored.revision.0 <= header.revision
                && timeout(REQUEST_TIMEOUT, first_point).await == Ok(Some(stored))
            {
                return Ok(stored);
            }
        }
        Ok(point(header.revision, None))
    }

    /// Passes all changes after `last` to the service. Returns why that has become impossible.
    async fn follow(
        &self,
        service: &Service,
        cluster_id: u64,
        last: &watch::Sender<Point>,
    ) -> &'static str {
        loop {
            match self.follow_once(service, cluster_id, last).await {
                Ok(reason) => return reason,
                Err(_) if last.borrow().fingerprint == 0 => return "the watch was interrupted",
                Err(e) => (self.notify)(Notice::Failed(e)),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Like [`Cluster::follow`], for one connection. A new connection may lead to a cluster that
    /// was restored under the same ID, so the watch must first repeat the last known revision.
    async fn follow_once(
        &self,
        service: &Service,
        cluster_id: u64,
        last: &watch::Sender<Point>,
    ) -> Result<&'static str, Error> {
        const REPLACED: &str = "the cluster has been restored or replaced";
        let (start, header) = (*last.borrow(), self.header().await?);
        if header.cluster_id != cluster_id || header.revision < start.revision.0 {
            return Ok(REPLACED);
        }
        let mut watch = self.watch(start.revision.0);
        let (mut is_created, mut is_verified) = (false, start.fingerprint == 0);
        let (mut leases, mut leases_since) = (BTreeSet::new(), Instant::now());
        while let Some(response) = watch.next().await? {
            if response.compact_revision > 0 {
                return Ok("changes were compacted before they were read");
            }
            if response.created && std::mem::replace(&mut is_created, true) {
                break;
            }
            if response.canceled {
                return Err(Error::Cluster(format!("watch canceled: {}", response.cancel_reason)));
            }
            if leases_since.elapsed() > LEASE_MEMORY {
                (leases, leases_since) = (BTreeSet::new(), Instant::now());
            }
            let mut deltas = deltas(&response.events);
            let Some((first, newest)) = deltas.first().zip(deltas.last()) else { continue };
            if !std::mem::replace(&mut is_verified, true) && first.point != start {
                return Ok(REPLACED);
            }
            let newest = newest.point;
            deltas.retain(|delta| delta.point.position > start.position);
            let attached = response.events.iter().filter_map(|event| event.kv.as_ref());
            let attached = attached.filter(|kv| kv.mod_revision > start.revision.0);
            for kv in attached.filter(|kv| kv.lease != 0 && leases.insert(kv.lease)) {
                let request = pb::LeaseTimeToLiveRequest { id: kv.lease, keys: false };
                // A lease that is gone by now gets the shortest TTL, so that its keys still expire.
                let ttl = self.timed().send(request).await?.granted_ttl.max(1);
                if let Some(delta) =
                    deltas.iter_mut().find(|d| d.point.revision.0 == kv.mod_revision)
                {
                    delta.writes.push(Write::lease(kv.lease, ttl));
                }
            }
            service.record(Term(0), deltas);
            last.send_replace(newest);
        }
        Err(Error::Cluster("the watch was interrupted; reconnecting".into()))
    }

    /// Requests a snapshot whenever users or roles change. Never returns.
    async fn monitor_auth(&self, service: &Service, mut last: (bool, u64)) {
        loop {
            sleep(CHECK_INTERVAL).await;
            match self.auth_revision().await {
                Ok(now) if std::mem::replace(&mut last, now) != now => service.request_snapshot(),
                Ok(_) => {}
                Err(e) => (self.notify)(Notice::Failed(e)),
            }
        }
    }
}

/// Lets the uploader's threads call the cluster.
struct Blocking(Cluster, Handle);

impl Blocking {
    /// Runs a request as a task, so that it is canceled when the runtime shuts down.
    fn call<T: Send + 'static, F>(&self, request: impl FnOnce(Cluster) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.1.block_on(self.1.spawn(request(self.0.clone()))).map_err(|_| Error::Canceled)?
    }
}

impl Source for Blocking {
    fn is_leader(&self) -> bool {
        true
    }

    fn position(&self) -> Result<u64, Error> {
        self.call(|cluster| async move { Ok(cluster.header().await?.revision.unsigned_abs()) })
    }

    /// Downloads the snapshot first, because only its contents tell its revision.
    fn database(&self) -> Result<Database, Error> {
        let (file, saved) = self.call(|Cluster { client, temp_dir, .. }| async move {
            let mut file =
                tempfile::NamedTempFile::new_in(&temp_dir).map_err(Error::at(&temp_dir))?;
            let saved =
                client::snapshot::receive(client.snapshot().await?, &mut file, |_, _| ()).await;
            Ok((file, saved.map_err(|e| Error::Cluster(format!("cannot save a snapshot: {e}")))?))
        })?;
        let read_point = || {
            let view = restore::open_db(file.path(), true)?.view();
            let revision = offline::revision(&view)?;
            // A compaction may have removed the last write.
            let is_complete = revision > offline::compact_revision(&view)?;
            let last = offline::last_record(&view)?.filter(|_| is_complete);
            Ok::<_, bolt::Error>(point(revision.0, last.as_ref()))
        };
        let point = read_point().map_err(Error::at(file.path()))?;
        let size = saved.size - Sha256::output_size() as u64;
        let contents = file.reopen().map_err(Error::at(file.path()))?.take(size);
        Ok(Database { point, size, contents: Box::new(contents) })
    }

    fn notify(&self, notice: Notice) {
        (self.0.notify)(notice);
    }

    fn set_status(&self, status: Status) {
        (self.0.set_status)(status);
    }
}
