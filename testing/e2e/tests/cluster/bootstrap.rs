//! Tests bootstrapping and joining a cluster, including the errors for invalid configurations. If
//! `OXETCD_REFERENCE` is set, the error messages are compared with Go etcd's.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{Cluster, initial_cluster, plan};
use oxetcd_e2e::paths::{Reference, go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, StartFailure};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::Status;

/// Maximum time to wait for a cluster to reach an expected state.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A running member, m1, and the launch configuration of a second member, m2.
struct Pair {
    _dir: TempDir,
    first: Server,
    second: Launch,
}

impl Pair {
    /// Starts m1 as a single-member cluster.
    fn new(name: &str) -> Pair {
        let dir = TempDir::for_cluster(name);
        let mut first = Launch::new(&oxetcd_binary(), &dir.join("m1")).with_flags(&["--name=m1"]);
        let initial = format!("--initial-cluster=m1={}", first.peer_url());
        first = first.with_flags(&[&initial]);
        let first = first.try_start().unwrap_or_else(|r| panic!("{r}"));
        let second = Launch::new(&oxetcd_binary(), &dir.join("m2")).with_flags(&["--name=m2"]);
        Pair { _dir: dir, first, second }
    }

    fn launches(&self) -> [Launch; 2] {
        [self.first.launch().clone(), self.second.clone()]
    }

    /// Returns m2's launch configuration with extra flags. In the flags, `BOTH` expands to an
    /// initial cluster of both members and `FIRST` to m1's peer URL.
    fn second(&self, flags: &[&str]) -> Launch {
        let both = initial_cluster(&self.launches());
        let first = self.first.launch().peer_url();
        let expand = |flag: &&str| flag.replace("BOTH", &both).replace("FIRST", &first);
        let flags: Vec<String> = flags.iter().map(expand).collect();
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        self.second.clone().with_flags(&flags)
    }

    async fn add_learner(&self, url: &str) {
        let client = Wire::connect(&self.first.client_url()).await;
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: true };
        let added: Result<pb::MemberAddResponse, Status> =
            client.unary("/etcdserverpb.Cluster/MemberAdd", &request).await;
        added.unwrap_or_else(|e| panic!("{e}"));
    }
}

fn expect_start_failure(launch: &Launch) -> StartFailure {
    match launch.try_start() {
        Err(failure) => failure,
        Ok(server) => panic!("the server started unexpectedly; log:\n{}", server.log()),
    }
}

/// Returns the last `error` field in the log of a server that failed to start.
fn error_of(failure: &StartFailure) -> String {
    assert_eq!(failure.code, Some(1), "{failure}");
    let last = failure
        .log
        .lines()
        .rev()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let mut errors = last.filter_map(|line| Some(line["error"].as_str()?.to_owned()));
    errors.next().unwrap_or_else(|| panic!("no error in {failure}"))
}

/// Sorts the member list in an error message, because Go etcd prints members in random order.
fn sort_members(text: &str) -> String {
    let found = text
        .split_once("Members:[")
        .and_then(|(before, rest)| Some((before, rest.split_once("] RemovedMember")?)));
    let Some((before, (members, after))) = found else { return text.to_owned() };
    let mut members: Vec<&str> = members.split("&{ID:").map(str::trim).collect();
    members.sort_unstable();
    format!("{before}{}{after}", members.concat())
}

/// Asserts that startup fails with the expected text, and returns the error. It must start with Go
/// etcd's error for the same flags; oxetcd may append a hint.
fn assert_fails_like_go(launch: &Launch, expected: &str) -> String {
    let ours = error_of(&expect_start_failure(launch));
    assert!(ours.contains(expected), "no {expected:?} in {ours}");
    assert!(!launch.data_dir.exists(), "the failed start left a data directory behind");
    if let Some(reference) = Reference::find() {
        let text = go_start_error(&launch.clone().with_binary(&reference.program("3.7", "etcd")));
        assert!(
            sort_members(&ours).starts_with(&sort_members(&text)),
            "oxetcd: {ours}\nGo etcd: {text}"
        );
        std::fs::remove_dir_all(&launch.data_dir)
            .expect("failed to remove Go etcd's data directory");
    }
    ours
}

