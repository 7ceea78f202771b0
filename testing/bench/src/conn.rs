//! Client-side load balancing. Like clientv3, it keeps one connection per endpoint and uses them
//! round-robin.
//!
//! ```text
//! Conn (one per worker) ──► Pool (shared by clones) ──► one Channel per reachable endpoint
//! ```
//! Calls in flight on a broken connection fail. Later calls use the other endpoints, or wait for
//! one to come back. Background tasks reconnect, so the only cost per call is a check of the pool's
//! version.

use crate::wire::{Channel, Duplex, Failure, Rpc, Target, address, frame, receive_unary};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify};

/// How long a call waits when no endpoint is reachable. A server that restarts with a large
/// database may need most of this time.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Initial delay before redialing an unreachable endpoint. It doubles up to `REDIAL_MAX`.
const REDIAL: Duration = Duration::from_millis(250);
const REDIAL_MAX: Duration = Duration::from_secs(2);

/// A worker's handle to the cluster. Clones share the underlying connections.
#[derive(Clone)]
pub struct Conn {
    pool: Rc<Pool>,
    /// Cached copy of the pool's connections as of `version`.
    channels: Vec<Channel>,
    version: u64,
}

impl fmt::Debug for Conn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Conn").finish_non_exhaustive()
    }
}

impl Conn {
    /// Dials all endpoints. Returns as soon as one connects, and fails if all of them fail.
    pub async fn open(target: &Target) -> Result<Conn, Failure> {
        let pool = Rc::new(Pool::new(target));
        target.addresses.iter().for_each(|address| pool.dial(address));
        tokio::select! {
            biased;
            () = pool.connected() => {}
            failure = pool.all_dials_failed() => return Err(failure),
        }
        let conn = Conn { pool, channels: Vec::new(), version: 0 };
        if !target.sync_interval.is_zero() {
            tokio::task::spawn_local(auto_sync(conn.clone(), target.sync_interval));
        }
        Ok(conn)
    }

    /// Opens `count` independent handles that start their round-robin at different endpoints.
    pub async fn open_all(target: &Target, count: usize) -> Result<Vec<Conn>, Failure> {
        let mut conns = Vec::with_capacity(count);
        for number in 0..count {
            let conn = Conn::open(target).await?;
            conn.pool.last_used.set(number % target.addresses.len().max(1));
            conns.push(conn);
        }
        Ok(conns)
    }

    /// Returns whether only one connection has ever been used, in which case response revisions
    /// must not decrease.
    pub fn has_single_channel(&self) -> bool {
        self.pool.dialed.get() <= 1
    }

    /// Sends a unary request and returns the encoded response. If the auth token is rejected, logs
    /// in again and retries once.
    pub async fn unary(&mut self, rpc: Rpc, framed: Bytes) -> Result<Bytes, Failure> {
        if self.pool.target.login.is_none() {
            return self.attempt(rpc, framed).await;
        }
        match self.attempt(rpc, framed.clone()).await {
            // Box the login future, so that it does not enlarge the future of every call.
            Err(failure) if Box::pin(self.reauthenticate(&failure)).await => {
                self.attempt(rpc, framed).await
            }
            response => response,
        }
    }

    async fn attempt(&mut self, rpc: Rpc, framed: Bytes) -> Result<Bytes, Failure> {
        receive_unary(self.send_request(rpc, framed).await?).await
    }

    /// Starts a call, sends its only request message, and returns the pending response.
    pub async fn send_request(
        &mut self,
        rpc: Rpc,
        framed: Bytes,
    ) -> Result<h2::client::ResponseFuture, Failure> {
        let (response, mut body) = self.next_channel().await?.start(rpc)?;
        body.send_data(framed, true)?;
        Ok(response)
    }

    /// Like [`Conn::unary`], but with typed messages. Used for requests that are not measured.
    pub async fn call<Q: Message, A: Message + Default>(
        &mut self,
        rpc: Rpc,
        request: &Q,
    ) -> Result<A, Failure> {
        decode(self.unary(rpc, frame(request)).await?)
    }

    /// Opens a bidirectional streaming call.
    pub async fn stream(&mut self, rpc: Rpc) -> Result<Duplex, Failure> {
        Ok(Duplex::new(self.next_channel().await?.start(rpc)?))
    }

