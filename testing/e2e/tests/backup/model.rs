//! Compares restores with a model, after a load with leader kills and store outages.

use super::{Fixture, all_keys};
use crate::tools::wait_until;
use api::pb::authpb::UserAddOptions;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Server;
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::wire::Wire;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tonic::Code;

#[derive(Clone, Debug, Default, PartialEq)]
struct State {
    keys: BTreeMap<bytes::Bytes, KeyValue>,
    /// The TTL of each lease.
    leases: BTreeMap<i64, i64>,
    users: BTreeSet<String>,
}

impl State {
    async fn of(server: &Server) -> State {
        let wire = Wire::connect(&server.client_url()).await;
        let keys = all_keys(server, 0).await.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        let users: pb::AuthUserListResponse =
            wire.unary("/etcdserverpb.Auth/UserList", &()).await.unwrap();
        let mut state =
            State { keys, users: users.users.into_iter().collect(), ..State::default() };
        let leases: pb::LeaseLeasesResponse = wire.unary(request::LEASES, &()).await.unwrap();
        for pb::LeaseStatus { id } in leases.leases {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let lease: pb::LeaseTimeToLiveResponse =
                wire.unary(request::TIME_TO_LIVE, &request).await.unwrap();
            state.leases.insert(id, lease.granted_ttl);
        }
        state
    }
}

/// The only writer. Each of its requests takes effect once even if it is repeated, so the model
/// follows from the requests alone.
struct Writer {
    members: Vec<Wire>,
    rng: Rng,
    state: State,
    /// The first state of the current revision.
    first: State,
    /// The first state of each earlier revision, starting with revision 1.
    history: Vec<State>,
}

impl Writer {
    fn new(members: Vec<Wire>) -> Writer {
        Writer {
            members,
            rng: Rng::new(1),
            state: State::default(),
            first: State::default(),
            history: Vec::new(),
        }
    }

    async fn send(&mut self, path: &'static str, request: impl Message) {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        let is_repeat =
            |code| [Code::FailedPrecondition, Code::NotFound, Code::OutOfRange].contains(&code);
        while let Err(e) = self.rng.pick(&self.members).unary::<_, ()>(path, &request).await
            && !is_repeat(e.code())
        {
            assert!(Instant::now() < deadline, "{path}: {e}");
        }
    }

    fn revision(&self) -> i64 {
        self.history.len() as i64 + 1
    }

    fn put(&mut self, key: &str, lease: i64) -> pb::RequestOp {
        let (revision, put) = (self.revision(), request::put(key, &self.rng.letters(40)));
        let new =
            KeyValue { key: put.key.clone(), create_revision: revision, ..Default::default() };
        let kv = self.state.keys.entry(put.key.clone()).or_insert(new);
        (kv.value, kv.lease, kv.mod_revision) = (put.value.clone(), lease, revision);
        kv.version += 1;
        pb::PutRequest { lease, ..put }.op()
    }

    async fn write_keys(&mut self) {
        let guard = match self.state.keys.get(&b"guard"[..]) {
            Some(kv) => request::value_is("guard", std::str::from_utf8(&kv.value).unwrap()),
            None => request::absent("guard"),
        };
        self.history.push(self.first.clone());
        let key = format!("k{}", self.rng.below(30));
        let leases: Vec<i64> = self.state.leases.keys().copied().chain([0, 0]).collect();
        let lease = *self.rng.pick(&leases);
        let op = if self.rng.one_in(6) {
            self.state.keys.retain(|other, _| !other.starts_with(key.as_bytes()));
            request::delete(&key, &request::prefix_end(&key)).op()
        } else {
            self.put(&key, lease)
        };
        let txn = request::txn(vec![guard], vec![op, self.put("guard", 0)], Vec::new());
        self.first = self.state.clone();
        self.send(request::TXN, txn).await;
    }

