//! Drives the `etcd` binary through its failpoints, using gofail's HTTP API and environment
//! variables as etcd's robustness tests do. Writes acknowledged before a crash must survive the
//! restart.

use api::pb::etcdserverpb as pb;
use failpoint::{Kind, POINTS};
use http::uri::PathAndQuery;
use oxetcd_e2e::process::free_port;
use prost::Message;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio_stream::Stream;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// Timeout for a member to start, respond or exit.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Exit code of a Go program that panicked.
const PANIC_CODE: i32 = 2;

/// A temporary directory that is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new(name: &str) -> TempDir {
        TempDir::new_in(&std::env::temp_dir(), name)
    }

    /// Creates the directory on tmpfs if possible, because a disk stall longer than the election
    /// timeout would change the leader.
    fn for_cluster(name: &str) -> TempDir {
        let memory = Path::new("/dev/shm");
        if memory.is_dir() { TempDir::new_in(memory, name) } else { TempDir::new(name) }
    }

    fn new_in(parent: &Path, name: &str) -> TempDir {
        let path = parent.join(format!("oxetcd-fail-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).expect("failed to create the temporary directory");
        TempDir(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A member running as a child process, killed on drop.
struct Member {
    child: Child,
    lines: Receiver<String>,
    seen: Vec<String>,
    socket: PathBuf,
}

impl Member {
    fn spawn(dir: &Path, failpoints: &str) -> Member {
        Member::spawn_with(dir, failpoints, &[])
    }

    fn spawn_with(dir: &Path, failpoints: &str, flags: &[String]) -> Member {
        Member::spawn_with_env(dir, &[("GOFAIL_FAILPOINTS", failpoints)], flags)
    }

    fn spawn_with_env(dir: &Path, env: &[(&str, &str)], flags: &[String]) -> Member {
        let socket = dir.join("client.sock");
        let listen = format!("unix://{}", socket.display());

        let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD"))
        {
            command.env_remove(name);
        }

        let mut child = command
            .arg(format!("--data-dir={}", dir.join("data").display()))
            .arg(format!("--listen-client-urls={listen}"))
            .args([
                "--advertise-client-urls=http://127.0.0.1:1",
                "--listen-peer-urls=http://127.0.0.1:0",
            ])
            .args(["--snapshot-count=3", "--compaction-batch-limit=2"])
            .args(flags)
            .env("GOFAIL_HTTP", "127.0.0.1:0")
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("failed to spawn etcd");

        let stderr = BufReader::new(child.stderr.take().expect("stderr is piped"));
        let (out, lines) = channel();
        std::thread::spawn(move || {
            stderr.lines().map_while(Result::ok).try_for_each(|line| out.send(line))
        });

        Member { child, lines, seen: Vec::new(), socket }
    }

    /// Starts a member and waits until it is ready to serve.
    fn start(dir: &Path) -> Member {
        Member::start_with(dir, &[])
    }

    fn start_with(dir: &Path, flags: &[String]) -> Member {
        let mut member = Member::spawn_with(dir, "", flags);
        member.wait_for_log("ready to serve client requests");
        member
    }

    /// Waits for a log line that contains `text` and returns it.
    fn wait_for_log(&mut self, text: &str) -> String {
        if let Some(line) = self.seen.iter().find(|line| line.contains(text)) {
            return line.clone();
        }

        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => self.seen.push(line),
                Err(e @ (RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected)) => {
                    panic!("no line with {text:?} ({e}):\n{}", self.seen.join("\n"))
                }
            }
            if let Some(line) = self.seen.last().filter(|line| line.contains(text)) {
                return line.clone();
            }
        }
    }

    /// Sends a request to the failpoint HTTP server and returns the status code and body.
    fn control(&mut self, method: &str, path: &str, body: &str) -> (u16, String) {
        let line = self.wait_for_log("failpoint: listening on ");
        let address = line.rsplit(' ').next().expect("log line ends with the address");

        let mut stream =
            TcpStream::connect(address).expect("failed to connect to the failpoint server");
        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .expect("failed to send the request");

        let mut text = String::new();
        stream.read_to_string(&mut text).expect("failed to read the response");
        let (head, body) = text.split_once("\r\n\r\n").expect("response has no header terminator");
        let code =
            head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("invalid status line");
        (code, body.to_owned())
    }

    fn arm(&mut self, name: &str, term: &str) {
        assert_eq!(
            self.control("PUT", &format!("/{name}"), term),
            (204, String::new()),
            "{name}={term}"
        );
    }

    /// Waits for the process to exit and returns its status and last log line.
    fn wait_for_exit(&mut self, context: &str) -> (ExitStatus, String) {
        let deadline = Instant::now() + TIMEOUT;
        while let Ok(line) =
            self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            self.seen.push(line);
        }

        assert!(
            Instant::now() < deadline,
            "{context}: the member did not exit:\n{}",
            self.seen.join("\n")
        );

        let status = self.child.wait().expect("failed to wait for the child process");
        (status, self.seen.last().cloned().unwrap_or_default())
    }

    fn assert_panicked(&mut self, name: &str, package: &str) {
        let (status, last) = self.wait_for_exit(name);
        let panic = format!("panic: failpoint panic: {package}/{name}");
        // Other threads may log after the panic message, so it need not be the last line.
        assert!(
            status.code() == Some(PANIC_CODE) && self.seen.contains(&panic),
            "{name}: {status}, last log line: {last}"
        );
    }

    async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("unix://{}", self.socket.display()))
            .expect("invalid socket URL");
        endpoint.connect().await.expect("failed to connect to the member")
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // Ignore errors, because in most tests the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The runtime that drives the gRPC channels of all tests.
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Runtime::new().expect("failed to start the runtime"));

