//! Multi-member test clusters. Members are named m1, m2 and so on.
//!
//! [`Cluster`] has a fixed set of members. In [`TestCluster`], members can be stopped, restarted,
//! added and removed. Each member is identified by an index and keeps its name, addresses and data
//! directory across restarts, although its binary may change.

use crate::forwarder::{Delay, Forwarder};
use crate::process::{Launch, Server, StartFailure, free_port};
use crate::request;
use crate::wire::Wire;
use api::pb::etcdserverpb as pb;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};
use tonic::Status;

/// Maximum time to wait for the cluster to converge, for example on a leader or a member list.
pub const CLUSTER_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a single attempt of a request that is retried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between polls while waiting for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const LEARNER_BEHIND: &str =
    "etcdserver: can only promote a learner member which is in sync with leader";
/// Text that a Go etcd member logs once the cluster has agreed on its version.
const VERSION_KNOWN: &str = "\"updated storage version\",\"new-storage-version\":\"3.7.0\"";

/// A fixed set of running members, which are killed when this value is dropped.
#[derive(Debug)]
pub struct Cluster {
    pub members: Vec<Server>,
}

/// Returns a launch configuration for each member of a new cluster, with data directories under
/// `dir`.
pub fn plan(binary: &Path, dir: &Path, count: usize) -> Vec<Launch> {
    plan_with(&vec![binary.to_owned(); count], dir, |_, launch| launch)
}

/// Returns a launch configuration for each member of a new cluster, one per entry of `binaries`.
/// `configure` receives each member's index and configuration and may change its addresses or
/// flags.
pub fn plan_with(
    binaries: &[PathBuf],
    dir: &Path,
    configure: impl Fn(usize, Launch) -> Launch,
) -> Vec<Launch> {
    let launch = |(n, binary): (usize, &PathBuf)| {
        configure(n, Launch::new(binary, &dir.join(format!("m{}", n + 1))))
    };
    let launches: Vec<Launch> = binaries.iter().enumerate().map(launch).collect();
    let all = initial_cluster(&launches);
    let named = |(n, launch): (usize, Launch)| {
        launch.with_flags(&[&format!("--name=m{n}"), &format!("--initial-cluster={all}")])
    };
    (1..).zip(launches).map(named).collect()
}

/// Returns the value of `--initial-cluster` for these members: `m1=URL,m2=URL,...`.
pub fn initial_cluster(launches: &[Launch]) -> String {
    let member = |(n, launch): (usize, &Launch)| format!("m{n}={}", launch.peer_url());
    (1..).zip(launches).map(member).collect::<Vec<_>>().join(",")
}

impl Cluster {
    /// Bootstraps a Go etcd cluster and waits until it has agreed on the cluster version.
    pub fn bootstrap(binary: &Path, dir: &Path, count: usize) -> Cluster {
        let members = start_on_free_ports(dir, || plan(binary, dir, count)).1;
        let cluster = Cluster { members };
        cluster.wait_for_log(VERSION_KNOWN);
        cluster
    }

    /// Starts all members concurrently, because no member becomes ready without a quorum.
    ///
    /// # Errors
    /// Returns the first startup failure. The other members are stopped.
    pub fn start(launches: &[Launch]) -> Result<Cluster, StartFailure> {
        Ok(Cluster { members: start_all(launches)? })
    }

    /// Waits until every member has logged `text`.
    pub fn wait_for_log(&self, text: &str) {
        for member in &self.members {
            assert!(
                member.wait_for_log(text, CLUSTER_TIMEOUT),
                "{text} not found in log:\n{}",
                member.log()
            );
        }
    }

    /// Returns the members' client addresses as a comma-separated list of `host:port`.
    pub fn endpoints(&self) -> String {
        self.members.iter().map(Server::client_address).collect::<Vec<_>>().join(",")
    }
}

fn start_all(launches: &[Launch]) -> Result<Vec<Server>, StartFailure> {
    std::thread::scope(|scope| {
        let starts: Vec<_> =
            launches.iter().map(|launch| scope.spawn(|| launch.try_start())).collect();
        starts
            .into_iter()
            .map(|start| start.join().expect("member startup thread panicked"))
            .collect()
    })
}

