//! The steady open-loop load: writes, reads, scans and watches.

use super::cluster::{Cluster, POLL_INTERVAL};
use super::list::{self, ListMode};
use super::model::{self, Checked};
use super::objects::{self, APISERVERS, Resource, WATCHED};
use super::report::Series;
use super::{events, maintenance};
use crate::conn::Conn;
use crate::wire::{Failure, Rpc, frame};
use crate::workloads::watch::framed;
use api::pb::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep_until};

// Time between two operations of one node.
const LEASE_PERIOD: Duration = Duration::from_secs(10);
const NODE_PERIOD: Duration = Duration::from_secs(300);
const POD_PERIOD: Duration = Duration::from_secs(200);
const EVENT_PERIOD: Duration = Duration::from_secs(40);
const READ_PERIOD: Duration = Duration::from_secs(20);

/// Number of writes in a pod's lifecycle: a create, six updates and a delete.
const POD_WRITES: u32 = 8;
/// Time between the writes of one pod.
const POD_STEP: Duration = Duration::from_millis(250);
const SCAN_PERIOD: Duration = Duration::from_secs(60);
const STATUS_PERIOD: Duration = Duration::from_secs(30);
const PROGRESS_PERIOD: Duration = Duration::from_millis(100);

/// Triggers that make the watches on busy resources send a progress request.
pub type ProgressTriggers = Vec<(Resource, Rc<Notify>)>;

/// Starts all periodic requests. `ids` has the existing objects of each of [`Resource::BUSY`].
pub fn start(cluster: &Rc<Cluster>, ids: [Vec<u64>; 3], triggers: ProgressTriggers) {
    let [lease_ids, node_ids, pod_ids] = ids;
    let nodes = cluster.plan.nodes as u32;
    update_periodically(cluster, Resource::LEASES, lease_ids, LEASE_PERIOD);
    update_periodically(cluster, Resource::NODES, node_ids, NODE_PERIOD);
    every(cluster, POD_PERIOD / nodes, async |cluster, _, created| {
        let id = cluster.new_id();
        for step in 0..POD_WRITES {
            let due = created + POD_STEP * step;
            sleep_until(due).await;
            write(cluster, Resource::PODS, id, step + 1 == POD_WRITES, due).await?;
        }
        Ok(())
    });
    let lease = Mutex::default();
    every(cluster, EVENT_PERIOD / nodes, async move |cluster, _, due| {
        events::create(cluster, &lease, due).await
    });
    every(cluster, READ_PERIOD / nodes, async move |cluster, _, due| {
        let id = pod_ids[cluster.below(pod_ids.len())];
        let read = cluster.get(Resource::PODS, due, Resource::PODS.key(id)).await?;
        cluster.model(Resource::PODS).check_get(id, model::revision(&read.header), &read)
    });
    // For a consistent read from its cache, an apiserver reads the revision and requests progress.
    every(cluster, PROGRESS_PERIOD / triggers.len() as u32, async move |cluster, number, due| {
        let (resource, trigger) = &triggers[number % triggers.len()];
        cluster.revision(*resource, due).await.map(|_| trigger.notify_one())
    });
    every(cluster, SCAN_PERIOD / (WATCHED as u32 + 1), async |cluster, number, _| {
        // Start with events, so that short runs also scan every resource that has objects.
        scan(cluster, Resource((Resource::EVENTS.0 + number) % (WATCHED + 1))).await
    });
    every(cluster, STATUS_PERIOD / APISERVERS as u32, async |cluster, _, _| {
        maintenance::status(cluster).await
    });
    every(cluster, POLL_INTERVAL, async |cluster, _, due| {
        cluster.record(Series::Generator, due);
        Ok(())
    });
}

/// Starts `operation` once per `period` with its sequence number and due time, regardless of
/// whether earlier ones have finished.
fn every(
    cluster: &Rc<Cluster>,
    period: Duration,
    operation: impl AsyncFn(&Cluster, usize, Instant) -> Checked + 'static,
) {
    let operation = Rc::new(operation);
    cluster.spawn(async move |cluster| {
        let (mut number, mut due) = (0, cluster.start());
        while cluster.wait_until(due).await {
            let operation = operation.clone();
            cluster.spawn(async move |cluster| {
                cluster.complete(operation(cluster, number, due)).await
            });
            (number, due) = (number + 1, due + period);
        }
        Ok(())
    });
}

/// Updates one object per node once per `period`, evenly spaced and in random key order.
fn update_periodically(
    cluster: &Rc<Cluster>,
    resource: Resource,
    mut ids: Vec<u64>,
    period: Duration,
) {
    let nodes = cluster.plan.nodes;
    let objects: Vec<_> =
        (0..nodes).map(|_| Mutex::new(Some(ids.swap_remove(cluster.below(ids.len()))))).collect();
    every(cluster, period / nodes as u32, async move |cluster, number, due| {
        // An update waits for the previous one, because it compares with that one's revision.
        let mut object = objects[number % nodes].lock().await;
        let id = object.take().ok_or("an earlier update of the object has an unknown outcome")?;
        write(cluster, resource, id, false, due).await.inspect(|()| *object = Some(id))
    });
}

