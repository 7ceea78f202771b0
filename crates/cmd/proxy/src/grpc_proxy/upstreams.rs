//! Chooses the connection to the cluster for each call.
//!
//! A member is fair between connections, and closes one that makes it hold too much. If all clients
//! shared a connection, they would wait behind the heaviest and be disconnected with it. So only
//! *light* calls share one. A call is *heavy* if its response may be large, or if its client has
//! many calls in flight. The heavy calls of a client connection use a *private* upstream.
//!
//! Watches are not routed here. They have their own connection, because clients share them.

use api::pb::etcdserverpb as pb;
use client::Client;
use grpc::Owner;
use parking_lot::Mutex;
use pb::request_op::Request;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of light calls that a client connection has in flight.
const LIGHT_CALLS_MAX: usize = 4;
/// Maximum number of keys in the response to a light call. A lock or compare-and-swap needs fewer.
const LIGHT_KEYS_MAX: u64 = 4;
/// Maximum number of private upstreams, because a proxy exists to spare the members connections.
const PRIVATE_MAX: usize = 64;
/// File descriptors for one private upstream, which may connect to each of five members.
pub const DESCRIPTORS_PER_PRIVATE: usize = 5;

/// Returns the number of private upstreams that fit in an eighth of `descriptors`.
pub fn private_limit(descriptors: usize) -> usize {
    (descriptors / 8 / DESCRIPTORS_PER_PRIVATE).min(PRIVATE_MAX)
}

/// The proxy's clients of the cluster. Each connects when it is first used.
#[derive(Debug)]
pub struct Upstreams {
    pub light: Client,
    private: Vec<Client>,
    /// Serves heavy calls while all private upstreams are taken.
    overflow: Client,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Indexes of the private upstreams that are not taken. The latest to be used comes last.
    free: Vec<usize>,
    /// The client connections that have calls in flight, by ID.
    callers: HashMap<u32, Caller>,
}

#[derive(Debug, Default)]
struct Caller {
    calls: usize,
    heavy_calls: usize,
    /// Index of the private upstream, which the connection keeps while it has heavy calls.
    private: Option<usize>,
}

/// The upstream of one call, which counts as in flight until this is dropped.
#[derive(Debug)]
pub struct Route {
    pub client: Client,
    upstreams: Arc<Upstreams>,
    caller_id: u32,
    is_heavy: bool,
}

impl Upstreams {
    /// Creates upstreams with the settings of `cluster`, of which `private_count` are private.
    pub fn new(cluster: &Client, private_count: usize) -> Arc<Upstreams> {
        Arc::new(Upstreams {
            light: cluster.with_new_connections(),
            private: (0..private_count).map(|_| cluster.with_new_connections()).collect(),
            overflow: cluster.with_new_connections(),
            state: Mutex::new(State {
                free: (0..private_count).collect(),
                callers: HashMap::new(),
            }),
        })
    }

    pub fn set_endpoints(&self, endpoints: &[String]) {
        for client in self.private.iter().chain([&self.light, &self.overflow]) {
            // The proxy accepts any endpoint, and keeps its list if the new one is empty.
            let _ = client.set_endpoints(endpoints);
        }
    }

    /// Routes a call of `owner` whose response has at most `keys_max` keys.
    pub fn route(self: &Arc<Self>, owner: &Owner, keys_max: u64) -> Route {
        let State { free, callers } = &mut *self.state.lock();
        let caller = callers.entry(owner.id()).or_default();

        let light_calls = caller.calls - caller.heavy_calls;
        let is_heavy = keys_max > LIGHT_KEYS_MAX || light_calls >= LIGHT_CALLS_MAX;
        caller.calls += 1;

        let mut client = &self.light;
        if is_heavy {
            caller.heavy_calls += 1;
            if caller.private.is_none() {
                caller.private = free.pop();
            }
            if caller.private.is_none() {
                metrics::Limit::ProxyConnections.report();
            }
            client = caller.private.map_or(&self.overflow, |index| &self.private[index]);
        }
        Route { client: client.clone(), upstreams: self.clone(), caller_id: owner.id(), is_heavy }
    }
}

impl Drop for Route {
    fn drop(&mut self) {
        let State { free, callers } = &mut *self.upstreams.state.lock();
        let caller = callers.get_mut(&self.caller_id).expect("a routed call has a caller");
        caller.calls -= 1;
        caller.heavy_calls -= usize::from(self.is_heavy);

        if caller.heavy_calls == 0 {
            free.extend(caller.private.take());
        }
        if caller.calls == 0 {
            callers.remove(&self.caller_id);
        }
    }
}

/// A request for which the size of the response can be bounded in advance.
pub trait ResponseSize {
    /// Returns the maximum number of keys in the response, or `u64::MAX` if there is none.
    fn keys_max(&self) -> u64 {
        0
    }
}

impl ResponseSize for pb::CompactionRequest {}
impl ResponseSize for pb::MemberListRequest {}
impl ResponseSize for pb::MoveLeaderRequest {}

impl ResponseSize for pb::LeaseTimeToLiveRequest {
    fn keys_max(&self) -> u64 {
        if self.keys { u64::MAX } else { 0 }
    }
}

impl ResponseSize for pb::RangeRequest {
    fn keys_max(&self) -> u64 {
        if self.range_end.is_empty() || self.count_only {
            return 1;
        }
        if self.limit > 0 { self.limit.unsigned_abs() } else { u64::MAX }
    }
}

impl ResponseSize for pb::PutRequest {
    fn keys_max(&self) -> u64 {
        self.prev_kv.into()
    }
}

impl ResponseSize for pb::DeleteRangeRequest {
    fn keys_max(&self) -> u64 {
        if self.prev_kv && !self.range_end.is_empty() { u64::MAX } else { self.prev_kv.into() }
    }
}

impl ResponseSize for pb::TxnRequest {
    fn keys_max(&self) -> u64 {
        let keys_of = |operation: &pb::RequestOp| match &operation.request {
            Some(Request::RequestRange(range)) => range.keys_max(),
            Some(Request::RequestPut(put)) => put.keys_max(),
            Some(Request::RequestDeleteRange(delete)) => delete.keys_max(),
            Some(Request::RequestTxn(txn)) => txn.keys_max(),
            None => 0,
        };
        self.success.iter().chain(&self.failure).map(keys_of).fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_holds_a_private_upstream_while_it_has_heavy_calls() {
        let cluster = Client::new(&client::Config::new(["127.0.0.1:1"])).unwrap();
        let upstreams = Upstreams::new(&cluster, 1);
        let private_of = |owner: &Owner| upstreams.state.lock().callers[&owner.id()].private;
        let [busy, lister] = [(); 2].map(|()| Owner::new(None));

        let light = [(); LIGHT_CALLS_MAX].map(|()| upstreams.route(&busy, 1));
        assert_eq!(private_of(&busy), None);

        let one_more = upstreams.route(&busy, 1);
        let first_list = upstreams.route(&lister, u64::MAX);
        assert_eq!([&busy, &lister].map(private_of), [Some(0), None]);

        drop(one_more);
        let second_list = upstreams.route(&lister, u64::MAX);
        assert_eq!([&busy, &lister].map(private_of), [None, Some(0)]);

        drop((light, first_list, second_list));
        assert!(upstreams.state.lock().callers.is_empty());
    }
}