/// Starts the members returned by `plan`, retrying with new ports if another process has taken one.
fn start_on_free_ports(dir: &Path, plan: impl Fn() -> Vec<Launch>) -> (Vec<Launch>, Vec<Server>) {
    for _ in 0..5 {
        let launches = plan();
        match start_all(&launches) {
            Ok(members) => return (launches, members),
            Err(error) if error.log.contains("address already in use") => {
                // Wipe the data, because members that did start have persisted their peers' old
                // ports.
                std::fs::remove_dir_all(dir).expect("failed to remove the test directory");
                std::fs::create_dir_all(dir).expect("failed to create the test directory");
            }
            Err(error) => panic!("a member did not start: {error}"),
        }
    }
    panic!("no free ports")
}

/// Starts a single-member cluster and adds a learner. Returns the voter and the learner.
pub async fn with_learner(binary: &Path, dir: &Path) -> (Server, Server) {
    let voter = Launch::new(binary, &dir.join("voter")).start();
    let launch = Launch::new(binary, &dir.join("learner"));
    let request = pb::MemberAddRequest { peer_ur_ls: vec![launch.peer_url()], is_learner: true };
    let wire = Wire::connect(&voter.client_url()).await;
    let _: pb::MemberAddResponse =
        wire.unary(request::MEMBER_ADD, &request).await.expect("failed to add a learner");
    let cluster = format!(
        "--initial-cluster=default={},learner={}",
        voter.launch().peer_url(),
        launch.peer_url()
    );
    let launch =
        launch.with_flags(&["--name=learner", "--initial-cluster-state=existing", &cluster]);
    (voter, launch.try_start().unwrap_or_else(|error| panic!("{error}")))
}

/// A cluster whose members can be stopped, restarted, added and removed by index. Running members
/// are killed on drop.
#[derive(Debug)]
pub struct TestCluster {
    launches: Vec<Launch>,
    running: Vec<Option<Server>>,
}

impl TestCluster {
    /// Bootstraps a cluster on free ports with one member per binary, passing `flags` to each.
    pub fn bootstrap(binaries: &[PathBuf], dir: &Path, flags: &[&str]) -> TestCluster {
        TestCluster::bootstrap_with(binaries, dir, |_, launch| launch.with_flags(flags))
    }

    /// Like [`TestCluster::bootstrap`], but lets `configure` change each member's launch
    /// configuration.
    pub fn bootstrap_with(
        binaries: &[PathBuf],
        dir: &Path,
        configure: impl Fn(usize, Launch) -> Launch,
    ) -> TestCluster {
        let data = dir.join("members");
        std::fs::create_dir_all(&data).expect("failed to create the test directory");
        let (launches, servers) =
            start_on_free_ports(&data, || plan_with(binaries, &data, &configure));
        TestCluster { launches, running: servers.into_iter().map(Some).collect() }
    }

    /// Like [`TestCluster::bootstrap`], but peers reach each member through a proxy with a `delay`.
    pub fn bootstrap_behind_proxies(
        binaries: &[PathBuf],
        dir: &Path,
        flags: &[&str],
        delay: Delay,
    ) -> (TestCluster, Vec<Forwarder>) {
        let mut launches = plan_with(binaries, dir, |_, launch| launch.with_flags(flags));

        let mut proxies = Vec::new();
        let mut members = Vec::new();
        for (number, launch) in (1..).zip(&mut launches) {
            let proxy = Forwarder::start(&format!("{}:{}", launch.host, launch.peer_port));
            proxy.set_delay(delay);
            launch.flags.push(format!("--initial-advertise-peer-urls={}", proxy.url()));
            members.push(format!("m{number}={}", proxy.url()));
            proxies.push(proxy);
        }

        for launch in &mut launches {
            launch.flags.push(format!("--initial-cluster={}", members.join(",")));
        }
        (TestCluster::from_launches(launches), proxies)
    }

    /// Starts members from complete launch configurations, without adding any flags.
    pub fn from_launches(launches: Vec<Launch>) -> TestCluster {
        let indexes: Vec<usize> = (0..launches.len()).collect();
        let running = indexes.iter().map(|_| None).collect();
        let mut all = TestCluster { launches, running };
        all.start_members(&indexes);
        all
    }

    /// Returns the number of members, including stopped and removed ones.
    pub fn count(&self) -> usize {
        self.launches.len()
    }

    /// Returns the indexes of the running members.
    pub fn running(&self) -> Vec<usize> {
        (0..self.count()).filter(|n| self.running[*n].is_some()).collect()
    }