fn wait<T>(work: impl Future<Output = T>) -> T {
    RUNTIME
        .block_on(async { tokio::time::timeout(TIMEOUT, work).await.expect("operation timed out") })
}

async fn ready(channel: &Channel) -> Result<Grpc<Channel>, Status> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.map_err(|e| Status::unknown(format!("not ready: {e}")))?;
    Ok(grpc)
}

fn path(method: &str) -> PathAndQuery {
    format!("/etcdserverpb.{method}").parse().expect("method name is not a valid URI path")
}

/// Makes a unary RPC without retries, so that tests see the error from a crashing member.
async fn call<Q, A>(channel: &Channel, method: &str, request: Q) -> Result<A, Status>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let mut grpc = ready(channel).await?;
    let codec = ProstCodec::<Q, A>::default();
    Ok(grpc.unary(Request::new(request), path(method), codec).await?.into_inner())
}

/// Opens a streaming RPC. The request side is closed when `requests` is exhausted.
async fn open<Q, A>(
    channel: &Channel,
    method: &str,
    requests: impl Stream<Item = Q> + Send + 'static,
) -> Result<Streaming<A>, Status>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let mut grpc = ready(channel).await?;
    let codec = ProstCodec::<Q, A>::default();
    Ok(grpc.streaming(Request::new(requests), path(method), codec).await?.into_inner())
}

async fn defragment(channel: &Channel) -> Result<pb::DefragmentResponse, Status> {
    call(channel, "Maintenance/Defragment", pb::DefragmentRequest {}).await
}

async fn put(channel: &Channel, key: &str) -> Result<i64, Status> {
    let request =
        pb::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() };
    let response: pb::PutResponse = call(channel, "KV/Put", request).await?;
    Ok(response.header.expect("response has no header").revision)
}

async fn keys(channel: &Channel) -> Vec<String> {
    list(channel, false).await
}

/// Lists all keys with a serializable read, the only kind that a learner serves.
async fn local_keys(channel: &Channel) -> Vec<String> {
    list(channel, true).await
}

async fn list(channel: &Channel, serializable: bool) -> Vec<String> {
    let all = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        serializable,
        ..Default::default()
    };
    let response: pb::RangeResponse = call(channel, "KV/Range", all).await.expect("range failed");

    response
        .kvs
        .into_iter()
        .map(|kv| String::from_utf8(kv.key.to_vec()).expect("test keys are UTF-8"))
        .collect()
}