/// Returns Go etcd's startup error. Tries three times, because Go etcd waits only 1 s for its peers
/// and bootstraps a new cluster if the machine stalls for that long.
fn go_start_error(launch: &Launch) -> String {
    for _ in 0..3 {
        match launch.try_start() {
            Err(failure) if failure.code.is_some() => return error_of(&failure),
            _ => std::fs::remove_dir_all(&launch.data_dir)
                .expect("failed to remove Go etcd's data directory"),
        }
    }
    panic!("Go etcd started unexpectedly")
}

async fn put_with_retry(server: &Server, key: &str) {
    let deadline = Instant::now() + TIMEOUT;
    let client = Wire::connect(&server.client_url()).await;
    loop {
        let result: Result<pb::PutResponse, Status> =
            client.unary(request::PUT, &request::put(key, "v")).await;
        match result {
            Ok(_) => return,
            Err(e) => assert!(Instant::now() < deadline, "{key}: {e}; log:\n{}", server.log()),
        }
    }
}

async fn members(server: &Server) -> Vec<pb::Member> {
    let client = Wire::connect(&server.client_url()).await;
    let request = pb::MemberListRequest { linearizable: true };
    let list: pb::MemberListResponse = client
        .unary("/etcdserverpb.Cluster/MemberList", &request)
        .await
        .expect("failed to list members");
    list.members
}

#[tokio::test]
async fn join_requires_matching_initial_cluster() {
    let pair = Pair::new("join-refused");
    let existing = "--initial-cluster-state=existing";
    let launch = pair.second(&["--initial-cluster=BOTH", existing]);
    let text = assert_fails_like_go(&launch, "member count is unequal");
    let second = pair.second.peer_url();
    let command = format!(
        "`etcdctl --endpoints={} member add m2 --peer-urls={second}`",
        pair.first.client_url()
    );
    assert!(text.contains(&command), "no {command} in {text}");
    let launch = pair.second(&["--initial-cluster=m1=FIRST", existing]);
    assert_fails_like_go(
        &launch,
        "couldn't find local name \"m2\" in the initial cluster configuration",
    );
    let unreachable = "--initial-cluster=m1=http://127.0.0.1:1,m2=http://127.0.0.1:2";
    assert_fails_like_go(
        &pair.second(&[unreachable, existing]),
        "could not retrieve cluster information",
    );
    let duplicate = "--initial-cluster=m2=http://127.0.0.1:2,m2=http://127.0.0.1:2,m1=FIRST";
    assert_fails_like_go(&pair.second(&[duplicate, existing]), "has duplicate url");
    pair.add_learner("http://127.0.0.1:2").await;
    let launch = pair.second(&["--initial-cluster=BOTH", existing]);
    assert_fails_like_go(&launch, "PeerURLs: no match found for existing member");
    let launch = pair.second(&[
        "--initial-cluster=m1=FIRST,m2=http://127.0.0.1:2",
        existing,
        "--max-learners=0",
    ]);
    assert_fails_like_go(&launch, "too many learner members in cluster");
}

/// Starts a fake peer that serves a fixed response per path after `delay`, and returns its URL.
/// `SELF` in a response expands to that URL.
fn fake_peer(delay: Duration, responses: Vec<(&'static str, String)>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind the socket");
    let url = format!("http://{}", listener.local_addr().expect("the socket has no local address"));
    let own_url = url.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.expect("failed to accept a connection");
            let mut lines =
                BufReader::new(stream.try_clone().expect("failed to clone the socket")).lines();
            let request_line = lines.next().and_then(Result::ok).unwrap_or_default();
            lines.map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
            std::thread::sleep(delay);
            let path = request_line.split_whitespace().nth(1).unwrap_or_default();
            let body = responses
                .iter()
                .find(|(known, _)| *known == path)
                .map(|(_, body)| body.replace("SELF", &own_url));
            let body = body.unwrap_or_default();
            let head = format!(
                "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 7\r\nContent-Length: {}\r\n",
                body.len()
            );
            // Ignore write errors, because the client may have disconnected already.
            drop(stream.write_all(format!("{head}Connection: close\r\n\r\n{body}").as_bytes()));
        }
    });
    url
}

