//! Runs generated workloads through the gRPC proxy, and checks every watch response with the
//! checker that the simulator applies to members. `OXETCD_PROXY_SEEDS` sets the number of runs.

use super::grpc::{Proxied, next};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use oxetcd_e2e::paths::env_count;
use oxetcd_e2e::request;
use oxetcd_e2e::wire::{Stream, Wire};
use sim::model::Model;
use sim::ops::{Generator, Op};
use sim::rng::Rng;
use sim::watchers::{Spec, Watcher};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tonic::{Code, Status};

const STEPS: u64 = 300;
const WATCHERS_MAX: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(120);

/// A watch stream and the expected state of its watchers.
struct CheckedStream {
    stream: Stream,
    /// Create requests that await a response, each with the revision at which it was sent.
    creating: VecDeque<(Spec, i64)>,
    watchers: BTreeMap<i64, Watcher>,
    /// IDs of compacted watchers, which stay in use until the client cancels them.
    ended: BTreeSet<i64>,
    progress_responses: usize,
}

impl CheckedStream {
    fn open(client: &Wire) -> CheckedStream {
        CheckedStream {
            stream: client.stream(request::WATCH, Bytes::new(), &[]),
            creating: VecDeque::new(),
            watchers: BTreeMap::new(),
            ended: BTreeSet::new(),
            progress_responses: 0,
        }
    }

    /// Sends a random request without waiting for its response.
    fn act(&mut self, generator: &mut Generator<'_>) {
        let ids = Vec::from_iter(self.watchers.keys().chain(&self.ended).copied());
        match generator.rng.below(6) {
            0..=1 if self.watchers.len() + self.creating.len() < WATCHERS_MAX => {
                let spec = sim::random_spec(generator);
                self.stream.send(&request::create(spec.request.clone()));
                self.creating.push_back((spec, generator.model.revision));
            }
            2 if !ids.is_empty() => self.stream.send(&request::cancel(*generator.rng.pick(&ids))),
            _ => self.stream.send(&request::progress()),
        }
    }

    /// Checks the responses that have already arrived.
    async fn check_received(&mut self, model: &Model) {
        loop {
            match self.stream.next_within(Duration::ZERO).await {
                Ok(Some(response)) => self.check(response, model),
                Err(status) if status.code() == Code::DeadlineExceeded => return,
                other => panic!("the stream has ended: {other:?}"),
            }
        }
    }

    /// Checks responses until every watcher has been created and has received all its events.
    async fn check_remaining(&mut self, model: &Model) {
        let is_behind =
            |watcher: &Watcher| watcher.first_undelivered(model, model.revision).is_some();
        while !self.creating.is_empty() || self.watchers.values().any(is_behind) {
            let response = next(&mut self.stream).await;
            self.check(response, model);
        }
    }

    /// Requests progress after the last write, and checks responses until it is reported.
    async fn check_final_progress(&mut self, model: &Model) {
        // A response requires at least one watcher, and none that starts in the future.
        for (id, watcher) in &self.watchers {
            if watcher.spec.request.start_revision > model.revision {
                self.stream.send(&request::cancel(*id));
            }
        }
        let spec = Spec { request: request::watch("a", "") };
        self.stream.send(&request::create(spec.request.clone()));
        self.creating.push_back((spec, model.revision));
        self.check_remaining(model).await;

        self.progress_responses = 0;
        self.stream.send(&request::progress());
        while self.progress_responses == 0 {
            let response = next(&mut self.stream).await;
            self.check(response, model);
        }
    }