/// Runs a workload that reaches the single-member failpoints, stopping at the first error.
async fn run_workload(channel: &Channel) -> Result<(), Status> {
    let create = pb::WatchCreateRequest { key: "work".into(), ..Default::default() };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    let requests = tokio_stream::iter([pb::WatchRequest { request_union: Some(create) }]);
    let mut events: Streaming<pb::WatchResponse> = open(channel, "Watch/Watch", requests).await?;
    events.message().await?;

    let mut revision = 0;
    for _ in 0..8 {
        revision = put(channel, "work").await?;
    }
    events.message().await?;

    let grant = pb::LeaseGrantRequest { ttl: 100, id: 0 };
    let lease = call::<_, pb::LeaseGrantResponse>(channel, "Lease/LeaseGrant", grant).await?.id;
    let keep_alive = tokio_stream::once(pb::LeaseKeepAliveRequest { id: lease });
    let mut renewals: Streaming<pb::LeaseKeepAliveResponse> =
        open(channel, "Lease/LeaseKeepAlive", keep_alive).await?;
    renewals.message().await?;
    drop(renewals);
    let ttl_request = pb::LeaseTimeToLiveRequest { id: lease, keys: false };
    call::<_, pb::LeaseTimeToLiveResponse>(channel, "Lease/LeaseTimeToLive", ttl_request).await?;
    let revoke = pb::LeaseRevokeRequest { id: lease };
    call::<_, pb::LeaseRevokeResponse>(channel, "Lease/LeaseRevoke", revoke).await?;

    let compact = pb::CompactionRequest { revision, physical: true };
    call::<_, pb::CompactionResponse>(channel, "KV/Compact", compact).await?;

    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let all = tokio_stream::once(all);
    let mut chunks: Streaming<pb::RangeStreamResponse> =
        open(channel, "KV/RangeStream", all).await?;
    while chunks.message().await?.is_some() {}

    defragment(channel).await?;
    Ok(())
}

#[test]
fn panic_before_wal_write_loses_only_the_pending_put() {
    let dir = TempDir::new("save");
    let mut member = Member::start(&dir.0);
    let channel = wait(member.channel());
    wait(put(&channel, "before")).expect("put failed");

    member.arm("raftBeforeSave", "panic");
    wait(put(&channel, "lost")).expect_err("the member must crash before responding");
    member.assert_panicked("raftBeforeSave", "go.etcd.io/etcd/server/v3/etcdserver");

    let member = Member::start(&dir.0);
    let channel = wait(member.channel());
    assert_eq!(wait(keys(&channel)), ["before"]);
    wait(put(&channel, "after")).expect("put failed");
}

#[test]
fn acknowledged_writes_survive_panic_at_every_failpoint() {
    let dir = TempDir::new("all");
    let mut acknowledged = vec!["work".to_owned()];
    let at_start = ["beforePublishing", "beforeApplyOneConfChange"];
    let elsewhere =
        |name: &str| [&at_start[..], &JOINING, &FORWARDED, &[PIPELINED]].concat().contains(&name);

    for point in POINTS.iter().filter(|p| p.kind == Kind::Unit && !elsewhere(p.name)) {
        let mut member = Member::start(&dir.0);
        wait(async {
            let channel = member.channel().await;
            put(&channel, "work").await.expect("put failed");
            put(&channel, point.name).await.expect("put failed");
            acknowledged.push(point.name.to_owned());
            acknowledged.sort_unstable();
            assert_eq!(keys(&channel).await, acknowledged);

            member.arm(point.name, "panic");
            // The workload only has to reach the failpoint and crash the member. Its error is
            // ignored, because which request fails depends on the failpoint.
            let _ = run_workload(&channel).await;
        });
        member.assert_panicked(point.name, point.package);
    }

    let member = Member::start(&dir.0);
    assert_eq!(wait(async { keys(&member.channel().await).await }), acknowledged);
}

/// Failpoints reached by a joining member that receives a database snapshot from the leader.
const JOINING: [&str; 10] = [
    "snapDBRenameBeforeDirSync",
    "raftDropHeartbeat",
    "raftBeforeFollowerSend",
    "raftBeforeSaveSnap",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "applyBeforeOpenSnapshot",
    "applyAfterOpenSnapshot",
    "raftBeforeApplySnap",
    "raftAfterApplySnap",
];
/// Failpoints reached by the leader when a follower forwards a lease request.
const FORWARDED: [&str; 2] =
    ["beforeServeHTTPLeaseRenew", "beforeLookupWhenForwardLeaseTimeToLive"];
/// The failpoint reached by a follower that the leader cannot connect to.
const PIPELINED: &str = "raftDropPipelinedAppResp";

