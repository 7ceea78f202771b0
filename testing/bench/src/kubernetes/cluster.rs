//! The state that all tasks of a run share: connections, models and measurements.

use super::Plan;
use super::events::Events;
use super::model::{self, Checked, Model};
use super::objects::{self, APISERVERS, Resource, WATCHED};
use super::report::{Report, Series};
use crate::conn::Conn;
use crate::keys::Random;
use crate::skim;
use crate::wire::{Failure, Rpc, frame};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;
use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// How long a request may be overdue before the run is aborted, which bounds the backlog. This is
/// kube-apiserver's default request timeout.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a list or a compaction.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval for polling a condition that is not measured.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The simulated Kubernetes cluster.
pub struct Cluster {
    pub plan: Plan,
    pub report: RefCell<Report>,
    pub events: RefCell<Events>,
    /// The highest revision in any response. A request that is sent later must not see less.
    pub acknowledged: Cell<i64>,
    /// Total size of the values written, in bytes.
    pub written: Cell<u64>,
    /// Number of watches created, including resumed ones.
    pub watches_created: Cell<usize>,
    /// Number of operations that must finish before the run ends.
    pub outstanding: Cell<usize>,
    /// The time after which no more operations start, once it is known.
    pub end: Cell<Option<Instant>>,
    /// Connections by resource and apiserver. kube-apiserver has one client per resource.
    conns: Vec<Vec<Conn>>,
    models: Vec<RefCell<Model>>,
    random: RefCell<Random>,
    abort: mpsc::Sender<String>,
}

impl Cluster {
    /// Connects to etcd. The errors of spawned tasks are sent to `abort`.
    pub async fn connect(plan: Plan, abort: mpsc::Sender<String>) -> Checked<Rc<Cluster>> {
        let mut conns = Vec::new();
        for _ in 0..=WATCHED {
            let opened = Conn::open_all(&plan.target, APISERVERS).await;
            conns.push(opened.map_err(|failure| failure.to_string())?);
        }
        Ok(Rc::new(Cluster {
            plan,
            report: Report::start_now().into(),
            events: RefCell::default(),
            acknowledged: Cell::new(1),
            written: Cell::new(0),
            watches_created: Cell::new(0),
            outstanding: Cell::new(0),
            end: Cell::new(None),
            conns,
            models: (0..WATCHED).map(|index| Model::new(Resource(index)).into()).collect(),
            random: Random::from_entropy().into(),
            abort,
        }))
    }