async fn write(
    cluster: &Cluster,
    resource: Resource,
    id: u64,
    delete: bool,
    due: Instant,
) -> Checked {
    let (key, floor) = (resource.key(id), cluster.acknowledged.get());
    let (revision, version) = cluster.model(resource).begin_write(id, delete, floor, due);
    let operation = if delete {
        objects::delete(key.clone())
    } else {
        let value = resource.value(id, version);
        cluster.written.update(|bytes| bytes + value.len() as u64);
        objects::put(key.clone(), value, 0)
    };
    // In recorded traffic, almost every pod's delete has a conflict first, and a node lease never.
    if delete {
        let outdated = objects::guarded(key.clone(), revision - 1, operation.clone());
        let (response, _) = cluster.txn(resource, due, &outdated).await?;
        cluster.model(resource).check_conflict(id, &response)?;
    }
    let txn = objects::guarded(key.clone(), revision, operation);
    let (response, retried) = cluster.txn(resource, due, &txn).await?;
    if retried && !response.succeeded {
        // The comparison may only fail because an attempt that returned an error was applied.
        let read = cluster.get(resource, Instant::now(), key).await?;
        return cluster.model(resource).check_applied(id, &read);
    }
    cluster.model(resource).check_write(id, &response)
}

async fn scan(cluster: &Cluster, resource: Resource) -> Checked {
    if resource == Resource::EVENTS {
        return events::count(cluster).await;
    }
    if cluster.plan.keys_only_scans {
        return list::run(cluster, cluster.any_conn(resource), resource, ListMode::Keys)
            .await
            .map(|_| ());
    }
    let response = cluster.count(resource, resource.range()).await?;
    cluster.model(resource).check_count(model::revision(&response.header), response.count)
}

/// Starts every apiserver's watches. A broken watch counts as a failure and resumes at the next
/// endpoint.
pub fn start_watches(cluster: &Rc<Cluster>) -> ProgressTriggers {
    let mut triggers = Vec::new();
    for resource in (0..WATCHED).map(Resource) {
        for apiserver in 0..APISERVERS {
            let trigger = Rc::new(Notify::new());
            if Resource::BUSY.contains(&resource) {
                triggers.push((resource, trigger.clone()));
            }
            cluster.spawn(async move |cluster| {
                let mut conn = cluster.conn(resource, apiserver);
                loop {
                    let Err(failure) =
                        watch(cluster, &mut conn, resource, apiserver, &trigger).await;
                    let waited = cluster.back_off(Series::WatchLag, Instant::now(), failure).await;
                    waited.map_err(|error| format!("watch on {}: {error}", resource.prefix()))?;
                }
            });
        }
    }
    triggers
}

async fn watch(
    cluster: &Cluster,
    conn: &mut Conn,
    resource: Resource,
    apiserver: usize,
    trigger: &Notify,
) -> Result<!, Failure> {
    let pb::RangeRequest { key, range_end, .. } = resource.range();
    let mut call = conn.stream(Rpc::WatchRequiringLeader).await?;
    let start_revision =
        cluster.model(resource).start_revision(apiserver, cluster.acknowledged.get());
    call.sender.send(framed(pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: true,
        progress_notify: true,
        ..Default::default()
    }))?;
    let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    let progress = frame(&pb::WatchRequest { request_union });
    loop {
        tokio::select! {
            () = trigger.notified() => call.sender.send(progress.clone())?,
            message = call.receiver.next() => {
                let message = message?.ok_or_else(|| Failure::Transport("watch ended".into()))?;
                receive(cluster, resource, apiserver, message).map_err(Failure::InvalidResponse)?;
            }
        }
    }
}

fn receive(
    cluster: &Cluster,
    resource: Resource,
    apiserver: usize,
    message: bytes::Bytes,
) -> Checked {
    let response = pb::WatchResponse::decode(message).map_err(|error| error.to_string())?;
    let pb::WatchResponse { cancel_reason, compact_revision, .. } = &response;
    ensure!(!response.canceled, "canceled: {cancel_reason:?}, compact revision {compact_revision}");
    let mut model = cluster.model(resource);
    if response.created {
        cluster.watches_created.update(|count| count + 1);
    } else if response.events.is_empty() {
        model.record_progress(apiserver, model::revision(&response.header));
    }
    for event in &response.events {
        cluster.record(Series::WatchLag, model.check_event(apiserver, event)?);
    }
    Ok(())
}