    async fn step(&mut self, step: i64) {
        match self.rng.below(12) {
            0 | 1 if self.state.leases.len() < 4 => {
                self.state.leases.insert(step, 5000 + step);
                self.send(request::GRANT, request::grant(step, 5000 + step)).await;
            }
            0 | 1 => {
                let before = self.state.clone();
                let (id, _) = self.state.leases.pop_first().unwrap();
                self.state.keys.retain(|_, kv| kv.lease != id);
                if before.keys != self.state.keys {
                    self.history.push(self.first.clone());
                    self.first = self.state.clone();
                }
                self.send(request::REVOKE, pb::LeaseRevokeRequest { id }).await;
            }
            2 if self.state.users.len() < 3 => {
                let (name, options) =
                    (format!("u{step}"), Some(UserAddOptions { no_password: true }));
                self.state.users.insert(name.clone());
                let request = pb::AuthUserAddRequest { name, options, ..Default::default() };
                self.send("/etcdserverpb.Auth/UserAdd", request).await;
            }
            2 => {
                let name = self.state.users.pop_first().unwrap();
                self.send("/etcdserverpb.Auth/UserDelete", pb::AuthUserDeleteRequest { name })
                    .await;
            }
            3 if self.rng.one_in(30) => {
                self.send(request::COMPACT, request::compact(self.revision())).await
            }
            _ => self.write_keys().await,
        }
    }
}

/// Waits until the writer has made 150 more revisions.
async fn load(cluster: &TestCluster) {
    let member = cluster.leader().await;
    let revision = cluster.status(member).await.unwrap().header.unwrap().revision;
    cluster.wait_for_revision(member, revision + 150).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_match_the_model_after_leader_kills_and_store_outages() {
    oxetcd_e2e::long_test!();
    let Some(fixture) = Fixture::s3() else { return };
    let flags = ["--backup-interval=200ms", "--backup-snapshot-interval=3s"];
    let configure = |_, launch| fixture.backed_up(launch).with_flags(&flags);
    let mut cluster =
        TestCluster::bootstrap_with(&vec![oxetcd_binary(); 3], fixture.dir.path(), configure);
    fixture.wait_for(1);
    let stop = Arc::new(AtomicBool::new(false));
    let (members, stopped) = ((0..3).map(|n| cluster.wire(n)).collect(), stop.clone());
    let writer = tokio::spawn(async move {
        let mut writer = Writer::new(members);
        for step in (1..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
            writer.step(step).await;
        }
        writer.write_keys().await;
        writer.history
    });
    for round in 0..6 {
        let leader = cluster.leader().await;
        if round % 2 == 1 {
            let failures = || cluster.metric(leader, "oxetcd_backup_failures_total");
            let before = failures();
            fixture.link().cut();
            cluster.wait_until("a failed upload", async || failures() > before).await;
        }
        load(&cluster).await;
        cluster.kill(leader);
        load(&cluster).await;
        cluster.start(leader);
        if round == 3 {
            // This leader has lost the changes that the store lacks, but its followers have them.
            cluster.ensure_leader(leader).await;
        }
        fixture.link().open();
        let revision = fixture.revision(cluster.server(leader));
        wait_until("a backup without gaps", || (fixture.windows()[0].1 >= revision).then_some(()));
    }
    stop.store(true, Ordering::Relaxed);
    let history = writer.await.unwrap();
    let last = history.len() as i64 + 1;
    wait_until("a backup without gaps", || (fixture.windows() == [(1, last)]).then_some(()));
    assert_eq!(fixture.timelines().len(), 1);
    drop(cluster);

    let mut rng = Rng::new(2);
    for _ in 0..100 {
        let index = rng.below(history.len() as u64) as usize;
        let server = fixture.inspect(&format!("--to {}", index + 1));
        assert_eq!(State::of(&server).await, history[index], "revision {}", index + 1);
    }
    println!("100 restores match the model, out of {last} revisions");
}