    /// Returns the model of a watched resource.
    pub fn model(&self, resource: Resource) -> RefMut<'_, Model> {
        self.models[resource.0].borrow_mut()
    }

    /// Returns an apiserver's connection for `resource`.
    pub fn conn(&self, resource: Resource, apiserver: usize) -> Conn {
        self.conns[resource.0][apiserver].clone()
    }

    /// Returns a random apiserver's connection for `resource`.
    pub fn any_conn(&self, resource: Resource) -> Conn {
        self.conn(resource, self.below(APISERVERS))
    }

    /// Returns a random number in `0..bound`.
    pub fn below(&self, bound: usize) -> usize {
        self.random.borrow_mut().below(bound as u64) as usize
    }

    /// Returns an ID for a new object. IDs are random, like the generated names of pods.
    pub fn new_id(&self) -> u64 {
        self.random.borrow_mut().next_u64()
    }

    /// Returns the start of the measurement.
    pub fn start(&self) -> Instant {
        self.report.borrow().start
    }

    /// Spawns a task whose failure aborts the run.
    pub fn spawn(self: &Rc<Self>, task: impl AsyncFnOnce(&Rc<Cluster>) -> Checked + 'static) {
        let cluster = self.clone();
        tokio::task::spawn_local(async move {
            if let Err(error) = task(&cluster).await {
                // A full channel already holds the first error, which is the one to report.
                let _ = cluster.abort.try_send(error);
            }
        });
    }

    /// Runs `operation`, and keeps the run from ending until it has finished.
    pub async fn complete(&self, operation: impl Future<Output = Checked>) -> Checked {
        self.outstanding.update(|count| count + 1);
        operation.await?;
        self.outstanding.update(|count| count - 1);
        Ok(())
    }

    /// Sleeps until `due`, and returns whether that time is still part of the run.
    pub async fn wait_until(&self, due: Instant) -> bool {
        sleep_until(due).await;
        self.end.get().is_none_or(|end| due < end)
    }

    /// Records the latency of a request or event that was due at `due`.
    pub fn record(&self, series: Series, due: Instant) {
        self.report.borrow_mut().record(series, due, None);
    }

    /// Records a failed attempt and waits before the next. Fails if the error is permanent.
    pub async fn back_off(&self, series: Series, due: Instant, failure: Failure) -> Checked {
        const CANCELED: u32 = 1;
        const UNKNOWN: u32 = 2;
        const DEADLINE_EXCEEDED: u32 = 4;
        let is_transient = failure.is_outage()
            || failure.has_message("etcdserver: too many requests")
            || matches!(
                failure,
                Failure::Status { code: CANCELED | UNKNOWN | DEADLINE_EXCEEDED, .. }
            );
        ensure!(is_transient, "{failure}");
        self.report.borrow_mut().record(series, due, Some(&failure.to_string()));
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Sends a request until it succeeds, records its latency, and checks that a Txn or Range is
    /// linearizable. Also returns whether the request was sent more than once.
    pub async fn call<A: Message + Default>(
        &self,
        resource: Resource,
        series: Series,
        due: Instant,
        rpc: Rpc,
        request: &impl Message,
    ) -> Checked<(A, bool)> {
        let (mut conn, framed) = (self.any_conn(resource), frame(request));
        let (floor, mut retried) = (self.acknowledged.get(), false);
        let response = loop {
            match timeout_at(due + REQUEST_TIMEOUT, conn.unary(rpc, framed.clone())).await {
                Ok(Ok(response)) => break response,
                Ok(Err(failure)) => self.back_off(series, due, failure).await?,
                Err(_) => return Err(format!("{rpc:?} did not succeed in {REQUEST_TIMEOUT:?}")),
            }
            retried = true;
        };
        self.record(series, due);
        if matches!(rpc, Rpc::Txn | Rpc::Range) {
            let revision = skim::revision(&response).unwrap_or_default();
            ensure!(revision >= floor, "stale {rpc:?}: revision {revision} after {floor}");
            self.acknowledged.update(|highest| highest.max(revision));
        }
        Ok((A::decode(response).map_err(|error| error.to_string())?, retried))
    }

    /// Sends a transaction as described for [`Cluster::call`].
    pub async fn txn(
        &self,
        resource: Resource,
        due: Instant,
        txn: &pb::TxnRequest,
    ) -> Checked<(pb::TxnResponse, bool)> {
        self.call(resource, Series::Txn, due, Rpc::Txn, txn).await
    }

    /// Reads one key.
    pub async fn get(
        &self,
        resource: Resource,
        due: Instant,
        key: Bytes,
    ) -> Checked<pb::RangeResponse> {
        Ok(self.call(resource, Series::Range, due, Rpc::Range, &objects::get(key)).await?.0)
    }

    /// Counts the keys in `range`.
    pub async fn count(
        &self,
        resource: Resource,
        range: pb::RangeRequest,
    ) -> Checked<pb::RangeResponse> {
        let request = pb::RangeRequest { count_only: true, ..range };
        Ok(self.call(resource, Series::Scan, Instant::now(), Rpc::Range, &request).await?.0)
    }

    /// Returns the current revision by reading a key that does not exist, like kube-apiserver.
    pub async fn revision(&self, resource: Resource, due: Instant) -> Checked<i64> {
        let key = resource.prefix().trim_end_matches('/');
        let response = self.get(resource, due, key.into()).await?;
        ensure!(response.kvs.is_empty(), "{key}: the key should not exist");
        Ok(model::revision(&response.header))
    }
}
