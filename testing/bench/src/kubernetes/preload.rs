//! Writes the objects that exist before the measurement, or adopts those of an earlier run.

use super::cluster::Cluster;
use super::events::{EVENT_TTL, LEASE_KEYS, LEASE_REUSE, Lease};
use super::model::{self, Checked};
use super::objects::{self, Resource};
use super::report::Series;
use crate::wire::Rpc;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use std::rc::Rc;
use tokio::task::JoinSet;
use tokio::time::Instant;

const PODS_PER_NODE: usize = 30;
/// Puts per transaction. By default, etcd allows 128 operations and 1.5 MiB.
const BATCH: usize = 100;
/// Number of transactions in flight.
const WRITERS: usize = 8;
/// Keys per page when reading the keys of an earlier run.
const ADOPT_PAGE: i64 = 100_000;

/// Brings every resource up to its size for the planned number of nodes.
pub async fn run(cluster: &Rc<Cluster>) -> Checked {
    let plan = &cluster.plan;
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let existing = cluster.count(Resource::PODS, all).await?.count;
    ensure!(
        plan.resume || existing == 0,
        "found {existing} keys, whose history this benchmark would compact; use an empty etcd, or \
         --resume if an earlier run wrote them"
    );
    for resource in Resource::BUSY {
        adopt(cluster, resource).await?;
    }
    for resource in Resource::BUSY {
        let wanted = plan.nodes * if resource == Resource::PODS { PODS_PER_NODE } else { 1 };
        let missing = wanted.saturating_sub(cluster.model(resource).ids().len());
        fill(cluster, resource, missing).await?;
    }
    let existing = cluster.count(Resource::EVENTS, Resource::EVENTS.range()).await?.count as usize;
    let missing = (plan.nodes * plan.events_per_node).saturating_sub(existing);
    cluster.events.borrow_mut().sent = existing + missing;
    fill(cluster, Resource::EVENTS, missing).await
}

/// Adds the existing objects to the model. Values are not read, because versions determine them.
async fn adopt(cluster: &Cluster, resource: Resource) -> Checked {
    let mut request = pb::RangeRequest { keys_only: true, limit: ADOPT_PAGE, ..resource.range() };
    loop {
        let (page, _): (pb::RangeResponse, _) =
            cluster.call(resource, Series::Scan, Instant::now(), Rpc::Range, &request).await?;
        for kv in &page.kvs {
            cluster.model(resource).insert(resource.id(&kv.key)?, kv);
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
        request.key = [&last.key[..], &[0]].concat().into();
    }
}

async fn fill(cluster: &Rc<Cluster>, resource: Resource, total: usize) -> Checked {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let cluster = cluster.clone();
        writers.spawn_local(async move {
            for done in (writer * LEASE_KEYS..total).step_by(WRITERS * LEASE_KEYS) {
                let mut lease = None;
                if resource == Resource::EVENTS {
                    // Spread the TTLs over an hour, so that events expire as fast as they arrive.
                    let left = (total - done).saturating_sub(LEASE_KEYS) as f64 / total as f64;
                    let ttl = LEASE_REUSE + EVENT_TTL.mul_f64(left);
                    lease = Some(Lease::grant(&cluster, ttl).await?);
                }
                for first in (done..total.min(done + LEASE_KEYS)).step_by(BATCH) {
                    write_batch(&cluster, resource, BATCH.min(total - first), lease).await?;
                }
            }
            Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

async fn write_batch(
    cluster: &Cluster,
    resource: Resource,
    count: usize,
    lease: Option<Lease>,
) -> Checked {
    let ids: Vec<u64> = (0..count).map(|_| cluster.new_id()).collect();
    let lease_id = lease.map_or(0, |lease| lease.id);
    let put = |id: &u64| objects::put(resource.key(*id), resource.value(*id, 1), lease_id);
    // The comparison keeps a retry from applying the batch twice.
    let mut txn = objects::guarded(resource.key(ids[0]), 0, put(&ids[0]));
    txn.success.extend(ids[1..].iter().map(put));
    let explain = |error: String| match error.contains("database space exceeded") {
        true => format!("{error}; set --quota-backend-bytes to 1 GB per 1,000 nodes"),
        false => error,
    };
    let (response, _) = cluster.txn(resource, Instant::now(), &txn).await.map_err(explain)?;
    let mut revision = model::revision(&response.header);
    if !response.succeeded {
        let read = cluster.get(resource, Instant::now(), resource.key(ids[0])).await?;
        revision = read.kvs.first().ok_or("a preload transaction was not applied")?.mod_revision;
    }
    let kv = KeyValue {
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        ..Default::default()
    };
    match lease {
        Some(lease) => lease.acknowledge(cluster, count),
        None => ids.iter().for_each(|id| cluster.model(resource).insert(*id, &kv)),
    }
    Ok(())
}
