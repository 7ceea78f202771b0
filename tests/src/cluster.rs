//! Several members that form one cluster. Their names are m1, m2 …
//!
//! [`Cluster`] is a cluster that stays as it is. In [`Seats`] members come and go: each keeps its seat, which is its name,
//! addresses and data; the program that serves it may change.

use crate::ask;
use crate::process::{Launch, Refusal, Server, free_port};
use crate::wire::Wire;
use api::pb::etcdserverpb as pb;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};
use tonic::Status;

/// How long a member may take to settle something with the others.
pub const PATIENCE: Duration = Duration::from_secs(120);
/// How long one answer may take where it is asked again.
const ANSWER: Duration = Duration::from_secs(2);
/// Between two questions whether something is so by now.
const BREATH: Duration = Duration::from_millis(10);
const LEARNER_BEHIND: &str = "etcdserver: can only promote a learner member which is in sync with leader";
/// What a member of Go's logs once the cluster has agreed on its version.
const VERSION_KNOWN: &str = "\"updated storage version\",\"new-storage-version\":\"3.7.0\"";

/// Running members. They end with it.
#[derive(Debug)]
pub struct Cluster {
    pub members: Vec<Server>,
}

/// How to start a new cluster: a launch for each member, its data below `folder`.
pub fn plan(binary: &Path, folder: &Path, count: usize) -> Vec<Launch> {
    plan_placed(&vec![binary.to_owned(); count], folder, |_, launch| launch)
}

/// [`plan`] with a program for each member; `place` may change a launch's addresses.
pub fn plan_placed(binaries: &[PathBuf], folder: &Path, place: impl Fn(usize, Launch) -> Launch) -> Vec<Launch> {
    let launch = |(n, binary): (usize, &PathBuf)| place(n, Launch::new(binary, &folder.join(format!("m{}", n + 1))));
    let launches: Vec<Launch> = binaries.iter().enumerate().map(launch).collect();
    let all = initial_cluster(&launches);
    let named = |(n, launch): (usize, Launch)| {
        launch.with_flags(&[&format!("--name=m{n}"), &format!("--initial-cluster={all}")])
    };
    (1..).zip(launches).map(named).collect()
}

/// `m1=URL,m2=URL …`
pub fn initial_cluster(launches: &[Launch]) -> String {
    let member = |(n, launch): (usize, &Launch)| format!("m{n}={}", launch.peer_url());
    (1..).zip(launches).map(member).collect::<Vec<_>>().join(",")
}

impl Cluster {
    /// Founds a cluster of Go's members and waits until it knows its version.
    pub fn found(binary: &Path, folder: &Path, count: usize) -> Cluster {
        let members = start_on_free_ports(folder, || plan(binary, folder, count)).1;
        let cluster = Cluster { members };
        cluster.wait_for_log(VERSION_KNOWN);
        cluster
    }

    /// Starts all members at once, since none is ready before most are there.
    ///
    /// # Errors
    /// The first refusal; the others are stopped.
    pub fn start(launches: &[Launch]) -> Result<Cluster, Refusal> {
        Ok(Cluster { members: start_all(launches)? })
    }

    /// Waits until all members have logged this.
    pub fn wait_for_log(&self, text: &str) {
        for member in &self.members {
            assert!(member.wait_for_log(text, PATIENCE), "no {text} in\n{}", member.log());
        }
    }

    /// `host:port,host:port …`
    pub fn endpoints(&self) -> String {
        self.members.iter().map(Server::client_address).collect::<Vec<_>>().join(",")
    }
}

fn start_all(launches: &[Launch]) -> Result<Vec<Server>, Refusal> {
    std::thread::scope(|scope| {
        let starts: Vec<_> = launches.iter().map(|launch| scope.spawn(|| launch.try_start())).collect();
        starts.into_iter().map(|start| start.join().expect("a start does not panic")).collect()
    })
}

