//! Tests of the embedding API. They take turns, because each one checks that the process is left as
//! it was.
#![cfg(target_os = "linux")]

use client::pb::etcdserverpb as pb;
use client::pb::oxetcdpb::{ActivityRequest, RecoverRequest, SizeRequest};
use client::{Client, Config, ServerError};
use oxetcd_server::{Builder, Error, Server};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

type Outcome = Result<(), Box<dyn std::error::Error>>;

fn caught_signals() -> Option<String> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    status.lines().find(|line| line.starts_with("SigCgt")).map(str::to_owned)
}

/// Returns the open files, and the threads that do not belong to the test harness.
fn resources() -> BTreeSet<String> {
    let list = |dir| std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path());
    let files =
        list("/proc/self/fd").filter_map(|fd| Some(fd.read_link().ok()?.display().to_string()));
    let threads =
        list("/proc/self/task").filter_map(|task| std::fs::read_to_string(task.join("comm")).ok());
    files.chain(threads.filter(|name| !name.contains('_'))).collect()
}

/// Runs `test`, and checks that it leaves no thread, file, socket or global handler behind.
fn run(test: impl Future<Output = Outcome>) {
    static TURN: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _turn = TURN.lock();

    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    // The first tokio runtime opens a socket pair for good.
    let first_runtime = runtime();
    drop(first_runtime);
    let before = resources();
    let signals = caught_signals();

    runtime().block_on(async { tokio::time::timeout(TIMEOUT, test).await }).unwrap().unwrap();

    // A thread stays listed for a moment after it has finished its work.
    let deadline = Instant::now() + TIMEOUT;
    while let Some(left) = resources().difference(&before).next() {
        assert!(Instant::now() < deadline, "{left} was left behind");
        std::thread::yield_now();
    }

    assert_eq!(caught_signals(), signals);
    assert!(!tracing::dispatcher::has_been_set());
}

fn persistent(dir: &std::path::Path) -> Builder {
    Builder::new(dir).client_url("http://127.0.0.1:0").peer_url("http://127.0.0.1:0")
}

async fn ready(builder: Builder) -> Result<Server, Error> {
    let server = builder.start().await?;
    server.ready().await.map(|()| server)
}

#[test]
fn data_survives_shutdown_and_drop() {
    run(async {
        let dir = tempfile::tempdir()?;
        let mut builder = persistent(&dir.path().join("data")).flag("corrupt-check-time", "1h");
        if cfg!(feature = "backup") {
            builder = builder.flag("backup-url", format!("file://{}/backup", dir.path().display()));
        }

        for n in 0..4 {
            let server = ready(builder.clone()).await?;
            let _open = server.client().watch("").prefix().await?;
            assert_eq!(server.client().get("").prefix().await?.count, n);
            server.client().put(n.to_string(), "").await?;
            if n % 2 == 0 {
                server.shutdown().await?;
            }
        }
        Ok(())
    });
}

#[test]
fn temp_servers_are_independent_and_delete_their_data() {
    run(async {
        let (a, b) =
            tokio::try_join!(Server::temporary(), ready(Builder::temporary().name("default")))?;
        a.client().put("k", "v").await?;

        let dir = a.data_dir();
        drop(a);
        assert!(!dir.exists());

        assert_eq!(b.client().get("k").await?.count, 0);
        assert_eq!(b.client().member_list().await?.members[0].client_ur_ls, [b.client_url()]);
        Ok(())
    });
}

#[test]
fn removed_member_stops_without_the_others() {
    run(async {
        let member = |name| {
            Builder::temporary()
                .name(name)
                .flag("strict-reconfig-check", false)
                .flag("election-timeout", 5000)
        };
        let a = ready(member("a")).await?;
        let b = ready(member("b").join(a.peer_url())).await?;
        let c = ready(member("c").join(a.peer_url())).await?;
        c.client().put("k", "v").await?;

        a.client().member_remove(c.client().status().await?.header.unwrap().member_id).await?;
        assert_eq!(c.stopped().await, Error::Removed);
        assert_eq!(b.client().delete("k").await?.deleted, 1);
        Ok(())
    });
}

#[test]
fn failed_starts_are_errors() {
    run(async {
        let running = Server::temporary().await?;
        for (builder, expected) in [
            (Builder::temporary().flag("no-such-flag", 1), "no-such-flag"),
            (Builder::temporary().flag("heartbeat-interval", 0), "heartbeat-interval"),
            (Builder::temporary().client_url(running.client_url()), "address already in use"),
            (Builder::temporary().peer_url("https://127.0.0.1:0"), "TLS"),
            (Builder::from_file("/missing.yml"), "/missing.yml"),
            (Builder::from_file("/missing.yml").name("a"), "cannot be combined"),
            (persistent(&running.data_dir()), "lock"),
        ] {
            let error = ready(builder).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }

        Ok(running.shutdown().await?)
    });
}

