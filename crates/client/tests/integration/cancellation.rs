//! Drops the futures of all recipes and streams at each of their await points, while members are
//! frozen, partitioned and restarted.
//!
//! Partitions require root and `ip`. Without them, the tests report that they skip those.

use crate::support::{TIMEOUT, eventually};
use futures_util::future::join_all;
use oxetcd_client::naming::{Endpoint, Naming, Update};
use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::{Client, Config, Election, Error, Leasing, Limits, Mutex, Op, Session};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::temp::TempDir;
use rustix::process::Signal;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::path::PathBuf;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;

/// Longer than a test can take, so that no lock is freed by an expiry.
const TTL: i64 = 3600;
/// Pause between the rounds of a worker.
const PAUSE: Duration = Duration::from_millis(5);
/// Lets a restarted member catch up without a snapshot. Go etcd does not update its applied index
/// when it installs one. If that skips over 5,000 entries, the member rejects its own attributes
/// as `too many requests`, and does not start until a client writes.
const KEEP_WHOLE_LOG: &str = "--snapshot-catchup-entries=1000000";

/// Drops each future that it is given a little later than the previous one, until one finishes.
#[derive(Default)]
struct Dropper {
    step: u64,
}

impl Dropper {
    /// Returns the output of `future`, or `None` if it was dropped.
    ///
    /// Steps 0 and 1 drop it at its first await point, steps 2 and 3 at the second, and so on. An
    /// even step drops it on arrival. An odd step drops it once it has been woken, when what it
    /// waits for has already happened. In between, it may be dropped by a timer, because the
    /// client's tasks advance without waking it.
    async fn run<T>(&mut self, future: impl IntoFuture<Output = T>) -> Option<T> {
        let step = self.step;
        let mut future = pin!(future.into_future());
        let mut position = 0;

        let limited = poll_fn(|cx| {
            if position > step {
                return Poll::Ready(None);
            }
            if let Poll::Ready(output) = future.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }

            position += 2;
            if position - 2 == step { Poll::Ready(None) } else { Poll::Pending }
        });
        let output =
            timeout(Duration::from_millis(1 << step.min(20)), limited).await.ok().flatten();