    /// Returns the launch configuration used for the next start of member `n`.
    pub fn launch(&mut self, n: usize) -> &mut Launch {
        &mut self.launches[n]
    }

    /// Returns the client URL of member `n`.
    pub fn url(&self, n: usize) -> String {
        self.launches[n].client_url()
    }

    /// Returns the client URLs of the running members.
    pub fn urls(&self) -> Vec<String> {
        self.running().into_iter().map(|n| self.url(n)).collect()
    }

    /// Returns the process of member `n`. Panics if the member is not running.
    pub fn server(&self, n: usize) -> &Server {
        self.running[n].as_ref().unwrap_or_else(|| panic!("member {n} is not running"))
    }

    /// Kills the process of member `n` without a graceful shutdown.
    pub fn kill(&mut self, n: usize) {
        self.take_server(n).kill();
    }

    /// Stops member `n` gracefully and waits for it to exit.
    pub fn stop(&mut self, n: usize) -> ExitStatus {
        self.take_server(n).stop()
    }

    /// Takes ownership of the process of member `n`, so that the test can terminate it.
    pub fn take_server(&mut self, n: usize) -> Server {
        self.running[n].take().unwrap_or_else(|| panic!("member {n} is not running"))
    }

    /// Starts member `n` and waits until it serves clients.
    pub fn start(&mut self, n: usize) {
        self.start_members(&[n]);
    }

    /// Starts member `n` without waiting for it, because it may be unable to reach a quorum.
    pub fn spawn(&mut self, n: usize) {
        self.running[n] = Some(self.launches[n].spawn());
    }

    /// Starts several members concurrently, because they may need each other to reach quorum.
    pub fn start_members(&mut self, indexes: &[usize]) {
        let launches: Vec<Launch> = indexes.iter().map(|n| self.launches[*n].clone()).collect();
        let servers = start_all(&launches).unwrap_or_else(|error| panic!("{indexes:?}: {error}"));
        for (n, server) in indexes.iter().zip(servers) {
            self.running[*n] = Some(server);
        }
    }

    /// Adds a voter via member `via` and starts it with the flags that `etcdctl member add` prints.
    /// Returns the new member's index.
    pub async fn join(&mut self, via: usize, launch: Launch) -> usize {
        self.join_as(via, launch, false).await
    }