#[test]
fn join_rejects_incompatible_cluster_version() {
    let dir = TempDir::for_cluster("versions");
    let launch = Launch::new(&oxetcd_binary(), &dir.join("m2"));
    for (cluster, downgrading) in [("3.8.0", "false"), ("3.7.0", "true")] {
        let members = format!(
            r#"[{{"id":1,"peerURLs":["SELF"],"name":"m1","clientURLs":["http://127.0.0.1:1"]}},
            {{"id":2,"peerURLs":["{}"]}}]"#,
            launch.peer_url()
        );
        let versions = format!(r#"{{"etcdserver":"{cluster}","etcdcluster":"{cluster}"}}"#);
        let responses = vec![
            ("/members", members),
            ("/version", versions),
            ("/downgrade/enabled", downgrading.into()),
        ];
        let initial = format!(
            "--initial-cluster=m1={},m2={}",
            fake_peer(Duration::ZERO, responses),
            launch.peer_url()
        );
        let joining =
            launch.clone().with_flags(&["--name=m2", "--initial-cluster-state=existing", &initial]);
        let text = assert_fails_like_go(&joining, "incompatible with current running cluster");
        assert!(text.contains(&format!("member 1 reports cluster version {cluster}")), "{text}");
    }
}

/// When a member joins, peer URLs are compared by resolved address, and the other members' names in
/// `--initial-cluster` are ignored.
#[tokio::test]
async fn join_accepts_equivalent_urls_and_different_names() {
    oxetcd_e2e::long_test!();
    let pair = Pair::new("join-names");
    let named = pair.second.peer_url();
    pair.add_learner(&named).await;
    let first = pair.first.launch().peer_url();
    let initial = format!(
        "--initial-cluster=other={first},m2={}",
        named.replace("127.0.0.1", "[::ffff:127.0.0.1]")
    );
    let launch = pair.second(&[&initial, "--initial-cluster-state=existing"]);
    let second = launch.try_start().unwrap_or_else(|r| panic!("{r}"));
    assert!(status(&second).await.is_learner);
    assert_eq!(members(&pair.first).await.len(), 2);
}

/// Starts a member whose `--initial-cluster` lists a peer that belongs to a different cluster, and
/// returns the hint that the member logs about this. Then kills the member and removes its data.
fn bootstrap_hint(launch: &Launch) -> String {
    let server = launch.spawn();
    assert!(server.wait_for_log("starting etcd server", TIMEOUT), "{}", server.log());
    let log = server.log();
    server.kill();
    std::fs::remove_dir_all(&launch.data_dir).expect("failed to remove the directory");
    let line =
        log.lines().find(|line| line.contains("an initial member belongs to a different cluster"));
    let line: serde_json::Value =
        serde_json::from_str(line.unwrap_or_else(|| panic!("{log}"))).expect("invalid JSON");
    line["hint"].as_str().expect("expected a JSON string").to_owned()
}

#[tokio::test]
async fn a_cluster_can_be_rebuilt_member_by_member_on_its_addresses() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("in-place");
    let launches = plan(&oxetcd_binary(), dir.path(), 3);
    let old = Cluster::start(&launches).unwrap_or_else(|r| panic!("{r}")).members;
    put_with_retry(&old[0], "old").await;
    let mut new = Vec::new();
    for (server, launch) in old.into_iter().zip(launches) {
        server.kill();
        std::fs::remove_dir_all(&launch.data_dir).expect("failed to remove the directory");
        let server = launch.with_flags(&["--initial-cluster-token=rebuilt"]).spawn();
        assert!(server.wait_for_log("starting etcd server", TIMEOUT), "{}", server.log());
        new.push(server);
    }
    for server in &new {
        assert!(server.wait_for_log("ready to serve client requests", TIMEOUT), "{}", server.log());
    }
    put_with_retry(&new[0], "new").await;
    assert_eq!(keys(&new[0]).await, ["new"]);
}