/// Returns the flags for one member of a two-member cluster. The member named `first` bootstraps
/// it, and the other joins.
fn member_flags(name: &str, own_url: &str, first: &str) -> Vec<String> {
    let cluster = if name == "first" {
        format!("first={first}")
    } else {
        format!("first={first},{name}={own_url}")
    };
    let state = if name == "first" { "new" } else { "existing" };

    vec![
        format!("--name={name}"),
        format!("--listen-peer-urls={own_url}"),
        format!("--initial-advertise-peer-urls={own_url}"),
        format!("--initial-cluster={cluster}"),
        format!("--initial-cluster-state={state}"),
        "--snapshot-catchup-entries=1".into(),
    ]
}

fn peer_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

fn package(name: &str) -> &'static str {
    POINTS.iter().find(|point| point.name == name).expect("unknown failpoint").package
}

/// A running leader and the settings for adding a second member.
struct TwoMemberCluster {
    dir: TempDir,
    first: Member,
    urls: [String; 2],
}

impl TwoMemberCluster {
    fn bootstrap(name: &str) -> TwoMemberCluster {
        let dir = TempDir::new(name);
        let urls = [peer_url(), peer_url()];
        for name in ["first", "second"] {
            std::fs::create_dir(dir.0.join(name)).expect("failed to create the member directory");
        }

        let first =
            Member::start_with(&dir.0.join("first"), &member_flags("first", &urls[0], &urls[0]));
        TwoMemberCluster { dir, first, urls }
    }

    fn add(&self, is_learner: bool) {
        let add = pb::MemberAddRequest { peer_ur_ls: vec![self.urls[1].clone()], is_learner };
        let added = wait(async {
            call::<_, pb::MemberAddResponse>(&self.first.channel().await, "Cluster/MemberAdd", add)
                .await
        });
        added.expect("member add failed");
    }

    fn second(&self, failpoints: &str) -> Member {
        Member::spawn_with(
            &self.dir.0.join("second"),
            failpoints,
            &member_flags("second", &self.urls[1], &self.urls[0]),
        )
    }

    fn start_second(&self) -> Member {
        let mut second = self.second("");
        second.wait_for_log("ready to serve client requests");
        second
    }
}

fn join_with_panic_at(point: &str) {
    let mut cluster = TwoMemberCluster::bootstrap(point);
    let channel = wait(cluster.first.channel());
    for n in 100..230 {
        wait(put(&channel, &format!("k{n}"))).expect("put failed");
    }

    // Wait for the leader's Raft snapshot, after which it compacts its log. The new member then has
    // to catch up from a database snapshot.
    cluster.first.wait_for_log("saved snapshot to disk");
    cluster.add(true);

    let mut second = cluster.second(&format!("{point}=panic"));
    second.assert_panicked(point, package(point));

    let second = cluster.start_second();
    assert_eq!(
        wait(async { local_keys(&second.channel().await).await }),
        wait(keys(&channel)),
        "{point}"
    );
}

#[test]
fn joining_member_recovers_from_panic_at_every_failpoint() {
    std::thread::scope(|scope| {
        let joining: Vec<_> =
            JOINING.iter().map(|point| scope.spawn(|| join_with_panic_at(point))).collect();
        for thread in joining {
            thread.join().expect("member failed to join");
        }
    });
}

#[test]
fn a_snapshot_whose_directory_sync_fails_is_sent_again() {
    let cluster = TwoMemberCluster::bootstrap("dir-sync");
    let channel = wait(cluster.first.channel());
    for n in 100..230 {
        wait(put(&channel, &format!("k{n}"))).expect("put failed");
    }

    cluster.add(true);
    let mut second = cluster.second("snapDBDirSyncError=1*return(\"injected failure\")");
    let line = second.wait_for_log("failed to save incoming database snapshot");
    assert!(line.contains("injected failure"));

    second.wait_for_log("ready to serve client requests");
    assert_eq!(wait(async { local_keys(&second.channel().await).await }), wait(keys(&channel)));
}

#[test]
fn unreachable_member_acknowledges_through_the_pipeline() {
    let cluster = TwoMemberCluster::bootstrap("pipelined");
    cluster.add(true);
    let second = cluster.start_second();
    drop(second);

    // Restart the second member on a port that the leader does not know (the last flag wins). It
    // can still dial the leader, so it receives the entry that publishes its attributes. The leader
    // cannot dial back, so the acknowledgment goes through the pipeline.
    let mut flags = member_flags("second", &cluster.urls[1], &cluster.urls[0]);
    flags.push("--listen-peer-urls=http://127.0.0.1:0".into());
    let failpoints = format!("{PIPELINED}=panic");
    let mut second = Member::spawn_with(&cluster.dir.0.join("second"), &failpoints, &flags);

    second.assert_panicked(PIPELINED, package(PIPELINED));
}