    /// Like [`TestCluster::join`], but adds a learner if `is_learner` is true.
    pub async fn join_as(&mut self, via: usize, launch: Launch, is_learner: bool) -> usize {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![launch.peer_url()], is_learner };
        let added: pb::MemberAddResponse =
            self.reconfigure(via, request::MEMBER_ADD, &request).await;
        self.start_added(launch, &added.members).await
    }

    /// Adds a learner with a mistyped peer URL (one extra digit), corrects the URL, and starts the
    /// learner. Returns its index.
    pub async fn join_after_url_typo(&mut self, via: usize, launch: Launch) -> usize {
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![format!("{}0", launch.peer_url())],
            is_learner: true,
        };
        let added: pb::MemberAddResponse =
            self.reconfigure(via, request::MEMBER_ADD, &request).await;
        self.wait_for_member_count_on_all(added.members.len()).await;
        let id = added.member.expect("MemberAdd should return the new member").id;
        let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![launch.peer_url()] };
        let updated: pb::MemberUpdateResponse =
            self.reconfigure(via, request::MEMBER_UPDATE, &request).await;
        // A Go member fetches the member list from one peer, and exits if that one lags.
        let is_corrected =
            |member: &pb::Member| member.id == id && member.peer_ur_ls == request.peer_ur_ls;
        for n in self.running() {
            self.wait_for_member_list(n, |members| members.iter().any(is_corrected)).await;
        }
        self.start_added(launch, &updated.members).await
    }

    async fn start_added(&mut self, launch: Launch, members: &[pb::Member]) -> usize {
        let name = format!("m{}", self.count() + 1);
        let named = |member: &pb::Member| {
            let own = if member.name.is_empty() { &name } else { &member.name };
            member.peer_ur_ls.iter().map(|url| format!("{own}={url}")).collect::<Vec<_>>().join(",")
        };
        let initial: Vec<String> = members.iter().map(named).collect();
        // A Go member fetches the member list from one peer, and exits if that one lags.
        self.wait_for_member_count_on_all(members.len()).await;
        self.launches.push(launch.with_flags(&[
            &format!("--name={name}"),
            &format!("--initial-cluster={}", initial.join(",")),
            "--initial-cluster-state=existing",
        ]));
        self.running.push(None);
        self.start(self.count() - 1);
        self.count() - 1
    }

    /// Waits until the local member list of member `n` has `members` entries.
    async fn wait_for_member_count(&self, n: usize, members: usize) {
        self.wait_for_member_list(n, |list| list.len() == members).await;
    }

    async fn wait_for_member_list(&self, n: usize, condition: impl Fn(&[pb::Member]) -> bool) {
        let (wire, deadline) = (self.wire(n), Instant::now() + CLUSTER_TIMEOUT);
        loop {
            let request = pb::MemberListRequest { linearizable: false };
            let list: Result<pb::MemberListResponse, Status> =
                wire.unary(request::MEMBER_LIST, &request).await;
            if list.as_ref().is_ok_and(|list| condition(&list.members)) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "member {n} did not apply the membership change: {list:?}\n{}",
                self.logs()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes member `n` via member `via` and waits for it to exit with status 0. Returns the
    /// removed member's log.
    pub async fn remove(&mut self, n: usize, via: usize) -> String {
        let request = pb::MemberRemoveRequest { id: self.id(n).await };
        let _: pb::MemberRemoveResponse =
            self.reconfigure(via, request::MEMBER_REMOVE, &request).await;
        let mut server = self.take_server(n);
        let status = server.wait_for_exit();
        let log = server.log();
        assert!(
            status.code() == Some(0) && log.contains("permanently removed from the cluster"),
            "{status}: {log}"
        );
        log
    }

    /// Promotes learner `n` to a voter by sending the request to member `via`.
    pub async fn promote(&self, n: usize, via: usize) {
        let request = pb::MemberPromoteRequest { id: self.id(n).await };
        let promoted: pb::MemberPromoteResponse =
            self.reconfigure(via, request::MEMBER_PROMOTE, &request).await;
        assert!(
            promoted.members.iter().any(|member| member.id == request.id && !member.is_learner),
            "{promoted:?}"
        );
    }

    /// Adds a second peer URL to member `n` and removes it again, waiting for all running members
    /// to apply each change.
    pub async fn cycle_peer_urls(&self, n: usize, via: usize) {
        let (id, own) = (self.id(n).await, self.launches[n].peer_url());
        for urls in
            [vec![format!("http://127.0.0.1:{}", free_port()), own.clone()], vec![own.clone()]]
        {
            let request = pb::MemberUpdateRequest { id, peer_ur_ls: urls.clone() };
            let _: pb::MemberUpdateResponse =
                self.reconfigure(via, request::MEMBER_UPDATE, &request).await;
            for member in self.running() {
                let is_updated =
                    |member: &pb::Member| member.id == id && member.peer_ur_ls.len() == urls.len();
                self.wait_for_member_list(member, |members| members.iter().any(is_updated)).await;
            }
        }
    }

    /// Adds a learner that is never started and removes it again, both via member `via`. Waits for
    /// all running members to apply each change.
    pub async fn change_members(&self, via: usize) {
        let added = self.add_unstarted_member(via, true).await;
        let request = pb::MemberRemoveRequest {
            id: added.member.expect("MemberAdd should return the new member").id,
        };
        let _: pb::MemberRemoveResponse =
            self.reconfigure(via, request::MEMBER_REMOVE, &request).await;
        self.wait_for_member_count_on_all(added.members.len() - 1).await;
    }

    /// Adds a member that is never started, and waits for all running members to list it.
    pub async fn add_unstarted_member(
        &self,
        via: usize,
        is_learner: bool,
    ) -> pb::MemberAddResponse {
        // Give the new member an unused peer URL, because etcd derives the member ID from the URL
        // and the current time in seconds, and rejects the ID of a previously removed member.
        let url = format!("http://127.0.0.1:{}", free_port());
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url], is_learner };
        let added: pb::MemberAddResponse =
            self.reconfigure(via, request::MEMBER_ADD, &request).await;
        self.wait_for_member_count_on_all(added.members.len()).await;
        added
    }

    async fn wait_for_member_count_on_all(&self, members: usize) {
        for n in self.running() {
            self.wait_for_member_count(n, members).await;
        }
    }

    /// Sends a membership change, with retries because the server rejects it until peers have been
    /// connected for 5 s.
    async fn reconfigure<A: prost::Message + Default>(
        &self,
        via: usize,
        path: &'static str,
        request: &impl prost::Message,
    ) -> A {
        let (wire, deadline) =
            (Wire::lazy(&self.url(via), CLUSTER_TIMEOUT), Instant::now() + CLUSTER_TIMEOUT);
        loop {
            match wire.unary(path, request).await {
                Ok(response) => return response,
                Err(e) => {
                    let retryable =
                        ["etcdserver: unhealthy cluster", LEARNER_BEHIND].contains(&e.message());
                    assert!(
                        retryable && Instant::now() < deadline,
                        "{path} via member {via} failed: {e}\n{}",
                        self.logs()
                    );
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a client for member `n`. It connects lazily, so the member need not be running yet.
    pub fn wire(&self, n: usize) -> Wire {
        Wire::lazy(&self.url(n), ATTEMPT_TIMEOUT)
    }

    /// Returns a client for member `n` that retries requests across leader changes.
    pub fn retrying(&self, n: usize) -> Wire {
        Wire::retrying(&self.url(n))
    }

    /// Returns the Status response of member `n`.
    ///
    /// # Errors
    /// Fails if the member does not respond.
    pub async fn status(&self, n: usize) -> Result<pb::StatusResponse, Status> {
        self.wire(n).unary(request::STATUS, &pb::StatusRequest {}).await
    }

    /// Returns the member ID of member `n`.
    pub async fn id(&self, n: usize) -> u64 {
        let status: Result<pb::StatusResponse, Status> =
            self.retrying(n).unary(request::STATUS, &pb::StatusRequest {}).await;
        status
            .unwrap_or_else(|e| panic!("member {n}: {e}"))
            .header
            .expect("response should have a header")
            .member_id
    }

    /// Waits until all running members agree on the leader and term, and returns the leader's
    /// index.
    pub async fn leader(&self) -> usize {
        let running = self.running();
        self.leader_among(&running).await
    }

    /// Returns the term of the leader that all running members follow.
    pub async fn term(&self) -> u64 {
        let wire = self.retrying(self.leader().await);
        let status: pb::StatusResponse = wire
            .unary(request::STATUS, &pb::StatusRequest {})
            .await
            .expect("Status request to the leader failed");
        status.raft_term
    }

    /// Makes member `n` the leader, transferring leadership if necessary.
    pub async fn ensure_leader(&self, n: usize) {
        let (request, deadline) = (
            pb::MoveLeaderRequest { target_id: self.id(n).await },
            Instant::now() + CLUSTER_TIMEOUT,
        );
        loop {
            let leader = self.leader().await;
            if leader == n {
                return;
            }
            // Retry, because a slow disk can delay a vote until the leadership transfer times out.
            let moved: Result<pb::MoveLeaderResponse, Status> =
                self.wire(leader).unary(request::MOVE_LEADER, &request).await;
            assert!(
                moved.is_ok() || Instant::now() < deadline,
                "member {leader} did not transfer leadership: {moved:?}\n{}",
                self.logs()
            );
        }
    }

    /// Waits until the members in `indexes` agree on a term and on a leader among themselves, and
    /// returns the leader's index.
    pub async fn leader_among(&self, indexes: &[usize]) -> usize {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        loop {
            let mut seen = Vec::new();
            for n in indexes {
                seen.extend(self.status(*n).await.ok().map(|status| (*n, status)));
            }
            let views: BTreeSet<_> =
                seen.iter().map(|(_, status)| (status.leader, status.raft_term)).collect();
            let own =
                |status: &pb::StatusResponse| status.header.as_ref().map(|header| header.member_id);
            let leader = seen.iter().find(|(_, status)| own(status) == Some(status.leader));
            if let (Some((n, _)), 1, true) = (leader, views.len(), seen.len() == indexes.len()) {
                return *n;
            }
            assert!(
                Instant::now() < deadline,
                "members did not agree on a leader: {views:?}\n{}",
                self.logs()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Puts `key` via member `n` and returns the revision.
    ///
    /// # Errors
    /// Returns the member's error, or a timeout error if it does not respond.
    pub async fn put(&self, n: usize, key: &str) -> Result<i64, Status> {
        let wire = Wire::lazy(&self.url(n), crate::wire::RPC_TIMEOUT);
        let response: pb::PutResponse = wire.unary(request::PUT, &request::put(key, "v")).await?;
        Ok(response.header.expect("response should have a header").revision)
    }

    /// Puts `key` via member `n`, retrying until it succeeds, and returns the revision.
    pub async fn put_with_retry(&self, n: usize, key: &str) -> i64 {
        let (wire, deadline) = (self.wire(n), Instant::now() + CLUSTER_TIMEOUT);
        loop {
            let response: Result<pb::PutResponse, Status> =
                wire.unary(request::PUT, &request::put(key, "v")).await;
            match response {
                Ok(response) => {
                    return response.header.expect("response should have a header").revision;
                }
                Err(e) => assert!(
                    Instant::now() < deadline,
                    "put of {key} via member {n} failed: {e}\n{}",
                    self.logs()
                ),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes a key via each running member, waits until all members have applied the writes, and
    /// asserts that their KV hashes match.
    pub async fn assert_consistent(&self) {
        let mut revision = 0;
        for n in self.running() {
            revision = self.put_with_retry(n, &format!("agree{n}")).await;
        }
        self.assert_consistent_at(revision).await;
    }

    /// Waits until all running members have applied `revision`, and asserts that their KV hashes at
    /// that revision match.
    pub async fn assert_consistent_at(&self, revision: i64) {
        let mut hashes = BTreeSet::new();
        for n in self.running() {
            self.wait_for_revision(n, revision).await;
            let hash: Result<pb::HashKvResponse, Status> =
                self.retrying(n).unary(request::HASH_KV, &request::hash_kv(revision)).await;
            let hash = hash.unwrap_or_else(|e| panic!("HashKV failed on member {n}: {e}"));
            // Accept a `hash_revision` of 0, because etcd 3.5 does not set that field of the HashKV
            // response.
            assert!([0, revision].contains(&hash.hash_revision), "{hash:?}");
            hashes.insert((hash.hash, hash.compact_revision));
        }
        assert_eq!(
            hashes.len(),
            1,
            "member hashes differ at revision {revision}: {hashes:?}\n{}",
            self.logs()
        );
    }

    /// Waits until a member has applied a revision.
    pub async fn wait_for_revision(&self, n: usize, revision: i64) {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        loop {
            let status = self.status(n).await;
            let reached =
                status.as_ref().ok().and_then(|s| s.header.as_ref()).map(|header| header.revision);
            if reached >= Some(revision) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "member {n} did not reach revision {revision}: {status:?}\n{}",
                self.logs()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls until `condition` holds. `what` describes it for the failure message.
    pub async fn wait_until(&self, what: &str, mut condition: impl AsyncFnMut() -> bool) {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        while !condition().await {
            assert!(Instant::now() < deadline, "timed out waiting until {what}\n{}", self.logs());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the path of `name` in the `member` directory of member `n`.
    pub fn member_file(&self, n: usize, name: &str) -> PathBuf {
        self.launches[n].data_dir.join("member").join(name)
    }

    /// Returns the length of the backend file of member `n`.
    pub fn db_file_len(&self, n: usize) -> u64 {
        std::fs::metadata(self.member_file(n, "snap/db")).expect("failed to stat the backend").len()
    }

    /// Returns the value of a metric series of member `n`, which must be serving.
    pub fn metric(&self, n: usize, series: &str) -> f64 {
        let (_, page) = crate::http::get(&self.server(n).client_address(), "/metrics");
        crate::scrape::value(&page, series).unwrap_or_else(|| panic!("no metric {series}"))
    }

    /// Returns how often member `n` has taken an automatic `action` since it started.
    pub fn actions(&self, n: usize, action: &str) -> f64 {
        self.metric(n, &format!("oxetcd_automatic_actions_total{{action=\"{action}\"}}"))
    }

    /// Returns the last 40 log lines of each running member, for use in failure messages.
    pub fn logs(&self) -> String {
        let tail = |server: &Server| {
            let log = server.log();
            let lines: Vec<&str> = log.lines().collect();
            lines[lines.len().saturating_sub(40)..].join("\n")
        };
        let section = |n: usize| format!("== member {n}\n{}\n", tail(self.server(n)));
        self.running().into_iter().map(section).collect()
    }
}
