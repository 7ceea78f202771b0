//! Client-side load balancing. Like clientv3, it keeps one connection per endpoint and uses them round-robin.
//!
//! ```text
//! Conn (one per worker) ──► Pool (shared by clones) ──► one Channel per reachable endpoint
//! ```
//! Calls in flight on a broken connection fail. Later calls use the other endpoints, or wait for one to come back. Background tasks reconnect, so the only cost per call is a check of the pool's version.

use crate::wire::{Duplex, Failure, Line, Rpc, Target, address, frame, single};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify};

/// How long a call waits when no endpoint is reachable. A server that restarts with a large database may need most of this time.
const PATIENCE: Duration = Duration::from_secs(60);
/// Initial delay before redialing an unreachable endpoint. It doubles up to `REDIAL_MAX`.
const REDIAL: Duration = Duration::from_millis(250);
const REDIAL_MAX: Duration = Duration::from_secs(2);

/// A worker's handle to the cluster. Clones share the underlying connections.
#[derive(Clone)]
pub struct Conn {
    pool: Rc<Pool>,
    /// Cached copy of the pool's connections as of `version`.
    lines: Vec<Line>,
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
            failure = pool.refused() => return Err(failure),
        }
        let conn = Conn { pool, lines: Vec::new(), version: 0 };
        if !target.sync_interval.is_zero() {
            tokio::task::spawn_local(follow_members(conn.clone(), target.sync_interval));
        }
        Ok(conn)
    }

    /// Opens `count` independent handles that start their round-robin at different endpoints.
    pub async fn open_all(target: &Target, count: usize) -> Result<Vec<Conn>, Failure> {
        let mut conns = Vec::with_capacity(count);
        for number in 0..count {
            let conn = Conn::open(target).await?;
            conn.pool.turn.set(number % target.addresses.len().max(1));
            conns.push(conn);
        }
        Ok(conns)
    }

    /// Returns whether only one connection has ever been used, in which case response revisions must not decrease.
    pub fn is_steady(&self) -> bool {
        self.pool.dialed.get() <= 1
    }

    /// Sends a unary request and returns the encoded response. If the auth token is rejected, logs in again and retries once.
    pub async fn unary(&mut self, rpc: Rpc, framed: Bytes) -> Result<Bytes, Failure> {
        if self.pool.target.login.is_none() {
            return self.attempt(rpc, framed).await;
        }
        match self.attempt(rpc, framed.clone()).await {
            // Box the login future, so that it does not enlarge the future of every call.
            Err(refused) if Box::pin(self.logs_in_after(&refused)).await => self.attempt(rpc, framed).await,
            answer => answer,
        }
    }

    async fn attempt(&mut self, rpc: Rpc, framed: Bytes) -> Result<Bytes, Failure> {
        single(self.ask(rpc, framed).await?).await
    }

    /// Starts a call, sends its only request message, and returns the pending response.
    pub async fn ask(&mut self, rpc: Rpc, framed: Bytes) -> Result<h2::client::ResponseFuture, Failure> {
        let (response, mut body) = self.next_line().await?.start(rpc)?;
        body.send_data(framed, true)?;
        Ok(response)
    }

    /// Like [`Conn::unary`], but with typed messages. Used for requests that are not measured.
    pub async fn call<Q: Message, A: Message + Default>(&mut self, rpc: Rpc, request: &Q) -> Result<A, Failure> {
        decode(self.unary(rpc, frame(request)).await?)
    }

    /// Opens a bidirectional streaming call.
    pub async fn stream(&mut self, rpc: Rpc) -> Result<Duplex, Failure> {
        Ok(Duplex::of(self.next_line().await?.start(rpc)?))
    }

    /// Returns the next connection in round-robin order, once it can accept another stream.
    async fn next_line(&mut self) -> Result<&mut Line, Failure> {
        loop {
            if self.version != self.pool.version.get() {
                self.take_lines().await?;
            }
            let next = self.pool.turn.get() + 1;
            let turn = if next < self.lines.len() { next } else { 0 };
            self.pool.turn.set(turn);
            match self.lines[turn].ready().await {
                Ok(()) => return Ok(&mut self.lines[turn]),
                Err(_) => self.pool.replace(&self.lines[turn]),
            }
        }
    }

    async fn take_lines(&mut self) -> Result<(), Failure> {
        if tokio::time::timeout(PATIENCE, self.pool.connected()).await.is_err() {
            return Err(Failure::Lost(self.pool.refusal().to_string()));
        }
        self.lines.clone_from(&self.pool.lines.borrow());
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
            Err(refused) if refused.says("etcdserver: authentication is not enabled") => Ok(None),
            answer => decode::<pb::AuthenticateResponse>(answer?).map(|answer| Some(answer.token)),
        }
    }

    /// Authenticates and attaches the new token to all later requests.
    pub async fn log_in(&mut self) -> Result<(), Failure> {
        let token = self.token().await?;
        self.pool.carry(token)
    }

    /// Logs in again if `failure` is an auth token error. Returns whether the call should be retried.
    pub async fn logs_in_after(&mut self, refused: &Failure) -> bool {
        const REFUSALS: [&str; 3] = [
            "etcdserver: invalid auth token",
            "etcdserver: revision of auth store is old",
            "etcdserver: user name is empty",
        ];
        if self.pool.target.login.is_none() || !REFUSALS.iter().any(|text| refused.says(text)) {
            return false;
        }
        let pool = self.pool.clone();
        let _one_at_a_time = pool.logins.lock().await;
        // Skip the login if the pool version changed, because another worker has already refreshed the token.
        self.version != pool.version.get() || self.log_in().await.is_ok()
    }
}