#[tokio::test]
async fn a_member_without_its_data_can_rejoin_to_restore_the_quorum() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("rejoin");
    let launches = plan(&oxetcd_binary(), dir.path(), 2);
    let mut servers = Cluster::start(&launches).unwrap_or_else(|r| panic!("{r}")).members;
    put_with_retry(&servers[0], "k").await;
    let cluster_version =
        || oxetcd_e2e::web::send(&servers[0].client_address(), "GET", "/version", &[], "").json();
    let deadline = Instant::now() + TIMEOUT;
    while cluster_version()["etcdcluster"] == "not_decided" {
        assert!(Instant::now() < deadline, "the cluster has no version");
        put_with_retry(&servers[0], "k").await;
    }
    servers.remove(1).kill();
    std::fs::remove_dir_all(&launches[1].data_dir).expect("failed to remove the directory");
    // Restart the surviving member, so that it forgets how much of the raft log the wiped member
    // had acknowledged and replicates the log to it again.
    servers.remove(0).stop();
    let survivor = launches[0].spawn();
    assert!(survivor.wait_for_log("starting etcd server", TIMEOUT), "{}", survivor.log());
    let rejoining = launches[1].clone().with_flags(&["--initial-cluster-state=existing"]);
    let rejoined = rejoining.try_start().unwrap_or_else(|r| panic!("{r}"));
    assert!(
        rejoined.log().contains("rejoining under an existing member ID without its data"),
        "{}",
        rejoined.log()
    );
    put_with_retry(&rejoined, "k2").await;
    assert_eq!(keys(&rejoined).await, ["k", "k2"]);
}

async fn keys(server: &Server) -> Vec<String> {
    let client = Wire::connect(&server.client_url()).await;
    let all: pb::RangeResponse =
        client.unary(request::RANGE, &request::all_keys()).await.expect("range request failed");
    all.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}

#[tokio::test]
async fn bootstrapping_beside_a_running_cluster_explains_how_to_join_it() {
    oxetcd_e2e::long_test!();
    let pair = Pair::new("new-beside");
    let launch = pair.second(&["--initial-cluster=BOTH"]);
    let text = bootstrap_hint(&launch);
    let [first, second] = pair.launches();
    let both = initial_cluster(&[first.clone(), second.clone()]);
    let hint = format!(
        "run `etcdctl --endpoints={} member add m2 --peer-urls={}`, then start it with \
         --initial-cluster-state=existing --initial-cluster={both}",
        first.client_url(),
        second.peer_url()
    );
    assert!(text.ends_with(&hint), "no {hint:?} in {text}");
    // Do what the logged hint says (`member add`, then `--initial-cluster-state=existing`) and
    // check that the member joins.
    pair.add_learner(&second.peer_url()).await;
    let text = bootstrap_hint(&launch);
    assert!(text.contains(", and start it with --initial-cluster-state=existing"), "{text}");
    let joined =
        pair.second(&["--initial-cluster=BOTH", "--initial-cluster-state=existing"]).try_start();
    assert!(status(&joined.unwrap_or_else(|r| panic!("{r}"))).await.is_learner);
}

#[tokio::test]
async fn member_that_lost_its_data_cannot_bootstrap_again() {
    let dir = TempDir::for_cluster("bootstrapped");
    let launches = plan(&oxetcd_binary(), dir.path(), 3);
    let mut servers = Cluster::start(&launches).unwrap_or_else(|r| panic!("{r}")).members;
    put_with_retry(&servers[0], "k").await;
    servers.remove(2).stop();
    std::fs::remove_dir_all(&launches[2].data_dir).expect("failed to remove the directory");
    let text = assert_fails_like_go(&launches[2], "has already been bootstrapped");
    let lost = members(&servers[0])
        .await
        .into_iter()
        .find(|m| m.name == "m3")
        .expect("m3 should still be a member");
    assert!(
        text.contains(&format!("member remove {:x}`, then run `etcdctl --endpoints=", lost.id)),
        "{text}"
    );
    assert!(text.contains("member add m3"), "{text}");
    // The failed start must not affect the remaining members.
    put_with_retry(&servers[1], "k2").await;
}

/// Two of three initial members form a quorum and serve requests. The third can start later.
#[tokio::test]
async fn initial_member_can_start_late() {
    let dir = TempDir::for_cluster("late");
    let launches = plan(&oxetcd_binary(), dir.path(), 3);
    let early = Cluster::start(&launches[..2]).unwrap_or_else(|r| panic!("{r}"));
    put_with_retry(&early.members[0], "k").await;
    let late = launches[2].try_start().unwrap_or_else(|r| panic!("{r}"));
    put_with_retry(&late, "k2").await;
    assert_eq!(members(&late).await.len(), 3);
}