#[test]
fn errors_distinguish_their_causes() {
    run(async {
        let running = Server::temporary().await?;

        let error = ready(Builder::temporary().flag("no-such-flag", 1)).await.unwrap_err();
        assert!(matches!(error, Error::Config(_)), "{error:?}");

        let error = ready(Builder::temporary().client_url(running.client_url())).await.unwrap_err();
        assert!(matches!(error, Error::AddressInUse(_)), "{error:?}");

        let error = ready(persistent(&running.data_dir())).await.unwrap_err();
        assert!(matches!(error, Error::DataDirInUse(_)), "{error:?}");

        Ok(running.shutdown().await?)
    });
}

#[test]
fn member_that_never_becomes_ready_can_be_stopped() {
    run(async {
        let absent = "http://127.0.0.1:1";
        for builder in [
            Builder::temporary().join(absent),
            Builder::temporary().flag("discovery-endpoints", absent).flag("discovery-token", "t"),
            Builder::temporary()
                .name("a")
                .flag("initial-cluster", format!("a=http://127.0.0.1:0,b={absent}")),
        ] {
            let server = builder.start().await?;
            assert!(
                tokio::time::timeout(Duration::from_millis(300), server.ready()).await.is_err()
            );
            server.shutdown().await?;
        }
        Ok(())
    });
}

#[test]
fn disk_failure_stops_only_the_member() {
    run(async {
        let server = ready(Builder::temporary().flag("snapshot-count", 5)).await?;

        // The next raft snapshot cannot be written.
        std::fs::rename(server.data_dir().join("member/snap"), server.data_dir().join("moved"))?;
        let client = server.client();
        while client.put("k", "v").await.is_ok() {}

        assert!(
            matches!(server.stopped().await, Error::DataDir(reason) if reason.contains("snap"))
        );
        assert!(server.shutdown().await.is_err());
        Ok(())
    });
}

#[test]
#[cfg(not(any(feature = "backup", feature = "pprof", feature = "trace-export")))]
fn flags_of_missing_features_are_rejected() {
    run(async {
        for (flag, value, feature) in [
            ("backup-url", "file:///backup", "backup"),
            ("restore-url", "file:///backup", "backup"),
            ("enable-pprof", "true", "pprof"),
            ("enable-distributed-tracing", "true", "trace-export"),
        ] {
            let Err(error) = Builder::temporary().flag(flag, value).start().await else {
                panic!("--{flag} was accepted");
            };

            let message = error.to_string();
            assert!(message.contains(&format!("--{flag} is unavailable")), "{message}");
            assert!(message.contains(&format!("the '{feature}' feature")), "{message}");
        }
        Ok(())
    });
}

#[test]
#[cfg(feature = "backup")]
fn failed_member_does_not_flush_its_backup() {
    run(async {
        let dir = tempfile::tempdir()?;
        let url = format!("file://{}", dir.path().display());
        let builder = Builder::temporary().flag("backup-url", url).flag("backup-interval", "1h");
        let server = ready(builder.flag("snapshot-count", 200)).await?;

        let entries = |path: std::path::PathBuf| path.read_dir().into_iter().flatten().flatten();

        // A change file can follow the record that follows the first snapshot. The next one waits
        // for the interval.
        let client = server.client();
        let has =
            |entry: &std::fs::DirEntry, text| entry.file_name().to_string_lossy().contains(text);
        while !entries(dir.path().join("control")).any(|record| has(&record, "_promoted_")) {
            client.get("k").await?;
        }

        std::fs::rename(server.data_dir().join("member/snap"), server.data_dir().join("moved"))?;
        while client.put("k", "v").await.is_ok() {}
        server.stopped().await;

        let timelines = entries(dir.path().join("changes"));
        let files = timelines.flat_map(|timeline| entries(timeline.path()));
        assert!(files.filter(|file| !has(file, "-rev1-")).count() <= 1);
        Ok(())
    });
}

#[test]
fn client_reaches_a_tls_listener() {
    run(async {
        let server =
            ready(Builder::temporary().client_url("https://127.0.0.1:0").flag("auto-tls", true))
                .await?;
        server.client().put("k", "v").await?;
        Ok(())
    });
}

/// Opens a watch that blocks its stream if it is not read. A [`client::Watch`] would pause instead.
async fn raw_watch(
    client: &Client,
    key: &'static str,
) -> Result<client::Stream<pb::WatchResponse>, client::Error> {
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests = futures_util::stream::iter([pb::WatchRequest { request_union }]);

    let method = client::Method { path: "/etcdserverpb.Watch/Watch", repeatable: true };
    let mut responses = client.stream(method, requests).await?;
    responses.next().await?;
    Ok(responses)
}