#[test]
fn a_keepalive_times_out_while_the_core_is_blocked() {
    let dir = TempDir::new("blocked");
    let mut member = Member::start_with(
        &dir.0,
        &["--heartbeat-interval=10".into(), "--election-timeout=100".into()],
    );
    let channel = wait(member.channel());

    let grant = pb::LeaseGrantRequest { ttl: 100, id: 0 };
    let id = wait(call::<_, pb::LeaseGrantResponse>(&channel, "Lease/LeaseGrant", grant))
        .expect("lease grant failed")
        .id;

    member.arm("raftBeforeSave", "sleep(\"1h\")");
    let keep_alive = || async {
        let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        open::<_, pb::LeaseKeepAliveResponse>(&channel, "Lease/LeaseKeepAlive", request)
            .await?
            .message()
            .await
    };

    let first = wait(keep_alive()).expect_err("the core cannot renew");
    assert_eq!(first.message(), "etcdserver: request timed out");

    // A client that returns to this member must not lose another request timeout of 5.2 seconds.
    let second = wait(async { tokio::time::timeout(Duration::from_secs(5), keep_alive()).await });
    let second = second.expect("the keepalive waited for a core that is known to be stuck");
    assert_eq!(second.expect_err("the core cannot renew").message(), first.message());
}

#[test]
fn a_keepalive_outlasts_a_pause_of_the_process() {
    let dir = TempDir::new("paused");
    let mut member = Member::start_with(
        &dir.0,
        &["--heartbeat-interval=10".into(), "--election-timeout=100".into()],
    );
    let channel = wait(member.channel());

    let grant = pb::LeaseGrantRequest { ttl: 100, id: 0 };
    let id = wait(call::<_, pb::LeaseGrantResponse>(&channel, "Lease/LeaseGrant", grant))
        .expect("lease grant failed")
        .id;

    // The keepalive is in progress throughout a pause that exceeds its timeout of 6.2 seconds.
    member.arm("beforeCheckpointInLeaseRenew", "sleep(\"9s\")");
    let script = format!("sleep 1; kill -STOP {0}; sleep 7; kill -CONT {0}", member.child.id());
    let mut pause = Command::new("sh").args(["-c", &script]).spawn().unwrap();
    let result = wait(async {
        let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        open::<_, pb::LeaseKeepAliveResponse>(&channel, "Lease/LeaseKeepAlive", request)
            .await?
            .message()
            .await
    });

    assert!(pause.wait().unwrap().success());
    assert_eq!(result.expect("the keepalive failed").map(|response| response.ttl), Some(100));
}

#[test]
fn leader_recovers_from_panic_in_forwarded_lease_request() {
    for point in FORWARDED {
        let mut cluster = TwoMemberCluster::bootstrap(point);
        let channel = wait(cluster.first.channel());
        let grant = pb::LeaseGrantRequest { ttl: 100, id: 0 };
        let lease = wait(call::<_, pb::LeaseGrantResponse>(&channel, "Lease/LeaseGrant", grant))
            .expect("lease grant failed")
            .id;

        cluster.add(false);
        let second = cluster.start_second();
        cluster.first.arm(point, "panic");
        let to_second = wait(second.channel());

        // Send lease requests to the follower, which forwards them to the leader and triggers its
        // failpoint. They block once the leader crashes, so run them in the background and ignore
        // their results.
        let requests = RUNTIME.spawn(async move {
            let ttl_request = pb::LeaseTimeToLiveRequest { id: lease, keys: false };
            let _result = call::<_, pb::LeaseTimeToLiveResponse>(
                &to_second,
                "Lease/LeaseTimeToLive",
                ttl_request,
            )
            .await;
            let keep_alive = tokio_stream::once(pb::LeaseKeepAliveRequest { id: lease });
            let renewals = open::<_, pb::LeaseKeepAliveResponse>(
                &to_second,
                "Lease/LeaseKeepAlive",
                keep_alive,
            )
            .await;
            if let Ok(mut renewals) = renewals {
                let _result = renewals.message().await;
            }
        });
        cluster.first.assert_panicked(point, package(point));
        requests.abort();

        let first = Member::start_with(
            &cluster.dir.0.join("first"),
            &member_flags("first", &cluster.urls[0], &cluster.urls[0]),
        );
        let leases = wait(async {
            let list = pb::LeaseLeasesRequest {};
            call::<_, pb::LeaseLeasesResponse>(&first.channel().await, "Lease/LeaseLeases", list)
                .await
        });
        assert_eq!(
            leases.expect("lease list failed").leases,
            [pb::LeaseStatus { id: lease }],
            "{point}"
        );
    }
}