    fn check(&mut self, response: pb::WatchResponse, model: &Model) {
        let id = response.watch_id;
        let revision = response.header.map_or(0, |header| header.revision);

        if response.created {
            self.check_created(&response, model);
        } else if response.compact_revision != 0 {
            self.watchers.remove(&id).unwrap().compacted(&response, model).unwrap();
            self.ended.insert(id);
        } else if response.canceled {
            assert!(self.watchers.remove(&id).is_some() || self.ended.remove(&id), "{response:?}");
        } else if !response.events.is_empty() {
            self.watchers.get_mut(&id).unwrap().deliver(response, model).unwrap();
        } else if id == -1 {
            self.progress_responses += 1;
            for watcher in self.watchers.values_mut() {
                check_progress(watcher, revision, model);
            }
        } else {
            check_progress(self.watchers.get_mut(&id).unwrap(), revision, model);
        }
    }

    fn check_created(&mut self, response: &pb::WatchResponse, model: &Model) {
        let (spec, sent_at) = self.creating.pop_front().expect("unrequested create response");
        let is_taken = |id| self.watchers.contains_key(&id) || self.ended.contains(&id);
        assert_eq!(response.canceled, spec.is_refused(is_taken), "{spec:?}: {response:?}");
        if response.canceled {
            return;
        }

        assert!([0, response.watch_id].contains(&spec.request.watch_id), "{spec:?}: {response:?}");
        if spec.request.start_revision == 0 {
            assert!(response.header.unwrap().revision >= sent_at, "{response:?}");
        }

        let watcher = Watcher::created(spec, response, model, Default::default()).unwrap();
        assert!(self.watchers.insert(response.watch_id, watcher).is_none(), "{response:?}");
    }
}

fn check_progress(watcher: &mut Watcher, revision: i64, model: &Model) {
    let resumes_at = revision + 1;
    assert!(resumes_at >= watcher.cursor, "progress {revision} moves back {watcher:?}");
    watcher.progress(revision, model).unwrap();
}

/// Sends `op` if it concerns keys or leases, and applies it to the model if it succeeds.
async fn write(client: &Wire, op: &Op, model: &mut Model) {
    let result: Result<(), Status> = match op {
        Op::Put(put) => client.unary(request::PUT, put).await,
        Op::Delete(delete) => client.unary(request::DELETE, delete).await,
        Op::Txn(txn) => client.unary(request::TXN, txn).await,
        Op::Compact(compaction) => client.unary(request::COMPACT, compaction).await,
        Op::Grant { id, ttl } => client.unary(request::GRANT, &request::grant(*id, *ttl)).await,
        Op::Revoke { id } => {
            client.unary(request::REVOKE, &pb::LeaseRevokeRequest { id: *id }).await
        }
        Op::Alarm(_) | Op::Auth(_) | Op::Downgrade(_) => return,
    };

    match result {
        Ok(()) => assert!(model.apply(op).is_ok(), "the model refuses {op:?}"),
        Err(status) => assert_ne!(status.code(), Code::Unavailable, "{status}"),
    }
}

async fn run(seed: u64) {
    println!("seed {seed}");
    let namespace = if seed.is_multiple_of(2) { "--namespace=" } else { "--namespace=team/" };
    let Proxied { client, .. } = &Proxied::start(&[namespace]).await;
    let mut streams = [(); 3].map(|()| CheckedStream::open(client));
    let mut rng = Rng::new(seed);
    let mut model = Model::default();

    for serial in 1..=STEPS {
        let mut generator = Generator {
            rng: &mut rng,
            model: &model,
            serial,
            member_id: 0,
            ttl: (3600, 3600),
            big_values: true,
            auth: false,
        };

        // These requests race with the write that follows.
        let stream = &mut streams[generator.rng.below(3) as usize];
        stream.check_received(&model).await;
        for _ in 0..generator.rng.below(4) {
            stream.act(&mut generator);
        }

        let op = generator.op();
        write(client, &op, &mut model).await;
    }

    for stream in &mut streams {
        stream.check_remaining(&model).await;
        let progress = tokio::time::timeout(TIMEOUT, stream.check_final_progress(&model));
        progress.await.expect("no response to the progress request");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_workloads_pass_the_watch_checker() {
    for seed in 0..env_count("OXETCD_PROXY_SEEDS", 2) {
        run(seed).await;
    }
}