#[test]
fn usage_service_counts_traffic_and_requires_root() {
    run(async {
        let server = ready(
            Builder::temporary()
                .flag("bcrypt-cost", 4)
                .flag("warning-unary-request-duration", "1ns"),
        )
        .await?;
        let anonymous = server.client();
        anonymous.user_add("root", "hunter2").await?;
        anonymous.user_add("alice", "hunter2").await?;
        anonymous.user_grant_role("root", "root").await?;
        anonymous.auth_enable().await?;

        let login = |name: &str| {
            Client::connect(Config {
                user: Some((name.into(), "hunter2".into())),
                ..Config::new([server.client_url()])
            })
        };
        for (client, error) in [
            (anonymous, ServerError::UserEmpty),
            (login("alice").await?, ServerError::PermissionDenied),
        ] {
            assert!(client.send(ActivityRequest {}).await.unwrap_err().is(&error));
            assert!(client.send(SizeRequest::default()).await.unwrap_err().is(&error));
        }

        let root = login("root").await?;
        let mut watch = raw_watch(&root, "/a/b/1").await?;
        assert!(root.send(ActivityRequest {}).await?.clients.is_empty());
        for key in ["/a/b/1", "/a/b/1", "/a/b/2", "/a/c"] {
            root.put(key, "hunter2...".repeat(1000)).await?;
        }
        watch.next().await?;

        let report = root.send(ActivityRequest {}).await?;
        let client = &report.clients[0];
        let prefix = &report.prefixes[0];
        assert_eq!(
            (&prefix.name[..], prefix.requests, prefix.received_bytes / 10_000),
            (&b"/a/b/"[..], 3, 3)
        );
        assert!(client.name == "root@127.0.0.1" && client.sent_bytes > 10_000, "{client:?}");
        assert!(report.slow_requests[0].request.contains("/a/c"));
        assert!(!format!("{report:?}").contains("hunter2"));

        root.delete("/a/c").await?;
        let sizes = root.send(SizeRequest { prefix: "/a/".into(), depth: 1 }).await?;
        let rows =
            sizes.total.iter().chain(&sizes.children).map(|row| {
                (&row.name[..], row.keys, row.bytes / 10_000, row.history_bytes / 10_000)
            });
        assert_eq!(
            Vec::from_iter(rows),
            [(&b"/a/"[..], 2, 2, 2), (b"/a/b/", 2, 2, 1), (b"/a/c", 0, 0, 1)]
        );

        // The watch is no longer read, so it must fall behind.
        loop {
            root.put("/a/b/1", vec![0; 1 << 20]).await?;
            if let [watcher] = &root.send(ActivityRequest {}).await?.lagging_watchers[..]
                && watcher.is_blocked
            {
                assert_eq!(
                    (&*watcher.client, &watcher.key[..]),
                    ("root@127.0.0.1", &b"/a/b/1"[..])
                );
                assert!(watcher.revisions_behind > 0);
                return Ok(());
            }
        }
    });
}

#[test]
fn member_that_listens_on_all_interfaces_advertises_a_reachable_address() {
    run(async {
        let everywhere = "http://0.0.0.0:0";
        let server =
            ready(Builder::temporary().client_url(everywhere).peer_url(everywhere)).await?;

        let client = Client::connect(Config::new([server.client_url()])).await?;
        let member = client.member_list().await?.members.remove(0);
        for url in member.client_ur_ls.iter().chain(&member.peer_ur_ls) {
            assert!(!url.contains("0.0.0.0") && !url.ends_with(":0"), "{url}");
        }
        Ok(())
    });
}

#[test]
fn recovery_restarts_the_member_within_the_process() {
    run(async {
        let survivor = Server::temporary().await?;
        let lost = ready(Builder::temporary().name("lost").join(survivor.peer_url())).await?;
        let client = survivor.client();
        let old = client.put("k", "v").await?.header.unwrap_or_default();
        drop(lost);

        // The member refuses to recover until it has noticed the loss of its quorum.
        let order = RecoverRequest {
            cluster_id: old.cluster_id,
            member_id: old.member_id,
            ..Default::default()
        };
        while !client.send(order.clone()).await.is_ok_and(|state| state.obstacle.is_empty()) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let is_writable = async { while client.put("after", "").await.is_err() {} };
        tokio::select! {
            error = survivor.stopped() => panic!("{error}"),
            () = is_writable => {}
        }
        assert_eq!(client.get("k").await?.count, 1);
        assert_eq!(client.member_list().await?.members.len(), 1);

        survivor.ready().await?;
        Ok(survivor.shutdown().await?)
    });
}