/// Starts what is planned, on other ports where somebody took ours.
fn start_on_free_ports(folder: &Path, plan: impl Fn() -> Vec<Launch>) -> (Vec<Launch>, Vec<Server>) {
    for _ in 0..5 {
        let launches = plan();
        match start_all(&launches) {
            Ok(members) => return (launches, members),
            Err(refusal) if refusal.log.contains("address already in use") => {
                // Members that did start have written their peers' ports.
                std::fs::remove_dir_all(folder).expect("the test's own folder");
                std::fs::create_dir_all(folder).expect("the test's own folder");
            }
            Err(refusal) => panic!("a member did not start: {refusal}"),
        }
    }
    panic!("no free ports")
}

/// A cluster of one, and a learner.
pub async fn with_learner(binary: &Path, folder: &Path) -> (Server, Server) {
    let voter = Launch::new(binary, &folder.join("voter")).start();
    let launch = Launch::new(binary, &folder.join("learner"));
    let request = pb::MemberAddRequest { peer_ur_ls: vec![launch.peer_url()], is_learner: true };
    let wire = Wire::connect(&voter.client_url()).await;
    let _: pb::MemberAddResponse = wire.unary(ask::MEMBER_ADD, &request).await.expect("a learner more");
    let cluster = format!("--initial-cluster=default={},learner={}", voter.launch().peer_url(), launch.peer_url());
    let launch = launch.with_flags(&["--name=learner", "--initial-cluster-state=existing", &cluster]);
    (voter, launch.try_start().unwrap_or_else(|refusal| panic!("{refusal}")))
}

/// A cluster whose members come and go. Those that run end with it.
#[derive(Debug)]
pub struct Seats {
    launches: Vec<Launch>,
    running: Vec<Option<Server>>,
}

impl Seats {
    /// Founds a cluster of these programs on free ports, all with these flags.
    pub fn found(binaries: &[PathBuf], folder: &Path, flags: &[&str]) -> Seats {
        Seats::found_placed(binaries, folder, |_, launch| launch.with_flags(flags))
    }

    /// [`Seats::found`] with launches that `place` may change.
    pub fn found_placed(binaries: &[PathBuf], folder: &Path, place: impl Fn(usize, Launch) -> Launch) -> Seats {
        let data = folder.join("members");
        std::fs::create_dir_all(&data).expect("the test's own folder");
        let (launches, servers) = start_on_free_ports(&data, || plan_placed(binaries, &data, &place));
        Seats { launches, running: servers.into_iter().map(Some).collect() }
    }

    /// Starts members whose launches say everything.
    pub fn of(launches: Vec<Launch>) -> Seats {
        let seats: Vec<usize> = (0..launches.len()).collect();
        let running = seats.iter().map(|_| None).collect();
        let mut all = Seats { launches, running };
        all.start_these(&seats);
        all
    }

    /// How many seats there are.
    pub fn count(&self) -> usize {
        self.launches.len()
    }

    /// The seats whose members run.
    pub fn running(&self) -> Vec<usize> {
        (0..self.count()).filter(|n| self.running[*n].is_some()).collect()
    }

    /// How a seat's member is started.
    pub fn launch(&mut self, n: usize) -> &mut Launch {
        &mut self.launches[n]
    }

    /// Where clients of a seat go.
    pub fn url(&self, n: usize) -> String {
        self.launches[n].client_url()
    }

    /// Where clients of the members that run go.
    pub fn urls(&self) -> Vec<String> {
        self.running().into_iter().map(|n| self.url(n)).collect()
    }

    /// A member that runs.
    pub fn server(&self, n: usize) -> &Server {
        self.running[n].as_ref().unwrap_or_else(|| panic!("nobody sits on {n}"))
    }

    /// Kills a member.
    pub fn kill(&mut self, n: usize) {
        self.taken(n).kill();
    }

    /// Asks a member to stop and waits.
    pub fn stop(&mut self, n: usize) -> ExitStatus {
        self.taken(n).stop()
    }

    /// A member for the test to end.
    pub fn taken(&mut self, n: usize) -> Server {
        self.running[n].take().unwrap_or_else(|| panic!("nobody sits on {n}"))
    }

    /// Starts a member and waits until it serves.
    pub fn start(&mut self, n: usize) {
        self.start_these(&[n]);
    }