    /// Returns the next connection in round-robin order, once it can accept another stream.
    async fn next_channel(&mut self) -> Result<&mut Channel, Failure> {
        loop {
            if self.version != self.pool.version.get() {
                self.refresh_channels().await?;
            }
            let next = self.pool.last_used.get() + 1;
            let index = if next < self.channels.len() { next } else { 0 };
            self.pool.last_used.set(index);
            match self.channels[index].ready().await {
                Ok(()) => return Ok(&mut self.channels[index]),
                Err(_) => self.pool.replace(&self.channels[index]),
            }
        }
    }

    async fn refresh_channels(&mut self) -> Result<(), Failure> {
        if tokio::time::timeout(RECONNECT_TIMEOUT, self.pool.connected()).await.is_err() {
            return Err(Failure::Unreachable(self.pool.first_dial_error().to_string()));
        }
        self.channels.clone_from(&self.pool.channels.borrow());
        self.version = self.pool.version.get();
        Ok(())
    }

    /// Requests a new auth token. Returns `None` if no user is configured or auth is disabled.
    pub async fn token(&mut self) -> Result<Option<String>, Failure> {
        let Some(login) = self.pool.target.login.clone() else {
            return Ok(None);
        };
        let request = pb::AuthenticateRequest { name: login.name, password: login.password };
        match self.attempt(Rpc::Authenticate, frame(&request)).await {
            Err(failure) if failure.has_message("etcdserver: authentication is not enabled") => {
                Ok(None)
            }
            response => {
                decode::<pb::AuthenticateResponse>(response?).map(|response| Some(response.token))
            }
        }
    }

    /// Authenticates and attaches the new token to all later requests.
    async fn log_in(&mut self) -> Result<(), Failure> {
        let token = self.token().await?;
        self.pool.set_token(token)
    }

    /// Logs in again if `failure` is an auth token error. Returns whether the call should be
    /// retried.
    async fn reauthenticate(&mut self, failure: &Failure) -> bool {
        const TOKEN_ERRORS: [&str; 3] = [
            "etcdserver: invalid auth token",
            "etcdserver: revision of auth store is old",
            "etcdserver: user name is empty",
        ];
        if self.pool.target.login.is_none()
            || !TOKEN_ERRORS.iter().any(|text| failure.has_message(text))
        {
            return false;
        }
        let pool = self.pool.clone();
        let _login_guard = pool.login_lock.lock().await;
        // Skip the login if the pool version changed, because another worker has already refreshed
        // the token.
        self.version != pool.version.get() || self.log_in().await.is_ok()
    }
}

fn decode<A: Message + Default>(response: Bytes) -> Result<A, Failure> {
    A::decode(response).map_err(|error| Failure::InvalidResponse(error.to_string()))
}

/// Periodically updates the endpoints from the cluster's member list (`--auto-sync-interval`).
async fn auto_sync(mut conn: Conn, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let request = pb::MemberListRequest { linearizable: true };
        let response: Result<pb::MemberListResponse, Failure> =
            conn.call(Rpc::MemberList, &request).await;
        // Keep the previous endpoints if MemberList fails.
        if let Ok(list) = response {
            conn.pool.set_endpoints(endpoints(&list.members));
        }
    }
}

/// Returns the members' client addresses. Skips members without a name, which have not started, and
/// learners, which reject most RPCs.
fn endpoints(members: &[pb::Member]) -> Vec<String> {
    let serving = members.iter().filter(|member| !member.name.is_empty() && !member.is_learner);
    serving.flat_map(|member| &member.client_ur_ls).map(|url| address(url)).collect()
}

/// The connections shared by a `Conn` and its clones.
struct Pool {
    target: Target,
    /// The endpoints that are connected or being dialed.
    addresses: RefCell<Vec<String>>,
    channels: RefCell<Vec<Channel>>,
    /// The latest dial error of each unreachable endpoint.
    dial_errors: RefCell<BTreeMap<String, Failure>>,
    token: RefCell<Option<String>>,
    login_lock: Mutex<()>,
    /// Incremented whenever `channels` changes.
    version: Cell<u64>,
    /// Index of the connection used for the previous call.
    last_used: Cell<usize>,
    /// Number of connections established so far.
    dialed: Cell<u64>,
    changed: Notify,
}

impl Pool {
    fn new(target: &Target) -> Pool {
        Pool {
            target: target.clone(),
            addresses: RefCell::new(target.addresses.clone()),
            channels: RefCell::default(),
            dial_errors: RefCell::default(),
            token: RefCell::new(target.token.clone()),
            login_lock: Mutex::default(),
            version: Cell::new(0),
            last_used: Cell::new(0),
            dialed: Cell::new(0),
            changed: Notify::new(),
        }
    }

