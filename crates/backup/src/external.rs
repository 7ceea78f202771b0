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
use tokio::time::{Instant, sleep, timeout};

/// Timeout of a request, and for the first events of a watch in the past.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the cluster's identity and auth revision are checked.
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
    /// The store or the cluster is unusable at the start, or the endpoints later lead to another or
    /// a restored cluster. Other failures are reported and retried.
    pub async fn upload(
        &self,
        repository: &Arc<Repository>,
        settings: Settings,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let header = self.header().await?;
        let auth_revision = self.auth_revision().await?;
        let base = self.base(repository.clone(), &header).await?;
        let cluster_id = ClusterId(header.cluster_id);
        let origin = Origin { cluster_id, is_external: true, base, timeline: None };
        let source = Blocking(self.clone(), Handle::current());
        let service = Service::start(repository.clone(), settings, origin, source)?;
        // Users may have changed since the last run.
        service.request_snapshot();
        let result = tokio::select! {
            () = stop => Ok(()),
            () = self.follow(&service, base.revision.0) => Ok(()),
            e = self.monitor(&service, header, auth_revision) => Err(e),
        };
        drop(tokio::task::spawn_blocking(|| service.stop()).await);
        result
    }

    fn timed(&self) -> Client {
        self.client.with_timeout(REQUEST_TIMEOUT)
    }

    /// Performs a linearizable read.
    async fn header(&self) -> Result<pb::ResponseHeader, Error> {
        let request = pb::RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
        Ok(self.timed().range(request).await?.header.unwrap_or_default())
    }

    async fn auth_revision(&self) -> Result<(bool, u64), Error> {
        match self.timed().auth_status(pb::AuthStatusRequest {}).await {
            // etcd 3.4 lacks this RPC.
            Err(e) if e.code() == Some(client::Code::Unimplemented) => Ok((false, 0)),
            status => Ok(status.map(|status| (status.enabled, status.auth_revision))?),
        }
    }

    fn watch(&self, start_revision: i64) -> client::Watch {
        // Without a leader, a partitioned member would keep the watch open and send nothing.
        self.client.with_leader_required().watch(pb::WatchCreateRequest {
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

    /// Passes all changes after `revision` to the service. Never returns.
    async fn follow(&self, service: &Service, mut revision: i64) {
        loop {
            if let Err(e) = self.follow_once(service, &mut revision).await {
                (self.notify)(Notice::Failed(e));
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn follow_once(&self, service: &Service, revision: &mut i64) -> Result<(), Error> {
        let mut watch = self.watch(revision.saturating_add(1));
        let (mut leases, mut leases_since) = (BTreeSet::new(), Instant::now());
        while let Some(response) = watch.next().await? {
            if response.compact_revision > 0 {
                // Skipping positions restarts the uploader's buffer, which causes a snapshot.
                *revision = self.header().await?.revision;
                let skipped = Delta { point: point(*revision, None), writes: Vec::new() };
                service.record(Term(0), vec![skipped]);
                let text = "changes were compacted before they were read; the backup has a gap";
                return Err(Error::Cluster(text.into()));
            }
            if response.canceled {
                return Err(Error::Cluster(format!("watch canceled: {}", response.cancel_reason)));
            }
            if leases_since.elapsed() > LEASE_MEMORY {
                (leases, leases_since) = (BTreeSet::new(), Instant::now());
            }
            let mut deltas = deltas(&response.events);
            let attached = response.events.iter().filter_map(|event| event.kv.as_ref());
            for kv in attached.filter(|kv| kv.lease != 0 && leases.insert(kv.lease)) {
                let request = pb::LeaseTimeToLiveRequest { id: kv.lease, keys: false };
                // A lease that is gone by now gets the shortest TTL, so that its keys still expire.
                let ttl = self.timed().lease_time_to_live(request).await?.granted_ttl.max(1);
                if let Some(delta) =
                    deltas.iter_mut().find(|d| d.point.revision.0 == kv.mod_revision)
                {
                    delta.writes.push(Write::lease(kv.lease, ttl));
                }
            }
            *revision = deltas.last().map_or(*revision, |delta| delta.point.revision.0);
            service.record(Term(0), deltas);
        }
        Ok(())
    }

    /// Requests a snapshot whenever users or roles change. Returns if the cluster is replaced.
    async fn monitor(
        &self,
        service: &Service,
        mut last: pb::ResponseHeader,
        mut auth: (bool, u64),
    ) -> Error {
        loop {
            sleep(CHECK_INTERVAL).await;
            match tokio::try_join!(self.header(), self.auth_revision()) {
                Ok((now, _))
                    if now.cluster_id != last.cluster_id || now.revision < last.revision =>
                {
                    return Error::Cluster(
                        "the cluster ID has changed or the revision went backward, so the cluster \
                         was replaced; run the command again to start a new timeline"
                            .into(),
                    );
                }
                Ok((now, auth_now)) => {
                    last = now;
                    if std::mem::replace(&mut auth, auth_now) != auth_now {
                        service.request_snapshot();
                    }
                }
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