        self.step = if output.is_some() { 0 } else { step + 1 };
        output
    }

    /// Starts an operation again and again, until it finishes without being dropped.
    async fn finish<T>(&mut self, mut operation: impl AsyncFnMut() -> T) -> T {
        loop {
            if let Some(output) = self.run(operation()).await {
                return output;
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Polls a stream's operation once and drops it, again and again, so it must make progress anyway.
async fn poll_and_drop<T>(mut operation: impl AsyncFnMut() -> T) -> T {
    loop {
        if let Some(output) = Dropper::default().run(operation()).await {
            return output;
        }
        sleep(PAUSE).await;
    }
}

/// The state of one lock or election, as its holders see it.
#[derive(Default)]
struct Resource {
    is_held: Cell<bool>,
    last_token: Cell<i64>,
}

impl Resource {
    /// Writes the holder's token to `log/NAME` twice, and checks that no other holder exists.
    async fn hold(&self, client: &Client, name: &str, token: i64, fence: pb::Compare) {
        assert!(!self.is_held.replace(true), "{name} has two holders");
        assert!(self.last_token.replace(token) < token, "the token of {name} has not increased");

        for _ in 0..2 {
            let put = Op::put(format!("log/{name}"), token.to_string());
            let txn = client.txn().when(fence.clone()).then(put);
            if let Ok(result) = txn.timeout(Duration::from_secs(1)).await {
                assert!(result.succeeded(), "the holder of {name} has lost its key");
            }
        }
        self.is_held.set(false);
    }
}

struct Workload {
    client: Client,
    lock: Resource,
    election: Resource,
    /// The number of rounds that each worker has finished.
    rounds: RefCell<BTreeMap<String, u64>>,
}

impl Workload {
    /// Repeats `round` forever, and counts its repetitions.
    async fn repeat(&self, worker: &str, mut round: impl AsyncFnMut()) -> ! {
        self.rounds.borrow_mut().insert(worker.to_owned(), 0);
        loop {
            round().await;
            *self.rounds.borrow_mut().get_mut(worker).unwrap() += 1;
            sleep(PAUSE).await;
        }
    }

    /// Waits until every worker has finished a whole new round.
    async fn wait_for_progress(&self, what: &str) {
        let before = self.rounds.borrow().clone();
        for (worker, rounds) in before {
            let has_advanced = async || self.rounds.borrow()[&worker] >= rounds + 2;
            eventually(&format!("{worker} to advance {what}"), has_advanced).await;
        }
    }

    async fn contend_for_lock(&self, worker: String, session: &Session) -> ! {
        let mutex = Mutex::new(session, "lock");
        let mut dropper = Dropper::default();
        let mut try_dropper = Dropper::default();
        let mut unlock_dropper = Dropper::default();

        self.repeat(&worker, async || {
            let guard = match try_dropper.run(mutex.try_lock()).await {
                Some(Ok(Some(guard))) => guard,
                _ => dropper.finish(async || mutex.lock().await).await.unwrap(),
            };
            assert_eq!(Dropper::default().run(guard.lost()).await, None);

            self.lock.hold(&self.client, "lock", guard.revision(), guard.is_owner()).await;
            unlock_dropper.run(guard.unlock()).await;
        })
        .await
    }

    async fn campaign(&self, worker: String, session: &Session) -> ! {
        let election = Election::new(session, "election");
        let mut dropper = Dropper::default();
        let mut proclaim_dropper = Dropper::default();
        let mut resign_dropper = Dropper::default();

        self.repeat(&worker, async || {
            let leader = dropper.finish(async || election.campaign(&worker).await).await.unwrap();
            let proclaimed = proclaim_dropper.run(leader.proclaim(&worker)).await;
            assert_ne!(proclaimed, Some(Err(Error::NotLeader)));

            let token = leader.revision();
            self.election.hold(&self.client, "election", token, leader.is_leader()).await;
            resign_dropper.run(leader.resign()).await;
        })
        .await
    }

    /// Checks that each version of `log/NAME` arrives once, and that holders do not interleave.
    async fn check_log(&self, name: &str) -> ! {
        let request = pb::WatchCreateRequest {
            key: format!("log/{name}").into(),
            start_revision: 1,
            ..Default::default()
        };
        let mut watch = self.client.watch_with(request);
        let mut version = 0;
        let mut last_token = 0;

        self.repeat(&format!("the watch on {name}"), async || {
            let response = poll_and_drop(async || watch.try_next().await).await.unwrap().unwrap();
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                version += 1;
                assert_eq!(kv.version, version, "an event of {name} was lost or repeated");

                let token: i64 = kv.value_text().parse().unwrap();
                assert!(token >= last_token, "holders of {name} have interleaved");
                last_token = token;
            }
        })
        .await
    }

    async fn observe(&self) -> ! {
        let mut observations = Election::observe(&self.client, "election");
        let mut last_revision = 0;

        self.repeat("the observer", async || {
            let observed = poll_and_drop(async || observations.try_next().await).await;
            if let Some(leader) = observed.unwrap().unwrap().leader {
                assert!(leader.create_revision >= last_revision, "an earlier leader has returned");
                last_revision = leader.create_revision;
            }
        })
        .await
    }

    /// Registers an endpoint with a new session, and checks that it appears and disappears.
    async fn register(&self) -> ! {
        let naming = Naming::new(&self.client, "service").unwrap();
        let mut updates = naming.watch();
        let mut dropper = Dropper::default();

        self.repeat("the registry", async || {
            let new_session = async || Session::new(&self.client, TTL).await;
            let Ok(session) = dropper.finish(new_session).await else { return };
            let mut renewals = loop {
                match dropper.finish(async || self.client.keep_alive(session.lease()).await).await {
                    Ok(renewals) => break renewals,
                    Err(e) => assert!(e.is_timeout(), "{e}"),
                }
            };
            assert!(poll_and_drop(async || renewals.next().await).await.unwrap().is_some());

            let name = session.lease().to_string();
            let endpoint = Endpoint::new("a:1");
            let add = async || naming.add(&name, &endpoint, session.lease()).await;
            while dropper.finish(add).await.is_err() {}
            let added = Update::Add { name: name.clone().into(), endpoint: endpoint.clone() };
            let mut next = async || poll_and_drop(async || updates.next().await).await;
            while !next().await.is_ok_and(|updates| updates.contains(&added)) {}

            while dropper.finish(async || session.close().await).await.is_err() {}
            let deleted = Update::Delete { name: name.clone().into() };
            while !next().await.is_ok_and(|updates| updates.contains(&deleted)) {}
        })
        .await
    }

    /// Changes two keys in software transactions, and checks that a mirror sees them equal.
    async fn transact(&self) -> ! {
        let mut dropper = Dropper::default();

        self.repeat("the transactions", async || {
            let append = async |stm: oxetcd_client::Stm| {
                let value = [&stm.get("pair/a").await?.unwrap_or_default()[..], b"."].concat();
                stm.put("pair/a", value.clone());
                stm.put("pair/b", value);
                Ok::<_, Error>(())
            };
            let _ = dropper.finish(async || self.client.transact(append).await).await;

            let mut mirror = self.client.mirror("pair/");
            if let Ok(Some(page)) = poll_and_drop(async || mirror.next_page().await).await {
                assert!(page.kvs.iter().all(|kv| kv.value == page.kvs[0].value));
            }
        })
        .await
    }

    /// Checks that the leasing cache never returns a value from before an acknowledged write.
    async fn cache(&self, leasing: &Leasing) -> ! {
        let mut dropper = Dropper::default();
        let mut read_dropper = Dropper::default();

        self.repeat("the cache", async || {
            let put = pb::PutRequest { key: "cached".into(), ..Default::default() };
            let Ok(written) = dropper.finish(async || leasing.put(put.clone()).await).await else {
                return;
            };

            let get = pb::RangeRequest { key: "cached".into(), ..Default::default() };
            if let Ok(read) = read_dropper.finish(async || leasing.range(get.clone()).await).await {
                assert!(read.kvs[0].mod_revision >= written.revision());
            }
        })
        .await
    }

    /// Runs all workers. Two contenders of each kind share each session.
    async fn run(&self, sessions: &[Session], leasing: &Leasing) {
        let contenders = || sessions.iter().chain(sessions).enumerate();
        let lockers = contenders().map(|(n, s)| self.contend_for_lock(format!("locker {n}"), s));
        let candidates = contenders().map(|(n, s)| self.campaign(format!("candidate {n}"), s));

        tokio::join!(
            join_all(lockers),
            join_all(candidates),
            self.check_log("lock"),
            self.check_log("election"),
            self.observe(),
            self.register(),
            self.transact(),
            self.cache(leasing),
        );
    }
}

/// Injects each fault into a follower and into the leader. All workers must advance while it lasts.
async fn inject_faults(cluster: &mut TestCluster, net: Option<&Net>, workload: &Workload) {
    eventually("the workers to start", async || !workload.rounds.borrow().is_empty()).await;
    workload.wait_for_progress("at the start").await;

    for offset in [1, 0] {
        let victim = (cluster.leader().await + offset) % cluster.count();
        cluster.server(victim).pause();
        workload.wait_for_progress("beside a frozen member").await;
        cluster.server(victim).signal(Signal::CONT);
        workload.wait_for_progress("after a freeze").await;

        if let Some(net) = net {
            let victim = (cluster.leader().await + offset) % cluster.count();
            for other in (0..cluster.count()).filter(|other| *other != victim) {
                net.cut_both(victim, other);
            }
            workload.wait_for_progress("beside a partitioned member").await;
            net.heal();
            workload.wait_for_progress("after a partition").await;
        }

        let victim = (cluster.leader().await + offset) % cluster.count();
        cluster.kill(victim);
        workload.wait_for_progress("beside a dead member").await;
        cluster.start(victim);
    }
}

fn drop_futures_under_faults(binary: PathBuf) {
    let net = Net::routed(3);
    let net = net.as_ref();
    let dir = TempDir::for_cluster("cancellation");

    let test = async || {
        let binaries = vec![binary; 3];
        let mut cluster = TestCluster::bootstrap_with(&binaries, dir.path(), |n, launch| {
            let launch = launch.with_flags(&[KEEP_WHOLE_LOG]);
            match net {
                Some(net) => net.configure_member(n, launch),
                None => launch,
            }
        });
        cluster.leader().await;

        let client = Client::new(&Config::new(cluster.urls())).unwrap();
        let mut sessions = Vec::new();
        for _ in 0..2 {
            let own_client = client.with_new_connections().with_timeout(TIMEOUT);
            sessions.push(Session::new(&own_client, TTL).await.unwrap());
        }
        let leasing = Leasing::join(&client, "owners/", TTL, Limits::default()).await.unwrap();

        let workload = Workload {
            client: client.clone(),
            lock: Resource::default(),
            election: Resource::default(),
            rounds: RefCell::default(),
        };
        tokio::select! {
            () = workload.run(&sessions, &leasing) => unreachable!(),
            () = inject_faults(&mut cluster, net, &workload) => {}
        }
        println!("rounds: {:?}", workload.rounds.borrow());

        // The workers have been dropped wherever they were, and their sessions are still alive.
        for prefix in ["lock/", "election/"] {
            let is_empty = async || client.get(prefix).prefix().await.is_ok_and(|r| r.count == 0);
            eventually(&format!("the keys under {prefix} to go"), is_empty).await;
        }
    };
    net::run_local(net, test);
}

#[test]
fn futures_can_be_dropped_anywhere_with_oxetcd() {
    drop_futures_under_faults(oxetcd_binary());
}

#[test]
fn futures_can_be_dropped_anywhere_with_go_etcd() {
    let Some(binary) = go_etcd("3.7") else { return };
    drop_futures_under_faults(binary);
}