    /// Starts several at once: none may serve before the others are there.
    pub fn start_these(&mut self, seats: &[usize]) {
        let launches: Vec<Launch> = seats.iter().map(|n| self.launches[*n].clone()).collect();
        let servers = start_all(&launches).unwrap_or_else(|refusal| panic!("{seats:?}: {refusal}"));
        for (n, server) in seats.iter().zip(servers) {
            self.running[*n] = Some(server);
        }
    }

    /// Adds a member through another one and starts it, as `member add` tells its user to. Answers its seat.
    pub async fn join(&mut self, through: usize, launch: Launch) -> usize {
        self.join_as(through, launch, false).await
    }

    /// [`Seats::join`], as a learner or as a voter.
    pub async fn join_as(&mut self, through: usize, launch: Launch, is_learner: bool) -> usize {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![launch.peer_url()], is_learner };
        let added: pb::MemberAddResponse = self.reconfigure(through, ask::MEMBER_ADD, &request).await;
        self.start_added(launch, &added.members).await
    }

    /// A learner joins whose peer URL had a digit too many at first.
    pub async fn join_after_a_slip(&mut self, through: usize, launch: Launch) -> usize {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![format!("{}0", launch.peer_url())], is_learner: true };
        let added: pb::MemberAddResponse = self.reconfigure(through, ask::MEMBER_ADD, &request).await;
        self.all_list(added.members.len()).await;
        let id = added.member.expect("it was added").id;
        let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![launch.peer_url()] };
        let updated: pb::MemberUpdateResponse = self.reconfigure(through, ask::MEMBER_UPDATE, &request).await;
        // The new one asks any member for the list, and ends if that one still has the slip.
        let is_mended = |member: &pb::Member| member.id == id && member.peer_ur_ls == request.peer_ur_ls;
        for n in self.running() {
            self.list_until(n, |members| members.iter().any(is_mended)).await;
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
        // The new one asks any member for the list, and ends if that one has not heard of it.
        self.all_list(members.len()).await;
        self.launches.push(launch.with_flags(&[
            &format!("--name={name}"),
            &format!("--initial-cluster={}", initial.join(",")),
            "--initial-cluster-state=existing",
        ]));
        self.running.push(None);
        self.start(self.count() - 1);
        self.count() - 1
    }

    /// Waits until a member itself knows of this many members.
    async fn lists(&self, n: usize, members: usize) {
        self.list_until(n, |list| list.len() == members).await;
    }

    async fn list_until(&self, n: usize, is_so: impl Fn(&[pb::Member]) -> bool) {
        let (wire, end) = (self.wire(n), Instant::now() + PATIENCE);
        loop {
            let request = pb::MemberListRequest { linearizable: false };
            let list: Result<pb::MemberListResponse, Status> = wire.unary(ask::MEMBER_LIST, &request).await;
            if list.as_ref().is_ok_and(|list| is_so(&list.members)) {
                return;
            }
            assert!(Instant::now() < end, "{n} does not hear of it: {list:?}\n{}", self.logs());
            tokio::time::sleep(BREATH).await;
        }
    }

    /// Removes a member through another one, and waits until it has ended, as one that nothing was wrong with. Answers what
    /// it logged.
    pub async fn remove(&mut self, n: usize, through: usize) -> String {
        let request = pb::MemberRemoveRequest { id: self.id(n).await };
        let _: pb::MemberRemoveResponse = self.reconfigure(through, ask::MEMBER_REMOVE, &request).await;
        let mut server = self.taken(n);
        let status = server.ended();
        let log = server.log();
        assert!(status.code() == Some(0) && log.contains("permanently removed from the cluster"), "{status}: {log}");
        log
    }

    /// Makes a learner a voter, through another member.
    pub async fn promote(&self, n: usize, through: usize) {
        let request = pb::MemberPromoteRequest { id: self.id(n).await };
        let promoted: pb::MemberPromoteResponse = self.reconfigure(through, ask::MEMBER_PROMOTE, &request).await;
        assert!(promoted.members.iter().any(|member| member.id == request.id && !member.is_learner), "{promoted:?}");
    }

    /// Gives a member one more peer URL, and takes it away again. All running members hear of it.
    pub async fn readdress(&self, n: usize, through: usize) {
        let (id, own) = (self.id(n).await, self.launches[n].peer_url());
        for urls in [vec![format!("http://127.0.0.1:{}", free_port()), own.clone()], vec![own.clone()]] {
            let request = pb::MemberUpdateRequest { id, peer_ur_ls: urls.clone() };
            let _: pb::MemberUpdateResponse = self.reconfigure(through, ask::MEMBER_UPDATE, &request).await;
            for member in self.running() {
                let is_there = |member: &pb::Member| member.id == id && member.peer_ur_ls.len() == urls.len();
                self.list_until(member, |members| members.iter().any(is_there)).await;
            }
        }
    }

    /// Adds a learner that never comes, and removes it again, both through one member. All running members hear of it.
    pub async fn change_members(&self, through: usize) {
        let added = self.invite(through, true).await;
        let request = pb::MemberRemoveRequest { id: added.member.expect("it was added").id };
        let _: pb::MemberRemoveResponse = self.reconfigure(through, ask::MEMBER_REMOVE, &request).await;
        self.all_list(added.members.len() - 1).await;
    }

    /// Adds a member that never comes. All running members hear of it.
    pub async fn invite(&self, through: usize, is_learner: bool) -> pb::MemberAddResponse {
        // Ids are made of URLs and seconds, and one that was removed never comes back.
        let url = format!("http://127.0.0.1:{}", free_port());
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url], is_learner };
        let added: pb::MemberAddResponse = self.reconfigure(through, ask::MEMBER_ADD, &request).await;
        self.all_list(added.members.len()).await;
        added
    }

    async fn all_list(&self, members: usize) {
        for n in self.running() {
            self.lists(n, members).await;
        }
    }

    /// A change of the members. It is refused until connections have stood for 5 s.
    async fn reconfigure<A: prost::Message + Default>(
        &self,
        through: usize,
        path: &'static str,
        request: &impl prost::Message,
    ) -> A {
        let (wire, end) = (Wire::lazy(&self.url(through), PATIENCE), Instant::now() + PATIENCE);
        loop {
            match wire.unary(path, request).await {
                Ok(answer) => return answer,
                Err(e) => {
                    let early = ["etcdserver: unhealthy cluster", LEARNER_BEHIND].contains(&e.message());
                    assert!(early && Instant::now() < end, "{path} through {through}: {e}\n{}", self.logs());
                }
            }
            tokio::time::sleep(BREATH).await;
        }
    }

    /// A connection to a member, or to where it will be.
    pub fn wire(&self, n: usize) -> Wire {
        Wire::lazy(&self.url(n), ANSWER)
    }

    /// A connection to a member that asks again while leaders change.
    pub fn steady(&self, n: usize) -> Wire {
        Wire::steady(&self.url(n))
    }

    /// What a member says of itself.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn status(&self, n: usize) -> Result<pb::StatusResponse, Status> {
        self.wire(n).unary(ask::STATUS, &pb::StatusRequest {}).await
    }

    /// A member's id.
    pub async fn id(&self, n: usize) -> u64 {
        let status: Result<pb::StatusResponse, Status> = self.steady(n).unary(ask::STATUS, &pb::StatusRequest {}).await;
        status.unwrap_or_else(|e| panic!("member {n}: {e}")).header.expect("answers have headers").member_id
    }

    /// The seat of the leader that all running members follow, in one term.
    pub async fn leader(&self) -> usize {
        let running = self.running();
        self.leader_among(&running).await
    }

    /// The term of the leader that all running members follow.
    pub async fn term(&self) -> u64 {
        let wire = self.steady(self.leader().await);
        let status: pb::StatusResponse = wire.unary(ask::STATUS, &pb::StatusRequest {}).await.expect("it runs");
        status.raft_term
    }

    /// Has a member lead, by a transfer where another one does.
    pub async fn let_lead(&self, n: usize) {
        let (request, end) = (pb::MoveLeaderRequest { target_id: self.id(n).await }, Instant::now() + PATIENCE);
        loop {
            let leader = self.leader().await;
            if leader == n {
                return;
            }
            // A vote that a slow disk holds up is too late.
            let moved: Result<pb::MoveLeaderResponse, Status> =
                self.wire(leader).unary(ask::MOVE_LEADER, &request).await;
            assert!(moved.is_ok() || Instant::now() < end, "{leader} does not hand over: {moved:?}\n{}", self.logs());
        }
    }

    /// [`Seats::leader`] among some members.
    pub async fn leader_among(&self, seats: &[usize]) -> usize {
        let end = Instant::now() + PATIENCE;
        loop {
            let mut seen = Vec::new();
            for n in seats {
                seen.extend(self.status(*n).await.ok().map(|status| (*n, status)));
            }
            let views: BTreeSet<_> = seen.iter().map(|(_, status)| (status.leader, status.raft_term)).collect();
            let own = |status: &pb::StatusResponse| status.header.as_ref().map(|header| header.member_id);
            let leader = seen.iter().find(|(_, status)| own(status) == Some(status.leader));
            if let (Some((n, _)), 1, true) = (leader, views.len(), seen.len() == seats.len()) {
                return *n;
            }
            assert!(Instant::now() < end, "no leader that all follow: {views:?}\n{}", self.logs());
            tokio::time::sleep(BREATH).await;
        }
    }

    /// Puts through a member; answers the revision.
    ///
    /// # Errors
    /// What the member says, or its silence.
    pub async fn put(&self, n: usize, key: &str) -> Result<i64, Status> {
        let wire = Wire::lazy(&self.url(n), crate::wire::PATIENCE);
        let done: pb::PutResponse = wire.unary(ask::PUT, &ask::put(key, "v")).await?;
        Ok(done.header.expect("answers have headers").revision)
    }

    /// Puts through a member until it succeeds; answers the revision.
    pub async fn put_soon(&self, n: usize, key: &str) -> i64 {
        let (wire, end) = (self.wire(n), Instant::now() + PATIENCE);
        loop {
            let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put(key, "v")).await;
            match done {
                Ok(done) => return done.header.expect("answers have headers").revision,
                Err(e) => assert!(Instant::now() < end, "{key} through {n}: {e}\n{}", self.logs()),
            }
            tokio::time::sleep(BREATH).await;
        }
    }

    /// Writes through each running member, waits until all have applied all, and compares what they hold.
    pub async fn agree(&self) {
        let mut revision = 0;
        for n in self.running() {
            revision = self.put_soon(n, &format!("agree{n}")).await;
        }
        self.agree_at(revision).await;
    }

    /// Waits until all running members have applied a revision, and compares what they hold there.
    pub async fn agree_at(&self, revision: i64) {
        let mut hashes = BTreeSet::new();
        for n in self.running() {
            self.reaches(n, revision).await;
            let hash: Result<pb::HashKvResponse, Status> =
                self.steady(n).unary(ask::HASH_KV, &ask::hash_kv(revision)).await;
            let hash = hash.unwrap_or_else(|e| panic!("HashKV of {n}: {e}"));
            // 3.5 does not say of which revision its hash is.
            assert!([0, revision].contains(&hash.hash_revision), "{hash:?}");
            hashes.insert((hash.hash, hash.compact_revision));
        }
        assert_eq!(hashes.len(), 1, "members differ at {revision}: {hashes:?}\n{}", self.logs());
    }

    /// Waits until a member has applied a revision.
    pub async fn reaches(&self, n: usize, revision: i64) {
        let end = Instant::now() + PATIENCE;
        loop {
            let status = self.status(n).await;
            let reached = status.as_ref().ok().and_then(|s| s.header.as_ref()).map(|header| header.revision);
            if reached >= Some(revision) {
                return;
            }
            assert!(Instant::now() < end, "{n} is not at {revision}: {status:?}\n{}", self.logs());
            tokio::time::sleep(BREATH).await;
        }
    }

    /// The ends of all logs, for a test that fails.
    pub fn logs(&self) -> String {
        let end = |server: &Server| {
            let log = server.log();
            let lines: Vec<&str> = log.lines().collect();
            lines[lines.len().saturating_sub(40)..].join("\n")
        };
        let one = |n: usize| format!("== member {n}\n{}\n", end(self.server(n)));
        self.running().into_iter().map(one).collect()
    }
}