#[tokio::test]
async fn mismatched_bootstrap_flags_log_a_hint() {
    let dir = TempDir::for_cluster("other-flags");
    let launches = plan(&oxetcd_binary(), dir.path(), 2);
    // The first member bootstraps and then waits, because it has no quorum on its own.
    let first = launches[0].clone().with_flags(&["--election-timeout=500"]).spawn();
    assert!(first.wait_for_log("starting etcd server", TIMEOUT), "{}", first.log());
    let text = bootstrap_hint(&launches[1].clone().with_flags(&["--initial-cluster-token=other"]));
    assert!(
        text.contains("is bootstrapping cluster") && text.contains("--initial-cluster-token"),
        "{text}"
    );
    let second = launches[1].try_start().unwrap_or_else(|r| panic!("{r}"));
    put_with_retry(&first, "k").await;
    put_with_retry(&second, "k").await;
}

/// A starting member must accept connections on its peer port while it is still querying its peers.
/// The proxy that etcd's robustness tests put in front of that port gives up permanently after 16
/// refused connections.
#[test]
fn peer_port_accepts_connections_during_peer_probing() {
    for state in ["new", "existing"] {
        let dir = TempDir::for_cluster("early-port");
        let peer = TcpListener::bind("127.0.0.1:0").expect("failed to bind the socket");
        let mut launch = Launch::new(&oxetcd_binary(), &dir.join("m2"));
        launch.env.insert("OXETCD_SKIP_CHECK".into(), "1".into());
        let address = peer.local_addr().expect("the socket has no local address");
        let both = format!("--initial-cluster=m1=http://{address},m2={}", launch.peer_url());
        let server = launch
            .with_flags(&["--name=m2", &both, &format!("--initial-cluster-state={state}")])
            .spawn();
        let _unanswered = peer.accept().expect("the member should connect to its peer");
        let mut stream =
            std::net::TcpStream::connect(("127.0.0.1", server.launch().peer_port)).expect(state);
        stream.set_read_timeout(Some(TIMEOUT)).expect("failed to set the read timeout");
        assert_eq!(std::io::Read::read(&mut stream, &mut [0]).expect(state), 0, "{state}");
    }
}

/// A response delay that exceeds Go etcd's timeout for probing peers at bootstrap.
const SLOW_PEER_DELAY: Duration = Duration::from_millis(2500);

/// A bootstrapping member waits for a slow peer that accepted the connection, because it may be a
/// busy member of another cluster.
#[test]
fn bootstrap_waits_for_slow_peer() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("late-answer");
    let members =
        r#"[{"id":7,"peerURLs":["SELF"],"name":"m1","clientURLs":["http://127.0.0.1:1"]}]"#;
    let peer = fake_peer(SLOW_PEER_DELAY, vec![("/members", members.to_owned())]);
    let launch = Launch::new(&oxetcd_binary(), &dir.join("m2"));
    let both = format!("--initial-cluster=m1={peer},m2={}", launch.peer_url());
    let text = bootstrap_hint(&launch.with_flags(&["--name=m2", &both]));
    assert!(text.contains("belongs to the running cluster 7."), "{text}");
}

/// Peer URLs can name Unix sockets by path, in addition to Go etcd's `unix://host:port` form.
#[tokio::test]
async fn peers_connect_over_unix_sockets() {
    let dir = TempDir::for_cluster("unix");
    let path = |n: usize| format!("unix://{}", dir.join(&format!("p{n}.sock")).display());
    let initial = format!("--initial-cluster=m1={},m2={}", path(1), path(2));
    let launch = |n: usize| {
        Launch::new(&oxetcd_binary(), &dir.join(&format!("m{n}"))).with_flags(&[
            &format!("--name=m{n}"),
            &initial,
            &format!("--listen-peer-urls={}", path(n)),
            &format!("--initial-advertise-peer-urls={}", path(n)),
        ])
    };
    let launches = [launch(1), launch(2)];
    let cluster = Cluster::start(&launches).unwrap_or_else(|r| panic!("{r}"));
    put_with_retry(&cluster.members[0], "k").await;
    put_with_retry(&cluster.members[1], "k").await;
    for server in cluster.members {
        server.stop();
    }
    assert!(!dir.join("p1.sock").exists(), "a member that stops removes its socket");
}