/// Starts a three-member cluster and returns its directory and members.
fn start_three_members() -> (TempDir, Vec<Member>) {
    let dir = TempDir::for_cluster("three");
    let urls = [peer_url(), peer_url(), peer_url()];
    let pairs: Vec<String> = (0..).zip(&urls).map(|(n, url)| format!("m{n}={url}")).collect();
    let flags = |n: usize| {
        vec![
            format!("--name=m{n}"),
            format!("--listen-peer-urls={}", urls[n]),
            format!("--initial-advertise-peer-urls={}", urls[n]),
            format!("--initial-cluster={}", pairs.join(",")),
        ]
    };
    let spawn = |n: usize| {
        let member_dir = dir.0.join(format!("m{n}"));
        std::fs::create_dir(&member_dir).expect("failed to create the member directory");
        Member::spawn_with(&member_dir, "", &flags(n))
    };

    let mut members: Vec<Member> = (0..3).map(spawn).collect();
    for member in &mut members {
        member.wait_for_log("ready to serve client requests");
    }
    (dir, members)
}

async fn status(member: &Member) -> pb::StatusResponse {
    call(&member.channel().await, "Maintenance/Status", pb::StatusRequest {})
        .await
        .expect("status failed")
}

/// Returns the leader's position in `members` and the Raft term, as reported by `members[index]`.
fn leader_of(members: &[Member], index: usize) -> Option<(usize, u64)> {
    let seen = wait(status(&members[index]));
    let is_leader = |member: &Member| {
        wait(status(member)).header.is_some_and(|header| header.member_id == seen.leader)
    };
    Some((members.iter().position(is_leader)?, seen.raft_term))
}

#[test]
fn slow_disk_is_harmless_on_follower_and_transfers_leadership_on_leader() {
    let (_dir, mut members) = start_three_members();
    let (leader, term) = leader_of(&members, 0).expect("a serving cluster has a leader");
    let follower = (leader + 1) % 3;

    members[follower].arm("walBeforeSync", "sleep(\"2s\")");
    let channel = wait(members[leader].channel());
    let started = Instant::now();
    let mut puts = 0;
    while started.elapsed() < Duration::from_secs(4) {
        wait(put(&channel, "beside")).expect("a majority is healthy");
        puts += 1;
    }

    assert_eq!(
        leader_of(&members, leader),
        Some((leader, term)),
        "leader and term must not change"
    );
    // The follower's WAL sync takes two seconds, so only two puts would complete in four seconds if
    // commits waited for it.
    assert!(puts > 10, "only {puts} puts in four seconds");

    members[follower].control("DELETE", "/walBeforeSync", "");
    members[leader].arm("walBeforeSync", "sleep(\"2s\")");
    let stalled = Instant::now();
    let start_put = || {
        let channel = channel.clone();
        RUNTIME.spawn(async move { put(&channel, "stuck").await })
    };

    let mut stuck = start_put();
    let next = loop {
        // The leader keeps its role until the follower has been fast for a request timeout.
        if stuck.is_finished() {
            stuck = start_put();
        }

        match leader_of(&members, follower) {
            Some((next, _)) if next != leader => break next,
            _ => assert!(
                stalled.elapsed() < TIMEOUT,
                "the stalled leader did not transfer leadership"
            ),
        }
    };
    let transfer_time = stalled.elapsed();

    members[leader].wait_for_log(
        "no WAL write has completed for an election timeout; transferring leadership to",
    );
    let channel = wait(members[next].channel());
    wait(put(&channel, "after")).expect("the new leader has a healthy majority");
    println!(
        "slow follower: {puts} puts in four seconds; slow leader: next leader after \
         {transfer_time:.1?}, next put after {:.1?}",
        stalled.elapsed()
    );

    // The put sent to the stalled leader reached the followers, so it commits even if its client
    // gets an error. Wait for it but ignore the result.
    let _ = wait(stuck);
    assert_eq!(wait(keys(&channel)), ["after", "beside", "stuck"]);
}

