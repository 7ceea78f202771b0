//! Kubernetes Event objects, which are created with a lease and never updated or watched.
//!
//! Their leases expire at times that the server chooses, so only bounds on their number are known.

use super::cluster::Cluster;
use super::model::{self, Checked};
use super::objects::{self, Resource};
use super::report::Series;
use crate::wire::Rpc;
use api::pb::etcdserverpb as pb;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const EVENTS: Resource = Resource::EVENTS;
/// How long kube-apiserver attaches new events to the same lease.
pub const LEASE_REUSE: Duration = Duration::from_secs(60);
/// Minimum lifetime of an event.
pub const EVENT_TTL: Duration = Duration::from_secs(3600);
/// Maximum number of events per lease.
pub const LEASE_KEYS: usize = 1000;

/// Bounds on the number of events.
#[derive(Debug, Default)]
pub struct Events {
    /// Number of events that existed before the run or have been sent.
    pub sent: usize,
    /// The earliest expiry and the number of acknowledged events of each lease.
    leases: Vec<(Instant, usize)>,
}

/// An etcd lease for events.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub id: i64,
    index: usize,
    granted: Instant,
    uses: usize,
}

impl Lease {
    /// Grants a lease. `ttl` is rounded down to seconds.
    pub async fn grant(cluster: &Cluster, ttl: Duration) -> Checked<Lease> {
        let (granted, ttl) = (Instant::now(), ttl.as_secs());
        let request = pb::LeaseGrantRequest { ttl: ttl as i64, id: 0 };
        let (response, _): (pb::LeaseGrantResponse, _) =
            cluster.call(EVENTS, Series::Other, granted, Rpc::LeaseGrant, &request).await?;
        ensure!(response.id != 0 && response.ttl == request.ttl, "wrong lease: {response:?}");
        let leases = &mut cluster.events.borrow_mut().leases;
        leases.push((granted + Duration::from_secs(ttl), 0));
        Ok(Lease { id: response.id, index: leases.len() - 1, granted, uses: 0 })
    }

    /// Records that `count` more events are stored with this lease.
    pub fn acknowledge(&self, cluster: &Cluster, count: usize) {
        cluster.events.borrow_mut().leases[self.index].1 += count;
    }
}

/// Creates one event with the `current` lease, which is replaced when it is full or too old.
pub async fn create(cluster: &Cluster, current: &Mutex<Option<Lease>>, due: Instant) -> Checked {
    let lease = {
        let mut current = current.lock().await;
        let lease = match *current {
            Some(lease) if lease.uses < LEASE_KEYS && lease.granted.elapsed() < LEASE_REUSE => {
                lease
            }
            _ => Lease::grant(cluster, EVENT_TTL + LEASE_REUSE).await?,
        };
        *current.insert(Lease { uses: lease.uses + 1, ..lease })
    };
    let id = cluster.new_id();
    let (key, value) = (EVENTS.key(id), EVENTS.value(id, 1));
    cluster.written.update(|bytes| bytes + value.len() as u64);
    cluster.events.borrow_mut().sent += 1;
    let txn = objects::guarded(key.clone(), 0, objects::put(key.clone(), value, lease.id));
    let (response, retried) = cluster.txn(EVENTS, due, &txn).await?;
    if retried && !response.succeeded {
        let read = cluster.get(EVENTS, Instant::now(), key).await?;
        let kv = read.kvs.first().filter(|kv| kv.version == 1 && kv.lease == lease.id);
        model::check_contents(EVENTS, id, kv.ok_or("a retried create was not applied once")?)?;
    } else {
        model::check_success(&response, false)?;
    }
    lease.acknowledge(cluster, 1);
    Ok(())
}

/// Counts the events and checks the result.
pub async fn count(cluster: &Cluster) -> Checked {
    let leases = cluster.events.borrow().leases.clone();
    let count = cluster.count(EVENTS, EVENTS.range()).await?.count as usize;
    let (now, most) = (Instant::now(), cluster.events.borrow().sent);
    let least: usize = leases.iter().filter(|(end, _)| *end > now).map(|(_, keys)| keys).sum();
    ensure!((least..=most).contains(&count), "{count} Event objects, expected {least}–{most}");
    Ok(())
}