const KEYS: usize = 50;

/// Starts three members, writes [`KEYS`] keys and stops them gracefully. Returns their launch
/// configurations, with the leader's last.
async fn stopped_cluster(dir: &TempDir, binary: &Path) -> Vec<Launch> {
    let launches = plan(binary, dir.path(), 3);
    let mut cluster = Cluster::start(&launches).unwrap_or_else(|r| panic!("{r}"));
    for n in 0..KEYS {
        put_with_retry(&cluster.members[n % 3], &format!("k{n}")).await;
    }
    let revision = status(&cluster.members[(KEYS - 1) % 3])
        .await
        .header
        .expect("missing response header")
        .revision;
    for member in &cluster.members {
        wait_for_revision(member, revision).await;
    }
    let leader = leader_of(&cluster).await;
    let leader = cluster.members.remove(leader);
    let followers: Vec<Launch> = cluster.members.drain(..).map(stopped).collect();
    [followers, vec![stopped(leader)]].concat()
}

fn stopped(server: Server) -> Launch {
    let launch = server.launch().clone();
    server.stop();
    launch
}

/// Waits for a leader and returns its index in `cluster.members`.
async fn leader_of(cluster: &Cluster) -> usize {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        for (n, member) in cluster.members.iter().enumerate() {
            let status = status(member).await;
            if status.leader == status.header.expect("missing response header").member_id {
                return n;
            }
        }
    }
    panic!("no leader was elected")
}

async fn status(server: &Server) -> pb::StatusResponse {
    let client = Wire::connect(&server.client_url()).await;
    client
        .unary("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {})
        .await
        .expect("failed to get the status")
}

async fn wait_for_revision(server: &Server, revision: i64) {
    let deadline = Instant::now() + TIMEOUT;
    while status(server).await.header.expect("missing response header").revision < revision {
        assert!(
            Instant::now() < deadline,
            "revision {revision} is not reached; log:\n{}",
            server.log()
        );
        tokio::task::yield_now().await;
    }
}

async fn count(server: &Server) -> i64 {
    let client = Wire::connect(&server.client_url()).await;
    let request = pb::RangeRequest { count_only: true, ..request::all_keys() };
    let all: pb::RangeResponse =
        client.unary(request::RANGE, &request).await.expect("failed to get the count");
    all.count
}

/// Checks that a member restarted with `--force-new-cluster` keeps all keys and its identity, and
/// that a new member can join it.
async fn check_force_new_cluster(dir: &TempDir, launch: &Launch, binary: &Path) {
    let forced = launch.clone().with_binary(binary).with_flags(&["--force-new-cluster"]);
    let server = forced.try_start().unwrap_or_else(|r| panic!("{r}"));
    assert_eq!(count(&server).await, KEYS as i64);
    let remaining = members(&server).await;
    assert_eq!(remaining.len(), 1, "{remaining:?}");
    assert!(
        !remaining[0].is_learner && remaining[0].peer_ur_ls == [launch.peer_url()],
        "{remaining:?}"
    );
    put_with_retry(&server, "alone").await;
    server.stop();
    // `--force-new-cluster` is needed only for the first restart.
    let server = launch.clone().with_binary(binary).try_start().unwrap_or_else(|r| panic!("{r}"));
    assert_eq!(members(&server).await[0].id, remaining[0].id);
    assert_eq!(count(&server).await, KEYS as i64 + 1);
    let joined = add_and_start_member(dir, &server).await;
    put_with_retry(&joined, "two again").await;
    assert_eq!(count(&joined).await, KEYS as i64 + 2);
}

/// Adds a new oxetcd member to the cluster of `server` and starts it.
async fn add_and_start_member(dir: &TempDir, server: &Server) -> Server {
    let launch = Launch::new(&oxetcd_binary(), &dir.join("more"));
    let client = Wire::connect(&server.client_url()).await;
    let request = pb::MemberAddRequest { peer_ur_ls: vec![launch.peer_url()], is_learner: false };
    let added: pb::MemberAddResponse = client
        .unary("/etcdserverpb.Cluster/MemberAdd", &request)
        .await
        .expect("failed to add a member");
    let known = added.members.iter().filter(|m| !m.name.is_empty());
    let mut named: Vec<String> = known.map(|m| format!("{}={}", m.name, m.peer_ur_ls[0])).collect();
    named.push(format!("more={}", launch.peer_url()));
    let initial = format!("--initial-cluster={}", named.join(","));
    let launch = launch.with_flags(&["--name=more", "--initial-cluster-state=existing", &initial]);
    launch.try_start().unwrap_or_else(|r| panic!("{r}"))
}

#[tokio::test]
async fn force_new_cluster_from_follower() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("force");
    let launches = stopped_cluster(&dir, &oxetcd_binary()).await;
    check_force_new_cluster(&dir, &launches[0], &oxetcd_binary()).await;
}