    /// Waits until at least one endpoint is connected.
    async fn connected(&self) {
        while self.channels.borrow().is_empty() {
            self.changed.notified().await;
        }
    }

    /// Waits until dialing has failed for every endpoint, and returns one of the errors.
    async fn all_dials_failed(&self) -> Failure {
        while !self
            .addresses
            .borrow()
            .iter()
            .all(|address| self.dial_errors.borrow().contains_key(address))
        {
            self.changed.notified().await;
        }
        self.first_dial_error()
    }

    fn first_dial_error(&self) -> Failure {
        let first = self.dial_errors.borrow().values().next().cloned();
        first.unwrap_or_else(|| Failure::Transport("no endpoint".to_owned()))
    }

    /// Connects to an endpoint in a background task, retrying with exponential backoff.
    fn dial(self: &Rc<Pool>, address: &str) {
        let (pool, address) = (self.clone(), address.to_owned());
        tokio::task::spawn_local(async move {
            let mut backoff = REDIAL;
            while pool.has_endpoint(&address) {
                let token = pool.token.borrow().clone();
                match Channel::dial(&pool.target, &address, token.as_deref()).await {
                    Ok(mut channel) => match channel.set_token(pool.token.borrow().as_deref()) {
                        // `set_token` above refreshed the auth token, because another worker may
                        // have logged in during the dial.
                        Ok(()) => return pool.add(channel),
                        Err(failure) => {
                            pool.dial_errors.borrow_mut().insert(address.clone(), failure)
                        }
                    },
                    Err(failure) => pool.dial_errors.borrow_mut().insert(address.clone(), failure),
                };
                pool.changed.notify_waiters();
                tokio::time::sleep(backoff).await;
                backoff = REDIAL_MAX.min(2 * backoff);
            }
        });
    }

    /// Returns whether `address` is still an endpoint. The member list may change during a dial.
    fn has_endpoint(&self, address: &str) -> bool {
        self.addresses.borrow().iter().any(|wanted| wanted == address)
    }

    fn add(&self, channel: Channel) {
        if !self.has_endpoint(channel.address()) {
            return;
        }
        self.dial_errors.borrow_mut().remove(channel.address());
        self.channels.borrow_mut().push(channel);
        self.dialed.set(self.dialed.get() + 1);
        self.notify_changed();
    }

    /// Increments the pool version, so that handles refresh their cached connections.
    fn notify_changed(&self) {
        self.version.set(self.version.get() + 1);
        self.changed.notify_waiters();
    }

    /// Removes a broken connection and redials its endpoint, unless another worker has already done
    /// so.
    fn replace(self: &Rc<Pool>, broken: &Channel) {
        let found =
            self.channels.borrow().iter().position(|channel| channel.same_connection(broken));
        if let Some(index) = found {
            self.channels.borrow_mut().remove(index);
            self.notify_changed();
            self.dial(broken.address());
        }
    }

    fn set_token(&self, token: Option<String>) -> Result<(), Failure> {
        self.channels
            .borrow_mut()
            .iter_mut()
            .try_for_each(|channel| channel.set_token(token.as_deref()))?;
        self.token.replace(token);
        self.notify_changed();
        Ok(())
    }

    /// Replaces the endpoint list, dropping connections to removed endpoints and dialing new ones.
    fn set_endpoints(self: &Rc<Pool>, addresses: Vec<String>) {
        let before = self.addresses.replace(addresses.clone());
        if addresses == before {
            return;
        }
        self.channels.borrow_mut().retain(|channel| self.has_endpoint(channel.address()));
        self.dial_errors.borrow_mut().retain(|address, _| addresses.contains(address));
        self.notify_changed();
        addresses
            .iter()
            .filter(|address| !before.contains(address))
            .for_each(|address| self.dial(address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_exclude_learners_and_unstarted_members() {
        let member = |name: &str, is_learner, urls: &[&str]| pb::Member {
            name: name.to_owned(),
            is_learner,
            client_ur_ls: urls.iter().map(|url| (*url).to_owned()).collect(),
            ..pb::Member::default()
        };
        let members = [
            member("a", false, &["http://10.0.0.1:2379", "https://a.example:2379/"]),
            member("", false, &["http://10.0.0.2:2379"]),
            member("c", true, &["http://10.0.0.3:2379"]),
        ];
        assert_eq!(endpoints(&members), ["10.0.0.1:2379", "a.example:2379"]);
    }
}