/// Puts that wait for a slow backend flush must not be rejected as overload, even when there are
/// more writers than the limit on committed but unapplied entries.
#[test]
fn writers_stalled_by_backend_flush_are_not_rejected() {
    const CONNECTIONS: usize = 16;
    const WRITERS_PER_CONNECTION: usize = 1000;
    const PUTS: usize = 3;

    let dir = TempDir::new("crowd");
    let mut member = Member::start(&dir.0);
    member.arm("beforeCommit", "sleep(\"1500ms\")");

    let request =
        pb::PutRequest { key: "key".into(), value: vec![b'v'; 4000].into(), ..Default::default() };
    let errors = wait(async {
        let mut writers = tokio::task::JoinSet::new();
        for _ in 0..CONNECTIONS {
            for channel in std::iter::repeat_n(member.channel().await, WRITERS_PER_CONNECTION) {
                let request = request.clone();
                writers.spawn(async move {
                    for _ in 0..PUTS {
                        call::<_, pb::PutResponse>(&channel, "KV/Put", request.clone()).await?;
                    }
                    Ok::<(), Status>(())
                });
            }
        }
        writers.join_all().await.into_iter().filter_map(Result::err).collect::<Vec<_>>()
    });

    assert!(errors.is_empty(), "{} writers were refused: {}", errors.len(), errors[0]);
}

#[test]
fn failpoints_from_env_apply_at_startup() {
    for name in ["beforeApplyOneConfChange", "beforePublishing"] {
        let dir = TempDir::new(name);
        let failpoints = format!("raftBeforeSave=off;{name}=panic;unknownName=panic");
        Member::spawn(&dir.0, &failpoints)
            .assert_panicked(name, "go.etcd.io/etcd/server/v3/etcdserver");

        let member = Member::start(&dir.0);
        assert!(wait(async { keys(&member.channel().await).await }).is_empty());
    }
}

#[test]
fn injected_backend_write_error_stops_the_member() {
    for name in ["beforeWriteMetaError", "lackOfDiskSpace", "resizeFileError"] {
        let dir = TempDir::new(name);
        let mut member = Member::spawn(&dir.0, &format!("{name}=return(\"injected failure\")"));

        // A new member writes its membership to the backend, so no request is needed.
        member.wait_for_log("injected failure");
        let (status, _last_line) = member.wait_for_exit(name);
        assert_eq!(status.code(), Some(1), "{name}");
    }
}

#[test]
fn malformed_failpoint_env_prevents_startup() {
    let dir = TempDir::new("bad");
    let (status, _) =
        Member::spawn(&dir.0, "beforeCommit").wait_for_exit("a setting without a term");
    assert_eq!(status.code(), Some(1));
}

#[test]
fn http_api_lists_counts_and_disables_failpoints() {
    let dir = TempDir::new("http");
    let mut member = Member::start(&dir.0);

    let mut names: Vec<String> = POINTS.iter().map(|p| format!("{}=\n", p.name)).collect();
    names.sort_unstable();
    assert_eq!(member.control("GET", "/", ""), (200, names.concat()));

    member.arm("failpoints", "beforeApplyOneEntryNormal=sleep(\"1ms\");raftAfterSave=2*off");
    let channel = wait(member.channel());
    for n in 0..3 {
        wait(put(&channel, &n.to_string())).expect("put failed");
    }

    assert_eq!(member.control("GET", "/raftAfterSave/count", ""), (200, "2".into()));
    let (_, count) = member.control("GET", "/beforeApplyOneEntryNormal/count", "");
    assert!(
        count.parse().is_ok_and(|n: u32| n >= 3),
        "expected at least 3 applied entries, got {count}"
    );

    assert_eq!(member.control("DELETE", "/raftAfterSave", ""), (204, String::new()));
    assert_eq!(member.control("GET", "/raftAfterSave", "").0, 404);
}