#[tokio::test]
async fn force_new_cluster_from_leader() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("force-leader");
    let launches = stopped_cluster(&dir, &oxetcd_binary()).await;
    check_force_new_cluster(&dir, &launches[2], &oxetcd_binary()).await;
}

#[tokio::test]
async fn force_new_cluster_from_go_data_dir() {
    oxetcd_e2e::long_test!();
    for go in ["3.7", "3.6", "3.5"].into_iter().filter_map(go_etcd) {
        let dir = TempDir::for_cluster("force-go");
        let launches = stopped_cluster(&dir, &go).await;
        check_force_new_cluster(&dir, &launches[0], &oxetcd_binary()).await;
    }
}

#[tokio::test]
async fn go_forces_new_cluster_from_oxetcd_data_dir() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::for_cluster("force-ours");
    let launches = stopped_cluster(&dir, &oxetcd_binary()).await;
    check_force_new_cluster(&dir, &launches[0], &go).await;
}

/// `--force-new-cluster` works on a learner. Go etcd fails here with `removed all voters`.
#[tokio::test]
async fn force_new_cluster_from_learner() {
    oxetcd_e2e::long_test!();
    let pair = Pair::new("force-learner");
    pair.add_learner(&pair.second.peer_url()).await;
    let launch = pair.second(&["--initial-cluster=BOTH", "--initial-cluster-state=existing"]);
    let learner = launch.try_start().unwrap_or_else(|r| panic!("{r}"));
    for n in 0..KEYS {
        put_with_retry(&pair.first, &format!("k{n}")).await;
    }
    let revision = status(&pair.first).await.header.expect("missing response header").revision;
    wait_for_revision(&learner, revision).await;
    learner.stop();
    let Pair { _dir: dir, first, .. } = pair;
    first.stop();
    check_force_new_cluster(&dir, &launch, &oxetcd_binary()).await;
}

/// Initial members find each other through a discovery service. A member beyond the configured
/// cluster size is rejected.
#[tokio::test]
async fn cluster_bootstraps_through_discovery_service() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("registry");
    let registry = Launch::new(&oxetcd_binary(), &dir.join("registry")).start();
    let endpoints = format!("--discovery-endpoints={}", registry.client_url());
    let initial_member = |n: usize, binary: &Path, token: &str| {
        let mut launch = Launch::new(binary, &dir.join(&format!("{token}{n}")));
        launch.initial_cluster = false;
        launch.with_flags(&[
            &format!("--name=m{n}"),
            &format!("--discovery-token={token}"),
            &endpoints,
        ])
    };
    let none = initial_member(1, &oxetcd_binary(), "none");
    assert_fails_like_go(&none, "failed to join discovery cluster (discovery: size key not found)");
    let go = go_etcd("3.7");
    for (token, other) in [("ours", oxetcd_binary())].into_iter().chain(go.map(|go| ("mixed", go)))
    {
        let client = Wire::connect(&registry.client_url()).await;
        let size = request::put(&format!("/_etcd/registry/{token}/_config/size"), "3");
        let result: Result<pb::PutResponse, Status> = client.unary(request::PUT, &size).await;
        result.unwrap_or_else(|e| panic!("{e}"));
        let launches = [
            initial_member(1, &oxetcd_binary(), token),
            initial_member(2, &other, token),
            initial_member(3, &oxetcd_binary(), token),
        ];
        let mut cluster = Cluster::start(&launches).unwrap_or_else(|r| panic!("{r}"));
        put_with_retry(&cluster.members[1], "k").await;
        assert_eq!(members(&cluster.members[2]).await.len(), 3);
        // The discovery service still lists the member, but it must not start after losing its raft
        // state, because it could vote twice.
        cluster.members.remove(0).kill();
        std::fs::remove_dir_all(&launches[0].data_dir).expect("failed to remove the directory");
        let text = error_of(&expect_start_failure(&launches[0]));
        assert!(text.contains("has already been bootstrapped"), "{text}");
        let late = initial_member(4, &oxetcd_binary(), token);
        assert_fails_like_go(
            &late,
            "failed to join discovery cluster (discovery: cluster is full)",
        );
    }
}