fn decode<A: Message + Default>(answer: Bytes) -> Result<A, Failure> {
    A::decode(answer).map_err(|error| Failure::Wrong(error.to_string()))
}

/// Periodically updates the endpoints from the cluster's member list (`--auto-sync-interval`).
async fn follow_members(mut conn: Conn, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let request = pb::MemberListRequest { linearizable: true };
        let answer: Result<pb::MemberListResponse, Failure> = conn.call(Rpc::MemberList, &request).await;
        // Keep the previous endpoints if MemberList fails.
        if let Ok(list) = answer {
            conn.pool.follow(endpoints(&list.members));
        }
    }
}

/// Returns the members' client addresses. Skips members without a name, which have not started, and learners, which reject most RPCs.
fn endpoints(members: &[pb::Member]) -> Vec<String> {
    let serving = members.iter().filter(|member| !member.name.is_empty() && !member.is_learner);
    serving.flat_map(|member| &member.client_ur_ls).map(|url| address(url)).collect()
}

/// The connections shared by a `Conn` and its clones.
struct Pool {
    target: Target,
    /// The endpoints that are connected or being dialed.
    addresses: RefCell<Vec<String>>,
    lines: RefCell<Vec<Line>>,
    /// The latest dial error of each unreachable endpoint.
    refusals: RefCell<BTreeMap<String, Failure>>,
    token: RefCell<Option<String>>,
    logins: Mutex<()>,
    /// Incremented whenever `channels` changes.
    version: Cell<u64>,
    /// Index of the connection used for the previous call.
    turn: Cell<usize>,
    /// Number of connections established so far.
    dialed: Cell<u64>,
    changed: Notify,
}

impl Pool {
    fn new(target: &Target) -> Pool {
        Pool {
            target: target.clone(),
            addresses: RefCell::new(target.addresses.clone()),
            lines: RefCell::default(),
            refusals: RefCell::default(),
            token: RefCell::new(target.token.clone()),
            logins: Mutex::default(),
            version: Cell::new(0),
            turn: Cell::new(0),
            dialed: Cell::new(0),
            changed: Notify::new(),
        }
    }

    /// Waits until at least one endpoint is connected.
    async fn connected(&self) {
        while self.lines.borrow().is_empty() {
            self.changed.notified().await;
        }
    }

    /// Waits until dialing has failed for every endpoint, and returns one of the errors.
    async fn refused(&self) -> Failure {
        while !self.addresses.borrow().iter().all(|address| self.refusals.borrow().contains_key(address)) {
            self.changed.notified().await;
        }
        self.refusal()
    }

    fn refusal(&self) -> Failure {
        let first = self.refusals.borrow().values().next().cloned();
        first.unwrap_or_else(|| Failure::Transport("no endpoint".to_owned()))
    }

    /// Connects to an endpoint in a background task, retrying with exponential backoff.
    fn dial(self: &Rc<Pool>, address: &str) {
        let (pool, address) = (self.clone(), address.to_owned());
        tokio::task::spawn_local(async move {
            let mut pause = REDIAL;
            while pool.wants(&address) {
                let token = pool.token.borrow().clone();
                match Line::dial(&pool.target, &address, token.as_deref()).await {
                    Ok(mut line) => match line.carry(pool.token.borrow().as_deref()) {
                        // The token was set again, because a worker may have logged in during the dial.
                        Ok(()) => return pool.add(line),
                        Err(failure) => pool.refusals.borrow_mut().insert(address.clone(), failure),
                    },
                    Err(failure) => pool.refusals.borrow_mut().insert(address.clone(), failure),
                };
                pool.changed.notify_waiters();
                tokio::time::sleep(pause).await;
                pause = REDIAL_MAX.min(2 * pause);
            }
        });
    }

    /// Returns whether `address` is still an endpoint. The member list may change during a dial.
    fn wants(&self, address: &str) -> bool {
        self.addresses.borrow().iter().any(|wanted| wanted == address)
    }

    fn add(&self, line: Line) {
        if !self.wants(line.address()) {
            return;
        }
        self.refusals.borrow_mut().remove(line.address());
        self.lines.borrow_mut().push(line);
        self.dialed.set(self.dialed.get() + 1);
        self.change();
    }

    /// Increments the pool version, so that handles refresh their cached connections.
    fn change(&self) {
        self.version.set(self.version.get() + 1);
        self.changed.notify_waiters();
    }

    /// Removes a broken connection and redials its endpoint, unless another worker has already done so.
    fn replace(self: &Rc<Pool>, broken: &Line) {
        let found = self.lines.borrow().iter().position(|line| line.is(broken));
        if let Some(place) = found {
            self.lines.borrow_mut().remove(place);
            self.change();
            self.dial(broken.address());
        }
    }

    fn carry(&self, token: Option<String>) -> Result<(), Failure> {
        self.lines.borrow_mut().iter_mut().try_for_each(|line| line.carry(token.as_deref()))?;
        self.token.replace(token);
        self.change();
        Ok(())
    }

    /// Replaces the endpoint list, dropping connections to removed endpoints and dialing new ones.
    fn follow(self: &Rc<Pool>, addresses: Vec<String>) {
        let before = self.addresses.replace(addresses.clone());
        if addresses == before {
            return;
        }
        self.lines.borrow_mut().retain(|line| self.wants(line.address()));
        self.refusals.borrow_mut().retain(|address, _| addresses.contains(address));
        self.change();
        addresses.iter().filter(|address| !before.contains(address)).for_each(|address| self.dial(address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_endpoints_of_members_that_serve_are_followed() {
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