#[test]
fn failed_defrag_returns_error_and_member_keeps_serving() {
    let dir = TempDir::new("defrag");
    let mut member = Member::start(&dir.0);
    let channel = wait(member.channel());
    wait(put(&channel, "a")).expect("put failed");

    for (name, text) in [("defragOpenFileError", "no space"), ("defragdbFail", "some random error")]
    {
        member.arm(name, &format!("return({text:?})"));
        let error = wait(defragment(&channel)).expect_err("the failpoint makes it fail");
        let expected =
            format!("{text} (file {})", dir.0.join("data/member/snap/db.tmp.defrag").display());
        assert_eq!((error.code(), error.message()), (tonic::Code::Unknown, expected.as_str()));

        assert_eq!(member.control("DELETE", &format!("/{name}"), ""), (204, String::new()));
        wait(put(&channel, name)).expect("put failed");
    }

    wait(defragment(&channel)).expect("defrag must succeed once the failpoints are disabled");
    assert_eq!(wait(keys(&channel)), ["a", "defragOpenFileError", "defragdbFail"]);

    let entries: Vec<_> = std::fs::read_dir(dir.0.join("data/member/snap"))
        .expect("failed to read the snap directory")
        .collect();
    assert!(
        entries.iter().flatten().all(|e| !e.file_name().to_string_lossy().contains("defrag")),
        "{entries:?}"
    );
}

/// Blocks a lone member at the failpoint `name` for longer than the request timeout, and returns
/// the responses to `/livez`, `/readyz`, `/health` and `/metrics`.
fn probe_while_blocked_at(name: &str) -> [oxetcd_e2e::web::Reply; 4] {
    let dir = TempDir::new(&format!("livez-{name}"));
    let address = format!("127.0.0.1:{}", free_port());
    let flags = [
        format!("--listen-metrics-urls=http://{address}"),
        "--heartbeat-interval=10".into(),
        "--election-timeout=100".into(),
    ];

    let mut member = Member::start_with(&dir.0, &flags);
    let channel = wait(member.channel());

    // Let the entries of the startup be applied first.
    wait(put(&channel, "k")).expect("put failed");
    member.arm(name, "sleep(\"1h\")");

    // The request timeout is 5.2 seconds.
    let mut failures = 0;
    let retries = async {
        while put(&channel, "k").await.is_err() {
            failures += 1;
        }
    };
    wait(async { tokio::time::timeout(Duration::from_secs(10), retries).await })
        .expect_err("the member must be blocked");
    assert!(failures > 0, "a put without a deadline must time out");

    ["/livez?verbose", "/readyz", "/health", "/metrics"]
        .map(|path| oxetcd_e2e::web::send(&address, "GET", path, &[], ""))
}

#[test]
fn livez_fails_when_the_core_thread_is_stuck() {
    let [reply, ..] = probe_while_blocked_at("raftBeforeSave");
    assert_eq!(reply.status, 503);
    assert!(reply.body.contains("the core thread is stuck"), "{}", reply.body);
}

#[test]
fn systemd_watchdog_expires_when_the_core_thread_is_stuck() {
    let dir = TempDir::new("watchdog");
    let path = dir.0.join("notify");
    let systemd = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    let receive = |timeout| {
        let mut buffer = [0; 256];
        systemd.set_read_timeout(Some(timeout)).unwrap();
        let length = systemd.recv(&mut buffer).ok()?;
        Some(buffer[..length].to_vec())
    };

    let env = [("NOTIFY_SOCKET", path.to_str().unwrap()), ("WATCHDOG_USEC", "3000000")];
    let mut member = Member::spawn_with_env(&dir.0, &env, &[]);
    while !receive(TIMEOUT).unwrap().starts_with(b"READY=1") {}
    assert_eq!(receive(TIMEOUT).unwrap(), b"WATCHDOG=1");

    let channel = wait(member.channel());
    member.arm("raftBeforeSave", "sleep(\"1h\")");
    wait(put(&channel, "k")).expect_err("the member must be blocked");

    let deadline = Instant::now() + TIMEOUT;
    while receive(Duration::from_secs(3)).is_some() {
        assert!(Instant::now() < deadline, "the member still resets the watchdog");
    }
}

#[test]
fn livez_passes_during_a_slow_apply() {
    let [livez, readyz, ..] = probe_while_blocked_at("beforeApplyOneEntryNormal");
    assert_eq!(livez.status, 200);
    assert_eq!(readyz.status, 503);
}

#[test]
fn lone_member_with_a_hung_sync_is_live_but_not_ready() {
    let [livez, readyz, health, metrics] = probe_while_blocked_at("walBeforeSync");
    assert_eq!(livez.body, "[+]serializable_read ok\nok\n");

    assert_eq!(readyz.status, 503);
    assert!(health.body.contains("WAL syncs are stalled"), "{}", health.body);
    assert!(metrics.body.contains("oxetcd_server_stalled{cause=\"wal\"} 1"));
    assert!(metrics.body.contains("etcd_server_has_leader 0"));
}