#[tokio::test]
async fn leader_is_elected_without_pre_vote_or_tick_advance() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("no-pre-vote");
    let launches = plan(&oxetcd_binary(), dir.path(), 3);
    let flags = ["--pre-vote=false", "--initial-election-tick-advance=false"];
    let launches: Vec<Launch> =
        launches.into_iter().map(|launch| launch.with_flags(&flags)).collect();
    let mut cluster = Cluster::start(&launches).unwrap_or_else(|r| panic!("{r}"));
    put_with_retry(&cluster.members[0], "k").await;
    let before = status(&cluster.members[0]).await;
    let leader = leader_of(&cluster).await;
    cluster.members.remove(leader).kill();
    put_with_retry(&cluster.members[0], "k2").await;
    let after = status(&cluster.members[0]).await;
    assert!(after.raft_term > before.raft_term && after.leader != before.leader);
    let fast_forward = "fast-forwarding election ticks";
    assert!(
        cluster.members.iter().all(|member| !member.log().contains(fast_forward)),
        "election ticks were fast-forwarded although that is disabled"
    );
}

#[tokio::test]
async fn member_fast_forwards_election_ticks_after_connecting_to_peers() {
    let dir = TempDir::for_cluster("haste");
    let launches = plan(&oxetcd_binary(), dir.path(), 3);
    let cluster = Cluster::start(&launches).unwrap_or_else(|r| panic!("{r}"));
    put_with_retry(&cluster.members[0], "k").await;
    cluster.wait_for_log("initialized peer connections; fast-forwarding election ticks");
}

#[tokio::test]
async fn added_member_starts_although_the_first_peer_does_not_list_it_yet() {
    // Peers are asked in the order of their URLs.
    let dir = TempDir::new("lagging-peer");
    let mut launches = ["a", "b", "c"].map(|name| Launch::new(&oxetcd_binary(), &dir.join(name)));
    launches.sort_by_key(Launch::peer_url);
    let [lagging, leader, added] = launches;
    let initial = format!(
        "--initial-cluster=lagging={},default={},added={}",
        lagging.peer_url(),
        leader.peer_url(),
        added.peer_url()
    );

    let leader = leader.with_flags(&["--max-learners=2"]).start();
    let client = Wire::retrying(&leader.client_url());
    let add = async |launch: &Launch| {
        let add = pb::MemberAddRequest { peer_ur_ls: vec![launch.peer_url()], is_learner: true };
        let _: pb::MemberAddResponse = client.unary(request::MEMBER_ADD, &add).await.unwrap();
    };
    add(&lagging).await;

    // The lagging peer repeats the member list of this moment.
    let mut old_list = Vec::new();
    let mut peer = std::net::TcpStream::connect(("127.0.0.1", leader.launch().peer_port)).unwrap();
    peer.write_all(b"GET /members HTTP/1.0\r\n\r\n").unwrap();
    peer.read_to_end(&mut old_list).unwrap();
    let listener = std::net::TcpListener::bind(("127.0.0.1", lagging.peer_port)).unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut head = [0; 4096];
            if stream.read(&mut head).is_ok() && head.starts_with(b"GET /members") {
                let _ = stream.write_all(&old_list);
            }
        }
    });

    add(&added).await;
    let flags = ["--name=added", &initial, "--initial-cluster-state=existing", "--max-learners=2"];
    if let Err(failure) = added.with_flags(&flags).try_start() {
        panic!("{failure:?}");
    }
}
